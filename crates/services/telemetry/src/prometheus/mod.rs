//! The page that Prometheus scrapes, and the catalogue of its metrics.

mod family;

use crate::{Allocatable, Item, Snapshot};
use cairn_admin::cluster::{HEALTH_WORDS, health_word, state_word};
use cairn_metrics::{Counter, Kind, Totals};
use cairn_wire::mds::jobs::{JobInfo, JobState};
use cairn_wire::mds::{ClusterStat, CsFlags, CsInfo, CsState, MdsInfo, MdsLag, VolumeInfo};
use family::Value;
pub use family::{Families, MetricInfo};
use prometheus_client::metrics::MetricType;
use std::collections::BTreeMap;

/// The `Content-Type` of the page.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";
/// Volumes with I/O series: the busiest.
const VOLUMES_WITH_IO_MAX: usize = 1000;
/// Volumes with space series: those with the most allocated space.
const VOLUMES_WITH_SPACE_MAX: usize = 10_000;
/// Clients with series: the busiest.
const CLIENTS_MAX: usize = 1000;

/// What a page is made of. Whatever is absent has no series.
#[derive(Default)]
pub struct Page<'a> {
    /// None while the metadata servers do not answer.
    pub live: Option<(&'a ClusterStat, &'a Snapshot)>,
    pub allocatable: Option<Allocatable>,
    /// The jobs that the cluster remembers.
    pub jobs: Option<&'a [JobInfo]>,
    /// The numbers of HA nodes, groups, strays and links in each state.
    pub ha: [Vec<(&'static str, usize)>; 4],
    /// The number of placed services in each state.
    pub services: Vec<(&'static str, usize)>,
    /// The volumes that the caller may see.
    pub volumes: Vec<Volume<'a>>,
    /// The caller may see nothing but these volumes.
    pub only_volumes: bool,
}

/// A volume, with what its series need.
#[derive(Clone, Copy)]
pub struct Volume<'a> {
    pub info: &'a VolumeInfo,
    /// The bytes that it and its snapshots use at most.
    pub used: u64,
    pub project: Option<&'a str>,
    pub template: Option<&'a str>,
}

/// The counters of one thing, with its label values.
struct Row<'a> {
    labels: Vec<String>,
    totals: &'a Totals,
    queue_depth: f64,
}

impl<'a> Row<'a> {
    fn of(item: &'a Item, labels: Vec<String>) -> Option<Self> {
        Some(Self { labels, totals: item.totals.as_deref()?, queue_depth: item.second.queue_depth })
    }

    fn get(&self, counter: Counter) -> f64 {
        self.totals.counters[counter] as f64
    }
}

fn with<T: Clone>(labels: &[T], last: impl Into<T>) -> Vec<T> {
    labels.iter().cloned().chain([last.into()]).collect()
}

fn flag(is_set: bool) -> f64 {
    f64::from(u8::from(is_set))
}

/// The families that every scope has.
fn io(out: &mut Families, scope: &str, labels: &[&'static str], subject: &str, rows: &[Row<'_>]) {
    let by_op = with(labels, "op");
    let kinds = || Kind::TIMED.into_iter().chain([(Kind::Discard, "discard")]);
    let family = out.counter(&format!("{scope}_operations"), &by_op, &format!("Completed {subject}."));
    for row in rows {
        kinds().for_each(|(kind, op)| family.set(with(&row.labels, op), row.get(kind.counters().0)));
    }
    let family = out.counter(&format!("{scope}_io_bytes"), &by_op, &format!("Bytes of successful {subject}."));
    for row in rows {
        let sized = kinds().filter_map(|(kind, op)| Some((kind.counters().1?, op)));
        sized.for_each(|(bytes, op)| family.set(with(&row.labels, op), row.get(bytes)));
    }
    let help = format!("Latency of {subject}.");
    let family = out.add(MetricType::Histogram, &format!("{scope}_latency_seconds"), &by_op, &help);
    for row in rows {
        for ((kind, op), buckets) in Kind::TIMED.into_iter().zip(row.totals.buckets) {
            let sum = kind.counters().2.map_or(0.0, |time| row.get(time) / 1e9);
            family.push(with(&row.labels, op), Value::Histogram(sum, Box::new(buckets)));
        }
    }
    let family = out.counter(&format!("{scope}_errors"), labels, &format!("Failed {subject}."));
    rows.iter().for_each(|row| family.set(row.labels.clone(), row.get(Counter::Errors)));
    let help = format!("Average number of {subject} in progress during the last second.");
    let family = out.gauge(&format!("{scope}_queue_depth"), labels, &help);
    rows.iter().for_each(|row| family.set(row.labels.clone(), row.queue_depth));
}

