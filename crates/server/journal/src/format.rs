//! The bytes of a journal: two headers and a ring of records. Tables: `docs/formats/journal.md`.

use crate::JournalError;
use cairn_env::{Buf, BufMut, DISK_ALIGNMENT, DiskOp};
use cairn_stdx::checksum::{crc32c, crc64};
use cairn_store::{HistoryMark, NewestCheckpoint};

/// The smallest journal, in bytes.
pub const SIZE_MIN: u64 = 64 * BLOCK_U64;
/// Most data blocks in one record.
pub const RECORD_BLOCKS_MAX: u64 = 256;

pub(crate) const BLOCK: usize = DISK_ALIGNMENT as usize;
pub(crate) const BLOCK_U64: u64 = DISK_ALIGNMENT;
pub(crate) const HEADER_COPIES: u64 = 2;

const VERSION: u32 = 1;
const HEADER_MAGIC: [u8; 8] = *b"CAIRNJNL";
const RECORD_MAGIC: [u8; 8] = *b"CAIRNJRC";
/// The checksum of a block covers the bytes from here on.
const BODY_AT: usize = 16;
const CHECKSUMS_AT: usize = 80;
const MARK_AT: usize = 80;
/// No journal gets this far, so a larger number is damage. The limit keeps all sums from overflowing.
const NUMBER_MAX: u64 = 1 << 60;

const _: () = assert!(CHECKSUMS_AT + 4 * RECORD_BLOCKS_MAX as usize <= BLOCK);

/// Identifies one journal. It is secret, so that user data in the ring cannot pass for a record.
pub type JournalId = [u8; 16];

/// The requests that make an empty journal on a zero-filled device of `size` bytes. Run them in order.
///
/// # Panics
/// If `size` is below [`SIZE_MIN`].
pub fn create(id: JournalId, size: u64) -> Vec<DiskOp> {
    assert!(size >= SIZE_MIN, "a journal of {size} bytes is too small");
    let header = Header {
        id,
        block_count: size / BLOCK_U64,
        generation: 0,
        tail: Cursor::default(),
        durable: 0,
        mark: HistoryMark::default(),
    };
    vec![DiskOp::Write { offset: 0, bufs: vec![header.encode(); HEADER_COPIES as usize] }, DiskOp::Flush]
}

pub(crate) fn read_block(number: u64) -> DiskOp {
    DiskOp::Read { offset: number * BLOCK_U64, len: BLOCK as u32 }
}

/// Maps positions, which count blocks and only rise, to the blocks behind the headers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ring {
    pub block_count: u64,
}

impl Ring {
    pub fn of(size: u64) -> Self {
        Self { block_count: (size / BLOCK_U64).saturating_sub(HEADER_COPIES) }
    }

    pub fn offset(self, position: u64) -> u64 {
        (HEADER_COPIES + position % self.block_count) * BLOCK_U64
    }

    /// Blocks from `position` to the end of the device.
    pub fn until_wrap(self, position: u64) -> u64 {
        self.block_count - position % self.block_count
    }

    /// Reads `count` blocks, or fewer where the ring wraps.
    pub fn read(self, position: u64, count: u64) -> DiskOp {
        DiskOp::Read { offset: self.offset(position), len: (count.min(self.until_wrap(position)) * BLOCK_U64) as u32 }
    }

    pub fn damaged(self, position: u64) -> JournalError {
        JournalError::Damaged { offset: self.offset(position) }
    }
}

/// A place between two records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cursor {
    /// Position of the next record.
    pub position: u64,
    /// Checksum of the previous record.
    pub link: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub id: JournalId,
    /// Size of the journal, with the headers.
    pub block_count: u64,
    pub generation: u64,
    /// Everything before this is durable on the main disk.
    pub tail: Cursor,
    /// All records before this position were durable.
    pub durable: u64,
    /// How far the store had come at the tail. It is zero in the journals of release 0.5.0 and earlier.
    pub mark: HistoryMark,
}

fn number(block: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(block[at..at + 8].try_into().expect("eight bytes"))
}

fn word(block: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(block[at..at + 4].try_into().expect("four bytes"))
}

/// A block with its magic and checksum.
fn seal(magic: [u8; 8], body: &[u8]) -> (Buf, u64) {
    let mut block = BufMut::zeroed(BLOCK);
    block[..8].copy_from_slice(&magic);
    block[BODY_AT..BODY_AT + body.len()].copy_from_slice(body);
    let checksum = crc64(&block[BODY_AT..]);
    block[8..BODY_AT].copy_from_slice(&checksum.to_le_bytes());
    (block.freeze(), checksum)
}

fn is_sealed(magic: [u8; 8], block: &[u8]) -> bool {
    block[..8] == magic && number(block, 8) == crc64(&block[BODY_AT..BLOCK])
}

impl Header {
    pub fn encode(&self) -> Buf {
        let mut body = [&VERSION.to_le_bytes()[..], &[0; 4], &self.id].concat();
        for field in [self.block_count, self.generation, self.tail.position, self.tail.link, self.durable] {
            body.extend(field.to_le_bytes());
        }
        body.extend(self.mark.encode());
        seal(HEADER_MAGIC, &body).0
    }

