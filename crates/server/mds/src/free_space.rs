//! Detects metadata servers that have a full disk or lag behind the leader.
//!
//! Each server checks its own disk and reports to the leader. A leader without free space transfers leadership to a
//! server that has some. The leader also records each server's condition in the replicated state, which logs an event
//! and refuses metadata growth while too few servers have free space (`cairn-meta`, `nodes/mds_health.rs`).

use crate::base::{Room, store};
use crate::context::{Context, context};
use crate::core::{MdsConfig, MdsCore};
use crate::image::Images;
use cairn_consensus::{PeerStatus, SnapshotWanted, Status};
use cairn_meta::Command;
use cairn_types::{ClientId, Duration, Instant, MdsId, NodeId, format_size};
use cairn_wire::mds::{Call, MdsCondition, MdsLag, MdsRequest};
use cairn_wire::{Effects, FrameKind, LinkId, Now};
use std::collections::BTreeMap;

/// How often each server measures its disk, and the leader checks the followers.
const POLL_PERIOD: Duration = Duration::from_secs(1);
/// A report counts for this long.
const REPORT_TERM: Duration = Duration::from_secs(5);
/// Pause between two attempts to hand leadership over.
const HAND_OVER_PAUSE: Duration = Duration::from_secs(5);
/// A follower lags when it lacks more entries than this for `LAG_MOMENT`.
const LAG_MAX: u64 = 1000;
const LAG_MOMENT: Duration = Duration::from_secs(2);
/// A follower that has accepted none of its missing entries for this long is unreachable.
const STALLED_AFTER: Duration = Duration::from_secs(10);
/// One that lacks no more than this has caught up.
const CAUGHT_UP: u64 = 256;

/// A follower's report of its own condition.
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

/// The replication progress of a follower.
struct FollowerProgress {
    matched: u64,
    moved: Instant,
    behind_since: Option<Instant>,
}

/// The free space of this server and, on the leader, the condition of the followers. None of it is stored.
#[derive(Default)]
pub(crate) struct FreeSpace {
    own: Room,
    polled_at: Option<Instant>,
    reports: BTreeMap<MdsId, Report>,
    following: BTreeMap<MdsId, FollowerProgress>,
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

    /// Classifies the lag of a follower, which was `before`. Also returns for how long it has accepted no entry.
    fn lag(&mut self, peer: &PeerStatus, now: Instant, before: MdsLag) -> (MdsLag, Duration) {
        let new = || FollowerProgress { matched: peer.matched, moved: now, behind_since: None };
        let following = self.following.entry(peer.id).or_insert_with(new);
        if peer.matched > following.matched || peer.lag == 0 {
            following.matched = peer.matched;
            following.moved = now;
        }
        let since = following.behind_since.unwrap_or(now);
        following.behind_since = (peer.lag > LAG_MAX).then_some(since);
        let silent = now.saturating_since(following.moved);
        let lag = match before {
            _ if peer.in_snapshot => MdsLag::Resync,
            _ if silent >= STALLED_AFTER => MdsLag::Silent,
            _ if peer.active && peer.lag <= CAUGHT_UP => MdsLag::None,
            _ if following.behind_since.is_some() && now.saturating_since(since) >= LAG_MOMENT => MdsLag::Behind,
            before => before,
        };
        (lag, silent)
    }

    fn measure_disk(&mut self, context: &Context<'_>, effects: &mut Effects) {
        let room = store(context.meta).base().room();
        let before = std::mem::replace(&mut self.own, room);
        let free = format_size(room.free);
        let dir = &context.config.repository;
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
    }

    /// The most advanced voter that is up to date, and whose last report is suitable.
    fn successor(
        &self,
        config: &MdsConfig,
        status: &Status,
        now: Now,
        is_suitable: impl Fn(Option<Report>) -> bool,
    ) -> Option<MdsId> {
        let fits = |peer: &&PeerStatus| {
            let votes = peer.id != config.id && status.members.voters.contains_key(&peer.id);
            let is_current = peer.active && !peer.in_snapshot && peer.lag <= CAUGHT_UP;
            votes && is_current && is_suitable(self.report(peer.id, now.mono))
        };
        status.peers.iter().filter(fits).max_by_key(|peer| peer.matched).map(|peer| peer.id)
    }

