//! Committed entries are applied, and reads answered, in slices. Raft's messages, pings and renewals pass between them.
//!
//! Work is counted, not timed, so that the simulator sees the same slices. Its unit is about a microsecond.

use cairn_consensus::Committed;
use cairn_stdx::limit;
use std::collections::VecDeque;

/// What an entry or a read costs beside its operations on the store.
const FIXED_EFFORT: u64 = 15;

/// Work of each kind in one turn.
fn slice() -> u64 {
    limit!(5000, 200)
}

#[derive(Default)]
pub(crate) struct Applying {
    backlog: VecDeque<Committed>,
    /// This server was elected, and begins to lead once it has applied this entry.
    pub leads_after: Option<u64>,
    /// The term of the last applied entry.
    pub term: u64,
    /// Work of this turn.
    applied_in_turn: u64,
    read_in_turn: u64,
    /// Work since the start, and that of applying since the last checkpoint.
    pub effort: u64,
    pub effort_to_replay: u64,
}

impl Applying {
    pub fn extend(&mut self, committed: impl Iterator<Item = Committed>) {
        self.backlog.extend(committed);
    }

    /// The next entry, unless this turn has done enough.
    pub fn next(&mut self) -> Option<Committed> {
        self.backlog.pop_front_if(|_| self.applied_in_turn < slice())
    }

    pub fn may_read(&self) -> bool {
        self.read_in_turn < slice()
    }

    pub fn count_entry(&mut self, operations: u64) {
        for sum in [&mut self.applied_in_turn, &mut self.effort, &mut self.effort_to_replay] {
            *sum += FIXED_EFFORT + operations;
        }
    }

    pub fn count_read(&mut self, operations: u64) {
        for sum in [&mut self.read_in_turn, &mut self.effort] {
            *sum += FIXED_EFFORT + operations;
        }
    }

    pub fn end_turn(&mut self) {
        (self.applied_in_turn, self.read_in_turn) = (0, 0);
    }

    /// The last entry that waits.
    pub fn last(&self) -> Option<u64> {
        self.backlog.back().map(|committed| committed.index)
    }

    /// An image that contains all waiting entries was installed. Returns their tokens.
    pub fn skip(&mut self) -> Vec<u64> {
        self.backlog.drain(..).filter_map(|committed| committed.token).collect()
    }
}
