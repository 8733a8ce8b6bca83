//! Locks that prove the death of a process to others on its host. Design: `docs/design/take-over.md`.
//!
//! A process locks a file for as long as it lives. Whoever can lock that very file knows that it is dead. A file that
//! is missing proves nothing. The name holds the boot id, the device and the inode, so a copy proves nothing either.

use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

/// Above this many files, those of the dead are removed although nobody has asked for them.
const FILES_MAX: usize = 1024;

/// The directory of the locks of one user.
#[derive(Clone, Debug)]
pub struct LifeLocks {
    dir: PathBuf,
    boot_id: String,
}

/// Held while its owner lives. Dropping it leaves no proof behind.
#[derive(Debug)]
pub struct LifeLock {
    path: PathBuf,
    _file: File,
}

/// The lock of an owner that is dead.
#[derive(Debug)]
pub struct DeathProof {
    /// The number that the owner gave with its name.
    pub nonce: u64,
    path: PathBuf,
}

impl LifeLocks {
    /// Those of this user. They are in `/dev/shm`, where a service with `ProtectSystem=strict` may write.
    ///
    /// # Errors
    /// When there is no such directory that only this user can write to, or the machine is simulated.
    pub fn of_user() -> io::Result<Self> {
        if crate::simulated::host().is_some() {
            return Err(io::ErrorKind::Unsupported.into());
        }
        Self::at(format!("/dev/shm/cairn-sessions-{}", crate::sys::user_id()).into(), &crate::boot_id()?)
    }

    fn at(dir: PathBuf, boot_id: &str) -> io::Result<Self> {
        if let Err(error) = DirBuilder::new().mode(0o700).create(&dir)
            && error.kind() != io::ErrorKind::AlreadyExists
        {
            return Err(error);
        }
        // Whoever can write there can make up a proof.
        let found = dir.symlink_metadata()?;
        if !found.is_dir() || found.uid() != crate::sys::user_id() || found.mode() & 0o077 != 0 {
            return Err(io::Error::other(format!("{} is not a private directory of this user", dir.display())));
        }
        Ok(Self { dir, boot_id: boot_id.to_owned() })
    }

    /// Takes the lock of `owner`, a name without dots.
    ///
    /// # Errors
    /// When the file cannot be created or locked.
    pub fn hold(&self, owner: &str, nonce: u64) -> io::Result<LifeLock> {
        self.sweep()?;
        // It gets its name only when it is locked.
        let unfinished = self.dir.join(format!(".{owner}.{nonce:x}"));
        let file = File::create_new(&unfinished)?;
        file.try_lock()?;
        let path = self.path_of(owner, nonce, &file)?;
        std::fs::rename(unfinished, &path)?;
        Ok(LifeLock { path, _file: file })
    }

    /// The proofs that owners of this name are dead. Their nonces tell them apart.
    pub fn proofs(&self, owner: &str) -> Vec<DeathProof> {
        let prove = |entry: std::fs::DirEntry| {
            let name = entry.file_name().into_string().ok()?;
            let nonce = name.strip_prefix(owner)?.strip_prefix('.')?.split('.').next()?;
            let nonce = u64::from_str_radix(nonce, 16).ok()?;
            let path = entry.path();
            let file = open_unlocked(&path)?;
            // An owner that drops its lock removes the file first.
            let is_original = self.path_of(owner, nonce, &file).ok()? == path && file.metadata().ok()?.nlink() > 0;
            is_original.then_some(DeathProof { nonce, path })
        };
        std::fs::read_dir(&self.dir).into_iter().flatten().flatten().filter_map(prove).collect()
    }

    fn path_of(&self, owner: &str, nonce: u64, file: &File) -> io::Result<PathBuf> {
        let found = file.metadata()?;
        Ok(self.dir.join(format!("{owner}.{nonce:x}.{}.{:x}.{:x}", self.boot_id, found.dev(), found.ino())))
    }

    fn sweep(&self) -> io::Result<()> {
        let paths: Vec<PathBuf> = std::fs::read_dir(&self.dir)?.flatten().map(|entry| entry.path()).collect();
        for path in paths.iter().filter(|path| paths.len() > FILES_MAX && open_unlocked(path).is_some()) {
            // Another process may be sweeping too.
            let _ = std::fs::remove_file(path);
        }
        Ok(())
    }
}

/// The lock is shared, so that two who look do not take each other for the owner.
fn open_unlocked(path: &Path) -> Option<File> {
    File::open(path).ok().filter(|file| file.try_lock_shared().is_ok())
}

impl DeathProof {
    /// Removes a proof that has served its purpose.
    pub fn discard(self) {
        // Another process may have used it too.
        let _ = std::fs::remove_file(self.path);
    }
}

impl Drop for LifeLock {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    fn nonces(locks: &LifeLocks, owner: &str) -> Vec<u64> {
        locks.proofs(owner).iter().map(|proof| proof.nonce).collect()
    }

    /// The kernel releases the lock, and the file stays.
    fn die(lock: LifeLock) {
        lock._file.unlock().unwrap();
        std::mem::forget(lock);
    }

    #[test]
    fn only_the_released_lock_of_this_boot_proves_a_death() {
        let dir = tempfile::tempdir().unwrap();
        let locks = LifeLocks::at(dir.path().join("locks"), "boot").unwrap();
        let lock = locks.hold("c-1", 7).unwrap();
        let _other = locks.hold("c-12", 8).unwrap();
        assert!(nonces(&locks, "c-1").is_empty(), "it lives");
        assert!(nonces(&locks, "c-2").is_empty(), "it has no file");
        die(lock);
        assert_eq!((nonces(&locks, "c-1"), nonces(&locks, "c-12")), (vec![7], vec![]));
        let elsewhere = LifeLocks::at(dir.path().join("locks"), "other").unwrap();
        assert!(nonces(&elsewhere, "c-1").is_empty(), "another kernel knows nothing of the lock");
        locks.proofs("c-1").into_iter().for_each(DeathProof::discard);
        assert!(nonces(&locks, "c-1").is_empty());
    }

    #[test]
    fn a_deleted_recreated_or_dropped_lock_file_proves_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let locks = LifeLocks::at(dir.path().join("locks"), "boot").unwrap();
        let lock = locks.hold("c-1", 7).unwrap();
        std::fs::remove_file(&lock.path).unwrap();
        assert!(nonces(&locks, "c-1").is_empty(), "deleted");
        File::create(&lock.path).unwrap();
        assert!(nonces(&locks, "c-1").is_empty(), "recreated");
        drop(locks.hold("c-2", 8).unwrap());
        assert!(nonces(&locks, "c-2").is_empty(), "dropped");
    }

    #[test]
    fn locks_are_not_kept_where_others_can_write() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o777)).unwrap();
        assert!(LifeLocks::at(dir.path().to_owned(), "boot").is_err());
    }
}
