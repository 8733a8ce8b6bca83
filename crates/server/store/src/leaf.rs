//! Index leaves in memory: a short list for few entries, otherwise an array. Both are shared copy-on-write with the
//! running checkpoint.

use crate::layout::{LEAF_BLOCKS, SLOT};
use cairn_types::ChunkVersion;
use std::sync::Arc;

/// The entries of the blocks of one read.
pub(crate) type CopiedEntries = smallvec::SmallVec<Entry, 1>;

pub(crate) const LEAF_ENTRIES: usize = LEAF_BLOCKS as usize;
const SLOT_BITS: u32 = 40;
const SLOT_MASK: u64 = (1 << SLOT_BITS) - 1;

/// Where one block is: checksum, slot and version in 16 bytes. All zero: never written.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Entry {
    pub checksum: u64,
    word: u64,
}

impl Entry {
    /// The leaf that described this block was lost, or its content is: it is unreadable until it is written again.
    const DAMAGED: u64 = SLOT_MASK;
    /// Replaces the checksum of a lost block if that is unknown.
    const UNKNOWN: u64 = 1;

    pub(crate) fn mapped(slot: u64, version: ChunkVersion, checksum: u64) -> Self {
        Self { checksum, word: slot | (version.0 << SLOT_BITS) }
    }

    pub(crate) fn unmapped(version: ChunkVersion) -> Self {
        Self { checksum: 0, word: version.0 << SLOT_BITS }
    }

    pub(crate) fn damaged(version: ChunkVersion) -> Self {
        Self { checksum: 0, word: Self::DAMAGED | (version.0 << SLOT_BITS) }
    }

    /// A block that was declared lost. It keeps its checksum, if that is known.
    pub(crate) fn given_up(version: ChunkVersion, checksum: u64) -> Self {
        // A zero checksum marks the blocks of a lost leaf.
        Self { checksum: checksum.max(Self::UNKNOWN), ..Self::damaged(version) }
    }

    /// The checksum of the block's content, also of a lost block; none if unknown.
    pub(crate) fn known_checksum(self) -> Option<u64> {
        let is_known = self.slot().is_some() || (self.is_given_up() && self.checksum != Self::UNKNOWN);
        is_known.then_some(self.checksum)
    }

    /// The data slot, when the block is mapped.
    pub(crate) fn slot(self) -> Option<u64> {
        let slot = self.word & SLOT_MASK;
        (slot != 0 && slot != Self::DAMAGED).then_some(slot)
    }

    pub(crate) fn decode(bytes: [u8; 16]) -> Self {
        let word = u128::from_le_bytes(bytes);
        Self { checksum: word as u64, word: (word >> 64) as u64 }
    }

    pub(crate) fn encode(self) -> [u8; 16] {
        (u128::from(self.checksum) | u128::from(self.word) << 64).to_le_bytes()
    }

    pub(crate) fn is_damaged(self) -> bool {
        self.word & SLOT_MASK == Self::DAMAGED
    }

    /// True if the block was declared lost by a rebuild, and not damaged by this disk.
    pub(crate) fn is_given_up(self) -> bool {
        self.is_damaged() && self.checksum != 0
    }

    pub(crate) fn version(self) -> ChunkVersion {
        ChunkVersion(self.word >> SLOT_BITS)
    }

    pub(crate) fn with_version(self, version: ChunkVersion) -> Self {
        Self { checksum: self.checksum, word: (self.word & SLOT_MASK) | (version.0 << SLOT_BITS) }
    }
}

pub(crate) type Entries = [Entry; LEAF_ENTRIES];

/// Most entries kept as a list: 1.5 KiB, at most 3 with room to grow, where the array takes 4.
const LIST_ENTRIES_MAX: usize = 64;
/// Bytes a leaf takes besides its entries: its place in the cache, which grows by doubling, and what the allocator
/// adds.
const OVERHEAD_BYTES: usize = 160;

#[derive(Clone)]
pub(crate) enum Leaf {
    /// Entries that were ever written, by their place.
    List(Arc<Vec<(u8, Entry)>>),
    Array(Arc<Entries>),
}

impl Default for Leaf {
    fn default() -> Self {
        Self::List(Arc::default())
    }
}

impl Leaf {
    pub(crate) fn pack(entries: &Entries) -> Self {
        let used = entries.iter().filter(|entry| **entry != Entry::default()).count();
        if used > LIST_ENTRIES_MAX {
            return Self::Array(Arc::new(*entries));
        }
        let mut list = Vec::with_capacity(used);
        list.extend(
            (0..=u8::MAX).zip(entries).filter(|(_, entry)| **entry != Entry::default()).map(|(at, e)| (at, *e)),
        );
        Self::List(Arc::new(list))
    }

    /// The memory that the leaf takes.
    pub(crate) fn bytes(&self) -> u64 {
        let entries = match self {
            Self::List(list) => list.capacity() * size_of::<(u8, Entry)>(),
            Self::Array(_) => size_of::<Entries>(),
        };
        (entries + OVERHEAD_BYTES) as u64
    }

    /// True when a checkpoint still needs it as it is.
    pub(crate) fn is_shared(&self) -> bool {
        match self {
            Self::List(list) => Arc::strong_count(list) > 1,
            Self::Array(array) => Arc::strong_count(array) > 1,
        }
    }

