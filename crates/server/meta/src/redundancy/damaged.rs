//! Repair of *torn* chunks, in which every reachable replica has a damaged block.
//!
//! The metadata does not record which blocks each replica can still read. So three rules apply until one replica is
//! intact again:
//!
//! 1. **A replica that was ever complete is not deleted**, for any reason, unless a reachable current replica was built
//!    from it. The only replica with no data of its own is one that started empty, is incomplete and never left the
//!    set.
//! 2. **All reachable replicas are merged into one.** A new replica is built from all of them. It has every block that
//!    any of them could read, so it *covers* them ([`Chunk::gathered`], with its server first). When another server
//!    with a replica returns, another merged replica is built. All stale replicas are brought up to date first, because
//!    they may have the missing blocks.
//! 3. **One extra replica is kept**: the one that covers the others. Beyond that, covered replicas are deleted, as are
//!    those on draining servers.
//!
//! The replicas are read in full once an hour. One that reads without error, because the blocks were overwritten or are
//! readable again, is intact, and the chunk is then repaired like any other.

use crate::config;
use crate::handlers::DamageHandler;
use crate::monitor::health_events;
use crate::nodes::fleet::Fleet;
use crate::nodes::removal;
use crate::redundancy::repair::{self, RETRY_WAIT};
use crate::redundancy::upkeep::Upkeep;
use crate::storage::keys;
use crate::storage::record::{Chunk, Damage, Order, OrderKindRecord, Standing};
use crate::tx::Tx;
use crate::volume::chunks;
use cairn_types::{ChunkId, CsId, Duration, Instant, VolumeId};
use cairn_wire::mds::damage::Place;
use cairn_wire::mds::{OrderDone, ReplicaRole, Severity};

/// How often the replicas of a torn chunk are verified.
const CHECK_PERIOD: Duration = Duration::from_secs(3600);

impl Chunk {
    /// Updates [`Chunk::gathered`] after a change of the set.
    pub(crate) fn note_gathered(&mut self) {
        let currents: Vec<CsId> = self.currents().collect();
        if self.gathered.first().is_none_or(|holder| !currents.contains(holder)) {
            self.gathered.clear();
        }
        self.gathered.retain(|cs| currents.contains(cs));
    }
}

