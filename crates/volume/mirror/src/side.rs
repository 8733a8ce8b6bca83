//! The role of one side.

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
