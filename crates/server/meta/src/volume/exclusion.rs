//! Removes servers that a lease holder cannot reach from the replica sets of its volume.
//!
//! The holder could not fence such a server when it opened the volume, so it may proceed only after none of that
//! server's replicas counts any more. There may be hundreds of thousands, too many for one command. In that case the
//! holder is told to retry, ticks continue the work, and the call succeeds once it is done.
//!
//! A replica is removed only while another one is known to be available: the holder lists the servers that still answer
//! it. If a power failure takes down all servers of a chunk, or the holder itself is partitioned, none is removed.
//! Removing them one by one would leave the last as the only current replica, and the chunk would depend on that
//! server's return.

use crate::command::Answer;
use crate::damage::witness::{self, Testimony};
use crate::handlers::VolumeHandler;
use crate::nodes::fleet::Fleet;
use crate::redundancy::upkeep::Upkeep;
use crate::redundancy::{repair, unwritten};
use crate::state::decode_record;
use crate::storage::keys;
use crate::storage::record::{Chunk, ChunkState, Inode};
use crate::tx::Tx;
use crate::volume::{chunks, leases};
use cairn_stdx::{limit, planted};
use cairn_types::{ChunkId, ClientId, CsId, Duration, Epoch, Instant, VolumeId};
use cairn_wire::mds::{ChunkEntry, LIST_MAX, MdsError, MdsReply};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Chunks that a call takes a server from; a terabyte of them with chunks of the usual size.
fn call_chunks() -> usize {
    limit!(16_384, 3)
}

/// The same for a tick, on behalf of a call that has to come again.
fn tick_chunks() -> usize {
    limit!(8192, 2)
}

/// A server that does not answer a client is found silent by the metadata servers, too, within this time of the
/// client's report (which comes 0.5 s after a broken link or 3 s after the last answer; theirs after 1.5 s and 4 s).
const FAILURE_DETECTION_DELAY: Duration = Duration::from_secs(2);

/// How far a server has been taken out of the sets of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Exclusion {
    /// Of the holder that asked.
    epoch: Epoch,
    /// The servers that answered it.
    answering: Vec<CsId>,
    /// See [`MdsReply::Excluded`]; of the chunks looked at so far.
    needed: BTreeSet<CsId>,
    /// The next index to look at; none when all is done and the holder has yet to hear of it.
    next: Option<u64>,
}

/// What a step of it did.
#[derive(Default)]
struct Step {
    /// The chunks, at most [`LIST_MAX`] of them.
    entries: Vec<ChunkEntry>,
    /// All of them are there.
    complete: bool,
    changed: bool,
    /// Of the first chunk whose other replicas are unsure.
    doubt: Option<Testimony>,
    needed: BTreeSet<CsId>,
}

