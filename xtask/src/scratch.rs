//! The directory where system tests put their clusters, and how many of those tests fit in it at once.
//!
//! A cluster allocates its space when it starts. If the disk fills up, every test that runs at that moment fails.

use std::path::{Path, PathBuf};

/// The group `system` in `.config/nextest.toml` runs no more tests at once.
const SYSTEM_TESTS_MAX: usize = 8;

/// The disk space that a run of tests needs.
#[derive(Clone, Copy)]
pub struct SpaceNeeded {
    shared_cluster_gib: u64,
    per_test_gib: u64,
}

impl SpaceNeeded {
    /// The tests with two clusters take the most, and they start together.
    pub const GATE: Self = Self { shared_cluster_gib: 4, per_test_gib: 5 };
    pub const SOAK: Self = Self { shared_cluster_gib: 0, per_test_gib: 11 };

    /// Returns `wanted`, or fewer threads if the scratch directory is too full for their tests.
    pub fn limit_threads(self, wanted: usize) -> Result<usize, String> {
        let dir = dir();
        let free_gib = free_gib(&dir)?;
        let needed_gib = self.gib_for(wanted);
        if needed_gib <= free_gib {
            return Ok(wanted);
        }
        let threads = self.threads_within(free_gib);
        let dir = dir.display();
        println!("{dir} has {free_gib} GiB free, and {wanted} tests at once need {needed_gib} GiB; running {threads}");
        if self.gib_for(threads) > free_gib {
            println!("warning: system tests may fail with less than {} GiB", self.gib_for(threads));
        }
        println!("free some space there, or set CAIRN_TEST_DIR to a directory on another disk");
        Ok(threads)
    }

    fn gib_for(self, threads: usize) -> u64 {
        self.shared_cluster_gib + threads.min(SYSTEM_TESTS_MAX) as u64 * self.per_test_gib
    }

    /// At least one, because most tests need no space.
    fn threads_within(self, free_gib: u64) -> usize {
        let threads = free_gib.saturating_sub(self.shared_cluster_gib) / self.per_test_gib;
        threads.max(1) as usize
    }
}

/// `CAIRN_TEST_DIR`, or the directory for temporary files.
pub fn dir() -> PathBuf {
    std::env::var_os("CAIRN_TEST_DIR").map_or_else(std::env::temp_dir, PathBuf::from)
}

fn free_gib(dir: &Path) -> Result<u64, String> {
    let figures = rustix::fs::statvfs(dir);
    let figures = figures.map_err(|error| format!("read the free space of {}: {error}", dir.display()))?;
    Ok((figures.f_bavail * figures.f_frsize) >> 30)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_disk_gets_as_many_threads_as_fit_and_at_least_one() {
        for (free_gib, threads) in [(43, 7), (25, 4), (14, 2), (13, 1), (0, 1)] {
            assert_eq!(SpaceNeeded::GATE.threads_within(free_gib), threads, "{free_gib} GiB");
        }
        assert_eq!(SpaceNeeded::SOAK.threads_within(25), 2);
    }

    #[test]
    fn threads_beyond_the_group_of_system_tests_need_no_space() {
        let config = std::fs::read_to_string(crate::root().join(".config/nextest.toml")).unwrap();
        assert!(config.contains(&format!("system = {{ max-threads = {SYSTEM_TESTS_MAX} }}")));
        assert_eq!(SpaceNeeded::GATE.gib_for(64), SpaceNeeded::GATE.gib_for(SYSTEM_TESTS_MAX));
    }
}
