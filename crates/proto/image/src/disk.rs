//! Refuses what cannot be a whole disk, such as a download that was cut short.

use crate::ImageError;
use crate::superblocks::{self, number};

/// The start of a disk that has its partition table or its superblock. That of btrfs comes last.
pub const TABLE_SIZE: usize = 68 << 10;
const SECTOR_SIZE: u64 = 512;
const MBR_ENTRIES: std::ops::Range<usize> = 446..510;
/// The type of the entry that stands for a GPT.
const PROTECTIVE: u8 = 0xee;

/// Checks the `size` of a disk against itself, and against the partition table or the file system in its `start`.
///
/// # Errors
/// If it ends within a sector, or before its start says.
pub fn check_whole(start: &[u8], size: u64) -> Result<(), ImageError> {
    if let Some((part, end)) = stated_end(start).filter(|(_, end)| *end > size) {
        return Err(ImageError::NotWhole(format!("it has {size} bytes, and its {part} needs {end}")));
    }
    if !size.is_multiple_of(SECTOR_SIZE) {
        return Err(ImageError::NotWhole(format!("its {size} bytes end within a sector")));
    }
    Ok(())
}

/// True if [`check_whole`] can tell from this `start` that a disk is truncated.
pub fn states_size(start: &[u8]) -> bool {
    stated_end(start).is_some()
}

fn stated_end(start: &[u8]) -> Option<(&'static str, u64)> {
    end_by_table(start).map(|end| ("partition table", end)).or_else(|| superblocks::stated_end(start))
}

fn end_by_table(start: &[u8]) -> Option<u64> {
    let entries = start.get(MBR_ENTRIES)?.chunks(16);
    // The boot sector of a file system has the same signature, and code in place of entries.
    if start.get(510..512)? != [0x55, 0xaa] || entries.clone().any(|entry| entry[0] & 0x7f != 0) {
        return None;
    }
    // Many tools give a protective entry the largest count, whatever the size.
    let used = entries.filter(|entry| entry[4] != 0 && (entry[4] != PROTECTIVE || entry[12..] != [0xff; 4]));
    let ends = used.map(|entry| (number(&entry[8..12]) + number(&entry[12..])) * SECTOR_SIZE);
    let backup_end = |sector_size: usize| {
        let header = start.get(sector_size..sector_size + 40).filter(|header| header.starts_with(b"EFI PART"))?;
        Some(number(&header[32..]).saturating_add(1).saturating_mul(sector_size as u64))
    };
    let has_gpt = start[MBR_ENTRIES].chunks(16).any(|entry| entry[4] == PROTECTIVE);
    [512, 4096].into_iter().filter(|_| has_gpt).find_map(backup_end).or(ends.max())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mbr(kind: u8, first: u32, count: u32) -> Vec<u8> {
        let mut start = vec![0; TABLE_SIZE];
        start[450] = kind;
        start[454..462].copy_from_slice(&[first.to_le_bytes(), count.to_le_bytes()].concat());
        start[510..512].copy_from_slice(&[0x55, 0xaa]);
        start
    }

    #[test]
    fn a_disk_reaches_the_end_of_its_partitions_and_of_a_sector() {
        let mut disks = vec![mbr(0x83, 2048, 30_720), mbr(PROTECTIVE, 1, 32_767)];
        for sector_size in [512, 4096] {
            let mut gpt = mbr(PROTECTIVE, 1, u32::MAX);
            gpt[sector_size..][..8].copy_from_slice(b"EFI PART");
            gpt[sector_size + 32..][..8].copy_from_slice(&((16 << 20) / sector_size as u64 - 1).to_le_bytes());
            disks.push(gpt);
        }
        for start in disks {
            let sizes = [(16 << 20) - 512, 16 << 20, (16 << 20) + 1, 32 << 20];
            assert_eq!(sizes.map(|size| check_whole(&start, size).is_ok()), [false, true, false, true]);
        }
        let mut boot_sector = mbr(0x83, 2048, 30_720);
        boot_sector[446] = b'D';
        assert_eq!((check_whole(&boot_sector, 512), check_whole(&[], 512)), (Ok(()), Ok(())));
    }

    #[test]
    fn a_disk_without_partitions_reaches_the_end_of_its_file_system() {
        let xfs = [&b"XFSB"[..], &4096u32.to_be_bytes(), &4096u64.to_be_bytes()].concat();
        let mut ext4 = vec![0; TABLE_SIZE];
        ext4[1028..1032].copy_from_slice(&4096u32.to_le_bytes());
        ext4[1048] = 2;
        ext4[1080..1082].copy_from_slice(&[0x53, 0xef]);
        for start in [xfs, ext4] {
            let sizes = [(16 << 20) - 4096, 16 << 20, 32 << 20];
            assert_eq!(sizes.map(|size| check_whole(&start, size).is_ok()), [false, true, true]);
        }
    }
}
