//! The kernel's mount table (`/proc/self/mountinfo`), and which cluster a path belongs to.

use std::ffi::{CStr, CString, OsString};
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

/// A read-only extended attribute of every file on a mount: the name of the cluster. It is not listed.
pub(crate) const CLUSTER_ATTRIBUTE: &CStr = c"system.cairn.cluster";
/// Likewise: the directory of the cluster that is the root of the mount.
pub(crate) const SUBDIR_ATTRIBUTE: &CStr = c"system.cairn.subdir";
/// Likewise. Reading it waits for all deferred changes, and fails if one was lost.
pub(crate) const COMMIT_ATTRIBUTE: &CStr = c"system.cairn.commit";

/// One line of the mount table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountEntry {
    /// `major:minor` of the file system.
    pub device: String,
    pub mountpoint: PathBuf,
    /// The file system type, such as `fuse.cairn`.
    pub fs_type: String,
    /// The source, such as `cairn://stor1`.
    pub source: String,
    /// The options of the mount, followed by those of its superblock.
    pub options: Vec<String>,
}

impl MountEntry {
    /// The topmost mount on `dir`. It is also found when its server is dead or unreachable.
    pub fn at(dir: &Path) -> Option<Self> {
        Self::named(&resolve(dir).ok()?)
    }

    /// The same for a path as the mount table spells it, without a look at the path.
    pub fn named(dir: &Path) -> Option<Self> {
        Self::all(Path::new("/proc/self")).into_iter().rfind(|entry| entry.mountpoint == dir)
    }

    /// A mount of the file system with this `st_dev`.
    pub fn of_device(device: u64) -> Option<Self> {
        let device = format!("{}:{}", libc::major(device), libc::minor(device));
        Self::all(Path::new("/proc/self")).into_iter().find(|entry| entry.device == device)
    }

    /// The mounts that a process sees, given its directory in `/proc`.
    pub(crate) fn all(process: &Path) -> Vec<Self> {
        let table = std::fs::read(process.join("mountinfo")).unwrap_or_default();
        table.split(|byte| *byte == b'\n').filter_map(Self::parse).collect()
    }

    /// The format is described in proc_pid_mountinfo(5).
    fn parse(line: &[u8]) -> Option<Self> {
        let fields: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
        let [_, _, device, _, mountpoint, options, rest @ ..] = &fields[..] else { return None };
        let separator = rest.iter().position(|field| *field == b"-")?;
        let [fs_type, source, super_options, ..] = &rest[separator + 1..] else { return None };
        let text = |field: &[u8]| String::from_utf8_lossy(&unescape(field)).into_owned();
        Some(Self {
            device: text(device),
            mountpoint: OsString::from_vec(unescape(mountpoint)).into(),
            fs_type: text(fs_type),
            source: text(source),
            options: [options, super_options].iter().flat_map(|list| list.split(|b| *b == b',')).map(text).collect(),
        })
    }

    /// True for a mount of a Cairn cluster.
    pub fn is_cairn(&self) -> bool {
        matches!(self.fs_type.as_str(), "fuse.cairn" | "fuseblk.cairn")
    }

    /// True when the mount has this option.
    pub fn has(&self, option: &str) -> bool {
        self.options.iter().any(|own| own == option)
    }

    /// The cluster of this mount, asked through `path`, which must lie on it. The source does not always tell, because
    /// `fsname=` replaces it. It is used where the attribute cannot be read, as on a dead mount.
    pub fn cluster(&self, path: &Path) -> Option<String> {
        let from_source = || self.source.strip_prefix("cairn://")?.split('/').next().map(str::to_owned);
        self.is_cairn().then(|| attribute(path, CLUSTER_ATTRIBUTE).ok().or_else(from_source))?
    }

    /// The directory of the cluster that was mounted, as [`crate::MountOptions::subdir`] spells it.
    pub fn subdir(&self) -> String {
        attribute(&self.mountpoint, SUBDIR_ATTRIBUTE).unwrap_or_else(|_| "/".to_owned())
    }

    /// Waits until all changes that `async-metadata` has deferred are durable.
    ///
    /// # Errors
    /// When one was lost. A mount that is dead cannot tell.
    pub fn commit_deferred(&self) -> io::Result<()> {
        match attribute(&self.mountpoint, COMMIT_ATTRIBUTE) {
            Err(error) if matches!(error.raw_os_error(), Some(libc::EIO | libc::ENOSPC | libc::ECONNABORTED)) => {
                Err(error)
            }
            _ => Ok(()),
        }
    }
}

fn attribute(path: &Path, name: &CStr) -> io::Result<String> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    let mut value = [0u8; 4096];
    // SAFETY: both strings end with NUL, the pointer and length describe `value`, and all live through the call.
    #[expect(unsafe_code, reason = "the standard library has no extended attributes")]
    let len = unsafe { libc::lgetxattr(path.as_ptr(), name.as_ptr(), value.as_mut_ptr().cast(), value.len()) };
    let len = usize::try_from(len).map_err(|_| io::Error::last_os_error())?;
    String::from_utf8(value[..len].to_vec()).map_err(io::Error::other)
}

/// The path as the mount table spells it.
fn resolve(dir: &Path) -> io::Result<PathBuf> {
    std::fs::canonicalize(dir).or_else(|error| {
        // The root of a dead mount cannot be examined, but its parent can.
        let absolute = std::path::absolute(dir)?;
        let (Some(parent), Some(name)) = (absolute.parent(), absolute.file_name()) else { return Err(error) };
        Ok(std::fs::canonicalize(parent)?.join(name))
    })
}

/// Decodes the octal escapes of the mount table.
fn unescape(mut rest: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(rest.len());
    while let Some((&first, after)) = rest.split_first() {
        let digits = after.get(..3).filter(|_| first == b'\\').and_then(|digits| std::str::from_utf8(digits).ok());
        let octal = digits.and_then(|digits| u8::from_str_radix(digits, 8).ok());
        bytes.push(octal.unwrap_or(first));
        rest = if octal.is_some() { &after[3..] } else { after };
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_split_and_unescaped() {
        let line = b"42 41 0:52 / /mnt/my\\040disk\\134\xff ro,nosuid shared:7 - fuse.cairn my\\040name rw,allow_other";
        let entry = MountEntry::parse(line).unwrap();
        assert_eq!(entry.mountpoint.as_os_str().as_bytes(), b"/mnt/my disk\\\xff");
        assert_eq!((entry.device.as_str(), entry.source.as_str()), ("0:52", "my name"));
        assert!(entry.is_cairn() && entry.has("nosuid") && entry.has("allow_other") && !entry.has("suid"));
        assert_eq!(MountEntry::parse(b""), None);
    }
}
