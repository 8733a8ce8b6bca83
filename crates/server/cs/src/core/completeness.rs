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

/// The state for one volume. It is not stored, so a restarted process vouches for nothing.
#[derive(Default, Debug)]
pub(super) struct Completeness {
    /// This process fenced the current epoch, so no restart can have lost writes of it.
    has_whole_epoch: bool,
    /// No acknowledged write is missing, except perhaps in the replicas in `copied`.
    is_complete: bool,
    /// Replicas rebuilt from a source that may have lost writes. The value is true once a later epoch was fenced.
    copied: BTreeMap<ChunkId, bool>,
}

impl Completeness {
    /// A new epoch is fenced by this process. What was true of earlier epochs stays true.
    pub(super) fn fenced(&mut self) {
        self.has_whole_epoch = true;
        self.copied.values_mut().for_each(|is_earlier| *is_earlier = true);
    }

    /// A request carried a settled mark, so the holder has finished its take-over: every replica has the acknowledged
    /// writes of earlier epochs.
    pub(super) fn opened(&mut self) {
        if self.has_whole_epoch {
            self.is_complete = true;
            self.copied.retain(|_, is_earlier| !*is_earlier);
        }
    }

    /// The holder confirms that it has resent whatever earlier processes may have lost.
    pub(super) fn confirmed(&mut self) {
        self.is_complete = true;
        self.copied.clear();
    }

    /// A rebuild of this chunk starts or ends.
    pub(super) fn copied(&mut self, chunk: ChunkId) {
        self.copied.insert(chunk, false);
    }

    pub(super) fn vouches_for(&self, chunk: ChunkId) -> bool {
        (self.is_complete && !self.copied.contains_key(&chunk)) || planted!("cs_vouches_for_what_it_lost")
    }
}

#[cfg(test)]
mod tests {
    use super::Completeness;
    use cairn_types::ChunkId;

    #[test]
    fn only_an_unbroken_epoch_or_the_holder_gives_it() {
        let mut completeness = Completeness::default();
        let chunk = ChunkId(1);
        let other = ChunkId(2);
        completeness.opened();
        assert!(!completeness.vouches_for(chunk), "an earlier process may have answered writes of this epoch");
        completeness.fenced();
        assert!(!completeness.vouches_for(chunk), "earlier epochs are not reconciled yet");
        completeness.opened();
        assert!(completeness.vouches_for(chunk));
        completeness.fenced();
        assert!(completeness.vouches_for(chunk), "the next holder is to rely on it");
        completeness.copied(chunk);
        completeness.opened();
        assert!(
            !completeness.vouches_for(chunk) && completeness.vouches_for(other),
            "a copy says nothing of other chunks"
        );
        completeness.fenced();
        assert!(!completeness.vouches_for(chunk));
        completeness.opened();
        assert!(completeness.vouches_for(chunk), "the opening gave it what it lacked");
        completeness.copied(chunk);
        completeness.confirmed();
        assert!(completeness.vouches_for(chunk));
    }
}
