//! Clusters, alerts and channels for tests.

use crate::channel::Channel;
use crate::{Alert, ChannelChange, ChannelKind, Timeline, View};
use cairn_types::{ClusterId, CsId, HostId, Level, MdsId, Timestamp};
use cairn_wire::mds::{ChunkCounts, ClusterHealth, ClusterStat, CsInfo, CsState, CsStats, Location, MdsInfo};
use std::time::Duration;

/// A healthy cluster at second 1000: three metadata servers, and four chunk servers on a host each.
pub fn view() -> View {
    let cs = |index: u8| CsInfo {
        cs: CsId(1025 + u32::from(index)),
        addr: "127.0.0.1:3001".parse().unwrap(),
        location: Location { host: HostId([index; 16]), host_name: format!("node{index}"), ..Location::default() },
        tier: 0,
        state: CsState::Active,
        draining: false,
        stats: CsStats { capacity: 1000, used: 100, chunks: 7, ..CsStats::default() },
        repository: "/srv/cs".to_owned(),
    };
    let mds = |id| MdsInfo {
        mds: MdsId(id),
        addr: "127.0.0.1:2510".parse().unwrap(),
        voter: true,
        repository: "/srv/mds".to_owned(),
    };
    let stat = ClusterStat {
        name: "stor1".to_owned(),
        cluster: ClusterId::default(),
        health: ClusterHealth::Healthy,
        capacity: 4000,
        used: 400,
        inodes: 0,
        volumes: 0,
        chunks: ChunkCounts::default(),
        damaged: 0,
        mds: (1..=3).map(mds).collect(),
        leader: Some(MdsId(1)),
        mds_silent: Vec::new(),
        cs: (0..4).map(cs).collect(),
        clients: Vec::new(),
        mds_ill: Vec::new(),
        brake: None,
        counting: false,
        stuck: None,
    };
    View {
        stat,
        timeline: Timeline {
            now_ns: Timestamp::from_secs(1000),
            offline_after_ns: Some(Duration::from_secs(300)),
            ..Timeline::default()
        },
        jobs: Vec::new(),
        long_chains: Vec::new(),
        arrivals: Vec::new(),
        level: Level::CURRENT,
        leader_level: Level::CURRENT,
        recovery_hold: false,
        losses: Vec::new(),
        quota: None,
        projects: Vec::new(),
        audit: Default::default(),
        shortfalls: Vec::new(),
        repair_warning: None,
        failing_channels: Vec::new(),
        ha: Default::default(),
        drives: Vec::new(),
        protection: Default::default(),
        unserved: Default::default(),
        services: Vec::new(),
        duties: Vec::new(),
        network: Default::default(),
        clocks: Default::default(),
        risks: Default::default(),
        log_archive: Default::default(),
        figures: None,
    }
}

/// The alert for an inactive chunk server of [`view`].
pub fn down_alert(id: usize) -> Alert {
    let mut view = view();
    view.stat.cs[id - 1025].state = CsState::Inactive;
    crate::evaluate(&view).remove(0).into_alert(1000, 1000)
}

pub fn change(settings: serde_json::Value) -> ChannelChange {
    serde_json::from_value(settings).unwrap()
}

/// A mail channel. Tests only compose messages for it.
pub fn mail_channel() -> Channel {
    let settings = serde_json::json!({"server": "example.com", "from": "cairn@example.com", "to": ["ops@example.com"]});
    Channel::new("ops", ChannelKind::Mail, change(settings)).unwrap()
}
