//! The qcow2 format, as specified in QEMU's `docs/interop/qcow2.rst`. All numbers are big-endian.

mod decompress;
mod header;
mod reader;
#[cfg(test)]
mod tests;
mod trailer;
mod writer;

pub use header::Header;
pub use reader::{Reader, Source};
pub use trailer::check_nothing_follows;
pub use writer::{CLUSTER_SIZE, ClusterCount, DISK_SIZE_MAX, Layout, Writer};

pub(crate) const MAGIC: &[u8] = b"QFI\xfb";
/// The bit of an L1 or L2 entry which says that the cluster has one reference.
const COPIED: u64 = 1 << 63;

fn be32(bytes: &[u8], offset: usize) -> u32 {
    u32::from_be_bytes(bytes[offset..offset + 4].try_into().expect("four bytes"))
}

fn be64(bytes: &[u8], offset: usize) -> u64 {
    u64::from_be_bytes(bytes[offset..offset + 8].try_into().expect("eight bytes"))
}
