//! The simulator: a whole cluster with its clients in one thread, virtual time, one seed.

// These tests mostly compute, so they are optimized.

pub mod checkers;
mod layers;
pub mod many;
mod mount;
mod net;
pub mod pair;
pub mod planted;
pub mod run;
mod scenario;
pub mod sites;
pub mod stamp;
pub mod world;

pub use scenario::{damage, overload, projects};

/// Where a run of fresh seeds begins, by a random number: among those that draw every kind of fault there is,
/// at the current release level.
pub fn first_fresh_seed(random: u64) -> u64 {
    scenario::SEEDS_FRESH_FROM + random % scenario::SEEDS_FRESH_COUNT
}

/// Seeds that failed once, with the commit that fixed them; the list only grows. Those with work on files, which have
/// `--fsx` behind them, or the others.
pub fn regressions(fsx: bool) -> Vec<u64> {
    let is_wanted = |line: &&str| (line.split_whitespace().nth(1) == Some("--fsx")) == fsx;
    let lines = include_str!("../regressions.txt").lines().filter(is_wanted);
    lines.filter_map(|line| line.split_whitespace().next()?.parse().ok()).collect()
}
