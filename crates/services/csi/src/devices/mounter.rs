//! The mounts of file volumes. Each is a `cairn mount` of its own, which outlives this service and its pod.

use crate::mount_fence::{NODE_VARIABLE, VOLUME_VARIABLE};
use crate::{Error, Result, names};
use cairn_supervisor::{Lifetime, Log, Process, open_log};
use nix::mount::{MntFlags, umount2};
use std::fs;
use std::io::{self, BufRead, BufReader, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use tonic::Code;

/// What `cairn mount` prints once the mount works.
const READY: &str = "mounted";
/// The control group of the mounts, below the root of the unified hierarchy.
const CGROUP: &str = "cairn-csi-mounts";
/// The mount options of a class that apply to a file volume. The others are those of ext4 and XFS.
const OPTIONS: [&str; 9] = [
    "async-metadata",
    "context",
    "fail-on-nospace",
    "lease-wait",
    "local-locks",
    "noexec",
    "ro-on-lost-lock",
    "sync",
    "threads",
];

/// Starts mounts, and the guard of the devices.
#[derive(Debug)]
pub struct Mounter {
    /// `cairn`, with the arguments and the environment that select the cluster.
    pub cairn: Command,
    /// Where the host's control groups are mounted. With it, each mount leaves the control group of this process.
    pub cgroups: Option<PathBuf>,
}

/// A file volume, as it is published to a node.
pub(super) struct FileVolume<'a> {
    pub handle: &'a str,
    /// Its directory in the cluster.
    pub path: &'a str,
    pub node: &'a str,
    pub read_only: bool,
}

/// Where a file volume is mounted for its node.
pub(crate) fn mount_point(state_dir: &Path, volume: &str) -> PathBuf {
    state_dir.join("mounts").join(names::digest(&[volume]))
}

/// True for a mount whose process has ended or was revoked.
pub(crate) fn has_failed(point: &Path) -> bool {
    use rustix::io::Errno;
    matches!(rustix::fs::statvfs(point), Err(Errno::NOTCONN | Errno::CONNABORTED | Errno::SHUTDOWN))
}

impl Mounter {
    /// Mounts a file volume on `point`, unless a mount that works is there.
    pub(super) fn mount(&self, volume: &FileVolume<'_>, point: &Path, flags: &[String]) -> Result<()> {
        let &FileVolume { handle, path, node, read_only } = volume;
        if has_failed(point) {
            unmount(point)?;
        }
        // Every user may write to the mount, and it shows on the host. So only root may reach it there.
        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(point);
        created.map_err(Error::io(format!("create {}", point.display())))?;
        if rustix::fs::statfs(point).is_ok_and(|known| known.f_type == libc::FUSE_SUPER_MAGIC) {
            return Ok(());
        }
        let mut command = self.command();
        command.env(NODE_VARIABLE, node).env(VOLUME_VARIABLE, handle);
        command.args(["mount", "--foreground", "--options=shared"]);
        command.arg(format!("--subdir={path}")).args(read_only.then_some("--read-only"));
        let applies = |flag: &&String| OPTIONS.contains(&flag.split(['=', ',']).next().unwrap_or_default());
        let is_single = |flag: &&String| !flag.contains(',') || (flag.ends_with('"') && flag.matches('"').count() == 2);
        command.args(flags.iter().filter(applies).filter(is_single).map(|flag| format!("--options={flag}")));
        command.arg(point).stdin(Stdio::null()).stdout(Stdio::piped());
        let mut process = self.start(command, &point.with_extension("log"))?;
        let output = BufReader::new(process.take_stdout().expect("it is piped"));
        if !output.lines().map_while(io::Result::ok).any(|line| line == READY) {
            let why = process.wait().reason_or_status();
            return Err(Error::new(Code::Internal, format!("the directory {path} was not mounted: {why}")));
        }
        tracing::info!("process {} has mounted the directory {path}", process.id());
        process.detach().map_err(Error::io("start a thread"))
    }

    pub(super) fn command(&self) -> Command {
        let mut command = Command::new(self.cairn.get_program());
        command.envs(self.cairn.get_envs().filter_map(|(name, value)| Some((name, value?))));
        command.args(self.cairn.get_args());
        command
    }

    /// Starts a process that outlives this pod.
    pub(super) fn start(&self, mut command: Command, log: &Path) -> Result<Process> {
        let _ = fs::remove_file(log);
        let started = open_log(log).and_then(|log| Process::start(&mut command, Lifetime::Detached, Log::File(log)));
        let mut process = started.map_err(Error::io("start `cairn`"))?;
        if let Some(Err(error)) = self.cgroups.as_ref().map(|root| leave_pod(root, process.id())) {
            process.kill();
            return Err(Error::io("move a process out of the control group of this pod")(error));
        }
        Ok(process)
    }
}

/// Removes a mount, if there is one. Its process ends with the last bind mount of it.
pub(super) fn unmount(point: &Path) -> Result<()> {
    use nix::errno::Errno;
    match umount2(point, MntFlags::UMOUNT_NOFOLLOW | MntFlags::MNT_DETACH) {
        Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => {}
        Err(errno) => return Err(Error::io(format!("unmount {}", point.display()))(errno.into())),
    }
    let _ = fs::remove_file(point.with_extension("log"));
    let _ = fs::remove_dir(point);
    Ok(())
}

/// A container runtime kills all processes in the control groups of a container that stops.
fn leave_pod(root: &Path, pid: u32) -> io::Result<()> {
    let join = |group: &Path| fs::write(group.join("cgroup.procs"), pid.to_string());
    if root.join("cgroup.controllers").exists() {
        return fs::create_dir_all(root.join(CGROUP)).and_then(|()| join(&root.join(CGROUP)));
    }
    // Version 1 has a hierarchy for each controller.
    let mut hierarchies: Vec<PathBuf> = fs::read_dir(root)?.flatten().map(|entry| entry.path()).collect();
    hierarchies.retain(|hierarchy| hierarchy.join("cgroup.procs").exists());
    if hierarchies.is_empty() {
        return Err(io::Error::new(ErrorKind::NotFound, format!("{} has no control groups", root.display())));
    }
    hierarchies.iter().try_for_each(|hierarchy| join(hierarchy))
}
