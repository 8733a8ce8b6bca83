//! Objects as files below a directory.
//!
//! A directory without the marker is a mount point whose file system is absent, or that of another host. It counts as
//! unreachable, so nothing is written to it, and nothing is reported as missing.

use super::{Backend, Depth, MARKER, check_count};
use crate::{Error, Result};
use cairn_client::cluster::host_name;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// The error of a bad sector.
const EIO: i32 = 5;

pub(super) struct Directory(pub PathBuf);

impl Directory {
    fn failed(&self, action: &str, key: &str, error: &io::Error) -> Error {
        let (root, host) = (self.0.display(), host_name());
        let advice = match error.kind() {
            ErrorKind::ReadOnlyFilesystem => {
                format!(
                    "; under systemd, add ReadWritePaths={root} to cairn-agent@ and cairn-mgmt@ with `systemctl edit`, \
                     and restart them"
                )
            }
            _ => String::new(),
        };
        Error::Unreachable(format!("cannot {action} {root}/{key} on host {host}: {error}{advice}"))
    }

    fn check_mounted(&self) -> Result<()> {
        match fs::metadata(self.0.join(MARKER)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Err(Error::Unreachable(format!(
                "{} on host {} has no file {MARKER}; is its file system mounted there?",
                self.0.display(),
                host_name()
            ))),
            found => found.map(drop).map_err(|error| self.failed("read", MARKER, &error)),
        }
    }

    fn walk(&self, base: &Path, relative: &str, depth: Depth, names: &mut Vec<String>) -> Result<()> {
        let failed = |error| self.failed("list", relative, &error);
        let entries = match fs::read_dir(base.join(relative)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            entries => entries.map_err(failed)?,
        };
        for entry in entries {
            let entry = entry.map_err(failed)?;
            let Ok(name) = entry.file_name().into_string() else { continue };
            match (entry.file_type().map_err(failed)?.is_dir(), depth) {
                (true, Depth::All) => self.walk(base, &format!("{relative}{name}/"), depth, names)?,
                (true, Depth::Children) => names.push(format!("{name}/")),
                (false, _) => names.push(format!("{relative}{name}")),
            }
            check_count(names, relative)?;
        }
        Ok(())
    }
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
    fn put(&self, key: &str, bytes: &[u8]) -> Result<()> {
        if key != MARKER {
            self.check_mounted()?;
        } else if let Some(parent) = self.0.parent().filter(|parent| !parent.is_dir()) {
            return Err(Error::refused(format!("the directory {} does not exist", parent.display())));
        }
        let path = self.0.join(key);
        let parent = path.parent().map_or(Ok(()), create_directory);
        let written = parent.and_then(|()| cairn_env_real::replace_file(&path, bytes, 0o600));
        written.map_err(|error| self.failed("write", key, &error))
    }

    fn get(&self, key: &str, size_max: u64) -> Result<Option<Vec<u8>>> {
        let mut bytes = Vec::new();
        match File::open(self.0.join(key)).and_then(|file| file.take(size_max).read_to_end(&mut bytes)) {
            Ok(_) => Ok(Some(bytes)),
            Err(error) if error.kind() == ErrorKind::NotFound && key == MARKER => Ok(None),
            Err(error) if error.kind() == ErrorKind::NotFound => self.check_mounted().map(|()| None),
            Err(error) if error.raw_os_error() == Some(EIO) || error.kind() == ErrorKind::IsADirectory => {
                Err(Error::Damaged(format!("object {key} cannot be read: {error}")))
            }
            Err(error) => Err(self.failed("read", key, &error)),
        }
    }

    fn delete(&self, key: &str) -> Result<()> {
        let path = self.0.join(key);
        match fs::remove_file(&path).and_then(|()| cairn_env_real::sync_parent(&path)) {
            Err(error) if error.kind() == ErrorKind::NotFound => self.check_mounted()?,
            removed => removed.map_err(|error| self.failed("delete", key, &error))?,
        }
        // The root has the marker, so this ends below it.
        let _ = path.ancestors().skip(1).take(key.matches('/').count()).try_for_each(fs::remove_dir);
        Ok(())
    }

    fn list(&self, prefix: &str, depth: Depth) -> Result<Vec<String>> {
        let mut names = Vec::new();
        self.check_mounted()?;
        self.walk(&self.0.join(prefix), "", depth, &mut names)?;
        // A listing that lost its file system halfway must not count as complete.
        self.check_mounted().map(|()| names)
    }
}
