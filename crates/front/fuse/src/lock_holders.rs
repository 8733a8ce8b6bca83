//! Tells the next mount at the same place which programs believe in a lock of one that has died.
//!
//! Such a program reaches the new mount by its paths. So each descriptor that takes a lock gets a slot with its inode
//! number in a file on this host, until it is closed.

use cairn_stdx::checksum::crc64;
use cairn_stdx::{FixedMap, FixedSet};
use rustix::fs::{AtFlags, CWD, StatxFlags, statfs, statx};
use rustix::io::Errno;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

const SLOT_SIZE: u64 = size_of::<u64>() as u64;

fn record_path(mountpoint: &Path) -> PathBuf {
    let of_user = std::env::var_os("XDG_RUNTIME_DIR").filter(|_| !crate::mount::is_root());
    let name = format!("cairn-locks/{:016x}", crc64(mountpoint.as_os_str().as_bytes()));
    PathBuf::from(of_user.unwrap_or("/run".into())).join(name)
}

/// The descriptors of this mount that have taken a lock.
pub(crate) struct LockHolders {
    path: PathBuf,
    slots: Mutex<Slots>,
}

#[derive(Default)]
struct Slots {
    file: Option<File>,
    has_failed: bool,
    /// Offsets in the file, by handle.
    taken: FixedMap<u64, u64>,
    free: Vec<u64>,
    end: u64,
}

impl Slots {
    fn take(&mut self, path: &Path, handle: u64, inode: u64) -> io::Result<()> {
        if self.file.is_none() {
            fs::create_dir_all(path.parent().expect("it is in a directory"))?;
            let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(path)?;
            // The slots of earlier processes stay.
            self.end = file.metadata()?.len();
            self.file = Some(file);
        }
        let offset = self.free.pop().unwrap_or(self.end);
        self.end = self.end.max(offset + SLOT_SIZE);
        self.taken.insert(handle, offset);
        self.write(offset, inode)
    }

    fn write(&self, offset: u64, inode: u64) -> io::Result<()> {
        self.file.as_ref().map_or(Ok(()), |file| file.write_all_at(&inode.to_le_bytes(), offset))
    }
}

impl LockHolders {
    /// `mountpoint` is canonical.
    pub fn new(mountpoint: &Path) -> Self {
        Self { path: record_path(mountpoint), slots: Mutex::default() }
    }

    fn slots(&self) -> MutexGuard<'_, Slots> {
        self.slots.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Call it before a lock is granted. Only the first failure is returned.
    pub fn note_lock(&self, handle: u64, inode: u64) -> io::Result<()> {
        let mut slots = self.slots();
        if slots.has_failed || slots.taken.contains_key(&handle) {
            return Ok(());
        }
        slots.take(&self.path, handle, inode).inspect_err(|_| slots.has_failed = true)
    }

    pub fn note_close(&self, handle: u64) {
        let mut slots = self.slots();
        if let Some(offset) = slots.taken.remove(&handle) {
            // A slot that stays counts only while its file is open.
            let _ = slots.write(offset, 0);
            slots.free.push(offset);
        }
    }
}

impl Drop for LockHolders {
    fn drop(&mut self) {
        let slots = self.slots();
        if slots.file.is_some() && slots.free.len() as u64 * SLOT_SIZE == slots.end {
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// The files that had locks when an earlier mount at this place died.
pub(crate) struct LostLocks(FixedSet<u64>);

impl LostLocks {
    /// None if no process has such a file open. `mountpoint` is canonical, and not mounted yet.
    pub fn find(mountpoint: &Path) -> Option<Self> {
        let path = record_path(mountpoint);
        let slots = fs::read(&path).ok()?;
        let lost = Self(slots.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect());
        if lost.holders().is_empty() {
            let _ = fs::remove_file(path);
            return None;
        }
        Some(lost)
    }

    /// The ids and names of the processes that have one of the files open on a mount that has died or was revoked.
    pub fn holders(&self) -> Vec<(u32, String)> {
        let is_lost = |descriptor: PathBuf| {
            // This asks no file system, any of which may hang.
            statx(CWD, &descriptor, AtFlags::STATX_DONT_SYNC, StatxFlags::INO)
                .is_ok_and(|file| file.stx_ino != 0 && self.0.contains(&file.stx_ino))
                && matches!(statfs(&descriptor), Err(Errno::NOTCONN | Errno::SHUTDOWN))
        };
        crate::mount::processes(|process| {
            fs::read_dir(process.join("fd")).is_ok_and(|files| files.flatten().any(|file| is_lost(file.path())))
        })
    }
}
