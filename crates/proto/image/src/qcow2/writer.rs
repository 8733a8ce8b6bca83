//! Writes an image in one ascending pass.
//!
//! The file has the header, the body and the trailer. In the body each L2 table follows its data. The trailer has the
//! reference counts and the L1 table. The header depends only on the size of the body, so a file gets it last, and a
//! stream gets it first from an upper bound of that size.

use super::header::{self, V3_SIZE};
use super::{COPIED, MAGIC};
use std::ops::Range;

// Byte offsets of the header fields that the reader ignores.
const REFCOUNT_TABLE_OFFSET_AT: usize = 48;
const REFCOUNT_TABLE_CLUSTERS_AT: usize = 56;
const REFCOUNT_ORDER_AT: usize = 96;

const CLUSTER_BITS: u32 = 16;
/// The size in bytes of the clusters that are written, which is QEMU's default.
pub const CLUSTER_SIZE: u64 = 1 << CLUSTER_BITS;
/// The largest disk whose tables QEMU opens, rounded down to a power of two.
pub const DISK_SIZE_MAX: u64 = 1 << 50;
const TABLE_ENTRY_COUNT: u64 = CLUSTER_SIZE / 8;
/// Reference counts have 2^4 bits.
const REFCOUNT_ORDER: u32 = 4;
const REFCOUNT_BLOCK_ENTRY_COUNT: u64 = CLUSTER_SIZE / 2;

/// Counts the clusters of the body that ranges of the disk need.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClusterCount {
    total: u64,
    /// The first cluster of the disk and the first L2 table that are not counted yet.
    next: [u64; 2],
}

impl ClusterCount {
    /// Adds a range of bytes. Ranges must ascend.
    pub fn add(&mut self, range: Range<u64>) {
        for (next, span) in self.next.iter_mut().zip([CLUSTER_SIZE, CLUSTER_SIZE * TABLE_ENTRY_COUNT]) {
            let first = (range.start / span).max(*next);
            let end = range.end.div_ceil(span);
            self.total += end.saturating_sub(first);
            *next = end.max(*next);
        }
    }

    /// The number of clusters.
    pub fn total(&self) -> u64 {
        self.total
    }
}

/// Where the parts of the trailer are, in clusters.
#[derive(Clone, Debug)]
pub struct Layout {
    disk_size: u64,
    refcount_table: Range<u64>,
    refcount_blocks: Range<u64>,
    l1: Range<u64>,
}

impl Layout {
    /// The layout of an image whose body has `body_count` clusters.
    pub fn new(disk_size: u64, body_count: u64) -> Self {
        assert!((1..=DISK_SIZE_MAX).contains(&disk_size), "a disk of {disk_size} bytes");
        let start = 1 + body_count;
        let mut block_count = 1u64;
        // The blocks of reference counts also count themselves and their table.
        loop {
            let refcount_table = start..start + block_count.div_ceil(TABLE_ENTRY_COUNT);
            let refcount_blocks = refcount_table.end..refcount_table.end + block_count;
            let l1 = refcount_blocks.end..refcount_blocks.end + l1_count(disk_size).div_ceil(TABLE_ENTRY_COUNT);
            if l1.end <= block_count * REFCOUNT_BLOCK_ENTRY_COUNT {
                return Self { disk_size, refcount_table, refcount_blocks, l1 };
            }
            block_count = l1.end.div_ceil(REFCOUNT_BLOCK_ENTRY_COUNT);
        }
    }

    /// The offset in bytes at which the trailer starts.
    pub fn trailer_offset(&self) -> u64 {
        self.refcount_table.start * CLUSTER_SIZE
    }

    /// The size of the file in bytes. It ends with the last entry of the L1 table, so a reader notices any truncation.
    pub fn file_size(&self) -> u64 {
        self.l1.start * CLUSTER_SIZE + 8 * l1_count(self.disk_size)
    }

    /// The start of the first cluster. The rest of that cluster is zeros.
    pub fn header(&self) -> Vec<u8> {
        let mut header = vec![0; V3_SIZE];
        let mut put = |offset: usize, bytes: &[u8]| header[offset..offset + bytes.len()].copy_from_slice(bytes);
        put(0, MAGIC);
        put(header::VERSION_AT, &3u32.to_be_bytes());
        put(header::CLUSTER_BITS_AT, &CLUSTER_BITS.to_be_bytes());
        put(header::SIZE_AT, &self.disk_size.to_be_bytes());
        put(header::L1_SIZE_AT, &(l1_count(self.disk_size) as u32).to_be_bytes());
        put(header::L1_TABLE_OFFSET_AT, &(self.l1.start * CLUSTER_SIZE).to_be_bytes());
        put(REFCOUNT_TABLE_OFFSET_AT, &self.trailer_offset().to_be_bytes());
        put(REFCOUNT_TABLE_CLUSTERS_AT, &((self.refcount_table.end - self.refcount_table.start) as u32).to_be_bytes());
        put(REFCOUNT_ORDER_AT, &REFCOUNT_ORDER.to_be_bytes());
        put(header::HEADER_LENGTH_AT, &(V3_SIZE as u32).to_be_bytes());
        header
    }
}

