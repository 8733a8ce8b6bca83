//! Finds the physical disks below a path, and what `/sys` says about them.

use crate::{entries, file_name, read_value};
use serde::{Deserialize, Serialize};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

/// Levels of partitions, arrays and mappings that are followed.
const DEPTH_MAX: u32 = 8;
/// Parts of the model names under which RAID controllers present their volumes.
const CONTROLLER_MODELS: [&str; 7] = ["RAID", "PERC", "LOGICAL VOLUME", "MR9", "SMC3", "VIRTUAL DISK", "3WARE"];

/// A physical disk, or what a controller presents as one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Device {
    /// Its name, such as `sda`.
    pub name: String,
    /// Its vendor and model.
    pub model: String,
    /// True for a hard disk.
    pub is_rotational: bool,
    /// True when it says that it has a volatile write cache.
    pub has_write_cache: bool,
    /// True when its model is that of a RAID controller's volume.
    pub is_controller_volume: bool,
    /// The level of the software array through which it is used, such as `raid5`.
    pub array_level: Option<String>,
    /// True when it also holds the root file system or swap.
    pub is_system: bool,
    /// Id of its SAS enclosure.
    pub enclosure: Option<String>,
}

/// The disks below a directory, file or block device. Empty for a file system without a disk, or if it cannot be told.
pub fn below(path: &Path) -> Vec<Device> {
    let swaps = read_value("/proc/swaps").unwrap_or_default();
    let system = swaps.lines().skip(1).filter_map(|line| line.split(' ').next()).chain(["/"]);
    let system: Vec<Device> = system.flat_map(|path| unmarked(Path::new(path))).collect();
    let mark = |device: Device| Device { is_system: system.iter().any(|it| it.name == device.name), ..device };
    unmarked(path).into_iter().map(mark).collect()
}

fn unmarked(path: &Path) -> Vec<Device> {
    sys_dir(path).map(|sys| leaves(&sys, None, DEPTH_MAX)).unwrap_or_default()
}

/// The directory in `/sys` of the block device that `path` is, or lies on.
fn sys_dir(path: &Path) -> Option<PathBuf> {
    let of =
        |number: u64| std::fs::canonicalize(format!("/sys/dev/block/{}:{}", libc::major(number), libc::minor(number)));
    let Ok(metadata) = std::fs::metadata(path) else {
        return hidden_device(&std::fs::read_link(path).ok()?, Path::new("/run/udev/data"), Path::new("/sys"));
    };
    if let Ok(sys) = of(if metadata.file_type().is_block_device() { metadata.rdev() } else { metadata.dev() }) {
        return Some(sys);
    }
    // btrfs has device numbers of its own, but names a device as the source of its mount.
    let path = std::fs::canonicalize(path).ok()?;
    let mounts = read_value("/proc/self/mounts")?;
    let mounts = mounts.lines().filter_map(|line| line.split(' ').next().zip(line.split(' ').nth(1)));
    let (source, _) = mounts.filter(|(_, place)| path.starts_with(place)).max_by_key(|(_, place)| place.len())?;
    of(std::fs::metadata(source).ok().filter(|it| it.file_type().is_block_device())?.rdev()).ok()
}

/// As [`sys_dir`], for a name in `/dev` that a sandbox hides. udev lists the links of a device in `bMAJOR:MINOR`.
fn hidden_device(node: &Path, udev: &Path, sys: &Path) -> Option<PathBuf> {
    let name = node.strip_prefix("/dev").ok()?.to_str()?;
    let has_link = |file: &PathBuf| {
        read_value(file).is_some_and(|text| text.lines().any(|line| line.strip_prefix("S:") == Some(name)))
    };
    let number =
        entries(udev).into_iter().filter(has_link).find_map(|it| file_name(&it).strip_prefix('b').map(str::to_owned));
    let dir = number.map_or_else(|| format!("class/block/{name}"), |number| format!("dev/block/{number}"));
    std::fs::canonicalize(sys.join(dir)).ok()
}

