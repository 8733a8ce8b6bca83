//! Changes to the tree that copy no data: renaming and deleting snapshots, rollback, and layered volumes.

use crate::command::Answer;
use crate::handlers::LayerHandler;
use crate::layers::{self, cut, files};
use crate::safeguards;
use crate::storage::keys;
use crate::storage::record::Inode;
use crate::storage::versioned::Layer;
use crate::tx::Tx;
use crate::volume::locks;
use cairn_stdx::planted;
use cairn_types::{ClientId, InodeId, LayerId, VolumeId};
pub(crate) use cairn_wire::mds::layers::check_snapshot_name as check_name_syntax;
use cairn_wire::mds::layers::{CHAIN_DEPTH_MAX, LAYERED_SIZE_MAX, LayerState};
use cairn_wire::mds::{MdsError, MdsReply, Severity};

impl LayerHandler<'_> {
    pub(super) fn snapshot_rename(&mut self, id: LayerId, name: String) -> Answer {
        let mut layer = snapshot(self.tx, id)?;
        if let Some(label) = layer.snapshot.as_mut().filter(|label| label.name != name) {
            check_snapshot_name(self.tx, layer.volume, &name)?;
            label.name = name;
            self.set_layer(id, Some(&layer));
        }
        Ok(MdsReply::Done)
    }

    pub(super) fn snapshot_delete(&mut self, id: LayerId) -> Answer {
        let layer = snapshot(self.tx, id)?;
        if safeguards::is_protected(self.tx, &self.sessions, layer.volume, id) {
            return Err(MdsError::Refused(safeguards::protected_text(&layers::layer_name(self.tx, &layer))));
        }
        self.tx.event(
            Severity::Info,
            "MDS-6002",
            format!("snapshot {} was deleted", layers::layer_name(self.tx, &layer)),
        );
        self.set_layer(id, Some(&Layer { snapshot: None, ..layer }));
        self.reconsider(Some(id), true);
        Ok(MdsReply::Done)
    }

    pub(super) fn rollback(&mut self, id: LayerId) -> Answer {
        let snapshot = frozen_snapshot(self.tx, id)?;
        self.check_head_may_go(snapshot.volume)?;
        self.replace_head(snapshot.volume, id);
        self.tx.event(Severity::Info, "MDS-6003", format!("rolled back to {}", layers::layer_name(self.tx, &snapshot)));
        Ok(MdsReply::Done)
    }

    pub(super) fn check_head_may_go(&mut self, volume: VolumeId) -> Result<(), MdsError> {
        safeguards::refuse_if_trashed(self.tx, volume)?;
        if locks::is_mirrored(self.tx, &self.sessions, volume) {
            let volume = safeguards::label(self.tx, volume);
            return Err(MdsError::Refused(format!("{volume} is mirrored; clone the snapshot, or end the mirror")));
        }
        self.refuse_if_in_use(volume)?;
        match cut::closing_layer(self.tx, volume) {
            // Only a holder of the head can finish it.
            Some(_) => Err(MdsError::Refused(format!(
                "a snapshot of {} is still being created; try again",
                safeguards::label(self.tx, volume)
            ))),
            None => Ok(()),
        }
    }

    /// Drops the head of a volume and gives it an empty one over `parent`.
    pub(super) fn replace_head(&mut self, volume: VolumeId, parent: LayerId) {
        let old = layers::extras(self.tx, volume).head;
        self.new_head(volume, parent);
        crate::volume::continuity::raise(self.tx, volume);
        if let Some(old) = old {
            let below = self.drop_layer(old);
            self.reconsider(below, true);
        }
    }

    /// Removes a layer without children and returns its parent.
    pub(crate) fn drop_layer(&mut self, id: LayerId) -> Option<LayerId> {
        let layer = layers::layer(self.tx, id).expect("found by the caller");
        self.set_layer(id, None);
        self.jobs().end_with_subject(layer.job);
        self.stripes().free_replaced(layer.data);
        layer.parent
    }

    /// Examines a layer that may have lost its last use: without a name it is dropped when it has no child, and merged
    /// when it has one. `may_freeze` allows the job to freeze the head of a volume in use.
    pub(crate) fn reconsider(&mut self, mut next: Option<LayerId>, may_freeze: bool) {
        while let Some((id, layer)) = next.and_then(|id| Some((id, layers::layer(self.tx, id).ok()?))) {
            let is_kept = layer.snapshot.is_some() || files::pinned_size(self.tx, id).is_some();
            if is_kept || matches!(layer.state, LayerState::Head | LayerState::Receiving) {
                return;
            }
            match layers::children(self.tx, id, 2)[..] {
                [] => next = self.drop_layer(id),
                [child] => return self.queue_merge(id, child, may_freeze),
                [child, ..] if planted!("merge_ignores_second_child") => {
                    return self.queue_merge(id, child, may_freeze);
                }
                _ => return,
            }
        }
    }

    /// Deletes a volume that has layers. Those that clones still need stay, without a name.
    pub(crate) fn delete_layered(&mut self, volume: VolumeId, mut inode: Inode, head: LayerId) -> Answer {
        let count = layers::layers_of(self.tx, volume).filter(|(_, layer)| layer.snapshot.is_some()).count();
        if count > 0 {
            let name = String::from_utf8_lossy(&inode.text);
            return Err(MdsError::Refused(format!(
                "volume `{name}` has {count} snapshot(s); delete them first, or give --snapshots"
            )));
        }
        self.tx.delete(&keys::bytes(keys::NAME, &inode.text));
        self.change_extras(volume, |extras| *extras = Default::default());
        crate::volume::continuity::forget(self.tx, volume);
        self.jobs().end_with_volume(volume);
        self.tx.globals.volumes -= 1;
        inode.text.clear();
        self.tx.put_inode(InodeId(volume.0), &inode);
        if layers::role(self.tx, volume).is_none() {
            self.free_data(volume);
        }
        let below = self.drop_layer(head);
        self.reconsider(below, true);
        Ok(MdsReply::Done)
    }

    /// Resizes the head of a volume. To shrink it the caller holds it and has discarded what lies past the new end.
    pub(crate) fn resize_head(&mut self, client: ClientId, volume: VolumeId, size: u64) -> Result<(), MdsError> {
        let (id, mut head) = layers::head(self.tx, volume).expect("found by the caller");
        if size > LAYERED_SIZE_MAX {
            return Err(MdsError::Refused("a volume with snapshots, or a clone, has at most 1 PiB".into()));
        }
        if size < head.size && layers::data_inode(self.tx, &self.sessions, head.data).lease.exclusive != Some(client) {
            let volume = safeguards::label(self.tx, volume);
            return Err(MdsError::Refused(format!("{volume} has layers: shrink it with `cairn volume resize`")));
        }
        head.size = size;
        head.span = head.span.max(size);
        self.set_layer(id, Some(&head));
        self.notify_holders(volume);
        Ok(())
    }
}

