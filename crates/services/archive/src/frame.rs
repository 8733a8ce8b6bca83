//! The unit in which the archive is written. A frame begins at a block, and does not cross the end of a chunk.

use crate::keys::Sealer;
use cairn_cipher::MasterKey;
use cairn_stdx::checksum::crc64;
use cairn_types::{BLOCK_SIZE, Timestamp, VolumeId};
use cairn_wire::mds::archive::Position;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// It ends with the version.
const MAGIC: [u8; 8] = *b"CAIRNLA\x01";
/// The magic, the checksum and two lengths.
const PREFIX_SIZE: usize = 24;
/// Fills what holds no frame. A repair would turn zeros into holes, which a full cluster cannot write to.
pub(crate) const FILLER: u8 = 0xa5;
/// No log has so many entries or terms.
const NUMBER_MAX: u64 = 1 << 62;

/// Describes a base. It is written after the pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Base {
    /// A random number, which its pages have too.
    pub id: u64,
    /// The last entry that the state includes.
    pub index: u64,
    pub term: u64,
    pub pages: u64,
    /// The bytes that it takes in its slot.
    pub size: u64,
    pub made_ns: Timestamp,
}

/// What a frame holds. It can be read without the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Label {
    /// The commands among the entries from `after` + 1 to `last`, with their indexes.
    Entries {
        after: u64,
        last: Position,
        term: u64,
    },
    /// Keys and values of a base.
    Page {
        base: u64,
        number: u64,
    },
    Base(Base),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Header {
    pub archive: VolumeId,
    pub label: Label,
    /// The id of the cluster secret under which it is sealed.
    pub secret: String,
    /// Empty, or a roster with what lets a password open that secret.
    pub escrow: Vec<u8>,
}

/// A frame whose checksum is right.
#[derive(Clone, Debug)]
pub(crate) struct Frame<'a> {
    pub header: Header,
    /// All of it, without the padding.
    pub bytes: &'a [u8],
    header_size: usize,
}

impl Label {
    /// The term and the index of the last entry that it names.
    pub fn end(self) -> (u64, u64) {
        match self {
            Self::Entries { last, term, .. } => (term, last.index),
            Self::Base(base) => (base.term, base.index),
            Self::Page { .. } => (0, 0),
        }
    }
}

/// The whole blocks of a frame.
pub(crate) fn seal(
    archive: VolumeId,
    label: Label,
    content: &impl Serialize,
    sealer: &Sealer,
    with_escrow: bool,
) -> Vec<u8> {
    let escrow = if with_escrow { sealer.escrow.clone() } else { Vec::new() };
    let header = cairn_wire::encode(&Header { archive, label, secret: sealer.secret.clone(), escrow });
    let sealed = sealer.key.seal(&header, &cairn_wire::encode(content), cairn_env_real::random_bytes());
    let sizes = [header.len(), sealed.len()].map(|size| (size as u32).to_le_bytes());
    let checked = [sizes.as_flattened(), &header, &sealed].concat();
    let mut frame = [&MAGIC[..], &crc64(&checked).to_le_bytes(), &checked].concat();
    frame.resize(frame.len().next_multiple_of(BLOCK_SIZE), FILLER);
    frame
}

impl<'a> Frame<'a> {
    /// The frame at the start of `bytes`.
    pub fn parse(bytes: &'a [u8]) -> Option<Self> {
        let (checksum, checked) = bytes.strip_prefix(&MAGIC)?.split_first_chunk::<8>()?;
        let (header_size, rest) = checked.split_first_chunk::<4>()?;
        let (sealed_size, _) = rest.split_first_chunk::<4>()?;
        let [header_size, sealed_size] = [header_size, sealed_size].map(|size| u32::from_le_bytes(*size) as usize);
        let bytes = bytes.get(..PREFIX_SIZE + header_size + sealed_size)?;
        if crc64(&bytes[MAGIC.len() + checksum.len()..]) != u64::from_le_bytes(*checksum) {
            return None;
        }
        let header: Header = cairn_wire::decode("header", &bytes[PREFIX_SIZE..][..header_size]).ok()?;
        let (term, index) = header.label.end();
        (term.max(index) < NUMBER_MAX).then_some(Self { header, bytes, header_size })
    }

    /// None for another key, and for a frame that was altered.
    pub fn open<T: DeserializeOwned>(&self, key: &MasterKey) -> Option<T> {
        let (header, sealed) = self.bytes[PREFIX_SIZE..].split_at(self.header_size);
        cairn_wire::decode("frame", &key.unseal(header, sealed)?).ok()
    }
}

/// The frames of `archive` in a chunk, each with its offset.
pub(crate) fn find(archive: VolumeId, chunk: &[u8]) -> impl Iterator<Item = (usize, Frame<'_>)> {
    let offsets = (0..chunk.len()).step_by(BLOCK_SIZE);
    let frames = offsets.filter_map(|offset| Some((offset, Frame::parse(&chunk[offset..])?)));
    frames.filter(move |(_, frame)| frame.header.archive == archive)
}

/// The intact frames in a replica of a chunk of `archive`. It needs no key.
pub fn frames_in(archive: VolumeId, chunk: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    find(archive, chunk).map(|(_, frame)| frame.bytes.to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    const ARCHIVE: VolumeId = VolumeId(cairn_wire::mds::archive::ARCHIVE_BIT + 7);

    #[test]
    fn a_frame_that_is_cut_or_changed_is_not_found_and_only_its_key_opens_it() {
        let [key, other] = [1, 2].map(|byte| MasterKey::new([byte; 32]));
        let sealer = Sealer { secret: "s".to_owned(), key, escrow: vec![3; 9] };
        let label = Label::Page { base: 5, number: 6 };
        let block = seal(ARCHIVE, label, &"content", &sealer, true);
        let frame = Frame::parse(&block).unwrap();
        assert_eq!((frame.header.label, frame.open(&sealer.key)), (label, Some("content".to_owned())));
        assert_eq!(frame.open::<String>(&other), None);
        assert_eq!(frames_in(VolumeId(ARCHIVE.0 + 1), &block).count(), 0);
        for at in 0..frame.bytes.len() {
            let mut changed = block.clone();
            changed[at] ^= 0x80;
            assert!(Frame::parse(&changed).is_none() && Frame::parse(&block[..at]).is_none(), "byte {at}");
        }
    }
}