impl DamageHandler<'_> {
    /// Marks a replica as damaged at `block`. With `is_old`, the damage was found long ago and may have been repaired
    /// since.
    pub(crate) fn mark(&mut self, chunk: &Chunk, cs: CsId, block: u32, is_old: bool) {
        let is_new = self.upkeep.damaged.insert((chunk.id, cs));
        let seen_ns = if is_old { Instant(0) } else { self.tx.globals.clock_ns };
        self.tx.put_record(&keys::damaged(cs, chunk.id), &Damage { block, seen_ns });
        if is_new && crate::damage::is_enabled(self.tx) {
            removal::forget_surveys(self.tx, self.fleet, self.upkeep, chunk);
            crate::damage::witness::log_damaged_witness(self.tx, self.upkeep, chunk, cs);
        }
    }

    /// Flags the damage mark of a replica, if it has one, as possibly outdated.
    pub(crate) fn outdate_mark(&mut self, chunk: &Chunk, cs: CsId) {
        if let Some(Damage { block, .. }) = damage(self.tx, chunk, cs).filter(|known| known.seen_ns > Instant(0)) {
            self.mark(chunk, cs, block, true);
        }
    }

    /// A replica was found to lack a block, and may lack earlier ones.
    pub(crate) fn lower_mark(&mut self, chunk: &Chunk, cs: CsId, block: u32) {
        if damage(self.tx, chunk, cs).is_none_or(|known| known.block > block) {
            self.mark(chunk, cs, block, true);
        }
    }

    /// Records that a rebuilt replica lacks the blocks that no source could read. `lost` is the first of them.
    pub(crate) fn note_lost(
        &mut self,
        place: Place,
        old: &Chunk,
        new: &mut Chunk,
        cs: CsId,
        done: &OrderDone,
        lost: u32,
    ) {
        // A replica that was damaged during the rebuild, or existed before it, may lack blocks that others have.
        let covers = old.anew.contains(&cs) && !is_marked(self.upkeep, old, cs) && !done.sources.is_empty();
        let sources = done.sources.iter().copied().filter(|source| old.currents().any(|other| other == *source));
        let all: Vec<CsId> = [cs].into_iter().chain(sources).collect();
        for other in &all {
            self.mark(new, *other, lost, false);
        }
        new.gathered = if covers { all } else { Vec::new() };
        self.log_loss(place, new.id, cs, lost);
    }

    pub(crate) fn log_loss(&mut self, place: Place, id: ChunkId, cs: CsId, block: u32) {
        let (volume, index) = place;
        // Events are part of the state, so all members of a group must word them alike.
        let (whose, how) = if crate::damage::is_enabled(self.tx) {
            (
                format!(" (chunk {index} of {})", health_events::describe_volume(self.tx, volume)),
                "; `cairn damage list` has the ranges",
            )
        } else {
            (String::new(), "")
        };
        let text = format!(
            "no reachable replica of {id}{whose} has block {block} intact, and other blocks may be affected: reads of \
             them fail until they are overwritten, or a server with an intact replica returns{how}"
        );
        health_events::log_replica_failure(self.tx, Severity::Error, "MDS-5011", cs, text);
    }

    /// Cancels a running check, which may already have passed the newly damaged block.
    pub(crate) fn cancel_check(&mut self, cs: CsId, chunk: ChunkId) {
        let standing: Option<Order> = self.tx.record(&keys::order(cs, chunk));
        if standing.is_some_and(|order| order.kind == OrderKindRecord::Check) {
            self.chunks().set_order(cs, chunk, standing, None);
        }
    }

    /// Records further or repeated damage of a replica. It no longer covers the others.
    pub(crate) fn more_damaged(&mut self, cs: CsId, volume: VolumeId, index: u64, old: &Chunk, block: u32) {
        let Some(known) = damage(self.tx, old, cs) else { return };
        self.mark(old, cs, known.block.min(block), false);
        if old.gathered.first() == Some(&cs) {
            let mut new = Chunk { gathered: Vec::new(), ..old.clone() };
            self.chunks().change_chunk(volume, index, old, &mut new);
        }
    }

    /// Orders a check of a chunk's damaged replicas when one of them is due. They are checked together, because the
    /// results are compared. Those that were checked recently are skipped.
    pub(crate) fn check_replicas(&mut self, volume: VolumeId, index: u64, chunk: &Chunk) {
        let is_marked =
            |cs: &CsId| self::is_marked(self.upkeep, chunk, *cs) && repair::standing(self.fleet, *cs).answers();
        let is_torn = self::is_torn(self.fleet, self.upkeep, chunk);
        let marked = chunk.currents().filter(is_marked).filter(|cs| is_torn || was_seen(self.tx, chunk, *cs));
        let marked: Vec<CsId> = marked.collect();
        if !marked.iter().any(|cs| age_of_mark(self.tx, chunk, *cs).1) {
            return;
        }
        for cs in marked {
            let (age, is_due) = age_of_mark(self.tx, chunk, cs);
            let is_wanted = is_due || age >= CHECK_PERIOD / 2;
            if is_wanted && self.tx.record::<Order>(&keys::order(cs, chunk.id)).is_none() {
                let order = Order { kind: OrderKindRecord::Check, volume, index, version: chunk.version };
                self.chunks().set_order(cs, chunk.id, None, Some(order));
            }
        }
    }

    /// Handles the result of a replica's check.
    pub(crate) fn check_done(&mut self, cs: CsId, done: &OrderDone, order: Order) {
        self.chunks().set_order(cs, done.chunk, Some(order), None);
        let old = chunks::chunk(self.tx, order.volume, order.index).filter(|chunk| chunk.id == done.chunk);
        let is_current = |chunk: &Chunk| chunk.replica(cs).is_some_and(|replica| replica.role == ReplicaRole::Current);
        let Some(old) = old.filter(|old| is_current(old) && is_marked(self.upkeep, old, cs)) else { return };
        let mut new = old.clone();
        if done.error.is_some() && crate::damage::is_enabled(self.tx) {
            new.queued = new.queued.map(|(priority, _)| (priority, self.tx.globals.clock_ns + RETRY_WAIT));
        }
        match done.lost {
            // The check failed, so the replica counts as damaged until the next one.
            _ if done.error.is_some() => {
                let known = self::damage(self.tx, &old, cs).map_or(0, |damage| damage.block);
                self.mark(&old, cs, known, false);
            }
            Some(block) => self.mark(&old, cs, block, false),
            None => {
                self.upkeep.damaged.remove(&(old.id, cs));
                self.tx.delete(&keys::damaged(cs, old.id));
                new.gathered.clear();
            }
        }
        self.chunks().change_chunk(order.volume, order.index, &old, &mut new);
    }
}

/// True for a replica with a block that is known to be damaged there.
pub(crate) fn is_marked(upkeep: &Upkeep, chunk: &Chunk, cs: CsId) -> bool {
    !upkeep.damaged.is_empty() && upkeep.damaged.contains(&(chunk.id, cs))
}

fn damage(tx: &Tx, chunk: &Chunk, cs: CsId) -> Option<Damage> {
    tx.record(&keys::damaged(cs, chunk.id))
}

/// True when no reachable current replica is intact. If none is reachable, all current ones are considered.
pub(crate) fn is_torn(fleet: &Fleet, upkeep: &Upkeep, chunk: &Chunk) -> bool {
    if upkeep.damaged.is_empty() {
        return false;
    }
    let answers = |cs: &CsId| repair::standing(fleet, *cs).answers();
    let is_offline = !chunk.currents().any(|cs| answers(&cs));
    chunk.currents().filter(|cs| is_offline || answers(cs)).all(|cs| is_marked(upkeep, chunk, cs))
}

