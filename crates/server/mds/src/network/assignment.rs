//! Decides what a process that has reported probes next.
//!
//! One chunk server of each host probes the other hosts in turn. Each process repeats its failed probes, and probes a
//! few other servers, the *witnesses*, to tell a bad path from a bad host. Other hosts also probe a server that some
//! process cannot reach.

use super::directory::{Directory, HostKey};
use super::matrix::{Matrix, Reporter, WITNESSES_MAX, earlier};
use cairn_types::{CsId, Duration, Instant, NodeId};
use cairn_wire::mds::network::{Assignment, PROBES_MAX};
use std::net::SocketAddr;

/// The pause between the routine probes of a host.
const ROUTINE_PERIOD: Duration = Duration::from_millis(2500);
/// How often the other chunk servers of a host ask whether they should take over the probing.
const STANDBY_PERIOD: Duration = Duration::from_secs(30);
/// The pause between the probes of a path that has begun to fail.
const SUSPECT_PERIOD: Duration = Duration::from_secs(1);
/// The pause between the probes of a server that somebody else does not reach, or of a witness.
const WITNESS_PERIOD: Duration = Duration::from_secs(2);
/// The pause between the probes of a witness while nothing waits.
const WITNESS_PERIOD_IDLE: Duration = Duration::from_secs(10);
/// A host probes the leader this often at most.
const LEADER_PERIOD: Duration = Duration::from_secs(4);
/// Hosts that a process with a failure tries.
const OWN_WITNESSES: usize = 3;
/// Hosts that are searched for those.
const SEARCH_MAX: usize = 32;
/// Failing paths that are searched for servers which need a second opinion.
const DISPUTES_MAX: usize = 64;

/// Bounds the probes that many hosts could send to one server at once.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ProbeBudget {
    leader: TokenBucket,
    disputed: TokenBucket,
}

/// Allows four probes a second, in bursts of up to eight.
#[derive(Clone, Copy, Debug, Default)]
struct TokenBucket {
    full_at: Instant,
}

impl TokenBucket {
    const REFILL: Duration = Duration::from_millis(250);

    fn take(&mut self, now: Instant) -> bool {
        let has_token = self.full_at < now + Self::REFILL * WITNESSES_MAX as u32;
        if has_token {
            self.full_at = self.full_at.max(now) + Self::REFILL;
        }
        has_token
    }
}

/// For a session that has ended, or a chunk server that is not in the directory yet.
pub(super) fn for_unknown(reporter: NodeId) -> Assignment {
    let again_ms = matches!(reporter, NodeId::Cs(_)).then_some(ROUTINE_PERIOD.as_millis() as u32);
    Assignment { again_ms, ..Assignment::default() }
}

pub(super) struct Planner<'a> {
    pub now: Instant,
    pub reporter: NodeId,
    pub host: HostKey,
    pub leader: NodeId,
    pub wants_witnesses: bool,
    pub directory: &'a Directory,
    pub matrix: &'a Matrix,
    /// True for a server that the leader hears.
    pub hears: &'a dyn Fn(NodeId) -> bool,
}

type Targets = Vec<(NodeId, SocketAddr)>;

