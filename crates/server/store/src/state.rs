//! The state a group changes: chunk table, volumes, live map, leaf cache and free space, and the one function that
//! applies records to it. Running and recovery go through the same function, so they cannot disagree.

use crate::api::Notice;
use crate::bitmap::LiveMap;
use crate::cache::Cache;
use crate::chunks::{ChunkInfo, ChunkTable, LeafRef, NOT_CACHED};
use crate::deltas::Deltas;
use crate::layout::group::{Record, records};
use crate::layout::superblock::LABEL_BYTES;
use crate::layout::{FORMAT_FIRST, LEAF_BLOCKS, PageKind, bound_checksum, segments};
use crate::leaf::{Entry, LEAF_ENTRIES, Leaf, parse_leaf};
use crate::scrub::sums::RegionSums;
use crate::snapshot::SnapshotLeaf;
use crate::space::Space;
use crate::volumes::{TailEntry, Volumes};
use cairn_types::{ChunkId, ChunkVersion, Sequence, VolumeId};
use std::collections::VecDeque;

pub(crate) struct State {
    /// The format of the newest durable checkpoint.
    pub format_version: u16,
    pub slot_count: u64,
    pub chunks: ChunkTable,
    pub volumes: Volumes,
    pub live: LiveMap,
    pub cache: Cache,
    pub deltas: Deltas,
    pub space: Space,
    pub sums: RegionSums,
    /// Leaves that the running checkpoint has captured, and not serialized yet.
    pub captured_leaves: VecDeque<SnapshotLeaf>,
    /// Leaves that it has yet to capture.
    pub frozen_leaf_count: u64,
    /// Leaves changed since the last checkpoint snapshot.
    pub dirty_leaf_count: u64,
    /// Changed leaves that have no slot yet.
    pub unplaced_leaves: u64,
    /// Leaves read back for deletions since the last snapshot: recovery would have to read them again.
    pub replay_leaves: u64,
    /// Blocks mapped in all chunks.
    pub mapped_blocks: u64,
    /// Opaque bytes of the store's owner.
    pub label: [u8; LABEL_BYTES],
}

impl State {
    pub(crate) fn new(slot_count: u64, cache_bytes: u64) -> Self {
        Self {
            format_version: FORMAT_FIRST,
            slot_count,
            chunks: ChunkTable::default(),
            volumes: Volumes::default(),
            live: LiveMap::new(slot_count),
            cache: Cache::new(cache_bytes),
            deltas: Deltas::new(),
            space: Space::new(slot_count),
            sums: RegionSums::default(),
            captured_leaves: VecDeque::new(),
            frozen_leaf_count: 0,
            dirty_leaf_count: 0,
            unplaced_leaves: 0,
            replay_leaves: 0,
            mapped_blocks: 0,
            label: [0; LABEL_BYTES],
        }
    }

    /// Call this before the trees are loaded.
    pub(crate) fn load_format(&mut self, version: u16) {
        self.format_version = version;
        if self.takes_deltas() {
            self.live.enable_patches();
        }
    }

    /// True if these bytes have the checksum that the index has for the leaf.
    pub(crate) fn is_leaf(&self, chunk: ChunkId, number: u32, bytes: &[u8]) -> bool {
        let wanted = self.chunks.get(chunk).map(|owner| owner.open().leaves[number as usize].checksum);
        wanted == Some(bound_checksum(bytes, PageKind::Leaf, chunk.0, u64::from(number)))
    }

    /// Verifies a leaf and puts it into the cache. If it is damaged, all its blocks are reported, and marked as damaged
    /// until they are written.
    #[must_use]
    pub(crate) fn install_leaf(&mut self, chunk: ChunkId, number: u32, bytes: Option<&[u8]>) -> Option<Notice> {
        let whole = bytes.filter(|bytes| self.is_leaf(chunk, number, bytes));
        let owner = self.chunks.get_mut(chunk)?;
        let good = whole
            .map(parse_leaf)
            .filter(|leaf| leaf.iter().filter_map(|entry| entry.slot()).all(|slot| self.live.get(slot)));
        let first = number * LEAF_BLOCKS;
        let blocks = first..owner.info.block_count.min(first + LEAF_BLOCKS);
        let blocks = blocks.filter(|block| self.deltas.get(chunk, *block).is_none());
        let lost: Vec<u32> = if good.is_none() { blocks.collect() } else { Vec::new() };
        let leaf = good.unwrap_or([Entry::damaged(owner.info.version); LEAF_ENTRIES]);
        owner.open_mut().leaves[number as usize].cached = self.cache.insert(chunk, number, Leaf::pack(&leaf));
        (!lost.is_empty()).then_some(Notice::Corrupt { chunk, blocks: lost })
    }

