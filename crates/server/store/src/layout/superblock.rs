//! The superblock: the store's identity, and the root of one checkpoint.

use super::bytes::{Put, Take};
use super::{FORMAT_DELTAS, FORMAT_VERSION, FORMAT_VERSIONS_READ, Pointer, Run, SLOT, SLOTS_MAX, SLOTS_MIN};
use cairn_stdx::checksum::crc64;
use cairn_types::ClusterId;

const MAGIC: [u8; 8] = *b"CAIRNCS1";
/// Counters of groups, sessions and generations stay below this; a higher one is forged.
pub(crate) const COUNT_MAX: u64 = 1 << 60;
/// Bytes the owner of a store keeps in it; see [`crate::StoreRequest::SetLabel`].
pub const LABEL_BYTES: usize = 32;
/// Metadata trees of every format, in the order of their roots: bitmap, chunks, volumes, tails.
pub(crate) const TREES: usize = 4;

/// Where the chain of groups continues after a given group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct ChainPosition {
    /// Number of the group before.
    pub group: u64,
    /// Session that wrote it.
    pub session: u64,
    /// Checksum of its header: the next header repeats it.
    pub header_checksum: u64,
    /// The next header is the first slot of this run.
    pub current: Run,
    /// Reserved: used when `current` is full.
    pub after: Run,
}

/// Places searched for headers of later groups, and how far behind the reserved runs they may lie.
const LATER_HEADERS_MAX: usize = 2048;
const LATER_HEADERS_SPAN: usize = 1 << 20;

impl ChainPosition {
    /// The reserved slots, except that of the next header.
    pub(crate) fn reserved(&self) -> impl Iterator<Item = u64> + use<> {
        (self.current.start + 1..self.current.end).chain(self.after.start..self.after.end)
    }

    /// The slots that may hold later headers if the next one is unreadable: the reserved runs and, on a fragmented
    /// disk, the free slots after them.
    pub(crate) fn later_headers(&self, slot_count: u64, is_free: impl Fn(u64) -> bool) -> Vec<u64> {
        let from = if self.after.is_empty() { self.current.end } else { self.after.end };
        let behind = (from..slot_count).chain(0..from).take(LATER_HEADERS_SPAN).filter(|slot| is_free(*slot));
        self.reserved().chain(behind).take(LATER_HEADERS_MAX).collect()
    }
}

/// Root of one metadata tree.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct TreeRoot {
    pub pages: u64,
    pub top: Pointer,
}

impl TreeRoot {
    pub(crate) fn encode(self, put: &mut Put<'_>) {
        put.u64(self.pages);
        put.u64(self.top.slot);
        put.u64(self.top.checksum);
    }

    pub(crate) fn decode(take: &mut Take<'_>) -> Option<Self> {
        Some(Self { pages: take.u64()?, top: Pointer { slot: take.u64()?, checksum: take.u64()?, mirror: 0 } })
    }

