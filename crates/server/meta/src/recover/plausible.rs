//! Validates listings, whose ids, versions and sizes seed the counters of the new state. Impossible numbers and
//! duplicate replicas come from a damaged store or a forged file. They are excluded and reported.

use super::{Listing, Problem, VERSION_STEP};
use crate::namespace::inodes::SIZE_MAX;
use cairn_types::{BLOCK_SIZE_U64, CsId, Epoch, VolumeId};
use std::borrow::Cow;
use std::collections::BTreeSet;

/// Ids and epochs stay below this: counting one at each nanosecond takes a century.
const NUMBER_MAX: u64 = 1 << 62;
/// Versions stay below this. Stores keep 24 bits of them, and this recovery continues above the highest.
const VERSION_MAX: u64 = (1 << 24) - 4 * VERSION_STEP;
/// Ids of chunk servers stay below this.
const CS_MAX: u32 = 1 << 31;
/// A disk's number is the Unix time of its replacement. This one is in 2097.
const DISK_MAX: u32 = 0xf000_0000;
/// No store is larger, and sums over all of them stay within their type.
const STORE_BYTES_MAX: u64 = 1 << 50;

/// The listings without their impossible records, and a problem for each listing that had some.
pub(super) fn plausible(listings: &[Listing]) -> (Cow<'_, [Listing]>, Vec<Problem>) {
    let cleaned: Vec<(Listing, u64)> = if listings.iter().any(|listing| !is_plausible(listing)) {
        listings.iter().map(clean).collect()
    } else {
        return (Cow::Borrowed(listings), Vec::new());
    };
    let told = cleaned.iter().filter(|(_, records)| *records > 0);
    let problem = |(listing, records): &(Listing, u64)| {
        let repository = listing.repository.clone();
        let records = *records;
        Problem::NotBelieved { repository, records }
    };
    let problems = told.map(problem).collect();
    (Cow::Owned(cleaned.into_iter().map(|(listing, _)| listing).collect()), problems)
}

fn is_copy(copy: &super::FoundCopy) -> bool {
    let size = u64::from(copy.block_count) * BLOCK_SIZE_U64;
    copy.chunk.0.max(copy.volume.0) < NUMBER_MAX
        && copy.version.max(copy.set_version).0 < VERSION_MAX
        && size > 0
        && copy.index < SIZE_MAX / size
        && copy.mapped_blocks <= copy.block_count
        && copy.end_block.is_none_or(|end| end <= copy.block_count)
        && copy.lost.is_none_or(|block| block < copy.block_count)
}

fn is_epoch(volume: &VolumeId, epoch: &Epoch) -> bool {
    volume.0 < NUMBER_MAX && epoch.0 < NUMBER_MAX
}

fn is_server(cs: &CsId) -> bool {
    cs.0 < CS_MAX
}

fn is_disk(disk: &u32) -> bool {
    *disk < DISK_MAX
}

fn is_replaced(cs: &CsId, disk: &u32) -> bool {
    is_server(cs) && is_disk(disk)
}

fn is_plausible(listing: &Listing) -> bool {
    let mut seen = BTreeSet::new();
    listing.capacity <= STORE_BYTES_MAX
        && listing.used <= STORE_BYTES_MAX
        && listing.cs.iter().chain(&listing.mentioned).all(is_server)
        && listing.disk.iter().all(is_disk)
        && listing.disks.iter().all(|(cs, disk)| is_replaced(cs, disk))
        && listing.epochs.iter().all(|(volume, epoch)| is_epoch(volume, epoch))
        && listing.copies.iter().all(|copy| is_copy(copy) && seen.insert(copy.chunk))
}

fn clean(listing: &Listing) -> (Listing, u64) {
    let mut clean = listing.clone();
    let size = |listing: &Listing| {
        let numbers = usize::from(listing.cs.is_some()) + usize::from(listing.disk.is_some());
        numbers + listing.mentioned.len() + listing.disks.len() + listing.epochs.len() + listing.copies.len()
    };
    let before = size(&clean);
    clean.capacity = clean.capacity.min(STORE_BYTES_MAX);
    clean.used = clean.used.min(STORE_BYTES_MAX);
    clean.cs = clean.cs.filter(is_server);
    clean.disk = clean.disk.filter(is_disk);
    clean.mentioned.retain(is_server);
    clean.disks.retain(|(cs, disk)| is_replaced(cs, disk));
    clean.epochs.retain(|(volume, epoch)| is_epoch(volume, epoch));
    let mut seen = BTreeSet::new();
    clean.copies.retain(|copy| is_copy(copy) && seen.insert(copy.chunk));
    let left_out = before - size(&clean);
    (clean, left_out as u64)
}
