//! Release levels: which releases work together, and what a cluster may use. Why: `docs/design/upgrades.md`.

use serde::{Deserialize, Serialize};
use std::fmt;

/// The level of a release, or of a cluster. It rises by one when a release writes or says something that the one before
/// cannot read.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Level(pub u32);

impl Level {
    /// The highest level that this build supports.
    pub const CURRENT: Self = Self(8);
    /// The level of release 0.6.0. No process below it is talked to, and no cluster below it serves anyone.
    pub const OLDEST_PEER: Self = Self(7);

    /// The one after this.
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// True when processes of the two work together.
    pub fn works_with(self, other: Self) -> bool {
        self.min(other) >= Self::OLDEST_PEER && self.0.abs_diff(other.0) <= 1
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "level {}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::Level;

    #[test]
    fn neighbours_work_together_from_release_0_6_on() {
        for (a, b, works) in [(7, 7, true), (7, 8, true), (8, 9, true), (7, 9, false), (6, 7, false), (6, 6, false)] {
            assert_eq!(Level(a).works_with(Level(b)), works, "{a} with {b}");
            assert_eq!(Level(b).works_with(Level(a)), works, "{b} with {a}");
        }
    }
}
