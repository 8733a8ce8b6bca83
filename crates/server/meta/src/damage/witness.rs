//! Decides which replicas can be trusted after the writer of a volume has died.
//!
//! A store that drops the end of its log cannot tell a write that a crash cut short from a flushed one that was
//! damaged. A live writer sends such writes again, or has the store rejected. If the writer died too, only the other
//! replicas know. Until a holder has compared them, such a store is *unsure*: beside it alone, no other replica leaves
//! its set, and nothing is rebuilt.

use super::is_enabled;
use crate::command::Answer;
use crate::handlers::DamageHandler;
use crate::monitor::health_events;
use crate::nodes::fleet::Fleet;
use crate::redundancy::repair::{self};
use crate::redundancy::upkeep::Upkeep;
use crate::redundancy::{background, damaged};
use crate::storage::keys;
use crate::storage::record::{Chunk, Standing};
use crate::tx::Tx;
use crate::volume::{chunks, leases};
use cairn_stdx::planted;
use cairn_types::{ClientId, CsId, Duration, Epoch, Instant, VolumeId};
use cairn_wire::mds::{MdsReply, Severity};

/// A dead writer's lease is noticed to have expired within this time.
const EXPIRY_NOTICED_WITHIN: Duration = Duration::from_secs(600);

/// Whether the replicas that can be reached have all flushed writes of a chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Confidence {
    /// One of them has its whole log, or no other replica exists.
    Sure,
    /// Several unsure replicas are reachable, and the others are offline.
    Likely,
    Lacking,
}

impl DamageHandler<'_> {
    /// A server was admitted that has dropped the end of its log.
    pub(crate) fn note_dropped_log(&mut self, cs: CsId) {
        if is_enabled(self.tx) {
            let now = self.tx.globals.clock_ns;
            self.upkeep.damage.dropped_logs.insert(cs, now);
            self.tx.put_row(&keys::one(keys::DROPPED_LOG, cs.0.into()), &now.0);
            background::sweep_start(self.tx, cs);
        }
    }
}

/// The writer of a volume is gone, and has not given its lease back.
pub(crate) fn note_writer_gone(tx: &mut Tx, fleet: &Fleet, upkeep: &Upkeep, volume: VolumeId) {
    let key = keys::one(keys::UNCOMPARED, volume.0);
    if is_enabled(tx) && !tx.kv().contains(&key) {
        let now = tx.globals.clock_ns;
        tx.put_row(&key, &now.0);
        reevaluate(tx, fleet, upkeep, volume, now);
    }
}

/// True from the death of a writer until the next holder has compared the replicas.
pub(crate) fn is_uncompared(tx: &Tx, volume: VolumeId) -> bool {
    tx.kv().contains(&keys::one(keys::UNCOMPARED, volume.0))
}

/// The replicas of a volume were compared, or it is gone.
pub(crate) fn note_compared(tx: &mut Tx, fleet: &Fleet, upkeep: &Upkeep, volume: VolumeId) {
    let key = keys::one(keys::UNCOMPARED, volume.0);
    if let Some(since) = is_enabled(tx).then(|| tx.row(&key)).flatten() {
        tx.delete(&key);
        reevaluate(tx, fleet, upkeep, volume, since);
    }
}

/// A holder reports that it has compared the replicas of a volume.
pub(super) fn reconciled(
    tx: &mut Tx,
    fleet: &Fleet,
    upkeep: &Upkeep,
    client: ClientId,
    volume: VolumeId,
    epoch: Epoch,
) -> Answer {
    leases::held_inode(tx, client, volume, epoch, true)?;
    note_compared(tx, fleet, upkeep, volume);
    Ok(MdsReply::Done)
}

/// Examines the chunks again whose state may depend on whether a volume was compared.
fn reevaluate(tx: &mut Tx, fleet: &Fleet, upkeep: &Upkeep, volume: VolumeId, since: Instant) {
    if upkeep.damage.dropped_logs.keys().any(|cs| is_unsure_since(upkeep, *cs, since)) {
        let is_absent = |cs: &CsId| !repair::standing(fleet, *cs).answers() && leases::has_replica(tx, *cs, volume);
        let absent: Vec<CsId> = fleet.servers.keys().copied().filter(is_absent).collect();
        for cs in absent {
            background::sweep_start(tx, cs);
        }
    }
}

fn is_unsure_since(upkeep: &Upkeep, cs: CsId, since: Instant) -> bool {
    upkeep.damage.dropped_logs.get(&cs).is_some_and(|dropped_at| *dropped_at + EXPIRY_NOTICED_WITHIN >= since)
}

