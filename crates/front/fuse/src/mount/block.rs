//! Mounts as `fuseblk`, because Linux passes sync(2) and syncfs(2) on to no other mount of a FUSE server.
//!
//! That type needs a block device, which it never reads. It gets an empty loop device, which ends with the mount.

use crate::options::MountOptions;
use linux_raw_sys::loop_device::{LO_FLAGS_AUTOCLEAR, LOOP_CONFIGURE, LOOP_CTL_GET_FREE, loop_config};
use nix::mount::MsFlags;
use rustix::fs::{CWD, FileType, MemfdFlags, Mode};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags};
use rustix::process::{chroot, fchdir};
use rustix::thread::UnshareFlags;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The first release of Linux that tells a `fuseblk` server of a sync.
pub(super) const LINUX_MIN: (u32, u32) = (6, 18);
/// Another process can take a free loop device first.
const ATTEMPTS_MAX: u32 = 64;

/// Mounts on the canonical path `mountpoint`, and returns the connection.
pub(super) fn mount(mountpoint: &Path, options: &MountOptions) -> io::Result<OwnedFd> {
    let device = empty_device()?;
    let connection = open("/dev/fuse")?;
    let mode = fs::metadata(mountpoint)?.mode();
    let own = format!("fd={},rootmode={mode:o},user_id=0,group_id={}", connection.as_raw_fd(), nix::unistd::getgid());
    let mut data = vec![own.as_str(), "subtype=cairn", "default_permissions"];
    data.extend(options.allow_other.then_some("allow_other"));
    data.extend(options.selinux.iter().map(String::as_str));
    let mut flags = MsFlags::MS_NOATIME;
    flags.set(MsFlags::MS_RDONLY, options.read_only);
    flags.set(MsFlags::MS_NODEV, !options.dev);
    flags.set(MsFlags::MS_NOSUID, !options.suid);
    flags.set(MsFlags::MS_NOEXEC, !options.exec);
    flags.set(MsFlags::MS_SYNCHRONOUS, options.sync);
    let mount = || -> io::Result<()> {
        let source = options.fsname.as_str();
        let start = name_device(&device, source)?;
        let target = Path::new(start).join(mountpoint.strip_prefix("/").map_err(io::Error::other)?);
        Ok(nix::mount::mount(Some(source), &target, Some("fuseblk"), flags, Some(data.join(",").as_str()))?)
    };
    std::thread::scope(|scope| scope.spawn(mount).join().expect("a panic stops the process"))?;
    Ok(connection.into())
}

fn open(path: &str) -> io::Result<File> {
    File::options().read(true).write(true).open(path)
}

/// The kernel takes the source of the mount for the path of the device, and the mount table shows it. So this thread
/// gets a private directory in which `source` leads to `device`. Returns the path of the real root from there.
fn name_device(device: &File, source: &str) -> io::Result<&'static str> {
    // SAFETY: only the root and the working directory are unshared, on which no descriptor depends.
    #[expect(unsafe_code, reason = "unshare(2)")]
    unsafe { rustix::thread::unshare_unsafe(UnshareFlags::FS) }?;
    let tmpfs = rustix::mount::fsopen("tmpfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
    rustix::mount::fsconfig_create(&tmpfs)?;
    let private = rustix::mount::fsmount(&tmpfs, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
    fchdir(&private)?;
    let node = Path::new(".").join(source.trim_start_matches('/'));
    node.parent().map(fs::create_dir_all).transpose()?;
    rustix::fs::mknodat(CWD, &node, FileType::BlockDevice, Mode::RUSR | Mode::WUSR, device.metadata()?.rdev())?;
    if !source.starts_with('/') {
        return Ok("/");
    }
    let root = File::open("/")?;
    chroot(".")?;
    fchdir(root)?;
    Ok(".")
}

#[expect(unsafe_code, reason = "no library here configures a loop device")]
fn empty_device() -> io::Result<File> {
    let checked = |result: libc::c_int| if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) };
    let control = open("/dev/loop-control")?;
    let nothing = rustix::fs::memfd_create("cairn-mount", MemfdFlags::CLOEXEC)?;
    // SAFETY: the structure has only integers.
    let mut config: loop_config = unsafe { std::mem::zeroed() };
    config.fd = nothing.as_raw_fd() as u32;
    config.info.lo_flags = LO_FLAGS_AUTOCLEAR as u32;
    for _ in 0..ATTEMPTS_MAX {
        // SAFETY: this request takes no argument.
        let number = checked(unsafe { libc::ioctl(control.as_raw_fd(), LOOP_CTL_GET_FREE as _) })?;
        let device = open(&format!("/dev/loop{number}"))?;
        // SAFETY: this request reads a `loop_config`, which lives through the call.
        match checked(unsafe { libc::ioctl(device.as_raw_fd(), LOOP_CONFIGURE as _, &raw const config) }) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {}
            configured => return configured.map(|_| device),
        }
    }
    Err(io::Error::other("no loop device stays free"))
}
