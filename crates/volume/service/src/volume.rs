//! An open volume that any thread may use.

use crate::{Error, Handle, Local};
use cairn_env::block::{BlockDevice, BlockError, BlockOp, BlockResult};
use cairn_env_real::runtime;
use cairn_export::Volume;
use cairn_wire::mds::layers::ChainOf;
use std::sync::Arc;
use tokio::sync::{Semaphore, mpsc, oneshot};

/// Operations in progress on one volume; further callers wait.
const OPERATIONS_MAX: usize = 1024;

type Job = Box<dyn FnOnce(&Volume) + Send>;

/// An open volume or snapshot. Clones are handles to the same open; dropping the last one closes it without a flush.
#[derive(Clone)]
pub struct SharedVolume {
    jobs: mpsc::UnboundedSender<Job>,
    permits: Arc<Semaphore>,
}

impl Handle {
    /// Opens a volume or snapshot, as [`cairn_export::Cluster::open`] does.
    ///
    /// # Errors
    /// [`Error::Cluster`] or [`Error::Stopped`].
    pub async fn open(&self, of: ChainOf, read_only: bool) -> Result<SharedVolume, Error> {
        self.run(async move |local: Local| Ok(SharedVolume::new(local.cluster.open(of, read_only).await?))).await
    }
}

impl SharedVolume {
    /// Shares a volume of this thread. Call it inside the client's `LocalSet`.
    pub fn new(volume: Volume) -> Self {
        let (sender, mut jobs) = mpsc::unbounded_channel::<Job>();
        runtime::spawn(async move {
            while let Some(job) = jobs.recv().await {
                job(&volume);
            }
        });
        Self { jobs: sender, permits: Arc::new(Semaphore::new(OPERATIONS_MAX)) }
    }

    async fn ask<T: Send + 'static>(
        &self,
        job: impl FnOnce(&Volume, oneshot::Sender<T>) + Send + 'static,
    ) -> Result<T, BlockError> {
        let (sender, answer) = oneshot::channel();
        let _ = self.jobs.send(Box::new(|volume| job(volume, sender)));
        answer.await.map_err(|_| BlockError::Closed)
    }

    /// Carries out an operation. Once it has begun it runs to its end, even if the caller stops waiting.
    ///
    /// # Errors
    /// [`BlockError`].
    pub async fn run(&self, op: BlockOp) -> BlockResult {
        let permit = Arc::clone(&self.permits).acquire_owned().await.map_err(|_| BlockError::Closed)?;
        let submit = move |volume: &Volume, sender: oneshot::Sender<BlockResult>| {
            volume.submit(op, Box::new(move |result| drop((sender.send(result), permit))));
        };
        self.ask(submit).await?
    }

    /// See [`Volume::set_reserve`]. It applies to the operations that are started after it.
    pub fn set_reserve(&self, reserve: cairn_types::Reserve) {
        let _ = self.jobs.send(Box::new(move |volume| volume.set_reserve(reserve)));
    }

    /// Its size in bytes.
    ///
    /// # Errors
    /// [`BlockError::Closed`].
    pub async fn size(&self) -> Result<u64, BlockError> {
        self.ask(|volume, sender| _ = sender.send(volume.size())).await
    }

    /// Waits until the lease is lost, the snapshot is deleted or the volume is closed.
    pub async fn lost(&self) {
        let _ = self.ask(|volume, sender| volume.on_lost(move || _ = sender.send(()))).await;
    }

    /// Flushes and gives the lease back. Operations through other clones fail from then on.
    ///
    /// # Errors
    /// Those of the flush.
    pub async fn close(self) -> Result<(), BlockError> {
        let close = |volume: &Volume, sender: oneshot::Sender<Result<(), BlockError>>| {
            let volume = volume.clone();
            runtime::spawn(async move { drop(sender.send(volume.close().await.map_err(Into::into))) });
        };
        self.ask(close).await?
    }
}
