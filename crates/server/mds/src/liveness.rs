//! The leader's failure detector for chunk servers. A *verdict* is a command that marks one inactive or offline.
//! Design: `docs/design/overload.md`.
//!
//! All of it is volatile. A new leader starts as if it had just heard every server.

mod brake;

use crate::admission::Admission;
use crate::context::Context;
use brake::Brake;
pub(crate) use brake::CALLERS_REPORT;
use cairn_meta::Command;
use cairn_stdx::planted;
use cairn_types::{CsId, Duration, Instant};
use cairn_wire::mds::{CsInfo, CsState, CsStats};
use cairn_wire::{Effects, Now};
use std::collections::{BTreeMap, BTreeSet};

/// A chunk server without a heartbeat for this long is inactive.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(4);
/// The timeout for a server's first contact with a new leader. It may wait for the old leader's reply (3 s) or for a
/// handshake (5 s), and then try the others with pauses of up to 2 s.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(8);
/// While others keep arriving, such a server is waited for longer, but no longer than this.
const ARRIVALS_MAX: Duration = Duration::from_secs(120);
/// More than a tenth of the servers, in several failure domains, are waited for this long even if none arrives.
const GATHERING_MAX: Duration = Duration::from_secs(30);
/// A chunk server whose link broke gets this long to come back before it counts as inactive.
const SERVER_LINK_GRACE: Duration = Duration::from_millis(1500);
/// A server has missed two heartbeats.
const QUIET: Duration = Duration::from_millis(2500);
/// After a stall of this length, chunk servers may have left to look for another leader.
const LONG_STALL: Duration = Duration::from_secs(2);
/// Statistics of a chunk server enter the log this often at most, unless they moved a lot.
const STATS_PERIOD: Duration = Duration::from_secs(20);

struct Server {
    heard: Instant,
    link_lost: Option<Instant>,
    /// Zero until its first heartbeat.
    boot: u64,
    /// A client does not reach it.
    missed: bool,
    stats: CsStats,
    logged: CsStats,
    logged_at: Option<Instant>,
}

impl Server {
    /// A server that counts as seen now. `logged` has its statistics in the log.
    fn new(now: Instant, boot: u64, stats: CsStats, logged: CsStats) -> Self {
        let [stats, logged] = [stats, logged].map(|stats| CsStats { flags: stats.flags.of_disk(), ..stats });
        Self { heard: now, link_lost: None, boot, missed: false, stats, logged, logged_at: None }
    }

    /// It has not contacted this leader yet, and no client has reported it.
    fn is_awaited(&self) -> bool {
        self.boot == 0 && !self.missed
    }

    /// There is evidence beyond a timeout: a client has reported it, or its host closed the link.
    fn is_reported(&self) -> bool {
        self.missed || self.link_lost.is_some_and(|at| at <= self.heard + QUIET)
    }
}

#[derive(Default)]
pub(crate) struct Liveness {
    servers: BTreeMap<CsId, Server>,
    /// The tokens of verdicts that are proposed and not yet applied. A second one could outlast the server's return.
    verdicts: BTreeMap<CsId, u64>,
    begun: Instant,
    /// The time of the latest first contact of a server.
    last_arrival: Instant,
    /// The length of this leader's present stall. Broken links are blamed on it until `links_excused_until`.
    stall: Duration,
    links_excused_until: Instant,
    /// More than a tenth of the servers have yet to find this leader.
    is_gathering: bool,
    brake: Brake,
}

impl Liveness {
    pub fn begin(&mut self, now: Instant, servers: &[CsInfo]) {
        *self = Self { begun: now, brake: self.brake.for_next_term(), ..Self::default() };
        self.admit(now, servers);
    }

    fn admit(&mut self, now: Instant, servers: &[CsInfo]) {
        for info in servers {
            self.servers.entry(info.cs).or_insert(Server::new(now, 0, info.stats, info.stats));
        }
    }

