//! Operations on a layered volume: checked, ordered by range locks, and turned into whole blocks.

use super::Shared;
use crate::Error;
use crate::blocks::{self, Blocks, HEADER_BLOCK, Stored, WINDOW};
use crate::cluster::Backoff;
use crate::open_layer::WriteMode;
use crate::read::View;
use cairn_env::block::{BlockDone, BlockError, BlockOp, BlockReply, Extent};
use cairn_env::{Buf, BufMut};
use cairn_stdx::{FixedMap, RangeLocks};
use cairn_types::{BLOCK_SIZE, BLOCK_SIZE_U64, Duration, Reserve};
use std::ops::Range;
use std::rc::Rc;

/// Longest compare-and-write, as in the client.
const COMPARE_MAX: usize = 4 << 20;
const RETRY_MAX: Duration = Duration::from_millis(200);

/// The range locks, and the operations that wait for them.
#[derive(Default)]
pub(super) struct Locks {
    locks: RangeLocks,
    parked: FixedMap<u64, (BlockOp, BlockDone)>,
    last_ticket: u64,
}

fn cover(bytes: &Range<u64>) -> Blocks {
    bytes.start / BLOCK_SIZE_U64..bytes.end.div_ceil(BLOCK_SIZE_U64)
}

fn offset_and_len(op: &BlockOp) -> (u64, u64) {
    match op {
        BlockOp::Read { offset, len } => (*offset, u64::from(*len)),
        BlockOp::Write { offset, data, .. } | BlockOp::CompareAndWrite { offset, data, .. } => {
            (*offset, data.len() as u64)
        }
        BlockOp::Discard { offset, len }
        | BlockOp::WriteZeroes { offset, len, .. }
        | BlockOp::ZeroRest { offset, len }
        | BlockOp::Extents { offset, len } => (*offset, *len),
        BlockOp::Flush => (0, 0),
    }
}

impl Shared {
    /// Takes an operation that has passed the gate.
    pub(super) fn start(self: &Rc<Self>, op: BlockOp, done: BlockDone) {
        let (offset, len) = offset_and_len(&op);
        let size = self.size.get();
        let answer = match &op {
            _ if offset > size || len > size - offset => Err(BlockError::OutOfRange { offset, len, size }),
            BlockOp::CompareAndWrite { compare, data, .. }
                if compare.len() != data.len() || data.len() > COMPARE_MAX =>
            {
                Err(BlockError::Other("compare-and-write needs two buffers of one length, at most 4 MiB".to_owned()))
            }
            BlockOp::Read { .. } if len == 0 => Ok(BlockReply::Data(Default::default())),
            BlockOp::Extents { .. } if len == 0 => Ok(BlockReply::Extents(Vec::new())),
            _ if len == 0 => Ok(BlockReply::Done),
            // The result is only a point-in-time view, so it takes no range lock.
            BlockOp::Extents { .. } => return self.spawn(None, op, done),
            _ => return self.lock(cover(&(offset..offset + len)), op, done),
        };
        self.leave_gate();
        done(answer);
    }

    fn lock(self: &Rc<Self>, blocks: Blocks, op: BlockOp, done: BlockDone) {
        let mut locks = self.locks.borrow_mut();
        locks.last_ticket += 1;
        let ticket = locks.last_ticket;
        if locks.locks.acquire(ticket, blocks.start, blocks.end, !matches!(op, BlockOp::Read { .. })) {
            self.spawn(Some(ticket), op, done);
        } else {
            locks.parked.insert(ticket, (op, done));
        }
    }

    fn spawn(self: &Rc<Self>, ticket: Option<u64>, op: BlockOp, done: BlockDone) {
        let shared = Rc::clone(self);
        self.cluster.backend().spawn(Box::pin(async move {
            let result = shared.run_until_settled(&op).await;
            let is_zeroing =
                matches!(op, BlockOp::Discard { .. } | BlockOp::WriteZeroes { .. } | BlockOp::ZeroRest { .. });
            if is_zeroing || result.as_ref().is_err_and(Error::lacks_space) {
                shared.want_reclaim();
            }
            let mut ready = Vec::new();
            if let Some(ticket) = ticket {
                shared.locks.borrow_mut().locks.release(ticket, &mut ready);
            }
            for ticket in ready {
                let (op, done) = shared.locks.borrow_mut().parked.remove(&ticket).expect("a waiting ticket is parked");
                shared.spawn(Some(ticket), op, done);
            }
            shared.leave_gate();
            // Once the volume has ended, that is the cause of whatever failed.
            done(result.map_err(|error| shared.ended().err().unwrap_or(error).into()));
        }));
    }

