//! Prepares a whole drive for a chunk server or for journals: one partition with ext4.

use crate::tool::Tool;
use crate::{ToolError, entries, file_name, read_value};
use cairn_env_real::{Disk, DiskOptions, OpenDiskError};
use std::ffi::CString;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

const SFDISK: Tool = Tool { program: "sfdisk", package: "fdisk", seconds_max: 120 };
const MKFS: Tool = Tool { program: "mkfs.ext4", package: "e2fsprogs", seconds_max: 3600 };
const PARTX: Tool = Tool { program: "partx", package: "util-linux", seconds_max: 60 };
const BLKID: Tool = Tool { program: "blkid", package: "util-linux", seconds_max: 60 };
/// Bytes that are zeroed at each end. They hold partition tables and the labels of RAID, LVM and stores.
const WIPE_SIZE: u64 = 4 << 20;
const SIZE_MIN: u64 = 64 << 20;
const LOOK_EVERY: Duration = Duration::from_millis(50);
const LOOKS_MAX: u32 = 600;

/// Why a drive was not prepared.
#[derive(Debug, thiserror::Error)]
pub enum PrepareError {
    /// The drive is not suitable. Nothing was changed.
    #[error("{} {reason}", .device.display())]
    Refused { device: PathBuf, reason: String },
    /// It cannot be opened exclusively. Nothing was changed.
    #[error(transparent)]
    Open(#[from] OpenDiskError),
    /// A tool is missing or has failed.
    #[error(transparent)]
    Tool(#[from] ToolError),
    /// An operation on the drive failed.
    #[error("{0}")]
    Io(String, #[source] std::io::Error),
}

/// A drive that nothing uses. It is held exclusively, so nothing can mount it while the operator is asked.
pub struct Candidate {
    device: PathBuf,
    sys: PathBuf,
    claim: Disk,
    /// What was found on it, one line for the drive and for each partition.
    pub contents: Vec<String>,
    /// The device nodes of the drive and its partitions.
    pub nodes: Vec<PathBuf>,
}

/// The result of a preparation.
pub struct Prepared {
    pub partition: PathBuf,
    /// UUID of its file system.
    pub uuid: String,
}

/// The device nodes of a drive's partitions.
fn partitions(sys: &Path) -> Vec<PathBuf> {
    let parts = entries(sys).into_iter().filter(|entry| entry.join("partition").exists());
    parts.map(|part| Path::new("/dev").join(file_name(&part))).collect()
}

/// The number of a block device, under any name. Unlike stat(2), it does not wait for the server of a mount.
#[expect(unsafe_code, reason = "statx(2)")]
fn device_number(path: &Path) -> Option<u64> {
    let path = CString::new(path.as_os_str().as_encoded_bytes()).ok()?;
    // SAFETY: the struct has only integers.
    let mut found: libc::statx = unsafe { std::mem::zeroed() };
    let flags = libc::AT_STATX_DONT_SYNC;
    // SAFETY: both pointers are valid for the call, and the path ends with a zero.
    let result = unsafe { libc::statx(libc::AT_FDCWD, path.as_ptr(), flags, libc::STATX_TYPE, &raw mut found) };
    let is_device = result == 0 && u32::from(found.stx_mode) & libc::S_IFMT == libc::S_IFBLK;
    is_device.then(|| libc::makedev(found.stx_rdev_major, found.stx_rdev_minor))
}

fn is_one_of(nodes: &[PathBuf], path: &Path) -> bool {
    device_number(path).is_some_and(|number| nodes.iter().any(|node| device_number(node) == Some(number)))
}

/// Another process that has one of the nodes open. The kernel's exclusive open does not notice a virtual machine or dd.
fn opener(nodes: &[PathBuf]) -> Option<String> {
    let is_other = |dir: &PathBuf| file_name(dir).parse::<u32>().is_ok_and(|pid| pid != std::process::id());
    let is_one = |fd: &PathBuf| {
        let Ok(target) = std::fs::read_link(fd) else { return false };
        // A container may have the device under any other name.
        nodes.contains(&target) || (target.is_absolute() && is_one_of(nodes, fd))
    };
    let has_open = |dir: &PathBuf| entries(dir.join("fd")).iter().any(is_one);
    let process = entries("/proc").into_iter().filter(is_other).find(has_open)?;
    Some(format!("process {} ({})", file_name(&process), read_value(process.join("comm")).unwrap_or_default()))
}

/// A loop device that is backed by one of the nodes. It does not hold them exclusively either.
fn loop_over(nodes: &[PathBuf]) -> Option<String> {
    let size_of = |number| read_value(format!("/sys/dev/block/{}:{}/size", libc::major(number), libc::minor(number)));
    let sizes: Vec<String> = nodes.iter().filter_map(|node| size_of(device_number(node)?)).collect();
    let is_over = |dir: &PathBuf| {
        let Some(backing) = read_value(dir.join("loop/backing_file")) else { return false };
        // The kubelet gives the device another name, which a container finds under the root of the first process.
        let names = [PathBuf::from(&backing), PathBuf::from(format!("/proc/1/root{backing}"))];
        // The files of other loop devices are not looked up, since their mounts may hang.
        let has_same_size = read_value(dir.join("size")).is_some_and(|size| sizes.contains(&size));
        nodes.contains(&names[0]) || (has_same_size && names.iter().any(|name| is_one_of(nodes, name)))
    };
    entries("/sys/block").into_iter().find(is_over).map(|dir| format!("/dev/{}", file_name(&dir)))
}

/// Another process or a loop device that has a device or one of its partitions open.
pub fn user_of(device: &Path) -> Option<String> {
    let sys = Path::new("/sys/class/block").join(file_name(device));
    let nodes: Vec<PathBuf> = [device.to_owned()].into_iter().chain(partitions(&sys)).collect();
    opener(&nodes).or_else(|| loop_over(&nodes))
}

fn probe(node: &Path, tag: &str) -> Result<String, ToolError> {
    // It exits with 2 when it finds nothing.
    let output = BLKID.output(&[&"--probe", &"--output=value", &"--match-tag", &tag, &node], "")?;
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

impl Candidate {
    /// Checks that `device` is a whole, unused drive and that the tools are there. It changes nothing.
    ///
    /// # Errors
    /// [`PrepareError`].
    pub fn examine(device: &Path) -> Result<Self, PrepareError> {
        let refuse = |reason: String| Err(PrepareError::Refused { device: device.to_owned(), reason });
        let io = |error| PrepareError::Io(format!("examine {}", device.display()), error);
        let metadata = std::fs::metadata(device).map_err(io)?;
        if !metadata.file_type().is_block_device() {
            return refuse("is not a block device".to_owned());
        }
        let number = format!("/sys/dev/block/{}:{}", libc::major(metadata.rdev()), libc::minor(metadata.rdev()));
        let sys = std::fs::canonicalize(number).map_err(io)?;
        if sys.join("partition").exists() {
            return refuse("is a partition; name the whole drive".to_owned());
        }
        if sys.join("dm").exists() || read_value(sys.join("loop/partscan")).is_some_and(|it| it == "0") {
            return refuse("cannot have partitions; format it yourself, or use `cs create --device`".to_owned());
        }
        let device = std::fs::canonicalize(device).map_err(io)?;
        let claim = Disk::open_file(&device, DiskOptions { fill_ahead: 0, ..DiskOptions::default() })?;
        let nodes: Vec<PathBuf> = [device.clone()].into_iter().chain(partitions(&sys)).collect();
        if let Some(user) = opener(&nodes).or_else(|| loop_over(&nodes)) {
            return refuse(format!("is in use: {user} has it open"));
        }
        if claim.size() < SIZE_MIN {
            return refuse(format!("is smaller than {}", cairn_types::format_size(SIZE_MIN)));
        }
        SFDISK.run(&[&"--version"], "")?;
        MKFS.run(&[&"-V"], "")?;
        let mut contents = Vec::new();
        for node in &nodes {
            let found = [probe(node, "TYPE")?, probe(node, "PTTYPE")?].into_iter().find(|it| !it.is_empty());
            contents.push(format!("{}: {}", node.display(), found.as_deref().unwrap_or("no known signature")));
        }
        Ok(Self { device, sys, claim, contents, nodes })
    }

    /// Its size in bytes.
    pub fn size(&self) -> u64 {
        self.claim.size()
    }

    /// Destroys everything on the drive, and creates the partition and its file system. `progress` hears of each step.
    ///
    /// # Errors
    /// [`PrepareError`]. The drive can be prepared again afterwards.
    pub fn prepare(self, is_ssd: bool, mut progress: impl FnMut(&str)) -> Result<Prepared, PrepareError> {
        let Self { device, sys, claim, .. } = self;
        progress(&format!("Zeroing the beginning and the end of {}...", device.display()));
        let wipe = || {
            let file = std::fs::File::options().write(true).open(&device)?;
            let zeros = vec![0; WIPE_SIZE as usize];
            file.write_all_at(&zeros, 0)?;
            file.write_all_at(&zeros, claim.size() - WIPE_SIZE)?;
            file.sync_all()
        };
        wipe().map_err(|error| PrepareError::Io(format!("zero {}", device.display()), error))?;
        // The kernel does not read the new table of a drive that is held. sfdisk and mkfs check for users again.
        drop(claim);
        progress(&format!("Partitioning {}...", device.display()));
        SFDISK
            .run(&[&"--quiet", &"--lock", &"--wipe=always", &"--wipe-partitions=always", &device], "label: gpt\n,\n")?;
        progress("Waiting for the kernel...");
        if partitions(&sys).is_empty() {
            // A kernel that cannot read a GPT must be told of the partition.
            PARTX.run(&[&"--update", &device], "")?;
        }
        let partition = wait_for_partition(&sys).ok_or_else(|| SFDISK.failed("the kernel shows no new partition"))?;
        progress(&format!("Formatting {}...", partition.display()));
        let discard = if is_ssd { "discard" } else { "nodiscard" };
        // The file system holds a few large files, so it needs few inodes and no reserve for root.
        MKFS.run(&[&"-q", &"-b", &"4096", &"-m", &"0", &"-T", &"largefile", &"-E", &discard, &partition], "")?;
        Ok(Prepared { uuid: probe(&partition, "UUID")?, partition })
    }
}

#[expect(clippy::disallowed_methods, reason = "waits for the kernel and udev")]
fn wait_for_partition(sys: &Path) -> Option<PathBuf> {
    (0..LOOKS_MAX).find_map(|_| {
        std::thread::sleep(LOOK_EVERY);
        <[PathBuf; 1]>::try_from(partitions(sys)).ok().map(|[node]| node).filter(|node| node.exists())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::OpenOptionsExt;
    use std::process::Command;

    #[test]
    fn a_process_that_has_a_device_under_another_name_is_found() {
        let scratch = tempfile::tempdir().unwrap();
        // Major 60 is reserved for experiments, and O_PATH reaches no driver.
        for (name, minor) in [("disk", "1"), ("alias", "1"), ("other", "2")] {
            if !Command::new("mknod")
                .arg(scratch.path().join(name))
                .args(["b", "60", minor])
                .status()
                .unwrap()
                .success()
            {
                return cairn_testkit::skip("making a device node takes root");
            }
        }
        let alias = std::fs::File::options().read(true).custom_flags(libc::O_PATH).open(scratch.path().join("alias"));
        let mut user = Command::new("sleep").arg("600").stdin(alias.unwrap()).spawn().unwrap();
        let found = ["disk", "other"].map(|name| opener(&[scratch.path().join(name)]).is_some());
        user.kill().unwrap();
        user.wait().unwrap();
        assert_eq!(found, [true, false]);
    }
}
