//! The chunk table: every chunk in memory, packed into the pages of the chunk tree by checkpoints.
//!
//! A page starts with the count of its records. A record holds what the chunk is, its tag, and a pointer to each leaf
//! of its index up to the last one in use. Small chunks share a page; a chunk that outgrows its page moves to another.
//!
//! A page is *open* while the leaf pointers of its chunks are in memory. Only the chunks of an open page can be read or
//! changed, and only an open page is written. See `paging`.

mod snapshot;

use crate::layout::bytes::{Put, Take};
use crate::layout::{CHUNK_BLOCKS_MAX, LEAF_BLOCKS, SLOT, TAG_BYTES_MAX, VERSION_MAX};
use crate::tail::TailMap;
use cairn_stdx::{FixedMap, planted};
use cairn_types::{ChunkId, ChunkVersion, LayerId, VolumeId};
use snapshot::{Interval, TableSnapshot, Unchanged};
use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound;

const RECORD_BYTES: usize = 52;
const POINTER_BYTES: usize = 13;
const PAGE_HEADER_BYTES: usize = 8;
const PAGE_ROOM: u32 = (SLOT - PAGE_HEADER_BYTES) as u32;
/// No leaf in memory.
pub(crate) const NOT_CACHED: u32 = u32::MAX;
const NO_HOME: u32 = u32::MAX;
/// Memory of a chunk of 64 MiB with three replicas while its page is closed; `tests/memory` counts it.
pub const IDLE_CHUNK_BYTES: u64 = 300;
/// Memory that such a chunk takes in addition while its page is open.
pub const OPEN_CHUNK_BYTES: u64 = 1664;
const _: () = assert!(
    RECORD_BYTES + TAG_BYTES_MAX + POINTER_BYTES * (CHUNK_BLOCKS_MAX / LEAF_BLOCKS) as usize <= PAGE_ROOM as usize,
    "the largest record fits one page"
);

/// The persistent metadata of a chunk. It is enough to recover the cluster's metadata (I21).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChunkInfo {
    pub volume: VolumeId,
    pub layer: LayerId,
    /// Its place in the layer, in chunks.
    pub index: u64,
    /// Version of the chunk as last set.
    pub version: ChunkVersion,
    pub block_count: u32,
    /// Blocks that hold data. After a leaf of the index was lost this is an estimate. While the chunk has deltas
    /// it is a lower bound, but not zero.
    pub mapped_blocks: u32,
    /// Opaque fragment of the map, kept for rebuilding it.
    pub tag: Vec<u8>,
}

/// Where a leaf is: on disk, in memory, both, or nowhere yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeafRef {
    /// Zero: never written to disk.
    pub slot: u64,
    pub checksum: u64,
    /// Handle in the cache, or [`NOT_CACHED`].
    pub cached: u32,
}

pub(crate) struct Chunk {
    pub info: ChunkInfo,
    /// Version of every block in a leaf that was never changed: that of the last unmap there, zero without one.
    pub blank_version: ChunkVersion,
    open: Option<Box<OpenChunk>>,
    /// None if its record is unchanged since the last checkpoint.
    changed_in: Option<Interval>,
    home: u32,
    home_bytes: u16,
}

/// What a chunk has in memory only while its page is open.
pub(crate) struct OpenChunk {
    pub leaves: Box<[LeafRef]>,
    /// Blocks that its leaves map. The record has this count, so a delta does not change the record.
    pub leaf_blocks: u32,
    pub tail: TailMap,
    /// Entries of this chunk in the tail of its volume.
    pub tail_entries: u32,
    /// Changes queued or in flight that touch this chunk.
    pub inflight: u32,
    /// An exclusive change (a deletion or a new version) is queued or in flight.
    pub exclusive: bool,
    /// Its tail may name a lost block, which a deferred write cannot see in the leaf.
    pub had_lost_tail_entry: bool,
    unchanged: Unchanged,
}

