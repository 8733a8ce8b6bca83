//! The level from which each rule of the state machine holds.
//!
//! A stored cluster is an image and a tail of the log, and the level decides what an entry does. So the rules of old
//! levels stay, to replay old logs. No other code needs them: a cluster serves only from [`Level::OLDEST_PEER`] on.

use cairn_types::Level;

/// The level of release 0.1.0.
pub const FIRST: Level = Level(1);
/// Chunk servers say how busy they are.
pub const BUSY: Level = Level(2);
/// Metadata servers may move to other addresses.
pub const MDS_MOVES: Level = Level(2);
/// Everything that release 0.2.0 added: the services built on volumes.
pub const SERVICES: Level = Level(3);
/// The wording of a refusal has no effect on the metadata.
pub const FREE_WORDING: Level = Level(4);
/// The metadata say whether a volume may have been written since a client held it.
pub const CONTINUITY: Level = Level(4);
/// Drains, rebalancing and relocations are jobs.
pub const MOVE_JOBS: Level = Level(4);
/// The cluster has parameters for the ports on which gateways and mounts listen for each other.
pub const FORWARD_PORTS: Level = Level(4);
/// Files can be created without a name.
pub const UNNAMED_FILES: Level = Level(4);
/// Small files are stored in packs, and clients hold directory leases.
pub const PACKS: Level = Level(4);
/// Chunk servers compare their replicas with the metadata outside the log, and their marks are logged in batches.
pub const COMPARISON: Level = Level(4);
/// Directories can have quotas.
pub const QUOTAS: Level = Level(4);
/// Chunks get a replica on the host that uses them.
pub const LOCALITY: Level = Level(4);
/// The trash, and protected snapshots.
pub const SAFEGUARDS: Level = Level(4);
/// Slow and flapping chunk servers are put on probation.
pub const PROBATION: Level = Level(5);
/// The events and refusals that programs act on have fields beside their text.
pub const FACTS: Level = Level(5);
/// Replicas are repaired in place, lost ranges are recorded, and a store that dropped its log's end is no witness.
pub const DAMAGE: Level = Level(5);
/// The leader honors names that a kernel has cached, and a deferred unlink spares a file that has changed.
pub const CURRENT_NAMES: Level = Level(5);
/// Packs follow a change of class while they are written, and a packed file can be changed in a full cluster.
pub const OPEN_PACKS: Level = Level(5);
/// Whatever frees space gets chunks in a full cluster, jobs wait for space, and repair leaves some to users.
pub const RESERVE: Level = Level(5);
/// Stored events and remembered refusals name commands by noun and verb.
pub const COMMAND_NAMES: Level = Level(5);
/// The leader brakes at mass silence and refuses by class, and clients fetch changes of the topology.
pub const BRAKES: Level = Level(5);
/// The metadata servers count the space that a volume uses, without the headers of its layers.
pub const USED_SPACE: Level = Level(5);
/// Directories can have snapshots.
pub const DIRECTORY_SNAPSHOTS: Level = Level(5);
/// A create commits the first extended attributes and times of its inode.
pub const PRESETS: Level = Level(5);
/// The metadata servers agree on the time.
pub const CLOCKS: Level = Level(6);
/// Jobs have locks and indexes.
pub const JOB_LOCKS: Level = Level(6);
/// Probes, relays, unwritten replicas and the wait of failed servers.
pub const NETWORK: Level = Level(6);
/// Projects, limited hosts and their passes.
pub const PROJECTS: Level = Level(6);
/// Hybrid volumes, and further limits.
pub const QOS: Level = Level(6);
/// Colocated replicas, and the lost writes of metadata servers.
pub const RISKS: Level = Level(6);
/// Limited hosts record which guests have their volumes.
pub const CLAIMS: Level = Level(7);
/// What a clone has inherited past its end is told from the appends of a writer that died.
pub const INHERITED_TAILS: Level = Level(7);
/// A directory with snapshots may be below another.
pub const NESTED_ROOTS: Level = Level(7);
/// The hold after a step of the clocks does not end by itself.
pub const CONFIRMED_STEPS: Level = Level(7);
/// The first epoch of a block volume tells its kind.
pub const KINDS_IN_EPOCHS: Level = Level(7);
/// A limited host says which snapshots it reads.
pub const SNAPSHOT_READERS: Level = Level(7);
/// The description of a file says that its size is yet to be recovered.
pub const UNSIZED_FILES: Level = Level(7);
/// Sealed layers can be compressed.
pub const COMPRESSION: Level = Level(7);
/// The log is archived on the chunk servers.
pub const ARCHIVE: Level = cairn_wire::mds::archive::ARCHIVE_LEVEL;
