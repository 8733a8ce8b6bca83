//! Opens, guards, resumes and closes the volume of a guest, for attachments, CSI, `nbd serve` and `vhost serve`.

use crate::Session;
use cairn_access::{Attachment, Baseline, Guard, OnLoss, Options, Site, Stage};
use cairn_admin::{Error, Result, volumes};
use cairn_device::Gate;
use cairn_env::block::BlockDevice;
use cairn_layers::admin::Target;
use cairn_records::turns::Watch;
use cairn_target::{Gateway, Migratable, MigratableOptions, UnitDevice};
use cairn_types::VolumeId;
use cairn_vhost::MigratableVolume;
use cairn_wire::mds::layers::ChainOf;
use futures::future::LocalBoxFuture;
use std::cell::Cell;
use std::io;
use std::rc::Rc;
use std::time::Duration;

/// Long enough for the lease of a client that has died to expire.
const REACH_WAIT_MAX: Duration = Duration::from_secs(30);
const SIZE_POLL_PERIOD: Duration = Duration::from_millis(200);
const WAIVE_PERIOD: Duration = Duration::from_millis(10);

/// Who else may use the volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sharing {
    Exclusive,
    /// Other hosts write too, through the gateway. Every write is durable.
    Shared,
    /// The same for one guest that migrates. Writes are cached while one host has the volume, and a host that was away
    /// goes on only if no other has written.
    Migratable,
    /// The lease follows a vhost-user guest from host to host.
    FollowsGuest,
}

/// What a guest relies on. A server stores it for the next one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// Tells whether anybody else has written to a volume that is not opened through the gateway.
    pub baseline: Option<Baseline>,
    /// Set while a migratable volume may have writes that are not durable.
    pub unflushed_since: Option<Baseline>,
    /// Tells whether another host has written to a migratable volume.
    pub watch: Option<Watch>,
}

impl History {
    /// That of a volume that one guest has to itself.
    pub fn of(baseline: Option<Baseline>) -> Self {
        Self { baseline, ..Self::default() }
    }
}

/// Stores [`History::unflushed_since`] before a write depends on it.
pub type SaveUnflushed = Box<dyn Fn(Option<Baseline>) -> io::Result<()>>;

/// Which volume to open, and how.
pub struct OpenOptions {
    /// For the log. A snapshot is also looked up by it.
    pub name: String,
    pub of: ChainOf,
    pub read_only: bool,
    pub sharing: Sharing,
    /// For a kernel device: a file system handles a stall better than a failed write.
    pub waits_for_space: bool,
    /// That of the previous server, if its guest may still be there.
    pub history: Option<History>,
    /// Is asked under each new lease, before any I/O.
    pub guard: Option<Guard>,
    pub save_unflushed: Option<SaveUnflushed>,
}

enum Access {
    Exclusive(Attachment),
    Gateway { gateway: Gateway, id: VolumeId, cache: Rc<Migratable> },
    FollowsGuest(Rc<MigratableVolume>),
}

/// An open volume or snapshot. After a lost lease it goes on only if nobody else has written to it.
pub struct Volume {
    /// The front end submits its requests here.
    pub gate: Rc<Gate>,
    site: Site,
    of: ChainOf,
    access: Access,
    is_closed: Cell<bool>,
}

/// A volume is found by its id, because its name may have passed to another.
async fn resolve(site: &Site, options: &OpenOptions) -> Result<Target> {
    let name = match options.of {
        ChainOf::Volume(volume) => volume.0.to_string(),
        ChainOf::Layer(_) => options.name.clone(),
    };
    let target = site.cluster.resolve(&name).await?;
    if target.chain_of() != options.of {
        return Err(Error::NotFound(format!("{} is no longer the one that was attached", options.name)));
    }
    if let Target::Volume(info) = &target {
        volumes::check_not_internal(&info.name, "served").map_err(|error| Error::Forbidden(error.to_string()))?;
    }
    Ok(target)
}

/// True if no later attempt to open the volume can succeed.
pub(crate) fn is_final(error: &Error) -> bool {
    matches!(error, Error::Forbidden(_)) || error.is_not_found()
}

/// Runs `work`, which waits for requests in flight, and calls `waive` meanwhile. At a low rate limit they would take
/// longer than any stop may.
pub(crate) async fn without_limits<T>(waive: impl Fn(), work: impl Future<Output = T>) -> T {
    let waiving = async {
        loop {
            waive();
            cairn_env_real::runtime::sleep(WAIVE_PERIOD).await;
        }
    };
    tokio::select! {
        biased;
        done = work => done,
        never = waiving => never,
    }
}

