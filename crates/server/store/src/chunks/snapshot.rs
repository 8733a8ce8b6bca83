//! The chunk table as a checkpoint writes it, while the chunks go on changing.
//!
//! A chunk that was dirty at the snapshot is *frozen* until the checkpoint has captured it. A chunk that changes after
//! the snapshot keeps what its record said before. A deleted one stays in its page until all pages are serialized.
//! Only a checkpoint changes leaf pointers, so those need no copy.

use super::{Chunk, ChunkInfo, ChunkTable, LeafRef, NO_HOME, PAGE_ROOM, begin_page, put_record};
use cairn_stdx::planted;
use cairn_types::{ChunkId, ChunkVersion};
use std::collections::BTreeMap;

/// The time between two snapshots. Two values are enough, because a checkpoint captures all chunks before the next.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Interval(bool);

/// The values of a dirty chunk's record before its first change in the current interval.
#[derive(Default)]
pub(super) struct Unchanged {
    version: ChunkVersion,
    blank_version: ChunkVersion,
    mapped_blocks: u32,
    /// None while the tag is the same.
    tag: Option<Vec<u8>>,
}

pub(super) struct TableSnapshot {
    /// It may also list chunks that were captured or deleted since.
    frozen: std::vec::IntoIter<ChunkId>,
    deleted: BTreeMap<ChunkId, Box<Chunk>>,
}

impl TableSnapshot {
    pub(super) fn deleted_count(&self) -> usize {
        self.deleted.len()
    }

    pub(super) fn has_deleted(&self, chunks: &[ChunkId]) -> bool {
        chunks.iter().any(|id| self.deleted.contains_key(id))
    }
}

impl Chunk {
    /// Replaces the tag of a chunk that is marked as dirty.
    pub(crate) fn set_tag(&mut self, tag: &[u8]) {
        let old = std::mem::replace(&mut self.info.tag, tag.to_vec());
        self.open_mut().unchanged.tag.get_or_insert(old);
    }
}

impl ChunkTable {
    /// Call this before a change of the chunk's record.
    pub(crate) fn mark_dirty(&mut self, id: ChunkId) -> Option<&mut Chunk> {
        let chunk = self.map.get_mut(&id)?;
        if chunk.changed_in != Some(self.interval) {
            assert!(chunk.changed_in.is_none(), "{id} is changed before the checkpoint has captured it");
            chunk.changed_in = Some(self.interval);
            chunk.open_mut().unchanged = Unchanged {
                version: chunk.info.version,
                blank_version: chunk.blank_version,
                mapped_blocks: chunk.open().leaf_blocks,
                tag: None,
            };
            self.dirty_chunks.push(id);
        }
        Some(chunk)
    }

    /// Takes the record of a removed chunk out of its page, as soon as no checkpoint needs it there.
    pub(crate) fn vacate(&mut self, id: ChunkId, chunk: Box<Chunk>) {
        match &mut self.snapshot {
            Some(snapshot) if chunk.home != NO_HOME && !planted!("store_snapshot_lacks_deleted_chunk") => {
                assert!(snapshot.deleted.insert(id, chunk).is_none(), "{id} is in the snapshot twice");
            }
            _ => self.leave_home(id, chunk.home, chunk.home_bytes.into()),
        }
    }

    /// Freezes all dirty chunks.
    pub(crate) fn begin_snapshot(&mut self) {
        assert!(self.snapshot.is_none(), "one snapshot is written at a time");
        self.interval = Interval(!self.interval.0);
        let frozen = std::mem::take(&mut self.dirty_chunks).into_iter();
        self.snapshot = Some(TableSnapshot { frozen, deleted: BTreeMap::new() });
    }

    /// The next chunk that may still be frozen.
    pub(crate) fn next_frozen(&mut self) -> Option<ChunkId> {
        self.snapshot.as_mut()?.frozen.next()
    }

    /// The chunk, if the running checkpoint has yet to capture it.
    pub(crate) fn get_frozen(&mut self, id: ChunkId) -> Option<&mut Chunk> {
        self.snapshot.as_ref()?;
        let chunk = self.map.get_mut(&id)?;
        chunk.changed_in.is_some_and(|interval| interval != self.interval).then_some(chunk)
    }

    /// The leaves of a frozen chunk have their slots, so the size of its record is known.
    pub(crate) fn mark_captured(&mut self, id: ChunkId) {
        self.get_frozen(id).expect("a chunk is captured once").changed_in = None;
        self.place(id);
    }

    /// The pointer to a leaf of the snapshot.
    pub(crate) fn snapshot_leaf(&mut self, id: ChunkId, number: u32) -> &mut LeafRef {
        let deleted = self.snapshot.as_mut().and_then(|snapshot| snapshot.deleted.get_mut(&id));
        let chunk = deleted.or_else(|| self.map.get_mut(&id)).expect("the snapshot keeps its chunks");
        &mut chunk.open_mut().leaves[number as usize]
    }

    /// Drops the empty pages at the end, once all chunks are captured.
    pub(crate) fn trim_pages(&mut self) {
        let before = self.pages.len();
        while self.pages.last().is_some_and(|page| page.members.is_empty()) {
            self.pages.pop();
            self.room.remove(&(PAGE_ROOM, self.pages.len() as u32));
            self.dirty_pages.remove(&(self.pages.len() as u32));
        }
        if self.pages.len() < before {
            self.clock.retain(|page| (*page as usize) < self.pages.len());
        }
    }

    /// Puts the next changed page of the snapshot into `out`, and returns its number. None ends the snapshot.
    pub(crate) fn next_snapshot_page(&mut self, out: &mut [u8]) -> Option<usize> {
        let snapshot = self.snapshot.as_ref()?;
        let Some(number) = self.dirty_pages.pop_first() else {
            for (id, chunk) in self.snapshot.take()?.deleted {
                self.vacate(id, chunk);
            }
            return None;
        };
        self.in_checkpoint.push(number);
        let page = &mut self.pages[number as usize];
        page.in_checkpoint = true;
        out.fill(0);
        let mut put = begin_page(out, page.members.len());
        for id in &page.members {
            let chunk = snapshot.deleted.get(id).unwrap_or_else(|| &self.map[id]);
            let leaves = &chunk.open().leaves[..chunk.pointer_count()];
            assert!(chunk.changed_in.is_none_or(|interval| interval == self.interval), "{id} was not captured");
            if chunk.changed_in.is_none() || planted!("store_snapshot_has_later_record") {
                let info = ChunkInfo { mapped_blocks: chunk.open().leaf_blocks, ..chunk.info.clone() };
                put_record(&mut put, *id, &info, chunk.blank_version, leaves);
                continue;
            }
            let Unchanged { version, blank_version, mapped_blocks, ref tag } = chunk.open().unchanged;
            let tag = tag.as_ref().unwrap_or(&chunk.info.tag).clone();
            put_record(&mut put, *id, &ChunkInfo { version, mapped_blocks, tag, ..chunk.info }, blank_version, leaves);
        }
        Some(number as usize)
    }
}
