//! The volumes in use: their epochs, their settled marks, and the control operations that they have at the store.

use super::CHECKED_MAX;
use super::control::Done;
use super::flush::Flushes;
use super::health::Health;
use super::incomplete::IncompleteReplicas;
use super::storage::{Pending, Storage};
use super::volume::Volume;
use crate::blocks::merge_runs;
use crate::tag::ChunkTag;
use cairn_stdx::{FixedMap, planted};
use cairn_store::{Store, StoreRequest, TailEntry};
use cairn_types::{ChunkId, ChunkVersion, Duration, Epoch, Instant, Sequence, VolumeId};
use cairn_wire::Now;
use cairn_wire::cs::CsError;
use cairn_wire::data::{DataReply, DataStatus};
use cairn_wire::mds::Replica;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// Small advances of settled marks are passed to the store at this interval.
const SETTLE_EVERY: Duration = Duration::from_millis(100);
/// A settled mark that has advanced this far is passed on at once.
const SETTLE_ADVANCE_MAX: u64 = 1024;
/// Volume states kept; beyond it idle ones are dropped and looked up again when needed.
const VOLUMES_MAX: usize = 65_536;
/// How long a volume must be idle before its state may be dropped.
const VOLUME_IDLE: Duration = Duration::from_secs(600);
/// The minimum interval between evictions, since each scans all volumes.
const VOLUMES_SWEEP: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Volumes {
    states: FixedMap<VolumeId, Volume>,
    /// When idle volumes were last evicted.
    swept_at: Instant,
    /// Volumes whose settled mark the store gets at `settle_at`.
    settle_dirty: Vec<VolumeId>,
    settle_at: Option<Instant>,
}

impl Volumes {
    pub(super) fn get(&self, id: VolumeId) -> Option<&Volume> {
        self.states.get(&id)
    }

    pub(super) fn get_mut(&mut self, id: VolumeId) -> Option<&mut Volume> {
        self.states.get_mut(&id)
    }

    pub(super) fn wake_at(&self) -> Option<Instant> {
        self.settle_at
    }

    pub(super) fn check(&self) {
        assert_eq!(self.settle_at.is_none(), self.settle_dirty.is_empty(), "the timer runs exactly while marks wait");
        for (id, volume) in self.states.iter().take(CHECKED_MAX) {
            assert!(volume.fenced <= volume.floor, "I5: {id} accepts epochs below its fence");
            assert!(volume.settle_sent <= volume.settled, "{id}: the store has a mark that no holder has sent");
            assert!(!volume.settle_queued || self.settle_at.is_some(), "{id}: its mark waits without a timer");
            let is_changing = !volume.raising.is_empty() || !volume.tagging.is_empty();
            assert!(volume.controls > 0 || !is_changing, "{id}: a change outlived its control operation");
        }
    }

    pub(super) fn with_waiters(&self) -> Vec<VolumeId> {
        // Sorted, so that the order of answers does not depend on the map.
        let mut ids: Vec<VolumeId> =
            self.states.iter().filter(|(_, volume)| !volume.waiting.is_empty()).map(|(id, _)| *id).collect();
        ids.sort_unstable();
        ids
    }

    pub(super) fn settle_if_due(
        &mut self,
        storage: &mut Storage,
        incomplete: &mut IncompleteReplicas,
        health: &Health,
        now: Now,
    ) {
        if self.settle_at.is_none_or(|at| now.mono < at) {
            return;
        }
        self.settle_at = None;
        let mut dirty = std::mem::take(&mut self.settle_dirty);
        for id in dirty.drain(..) {
            self.settle(storage, incomplete, health, id);
        }
        self.settle_dirty = dirty;
    }

    pub(super) fn settle(
        &mut self,
        storage: &mut Storage,
        incomplete: &mut IncompleteReplicas,
        health: &Health,
        id: VolumeId,
    ) {
        let Some(volume) = self.states.get_mut(&id) else { return };
        volume.settle_queued = false;
        // Both control operations and this may change tags, so it waits for them. `on_control_done` calls it again.
        if volume.settled <= volume.settle_sent || volume.controls > 0 || health.is_failed() {
            return;
        }
        if !std::mem::replace(&mut volume.is_in_doubt_recorded, true) {
            self.record_in_doubt(storage, incomplete, id);
        }
        let volume = self.states.get_mut(&id).expect("looked up above");
        if volume.controls > 0 && !planted!("cs_settles_before_doubts_are_durable") {
            // A mark may enter the next checkpoint at once, and must not become durable before the tags.
            return;
        }
        volume.settle_sent = volume.settled;
        let request = StoreRequest::Settle { volume: id, epoch: volume.fenced, sequence: volume.settled };
        storage.submit(Pending::Nothing, request);
    }

