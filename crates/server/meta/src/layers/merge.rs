//! The metadata side of the jobs that copy between layers: merge and flatten.

use crate::command::Answer;
use crate::handlers::LayerHandler;
use crate::jobs;
use crate::layers::{self, files};
use crate::nodes::sessions::Sessions;
use crate::redundancy::reserve;
use crate::storage::keys;
use crate::storage::record::Inode;
use crate::storage::versioned::Layer;
use crate::stripes::{self, sealing};
use crate::tx::Tx;
use crate::volume::catalog;
use cairn_stdx::planted;
use cairn_types::{ClientId, Epoch, InodeId, LayerId, VolumeId};
use cairn_wire::mds::jobs::{JobKind, JobState};
use cairn_wire::mds::layers::LayerState;
use cairn_wire::mds::stripes::SealEffort;
use cairn_wire::mds::{InodeKind, MdsError, MdsReply};

pub(crate) fn changed() -> MdsError {
    MdsError::Refused("the layers changed while the job ran".into())
}

/// Queues the work that frees the space of a volume's discarded blocks.
pub(super) fn reclaim(layers: &mut LayerHandler<'_>, volume: VolumeId) -> Answer {
    let policy = files::layer_owner(layers.tx, volume)?.policy;
    let width = sealing::form_of(layers.tx, volume).map_or(policy.replicas.into(), |form| form.encoding.shards());
    let is_tight = reserve::is_tight(layers.tx, &layers.fleet, &policy, width);
    let parent = layers::head(layers.tx, volume).and_then(|(_, head)| head.parent).filter(|_| is_tight);
    let layer = parent
        .and_then(|id| layers::layer(layers.tx, id).ok().filter(|layer| merge_source(layers.tx, id, layer).is_some()));
    match layer {
        // A job that is running may have frozen the head before the discard.
        Some(layer)
            if sealing::form_of(layers.tx, volume).is_some() || stripes::sealed(layers.tx, layer.data).is_some() =>
        {
            layers.stripes().queue_seal(volume, SealEffort::Head, true);
        }
        Some(_) => layers.reconsider(parent, true),
        None => {}
    }
    Ok(MdsReply::Done)
}

/// True when a running job copies this layer into its parent.
fn is_being_merged(tx: &Tx, sessions: &Sessions, layer: &Layer) -> bool {
    let job = layer.parent.and_then(|parent| jobs::job(tx, sessions, layers::layer(tx, parent).ok()?.job?).ok());
    reserve::is_enabled(tx) && job.is_some_and(|job| job.info.state == JobState::Running)
}

/// The parent of a frozen layer that `client` is merging. It may then free the blocks that it has copied there.
pub(super) fn merge_target(tx: &Tx, sessions: &Sessions, client: ClientId, child: &Layer) -> Option<(LayerId, Layer)> {
    let id = child.parent.filter(|_| reserve::is_enabled(tx) && stripes::sealed(tx, child.data).is_none())?;
    let parent = layers::layer(tx, id).ok()?;
    let job = jobs::owned_job(tx, sessions, client, parent.job?).ok()?;
    may_merge(tx, sessions, job.info.id, id, &parent).then_some((id, parent))
}

fn may_merge(tx: &Tx, sessions: &Sessions, job: u64, id: LayerId, parent: &Layer) -> bool {
    let child = merge_source(tx, id, parent).and_then(|child| layers::layer(tx, child).ok());
    child.is_some_and(|child| jobs::locks::are_free(tx, sessions, job, &[parent.volume, child.volume]))
}

/// From now on the parent may have the only copy of a block of its child, wherever that lies.
pub(super) fn adopt_blocks(layers: &mut LayerHandler<'_>, id: LayerId, parent: Layer, child: &Layer) {
    let policy = layers::data_inode(layers.tx, &layers.sessions, child.data).policy;
    layers.volumes().set_data_policy(parent.data, policy);
    if parent.span < child.span {
        layers.set_layer(id, Some(&Layer { span: child.span, ..parent }));
    }
}

