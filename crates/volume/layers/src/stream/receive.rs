//! Reading a snapshot from a stream. It is written to a layer that nobody sees, which one commit makes a snapshot.

use super::format::{Begin, Reader, Record};
use crate::admin::Diff;
use crate::{Cluster, Error, Volume};
use cairn_env::block::{BlockDevice, BlockOp};
use cairn_types::{Epoch, LayerId, VolumeId};
use cairn_wire::layer_header::LayerHeader;
use cairn_wire::mds::ask;
use cairn_wire::mds::catalog::check_name;
use cairn_wire::mds::layers::{ChainOf, LayerRequest, SnapshotInfo};
use cairn_wire::mds::{MdsError, MdsRequest};
use futures::{AsyncRead, TryStreamExt};

/// Records that are written at once.
const WRITES_IN_FLIGHT_MAX: usize = 8;

/// How a stream is received.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReceiveOptions {
    /// Discard what was written to the volume since its last snapshot.
    pub force: bool,
    /// Refuse to create a volume from a stream that is not encrypted.
    pub needs_encryption: bool,
}

/// Where an incremental stream goes.
struct Destination {
    base: LayerId,
    /// The head of the volume, which was seen to be empty.
    head: Option<(VolumeId, Epoch)>,
}

impl Cluster {
    /// Reads a stream into the volume `name`. A full stream creates that volume. An incremental one adds a snapshot to
    /// it, and gives it that snapshot's content. `progress` receives the bytes written so far and in all.
    ///
    /// # Errors
    /// [`Error::Stream`] for a bad stream, [`Error::Mds`] when it does not fit the volume. Nothing is left behind.
    pub async fn receive(
        &self,
        name: &str,
        input: impl AsyncRead + Unpin,
        options: ReceiveOptions,
        progress: impl Fn(u64, u64),
    ) -> Result<SnapshotInfo, Error> {
        let (reader, begin) = Reader::begin(input).await?;
        let destination = self.destination(name, &begin, options).await?;
        if options.needs_encryption && destination.is_none() && reader.encryption().is_none() {
            let why = "this cluster encrypts new volumes, and the stream is not encrypted; import an image of the \
                       snapshot instead, or accept plain data with `--encrypt none`";
            return Err(MdsError::Refused(why.to_owned()).into());
        }
        let base = destination.as_ref().map(|destination| destination.base);
        let size = begin.size;
        let marker =
            reader.encryption().map_or_else(|| self.backend().random_marker(), |encryption| encryption.marker());
        let request = ask::layers::ReceiveBegin { base, size, marker };
        // The abort has no effect after the commit.
        let (layer, abort) = self.begin(request, |made| Some(LayerRequest::ReceiveAbort { layer: made.layer })).await?;
        let received = async {
            let target = self.open_receiving(layer.layer).await?;
            let filled = async {
                if target.encryption() != reader.encryption() {
                    return Err(Error::Stream(format!("it is not encrypted in the same way as volume `{name}`")));
                }
                fill(&target, reader, &begin, progress).await?;
                let marker = self.chain(ChainOf::Layer(layer.layer)).await?.marker.ok_or(Error::Stale)?;
                let snapshot = Some(begin.snapshot.clone());
                target.write_header(LayerHeader { size, snapshot, ..LayerHeader::of(&layer, marker) }).await
            };
            filled.await.and(target.close().await)?;
            let label = begin.snapshot.clone();
            let volume_name = name.to_owned();
            let head = destination.and_then(|destination| destination.head);
            let commit = LayerRequest::ReceiveCommit { layer: layer.layer, size, label, volume_name, head };
            self.call_when_released(MdsRequest::Layer(commit)).await
        };
        let received = received.await;
        abort.finish().await;
        received?;
        self.record_head(layer.volume).await;
        self.snapshot_of(layer.volume, &begin.snapshot.name).await
    }

    /// Checks, before any data are read, what the commit will check again.
    async fn destination(
        &self,
        name: &str,
        begin: &Begin,
        options: ReceiveOptions,
    ) -> Result<Option<Destination>, Error> {
        let refused = |why: String| Error::Mds(MdsError::Refused(why));
        let (volume, base) = match (self.volume(name).await, &begin.base) {
            (Err(error), None) if error.is_not_found() => return Ok(check_name(name).map(|()| None)?),
            (Ok(_), None) => {
                return Err(MdsError::Exists(format!("a full stream creates its volume, and volume `{name}`")).into());
            }
            (Err(error), Some(base)) if error.is_not_found() => {
                return Err(refused(format!(
                    "the stream needs volume `{name}` with snapshot `{}`; receive that first",
                    base.name
                )));
            }
            (volume, Some(base)) => (volume?, base),
            (Err(error), None) => return Err(error),
        };
        self.finish_closing(volume.volume).await?;
        let snapshots = self.snapshots(Some(volume.volume)).await?;
        if snapshots.iter().any(|snapshot| snapshot.label.name == begin.snapshot.name) {
            return Err(MdsError::Exists(format!("snapshot `{name}@{}`", begin.snapshot.name)).into());
        }
        let missing = || {
            refused(format!(
                "volume `{name}` does not have snapshot `{}` ({}), which the stream builds on",
                base.name, base.id
            ))
        };
        let base = snapshots.iter().find(|snapshot| snapshot.label.id == base.id).ok_or_else(missing)?.layer;
        let of = ChainOf::Volume(volume.volume);
        if !self.chain(of).await?.layers[0].clean {
            self.settle(volume.volume).await?;
        }
        let chain = self.chain(of).await?;
        let head = &chain.layers[0];
        if head.held {
            return Err(Error::InUse(format!("volume `{name}` is in use")));
        }
        if options.force {
            return Ok(Some(Destination { base, head: None }));
        }
        let last = chain.layers.iter().find(|layer| layer.snapshot.is_some()).map(|layer| ChainOf::Layer(layer.layer));
        if Diff::new(self, last, of).await?.next().await?.is_some() {
            return Err(refused(format!(
                "volume `{name}` was written to since its last snapshot; take a snapshot of it, or discard those writes with --force"
            )));
        }
        Ok(Some(Destination { base, head: Some((head.data, head.epoch)) }))
    }
}

async fn fill(
    target: &Volume,
    reader: Reader<impl AsyncRead + Unpin>,
    begin: &Begin,
    progress: impl Fn(u64, u64),
) -> Result<(), Error> {
    let records =
        futures::stream::try_unfold(reader, async |mut reader| Ok(reader.next().await?.map(|record| (record, reader))));
    let mut done = 0;
    let write = |record: Record| {
        target.run(match record {
            Record::Zero(offset, len) => BlockOp::WriteZeroes { offset, len, fua: false },
            Record::Data(offset, data) => {
                done += data.len() as u64;
                progress(done, begin.data_size);
                BlockOp::Write { offset, data, fua: false }
            }
        })
    };
    records.map_ok(write).try_buffer_unordered(WRITES_IN_FLIGHT_MAX).try_for_each(async |_| Ok(())).await?;
    // A layer reads as zeros beyond its size, whatever its parent has there.
    target.run(BlockOp::WriteZeroes { offset: begin.size, len: target.size() - begin.size, fua: false }).await?;
    target.run(BlockOp::Flush).await.map(drop)
}
