//! Control operations: fences, creations, version changes, deletions, beginnings of rebuilds.
//!
//! They change what the writes of a volume are judged by, so each waits until the volume's writes at the store are
//! answered, and writes that come later stand in line behind it. Operations next to each other in the line run together
//! and share the store's group write. Every one is durable before it is answered.

use super::rebuild::RebuildOrder;
use super::volume::{Volume, Waiting};
use super::{Copy, CsCore, Pending};
use crate::blocks::{is_in_runs, merge_runs, no_blocks, set_blocks};
use crate::links::Caller;
use crate::tag::{ChunkTag, CopyState, TAG_SUSPECTS_MAX};
use cairn_stdx::planted;
use cairn_store::{ChunkInfo, StoreError, StoreReply, StoreRequest, TailEntry};
use cairn_types::{ChunkId, ChunkVersion, Duration, Epoch, LayerId, Sequence, VolumeId};
use cairn_wire::cs::{CsError, CsReply};
use cairn_wire::mds::{ChunkEntry, OrderDone, OrderKind, Replica};
use cairn_wire::{Effects, Now};
use std::collections::{BTreeMap, BTreeSet};

/// Who hears how it ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Audience {
    /// A lease holder.
    Caller(Caller),
    /// The metadata servers, as an order of this kind and version; of a copy also the first block that it lacks.
    Order(OrderKind, ChunkVersion, Option<u32>),
    /// Nobody.
    None,
}

/// An operation in line.
#[derive(Debug)]
pub(super) enum Control {
    Fence {
        epoch: Epoch,
        /// None when the metadata servers ordered it.
        caller: Option<Caller>,
    },
    Create {
        chunk: ChunkId,
        layer: LayerId,
        index: u64,
        block_count: u32,
        version: ChunkVersion,
        caller: Caller,
    },
    Raise {
        chunk: ChunkId,
        since: ChunkVersion,
        version: ChunkVersion,
        replicas: Vec<Replica>,
        audience: Audience,
    },
    Delete {
        chunk: ChunkId,
        version: ChunkVersion,
    },
    Rebuild(Box<RebuildOrder>),
    /// Every block was copied: say so in the tag, if it is still true when all writes before are answered.
    EndRebuild {
        chunk: ChunkId,
        attempt: u64,
    },
    /// Blocks for a damaged replica.
    Repair(Box<super::repair::Fetched>),
    /// The volume was deleted.
    Forget,
}

/// What is left to do when the store answered.
#[derive(Debug)]
pub(super) enum Done {
    Fence {
        epoch: Epoch,
        caller: Option<Caller>,
    },
    Create {
        caller: Caller,
        chunk: ChunkId,
    },
    Raise {
        chunk: ChunkId,
        audience: Audience,
    },
    Delete {
        chunk: ChunkId,
        version: ChunkVersion,
    },
    /// One of several steps; the last one carries on.
    Step,
    Rebuild {
        chunk: ChunkId,
        copy: Box<Copy>,
    },
    EndRebuild {
        chunk: ChunkId,
        attempt: u64,
    },
    Repaired,
    Forget,
}

impl Copy {
    /// Its tag as a member of the replica set of this entry.
    fn tag(&self, entry: &ChunkEntry) -> Vec<u8> {
        let state = CopyState::Rebuilding { base: self.base, joined: self.joined };
        let suspects = merge_runs([self.suspects.as_slice(), &self.doubts].concat());
        ChunkTag { state, set_version: entry.version, replicas: entry.replicas.clone(), suspects }.encode()
    }
}

impl CsCore {
    /// The state of a volume, from the store when it was idle for long.
    pub(super) fn loaded(&mut self, now: Now, id: VolumeId) -> &mut Volume {
        if !self.volumes.contains_key(&id) {
            self.volumes.insert(id, Volume::load(&self.store, id, now.mono));
        }
        let volume = self.volumes.get_mut(&id).expect("inserted above");
        volume.touched = now.mono;
        volume
    }

    /// Puts an operation in its volume's line.
    pub(super) fn control(&mut self, now: Now, id: VolumeId, control: Control, out: &mut Effects) {
        let volume = self.loaded(now, id);
        volume.waiting.push_back(Waiting::Control(control));
        self.drain(now, id, out);
    }

