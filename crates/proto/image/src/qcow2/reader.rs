//! Reads the allocated clusters of an image in the order of the disk. Snapshots and bitmaps are not read.

use super::decompress::Decompressor;
use super::{COPIED, Header, be64};
use crate::{HEAD_SIZE, ImageError};
use std::ops::Range;

/// The bits of an L1 or L2 entry that hold an offset in the file.
const OFFSET_MASK: u64 = 0x00ff_ffff_ffff_fe00;
const COMPRESSED: u64 = 1 << 62;
const ZERO: u64 = 1;
const SECTOR_SIZE: u64 = 512;
const SUBCLUSTER_COUNT: u64 = 32;
/// The bytes that are read at once while reads are sequential.
const READ_AHEAD_SIZE_MAX: u64 = 1 << 20;

/// The bytes of an image.
pub trait Source {
    /// Why a read fails.
    type Error: From<ImageError>;

    /// The size of the image in bytes.
    fn size(&self) -> u64;

    /// Reads exactly `len` bytes, which lie within the image.
    fn read(&self, offset: u64, len: usize) -> impl Future<Output = Result<Vec<u8>, Self::Error>>;

    /// The first range from `offset` on that is not a hole. It is empty at the end.
    fn next_data(&self, offset: u64) -> impl Future<Output = Result<Range<u64>, Self::Error>> {
        std::future::ready(Ok(offset..self.size()))
    }
}

/// The part of the file that was read last.
#[derive(Default)]
struct Window {
    offset: u64,
    bytes: Vec<u8>,
}

impl Window {
    async fn get<S: Source>(
        &mut self,
        source: &S,
        offset: u64,
        len: u64,
        what: &'static str,
    ) -> Result<&[u8], S::Error> {
        let end = offset.saturating_add(len);
        let size = source.size();
        let held_end = self.offset + self.bytes.len() as u64;
        if end > size {
            return Err(ImageError::Truncated { what, end, size }.into());
        }
        if offset < self.offset || end > held_end {
            // Doubling keeps the waste small in a fragmented image.
            let is_sequential = (self.offset..=held_end).contains(&offset);
            let ahead = if is_sequential { (2 * self.bytes.len() as u64).min(READ_AHEAD_SIZE_MAX) } else { 0 };
            self.bytes = Vec::new();
            self.bytes = source.read(offset, ahead.clamp(len, size - offset) as usize).await?;
            self.offset = offset;
        }
        Ok(&self.bytes[(offset - self.offset) as usize..][..len as usize])
    }
}

/// Where the content of a cluster is.
enum Place {
    /// Bit N of `present` says that the Nth of the 32 parts of the cluster is in the file. The others are zeros.
    Plain { offset: u64, present: u32 },
    /// `len` is an upper bound.
    Compressed { offset: u64, len: u64 },
}

/// Reads an image. It holds a few clusters and read-ahead buffers, whatever the size of the disk.
pub struct Reader<S> {
    source: S,
    header: Header,
    decompressor: Decompressor,
    l1: Window,
    l2: Window,
    data: Window,
    /// The last answer of [`Source::next_data`], and the offset that was asked for.
    next_data: (u64, Range<u64>),
    /// The offset in the file of the L2 table that maps `position`.
    table: u64,
    /// The offset on the disk of the next cluster.
    position: u64,
    cluster: Vec<u8>,
    /// The bytes of the file that no table or cluster has claimed. It ends an image that maps the same bytes over and
    /// over, and so would fill a cluster from a small file.
    unclaimed: u64,
}

impl<S: Source> Reader<S> {
    /// Reads the header.
    ///
    /// # Errors
    /// Those of the source, and [`ImageError`].
    pub async fn open(source: S) -> Result<Self, S::Error> {
        let size = source.size();
        let header = Header::parse(&source.read(0, size.min(HEAD_SIZE as u64) as usize).await?)?;
        let end = header.l1_offset.saturating_add(8 * header.l1_count());
        if end > size {
            return Err(ImageError::Truncated { what: "its L1 table", end, size }.into());
        }
        Ok(Self {
            source,
            header,
            decompressor: Decompressor::new(header.compression),
            l1: Window::default(),
            l2: Window::default(),
            data: Window::default(),
            next_data: (0, 0..0),
            table: 0,
            position: 0,
            cluster: vec![0; header.cluster_size() as usize],
            unclaimed: size,
        })
    }

    /// The size of the disk in bytes.
    pub fn disk_size(&self) -> u64 {
        self.header.disk_size
    }

    /// The next cluster that is not known to be zeros: its offset on the disk, and its content.
    ///
    /// # Errors
    /// Those of the source, and [`ImageError`].
    pub async fn next(&mut self) -> Result<Option<(u64, &[u8])>, S::Error> {
        let header = self.header;
        while self.position < header.disk_size {
            let position = self.position;
            if position.is_multiple_of(header.l2_span()) && !self.enter_table().await? {
                self.position += header.l2_span();
                continue;
            }
            self.position += header.cluster_size();
            let table = self.l2.get(&self.source, self.table, header.cluster_size(), "an L2 table").await?;
            let index = position % header.l2_span() / header.cluster_size();
            let len = header.cluster_size().min(header.disk_size - position);
            match place(&header, &table[(index * header.l2_entry_size()) as usize..]) {
                Ok(None) => continue,
                Ok(Some(Place::Plain { offset, present })) => {
                    if !self.read_plain(offset, len, present).await? {
                        continue;
                    }
                }
                Ok(Some(Place::Compressed { offset, len })) => self.read_compressed(offset, len).await?,
                Err(()) => return Err(damaged(format!("the L2 entry for byte {position} of the disk is invalid"))),
            }
            return Ok(Some((position, &self.cluster[..len as usize])));
        }
        Ok(None)
    }

