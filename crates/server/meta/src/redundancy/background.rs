//! Background work, done in bounded steps on each tick: re-evaluating the chunks of a server that changed state,
//! freeing deleted data, applying a volume's new replica count, cleaning up ended sessions, and repair.
//!
//! Each task is a record of the work that remains, so it resumes where it stopped after a crash.

use crate::command::{Command, TICK_HALVINGS_MAX, TICK_HALVINGS_OVERLOADED, TICK_HELD};
use crate::config;
use crate::handlers::{NamespaceHandler, RedundancyHandler, SessionHandler, SweepHandler};
use crate::monitor::health_events;
use crate::nodes::fleet::{self, Fleet};
use crate::nodes::servers;
use crate::nodes::sessions::session_clear_step;
use crate::redundancy::placement::Domains;
use crate::redundancy::{colocation, queue, reach, repair, unwritten};
use crate::since;
use crate::state::{Meta, decode_record};
use crate::storage::keys;
use crate::storage::record::{Chunk, Inode, Presence, Server, SessionState, Standing};
use crate::stripes;
use crate::tx::Tx;
use crate::volume::{chunks, exclusion};
use cairn_stdx::limit;
use cairn_types::{ChunkId, ClientId, CsId, Duration, FailureDomain, InodeId, Level, Timestamp, VolumeId};
use cairn_wire::mds::{Location, MdsRequest, Severity};
use std::collections::BTreeSet;
use std::ops::Range;

/// Chunks examined by one command for background work of each kind.
pub(crate) fn step_chunks() -> usize {
    limit!(2048, 3)
}

/// Chunks of the repair queue worked on by one tick.
fn step_plans() -> usize {
    // The small limit must exceed what is reserved for the lower priorities.
    limit!(512, 6)
}

/// How much one tick may do. The leader sets it by the latency of its commits.
#[derive(Clone, Copy)]
pub(crate) struct Budget {
    halvings: u8,
    /// Only the work that blocks writes is done. See [`TICK_HELD`].
    pub is_held: bool,
    is_whole_for_exclusions: bool,
}

impl Budget {
    pub fn of(halvings: u8, level: Level) -> Self {
        let is_old = level < since::BRAKES;
        let is_held = halvings == TICK_HELD && !is_old;
        let most = if is_old || is_held { TICK_HALVINGS_MAX } else { TICK_HALVINGS_OVERLOADED };
        Self { halvings: halvings.min(most), is_held, is_whole_for_exclusions: is_old }
    }

    /// The share of a whole step. The small limits of the simulator stay as they are.
    fn share(self, step: usize) -> usize {
        (step >> self.halvings).max(step.min(8))
    }

    /// Writes wait for exclusions, so they keep a quarter.
    pub fn share_of_exclusions(self, step: usize) -> usize {
        if self.is_whole_for_exclusions { step } else { self.share(step).max(step / 4) }
    }

    /// Moves are the first work that is suspended under load.
    fn allows_moves(self) -> bool {
        !self.is_held && self.halvings <= TICK_HALVINGS_MAX
    }
}

/// The tick clock follows the leader's wall clock by at most this much per tick.
const CLOCK_STEP_MAX: Duration = Duration::from_secs(10);

/// The failure domains that count as one failure when they are wholly offline, widest first. A host always does. A
/// named rack, row, room or site does while most servers are online.
fn levels_that_count_once(location: &Location, most_are_online: bool) -> impl Iterator<Item = FailureDomain> {
    let Location { rack, row, room, site, .. } = location;
    let wide = [(FailureDomain::Site, site), (FailureDomain::Room, room)];
    let named = wide.into_iter().chain([(FailureDomain::Row, row), (FailureDomain::Rack, rack)]);
    let named = named.filter(move |(_, name)| most_are_online && !name.is_empty());
    named.map(|(level, _)| level).chain([FailureDomain::Host])
}

