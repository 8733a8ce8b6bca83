//! The index's account of bodies: where each piece is, how many bytes of each segment are live, and what is garbage.
//!
//! A blob is garbage from its first piece until an object or part claims it, and again once that is deleted. So an
//! upload that fails needs no cleanup.

use crate::index::Index;
use crate::protocol::{BLOCK_SIZE, Blob, PIECE_SIZE, TAG_SIZE};
use crate::{Error, clock, keys};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Pieces up to this size are kept in the index.
pub const INLINE_MAX: usize = 4096;
/// Pieces start at multiples of this in their segment.
pub const ALIGNMENT: u64 = 4096;
/// Keys that one transaction of the collector examines or deletes.
const COLLECTED_MAX: usize = 512;

/// A place in a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename = "S3Extent")]
pub struct Extent {
    pub segment: u64,
    pub offset: u64,
    pub len: u32,
}

impl Extent {
    pub fn padded_len(&self) -> u64 {
        u64::from(self.len).next_multiple_of(ALIGNMENT)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "S3Place")]
pub enum Place {
    Inline(Bytes),
    Segment(Extent),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "S3StoredPiece")]
pub struct StoredPiece {
    pub place: Place,
    pub sums: Vec<u32>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "S3SegmentUse")]
pub struct SegmentUse {
    /// The end of the last piece that was ever recorded.
    pub written: u64,
    pub live: u64,
}

/// The checksums of some blocks of a piece, and then their tags if it is encrypted.
pub fn sums_of(place: &Place, sums: &[u32], blocks: std::ops::Range<usize>) -> Result<Vec<u32>, Error> {
    const WORDS: usize = TAG_SIZE / size_of::<u32>();
    let size = match place {
        Place::Inline(bytes) => bytes.len(),
        Place::Segment(extent) => extent.len as usize,
    };
    let (sums, tags) = sums.split_at(size.div_ceil(BLOCK_SIZE).min(sums.len()));
    let tags = tags.get(blocks.start * WORDS..blocks.end * WORDS).unwrap_or_default();
    Ok([sums.get(blocks).ok_or_else(|| Error::Damaged("a piece is too short".into()))?, tags].concat())
}

fn segment_use(index: &Index, segment: u64) -> Result<(Vec<u8>, SegmentUse), Error> {
    let key = keys::numbered(keys::SEGMENTS, segment);
    let used = index.get(&key)?.ok_or_else(|| Error::Damaged(format!("segment {segment} is not in the index")))?;
    Ok((key, used))
}

fn insert(index: &mut Index, key: Vec<u8>, piece: &StoredPiece) -> Result<(), Error> {
    if let Place::Segment(extent) = piece.place {
        let (segment, used) = segment_use(index, extent.segment)?;
        let written = used.written.max(extent.offset + extent.padded_len());
        index.put(segment, &SegmentUse { written, live: used.live + extent.padded_len() });
        index.put(keys::extent(extent.segment, extent.offset), &key);
    }
    index.put(key, piece);
    Ok(())
}

fn remove(index: &mut Index, key: Vec<u8>, piece: &StoredPiece) -> Result<Option<Extent>, Error> {
    index.delete(key);
    let Place::Segment(extent) = piece.place else { return Ok(None) };
    let (segment, used) = segment_use(index, extent.segment)?;
    index.put(segment, &SegmentUse { live: used.live.saturating_sub(extent.padded_len()), ..used });
    index.delete(keys::extent(extent.segment, extent.offset));
    Ok(Some(extent))
}

/// Records a piece. A repeated one changes nothing; in particular it does not turn a claimed blob into garbage.
pub fn add(index: &mut Index, blob: Blob, number: u32, piece: &StoredPiece) -> Result<(), Error> {
    let key = keys::piece(blob, number);
    if index.get::<StoredPiece>(&key)?.is_none() {
        insert(index, key, piece)?;
        release(index, blob);
    }
    Ok(())
}

/// Takes a blob of this size out of the garbage, if all its pieces are there.
pub fn claim(index: &mut Index, blob: Blob, size: u64) -> Result<(), Error> {
    for number in 0..size.div_ceil(PIECE_SIZE as u64) {
        index.get::<StoredPiece>(&keys::piece(blob, number as u32))?.ok_or(Error::BodyExpired)?;
    }
    index.delete(keys::garbage(blob));
    Ok(())
}

pub fn release(index: &mut Index, blob: Blob) {
    index.put(keys::garbage(blob), &clock::present_ms());
}

/// Deletes some of the garbage from key `from` on that is older than `before_ms` and not in use. Returns the places
/// that became free, and the key at which to go on.
pub fn collect(
    index: &mut Index,
    from: &[u8],
    before_ms: u64,
    in_use: &BTreeSet<u128>,
) -> Result<(Vec<Extent>, Option<Vec<u8>>), Error> {
    let garbage: Vec<(Vec<u8>, u64)> =
        index.scan(&[keys::GARBAGE], from)?.take(COLLECTED_MAX + 1).collect::<Result<_, _>>()?;
    let mut freed = Vec::new();
    let mut budget = COLLECTED_MAX;
    for (key, since_ms) in garbage {
        if budget == 0 {
            return Ok((freed, Some(key)));
        }
        let blob = keys::blob_of(&key)?;
        if since_ms < before_ms && !in_use.contains(&blob.body) {
            let pieces = index.first::<StoredPiece>(&keys::pieces(blob), budget)?;
            budget -= pieces.len();
            for (key, piece) in pieces {
                freed.extend(remove(index, key, &piece)?);
            }
            if budget == 0 {
                return Ok((freed, Some(key)));
            }
            index.delete(key);
        }
        budget -= 1;
    }
    Ok((freed, None))
}

/// Some of the pieces that are live in a segment.
pub fn live_in(index: &Index, segment: u64, limit: usize) -> Result<Vec<(Vec<u8>, Extent)>, Error> {
    let place = |(_, key): (Vec<u8>, Vec<u8>)| match index.get(&key)? {
        Some(StoredPiece { place: Place::Segment(extent), .. }) => Ok((key, extent)),
        _ => Err(Error::Damaged(format!("segment {segment} lists a piece that the index does not have"))),
    };
    index.first(&keys::extents(segment), limit)?.into_iter().map(place).collect()
}

/// Records that a piece was copied, unless it was deleted meanwhile.
pub fn relocate(index: &mut Index, key: Vec<u8>, from: Extent, to: Extent) -> Result<(), Error> {
    match index.get::<StoredPiece>(&key)? {
        Some(piece) if piece.place == Place::Segment(from) => {
            remove(index, key.clone(), &piece)?;
            insert(index, key, &StoredPiece { place: Place::Segment(to), sums: piece.sums })
        }
        _ => Ok(()),
    }
}
