//! A shard's index and segments together: the order of their writes, and the return of space. It knows no lease.
//!
//! A piece is durable before the index names it, and its place is freed only when neither the index nor a request in
//! progress knows it.

use super::blobs::{self, Extent, INLINE_MAX, Place, SegmentUse, StoredPiece};
use super::segments::{Segments, Volumes};
use super::{log, versions};
use crate::index::{Index, Worker};
use crate::protocol::{BLOCK_SIZE, Blob, Call, KeyRequest, Outcome, Reply, Request};
use crate::shard_map::Share;
use crate::{Error, clock, damage, keys, listing};
use bytes::Bytes;
use cairn_env::Buf;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::RwLock;
use tokio::time::Instant;

/// Garbage is kept this long after it was last in use. Gateways report what they use several times within it.
pub const GRACE: Duration = Duration::from_secs(10);
/// The current segment is sealed early only for at least this much garbage, or when nothing in it is live.
const GARBAGE_MIN: u64 = 64 << 20;
/// Pieces that are relocated at a time.
const RELOCATED_MAX: usize = 8;
/// Pieces whose old places are discarded together. A compaction needs no more free space than they take.
const DISCARDED_MAX: usize = 16;

pub struct Contents<V> {
    pub index: Worker,
    pub segments: Segments<V>,
    /// Requests hold it shared. A barrier replaces it, and waits for those that may know an old place of a piece.
    since_barrier: RefCell<Arc<RwLock<()>>>,
    /// When each body was last reported to be in use.
    in_use: RefCell<BTreeMap<u128, Instant>>,
    /// Transactions about keys hold it shared. A split holds them up with it.
    pub(super) gate: RwLock<()>,
    /// The commit of the index and the current segment with which compaction last found nothing to do.
    compacted: Cell<Option<(u64, Option<u64>)>>,
}

fn is_about_keys(request: &Request) -> bool {
    matches!(request, Request::Key(..) | Request::Scan(_) | Request::Close { .. })
}

/// True for a request that stores something new. Changes of tags and retention may be what allows a deletion.
fn adds(request: &Request) -> bool {
    use KeyRequest::{CreateUpload, Import, Put, PutAs, PutPart, Renew, Reserve};
    let Request::Key(_, request) = request else { return false };
    matches!(
        request,
        Put { .. }
            | PutAs { .. }
            | CreateUpload { .. }
            | PutPart { .. }
            | Reserve { .. }
            | Import { .. }
            | Renew { .. }
    )
}

fn apply(index: &mut Index, request: Request, modulus: u16) -> Result<Reply, Error> {
    let share = index.get::<Share>(keys::SHARE)?;
    if is_about_keys(&request) && share.map_or(0, |share| share.modulus) != modulus {
        return Err(Error::Split);
    }
    match request {
        Request::Key(at, request) => versions::apply(index, &at, request),
        Request::Scan(scan) => listing::scan(index, &scan, share),
        Request::Close { bucket, epoch } => versions::close(index, bucket, epoch).map(|()| Reply::Done),
        Request::BodiesIn { segment, start, end } => damage::bodies_in(index, segment, start..end),
        Request::KeysWith { bodies, from } => damage::keys_with(index, &bodies, &from),
        Request::Log { bucket, endpoint, request } => {
            log::apply(index, bucket, &endpoint, request, clock::present_ms())
        }
        Request::RemovalMark { bucket } => Ok(Reply::RemovalMark(index.removals.mark(bucket))),
        Request::Append | Request::Read { .. } | Request::Keep(_) | Request::Charge(..) => Ok(Reply::Done),
    }
}

impl<V: Volumes> Contents<V> {
    pub fn new(index: Worker, volumes: V) -> Self {
        Self {
            index,
            segments: Segments::new(volumes),
            since_barrier: RefCell::default(),
            in_use: RefCell::default(),
            gate: RwLock::default(),
            compacted: Cell::new(None),
        }
    }

    pub async fn execute(&self, call: Call, data: Buf) -> Outcome {
        let modulus = call.modulus();
        let Call { request, piece, .. } = call;
        let since_barrier = Arc::clone(&self.since_barrier.borrow());
        let _since_barrier = since_barrier.try_read().expect("a barrier takes only a lock that it has replaced");
        match &request {
            Request::Read { blob, number, first, count } => return self.read(*blob, *number, *first, *count).await,
            Request::Keep(bodies) => self.in_use.borrow_mut().extend(bodies.iter().map(|it| (*it, Instant::now()))),
            _ => {}
        }
        if piece.is_some() || adds(&request) {
            self.index.require_space().await?;
        }
        let piece = match piece {
            Some(piece) if data.len() <= INLINE_MAX => Some((piece, Place::Inline(Bytes::copy_from_slice(&data)))),
            Some(piece) => Some((piece, Place::Segment(self.segments.append(&self.index, data).await?))),
            None => None,
        };
        let is_gated = is_about_keys(&request) || matches!(request, Request::Log { .. });
        let _gate = if is_gated { Some(self.gate.read().await) } else { None };
        let transaction = self.index.run(move |index| {
            if let Some((piece, place)) = piece {
                let is_inline = matches!(place, Place::Inline(_));
                let add = |index: &mut Index| {
                    blobs::add(index, piece.blob, piece.number, &StoredPiece { place, sums: piece.sums })
                };
                if is_inline {
                    return Ok(index.atomically(|index| add(index).and_then(|()| apply(index, request, modulus))));
                }
                // It stays recorded if the request is refused, so that its space is collected.
                add(index)?;
            }
            Ok(index.atomically(|index| apply(index, request, modulus)))
        });
        Ok((transaction.await??, Buf::default()))
    }

