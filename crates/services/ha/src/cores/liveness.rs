//! What one agent has seen of the leases. It compares no clocks: it measures how long a revision stays unchanged.

use crate::model::{LeaseState, Snapshot, Timing};
use crate::{Millis, planted};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug)]
struct Seen {
    revision: u64,
    /// When this revision was first read or heard of. Its renewal was sent earlier.
    since: Millis,
    /// The node has renewed its lease after this time.
    alive_after: Option<Millis>,
    /// It has renewed without a long gap since this time.
    steady_since: Millis,
}

#[derive(Clone, Debug, Default)]
pub struct Liveness {
    seen: BTreeMap<String, Seen>,
    /// The latest revisions that the change feed has told, and when.
    heard: BTreeMap<String, (u64, Millis)>,
    looked_at: Option<Millis>,
    /// This agent has held its own lease since this time, so the cluster has had no outage.
    pub steady_since: Millis,
}

impl Liveness {
    /// A node's lease got this revision before `now`. That counts only once a snapshot shows the same revision.
    pub fn hear(&mut self, now: Millis, node: &str, revision: u64) {
        if self.heard.get(node).is_none_or(|(known, _)| *known < revision) {
            self.heard.insert(node.to_owned(), (revision, now));
        }
    }

    /// `now` is a time after the snapshot was read.
    pub fn observe(&mut self, now: Millis, snapshot: &Snapshot) {
        let gap_ms = snapshot.state.cluster.config.timing().stop_ms;
        self.seen.retain(|node, _| snapshot.leases.contains_key(node));
        self.heard.retain(|node, _| snapshot.leases.contains_key(node));
        for (node, &(revision, _)) in &snapshot.leases {
            let since = self.heard.get(node).filter(|(heard, _)| *heard == revision).map_or(now, |(_, at)| *at);
            let first = Seen { revision, since, alive_after: self.looked_at, steady_since: now };
            let seen = self.seen.entry(node.clone()).or_insert(first);
            if seen.revision != revision {
                let is_steady = now - seen.since < gap_ms;
                let steady_since = if is_steady { seen.steady_since } else { now };
                *seen = Seen { revision, since, alive_after: self.looked_at, steady_since };
            }
        }
        self.looked_at = Some(now);
    }

    /// True when a node can no longer be running anything under the revision that was read last.
    pub fn has_expired(&self, now: Millis, node: &str, term_ms: u64) -> bool {
        let term_ms = if planted("successor_waits_half_the_term") { term_ms / 2 } else { term_ms };
        self.seen.get(node).is_some_and(|seen| now - seen.since >= term_ms)
    }

    /// The first time after `now` at which a held lease expires, unless it is renewed.
    pub fn next_expiry(&self, now: Millis, snapshot: &Snapshot) -> Option<Millis> {
        let expiries = self.seen.iter().filter_map(|(node, seen)| Some(seen.since + snapshot.held(node)?.term_ms));
        expiries.filter(|at| *at > now).min()
    }

    /// True when a node has been seen alive since the last outage.
    pub fn has_returned(&self, node: &str) -> bool {
        self.seen.get(node).is_some_and(|seen| seen.alive_after.is_some_and(|at| at >= self.steady_since))
    }

    /// The nodes that have renewed recently, have done so for `steady_ms`, and take resources.
    pub fn usable(&self, now: Millis, snapshot: &Snapshot, timing: Timing, steady_ms: u64) -> BTreeSet<String> {
        let is_usable = |(node, seen): &(&String, &Seen)| {
            let (_, lease) = &snapshot.leases[*node];
            lease.state == LeaseState::Held
                && !lease.stopping
                && self.has_returned(node)
                && now - seen.since < timing.stop_ms
                && now - seen.steady_since >= steady_ms
        };
        self.seen.iter().filter(is_usable).map(|(node, _)| node.clone()).collect()
    }
}
