//! A gateway: one process that exports volumes through one protocol.

use crate::Links;
use crate::holder::{HOLDERS, holder_key};
use crate::host_fence::HostFenceReader;
use crate::message::ForwardRequest;
use crate::path::{Path, PathUnit};
use crate::ports::{OwnPort, PortIdentity, prefix};
use crate::remote::{RemoteUnit, Reports, Served};
use crate::{Migratable, Port, Unit};
use cairn_access::{Guard, Site};
use cairn_client::ClientConfig;
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime::{Tasks, sleep, spawn};
use cairn_peer::mirror::records::{Keys, LunIdentity, Mirrored};
use cairn_records::turns::turn_key;
use cairn_records::volumes::MIGRATIONS;
use cairn_service::{Change, Error, Local, Remote, Store, Subscription, VolumeThreads};
use cairn_stdx::planted;
use cairn_types::{ClusterId, Duration, GlobalId, Instant, VolumeId};
use cairn_wire::{Frame, LinkId, NetEvent};
use futures::future::LocalBoxFuture;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::rc::{Rc, Weak};

const TICK: Duration = Duration::from_millis(500);
/// An initiator may have left a gateway that did not run for this long.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// After a pause of this length, another gateway may have taken a lease that was not renewed in time.
const PAUSE_CONTESTED: Duration = Duration::from_secs(1);
/// After such a pause, commands that were waiting in sockets have been read within this time.
const BACKLOG_MAX: Duration = Duration::from_secs(1);
/// How long a command waits for a route. It is less than the 30 s after which initiators abort it.
const WAIT_MAX: Duration = Duration::from_secs(25);
/// The same for NBD, whose clients do not retry.
const NBD_WAIT_MAX: Duration = Duration::from_secs(300);
const STOP_MAX: Duration = Duration::from_secs(5);

#[derive(Clone, Debug)]
pub struct GatewayOptions {
    /// `iscsi`, `nvme` or `nbd`.
    pub protocol: &'static str,
    /// The addresses at which it listens for initiators.
    pub portals: Vec<SocketAddr>,
    /// The address at which other gateways reach this host.
    pub link_ip: IpAddr,
}

pub(crate) struct Shared {
    pub site: Site,
    pub store: Store,
    pub links: Links,
    pub cluster: ClusterId,
    pub protocol: &'static str,
    /// Random for each process, and for each of its threads.
    pub id: u64,
    pub wait_max: Duration,
    pub guard: RefCell<Option<Guard>>,
    host_fence: Option<HostFenceReader>,
    port: PortIdentity,
    /// Only the thread of the initiators keeps the port registered.
    own_port: Option<OwnPort>,
    ports: RefCell<Vec<Port>>,
    paths: RefCell<BTreeMap<VolumeId, Rc<Path>>>,
    /// The path of each link; none for an accepted link that has yet to attach. A link is absent while the right of
    /// its host is being read.
    routes: RefCell<BTreeMap<LinkId, Option<Weak<Path>>>>,
    last_run: Cell<Instant>,
    /// Commands that arrived before this time may have been given up by their initiators.
    doubtful_before: Cell<Instant>,
    is_stopping: Cell<bool>,
}

/// True when initiators may have gone on through another gateway during a pause of this one.
fn may_have_been_left(pause: Duration, is_lease_fresh: impl FnOnce() -> bool) -> bool {
    pause > PAUSE_MAX || (pause > PAUSE_CONTESTED && !is_lease_fresh())
}

impl Shared {
    pub fn port(&self) -> u16 {
        self.port.id
    }

    pub fn is_stopping(&self) -> bool {
        self.is_stopping.get()
    }

    /// True when initiators may have a path through another gateway.
    pub fn is_multipath(&self) -> bool {
        self.ports.borrow().len() != 1
    }

    /// True when initiators can turn to another gateway. An NBD client has one path and does not retry.
    pub fn has_other_paths(&self) -> bool {
        self.port() != 0 && self.is_multipath()
    }

    /// True when initiators should be sent to another path if this one is cut off. Those of a portal of HA may have no
    /// other, and need only wait: without the metadata servers its node is fenced, and the address moves.
    pub fn may_turn_initiators_away(&self) -> bool {
        let is_about_to_move = self.port.is_floating && !self.site.local.client.is_served();
        self.has_other_paths() && !is_about_to_move
    }

