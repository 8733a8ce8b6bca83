//! Drafts: a job writes the content of adjacent frozen layers to new volumes, and one commit puts them in their place.
//!
//! The sources are never changed, so a draft can be dropped at any time.

use super::{reply, server_failed};
use crate::command::Answer;
use crate::handlers::StripeHandler;
use crate::jobs;
use crate::layers::{self, changed, files, merge};
use crate::nodes::fleet::Fleet;
use crate::nodes::sessions::Sessions;
use crate::redundancy::placement::PlacementRequest;
use crate::redundancy::upkeep::Upkeep;
use crate::redundancy::{probation, reserve};
use crate::storage::keys;
use crate::storage::tiers::Tiers;
use crate::storage::versioned::{DataRole, Draft, Layer, Sealed, StripeGroup, decode_row};
use crate::stripes::{self, compression, sealing};
use crate::tx::Tx;
use crate::volume::chunks;
use cairn_types::{BLOCK_SIZE_U64, ChunkId, ClientId, CsId, Epoch, InodeId, LayerId, VolumeId};
use cairn_wire::mds::layers::{LAYERED_SIZE_MAX, LayerState};
use cairn_wire::mds::stripes::{SealedForm, SealedInfo, StripeReply};
use cairn_wire::mds::{MdsError, MdsReply};

/// Drafts that one command examines. An agent has a few.
const STEP_DRAFTS: usize = 1024;

impl StripeHandler<'_> {
    fn drop_draft(&mut self, data: VolumeId) {
        self.tx.delete(&keys::one(keys::DRAFT, data.0));
        self.discard(data);
    }

    pub(super) fn clear_abandoned_drafts(&mut self) {
        for (data, draft) in drafts(self.tx) {
            if jobs::owned_job(self.tx, &self.sessions, draft.owner, draft.job).is_err() {
                self.drop_draft(data);
            }
        }
    }

    pub(super) fn draft_begin(
        &mut self,
        client: ClientId,
        id: u64,
        sources: Vec<(LayerId, VolumeId, Epoch)>,
    ) -> Answer {
        let mut job = jobs::owned_job(self.tx, &self.sessions, client, id)?;
        let volume = job.info.kind.volume().ok_or_else(changed)?;
        let policy = files::layer_owner(self.tx, volume)?.policy;
        let form = sealing::form_of(self.tx, volume);
        let marker = unchanged(self.tx, &self.sessions, &sources)?[0].marker;
        if let Some(obstacle) = sealing::obstacle(self.tx, &self.fleet, form) {
            return Err(MdsError::NoSpace(obstacle));
        }
        // The volume had no marker yet if it was plain when the job was queued.
        job.family = marker;
        self.jobs().put_job(&job);
        drafts(self.tx).into_iter().filter(|(_, draft)| draft.job == id).for_each(|(data, _)| self.drop_draft(data));
        let data = self.layers().create_data(policy);
        self.tx.put_row(&keys::one(keys::DATA_ROLE, data.0), &DataRole::Draft);
        self.tx.put_row(&keys::one(keys::DRAFT, data.0), &Draft { job: id, owner: client, volume, sources });
        if let Some(form) = form {
            let info = SealedInfo { form, blocks: 0, groups: 0 };
            self.set_sealed(data, Some(&Sealed { info, chunk_shift: policy.chunk_shift, repair: None }));
        }
        reply(StripeReply::Draft(data, form))
    }

    pub(super) fn draft_group(&mut self, client: ClientId, data: VolumeId) -> Answer {
        wanted_draft(self.tx, &self.sessions, client, data)?;
        let mut sealed = stripes::sealed(self.tx, data).ok_or_else(changed)?;
        let written = last_written(self.tx, &self.sessions, &self.fleet, &self.upkeep, data, &sealed)?;
        let servers = place_group(self.tx, &self.fleet, sealed.info.form).map_err(MdsError::NoSpace)?;
        self.note_written(&sealed, &written);
        let record = StripeGroup::new(servers.into_iter().map(|cs| Some(self.create_shard(&sealed, cs))).collect());
        let group = sealed.info.groups;
        sealed.info.groups += 1;
        self.set_sealed(data, Some(&sealed));
        self.install_group((data, group), &record);
        let shards = record.members().collect();
        let chunk_size = 1 << sealed.chunk_shift;
        reply(StripeReply::Shards { group, shards, sealed: sealed.info, chunk_size })
    }

    pub(super) fn draft_commit(
        &mut self,
        client: ClientId,
        data: VolumeId,
        blocks: u64,
        plain_blocks: Option<u64>,
    ) -> Answer {
        let draft = wanted_draft(self.tx, &self.sessions, client, data)?;
        let layers = unchanged(self.tx, &self.sessions, &draft.sources)?;
        let id = draft.sources[0].0;
        let policy = files::layer_owner(self.tx, draft.volume)?.policy;
        merge::check_released(self.tx, &self.sessions, data, Epoch(1))?;
        if let Some(mut sealed) = stripes::sealed(self.tx, data) {
            let written = last_written(self.tx, &self.sessions, &self.fleet, &self.upkeep, data, &sealed)?;
            let prefix = keys::one(keys::UNHEALTHY, data.0);
            if !self.tx.kv().scan_prefix(&prefix, 1).is_empty() {
                return Err(server_failed());
            }
            let capacity = sealed.info.groups * u64::from(sealed.info.form.encoding.data) * policy.chunk_size();
            if blocks > capacity / BLOCK_SIZE_U64 {
                return Err(MdsError::Invalid(format!("{blocks} blocks do not fit into the groups of the draft")));
            }
            if let Some(plain_blocks) = plain_blocks {
                if !(blocks..=LAYERED_SIZE_MAX / BLOCK_SIZE_U64).contains(&plain_blocks) {
                    return Err(MdsError::Invalid(format!("{blocks} blocks cannot expand to {plain_blocks}")));
                }
                compression::note_plain_blocks(self.tx, data, plain_blocks);
            }
            self.note_written(&sealed, &written);
            sealed.info.blocks = blocks;
            self.set_sealed(data, Some(&sealed));
        }
        let top = &layers[0];
        let parent = layers[layers.len() - 1].parent;
        // Commits of other jobs name an epoch of the old data volume, which must not fit the new one by chance.
        let mut inode = layers::data_inode(self.tx, &self.sessions, data);
        inode.lease.epoch = Epoch(draft.sources[0].2.0 + 2);
        self.tx.put_inode(InodeId(data.0), &inode);
        self.tx.delete(&keys::one(keys::DRAFT, data.0));
        self.layers().set_layer(id, Some(&Layer { data, parent, ..top.clone() }));
        self.volumes().set_data_policy(data, policy);
        self.free_replaced(top.data);
        self.layers().reconsider(top.parent, false);
        self.layers().reconsider(Some(id), false);
        self.layers().notify_holders(draft.volume);
        Ok(MdsReply::Done)
    }

    /// Frees the former data volume of a layer. That of a root may be the block volume itself, which stays.
    pub(crate) fn free_replaced(&mut self, data: VolumeId) {
        let mut inode = self.tx.inode(InodeId(data.0)).expect("a layer has its data volume");
        if inode.is_hidden() {
            return self.layers().free_data(data);
        }
        // A reader with the old chain must not take the empty map for an empty layer.
        if !cairn_stdx::planted!("replaced_root_keeps_its_epoch") {
            inode.lease.epoch = Epoch(inode.lease.epoch.0 + 2);
        }
        self.chunks().drop_chunks(data, &mut inode, 0..u64::MAX).expect("this range contains any other");
        self.tx.put_inode(InodeId(data.0), &inode);
    }
}