    /// Lets the line of a volume move as far as it can.
    pub(super) fn drain(&mut self, now: Now, id: VolumeId, out: &mut Effects) {
        loop {
            let Some(volume) = self.volumes.get_mut(&id) else { return };
            match volume.waiting.front() {
                None => return,
                Some(Waiting::Control(_) | Waiting::Late(_)) if volume.writes > 0 && self.failed.is_none() => return,
                Some(Waiting::Data(_) | Waiting::Late(_) | Waiting::Repair(_))
                    if volume.controls > 0 && self.failed.is_none() =>
                {
                    return;
                }
                Some(_) => {}
            }
            match volume.waiting.pop_front().expect("looked at above") {
                Waiting::Control(control) => self.start_control(now, id, control, out),
                Waiting::Repair(repair) => self.submit_repair(now, repair),
                Waiting::Data(call) | Waiting::Late(call) => {
                    self.client_depth -= 1;
                    // A closed link takes its queued requests along: they must not run after a newer link's.
                    if !self.links.is_up(call.caller.link) && !planted!("cs_old_link_still_served") {
                        continue;
                    }
                    self.data_call_in_turn(call, out);
                }
            }
        }
    }

    /// A data request that stood in line: everything is judged anew, except that it need not stand in line again.
    fn data_call_in_turn(&mut self, call: super::DataCall, out: &mut Effects) {
        use cairn_wire::data::DataStatus;
        assert!(self.links.is_up(call.caller.link), "a request runs after its link was closed");
        if self.failed.is_some() {
            return self.refuse(call.caller, DataStatus::DiskFailed, 0, out);
        }
        let volume = self.volumes.get(&call.request.volume).expect("it stood in its line");
        let floor = volume.floor;
        if call.request.epoch < floor {
            return self.refuse_in(call.caller, call.request.volume, DataStatus::StaleEpoch, 0, out);
        }
        self.write(call, out);
    }

    pub(super) fn submit_control(&mut self, id: VolumeId, done: Done, request: StoreRequest) {
        let volume = self.volumes.get_mut(&id).expect("its line is moving");
        volume.controls += 1;
        match &request {
            StoreRequest::SetVersion { chunk, version } => drop(volume.raising.insert(*chunk, *version)),
            StoreRequest::SetTag { chunk, tag } => drop(volume.tagging.insert(*chunk, tag.clone())),
            // Of a copy that was deleted. Once this one is there, the store tells its tag.
            StoreRequest::CreateChunk { chunk, .. } => drop(volume.tagging.remove(chunk)),
            _ => {}
        }
        let request = match done {
            // The metadata servers place a chunk on a full server only for a write that frees space.
            Done::Create { .. } => StoreRequest::Reserved(cairn_types::Reserve::Record, Box::new(request)),
            _ => request,
        };
        self.submit(Pending::Control { volume: id, done }, request);
    }

