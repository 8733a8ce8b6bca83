//! Which disks a storage pod may take. Nobody confirms its plan, so the rules are stricter than those of `disk create`.

use super::{Settings, text};
use crate::disks::{Content, Disk, Use};
use crate::drives;
use anyhow::{Context as _, Result, bail, ensure};
use cairn_types::ClusterId;
use serde_json::Value;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Where the pod sees the root directory of its node.
const HOST_ROOT: &str = "/host";
/// How the names of drives begin. Other devices are made by software, such as RBD, DRBD and ZFS.
const DRIVE_NAMES: [&str; 5] = ["sd", "vd", "xvd", "nvme", "mmcblk"];
/// What the path in sysfs has if a drive is reached by iSCSI, Fibre Channel or NVMe over Fabrics.
const FABRIC_PATHS: [&str; 3] = ["/session", "/rport-", "/nvme-fabrics/"];

/// The entries of the node's annotation, or else those of the chart.
pub fn entries<'a>(settings: &'a Settings, node: &'a Value) -> Vec<&'a str> {
    match node["metadata"]["annotations"][settings.key("disks").as_str()].as_str() {
        Some(list) => list.split(',').map(str::trim).filter(|entry| !entry.is_empty()).collect(),
        None => settings.chart["disks"].as_array().into_iter().flatten().map(text).collect(),
    }
}

/// The paths in the pod that an entry stands for, without links. Its last component may have `*` and `?`.
pub fn expand(entry: &str) -> Result<Vec<PathBuf>> {
    ensure!(entry.starts_with('/'), "it is not an absolute path");
    let is_device = entry.starts_with("/dev/");
    let path = if is_device { entry.to_owned() } else { format!("{HOST_ROOT}{}", entry.trim_end_matches('/')) };
    let (dir, pattern) = path.rsplit_once('/').unwrap_or_default();
    let mut found = Vec::new();
    for candidate in std::fs::read_dir(dir)? {
        let candidate = candidate?;
        if !matches(pattern.as_bytes(), candidate.file_name().as_encoded_bytes()) {
            continue;
        }
        let real = candidate.path().canonicalize()?;
        if is_device {
            // A pattern must not find a partition, or the blank volume of a claim.
            if is_pattern(pattern) && drives::whole_drive(&real).is_none() {
                continue;
            }
            ensure!(!real.is_dir(), "it is a directory in /dev");
        } else {
            ensure!(real.starts_with(HOST_ROOT), "it has an absolute symbolic link; name its target");
        }
        found.push(real);
    }
    ensure!(!found.is_empty(), "the node has no such disk");
    found.sort();
    Ok(found)
}

fn is_pattern(entry: &str) -> bool {
    entry.contains(['*', '?'])
}

/// True when an entry without `*` and `?` stands for this path.
pub fn is_named(entries: &[&str], path: &Path) -> bool {
    let names = entries.iter().filter(|entry| !is_pattern(entry));
    names.filter_map(|entry| expand(entry).ok()).flatten().any(|named| named == path)
}

/// False for a device that may be the volume of another storage system. `sys` is its directory in sysfs.
pub fn is_local_drive(device: &Path, sys: &Path) -> bool {
    let name = device.file_name().unwrap_or_default().to_string_lossy();
    // An NVMe namespace with several paths belongs to a subsystem, which has links to its controllers.
    let controllers = std::fs::read_dir(sys.join("device")).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut paths = controllers.chain([sys.to_owned()]).filter_map(|path| path.canonicalize().ok());
    let is_remote = paths.any(|path| FABRIC_PATHS.iter().any(|part| path.to_string_lossy().contains(part)));
    DRIVE_NAMES.iter().any(|start| name.starts_with(start)) && !is_remote
}

fn matches(pattern: &[u8], name: &[u8]) -> bool {
    // Whether the pattern so far matches each prefix of the name.
    let mut fits = vec![false; name.len() + 1];
    fits[0] = true;
    for &symbol in pattern {
        let before = fits.clone();
        fits[0] &= symbol == b'*';
        for (index, &byte) in name.iter().enumerate() {
            fits[index + 1] = match symbol {
                b'*' => fits[index] || before[index + 1],
                _ => before[index] && (symbol == b'?' || symbol == byte),
            };
        }
    }
    fits[name.len()]
}

/// The cluster whose store is on a disk.
pub fn cluster_of(disk: &Disk) -> Option<ClusterId> {
    match &disk.content {
        Content::Server(identity) => Some(identity.cluster),
        Content::Store(label) => Some(label.cluster),
        Content::Empty | Content::Foreign(_) => None,
    }
}

/// Refuses a disk with anything on it that is not of this cluster.
pub fn check_content(disk: &Disk, cluster: ClusterId, has_size: bool) -> Result<()> {
    match (&disk.content, cluster_of(disk)) {
        (_, Some(found)) => ensure!(found == cluster, "it holds a store of the Cairn cluster with id {found}"),
        (Content::Foreign(what), _) => bail!("it holds {what}"),
        _ if disk.is_raw => {
            let edges = drives::read_edges(&File::open(&disk.path)?)?;
            let is_blank = edges.iter().all(|edge| edge.iter().all(|byte| *byte == 0));
            ensure!(is_blank || disk.is_half_made, "it holds unknown data in its first or last 2 MiB");
            drives::check_free(&disk.path)?;
        }
        _ => check_directory(&disk.path, has_size)?,
    }
    Ok(())
}

