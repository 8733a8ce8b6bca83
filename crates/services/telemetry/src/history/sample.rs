//! The values that history keeps for one thing at one time, and their averages.

use crate::{Item, Scope};
use cairn_stdx::checksum::crc64;

/// Values in a [`Sample`].
pub const COLUMNS: usize = 9;
/// Read and write IOPS, read and write bandwidth, read and write latency, queue depth, used bytes and capacity.
/// NaN stands for a value that is not known.
pub type Sample = [f32; COLUMNS];

const NAN: f32 = f32::NAN;
pub const UNKNOWN: Sample = [NAN; COLUMNS];
const IDLE: Sample = [0.0, 0.0, 0.0, 0.0, NAN, NAN, 0.0, NAN, NAN];

pub fn sample_of(item: &Item) -> Sample {
    let rates = &item.second;
    let rate = |value: Option<f64>| value.filter(|_| item.age_ms.is_some()).map_or(NAN, |value| value as f32);
    let bytes = |value: Option<u64>| value.map_or(NAN, |value| value as f32);
    [
        rate(Some(rates.read_iops)),
        rate(Some(rates.write_iops)),
        rate(Some(rates.read_bytes_per_s)),
        rate(Some(rates.write_bytes_per_s)),
        rate(rates.read_latency_us()),
        rate(rates.write_latency_us()),
        rate(Some(rates.queue_depth)),
        bytes(item.used_bytes),
        bytes(item.capacity_bytes),
    ]
}

/// Names a series: the scope in the top byte, and below it the checksum of the id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key(pub u64);

const VOLUME: u64 = 3;

impl Key {
    pub fn new(scope: Scope, id: &str) -> Self {
        let scope = match scope {
            Scope::Cluster => 0,
            Scope::Host => 1,
            Scope::Disk => 2,
            Scope::Volume => VOLUME,
            Scope::Client => 4,
            Scope::Mds => 5,
        };
        Self((scope << 56) | (crc64(id.as_bytes()) >> 8))
    }

    /// What it means that this series is missing from a recorded period. Idle volumes are not recorded.
    pub fn absent(self) -> Sample {
        if self.0 >> 56 == VOLUME { IDLE } else { UNKNOWN }
    }
}

/// The average of samples. Latencies are weighted by their operations.
#[derive(Clone, Debug, Default)]
pub struct Mean {
    sums: [f64; COLUMNS],
    weights: [f64; COLUMNS],
}

impl Mean {
    /// Adds a sample that stands for `seconds`.
    pub fn add(&mut self, sample: &Sample, seconds: u64) {
        for (column, value) in sample.iter().enumerate() {
            let operations = if let 4 | 5 = column { sample[column - 4] } else { 1.0 };
            if value.is_finite() && operations.is_finite() {
                let weight = f64::from(operations) * seconds as f64;
                self.sums[column] += f64::from(*value) * weight;
                self.weights[column] += weight;
            }
        }
    }

    pub fn get(&self) -> Sample {
        std::array::from_fn(|at| if self.weights[at] > 0.0 { (self.sums[at] / self.weights[at]) as f32 } else { NAN })
    }
}
