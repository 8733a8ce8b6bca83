//! Space balancing: while nothing needs repair, replicas move from the fullest chunk servers of a tier to the emptiest.
//!
//! A move works like a repair. The chunk gets an extra replica on the emptier server. Once that is current, surplus
//! replicas are removed, starting with the one on the fullest server (`repair.rs`). So a move never reduces redundancy,
//! and an interrupted move wastes only the copying.

use crate::config;
use crate::handlers::RedundancyHandler;
use crate::nodes::fleet::Fleet;
use crate::nodes::servers;
use crate::nodes::sessions::Sessions;
use crate::redundancy::locality::{self, Home};
use crate::redundancy::{placement, repair, reserve};
use crate::since;
use crate::state::decode_record;
use crate::storage::keys;
use crate::storage::record::{Balance, Chunk, ChunkState, Inode, Policy, Server, Standing};
use crate::stripes;
use crate::tx::Tx;
use crate::volume::chunks;
use cairn_types::{CsId, Duration, InodeId, VolumeId};
pub(crate) use cairn_wire::mds::parameters::{REBALANCE_GAP as GAP, REBALANCE_MOVES as MOVES};
use cairn_wire::mds::{CsStats, Replica, ReplicaRole, Severity};

/// Basis points in a whole.
pub(crate) const WHOLE: u64 = 10_000;
/// Replicas examined in one tick.
const STEP_REPLICAS: usize = 128;
/// Moves begun in one tick.
const STEP_MOVES: usize = 16;
/// Replicas examined to tell whether a server has any but local ones.
const PROBE_REPLICAS: usize = 16;
/// Without another move for this long, local replicas leave disks that are too full.
const STALLED_AFTER: Duration = Duration::from_secs(5);
/// Without a move for this long, what remains cannot be moved.
const GIVE_UP_AFTER: Duration = Duration::from_secs(60);
/// When to try again after that.
const REST_PERIOD: Duration = Duration::from_secs(600);

/// Basis points of `capacity` that `used` is.
pub(crate) fn fill(used: u64, capacity: u64) -> u64 {
    (u128::from(used) * u128::from(WHOLE) / u128::from(capacity.max(1))).min(u128::from(WHOLE)) as u64
}

pub(crate) fn filled(stats: &CsStats) -> u64 {
    fill(stats.used, stats.capacity)
}

/// The fullest and the emptiest server of a tier.
struct Spread {
    tier: u8,
    fullest: (u64, CsId),
    emptiest: (u64, CsId),
}

impl Spread {
    fn gap(&self) -> u64 {
        self.fullest.0 - self.emptiest.0
    }
}

/// What one tick did.
#[derive(Default)]
struct Round {
    begun: u64,
    /// Those of the moves that take a local replica off its host.
    evicted: u64,
    /// A server that is too full may have replicas to give.
    has_source: bool,
}

