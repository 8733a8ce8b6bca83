//! The mount table, bind mounts and unmounting.

use super::filesystem::run;
use crate::{Error, Result};
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A line of `/proc/self/mountinfo`; see proc_pid_mountinfo(5).
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Mount {
    /// The major and minor number of the file system's device.
    device: (u32, u32),
    /// What is mounted, as a path within the file system.
    root: PathBuf,
    pub(super) point: PathBuf,
    /// The options of this mount, as opposed to those of its file system.
    options: String,
    pub(super) fs_type: String,
}

impl Mount {
    fn parse(line: &[u8]) -> Option<Self> {
        let fields: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
        let text = |index: usize| std::str::from_utf8(fields.get(index)?).ok();
        let (major, minor) = text(2)?.split_once(':')?;
        Some(Self {
            device: (major.parse().ok()?, minor.parse().ok()?),
            root: unescape(fields.get(3)?),
            point: unescape(fields.get(4)?),
            options: text(5)?.to_owned(),
            fs_type: text(fields.iter().position(|field| *field == b"-")? + 1)?.to_owned(),
        })
    }

    pub(super) fn is_read_only(&self) -> bool {
        self.options.split(',').any(|option| option == "ro")
    }

    /// True when both show the same directory of one file system.
    pub(super) fn is_copy_of(&self, other: &Self) -> bool {
        (self.device, &self.root) == (other.device, &other.root)
    }

    /// True for a mount of the file system on `device`.
    pub(super) fn is_file_system_on(&self, device: &Path) -> bool {
        device.metadata().is_ok_and(|known| (libc::major(known.rdev()), libc::minor(known.rdev())) == self.device)
    }

    /// True for a mount of the file system on `device`, or a bind mount of the device file.
    pub(super) fn uses(&self, device: &Path) -> bool {
        let is_device_file = self.fs_type.ends_with("tmpfs") && self.root.file_name() == device.file_name();
        is_device_file || self.is_file_system_on(device)
    }
}

/// Undoes the octal escapes, such as `\040` for a space.
fn unescape(mut field: &[u8]) -> PathBuf {
    let mut path = Vec::new();
    loop {
        field = match field {
            [b'\\', a @ b'0'..=b'3', b @ b'0'..=b'7', c @ b'0'..=b'7', rest @ ..] => {
                path.push(((a - b'0') << 6) | ((b - b'0') << 3) | (c - b'0'));
                rest
            }
            [byte, rest @ ..] => {
                path.push(*byte);
                rest
            }
            [] => return OsString::from_vec(path).into(),
        };
    }
}

pub(super) fn all() -> Result<Vec<Mount>> {
    let table = std::fs::read("/proc/self/mountinfo").map_err(Error::io("read the mount table"))?;
    Ok(table.split(|byte| *byte == b'\n').filter_map(Mount::parse).collect())
}

/// The topmost mount on a path that [`checked_path`] returned.
pub(super) fn at(point: &Path) -> Result<Option<Mount>> {
    Ok(all()?.into_iter().rfind(|mount| mount.point == point))
}

/// A path of a request, as the mount table would spell it. The path itself is not touched: its mount may have failed.
pub(super) fn checked_path(what: &str, text: &str) -> Result<PathBuf> {
    let path = Path::new(text);
    match path.parent().zip(path.file_name()) {
        Some((parent, name)) if path.is_absolute() => {
            Ok(parent.canonicalize().unwrap_or_else(|_| parent.into()).join(name))
        }
        _ => Err(Error::invalid(format!("{what} must be an absolute path, but is {text:?}"))),
    }
}

/// Mounts `source` on `target` too.
pub(super) fn bind(source: &Path, target: &Path, read_only: bool) -> Result<()> {
    let mut options = "bind".to_owned();
    if read_only {
        // This takes a remount, which would drop options such as `noexec` unless they are repeated.
        let inherited = at(source)?.map_or("rw".to_owned(), |mount| mount.options);
        options = format!("bind,{inherited},ro");
    }
    run(Command::new("mount").args(["-o", &options]).arg(source).arg(target), &[0]).map(drop)
}

pub(super) fn unmount(point: &Path) -> Result<()> {
    let unmounted = nix::mount::umount2(point, nix::mount::MntFlags::UMOUNT_NOFOLLOW);
    unmounted.map_err(|errno| Error::io(format!("unmount {}", point.display()))(errno.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_of_the_mount_table_is_read() {
        let mount = Mount::parse(br"90 29 0:5 /nbd1 /pods/a\040b\134 ro,nosuid shared:2 - devtmpfs udev rw").unwrap();
        assert_eq!((mount.point.to_str(), mount.is_read_only()), (Some(r"/pods/a b\"), true));
        assert!(mount.uses(Path::new("/dev/nbd1")) && !mount.uses(Path::new("/dev/nbd10")));
        assert_eq!(Mount::parse(b""), None);
    }
}
