//! The configuration parameters of the cluster: one table with defaults, ranges and explanations.

use super::safeguards;

/// The quota, in bytes on all chunk servers. Zero means none.
pub const CAPACITY_QUOTA: &str = "gen.capacity_quota";
/// Whether new small files are stored in packs.
pub const PACK_SMALL_FILES: &str = "gen.pack_small_files";
/// Whether chunks get a replica on the host that uses them.
pub const LOCALITY: &str = "mds.alloc.locality";
/// Whether an agent keeps an archive of the metadata log on the chunk servers.
pub const LOG_ARCHIVE: &str = "mds.log_archive";
/// Keeps every replica where it is until an operator has read the report of a recovery.
pub const RECOVERY_HOLD: &str = "mds.recovery.hold";
/// The difference in utilization at which rebalancing starts.
pub const REBALANCE_GAP: &str = "mds.rebalance.gap";
/// The replicas that rebalancing moves to one server at a time.
pub const REBALANCE_MOVES: &str = "mds.rebalance.moves_per_cs";
/// The number of offline chunk servers above which repair is suspended.
pub const MAX_OFFLINE_CS: &str = "mds.wd.max_offline_cs";
/// The same for hosts.
pub const MAX_OFFLINE_CS_HOSTS: &str = "mds.wd.max_offline_cs_hosts";
/// The longest probation of a chunk server.
pub const PROBATION_MAX: &str = "mds.wd.probation_max";

/// What the value of a parameter counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub enum Unit {
    /// 0 for off, 1 for on.
    Switch,
    Seconds,
    Bytes,
    /// A percentage, or percentage points.
    Percent,
    Port,
    /// A number of things.
    Count,
}

impl Unit {
    /// Its name in the API.
    pub fn name(self) -> &'static str {
        match self {
            Self::Switch => "switch",
            Self::Seconds => "seconds",
            Self::Bytes => "bytes",
            Self::Percent => "percent",
            Self::Port => "port",
            Self::Count => "count",
        }
    }
}

/// One parameter; all are whole numbers.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct Parameter {
    pub key: &'static str,
    pub default: u64,
    pub min: u64,
    pub max: u64,
    /// The unit of its values.
    pub unit: Unit,
    /// What it does, with its unit.
    pub doc: &'static str,
}

