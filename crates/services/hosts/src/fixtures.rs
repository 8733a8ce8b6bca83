//! Servers and clusters for the unit tests of this crate and of the commands.

use cairn_types::{ClusterId, CsId, HostId};
use cairn_wire::mds::{ChunkCounts, ClusterHealth, ClusterStat, CsInfo, CsState, CsStats, Location, MdsInfo};

/// A chunk server that is at work, on a host at this address.
pub fn cs(id: u32, ip: &str, host: HostId) -> CsInfo {
    CsInfo {
        cs: CsId(id),
        addr: format!("{ip}:3001").parse().unwrap(),
        location: Location { host, ..Location::default() },
        tier: 0,
        state: CsState::Active,
        draining: false,
        stats: CsStats::default(),
        repository: "/cs".to_owned(),
    }
}

/// A healthy cluster of these servers, with nothing in it.
pub fn cluster(mds: Vec<MdsInfo>, cs: Vec<CsInfo>) -> ClusterStat {
    ClusterStat {
        name: "test".to_owned(),
        cluster: ClusterId::default(),
        health: ClusterHealth::Healthy,
        capacity: 0,
        used: 0,
        inodes: 0,
        volumes: 0,
        chunks: ChunkCounts::default(),
        damaged: 0,
        mds,
        leader: None,
        mds_silent: Vec::new(),
        cs,
        clients: Vec::new(),
        mds_ill: Vec::new(),
        brake: None,
        counting: false,
        stuck: None,
    }
}
