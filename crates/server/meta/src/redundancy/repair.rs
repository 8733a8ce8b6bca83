//! Repair: evaluates the state of a chunk, plans the next step and issues the orders for it.
//!
//! A chunk that needs work is in the repair queue. The priorities are blocked, urgent, degraded and cleanup, in that
//! order. A rebuild starts with a version change that adds a rebuilding replica, which receives all writes from then
//! on. When its server reports that the remaining data is copied, a second version change promotes it. Stale replicas
//! on returning servers are resynchronized in preference to building new ones. Surplus and damaged replicas are removed
//! only after the others are current.

use crate::config;
use crate::damage::{losses, witness};
use crate::handlers::RedundancyHandler;
use crate::monitor::health_events;
use crate::nodes::fleet::Fleet;
use crate::nodes::servers;
use crate::nodes::sessions::Sessions;
use crate::redundancy::locality::Home;
use crate::redundancy::placement::{self, PlacementRequest};
use crate::redundancy::upkeep::Upkeep;
use crate::redundancy::{damaged, hybrid, old_copies, out_of_space, probation, queue, reach, rebalance};
use crate::redundancy::{reserve, unwritten};
use crate::state::truncated;
use crate::storage::keys;
use crate::storage::record::{Chunk, ChunkState, Inode, Order, Policy, Standing};
use crate::stripes;
use crate::tx::Tx;
use crate::volume::chunks;
use cairn_stdx::planted;
use cairn_types::{CsId, Duration, InodeId, VolumeId};
use cairn_wire::mds::{BLOCKED_COPIES_EXTRA, OrderDone, PRIORITY_BLOCKED, Replica, ReplicaRole, Severity};

/// Priority of a degraded chunk with stale replicas.
pub(crate) const PRIORITY_URGENT: u8 = 1;
/// Priority of a degraded chunk.
pub(crate) const PRIORITY_DEGRADED: u8 = 2;
/// Priority of moving replicas away and of removing surplus ones.
pub(crate) const PRIORITY_MOVE: u8 = 3;
/// Priority of deleting stale replicas.
pub(crate) const PRIORITY_TIDY: u8 = 4;

/// The retry delay while all suitable servers are busy.
const RETRY_BUSY: Duration = Duration::from_secs(1);
/// The retry delay while a chunk waits for a server to return, or repair is suspended.
pub(crate) const RETRY_WAIT: Duration = Duration::from_secs(10);
/// The retry delay for the resync of a stale replica that may have blocks which no other has.
const RETRY_OLD: Duration = Duration::from_secs(600);
/// The retry delay when no server is suitable, or a rebuild has failed.
pub(crate) const RETRY_NO_TARGET: Duration = Duration::from_secs(30);

/// The priority of a rebuild for a chunk in this state.
pub(crate) fn priority_of(state: ChunkState) -> u8 {
    match state {
        ChunkState::Blocked => PRIORITY_BLOCKED,
        ChunkState::Urgent => PRIORITY_URGENT,
        ChunkState::Degraded => PRIORITY_DEGRADED,
        _ => PRIORITY_MOVE,
    }
}

/// The state of a chunk, from the numbers of its current replicas: in all, on active servers, and on inactive ones. A
/// chunk that `is_damaged` always lacks a replica.
pub(crate) fn state_of(
    [current, online, silent]: [usize; 3],
    [normal, minimum]: [usize; 2],
    is_damaged: bool,
    has_stale: bool,
) -> ChunkState {
    if online == 0 {
        ChunkState::Offline
    } else if online < minimum {
        ChunkState::Blocked
    } else if online + silent < normal || is_damaged {
        if has_stale { ChunkState::Urgent } else { ChunkState::Degraded }
    } else if online < normal {
        ChunkState::Standby
    } else if current > normal {
        ChunkState::Overcommitted
    } else {
        ChunkState::Healthy
    }
}

/// The replicas of a chunk, counted by the states of their servers.
#[derive(Default)]
struct Census {
    /// Current, on a server that answers.
    online: usize,
    /// Current, on an inactive server.
    silent: usize,
    /// Current, on an active or inactive server that is not draining.
    staying: usize,
    /// Current, on a server that is leaving or gone, or damaged.
    departing: usize,
    /// Current, on an active or inactive server, with a damaged block.
    damaged: usize,
    rebuilding: usize,
    /// Being made, on a server that is gone.
    rebuilding_lost: usize,
}

