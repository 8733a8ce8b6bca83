//! Chunks of the old state of which no server that was given has a copy. They were dropped since, or all their copies
//! went to a server that nobody here knows: both leave no trace. So the operator is asked, by name.

use super::{EPOCH_MARGIN, Place, Problem, Recovery};
use crate::directory_snapshots;
use crate::layers;
use crate::state::decode_record;
use crate::storage::keys;
use crate::storage::record::{Chunk, Dentry};
use crate::storage::versioned::Layer;
use cairn_types::{InodeId, LayerId, VolumeId};
use cairn_wire::mds::InodeKind;
use cairn_wire::mds::layers::LAYER_HEADER_OFFSET;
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

    /// A file loses its header chunk when a merge makes it plain again. That is no loss, unless a layer above it had
    /// data that no merge can have copied: the header is then the only sign that they are missing.
    pub(super) fn excuse_merged_headers(&mut self, old: &BTreeMap<LayerId, Layer>) {
        let header_of = |problem: &Problem| {
            let Problem::GoneSinceBackup { volume, index, .. } = *problem else { return None };
            let offset = index.saturating_mul(self.inodes.get(&InodeId(volume.0))?.policy.chunk_size());
            (offset == LAYER_HEADER_OFFSET).then_some(volume)
        };
        let headless: BTreeSet<VolumeId> = self.report.problems.iter().filter_map(header_of).collect();
        let had_data = |data: VolumeId| {
            self.chunks_of(data) > 0 || self.gone.get(&data).is_some_and(|it| *it > u64::from(headless.contains(&data)))
        };
        let written = old.values().filter(|it| it.data != it.volume && had_data(it.data)).map(|it| it.volume);
        let written: BTreeSet<VolumeId> = written.chain(self.headers.values().map(|it| it.volume)).collect();
        let is_merged = |file: &VolumeId| {
            let is_plain = self.is_file(*file) && layers::extras(&self.meta.tx, *file).head.is_none();
            let has_all_data = self.gone.get(file) == Some(&1) && (!written.contains(file) || self.was_reopened(*file));
            is_plain && !self.heads.contains_key(file) && has_all_data && self.is_fully_seen(*file)
        };
        let merged: BTreeSet<VolumeId> =
            old.values().map(|it| it.data).filter(|it| headless.contains(it)).filter(is_merged).collect();
        let layers = old.values().filter(|it| merged.contains(&it.volume)).map(|it| it.data);
        let freed: BTreeSet<VolumeId> = layers.chain(merged.iter().copied()).collect();
        self.gone.retain(|volume, _| !merged.contains(volume));
        self.report
            .problems
            .retain(|it| !matches!(it, Problem::GoneSinceBackup { volume, .. } if freed.contains(volume)));
    }

    /// True when the chunk servers know a later writer of a data volume than the old state does.
    fn was_reopened(&self, data: VolumeId) -> bool {
        let both = self.meta.tx.inode(InodeId(data.0)).ok().zip(self.inodes.get(&InodeId(data.0)));
        both.is_some_and(|(old, new)| new.lease.epoch.0 > old.lease.epoch.0 + EPOCH_MARGIN)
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
