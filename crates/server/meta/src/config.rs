//! Configuration parameters of the cluster: one table with defaults, ranges and explanations.

use crate::command::Answer;
use crate::safeguards;
use crate::state::{Meta, short};
use crate::storage::kv::Kv;
use cairn_stdx::planted;
use cairn_types::{ClientId, Level};
use cairn_wire::mds::{MdsError, MdsReply, Severity};
use std::collections::BTreeMap;

/// One parameter; all are whole numbers.
#[derive(Clone, Copy, Debug)]
pub struct Parameter {
    /// Key.
    pub key: &'static str,
    /// Default.
    pub default: u64,
    /// Smallest value.
    pub min: u64,
    /// Largest value.
    pub max: u64,
    /// What it does, with its unit.
    pub doc: &'static str,
}

/// All parameters, ascending by key.
pub const PARAMETERS: &[Parameter] = &[
    Parameter {
        key: crate::quota::QUOTA,
        default: 0,
        min: 0,
        // The largest whole number that every reader of JSON keeps exact.
        max: (1 << 53) - 1,
        doc: "Bytes in use on all chunk servers at which users get no new chunks; repair goes on; 0: no quota.",
    },
    Parameter {
        key: "gen.do_punch_hole",
        default: 1,
        min: 0,
        max: 1,
        doc: "Accepted for compatibility and without effect: discarded blocks are always freed.",
    },
    Parameter {
        key: "gen.forward_port",
        default: 0,
        min: 0,
        max: 65_535,
        doc: "First TCP port on which gateways, mounts and NFS servers listen for each other; 0: any free port.",
    },
    Parameter {
        key: "gen.forward_port_count",
        default: 64,
        min: 1,
        max: 4096,
        doc: "Number of ports from gen.forward_port on; each gateway, mount and NFS server of a host takes one.",
    },
    Parameter {
        key: crate::packs::ENABLED,
        default: 1,
        min: 0,
        max: 1,
        doc: "1: new files of up to 64 KiB are stored in packs; 0: each gets a chunk of its own.",
    },
    Parameter {
        key: safeguards::TRASH_DEFAULT,
        default: 0,
        min: 0,
        max: 1,
        doc: "1: a deleted volume goes to the trash unless the request says otherwise; 0: only on request.",
    },
    Parameter {
        key: safeguards::TRASH_RETENTION,
        default: 7 * 86_400,
        min: 1,
        max: safeguards::RETENTION_SECONDS_MAX,
        doc: "Seconds that a volume stays in the trash; a change does not affect the volumes that are there.",
    },
    Parameter {
        key: "mds.alloc.fill_margin",
        default: 5,
        min: 0,
        max: 50,
        doc: "Percentage of each chunk server that is reserved for repair and takes no new data.",
    },
    Parameter {
        key: crate::redundancy::locality::ENABLED,
        default: 1,
        min: 0,
        max: 1,
        doc: "1: new and hot chunks get a replica on the host that uses their volume; 0: placement ignores that host.",
    },
    Parameter {
        key: "mds.alloc.strict_failure_domain",
        default: 1,
        min: 0,
        max: 1,
        doc: "1: two replicas of a chunk never share a failure domain; 0: they may if there is no other place.",
    },
    Parameter {
        key: "mds.alloc.strict_tier",
        default: 0,
        min: 0,
        max: 1,
        doc: "1: data never leaves its tier; 0: a full tier spills to lower tiers, then to higher ones.",
    },
    Parameter {
        key: "mds.events.kept",
        default: 10_000,
        min: 100,
        max: 1_000_000,
        doc: "Number of events kept in the event log.",
    },
    Parameter {
        key: crate::recover::HOLD,
        default: 0,
        min: 0,
        max: 1,
        doc: "1: the cluster deletes and overwrites no replica by itself; set by metadata recover until an operator \
             has checked its report.",
    },
    Parameter {
        key: crate::redundancy::rebalance::GAP,
        default: 10,
        min: 1,
        max: 100,
        doc: "Difference in utilization, in percentage points, between the fullest and the emptiest chunk server of a \
             tier at which rebalancing starts; it stops at half of that; 100: never.",
    },
    Parameter {
        key: crate::redundancy::rebalance::MOVES,
        default: 2,
        min: 1,
        max: 256,
        doc: "Replicas that rebalancing moves to one chunk server at a time.",
    },
    Parameter {
        key: "mds.wd.max_offline_cs",
        default: 2,
        min: 0,
        max: 10_000,
        doc: "Number of offline chunk servers, not counting those of offline hosts, above which automatic repair is \
             suspended; 2 % of all if that is more; 0: no limit.",
    },
    Parameter {
        key: "mds.wd.max_offline_cs_hosts",
        default: 2,
        min: 0,
        max: 10_000,
        doc: "Number of offline hosts above which automatic repair is suspended, where a lost rack, row or room \
             counts once; 5 % of all if that is more; 0: no limit.",
    },
    Parameter {
        key: "mds.wd.offline_tout",
        default: 300,
        min: 10,
        max: 86_400,
        doc: "Seconds after which an unreachable chunk server is offline and its replicas are rebuilt elsewhere.",
    },
    Parameter {
        key: crate::redundancy::probation::TERM_MAX,
        default: 1800,
        min: 0,
        max: 86_400,
        doc: "Seconds for which a slow or flapping chunk server is on probation at most; 0: none ever is.",
    },
    Parameter {
        key: "mds.wd.rebuilds_per_cs",
        default: 32,
        min: 1,
        max: 256,
        doc: "Replicas rebuilt on one chunk server at a time; eight more for chunks whose writes are blocked.",
    },
    Parameter {
        key: "mds.wd.verify_chunks",
        default: 2,
        min: 0,
        max: 10_000,
        doc: "Chunks scrubbed per minute on each chunk server.",
    },
];