    /// Removes some of a deleted bucket. Returns true when nothing is left.
    pub async fn purge(&self, bucket: u64) -> Result<bool, Error> {
        let _gate = self.gate.read().await;
        self.index.run(move |index| versions::purge(index, bucket)).await
    }

    /// See [`log::follow`].
    pub async fn follow(&self, wanted: Arc<Vec<log::Subscription>>) -> Result<Vec<log::Standing>, Error> {
        let _gate = self.gate.read().await;
        self.index.run(move |index| log::follow(index, &wanted, clock::present_ms(), log::BEHIND_MAX)).await
    }

    async fn read(&self, blob: Blob, number: u32, first: u32, count: u32) -> Outcome {
        let piece = self.index.run(move |index| index.get::<StoredPiece>(&keys::piece(blob, number)));
        let StoredPiece { place, sums } = piece.await?.ok_or(Error::BodyExpired)?;
        let blocks = first as usize..first as usize + count as usize;
        let sums = blobs::sums_of(&place, &sums, blocks.clone())?;
        let data = match place {
            Place::Inline(bytes) => Buf::copy_from(&bytes),
            Place::Segment(extent) => {
                let start = blocks.start * BLOCK_SIZE;
                let end = (blocks.end * BLOCK_SIZE).min(extent.len as usize);
                let len = end.saturating_sub(start) as u32;
                self.segments.read(Extent { offset: extent.offset + start as u64, len, ..extent }).await?
            }
        };
        Ok((Reply::Data(sums), data))
    }

    /// Waits for the requests that are in progress now. New ones are not held up.
    async fn barrier(&self) {
        let earlier = self.since_barrier.take();
        drop(earlier.write().await);
    }

    pub async fn collect(&self, now_ms: u64) -> Result<(), Error> {
        self.in_use.borrow_mut().retain(|_, reported| reported.elapsed() < GRACE);
        let in_use: Arc<BTreeSet<u128>> = Arc::new(self.in_use.borrow().keys().copied().collect());
        let before_ms = now_ms.saturating_sub(GRACE.as_millis() as u64);
        let mut next = Some(Vec::new());
        while let Some(from) = next {
            let in_use = Arc::clone(&in_use);
            let freed;
            (freed, next) = self.index.run(move |index| blobs::collect(index, &from, before_ms, &in_use)).await?;
            if !freed.is_empty() {
                self.barrier().await;
                self.segments.discard(freed).await?;
            }
        }
        Ok(())
    }

    /// Frees the segment with the fewest live bytes among those that are mostly garbage, and all empty ones.
    /// Returns false if it has read no record, because nothing has changed since it last found nothing to do.
    pub async fn compact(&self) -> Result<bool, Error> {
        let state = (self.index.run(|index| Ok(index.commits)).await?, self.segments.current());
        if self.compacted.get() == Some(state) {
            return Ok(false);
        }
        self.free_sparse().await?;
        // Whatever it has done was committed, so it looks again.
        self.compacted.set(Some(state));
        Ok(true)
    }

    async fn free_sparse(&self) -> Result<(), Error> {
        let mut all = self.index.run(|index| index.first::<SegmentUse>(&[keys::SEGMENTS], usize::MAX)).await?;
        all.retain(|(_, used)| used.live == 0 || used.live * 2 < used.written);
        all.sort_by_key(|(_, used)| used.live);
        let mut result = Ok(());
        for (key, used) in all {
            let segment = keys::number_of(&key)?;
            if used.written == 0 {
                // It may be the segment that a request is creating.
                self.barrier().await;
            }
            let is_worth_sealing = used.written - used.live >= GARBAGE_MIN || (used.live == 0 && used.written > 0);
            if self.segments.current() == Some(segment) && !is_worth_sealing {
                continue;
            }
            // A segment that cannot be read must not keep the others from being freed.
            let outcome = match self.free(segment).await {
                // The space of its garbage has been returned already.
                Err(Error::NoSpace) => break,
                outcome => outcome,
            };
            let has_copied = outcome.is_ok() && used.live > 0;
            result = result.and(outcome);
            if has_copied {
                break;
            }
        }
        result
    }

    async fn free(&self, segment: u64) -> Result<(), Error> {
        self.segments.seal(segment);
        // From here on the index lists every piece that the segment will ever have.
        self.barrier().await;
        let mut moved = Vec::new();
        loop {
            let live = self.index.run(move |index| blobs::live_in(index, segment, RELOCATED_MAX)).await?;
            if live.is_empty() {
                break;
            }
            let copies = live.into_iter().map(|(key, from)| async move {
                let to = self.segments.append(&self.index, self.segments.read(from).await?).await?;
                self.index.run(move |index| blobs::relocate(index, key, from, to)).await.map(|()| from)
            });
            let outcomes: Vec<Result<Extent, Error>> = futures::future::join_all(copies).await;
            moved.extend(outcomes.iter().flatten());
            let failure = outcomes.into_iter().find_map(Result::err);
            if moved.len() >= DISCARDED_MAX || failure.is_some() {
                self.barrier().await;
                self.segments.discard(std::mem::take(&mut moved)).await?;
            }
            failure.map_or(Ok(()), Err)?;
        }
        self.barrier().await;
        self.segments.volumes.delete(segment).await?;
        let forget = self.index.run(move |index| {
            index.delete(keys::numbered(keys::SEGMENTS, segment));
            index.delete(keys::numbered(keys::VOLUMES, segment));
            Ok(())
        });
        forget.await
    }
}
