//! Packs. A recovery keeps them all, and clients find the files in them afterwards: see [`crate::packs`].

use super::{Claims, Place, Problem, Recovery, usual_replica_count};
use crate::layers;
use crate::packs::{self, Pack};
use crate::projects::trees;
use crate::since;
use crate::storage::keys;
use crate::storage::record::Policy;
use cairn_types::{InodeId, Redundancy, Timestamp, VolumeId};
use cairn_wire::mds::archive::{ARCHIVE_BIT, is_archive};
use cairn_wire::mds::small_files::TreeId;
use cairn_wire::mds::small_files::{PACK_BIT, StorageClass, is_pack};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A record in a pack.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FoundRecord {
    /// The file that it names.
    pub file: InodeId,
    /// When its content was first packed.
    pub stamp_ns: Timestamp,
    pub pack: VolumeId,
    /// The byte offset of the record's header in the pack.
    pub offset: u32,
}

/// The inode number that was used up for an id.
pub(super) fn number_of(id: u64) -> u64 {
    match TreeId::of_pack(VolumeId(id)) {
        Some(tree) => id - tree.pack(0).0,
        None if is_pack(VolumeId(id)) => id % PACK_BIT,
        None if is_archive(VolumeId(id)) => id % ARCHIVE_BIT,
        None => id,
    }
}

impl Recovery<'_> {
    /// Gives the packs that the old state lacks an inode, so that they are taken for neither volumes nor files.
    pub(super) fn make_unknown_packs(&mut self, places: &BTreeMap<Place, Claims<'_>>) {
        let with_chunks = places.iter().filter(|(_, claims)| !claims.is_empty()).map(|((volume, _), _)| *volume);
        let found: BTreeSet<VolumeId> =
            with_chunks.chain(self.headers.values().map(|header| header.volume)).filter(|id| is_pack(*id)).collect();
        for id in found {
            if let Some(tree) = TreeId::of_pack(id) {
                trees::note_used(&mut self.meta.tx, tree);
            }
            self.meta.tx.globals.version = self.meta.tx.globals.version.max(since::PACKS.0);
            if self.inodes.contains_key(&InodeId(id.0)) {
                continue;
            }
            let root = self.meta.tx.inode(InodeId::ROOT).expect("a state has its root").policy;
            let Policy { mut replicas, mut minimum, domain, tiers, .. } = root;
            let mut tier = tiers.base();
            if let Some(claims) = places.get(&(id, 0)).filter(|claims| !claims.is_empty()) {
                replicas = usual_replica_count(&[(&0, claims)]);
                minimum = Redundancy::derived_minimum(replicas);
                let servers = claims.values().flatten().filter_map(|(cs, _)| self.meta.fleet.servers.get(cs));
                tier = servers.map(|server| server.tier).min().unwrap_or(tier);
            }
            if let Some(wanted) = self.options.redundancy {
                replicas = wanted.replicas();
                minimum = wanted.minimum();
            }
            let class = StorageClass { replicas, minimum, domain, tier, encoding: None };
            self.inodes.insert(InodeId(id.0), packs::new_inode(class, self.options.wall_ns));
            self.meta.tx.globals.inodes += 1;
            let pack =
                Pack { class, end: 0, live_size: 0, writer: None, is_mixed: false, is_unindexed: true, job: None };
            packs::put_pack(&mut self.meta.tx, id, &pack);
            packs::change_sums(&mut self.meta.tx, |sums| sums.packs += 1);
        }
    }

    /// Any pack may have got records since the old state. None is reused, compacted or freed before they are known.
    pub(super) fn mark_packs(&mut self) {
        self.clear(keys::SPARE_PACK);
        for (key, _) in self.scan(keys::PACK) {
            let id = VolumeId(keys::number(&key, 1));
            if let Some(pack) = packs::pack(&self.meta.tx, id) {
                packs::put_pack(&mut self.meta.tx, id, &Pack { writer: None, is_unindexed: true, job: None, ..pack });
            }
        }
    }

    pub(super) fn members(&self, pack: VolumeId) -> Vec<InodeId> {
        self.meta.tx.index_of(keys::MEMBER, pack.0, 0, usize::MAX).into_iter().map(InodeId).collect()
    }

    /// Puts its files in the place of each pack that is gone. A file is not gone if it has moved to another pack, or
    /// out of its pack.
    pub(super) fn follow_records(&mut self) {
        let mut newest: BTreeMap<InodeId, Timestamp> = BTreeMap::new();
        for &FoundRecord { file, stamp_ns, pack, offset } in
            self.options.records.iter().filter(|_| !self.gone.is_empty())
        {
            // Only these are indexed.
            if packs::pack(&self.meta.tx, pack).is_none_or(|known| u64::from(offset) >= known.end)
                && trees::may_hold(&self.meta.tx, pack, file)
            {
                newest.entry(file).and_modify(|known| *known = stamp_ns.max(*known)).or_insert(stamp_ns);
            }
        }
        let mut gone = BTreeMap::new();
        let mut explained = BTreeSet::new();
        for (volume, chunks) in std::mem::take(&mut self.gone) {
            let pack = Some(volume).filter(|id| is_pack(*id)).or_else(|| packs::pack_of_layer(&self.meta.tx, volume));
            let has_moved = |file: InodeId| {
                let stamp_ns = match packs::pointer(&self.meta.tx, file) {
                    Some(_) if self.has_left_pack(file) => return true,
                    Some(pointer) => Some(Timestamp::from_nanos(pointer.stamp_ns)),
                    None => self.inodes.get(&file).filter(|inode| inode.chunks == 0).map(|_| Timestamp::EPOCH),
                };
                newest.get(&file).zip(stamp_ns).is_some_and(|(found, known)| *found >= known)
            };
            let mut files = pack.map_or(vec![InodeId(volume.0)], |pack| self.members(pack));
            files.retain(|file| !has_moved(*file));
            explained.extend(files.is_empty().then_some(volume));
            gone.extend(files.iter().map(|file| (VolumeId(file.0), if pack.is_some() { 0 } else { chunks })));
        }
        self.gone = gone;
        self.report.problems.retain(
            |problem| !matches!(problem, Problem::GoneSinceBackup { volume, .. } if explained.contains(volume)),
        );
    }

    fn has_left_pack(&self, file: InodeId) -> bool {
        let volume = VolumeId::of_inode(file);
        self.with_data.contains(&volume) || layers::extras(&self.meta.tx, volume).head.is_some()
    }

    pub(super) fn finish_packs(&mut self) {
        if packs::sums(&self.meta.tx).packs == 0 {
            return;
        }
        for (key, _) in self.scan(keys::POINTER) {
            let file = InodeId(keys::number(&key, 1));
            if self.has_left_pack(file) {
                self.meta.packs().set_pointer(file, None);
            }
        }
        let recovered_at = self.options.wall_ns;
        let recovered_into = self.directory.as_ref().map(|(id, _)| *id);
        packs::change_sums(&mut self.meta.tx, |sums| {
            sums.recovered_ns = recovered_at;
            sums.recovered_into = recovered_into;
        });
        self.meta.packs().queue_index();
        self.report.packs = packs::sums(&self.meta.tx).packs;
    }
}
