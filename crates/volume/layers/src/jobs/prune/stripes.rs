//! Prunes the stripes of a sealed layer: their live blocks go to the top layer, their strips are unmapped, and last the
//! index says so. A stripe that the index still has is therefore found again after a failure.

use super::search::{Search, Stripe, Wanted};
use super::{Pruner, RECORD, UNMAPS_IN_FLIGHT_MAX, close};
use crate::blocks::{self, BlockSet, Blocks, HEADER_BLOCK, Stored};
use crate::geometry::{Geometry, SHARD_START};
use crate::index::{IndexPage, PAGE_SPAN};
use crate::jobs::output::in_time;
use crate::open_layer::{OpenLayer, WriteMode};
use crate::{Cluster, Error};
use cairn_env::BufMut;
use cairn_stdx::planted;
use cairn_types::{BLOCK_SIZE_U64, Epoch, VolumeId};
use cairn_wire::layer_header::StripeHeader;
use cairn_wire::mds::LeaseMode;
use cairn_wire::mds::stripes::ShardEntry;
use futures::{StreamExt, TryStreamExt};
use rangemap::RangeSet;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

/// The shards that are pruned in each group; none for a group that has to wait for a server.
type Groups = BTreeMap<u64, Option<Vec<VolumeId>>>;

impl Pruner<'_> {
    pub(super) async fn prune_sealed(&mut self, position: usize, wanted: Wanted) -> Result<(), Error> {
        let mut from = 0;
        loop {
            let search = self.load(position).await?;
            let filter = |stripe: &Stripe| search.is_wanted(stripe, wanted);
            let mut stripes = search.next_stripes(from, self.space.batch_size().max(1), filter).await?;
            let Some(last) = stripes.last() else { return Ok(()) };
            from = last.span().end;
            let groups = self.keep_reachable(&search, &mut stripes).await?;
            if stripes.is_empty() {
                continue;
            }
            let search = self.settle(search).await?;
            for mut stripe in std::mem::take(&mut stripes) {
                if let Some(live) = search.shown(&stripe.blocks).await? {
                    stripe.live = live;
                    stripes.push(stripe);
                }
            }
            stripes.retain(|stripe| search.is_wanted(stripe, wanted));
            let (epoch, unplaced) = self.copy_up(&search, &mut stripes).await?;
            match unplaced {
                // This batch makes space for the next.
                Some(block) if !stripes.is_empty() => from = block,
                // The next chunk may be on other servers.
                Some(block) => {
                    from = (block + 1).next_multiple_of(search.chunk_size / BLOCK_SIZE_U64);
                    self.obstacle = Some("the rest of a stripe does not fit; delete data, or add space".to_owned());
                }
                None => {}
            }
            if !stripes.is_empty() {
                self.renew_epochs(&search, epoch).await?;
                self.remove(&search, &stripes, &groups).await?;
            }
        }
    }

    /// Drops the stripes of groups that have a shard on a server which may be back soon.
    async fn keep_reachable(&mut self, search: &Search, stripes: &mut Vec<Stripe>) -> Result<Groups, Error> {
        let mut groups = Groups::new();
        let per_group = search.layout().0.stripes;
        let is_gone =
            |shard: &ShardEntry| shard.chunk.replicas.iter().all(|replica| self.space.gone.contains(&replica.cs));
        for group in stripes.iter().map(|stripe| stripe.number / per_group) {
            if let Entry::Vacant(entry) = groups.entry(group) {
                let shards = self.cluster.stripe_group(search.target().info.data, group).await?;
                let left = shards.iter().flatten().filter(|shard| shard.is_reachable || !is_gone(shard));
                entry.insert(left.map(|shard| shard.is_reachable.then_some(shard.volume)).collect());
            }
        }
        if groups.values().any(Option::is_none) {
            self.obstacle = Some("discarded data is freed when the chunk servers of its shards answer".to_owned());
        }
        stripes.retain(|stripe| groups[&(stripe.number / per_group)].is_some());
        Ok(groups)
    }

    /// Makes the live blocks durable in the top layer, and drops the stripes for which that fails. Returns the epoch of
    /// that layer, and the first block of the stripe that found no space.
    async fn copy_up(&self, search: &Search, stripes: &mut Vec<Stripe>) -> Result<(Epoch, Option<u64>), Error> {
        let top = &search.layers[0].info;
        if stripes.iter().all(|stripe| stripe.live.is_empty()) || planted!("prune_forgets_live_blocks") {
            return Ok((top.epoch, None));
        }
        let target = self.open(top, top.epoch).await?;
        let mut unplaced = None;
        for stripe in std::mem::take(stripes) {
            match copy(search, &stripe.live, &target).await {
                Ok(()) => stripes.push(stripe),
                Err(error) if error.is_damaged() => {}
                Err(error) if error.lacks_space() => {
                    unplaced = Some(stripe.span().start);
                    break;
                }
                Err(error) => return Err(error),
            }
        }
        let epoch = target.lease.epoch();
        close(target).await?;
        Ok((epoch, unplaced))
    }

    /// Removes stripes without a live block from their shards, and then from the index.
    async fn remove(&self, search: &Search, stripes: &[Stripe], groups: &Groups) -> Result<(), Error> {
        let (geometry, total) = search.layout();
        let info = &search.target().info;
        let numbers: RangeSet<u64> = stripes.iter().map(|stripe| stripe.number..stripe.number + 1).collect();
        for (group, shards) in groups {
            let own = &numbers & &RangeSet::from_iter(Some(group * geometry.stripes..(group + 1) * geometry.stripes));
            let shards = shards.iter().flatten().filter(|_| !own.is_empty());
            let prune = |shard: &VolumeId| prune_shard(self.cluster, *shard, geometry, *group, &own);
            futures::future::try_join_all(shards.map(prune)).await?;
        }
        let freed: BlockSet = stripes.iter().flat_map(|stripe| stripe.blocks.iter().cloned()).collect();
        let pages: BTreeSet<u64> =
            freed.iter().flat_map(|run| run.start / PAGE_SPAN..run.end.div_ceil(PAGE_SPAN)).collect();
        let index = self.open(info, info.epoch).await?;
        for number in pages {
            let stored = index.read(number..number + 1).await?;
            let page = IndexPage::decode(&stored, total).ok_or(Error::Stale)?;
            index.write(number, page.prune(&stored, &numbers, geometry.width()), RECORD).await?;
        }
        close(index).await?;
        self.count(&freed);
        Ok(())
    }
}

