//! The role of one side, and the secondary's watch over its primary.

use crate::{Report, SILENCE, Stance, Token, Verdict};
use cairn_types::Instant;
use serde::{Deserialize, Serialize};

/// What a side keeps durably about its role. Every change is a compare-and-set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Side {
    /// Rises with each change of the primary. The home side is the primary of the odd ones.
    pub generation: u64,
    /// True on the side on which the mirror was created.
    pub is_home: bool,
    /// Of a secondary: the newest holder of the primary volume that has connected.
    pub term: u64,
    /// Of a secondary: the round in which it has every acknowledged write.
    pub round: Option<u64>,
    /// The witness that may promote it in that round.
    pub witness: Option<String>,
}

impl Side {
    /// A side in a generation. A side that learns of a later generation than its own adopts it.
    pub fn new(generation: u64, is_home: bool) -> Self {
        Self { generation, is_home, term: 0, round: None, witness: None }
    }

    /// True when this side is the primary of its generation.
    pub fn is_primary(&self) -> bool {
        (self.generation % 2 == 1) == self.is_home
    }

    /// The secondary after it has accepted a new link, which revokes its round. None if it refuses the link.
    pub fn linked(&self, generation: u64, term: u64) -> Option<Self> {
        let is_current = generation == self.generation && term >= self.term && !self.is_primary();
        is_current.then(|| Self { term, ..Self::new(generation, self.is_home) })
    }
}

/// What a secondary does after a verdict of the witness.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Nothing.
    Wait,
    /// Write the [`Side`] again before the next report, or drop the watch. That keeps an earlier process from acting on
    /// a promotion which the witness has forgotten.
    Fence,
    /// End the link and flush. Then store the next generation, if the side is still as it was reported.
    Promote,
    /// Adopt a later generation.
    Adopt(u64),
}

/// Decides when a secondary asks to take over. It has one report outstanding at a time.
#[derive(Debug)]
pub struct Watch {
    heard: Instant,
    token: Option<Token>,
    is_claiming: bool,
    is_promoting: bool,
}

impl Watch {
    /// An earlier process may have granted a lease just before `now`.
    pub fn new(now: Instant) -> Self {
        Self { heard: now, token: None, is_claiming: false, is_promoting: false }
    }

    /// Notes a heartbeat or a new link. It may be answered only if this returns true.
    #[must_use]
    pub fn heard(&mut self, now: Instant) -> bool {
        (self.heard, self.is_claiming) = (now, false);
        !self.is_promoting
    }

    /// True when every lease of the primary has expired.
    pub fn is_silent(&self, now: Instant) -> bool {
        now.saturating_since(self.heard) >= SILENCE
    }

    /// The next report to `witness`. Read `side` after the last verdict.
    pub fn report(&mut self, now: Instant, side: &Side, witness: Option<&str>) -> Report {
        let round = side.round.filter(|_| witness.is_some() && side.witness.as_deref() == witness);
        self.is_claiming = round.is_some() && self.is_silent(now);
        let stance = Stance::Secondary { round, is_claiming: self.is_claiming };
        Report { generation: side.generation, token: self.token, stance }
    }

    /// Takes the verdict on the last report.
    pub fn judged(&mut self, side: &Side, verdict: &Verdict) -> Step {
        if verdict.generation > side.generation {
            return Step::Adopt(verdict.generation);
        }
        if verdict.is_granted && self.is_claiming {
            self.is_promoting = true;
            return Step::Promote;
        }
        if self.token.replace(verdict.token) == Some(verdict.token) { Step::Wait } else { Step::Fence }
    }
}
