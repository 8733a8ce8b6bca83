//! Detects metadata servers that have a full disk or lag behind the leader.
//!
//! Each server checks its own disk and reports to the leader. A leader without free space transfers leadership to a
//! server that has some. The leader also records each server's condition in the replicated state, which logs an event
//! and refuses metadata growth while too few servers have free space (`cairn-meta`, `nodes/mds_health.rs`).

use crate::base::{Room, store};
use crate::core::MdsCore;
use cairn_consensus::{PeerStatus, SnapshotWanted, Status};
use cairn_meta::Command;
use cairn_types::{ClientId, Duration, Instant, MdsId, NodeId, format_size};
use cairn_wire::mds::{Call, MdsCondition, MdsLag, MdsRequest};
use cairn_wire::{Effects, FrameKind, LinkId, Now};
use std::collections::BTreeMap;

/// How often each server looks at its disk, and the leader at the servers.
const LOOK_PERIOD: Duration = Duration::from_secs(1);
/// A report counts for this long.
const REPORT_TERM: Duration = Duration::from_secs(5);
/// Pause between two attempts to hand leadership over.
const HAND_OVER_PAUSE: Duration = Duration::from_secs(5);
/// A server that lacks more entries than this, not only for a moment, lags.
const LAG_MAX: u64 = 1000;
const LAG_MOMENT: Duration = Duration::from_secs(2);
/// A server that has accepted nothing for this long, though there was something, is stale.
const ACCEPTS_NOTHING: Duration = Duration::from_secs(10);
/// One that lacks no more than this has caught up.
const CAUGHT_UP: u64 = 256;

/// What a server said of itself.
#[derive(Clone)]
pub(crate) struct Report {
    pub heard: Instant,
    pub short: bool,
    pub free: u64,
    /// It lacks its state and wants one that contains this index.
    pub state_wanted: u64,
    /// It is about to stop.
    pub stopping: bool,
    /// The directory it runs in.
    pub repository: String,
}

/// How a server follows.
struct Following {
    matched: u64,
    moved: Instant,
    behind_since: Option<Instant>,
}

/// What this server knows of disks. All but its own is a leader's, and volatile.
#[derive(Default)]
pub(crate) struct FreeSpace {
    own: Room,
    looked: Option<Instant>,
    reports: BTreeMap<MdsId, Report>,
    following: BTreeMap<MdsId, Following>,
    handed_over: Option<Instant>,
    /// This server was asked to stop.
    stopping: bool,
}

impl FreeSpace {
    pub fn begin_to_lead(&mut self) {
        self.reports.clear();
        self.following.clear();
        self.handed_over = None;
    }

    /// The last report of a server, unless it is old.
    fn report(&self, mds: MdsId, now: Instant) -> Option<Report> {
        self.reports.get(&mds).filter(|report| now <= report.heard + REPORT_TERM).cloned()
    }

    /// How a server follows now, for how long it has accepted nothing, given how it did before.
    fn lag(&mut self, peer: &PeerStatus, now: Instant, before: MdsLag) -> (MdsLag, Duration) {
        let new = || Following { matched: peer.matched, moved: now, behind_since: None };
        let following = self.following.entry(peer.id).or_insert_with(new);
        if peer.matched > following.matched || peer.lag == 0 {
            (following.matched, following.moved) = (peer.matched, now);
        }
        let since = following.behind_since.unwrap_or(now);
        following.behind_since = (peer.lag > LAG_MAX).then_some(since);
        let silent = now.saturating_since(following.moved);
        let lag = match before {
            _ if peer.in_snapshot => MdsLag::Resync,
            _ if silent >= ACCEPTS_NOTHING => MdsLag::Silent,
            _ if peer.active && peer.lag <= CAUGHT_UP => MdsLag::None,
            _ if following.behind_since.is_some() && now.saturating_since(since) >= LAG_MOMENT => MdsLag::Behind,
            before => before,
        };
        (lag, silent)
    }
}

