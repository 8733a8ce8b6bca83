//! Where the operations of a volume go: to this cluster, to a peer, or to both sides of a mirror. Its record decides.

mod mirror;
mod peer;

pub use mirror::Primary;

use crate::clients;
use crate::{Baseline, Options, Site};
use cairn_env::block::{BlockDevice, BlockDone, BlockError, BlockOp};
use cairn_env_real::runtime::{sleep, timeout};
use cairn_layers::{Intent, Volume};
use cairn_peer::site::unavailable;
use cairn_peer::tracked::{self, Role, Tracked};
use cairn_service::operation::{Error, Result};
use cairn_types::{Duration, VolumeId};
use cairn_wire::mds::MdsRequest;
use cairn_wire::mds::layers::ChainOf;
use peer::Remote;
use std::rc::Rc;

const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// An open that takes this long contests the holder's session, at intervals that grow to `CONTEST_EVERY`.
const CONTEST_AFTER: Duration = Duration::from_millis(20);
const CONTEST_EVERY: Duration = Duration::from_millis(500);
/// How long a client waits for the bridge to unlock a primary whose metadata was recovered.
const CONFIRMATION_WAIT: Duration = Duration::from_secs(15);

/// Clones are handles to the same route.
#[derive(Clone)]
pub(crate) enum Route {
    Local(Volume),
    /// The id is that of the local placeholder for the peer's volume.
    Peer(Rc<Remote>, Site, VolumeId),
    Mirror(Rc<Primary>),
}

/// A volume under a new lease.
pub struct Opened<T> {
    pub route: T,
    /// The baseline for the next reopen. `None` for a snapshot, and for a volume that a peer shares.
    pub baseline: Option<Baseline>,
    /// It is known that nobody else has written since the baseline that was given.
    pub is_continuous: bool,
}

impl<T> Opened<T> {
    fn map<U>(self, change: impl FnOnce(T) -> U) -> Opened<U> {
        Opened { route: change(self.route), baseline: self.baseline, is_continuous: self.is_continuous }
    }
}

pub(crate) fn broken_continuity() -> Error {
    Error::Forbidden("another client has had the volume, and may have written to it".to_owned())
}

/// The parameters for opening a local volume, given the holder's previous baseline.
pub struct Claim {
    intent: Intent,
    /// The previous baseline, translated to this cluster.
    previous: Option<Baseline>,
    is_exclusive: bool,
}

impl Claim {
    /// The claim of the bridge on an idle mirror, whose content it never changes.
    pub const HOLD: Self = Self { intent: Intent::Hold, previous: None, is_exclusive: true };

    /// Fails if another client has written since `previous`, so that client's lease is not recalled.
    pub async fn new(site: &Site, volume: VolumeId, read_only: bool, mut previous: Option<Baseline>) -> Result<Self> {
        let check = |old: Baseline, new| match old.is_continued_by(new, read_only) {
            Some(false) => Err(broken_continuity()),
            known => Ok(known.is_some()),
        };
        let mut writer = None;
        if let Some(old) = &mut previous {
            if let Some((left, arrived)) = tracked::get(&site.store, volume).await?.and_then(|tracked| tracked.arrived)
                && check(*old, left)?
            {
                *old = arrived;
            }
            if let Baseline::Recorded(_, known) = *old
                && check(*old, site.baseline(volume).await?)?
            {
                writer = Some(known.writer);
            }
        }
        Ok(Self {
            intent: if read_only { Intent::Read } else { writer.map_or(Intent::Write, Intent::Resume) },
            previous,
            is_exclusive: !read_only,
        })
    }

    /// Opens the volume in this cluster, and waits for its holder to give it back.
    pub async fn open(&self, site: &Site, volume: VolumeId) -> Result<Opened<Volume>> {
        let intent = if self.is_exclusive && self.intent == Intent::Read { Intent::Hold } else { self.intent };
        let opened = tokio::select! {
            biased;
            opened = site.cluster.open_to(volume, intent) => opened,
            never = contest(site, volume) => never,
        };
        let (route, continuity) = match opened {
            Ok(opened) => opened,
            Err(error) => return Err(clients::explain_open(&site.local, error).await),
        };
        let baseline = continuity.map(|continuity| Baseline::Recorded(site.id(), continuity));
        let is_reader = self.intent == Intent::Read;
        match self.previous.zip(baseline).and_then(|(previous, now)| previous.is_continued_by(now, is_reader)) {
            Some(false) => {
                let _ = route.close().await;
                Err(broken_continuity())
            }
            known => {
                if let (Intent::Resume(writer), Some(now)) = (intent, continuity) {
                    assert_eq!(now.writer, writer, "A2: {volume} resumes after another writer");
                }
                Ok(Opened { route, baseline, is_continuous: known.is_some() })
            }
        }
    }
}

