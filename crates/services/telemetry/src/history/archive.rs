//! The stored history: for each tier an index and a ring of segments, in one thin volume.
//!
//! Positions in a ring only grow; the offset is the position modulo [`RING_SIZE`]. What lies before the tail is
//! discarded. The caller holds the volume's lease, so nobody reads while it writes. A crash in the middle of a change
//! loses at most the segment that was being written, whose checksums then fail.

use super::sample::Key;
use super::segment::{Directory, Segment, Series, Tier};
use cairn_env::Buf;
use cairn_env::block::{BlockDevice, BlockError, BlockOp, BlockReply};
use cairn_macros::boxed;
use cairn_stdx::checksum::crc32c;
use cairn_types::{BLOCK_SIZE, BLOCK_SIZE_U64};
use serde::{Deserialize, Serialize};
use std::ops::Range;

pub const CHUNK_SIZE: u64 = 16 << 20;
pub const RING_SIZE: u64 = 256 << 30;
pub const VOLUME_SIZE: u64 = CHUNK_SIZE + 3 * RING_SIZE;
pub const INDEX_SLOTS: u64 = 1 << 16;
const ENTRY_SIZE: usize = 32;
const MAGIC: &[u8; 8] = b"CAIRNMH1";
/// Longest single write, and longest segment that is read.
const PIECE_MAX: usize = 1 << 20;
const SEGMENT_MAX: u32 = 64 << 20;
/// A period is averaged this many seconds after its end, when an instance that took over has filled its gaps.
const SETTLE: u64 = 360;

type Result<T> = std::result::Result<T, BlockError>;

/// What a ring may hold.
#[derive(Clone, Copy, Debug)]
pub struct Limit {
    pub bytes: u64,
    pub segments: u64,
}

/// What one tier holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Usage {
    /// Seconds of one sample.
    pub step: u64,
    /// Bytes of samples, before replication.
    pub bytes: u64,
    /// Unix time of the oldest sample.
    pub oldest: Option<u64>,
}

/// One ring in the header of the history volume. It is public for the schema lock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ring {
    pub(super) head: u64,
    pub(super) tail: u64,
    /// The finer tier has been averaged into this one up to this segment number.
    pub(super) built: u64,
}

/// Where a segment is.
#[derive(Clone, Copy, Debug)]
pub struct Entry {
    pub number: u64,
    pub present: u64,
    position: u64,
    len: u32,
    directory_len: u32,
    directory_checksum: u32,
}

impl Entry {
    fn encode(&self) -> Vec<u8> {
        let words = [self.number as u32, self.len, self.directory_len, self.directory_checksum].map(u32::to_le_bytes);
        [words.as_flattened(), &self.position.to_le_bytes(), &self.present.to_le_bytes()].concat()
    }

    fn decode(bytes: &[u8; ENTRY_SIZE]) -> Self {
        let short = |at: usize| u32::from_le_bytes(bytes.as_chunks().0[at]);
        let long = |at: usize| u64::from_le_bytes(bytes.as_chunks().0[at]);
        let position = long(2);
        let present = long(3);
        Self {
            number: short(0).into(),
            len: short(1),
            directory_len: short(2),
            directory_checksum: short(3),
            position,
            present,
        }
    }

    fn end(&self) -> u64 {
        self.position.saturating_add(u64::from(self.len).next_multiple_of(BLOCK_SIZE_U64))
    }
}

fn index_offset(tier: Tier, number: u64) -> u64 {
    ((tier as u64 + 1) * INDEX_SLOTS + number % INDEX_SLOTS) * ENTRY_SIZE as u64
}

fn ring_offset(tier: Tier, position: u64) -> u64 {
    CHUNK_SIZE + tier as u64 * RING_SIZE + position % RING_SIZE
}

pub struct Archive<'a> {
    device: &'a dyn BlockDevice,
    rings: [Ring; 3],
}

impl<'a> Archive<'a> {
    /// Reads the header. A volume that begins with zeros is an empty archive; anything else is refused.
    #[boxed]
    pub async fn open(device: &'a dyn BlockDevice) -> Result<Self> {
        let mut archive = Self { device, rings: Default::default() };
        let foreign = || BlockError::Other("it does not hold a history that this release can read".to_owned());
        if device.size() != VOLUME_SIZE {
            return Err(foreign());
        }
        let header = archive.read(0, BLOCK_SIZE as u32).await?;
        if header.iter().any(|byte| *byte != 0) {
            let rings = header.strip_prefix(MAGIC).and_then(|rest| postcard::from_bytes::<[Ring; 3]>(rest).ok());
            let is_sane = |ring: &Ring| ring.tail <= ring.head && ring.head < 1 << 62 && ring.built < 1 << 32;
            archive.rings = rings.filter(|rings| rings.iter().all(is_sane)).ok_or_else(foreign)?;
        }
        Ok(archive)
    }

