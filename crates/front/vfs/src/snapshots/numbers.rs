//! Gives the inodes of snapshots numbers that no live inode has.
//!
//! | Bits 63, 62 | The rest | When |
//! |---|---|---|
//! | 1, 0 | Snapshot (31), inode (31) | Both fit |
//! | 1, 1 | Slot (22), inode (40) | Otherwise. The slot is the low bits of the snapshot, or the next free one. |

use cairn_types::InodeId;
use cairn_wire::mds::directory_snapshots::SnapshotId;
use std::cell::RefCell;
use std::collections::BTreeMap;

const IN_SNAPSHOT: u64 = 1 << 63;
const WIDE: u64 = 1 << 62;
pub(super) const NARROW_END: u64 = 1 << 31;
pub(super) const WIDE_END: u64 = 1 << 40;
const SLOTS_MAX: u64 = WIDE / WIDE_END;

/// An inode of a snapshot, or the `.snapshots` of a root.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    /// The snapshot; zero for `.snapshots`.
    pub snapshot: SnapshotId,
    /// The number that the inode has, or had, in the live tree.
    pub inode: InodeId,
}

impl Place {
    pub(super) fn listing(root: InodeId) -> Self {
        Self { snapshot: SnapshotId(0), inode: root }
    }

    pub(super) fn is_listing(self) -> bool {
        self.snapshot == SnapshotId(0)
    }
}

/// True for the number of a `.snapshots`, and of all that is below one.
pub fn is_in_snapshot(inode: InodeId) -> bool {
    inode.0 & IN_SNAPSHOT != 0
}

/// The snapshots that have a slot. A slot is never given to another, since the kernel may remember its numbers.
#[derive(Default)]
pub(super) struct Numbers(RefCell<BTreeMap<u64, SnapshotId>>);

impl Numbers {
    pub fn number(&self, Place { snapshot, inode }: Place) -> Option<InodeId> {
        if snapshot.0 < NARROW_END && inode.0 < NARROW_END {
            return Some(InodeId(IN_SNAPSHOT + snapshot.0 * NARROW_END + inode.0));
        }
        if inode.0 >= WIDE_END {
            return None;
        }
        let mut slots = self.0.borrow_mut();
        let first = snapshot.0 % SLOTS_MAX;
        let mut candidates = (first..SLOTS_MAX).chain(0..first);
        let slot = candidates.find(|slot| *slots.entry(*slot).or_insert(snapshot) == snapshot)?;
        Some(InodeId(IN_SNAPSHOT + WIDE + slot * WIDE_END + inode.0))
    }

    pub fn has_slots(&self) -> bool {
        !self.0.borrow().is_empty()
    }

    pub fn place(&self, number: InodeId) -> Option<Place> {
        let rest = number.0.checked_sub(IN_SNAPSHOT)?;
        let Some(wide) = rest.checked_sub(WIDE) else {
            return Some(Place { snapshot: SnapshotId(rest / NARROW_END), inode: InodeId(rest % NARROW_END) });
        };
        let snapshot = self.0.borrow().get(&(wide / WIDE_END)).copied()?;
        Some(Place { snapshot, inode: InodeId(wide % WIDE_END) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn each_place_has_a_number_of_its_own_that_leads_back_to_it() {
        let numbers = Numbers::default();
        let mut seen = BTreeSet::new();
        for snapshot in [0, 7, 7 + SLOTS_MAX, NARROW_END - 1, NARROW_END, 2 * NARROW_END - 1, u64::MAX] {
            for inode in [1, 7, NARROW_END - 1, NARROW_END, WIDE_END - 1] {
                let place = Place { snapshot: SnapshotId(snapshot), inode: InodeId(inode) };
                let number = numbers.number(place).unwrap();
                assert!(is_in_snapshot(number) && seen.insert(number), "{place:?}");
                assert_eq!((numbers.place(number), numbers.number(place)), (Some(place), Some(number)));
            }
        }
        assert_eq!(numbers.number(Place::listing(InodeId(WIDE_END))), None);
        assert_eq!(numbers.place(InodeId(7)), None);
    }
}
