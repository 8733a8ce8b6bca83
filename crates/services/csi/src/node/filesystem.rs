//! Recognizing, creating, mounting, growing and measuring file systems.

use super::mounts::Mount;
use crate::proto::{VolumeUsage, unit};
use crate::{Error, Result};
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::Path;
use std::process::Command;
use tonic::Code;

/// A device counts as blank when so many bytes at its start are zero.
const BLANK_SIZE: u64 = 1 << 20;

/// Runs a program and returns its standard output. The error leaves the arguments out: mount options may be secret.
pub(super) fn run(command: &mut Command, good_codes: &[i32]) -> Result<String> {
    let program = command.get_program().display().to_string();
    let output = command.output().map_err(Error::io(format!("run {program}")))?;
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    if !output.status.code().is_some_and(|code| good_codes.contains(&code)) {
        let said: Vec<&str> = stderr.split_whitespace().chain(stdout.split_whitespace()).take(100).collect();
        return Err(Error::new(Code::Internal, format!("{program} ended with {}: {}", output.status, said.join(" "))));
    }
    Ok(stdout.trim().to_owned())
}

/// True when nothing was ever written to the start of a device.
///
/// It is stricter than asking `blkid`, which also finds nothing on a damaged file system or after a read error.
pub(super) fn is_blank(device: &Path) -> Result<bool> {
    let mut start = Vec::new();
    let read = File::open(device).and_then(|file| file.take(BLANK_SIZE).read_to_end(&mut start));
    read.map_err(Error::io(format!("read {}", device.display())))?;
    Ok(!start.is_empty() && start.iter().all(|byte| *byte == 0))
}

/// The type of the file system on a device; empty if none is recognized.
pub(super) fn recognize(device: &Path) -> Result<String> {
    run(Command::new("blkid").args(["-p", "-o", "value", "-s", "TYPE"]).arg(device), &[0, 2])
}

/// Creates a file system whose writes are whole blocks of the volume. A new volume needs no discard.
pub(super) fn create(device: &Path, fs_type: &str) -> Result<()> {
    let options: &[&str] = match fs_type {
        "xfs" => &["-q", "-f", "-K", "-s", "size=4096"],
        _ => &["-q", "-F", "-b", "4096", "-m", "0", "-E", "nodiscard"],
    };
    run(Command::new(format!("mkfs.{fs_type}")).args(options).arg(device), &[0]).map(drop)
}

pub(super) fn mount(device: &Path, point: &Path, fs_type: &str, flags: &[String], read_only: bool) -> Result<()> {
    if fs_type == "ext4" && !read_only {
        // Exit code 1: errors were corrected.
        run(Command::new("e2fsck").arg("-p").arg(device), &[0, 1])?;
    }
    let mut options = vec!["defaults"];
    options.extend(flags.iter().map(String::as_str));
    // A clone has the UUID of its origin, which may be mounted on the same node.
    options.extend((fs_type == "xfs").then_some("nouuid"));
    options.extend(read_only.then_some("ro"));
    run(Command::new("mount").args(["-t", fs_type, "-o", &options.join(",")]).arg(device).arg(point), &[0]).map(drop)
}

/// Grows a mounted file system to the size of its device.
pub(super) fn grow(device: &Path, mount: &Mount) -> Result<()> {
    match mount.fs_type.as_str() {
        "xfs" => run(Command::new("xfs_growfs").arg("-d").arg(&mount.point), &[0]).map(drop),
        _ => run(Command::new("resize2fs").arg(device), &[0]).map(drop),
    }
}

/// The size of a device in bytes.
pub(super) fn device_size(device: &Path) -> Result<i64> {
    let size = File::open(device).and_then(|mut file| file.seek(SeekFrom::End(0)));
    Ok(size.map_err(Error::io(format!("read the size of {}", device.display())))? as i64)
}

/// The bytes and the inodes of a mounted file system.
pub(super) fn usage(point: &Path) -> Result<Vec<VolumeUsage>> {
    let known =
        rustix::fs::statvfs(point).map_err(|errno| Error::io(format!("statvfs {}", point.display()))(errno.into()))?;
    let usage = |unit: i32, scale: u64, [total, free, available]: [u64; 3]| VolumeUsage {
        available: (available * scale) as i64,
        total: (total * scale) as i64,
        used: (total.saturating_sub(free) * scale) as i64,
        unit,
    };
    Ok(vec![
        usage(unit::BYTES, known.f_frsize, [known.f_blocks, known.f_bfree, known.f_bavail]),
        usage(unit::INODES, 1, [known.f_files, known.f_ffree, known.f_favail]),
    ])
}
