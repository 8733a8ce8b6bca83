//! The answer to [`cairn_wire::mds::network::NetworkRequest::Status`].

use super::directory::HostKey;
use crate::network::Network;
use cairn_meta::Meta;
use cairn_types::{Instant, NodeId};
use cairn_wire::mds::network::{Fault, Host, NetworkStatus, Path, ProbeOutcome, Stall};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Enough for all pairs of 64 hosts.
const PATHS_MAX: usize = 4096;
const STALLS_MAX: usize = 256;

/// The positions of the hosts in the status.
type Positions = BTreeMap<HostKey, u32>;

impl Network {
    pub(super) fn network_status(&self, meta: &Meta, now: Instant) -> NetworkStatus {
        let mut hosts: Vec<(HostKey, Host)> = self.known_hosts(meta, now).into_iter().collect();
        hosts.sort_by(|(_, one), (_, other)| one.name.cmp(&other.name));
        let positions: Positions = hosts.iter().map(|(key, _)| *key).zip(0..).collect();
        let mut paths = self.host_paths(now, &positions);
        let is_truncated = paths.len() > PATHS_MAX;
        paths.truncate(PATHS_MAX);
        NetworkStatus {
            hosts: hosts.into_iter().map(|(_, host)| host).collect(),
            paths,
            is_truncated,
            faults: self.faults.iter().filter_map(|fault| self.fault_status(fault, &positions)).collect(),
            stalls: self.stalls(meta, now, &positions),
        }
    }

    fn known_hosts(&self, meta: &Meta, now: Instant) -> BTreeMap<HostKey, Host> {
        let named = |name: &str| Host { name: name.to_owned(), is_relayed: false };
        let mut hosts: BTreeMap<HostKey, Host> =
            self.directory.hosts().iter().map(|host| (host.key, named(&host.name))).collect();
        for (node, reporter) in self.matrix.reporters() {
            if let NodeId::Client(client) = node
                && let Some((_, name)) = meta.session_host(client)
            {
                hosts.entry(reporter.host).or_insert_with(|| named(name));
            }
            if let Some(host) = hosts.get_mut(&reporter.host) {
                host.is_relayed |= reporter.is_relayed(now);
            }
        }
        hosts
    }

    fn host_paths(&self, now: Instant, positions: &Positions) -> Vec<Path> {
        let rank = |path: &Path| (path.outcome == ProbeOutcome::Passed, path.age_seconds);
        let mut latest: BTreeMap<(u32, u32), Path> = BTreeMap::new();
        for (_, _, probed) in self.matrix.paths() {
            // A server that has stopped says nothing of the path to its host.
            let result = probed.result.filter(|_| probed.failures > 0 || !probed.has_failed());
            let ends = positions.get(&probed.from).zip(positions.get(&probed.to));
            let Some(((outcome, at), (&from, &to))) = result.zip(ends) else { continue };
            let path = Path { from, to, outcome, age_seconds: now.saturating_since(at).as_secs() as u32 };
            let kept = latest.entry((from, to)).or_insert(path);
            if rank(&path) < rank(kept) {
                *kept = path;
            }
        }
        let mut paths: Vec<Path> = latest.into_values().collect();
        paths.sort_by_key(|path| path.outcome == ProbeOutcome::Passed);
        paths
    }

    fn fault_status(&self, fault: &super::Fault, positions: &Positions) -> Option<Fault> {
        let directory = &self.directory;
        let servers = fault.targets().into_iter().filter_map(|node| Some((node, directory.get(node)?.addr)));
        let mut peers: Vec<u32> = fault.peers.iter().filter_map(|peer| positions.get(peer).copied()).collect();
        peers.sort_unstable();
        Some(Fault {
            host: positions.get(&fault.host).copied().filter(|_| !peers.is_empty())?,
            peers,
            symptom: fault.symptom(),
            is_partial: fault.is_partial,
            servers: servers.collect(),
        })
    }

    fn stalls(&self, meta: &Meta, now: Instant, positions: &Positions) -> Vec<Stall> {
        let mut waiting: Vec<_> = self.matrix.stalls(now).collect();
        waiting.sort_by_key(|(_, request)| Reverse(request.seconds));
        let stalls = waiting.into_iter().take(STALLS_MAX).filter_map(|(client, request)| {
            Some(Stall {
                host: *positions.get(&self.host_of(meta, NodeId::Client(client))?)?,
                purpose: meta.session_purpose(client)?.to_owned(),
                subject: meta.describe_volume(request.volume),
                seconds: request.seconds,
            })
        });
        stalls.collect()
    }
}
