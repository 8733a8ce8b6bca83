//! Processes that a test holds by a pidfd. A signal to one never reaches another process that has got its id.

use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::process::Child;

pub struct Held(OwnedFd);

impl Held {
    /// The child must not have been waited for, so that its id is still its own.
    pub fn child(child: &Child) -> Self {
        Self(pidfd_open(Pid::from_child(child), PidfdFlags::empty()).expect("open a pidfd"))
    }

    /// Holds the process `pid` if its arguments or its environment name `dir`. An id from a file may be stale.
    pub fn working_in(dir: &Path, pid: u32) -> Option<Self> {
        // The pidfd comes first: if the id changes hands before the check, it refers to the process that has ended.
        let pidfd = pidfd_open(Pid::from_raw(pid.try_into().ok()?)?, PidfdFlags::empty()).ok()?;
        let names_dir = |file: &str| {
            let text = std::fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
            String::from_utf8_lossy(&text).contains(&*dir.to_string_lossy())
        };
        (names_dir("cmdline") || names_dir("environ")).then_some(Self(pidfd))
    }

    /// Does nothing if the process has ended.
    pub fn signal(&self, number: libc::c_int) {
        let _ = pidfd_send_signal(&self.0, Signal::from_named_raw(number).expect("a signal with a name"));
    }
}

impl AsFd for Held {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use std::os::unix::process::ExitStatusExt;
    use std::process::{Command, Stdio};

    #[test]
    fn only_a_process_that_names_the_directory_is_held() {
        let dir = Path::new("/the/directory/of/a/cluster");
        let mut shell = Command::new("sh");
        shell.args(["-c", "echo; read -r line"]).env("CAIRN_CONFIG_DIR", dir.join("etc"));
        let mut child = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let _input = child.stdin.take();
        child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        assert!(Held::working_in(Path::new("/that/of/another"), child.id()).is_none());
        assert!([0, 1, u32::MAX].iter().all(|pid| Held::working_in(dir, *pid).is_none()));
        Held::working_in(dir, child.id()).unwrap().signal(libc::SIGKILL);
        assert_eq!(child.wait().unwrap().signal(), Some(libc::SIGKILL));
    }
}
