//! Block devices as the rest of the machine sees them: who uses one, and which of its names will still be its own after
//! the next start.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Links to devices whose names come from the device itself, best first, not from the order in which disks were found.
const STABLE_LINKS: [&str; 2] = ["/dev/disk/by-id", "/dev/disk/by-partuuid"];
/// Prefixes of `by-id` names that do not last: formatting the device removes them, or an operator can rename them.
const UNSTABLE_NAMES: [&str; 3] = ["lvm-pv-uuid-", "dm-name-", "md-name-"];
/// World-wide names of disks: a serial number alone may be missing or shared.
const WORLD_WIDE_NAMES: [&str; 4] = ["wwn-", "nvme-eui.", "dm-uuid-", "md-uuid-"];

/// The name under which to remember a device: disks change their `/dev/sdX` from one start of the machine to the next.
/// What no stable link names stays as it was given.
pub fn stable_name(device: &Path) -> PathBuf {
    let given = std::path::absolute(device).unwrap_or_else(|_| device.to_path_buf());
    STABLE_LINKS.iter().find_map(|links| best_link(Path::new(links), &given)).unwrap_or(given)
}

/// The best link in a directory of links that leads to `device`; `device` itself when it is one of them.
fn best_link(links: &Path, device: &Path) -> Option<PathBuf> {
    let real = std::fs::canonicalize(device).ok()?;
    let begins = |path: &Path, with: &[&str]| {
        path.file_name().is_some_and(|name| with.iter().any(|with| name.to_string_lossy().starts_with(with)))
    };
    let leads_there = |path: &PathBuf| std::fs::canonicalize(path).is_ok_and(|target| target == real);
    let found = std::fs::read_dir(links).ok()?.flatten().map(|entry| entry.path());
    let found = found.filter(|path| !begins(path, &UNSTABLE_NAMES)).filter(leads_there);
    found.min_by_key(|path| (path != device, !begins(path, &WORLD_WIDE_NAMES), path.clone()))
}

/// Who uses a block device, one of its partitions or the disk it is a partition of, as far as the system tells.
pub(crate) fn users(device: &Path) -> String {
    let parts = std::fs::metadata(device).map(|found| with_partitions(found.rdev())).unwrap_or_default();
    let mut users = BTreeSet::new();
    // This process may have its own mount namespace. Process 1 sees the mounts of the host.
    for list in ["/proc/1/mountinfo", "/proc/self/mountinfo"] {
        users.extend(mounts(&std::fs::read_to_string(list).unwrap_or_default(), &parts));
    }
    let swaps = std::fs::read_to_string("/proc/swaps").unwrap_or_default();
    for part in &parts {
        let name = part.path();
        if swaps.lines().any(|line| line.split_whitespace().next() == name.to_str()) {
            users.insert(format!("{} is swap space", name.display()));
        }
        for holder in std::fs::read_dir(part.sys.join("holders")).into_iter().flatten().flatten() {
            let mapped = std::fs::read_to_string(holder.path().join("dm/name"));
            let holder = mapped.map_or_else(
                |_| format!("/dev/{}", holder.file_name().to_string_lossy()),
                |name| format!("/dev/mapper/{}", name.trim()),
            );
            users.insert(format!("{} is part of {holder}", name.display()));
        }
    }
    if users.is_empty() {
        users.extend(processes(&parts));
    }
    if users.is_empty() {
        "another process has it open".to_owned()
    } else {
        users.into_iter().collect::<Vec<_>>().join(", ")
    }
}

/// A block device with its place in `/sys`.
#[derive(Debug)]
struct Part {
    /// The device number, as `MAJOR:MINOR`.
    number: String,
    sys: PathBuf,
}

impl Part {
    fn path(&self) -> PathBuf {
        Path::new("/dev").join(self.sys.file_name().unwrap_or_default())
    }
}

/// The device of this number with its partitions, or with the disk it is a partition of.
fn with_partitions(rdev: u64) -> Vec<Part> {
    let link = format!("/sys/dev/block/{}:{}", libc::major(rdev), libc::minor(rdev));
    let Ok(own) = std::fs::canonicalize(link) else { return Vec::new() };
    let part = |sys: PathBuf| {
        let number = std::fs::read_to_string(sys.join("dev")).ok()?.trim().to_owned();
        Some(Part { number, sys })
    };
    let others: Vec<PathBuf> = if own.join("partition").exists() {
        own.parent().map(Path::to_path_buf).into_iter().collect()
    } else {
        std::fs::read_dir(&own).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
    };
    let others = others.into_iter().filter(|sys| sys.join("partition").exists() || own.starts_with(sys));
    std::iter::once(own.clone()).chain(others).filter_map(part).collect()
}

