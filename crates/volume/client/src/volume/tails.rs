//! Compares the tails of replicas, which list their unsettled writes, and finds the blocks that differ.

use cairn_stdx::planted;
use cairn_types::{Epoch, Sequence};
use cairn_wire::cs::TailEntry;
use cairn_wire::data::DATA_BLOCKS_MAX;
use std::collections::{BTreeMap, BTreeSet};

/// Blocks to copy within a chunk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct CopyRun {
    pub index: u64,
    pub first: u32,
    pub count: u32,
    pub unmap: bool,
    pub sources: Vec<u16>,
}

/// Which write a block's content comes from.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Origin {
    epoch: Epoch,
    sequence: Sequence,
    unmap: bool,
}

/// Runs of blocks with the same origin. Maps the first block of each to its end and origin.
#[derive(Default)]
struct OriginMap(BTreeMap<u32, (u32, Origin)>);

impl OriginMap {
    /// Sets the origin of a run, replacing any earlier one.
    fn assign(&mut self, first: u32, end: u32, origin: Origin) {
        self.split(first);
        self.split(end);
        let covered: Vec<u32> = self.0.range(first..end).map(|(at, _)| *at).collect();
        for at in covered {
            self.0.remove(&at);
        }
        self.0.insert(first, (end, origin));
    }

    fn split(&mut self, at: u32) {
        let Some((_, (end, origin))) = self.0.range_mut(..at).next_back() else { return };
        if *end > at {
            let old_end = std::mem::replace(end, at);
            let origin = *origin;
            self.0.insert(at, (old_end, origin));
        }
    }

    fn at(&self, block: u32) -> Option<Origin> {
        let (_, (end, origin)) = self.0.range(..=block).next_back()?;
        (*end > block).then_some(*origin)
    }
}

/// The copies that make the replicas of one chunk identical. For each block, the highest origin among the current
/// replicas wins.
///
/// The first `current` tails are theirs. The others belong to rebuilding replicas, which may have extra or missing
/// writes and never win. Neither do the blocks in `corrupt_blocks` (slot and block), which are overwritten.
pub(super) fn differences(
    index: u64,
    tails: &[(u16, Vec<TailEntry>)],
    current: usize,
    corrupt_blocks: &BTreeSet<(u16, u32)>,
) -> Vec<CopyRun> {
    let mut origin_maps: Vec<(u16, OriginMap)> = Vec::with_capacity(tails.len());
    let mut bounds = BTreeSet::new();
    for (slot, tail) in tails {
        let mut entries: Vec<&TailEntry> = tail.iter().filter(|entry| entry.block_count > 0).collect();
        entries.sort_by_key(|entry| (entry.epoch, entry.sequence));
        let mut origin_map = OriginMap::default();
        for entry in entries {
            let end = entry.first_block.saturating_add(entry.block_count);
            bounds.extend([entry.first_block, end]);
            let origin = Origin { epoch: entry.epoch, sequence: entry.sequence, unmap: entry.unmap };
            origin_map.assign(entry.first_block, end, origin);
        }
        origin_maps.push((*slot, origin_map));
    }
    bounds.extend(corrupt_blocks.iter().flat_map(|(_, block)| [*block, block + 1]));
    let bounds: Vec<u32> = bounds.into_iter().collect();
    let mut copies: Vec<CopyRun> = Vec::new();
    for pair in bounds.windows(2) {
        let first = pair[0];
        let end = pair[1];
        let origins: Vec<(u16, Option<Origin>)> = origin_maps.iter().map(|(slot, p)| (*slot, p.at(first))).collect();
        let is_sound = |slot: u16| !corrupt_blocks.contains(&(slot, first));
        let sound = || origins[..current].iter().filter(|(slot, _)| is_sound(*slot));
        if sound().next().is_none() {
            // Every replica is corrupt here, so there is no source.
            continue;
        }
        let known = sound().filter_map(|(_, origin)| *origin);
        let winner = if planted!("tail_merge_takes_lower_epoch") { known.min() } else { known.max() };
        if origins.iter().all(|(slot, origin)| *origin == winner && is_sound(*slot)) {
            continue;
        }
        let unmap = winner.is_some_and(|winner| winner.unmap);
        let holders = sound().filter(|(_, origin)| *origin == winner);
        let sources: Vec<u16> = holders.map(|(slot, _)| *slot).collect();
        let mut at = first;
        while at < end {
            let room = if unmap { u32::MAX } else { DATA_BLOCKS_MAX };
            let joins = copies.last().is_some_and(|last| {
                last.first + last.count == at && last.unmap == unmap && last.sources == sources && last.count < room
            });
            if !joins {
                copies.push(CopyRun { index, first: at, count: 0, unmap, sources: sources.clone() });
            }
            let last = copies.last_mut().expect("just made");
            let count = (end - at).min(room - last.count);
            last.count += count;
            at += count;
        }
    }
    copies
}

