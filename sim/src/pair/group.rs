//! What the disks of a machine share: their cluster, their reports and their takeover. It checks that they move
//! together, and only away from a cluster that has failed.

use super::site::WITNESS_NAME;
use super::{Event, MS, SECOND, WITNESS, World, outage_ms};
use cairn_mirror::{Readiness, Report, STALL_GRACE, Side, Standing, Step, Verdict, Watch};
use cairn_types::Instant;

/// The planted bugs that need a group: the name, a seed that finds it, and what the checker then says.
pub const GROUP_PLANTED: [(&str, u64, &str); 3] = [
    ("group_takes_a_partial_grant", 11, "a part of the machine"),
    ("witness_hears_only_the_bridge", 41, "a cluster that can write"),
    ("takeover_ignores_the_lease", 20, "after the other had taken over"),
];

/// How long the metadata servers take to miss their chunk servers.
const DETECTION: u64 = 5 * SECOND;
/// How long after a failure has ended the witness may still act on it.
const AFTERMATH: u64 = 4 * SECOND;

#[derive(Default)]
pub(super) struct Cluster {
    bridge_down_until: u64,
    /// While it has no chunk servers.
    stall: std::ops::Range<u64>,
    /// Until then it was down, stalled, or cut off from the witness.
    failed_until: u64,
    next_attestation: u64,
}

impl World {
    /// All disks in the cluster of `site`.
    pub(super) fn disks_at(&self, site: usize) -> impl Iterator<Item = usize> + use<> {
        (site % 2..self.sites.len()).step_by(2)
    }

    /// Its primaries and its secondaries.
    fn roles_at(&self, site: usize) -> (Vec<usize>, Vec<usize>) {
        self.disks_at(site).partition(|it| self.sites[*it].side().is_primary())
    }

    pub(super) fn has_bridge(&self, site: usize) -> bool {
        self.now >= self.clusters[site % 2].bridge_down_until
    }

    pub(super) fn has_storage(&self, site: usize) -> bool {
        !self.clusters[site % 2].stall.contains(&self.now)
    }

    pub(super) fn may_hold(&self, site: usize) -> bool {
        self.has_bridge(site) && self.has_storage(site)
    }

    /// A failover away from the cluster of `site` has a reason until then.
    pub(super) fn excuse(&mut self, site: usize, until: u64) {
        let cluster = &mut self.clusters[site % 2];
        cluster.failed_until = cluster.failed_until.max(until);
    }

    fn lose_storage(&mut self, cluster: usize, until: u64) {
        self.clusters[cluster].stall = self.now..until;
        self.excuse(cluster, until);
    }

    pub(super) fn inject_group_fault(&mut self, cluster: usize, until: u64) {
        let kind = self.rng.below(3);
        match kind {
            0 => return self.lose_storage(cluster, until),
            1 => self.clusters[cluster].bridge_down_until = until,
            _ => {}
        }
        for site in self.disks_at(cluster) {
            if kind == 1 {
                self.sites[site].lose_bridge();
            }
            // The bridge held this disk, or its front end crashes.
            if self.rng.chance(2, 3) {
                self.sites[site].holder = None;
            }
        }
    }

    /// An agent tells the witness that its cluster is alive.
    pub(super) fn attest(&mut self, site: usize) {
        let cluster = &mut self.clusters[site % 2];
        if self.now < cluster.next_attestation {
            return;
        }
        cluster.next_attestation = self.now + SECOND;
        let since = cluster.stall.start + DETECTION + STALL_GRACE.as_secs() * SECOND;
        let is_stalled = (since..cluster.stall.end).contains(&self.now);
        for site in self.roles_at(site).0 {
            let reports = vec![(site, Report::attestation(self.sites[site].side().generation, is_stalled))];
            self.carry(site % 2, WITNESS, Event::Report { site, number: 0, reports });
        }
    }

    pub(super) fn judge(&mut self, reports: &[(usize, Report)]) -> Vec<Verdict> {
        let named: Vec<_> = reports.iter().map(|(site, report)| (["a", "b", "c"][site / 2], *report)).collect();
        let judged = self.witness.judge(Instant(self.now), &named);
        let is_promotion = judged.iter().any(|(_, news)| news.is_some_and(|it| it.ends_with("may take over")));
        // A cluster that has handed its disks over no longer reports them, and the promotion completes its switchover.
        let is_given_up = reports.iter().all(|(site, it)| self.sites[site ^ 1].side().generation > it.generation);
        if is_promotion && !is_given_up && self.now > self.clusters[1 - reports[0].0 % 2].failed_until + AFTERMATH {
            self.checkers[0].fail("the witness takes a disk from a cluster that can write".to_owned());
        }
        judged.into_iter().map(|it| it.0).collect()
    }

