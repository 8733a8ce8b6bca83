//! Layers: the trees behind snapshots and clones. Design: `docs/design/layers.md`.
//!
//! The blocks of a layer are stored in a *data volume*: an inode of kind volume without a name. The exception is the
//! root of a volume that began as a plain one, which stays in the volume's own inode. This file keeps a layer's record
//! and its indexes in step; the others implement the requests.

pub(crate) mod arrivals;
pub(crate) mod check;
pub(crate) mod cut;
pub(crate) mod files;
pub(crate) mod lease;
mod live_merge;
pub(crate) mod long_chains;
pub(crate) mod merge;
pub(crate) mod query;
mod receive;
pub(crate) mod snapshots;
pub(crate) mod tails;

pub(crate) use files::{capacity_for, whole_blocks};
pub(crate) use merge::changed;

use crate::command::Answer;
use crate::handlers::LayerHandler;
use crate::nodes::sessions::Sessions;
use crate::storage::keys;
use crate::storage::record::{Inode, Policy};
use crate::storage::versioned::{DataRole, Layer, VolumeExtras};
use crate::tx::Tx;
use crate::volume::{continuity, leases};
use cairn_types::{ClientId, InodeId, LayerId, VolumeId};
use cairn_wire::mds::layers::{LayerReply, LayerRequest, LayerState};
use cairn_wire::mds::services::Change;
use cairn_wire::mds::{InodeKind, MdsError, MdsReply};

fn reply(reply: LayerReply) -> Answer {
    Ok(MdsReply::Layer(reply))
}

impl Inode {
    /// True for the data volume of a layer, which users never see.
    pub(crate) fn is_hidden(&self) -> bool {
        self.kind == InodeKind::Volume && self.text.is_empty()
    }
}

impl Layer {
    /// An empty layer over this one, which has the id `parent`.
    pub(crate) fn child(&self, parent: LayerId, data: VolumeId, volume: VolumeId) -> Self {
        Self { data, volume, parent: Some(parent), state: LayerState::Head, snapshot: None, job: None, ..*self }
    }
}

