//! The real client as a [`Backend`].

use crate::backend::{Backend, CallDone, Job, LayersDone, Listening, OpenDone, Runner, Volume};
use crate::hand_over::Obstacle;
use crate::layered::{FileContent, Files};
use crate::small::{Options, SmallFiles};
use cairn_client::{Client, CloseError, LocalClient, SizeRule};
use cairn_env::Buf;
use cairn_export::packs::PackReader;
use cairn_service::{Handle, Store};
use cairn_target::Links;
use cairn_types::{ClientId, InodeId, VolumeId};
use cairn_wire::mds::directory_snapshots::SnapshotNews;
use cairn_wire::mds::quotas::QuotaNews;
use cairn_wire::mds::small_files::Pointer;
use cairn_wire::mds::{LeaseGrant, LeaseMode, MdsRequest, Push};
use std::cell::OnceCell;
use std::io;
use std::net::IpAddr;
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
    pub runner: ClientRunner,
    /// The address at which other mounts reach this host.
    pub ip: IpAddr,
}

impl Runner for SharingRunner {
    fn start(&self, job: Box<dyn FnOnce(Rc<dyn Backend>) + Send>) {
        let ip = self.ip;
        self.runner.0.run(move |local| job(Rc::new(ClientBackend::new(local.clone()).sharing(ip))));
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
    files: Rc<Files>,
    handle: OnceCell<Handle>,
    sharing: Option<IpAddr>,
}

impl ClientBackend {
    /// The backend of `client`.
    pub fn new(client: LocalClient) -> Self {
        Self { files: Files::new(client.clone()), client, handle: OnceCell::new(), sharing: None }
    }

    /// The same, sharing open files with other mounts. They reach this host at `ip`.
    #[must_use]
    pub fn sharing(self, ip: IpAddr) -> Self {
        Self { sharing: Some(ip), ..self }
    }

    pub(crate) fn client(&self) -> &LocalClient {
        &self.client
    }

    /// The cluster as its client sees it.
    pub fn cluster(&self) -> &cairn_export::Cluster {
        self.files.cluster()
    }
}

impl Backend for ClientBackend {
    fn call(&self, request: MdsRequest, done: CallDone) {
        self.client.call_until_answered(request, done);
    }

    fn with_small_files(self: Rc<Self>, options: Options) -> Option<Rc<dyn Backend>> {
        Some(SmallFiles::over(self, options))
    }

    fn store(&self) -> Option<Store> {
        self.service_handle().map(|handle| handle.store())
    }

    fn service_handle(&self) -> Option<Handle> {
        Some(self.handle.get_or_init(|| Handle::attach(&self.client, self.files.cluster())).clone())
    }

    fn can_listen(&self) -> bool {
        self.sharing.is_some()
    }

    fn listen(&self, mount: u64) -> Listening<'_> {
        Box::pin(async move {
            let ip = self.sharing.ok_or(io::ErrorKind::Unsupported)?;
            Links::listen_with_rights(&self.client, mount, ip).await
        })
    }

    fn is_served(&self) -> bool {
        self.client.is_served()
    }

    fn is_doubtful(&self, volume: VolumeId) -> bool {
        self.client.is_doubtful(volume) || self.files.is_doubtful(volume)
    }

    fn on_session_end(&self, notify: Box<dyn Fn()>) {
        self.client.on_session_end(notify);
    }

    fn bind_changes_to_session(&self) {
        self.client.bind_changes_to_session();
    }

    fn on_quota_news(&self, notify: Box<dyn Fn(QuotaNews)>) {
        self.client.on_push(move |push| {
            if let Push::Quota(news) = push {
                notify(*news);
            }
        });
    }

    fn on_snapshot_news(&self, notify: Box<dyn Fn(SnapshotNews)>) {
        self.client.promise_to_preserve_files();
        self.client.on_push(move |push| {
            if let Push::DirectorySnapshot(news) = push {
                notify(*news);
            }
        });
    }

    fn has_met_snapshots(&self) -> bool {
        self.client.has_met_snapshots()
    }

    fn preserve(&self, file: InodeId, done: LayersDone<()>) {
        let cluster = self.cluster().clone();
        cairn_env_real::runtime::spawn(async move { done(cluster.preserve_file(file).await) });
    }

    fn read_record(&self, file: InodeId, pointer: Pointer, done: LayersDone<Buf>) {
        let reader = PackReader::new(self.cluster());
        cairn_env_real::runtime::spawn(async move { done(reader.read(file, pointer).await) });
    }

    fn session(&self) -> Option<ClientId> {
        self.client.session()
    }

    fn open(&self, volume: VolumeId, mode: LeaseMode, done: OpenDone) {
        self.files.open(volume, mode, done);
    }

    fn come_to_rest(&self) -> Result<(), Obstacle> {
        if self.files.has_doubts() { Err(Obstacle::UnreportedLoss) } else { Ok(()) }
    }

    fn local_client(&self) -> Option<LocalClient> {
        Some(self.client.clone())
    }

    fn may_forward(&self, volume: VolumeId, done: Box<dyn FnOnce(bool)>) {
        let files = Rc::clone(&self.files);
        cairn_env_real::runtime::spawn(async move { done(files.may_forward(volume).await) });
    }

    fn adopt(&self, grant: LeaseGrant) -> Rc<dyn Volume> {
        FileContent::plain(&self.files, self.client.adopt(grant, SizeRule::File))
    }
}
