//! Chunks of the old state of which no server that was given has a copy. They were dropped since, or all their copies
//! went to a server that nobody here knows: both leave no trace. So the operator is asked, by name.

use super::{Place, Problem, Recovery};
use crate::directory_snapshots;
use crate::layers;
use crate::state::decode_record;
use crate::storage::keys;
use crate::storage::record::{Chunk, Dentry};
use cairn_types::{InodeId, VolumeId};
use cairn_wire::mds::InodeKind;
use cairn_wire::mds::small_files::is_pack;
use std::collections::{BTreeMap, BTreeSet};

/// Directory and name of an inode.
type Names = BTreeMap<InodeId, (InodeId, Vec<u8>)>;

impl Recovery<'_> {
    pub(super) fn note_gone(&mut self, (volume, index): Place, chunk: &Chunk) {
        self.past.add_unseen(chunk.id);
        // No server may have reported it yet, but a file points only to what is durable.
        if !chunk.used && !is_pack(volume) {
            return;
        }
        self.report.problems.push(Problem::GoneSinceBackup { volume, index, chunk: chunk.id });
        let inode = self.inodes.get(&InodeId(volume.0));
        // Chunks are made ahead of writes: behind the end there was nothing to lose.
        let is_inside = inode.is_some_and(|inode| index.saturating_mul(inode.policy.chunk_size()) < inode.size);
        if is_inside || layers::role(&self.meta.tx, volume).is_some() {
            *self.gone.entry(volume).or_default() += 1;
        }
    }

    /// Tells to which files and block volumes they belong. What has no name goes in any case.
    pub(super) fn tell_gone(&mut self) {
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

    pub(super) fn tell_of_lost_packs(&mut self) {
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

    fn shown_path(&self, names: &Names, file: InodeId) -> String {
        match directory_snapshots::original_of(&self.meta.tx, file) {
            Some((root, original)) => format!("{original} in {}/.snapshots", path(names, root)),
            None if directory_snapshots::has_borrowers(&self.meta.tx, file) && !names.contains_key(&file) => {
                format!("{file}, which was removed and is in a snapshot")
            }
            None => path(names, file),
        }
    }

    /// The names of the wanted files and of all directories.
    fn names(&self, is_wanted: impl Fn(InodeId) -> bool) -> Names {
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

/// The path of a file. Directories are taken once: a damaged state may have them in a circle.
fn path(names: &Names, file: InodeId) -> String {
    let (mut path, mut at) = (String::new(), file);
    for _ in 0..names.len() {
        let Some((parent, name)) = names.get(&at) else { break };
        path = format!("/{}{path}", String::from_utf8_lossy(name));
        at = *parent;
    }
    path
}
