//! An old replica whose resync fails is deleted only after its successor exists, or when its server needs the space.
//!
//! The resync may have failed because the only current replica is behind a bad network. The old one is then all that is
//! left if that host is lost.

use crate::monitor::health_events;
use crate::redundancy::damaged;
use crate::redundancy::upkeep::Upkeep;
use crate::storage::record::Chunk;
use crate::tx::Tx;
use cairn_stdx::planted;
use cairn_types::{CsId, Level};
use cairn_wire::mds::Severity;

/// Every metadata server must decide alike, and those of level 5 delete the replica.
pub(crate) const LEVEL: Level = Level(6);

/// True when the unfinished replica on `cs` began with data of its own, in which no damage is known.
pub(crate) fn is_kept(tx: &Tx, upkeep: &Upkeep, chunk: &Chunk, cs: CsId) -> bool {
    let has_own_data = !chunk.anew.contains(&cs) && !damaged::is_marked(upkeep, chunk, cs);
    tx.level() >= LEVEL && has_own_data && !planted!("failed_resync_deletes_the_copy")
}

/// The stale replica on `cs` was never complete, so `damage accept-older` offers any other first.
pub(crate) fn offer_last(tx: &Tx, chunk: &mut Chunk, cs: CsId) {
    let position = chunk.stale.iter().position(|stale| stale.cs == cs);
    if let Some(position) = position.filter(|position| *position > 0 && tx.level() >= LEVEL) {
        chunk.stale[position].failed = true;
        chunk.stale[..=position].rotate_right(1);
    }
}

/// The stale replica on `cs` is resynchronized again only if no other server can take the chunk.
pub(crate) fn try_others_first(chunk: &mut Chunk, cs: CsId) {
    for stale in chunk.stale.iter_mut().filter(|stale| stale.cs == cs) {
        stale.failed = true;
    }
}

/// Logs an event if the step from `old` to `new` deletes an old replica that would be kept but for its space.
pub(crate) fn log_if_deleted(tx: &mut Tx, upkeep: &Upkeep, old: &Chunk, new: &Chunk, cs: CsId) {
    if is_kept(tx, upkeep, old, cs) && !new.has_stale(cs) {
        let text = format!("{cs} has no space to bring its old replica of {} up to date, so it deletes it", old.id);
        health_events::log_replica_failure(tx, Severity::Warning, "MDS-5010", cs, text);
    }
}
