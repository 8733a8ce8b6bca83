//! Chunks of the old state of which no server that was given has a copy. They were dropped since, or all their copies
//! went to a server that nobody here knows: both leave no trace. So the operator is asked, by name.

use super::{Place, Problem, Recovery};
use crate::state::decode_record;
use crate::storage::keys;
use crate::storage::record::{Chunk, Dentry};
use cairn_types::{InodeId, VolumeId};
use cairn_wire::mds::InodeKind;
use std::collections::BTreeMap;

/// Directory and name of an inode.
type Names = BTreeMap<InodeId, (InodeId, Vec<u8>)>;

impl Recovery<'_> {
    pub(super) fn note_gone(&mut self, (volume, index): Place, chunk: &Chunk) {
        self.past.add_unseen(chunk.id);
        if !chunk.used {
            return;
        }
        self.report.problems.push(Problem::GoneSinceBackup { volume, index, chunk: chunk.id });
        let inode = self.inodes.get(&InodeId(volume.0));
        // Chunks are made ahead of writes: behind the end there was nothing to lose.
        let is_inside = inode.is_some_and(|inode| index.saturating_mul(inode.policy.chunk_size()) < inode.size);
        if is_inside || self.meta.role(volume).is_some() {
            *self.gone.entry(volume).or_default() += 1;
        }
    }

    /// Tells to which files and block volumes they belong. What has no name goes in any case.
    pub(super) fn tell_gone(&mut self) {
        if self.gone.is_empty() {
            return;
        }
        let names = self.names();
        for (volume, chunks) in std::mem::take(&mut self.gone) {
            let id = InodeId(volume.0);
            let inode = self.inodes.get(&id).filter(|inode| inode.nlink > 0);
            let name = inode.map(|inode| match inode.kind {
                InodeKind::Volume => self.meta.shown_name(volume, inode),
                _ if cairn_wire::mds::small_files::is_pack(volume) => crate::packs::name(volume),
                _ => path(&names, id),
            });
            self.report.gone.extend(name.map(|name| (volume, name, chunks)));
        }
    }

    /// The names of what is gone and of all directories.
    fn names(&self) -> Names {
        let mut names = Names::new();
        for (key, value) in self.scan(keys::DENTRY) {
            let entry: Dentry = decode_record(&value);
            if entry.kind == InodeKind::Directory || self.gone.contains_key(&VolumeId(entry.inode.0)) {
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
