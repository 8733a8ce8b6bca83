//! Finds the blocks of a layer that the layers above it hide.

use crate::blocks::{self, BlockSet, Blocks, Stored};
use crate::geometry::Geometry;
use crate::index::Kept;
use crate::jobs::space::Demand;
use crate::read::{Cancel, FrozenLayer, Windows};
use crate::{Cluster, Error};
use cairn_types::BLOCK_SIZE_U64;
use cairn_wire::mds::layers::Chain;
use cairn_wire::mds::stripes::Encoding;

/// Stripes in one batch.
const STRIPES_MAX: usize = 4096;

/// The stripes that a pass prunes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wanted {
    /// Those without a live block.
    Hidden,
    /// Those that take clearly more space than replicas of their live blocks.
    Wasteful,
}

/// A whole stripe, by the addresses of its blocks. It has all blocks of a compressed unit that reaches into it.
#[derive(Default)]
pub(super) struct Stripe {
    pub number: u64,
    pub blocks: BlockSet,
    /// Those that no layer above hides. It may lack some until [`Search::shown`] has confirmed it.
    pub live: BlockSet,
    /// The stored blocks that were seen of it.
    packed_count: u64,
    /// Whether the top layer hides one of them.
    is_hit: bool,
}

impl Stripe {
    /// From its first block to its last.
    pub(super) fn span(&self) -> Blocks {
        let (first, last) = self.blocks.first().zip(self.blocks.last()).expect("a stripe has blocks");
        first.start..last.end
    }
}

/// A layer and those above it in its run.
pub(super) struct Search {
    /// Ordered from the newest layer to the oldest.
    pub layers: Vec<FrozenLayer>,
    pub chunk_size: u64,
    /// The replicas of the top layer.
    replicas: u64,
}

/// True if copying the live blocks would save at least an eighth of the space.
fn is_wasteful(size: u64, live_size: u64, encoding: Encoding, replicas: u64) -> bool {
    8 * live_size * replicas * u64::from(encoding.data) <= 7 * size * encoding.shards() as u64
}

impl Search {
    pub(super) async fn new(cluster: &Cluster, chain: &Chain, position: usize) -> Result<Self, Error> {
        let chunk_size = chain.chunk_size;
        let cancel = Cancel::default();
        let infos = chain.layers[..=position].iter().cloned();
        let layers = infos.map(|info| FrozenLayer::new(cluster, info, chunk_size, &cancel)).collect();
        Ok(Self { layers, chunk_size, replicas: Demand::of(cluster, chain.layers[0].data, None, 1).await?.raw_size })
    }

    /// The layer that is pruned.
    pub(super) fn target(&self) -> &FrozenLayer {
        &self.layers[self.layers.len() - 1]
    }

    pub(super) fn above(&self) -> &[FrozenLayer] {
        &self.layers[..self.layers.len() - 1]
    }

    /// The layout of a sealed target, and the blocks that it was sealed with.
    pub(super) fn layout(&self) -> (Geometry, u64) {
        let sealed = self.target().info.sealed.expect("only a sealed layer has stripes");
        (Geometry::new(sealed.form.encoding, self.chunk_size), sealed.blocks)
    }

    fn windows(&self, from: u64) -> Windows {
        Windows::within(from..self.target().info.span / BLOCK_SIZE_U64)
    }

    /// Upper bounds of what the top layer hides within a window, and of what all layers above the target hide.
    async fn hidden(&self, window: &Blocks) -> Result<(BlockSet, BlockSet), Error> {
        let by_top = self.layers[0].footprint(window.clone()).await?.touched();
        let mut by_all = by_top.clone();
        for layer in &self.above()[1..] {
            by_all.extend(layer.footprint(window.clone()).await?.touched());
        }
        Ok((by_top, by_all))
    }

    /// Exactly those of `blocks` that show through the layers above; none if damage makes that unknown. A mapped block
    /// can be zeros, so it has to be read.
    pub(super) async fn shown(&self, blocks: &BlockSet) -> Result<Option<BlockSet>, Error> {
        let mut shown = BlockSet::new();
        for piece in blocks::pieces(blocks) {
            match self.shown_in(piece).await {
                Err(error) if error.is_damaged() => return Ok(None),
                rest => shown.extend(rest?),
            }
        }
        Ok(Some(shown))
    }

