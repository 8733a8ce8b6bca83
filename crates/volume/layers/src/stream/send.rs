//! Writing a snapshot to a stream.

use super::format::{Begin, Record, Writer};
use crate::admin::Diff;
use crate::blocks::{self, PIECE, Stored};
use crate::{Cluster, Error, Volume};
use cairn_env::block::{BlockOp, BlockReply, Extent};
use cairn_types::BLOCK_SIZE_U64;
use cairn_wire::mds::layers::{ChainOf, SnapshotInfo};
use futures::{AsyncWrite, StreamExt, TryStreamExt};

/// Pieces that are read ahead of the output.
const READS_IN_FLIGHT_MAX: usize = 8;

impl Cluster {
    /// Writes `snapshot` to `out`: all of it, or what differs from `base`. `progress` receives the bytes read so far
    /// and in all.
    ///
    /// # Errors
    /// [`Error::Io`] when the output fails, others when the snapshot cannot be read. The stream then lacks its end.
    pub async fn send(
        &self,
        snapshot: &SnapshotInfo,
        base: Option<&SnapshotInfo>,
        out: impl AsyncWrite + Unpin,
        progress: impl Fn(u64, u64),
    ) -> Result<(), Error> {
        let from = base.map(|base| ChainOf::Layer(base.layer));
        let to = ChainOf::Layer(snapshot.layer);
        let size = snapshot.size;
        let mut diff = Diff::new(self, from, to).await?;
        let mut data_size = 0;
        while let Some(extents) = diff.next().await? {
            data_size += extents.iter().filter(|extent| extent.data).map(|extent| extent.len).sum::<u64>();
        }
        let source = self.open_stored(to, true).await?;
        let begin =
            Begin { snapshot: snapshot.label.clone(), base: base.map(|base| base.label.clone()), size, data_size };
        let mut writer = Writer::begin_with(out, &begin, self.encryption(to).await?).await?;
        let mut done = 0;
        let mut diff = Diff::new(self, from, to).await?;
        while let Some(extents) = diff.next().await? {
            let pieces = extents.into_iter().flat_map(|extent| pieces(extent, size));
            let mut read =
                futures::stream::iter(pieces).map(|piece| records(&source, piece)).buffered(READS_IN_FLIGHT_MAX);
            while let Some((piece, records)) = read.try_next().await? {
                // Without a base the receiver starts from zeros.
                for record in records.iter().filter(|record| base.is_some() || matches!(record, Record::Data(..))) {
                    writer.record(record).await?;
                }
                done += if piece.data { piece.len } else { 0 };
                progress(done, data_size);
            }
        }
        writer.end().await
    }
}

/// The part of an extent below `size`, data cut into pieces.
fn pieces(extent: Extent, size: u64) -> impl Iterator<Item = Extent> {
    let unit = if extent.data { PIECE * BLOCK_SIZE_U64 } else { 1 << 62 };
    let pieces = blocks::split(extent.offset..size.min(extent.offset + extent.len), unit);
    pieces.map(move |bytes| Extent { offset: bytes.start, len: bytes.end - bytes.start, data: extent.data })
}

async fn records(source: &Volume, piece: Extent) -> Result<(Extent, Vec<Record>), Error> {
    if !piece.data {
        return Ok((piece, vec![Record::Zero(piece.offset, piece.len)]));
    }
    let BlockReply::Data(parts) = source.run(BlockOp::Read { offset: piece.offset, len: piece.len as u32 }).await?
    else {
        unreachable!("a read is answered with data");
    };
    let content = blocks::concat(&parts).freeze();
    let records = blocks::runs(piece.offset / BLOCK_SIZE_U64, &content, None).map(|(kind, run, data)| match kind {
        Stored::Data => Record::Data(run.start * BLOCK_SIZE_U64, data),
        Stored::Absent | Stored::Zeroed => Record::Zero(run.start * BLOCK_SIZE_U64, blocks::bytes(&run)),
    });
    Ok((piece, records.collect()))
}
