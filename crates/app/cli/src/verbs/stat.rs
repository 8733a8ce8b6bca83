//! `cairn stat`: health, space, servers and clients, once.

use super::alerts::Details;
use super::cluster::{cs_json, mds_condition, mds_label, mds_word, state_word};
use crate::context::Context;
use crate::quote::escape;
use crate::report::Report;
use anyhow::Result;
use cairn_admin::cluster::{chunk_states, free_bytes};
use cairn_admin::health::{Verdict, VolumeAtRisk};
use cairn_client::LocalClient;
use cairn_export::Cluster;
use cairn_service::Handle;
use cairn_telemetry::{Collector, Io, Item, Snapshot};
use cairn_top::{Status, summary, tables};
use cairn_types::format_size;
use cairn_wire::mds::{ClusterStat, CsFlags, CsInfo, CsState, MdsInfo, MdsRequest};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The figures besides the summary. If the cluster stops answering, the summary is still shown without them.
async fn status(client: &LocalClient, cluster: &Cluster, mut stat: ClusterStat) -> Status {
    let fetch = async {
        if client.trust().is_limited() {
            let allocatable = cairn_telemetry::allocatable_without_arrivals(cluster).await?;
            return Ok((Collector::default().snapshot(&stat), Some(allocatable), 0));
        }
        let figures = Snapshot::fetch(&Handle::attach(client, cluster), &stat).await?;
        let history = client.call(MdsRequest::VolumeGet { name: cairn_metrics::HISTORY_VOLUME.to_owned() }).await;
        let unlisted = cairn_admin::volumes::count_unlisted(cluster).await? + u64::from(history.is_ok());
        anyhow::Ok((figures, Some(cairn_telemetry::allocatable(cluster).await?), unlisted))
    };
    let (figures, allocatable, unlisted) = fetch.await.unwrap_or_else(|error| {
        eprintln!("warning: could not read the I/O figures: {}", crate::exit::in_words(&error));
        (Collector::default().snapshot(&stat), None, 0)
    });
    stat.volumes = stat.volumes.saturating_sub(unlisted);
    let drives = match allocatable {
        Some(_) if !client.trust().is_limited() => {
            cairn_hardware::health::list(&Handle::attach(client, cluster).store()).await.unwrap_or_default()
        }
        _ => Vec::new(),
    };
    Status { stat, figures, allocatable, events: Vec::new(), ha: Default::default(), drives, quota: None }
}

/// Asks the cluster for all that `stat` shows.
pub(super) fn fetch(context: &Context) -> Result<(Status, Details)> {
    let (details, status) = context.with_cluster(async |client, cluster| {
        let stat = crate::context::stat(client).await?;
        Ok(futures::join!(Details::fetch(client, &stat), status(client, cluster, stat.clone())))
    })?;
    Ok((status, details))
}

pub fn stat(context: &Context) -> Result<Report> {
    let (status, details) = fetch(context)?;
    Ok(Report::new(stat_json(&status, &details), move |_| {
        print_summary(&status, &details);
        print_members(&status.stat);
        if status.figures.cluster.age_ms.is_some() {
            print_figures(&status);
        }
    }))
}

fn print_figures(status: &Status) {
    println!("\nAverages over the last 20 seconds; rates are per second.");
    for (table, titles) in [
        (tables::metadata_servers(status), "MDSID %CTIME COMMITS %CPU MEM UPTIME BUILD_VERSION"),
        (tables::chunk_servers(status), "CSID READ WRITE RD_OPS WR_OPS IOWAIT IOLAT(ms) QDEPTH BUILD_VERSION"),
        (tables::clients(status), "CLID READ WRITE RD_OPS WR_OPS FSYNCS RMW IOLAT(ms) QDEPTH"),
    ] {
        println!("\n{}", table.select(titles).lines(2).join("\n"));
    }
}

