//! The PID and mount namespaces in which a task runs its tests.
//!
//! Inside them no process id names a process of the host, `/proc/1` is not the host's init, and no mount reaches the
//! host. When the task ends or is killed, the kernel ends all that it has started.

use std::ffi::OsStr;
use std::process::{Command, ExitCode};

/// Set inside the namespaces.
const INSIDE: &str = "CAIRN_XTASK_ISOLATED";

/// The first process of the namespace. The shell stays, because it reaps the daemons whose parents have ended.
/// Tests name network namespaces after process ids, which are unique only in here, so those get their own directory.
const INIT: &str = r#"[ "$(id -u)" != 0 ] || { mkdir -p /run/netns && mount -n -t tmpfs tmpfs /run/netns; } || exit
"$@"
exit"#;

pub fn is_inside() -> bool {
    std::env::var_os(INSIDE).is_some()
}

/// Runs this task again in new namespaces, and returns its exit code.
pub fn run_again_inside() -> Result<ExitCode, String> {
    check_available()?;
    let xtask = std::env::current_exe().map_err(|error| format!("find the executable of xtask: {error}"))?;
    let status = isolated(xtask).args(std::env::args_os().skip(1)).status();
    let status = status.map_err(|error| format!("start the task in its namespaces: {error}"))?;
    Ok(status.code().map_or(ExitCode::FAILURE, |code| ExitCode::from(code as u8)))
}

fn check_available() -> Result<(), String> {
    let cause = match isolated("true").output() {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => format!("setpriv of util-linux could not start: {error}"),
    };
    Err(format!(
        "the tests kill processes, so they run only in a PID namespace of their own, and none could be made: {cause}\n\
         Run them as root, in a privileged container, or with unprivileged user namespaces allowed. The root of a \
         chroot must be a mount point. `cargo test` needs no namespace."
    ))
}

fn isolated(program: impl AsRef<OsStr>) -> Command {
    // `unshare` ignores SIGTERM, so it must die with this process.
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig=KILL", "unshare", "--pid", "--fork", "--kill-child", "--mount-proc"]);
    if !rustix::process::geteuid().is_root() {
        // `fusermount3` gains nothing from its set-user-id bit in a user namespace, so it needs the capabilities.
        command.args(["--map-current-user", "--keep-caps"]);
    }
    command.args(["sh", "-c", INIT, "init"]).arg(program).env(INSIDE, "1");
    command
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use std::process::Stdio;

    fn is_available() -> bool {
        check_available().inspect_err(|why| cairn_testkit::skip(why)).is_ok()
    }

    #[test]
    fn a_task_reaches_no_process_outside_and_keeps_its_exit_code() {
        if !is_available() {
            return;
        }
        let output = isolated("sh").args(["-c", "echo $$ /proc/[0-9]*; exit 7"]).output().unwrap();
        let said = String::from_utf8_lossy(&output.stdout);
        let (own_id, processes) = said.trim().split_once(' ').unwrap();
        assert_eq!(processes, format!("/proc/1 /proc/{own_id}"));
        assert_eq!(output.status.code(), Some(7));
    }

    /// The pipe ends only when the daemon, which has its other end, is gone.
    #[test]
    fn no_daemon_outlives_its_task() {
        if !is_available() {
            return;
        }
        let mut task = isolated("sh");
        task.args(["-c", "setsid sh -c 'sleep 100; echo survived' & echo started"]).stdout(Stdio::piped());
        let mut task = task.spawn().unwrap();
        let mut said = String::new();
        task.stdout.take().unwrap().read_to_string(&mut said).unwrap();
        assert!(task.wait().unwrap().success());
        assert_eq!(said, "started\n");
    }
}
