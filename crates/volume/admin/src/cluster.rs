//! The state of the cluster, its hosts and its servers.

use cairn_macros::boxed;
pub use cairn_records::hosts::{stat, topology};
use cairn_types::HostId;
use cairn_wire::mds::stripes::StripeCounts;
use cairn_wire::mds::{ClusterHealth, ClusterStat, CsInfo, CsState, MdsCondition, MdsInfo, MdsLag, SessionInfo};
use serde::Serialize;
use std::collections::BTreeMap;
use utoipa::ToSchema;

const CONNECT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);

/// A chunk server.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Server {
    /// Its id.
    pub id: u32,
    /// The address at which clients reach it.
    pub addr: String,
    /// Name of its host.
    pub host: String,
    /// Id of its host.
    pub host_id: String,
    /// Its rack; empty if none was set.
    pub rack: String,
    /// Its row.
    pub row: String,
    /// Its room.
    pub room: String,
    /// Its site.
    pub site: String,
    /// `active`, `inactive`, `offline`, `draining`, `failed` or `dropped`.
    pub state: &'static str,
    /// True while it is being removed, in any state.
    pub draining: bool,
    /// Its tier, 0 to 3.
    pub tier: u8,
    /// Bytes that it can store.
    pub capacity: u64,
    /// Bytes in use.
    pub used: u64,
    /// Number of replicas on it.
    pub chunks: u64,
    /// One letter for each fault of its disk, as in `cairn stat`.
    pub flags: String,
    /// Why it is on probation, if it is: `slow` or `flapping`.
    pub probation: Option<&'static str>,
    /// Its directory on its host.
    pub repository: String,
}

impl From<&CsInfo> for Server {
    fn from(cs: &CsInfo) -> Self {
        let location = cs.location.clone();
        Self {
            id: cs.cs.0,
            addr: cs.addr.to_string(),
            host: location.host_name,
            host_id: location.host.to_string(),
            rack: location.rack,
            row: location.row,
            room: location.room,
            site: location.site,
            state: state_word(cs.state),
            draining: cs.draining && cs.state != CsState::Dropped,
            tier: cs.tier,
            capacity: cs.stats.capacity,
            used: cs.stats.used,
            chunks: cs.stats.chunks,
            flags: cs.stats.flags.to_string(),
            probation: cs.stats.flags.probation(),
            repository: cs.repository.clone(),
        }
    }
}

/// A metadata server.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct MetadataServer {
    /// Its id.
    pub id: u64,
    /// Its address.
    pub addr: String,
    /// `leader`, `follower`, `learner`, `silent` (unreachable), `stopped`, `stale` or `resyncing`.
    pub state: &'static str,
    /// True for the leader.
    pub leader: bool,
    /// False while it is catching up after it was added.
    pub voter: bool,
    /// True when its disk is nearly full.
    pub no_room: bool,
    /// Its directory on its host.
    pub repository: String,
}

impl MetadataServer {
    /// Describes one of `stat.mds`.
    pub fn new(stat: &ClusterStat, server: &MdsInfo) -> Self {
        Self {
            id: server.mds.0,
            addr: server.addr.to_string(),
            state: mds_word(stat, server),
            leader: stat.leader == Some(server.mds),
            voter: server.voter,
            no_room: mds_condition(stat, server).no_room,
            repository: server.repository.clone(),
        }
    }
}

/// A client session.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Client {
    /// Its id.
    pub id: u64,
    /// Name of its host.
    pub host: String,
    /// What it is, such as `mount /mnt/stor1`.
    pub purpose: String,
    /// Number of leases that it holds.
    pub leases: u64,
}

impl From<&SessionInfo> for Client {
    fn from(info: &SessionInfo) -> Self {
        Self { id: info.client.0, host: info.host_name.clone(), purpose: info.purpose.clone(), leases: info.leases }
    }
}

/// A host with chunk servers. Dropped servers are left out.
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
pub struct Host {
    /// Its id. Names need not be unique.
    pub id: String,
    /// Its name.
    pub name: String,
    /// Its rack; empty if none was set.
    pub rack: String,
    /// Its row.
    pub row: String,
    /// Its room.
    pub room: String,
    /// Its site.
    pub site: String,
    /// Bytes that its servers can store.
    pub capacity: u64,
    /// Bytes in use.
    pub used: u64,
    /// Number of replicas on it.
    pub chunks: u64,
    /// Its chunk servers.
    pub servers: Vec<Server>,
}

/// The hosts of the cluster, by id.
pub fn hosts(stat: &ClusterStat) -> Vec<Host> {
    let mut hosts: BTreeMap<HostId, Host> = BTreeMap::new();
    for cs in stat.cs.iter().filter(|cs| cs.state != CsState::Dropped) {
        let host = hosts.entry(cs.location.host).or_insert_with(|| {
            let Server { host_id: id, host: name, rack, row, room, site, .. } = cs.into();
            Host { id, name, rack, row, room, site, ..Host::default() }
        });
        host.capacity += cs.stats.capacity;
        host.used += cs.stats.used;
        host.chunks += cs.stats.chunks;
        host.servers.push(cs.into());
    }
    hosts.into_values().collect()
}

/// True when a connection to `addr` is accepted now. The cluster's view of a server lags by some seconds.
#[boxed]
pub async fn accepts(addr: std::net::SocketAddr) -> bool {
    let connected = tokio::time::timeout(CONNECT_TIMEOUT, cairn_env_real::networks::connect(addr)).await;
    connected.is_ok_and(|stream| stream.is_ok())
}