impl Planner<'_> {
    /// The assignment, and the reporter's next turn.
    pub fn plan(&self, suspects: &[CsId], budget: &mut ProbeBudget) -> (Assignment, usize) {
        let reporter = self.matrix.reporter(self.reporter).expect("it has just reported");
        let failing: Vec<NodeId> =
            reporter.paths.iter().filter(|(_, path)| path.has_failed()).map(|(target, _)| *target).collect();
        let suspects: Vec<NodeId> = suspects.iter().map(|cs| NodeId::Cs(*cs)).collect();
        let mut targets = Targets::new();
        if self.wants_witnesses || !suspects.is_empty() || !failing.is_empty() {
            let is_idle = suspects.is_empty() && !self.wants_witnesses;
            let period = if is_idle { WITNESS_PERIOD_IDLE } else { WITNESS_PERIOD };
            for witness in self.witnesses(&[&suspects[..], &failing[..]].concat()) {
                self.add(&mut targets, witness, period);
            }
        }
        if reporter.relayed_since.is_some() {
            self.add(&mut targets, self.leader, ROUTINE_PERIOD);
        }
        if failing.contains(&self.leader) {
            for server in self.directory.metadata_servers() {
                self.add(&mut targets, server, WITNESS_PERIOD);
            }
        }
        self.add_followed_up(&mut targets, reporter, &[&suspects[..], &failing[..]].concat());
        let is_elected = self.is_elected();
        let mut turn = reporter.turn;
        let mut is_urgent = !targets.is_empty() || !failing.is_empty();
        if is_elected {
            is_urgent |= self.add_disputed(&mut targets, budget);
            // A host that fails everywhere must not collect a failing path for each server.
            if failing.len() < PROBES_MAX && self.add_routine(&mut targets, reporter, budget) {
                turn += 1;
            }
        }
        let again = self.next_report(reporter, is_elected);
        let reaches_leader = reporter
            .relayed_since
            .is_some_and(|since| reporter.paths.get(&self.leader).is_some_and(|path| path.has_passed_since(since)));
        let again_ms = again.map(|again| again.as_millis() as u32);
        // The results of earlier assignments may still be wanted at once.
        is_urgent |= !matches!(self.reporter, NodeId::Cs(_)) || self.matrix.failing().next().is_some();
        (Assignment { targets, again_ms, is_urgent, reaches_leader, is_isolated: None }, turn)
    }

    /// Those that have waited longest come first, in case not all fit.
    fn add_followed_up(&self, targets: &mut Targets, reporter: &Reporter, servers: &[NodeId]) {
        let mut servers = servers.to_vec();
        servers.sort_by_key(|server| reporter.paths.get(server).map(|path| path.assigned));
        for server in servers {
            let is_confirmed = reporter.paths.get(&server).is_some_and(|path| path.is_confirmed());
            self.add(targets, server, if is_confirmed { ROUTINE_PERIOD } else { SUSPECT_PERIOD });
        }
    }

    fn next_report(&self, reporter: &Reporter, is_elected: bool) -> Option<Duration> {
        let mut failing = reporter.paths.values().filter(|path| path.has_failed()).peekable();
        let has_trouble = failing.peek().is_some() || reporter.relayed_since.is_some() || reporter.waiting.is_some();
        if failing.any(|path| !path.is_confirmed()) {
            Some(SUSPECT_PERIOD)
        } else if is_elected || has_trouble || self.wants_witnesses {
            Some(ROUTINE_PERIOD)
        } else {
            matches!(self.reporter, NodeId::Cs(_)).then_some(STANDBY_PERIOD)
        }
    }

    /// True for the first chunk server of its host that the leader hears.
    fn is_elected(&self) -> bool {
        let Some(host) = self.directory.host(self.host) else { return false };
        let is_candidate = |server: &&NodeId| **server == self.reporter || (self.hears)(**server);
        matches!(self.reporter, NodeId::Cs(_)) && host.servers.iter().find(is_candidate) == Some(&self.reporter)
    }

    /// The address of a server that is reached over the network.
    fn remote_address(&self, target: NodeId) -> Option<SocketAddr> {
        let server = self.directory.get(target).filter(|server| server.host != self.host)?;
        let own_ip = self.directory.get(self.reporter).map(|own| own.addr.ip());
        (own_ip != Some(server.addr.ip())).then_some(server.addr)
    }

    fn is_due(&self, targets: &Targets, target: NodeId, period: Duration) -> bool {
        let is_recent = self
            .matrix
            .path(self.reporter, target)
            .is_some_and(|path| path.is_pending(self.now) || self.now < path.assigned + period);
        let is_listed = targets.iter().any(|(other, _)| *other == target);
        !is_recent && !is_listed && targets.len() < PROBES_MAX && self.remote_address(target).is_some()
    }

    fn add(&self, targets: &mut Targets, target: NodeId, period: Duration) {
        if self.is_due(targets, target, period) {
            targets.extend(self.remote_address(target).map(|addr| (target, addr)));
        }
    }

    /// The position of the first host after the reporter's, so that the hosts share the load.
    fn first_position(&self) -> usize {
        self.directory.position(self.host).map_or_else(|next| next, |own| own + 1)
    }

    /// Running chunk servers on other hosts than those of `doubted`.
    fn witnesses(&self, doubted: &[NodeId]) -> Vec<NodeId> {
        let hosts = self.directory.hosts();
        let doubted: Vec<HostKey> =
            doubted.iter().filter_map(|node| self.directory.get(*node)).map(|server| server.host).collect();
        let following = hosts.iter().cycle().skip(self.first_position()).take(hosts.len().min(SEARCH_MAX));
        let is_witness = |server: &&NodeId| matches!(server, NodeId::Cs(_)) && (self.hears)(**server);
        let others = following.filter(|host| host.key != self.host && !doubted.contains(&host.key));
        // A witness that fails is followed up. Further ones would make that list grow without end.
        let count = if doubted.len() < WITNESSES_MAX { OWN_WITNESSES } else { 1 };
        others.filter_map(|host| host.servers.iter().find(is_witness).copied()).take(count).collect()
    }

    /// Adds the servers that somebody else does not reach. True if it has added one.
    fn add_disputed(&self, targets: &mut Targets, budget: &mut ProbeBudget) -> bool {
        let count_before = targets.len();
        for (_, target, path) in self.matrix.failing().take(DISPUTES_MAX) {
            let period = if path.is_confirmed() { 2 * WITNESS_PERIOD } else { WITNESS_PERIOD };
            if self.is_due(targets, target, period) && budget.disputed.take(self.now) {
                self.add(targets, target, period);
            }
        }
        targets.len() > count_before
    }

    /// Adds the leader and the next server in turn, if they are due. True when the turn is over.
    fn add_routine(&self, targets: &mut Targets, reporter: &Reporter, budget: &mut ProbeBudget) -> bool {
        if self.is_due(targets, self.leader, LEADER_PERIOD) && budget.leader.take(self.now) {
            self.add(targets, self.leader, LEADER_PERIOD);
        }
        let hosts = self.directory.hosts();
        // Urgent reports come in between.
        let recent = earlier(self.now, ROUTINE_PERIOD / 2);
        if hosts.len() < 2 || reporter.paths.values().any(|path| path.assigned > recent) {
            return false;
        }
        let other_count = hosts.len() - 1;
        let host = &hosts[(self.first_position() + reporter.turn % other_count) % hosts.len()];
        let round = self.first_position() + reporter.turn / other_count;
        let mut servers = host.servers.iter().cycle().skip(round % host.servers.len()).take(host.servers.len());
        // A metadata server that the leader does not hear may only be cut off from it.
        let is_wanted = |server: &&NodeId| matches!(server, NodeId::Mds(_)) || (self.hears)(**server);
        if let Some(server) = servers.find(is_wanted) {
            self.add(targets, *server, Duration::ZERO);
        }
        true
    }
}
