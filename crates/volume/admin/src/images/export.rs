//! Turns a snapshot, or a volume by way of a temporary snapshot, into an image.

use super::encoder::Qcow2Encoder;
use super::leftovers::Transfer;
use super::{OnProgress, PIECE_SIZE, Progress, Result, unless_stopped};
use crate::jobs::activities::{Kind, Tracker};
use crate::snapshot_readers::{self, Reader};
use crate::transfer::{self, Piece};
use crate::{Error, Local, locks, snapshots, volumes};
use cairn_env_real::{clock, runtime};
use cairn_export::Volume;
use cairn_image::Format;
use cairn_image::qcow2::{ClusterCount, Layout};
use cairn_layers::admin::Diff;
use cairn_macros::boxed;
use cairn_wire::mds::VolumeInfo;
use cairn_wire::mds::layers::{ChainOf, SnapshotInfo};
use futures::stream::LocalBoxStream;
use futures::{StreamExt, TryStreamExt};
use std::rc::Rc;
use std::time::Duration;

const READS_IN_FLIGHT_MAX: usize = 32;
/// How long a stream is delayed to find the zeros that were written as data. Clients and proxies wait little longer.
const SCAN_TIME_MAX: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub enum Subject {
    /// A volume as it is now, whoever holds it.
    Volume(VolumeInfo),
    Snapshot(SnapshotInfo),
}

impl Subject {
    /// Returns `VOLUME` or `VOLUME@NAME`.
    pub fn name(&self) -> String {
        match self {
            Self::Volume(info) => info.name.clone(),
            Self::Snapshot(snapshot) => format!("{}@{}", snapshot.volume_name, snapshot.label.name),
        }
    }

    /// Refuses what cannot be exported, or not from this host, which needs the secret of an encrypted volume.
    #[boxed]
    pub async fn check(&self, local: &Local) -> Result<()> {
        let cluster = &local.cluster;
        let of = match self {
            Self::Volume(info) => {
                volumes::check_not_internal(&info.name, "exported").map_err(Error::from)?;
                if locks::is_locked(cluster, info.volume).await?
                    && !locks::is_mirror_primary(cluster, info.volume).await?
                {
                    let text =
                        format!("volume {} is a replica, a copy or a stand-in; export a snapshot of it", info.name);
                    return Err(Error::Refused(text).into());
                }
                ChainOf::Volume(info.volume)
            }
            Self::Snapshot(snapshot) => ChainOf::Layer(snapshot.layer),
        };
        if let Some(encryption) = cluster.encryption(of).await? {
            cluster.backend().cipher(encryption).await?;
        }
        Ok(())
    }
}

/// Gives `work` the content of `subject` at one instant. A snapshot that is taken for this is deleted afterwards, also
/// when `work` fails or `stop` ends first.
pub async fn export<T>(
    local: &Local,
    subject: &Subject,
    stop: impl Future<Output = ()>,
    work: impl AsyncFnOnce(&Snapshot) -> Result<T>,
) -> Result<T> {
    let job = Rc::new(Tracker::new(local, Kind::Export, subject.name()));
    job.run(Box::pin(run(local, subject, &job, job.stopped(stop), work))).await
}

async fn run<T>(
    local: &Local,
    subject: &Subject,
    job: &Rc<Tracker>,
    stop: impl Future<Output = ()>,
    work: impl AsyncFnOnce(&Snapshot) -> Result<T>,
) -> Result<T> {
    let mut stop = std::pin::pin!(stop);
    unless_stopped(&mut stop, subject.check(local)).await?;
    let read = async |info| {
        unless_stopped(stop, async { work(&Snapshot::open(local, info, Rc::clone(job)).await?).await }).await
    };
    let volume = match subject {
        Subject::Snapshot(info) => {
            let reader = Reader::begin(local, &[snapshot_readers::Snapshot::OfVolume(info.layer)]).await;
            let outcome = read(info.clone()).await;
            reader.end().await;
            return outcome;
        }
        Subject::Volume(info) => info,
    };
    let transfer = Transfer::begin(local, Some(volume.volume)).await?;
    let outcome = match local.cluster.create_snapshots(&[volume.volume], &transfer.snapshot_name()).await {
        Ok(mut taken) => read(taken.remove(0)).await,
        Err(error) => Err(error.into()),
    };
    transfer.end().await;
    outcome
}

/// The layout and size of an image, which must be known before it is streamed.
#[derive(Clone, Debug)]
pub struct Plan {
    layout: Option<Layout>,
    /// The size of the image in bytes.
    pub size: u64,
}

/// A snapshot that is open for reading during an export.
pub struct Snapshot {
    local: Local,
    info: SnapshotInfo,
    volume: Volume,
    job: Rc<Tracker>,
}

impl Snapshot {
    async fn open(local: &Local, info: SnapshotInfo, job: Rc<Tracker>) -> Result<Self> {
        snapshots::finish(&local.cluster, &info).await?;
        Ok(Self {
            volume: local.cluster.open(ChainOf::Layer(info.layer), true).await?,
            local: local.clone(),
            info,
            job,
        })
    }

    /// The size of the disk in bytes.
    pub fn size(&self) -> u64 {
        self.info.size
    }

