//! The groups of the write pipeline: forming, writing, answers.
//!
//! Each turn forms groups from the changes that `stage` has queued. When a group's device writes have completed, and
//! those of all groups before it, the group is *applied* to the state and answered.

use crate::api::{Placement, StoreError, StoreOutput};
use crate::engine::{Engine, Io};
use crate::layout::group::{
    CREATE_RECORD_BYTES, GIVE_UP_RECORD_BYTES, GROUP_BODY_BYTES, GroupHeader, RUN_BYTES, RecordWriter,
    WRITE_RECORD_BYTES,
};
use crate::layout::{LEAF_BLOCKS, SLOT, SLOT_U64, leaves_of, segments};
use crate::stage::{Change, Mutation};
use cairn_env::{Buf, BufMut, DiskOp};
use cairn_stdx::planted;
use cairn_types::reserve;
use smallvec::SmallVec;

/// Most blocks of one write record: a piece that fits a header whatever the fragmentation.
const PIECE_BLOCKS_MAX: u32 = 128;
/// Most blocks of one unmap record, and most that a group unmaps in leaves that exist. Applying a group is one step.
const UNMAP_BLOCKS_MAX: u32 = 4096;
/// A write with this many blocks left is large.
pub(crate) const LARGE_BLOCKS: u32 = 64;
/// Groups in flight, beyond what the options say, while the next write is large.
const LARGE_GROUPS_MORE: usize = 3;
/// Pages of the chunk tree one change may make dirty: where its record is, and where it moves to.
const PAGES_PER_CHANGE: u64 = 2;
/// The reserve for freeing has at least this many slots, unless the store is tiny.
const FREEING_SLOTS_MIN: u64 = reserve::SIZE_MIN / SLOT_U64;
/// The working space is the store's size divided by this. The reserve for freeing takes half of it.
const WORKING_FRACTION: u64 = reserve::FRACTION / 2;
/// Settled marks logged with one group.
const SETTLES_PER_GROUP: usize = 16;
/// Header buffers kept for the next groups.
const HEADER_POOL_MAX: usize = 8;
const SETTLE_RECORD_BYTES: usize = 32;
/// Bytes a record of metadata takes besides its tag, rounded up.
const META_RECORD_BYTES: usize = 32;

pub(crate) struct Group {
    number: u64,
    header: Buf,
    fixed: GroupHeader,
    checksum: u64,
    pending: u32,
    /// Mutations whose last piece is in this group.
    pub finished: Vec<Mutation>,
    new_slots: u64,
    leaves: u64,
}

/// The emptied lists of earlier groups.
#[derive(Default)]
pub(crate) struct SpareLists {
    data: Vec<Buf>,
    finished: Vec<Vec<Mutation>>,
}

enum Admission {
    Yes,
    Wait,
    /// There is no space unless merges free some.
    Drain,
    Full,
}

impl Engine {
    pub(crate) fn form_groups(&mut self, out: &mut StoreOutput) {
        while let Some(next) = self.fifo.front() {
            // Small writes gain from batching. A large write fills a group alone, and the disk needs more of those in
            // flight.
            let more = if next.count - next.formed >= LARGE_BLOCKS { LARGE_GROUPS_MORE } else { 0 };
            if self.groups.len() >= self.options.groups_in_flight_max.max(1) + more {
                return;
            }
            if self.is_opening() || !self.form_group(out) {
                return;
            }
        }
    }

    /// The first group of a session: empty, and durable before anything else is written, so that no group of an earlier
    /// session can ever follow a group of this one.
    pub(crate) fn start_session(&mut self, label: Option<[u8; crate::LABEL_BYTES]>, out: &mut StoreOutput) {
        if !planted!("store_session_reused") {
            self.formed.session += 1;
        }
        let mut writer = RecordWriter::default();
        if let Some(label) = &label {
            writer.set_label(label);
        }
        self.emit_group(writer, Vec::new(), GroupSums::default(), out);
    }

