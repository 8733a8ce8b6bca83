//! The primary's data path: it writes to both sides, keeps the dirty-region log, and brings the secondary up to date.
//!
//! Each method applies one event. The caller then carries out the effects that [`Mirror::next_effect`] returns.

mod checkpoint;
mod ops;
mod resync;
#[cfg(test)]
mod tests;

pub use resync::{Checksums, Verified};

use crate::log::REGIONS_MAX;
use crate::pace::Pace;
use crate::{DirtyMap, LEASE, Log, Standing};
use cairn_env::Buf;
use cairn_env::block::{BlockOp, BlockResult};
use cairn_stdx::{RangeLocks, planted};
use cairn_types::{BLOCK_SIZE_U64, Duration, Instant};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

const HEARTBEAT_EVERY: Duration = Duration::from_millis(500);
/// A link on which nothing arrives for this long has failed.
const LINK_SILENCE_MAX: Duration = Duration::from_secs(4);
/// A secondary that answers heartbeats, but no operation for this long, has failed too.
const STALL_MAX: Duration = Duration::from_secs(15);

/// Names an operation. It is never used twice by one mirror.
pub type IoId = u64;

/// What the caller of a [`Mirror`] must do.
#[derive(Debug)]
pub enum Effect {
    /// Submit to the local volume, and pass the result to [`Mirror::local_done`].
    Local(IoId, BlockOp),
    /// Send to the secondary, and pass the result to [`Mirror::remote_done`].
    Remote(IoId, BlockOp),
    /// Have the secondary compare its bytes at this offset with these, by their checksums. Pass the extents to
    /// [`Mirror::remote_done`]; those that differ are marked as data.
    Compare(IoId, u64, Buf),
    /// Answer an operation that was submitted.
    Done(IoId, BlockResult),
    /// Store the log durably, and call [`Mirror::saved`].
    Save(Log),
    /// Send a heartbeat, and pass this time to [`Mirror::heartbeat_answered`].
    Heartbeat(Instant),
    /// Tell the secondary that it has this round, with or without a witness. Then call [`Mirror::announced`].
    Announce(u64, bool),
    /// Close the link, for this reason.
    Disconnect(String),
}

/// A region that is dirty, or is about to be.
#[derive(Debug, Default)]
struct Region {
    /// The stored log has it, and so has the one that is being stored.
    is_durable: bool,
    /// The log that is being stored has it.
    is_saving: bool,
    /// A side may have been written to.
    is_written: bool,
    /// It must be copied over the present link.
    is_stale: bool,
    /// It is clean if the flush in progress succeeds.
    is_flushing: bool,
    /// The number of writes in progress.
    writers: u32,
    last_write: Option<Instant>,
}

#[derive(Debug)]
struct Link {
    witness: Option<String>,
    heard: Instant,
    lease_end: Instant,
    next_heartbeat: Instant,
    /// Operations that the secondary has not answered, and when it last made progress on them.
    pending: (usize, Instant),
    is_announced: bool,
}

/// The primary of a mirrored volume, for as long as one client holds it.
pub struct Mirror {
    size: u64,
    region_size: u64,
    round: u64,
    standing: Standing,
    witness: Option<String>,
    regions: BTreeMap<u64, Region>,
    /// The round and the standing in the stored log, and in the one that is being stored.
    saved: (u64, Standing),
    saving: Option<(u64, Standing)>,
    needs_save: bool,
    link: Option<Link>,
    locks: RangeLocks,
    ops: ops::Ops,
    resync: resync::Resync,
    checkpoints: checkpoint::Checkpoints,
    pace: Pace,
    last_id: IoId,
    effects: VecDeque<Effect>,
}

impl Mirror {
    /// Opens a volume of `size` bytes with its stored log. It has no link yet.
    pub fn new(now: Instant, size: u64, region_size_min: u64, log: Log) -> Self {
        let mut mirror = Self {
            size,
            region_size: size.div_ceil(REGIONS_MAX).next_power_of_two().max(region_size_min),
            round: log.round,
            standing: log.standing,
            witness: log.witness,
            regions: BTreeMap::new(),
            saved: (log.round, log.standing),
            saving: None,
            needs_save: false,
            link: None,
            locks: RangeLocks::default(),
            ops: ops::Ops::default(),
            resync: resync::Resync::default(),
            checkpoints: checkpoint::Checkpoints::default(),
            pace: Pace::default(),
            last_id: 0,
            effects: VecDeque::new(),
        };
        mirror.add_dirty(&log.dirty);
        mirror.leave_round();
        mirror.advance(now);
        mirror
    }