    fn watches<'a>(&'a mut self, sides: &'a [(usize, Side)]) -> Vec<(&'a mut Watch, &'a Side)> {
        let side = |site: usize| sides.iter().find(|it| it.0 == site).map(|it| &it.1);
        self.sites.iter_mut().enumerate().filter_map(|(site, it)| it.watch.as_mut().zip(side(site))).collect()
    }

    /// The reports of all secondaries in the cluster of `site`; none while one of them is not ready.
    pub(super) fn report_group(&mut self, site: usize) -> Vec<(usize, Report)> {
        let now = self.clock(site);
        let (primaries, secondaries) = self.roles_at(site);
        if secondaries.iter().any(|it| self.sites[*it].watch.is_none() || self.sites[*it].is_waiting(self.now)) {
            return Vec::new();
        }
        let has_undecided_primary = primaries.iter().any(|it| self.sites[*it].log.standing != Standing::Alone);
        let own = Readiness { can_write: self.has_storage(site), has_undecided_primary, is_partial: false };
        let sides: Vec<_> = secondaries.iter().map(|it| (*it, self.sites[*it].side().clone())).collect();
        let reports = Watch::report(now, &mut self.watches(&sides), Some(WITNESS_NAME), own);
        secondaries.into_iter().zip(reports).collect()
    }

    pub(super) fn group_judged(&mut self, sides: &[(usize, Side)], verdicts: &[Verdict]) {
        let steps = Watch::judged(&mut self.watches(sides), verdicts);
        for ((site, side), step) in sides.iter().zip(steps) {
            let it = &mut self.sites[*site];
            match step {
                Step::Promote => {
                    it.promoted = Some(side.clone());
                    it.link = None;
                }
                Step::Adopt(generation) => it.adopt(generation),
                Step::Wait | Step::Fence => {}
            }
        }
        self.take_over(sides[0].0);
    }

    /// Stores the promotions of a cluster in one commit, once the leases have expired.
    pub(super) fn take_over(&mut self, site: usize) {
        if self.disks_at(site).all(|it| self.sites[it].promoted.is_none()) {
            return;
        }
        let now = self.clock(site);
        let disks = self.sites.iter_mut().skip(site % 2).step_by(2);
        let group: Vec<_> = disks.filter(|it| it.promoted.is_some()).collect();
        if !group.iter().all(|it| it.watch.as_ref().is_some_and(|watch| watch.is_silent(now))) {
            return;
        }
        if group.iter().any(|it| it.promoted != it.side) {
            return group.into_iter().for_each(|it| it.lose_bridge());
        }
        for it in group {
            it.durable = it.cache;
            it.adopt(it.side().generation + 1);
        }
        self.failovers += 1;
        if !self.roles_at(site).1.is_empty() {
            self.checkers[0].fail("only a part of the machine has failed over".to_owned());
        }
    }

    /// Hands the machine over when all its disks are settled. A holder that was replaced ends the attempt.
    pub(super) fn switch_over(&mut self, site: usize) {
        let holders = || self.disks_at(site).map(|it| self.sites[it].holder.as_ref());
        if !holders().all(|it| it.is_some_and(|holder| holder.is_switching)) {
            self.with_holder(site, |holder, _| holder.is_switching = false);
        } else if holders().flatten().all(|holder| holder.mirror.is_settled() && holder.ops.is_empty()) {
            for site in self.disks_at(site) {
                let it = &mut self.sites[site];
                it.adopt(it.side().generation + 1);
            }
        }
    }
}

/// The milliseconds from the loss of a primary's chunk servers until the other site serves its machine, with a round
/// trip of 1 s to the witness.
pub fn stall_failover_time_ms(seed: u64) -> Result<u64, String> {
    let mut world = World::new(seed, 2);
    world.witness_delay_ms = (500, 500);
    world.pause_ms = 40;
    let pause = world.rng.range(10 * SECOND, 12 * SECOND);
    world.run_for(pause);
    world.lose_storage(0, 3600 * SECOND);
    // Operations that were done locally are still answered.
    world.run_for(SECOND);
    outage_ms(world).map(|rest| rest + SECOND / MS)
}
