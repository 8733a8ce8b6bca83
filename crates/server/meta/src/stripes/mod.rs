//! Erasure coding: sealed layers and their stripe groups. Design: `docs/design/erasure-coding.md`.
//!
//! Each shard is the only chunk of a hidden volume with one replica, which is written once. So the chunk servers copy,
//! scrub and delete shards like other chunks. This file keeps the records and their sums in step.
//!
//! Invariant I9: any M shards of a group decode to the same data, and no two are placed in one failure domain.

pub(crate) mod census;
pub(crate) mod check;
pub(crate) mod compression;
mod draft;
pub(crate) mod health;
pub(crate) mod pruning;
pub(crate) mod repair;
pub(crate) mod sealing;

use crate::command::Answer;
use crate::config;
use crate::handlers::{ChunkHandler, StripeHandler};
use crate::layers::{self, merge};
use crate::nodes::fleet::Fleet;
use crate::nodes::sessions::Sessions;
use crate::redundancy::upkeep::Upkeep;
use crate::state::Meta;
use crate::storage::keys;
use crate::storage::record::{Chunk, ChunkState, Policy};
use crate::storage::tiers::Tiers;
use crate::storage::versioned::{DataRole, GroupHealth, Sealed, StripeGroup, decode_row};
use crate::tx::Tx;
use crate::volume::chunks;
use cairn_types::{ChunkId, ChunkVersion, ClientId, CsId, Epoch, InodeId, VolumeId};
use cairn_wire::mds::layers::{LAYER_HEADER_OFFSET, Marker};
use cairn_wire::mds::stripes::{ShardEntry, StripeCounts, StripeReply, StripeRequest};
use cairn_wire::mds::{MdsError, MdsReply, Replica, ReplicaRole};

/// Groups of dropped layers that one tick frees.
fn step_groups() -> usize {
    cairn_stdx::limit!(64, 1)
}

/// The data volume of a sealed layer, and the number of one of its groups.
pub(crate) type GroupId = (VolumeId, u64);

fn reply(reply: StripeReply) -> Answer {
    Ok(MdsReply::Stripe(reply))
}

fn group_key(table: u8, id: GroupId) -> [u8; 17] {
    let (data, group) = id;
    keys::two(table, data.0, group)
}

pub(crate) fn group_id(key: &[u8]) -> GroupId {
    (VolumeId(keys::number(key, 1)), keys::number(key, 9))
}

/// The family of a job that waits for no other. A real marker does not begin with zeros.
pub(crate) fn own_family(id: VolumeId) -> Marker {
    let mut family = Marker::default();
    family[24..].copy_from_slice(&id.0.to_le_bytes());
    family
}

impl Sealed {
    /// The index of the chunk of a shard. `metadata recover` reads the first block of chunks there.
    fn shard_index(&self) -> u64 {
        LAYER_HEADER_OFFSET >> self.chunk_shift
    }

    pub(crate) fn shard_policy(&self) -> Policy {
        let form = self.info.form;
        Policy {
            replicas: 1,
            minimum: 1,
            domain: form.domain,
            tiers: Tiers::only(form.tier),
            chunk_shift: self.chunk_shift,
        }
    }
}

impl StripeGroup {
    pub(crate) fn new(shards: Vec<Option<VolumeId>>) -> Self {
        Self { shards, spares: Vec::new(), repairer: None, health: GroupHealth::Healthy }
    }

    /// Its shards and their replacements, with their positions.
    pub(crate) fn members(&self) -> impl Iterator<Item = (u8, VolumeId)> + '_ {
        let shards = (0..).zip(&self.shards).filter_map(|(position, shard)| Some((position, (*shard)?)));
        shards.chain(self.spares.iter().copied())
    }

    fn needs_attention(&self) -> bool {
        self.health != GroupHealth::Healthy || self.repairer.is_some()
    }

    fn tally(&self, counts: &mut StripeCounts, delta: i64) {
        let add = |count: &mut u64| *count = count.checked_add_signed(delta).expect("I8: groups are counted");
        add(&mut counts.groups);
        match self.health {
            GroupHealth::Healthy => {}
            GroupHealth::Degraded => add(&mut counts.degraded),
            GroupHealth::Unreadable => add(&mut counts.unreadable),
        }
    }
}