impl RedundancyHandler<'_> {
    /// Takes the next repair step for a queued chunk.
    pub(crate) fn plan(&mut self, volume: VolumeId, index: u64) {
        let old = chunks::chunk(self.tx, volume, index).expect("the queue names chunks that exist");
        let Some((priority, _)) = old.queued else { return };
        let inode: Inode = self.tx.record(&keys::inode(InodeId(volume.0))).expect("a chunk has a volume");
        let mut new = old.clone();
        let (_, work) = evaluate(self.tx, self.fleet, &self.upkeep, &new);
        // A server may have failed since it was queued: then its stale replicas are needed.
        let priority = work.unwrap_or(priority);
        let mut retry_after = RETRY_NO_TARGET;
        if work.is_some() {
            match priority {
                PRIORITY_TIDY if config::on_hold(self.tx) => {}
                PRIORITY_TIDY
                    if damaged::is_torn(self.fleet, &self.upkeep, &new) && !is_declared_lost(self.fleet, &new) =>
                {
                    for stale in &mut new.stale {
                        stale.failed = false;
                    }
                    retry_after = RETRY_OLD;
                }
                PRIORITY_TIDY => delete_stale(self.fleet, &mut new),
                _ => retry_after = self.plan_replicas((volume, index), &mut new, &inode.policy),
            }
        }
        new.queued =
            Some((priority, self.tx.globals.clock_ns + retry_after + queue::backlog_delay(self.tx, priority, new.id)));
        self.chunks().change_chunk(volume, index, &old, &mut new);
        self.damage().check_replicas(volume, index, &new);
        self.damage().review((volume, index), None);
    }

    /// Adds the missing replicas as rebuilding ones, and removes lost and surplus ones, all in one version change.
    /// Returns the retry delay in case work remains.
    fn plan_replicas(&mut self, place: (VolumeId, u64), chunk: &mut Chunk, policy: &Policy) -> Duration {
        let being_made = chunk.replicas.iter().filter(|replica| replica.role == ReplicaRole::Rebuilding);
        let mut lost: Vec<CsId> = being_made.map(|replica| replica.cs).collect();
        let census = self::census(self.tx, self.fleet, &self.upkeep, chunk);
        if census.online == 0 {
            if unwritten::take_over(self.tx, self.sessions, self.fleet, &self.upkeep, place.0, chunk) {
                return Duration::ZERO;
            }
            let count = lost.len();
            lost.retain(|cs| {
                !losses::needs_no_source(self.tx, self.fleet, &self.upkeep, place, chunk, *cs)
                    || is_lost(self.tx, self.fleet, &self.upkeep, chunk, *cs)
            });
            let awaits_successor = !unwritten::successors(self.tx, self.fleet, &self.upkeep, chunk).is_empty();
            if (count > 0 || awaits_successor) && lost.is_empty() {
                return RETRY_WAIT;
            }
            chunk.bump_version();
            // Rebuilds that cannot finish would block others forever. Their data stays, for a later resync.
            for cs in lost {
                chunk.remove_from_set(cs, false);
                if chunk.anew.contains(&cs) {
                    old_copies::offer_last(self.tx, chunk, cs);
                }
            }
            return RETRY_WAIT;
        }
        lost.retain(|cs| is_lost(self.tx, self.fleet, &self.upkeep, chunk, *cs));
        let mut missing = self::missing(self.tx, self.fleet, &self.upkeep, chunk, &census);
        // The results of checks arrive one by one. Until all are in, the damage marks are no reason to rebuild or
        // delete.
        let in_doubt = missing > 0
            && chunk.currents().any(|cs| damaged::is_in_doubt(self.tx, self.fleet, &self.upkeep, chunk, cs));
        if in_doubt {
            missing = missing.min(missing_for_certain(self.tx, self.fleet, &self.upkeep, chunk, &census));
        }
        let (targets, retry_after) = match missing {
            0 => (Vec::new(), if in_doubt { RETRY_WAIT } else { RETRY_BUSY }),
            _ => self::targets(self.tx, self.fleet, &self.upkeep, chunk, policy, missing),
        };
        let alone = missing > 0 && !in_doubt && targets.is_empty() && census.rebuilding == 0;
        let stuck = alone && retry_after == RETRY_NO_TARGET && !config::on_hold(self.tx);
        if !lost.is_empty() || !targets.is_empty() {
            chunk.bump_version();
            for cs in lost {
                let may_delete = damaged::may_delete(self.tx, self.fleet, &self.upkeep, chunk, cs);
                let is_kept = old_copies::is_kept(self.tx, &self.upkeep, chunk, cs);
                chunk.remove_from_set(cs, may_delete && !is_kept);
            }
            for cs in targets {
                let returning = chunk.stale.iter().any(|stale| stale.cs == cs);
                chunk.stale.retain(|stale| stale.cs != cs);
                let role = if planted!("stale_copy_rejoins_as_current") && returning {
                    ReplicaRole::Current
                } else {
                    ReplicaRole::Rebuilding
                };
                chunk.replicas.push(Replica { cs, role, since: chunk.version });
            }
        }
        if stuck && losses::is_repaired_in_place(self.tx, place, chunk) && !planted!("repair_in_place_deletes_first") {
            let damaged = chunk
                .currents()
                .filter(|cs| standing(self.fleet, *cs).answers() && is_damaged(self.fleet, &self.upkeep, chunk, *cs));
            damaged
                .collect::<Vec<_>>()
                .into_iter()
                .for_each(|cs| self.damage().order_repair_in_place(place, chunk, cs));
        } else if stuck && let Some(cs) = replaceable_in_place(self.tx, self.fleet, &self.upkeep, chunk) {
            chunk.bump_version();
            chunk.remove_from_set(cs, true);
            return RETRY_BUSY;
        }
        drop_surplus(self.tx, self.sessions, self.fleet, &self.upkeep, chunk, policy);
        retry_after
    }

    pub(crate) fn rebuild_done(&mut self, cs: CsId, done: &OrderDone) {
        let Some((volume, index)) = chunks::place(self.tx, cs, done.chunk) else { return };
        let old = chunks::chunk(self.tx, volume, index).expect("the index by server names chunks that exist");
        // A rebuild at an earlier version may lack writes of this one; the order is repeated with the new version.
        if old.version != done.version || old.replica(cs).is_none_or(|replica| replica.role != ReplicaRole::Rebuilding)
        {
            return;
        }
        if done.error.is_none() && witness::is_lacking(self.tx, self.fleet, &self.upkeep, &old) {
            return;
        }
        let inode: Inode = self.tx.record(&keys::inode(InodeId(volume.0))).expect("a chunk has a volume");
        let mut new = old.clone();
        new.bump_version();
        if let Some(error) = &done.error {
            let has_source = census(self.tx, self.fleet, &self.upkeep, &old).online > 0;
            let next = if has_source { "another server is tried" } else { "none of the source servers is reachable" };
            let text = format!("{cs} could not rebuild {}: {}; {next}", old.id, truncated(error));
            health_events::log_replica_failure(self.tx, Severity::Warning, "MDS-5010", cs, text);
            let is_kept = old_copies::is_kept(self.tx, &self.upkeep, &old, cs)
                && !out_of_space::is_tight(self.fleet, cs, &inode.policy);
            // Without a source the target is not at fault, so its data is kept for a resync when one returns.
            remove_unfinished(self.tx, self.fleet, &self.upkeep, &mut new, cs, has_source && !is_kept);
            if has_source && is_kept {
                old_copies::try_others_first(&mut new, cs);
            }
            let is_damage = old.servers().any(|other| damaged::is_marked(&self.upkeep, &old, other));
            let was_accepted = losses::is_accepted(self.tx, self.fleet, &self.upkeep, (volume, index), &old, cs);
            if !has_source && (was_accepted || old.anew.contains(&cs)) {
                old_copies::offer_last(self.tx, &mut new, cs);
            }
            let has_good_source = has_source && old.currents().any(|source| !self.fleet.reach.has(source));
            if has_good_source && !is_damage && !out_of_space::is_tight(self.fleet, cs, &inode.policy) {
                reach::note_failure(self.tx, self.fleet, cs);
            }
            old_copies::log_if_deleted(self.tx, &self.upkeep, &old, &new, cs);
        } else {
            let replica = new.replicas.iter_mut().find(|replica| replica.cs == cs).expect("found above");
            *replica = Replica { cs, role: ReplicaRole::Current, since: done.version };
            new.confirm_holder(cs);
            witness::log_unsure_rebuild(self.tx, self.fleet, &self.upkeep, volume, &old);
            let is_accepted = losses::is_accepted(self.tx, self.fleet, &self.upkeep, (volume, index), &old, cs);
            self.damage().note_rebuilt((volume, index), old.id, cs);
            let is_refilled = losses::is_refilling(self.tx, &self.upkeep, (volume, index), &old, cs);
            if is_accepted {
                // Another old replica may have writes that this one lacks, and a resync would not undo them.
                for stale in &mut new.stale {
                    stale.deleting = true;
                }
            }
            if is_accepted || (is_refilled && is_declared_lost(self.fleet, &old)) {
                new.replicas.retain(|replica| old.currents().all(|removed| removed != replica.cs));
                new.holders.retain(|holder| *holder == cs);
            }
            match done.lost {
                Some(block) if is_refilled => self.damage().mark(&old, cs, block, true),
                Some(block) => self.damage().note_lost((volume, index), &old, &mut new, cs, done, block),
                None => {
                    new.gathered.clear();
                    if damaged::is_marked(&self.upkeep, &old, cs) {
                        // What was damaged may have been written since.
                        self.damage().mark(&old, cs, 0, true);
                    }
                }
            }
            drop_surplus(self.tx, self.sessions, self.fleet, &self.upkeep, &mut new, &inode.policy);
        }
        self.chunks().change_chunk(volume, index, &old, &mut new);
        if let Some(block) = done.lost {
            self.damage().note_first((volume, index), &new, block);
        }
        self.next_for(cs);
    }

    pub(crate) fn raise_done(&mut self, cs: CsId, done: &OrderDone, order: Order) {
        let old = chunks::chunk(self.tx, order.volume, order.index).expect("a raise order has a chunk");
        if done.error.is_none() {
            if done.version == old.version {
                self.chunks().set_order(cs, done.chunk, Some(order), None);
            }
            let mut new = old.clone();
            new.confirm_holder(cs);
            if new != old {
                self.chunks().change_chunk(order.volume, order.index, &old, &mut new);
            }
            return self.damage().review((order.volume, order.index), None);
        }
        self.chunks().set_order(cs, done.chunk, Some(order), None);
        // The server does not have what it should: the replica is stale, unless nothing was ever written there. A
        // server whose disk failed keeps its place until it is replaced or comes back.
        let failed = self.fleet.servers.get(&cs).is_none_or(|server| server.failed.is_some());
        if done.version == old.version && !failed && has_better(self.fleet, &old, cs) && old.replica(cs).is_some() {
            let mut new = old.clone();
            new.bump_version();
            new.remove_from_set(cs, false);
            self.chunks().change_chunk(order.volume, order.index, &old, &mut new);
        }
    }

    pub(crate) fn delete_done(&mut self, cs: CsId, done: &OrderDone, order: Order) {
        self.chunks().set_order(cs, done.chunk, Some(order), None);
        let Some((volume, index)) = chunks::place(self.tx, cs, done.chunk) else { return };
        let old = chunks::chunk(self.tx, volume, index).expect("the index by server names chunks that exist");
        let mut new = old.clone();
        match &done.error {
            None => new.stale.retain(|stale| stale.cs != cs),
            Some(_) => {
                // Try again later, with the version that is current then.
                new.stale.iter_mut().filter(|stale| stale.cs == cs).for_each(|stale| stale.deleting = false);
                if let Some(priority) = evaluate(self.tx, self.fleet, &self.upkeep, &new).1 {
                    new.queued = Some((priority, self.tx.globals.clock_ns + RETRY_NO_TARGET));
                }
            }
        }
        self.chunks().change_chunk(volume, index, &old, &mut new);
    }
}

