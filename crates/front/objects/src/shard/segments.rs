//! The segment volumes of a shard. An owner appends only to segments that it created itself.

use super::blobs::{Extent, SegmentUse};
use super::versions::next_sequence;
use crate::catalog::{Layout, VOLUME_PREFIX, create_volume};
use crate::index::Worker;
use crate::scheme::{SCHEME, Scheme};
use crate::{Error, keys};
use cairn_env::block::{BlockOp, BlockReply};
use cairn_env::{Buf, BufMut};
use cairn_export::{Cluster, Volume};
use cairn_service::Store;
use cairn_wire::mds::MdsRequest;
use cairn_wire::mds::layers::ChainOf;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

const SEGMENT_SIZE: u64 = 1 << 30;
/// A segment that is not used for this long is closed.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// In a store with an encoding, a segment takes no more pieces after this long without one, if it has this size.
const PAUSE_MAX: Duration = Duration::from_secs(300);
const PAUSED_SIZE_MIN: u64 = 64 << 20;

pub struct Segments {
    cluster: Cluster,
    store: Store,
    name_prefix: String,
    template: Option<String>,
    /// Open volumes, and when each was last used.
    open: RefCell<BTreeMap<u64, (Volume, Instant)>>,
    /// The segment that takes new pieces, and its end.
    current: Cell<Option<(u64, u64)>>,
    /// The revision of the scheme with which that segment was created, and when it last took a piece.
    current_revision: Cell<u64>,
    appended: Cell<Instant>,
    creating: Mutex<()>,
}

impl Segments {
    pub fn new(cluster: Cluster, store: Store, layout: &Layout, shard: u16) -> Self {
        Self {
            cluster,
            store,
            name_prefix: format!("{VOLUME_PREFIX}{}-{shard}-segment-", layout.id),
            template: layout.template.clone(),
            open: RefCell::default(),
            current: Cell::new(None),
            current_revision: Cell::new(0),
            appended: Cell::new(Instant::now()),
            creating: Mutex::new(()),
        }
    }

    pub fn name(&self, segment: u64) -> String {
        format!("{}{segment:016x}", self.name_prefix)
    }

    async fn volume(&self, segment: u64) -> Result<Volume, Error> {
        if let Some((volume, used)) = self.open.borrow_mut().get_mut(&segment).filter(|(it, _)| !it.is_lost()) {
            *used = Instant::now();
            return Ok(volume.clone());
        }
        // The exclusive lease fences whatever an earlier owner still has in flight.
        let id = self.cluster.volume(&self.name(segment)).await?.volume;
        let volume = self.cluster.open(ChainOf::Volume(id), false).await?;
        self.open.borrow_mut().insert(segment, (volume.clone(), Instant::now()));
        Ok(volume)
    }

    pub fn current(&self) -> Option<u64> {
        self.current.get().map(|(segment, _)| segment)
    }

    /// Starts no more writes to this segment.
    pub fn seal(&self, segment: u64) {
        self.current.set(self.current.get().filter(|(current, _)| *current != segment));
    }

    /// The segments from number `first` on that take no more pieces, ascending. The current one joins them if it is
    /// older than the scheme at `revision`, or has waited for long to be erasure-coded.
    pub async fn closed(&self, index: &Worker, first: u64, scheme: Scheme, revision: u64) -> Result<Vec<u64>, Error> {
        let _creating = self.creating.lock().await;
        let has_paused = matches!(scheme, Scheme::Encoding(_)) && self.appended.get().elapsed() > PAUSE_MAX;
        let is_over = |end: u64| self.current_revision.get() < revision || (has_paused && end >= PAUSED_SIZE_MIN);
        self.current.set(self.current.get().filter(|(_, end)| !is_over(*end)));
        let current = self.current();
        let list = index.run(move |index| {
            let from = keys::numbered(keys::SEGMENTS, first);
            let all = index.scan::<SegmentUse>(&[keys::SEGMENTS], &from)?;
            all.map(|entry| keys::number_of(&entry?.0)).collect::<Result<Vec<u64>, Error>>()
        });
        Ok(list.await?.into_iter().filter(|segment| current.is_none_or(|current| *segment < current)).collect())
    }

