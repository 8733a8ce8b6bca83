//! Opening a file that has layers. Design: `docs/design/file-layers.md`.

use super::{Shared, Volume};
use crate::{Cluster, Error};
use cairn_types::VolumeId;
use cairn_wire::mds::layers::ChainOf;
use futures::future::LocalBoxFuture;

/// The mount that has a file open. It decides when the lease is given back.
pub trait FileHolder {
    /// The metadata servers have recalled the lease.
    fn recalled(&self);
    /// Reports the size of the file. A cut waits for it.
    fn report_size(&self) -> LocalBoxFuture<'static, ()>;
}

impl Cluster {
    /// Opens the layers of a file. The size of the result is the file's capacity.
    ///
    /// # Errors
    /// As [`Cluster::open`]; [`Error::Stale`] when the file is plain.
    pub async fn open_file(
        &self,
        file: VolumeId,
        read_only: bool,
        holder: Box<dyn FileHolder>,
    ) -> Result<Volume, Error> {
        let volume = self.open_without_io(ChainOf::Volume(file), read_only).await?;
        let shared = &volume.0.shared;
        if shared.view().marker.is_none() || shared.file.set(holder).is_err() {
            // Nothing was written through it.
            let _ = volume.close().await;
            return Err(Error::Stale);
        }
        self.unlock(volume).await
    }
}

impl Volume {
    /// Takes over a capacity that the metadata servers have granted to the holder of a file.
    pub fn raise_capacity(&self, capacity: u64) {
        let shared = &self.0.shared;
        shared.size.set(shared.size.get().max(capacity));
        shared.wake_upkeep();
    }
}

impl Shared {
    pub(super) fn recalled(&self) {
        self.wake_upkeep();
        if let Some(holder) = self.file.get() {
            holder.recalled();
        }
    }
}
