//! Cluster statistics. They come from counters that are updated with each change; only the server list is summed on
//! request.

use crate::nodes::fleet::Fleet;
use crate::nodes::mds_health::UnhealthyMds;
use crate::nodes::{members, servers};
use crate::quota;
use crate::redundancy::upkeep::Upkeep;
use crate::redundancy::{colocation, placement, queue};
use crate::state::Meta;
use crate::storage::keys;
use crate::storage::record::{SessionState, Standing};
use crate::stripes;
use crate::tx::Tx;
use cairn_types::{ClientId, ClusterId, CsId, HostId, InodeId, VolumeId};
use cairn_wire::mds::{ChunkCounts, ClusterHealth, ClusterStat, CsInfo, CsState, MdsReply, SessionInfo};
use std::collections::BTreeMap;

impl Meta {
    /// The chunk servers as callers see them, removed ones included.
    pub fn cs_infos(&self) -> Vec<CsInfo> {
        self.fleet.servers.keys().map(|cs| cs_info(&self.fleet, *cs)).collect()
    }

    /// The sessions that have not ended.
    pub fn session_infos(&self) -> Vec<SessionInfo> {
        let live = self.sessions.iter().filter(|(_, session)| session.state == SessionState::Live);
        live.map(|(client, session)| SessionInfo {
            client: *client,
            host_name: session.host_name.clone(),
            purpose: session.purpose.clone(),
            leases: session.leases,
        })
        .collect()
    }

    /// The host of a session that has not ended: its id and its name.
    pub fn session_host(&self, client: ClientId) -> Option<(HostId, &str)> {
        let session = self.sessions.get(&client).filter(|session| session.state == SessionState::Live)?;
        Some((session.host, &session.host_name))
    }

    /// The client's description of itself, such as its mount point.
    pub fn session_purpose(&self, client: ClientId) -> Option<&str> {
        self.sessions.get(&client).map(|session| session.purpose.as_str())
    }

    /// True during the hold after a recovery of the metadata.
    pub fn is_on_hold(&self) -> bool {
        crate::config::on_hold(&self.tx)
    }

    /// Names the volume, file or pack that a data volume belongs to.
    pub fn describe_volume(&self, volume: VolumeId) -> String {
        super::health_events::describe_volume(&self.tx, volume)
    }

    /// Rises with each change of the servers' addresses and states.
    pub fn topology_revision(&self) -> u64 {
        self.tx.globals.topology_revision
    }

    /// The chunk servers, removed ones included.
    pub fn servers(&self) -> impl Iterator<Item = (CsId, CsState)> + '_ {
        self.fleet.servers.iter().map(|(cs, server)| (*cs, server.state()))
    }

    /// Id and name of the cluster; none before [`crate::Command::Bootstrap`].
    pub fn identity(&self) -> Option<(ClusterId, &str)> {
        self.tx.globals.identity.as_ref().map(|identity| (identity.cluster, identity.name.as_str()))
    }

    /// Chunks by state.
    ///
    /// Each chunk counts once among offline, blocked, urgent, degraded, standby, overcommitted and healthy, under the
    /// most serious. Beside that, `pending` counts blocked ones in the repair queue, `replicating` those with a replica
    /// being made, `void` those no server has reported yet, and `deleting` replicas being removed.
    pub fn chunk_counts(&self) -> ChunkCounts {
        self.tx.globals.counts
    }

    /// The cluster summary. The server fills in the leader.
    pub(crate) fn stat(&self) -> MdsReply {
        let identity = self.tx.globals.identity.as_ref().expect("checked before dispatch");
        let in_use = self.fleet.servers.values().filter(|server| !server.dropped);
        let (capacity, used) = in_use.fold((0u64, 0u64), |(capacity, used), server| {
            (capacity.saturating_add(server.stats.capacity), used.saturating_add(server.stats.used))
        });
        let (chunks, is_exact) = super::census::counts(&self.tx, &self.fleet, &self.upkeep);
        MdsReply::Stat(Box::new(ClusterStat {
            name: identity.name.clone(),
            cluster: identity.cluster,
            health: health_with(&self.tx, &self.fleet, &self.upkeep, &self.unhealthy, &chunks),
            capacity,
            used,
            inodes: self.tx.globals.inodes - crate::packs::sums(&self.tx).packs,
            volumes: self.tx.globals.volumes,
            chunks,
            damaged: self.upkeep.damaged.len() as u64,
            mds: self.members().collect(),
            leader: None,
            mds_silent: Vec::new(),
            cs: self.cs_infos(),
            clients: self.session_infos(),
            mds_ill: self.unhealthy.iter().map(|(mds, condition)| (*mds, *condition)).collect(),
            brake: self.tx.globals.brake.clone(),
            counting: !is_exact,
            stuck: queue::stuck(&self.tx, &self.fleet, &self.upkeep)
                .or_else(|| stripes::repair::why_no_repair(&self.tx, &self.fleet, &self.upkeep)),
        }))
    }
}

