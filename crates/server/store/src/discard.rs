//! Finds the zones that stay empty, and keeps each from the allocator while the owner of the store discards it.
//!
//! A zone is empty only when its slots have left the quarantine, so neither recovery nor a read needs them.

use crate::busy::ZoneState;
use crate::compaction::ZONES_PER_STEP_MAX;
use crate::engine::Engine;
use crate::layout::SLOT_U64;
use crate::space::Space;
use cairn_stdx::planted;
use std::ops::Range;

/// What [`Store::begin_discard`](crate::Store::begin_discard) has found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiscardStep {
    /// These bytes are not used until [`Store::end_discard`](crate::Store::end_discard). Their content may then be
    /// anything. The store must not be opened again while the device may still act on them.
    Range(Range<u64>),
    /// No zone was found in this step; call again.
    Searching,
    /// All zones were visited. The pause before the next call is how long a zone must stay empty.
    PassEnded,
}

#[derive(Default)]
pub(crate) struct Discarder {
    next_zone: usize,
    withheld: Option<usize>,
    pub discarded_bytes: u64,
}

impl Discarder {
    pub(crate) fn begin(&mut self, engine: &mut Engine) -> DiscardStep {
        assert!(self.withheld.is_none(), "one zone is discarded at a time");
        let needed = engine.checkpoint_cost() + engine.inflight_leaves;
        let space = &mut engine.state.space;
        let zone_slots = space.busy.zone_slots();
        let can_spare = space.free() >= needed + 2 * zone_slots;
        for _ in 0..ZONES_PER_STEP_MAX {
            let index = self.next_zone;
            let Some(zone) = space.busy.zones().get(index) else {
                self.next_zone = 0;
                // Only writes start checkpoints, so deleted data would stay in the quarantine of an idle store.
                let deleted = space.quarantined().saturating_sub(engine.chain_blocks);
                engine.checkpoint_requested |= deleted >= zone_slots && engine.checkpoint.is_none();
                return DiscardStep::PassEnded;
            };
            self.next_zone += 1;
            match zone.state {
                ZoneState::Open if zone.free() == zone_slots => space.busy.set_state(index, ZoneState::Empty),
                ZoneState::Empty if can_spare => {
                    let run = space.busy.zone_run(index);
                    if !planted!("store_discard_races_allocation") {
                        space.withhold(run);
                        self.withheld = Some(index);
                    }
                    return DiscardStep::Range(run.start * SLOT_U64..run.end * SLOT_U64);
                }
                _ => {}
            }
        }
        DiscardStep::Searching
    }

    pub(crate) fn end(&mut self, space: &mut Space, has_succeeded: bool) {
        let Some(index) = self.withheld.take() else { return };
        let run = space.busy.zone_run(index);
        space.give_back(run);
        if has_succeeded {
            space.busy.set_state(index, ZoneState::Discarded);
            self.discarded_bytes += run.len() * SLOT_U64;
        }
    }
}
