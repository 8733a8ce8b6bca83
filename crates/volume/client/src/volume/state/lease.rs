//! The lease of one volume: what was granted, and how far the volume is between acquiring and releasing it.

use super::operations::{IfLost, Kind};
use crate::config::{OpenError, SizeRule};
use crate::io::Ctx;
use crate::session::Waiter;
use crate::timers::Timer;
use crate::volume::VolumeCall;
use crate::volume::map::RETRY_LATER;
use cairn_env::block::{BlockError, BlockOp, BlockReply, BlockResult};
use cairn_stdx::planted;
use cairn_types::{BLOCK_SIZE_U64, Duration, Epoch, Instant, VolumeId};
use cairn_wire::mds::ask::{self, Request};
use cairn_wire::mds::layers::LayerRequest;
use cairn_wire::mds::{LeaseGrant, LeaseMode, MdsError, MdsReply, MdsRequest};

/// The largest compare-and-write, in bytes.
const COMPARE_MAX: usize = 4 << 20;
/// Byte ranges end below this.
const RANGE_END_MAX: u64 = 1 << 62;
/// The longest delay between lease requests. Each is an entry in the metadata log.
const ACQUIRE_RETRY_MAX: Duration = Duration::from_millis(200);
/// The first delay before a held lease is requested again; it then doubles. A holder that only read, or has closed the
/// file, releases it within milliseconds.
const ACQUIRE_RETRY_FIRST: Duration = Duration::from_millis(5);

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum State {
    Acquiring {
        deadline: Instant,
        /// How long to wait before the next attempt.
        again: Duration,
        /// The time of the next attempt; `None` while one is in flight.
        due: Option<Instant>,
    },
    Fencing,
    Open,
    /// The lease is being given back.
    Releasing,
    Dead(BlockError),
}

pub(crate) struct Lease {
    /// The volume's key in the core's table. Timers and requests carry it.
    key: u64,
    id: VolumeId,
    epoch: Epoch,
    mode: LeaseMode,
    size: u64,
    rule: SizeRule,
    /// The lease is requested for a layer's data volume.
    is_layer: bool,
    chunk_blocks: u64,
    state: State,
    /// The previous writer released the lease, so the replicas were identical when it was granted.
    is_clean: bool,
    /// The file may have stale data past EOF; see [`LeaseGrant::remains`].
    has_data_past_eof: bool,
}

impl Lease {
    /// A lease that is yet to be requested. While another client holds it, that is retried until `deadline`.
    pub(crate) fn new(id: VolumeId, mode: LeaseMode, rule: SizeRule, deadline: Instant) -> Self {
        Self {
            key: 0,
            id,
            epoch: Epoch(0),
            mode,
            size: 0,
            rule,
            is_layer: false,
            chunk_blocks: 1,
            state: State::Acquiring { deadline, again: ACQUIRE_RETRY_FIRST, due: None },
            is_clean: true,
            has_data_past_eof: false,
        }
    }

    pub(crate) fn key(&self) -> u64 {
        self.key
    }

    pub(crate) fn id(&self) -> VolumeId {
        self.id
    }

    pub(crate) fn epoch(&self) -> Epoch {
        self.epoch
    }

    pub(crate) fn mode(&self) -> LeaseMode {
        self.mode
    }

    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    pub(crate) fn rule(&self) -> SizeRule {
        self.rule
    }

    pub(crate) fn is_layer(&self) -> bool {
        self.is_layer
    }

    pub(crate) fn chunk_blocks(&self) -> u64 {
        self.chunk_blocks
    }

    pub(crate) fn is_clean(&self) -> bool {
        self.is_clean
    }

    pub(crate) fn has_data_past_eof(&self) -> bool {
        self.has_data_past_eof
    }

    pub(crate) fn state(&self) -> &State {
        &self.state
    }

    pub(crate) fn is_fencing(&self) -> bool {
        self.state == State::Fencing
    }

    pub(crate) fn set_size(&mut self, size: u64) {
        self.size = size;
    }

    pub(crate) fn set_rule(&mut self, rule: SizeRule) {
        self.rule = rule;
    }

    pub(crate) fn set_layer(&mut self, is_layer: bool) {
        self.is_layer = is_layer;
    }