/// The name of a chunk server's state.
pub fn state_word(state: CsState) -> &'static str {
    match state {
        CsState::Active => "active",
        CsState::Inactive => "inactive",
        CsState::Offline => "offline",
        CsState::Draining => "draining",
        CsState::Failed => "failed",
        CsState::Dropped => "dropped",
    }
}

/// What is wrong with a metadata server, if anything.
pub fn mds_condition(stat: &ClusterStat, server: &MdsInfo) -> MdsCondition {
    let found = stat.mds_ill.iter().find(|(mds, _)| *mds == server.mds);
    found.map(|(_, condition)| *condition).unwrap_or_default()
}

/// The name of a metadata server's state.
pub fn mds_word(stat: &ClusterStat, server: &MdsInfo) -> &'static str {
    match mds_condition(stat, server).lag {
        _ if stat.leader == Some(server.mds) => "leader",
        lag if lag != MdsLag::Stopped && stat.mds_silent.contains(&server.mds) => "silent",
        MdsLag::Stopped => "stopped",
        MdsLag::Resync => "resyncing",
        MdsLag::Behind | MdsLag::Silent => "stale",
        MdsLag::None if server.voter => "follower",
        MdsLag::None => "learner",
    }
}

/// As [`mds_word`], for human-readable output. JSON keeps the value `silent`.
pub fn mds_label(stat: &ClusterStat, server: &MdsInfo) -> &'static str {
    match mds_word(stat, server) {
        "silent" => "unreachable",
        word => word,
    }
}

const FULL_PERCENT: u128 = 95;

/// All results of [`health_word`].
pub const HEALTH_WORDS: [&str; 5] = ["healthy", "degraded", "blocked", "failed", "unknown"];

/// The name of the cluster's health. A cluster without chunk servers cannot store data, so it is not healthy.
pub fn health_word(stat: &ClusterStat) -> &'static str {
    let is_io_waiting = stat.chunks.blocked + stat.chunks.offline > 0;
    match stat.health {
        ClusterHealth::Healthy | ClusterHealth::Degraded if is_io_waiting => "blocked",
        ClusterHealth::Healthy if stat.cs.iter().all(|cs| cs.state == CsState::Dropped) => "degraded",
        ClusterHealth::Healthy if is_full(stat) || full_server(stat).is_some() => "degraded",
        ClusterHealth::Healthy => "healthy",
        ClusterHealth::Degraded => "degraded",
        ClusterHealth::Failed => "failed",
        ClusterHealth::Unknown => "unknown",
    }
}

/// True when new data is refused, or is about to be.
pub fn is_full(stat: &ClusterStat) -> bool {
    is_filled(stat.used, stat.capacity)
}

/// A chunk server that takes no new chunks. Its tier or its failure domain can run out long before the cluster does.
pub fn full_server(stat: &ClusterStat) -> Option<&CsInfo> {
    stat.cs.iter().find(|cs| cs.state == CsState::Active && is_filled(cs.stats.used, cs.stats.capacity))
}

fn is_filled(used: u64, capacity: u64) -> bool {
    u128::from(used) * 100 >= u128::from(capacity.max(1)) * FULL_PERCENT
}

/// The raw bytes that are free on the chunk servers that serve.
pub fn free_bytes(stat: &ClusterStat) -> u64 {
    let serving = stat.cs.iter().filter(|cs| cs.state.serves());
    serving.map(|cs| cs.stats.capacity.saturating_sub(cs.stats.used)).fold(0, u64::saturating_add)
}

/// Each state of chunks with its count and its verdict: `OK`, `WARN` or `ERR`.
pub fn chunk_states(stat: &ClusterStat) -> [(&'static str, u64, &'static str); 12] {
    let chunks = &stat.chunks;
    let verdict = |count: u64, bad: &'static str| if count == 0 { "OK" } else { bad };
    [
        (
            "healthy",
            chunks.healthy,
            verdict(chunks.standby + chunks.degraded + chunks.urgent + chunks.blocked + chunks.offline, "WARN"),
        ),
        ("standby", chunks.standby, verdict(chunks.standby, "WARN")),
        ("degraded", chunks.degraded, verdict(chunks.degraded, "WARN")),
        ("urgent", chunks.urgent, verdict(chunks.urgent, "WARN")),
        ("blocked", chunks.blocked, verdict(chunks.blocked, "ERR")),
        ("pending", chunks.pending, verdict(chunks.pending, "ERR")),
        ("offline", chunks.offline, verdict(chunks.offline, "ERR")),
        ("damaged", stat.damaged, verdict(stat.damaged, "WARN")),
        ("replicating", chunks.replicating, "OK"),
        ("overcommitted", chunks.overcommitted, "OK"),
        ("deleting", chunks.deleting, "OK"),
        ("void", chunks.void, "OK"),
    ]
}

/// Sums over the sealed layers of all erasure-coded volumes.
#[derive(Clone, Copy, Debug, Serialize, ToSchema)]
pub struct Stripes {
    /// Number of stripe groups.
    pub groups: u64,
    /// Groups that can be read, but have a shard that is unreachable, damaged or misplaced.
    pub degraded: u64,
    /// Groups with too few reachable shards for decoding.
    pub unreadable: u64,
    /// Bytes of data.
    pub data_bytes: u64,
    /// Bytes of data and parity.
    pub raw_bytes: u64,
}

impl From<StripeCounts> for Stripes {
    fn from(StripeCounts { groups, degraded, unreadable, data_size, raw_size }: StripeCounts) -> Self {
        Self { groups, degraded, unreadable, data_bytes: data_size, raw_bytes: raw_size }
    }
}
