//! The disk space and the memory that a task needs, and how many tests fit in what is free.
//!
//! A cluster allocates its space when it starts. A task that cannot run even one test is refused, so that it fills
//! neither the disk nor the memory of its host.

use std::num::NonZeroUsize;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use sysinfo::{ProcessRefreshKind, ProcessesToUpdate, System};

pub const TEST_THREADS: &str = "NEXTEST_TEST_THREADS";
/// The group `system` in `.config/nextest.toml` runs no more tests at once.
const SYSTEM_TESTS_MAX: usize = 8;
/// A build from nothing, which a new version or toolchain makes beside the old one. Cargo runs one compiler for each
/// core, but only a few crates are large.
const BUILD: Amount = Amount { disk_gib: 6, memory_gib: 5 };
/// See statfs(2).
const TMPFS_MAGIC: i64 = 0x0102_1994;

/// What a run of tests needs.
#[derive(Clone, Copy)]
pub struct Needs {
    /// For the shared cluster and the lints.
    shared: Amount,
    per_test: Amount,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Amount {
    disk_gib: u64,
    memory_gib: u64,
}

/// What a machine has free for the clusters of tests.
struct Free {
    dir: PathBuf,
    amount: Amount,
    /// What is stored in `dir` takes memory.
    is_tmpfs: bool,
}

impl Needs {
    /// The tests with two clusters take the most, and they start together.
    pub const GATE: Self =
        Self { shared: Amount { disk_gib: 4, memory_gib: 3 }, per_test: Amount { disk_gib: 5, memory_gib: 1 } };
    pub const SOAK: Self =
        Self { shared: Amount { disk_gib: 0, memory_gib: 2 }, per_test: Amount { disk_gib: 11, memory_gib: 3 } };

    /// Fails unless there is room for the build, and then for the tests.
    pub fn check_before_build(self) -> Result<(), String> {
        let threads = threads_of_user()?.unwrap_or(1);
        let dir = scratch_dir();
        tempfile::tempdir_in(&dir)
            .map_err(|error| format!("the tests cannot use {}: {error}; set CAIRN_TEST_DIR", dir.display()))?;
        let mut free = Free::in_dir(dir)?;
        self.require(&free, threads)?;
        let target = Free::in_dir(crate::target::dir())?;
        target.require(BUILD, "the build", "CARGO_TARGET_DIR")?;
        if target.is_tmpfs {
            free.amount.memory_gib = free.amount.memory_gib.saturating_sub(BUILD.disk_gib);
        }
        if device_of(&target.dir)? == device_of(&free.dir)? {
            free.amount.disk_gib = free.amount.disk_gib.saturating_sub(BUILD.disk_gib);
        }
        let after_build = |why| format!("with {} GiB set aside for the build:\n{why}", BUILD.disk_gib);
        self.require(&free, threads).map_err(after_build)
    }

    /// How many tests run at once: what the user has set, or `wanted`, or fewer if their clusters do not fit.
    pub fn threads(self, wanted: usize) -> Result<usize, String> {
        let free = Free::in_dir(scratch_dir())?;
        if let Some(threads) = threads_of_user()? {
            return self.require(&free, threads).map(|()| threads);
        }
        let threads = self.threads_within(&free, wanted)?;
        if let Err(why) = self.require(&free, wanted) {
            println!("running {threads} tests at once, because {why}");
        }
        Ok(threads)
    }

    fn threads_within(self, free: &Free, wanted: usize) -> Result<usize, String> {
        self.require(free, 1)?;
        Ok((1..=wanted).rev().find(|threads| self.require(free, *threads).is_ok()).unwrap_or(1))
    }

    fn require(self, free: &Free, threads: usize) -> Result<(), String> {
        let tests = threads.min(SYSTEM_TESTS_MAX) as u64;
        let needed = Amount {
            disk_gib: self.shared.disk_gib + tests * self.per_test.disk_gib,
            memory_gib: self.shared.memory_gib + tests * self.per_test.memory_gib,
        };
        let what = if threads == 1 { "one test at a time".to_owned() } else { format!("a run of {threads} at once") };
        free.require(needed, &what, "CAIRN_TEST_DIR")
    }
}

impl Free {
    fn in_dir(dir: PathBuf) -> Result<Self, String> {
        let figures = rustix::fs::statfs(&dir);
        let figures = figures.map_err(|error| format!("read the free space of {}: {error}", dir.display()))?;
        let disk_gib = (figures.f_bavail * figures.f_frsize.unsigned_abs()) >> 30;
        // Rounded, so that a cgroup with exactly the stated limit is enough.
        let memory_gib = (available_memory_bytes()? + (1 << 29)) >> 30;
        let amount = Amount { disk_gib, memory_gib };
        Ok(Self { dir, amount, is_tmpfs: figures.f_type == TMPFS_MAGIC })
    }

