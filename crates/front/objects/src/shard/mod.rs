//! A shard as its owner serves it. Everything here runs on the client's thread, except the transactions of the index.

#[doc(hidden)]
pub mod blobs;
mod conversion;
mod maintenance;
mod segments;
#[cfg(test)]
mod tests;
pub mod versions;

use crate::catalog::Layout;
use crate::index::{Index, Worker};
use crate::protocol::{BLOCK_SIZE, Blob, Call, Outcome, Reply, Request};
use crate::{Error, keys, listing};
use blobs::{Extent, INLINE_MAX, Place, StoredPiece};
use bytes::Bytes;
use cairn_env::Buf;
use cairn_export::Volume;
use cairn_service::{Local, SharedVolume, Store};
use cairn_types::VolumeId;
use cairn_wire::mds::layers::ChainOf;
use segments::Segments;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::RwLock;
use tokio::time::Instant;

/// How long closing waits for the requests in progress.
const DRAIN_MAX: Duration = Duration::from_secs(5);

pub struct Shard {
    number: u16,
    local: Local,
    /// The index volume. Its lease makes this gateway the owner.
    volume: Volume,
    volume_id: VolumeId,
    index: Worker,
    segments: Segments,
    /// Requests hold it shared.
    requests: RwLock<()>,
    /// Requests hold this one too. A barrier replaces it, and waits for those that may know an old place of a piece.
    since_barrier: RefCell<Arc<RwLock<()>>>,
    /// When each body was last reported to be in use.
    in_use: RefCell<BTreeMap<u128, Instant>>,
    is_closed: Cell<bool>,
}

fn apply(index: &mut Index, request: Request) -> Result<Reply, Error> {
    match request {
        Request::Key(at, request) => versions::apply(index, &at, request),
        Request::Scan(scan) => listing::scan(index, &scan),
        Request::Close { bucket, epoch } => versions::close(index, bucket, epoch).map(|()| Reply::Done),
        Request::Append | Request::Read { .. } | Request::Keep(_) => Ok(Reply::Done),
    }
}

impl Shard {
    /// Takes the lease of the index volume, waiting for its holder, and opens the index.
    pub async fn open(local: &Local, store: &Store, layout: &Layout, number: u16) -> Result<Self, Error> {
        let volume_id = layout.indexes[usize::from(number)];
        let volume = local.cluster.open(ChainOf::Volume(volume_id), false).await?;
        Ok(Self {
            number,
            local: local.clone(),
            index: Worker::start(SharedVolume::new(volume.clone())).await?,
            volume,
            volume_id,
            segments: Segments::new(local.cluster.clone(), store.clone(), layout, number),
            requests: RwLock::new(()),
            since_barrier: RefCell::default(),
            in_use: RefCell::default(),
            is_closed: Cell::new(false),
        })
    }

    /// True while no other gateway can have taken over.
    fn is_owner(&self) -> bool {
        !self.volume.is_lost() && self.local.client.is_served()
    }

    pub async fn execute(&self, call: Call, data: Buf) -> Outcome {
        let _request = self.requests.read().await;
        let since_barrier = Arc::clone(&self.since_barrier.borrow());
        let _since_barrier = since_barrier.try_read().expect("a barrier takes only a lock that it has replaced");
        if self.is_closed.get() || !self.is_owner() {
            return Err(Error::NotOwner("its gateway has given up the lease or cannot renew it".into()));
        }
        let outcome = self.carry_out(call, data).await;
        // An answer from memory may be stale if the lease ran out meanwhile.
        if self.is_owner() { outcome } else { Err(Error::Interrupted("the gateway lost the shard".into())) }
    }

    async fn carry_out(&self, Call { request, piece, .. }: Call, data: Buf) -> Outcome {
        match &request {
            Request::Read { blob, number, first, count } => return self.read(*blob, *number, *first, *count).await,
            Request::Keep(bodies) => self.in_use.borrow_mut().extend(bodies.iter().map(|it| (*it, Instant::now()))),
            _ => {}
        }
        let piece = match piece {
            Some(piece) if data.len() <= INLINE_MAX => Some((piece, Place::Inline(Bytes::copy_from_slice(&data)))),
            Some(piece) => Some((piece, Place::Segment(self.segments.append(&self.index, data).await?))),
            None => None,
        };
        let transaction = self.index.run(move |index| {
            if let Some((piece, place)) = piece {
                let is_inline = matches!(place, Place::Inline(_));
                let add = |index: &mut Index| {
                    blobs::add(index, piece.blob, piece.number, &StoredPiece { place, sums: piece.sums })
                };
                if is_inline {
                    return Ok(index.atomically(|index| add(index).and_then(|()| apply(index, request))));
                }
                // It stays recorded if the request is refused, so that its space is collected.
                add(index)?;
            }
            Ok(index.atomically(|index| apply(index, request)))
        });
        Ok((transaction.await??, Buf::default()))
    }

    async fn read(&self, blob: Blob, number: u32, first: u32, count: u32) -> Outcome {
        let piece = self.index.run(move |index| index.get::<StoredPiece>(&keys::piece(blob, number)));
        let StoredPiece { place, sums } = piece.await?.ok_or(Error::BodyExpired)?;
        let blocks = first as usize..first as usize + count as usize;
        let sums = sums.get(blocks.clone()).ok_or_else(|| Error::Damaged("a piece is too short".into()))?.to_vec();
        let data = match place {
            Place::Inline(bytes) => Buf::copy_from(&bytes),
            Place::Segment(extent) => {
                let (start, end) = (blocks.start * BLOCK_SIZE, (blocks.end * BLOCK_SIZE).min(extent.len as usize));
                let len = end.saturating_sub(start) as u32;
                self.segments.read(Extent { offset: extent.offset + start as u64, len, ..extent }).await?
            }
        };
        Ok((Reply::Data(sums), data))
    }

    /// Waits until the shard must be opened again, and says why.
    pub async fn failed(&self) -> Error {
        let (sender, lost) = tokio::sync::oneshot::channel();
        self.volume.on_lost(move || _ = sender.send(()));
        tokio::select! {
            error = self.index.ended() => error,
            _ = lost => Error::Interrupted("the lease of its index was lost".into()),
        }
    }

    /// Lets the requests in progress end, and gives all leases back.
    pub async fn close(&self) {
        self.is_closed.set(true);
        let _ = tokio::time::timeout(DRAIN_MAX, self.requests.write()).await;
        self.index.stop().await;
        self.segments.close().await;
        let _ = self.volume.clone().close().await;
    }
}
