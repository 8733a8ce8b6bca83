//! Objects as files below a directory.
//!
//! A directory without the marker is a mount point whose file system is absent, or that of another host. It counts as
//! unreachable, so nothing is written to it, and nothing is reported as missing.

use super::watch::Watch;
use super::{Backend, Depth, Keeper, MARKER, check_count};
use crate::{Error, Result};
use cairn_client::cluster::host_name;
use cairn_fuse::MountEntry;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The error of a bad sector, and of a soft NFS mount whose server is away.
const EIO: i32 = 5;
/// A file is damaged when so many reads have failed, and its file system has answered after each.
const READS_MAX: u32 = 3;

pub(super) struct Directory {
    pub root: PathBuf,
    pub watch: Arc<Watch>,
}

impl Directory {
    fn failed(&self, action: &str, key: &str, error: &io::Error) -> Error {
        let root = self.root.display();
        let host = host_name();
        let advice = match error.kind() {
            ErrorKind::ReadOnlyFilesystem => {
                format!(
                    "; under systemd, restart cairn-agent@ and cairn-mgmt@; if that does not help, add \
                     ReadWritePaths={root} to them with `systemctl edit`"
                )
            }
            ErrorKind::PermissionDenied => "; check the owner and the permissions of the directory".to_owned(),
            _ => String::new(),
        };
        Error::Unreachable(format!("cannot {action} {root}/{key} on host {host}: {error}{advice}"))
    }

    fn check_mounted(&self) -> Result<()> {
        match fs::metadata(self.root.join(MARKER)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Err(Error::Unreachable(format!(
                "{} on host {} has no file {MARKER}; is its file system mounted there?",
                self.root.display(),
                host_name()
            ))),
            found => found.map(drop).map_err(|error| self.failed("read", MARKER, &error)),
        }
    }

    /// Fails unless the file system itself answers. No cache knows a new name, and the marker is read from its disk.
    fn check_answers(&self) -> Result<()> {
        let probe = || {
            self.root.join(format!("absent-{}", cairn_records::new_id())).try_exists()?;
            let mut marker = File::open(self.root.join(MARKER))?;
            // Some file systems have no cache to drop.
            let _ = rustix::fs::fadvise(&marker, 0, None, rustix::fs::Advice::DontNeed);
            marker.read(&mut [0]).map(drop)
        };
        probe().map_err(|error| self.failed("read", MARKER, &error))
    }

    fn walk(&self, base: &Path, relative: &str, depth: Depth, names: &mut Vec<String>) -> Result<()> {
        let failed = |error| self.failed("list", relative, &error);
        let entries = match fs::read_dir(base.join(relative)) {
            Err(error) if is_absent(&error) => return Ok(()),
            entries => entries.map_err(failed)?,
        };
        for entry in entries {
            let entry = entry.map_err(failed)?;
            self.watch.advance();
            let Ok(name) = entry.file_name().into_string() else { continue };
            match (entry.file_type().map_err(failed)?.is_dir(), depth) {
                (true, Depth::All) => self.walk(base, &format!("{relative}{name}/"), depth, names)?,
                (true, _) => names.push(format!("{name}/")),
                (false, Depth::NonEmptyChildren) if entry.metadata().is_ok_and(|found| found.len() == 0) => {}
                (false, _) => names.push(format!("{relative}{name}")),
            }
            check_count(names, relative)?;
        }
        Ok(())
    }
}

/// A damaged file system may have a file in the place of a directory. To wait would not bring its objects back.
fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

/// Creates a directory and its parents, durably.
fn create_directory(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    path.parent().map_or(Ok(()), create_directory)?;
    match fs::DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => cairn_env_real::sync_parent(path),
    }
}

impl Backend for Directory {
    fn keeper(&self) -> Result<Option<Keeper>> {
        let existing = self.root.ancestors().find_map(|path| path.canonicalize().ok());
        let cluster = existing.and_then(|path| MountEntry::of_device(path.metadata().ok()?.dev())?.cluster(&path));
        Ok(cluster.map(Keeper::Mount))
    }

