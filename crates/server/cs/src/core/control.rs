//! Control operations: fences, creations, version changes, deletions, and the start and end of rebuilds.
//!
//! They change the rules by which a volume's writes are validated. So each waits until the store has answered the
//! volume's writes, and later writes queue behind it. Adjacent operations in the queue run together and share a group
//! write. Each is durable before it is answered.

use super::CsCore;
use super::check::repair::Fetched;
use super::data::DataCall;
use super::incomplete::IncompleteReplica;
use super::rebuild::RebuildOrder;
use super::volume::Waiting;
use crate::blocks::{empty_block_set, is_in_runs, merge_runs, set_blocks};
use crate::links::Caller;
use crate::tag::{ChunkTag, CopyState, TAG_SUSPECTS_MAX};
use cairn_stdx::planted;
use cairn_store::{ChunkInfo, StoreError, StoreReply, StoreRequest};
use cairn_types::{ChunkId, ChunkVersion, Epoch, LayerId, VolumeId};
use cairn_wire::cs::{CsError, CsReply};
use cairn_wire::data::DataStatus;
use cairn_wire::mds::{OrderDone, OrderKind, Replica};
use cairn_wire::{Effects, Now};
use std::collections::BTreeSet;

/// The recipient of an operation's result.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ReplyTo {
    Caller(Caller),
    /// The metadata servers, with the kind and version of their order and, for a rebuild, the first lost block.
    Order(OrderKind, ChunkVersion, Option<u32>),
    None,
}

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
        reply_to: ReplyTo,
    },
    Delete {
        chunk: ChunkId,
        version: ChunkVersion,
    },
    Rebuild(Box<RebuildOrder>),
    /// Marks the replica as rebuilt in its tag, unless one of the preceding writes has failed.
    EndRebuild {
        chunk: ChunkId,
        attempt: u64,
    },
    /// Blocks for a damaged replica.
    Repair(Box<Fetched>),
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
        reply_to: ReplyTo,
    },
    Delete {
        chunk: ChunkId,
        version: ChunkVersion,
    },
    /// An intermediate step, which needs no follow-up.
    Step,
    Rebuild {
        chunk: ChunkId,
        replica: Box<IncompleteReplica>,
    },
    EndRebuild {
        chunk: ChunkId,
        attempt: u64,
    },
    Repaired,
    Forget,
}

impl CsCore {
    /// Appends an operation to its volume's queue.
    pub(super) fn control(&mut self, now: Now, id: VolumeId, control: Control, out: &mut Effects) {
        let volume = self.volumes.load(self.storage.store(), now, id);
        volume.waiting.push_back(Waiting::Control(control));
        self.drain(now, id, out);
    }

    /// Starts the entries of a volume's queue in order, until one has to wait.
    pub(super) fn drain(&mut self, now: Now, id: VolumeId, out: &mut Effects) {
        loop {
            let Some(volume) = self.volumes.get_mut(id) else { return };
            match volume.waiting.front() {
                None => return,
                Some(Waiting::Control(_) | Waiting::Late(_)) if volume.writes > 0 && !self.health.is_failed() => return,
                Some(Waiting::Data(_) | Waiting::Late(_) | Waiting::Repair(_))
                    if volume.controls > 0 && !self.health.is_failed() =>
                {
                    return;
                }
                Some(_) => {}
            }
            match volume.waiting.pop_front().expect("looked at above") {
                Waiting::Control(control) => self.start_control(now, id, control, out),
                Waiting::Repair(repair) => self.rebuilds.submit_copied(
                    &mut self.storage,
                    &mut self.volumes,
                    &mut self.incomplete,
                    &self.health,
                    now,
                    repair,
                ),
                Waiting::Data(call) | Waiting::Late(call) => {
                    self.traffic.dequeued();
                    // The requests of a closed link are dropped: they must not run after those of a newer link.
                    if !self.links.is_up(call.caller.link) && !planted!("cs_old_link_still_served") {
                        continue;
                    }
                    self.start_queued_write(call, out);
                }
            }
        }
    }

