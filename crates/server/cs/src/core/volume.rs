//! What the server keeps in memory of a volume with traffic.

use super::completeness::Completeness;
use super::control::Control;
use super::data::DataCall;
use super::rebuild::RepairWrite;
use crate::marks::Marks;
use cairn_store::Store;
use cairn_types::{ChunkId, ChunkVersion, Duration, Epoch, Instant, Sequence, VolumeId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// An entry in a volume's queue.
#[derive(Debug)]
pub(super) enum Waiting {
    /// A write or unmap of a client, already admitted.
    Data(DataCall),
    /// A resent or reordered write that conflicts with one in flight. It waits until the store has answered all writes.
    Late(DataCall),
    /// Blocks a rebuild copied.
    Repair(RepairWrite),
    Control(Control),
}

/// Detects a holder that flushes after each write, as databases do with their logs. The device flush then starts when
/// the write is answered, which saves the holder a round trip.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct FlushPredictor {
    /// Writes answered since the last flush was asked for.
    writes: u32,
    /// Consecutive flushes that followed exactly one write.
    rounds: u32,
}

impl FlushPredictor {
    /// Rounds before flushes are predicted. A wrong prediction costs one flush and resets the count.
    const ROUNDS_MIN: u32 = 4;

    /// A write is answered; true when a flush is to be expected.
    pub(super) fn written(&mut self) -> bool {
        self.writes += 1;
        self.writes == 1 && self.rounds >= Self::ROUNDS_MIN
    }

    pub(super) fn flushed(&mut self) {
        self.rounds = if self.writes == 1 { self.rounds.saturating_add(1) } else { 0 };
        self.writes = 0;
    }
}

#[derive(Debug)]
pub(super) struct Volume {
    /// The highest epoch known durably; zero when none was ever fenced here.
    pub fenced: Epoch,
    /// The highest requested epoch. Lower ones are refused even before the fence is durable.
    pub floor: Epoch,
    /// Writes at the store.
    pub writes: u32,
    /// Control operations at the store.
    pub controls: u32,
    /// Versions that control operations in flight give to chunks.
    pub raising: BTreeMap<ChunkId, ChunkVersion>,
    /// Tags that control operations in flight are setting.
    pub tagging: BTreeMap<ChunkId, Vec<u8>>,
    /// First in, first out; bounded by the windows of the links.
    pub waiting: VecDeque<Waiting>,
    /// Durable marks of `fenced`.
    pub marks: Marks,
    /// The settled mark of epoch `fenced`, from the holder.
    pub settled: Sequence,
    /// The last settled mark that was passed to the store.
    pub settle_sent: Sequence,
    /// Its settled mark waits for the timer of `Volumes`.
    pub settle_queued: bool,
    /// The unsettled writes of ended epochs have been recorded in the tags of their replicas.
    pub is_in_doubt_recorded: bool,
    /// Replicas with such writes that the current holder has not written to yet.
    pub chunks_in_doubt: BTreeSet<ChunkId>,
    pub flush_predictor: FlushPredictor,
    pub completeness: Completeness,
    /// When the volume was last used.
    pub touched: Instant,
}

impl Volume {
    /// The state as the store knows it.
    pub(super) fn load(store: &Store, id: VolumeId, now: Instant) -> Self {
        let fenced = store.fence(id).unwrap_or(Epoch(0));
        let (settled_epoch, settled) = store.settled(id);
        let settled = if settled_epoch == fenced { settled } else { Sequence(0) };
        Self {
            fenced,
            floor: fenced,
            writes: 0,
            controls: 0,
            raising: BTreeMap::new(),
            tagging: BTreeMap::new(),
            waiting: VecDeque::new(),
            marks: marks_of(store, id, fenced),
            settled,
            settle_sent: settled,
            settle_queued: false,
            is_in_doubt_recorded: false,
            chunks_in_doubt: BTreeSet::new(),
            flush_predictor: FlushPredictor::default(),
            completeness: Completeness::default(),
            touched: now,
        }
    }

    /// True while writes must queue.
    pub(super) fn is_blocked(&self) -> bool {
        self.controls > 0 || !self.waiting.is_empty()
    }

    /// True if the state can be evicted and reloaded without any effect.
    pub(super) fn is_idle(&self, now: Instant, after: Duration, durable_lsn: u64) -> bool {
        self.writes == 0
            && !self.is_blocked()
            && !self.settle_queued
            && self.marks_clean(durable_lsn)
            && now.saturating_since(self.touched) >= after
    }

    fn marks_clean(&self, durable_lsn: u64) -> bool {
        self.marks.all_durable(durable_lsn)
    }
}

/// Marks of an epoch as the tail in the store tells them. It can hold writes of an epoch that is only being fenced now:
/// a rebuild copied them.
pub(super) fn marks_of(store: &Store, id: VolumeId, epoch: Epoch) -> Marks {
    let seen = store.tail(id).filter(|entry| entry.epoch == epoch).map(|entry| entry.sequence).max();
    Marks::new(seen.unwrap_or(Sequence(0)))
}

#[cfg(test)]
mod tests {
    use super::FlushPredictor;

    #[test]
    fn a_habit_takes_four_rounds_and_the_first_exception_ends_it() {
        let mut flush_predictor = FlushPredictor::default();
        for _ in 0..4 {
            assert!(!flush_predictor.written(), "too early to tell");
            flush_predictor.flushed();
        }
        assert!(flush_predictor.written());
        assert!(!flush_predictor.written(), "a second write: the guess was wrong");
        flush_predictor.flushed();
        assert!(!flush_predictor.written());
    }
}
