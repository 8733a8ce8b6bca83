//! The one loop that opens a volume again: after a switch between clusters, and after the loss of its lease.

use crate::attachment::{Inner, Phase, completion};
use crate::route::{self, Opened, Route};
use crate::unflushed::take_batch;
use crate::{OnLoss, Stage};
use cairn_client::{LocalClient, OpenError};
use cairn_env::block::{BlockError, BlockOp};
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime::{since, sleep};
use cairn_peer::site::unavailable;
use cairn_peer::tracked::paused_key;
use cairn_records::locks::{self, Mark};
use cairn_service::Batch;
use cairn_service::operation::{Error, Result};
use cairn_stdx::planted;
use cairn_types::{ClientId, Duration, VolumeId};
use cairn_wire::mds::MdsError;
use cairn_wire::mds::layers::ChainOf;
use futures::{StreamExt, TryStreamExt};
use std::rc::Rc;

/// How long a first open waits for a switch, and how long operations wait for the volume after one.
const OPEN_WAIT: Duration = Duration::from_secs(10);
const FOLLOW_WAIT: Duration = Duration::from_secs(300);
/// The retry back-off grows from `PAUSE_MIN` to `PAUSE_MAX`.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// How many unflushed writes are replayed concurrently.
const REPLAY_DEPTH: usize = 32;

/// Why a volume is opened.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    First,
    /// A first open whose operations are waiting already, so it has no time limit.
    Arrival,
    Switch,
    Loss,
}

/// Waits until an operator has revoked the session of a client.
pub async fn revoked(client: &LocalClient) -> ClientId {
    loop {
        match client.revoked() {
            Some(session) => return session,
            None => sleep(PAUSE_MAX).await,
        }
    }
}

fn is_transient(error: &Error, cause: Cause) -> bool {
    use cairn_layers::Error::{Failed, Open, Stale};
    match error {
        Error::Service(cairn_service::Error::Cluster(error @ (Failed(_) | Open(_) | Stale))) => match error {
            Failed(_) => true,
            // A switch that has just begun has locked the volume. A first open fails at once, as it does for a replica.
            Open(OpenError::Mds(MdsError::Refused(_))) => matches!(cause, Cause::Switch | Cause::Arrival),
            _ => cause != Cause::First && !error.is_not_found(),
        },
        Error::Service(error) => error.is_unavailable(),
        Error::InUse { .. } => matches!(cause, Cause::Loss | Cause::Arrival),
        _ => false,
    }
}

impl Inner {
    fn volume(&self) -> Option<VolumeId> {
        if let ChainOf::Volume(volume) = self.of { Some(volume) } else { None }
    }

    fn is(&self, phase: Phase) -> bool {
        *self.phase.borrow() == phase
    }

    /// The background task of an attachment, which reopens the volume until the attachment ends.
    pub(crate) async fn keep(self: Rc<Self>) {
        let mut mark = None;
        let mut is_new = true;
        let outcome = loop {
            let phase = self.phase.borrow().clone();
            let is_first_step = std::mem::take(&mut is_new);
            let step = match phase {
                Phase::Serving => self.serve(&mut mark).await,
                Phase::Paused if is_first_step => self.arrive().await,
                Phase::Paused => unreachable!("only a switch pauses, and it does not end so"),
                Phase::Lost => self.resume().await,
                Phase::Ended(BlockError::Closed) => break self.close_route().await,
                Phase::Ended(why) => Err(cairn_layers::Error::Block(why).into()),
            };
            if let Err(error) = step {
                self.end(BlockError::Fenced);
                let _ = self.close_route().await;
                break Err(error);
            }
        };
        if let Some(key) = mark {
            let _ = self.site.store.commit(Batch::new().delete(key)).await;
        }
        self.outcome.replace(Some(outcome));
        self.is_finished.set(true);
        self.finished.notify_waiters();
    }

    /// Opens a volume whose attachment was handed out beforehand.
    async fn arrive(self: &Rc<Self>) -> Result<()> {
        let cause = if self.closed_count.get() == 0 { Cause::Arrival } else { Cause::Loss };
        match self.reopen(cause).await {
            Err(_) if self.is(Phase::Ended(BlockError::Closed)) => Ok(()),
            outcome => outcome.map(drop),
        }
    }