fn print_summary(Status { stat, figures, allocatable, drives, .. }: &Status, details: &Details) {
    let verdict = Verdict::new(stat, details.quota, &details.volumes);
    println!("Cluster {} ({}): {}", stat.name, stat.cluster, verdict.state);
    let suspension = stat.brake.iter().map(|reason| format!("Automatic repair is suspended: {reason}"));
    let alerts = suspension.chain(details.alerts(stat)).collect();
    health_lines(&verdict, alerts).iter().for_each(|line| println!("{}", escape(line)));
    summary::smart_warning(drives).iter().for_each(|line| println!("{}; see `cairn drive list`", escape(line)));
    let total = format_size(stat.capacity);
    let used = format_size(stat.used);
    let free = format_size(free_bytes(stat));
    println!("Space: {total} raw, {used} used ({} %), {free} free", per_cent(stat.used, stat.capacity));
    allocatable.iter().for_each(|space| println!("{}", summary::allocatable(space)));
    if let Some(line) = full_line(stat) {
        println!("{line}");
    }
    details.space.iter().for_each(|space| println!("Held by {}; see `cairn space`", space.summary()));
    details.space.iter().filter_map(|space| space.trash_advice()).for_each(|advice| println!("{advice}"));
    scrub_line(&figures.disks).iter().for_each(|line| println!("{line}"));
    println!("{}", cairn_admin::license::License::new(stat, details.quota).summary());
    println!("Files and directories: {}, volumes: {}", stat.inodes, stat.volumes);
    println!("{}", chunks_line(stat));
    allocatable.iter().filter_map(|it| summary::stripes(&it.stripes)).for_each(|line| println!("{line}"));
    println!("{}\n{}", summary::metadata_servers(stat, figures), summary::chunk_servers(stat));
    if figures.cluster.age_ms.is_some() {
        println!(
            "{}\n{}\n{}",
            summary::io(figures),
            summary::io_totals(figures),
            summary::repair_and_sync(figures).join("\n")
        );
    }
}

/// The reason, unless one of `alerts` says it in more detail, then those, the volumes at risk and the next step.
fn health_lines(verdict: &Verdict, alerts: Vec<String>) -> Vec<String> {
    let reason = verdict.reason.clone().filter(|reason| !alerts.iter().any(|line| line.starts_with(reason.as_str())));
    let mut lines: Vec<String> = reason.into_iter().chain(alerts).collect();
    let describe = |volume: &VolumeAtRisk| format!("{} ({})", volume.name, volume.health.name());
    let mut volumes: Vec<String> = verdict.volumes_at_risk.iter().map(describe).collect();
    if verdict.volumes_at_risk_count > volumes.len() {
        volumes.push(format!("{} more", verdict.volumes_at_risk_count - volumes.len()));
    }
    if verdict.volumes_unexamined_count > 0 {
        volumes.push(format!("{} not examined", verdict.volumes_unexamined_count));
    }
    if !volumes.is_empty() {
        lines.push(format!("Volumes at risk: {}", volumes.join(", ")));
    }
    lines.extend(verdict.objects_at_risk.map(|health| format!("Object storage is {}", health.name())));
    lines.extend(verdict.next_step.iter().map(|step| format!("Next step: {}; run `{}`", step.text, step.command)));
    lines
}

fn print_members(stat: &ClusterStat) {
    println!("\n{:<6} {:<22} STATE", "MDS", "ADDRESS");
    for server in &stat.mds {
        let state = mds_label(stat, server);
        println!("{:<6} {:<22} {state}{}", server.mds.0, server.addr, room_word(stat, server));
    }
    let place_title = if stat.cs.iter().all(|cs| place_word(cs).is_empty()) { "" } else { "  LOCATION" };
    println!(
        "\n{:<6} {:<22} {:<16} {:<9} {:>4} {:>10} {:>10} {:>7} {:>6} {:<5}{place_title}",
        "CS", "ADDRESS", "HOST", "STATE", "TIER", "SPACE", "USED", "CHUNKS", "QUEUE", "FLAGS"
    );
    for cs in &stat.cs {
        let space = format_size(cs.stats.capacity);
        let used = format_size(cs.stats.used);
        let line = format!(
            "{:<6} {:<22} {:<16} {:<9} {:>4} {space:>10} {used:>10} {:>7} {:>6} {:<5}  {}",
            cs.cs.0,
            cs.addr,
            escape(&cs.location.host_name),
            state_word(cs.state),
            cs.tier,
            cs.stats.chunks,
            cs.stats.queue_depth,
            cs.stats.flags,
            place_word(cs)
        );
        println!("{}", line.trim_end());
    }
    for (flag, letter, what) in CsFlags::KNOWN {
        if stat.cs.iter().any(|cs| cs.state != CsState::Dropped && cs.stats.flags.has(flag)) {
            println!("{letter}: {what}");
        }
    }
    for cs in &stat.cs {
        if let Some(cause) = cs.stats.flags.probation() {
            let host = escape(&cs.location.host_name);
            println!("{} on {host} is {cause}, and on probation; see `cairn explain {}`", cs.cs, cs.cs.0);
        }
    }
    println!("\n{:<8} {:<16} {:>7}  PURPOSE", "CLIENT", "HOST", "LEASES");
    for client in &stat.clients {
        let host = escape(&client.host_name);
        let purpose = escape(&client.purpose);
        println!("{:<8} {host:<16} {:>7}  {purpose}", client.client.0, client.leases);
    }
}

