//! A segment: the samples of all series for one minute, hour or day. It is the unit that is stored.

use super::sample::{COLUMNS, Key, Mean, Sample};
use cairn_stdx::checksum::crc32c;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Series in one segment; further ones are left out.
pub const SERIES_MAX: usize = 10_000;

/// A resolution of the history. One sample of a tier is the average of one segment of the tier before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tier {
    Seconds,
    Minutes,
    Hours,
}

impl Tier {
    pub const ALL: [Self; 3] = [Self::Seconds, Self::Minutes, Self::Hours];

    /// Seconds of one sample.
    pub fn step(self) -> u64 {
        [1, 60, 3600][self as usize]
    }

    /// Samples in one segment.
    pub fn samples(self) -> u64 {
        [60, 60, 24][self as usize]
    }

    /// Seconds of one segment. Segment `n` begins at the Unix time `n * span`.
    pub fn span(self) -> u64 {
        self.step() * self.samples()
    }

    pub fn coarser(self) -> Option<Self> {
        Self::ALL.get(self as usize + 1).copied()
    }
}

/// The positions of the bits that are set.
pub fn slots(present: u64) -> impl Iterator<Item = usize> {
    (0..64).filter(move |slot| (present >> slot) & 1 == 1)
}

/// The samples of one thing, by column. A column with one value has that value throughout.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Series([Vec<f32>; COLUMNS]);

impl Series {
    pub(super) fn constant(sample: &Sample) -> Self {
        Self(sample.map(|value| vec![value]))
    }

    pub(super) fn get(&self, slot: usize) -> Sample {
        self.0.each_ref().map(|column| *column.get(if column.len() == 1 { 0 } else { slot }).unwrap_or(&f32::NAN))
    }

    fn set(&mut self, tier: Tier, slot: usize, sample: &Sample, is_first: bool) {
        for (column, value) in self.0.iter_mut().zip(sample) {
            if is_first {
                *column = vec![*value];
            } else if column.len() != 1 || column[0].to_bits() != value.to_bits() {
                let fill = if column.len() == 1 { column[0] } else { f32::NAN };
                column.resize(tier.samples() as usize, fill);
                column[slot] = *value;
            }
        }
    }

    pub(super) fn mean(&self, present: u64) -> Sample {
        let mut mean = Mean::default();
        slots(present).for_each(|slot| mean.add(&self.get(slot), 1));
        mean.get()
    }

    /// None unless `bytes` are what the directory says.
    pub(super) fn decode(bytes: &[u8], checksum: u32) -> Option<Self> {
        (crc32c(bytes) == checksum).then(|| postcard::from_bytes(bytes).ok())?
    }
}

/// Key, length and checksum of each series of a stored segment, in the order in which they follow it.
pub type Directory = Vec<(u64, u32, u32)>;

#[derive(Clone, Debug)]
pub struct Segment {
    pub tier: Tier,
    pub number: u64,
    /// One bit for each sample that was recorded.
    pub present: u64,
    pub series: BTreeMap<Key, Series>,
}

impl Segment {
    pub fn new(tier: Tier, number: u64) -> Self {
        Self { tier, number, present: 0, series: BTreeMap::new() }
    }

    /// Records the samples of one slot, unless it has some already. Series that `samples` lacks are absent there.
    pub fn record(&mut self, slot: usize, samples: &BTreeMap<Key, Sample>) {
        if (self.present >> slot) & 1 == 1 {
            return;
        }
        for key in samples.keys() {
            if self.series.len() < SERIES_MAX {
                self.series.entry(*key).or_insert_with(|| Series::constant(&key.absent()));
            }
        }
        for (key, series) in &mut self.series {
            series.set(self.tier, slot, samples.get(key).unwrap_or(&key.absent()), self.present == 0);
        }
        self.present |= 1 << slot;
    }

    /// Takes the slots that only `other` has.
    pub fn fill_from(&mut self, other: &Self) {
        for slot in slots(other.present & !self.present).filter(|slot| (*slot as u64) < other.tier.samples()) {
            self.record(slot, &other.series.iter().map(|(key, series)| (*key, series.get(slot))).collect());
        }
    }

    /// The average of each series.
    pub fn means(&self) -> BTreeMap<Key, Sample> {
        self.series.iter().map(|(key, series)| (*key, series.mean(self.present))).collect()
    }

    /// The stored form, and the length of the directory at its start.
    pub fn encode(&self) -> (Vec<u8>, usize) {
        let mut directory = Directory::new();
        let mut bodies = Vec::new();
        for (key, series) in &self.series {
            let start = bodies.len();
            postcard::to_extend(series, &mut bodies).expect("a series is serializable");
            directory.push((key.0, (bodies.len() - start) as u32, crc32c(&bodies[start..])));
        }
        let mut bytes = postcard::to_vec(&directory).expect("a directory is serializable");
        let directory_len = bytes.len();
        bytes.append(&mut bodies);
        (bytes, directory_len)
    }

    /// Adds the series in `bodies`. Damaged ones are left out.
    pub fn decode_series(&mut self, directory: &Directory, mut bodies: &[u8]) {
        for (key, len, checksum) in directory {
            let Some((body, rest)) = bodies.split_at_checked(*len as usize) else { return };
            self.series.extend(Series::decode(body, *checksum).map(|series| (Key(*key), series)));
            bodies = rest;
        }
    }
}
