//! The identity of this start. Until the metadata servers admit it, the store may be an older copy of itself.

use crate::lineage::Lineage;
use cairn_stdx::Rng;
use cairn_store::Store;

pub(super) struct Admission {
    /// Random for each start; it tells clients that the server restarted.
    boot: u64,
    /// The store's place in its history of starts.
    lineage: Lineage,
    is_admitted: bool,
}

impl Admission {
    pub(super) fn new(rng: &mut Rng) -> Self {
        Self { boot: rng.next_u64() | 1, lineage: Lineage::default(), is_admitted: false }
    }

    pub(super) fn boot(&self) -> u64 {
        self.boot
    }

    pub(super) fn lineage(&self) -> Lineage {
        self.lineage
    }

    pub(super) fn is_admitted(&self) -> bool {
        self.is_admitted
    }

    /// Records this start in the lineage. Returns true if the label must be written before the server registers.
    pub(super) fn begin(&mut self, store: &Store, rng: &mut Rng, recovered_lsn: u64) -> bool {
        self.lineage = Lineage::decode(&store.label());
        self.lineage.begin(rng.next_u64() | 1, recovered_lsn)
    }

    /// The label with the acknowledgement of the metadata servers is durable.
    pub(super) fn on_acknowledged(&mut self, disk: u32) {
        self.lineage = self.lineage.acknowledge(disk);
    }

    pub(super) fn on_registered(&mut self) {
        self.is_admitted |= self.lineage.is_acknowledged();
    }

    #[cfg(test)]
    pub(super) fn admit_without_cluster(&mut self) {
        self.is_admitted = true;
    }

    pub(super) fn check(&self) {
        assert!(!self.is_admitted || self.lineage.is_acknowledged(), "admitted before the start was acknowledged");
    }
}
