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
use crate::damage::witness::{self, Confidence};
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

/// Chunks from which one call removes a server: a terabyte at the default chunk size.
fn call_chunks() -> usize {
    limit!(16_384, 3)
}

/// The same limit for a tick, which continues a call that was told to retry.
fn tick_chunks() -> usize {
    limit!(8192, 2)
}

/// The leader notices a failed server within this time of a client's report. A client reports 0.5 s after a broken link
/// or 3 s after the last reply. The leader takes 1.5 s and 4 s.
const FAILURE_DETECTION_DELAY: Duration = Duration::from_secs(2);

/// How far a server has been taken out of the sets of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Exclusion {
    /// The epoch of the holder that asked.
    epoch: Epoch,
    /// The servers that answered it.
    answering: Vec<CsId>,
    /// See [`MdsReply::Excluded`]; of the chunks examined so far.
    needed: BTreeSet<CsId>,
    /// The next index to look at; none when all is done and the holder has yet to hear of it.
    next: Option<u64>,
}

/// The result of one step of an exclusion.
#[derive(Default)]
struct Step {
    /// The chunks, at most [`LIST_MAX`] of them.
    entries: Vec<ChunkEntry>,
    /// `entries` has all chunks of the step.
    complete: bool,
    changed: bool,
    /// The finding for the first chunk whose other replicas are unsure.
    doubt: Option<Confidence>,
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
        // The server is unreachable whether or not this call succeeds.
        self.own_step(|this| this.forget_answering(volume, cs));
        let key = keys::exclusion(volume, cs);
        let epoch = inode.lease.epoch;
        let begun: Option<Exclusion> = self.tx.record(&key).filter(|begun: &Exclusion| begun.epoch == epoch);
        let was_begun = begun.is_some();
        let mut exclusion =
            begun.unwrap_or_else(|| Exclusion { epoch, answering, needed: BTreeSet::new(), next: Some(0) });
        let step = self.own_step(|this| this.exclude_next(volume, cs, &mut exclusion, call_chunks()));
        // If the changes do not fit into the reply, the caller is notified like other holders and fetches the map.
        let is_told = !was_begun && exclusion.next.is_none() && step.complete;
        if step.changed {
            self.own_step(|this| this.probation().note_unreachable(cs));
            self.tx.push_map_changed(volume, inode, Some(client).filter(|_| is_told));
        }
        if exclusion.next.is_some() {
            self.tx.uncounted(|tx| tx.put_record(&key, &exclusion));
            return Err(MdsError::Unavailable(format!("{cs} is being removed from the replica sets of {volume}")));
        }
        if was_begun {
            self.tx.delete(&key);
        }
        Ok(MdsReply::Excluded { entries: step.entries, needed: exclusion.needed.into_iter().collect() })
    }

    /// As [`Tx::uncounted`](crate::tx::Tx::uncounted), for a step that needs more than the transaction.
    fn own_step<R>(&mut self, step: impl FnOnce(&mut Self) -> R) -> R {
        let writes = self.tx.writes();
        let result = step(self);
        self.tx.forget_writes_since(writes);
        result
    }

    /// Removes `cs` from the reachable servers on which other exclusions of this volume rely.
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

    /// Continues the exclusions whose holders were told to retry. Each gets an equal share of the tick.
    pub(crate) fn run_exclusions(&mut self, budget: crate::redundancy::background::Budget) {
        let all = self.tx.kv().scan_table(keys::EXCLUSION, usize::MAX);
        let share = (budget.share_of_exclusions(tick_chunks()) / all.len().max(1)).max(1);
        for (key, value) in all {
            let volume = VolumeId(keys::number(&key, 1));
            let cs = CsId(keys::number(&key, 9) as u32);
            let mut exclusion: Exclusion = decode_record(&value);
            let held = |inode: &Inode| inode.lease.epoch == exclusion.epoch && !inode.lease.is_free();
            let Some(inode) = leases::volume_inode(self.tx, volume).ok().filter(held) else {
                // The holder is gone, and the next one starts over.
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

    /// Removes a server from the sets of those of these chunks that can do without it. With `answering`, the holder
    /// reaches those servers but not this one. Without, its replicas are unusable.
    fn exclude(&mut self, volume: VolumeId, cs: CsId, mut indexes: Vec<u64>, answering: Option<&[CsId]>) -> Step {
        let dropping = chunks::dropping(self.tx, volume);
        indexes.retain(|index| !dropping.contains(index));
        // A client may still reach a server that was dropped, whose replicas are about to leave.
        let is_here = |cs: &CsId| self.fleet.servers.get(cs).is_some_and(|server| !server.dropped);
        let answering: Option<Vec<CsId>> =
            answering.map(|answering| answering.iter().copied().filter(is_here).collect());
        let mut step = Step { complete: indexes.len() <= LIST_MAX, ..Step::default() };
        for index in indexes {
            let old = chunks::chunk(self.tx, volume, index).expect("the index by server names chunks that exist");
            // Chunks of which the server still has a replica are answered whether they changed or not.
            let mut new = old.clone();
            let is_current = |_: &&Vec<CsId>| old.currents().any(|own| own == cs);
            let confidence = answering.as_ref().filter(is_current).map_or(Confidence::Sure, |answering| {
                witness::confidence(self.tx, &self.fleet, &self.upkeep, &old, |other| {
                    other != cs && answering.contains(&other)
                })
            });
            step.doubt = step.doubt.or(Some(confidence).filter(|confidence| *confidence != Confidence::Sure));
            if confidence == Confidence::Lacking {
                step.needed.extend(
                    old.currents().filter(|other| answering.iter().all(|reachable| !reachable.contains(other))),
                );
            } else if is_needed(&old, cs, answering.as_deref()) {
                // Nobody waits for a chunk that an operator has declared lost.
                if old.currents().any(|cs| self.fleet.servers.get(&cs).is_some_and(|server| !server.dropped)) {
                    step.needed.extend(old.currents());
                }
            } else if old.replica(cs).is_some() {
                new.bump_version();
                new.remove_from_set(cs, false);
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
        if let Some(confidence) = step.doubt {
            witness::log_unsure(self.tx, volume, cs, confidence);
        }
        step
    }
}

/// True while an exclusion has work left for a tick.
pub(crate) fn is_excluding(tx: &Tx) -> bool {
    let all = tx.kv().scan_table(keys::EXCLUSION, usize::MAX);
    all.iter().any(|(_, value)| decode_record::<Exclusion>(value).next.is_some())
}

/// When to plan the repair of a chunk whose client has excluded a server. That server may count as active a little
/// longer. If it got the chunk back meanwhile, every write would wait until the client reported it again.
fn queued_after_failure(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, chunk: &Chunk) -> Option<(u8, Instant)> {
    let (state, work) = repair::evaluate(tx, fleet, upkeep, chunk);
    let wait = if state == ChunkState::Blocked { Duration::ZERO } else { FAILURE_DETECTION_DELAY };
    work.map(|priority| (priority, tx.globals.clock_ns + wait))
}

/// True when a server has a current replica and no other is known to be there: when it is the last, or none of the
/// others is on a server that answers.
fn is_needed(chunk: &Chunk, cs: CsId, answering: Option<&[CsId]>) -> bool {
    let answers = |other: CsId| answering.is_none_or(|answering| answering.contains(&other));
    let is_there = |other: CsId| other != cs && (answers(other) || planted!("copies_leave_unheard"));
    chunk.currents().any(|own| own == cs) && !chunk.currents().any(is_there)
}