    /// Whether this cluster has the primary; none for a volume without a mirror.
    pub async fn is_primary(&self, volume: VolumeId) -> Result<Option<bool>, Error> {
        Ok(self.store.get::<Mirrored>(&Keys::of(volume).mirrored).await?.map(|stored| stored.value.is_primary))
    }

    /// Ends the paths that were open when this host was fenced.
    pub async fn follow_host_fence(&self) -> Result<(), Error> {
        let Some(reader) = &self.host_fence else { return Ok(()) };
        let Some(fence) = reader.read().await? else { return Ok(()) };
        for path in self.all_paths() {
            if reader.is_barred_by(&fence) || fence.count > path.fence_count {
                path.fence();
            }
        }
        Ok(())
    }

    /// See [`Unit::identity`]. Both sides of a mirror have that of the original volume.
    pub async fn identity(&self, volume: VolumeId) -> Result<[u8; 16], Error> {
        let stored = self.store.get::<LunIdentity>(&Keys::of(volume).identity).await?;
        let own = GlobalId { cluster: self.cluster, id: volume.0 };
        let origin = stored.and_then(|stored| GlobalId::parse(&stored.value.global_id)).unwrap_or(own);
        let mut identity = origin.cluster.0;
        identity[8..].copy_from_slice(&origin.id.to_be_bytes());
        Ok(identity)
    }

    /// Reads the clock, and detects a pause of this process.
    pub fn now(&self) -> Instant {
        let now = monotonic();
        let pause = now.saturating_since(self.last_run.replace(now));
        if may_have_been_left(pause, || self.site.local.client.is_served()) {
            self.doubtful_before.set(now + BACKLOG_MAX);
        }
        now
    }

    /// True when the initiator of a command may have repeated it on another path, and written newer data since.
    pub fn may_be_superseded(&self, arrived: Instant) -> bool {
        self.now();
        arrived < self.doubtful_before.get() && self.has_other_paths() && !planted!("gateway_runs_superseded_commands")
    }

    pub fn route(&self, link: LinkId, path: &Rc<Path>) {
        self.routes.borrow_mut().insert(link, Some(Rc::downgrade(path)));
    }

    pub fn is_open(&self, link: LinkId) -> bool {
        self.routes.borrow().contains_key(&link)
    }

    pub fn close(&self, link: LinkId) {
        self.routes.borrow_mut().remove(&link);
        self.links.close(link);
    }

    pub fn forget(&self, volume: VolumeId) {
        self.paths.borrow_mut().remove(&volume);
    }

    fn all_paths(&self) -> Vec<Rc<Path>> {
        self.paths.borrow().values().cloned().collect()
    }

    fn link_event(self: &Rc<Self>, event: NetEvent) {
        let link = event.link();
        let route = self.routes.borrow().get(&link).cloned();
        let is_kept = match (event, route.map(|path| path.and_then(|path| path.upgrade()))) {
            (event, Some(Some(path))) if !link.is_accepted() => return path.link_event(event),
            (NetEvent::Up { .. }, None) if link.is_accepted() => self.routes.borrow_mut().insert(link, None).is_none(),
            (NetEvent::Frame { frame, .. }, Some(None)) => self.attach(link, frame),
            (NetEvent::Frame { frame, .. }, Some(Some(path))) => {
                // A holder that is resigning closes the link itself, after its last answer.
                path.holder().is_none_or(|holder| holder.receive(link, frame))
            }
            _ => false,
        };
        if !is_kept {
            self.close(link);
        }
    }

    fn attach(self: &Rc<Self>, link: LinkId, frame: Frame) -> bool {
        let Ok(ForwardRequest::Attach { volume, term, gateway, generation }) =
            cairn_wire::decode("attach", &frame.prefix)
        else {
            return false;
        };
        let Some(path) = self.paths.borrow().get(&volume).cloned() else { return false };
        if self.links.known_right(link, volume).is_none() {
            self.routes.borrow_mut().remove(&link);
            let this = Rc::clone(self);
            spawn(async move {
                if this.links.right(link, volume).await.is_none() || !this.attach(link, frame) {
                    this.close(link);
                }
            });
            return true;
        }
        self.route(link, &path);
        path.holder().is_some_and(|holder| holder.attach(link, term, gateway, generation))
    }