pub(crate) async fn open(
    site: &Site,
    of: ChainOf,
    options: &Options,
    previous: Option<Baseline>,
) -> Result<Opened<Route>> {
    let read_only = options.read_only;
    let ChainOf::Volume(volume) = of else {
        let route = Route::Local(site.cluster.open(of, true).await?);
        return Ok(Opened { route, baseline: None, is_continuous: true });
    };
    let tracked = tracked::get(&site.store, volume).await?;
    if tracked.as_ref().is_some_and(Tracked::is_unconfirmed_primary) {
        let confirmed = timeout(CONFIRMATION_WAIT, Box::pin(role_confirmed(site, volume))).await;
        confirmed.map_err(|_| unavailable(tracked::RECOVERED))??;
    }
    if tracked.as_ref().is_some_and(|tracked| tracked.successor.is_some()) {
        return Err(Error::Refused(tracked::SUPERSEDED.to_owned()));
    }
    match tracked.map(|tracked| (tracked.role, tracked.global_id)) {
        Some((Role::Switching { is_move: true }, _)) => Err(unavailable("the volume is moving to another cluster")),
        Some((Role::Mirrored, _)) => {
            // Only a writer can hold a primary, so a reader takes the lease of one.
            let claim = Claim { is_exclusive: true, ..Claim::new(site, volume, read_only, previous).await? };
            let opened = tokio::select! {
                biased;
                opened = Primary::open(site, volume, &claim) => opened?,
                never = contest(site, volume) => never,
            };
            Ok(opened.map(|primary| Route::Mirror(Rc::new(primary))))
        }
        Some((Role::Remote { peer, .. }, global_id)) => {
            let attached = Remote::attach(site, &peer, global_id, read_only, options.shares, previous).await;
            // The peer no longer knows a volume whose move here has ended since its role was read.
            if attached.is_err()
                && tracked::get(&site.store, volume)
                    .await?
                    .is_some_and(|tracked| !matches!(tracked.role, Role::Remote { .. }))
            {
                return Err(unavailable("the volume has just moved here"));
            }
            let opened = attached?;
            follow_size(site, volume, opened.route.state.size.get()).await;
            Ok(opened.map(|remote| Route::Peer(Rc::new(remote), site.clone(), volume)))
        }
        _ => Ok(Claim::new(site, volume, read_only, previous).await?.open(site, volume).await?.map(Route::Local)),
    }
}

/// Contests the holder's session during an open, so that the open need not wait for a dead holder's session to expire.
async fn contest(site: &Site, volume: VolumeId) -> ! {
    let mut pause = CONTEST_AFTER;
    loop {
        sleep(pause).await;
        if let Some((holder, _)) = site.info(volume).await.ok().and_then(|info| info.holder) {
            site.local.client.contest(holder, false);
        }
        pause = (2 * pause).min(CONTEST_EVERY);
    }
}

/// Copies the size of a peer's volume to its local placeholder, for listings and for targets that read it there.
async fn follow_size(site: &Site, volume: VolumeId, size: u64) {
    if site.info(volume).await.is_ok_and(|info| info.size < size) {
        let _ = site.cluster.call(MdsRequest::VolumeResize { volume, size, shrink: false }).await;
    }
}

async fn role_confirmed(site: &Site, volume: VolumeId) -> Result<()> {
    let mut changes = site.handle.subscribe_keys(&[tracked::PREFIX]).await?;
    while tracked::get(&site.store, volume).await?.is_some_and(|tracked| tracked.is_unconfirmed_primary()) {
        changes.key_changed(&tracked::key(volume)).await?;
    }
    Ok(())
}

/// Ends when the record of a volume of this cluster asks for another route, or a peer has taken the volume over.
async fn role_changed(site: &Site, volume: VolumeId) -> Result<()> {
    let mut changes = site.handle.subscribe_keys(&[tracked::PREFIX]).await?;
    let is_switch = |tracked: Tracked| {
        tracked.successor.is_some() || matches!(tracked.role, Role::Switching { is_move: true } | Role::Mirrored)
    };
    while !tracked::get(&site.store, volume).await?.is_some_and(is_switch) {
        changes.key_changed(&tracked::key(volume)).await?;
    }
    Ok(())
}

impl Route {
    /// The volume in this cluster that has the data.
    pub fn volume(&self) -> Option<&Volume> {
        match self {
            Self::Local(volume) => Some(volume),
            Self::Mirror(primary) => Some(primary.volume()),
            Self::Peer(..) => None,
        }
    }

    pub fn size(&self) -> u64 {
        match self {
            Self::Local(volume) => volume.size(),
            Self::Mirror(primary) => primary.volume().size(),
            Self::Peer(remote, ..) => remote.state.size.get(),
        }
    }

    pub fn submit(&self, op: BlockOp, done: BlockDone) {
        match self {
            Self::Local(volume) => volume.submit(op, done),
            Self::Mirror(primary) => primary.submit(op, done),
            Self::Peer(remote, site, volume) => {
                let done = site.cluster.backend().measure(Some(*volume), &op, done);
                remote.submit(op, done);
            }
        }
    }

    /// Calls `hook` when the route fails, before operations fail for it.
    pub fn on_lost(&self, hook: Box<dyn FnOnce()>) {
        match self {
            Self::Local(volume) => volume.on_lost(hook),
            Self::Mirror(primary) => primary.on_lost(hook),
            Self::Peer(remote, ..) => remote.on_lost(hook),
        }
    }

    /// Ends when the volume is about to switch to another route.
    pub async fn recalled(&self, site: &Site, volume: VolumeId) {
        match self {
            Self::Mirror(primary) => primary.recalled().await,
            Self::Peer(remote, ..) => {
                while !remote.state.is_recalled.get() {
                    remote.state.news.notified().await;
                    if !remote.state.is_recalled.get() {
                        follow_size(site, volume, remote.state.size.get()).await;
                    }
                }
            }
            Self::Local(_) => {
                while role_changed(site, volume).await.is_err() {
                    sleep(RETRY_PAUSE).await;
                }
            }
        }
    }

    /// Flushes, and gives the volume back.
    pub async fn close(self) -> Result<(), BlockError> {
        match self {
            // Its upkeep may still be waiting for the metadata servers.
            Self::Local(volume) if volume.is_lost() => Err(BlockError::Fenced),
            Self::Local(volume) => Ok(volume.close().await?),
            Self::Peer(remote, ..) => remote.detach().await,
            Self::Mirror(primary) => primary.close().await,
        }
    }
}
