//! Takes settled writes out of the tails, a bounded number in each turn.
//!
//! One mark can settle thousands of writes, each in another chunk. The store then advances through intermediate marks.

use crate::api::StoreRequest;
use crate::state::State;
use crate::tail::Mark;
use cairn_types::VolumeId;
use std::collections::{BTreeMap, BTreeSet};

const ENTRIES_PER_TURN_MAX: usize = 256;

#[derive(Default)]
pub(crate) struct Settling {
    /// Requested marks that are not reached yet.
    goals: BTreeMap<VolumeId, Mark>,
    entries_this_turn: usize,
    /// Volumes whose settled mark goes into the next group.
    pub unlogged: BTreeSet<VolumeId>,
}

impl Settling {
    pub(crate) fn add(&mut self, volume: VolumeId, mark: Mark, state: &mut State) {
        let goal = self.goals.remove(&volume).map_or(mark, |earlier| earlier.max(mark));
        self.approach(volume, goal, state);
    }

    pub(crate) fn is_pending(&self) -> bool {
        !self.goals.is_empty()
    }

    pub(crate) fn end_turn(&mut self, state: &mut State) {
        while self.entries_this_turn < ENTRIES_PER_TURN_MAX
            && let Some((volume, goal)) = self.goals.pop_first()
        {
            self.approach(volume, goal, state);
        }
        self.entries_this_turn = 0;
    }

    /// Applies all pending marks before a request that may depend on the tails. Ordinary I/O does not.
    pub(crate) fn finish_before(&mut self, request: &StoreRequest, state: &mut State) {
        use StoreRequest::{CreateChunk, Flush, Locate, Placed, Read, Settle, Verify, Write};
        let is_write = matches!(request, Write { copied: false, .. } | CreateChunk { .. } | Placed(..));
        let is_scrub = matches!(request, StoreRequest::ScrubMirrors | StoreRequest::ScrubDisk { .. });
        if is_write
            || is_scrub
            || matches!(request, Read { .. } | Verify { .. } | Locate { .. } | Flush | Settle { .. })
        {
            return;
        }
        while let Some((volume, goal)) = self.goals.pop_first() {
            state.settle(volume, goal);
            self.unlogged.insert(volume);
        }
    }

    fn approach(&mut self, volume: VolumeId, goal: Mark, state: &mut State) {
        let left = ENTRIES_PER_TURN_MAX.saturating_sub(self.entries_this_turn);
        let settled = state.volumes.get(volume).map(|known| known.settled).unwrap_or_default();
        let marks = state.volumes.tail(volume).map(|entry| (entry.epoch, entry.sequence));
        let reached = marks.filter(|mark| *mark > settled).take_while(|mark| *mark < goal).nth(left).unwrap_or(goal);
        let before = state.volumes.tail_len();
        state.settle(volume, reached);
        self.entries_this_turn += (before - state.volumes.tail_len()) as usize;
        self.unlogged.insert(volume);
        if reached < goal {
            self.goals.insert(volume, goal);
        }
    }
}