impl OpenChunk {
    fn blank(block_count: u32) -> Box<Self> {
        let leaf = LeafRef { slot: 0, checksum: 0, cached: NOT_CACHED };
        let leaves = vec![leaf; block_count.div_ceil(LEAF_BLOCKS) as usize].into();
        let unchanged = Unchanged::default();
        Box::new(Self {
            leaves,
            leaf_blocks: 0,
            tail: TailMap::default(),
            tail_entries: 0,
            inflight: 0,
            exclusive: false,
            had_lost_tail_entry: false,
            unchanged,
        })
    }
}

impl Chunk {
    pub(crate) fn if_open(&self) -> Option<&OpenChunk> {
        self.open.as_deref()
    }

    pub(crate) fn open(&self) -> &OpenChunk {
        self.open.as_deref().expect("a page is opened before its chunks are used")
    }

    pub(crate) fn open_mut(&mut self) -> &mut OpenChunk {
        self.open.as_deref_mut().expect("a page is opened before its chunks are changed")
    }

    fn record_bytes(&self) -> u32 {
        (RECORD_BYTES + self.info.tag.len() + POINTER_BYTES * self.pointer_count()) as u32
    }

    fn pointer_count(&self) -> usize {
        self.open().leaves.iter().rposition(|leaf| leaf.slot != 0).map_or(0, |last| last + 1)
    }
}

#[derive(Default)]
struct HomePage {
    /// No `Vec`, because few pages change, and each of them stays in memory.
    members: Box<[ChunkId]>,
    bytes: u32,
    /// The page is in [`ChunkTable::clock`].
    is_listed: bool,
    recently_used: bool,
    /// The running checkpoint writes it: its slot cannot be read yet.
    in_checkpoint: bool,
}

#[derive(Default)]
pub(crate) struct ChunkTable {
    /// Boxed, because half of a hash table may be vacant.
    map: FixedMap<ChunkId, Box<Chunk>>,
    by_volume: BTreeSet<(VolumeId, ChunkId)>,
    pages: Vec<HomePage>,
    /// Free bytes of each open page, for best fit.
    room: BTreeSet<(u32, u32)>,
    dirty_chunks: Vec<ChunkId>,
    dirty_pages: BTreeSet<u32>,
    /// Open pages, in the order in which they are considered for closing.
    clock: VecDeque<u32>,
    /// The pages that the running checkpoint writes.
    in_checkpoint: Vec<u32>,
    open_count: u64,
    interval: Interval,
    snapshot: Option<TableSnapshot>,
}

impl ChunkTable {
    pub(crate) fn get(&self, chunk: ChunkId) -> Option<&Chunk> {
        self.map.get(&chunk).map(Box::as_ref)
    }

    pub(crate) fn get_mut(&mut self, chunk: ChunkId) -> Option<&mut Chunk> {
        self.map.get_mut(&chunk).map(Box::as_mut)
    }

    pub(crate) fn len(&self) -> u64 {
        self.map.len() as u64
    }

    pub(crate) fn page_count(&self) -> u64 {
        self.pages.len() as u64
    }

    /// Most pages that the next snapshot would write now.
    pub(crate) fn dirty_cost(&self) -> u64 {
        let vacated = self.snapshot.as_ref().map_or(self.dirty_pages.len(), TableSnapshot::deleted_count);
        (2 * self.dirty_chunks.len() + vacated) as u64
    }