    /// True if a leaf was never changed. The chunk's record has the version of its blocks, so unmapping an unwritten
    /// range takes no slot.
    pub(crate) fn is_blank(&self, leaf: &LeafRef) -> bool {
        leaf.slot == 0 && (leaf.cached == NOT_CACHED || !self.cache.get(leaf.cached).is_dirty())
    }

    /// True when there is a leaf, in memory or on disk.
    pub(crate) fn has_leaf(&self, chunk: ChunkId, number: u32) -> bool {
        let reference = &self.chunks.get(chunk).expect("caller checked").open().leaves[number as usize];
        reference.slot != 0 || reference.cached != NOT_CACHED
    }

    /// Makes sure that a leaf exists in memory if it was never written to disk. The caller pins it.
    pub(crate) fn ensure_new_leaf(&mut self, chunk: ChunkId, number: u32) {
        let reference = &mut self.chunks.get_mut(chunk).expect("caller checked").open_mut().leaves[number as usize];
        if reference.slot == 0 && reference.cached == NOT_CACHED {
            reference.cached = self.cache.insert(chunk, number, Leaf::default());
        }
    }

    /// Lets the cache shrink back to its bound.
    pub(crate) fn trim_cache(&mut self) {
        for (chunk, number) in self.cache.evict() {
            self.chunks.get_mut(chunk).expect("cached leaves have a chunk").open_mut().leaves[number as usize].cached =
                NOT_CACHED;
        }
    }

    /// Closes a page of the chunk table and drops the leaves of its chunks, unless something refers to one of them.
    pub(crate) fn close_if_unused(&mut self, page: u32) {
        let members = || self.chunks.members(page).iter().map(|id| self.chunks.get(*id).expect("members exist").open());
        if members().any(|open| open.inflight > 0 || open.tail_entries > 0 || open.tail.spans().next().is_some()) {
            return;
        }
        let handles = members().flat_map(|open| &open.leaves).map(|leaf| leaf.cached);
        let handles: Vec<u32> = handles.filter(|handle| *handle != NOT_CACHED).collect();
        if handles.iter().all(|handle| self.cache.get(*handle).is_evictable()) {
            handles.into_iter().for_each(|handle| drop(self.cache.remove(handle)));
            self.chunks.close_page(page);
        }
    }

    /// Takes slots up to `slot_count` into use.
    pub(crate) fn grow(&mut self, slot_count: u64) {
        assert!(slot_count > self.slot_count, "a store never shrinks");
        self.slot_count = slot_count;
        self.live.grow(slot_count);
        self.space.grow(slot_count);
    }

    /// Marks a leaf as changed and returns its handle; none when it is not in memory. Edits need `merged_leaf`.
    pub(crate) fn dirty_leaf(&mut self, chunk: ChunkId, number: u32) -> Option<u32> {
        let owner = self.chunks.get(chunk)?;
        let reference = *owner.open().leaves.get(number as usize)?;
        let blank_version = owner.blank_version;
        if reference.cached == NOT_CACHED {
            return None;
        }
        if self.cache.mark_dirty(reference.cached) {
            self.dirty_leaf_count += 1;
            self.unplaced_leaves += u64::from(reference.slot == 0);
            self.chunks.mark_dirty(chunk);
            if reference.slot == 0 && blank_version > ChunkVersion(0) {
                // The leaf was blank, so its entries now take over the version of the last unmap.
                let mut leaf = self.cache.edit(reference.cached, LEAF_ENTRIES);
                for place in 0..LEAF_ENTRIES {
                    leaf.update(place, |_| Entry::unmapped(blank_version));
                }
            }
        }
        Some(reference.cached)
    }

