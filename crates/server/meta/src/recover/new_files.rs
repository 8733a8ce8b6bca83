//! Files with layers that the old state does not have. Rules: `docs/design/file-layers.md`, "Recovery".

use super::layers::Layers;
use super::{RecoveredVolume, Recovery};
use crate::layers::files;
use crate::storage::record::Inode;
use crate::storage::versioned::Layer;
use cairn_stdx::planted;
use cairn_types::{InodeId, LayerId, VolumeId};
use cairn_wire::mds::InodeKind;
use cairn_wire::mds::layers::{LayerState, Marker};
use std::collections::BTreeSet;

impl Recovery<'_> {
    /// The markers of the chains that belong to files. A file and a block volume never share a layer.
    pub(super) fn file_markers(&self, layers: &Layers, old: &Layers) -> BTreeSet<Marker> {
        let mut certain = BTreeSet::new();
        let mut likely = BTreeSet::new();
        let mut of_volumes = BTreeSet::new();
        for layer in layers.values().chain(old.values()) {
            let is_shorter = layer.size < layer.span;
            let has_name = self.inodes.get(&InodeId(layer.volume.0)).is_some_and(|owner| !owner.is_hidden());
            if self.is_file(layer.volume) || files::is_file_marker(&self.meta.tx, &layer.marker) {
                certain.insert(layer.marker);
            } else if has_name || layer.snapshot.is_some() || (is_shorter && layer.state == LayerState::Head) {
                of_volumes.insert(layer.marker);
            } else if is_shorter && layer.span.is_multiple_of(files::CAPACITY_STEP) {
                // Before level 6, only its shape tells: a frozen layer of a file ends below the file's capacity.
                likely.insert(layer.marker);
            }
        }
        certain.extend(likely.difference(&of_volumes));
        certain
    }

    /// True for a layer whose owner is a file or becomes one.
    pub(super) fn is_layer_of_file(&self, layer: &Layer, file_markers: &BTreeSet<Marker>) -> bool {
        let wants_volume = self.options.all_block_volumes
            || self.options.block_volumes.contains(&layer.volume)
            || planted!("recovery_takes_files_for_volumes");
        self.is_file(layer.volume) || (file_markers.contains(&layer.marker) && !wants_volume)
    }

    /// Names the unknown files. One whose layers only lie below those of other files was deleted, and gets no name.
    pub(super) fn name_new_files(&mut self, layers: &mut Layers, file_markers: &BTreeSet<Marker>) {
        let parents: BTreeSet<LayerId> = layers.values().filter_map(|layer| layer.parent).collect();
        let leaves = Vec::from_iter(layers.keys().rev().copied().filter(|id| !parents.contains(id)));
        for id in leaves {
            let layer = layers[&id].clone();
            let owner = self.inodes.get(&InodeId(layer.volume.0));
            if owner.is_some_and(|owner| !owner.is_hidden()) || !self.is_layer_of_file(&layer, file_markers) {
                continue;
            }
            let lacks_parent = layer.parent.is_some_and(|parent| !layers.contains_key(&parent));
            let is_leftover = lacks_parent && !self.with_data.contains(&layer.data);
            if is_leftover || owner.is_some_and(|owner| owner.nlink == 0) {
                layers.remove(&id);
                continue;
            }
            let origin = origin_of(layers, &layer);
            self.name_new_file(layer.volume, layer.data, origin.map_or(0, |origin| origin.size));
        }
    }

    /// `size` is what the file has without its own layers.
    fn name_new_file(&mut self, volume: VolumeId, top_data: VolumeId, size: u64) {
        let policy = self.inodes[&InodeId(top_data.0)].policy;
        let name = self.name_file(volume);
        let fresh = Inode::new(InodeKind::File, 0o600, 0, 0, policy, self.options.wall_ns);
        self.inodes.entry(InodeId(volume.0)).or_insert(fresh).kind = InodeKind::File;
        self.grown.insert(volume, size);
        let redundancy = policy.redundancy();
        self.report.nameless.push(RecoveredVolume { volume, name, block_volume: false, redundancy, size, chunks: 0 });
    }
}

/// The frozen layer that tells how long a file was before its head: its own newest, or the one it was cloned from.
fn origin_of<'a>(layers: &'a Layers, top: &'a Layer) -> Option<&'a Layer> {
    let ancestry = std::iter::successors(Some(top), |layer| layers.get(&layer.parent?));
    ancestry.take(layers.len()).find(|layer| layer.size < layer.span)
}
