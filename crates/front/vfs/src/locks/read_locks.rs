//! Lets the front end's own threads take and release cached read locks, which saves two thread switches for each.
//!
//! The client's thread lends out the table of a file while it has no request for that file, and takes it back before it
//! looks at it again.

use super::LOCKS_MAX;
use super::cache::covers;
use super::table::{Lock, Span, Table};
use cairn_env_real::{clock, runtime};
use cairn_types::{InodeId, Instant};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

/// After this time the client's thread checks the session and the lease again.
const LOAN_TIME_MAX: Duration = Duration::from_millis(20);

struct Loan {
    table: Table,
    cached: Vec<Span>,
    since: Instant,
}

/// The tables that are lent out. Clones share them.
#[derive(Clone, Default)]
pub struct ReadLocks(Arc<Mutex<BTreeMap<InodeId, Loan>>>);

impl ReadLocks {
    /// Takes a lock. False if the request must go to [`crate::core::Core::lock`].
    pub fn try_lock(&self, inode: InodeId, wanted: Lock) -> bool {
        !wanted.span.exclusive && self.change(inode, wanted, Table::insert)
    }

    /// Releases a range. False if the request must go to [`crate::core::Core::unlock`].
    pub fn try_unlock(&self, inode: InodeId, range: Lock) -> bool {
        self.change(inode, range, |table, range| table.remove(&range))
    }

    fn change(&self, inode: InodeId, range: Lock, apply: fn(&mut Table, Lock)) -> bool {
        let mut loans = self.loans();
        let Some(loan) = loans.get_mut(&inode) else { return false };
        let span = Span { exclusive: false, ..range.span };
        // That includes the caller's own, whose release must publish its writes.
        let meets_write_lock = loan.table.0.iter().any(|held| held.span.conflicts(&span));
        let is_valid = runtime::since(loan.since) < LOAN_TIME_MAX && loan.table.0.len() < LOCKS_MAX;
        if meets_write_lock || !is_valid || !covers(&loan.cached, &span) {
            return false;
        }
        apply(&mut loan.table, range);
        true
    }

    pub(super) fn lend(&self, inode: InodeId, table: Table, cached: Vec<Span>) {
        let previous = self.loans().insert(inode, Loan { table, cached, since: clock::monotonic() });
        assert!(previous.is_none(), "the locks of {inode} are lent out twice");
    }

    pub(super) fn take_back(&self, inode: InodeId) -> Option<Table> {
        self.loans().remove(&inode).map(|loan| loan.table)
    }

    fn loans(&self) -> MutexGuard<'_, BTreeMap<InodeId, Loan>> {
        self.0.lock().expect("a panic stops the process")
    }
}
