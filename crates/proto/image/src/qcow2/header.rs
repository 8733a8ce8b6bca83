//! Parses the header, and refuses an image that cannot be read by itself.

use super::decompress::Compression;
use super::{MAGIC, be32, be64};
use crate::ImageError;

// Byte offsets of the header's fields.
pub(super) const VERSION_AT: usize = 4;
pub(super) const BACKING_FILE_OFFSET_AT: usize = 8;
pub(super) const CLUSTER_BITS_AT: usize = 20;
pub(super) const SIZE_AT: usize = 24;
pub(super) const CRYPT_METHOD_AT: usize = 32;
pub(super) const L1_SIZE_AT: usize = 36;
pub(super) const L1_TABLE_OFFSET_AT: usize = 40;
pub(super) const INCOMPATIBLE_FEATURES_AT: usize = 72;
pub(super) const HEADER_LENGTH_AT: usize = 100;

const COMPRESSION_TYPE_DEFLATE: u8 = 0;
const COMPRESSION_TYPE_ZSTD: u8 = 1;

const V2_SIZE: usize = 72;
pub(super) const V3_SIZE: usize = 104;
/// Clusters have 512 bytes to 2 MiB, as in QEMU.
const CLUSTER_BITS_MIN: u32 = 9;
const CLUSTER_BITS_MAX: u32 = 21;
const SUBCLUSTERS_CLUSTER_BITS_MIN: u32 = 14;
const DISK_SIZE_MAX: u64 = 1 << 62;

// The incompatible features. In a dirty image only the reference counts are stale, and those are not read.
const DIRTY: u64 = 1;
const CORRUPT: u64 = 1 << 1;
const DATA_FILE: u64 = 1 << 2;
const COMPRESSION_TYPE: u64 = 1 << 3;
const EXTENDED_L2: u64 = 1 << 4;

/// What a reader needs of a header.
#[derive(Clone, Copy, Debug)]
pub struct Header {
    /// The size of the disk in bytes.
    pub disk_size: u64,
    pub(super) cluster_bits: u32,
    pub(super) l1_offset: u64,
    pub(super) has_zero_flag: bool,
    pub(super) has_subclusters: bool,
    pub(super) compression: Compression,
}

impl Header {
    /// Parses the first [`crate::HEAD_SIZE`] bytes of an image, or all of a shorter one.
    ///
    /// # Errors
    /// [`ImageError`].
    pub fn parse(head: &[u8]) -> Result<Self, ImageError> {
        if !head.starts_with(MAGIC) {
            return Err(ImageError::NotQcow2);
        }
        require(head, 8)?;
        let version = be32(head, VERSION_AT);
        match version {
            2 => require(head, V2_SIZE)?,
            3 => require(head, V3_SIZE)?,
            other => return Err(ImageError::Version(other)),
        }
        let features = if version == 3 { be64(head, INCOMPATIBLE_FEATURES_AT) } else { 0 };
        let unknown = features & !(DIRTY | CORRUPT | DATA_FILE | COMPRESSION_TYPE | EXTENDED_L2);
        let refusals = [
            (be64(head, BACKING_FILE_OFFSET_AT) != 0, ImageError::BackingFile),
            (features & DATA_FILE != 0, ImageError::DataFile),
            (be32(head, CRYPT_METHOD_AT) != 0, ImageError::Encrypted),
            (features & CORRUPT != 0, ImageError::MarkedCorrupt),
            (unknown != 0, ImageError::UnknownFeatures(unknown)),
            (be64(head, SIZE_AT) == 0, ImageError::Empty),
        ];
        if let Some((_, error)) = refusals.into_iter().find(|(applies, _)| *applies) {
            return Err(error);
        }
        let header = Self {
            disk_size: be64(head, SIZE_AT),
            cluster_bits: be32(head, CLUSTER_BITS_AT),
            l1_offset: be64(head, L1_TABLE_OFFSET_AT),
            has_zero_flag: version == 3 && features & EXTENDED_L2 == 0,
            has_subclusters: features & EXTENDED_L2 != 0,
            compression: if version == 3 { compression(head, features)? } else { Compression::Deflate },
        };
        header.check(be32(head, L1_SIZE_AT)).map(|()| header).map_err(ImageError::Damaged)
    }

    fn check(&self, l1_count: u32) -> Result<(), String> {
        let bits_min = if self.has_subclusters { SUBCLUSTERS_CLUSTER_BITS_MIN } else { CLUSTER_BITS_MIN };
        if !(bits_min..=CLUSTER_BITS_MAX).contains(&self.cluster_bits) {
            return Err(format!("its cluster size of 2^{} bytes is out of range", self.cluster_bits));
        }
        if self.disk_size > DISK_SIZE_MAX || u64::from(l1_count) < self.l1_count() {
            return Err(format!("its L1 table does not cover its disk of {} bytes", self.disk_size));
        }
        if self.l1_offset == 0 || !self.l1_offset.is_multiple_of(self.cluster_size()) {
            return Err(format!("its L1 table is at the invalid offset {}", self.l1_offset));
        }
        Ok(())
    }

    pub(super) fn cluster_size(&self) -> u64 {
        1 << self.cluster_bits
    }

    pub(super) fn l2_entry_size(&self) -> u64 {
        if self.has_subclusters { 16 } else { 8 }
    }

    /// The bytes of the disk that one L2 table maps.
    pub(super) fn l2_span(&self) -> u64 {
        self.cluster_size() / self.l2_entry_size() * self.cluster_size()
    }

    /// The entries of the L1 table that map the disk. Further ones belong to the saved state of a machine.
    pub(super) fn l1_count(&self) -> u64 {
        self.disk_size.div_ceil(self.l2_span())
    }
}

fn require(head: &[u8], size: usize) -> Result<(), ImageError> {
    if head.len() < size {
        Err(ImageError::Truncated { what: "its header", end: size as u64, size: head.len() as u64 })
    } else {
        Ok(())
    }
}

fn compression(head: &[u8], features: u64) -> Result<Compression, ImageError> {
    let kind = match be32(head, HEADER_LENGTH_AT) as usize {
        size @ ..V3_SIZE => return Err(ImageError::Damaged(format!("its header claims to have {size} bytes"))),
        V3_SIZE => COMPRESSION_TYPE_DEFLATE,
        _ => require(head, V3_SIZE + 1).map(|()| head[V3_SIZE])?,
    };
    match (kind, features & COMPRESSION_TYPE != 0) {
        (COMPRESSION_TYPE_DEFLATE, false) => Ok(Compression::Deflate),
        (COMPRESSION_TYPE_ZSTD, true) => Ok(Compression::Zstd),
        (COMPRESSION_TYPE_DEFLATE | COMPRESSION_TYPE_ZSTD, _) => {
            Err(ImageError::Damaged("its compression type contradicts its features".to_owned()))
        }
        (other, _) => Err(ImageError::UnknownCompression(other)),
    }
}