    /// A segment is replicated while it fills, so that it becomes one sealed layer and not many.
    async fn create(&self, segment: u64) -> Result<(), Error> {
        let scheme = self.store.get::<Scheme>(SCHEME).await?;
        let settings = scheme.as_ref().map(|it| it.value.replicated()).unwrap_or_default();
        create_volume(&self.cluster, self.name(segment), SEGMENT_SIZE, self.template.clone(), settings).await?;
        self.volume(segment).await?;
        self.current_revision.set(scheme.map_or(0, |it| it.revision));
        Ok(())
    }

    async fn reserve(&self, index: &Worker, len: u32) -> Result<Extent, Error> {
        let _creating = self.creating.lock().await;
        let (segment, offset) = match self.current.get() {
            Some((segment, end)) if end + u64::from(len) <= SEGMENT_SIZE => (segment, end),
            _ => {
                // The record comes first, so that a crash leaves no volume that the index does not know.
                let record = index.run(|index| {
                    let segment = next_sequence(index)?;
                    index.put(keys::numbered(keys::SEGMENTS, segment), &SegmentUse::default());
                    Ok(segment)
                });
                let segment = record.await?;
                self.create(segment).await?;
                (segment, 0)
            }
        };
        let extent = Extent { segment, offset, len };
        self.current.set(Some((segment, offset + extent.padded_len())));
        self.appended.set(Instant::now());
        Ok(extent)
    }

    /// Writes a piece durably.
    pub async fn append(&self, index: &Worker, mut data: Buf) -> Result<Extent, Error> {
        let extent = self.reserve(index, data.len() as u32).await?;
        if extent.padded_len() != data.len() as u64 {
            let mut padded = BufMut::recycled(extent.padded_len() as usize);
            padded[..data.len()].copy_from_slice(&data);
            padded[data.len()..].fill(0);
            data = padded.freeze();
        }
        let write = BlockOp::Write { offset: extent.offset, data, fua: true };
        self.volume(extent.segment).await?.run(write).await?;
        Ok(extent)
    }

    pub async fn read(&self, extent: Extent) -> Result<Buf, Error> {
        let read = BlockOp::Read { offset: extent.offset, len: extent.len };
        let BlockReply::Data(pieces) = self.volume(extent.segment).await?.run(read).await? else {
            return Err(Error::unexpected_reply());
        };
        if let [whole] = &pieces[..] {
            return Ok(whole.clone());
        }
        let (mut all, mut at) = (BufMut::recycled(pieces.iter().map(|piece| piece.len()).sum()), 0);
        for piece in pieces {
            all[at..at + piece.len()].copy_from_slice(&piece);
            at += piece.len();
        }
        Ok(all.freeze())
    }

    /// Returns the space of pieces that nobody can read any more.
    pub async fn discard(&self, mut extents: Vec<Extent>) -> Result<(), Error> {
        extents.sort();
        for run in extents.chunk_by(|a, b| a.segment == b.segment && a.offset + a.padded_len() == b.offset) {
            let discard = BlockOp::Discard { offset: run[0].offset, len: run.iter().map(Extent::padded_len).sum() };
            self.volume(run[0].segment).await?.run(discard).await?;
        }
        Ok(())
    }

    /// Deletes the volume of a segment, if it exists.
    pub async fn delete(&self, segment: u64) -> Result<(), Error> {
        let volume = match self.cluster.volume(&self.name(segment)).await {
            Err(error) if error.is_not_found() => return Ok(()),
            other => other?.volume,
        };
        // Closing gives back the lease, which this client keeps for a while after it dropped an idle volume.
        let open = self.volume(segment).await?;
        self.open.borrow_mut().remove(&segment);
        open.close().await?;
        self.cluster.call(MdsRequest::VolumeDelete { volume }).await?;
        Ok(())
    }

    pub fn close_idle(&self) {
        self.open.borrow_mut().retain(|_, (_, used)| used.elapsed() < IDLE_MAX);
    }

    pub async fn close(&self) {
        // Every write was durable when it was answered, so a failed flush loses nothing.
        futures::future::join_all(self.open.take().into_values().map(|(volume, _)| volume.close())).await;
    }
}
