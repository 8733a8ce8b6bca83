//! Detects a steady stream of proposals at a leader.
//!
//! In a stream, the next append carries the commit index, so it is not announced by itself. The last one goes with the
//! next heartbeat. To Raft, that is a lost message.

/// This many batches of proposals within one tick make a stream.
const STREAM_MIN: u32 = 8;

/// Batches in this tick and in the last.
#[derive(Default)]
pub(crate) struct Streams {
    now: u32,
    before: u32,
}

impl Streams {
    /// Counts a batch; true when it is part of a stream.
    pub fn count(&mut self) -> bool {
        self.now = self.now.saturating_add(1);
        self.now.max(self.before) >= STREAM_MIN
    }

    pub fn tick(&mut self) {
        self.before = std::mem::take(&mut self.now);
    }
}