    pub fn next_effect(&mut self) -> Option<Effect> {
        self.effects.pop_front()
    }

    /// Whether the primary needs its secondary.
    pub fn standing(&self) -> Standing {
        self.standing
    }

    /// The size of the volume in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// True while a link is up.
    pub fn is_linked(&self) -> bool {
        self.link.is_some()
    }

    /// True when the secondary has confirmed the present round.
    pub fn is_in_sync(&self) -> bool {
        self.link.as_ref().is_some_and(|link| link.is_announced)
    }

    /// True when both sides durably have the same data, and the stored log says so.
    pub fn is_settled(&self) -> bool {
        self.is_in_sync() && self.regions.is_empty() && self.saving.is_none() && !self.needs_save
    }

    /// The bytes that a link must still copy.
    pub fn pending_size(&self) -> u64 {
        let is_pending = |region: &&Region| if self.link.is_some() { region.is_stale } else { region.is_written };
        (self.regions.values().filter(is_pending).count() as u64 * self.region_size).min(self.size)
    }

    /// The round that I/O waits for to be revoked, and the witness that can do that.
    pub fn wanted_revocation(&self) -> Option<(u64, &str)> {
        // A witness that restarts learns of this request from the stored log.
        let is_stored = self.saved == (self.round, Standing::Leaving);
        Some((self.round, self.witness.as_deref()?)).filter(|_| self.standing == Standing::Leaving && is_stored)
    }

    /// The witness, or an operator, has revoked a round.
    pub fn revoked(&mut self, now: Instant, round: u64) {
        if self.standing == Standing::Leaving && self.round == round {
            self.go_alone();
            self.advance(now);
        }
    }

    /// The secondary has accepted a link, and with that has revoked its round. `dirty` is its own log, and `witness`
    /// the one that both sides have enabled.
    pub fn linked(&mut self, now: Instant, dirty: &DirtyMap, witness: Option<String>) {
        assert!(self.link.is_none(), "a mirror has one link at a time");
        let heard = now;
        let pending = (0, now);
        self.link = Some(Link { witness, heard, lease_end: now, next_heartbeat: now, pending, is_announced: false });
        if !planted!("mirror_ignores_the_other_log") {
            self.add_dirty(dirty);
        }
        self.go_alone();
        self.begin_resync();
        self.tick(now);
    }

    /// The link has failed, or must be renewed.
    pub fn unlink(&mut self, now: Instant, why: &str) {
        self.drop_link(why);
        self.advance(now);
    }

    /// The volume has grown. The secondary learns the size from a new link.
    pub fn grown(&mut self, now: Instant, size: u64) {
        self.size = size;
        self.unlink(now, "the volume has grown");
    }

    /// The last [`Effect::Save`] is durable.
    pub fn saved(&mut self, now: Instant) {
        let saved = self.saving.take().expect("a log was being stored");
        let is_new_round = std::mem::replace(&mut self.saved, saved) != saved;
        self.regions.values_mut().for_each(|region| region.is_durable = std::mem::take(&mut region.is_saving));
        if is_new_round && saved == (self.round, Standing::Mirrored) && self.standing == Standing::Mirrored {
            self.effects.push_back(Effect::Announce(self.round, self.witness.is_some()));
        }
        self.advance(now);
    }

    /// The secondary has stored a round.
    pub fn announced(&mut self, round: u64) {
        if let Some(link) = self.link.as_mut().filter(|_| (round, self.standing) == (self.round, Standing::Mirrored)) {
            link.is_announced = true;
        }
    }

    /// The secondary has answered the heartbeat that was sent at `sent`.
    pub fn heartbeat_answered(&mut self, now: Instant, sent: Instant) {
        if let Some(link) = &mut self.link {
            link.heard = now;
            link.lease_end = link.lease_end.max(sent + LEASE);
            self.pace.note_round_trip(now.saturating_since(sent));
            self.advance(now);
        }
    }

    /// The secondary is receiving a request that takes long on this link. That extends no lease.
    pub fn progressed(&mut self, now: Instant) {
        if let Some(link) = &mut self.link {
            link.heard = now;
            link.pending.1 = now;
        }
    }

    /// Call it a few times each second.
    pub fn tick(&mut self, now: Instant) {
        match &mut self.link {
            Some(link) if now.saturating_since(link.heard) > LINK_SILENCE_MAX => {
                self.drop_link("the secondary does not answer");
            }
            Some(link) if link.pending.0 > 0 && now.saturating_since(link.pending.1) > STALL_MAX => {
                self.drop_link("the secondary does not complete its writes");
            }
            Some(link) if now >= link.next_heartbeat => {
                link.next_heartbeat = now + HEARTBEAT_EVERY;
                self.effects.push_back(Effect::Heartbeat(now));
            }
            _ => {}
        }
        self.clean_idle_regions(now);
        self.advance(now);
    }