/// Appends a page that was requested from the last known entry on. False if it starts after that entry: entries were
/// removed meanwhile, so unseen ones may have been skipped. Added entries only cause duplicates, which are dropped.
pub(super) fn add_page(tail: &mut Vec<TailEntry>, page: Vec<TailEntry>) -> bool {
    let place = |entry: &TailEntry| (entry.epoch, entry.sequence, entry.chunk, entry.first_block);
    let Some(last) = tail.last().map(place) else {
        tail.extend(page);
        return true;
    };
    let joins = page.first().is_some_and(|first| place(first) <= last);
    if joins {
        tail.extend(page.into_iter().filter(|entry| place(entry) > last));
    }
    joins
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_types::ChunkId;
    use proptest::prelude::*;

    fn entries() -> impl Strategy<Value = Vec<TailEntry>> {
        let one = (0u32..40, 1u32..30, 1u64..3, 1u64..9, any::<bool>());
        prop::collection::vec(one, 0..12).prop_map(|list| {
            let entry = |(first_block, block_count, epoch, sequence, unmap)| TailEntry {
                chunk: ChunkId(1),
                first_block,
                block_count,
                epoch: Epoch(epoch),
                sequence: Sequence(sequence),
                unmap,
            };
            list.into_iter().map(entry).collect()
        })
    }

    proptest! {
        /// Against the rule, block by block.
        #[test]
        fn the_highest_write_of_each_block_is_copied_where_replicas_differ(tails in prop::collection::vec(entries(), 1..4)) {
            let tails: Vec<(u16, Vec<TailEntry>)> = tails.into_iter().enumerate().map(|(i, t)| (i as u16, t)).collect();
            let copies = differences(7, &tails, tails.len(), &BTreeSet::new());
            for block in 0u32..80 {
                let top = |tail: &[TailEntry]| {
                    let over = |e: &&TailEntry| (e.first_block..e.first_block + e.block_count).contains(&block);
                    tail.iter().filter(over).map(|e| Origin { epoch: e.epoch, sequence: e.sequence, unmap: e.unmap })
                        .max_by_key(|o| (o.epoch, o.sequence))
                };
                let tops: Vec<Option<Origin>> = tails.iter().map(|(_, tail)| top(tail)).collect();
                let winner = tops.iter().flatten().max_by_key(|o| (o.epoch, o.sequence)).copied();
                let key = |o: &Origin| (o.epoch, o.sequence);
                let differ = tops.iter().any(|o| o.as_ref().map(key) != winner.as_ref().map(key));
                let found: Vec<&CopyRun> =
                    copies.iter().filter(|c| (c.first..c.first + c.count).contains(&block)).collect();
                if winner.is_some() && differ {
                    prop_assert_eq!(found.len(), 1);
                    for source in &found[0].sources {
                        prop_assert_eq!(tops[*source as usize].as_ref().map(key), winner.as_ref().map(key));
                    }
                    prop_assert!(!found[0].sources.is_empty());
                }
                prop_assert!(found.len() <= 1);
            }
            prop_assert!(copies.iter().all(|c| c.unmap || c.count <= DATA_BLOCKS_MAX));
        }
    }

    #[test]
    fn a_tail_that_changes_between_two_pages_loses_no_entry() {
        let entry = |sequence| TailEntry {
            chunk: ChunkId(1),
            first_block: 0,
            block_count: 1,
            epoch: Epoch(1),
            sequence: Sequence(sequence),
            unmap: false,
        };
        // Of a tail of 10, 20 and so on the first three are held; the next page begins with the third of what is there.
        let add = |page: &[u64]| {
            let mut tail = [10, 20, 30].map(entry).to_vec();
            let joins = add_page(&mut tail, page.iter().copied().map(entry).collect());
            (joins, tail.iter().map(|entry| entry.sequence.0).collect::<Vec<u64>>())
        };
        assert_eq!(add(&[30, 40, 50]), (true, vec![10, 20, 30, 40, 50]));
        assert_eq!(add(&[20, 30, 40]), (true, vec![10, 20, 30, 40]), "15 came");
        assert_eq!(add(&[40, 50]), (false, vec![10, 20, 30]), "10 went");
        assert_eq!(add(&[]), (false, vec![10, 20, 30]), "10 went, and there were no more");
    }

    #[test]
    fn a_copy_being_rebuilt_follows_the_current_ones() {
        let entry = |first_block, sequence| TailEntry {
            chunk: ChunkId(1),
            first_block,
            block_count: 1,
            epoch: Epoch(1),
            sequence: Sequence(sequence),
            unmap: false,
        };
        // Block 3: a write only the follower took. Block 5: a later write it lost. Block 7: all alike.
        let tails = [
            (0, vec![entry(5, 8), entry(7, 9)]),
            (1, vec![entry(5, 8), entry(7, 9)]),
            (2, vec![entry(3, 7), entry(5, 2), entry(7, 9)]),
        ];
        let copies = differences(0, &tails, 2, &BTreeSet::new());
        let found: Vec<(u32, u32, &[u16])> = copies.iter().map(|c| (c.first, c.count, &c.sources[..])).collect();
        assert_eq!(found, [(3, 1, &[0, 1][..]), (5, 1, &[0, 1][..])]);
    }

    #[test]
    fn what_rotted_wins_nothing_and_gets_what_the_others_hold() {
        let entry = |first_block, block_count, sequence| TailEntry {
            chunk: ChunkId(1),
            first_block,
            block_count,
            epoch: Epoch(1),
            sequence: Sequence(sequence),
            unmap: false,
        };
        // Replica 0 alone has a write of blocks 3 to 6, of which 4 rotted. Both have block 9, which rotted in
        // replica 1, and block 12, which rotted in both.
        let tails =
            [(0, vec![entry(3, 4, 8), entry(9, 1, 7), entry(12, 1, 6)]), (1, vec![entry(9, 1, 7), entry(12, 1, 6)])];
        let corrupt_blocks = BTreeSet::from([(0, 4), (1, 9), (0, 12), (1, 12)]);
        let copies = differences(0, &tails, 2, &corrupt_blocks);
        let found: Vec<(u32, u32, &[u16])> = copies.iter().map(|c| (c.first, c.count, &c.sources[..])).collect();
        assert_eq!(found, [(3, 1, &[0][..]), (4, 1, &[1][..]), (5, 2, &[0][..]), (9, 1, &[0][..])]);
    }
}
