//! The index of a backup: a root that names pages, and pages that name the objects with the blocks of each segment.

use super::{Blocks, PAGE_SPAN, SEGMENT_SIZE};
use cairn_types::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Objects that hold blocks of one segment, and so the requests that its restore takes.
const PARTS_MAX: usize = 8;
/// An object of which at most one block in this many is still needed has those blocks sent again.
const SPARSE_RATIO: usize = 8;
const SEGMENTS_PER_PAGE: u64 = PAGE_SPAN / SEGMENT_SIZE;
const PAGE_ENTRY_WORDS: usize = 12;
const ROOT_ENTRY_WORDS: usize = 5;
/// The bits of an entry's first word that hold the segment, and then each number of a [`Share`].
const SEGMENT_BITS: u32 = 44;
const SHARE_BITS: u32 = 10;

/// Names an object of the same volume, and says what it must contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Reference {
    /// The time of the backup that wrote it.
    pub time_ns: Timestamp,
    /// Its number within that backup.
    pub number: u64,
    /// CRC-64/NVME of its bytes as they are stored.
    pub checksum: u64,
}

/// An object with blocks of one segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Part {
    pub object: Reference,
    /// The blocks that the object holds, one after the other.
    pub stored: Blocks,
    /// Those of them that belong to this backup.
    pub live: Blocks,
    /// Set if the object has the blocks of other segments too.
    pub share: Option<Share>,
}

/// Where the blocks of a part are in an object that several segments of a page share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Share {
    /// The blocks before them.
    pub first: usize,
    /// All blocks of the object.
    pub total: usize,
}

impl Share {
    pub const TOTAL_MAX: usize = 256;

    fn encode(self) -> u64 {
        (self.total << SHARE_BITS | self.first) as u64
    }

    fn decode(bits: u64) -> Option<Self> {
        let bits = bits as usize;
        (bits != 0).then_some(Self { first: bits % (1 << SHARE_BITS), total: bits >> SHARE_BITS })
    }
}

/// How a segment differs from the base.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Change {
    pub written: Blocks,
    pub zeroed: Blocks,
    /// Blocks that have not changed, and are sent again so that their object can go.
    pub moved: Blocks,
}

impl Change {
    /// Takes the changed blocks out of the parts of a segment, and returns the blocks to send.
    pub fn apply(self, parts: &mut Vec<Part>) -> Blocks {
        let mut send = self.written.union(self.moved);
        let replaced = send.union(self.zeroed);
        parts.retain_mut(|part| {
            part.live = part.live.without(replaced);
            let is_kept = part.live.count() * SPARSE_RATIO > part.stored.count();
            if !is_kept {
                send = send.union(part.live);
            }
            is_kept
        });
        if parts.len() >= PARTS_MAX && !send.is_empty() {
            parts.sort_by_key(|part| std::cmp::Reverse(part.live.count()));
            send = parts.drain(PARTS_MAX - 1..).fold(send, |send, part| send.union(part.live));
        }
        send
    }
}

/// The parts of each segment of one gibibyte of a volume. Blocks that no part has are zeros.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Page(pub(crate) BTreeMap<u64, Vec<Part>>);

impl Page {
    pub(crate) const SIZE_MAX: usize = SEGMENTS_PER_PAGE as usize * PARTS_MAX * PAGE_ENTRY_WORDS * 8;

    pub(crate) fn parts(&self) -> impl Iterator<Item = &Part> {
        self.0.values().flatten()
    }

    /// Adds to `changes` the blocks of the shared objects that they would leave nearly dead.
    pub(crate) fn move_sparse(&self, changes: &mut BTreeMap<u64, Change>) {
        let mut objects = BTreeMap::<(Reference, usize), Vec<(u64, Blocks)>>::new();
        for (segment, parts) in &self.0 {
            let change = changes.get(segment).copied().unwrap_or_default();
            for (part, share) in parts.iter().filter_map(|part| Some((part, part.share?))) {
                let live = part.live.without(change.written.union(change.zeroed));
                objects.entry((part.object, share.total)).or_default().push((*segment, live));
            }
        }
        for ((_, total), parts) in objects {
            if parts.iter().map(|(_, live)| live.count()).sum::<usize>() * SPARSE_RATIO <= total {
                for (segment, live) in parts {
                    let change = changes.entry(segment).or_default();
                    change.moved = change.moved.union(live);
                }
            }
        }
    }

    /// Its bytes, before compression.
    pub fn encode(&self) -> Vec<u8> {
        let entry = |segment: u64, Part { object, stored, live, share }: &Part| {
            let place = segment | share.map_or(0, Share::encode) << SEGMENT_BITS;
            [[place, object.time_ns.as_nanos(), object.number, object.checksum], stored.0, live.0].concat()
        };
        to_bytes(self.0.iter().flat_map(|(segment, parts)| parts.iter().flat_map(move |part| entry(*segment, part))))
    }

