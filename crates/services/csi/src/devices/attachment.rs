//! One open volume: a thread with a client session of its own, which serves its device.
//!
//! Fencing revokes a session, so volumes do not share one.

use super::{Options, device_id};
use crate::{Error, Result, names};
use cairn_access::{Attachment as Volume, Site};
use cairn_admin::volumes;
use cairn_client::LocalClient;
use cairn_device::Server;
use cairn_env::block::BlockDevice;
use cairn_nbd::{ExportOptions, Exports, NbdServer};
use cairn_service::Local;
use cairn_types::VolumeId;
use cairn_wire::mds::catalog::VolumeChange;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use tokio::sync::{Notify, mpsc, oneshot};
use tonic::Code;

/// The tag by which policies and failover group volumes.
const GROUP_TAG: &str = "vm";

/// Work for the thread. Each is answered with the size of the volume.
pub(super) enum Command {
    Refresh,
    SetFormatting(bool),
    SetPod(String),
}

type Job = (Command, oneshot::Sender<Result<u64>>);

#[derive(Default)]
struct Shared {
    is_alive: AtomicBool,
    read_only: AtomicBool,
    is_formatting: AtomicBool,
    close: Notify,
}

/// A volume that a thread serves. Its methods block.
pub struct Attachment {
    shared: Arc<Shared>,
    jobs: mpsc::UnboundedSender<Job>,
    thread: Mutex<Option<JoinHandle<Result<()>>>>,
}

impl Attachment {
    /// Opens a volume that is published to this node, and serves it on `socket` as the NBD export `volume`.
    ///
    /// # Errors
    /// When the volume is missing, not published to this node or in use, or the cluster does not answer.
    pub fn open(options: &Options, volume: &str, socket: &Path) -> Result<Self> {
        Self::start(options, volume, Some(socket.to_owned()))
    }

    /// Without a socket, the volume becomes a device of the kernel.
    pub(super) fn start(options: &Options, volume: &str, socket: Option<PathBuf>) -> Result<Self> {
        let (shared, (jobs, queue)) = (Arc::new(Shared::default()), mpsc::unbounded_channel());
        let worker = Worker { options: options.clone(), id: volume.to_owned(), socket, shared: Arc::clone(&shared) };
        let (opened, is_open) = oneshot::channel();
        let thread = std::thread::Builder::new().name("csi-volume".to_owned());
        let thread = thread.spawn(move || worker.run(opened, queue)).map_err(Error::io("start a thread"))?;
        if is_open.blocking_recv().is_err() {
            let failure = thread.join().ok().and_then(Result::err);
            return Err(failure.unwrap_or_else(|| Error::new(Code::Internal, "the thread of the volume has failed")));
        }
        Ok(Self { shared, jobs, thread: Mutex::new(Some(thread)) })
    }

    /// False once the volume is lost for good.
    pub fn is_alive(&self) -> bool {
        self.shared.is_alive.load(Ordering::SeqCst) && !self.jobs.is_closed()
    }

    pub(super) fn read_only(&self) -> bool {
        self.shared.read_only.load(Ordering::SeqCst)
    }

    pub(super) fn is_formatting(&self) -> bool {
        self.shared.is_formatting.load(Ordering::SeqCst)
    }

    pub(super) fn run(&self, command: Command) -> Result<u64> {
        let (sender, reply) = oneshot::channel();
        let _ = self.jobs.send((command, sender));
        reply
            .blocking_recv()
            .map_err(|_| Error::new(Code::Unavailable, "this node has lost the lease of the volume"))?
    }

    /// Flushes the volume and ends the session.
    pub fn close(&self) {
        self.shared.close.notify_one();
        let thread = self.thread.lock().expect("no panic holds it").take();
        if let Some(thread) = thread {
            let _ = thread.join();
        }
    }
}

struct Worker {
    options: Options,
    id: String,
    socket: Option<PathBuf>,
    shared: Arc<Shared>,
}