    /// Finds out how large the image will be. For qcow2 this reads data for up to ten seconds. Zeros that were written
    /// beyond that point leave unused space in the image.
    #[boxed]
    pub async fn plan(&self, format: Format) -> Result<Plan> {
        if format == Format::Raw {
            return Ok(Plan { layout: None, size: self.size() });
        }
        Qcow2Encoder::check_size(self.size())?;
        let begun = clock::monotonic();
        let mut count = ClusterCount::default();
        let mut position = 0;
        let mut pieces = self.pieces().await?;
        while runtime::since(begun) < SCAN_TIME_MAX {
            match pieces.try_next().await? {
                Some(Piece::Data(offset, data)) => {
                    position = offset + data.len() as u64;
                    count.add(offset..position);
                }
                Some(Piece::Zero(offset, len)) => position = offset + len,
                None => {
                    position = self.size();
                    break;
                }
            }
        }
        if position < self.size() {
            let mut diff = self.allocated().await?;
            while let Some(extents) = diff.next().await? {
                let rest = extents
                    .iter()
                    .map(|extent| extent.offset.max(position)..self.size().min(extent.offset + extent.len));
                rest.filter(|range| !range.is_empty()).for_each(|range| count.add(range));
            }
        }
        let layout = Layout::new(self.size(), count.total());
        Ok(Plan { size: layout.file_size(), layout: Some(layout) })
    }

    /// Gives `sink` every byte of the image, in order.
    pub async fn send(
        &self,
        plan: &Plan,
        on_progress: OnProgress<'_>,
        mut sink: impl AsyncFnMut(Vec<u8>) -> Result<()>,
    ) -> Result<()> {
        let mut position = 0;
        let mut put = async |offset: u64, bytes: Vec<u8>| -> Result<()> {
            assert!(offset >= position, "byte {offset} comes after byte {position}");
            let mut bytes = Some(bytes).filter(|bytes| !bytes.is_empty());
            while position < offset || bytes.is_some() {
                let gap = offset.saturating_sub(position).min(PIECE_SIZE as u64) as usize;
                let piece = bytes.take_if(|_| gap == 0).unwrap_or_else(|| vec![0; gap]);
                position += piece.len() as u64;
                sink(piece).await?;
                on_progress(Progress { step: "exporting", done: position, total: Some(plan.size) });
            }
            Ok(())
        };
        match &plan.layout {
            None => self.put_raw(&|_| (), &mut put).await?,
            Some(layout) => {
                put(0, layout.header()).await?;
                self.put_qcow2(Some(layout), &|_| (), &mut put).await?;
            }
        }
        put(plan.size, Vec::new()).await
    }

    /// Gives `put` the parts of the image that are not zeros, each with its offset, and returns the size of the image.
    /// The header of qcow2 comes last.
    pub(super) async fn write_sparse(
        &self,
        format: Format,
        on_progress: OnProgress<'_>,
        mut put: impl AsyncFnMut(u64, Vec<u8>) -> Result<()>,
    ) -> Result<u64> {
        if format == Format::Raw {
            return self.put_raw(on_progress, &mut put).await.map(|()| self.size());
        }
        Qcow2Encoder::check_size(self.size())?;
        let layout = self.put_qcow2(None, on_progress, &mut put).await?;
        put(0, layout.header()).await.map(|()| layout.file_size())
    }

    /// Gives `put` the runs of blocks that are not zeros.
    async fn put_raw(
        &self,
        on_progress: OnProgress<'_>,
        put: &mut impl AsyncFnMut(u64, Vec<u8>) -> Result<()>,
    ) -> Result<()> {
        let report = |done| {
            self.job.set_progress("exporting", done, Some(self.size()));
            on_progress(Progress { step: "exporting", done, total: Some(self.size()) });
        };
        let mut pieces = self.pieces().await?;
        while let Some(piece) = pieces.try_next().await? {
            match piece {
                Piece::Data(offset, data) => put(offset, data.to_vec()).await.map(|()| report(offset))?,
                Piece::Zero(offset, _) => report(offset),
            }
        }
        report(self.size());
        Ok(())
    }

    /// Gives `put` everything but the header. Without a layout, the trailer follows the body directly.
    async fn put_qcow2(
        &self,
        layout: Option<&Layout>,
        on_progress: OnProgress<'_>,
        put: &mut impl AsyncFnMut(u64, Vec<u8>) -> Result<()>,
    ) -> Result<Layout> {
        let mut encoder = Qcow2Encoder::new(self.size());
        let mut encode = async |offset: u64, bytes: Vec<u8>| match encoder.push(offset, &bytes) {
            Some((start, piece)) => put(start, piece).await,
            None => Ok(()),
        };
        self.put_raw(on_progress, &mut encode).await?;
        encoder.finish(layout, put).await
    }

    async fn allocated(&self) -> Result<Diff> {
        Ok(Diff::new(&self.local.cluster, None, ChainOf::Layer(self.info.layer)).await?)
    }

    /// The allocated blocks in ascending order, as runs of data and runs of zeros.
    async fn pieces(&self) -> Result<LocalBoxStream<'_, crate::Result<Piece>>> {
        let size = self.size();
        let windows = futures::stream::try_unfold(self.allocated().await?, |mut diff| async move {
            Ok::<_, Error>(diff.next().await?.map(|extents| (extents, diff)))
        });
        let parts = windows.map_ok(move |extents| {
            let parts = extents.into_iter().flat_map(move |extent| transfer::split(extent, 0, size));
            futures::stream::iter(parts.map(Ok::<_, Error>))
        });
        let reads = parts.try_flatten().map_ok(move |part| transfer::read(&self.volume, part));
        let pieces =
            reads.try_buffered(READS_IN_FLIGHT_MAX).map_ok(|pieces| futures::stream::iter(pieces).map(Ok::<_, Error>));
        Ok(pieces.try_flatten().boxed_local())
    }
}