fn busy(out: &mut Families, scope: &str, labels: &[&'static str], rows: &[Row<'_>]) {
    let family = out.counter(&format!("{scope}_busy_seconds"), labels, "Time with at least one request in progress.");
    rows.iter().for_each(|row| family.set(row.labels.clone(), row.get(Counter::BusyNs) / 1e9));
}

fn store_figures(out: &mut Families, labels: &[&'static str], disks: &[(&Item, Vec<String>)]) {
    let mut counter = |name: &str, value: fn(&crate::Process) -> Option<u64>, help: &str| {
        let family = out.counter(name, labels, help);
        for (item, labels) in disks {
            if let Some(count) = item.process.as_deref().and_then(value) {
                family.set(labels.clone(), count as f64);
            }
        }
    };
    counter("disk_index_hits", |process| process.index_hits, "Lookups of the index that were answered from memory.");
    counter("disk_index_misses", |process| process.index_misses, "Lookups of the index that waited for the disk.");
    counter("disk_compacted_bytes", |process| Some(process.layout?.compacted_bytes), "Data moved by compaction.");
    counter("disk_discarded_bytes", |process| Some(process.layout?.discarded_bytes), "Free space discarded.");
    let mut gauge = |name: &str, value: fn(crate::DiskLayout) -> f64, help: &str| {
        let family = out.gauge(name, labels, help);
        for (item, labels) in disks {
            if let Some(layout) = item.process.as_ref().and_then(|process| process.layout) {
                family.set(labels.clone(), value(layout));
            }
        }
    };
    gauge(
        "disk_compaction_budget_bytes",
        |layout| layout.compaction_budget_bytes as f64,
        "Data that compaction may move in a day.",
    );
    gauge(
        "disk_compaction_progress_ratio",
        |layout| layout.compaction_percent.unwrap_or(100) as f64 / 100.0,
        "Progress of the pass of compaction; 1 between passes.",
    );
    gauge(
        "disk_free_fragmented_ratio",
        |layout| layout.free_fragmented_percent as f64 / 100.0,
        "Share of the free space that is not in long runs.",
    );
    gauge(
        "disk_index_copy_bytes",
        |layout| layout.index_copy_bytes as f64,
        "Size of the copy of the index; 0 if none is in use.",
    );
}

fn processes(out: &mut Families, scope: &str, labels: &[&'static str], items: &[(&Item, Vec<String>)]) {
    let family = out.counter(&format!("{scope}_cpu_seconds"), labels, "CPU time of the process.");
    let rows = items.iter().filter_map(|(item, labels)| Row::of(item, labels.clone()));
    rows.for_each(|row| family.set(row.labels.clone(), row.get(Counter::CpuNs) / 1e9));
    let known = || items.iter().filter_map(|(item, labels)| Some((item.process.as_ref()?, labels)));
    let family = out.gauge(&format!("{scope}_memory_bytes"), labels, "Resident memory of the process.");
    known().for_each(|(process, labels)| family.set(labels.clone(), process.memory_bytes as f64));
    let family = out.gauge(&format!("{scope}_build_info"), &with(labels, "version"), "Always 1; names the release.");
    known().for_each(|(process, labels)| family.set(with(labels, &process.build), 1.0));
    let help = "Panics that ended a request or a connection, but not the process.";
    let family = out.counter(&format!("{scope}_isolated_panics"), labels, help);
    known().for_each(|(process, labels)| family.set(labels.clone(), process.isolated_panics as f64));
}

fn rows<'a>(items: &[(&'a Item, Vec<String>)]) -> Vec<Row<'a>> {
    items.iter().filter_map(|(item, labels)| Row::of(item, labels.clone())).collect()
}

