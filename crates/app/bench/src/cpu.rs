//! CPU time and memory of processes, from `/proc`.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// A server process of a cluster on this machine.
#[derive(Clone, Debug)]
pub struct ServerProcess {
    pub pid: u32,
    /// `mds`, `cs`, `mount` or `nbd`.
    pub role: String,
}

/// The processes of this executable in these roles that have the configuration directory this one has: those of another
/// quickstart cluster on the same machine do not count.
pub fn servers(roles: &[&str]) -> Vec<ServerProcess> {
    let Ok(own) = std::env::current_exe() else { return Vec::new() };
    let Ok(entries) = std::fs::read_dir("/proc") else { return Vec::new() };
    let config = config_dir(Path::new("/proc/self"));
    let mut found: Vec<ServerProcess> = entries
        .flatten()
        .filter_map(|entry| {
            let pid: u32 = entry.file_name().to_str()?.parse().ok()?;
            if std::fs::read_link(entry.path().join("exe")).ok()? != own || pid == std::process::id() {
                return None;
            }
            let command = std::fs::read(entry.path().join("cmdline")).ok()?;
            let words: Vec<&[u8]> = command.split(|&byte| byte == 0).collect();
            let role = roles.iter().find(|role| words.contains(&role.as_bytes()))?;
            (config_dir(&entry.path()) == config).then(|| ServerProcess { pid, role: (*role).to_owned() })
        })
        .collect();
    found.sort_by_key(|server| server.pid);
    found
}

/// The configuration directory of the process with this directory in `/proc`; none where it is the usual one.
fn config_dir(process: &Path) -> Option<PathBuf> {
    let environment = std::fs::read(process.join("environ")).ok()?;
    let dir = environment.split(|&byte| byte == 0).find_map(|entry| entry.strip_prefix(b"CAIRN_CONFIG_DIR="))?;
    process.join("cwd").join(OsStr::from_bytes(dir)).canonicalize().ok()
}

/// User and system time of a process in microseconds, with that of its threads that have ended; none when it is gone.
#[expect(unsafe_code, reason = "clock_getcpuclockid(3): /proc has ticks of 10 ms, or living threads only")]
fn cpu_us(pid: u32) -> Option<f64> {
    let pid = libc::pid_t::try_from(pid).ok()?;
    let mut clock = 0;
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: each call writes to the one variable it is given.
    let is_read =
        unsafe { libc::clock_getcpuclockid(pid, &mut clock) == 0 && libc::clock_gettime(clock, &mut time) == 0 };
    is_read.then(|| time.tv_sec as f64 * 1e6 + time.tv_nsec as f64 / 1e3)
}

/// User and system time of the calling thread.
#[expect(unsafe_code, reason = "clock_gettime(3): /proc is updated only at ticks")]
pub(crate) fn thread_time() -> std::time::Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the call writes to the one variable it is given.
    let outcome = unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &mut time) };
    assert_eq!(outcome, 0, "Linux has a CPU clock for each thread");
    std::time::Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Resident memory of a process in bytes.
pub fn rss_bytes(pid: u32) -> u64 {
    status_bytes(pid, "VmRSS:")
}

/// The most resident memory that a process has had, in bytes.
pub fn peak_rss_bytes(pid: u32) -> u64 {
    status_bytes(pid, "VmHWM:")
}

fn status_bytes(pid: u32, field: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find(|line| line.starts_with(field)).unwrap_or_default();
    line.split_whitespace().nth(1).and_then(|kib| kib.parse::<u64>().ok()).unwrap_or(0) * 1024
}

/// Bytes a process has asked the disk to write.
pub fn written_bytes(pid: u32) -> u64 {
    let io = std::fs::read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
    let line = io.lines().find(|line| line.starts_with("write_bytes:")).unwrap_or_default();
    line.split_whitespace().nth(1).and_then(|bytes| bytes.parse().ok()).unwrap_or(0)
}

/// Measures the CPU time of some processes.
pub struct Meter(Vec<(u32, f64)>);

impl Meter {
    /// Starts to measure these processes.
    pub fn start(pids: impl IntoIterator<Item = u32>) -> Self {
        Self(pids.into_iter().filter_map(|pid| Some((pid, cpu_us(pid)?))).collect())
    }

    /// Starts to measure the [`servers`] in these roles.
    pub fn of_servers(roles: &[&str]) -> Self {
        Self::start(servers(roles).iter().map(|server| server.pid))
    }

    /// How many processes are measured.
    pub fn processes(&self) -> usize {
        self.0.len()
    }

    /// Microseconds used since the start by all together. One that has ended meanwhile counts nothing.
    pub fn used_us(&self) -> f64 {
        self.0.iter().filter_map(|&(pid, before)| Some(cpu_us(pid)? - before)).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Child, Command, Stdio};

    /// A process that runs, with this configuration directory, until it is ended.
    fn process(dir: &Path, config: &str) -> Child {
        let mut command = Command::new("sh");
        command.args(["-c", "echo; read line"]).current_dir(dir).env("CAIRN_CONFIG_DIR", config);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        std::io::Read::read_exact(child.stdout.as_mut().unwrap(), &mut [0]).unwrap();
        child
    }

    fn end(mut child: Child) {
        child.kill().unwrap();
        child.wait().unwrap();
    }

    #[test]
    fn a_process_that_ends_takes_nothing_from_the_figure() {
        let child = process(Path::new("/"), "");
        let meter = Meter::start([child.id()]);
        assert_eq!(meter.processes(), 1);
        end(child);
        assert_eq!(meter.used_us(), 0.0);
    }

    #[test]
    fn a_configuration_directory_is_the_same_however_it_is_spelled() {
        let scratch = tempfile::tempdir().unwrap();
        let etc = scratch.path().canonicalize().unwrap().join("etc");
        std::fs::create_dir(&etc).unwrap();
        for spelled in ["./etc/", etc.to_str().unwrap()] {
            let child = process(scratch.path(), spelled);
            assert_eq!(config_dir(&Path::new("/proc").join(child.id().to_string())).as_ref(), Some(&etc));
            end(child);
        }
    }
}
