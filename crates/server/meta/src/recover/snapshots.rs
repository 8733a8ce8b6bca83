//! The files in snapshots of directories. Rules: `docs/design/directory-snapshots.md`, "Recovery".

use super::Recovery;
use super::layers::Layers;
use crate::directory_snapshots::{borrowers, original_of, preserve_in, save_inode, stop_borrowing};
use crate::storage::versioned::Layer;
use crate::{layers, packs};
use cairn_stdx::planted;
use cairn_types::{InodeId, LayerId, VolumeId};
use cairn_wire::mds::layers::LayerState;
use std::collections::{BTreeMap, BTreeSet};

impl Recovery<'_> {
    /// Has the snapshots borrow each file that has lost content, while its old inode and layers still show that it had
    /// some. If they saved it later, they would take it for a file of holes.
    pub(super) fn borrow_changed_files(&mut self, old: &Layers) {
        if planted!("recovered_snapshot_reads_holes") {
            return;
        }
        let lost = old.values().filter(|layer| self.lost_chunks(layer).is_some());
        let owners = Vec::from_iter(lost.map(|layer| layer.volume));
        for file in self.vanished.data.iter().copied().chain(owners) {
            save_inode(&mut self.meta.tx, InodeId(file.0));
        }
    }

    /// For each file that was cut since the old state, the lowest layer that was frozen since. A borrowed file is cut
    /// before it is written, so that layer has what its snapshots had, unless it was merged.
    pub(super) fn first_cuts(&self, old: &Layers) -> BTreeMap<InodeId, LayerId> {
        let mut cuts = BTreeMap::new();
        let old_heads = old.iter().filter(|(_, layer)| layer.state == LayerState::Head);
        let old_heads: BTreeMap<VolumeId, LayerId> = old_heads.map(|(id, head)| (head.volume, *id)).collect();
        for (file, top) in self.heads.iter().filter(|(file, _)| self.is_file(**file)) {
            let is_new = |(id, layer): &(LayerId, Layer)| layer.volume == *file && Some(id) >= old_heads.get(file);
            let lowest = layers::ancestry(&self.meta.tx, *top).take_while(is_new).last();
            if let Some((id, _)) = lowest.filter(|(_, layer)| layer.state == LayerState::Frozen) {
                cuts.insert(InodeId(file.0), id);
            }
        }
        cuts
    }

    /// Preserves those files again, before merges overwrite the layers.
    pub(super) fn preserve_cut_files(&mut self) {
        for (file, layer) in std::mem::take(&mut self.cuts) {
            save_inode(&mut self.meta.tx, file);
            preserve_in(&mut self.meta.namespace(), file, Some(layer), true);
        }
    }

    /// The files of which nothing or only older content is left, although every known server was given.
    pub(super) fn files_without_content(&self) -> Vec<InodeId> {
        let is_empty = |file: &&VolumeId| {
            let has_content = self.with_data.contains(file) || self.heads.contains_key(file);
            self.is_file(**file) && (!has_content || self.reverted.contains(file)) && self.is_fully_seen(**file)
        };
        self.gone.keys().filter(is_empty).map(|file| InodeId(file.0)).collect()
    }

    /// Those of them that only snapshots had went with their snapshots. They are named, and need no confirmation.
    pub(super) fn withdraw_loss_of_snapshot_files(&mut self, files: &[InodeId]) {
        let is_only_in_snapshots = |file: &&InodeId| {
            let is_removed = self.inodes[file].nlink == 0 && !borrowers(&self.meta.tx, **file, 1).is_empty();
            is_removed || original_of(&self.meta.tx, **file).is_some()
        };
        let excused: BTreeSet<VolumeId> =
            files.iter().filter(is_only_in_snapshots).map(|file| VolumeId::of_inode(*file)).collect();
        if excused.is_empty() {
            return;
        }
        let names = self.names(|_| false);
        self.report.gone_from_snapshots = excused.iter().map(|file| self.shown_path(&names, InodeId(file.0))).collect();
        self.withdraw_loss(&excused);
    }

    /// Makes the reads of these files fail in snapshots, where they would return zeros or older data.
    pub(super) fn fail_in_snapshots(&mut self, files: &[InodeId]) {
        for &file in files {
            let mut copies = borrowers(&self.meta.tx, file, usize::MAX);
            // A removed file is not found any more once its last borrower has left.
            let borrowed = self.meta.tx.inode(file).ok().filter(|_| !copies.is_empty());
            copies.extend(original_of(&self.meta.tx, file).map(|_| file));
            for copy in copies {
                self.report.unreadable_in_snapshots += 1;
                // A record that is gone fails its checksum.
                if packs::pointer(&self.meta.tx, copy).is_none() {
                    stop_borrowing(&mut self.meta.tx, copy);
                    self.break_chain(copy);
                }
            }
            if let Some(inode) = borrowed {
                self.meta.namespace().free_if_orphan(file, inode);
            }
        }
    }

    /// Gives a file a head whose parent does not exist. Such a chain cannot be opened.
    fn break_chain(&mut self, file: InodeId) {
        let volume = VolumeId::of_inode(file);
        if layers::head(&self.meta.tx, volume).is_none() {
            let policy = self.meta.tx.inode(file).expect("a snapshot keeps its saved inodes").policy;
            self.meta.layers().new_file_root(volume, policy, crate::stripes::own_family(volume));
        }
        let (id, head) = layers::head(&self.meta.tx, volume).expect("it was just made");
        let parent = Some(LayerId(self.meta.layers().fresh_id()));
        self.meta.layers().set_layer(id, Some(&Layer { parent, ..head }));
    }
}