    pub(crate) fn is_valid(self, slot_count: u64) -> bool {
        self.pages <= slot_count && self.top.slot < slot_count && self.top.mirror < slot_count
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Superblock {
    pub version: u16,
    pub cluster: ClusterId,
    pub store_uuid: [u8; 16],
    pub slot_count: u64,
    pub generation: u64,
    pub chain: ChainPosition,
    pub trees: [TreeRoot; TREES],
    pub label: [u8; LABEL_BYTES],
    pub patches: TreeRoot,
    pub delta_directory: TreeRoot,
}

/// Why a slot is no superblock.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SuperblockError {
    /// The first eight bytes are something else.
    #[error("no Cairn store begins here")]
    Magic,
    #[error("checksum mismatch: torn write or corruption")]
    Checksum,
    /// Written by a newer program.
    #[error("format version {found}, this program reads up to {FORMAT_VERSION}")]
    Version { found: u16 },
    /// Checksum good, content impossible.
    #[error("field {field} is out of range")]
    Field { field: &'static str },
}

impl Superblock {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut slot = vec![0u8; SLOT];
        let mut put = Put::new(&mut slot);
        put.bytes(&MAGIC);
        put.u64(0);
        put.u16(self.version);
        put.skip(6);
        put.bytes(&self.cluster.0);
        put.bytes(&self.store_uuid);
        put.u64(self.slot_count);
        put.u64(self.generation);
        let chain = &self.chain;
        for word in [chain.group, chain.session, chain.header_checksum, chain.current.start, chain.current.end] {
            put.u64(word);
        }
        put.u64(chain.after.start);
        put.u64(chain.after.end);
        for tree in &self.trees {
            tree.encode(&mut put);
        }
        put.bytes(&self.label);
        let has_new_trees = self.patches.pages > 0 || self.delta_directory.pages > 0;
        assert!(self.version >= FORMAT_DELTAS || !has_new_trees, "format 1 has no patches and no deltas");
        self.patches.encode(&mut put);
        self.delta_directory.encode(&mut put);
        put.u64(self.patches.top.mirror);
        put.u64(self.delta_directory.top.mirror);
        let checksum = crc64(&slot[16..]);
        slot[8..16].copy_from_slice(&checksum.to_le_bytes());
        slot
    }

    pub(crate) fn decode(slot: &[u8]) -> Result<Self, SuperblockError> {
        let short = SuperblockError::Field { field: "length" };
        let mut take = Take::new(slot);
        if take.array() != Some(MAGIC) {
            return Err(SuperblockError::Magic);
        }
        if slot.len() != SLOT || take.u64() != Some(crc64(&slot[16..])) {
            return Err(SuperblockError::Checksum);
        }
        let version = take.u16().ok_or(short.clone())?;
        if !FORMAT_VERSIONS_READ.contains(&version) {
            return Err(SuperblockError::Version { found: version });
        }
        Self::decode_body(&mut take, version).ok_or(short)?
    }

    fn decode_body(take: &mut Take<'_>, version: u16) -> Option<Result<Self, SuperblockError>> {
        take.bytes(6)?;
        let cluster = ClusterId(take.array()?);
        let store_uuid = take.array()?;
        let slot_count = take.u64()?;
        let generation = take.u64()?;
        let group = take.u64()?;
        let session = take.u64()?;
        let header_checksum = take.u64()?;
        let current = Run { start: take.u64()?, end: take.u64()? };
        let after = Run { start: take.u64()?, end: take.u64()? };
        let mut trees = [TreeRoot::default(); TREES];
        for tree in &mut trees {
            *tree = TreeRoot::decode(take)?;
        }
        let label = take.array()?;
        let mut patches = TreeRoot::decode(take)?;
        let mut delta_directory = TreeRoot::decode(take)?;
        patches.top.mirror = take.u64()?;
        delta_directory.top.mirror = take.u64()?;
        let field = |field| Some(Err(SuperblockError::Field { field }));
        if !(SLOTS_MIN..=SLOTS_MAX).contains(&slot_count) {
            return field("slot_count");
        }
        if [group, session, generation].iter().any(|count| *count > COUNT_MAX) {
            return field("counters");
        }
        if !current.is_valid(slot_count) || current.is_empty() || !after.is_valid(slot_count) {
            return field("chain");
        }
        if !trees.iter().chain([&patches, &delta_directory]).all(|tree| tree.is_valid(slot_count)) {
            return field("trees");
        }
        if delta_directory.pages > 1 || (version < FORMAT_DELTAS && patches.pages + delta_directory.pages > 0) {
            return field("trees");
        }
        let chain = ChainPosition { group, session, header_checksum, current, after };
        Some(Ok(Self {
            version,
            cluster,
            store_uuid,
            slot_count,
            generation,
            chain,
            trees,
            label,
            patches,
            delta_directory,
        }))
    }
}