impl MdsCore {
    /// Looks at the own disk, and as leader at the others.
    pub(crate) fn look_at_room(&mut self, now: Now, effects: &mut Effects) {
        if self.rooms.looked.is_some_and(|at| now.mono < at + LOOK_PERIOD) {
            return;
        }
        self.rooms.looked = Some(now.mono);
        self.follow_moves(effects);
        self.report_lost_writes(now, effects);
        let room = store(&self.meta).base().room();
        let before = std::mem::replace(&mut self.rooms.own, room);
        let free = format_size(room.free);
        let dir = &self.config.repository;
        match (before.short, room.short) {
            (false, true) => effects
                .log
                .push(format!("low on free space on the disk of {dir}: {free} free; continuing as long as possible")),
            (true, false) => effects.log.push(format!("the disk of {dir} has free space again: {free} free")),
            _ => {}
        }
        if room.waits && !before.waits {
            effects.log.push(format!(
                "the image in {dir} cannot be updated until there is free space; the log keeps the new changes"
            ));
        }
        if self.leading {
            self.judge_members(now, effects);
        } else {
            self.report_room(effects);
            self.report_callers(effects);
        }
    }

    /// Begins a planned stop: the cluster hears of it, so that nobody looks for a fault.
    pub fn prepare_stop(&mut self, now: Now, effects: &mut Effects) {
        self.rooms.stopping = true;
        self.rooms.looked = None;
        self.look_at_room(now, effects);
    }

    /// True when the log of events has it that this server stops.
    pub fn is_stop_told(&self) -> bool {
        self.meta.mds_condition(self.config.id).lag == MdsLag::Stopped
    }

    /// Before a planned stop, so that the others need no election. False when there is nothing to wait for: this server
    /// does not lead, or nobody could follow it.
    pub fn hand_over(&mut self, now: Now, effects: &mut Effects) -> bool {
        let next = self.successor(&self.consensus.status(), now, |report| report.is_none_or(|it| !it.stopping));
        let Some(next) = next.filter(|_| self.leading) else { return false };
        effects.log.push(format!("transferring leadership to {next} before stopping"));
        self.consensus.transfer_leader(next).is_ok()
    }

    /// The most advanced voter that is up to date, and whose last report is suitable.
    fn successor(&self, status: &Status, now: Now, is_suitable: impl Fn(Option<Report>) -> bool) -> Option<MdsId> {
        let fits = |peer: &&PeerStatus| {
            let votes = peer.id != self.config.id && status.members.voters.contains_key(&peer.id);
            let is_current = peer.active && !peer.in_snapshot && peer.lag <= CAUGHT_UP;
            votes && is_current && is_suitable(self.rooms.report(peer.id, now.mono))
        };
        status.peers.iter().filter(fits).max_by_key(|peer| peer.matched).map(|peer| peer.id)
    }

    fn report_room(&mut self, effects: &mut Effects) {
        let leader = self.consensus.status().leader;
        let Some(link) = leader.and_then(|leader| self.group.link(leader)) else { return };
        let Room { short, free, .. } = self.rooms.own;
        let state_wanted = if self.state_lost { self.consensus.status().base + 1 } else { 0 };
        let mds = self.config.id;
        let stopping = self.rooms.stopping;
        let repository = self.config.repository.clone();
        let request = MdsRequest::MdsReport { mds, short, free, state_wanted, stopping, repository };
        let call = Call { session: ClientId(0), sequence: 0, acknowledged: 0, wall_ns: 0, request };
        effects.send(link, FrameKind::MdsCall, 0, cairn_wire::encode(&call));
    }

    /// A server told how it is, which is never answered.
    pub(crate) fn room_reported(&mut self, link: LinkId, mds: MdsId, report: Report, effects: &mut Effects) {
        if self.calls.peer(link) != Some(NodeId::Mds(mds)) {
            return effects.log.push(format!("link {link:?} sent a report for {mds} but is not that server"));
        }
        let Report { stopping, state_wanted, .. } = report;
        let wanted_before = self.rooms.reports.insert(mds, report).is_some_and(|old| old.state_wanted > 0);
        // A small image is sent between two periodic looks, and its loss would leave no event.
        if stopping || (state_wanted > 0 && !wanted_before) {
            self.rooms.looked = None;
        }
        // Consensus does not know of it: its log is whole.
        if self.leading && state_wanted > 0 && !self.images.is_sending(mds) {
            self.image_wanted(&SnapshotWanted { to: mds, index_min: state_wanted }, effects);
        }
    }

    /// The directory a metadata server runs in, if this leader has heard it lately.
    pub(crate) fn repository_of(&self, mds: MdsId, now: Instant) -> Option<String> {
        if mds == self.config.id {
            return Some(self.config.repository.clone());
        }
        self.rooms.report(mds, now).map(|report| report.repository)
    }