pub(crate) fn cs_info(fleet: &Fleet, cs: CsId) -> CsInfo {
    let mut info = fleet.servers[&cs].info(cs);
    info.stats.flags = info.stats.flags.with(fleet.probation.flags(cs));
    info
}

pub(crate) fn topology(tx: &Tx, fleet: &Fleet, cs: Vec<CsInfo>) -> MdsReply {
    let mds = members::members(tx).collect();
    let is_member = |cs: &CsId| fleet.servers.get(cs).is_some_and(|server| !server.dropped);
    let disks = fleet.disks.iter().filter(|(cs, _)| is_member(cs)).map(|(cs, disk)| (*cs, *disk)).collect();
    MdsReply::Topology { revision: tx.globals.topology_revision, mds, cs, disks }
}

pub(crate) fn health(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep, unhealthy: &UnhealthyMds) -> ClusterHealth {
    health_with(tx, fleet, upkeep, unhealthy, &tx.globals.counts)
}

fn health_with(
    tx: &Tx,
    fleet: &Fleet,
    upkeep: &Upkeep,
    unhealthy: &UnhealthyMds,
    counts: &ChunkCounts,
) -> ClusterHealth {
    let ill = |state| matches!(state, CsState::Inactive | CsState::Offline | CsState::Failed);
    if tx.globals.brake.is_some() {
        ClusterHealth::Failed
    } else if fleet.servers.values().any(|server| ill(server.state()))
        || !unhealthy.is_empty()
        || upkeep.damage.has_losses()
        || crate::layers::arrivals::is_any_stranded(tx)
        || colocation::fault_count(tx, fleet) > 0
        || fleet.probation.is_any_unhealthy(tx.globals.clock_ns)
        || !tx.kv().scan_table(keys::UNHEALTHY, 1).is_empty()
        || counts.offline + counts.blocked + counts.urgent + counts.degraded + counts.standby > 0
    {
        ClusterHealth::Degraded
    } else {
        ClusterHealth::Healthy
    }
}

/// Space as seen by a user of the root directory's redundancy: replicas need different failure domains, so the largest
/// domain may not count in full.
pub(crate) fn stat_fs(tx: &Tx, fleet: &Fleet) -> MdsReply {
    let policy = tx.inode(InodeId::ROOT).map(|root| root.policy).unwrap_or_default();
    let (capacity, free) = space_for(tx, fleet, &policy);
    MdsReply::StatFs { capacity, free, inodes: tx.globals.inodes - crate::packs::sums(tx).packs }
}

/// The capacity and the free space for data with this policy, in bytes.
pub(crate) fn space_for(tx: &Tx, fleet: &Fleet, policy: &crate::storage::record::Policy) -> (u64, u64) {
    let mut domains: BTreeMap<u32, (u64, u64)> = BTreeMap::new();
    let margin = tx.config("mds.alloc.fill_margin").min(100);
    for (slot, server) in servers::slots(tx, fleet).iter().zip(fleet.servers.values()) {
        if matches!(server.standing(), Standing::Gone | Standing::Leaving | Standing::SilentLeaving) {
            continue;
        }
        let usable = server.stats.capacity / 100 * (100 - margin);
        let (capacity, free) = domains.entry(slot.domains[policy.domain as usize]).or_default();
        *capacity = capacity.saturating_add(usable);
        *free = free.saturating_add(usable.saturating_sub(server.stats.used));
    }
    let (capacity, free): (Vec<u64>, Vec<u64>) = domains.into_values().unzip();
    let copies = u64::from(policy.replicas);
    let free = placement::allocatable(&free, copies);
    let capacity = placement::allocatable(&capacity, copies).max(free);
    let limit = |(quota, left): (u64, u64)| (capacity.min(quota / copies), free.min(left / copies));
    quota::quota(tx, fleet).map_or((capacity, free), limit)
}