    /// Runs an operation again for as long as it fails only because the chain has changed under it. That happens while
    /// it reads, so nothing is written twice with another result. A write is also repeated after a live merge.
    async fn run_until_settled(self: &Rc<Self>, op: &BlockOp) -> Result<BlockReply, Error> {
        let mut backoff = Backoff::up_to(RETRY_MAX);
        let mut refused_at = None;
        loop {
            self.await_live_merge().await;
            self.ended()?;
            let view = self.view();
            self.count_running(1);
            let outcome = self.run(&view, op).await;
            self.count_running(-1);
            match outcome {
                Err(error) if error.lacks_space() => {
                    let since = *refused_at.get_or_insert(self.cluster.backend().now());
                    // A compare-and-write that was made in part would fail the second time.
                    if !Box::pin(self.make_space(&view, since)).await || matches!(op, BlockOp::CompareAndWrite { .. }) {
                        return Err(error);
                    }
                }
                Err(Error::Stale) => match Box::pin(self.reload_unless_newer(&view)).await {
                    Err(error) if !error.is_unavailable() => return Err(error),
                    _ => {}
                },
                // The old head is being given back; it is about to be read as a frozen layer.
                Err(Error::Block(BlockError::Closed)) if view.open.len() > 1 => {}
                outcome => return outcome,
            }
            if Rc::ptr_eq(&view, &self.view()) {
                Box::pin(backoff.pause(&self.cluster)).await;
            }
        }
    }

    async fn run(&self, view: &View, op: &BlockOp) -> Result<BlockReply, Error> {
        let (offset, len) = offset_and_len(op);
        let bytes = offset..offset + len;
        let mode = |fua: &bool| WriteMode { fua: *fua, reserve: self.reserve.get() };
        // All but aligned reads and writes are boxed, to keep the task of these small.
        match op {
            BlockOp::Read { .. } => {
                return Ok(BlockReply::Data(clip(self.read(view, cover(&bytes)).await?, &bytes).into()));
            }
            BlockOp::Extents { .. } => return Box::pin(extents(view, bytes)).await,
            BlockOp::Write { data, fua, .. } if (offset | len).is_multiple_of(BLOCK_SIZE_U64) => {
                self.write(view, offset / BLOCK_SIZE_U64, data.clone(), mode(fua)).await?;
            }
            BlockOp::Write { data, fua, .. } => Box::pin(self.write_unaligned(view, offset, data, mode(fua))).await?,
            BlockOp::CompareAndWrite { compare, data, fua, .. } => {
                let mut held = blocks::concat(&Box::pin(self.read(view, cover(&bytes))).await?);
                let within = &mut held[(offset % BLOCK_SIZE_U64) as usize..][..data.len()];
                if let Some(at) = within.iter().zip(compare.iter()).position(|(a, b)| a != b) {
                    return Err(BlockError::Miscompare { offset: at as u64 }.into());
                }
                within.copy_from_slice(data);
                self.write(view, offset / BLOCK_SIZE_U64, held.freeze(), mode(fua)).await?;
            }
            BlockOp::Discard { .. } => Box::pin(self.zero(view, bytes, false, true)).await?,
            BlockOp::WriteZeroes { fua, .. } => Box::pin(self.zero(view, bytes, *fua, false)).await?,
            BlockOp::ZeroRest { .. } => Box::pin(self.zero(view, bytes, false, false)).await?,
            BlockOp::Flush => unreachable!("a flush does not pass the gate"),
        }
        Ok(BlockReply::Done)
    }

    async fn read(&self, view: &View, blocks: Blocks) -> Result<Vec<Buf>, Error> {
        let mut data = view.read(blocks.clone()).await?;
        self.decrypt(blocks.start, &mut data);
        // The read may have skipped the head, based on cached presence. That is valid only under the lease. If the
        // lease may have expired, a read of the head makes its servers confirm it.
        let is_in_doubt = |head: &&Rc<_>| {
            let head: &crate::open_layer::OpenLayer = head;
            !self.cluster.backend().is_served() || head.lease.is_fenced()
        };
        if let Some(head) = view.open.first().filter(is_in_doubt) {
            match Box::pin(head.read(HEADER_BLOCK..HEADER_BLOCK + 1)).await {
                Err(error) if !error.is_damaged() => return Err(error),
                _ => {}
            }
        }
        Ok(data)
    }

    async fn write(&self, view: &View, first: u64, data: Buf, mode: WriteMode) -> Result<(), Error> {
        let data = self.encrypt(first, data);
        let is_marker = |block: &[u8]| blocks::classify(block, view.marker.as_ref()) == Stored::Zeroed;
        if data.chunks_exact(BLOCK_SIZE).any(is_marker) {
            return Err(Error::Failed(
                "the data contain this volume's own zero marker, which cannot be stored".to_owned(),
            ));
        }
        view.open[0].write(first, data, mode).await
    }