    /// Forms one group from the queue; false when nothing could be formed now.
    fn form_group(&mut self, out: &mut StoreOutput) -> bool {
        let mut writer = std::mem::take(&mut self.record_pool);
        writer.bytes.clear();
        writer.count = 0;
        let mut data = std::mem::take(&mut self.spare.data);
        let mut sums = GroupSums { finished: self.spare.finished.pop().unwrap_or_default(), ..GroupSums::default() };
        let mut room = GROUP_BODY_BYTES - RUN_BYTES;
        let settles = self.settling.unlogged.len().min(SETTLES_PER_GROUP);
        room -= settles * SETTLE_RECORD_BYTES;
        while let Some(mutation) = self.fifo.front() {
            if let Some(error) = self.refusal(mutation) {
                self.refuse_front(error, out, &mut sums);
                continue;
            }
            let (piece, bytes) = piece_of(mutation, room);
            if piece.is_none() && bytes > room {
                break;
            }
            let blocks = piece.unwrap_or(0);
            let data_slots = if matches!(mutation.change, Change::Write { .. }) { u64::from(blocks) } else { 0 };
            let first = mutation.first + mutation.formed;
            let new_slots = self.new_slots(mutation, first, blocks);
            let leaves_changed = mutation.leaves_changed(first, blocks);
            if matches!(mutation.change, Change::Unmap { .. }) {
                sums.unmapped_blocks += blocks.min(leaves_changed as u32 * LEAF_BLOCKS);
                if sums.unmapped_blocks > UNMAP_BLOCKS_MAX && writer.count > 0 {
                    break;
                }
            }
            let leaves = PAGES_PER_CHANGE + leaves_changed;
            let begun = writer.count > 0;
            let mut admission = if mutation.formed == 0 && mutation.count > blocks && self.is_too_large(mutation) {
                // Check the whole write first: once a part is in the log, it cannot be refused.
                Admission::Full
            } else {
                let slots = 1 + sums.blocks + data_slots;
                // An overwrite adds nothing, so the limit does not apply to it, whatever else the group adds.
                let added = if new_slots > 0 { sums.new_slots + new_slots } else { 0 };
                self.admit(mutation, begun, slots, added, sums.leaves + leaves)
            };
            if matches!(admission, Admission::Full) {
                admission = self.admit_when_full(begun);
            }
            match admission {
                Admission::Yes => {}
                Admission::Wait => {
                    // A running checkpoint may free enough. Admission is repeated when it ends.
                    self.checkpoint_requested |= self.checkpoint.is_none();
                    break;
                }
                Admission::Drain => {
                    self.drain_deltas();
                    break;
                }
                Admission::Full => {
                    self.refuse_front(StoreError::NoSpace, out, &mut sums);
                    continue;
                }
            }
            if writer.count == 0 {
                self.log_settles(&mut writer);
            }
            room -= bytes;
            sums.blocks += data_slots;
            sums.new_slots += new_slots;
            sums.leaves += leaves;
            let mutation = self.fifo.front_mut().expect("looked at above");
            match sums.parts.last_mut() {
                Some((placement, count)) if *placement == mutation.placement => *count += data_slots,
                _ => sums.parts.push((mutation.placement, data_slots)),
            }
            record_piece(mutation, first, blocks, &mut writer, &mut data);
            mutation.formed += blocks;
            if mutation.formed >= mutation.count {
                let mutation = self.fifo.pop_front().expect("looked at above");
                sums.finished.push(mutation);
            }
        }
        if writer.count == 0 {
            for mutation in sums.finished {
                self.finish(mutation, self.applied.group, out);
            }
            return false;
        }
        self.emit_group(writer, data, sums, out);
        true
    }

    fn log_settles(&mut self, writer: &mut RecordWriter) {
        for _ in 0..SETTLES_PER_GROUP {
            let Some(volume) = self.settling.unlogged.pop_first() else { return };
            if let Some(known) = self.state.volumes.get(volume) {
                writer.settle(volume, known.settled.0, known.settled.1);
            }
        }
    }