impl VolumeHandler<'_> {
    pub(crate) fn replica_failed(
        &mut self,
        client: ClientId,
        volume: VolumeId,
        epoch: Epoch,
        cs: CsId,
        chunks: &[ChunkId],
        answering: Vec<CsId>,
    ) -> Answer {
        let inode = leases::held_inode(self.tx, client, volume, epoch, false)?;
        if chunks.len() > LIST_MAX || answering.len() > LIST_MAX {
            return Err(MdsError::Invalid(format!(
                "at most {LIST_MAX} chunks (none means all) and {LIST_MAX} answering servers"
            )));
        }
        if chunks.is_empty() {
            return self.server_failed(client, volume, &inode, cs, answering);
        }
        let places = chunks.iter().filter_map(|chunk| chunks::place(self.tx, cs, *chunk));
        let indexes = places.filter(|(of, _)| *of == volume).map(|(_, index)| index).collect();
        let Step { entries, changed, needed, .. } = self.exclude(volume, cs, indexes, None);
        if changed {
            self.tx.push_map_changed(volume, &inode, Some(client));
        }
        Ok(MdsReply::Excluded { entries, needed: needed.into_iter().collect() })
    }

    /// Takes a server out of all sets of a volume.
    fn server_failed(
        &mut self,
        client: ClientId,
        volume: VolumeId,
        inode: &Inode,
        cs: CsId,
        answering: Vec<CsId>,
    ) -> Answer {
        // It is true whatever becomes of this call.
        self.own_step(|this| this.forget_answering(volume, cs));
        let key = keys::exclusion(volume, cs);
        let epoch = inode.lease.epoch;
        let begun: Option<Exclusion> = self.tx.record(&key).filter(|begun: &Exclusion| begun.epoch == epoch);
        let was_begun = begun.is_some();
        let mut exclusion =
            begun.unwrap_or_else(|| Exclusion { epoch, answering, needed: BTreeSet::new(), next: Some(0) });
        let step = self.own_step(|this| this.exclude_next(volume, cs, &mut exclusion, call_chunks()));
        // What does not fit into the answer is to be fetched: the caller gets news of the map as the others do.
        let is_told = !was_begun && exclusion.next.is_none() && step.complete;
        if step.changed {
            self.own_step(|this| this.probation().note_unreachable(cs));
            self.tx.push_map_changed(volume, inode, Some(client).filter(|_| is_told));
        }
        if exclusion.next.is_some() {
            self.tx.in_steps(|tx| tx.put_record(&key, &exclusion));
            return Err(MdsError::Unavailable(format!("{cs} is being removed from the replica sets of {volume}")));
        }
        if was_begun {
            self.tx.delete(&key);
        }
        Ok(MdsReply::Excluded { entries: step.entries, needed: exclusion.needed.into_iter().collect() })
    }

    /// As [`Tx::in_steps`](crate::tx::Tx::in_steps), for a step that needs more than the transaction.
    fn own_step<R>(&mut self, step: impl FnOnce(&mut Self) -> R) -> R {
        let writes = self.tx.writes();
        let result = step(self);
        self.tx.forget_writes_since(writes);
        result
    }

    /// A server beside which others leave sets does not answer any more.
    fn forget_answering(&mut self, volume: VolumeId, cs: CsId) {
        let prefix = keys::one(keys::EXCLUSION, volume.0);
        for (key, value) in self.tx.kv().scan_prefix(&prefix, usize::MAX) {
            let mut exclusion: Exclusion = decode_record(&value);
            if exclusion.answering.contains(&cs) {
                exclusion.answering.retain(|other| *other != cs);
                self.tx.put_record(&key, &exclusion);
            }
        }
    }

    /// Goes on for holders that were told to come again; all get equal shares of a tick.
    pub(crate) fn run_exclusions(&mut self, budget: crate::redundancy::background::Budget) {
        let all = self.tx.kv().scan_table(keys::EXCLUSION, usize::MAX);
        let share = (budget.share_of_exclusions(tick_chunks()) / all.len().max(1)).max(1);
        for (key, value) in all {
            let volume = VolumeId(keys::number(&key, 1));
            let cs = CsId(keys::number(&key, 9) as u32);
            let mut exclusion: Exclusion = decode_record(&value);
            let held = |inode: &Inode| inode.lease.epoch == exclusion.epoch && !inode.lease.is_free();
            let Some(inode) = leases::volume_inode(self.tx, volume).ok().filter(held) else {
                // Nobody will ask any more: the next holder begins anew.
                self.tx.delete(&key);
                continue;
            };
            if exclusion.next.is_none() {
                continue;
            }
            let step = self.exclude_next(volume, cs, &mut exclusion, share);
            if step.changed {
                self.tx.push_map_changed(volume, &inode, None);
            }
            self.tx.put_record(&key, &exclusion);
        }
    }

    /// Takes a server out of the sets of the next chunks of a volume, up to `limit`.
    fn exclude_next(&mut self, volume: VolumeId, cs: CsId, exclusion: &mut Exclusion, limit: usize) -> Step {
        let Some(from) = exclusion.next else { return Step::default() };
        let first = keys::replica(cs, volume, from);
        let end = keys::replica(cs, VolumeId(volume.0 + 1), 0);
        let found = self.tx.kv().scan(&first, &end, limit);
        let indexes: Vec<u64> = found.iter().map(|(key, _)| keys::number(key, 13)).collect();
        exclusion.next = indexes.last().filter(|_| indexes.len() == limit).map(|last| last + 1);
        let mut step = self.exclude(volume, cs, indexes, Some(&exclusion.answering));
        exclusion.needed.append(&mut step.needed);
        step
    }

    /// Takes a server out of the sets of these chunks, where it is not needed: because nothing is heard of it, but of
    /// the servers `answering`; or because its copies are of no use.
    fn exclude(&mut self, volume: VolumeId, cs: CsId, mut indexes: Vec<u64>, answering: Option<&[CsId]>) -> Step {
        let dropping = chunks::dropping(self.tx, volume);
        indexes.retain(|index| !dropping.contains(index));
        // A client may still reach a server that was dropped, whose copies are about to leave.
        let is_here = |cs: &CsId| self.fleet.servers.get(cs).is_some_and(|server| !server.dropped);
        let answering: Option<Vec<CsId>> =
            answering.map(|answering| answering.iter().copied().filter(is_here).collect());
        let mut step = Step { complete: indexes.len() <= LIST_MAX, ..Step::default() };
        for index in indexes {
            let old = chunks::chunk(self.tx, volume, index).expect("the index by server names chunks that exist");
            // Chunks of which the server still has a copy are answered whether they changed or not.
            let mut new = old.clone();
            let is_current = |_: &&Vec<CsId>| old.currents().any(|own| own == cs);
            let testimony = answering.as_ref().filter(is_current).map_or(Testimony::Sure, |answering| {
                witness::testimony(self.tx, &self.fleet, &self.upkeep, &old, |other| {
                    other != cs && answering.contains(&other)
                })
            });
            step.doubt = step.doubt.or(Some(testimony).filter(|testimony| *testimony != Testimony::Sure));
            if testimony == Testimony::Lacking {
                step.needed.extend(
                    old.currents().filter(|other| answering.iter().all(|reachable| !reachable.contains(other))),
                );
            } else if is_needed(&old, cs, answering.as_deref()) {
                // What is lost for good by the word of an operator is not waited for.
                if old.currents().any(|cs| self.fleet.servers.get(&cs).is_some_and(|server| !server.dropped)) {
                    step.needed.extend(old.currents());
                }
            } else if old.replica(cs).is_some() {
                new.bump();
                new.take_out(cs, false);
                if answering.is_some() {
                    unwritten::note_left(self.tx, volume, &old, &mut new, cs);
                    new.queued = queued_after_failure(self.tx, &self.fleet, &self.upkeep, &new);
                }
                if planted!("replica_forgotten_in_version_change") && new.current() > 1 {
                    new.replicas.pop();
                }
                self.chunks().set_chunk(volume, index, Some(&old), Some(&mut new), false);
                step.changed = true;
            }
            if step.entries.len() < LIST_MAX {
                step.entries.push(chunks::map_entry(&self.fleet, volume, index, &new));
            }
        }
        if let Some(testimony) = step.doubt {
            witness::tell(self.tx, volume, cs, testimony);
        }
        step
    }
}

