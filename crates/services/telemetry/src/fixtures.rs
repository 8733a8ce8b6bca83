//! Clusters and reports for tests.

use cairn_metrics::{Figures, Kind, Meter, Report, gauge};
use cairn_types::{ClientId, ClusterId, CsId, Instant};
use cairn_wire::mds::{ChunkCounts, ClusterHealth, ClusterStat, CsInfo, CsState, CsStats, Location, SessionInfo};

pub fn at(second: u64) -> Instant {
    Instant(second * 1_000_000_000)
}

/// One second with so many reads of 4 KiB.
pub fn figures(reads: u64, latency_us: u64) -> Figures {
    let mut meter = Meter::new(at(0));
    (0..reads).for_each(|_| meter.begin(at(0)));
    (0..reads).for_each(|_| meter.end(Instant(latency_us * 1000), at(0), Kind::Read, Some(4096)));
    meter.sample(at(1))
}

pub fn report(run: u64, uptime_s: u64, figures: Figures) -> Report {
    let gauges = [(gauge::RUN.to_owned(), run), (gauge::UPTIME_MS.to_owned(), uptime_s * 1000)].into();
    Report { gauges, figures, ..Report::default() }
}

/// Ids count from zero.
pub fn stat(hosts: u32, disks_per_host: u32, clients: u64) -> ClusterStat {
    let cs = |id: u32| CsInfo {
        cs: CsId(id),
        addr: ([127, 0, 0, 1], 1).into(),
        location: Location { host_name: format!("host{}", id / disks_per_host), ..Location::default() },
        tier: 0,
        state: CsState::Active,
        draining: false,
        stats: CsStats { capacity: 100, used: 10, ..CsStats::default() },
        repository: String::new(),
    };
    let client =
        |id| SessionInfo { client: ClientId(id), host_name: "host0".into(), purpose: "test".into(), leases: 1 };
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
        mds: Vec::new(),
        leader: None,
        mds_silent: Vec::new(),
        cs: (0..hosts * disks_per_host).map(cs).collect(),
        clients: (0..clients).map(client).collect(),
        mds_ill: Vec::new(),
        brake: None,
        counting: false,
        stuck: None,
    }
}
