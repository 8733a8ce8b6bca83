//! Which replicas may speak for a volume whose writer died.
//!
//! A store that drops the end of its log cannot tell a write that a crash cut short from a flushed one that was
//! damaged. A live writer sends such writes again, or has the store rejected. If the writer died too, only the other
//! replicas know. Until a holder has compared them, such a store is *unsure*: beside it alone, no other replica leaves
//! its set, and nothing is rebuilt.

use super::is_enabled;
use crate::command::Answer;
use crate::redundancy::repair::SECOND_NS;
use crate::state::Meta;
use crate::storage::keys;
use crate::storage::kv::Kv;
use crate::storage::record::{Chunk, Standing};
use cairn_stdx::planted;
use cairn_types::{ClientId, CsId, Epoch, VolumeId};
use cairn_wire::mds::{MdsReply, Severity};

/// A dead writer's lease is noticed to be void within this time.
const VOID_WITHIN_NS: u64 = 600 * SECOND_NS;

/// Whether the replicas that can be reached have all flushed writes of a chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Testimony {
    /// One of them is sure, or no other exists.
    Sure,
    /// Several unsure ones, and the others have been gone for so long that nobody waits for them.
    Likely,
    Lacking,
}

/// A server was admitted that has dropped the end of its log.
pub(crate) fn note_dropped_log<K: Kv>(meta: &mut Meta<K>, cs: CsId) {
    if is_enabled(meta) {
        let now_ns = meta.globals.clock_ns;
        meta.damage.dropped_logs.insert(cs, now_ns);
        meta.put_row(&keys::one(keys::DROPPED_LOG, cs.0.into()), &now_ns);
        meta.sweep_start(cs);
    }
}

/// The writer of a volume is gone, and has not given its lease back.
pub(crate) fn note_writer_gone<K: Kv>(meta: &mut Meta<K>, volume: VolumeId) {
    let key = keys::one(keys::UNCOMPARED, volume.0);
    if is_enabled(meta) && meta.kv.get(&key).is_none() {
        let now_ns = meta.globals.clock_ns;
        meta.put_row(&key, &now_ns);
        reevaluate(meta, volume, now_ns);
    }
}

/// The replicas of a volume were compared, or it is gone.
pub(crate) fn note_compared<K: Kv>(meta: &mut Meta<K>, volume: VolumeId) {
    let key = keys::one(keys::UNCOMPARED, volume.0);
    if let Some(since_ns) = is_enabled(meta).then(|| meta.row(&key)).flatten() {
        meta.delete(&key);
        reevaluate(meta, volume, since_ns);
    }
}

/// See [`cairn_wire::mds::damage::DamageRequest::Reconciled`].
pub(super) fn reconciled<K: Kv>(meta: &mut Meta<K>, client: ClientId, volume: VolumeId, epoch: Epoch) -> Answer {
    meta.held_inode(client, volume, epoch, true)?;
    note_compared(meta, volume);
    Ok(MdsReply::Done)
}

/// Looks at the chunks again whose state may depend on whether a volume was compared.
fn reevaluate<K: Kv>(meta: &mut Meta<K>, volume: VolumeId, since_ns: u64) {
    if meta.damage.dropped_logs.keys().any(|cs| is_unsure_since(meta, *cs, since_ns)) {
        let is_absent = |cs: &CsId| !meta.standing(*cs).answers() && meta.has_replica(*cs, volume);
        let absent: Vec<CsId> = meta.servers.keys().copied().filter(is_absent).collect();
        absent.into_iter().for_each(|cs| meta.sweep_start(cs));
    }
}

fn is_unsure_since<K: Kv>(meta: &Meta<K>, cs: CsId, since_ns: u64) -> bool {
    meta.damage.dropped_logs.get(&cs).is_some_and(|at_ns| at_ns + VOID_WITHIN_NS >= since_ns)
}

