//! The figures of the whole cluster at one moment.

use crate::{Collector, Rates};
use cairn_macros::boxed;
use cairn_metrics::Totals;
use cairn_service::{Error, Handle};
use cairn_types::{ClientId, CsId, MdsId, VolumeId};
use cairn_wire::mds::ClusterStat;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// What figures are about.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = MetricScope)]
pub enum Scope {
    /// Users' operations on all clients.
    #[default]
    Cluster,
    /// The requests to all disks of a host.
    Host,
    /// The requests of a chunk server to its disk.
    Disk,
    /// Users' operations on a block volume.
    Volume,
    /// Users' operations on a client.
    Client,
    /// The requests of a metadata server to its log.
    Mds,
}

/// What a process says about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Process {
    /// The version of its program.
    pub build: String,
    /// Time since it started.
    pub uptime_ms: u64,
    /// The resident set size of the process.
    pub memory_bytes: u64,
    /// Panics that have ended a request or a connection, but not the process.
    pub isolated_panics: u64,
    /// Its links that use rings in shared memory; none from a release that has no rings.
    pub ring_links: Option<u64>,
    /// A chunk server bypasses the page cache.
    pub direct_io: bool,
    /// Bytes in a chunk server's journal that are not on its main disk yet, if it has a journal.
    pub journal_bytes: Option<u64>,
    /// Time since a metadata server was elected, if it leads.
    pub leader_ms: Option<u64>,
    /// Age of a metadata server's oldest proposal that is not applied yet.
    pub backlog_ms: u64,
    /// Calls that a metadata server has refused for overload.
    pub refused_calls: u64,
    /// Calls of client hosts that a metadata server has refused.
    pub denied_calls: u64,
    /// Sessions that a metadata server has ended early because another client waited for their volumes.
    pub take_overs: u64,
    /// The memory that a chunk server keeps to.
    pub memory_limit_bytes: Option<u64>,
    /// Times that a chunk server has found a leaf of its index in memory.
    pub index_hits: Option<u64>,
    /// Times that it has waited for one to be read.
    pub index_misses: Option<u64>,
    /// Time within which a chunk server is to scrub all its replicas.
    pub scrub_period_seconds: Option<u64>,
    /// Time that its present pass will have taken if it goes on at full rate; none while it does not scrub.
    pub scrub_pass_seconds: Option<u64>,
    /// None from a chunk server of a release without compaction, and from other processes.
    pub layout: Option<DiskLayout>,
}

/// How a chunk server keeps its disk in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub struct DiskLayout {
    /// Bytes that compaction has moved since the server started.
    pub compacted_bytes: u64,
    /// Bytes that it may move in a day. Zero means that it is off.
    pub compaction_budget_bytes: u64,
    /// How far its present pass has come. Null between passes.
    pub compaction_percent: Option<u64>,
    /// The share of the free space that is not in long runs.
    pub free_fragmented_percent: u64,
    /// Bytes discarded since the server started.
    pub discarded_bytes: u64,
    /// The size of the copy of the index beside the journal. Zero if none is in use.
    pub index_copy_bytes: u64,
    /// The estimated time to read all its replicas, as rebuilds from it do. Null if the server has reported none.
    pub rebuild_seconds: Option<u64>,
}

impl Process {
    /// True for a chunk server whose scrub cannot end within its period.
    pub fn is_scrub_behind(&self) -> bool {
        self.scrub_pass_seconds.zip(self.scrub_period_seconds).is_some_and(|(pass, period)| pass > period)
    }
}