    /// A reason why the front mutation must not enter the log any more.
    fn refusal(&self, mutation: &Mutation) -> Option<StoreError> {
        let (Change::Write { stamp, .. } | Change::Unmap { stamp }) = &mutation.change else { return None };
        let volume = self.state.chunks.get(mutation.chunk)?.info.volume;
        let current = self.state.volumes.fence(volume);
        let stale = stamp.epoch < current && !mutation.copied && !planted!("store_fence_at_submit_only");
        stale.then_some(StoreError::StaleEpoch { volume, requested: stamp.epoch, current })
    }

    fn refuse_front(&mut self, error: StoreError, out: &mut StoreOutput, sums: &mut GroupSums) {
        let mut mutation = self.fifo.pop_front().expect("caller looked at it");
        mutation.error = Some(error);
        if mutation.formed == 0 {
            self.finish(mutation, 0, out);
        } else if let (true, Some(group)) = (sums.blocks == 0 && sums.leaves == 0, self.groups.back_mut()) {
            // Earlier pieces are in flight and need the pinned leaves: answer with them.
            group.finished.push(mutation);
        } else {
            sums.finished.push(mutation);
        }
    }

    /// True when there is no room for a write as a whole, though there may be for its first piece.
    fn is_too_large(&self, mutation: &Mutation) -> bool {
        if !matches!(mutation.change, Change::Write { .. }) {
            return false;
        }
        let first = mutation.first;
        let count = mutation.count;
        let leaves = PAGES_PER_CHANGE + leaves_of(first, count).len() as u64;
        let new_slots = self.new_slots(mutation, first, count);
        // A checkpoint frees the slots that the first pieces replace, before the last pieces are written.
        let slots = 1 + u64::from(count.min(PIECE_BLOCKS_MAX)) + new_slots;
        let admission = self.admit(mutation, false, slots, new_slots, leaves);
        matches!(admission, Admission::Full)
    }

    /// Slots a piece adds to what the store occupies.
    fn new_slots(&self, mutation: &Mutation, first: u32, blocks: u32) -> u64 {
        match &mutation.change {
            // A page, or a leaf.
            Change::Create(_) | Change::GiveUp { .. } => 1,
            // A deferred write has reserved its slots already.
            Change::Write { .. } if mutation.is_deferred => 0,
            Change::Write { .. } => {
                let worst = u64::from(blocks) + u64::from(blocks / LEAF_BLOCKS + 2);
                if self.state.occupied() + self.inflight_new + worst <= self.capacity() / 2 {
                    return worst;
                }
                let owner = self.state.chunks.get(mutation.chunk).expect("acquired mutations keep their chunk");
                let mut fresh = 0;
                for (number, places) in segments(first, first + blocks) {
                    let reference = &owner.open().leaves[number as usize];
                    let cached = self.state.cache.get(reference.cached);
                    fresh += u64::from(reference.slot == 0 && !cached.is_dirty());
                    let holes = places.filter(|place| cached.leaf.get(*place).slot().is_none());
                    fresh += holes.filter(|place| !self.has_delta(mutation, number, *place)).count() as u64;
                }
                fresh
            }
            _ => 0,
        }
    }

