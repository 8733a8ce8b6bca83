//! Finds out whether a device or a socket is in use, before it is detached.

use crate::{POLL_PERIOD, pause};
use anyhow::{Context as _, Result, bail, ensure};
use std::fs::File;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::Path;

/// udev opens a device briefly after each change, so another process may keep it open for this many periods.
const OPENER_POLLS_MAX: u32 = 40;
/// `SS_CONNECTED` in the sixth column of `/proc/net/unix`.
const CONNECTED: &str = "03";

/// A process that has the device or one of its partitions open, as far as this PID namespace shows it.
fn opener(node: &Path) -> Option<u32> {
    let number = node.metadata().ok()?.rdev();
    let partitions = format!("{}p", node.display());
    let is_device = |descriptor: &Path| {
        // Files elsewhere are not examined, because their file system may hang.
        let target = descriptor.read_link().unwrap_or_default();
        let is_same =
            || descriptor.metadata().is_ok_and(|file| file.file_type().is_block_device() && file.rdev() == number);
        target.starts_with("/dev") && (target.to_string_lossy().starts_with(&partitions) || is_same())
    };
    let has_it_open = |pid: &u32| {
        let descriptors = std::fs::read_dir(format!("/proc/{pid}/fd"));
        descriptors.into_iter().flatten().flatten().any(|entry| is_device(&entry.path()))
    };
    let processes = std::fs::read_dir("/proc").ok()?.flatten();
    processes.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok()).find(has_it_open)
}

/// Opens a device that nothing else uses. `O_EXCL` alone would miss a virtual machine or a database.
pub fn claim(node: &Path, name: &str) -> Result<File> {
    for poll in 0..=OPENER_POLLS_MAX {
        let Some(pid) = opener(node) else { break };
        ensure!(poll < OPENER_POLLS_MAX, "process {pid} has the device of volume {name} open");
        pause(POLL_PERIOD);
    }
    match File::options().read(true).custom_flags(libc::O_EXCL).open(node) {
        Err(error) if error.raw_os_error() == Some(libc::EBUSY) => {
            bail!("the device of volume {name} is mounted or otherwise in use; release it first")
        }
        other => other.with_context(|| format!("open {}", node.display())),
    }
}

/// Refuses a socket that has a client in this network namespace.
pub fn check_unconnected(socket: &Path, name: &str) -> Result<()> {
    let suffix = format!(" {}", socket.display());
    let is_connection = |line: &str| line.ends_with(&suffix) && line.split_whitespace().nth(5) == Some(CONNECTED);
    for _ in 0..OPENER_POLLS_MAX {
        let sockets = std::fs::read("/proc/net/unix").context("read /proc/net/unix")?;
        if !String::from_utf8_lossy(&sockets).lines().any(is_connection) {
            return Ok(());
        }
        pause(POLL_PERIOD);
    }
    bail!("a process has the socket of volume {name} open")
}
