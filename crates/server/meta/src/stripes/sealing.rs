//! The encoding of a volume, and the job that gives its frozen layers that form.

use super::{own_family, reply};
use crate::command::Answer;
use crate::config;
use crate::directory_snapshots;
use crate::handlers::StripeHandler;
use crate::jobs;
use crate::layers::{self, files};
use crate::nodes::fleet::Fleet;
use crate::nodes::servers;
use crate::storage::keys;
use crate::storage::record::{Inode, Policy};
use crate::storage::versioned::{Layer, VolumeExtras, decode_row};
use crate::stripes::{self, draft};
use crate::tx::Tx;
use cairn_types::{InodeId, LayerId, Level, Timestamp, VolumeId};
use cairn_wire::mds::jobs::{JobKind, JobState};
use cairn_wire::mds::layers::{LAYERED_SIZE_MAX, LayerState};
use cairn_wire::mds::stripes::{Encoding, LayerRun, SealEffort, SealPlan, SealedForm, StripeReply};
use cairn_wire::mds::{InodeKind, LIST_MAX, MdsError};
use std::collections::BTreeSet;

/// From this level on, a snapshot keeps the key that a directory had.
const SAVED_KEYS_LEVEL: Level = Level(6);

impl Policy {
    pub(crate) fn form(&self, encoding: Option<Encoding>) -> Option<SealedForm> {
        encoding.map(|encoding| SealedForm { encoding, domain: self.domain, tier: self.tiers.base() })
    }
}

impl StripeHandler<'_> {
    /// Gives a block volume another policy and other extras, and starts to convert its layers if their form changes.
    pub(crate) fn change_volume(
        &mut self,
        volume: VolumeId,
        inode: Inode,
        policy: Policy,
        extras: VolumeExtras,
        now: Timestamp,
    ) -> Result<(), MdsError> {
        let before = inode.policy.form(layers::extras(self.tx, volume).encoding);
        let after = policy.form(extras.encoding);
        let has_data = inode.chunks > 0 || extras.head.is_some();
        if before != after {
            check_form(self.tx, &self.fleet, after, inode.size)?;
        }
        let changes_key = inode.kind == InodeKind::Directory
            && self.tx.level() >= SAVED_KEYS_LEVEL
            && layers::extras(self.tx, volume).tags != extras.tags;
        self.volumes().set_policy(InodeId(volume.0), inode, policy, now)?;
        if before != after || changes_key {
            // The encoding and the key are not in the inode, so their change would save no row, and reach no backup.
            directory_snapshots::save_inode(self.tx, InodeId(volume.0));
        }
        self.layers().change_extras(volume, |old| *old = extras);
        self.packs().follow_class(InodeId(volume.0));
        if before != after && has_data && !files::is_small_file(self.tx, volume) {
            self.queue_seal(volume, if after.is_some() { SealEffort::Full } else { SealEffort::Frozen }, true);
        }
        Ok(())
    }

    pub(crate) fn request_seal(&mut self, volume: VolumeId, effort: SealEffort) -> Answer {
        files::layer_owner(self.tx, volume)?;
        let name = files::owner_name(self.tx, volume);
        if !needs_sealing_job(self.tx, volume) {
            return Err(MdsError::Refused(format!(
                "volume `{name}` has no encoding and no compression; set encoding=M+N or compression=zstd with \
                 `cairn volume set`"
            )));
        }
        reply(StripeReply::Job(self.queue_seal(volume, effort, effort == SealEffort::Full)))
    }

    /// Makes sure that a volume has a sealing job. With `again`, one that is running makes another pass.
    pub(crate) fn queue_seal(&mut self, volume: VolumeId, effort: SealEffort, again: bool) -> u64 {
        let kind = JobKind::Seal { volume, effort };
        let found = jobs::candidates(self.tx, &self.sessions, kind).find_map(|job| match job.info.kind {
            JobKind::Seal { volume: of, effort } if of == volume && job.info.state != JobState::Cancelling => {
                Some((job, effort))
            }
            _ => None,
        });
        let Some((mut job, before)) = found else {
            let family = layers::head(self.tx, volume).map_or(own_family(volume), |(_, head)| head.marker);
            let subject = files::owner_name(self.tx, volume);
            return self.jobs().queue_job(kind, subject, family);
        };
        let is_running = job.info.state == JobState::Running;
        if again || !is_running {
            job.info.kind = JobKind::Seal { volume, effort: effort.max(before) };
            job.info.subject = files::owner_name(self.tx, volume);
            job.again = is_running;
            self.jobs().put_job(&job);
        }
        job.info.id
    }

    /// A layer was frozen or received.
    pub(crate) fn seal_if_encoded(&mut self, volume: VolumeId) {
        if form_of(self.tx, volume).is_some() {
            self.queue_seal(volume, SealEffort::Frozen, false);
        }
    }

    /// Leaves the merge of an unnamed layer to the sealing job if erasure coding is involved, and returns whether it
    /// did. `is_urgent`: an operator has asked for its space.
    pub(crate) fn merge_by_sealing(&mut self, parent: &Layer, child: (LayerId, &Layer), is_urgent: bool) -> bool {
        let is_sealed = [parent, child.1].iter().any(|layer| stripes::sealed(self.tx, layer.data).is_some());
        if !is_sealed && form_of(self.tx, child.1.volume).is_none() {
            return false;
        }
        let volume = reading_volume(self.tx, child.0, child.1);
        let form = form_of(self.tx, volume);
        let is_due = is_urgent || form.is_none() || !is_in_form(self.tx, parent, form);
        if is_due && files::layer_owner(self.tx, volume).is_ok() {
            self.queue_seal(volume, SealEffort::Frozen, is_urgent || form.is_none());
        }
        true
    }
}