pub(crate) fn standing(fleet: &Fleet, cs: CsId) -> Standing {
    fleet.servers.get(&cs).map_or(Standing::Gone, |server| server.standing())
}

/// True for a replica with a bad block that can be replaced from a reachable intact one.
pub(crate) fn is_damaged(fleet: &Fleet, upkeep: &Upkeep, chunk: &Chunk, cs: CsId) -> bool {
    damaged::is_marked(upkeep, chunk, cs) && !damaged::is_torn(fleet, upkeep, chunk)
}

/// True when a torn chunk has more reachable replicas than it should.
pub(crate) fn has_extra(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, chunk: &Chunk) -> bool {
    damaged::is_torn(fleet, upkeep, chunk)
        && census(tx, fleet, upkeep, chunk).online > usize::from(chunk.replicas_normal)
}

/// True for a rebuilding replica that is no longer needed, or cannot be completed.
fn is_lost(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, chunk: &Chunk, cs: CsId) -> bool {
    let standing = self::standing(fleet, cs);
    !standing.stays() && (standing == Standing::Gone || damaged::may_delete(tx, fleet, upkeep, chunk, cs))
}

fn census(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, chunk: &Chunk) -> Census {
    let mut census = Census::default();
    for replica in &chunk.replicas {
        let standing = self::standing(fleet, replica.cs);
        if replica.role == ReplicaRole::Rebuilding {
            census.rebuilding += usize::from(standing.stays());
            census.rebuilding_lost += usize::from(is_lost(tx, fleet, upkeep, chunk, replica.cs));
            continue;
        }
        census.online += usize::from(standing.answers());
        census.silent += usize::from(matches!(standing, Standing::Silent | Standing::SilentLeaving));
        let damaged = is_damaged(fleet, upkeep, chunk, replica.cs);
        census.damaged += usize::from(damaged && standing != Standing::Gone);
        if standing.stays() && !damaged {
            census.staying += 1;
        } else {
            census.departing += 1;
        }
    }
    census
}

