//! The process tree of a quickstart cluster: started, watched, stopped in order.

use super::layout::Layout;
use anyhow::{Context as _, Result, bail};
use cairn_command::process::signal;
use cairn_command::quote;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::{Duration, Instant};

/// A daemon that does not stop within this time is killed.
const STOP_DEADLINE: Duration = Duration::from_secs(60);
/// A front end must serve within this time. After a power cut it waits for the leases of the one before.
const FRONT_END_DEADLINE: Duration = Duration::from_secs(120);

/// How much of the end of a log is searched for the reason why a daemon ended.
const LOG_TAIL_SIZE: u64 = 64 << 10;

pub struct Running {
    /// `mds1`, `cs3`, `mount`, `nbd`.
    pub label: String,
    pub pid: u32,
    /// Where it works: a directory or a URI.
    pub place: String,
    child: Child,
    reported: bool,
    /// Size of its log when it started: what lies before is from earlier runs.
    log_start: u64,
}

/// A daemon that ended by itself.
pub struct Ended {
    pub label: String,
    /// Why it ended, from its log.
    pub reason: String,
}

/// All daemons of the cluster.
pub struct Children<'a> {
    layout: &'a Layout,
    exe: PathBuf,
    running: Vec<Running>,
    ended: Vec<Ended>,
}

/// Set by SIGINT and SIGTERM.
pub struct StopFlag;

static STOP_ASKED: AtomicI32 = AtomicI32::new(0);

extern "C" fn on_signal(signal: libc::c_int) {
    STOP_ASKED.store(signal, Ordering::SeqCst);
}

impl StopFlag {
    /// Catches SIGINT and SIGTERM from now on.
    #[expect(unsafe_code, reason = "signal handlers")]
    pub fn install() -> Result<Self> {
        for signal in [libc::SIGINT, libc::SIGTERM] {
            // SAFETY: the handler only stores to an atomic, which is async-signal-safe.
            let previous = unsafe { libc::signal(signal, on_signal as *const () as libc::sighandler_t) };
            if previous == libc::SIG_ERR {
                bail!("install a signal handler: {}", std::io::Error::last_os_error());
            }
        }
        Ok(Self)
    }

    /// True once SIGTERM came, which reaches this process only. Ctrl-C reaches the command it runs as well.
    pub fn is_to_be_passed_on(&self) -> bool {
        STOP_ASKED.load(Ordering::SeqCst) == libc::SIGTERM
    }

    /// True once somebody asked to stop.
    pub fn is_set(&self) -> bool {
        STOP_ASKED.load(Ordering::SeqCst) != 0
    }
}

/// Waits a moment between two looks at something another process does.
#[expect(clippy::disallowed_methods, reason = "polling other processes")]
pub fn pause(duration: Duration) {
    std::thread::sleep(duration);
}

#[expect(clippy::disallowed_methods, reason = "deadlines of other processes")]
fn now() -> Instant {
    Instant::now()
}

impl Running {
    /// Why it ended with `status`, if its log says so.
    fn reason(&self, layout: &Layout, status: ExitStatus) -> Option<String> {
        let mut log = Vec::new();
        // Without its log, the status is all there is to say.
        let _ = File::open(layout.log_file(&self.label)).and_then(|mut file| {
            let end = file.metadata()?.len();
            file.seek(SeekFrom::Start(self.log_start.max(end.saturating_sub(LOG_TAIL_SIZE))))?;
            file.read_to_end(&mut log)
        });
        let log = String::from_utf8_lossy(&log);
        reason_in(&log, status.code().is_some_and(|code| code != 0))
    }
}

/// The error or the panic in a daemon's log. Its last line counts only if it `failed` by itself and was not killed.
fn reason_in(log: &str, failed: bool) -> Option<String> {
    let lines: Vec<&str> = log.lines().filter(|line| !line.trim().is_empty()).collect();
    if let Some(at) = lines.iter().rposition(|line| line.starts_with("thread '") && line.contains(" panicked at ")) {
        return Some(lines[at..].iter().take(2).copied().collect::<Vec<_>>().join(" "));
    }
    let error = lines.iter().rev().find_map(|line| line.strip_prefix("cairn: "));
    error.or(lines.last().copied()).filter(|_| failed).map(str::to_owned)
}

impl<'a> Children<'a> {
    pub fn new(layout: &'a Layout) -> Result<Self> {
        Ok(Self { layout, exe: std::env::current_exe()?, running: Vec::new(), ended: Vec::new() })
    }

    /// The daemons, in the order they were started.
    pub fn list(&self) -> impl Iterator<Item = &Running> {
        self.running.iter()
    }

    /// Starts a server on its repository, as an operator would by hand.
    pub fn start(&mut self, role: &str, number: usize, dir: &Path, words: &[&str]) -> Result<()> {
        let dir = dir.display().to_string();
        let mut words: Vec<&str> = words.to_vec();
        words.extend(["-r", &dir]);
        let mut command = self.command(&words);
        if role == "cs" && std::env::var_os("GLIBC_TUNABLES").is_none() {
            // Huge pages for its buffers, as in `cairn-csd@.service`.
            command.env("GLIBC_TUNABLES", "glibc.malloc.hugetlb=1");
        }
        self.spawn(&format!("{role}{number}"), &dir, command)
    }

