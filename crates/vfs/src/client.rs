//! The real client as a [`Backend`].

use crate::backend::{Backend, CallDone, CloseDone, Job, OpenDone, OpenFailure, Runner, Volume};
use cairn_client::{Client, ClientConfig, CloseError, LocalClient, LocalVolume, OpenError, SizeRule};
use cairn_env::block::{BlockDevice, BlockDone, BlockOp};
use cairn_service::{Handle, Store};
use cairn_target::Links;
use cairn_types::VolumeId;
use cairn_wire::mds::{LeaseGrant, LeaseMode, MdsRequest};
use std::cell::OnceCell;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;

/// The client's thread, as the mount reaches it.
pub struct ClientRunner(pub Client);

impl Runner for ClientRunner {
    fn start(&self, job: Box<dyn FnOnce(Rc<dyn Backend>) + Send>) {
        self.0.run(move |local| job(Rc::new(ClientBackend::new(local.clone()))));
    }

    fn run(&self, job: Job) {
        self.0.run(move |_| job());
    }

    fn shutdown(&self) -> Result<(), CloseError> {
        self.0.clone().shutdown()
    }
}

/// As [`ClientRunner`], for a mount that shares open files with others.
pub struct SharingRunner {
    /// The client's thread.
    pub runner: ClientRunner,
    /// The configuration of that client.
    pub config: ClientConfig,
    /// The address at which other mounts reach this host.
    pub ip: IpAddr,
}

impl Runner for SharingRunner {
    fn start(&self, job: Box<dyn FnOnce(Rc<dyn Backend>) + Send>) {
        let (config, ip) = (self.config.clone(), self.ip);
        self.runner.0.run(move |local| job(Rc::new(ClientBackend::new(local.clone()).sharing(config, ip))));
    }

    fn run(&self, job: Job) {
        self.runner.run(job);
    }

    fn shutdown(&self) -> Result<(), CloseError> {
        self.runner.shutdown()
    }
}

/// The client on its own thread.
pub struct ClientBackend {
    client: LocalClient,
    store: OnceCell<Store>,
    sharing: Option<(ClientConfig, IpAddr)>,
}

impl ClientBackend {
    /// The backend of `client`.
    pub fn new(client: LocalClient) -> Self {
        Self { client, store: OnceCell::new(), sharing: None }
    }

    /// The same, sharing open files with other mounts. They reach this host at `ip`.
    #[must_use]
    pub fn sharing(self, config: ClientConfig, ip: IpAddr) -> Self {
        Self { sharing: Some((config, ip)), ..self }
    }
}

impl Backend for ClientBackend {
    fn call(&self, request: MdsRequest, done: CallDone) {
        self.client.call_until_answered(request, done);
    }

    fn store(&self) -> Option<Store> {
        Some(
            self.store
                .get_or_init(|| Handle::attach(&self.client, &cairn_export::attach(&self.client)).store())
                .clone(),
        )
    }

    fn can_listen(&self) -> bool {
        self.sharing.is_some()
    }

    fn listen(&self, mount: u64) -> io::Result<Links> {
        let ((config, ip), cluster) =
            self.sharing.as_ref().zip(self.client.cluster()).ok_or(io::ErrorKind::Unsupported)?;
        Links::listen(config, cluster, mount, SocketAddr::new(*ip, 0))
    }

    fn is_served(&self) -> bool {
        self.client.is_served()
    }

    fn is_doubtful(&self, volume: VolumeId) -> bool {
        self.client.is_doubtful(volume)
    }

    fn on_session_end(&self, notify: Box<dyn Fn()>) {
        self.client.on_session_end(notify);
    }

    fn open(&self, volume: VolumeId, mode: LeaseMode, done: OpenDone) {
        self.client.open_with(volume, mode, SizeRule::File, move |result| {
            done(match result {
                Ok(volume) => Ok(Rc::new(ClientVolume(volume))),
                Err(error @ (OpenError::Held { .. } | OpenError::InUse(_))) => {
                    Err(OpenFailure::Held(error.to_string()))
                }
                Err(OpenError::Mds(error)) => Err(OpenFailure::Mds(error)),
                Err(error) => Err(OpenFailure::Other(error.to_string())),
            });
        });
    }

    fn adopt(&self, grant: LeaseGrant) -> Rc<dyn Volume> {
        Rc::new(ClientVolume(self.client.adopt(grant, SizeRule::File)))
    }
}

struct ClientVolume(LocalVolume);

impl Volume for ClientVolume {
    fn size(&self) -> u64 {
        BlockDevice::size(&self.0)
    }

    fn set_size(&self, size: u64) {
        self.0.set_size(size);
    }

    fn mode(&self) -> LeaseMode {
        if BlockDevice::read_only(&self.0) { LeaseMode::Shared } else { LeaseMode::Exclusive }
    }

    fn has_remains(&self) -> bool {
        self.0.has_remains()
    }

    fn submit(&self, op: BlockOp, done: BlockDone) {
        BlockDevice::submit(&self.0, op, done);
    }

    fn on_recall(&self, notify: Box<dyn FnMut(LeaseMode)>) {
        self.0.on_recall(notify);
    }

    fn on_lost(&self, notify: Box<dyn FnOnce()>) {
        self.0.on_lost(notify);
    }

    fn close(&self, done: CloseDone) {
        self.0.clone().close_with(done);
    }

    fn release(&self, done: CloseDone) {
        self.0.clone().release_with(done);
    }
}
