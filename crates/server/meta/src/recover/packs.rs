//! Packs. A recovery keeps them all, and clients find the files in them afterwards: see [`crate::packs`].

use super::{Claims, Place, Recovery, usual_copies};
use crate::packs::{self, Pack};
use crate::storage::keys;
use crate::storage::record::Policy;
use cairn_types::{InodeId, Level, Redundancy, VolumeId};
use cairn_wire::mds::small_files::{PACK_BIT, StorageClass, is_pack};
use std::collections::{BTreeMap, BTreeSet};

/// The inode number that was used up for an id.
pub(super) fn number_of(id: u64) -> u64 {
    if is_pack(VolumeId(id)) { id % PACK_BIT } else { id }
}

impl Recovery<'_> {
    /// Gives the packs that the old state lacks an inode, so that they are taken for neither volumes nor files.
    pub(super) fn make_unknown_packs(&mut self, places: &BTreeMap<Place, Claims<'_>>) {
        let with_chunks = places.iter().filter(|(_, claims)| !claims.is_empty()).map(|((volume, _), _)| *volume);
        let found: BTreeSet<VolumeId> =
            with_chunks.chain(self.headers.values().map(|header| header.volume)).filter(|id| is_pack(*id)).collect();
        for id in found {
            self.meta.globals.version = self.meta.globals.version.max(Level::PACKS.0);
            if self.inodes.contains_key(&InodeId(id.0)) {
                continue;
            }
            let root = self.meta.inode(InodeId::ROOT).expect("a state has its root").policy;
            let Policy { mut replicas, mut minimum, domain, mut tier, .. } = root;
            if let Some(claims) = places.get(&(id, 0)).filter(|claims| !claims.is_empty()) {
                replicas = usual_copies(&[(&0, claims)]);
                minimum = Redundancy::derived_minimum(replicas);
                let servers = claims.values().flatten().filter_map(|(cs, _)| self.meta.servers.get(cs));
                tier = servers.map(|server| server.tier).min().unwrap_or(tier);
            }
            if let Some(wanted) = self.options.redundancy {
                (replicas, minimum) = (wanted.replicas(), wanted.minimum());
            }
            let class = StorageClass { replicas, minimum, domain, tier, encoding: None };
            self.inodes.insert(InodeId(id.0), packs::new_inode(class, self.options.wall_ns));
            self.meta.globals.inodes += 1;
            let pack =
                Pack { class, end: 0, live_size: 0, writer: None, is_mixed: false, is_unindexed: true, job: None };
            packs::put_pack(&mut self.meta, id, &pack);
            packs::change_sums(&mut self.meta, |sums| sums.packs += 1);
        }
    }

    /// Any pack may have got records since the old state. None is reused, compacted or freed before they are known.
    pub(super) fn mark_packs(&mut self) {
        self.clear(keys::SPARE_PACK);
        for (key, _) in self.scan(keys::PACK) {
            let id = VolumeId(keys::number(&key, 1));
            if let Some(pack) = packs::pack(&self.meta, id) {
                packs::put_pack(&mut self.meta, id, &Pack { writer: None, is_unindexed: true, job: None, ..pack });
            }
        }
    }

    pub(super) fn finish_packs(&mut self) {
        if packs::sums(&self.meta).packs == 0 {
            return;
        }
        for (key, _) in self.scan(keys::POINTER) {
            let (file, volume) = (InodeId(keys::number(&key, 1)), VolumeId(keys::number(&key, 1)));
            // It has left its pack since the old state.
            if self.with_data.contains(&volume) || self.meta.extras(volume).head.is_some() {
                packs::set_pointer(&mut self.meta, file, None);
            }
        }
        let (recovered_ns, recovered_into) = (self.options.wall_ns, self.directory);
        packs::change_sums(&mut self.meta, |sums| {
            (sums.recovered_ns, sums.recovered_into) = (recovered_ns, recovered_into)
        });
        packs::queue_index(&mut self.meta);
        self.report.packs = packs::sums(&self.meta).packs;
    }
}
