//! The task of a path: it becomes the volume's holder or forwards to the one there is, for as long as the path is used.
//!
//! Gateways elect the holder by an ephemeral record, which disappears at the moment when its owner's leases pass on.

use crate::forwarder::Forwarder;
use crate::holder::{Holder, holder_key, read_reservations};
use crate::path::{Path, Route};
use crate::turns::{Lease, State};
use cairn_access::{Attachment, Baseline, OnLoss, Options, Stage};
use cairn_env::block::{BlockError, BlockOp};
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime::{since, sleep, timeout};
use cairn_peer::mirror::records::{Keys, Progress};
use cairn_peer::tracked::{self, Role};
use cairn_service::operation;
use cairn_service::{Batch, Error, Record, Stored};
use cairn_types::Duration;
use cairn_wire::mds::layers::ChainOf;
use cairn_wire::mds::{MdsError, VolumeInfo};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::rc::Rc;

/// The back-off doubles from this to `RETRY_MAX`. It starts low, because a clean hand-over is quick.
const RETRY_FIRST: Duration = Duration::from_millis(5);
const RETRY_MAX: Duration = Duration::from_millis(250);

/// Names the gateway that holds a volume. Its key is `holders/VOLUME`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HolderRecord {
    /// Random for each process.
    pub gateway: u64,
    pub addr: SocketAddr,
    protocol: String,
    port: u16,
}

impl Record for HolderRecord {}

/// How an attempt at a role has ended.
enum Attempt {
    /// This gateway has held the volume or forwarded to its holder.
    Over,
    /// Another client has the volume, and does not serve this gateway.
    Held(Error),
}

pub(crate) fn failed(text: String) -> Error {
    cairn_export::Error::Failed(text).into()
}

const LOST_WITH_UNFLUSHED_WRITES: &str = "another client took the volume while writes were unflushed";

/// Ends a migratable path for good.
pub(crate) fn give_up(path: &Path, why: &str) -> Error {
    if let Some(migratable) = &path.migratable {
        migratable.fail(why.to_owned());
    }
    failed(why.to_owned())
}

fn unflushed_since(path: &Path) -> Option<Baseline> {
    path.migratable.as_ref()?.unflushed_since()
}

/// A fence that comes later revokes this session or outlasts it, so the path forwards only under this one.
async fn check_host_fence(path: &Path) -> Result<(), Error> {
    let gateway = &path.gateway;
    if gateway.protocol != "nbd" {
        return Ok(());
    }
    let session = gateway.site.local.client.session().ok_or_else(|| failed("it has no session".to_owned()))?;
    gateway.follow_host_fence().await?;
    if path.is_failed() {
        return Err(failed("it has lost the volume for good".to_owned()));
    }
    path.guarded_session.set(Some(session));
    Ok(())
}

/// Asks the guard of a migratable volume.
async fn ask_guard(path: &Path, stage: Stage) -> Result<(), Error> {
    let Some(guard) = path.migratable.as_ref().and_then(|migratable| migratable.guard.as_ref()) else { return Ok(()) };
    guard(stage).await.map_err(|error| match error {
        operation::Error::Forbidden(why) => give_up(path, &why),
        other => failed(other.to_string()),
    })
}

pub(crate) async fn run(path: Rc<Path>) {
    let mut logged = String::new();
    let mut pause = RETRY_FIRST;
    while path.is_wanted() {
        let begun = monotonic();
        let outcome = take_role(&path).await;
        if since(begun) > RETRY_MAX {
            pause = RETRY_FIRST;
        }
        let is_held = matches!(outcome, Ok(Attempt::Held(_)));
        match outcome {
            Ok(Attempt::Over) => logged.clear(),
            Err(Error::Conflict { .. }) => {}
            Ok(Attempt::Held(error)) | Err(error) => {
                let why = error.to_string();
                if why != logged {
                    tracing::warn!("{}: {why}", path.volume);
                }
                path.obstacle.replace(why.clone());
                logged = why;
                if matches!(&error, Error::Cluster(error) if error.is_not_found()) {
                    path.fail_waiting();
                }
                if is_held {
                    // The change feed says when the holder is gone.
                    let _ = timeout(pause, path.wake.notified()).await;
                } else {
                    // The failed attempt may itself have changed the record, which must not start the next one.
                    sleep(pause).await;
                }
                pause = (2 * pause).min(RETRY_MAX);
            }
        }
    }
    if let Some(turns) = path.turns() {
        turns.leave(&path);
    }
    path.gateway.forget(path.volume);
    path.obstacle.replace("the export was closed".to_owned());
    path.fail_waiting();
}

