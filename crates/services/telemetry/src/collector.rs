//! Reads the reports from the metadata leader and sums them by volume, host and cluster.

use crate::Rates;
use crate::snapshot::{Item, Process, Scope, Snapshot, VolumeTotals};
use cairn_env_real::clock;
use cairn_macros::boxed;
use cairn_metrics::{Report, Source, Totals, gauge};
use cairn_service::{Error, Handle};
use cairn_types::{Duration, Instant, VolumeId};
use cairn_wire::mds::{ClusterStat, CsState, ask};
use std::collections::BTreeMap;
use std::sync::Arc;

/// An older report says nothing about the present.
const FRESH: Duration = Duration::from_secs(3);
/// A source that is not heard for this long is forgotten.
const FORGET: Duration = Duration::from_secs(600);
/// A source that is first heard at a greater age counts for the sums only from then on.
const NEW_MS: u64 = 10_000;
/// Volumes that have figures; beyond it the least busy ones are left out.
const VOLUMES_MAX: usize = 10_000;
/// Replies that one poll reads at most, since reports keep arriving.
const PAGES_MAX: usize = 64;

struct Volume {
    id: VolumeId,
    second: Rates,
    window: Rates,
    totals: Arc<Totals>,
}

struct Entry {
    received: Instant,
    run: u64,
    process: Process,
    second: Rates,
    window: Rates,
    totals: Arc<Totals>,
    /// The part of `totals` that is in the sums, or that predates them.
    summed: Arc<Totals>,
    volumes: Vec<Volume>,
}

impl Entry {
    fn age_ms(&self, now: Instant) -> Option<u32> {
        let age = now.saturating_since(self.received);
        (age <= FRESH).then_some(age.as_millis() as u32)
    }

    fn sum_into(&mut self, sum: &mut Totals) {
        sum.add_change(&self.summed, &self.totals);
        self.summed = Arc::clone(&self.totals);
    }
}

/// The latest report of each process. The counters of hosts and of the cluster never fall when a process ends.
#[derive(Default)]
pub struct Collector {
    cursor: u64,
    sources: BTreeMap<Source, Entry>,
    cluster: Totals,
    hosts: BTreeMap<String, Totals>,
}

impl Collector {
    /// Reads the reports that arrived since the last call. Those that it cannot decode are skipped.
    ///
    /// # Errors
    /// As [`Handle::call`].
    #[boxed]
    pub async fn poll(&mut self, handle: &Handle) -> Result<(), Error> {
        for _ in 0..PAGES_MAX {
            let (page, cursor) = handle.ask(ask::services::Reports { after: self.cursor }).await?;
            let now = clock::monotonic();
            for it in page.items {
                if let (Some(source), Ok(report)) = (Source::parse(&it.source), Report::decode(&it.body)) {
                    self.insert(now - Duration::from_millis(it.age_ms.into()), source, report);
                }
            }
            self.limit_volumes();
            self.cursor = cursor;
            if page.is_last {
                break;
            }
        }
        Ok(())
    }

    pub(crate) fn insert(&mut self, received: Instant, source: Source, report: Report) {
        let Report { build, gauges, figures, volumes } = report;
        let value = |name: &str| gauges.get(name).copied().unwrap_or(0);
        let run = value(gauge::RUN);
        let uptime_ms = value(gauge::UPTIME_MS);
        let totals = Arc::new(figures.total);
        let summed = match self.sources.remove(&source) {
            Some(old) if old.run == run => old.summed,
            _ if uptime_ms <= NEW_MS => Arc::default(),
            _ => Arc::clone(&totals),
        };
        let process = Process {
            build,
            uptime_ms,
            memory_bytes: value(gauge::MEMORY_BYTES),
            isolated_panics: value(gauge::ISOLATED_PANICS),
            ring_links: gauges.get(gauge::RING_LINKS).copied(),
            direct_io: value(gauge::DIRECT_IO) != 0,
            journal_bytes: gauges.get(gauge::JOURNAL_BYTES).copied(),
            leader_ms: gauges.get(gauge::LEADER_MS).copied(),
            backlog_ms: value(gauge::BACKLOG_MS),
            refused_calls: value(gauge::REFUSED_CALLS),
            denied_calls: value(gauge::DENIED_CALLS),
            take_overs: value(gauge::TAKE_OVERS),
            memory_limit_bytes: gauges.get(gauge::MEMORY_LIMIT_BYTES).copied(),
            index_hits: gauges.get(gauge::INDEX_HITS).copied(),
            index_misses: gauges.get(gauge::INDEX_MISSES).copied(),
            scrub_period_seconds: gauges.get(gauge::SCRUB_PERIOD_SECONDS).copied(),
            scrub_pass_seconds: gauges.get(gauge::SCRUB_PASS_SECONDS).copied(),
            layout: gauges.get(gauge::COMPACTED_BYTES).map(|compacted| crate::DiskLayout {
                compacted_bytes: *compacted,
                compaction_budget_bytes: value(gauge::COMPACTION_BUDGET_BYTES),
                compaction_percent: gauges.get(gauge::COMPACTION_PERCENT).copied(),
                free_fragmented_percent: value(gauge::FREE_FRAGMENTED_PERCENT),
                discarded_bytes: value(gauge::DISCARDED_BYTES),
                index_copy_bytes: value(gauge::INDEX_COPY_BYTES),
                rebuild_seconds: gauges.get(gauge::REBUILD_SECONDS).copied(),
            }),
        };
        let volumes = volumes.into_iter().map(|(id, figures)| Volume {
            id,
            second: (&figures.second).into(),
            window: (&figures.window).into(),
            totals: Arc::new(figures.total),
        });
        let second = (&figures.second).into();
        let window = (&figures.window).into();
        let volumes = volumes.collect();
        self.sources.insert(source, Entry { received, run, process, second, window, totals, summed, volumes });
    }