fn l1_count(disk_size: u64) -> u64 {
    disk_size.div_ceil(CLUSTER_SIZE * TABLE_ENTRY_COUNT)
}

/// Makes the body, which starts at [`CLUSTER_SIZE`] in the file, and the trailer. It holds two clusters, and 16 bytes
/// for each L2 table.
#[derive(Default)]
pub struct Writer {
    /// The index on the disk and the content of the cluster that is being filled.
    cluster: Option<(u64, Vec<u8>)>,
    /// The index in the L1 table and the content of the L2 table that is being filled.
    table: Option<(u64, Vec<u8>)>,
    /// The index and the value of each L1 entry that is not zero.
    l1: Vec<(u64, u64)>,
    body_count: u64,
    position: u64,
}

impl Writer {
    /// Takes bytes of the disk, and appends to `body` what is complete. Offsets must ascend, and what is left out reads
    /// as zeros.
    pub fn write(&mut self, mut offset: u64, mut bytes: &[u8], body: &mut Vec<u8>) {
        assert!(offset >= self.position, "byte {offset} comes after byte {}", self.position);
        self.position = offset + bytes.len() as u64;
        while !bytes.is_empty() {
            let index = offset / CLUSTER_SIZE;
            let start = (offset % CLUSTER_SIZE) as usize;
            if self.cluster.as_ref().is_some_and(|(open, _)| *open != index) {
                self.end_cluster(body);
            }
            let (_, cluster) = self.cluster.get_or_insert_with(|| (index, vec![0; CLUSTER_SIZE as usize]));
            let (part, rest) = bytes.split_at(bytes.len().min(cluster.len() - start));
            cluster[start..start + part.len()].copy_from_slice(part);
            offset += part.len() as u64;
            bytes = rest;
        }
    }

    /// Appends the rest of the body, and returns the number of its clusters.
    pub fn end_body(&mut self, body: &mut Vec<u8>) -> u64 {
        self.end_cluster(body);
        self.end_table(body);
        self.body_count
    }

    /// The trailer, in pieces of at most a cluster. Clusters between the body and the trailer are marked as free.
    pub fn trailer<'a>(&'a self, layout: &'a Layout) -> impl Iterator<Item = Vec<u8>> + 'a {
        let Layout { refcount_table, refcount_blocks, l1, disk_size } = layout;
        assert!(self.body_count < refcount_table.start, "the body overlaps the trailer");
        let block_count = refcount_blocks.end - refcount_blocks.start;
        let table = pieces((refcount_table.end - refcount_table.start) * TABLE_ENTRY_COUNT, move |index| {
            (if index < block_count { (refcount_blocks.start + index) * CLUSTER_SIZE } else { 0 }).to_be_bytes()
        });
        let blocks = pieces(block_count * REFCOUNT_BLOCK_ENTRY_COUNT, move |index| {
            u16::from(index <= self.body_count || (refcount_table.start..l1.end).contains(&index)).to_be_bytes()
        });
        let l1 = pieces(l1_count(*disk_size), move |index| {
            self.l1.binary_search_by_key(&index, |entry| entry.0).map_or(0, |found| self.l1[found].1).to_be_bytes()
        });
        table.chain(blocks).chain(l1)
    }

    fn end_cluster(&mut self, body: &mut Vec<u8>) {
        let Some((index, cluster)) = self.cluster.take() else { return };
        let l1_index = index / TABLE_ENTRY_COUNT;
        let at = 8 * (index % TABLE_ENTRY_COUNT) as usize;
        if self.table.as_ref().is_some_and(|(open, _)| *open != l1_index) {
            self.end_table(body);
        }
        let entry = self.append(&cluster, body);
        let (_, table) = self.table.get_or_insert_with(|| (l1_index, vec![0; CLUSTER_SIZE as usize]));
        table[at..at + 8].copy_from_slice(&entry.to_be_bytes());
    }

    fn end_table(&mut self, body: &mut Vec<u8>) {
        let Some((index, table)) = self.table.take() else { return };
        let entry = self.append(&table, body);
        self.l1.push((index, entry));
    }

    /// Returns the table entry that points to the cluster.
    fn append(&mut self, cluster: &[u8], body: &mut Vec<u8>) -> u64 {
        body.extend_from_slice(cluster);
        self.body_count += 1;
        (self.body_count * CLUSTER_SIZE) | COPIED
    }
}

/// A table of `count` entries, cut into clusters.
fn pieces<const N: usize>(count: u64, entry: impl Fn(u64) -> [u8; N]) -> impl Iterator<Item = Vec<u8>> {
    let step = CLUSTER_SIZE as usize / N;
    (0..count).step_by(step).map(move |first| (first..count.min(first + step as u64)).flat_map(&entry).collect())
}