    /// Writes of a volume up to this mark are settled.
    pub(super) fn settled_mark(&self, store: &Store, id: VolumeId) -> (Epoch, Sequence) {
        let in_memory = self.states.get(&id).map(|volume| (volume.fenced, volume.settled));
        // A new epoch without a mark does not imply that earlier epochs are settled.
        in_memory.filter(|mark| mark.1.0 > 0).unwrap_or_default().max(store.settled(id))
    }

    /// Takes a settled mark of the volume's current epoch. Returns true if [`Self::settle`] is due now.
    #[must_use]
    pub(super) fn note_settled(&mut self, now: Now, id: VolumeId, settled: Sequence, at_once: bool) -> bool {
        let Some(volume) = self.states.get_mut(&id) else { return false };
        volume.settled = volume.settled.max(settled);
        if volume.settled <= volume.settle_sent {
            return false;
        }
        if at_once || volume.settled.0 - volume.settle_sent.0 >= SETTLE_ADVANCE_MAX {
            return true;
        }
        if !volume.settle_queued {
            volume.settle_queued = true;
            self.settle_dirty.push(id);
            self.settle_at.get_or_insert(now.mono + SETTLE_EVERY);
        }
        false
    }

    pub(super) fn evict_idle(&mut self, flushes: &Flushes, now: Now) {
        if self.states.len() <= VOLUMES_MAX || now.mono < self.swept_at + VOLUMES_SWEEP {
            return;
        }
        self.swept_at = now.mono;
        let durable = flushes.durable_lsn();
        self.states.retain(|_, volume| !volume.is_idle(now.mono, VOLUME_IDLE, durable));
    }

    /// An explicit settle call confirms that no acknowledged write is missing here, except in rebuilding replicas.
    pub(super) fn confirm_complete(&mut self, store: &Store, incomplete: &IncompleteReplicas, id: VolumeId) {
        let is_of_volume = |chunk: &&ChunkId| store.chunk(**chunk).is_some_and(|info| info.volume == id);
        let copying: Vec<ChunkId> = incomplete.chunks().filter(is_of_volume).copied().collect();
        if let Some(volume) = self.states.get_mut(&id) {
            volume.completeness.confirmed();
            copying.into_iter().for_each(|chunk| volume.completeness.copied(chunk));
        }
    }

    /// Refuses a call below the fence, or with an epoch that has not been fenced yet.
    pub(super) fn validate_epoch(
        &mut self,
        store: &Store,
        now: Now,
        id: VolumeId,
        epoch: Epoch,
    ) -> Result<(), CsError> {
        let Some(volume) = self.load_if_fenced(store, now, id) else { return Err(CsError::NotFenced(id)) };
        if epoch < volume.floor {
            return Err(CsError::StaleEpoch { volume: id, current: volume.floor });
        }
        if epoch > volume.fenced {
            return Err(CsError::NotFenced(id));
        }
        volume.touched = now.mono;
        Ok(())
    }

    pub(super) fn validate_chunk(
        &mut self,
        store: &Store,
        now: Now,
        chunk: ChunkId,
        id: VolumeId,
        epoch: Epoch,
    ) -> Result<(), CsError> {
        self.validate_epoch(store, now, id, epoch)?;
        match store.chunk(chunk) {
            None => Err(CsError::NoSuchChunk(chunk)),
            Some(info) if info.volume != id => Err(CsError::Invalid(format!("{chunk} belongs to {}", info.volume))),
            Some(_) => Ok(()),
        }
    }

    /// The state of a volume that was fenced here at least once.
    pub(super) fn load_if_fenced(&mut self, store: &Store, now: Now, id: VolumeId) -> Option<&mut Volume> {
        if !self.states.contains_key(&id) {
            store.fence(id).filter(|epoch| epoch.0 > 0)?;
            self.load(store, now, id);
        }
        self.states.get_mut(&id).filter(|volume| volume.floor.0 > 0)
    }

