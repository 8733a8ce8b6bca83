//! Chooses the agent that writes the archive. One on a host without a metadata server comes first, because it outlasts
//! the loss of those hosts.

use crate::space::failed;
use crate::writer::Writer;
use cairn_client::{SizeRule, roster};
use cairn_env_real::{clock, runtime};
use cairn_macros::boxed;
use cairn_service::{Backoff, Batch, Duty, Error, Handle, Local, Record};
use cairn_types::{Duration, VolumeId};
use cairn_wire::mds::ask::{self, services};
use cairn_wire::mds::{LeaseMode, MdsError};
use serde::{Deserialize, Serialize};
use std::cell::Cell;
use std::net::IpAddr;

const NAME: &str = "log-archive";
/// The agents on hosts without a metadata server elect one of them under this name, and all others yield to it.
const PREFERRED: &str = "log-archive-preferred";
const PREFERRED_KEY: &str = "leader/log-archive-preferred";
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(8));
/// How often the leader looks whether the cluster can have an archive yet.
const LOOK_EVERY: Duration = Duration::from_secs(3);
/// A writer that gets nowhere for so long lets another agent try.
const STEP_TIME_MAX: Duration = Duration::from_secs(60);
/// An agent that has failed is not preferred for so long, so that it does not interrupt one that works.
const DEMOTED_FOR: Duration = Duration::from_secs(300);
/// The metadata servers can tell that an archive has another history only for minutes, so the writer notes it.
const FORKED_KEY: &str = "log-archive/forked";

#[derive(Serialize, Deserialize)]
struct Forked {
    archive: VolumeId,
    refusal: String,
}

impl Record for Forked {}

/// Keeps the archive current while this agent leads, for as long as it is polled. `route` gives the address of this
/// host that leads to the cluster.
#[boxed]
pub async fn run(local: &Local, route: &dyn Fn() -> Option<IpAddr>) -> ! {
    let handle = Handle::attach(&local.client, &local.cluster);
    let duty = Duty::new(NAME, "could not write the log archive", BACKOFF).with_step_limit(STEP_TIME_MAX);
    let demoted_until = Cell::new(clock::monotonic());
    let attempt = || async {
        let demoted_for = demoted_until.get().saturating_since(clock::monotonic());
        let outcome = compete(local, &handle, &duty, route(), demoted_for).await;
        outcome.inspect_err(|_| demoted_until.set(clock::monotonic() + DEMOTED_FOR))
    };
    duty.run(attempt).await
}

async fn compete(
    local: &Local,
    handle: &Handle,
    duty: &Duty,
    own: Option<IpAddr>,
    demoted_for: Duration,
) -> Result<(), Error> {
    let servers = local.client.ask(ask::MdsTopology).await?.mds;
    let is_apart = !servers.iter().any(|server| Some(server.addr.ip()) == own);
    if is_apart && demoted_for.is_zero() {
        let preferred = wait_idly(duty, handle.lead(PREFERRED)).await?;
        return tokio::select! {
            biased;
            led = lead(local, handle, duty) => led,
            () = preferred.lost() => Ok(()),
        };
    }
    let mut changes = handle.subscribe_keys(&[PREFERRED_KEY]).await?;
    if local.client.ask(services::Get { key: PREFERRED_KEY.to_owned() }).await?.is_some() {
        return wait_idly(duty, changes.key_changed(PREFERRED_KEY)).await;
    }
    tokio::select! {
        biased;
        led = lead(local, handle, duty) => led,
        changed = changes.key_changed(PREFERRED_KEY) => changed,
        () = runtime::sleep(demoted_for), if is_apart => Ok(()),
    }
}

/// A failure of this host matters no more once it has to wait for another one.
async fn wait_idly<T>(duty: &Duty, turn: impl Future<Output = T>) -> T {
    let mut turn = std::pin::pin!(turn);
    match runtime::timeout(BACKOFF.pause(u32::MAX), &mut turn).await {
        Ok(outcome) => outcome,
        Err(_) => {
            duty.note_success("");
            duty.note_success(crate::writer::BASE);
            turn.await
        }
    }
}

async fn lead(local: &Local, handle: &Handle, duty: &Duty) -> Result<(), Error> {
    let leadership = wait_idly(duty, handle.lead(NAME)).await?;
    let write = async {
        let archive = loop {
            match duty.step(find_volume(local)).await? {
                Some(archive) => break archive,
                None => runtime::poll_pause(LOOK_EVERY).await,
            }
        };
        let writer = duty.step(open(local, handle, archive)).await?;
        let Err(error) = tokio::select! {
            biased;
            ended = writer.follow(duty) => ended,
            never = writer.renew_bases(duty) => never,
        };
        if let Some(MdsError::Refused(refusal)) = error.mds() {
            handle.store().commit(Batch::new().put(FORKED_KEY, &Forked { archive, refusal: refusal.clone() })).await?;
        }
        Err::<!, _>(error)
    };
    tokio::select! {
        biased;
        Err(error) = write => match error.mds() {
            // The metadata servers have dropped the archive.
            Some(MdsError::NotFound(_)) => Ok(()),
            _ => Err(error),
        },
        () = leadership.lost() => Ok(()),
    }
}

async fn open<'a>(local: &'a Local, handle: &Handle, archive: VolumeId) -> Result<Writer<'a>, Error> {
    if let Some(forked) = handle.store().get::<Forked>(FORKED_KEY).await?.filter(|it| it.value.archive == archive) {
        return Err(failed(forked.value.refusal));
    }
    let client = &local.client;
    let trust = client.trust();
    roster::update(client, |roster| {
        roster.create_secret(trust.cluster_key());
        Ok::<_, MdsError>(None)
    })
    .await?;
    let volume = client.open(archive, LeaseMode::Exclusive, SizeRule::Fixed).await.map_err(failed)?;
    Writer::open(client, volume.unmeasured()).await
}

/// None while the cluster can have no archive.
async fn find_volume(local: &Local) -> Result<Option<VolumeId>, Error> {
    let status = match local.client.ask(ask::archive::Status).await {
        // The upgrade is not finalized.
        Err(MdsError::Refused(_)) => return Ok(None),
        status => status?,
    };
    if !status.is_enabled || status.replicas == 0 {
        return Ok(None);
    }
    match status.volume {
        Some(volume) => Ok(Some(volume)),
        None => Ok(Some(local.client.ask(ask::archive::Create).await?)),
    }
}