impl Worker {
    fn run(&self, opened: oneshot::Sender<()>, queue: mpsc::UnboundedReceiver<Job>) -> Result<()> {
        cairn_device::protect_from_memory_pressure();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(Error::io("start a runtime"))?;
        tokio::task::LocalSet::new().block_on(&runtime, async {
            let mut config = self.options.config.clone();
            config.purpose = format!("csi {}", self.id);
            config.host_name.clone_from(&self.options.node);
            // A file system handles a stall better than a failed write.
            config.on_no_space = cairn_client::OnNoSpace::Wait;
            let connected = LocalClient::connect(config).await;
            let client = connected.map_err(|error| Error::new(Code::Unavailable, error.to_string()))?;
            let served = self.serve(&client, opened, queue).await;
            if let Err(error) = client.close().await {
                tracing::warn!("volume {}: {error}", self.id);
            }
            served
        })
    }

    async fn serve(
        &self,
        client: &LocalClient,
        opened: oneshot::Sender<()>,
        mut queue: mpsc::UnboundedReceiver<Job>,
    ) -> Result<()> {
        let local = Local { client: client.clone(), cluster: cairn_export::attach(client) };
        let (id, device) = super::grant::open(&Site::new(&local), &self.id, &self.options.node).await?;
        let is_formatting = volumes::get(&local, id).await?.tags.contains_key(names::FORMATTING_TAG);
        self.shared.is_formatting.store(is_formatting, Ordering::SeqCst);
        self.shared.read_only.store(device.read_only(), Ordering::SeqCst);
        let commands = async {
            while let Some((command, reply)) = queue.recv().await {
                let _ = reply.send(self.carry_out(&local, id, &device, command).await.map(|()| device.size()));
            }
        };
        tokio::select! {
            biased;
            error = device.failed() => {
                tracing::error!("volume {} is lost, and its device fails until it is staged again: {error}", self.id);
                self.shared.is_alive.store(false, Ordering::SeqCst);
            }
            () = self.shared.close.notified() => {}
            () = commands => {}
            presented = self.present(Rc::new(device.clone()), opened) => presented?,
        }
        device.abort();
        cairn_device::abandon(|id| id == device_id(&self.id));
        Ok(())
    }

    /// Runs beside the keeper of the lease, because the kernel reads a new device at once.
    async fn present(&self, device: Rc<dyn BlockDevice>, opened: oneshot::Sender<()>) -> Result<()> {
        let is_served = || {
            self.shared.is_alive.store(true, Ordering::SeqCst);
            let _ = opened.send(());
        };
        if let Some(socket) = &self.socket {
            let (exports, listener) = (Exports::new(), crate::listen(socket)?);
            let inserted = exports.insert("volume", device, ExportOptions::default());
            inserted.map_err(|error| Error::new(Code::Internal, error.to_string()))?;
            is_served();
            NbdServer::new(exports).serve_unix(listener).await;
            return Ok(());
        }
        let started = Server::start_failing(&device_id(&self.id), device, &self.options.state_dir).await;
        let mut server = started.map_err(Error::io(format!("create a device for volume {}", self.id)))?;
        is_served();
        let ending = server.ended().await;
        tracing::info!("volume {}: {ending}", self.id);
        self.shared.is_alive.store(false, Ordering::SeqCst);
        // The service closes the volume once the device is gone.
        std::future::pending().await
    }

    async fn carry_out(&self, local: &Local, id: VolumeId, volume: &Volume, command: Command) -> Result<()> {
        let set_tag = async |key: &str, value: Option<String>| {
            let change = VolumeChange { tags: vec![(key.to_owned(), value)], ..VolumeChange::default() };
            volumes::set(&local.cluster, id, change).await
        };
        match command {
            Command::Refresh => volume.refresh().await?,
            Command::SetFormatting(is_formatting) => {
                // It counts as set until it is known to be removed: no data may be written while the tag exists.
                self.shared.is_formatting.store(true, Ordering::SeqCst);
                set_tag(names::FORMATTING_TAG, is_formatting.then(|| "yes".to_owned())).await?;
                self.shared.is_formatting.store(is_formatting, Ordering::SeqCst);
            }
            Command::SetPod(pod) => {
                let prefix = format!("{}/", self.options.tag_prefix);
                let group = names::tag_value(&format!("{prefix}{pod}"));
                // A group that the user chose stays.
                let old = volumes::get(local, id).await?.tags.remove(GROUP_TAG);
                if old.is_none_or(|old| old != group && old.starts_with(&prefix)) {
                    set_tag(GROUP_TAG, Some(group)).await?;
                }
            }
        }
        Ok(())
    }
}