    /// Starts a front end; `place` is where its users find it.
    pub fn start_front_end(&mut self, label: &str, place: &str, words: &[&str]) -> Result<()> {
        self.spawn(label, place, self.command(words))
    }

    fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new(&self.exe);
        command.args(words);
        command
    }

    fn spawn(&mut self, label: &str, place: &str, mut command: Command) -> Result<()> {
        use std::os::unix::process::CommandExt;
        let log_path = self.layout.log_file(label);
        let log = File::options().create(true).append(true).open(&log_path)?;
        let log_start = log.metadata()?.len();
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).process_group(0);
        self.layout.environment(&mut command)?;
        die_with_parent(&mut command);
        let child = command.spawn().with_context(|| format!("start {label}"))?;
        let label = label.to_owned();
        let place = place.to_owned();
        self.running.push(Running { label, pid: child.id(), place, child, reported: false, log_start });
        Ok(())
    }

    /// The daemons that have ended while the cluster started.
    pub fn ended(&self) -> &[Ended] {
        &self.ended
    }

    /// Looks which daemons have ended since the last look and takes them from the list.
    pub fn notice_ended(&mut self) -> Result<&[Ended]> {
        let known = self.ended.len();
        let mut at = 0;
        while at < self.running.len() {
            let Some(status) = self.running[at].child.try_wait()? else {
                at += 1;
                continue;
            };
            let running = self.running.remove(at);
            let reason = running.reason(self.layout, status).unwrap_or_else(|| status.to_string());
            self.ended.push(Ended { label: running.label, reason });
        }
        Ok(&self.ended[known..])
    }

    /// Fails when the daemon started last, a front end, has ended, and takes it from the list.
    fn fail_if_front_end_ended(&mut self) -> Result<()> {
        let Some(mut running) = self.running.pop() else { return Ok(()) };
        self.report_ended(|line| eprintln!("{line}"));
        match running.child.try_wait() {
            Ok(Some(status)) => {
                let reason = running.reason(self.layout, status).unwrap_or_else(|| status.to_string());
                bail!("{} does not start: {reason}", running.label)
            }
            _ => self.running.push(running),
        }
        Ok(())
    }

    /// Waits until the front end that was started last accepts connections.
    pub fn wait_for_port(&mut self, label: &str, addr: &str) -> Result<()> {
        let begun = now();
        while std::net::TcpStream::connect(addr).is_err() {
            self.fail_if_front_end_ended()?;
            if begun.elapsed() > FRONT_END_DEADLINE {
                bail!("{label} does not respond on {addr}; see {}", self.layout.log_file(label).display());
            }
            pause(Duration::from_millis(5));
        }
        Ok(())
    }

    /// Waits until the mount point is a mount.
    pub fn wait_for_mount(&mut self, dir: &Path) -> Result<()> {
        let begun = now();
        while !is_mount_point(dir) {
            self.fail_if_front_end_ended()?;
            if begun.elapsed() > FRONT_END_DEADLINE {
                bail!("{} is not mounted; see {}", dir.display(), self.layout.log_file("mount").display());
            }
            pause(Duration::from_millis(5));
        }
        Ok(())
    }

    /// Leaves a list of process ids for scripts: one `label pid` per line.
    pub fn write_pids(&self) -> Result<()> {
        let lines: String = self.running.iter().map(|r| format!("{} {}\n", r.label, r.pid)).collect();
        // Scripts wait for this file, so it appears whole.
        let partial = self.layout.dir.join("pids.new");
        std::fs::write(&partial, lines)?;
        Ok(std::fs::rename(partial, self.layout.dir.join("pids"))?)
    }

    /// Waits until somebody asks to stop, and reports the daemons that end meanwhile.
    pub fn wait_for_stop(&mut self, stop: &StopFlag) {
        while !stop.is_set() {
            self.report_ended(|line| tell!("{line}"));
            pause(Duration::from_millis(100));
        }
    }

    /// Reports each daemon that has ended, once: why it ended and how to start it again.
    pub fn report_ended(&mut self, print: impl Fn(String)) {
        for running in self.running.iter_mut().filter(|running| !running.reported) {
            let Ok(Some(status)) = running.child.try_wait() else { continue };
            running.reported = true;
            let reason = running.reason(self.layout, status).map(|reason| format!(": {reason}")).unwrap_or_default();
            print(format!("{} (pid {}) ended with {status}{reason}", running.label, running.pid));
            print(format!(
                "  the cluster continues without it; log: {}",
                self.layout.log_file(&running.label).display()
            ));
            let role = running.label.trim_end_matches(|c: char| c.is_ascii_digit());
            if matches!(role, "mds" | "cs") {
                print(format!("  start it again: cairn {role} run -r {}", quote::shell(&running.place)));
            }
        }
    }

    /// Stops everything: front ends first, then chunk servers, then metadata servers.
    pub fn stop_all(&mut self) -> Result<()> {
        let mut failed = Vec::new();
        for roles in [
            &["agent", "mgmt", "s3", "msm"][..],
            &["nbd", "iscsi", "nvme", "nfs"],
            &["mount", "bridge"],
            &["cs"],
            &["mds"],
        ] {
            let has_role = |running: &Running| roles.iter().any(|role| running.label.starts_with(role));
            let (mut group, rest): (Vec<Running>, Vec<Running>) =
                std::mem::take(&mut self.running).into_iter().partition(has_role);
            self.running = rest;
            // One that has ended is no more, and its number may be another's.
            for running in &mut group {
                if matches!(running.child.try_wait(), Ok(None)) {
                    signal(running.pid, libc::SIGTERM);
                }
            }
            let begun = now();
            for running in &mut group {
                let mut has_advised = false;
                loop {
                    match running.child.try_wait()? {
                        Some(_) => break,
                        None if begun.elapsed() > STOP_DEADLINE => {
                            failed.push(running.label.clone());
                            running.child.kill()?;
                            running.child.wait()?;
                            break;
                        }
                        None if running.label == "mount" && begun.elapsed() > COPIES_PATIENCE => {
                            let mountpoint = self.layout.mount_dir();
                            drop_copies(&mountpoint);
                            if !has_advised && begun.elapsed() > USERS_PATIENCE {
                                advise_to_leave(&mountpoint);
                                has_advised = true;
                            }
                            pause(Duration::from_millis(200));
                        }
                        None => pause(Duration::from_millis(5)),
                    }
                }
            }
        }
        let _ = std::fs::remove_file(self.layout.dir.join("pids"));
        if failed.is_empty() {
            return Ok(());
        }
        let names = failed.join(", ");
        let limit = STOP_DEADLINE.as_secs();
        bail!("{names} did not stop within {limit} s and had to be killed: is the mount or the volume still in use?")
    }
}