/// Refuses a name that is malformed or taken.
pub(super) fn check_snapshot_name(tx: &Tx, volume: VolumeId, name: &str) -> Result<(), MdsError> {
    check_name_syntax(name)?;
    let is_reserved = cut::cut_member(tx, volume).is_some_and(|(_, member)| member.name.as_deref() == Some(name));
    if is_reserved || tx.kv().contains(&keys::snapshot(volume, name)) {
        return Err(MdsError::Exists(format!("snapshot `{}`", super::query::full_name(tx, volume, name))));
    }
    Ok(())
}

/// Refuses another layer over `parent` when the chain is too long.
pub(crate) fn check_depth(tx: &Tx, parent: Option<LayerId>) -> Result<(), MdsError> {
    match parent.map_or(0, |parent| layers::ancestry(tx, parent).count()) {
        CHAIN_DEPTH_MAX.. => Err(MdsError::Refused(format!(
            "a chain has at most {CHAIN_DEPTH_MAX} layers; delete snapshots or flatten the volume first"
        ))),
        _ => Ok(()),
    }
}

fn snapshot(tx: &Tx, id: LayerId) -> Result<Layer, MdsError> {
    let layer = layers::layer(tx, id).ok().filter(|layer| layer.snapshot.is_some());
    layer.ok_or_else(|| MdsError::NotFound("the snapshot".into()))
}

/// A snapshot that new layers may be built on.
pub(crate) fn frozen_snapshot(tx: &Tx, id: LayerId) -> Result<Layer, MdsError> {
    let layer = snapshot(tx, id)?;
    if !layer.state.is_fixed() {
        return Err(MdsError::Refused(format!("{} is still being created; try again", layers::layer_name(tx, &layer))));
    }
    check_depth(tx, Some(id))?;
    Ok(layer)
}
