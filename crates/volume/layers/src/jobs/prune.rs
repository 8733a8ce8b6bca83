//! Pruning: where a run cannot be rewritten for lack of space, its hidden blocks are freed in place, batch by batch.
//! Design: `docs/design/space.md`.
//!
//! A replicated layer loses those blocks. A sealed one loses whole stripes, after their live blocks were copied to the
//! top of the run. Every step leaves the top reading the same, and can be repeated. The rules:
//! - P1: A block counts as hidden only by what was read from layers whose last writer released them cleanly.
//! - P2: The replicated layers above get a new epoch before a layer loses blocks, so that readers drop their caches.
//! - P3: A shard marks a stripe in its header before it loses the strip. Otherwise the hole would pass for parity.
//! - P4: No header of a layer that reads the blocks has a name any more, or a recovery would bring that snapshot back.

mod search;
mod stripes;

use super::Progress;
use super::space::FreeSpace;
use crate::blocks::{self, BlockSet, HEADER_BLOCK};
use crate::open_layer::{OpenLayer, WriteMode};
use crate::{Cluster, Error};
use cairn_env::Buf;
use cairn_env::block::BlockOp;
use cairn_stdx::planted;
use cairn_types::{Epoch, Reserve};
use cairn_wire::layer_header::{LayerHeader, StripeHeader};
use cairn_wire::mds::layers::{Chain, ChainOf, LayerInfo};
use cairn_wire::mds::{LeaseMode, MdsError};
use futures::{StreamExt, TryStreamExt};
use search::{Search, Wanted};

const UNMAPS_IN_FLIGHT_MAX: usize = 16;
/// For overwriting a header or a page of an index.
const RECORD: WriteMode = WriteMode { fua: false, reserve: Reserve::Record };

