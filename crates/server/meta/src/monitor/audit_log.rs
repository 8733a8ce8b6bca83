//! The retention of audit events. They stay in the event log when their neighbors leave it, under bounds of their own.
//!
//! Age is the time for which the cluster has run, so a wrong clock deletes nothing.

use super::events;
use crate::state::decode_record;
use crate::storage::keys;
use crate::storage::versioned::decode_row;
use crate::tx::Tx;
use cairn_types::{Duration, Instant, Level};
use cairn_wire::mds::{ClusterEvent, Severity};

pub(crate) const LEVEL: Level = Level(6);
pub(crate) const RETENTION: &str = "mds.audit.retention";
pub(crate) const KEPT: &str = "mds.audit.kept";

/// Events of one class that a tick drops.
const DROPPED_MAX: usize = 1024;
const WARN_EVERY: Duration = Duration::from_secs(86_400);

/// Anyone can cause a failed login, so each class is counted by itself.
#[derive(Clone, Copy)]
enum Class {
    Changes = 1,
    Refusals = 2,
}

impl Class {
    const ALL: [Self; 2] = [Self::Changes, Self::Refusals];

    fn of(code: &str) -> Option<Self> {
        match code {
            "API-1001" | "API-1002" => Some(Self::Changes),
            "API-1003" | "API-1004" => Some(Self::Refusals),
            _ => None,
        }
    }

    fn event_key(self, number: u64) -> [u8; 17] {
        keys::two(keys::AUDIT, self as u64, number)
    }

    fn count_key(self) -> [u8; 17] {
        keys::two(keys::AUDIT, 0, self as u64)
    }

    fn count(self, tx: &Tx) -> u64 {
        tx.row(&self.count_key()).unwrap_or(0)
    }

    fn count_max(self, tx: &Tx) -> u64 {
        match self {
            Self::Changes => tx.config(KEPT),
            Self::Refusals => tx.config(KEPT) / 10,
        }
    }

    /// The number of the oldest event, and when it was added.
    fn oldest(self, tx: &Tx) -> Option<(u64, Instant)> {
        let (key, added_at) = tx.kv().scan(&self.event_key(0), &self.event_key(u64::MAX), 1).pop()?;
        Some((keys::number(&key, 9), decode_row(&added_at)))
    }
}

/// Keeps a new event if it is an audit event.
pub(super) fn note(tx: &mut Tx, event: &ClusterEvent) {
    let Some(class) = Class::of(&event.code).filter(|_| tx.level() >= LEVEL) else { return };
    let now = tx.globals.clock_ns;
    tx.put_row(&class.event_key(event.number), &now.0);
    tx.put_row(&class.count_key(), &(class.count(tx) + 1));
}

pub(super) fn keeps(tx: &Tx, number: u64) -> bool {
    Class::ALL.iter().any(|class| tx.kv().contains(&class.event_key(number)))
}

/// Keeps the audit events that were added at an earlier level.
pub(crate) fn adopt(tx: &mut Tx) {
    for (_, event) in tx.kv().scan_table(keys::EVENT, usize::MAX) {
        note(tx, &decode_record(&event));
    }
}

pub(crate) fn tick(tx: &mut Tx) {
    for class in Class::ALL {
        for _ in 0..DROPPED_MAX {
            let Some((number, added_at)) = class.oldest(tx) else { break };
            let age_seconds = tx.globals.clock_ns.saturating_since(added_at).as_secs();
            let is_expired = age_seconds >= tx.config(RETENTION);
            if !is_expired && class.count(tx) <= class.count_max(tx) {
                break;
            }
            tx.delete(&class.event_key(number));
            tx.put_row(&class.count_key(), &(class.count(tx) - 1));
            if number < tx.globals.first_event {
                events::delete(tx, number);
            }
            if !is_expired {
                warn_of_overflow(tx, age_seconds);
            }
        }
    }
}

fn warn_of_overflow(tx: &mut Tx, age_seconds: u64) {
    let key = keys::two(keys::AUDIT, 0, 0);
    let now = tx.globals.clock_ns;
    if tx.row(&key).is_some_and(|warned_at: Instant| now < warned_at + WARN_EVERY) {
        return;
    }
    tx.put_row(&key, &now.0);
    let text = format!("the audit log is full, and drops events after {} hours; raise {KEPT}", age_seconds / 3600);
    tx.event(Severity::Warning, "MDS-1080", text);
}