impl Meta {
    /// Sums over all sealed layers, including those that are being written or freed.
    pub fn stripe_counts(&self) -> StripeCounts {
        stripe_counts(&self.tx)
    }
}

impl StripeHandler<'_> {
    pub(crate) fn stripe_call(&mut self, client: ClientId, request: StripeRequest) -> Answer {
        use StripeRequest::*;
        match request {
            Seal { volume, effort } => self.request_seal(volume, effort),
            DraftBegin { job, sources } => self.draft_begin(client, job, sources),
            DraftGroup { data } => self.draft_group(client, data),
            DraftCommit { data, blocks } => self.draft_commit(client, data, blocks, None),
            DraftCommitCompressed { data, blocks, plain_blocks } => {
                self.draft_commit(client, data, blocks, Some(plain_blocks))
            }
            RepairBegin { job, group } => self.repair_begin(client, job, group),
            RepairCommit { job, group, shards } => self.repair_commit(client, job, group, &shards),
            Pruned { data, blocks } => pruning::note(self.tx, &self.sessions, client, data, blocks),
            // The answer to a logged call is the same on all servers, so it does not come from the census.
            Counts => reply(StripeReply::Counts(stripe_counts(self.tx))),
            Group { .. } | Volumes { .. } | Plan { .. } | Compressed { .. } => {
                stripe_query(self.tx, &self.sessions, &self.fleet, &self.upkeep, &request)
            }
        }
    }

    pub(crate) fn set_sealed(&mut self, data: VolumeId, new: Option<&Sealed>) {
        let sizes = |sealed: Option<&Sealed>| {
            sealed
                .map(|sealed| pruning::counted(self.tx, data, sealed))
                .map_or((0, 0), |info| (info.data_size(), info.raw_size()))
        };
        let before = sizes(self::sealed(self.tx, data).as_ref());
        let after = sizes(new);
        let compressed = compression::of_layer(self.tx, data);
        change_stripe_counts(self.tx, |counts| {
            counts.data_size = counts.data_size - before.0 + after.0;
            counts.raw_size = counts.raw_size - before.1 + after.1;
        });
        match new {
            Some(sealed) => self.tx.put_row(&keys::one(keys::SEALED, data.0), sealed),
            None => {
                self.tx.delete(&keys::one(keys::SEALED, data.0));
                pruning::forget(self.tx, data);
                compression::forget(self.tx, data);
            }
        }
        compression::recount(self.tx, data, compressed);
    }

    /// Stores a group with new members, and evaluates it.
    pub(crate) fn install_group(&mut self, id: GroupId, group: &StripeGroup) {
        for (_, shard) in group.members() {
            self.tx.put_row(&keys::one(keys::DATA_ROLE, shard.0), &DataRole::Shard(id.0, id.1));
        }
        self.chunks().set_group(id, Some(group));
        self.chunks().refresh_group(id);
    }

    /// Makes an empty shard on a server. The caller adds it to a group.
    fn create_shard(&mut self, sealed: &Sealed, cs: CsId) -> VolumeId {
        let volume = self.layers().create_data(sealed.shard_policy());
        let mut inode = layers::data_inode(self.tx, &self.sessions, volume);
        // It ends with its chunk, so that its writer allocates none ahead.
        inode.size = LAYER_HEADER_OFFSET + inode.policy.chunk_size();
        inode.chunks = 1;
        self.tx.put_inode(InodeId(volume.0), &inode);
        let id = ChunkId(self.tx.globals.next_chunk);
        let version = ChunkVersion(1);
        self.tx.globals.next_chunk += 1;
        let mut chunk = Chunk {
            id,
            version,
            replicas_normal: 1,
            minimum: 1,
            used: false,
            holders: Vec::new(),
            replicas: vec![Replica { cs, role: ReplicaRole::Current, since: version }],
            stale: Vec::new(),
            anew: Vec::new(),
            gathered: Vec::new(),
            state: ChunkState::Healthy,
            queued: None,
        };
        self.chunks().set_chunk(volume, sealed.shard_index(), None, Some(&mut chunk), false);
        volume
    }

    /// From now on, a server that does not report one of these shards has lost it.
    fn note_written(&mut self, sealed: &Sealed, shards: &[Option<VolumeId>]) {
        for shard in shards.iter().flatten() {
            let old = shard_chunk(self.tx, sealed, *shard);
            let mut new = old.clone();
            old.currents().for_each(|cs| new.confirm_holder(cs));
            self.chunks().change_chunk(*shard, sealed.shard_index(), &old, &mut new);
        }
    }

    /// Frees a shard that has left its group, or the data volume of a draft. A writer may wait for a dead server
    /// forever, so its lease is taken away.
    fn discard(&mut self, volume: VolumeId) {
        let is_shard = matches!(layers::role(self.tx, volume), Some(DataRole::Shard(..)));
        self.tx.delete(&keys::one(keys::DATA_ROLE, volume.0));
        let lease = layers::data_inode(self.tx, &self.sessions, volume).lease;
        if let Some(holder) = lease.exclusive {
            self.leases().lease_release(holder, &[(volume, lease.epoch)]).expect("a release is never refused");
        }
        if is_shard {
            let mut inode = layers::data_inode(self.tx, &self.sessions, volume);
            inode.chunks -= self.chunks().free_chunks(volume, 0, u64::MAX, 1) as u64;
            self.tx.put_inode(InodeId(volume.0), &inode);
        }
        self.layers().free_data(volume);
    }

    /// A data volume is being freed. If it is that of a sealed layer, ticks free the groups.
    pub(crate) fn retire_groups(&mut self, data: VolumeId) {
        if let Some(sealed) = sealed(self.tx, data) {
            self.jobs().end_with_subject(sealed.repair.map(|(job, _)| job));
            self.tx.put(&keys::one(keys::RETIRED, data.0), Vec::new());
        }
    }

    /// The work of a tick. Below level 3 the tables are empty.
    pub(crate) fn run_stripes(&mut self) {
        self.clear_abandoned_drafts();
        if !config::on_hold(self.tx) {
            self.free_retired_groups();
        }
        self.run_shard_repair();
    }

    fn free_retired_groups(&mut self) {
        let mut budget = step_groups();
        for (key, _) in self.tx.kv().scan_table(keys::RETIRED, budget) {
            let data = VolumeId(keys::number(&key, 1));
            let prefix = keys::one(keys::GROUP, data.0);
            let groups = self.tx.kv().scan_prefix(&prefix, budget);
            for (key, value) in &groups {
                self.chunks().set_group(group_id(key), None);
                decode_row::<StripeGroup>(value).members().for_each(|(_, shard)| self.discard(shard));
            }
            budget -= groups.len();
            if budget == 0 {
                return;
            }
            self.set_sealed(data, None);
            self.tx.delete(&key);
        }
    }
}

