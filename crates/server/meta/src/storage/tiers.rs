//! The tiers of a policy. Layout: `docs/formats/metadata.md`.

use serde::{Deserialize, Serialize};

const TIER_MASK: u8 = 0b11;
const FAST_TIER_SHIFT: u8 = 2;
const FAST_COUNT_SHIFT: u8 = 4;

/// The tier of the replicas, and for a hybrid volume that of its fast ones. They share one byte, because the record of
/// an inode is frozen. Below level 6 it holds only the base tier.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Tiers(u8);

/// So many replicas of each chunk belong on a higher tier than the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FastReplicas {
    pub tier: u8,
    pub count: u8,
}

impl Tiers {
    pub fn only(tier: u8) -> Self {
        Self(tier.min(TIER_MASK))
    }

    pub fn base(self) -> u8 {
        self.0 & TIER_MASK
    }

    pub fn fast(self) -> Option<FastReplicas> {
        let count = self.0 >> FAST_COUNT_SHIFT;
        (count > 0).then_some(FastReplicas { tier: (self.0 >> FAST_TIER_SHIFT) & TIER_MASK, count })
    }

    /// The tier whose replicas serve the reads.
    pub fn fastest(self) -> u8 {
        self.fast().map_or(self.base(), |fast| fast.tier)
    }

    pub fn set_base(&mut self, tier: u8) {
        assert!(tier <= TIER_MASK, "tier {tier}");
        self.0 = (self.0 & !TIER_MASK) | tier;
    }

    pub fn set_fast(&mut self, fast: Option<FastReplicas>) {
        let bits = fast.map_or(0, |fast| (fast.tier << FAST_TIER_SHIFT) | (fast.count << FAST_COUNT_SHIFT));
        self.0 = self.base() | bits;
        assert_eq!(self.fast(), fast, "the fast replicas do not fit their bits");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_bytes_are_read() {
        let read = |byte: u8| postcard::from_bytes::<Tiers>(&[byte]).unwrap();
        assert_eq!((read(3).base(), read(3).fast()), (3, None));
        assert_eq!((read(0x2d).base(), read(0x2d).fast()), (1, Some(FastReplicas { tier: 3, count: 2 })));
    }
}