/// Used per cent, rounded down: 100 means full.
fn per_cent(used: u64, capacity: u64) -> u64 {
    (u128::from(used) * 100 / u128::from(capacity.max(1))) as u64
}

/// A line about servers that are filling up; the same limits as the events MDS-3002 and MDS-3003.
fn full_line(stat: &ClusterStat) -> Option<String> {
    let in_use = stat.cs.iter().filter(|cs| cs.state != CsState::Dropped);
    let fills: Vec<u64> = in_use.map(|cs| per_cent(cs.stats.used, cs.stats.capacity)).collect();
    let full = fills.iter().filter(|fill| **fill >= 95).count();
    let filling = fills.iter().filter(|f| **f >= 80).count();
    let of = fills.len();
    if full > 0 {
        Some(format!("FULL: {full} of {of} chunk servers are 95 % full or more; add servers or delete data"))
    } else {
        (filling > 0).then(|| format!("Filling up: {filling} of {of} chunk servers are 80 % full or more"))
    }
}

/// A line about servers whose scrub cannot end within its period.
fn scrub_line(disks: &[Item]) -> Option<String> {
    let processes = disks.iter().filter_map(|item| Some((&item.id, item.process.as_deref()?)));
    let behind: Vec<_> = processes.filter(|(_, process)| process.is_scrub_behind()).collect();
    let (id, slowest) = behind.iter().max_by_key(|(_, process)| process.scrub_pass_seconds)?;
    Some(format!(
        "Scrubbing is behind on {} of {} chunk servers: CS#{id} needs {} days for a pass, and its period is {}; \
         check its load and mds.wd.verify_chunks",
        behind.len(),
        disks.len(),
        slowest.scrub_pass_seconds?.div_ceil(86_400),
        slowest.scrub_period_seconds? / 86_400
    ))
}

fn chunks_line(stat: &ClusterStat) -> String {
    let total = stat.chunks.total;
    let shown = |(name, count, verdict): (&str, u64, &str)| match (name, per_cent(count, total)) {
        _ if count == 0 && (name != "healthy" || total == 0) => None,
        // These two count replicas, and a chunk has several.
        ("damaged" | "deleting", _) => Some(format!("{name} {count} replicas [{verdict}]")),
        (_, 0) if count > 0 => Some(format!("{name} {count} (<1 %) [{verdict}]")),
        (_, percent) => Some(format!("{name} {count} ({percent} %) [{verdict}]")),
    };
    let states: Vec<String> = chunk_states(stat).into_iter().filter_map(shown).collect();
    format!("Chunks: {total} total{}{}", if states.is_empty() { "" } else { "; " }, states.join(", "))
}

/// The averages over 20 seconds; null without a recent report.
fn io_json(item: &Item) -> Value {
    json!(item.age_ms.map(|_| Io::from(&item.window)))
}

/// Adds `io` and `process` to each of a list of servers or clients.
fn with_figures(mut list: Vec<Value>, items: &[Item]) -> Vec<Value> {
    let items: BTreeMap<&str, &Item> = items.iter().map(|item| (item.id.as_str(), item)).collect();
    for value in &mut list {
        let item = items.get(value["id"].to_string().as_str());
        value["io"] = item.map_or(Value::Null, |item| io_json(item));
        value["process"] = json!(item.and_then(|item| {
            let process = item.process.as_ref()?;
            Some(json!({
                "version": process.build, "uptime_seconds": process.uptime_ms / 1000,
                "memory_bytes": process.memory_bytes, "cpu": (item.window.cpu * 1000.0).round() / 1000.0,
            }))
        }));
        if let Some(process) = item.and_then(|item| item.process.as_ref()).filter(|it| it.memory_limit_bytes.is_some())
        {
            value["process"]["memory_limit_bytes"] = json!(process.memory_limit_bytes);
            value["scrub"] = json!({
                "period_seconds": process.scrub_period_seconds, "pass_seconds": process.scrub_pass_seconds,
                "behind": process.is_scrub_behind(),
            });
            value["layout"] = json!(process.layout);
        }
    }
    list
}

/// The metadata servers, with their figures.
pub(super) fn metadata_servers(Status { stat, figures, .. }: &Status) -> Vec<Value> {
    let describe = |it: &MdsInfo| {
        json!({
            "id": it.mds.0, "addr": it.addr, "state": mds_word(stat, it), "leader": stat.leader == Some(it.mds),
            "voter": it.voter, "no_room": mds_condition(stat, it).no_room,
        })
    };
    with_figures(stat.mds.iter().map(describe).collect(), &figures.mds)
}

