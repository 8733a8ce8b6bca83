//! How often the threads of some processes have slept and were woken, and how long the busiest one has run.

use std::collections::BTreeMap;
use std::ffi::OsString;

/// Counts the wake-ups of some processes.
pub struct WakeUps {
    pids: Vec<u32>,
    before: BTreeMap<OsString, u64>,
}

impl WakeUps {
    pub fn start(pids: Vec<u32>) -> Self {
        Self { before: by_thread(&pids), pids }
    }

    /// The wake-ups since the start. Threads of other processes that have ended meanwhile count nothing.
    pub fn count(&self) -> u64 {
        let since = |(thread, now): (OsString, u64)| now.saturating_sub(self.before.get(&thread).copied().unwrap_or(0));
        by_thread(&self.pids).into_iter().map(since).sum()
    }
}

/// Finds the busiest thread of some processes. In a front end that is the volume's, which bounds its rate.
pub struct BusiestThread {
    pids: Vec<u32>,
    before: BTreeMap<OsString, u64>,
}

impl BusiestThread {
    pub fn start(pids: Vec<u32>) -> Self {
        Self { before: run_times(&pids), pids }
    }

    /// Its CPU time since the start, in microseconds.
    pub fn used_us(&self) -> Option<f64> {
        let since = |(thread, now): (OsString, u64)| now.saturating_sub(self.before.get(&thread).copied().unwrap_or(0));
        run_times(&self.pids).into_iter().map(since).max().map(|ns| ns as f64 / 1e3)
    }
}

/// In nanoseconds.
fn run_times(pids: &[u32]) -> BTreeMap<OsString, u64> {
    let of_thread = |thread: std::fs::DirEntry| {
        let times = std::fs::read_to_string(thread.path().join("schedstat")).ok()?;
        Some((thread.file_name(), times.split(' ').next()?.parse().ok()?))
    };
    let threads = pids.iter().filter_map(|pid| std::fs::read_dir(format!("/proc/{pid}/task")).ok());
    threads.flatten().flatten().filter_map(of_thread).collect()
}

/// This process has one entry for all its threads, because those that drive a load end with it.
fn by_thread(pids: &[u32]) -> BTreeMap<OsString, u64> {
    let of_thread = |thread: std::fs::DirEntry| {
        let status = std::fs::read_to_string(thread.path().join("status")).ok()?;
        let count = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"))?;
        Some((thread.file_name(), count.trim().parse().ok()?))
    };
    let mut counts = BTreeMap::new();
    for pid in pids {
        if *pid == std::process::id() {
            counts.insert("self".into(), own());
        } else if let Ok(threads) = std::fs::read_dir(format!("/proc/{pid}/task")) {
            counts.extend(threads.flatten().filter_map(of_thread));
        }
    }
    counts
}

#[expect(unsafe_code, reason = "getrusage(2): /proc has living threads only")]
fn own() -> u64 {
    // SAFETY: zeros are a valid `rusage`, and the call writes only to it.
    let usage = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(libc::RUSAGE_SELF, &mut usage);
        usage
    };
    usage.ru_nvcsw as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::process::{Command, Stdio};

    #[test]
    fn a_process_that_waits_for_each_of_its_inputs_is_woken_for_each() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let stat = format!("/proc/{}/stat", child.id());
        let wakeups = WakeUps::start(vec![child.id()]);
        for _ in 0..21 {
            child.stdin.as_mut().unwrap().write_all(b"x").unwrap();
            child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
            while !std::fs::read_to_string(&stat).unwrap().contains(") S ") {
                std::thread::yield_now();
            }
        }
        // A process shows as sleeping a moment before it leaves its core, and may be woken in that moment.
        assert!(wakeups.count() >= 10, "{}", wakeups.count());
        drop(child.stdin.take());
        child.wait().unwrap();
        assert_eq!(wakeups.count(), 0);
    }
}
