//! One cached chunk: its map entry, and what it needs before it can be used.

use cairn_types::{ChunkId, ChunkVersion, Duration, LayerId};
use std::rc::Rc;

/// A replica of a chunk, by slot of its server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SlotReplica {
    pub slot: u16,
    pub current: bool,
    pub since: ChunkVersion,
}

/// The map entry of an allocated chunk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Entry {
    pub chunk: ChunkId,
    pub layer: LayerId,
    pub version: ChunkVersion,
    pub minimum: usize,
    pub reps: Vec<SlotReplica>,
}

impl Entry {
    pub(crate) fn rep(&self, slot: u16) -> Option<&SlotReplica> {
        self.reps.iter().find(|rep| rep.slot == slot)
    }

    pub(crate) fn current(&self) -> impl Iterator<Item = u16> + '_ {
        self.reps.iter().filter(|rep| rep.current).map(|rep| rep.slot)
    }

    pub(crate) fn is_below_minimum(&self) -> bool {
        self.current().count() < self.minimum
    }
}

/// No current replica of a version has the chunk. It was either never created, or has moved and was deleted there. Only
/// a map lookup that starts after their answers can tell.
#[derive(Clone, Copy)]
pub(crate) struct Absent {
    pub version: ChunkVersion,
    /// The number of the last map lookup that started before the servers answered.
    pub after: u64,
    /// A later lookup returned the same version, so the chunk was never created and reads as zeros.
    pub is_confirmed: bool,
}

/// The cached state of one chunk index.
#[derive(Default)]
pub(crate) struct Chunk {
    /// `entry` is valid. `None` there then means a hole.
    pub known: bool,
    pub entry: Option<Rc<Entry>>,
    /// The entry is to be fetched (again).
    pub fetch: bool,
    pub fetching: bool,
    /// The entry is being refetched in the background, and stays in use meanwhile.
    pub refreshing: bool,
    /// The map has changed somewhere, so the entry is refreshed at its next use.
    pub may_be_stale: bool,
    /// A hole that is to be allocated.
    pub needs_allocation: bool,
    pub allocating: bool,
    /// It was trimmed or truncated during its allocation, so the answer may name a chunk that is gone.
    pub dropped: bool,
    /// Allocated by us and not created everywhere yet.
    pub create: bool,
    /// Replicas may be below the entry's version.
    pub raise: bool,
    pub unwritten: Unwritten,
    /// The metadata servers are being told that it is written.
    pub announcing: bool,
    /// A failed replica is being reported.
    pub failing: bool,
    /// Such reports that brought no newer entry.
    pub ineffective_reports: u8,
    /// The back-off after a map lookup that returned no newer entry.
    pub fetch_pause: Duration,
    /// A request to move a replica off a full server is in flight.
    pub is_relocating: bool,
    /// The unanswered create or raise requests of this round.
    pub calls: u32,
    /// Numbers the rounds of preparation, so that the answers of an earlier one are ignored.
    pub round: u32,
    /// The current replicas that lacked the chunk in this round of preparation.
    pub missing: Vec<u16>,
    /// All current replicas said that they have no such chunk.
    pub absent: Option<Absent>,
    /// The number of the last map lookup when it first appeared lost. Only a later lookup can confirm that.
    pub seems_lost_since: Option<u64>,
    /// The loss of this entry has been logged.
    pub loss_logged: bool,
    /// It is lost, and the metadata servers would not replace it for the writes that wait.
    pub is_refill_refused: bool,
    /// The number of its latest map lookup that was answered.
    pub last_lookup: u64,
    pub delayed: bool,
    /// It needs no further preparation.
    pub ready: bool,
    pub waiting: Vec<u64>,
    /// The number of parts that pin it, plus one while it is being reconciled.
    pub active: u32,
    /// The number of its unsettled writes.
    pub unsettled: u32,
    /// Acknowledged writes that are being sent again: reads wait for them.
    pub resending: u32,
    /// It was accessed since eviction last passed it.
    pub used: bool,
}

impl Chunk {
    pub(crate) fn is_in_use(&self) -> bool {
        let is_asked = self.fetching || self.allocating || self.announcing || self.calls > 0;
        self.active > 0 || self.unsettled > 0 || is_asked || !self.waiting.is_empty()
    }

    /// Describes what the chunk waits for.
    pub(crate) fn explain(&self) -> String {
        let flags = [
            (self.ready, "ready"),
            (!self.known, "unknown"),
            (self.fetch, "to be fetched"),
            (self.fetching, "being fetched"),
            (self.refreshing, "being refreshed"),
            (self.needs_allocation, "to be allocated"),
            (self.allocating, "being allocated"),
            (self.create, "to be created"),
            (self.raise, "to be raised"),
            (self.announcing, "a write being announced"),
            (self.failing, "a replica being reported as failed"),
            (self.seems_lost_since.is_some(), "lost unless the map says otherwise"),
            (self.calls > 0, "being prepared"),
            (self.delayed, "retried soon"),
        ];
        let words: Vec<&str> = flags.iter().filter(|(is, _)| *is).map(|(_, word)| *word).collect();
        let entry = self.entry.as_ref().map_or("a hole".to_owned(), |entry| {
            let reps: Vec<String> = entry
                .reps
                .iter()
                .map(|rep| {
                    format!("slot {}{} since {}", rep.slot, if rep.current { "" } else { " rebuilding" }, rep.since)
                })
                .collect();
            format!("{} {} min {} [{}]", entry.chunk, entry.version, entry.minimum, reps.join(", "))
        });
        let waiting = self.waiting.len();
        let active = self.active;
        let unsettled = self.unsettled;
        let resending = self.resending;
        format!(
            "{entry}: {}; {waiting} parts wait, {active} pins, {unsettled} unsettled, {resending} sent again",
            words.join(", ")
        )
    }
}

/// Whether a chunk has replicas outside its set that have missed no write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Unwritten {
    #[default]
    None,
    Some,
    /// It has some, and a write waits.
    Wanted,
}