    /// Validates a queued write again, and starts it.
    fn start_queued_write(&mut self, call: DataCall, out: &mut Effects) {
        assert!(self.links.is_up(call.caller.link), "a request runs after its link was closed");
        if self.health.is_failed() {
            return self.links.refuse(call.caller, DataStatus::DiskFailed, 0, out);
        }
        let volume = self.volumes.get(call.request.volume).expect("a volume with queued writes is kept");
        let floor = volume.floor;
        if call.request.epoch < floor {
            return self.refuse_in(call.caller, call.request.volume, DataStatus::StaleEpoch, 0, out);
        }
        self.write(call, out);
    }

    fn start_control(&mut self, now: Now, id: VolumeId, control: Control, out: &mut Effects) {
        if let Some(what) = self.health.failure().map(str::to_owned) {
            return self.fail_control(control, &what, out);
        }
        match control {
            Control::Fence { epoch, caller } => {
                let volume = self.volumes.get(id).expect("a volume with queued operations is kept");
                if epoch < volume.floor {
                    let error = CsError::StaleEpoch { volume: id, current: volume.floor };
                    self.links.refuse_fence(caller, error, out);
                } else if epoch == volume.fenced {
                    self.answer_fenced(caller, id, out);
                } else if planted!("cs_epoch_only_in_memory") {
                    self.volumes.on_fenced(self.storage.store(), id, epoch);
                    self.answer_fenced(caller, id, out);
                } else {
                    let request = StoreRequest::Fence { volume: id, epoch };
                    self.volumes.submit_control(&mut self.storage, id, Done::Fence { epoch, caller }, request);
                }
            }
            Control::Create { chunk, layer, index, block_count, version, caller } => {
                match self.storage.store().chunk(chunk).map(|info| (info.volume, info.version)) {
                    Some((volume, _)) if volume != id => {
                        let error = CsError::Invalid(format!("{chunk} belongs to {volume}"));
                        self.links.answer_call(caller, Err(error), out);
                    }
                    Some((_, current)) if current != version || self.incomplete.contains(chunk) => {
                        self.links.answer_call(caller, Err(CsError::VersionMismatch { chunk, current }), out);
                    }
                    Some(_) => self.links.answer_call(caller, Ok(CsReply::Done), out),
                    None => {
                        let tag = ChunkTag::whole().encode();
                        let request =
                            StoreRequest::CreateChunk { chunk, volume: id, layer, index, block_count, version, tag };
                        self.volumes.submit_control(&mut self.storage, id, Done::Create { caller, chunk }, request);
                    }
                }
            }
            Control::Raise { chunk, since, version, replicas, reply_to } => {
                let Some(current) = self.storage.store().chunk(chunk).map(|info| info.version) else {
                    return self.report_result(reply_to, chunk, Err(CsError::NoSuchChunk(chunk)), out);
                };
                // A rebuilding replica accepts only version changes of its current membership in the replica set.
                let member = self.incomplete.get(chunk).is_none_or(|replica| since >= replica.joined);
                // A concurrent operation may be setting a later version, which must not be undone.
                let current = self.volumes.later_version(id, chunk, version).unwrap_or(current);
                if !member || current < since || current > version {
                    let current = self.incomplete.trusted_version(self.storage.store(), chunk, current);
                    return self.report_result(reply_to, chunk, Err(CsError::VersionMismatch { chunk, current }), out);
                }
                self.volumes.store_replica_set(&mut self.storage, id, chunk, version, replicas);
                if current == version {
                    return self.report_result(reply_to, chunk, Ok(CsReply::Done), out);
                }
                let request = StoreRequest::SetVersion { chunk, version };
                self.volumes.submit_control(&mut self.storage, id, Done::Raise { chunk, reply_to }, request);
            }
            Control::Delete { chunk, version } => {
                // For an incomplete replica, the order names the base version that this server has reported.
                let trusted =
                    |info: &ChunkInfo| self.incomplete.trusted_version(self.storage.store(), chunk, info.version);
                let error = match self.storage.store().chunk(chunk).map(trusted) {
                    None if self.rebuilds.volume_of(chunk).is_none() => None,
                    _ if planted!("cs_deletes_nothing") => None,
                    Some(current) if current > version => Some(format!("{chunk} is at {current} here")),
                    // This includes a replica that is still being created; the store deletes it afterwards.
                    _ => {
                        self.rebuilds.cancel(chunk);
                        let request = StoreRequest::DeleteChunk { chunk };
                        return self.volumes.submit_control(
                            &mut self.storage,
                            id,
                            Done::Delete { chunk, version },
                            request,
                        );
                    }
                };
                self.mds.order_done(OrderDone::new(chunk, version, OrderKind::Delete, error));
            }
            Control::Repair(fetched) => {
                self.checks.store_fetched(&mut self.storage, &mut self.volumes, &self.incomplete, id, &fetched)
            }
            Control::Rebuild(order) => self.begin_rebuild(id, *order, out),
            Control::EndRebuild { chunk, attempt } => {
                let tag = self.step_rebuild(now, out, |rebuilds, context, out| {
                    rebuilds.rebuilt_tag(context, now, chunk, attempt, out)
                });
                if let Some(tag) = tag {
                    let done = Done::EndRebuild { chunk, attempt };
                    self.volumes.submit_control(&mut self.storage, id, done, StoreRequest::SetTag { chunk, tag });
                }
            }
            // A chunk that was created meanwhile must first be deleted by its own order.
            Control::Forget if self.storage.store().chunks_of(id).next().is_some() => {}
            Control::Forget => self.volumes.submit_control(
                &mut self.storage,
                id,
                Done::Forget,
                StoreRequest::ForgetVolume { volume: id },
            ),
        }
    }