    /// An answer with the volume's durable mark and epoch filled in.
    pub(super) fn reply_of(
        &mut self,
        store: &Store,
        flushes: &Flushes,
        id: VolumeId,
        status: DataStatus,
        detail: u64,
    ) -> DataReply {
        // The holder needs the length of the log on which the durable mark depends.
        let detail = if status == DataStatus::Ok { store.durable_lsn() } else { detail };
        let mut reply = DataReply { detail, ..DataReply::of(status) };
        if let Some(volume) = self.states.get_mut(&id) {
            reply.epoch = volume.floor;
            let mark = volume.marks.publish(flushes.durable_lsn());
            reply.durable = if planted!("cs_mark_counts_undurable") { volume.marks.seen_max() } else { mark };
        }
        reply
    }

    /// The state of a volume, from the store when it was idle for long.
    pub(super) fn load(&mut self, store: &Store, now: Now, id: VolumeId) -> &mut Volume {
        let volume = self.states.entry(id).or_insert_with(|| Volume::load(store, id, now.mono));
        volume.touched = now.mono;
        volume
    }

    pub(super) fn submit_control(&mut self, storage: &mut Storage, id: VolumeId, done: Done, request: StoreRequest) {
        let volume = self.states.get_mut(&id).expect("a volume with queued operations is kept");
        volume.controls += 1;
        match &request {
            StoreRequest::SetVersion { chunk, version } => drop(volume.raising.insert(*chunk, *version)),
            StoreRequest::SetTag { chunk, tag } => drop(volume.tagging.insert(*chunk, tag.clone())),
            // A pending tag belongs to a deleted replica of the same chunk.
            StoreRequest::CreateChunk { chunk, .. } => drop(volume.tagging.remove(chunk)),
            _ => {}
        }
        let request = match done {
            // The metadata servers place a chunk on a full server only for a write that frees space.
            Done::Create { .. } => StoreRequest::Reserved(cairn_types::Reserve::Record, Box::new(request)),
            _ => request,
        };
        storage.submit(Pending::Control { volume: id, done }, request);
    }

    /// Records in each replica's tag the blocks with unsettled writes of ended epochs, before the first settled mark of
    /// the current epoch removes them from the tail. They are *in doubt*: if the holder left this replica out of its
    /// take-over, no other replica may have them.
    fn record_in_doubt(&mut self, storage: &mut Storage, incomplete: &mut IncompleteReplicas, id: VolumeId) {
        let settled = storage.store().settled(id);
        let fenced = self.states.get(&id).expect("it has a mark").fenced;
        let is_in_doubt = |entry: &TailEntry| entry.epoch < fenced && (entry.epoch, entry.sequence) > settled;
        let mut in_doubt: BTreeMap<ChunkId, Vec<(u32, u32)>> = BTreeMap::new();
        for entry in storage.store().tail(id).filter(is_in_doubt) {
            in_doubt.entry(entry.chunk).or_default().push((entry.first_block, entry.block_count));
        }
        for (chunk, runs) in in_doubt {
            if let Some(replica) = incomplete.get_mut(chunk) {
                replica.in_doubt = merge_runs([replica.in_doubt.as_slice(), &runs].concat());
            }
            let Some(Ok(tag)) = storage.store().chunk(chunk).map(|info| ChunkTag::decode(&info.tag)) else { continue };
            let suspects = merge_runs([tag.suspects.as_slice(), &runs].concat());
            if suspects != tag.suspects && !planted!("cs_settle_forgets_doubts") {
                self.states.get_mut(&id).expect("it has a mark").chunks_in_doubt.insert(chunk);
                let tag = ChunkTag { suspects, ..tag }.encode();
                self.submit_control(storage, id, Done::Step, StoreRequest::SetTag { chunk, tag });
            }
        }
    }

    /// Clears the in-doubt blocks of a replica that the holder writes to. A holder with a settled mark has reconciled
    /// all replicas in its set.
    pub(super) fn clear_in_doubt(
        &mut self,
        storage: &mut Storage,
        incomplete: &IncompleteReplicas,
        id: VolumeId,
        chunk: ChunkId,
    ) {
        let volume = self.states.get_mut(&id).expect("it has a write");
        if volume.settled.0 == 0 || volume.controls > 0 || !volume.chunks_in_doubt.remove(&chunk) {
            return;
        }
        let tag = storage.store().chunk(chunk).map(|info| ChunkTag::decode(&info.tag));
        if let (Some(Ok(tag)), false) = (tag, incomplete.contains(chunk)) {
            let tag = ChunkTag { suspects: Vec::new(), ..tag }.encode();
            storage.submit(Pending::Nothing, StoreRequest::SetTag { chunk, tag });
        }
    }