    /// `None` for a block that is not an intact header.
    pub fn decode(block: &[u8]) -> Result<Option<Self>, JournalError> {
        if !is_sealed(HEADER_MAGIC, block) {
            return Ok(None);
        }
        if word(block, 16) != VERSION {
            return Err(JournalError::Version(word(block, 16)));
        }
        let header = Self {
            id: block[24..40].try_into().expect("sixteen bytes"),
            block_count: number(block, 40),
            generation: number(block, 48),
            tail: Cursor { position: number(block, 56), link: number(block, 64) },
            durable: number(block, 72),
            mark: HistoryMark::decode(block[MARK_AT..].first_chunk().expect("a header is a block")),
        };
        Ok((header.generation < NUMBER_MAX && header.tail.position < NUMBER_MAX).then_some(header))
    }
}

/// The first block of a record. Its data blocks follow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    pub at: Cursor,
    /// Differs for each opening, so that a record that one recovery dropped never follows a later one.
    pub session: u64,
    /// All records before this position were durable when this one was written.
    pub durable: u64,
    /// First block on the main disk.
    pub target: u64,
    /// CRC-32C of each data block.
    pub checksums: Vec<u32>,
}

/// What lies at a cursor.
pub(crate) enum Found {
    /// An intact record, and the place behind it.
    Record(Record, Cursor),
    /// A record whose data lies beyond the bytes at hand.
    Incomplete,
    /// No intact record that continues the chain.
    Nothing,
}

impl Record {
    /// The block, and the place behind the record.
    pub fn encode(&self, id: &JournalId) -> (Buf, Cursor) {
        let mut body = id.to_vec();
        let count = self.checksums.len() as u64;
        for field in [self.at.position, self.at.link, self.session, self.durable, self.target, count] {
            body.extend(field.to_le_bytes());
        }
        body.extend(self.checksums.iter().flat_map(|checksum| checksum.to_le_bytes()));
        let (block, link) = seal(RECORD_MAGIC, &body);
        (block, Cursor { position: self.at.position + 1 + count, link })
    }

    pub fn decode(block: &[u8], id: &JournalId) -> Option<Self> {
        let count = number(block, 72);
        if block[16..32] != *id || !is_sealed(RECORD_MAGIC, block) || count > RECORD_BLOCKS_MAX {
            return None;
        }
        Some(Self {
            at: Cursor { position: number(block, 32), link: number(block, 40) },
            session: number(block, 48),
            durable: number(block, 56),
            target: number(block, 64),
            checksums: (0..count as usize).map(|index| word(block, CHECKSUMS_AT + 4 * index)).collect(),
        })
    }

    /// Reads and verifies the record at the start of `bytes`, which were read from the place `at`.
    pub fn find(bytes: &[u8], at: Cursor, id: &JournalId) -> Found {
        let Some((block, data)) = bytes.split_at_checked(BLOCK) else { return Found::Incomplete };
        let Some(record) = Self::decode(block, id).filter(|record| record.at == at) else { return Found::Nothing };
        if data.len() < record.checksums.len() * BLOCK {
            return Found::Incomplete;
        }
        if !matches(data, &record.checksums) && !cairn_stdx::planted!("journal_trusts_data") {
            return Found::Nothing;
        }
        let next = Cursor { position: at.position + 1 + record.checksums.len() as u64, link: number(block, 8) };
        Found::Record(record, next)
    }

    /// True for a block that once was the record at `at`, or still is.
    pub fn is_remnant(block: &[u8], at: Cursor, id: &JournalId) -> bool {
        let names_position = block[16..32] == id[..] && number(block, 32) == at.position;
        names_position || (at.link != 0 && number(block, 40) == at.link)
    }

    /// True if it writes a superblock of the store.
    pub fn has_superblock(&self) -> bool {
        self.blocks().any(|(block, _)| cairn_store::is_superblock(block))
    }

    /// Advances `mark` by this record, which `bytes` begins with.
    pub fn advance(&self, mark: &mut HistoryMark, store: Option<&NewestCheckpoint>, bytes: &[u8]) {
        let Some(store) = store else { return };
        for ((slot, _), block) in self.blocks().zip(bytes[BLOCK..].chunks_exact(BLOCK)) {
            mark.observe(store, slot, block);
        }
    }

    /// For each data block, its number on the main disk and its place in the log.
    pub fn blocks(&self) -> impl Iterator<Item = (u64, Location)> + '_ {
        let locate = move |(index, checksum): (u64, &u32)| {
            (self.target + index, Location { position: self.at.position + 1 + index, checksum: *checksum })
        };
        (0..).zip(&self.checksums).map(locate)
    }
}

/// Where the newest content of a block lies in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Location {
    pub position: u64,
    pub checksum: u32,
}

/// True when the first blocks of `data` have these checksums.
pub(crate) fn matches(data: &[u8], checksums: &[u32]) -> bool {
    data.chunks_exact(BLOCK).zip(checksums).all(|(block, checksum)| crc32c(block) == *checksum)
}