    fn fail_control(&mut self, control: Control, what: &str, out: &mut Effects) {
        let error = || CsError::DiskFailed(what.to_owned());
        match control {
            Control::Fence { caller, .. } => self.links.refuse_fence(caller, error(), out),
            Control::Create { caller, .. } => self.links.answer_call(caller, Err(error()), out),
            Control::Raise { chunk, reply_to, .. } => self.report_result(reply_to, chunk, Err(error()), out),
            // The metadata servers learn of the disk by the heartbeat.
            Control::Delete { .. }
            | Control::Rebuild(_)
            | Control::EndRebuild { .. }
            | Control::Repair(_)
            | Control::Forget => {}
        }
    }

    /// Prepares a replica for its rebuild, or reports that it is rebuilt already. The volume has no writes in flight.
    fn begin_rebuild(&mut self, id: VolumeId, order: RebuildOrder, out: &mut Effects) {
        let chunk = order.entry.chunk;
        let version = order.entry.version;
        let joined = order.joined;
        self.volumes.get_mut(id).expect("a volume with queued operations is kept").completeness.copied(chunk);
        let new_replica = |base| {
            let fresh = empty_block_set(order.block_count);
            IncompleteReplica { base, joined, suspects: Vec::new(), in_doubt: Vec::new(), fresh, lost: BTreeSet::new() }
        };
        let tag_of = |replica: &IncompleteReplica| replica.tag(&order.entry);
        let create = |replica: &IncompleteReplica| StoreRequest::CreateChunk {
            chunk,
            volume: id,
            layer: order.entry.layer,
            index: order.entry.index,
            block_count: order.block_count,
            version,
            tag: tag_of(replica),
        };
        let Some(info) = self.storage.store().chunk(chunk) else {
            let replica = Box::new(new_replica(None));
            let request = create(&replica);
            return self.volumes.submit_control(&mut self.storage, id, Done::Rebuild { chunk, replica }, request);
        };
        let current = info.version;
        if info.volume != id || info.block_count != order.block_count {
            let error = format!("{chunk} is here with {} blocks of {}", info.block_count, info.volume);
            return self.rebuilds.fail(&mut self.mds, chunk, error, out);
        }
        if current > version || self.volumes.later_version(id, chunk, version).is_some() {
            // The order is outdated. The metadata servers send a newer one if the rebuild is still needed.
            return self.rebuilds.cancel(chunk);
        }
        let tag = ChunkTag::decode(&info.tag).ok();
        let tail: Vec<(u32, u32)> = self.storage.tail_runs(id, chunk);
        let set_version = StoreRequest::SetVersion { chunk, version };
        // An earlier attempt knows the base version, and which blocks are up to date.
        let known = self.incomplete.get(chunk);
        // Blocks with writes that the other replicas may never have received.
        let mut in_doubt = match (known, &tag) {
            (Some(replica), _) => replica.in_doubt.clone(),
            (None, tag) => tag.as_ref().map(|tag| tag.suspects.clone()).unwrap_or_default(),
        };
        in_doubt.extend(&tail);
        let first_lost = match tag.as_ref().map(|tag| &tag.state) {
            Some(CopyState::Rebuilt { lost, .. }) => *lost,
            _ => None,
        };
        let kept = match (known, tag.map(|tag| tag.state)) {
            (Some(replica), _) if replica.joined == joined => Some(replica.clone()),
            (Some(replica), _) if replica.joined > joined => return self.rebuilds.cancel(chunk),
            (None, Some(CopyState::Rebuilt { joined: done, lost })) if done == joined => {
                let reply_to = ReplyTo::Order(OrderKind::Rebuild, version, lost);
                self.rebuilds.cancel(chunk);
                if current == version {
                    return self.report_result(reply_to, chunk, Ok(CsReply::Done), out);
                }
                return self.volumes.submit_control(
                    &mut self.storage,
                    id,
                    Done::Raise { chunk, reply_to },
                    set_version,
                );
            }
            // The holder created it before the order arrived, so all its writes belong to this membership.
            (None, _) if current >= joined => {
                let mut replica = IncompleteReplica { in_doubt: merge_runs(in_doubt.clone()), ..new_replica(None) };
                tail.iter().for_each(|(first, count)| set_blocks(&mut replica.fresh, *first, *count));
                Some(replica)
            }
            _ => None,
        };
        if let Some(replica) = kept {
            let request = StoreRequest::SetTag { chunk, tag: tag_of(&replica) };
            self.volumes.submit_control(&mut self.storage, id, Done::Step, request);
            let done = Done::Rebuild { chunk, replica: Box::new(replica) };
            return self.volumes.submit_control(&mut self.storage, id, done, set_version);
        }
        // The replica is from an earlier membership, so its in-doubt blocks are fetched too.
        let base = known.map_or(Some(current), |replica| replica.base);
        let mut suspects = known.map(|replica| replica.suspects.clone()).unwrap_or_default();
        if !planted!("cs_tail_forgotten_not_fetched") {
            suspects.extend(&in_doubt);
        }
        if base.is_some_and(|base| cairn_meta::recover::may_have_parted(base, version)) {
            suspects.push((0, order.block_count));
        }
        let mut suspects = merge_runs(suspects);
        if let Some(first) = first_lost {
            // Retry the blocks that the last rebuild declared lost, since a source may have them now. Take only those
            // that are certainly lost: a good block that is requested is declared lost if its source has lost it.
            let lost = (first..order.block_count).filter(|block| self.storage.store().is_known_given_up(chunk, *block));
            let with_lost = merge_runs(suspects.iter().copied().chain(lost.map(|block| (block, 1))).collect());
            // With more runs than fit into the tag, merging them would include good blocks.
            if with_lost.len() <= TAG_SUSPECTS_MAX {
                suspects = with_lost;
            }
            if !is_in_runs(&suspects, first) && self.storage.store().is_given_up(chunk, first) {
                // The new tag drops this record, and neither reads nor the scrub report blocks that were declared lost.
                self.mds.note_damaged(chunk, first);
            }
        }
        let replica = IncompleteReplica { suspects, ..new_replica(base) };
        self.volumes.submit_control(
            &mut self.storage,
            id,
            Done::Step,
            StoreRequest::SetTag { chunk, tag: tag_of(&replica) },
        );
        self.volumes.submit_control(&mut self.storage, id, Done::Step, StoreRequest::ForgetTail { chunk });
        self.volumes.submit_control(
            &mut self.storage,
            id,
            Done::Rebuild { chunk, replica: Box::new(replica) },
            set_version,
        );
    }

