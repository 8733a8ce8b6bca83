//! Tracks whether a replica may lack acknowledged writes. A holder asks this during a take-over, before it rolls back a
//! write.
//!
//! A write is acknowledged only after every current replica has answered it. So if a replica has never lost data and
//! lacks a write, that write was never acknowledged. A replica loses unflushed writes when its server loses power, and
//! it may be rebuilt from a replica that did. The server *vouches* for its replica of a chunk if neither can have
//! happened since a holder last confirmed, with the settled mark, that the replica was complete
//! (`docs/design/client.md`, "Taking over from a writer that ran out of space").

use cairn_stdx::planted;
use cairn_types::ChunkId;
use std::collections::BTreeMap;

/// Of one volume. Kept in memory only: a process that starts vouches for nothing.
#[derive(Default, Debug)]
pub(super) struct Completeness {
    /// This process took every write of the epoch in force that was answered here.
    unbroken: bool,
    /// Nothing acknowledged is missing, but in copies made since.
    given: bool,
    /// Copies made from another server's, which may have lost something, and whether a later epoch was fenced since.
    copied: BTreeMap<ChunkId, bool>,
}

impl Completeness {
    /// A new epoch is fenced by this process. What was true of earlier epochs stays true.
    pub(super) fn fenced(&mut self) {
        self.unbroken = true;
        self.copied.values_mut().for_each(|is_earlier| *is_earlier = true);
    }

    /// A request carried a settled mark, so the opening has ended: what earlier epochs acknowledged is on every
    /// replica.
    pub(super) fn opened(&mut self) {
        if self.unbroken {
            self.given = true;
            self.copied.retain(|_, is_earlier| !*is_earlier);
        }
    }

    /// The holder says so: it has sent this process whatever earlier ones may have lost.
    pub(super) fn told(&mut self) {
        self.given = true;
        self.copied.clear();
    }

    /// A copy of this chunk begins or ends to be made.
    pub(super) fn copied(&mut self, chunk: ChunkId) {
        self.copied.insert(chunk, false);
    }

    pub(super) fn is_given(&self, chunk: ChunkId) -> bool {
        (self.given && !self.copied.contains_key(&chunk)) || planted!("cs_vouches_for_what_it_lost")
    }
}

#[cfg(test)]
mod tests {
    use super::Completeness;
    use cairn_types::ChunkId;

    #[test]
    fn only_an_unbroken_epoch_or_the_holder_gives_it() {
        let mut vouch = Completeness::default();
        let chunk = ChunkId(1);
        let other = ChunkId(2);
        vouch.opened();
        assert!(!vouch.is_given(chunk), "an earlier process may have answered writes of this epoch");
        vouch.fenced();
        assert!(!vouch.is_given(chunk), "earlier epochs are not reconciled yet");
        vouch.opened();
        assert!(vouch.is_given(chunk));
        vouch.fenced();
        assert!(vouch.is_given(chunk), "the next holder is to rely on it");
        vouch.copied(chunk);
        vouch.opened();
        assert!(!vouch.is_given(chunk) && vouch.is_given(other), "a copy says nothing of other chunks");
        vouch.fenced();
        assert!(!vouch.is_given(chunk));
        vouch.opened();
        assert!(vouch.is_given(chunk), "the opening gave it what it lacked");
        vouch.copied(chunk);
        vouch.told();
        assert!(vouch.is_given(chunk));
    }
}