    fn send_report(&self, context: &Context<'_>, is_state_lost: bool, effects: &mut Effects) {
        let Some(link) = context.leader_link() else { return };
        let Room { short, free, .. } = self.own;
        let state_wanted = if is_state_lost { context.consensus.status().base + 1 } else { 0 };
        let mds = context.config.id;
        let stopping = self.stopping;
        let repository = context.config.repository.clone();
        let request = MdsRequest::MdsReport { mds, short, free, state_wanted, stopping, repository };
        let call = Call { session: ClientId(0), sequence: 0, acknowledged: 0, wall_ns: 0, request };
        effects.send(link, FrameKind::MdsCall, 0, cairn_wire::encode(&call));
    }

    /// Handles the report of a follower. It gets no reply.
    pub fn handle_report(
        &mut self,
        context: &mut Context<'_>,
        images: &mut Images,
        link: LinkId,
        mds: MdsId,
        report: Report,
        effects: &mut Effects,
    ) {
        if context.calls.peer(link) != Some(NodeId::Mds(mds)) {
            return effects.log.push(format!("link {link:?} sent a report for {mds} but is not that server"));
        }
        let Report { stopping, state_wanted, .. } = report;
        let wanted_before = self.reports.insert(mds, report).is_some_and(|old| old.state_wanted > 0);
        // A small image is sent between two periodic looks, and its loss would leave no event.
        if stopping || (state_wanted > 0 && !wanted_before) {
            self.polled_at = None;
        }
        // Consensus does not ask for this image, because the follower's log is complete.
        if context.leading && state_wanted > 0 && !images.is_sending(mds) {
            images.image_wanted(context, &SnapshotWanted { to: mds, index_min: state_wanted }, effects);
        }
    }

    /// The directory a metadata server runs in, if this leader has heard it recently.
    pub fn repository_of(&self, config: &MdsConfig, mds: MdsId, now: Instant) -> Option<String> {
        if mds == config.id {
            return Some(config.repository.clone());
        }
        self.report(mds, now).map(|report| report.repository)
    }

    fn record_conditions(&mut self, context: &mut Context<'_>, now: Now, effects: &mut Effects) {
        if context.meta.identity().is_none() {
            return;
        }
        let status = context.consensus.status();
        if context.meta.leader_told().is_none_or(|(_, term)| term < status.term) {
            context.propose_own(&Command::MdsLeads { mds: context.config.id, term: status.term, wall_ns: now.wall() });
        }
        let voters: Vec<MdsId> =
            context.meta.registry().filter(|member| member.info.voter).map(|member| member.info.mds).collect();
        self.reports.retain(|mds, _| voters.contains(mds));
        for mds in voters {
            let known = context.meta.mds_condition(mds);
            let mut condition = known;
            let mut free = 0;
            let mut lacks = 0;
            let mut silent = Duration::ZERO;
            if mds == context.config.id {
                let lag = if self.stopping { MdsLag::Stopped } else { MdsLag::None };
                condition = MdsCondition { no_room: self.own.short, lag };
                free = self.own.free;
            }
            if let Some(report) = self.report(mds, now.mono) {
                condition.no_room = report.short;
                free = report.free;
            }
            if let Some(peer) = status.peers.iter().find(|peer| peer.id == mds) {
                (condition.lag, silent) = self.lag(peer, now.mono, known.lag);
                lacks = peer.lag;
            }
            if self.report(mds, now.mono).is_some_and(|report| report.state_wanted > 0) {
                condition.lag = MdsLag::Resync;
            }
            // It counts as stopped until it reports again, although Raft sees it as active for a while.
            let report = self.report(mds, now.mono);
            if mds != context.config.id && report.map_or(known.lag == MdsLag::Stopped, |report| report.stopping) {
                condition.lag = MdsLag::Stopped;
                // Its timeout starts again when it returns.
                self.following.remove(&mds);
            }
            if condition != known {
                let silent_s = silent.as_secs();
                let wall_ns = now.wall();
                context.propose_own(&Command::MdsCondition { mds, condition, free, lacks, silent_s, wall_ns });
            }
        }
        self.transfer_if_full(context, now, &status, effects);
    }