/// The chunk servers, with their figures.
pub(super) fn chunk_servers(Status { stat, figures, .. }: &Status, details: &Details) -> Vec<Value> {
    let with_times = |cs: &CsInfo| {
        let mut value = cs_json(cs);
        value["down_since_ns"] = json!(details.down_since_ns(cs));
        value["rebuild_at_ns"] = json!(details.rebuild_at_ns(cs));
        value
    };
    with_figures(stat.cs.iter().map(with_times).collect(), &figures.disks)
}

/// The clients, with their figures.
pub(super) fn clients(Status { stat, figures, .. }: &Status) -> Vec<Value> {
    let all = stat.clients.iter();
    let all =
        all.map(|it| json!({"id": it.client.0, "host": it.host_name, "purpose": it.purpose, "leases": it.leases}));
    with_figures(all.collect(), &figures.clients)
}

fn stat_json(status: &Status, details: &Details) -> Value {
    let Status { stat, figures, allocatable, .. } = status;
    let c = &stat.chunks;
    let states = chunk_states(stat);
    let counts = states.iter().map(|(name, count, _)| ((*name).to_owned(), json!(count)));
    let counts: serde_json::Map<_, _> = counts.chain([("total".to_owned(), json!(c.total))]).collect();
    let verdicts: serde_json::Map<_, _> =
        states.iter().map(|(name, _, verdict)| ((*name).to_owned(), json!(verdict))).collect();

    let health = Verdict::new(stat, details.quota, &details.volumes);
    let mut value = json!({
        "name": stat.name, "id": stat.cluster.to_string(), "health": health.state,
        "copying_waits": stat.brake, "writes_waiting": details.writes_wait(stat), "alerts": details.alerts(stat),
        "capacity": stat.capacity, "used": stat.used, "inodes": stat.inodes, "volumes": stat.volumes,
        "chunks": counts, "chunk_verdicts": verdicts,
        "mds": metadata_servers(status), "cs": chunk_servers(status, details), "clients": clients(status),
    });
    let disks = figures.all_disks();
    value["health_details"] = json!(health);
    value["free"] = json!(free_bytes(stat));
    value["space"] = json!(details.space);
    value["allocatable"] = json!(allocatable.map(|it| it.free));
    value["allocatable_capacity"] = json!(allocatable.map(|it| it.capacity));
    value["replicas"] = json!(allocatable.map(|it| it.redundancy.to_string()));
    value["stripes"] = json!(allocatable.map(|it| cairn_admin::cluster::Stripes::from(it.stripes)));
    value["io"] = io_json(&figures.cluster);
    value["repair_io"] = json!(figures.cluster.age_ms.map(|_| json!({
        "read_bytes_per_s": disks.repair_read_bytes_per_s.round(),
        "write_bytes_per_s": disks.repair_write_bytes_per_s.round(),
    })));
    value
}

/// Site, room, row and rack of a chunk server, the widest first; empty when the operator gave none.
fn place_word(cs: &CsInfo) -> String {
    let place = &cs.location;
    let named = [("site", &place.site), ("room", &place.room), ("row", &place.row), ("rack", &place.rack)];
    let given = named.iter().filter(|(_, name)| !name.is_empty());
    given.map(|(level, name)| format!("{level} {}", escape(name))).collect::<Vec<_>>().join(", ")
}

