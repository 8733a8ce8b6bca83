//! Transfers leadership away from a node whose disk hangs.
//!
//! The followers can commit without the leader's log, but the leader answers only once its own log has the entry (C3).
//! So every change would wait for that disk. A leader whose group write has been in flight for [`HANGS_AFTER`] election
//! timeouts hands over to a voter with a complete log.
//!
//! A disk that hung once usually hangs again. So the node does not campaign during a hang and for [`TRUSTED_AFTER`]
//! timeouts afterwards, unless there has been no leader for [`NEEDED_AFTER`].

use crate::config::Config;
use crate::node::Node;
use crate::output::Output;
use cairn_stdx::planted;
use cairn_types::MdsId;
use raft::{INVALID_ID, StateRole};

/// Election timeouts (0.5 s) after which a group in flight counts as hanging.
const HANGS_AFTER: u64 = 4;
/// Election timeouts after a hang until the node campaigns again. It is also the pause between attempts to transfer
/// leadership, during which proposals wait.
const TRUSTED_AFTER: u64 = 20;
/// Election timeouts without a leader after which the node campaigns anyway.
const NEEDED_AFTER: u64 = 6;

/// Detects a hanging log disk. All times are in ticks.
#[derive(Default)]
pub(crate) struct HangDetector {
    /// The group in flight, by its number, and when it was first seen.
    group: Option<(u64, u64)>,
    hangs: bool,
    trusted_from: u64,
    leader_seen: u64,
    next_transfer_tick: u64,
}

impl HangDetector {
    /// Called on each tick with the number of the group in flight.
    fn observe(&mut self, config: &Config, ticks: u64, group: Option<u64>, has_leader: bool) {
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

    /// True if the state of the disk allows a campaign.
    pub fn allows_campaign(&self, config: &Config, ticks: u64) -> bool {
        !self.hangs && (ticks >= self.trusted_from || self.is_needed(config, ticks))
    }

    /// True when nobody has led for so long that a poor leader is better than none.
    pub fn is_needed(&self, config: &Config, ticks: u64) -> bool {
        ticks - self.leader_seen >= NEEDED_AFTER * u64::from(config.election_ticks)
    }
}

impl Node {
    pub(crate) fn tick_hang(&mut self, config: &Config, out: &mut Output) {
        let raft = &self.raw.raft;
        self.hang.observe(config, self.ticks, self.wal.group_in_flight(), raft.leader_id != INVALID_ID);
        let leads = raft.state == StateRole::Leader && raft.lead_transferee.is_none();
        if !self.hang.hangs
            || !leads
            || self.ticks < self.hang.next_transfer_tick
            || planted!("raft_leads_on_hung_disk")
        {
            return;
        }
        let Some(next) = self.healthy_voter() else { return };
        self.hang.next_transfer_tick = self.ticks + TRUSTED_AFTER * u64::from(config.election_ticks);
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
        // The id breaks ties, because raft-rs keeps its peers in an unordered map.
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
        let mut hang = HangDetector::default();
        for tick in 0..200 {
            hang.observe(&config, tick, Some(tick / 30), true); // Busy without a pause, 1.5 s for each group.
            assert!(!hang.hangs && hang.allows_campaign(&config, tick));
        }
        (200..240).for_each(|tick| hang.observe(&config, tick, Some(9), true));
        assert!(!hang.hangs);
        hang.observe(&config, 240, Some(9), true);
        assert!(hang.hangs && !hang.allows_campaign(&config, 240));
        hang.observe(&config, 250, None, true);
        assert!(!hang.hangs && !hang.allows_campaign(&config, 250), "it answers again, and does not stand at once");
        hang.observe(&config, 440, None, true);
        assert!(hang.allows_campaign(&config, 440));
        hang.observe(&config, 441, Some(10), true);
        (442..482).for_each(|tick| hang.observe(&config, tick, Some(10), false));
        hang.observe(&config, 482, None, false);
        assert!(!hang.allows_campaign(&config, 482), "others may want to lead");
        assert!(hang.allows_campaign(&config, 501), "nobody does");
    }
}
