//! The copy of a head in use into the layer below. Its holder makes it, and holds operations back meanwhile.

use super::{Merge, Overlap};
use crate::jobs::Progress;
use crate::open_layer::OpenLayer;
use crate::{Cluster, Error};
use cairn_types::{Reserve, reserve};
use cairn_wire::layer_header::LayerHeader;
use cairn_wire::mds::layers::Chain;

/// The most bytes that are copied during the pause. Each run counts as `RUN_SIZE` more.
const COPY_SIZE_MAX: u64 = 64 << 20;
const RUN_SIZE: u64 = 64 << 10;
/// Most bytes that the parent may lack. They fit into the smallest reserve.
const ADDED_SIZE_MAX: u64 = Reserve::Move.share(reserve::SIZE_MIN) / 2;

impl Overlap {
    /// True when the holder of the child can copy it.
    pub(super) fn is_small(&self) -> bool {
        self.stored + self.runs * RUN_SIZE <= COPY_SIZE_MAX && self.added <= ADDED_SIZE_MAX
    }
}

/// A parent that has all of its head, durably.
pub(crate) struct HeadMerge {
    pub target: OpenLayer,
    /// The header that it has, and the one that it needs before the commit.
    pub unmerged: LayerHeader,
    pub merged: LayerHeader,
}

fn merge<'a>(cluster: &'a Cluster, chain: &Chain, progress: &'a Progress) -> Result<Merge<'a>, Error> {
    let [head, parent, ..] = &chain.layers[..] else { return Err(Error::Stale) };
    Merge::new(cluster, chain, parent, head, progress)
}

impl HeadMerge {
    /// True when the first layer of a chain is small enough.
    pub(crate) async fn is_small(cluster: &Cluster, chain: &Chain) -> Result<bool, Error> {
        Ok(merge(cluster, chain, &Progress::default())?.overlap().await?.is_small())
    }

    /// Copies the first layer of a chain. The caller has flushed it, and does not change it any more.
    pub(crate) async fn copy(cluster: &Cluster, chain: &Chain) -> Result<Self, Error> {
        let progress = Progress::default();
        let merge = merge(cluster, chain, &progress)?;
        // A client that also runs a sealing job would get the lease of such a layer.
        if merge.parent.sealed.is_some() || merge.parent.snapshot.is_some() {
            return Err(Error::Stale);
        }
        let target = merge.open_parent().await?;
        if target.lease.epoch().0 != merge.parent.epoch.0 + 2 {
            return Err(Error::Stale);
        }
        target.write_header(merge.unmerged_header()).await?;
        merge.copy_all(&target).await?;
        Ok(Self { target, unmerged: merge.unmerged_header(), merged: merge.merged_header() })
    }
}