    fn put(&self, key: &str, bytes: &[u8]) -> Result<()> {
        if key != MARKER {
            self.check_mounted()?;
        } else if let Some(parent) = self.root.parent().filter(|parent| !parent.is_dir()) {
            return Err(Error::refused(format!("the directory {} does not exist", parent.display())));
        }
        let path = self.root.join(key);
        let parent = path.parent().map_or(Ok(()), create_directory);
        let written = parent.and_then(|()| cairn_env_real::replace_file(&path, bytes, 0o600));
        written.map_err(|error| self.failed("write", key, &error))
    }

    fn get(&self, key: &str, size_max: u64) -> Result<Option<Vec<u8>>> {
        let mut reads = 0;
        loop {
            let mut bytes = Vec::new();
            let read = File::open(self.root.join(key)).and_then(|file| file.take(size_max).read_to_end(&mut bytes));
            let Err(error) = read else { return Ok(Some(bytes)) };
            match error.kind() {
                ErrorKind::NotFound if key == MARKER => return Ok(None),
                _ if key != MARKER && is_absent(&error) => return self.check_mounted().map(|()| None),
                kind if kind == ErrorKind::IsADirectory || error.raw_os_error() == Some(EIO) => self.check_answers()?,
                _ => return Err(self.failed("read", key, &error)),
            }
            reads += 1;
            if reads == READS_MAX {
                return Err(Error::Damaged(format!("object {key} cannot be read: {error}")));
            }
        }
    }

    fn delete(&self, key: &str) -> Result<()> {
        let path = self.root.join(key);
        match fs::remove_file(&path).and_then(|()| cairn_env_real::sync_parent(&path)) {
            Err(error) if is_absent(&error) => self.check_mounted()?,
            removed => removed.map_err(|error| self.failed("delete", key, &error))?,
        }
        // The root has the marker, so this ends below it.
        let _ = path.ancestors().skip(1).take(key.matches('/').count()).try_for_each(fs::remove_dir);
        Ok(())
    }

    fn list(&self, prefix: &str, depth: Depth) -> Result<Vec<String>> {
        let mut names = Vec::new();
        self.check_mounted()?;
        self.walk(&self.root.join(prefix), "", depth, &mut names)?;
        // A listing that lost its file system halfway must not count as complete.
        self.check_mounted().map(|()| names)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reading the start of this file fails with EIO.
    const UNREADABLE: &str = "/proc/self/mem";

    #[test]
    fn an_input_error_is_damage_only_while_the_rest_of_the_file_system_answers() {
        let scratch = tempfile::tempdir().unwrap();
        let root = scratch.path().to_owned();
        let directory = Directory { watch: Watch::of(&root), root: root.clone() };
        directory.put(MARKER, b"{}").unwrap();
        std::os::unix::fs::symlink(UNREADABLE, root.join("object")).unwrap();
        assert!(matches!(directory.get("object", 8), Err(Error::Damaged(_))));
        fs::remove_file(root.join(MARKER))
            .and_then(|()| std::os::unix::fs::symlink(UNREADABLE, root.join(MARKER)))
            .unwrap();
        assert!(matches!(directory.get("object", 8), Err(Error::Unreachable(_))));
    }

    #[test]
    fn the_objects_of_a_directory_that_has_become_a_file_are_missing() {
        let scratch = tempfile::tempdir().unwrap();
        let directory = Directory { watch: Watch::of(scratch.path()), root: scratch.path().to_owned() };
        [MARKER, "group"].iter().for_each(|key| directory.put(key, b"{}").unwrap());
        assert_eq!(directory.get("group/object", 8).unwrap(), None);
        assert!(directory.list("group/", Depth::Children).unwrap().is_empty());
        directory.delete("group/object").unwrap();
    }
}