    /// Decides whether the current group may take `mutation`, which brings it to `slots` slots, `new_slots` newly
    /// occupied ones and `leaves` more dirty leaves.
    ///
    /// There are two limits. Occupied slots stay below the capacity plus the write's share of the reserve. Free slots
    /// must always suffice for a checkpoint of everything dirty; otherwise writes wait for a checkpoint to release
    /// quarantined slots. The last free slots are restricted; see [`Self::slots_to_leave`].
    ///
    /// `begun` means that the group already has changes. A checkpoint will free what they replace, so a change that
    /// lacks slots waits for the next group. An overwrite must never fail for space that other overwrites use
    /// temporarily.
    fn admit(&self, mutation: &Mutation, begun: bool, slots: u64, new_slots: u64, leaves: u64) -> Admission {
        let trims_too = planted!("store_trim_needs_room") && self.state.occupied() + 8 > self.capacity();
        if trims_too {
            return Admission::Full;
        }
        let occupied = self.state.occupied() + self.inflight_new + self.deferred_blocks + new_slots;
        let limit = self.capacity() + mutation.reserve.share(self.reserve_for_freeing().0);
        if !mutation.is_privileged() && new_slots > 0 && occupied > limit {
            return Admission::Full;
        }
        let overloaded = self.state.dirty_leaf_count + self.inflight_leaves + leaves
            > 2 * self.options.dirty_leaves_max
            || self.chain_groups >= 2 * self.options.chain_groups_max
            || self.state.cache.is_held();
        if overloaded && (self.state.dirty_leaf_count > 0 || self.chain_groups > 0) {
            return Admission::Wait;
        }
        let changes = self.cost_of_changes(self.inflight_leaves + leaves);
        let needed = self.state.space.group_cost(slots) + self.checkpoint_cost() + changes + 8;
        let free = self.state.space.free();
        // The first test avoids scanning an unmap's blocks while there is ample space.
        if free >= needed + self.privileged_reserve() || free >= needed + self.slots_to_leave(mutation) {
            return Admission::Yes;
        }
        if self.checkpoint_frees_slots() || begun {
            return Admission::Wait;
        }
        Admission::Full
    }

    /// True when a checkpoint will bring back slots.
    fn checkpoint_frees_slots(&self) -> bool {
        self.state.space.quarantined() > 0
            || self.checkpoint.is_some()
            || !self.groups.is_empty()
            || self.state.deltas.logs.checkpoint_cost() > 0
    }

    /// Deferred writes count as new data until they are merged, so a store with deltas may only seem to be full.
    fn admit_when_full(&self, begun: bool) -> Admission {
        if self.can_drain(self.checkpoint_frees_slots()) {
            Admission::Drain
        } else if self.deferred_blocks > 0 && (begun || !self.groups.is_empty()) {
            Admission::Wait
        } else {
            Admission::Full
        }
    }

    /// The free slots that a change must leave, at most [`Self::privileged_reserve`].
    ///
    /// Writes leave a reserve for unmaps. Unmaps of holes lengthen the tail, so they leave half of it for deletions,
    /// fences and version changes. Unmaps of data leave nothing, since they free more than they take. Neither does a
    /// partly logged unmap, which cannot be refused any more.
    fn slots_to_leave(&self, mutation: &Mutation) -> u64 {
        match mutation.change {
            Change::Write { .. } | Change::GiveUp { .. } | Change::Create(_) => self.privileged_reserve(),
            Change::Unmap { .. } if mutation.formed == 0 && !self.has_data(mutation) => self.privileged_reserve() / 2,
            _ => 0,
        }
    }

    /// True when there is data in the blocks that a mutation concerns.
    fn has_data(&self, mutation: &Mutation) -> bool {
        let owner = self.state.chunks.get(mutation.chunk).expect("acquired mutations keep their chunk");
        segments(mutation.first, mutation.first + mutation.count).any(|(number, mut places)| {
            let reference = &owner.open().leaves[number as usize];
            if self.state.is_blank(reference) {
                return false;
            }
            let leaf = &self.state.cache.get(reference.cached).leaf;
            places.any(|place| leaf.get(place).slot().is_some() || self.has_delta(mutation, number, place))
        })
    }

    fn has_delta(&self, mutation: &Mutation, leaf: u32, place: usize) -> bool {
        self.state.deltas.get(mutation.chunk, leaf * LEAF_BLOCKS + place as u32).is_some()
    }

    /// Slots writes may not use, so that changes that free space or take none always proceed.
    pub(crate) fn privileged_reserve(&self) -> u64 {
        32 + (self.state.slot_count / 64).min(512)
    }

    /// Slots beyond the capacity for writes that free space, and those of them that the working space cannot spare.
    fn reserve_for_freeing(&self) -> (u64, u64) {
        let slots = self.state.slot_count;
        let spare = (slots / WORKING_FRACTION).saturating_sub(u64::from(PIECE_BLOCKS_MAX)) / 2;
        let reserve = spare.max(FREEING_SLOTS_MIN.min(slots / 8));
        (reserve, reserve - spare)
    }