/// False when no replica at all is unsure.
pub(crate) fn is_any_unsure(tx: &Tx, upkeep: &Upkeep) -> bool {
    let is_unsure = |since: Instant| upkeep.damage.dropped_logs.keys().any(|cs| is_unsure_since(upkeep, *cs, since));
    !upkeep.damage.dropped_logs.is_empty()
        && crate::check::table(tx, keys::UNCOMPARED).iter().filter_map(|(key, _)| tx.row(key)).any(is_unsure)
}

/// True when the replica on `cs` may lack flushed writes.
pub(crate) fn is_unsure(tx: &Tx, upkeep: &Upkeep, chunk: &Chunk, cs: CsId) -> bool {
    let since = || tx.row(&keys::one(keys::UNCOMPARED, chunks::place(tx, cs, chunk.id)?.0.0));
    upkeep.damage.dropped_logs.contains_key(&cs)
        && !planted!("unsure_replica_is_a_witness")
        && since().is_some_and(|since| is_unsure_since(upkeep, cs, since))
}

/// How far the current replicas on the reachable servers can be trusted.
pub(crate) fn confidence(
    tx: &Tx,
    fleet: &Fleet,
    upkeep: &Upkeep,
    chunk: &Chunk,
    answers: impl Fn(CsId) -> bool,
) -> Confidence {
    let is_member = |cs: &CsId| fleet.servers.get(cs).is_some_and(|server| !server.dropped);
    let absent = || chunk.currents().filter(|cs| !answers(*cs)).filter(is_member);
    let present = || chunk.currents().filter(|cs| answers(*cs));
    let is_moot = upkeep.damage.dropped_logs.is_empty() || absent().next().is_none() || present().next().is_none();
    if is_moot || present().any(|cs| !is_unsure(tx, upkeep, chunk, cs)) {
        Confidence::Sure
    } else if present().count() > 1 && absent().all(|cs| repair::standing(fleet, cs) == Standing::Gone) {
        Confidence::Likely
    } else {
        Confidence::Lacking
    }
}

/// True when a chunk must wait for a server that the cluster does not reach.
pub(crate) fn is_lacking(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, chunk: &Chunk) -> bool {
    confidence(tx, fleet, upkeep, chunk, |cs| repair::standing(fleet, cs).answers()) == Confidence::Lacking
}

/// Logs why a volume waits for `cs`, or what it risks by continuing without it.
pub(crate) fn log_unsure(tx: &mut Tx, volume: VolumeId, cs: CsId, confidence: Confidence) {
    let what = health_events::describe_volume(tx, volume);
    let why = "its writer died, and the servers that can be reached have dropped the end of their logs";
    let (code, text) = match confidence {
        Confidence::Sure => return,
        Confidence::Lacking => ("MDS-5012", format!("{what} waits for {cs}, which may have flushed writes: {why}")),
        Confidence::Likely => ("MDS-5013", format!("{what} goes on without {cs}, and may lack its last writes: {why}")),
    };
    health_events::log_replica_failure(tx, Severity::Error, code, cs, text);
}

/// A replica was built from unsure ones alone.
pub(crate) fn log_unsure_rebuild(tx: &mut Tx, fleet: &Fleet, upkeep: &Upkeep, volume: VolumeId, chunk: &Chunk) {
    let confidence = confidence(tx, fleet, upkeep, chunk, |cs| repair::standing(fleet, cs).answers());
    let absent = chunk.currents().find(|cs| !repair::standing(fleet, *cs).answers());
    if let Some(cs) = absent {
        log_unsure(tx, volume, cs, confidence);
    }
}

/// A take-over replaces a damaged block with what the others have, which is outdated if they have dropped its write.
pub(crate) fn log_damaged_witness(tx: &mut Tx, upkeep: &Upkeep, chunk: &Chunk, cs: CsId) {
    let mut others =
        chunk.currents().filter(|other| *other != cs && !damaged::is_marked(upkeep, chunk, *other)).peekable();
    let is_alone = others.peek().is_some() && others.all(|other| is_unsure(tx, upkeep, chunk, other));
    drop(others);
    if let Some((volume, _)) = is_alone.then(|| chunks::place(tx, cs, chunk.id)).flatten() {
        let why = "its writer died, and the other servers have dropped the end of their logs";
        let text = format!(
            "{} is damaged on {cs}, and may lack its last writes: {why}",
            health_events::describe_volume(tx, volume)
        );
        health_events::log_replica_failure(tx, Severity::Error, "MDS-5013", cs, text);
    }
}