    /// Extends all timeouts by `lost`, the time for which this leader was stalled.
    pub fn extend_timeouts(&mut self, now: Instant, lost: Duration) {
        let before = self.stall;
        self.stall = if lost.is_zero() { lost } else { before + lost };
        if lost.is_zero() {
            return;
        }
        let later = |time: Instant| now.min(time + lost);
        self.begun = later(self.begun);
        self.last_arrival = later(self.last_arrival);
        let is_long = lost >= LONG_STALL || (before < LONG_STALL && self.stall >= LONG_STALL);
        if is_long {
            self.links_excused_until = now + HEARTBEAT_TIMEOUT;
        }
        for server in self.servers.values_mut() {
            server.heard = later(server.heard);
            server.link_lost = server.link_lost.map(later);
            if is_long && now <= server.heard + HEARTBEAT_TIMEOUT {
                server.heard = now;
                server.link_lost = None;
            }
        }
    }

    /// The log already has a heartbeat of this process, so its first one to this leader need not be logged.
    pub fn resume_server(&mut self, cs: CsId, boot: u64, logged: CsStats, now: Instant) {
        if let Some(server) = self.servers.get_mut(&cs).filter(|server| server.boot == 0) {
            server.boot = boot;
            server.logged = logged;
            server.logged_at = Some(now);
            self.last_arrival = now;
        }
    }

    /// Records a heartbeat. True when it must be logged, because it has durable news (`lasting`) or its statistics have
    /// changed.
    pub fn heard_server(&mut self, cs: CsId, boot: u64, stats: &CsStats, lasting: bool, now: Instant) -> bool {
        self.server_is_alive(cs, now);
        let new = || Server::new(now, boot, *stats, CsStats::default());
        let server = self.servers.entry(cs).or_insert_with(new);
        server.stats = *stats;
        let restarted = std::mem::replace(&mut server.boot, boot) != boot;
        let moved = stats.capacity != server.logged.capacity
            || stats.flags != server.logged.flags
            || stats.used.abs_diff(server.logged.used) > (stats.capacity / 64).max(1)
            // Placement counts thin chunks, which take almost no space yet.
            || stats.chunks.saturating_sub(server.logged.chunks) > (stats.capacity / 64 / cairn_types::CHUNK_SIZE_DEFAULT).max(256);
        let old = server.logged_at.is_none_or(|at| now >= at + STATS_PERIOD);
        let differs = stats.used != server.logged.used || stats.chunks != server.logged.chunks;
        let late = old && differs && !planted!("server_figures_told_once");
        // It follows a verdict in the log, and undoes it.
        let undoes_verdict = self.verdicts.contains_key(&cs);
        let news = lasting || restarted || server.logged_at.is_none() || moved || late || undoes_verdict;
        if news {
            server.logged = *stats;
            server.logged_at = Some(now);
        }
        news
    }

    /// A server has shown that it runs.
    pub fn server_is_alive(&mut self, cs: CsId, now: Instant) {
        if let Some(server) = self.servers.get_mut(&cs) {
            let is_back = now > server.heard + QUIET;
            if server.boot == 0 || (is_back && self.brake.is_on()) {
                self.last_arrival = now;
            }
            server.heard = now;
            server.link_lost = None;
            server.missed &= server.boot == 0;
        }
    }

    pub fn lost_server(&mut self, cs: CsId, now: Instant) {
        if let Some(server) = self.servers.get_mut(&cs).filter(|_| now >= self.links_excused_until) {
            server.link_lost = Some(now);
        }
    }

    /// True unless a server has lost its link or missed two heartbeats.
    pub fn is_heard(&self, cs: CsId, now: Instant) -> bool {
        self.servers.get(&cs).is_none_or(|server| server.link_lost.is_none() && now <= server.heard + QUIET)
    }

    /// True for a server that was heard within `term`, and whose host has not ended its link.
    pub fn fell_silent_within(&self, cs: CsId, now: Instant, term: Duration) -> bool {
        let is_recent = |server: &Server| server.boot != 0 && now < server.heard + term;
        self.servers.get(&cs).is_some_and(|server| is_recent(server) && !server.is_reported())
    }

    /// A client has reported a server as failed. That shortens its timeout, because an active server gets new replicas
    /// and writes would wait for them.
    pub fn missed_server(&mut self, cs: CsId) {
        if let Some(server) = self.servers.get_mut(&cs) {
            server.missed = true;
        }
    }

