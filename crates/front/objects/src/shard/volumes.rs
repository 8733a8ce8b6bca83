//! The volumes of the cluster that hold a shard's segments.

use super::segments::{SEGMENT_SIZE, Volumes};
use crate::Error;
use crate::catalog::{Layout, VOLUME_PREFIX, create_volume};
use crate::scheme::{Form, Scheme};
use cairn_env::block::{BlockOp, BlockReply};
use cairn_export::{Cluster, Volume};
use cairn_service::Store;
use cairn_types::VolumeId;
use cairn_wire::mds::MdsRequest;
use cairn_wire::mds::layers::ChainOf;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// A segment that is not used for this long is closed.
const IDLE_MAX: Duration = Duration::from_secs(60);

pub struct ClusterVolumes {
    cluster: Cluster,
    store: Store,
    name_prefix: String,
    template: Option<String>,
    /// Open volumes, and when each was last used.
    open: RefCell<BTreeMap<u64, (Volume, Instant)>>,
}

impl ClusterVolumes {
    pub fn new(cluster: Cluster, store: Store, layout: &Layout, shard: u16) -> Self {
        Self {
            cluster,
            store,
            name_prefix: format!("{VOLUME_PREFIX}{}-{shard}-segment-", layout.id),
            template: layout.template.clone(),
            open: RefCell::default(),
        }
    }

    pub fn name(&self, segment: u64) -> String {
        format!("{}{segment:016x}", self.name_prefix)
    }

    async fn volume(&self, segment: u64) -> Result<Volume, Error> {
        if let Some((volume, used)) = self.open.borrow_mut().get_mut(&segment).filter(|(it, _)| !it.is_lost()) {
            *used = Instant::now();
            return Ok(volume.clone());
        }
        // The exclusive lease fences whatever an earlier owner still has in flight.
        let id = match self.cluster.volume(&self.name(segment)).await {
            // A recovery of the metadata has not found it, so waiting would not help.
            Err(error) if error.is_not_found() => return Err(Error::Damaged(error.to_string())),
            found => found?.volume,
        };
        let volume = self.cluster.open(ChainOf::Volume(id), false).await?;
        self.open.borrow_mut().insert(segment, (volume.clone(), Instant::now()));
        Ok(volume)
    }

    pub fn close_idle(&self) {
        self.open.borrow_mut().retain(|_, (_, used)| used.elapsed() < IDLE_MAX);
    }

    pub async fn close(&self) {
        // Every write was durable when it was answered, so a failed flush loses nothing.
        futures::future::join_all(self.open.take().into_values().map(|(volume, _)| volume.close())).await;
    }
}

impl Volumes for ClusterVolumes {
    /// A segment is replicated while it fills, so that it becomes one sealed layer and not many.
    async fn create(&self, segment: u64) -> Result<(VolumeId, u64), Error> {
        let form = Form::read(&self.store).await?;
        let settings = form.scheme.map(Scheme::replicated).unwrap_or_default();
        let volume =
            create_volume(&self.cluster, self.name(segment), SEGMENT_SIZE, self.template.clone(), settings).await?;
        self.volume(segment).await?;
        Ok((volume, form.revision))
    }

    async fn run(&self, segment: u64, op: BlockOp) -> Result<BlockReply, Error> {
        Ok(self.volume(segment).await?.run(op).await?)
    }

    async fn delete(&self, segment: u64) -> Result<(), Error> {
        let volume = match self.cluster.volume(&self.name(segment)).await {
            Err(error) if error.is_not_found() => return Ok(()),
            other => other?.volume,
        };
        // Closing gives back the lease, which this client keeps for a while after it dropped an idle volume.
        let open = self.volume(segment).await?;
        self.open.borrow_mut().remove(&segment);
        open.close().await?;
        self.cluster.call(MdsRequest::VolumeDelete { volume }).await?;
        Ok(())
    }
}