    /// Chunks in the order of their volumes.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (ChunkId, &Chunk)> + '_ {
        self.by_volume.iter().map(|(_, chunk)| (*chunk, &*self.map[chunk]))
    }

    /// The first chunk at or after this place in the order of [`iter`](Self::iter).
    pub(crate) fn first_from(&self, from: Bound<(VolumeId, ChunkId)>) -> Option<(VolumeId, ChunkId)> {
        self.by_volume.range((from, Bound::Unbounded)).next().copied()
    }

    pub(crate) fn of_volume(&self, volume: VolumeId) -> impl Iterator<Item = ChunkId> + '_ {
        self.by_volume.range((volume, ChunkId(0))..=(volume, ChunkId(u64::MAX))).map(|(_, chunk)| *chunk)
    }

    /// Adds a chunk; false when it exists.
    #[must_use]
    pub(crate) fn create(&mut self, id: ChunkId, info: ChunkInfo) -> bool {
        if self.map.contains_key(&id) {
            return false;
        }
        self.by_volume.insert((info.volume, id));
        let open = Some(OpenChunk::blank(info.block_count));
        let chunk =
            Chunk { info, blank_version: ChunkVersion(0), open, changed_in: None, home: NO_HOME, home_bytes: 0 };
        self.map.insert(id, Box::new(chunk));
        self.open_count += 1;
        self.mark_dirty(id);
        true
    }

    /// Takes a chunk out. The caller passes it on to [`vacate`](Self::vacate).
    pub(crate) fn remove(&mut self, id: ChunkId) -> Option<Box<Chunk>> {
        let chunk = self.map.remove(&id)?;
        assert!(chunk.open.is_some(), "{id} is deleted from a closed page");
        self.open_count -= 1;
        self.by_volume.remove(&(chunk.info.volume, id));
        Some(chunk)
    }

    fn leave_home(&mut self, id: ChunkId, home: u32, bytes: u32) {
        if home == NO_HOME {
            return;
        }
        let page = &mut self.pages[home as usize];
        self.room.remove(&(PAGE_ROOM - page.bytes, home));
        page.members = page.members.iter().copied().filter(|member| *member != id).collect();
        page.bytes -= bytes;
        self.room.insert((PAGE_ROOM - page.bytes, home));
        self.dirty_pages.insert(home);
    }

    fn enter_home(&mut self, id: ChunkId, bytes: u32) -> u32 {
        let home = match self.room.range((bytes, 0)..).next() {
            Some((_, home)) => *home,
            None => {
                self.pages.push(HomePage::default());
                self.pages.len() as u32 - 1
            }
        };
        self.join_home(id, home, bytes);
        home
    }

    fn join_home(&mut self, id: ChunkId, home: u32, bytes: u32) {
        let page = &mut self.pages[home as usize];
        self.room.remove(&(PAGE_ROOM - page.bytes, home));
        page.members = page.members.iter().copied().chain([id]).collect();
        page.bytes += bytes;
        self.room.insert((PAGE_ROOM - page.bytes, home));
        self.dirty_pages.insert(home);
        self.list(home);
    }

    /// Makes room for the record of a chunk as it is now, in its page or in another.
    fn place(&mut self, id: ChunkId) {
        let chunk = &self.map[&id];
        let bytes = chunk.record_bytes();
        let old_bytes = u32::from(chunk.home_bytes);
        let mut home = chunk.home;
        if home == NO_HOME || self.pages[home as usize].bytes - old_bytes + bytes > PAGE_ROOM {
            self.leave_home(id, home, old_bytes);
            home = self.enter_home(id, bytes);
        } else {
            if bytes != old_bytes {
                let page = &mut self.pages[home as usize];
                self.room.remove(&(PAGE_ROOM - page.bytes, home));
                page.bytes = page.bytes - old_bytes + bytes;
                self.room.insert((PAGE_ROOM - page.bytes, home));
            }
            self.dirty_pages.insert(home);
        }
        let chunk = self.map.get_mut(&id).expect("looked up above");
        chunk.home = home;
        chunk.home_bytes = bytes as u16;
    }

    /// The pages of the last snapshot can be read from their slots.
    pub(crate) fn written(&mut self) {
        std::mem::take(&mut self.in_checkpoint)
            .iter()
            .for_each(|page| self.pages[*page as usize].in_checkpoint = false);
    }

    /// Chunks whose page is open, or that have none yet.
    pub(crate) fn open_count(&self) -> u64 {
        self.open_count
    }

    /// Chunks changed since the last snapshot.
    pub(crate) fn dirty_count(&self) -> u64 {
        self.dirty_chunks.len() as u64
    }

    /// Notes that a chunk is wanted. Returns its page if that has to be opened first.
    pub(crate) fn want(&mut self, id: ChunkId) -> Option<u32> {
        let chunk = self.map.get(&id)?;
        self.pages.get_mut(chunk.home as usize)?.recently_used = true;
        chunk.open.is_none().then_some(chunk.home)
    }

    pub(crate) fn members(&self, page: u32) -> &[ChunkId] {
        &self.pages[page as usize].members
    }

    fn list(&mut self, page: u32) {
        if !std::mem::replace(&mut self.pages[page as usize].is_listed, true) {
            self.clock.push_back(page);
        }
    }

    /// Advances the clock hand by one open page. Returns the page if it is clean and was not used since the last visit.
    pub(crate) fn next_unused(&mut self) -> Option<u32> {
        let number = self.clock.pop_front()?;
        let page = &mut self.pages[number as usize];
        if self.snapshot.as_ref().is_some_and(|snapshot| snapshot.has_deleted(&page.members)) {
            self.clock.push_back(number);
            return None;
        }
        // An empty page stays open, for the next new chunks.
        if page.members.first().is_none_or(|first| self.map[first].open.is_none()) {
            page.is_listed = false;
            return None;
        }
        self.clock.push_back(number);
        let is_busy = std::mem::take(&mut page.recently_used)
            || page.in_checkpoint
            || self.dirty_pages.contains(&number)
            || (page.members.iter().any(|id| self.map[id].changed_in.is_some())
                && !planted!("store_closes_changed_page"));
        (!is_busy).then_some(number)
    }

    /// Forgets the leaf pointers of a page. The caller has made sure that nothing refers to them.
    pub(crate) fn close_page(&mut self, number: u32) {
        let page = &mut self.pages[number as usize];
        if page.members.is_empty() {
            return;
        }
        for id in &page.members {
            let open = self.map.get_mut(id).and_then(|chunk| chunk.open.take()).expect("a page is closed once");
            assert!(open.inflight == 0 && open.tail_entries == 0, "{id} is closed while in use");
        }
        self.open_count -= page.members.len() as u64;
        self.room.remove(&(PAGE_ROOM - page.bytes, number));
        if self.clock.pop_back_if(|last| *last == number).is_some() {
            page.is_listed = false;
        }
    }

    /// Takes the leaf pointers of a closed page from its bytes, whose checksum the caller has verified.
    pub(crate) fn open_page(&mut self, number: u32, bytes: &[u8], slot_count: u64) -> Result<(), &'static str> {
        let records = parse_page(bytes, slot_count)?;
        let page = &self.pages[number as usize];
        if !records.iter().map(|record| record.id).eq(page.members.iter().copied()) {
            return Err("a page lists other chunks than before");
        }
        self.room.insert((PAGE_ROOM - page.bytes, number));
        for Parsed { id, open, .. } in records {
            let chunk = self.map.get_mut(&id).expect("members exist");
            assert!(chunk.open.replace(open).is_none(), "a page is opened once");
            self.open_count += 1;
        }
        self.list(number);
        Ok(())
    }

    /// Installs page `number` read from disk. Pages come in order, absent ones as empty bytes.
    pub(crate) fn load_page(&mut self, number: u64, bytes: &[u8], slot_count: u64) -> Result<(), &'static str> {
        assert_eq!(number, self.pages.len() as u64, "pages are loaded in order");
        self.pages.push(HomePage::default());
        self.room.insert((PAGE_ROOM, number as u32));
        let home = number as u32;
        for Parsed { id, info, blank_version, open } in parse_page(bytes, slot_count)? {
            if self.map.contains_key(&id) {
                return Err("chunk listed twice");
            }
            let mut chunk = Chunk { info, blank_version, open: Some(open), changed_in: None, home, home_bytes: 0 };
            let bytes = chunk.record_bytes();
            if self.pages[home as usize].bytes + bytes > PAGE_ROOM {
                return Err("chunk record out of range");
            }
            chunk.home_bytes = bytes as u16;
            self.by_volume.insert((chunk.info.volume, id));
            self.map.insert(id, Box::new(chunk));
            self.open_count += 1;
            self.join_home(id, home, bytes);
        }
        self.dirty_pages.clear();
        Ok(())
    }

    /// All pages are loaded.
    pub(crate) fn loaded(&mut self) {
        self.pages.shrink_to_fit();
    }
}