/// The state of a chunk, and the priority with which it needs work, if it does.
///
/// A chunk that is below its minimum only because servers are inactive is blocked, but not rebuilt, since they are
/// expected back. A writer removes them from the set, and that starts the rebuild.
pub(crate) fn evaluate(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, chunk: &Chunk) -> (ChunkState, Option<u8>) {
    if witness::is_lacking(tx, fleet, upkeep, chunk) {
        return (ChunkState::Offline, None);
    }
    let census = self::census(tx, fleet, upkeep, chunk);
    let normal = usize::from(chunk.replicas_normal);
    let minimum = usize::from(chunk.minimum);
    let stale = chunk.stale.iter().any(|stale| !stale.deleting);
    let is_torn = damaged::is_torn(fleet, upkeep, chunk);
    let lacks_block =
        damaged::is_scattered(tx, fleet, upkeep, chunk) || !damaged::returning(tx, fleet, upkeep, chunk).is_empty();
    let is_short = lacks_block || census.online + census.silent < normal + census.damaged;
    let current = if is_torn { 0 } else { chunk.current() };
    let state = state_of([current, census.online, census.silent], [normal, minimum], is_short, stale);
    let missing = self::missing(tx, fleet, upkeep, chunk, &census) > 0;
    let surplus = if is_torn {
        damaged::next_covered(tx, fleet, upkeep, chunk, 1).is_some()
    } else {
        census.staying >= normal && (census.departing > 0 || census.staying > normal)
    };
    let work = if census.online == 0 && !unwritten::successors(tx, fleet, upkeep, chunk).is_empty() {
        Some(PRIORITY_BLOCKED)
    } else if census.online == 0 {
        // There is no source, and the sweep after a server's return evaluates the chunk again. Running rebuilds are
        // cancelled, so that they do not hold up a drain.
        let ends = census.silent == 0 && census.rebuilding + census.rebuilding_lost > 0;
        let hinders = chunk.stale.iter().any(|stale| !stale.deleting && is_draining(fleet, stale.cs));
        if ends { Some(PRIORITY_MOVE) } else { (hinders && is_declared_lost(fleet, chunk)).then_some(PRIORITY_TIDY) }
    } else if missing {
        Some(priority_of(state))
    } else if surplus || census.rebuilding_lost > 0 {
        Some(PRIORITY_MOVE)
    } else if is_torn || (stale && census.staying >= normal && census.rebuilding == 0) {
        Some(PRIORITY_TIDY)
    } else {
        None
    };
    (stripes::health::state_in_group(tx, fleet, upkeep, chunk, state), work)
}