    /// Takes the terms of a grant, and enters [`State::Fencing`].
    pub(crate) fn accept(&mut self, grant: &LeaseGrant) -> Result<(), MdsError> {
        assert_eq!(grant.volume, self.id, "the lease of the volume asked for");
        let blocks = grant.chunk_size / BLOCK_SIZE_U64;
        if !blocks.is_power_of_two() || blocks > u64::from(u32::MAX) {
            return Err(MdsError::Invalid(format!("chunk size {} is not usable", grant.chunk_size)));
        }
        self.epoch = grant.epoch;
        self.mode = grant.mode;
        self.size = grant.size;
        self.chunk_blocks = blocks;
        self.is_clean = grant.clean;
        self.has_data_past_eof = grant.remains;
        self.state = State::Fencing;
        Ok(())
    }

    pub(crate) fn mark_open(&mut self) {
        self.state = State::Open;
    }

    pub(crate) fn mark_releasing(&mut self) {
        self.state = State::Releasing;
    }

    /// Returns the state before.
    pub(crate) fn mark_dead(&mut self, error: BlockError) -> State {
        std::mem::replace(&mut self.state, State::Dead(error))
    }

    pub(crate) fn set_key(&mut self, key: u64) {
        self.key = key;
    }

    /// Why the volume is dead, if it is.
    pub(crate) fn death(&self) -> Option<&BlockError> {
        match &self.state {
            State::Dead(error) => Some(error),
            _ => None,
        }
    }

    /// True when the volume is fenced, reconciled and ready for I/O.
    pub(crate) fn is_open(&self) -> bool {
        self.state == State::Open
    }

    pub(crate) fn is_acquiring(&self) -> bool {
        matches!(self.state, State::Acquiring { .. })
    }

    pub(crate) fn is_releasing(&self) -> bool {
        self.state == State::Releasing
    }

    pub(crate) fn waiter(&self, call: VolumeCall) -> Waiter {
        Waiter::Volume(self.key, call)
    }

    pub(crate) fn acquire(&mut self, ctx: &mut Ctx<'_>) {
        let request = if self.is_layer {
            MdsRequest::Layer(LayerRequest::AcquireQuietly { data: self.id, mode: self.mode })
        } else {
            MdsRequest::LeaseAcquire { volume: self.id, mode: self.mode }
        };
        ctx.call(request, self.waiter(VolumeCall::Acquire));
    }

    /// Returns the grant, or `None` if the request is retried later.
    pub(crate) fn on_acquired(
        &mut self,
        ctx: &mut Ctx<'_>,
        result: Result<MdsReply, MdsError>,
    ) -> Result<Option<LeaseGrant>, OpenError> {
        let State::Acquiring { deadline, again, .. } = self.state else { return Ok(None) };
        match result.and_then(ask::LeaseAcquire::read) {
            Ok(grant) if grant.volume == self.id => Ok(Some(grant)),
            // Asked for in a session that has ended since: the next one asks again.
            Err(MdsError::Held { .. }) | Err(MdsError::SessionEnded(_)) if ctx.io.now < deadline => {
                self.acquire_later(ctx, deadline, again);
                Ok(None)
            }
            Err(MdsError::Borrowed(_)) if ctx.io.now < deadline && (self.is_layer || ctx.snapshots.preserves_files) => {
                crate::snapshots::join(ctx);
                self.acquire_later(ctx, deadline, again);
                Ok(None)
            }
            Err(MdsError::Held { holder, .. }) => Err(OpenError::Held { volume: self.id, holder }),
            Err(error) => Err(OpenError::Mds(error)),
            Ok(grant) => Err(MdsError::Invalid(format!("the lease of {} is for {}", self.id, grant.volume)).into()),
        }
    }

    fn acquire_later(&mut self, ctx: &mut Ctx<'_>, deadline: Instant, again: Duration) {
        ctx.io.timers.after(ctx.io.now, again, Timer::Acquire(self.key));
        let due = Some(ctx.io.now + again);
        self.state = State::Acquiring { deadline, again: (again * 2).min(ACQUIRE_RETRY_MAX), due };
    }

    pub(crate) fn on_acquire_timer(&mut self, ctx: &mut Ctx<'_>) {
        if matches!(self.state, State::Acquiring { due: Some(due), .. } if ctx.io.now >= due) {
            self.acquire_again(ctx);
        }
    }

