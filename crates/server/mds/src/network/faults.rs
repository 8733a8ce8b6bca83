//! Attributes the paths that keep failing to hosts, or to pairs of hosts.

use super::directory::{Directory, HostKey};
use super::matrix::{Matrix, Path, earlier};
use cairn_types::{CsId, Duration, HostId, Instant, NodeId};
use cairn_wire::mds::network::ProbeOutcome;
use std::collections::{BTreeMap, BTreeSet};

/// Older probes that have passed say nothing of a fault.
const EVIDENCE_TERM: Duration = Duration::from_secs(15);
/// A host with this many failing peers is at fault, however many others it reaches.
const PEERS_CERTAIN: usize = 4;
const FAULTS_MAX: usize = 256;

#[derive(Clone, Copy, Debug)]
struct Failure {
    reporter: NodeId,
    target: NodeId,
    path: Path,
}

impl Failure {
    fn is_copy_path(&self) -> bool {
        matches!((self.reporter, self.target), (NodeId::Cs(_), NodeId::Cs(_)))
    }

    /// The other end, if `host` is one.
    fn peer_of(&self, host: HostKey) -> Option<HostKey> {
        if self.path.from == host { Some(self.path.to) } else { (self.path.to == host).then_some(self.path.from) }
    }
}

/// A faulty host or pair of hosts. Callers see it as [`cairn_wire::mds::network::Fault`].
#[derive(Debug)]
pub(super) struct Fault {
    pub host: HostKey,
    pub peers: BTreeSet<HostKey>,
    pub is_partial: bool,
    failures: Vec<Failure>,
}

impl Fault {
    fn new(host: HostKey, failures: Vec<Failure>, passes: &[(NodeId, &Path)]) -> Self {
        let peers: BTreeSet<HostKey> = failures.iter().filter_map(|failure| failure.peer_of(host)).collect();
        let since = latest_start(&failures);
        let is_between = |path: &Path| {
            (path.from == host && peers.contains(&path.to)) || (path.to == host && peers.contains(&path.from))
        };
        let is_partial = passes.iter().any(|(_, path)| is_between(path) && path.has_passed_since(since));
        Self { host, peers, is_partial, failures }
    }

    /// What most of the probes have shown.
    pub fn symptom(&self) -> ProbeOutcome {
        let count = |outcome: &ProbeOutcome| {
            self.failures.iter().filter(|failure| failure.path.outcome() == Some(*outcome)).count()
        };
        let outcomes = [ProbeOutcome::TimedOut, ProbeOutcome::Refused, ProbeOutcome::LargeLost];
        outcomes.into_iter().max_by_key(count).expect("there are outcomes")
    }

    /// The servers whose probes fail.
    pub fn targets(&self) -> BTreeSet<NodeId> {
        self.failures.iter().map(|failure| failure.target).collect()
    }

    /// The two hosts of a pair whose chunk servers fail in both directions, the lesser first.
    pub fn storage_pair(&self) -> Option<(HostId, HostId)> {
        let (HostKey::Id(one), Some(HostKey::Id(other))) = (self.host, self.peers.first()) else { return None };
        let fails_from = |host| self.failures.iter().any(|failure| failure.is_copy_path() && failure.path.from == host);
        let is_cut = self.peers.len() == 1 && fails_from(self.host) && fails_from(HostKey::Id(*other));
        is_cut.then(|| (one.min(*other), one.max(*other)))
    }

    /// The chunk servers of a faulty host that others do not reach, or all if they do not reach several others.
    pub fn unusable_servers(&self, directory: &Directory) -> Vec<CsId> {
        let Some(host) = directory.host(self.host).filter(|_| self.peers.len() > 1) else { return Vec::new() };
        let outgoing = self.failures.iter().filter(|failure| failure.is_copy_path() && failure.path.from == self.host);
        let cannot_copy = outgoing.map(|failure| failure.path.to).collect::<BTreeSet<_>>().len() > 1;
        let targets = self.targets();
        let unusable = host.servers.iter().filter(|server| cannot_copy || targets.contains(server));
        unusable.filter_map(|server| if let NodeId::Cs(cs) = server { Some(*cs) } else { None }).collect()
    }
}

fn latest_start(failures: &[Failure]) -> Instant {
    failures.iter().map(|failure| failure.path.fails_since).max().unwrap_or_default()
}

/// Hosts come first, each with the paths that no earlier one explains.
pub(super) fn find(matrix: &Matrix, now: Instant) -> Vec<Fault> {
    let confirmed = matrix.failing().filter(|(_, _, path)| path.is_trusted() && path.is_confirmed());
    let mut failures: Vec<Failure> =
        confirmed.map(|(reporter, target, path)| Failure { reporter, target, path: *path }).collect();
    if failures.is_empty() {
        return Vec::new();
    }
    let recent = earlier(now, EVIDENCE_TERM);
    let passed = matrix.paths().filter(|(_, _, path)| path.is_trusted() && path.has_passed_since(recent));
    let passes: Vec<(NodeId, &Path)> = passed.map(|(_, target, path)| (target, path)).collect();
    let mut faults = Vec::new();
    for host in by_failing_peers(&failures).into_iter().take(FAULTS_MAX) {
        if is_at_fault(host, &failures, &passes) {
            let own = failures.extract_if(.., |failure| failure.peer_of(host).is_some()).collect();
            faults.push(Fault::new(host, own, &passes));
        }
    }
    let mut pairs: BTreeMap<(HostKey, HostKey), Vec<Failure>> = BTreeMap::new();
    for failure in failures {
        let Path { from, to, .. } = failure.path;
        pairs.entry((from.min(to), from.max(to))).or_default().push(failure);
    }
    let pairs = pairs.into_iter().take(FAULTS_MAX - faults.len());
    faults.extend(pairs.map(|((host, _), failures)| Fault::new(host, failures, &passes)));
    faults
}

/// The hosts with several failing peers, those with the most first.
fn by_failing_peers(failures: &[Failure]) -> Vec<HostKey> {
    let mut peers: BTreeMap<HostKey, BTreeSet<HostKey>> = BTreeMap::new();
    for Failure { path, .. } in failures {
        peers.entry(path.from).or_default().insert(path.to);
        peers.entry(path.to).or_default().insert(path.from);
    }
    let mut hosts: Vec<HostKey> = peers.keys().copied().filter(|host| peers[host].len() > 1).collect();
    hosts.sort_by_key(|host| std::cmp::Reverse(peers[host].len()));
    hosts
}

/// True when more hosts fail with `host` than pass the same kind of probe.
fn is_at_fault(host: HostKey, failures: &[Failure], passes: &[(NodeId, &Path)]) -> bool {
    let own: Vec<&Failure> = failures.iter().filter(|failure| failure.peer_of(host).is_some()).collect();
    let failing: BTreeSet<HostKey> = own.iter().filter_map(|failure| failure.peer_of(host)).collect();
    let Some(since) = own.iter().map(|failure| failure.path.fails_since).min() else { return false };
    let fails_outgoing = own.iter().any(|failure| failure.path.from == host);
    let mut passing = BTreeSet::new();
    for (target, path) in passes.iter().filter(|(_, path)| path.has_passed_since(since)) {
        if path.from == host && fails_outgoing {
            passing.insert(path.to);
        } else if path.to == host && own.iter().any(|failure| failure.target == *target) {
            passing.insert(path.from);
        }
    }
    let passing_count = passing.difference(&failing).count();
    failing.len() >= PEERS_CERTAIN || (failing.len() > 1 && failing.len() > passing_count)
}
