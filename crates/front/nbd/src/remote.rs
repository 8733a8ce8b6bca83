//! An export whose volume is served by another thread. Its connections stay on the server's thread.
//!
//! Replies and changes of the export come through one queue. So when a lease is lost, the clients are disconnected
//! before the first failure reaches them, as on a single thread.

use crate::keep::{CurrentVolume, ExportTable, keep};
use crate::{ExportOptions, Exports, InsertError};
use cairn_access::Attachment;
use cairn_env::block::{BlockDevice, BlockDone, BlockOp, BlockResult};
use cairn_env_real::runtime;
use cairn_service::operation::Error;
use cairn_service::{Callbacks, Remote};
use futures::future::LocalBoxFuture;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::oneshot;

/// A device does not announce a new size.
const SIZE_POLL: Duration = Duration::from_millis(200);

/// A volume that is open on another thread.
pub struct RemoteVolume {
    attachment: Remote<CurrentVolume>,
    device: SharedDevice,
}

impl RemoteVolume {
    /// Call it on the volume's thread.
    pub fn new(attachment: Attachment) -> Self {
        Self { device: SharedDevice::new(Rc::new(attachment.clone())), attachment: Remote::new(attachment.into()) }
    }

    pub fn current(&self) -> Remote<CurrentVolume> {
        self.attachment.clone()
    }

    /// Exports it, on the server's thread. The future is that of [`keep`].
    ///
    /// # Errors
    /// As [`Exports::insert`].
    pub fn export(
        self,
        exports: &Exports,
        name: String,
        options: ExportOptions,
    ) -> Result<LocalBoxFuture<'static, Error>, InsertError> {
        let callbacks = Rc::<Callbacks<BlockResult>>::default();
        let table = RemoteTable(Remote::new(Server { exports: exports.clone(), callbacks: Rc::clone(&callbacks) }));
        exports.insert(
            &name,
            Rc::new(Proxy { device: self.device, table: table.clone(), callbacks }),
            options.clone(),
        )?;
        let (mut sender, ended) = oneshot::channel();
        self.attachment.post(move |attachment| {
            let kept = keep(table, name, options, attachment.clone());
            runtime::spawn(async move {
                tokio::select! {
                    biased;
                    () = sender.closed() => {}
                    error = kept => drop(sender.send(error)),
                }
            });
        });
        Ok(Box::pin(async move { ended.await.unwrap_or_else(|_| cairn_service::Error::Stopped.into()) }))
    }
}

struct SharedDevice {
    device: Remote<Rc<dyn BlockDevice>>,
    size: Arc<AtomicU64>,
    read_only: bool,
}

impl SharedDevice {
    fn new(device: Rc<dyn BlockDevice>) -> Self {
        let size = Arc::new(AtomicU64::new(device.size()));
        let polled = Rc::downgrade(&device);
        let published = Arc::clone(&size);
        runtime::spawn(async move {
            while let Some(size) = polled.upgrade().map(|device| device.size()) {
                published.store(size, Ordering::Relaxed);
                runtime::poll_pause(SIZE_POLL).await;
            }
        });
        Self { size, read_only: device.read_only(), device: Remote::new(device) }
    }
}

/// What a volume's thread reaches on the server's.
struct Server {
    exports: Exports,
    callbacks: Rc<Callbacks<BlockResult>>,
}

#[derive(Clone)]
struct RemoteTable(Remote<Server>);

impl RemoteTable {
    fn post_device(
        &self,
        device: Rc<dyn BlockDevice>,
        place: impl FnOnce(&Exports, Rc<dyn BlockDevice>) + Send + 'static,
    ) {
        let device = SharedDevice::new(device);
        let table = self.clone();
        self.0.post(move |server| {
            place(&server.exports, Rc::new(Proxy { device, table, callbacks: Rc::clone(&server.callbacks) }));
        });
    }
}

impl ExportTable for RemoteTable {
    fn offer(&self, name: &str, device: Rc<dyn BlockDevice>, options: ExportOptions) {
        let name = name.to_owned();
        self.post_device(device, move |exports, device| exports.offer(&name, device, options));
    }

    fn swap(&self, name: &str, device: Rc<dyn BlockDevice>) {
        let name = name.to_owned();
        self.post_device(device, move |exports, device| exports.swap(&name, device));
    }

    fn withdraw(&self, name: &str) {
        let name = name.to_owned();
        self.0.post(move |server| server.exports.withdraw(&name));
    }
}

struct Proxy {
    device: SharedDevice,
    table: RemoteTable,
    callbacks: Rc<Callbacks<BlockResult>>,
}

impl BlockDevice for Proxy {
    fn size(&self) -> u64 {
        self.device.size.load(Ordering::Relaxed)
    }

    fn read_only(&self) -> bool {
        self.device.read_only
    }

    fn submit(&self, op: BlockOp, done: BlockDone) {
        let id = self.callbacks.add(done);
        let server = self.table.0.clone();
        let done = move |result| server.post(move |server| server.callbacks.call(id, result));
        self.device.device.post(move |device| device.submit(op, Box::new(done)));
    }
}