fn space(out: &mut Families, scope: &str, labels: &[&'static str], items: &[(&Item, Vec<String>)]) {
    let family = out.gauge(&format!("{scope}_capacity_bytes"), labels, "Raw capacity.");
    items.iter().for_each(|(item, labels)| family.set(labels.clone(), item.capacity_bytes.unwrap_or(0) as f64));
    let family = out.gauge(&format!("{scope}_used_bytes"), labels, "Raw space in use, with all replicas.");
    items.iter().for_each(|(item, labels)| family.set(labels.clone(), item.used_bytes.unwrap_or(0) as f64));
}

impl Page<'_> {
    /// The page in the Prometheus text format.
    pub fn render(&self) -> String {
        self.families().into_text()
    }

    /// The metrics of the page.
    pub fn families(&self) -> Families {
        let mut out = Families::default();
        let help = "1 when the metadata servers answer. Otherwise it is 0 and the only series.";
        out.gauge("cluster_reachable", &[], help).set(Vec::new(), flag(self.live.is_some()));
        if !self.only_volumes {
            self.cluster_state(&mut out);
            self.cluster_and_hosts(&mut out);
            self.disks(&mut out);
            self.metadata_servers(&mut out);
            self.clients(&mut out);
            self.s3_gateways(&mut out);
        }
        self.volumes(&mut out);
        out
    }

    fn cluster_state(&self, out: &mut Families) {
        let stat = self.live.map(|(stat, _)| stat);
        let family = out.gauge("cluster_info", &["name", "id"], "Always 1; names the cluster.");
        stat.iter().for_each(|stat| family.set(vec![stat.name.clone(), stat.cluster.to_string()], 1.0));
        let family = out.gauge("cluster_health", &["state"], "1 for the present state, 0 for the others.");
        for word in HEALTH_WORDS {
            stat.iter().for_each(|stat| family.set(vec![word.to_owned()], flag(health_word(stat) == word)));
        }
        let family = out.gauge("cluster_chunks", &["state"], "Chunks, each under its most serious state.");
        if let Some(c) = stat.map(|stat| stat.chunks) {
            let states = ["healthy", "standby", "degraded", "urgent", "blocked", "offline", "overcommitted"];
            let counts = [c.healthy, c.standby, c.degraded, c.urgent, c.blocked, c.offline, c.overcommitted];
            states.into_iter().zip(counts).for_each(|(state, count)| family.set(vec![state.to_owned()], count as f64));
        }
        let family = out.gauge("cluster_jobs", &["state"], "Jobs that the cluster remembers.");
        if let Some(jobs) = self.jobs.filter(|_| stat.is_some()) {
            use JobState::{Cancelled, Cancelling, Done, Failed, Queued, Running};
            for state in [Queued, Running, Cancelling, Done, Failed, Cancelled] {
                family.set(vec![state.name().to_owned()], jobs.iter().filter(|job| job.state == state).count() as f64);
            }
        }
        let families = [
            ("cluster_ha_nodes", "HA nodes."),
            ("cluster_ha_groups", "Groups of HA resources."),
            ("cluster_ha_strays", "HA resources on nodes that are not to run them."),
            ("cluster_ha_links", "Interfaces of running HA nodes for floating addresses."),
        ];
        let services = (("cluster_services", "Services that are placed on hosts."), &self.services);
        for ((name, help), counts) in families.into_iter().zip(&self.ha).chain([services]) {
            let family = out.gauge(name, &["state"], help);
            counts.iter().for_each(|(state, count)| family.set(vec![(*state).to_owned()], *count as f64));
        }
        let mut single = |name: &str, value: Option<u64>, help: &str| {
            let family = out.gauge(&format!("cluster_{name}"), &[], help);
            stat.and(value).into_iter().for_each(|value| family.set(Vec::new(), value as f64));
        };
        let provisioned = self.volumes.iter().fold(0u64, |sum, volume| sum.saturating_add(volume.info.size));
        single("repair_suspended", stat.map(|it| it.brake.is_some().into()), "1 while repair waits for an operator.");
        single("replicating_chunks", stat.map(|it| it.chunks.replicating), "Chunks with a rebuild in progress.");
        single("damaged_replicas", stat.map(|it| it.damaged), "Replicas with a damaged block.");
        single("inodes", stat.map(|it| it.inodes), "Files and directories.");
        single("volumes", Some(self.volumes.len() as u64), "Block volumes.");
        single("provisioned_bytes", Some(provisioned), "Sum of the sizes of all block volumes.");
        single("allocatable_bytes", self.allocatable.map(|it| it.free), "User data that still fits.");
        let help = "User data that would fit into the empty cluster.";
        single("allocatable_capacity_bytes", self.allocatable.map(|it| it.capacity), help);
        let stripes = self.allocatable.map(|it| it.stripes);
        single("stripe_groups", stripes.map(|it| it.groups), "Stripe groups of erasure-coded volumes.");
        single("degraded_stripe_groups", stripes.map(|it| it.degraded), "Readable groups that lack a good shard.");
        single("unreadable_stripe_groups", stripes.map(|it| it.unreadable), "Groups with too few reachable shards.");
        single("sealed_bytes", stripes.map(|it| it.data_size), "Data in sealed layers.");
        single("sealed_raw_bytes", stripes.map(|it| it.raw_size), "Data and parity in sealed layers.");
        let compressed = self.allocatable.map(|it| it.compressed);
        single("compressed_before_bytes", compressed.map(|it| it.before), "Data in compressed layers, as written.");
        single("compressed_after_bytes", compressed.map(|it| it.after), "Data in compressed layers, as stored.");
        single("arrivals", self.allocatable.map(|it| it.arrivals), "Volumes and snapshots that still need a source.");
        single("arriving_bytes", self.allocatable.map(|it| it.arriving_size), "Data that has yet to arrive.");
    }

    fn cluster_and_hosts(&self, out: &mut Families) {
        let snapshot = self.live.map(|(_, snapshot)| snapshot);
        let cluster: Vec<_> = snapshot.iter().map(|it| (&it.cluster, Vec::new())).collect();
        space(out, "cluster", &[], &cluster);
        io(out, "cluster", &[], "operations of users", &rows(&cluster));
        let hosts: Vec<_> = snapshot.iter().flat_map(|it| &it.hosts).map(|it| (it, vec![it.id.clone()])).collect();
        space(out, "host", &["host"], &hosts);
        io(out, "host", &["host"], "requests to the host's disks", &rows(&hosts));
    }

    fn disks(&self, out: &mut Families) {
        const LABELS: &[&str] = &["disk", "host"];
        let disks = self.live.iter().flat_map(|(_, snapshot)| &snapshot.disks);
        let disks: Vec<_> = disks.map(|it| (it, vec![it.id.clone(), it.name.clone()])).collect();
        let infos = self.live.iter().flat_map(|(stat, _)| &stat.cs).filter(|cs| cs.state != CsState::Dropped);
        let infos: Vec<(&CsInfo, &Vec<String>)> = infos.zip(disks.iter().map(|(_, labels)| labels)).collect();
        let family =
            out.gauge("disk_state", &with(LABELS, "state"), "1 for the chunk server's state, 0 for the others.");
        for (cs, labels) in &infos {
            for state in [CsState::Active, CsState::Inactive, CsState::Offline, CsState::Draining, CsState::Failed] {
                family.set(with(labels, state_word(state)), flag(cs.state == state));
            }
        }
        let family = out.gauge("disk_flag", &with(LABELS, "flag"), "1 for each fault flag that is set: H, h, T or R.");
        for (cs, labels) in &infos {
            let set = CsFlags::KNOWN.into_iter().filter(|(flag, ..)| cs.stats.flags.has(*flag));
            set.for_each(|(_, letter, _)| family.set(with(labels, letter), 1.0));
        }
        let family = out.gauge(
            "disk_probation",
            &with(LABELS, "cause"),
            "1 while the chunk server is on probation for this cause.",
        );
        for (cs, labels) in &infos {
            for cause in ["slow", "flapping"] {
                family.set(with(labels, cause), flag(cs.stats.flags.probation() == Some(cause)));
            }
        }
        let family = out.gauge("disk_reporting", LABELS, "1 when the chunk server has reported in the last 3 seconds.");
        disks.iter().for_each(|(item, labels)| family.set(labels.clone(), flag(item.age_ms.is_some())));
        let family = out.gauge("disk_replicas", LABELS, "Chunk replicas on the disk.");
        infos.iter().for_each(|(cs, labels)| family.set(labels.to_vec(), cs.stats.chunks as f64));
        let family = out.counter("disk_checksum_errors", LABELS, "Blocks that failed their checksum.");
        infos.iter().for_each(|(cs, labels)| family.set(labels.to_vec(), cs.stats.corruptions as f64));
        space(out, "disk", LABELS, &disks);
        let rows = rows(&disks);
        io(out, "disk", LABELS, "requests to the disk", &rows);
        busy(out, "disk", LABELS, &rows);
        let family = out.counter("disk_repair_bytes", &with(LABELS, "op"), "Bytes read and written for rebuilds.");
        for row in &rows {
            family.set(with(&row.labels, "read"), row.get(Counter::RepairReadBytes));
            family.set(with(&row.labels, "write"), row.get(Counter::RepairWriteBytes));
        }
        processes(out, "disk", LABELS, &disks);
        store_figures(out, LABELS, &disks);
        let mut of_process = |name: &str, value: fn(&crate::Process) -> Option<u64>, help: &str| {
            let family = out.gauge(name, LABELS, help);
            let known = disks.iter().filter_map(|(item, labels)| Some((value(item.process.as_ref()?)?, labels)));
            known.for_each(|(value, labels)| family.set(labels.clone(), value as f64));
        };
        of_process("disk_ring_links", |it| it.ring_links, "Links of the chunk server that use shared memory.");
        of_process("disk_memory_limit_bytes", |it| it.memory_limit_bytes, "Memory that the chunk server keeps to.");
        of_process("disk_scrub_period_seconds", |it| it.scrub_period_seconds, "Time allowed for a pass of the scrub.");
        of_process("disk_scrub_pass_seconds", |it| it.scrub_pass_seconds, "Time that the present pass will take.");
        of_process("disk_rebuild_seconds", |it| it.layout?.rebuild_seconds, "Estimated time to be rebuilt from.");
    }

    fn metadata_servers(&self, out: &mut Families) {
        const LABELS: &[&str] = &["mds", "address"];
        let servers = self.live.iter().flat_map(|(_, snapshot)| &snapshot.mds);
        let servers: Vec<_> = servers.map(|it| (it, vec![it.id.clone(), it.name.clone()])).collect();
        let mut state = |name: &str, help: &str, holds: fn(&ClusterStat, &MdsInfo) -> bool| {
            let family = out.gauge(name, LABELS, help);
            if let Some((stat, _)) = self.live {
                stat.mds
                    .iter()
                    .zip(&servers)
                    .for_each(|(it, (_, labels))| family.set(labels.clone(), flag(holds(stat, it))));
            }
        };
        state("mds_up", "1 when the metadata server answers the leader.", |stat, it| {
            let is_stopped = stat.mds_ill.iter().any(|(mds, how)| *mds == it.mds && how.lag == MdsLag::Stopped);
            stat.leader == Some(it.mds) || !(is_stopped || stat.mds_silent.contains(&it.mds))
        });
        state("mds_leader", "1 for the leader.", |stat, it| stat.leader == Some(it.mds));
        state("mds_low_space", "1 when its disk is nearly full.", |stat, it| {
            stat.mds_ill.iter().any(|(mds, how)| *mds == it.mds && how.no_room)
        });
        let rows = rows(&servers);
        io(out, "mds", LABELS, "requests to the metadata log", &rows);
        busy(out, "mds", LABELS, &rows);
        processes(out, "mds", LABELS, &servers);
        let known = || servers.iter().filter_map(|(item, labels)| Some((item.process.as_ref()?, labels.clone())));
        let family = out.gauge("mds_backlog_seconds", LABELS, "Age of the oldest change that waits to be applied.");
        known().for_each(|(process, labels)| family.set(labels, process.backlog_ms as f64 / 1e3));
        let family = out.counter("mds_refused_calls", LABELS, "Calls that were put off because of overload.");
        known().for_each(|(process, labels)| family.set(labels, process.refused_calls as f64));
        let family =
            out.counter("mds_denied_calls", LABELS, "Refused calls of client hosts, without those for unknown ids.");
        known().for_each(|(process, labels)| family.set(labels, process.denied_calls as f64));
        let family = out.counter("mds_take_overs", LABELS, "Sessions of dead or silent holders that were ended early.");
        known().for_each(|(process, labels)| family.set(labels, process.take_overs as f64));
    }

    fn clients(&self, out: &mut Families) {
        const LABELS: &[&str] = &["client", "host"];
        let all = self.live.iter().flat_map(|(stat, snapshot)| stat.clients.iter().zip(&snapshot.clients));
        let mut sessions: Vec<_> = all.filter(|(_, item)| item.age_ms.is_some()).collect();
        sessions.sort_by(|(_, a), (_, b)| b.window.iops().total_cmp(&a.window.iops()));
        sessions.truncate(CLIENTS_MAX);
        let clients: Vec<_> =
            sessions.iter().map(|(info, it)| (*it, vec![it.id.clone(), info.host_name.clone()])).collect();
        let family = out.gauge("client_info", &with(LABELS, "purpose"), "Always 1; says what the client is.");
        clients.iter().for_each(|(item, labels)| family.set(with(labels, &item.name), 1.0));
        let family = out.gauge("client_leases", LABELS, "Leases that the client holds.");
        sessions
            .iter()
            .zip(&clients)
            .for_each(|((info, _), (_, labels))| family.set(labels.clone(), info.leases as f64));
        let rows = rows(&clients);
        io(out, "client", LABELS, "operations of the client's users", &rows);
        for (name, counter, help) in [
            ("client_unaligned_writes", Counter::UnalignedWrites, "Writes that need a read-modify-write."),
            ("client_packed_files", Counter::PackedFiles, "Files that were stored in packs."),
            ("client_directory_hits", Counter::DirectoryHits, "Queries that were answered under a directory lease."),
            ("client_directory_recalls", Counter::DirectoryRecalls, "Directory leases that were recalled."),
            ("client_replica_reads", Counter::ReplicaReads, "Reads that chunk servers served."),
            ("client_local_reads", Counter::LocalReads, "Reads that chunk servers on the client's host served."),
        ] {
            let family = out.counter(name, LABELS, help);
            rows.iter().for_each(|row| family.set(row.labels.clone(), row.get(counter)));
        }
        processes(out, "client", LABELS, &clients);
    }

    fn s3_gateways(&self, out: &mut Families) {
        let gateways = self.live.iter().flat_map(|(_, snapshot)| &snapshot.s3);
        let gateways: Vec<_> = gateways.map(|it| (it, vec![it.id.clone(), it.name.clone()])).collect();
        io(out, "s3", &["client", "host"], "S3 requests", &rows(&gateways));
    }

    fn volumes(&self, out: &mut Families) {
        const LABELS: &[&str] = &["volume", "volume_id", "project", "template"];
        let labels = |Volume { info, project, template, .. }: &Volume<'_>| {
            let [project, template] = [project, template].map(|name| name.unwrap_or_default().to_owned());
            vec![info.name.clone(), info.volume.0.to_string(), project, template]
        };
        let mut largest: Vec<&Volume<'_>> = self.live.iter().flat_map(|_| &self.volumes).collect();
        let by_id: BTreeMap<_, _> = largest.iter().map(|volume| (volume.info.volume, *volume)).collect();
        largest.sort_unstable_by_key(|volume| (std::cmp::Reverse(volume.used), volume.info.volume));
        largest.truncate(VOLUMES_WITH_SPACE_MAX);
        let family = out.gauge("volume_size_bytes", LABELS, "Size of the volume.");
        largest.iter().for_each(|volume| family.set(labels(volume), volume.info.size as f64));
        let help = "Size of the chunks with data of the volume and its snapshots, without replicas.";
        let family = out.gauge("volume_allocated_bytes", LABELS, help);
        largest.iter().for_each(|volume| family.set(labels(volume), volume.used as f64));
        let opens = self.live.iter().flat_map(|(_, snapshot)| &snapshot.volume_totals);
        let mut opens = opens.filter_map(|open| Some((open, by_id.get(&open.volume)?)));
        let busiest = opens.by_ref().take(VOLUMES_WITH_IO_MAX).map(|(open, volume)| Row {
            labels: with(&labels(volume), open.client.0.to_string()),
            totals: &open.totals,
            queue_depth: open.queue_depth,
        });
        io(out, "volume", &with(LABELS, "client"), "operations on the volume", &busiest.collect::<Vec<_>>());
        let family = out.gauge("volumes_omitted", &["series"], "Volumes left out of the `io` or `space` series.");
        if self.live.is_some() {
            family.set(vec!["io".to_owned()], opens.count() as f64);
            family.set(vec!["space".to_owned()], (by_id.len() - largest.len()) as f64);
        }
    }
}

