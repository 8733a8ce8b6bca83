//! The scrub: verifies every copy in the background, slowly, and steps back while clients are busy.

use super::{BUSY_DEPTH, CsCore, Pending};
use cairn_env::DiskErrorKind;
use cairn_store::{REQUEST_BLOCKS_MAX, StoreError, StoreReply, StoreRequest};
use cairn_types::{ChunkId, Duration, Instant};
use cairn_wire::mds::CsFlags;
use cairn_wire::{Effects, Now};

/// Pause after a step that was due while clients were busy.
pub(super) const YIELD: Duration = Duration::from_millis(100);
/// A step is put off at most so often, then done whatever the load: a busy server is scrubbed too.
pub(super) const YIELDS_MAX: u32 = 20;
/// Pause when there is nothing to verify.
const IDLE: Duration = Duration::from_secs(60);
/// The default of `mds.wd.verify_chunks`. With it the period sets the rate, and this is the least. Any other value is
/// the rate itself.
pub const SCRUB_RATE_DEFAULT: u32 = 2;
/// Most chunks a minute.
const RATE_MAX: u64 = 10_000;
/// A pass is planned for this share of the period. The rest is for the steps that clients put off.
const PLANNED_PERCENT: u64 = 80;

/// Where the scrub stands.
#[derive(Debug, Default)]
pub(super) struct Scrub {
    next_at: Option<Instant>,
    /// The copy under the scrub and the next block of it.
    at: Option<(ChunkId, u32)>,
    /// Copies left in this round, in reverse.
    round: Vec<ChunkId>,
    running: bool,
    /// Damage that a client met is being looked for.
    searching: bool,
    yields: u32,
    /// Rounds completed since start.
    rounds: u64,
    round_began: Option<Instant>,
    /// Within this time all copies are to be verified.
    period: Option<Duration>,
}

impl Scrub {
    pub(super) fn begin(&mut self, now: Now) {
        self.next_at = Some(now.mono + IDLE);
    }

    /// Chunks a minute, on a server with `chunks` copies that was told `ordered`.
    fn rate(&self, ordered: u32, chunks: u64) -> u32 {
        let Some(period) = self.period.filter(|_| ordered == SCRUB_RATE_DEFAULT) else { return ordered };
        let minutes = (period.as_secs() / 60 * PLANNED_PERCENT / 100).max(1);
        chunks.div_ceil(minutes).clamp(ordered.into(), RATE_MAX) as u32
    }

    pub(super) fn wake_at(&self) -> Option<Instant> {
        self.next_at.filter(|_| !self.running)
    }
}

impl CsCore {
    /// Rounds of the scrub completed since start.
    pub fn scrub_rounds(&self) -> u64 {
        self.scrub.rounds
    }

    /// Sets the time within which all copies are to be verified.
    pub fn set_scrub_period(&mut self, period: Option<Duration>) {
        self.scrub.period = period;
    }

    /// The time within which all copies are to be verified.
    pub fn scrub_period(&self) -> Option<Duration> {
        self.scrub.period
    }

    /// How long the present round will have taken if it goes on at full rate; none while the scrub is off.
    pub fn scrub_pass(&self, now: Instant) -> Option<Duration> {
        let chunks = self.store.stats().chunks;
        let (spent, left) = match self.scrub.round_began {
            Some(began) => (now.saturating_since(began), chunks.min(self.scrub.round.len() as u64)),
            None => (Duration::ZERO, chunks),
        };
        Some(spent + Duration::from_secs((left * 60).checked_div(self.scrub_rate().into())?))
    }

    fn scrub_rate(&self) -> u32 {
        self.scrub.rate(self.config.scrub_chunks_per_minute, self.store.stats().chunks)
    }

    /// The cluster says how fast to verify.
    pub(super) fn set_scrub_rate(&mut self, now: Now, chunks_per_minute: u32) {
        let before = std::mem::replace(&mut self.config.scrub_chunks_per_minute, chunks_per_minute);
        if before == 0 && chunks_per_minute > 0 {
            self.scrub.begin(now);
        }
    }