/// Copies blocks as they are stored, so a marker stays one.
async fn copy(search: &Search, live: &BlockSet, target: &OpenLayer) -> Result<(), Error> {
    for piece in blocks::pieces(live) {
        let data = search.target().read(piece.clone()).await?;
        if blocks::runs(piece.start, &data, None).any(|(kind, ..)| kind == Stored::Absent) {
            return Err(Error::Stale);
        }
        target.write(piece.start, data, WriteMode::MOVE).await?;
    }
    Ok(())
}

/// P3: marks stripes in the header of a shard, and then unmaps their strips.
async fn prune_shard(
    cluster: &Cluster,
    shard: VolumeId,
    geometry: Geometry,
    group: u64,
    stripes: &RangeSet<u64>,
) -> Result<(), Error> {
    let shard = in_time(cluster, OpenLayer::open(cluster, shard, LeaseMode::Exclusive)).await?;
    shard.join_chain(None);
    let mut header = match in_time(cluster, shard.read(HEADER_BLOCK..HEADER_BLOCK + 1)).await {
        // A repair replaces it.
        Err(error) if error.is_damaged() => return Ok(()),
        header => BufMut::copy_from(&header?),
    };
    if StripeHeader::decode(&header).is_none() {
        // Its chunk was lost, which readers tell by the empty header.
        return Ok(());
    }
    geometry.mark(group, &mut header, stripes);
    in_time(cluster, shard.write(HEADER_BLOCK, header.freeze(), WriteMode { fua: true, ..RECORD })).await?;
    let unmap = |strips: Blocks| {
        in_time(cluster, shard.unmap(SHARD_START + strips.start..SHARD_START + strips.end, false, false))
    };
    let unmaps = futures::stream::iter(stripes.iter().map(|stripes| geometry.strips(stripes))).map(unmap);
    unmaps.buffer_unordered(UNMAPS_IN_FLIGHT_MAX).try_collect::<()>().await?;
    in_time(cluster, close(shard)).await
}