impl Meta {
    pub(crate) fn tick(&mut self, now: Timestamp, budget: Budget) {
        let [chunks, plans] = [step_chunks(), step_plans()].map(|step| budget.share(step));
        let passed = now.saturating_since(self.tx.globals.tick_wall_ns).min(CLOCK_STEP_MAX);
        self.tx.globals.tick_wall_ns = now;
        self.tx.globals.clock_ns = self.tx.globals.clock_ns + passed;
        self.tx.digest(&self.tx.globals.clock_ns.0.to_le_bytes());
        self.tx.changed();
        self.redundancy().update_brake();
        self.probation().tick();
        reach::tick(&mut self.tx, &mut self.fleet);
        crate::clock_steps::tick(&mut self.tx);
        crate::monitor::audit_log::tick(&mut self.tx);
        self.session_handler().clear_sessions();
        self.layers().clear_abandoned();
        self.run_archive();
        self.sweeps().run_sweeps(if budget.is_held { 0 } else { chunks });
        self.stripes().run_stripes();
        self.namespace().run_garbage(chunks);
        self.redundancy().run_drops(chunks);
        crate::directory_snapshots::run(&mut self.namespace(), chunks);
        crate::directory_quotas::run(&mut self.tx, chunks);
        self.volumes().run_exclusions(budget);
        self.nodes().run_surveys();
        self.redundancy().run_retarget(chunks);
        colocation::examine(&mut self.tx, &mut self.fleet, chunks);
        if budget.is_held {
            self.redundancy().run_blocked(plans);
        } else {
            self.redundancy().run_queue(plans);
        }
        if budget.allows_moves() {
            self.redundancy().run_separation();
            self.redundancy().run_relocation();
            self.redundancy().run_balance();
        }
        self.redundancy().finish_drains();
        crate::moves::follow(&mut self.tx, &self.sessions, &self.fleet);
        self.redundancy().report_repair();
        health_events::log_offline(&mut self.tx);
        health_events::log_health(&mut self.tx, &self.fleet, &self.upkeep, &self.unhealthy, budget.is_held);
    }

    /// True while a tick has something to do at once; otherwise one a second is enough.
    pub fn has_work(&self) -> bool {
        let any = |table: u8| !self.tx.kv().scan_table(table, 1).is_empty();
        queue::is_queue_due(&self.tx, &self.upkeep)
            || any(keys::SWEEP)
            || (any(keys::GARBAGE) && !config::on_hold(&self.tx))
            || (any(keys::RETIRED) && !config::on_hold(&self.tx))
            || any(keys::RETARGET)
            || any(keys::DROP)
            || exclusion::is_excluding(&self.tx)
            || any(keys::SURVEY)
            || self.fleet.colocation.is_examining()
            || crate::directory_quotas::has_work(&self.tx)
            || self.tx.snapshots.has_work()
            || self.sessions.values().any(|session| matches!(session.state, SessionState::Freeing))
    }
}

impl SessionHandler<'_> {
    fn clear_sessions(&mut self) {
        let freeing = |(client, session): (&ClientId, &crate::storage::record::Session)| {
            matches!(session.state, SessionState::Freeing).then_some(*client)
        };
        let clients: Vec<ClientId> = self.sessions.iter().filter_map(freeing).collect();
        let mut budget = session_clear_step();
        for client in clients {
            if budget == 0 {
                break;
            }
            budget -= self.session_clear(client, budget).min(budget);
        }
    }
}