/// The form that a volume wants for its frozen layers; none for replicas.
pub(crate) fn form_of(tx: &Tx, volume: VolumeId) -> Option<SealedForm> {
    files::layer_owner(tx, volume)
        .ok()?
        .policy
        .form(layers::extras(tx, volume).encoding)
        .filter(|_| !files::is_small_file(tx, volume))
}

fn is_in_form(tx: &Tx, layer: &Layer, form: Option<SealedForm>) -> bool {
    stripes::sealed(tx, layer.data).map(|sealed| sealed.info.form) == form
}

/// Refuses a form for which the cluster has too few failure domains. A server that is down or full still counts.
pub(crate) fn check_form(tx: &Tx, fleet: &Fleet, form: Option<SealedForm>, size: u64) -> Result<(), MdsError> {
    let Some(SealedForm { encoding, domain, tier }) = form else { return Ok(()) };
    if size > LAYERED_SIZE_MAX {
        return Err(MdsError::Refused("a volume with an encoding or compression has at most 1 PiB".into()));
    }
    let is_strict = tx.config("mds.alloc.strict_tier") != 0;
    let servers = servers::slots(tx, fleet).iter().zip(fleet.servers.values());
    let usable =
        servers.filter(|(slot, server)| !server.dropped && !server.draining && (!is_strict || slot.tier == tier));
    let found = usable.map(|(slot, _)| slot.domains[domain as usize]).collect::<BTreeSet<u32>>().len();
    if found < encoding.shards() {
        let in_tier = if is_strict { format!(" in tier {tier}") } else { String::new() };
        let parts = if encoding.stands_for_replicas { "replicas" } else { "shards" };
        return Err(MdsError::Refused(format!(
            "{} needs {} failure domains ({domain}s){in_tier}, but the cluster has {found}; add chunk servers, or \
             choose fewer {parts} or a narrower failure-domain",
            encoding.describe(),
            encoding.shards()
        )));
    }
    Ok(())
}