    fn start_control(&mut self, now: Now, id: VolumeId, control: Control, out: &mut Effects) {
        if let Some(what) = self.failed.clone() {
            return self.fail_control(control, &what, out);
        }
        match control {
            Control::Fence { epoch, caller } => {
                let volume = self.volumes.get(&id).expect("its line is moving");
                if epoch < volume.floor {
                    let error = CsError::StaleEpoch { volume: id, current: volume.floor };
                    self.refuse_fence(caller, error, out);
                } else if epoch == volume.fenced {
                    self.answer_fenced(caller, id, out);
                } else if planted!("cs_epoch_only_in_memory") {
                    self.on_fenced(id, epoch);
                    self.answer_fenced(caller, id, out);
                } else {
                    let request = StoreRequest::Fence { volume: id, epoch };
                    self.submit_control(id, Done::Fence { epoch, caller }, request);
                }
            }
            Control::Create { chunk, layer, index, block_count, version, caller } => {
                match self.store.chunk(chunk).map(|info| (info.volume, info.version)) {
                    Some((volume, _)) if volume != id => {
                        let error = CsError::Invalid(format!("{chunk} belongs to {volume}"));
                        self.answer_call(caller, Err(error), out);
                    }
                    Some((_, current)) if current != version || self.copies.contains_key(&chunk) => {
                        self.answer_call(caller, Err(CsError::VersionMismatch { chunk, current }), out);
                    }
                    Some(_) => self.answer_call(caller, Ok(CsReply::Done), out),
                    None => {
                        let tag = ChunkTag::whole().encode();
                        let request =
                            StoreRequest::CreateChunk { chunk, volume: id, layer, index, block_count, version, tag };
                        self.submit_control(id, Done::Create { caller, chunk }, request);
                    }
                }
            }
            Control::Raise { chunk, since, version, replicas, audience } => {
                let Some(current) = self.store.chunk(chunk).map(|info| info.version) else {
                    return self.tell(audience, chunk, Err(CsError::NoSuchChunk(chunk)), out);
                };
                // A copy under rebuild may follow the versions of its own membership only.
                let member = self.copies.get(&chunk).is_none_or(|copy| since >= copy.joined);
                // An operation beside this one may be giving it a later version: it must not be taken back.
                let current = self.later_version(id, chunk, version).unwrap_or(current);
                if !member || current < since || current > version {
                    let current = super::data::trusted_version(self, chunk, current);
                    return self.tell(audience, chunk, Err(CsError::VersionMismatch { chunk, current }), out);
                }
                self.keep_set(id, chunk, version, replicas);
                if current == version {
                    return self.tell(audience, chunk, Ok(CsReply::Done), out);
                }
                let request = StoreRequest::SetVersion { chunk, version };
                self.submit_control(id, Done::Raise { chunk, audience }, request);
            }
            Control::Delete { chunk, version } => {
                // The metadata servers know of an incomplete copy what it is worth, and name that.
                let trusted = |info: &ChunkInfo| super::data::trusted_version(self, chunk, info.version);
                let error = match self.store.chunk(chunk).map(trusted) {
                    None if self.rebuilds.volume_of(chunk).is_none() => None,
                    _ if planted!("cs_deletes_nothing") => None,
                    Some(current) if current > version => Some(format!("{chunk} is at {current} here")),
                    // Or it is just being made: the store deletes it then.
                    _ => {
                        self.drop_rebuild(chunk);
                        let request = StoreRequest::DeleteChunk { chunk };
                        return self.submit_control(id, Done::Delete { chunk, version }, request);
                    }
                };
                self.mds.order_done(OrderDone::new(chunk, version, OrderKind::Delete, error));
            }
            Control::Repair(fetched) => self.store_fetched(id, &fetched),
            Control::Rebuild(order) => self.begin_rebuild(id, *order, out),
            Control::EndRebuild { chunk, attempt } => {
                if let Some(tag) = self.rebuilt_tag(now, chunk, attempt, out) {
                    let done = Done::EndRebuild { chunk, attempt };
                    self.submit_control(id, done, StoreRequest::SetTag { chunk, tag });
                }
            }
            // A chunk that came meanwhile is deleted by an order of its own first.
            Control::Forget if self.store.chunks_of(id).next().is_some() => {}
            Control::Forget => self.submit_control(id, Done::Forget, StoreRequest::ForgetVolume { volume: id }),
        }
    }

    fn fail_control(&mut self, control: Control, what: &str, out: &mut Effects) {
        let error = || CsError::DiskFailed(what.to_owned());
        match control {
            Control::Fence { caller, .. } => self.refuse_fence(caller, error(), out),
            Control::Create { caller, .. } => self.answer_call(caller, Err(error()), out),
            Control::Raise { chunk, audience, .. } => self.tell(audience, chunk, Err(error()), out),
            // The metadata servers learn of the disk by the heartbeat.
            Control::Delete { .. }
            | Control::Rebuild(_)
            | Control::EndRebuild { .. }
            | Control::Repair(_)
            | Control::Forget => {}
        }
    }

    /// Keeps with each copy which blocks it has unsettled writes of ended epochs in, before anything of the present one
    /// is settled: then they leave the tail. The holder has compared them with the other copies, but a copy that was
    /// left out of that may have writes that nobody else got.
    pub(super) fn note_doubts(&mut self, id: VolumeId) {
        let settled = self.store.settled(id);
        let fenced = self.volumes.get(&id).expect("it has a mark").fenced;
        let is_doubtful = |entry: &TailEntry| entry.epoch < fenced && (entry.epoch, entry.sequence) > settled;
        let mut doubts: BTreeMap<ChunkId, Vec<(u32, u32)>> = BTreeMap::new();
        for entry in self.store.tail(id).filter(is_doubtful) {
            doubts.entry(entry.chunk).or_default().push((entry.first_block, entry.block_count));
        }
        for (chunk, runs) in doubts {
            if let Some(copy) = self.copies.get_mut(&chunk) {
                copy.doubts = merge_runs([copy.doubts.as_slice(), &runs].concat());
            }
            let Some(Ok(tag)) = self.store.chunk(chunk).map(|info| ChunkTag::decode(&info.tag)) else { continue };
            let suspects = merge_runs([tag.suspects.as_slice(), &runs].concat());
            if suspects != tag.suspects && !planted!("cs_settle_forgets_doubts") {
                self.volumes.get_mut(&id).expect("it has a mark").doubtful.insert(chunk);
                let tag = ChunkTag { suspects, ..tag }.encode();
                self.submit_control(id, Done::Step, StoreRequest::SetTag { chunk, tag });
            }
        }
    }