    pub(crate) fn limit_volumes(&mut self) {
        let mut loads: Vec<f64> = self.sources.values().flat_map(|it| &it.volumes).map(|it| it.window.iops()).collect();
        if loads.len() <= VOLUMES_MAX {
            return;
        }
        let cutoff = *loads.select_nth_unstable_by(VOLUMES_MAX, |a, b| b.total_cmp(a)).1;
        let mut ties = loads[..VOLUMES_MAX].iter().filter(|load| **load <= cutoff).count();
        for entry in self.sources.values_mut() {
            entry.volumes.retain(|volume| {
                let takes_tie = volume.window.iops().total_cmp(&cutoff).is_eq() && ties > 0;
                ties -= usize::from(takes_tie);
                takes_tie || volume.window.iops() > cutoff
            });
            entry.volumes.shrink_to_fit();
        }
    }

    /// The figures of the servers and clients in `stat`, as of the last poll.
    pub fn snapshot(&mut self, stat: &ClusterStat) -> Snapshot {
        self.snapshot_at(clock::monotonic(), clock::wall().as_secs(), stat)
    }

    pub(crate) fn snapshot_at(&mut self, now: Instant, time: u64, stat: &ClusterStat) -> Snapshot {
        self.sources.retain(|_, entry| now.saturating_since(entry.received) < FORGET);
        for (source, entry) in &mut self.sources {
            if matches!(source, Source::Client(_)) {
                entry.sum_into(&mut self.cluster);
            }
            if entry.age_ms(now).is_none() {
                entry.volumes = Vec::new();
            }
        }
        let (hosts, disks) = self.hosts_and_disks(now, stat);
        let clients = stat
            .clients
            .iter()
            .map(|it| self.item(now, Source::Client(it.client), Item::new(Scope::Client, it.client.0, &it.purpose)));
        let mds = stat
            .mds
            .iter()
            .map(|it| self.item(now, Source::Mds(it.mds), Item::new(Scope::Mds, it.mds.0, it.addr.to_string())));
        let clients: Vec<Item> = clients.collect();
        let mds = mds.collect();
        let mut cluster = Item {
            age_ms: self.sources.values().filter_map(|entry| entry.age_ms(now)).min(),
            totals: Some(Arc::new(self.cluster.clone())),
            // The sums in `stat` lag behind the heartbeats.
            used_bytes: Some(hosts.iter().filter_map(|host| host.used_bytes).fold(0, u64::saturating_add)),
            capacity_bytes: Some(hosts.iter().filter_map(|host| host.capacity_bytes).fold(0, u64::saturating_add)),
            ..Item::new(Scope::Cluster, "", &stat.name)
        };
        clients.iter().for_each(|client| cluster.add(None, client.second, client.window));
        let (volumes, volume_totals) = self.volumes(now, stat);
        let gateways = stat.clients.iter().filter(|it| self.sources.contains_key(&Source::S3(it.client)));
        let s3 = gateways
            .map(|it| self.item(now, Source::S3(it.client), Item::new(Scope::Client, it.client.0, &it.host_name)));
        Snapshot { time, cluster, hosts, disks, clients, mds, s3: s3.collect(), volumes, volume_totals }
    }

    fn item(&self, now: Instant, source: Source, mut item: Item) -> Item {
        if let Some(entry) = self.sources.get(&source).filter(|entry| entry.age_ms(now).is_some()) {
            item.add(entry.age_ms(now), entry.second, entry.window);
            item.totals = Some(Arc::clone(&entry.totals));
            item.process = Some(Box::new(entry.process.clone()));
        }
        item
    }