    pub(super) fn scrub_turn(&mut self, now: Now) {
        if self.config.scrub_chunks_per_minute == 0 || self.failed.is_some() {
            self.scrub.next_at = None;
            return;
        }
        if self.scrub.running || self.scrub.next_at.is_none_or(|at| now.mono < at) {
            return;
        }
        if self.client_depth > BUSY_DEPTH && self.scrub.yields < YIELDS_MAX {
            self.scrub.yields += 1;
            self.scrub.next_at = Some(now.mono + YIELD);
            return;
        }
        self.scrub.yields = 0;
        let Some((chunk, from_block)) = self.scrub_position(now.mono) else {
            self.scrub.next_at = Some(now.mono + IDLE);
            return;
        };
        let block_count = self.store.chunk(chunk).map_or(1, |info| info.block_count);
        let steps = u64::from(block_count.div_ceil(REQUEST_BLOCKS_MAX)) * u64::from(self.scrub_rate());
        self.scrub.next_at = Some(now.mono + Duration::from_nanos(60_000_000_000 / steps.max(1)));
        self.scrub.running = true;
        let request = StoreRequest::Verify { chunk, from_block, limit: REQUEST_BLOCKS_MAX };
        self.submit(Pending::Verify { chunk }, request);
    }

    /// The next blocks to verify, on a copy that still exists.
    fn scrub_position(&mut self, now: Instant) -> Option<(ChunkId, u32)> {
        if let Some((chunk, block)) = self.scrub.at.filter(|(chunk, _)| self.store.chunk(*chunk).is_some()) {
            return Some((chunk, block));
        }
        self.scrub.at = None;
        // What is left of this round, then a new one.
        for _ in 0..2 {
            while let Some(chunk) = self.scrub.round.pop() {
                if self.store.chunk(chunk).is_some_and(|info| info.mapped_blocks > 0) {
                    self.scrub.at = Some((chunk, 0));
                    return self.scrub.at;
                }
            }
            self.scrub.round = self.store.chunks().map(|(chunk, _)| chunk).collect();
            self.scrub.round.shrink_to_fit();
            self.scrub.round.sort_unstable_by(|a, b| b.cmp(a));
            if self.scrub.rounds == 0 {
                // A round over a large disk may take longer than its server runs: it must not always begin at one end.
                let first = self.rng.below(self.scrub.round.len().max(1) as u64);
                self.scrub.round.rotate_left(first as usize);
            }
            self.scrub.rounds += 1;
            self.scrub.round_began = Some(now);
        }
        None
    }

    /// The disk could not read these blocks for a client and does not say which of them is bad: the store finds out and
    /// gives notice. One such range at a time; what is passed over the scrub finds later.
    pub(super) fn search(&mut self, chunk: ChunkId, from_block: u32, limit: u32) {
        if !std::mem::replace(&mut self.scrub.searching, true) {
            self.submit(Pending::Search, StoreRequest::Verify { chunk, from_block, limit });
        }
    }

    pub(super) fn on_searched(&mut self) {
        self.scrub.searching = false;
    }

    pub(super) fn on_verified(&mut self, chunk: ChunkId, result: Result<StoreReply, StoreError>, out: &mut Effects) {
        self.scrub.running = false;
        match result {
            Ok(StoreReply::Verified { bad, next }) => {
                self.scrub.at = next.map(|next| (chunk, next));
                if let Some(first) = bad.first() {
                    self.counters.flags = self.counters.flags.with(CsFlags::DAMAGED);
                    self.note_damaged(chunk, *first, out);
                }
            }
            Ok(other) => panic!("the store answers a verification with {other:?}"),
            Err(StoreError::Io(error)) => {
                out.log.push(format!("the scrub cannot read {chunk}: {error}"));
                // A part of its index. A disk that does not answer in time has lost nothing.
                if error.kind == DiskErrorKind::Io {
                    self.note_damaged(chunk, self.scrub.at.map_or(0, |at| at.1), out);
                }
                self.scrub.at = None;
            }
            Err(_) => self.scrub.at = None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_period_sets_the_rate_unless_an_operator_has() {
        let scrub = Scrub { period: Some(Duration::from_secs(30 * 86_400)), ..Scrub::default() };
        let full_disk = 20_000_000_000_000 / (64 << 20);
        let days = |rate: u32| full_disk / u64::from(rate) / (24 * 60);
        assert_eq!(days(scrub.rate(SCRUB_RATE_DEFAULT, full_disk)), 22);
        assert_eq!(scrub.rate(SCRUB_RATE_DEFAULT, 100), SCRUB_RATE_DEFAULT);
        assert_eq!([0, 1, 600].map(|ordered| scrub.rate(ordered, full_disk)), [0, 1, 600]);
        assert_eq!(Scrub::default().rate(SCRUB_RATE_DEFAULT, full_disk), SCRUB_RATE_DEFAULT);
    }
}