    /// A holder that has settled something has compared all copies in its set, and this one is in it: it writes to it.
    pub(super) fn forget_doubts(&mut self, id: VolumeId, chunk: ChunkId) {
        let volume = self.volumes.get_mut(&id).expect("it has a write");
        if volume.settled.0 == 0 || volume.controls > 0 || !volume.doubtful.remove(&chunk) {
            return;
        }
        let tag = self.store.chunk(chunk).map(|info| ChunkTag::decode(&info.tag));
        if let (Some(Ok(tag)), false) = (tag, self.copies.contains_key(&chunk)) {
            let tag = ChunkTag { suspects: Vec::new(), ..tag }.encode();
            self.submit(Pending::Nothing, StoreRequest::SetTag { chunk, tag });
        }
    }

    /// A copy keeps the replica set of its version: when all metadata are lost, that tells which of the others are
    /// current though they have not adopted it yet, and whether the chunk went on without those that are found.
    fn keep_set(&mut self, id: VolumeId, chunk: ChunkId, set_version: ChunkVersion, replicas: Vec<Replica>) {
        // An operation beside this one may be giving it another state: that must not be taken back.
        let coming = self.volumes.get(&id).and_then(|volume| volume.tagging.get(&chunk));
        let latest = coming.map(Vec::as_slice).or(self.store.chunk(chunk).map(|info| &info.tag[..]));
        let Some(Ok(tag)) = latest.map(ChunkTag::decode) else { return };
        if tag.set_version < set_version {
            let tag = ChunkTag { set_version, replicas, ..tag }.encode();
            self.submit_control(id, Done::Step, StoreRequest::SetTag { chunk, tag });
        }
    }

