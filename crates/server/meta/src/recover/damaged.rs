//! Copies that lack a block. Were that forgotten, an old copy, perhaps the only one that still has it, would be deleted
//! as soon as the operator has confirmed the recovery.
//!
//! A copy that was made without what none of its sources could give says so itself. Of one whose disk has lost a block
//! only the old state tells: its server finds that out anew when the block is read.

use super::{Recovery, Seen};
use crate::storage::record::Chunk;

impl Recovery<'_> {
    /// Notes the members of a set that lack a block, before their chunk is put into the map. Copies outside of it are
    /// compared block by block before they are used again.
    pub(super) fn note_damaged(&mut self, chunk: &Chunk, seen: &[Seen<'_>], old: Option<&Chunk>) {
        for cs in chunk.currents() {
            let copy = seen.iter().find(|(other, _)| *other == cs).map(|(_, copy)| *copy);
            // One that was made since then says itself what it lacks.
            let own = copy.and_then(|copy| copy.replicas.iter().find(|replica| replica.cs == cs));
            let is_of_old = old.is_some_and(|old| own.is_none_or(|own| own.since <= old.version));
            let known = self.past.damaged(chunk.id, cs).filter(|_| is_of_old);
            let Some(block) = copy.and_then(|copy| copy.lost).or(known) else { continue };
            self.meta.damage().mark(chunk, cs, block, true);
        }
    }
}