impl SweepHandler<'_> {
    /// Evaluates up to `budget` chunks of the servers that changed state. Each server gets an equal share, or a
    /// flapping one, whose sweep keeps restarting, would starve the others.
    pub(crate) fn run_sweeps(&mut self, mut budget: usize) {
        while budget > 0 {
            let sweeps = self.tx.kv().scan_table(keys::SWEEP, usize::MAX);
            if sweeps.is_empty() {
                return;
            }
            let share = budget.div_ceil(sweeps.len());
            for (key, value) in sweeps {
                if budget == 0 {
                    return;
                }
                budget -= self.sweep(&key, decode_record(&value), share.min(budget));
            }
        }
    }

    /// Continues one sweep for at most `limit` chunks, and returns their number.
    fn sweep(&mut self, key: &[u8], after: ChunkId, limit: usize) -> usize {
        let cs = CsId(u32::from_be_bytes(key[1..5].try_into().expect("four bytes")));
        let end = keys::after(&keys::server(keys::COPY, cs));
        let copies = self.tx.kv().scan(&keys::copy(cs, ChunkId(after.0 + 1)), &end, limit);
        for (_, place) in &copies {
            let (volume, index) = decode_record(place);
            self.reevaluate(cs, volume, index);
            if let Some(group) = chunks::chunk(self.tx, volume, index)
                .and_then(|chunk| stripes::health::group_of(self.tx, volume, &chunk))
            {
                self.chunks().refresh_group(group);
            }
        }
        match copies.last() {
            Some((last, _)) if copies.len() == limit => self.tx.put_record(key, &ChunkId(keys::number(last, 5))),
            _ => {
                self.tx.delete(key);
                unwritten::end_sweep(self.tx, cs);
            }
        }
        copies.len()
    }

    fn reevaluate(&mut self, cs: CsId, volume: VolumeId, index: u64) {
        let old = chunks::chunk(self.tx, volume, index).expect("the index by server names chunks that exist");
        if self.stripes().forget_removed_shard(volume, &old) {
            return;
        }
        let mut new = old.clone();
        unwritten::sweep(self.tx, &mut new, cs);
        if self.fleet.servers[&cs].dropped {
            // The server's replicas are gone. The last current one stays in the record, to show what is missing.
            new.stale.retain(|stale| stale.cs != cs);
            if new.replica(cs).is_some() && !new.is_last_current(cs) {
                new.bump_version();
                new.remove_from_set(cs, false);
                new.stale.retain(|stale| stale.cs != cs);
            }
        }
        let (state, work) = repair::evaluate(self.tx, &self.fleet, &self.upkeep, &new);
        if new == old && state == old.state && work == old.queued.map(|(priority, _)| priority) {
            // Work that waited for this server need not wait any longer.
            match old.queued {
                Some((priority, due)) if due > self.tx.globals.clock_ns => {
                    new.queued = Some((priority, self.tx.globals.clock_ns));
                }
                _ => return,
            }
        }
        self.chunks().change_chunk(volume, index, &old, &mut new);
    }
}

impl NamespaceHandler<'_> {
    fn run_garbage(&mut self, mut budget: usize) {
        if config::on_hold(self.tx) {
            return;
        }
        // One scan serves all, because each scan skips the tombstones in the memtable one by one.
        for (key, _) in self.tx.kv().scan_table(keys::GARBAGE, budget) {
            if budget == 0 {
                return;
            }
            budget -= self.collect(InodeId(keys::number(&key, 1)), budget).min(budget);
        }
    }
}

