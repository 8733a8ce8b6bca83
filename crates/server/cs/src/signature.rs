//! Recognizes the existing contents of a device by their signatures, before it is formatted as a store.
//!
//! Each signature has a fixed offset from the start or the end of the device; `blkid` and `wipefs` use the same ones.
//! All lie within [`EDGE_BYTES`] of an end, so [`wipe`] erases them.

use cairn_store::SuperblockError;
use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::FileExt;

/// How much of a device is looked at, and wiped, at either end.
const EDGE_BYTES: u64 = 2 << 20;
const SLOT: usize = cairn_types::BLOCK_SIZE;
/// Slots where copies of a store's superblock lie (`docs/formats/store.md`).
pub(crate) const SUPERBLOCK_SLOTS: [usize; 4] = [0, 1, 256, 257];

/// The magic of a Linux RAID member, `MD_SB_MAGIC` in `md(4)`.
const MD: &[u8] = &0xa92b_4efc_u32.to_le_bytes();
/// Offset, magic and description. The first match wins, so partition tables come last: the boot sectors of file systems
/// look like one.
const FROM_START: [(u64, &[u8], &str); 23] = [
    (0x438, &[0x53, 0xef], "an ext2, ext3 or ext4 file system"),
    (0, b"XFSB", "an XFS file system"),
    (0x1_0040, b"_BHRfS_M", "a btrfs file system"),
    (0x400, &[0x10, 0x20, 0xf5, 0xf2], "an F2FS file system"),
    (0x1018, &[0xc6, 0x85, 0x73, 0xf6], "a bcache device or a bcachefs file system"),
    (0, b"bluestore block device", "a Ceph OSD"),
    (0, b"LUKS\xba\xbe", "LUKS encrypted data"),
    (0, b"LABELONE", "an LVM physical volume"),
    (0x200, b"LABELONE", "an LVM physical volume"),
    (0x400, b"LABELONE", "an LVM physical volume"),
    (0x600, b"LABELONE", "an LVM physical volume"),
    (0, MD, "a member of an md array"),
    (0x1000, MD, "a member of an md array"),
    (0xff6, b"SWAPSPACE2", "swap space"),
    (0xff6, b"S1SUSPEND", "a suspended system in swap space"),
    (0xfff6, b"SWAPSPACE2", "swap space"),
    (3, b"NTFS    ", "an NTFS file system"),
    (3, b"EXFAT   ", "an exFAT file system"),
    (0x52, b"FAT32   ", "a FAT file system"),
    (0x36, b"FAT1", "a FAT file system"),
    (0x200, b"EFI PART", "a partition table (GPT)"),
    (0x1000, b"EFI PART", "a partition table (GPT)"),
    (0x1fe, &[0x55, 0xaa], "a partition table (MBR)"),
];

/// Signatures at a fixed distance from the end, after the size is rounded down to an alignment.
const FROM_END: [(u64, u64, &[u8], &str); 4] = [
    (0x1_0000, 0x1_0000, MD, "a member of an md array"),
    (0x1000, 0x2000, MD, "a member of an md array"),
    (0x200, 0x200, b"EFI PART", "a partition table (GPT, the copy at the end)"),
    (0x1000, 0x1000, b"EFI PART", "a partition table (GPT, the copy at the end)"),
];

/// ZFS has two labels at the beginning and two at the end; in the second half of each lie its uberblocks.
const ZFS_LABEL: u64 = 256 << 10;
const ZFS_UBERBLOCK: u64 = 0x00ba_b10c;

/// The ends of a device.
struct Edges {
    size: u64,
    head: Vec<u8>,
    tail: Vec<u8>,
}

impl Edges {
    fn read(device: &File) -> io::Result<Self> {
        let size = (&*device).seek(SeekFrom::End(0))?;
        let len = EDGE_BYTES.min(size);
        let mut head = vec![0; len as usize];
        let mut tail = vec![0; len as usize];
        device.read_exact_at(&mut head, 0)?;
        device.read_exact_at(&mut tail, size - len)?;
        Ok(Self { size, head, tail })
    }

    fn has(&self, at: u64, bytes: &[u8]) -> bool {
        let tail_start = self.size - self.tail.len() as u64;
        let (edge, at) = if at < tail_start { (&self.head, at) } else { (&self.tail, at - tail_start) };
        edge.get(at as usize..).is_some_and(|rest| rest.starts_with(bytes))
    }

    fn has_zfs(&self) -> bool {
        let end = self.size / ZFS_LABEL * ZFS_LABEL;
        let labels = [Some(0), Some(ZFS_LABEL), end.checked_sub(2 * ZFS_LABEL), end.checked_sub(ZFS_LABEL)];
        let mut uberblocks =
            labels.into_iter().flatten().flat_map(|label| (label + ZFS_LABEL / 2..label + ZFS_LABEL).step_by(1024));
        uberblocks.any(|at| self.has(at, &ZFS_UBERBLOCK.to_le_bytes()) || self.has(at, &ZFS_UBERBLOCK.to_be_bytes()))
    }

