//! A shard as its owner serves it. Everything here runs on the client's thread, except the transactions of the index.

#[doc(hidden)]
pub mod blobs;
mod contents;
mod conversion;
#[cfg(test)]
mod crash_tests;
mod entries;
pub(crate) mod log;
mod maintenance;
mod recovered;
mod segments;
pub(crate) mod split;
mod splitting;
#[cfg(test)]
mod tests;
pub mod versions;
mod volumes;

use crate::Error;
use crate::catalog::Layout;
use crate::index::Worker;
use crate::protocol::{Call, Outcome};
use cairn_env::Buf;
use cairn_export::Volume;
use cairn_service::{Duty, Local, SharedVolume, Store};
use cairn_types::VolumeId;
use cairn_wire::mds::layers::ChainOf;
use contents::Contents;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::RwLock;
use volumes::ClusterVolumes;

/// How long closing waits for the requests in progress.
const DRAIN_MAX: Duration = Duration::from_secs(5);

pub struct Shard {
    number: u16,
    local: Local,
    /// The index volume. Its lease makes this gateway the owner.
    volume: Volume,
    volume_id: VolumeId,
    contents: Contents<ClusterVolumes>,
    /// Requests hold it shared.
    requests: RwLock<()>,
    is_closed: Cell<bool>,
    /// The shard that a split is filling.
    child: RefCell<Option<Rc<Shard>>>,
    upkeep: Duty,
}

impl Shard {
    /// Takes the lease of the index volume, waiting for its holder, and opens the index.
    pub async fn open(local: &Local, store: &Store, layout: &Layout, number: u16) -> Result<Self, Error> {
        let volume_id = layout.indexes[usize::from(number)];
        let volume = local.cluster.open(ChainOf::Volume(volume_id), false).await?;
        let index = Worker::start(Arc::new(SharedVolume::new(volume.clone()))).await?;
        let shard = Self {
            number,
            local: local.clone(),
            volume,
            volume_id,
            contents: Contents::new(index, ClusterVolumes::new(local.cluster.clone(), store.clone(), layout, number)),
            requests: RwLock::new(()),
            is_closed: Cell::new(false),
            child: RefCell::default(),
            upkeep: maintenance::duty(),
        };
        match shard.name_recovered_segments().await {
            Err(error @ Error::Unavailable(_)) => {
                shard.close().await;
                return Err(error);
            }
            // The other objects are served all the same.
            outcome => shard.report("take back recovered segments", outcome),
        }
        Ok(shard)
    }

    /// True while no other gateway can have taken over.
    fn is_owner(&self) -> bool {
        !self.volume.is_lost() && self.local.client.is_served()
    }

    pub async fn execute(&self, call: Call, data: Buf) -> Outcome {
        let _request = self.requests.read().await;
        if self.is_closed.get() || !self.is_owner() {
            return Err(Error::NotOwner("its gateway has given up the lease or cannot renew it".into()));
        }
        let outcome = self.contents.execute(call, data).await;
        // An answer from memory may be stale if the lease ran out meanwhile.
        if self.is_owner() { outcome } else { Err(Error::Interrupted("the gateway lost the shard".into())) }
    }

    /// Gives its logs these consumers, and says how far they are.
    pub async fn follow(&self, wanted: Arc<Vec<log::Subscription>>) -> Result<Vec<log::Standing>, Error> {
        let _request = self.requests.read().await;
        if self.is_closed.get() || !self.is_owner() {
            return Err(Error::NotOwner("its gateway has given up the lease or cannot renew it".into()));
        }
        self.contents.follow(wanted).await
    }

    /// Waits until the shard must be opened again, and says why.
    pub async fn failed(&self) -> Error {
        let (sender, lost) = tokio::sync::oneshot::channel();
        self.volume.on_lost(move || _ = sender.send(()));
        tokio::select! {
            error = self.contents.index.ended() => error,
            _ = lost => Error::Interrupted("the lease of its index was lost".into()),
        }
    }

    /// Lets the requests in progress end, and gives all leases back.
    pub async fn close(&self) {
        self.close_own().await;
        if let Some(child) = self.child.take() {
            child.close_own().await;
        }
    }

    async fn close_own(&self) {
        self.is_closed.set(true);
        let _ = tokio::time::timeout(DRAIN_MAX, self.requests.write()).await;
        self.contents.index.stop().await;
        self.contents.segments.volumes.close().await;
        let _ = self.volume.clone().close().await;
    }
}
