//! `-o remount`: changes the flags of an existing mount. The kernel enforces them, so its server is not involved.

use crate::mount_table::MountEntry;
use crate::options::MountOptions;
use nix::mount::MsFlags;
use std::io;

/// Each flag that a remount can change, the option that sets it, and the option that clears it.
const FLAGS: [(MsFlags, &str, &str); 5] = [
    (MsFlags::MS_RDONLY, "ro", "rw"),
    (MsFlags::MS_NODEV, "nodev", "dev"),
    (MsFlags::MS_NOSUID, "nosuid", "suid"),
    (MsFlags::MS_NOEXEC, "noexec", "exec"),
    (MsFlags::MS_SYNCHRONOUS, "sync", "async"),
];

/// Applies the flags that were given in `options` to the mount `entry`. Other flags keep their value.
///
/// # Errors
/// That of mount(2): `EBUSY` for `ro` while a file is open for writing, `EPERM` for an ordinary user.
pub fn remount(entry: &MountEntry, options: &MountOptions) -> io::Result<()> {
    let mut flags = MsFlags::MS_REMOUNT | MsFlags::MS_NOATIME;
    for (flag, set, clear) in FLAGS {
        let given = options.given.iter().rfind(|name| *name == set || *name == clear);
        flags.set(flag, given.map_or(entry.has(set), |name| name == set));
    }
    Ok(nix::mount::mount(None::<&str>, &entry.mountpoint, None::<&str>, flags, None::<&str>)?)
}

/// The options that were given and that only take effect in a new mount.
pub fn ignored_by_remount<'a>(entry: &MountEntry, options: &'a MountOptions) -> Vec<&'a str> {
    let is_ignored = |name: &&str| match name.replace('_', "-").as_str() {
        "allow-other" | "noallow-other" => options.allow_other != entry.has("allow_other"),
        "fsname" => options.fsname != entry.source,
        "subdir" => options.subdir != entry.subdir(),
        "log" | "threads" | "lease-wait" | "fail-on-nospace" | "wait-on-nospace" | "writeback" | "nowriteback" => true,
        "local-locks" | "shared" | "ro-on-lost-lock" | "async-metadata" => true,
        name => name.ends_with("context"),
    };
    options.given.iter().map(String::as_str).filter(is_ignored).collect()
}