async fn read_volume(path: &Path) -> Result<VolumeInfo, Error> {
    let info = path.gateway.site.cluster.volume(&path.volume.0.to_string()).await?;
    path.set_size(info.size);
    Ok(info)
}

async fn take_role(path: &Rc<Path>) -> Result<Attempt, Error> {
    let gateway = &path.gateway;
    let key = holder_key(path.volume);
    let info = read_volume(path).await?;
    // Initiators would take a former secondary for a path to its primary.
    if gateway.protocol != "nbd" && gateway.identity(path.volume).await? != path.identity {
        path.is_standby.set(false);
        return Err(failed("its identity has changed with its mirror; restart this gateway".to_owned()));
    }
    let held = gateway.store.get::<HolderRecord>(&key).await?;
    check_host_fence(path).await?;
    let guard = gateway.guard.borrow().clone();
    if let Some(guard) = guard {
        guard(Stage::After).await.map_err(|error| failed(error.to_string()))?;
    }
    if let Some(baseline) = unflushed_since(path)
        && let now = gateway.site.baseline(path.volume).await.map_err(|error| failed(error.to_string()))?
        && baseline.is_continued_by(now, false) == Some(false)
    {
        return Err(give_up(path, LOST_WITH_UNFLUSHED_WRITES));
    }
    let revision = match held {
        // Only a holder can make its unflushed writes durable. The record may be that of this gateway's predecessor.
        Some(held) if held.value.gateway != gateway.id && unflushed_since(path).is_some() => {
            if let Some((holder, _)) = info.holder {
                gateway.site.local.client.contest(holder, false);
            }
            return Ok(Attempt::Held(failed("the lease of the previous server has yet to end".to_owned())));
        }
        Some(held) if held.value.gateway != gateway.id => {
            ask_guard(path, Stage::After).await?;
            let Err(error) = forward(path, &held).await else { return Ok(Attempt::Over) };
            // The link has failed, or could not be opened.
            contest(path, &info);
            return Ok(Attempt::Held(error));
        }
        held => held.map_or(0, |held| held.revision),
    };
    if gateway.site.local.client.is_isolated() {
        return Err(failed(
            "this gateway reaches no chunk server on another host; see `cairn network show`".to_owned(),
        ));
    }
    // The bridge holds an idle mirror, and gives its primary up to whoever opens it.
    let is_primary = gateway.is_primary(path.volume).await?;
    path.is_standby.set(is_primary == Some(false));
    let holder = match is_primary {
        Some(false) => return stand_by(path).await.map(|()| Attempt::Over),
        Some(true) => None,
        None => info.holder,
    };
    if let Some((client, _)) = holder.filter(|(client, _)| Some(*client) != gateway.site.local.client.session()) {
        gateway.site.local.client.contest(client, false);
        return Ok(Attempt::Held(failed(format!("it is in use by {client}, which does not share it"))));
    }
    ask_guard(path, Stage::Before).await?;
    let protocol = gateway.protocol.to_owned();
    let port = gateway.port();
    let record = HolderRecord { gateway: gateway.id, addr: gateway.links.addr, protocol, port };
    let elected = gateway.store.commit(Batch::new().expect(&key, revision).put_ephemeral(&key, &record)).await;
    let is_refused = elected.as_ref().is_err_and(|error| matches!(error.mds(), Some(MdsError::Refused(_))));
    if is_refused && gateway.site.local.client.trust().is_limited() {
        let why = "this host may only read the volume, and no other host shares it";
        path.obstacle.replace(why.to_owned());
        path.fail_waiting();
        return Err(failed(why.to_owned()));
    }
    let term = elected?;
    let outcome = hold(path, term).await;
    // If this fails, the record goes with the session, or this gateway takes the role again.
    let _ = gateway.store.commit(Batch::new().expect(&key, term).delete(&key)).await;
    outcome.map(|()| Attempt::Over)
}

