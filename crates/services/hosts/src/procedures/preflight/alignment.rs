//! Whether the blocks of a store would lie across those of its disk.

use crate::procedures::HostContext;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

/// What the store's blocks are multiples of, and so should be where the partition begins.
const ALIGNMENT: u64 = 4096;
/// Bytes of a sector, as the kernel counts them, whatever the disk's are.
const SECTOR: u64 = 512;
/// Device mappers on top of each other that are looked through.
const LAYERS_MAX: u32 = 8;

/// Warns when blocks of 4 KiB would lie across those of the disk: each write would be two, with a read before.
pub fn warn_about_alignment(context: &dyn HostContext, path: &Path) {
    for line in misalignments(path, Path::new("/sys/dev/block")) {
        say!(context, "warning: {line}");
    }
}

/// What speaks against a device, or the place of a directory; `devices` describes block devices by their numbers.
fn misalignments(path: &Path, devices: &Path) -> Vec<String> {
    let Some(found) = path.ancestors().find_map(|path| std::fs::metadata(path).ok()) else { return Vec::new() };
    let is_device = found.file_type().is_block_device();
    let device = if is_device { found.rdev() } else { found.dev() };
    let mut lines = Vec::new();
    if let Some(part) = misaligned(&devices.join(numbers(device)), LAYERS_MAX) {
        lines.push(format!(
            "{} is on {part}, which does not start at a multiple of 4 KiB: writes will be slow; recreate the \
             partition, aligned to 1 MiB",
            path.display()
        ));
    }
    if !is_device && found.blksize() < ALIGNMENT {
        lines.push(format!(
            "the file system of {} has blocks of {} bytes: writes will be slow; recreate it with blocks of 4 KiB",
            path.display(),
            found.blksize()
        ));
    }
    lines
}

/// The numbers of a device as `/sys` writes them.
fn numbers(device: u64) -> String {
    let major = ((device >> 8) & 0xfff) | ((device >> 32) & !0xfff);
    let minor = (device & 0xff) | ((device >> 12) & !0xff);
    format!("{major}:{minor}")
}

/// The partition at or below a block device, as `/sys` describes it, that begins in the middle of a block.
fn misaligned(device: &Path, layers: u32) -> Option<String> {
    let start = std::fs::read_to_string(device.join("start")).ok().and_then(|text| text.trim().parse::<u64>().ok());
    if start.is_some_and(|start| !(start * SECTOR).is_multiple_of(ALIGNMENT)) {
        let real = std::fs::canonicalize(device).unwrap_or_else(|_| device.to_path_buf());
        return Some(real.file_name().unwrap_or_default().to_string_lossy().into_owned());
    }
    let below = std::fs::read_dir(device.join("slaves")).ok().filter(|_| layers > 0)?;
    below.flatten().find_map(|entry| misaligned(&entry.path(), layers - 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partition_that_begins_inside_a_block_is_found_below_a_device_mapper() {
        let dir = std::env::temp_dir().join(format!("cairn-alignment-{}", std::process::id()));
        let partition = |name: &str, start: &str| {
            std::fs::create_dir_all(dir.join(name)).unwrap();
            std::fs::write(dir.join(name).join("start"), start).unwrap();
        };
        partition("sda1", "2048\n");
        partition("sdb1", "63\n");
        for (mapper, below) in [("dm-0", "sda1"), ("dm-1", "sdb1")] {
            std::fs::create_dir_all(dir.join(mapper).join("slaves")).unwrap();
            std::os::unix::fs::symlink(dir.join(below), dir.join(mapper).join("slaves").join(below)).unwrap();
        }
        let found = ["sda1", "sdb1", "dm-0", "dm-1", "absent"].map(|name| misaligned(&dir.join(name), LAYERS_MAX));
        std::fs::remove_dir_all(&dir).unwrap();
        assert_eq!(found, [None, Some("sdb1".to_owned()), None, Some("sdb1".to_owned()), None]);
    }

    #[test]
    fn who_makes_a_store_across_the_blocks_of_its_disk_is_warned() {
        let scratch = tempfile::tempdir().unwrap();
        let devices = scratch.path().join("sys");
        std::fs::create_dir_all(devices.join("sda1")).unwrap();
        // The disk that really holds the directory, with a partition that begins where it is told to.
        let device = std::fs::metadata(scratch.path()).unwrap().dev();
        std::os::unix::fs::symlink("sda1", devices.join(numbers(device))).unwrap();
        let store = scratch.path().join("disk/cs");
        let warned = |start: &str| {
            std::fs::write(devices.join("sda1/start"), start).unwrap();
            let begins = format!("{} is on sda1, which does not start at a multiple of 4 KiB", store.display());
            misalignments(&store, &devices).iter().any(|line| line.starts_with(&begins))
        };
        assert!(warned("63\n") && !warned("2048\n"));
        assert_eq!(numbers(0x0000_0801), "8:1");
    }
}
