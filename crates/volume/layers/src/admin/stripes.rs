//! Requests about erasure coding.

use crate::{Cluster, Error};
use cairn_macros::boxed;
use cairn_types::VolumeId;
use cairn_wire::mds::ask::layers::stripes;
use cairn_wire::mds::compression::CompressedBytes;
use cairn_wire::mds::stripes::{SealEffort, SealPlan, ShardEntry, StripeCounts};

/// Every function fails with [`Error::Mds`] when the metadata servers refuse.
impl Cluster {
    /// Queues the sealing job of a volume, unless it has one, and returns its id.
    #[boxed]
    pub async fn seal(&self, volume: VolumeId, effort: SealEffort) -> Result<u64, Error> {
        self.ask(stripes::Seal { volume, effort }).await
    }

    /// The frozen layers of a volume, and the form that it wants for them.
    #[boxed]
    pub async fn seal_plan(&self, volume: VolumeId) -> Result<SealPlan, Error> {
        self.ask(stripes::Plan { volume }).await
    }

    /// Sums over all sealed layers.
    #[boxed]
    pub async fn stripe_counts(&self) -> Result<StripeCounts, Error> {
        self.ask(stripes::Counts).await
    }

    /// Sums over the compressed layers of a volume, or of the cluster.
    #[boxed]
    pub async fn compressed(&self, volume: Option<VolumeId>) -> Result<CompressedBytes, Error> {
        self.ask(stripes::Compressed { volume }).await
    }

    /// The shards of a group of the sealed layer with this data volume; [`Error::Stale`] if the layer was replaced.
    #[boxed]
    pub async fn stripe_group(&self, data: VolumeId, group: u64) -> Result<Vec<Option<ShardEntry>>, Error> {
        self.ask(stripes::Group { data, group }).await?.ok_or(Error::Stale)
    }

    /// The volumes that have an encoding, ascending.
    pub(crate) async fn encoded_volumes(&self) -> Result<Vec<VolumeId>, Error> {
        let mut all = Vec::new();
        let mut next = Some(VolumeId(0));
        while let Some(after) = next {
            let (page, rest) = self.ask(stripes::Volumes { after }).await?;
            all.extend(page);
            next = rest;
        }
        Ok(all)
    }
}