impl RedundancyHandler<'_> {
    /// Starts, continues or ends rebalancing.
    pub(crate) fn run_balance(&mut self) {
        if !may_balance(self.tx, self.fleet) {
            return;
        }
        let counts = self.tx.globals.counts;
        let now = self.tx.globals.clock_ns;
        let limit = self.tx.config(GAP) * WHOLE / 100;
        let spread = spreads(self.fleet).into_iter().max_by_key(Spread::gap);
        let gap = spread.as_ref().map_or(0, Spread::gap);
        let state: Option<Balance> = self.tx.record(&[keys::BALANCE]);
        let (mut moved, mut last_ns) = match state {
            Some(Balance::Resting { until_ns }) if until_ns > now => return,
            Some(Balance::Moving { moved, last_ns }) => (moved, last_ns),
            Some(Balance::Resting { .. }) | None => match spread {
                Some(spread) if gap > limit => {
                    let (full, from) = spread.fullest;
                    let (empty, to) = spread.emptiest;
                    let full = full / 100;
                    let empty = empty / 100;
                    let text = format!("rebalancing started: {from} is {full} % full, {to} {empty} %");
                    self.tx.event(Severity::Info, "MDS-5040", text);
                    (0, now)
                }
                _ => return self.note_balance(state, None),
            },
        };
        let round = self.begin_moves(limit / 2, now.saturating_since(last_ns) >= STALLED_AFTER);
        // Disks that hold only local replicas may stay ahead of the others.
        if gap <= limit / 2 || (gap <= limit && !round.has_source) {
            let text = format!("the servers are balanced, {moved} replicas were moved");
            self.tx.event(Severity::Info, "MDS-5041", text);
            return self.note_balance(state, None);
        }
        if round.begun > 0 {
            // While only local replicas move, it stays stalled.
            let stalled_for = if round.begun == round.evicted { STALLED_AFTER } else { Duration::ZERO };
            moved += round.begun;
            last_ns = now - stalled_for;
        }
        if now.saturating_since(last_ns) > GIVE_UP_AFTER && counts.replicating == 0 {
            let or_local = if locality::is_enabled(self.tx) { " or local replicas" } else { "" };
            let text = format!(
                "{moved} replicas were moved; failure domains{or_local} prevent further moves to emptier servers"
            );
            self.tx.event(Severity::Info, "MDS-5042", text);
            return self.note_balance(state, Some(Balance::Resting { until_ns: now + REST_PERIOD }));
        }
        self.note_balance(state, Some(Balance::Moving { moved, last_ns }));
    }

    /// A new server may take what could not be moved before.
    pub(crate) fn end_balance_rest(&mut self) {
        let state: Option<Balance> = self.tx.record(&[keys::BALANCE]);
        if self.tx.level() >= since::BRAKES && matches!(state, Some(Balance::Resting { .. })) {
            self.note_balance(state, None);
        }
    }

    fn note_balance(&mut self, old: Option<Balance>, new: Option<Balance>) {
        match new {
            _ if old == new => {}
            Some(new) => self.tx.put_record(&[keys::BALANCE], &new),
            None => self.tx.delete(&[keys::BALANCE]),
        }
    }

    /// Begins what moves may run now, from servers that are `limit` fuller than the emptiest of their tier. Local
    /// replicas leave their host only when balancing `is_stalled` otherwise, or their disk is filling up.
    fn begin_moves(&mut self, limit: u64, is_stalled: bool) -> Round {
        let per_cs = self.tx.config(MOVES);
        let mut copies_left = STEP_REPLICAS;
        let mut round = Round::default();
        for spread in spreads(self.fleet).into_iter().filter(|spread| spread.gap() > limit) {
            let in_tier = filled_servers(self.fleet).filter(|(_, _, tier)| *tier == spread.tier);
            let mut by_fill: Vec<(u64, CsId)> = in_tier.map(|(fill, cs, _)| (fill, cs)).collect();
            by_fill.sort();
            let full = by_fill.iter().rev().take_while(|(fill, _)| fill - spread.emptiest.0 > limit);
            for &(source_fill, source) in full {
                if copies_left == 0 {
                    return round;
                }
                let host = self.fleet.servers[&source].location.host;
                let siblings: Vec<_> =
                    by_fill.iter().copied().filter(|(_, cs)| self.fleet.servers[cs].location.host == host).collect();
                let is_local = |(volume, _): &(VolumeId, u64)| {
                    Home::of(self.tx, self.sessions, *volume).is_some_and(|home| home.has(self.fleet, source))
                };
                // A disk without movable replicas must not use up the budget of the next ones.
                let probe = sample_replicas(self.tx, source, &mut { PROBE_REPLICAS });
                let is_overfull = locality::is_overfull(self.tx, self.fleet, source);
                let is_pinned = !probe.is_empty() && probe.iter().all(is_local) && source_fill - siblings[0].0 <= limit;
                round.has_source |= !is_pinned || is_overfull;
                let is_urgent = is_overfull && locality::is_filling_up(self.tx, self.fleet, source);
                let may_evict = is_urgent || (is_overfull && is_stalled);
                if is_pinned && !may_evict {
                    continue;
                }
                let (local, others): (Vec<_>, Vec<_>) =
                    sample_replicas(self.tx, source, &mut copies_left).into_iter().partition(is_local);
                let evicted = if may_evict { &local[..] } else { &[] };
                for (copies, targets, evicts) in
                    [(&others[..], &by_fill, false), (&local, &siblings, false), (evicted, &by_fill, true)]
                {
                    if evicts && !is_urgent && round.begun > round.evicted {
                        break;
                    }
                    for &(volume, index) in copies {
                        let under_way = self.tx.globals.counts.replicating;
                        if round.begun as usize == STEP_MOVES || under_way >= per_cs * by_fill.len() as u64 {
                            return round;
                        }
                        let begun = u64::from(self.move_replica(volume, index, source, targets));
                        round.begun += begun;
                        round.evicted += if evicts { begun } else { 0 };
                    }
                }
            }
        }
        round
    }

    /// Gives a chunk a replica on an emptier server than `source`, if there is one and the chunk lacks nothing.
    fn move_replica(&mut self, volume: VolumeId, index: u64, source: CsId, by_fill: &[(u64, CsId)]) -> bool {
        let old = chunks::chunk(self.tx, volume, index).expect("the index by server names chunks that exist");
        let whole = old.state == ChunkState::Healthy && old.queued.is_none() && old.stale.is_empty();
        if !whole || old.is_replicating() || old.replica(source).is_none() {
            return false;
        }
        let inode: Inode = self.tx.record(&keys::inode(InodeId(volume.0))).expect("a chunk has a volume");
        let Some(target) = choose_target(
            self.tx,
            self.sessions,
            self.fleet,
            MovingReplica { chunk: &old, source },
            &inode.policy,
            by_fill,
            0,
        ) else {
            return false;
        };
        self.add_replica(volume, index, &old, target);
        true
    }

    /// Starts to build an extra replica on `target`. Repair drops another one when it is current.
    pub(crate) fn add_replica(&mut self, volume: VolumeId, index: u64, old: &Chunk, target: CsId) {
        let mut new = old.clone();
        new.bump_version();
        new.replicas.push(Replica { cs: target, role: ReplicaRole::Rebuilding, since: new.version });
        self.chunks().change_chunk(volume, index, old, &mut new);
    }
}

