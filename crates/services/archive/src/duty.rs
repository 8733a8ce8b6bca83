//! Chooses the agent that writes the archive. One on a host without a metadata server comes first, because it outlasts
//! the loss of those hosts.

use crate::space::failed;
use crate::writer::Writer;
use cairn_client::{SizeRule, roster};
use cairn_env_real::runtime;
use cairn_macros::boxed;
use cairn_service::{Backoff, Duty, Error, Handle, Local};
use cairn_types::{Duration, VolumeId};
use cairn_wire::mds::ask::{self, services};
use cairn_wire::mds::{LeaseMode, MdsError};
use std::net::IpAddr;

const NAME: &str = "log-archive";
/// The agents on hosts without a metadata server elect one of them under this name, and all others yield to it.
const PREFERRED: &str = "log-archive-preferred";
const PREFERRED_KEY: &str = "leader/log-archive-preferred";
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(8));
/// How often the leader looks whether the cluster can have an archive yet.
const LOOK_EVERY: Duration = Duration::from_secs(3);

/// Keeps the archive current while this agent leads, for as long as it is polled. `route` gives the address of this
/// host that leads to the cluster.
#[boxed]
pub async fn run(local: &Local, route: &dyn Fn() -> Option<IpAddr>) -> ! {
    let handle = Handle::attach(&local.client, &local.cluster);
    let duty = Duty::new(NAME, "could not write the log archive", BACKOFF);
    duty.run(|| compete(local, &handle, &duty, route)).await
}

async fn compete(local: &Local, handle: &Handle, duty: &Duty, route: &dyn Fn() -> Option<IpAddr>) -> Result<(), Error> {
    let servers = local.client.ask(ask::MdsTopology).await?.mds;
    let own = route();
    if !servers.iter().any(|server| Some(server.addr.ip()) == own) {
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
    let client = &local.client;
    let write = async {
        let archive = loop {
            match duty.step(find_volume(local)).await? {
                Some(archive) => break archive,
                None => runtime::poll_pause(LOOK_EVERY).await,
            }
        };
        let trust = client.trust();
        roster::update(client, |roster| {
            roster.create_secret(trust.cluster_key());
            Ok::<_, MdsError>(None)
        })
        .await?;
        let volume = client.open(archive, LeaseMode::Exclusive, SizeRule::Fixed).await.map_err(failed)?;
        let writer = Writer::open(client, volume.unmeasured()).await?;
        tokio::select! {
            biased;
            ended = writer.follow(duty) => ended,
            never = writer.renew_bases(duty) => never,
        }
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