    /// When a server becomes inactive, unless a heartbeat arrives.
    fn deadline(&self, server: &Server) -> Instant {
        // The longer the others take to find this leader, the further apart the last ones come. After a restart they
        // serve no client until then, so a client's report says little.
        let last_arrival = self.last_arrival.min(self.begun + ARRIVALS_MAX);
        let gap = last_arrival.saturating_since(self.begun).min(FIRST_CONTACT_TIMEOUT);
        let silent = if server.is_awaited() && planted!("arrivals_are_not_awaited") {
            server.heard + FIRST_CONTACT_TIMEOUT
        } else if server.is_awaited() {
            (server.heard + FIRST_CONTACT_TIMEOUT).max(last_arrival + gap.max(HEARTBEAT_TIMEOUT))
        } else if server.boot == 0 {
            (server.heard + HEARTBEAT_TIMEOUT).max(last_arrival + gap)
        } else {
            server.heard + HEARTBEAT_TIMEOUT
        };
        server.link_lost.map_or(silent, |at| silent.min(at + SERVER_LINK_GRACE))
    }

    /// True while the servers that have yet to find this leader are too many, and too far apart, to have died with the
    /// last one. More likely a metadata server that accepts links and does not answer holds them up.
    fn awaits_many(&self, servers: &[CsInfo], now: Instant) -> bool {
        let awaited = servers.iter().filter(|info| info.state.serves() && self.servers[&info.cs].is_awaited());
        let domains: BTreeSet<_> = awaited.map(|info| brake::domain_of(&info.location)).collect();
        let is_early = now < self.begun + GATHERING_MAX && !planted!("arrivals_are_not_awaited");
        self.is_gathering && is_early && domains.len() > 1
    }

    /// True while sweeps and moves would act on a picture of the servers that may be wrong.
    pub fn is_unsettled(&self) -> bool {
        self.is_gathering || self.brake.is_on()
    }

    /// True when it is not known whether a server lives: verdicts are withheld, or this leader has not heard it
    /// yet. One that was inactive may have come back with this leader, as all do in a recovered cluster.
    pub fn is_in_doubt(&self, servers: &[CsInfo], now: Instant) -> bool {
        let is_awaited = |info: &CsInfo| {
            let Some(server) = self.servers.get(&info.cs).filter(|server| server.boot == 0) else { return false };
            info.state.serves() || (info.state == CsState::Inactive && now <= server.heard + FIRST_CONTACT_TIMEOUT)
        };
        self.brake.is_on() || servers.iter().any(is_awaited)
    }

    /// Puts the statistics of the last heartbeats in place of those in the log.
    pub fn overlay_stats(&self, servers: &mut [CsInfo]) {
        for info in servers {
            if let Some(server) = self.servers.get(&info.cs) {
                let flags = info.stats.flags.with(server.stats.flags);
                info.stats = CsStats { flags, ..server.stats };
            }
        }
    }

    /// The proposal with this token was applied or dropped.
    pub fn proposal_ended(&mut self, token: u64) {
        self.verdicts.retain(|_, proposal| *proposal != token);
    }

    /// On a follower: a chunk server has tried to register here.
    pub fn note_caller(&mut self, cs: CsId) {
        self.brake.note_caller(cs);
    }

    pub fn is_brake_on(&self) -> bool {
        self.brake.is_on()
    }