    /// `variable` selects another directory.
    fn require(&self, needed: Amount, what: &str, variable: &str) -> Result<(), String> {
        let dir = self.dir.display();
        let Amount { disk_gib, memory_gib } = self.amount;
        let mut lacks = Vec::new();
        if needed.disk_gib > disk_gib {
            lacks.push(format!(
                "{what} needs {} GiB of disk space, and {dir} has {disk_gib} GiB free; free some, or set {variable}",
                needed.disk_gib
            ));
        }
        let stored_gib = if self.is_tmpfs { needed.disk_gib } else { 0 };
        if needed.memory_gib + stored_gib > memory_gib {
            let mut lack = format!(
                "{what} needs {} GiB of memory, and {memory_gib} GiB are available",
                needed.memory_gib + stored_gib
            );
            if self.is_tmpfs {
                lack +=
                    &format!("; {stored_gib} GiB are for the tmpfs {dir}, so set {variable} to a directory on a disk");
            }
            lacks.push(lack);
        }
        if lacks.is_empty() { Ok(()) } else { Err(lacks.join("\n")) }
    }
}

/// Where system tests put their clusters: `CAIRN_TEST_DIR`, or the directory for temporary files.
pub fn scratch_dir() -> PathBuf {
    std::env::var_os("CAIRN_TEST_DIR").map_or_else(std::env::temp_dir, PathBuf::from)
}

fn threads_of_user() -> Result<Option<usize>, String> {
    let parse = |text: String| {
        text.parse().map(NonZeroUsize::get).map_err(|_| format!("{TEST_THREADS} must be 1 or more, not {text:?}"))
    };
    std::env::var(TEST_THREADS).ok().map(parse).transpose()
}

fn device_of(dir: &Path) -> Result<u64, String> {
    dir.metadata().map(|metadata| metadata.dev()).map_err(|error| format!("{}: {error}", dir.display()))
}

/// That of the machine, or what the limit of this process's cgroup leaves. The page cache counts as available.
fn available_memory_bytes() -> Result<u64, String> {
    let mut system = System::new().map_err(|error| format!("read the available memory: {error}"))?;
    system.refresh_memory();
    let own = sysinfo::Pid::from_u32(std::process::id());
    system.refresh_processes_specifics(ProcessesToUpdate::Some(&[own]), false, ProcessRefreshKind::nothing());
    let limits = system.process(own).and_then(sysinfo::Process::cgroup_limits);
    let in_cgroup = limits.map_or(u64::MAX, |limits| limits.total_memory.saturating_sub(limits.rss));
    Ok(system.available_memory().min(in_cgroup))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn free(disk_gib: u64, memory_gib: u64) -> Free {
        Free { dir: "/tmp".into(), amount: Amount { disk_gib, memory_gib }, is_tmpfs: false }
    }

    #[test]
    fn a_small_machine_gets_as_many_threads_as_fit() {
        for (disk_gib, memory_gib, threads) in [(44, 11, 9), (43, 64, 7), (25, 64, 4), (9, 64, 1), (99, 6, 3)] {
            let found = Needs::GATE.threads_within(&free(disk_gib, memory_gib), 9);
            assert_eq!(found, Ok(threads), "{disk_gib} GiB of disk, {memory_gib} GiB of memory");
        }
        assert_eq!(Needs::SOAK.threads_within(&free(25, 64), 4), Ok(2));
    }

    #[test]
    fn a_machine_without_room_for_one_test_is_refused_with_what_it_lacks() {
        let expected = "one test at a time needs 9 GiB of disk space, and /tmp has 8 GiB free; free some, or set \
                        CAIRN_TEST_DIR\none test at a time needs 4 GiB of memory, and 3 GiB are available";
        assert_eq!(Needs::GATE.threads_within(&free(8, 3), 9), Err(expected.to_owned()));
    }

    #[test]
    fn clusters_on_a_tmpfs_take_memory() {
        let tmpfs = |memory_gib| Free { is_tmpfs: true, ..free(99, memory_gib) };
        assert_eq!(Needs::GATE.threads_within(&tmpfs(23), 9), Ok(2));
        let refusal = Needs::GATE.threads_within(&tmpfs(12), 9).unwrap_err();
        assert!(refusal.contains("needs 13 GiB of memory") && refusal.contains("9 GiB are for the tmpfs"), "{refusal}");
    }

    #[test]
    fn threads_beyond_the_group_of_system_tests_need_nothing() {
        let config = std::fs::read_to_string(crate::root().join(".config/nextest.toml")).unwrap();
        assert!(config.contains(&format!("system = {{ max-threads = {SYSTEM_TESTS_MAX} }}")));
        assert_eq!(Needs::GATE.threads_within(&free(44, 11), 64), Ok(64));
    }
}
