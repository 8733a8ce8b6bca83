//! A volume for users that cannot reconnect, such as a guest or a mounted file system.
//!
//! When the lease is lost, requests wait and the volume is opened again. They go on only if no other client has
//! written to it in between, because the user's caches would no longer match it.

use anyhow::{Result, ensure};
use cairn_client::OpenError;
use cairn_env::block::{BlockDevice, BlockDone, BlockError, BlockOp, BlockResult};
use cairn_export::{Error, Volume};
use cairn_layers::admin::Target;
use cairn_service::{Change, Handle, Local};
use cairn_wire::mds::MdsError;
use cairn_wire::mds::layers::ChainOf;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The data volume of the head, and the epoch of its exclusive lease.
pub(super) type Lease = (u64, u64);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Serving,
    /// The volume cannot be used any more: every request fails.
    Failed,
    /// This process is ending: no request is answered, so that the next process gets them again.
    Suspended,
}

struct Inner {
    volume: RefCell<Volume>,
    /// The lease, if `volume` does not know it: see [`hidden_lease`].
    hidden: Cell<Option<Lease>>,
    phase: Cell<Phase>,
    waiting: RefCell<Vec<(BlockOp, BlockDone)>>,
}

/// Clones are handles to the same device.
#[derive(Clone)]
pub(super) struct Reopening(Rc<Inner>);

fn lease_of(volume: &Volume) -> Option<Lease> {
    volume.lease().filter(|_| !volume.read_only()).map(|(data, epoch)| (data.0, epoch.0))
}

impl Reopening {
    pub async fn new(local: &Local, of: ChainOf, volume: Volume) -> Self {
        let hidden = Cell::new(hidden_lease(local, of, &volume).await);
        let (volume, phase) = (RefCell::new(volume), Cell::new(Phase::Serving));
        Self(Rc::new(Inner { volume, hidden, phase, waiting: RefCell::default() }))
    }

    /// None for a reader.
    pub fn lease(&self) -> Option<Lease> {
        self.0.hidden.get().or_else(|| lease_of(&self.0.volume.borrow()))
    }

