//! The process that freezes a guest. It outlives its parent, so the guest is thawed whatever happens to that.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};

/// Counts from the start of the hook, and leaves two of the promised ten seconds for the thaw.
pub(super) const FROZEN_TIME_MAX: Duration = Duration::from_secs(8);
const OUTPUT_SIZE_MAX: usize = 500;
const EXIT_FREEZE_FAILED: i32 = 4;
const EXIT_THAW_FAILED: i32 = 5;

#[derive(Debug, thiserror::Error)]
pub(super) enum GuardError {
    #[error("the hook could not be run: {0}")]
    Io(#[from] io::Error),
    #[error("it could not be frozen: {0:?}")]
    Freeze(String),
    #[error("it was thawed before the snapshot was complete; the limit is {FROZEN_TIME_MAX:?}")]
    ThawedEarly,
    #[error("it could not be thawed, and may still be frozen: {0:?}")]
    Thaw(String),
}

/// Dropping it thaws the guest in the background.
pub(super) struct FreezeGuard {
    child: Child,
    /// A pipe would break with this process, and the hook might fail for that.
    output: File,
}

impl FreezeGuard {
    /// Returns when the guest is frozen. `hook` is used if it exists.
    pub async fn freeze(hook: &Path, guest: &str, volumes: &[String], limit: Duration) -> Result<Self, GuardError> {
        let output = rustix::fs::memfd_create("freeze-hook", rustix::fs::MemfdFlags::CLOEXEC);
        let output = File::from(output.map_err(io::Error::from)?);
        let mut command = Command::new("/bin/sh");
        command.args(["-c", include_str!("guard.sh"), "cairn-freeze"]);
        command.arg(limit.as_secs_f64().to_string()).arg(include_str!("hook.sh")).arg(guest).args(volumes);
        command.env("CAIRN_FREEZE_HOOK", hook).process_group(0);
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(output.try_clone()?).spawn()?;
        let mut guard = Self { child, output };
        if guard.child.stdout.as_mut().expect("it is piped").read_u8().await.is_ok() {
            return Ok(guard);
        }
        match guard.thaw().await {
            Ok(()) | Err(GuardError::ThawedEarly) => Err(GuardError::Freeze(format!("no answer within {limit:?}"))),
            Err(error) => Err(error),
        }
    }

    /// Succeeds only if the guest was still frozen.
    pub async fn thaw(mut self) -> Result<(), GuardError> {
        // If the process has ended, its exit code says why.
        let _ = self.child.stdin.as_mut().expect("it is piped").write_all(b"\n").await;
        match self.child.wait().await?.code() {
            Some(0) => Ok(()),
            Some(EXIT_FREEZE_FAILED) => Err(GuardError::Freeze(self.read_output()?)),
            Some(EXIT_THAW_FAILED) | None => Err(GuardError::Thaw(self.read_output()?)),
            Some(_) => Err(GuardError::ThawedEarly),
        }
    }

    fn read_output(&self) -> io::Result<String> {
        let mut tail = [0; OUTPUT_SIZE_MAX];
        let offset = self.output.metadata()?.len().saturating_sub(OUTPUT_SIZE_MAX as u64);
        let size = self.output.read_at(&mut tail, offset)?;
        Ok(String::from_utf8_lossy(&tail[..size]).trim().to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_proxmox_guest_that_forbids_freezing_is_not_frozen() {
        for (agent, code) in [("1", 0), ("1,freeze-fs=1", 0), ("1,freeze-fs=0", 3), ("1,freeze-fs-on-backup=no", 3)] {
            let qm = format!(r#"qm() {{ if [ "$1" = config ]; then echo "agent: {agent}"; else echo 1; fi; }}"#);
            let script = format!("{qm}\n{}", include_str!("hook.sh"));
            let mut command = Command::new("/bin/sh");
            let output = command.args(["-c", &script, "hook", "freeze", "pve-100"]).output().await.unwrap();
            assert_eq!(output.status.code(), Some(code), "{agent}: {output:?}");
        }
    }

    #[tokio::test]
    async fn a_guest_of_opennebula_is_found_whatever_its_prefix() {
        let virsh = r#"virsh() { if [ "$1" = domid ]; then [ "$2" = --domain=web-7 ]; else echo "$3"; fi; }"#;
        let script = format!("{virsh}\n{}", include_str!("hook.sh"));
        for (guest, volume, domain) in [
            ("lab-7", "lab-5-7-0", "one-7"),
            ("lab-7", "lab-5", "one-7"),
            ("lab-7", "lab-5-8-0", "lab-7"),
            ("lab-7", "db-5", "lab-7"),
            ("web-7", "web-5", "web-7"),
        ] {
            let mut command = Command::new("/bin/sh");
            let output = command.args(["-c", &script, "hook", "freeze", guest, volume]).output().await.unwrap();
            assert_eq!(output.stdout, format!("--domain={domain}\n").as_bytes(), "{volume}: {output:?}");
        }
    }

    #[tokio::test]
    async fn a_guest_that_answers_only_after_the_failure_was_reported_is_still_thawed() {
        // A thaw fails for as long as the guard's first process runs.
        let hook = r#"echo "$1"; [ "$1" = freeze ] || [ ! -e "/proc/$GUARD/fd/0" ]"#;
        let script = format!("export GUARD=$$\n{}", include_str!("guard.sh"));
        let mut command = Command::new("/bin/sh");
        let output = command.args(["-c", &script, "guard", "60", hook, "web"]).stdin(Stdio::null()).output();
        let output = output.await.unwrap();
        assert_eq!(output.status.code(), Some(EXIT_THAW_FAILED));
        assert!(output.stderr.starts_with(b"freeze\nthaw\nthaw\nthaw\nthaw\n"), "{output:?}");
    }
}