/// The parameters of a cluster at `level`.
fn known(level: Level) -> impl Iterator<Item = &'static Parameter> {
    let since = |key: &str| match key {
        _ if key.starts_with("gen.forward_port") => Level::FORWARD_PORTS,
        crate::packs::ENABLED => Level::PACKS,
        crate::redundancy::probation::TERM_MAX => Level::PROBATION,
        crate::redundancy::locality::ENABLED => cairn_wire::mds::locality::LEVEL,
        safeguards::TRASH_DEFAULT | safeguards::TRASH_RETENTION => safeguards::LEVEL,
        _ if key.starts_with("gen.") => Level::SERVICES,
        _ => Level(0),
    };
    PARAMETERS.iter().filter(move |parameter| level >= since(parameter.key))
}

/// All parameters with their values.
pub(crate) fn list(level: Level, set: &BTreeMap<String, u64>) -> Vec<(String, String)> {
    let value = |parameter: &Parameter| set.get(parameter.key).copied().unwrap_or(parameter.default);
    known(level).map(|parameter| (parameter.key.to_owned(), value(parameter).to_string())).collect()
}

/// Number of single-letter changes between two words (Levenshtein).
fn distance(a: &str, b: &str) -> usize {
    let b: Vec<u8> = b.bytes().collect();
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, x) in a.bytes().enumerate() {
        let mut diagonal = row[0];
        row[0] = i + 1;
        for (j, y) in b.iter().enumerate() {
            let cost = diagonal + usize::from(x != *y);
            diagonal = row[j + 1];
            row[j + 1] = cost.min(row[j] + 1).min(diagonal + 1);
        }
    }
    row[b.len()]
}

fn unknown(level: Level, key: &str) -> MdsError {
    let short = short(key);
    let last = |key: &str| key.rsplit('.').next().unwrap_or_default().to_owned();
    let near: Vec<&str> = known(level)
        .map(|parameter| parameter.key)
        .filter(|known| distance(&last(&short), &last(known)) <= 3 || (short.len() > 2 && known.contains(&short)))
        .collect();
    let hint = if near.is_empty() {
        "`cairn config list` lists them".to_owned()
    } else {
        format!("did you mean {}?", near.join(" or "))
    };
    MdsError::Invalid(format!("there is no parameter `{short}`; {hint}"))
}

/// The key and number of a pair that may be set.
fn check(level: Level, key: &str, value: &str) -> Result<(&'static str, u64), MdsError> {
    let parameter = known(level).find(|parameter| parameter.key == key).ok_or_else(|| unknown(level, key))?;
    let number = value.parse().ok().filter(|number| (parameter.min..=parameter.max).contains(number));
    number.map(|number| (parameter.key, number)).ok_or_else(|| {
        let Parameter { min, max, doc, .. } = parameter;
        MdsError::Invalid(format!("{key} is a number from {min} to {max}: {doc}"))
    })
}

impl<K: Kv> Meta<K> {
    /// Value of a parameter, `mds.wd.offline_tout` for instance.
    ///
    /// # Panics
    /// When there is no such parameter.
    pub fn config(&self, key: &str) -> u64 {
        let parameter = PARAMETERS.iter().find(|parameter| parameter.key == key).expect("a known parameter");
        self.globals.config.get(key).copied().unwrap_or(parameter.default)
    }

    /// True while no copy is to be deleted or overwritten: the metadata were recovered, and an operator is to look
    /// first.
    pub(crate) fn on_hold(&self) -> bool {
        let held = self.globals.config.get(crate::recover::HOLD).is_some_and(|value| *value != 0);
        held && !planted!("recover_hold_ignored")
    }

    /// What waited for the operator goes on: every chunk is looked at again.
    fn hold_changed(&mut self) {
        let servers: Vec<_> = self.servers.keys().copied().collect();
        servers.into_iter().for_each(|cs| self.sweep_start(cs));
    }

    /// Sets all of the parameters, or none when one is wrong.
    pub(crate) fn config_set(&mut self, client: ClientId, pairs: &[(String, String)]) -> Answer {
        let checked: Vec<(&'static str, u64)> =
            pairs.iter().map(|(key, value)| check(self.level(), key, value)).collect::<Result<_, _>>()?;
        let who = self.requester(client);
        let keys: Vec<&str> = checked.iter().map(|(key, _)| *key).collect();
        let text = format!("the configuration was updated by request of {who}: {}", keys.join(", "));
        self.event(Severity::Info, "MDS-1010", text);
        for (key, value) in checked {
            let before = self.config(key);
            self.globals.config.insert(key.to_owned(), value);
            self.slots.take();
            if key == crate::recover::HOLD && value != before {
                self.hold_changed();
            }
            self.changed();
            self.digest(&cairn_wire::encode(&(key, value)));
            self.event(Severity::Info, "JRN-1011", format!("{key}={value}, it was {before}"));
        }
        Ok(MdsReply::Done)
    }
}