impl LayerHandler<'_> {
    pub(crate) fn layer_call(&mut self, client: ClientId, request: LayerRequest) -> Answer {
        use LayerRequest::*;
        match request {
            Acquire { data, mode } => {
                self.layer_acquire(client, data, mode).inspect(|_| self.volumes().may_write(data, mode))
            }
            AcquireQuietly { data, mode } => self.layer_acquire(client, data, mode),
            BeginWrites { volume, resumes } => {
                continuity::begin_writes(self.tx, &self.sessions, client, volume, resumes)
            }
            CutBegin { members, marker } => self.cut_begin(client, members, marker),
            CutPoll { cut } => self.cut_poll(cut),
            CutReady { volume, next, epoch } => self.cut_ready(client, volume, next, epoch),
            CutPrepared { volume, next } => self.cut_prepared(volume, next),
            CutAbort { cut, reason } => self.cut_abort(cut, &reason),
            CutEnd { cut } => self.cut_end(cut),
            SnapshotRename { layer, name } => self.snapshot_rename(layer, name),
            SnapshotDelete { layer } => self.snapshot_delete(layer),
            Rollback { layer } => self.rollback(layer),
            Flatten { volume } => reply(LayerReply::Jobs(self.flatten(volume)?)),
            MergeCommit { job, child, epoch } => self.merge_commit(client, job, child, epoch),
            Detach { job, layer, epoch } => self.detach(client, job, layer, epoch),
            ReceiveBegin { base, size, marker } => self.receive_begin(client, base, size, marker),
            ReceiveCommit { layer, size, label, volume_name, head } => {
                self.receive_commit(client, layer, size, label, volume_name, head)
            }
            AllocateReserved { data, epoch, index } => {
                self.volumes().chunk_allocate(client, data, epoch, &[index], true)
            }
            Reclaim { volume } => merge::reclaim(self, volume),
            LiveMergeCommit { volume, head: (head, head_epoch), parent: (parent, parent_epoch) } => {
                live_merge::commit(self, client, volume, head, head_epoch, parent, parent_epoch)
            }
            File(request) => self.file_layer_call(client, request),
            Arrival(request) => self.arrival_call(client, request),
            ReceiveAbort { layer } => self.receive_abort(client, layer),
            Chain(_)
            | Children { .. }
            | Map { .. }
            | SnapshotGet { .. }
            | SnapshotList { .. }
            | Continuity { .. }
            | LongChains
            | LiveMergeGet { .. } => query::layer_query(self.tx, &self.sessions, &self.fleet, &request),
        }
    }

    /// Writes nothing when nothing changes, so that it is safe below level 3.
    pub(crate) fn change_extras(&mut self, volume: VolumeId, change: impl FnOnce(&mut VolumeExtras)) {
        let key = keys::one(keys::EXTRAS, volume.0);
        let old = extras(self.tx, volume);
        let mut new = old.clone();
        change(&mut new);
        if old.head.is_some() && new.head.is_none() {
            long_chains::forget(self.tx, volume);
        }
        match new {
            _ if new == old => {}
            _ if new == VolumeExtras::default() => self.tx.delete(&key),
            _ => self.tx.put_row(&key, &new),
        }
    }

    /// Replaces the record of a layer, or removes it, and updates every index.
    pub(crate) fn set_layer(&mut self, id: LayerId, new: Option<&Layer>) {
        let entries = |layer: &Layer| {
            let mut entries = vec![keys::two(keys::VOLUME_LAYER, layer.volume.0, id.0).to_vec()];
            entries.extend(layer.parent.map(|parent| keys::two(keys::CHILD, parent.0, id.0).to_vec()));
            entries.extend(layer.snapshot.as_ref().map(|label| keys::snapshot(layer.volume, &label.name)));
            entries
        };
        let old = self::layer(self.tx, id).ok();
        let before = old.as_ref().map_or(Vec::new(), entries);
        let after = new.map_or(Vec::new(), entries);
        before.iter().filter(|key| !after.contains(key)).for_each(|key| self.tx.delete(key));
        after.iter().filter(|key| !before.contains(key)).for_each(|key| self.tx.put_row(key, &id));
        for layer in old.iter().chain(new) {
            self.tx.note(Change::Volume(layer.volume));
            if layer.snapshot.is_some() {
                self.tx.note(Change::Snapshots(layer.volume));
            }
        }
        if let Some(head) = new.filter(|layer| old.is_none() && layer.state == LayerState::Head) {
            long_chains::note_new_head(self.tx, head);
        }
        let is_arriving = |layer: &Layer| layer.state.cursor().is_some();
        if old.as_ref().is_some_and(is_arriving) && !new.is_some_and(is_arriving) {
            self.tx.delete(&arrivals::key(id));
        }
        let old_data = old.map(|layer| layer.data);
        let new_data = new.map(|layer| layer.data);
        if old_data != new_data {
            if let Some(data) = old_data {
                self.tx.delete(&keys::one(keys::DATA_ROLE, data.0));
            }
            let role = DataRole::Layer(id);
            if let Some(data) = new_data {
                self.tx.put_row(&keys::one(keys::DATA_ROLE, data.0), &role);
            }
        }
        match new {
            Some(layer) => self.tx.put_row(&keys::one(keys::LAYER, id.0), layer),
            None => self.tx.delete(&keys::one(keys::LAYER, id.0)),
        }
    }

    /// A number that no inode, layer or cut has had.
    pub(crate) fn fresh_id(&mut self) -> u64 {
        self.tx.globals.next_inode += 1;
        self.tx.changed();
        self.tx.globals.next_inode - 1
    }

    pub(crate) fn create_data(&mut self, policy: Policy) -> VolumeId {
        let id = self.fresh_id();
        self.tx.put_inode(InodeId(id), &Inode::new(InodeKind::Volume, 0o600, 0, 0, policy, self.tx.globals.wall_ns));
        VolumeId(id)
    }

    /// Frees a data volume as soon as nobody holds its lease.
    pub(crate) fn free_data(&mut self, data: VolumeId) {
        let mut inode = self.tx.inode(InodeId(data.0)).expect("a layer has its data volume");
        if inode.is_hidden() {
            self.stripes().retire_groups(data);
            inode.nlink = 0;
            self.tx.put_inode(InodeId(data.0), &inode);
            self.namespace().free_if_orphan(InodeId(data.0), inode);
        }
    }

    /// Gives a volume a new, empty head over a layer, and that layer's size. The caller disposes of the old head.
    pub(crate) fn new_head(&mut self, volume: VolumeId, parent: LayerId) {
        let mut inode = self.tx.inode(InodeId(volume.0)).expect("found by the caller");
        let data = self.create_data(inode.policy);
        let mut head = layer(self.tx, parent).expect("found by the caller").child(parent, data, volume);
        match inode.kind {
            InodeKind::File => head.size = head.span,
            _ => inode.size = head.size,
        }
        self.tx.put_inode(InodeId(volume.0), &inode);
        self.set_layer(LayerId(data.0), Some(&head));
        self.change_extras(volume, |extras| extras.head = Some(LayerId(data.0)));
    }

    /// Gives a new volume an encrypted head over a plain snapshot.
    pub(crate) fn new_encrypted_head(
        &mut self,
        volume: VolumeId,
        parent: LayerId,
        marker: cairn_wire::mds::layers::Marker,
    ) {
        self.new_head(volume, parent);
        let (id, head) = head(self.tx, volume).expect("made above");
        self.set_layer(id, Some(&Layer { marker, ..head }));
    }

    /// Gives a new volume a head without a parent. The head has a data volume of its own, so no merge makes the volume
    /// plain, and the marker stays.
    pub(crate) fn new_root(&mut self, volume: VolumeId, inode: &Inode, marker: cairn_wire::mds::layers::Marker) {
        let data = self.create_data(inode.policy);
        let state = LayerState::Head;
        let size = inode.size;
        let head = Layer { data, volume, marker, parent: None, state, size, span: size, snapshot: None, job: None };
        self.set_layer(LayerId(data.0), Some(&head));
        self.change_extras(volume, |extras| extras.head = Some(LayerId(data.0)));
    }

    /// Ends the cuts, receives and claims of arrivals of sessions that are gone.
    pub(crate) fn clear_abandoned(&mut self) {
        self.clear_abandoned_cuts();
        self.clear_abandoned_receives();
        self.clear_abandoned_arrivals();
    }
}