    pub fn ring(&self, tier: Tier) -> Ring {
        self.rings[tier as usize]
    }

    async fn run(&self, op: BlockOp) -> Result<BlockReply> {
        let (sender, done) = futures::channel::oneshot::channel();
        self.device.submit(op, Box::new(|result| drop(sender.send(result))));
        done.await.unwrap_or(Err(BlockError::Closed))
    }

    async fn read(&self, offset: u64, len: u32) -> Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(len as usize);
        if let BlockReply::Data(pieces) = self.run(BlockOp::Read { offset, len }).await? {
            pieces.iter().for_each(|piece| bytes.extend_from_slice(piece));
        }
        Ok(bytes)
    }

    async fn write(&self, offset: u64, bytes: &[u8]) -> Result<()> {
        for (piece, offset) in bytes.chunks(PIECE_MAX).zip((offset..).step_by(PIECE_MAX)) {
            self.run(BlockOp::Write { offset, data: Buf::copy_from(piece), fua: true }).await?;
        }
        Ok(())
    }

    async fn write_header(&self) -> Result<()> {
        let mut header = MAGIC.to_vec();
        postcard::to_extend(&self.rings, &mut header).expect("a header is serializable");
        header.resize(BLOCK_SIZE, 0);
        self.write(0, &header).await
    }

    /// The stored segments with these numbers, in order.
    pub async fn entries(&self, tier: Tier, numbers: Range<u64>) -> Result<Vec<Entry>> {
        let ring = self.ring(tier);
        let mut entries = Vec::new();
        let mut at = numbers.start;
        let end = numbers.end.min(numbers.start.saturating_add(INDEX_SLOTS));
        while at < end && ring.tail < ring.head {
            let count = (end - at).min(INDEX_SLOTS - at % INDEX_SLOTS);
            let bytes = self.read(index_offset(tier, at), count as u32 * ENTRY_SIZE as u32).await?;
            entries.extend(bytes.as_chunks().0.iter().map(Entry::decode).filter(|entry| {
                let is_sane = (1..=SEGMENT_MAX).contains(&entry.len) && entry.directory_len <= entry.len;
                is_sane && numbers.contains(&entry.number) && entry.position >= ring.tail && entry.end() <= ring.head
            }));
            at += count;
        }
        entries.sort_by_key(|entry| entry.number);
        Ok(entries)
    }

    async fn directory(&self, tier: Tier, entry: &Entry) -> Result<Option<Directory>> {
        let bytes = self.read(ring_offset(tier, entry.position), entry.directory_len).await?;
        Ok(postcard::from_bytes(&bytes).ok().filter(|_| crc32c(&bytes) == entry.directory_checksum))
    }

    /// A segment with all its series, or only with one. A damaged segment has no samples.
    pub async fn segment(&self, tier: Tier, entry: &Entry, only: Option<Key>) -> Result<Segment> {
        let mut segment = Segment::new(tier, entry.number);
        let Some(directory) = self.directory(tier, entry).await? else { return Ok(segment) };
        segment.present = entry.present & ((1 << tier.samples()) - 1);
        let start = ring_offset(tier, entry.position) + u64::from(entry.directory_len);
        let Some(key) = only else {
            segment.decode_series(&directory, &self.read(start, entry.len - entry.directory_len).await?);
            return Ok(segment);
        };
        if let Some(at) = directory.iter().position(|(other, ..)| *other == key.0) {
            let before: u64 = directory[..at].iter().map(|(_, len, _)| u64::from(*len)).sum();
            let (_, len, checksum) = directory[at];
            match Series::decode(&self.read(start + before, len.min(entry.len)).await?, checksum) {
                Some(series) => drop(segment.series.insert(key, series)),
                None => segment.present = 0,
            }
        }
        Ok(segment)
    }

    /// Stores a segment, together with the samples that a stored one of the same number has besides.
    #[boxed]
    pub async fn store(&mut self, segment: &Segment) -> Result<()> {
        let tier = segment.tier;
        let number = segment.number;
        let old = self.entries(tier, number..number + 1).await?.pop();
        let mut merged = std::borrow::Cow::Borrowed(segment);
        match old {
            _ if segment.present & !old.map_or(0, |old| old.present) == 0 => return Ok(()),
            Some(old) if old.present & !segment.present != 0 => {
                merged.to_mut().fill_from(&self.segment(tier, &old, None).await?);
            }
            _ => {}
        }
        let (mut bytes, directory_len) = merged.encode();
        let len = bytes.len() as u32;
        let head = self.ring(tier).head;
        bytes.resize(bytes.len().next_multiple_of(BLOCK_SIZE), 0);
        // The newest segment grows in place, and no segment wraps around.
        let mut position = old.filter(|old| old.end() == head).map_or(head, |old| old.position);
        if position % RING_SIZE + bytes.len() as u64 > RING_SIZE {
            position = position.next_multiple_of(RING_SIZE);
        }
        let directory_checksum = crc32c(&bytes[..directory_len]);
        let present = merged.present;
        let entry = Entry { number, present, position, len, directory_len: directory_len as u32, directory_checksum };
        self.write(ring_offset(tier, position), &bytes).await?;
        if entry.end() > head {
            self.rings[tier as usize].head = entry.end();
            self.write_header().await?;
        }
        self.write(index_offset(tier, number), &entry.encode()).await
    }

    /// Averages one finished period into each coarser tier. Returns the tiers that were read for it.
    pub async fn average(&mut self, now: u64) -> Result<Vec<Tier>> {
        let mut averaged = Vec::new();
        for (fine, tier) in [(Tier::Seconds, Tier::Minutes), (Tier::Minutes, Tier::Hours)] {
            let finished = match tier {
                Tier::Minutes => now.saturating_sub(SETTLE),
                _ => self.ring(fine).built * fine.span(),
            };
            let built = self.ring(tier).built;
            let end = finished / tier.span();
            if built == end {
                continue;
            }
            // The range is empty after the clock was set back.
            let entries = self.entries(fine, built * tier.samples()..end * tier.samples()).await?;
            let number = entries.first().map(|first| first.number / tier.samples());
            if let Some(number) = number {
                let mut segment = Segment::new(tier, number);
                for entry in entries.iter().take_while(|entry| entry.number / tier.samples() == number) {
                    let source = self.segment(fine, entry, None).await?;
                    if source.present != 0 {
                        segment.record((entry.number % tier.samples()) as usize, &source.means());
                    }
                }
                self.store(&segment).await?;
                averaged.push(fine);
            }
            self.rings[tier as usize].built = number.map_or(end, |number| number + 1);
            self.write_header().await?;
        }
        Ok(averaged)
    }

    /// Discards the oldest segments beyond `bytes`.
    pub async fn limit_bytes(&mut self, tier: Tier, bytes: u64) -> Result<()> {
        let tail = self.ring(tier).head.saturating_sub(bytes.min(RING_SIZE * 3 / 4));
        self.advance_tail(tier, tail.next_multiple_of(BLOCK_SIZE_U64)).await
    }

    /// Keeps the `count` segments that were stored last. Retention is a count, so that a wrong clock deletes nothing.
    pub async fn limit_segments(&mut self, tier: Tier, count: u64) -> Result<()> {
        let mut positions: Vec<u64> = self.entries(tier, 0..u64::MAX).await?.iter().map(|it| it.position).collect();
        positions.sort_unstable();
        match positions.get(positions.len().saturating_sub(count as usize)) {
            Some(tail) => self.advance_tail(tier, *tail).await,
            None => Ok(()),
        }
    }

    async fn advance_tail(&mut self, tier: Tier, tail: u64) -> Result<()> {
        let old = self.ring(tier).tail;
        if tail <= old {
            return Ok(());
        }
        self.rings[tier as usize].tail = tail;
        self.write_header().await?;
        // Only a discard of a whole chunk removes it from the chunk map.
        let mut from = if old / CHUNK_SIZE == tail / CHUNK_SIZE { old } else { old - old % CHUNK_SIZE };
        while from < tail {
            let len = (tail - from).min(RING_SIZE - from % RING_SIZE);
            self.run(BlockOp::Discard { offset: ring_offset(tier, from), len }).await?;
            from += len;
        }
        Ok(())
    }

    /// Stores `segments`, averages what is due, and applies the limits.
    #[boxed]
    pub async fn update(&mut self, now: u64, segments: &[std::sync::Arc<Segment>], limits: [Limit; 3]) -> Result<()> {
        for segment in segments {
            self.store(segment).await?;
        }
        let averaged = self.average(now).await?;
        for (tier, limit) in Tier::ALL.into_iter().zip(limits) {
            // Counting reads a whole index, so it is done once an hour or once a day.
            if averaged.contains(&tier.min(Tier::Minutes)) {
                self.limit_segments(tier, limit.segments).await?;
            }
            self.limit_bytes(tier, limit.bytes).await?;
        }
        Ok(())
    }

    #[boxed]
    pub async fn usage(&self) -> Result<Vec<Usage>> {
        let mut usage = Vec::new();
        for tier in Tier::ALL {
            let first = self.entries(tier, 0..u64::MAX).await?.into_iter().next();
            let oldest = first.map(|it| it.number * tier.span() + u64::from(it.present.trailing_zeros()) * tier.step());
            usage.push(Usage { step: tier.step(), bytes: self.ring(tier).head - self.ring(tier).tail, oldest });
        }
        Ok(usage)
    }
}
