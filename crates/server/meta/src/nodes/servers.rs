//! Chunk server registration, heartbeats, replica reports and state changes.

use crate::command::Answer;
use crate::config;
use crate::damage::losses;
use crate::handlers::NodeHandler;
use crate::monitor::health_events;
use crate::nodes::fleet::{self, Fleet};
use crate::nodes::{lineage, removal};
use crate::recover::{NO_STORE, freed};
use crate::redundancy::placement::{self, Domains, Slot, TIER_MAX};
use crate::redundancy::{background, colocation, damaged, orders, repair};
use crate::state::{Meta, truncated};
use crate::storage::keys;
use crate::storage::record::{Chunk, OrderKindRecord, Presence, Server, Standing};
use crate::stripes;
use crate::tx::Tx;
use crate::volume::chunks;
use cairn_stdx::planted;
use cairn_types::{ChunkId, CsId, format_size};
use cairn_wire::mds::facts::EventFact;
use cairn_wire::mds::{
    ChunkReport, CsProfile, CsState, CsStats, Lineage, Location, MdsError, MdsReply, ORDERS_MAX, OrderDone, OrderKind,
    ReplicaRole, Severity,
};
use std::collections::BTreeMap;

/// Most replicas in one page of a report.
pub const REPORT_MAX: usize = 65536;

/// Longest host name, place or directory of a chunk server, in bytes.
const TEXT_MAX: usize = 4096;

pub(crate) struct Heartbeat {
    pub boot: u64,
    pub stats: CsStats,
    pub done: Vec<OrderDone>,
    pub damaged: Vec<(ChunkId, u32)>,
    pub failed: Option<String>,
}

impl Meta {
    /// The answer to a registration that would change nothing, as that of a server that has only reconnected.
    pub fn repeated_join(&self, new: &CsProfile, lineage: &Lineage) -> Option<MdsReply> {
        let cs = new.cs?;
        let cluster = self.tx.globals.identity.as_ref()?.cluster;
        let server = self.fleet.servers.get(&cs).filter(|server| server.state().serves() && !server.stopped)?;
        let is_same =
            (server.store, server.addr, &server.location, server.tier, &server.repository, server.stats.capacity)
                == (new.store, new.addr, &new.location, new.tier, &new.repository, new.capacity);
        (is_same && lineage::is_admitted(&self.tx, cs, lineage)).then(|| MdsReply::CsRegistered {
            cs,
            cluster,
            disk: chunks::disk(&self.fleet, cs),
        })
    }

    /// The statistics of the last logged heartbeat of a server, if this process sent it.
    pub fn logged_stats(&self, cs: CsId, boot: u64) -> Option<CsStats> {
        self.fleet.servers.get(&cs).filter(|server| server.boot == boot).map(|server| server.stats)
    }

    /// The state of a chunk server.
    pub fn cs_state(&self, cs: CsId) -> Option<CsState> {
        self.fleet.servers.get(&cs).map(Server::state)
    }
}

