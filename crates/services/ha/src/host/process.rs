//! Runs other programs, without a shell, so that they can be cancelled.

use super::HostError;
use crate::Millis;
use cairn_macros::boxed;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use tokio::process::{Child, Command};
use tokio::sync::watch;

/// Bytes of a program's last output that an error quotes.
const QUOTE_SIZE_MAX: usize = 300;

/// The time since boot, including suspension.
#[expect(unsafe_code, reason = "clock_gettime(2)")]
pub fn now() -> Millis {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer is valid for the call.
    assert_eq!(unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &mut time) }, 0, "the boot clock exists");
    time.tv_sec as u64 * 1000 + time.tv_nsec as u64 / 1_000_000
}

#[expect(unsafe_code, reason = "geteuid(2)")]
pub fn user() -> u32 {
    // SAFETY: it has no arguments and cannot fail.
    unsafe { libc::geteuid() }
}

/// Signals the process group of a child that has not been waited for.
#[expect(unsafe_code, reason = "killpg(2)")]
pub fn signal(child: &Child, number: libc::c_int) {
    if let Some(id) = child.id() {
        // SAFETY: plain system call. The id cannot be reused before the child is waited for.
        unsafe { libc::killpg(id as libc::pid_t, number) };
    }
}

/// Asks one process to end.
#[expect(unsafe_code, reason = "kill(2)")]
pub fn terminate(pid: libc::pid_t) {
    if pid > 0 {
        // SAFETY: the call takes no pointers.
        unsafe { libc::kill(pid, libc::SIGTERM) };
    }
}

/// A command that runs in a process group of its own.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut path = std::env::var_os("PATH").filter(|it| !it.is_empty()).unwrap_or_else(|| "/usr/bin:/bin".into());
    path.push(":/usr/sbin:/sbin");
    let mut command = Command::new(program);
    command.env("PATH", path).stdin(Stdio::null()).process_group(0);
    command
}

/// Starts a child that is killed when this thread ends. Processes that the child starts are not.
#[expect(unsafe_code, reason = "prctl(2) between fork and exec")]
pub fn spawn(command: &mut Command) -> Result<Child, HostError> {
    // SAFETY: prctl is async-signal-safe and touches no memory.
    unsafe {
        command.pre_exec(|| {
            libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
            Ok(())
        });
    }
    command.spawn().map_err(|error| {
        let program = command.as_std().get_program().display();
        HostError::Failed(format!("run {program}: {error}"))
    })
}

/// Sends a command's output to a file, which is emptied first. A pipe would break daemons that inherit it.
pub fn log_to(command: &mut Command, path: &Path) {
    let open = || {
        let file = File::options().create(true).append(true).open(path)?;
        file.set_len(0)?;
        Ok::<_, std::io::Error>((Stdio::from(file.try_clone()?), Stdio::from(file)))
    };
    // A full disk must not prevent a stop.
    let (stdout, stderr) = open().unwrap_or_else(|_| (Stdio::null(), Stdio::null()));
    command.stdout(stdout).stderr(stderr);
}

/// The end of a program's output, on one line.
fn quote(output: &[u8]) -> String {
    let text = String::from_utf8_lossy(&output[output.len().saturating_sub(QUOTE_SIZE_MAX)..]);
    let words: Vec<&str> = text.split_whitespace().collect();
    words.join(" ")
}

/// Describes the end of a program that wrote to `log`.
pub fn failure(status: ExitStatus, log: &Path) -> String {
    let mut tail = Vec::new();
    if let Ok(mut file) = File::open(log) {
        let _ = file.seek(SeekFrom::End(-(QUOTE_SIZE_MAX as i64)));
        let _ = file.take(QUOTE_SIZE_MAX as u64).read_to_end(&mut tail);
    }
    let output = quote(&tail);
    if output.is_empty() { status.to_string() } else { format!("{status}: {output}") }
}

/// The waits of one action. Each fails once the action is cancelled.
#[derive(Clone)]
pub struct Runner(watch::Receiver<()>);

impl Runner {
    /// Dropping the sender cancels the action.
    pub fn new() -> (watch::Sender<()>, Self) {
        let (sender, receiver) = watch::channel(());
        (sender, Self(receiver))
    }

    /// Runs `work`, and cancels it after `limit`.
    pub async fn within<T>(limit: Duration, work: impl AsyncFnOnce(Self) -> T) -> T {
        let (cancel, runner) = Self::new();
        let timer = async move {
            tokio::time::sleep(limit).await;
            drop(cancel);
            std::future::pending().await
        };
        tokio::select! {
            outcome = work(runner) => outcome,
            never = timer => never,
        }
    }

    pub async fn or_cancelled<T>(&self, work: impl Future<Output = T>) -> Result<T, HostError> {
        let mut receiver = self.0.clone();
        tokio::select! {
            biased;
            _ = receiver.changed() => Err(HostError::Cancelled),
            outcome = work => Ok(outcome),
        }
    }

    #[boxed]
    pub async fn sleep(&self, duration: Duration) -> Result<(), HostError> {
        self.or_cancelled(tokio::time::sleep(duration)).await
    }

    /// Waits for a child. If the action is cancelled, it kills the child's group and still waits for the child.
    #[boxed]
    pub async fn wait(&self, child: &mut Child) -> Result<ExitStatus, HostError> {
        match self.or_cancelled(child.wait()).await {
            Ok(status) => status.map_err(|error| HostError::Failed(error.to_string())),
            Err(cancelled) => {
                signal(child, libc::SIGKILL);
                let _ = child.wait().await;
                Err(cancelled)
            }
        }
    }

    /// Runs a script or hook.
    #[boxed]
    pub async fn run(&self, command: &mut Command, log: &Path) -> Result<(), HostError> {
        self.or_cancelled(async {}).await?;
        log_to(command, log);
        let status = self.wait(&mut spawn(command)?).await?;
        if status.success() { Ok(()) } else { Err(HostError::Failed(failure(status, log))) }
    }

    /// Runs a system tool and returns what it printed.
    #[boxed]
    pub async fn output(&self, command: &mut Command) -> Result<String, HostError> {
        use tokio::io::AsyncReadExt;
        self.or_cancelled(async {}).await?;
        let mut child = spawn(command.env("LC_ALL", "C").stdout(Stdio::piped()).stderr(Stdio::piped()))?;
        let mut stdout = child.stdout.take().expect("piped");
        let mut stderr = child.stderr.take().expect("piped");
        let mut printed = Vec::new();
        let mut errors = Vec::new();
        let read = async { tokio::join!(stdout.read_to_end(&mut printed), stderr.read_to_end(&mut errors)) };
        let _ = self.or_cancelled(read).await;
        if self.wait(&mut child).await?.success() {
            return Ok(String::from_utf8_lossy(&printed).into_owned());
        }
        let program = command.as_std().get_program().display().to_string();
        Err(HostError::Tool { program, stderr: quote(&errors) })
    }
}
