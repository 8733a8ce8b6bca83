//! Processes: running them with a limit, killing them by id, waiting for what they do.

use crate::held::Held;
use rustix::event::{PollFd, PollFlags};
use std::io::{Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

pub use cairn_testkit::skip;

/// Whatever takes longer than this hangs. A slow machine must not fail a test, so nothing that only waits has less.
/// The gate lowers every limit of [`poll`] and [`run`] to its own.
pub const HANGS: Duration = Duration::from_secs(600);
/// The user and the group `nobody`.
pub const NOBODY: u32 = 65_534;
/// Time between the first looks at a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time between two looks of a long wait. Many looks start a process, which takes the cores from the other tests.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);

/// The further word with which metadata servers are made on machines that have little space for tests.
pub fn little_space(words: &[&str]) -> Option<&'static str> {
    words.contains(&"make-mds").then_some("--little-space")
}

/// The executable under test: `CAIRN_BIN`, else the one built with the same profile as the test that runs.
pub fn binary() -> PathBuf {
    let path = std::env::var_os("CAIRN_BIN").map(PathBuf::from).unwrap_or_else(|| {
        let test = std::env::current_exe().expect("a test knows its executable");
        test.ancestors().nth(5).expect("tests lie in PROFILE/build/PACKAGE/HASH/out").join("cairn")
    });
    assert!(
        path.is_file(),
        "{} is missing: run the system tests with `cargo xtask test`, or name an executable in CAIRN_BIN",
        path.display()
    );
    path
}

/// The time, for deadlines and figures only.
#[expect(clippy::disallowed_methods, reason = "deadlines of real processes")]
pub fn now() -> Instant {
    Instant::now()
}

/// Between two looks at another process.
#[expect(clippy::disallowed_methods, reason = "polling other processes")]
pub fn pause() {
    std::thread::sleep(POLL_INTERVAL);
}

/// `limit`, or the gate's limit for a wait if that is lower.
pub fn wait_limit(limit: Duration) -> Duration {
    cairn_testkit::setting(cairn_testkit::WAIT_SECONDS).map_or(limit, |it| limit.min(Duration::from_secs(it)))
}

/// The pause after a look. A wait ends at most a quarter later than its condition came true.
fn poll_interval(waited: Duration) -> Duration {
    (waited / 4).clamp(POLL_INTERVAL, POLL_INTERVAL_MAX)
}

/// Waits until `look` gives something, or for `limit`. The pauses grow as the wait goes on.
#[expect(clippy::disallowed_methods, reason = "polling other processes")]
pub fn try_poll<T>(limit: Duration, mut look: impl FnMut() -> Option<T>) -> Option<T> {
    let begun = now();
    let limit = wait_limit(limit);
    loop {
        let found = look();
        if found.is_some() || begun.elapsed() >= limit {
            return found;
        }
        std::thread::sleep(poll_interval(begun.elapsed()));
    }
}

/// Waits until `look` gives something; panics when it does not within `limit`.
#[track_caller]
pub fn poll<T>(what: &str, limit: Duration, look: impl FnMut() -> Option<T>) -> T {
    let Some(found) = try_poll(limit, look) else {
        panic!("within {} s this did not happen: {what}", wait_limit(limit).as_secs());
    };
    found
}