/// All metrics of the page, as a Markdown table.
pub fn catalogue() -> String {
    Page::default().families().catalogue()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Collector;
    use crate::fixtures::{at, figures, report, stat};
    use cairn_metrics::{Report, Source};
    use cairn_types::{ClientId, FailureDomain, VolumeId};

    fn plain(info: &VolumeInfo) -> Volume<'_> {
        Volume { info, used: info.chunks * info.chunk_size, project: None, template: None }
    }

    fn volume(id: u64, name: &str) -> VolumeInfo {
        VolumeInfo {
            volume: VolumeId(id),
            name: name.to_owned(),
            size: 1 << 30,
            chunk_size: 1 << 20,
            redundancy: "3".parse().unwrap(),
            failure_domain: FailureDomain::Host,
            tier: 0,
            chunks: id % 7,
            holder: None,
            created_ns: 0,
        }
    }

    /// Every disk reports, and each client has so many busy volumes.
    fn snapshot(stat: &ClusterStat, volumes_per_client: u64) -> Snapshot {
        let mut collector = Collector::default();
        let busy = figures(2, 300);
        stat.cs.iter().for_each(|cs| collector.insert(at(1), Source::Cs(cs.cs), report(1, 1, busy.clone())));
        for client in 0..stat.clients.len() as u64 {
            let ids = (0..volumes_per_client).map(|n| VolumeId(client * volumes_per_client + n));
            let report = Report { volumes: ids.map(|id| (id, busy.clone())).collect(), ..report(1, 1, busy.clone()) };
            collector.insert(at(1), Source::Client(ClientId(client)), report);
        }
        collector.limit_volumes();
        collector.snapshot_at(at(1), 0, stat)
    }

    #[test]
    fn names_stay_text_and_a_limited_caller_sees_only_its_volumes() {
        let mut stat = stat(1, 1, 1);
        stat.cs[0].location.host_name = "a\"} 1\nforged{x=\"\\".to_owned();
        let snapshot = snapshot(&stat, 2);
        let own = volume(1, "x\"y");
        let mut page = Page {
            live: Some((&stat, &snapshot)),
            volumes: vec![Volume { project: Some("acme"), ..plain(&own) }],
            ..Page::default()
        };
        let text = page.render();
        for line in [
            r#"cairn_host_operations_total{host="a\"} 1\nforged{x=\"\\",op="read"} 2"#,
            r#"cairn_volume_latency_seconds_bucket{volume="x\"y",volume_id="1",project="acme",client="0",op="read",le="0.0005"} 2"#,
            r#"cairn_cluster_latency_seconds_sum{op="read"} 0.0006"#,
        ] {
            assert!(text.contains(line), "{line} in {text}");
        }
        page.only_volumes = true;
        let text = page.render();
        let mut series = text.lines().filter(|line| !line.starts_with('#')).skip(1);
        assert!(series.all(|line| line.contains("volume_id=\"1\"") || line.contains("omitted")), "{text}");
        page.live = None;
        assert_eq!(page.render().lines().filter(|line| !line.starts_with('#')).count(), 1);
    }

    #[test]
    fn the_page_of_a_large_cluster_is_bounded() {
        let stat = stat(63, 12, 63);
        let snapshot = snapshot(&stat, 200);
        let volumes = (0..100_000).map(|id| volume(id, "vm")).collect::<Vec<_>>();
        let text =
            Page { live: Some((&stat, &snapshot)), volumes: volumes.iter().map(plain).collect(), ..Page::default() }
                .render();
        assert!(text.len() < 20 << 20, "{} bytes", text.len());
        assert!(text.contains("omitted{series=\"io\"} 9000") && text.contains("omitted{series=\"space\"} 90000"));
    }
}