    /// Makes a copy ready for being rebuilt, or tells that it needs none. The volume has no writes under way here.
    fn begin_rebuild(&mut self, id: VolumeId, order: RebuildOrder, out: &mut Effects) {
        let chunk = order.entry.chunk;
        let version = order.entry.version;
        let joined = order.joined;
        self.volumes.get_mut(&id).expect("its line is moving").completeness.copied(chunk);
        let none = |base| {
            let fresh = no_blocks(order.block_count);
            Copy { base, joined, suspects: Vec::new(), doubts: Vec::new(), fresh, lost: BTreeSet::new() }
        };
        let tag_of = |copy: &Copy| copy.tag(&order.entry);
        let create = |copy: &Copy| StoreRequest::CreateChunk {
            chunk,
            volume: id,
            layer: order.entry.layer,
            index: order.entry.index,
            block_count: order.block_count,
            version,
            tag: tag_of(copy),
        };
        let Some(info) = self.store.chunk(chunk) else {
            let copy = Box::new(none(None));
            let request = create(&copy);
            return self.submit_control(id, Done::Rebuild { chunk, copy }, request);
        };
        let current = info.version;
        if info.volume != id || info.block_count != order.block_count {
            let error = format!("{chunk} is here with {} blocks of {}", info.block_count, info.volume);
            return self.rebuild_failed(chunk, error, out);
        }
        if current > version || self.later_version(id, chunk, version).is_some() {
            // An order from before the version we have: the metadata servers give a newer one if it is still wanted.
            return self.drop_rebuild(chunk);
        }
        let tag = ChunkTag::decode(&info.tag).ok();
        let tail: Vec<(u32, u32)> = self.tail_runs(id, chunk);
        let set_version = StoreRequest::SetVersion { chunk, version };
        // Is what the copy took since it joined still good, and does it know from which version on it needs blocks?
        let known = self.copies.get(&chunk);
        // Blocks it wrote that the others may never have got.
        let mut doubts = match (known, &tag) {
            (Some(copy), _) => copy.doubts.clone(),
            (None, tag) => tag.as_ref().map(|tag| tag.suspects.clone()).unwrap_or_default(),
        };
        doubts.extend(&tail);
        let gave_up = match tag.as_ref().map(|tag| &tag.state) {
            Some(CopyState::Rebuilt { lost, .. }) => *lost,
            _ => None,
        };
        let kept = match (known, tag.map(|tag| tag.state)) {
            (Some(copy), _) if copy.joined == joined => Some(copy.clone()),
            (Some(copy), _) if copy.joined > joined => return self.drop_rebuild(chunk),
            (None, Some(CopyState::Rebuilt { joined: done, lost })) if done == joined => {
                let audience = Audience::Order(OrderKind::Rebuild, version, lost);
                self.drop_rebuild(chunk);
                if current == version {
                    return self.tell(audience, chunk, Ok(CsReply::Done), out);
                }
                return self.submit_control(id, Done::Raise { chunk, audience }, set_version);
            }
            // Made by the holder at this membership before the order came: all it has, it took as a member.
            (None, _) if current >= joined => {
                let mut copy = Copy { doubts: merge_runs(doubts.clone()), ..none(None) };
                tail.iter().for_each(|(first, count)| set_blocks(&mut copy.fresh, *first, *count));
                Some(copy)
            }
            _ => None,
        };
        if let Some(copy) = kept {
            let request = StoreRequest::SetTag { chunk, tag: tag_of(&copy) };
            self.submit_control(id, Done::Step, request);
            let done = Done::Rebuild { chunk, copy: Box::new(copy) };
            return self.submit_control(id, done, set_version);
        }
        // A copy from an earlier membership: what is in doubt is fetched as well.
        let base = known.map_or(Some(current), |copy| copy.base);
        let mut suspects = known.map(|copy| copy.suspects.clone()).unwrap_or_default();
        if !planted!("cs_tail_forgotten_not_fetched") {
            suspects.extend(&doubts);
        }
        if base.is_some_and(|base| cairn_meta::recover::may_have_parted(base, version)) {
            suspects.push((0, order.block_count));
        }
        let mut suspects = merge_runs(suspects);
        if let Some(first) = gave_up {
            // Nobody could give these when the copy was made, and they did not change since: one may have them by now.
            // Only what is certain: a good block that is asked for is given up if its source does not know it any more.
            let lost = (first..order.block_count).filter(|block| self.store.is_known_given_up(chunk, *block));
            let with_lost = merge_runs(suspects.iter().copied().chain(lost.map(|block| (block, 1))).collect());
            // More than the tag has room for would take in good blocks between them.
            if with_lost.len() <= TAG_SUSPECTS_MAX {
                suspects = with_lost;
            }
            if !is_in_runs(&suspects, first) && self.store.is_given_up(chunk, first) {
                // The tag is about to forget it, and neither reads nor the scrub tell of blocks that were given up.
                self.mds.note_damaged(chunk, first);
            }
        }
        let copy = Copy { suspects, ..none(base) };
        self.submit_control(id, Done::Step, StoreRequest::SetTag { chunk, tag: tag_of(&copy) });
        self.submit_control(id, Done::Step, StoreRequest::ForgetTail { chunk });
        self.submit_control(id, Done::Rebuild { chunk, copy: Box::new(copy) }, set_version);
    }

    /// Runs of blocks of a chunk with unsettled writes.
    fn tail_runs(&self, id: VolumeId, chunk: ChunkId) -> Vec<(u32, u32)> {
        let entries = self.store.tail(id).filter(|entry| entry.chunk == chunk);
        merge_runs(entries.map(|entry| (entry.first_block, entry.block_count)).collect())
    }