/// True while a tick has something to do for them.
pub(crate) fn is_excluding(tx: &Tx) -> bool {
    let all = tx.kv().scan_table(keys::EXCLUSION, usize::MAX);
    all.iter().any(|(_, value)| decode_record::<Exclusion>(value).next.is_some())
}

/// When to plan for a chunk that lost the copy of a server that does not answer its client. Such a server may count
/// as active a little longer; if it were given the chunk back meanwhile, every write would wait for it until the
/// client has reported it once more.
fn queued_after_failure(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, chunk: &Chunk) -> Option<(u8, Instant)> {
    let (state, work) = repair::evaluate(tx, fleet, upkeep, chunk);
    let wait = if state == ChunkState::Blocked { Duration::ZERO } else { FAILURE_DETECTION_DELAY };
    work.map(|priority| (priority, tx.globals.clock_ns + wait))
}

/// True when a server has a current copy and no other is known to be there: when it is the last, or none of the others
/// is on a server that answers.
fn is_needed(chunk: &Chunk, cs: CsId, answering: Option<&[CsId]>) -> bool {
    let answers = |other: CsId| answering.is_none_or(|answering| answering.contains(&other));
    let is_there = |other: CsId| other != cs && (answers(other) || planted!("copies_leave_unheard"));
    chunk.currents().any(|own| own == cs) && !chunk.currents().any(is_there)
}
