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
    leads_after: Option<u64>,
    /// The term of the last applied entry.
    term: u64,
    /// Work of this turn.
    applied_in_turn: u64,
    read_in_turn: u64,
    /// Work since the start, and that of applying since the last checkpoint.
    effort: u64,
    effort_to_replay: u64,
}

impl Applying {
    pub fn extend(&mut self, committed: impl Iterator<Item = Committed>) {
        self.backlog.extend(committed);
    }

    /// The next entry, unless this turn has done enough.
    pub fn next(&mut self) -> Option<Committed> {
        let entry = self.backlog.pop_front_if(|_| self.applied_in_turn < slice())?;
        self.term = entry.term;
        Some(entry)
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
        self.applied_in_turn = 0;
        self.read_in_turn = 0;
    }

    /// The last entry that waits.
    pub fn last(&self) -> Option<u64> {
        self.backlog.back().map(|committed| committed.index)
    }

    /// An image that contains all waiting entries was installed. Returns their tokens.
    pub fn skip(&mut self) -> Vec<u64> {
        self.backlog.drain(..).filter_map(|committed| committed.token).collect()
    }

    /// A newly elected server leads only after it has applied all entries that are committed now.
    pub fn role_changed(&mut self, is_elected: bool, applied: u64) {
        self.leads_after = is_elected.then(|| self.last().unwrap_or(applied));
    }

    pub fn is_catching_up(&self) -> bool {
        self.leads_after.is_some()
    }

    /// Returns true once, when a newly elected server has applied enough to lead.
    pub fn finish_catching_up(&mut self, applied: u64) -> bool {
        self.leads_after.take_if(|index| *index <= applied).is_some()
    }

    pub fn term(&self) -> u64 {
        self.term
    }

    pub fn effort(&self) -> u64 {
        self.effort
    }

    pub fn effort_to_replay(&self) -> u64 {
        self.effort_to_replay
    }

    pub fn checkpoint_begun(&mut self) {
        self.effort_to_replay = 0;
    }

    pub fn check(&self, applied: u64) {
        assert!(self.effort_to_replay <= self.effort, "more work is to be replayed than was done");
        if let Some(last) = self.last() {
            assert_eq!(
                last,
                applied + self.backlog.len() as u64,
                "the backlog continues the applied log without a gap"
            );
        }
    }
}