/// True when freezing the first layer of a chain lets some of the `count` layers below it be pruned.
pub(super) async fn gains_by_cut(cluster: &Cluster, chain: &Chain, count: usize) -> Result<bool, Error> {
    for position in 1..=count.min(chain.layers.len() - 1) {
        if Search::new(cluster, chain, position).await?.is_hit_by_top().await? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Prunes the layers of a run below its top. It fails for lack of space only after it has freed all that it can.
pub(super) async fn run(cluster: &Cluster, layers: &[LayerInfo], progress: &Progress) -> Result<(), Error> {
    for layer in &layers[1..] {
        if layer.snapshot.is_some() || cluster.first_children(layer.layer).await?.len() != 1 {
            return Err(Error::Stale);
        }
    }
    let mut pruner = Pruner { cluster, layers, space: FreeSpace::read(cluster).await?, progress, obstacle: None };
    progress.begin(0);
    // The pass that needs no space comes first, and frees some for the other.
    for wanted in [Wanted::Hidden, Wanted::Wasteful] {
        for (position, layer) in layers.iter().enumerate().skip(1) {
            match layer.sealed {
                Some(_) if wanted == Wanted::Wasteful && layers[0].sealed.is_some() => {}
                Some(_) => Box::pin(pruner.prune_sealed(position, wanted)).await?,
                None if wanted == Wanted::Hidden => Box::pin(pruner.prune_replicated(position)).await?,
                None => {}
            }
        }
    }
    pruner.obstacle.map_or(Ok(()), |reason| Err(MdsError::NoSpace(reason).into()))
}

struct Pruner<'a> {
    cluster: &'a Cluster,
    /// The run as it was at the start, newest first.
    layers: &'a [LayerInfo],
    space: FreeSpace,
    progress: &'a Progress,
    /// Why something was left that a later attempt may free.
    obstacle: Option<String>,
}

impl Pruner<'_> {
    /// The layers down to `position`, with their present epochs.
    async fn load(&self, position: usize) -> Result<Search, Error> {
        let chain = self.cluster.chain(ChainOf::Layer(self.layers[0].layer)).await?;
        let key = |info: &LayerInfo| (info.layer, info.data, info.state);
        if !chain.layers.iter().take(self.layers.len()).map(key).eq(self.layers.iter().map(key)) {
            return Err(Error::Stale);
        }
        Search::new(self.cluster, &chain, position).await
    }

    /// Opens a layer, unless somebody else has done so since it had this epoch.
    async fn open(&self, info: &LayerInfo, epoch: Epoch) -> Result<OpenLayer, Error> {
        let layer = OpenLayer::open(self.cluster, info.data, LeaseMode::Exclusive).await?;
        if layer.lease.epoch().0 != epoch.0 + 2 {
            return Err(Error::Stale);
        }
        layer.join_chain(None);
        Ok(layer)
    }

    /// P1 and P4: makes the replicas of the layers equal, and removes the names from the headers below the top.
    async fn settle(&self, search: Search) -> Result<Search, Error> {
        let mut has_opened = false;
        for (position, layer) in search.layers.iter().enumerate() {
            let header = match layer.read_replicated(HEADER_BLOCK..HEADER_BLOCK + 1).await {
                Err(error) if error.is_damaged() => None,
                header => unnamed(&header?).filter(|_| position > 0),
            };
            if header.is_some() || layer.info.held || !layer.info.clean {
                let open = self.open(&layer.info, layer.info.epoch).await?;
                if let Some(header) = header {
                    open.write(HEADER_BLOCK, header, RECORD).await?;
                }
                close(open).await?;
                has_opened = true;
            }
        }
        let search = if has_opened { self.load(search.layers.len() - 1).await? } else { search };
        if search.layers.iter().all(|layer| layer.info.clean && !layer.info.held) {
            Ok(search)
        } else {
            Err(Error::Stale)
        }
    }

    /// P2. An earlier attempt may have added the blocks, so it does not matter whether this one has.
    async fn renew_epochs(&self, search: &Search, top_epoch: Epoch) -> Result<(), Error> {
        for (position, layer) in search.above().iter().enumerate() {
            if layer.info.sealed.is_none() && !planted!("prune_frees_before_readers_know") {
                self.open(&layer.info, if position == 0 { top_epoch } else { layer.info.epoch }).await?.release().await;
            }
        }
        Ok(())
    }

    async fn prune_replicated(&self, position: usize) -> Result<(), Error> {
        let mut from = 0;
        loop {
            let search = self.load(position).await?;
            let Some(found) = search.next_hidden(from).await? else { return Ok(()) };
            from = found.last().expect("it is not empty").end;
            let search = self.settle(search).await?;
            let mut hidden = BlockSet::new();
            for piece in blocks::pieces(&found).map(|piece| BlockSet::from([piece])) {
                if let Some(shown) = search.shown(&piece).await? {
                    hidden.extend(blocks::without(piece, &shown));
                }
            }
            if !hidden.is_empty() {
                self.renew_epochs(&search, search.layers[0].info.epoch).await?;
                let layer = self.open(&search.target().info, search.target().info.epoch).await?;
                let unmaps = futures::stream::iter(hidden.iter().cloned()).map(|run| layer.unmap(run, false, false));
                unmaps.buffer_unordered(UNMAPS_IN_FLIGHT_MAX).try_collect::<()>().await?;
                close(layer).await?;
                self.count(&hidden);
            }
        }
    }

    fn count(&self, freed: &BlockSet) {
        self.progress.total.set(self.progress.total.get() + blocks::bytes_in(freed));
        self.progress.add(blocks::bytes_in(freed));
    }
}

async fn close(layer: OpenLayer) -> Result<(), Error> {
    layer.run(BlockOp::Flush).await?;
    layer.release().await;
    Ok(())
}

/// The header block of a layer without a name, if it has one or would get one from a recovery.
fn unnamed(block: &[u8]) -> Option<Buf> {
    let old = LayerHeader::decode(block).filter(|header| header.snapshot.is_some() || header.is_head)?;
    let new = LayerHeader { snapshot: None, is_head: false, ..old };
    Some(Buf::copy_from(&StripeHeader::decode(block).map_or_else(|| new.encode(), |stripe| stripe.encode(Some(&new)))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_types::{LayerId, VolumeId};

    #[test]
    fn a_header_loses_its_name_and_keeps_what_a_recovery_needs() {
        let header = LayerHeader {
            layer: LayerId(5),
            volume: VolumeId(4),
            parent: Some(LayerId(3)),
            marker: [7; 32],
            size: 1 << 20,
            span: 2 << 20,
            is_head: true,
            snapshot: None,
            merged_from: None,
        };
        let stripe = StripeHeader::Layer { chunks: 2, sealed: None };
        let block = unnamed(&stripe.encode(Some(&header))).unwrap();
        assert_eq!(LayerHeader::decode(&block), Some(LayerHeader { is_head: false, ..header }));
        assert_eq!(StripeHeader::decode(&block), Some(stripe));
        assert!(unnamed(&block).is_none(), "it is written only once");
    }
}
