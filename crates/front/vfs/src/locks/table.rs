//! The locks that one mount holds on one file, and the form in which other mounts see them.

use cairn_service::Record;
use serde::{Deserialize, Serialize};

/// What a lock covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Span {
    /// It was taken with flock(2). Such locks are independent of fcntl(2) locks.
    pub flock: bool,
    /// A write lock, not a read lock.
    pub exclusive: bool,
    /// The offset of the first locked byte.
    pub start: u64,
    /// The offset of the last locked byte, which is included.
    pub end: u64,
}

impl Span {
    fn overlaps(&self, other: &Self) -> bool {
        self.flock == other.flock && self.start <= other.end && other.start <= self.end
    }

    /// True when two owners cannot have both.
    pub fn conflicts(&self, other: &Self) -> bool {
        self.overlaps(other) && (self.exclusive || other.exclusive)
    }
}

/// A lock, or a request for one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Lock {
    pub span: Span,
    /// The kernel's id of the process or open file description that owns it.
    pub owner: u64,
    /// The open file through which it was taken.
    pub handle: u64,
    /// The process that took it; zero on another mount.
    pub pid: u32,
}

/// Stored as an ephemeral record at `files/locks/INODE/MOUNT`.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockRecord {
    /// The union of the locks of all its owners.
    pub locks: Vec<Span>,
}

impl Record for LockRecord {}

/// The locks of several owners on one file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table(pub Vec<Lock>);

impl Table {
    /// A lock of another owner that excludes `wanted`.
    pub fn conflict(&self, wanted: &Lock) -> Option<Lock> {
        self.0.iter().find(|held| held.owner != wanted.owner && held.span.conflicts(&wanted.span)).copied()
    }

    /// Takes a range out of the locks of its owner.
    pub fn remove(&mut self, range: &Lock) {
        let is_hit = |held: &mut Lock| held.owner == range.owner && held.span.overlaps(&range.span);
        for held in self.0.extract_if(.., is_hit).collect::<Vec<_>>() {
            if held.span.start < range.span.start {
                self.0.push(Lock { span: Span { end: range.span.start - 1, ..held.span }, ..held });
            }
            if held.span.end > range.span.end {
                self.0.push(Lock { span: Span { start: range.span.end + 1, ..held.span }, ..held });
            }
        }
    }

    /// Replaces what the owner has in the range, and merges adjacent locks of the same type.
    pub fn insert(&mut self, mut new: Lock) {
        self.remove(&new);
        let owner = new.owner;
        let span = new.span;
        let around = Span { start: span.start.saturating_sub(1), end: span.end.saturating_add(1), ..span };
        let joins = |held: &mut Lock| {
            held.owner == owner && held.span.exclusive == span.exclusive && held.span.overlaps(&around)
        };
        for held in self.0.extract_if(.., joins) {
            new.span.start = new.span.start.min(held.span.start);
            new.span.end = new.span.end.max(held.span.end);
        }
        self.0.push(new);
    }

    /// The locks that `other` lacks.
    pub(crate) fn difference(&self, other: &Self) -> Vec<Lock> {
        // A change keeps the order and appends, so there is often little to sort.
        let common = self.0.iter().zip(&other.0).take_while(|(ours, theirs)| ours == theirs).count();
        let mut rest = other.0[common..].to_vec();
        rest.sort_unstable();
        self.0[common..].iter().filter(|lock| rest.binary_search(lock).is_err()).copied().collect()
    }

    pub(super) fn record(&self) -> LockRecord {
        let mut locks: Vec<Span> = self.0.iter().map(|lock| lock.span).collect();
        locks.sort_unstable();
        locks.dedup();
        LockRecord { locks }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lock(owner: u64, exclusive: bool, start: u64, end: u64) -> Lock {
        Lock { span: Span { flock: false, exclusive, start, end }, owner, handle: 1, pid: 1 }
    }

    fn spans(table: &Table) -> Vec<(bool, u64, u64)> {
        table.record().locks.iter().map(|span| (span.exclusive, span.start, span.end)).collect()
    }

    #[test]
    fn ranges_split_and_merge_and_conflict_only_between_owners() {
        let mut table = Table::default();
        table.insert(lock(1, false, 0, 99));
        table.insert(lock(1, true, 10, 19));
        assert_eq!(spans(&table), [(false, 0, 9), (false, 20, 99), (true, 10, 19)]);
        assert_eq!(table.conflict(&lock(1, true, 0, 99)), None);
        assert_eq!(table.conflict(&lock(2, false, 20, 200)), None);
        assert_eq!(table.conflict(&lock(2, false, 19, 200)), Some(lock(1, true, 10, 19)));
        let whole = lock(2, true, 0, u64::MAX);
        assert_eq!(table.conflict(&Lock { span: Span { flock: true, ..whole.span }, ..whole }), None);
        table.insert(lock(1, false, 10, 19));
        assert_eq!(spans(&table), [(false, 0, 99)]);
        table.remove(&whole);
        table.remove(&lock(1, false, 50, u64::MAX));
        assert_eq!(spans(&table), [(false, 0, 49)]);
    }

    #[test]
    fn a_difference_has_only_the_changed_locks() {
        let old = Table(vec![lock(1, true, 40, 49), lock(1, true, 0, 9), lock(2, true, 20, 29)]);
        let mut new = old.clone();
        assert_eq!(old.difference(&new), []);
        new.remove(&lock(1, true, 0, 4));
        assert_eq!(old.difference(&new), [lock(1, true, 0, 9)]);
        assert_eq!(new.difference(&old), [lock(1, true, 5, 9)]);
    }

    #[test]
    fn stored_locks_of_version_1_are_read_and_written() {
        let json = r#"{"locks":[{"flock":false,"exclusive":true,"start":10,"end":19}]}"#;
        let record = Table(vec![lock(1, true, 10, 19)]).record();
        assert_eq!(serde_json::to_string(&record).unwrap(), json);
        assert_eq!(serde_json::from_str::<LockRecord>(json).unwrap(), record);
    }
}