fn drafts(tx: &Tx) -> Vec<(VolumeId, Draft)> {
    let rows = tx.kv().scan_table(keys::DRAFT, STEP_DRAFTS);
    rows.iter().map(|(key, value)| (VolumeId(keys::number(key, 1)), decode_row(value))).collect()
}

pub(super) fn owned_draft(tx: &Tx, sessions: &Sessions, client: ClientId, data: VolumeId) -> Result<Draft, MdsError> {
    let draft: Draft = tx.row(&keys::one(keys::DRAFT, data.0)).ok_or_else(changed)?;
    jobs::owned_job(tx, sessions, client, draft.job)?;
    if draft.owner == client { Ok(draft) } else { Err(changed()) }
}

/// The records of `sources`, if they are still adjacent and frozen, and nobody has opened them.
fn unchanged(tx: &Tx, sessions: &Sessions, sources: &[(LayerId, VolumeId, Epoch)]) -> Result<Vec<Layer>, MdsError> {
    let (top, ..) = sources.first().ok_or_else(changed)?;
    let same = layers::ancestry(tx, *top).zip(sources).take_while(|((id, layer), source)| {
        let lease = layers::data_inode(tx, sessions, layer.data).lease;
        (*id, layer.data, lease.epoch) == **source && layer.state == LayerState::Frozen && lease.is_free()
    });
    let layers: Vec<Layer> = same.map(|((_, layer), _)| layer).collect();
    if layers.len() == sources.len() { Ok(layers) } else { Err(changed()) }
}

/// Servers for the shards of a new group, each in a failure domain of its own whatever the parameters allow.
pub(super) fn place_group(tx: &Tx, fleet: &Fleet, form: SealedForm) -> Result<Vec<CsId>, String> {
    let policy = crate::record::Policy { domain: form.domain, tiers: Tiers::only(form.tier), ..Default::default() };
    let usual = chunks::placement_request(tx, ChunkId(tx.globals.next_chunk), &policy, false);
    let count = form.encoding.shards();
    let request = PlacementRequest { count, strict_domain: true, ..usual };
    let mut chosen = probation::choose(tx, fleet, &request);
    if chosen.len() < count && reserve::is_enabled(tx) {
        // The job knows how much it needs, and whether it frees more than that.
        chosen = reserve::choose(tx, fleet, &request);
    }
    if chosen.len() < count {
        return Err(format!(
            "{} needs {count} {}s with an active chunk server and free space, but the cluster has {}",
            form.encoding.describe(),
            form.domain,
            chosen.len()
        ));
    }
    Ok(chosen)
}

/// The shards of the last group of a draft, if they are complete.
fn last_written(
    tx: &Tx,
    sessions: &Sessions,
    fleet: &Fleet,
    upkeep: &Upkeep,
    data: VolumeId,
    sealed: &Sealed,
) -> Result<Vec<Option<VolumeId>>, MdsError> {
    let last = sealed.info.groups.checked_sub(1).and_then(|group| stripes::group(tx, (data, group)));
    let shards = last.map_or(Vec::new(), |group| group.shards);
    stripes::check_written(tx, sessions, fleet, upkeep, sealed, &shards)?;
    Ok(shards)
}

/// A draft that still has the form of its volume. A weaker one must not replace the layers that it was made from.
fn wanted_draft(tx: &Tx, sessions: &Sessions, client: ClientId, data: VolumeId) -> Result<Draft, MdsError> {
    let draft = owned_draft(tx, sessions, client, data)?;
    if stripes::sealed(tx, data).map(|sealed| sealed.info.form) == sealing::form_of(tx, draft.volume) {
        Ok(draft)
    } else {
        Err(changed())
    }
}