    fn cairn_store(&self) -> Option<String> {
        let slots = SUPERBLOCK_SLOTS.iter().filter_map(|slot| self.head.get(slot * SLOT..(slot + 1) * SLOT));
        let mut found = None;
        for slot in slots {
            match cairn_store::cluster_of(slot) {
                Ok(cluster) => return Some(format!("a Cairn chunk store of cluster {cluster}")),
                Err(SuperblockError::Magic) => {}
                Err(_) => found = Some("a damaged Cairn chunk store".to_owned()),
            }
        }
        found
    }
}

/// Names what a device holds, as far as it is known; none when it looks empty.
///
/// # Errors
/// When the device cannot be read.
pub fn find(device: &File) -> io::Result<Option<String>> {
    let edges = Edges::read(device)?;
    if let Some(store) = edges.cairn_store() {
        return Ok(Some(store));
    }
    if edges.has_zfs() {
        return Ok(Some("a member of a ZFS pool".to_owned()));
    }
    let at_start = FROM_START.iter().find(|(at, bytes, _)| edges.has(*at, bytes)).map(|(_, _, what)| *what);
    let at_end = FROM_END.iter().find(|(unit, back, bytes, _)| {
        (edges.size / unit * unit).checked_sub(*back).is_some_and(|at| edges.has(at, bytes))
    });
    Ok(at_start.or(at_end.map(|(_, _, _, what)| *what)).map(str::to_owned))
}

/// As [`find`], for a chunk store alone.
///
/// # Errors
/// When the device cannot be read.
pub fn find_store(device: &File) -> io::Result<Option<String>> {
    Ok(Edges::read(device)?.cairn_store())
}

/// Erases all signatures. A leftover could make the system claim the device at the next boot, for example as a RAID
/// member.
///
/// # Errors
/// When the device cannot be written.
pub(crate) fn wipe(device: &File) -> io::Result<()> {
    let size = (&*device).seek(SeekFrom::End(0))?;
    let zeros = vec![0; EDGE_BYTES.min(size) as usize];
    device.write_all_at(&zeros, 0)?;
    device.write_all_at(&zeros, size - zeros.len() as u64)?;
    device.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: u64 = (32 << 20) + 12_345 * 512;

    fn holding(at: u64, bytes: &[u8]) -> Option<String> {
        let file = tempfile::tempfile().unwrap();
        file.set_len(SIZE).unwrap();
        file.write_all_at(bytes, at).unwrap();
        let found = find(&file).unwrap();
        wipe(&file).unwrap();
        assert_eq!(find(&file).unwrap(), None, "what was found is gone");
        found
    }

    #[test]
    fn what_a_device_holds_is_named_and_wiped() {
        assert_eq!(holding(5 << 20, b"only data"), None);
        for (at, bytes, what) in FROM_START {
            assert_eq!(holding(at, bytes).as_deref(), Some(what), "at {at}");
        }
        for (unit, back, bytes, what) in FROM_END {
            assert_eq!(holding(SIZE / unit * unit - back, bytes).as_deref(), Some(what), "{back} before the end");
        }
        let uberblock = ZFS_UBERBLOCK.to_le_bytes();
        for at in [(128 << 10) + 4096, (384 << 10) + 1024, SIZE / ZFS_LABEL * ZFS_LABEL - 2048] {
            assert_eq!(holding(at, &uberblock).as_deref(), Some("a member of a ZFS pool"), "at {at}");
        }
    }

    /// Makes what the tools of this machine can make, and looks whether it is known.
    #[test]
    fn what_the_usual_tools_write_is_known() {
        let tools: [(&str, &[&str], &str); 4] = [
            ("mkfs.ext4", &["-q", "-F"], "an ext2, ext3 or ext4 file system"),
            ("mkfs.xfs", &["-q", "-f"], "an XFS file system"),
            ("mkfs.btrfs", &["-q", "-f"], "a btrfs file system"),
            ("mkswap", &["-q"], "swap space"),
        ];
        for (tool, args, what) in tools {
            let file = tempfile::NamedTempFile::new().unwrap();
            file.as_file().set_len(512 << 20).unwrap();
            match std::process::Command::new(tool).args(args).arg(file.path()).output() {
                Ok(made) if made.status.success() => {
                    assert_eq!(find(file.as_file()).unwrap().as_deref(), Some(what), "{tool}");
                }
                _ => cairn_testkit::skip(&format!("{tool} is not installed")),
            }
        }
    }
}