/// Where `parts` are mounted, from the text of a `mountinfo` (`proc_pid_mountinfo(5)`).
fn mounts(mountinfo: &str, parts: &[Part]) -> Vec<String> {
    let mounted = |line: &str| {
        let (mount, source) = line.split_once(" - ")?;
        let number = mount.split(' ').nth(2)?;
        let place = mount.split(' ').nth(4)?;
        // Some file systems have a number of their own and name the device.
        let source = source.split(' ').nth(1)?;
        let part = parts.iter().find(|part| part.number == number || part.path().to_str() == Some(source))?;
        Some(format!("{} is mounted on {place}", part.path().display()))
    };
    mountinfo.lines().filter_map(mounted).collect()
}

/// Other processes that have one of `parts` open.
fn processes(parts: &[Part]) -> Vec<String> {
    let mut found = Vec::new();
    for process in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
        let id = process.file_name().to_string_lossy().into_owned();
        if id.parse::<u32>().is_err() || id == std::process::id().to_string() {
            continue;
        }
        // Only the links are read: to follow one may wait for a file system that hangs.
        let files = std::fs::read_dir(process.path().join("fd")).into_iter().flatten().flatten();
        let open = files.filter_map(|file| std::fs::read_link(file.path()).ok()).collect::<Vec<_>>();
        if let Some(part) = parts.iter().find(|part| open.contains(&part.path())) {
            let name = std::fs::read_to_string(process.path().join("comm")).unwrap_or_default();
            found.push(format!("process {id} ({}) has {} open", name.trim(), part.path().display()));
        }
    }
    found
}

/// True when the file is a block device.
pub(crate) fn is_device(path: &Path) -> bool {
    use std::os::unix::fs::FileTypeExt;
    std::fs::metadata(path).is_ok_and(|found| found.file_type().is_block_device())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mounts_are_found_by_number_and_by_name() {
        let part = |number: &str, name: &str| Part { number: number.into(), sys: Path::new("/sys/x").join(name) };
        let text = "22 1 8:17 / /srv/data rw,noatime shared:1 - ext4 /dev/root rw\n\
                    23 1 0:44 /sub /home rw - btrfs /dev/sdb2 rw\n\
                    24 1 8:33 / /other rw - xfs /dev/sdc1 rw\n\
                    a line of another kind\n";
        let found = mounts(text, &[part("8:16", "sdb"), part("8:17", "sdb1"), part("8:18", "sdb2")]);
        assert_eq!(found, ["/dev/sdb1 is mounted on /srv/data", "/dev/sdb2 is mounted on /home"]);
        assert!(mounts(text, &[part("8:48", "sdd")]).is_empty());
    }

    #[test]
    fn a_device_is_remembered_by_a_name_that_lasts() {
        let dir = tempfile::tempdir().unwrap();
        let links = dir.path().join("by-id");
        std::fs::create_dir(&links).unwrap();
        for disk in ["sda", "sdb", "sdc"] {
            std::fs::write(dir.path().join(disk), b"").unwrap();
        }
        let named = [
            ("ata-DISK_1", "sda"),
            ("wwn-0x1", "sda"),
            ("dm-name-a", "sda"),
            ("ata-DISK_2", "sdb"),
            ("lvm-pv-uuid-3", "sdc"),
        ];
        for (link, disk) in named {
            std::os::unix::fs::symlink(dir.path().join(disk), links.join(link)).unwrap();
        }
        let best = |device: &Path| best_link(&links, device).map(|path| path.strip_prefix(&links).unwrap().to_owned());
        assert_eq!(best(&dir.path().join("sda")), Some("wwn-0x1".into()));
        assert_eq!(best(&links.join("ata-DISK_1")), Some("ata-DISK_1".into()), "the operator chose one that lasts");
        assert_eq!(best(&dir.path().join("sdb")), Some("ata-DISK_2".into()));
        assert_eq!(best(&dir.path().join("sdc")), None, "that name goes with what was on the disk");
    }
}