    fn hosts_and_disks(&mut self, now: Instant, stat: &ClusterStat) -> (Vec<Item>, Vec<Item>) {
        let mut hosts = BTreeMap::<&str, Item>::new();
        let mut disks = Vec::new();
        for cs in stat.cs.iter().filter(|cs| cs.state != CsState::Dropped) {
            let name = cs.location.host_name.as_str();
            let source = Source::Cs(cs.cs);
            let sum = self.hosts.entry(name.to_owned()).or_default();
            self.sources.get_mut(&source).into_iter().for_each(|entry| entry.sum_into(sum));
            let mut disk = self.item(now, source, Item::new(Scope::Disk, cs.cs.0, name));
            disk.used_bytes = Some(cs.stats.used);
            disk.capacity_bytes = Some(cs.stats.capacity);
            let host = hosts.entry(name).or_insert_with(|| Item::new(Scope::Host, name, name));
            host.add(disk.age_ms, disk.second, disk.window);
            host.used_bytes = Some(host.used_bytes.unwrap_or(0).saturating_add(cs.stats.used));
            host.capacity_bytes = Some(host.capacity_bytes.unwrap_or(0).saturating_add(cs.stats.capacity));
            disks.push(disk);
        }
        self.hosts.retain(|name, _| hosts.contains_key(name.as_str()));
        let with_totals = |host: Item| Item { totals: self.hosts.get(&host.id).cloned().map(Arc::new), ..host };
        (hosts.into_values().map(with_totals).collect(), disks)
    }

    fn volumes(&self, now: Instant, stat: &ClusterStat) -> (Vec<Item>, Vec<VolumeTotals>) {
        let mut opens = Vec::new();
        for session in &stat.clients {
            if let Some(entry) = self.sources.get(&Source::Client(session.client)) {
                opens.extend(entry.volumes.iter().map(|volume| (session.client, entry.age_ms(now), volume)));
            }
        }
        opens.sort_by(|(.., a), (.., b)| b.window.iops().total_cmp(&a.window.iops()));
        let mut items = BTreeMap::new();
        for (_, age_ms, volume) in &opens {
            let item = items.entry(volume.id).or_insert_with(|| Item::new(Scope::Volume, volume.id.0, ""));
            item.add(*age_ms, volume.second, volume.window);
        }
        let mut items: Vec<Item> = items.into_values().collect();
        items.sort_by(|a, b| b.window.iops().total_cmp(&a.window.iops()));
        let totals = opens.into_iter().map(|(client, _, volume)| VolumeTotals {
            volume: volume.id,
            client,
            totals: Arc::clone(&volume.totals),
            queue_depth: volume.second.queue_depth,
        });
        (items, totals.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{at, figures, report, stat};
    use cairn_metrics::Counter;
    use cairn_types::{ClientId, CsId};

    fn reads(item: &Item) -> u64 {
        item.totals.as_ref().unwrap().counters[Counter::Reads]
    }

    #[test]
    fn hosts_sum_their_disks_and_weigh_latency_by_operations() {
        let mut collector = Collector::default();
        let stat = stat(2, 2, 0);
        collector.insert(at(10), Source::Cs(CsId(0)), report(1, 1, figures(30, 100)));
        collector.insert(at(10), Source::Cs(CsId(1)), report(1, 1, figures(10, 500)));
        collector.insert(at(5), Source::Cs(CsId(2)), report(1, 1, figures(99, 1)));
        let snapshot = collector.snapshot_at(at(11), 0, &stat);
        let host = &snapshot.hosts[0];
        assert_eq!((host.second.read_iops, host.second.read_latency_us()), (40.0, Some(200.0)));
        assert_eq!((host.age_ms, host.used_bytes, host.second.write_latency_us()), (Some(1000), Some(20), None));
        let stale = snapshot.disk(CsId(2)).unwrap();
        assert_eq!((stale.age_ms, stale.second, snapshot.hosts[1].age_ms), (None, Rates::default(), None));
        assert_eq!(snapshot.cluster.second.read_iops, 0.0, "the cluster counts users' operations only");
    }

    #[test]
    fn sums_neither_fall_nor_jump_when_processes_restart_leave_or_turn_up_late() {
        let mut collector = Collector::default();
        let stat = stat(0, 0, 1);
        let mut step = |second: u64, client: u64, report: Report| {
            collector.insert(at(second), Source::Client(ClientId(client)), report);
            reads(&collector.snapshot_at(at(second), 0, &stat).cluster)
        };
        assert_eq!(step(1, 0, report(1, 1, figures(10, 1))), 10);
        assert_eq!(step(2, 0, report(1, 2, figures(15, 1))), 15);
        assert_eq!(step(3, 0, report(2, 1, figures(3, 1))), 18, "restarted");
        assert_eq!(step(4, 1, report(3, 3600, figures(1000, 1))), 18, "old work of a late one");
        assert_eq!(step(60, 1, report(3, 3656, figures(1001, 1))), 19, "after a pause");
        assert_eq!(step(5000, 2, report(4, 1, figures(0, 1))), 19, "the others are gone");
    }

    #[test]
    fn of_too_many_volumes_the_busiest_are_kept() {
        let mut collector = Collector::default();
        let stat = stat(0, 0, 12);
        for client in 0..12 {
            let volumes = (0..1000).map(|n| (VolumeId(client * 1000 + n), figures(1 + u64::from(n == 999), 1)));
            let report = Report { volumes: volumes.collect(), ..Report::default() };
            collector.insert(at(1), Source::Client(ClientId(client)), report);
        }
        collector.limit_volumes();
        let volumes = collector.snapshot_at(at(1), 0, &stat).volumes;
        assert_eq!(volumes.len(), VOLUMES_MAX);
        assert!(volumes[..12].iter().all(|volume| volume.id.ends_with("999")));
    }
}