/// False when no replica at all is unsure.
pub(crate) fn is_any_unsure<K: Kv>(meta: &Meta<K>) -> bool {
    let is_unsure = |since_ns: u64| meta.damage.dropped_logs.keys().any(|cs| is_unsure_since(meta, *cs, since_ns));
    !meta.damage.dropped_logs.is_empty()
        && meta.table(keys::UNCOMPARED).iter().filter_map(|(key, _)| meta.row(key)).any(is_unsure)
}

/// True when the replica on `cs` may lack flushed writes.
pub(crate) fn is_unsure<K: Kv>(meta: &Meta<K>, chunk: &Chunk, cs: CsId) -> bool {
    let since_ns = || meta.row(&keys::one(keys::UNCOMPARED, meta.place(cs, chunk.id)?.0.0));
    meta.damage.dropped_logs.contains_key(&cs)
        && !planted!("unsure_replica_is_a_witness")
        && since_ns().is_some_and(|since_ns| is_unsure_since(meta, cs, since_ns))
}

/// What the current replicas on the servers that `answer` are worth.
pub(crate) fn testimony<K: Kv>(meta: &Meta<K>, chunk: &Chunk, answers: impl Fn(CsId) -> bool) -> Testimony {
    let is_member = |cs: &CsId| meta.servers.get(cs).is_some_and(|server| !server.dropped);
    let absent = || chunk.currents().filter(|cs| !answers(*cs)).filter(is_member);
    let present = || chunk.currents().filter(|cs| answers(*cs));
    let is_moot = meta.damage.dropped_logs.is_empty() || absent().next().is_none() || present().next().is_none();
    if is_moot || present().any(|cs| !is_unsure(meta, chunk, cs)) {
        Testimony::Sure
    } else if present().count() > 1 && absent().all(|cs| meta.standing(cs) == Standing::Gone) {
        Testimony::Likely
    } else {
        Testimony::Lacking
    }
}

/// True when a chunk must wait for a server that the cluster does not reach.
pub(crate) fn is_lacking<K: Kv>(meta: &Meta<K>, chunk: &Chunk) -> bool {
    testimony(meta, chunk, |cs| meta.standing(cs).answers()) == Testimony::Lacking
}

/// Says why a volume waits for `cs`, or what it risks by going on without it.
pub(crate) fn tell<K: Kv>(meta: &mut Meta<K>, volume: VolumeId, cs: CsId, testimony: Testimony) {
    let what = meta.what_is(volume);
    let why = "its writer died, and the servers that can be reached have dropped the end of their logs";
    let (code, text) = match testimony {
        Testimony::Sure => return,
        Testimony::Lacking => ("MDS-5012", format!("{what} waits for {cs}, which may have flushed writes: {why}")),
        Testimony::Likely => ("MDS-5013", format!("{what} goes on without {cs}, and may lack its last writes: {why}")),
    };
    meta.tell_of_copy(Severity::Error, code, cs, text);
}

/// A replica was built from unsure ones alone.
pub(crate) fn tell_of_rebuild<K: Kv>(meta: &mut Meta<K>, volume: VolumeId, chunk: &Chunk) {
    let testimony = testimony(meta, chunk, |cs| meta.standing(cs).answers());
    let absent = chunk.currents().find(|cs| !meta.standing(*cs).answers());
    absent.into_iter().for_each(|cs| tell(meta, volume, cs, testimony));
}

/// A take-over replaces a damaged block with what the others have, which is outdated if they have dropped its write.
pub(crate) fn tell_of_damaged_witness<K: Kv>(meta: &mut Meta<K>, chunk: &Chunk, cs: CsId) {
    let mut others = chunk.currents().filter(|other| *other != cs && !meta.is_marked(chunk, *other)).peekable();
    let is_alone = others.peek().is_some() && others.all(|other| is_unsure(meta, chunk, other));
    drop(others);
    if let Some((volume, _)) = is_alone.then(|| meta.place(cs, chunk.id)).flatten() {
        let why = "its writer died, and the other servers have dropped the end of their logs";
        let text = format!("{} is damaged on {cs}, and may lack its last writes: {why}", meta.what_is(volume));
        meta.tell_of_copy(Severity::Error, "MDS-5013", cs, text);
    }
}