    /// Sets the version of a blank leaf; returns false if it is not blank. All blank leaves of the chunk share that
    /// version, so a rebuild may be sent holes that are not new, which is harmless.
    fn stamp_if_blank(&mut self, chunk: ChunkId, number: u32, version: ChunkVersion) -> bool {
        let leaf = self.chunks.get(chunk).and_then(|owner| owner.open().leaves.get(number as usize));
        let is_blank = leaf.is_some_and(|leaf| self.is_blank(leaf));
        if is_blank && self.chunks.get(chunk).is_some_and(|owner| owner.blank_version < version) {
            self.chunks.mark_dirty(chunk).expect("looked up above").blank_version = version;
        }
        is_blank
    }

    /// Applies the records of a group whose header is `header`; `data` gives its data slots in order.
    ///
    /// # Errors
    /// Says what contradicts the state. While running that is a bug or a damaged index, and the store stops.
    pub(crate) fn apply(&mut self, header: &[u8], data: &mut dyn Iterator<Item = u64>) -> Result<(), &'static str> {
        for record in records(header) {
            let record = record?;
            if let Some(chunk) = record.chunk() {
                self.capture(chunk);
            }
            match record {
                Record::Write { chunk, first, stamp, checksums, is_deferred } => {
                    let mut checksums_left = checksums.iter();
                    let mut next = || {
                        let checksum = checksums_left.next()?;
                        Some(Entry::mapped(data.next()?, stamp.version, checksum))
                    };
                    // A salvage may replay a deferred write on a checkpoint from before the change of format.
                    if is_deferred && self.takes_deltas() {
                        self.add_deltas(chunk, first..first + checksums.len(), &mut next)?;
                    } else {
                        self.replace(chunk, first, checksums.len(), Content::Data(&mut next))?;
                    }
                    self.add_tail(&TailEntry::of(chunk, first, checksums.len(), (stamp.epoch, stamp.sequence)));
                }
                Record::Unmap { chunk, first, count, stamp } => {
                    self.replace(chunk, first, count, Content::Hole(stamp.version))?;
                    let entry = TailEntry::of(chunk, first, count, (stamp.epoch, stamp.sequence));
                    self.add_tail(&TailEntry { unmap: true, ..entry });
                }
                Record::GiveUp { chunk, block, stamp, checksum } => {
                    let is_here = self.give_up(chunk, block, stamp.version, checksum)?;
                    // With the preceding sequence, earlier writes are ignored and the lost one is accepted if it is
                    // resent.
                    let sequence = Sequence(stamp.sequence.0.saturating_sub(u64::from(!is_here)));
                    let entry = TailEntry::of(chunk, block, 1, (stamp.epoch, sequence));
                    self.add_tail(&TailEntry { given_up: !is_here, ..entry });
                }
                Record::Create { chunk, volume, layer, index, block_count, version, tag } => {
                    let tag = tag.to_vec();
                    let info = ChunkInfo { volume, layer, index, version, block_count, mapped_blocks: 0, tag };
                    if !self.chunks.create(chunk, info) {
                        return Err("a chunk is created twice");
                    }
                }
                Record::Delete { chunk } => self.delete(chunk)?,
                Record::SetVersion { chunk, version } => self.set_version(chunk, version)?,
                Record::SetTag { chunk, tag } => {
                    self.chunks.mark_dirty(chunk).ok_or("a tag for a chunk that does not exist")?.set_tag(tag);
                }
                Record::Fence { volume, epoch } => self.volumes.raise_fence(volume, epoch),
                Record::Settle { volume, epoch, sequence } => self.settle(volume, (epoch, sequence)),
                Record::Forget { volume } => self.volumes.forget(volume),
                Record::SetLabel { label } => self.label = label,
                Record::ForgetTail { chunk } => {
                    let owner = self.chunks.get_mut(chunk).ok_or("a tail of a chunk that does not exist")?;
                    owner.open_mut().tail = crate::tail::TailMap::default();
                    owner.open_mut().tail_entries = 0;
                    self.volumes.tail_drop_chunk(owner.info.volume, chunk);
                }
            }
        }
        Ok(())
    }

    /// Gives blocks `first..first + count` new entries and frees the slots of the old ones.
    fn replace(
        &mut self,
        chunk: ChunkId,
        first: u32,
        count: u32,
        mut content: Content<'_>,
    ) -> Result<(), &'static str> {
        let info = &self.chunks.get(chunk).ok_or("a write to a chunk that does not exist")?.info;
        let volume = info.volume;
        if first + count > info.block_count {
            return Err("a write beyond the end of its chunk");
        }
        let mut mapped_change = 0i64;
        let mut was_damaged = false;
        for (number, places) in segments(first, first + count) {
            if let Content::Hole(version) = content
                && self.stamp_if_blank(chunk, number, version)
            {
                continue;
            }
            let handle = self.merged_leaf(chunk, number)?;
            let mut leaf = self.cache.edit(handle, places.len());
            for place in places {
                let new = match &mut content {
                    Content::Hole(version) => Entry::unmapped(*version),
                    Content::Data(next) => next().ok_or("fewer data slots than checksums")?,
                };
                let old = leaf.update(place, |_| new);
                self.sums.toggle_entry(chunk, number, old);
                self.sums.toggle_entry(chunk, number, new);
                was_damaged |= old.is_damaged();
                if let Some(slot) = new.slot() {
                    if !self.live.set(slot) {
                        return Err("a data slot is used twice");
                    }
                    mapped_change += i64::from(!old.is_damaged());
                }
                if let Some(old) = old.slot() {
                    if !self.live.clear(old) {
                        return Err("an overwritten slot was not in use");
                    }
                    self.space.release(old);
                    mapped_change -= 1;
                } else if old.is_given_up() && new.slot().is_none() {
                    mapped_change -= 1;
                }
            }
        }
        self.count_mapped(chunk, mapped_change);
        if was_damaged {
            // A copied block may have no tail entry, or an older one than the entry that marks it as lost.
            self.volumes.tail_recovered(volume, chunk, first..first + count);
        }
        Ok(())
    }

    /// The leaves of a chunk map `change` more blocks, or its deltas have changed.
    pub(crate) fn count_mapped(&mut self, chunk: ChunkId, change: i64) {
        let owner = self.chunks.get_mut(chunk).expect("the caller looked it up");
        let in_leaves = (i64::from(owner.open().leaf_blocks) + change).clamp(0, owner.info.block_count.into()) as u32;
        owner.open_mut().leaf_blocks = in_leaves;
        let info = &mut owner.info;
        let before = info.mapped_blocks;
        info.mapped_blocks = in_leaves.max(self.deltas.count_of(chunk) as u32);
        self.mapped_blocks = (self.mapped_blocks + u64::from(info.mapped_blocks)).saturating_sub(u64::from(before));
    }

    /// Declares a block lost. If the block here has the given checksum, it is kept and this returns true. Other content
    /// is outdated, and is freed.
    fn give_up(
        &mut self,
        chunk: ChunkId,
        block: u32,
        version: ChunkVersion,
        checksum: u64,
    ) -> Result<bool, &'static str> {
        let owner = self.chunks.get(chunk).ok_or("a block declared lost in a chunk that does not exist")?;
        if block >= owner.info.block_count {
            return Err("a block declared lost beyond the end of its chunk");
        }
        let leaf = self.merged_leaf(chunk, block / LEAF_BLOCKS)?;
        let has_same_content = |old: Entry| old.slot().is_some() && old.checksum == checksum;
        let new = |old: Entry| {
            if has_same_content(old) { old.with_version(version) } else { Entry::given_up(version, checksum) }
        };
        let old = self.cache.edit(leaf, 1).update((block % LEAF_BLOCKS) as usize, new);
        match old.slot() {
            Some(_) if has_same_content(old) => return Ok(true),
            Some(slot) if self.live.clear(slot) => self.space.release(slot),
            Some(_) => return Err("a slot declared lost was not in use"),
            None if old.is_damaged() => {}
            // The block was mapped in the other replicas.
            None => self.count_mapped(chunk, 1),
        }
        self.sums.toggle_entry(chunk, block / LEAF_BLOCKS, old);
        Ok(false)
    }

    fn add_tail(&mut self, entry: &TailEntry) {
        if entry.sequence.0 == 0 {
            return;
        }
        let owner = self.chunks.get_mut(entry.chunk).expect("replace() checked it");
        let end = entry.first_block + entry.block_count;
        owner.open_mut().tail.cover(entry.first_block, end, (entry.epoch, entry.sequence));
        owner.open_mut().had_lost_tail_entry |= entry.given_up;
        if self.volumes.tail_add(owner.info.volume, entry) {
            owner.open_mut().tail_entries += 1;
        }
    }

    /// Drops tail entries up to `mark`.
    pub(crate) fn settle(&mut self, volume: VolumeId, mark: crate::tail::Mark) {
        for gone in self.volumes.settle(volume, mark) {
            if let Some(owner) = self.chunks.get_mut(gone.chunk) {
                owner.open_mut().tail.uncover(gone.first_block, gone.first_block + gone.block_count, mark);
                owner.open_mut().tail_entries -= 1;
            }
        }
    }

    /// Restores one tail entry of a checkpoint.
    pub(crate) fn restore_tail(&mut self, entry: &TailEntry) -> Result<(), &'static str> {
        let owner = self.chunks.get_mut(entry.chunk).ok_or("a tail entry of a chunk that does not exist")?;
        let end = entry.first_block.checked_add(entry.block_count).ok_or("a tail entry out of range")?;
        if end > owner.info.block_count {
            return Err("a tail entry out of range");
        }
        owner.open_mut().tail.cover(entry.first_block, end, (entry.epoch, entry.sequence));
        owner.open_mut().had_lost_tail_entry |= entry.given_up;
        if self.volumes.tail_add(owner.info.volume, entry) {
            owner.open_mut().tail_entries += 1;
        }
        Ok(())
    }

    fn delete(&mut self, chunk: ChunkId) -> Result<(), &'static str> {
        let owner = self.chunks.remove(chunk).ok_or("a delete of a chunk that does not exist")?;
        self.mapped_blocks = self.mapped_blocks.saturating_sub(u64::from(owner.info.mapped_blocks));
        if owner.open().tail_entries > 0 {
            self.volumes.tail_drop_chunk(owner.info.volume, chunk);
        }
        for (number, reference) in (0..).zip(&owner.open().leaves) {
            if reference.cached == NOT_CACHED {
                if reference.slot != 0 {
                    return Err("a delete with a leaf that is not loaded");
                }
                continue;
            }
            let cached = self.cache.remove(reference.cached);
            if cached.is_dirty() {
                self.dirty_leaf_count -= 1;
                self.unplaced_leaves -= u64::from(reference.slot == 0);
            }
            if self.sums.is_active() {
                self.sums.toggle_leaf(chunk, number, reference);
                for place in 0..LEAF_ENTRIES {
                    self.sums.toggle_entry(chunk, number, cached.leaf.get(place));
                }
            }
            for slot in cached.leaf.slots() {
                if !self.live.clear(slot) {
                    return Err("a deleted slot was not in use");
                }
                self.space.release(slot);
            }
            if reference.slot != 0 {
                self.replay_leaves += 1;
                if !self.live.clear(reference.slot) {
                    return Err("a deleted leaf was not in use");
                }
                self.space.release(reference.slot);
            }
        }
        self.chunks.vacate(chunk, owner);
        self.drop_deltas(chunk)?;
        self.sums.forget(chunk);
        Ok(())
    }

    /// Sets the version of a chunk and of its unsettled blocks. They count as written in the new version, so that a
    /// server that lost them gets them from its rebuild.
    fn set_version(&mut self, chunk: ChunkId, version: ChunkVersion) -> Result<(), &'static str> {
        let owner = self.chunks.mark_dirty(chunk).ok_or("a version for a chunk that does not exist")?;
        owner.info.version = version;
        let spans: Vec<(u32, u32)> = owner.open().tail.spans().map(|(first, end, _)| (first, end)).collect();
        for (number, places) in spans.into_iter().flat_map(|(first, end)| segments(first, end)) {
            if self.stamp_if_blank(chunk, number, version) {
                continue;
            }
            let handle = self.merged_leaf(chunk, number)?;
            let mut leaf = self.cache.edit(handle, places.len());
            for place in places {
                leaf.update(place, |entry| entry.with_version(version));
            }
        }
        Ok(())
    }

    /// Slots that hold data or will after the next checkpoint.
    pub(crate) fn occupied(&self) -> u64 {
        self.live.ones() + self.unplaced_leaves + self.chunks.page_count() + self.deltas.logs.slot_count()
    }
}

/// The new content of a range of blocks.
enum Content<'a> {
    /// The blocks are unmapped at this version.
    Hole(ChunkVersion),
    /// Data: the entry of each block in order, none when there are too few.
    Data(&'a mut dyn FnMut() -> Option<Entry>),
}