/// How many rebuilds to start.
fn missing(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, chunk: &Chunk, census: &Census) -> usize {
    let below = usize::from(chunk.replicas_normal).saturating_sub(census.staying + census.rebuilding);
    let returning = damaged::returning(tx, fleet, upkeep, chunk).len();
    let gathers = returning == 0 && !chunk.is_replicating() && damaged::is_scattered(tx, fleet, upkeep, chunk);
    below.max(returning).max(usize::from(gathers))
}

/// How many rebuilds are needed even if all replicas with a pending check are intact.
fn missing_for_certain(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, chunk: &Chunk, census: &Census) -> usize {
    let is_good =
        |cs: &CsId| !is_damaged(fleet, upkeep, chunk, *cs) || damaged::is_in_doubt(tx, fleet, upkeep, chunk, *cs);
    let staying = chunk.currents().filter(|cs| standing(fleet, *cs).stays() && is_good(cs)).count();
    let below = usize::from(chunk.replicas_normal).saturating_sub(staying + census.rebuilding);
    below.max(damaged::returning(tx, fleet, upkeep, chunk).len())
}

fn is_draining(fleet: &Fleet, cs: CsId) -> bool {
    fleet.servers.get(&cs).is_some_and(|server| server.draining)
}

/// True when every server with a current replica was removed from the cluster.
pub(crate) fn is_declared_lost(fleet: &Fleet, chunk: &Chunk) -> bool {
    chunk.currents().all(|cs| fleet.servers.get(&cs).is_none_or(|server| server.dropped))
}

/// Schedules the deletion of stale replicas. Those of a lost chunk are all that is left of it, and are deleted only to
/// finish a drain.
fn delete_stale(fleet: &Fleet, chunk: &mut Chunk) {
    let is_declared_lost = self::is_declared_lost(fleet, chunk);
    let goes = |cs| !is_declared_lost || is_draining(fleet, cs);
    chunk.stale.iter_mut().filter(|stale| goes(stale.cs)).for_each(|stale| stale.deleting = true);
}

/// A replica that may be deleted and rebuilt on the same server, when no other server is available. It is damaged while
/// an intact one exists, or it is covered.
fn replaceable_in_place(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, chunk: &Chunk) -> Option<CsId> {
    let damaged = |cs: &CsId| standing(fleet, *cs) == Standing::Good && is_damaged(fleet, upkeep, chunk, *cs);
    chunk.currents().find(damaged).or_else(|| damaged::next_covered(tx, fleet, upkeep, chunk, 0))
}

/// How many rebuilds a server runs at a time. A blocked chunk has a higher limit, so that it need not wait for the
/// others.
pub(crate) fn rebuilds_max(tx: &Tx, priority: u8) -> u32 {
    let extra = if priority == PRIORITY_BLOCKED { BLOCKED_COPIES_EXTRA } else { 0 };
    tx.config("mds.wd.rebuilds_per_cs") as u32 + extra
}