impl ChunkHandler<'_> {
    /// Replaces the record of a group, or removes it. The caller sees to the roles of its shards.
    pub(crate) fn set_group(&mut self, id: GroupId, new: Option<&StripeGroup>) {
        let old = self::group(self.tx, id);
        self.upkeep.census.group_changed(id);
        change_stripe_counts(self.tx, |counts| {
            if let Some(group) = &old {
                group.tally(counts, -1);
            }
            if let Some(group) = &new {
                group.tally(counts, 1);
            }
        });
        match (old.is_some_and(|old| old.needs_attention()), new.is_some_and(StripeGroup::needs_attention)) {
            (false, true) => self.tx.put(&group_key(keys::UNHEALTHY, id), Vec::new()),
            (true, false) => self.tx.delete(&group_key(keys::UNHEALTHY, id)),
            _ => {}
        }
        match new {
            Some(group) => self.tx.put_row(&group_key(keys::GROUP, id), group),
            None => self.tx.delete(&group_key(keys::GROUP, id)),
        }
    }
}

pub(crate) fn stripe_query(
    tx: &Tx,
    sessions: &Sessions,
    fleet: &Fleet,
    upkeep: &Upkeep,
    request: &StripeRequest,
) -> Answer {
    match *request {
        StripeRequest::Counts => {
            let recorded = stripe_counts(tx);
            let correction = crate::monitor::census::group_correction(tx, fleet, upkeep);
            let degraded = correction.groups(GroupHealth::Degraded, recorded.degraded);
            let unreadable = correction.groups(GroupHealth::Unreadable, recorded.unreadable);
            reply(StripeReply::Counts(StripeCounts { degraded, unreadable, ..recorded }))
        }
        StripeRequest::Group { data, group } => {
            reply(StripeReply::Group(shard_entries(tx, sessions, fleet, (data, group))))
        }
        StripeRequest::Volumes { after } => reply(sealing::encoded_volumes(tx, after)),
        StripeRequest::Plan { volume } => reply(StripeReply::Plan(sealing::seal_plan(tx, fleet, volume)?)),
        StripeRequest::Compressed { volume: None } => reply(StripeReply::Compressed(compression::of_cluster(tx))),
        StripeRequest::Compressed { volume: Some(volume) } => {
            reply(StripeReply::Compressed(compression::of_volume(tx, volume)))
        }
        _ => Err(MdsError::Invalid(format!("not a query: {request:?}"))),
    }
}

