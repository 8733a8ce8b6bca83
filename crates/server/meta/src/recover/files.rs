//! Files with layers: their headers and sizes. Rules: `docs/design/file-layers.md`, "Recovery".

use super::{Claims, EPOCH_MARGIN, Place, Problem, Recovery};
use crate::directory_snapshots::original_of;
use crate::layers::{self, capacity_for, whole_blocks};
use crate::storage::versioned::Layer;
use crate::stripes;
use cairn_types::{InodeId, LayerId, VolumeId};
use cairn_wire::mds::InodeKind;
use cairn_wire::mds::encryption::Encryption;
use cairn_wire::mds::layers::{LAYER_HEADER_OFFSET, LayerState};
use std::collections::{BTreeMap, BTreeSet};

impl Recovery<'_> {
    pub(super) fn is_file(&self, id: VolumeId) -> bool {
        self.inodes.get(&InodeId(id.0)).is_some_and(|inode| inode.kind == InodeKind::File)
    }

    /// Drops the headers that may be a user's data. One in a file counts only if the old state has a layer there, or if
    /// a data volume has its marker, which users cannot learn.
    pub(super) fn drop_forged_headers(&mut self, places: &mut BTreeMap<Place, Claims<'_>>) {
        let mut headers = std::mem::take(&mut self.headers);
        let is_volume =
            |id: VolumeId| self.inodes.get(&InodeId(id.0)).is_none_or(|inode| inode.kind == InodeKind::Volume);
        let markers: BTreeSet<_> =
            headers.iter().filter(|(data, _)| is_volume(**data)).map(|(_, header)| header.marker).collect();
        headers.retain(|data, header| {
            let is_secret = markers.contains(&header.marker) && Encryption::of_marker(&header.marker).is_none();
            let is_root = self.is_file(*data) && (layers::role(&self.meta.tx, *data).is_some() || is_secret);
            if self.is_file(*data) && !is_root && header.parent.is_none() {
                // A cut may have left it. As data it would make the file 64 PiB long.
                let file = &self.inodes[&InodeId(data.0)];
                if file.size <= LAYER_HEADER_OFFSET && header.marker.ends_with(&data.0.to_le_bytes()) {
                    places.remove(&(*data, LAYER_HEADER_OFFSET >> file.policy.chunk_shift));
                }
            }
            (is_volume(*data) || is_root) && (is_volume(header.volume) || self.is_file(header.volume))
        });
        self.headers = headers;
    }

    /// True for a data volume that had no writer in the old state, and that nobody has opened since.
    fn is_untouched(&self, data: VolumeId) -> bool {
        let id = InodeId(data.0);
        let both = self.meta.tx.inode(id).ok().zip(self.inodes.get(&id));
        both.is_some_and(|(old, new)| !old.lease.unclean && new.lease.epoch.0 == old.lease.epoch.0 + EPOCH_MARGIN)
    }

    /// Names the files of the old state that may have been written since. Chunks do not record their exact sizes.
    pub(super) fn report_inexact_files(&mut self) {
        let tx = &self.meta.tx;
        let mut files = BTreeSet::new();
        for problem in &self.report.problems {
            if let Problem::Grown { volume, .. } = *problem {
                files.insert(volume);
            }
        }
        for (id, inode) in &self.inodes {
            let file = VolumeId::of_inode(*id);
            let head = self.heads.get(&file).and_then(|head| layers::layer(tx, *head).ok());
            let data = head.map_or(file, |head| head.data);
            let is_packed = crate::packs::pointer(tx, *id).is_some();
            if inode.nlink > 0 && !is_packed && !self.is_untouched(data) && original_of(tx, *id).is_none() {
                files.insert(file);
            }
        }
        for nameless in &self.report.nameless {
            files.remove(&nameless.volume);
        }
        files.retain(|file| self.is_file(*file));
        if !files.is_empty() {
            let names = self.names(|file| files.contains(&VolumeId::of_inode(file)));
            self.report.inexact_files = files.iter().map(|file| self.shown_path(&names, InodeId(file.0))).collect();
        }
    }

    /// Makes a file, and its head, as large as what was written since the old state.
    pub(super) fn restore_file(&mut self, file: VolumeId, top: LayerId, old: &BTreeMap<LayerId, Layer>) {
        let mut layer = layers::layer(&self.meta.tx, top).expect("just written");
        // A frozen first layer may have data that were truncated later.
        let before = self.grown.remove(&file).unwrap_or(self.inodes[&InodeId(file.0)].size);
        let was_frozen = |id: &LayerId| old.get(id).is_some_and(|layer| layer.state == LayerState::Frozen);
        let newer =
            layers::ancestry(&self.meta.tx, top).take_while(|(id, layer)| !was_frozen(id) && layer.volume == file);
        let ends = newer.map(|(_, layer)| match layer.state {
            LayerState::Frozen if layer.size < layer.span || stripes::sealed(&self.meta.tx, layer.data).is_some() => {
                layer.size
            }
            // It may have markers past the end of the file, which are no growth.
            LayerState::Head if self.is_untouched(layer.data) => 0,
            _ => self.inodes.get(&InodeId(layer.data.0)).map_or(0, |data| data.size),
        });
        // Nobody writes the file of a snapshot. Its head may be a data volume that has the size of the original.
        let is_saved = original_of(&self.meta.tx, InodeId(file.0)).is_some();
        let is_growth = |end: &u64| !is_saved && (*end > whole_blocks(before) || before == 0);
        let now = ends.max().filter(is_growth).unwrap_or(before);
        if now > before && layers::files::layer_owner(&self.meta.tx, file).is_ok() {
            self.report.problems.push(Problem::Grown { volume: file, before, now });
        }
        self.inodes.get_mut(&InodeId(file.0)).expect("it is a file").size = now;
        if now > layer.span && layer.state == LayerState::Head {
            layer.size = capacity_for(now);
            layer.span = capacity_for(now);
            self.meta.layers().set_layer(top, Some(&layer));
        }
    }

    /// An encrypted file whose layers are all gone stays encrypted.
    pub(super) fn keep_encrypted(&mut self, old: &BTreeMap<LayerId, Layer>, alive: &BTreeMap<VolumeId, LayerId>) {
        for head in old.values().filter(|layer| layer.state == LayerState::Head && !alive.contains_key(&layer.volume)) {
            if self.is_file(head.volume) && Encryption::of_marker(&head.marker).is_some() {
                self.meta.layers().new_file_root(head.volume, self.inodes[&InodeId(head.volume.0)].policy, head.marker);
            }
        }
    }
}
