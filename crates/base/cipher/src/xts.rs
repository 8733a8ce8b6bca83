//! AES-256-XTS (IEEE 1619) for data units of 4 KiB. The tweak is the number of the unit.

use aes::cipher::{Array, BlockCipherDecrypt, BlockCipherEncrypt, KeyInit};
use aes::{Aes256, Block};

/// Bytes in a data unit.
pub const UNIT_SIZE: usize = 4096;
const BLOCKS: usize = UNIT_SIZE / 16;

static ZEROS: [u8; UNIT_SIZE] = [0; UNIT_SIZE];

/// The cipher of one family of volumes.
///
/// A unit of zeros stays zeros in both directions, because the store does not distinguish zeros from holes.
pub struct Xts {
    data: Aes256,
    tweak: Aes256,
}

impl Xts {
    /// Takes the data key, followed by the tweak key.
    pub fn new(key: &[u8; 64]) -> Self {
        let half = |index: usize| Aes256::new(&Array::from(key.as_chunks::<32>().0[index]));
        Self { data: half(0), tweak: half(1) }
    }

    /// Encrypts whole units, numbered from `first`, into `output`, which is as long as `input`.
    pub fn encrypt(&self, first: u64, input: &[u8], output: &mut [u8]) {
        self.transform(first, input, output, |blocks| self.data.encrypt_blocks(blocks));
    }

    /// The inverse of [`Xts::encrypt`].
    pub fn decrypt(&self, first: u64, input: &[u8], output: &mut [u8]) {
        self.transform(first, input, output, |blocks| self.data.decrypt_blocks(blocks));
    }

    fn transform(&self, first: u64, input: &[u8], output: &mut [u8], cipher: impl Fn(&mut [Block])) {
        assert_eq!(input.len(), output.len());
        assert!(input.len().is_multiple_of(UNIT_SIZE), "{} bytes are not whole units", input.len());
        let units = input.as_chunks::<UNIT_SIZE>().0.iter().zip(output.as_chunks_mut::<UNIT_SIZE>().0);
        let mut tweaks = [[0; 16]; BLOCKS];
        for (number, (input, output)) in (first..).zip(units) {
            if input[..16] == ZEROS[..16] && *input == ZEROS {
                output.fill(0);
                continue;
            }
            self.fill_tweaks(number, &mut tweaks);
            let mask = tweaks.as_flattened();
            output.iter_mut().zip(input).zip(mask).for_each(|((output, input), mask)| *output = input ^ mask);
            cipher(Block::slice_as_chunks_mut(output).0);
            output.iter_mut().zip(mask).for_each(|(output, mask)| *output ^= mask);
        }
    }

    /// Each tweak is the one before it times x in GF(2^128), modulo x^128 + x^7 + x^2 + x + 1.
    fn fill_tweaks(&self, unit: u64, tweaks: &mut [[u8; 16]; BLOCKS]) {
        let mut first = Block::from(u128::from(unit).to_le_bytes());
        self.tweak.encrypt_block(&mut first);
        let mut tweak = u128::from_le_bytes(first.0);
        for slot in tweaks {
            *slot = tweak.to_le_bytes();
            tweak = (tweak << 1) ^ ((tweak.cast_signed() >> 127).cast_unsigned() & 0x87);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// The expected digest is that of OpenSSL's AES-256-XTS for the same key, data and unit numbers.
    #[test]
    fn the_ciphertext_is_standard_xts() {
        let cipher = Xts::new(&std::array::from_fn(|index| index as u8));
        let plain: Vec<u8> = (0..2 * UNIT_SIZE).map(|index| (index % 251) as u8).collect();
        let mut stored = vec![0; plain.len()];
        let mut read = vec![0; plain.len()];
        cipher.encrypt(0xffff_ffff, &plain, &mut stored);
        assert_eq!(
            hex(ring::digest::digest(&ring::digest::SHA256, &stored).as_ref()),
            "06f31c7c7f8bc8dcb4a745e7b5dc23725c6d9bf5773e40b5366134b2fb1a4329"
        );
        cipher.decrypt(0xffff_ffff, &stored, &mut read);
        assert_eq!(read, plain);
    }

    #[test]
    fn only_a_whole_unit_of_zeros_stays_zeros() {
        let cipher = Xts::new(&std::array::from_fn(|index| index as u8));
        let mut plain = vec![0; 2 * UNIT_SIZE];
        plain[2 * UNIT_SIZE - 1] = 1;
        let mut stored = vec![9; plain.len()];
        let mut read = vec![9; plain.len()];
        cipher.encrypt(7, &plain, &mut stored);
        assert_eq!(stored[..UNIT_SIZE], ZEROS);
        assert!(stored[UNIT_SIZE..].chunks(16).all(|block| block != [0; 16]));
        cipher.decrypt(7, &stored, &mut read);
        assert_eq!(read, plain);
    }
}
