//! The segments of a shard. An owner appends only to segments that it created itself.

use super::blobs::{Extent, SegmentUse};
use super::versions::next_sequence;
use crate::index::Worker;
use crate::scheme::Form;
use crate::{Error, keys};
use cairn_env::block::{BlockOp, BlockReply};
use cairn_env::{Buf, BufMut};
use cairn_types::VolumeId;
use std::cell::Cell;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

pub const SEGMENT_SIZE: u64 = 1 << 30;
/// In a store that seals, a segment takes no more pieces after this long without one, if it has this size.
const PAUSE_MAX: Duration = Duration::from_secs(300);
const PAUSED_SIZE_MIN: u64 = 64 << 20;

/// Where segments are stored.
pub trait Volumes {
    /// Returns the id of the volume, and the revision of the scheme that it got.
    async fn create(&self, segment: u64) -> Result<(VolumeId, u64), Error>;
    async fn run(&self, segment: u64, op: BlockOp) -> Result<BlockReply, Error>;
    /// Deletes the volume of a segment, if it exists.
    async fn delete(&self, segment: u64) -> Result<(), Error>;
}

pub struct Segments<V> {
    pub volumes: V,
    /// The segment that takes new pieces, and its end.
    current: Cell<Option<(u64, u64)>>,
    /// The revision of the scheme with which that segment was created, and when it last took a piece.
    current_revision: Cell<u64>,
    appended: Cell<Instant>,
    creating: Mutex<()>,
}

impl<V: Volumes> Segments<V> {
    pub fn new(volumes: V) -> Self {
        Self {
            volumes,
            current: Cell::new(None),
            current_revision: Cell::new(0),
            appended: Cell::new(Instant::now()),
            creating: Mutex::new(()),
        }
    }

    pub fn current(&self) -> Option<u64> {
        self.current.get().map(|(segment, _)| segment)
    }

    /// Starts no more writes to this segment.
    pub fn seal(&self, segment: u64) {
        self.current.set(self.current.get().filter(|(current, _)| *current != segment));
    }

    /// The segments from number `first` on that take no more pieces, ascending. The current one joins them if it is
    /// older than `form`, or has waited for long to be sealed.
    pub async fn closed(&self, index: &Worker, first: u64, form: Form) -> Result<Vec<u64>, Error> {
        let _creating = self.creating.lock().await;
        let has_paused = form.seals() && self.appended.get().elapsed() > PAUSE_MAX;
        let is_over = |end: u64| self.current_revision.get() < form.revision || (has_paused && end >= PAUSED_SIZE_MIN);
        self.current.set(self.current.get().filter(|(_, end)| !is_over(*end)));
        let current = self.current();
        let list = index.run(move |index| {
            let from = keys::numbered(keys::SEGMENTS, first);
            let all = index.scan::<SegmentUse>(&[keys::SEGMENTS], &from)?;
            all.map(|entry| keys::number_of(&entry?.0)).collect::<Result<Vec<u64>, Error>>()
        });
        Ok(list.await?.into_iter().filter(|segment| current.is_none_or(|current| *segment < current)).collect())
    }

    /// The current segment, if it has taken no piece for long.
    pub fn resting(&self) -> Option<u64> {
        self.current().filter(|_| self.appended.get().elapsed() > PAUSE_MAX)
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
                let (volume, revision) = self.volumes.create(segment).await?;
                let record = index.run(move |index| {
                    index.put(keys::numbered(keys::VOLUMES, segment), &volume.0);
                    Ok(())
                });
                record.await?;
                self.current_revision.set(revision);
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
        self.volumes.run(extent.segment, write).await?;
        Ok(extent)
    }

    pub async fn read(&self, extent: Extent) -> Result<Buf, Error> {
        let read = BlockOp::Read { offset: extent.offset, len: extent.len };
        let BlockReply::Data(pieces) = self.volumes.run(extent.segment, read).await? else {
            return Err(Error::unexpected_reply());
        };
        if let [whole] = &pieces[..] {
            return Ok(whole.clone());
        }
        let mut all = BufMut::recycled(pieces.iter().map(|piece| piece.len()).sum());
        let mut at = 0;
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
            self.volumes.run(run[0].segment, discard).await?;
        }
        Ok(())
    }
}