    pub(super) fn on_control_done(
        &mut self,
        now: Now,
        id: VolumeId,
        done: Done,
        result: Result<StoreReply, StoreError>,
        out: &mut Effects,
    ) {
        let volume = self.volumes.get_mut(&id).expect("a volume with operations is kept");
        volume.controls -= 1;
        let is_last = volume.controls == 0;
        if is_last {
            // Whatever became of them, the store tells now.
            volume.raising.clear();
            volume.tagging.clear();
        }
        let result = result.map(drop).map_err(|error| match error {
            StoreError::Failed { what } => CsError::DiskFailed(what),
            StoreError::NoSpace => CsError::NoSpace,
            StoreError::NoChunk { chunk } => CsError::NoSuchChunk(chunk),
            other => CsError::Invalid(other.to_string()),
        });
        match done {
            Done::Step => {}
            Done::Repaired => self.on_fetched_stored(result.err().map(|error| error.to_string())),
            Done::Fence { epoch, caller } => match result {
                Ok(()) => {
                    self.on_fenced(id, epoch);
                    self.answer_fenced(caller, id, out);
                }
                Err(error) => self.refuse_fence(caller, error, out),
            },
            Done::Create { caller, chunk } => {
                if result.is_ok() {
                    self.mds.note_created(now, chunk);
                    self.mds.add_to_report(chunk);
                }
                self.answer_call(caller, result.map(|()| CsReply::Done), out);
            }
            Done::Raise { chunk, audience } => self.tell(audience, chunk, result.map(|()| CsReply::Done), out),
            Done::Delete { chunk, version } => {
                // One that could not be made is as good as deleted.
                let error = result.err().filter(|error| *error != CsError::NoSuchChunk(chunk));
                if error.is_none() {
                    self.copies.remove(&chunk);
                    self.checks.forget(chunk);
                }
                let error = error.map(|error| error.to_string());
                self.mds.order_done(OrderDone::new(chunk, version, OrderKind::Delete, error));
            }
            Done::Rebuild { chunk, copy } => match result {
                Ok(()) => {
                    self.copies.insert(chunk, *copy);
                    self.checks.forget(chunk);
                    self.mds.add_to_report(chunk);
                    self.rebuild_begun(now, chunk, out);
                }
                Err(error) => self.rebuild_failed(chunk, error.to_string(), out),
            },
            Done::EndRebuild { chunk, attempt } => self.on_rebuilt_tag(now, chunk, attempt, result, out),
            Done::Forget => self.on_forgotten(now, id),
        }
        if is_last {
            self.settle_volume(id);
        }
        self.drain(now, id, out);
    }

    /// A version later than this one that the store is being given.
    fn later_version(&self, id: VolumeId, chunk: ChunkId, version: ChunkVersion) -> Option<ChunkVersion> {
        self.volumes.get(&id)?.raising.get(&chunk).copied().filter(|ahead| *ahead > version)
    }

    /// Whatever is asked of the volume from now on is judged as of one that was never here. What was asked before may
    /// still be under way.
    fn on_forgotten(&mut self, now: Now, id: VolumeId) {
        let volume = self.volumes.get_mut(&id).expect("a volume with operations is kept");
        let waiting = std::mem::take(&mut volume.waiting);
        let raising = std::mem::take(&mut volume.raising);
        let tagging = std::mem::take(&mut volume.tagging);
        let controls = volume.controls;
        let settle_queued = volume.settle_queued;
        let anew = Volume::load(&self.store, id, now.mono);
        *volume = Volume { waiting, raising, tagging, controls, settle_queued, ..anew };
        if volume.is_idle(now.mono, Duration::ZERO, self.flushes.durable_lsn) {
            self.volumes.remove(&id);
        }
    }

    fn on_fenced(&mut self, id: VolumeId, epoch: Epoch) {
        let volume = self.volumes.get_mut(&id).expect("a volume with operations is kept");
        if epoch <= volume.fenced {
            return;
        }
        assert_eq!(volume.writes, 0, "no write of an older epoch is under way when a fence takes hold");
        volume.fenced = epoch;
        volume.floor = volume.floor.max(epoch);
        volume.marks = super::volume::marks_of(&self.store, id, epoch);
        volume.settled = Sequence(0);
        volume.settle_sent = Sequence(0);
        volume.doubts_noted = false;
        volume.completeness.fenced();
    }

    fn refuse_fence(&mut self, caller: Option<Caller>, error: CsError, out: &mut Effects) {
        if let Some(caller) = caller {
            self.answer_call(caller, Err(error), out);
        }
    }

    fn answer_fenced(&mut self, caller: Option<Caller>, id: VolumeId, out: &mut Effects) {
        let Some(caller) = caller else { return };
        let tail = self.store.tail(id).count() as u64;
        let reply = CsReply::Fenced { boot: self.boot, tail };
        self.answer_call(caller, Ok(reply), out);
    }

    /// Tells whoever asked how a version change ended.
    pub(super) fn tell(
        &mut self,
        audience: Audience,
        chunk: ChunkId,
        result: Result<CsReply, CsError>,
        out: &mut Effects,
    ) {
        match audience {
            Audience::Caller(caller) => self.answer_call(caller, result, out),
            Audience::Order(kind, version, lost) => {
                let error = result.err().map(|error| error.to_string());
                let sources = if lost.is_some() { self.rebuilds.sources_of(chunk) } else { Vec::new() };
                self.mds.order_done(OrderDone { chunk, version, kind, error, lost, sources });
            }
            Audience::None => {}
        }
    }
}