pub(crate) fn stripe_counts(tx: &Tx) -> StripeCounts {
    tx.row(&[keys::STRIPE_COUNTS]).unwrap_or_default()
}

fn change_stripe_counts(tx: &mut Tx, change: impl FnOnce(&mut StripeCounts)) {
    let old = stripe_counts(tx);
    let mut new = old;
    change(&mut new);
    if new != old {
        tx.put_row(&[keys::STRIPE_COUNTS], &new);
    }
}

pub(crate) fn sealed(tx: &Tx, data: VolumeId) -> Option<Sealed> {
    tx.row(&keys::one(keys::SEALED, data.0))
}

/// The record of a sealed layer that readers may use: it is neither a draft nor dropped.
pub(crate) fn sealed_in_use(tx: &Tx, data: VolumeId) -> Option<Sealed> {
    sealed(tx, data).filter(|_| matches!(layers::role(tx, data), Some(DataRole::Layer(_))))
}

fn group(tx: &Tx, id: GroupId) -> Option<StripeGroup> {
    tx.row(&group_key(keys::GROUP, id))
}

fn shard_chunk(tx: &Tx, sealed: &Sealed, shard: VolumeId) -> Chunk {
    chunks::chunk(tx, shard, sealed.shard_index()).expect("a shard has its chunk")
}

fn shard_entries(tx: &Tx, sessions: &Sessions, fleet: &Fleet, id: GroupId) -> Option<Vec<Option<ShardEntry>>> {
    let sealed = sealed_in_use(tx, id.0)?;
    let entry = |volume: VolumeId| {
        let chunk = shard_chunk(tx, &sealed, volume);
        ShardEntry {
            volume,
            epoch: layers::data_inode(tx, sessions, volume).lease.epoch,
            is_reachable: health::is_reachable(fleet, &chunk),
            chunk: chunks::map_entry(fleet, volume, sealed.shard_index(), &chunk),
        }
    };
    Some(group(tx, id)?.shards.into_iter().map(|shard| shard.map(entry)).collect())
}

/// Refuses unless each of these shards was released by its writer and is intact.
fn check_written(
    tx: &Tx,
    sessions: &Sessions,
    fleet: &Fleet,
    upkeep: &Upkeep,
    sealed: &Sealed,
    shards: &[Option<VolumeId>],
) -> Result<(), MdsError> {
    shards.iter().try_for_each(|shard| {
        match shard.filter(|volume| health::is_intact(fleet, upkeep, &shard_chunk(tx, sealed, *volume))) {
            Some(shard) => merge::check_released(tx, sessions, shard, Epoch(1)),
            None => Err(server_failed()),
        }
    })
}

fn server_failed() -> MdsError {
    MdsError::Refused("a chunk server failed while its shard was being written".into())
}
