//! Tracks writes that were acknowledged but not flushed when their volume's lease was lost, or when the last server
//! that had them was declared lost.
//!
//! After a lost lease, the next open finds these writes in the tails of the replicas, unless no replica still has them.
//! A replica loses them if its server restarts before they are durable, or if it leaves the replica set while another
//! client holds the volume and is then rebuilt from another replica. So the client remembers which replicas had them.
//! If none of those is left when the volume is reopened, the next flush fails once, as after a failed writeback on a
//! local disk. Writes that were only on a server that was declared lost always count as missing.

use cairn_types::{CsId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

/// The most volumes that are tracked. Beyond it, those with the lowest ids are forgotten.
const VOLUMES_MAX: usize = 65_536;

/// The replicas that accepted unflushed writes to one chunk.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Unflushed {
    pub index: u64,
    /// The chunk's version at the time of the write. A replica that joined later may have been copied from one that
    /// lacks it.
    pub version: u64,
    /// The servers, each with the boot number of the process that took it; without one where it is durable.
    pub copies: Vec<(CsId, Option<u64>)>,
}

enum PossibleLoss {
    /// Each of these writes must survive on some replica when the volume is reopened.
    Open(BTreeSet<Unflushed>),
    /// Something may be missing.
    Lost,
}

/// What is remembered of each volume.
#[derive(Default)]
pub(crate) struct UnflushedWrites(BTreeMap<VolumeId, PossibleLoss>);

impl UnflushedWrites {
    /// Records writes whose data now exists only on the given replicas.
    pub(crate) fn add(&mut self, volume: VolumeId, writes: BTreeSet<Unflushed>) {
        if writes.is_empty() {
            return;
        }
        if let PossibleLoss::Open(known) = self.0.entry(volume).or_insert_with(|| PossibleLoss::Open(BTreeSet::new())) {
            known.extend(writes);
        }
        self.forget_surplus();
    }

    /// Records that a write to this volume is lost.
    pub(crate) fn lost(&mut self, volume: VolumeId) {
        self.0.insert(volume, PossibleLoss::Lost);
        self.forget_surplus();
    }

    fn forget_surplus(&mut self) {
        if self.0.len() > VOLUMES_MAX {
            self.0.pop_first();
        }
        assert!(self.0.len() <= VOLUMES_MAX, "{} volumes are in doubt", self.0.len());
    }

    /// Checks the writes of a reopened volume; `is_there` tells whether one has survived. True when some may be
    /// missing.
    pub(crate) fn check_survival(&mut self, volume: VolumeId, is_there: impl Fn(&Unflushed) -> bool) -> bool {
        let missing = match self.0.get(&volume) {
            None => return false,
            Some(PossibleLoss::Open(writes)) => !writes.iter().all(is_there),
            Some(PossibleLoss::Lost) => true,
        };
        if missing {
            self.0.insert(volume, PossibleLoss::Lost);
        } else {
            self.0.remove(&volume);
        }
        missing
    }

    /// True when only a flush tells what became of writes to this volume.
    pub(crate) fn has(&self, volume: VolumeId) -> bool {
        self.0.contains_key(&volume)
    }

    /// Volumes that were not flushed since.
    pub(crate) fn volumes(&self) -> impl Iterator<Item = VolumeId> {
        self.0.keys().copied()
    }

    /// True when the flush that is starting must fail. It reports a loss only once.
    pub(crate) fn take(&mut self, volume: VolumeId) -> bool {
        self.0.remove(&volume).is_some()
    }
}
