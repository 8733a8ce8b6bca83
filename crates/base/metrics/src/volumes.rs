//! The meters of a client: one for all its operations, and one for each volume that is in use.

use crate::counters::{Counter, Kind};
use crate::meter::{Figures, Meter};
use crate::report::VOLUMES_MAX;
use cairn_env::block::BlockOp;
use cairn_stdx::FixedMap;
use cairn_types::{BLOCK_SIZE_U64, Duration, Instant, VolumeId};

/// An idle volume is reported for this long, so that a scraper sees the final values of its counters.
const LINGER: Duration = Duration::from_secs(120);

/// An operation in progress.
#[derive(Clone, Copy, Debug)]
pub struct Operation {
    volume: Option<VolumeId>,
    kind: Kind,
    bytes: u64,
    began: Instant,
}

#[derive(Debug)]
struct VolumeMeter {
    meter: Meter,
    active: Instant,
}

/// See the module. A volume that has been idle for two minutes takes no memory and is not reported.
#[derive(Debug)]
pub struct ClientMeters {
    all: Meter,
    volumes: FixedMap<VolumeId, VolumeMeter>,
    sampled: Instant,
}

impl ClientMeters {
    /// Meters whose first period begins at `start`.
    pub fn new(start: Instant) -> Self {
        Self { all: Meter::new(start), volumes: FixedMap::default(), sampled: start }
    }

    /// The meter of all operations.
    pub fn all_mut(&mut self) -> &mut Meter {
        &mut self.all
    }

    /// An operation begins. Without a volume it counts only for the client. Queries for extents are not counted.
    pub fn begin(&mut self, now: Instant, volume: Option<VolumeId>, op: &BlockOp) -> Option<Operation> {
        let (kind, offset, bytes) = match op {
            BlockOp::Read { offset, len } => (Kind::Read, *offset, u64::from(*len)),
            BlockOp::Write { offset, data, .. } | BlockOp::CompareAndWrite { offset, data, .. } => {
                (Kind::Write, *offset, data.len() as u64)
            }
            BlockOp::Flush => (Kind::Flush, 0, 0),
            BlockOp::Discard { offset, len }
            | BlockOp::WriteZeroes { offset, len, .. }
            | BlockOp::ZeroRest { offset, len } => (Kind::Discard, *offset, *len),
            BlockOp::Extents { .. } => return None,
        };
        let unaligned = u64::from(kind == Kind::Write && !(offset | bytes).is_multiple_of(BLOCK_SIZE_U64));
        let begin = |meter: &mut Meter| {
            meter.begin(now);
            meter.counters_mut().add(Counter::UnalignedWrites, unaligned);
        };
        begin(&mut self.all);
        if let Some(volume) = volume {
            let new = || VolumeMeter { meter: Meter::new(self.sampled), active: now };
            begin(&mut self.volumes.entry(volume).or_insert_with(new).meter);
        }
        Some(Operation { volume, kind, bytes, began: now })
    }

    pub fn end(&mut self, now: Instant, Operation { volume, kind, bytes, began }: Operation, succeeded: bool) {
        let bytes = succeeded.then_some(bytes);
        self.all.end(now, began, kind, bytes);
        if let Some(volume) = volume.and_then(|volume| self.volumes.get_mut(&volume)) {
            volume.meter.end(now, began, kind, bytes);
        }
    }

    /// Ends a period for the volumes, and returns the [`VOLUMES_MAX`] busiest of them, the busiest first.
    pub fn sample_volumes(&mut self, now: Instant) -> Vec<(VolumeId, Figures)> {
        self.sampled = now;
        self.volumes.retain(|_, volume| {
            if !volume.meter.is_idle() {
                volume.active = now;
            }
            now.saturating_since(volume.active) < LINGER
        });
        let mut figures: Vec<_> = self.volumes.iter_mut().map(|(id, volume)| (*id, volume.meter.sample(now))).collect();
        figures.sort_by_cached_key(|(id, Figures { window, .. })| {
            (std::cmp::Reverse(window.counters[Counter::Reads] + window.counters[Counter::Writes]), *id)
        });
        figures.truncate(VOLUMES_MAX);
        figures
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_is_reported_while_it_is_in_use_and_then_forgotten() {
        let second = |count: u64| Instant(count * 1_000_000_000);
        let mut meters = ClientMeters::new(second(0));
        let read = BlockOp::Read { offset: 0, len: 512 };
        for volume in [None, Some(VolumeId(1)), Some(VolumeId(2)), Some(VolumeId(2))] {
            let operation = meters.begin(second(0), volume, &read).unwrap();
            meters.end(second(0), operation, true);
        }
        meters.begin(second(0), Some(VolumeId(3)), &read).unwrap();
        let bytes = |(id, figures): &(VolumeId, Figures)| (id.0, figures.total.counters[Counter::ReadBytes]);
        assert_eq!(
            meters.sample_volumes(second(1)).iter().map(bytes).collect::<Vec<_>>(),
            [(2, 1024), (1, 512), (3, 0)]
        );
        assert_eq!(meters.all_mut().sample(second(1)).total.counters[Counter::Reads], 4);
        let last = (2..200).map(|at| meters.sample_volumes(second(at))).last().unwrap();
        assert_eq!(last.iter().map(bytes).collect::<Vec<_>>(), [(3, 0)], "only the one whose read hangs");
    }
}