/// Chooses the servers for `missing` new replicas. Also returns the retry delay.
pub(crate) fn targets(
    tx: &Tx,
    fleet: &Fleet,
    upkeep: &Upkeep,
    chunk: &Chunk,
    policy: &Policy,
    missing: usize,
) -> (Vec<CsId>, Duration) {
    let priority = priority_of(evaluate(tx, fleet, upkeep, chunk).0);
    let busy_at = rebuilds_max(tx, priority);
    let strict = tx.config("mds.alloc.strict_failure_domain") != 0;
    let is_member =
        |replica: &&Replica| standing(fleet, replica.cs).stays() && !is_damaged(fleet, upkeep, chunk, replica.cs);
    let mut members: Vec<CsId> = chunk.replicas.iter().filter(is_member).map(|replica| replica.cs).collect();
    let mut targets = Vec::new();
    let mut busy = false;
    let slots = servers::slots(tx, fleet);
    let domain = |cs: CsId| placement::domain_of(slots, cs, policy.domain as usize);
    let is_busy = |cs: &CsId| fleet.servers[cs].rebuilding >= busy_at;
    let mut barred = stripes::health::barred_for(tx, fleet, chunk);
    let unreachable = if priority == PRIORITY_BLOCKED {
        reach::barred_when_blocked(tx, fleet, chunk)
    } else {
        reach::barred(tx, fleet, chunk)
    };
    barred.extend(&unreachable);
    let may_return = |cs: CsId, members: &[CsId]| {
        let conflict = strict && members.iter().any(|member| domain(*member) == domain(cs));
        !conflict && standing(fleet, cs) == Standing::Good && !barred.contains(&cs)
    };
    // A resync needs space too. But a stale replica of a torn chunk may have the missing blocks, so it is used even on
    // a full server.
    let mut returning = damaged::returning(tx, fleet, upkeep, chunk);
    returning.retain(|cs| !barred.contains(cs));
    let full_ones_last = priority == PRIORITY_BLOCKED || returning.is_empty();
    // A server on probation is passed over only for one that is as good, and for which it is worth waiting.
    let may_avoid = |cs: &CsId| priority != PRIORITY_BLOCKED && tx.globals.brake.is_none() && !returning.contains(cs);
    let has_spare = |cs: &CsId| probation::spare_for(tx, fleet, chunk, *cs, &members, policy).is_some();
    let avoided: Vec<CsId> = fleet.probation.servers().filter(may_avoid).filter(has_spare).collect();
    let is_avoided = |cs: CsId| avoided.contains(&cs);
    // A returned server needs only what changed since it went.
    let mut last_resorts = Vec::new();
    for stale in chunk.stale.iter().filter(|stale| !stale.deleting && !config::on_hold(tx)) {
        if stale.failed || is_avoided(stale.cs) || (full_ones_last && !has_space(tx, fleet, stale.cs)) {
            last_resorts.push(stale.cs);
            continue;
        }
        if targets.len() == missing || !(returning.contains(&stale.cs) || may_return(stale.cs, &members)) {
            continue;
        }
        if is_busy(&stale.cs) {
            busy = true;
            continue;
        }
        members.push(stale.cs);
        targets.push(stale.cs);
    }
    if targets.len() == missing || busy {
        return (targets, RETRY_BUSY);
    }
    let is_away = |cs: CsId| match standing(fleet, cs) {
        Standing::Good => unreachable.contains(&cs) && fleet.reach.is_expected_back(cs),
        standing => standing == Standing::Silent,
    };
    let may_come = |cs: CsId| is_away(cs) && !is_avoided(cs);
    let is_awaited = chunk.stale.iter().any(|stale| !stale.deleting && may_come(stale.cs));
    if tx.globals.brake.is_some() || (is_awaited && priority != PRIORITY_BLOCKED) {
        return (targets, RETRY_WAIT);
    }
    let mut excluded: Vec<CsId> = chunk.servers().chain(barred.iter().copied()).collect();
    // The last free space goes only to a drain, or to a chunk that waits for a replica or could lose data without it.
    let may_wait = matches!(priority, PRIORITY_URGENT | PRIORITY_DEGRADED)
        && members.len() > 1
        && !damaged::is_torn(fleet, upkeep, chunk);
    let size = may_wait.then(|| reserve::replica_size(fleet, chunk, policy));
    excluded.extend(size.into_iter().flat_map(|size| reserve::too_full(tx, fleet, size, false)));
    let unavailable = excluded.len();
    let is_copying = |cs: &CsId| fleet.servers[cs].rebuilding > 0;
    excluded.extend(size.into_iter().flat_map(|size| reserve::too_full(tx, fleet, size, true)).filter(is_copying));
    excluded.extend(fleet.servers.iter().filter(|(_, server)| server.rebuilding >= busy_at).map(|(cs, _)| cs));
    let any_busy = excluded.len() > unavailable;
    if any_busy {
        // Waiting for a busy server is better than a replica that would hold up writes again.
        excluded.extend(&avoided);
        last_resorts.retain(|cs| !is_avoided(*cs));
    }
    // A resync needs space only for the changes, so it comes before new replicas that may not fit.
    if last_resorts.iter().any(|cs| !chunk.has_failed(*cs) && !is_avoided(*cs) && may_return(*cs, &members)) {
        excluded.extend(fleet.servers.keys().filter(|cs| out_of_space::is_tight(fleet, **cs, policy)));
    }
    let count = missing - targets.len();
    let request = PlacementRequest {
        count,
        members: &members,
        excluded: &excluded,
        ..chunks::placement_request(tx, chunk.id, policy, true)
    };
    let mut found = probation::choose(tx, fleet, &request);
    if request.fast.is_some() && any_busy && (may_wait || priority == PRIORITY_MOVE) {
        let passed_over: Vec<CsId> = excluded[..unavailable].iter().copied().chain(fleet.avoided()).collect();
        hybrid::wait_for_busy_tier(fleet, slots, &PlacementRequest { excluded: &passed_over, ..request }, &mut found);
    }
    targets.extend(&found);
    members.extend(&found);
    // As a last resort, try a full server or one that failed before. Below the minimum, clients cannot even discard
    // data, and only a resync frees the blocks that were discarded meanwhile.
    for cs in last_resorts.into_iter().filter(|_| !planted!("full_copy_never_freshened")) {
        if targets.len() < missing && may_return(cs, &members) && !is_busy(&cs) {
            members.push(cs);
            targets.push(cs);
        }
    }
    let retry_after = if any_busy { RETRY_BUSY } else { RETRY_NO_TARGET };
    (targets, retry_after)
}