    async fn shown_in(&self, piece: Blocks) -> Result<BlockSet, Error> {
        let mut rest = BlockSet::from([piece.clone()]);
        for layer in self.above() {
            rest = blocks::without(rest, &layer.whiteouts(piece.start).await?.covered(piece.clone()));
            let Some(span) = rest.first().zip(rest.last()).map(|(first, last)| first.start..last.end) else { break };
            if layer.info.sealed.is_some() {
                rest = blocks::without(rest, &layer.footprint(span).await?.data);
                continue;
            }
            for (kind, run, _) in blocks::runs(span.start, &layer.read(span).await?, None) {
                if kind != Stored::Absent {
                    rest.remove(run);
                }
            }
        }
        Ok(rest)
    }

    /// The blocks of a replicated target that seem to be hidden, in the first window after `from` that has some.
    pub(super) async fn next_hidden(&self, from: u64) -> Result<Option<BlockSet>, Error> {
        self.next_under(from, |(_, by_all)| by_all).await
    }

    async fn next_under(
        &self,
        from: u64,
        pick: fn((BlockSet, BlockSet)) -> BlockSet,
    ) -> Result<Option<BlockSet>, Error> {
        let mut windows = self.windows(from);
        while let Some(window) = windows.next([self.target()]).await? {
            let mapped = self.target().mapped(window.clone()).await?;
            let found = if mapped.is_empty() { mapped } else { &mapped & &pick(self.hidden(&window).await?) };
            if !found.is_empty() {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    pub(super) fn is_wanted(&self, stripe: &Stripe, wanted: Wanted) -> bool {
        let size = stripe.packed_count * BLOCK_SIZE_U64;
        let live_size = blocks::bytes_in(&stripe.live);
        match wanted {
            Wanted::Hidden => live_size == 0,
            Wanted::Wasteful => is_wasteful(size, live_size, self.layout().0.encoding, self.replicas),
        }
    }

    /// The next stripes that begin at `from` or later and pass `filter`, up to about `live_size_max` live bytes.
    pub(super) async fn next_stripes(
        &self,
        from: u64,
        live_size_max: u64,
        filter: impl Fn(&Stripe) -> bool,
    ) -> Result<Vec<Stripe>, Error> {
        let (geometry, total) = self.layout();
        let mut found = Vec::new();
        let mut live_size = 0;
        let mut stripe = Stripe::default();
        let mut windows = self.windows(from);
        while let Some(window) = windows.next([self.target()]).await? {
            let runs = self.target().stripes(window.clone()).await?;
            let (by_top, by_all) = if runs.is_empty() { Default::default() } else { self.hidden(&window).await? };
            for Kept { stripe: number, blocks: run, packed_count } in runs {
                if number != stripe.number {
                    stripe = Stripe { number, ..Stripe::default() };
                }
                stripe.packed_count += packed_count;
                if !run.is_empty() {
                    stripe.is_hit |= by_top.overlaps(&run);
                    stripe.live.extend(by_all.gaps(&run));
                    stripe.blocks.insert(run);
                }
                // A stripe that was seen only in part may have live blocks elsewhere.
                let is_whole = stripe.packed_count == geometry.width().min(total - number * geometry.width());
                if is_whole && !stripe.blocks.is_empty() && filter(&stripe) {
                    live_size += blocks::bytes_in(&stripe.live);
                    found.push(std::mem::take(&mut stripe));
                    if live_size >= live_size_max || found.len() >= cairn_stdx::limit!(STRIPES_MAX, 5) {
                        return Ok(found);
                    }
                }
            }
        }
        Ok(found)
    }

    /// True when the top layer seems to hide something that can be pruned.
    pub(super) async fn is_hit_by_top(&self) -> Result<bool, Error> {
        if self.target().info.sealed.is_none() {
            return Ok(self.next_under(0, |(by_top, _)| by_top).await?.is_some());
        }
        let filter = |stripe: &Stripe| stripe.is_hit && self.is_wanted(stripe, Wanted::Wasteful);
        Ok(!self.next_stripes(0, 0, filter).await?.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn live_blocks_are_copied_only_if_that_frees_space() {
        for (data, parity, live_percent_max) in [(1, 0, 87), (2, 1, 65), (3, 2, 48), (8, 2, 36)] {
            let is_pruned = |live: &u64| is_wasteful(100, *live, Encoding::new(data, parity), u64::from(parity) + 1);
            assert_eq!((0..=100).take_while(is_pruned).last(), Some(live_percent_max), "{data}+{parity}");
        }
    }
}
