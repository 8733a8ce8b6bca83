//! The operations in progress on one volume, and the range locks that order those that overlap.

use super::lease::Lease;
use super::settlement::Settlement;
use super::tracker::Tracker;
use crate::config::REPAIRS_MAX;
use crate::core::Completion;
use crate::io::Ctx;
use crate::volume::VolumeCall;
use crate::volume::blocks::cover;
use crate::volume::next::Next;
use cairn_env::Buf;
use cairn_env::block::{BlockDone, BlockError, BlockResult, Extent};
use cairn_stdx::{FixedMap, RangeLocks, planted};
use cairn_types::{BLOCK_SIZE_U64, Instant, Reserve};
use cairn_wire::mds::MdsRequest;
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::ops::Range;

/// Who wants the outcome.
pub(crate) enum Done {
    User(BlockDone),
    /// The flush of a closing handle.
    Closed(Box<dyn FnOnce()>),
    /// A background flush, of a volume that is idle or has too many unsettled writes.
    Idle,
    /// A rewrite of damaged blocks.
    Repair,
    /// A step of the reconciliation.
    Reconcile,
    /// The rollback of the write with this part id.
    Rollback(u64),
}

impl Done {
    /// Queues the user's callback.
    pub(crate) fn finish(self, ctx: &mut Ctx<'_>, result: BlockResult) {
        match self {
            Self::User(done) => ctx.done.push(Completion::Block(done, result)),
            Self::Closed(done) => ctx.done.push(Completion::Closed(done)),
            Self::Idle | Self::Repair | Self::Reconcile | Self::Rollback(_) => {}
        }
    }
}

pub(crate) enum Kind {
    Read {
        offset: u64,
        len: u64,
    },
    Write {
        offset: u64,
        data: Buf,
        fua: bool,
    },
    Zero {
        offset: u64,
        len: u64,
        fua: bool,
        if_lost: IfLost,
    },
    Compare {
        offset: u64,
        compare: Buf,
        data: Buf,
        fua: bool,
    },
    Extents {
        offset: u64,
        len: u64,
        next: u64,
    },
    Flush {
        waiting: Vec<u16>,
        upto: u64,
        /// Everything up to this number was acknowledged when it began.
        covered: u64,
    },
    /// Reads blocks of one chunk, preferably from `sources`, and writes them to every replica.
    Copy {
        block: u64,
        count: u32,
        unmap: bool,
        /// What is read as zeros is unmapped instead of written.
        zeros_as_holes: bool,
        sources: Vec<u16>,
    },
}

impl Kind {
    /// A flush that has asked nobody yet.
    pub(crate) fn flush(upto: u64, covered: u64) -> Self {
        Self::Flush { waiting: Vec::new(), upto, covered }
    }

    /// The blocks that it locks, and whether it needs them for itself.
    pub(crate) fn lock(&self, lease: &Lease, internal: bool) -> Option<(Range<u64>, bool)> {
        let blocks = |offset: &u64, len: u64| {
            let (first, end) = cover(*offset, len);
            first..end
        };
        match self {
            Self::Read { offset, len } => Some((blocks(offset, *len), false)),
            // The result is only a point-in-time view of up to the whole volume, so it takes no lock.
            Self::Extents { .. } => None,
            Self::Write { offset, data, .. } | Self::Compare { offset, data, .. } => {
                Some((blocks(offset, data.len() as u64), true))
            }
            // The lock extends to the end of the chunk, which may be dropped.
            Self::Zero { offset, if_lost: IfLost::Drop { index }, .. } => {
                Some((offset / BLOCK_SIZE_U64..(index + 1) * lease.chunk_blocks(), true))
            }
            Self::Zero { offset, len, .. } => Some((blocks(offset, *len), true)),
            Self::Flush { .. } => None,
            // The reconciliation runs alone.
            Self::Copy { .. } if internal => None,
            Self::Copy { block, count, .. } => Some((*block..*block + u64::from(*count), true)),
        }
    }
}

