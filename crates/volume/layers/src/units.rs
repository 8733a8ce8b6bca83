//! Compresses and expands the units of a sealed layer. Format: `docs/formats/erasure-coding.md`.

use crate::blocks::{self, Stored};
use cairn_types::BLOCK_SIZE;
use std::cell::RefCell;
use zstd::bulk::{Compressor, Decompressor};

/// The addresses that are compressed together, in blocks: 32 KiB. A small read expands one unit.
pub(crate) const UNIT: u64 = 8;
const LEVEL: i32 = 3;
/// The size of the frame precedes it.
const PREFIX_SIZE: usize = 2;
/// Not zero, because readers take a block of zeros in a shard for a lost one.
const PADDING: u8 = 0xff;

thread_local! {
    static COMPRESSOR: RefCell<Compressor<'static>> = RefCell::new(Compressor::new(LEVEL).expect("a valid level"));
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

/// The stored form of the present blocks of a unit; none unless that saves a block.
pub(crate) fn compress(plain: &[u8]) -> Option<Vec<u8>> {
    let size_max = plain.len().checked_sub(BLOCK_SIZE).filter(|size| *size > 0)?;
    let mut stored = vec![PADDING; size_max];
    let frame = &mut stored[PREFIX_SIZE..];
    let size = COMPRESSOR.with_borrow_mut(|compressor| compressor.compress_to_buffer(plain, frame)).ok()?;
    frame[size..].fill(PADDING);
    stored[..PREFIX_SIZE].copy_from_slice(&(size as u16).to_le_bytes());
    // The simulator's data would always fit into one block, which never reaches into a second stripe.
    let blocks_min = cairn_stdx::limit!(1, 3);
    stored.truncate((PREFIX_SIZE + size).div_ceil(BLOCK_SIZE).max(blocks_min) * BLOCK_SIZE);
    let has_zeros = stored.chunks_exact(BLOCK_SIZE).any(|block| blocks::classify(block, None) == Stored::Absent);
    (!has_zeros).then_some(stored)
}

/// Fills `plain`; none unless `stored` expands to exactly that size.
pub(crate) fn expand(stored: &[u8], plain: &mut [u8]) -> Option<()> {
    let (prefix, rest) = stored.split_first_chunk::<PREFIX_SIZE>()?;
    let frame = rest.get(..u16::from_le_bytes(*prefix).into())?;
    let size = DECOMPRESSOR.with_borrow_mut(|decompressor| decompressor.decompress_to_buffer(frame, plain)).ok()?;
    (size == plain.len()).then_some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_stdx::Rng;

    fn with_random_blocks(count: usize) -> Vec<u8> {
        let mut plain = vec![b'a'; UNIT as usize * BLOCK_SIZE];
        Rng::new(1).fill(&mut plain[..count * BLOCK_SIZE]);
        plain
    }

    #[test]
    fn a_unit_is_compressed_only_if_that_saves_a_block() {
        for (random, expected) in [(0, Some(1)), (2, Some(3)), (6, Some(7)), (7, None), (8, None)] {
            let plain = with_random_blocks(random);
            let stored = compress(&plain);
            assert_eq!(stored.as_ref().map(|stored| stored.len() / BLOCK_SIZE), expected, "{random} random blocks");
            let mut expanded = vec![0; plain.len()];
            assert!(stored.is_none_or(|stored| expand(&stored, &mut expanded).is_some() && expanded == plain));
        }
        assert_eq!(compress(&[b'a'; BLOCK_SIZE]), None);
    }

    #[test]
    fn a_unit_that_expands_to_another_size_is_damage() {
        let stored = compress(&[b'a'; 4 * BLOCK_SIZE]).unwrap();
        let fits = |blocks: usize| expand(&stored, &mut vec![0; blocks * BLOCK_SIZE]).is_some();
        assert_eq!([3, 4, 5].map(fits), [false, true, false]);
    }
}
