//! Finds the current store of a chunk server whose disk was replaced with `cs replace`. The metadata servers number the
//! disks. Each store keeps its own number ([`Listing::disk`]) and those of all other replaced disks
//! ([`Listing::disks`]).

use super::{Listing, NO_STORE, Problem, RecoverError, Recovery};
use crate::nodes::removal;
use crate::volume::chunks;
use cairn_types::CsId;
use std::collections::{BTreeMap, BTreeSet};

impl Recovery<'_> {
    /// The server that the old state knows with this store.
    pub(super) fn server_with(&self, store: [u8; 16]) -> Option<CsId> {
        self.meta.fleet.servers.iter().find(|(_, server)| server.store == store).map(|(cs, _)| *cs)
    }

    /// The indexes of the listings to exclude: stores of removed servers, and all but the last disk of each server.
    ///
    /// A store that never served ranks lowest. It may have been created while all data was still on the disk that it
    /// was to replace.
    pub(super) fn left_out(&mut self, listings: &[Listing]) -> Result<BTreeSet<usize>, RecoverError> {
        let told = reported_disks(listings);
        let mut disks: BTreeMap<CsId, Vec<(Option<u32>, usize)>> = BTreeMap::new();
        for (at, listing) in listings.iter().enumerate() {
            let known = self.server_with(listing.store);
            if let Some(cs) = known.or(listing.cs) {
                // The old state may know the number of a disk that has not run since it got it.
                let disk = listing.disk.max(known.map(|cs| chunks::disk(&self.meta.fleet, cs)));
                disks.entry(cs).or_default().push((disk, at));
            }
        }
        let mut left_out = BTreeSet::new();
        for (cs, mut stores) in disks {
            stores.sort();
            let (last, at) = stores.pop().expect("each server is there for a store");
            if let Some((_, other)) = stores.last().filter(|(disk, _)| *disk == last) {
                let [one, other] = [*other, at].map(|at| listings[at].repository.clone());
                return Err(RecoverError::TwoStores { cs, one, other });
            }
            let known = self.meta.fleet.servers.get(&cs).filter(|known| known.store == listings[at].store);
            let highest = told.get(&cs).copied().max(Some(chunks::disk(&self.meta.fleet, cs)));
            if last.is_some() && last < highest {
                // The old state or another server knows a later one, which was not given.
                stores.push((last, at));
            } else if known.is_some_and(|known| known.dropped) {
                self.report.problems.push(Problem::ServerRemoved { server: cs });
                left_out.insert(at);
            }
            for (_, at) in stores {
                let repository = listings[at].repository.clone();
                self.report.problems.push(Problem::DiskNotInUse { server: cs, repository });
                left_out.insert(at);
            }
        }
        self.learn_disks(told);
        Ok(left_out)
    }

    /// Records the disks that were replaced after the backup, so that no earlier store passes for the current one.
    fn learn_disks(&mut self, told: BTreeMap<CsId, u32>) {
        for (cs, disk) in told {
            if disk <= chunks::disk(&self.meta.fleet, cs) {
                continue;
            }
            self.meta.nodes().set_disk(cs, disk);
            if let Some(server) = self.meta.fleet.servers.get_mut(&cs) {
                server.store = NO_STORE;
                server.dropped = false;
                server.draining = false;
                server.failed = None;
                server.repository.clear();
            }
        }
    }

    /// Forgets the previous store of a server whose new store the old state does not know.
    pub(super) fn forget_disk_before(&mut self, cs: CsId, listing: &Listing) {
        let before = self.meta.fleet.servers.remove(&cs);
        // A store without an id never joined the cluster, and replaces nothing.
        if listing.disk.is_some() || listing.cs.is_none() {
            return;
        }
        let next = removal::next_disk(&self.meta.tx, &self.meta.fleet, cs);
        self.meta.nodes().set_disk(cs, next);
        if before.as_ref().is_none_or(|before| !before.dropped) {
            // It is unknown whether the cluster ever used the new store, so the data may be only on the old one.
            let repository = before.map(|before| before.repository).unwrap_or_default();
            self.report.problems.push(Problem::ServerNotGiven { server: cs, repository });
        }
    }
}

/// For each server, the highest disk number in any listing.
fn reported_disks(listings: &[Listing]) -> BTreeMap<CsId, u32> {
    let mut told: BTreeMap<CsId, u32> = BTreeMap::new();
    for (cs, disk) in listings.iter().flat_map(|listing| &listing.disks) {
        let highest = told.entry(*cs).or_default();
        *highest = (*highest).max(*disk);
    }
    told
}
