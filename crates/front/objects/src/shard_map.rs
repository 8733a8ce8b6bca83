//! Which shard has a key. This is part of the stored format.
//!
//! Shard `r` has the keys whose hash leaves `r` when divided by the shard's modulus. That starts as the first number of
//! shards. A split doubles it, which adds the next bit of the quotient, and gives the other remainder to a new shard.
//! Shards split in the order of their numbers, so the numbers have no gaps (linear hashing, Litwin, VLDB 1980).

use cairn_stdx::checksum::crc64;
use serde::{Deserialize, Serialize};

fn hash(bucket: u64, key: &str) -> u64 {
    crc64(&[&bucket.to_be_bytes()[..], key.as_bytes()].concat()).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32
}

/// The keys of a shard that came from a split or has had one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "S3Share")]
pub struct Share {
    /// It has the keys whose hash, divided by this, leaves its number.
    pub modulus: u16,
    pub shard: u16,
}

impl Share {
    pub(crate) fn has(self, bucket: u64, key: &str) -> bool {
        hash(bucket, key) % u64::from(self.modulus) == u64::from(self.shard)
    }

    /// The shard that a split leaves this one with, or makes this one from.
    pub(crate) fn other_half(self) -> Self {
        Self { shard: (self.shard + self.modulus / 2) % self.modulus, ..self }
    }
}

/// The shards of a store that began with `first` and has `count` now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ShardMap {
    pub first: u16,
    pub count: u16,
}

impl ShardMap {
    /// The modulus of the shards that split next.
    fn low(self) -> u16 {
        self.first << (self.count / self.first).ilog2()
    }

    pub(crate) fn shard_of(self, bucket: u64, key: &str) -> u16 {
        let shard = (hash(bucket, key) % u64::from(2 * self.low())) as u16;
        if shard < self.count { shard } else { shard - self.low() }
    }

    /// None for a shard that is as the store began.
    pub(crate) fn share(self, shard: u16) -> Option<Share> {
        let low = self.low();
        let modulus = if (self.count - low..low).contains(&shard) { low } else { 2 * low };
        (modulus != self.first).then_some(Share { modulus, shard })
    }

    /// The shard that the next split makes.
    pub(crate) fn next(self) -> Share {
        Share { modulus: 2 * self.low(), shard: self.count }
    }

    /// [`Call::shard`](crate::protocol::Call::shard) for a request that depends on which keys the shard has.
    pub(crate) fn address(self, shard: u16) -> u16 {
        (self.share(shard).map_or(0, |share| share.modulus) << 8) | shard
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::SHARDS_MAX;

    #[test]
    fn a_split_moves_keys_only_from_one_shard_to_the_new_one() {
        let keys: Vec<String> = (0..300).map(|n| n.to_string()).collect();
        for first in [1, 3, 8, 127] {
            let start = ShardMap { first, count: first };
            assert!(keys.iter().all(|key| u64::from(start.shard_of(7, key)) == hash(7, key) % u64::from(first)));
            assert_eq!(start.address(first - 1), first - 1, "as earlier releases send it");
            for count in first..SHARDS_MAX {
                let old = ShardMap { first, count };
                let new = ShardMap { first, count: count + 1 };
                let child = old.next();
                let parent = old.next().other_half();
                assert_eq!([child, parent].map(|it| new.share(it.shard)), [Some(child), Some(parent)]);
                assert!(child.modulus <= 255, "it fits an address");
                for key in &keys {
                    let from = old.shard_of(7, key);
                    let to = new.shard_of(7, key);
                    assert_eq!(to, if child.has(7, key) { child.shard } else { from });
                    assert!(to == from || from == parent.shard);
                    assert!(new.share(to).is_none_or(|share| share.has(7, key)));
                }
            }
        }
    }
}