impl Access {
    async fn exclusive(site: &Site, options: OpenOptions) -> Result<(Self, Rc<dyn BlockDevice>)> {
        let access = Options {
            name: options.name.clone(),
            read_only: options.read_only,
            on_loss: OnLoss::Resume,
            guard: options.guard.clone(),
            shares: false,
        };
        let volume = match options.history {
            Some(history) => {
                let baseline = history.baseline.or(history.watch.and_then(|watch| watch.baseline));
                Attachment::resume(site, options.of, access, baseline).await?
            }
            None => cairn_access::open_target(site, &resolve(site, &options).await?, access).await?,
        };
        // A first open does not ask the guard, and may have outlasted the session.
        if let Some(guard) = options.guard.filter(|_| options.history.is_none()) {
            guard(Stage::After).await?;
        }
        Ok((Self::Exclusive(volume.clone()), Rc::new(volume)))
    }

    async fn following_guest(site: &Site, options: OpenOptions) -> Result<(Self, Rc<dyn BlockDevice>)> {
        let target = resolve(site, &options).await?;
        let mut volume = MigratableVolume::new(site, &target, &options.name, options.read_only).await?;
        if let Some(guard) = options.guard {
            volume = volume.with_guard(guard);
        }
        let volume = Rc::new(volume.with_baseline(options.history.and_then(|history| history.baseline)));
        Ok((Self::FollowsGuest(Rc::clone(&volume)), volume))
    }

    async fn gateway(session: &Session, id: VolumeId, options: OpenOptions) -> Result<(Self, Rc<dyn BlockDevice>)> {
        let is_new = options.history.is_none();
        if is_new {
            resolve(&session.site, &options).await?;
        }
        let gateway = session.gateway().await?;
        let history = options.history.unwrap_or_default();
        let cache = Migratable::new(MigratableOptions {
            unflushed_since: history.unflushed_since,
            watch: history.watch.or_else(|| history.baseline.map(Watch::of_sole_user)),
            save: options.save_unflushed,
            guard: options.guard,
        });
        let cache = Rc::new(if options.sharing == Sharing::Shared { cache.shared() } else { cache });
        let unit = gateway.open_migratable(id, options.read_only, Rc::clone(&cache)).await?;
        if is_new {
            let held = "it is in use by a client that does not share it or cannot be reached; see `cairn volume show`";
            let reached = tokio::time::timeout(REACH_WAIT_MAX, unit.reservations()).await;
            reached.map_err(|_| Error::Refused(held.to_owned()))?.map_err(|error| Error::Refused(error.to_string()))?;
        }
        Ok((Self::Gateway { gateway, id, cache }, Rc::new(UnitDevice::new(unit))))
    }
}