pub(crate) fn layer(tx: &Tx, id: LayerId) -> Result<Layer, MdsError> {
    tx.row(&keys::one(keys::LAYER, id.0)).ok_or_else(|| MdsError::NotFound(id.to_string()))
}

/// A layer and its ancestors. The chain ends early where a recovery could not find a parent.
pub(crate) fn ancestry(tx: &Tx, id: LayerId) -> impl Iterator<Item = (LayerId, Layer)> {
    let load = move |id: LayerId| Some((id, self::layer(tx, id).ok()?));
    std::iter::successors(load(id), move |(_, layer)| load(layer.parent?))
}

pub(crate) fn children(tx: &Tx, id: LayerId, limit: usize) -> Vec<LayerId> {
    tx.index_of(keys::CHILD, id.0, 0, limit).into_iter().map(LayerId).collect()
}

pub(crate) fn layers_of(tx: &Tx, volume: VolumeId) -> impl Iterator<Item = (LayerId, Layer)> {
    let ids = tx.index_of(keys::VOLUME_LAYER, volume.0, 0, usize::MAX).into_iter().map(LayerId);
    ids.map(move |id| (id, layer(tx, id).expect("the index names layers that exist")))
}

pub(crate) fn role(tx: &Tx, data: VolumeId) -> Option<DataRole> {
    tx.row(&keys::one(keys::DATA_ROLE, data.0))
}

pub(crate) fn extras(tx: &Tx, volume: VolumeId) -> VolumeExtras {
    tx.row(&keys::one(keys::EXTRAS, volume.0)).unwrap_or_default()
}

pub(crate) fn head(tx: &Tx, volume: VolumeId) -> Option<(LayerId, Layer)> {
    let id = extras(tx, volume).head?;
    Some((id, layer(tx, id).expect("the head of a volume exists")))
}

/// The data volume whose lease is the lease of a block volume.
pub(crate) fn head_data(tx: &Tx, volume: VolumeId) -> VolumeId {
    self::head(tx, volume).map_or(volume, |(_, head)| head.data)
}

/// The inode of a data volume that is in use, without the holders whose leases have expired.
pub(crate) fn data_inode(tx: &Tx, sessions: &Sessions, data: VolumeId) -> Inode {
    let mut inode = tx.inode(InodeId(data.0)).expect("a layer has its data volume");
    leases::drop_expired_holders(sessions, &mut inode.lease);
    inode
}

/// `VOLUME@NAME` for a snapshot, otherwise the name of the layer's volume.
pub(crate) fn layer_name(tx: &Tx, layer: &Layer) -> String {
    let volume = files::owner_name(tx, layer.volume);
    layer.snapshot.as_ref().map_or(volume.clone(), |label| format!("{volume}@{}", label.name))
}

/// The name under which users know a volume, also when it is the data volume of a layer.
pub(crate) fn shown_name(tx: &Tx, volume: VolumeId, inode: &Inode) -> String {
    match role(tx, volume) {
        Some(DataRole::Layer(id)) => self::layer(tx, id).map_or(id.to_string(), |layer| layer_name(tx, &layer)),
        Some(DataRole::Shard(data, _)) => match tx.inode(InodeId(data.0)) {
            Ok(inode) => shown_name(tx, data, &inode),
            Err(_) => data.to_string(),
        },
        _ if cairn_wire::mds::archive::is_archive(volume) => crate::archive::NAME.to_owned(),
        _ if inode.is_hidden() => volume.to_string(),
        _ => String::from_utf8_lossy(&inode.text).into_owned(),
    }
}