    /// Slots that data and leaves may occupy. The rest is the reserve for freeing, and working space: one checkpoint's
    /// copies, quarantine, headers.
    pub(crate) fn capacity(&self) -> u64 {
        let working = self.state.slot_count / WORKING_FRACTION
            + 2 * self.state.live.page_count()
            + 2 * self.privileged_reserve()
            + 64;
        self.state.slot_count - working - self.reserve_for_freeing().1
    }

    /// Writes a group: takes slots, seals the header, issues one device write a run.
    fn emit_group(&mut self, writer: RecordWriter, mut data: Vec<Buf>, sums: GroupSums, out: &mut StoreOutput) {
        let runs = self.state.space.take_group(&sums.parts);
        let number = self.formed.group + 1;
        let fixed = GroupHeader {
            store_uuid: self.store_uuid,
            group: number,
            session: self.formed.session,
            previous: self.formed.header_checksum,
            flushed_through: self.durable,
            // A failed flush may have left an earlier session's checkpoint volatile, so the first group claims no
            // generation.
            generation: if self.is_opening() { 0 } else { self.generation },
            next: self.state.space.current,
            after: self.state.space.after,
            runs,
        };
        let mut header = self.header_pool.pop().unwrap_or_else(|| BufMut::zeroed(SLOT));
        let checksum = fixed.encode(&writer, &mut header);
        let header = header.freeze();
        self.record_pool = writer;
        self.formed = fixed.position(checksum);
        self.chain_groups += 1;
        self.chain_blocks += sums.blocks;
        self.inflight_new += sums.new_slots;
        self.inflight_leaves += sums.leaves;
        let mut slices = Slices { bufs: data.drain(..), rest: None };
        let mut pending = 0;
        for (i, run) in fixed.runs.iter().enumerate() {
            let mut bufs = Vec::with_capacity(8);
            let mut slots = run.len() as usize;
            if i == 0 {
                bufs.push(header.clone());
                slots -= 1;
            }
            slices.take(slots, &mut bufs);
            // The planted bug counts a group as written once its header is.
            pending += u32::from(i == 0 || !planted!("store_ack_before_data"));
            let op = DiskOp::Write { offset: run.start * SLOT_U64, bufs };
            let number = if i > 0 && planted!("store_ack_before_data") { 0 } else { number };
            self.issue(Io::Group { number }, op, out);
        }
        drop(slices);
        self.spare.data = data;
        self.groups.push_back(Group {
            number,
            header,
            fixed,
            checksum,
            pending,
            finished: sums.finished,
            new_slots: sums.new_slots,
            leaves: sums.leaves,
        });
    }

    /// One device write of a group has completed.
    pub(crate) fn group_written(&mut self, number: u64, out: &mut StoreOutput) {
        if let Some(group) = self.groups.iter_mut().find(|group| group.number == number) {
            group.pending -= 1;
        }
        while self.groups.front().is_some_and(|group| group.pending == 0) {
            let mut group = self.groups.pop_front().expect("looked at above");
            assert_eq!(group.number, self.applied.group + 1, "groups are applied in order");
            self.inflight_new -= group.new_slots;
            self.inflight_leaves -= group.leaves;
            let mut slots = group.fixed.data_slots();
            let outcome = self.state.apply(&group.header, &mut slots);
            let leftover = slots.next();
            drop(slots);
            if let Err(what) = outcome {
                self.groups.push_front(group);
                self.stop(format!("the index contradicts a change: {what}"), out);
                return;
            }
            assert!(leftover.is_none(), "group {} has a data slot without a checksum", group.number);
            self.state.space.release(group.fixed.runs[0].start);
            self.applied = group.fixed.position(group.checksum);
            for mutation in group.finished.drain(..) {
                self.finish(mutation, group.number, out);
            }
            if self.spare.finished.len() < HEADER_POOL_MAX {
                self.spare.finished.push(group.finished);
            }
            if let (true, Ok(buf)) = (self.header_pool.len() < HEADER_POOL_MAX, group.header.try_into_mut()) {
                self.header_pool.push(buf);
            }
        }
    }
}