fn leaves(sys: &Path, array_level: Option<String>, depth: u32) -> Vec<Device> {
    let Some(depth) = depth.checked_sub(1) else { return Vec::new() };
    if let Some(disk) = sys.parent().filter(|_| sys.join("partition").exists()) {
        return leaves(disk, array_level, depth);
    }
    let value = |name: &str| read_value(sys.join(name));
    let array_level = value("md/level").or(array_level);
    let lower: Vec<PathBuf> = entries(sys.join("slaves")).iter().flat_map(std::fs::canonicalize).collect();
    if !lower.is_empty() {
        return lower.iter().flat_map(|lower| leaves(lower, array_level.clone(), depth)).collect();
    }
    let model = [value("device/vendor"), value("device/model")].into_iter().flatten().collect::<Vec<_>>().join(" ");
    let slot = entries(sys.join("device")).into_iter().find(|it| file_name(it).starts_with("enclosure_device:"));
    vec![Device {
        name: file_name(sys),
        is_rotational: value("queue/rotational").is_some_and(|it| it == "1"),
        has_write_cache: value("queue/write_cache").is_some_and(|it| it == "write back"),
        is_controller_volume: CONTROLLER_MODELS.iter().any(|part| model.to_uppercase().contains(part)),
        model,
        array_level,
        is_system: false,
        enclosure: slot.and_then(|slot| read_value(slot.join("../id"))),
    }]
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn a_mapping_is_followed_through_an_array_and_a_partition_to_its_disks() {
        let scratch = tempfile::tempdir().unwrap();
        let at = |path: &str| {
            let path = scratch.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            path
        };
        for (path, text) in [
            ("md0/md/level", "raid5\n"),
            ("sda/sda1/partition", "1\n"),
            ("sda/queue/rotational", "1\n"),
            ("sda/queue/write_cache", "write back\n"),
            ("sdb/device/vendor", "DELL    \n"),
            ("sdb/device/model", "PERC H730\n"),
            ("enclosure/id", "0x5000\n"),
            ("enclosure/Slot 01/status", "OK\n"),
        ] {
            std::fs::write(at(path), text).unwrap();
        }
        for (link, target) in [
            ("dm-0/slaves/md0", "md0"),
            ("md0/slaves/sda1", "sda/sda1"),
            ("md0/slaves/sdb", "sdb"),
            ("sda/device/enclosure_device:Slot 01", "enclosure/Slot 01"),
        ] {
            symlink(at(target), at(link)).unwrap();
        }
        let base = |name: &str| Device { name: name.into(), array_level: Some("raid5".into()), ..Device::default() };
        let sda =
            Device { is_rotational: true, has_write_cache: true, enclosure: Some("0x5000".into()), ..base("sda") };
        let sdb = Device { model: "DELL PERC H730".into(), is_controller_volume: true, ..base("sdb") };
        assert_eq!(leaves(&at("dm-0"), None, DEPTH_MAX), [sda, sdb]);
    }

    #[test]
    fn a_device_is_found_by_its_name_or_link_without_dev() {
        let scratch = tempfile::tempdir().unwrap();
        let root = std::fs::canonicalize(scratch.path()).unwrap();
        for dir in ["udev", "dev/block/8:16", "class/block/sdc"] {
            std::fs::create_dir_all(root.join(dir)).unwrap();
        }
        std::fs::write(root.join("udev/b8:16"), "S:disk/by-id/wwn-1\nE:ID_BUS=ata\n").unwrap();
        let find = |node: &str| hidden_device(Path::new(node), &root.join("udev"), &root);
        assert_eq!(find("/dev/disk/by-id/wwn-1"), Some(root.join("dev/block/8:16")));
        assert_eq!((find("/dev/sdc"), find("/dev/sdd")), (Some(root.join("class/block/sdc")), None));
    }
}