/// How a program ended and what it said.
#[derive(Debug)]
pub struct Outcome {
    /// Exit code; 128 plus the signal when it was killed.
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl Outcome {
    /// Both outputs, for messages.
    pub fn text(&self) -> String {
        format!("{}{}", self.stdout, self.stderr)
    }

    /// The standard output, after checking that the program succeeded.
    pub fn must_succeed(self, what: &str) -> String {
        assert_eq!(self.code, 0, "{what} failed with {}:\n{}", self.code, self.text());
        self.stdout
    }

    /// Checks exit code and a part of what was said on standard error.
    pub fn must_fail(&self, what: &str, code: i32, part: &str) {
        assert!(
            self.code == code && self.stderr.contains(part),
            "{what}: wanted exit code {code} and {part:?}, got {} and:\n{}",
            self.code,
            self.text()
        );
    }
}

/// Runs a program to its end; kills it and panics when it takes longer than `limit`.
pub fn run(command: &mut Command, limit: Duration) -> Outcome {
    run_with_input(command, "", limit)
}

/// Runs a command of `cairn` with something on standard input.
pub fn run_verb(command: &mut Command, input: &str) -> Outcome {
    run_with_input(command, input, HANGS)
}

/// Repeats a command that is refused until something else has happened, and returns its output. A server that was too
/// busy to answer is no refusal: the product must wait for it.
pub fn until_accepted(what: &str, mut command: impl FnMut() -> Outcome) -> String {
    let is_busy =
        |outcome: &Outcome| ["stopped answering", "no answer within"].iter().any(|it| outcome.stderr.contains(it));
    poll(what, HANGS, || Some(command()).filter(|outcome| outcome.code == 0 || is_busy(outcome))).must_succeed(what)
}

/// [`run`] with something on standard input.
pub fn run_with_input(command: &mut Command, input: &str, limit: Duration) -> Outcome {
    use std::os::unix::process::ExitStatusExt;
    // Files instead of pipes: a program that says much can never block on us.
    let mut stdin = tempfile::tempfile().expect("a scratch file");
    stdin.write_all(input.as_bytes()).and_then(|()| stdin.rewind()).expect("fill standard input");
    let mut stdout = tempfile::tempfile().expect("a scratch file");
    let mut stderr = tempfile::tempfile().expect("a scratch file");
    let duplicate = |file: &std::fs::File| Stdio::from(file.try_clone().expect("duplicate a descriptor"));
    command.stdin(Stdio::from(stdin)).stdout(duplicate(&stdout)).stderr(duplicate(&stderr));
    let mut child = command.spawn().unwrap_or_else(|error| panic!("start {command:?}: {error}"));
    let limit = wait_limit(limit);
    let status = wait_for_exit(&mut child, limit);
    if status.is_none() {
        // Not waited for: a process that hangs in the kernel must not hang the test, too.
        let _ = child.kill();
    }
    let mut texts = [String::new(), String::new()];
    for (file, text) in [&mut stdout, &mut stderr].into_iter().zip(&mut texts) {
        let mut bytes = Vec::new();
        file.rewind().and_then(|()| file.read_to_end(&mut bytes)).expect("read back the output");
        *text = String::from_utf8_lossy(&bytes).into_owned();
    }
    let [stdout, stderr] = texts;
    let Some(status) = status else {
        panic!("{command:?} did not end within {} s:\n{stdout}{stderr}", limit.as_secs());
    };
    let code = status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0));
    Outcome { code, stdout, stderr }
}

/// Returns as soon as `child` has ended, or nothing after `limit`.
fn wait_for_exit(child: &mut Child, limit: Duration) -> Option<ExitStatus> {
    let begun = now();
    let held = Held::child(child);
    loop {
        if let Some(status) = child.try_wait().expect("wait for a child") {
            return Some(status);
        }
        let left = limit.checked_sub(begun.elapsed())?.try_into().ok();
        let _ = rustix::event::poll(&mut [PollFd::new(&held, PollFlags::IN)], left.as_ref());
    }
}

/// Sends a signal to a running process that this test started. Use [`Held`] for one that may have ended.
#[expect(unsafe_code, reason = "kill(2)")]
pub fn signal(pid: u32, number: libc::c_int) {
    // SAFETY: plain system call.
    unsafe { libc::kill(pid as libc::pid_t, number) };
}

/// True while the process exists and has not ended. One of its threads may outlive the first in a system call, and its
/// files and sockets with it.
pub fn is_alive(pid: u32) -> bool {
    let ended = |stat: String| stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with(['Z', 'X']));
    let threads = || std::fs::read_dir(format!("/proc/{pid}/task")).map_or(0, Iterator::count);
    std::fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !ended(stat) || threads() > 1)
}

/// The kernel sends the child `number` when the test ends without having stopped it.
#[expect(unsafe_code, reason = "prctl(2) between fork and exec")]
pub fn die_with_test(command: &mut Command, number: libc::c_int) {
    use std::os::unix::process::CommandExt;
    // SAFETY: prctl is async-signal-safe and touches nothing of the parent.
    unsafe {
        command.pre_exec(move || {
            libc::prctl(libc::PR_SET_PDEATHSIG, number);
            Ok(())
        });
    }
}