/// Why a chunk gets no further replica, if it lacks one and no server can take it.
pub(crate) fn why_no_rebuild(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, volume: VolumeId, index: u64) -> Option<String> {
    let chunk = chunks::chunk(tx, volume, index)?;
    let Inode { policy, .. } = tx.record(&keys::inode(InodeId(volume.0)))?;
    let census = self::census(tx, fleet, upkeep, &chunk);
    let normal = usize::from(chunk.replicas_normal);
    let missing = self::missing(tx, fleet, upkeep, &chunk, &census);
    if missing == 0 || census.online == 0 || replaceable_in_place(tx, fleet, upkeep, &chunk).is_some() {
        return None;
    }
    let (targets, retry_after) = self::targets(tx, fleet, upkeep, &chunk, &policy, missing);
    (targets.is_empty() && retry_after == RETRY_NO_TARGET).then(|| {
        if let Some(cs) = reach::barred(tx, fleet, &chunk).into_iter().find(|cs| chunk.replica(*cs).is_none()) {
            let what = health_events::describe_volume(tx, volume);
            return format!("{what}: {cs} has failed or does not pass its probes, and no other server can take a copy");
        }
        let request = chunks::placement_request(tx, chunk.id, &policy, true);
        let why = unusable_replicas(tx, fleet, upkeep, &chunk, &request)
            .unwrap_or_else(|| reserve::explain(tx, fleet, &request, normal, normal.saturating_sub(missing)));
        format!("{}: {why}", health_events::describe_volume(tx, volume))
    })
}

/// Names the replicas that are in the way of a new one, if no amount of free space would give it a place.
fn unusable_replicas(
    tx: &Tx,
    fleet: &Fleet,
    upkeep: &Upkeep,
    chunk: &Chunk,
    request: &PlacementRequest<'_>,
) -> Option<String> {
    let is_member = |cs: &CsId| standing(fleet, *cs).stays() && !is_damaged(fleet, upkeep, chunk, *cs);
    let members: Vec<CsId> = chunk.replicas.iter().map(|replica| replica.cs).filter(is_member).collect();
    let holders: Vec<CsId> = chunk.servers().collect();
    if !reserve::choose(tx, fleet, &PlacementRequest { members: &members, excluded: &holders, ..*request }).is_empty() {
        return None;
    }
    let domain = request.domain;
    let marked = chunk.currents().filter(|cs| damaged::is_marked(upkeep, chunk, *cs));
    let marked: Vec<String> = marked.map(|cs| cs.to_string()).collect();
    if !marked.is_empty() {
        return Some(format!(
            "blocks on {} are unreadable or corrupt, and no other {domain} can take a replica; check those disks, or \
             add a {domain}",
            marked.join(", ")
        ));
    }
    let old = chunk.stale.iter().find(|stale| stale.deleting && has_space(tx, fleet, stale.cs))?;
    Some(format!(
        "{} has yet to delete its old replica, and no other {domain} can take one; if this lasts, check its disk",
        old.cs
    ))
}