    /// A leader that is low on space transfers leadership to an up-to-date server that is not.
    fn transfer_if_full(&mut self, context: &mut Context<'_>, now: Now, status: &Status, effects: &mut Effects) {
        let paused = self.handed_over.is_some_and(|at| now.mono < at + HAND_OVER_PAUSE);
        if !self.own.short || paused {
            return;
        }
        let Some(next) =
            self.successor(context.config, status, now, |report| report.is_some_and(|report| !report.short))
        else {
            return;
        };
        self.handed_over = Some(now.mono);
        effects.log.push(format!("transferring leadership to {next}, which has free space on its disk"));
        let _ = context.consensus.transfer_leader(next);
    }

    /// False if the next poll is not due yet.
    fn begin_poll(&mut self, now: Now) -> bool {
        if self.polled_at.is_some_and(|at| now.mono < at + POLL_PERIOD) {
            return false;
        }
        self.polled_at = Some(now.mono);
        true
    }

    /// Makes the next poll due at once, so that it reports the stop.
    fn note_stopping(&mut self) {
        self.stopping = true;
        self.polled_at = None;
    }

    pub fn check(&self) {
        if let Some((transferred, polled)) = self.handed_over.zip(self.polled_at) {
            assert!(transferred <= polled, "leadership is transferred only on a measurement of the disk");
        }
    }
}

impl MdsCore {
    /// Measures the disk and sends the periodic reports. The leader records the condition of each voter.
    pub(crate) fn poll_condition(&mut self, now: Now, effects: &mut Effects) {
        if !self.free_space.begin_poll(now) {
            return;
        }
        self.follow_moves(effects);
        self.lost_writes.report_lost_writes(&mut context!(self), now, effects);
        self.free_space.measure_disk(&context!(self), effects);
        if self.leading {
            self.free_space.record_conditions(&mut context!(self), now, effects);
        } else {
            self.free_space.send_report(&context!(self), self.state_lost, effects);
            self.liveness.report_callers(&context!(self), effects);
        }
    }

    /// Begins a planned stop: the cluster hears of it, so that nobody looks for a fault.
    pub fn prepare_stop(&mut self, now: Now, effects: &mut Effects) {
        self.free_space.note_stopping();
        self.poll_condition(now, effects);
    }

    /// True once the replicated state records that this server stops.
    pub fn is_stop_told(&self) -> bool {
        self.meta.mds_condition(self.config.id).lag == MdsLag::Stopped
    }

    /// Transfers leadership before a planned stop, to avoid an election timeout. False if this server does not lead or
    /// has no successor.
    pub fn hand_over(&mut self, now: Now, effects: &mut Effects) -> bool {
        let next = self.free_space.successor(&self.config, &self.consensus.status(), now, |report| {
            report.is_none_or(|report| !report.stopping)
        });
        let Some(next) = next.filter(|_| self.leading) else { return false };
        effects.log.push(format!("transferring leadership to {next} before stopping"));
        self.consensus.transfer_leader(next).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Polls a follower every second, and returns its lag each time.
    fn lags_of(looks: &[(u64, u64, bool, bool)]) -> Vec<MdsLag> {
        let mut free_space = FreeSpace::default();
        let mut lag = MdsLag::None;
        let mut judge = |(second, &(matched, lacks, active, in_snapshot)): (usize, &(u64, u64, bool, bool))| {
            let peer = PeerStatus { id: MdsId(2), matched, lag: lacks, active, in_snapshot };
            (lag, _) = free_space.lag(&peer, Instant(second as u64 * 1_000_000_000), lag);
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
        assert_eq!(lags_of(&looks), expected);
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
        assert_eq!(lags_of(&looks), expected);
        // One that is idle beside an idle leader is well, however long.
        assert_eq!(lags_of(&[(7, 0, true, false); 60]), [None; 60]);
    }
}