/// Contests the session of a holder that does not answer this gateway.
fn contest(path: &Path, info: &VolumeInfo) {
    if let Some((holder, _)) = info.holder {
        path.gateway.site.local.client.contest(holder, true);
    }
}

/// Commands wait for a failover, unless the primary is connected: then the initiator should use its path instead.
async fn stand_by(path: &Path) -> Result<(), Error> {
    let gateway = &path.gateway;
    let why = "it is the secondary of a mirror, so this path stands by";
    path.set_optimized_port(None);
    path.obstacle.replace(why.to_owned());
    let progress = gateway.store.get::<Progress>(&Keys::of(path.volume).progress).await?;
    if gateway.protocol != "nbd" && progress.is_some_and(|progress| progress.value.is_linked) {
        path.expire(gateway.now(), Duration::ZERO);
    }
    Err(failed(why.to_owned()))
}

async fn hold(path: &Rc<Path>, term: u64) -> Result<(), Error> {
    let gateway = &path.gateway;
    path.obstacle.replace("this gateway is taking it over".to_owned());
    // The reservations of the other protocols would not bind the initiators of another cluster.
    let shares = gateway.protocol == "nbd";
    let options = Options { name: path.volume.to_string(), shares, on_loss: OnLoss::Retry, ..Options::default() };
    let previous = path.previous.borrow().clone();
    let of = ChainOf::Volume(path.volume);
    let checked = match path.turns() {
        Some(turns) => Some(turns.check(path, term).await?),
        None => None,
    };
    // A peer that shares the volume cannot say who else has written.
    let is_here = async || {
        let role = tracked::get(&gateway.store, path.volume).await.map_err(|error| failed(error.to_string()))?;
        Ok::<_, Error>(!role.is_some_and(|tracked| matches!(tracked.role, Role::Remote { .. })))
    };
    let site = &gateway.site;
    let opened = match (unflushed_since(path), checked, previous) {
        (Some(baseline), _, lost) => Attachment::open_unchanged(site, of, options, baseline, lost.as_ref()).await,
        (None, Some(checked), _) if is_here().await? => {
            Attachment::open_unchanged(site, of, options, checked.baseline, None).await
        }
        (None, None, Some(previous)) => previous.open_again().await,
        _ => cairn_access::open(site, of, options).await,
    };
    let volume = opened.map_err(|error| match error {
        operation::Error::Service(error) => error,
        operation::Error::Forbidden(_) if unflushed_since(path).is_some() => give_up(path, LOST_WITH_UNFLUSHED_WRITES),
        other => failed(other.to_string()),
    })?;
    path.previous.replace(Some(volume.clone()));
    let served = serve(path, term, volume.clone(), checked).await;
    if served.is_err() {
        let _ = volume.close().await;
    }
    served
}

/// Makes durable what an earlier holder of the same guest has cached, so that each holder starts clean.
async fn flush_inherited_writes(path: &Path, volume: &Attachment) -> Result<(), Error> {
    let Some(migratable) = path.migratable.as_ref().filter(|_| unflushed_since(path).is_some()) else { return Ok(()) };
    volume.run(BlockOp::Flush).await.map_err(|error| match error {
        BlockError::LostWrites => give_up(path, &error.to_string()),
        other => failed(other.to_string()),
    })?;
    migratable.note_flushed();
    Ok(())
}