fn check_directory(dir: &Path, has_size: bool) -> Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let name = entry?.file_name();
        // An interrupted attempt leaves `cs`. The next one refuses it if it has any other files.
        ensure!(name == "lost+found" || name == "cs", "it holds {name:?}");
    }
    let is_mount_point = dir.metadata()?.dev() != dir.parent().context("it is the root")?.metadata()?.dev();
    ensure!(is_mount_point || has_size, "nothing is mounted there; set storage.diskSize to use it anyway");
    Ok(())
}

/// Refuses a store that an administrator has removed or replaced. One that `is_being_rebuilt` was dropped by this pod.
pub fn check_use(disk: &Disk, usage: &Use, is_being_rebuilt: bool) -> Result<()> {
    match usage {
        Use::Format(Some(what)) if !disk.is_unused() && !is_being_rebuilt => {
            bail!("it holds {what}; `cairn disk create` erases it")
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_cs::device::StoreLabel;
    use std::os::unix::fs::FileExt;

    const OURS: ClusterId = ClusterId([1; 16]);

    fn disk(path: &Path, content: Content) -> Disk {
        Disk { path: path.to_owned(), is_raw: !path.is_dir(), directory: path.join("cs"), content, is_half_made: false }
    }

    fn refusal(disk: &Disk, has_size: bool) -> String {
        check_content(disk, OURS, has_size).unwrap_err().to_string()
    }

    #[test]
    fn patterns_match_whole_names() {
        for (pattern, name, expected) in [
            ("sdb", "sdb", true),
            ("sdb", "sdb1", false),
            ("sd?", "sdb", true),
            ("sd?", "sd", false),
            ("nvme*n1", "nvme12n1", true),
            ("nvme*n1", "nvme1n1p1", false),
            ("*sd*", "sd", true),
            ("", "sd", false),
        ] {
            assert_eq!(matches(pattern.as_bytes(), name.as_bytes()), expected, "{pattern} {name}");
        }
    }

    #[test]
    fn the_volumes_of_other_storage_systems_are_no_local_drives() {
        for (name, place, controller, expected) in [
            ("sda", "pci0/ata1/host0/block", "pci0/ata1", true),
            ("sdb", "platform/host3/session1/target3/block", "platform", false),
            ("sdc", "pci0/host4/rport-4:0-1/target4/block", "pci0", false),
            ("nvme0n1", "virtual/nvme-subsystem/nvme-subsys0", "pci0/nvme/nvme0", true),
            ("nvme1n1", "virtual/nvme-subsystem/nvme-subsys1", "virtual/nvme-fabrics/ctl/nvme1", false),
            ("rbd0", "rbd/0/block", "rbd/0", false),
        ] {
            let root = tempfile::tempdir().unwrap();
            let sys = root.path().join(place).join(name);
            std::fs::create_dir_all(sys.join("device")).unwrap();
            std::fs::create_dir_all(root.path().join(controller)).unwrap();
            std::os::unix::fs::symlink(root.path().join(controller), sys.join("device/controller")).unwrap();
            assert_eq!(is_local_drive(&Path::new("/dev").join(name), &sys), expected, "{name}");
        }
    }

    #[test]
    fn a_device_with_one_unknown_byte_at_either_end_is_refused() {
        for offset in [0, (2 << 20) - 1, 6 << 20, (8 << 20) - 1] {
            let file = tempfile::NamedTempFile::new().unwrap();
            file.as_file().set_len(8 << 20).unwrap();
            file.as_file().write_all_at(&[1], offset).unwrap();
            assert!(refusal(&disk(file.path(), Content::Empty), true).contains("unknown data"));
        }
    }

    #[test]
    fn a_directory_must_be_empty_and_either_mounted_or_given_a_size() {
        let scratch = tempfile::tempdir().unwrap();
        let disk = disk(scratch.path(), Content::Empty);
        std::fs::create_dir(scratch.path().join("lost+found")).unwrap();
        check_content(&disk, OURS, true).unwrap();
        assert!(refusal(&disk, false).contains("nothing is mounted"));
        std::fs::write(scratch.path().join("photos"), "").unwrap();
        assert!(refusal(&disk, true).contains("photos"));
    }

    #[test]
    fn a_store_is_erased_only_to_go_on_with_what_this_pod_has_begun() {
        let store = |cluster| disk("/none".as_ref(), Content::Store(StoreLabel { cluster, store: [3; 16] }));
        assert!(refusal(&Disk { is_half_made: true, ..store(ClusterId([2; 16])) }, true).contains("with id 0202"));
        assert!(refusal(&disk("/none".as_ref(), Content::Foreign("swap".to_owned())), true).contains("swap"));
        let erase = Use::Format(Some("an old store".to_owned()));
        check_content(&store(OURS), OURS, false).unwrap();
        assert!(check_use(&store(OURS), &erase, false).is_err());
        check_use(&store(OURS), &erase, true).unwrap();
        check_use(&Disk { is_half_made: true, ..store(OURS) }, &erase, false).unwrap();
    }
}