impl LayerHandler<'_> {
    pub(super) fn queue_merge(&mut self, id: LayerId, child_id: LayerId, may_freeze: bool) {
        let mut layer = layers::layer(self.tx, id).expect("found by the caller");
        let child = layers::layer(self.tx, child_id).expect("indexed");
        // The end of the arrival examines both layers again.
        if layer.state.cursor().or(child.state.cursor()).is_some() || child.marker != layer.marker {
            return;
        }
        if self.stripes().merge_by_sealing(&layer, (child_id, &child), may_freeze) {
            return;
        }
        let is_in_use =
            child.state == LayerState::Head && !layers::data_inode(self.tx, &self.sessions, child.data).lease.is_free();
        if child.state == LayerState::Receiving || (is_in_use && !may_freeze) {
            return;
        }
        // The job that has just frozen this layer must not be undone. Its commit examines the layer again.
        if child.state == LayerState::Head && !may_freeze && is_being_merged(self.tx, &self.sessions, &layer) {
            return;
        }
        let kind = JobKind::Merge { layer: id, may_freeze };
        if !layer.job.is_some_and(|job| self.jobs().renew_job(job, kind)) {
            let name = layers::layer_name(self.tx, &child);
            layer.job = Some(self.jobs().queue_job(kind, name, layer.marker));
            self.set_layer(id, Some(&layer));
        }
    }

    pub(crate) fn flatten(&mut self, volume: VolumeId) -> Result<Vec<u64>, MdsError> {
        let name = String::from_utf8_lossy(&catalog::block_volume(self.tx, volume)?.text).into_owned();
        let mut jobs = Vec::new();
        if let Some((_, root)) = clone_root(self.tx, volume) {
            let kind = JobKind::Flatten { volume };
            let queued = jobs::candidates(self.tx, &self.sessions, kind)
                .find(|job| job.info.kind == kind)
                .map(|job| job.info.id);
            jobs.push(queued.unwrap_or_else(|| self.jobs().queue_job(kind, name, root.marker)));
        }
        for (id, _) in layers::layers_of(self.tx, volume).collect::<Vec<_>>() {
            jobs.extend(self.queue_merge_of(id));
        }
        if sealing::needs_sealing_job(self.tx, volume) {
            jobs.push(self.stripes().queue_seal(volume, SealEffort::Full, true));
        }
        Ok(jobs)
    }

    /// The job that merges a layer, if it needs one.
    pub(crate) fn queue_merge_of(&mut self, id: LayerId) -> Option<u64> {
        self.reconsider(Some(id), true);
        layers::layer(self.tx, id).ok()?.job.filter(|job| jobs::is_unfinished(self.tx, &self.sessions, *job))
    }

    /// The child takes over the parent's data volume and place. It keeps its id, so its own children stay as they are.
    pub(super) fn merge_commit(
        &mut self,
        client: ClientId,
        job: u64,
        copied: (VolumeId, Epoch),
        epoch: Epoch,
    ) -> Answer {
        let JobKind::Merge { layer: id, may_freeze } = jobs::owned_job(self.tx, &self.sessions, client, job)?.info.kind
        else {
            return Err(changed());
        };
        let parent = layers::layer(self.tx, id).map_err(|_| changed())?;
        let child_id = merge_source(self.tx, id, &parent).ok_or_else(changed)?;
        let child = layers::layer(self.tx, child_id)?;
        check_released(self.tx, &self.sessions, parent.data, epoch)?;
        match child.state {
            _ if child.data != copied.0 => return Err(changed()),
            LayerState::Head if layers::extras(self.tx, child.volume).cut.is_none() => {
                check_released(self.tx, &self.sessions, child.data, copied.1)?
            }
            LayerState::Frozen if layers::data_inode(self.tx, &self.sessions, child.data).lease.epoch == copied.1 => {}
            _ => return Err(changed()),
        }
        let merged = self.join_layers(id, &parent, child_id, &child);
        if merged.state == LayerState::Head {
            self.thaw(child_id, &merged);
        }
        self.reconsider(Some(child_id), false);
        self.reconsider(merged.parent, may_freeze);
        // A removed file may have been kept only by an expired lease of its old head, which no longer refers to it.
        let id = InodeId(merged.volume.0);
        let is_removed =
            |inode: &Inode| merged.state == LayerState::Head && inode.kind == InodeKind::File && inode.nlink == 0;
        if let Some(file) = self.tx.record(&keys::inode(id)).filter(is_removed) {
            self.namespace().free_if_orphan(id, file);
        }
        Ok(MdsReply::Done)
    }

    /// Gives a child the data volume and the place of its parent, and returns its new record.
    pub(super) fn join_layers(&mut self, id: LayerId, parent: &Layer, child_id: LayerId, child: &Layer) -> Layer {
        let policy = layers::data_inode(self.tx, &self.sessions, child.data).policy;
        let merged = Layer { data: parent.data, parent: parent.parent, ..child.clone() };
        self.set_layer(id, None);
        self.set_layer(child_id, Some(&merged));
        self.free_data(child.data);
        self.volumes().set_data_policy(parent.data, policy);
        merged
    }

    /// A head has taken over a frozen data volume. If that is the volume's own, the volume is plain again.
    pub(super) fn thaw(&mut self, id: LayerId, head: &Layer) {
        let mut inode = layers::data_inode(self.tx, &self.sessions, head.data);
        // The next writer's epoch must be above those that readers of the frozen layer tolerate.
        inode.lease.epoch = Epoch(inode.lease.epoch.0 + 1);
        if head.data == head.volume && self.namespace().drop_past(head.data, &mut inode, head.size).is_ok() {
            self.set_layer(id, None);
            self.change_extras(head.volume, |extras| extras.head = None);
        }
        self.tx.put_inode(InodeId(head.data.0), &inode);
    }

    pub(super) fn detach(&mut self, client: ClientId, job: u64, id: LayerId, epoch: Epoch) -> Answer {
        let JobKind::Flatten { volume } = jobs::owned_job(self.tx, &self.sessions, client, job)?.info.kind else {
            return Err(changed());
        };
        let is_target = |(root, layer): &(LayerId, Layer)| *root == id && layer.state == LayerState::Frozen;
        let (_, layer) = clone_root(self.tx, volume).filter(is_target).ok_or_else(changed)?;
        check_released(self.tx, &self.sessions, layer.data, epoch)?;
        self.set_layer(id, Some(&Layer { parent: None, ..layer.clone() }));
        self.reconsider(layer.parent, true);
        self.reconsider(Some(id), false);
        self.notify_holders(volume);
        Ok(MdsReply::Done)
    }
}