/// What zeroing does in a chunk that was declared lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum IfLost {
    Fail,
    /// Succeeds without effect, which a trim may do.
    Skip,
    /// Drops the last chunk of the range, `index`, all of whose data it covers. It fails in any other chunk.
    Drop {
        index: u64,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Stage {
    Queued,
    Reading,
    Acting,
}

pub(crate) struct Op {
    pub kind: Kind,
    pub submitted: Instant,
    pub stage: Stage,
    locked: bool,
    /// Belongs to a reconciliation or a rollback, so it is neither held back nor throttled.
    pub internal: bool,
    pub reserve: Reserve,
    /// The number of its parts and calls in progress.
    pub left: u32,
    pub error: Option<BlockError>,
    pub(crate) pieces: SmallVec<Option<Buf>, 1>,
    pub extents: Vec<Extent>,
    pub done: Done,
}

impl Op {
    pub(crate) fn new(kind: Kind, reserve: Reserve, submitted: Instant, done: Done, internal: bool) -> Self {
        Self {
            kind,
            submitted,
            stage: Stage::Queued,
            locked: false,
            internal,
            reserve,
            left: 0,
            error: None,
            pieces: SmallVec::new(),
            extents: Vec::new(),
            done,
        }
    }
}

#[derive(Default)]
pub(crate) struct Ops {
    ops: FixedMap<u64, Op>,
    last_id: u64,
    locks: RangeLocks,
    /// Operations that have just been granted their lock.
    ready: Vec<u64>,
    /// False until the volume has opened. Until then, users' operations wait in `held`.
    is_resumed: bool,
    held: VecDeque<u64>,
    /// A [`Done::Idle`] flush is in progress.
    is_settling: bool,
    repairs: u32,
}

impl Ops {
    pub(crate) fn get(&self, id: &u64) -> Option<&Op> {
        self.ops.get(id)
    }

    pub(crate) fn get_mut(&mut self, id: &u64) -> Option<&mut Op> {
        self.ops.get_mut(id)
    }

    pub(crate) fn contains_key(&self, id: &u64) -> bool {
        self.ops.contains_key(id)
    }

    pub(crate) fn len(&self) -> usize {
        self.ops.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    pub(crate) fn user_count(&self) -> usize {
        self.ops.values().filter(|op| matches!(op.done, Done::User(_))).count()
    }

    pub(crate) fn is_paused(&self) -> bool {
        !self.is_resumed
    }

    pub(crate) fn held_count(&self) -> usize {
        self.held.len()
    }

    /// Returns the operations that waited for the volume to open.
    pub(crate) fn resume(&mut self) -> VecDeque<u64> {
        self.is_resumed = true;
        std::mem::take(&mut self.held)
    }

    pub(crate) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    pub(crate) fn take_ready(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.ready)
    }

    /// Moves an operation to its first stage. Returns `None` if it has ended, or must wait for the volume to open.
    pub(crate) fn start(&mut self, id: u64) -> Option<&mut Op> {
        let op = self.ops.get_mut(&id)?;
        if !self.is_resumed && !op.internal {
            self.held.push_back(id);
            return None;
        }
        op.stage = Stage::Reading;
        // One more than the parts, so that a part that ends at once does not end the operation.
        op.left = 1;
        Some(op)
    }

    /// Removes an operation that has ended, and releases its lock.
    pub(crate) fn remove(&mut self, id: u64) -> Op {
        let op = self.ops.remove(&id).expect("an operation ends once");
        if op.locked {
            self.locks.release(id, &mut self.ready);
        }
        match op.done {
            Done::Idle => self.is_settling = false,
            Done::Repair => self.repairs -= 1,
            _ => {}
        }
        op
    }

    /// True if the caller is to add a [`Done::Idle`] flush. Only one runs at a time.
    pub(crate) fn admit_background_flush(&mut self) -> bool {
        !std::mem::replace(&mut self.is_settling, true)
    }

    /// True if the caller is to add a [`Done::Repair`] operation.
    pub(crate) fn admit_repair(&mut self) -> bool {
        if self.repairs as usize >= REPAIRS_MAX {
            return false;
        }
        self.repairs += 1;
        true
    }

    pub(crate) fn fail_all(&mut self, ctx: &mut Ctx<'_>, error: &BlockError) {
        let mut ops: Vec<u64> = self.ops.keys().copied().collect();
        ops.sort_unstable();
        for op in ops {
            let op = self.ops.remove(&op).expect("just listed");
            op.done.finish(ctx, Err(error.clone()));
        }
        self.locks = RangeLocks::default();
        self.held.clear();
        self.ready.clear();
    }

    pub(crate) fn explain(&self, lines: &mut Vec<String>) {
        let mut ops: Vec<u64> = self.ops.keys().copied().collect();
        ops.sort_unstable();
        for id in ops {
            let op = &self.ops[&id];
            let kind = match &op.kind {
                Kind::Flush { waiting, upto, .. } => format!("flush up to {upto} waits for slots {waiting:?}"),
                Kind::Read { offset, len } => format!("read {offset}+{len}"),
                Kind::Write { offset, data, .. } => format!("write {offset}+{}", data.len()),
                Kind::Zero { offset, len, .. } => format!("zero {offset}+{len}"),
                Kind::Compare { offset, data, .. } => format!("compare and write {offset}+{}", data.len()),
                Kind::Extents { offset, len, .. } => format!("extents {offset}+{len}"),
                Kind::Copy { block, count, sources, .. } => {
                    format!("copy block {block}+{count} from slots {sources:?}")
                }
            };
            lines.push(format!("  operation {id}: {kind}, {} parts left", op.left));
        }
    }

    /// When the oldest operation of a user that has not ended was submitted.
    pub(crate) fn waiting_since(&self) -> Option<Instant> {
        self.ops.values().filter(|op| matches!(op.done, Done::User(_))).map(|op| op.submitted).min()
    }

    /// Queues an operation behind those that it overlaps.
    pub(crate) fn add(&mut self, op: Op, lock: Option<(Range<u64>, bool)>) -> Next {
        let id = self.next_id();
        self.ops.insert(id, Op { locked: lock.is_some(), ..op });
        let free = lock.is_none_or(|(blocks, exclusive)| self.locks.acquire(id, blocks.start, blocks.end, exclusive));
        if free { Next::StartOp(id) } else { Next::Wait }
    }

    pub(crate) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// True if an operation on these blocks would start at once.
    #[inline]
    pub(crate) fn is_free(&self, blocks: &Range<u64>, is_exclusive: bool) -> bool {
        self.is_resumed && self.locks.is_free(blocks.start, blocks.end, is_exclusive)
    }

    /// Adds an aligned read or write of the lane, whose one part is under way.
    pub(crate) fn add_acting(&mut self, id: u64, kind: Kind, reserve: Reserve, submitted: Instant, done: BlockDone) {
        let (first, end, is_write) = match &kind {
            Kind::Read { offset, len } => (*offset, offset + len, false),
            Kind::Write { offset, data, .. } => (*offset, offset + data.len() as u64, true),
            _ => unreachable!("the lane has only reads and writes"),
        };
        let is_granted = self.locks.acquire(id, first / BLOCK_SIZE_U64, end / BLOCK_SIZE_U64, is_write);
        assert!(is_granted, "a request of the lane overlaps an operation");
        let pieces = if is_write { SmallVec::new() } else { [None].into() };
        let op = Op::new(kind, reserve, submitted, Done::User(done), false);
        self.ops.insert(id, Op { stage: Stage::Acting, locked: true, left: 1, pieces, ..op });
    }

    /// Takes whole chunks out of the map for an operation that holds the lock on them.
    pub(crate) fn drop_chunks(&mut self, ctx: &mut Ctx<'_>, lease: &Lease, id: u64, first: u64, count: u64) {
        self.ops.get_mut(&id).expect("still here").left += 1;
        let request = MdsRequest::ChunkDrop { volume: lease.id(), epoch: lease.epoch(), index: first, count };
        ctx.call(request, lease.waiter(VolumeCall::Drop { op: id, first, count }));
    }

    /// Copies of the reconciliation that are still reading, in order.
    pub(crate) fn reading_copies(&self) -> Vec<u64> {
        let reads = |op: &Op| {
            let reconciles = matches!(op.done, Done::Reconcile | Done::Rollback(_));
            reconciles && op.stage == Stage::Reading && matches!(op.kind, Kind::Copy { .. })
        };
        let mut ids: Vec<u64> = self.ops.iter().filter(|(_, op)| reads(op)).map(|(id, _)| *id).collect();
        ids.sort_unstable();
        ids
    }

    /// Adds runs of data within `from..end` of a chunk, and the holes between them.
    pub(crate) fn push_extents(&mut self, op: u64, base: u64, from: u32, end: u32, runs: &[(u32, u32)]) {
        let Some(op) = self.ops.get_mut(&op) else { return };
        let extent = |a: u32, b: u32, data| Extent {
            offset: (base + u64::from(a)) * BLOCK_SIZE_U64,
            len: u64::from(b - a) * BLOCK_SIZE_U64,
            data,
        };
        let mut at = from;
        for (first, last) in runs {
            let first = (*first).max(at);
            let last = (*last).min(end);
            if first >= last {
                continue;
            }
            if first > at {
                op.extents.push(extent(at, first, false));
            }
            op.extents.push(extent(first, last, true));
            at = last;
        }
        if at < end {
            op.extents.push(extent(at, end, false));
        }
    }

    pub(crate) fn start_flush(
        &mut self,
        ctx: &mut Ctx<'_>,
        lease: &Lease,
        tracker: &Tracker,
        settlement: &mut Settlement,
        id: u64,
    ) -> Next {
        let upto = tracker.last();
        let covered = tracker.all_acknowledged();
        let op = self.ops.get_mut(&id).expect("the caller holds it");
        op.kind = Kind::flush(upto, covered);
        let by_user = matches!(op.done, Done::User(_));
        if by_user && ctx.unflushed_writes.take(lease.id()) && !planted!("flush_vouches_for_lost_writes") {
            settlement.set_loss_reported_upto(covered);
            return Next::FinishOp(id, Err(BlockError::LostWrites));
        }
        Next::CheckFlush(id)
    }

    pub(crate) fn flush_ops(&self) -> Vec<u64> {
        let mut ids: Vec<u64> =
            self.ops.iter().filter(|(_, op)| matches!(op.kind, Kind::Flush { .. })).map(|(id, _)| *id).collect();
        ids.sort_unstable();
        ids
    }

    pub(crate) fn check(&self, lease: &Lease) {
        assert!(self.repairs as usize <= REPAIRS_MAX, "{} repairs are running", self.repairs);
        assert!(!self.ops.is_empty() || self.locks.is_empty(), "a range lock has outlived its operation");
        if lease.is_open() {
            assert!(self.is_resumed && self.held.is_empty(), "an open volume holds operations back");
            let background_count = self.repairs as usize + usize::from(self.is_settling);
            assert!(background_count <= self.ops.len(), "a background operation that has ended is still counted");
        }
    }
}