/// True when a reachable current replica was built from the one on `cs`, and has all of its readable blocks.
pub(crate) fn is_covered(tx: &Tx, fleet: &Fleet, chunk: &Chunk, cs: CsId) -> bool {
    let Some((holder, others)) = chunk.gathered.split_first() else { return false };
    // Only the first damaged block of each replica is known. The one whose damage starts later has a block that the
    // other lacks.
    let first_bad = |cs| self::damage(tx, chunk, cs).map(|damage| damage.block);
    others.contains(&cs) && repair::standing(fleet, *holder) == Standing::Good && first_bad(cs) <= first_bad(*holder)
}

/// True when the replica on `cs` may be deleted, because its data exists elsewhere.
pub(crate) fn may_delete(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, chunk: &Chunk, cs: CsId) -> bool {
    !is_torn(fleet, upkeep, chunk) || chunk.anew.contains(&cs) || is_covered(tx, fleet, chunk, cs)
}

/// True when a torn chunk has reachable replicas that are not gathered in one.
pub(crate) fn is_scattered(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, chunk: &Chunk) -> bool {
    // A replica on an inactive server may be intact.
    let is_silent = |cs| matches!(repair::standing(fleet, cs), Standing::Silent | Standing::SilentLeaving);
    if !is_torn(fleet, upkeep, chunk) || chunk.currents().any(is_silent) {
        return false;
    }
    let in_reach: Vec<CsId> = chunk.currents().filter(|cs| repair::standing(fleet, *cs).answers()).collect();
    let holder = if let [only] = in_reach[..] { Some(only) } else { chunk.gathered.first().copied() };
    let is_holder = |cs: CsId| holder == Some(cs) && repair::standing(fleet, cs) == Standing::Good;
    !in_reach.iter().all(|cs| is_holder(*cs) || is_covered(tx, fleet, chunk, *cs))
}

/// Reachable servers with a stale replica of a torn chunk, which may have what is missing.
pub(crate) fn returning(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, chunk: &Chunk) -> Vec<CsId> {
    if chunk.stale.is_empty() || config::on_hold(tx) || !is_torn(fleet, upkeep, chunk) {
        return Vec::new();
    }
    let is_back = chunk.stale.iter().filter(|stale| !stale.deleting && !stale.failed);
    is_back.map(|stale| stale.cs).filter(|cs| repair::standing(fleet, *cs).answers()).collect()
}

/// The next replica of a torn chunk to delete, if any. `spare` replicas may stay beyond the normal count.
pub(crate) fn next_covered(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, chunk: &Chunk, spare: usize) -> Option<CsId> {
    if chunk.gathered.is_empty() || config::on_hold(tx) || !is_torn(fleet, upkeep, chunk) {
        return None;
    }
    let staying = chunk.currents().filter(|cs| repair::standing(fleet, *cs) == Standing::Good).count();
    let wanted = usize::from(chunk.replicas_normal);
    let covered = || chunk.replicas.iter().filter(|replica| is_covered(tx, fleet, chunk, replica.cs));
    let leaving = covered().find(|replica| repair::standing(fleet, replica.cs) == Standing::Leaving);
    let leaving = leaving.filter(|_| staying >= wanted);
    // The newest replica is deleted first, because the disk that first stored a block may read it again one day.
    let latest = || {
        let staying_here = covered().filter(|replica| repair::standing(fleet, replica.cs) == Standing::Good);
        staying_here.max_by_key(|replica| (replica.since, replica.cs)).filter(|_| staying > wanted + spare)
    };
    leaving.or_else(latest).map(|replica| replica.cs)
}

/// How long ago the mark of a replica was set or confirmed, and whether it is time to look again.
fn age_of_mark(tx: &Tx, chunk: &Chunk, cs: CsId) -> (Duration, bool) {
    let seen_ns = self::damage(tx, chunk, cs).map_or(Instant(0), |damage| damage.seen_ns);
    let age = tx.globals.clock_ns.saturating_since(seen_ns);
    (age, seen_ns == Instant(0) || age >= CHECK_PERIOD)
}

/// False for a mark from before the replica's resync. If an intact replica exists, such a one is replaced at once.
fn was_seen(tx: &Tx, chunk: &Chunk, cs: CsId) -> bool {
    self::damage(tx, chunk, cs).is_some_and(|damage| damage.seen_ns > Instant(0))
}

/// True for a reachable replica whose mark may be outdated, because its check is running or due. Without a result for
/// two check periods, it counts as damaged.
pub(crate) fn is_in_doubt(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, chunk: &Chunk, cs: CsId) -> bool {
    if !is_marked(upkeep, chunk, cs) || !repair::standing(fleet, cs).answers() || !was_seen(tx, chunk, cs) {
        return false;
    }
    let standing: Option<Order> = tx.record(&keys::order(cs, chunk.id));
    let (age, is_due) = age_of_mark(tx, chunk, cs);
    let is_checked = standing.is_some_and(|order| order.kind == OrderKindRecord::Check);
    (is_checked || is_due) && age < 2 * CHECK_PERIOD
}