/// True while no chunk needs repair and nothing holds it up.
pub(crate) fn may_balance(tx: &Tx, fleet: &Fleet) -> bool {
    let counts = tx.globals.counts;
    let needed = counts.blocked + counts.urgent + counts.degraded + counts.pending;
    // While all servers are reachable, an offline chunk is one that was declared lost with a removed server.
    let may_return = |server: &Server| !server.dropped && !server.standing().answers();
    let is_awaited = counts.offline > 0 && fleet.servers.values().any(may_return);
    !config::on_hold(tx) && tx.globals.brake.is_none() && needed == 0 && !is_awaited
}

/// By how much, in basis points, one server may be fuller than another without anything moving.
pub(crate) fn balance_slack(tx: &Tx) -> u64 {
    tx.config(GAP) * WHOLE / 200
}

/// The servers that take part, with how full they are.
fn filled_servers(fleet: &Fleet) -> impl Iterator<Item = (u64, CsId, u8)> {
    let part = fleet.servers.iter().filter(|(_, server)| server.standing() == Standing::Good);
    part.filter(|(cs, server)| server.stats.capacity > 0 && !fleet.is_avoided(**cs))
        .map(|(cs, server)| (filled(&server.stats), *cs, server.tier))
}

/// The spread of each tier that has several servers.
fn spreads(fleet: &Fleet) -> Vec<Spread> {
    let mut spreads: Vec<Spread> = Vec::new();
    for (fill, cs, tier) in filled_servers(fleet) {
        match spreads.iter_mut().find(|spread| spread.tier == tier) {
            Some(spread) => {
                spread.fullest = spread.fullest.max((fill, cs));
                spread.emptiest = spread.emptiest.min((fill, cs));
            }
            None => spreads.push(Spread { tier, fullest: (fill, cs), emptiest: (fill, cs) }),
        }
    }
    spreads
}