    /// Returns when the phase has changed, or the volume has switched to another route.
    async fn serve(self: &Rc<Self>, mark: &mut Option<String>) -> Result<()> {
        let route = self.route.borrow().clone().expect("A1: an attachment that serves has a route");
        let changed = async {
            while self.is(Phase::Serving) {
                self.wake.notified().await;
            }
        };
        let recalled = async {
            let Some(volume) = self.volume() else { return std::future::pending().await };
            if matches!(route, Route::Peer(..)) && mark.is_none() {
                // The key protects the local placeholder of the peer's volume from being deleted by mistake.
                let key = mark.insert(locks::forwarder_key(volume, &cairn_records::new_id()));
                let _ = self.site.store.commit(Batch::new().put_ephemeral(key.as_str(), &Mark {})).await;
            }
            route.recalled(&self.site, volume).await;
            volume
        };
        let volume = tokio::select! {
            biased;
            () = changed => return Ok(()),
            // A lease ends with its session, but a link to a peer would not.
            session = revoked(&self.site.local.client), if matches!(route, Route::Peer(..)) => {
                return Err(MdsError::SessionRevoked(session).into());
            }
            volume = recalled => volume,
        };
        let is_local = matches!(route, Route::Local(_));
        drop(route);
        self.switch(volume, is_local).await
    }

    /// Closes the volume, and opens it wherever it is then.
    async fn switch(self: &Rc<Self>, volume: VolumeId, is_local: bool) -> Result<()> {
        let store = &self.site.store;
        let key = paused_key(volume, &cairn_records::new_id());
        // Before the lease goes back, so that the bridge sees it.
        if is_local && store.commit(Batch::new().put_ephemeral(&key, &Mark {})).await.is_err() {
            sleep(PAUSE_MAX).await;
            return Ok(());
        }
        if self.is(Phase::Serving) {
            let begun = monotonic();
            self.enter(Phase::Paused);
            let followed = async {
                self.close_route().await?;
                self.reopen(Cause::Switch).await
            };
            match followed.await {
                Ok(_) => tracing::info!("{volume} was paused for {} ms by a move", since(begun).as_millis()),
                Err(error) => {
                    tracing::warn!("{volume} was recalled, and cannot be opened again: {error}");
                    self.lose();
                }
            }
        }
        let store = store.clone();
        cairn_env_real::runtime::spawn(async move { drop(store.commit(Batch::new().delete(key)).await) });
        Ok(())
    }

    fn lose(self: &Rc<Self>) {
        match self.options.on_loss {
            OnLoss::Resume => self.enter(Phase::Lost),
            OnLoss::Disconnect | OnLoss::Retry => self.end(BlockError::Fenced),
        }
    }

    async fn resume(self: &Rc<Self>) -> Result<()> {
        let name = &self.options.name;
        tracing::warn!("{name}: the lease is lost; requests wait until the volume is open again");
        let _ = self.close_route().await;
        self.reopen(Cause::Loss).await?;
        tracing::info!("{name}: the volume is open again");
        Ok(())
    }

    /// Waits for the operations in flight, and then closes the route. The error is that of its flush.
    async fn close_route(&self) -> Result<()> {
        while self.in_flight.get() > 0 {
            self.wake.notified().await;
        }
        let Some(route) = self.route.take() else { return Ok(()) };
        self.size.set(route.size());
        self.closed_count.set(self.closed_count.get() + 1);
        route.close().await.map_err(cairn_layers::Error::Block)?;
        let end = self.unflushed.borrow().end();
        self.unflushed.borrow_mut().forget_before(end);
        Ok(())
    }

    pub(crate) async fn open(self: &Rc<Self>) -> Result<()> {
        self.reopen(Cause::First).await.map(drop)
    }

    pub(crate) async fn reopen_after_loss(self: &Rc<Self>) -> Result<()> {
        self.reopen(Cause::Loss).await.map(drop)
    }

