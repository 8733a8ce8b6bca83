//! Reads what differs between two snapshots.

use super::Piece;
use crate::{Error, Result};
use cairn_env::Buf;
use cairn_env::block::{BlockOp, BlockReply, Extent};
use cairn_export::{Cluster, Volume};
use cairn_layers::admin::Diff;
use cairn_macros::boxed;
use cairn_types::BLOCK_SIZE;
use cairn_wire::mds::layers::{ChainOf, SnapshotInfo};
use futures::{StreamExt, TryStreamExt};

const READ_SIZE_MAX: u64 = 256 << 10;
const READS_IN_FLIGHT_MAX: usize = 32;

/// An upper bound of the bytes of data in which `to` differs from `from`, or from zeros.
#[boxed]
pub async fn changed_size(cluster: &Cluster, from: Option<ChainOf>, to: ChainOf) -> Result<u64> {
    changed_size_after(cluster, from, to, 0).await
}

/// As [`changed_size`], from the byte offset `start` on.
#[boxed]
pub async fn changed_size_after(cluster: &Cluster, from: Option<ChainOf>, to: ChainOf, start: u64) -> Result<u64> {
    let mut diff = Diff::new(cluster, from, to).await?;
    let mut size = 0;
    let rest = |extent: &Extent| (extent.offset + extent.len).saturating_sub(extent.offset.max(start));
    while let Some(extents) = diff.next().await? {
        size += extents.iter().filter(|extent| extent.data).map(rest).sum::<u64>();
    }
    Ok(size)
}

/// True when anything was written or discarded between the two.
#[boxed]
pub async fn differs(cluster: &Cluster, from: ChainOf, to: ChainOf) -> Result<bool> {
    Ok(Diff::new(cluster, Some(from), to).await?.next().await?.is_some())
}

/// Gives `sink` what turns `base`, or zeros, into `snapshot`, in ascending order from the byte `start` on.
pub async fn read_changes(
    cluster: &Cluster,
    snapshot: &SnapshotInfo,
    base: Option<&SnapshotInfo>,
    start: u64,
    mut sink: impl AsyncFnMut(Piece) -> Result<()>,
) -> Result<()> {
    crate::snapshots::finish(cluster, snapshot).await?;
    let of = ChainOf::Layer(snapshot.layer);
    let mut diff = Diff::new(cluster, base.map(|base| ChainOf::Layer(base.layer)), of).await?;
    let source = cluster.open_stored(of, true).await?;
    while let Some(extents) = diff.next().await? {
        let parts = extents.into_iter().flat_map(|extent| split(extent, start, snapshot.size));
        let mut reads = futures::stream::iter(parts).map(|part| read(&source, part)).buffered(READS_IN_FLIGHT_MAX);
        while let Some(pieces) = reads.try_next().await? {
            for piece in pieces.into_iter().filter(|piece| base.is_some() || matches!(piece, Piece::Data(..))) {
                sink(piece).await?;
            }
        }
    }
    Ok(())
}

/// Clips an extent to `start..end`, and splits data into parts that one read can fetch.
pub(crate) fn split(extent: Extent, start: u64, end: u64) -> impl Iterator<Item = Extent> {
    let start = start.max(extent.offset);
    let end = end.min(extent.offset + extent.len);
    let step = if extent.data { READ_SIZE_MAX } else { 1 << 62 };
    (start..end).step_by(step as usize).map(move |offset| Extent { offset, len: step.min(end - offset), ..extent })
}

pub(crate) async fn read(source: &Volume, Extent { offset, len, data }: Extent) -> Result<Vec<Piece>> {
    if !data {
        return Ok(vec![Piece::Zero(offset, len)]);
    }
    let BlockReply::Data(parts) = source.run(BlockOp::Read { offset, len: len as u32 }).await? else {
        return Err(Error::Refused("a read was not answered with data".to_owned()));
    };
    let content = match &parts[..] {
        [whole] => whole.clone(),
        parts => Buf::copy_from(&parts.iter().map(|part| &part[..]).collect::<Vec<_>>().concat()),
    };
    Ok(runs(offset, &content))
}

/// Splits whole blocks into runs of data and runs of zeros.
pub(crate) fn runs(offset: u64, content: &Buf) -> Vec<Piece> {
    let is_zero: Vec<bool> = content.chunks(BLOCK_SIZE).map(|block| block == [0; BLOCK_SIZE]).collect();
    let mut at = 0;
    let piece = |run: &[bool]| {
        let start = at;
        let len = run.len() * BLOCK_SIZE;
        at += len;
        if run[0] {
            Piece::Zero(offset + start as u64, len as u64)
        } else {
            Piece::Data(offset + start as u64, content.slice(start, len))
        }
    };
    is_zero.chunk_by(|a, b| a == b).map(piece).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_of_zeros_are_not_sent_as_data() {
        let content = Buf::copy_from(&[vec![1; 4096], vec![0; 8192], vec![2; 4096]].concat());
        let data = |offset, byte| Piece::Data(offset, Buf::copy_from(&[byte; 4096]));
        assert_eq!(runs(8192, &content), [data(8192, 1), Piece::Zero(12_288, 8192), data(20_480, 2)]);
    }

    #[test]
    fn an_extent_is_clipped_to_what_is_still_missing() {
        let parts = |data, start| {
            let parts = split(Extent { offset: 0, len: 1 << 20, data }, start, 600 << 10);
            parts.map(|part| (part.offset >> 10, part.len >> 10)).collect::<Vec<_>>()
        };
        assert_eq!(parts(true, 100 << 10), [(100, 256), (356, 244)]);
        assert_eq!(parts(false, 100 << 10), [(100, 500)]);
        assert_eq!(parts(true, 700 << 10), []);
    }
}