    pub(crate) fn get(&self, place: usize) -> Entry {
        match self {
            Self::List(list) => match list.binary_search_by_key(&place, |(at, _)| usize::from(*at)) {
                Ok(found) => list[found].1,
                Err(_) => Entry::default(),
            },
            Self::Array(array) => array[place],
        }
    }

    /// Appends the entries `start..start + count` to `out`.
    pub(crate) fn copy_to(&self, start: usize, count: usize, out: &mut CopiedEntries) {
        match self {
            Self::List(list) => {
                let base = out.len();
                out.resize(base + count, Entry::default());
                let first = list.partition_point(|(at, _)| usize::from(*at) < start);
                for (at, entry) in list[first..].iter().take_while(|(at, _)| usize::from(*at) < start + count) {
                    out[base + usize::from(*at) - start] = *entry;
                }
            }
            Self::Array(array) => out.extend(&array[start..start + count]),
        }
    }

    /// The data slots it refers to.
    pub(crate) fn slots(&self) -> Vec<u64> {
        match self {
            Self::List(list) => list.iter().filter_map(|(_, entry)| entry.slot()).collect(),
            Self::Array(array) => array.iter().filter_map(|entry| entry.slot()).collect(),
        }
    }

    /// Makes room for `count` new entries, so that the leaf does not grow while it is edited.
    pub(crate) fn reserve(&mut self, count: usize) {
        if let Self::List(list) = self
            && list.len() + count > LIST_ENTRIES_MAX
        {
            let mut array = [Entry::default(); LEAF_ENTRIES];
            list.iter().for_each(|(at, entry)| array[usize::from(*at)] = *entry);
            *self = Self::Array(Arc::new(array));
        } else if let Self::List(list) = self {
            Arc::make_mut(list).reserve(count);
        }
    }

    /// Opens the leaf for changing; a copy, when a checkpoint needs it as it is.
    pub(crate) fn edit(&mut self) -> LeafEdit<'_> {
        match self {
            Self::List(list) => LeafEdit::List(Arc::make_mut(list)),
            Self::Array(array) => LeafEdit::Array(Arc::make_mut(array)),
        }
    }

    /// Its bytes as written to disk.
    pub(crate) fn encode(&self, out: &mut [u8]) {
        let out = out.as_chunks_mut::<16>().0;
        match self {
            Self::List(list) => {
                out.fill([0; 16]);
                list.iter().for_each(|(at, entry)| out[usize::from(*at)] = entry.encode());
            }
            Self::Array(array) => array.iter().zip(out).for_each(|(entry, out)| *out = entry.encode()),
        }
    }
}

pub(crate) enum LeafEdit<'a> {
    List(&'a mut Vec<(u8, Entry)>),
    Array(&'a mut Entries),
}

impl LeafEdit<'_> {
    /// Changes one entry; returns the one before.
    pub(crate) fn update(&mut self, place: usize, change: impl FnOnce(Entry) -> Entry) -> Entry {
        let list = match self {
            Self::List(list) => list,
            Self::Array(array) => {
                let old = array[place];
                array[place] = change(old);
                return old;
            }
        };
        // Writes mostly come in order: behind the last entry.
        let found = match list.last() {
            Some((last, _)) if usize::from(*last) < place => Err(list.len()),
            _ => list.binary_search_by_key(&place, |(at, _)| usize::from(*at)),
        };
        match found {
            Ok(at) => {
                let old = list[at].1;
                list[at].1 = change(old);
                old
            }
            Err(at) => {
                list.insert(at, (place as u8, change(Entry::default())));
                Entry::default()
            }
        }
    }
}

pub(crate) fn parse_leaf(bytes: &[u8]) -> Entries {
    assert_eq!(bytes.len(), SLOT, "a leaf fills a slot");
    let mut leaf = [Entry::default(); LEAF_ENTRIES];
    for (entry, bytes) in leaf.iter_mut().zip(bytes.as_chunks::<16>().0) {
        *entry = Entry::decode(*bytes);
    }
    leaf
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_stdx::Rng;

    #[test]
    fn a_leaf_agrees_with_an_array_in_either_form() {
        let mut rng = Rng::new(5);
        for round in 0..300 {
            let mut leaf = Leaf::default();
            let mut model = [Entry::default(); LEAF_ENTRIES];
            for _ in 0..rng.below(40) {
                let count = 1 + rng.below(if round % 2 == 0 { 3 } else { 60 }) as usize;
                let first = rng.below((LEAF_ENTRIES - count) as u64 + 1) as usize;
                let before = leaf.clone();
                let old = model;
                leaf.reserve(count);
                let mut edit = leaf.edit();
                for (at, known) in model[first..first + count].iter_mut().enumerate() {
                    let entry = Entry::mapped(1 + rng.below(1 << 39), ChunkVersion(rng.below(99)), rng.next_u64());
                    assert_eq!(edit.update(first + at, |_| entry), std::mem::replace(known, entry));
                }
                let mut copied = CopiedEntries::new();
                before.copy_to(first, count, &mut copied);
                assert_eq!(copied[..], old[first..first + count], "a copy held by a checkpoint stays as it was");
            }
            let mut bytes = vec![1; SLOT];
            leaf.encode(&mut bytes);
            assert!(parse_leaf(&bytes) == model && (0..LEAF_ENTRIES).all(|place| leaf.get(place) == model[place]));
            let packed = Leaf::pack(&model);
            assert!(packed.slots() == leaf.slots() && packed.bytes() <= leaf.bytes());
        }
    }
}