    async fn write_unaligned(&self, view: &View, offset: u64, data: &[u8], mode: WriteMode) -> Result<(), Error> {
        let end = offset + data.len() as u64;
        let blocks = cover(&(offset..end));
        let mut whole = BufMut::recycled(blocks::bytes(&blocks) as usize);
        let mut edges: Vec<u64> = [offset, end]
            .iter()
            .filter(|at| !at.is_multiple_of(BLOCK_SIZE_U64))
            .map(|at| at / BLOCK_SIZE_U64)
            .collect();
        edges.dedup();
        for block in edges {
            let old = self.read(view, block..block + 1).await?;
            whole[(block - blocks.start) as usize * BLOCK_SIZE..][..BLOCK_SIZE].copy_from_slice(&old[0]);
        }
        whole[(offset % BLOCK_SIZE_U64) as usize..][..data.len()].copy_from_slice(data);
        self.write(view, blocks.start, whole.freeze(), mode).await
    }

    async fn zero(&self, view: &View, bytes: Range<u64>, fua: bool, is_discard: bool) -> Result<(), Error> {
        let mode = WriteMode { fua, reserve: Reserve::Erase };
        let start = bytes.start.next_multiple_of(BLOCK_SIZE_U64).min(bytes.end);
        let end = (bytes.end / BLOCK_SIZE_U64 * BLOCK_SIZE_U64).max(start);
        for edge in [bytes.start..start, end..bytes.end].into_iter().filter(|edge| !edge.is_empty()) {
            self.write_unaligned(view, edge.start, &[0; BLOCK_SIZE][..(edge.end - edge.start) as usize], mode).await?;
        }
        let head = &view.open[0];
        let mut rest = start / BLOCK_SIZE_U64..end / BLOCK_SIZE_U64;
        // A marker would take the space that the discard is to free.
        for edge in blocks::granules(&rest).1.filter(|_| is_discard && head.has_parent()) {
            if view.shows_nothing_below(edge.clone()).await? {
                head.unmap(edge.clone(), fua, is_discard).await?;
                rest = if edge.start == rest.start { edge.end..rest.end } else { rest.start..edge.start };
            }
        }
        if rest.is_empty() {
            return Ok(());
        }
        let used = view.used_below(rest.clone()).await?;
        for run in used.iter() {
            head.zero_within(run.clone(), self.size.get().div_ceil(BLOCK_SIZE_U64), mode, is_discard).await?;
        }
        for run in used.gaps(&rest) {
            head.unmap(run, fua, is_discard).await?;
        }
        Ok(())
    }

    /// Flushes the head, and the old head for as long as it may have writes that are not durable.
    pub(super) fn flush(self: &Rc<Self>, done: BlockDone) {
        let view = self.view();
        if let Err(error) = self.ended() {
            return done(Err(error.into()));
        }
        if view.open.len() == 1 && !self.lost_writes.get() {
            return view.open[0].lease.submit(BlockOp::Flush, done);
        }
        let shared = Rc::clone(self);
        self.cluster.backend().spawn(Box::pin(async move {
            let flushes = futures::future::join_all(view.open.iter().map(|layer| layer.run(BlockOp::Flush))).await;
            // An old head is given back only after its flush.
            let is_closed = |error: &Error| matches!(error, Error::Block(BlockError::Closed));
            let errors = flushes.into_iter().map(Result::err).enumerate();
            let error =
                errors.filter_map(|(position, error)| error.filter(|error| position == 0 || !is_closed(error))).next();
            let lost = shared.lost_writes.take().then_some(BlockError::LostWrites);
            done(lost.or(error.map(Into::into)).map_or(Ok(BlockReply::Done), Err));
        }));
    }
}

/// Cuts whole blocks down to the bytes that were asked for.
fn clip(mut pieces: Vec<Buf>, bytes: &Range<u64>) -> Vec<Buf> {
    let front = bytes.start % BLOCK_SIZE_U64;
    let back = bytes.end.next_multiple_of(BLOCK_SIZE_U64) - bytes.end;
    if let Some(first) = pieces.first_mut().filter(|_| front > 0) {
        *first = first.slice(front as usize, first.len() - front as usize);
    }
    if let Some(last) = pieces.last_mut().filter(|_| back > 0) {
        *last = last.slice(0, last.len() - back as usize);
    }
    pieces
}

/// The extents of `bytes`, as far as the window of its start reaches, or the hole that fills this window.
async fn extents(view: &View, bytes: Range<u64>) -> Result<BlockReply, Error> {
    let mut blocks = blocks::split(cover(&bytes), WINDOW).next().expect("the range is not empty");
    let allocated = view.allocated(blocks.clone()).await?;
    if allocated.is_empty() {
        blocks.end = view.hole_end(blocks.end..cover(&bytes).end).await?;
    }
    let extent = |run: Blocks, data: bool| {
        let offset = (run.start * BLOCK_SIZE_U64).max(bytes.start);
        Extent { offset, len: (run.end * BLOCK_SIZE_U64).min(bytes.end) - offset, data }
    };
    let data = allocated.iter().map(|run| extent(run.clone(), true));
    let mut extents: Vec<Extent> = data.chain(allocated.gaps(&blocks).map(|run| extent(run, false))).collect();
    extents.sort_unstable_by_key(|extent| extent.offset);
    Ok(BlockReply::Extents(extents))
}
