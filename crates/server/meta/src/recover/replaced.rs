//! What is on no chunk server because merges and seals have replaced it since the old state. That is no loss, so the
//! operator is not asked. Rules: `docs/design/layers.md`, "Recovery".

use super::layers::Layers;
use super::{Problem, Recovery};
use crate::directory_snapshots::original_of;
use crate::layers;
use crate::storage::versioned::Layer;
use cairn_stdx::planted;
use cairn_types::{InodeId, LayerId, VolumeId};
use cairn_wire::mds::layers::LayerState;
use std::collections::BTreeSet;

fn heads(layers: &Layers) -> impl Iterator<Item = (&LayerId, &Layer)> {
    layers.iter().filter(|(_, layer)| layer.state == LayerState::Head)
}

impl Recovery<'_> {
    /// The volumes and files of the old state that merges have made plain again. `found` has the layers with headers.
    pub(super) fn plain_again(&self, old: &Layers, found: &Layers) -> BTreeSet<VolumeId> {
        let layered: BTreeSet<VolumeId> = found.values().flat_map(|layer| [layer.volume, layer.data]).collect();
        let has_data = |data: VolumeId| self.with_data.contains(&data) || self.vanished.data.contains(&data);
        let upper = old.values().filter(|layer| layer.data != layer.volume);
        let written: BTreeSet<VolumeId> =
            upper.filter(|layer| has_data(layer.data)).map(|layer| layer.volume).collect();
        let is_merged = |volume: &VolumeId| {
            if !self.vanished.headers.contains(volume) || layered.contains(volume) || !self.is_fully_seen(*volume) {
                return false;
            }
            if self.chunks_of(*volume) == 0 {
                return !has_data(*volume) && !written.contains(volume);
            }
            // Only a merge opens a frozen layer. Without one, the header is the only sign that layers are missing.
            !written.contains(volume) || self.was_reopened(*volume)
        };
        heads(old).map(|(_, head)| head.volume).filter(is_merged).collect()
    }

    /// Withdraws the reported loss of the header of a volume that is plain again, and of a first layer that was
    /// rewritten.
    pub(super) fn withdraw_loss_of_first_layers(&mut self, plain: &BTreeSet<VolumeId>) {
        let is_rewritten = |(volume, top): (&VolumeId, &LayerId)| {
            let has_root = layers::ancestry(&self.meta.tx, *top).any(|(_, layer)| layer.parent.is_none());
            (has_root && layers::role(&self.meta.tx, *volume).is_none()).then_some(*volume)
        };
        let mut excused: BTreeSet<VolumeId> = self.heads.iter().filter_map(is_rewritten).collect();
        excused.extend(plain.iter().filter(|volume| self.gone.get(volume) == Some(&1)));
        self.withdraw_loss(&excused);
    }

    /// A head whose chunks are all gone has left no layer, and its volume would read older data or zeros.
    pub(super) fn note_lost_heads(&mut self, old: &Layers, plain: &BTreeSet<VolumeId>) {
        for (id, head) in heads(old).filter(|(_, head)| head.data != head.volume && !plain.contains(&head.volume)) {
            let Some(chunks) = self.lost_chunks(head) else { continue };
            // Nobody writes to the file of a snapshot, so each of its layers reads the same.
            let is_saved = original_of(&self.meta.tx, InodeId(head.volume.0)).is_some();
            if self.heads.get(&head.volume).is_none_or(|top| top < id && !is_saved) {
                *self.gone.entry(head.volume).or_default() += chunks;
                if self.had_data(head) && self.heads.contains_key(&head.volume) {
                    self.reverted.insert(head.volume);
                }
            }
        }
    }

    /// Whether a head had data in the old state. What was written later is in none of its snapshots.
    fn had_data(&self, head: &Layer) -> bool {
        let had_more_than_header = self.meta.tx.inode(InodeId(head.data.0)).is_ok_and(|old| old.chunks > 1);
        (had_more_than_header && self.with_data.contains(&head.data)) || self.vanished.data.contains(&head.data)
    }

    /// The chunks that an old layer has lost. When a file is removed, a merge can give its head to its last clone.
    pub(super) fn lost_chunks(&self, layer: &Layer) -> Option<u64> {
        let has_new_owner = self.headers.get(&layer.data).is_some_and(|header| header.volume != layer.volume);
        if has_new_owner && layer.state == LayerState::Head && self.is_file(layer.volume) {
            return Some(self.chunks_of(layer.data));
        }
        self.gone.get(&layer.data).copied()
    }

    /// Lists the snapshots that have no layer any more. One below a head cannot vanish unnoticed: its child names it
    /// until a merge has replaced both.
    pub(super) fn sort_missing_snapshots(&mut self, old: &Layers) {
        let mut merged = BTreeSet::new();
        for (id, head) in heads(old) {
            let has_name = self.inodes.get(&InodeId(head.volume.0)).is_some_and(|inode| !inode.is_hidden());
            if has_name && !self.report.incomplete.contains(&head.volume) && !planted!("recovery_misses_merges") {
                merged.extend(std::iter::successors(Some(*id), |id| old.get(id)?.parent).take(old.len()));
            }
        }
        for (id, layer) in old.iter().filter(|(_, layer)| layer.snapshot.is_some()) {
            if layers::layer(&self.meta.tx, *id).is_ok() {
                continue;
            }
            let name = layers::layer_name(&self.meta.tx, layer);
            let holds_its_child = layers::role(&self.meta.tx, layer.data).is_some();
            if merged.contains(id) || holds_its_child {
                self.report.deleted_snapshots.push(name);
            } else {
                self.report.gone.push((layer.data, name, self.gone.get(&layer.data).copied().unwrap_or(0)));
            }
        }
    }

    /// Nothing reads a data volume without a use. If a volume or a snapshot lacks it, that is reported by its name.
    pub(super) fn withdraw_loss_of_unused_data(&mut self) {
        let unused = self.inodes.iter().filter(|(_, inode)| inode.is_hidden() && inode.nlink == 0);
        self.withdraw_loss(&unused.map(|(id, _)| VolumeId(id.0)).collect());
    }

    pub(super) fn withdraw_loss(&mut self, volumes: &BTreeSet<VolumeId>) {
        self.gone.retain(|volume, _| !volumes.contains(volume));
        let is_excused =
            |problem: &Problem| matches!(problem, Problem::GoneSinceBackup { volume, .. } if volumes.contains(volume));
        self.report.problems.retain(|problem| !is_excused(problem));
    }
}
