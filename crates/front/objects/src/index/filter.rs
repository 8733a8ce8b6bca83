//! A Bloom filter of the object keys that have versions. With it, the PUT of a new key reads no page of the index.
//!
//! It is only in memory. It learns the stored keys in their order, a few with each commit, and knows nothing of the
//! keys beyond that point.

use crate::keys;
use cairn_stdx::checksum::crc64;

/// 4 MiB. With a million keys it is wrong for 0.06 % of the others, and with four million for 2.7 %.
const BITS: u64 = 1 << 25;
/// Stored keys after which it learns no more.
const LEARNED_MAX: u64 = 1 << 22;
/// New versions after which it starts again, to forget the keys that were deleted.
const ADDED_MAX: u64 = 1 << 21;
/// The sequence number at the end of the index key of a version.
const SUFFIX: usize = size_of::<u64>();

pub struct Filter {
    words: Vec<u64>,
    /// It has every object key up to this index key.
    known: Vec<u8>,
    learned: u64,
    added: u64,
}

impl Default for Filter {
    fn default() -> Self {
        Self { words: vec![0; BITS as usize / 64], known: vec![keys::VERSIONS], learned: 0, added: 0 }
    }
}

fn bits(name: &[u8]) -> [(usize, u64); 3] {
    let hash = crc64(name);
    [0x9e37_79b9_7f4a_7c15, 0xbf58_476d_1ce4_e5b9, 0x94d0_49bb_1331_11eb_u64].map(|factor| {
        let bit = hash.wrapping_mul(factor) >> (64 - BITS.ilog2());
        ((bit / 64) as usize, 1 << (bit % 64))
    })
}

impl Filter {
    /// False only if no version starts with this [`keys::name`].
    pub fn may_have(&self, name: &[u8]) -> bool {
        *name > *self.known || bits(name).iter().all(|(word, mask)| self.words[*word] & mask != 0)
    }

    fn set(&mut self, version: &[u8]) {
        bits(&version[..version.len().saturating_sub(SUFFIX)])
            .iter()
            .for_each(|(word, mask)| self.words[*word] |= mask);
    }

    /// A version was written.
    pub fn add(&mut self, version: &[u8]) {
        self.added += 1;
        self.set(version);
    }

    /// The index key from which it wants to learn more, if it does.
    pub fn wanted(&mut self) -> Option<Vec<u8>> {
        if self.added >= ADDED_MAX {
            *self = Self::default();
        }
        (self.known[0] == keys::VERSIONS && self.learned < LEARNED_MAX).then(|| [&self.known[..], &[0]].concat())
    }

    pub fn stop_learning(&mut self) {
        self.learned = LEARNED_MAX;
    }

    /// Takes the next stored versions; none at the end.
    pub fn learn(&mut self, mut versions: Vec<Vec<u8>>) {
        self.learned += versions.len() as u64;
        versions.iter().for_each(|version| self.set(version));
        self.known = versions.pop().unwrap_or(vec![keys::VERSIONS + 1]);
    }
}
