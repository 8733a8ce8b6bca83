//! Sites whose metadata is recovered from a backup: their records go back in time, and their data does not.

use super::{Outcome, SECOND, World};
use cairn_mirror::{Log, Side, Verified};

/// The first seed with recoveries.
pub const REWIND_SEEDS: u64 = 1 << 32;
/// The planted bugs that only those seeds find.
pub const REWIND_PLANTED: [&str; 2] = ["recovered_side_serves_at_once", "recovered_side_trusts_its_log"];

/// No message outlasts a recovery.
const RECOVERY_TIME_MIN: u64 = 2 * SECOND;

impl World {
    fn back_up(&self, site: usize) -> (Side, Log) {
        (self.sites[site].side().clone(), self.sites[site].log.clone())
    }

    fn recover(&mut self, site: usize, side: &Side, log: &Log) {
        let time = self.rng.range(RECOVERY_TIME_MIN, 20 * SECOND);
        self.lose_power(site, time);
        self.sites[site].side = Some(side.recovered());
        self.sites[site].log = log.clone();
    }

    /// True when nobody knows which side has the newest data: both were recovered, or the secondary was and the
    /// witness does not let the primary go on.
    fn needs_operator(&self) -> bool {
        let is_undecided = |site: usize| {
            let own = self.sites[site].side();
            let other = &self.sites[site ^ 1];
            let waits = other.holder.as_ref().is_some_and(|it| !own.may_revoke(it.mirror.standing()));
            own.is_recovered && (other.side().is_recovered || waits)
        };
        (0..2).any(is_undecided)
    }
}

pub(super) fn run(seed: u64) -> Outcome {
    let mut world = World::new(seed, 1);
    world.has_checksums = !seed.is_multiple_of(4);
    let mut backups = [world.back_up(0), world.back_up(1)];
    while world.now < 180 * SECOND {
        let pause = world.rng.range(0, 10 * SECOND);
        let site = world.rng.below(2) as usize;
        world.run_for(pause);
        match world.rng.below(10) {
            0 | 1 => backups[site] = world.back_up(site),
            2 if !world.sites[site ^ 1].side().is_recovered => {
                let (side, log) = &backups[site];
                world.recover(site, side, log);
            }
            3 => world.with_holder(site, |holder, now| holder.mirror.verify(now, Some(Verified::default()))),
            _ => world.inject_fault(),
        }
    }
    world.run_for(45 * SECOND);
    world.pause_ms = 0;
    world.run_for(20 * SECOND);
    if !world.needs_operator() && !(0..2).any(|site| world.check_settled(site)) {
        world.checkers[0].fail("the pair does not recover after the faults have ended".to_owned());
    }
    world.outcome()
}