    async fn read_ports(&self) -> Result<(), Error> {
        if self.port() == 0 {
            return Ok(());
        }
        let ports = crate::ports(&self.store, self.protocol).await?;
        let is_listed = ports.iter().any(|port| port.id == self.port() && port.is_up);
        self.ports.replace(ports);
        match &self.own_port {
            Some(own) if !is_listed => own.renew(&self.store).await,
            _ => Ok(()),
        }
    }

    async fn follow(self: Rc<Self>, mut changes: Subscription) {
        while let Ok(changes) = changes.next().await {
            let ports_changed = changes.touches(&prefix(self.protocol));
            while ports_changed && self.read_ports().await.is_err() {
                sleep(TICK).await;
            }
            let fence_changed = self.host_fence.as_ref().is_some_and(|reader| changes.touches(&reader.key));
            while fence_changed && self.follow_host_fence().await.is_err() {
                sleep(TICK).await;
            }
            let turns_changed = changes.touches(MIGRATIONS);
            for path in self.all_paths() {
                if turns_changed && changes.touches(&turn_key(path.volume)) {
                    path.note_turns_changed();
                }
                let key = Change::Key(holder_key(path.volume));
                let volume = Change::Volume(path.volume);
                if ports_changed || changes.changes.iter().any(|(_, change)| *change == key || *change == volume) {
                    path.wake.notify_one();
                }
            }
        }
    }

    async fn tick(self: Rc<Self>) {
        loop {
            sleep(TICK).await;
            let now = self.now();
            if !self.site.local.client.is_served() {
                self.doubtful_before.set(now.max(self.doubtful_before.get()));
            }
            self.withdraw_if_isolated();
            self.all_paths().iter().for_each(|path| path.tick(now));
        }
    }

    /// Renewals are small, so they would keep the leases of a gateway that can write nothing.
    fn withdraw_if_isolated(&self) {
        let client = &self.site.local.client;
        let blocks_others =
            |path: &Rc<Path>| path.holder().is_some_and(|holder| holder.is_serving() && holder.has_successor());
        if client.is_isolated() && self.all_paths().iter().any(blocks_others) {
            tracing::warn!("this gateway reaches no chunk server on another host, and gives up its leases");
            client.abandon_session();
        }
    }
}

/// Opens volumes as [`Unit`]s that other gateways serve too. It lives on the client's thread, inside its `LocalSet`.
#[derive(Clone)]
pub struct Gateway {
    shared: Rc<Shared>,
    _tasks: Rc<Tasks>,
    threads: VolumeThreads,
    /// The gateway of each of those threads.
    workers: Vec<Remote<Gateway>>,
}