/// Takes out the current replicas beyond the normal number: those on departing servers first, then those that share a
/// domain, then those on another tier, on inactive or unreachable servers, on those on probation and on the fullest.
/// Does nothing until enough others are current.
fn drop_surplus(tx: &Tx, sessions: &Sessions, fleet: &Fleet, upkeep: &Upkeep, chunk: &mut Chunk, policy: &Policy) {
    if damaged::is_torn(fleet, upkeep, chunk) {
        return drop_covered(tx, fleet, upkeep, chunk);
    }
    let normal = usize::from(chunk.replicas_normal);
    let census = self::census(tx, fleet, upkeep, chunk);
    let is_complete = census.staying >= normal && census.staying + census.departing != normal;
    if !is_complete || config::on_hold(tx) {
        return;
    }
    let mut drop: Vec<CsId> = Vec::new();
    let mut kept: Vec<CsId> = Vec::new();
    for cs in chunk.currents() {
        let stays = standing(fleet, cs).stays() && !is_damaged(fleet, upkeep, chunk, cs);
        if stays { &mut kept } else { &mut drop }.push(cs);
    }
    while kept.len() > normal {
        let worst = least_wanted(tx, sessions, fleet, chunk, &kept, policy, None);
        kept.retain(|cs| *cs != worst);
        drop.push(worst);
    }
    // Reads need one that answers.
    if drop.is_empty() || !kept.iter().any(|cs| standing(fleet, *cs) == Standing::Good) {
        return;
    }
    chunk.bump_version();
    for cs in drop {
        chunk.remove_from_set(cs, true);
    }
}

fn drop_covered(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, chunk: &mut Chunk) {
    let Some(first) = damaged::next_covered(tx, fleet, upkeep, chunk, 1) else { return };
    chunk.bump_version();
    chunk.remove_from_set(first, true);
    while let Some(next) = damaged::next_covered(tx, fleet, upkeep, chunk, 1) {
        chunk.remove_from_set(next, true);
    }
}

/// The server in `kept` whose replica is dropped first. Load counts before the differences in fill that rebalancing
/// tolerates. `coming` gives the bytes that one of them is about to receive. The replica at the volume's home is
/// dropped only for its failure domain, its tier or its server's state.
pub(crate) fn least_wanted(
    tx: &Tx,
    sessions: &Sessions,
    fleet: &Fleet,
    chunk: &Chunk,
    kept: &[CsId],
    policy: &Policy,
    coming: Option<(CsId, u64)>,
) -> CsId {
    let level = policy.domain as usize;
    let slack = rebalance::balance_slack(tx).max(1);
    let slots = servers::slots(tx, fleet);
    let domain = |cs: CsId| placement::domain_of(slots, cs, level);
    let local = Home::of_chunk(tx, sessions, chunk).and_then(|home| home.kept(tx, fleet, kept));
    let unreachable = reach::barred(tx, fleet, chunk);
    let rank = |cs: &CsId| {
        let shares = kept.iter().any(|other| other != cs && domain(*other) == domain(*cs));
        let server = &fleet.servers[cs];
        let coming = coming.filter(|(target, _)| target == cs).map_or(0, |(_, bytes)| bytes);
        let used = u128::from(server.stats.used) + u128::from(coming);
        let fill = (used * 10_000 / u128::from(server.stats.capacity.max(1))) as u64;
        (
            shares,
            standing(fleet, *cs) == Standing::Silent,
            (unreachable.contains(cs), fleet.probation.has(*cs)),
            hybrid::tier_fit(tx, fleet, *cs, kept, policy),
            Some(*cs) != local,
            fill / slack,
            server.busy,
            fill,
            *cs,
        )
    };
    kept.iter().copied().max_by_key(rank).expect("a chunk has copies")
}

/// Removes a replica whose rebuild failed. It is deleted unless it may have blocks that no reachable replica has. Then
/// it is retried after a pause, and after other servers.
pub(crate) fn remove_unfinished(
    tx: &Tx,
    fleet: &Fleet,
    upkeep: &Upkeep,
    chunk: &mut Chunk,
    cs: CsId,
    may_delete: bool,
) {
    let is_kept = may_delete && !damaged::may_delete(tx, fleet, upkeep, chunk, cs);
    chunk.remove_from_set(cs, may_delete && !is_kept);
    chunk.stale.iter_mut().filter(|stale| stale.cs == cs).for_each(|stale| stale.failed = is_kept);
    let priority = evaluate(tx, fleet, upkeep, chunk).1.unwrap_or(PRIORITY_DEGRADED);
    let wait = match priority {
        PRIORITY_TIDY if is_kept => RETRY_OLD,
        _ if is_kept => RETRY_NO_TARGET,
        _ => RETRY_WAIT,
    };
    chunk.queued = Some((priority, tx.globals.clock_ns + wait));
}

/// True for a server that answers and takes replicas.
fn has_space(tx: &Tx, fleet: &Fleet, cs: CsId) -> bool {
    let slots = servers::slots(tx, fleet);
    slots.binary_search_by_key(&cs, |slot| slot.cs).is_ok_and(|at| slots[at].repair_weight > 0)
}

/// True when another current replica can stand in for the missing or stale one on `cs`. A chunk that was never written
/// is missing everywhere, and keeps one reachable server on which to be created.
fn has_better(fleet: &Fleet, chunk: &Chunk, cs: CsId) -> bool {
    let is_created = chunk.currents().any(|cs| chunk.holders.contains(&cs));
    chunk.currents().any(|other| other != cs && (is_created || standing(fleet, other).answers()))
}
