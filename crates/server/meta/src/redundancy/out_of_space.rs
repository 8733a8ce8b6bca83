//! Moves replicas off full chunk servers, and logs events about space usage.
//!
//! New chunks are placed only on servers below `mds.alloc.fill_margin`. But chunks are thinly provisioned, so they can
//! grow until their server is full. The lease holder then asks for another place. Without one, the chunk continues
//! fewer replicas if their servers have space. Deletions, reads and overwrites of mapped blocks need none.

use crate::command::Answer;
use crate::config;
use crate::handlers::RedundancyHandler;
use crate::nodes::fleet::Fleet;
use crate::nodes::servers;
use crate::redundancy::placement::{self, PlacementRequest, REPAIR_FILL_PER_CENT};
use crate::redundancy::repair::{self, PRIORITY_MOVE};
use crate::redundancy::reserve;
use crate::storage::keys;
use crate::storage::record::{Chunk, Inode, Policy};
use crate::stripes;
use crate::volume::{chunks, leases};
use cairn_types::{ChunkId, ClientId, CsId, Duration, Epoch, Instant, VolumeId, format_size};
use cairn_wire::mds::{MdsError, MdsReply, Replica, ReplicaRole, Severity};
use serde::{Deserialize, Serialize};

/// The percentages at which a server, or the cluster, is reported as filling up and as full.
const FILL_LEVELS: [u64; 2] = [80, 95];
/// A level is left only this many percent below it, so that a fill near the threshold does not flood the event log.
const FILL_HYSTERESIS: u64 = 2;
/// The cluster's usage is logged again after it has changed by this many thousandths of the capacity.
const USAGE_STEP: u16 = 50;
/// Least time between two such events: servers that join one by one, and files that come and go, would fill the log.
const USAGE_PAUSE: Duration = Duration::from_secs(600);

/// The cluster's usage in the last event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Usage {
    /// Thousandths of the capacity.
    used: u16,
    /// On the tick clock.
    at_ns: Instant,
}

/// The result of the search for a server that can take a replica.
enum Target {
    Found(CsId),
    /// All servers with free space are busy with rebuilds, or are about to delete a stale replica.
    Busy,
    /// No server can take it, for this reason.
    None(String),
}

/// The fill level for `used`, given that it was `old` before.
fn fill_level(old: u8, used: u64, capacity: u64) -> u8 {
    let reached = |margin: u64| {
        let parts = u128::from(used) * 100;
        let is_over = |level: &&u64| parts >= u128::from(capacity) * u128::from(**level - margin);
        FILL_LEVELS.iter().filter(is_over).count() as u8
    };
    // It falls only once it is clearly below, and rises at once.
    reached(0).max(old.min(reached(FILL_HYSTERESIS)))
}

/// `physical free space 900 GiB (90 %) of 1000 GiB`.
fn free_space(used: u64, capacity: u64) -> String {
    let free = capacity.saturating_sub(used);
    let share = u128::from(free) * 100 / u128::from(capacity);
    format!("physical free space {} ({share} %) of {}", format_size(free), format_size(capacity))
}