    fn judge_members(&mut self, now: Now, effects: &mut Effects) {
        if self.meta.identity().is_none() {
            return;
        }
        let status = self.consensus.status();
        if self.meta.leader_told().is_none_or(|(_, term)| term < status.term) {
            self.propose_own(&Command::MdsLeads { mds: self.config.id, term: status.term, wall_ns: now.wall_ns });
        }
        let voters: Vec<MdsId> =
            self.meta.registry().filter(|member| member.info.voter).map(|member| member.info.mds).collect();
        self.rooms.reports.retain(|mds, _| voters.contains(mds));
        for mds in voters {
            let known = self.meta.mds_condition(mds);
            let mut condition = known;
            let mut free = 0;
            let mut lacks = 0;
            let mut silent = Duration::ZERO;
            if mds == self.config.id {
                let lag = if self.rooms.stopping { MdsLag::Stopped } else { MdsLag::None };
                condition = MdsCondition { no_room: self.rooms.own.short, lag };
                free = self.rooms.own.free;
            }
            if let Some(report) = self.rooms.report(mds, now.mono) {
                (condition.no_room, free) = (report.short, report.free);
            }
            if let Some(peer) = status.peers.iter().find(|peer| peer.id == mds) {
                (condition.lag, silent) = self.rooms.lag(peer, now.mono, known.lag);
                lacks = peer.lag;
            }
            if self.rooms.report(mds, now.mono).is_some_and(|report| report.state_wanted > 0) {
                condition.lag = MdsLag::Resync;
            }
            // Until it reports that it goes on: for a while the others still take it for alive.
            let report = self.rooms.report(mds, now.mono);
            if mds != self.config.id && report.map_or(known.lag == MdsLag::Stopped, |report| report.stopping) {
                condition.lag = MdsLag::Stopped;
                // For how long it accepts nothing counts from its return.
                self.rooms.following.remove(&mds);
            }
            if condition != known {
                let silent_s = silent.as_secs();
                let wall_ns = now.wall_ns;
                self.propose_own(&Command::MdsCondition { mds, condition, free, lacks, silent_s, wall_ns });
            }
        }
        self.leave_leading(now, &status, effects);
    }

    /// A leader without room leaves leading to a server that has some and everything else.
    fn leave_leading(&mut self, now: Now, status: &Status, effects: &mut Effects) {
        let paused = self.rooms.handed_over.is_some_and(|at| now.mono < at + HAND_OVER_PAUSE);
        if !self.rooms.own.short || paused {
            return;
        }
        let Some(next) = self.successor(status, now, |report| report.is_some_and(|it| !it.short)) else { return };
        self.rooms.handed_over = Some(now.mono);
        effects.log.push(format!("transferring leadership to {next}, which has free space on its disk"));
        let _ = self.consensus.transfer_leader(next);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Looks at a follower every second and gives what is said of it.
    fn judged(looks: &[(u64, u64, bool, bool)]) -> Vec<MdsLag> {
        let mut rooms = FreeSpace::default();
        let mut lag = MdsLag::None;
        let mut judge = |(second, &(matched, lacks, active, in_snapshot)): (usize, &(u64, u64, bool, bool))| {
            let peer = PeerStatus { id: MdsId(2), matched, lag: lacks, active, in_snapshot };
            (lag, _) = rooms.lag(&peer, Instant(second as u64 * 1_000_000_000), lag);
            lag
        };
        looks.iter().enumerate().map(&mut judge).collect()
    }

    #[test]
    fn what_a_follower_does_is_judged_with_patience() {
        use MdsLag::{Behind, None, Resync, Silent};
        // A burst is no lag; one that lasts is, until it has nearly caught up.
        let burst = (10, 5000, true, false);
        let lags = |matched| (matched, 1001, true, false);
        let looks =
            [burst, (5010, 0, true, false), lags(6000), lags(7000), lags(8000), lags(9000), (9500, 900, true, false)];
        let mut looks = looks.to_vec();
        let mut expected = vec![None, None, None, None, Behind, Behind, Behind];
        looks.push((9900, 256, true, false));
        expected.push(None);
        assert_eq!(judged(&looks), expected);
        // Nothing accepted for ten seconds, then what it lacks is gone from the log, then the image has come.
        let mut looks = vec![(50, 10, false, false); 12];
        looks.extend([
            (50, 9000, true, true),
            (50, 9100, true, true),
            (9000, 300, true, false),
            (9300, 0, true, false),
        ]);
        let mut expected = vec![None; 10];
        expected.extend([Silent, Silent, Resync, Resync, Resync, None]);
        assert_eq!(judged(&looks), expected);
        // One that is idle beside an idle leader is well, however long.
        assert_eq!(judged(&[(7, 0, true, false); 60]), [None; 60]);
    }
}