async fn serve(path: &Rc<Path>, term: u64, volume: Attachment, checked: Option<State>) -> Result<(), Error> {
    let gateway = &path.gateway;
    let key = holder_key(path.volume);
    // The lease may have been granted to a later session than the record belongs to.
    let session = gateway.site.local.client.session();
    gateway.store.commit(Batch::new().expect(&key, term)).await?;
    check_host_fence(path).await?;
    ask_guard(path, Stage::After).await?;
    flush_inherited_writes(path, &volume).await?;
    // The link to a peer outlasts the session, and with it the record that makes this gateway the holder.
    let has_new_session = || checked.is_some() && gateway.site.local.client.session() != session;
    if has_new_session() {
        return Err(failed("its session has ended".to_owned()));
    }
    if let Some((turns, checked)) = path.turns().zip(checked) {
        turns.hold(path, term, &volume, checked).await?;
    }
    let reservations = read_reservations(&gateway.store, path.volume).await?;
    let woken = Rc::downgrade(path);
    volume.on_lost(move || {
        if let Some(path) = woken.upgrade() {
            path.wake.notify_one();
        }
    });
    let events = Rc::clone(path);
    let holder = Holder::new(
        Rc::clone(gateway),
        events,
        path.volume,
        term,
        volume.clone(),
        reservations,
        path.migratable.clone(),
    );
    holder.update_cache();
    path.route.replace(Some(Route::Local(Rc::clone(&holder))));
    path.set_optimized_port(Some(gateway.port()));
    path.start_waiting();
    tracing::info!("{}: this gateway holds its lease", path.volume);
    let goes_on = || holder.is_serving() && path.is_wanted() && !has_new_session();
    while goes_on() {
        path.wake.notified().await;
        if goes_on() {
            follow_turns(path, term, Some(Lease { volume: &volume, follows: None })).await;
            // A failure ends with the lease, or is made up for at the next change.
            if let Ok(info) = gateway.site.cluster.volume(&path.volume.0.to_string()).await {
                holder.follow_size(info.size).await;
                path.set_size(info.size);
            }
            let _ = holder.flush_if_shared().await;
        }
    }
    path.route.take();
    path.obstacle.replace("this gateway has lost its lease".to_owned());
    holder.resign().await;
    Ok(())
}

/// After a failure, the next tick tries again.
async fn follow_turns(path: &Rc<Path>, term: u64, lease: Option<Lease<'_>>) {
    let Some(turns) = path.turns().filter(|turns| turns.is_due()) else { return };
    match turns.follow(path, term, lease).await {
        Ok(()) => path.start_waiting(),
        Err(error) => tracing::debug!("{}: {error}", path.volume),
    }
}

async fn forward(path: &Rc<Path>, held: &Stored<HolderRecord>) -> Result<(), Error> {
    let gateway = &path.gateway;
    assert!(unflushed_since(path).is_none(), "rule 2: a gateway forwards while it has unflushed writes");
    let holder = &held.value;
    if !path.is_wanted() {
        return Ok(());
    }
    let forwarder = Rc::new(Forwarder::connect(Rc::clone(gateway), path.volume, holder, held.revision));
    path.previous.take();
    gateway.route(forwarder.link, path);
    path.route.replace(Some(Route::Remote(Rc::clone(&forwarder))));
    path.obstacle.replace(format!("the gateway at {} that holds it does not answer", holder.addr));
    path.set_optimized_port((holder.protocol == gateway.protocol).then_some(holder.port));
    loop {
        path.wake.notified().await;
        if path.route.borrow().is_none() {
            return Err(failed(path.obstacle.borrow().clone()));
        }
        if forwarder.is_attached() {
            follow_turns(path, held.revision, None).await;
        }
        // Without the metadata servers the holder goes on serving, and nobody can replace it.
        let current = gateway.store.get::<HolderRecord>(&held.key).await;
        if !path.is_wanted() || current.is_ok_and(|now| now.is_none_or(|now| now.revision != held.revision)) {
            path.stop_forwarding("another gateway takes over");
            return Ok(());
        }
        if let Ok(info) = read_volume(path).await
            && forwarder.is_overdue(monotonic())
        {
            contest(path, &info);
        }
    }
}