    /// Keeps a hidden lease up to date, because each snapshot makes a new head. Never returns.
    async fn follow_hidden_lease(&self, local: &Local, handle: &Handle, of: ChainOf) {
        let (ChainOf::Volume(id), Some(_)) = (of, self.0.hidden.get()) else { return std::future::pending().await };
        let volume = self.0.volume.borrow().clone();
        let is_ours = |change: &Change| matches!(change, Change::Volume(it) | Change::Snapshots(it) if *it == id);
        loop {
            if let Ok(mut feed) = handle.subscribe().await {
                let mut is_stale = true;
                loop {
                    if is_stale
                        && let Some(lease) = recorded_lease(local, of, &volume).await
                        && self.0.hidden.replace(Some(lease)) != Some(lease)
                    {
                        tracing::info!("{id} has a new head");
                    }
                    let Ok(next) = feed.next().await else { break };
                    is_stale = next.missed || next.changes.iter().any(|(_, change)| is_ours(change));
                }
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Leaves every request unanswered from now on.
    pub fn suspend(&self) {
        self.0.phase.set(Phase::Suspended);
    }

    /// Opens the volume again after each loss of its lease. Returns why that is no longer possible.
    pub async fn keep(&self, local: &Local, of: ChainOf, name: &str) -> anyhow::Error {
        let handle = Handle::attach(&local.client, &local.cluster);
        loop {
            let (sender, lost) = tokio::sync::oneshot::channel();
            self.0.volume.borrow().on_lost(move || sender.send(()).unwrap_or(()));
            let is_lost = tokio::select! {
                lost = lost => lost.is_ok(),
                () = self.follow_hidden_lease(local, &handle, of) => false,
            };
            if !is_lost {
                std::future::pending::<()>().await; // The client is closing.
            }
            tracing::warn!("{name}: the lease is lost; requests wait until the volume is open again");
            let opened = open_again(local, of, self.read_only(), self.lease()).await;
            match &opened {
                Ok(volume) => {
                    self.0.hidden.set(hidden_lease(local, of, volume).await);
                    self.0.volume.replace(volume.clone());
                }
                Err(_) => self.0.phase.set(Phase::Failed),
            }
            self.0.waiting.take().into_iter().for_each(|(op, done)| self.submit(op, done));
            match opened {
                Ok(_) => tracing::info!("{name}: the volume is open again"),
                Err(error) => return error,
            }
        }
    }
}

impl BlockDevice for Reopening {
    fn size(&self) -> u64 {
        self.0.volume.borrow().size()
    }

    fn read_only(&self) -> bool {
        self.0.volume.borrow().read_only()
    }

    fn submit(&self, op: BlockOp, done: BlockDone) {
        let volume = self.0.volume.borrow().clone();
        match self.0.phase.get() {
            Phase::Failed => return done(Err(BlockError::Fenced)),
            Phase::Serving if !volume.is_lost() => {}
            Phase::Serving | Phase::Suspended => return self.0.waiting.borrow_mut().push((op, done)),
        }
        let (this, used, again) = (self.clone(), volume.clone(), op.clone());
        let done = move |result: BlockResult| {
            if this.0.phase.get() == Phase::Suspended || (result.is_err() && used.is_lost()) {
                this.submit(again, done);
            } else {
                done(result);
            }
        };
        volume.submit(op, Box::new(done));
    }
}

/// Opens a volume that this host had open under the lease `previous`, and waits out outages of the cluster. Fails only
/// if the volume is gone, the session is revoked, or another client has or has had the volume.
pub(super) async fn open_again(local: &Local, of: ChainOf, read_only: bool, previous: Option<Lease>) -> Result<Volume> {
    let mut logged = String::new();
    loop {
        let error = match local.cluster.open(of, read_only).await {
            Ok(volume) => {
                let now = hidden_lease(local, of, &volume).await.or_else(|| lease_of(&volume));
                ensure!(follows(previous, now), "another client has had the volume, and may have written to it");
                return Ok(volume);
            }
            Err(error) => error,
        };
        if let Some(session) = local.client.revoked() {
            return Err(MdsError::SessionRevoked(session).into());
        }
        let is_held = matches!(error, Error::Open(OpenError::Held { .. }));
        if error.is_not_found() || (is_held && has_other_writer(local, of, previous).await) {
            return Err(error.into());
        }
        if logged != error.to_string() {
            logged = error.to_string();
            tracing::warn!("the volume cannot be opened yet: {logged}");
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// This client's lease as the metadata has it, unless that is the one that `volume` reports. In a cluster with a
/// bridge, a volume reports an epoch that never follows another, because its data may be in another cluster.
async fn hidden_lease(local: &Local, of: ChainOf, volume: &Volume) -> Option<Lease> {
    recorded_lease(local, of, volume).await.filter(|lease| lease_of(volume) != Some(*lease))
}

/// None unless this client holds the exclusive lease.
async fn recorded_lease(local: &Local, of: ChainOf, volume: &Volume) -> Option<Lease> {
    let (ChainOf::Volume(id), false) = (of, volume.read_only()) else { return None };
    // `local.cluster` would hide the head.
    let cluster = cairn_export::attach(&local.client);
    while !volume.is_lost() {
        let read = async {
            let head = cluster.chain(of).await?.layers[0].data;
            Ok::<_, cairn_service::Error>((head, cluster.volume(&id.0.to_string()).await?.holder))
        };
        match read.await {
            Ok((head, Some((holder, epoch)))) if local.client.session() == Some(holder) => {
                return Some((head.0, epoch.0));
            }
            Err(error) if error.is_unavailable() => tokio::time::sleep(RETRY_PAUSE).await,
            _ => break,
        }
    }
    None
}

/// Each exclusive lease has the next epoch.
fn follows(previous: Option<Lease>, now: Option<Lease>) -> bool {
    previous
        .zip(now)
        .is_none_or(|(previous, now)| previous.0 == now.0 && (previous.1..=previous.1 + 1).contains(&now.1))
}

/// Our own earlier session may still be the holder.
async fn has_other_writer(local: &Local, of: ChainOf, previous: Option<Lease>) -> bool {
    let ChainOf::Volume(volume) = of else { return false };
    let holder = local.cluster.volume(&volume.0.to_string()).await.ok().and_then(|info| info.holder);
    holder.is_some_and(|(_, epoch)| previous.is_none_or(|(_, ours)| ours != epoch.0))
}

/// Opens a volume or snapshot for the first time, and waits for its holder.
pub(super) async fn open(local: &Local, target: &Target, read_only: bool) -> Result<Volume> {
    match target {
        Target::Volume(info) => super::holder::open_or_wait(&local.client, &local.cluster, info, read_only).await,
        Target::Snapshot(snapshot) => {
            local.cluster.finish_closing(snapshot.volume).await?;
            Ok(local.cluster.open(target.chain_of(), true).await?)
        }
    }
}