/// Gives the calling thread a table of descriptors of its own, with nothing in it but the three standard ones.
///
/// A child is born with all of its parent's descriptors and closes them when it becomes another program; closing a file
/// of a stopped mount waits for that mount, and the one who would wake it waits for the child. So files of mounts are
/// opened by threads that start no children and share no descriptors with those that do. Nothing is copied from the
/// others either: who starts a child reads a pipe until its last writer is gone.
#[expect(unsafe_code, reason = "close_range(2)")]
pub fn own_descriptors() {
    // SAFETY: plain system call; the thread uses nothing by number that was opened before.
    let outcome = unsafe { libc::close_range(3, libc::c_uint::MAX, libc::CLOSE_RANGE_UNSHARE as libc::c_int) };
    assert_eq!(outcome, 0, "close_range: {}", std::io::Error::last_os_error());
}

/// Takes a mount away even when its server is dead.
#[expect(unsafe_code, reason = "umount2(2)")]
pub fn unmount_lazily(dir: &Path) {
    let path = std::ffi::CString::new(dir.as_os_str().as_encoded_bytes()).expect("no zero byte in a path");
    // SAFETY: the string ends with a zero byte and outlives the call.
    unsafe { libc::umount2(path.as_ptr(), libc::MNT_DETACH) };
}

/// True when something is mounted on `dir`.
pub fn is_mounted(dir: &Path) -> bool {
    let wanted = format!(" {} ", dir.display());
    std::fs::read_to_string("/proc/self/mounts").is_ok_and(|mounts| mounts.contains(&wanted))
}

/// Where a program is, looking also where only root usually looks.
pub fn find_tool(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut dirs: Vec<PathBuf> = std::env::split_paths(&path).collect();
    dirs.extend(["/usr/sbin", "/sbin"].map(PathBuf::from));
    dirs.into_iter().map(|dir| dir.join(name)).find(|path| path.is_file())
}

/// False, with a word why, when a tool is missing.
pub fn have_tools(names: &[&str]) -> bool {
    let missing: Vec<&str> = names.iter().copied().filter(|name| find_tool(name).is_none()).collect();
    if !missing.is_empty() {
        skip(&format!("{} not installed", missing.join(", ")));
    }
    missing.is_empty()
}

/// True when this process is root; some kernel interfaces want it.
#[expect(unsafe_code, reason = "geteuid(2)")]
pub fn is_root() -> bool {
    // SAFETY: cannot fail.
    unsafe { libc::geteuid() == 0 }
}

/// A command that does not run as root. Use it wherever a test runs commands or requests that nobody has chosen one by
/// one, since the next of them might change the host.
pub fn unprivileged(program: impl AsRef<std::ffi::OsStr>) -> Command {
    let mut command = Command::new("setpriv");
    if is_root() {
        command.args([format!("--reuid={NOBODY}"), format!("--regid={NOBODY}")]).arg("--clear-groups");
    }
    command.args(["--inh-caps=-all", "--no-new-privs", "--pdeathsig=keep"]).arg(program);
    command
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicBool, Ordering};

    #[test]
    fn a_wait_of_a_minute_takes_few_looks() {
        let waits = std::iter::successors(Some(Duration::ZERO), |waited| Some(*waited + poll_interval(*waited)));
        assert!(waits.take_while(|waited| waited.as_secs() < 60).count() < 140);
        assert_eq!(poll_interval(Duration::ZERO), POLL_INTERVAL);
    }

    #[test]
    #[should_panic(expected = "did not end within 0 s")]
    fn a_program_that_outlasts_its_limit_fails_the_test() {
        run(Command::new("sleep").arg("600"), Duration::from_millis(50));
    }

    #[test]
    fn an_unprivileged_command_is_not_root_and_has_no_capabilities() {
        let status = run(unprivileged("cat").arg("/proc/self/status"), HANGS).must_succeed("cat");
        assert!(!status.contains("Uid:\t0\t") && status.contains("CapPrm:\t0000000000000000\n"), "{status}");
    }

    #[test]
    fn children_start_while_threads_take_descriptors_of_their_own() {
        let ended = AtomicBool::new(false);
        std::thread::scope(|scope| {
            for _ in 0..200 {
                scope.spawn(|| {
                    own_descriptors();
                    while !ended.load(Ordering::SeqCst) {
                        pause();
                    }
                });
                let mut child = Command::new("/bin/true");
                die_with_test(&mut child, libc::SIGKILL);
                assert_eq!(run(&mut child, HANGS).code, 0);
            }
            ended.store(true, Ordering::SeqCst);
        });
    }
}