/// All parameters, ascending by key.
pub const PARAMETERS: &[Parameter] = &[
    Parameter {
        key: CAPACITY_QUOTA,
        default: 0,
        min: 0,
        // The largest whole number that every reader of JSON keeps exact.
        max: (1 << 53) - 1,
        unit: Unit::Bytes,
        doc: "Bytes in use on all chunk servers at which users get no new chunks; repair goes on; 0: no quota.",
    },
    Parameter {
        key: "gen.do_punch_hole",
        default: 1,
        min: 0,
        max: 1,
        unit: Unit::Switch,
        doc: "Accepted for compatibility and without effect: discarded blocks are always freed.",
    },
    Parameter {
        key: "gen.forward_port",
        default: 0,
        min: 0,
        max: 65_535,
        unit: Unit::Port,
        doc: "First TCP port on which gateways, mounts and NFS servers listen for each other; 0: any free port.",
    },
    Parameter {
        key: "gen.forward_port_count",
        default: 64,
        min: 1,
        max: 4096,
        unit: Unit::Count,
        doc: "Number of ports from gen.forward_port on; each gateway, mount and NFS server of a host takes one.",
    },
    Parameter {
        key: PACK_SMALL_FILES,
        default: 1,
        min: 0,
        max: 1,
        unit: Unit::Switch,
        doc: "1: new files of up to 64 KiB are stored in packs; 0: each gets a chunk of its own.",
    },
    Parameter {
        key: safeguards::TRASH_DEFAULT,
        default: 1,
        min: 0,
        max: 1,
        unit: Unit::Switch,
        doc: "1: a deleted volume goes to the trash unless the request says otherwise; 0: only on request.",
    },
    Parameter {
        key: safeguards::TRASH_RETENTION,
        default: 7 * 86_400,
        min: 1,
        max: safeguards::RETENTION_SECONDS_MAX,
        unit: Unit::Seconds,
        doc: "Seconds that a volume stays in the trash; a change does not affect the volumes that are there.",
    },
    Parameter {
        key: "mds.alloc.fill_margin",
        default: 5,
        min: 0,
        max: 50,
        unit: Unit::Percent,
        doc: "Percentage of each chunk server that takes no new chunks.",
    },
    Parameter {
        key: LOCALITY,
        default: 1,
        min: 0,
        max: 1,
        unit: Unit::Switch,
        doc: "1: new and hot chunks get a replica on the host that uses their volume; 0: placement ignores that host.",
    },
    Parameter {
        key: "mds.alloc.strict_failure_domain",
        default: 1,
        min: 0,
        max: 1,
        unit: Unit::Switch,
        doc: "1: two replicas of a chunk never share a failure domain; 0: they may if there is no other place.",
    },
    Parameter {
        key: "mds.alloc.strict_tier",
        default: 0,
        min: 0,
        max: 1,
        unit: Unit::Switch,
        doc: "1: data never leaves its tier; 0: a full tier spills to lower tiers, then to higher ones.",
    },
    Parameter {
        key: "mds.audit.kept",
        default: 5_000_000,
        min: 1000,
        max: 100_000_000,
        unit: Unit::Count,
        doc: "Number of audit events of changes kept at most; refused requests get a tenth as many again.",
    },
    Parameter {
        key: "mds.audit.retention",
        default: 90 * 86_400,
        min: 3600,
        max: 3660 * 86_400,
        unit: Unit::Seconds,
        doc: "Seconds for which an audit event is kept, however many other events follow it.",
    },
    Parameter {
        key: "mds.events.kept",
        default: 10_000,
        min: 100,
        max: 1_000_000,
        unit: Unit::Count,
        doc: "Number of events kept in the event log.",
    },
    Parameter {
        key: LOG_ARCHIVE,
        default: 1,
        min: 0,
        max: 1,
        unit: Unit::Switch,
        doc: "1: an agent archives the metadata on the chunk servers as it changes; 0: the archive is deleted.",
    },
    Parameter {
        key: RECOVERY_HOLD,
        default: 0,
        min: 0,
        max: 1,
        unit: Unit::Switch,
        doc: "1: the cluster deletes and overwrites no replica by itself; set by metadata recover until an operator \
             has checked its report.",
    },
    Parameter {
        key: REBALANCE_GAP,
        default: 10,
        min: 1,
        max: 100,
        unit: Unit::Percent,
        doc: "Difference in utilization, in percentage points, between the fullest and the emptiest chunk server of a \
             tier at which rebalancing starts; it stops at half of that; 100: never.",
    },
    Parameter {
        key: REBALANCE_MOVES,
        default: 2,
        min: 1,
        max: 256,
        unit: Unit::Count,
        doc: "Replicas that rebalancing moves to one chunk server at a time.",
    },
    Parameter {
        key: MAX_OFFLINE_CS,
        default: 2,
        min: 0,
        max: 10_000,
        unit: Unit::Count,
        doc: "Number of offline chunk servers, not counting those of offline hosts, above which automatic repair is \
             suspended; 2 % of all if that is more; 0: no limit.",
    },
    Parameter {
        key: MAX_OFFLINE_CS_HOSTS,
        default: 2,
        min: 0,
        max: 10_000,
        unit: Unit::Count,
        doc: "Number of offline hosts above which automatic repair is suspended, where a lost rack, row or room \
             counts once; 5 % of all if that is more; 0: no limit.",
    },
    Parameter {
        key: "mds.wd.offline_tout",
        default: 300,
        min: 10,
        max: 86_400,
        unit: Unit::Seconds,
        doc: "Seconds after which an unreachable chunk server is offline and its replicas are rebuilt elsewhere.",
    },
    Parameter {
        key: PROBATION_MAX,
        default: 1800,
        min: 0,
        max: 86_400,
        unit: Unit::Seconds,
        doc: "Seconds for which a slow or flapping chunk server is on probation at most; 0: none ever is.",
    },
    Parameter {
        key: "mds.wd.rebuilds_per_cs",
        default: 32,
        min: 1,
        max: 256,
        unit: Unit::Count,
        doc: "Replicas rebuilt on one chunk server at a time; eight more for chunks whose writes are blocked.",
    },
    Parameter {
        key: "mds.wd.verify_chunks",
        default: 2,
        min: 0,
        max: 10_000,
        unit: Unit::Count,
        doc: "Chunks scrubbed per minute on each chunk server.",
    },
];
