//! Makes sure that nobody writes an image while it is imported.
//!
//! QEMU takes a shared lock on byte 100 + N of an image for each permission N that it uses, and on byte 200 + N for
//! each that it denies to others.

use super::{ImageTransferError, Result};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::sync::Arc;

const USED: i64 = 100;
const DENIED: i64 = 200;
/// The permissions to write and to resize.
const CHANGES: [i64; 2] = [1, 3];

/// Keeps QEMU and mounts away from an image, and notices other writers.
pub(super) struct Unwritten {
    file: Arc<File>,
    state: State,
    _exclusive: Option<File>,
}

impl Unwritten {
    pub(super) fn begin(file: &Arc<File>) -> Result<Self> {
        let byte =
            |kind: i32, l_start: i64| libc::flock { l_type: kind as _, l_whence: 0, l_start, l_len: 1, l_pid: 0 };
        for permission in CHANGES {
            let denied = fcntl(&**file, FcntlArg::F_OFD_SETLK(&byte(libc::F_RDLCK, DENIED + permission)));
            let mut used = byte(libc::F_WRLCK, USED + permission);
            // A file system without locks has no holder of one.
            let is_used =
                fcntl(&**file, FcntlArg::F_OFD_GETLK(&mut used)).is_ok() && used.l_type != libc::F_UNLCK as i16;
            if is_used || matches!(denied, Err(Errno::EAGAIN | Errno::EACCES)) {
                return Err(ImageTransferError::InUse("a program such as QEMU has locked it for writing"));
            }
        }
        if backs_writable_loop_device(file) {
            return Err(ImageTransferError::InUse("a loop device can write to it"));
        }
        let mut exclusive = None;
        if file.metadata().map_err(ImageTransferError::Read)?.file_type().is_block_device() {
            match File::options()
                .read(true)
                .custom_flags(libc::O_EXCL)
                .open(format!("/proc/self/fd/{}", file.as_raw_fd()))
            {
                Err(error) if error.kind() == std::io::ErrorKind::ResourceBusy => {
                    return Err(ImageTransferError::InUse("it is mounted, or another device is built on it"));
                }
                opened => exclusive = opened.ok(),
            }
        }
        Ok(Self { state: state_of(file)?, file: Arc::clone(file), _exclusive: exclusive })
    }

    pub(super) fn end(self) -> Result<()> {
        if state_of(&self.file)? != self.state {
            return Err(ImageTransferError::InUse("it was written while it was read"));
        }
        Ok(())
    }
}

fn backs_writable_loop_device(file: &File) -> bool {
    let Ok(path) = std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())) else { return false };
    std::fs::read_dir("/sys/block").into_iter().flatten().flatten().any(|device| {
        let read = |name: &str| std::fs::read_to_string(device.path().join(name)).unwrap_or_default();
        path.to_str() == Some(read("loop/backing_file").trim_end()) && read("ro").trim_end() == "0"
    })
}

#[derive(PartialEq)]
struct State {
    size: u64,
    modified: (i64, i64),
    /// The sectors that were written to a block device, and those that were discarded.
    changed_sectors: Option<(u64, u64)>,
}

fn state_of(file: &File) -> Result<State> {
    // Until they are written back, cached writes do not count for a device, and pages of a memory map can change
    // without a new time. Whatever cannot be synced has none.
    let _ = file.sync_data();
    let metadata = file.metadata().map_err(ImageTransferError::Read)?;
    let is_device = metadata.file_type().is_block_device();
    Ok(State {
        size: metadata.size(),
        modified: (metadata.mtime(), metadata.mtime_nsec()),
        changed_sectors: if is_device { changed_sectors(metadata.rdev()) } else { None },
    })
}

/// Source: Linux, `Documentation/block/stat.rst`.
fn changed_sectors(device: u64) -> Option<(u64, u64)> {
    const WRITE_SECTORS: usize = 6;
    const DISCARD_SECTORS: usize = 13;
    let path = format!("/sys/dev/block/{}:{}/stat", libc::major(device), libc::minor(device));
    let stat = std::fs::read_to_string(path).ok()?;
    let field = |index: usize| stat.split_whitespace().nth(index)?.parse::<u64>().ok();
    field(WRITE_SECTORS).zip(field(DISCARD_SECTORS))
}
