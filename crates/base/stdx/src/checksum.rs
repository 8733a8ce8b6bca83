//! Checksums: CRC-64/NVME for data blocks and structures, CRC-32C for frame headers.
//!
//! Cost: about 0.08 µs per 4 KiB on a machine with VPCLMULQDQ.

use crc_fast::{CrcAlgorithm, Digest};

/// CRC-64/NVME of `bytes`. The checksum of a 4 KiB block travels with it from the client to the disk and back.
pub fn crc64(bytes: &[u8]) -> u64 {
    crc_fast::crc64_nvme(bytes)
}

/// CRC-32C (Castagnoli, as in RFC 3720 appendix B.4) of `bytes`.
pub fn crc32c(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

/// [`crc32c`] of the concatenation of `pieces`.
pub fn crc32c_of_pieces(pieces: &mut dyn Iterator<Item = &[u8]>) -> u32 {
    let mut digest = Digest::new(CrcAlgorithm::Crc32Iscsi);
    for piece in pieces {
        digest.update(piece);
    }
    digest.finalize() as u32
}

#[cfg(test)]
mod tests {
    #[test]
    fn known_answers() {
        assert_eq!(super::crc64(b"123456789"), 0xae8b_1486_0a79_9888);
        assert_eq!(super::crc32c(b"123456789"), 0xe306_9283);
        assert_eq!(super::crc32c_of_pieces(&mut b"123456789".chunks(4)), 0xe306_9283);
    }
}
