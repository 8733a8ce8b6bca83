//! Recovers the marks of damaged replicas. Without them, a stale replica with the only good copy of a block would be
//! deleted when the operator confirms the recovery.
//!
//! A replica that was built without a block records that itself. A block that a disk has lost is known only to the old
//! state, until the server reads it again.

use super::{Recovery, Seen};
use crate::storage::record::Chunk;

impl Recovery<'_> {
    /// Notes the members of a set that lack a block, before their chunk is put into the map. Replicas outside of it are
    /// compared block by block before they are used again.
    pub(super) fn note_damaged(&mut self, chunk: &Chunk, seen: &[Seen<'_>], old: Option<&Chunk>) {
        for cs in chunk.currents() {
            let copy = seen.iter().find(|(other, _)| *other == cs).map(|(_, copy)| *copy);
            // A replica that was built since then records its own lost blocks.
            let own = copy.and_then(|copy| copy.replicas.iter().find(|replica| replica.cs == cs));
            let is_of_old = old.is_some_and(|old| own.is_none_or(|own| own.since <= old.version));
            let known = self.past.damaged(chunk.id, cs).filter(|_| is_of_old);
            let Some(block) = copy.and_then(|copy| copy.lost).or(known) else { continue };
            self.meta.damage().mark(chunk, cs, block, true);
        }
    }
}