impl NodeHandler<'_> {
    /// A chunk server joins or comes back.
    pub(crate) fn cs_join(&mut self, new: CsProfile, lineage: Lineage) -> Answer {
        if new.tier > TIER_MAX {
            return Err(MdsError::Invalid(format!("tier {} is not 0 to {TIER_MAX}", new.tier)));
        }
        let place = &new.location;
        let texts = [&place.host_name, &place.rack, &place.row, &place.room, &place.site, &new.repository];
        if texts.iter().any(|text| text.len() > TEXT_MAX) {
            return Err(MdsError::Invalid(format!("names and directories have at most {TEXT_MAX} bytes")));
        }
        let by_store = self.fleet.servers.iter().find(|(_, server)| server.store == new.store).map(|(cs, _)| *cs);
        // Without a backup, a recovery knows only the servers that it was given and those that their replicas name.
        let is_unknown = |cs: &CsId| match self.fleet.servers.get(cs) {
            Some(server) => server.store == NO_STORE,
            None => freed::was_recovered(self.tx),
        };
        if let Some(cs) = new.cs.filter(|cs| by_store != Some(*cs) && (config::on_hold(self.tx) || is_unknown(cs))) {
            return Err(MdsError::Refused(format!(
                "{cs} was missing when the metadata was recovered, and may have the only replica of some data: keep \
                 its directory, and recover again with it"
            )));
        }
        let cs = match (new.cs, by_store) {
            (Some(cs), _) if !self.fleet.servers.contains_key(&cs) => {
                return Err(MdsError::Refused(format!(
                    "{cs} does not belong to this cluster; recreate the store to join as a new server"
                )));
            }
            (Some(cs), found) if found != Some(cs) => {
                // Its process may have run since before the disk was replaced, and must stop.
                return Ok(MdsReply::CsTurnedAway { reason: explain_wrong_store(self.fleet, cs, &lineage) });
            }
            (_, found) => found,
        };
        let known = match cs.and_then(|cs| Some((cs, self.fleet.servers.get(&cs)?))) {
            Some((cs, server)) if server.dropped => {
                return Err(MdsError::Refused(format!("{cs} was removed from the cluster; recreate the store")));
            }
            known => known.map(|(cs, server)| (cs, server.clone())),
        };
        let is_new = known.is_none();
        let cs = known.as_ref().map_or(CsId(self.tx.globals.next_cs), |(cs, _)| *cs);
        if let Some(turned_away) = self.admit_lineage(cs, &lineage) {
            return Ok(turned_away);
        }
        self.check_host_id(cs, &new.location);
        let mut server = known
            .map_or_else(|| Server::new(new.store, new.addr, new.location.clone(), new.tier), |(_, server)| server);
        let was = server.state();
        server.addr = new.addr;
        let has_moved = server.location != new.location;
        server.location = new.location;
        server.tier = new.tier;
        server.repository = new.repository;
        server.stats.capacity = new.capacity;
        server.presence = Presence::Active;
        server.stopped = false;
        // It could open its store, so the disk works again; what it lost shows in its report.
        server.failed = None;
        let state = server.state();
        if is_new {
            self.tx.globals.next_cs += 1;
            let text = format!(
                "{cs} joined from {} with {} in tier {}",
                server.location.host_name,
                format_size(new.capacity),
                new.tier
            );
            self.tx.event(Severity::Info, "MDS-4001", text);
            self.redundancy().end_balance_rest();
        }
        self.tx.digest(&cairn_wire::encode(&server));
        self.tx.changed();
        self.fleet.servers.insert(cs, server);
        fleet::topology_changed(self.tx, self.fleet);
        if !is_new && state != was {
            self.server_state_changed(cs, was);
        }
        if has_moved {
            colocation::schedule(self.tx, self.fleet, Some(cs));
        }
        if has_moved && stripes::stripe_counts(self.tx).groups > 0 {
            // Its shards may now share a failure domain with others.
            background::sweep_start(self.tx, cs);
        }
        let cluster = self.tx.globals.identity.as_ref().expect("checked before dispatch").cluster;
        Ok(MdsReply::CsRegistered { cs, cluster, disk: chunks::disk(self.fleet, cs) })
    }

    /// Cloned machines share a host id; then replicas that should be on different hosts are not placed at all.
    fn check_host_id(&mut self, cs: CsId, location: &Location) {
        let twin = self.fleet.servers.iter().find(|(other, server)| {
            **other != cs
                && !server.dropped
                && server.location.host == location.host
                && server.location.host_name != location.host_name
        });
        if let Some((other, server)) = twin {
            let text = format!(
                "{cs} on {} and {other} on {} have the same host id {}: one machine was renamed or cloned; a clone needs \
                 its own host_id file",
                location.host_name, server.location.host_name, location.host
            );
            self.tx.event(Severity::Warning, "MDS-4002", text);
        }
    }

    pub(crate) fn cs_heartbeat(&mut self, cs: CsId, beat: Heartbeat) -> Answer {
        known_server(self.fleet, cs)?;
        if let Some(turned_away) = self.reject_if_superseded(cs, beat.boot) {
            return Ok(turned_away);
        }
        let server = known_server(self.fleet, cs)?;
        let was = server.state();
        let failed_before = server.failed.clone();
        let is_restarted = server.boot != beat.boot;
        let new_flags = beat.stats.flags.without(server.stats.flags);
        server.boot = beat.boot;
        server.stats = beat.stats;
        server.presence = Presence::Active;
        if let Some(reason) = &beat.failed {
            server.failed = Some(truncated(reason));
        }
        let failed = server.failed.clone();
        let is = server.state();
        self.fleet.slots.take();
        self.tx.changed();
        self.tx.digest(&cairn_wire::encode(&(cs, beat.stats)));
        self.redundancy().watch_fill(cs);
        if let Some(reason) = failed.filter(|_| failed_before.is_none()) {
            let text =
                health_events::hard_error(self.fleet, cs, &format!("the disk failed and serves nothing: {reason}"));
            self.tx.event(Severity::Error, "MDS-4003", text);
        } else {
            health_events::log_disk_faults(self.tx, self.fleet, cs, new_flags);
        }
        if is != was {
            fleet::topology_changed(self.tx, self.fleet);
            self.server_state_changed(cs, was);
        }
        if is_restarted {
            self.damage().recheck(cs);
        }
        let mut damaged: BTreeMap<ChunkId, u32> = BTreeMap::new();
        for (chunk, block) in beat.damaged.into_iter().take(REPORT_MAX) {
            damaged.entry(chunk).or_insert(block);
        }
        for (&chunk, &block) in &damaged {
            // A check that finds damage reports it both in its result and in the list of damaged replicas.
            let tells = |done: &OrderDone| (done.kind, done.chunk, done.lost) == (OrderKind::Check, chunk, Some(block));
            // A replica that is being repaired accounts for what is found meanwhile.
            let has_ended = |done: &OrderDone| (done.kind, done.chunk) == (OrderKind::Check, chunk);
            let mut done = beat.done.iter().take(REPORT_MAX);
            let is_repaired_in_place = chunks::place(self.tx, cs, chunk).is_some_and(|place| {
                chunks::chunk(self.tx, place.0, place.1)
                    .is_some_and(|chunk| losses::is_repaired_in_place(self.tx, place, &chunk))
            });
            if if is_repaired_in_place { done.any(has_ended) } else { !done.any(tells) } {
                self.damage().cancel_check(cs, chunk);
            }
            self.replica_damaged(cs, chunk, block);
        }
        // Completed orders come after the damage, because a completed rebuild may delete other replicas.
        for done in beat.done.into_iter().take(REPORT_MAX) {
            self.order_done(cs, &done);
        }
        for place in damaged.keys().filter_map(|chunk| chunks::place(self.tx, cs, *chunk)).collect::<Vec<_>>() {
            self.damage().review(place, Some(cs));
        }
        Ok(MdsReply::Orders(if self.tx.is_answering {
            orders::orders_for(self.tx, self.fleet, &self.upkeep, cs, ORDERS_MAX)
        } else {
            Vec::new()
        }))
    }

    /// Handles a bad block in a replica. The replica stays in the set until its replacement is complete, because
    /// another one may have other bad blocks and need it as a source. A rebuilding replica stays too, as its source may
    /// have been damaged since. For a stale one, the damage is remembered for its return.
    fn replica_damaged(&mut self, cs: CsId, id: ChunkId, block: u32) {
        let Some((volume, index)) = chunks::place(self.tx, cs, id) else { return };
        let old = chunks::chunk(self.tx, volume, index).expect("the index by server names chunks that exist");
        let role = old.replica(cs).map(|replica| replica.role);
        let is_current = role == Some(ReplicaRole::Current);
        let is_being_deleted = role.is_none() && !old.has_stale(cs);
        if is_being_deleted || damaged::is_marked(&self.upkeep, &old, cs) {
            return self.damage().more_damaged(cs, volume, index, &old, block);
        }
        // Another replica that cannot be reached is no source.
        let others = old.currents().filter(|other| *other != cs);
        let last = is_current && !others.map(|other| repair::standing(self.fleet, other)).any(Standing::answers);
        let is_shard = stripes::health::is_decodable_without(self.tx, self.fleet, &self.upkeep, &old, cs);
        let last = last && !is_shard;
        let fate = if is_shard {
            "the shard will be rebuilt from its stripe group"
        } else if last {
            "it is the only reachable current replica and is kept"
        } else {
            "the replica will be rebuilt"
        };
        let what = format!("block {block} of {id} ({volume}, index {index}) is damaged; {fate}");
        let text = health_events::hard_error(self.fleet, cs, &what);
        self.tx.event(if last { Severity::Error } else { Severity::Warning }, "MDS-5001", text);
        let mut new = old.clone();
        if planted!("damaged_copy_goes_first") && is_current && !last {
            new.bump_version();
            new.remove_from_set(cs, !config::on_hold(self.tx));
        }
        // A replica that is kept may return to the set.
        if new.replica(cs).is_some() || new.has_stale(cs) {
            self.damage().mark(&old, cs, block, false);
            removal::forget_surveys(self.tx, self.fleet, &self.upkeep, &old);
        }
        self.chunks().change_chunk(volume, index, &old, &mut new);
    }

    pub(crate) fn cs_report(&mut self, cs: CsId, after: ChunkId, chunks: &[ChunkReport], last: bool) -> Answer {
        let floor = known_server(self.fleet, cs)?.report_floor;
        let ascending = chunks.windows(2).all(|pair| pair[0].chunk < pair[1].chunk);
        if chunks.len() > REPORT_MAX || !ascending || chunks.first().is_some_and(|first| first.chunk <= after) {
            return Err(MdsError::Invalid(format!(
                "a piece of a report is ascending and has at most {REPORT_MAX} chunks"
            )));
        }
        self.tx.changed();
        let end = if last { ChunkId(u64::MAX) } else { chunks.last().map_or(after, |chunk| chunk.chunk) };
        let mut reported = chunks.iter().peekable();
        let from = keys::copy(cs, ChunkId(after.0.saturating_add(1)));
        let to = keys::after(&keys::copy(cs, end));
        for (key, value) in self.tx.kv().scan(&from, &to, usize::MAX) {
            let id = ChunkId(keys::number(&key, 5));
            while let Some(orphan) = reported.next_if(|report| report.chunk < id) {
                self.report_orphan(cs, orphan);
            }
            let (volume, index) = crate::state::decode_record(&value);
            let old = chunks::chunk(self.tx, volume, index).expect("the index by server names chunks that exist");
            match reported.next_if(|report| report.chunk == id) {
                Some(report) => self.report_replica(cs, report, (volume, index), &old),
                None if id < floor => self.report_missing(cs, (volume, index), &old),
                None => {}
            }
        }
        for orphan in reported {
            self.report_orphan(cs, orphan);
        }
        if last {
            let next_chunk = ChunkId(self.tx.globals.next_chunk);
            known_server(self.fleet, cs)?.report_floor = next_chunk;
        }
        Ok(MdsReply::Orders(orders::orders_for(self.tx, self.fleet, &self.upkeep, cs, ORDERS_MAX)))
    }

    /// Handles an unknown replica: its chunk was deleted, or it was replaced.
    pub(crate) fn report_orphan(&mut self, cs: CsId, report: &ChunkReport) {
        if report.chunk.0 >= self.tx.globals.next_chunk {
            let text = format!(
                "{cs} has {}, which this cluster has not allocated yet: the metadata is older than the chunk server; \
                 nothing is deleted",
                report.chunk
            );
            health_events::log_replica_failure(self.tx, Severity::Error, "MDS-5002", cs, text);
            return;
        }
        if config::on_hold(self.tx) {
            return;
        }
        let standing = self.tx.record(&keys::order(cs, report.chunk));
        let order = crate::storage::record::Order {
            kind: OrderKindRecord::Delete,
            volume: cairn_types::VolumeId(0),
            index: 0,
            version: report.version,
        };
        self.chunks().set_order(cs, report.chunk, standing, Some(order));
    }

    pub(crate) fn report_replica(
        &mut self,
        cs: CsId,
        report: &ChunkReport,
        place: (cairn_types::VolumeId, u64),
        old: &Chunk,
    ) {
        let mut new = old.clone();
        new.confirm_holder(cs);
        // A current replica below the version at which it joined has lost writes, so it is stale.
        let lagging = old.replica(cs).is_some_and(|replica| {
            replica.role == cairn_wire::mds::ReplicaRole::Current && report.version < replica.since
        });
        if lagging && !old.is_last_current(cs) {
            new.bump_version();
            new.remove_from_set(cs, false);
            let text = format!("{cs} has {} at {} and should not be below {}", old.id, report.version, old.version);
            health_events::log_replica_failure(self.tx, Severity::Warning, "MDS-5003", cs, text);
        }
        if new != *old {
            self.chunks().change_chunk(place.0, place.1, old, &mut new);
        }
    }

    /// A replica that should be there and is not.
    pub(crate) fn report_missing(&mut self, cs: CsId, place: (cairn_types::VolumeId, u64), old: &Chunk) {
        let mut new = old.clone();
        match old.replica(cs).map(|replica| replica.role) {
            None => new.stale.retain(|stale| stale.cs != cs),
            Some(cairn_wire::mds::ReplicaRole::Current) if old.holders.contains(&cs) && !old.is_last_current(cs) => {
                new.bump_version();
                new.remove_from_set(cs, false);
                new.stale.retain(|stale| stale.cs != cs);
                let text = format!("{cs} no longer has its replica of {}; it will be rebuilt", old.id);
                health_events::log_replica_failure(self.tx, Severity::Warning, "MDS-5004", cs, text);
            }
            Some(cairn_wire::mds::ReplicaRole::Current)
                if old.holders.contains(&cs) && stripes::health::group_of(self.tx, place.0, old).is_some() =>
            {
                // A shard has no other replica, but it can be decoded.
                return self.replica_damaged(cs, old.id, 0);
            }
            Some(_) => return,
        }
        self.chunks().change_chunk(place.0, place.1, old, &mut new);
    }

    pub(crate) fn cs_silent(&mut self, cs: CsId, offline: bool) {
        if !offline {
            self.probation().note_failure(cs);
        }
        let presence = if offline { Presence::Offline } else { Presence::Inactive };
        let Some(server) =
            self.fleet.servers.get_mut(&cs).filter(|server| !server.dropped && server.presence != presence)
        else {
            return;
        };
        let was = server.state();
        server.presence = presence;
        self.tx.changed();
        self.tx.digest(&cairn_wire::encode(&(cs, presence)));
        fleet::topology_changed(self.tx, self.fleet);
        self.server_state_changed(cs, was);
    }

    /// Reports a change of state and examines the chunks of the server again.
    pub(crate) fn server_state_changed(&mut self, cs: CsId, was: CsState) {
        let server = &self.fleet.servers[&cs];
        let is = server.state();
        let host = server.location.host_name.clone();
        let stopped = server.stopped;
        if is == was {
            return;
        }
        let (severity, mut text) = match is {
            CsState::Active => (Severity::Info, format!("{cs} on {host} is active")),
            CsState::Inactive if stopped => (Severity::Warning, format!("{cs} on {host} was stopped")),
            CsState::Inactive => (Severity::Warning, format!("{cs} on {host} is unreachable and inactive")),
            CsState::Offline => {
                let timeout = self.tx.config("mds.wd.offline_tout");
                let text = format!(
                    "{cs} on {host} has been unreachable for {timeout} s and is offline; its replicas will be \
                         rebuilt"
                );
                (Severity::Warning, text)
            }
            CsState::Draining => (Severity::Info, format!("{cs} on {host} is being drained")),
            CsState::Failed => (Severity::Error, format!("{cs} on {host} failed")),
            CsState::Dropped => (Severity::Info, format!("{cs} on {host} was removed")),
        };
        // Only these two states can flap.
        let can_flap = matches!((was, is), (CsState::Active, CsState::Inactive) | (CsState::Inactive, CsState::Active));
        let flapping = if can_flap { health_events::may_log_presence(self.tx, cs, &mut text) } else { Some(false) };
        if let Some(is_flapping) = flapping {
            let code = if is == CsState::Inactive && stopped { "MON-4013" } else { "MDS-4010" };
            self.tx.event_with_fact(severity, code, text, EventFact::CsState { cs, state: is, is_flapping });
        }
        background::sweep_start(self.tx, cs);
    }

    pub(crate) fn order_done(&mut self, cs: CsId, done: &OrderDone) {
        let standing: Option<crate::storage::record::Order> = self.tx.record(&keys::order(cs, done.chunk));
        let Some(order) = standing else { return };
        match (order.kind, done.kind) {
            (OrderKindRecord::Delete, OrderKind::Delete) => self.redundancy().delete_done(cs, done, order),
            (OrderKindRecord::Raise, OrderKind::Raise) => self.redundancy().raise_done(cs, done, order),
            (OrderKindRecord::Rebuild, OrderKind::Rebuild) => self.redundancy().rebuild_done(cs, done),
            (OrderKindRecord::Check, OrderKind::Check) => self.damage().check_done(cs, done, order),
            // The answer to an order that was replaced meanwhile.
            _ => {}
        }
    }
}

