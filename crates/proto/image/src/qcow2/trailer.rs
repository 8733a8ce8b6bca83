//! Finds data after the last cluster that an image uses.

use super::header::VERSION_AT;
use super::{Header, Source, be32, be64};
use crate::{HEAD_SIZE, ImageError};

const REFCOUNT_TABLE_OFFSET_AT: usize = 48;
const REFCOUNT_TABLE_CLUSTERS_AT: usize = 56;
const REFCOUNT_ORDER_AT: usize = 96;
/// The most that is read of the reference count table, as in QEMU.
const TABLE_SIZE_MAX: u64 = 8 << 20;
/// Blocks of counts that are searched from the end.
const EMPTY_BLOCKS_MAX: usize = 64;
const PIECE_SIZE: u64 = 1 << 20;

/// Refuses an image that is followed by anything but zeros.
///
/// # Errors
/// Those of the source, and [`ImageError`].
pub async fn check_nothing_follows<S: Source>(source: &S) -> Result<(), S::Error> {
    let mut position = used_end(source).await?;
    while position < source.size() {
        let data = source.next_data(position).await?;
        position = data.end.min(data.start + PIECE_SIZE);
        if source.read(data.start, (position - data.start) as usize).await?.iter().any(|byte| *byte != 0) {
            return Err(ImageError::BeyondQcow2.into());
        }
    }
    Ok(())
}

/// The end of the last cluster with a reference.
async fn used_end<S: Source>(source: &S) -> Result<u64, S::Error> {
    let read = async |offset: u64, len: u64| match len.min(source.size().saturating_sub(offset)) {
        0 => Ok(Vec::new()),
        len => source.read(offset, len as usize).await,
    };
    let head = read(0, HEAD_SIZE as u64).await?;
    let cluster_size = Header::parse(&head)?.cluster_size();
    let order = if be32(&head, VERSION_AT) > 2 { be32(&head, REFCOUNT_ORDER_AT).min(6) } else { 4 };
    let table_size = u64::from(be32(&head, REFCOUNT_TABLE_CLUSTERS_AT)) * cluster_size;
    let table = read(be64(&head, REFCOUNT_TABLE_OFFSET_AT), table_size.min(TABLE_SIZE_MAX)).await?;
    let blocks = table.chunks_exact(8).map(|entry| be64(entry, 0)).enumerate().rev().filter(|(_, block)| *block > 0);
    for (index, block) in blocks.take(EMPTY_BLOCKS_MAX) {
        if let Some(last) = read(block, cluster_size).await?.iter().rposition(|byte| *byte != 0) {
            let bits = (index as u64 * cluster_size + last as u64 + 1) * 8;
            return Ok(bits.div_ceil(1 << order).saturating_mul(cluster_size));
        }
    }
    Ok(0)
}