impl Volume {
    /// Opens a volume for a new guest, or resumes it for the guest of the previous server.
    ///
    /// # Errors
    /// [`Error::Forbidden`] if it is one of Cairn's own, the guard refuses, or the history has been broken.
    pub fn open(session: &Session, options: OpenOptions) -> LocalBoxFuture<'_, Result<Self>> {
        Box::pin(async move {
            let site = &session.site;
            let OpenOptions { of, waits_for_space, .. } = options;
            let (access, device) = match (options.sharing, of) {
                (Sharing::FollowsGuest, _) => Access::following_guest(site, options).await?,
                (Sharing::Exclusive, _) | (_, ChainOf::Layer(_)) => Access::exclusive(site, options).await?,
                (_, ChainOf::Volume(id)) => Access::gateway(session, id, options).await?,
            };
            let read_only = device.read_only();
            let device = if waits_for_space { cairn_access::waiting_for_space(device) } else { device };
            let gate = Gate::new(Some(device), 0, read_only);
            Ok(Self { gate, site: site.clone(), of, access, is_closed: Cell::new(false) })
        })
    }

    pub(crate) fn following_guest(&self) -> Option<&Rc<MigratableVolume>> {
        if let Access::FollowsGuest(volume) = &self.access { Some(volume) } else { None }
    }

    /// In bytes. A volume that waits for its guest has none, and reads it when that arrives.
    pub fn size(&self) -> Option<u64> {
        self.following_guest().is_none_or(|volume| volume.is_held()).then(|| self.gate.size())
    }

    /// Learns the present size.
    ///
    /// # Errors
    /// When the cluster or the holder does not answer.
    pub async fn refresh(&self) -> Result<()> {
        let id = match &self.access {
            Access::Exclusive(volume) => return volume.refresh().await,
            Access::FollowsGuest(_) => return Ok(()),
            Access::Gateway { id, .. } => *id,
        };
        let size = self.site.info(id).await?.size;
        let followed = async {
            while self.gate.size() < size {
                tokio::time::sleep(SIZE_POLL_PERIOD).await;
            }
        };
        let late = |_| cairn_export::Error::Failed("this host has not learned the new size yet".to_owned()).into();
        tokio::time::timeout(REACH_WAIT_MAX, followed).await.map_err(late)
    }

    /// It can change while the volume is open.
    pub fn history(&self) -> History {
        match &self.access {
            Access::Exclusive(volume) => History::of(volume.baseline()),
            Access::FollowsGuest(volume) => History::of(volume.baseline()),
            Access::Gateway { cache, .. } => {
                History { baseline: None, unflushed_since: cache.unflushed_since(), watch: cache.watch() }
            }
        }
    }

    /// Whether somebody else has written, which a server that has stalled may not know yet. `None` means: ask again.
    pub(crate) async fn is_overtaken(&self) -> Result<Option<bool>> {
        if let Access::Gateway { cache, .. } = &self.access {
            return Ok(cache.is_overtaken(&self.site.local.client));
        }
        let (ChainOf::Volume(volume), Some(baseline)) = (self.of, self.history().baseline) else {
            return Ok(Some(false));
        };
        let now = self.site.baseline(volume).await?;
        Ok(Some(baseline.is_continued_by(now, self.gate.read_only()) == Some(false)))
    }

    /// Waits until the volume is lost for good, and returns why.
    pub async fn failed(&self) -> Error {
        match &self.access {
            Access::Exclusive(volume) => volume.failed().await,
            Access::Gateway { cache, .. } => Error::Forbidden(cache.failed().await),
            // A loss ends with its guest, and the socket serves the next.
            Access::FollowsGuest(_) => std::future::pending().await,
        }
    }

    /// True unless every acknowledged write is known to be durable.
    pub(crate) fn may_have_unflushed_writes(&self) -> bool {
        !matches!(&self.access, Access::Exclusive(volume) if !volume.has_unflushed_writes())
    }

    /// True if the guest is owed errors that the next server would not give.
    pub(crate) fn is_guest_fenced(&self) -> bool {
        self.following_guest().is_some_and(|volume| volume.is_fenced())
    }

    /// Starts the requests that wait for a rate limit now.
    pub(crate) fn waive_limits(&self) {
        if let ChainOf::Volume(volume) = self.of {
            self.site.cluster.waive_limits(volume);
        }
    }

    /// Flushes while requests are served. It fails if the user is owed errors that the next server would not give.
    pub(crate) async fn prepare_restart(&self) -> anyhow::Result<()> {
        anyhow::ensure!(
            !self.is_guest_fenced(),
            "its guest has lost the volume or some writes; stop the guest, and attach it again"
        );
        Ok(without_limits(|| self.waive_limits(), crate::restart::flush(&self.gate)).await?)
    }

    /// True when [`Volume::close`] has ended, even with an error.
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.get()
    }

    /// Leaves all requests to the next server.
    pub fn suspend(&self) {
        self.gate.hold();
        if let Some(volume) = self.following_guest() {
            volume.suspend();
        }
    }

    /// Flushes, and gives the lease back. The gate has been closed. It is safe to cancel and to repeat.
    ///
    /// # Errors
    /// Those of the flush.
    pub fn close(&self) -> LocalBoxFuture<'_, Result<()>> {
        let closing = async {
            let closed = match &self.access {
                Access::Exclusive(volume) => volume.close().await,
                Access::FollowsGuest(volume) => volume.close().await,
                Access::Gateway { gateway, id, cache } => {
                    gateway.closed(*id).await;
                    let unflushed = |_| Err(Error::Refused("the last flush has failed".to_owned()));
                    cache.unflushed_since().map_or(Ok(()), unflushed)
                }
            };
            self.is_closed.set(true);
            closed
        };
        Box::pin(without_limits(|| self.waive_limits(), closing))
    }
}