/// Writes the header of a page of `count` records, and returns the place of the first.
pub(crate) fn begin_page(bytes: &mut [u8], count: usize) -> Put<'_> {
    let mut put = Put::new(bytes);
    put.u16(count as u16);
    put.skip(PAGE_HEADER_BYTES - 2);
    put
}

pub(crate) fn put_record(
    put: &mut Put<'_>,
    id: ChunkId,
    info: &ChunkInfo,
    blank_version: ChunkVersion,
    leaves: &[LeafRef],
) {
    for word in [id.0, info.volume.0, info.layer.0, info.index] {
        put.u64(word);
    }
    put.u32(info.version.0 as u32);
    put.u32(info.block_count);
    put.u32(info.mapped_blocks);
    put.u16(info.tag.len() as u16);
    put.u16(leaves.len() as u16);
    put.u32(blank_version.0 as u32);
    put.bytes(&info.tag);
    for leaf in leaves {
        put.u40(leaf.slot);
        put.u64(leaf.checksum);
    }
}

struct Parsed {
    id: ChunkId,
    info: ChunkInfo,
    blank_version: ChunkVersion,
    open: Box<OpenChunk>,
}

fn parse_page(bytes: &[u8], slot_count: u64) -> Result<Vec<Parsed>, &'static str> {
    if bytes.is_empty() {
        return Ok(Vec::new());
    }
    let mut take = Take::new(bytes);
    let count = take.u16().ok_or("empty page")?;
    take.bytes(PAGE_HEADER_BYTES - 2).ok_or("page header")?;
    (0..count).map(|_| parse_record(&mut take, slot_count).ok_or("chunk record out of range")).collect()
}

