//! When the sealed layers that make up one snapshot are merged. Design: `docs/design/erasure-coding.md`.
//!
//! Each expiry adds a layer to the run of the oldest snapshot, for as long as the volume lives. So a merge must be paid
//! for: by the space that it frees, or by moving each block into a much larger layer.

use super::{LIVE_PERCENT_MIN, SNAPSHOT_DEPTH_MIN, Weight};
use cairn_types::BLOCK_SIZE_U64;
use cairn_wire::mds::layers::CHAIN_DEPTH_LONG;

/// Layers are merged when the result is this many times as large as the largest of them.
const GROWTH_MIN: u64 = 16;
const DEPTH_MAX: usize = 48;

/// Most layers of one snapshot. The runs that have several layers share a part of what the others leave of a chain.
pub(super) fn depth_max(single_count: usize, deep_count: usize) -> usize {
    let shared = CHAIN_DEPTH_LONG.saturating_sub(single_count) / 2;
    (shared / deep_count.max(1)).clamp(SNAPSHOT_DEPTH_MIN, DEPTH_MAX)
}

/// How many layers from the top are rewritten as one. The first `unfit` have to be.
pub(super) fn choose(weights: &[Weight], unfit: usize, depth_max: usize) -> usize {
    let mut chosen = unfit;
    let mut sum = Weight::default();
    let mut largest = 0;
    // The count that keeps the depth with the highest growth, after that growth in percent.
    let mut best = (0, 0);
    for (count, weight) in (1..).zip(weights) {
        sum.stored += weight.stored;
        sum.live += weight.live;
        largest = weight.live.max(largest);
        // The header gives an empty layer a size.
        let growth_percent = 100 * (sum.live + count as u64 * BLOCK_SIZE_U64) / (largest + BLOCK_SIZE_U64);
        let is_wasteful = sum.live * 100 < sum.stored * LIVE_PERCENT_MIN;
        if is_wasteful || growth_percent >= 100 * GROWTH_MIN {
            chosen = chosen.max(count);
        }
        if weights.len() - count < depth_max {
            best = best.max((growth_percent, count));
        }
    }
    if weights.len() - chosen.max(1) < depth_max { chosen } else { best.1 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_stdx::Rng;
    use std::collections::BTreeSet;

    const BLOCKS: u64 = 1 << 16;

    /// Rotates the snapshots of a full volume. Returns the blocks that each round has changed, and copied.
    fn rotate(rounds: u64, mut change: impl FnMut(u64) -> BTreeSet<u64>) -> (Vec<u64>, Vec<u64>) {
        let whole = |blocks: u64| Weight { stored: blocks * BLOCK_SIZE_U64, live: blocks * BLOCK_SIZE_U64, packed: 0 };
        let mut weights = vec![whole(BLOCKS)];
        // The first round in each layer, and the round in which each block was last written.
        let mut first_rounds = vec![0];
        let mut written_in = vec![0; BLOCKS as usize];
        let mut changed = Vec::new();
        let mut copied = Vec::new();
        for round in 1..=rounds {
            let blocks = change(round);
            for block in &blocks {
                let before = std::mem::replace(&mut written_in[*block as usize], round);
                weights[first_rounds.iter().position(|first| *first <= before).unwrap()].live -= BLOCK_SIZE_U64;
            }
            weights.insert(0, whole(blocks.len() as u64));
            first_rounds.insert(0, round);
            let count = choose(&weights, 0, DEPTH_MAX);
            let merged: u64 = weights.drain(..count).map(|weight| weight.live / BLOCK_SIZE_U64).sum();
            if count > 0 {
                weights.insert(0, whole(merged));
                first_rounds.drain(..count - 1);
            }
            changed.push(blocks.len() as u64);
            copied.push(blocks.len() as u64 + merged);
            let stored: u64 = weights.iter().map(|weight| weight.stored / BLOCK_SIZE_U64).sum();
            assert!(weights.len() <= DEPTH_MAX && 2 * stored <= 3 * BLOCKS, "{weights:?}");
        }
        (changed, copied)
    }

    #[test]
    fn round_100_copies_no_more_than_round_20() {
        let (_, copied) = rotate(100, |round| (64 * round..64 * (round + 1)).collect());
        assert_eq!(copied[..20].iter().max(), copied.iter().max());
        assert_eq!(copied[4..20].iter().sum::<u64>(), copied[84..].iter().sum::<u64>());
    }

    #[test]
    fn a_year_of_hourly_snapshots_copies_at_most_five_times_the_changes() {
        let mut rng = Rng::new(1);
        for (size_max, hot_blocks) in [(0, 0), (4, 0), (8, 0), (16, 0), (16, 8), (64, 0), (64, 64), (256, 0)] {
            let (changed, copied) = rotate(8760, |_| {
                let size = rng.below(size_max + 1);
                (0..size).map(|_| rng.below(BLOCKS)).chain(0..hot_blocks).collect()
            });
            let changed: u64 = changed.iter().sum();
            let copied: u64 = copied.iter().sum();
            assert!(copied <= 5 * changed, "{copied} for {changed}, in rounds of up to {size_max} and {hot_blocks}");
        }
    }

    #[test]
    fn many_snapshots_get_fewer_layers_each() {
        assert_eq!([depth_max(24, 1), depth_max(24, 60), depth_max(900, 1)], [48, 6, 3]);
    }
}
