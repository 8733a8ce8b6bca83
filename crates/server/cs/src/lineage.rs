//! The history of a store's starts, kept in its label. With it, the cluster detects a store that was cloned or rolled
//! back.
//!
//! Each start has a random nonce. It is *pending* once it is durable, and only then sent to the metadata servers. It is
//! *acknowledged* once they have accepted it and that is durable too. The server serves nothing in between, so a clone
//! from that time equals the store. For the limits, see `docs/design/chunk-server.md`.

use cairn_meta::recover::FoundStart;
use cairn_store::LABEL_BYTES;
use cairn_wire::mds;

/// The value of `recovered` after the end of the log was dropped, until the next nonce is generated.
const DROPPED: u64 = u64::MAX;

/// The label of a chunk server's store. Layout: `docs/formats/store.md`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Lineage {
    /// Starts acknowledged so far.
    generation: u32,
    /// Counts the server's disk replacements, as of the last acknowledged start.
    disk: u32,
    /// The nonce of the last acknowledged start; zero before the first.
    acknowledged: u64,
    /// Nonce of the start in progress; zero when it is acknowledged.
    pending: u64,
    /// The highest log sequence number the store held when the pending nonce was generated.
    recovered: u64,
}

impl Lineage {
    pub(crate) fn decode(label: &[u8; LABEL_BYTES]) -> Self {
        let word = |at: usize| u64::from_le_bytes(label[8 * at..8 * at + 8].try_into().expect("eight bytes"));
        let generation = word(0) as u32;
        let disk = (word(0) >> 32) as u32;
        Self { generation, disk, acknowledged: word(1), pending: word(2), recovered: word(3) }
    }

    pub(crate) fn encode(&self) -> [u8; LABEL_BYTES] {
        let mut label = [0; LABEL_BYTES];
        let numbers = (u64::from(self.disk) << 32) | u64::from(self.generation);
        let words = [numbers, self.acknowledged, self.pending, self.recovered];
        for (bytes, word) in label.chunks_exact_mut(8).zip(words) {
            bytes.copy_from_slice(&word.to_le_bytes());
        }
        label
    }

    /// Begins a start. Returns true if the label has changed, and must be durable before the server registers.
    ///
    /// A pending nonce is kept: nothing was served under it, and the metadata servers may know it already.
    pub(crate) fn begin(&mut self, nonce: u64, recovered: u64) -> bool {
        let is_new = self.pending == 0;
        if is_new {
            self.pending = if self.recovered == DROPPED { nonce << 1 | 2 } else { nonce };
            self.recovered = recovered;
        }
        is_new
    }

    /// The label of a store that has just dropped the end of its log. The next nonce is then even. Under a pending
    /// nonce nothing was served, so nothing of a client is missing.
    pub(crate) fn after_dropped_log(label: [u8; LABEL_BYTES]) -> [u8; LABEL_BYTES] {
        let own = Self::decode(&label);
        if own.is_acknowledged() { Self { recovered: DROPPED, ..own }.encode() } else { label }
    }

    /// True when the metadata servers have acknowledged this start.
    pub(crate) fn is_acknowledged(&self) -> bool {
        self.pending == 0
    }

    /// The label once this start is acknowledged, on the disk that has this number.
    pub(crate) fn acknowledge(&self, disk: u32) -> Self {
        let generation = self.generation.saturating_add(1);
        Self { generation, disk, acknowledged: self.pending, pending: 0, recovered: self.recovered }
    }

    /// The number of the disk; none before the first start was acknowledged, so before anything was served.
    pub(crate) fn disk(&self) -> Option<u32> {
        (self.acknowledged != 0).then_some(self.disk)
    }

    /// The last start that was acknowledged.
    pub(crate) fn last_start(&self) -> FoundStart {
        FoundStart { generation: self.generation, nonce: self.acknowledged }
    }

    /// The form that the registration carries.
    pub(crate) fn to_message(self, boot: u64) -> mds::Lineage {
        let (generation, nonce) = match self.pending {
            0 => (u64::from(self.generation), self.acknowledged),
            pending => (u64::from(self.generation) + 1, pending),
        };
        mds::Lineage { generation, previous: self.acknowledged, nonce, boot, recovered: self.recovered }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_is_pending_until_acknowledged_and_the_label_keeps_it() {
        let mut lineage = Lineage::decode(&[0; LABEL_BYTES]);
        assert!(lineage.begin(7, 100));
        let mut again = Lineage::decode(&lineage.encode());
        assert_eq!(again, lineage);
        // A second attempt of the same start keeps nonce and mark.
        assert!(!again.begin(8, 101));
        let message = again.to_message(5);
        assert_eq!((message.generation, message.previous, message.nonce, message.recovered), (1, 0, 7, 100));
        assert_eq!(again.disk(), None);
        let done = again.acknowledge(1_700_000_000);
        assert!(done.is_acknowledged());
        let message = done.to_message(5);
        assert_eq!((message.generation, message.previous, message.nonce), (1, 7, 7));
        let mut next = Lineage::decode(&done.encode());
        assert!(next.begin(9, 140));
        assert_eq!(next.disk(), Some(1_700_000_000));
        let message = next.to_message(6);
        assert_eq!((message.generation, message.previous, message.nonce, message.recovered), (2, 7, 9, 140));
    }
}
