//! The checksums of the blocks of a read or write. Workers share those of a large one, with the same result.

use cairn_env::{Buf, Checksums};
use cairn_env_real::workers::Workers;
use cairn_stdx::checksum::crc64;
use cairn_types::BLOCK_SIZE;
use std::sync::atomic::{AtomicBool, Ordering};

/// Blocks per work item. Checksumming fewer takes less time than waking a worker.
const PIECE_BLOCKS: usize = 64;

/// One checksum for each block of `data`, whose buffers are whole blocks.
pub(crate) fn compute(workers: Workers, data: &[Buf]) -> Checksums {
    let mut checksums = Checksums::with_capacity(data.iter().map(|buf| buf.len() / BLOCK_SIZE).sum());
    for buf in data {
        let blocks = buf.as_chunks::<BLOCK_SIZE>().0;
        let start = checksums.len();
        checksums.resize(start + blocks.len(), 0);
        let pieces = blocks.chunks(PIECE_BLOCKS).zip(checksums[start..].chunks_mut(PIECE_BLOCKS));
        workers.for_each(pieces, |(blocks, sums)| {
            sums.iter_mut().zip(blocks).for_each(|(sum, block)| *sum = crc64(block));
        });
    }
    checksums
}

/// True if `data` is one block for each of `checksums`, and each block has its checksum.
pub(crate) fn verify(workers: Workers, data: &[u8], checksums: &[u64]) -> bool {
    if data.len() != checksums.len() * BLOCK_SIZE {
        return false;
    }
    let is_intact = AtomicBool::new(true);
    workers.for_each(data.chunks(PIECE_BLOCKS * BLOCK_SIZE).zip(checksums.chunks(PIECE_BLOCKS)), |(piece, sums)| {
        if !piece.chunks(BLOCK_SIZE).zip(sums).all(|(block, sum)| crc64(block) == *sum) {
            is_intact.store(false, Ordering::Relaxed);
        }
    });
    is_intact.into_inner()
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_stdx::Rng;

    fn random(blocks: usize) -> Vec<u8> {
        let mut bytes = vec![0; blocks * BLOCK_SIZE];
        Rng::new(1).fill(&mut bytes);
        bytes
    }

    /// On a busy machine a caller may do all pieces of many jobs itself.
    fn until_workers_have_helped(mut check: impl FnMut(Workers)) {
        let workers = Workers::new(3);
        check(Workers::default());
        while workers.pieces_done() < 4 {
            check(workers);
        }
    }

    #[test]
    fn workers_compute_the_same_checksums_in_the_same_order() {
        let bytes = random(3 + 200 + 65);
        let expected: Vec<u64> = bytes.chunks(BLOCK_SIZE).map(crc64).collect();
        let whole = Buf::copy_from(&bytes);
        let data = [(0, 3), (3, 200), (203, 65)].map(|(at, count)| whole.slice(at * BLOCK_SIZE, count * BLOCK_SIZE));
        until_workers_have_helped(|workers| assert_eq!(compute(workers, &data)[..], expected));
    }

    #[test]
    fn a_damaged_block_is_found_whichever_thread_checks_it() {
        let mut bytes = random(250);
        let checksums: Vec<u64> = bytes.chunks(BLOCK_SIZE).map(crc64).collect();
        until_workers_have_helped(|workers| {
            assert!(verify(workers, &bytes, &checksums));
            assert!(!verify(workers, &bytes, &checksums[..249]) && !verify(workers, &bytes[BLOCK_SIZE..], &checksums));
            for block in [0, 63, 64, 130, 249] {
                bytes[block * BLOCK_SIZE + 9] ^= 1;
                assert!(!verify(workers, &bytes, &checksums), "block {block}");
                bytes[block * BLOCK_SIZE + 9] ^= 1;
            }
        });
    }
}