/// The lowest layer of a clone, whose parent belongs to another volume.
pub(crate) fn clone_root(tx: &Tx, volume: VolumeId) -> Option<(LayerId, Layer)> {
    let own = layers::ancestry(tx, layers::extras(tx, volume).head?).take_while(|(_, layer)| layer.volume == volume);
    own.last().filter(|(_, layer)| layer.parent.is_some())
}

/// The only child of an unnamed frozen layer.
pub(super) fn merge_source(tx: &Tx, id: LayerId, layer: &Layer) -> Option<LayerId> {
    let children = layers::children(tx, id, 2);
    let is_only = children.len() == 1 || planted!("merge_ignores_second_child");
    let is_only = is_only && files::pinned_size(tx, id).is_none();
    let child = children.first().copied().filter(|child| !super::arrivals::is_arriving(tx, *child));
    // Only a flatten copies between an encrypted clone and its plain origin.
    let child = child.filter(|child| layers::layer(tx, *child).is_ok_and(|child| child.marker == layer.marker));
    child.filter(|_| is_only && layer.snapshot.is_none() && layer.state == LayerState::Frozen)
}

/// True when `client` runs the job that writes into this frozen layer.
pub(super) fn may_rewrite(tx: &Tx, sessions: &Sessions, client: ClientId, id: LayerId, layer: &Layer) -> bool {
    if stripes::sealed(tx, layer.data).is_some() {
        return false;
    }
    jobs::running_jobs(tx, sessions).filter(|job| job.info.owner == Some(client)).any(|job| match job.info.kind {
        JobKind::Merge { layer: target, .. } => target == id && may_merge(tx, sessions, job.info.id, id, layer),
        JobKind::Flatten { volume } => clone_root(tx, volume).is_some_and(|(root, _)| root == id),
        JobKind::Seal { .. }
        | JobKind::Repair { .. }
        | JobKind::Compact { .. }
        | JobKind::Index
        | JobKind::Reconcile { .. } => false,
    })
}

/// Refuses unless the last lease of `data` had this epoch and came back cleanly.
pub(crate) fn check_released(tx: &Tx, sessions: &Sessions, data: VolumeId, epoch: Epoch) -> Result<(), MdsError> {
    let lease = layers::data_inode(tx, sessions, data).lease;
    if lease.epoch == epoch && lease.is_free() && !lease.unclean { Ok(()) } else { Err(changed()) }
}
