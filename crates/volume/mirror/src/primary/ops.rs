//! The operations of the volume's user. Each takes a range lock, waits until it is allowed, and then runs on both sides
//! at once. It keeps the lock until it is answered, so no read returns data that only one side has.

use super::{Effect, IoId, Mirror};
use crate::Standing;
use cairn_env::block::{BlockError, BlockOp, BlockResult};
use cairn_stdx::planted;
use cairn_types::{Duration, Instant};
use std::collections::BTreeMap;
use std::ops::Range;

/// An operation that the local volume has not answered for this long is stuck.
const STUCK_AFTER: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Secondary {
    /// It has the operation, or does not need it.
    Done,
    /// The operation has not been sent yet.
    Unsent,
    Pending,
    /// The link failed, and the round is not revoked yet.
    Missed,
}

struct Op {
    /// The operation until it starts. For a compare-and-write, it then holds the write for the secondary.
    op: Option<BlockOp>,
    /// None for a flush.
    bytes: Option<Range<u64>>,
    is_read: bool,
    started: Option<Instant>,
    local: Option<BlockResult>,
    secondary: Secondary,
}

#[derive(Default)]
pub(super) struct Ops {
    all: BTreeMap<IoId, Op>,
    /// Operations and copies that have just got their lock.
    pub granted: Vec<IoId>,
    /// Operations that have their lock and have not started.
    waiting: Vec<IoId>,
    /// A flush of the mirror's own was told of lost writes. The user's next flush reports them.
    pub has_lost_writes: bool,
}

impl Ops {
    pub(super) fn contains(&self, id: IoId) -> bool {
        self.all.contains_key(&id)
    }

    pub(super) fn awaits_secondary(&self, id: IoId) -> bool {
        self.all.get(&id).is_some_and(|op| op.secondary == Secondary::Pending)
    }

    fn get(&mut self, id: IoId) -> &mut Op {
        self.all.get_mut(&id).expect("the operation is in progress")
    }
}

/// The offset and the length; none for a flush.
fn span(op: &BlockOp) -> Option<(u64, u64)> {
    match op {
        BlockOp::Flush => None,
        BlockOp::Read { offset, len } => Some((*offset, u64::from(*len))),
        BlockOp::Write { offset, data, .. } | BlockOp::CompareAndWrite { offset, data, .. } => {
            Some((*offset, data.len() as u64))
        }
        BlockOp::Discard { offset, len }
        | BlockOp::WriteZeroes { offset, len, .. }
        | BlockOp::ZeroRest { offset, len }
        | BlockOp::Extents { offset, len } => Some((*offset, *len)),
    }
}

impl Mirror {
    /// Starts an operation. An [`Effect::Done`] with the returned id answers it.
    pub fn submit(&mut self, now: Instant, op: BlockOp) -> IoId {
        let id = self.new_id();
        let size = self.size;
        let bytes = match span(&op) {
            Some((offset, len)) if offset.checked_add(len).is_none_or(|end| end > size) => {
                self.effects.push_back(Effect::Done(id, Err(BlockError::OutOfRange { offset, len, size })));
                return id;
            }
            span => span.map(|(offset, len)| offset..offset + len),
        };
        let is_read = matches!(op, BlockOp::Read { .. } | BlockOp::Extents { .. });
        match &bytes {
            Some(bytes) => self.lock(id, bytes, !is_read),
            None => self.ops.granted.push(id),
        }
        let op = match op {
            // Each side could zero a different amount beyond the range.
            BlockOp::ZeroRest { offset, len } => BlockOp::WriteZeroes { offset, len, fua: false },
            other => other,
        };
        let secondary = if is_read { Secondary::Done } else { Secondary::Unsent };
        self.ops.all.insert(id, Op { op: Some(op), bytes, is_read, started: None, local: None, secondary });
        self.advance(now);
        id
    }

    /// True while an operation has waited unusually long for the primary's own cluster.
    pub fn is_stuck(&self, now: Instant) -> bool {
        let mut running = self.ops.all.values().filter(|op| op.local.is_none()).filter_map(|op| op.started);
        running.any(|started| now.saturating_since(started) >= STUCK_AFTER)
    }

    fn written_regions(&self, id: IoId) -> Range<u64> {
        let op = &self.ops.all[&id];
        op.bytes.as_ref().filter(|_| !op.is_read).map_or(0..0, |bytes| self.regions_of(bytes))
    }