    /// The result of an [`Effect::Local`].
    pub fn local_done(&mut self, now: Instant, id: IoId, result: BlockResult) {
        if self.ops.contains(id) {
            self.op_done_locally(now, id, result);
        } else {
            self.resync_done_locally(now, id, result);
        }
        self.advance(now);
    }

    /// The result of an [`Effect::Remote`]. One from an earlier link is ignored.
    pub fn remote_done(&mut self, now: Instant, id: IoId, result: BlockResult) {
        let is_awaited = self.ops.awaits_secondary(id) || self.resync.contains(id) || self.checkpoints.contains(id);
        let Some(link) = self.link.as_mut().filter(|_| is_awaited) else { return };
        link.heard = now;
        link.pending = (link.pending.0 - 1, now);
        match result {
            Err(error) => self.drop_link(&format!("the secondary has failed: {error}")),
            Ok(_) if self.ops.contains(id) => self.op_done_remotely(id),
            Ok(reply) => self.resync_done_remotely(now, id, reply),
        }
        self.advance(now);
    }

    fn new_id(&mut self) -> IoId {
        self.last_id += 1;
        self.last_id
    }

    fn regions_of(&self, bytes: &Range<u64>) -> Range<u64> {
        if bytes.is_empty() { 0..0 } else { bytes.start / self.region_size..bytes.end.div_ceil(self.region_size) }
    }

    fn add_dirty(&mut self, dirty: &DirtyMap) {
        for bytes in dirty.ranges(self.size) {
            for region in self.regions_of(&bytes) {
                self.regions.entry(region).or_default().is_written = true;
            }
        }
    }

    /// Queues for the blocks of a byte range. `id` is in `ops.granted` when it has them.
    fn lock(&mut self, id: IoId, bytes: &Range<u64>, is_exclusive: bool) {
        let first = bytes.start / BLOCK_SIZE_U64;
        if self.locks.acquire(id, first, bytes.end.div_ceil(BLOCK_SIZE_U64).max(first + 1), is_exclusive) {
            self.ops.granted.push(id);
        }
    }

    fn unlock(&mut self, id: IoId) {
        self.locks.release(id, &mut self.ops.granted);
    }

    fn send(&mut self, now: Instant, id: IoId, op: BlockOp) {
        self.request(now, Effect::Remote(id, op));
    }

    fn request(&mut self, now: Instant, request: Effect) {
        let link = self.link.as_mut().expect("the caller has seen a link");
        link.pending = (link.pending.0 + 1, if link.pending.0 == 0 { now } else { link.pending.1 });
        self.effects.push_back(request);
    }

    fn drop_link(&mut self, why: &str) {
        if self.link.take().is_some() {
            self.effects.push_back(Effect::Disconnect(why.to_owned()));
            self.abort_checkpoint();
            self.abort_resync();
            self.leave_round();
            self.ops_lose_secondary();
        }
    }

    fn leave_round(&mut self) {
        if self.standing == Standing::Mirrored {
            let is_guarded = self.witness.is_some() && !planted!("mirror_goes_alone_unasked");
            self.standing = if is_guarded { Standing::Leaving } else { Standing::Alone };
            self.needs_save = true;
        }
    }

    fn go_alone(&mut self) {
        if std::mem::replace(&mut self.standing, Standing::Alone) != Standing::Alone {
            self.needs_save = true;
            self.answer_missed_ops();
        }
    }

    /// Starts the operations, copies and log writes that are no longer blocked.
    fn advance(&mut self, now: Instant) {
        self.continue_resync(now);
        while !self.ops.granted.is_empty() {
            for id in std::mem::take(&mut self.ops.granted) {
                if self.ops.contains(id) { self.admit(now, id) } else { self.copy_locked(id) }
            }
        }
        self.start_waiting(now);
        if self.needs_save && self.saving.is_none() {
            self.needs_save = false;
            self.saving = Some((self.round, self.standing));
            self.regions.values_mut().for_each(|region| region.is_saving = true);
            let dirty = DirtyMap::of(self.region_size, &self.regions.keys().copied().collect::<Vec<_>>());
            let log = Log { round: self.round, standing: self.standing, witness: self.witness.clone(), dirty };
            self.effects.push_back(Effect::Save(log));
        }
    }
}