impl RedundancyHandler<'_> {
    /// A server has no free space for what the holder writes to a chunk.
    pub(crate) fn replica_full(
        &mut self,
        client: ClientId,
        volume: VolumeId,
        epoch: Epoch,
        cs: CsId,
        chunk: ChunkId,
    ) -> Answer {
        let inode = leases::held_inode(self.tx, client, volume, epoch, true)?;
        let Some((_, index)) = chunks::place(self.tx, cs, chunk).filter(|(of, _)| *of == volume) else {
            return Ok(MdsReply::Chunks(Vec::new()));
        };
        let old = chunks::chunk(self.tx, volume, index).expect("the index by server names chunks that exist");
        let mut new = old.clone();
        match old.replica(cs).map(|replica| replica.role) {
            // The replica was being rebuilt, and repair will find another server. Or enough other replicas exist.
            Some(role)
                if role == ReplicaRole::Rebuilding || repair::has_extra(self.tx, self.fleet, &self.upkeep, &old) =>
            {
                new.bump_version();
                repair::remove_unfinished(self.tx, self.fleet, &self.upkeep, &mut new, cs, !config::on_hold(self.tx));
                if role == ReplicaRole::Rebuilding {
                    crate::redundancy::old_copies::log_if_deleted(self.tx, &self.upkeep, &old, &new, cs);
                }
                let (targets, _) = repair::targets(self.tx, self.fleet, &self.upkeep, &new, &inode.policy, 1);
                if !new.has_stale(cs) || targets.iter().any(|target| *target != cs) {
                    // Plan it at once, because the write may be waiting.
                    new.queued = None;
                }
            }
            Some(ReplicaRole::Current) if old.replicas.iter().all(|r| r.role == ReplicaRole::Current) => {
                let room = self.find_target(&old, cs, &inode);
                let may_leave =
                    || reserve::may_leave_behind(self.tx, self.sessions, self.fleet, &self.upkeep, volume, &old, cs);
                match room {
                    Target::Found(target) => {
                        new.bump_version();
                        // Its replica may be the only one left when the others do not answer.
                        let others = old.replicas.iter().filter(|replica| replica.cs != cs);
                        let left = others.filter(|replica| repair::standing(self.fleet, replica.cs).answers()).count();
                        if left >= usize::from(new.minimum) {
                            new.remove_from_set(cs, false);
                        }
                        new.stale.retain(|stale| stale.cs != target);
                        let replica = Replica { cs: target, role: ReplicaRole::Rebuilding, since: new.version };
                        new.replicas.push(replica);
                    }
                    Target::Busy => {}
                    // It continues as it would if that server were dead.
                    Target::None(_) if may_leave() => {
                        new.bump_version();
                        new.remove_from_set(cs, false);
                    }
                    Target::None(refusal) => {
                        chunks::report_no_space(self.tx, self.sessions, self.fleet, 1, volume, client, &refusal);
                        return Err(MdsError::NoSpace(refusal));
                    }
                }
            }
            _ => {}
        }
        if new.version != old.version {
            self.chunks().set_chunk(volume, index, Some(&old), Some(&mut new), true);
            self.tx.push_map_changed(volume, &inode, Some(client));
        }
        Ok(MdsReply::Chunks(vec![chunks::map_entry(self.fleet, volume, index, &new)]))
    }

    /// Finds a server with space for a whole replica, to replace the one on `full`.
    fn find_target(&mut self, chunk: &Chunk, full: CsId, inode: &Inode) -> Target {
        let policy = &inode.policy;
        let busy_at = repair::rebuilds_max(self.tx, PRIORITY_MOVE);
        let members: Vec<CsId> = chunk.replicas.iter().map(|r| r.cs).filter(|cs| *cs != full).collect();
        // The stale replicas of a complete chunk are being deleted, which soon frees their servers.
        let complete = chunk.current() >= usize::from(chunk.replicas_normal);
        let mut excluded: Vec<CsId> =
            if complete { chunk.replicas.iter().map(|r| r.cs).collect() } else { chunk.servers().collect() };
        excluded.extend(self.fleet.servers.keys().filter(|cs| is_tight(self.fleet, **cs, policy)));
        excluded.extend(stripes::health::barred_for(self.tx, self.fleet, chunk));
        let idle = excluded.len();
        excluded.extend(chunk.servers());
        excluded
            .extend(self.fleet.servers.iter().filter(|(_, server)| server.rebuilding >= busy_at).map(|(cs, _)| *cs));
        let base = PlacementRequest { members: &members, ..chunks::placement_request(self.tx, chunk.id, policy, true) };
        let request = |excluded| PlacementRequest { excluded, ..base };
        let slots = servers::slots(self.tx, self.fleet);
        if let Some(target) = placement::choose(&request(&excluded), slots).first() {
            return Target::Found(*target);
        }
        if placement::choose(&request(&excluded[..idle]), slots).is_empty() {
            let all = request(&excluded[..idle]);
            return Target::None(format!("{full} is full; {}", reserve::explain(self.tx, self.fleet, &all, 1, 0)));
        }
        Target::Busy
    }

    /// Logs when a server or the whole cluster fills up, and when it has free space again.
    pub(crate) fn watch_fill(&mut self, cs: CsId) {
        let Some(server) = self.fleet.servers.get(&cs) else { return };
        let used = server.stats.used;
        let capacity = server.stats.capacity;
        self.note_fill(cs, used, capacity);
        let in_use = self.fleet.servers.values().filter(|server| !server.dropped);
        let (used, capacity) = in_use.fold((0u64, 0u64), |(used, capacity), s| {
            (used.saturating_add(s.stats.used), capacity.saturating_add(s.stats.capacity))
        });
        self.note_fill(CsId(0), used, capacity);
        self.note_usage(used, capacity);
    }

    fn note_fill(&mut self, cs: CsId, used: u64, capacity: u64) {
        let key = keys::server(keys::FILL, cs);
        let old: u8 = self.tx.record(&key).unwrap_or(0);
        let new = if capacity == 0 { old } else { fill_level(old, used, capacity) };
        if new == old {
            return;
        }
        if new == 0 {
            self.tx.delete(&key);
        } else {
            self.tx.put_record(&key, &new);
        }
        let who = if cs == CsId(0) { "the cluster".to_owned() } else { cs.to_string() };
        let space = free_space(used, capacity);
        // If several levels are crossed at once, in either direction, the highest is logged.
        let level = FILL_LEVELS[usize::from(new.max(old)) - 1];
        let (severity, code, text) = match (new > old, level) {
            (true, 95) => {
                let text = format!("{who} is {level} % full: {space}; add servers or delete data");
                (Severity::Error, "MDS-3003", text)
            }
            (true, _) => (Severity::Warning, "MDS-3002", format!("{who} is {level} % full: {space}")),
            (false, _) => (Severity::Info, "MDS-3004", format!("{who} is less than {level} % full: {space}")),
        };
        self.tx.event(severity, code, text);
    }

    /// Keeps the history of the space that the cluster uses: an event each time it has clearly moved.
    fn note_usage(&mut self, used: u64, capacity: u64) {
        if capacity == 0 {
            return;
        }
        let logged: Option<Usage> = self.tx.record(&[keys::USAGE]);
        let now = self.tx.globals.clock_ns;
        let share = (u128::from(used.min(capacity)) * 1000 / u128::from(capacity)) as u16;
        // A cluster begins empty, and that is not worth an event.
        let moved = share.abs_diff(logged.map_or(0, |logged| logged.used));
        if moved < USAGE_STEP || logged.is_some_and(|logged| now < logged.at_ns + USAGE_PAUSE) {
            return;
        }
        self.tx.put_record(&[keys::USAGE], &Usage { used: share, at_ns: now });
        let before = logged.map_or_else(String::new, |logged| format!(", it was {} %", logged.used / 10));
        let text = format!("the cluster is {} % full{before}: {}", share / 10, free_space(used, capacity));
        self.tx.event(Severity::Info, "MDS-3005", text);
    }
}

/// True for a server without space for a whole chunk.
pub(crate) fn is_tight(fleet: &Fleet, cs: CsId, policy: &Policy) -> bool {
    let stats = &fleet.servers[&cs].stats;
    (stats.capacity / 100 * REPAIR_FILL_PER_CENT).saturating_sub(stats.used) < policy.chunk_size()
}

#[cfg(test)]
mod tests {
    use super::fill_level;

    #[test]
    fn a_level_is_reached_at_once_and_left_with_delay() {
        let steps = [(79, 0), (80, 1), (79, 1), (78, 1), (77, 0), (95, 2), (94, 2), (92, 1), (99, 2), (10, 0)];
        let mut level = 0;
        for (used, expected) in steps {
            level = fill_level(level, used, 100);
            assert_eq!(level, expected, "at {used}");
        }
    }
}
