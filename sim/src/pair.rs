//! The seeds of [`sites`] that have a mirror, numbered from zero. `cairn sim --pair` runs them.

use crate::run::Options;
use crate::sites::{self, KINDS, Kind, SEEDS_FROM};

/// The planted bugs of the mirror and the witness.
pub const PLANTED: [&str; 8] = [
    "mirror_goes_alone_unasked",
    "mirror_reads_without_lease",
    "mirror_writes_before_log",
    "mirror_cleans_unflushed",
    "mirror_ignores_the_other_log",
    "witness_trusts_its_start",
    "witness_grants_both",
    "witness_promotes_stale",
];

/// What a seed has done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// What is wrong, if anything.
    pub broken: Option<String>,
    /// Reads and writes that were answered.
    pub answered: u64,
    /// Changes of the primary.
    pub failovers: u64,
}

fn seed_of(number: u64) -> u64 {
    Kind::Mirror.seeds().0 + number % (SEEDS_FROM / 16) * KINDS.len() as u64
}

/// Runs one seed: two minutes of faults, after which the pair must recover.
pub fn run(seed: u64) -> Outcome {
    let (outcome, failovers) = sites::run_counting(seed_of(seed), &Options::default());
    let broken = outcome.broken.map(|it| format!("{:?}: {} (seed {})", it.invariant, it.detail, outcome.seed));
    Outcome { broken, answered: outcome.work.0 + outcome.work.1, failovers: failovers.unwrap_or(0) }
}

/// The milliseconds from the death of a primary site until the other serves, with a round trip of 1 s to the witness.
pub fn failover_time_ms(seed: u64) -> Result<u64, String> {
    let (outcome, took) = sites::failover_time_ms(seed_of(seed));
    took.ok_or_else(|| outcome.to_string())
}
