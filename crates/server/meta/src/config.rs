//! Reads, checks and sets the configuration parameters of the cluster.

use crate::command::Answer;
use crate::monitor::{audit_log, health_events};
use crate::nodes::fleet::Fleet;
use crate::nodes::sessions::Sessions;
use crate::redundancy::background;
use crate::safeguards;
use crate::since;
use crate::state::{Meta, truncated};
use crate::tx::Tx;
use cairn_stdx::planted;
use cairn_types::{ClientId, Level};
pub use cairn_wire::mds::parameters::{PARAMETERS, Parameter};
use cairn_wire::mds::{MdsError, MdsReply, Severity};
use std::collections::BTreeMap;

/// The parameters of a cluster at `level`.
fn known(level: Level) -> impl Iterator<Item = &'static Parameter> {
    let since = |key: &str| match key {
        _ if key.starts_with("gen.forward_port") => since::FORWARD_PORTS,
        audit_log::KEPT | audit_log::RETENTION => audit_log::LEVEL,
        crate::archive::ENABLED => since::ARCHIVE,
        crate::packs::ENABLED => since::PACKS,
        crate::redundancy::probation::TERM_MAX => since::PROBATION,
        crate::redundancy::locality::ENABLED => since::LOCALITY,
        safeguards::TRASH_DEFAULT | safeguards::TRASH_RETENTION => since::SAFEGUARDS,
        _ if key.starts_with("gen.") => since::SERVICES,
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
    let truncated = truncated(key);
    let last = |key: &str| key.rsplit('.').next().unwrap_or_default().to_owned();
    let near: Vec<&str> = known(level)
        .map(|parameter| parameter.key)
        .filter(|known| {
            distance(&last(&truncated), &last(known)) <= 3 || (truncated.len() > 2 && known.contains(&truncated))
        })
        .collect();
    let hint = if near.is_empty() {
        "`cairn config list` lists them".to_owned()
    } else {
        format!("did you mean {}?", near.join(" or "))
    };
    MdsError::Invalid(format!("there is no parameter `{truncated}`; {hint}"))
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

impl Meta {
    /// Value of a parameter, `mds.wd.offline_tout` for instance.
    ///
    /// # Panics
    /// When there is no such parameter.
    pub fn config(&self, key: &str) -> u64 {
        self.tx.config(key)
    }
}

impl Tx {
    pub(crate) fn config(&self, key: &str) -> u64 {
        let parameter = PARAMETERS.iter().find(|parameter| parameter.key == key).expect("a known parameter");
        self.globals.config.get(key).copied().unwrap_or(parameter.default)
    }
}

/// True during the recovery hold: no replica is deleted or overwritten until an operator has checked the recovered
/// metadata.
pub(crate) fn on_hold(tx: &Tx) -> bool {
    let held = tx.globals.config.get(crate::recover::HOLD).is_some_and(|value| *value != 0);
    held && !planted!("recover_hold_ignored")
}

/// Resumes the work that the recovery hold has suspended, by evaluating every chunk again.
fn hold_changed(tx: &mut Tx, fleet: &Fleet) {
    let servers: Vec<_> = fleet.servers.keys().copied().collect();
    for cs in servers {
        background::sweep_start(tx, cs);
    }
}

/// Sets all of the parameters, or none when one is wrong.
pub(crate) fn config_set(
    tx: &mut Tx,
    sessions: &Sessions,
    fleet: &mut Fleet,
    client: ClientId,
    pairs: &[(String, String)],
) -> Answer {
    let checked: Vec<(&'static str, u64)> =
        pairs.iter().map(|(key, value)| check(tx.level(), key, value)).collect::<Result<_, _>>()?;
    let who = health_events::requester(sessions, client);
    let keys: Vec<&str> = checked.iter().map(|(key, _)| *key).collect();
    let text = format!("the configuration was updated by request of {who}: {}", keys.join(", "));
    tx.event(Severity::Info, "MDS-1010", text);
    for (key, value) in checked {
        let before = tx.config(key);
        tx.globals.config.insert(key.to_owned(), value);
        fleet.slots.take();
        if key == crate::recover::HOLD && value != before {
            hold_changed(tx, fleet);
        }
        tx.changed();
        tx.digest(&cairn_wire::encode(&(key, value)));
        tx.event(Severity::Info, "JRN-1011", format!("{key}={value}, it was {before}"));
    }
    Ok(MdsReply::Done)
}