/// What placement sees, from the cache.
pub(crate) fn slots<'a>(tx: &Tx, fleet: &'a Fleet) -> &'a [Slot] {
    fleet.slots.get_or_init(|| placement::slots(&fleet.servers, domains(fleet), tx.config("mds.alloc.fill_margin")))
}

/// The failure domains of the servers, in the order of their ids.
pub(crate) fn domains(fleet: &Fleet) -> &[Domains] {
    fleet.domains.get_or_init(|| placement::domains(&fleet.servers))
}

/// The advice for a server that registers with a store other than its recorded one.
fn explain_wrong_store(fleet: &Fleet, cs: CsId, lineage: &Lineage) -> String {
    let which = match (lineage.previous, chunks::disk(fleet, cs)) {
        // An interrupted `cs replace` has created this store.
        (0, _) => {
            return format!(
                "{cs} is registered with another store, and this one has never served: run the same `cairn \
                 cs replace {}` again to finish the replacement",
                cs.0
            );
        }
        (_, 0) => "keep this directory until you know which of the two is current",
        _ => "its disk was replaced, and this directory may be deleted",
    };
    format!("{cs} is registered with another store: {which}; recreate the store to use this one")
}

pub(crate) fn known_server(fleet: &mut Fleet, cs: CsId) -> Result<&mut Server, MdsError> {
    match fleet.servers.get_mut(&cs) {
        None => Err(MdsError::NotFound(cs.to_string())),
        Some(server) if server.dropped => Err(MdsError::Refused(format!("{cs} was removed from the cluster"))),
        Some(server) => Ok(server),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Command, MemKv};
    use cairn_types::{ClientId, ClusterId, HostId, MdsId, Timestamp};
    use cairn_wire::mds::{Call, MdsInfo, MdsRequest};

    #[test]
    fn where_servers_stand_is_not_found_anew_for_each_heartbeat() {
        let mut meta = Meta::open(MemKv::new());
        let addr = "10.0.0.1:1".parse().unwrap();
        let first = MdsInfo { mds: MdsId(1), addr, voter: true, repository: String::new() };
        let bootstrap = Command::Bootstrap {
            cluster: ClusterId([7; 16]),
            name: "c".into(),
            first,
            wall_ns: Timestamp::from_nanos(1),
        };
        let mut index = 0;
        let mut apply = |meta: &mut Meta, command: Command| {
            index += 1;
            meta.apply(index, command.level(), command).reply.unwrap()
        };
        apply(&mut meta, bootstrap);
        let call = |request| {
            let call = Call { session: ClientId(0), sequence: 0, acknowledged: 0, wall_ns: 1, request };
            Command::Call { call, wall_ns: Timestamp::from_nanos(2) }
        };
        let text = String::new;
        let host_name = text();
        let rack = text();
        let row = text();
        let room = text();
        let site = text();
        let location = Location { host: HostId([1; 16]), host_name, rack, row, room, site };
        let server =
            CsProfile { cs: None, store: [1; 16], addr, location, tier: 0, capacity: 1 << 40, repository: text() };
        let lineage = Lineage { boot: 1, ..Lineage::default() };
        apply(&mut meta, call(MdsRequest::CsJoin { server, lineage }));
        let full = super::slots(&meta.tx, &meta.fleet)[0].weight;
        let cs = CsId(1025);
        let stats = CsStats { capacity: 1 << 40, used: 1 << 39, ..CsStats::default() };
        let done = Vec::new();
        let damaged = Vec::new();
        let failed = None;
        apply(&mut meta, call(MdsRequest::CsHeartbeat { cs, boot: 1, stats, done, damaged, failed }));
        assert!(meta.fleet.domains.get().is_some(), "kept");
        assert!(super::slots(&meta.tx, &meta.fleet)[0].weight < full, "news of its space");
    }
}