    /// Looks up the L2 table at the position, and returns whether there is one.
    async fn enter_table(&mut self) -> Result<bool, S::Error> {
        let index = self.position / self.header.l2_span();
        let entry = be64(self.l1.get(&self.source, self.header.l1_offset + 8 * index, 8, "its L1 table").await?, 0);
        self.table = entry & OFFSET_MASK;
        if entry & !(OFFSET_MASK | COPIED) != 0 || !self.table.is_multiple_of(self.header.cluster_size()) {
            return Err(damaged(format!("entry {index} of its L1 table is invalid")));
        }
        if self.table != 0 {
            self.l2.get(&self.source, self.table, self.header.cluster_size(), "an L2 table").await?;
            self.claim(self.header.cluster_size())?;
        }
        Ok(self.table != 0)
    }

    /// True when these bytes lie in a hole of the file, as the unwritten clusters of a preallocated image do.
    async fn is_hole(&mut self, offset: u64, len: u64) -> Result<bool, S::Error> {
        if offset + len > self.source.size() {
            return Ok(false);
        }
        if !(self.next_data.0..self.next_data.1.end).contains(&offset) {
            self.next_data = (offset, self.source.next_data(offset).await?);
        }
        Ok(offset + len <= self.next_data.1.start)
    }

    /// Returns false for a cluster that was not read, because it is a hole.
    async fn read_plain(&mut self, offset: u64, len: u64, present: u32) -> Result<bool, S::Error> {
        // The file may end after the last part that is present.
        let part_size = self.header.cluster_size() / SUBCLUSTER_COUNT;
        let stored = len.min((SUBCLUSTER_COUNT - u64::from(present.leading_zeros())) * part_size);
        if self.is_hole(offset, stored).await? {
            return self.claim(stored).map(|()| false);
        }
        let bytes = self.data.get(&self.source, offset, stored, "a cluster").await?;
        self.cluster[..bytes.len()].copy_from_slice(bytes);
        let parts = self.cluster.chunks_mut(part_size as usize).enumerate();
        parts.filter(|(index, _)| present & (1 << index) == 0).for_each(|(_, part)| part.fill(0));
        self.claim(stored).map(|()| true)
    }

    async fn read_compressed(&mut self, offset: u64, len: u64) -> Result<(), S::Error> {
        // The last sector of the last cluster need not be complete.
        let end = offset + len;
        let size = self.source.size();
        let what = "a compressed cluster";
        let input = self.data.get(&self.source, offset, if offset < size { len.min(size - offset) } else { len }, what);
        match self.decompressor.fill(input.await?, &mut self.cluster) {
            Some(taken) => self.claim(taken as u64),
            None if end > size => Err(ImageError::Truncated { what, end, size }.into()),
            None => Err(damaged(format!("the cluster at byte {offset} of the file cannot be decompressed"))),
        }
    }

    fn claim(&mut self, len: u64) -> Result<(), S::Error> {
        let overlap = || damaged::<S::Error>("its tables map the same bytes more than once".to_owned());
        self.unclaimed = self.unclaimed.checked_sub(len).ok_or_else(overlap)?;
        Ok(())
    }
}

fn damaged<E: From<ImageError>>(how: String) -> E {
    ImageError::Damaged(how).into()
}

/// Decodes the L2 entry at the start of `bytes`. A cluster of zeros has no place.
fn place(header: &Header, bytes: &[u8]) -> Result<Option<Place>, ()> {
    let entry = be64(bytes, 0) & !COPIED;
    if entry & COMPRESSED != 0 {
        let offset_bits = 62 - (header.cluster_bits - 8);
        let offset = entry & ((1 << offset_bits) - 1);
        let sectors = ((entry & !COMPRESSED) >> offset_bits) + 1;
        return Ok(Some(Place::Compressed { offset, len: sectors * SECTOR_SIZE - offset % SECTOR_SIZE }));
    }
    let offset = entry & OFFSET_MASK;
    let flags = entry & !OFFSET_MASK;
    let (zeros, present) = if header.has_subclusters {
        ((be64(bytes, 8) >> 32) as u32, be64(bytes, 8) as u32)
    } else {
        (0, if offset == 0 || flags == ZERO { 0 } else { u32::MAX })
    };
    let is_valid = (flags == 0 || (flags == ZERO && header.has_zero_flag))
        && offset.is_multiple_of(header.cluster_size())
        && zeros & present == 0
        && (offset != 0 || present == 0);
    if is_valid { Ok((present != 0).then_some(Place::Plain { offset, present })) } else { Err(()) }
}