    /// An operation has its lock.
    pub(super) fn admit(&mut self, now: Instant, id: IoId) {
        for index in self.written_regions(id) {
            let region = self.regions.entry(index).or_default();
            region.writers += 1;
            region.is_flushing = false;
            region.last_write = Some(now);
            self.needs_save |= !region.is_durable && !region.is_saving;
        }
        self.ops.waiting.push(id);
    }

    pub(super) fn start_waiting(&mut self, now: Instant) {
        let is_alone = self.standing == Standing::Alone;
        let has_lease = self.link.as_ref().is_some_and(|link| self.witness.is_none() || now < link.lease_end);
        let may_read = is_alone || has_lease || planted!("mirror_reads_without_lease");
        let mut waiting = std::mem::take(&mut self.ops.waiting);
        waiting.retain(|id| {
            let is_logged = |index: u64| self.regions[&index].is_durable || planted!("mirror_writes_before_log");
            let op = &self.ops.all[id];
            // The comparison is a read.
            let reads = op.is_read || matches!(op.op, Some(BlockOp::CompareAndWrite { .. }));
            let may_write = (is_alone || self.link.is_some()) && self.written_regions(*id).all(is_logged);
            let may_start = (may_read || !reads) && (may_write || op.is_read);
            if may_start {
                self.start(now, *id);
            }
            !may_start
        });
        self.ops.waiting = waiting;
    }

    fn start(&mut self, now: Instant, id: IoId) {
        for index in self.written_regions(id) {
            self.regions.get_mut(&index).expect("it was admitted").is_written = true;
        }
        let entry = self.ops.get(id);
        entry.started = Some(now);
        let op = entry.op.take().expect("it starts once");
        match &op {
            _ if entry.is_read => {}
            BlockOp::CompareAndWrite { offset, data, fua, .. } => {
                entry.op = Some(BlockOp::Write { offset: *offset, data: data.clone(), fua: *fua });
            }
            _ => self.send_op(now, id, op.clone()),
        }
        self.effects.push_back(Effect::Local(id, op));
    }

    fn send_op(&mut self, now: Instant, id: IoId, op: BlockOp) {
        self.ops.get(id).secondary = match (self.link.is_some(), self.standing) {
            (true, _) => Secondary::Pending,
            (false, Standing::Alone) => Secondary::Done,
            (false, _) => Secondary::Missed,
        };
        if self.link.is_some() {
            self.send(now, id, op);
        }
    }

    pub(super) fn op_done_locally(&mut self, now: Instant, id: IoId, result: BlockResult) {
        let entry = self.ops.get(id);
        let write = entry.op.take();
        let is_read = entry.is_read;
        match (&result, write) {
            (Ok(_), Some(write)) => self.send_op(now, id, write),
            (Ok(_), None) => {}
            (Err(BlockError::Miscompare { .. }), _) => self.ops.get(id).secondary = Secondary::Done,
            (Err(_), _) if is_read => {}
            // The sides may differ now, and a new link copies every dirty region.
            (Err(error), _) => {
                self.drop_link(&format!("a write has failed on the primary: {error}"));
                self.ops.get(id).secondary = Secondary::Done;
            }
        }
        self.ops.get(id).local = Some(result);
        self.answer_if_done(id);
    }

    pub(super) fn op_done_remotely(&mut self, id: IoId) {
        self.ops.get(id).secondary = Secondary::Done;
        self.answer_if_done(id);
    }

    pub(super) fn ops_lose_secondary(&mut self) {
        let pending = self.ops.all.values_mut().filter(|op| op.secondary == Secondary::Pending);
        pending.for_each(|op| op.secondary = Secondary::Missed);
        if self.standing == Standing::Alone {
            self.answer_missed_ops();
        }
    }

    /// The round is revoked, so what the secondary has missed can be answered.
    pub(super) fn answer_missed_ops(&mut self) {
        let missed = self.ops.all.iter().filter(|(_, op)| op.secondary == Secondary::Missed);
        for id in missed.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.op_done_remotely(id);
        }
    }

    fn answer_if_done(&mut self, id: IoId) {
        let op = &self.ops.all[&id];
        if op.local.is_none() || op.secondary != Secondary::Done {
            return;
        }
        for index in self.written_regions(id) {
            self.regions.get_mut(&index).expect("a region with a writer stays dirty").writers -= 1;
        }
        let op = self.ops.all.remove(&id).expect("it was just seen");
        let mut result = op.local.expect("it was just seen");
        if op.bytes.is_some() {
            self.unlock(id);
        } else if std::mem::take(&mut self.ops.has_lost_writes) {
            result = Err(BlockError::LostWrites);
        }
        self.effects.push_back(Effect::Done(id, result));
    }
}
