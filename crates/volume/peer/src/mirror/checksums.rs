//! The checksums by which the sides of a mirror compare a range without sending it.

use cairn_env::Buf;
use cairn_env::block::Extent;
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};

/// Each checksum covers this many bytes, except the last of a range.
const BLOCK_SIZE: usize = 64 << 10;
/// The most bytes that one request compares.
pub const RANGE_SIZE_MAX: u32 = 1 << 20;

/// The SHA-256 of each block of `data`.
pub fn of(data: &[u8]) -> Buf {
    Buf::copy_from(&Vec::from_iter(data.chunks(BLOCK_SIZE).flat_map(|block| digest(&SHA256, block).as_ref().to_vec())))
}

/// One extent for each block of a range, marked as data if it differs. Without `own` data, all differ.
pub fn differences(offset: u64, len: u32, own: Option<&[u8]>, theirs: &[u8]) -> Vec<Extent> {
    let own = own.map(of).unwrap_or_default();
    let extent = |(index, start): (usize, u64)| {
        let at = index * SHA256_OUTPUT_LEN..(index + 1) * SHA256_OUTPUT_LEN;
        let is_equal = own.get(at.clone()).is_some_and(|own| Some(own) == theirs.get(at));
        Extent {
            offset: offset.saturating_add(start),
            len: (u64::from(len) - start).min(BLOCK_SIZE as u64),
            data: !is_equal,
        }
    };
    (0..u64::from(len)).step_by(BLOCK_SIZE).enumerate().map(extent).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_differs_unless_both_sides_have_the_same_checksum_of_it() {
        let primary = vec![1; 2 * BLOCK_SIZE + 512];
        let check = |own: Option<&[u8]>, theirs: &[u8]| {
            let all = differences(4096, primary.len() as u32, own, theirs);
            assert_eq!((all[2].offset, all[2].len), (4096 + 2 * BLOCK_SIZE as u64, 512));
            Vec::from_iter(all.iter().map(|extent| extent.data))
        };
        let mut secondary = primary.clone();
        let sums = of(&primary);
        secondary[BLOCK_SIZE] = 0;
        assert_eq!(check(Some(&secondary), &sums), [false, true, false]);
        assert_eq!(check(Some(&primary), &sums[..40]), [false, true, true]);
        assert_eq!(check(None, &[]), [true; 3]);
    }
}