    /// Reopens the volume and resumes I/O. Returns true if no other client has written since the last route.
    fn reopen(self: &Rc<Self>, cause: Cause) -> futures::future::LocalBoxFuture<'_, Result<bool>> {
        Box::pin(async move {
            let begun = monotonic();
            let mut logged = String::new();
            // Only a user that reconnects can go on after a foreign write.
            let is_strict =
                cause == Cause::Switch || self.options.on_loss == OnLoss::Resume || self.must_continue.get();
            loop {
                let why = match self.attempt(cause, is_strict).await {
                    Ok(is_continuous) => return Ok(is_continuous),
                    Err(Error::Forbidden(_)) if !is_strict && self.baseline.take().is_some() => continue,
                    Err(error) if cause != Cause::Loss => {
                        let limit = if cause == Cause::First { OPEN_WAIT } else { FOLLOW_WAIT };
                        if !is_transient(&error, cause) || (cause != Cause::Arrival && since(begun) > limit) {
                            return Err(error);
                        }
                        error.to_string()
                    }
                    Err(error) if is_strict && (matches!(error, Error::Forbidden(_)) || error.is_not_found()) => {
                        return Err(error);
                    }
                    Err(error) => error.to_string(),
                };
                if let Some(session) = self.site.local.client.revoked() {
                    return Err(MdsError::SessionRevoked(session).into());
                }
                if let Phase::Ended(why) = self.phase.borrow().clone() {
                    return Err(cairn_layers::Error::Block(why).into());
                }
                if matches!(cause, Cause::Loss | Cause::Arrival) && std::mem::replace(&mut logged, why.clone()) != why {
                    is_strict.then(|| tracing::warn!("{}: the volume cannot be opened yet: {why}", self.options.name));
                }
                sleep(if cause == Cause::Loss {
                    PAUSE_MAX
                } else {
                    (since(begun) / 20).clamp(PAUSE_MIN, PAUSE_MAX / 2)
                })
                .await;
            }
        })
    }

    async fn ask_guard(&self, cause: Cause, stage: Stage) -> Result<()> {
        match self.options.guard.as_ref().filter(|_| cause != Cause::First) {
            Some(guard) => guard(stage).await,
            None => Ok(()),
        }
    }

    async fn attempt(self: &Rc<Self>, cause: Cause, is_strict: bool) -> Result<bool> {
        assert_eq!(self.in_flight.get(), 0, "A1: a route is replaced while it has operations");
        self.ask_guard(cause, Stage::Before).await?;
        let previous = self.baseline.get().filter(|_| !planted!("resume_ignores_continuity"));
        let Opened { route, baseline, is_continuous } =
            route::open(&self.site, self.of, &self.options, previous).await?;
        // A switch leaves no time for a foreign write, unless this client stalls.
        let needs_proof = self.must_continue.get() || (is_strict && cause == Cause::Loss);
        let may_serve = is_continuous || !needs_proof || planted!("resume_ignores_continuity");
        let prepared = async {
            if !may_serve {
                return Err(route::broken_continuity());
            }
            self.baseline.set(baseline);
            if !is_continuous && !planted!("resume_ignores_continuity") {
                self.unflushed.take();
            }
            self.ask_guard(cause, Stage::After).await?;
            self.replay(&route).await.map_err(|error| unavailable(format!("repeat the unflushed writes: {error}")))
        };
        if let Err(error) = prepared.await {
            let _ = route.close().await;
            return Err(error);
        }
        assert!(self.route.replace(Some(route.clone())).is_none(), "A1: an attachment has two routes");
        self.enter(Phase::Paused);
        // Other users of the same volume in this client can keep the hook alive.
        let this = Rc::downgrade(self);
        let count = self.closed_count.get();
        route.on_lost(Box::new(move || {
            this.upgrade().filter(|inner| inner.closed_count.get() == count).iter().for_each(Inner::lose)
        }));
        if self.is(Phase::Paused) {
            self.enter(Phase::Serving);
        }
        Ok(is_continuous)
    }

    /// Replays the writes that no flush has covered (A3).
    async fn replay(&self, route: &Route) -> Result<(), BlockError> {
        let mut operations = self.unflushed.borrow().operations();
        if operations.is_empty() || planted!("resume_forgets_unflushed_writes") {
            return Ok(());
        }
        // The client may report some of these writes as lost. They are replayed, so the user need not see that error.
        match completion(|done| route.submit(BlockOp::Flush, done)).await {
            Ok(_) | Err(BlockError::LostWrites) => {}
            Err(error) => return Err(error),
        }
        loop {
            let batch = take_batch(&mut operations);
            let written = futures::stream::iter(batch).map(|op| completion(|done| route.submit(op, done)));
            written.buffered(REPLAY_DEPTH).try_for_each(async |_| Ok(())).await?;
            if operations.is_empty() {
                return Ok(());
            }
            // If the lease is lost again, the next attempt goes on from here.
            completion(|done| route.submit(BlockOp::Flush, done)).await?;
            self.unflushed.borrow_mut().keep_only(&operations);
        }
    }
}