fn parse_record(take: &mut Take<'_>, slot_count: u64) -> Option<Parsed> {
    let id = ChunkId(take.u64()?);
    let volume = VolumeId(take.u64()?);
    let layer = LayerId(take.u64()?);
    let index = take.u64()?;
    let version = ChunkVersion(u64::from(take.u32()?));
    let block_count = take.u32()?;
    let mapped_blocks = take.u32()?;
    let tag_len = usize::from(take.u16()?);
    let pointers = usize::from(take.u16()?);
    let blank_version = ChunkVersion(u64::from(take.u32()?));
    if version.max(blank_version).0 > VERSION_MAX
        || block_count == 0
        || block_count > CHUNK_BLOCKS_MAX
        || tag_len > TAG_BYTES_MAX
    {
        return None;
    }
    let tag = take.bytes(tag_len)?.to_vec();
    let info = ChunkInfo { volume, layer, index, version, block_count, mapped_blocks, tag };
    let mut open = OpenChunk::blank(block_count);
    open.leaf_blocks = mapped_blocks;
    for leaf in 0..pointers {
        let slot = take.u40()?;
        let checksum = take.u64()?;
        let leaf = open.leaves.get_mut(leaf)?;
        if slot >= slot_count {
            return None;
        }
        leaf.slot = slot;
        leaf.checksum = checksum;
    }
    Some(Parsed { id, info, blank_version, open })
}