impl RedundancyHandler<'_> {
    /// Continues dropping chunks that were too many for one command.
    fn run_drops(&mut self, mut budget: usize) {
        for (key, value) in self.tx.kv().scan_table(keys::DROP, budget) {
            if budget == 0 {
                return;
            }
            let inode = InodeId(keys::number(&key, 1));
            let indexes: Range<u64> = decode_record(&value);
            let Some(mut record) = self.tx.record::<Inode>(&keys::inode(inode)) else {
                // It was deleted with its last chunk, before the job had another look.
                self.tx.delete(&key);
                budget -= 1;
                continue;
            };
            let freed = self.chunks().free_chunks(VolumeId(inode.0), indexes.start, indexes.end, budget);
            record.chunks -= freed as u64;
            self.tx.put_inode(inode, &record);
            match chunks::rest_of_drop(self.tx, VolumeId(inode.0), indexes) {
                Some(rest) => self.tx.put_record(&key, &rest),
                None => self.tx.delete(&key),
            }
            budget -= freed.max(1);
        }
    }

    /// Starts to apply the redundancy of an inode to its existing chunks.
    pub(crate) fn retarget_start(&mut self, inode: InodeId) {
        self.tx.put_record(&keys::one(keys::RETARGET, inode.0), &0u64);
    }

    fn run_retarget(&mut self, mut budget: usize) {
        for (key, value) in self.tx.kv().scan_table(keys::RETARGET, budget) {
            if budget == 0 {
                return;
            }
            let volume = VolumeId(keys::number(&key, 1));
            let Some(inode) = self.tx.record::<Inode>(&keys::inode(InodeId(volume.0))) else {
                self.tx.delete(&key);
                budget -= 1;
                continue;
            };
            let end = keys::after(&keys::one(keys::CHUNK, volume.0));
            let chunks = self.tx.kv().scan(&keys::chunk(volume, decode_record(&value)), &end, budget);
            for (key, value) in &chunks {
                let old: Chunk = decode_record(value);
                let mut new = old.clone();
                new.replicas_normal = inode.policy.replicas;
                new.minimum = inode.policy.minimum;
                if new != old {
                    self.chunks().change_chunk(volume, keys::number(key, 9), &old, &mut new);
                }
            }
            self.tx.push_map_changed(volume, &inode, None);
            match chunks.last() {
                Some((last, _)) if chunks.len() == budget => self.tx.put_record(&key, &(keys::number(last, 9) + 1)),
                _ => self.tx.delete(&key),
            }
            budget -= chunks.len();
        }
    }

    /// Drops the draining servers that have no replicas left.
    fn finish_drains(&mut self) {
        let draining = |(cs, server): (&CsId, &Server)| (server.draining && !server.dropped).then_some(*cs);
        let draining: Vec<CsId> = self.fleet.servers.iter().filter_map(draining).collect();
        for cs in draining {
            let prefix = keys::server(keys::COPY, cs);
            if self.tx.kv().scan_prefix(&prefix, 1).is_empty() {
                self.fleet.servers.get_mut(&cs).expect("listed above").dropped = true;
                let host = self.fleet.servers[&cs].location.host_name.clone();
                self.drop_orders(cs);
                fleet::topology_changed(self.tx, self.fleet);
                self.tx.event(Severity::Info, "MDS-4011", format!("{cs} on {host} is drained and was removed"));
            }
        }
        // Servers dropped by force keep no orders either, once their replicas are out of the sets.
        let swept = |cs: &CsId| !self.tx.kv().contains(&keys::server(keys::SWEEP, *cs));
        let dropped = self.fleet.servers.iter().filter(|(_, server)| server.dropped).map(|(cs, _)| *cs);
        let dropped: Vec<CsId> = dropped.filter(swept).collect();
        for cs in dropped {
            self.drop_orders(cs);
        }
    }

    pub(crate) fn drop_orders(&mut self, cs: CsId) {
        let prefix = keys::server(keys::ORDER, cs);
        for (key, value) in self.tx.kv().scan_prefix(&prefix, step_chunks()) {
            self.chunks().set_order(cs, ChunkId(keys::number(&key, 5)), Some(decode_record(&value)), None);
        }
    }

    /// Suspends repair onto new servers when too many are offline. An operator must decide on an outage of that size.
    fn update_brake(&mut self) {
        let brake = outage(self.tx, self.fleet);
        if brake.is_some() != self.tx.globals.brake.is_some() {
            match &brake {
                Some(reason) => {
                    let text = format!("automatic repair is suspended: {reason}");
                    self.tx.event(Severity::Error, "MDS-5020", text);
                }
                None => self.tx.event(Severity::Info, "MDS-5021", "automatic repair has resumed".into()),
            }
        }
        self.tx.globals.brake = brake;
    }

    fn report_repair(&mut self) {
        let counts = self.tx.globals.counts;
        let queued = counts.blocked + counts.urgent + counts.degraded;
        match (self.tx.globals.repairing, queued) {
            (false, 1..) => {
                self.tx.event(Severity::Info, "MDS-5030", format!("replication started, {queued} chunks queued"));
                self.tx.globals.repairing = true;
            }
            (true, 0) if counts.replicating == 0 => {
                self.tx.event(Severity::Info, "MDS-5031", "replication completed".into());
                self.tx.globals.repairing = false;
            }
            _ => {}
        }
    }
}