/// The figures of one thing.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Item {
    pub scope: Scope,
    /// The name of a host, the id of anything else, and empty for the cluster.
    pub id: String,
    /// For people: the host of a disk, the purpose of a client, the address of a metadata server.
    pub name: String,
    /// Age of the newest report behind these figures. None when there is no recent one; then the rates are zero.
    pub age_ms: Option<u32>,
    /// Over the last second.
    pub second: Rates,
    /// Over the last 20 seconds.
    pub window: Rates,
    /// Cumulative counters. Those of volumes are in [`Snapshot::volume_totals`].
    pub totals: Option<Arc<Totals>>,
    /// Raw bytes in use; of a volume, `used` as in the list of volumes.
    pub used_bytes: Option<u64>,
    /// Raw capacity; of a volume, its size.
    pub capacity_bytes: Option<u64>,
    /// Of a disk, a client or a metadata server that reports.
    pub process: Option<Box<Process>>,
}

impl Item {
    /// An item without figures.
    pub fn new(scope: Scope, id: impl ToString, name: impl Into<String>) -> Self {
        Self { scope, id: id.to_string(), name: name.into(), ..Self::default() }
    }

    pub(crate) fn add(&mut self, age_ms: Option<u32>, second: Rates, window: Rates) {
        self.age_ms = self.age_ms.into_iter().chain(age_ms).min();
        self.second += second;
        self.window += window;
    }
}

/// The counters of a volume in one client.
#[derive(Clone, Debug)]
pub struct VolumeTotals {
    pub volume: VolumeId,
    pub client: ClientId,
    /// Since the volume was last idle there for two minutes.
    pub totals: Arc<Totals>,
    /// Average over the last second.
    pub queue_depth: f64,
}

/// All figures at one moment. Servers and clients are in the order of the [`ClusterStat`], without removed servers.
#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    /// Unix time in seconds.
    pub time: u64,
    pub cluster: Item,
    pub hosts: Vec<Item>,
    pub disks: Vec<Item>,
    pub clients: Vec<Item>,
    pub mds: Vec<Item>,
    /// The requests of S3 gateways, each with the id of its client and the name of its host.
    pub s3: Vec<Item>,
    /// The volumes that were used lately, the busiest first. Their names and sizes are for the caller to fill in.
    pub volumes: Vec<Item>,
    /// Sorted with the busiest volume first.
    pub volume_totals: Vec<VolumeTotals>,
}

impl Snapshot {
    /// The present figures. A cluster that takes no reports yet gives items without figures.
    ///
    /// # Errors
    /// As [`Handle::call`].
    #[boxed]
    pub async fn fetch(handle: &Handle, stat: &ClusterStat) -> Result<Self, Error> {
        let mut collector = Collector::default();
        collector.poll(handle).await?;
        Ok(collector.snapshot(stat))
    }

    /// The items of a scope.
    pub fn items(&self, scope: Scope) -> &[Item] {
        match scope {
            Scope::Cluster => std::slice::from_ref(&self.cluster),
            Scope::Host => &self.hosts,
            Scope::Disk => &self.disks,
            Scope::Volume => &self.volumes,
            Scope::Client => &self.clients,
            Scope::Mds => &self.mds,
        }
    }

    pub fn find(&self, scope: Scope, id: &str) -> Option<&Item> {
        self.items(scope).iter().find(|item| item.id == id)
    }

    /// The disk of a chunk server.
    pub fn disk(&self, cs: CsId) -> Option<&Item> {
        self.find(Scope::Disk, &cs.0.to_string())
    }

    pub fn client(&self, client: ClientId) -> Option<&Item> {
        self.find(Scope::Client, &client.0.to_string())
    }

    pub fn metadata_server(&self, mds: MdsId) -> Option<&Item> {
        self.find(Scope::Mds, &mds.0.to_string())
    }

    /// A volume, if it was used lately.
    pub fn volume(&self, volume: VolumeId) -> Option<&Item> {
        self.find(Scope::Volume, &volume.0.to_string())
    }

    /// The sum of all disks over the last 20 seconds.
    pub fn all_disks(&self) -> Rates {
        let mut sum = Rates::default();
        self.disks.iter().for_each(|disk| sum += disk.window);
        sum
    }
}
