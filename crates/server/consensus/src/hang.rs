//! A disk that answers nothing under a leader.
//!
//! The others go on committing without the leader's copy, but it answers nobody before its own log has an entry (C3).
//! So every change waits for that disk, for as long as the shell lets it, while others could lead. Whoever leads and
//! finds one group under way for [`HANGS_AFTER`] election timeouts hands over to a voter that has all of the log.
//!
//! It must not come back at once: a disk that hung once mostly does it again. While a group hangs its node does not
//! stand, and for [`TRUSTED_AFTER`] more neither, unless nobody else has led for [`NEEDED_AFTER`].

use crate::config::Config;
use crate::node::Node;
use crate::output::Output;
use cairn_stdx::planted;
use cairn_types::MdsId;
use raft::{INVALID_ID, StateRole};

/// Election timeouts (0.5 s) after which a group under way counts as hanging.
const HANGS_AFTER: u64 = 4;
/// Election timeouts after the last such group until its node stands for election again. So long a leader without a
/// better one waits, too, before it tries to hand over once more: proposals wait during an attempt.
const TRUSTED_AFTER: u64 = 20;
/// Election timeouts without a leader after which it stands all the same.
const NEEDED_AFTER: u64 = 6;

/// What a node knows of the pace of its log's disk, in ticks.
#[derive(Default)]
pub(crate) struct Hang {
    /// The group under way, by its number, and when it was first seen.
    group: Option<(u64, u64)>,
    hangs: bool,
    trusted_from: u64,
    leader_seen: u64,
    again_from: u64,
}

impl Hang {
    /// A tick: looks at the group under way.
    fn look(&mut self, config: &Config, ticks: u64, group: Option<u64>, has_leader: bool) {
        self.group = match (self.group, group) {
            (Some(known), Some(number)) if known.0 == number => Some(known),
            (_, number) => number.map(|number| (number, ticks)),
        };
        let timeout = u64::from(config.election_ticks);
        self.hangs = self.group.is_some_and(|(_, since)| ticks - since >= HANGS_AFTER * timeout);
        if self.hangs {
            self.trusted_from = ticks + TRUSTED_AFTER * timeout;
        }
        if has_leader {
            self.leader_seen = ticks;
        }
    }

    /// True when the disk is no reason against leading.
    pub fn may_stand(&self, config: &Config, ticks: u64) -> bool {
        !self.hangs && (ticks >= self.trusted_from || self.is_needed(config, ticks))
    }

    /// True when nobody has led for so long that a poor leader is better than none.
    pub fn is_needed(&self, config: &Config, ticks: u64) -> bool {
        ticks - self.leader_seen >= NEEDED_AFTER * u64::from(config.election_ticks)
    }
}

impl Node {
    /// Once a tick.
    pub(crate) fn tick_hang(&mut self, config: &Config, out: &mut Output) {
        let raft = &self.raw.raft;
        self.hang.look(config, self.ticks, self.wal.group_under_way(), raft.leader_id != INVALID_ID);
        let leads = raft.state == StateRole::Leader && raft.lead_transferee.is_none();
        if !self.hang.hangs || !leads || self.ticks < self.hang.again_from || planted!("raft_leads_on_hung_disk") {
            return;
        }
        let Some(next) = self.healthy_voter() else { return };
        self.hang.again_from = self.ticks + TRUSTED_AFTER * u64::from(config.election_ticks);
        out.hangs = Some(next);
        self.raw.transfer_leader(next.0);
    }

    /// A voter that answers and has all of the log, or at least more of it durable than this node.
    fn healthy_voter(&self) -> Option<MdsId> {
        let raft = &self.raw.raft;
        let last = raft.raft_log.last_index();
        let persisted = raft.raft_log.persisted;
        let voters = &self.raw.store().members().voters;
        let fits = |id: u64, matched: u64, active: bool| {
            let other = id != self.identity.id.0 && voters.contains_key(&MdsId(id));
            other && active && (matched == last || matched > persisted)
        };
        let peers = raft.prs().iter().map(|(id, progress)| (*id, progress.matched, progress.recent_active));
        let fitting = peers.filter(|(id, matched, active)| fits(*id, *matched, *active));
        // The library keeps them in a table without an order.
        fitting.max_by_key(|(id, matched, _)| (*matched, std::cmp::Reverse(*id))).map(|(id, ..)| MdsId(id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::Member;
    use cairn_types::ClusterId;

    #[test]
    fn only_one_and_the_same_group_hangs_and_trust_comes_back_late() {
        let config = Config::new(Member { id: MdsId(1), instance: 1 }, ClusterId([1; 16]));
        let mut hang = Hang::default();
        for tick in 0..200 {
            hang.look(&config, tick, Some(tick / 30), true); // Busy without a pause, 1.5 s for each group.
            assert!(!hang.hangs && hang.may_stand(&config, tick));
        }
        (200..240).for_each(|tick| hang.look(&config, tick, Some(9), true));
        assert!(!hang.hangs);
        hang.look(&config, 240, Some(9), true);
        assert!(hang.hangs && !hang.may_stand(&config, 240));
        hang.look(&config, 250, None, true);
        assert!(!hang.hangs && !hang.may_stand(&config, 250), "it answers again, and does not stand at once");
        hang.look(&config, 440, None, true);
        assert!(hang.may_stand(&config, 440));
        hang.look(&config, 441, Some(10), true);
        (442..482).for_each(|tick| hang.look(&config, tick, Some(10), false));
        hang.look(&config, 482, None, false);
        assert!(!hang.may_stand(&config, 482), "others may want to lead");
        assert!(hang.may_stand(&config, 501), "nobody does");
    }
}