/// True when the sweep that this command may start is left to ticks, because others are unfinished. A rack of a
/// hundred servers would otherwise hold up all calls for a hundred steps.
pub(crate) fn has_sweep_backlog(tx: &Tx, fleet: &Fleet, command: &Command) -> bool {
    let is_of_presence = match command {
        Command::Call { call, .. } => match call.request {
            MdsRequest::CsHeartbeat { cs, .. } => tx.level() >= since::BRAKES && !repair::standing(fleet, cs).answers(),
            ref request => matches!(request, MdsRequest::CsJoin { .. }),
        },
        command => matches!(command, Command::CsSilent { .. }),
    };
    is_of_presence && tx.level() >= since::COMPARISON && !tx.kv().scan_table(keys::SWEEP, 1).is_empty()
}

/// Starts or restarts the *sweep* of a server, which evaluates all its chunks again.
pub(crate) fn sweep_start(tx: &mut Tx, cs: CsId) {
    tx.put_record(&keys::server(keys::SWEEP, cs), &ChunkId(0));
    tx.swept = true;
}

/// True when a server may be ordered to make another replica of this priority.
pub(crate) fn can_start_rebuild(tx: &Tx, fleet: &Fleet, priority: u8) -> bool {
    let limit = repair::rebuilds_max(tx, priority);
    let takes = |server: &Server| server.standing() == Standing::Good && server.rebuilding < limit;
    fleet.servers.values().any(takes)
}

/// Describes the limit that the offline servers exceed, if any. A wholly offline failure domain counts once
/// ([`levels_that_count_once`]), and other servers one by one. Both limits grow with the cluster: 2 % of the servers, 5
/// % of the hosts. Zero turns a limit off.
fn outage(tx: &Tx, fleet: &Fleet) -> Option<String> {
    let in_use = fleet.servers.values().zip(servers::domains(fleet)).filter(|(server, _)| !server.dropped);
    let (offline, there): (Vec<_>, Vec<_>) = in_use.partition(|(server, _)| server.presence == Presence::Offline);
    if offline.is_empty() {
        return None;
    }
    let living: BTreeSet<u32> = there.iter().flat_map(|(_, domains)| **domains).collect();
    let host_of = |(_, domains): &(&Server, &Domains)| domains[FailureDomain::Host as usize];
    let hosts: BTreeSet<u32> = offline.iter().chain(&there).map(host_of).collect();
    let most_are_online = offline.len() < there.len();
    let place_of = |(server, domains): &(&Server, &Domains)| {
        let levels = levels_that_count_once(&server.location, most_are_online);
        levels.map(|level| domains[level as usize]).find(|domain| !living.contains(domain))
    };
    let places: Vec<u32> = offline.iter().filter_map(place_of).collect();
    let single = (offline.len() - places.len()) as u64;
    let whole = places.into_iter().collect::<BTreeSet<u32>>().len() as u64;
    let exceeded = |key: &str, found: u64, scaled: usize| {
        let limit = tx.config(key);
        Some(limit.max(scaled as u64)).filter(|most| limit > 0 && found > *most)
    };
    if let Some(limit) = exceeded("mds.wd.max_offline_cs_hosts", whole, hosts.len() / 20) {
        let gone = hosts.difference(&living).count() as u64;
        let counted = if gone == whole {
            String::new()
        } else {
            format!(" (they count as {whole}: a lost rack, row or room counts once)")
        };
        return Some(format!(
            "mds.wd.max_offline_cs_hosts: {gone} hosts are offline{counted}, the limit for automatic repair is \
             {limit}"
        ));
    }
    let limit = exceeded("mds.wd.max_offline_cs", single, (offline.len() + there.len()) / 50)?;
    Some(format!(
        "mds.wd.max_offline_cs: {single} chunk servers on running hosts are offline, the limit for automatic \
         repair is {limit}"
    ))
}