/// A word more when its disk has no room.
fn room_word(stat: &ClusterStat, server: &MdsInfo) -> &'static str {
    if mds_condition(stat, server).no_room { ", low on disk space" } else { "" }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::verbs::fixtures::{cluster, cs};
    use cairn_admin::cluster::health_word;
    use cairn_admin::health::VolumeHealth;
    use cairn_types::HostId;
    use cairn_wire::mds::ClusterHealth;

    fn two_servers() -> ClusterStat {
        let mut servers = vec![cs(1025, "127.0.0.1", HostId([1; 16])), cs(1026, "127.0.0.1", HostId([2; 16]))];
        for server in &mut servers {
            server.location.host_name = "a".to_owned();
            server.stats.capacity = 1000;
            server.stats.used = 100;
        }
        cluster(Vec::new(), servers)
    }

    #[test]
    fn the_health_follows_an_outage_from_its_start_to_its_repair() {
        let mut stat = two_servers();
        let shown = |stat: &ClusterStat| {
            let verdict = Verdict::new(stat, Some(1000), &[]);
            format!("{}: {}", verdict.state, health_lines(&verdict, Vec::new()).join(". "))
        };
        let bring_back = "Next step: Bring CS#1026 on a back; run `cairn explain 1026`";
        stat.health = ClusterHealth::Degraded;
        stat.cs[1].state = CsState::Inactive;
        assert_eq!(shown(&stat), format!("degraded: CS#1026 on a is down. {bring_back}"));
        stat.chunks.blocked = 2;
        assert_eq!(shown(&stat), format!("blocked: Writes are waiting on 2 chunks. {bring_back}"));
        stat.chunks.blocked = 0;
        stat.chunks.offline = 1;
        assert_eq!(shown(&stat), format!("blocked: Reads and writes are waiting on 1 chunk. {bring_back}"));
        stat.cs[1].state = CsState::Active;
        stat.chunks.offline = 0;
        stat.chunks.degraded = 2;
        stat.chunks.replicating = 1;
        let repair = "degraded: Redundancy is reduced for 2 chunks. Next step: Wait for the repair; run `cairn stat`";
        assert_eq!(shown(&stat), repair);
        assert_eq!(shown(&two_servers()), "healthy: ");
        stat.used = 1000;
        stat.capacity = 2000;
        assert!(shown(&stat).starts_with("degraded: The capacity quota is used up. Next step: Delete data, or raise"));
    }

    #[test]
    fn the_worst_volumes_are_named_first_and_the_reason_is_said_once() {
        let mut stat = two_servers();
        stat.chunks.blocked = 1;
        let mut volumes: Vec<_> = (0..11).map(|index| (format!("d{index:02}"), VolumeHealth::Degraded)).collect();
        let others = [("a", VolumeHealth::Healthy), ("b", VolumeHealth::Unknown), ("z", VolumeHealth::Blocked)];
        volumes.extend(others.map(|(name, health)| (name.to_owned(), health)));
        let alert = "Writes are waiting on 1 chunk: fewer replicas than the minimum";
        let lines = health_lines(&Verdict::new(&stat, None, &volumes), vec![alert.to_owned()]);
        assert_eq!((lines.len(), lines[0].as_str()), (3, alert));
        assert!(lines[1].starts_with("Volumes at risk: z (blocked), d00 (degraded), "), "{lines:?}");
        assert!(lines[1].ends_with("d08 (degraded), 2 more, 1 not examined"), "{lines:?}");
        let store = [(".cairn-s3-0".to_owned(), VolumeHealth::Blocked)];
        assert_eq!(
            health_lines(&Verdict::new(&stat, None, &store), vec![alert.to_owned()])[1],
            "Object storage is blocked"
        );
    }

    #[test]
    fn a_dead_disk_has_no_free_space() {
        let mut stat = two_servers();
        assert_eq!(free_bytes(&stat), 1800);
        stat.cs[0].state = CsState::Offline;
        assert_eq!(free_bytes(&stat), 900);
    }

    #[test]
    fn a_scrub_that_cannot_end_within_its_period_is_named() {
        let disk = |id: &str, pass_days: Option<u64>| {
            let scrub_period_seconds = Some(30 * 86_400);
            let scrub_pass_seconds = pass_days.map(|days| days * 86_400);
            let process = cairn_telemetry::Process { scrub_period_seconds, scrub_pass_seconds, ..Default::default() };
            Item { id: id.to_owned(), process: Some(Box::new(process)), ..Item::default() }
        };
        let disks = [disk("1025", Some(30)), disk("1026", None), disk("1027", Some(55)), disk("1028", Some(31))];
        assert_eq!(scrub_line(&disks[..2]), None);
        let line = scrub_line(&disks).unwrap();
        assert!(line.starts_with("Scrubbing is behind on 2 of 4 chunk servers: CS#1027 needs 55 days"), "{line}");
    }

    #[test]
    fn a_cluster_is_not_called_healthy_without_servers_or_healthy_chunks() {
        let mut stat = cluster(Vec::new(), Vec::new());
        assert_eq!((health_word(&stat), chunks_line(&stat).as_str()), ("degraded", "Chunks: 0 total"));
        stat.cs.push(cs(1025, "127.0.0.1", HostId([1; 16])));
        assert_eq!(health_word(&stat), "healthy");
        stat.chunks.total = 2;
        stat.chunks.blocked = 2;
        assert_eq!(chunks_line(&stat), "Chunks: 2 total; healthy 0 (0 %) [WARN], blocked 2 (100 %) [ERR]");
        stat.chunks.total = 1000;
        stat.chunks.healthy = 998;
        assert_eq!(chunks_line(&stat), "Chunks: 1000 total; healthy 998 (99 %) [WARN], blocked 2 (<1 %) [ERR]");
    }
}