/// How long the mount may take to stop before its copies are dropped.
const COPIES_PATIENCE: Duration = Duration::from_secs(2);
/// A mount that is still there after this time probably has users.
const USERS_PATIENCE: Duration = Duration::from_secs(3);

/// A mount namespace that was made meanwhile, such as a container's, has a copy of the mount, which keeps its process
/// alive. The kernel detaches such copies when the directory is removed. That fails while it is still mounted here.
fn drop_copies(mountpoint: &Path) {
    if std::fs::remove_dir(mountpoint).is_ok() {
        let _ = std::fs::create_dir(mountpoint);
    }
}

fn advise_to_leave(mountpoint: &Path) {
    let limit = STOP_DEADLINE.as_secs();
    let dir = mountpoint.display();
    eprintln!("note: waiting up to {limit} s for the mount; close the files in {dir}, and `cd` out of it");
}

/// True when something is mounted on `dir`: its device is not that of its parent.
fn is_mount_point(dir: &Path) -> bool {
    use std::os::unix::fs::MetadataExt;
    let device = |path: &Path| std::fs::symlink_metadata(path).map(|meta| meta.dev()).ok();
    let parent = dir.parent().unwrap_or(Path::new("/"));
    device(dir).is_some() && device(dir) != device(parent)
}

/// Takes away what a killed mount left behind: a mount point whose every use fails with ENOTCONN.
///
/// A mount that answers is left alone; mounting over it then fails with its own words.
pub fn take_away_dead_mount(dir: &Path) -> Result<()> {
    let is_dead = || std::fs::metadata(dir).is_err_and(|error| error.raw_os_error() == Some(libc::ENOTCONN));
    while is_dead() {
        let left = || format!("a stale mount is in the way; remove it with `umount -l {}`", quote::shell(dir));
        cairn_fuse::mount::unmount(dir, true).with_context(left)?;
    }
    Ok(())
}

#[expect(unsafe_code, reason = "prctl(2) between fork and exec")]
fn die_with_parent(command: &mut Command) {
    use std::os::unix::process::CommandExt;
    // SAFETY: prctl is async-signal-safe and touches nothing of the parent.
    unsafe {
        command.pre_exec(|| {
            libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGTERM);
            Ok(())
        });
    }
}

#[cfg(test)]
mod tests {
    use super::reason_in;

    #[test]
    fn the_reason_is_the_error_or_the_panic_and_not_any_last_line() {
        assert_eq!(reason_in("listening\ncairn: no disk\nlate line\n", true).as_deref(), Some("no disk"));
        assert_eq!(reason_in("listening\n", false), None, "it was killed");
        let panic = "up\n\nthread 'main' panicked at a.rs:1:1:\nI1 broken\nnote: run with RUST_BACKTRACE=1\n";
        assert_eq!(reason_in(panic, false).as_deref(), Some("thread 'main' panicked at a.rs:1:1: I1 broken"));
    }
}