    /// Ends the pause between two attempts to get the lease, if this is one.
    pub(crate) fn acquire_again(&mut self, ctx: &mut Ctx<'_>) {
        if let State::Acquiring { due, .. } = &mut self.state
            && due.take().is_some()
        {
            self.acquire(ctx);
        }
    }

    /// Rounds the range up to a whole block. No data follows it, so the last block need not be read.
    fn zero_rest(&self, offset: u64, len: u64) -> Kind {
        let end = (offset + len).next_multiple_of(BLOCK_SIZE_U64);
        let chunk_size = self.chunk_blocks * BLOCK_SIZE_U64;
        let last = (end - 1) / chunk_size;
        let if_lost = if offset <= last * chunk_size { IfLost::Drop { index: last } } else { IfLost::Fail };
        Kind::Zero { offset, len: end - offset, fua: false, if_lost }
    }

    /// Asks for the entry again in a second: only the metadata servers can bring the chunk back to its minimum.
    pub(crate) fn refetch_later(&self, ctx: &mut Ctx<'_>, index: u64) {
        ctx.io.timers.after(ctx.io.now, RETRY_LATER, Timer::Minimum(self.key, index));
    }

    /// Checks an operation against the lease. `Err` holds the immediate result of an invalid or empty one.
    pub(crate) fn validate(&self, op: BlockOp) -> Result<Kind, BlockResult> {
        if let Some(error) = self.death() {
            return Err(Err(error.clone()));
        }
        if self.is_releasing() {
            return Err(Err(BlockError::Closed));
        }
        let (offset, len, writes) = match &op {
            BlockOp::Flush => return Ok(Kind::flush(0, 0)),
            BlockOp::Read { offset, len } => (*offset, u64::from(*len), false),
            BlockOp::Extents { offset, len } => (*offset, *len, false),
            BlockOp::Write { offset, data, .. } => (*offset, data.len() as u64, true),
            BlockOp::Discard { offset, len }
            | BlockOp::WriteZeroes { offset, len, .. }
            | BlockOp::ZeroRest { offset, len } => (*offset, *len, true),
            BlockOp::CompareAndWrite { offset, compare, data, .. } => {
                if compare.len() != data.len() || data.len() > COMPARE_MAX {
                    let why = "compare-and-write needs two buffers of equal length, at most 4 MiB";
                    return Err(Err(BlockError::Other(why.to_owned())));
                }
                (*offset, data.len() as u64, true)
            }
        };
        let size = if self.rule == SizeRule::File { RANGE_END_MAX } else { self.size };
        if (offset > size || len > size - offset) && !planted!("client_goes_beyond_the_end") {
            return Err(Err(BlockError::OutOfRange { offset, len, size }));
        }
        if writes && self.mode != LeaseMode::Exclusive {
            return Err(Err(BlockError::ReadOnly));
        }
        if len == 0 {
            return Err(Ok(match op {
                BlockOp::Read { .. } => BlockReply::Data(Default::default()),
                BlockOp::Extents { .. } => BlockReply::Extents(Vec::new()),
                _ => BlockReply::Done,
            }));
        }
        Ok(match op {
            BlockOp::Read { offset, .. } => Kind::Read { offset, len },
            BlockOp::Write { offset, data, fua } => Kind::Write { offset, data, fua },
            BlockOp::Discard { offset, len } => Kind::Zero { offset, len, fua: false, if_lost: IfLost::Skip },
            BlockOp::WriteZeroes { offset, len, fua } => Kind::Zero { offset, len, fua, if_lost: IfLost::Fail },
            BlockOp::ZeroRest { offset, len } => self.zero_rest(offset, len),
            BlockOp::CompareAndWrite { offset, compare, data, fua } => Kind::Compare { offset, compare, data, fua },
            BlockOp::Extents { offset, len } => Kind::Extents { offset, len, next: offset / BLOCK_SIZE_U64 },
            BlockOp::Flush => unreachable!("answered above"),
        })
    }

    pub(crate) fn check(&self) {
        assert!(self.chunk_blocks.is_power_of_two(), "a chunk has {} blocks", self.chunk_blocks);
        if let State::Acquiring { again, .. } = self.state {
            assert!((ACQUIRE_RETRY_FIRST..=ACQUIRE_RETRY_MAX).contains(&again), "the back-off is out of bounds");
            assert_eq!(self.epoch, Epoch(0), "a lease has an epoch before it is granted");
        }
    }
}
