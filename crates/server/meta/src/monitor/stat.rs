//! Cluster statistics. They come from counters that are updated with each change; only the server list is summed on
//! request.

use crate::redundancy::placement;
use crate::state::Meta;
use crate::storage::keys;
use crate::storage::kv::Kv;
use crate::storage::record::{SessionState, Standing};
use cairn_types::{ClusterId, CsId, InodeId};
use cairn_wire::mds::{ChunkCounts, ClusterHealth, ClusterStat, CsInfo, CsState, MdsReply, SessionInfo};
use std::collections::BTreeMap;

impl<K: Kv> Meta<K> {
    /// The chunk servers as callers see them, removed ones included.
    pub fn cs_infos(&self) -> Vec<CsInfo> {
        self.servers.keys().map(|cs| self.cs_info(*cs)).collect()
    }

    pub(crate) fn cs_info(&self, cs: CsId) -> CsInfo {
        let mut info = self.servers[&cs].info(cs);
        info.stats.flags = info.stats.flags.with(self.probation.flags(cs));
        info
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

    /// The chunk servers, removed ones included.
    pub fn servers(&self) -> impl Iterator<Item = (CsId, CsState)> + '_ {
        self.servers.iter().map(|(cs, server)| (*cs, server.state()))
    }

    /// Id and name of the cluster; none before [`crate::Command::Bootstrap`].
    pub fn identity(&self) -> Option<(ClusterId, &str)> {
        self.globals.identity.as_ref().map(|identity| (identity.cluster, identity.name.as_str()))
    }

    pub(crate) fn topology(&self, cs: Vec<CsInfo>) -> MdsReply {
        let mds = self.members().collect();
        let is_member = |cs: &CsId| self.servers.get(cs).is_some_and(|server| !server.dropped);
        let disks = self.disks.iter().filter(|(cs, _)| is_member(cs)).map(|(cs, disk)| (*cs, *disk)).collect();
        MdsReply::Topology { revision: self.globals.topology_revision, mds, cs, disks }
    }

    /// Chunks by state.
    ///
    /// Each chunk counts once among offline, blocked, urgent, degraded, standby, overcommitted and healthy, under the
    /// most serious. Beside that, `pending` counts blocked ones in the repair queue, `replicating` those with a
    /// copy being made, `void` those no server has reported yet, and `deleting` copies being removed.
    pub fn chunk_counts(&self) -> ChunkCounts {
        self.globals.counts
    }

    pub(crate) fn health(&self) -> ClusterHealth {
        self.health_with(&self.globals.counts)
    }

    fn health_with(&self, counts: &ChunkCounts) -> ClusterHealth {
        let ill = |state| matches!(state, CsState::Inactive | CsState::Offline | CsState::Failed);
        if self.globals.brake.is_some() {
            ClusterHealth::Failed
        } else if self.servers.values().any(|server| ill(server.state()))
            || !self.ailing.is_empty()
            || self.damage.has_losses()
            || self.probation.is_any_ailing(self.globals.clock_ns)
            || !self.kv.scan(&[keys::UNHEALTHY], &[keys::UNHEALTHY + 1], 1).is_empty()
            || counts.offline + counts.blocked + counts.urgent + counts.degraded + counts.standby > 0
        {
            ClusterHealth::Degraded
        } else {
            ClusterHealth::Healthy
        }
    }

    /// The leader is for the shell to fill in.
    pub(crate) fn stat(&self) -> MdsReply {
        let identity = self.globals.identity.as_ref().expect("checked before dispatch");
        let in_use = self.servers.values().filter(|server| !server.dropped);
        let (capacity, used) = in_use.fold((0u64, 0u64), |(capacity, used), server| {
            (capacity.saturating_add(server.stats.capacity), used.saturating_add(server.stats.used))
        });
        let (chunks, is_exact) = super::census::counts(self);
        MdsReply::Stat(Box::new(ClusterStat {
            name: identity.name.clone(),
            cluster: identity.cluster,
            health: self.health_with(&chunks),
            capacity,
            used,
            inodes: self.globals.inodes - crate::packs::sums(self).packs,
            volumes: self.globals.volumes,
            chunks,
            damaged: self.damaged.len() as u64,
            mds: self.members().collect(),
            leader: None,
            mds_silent: Vec::new(),
            cs: self.cs_infos(),
            clients: self.session_infos(),
            mds_ill: self.ailing.iter().map(|(mds, condition)| (*mds, *condition)).collect(),
            brake: self.globals.brake.clone(),
            counting: !is_exact,
            stuck: self.stuck().or_else(|| self.why_no_repair()),
        }))
    }

    /// Space as seen by a user of the root directory's redundancy: copies need different failure domains, so the
    /// largest domain may not count in full.
    pub(crate) fn stat_fs(&self) -> MdsReply {
        let policy = self.inode(InodeId::ROOT).map(|root| root.policy).unwrap_or_default();
        let mut domains: BTreeMap<u32, (u64, u64)> = BTreeMap::new();
        let margin = self.config("mds.alloc.fill_margin").min(100);
        for (slot, server) in self.slots().iter().zip(self.servers.values()) {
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
        let (capacity, free) = self.quota().map_or((capacity, free), limit);
        MdsReply::StatFs { capacity, free, inodes: self.globals.inodes - crate::packs::sums(self).packs }
    }
}
