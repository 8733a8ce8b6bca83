//! I14: one site serves at a time, and it has every acknowledged write.
//!
//! Each write has a higher version than all before it. A read must return at least the *floor* of its block: the newest
//! version that was acknowledged or read. A site that loses power may fall back to what was flushed.

use super::BLOCKS;

/// A version for each block.
pub(super) type Versions = [u64; BLOCKS];

/// What an operation must satisfy, as of when it was submitted.
pub(super) struct Expectation {
    pub site: usize,
    floors: Versions,
    /// The other site had already taken over.
    is_superseded: bool,
}

#[derive(Default)]
pub(super) struct Checker {
    floors: [Versions; 2],
    flushed: Versions,
    /// It has lost power since it last got the other site's data, so it may lack unflushed writes that are still read.
    is_behind: [bool; 2],
    pub broken: Option<String>,
}

impl Checker {
    pub(super) fn fail(&mut self, what: String) {
        self.broken.get_or_insert(format!("I14: {what}"));
    }

    pub(super) fn expect(&self, site: usize, is_superseded: bool) -> Expectation {
        let floors = std::array::from_fn(|block| self.floors[site][block].max(self.flushed[block]));
        Expectation { site, floors, is_superseded }
    }

    fn served(&mut self, expected: &Expectation) {
        if expected.is_superseded {
            self.fail(format!("site {} served an operation after the other had taken over", expected.site));
        }
    }

    fn raise(&mut self, server: usize, block: usize, version: u64) {
        for site in [0, 1].into_iter().filter(|site| *site == server || !self.is_behind[*site]) {
            self.floors[site][block] = self.floors[site][block].max(version);
        }
    }

    pub(super) fn read(&mut self, expected: &Expectation, block: usize, version: u64) {
        self.served(expected);
        if version < expected.floors[block] {
            self.fail(format!("block {block} reads as version {version} after {}", expected.floors[block]));
        }
        self.raise(expected.site, block, version);
    }

    pub(super) fn written(&mut self, expected: &Expectation, block: usize, version: u64, is_durable: bool) {
        self.served(expected);
        self.raise(expected.site, block, version);
        self.flushed[block] = self.flushed[block].max(if is_durable { version } else { 0 });
    }

    pub(super) fn flushed(&mut self, expected: &Expectation) {
        self.served(expected);
        self.flushed.iter_mut().zip(expected.floors).for_each(|(flushed, floor)| *flushed = floor.max(*flushed));
    }

    pub(super) fn lost_power(&mut self, site: usize) {
        self.floors[site] = self.flushed;
        self.is_behind[site] = true;
    }

    /// A secondary gets the data of its primary.
    pub(super) fn follows(&mut self, secondary: usize) {
        self.floors[secondary] = self.floors[1 - secondary];
        self.is_behind[secondary] = false;
    }
}
