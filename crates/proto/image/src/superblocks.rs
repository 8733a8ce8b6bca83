//! The sizes that file systems and volume managers state at the start of a disk without partitions.

/// Returns the size in bytes, if the disk starts with this format.
type Parser = fn(&[u8]) -> Option<u64>;

const PARSERS: [(&str, Parser); 13] = [
    ("ext4 file system", ext4),
    ("XFS file system", xfs),
    ("btrfs file system", btrfs),
    ("F2FS file system", f2fs),
    ("NTFS file system", ntfs),
    ("FAT file system", fat),
    ("exFAT file system", exfat),
    ("ISO 9660 file system", iso9660),
    ("SquashFS file system", squashfs),
    ("EROFS file system", erofs),
    ("LVM physical volume", lvm),
    ("RAID member", md_raid),
    ("swap area", swap),
];

/// What needs the most bytes, and their number.
pub(crate) fn stated_end(start: &[u8]) -> Option<(&'static str, u64)> {
    PARSERS.iter().filter_map(|(name, parse)| Some((*name, parse(start)?))).max_by_key(|(_, end)| *end)
}

/// Little-endian.
pub(crate) fn number(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |sum, byte| sum << 8 | u64::from(*byte))
}

/// The 512 bytes at `offset`, if they have `magic` at `magic_offset`.
fn sector<'a>(start: &'a [u8], offset: usize, magic_offset: usize, magic: &[u8]) -> Option<&'a [u8]> {
    start.get(offset..offset + 512).filter(|sector| sector[magic_offset..].starts_with(magic))
}

/// No block is larger than 64 KiB. The check matters where a short magic number could match random data.
fn blocks(count: u64, block_shift: u64) -> Option<u64> {
    if block_shift > 16 { None } else { count.checked_mul(1 << block_shift) }
}

fn ext4(start: &[u8]) -> Option<u64> {
    let superblock = sector(start, 1024, 56, &[0x53, 0xef])?;
    let has_high_count = superblock[96] & 0x80 != 0;
    let high = if has_high_count { number(&superblock[336..340]) } else { 0 };
    blocks(high << 32 | number(&superblock[4..8]), 10 + number(&superblock[24..28]))
}

fn xfs(start: &[u8]) -> Option<u64> {
    let (block_size, rest) = start.strip_prefix(b"XFSB")?.split_first_chunk()?;
    u64::from_be_bytes(*rest.first_chunk()?).checked_mul(u32::from_be_bytes(*block_size).into())
}

/// The size of this device, which may be one of several.
fn btrfs(start: &[u8]) -> Option<u64> {
    Some(number(&sector(start, 64 << 10, 64, b"_BHRfS_M")?[209..217]))
}

fn f2fs(start: &[u8]) -> Option<u64> {
    let superblock = sector(start, 1024, 0, &[0x10, 0x20, 0xf5, 0xf2])?;
    blocks(number(&superblock[36..44]), number(&superblock[16..20]))
}

fn ntfs(start: &[u8]) -> Option<u64> {
    let boot = sector(start, 0, 3, b"NTFS    ")?;
    number(&boot[40..48]).checked_mul(number(&boot[11..13]))
}

fn fat(start: &[u8]) -> Option<u64> {
    let boot = sector(start, 0, 54, b"FAT1").or_else(|| sector(start, 0, 82, b"FAT32   "))?;
    let short_count = number(&boot[19..21]);
    let count = if short_count > 0 { short_count } else { number(&boot[32..36]) };
    Some(count * number(&boot[11..13]))
}

fn exfat(start: &[u8]) -> Option<u64> {
    let boot = sector(start, 0, 3, b"EXFAT   ")?;
    blocks(number(&boot[72..80]), boot[108].into())
}

fn iso9660(start: &[u8]) -> Option<u64> {
    let descriptor = sector(start, 32 << 10, 0, b"\x01CD001")?;
    Some(number(&descriptor[80..84]) * number(&descriptor[128..130]))
}

fn squashfs(start: &[u8]) -> Option<u64> {
    let superblock = sector(start, 0, 0, b"hsqs")?;
    (number(&superblock[28..30]) == 4).then(|| number(&superblock[40..48]))
}

fn erofs(start: &[u8]) -> Option<u64> {
    let superblock = sector(start, 1024, 0, &[0xe2, 0xe1, 0xf5, 0xe0])?;
    blocks(number(&superblock[36..40]), superblock[12].into())
}

/// The label is in one of the first four sectors, and says where the header follows it.
fn lvm(start: &[u8]) -> Option<u64> {
    let label = (0..4).find_map(|index| sector(start, index * 512, 0, b"LABELONE"))?;
    let header = label.get(number(&label[20..24]) as usize..)?;
    Some(number(header.get(32..40)?))
}

/// Superblocks of the versions 1.1 and 1.2.
fn md_raid(start: &[u8]) -> Option<u64> {
    let magic = [0xfc, 0x4e, 0x2b, 0xa9, 1, 0, 0, 0];
    let superblock = sector(start, 4096, 0, &magic).or_else(|| sector(start, 0, 0, &magic))?;
    blocks(number(&superblock[128..136]).checked_add(number(&superblock[136..144]))?, 9)
}

/// With pages of 4 KiB.
fn swap(start: &[u8]) -> Option<u64> {
    sector(start, 3584, 502, b"SWAPSPACE2")?;
    blocks(number(&start[1028..1032]) + 1, 12)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_format_states_its_size() {
        const SIZE: u64 = 16 << 20;
        let check = |name: &str, magic_offset: usize, magic: &[u8], fields: &[(usize, u64)]| {
            let mut start = vec![0; crate::TABLE_SIZE];
            for (offset, value) in fields {
                start[*offset..][..8].copy_from_slice(&value.to_le_bytes());
            }
            assert_eq!(stated_end(&start), None, "{name}");
            start[magic_offset..][..magic.len()].copy_from_slice(magic);
            let (found, size) = stated_end(&start).expect(name);
            assert!(found.starts_with(name) && size == SIZE, "{name}: {found} of {size} bytes");
            assert_eq!(stated_end(&start[..magic_offset]), None, "{name}");
        };
        check("btrfs", 0x10040, b"_BHRfS_M", &[(0x100d1, SIZE)]);
        check("F2FS", 1024, &0xf2f5_2010_u32.to_le_bytes(), &[(1040, 12), (1060, SIZE >> 12)]);
        check("NTFS", 3, b"NTFS    ", &[(11, 512), (40, SIZE / 512)]);
        check("FAT", 54, b"FAT16   ", &[(11, 512), (19, SIZE / 512)]);
        check("FAT", 82, b"FAT32   ", &[(11, 512), (32, SIZE / 512)]);
        check("exFAT", 3, b"EXFAT   ", &[(72, SIZE / 512), (108, 9)]);
        check("ISO", 0x8000, b"\x01CD001", &[(0x8050, SIZE / 2048), (0x8080, 2048)]);
        check("SquashFS", 0, b"hsqs", &[(28, 4), (40, SIZE)]);
        check("EROFS", 1024, &0xe0f5_e1e2_u32.to_le_bytes(), &[(1036, 12), (1060, SIZE >> 12)]);
        check("LVM", 512, b"LABELONE", &[(532, 32), (576, SIZE)]);
        check("RAID", 4096, &0x1_a92b_4efc_u64.to_le_bytes(), &[(4224, 2048), (4232, SIZE / 512 - 2048)]);
        check("swap", 4086, b"SWAPSPACE2", &[(1028, (SIZE >> 12) - 1)]);
    }
}