    /// Proposes the verdicts that are due. True when one waits for proof that the log makes progress.
    pub fn propose_verdicts(
        &mut self,
        context: &mut Context<'_>,
        admission: &Admission,
        now: Now,
        effects: &mut Effects,
    ) -> bool {
        let offline_after = Duration::from_secs(context.meta.config("mds.wd.offline_tout"));
        if context.meta.servers().any(|(cs, _)| !self.servers.contains_key(&cs)) {
            // Registered under this leader and not heard since: begin to count now.
            self.admit(now.mono, &context.meta.cs_infos());
        }
        let mut serving = 0;
        let mut unheard = 0;
        let mut silent = 0;
        let mut due = Vec::new();
        let mut next_offline = Instant(u64::MAX);
        for (cs, state) in context.meta.servers() {
            let server = &self.servers[&cs];
            let (deadline, verdict) = match state {
                CsState::Active | CsState::Draining => (self.deadline(server), CsState::Inactive),
                CsState::Inactive => (server.heard + offline_after, CsState::Offline),
                _ => continue,
            };
            if verdict == CsState::Offline && now.mono <= deadline {
                next_offline = next_offline.min(deadline);
            }
            serving += usize::from(state.serves());
            unheard += usize::from(state.serves() && server.is_awaited());
            silent += usize::from(state.serves() && server.boot == 0);
            if now.mono > deadline && !self.verdicts.contains_key(&cs) {
                due.push((cs, deadline, verdict));
            }
        }
        // The disks of a host go offline together. Some of them alone would look like too many single failures.
        due.retain(|(_, deadline, verdict)| *verdict != CsState::Offline || next_offline > *deadline + QUIET);
        self.is_gathering = unheard >= brake::MASS_MIN && 10 * unheard > serving;
        if !due.is_empty() && self.awaits_many(&context.meta.cs_infos(), now.mono) {
            due.retain(|(cs, _, verdict)| *verdict != CsState::Inactive || !self.servers[cs].is_awaited());
        }
        if silent >= brake::MASS_MIN && 2 * silent > serving && now.mono <= self.begun + FIRST_CONTACT_TIMEOUT {
            // While a cluster starts, clients report all of its servers.
            due.retain(|(cs, _, verdict)| *verdict != CsState::Inactive || self.servers[cs].boot != 0);
        }
        if !due.is_empty() && !planted!("only_heartbeats_are_heard") {
            let waiting = context.calls.waiting_servers();
            due.retain(|(cs, ..)| !waiting.contains(cs));
        }
        let is_unreported = |(cs, _, verdict): &(CsId, Instant, CsState)| {
            *verdict == CsState::Inactive && !self.servers[cs].is_reported()
        };
        let has_suspects = due.iter().any(is_unreported);
        if self.update_brake(context, now, has_suspects, effects) {
            due.retain(|(cs, _, verdict)| *verdict == CsState::Inactive && self.servers[cs].is_reported());
        }
        let mut is_waiting = false;
        for (cs, deadline, state) in due {
            // A verdict that stuck in the log would take effect however often its server was heard meanwhile.
            if !admission.has_progressed_since(deadline) && !planted!("verdict_waits_in_the_log") {
                is_waiting = true;
                continue;
            }
            let token = context.calls.next_token();
            let verdict = Command::CsSilent { cs, state, wall_ns: now.wall() };
            if context.consensus.propose(token, verdict.encode()).is_ok() {
                self.verdicts.insert(cs, token);
            }
        }
        is_waiting
    }

    pub fn check(&self) {
        if let Some((cs, _)) = self.verdicts.first_key_value() {
            assert!(self.servers.contains_key(cs), "{cs} is being marked down but is not watched");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_a_client_misses_is_awaited_while_the_others_are_slow_to_arrive() {
        let at = |second: u64| Instant(0) + Duration::from_secs(100 + second);
        let deadlines_after = |arrival: u64| {
            let mut liveness = Liveness { begun: at(0), ..Liveness::default() };
            let unheard = |cs: u32| (CsId(cs), Server::new(at(0), 0, CsStats::default(), CsStats::default()));
            liveness.servers.extend([1, 2, 3].map(unheard));
            liveness.missed_server(CsId(1));
            liveness.server_is_alive(CsId(3), at(arrival));
            [1, 2].map(|cs| liveness.deadline(&liveness.servers[&CsId(cs)]))
        };
        assert_eq!(deadlines_after(1), [at(4), at(8)], "it has died with the last leader");
        assert_eq!(deadlines_after(3), [at(6), at(8)]);
        assert_eq!(deadlines_after(20), [at(28), at(28)], "one attempt to connect may fail");
    }

    #[test]
    fn figures_that_go_back_to_what_was_logged_before_are_news() {
        let mut liveness = Liveness::default();
        let mut hear = |used: u64, lasting: bool, second: u64| {
            let stats = CsStats { capacity: 1 << 30, used, ..CsStats::default() };
            liveness.heard_server(CsId(1), 1, &stats, lasting, Instant(0) + Duration::from_secs(second))
        };
        assert!(hear(4096, false, 1), "the first");
        assert!(hear(8192, true, 2), "what it says besides takes its figures along");
        assert!(!hear(8192, false, 30));
        assert!(hear(4096, false, 31), "the log says 8192");
    }
}
