//! Release levels: which releases work together, and what a cluster may use. Why: `docs/design/upgrades.md`.

use serde::{Deserialize, Serialize};
use std::fmt;

/// The level of a release, or of a cluster. It rises by one when a release writes or says something that the one before
/// cannot read.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Level(pub u32);

impl Level {
    /// The level of release 0.1.0.
    pub const FIRST: Self = Self(1);
    /// Chunk servers say how busy they are.
    pub const BUSY: Self = Self(2);
    /// Chunk servers fence volumes when the metadata servers say so.
    pub const FENCE_ORDERS: Self = Self(2);
    /// Metadata servers may move to other addresses.
    pub const MDS_MOVES: Self = Self(2);
    /// Everything that release 0.2.0 added: the services built on volumes.
    pub const SERVICES: Self = Self(3);
    /// The wording of a refusal has no effect on the metadata.
    pub const FREE_WORDING: Self = Self(4);
    /// The metadata say whether a volume may have been written since a client held it.
    pub const CONTINUITY: Self = Self(4);
    /// Drains, rebalancing and relocations are jobs.
    pub const MOVE_JOBS: Self = Self(4);
    /// The cluster has parameters for the ports on which gateways and mounts listen for each other.
    pub const FORWARD_PORTS: Self = Self(4);
    /// Files can be created without a name.
    pub const UNNAMED_FILES: Self = Self(4);
    /// Small files are stored in packs, and clients hold directory leases.
    pub const PACKS: Self = Self(4);
    /// Chunk servers compare their replicas with the metadata outside the log, and their marks are logged in batches.
    pub const COMPARISON: Self = Self(4);
    /// A subscriber of the change feed can say what it waits for.
    pub const FEED_FILTERS: Self = Self(4);
    /// From this level on, directories can have quotas.
    pub const QUOTAS: Self = Self(4);
    /// Slow and flapping chunk servers are put on probation.
    pub const PROBATION: Self = Self(5);
    /// The events and refusals that programs act on have fields beside their text.
    pub const FACTS: Self = Self(5);
    /// Replicas are repaired in place, lost ranges are recorded, and a store that dropped its log's end is no witness.
    pub const DAMAGE: Self = Self(5);
    /// The leader honors names that a kernel has cached, and a deferred unlink spares a file that has changed.
    pub const CURRENT_NAMES: Self = Self(5);
    /// Packs follow a change of class while they are written, and a packed file can be changed in a full cluster.
    pub const OPEN_PACKS: Self = Self(5);
    /// Whatever frees space gets chunks in a full cluster, jobs wait for space, and repair leaves some to users.
    pub const RESERVE: Self = Self(5);
    /// Stored events and remembered refusals name commands by noun and verb.
    pub const COMMAND_NAMES: Self = Self(5);
    /// The leader brakes at mass silence and refuses by class, and clients fetch changes of the topology.
    pub const BRAKES: Self = Self(5);
    /// The metadata servers count the space that a volume uses, without the headers of its layers.
    pub const USED_SPACE: Self = Self(5);
    /// An HA resource may be a systemd unit.
    pub const HA_UNITS: Self = Self(5);
    /// A change of S3 users or buckets is answered late enough for gateways to use what they have just read.
    pub const RECENT_CATALOG: Self = Self(5);
    /// The session of a dead holder ends early when somebody waits for its volume.
    pub const TAKE_OVER: Self = Self(5);
    /// From this level on, directories can have snapshots.
    pub const DIRECTORY_SNAPSHOTS: Self = Self(5);
    /// A create commits the first extended attributes and times of its inode.
    pub const PRESETS: Self = Self(5);
    /// The highest level that this build supports.
    pub const CURRENT: Self = Self(6);
    /// The oldest level of a process that this release exchanges messages with.
    pub const OLDEST_PEER: Self = Self(Self::CURRENT.0 - 1);
    /// The oldest level of stored data that this release opens. It never moves.
    pub const OLDEST_DATA: Self = Self::FIRST;
    /// Another name for [`Level::OLDEST_PEER`].
    pub const OLDEST: Self = Self::OLDEST_PEER;

    /// The one after this.
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// True when processes of the two work together.
    pub fn works_with(self, other: Self) -> bool {
        self.0.abs_diff(other.0) <= 1
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "level {}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::Level;

    #[test]
    fn neighbours_work_together() {
        assert!(Level::CURRENT.works_with(Level::OLDEST) && Level::OLDEST.works_with(Level::CURRENT));
        assert!(Level::CURRENT.works_with(Level::CURRENT.next()));
        assert!(!Level::CURRENT.next().works_with(Level::OLDEST));
    }

    #[test]
    fn peers_are_one_level_back_and_data_goes_back_to_the_first() {
        assert_eq!(Level::OLDEST_PEER.next(), Level::CURRENT);
        assert_eq!(Level::OLDEST_DATA, Level(1));
    }
}
