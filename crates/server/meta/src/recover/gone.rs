//! Chunks of the old state that no given server has. They were deleted since, or moved to an unknown server. The two
//! cases look the same, so the report names their files for the operator to confirm.

use super::{EPOCH_MARGIN, Place, Problem, Recovery};
use crate::directory_snapshots;
use crate::layers;
use crate::state::decode_record;
use crate::storage::keys;
use crate::storage::record::{Chunk, Dentry};
use crate::storage::versioned::DataRole;
use cairn_types::{InodeId, VolumeId};
use cairn_wire::mds::InodeKind;
use cairn_wire::mds::layers::{LAYER_HEADER_OFFSET, LayerState};
use cairn_wire::mds::small_files::is_pack;
use std::collections::{BTreeMap, BTreeSet};

/// Directory and name of an inode.
type Names = BTreeMap<InodeId, (InodeId, Vec<u8>)>;

/// The volumes that have lost chunks, including chunks that no server had reported yet.
#[derive(Default)]
pub(super) struct Vanished {
    pub data: BTreeSet<VolumeId>,
    pub headers: BTreeSet<VolumeId>,
}

impl Recovery<'_> {
    pub(super) fn note_gone(&mut self, place: Place, chunk: &Chunk) {
        let (volume, index) = place;
        self.past.add_unseen(chunk.id);
        let inode = self.inodes.get(&InodeId(volume.0));
        let is_header = inode.is_some_and(|inode| index == LAYER_HEADER_OFFSET >> inode.policy.chunk_shift);
        if is_header {
            self.vanished.headers.insert(volume);
        } else {
            self.vanished.data.insert(volume);
        }
        // No server may have reported it yet, but a file points only to what is durable.
        let was_written = chunk.used || is_pack(volume) || (is_header && self.had_header(volume));
        if !was_written {
            return;
        }
        self.report.problems.push(Problem::GoneSinceBackup { volume, index, chunk: chunk.id });
        // Chunks are allocated ahead of writes, so one past the end had no data.
        let is_inside = inode.is_some_and(|inode| index.saturating_mul(inode.policy.chunk_size()) < inode.size);
        if is_inside || layers::role(&self.meta.tx, volume).is_some() {
            *self.gone.entry(volume).or_default() += 1;
        }
    }

    /// False while the first holder of a layer may have been about to write its header. A cut writes both beforehand.
    fn had_header(&self, data: VolumeId) -> bool {
        let tx = &self.meta.tx;
        let Some(DataRole::Layer(id)) = layers::role(tx, data) else { return false };
        let Ok(layer) = layers::layer(tx, id) else { return false };
        let parent = layer.parent.and_then(|parent| layers::layer(tx, parent).ok());
        let is_cut = layer.state != LayerState::Head || parent.is_some_and(|parent| parent.volume == layer.volume);
        is_cut || tx.inode(InodeId(data.0)).is_ok_and(|inode| !inode.lease.unclean)
    }

    /// A file that had data and has none is gone, whether or not a server had reported its chunks.
    pub(super) fn note_emptied_files(&mut self) {
        for &file in self.vanished.data.difference(&self.with_data) {
            let had_data = self.inodes.get(&InodeId(file.0)).is_some_and(|inode| inode.size.min(inode.allocated) > 0);
            let is_plain = self.is_file(file) && crate::packs::pointer(&self.meta.tx, InodeId(file.0)).is_none();
            if had_data && is_plain && !self.is_of_layer(file) {
                self.gone.entry(file).or_insert(1);
            }
        }
    }

    /// True when the chunk servers know a later writer of a data volume than the old state does.
    pub(super) fn was_reopened(&self, data: VolumeId) -> bool {
        let both = self.meta.tx.inode(InodeId(data.0)).ok().zip(self.inodes.get(&InodeId(data.0)));
        both.is_some_and(|(old, new)| new.lease.epoch.0 > old.lease.epoch.0 + EPOCH_MARGIN)
    }

    /// Reports the files and block volumes that have lost chunks. Unlinked ones are deleted anyway.
    pub(super) fn report_gone(&mut self) {
        if self.gone.is_empty() {
            return;
        }
        let names = self.names(|file| self.gone.contains_key(&VolumeId(file.0)));
        for (volume, chunks) in std::mem::take(&mut self.gone) {
            let id = InodeId(volume.0);
            let is_borrowed = directory_snapshots::has_borrowers(&self.meta.tx, id);
            let inode = self.inodes.get(&id).filter(|inode| inode.nlink > 0 || is_borrowed);
            let name = inode.map(|inode| match inode.kind {
                InodeKind::Volume => layers::shown_name(&self.meta.tx, volume, inode),
                _ => self.shown_path(&names, id),
            });
            self.report.gone.extend(name.map(|name| (volume, name, chunks)));
        }
    }

    pub(super) fn report_lost_packs(&mut self) {
        let pack = |problem: &Problem| match *problem {
            Problem::Lost { volume, .. } | Problem::Outdated { volume, .. } | Problem::Waits { volume, .. } => {
                Some(volume)
            }
            Problem::LayerLost { volume, .. } | Problem::GroupsLost { volume, .. } => Some(volume),
            _ => None,
        };
        let packs = self.report.problems.iter().filter_map(pack).filter(|volume| is_pack(*volume));
        let files: BTreeSet<InodeId> = packs.flat_map(|pack| self.members(pack)).collect();
        if !files.is_empty() {
            let names = self.names(|file| files.contains(&file));
            self.report.in_lost_packs = files.iter().map(|file| self.shown_path(&names, *file)).collect();
        }
    }

    pub(super) fn shown_path(&self, names: &Names, file: InodeId) -> String {
        match directory_snapshots::original_of(&self.meta.tx, file) {
            Some((root, original)) => format!("{original} in {}/.snapshots", path(names, root)),
            None if names.contains_key(&file) => path(names, file),
            None if directory_snapshots::has_borrowers(&self.meta.tx, file) => {
                format!("{file}, which was removed and is in a snapshot")
            }
            None => format!("{file}, which is in no directory"),
        }
    }

    /// The names of the wanted files and of all directories.
    pub(super) fn names(&self, is_wanted: impl Fn(InodeId) -> bool) -> Names {
        let mut names = Names::new();
        for (key, value) in self.scan(keys::DENTRY) {
            let entry: Dentry = decode_record(&value);
            if entry.kind == InodeKind::Directory || is_wanted(entry.inode) {
                let name = key[keys::DENTRY_PREFIX..].to_vec();
                names.insert(entry.inode, (InodeId(keys::number(&key, 1)), name));
            }
        }
        names
    }
}

/// The path of a file. Each directory is visited once, because a damaged state may have a cycle.
fn path(names: &Names, file: InodeId) -> String {
    let mut path = String::new();
    let mut at = file;
    for _ in 0..names.len() {
        let Some((parent, name)) = names.get(&at) else { break };
        path = format!("/{}{path}", String::from_utf8_lossy(name));
        at = *parent;
    }
    path
}