    /// Records the replica set of a version in the tag. A metadata recovery learns from it which other replicas are
    /// current without having that version yet, and whether the chunk moved on without those that it finds.
    pub(super) fn store_replica_set(
        &mut self,
        storage: &mut Storage,
        id: VolumeId,
        chunk: ChunkId,
        set_version: ChunkVersion,
        replicas: Vec<Replica>,
    ) {
        // A concurrent operation may be changing the tag, which must not be undone.
        let pending_tag = self.states.get(&id).and_then(|volume| volume.tagging.get(&chunk));
        let latest = pending_tag.map(Vec::as_slice).or(storage.store().chunk(chunk).map(|info| &info.tag[..]));
        let Some(Ok(tag)) = latest.map(ChunkTag::decode) else { return };
        if tag.set_version < set_version {
            let tag = ChunkTag { set_version, replicas, ..tag }.encode();
            self.submit_control(storage, id, Done::Step, StoreRequest::SetTag { chunk, tag });
        }
    }

    /// The version that an operation in flight is setting, if it is above `version`.
    pub(super) fn later_version(&self, id: VolumeId, chunk: ChunkId, version: ChunkVersion) -> Option<ChunkVersion> {
        self.states.get(&id)?.raising.get(&chunk).copied().filter(|ahead| *ahead > version)
    }

    /// Resets the state to that of an unknown volume, and keeps the operations that are queued or in flight.
    pub(super) fn on_forgotten(&mut self, store: &Store, flushes: &Flushes, now: Now, id: VolumeId) {
        let volume = self.states.get_mut(&id).expect("a volume with operations is kept");
        let waiting = std::mem::take(&mut volume.waiting);
        let raising = std::mem::take(&mut volume.raising);
        let tagging = std::mem::take(&mut volume.tagging);
        let controls = volume.controls;
        let settle_queued = volume.settle_queued;
        let reloaded = Volume::load(store, id, now.mono);
        *volume = Volume { waiting, raising, tagging, controls, settle_queued, ..reloaded };
        if volume.is_idle(now.mono, Duration::ZERO, flushes.durable_lsn()) {
            self.states.remove(&id);
        }
    }

    pub(super) fn on_fenced(&mut self, store: &Store, id: VolumeId, epoch: Epoch) {
        let volume = self.states.get_mut(&id).expect("a volume with operations is kept");
        if epoch <= volume.fenced {
            return;
        }
        assert_eq!(volume.writes, 0, "no write of an older epoch is under way when a fence takes hold");
        volume.fenced = epoch;
        volume.floor = volume.floor.max(epoch);
        volume.marks = super::volume::marks_of(store, id, epoch);
        volume.settled = Sequence(0);
        volume.settle_sent = Sequence(0);
        volume.is_in_doubt_recorded = false;
        volume.completeness.fenced();
    }

    /// Refuses a reader whose view of the layer is older than a writer that fenced this server. It is checked again
    /// when the store has answered, because a write may overtake a read.
    pub(super) fn validate_frozen_epoch(&self, store: &Store, volume: VolumeId, epoch: Epoch) -> Result<(), CsError> {
        let fence = self.states.get(&volume).map(|state| state.floor).or_else(|| store.fence(volume));
        match fence {
            Some(current) if current > epoch && !planted!("frozen_read_ignores_fence") => {
                Err(CsError::StaleEpoch { volume, current })
            }
            _ => Ok(()),
        }
    }

    /// A complete replica serves at any version since it joined the set: without a holder nobody may have raised it.
    /// Returns that version.
    pub(super) fn validate_frozen(
        &self,
        store: &Store,
        incomplete: &IncompleteReplicas,
        volume: VolumeId,
        epoch: Epoch,
        chunk: ChunkId,
        versions: RangeInclusive<ChunkVersion>,
    ) -> Result<ChunkVersion, CsError> {
        self.validate_frozen_epoch(store, volume, epoch)?;
        let info = store.chunk(chunk).ok_or(CsError::NoSuchChunk(chunk))?;
        if info.volume != volume || !versions.contains(&info.version) || incomplete.is_incomplete(chunk, info) {
            return Err(CsError::VersionMismatch { chunk, current: info.version });
        }
        Ok(info.version)
    }
}