/// Samples the chunks on a server, from a starting point that differs with each tick.
fn sample_replicas(tx: &Tx, cs: CsId, left: &mut usize) -> Vec<(VolumeId, u64)> {
    let chance = placement::scramble(tx.globals.clock_ns.0 ^ u64::from(cs.0));
    let start = cairn_types::ChunkId(chance % tx.globals.next_chunk.max(1));
    let from = keys::copy(cs, start);
    let end = keys::after(&keys::server(keys::COPY, cs));
    let mut copies = tx.kv().scan(&from, &end, *left);
    if copies.len() < *left {
        copies.extend(tx.kv().scan(&keys::server(keys::COPY, cs), &from, *left - copies.len()));
    }
    *left -= copies.len();
    copies.iter().map(|(_, place)| decode_record(place)).collect()
}

/// True when repair would drop the replica on `source` once `target` has its own. Otherwise it would drop the new one,
/// and the move would repeat forever.
fn would_drop_source(
    tx: &Tx,
    sessions: &Sessions,
    fleet: &Fleet,
    chunk: &Chunk,
    source: CsId,
    target: CsId,
    policy: &Policy,
) -> bool {
    let after: Vec<CsId> = chunk.servers().chain([target]).collect();
    let coming = policy.chunk_size().saturating_mul(u64::from(fleet.servers[&target].rebuilding) + 1);
    repair::least_wanted(tx, sessions, fleet, chunk, &after, policy, Some((target, coming))) == source
}

/// The replica of `chunk` that is to leave `source`.
#[derive(Clone, Copy)]
pub(crate) struct MovingReplica<'a> {
    pub chunk: &'a Chunk,
    pub source: CsId,
}

/// The first of `candidates` that may take the replica, and is then at most `slack` basis points fuller than its
/// source. Moves in progress count as complete, so that nothing moves back and forth. A replica that stays at its
/// volume's home moves only between the disks there.
pub(crate) fn choose_target(
    tx: &Tx,
    sessions: &Sessions,
    fleet: &Fleet,
    replica: MovingReplica<'_>,
    policy: &Policy,
    candidates: &[(u64, CsId)],
    slack: u64,
) -> Option<CsId> {
    let MovingReplica { chunk, source } = replica;
    let level = policy.domain as usize;
    let size = policy.chunk_size();
    let slots = servers::slots(tx, fleet);
    let domain = |cs: CsId| placement::domain_of(slots, cs, level);
    let per_cs = tx.config(MOVES);
    let from = fleet.servers[&source].stats;
    let limit = WHOLE / 100 * reserve::upkeep_percent(tx);
    let leaving = size.saturating_mul(tx.globals.counts.replicating + 1);
    let source_after = fill(from.used.saturating_sub(leaving), from.capacity);
    let stays = |cs: &CsId| *cs != source;
    let barred = stripes::health::barred_for(tx, fleet, chunk);
    let home = Home::of_chunk(tx, sessions, chunk)
        .filter(|home| home.kept(tx, fleet, &chunk.servers().collect::<Vec<_>>()) == Some(source));
    let is_allowed =
        |cs: &CsId| !barred.contains(cs) && !fleet.is_avoided(*cs) && home.is_none_or(|home| home.has(fleet, *cs));
    let place = candidates.iter().map(|(_, cs)| *cs).filter(is_allowed).find(|target| {
        let server = &fleet.servers[target];
        let coming = size.saturating_mul(u64::from(server.rebuilding) + 1);
        let target_after = fill(server.stats.used.saturating_add(coming), server.stats.capacity);
        let apart = chunk.servers().filter(stays).all(|cs| domain(cs) != domain(*target));
        let room = target_after <= source_after + slack && target_after < limit;
        room && apart && chunk.replica(*target).is_none() && u64::from(server.rebuilding) < per_cs
    });
    place.filter(|target| would_drop_source(tx, sessions, fleet, chunk, source, *target, policy))
}