    pub(super) fn on_control_done(
        &mut self,
        now: Now,
        id: VolumeId,
        done: Done,
        result: Result<StoreReply, StoreError>,
        out: &mut Effects,
    ) {
        let volume = self.volumes.get_mut(id).expect("a volume with operations is kept");
        volume.controls -= 1;
        let is_last = volume.controls == 0;
        if is_last {
            // The store now has the final versions and tags.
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
            Done::Repaired => self.checks.on_fetched_stored(result.err().map(|error| error.to_string())),
            Done::Fence { epoch, caller } => match result {
                Ok(()) => {
                    self.volumes.on_fenced(self.storage.store(), id, epoch);
                    self.answer_fenced(caller, id, out);
                }
                Err(error) => self.links.refuse_fence(caller, error, out),
            },
            Done::Create { caller, chunk } => {
                if result.is_ok() {
                    self.mds.note_created(now, chunk);
                    self.mds.add_to_report(chunk);
                }
                self.links.answer_call(caller, result.map(|()| CsReply::Done), out);
            }
            Done::Raise { chunk, reply_to } => self.report_result(reply_to, chunk, result.map(|()| CsReply::Done), out),
            Done::Delete { chunk, version } => {
                // A replica whose creation failed counts as deleted.
                let error = result.err().filter(|error| *error != CsError::NoSuchChunk(chunk));
                if error.is_none() {
                    self.incomplete.remove(chunk);
                    self.checks.forget(chunk);
                }
                let error = error.map(|error| error.to_string());
                self.mds.order_done(OrderDone::new(chunk, version, OrderKind::Delete, error));
            }
            Done::Rebuild { chunk, replica } => match result {
                Ok(()) => {
                    self.incomplete.insert(chunk, *replica);
                    self.checks.forget(chunk);
                    self.mds.add_to_report(chunk);
                    if let Some((volume, raise)) = self.rebuilds.on_prepared(self.storage.store(), now, chunk) {
                        self.control(now, volume, raise, out);
                    }
                    self.rebuilds.relist(&self.incomplete, chunk);
                    self.step_rebuild(now, out, |rebuilds, context, out| rebuilds.advance(context, now, chunk, out));
                }
                Err(error) => self.rebuilds.fail(&mut self.mds, chunk, error.to_string(), out),
            },
            Done::EndRebuild { chunk, attempt } => {
                if self.step_rebuild(now, out, |rebuilds, context, out| {
                    rebuilds.on_rebuilt_tag(context, chunk, attempt, result, out)
                }) {
                    self.start_rebuilds(now, out);
                }
            }
            Done::Forget => self.volumes.on_forgotten(self.storage.store(), &self.flushes, now, id),
        }
        if is_last {
            self.volumes.settle(&mut self.storage, &mut self.incomplete, &self.health, id);
        }
        self.drain(now, id, out);
    }

    fn answer_fenced(&mut self, caller: Option<Caller>, id: VolumeId, out: &mut Effects) {
        let Some(caller) = caller else { return };
        let tail = self.storage.store().tail(id).count() as u64;
        let reply = CsReply::Fenced { boot: self.admission.boot(), tail };
        self.links.answer_call(caller, Ok(reply), out);
    }

    /// Reports the result of a version change.
    pub(super) fn report_result(
        &mut self,
        reply_to: ReplyTo,
        chunk: ChunkId,
        result: Result<CsReply, CsError>,
        out: &mut Effects,
    ) {
        match reply_to {
            ReplyTo::Caller(caller) => self.links.answer_call(caller, result, out),
            ReplyTo::Order(kind, version, lost) => {
                let error = result.err().map(|error| error.to_string());
                let sources = if lost.is_some() { self.rebuilds.sources_of(chunk) } else { Vec::new() };
                self.mds.order_done(OrderDone { chunk, version, kind, error, lost, sources });
            }
            ReplyTo::None => {}
        }
    }
}
