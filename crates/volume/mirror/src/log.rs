//! What a side keeps durably about its data: the dirty regions, and on the primary the state of the round.

use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Most regions in a stored map.
pub(crate) const REGIONS_MAX: u64 = 16_384;

/// Whether the primary needs its secondary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Standing {
    /// The secondary cannot take over, so the primary acknowledges writes without it.
    #[default]
    Alone,
    /// The secondary may have the round. Every write needs both sides.
    Mirrored,
    /// The link has failed. I/O waits until the round is revoked.
    Leaving,
}

/// The dirty-region log of one side.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Log {
    /// The last round that was begun in this generation.
    pub round: u64,
    /// The state of that round.
    pub standing: Standing,
    /// The witness that may promote the secondary of that round.
    pub witness: Option<String>,
    /// Where the sides may differ.
    pub dirty: DirtyMap,
}

impl Log {
    /// The last round that the primary has given up.
    pub fn revoked(&self) -> u64 {
        self.round.saturating_sub(u64::from(self.standing == Standing::Mirrored))
    }
}

/// A set of regions of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirtyMap {
    /// Size of a region in bytes.
    region_size: u64,
    /// Hexadecimal digits. Bit `n % 4` of digit `n / 4` stands for region `n`.
    bits: String,
}

impl DirtyMap {
    /// The whole of a volume of any size.
    pub fn everything() -> Self {
        Self { region_size: u64::MAX, bits: "1".to_owned() }
    }

    /// Regions are merged if there are too many.
    pub(crate) fn of(region_size: u64, regions: &[u64]) -> Self {
        let Some(last) = regions.iter().max() else { return Self::default() };
        let factor = (last / REGIONS_MAX + 1).next_power_of_two();
        let mut digits = vec![0u32; (last / factor / 4 + 1) as usize];
        regions.iter().map(|region| region / factor).for_each(|bit| digits[(bit / 4) as usize] |= 1 << (bit % 4));
        let bits = digits.into_iter().filter_map(|digit| char::from_digit(digit, 16)).collect();
        Self { region_size: region_size * factor, bits }
    }

    /// This map with the bytes from `start` to `size`, which a volume has gained.
    #[must_use]
    pub fn with_tail(&self, start: u64, size: u64) -> Self {
        let region_size = size.div_ceil(REGIONS_MAX).next_power_of_two();
        let ranges = self.ranges(size).chain(std::iter::once(start..size));
        Self::of(
            region_size,
            &Vec::from_iter(ranges.flat_map(|range| range.start / region_size..range.end.div_ceil(region_size))),
        )
    }

    /// True when no region is dirty.
    pub fn is_empty(&self) -> bool {
        self.bits.is_empty()
    }

    /// The dirty byte ranges below `size`. A damaged digit counts as dirty.
    pub fn ranges(&self, size: u64) -> impl Iterator<Item = Range<u64>> + '_ {
        let digits = self.bits.chars().map(|digit| digit.to_digit(16).unwrap_or(15));
        let set = (0u64..).zip(digits.flat_map(|digit| (0..4u32).map(move |bit| (digit >> bit) & 1 == 1)));
        let at = move |region: u64| region.saturating_mul(self.region_size).min(size);
        set.filter(|bit| bit.1).map(move |(region, _)| at(region)..at(region + 1)).filter(|range| !range.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_map_covers_its_regions_at_any_size() {
        let ranges = |map: &DirtyMap, size| map.ranges(size).map(|range| (range.start, range.end)).collect::<Vec<_>>();
        assert_eq!(ranges(&DirtyMap::of(10, &[0, 5]), 55), [(0, 10), (50, 55)]);
        assert_eq!(ranges(&DirtyMap::everything(), 55), [(0, 55)]);
        let merged = DirtyMap::of(10, &[1, REGIONS_MAX]);
        assert_eq!(ranges(&merged, u64::MAX), [(0, 20), (10 * REGIONS_MAX, 10 * REGIONS_MAX + 20)]);
        assert_eq!(ranges(&DirtyMap::of(2, &[1]).with_tail(7, 8), 8), [(2, 3), (3, 4), (7, 8)]);
        assert!(DirtyMap::of(10, &[]).is_empty() && merged.bits.len() as u64 <= REGIONS_MAX / 4);
    }
}