impl Gateway {
    /// Registers the gateway and listens for the others.
    ///
    /// # Errors
    /// When the cluster cannot be reached, or `link_ip` is not an address of this host.
    pub fn start<'a>(
        local: &'a Local,
        config: &'a ClientConfig,
        options: GatewayOptions,
    ) -> LocalBoxFuture<'a, Result<Self, Error>> {
        Self::start_on_port(local, config, options, None)
    }

    /// Has these threads serve the volumes that are opened from now on. To the other gateways each thread is a gateway,
    /// with a forwarding port of its own. To initiators they are one port.
    ///
    /// # Errors
    /// As [`Gateway::start`].
    pub fn with_threads<'a>(
        mut self,
        threads: &'a VolumeThreads,
        config: &'a ClientConfig,
    ) -> LocalBoxFuture<'a, Result<Self, Error>> {
        Box::pin(async move {
            for handle in threads.handles() {
                let link_ip = self.shared.links.addr.ip();
                let options = GatewayOptions { protocol: self.shared.protocol, portals: Vec::new(), link_ip };
                let port = Some(self.shared.port);
                let config = config.clone();
                let start = async move |local: Local| {
                    Self::start_on_port(&local, &config, options, port).await.map(Remote::new)
                };
                self.workers.push(handle.run(start).await?);
            }
            self.threads = threads.clone();
            Ok(self)
        })
    }

    /// Without a `port`, it registers one.
    fn start_on_port<'a>(
        local: &'a Local,
        config: &'a ClientConfig,
        options: GatewayOptions,
        port: Option<PortIdentity>,
    ) -> LocalBoxFuture<'a, Result<Self, Error>> {
        Box::pin(async move {
            if options.protocol != "nbd" && local.client.trust().is_limited() {
                let text = "this host is limited to projects, so it cannot run an iSCSI or NVMe/TCP gateway";
                return Err(cairn_wire::mds::MdsError::Refused(text.to_owned()).into());
            }
            let GatewayOptions { protocol, portals, link_ip } = options;
            let site = Site::new(local);
            let store = site.store.clone();
            let host_fence = HostFenceReader::new(protocol, config, &store).await?;
            let ports = prefix(protocol);
            let mut followed = vec![ports.as_str(), HOLDERS];
            followed.extend((protocol == "nbd").then_some(MIGRATIONS));
            followed.extend(host_fence.as_ref().map(|reader| reader.key.as_str()));
            let changes = site.handle.subscribe_keys_and_volumes(&followed).await?;
            let id = u64::from_le_bytes(cairn_env_real::random_bytes());
            let cluster = local.client.cluster().ok_or(Error::Stopped)?;
            let links = Links::listen_with_rights(&local.client, id, link_ip).await.map_err(cairn_export::Error::Io)?;
            let is_nbd = protocol == "nbd";
            let mut own_port = None;
            if !is_nbd && port.is_none() {
                own_port = Some(OwnPort::register(&store, config, protocol, portals).await?);
            }
            let shared = Rc::new(Shared {
                port: own_port.as_ref().map(OwnPort::identity).or(port).unwrap_or_default(),
                own_port,
                host_fence,
                wait_max: if is_nbd { NBD_WAIT_MAX } else { WAIT_MAX },
                cluster,
                site,
                store,
                links,
                protocol,
                id,
                guard: RefCell::default(),
                ports: RefCell::default(),
                paths: RefCell::default(),
                routes: RefCell::default(),
                last_run: Cell::new(monotonic()),
                doubtful_before: Cell::new(Instant(0)),
                is_stopping: Cell::new(false),
            });
            shared.read_ports().await?;
            let weak = Rc::downgrade(&shared);
            shared.links.on_event(move |event| weak.upgrade().map_or((), |shared| shared.link_event(event)));
            let mut tasks = Tasks::default();
            tasks.spawn(Rc::clone(&shared).follow(changes));
            tasks.spawn(Rc::clone(&shared).tick());
            Ok(Self { shared, _tasks: Rc::new(tasks), threads: VolumeThreads::default(), workers: Vec::new() })
        })
    }

    /// Sets a condition that is asked each time before this gateway takes a lease or connects to a holder.
    pub fn set_guard(&self, guard: Guard) {
        assert!(self.workers.is_empty(), "a guard does not reach other threads");
        self.shared.guard.replace(Some(guard));
    }

    /// The id of this gateway's port, from 1.
    pub fn port(&self) -> u16 {
        self.shared.port()
    }

    /// All gateways of this protocol.
    pub fn ports(&self) -> Vec<Port> {
        self.shared.ports.borrow().clone()
    }

    /// Opens a volume. Commands wait until this gateway holds its lease or has reached the one that does.
    ///
    /// # Errors
    /// When there is no such volume, or the metadata servers do not answer.
    pub async fn open(&self, volume: VolumeId, read_only: bool) -> Result<Rc<dyn Unit>, Error> {
        match self.threads.index_of(volume) {
            Some(index) => self.open_remote(&self.workers[index], volume, read_only).await,
            None => self.open_here(volume, read_only, None).await,
        }
    }

    /// Opens a volume for one guest, which may migrate. Writes are cached while no other gateway has the volume open.
    ///
    /// # Errors
    /// As [`Gateway::open`], or when this gateway has the volume open already.
    pub fn open_migratable(
        &self,
        volume: VolumeId,
        read_only: bool,
        migratable: Rc<Migratable>,
    ) -> LocalBoxFuture<'_, Result<Rc<dyn Unit>, Error>> {
        assert!(self.workers.is_empty(), "the state of a migratable volume does not reach other threads");
        assert_eq!(self.port(), 0, "rule 2: the initiators of this protocol may have other paths");
        Box::pin(self.open_here(volume, read_only, Some(migratable)))
    }

    fn open_remote<'a>(
        &'a self,
        worker: &'a Remote<Self>,
        volume: VolumeId,
        read_only: bool,
    ) -> LocalBoxFuture<'a, Result<Rc<dyn Unit>, Error>> {
        Box::pin(async move {
            let reports = Rc::<Reports>::default();
            let remote = Remote::new(Rc::clone(&reports));
            let reported = remote.clone();
            let opened = worker.run(move |gateway| {
                let gateway = gateway.clone();
                Box::pin(async move {
                    gateway.open_here(volume, read_only, None).await.map(|unit| Served::start(unit, remote))
                })
            });
            let served = opened.await??;
            // The first status is ahead of this in the queue.
            reported.run(|_| Box::pin(async {})).await?;
            Ok(Rc::new(RemoteUnit { served, reports, read_only, gateway: Rc::clone(&self.shared) }) as Rc<dyn Unit>)
        })
    }

    async fn open_here(
        &self,
        volume: VolumeId,
        read_only: bool,
        migratable: Option<Rc<Migratable>>,
    ) -> Result<Rc<dyn Unit>, Error> {
        let size = self.shared.site.cluster.volume(&volume.0.to_string()).await?.size;
        let identity = self.shared.identity(volume).await?;
        let is_standby = self.shared.is_primary(volume).await? == Some(false);
        let fence_count = match &self.shared.host_fence {
            Some(reader) => reader.await_lifted().await?,
            None => 0,
        };
        if let Some(path) = self.shared.paths.borrow().get(&volume).filter(|path| path.fence_count < fence_count) {
            path.fence();
        }
        let conflicts = |path: &&Rc<Path>| migratable.is_some() || path.migratable.is_some() || path.is_failed();
        let conflicting_path = || self.shared.paths.borrow().get(&volume).filter(conflicts).cloned();
        while let Some(path) = conflicting_path() {
            if path.is_wanted() {
                return Err(cairn_export::Error::Failed(format!("this process serves {volume} already")).into());
            }
            sleep(Duration::from_millis(5)).await;
        }
        let start = || {
            let path = Rc::new(Path::new(Rc::clone(&self.shared), volume, size, identity, migratable, fence_count));
            path.is_standby.set(is_standby);
            spawn(crate::roles::run(Rc::clone(&path)));
            path
        };
        let path = Rc::clone(self.shared.paths.borrow_mut().entry(volume).or_insert_with(start));
        Ok(Rc::new(PathUnit::new(path, read_only)))
    }

    /// Waits until a volume whose units were all dropped is closed, and its lease given back.
    pub async fn closed(&self, volume: VolumeId) {
        assert!(self.workers.is_empty(), "the paths of other threads are not seen here");
        while self.shared.paths.borrow().contains_key(&volume) {
            sleep(Duration::from_millis(5)).await;
        }
    }

    /// Flushes and hands the leases over to the other gateways. It takes five seconds at most.
    pub async fn stop(&self) {
        let stop = |gateway: &Self| -> LocalBoxFuture<'static, ()> {
            let gateway = gateway.clone();
            Box::pin(async move { gateway.stop_here().await })
        };
        let stopping: Vec<_> = self.workers.iter().map(|worker| worker.run(stop)).collect();
        self.stop_here().await;
        for stopped in stopping {
            // A thread that has ended holds no lease.
            let _ = stopped.await;
        }
    }

    async fn stop_here(&self) {
        self.shared.is_stopping.set(true);
        self.shared.all_paths().iter().for_each(|path| path.wake.notify_one());
        let deadline = monotonic() + STOP_MAX;
        while !self.shared.paths.borrow().is_empty() && monotonic() < deadline {
            sleep(Duration::from_millis(5)).await;
        }
        self.shared.links.stop();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_pause_casts_doubt_only_if_the_lease_may_have_passed_on() {
        let judge = |is_fresh| [500, 1600, 5100].map(|ms| may_have_been_left(Duration::from_millis(ms), || is_fresh));
        assert_eq!(judge(true), [false, false, true]);
        assert_eq!(judge(false), [false, true, true]);
    }
}