    /// Reads the page with this number.
    pub fn decode(number: u64, bytes: &[u8]) -> Option<Self> {
        let mut page = Self::default();
        for [place, time, object, checksum, maps @ ..] in entries::<PAGE_ENTRY_WORDS>(bytes)? {
            let segment = place % (1 << SEGMENT_BITS);
            let share = Share::decode(place >> SEGMENT_BITS);
            let stored = Blocks(*maps.first_chunk()?);
            let live = Blocks(*maps.last_chunk()?);
            let parts = page.0.entry(segment).or_default();
            let is_sound = segment / SEGMENTS_PER_PAGE == number
                && parts.len() < PARTS_MAX
                && live.without(stored).is_empty()
                && share.is_none_or(|it| it.first + stored.count() <= it.total && it.total <= Share::TOTAL_MAX)
                && parts.iter().all(|other| live.without(other.live) == live);
            is_sound.then_some(())?;
            parts.push(Part {
                object: Reference { time_ns: Timestamp::from_nanos(time), number: object, checksum },
                stored,
                live,
                share,
            });
        }
        Some(page)
    }
}

/// The pages that have any data, each with its number of live blocks.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Root(pub(crate) BTreeMap<u64, (Reference, u64)>);

impl Root {
    /// Enough for 1.5 PiB of data.
    pub(crate) const SIZE_MAX: usize = 60 << 20;

    /// Bytes of the volume that are not zeros.
    pub(crate) fn data_size(&self) -> u64 {
        self.0.values().map(|(_, blocks)| blocks * cairn_types::BLOCK_SIZE_U64).sum()
    }

    /// Its bytes, before compression.
    pub fn encode(&self) -> Vec<u8> {
        to_bytes(
            self.0
                .iter()
                .flat_map(|(page, (it, blocks))| [*page, it.time_ns.as_nanos(), it.number, it.checksum, *blocks]),
        )
    }

    /// The inverse of [`Root::encode`].
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut root = Self::default();
        for [page, time, number, checksum, blocks] in entries::<ROOT_ENTRY_WORDS>(bytes)? {
            let is_sound = page < u64::MAX / PAGE_SPAN
                && blocks <= PAGE_SPAN / cairn_types::BLOCK_SIZE_U64
                && root
                    .0
                    .insert(page, (Reference { time_ns: Timestamp::from_nanos(time), number, checksum }, blocks))
                    .is_none();
            is_sound.then_some(())?;
        }
        Some(root)
    }
}

fn to_bytes(words: impl Iterator<Item = u64>) -> Vec<u8> {
    words.flat_map(u64::to_le_bytes).collect()
}

fn entries<const WORDS: usize>(bytes: &[u8]) -> Option<impl Iterator<Item = [u64; WORDS]>> {
    let (words, _) = bytes.as_chunks::<8>();
    let entries = words.as_chunks::<WORDS>().0.iter().map(|entry| entry.map(u64::from_le_bytes));
    bytes.len().is_multiple_of(WORDS * 8).then_some(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Changes one segment at random, and compares each block with a model that holds the step which wrote it.
    #[test]
    fn a_segment_keeps_its_content_in_few_parts_that_are_never_nearly_dead() {
        let mut model = [None; 256];
        let mut objects = Vec::new();
        let mut parts = Vec::<Part>::new();
        for step in 0..2000_u64 {
            let [start, len, kind, ..] = cairn_stdx::checksum::crc64(&step.to_le_bytes()).to_le_bytes();
            let range = usize::from(start)..256.min(usize::from(start) + 1 + usize::from(len >> (kind % 8)));
            let mut change = Change::default();
            let is_zero = kind > 230;
            if is_zero { &mut change.zeroed } else { &mut change.written }.insert(range.clone());
            model[range].fill((!is_zero).then_some(step));
            let send = change.apply(&mut parts);
            if !send.is_empty() {
                let object = Reference { time_ns: Timestamp::EPOCH, number: objects.len() as u64, checksum: 0 };
                objects.push(Vec::from_iter(send.runs().flatten().map(|block| model[block])));
                parts.push(Part { object, stored: send, live: send, share: None });
            }
            let mut restored = [None; 256];
            for (part, block) in parts.iter().flat_map(|part| part.live.runs().flatten().map(move |it| (part, it))) {
                restored[block] = objects[part.object.number as usize][part.stored.rank(block)];
            }
            assert_eq!(restored, model, "step {step}");
            assert!(parts.iter().all(|part| part.live.count() * SPARSE_RATIO > part.stored.count()));
            let page = Page(BTreeMap::from_iter((!parts.is_empty()).then(|| (1030, parts.clone()))));
            assert_eq!(Page::decode(1, &page.encode()), Some(page));
        }
    }

    #[test]
    fn a_page_that_is_out_of_place_or_ambiguous_is_refused() {
        let blocks = Blocks([3, 0, 0, 0]);
        let part = Part {
            object: Reference { time_ns: Timestamp::from_nanos(1), number: 2, checksum: 3 },
            stored: blocks,
            live: blocks,
            share: None,
        };
        let bytes = |parts: &[Part]| Page([(5, parts.to_vec())].into()).encode();
        assert!(Page::decode(0, &bytes(&[part])).is_some());
        assert_eq!(Page::decode(1, &bytes(&[part])), None);
        assert_eq!(Page::decode(0, &bytes(&[part])[1..]), None);
        assert_eq!(Page::decode(0, &bytes(&[part, part])), None);
        assert_eq!(Page::decode(0, &bytes(&[Part { live: Blocks([7, 0, 0, 0]), ..part }])), None);
        let is_read =
            |first, total| Page::decode(0, &bytes(&[Part { share: Some(Share { first, total }), ..part }])).is_some();
        assert_eq!([is_read(254, 256), is_read(255, 256), is_read(0, 257)], [true, false, false]);
    }
}