/// Why no layer can be written in this form at present.
pub(super) fn obstacle(tx: &Tx, fleet: &Fleet, form: Option<SealedForm>) -> Option<String> {
    if config::on_hold(tx) {
        return Some(format!("nothing is sealed or merged while {} is set", crate::recover::HOLD));
    }
    draft::place_group(tx, fleet, form?).err()
}

/// True for a volume that has an encoding, or sealed layers from an earlier one.
pub(crate) fn needs_sealing_job(tx: &Tx, volume: VolumeId) -> bool {
    layers::extras(tx, volume).encoding.is_some()
        || layers::layers_of(tx, volume).any(|(_, layer)| stripes::sealed(tx, layer.data).is_some())
}

/// The only child of an unnamed frozen layer, through which alone that layer is read.
pub(super) fn sole_reader(tx: &Tx, id: LayerId, layer: &Layer) -> Option<(LayerId, Layer)> {
    let is_unnamed =
        layer.snapshot.is_none() && layer.state == LayerState::Frozen && files::pinned_size(tx, id).is_none();
    let [child] = layers::children(tx, id, 2)[..] else { return None };
    let is_reader = |child: &Layer| is_unnamed && child.state.cursor().is_none() && child.marker == layer.marker;
    Some((child, layers::layer(tx, child).ok().filter(is_reader)?))
}

/// The volume whose sealing job has this layer in a run.
pub(super) fn reading_volume(tx: &Tx, id: LayerId, layer: &Layer) -> VolumeId {
    reading_volumes(tx, id, layer).last().unwrap_or(layer.volume)
}

/// The volumes of the layers from this one to the top of its run.
pub(crate) fn reading_volumes(tx: &Tx, id: LayerId, layer: &Layer) -> impl Iterator<Item = VolumeId> {
    let readers = std::iter::successors(Some((id, layer.clone())), |(id, layer)| sole_reader(tx, *id, layer));
    readers.map(|(_, layer)| layer.volume)
}

pub(super) fn seal_plan(tx: &Tx, fleet: &Fleet, volume: VolumeId) -> Result<SealPlan, MdsError> {
    files::layer_owner(tx, volume)?;
    let form = form_of(tx, volume);
    Ok(SealPlan { form, obstacle: obstacle(tx, fleet, form), runs: runs(tx, volume) })
}

/// The runs of a volume, newest first.
pub(crate) fn runs(tx: &Tx, volume: VolumeId) -> Vec<LayerRun> {
    let form = form_of(tx, volume);
    let mut runs = Vec::new();
    for (id, layer) in layers::layers_of(tx, volume).filter(|(id, layer)| sole_reader(tx, *id, layer).is_none()) {
        let below = layer.parent.into_iter().flat_map(|parent| layers::ancestry(tx, parent));
        let below = below.take_while(|(id, layer)| sole_reader(tx, *id, layer).is_some());
        let is_frozen = layer.state == LayerState::Frozen;
        let run: Vec<_> = is_frozen.then_some((id, layer)).into_iter().chain(below).collect();
        runs.extend(run.first().map(|(top, _)| LayerRun {
            top: *top,
            count: run.len() as u32,
            is_below_head: !is_frozen,
            is_in_form: run.iter().all(|(_, layer)| is_in_form(tx, layer, form)),
        }));
    }
    runs.reverse();
    runs
}

pub(super) fn encoded_volumes(tx: &Tx, after: VolumeId) -> StripeReply {
    let rows = tx.kv().scan(&keys::one(keys::EXTRAS, after.0.saturating_add(1)), &[keys::EXTRAS + 1], LIST_MAX);
    let id = |(key, _): &(Vec<u8>, Vec<u8>)| VolumeId(keys::number(key, 1));
    let encoded = rows.iter().filter(|(_, value)| decode_row::<VolumeExtras>(value).encoding.is_some());
    StripeReply::Volumes(
        encoded.map(id).filter(|volume| form_of(tx, *volume).is_some()).collect(),
        rows.get(LIST_MAX - 1).map(id),
    )
}