#[derive(Default)]
struct GroupSums {
    blocks: u64,
    /// The same blocks in order, by where they go.
    parts: SmallVec<(Placement, u64), 2>,
    unmapped_blocks: u32,
    new_slots: u64,
    leaves: u64,
    finished: Vec<Mutation>,
}

/// How many blocks of a mutation go into a group with `room` bytes left, and the bytes its record takes. None: the
/// record has no blocks, or nothing fits.
fn piece_of(mutation: &Mutation, room: usize) -> (Option<u32>, usize) {
    let left = mutation.count - mutation.formed;
    match &mutation.change {
        Change::Write { .. } => {
            let wanted = left.min(PIECE_BLOCKS_MAX);
            // Worst case: each block is a run of its own.
            let bytes = WRITE_RECORD_BYTES + wanted as usize * (8 + RUN_BYTES);
            if bytes <= room { (Some(wanted), bytes) } else { (None, bytes) }
        }
        Change::Unmap { .. } if WRITE_RECORD_BYTES <= room => (Some(left.min(UNMAP_BLOCKS_MAX)), WRITE_RECORD_BYTES),
        Change::Unmap { .. } => (None, WRITE_RECORD_BYTES),
        Change::GiveUp { .. } => ((GIVE_UP_RECORD_BYTES <= room).then_some(1), GIVE_UP_RECORD_BYTES),
        Change::Create(info) => (None, CREATE_RECORD_BYTES + info.tag.len()),
        Change::SetTag(tag) => (None, META_RECORD_BYTES + tag.len()),
        Change::SetLabel(label) => (None, META_RECORD_BYTES + label.len()),
        _ => (None, META_RECORD_BYTES),
    }
}

fn record_piece(mutation: &Mutation, first: u32, blocks: u32, writer: &mut RecordWriter, data: &mut Vec<Buf>) {
    let chunk = mutation.chunk;
    match &mutation.change {
        Change::Write { stamp, checksums, data: buf } => {
            let range = mutation.formed as usize..(mutation.formed + blocks) as usize;
            data.push(if range.len() == checksums.len() {
                buf.clone()
            } else {
                buf.slice(range.start * SLOT, range.len() * SLOT)
            });
            if mutation.is_deferred {
                writer.deferred_write(chunk, first, stamp, &checksums[range]);
            } else {
                writer.write(chunk, first, stamp, &checksums[range]);
            }
        }
        Change::Unmap { stamp } => writer.unmap(chunk, first, blocks, stamp),
        Change::GiveUp { stamp, checksum } => writer.give_up(chunk, first, stamp, *checksum),
        Change::Create(info) => writer.create(chunk, info),
        Change::Delete => writer.delete(chunk),
        Change::SetVersion(version) => writer.set_version(chunk, *version),
        Change::SetTag(tag) => writer.set_tag(chunk, tag),
        Change::ForgetTail => writer.forget_tail(chunk),
        Change::Fence(volume, epoch) => writer.fence(*volume, *epoch),
        Change::Forget(volume) => writer.forget(*volume),
        Change::SetLabel(label) => writer.set_label(label),
    }
}

/// Hands out the data of a group slot by slot, without copying.
struct Slices<'a> {
    bufs: std::vec::Drain<'a, Buf>,
    /// A buffer partly handed out, and how far.
    rest: Option<(Buf, usize)>,
}

impl Slices<'_> {
    fn take(&mut self, mut slots: usize, out: &mut Vec<Buf>) {
        while slots > 0 {
            let (buf, at) = match self.rest.take() {
                Some(rest) => rest,
                None => (self.bufs.next().expect("a group has as many blocks as data slots"), 0),
            };
            let left = (buf.len() - at) / SLOT;
            if left <= slots {
                slots -= left;
                out.push(if at == 0 { buf } else { buf.slice(at, left * SLOT) });
            } else {
                out.push(buf.slice(at, slots * SLOT));
                self.rest = Some((buf, at + slots * SLOT));
                slots = 0;
            }
        }
    }
}
