//! The summary lines. Rates are averages over the last 20 seconds.

use crate::{Status, format};
use cairn_admin::cluster::mds_word;
use cairn_metrics::Counter;
use cairn_telemetry::{Allocatable, Rates, Snapshot};
use cairn_types::format_size;
use cairn_wire::mds::stripes::StripeCounts;
use cairn_wire::mds::{ClusterStat, CsState};

fn size(bytes: f64) -> String {
    format_size(bytes as u64).to_string()
}

/// `ERR` when no new data fits, `WARN` below a fifth of the capacity, and otherwise `OK`.
pub fn space_verdict(space: &Allocatable) -> &'static str {
    match space.free {
        0 => "ERR",
        free if free < space.capacity / 5 => "WARN",
        _ => "OK",
    }
}

/// Allocatable space, for `stat`.
pub fn allocatable(space: &Allocatable) -> String {
    let free = format_size(space.free);
    let capacity = format_size(space.capacity);
    format!("Allocatable: {free} of {capacity} with replicas={} [{}]", space.redundancy, space_verdict(space))
}

/// Erasure coding; nothing when no layer is sealed.
pub fn stripes(counts: &StripeCounts) -> Option<String> {
    let StripeCounts { groups, degraded, unreadable, data_size, raw_size } = *counts;
    let verdict = verdict_of(unreadable, degraded);
    let data = format_size(data_size);
    let raw = format_size(raw_size);
    (groups > 0).then(|| {
        format!(
            "Stripe groups: [{verdict}] {groups} total, {degraded} degraded, {unreadable} unreadable; {data} in {raw}"
        )
    })
}

/// How many metadata servers take part, and for how long the leader has led.
pub fn metadata_servers(stat: &ClusterStat, figures: &Snapshot) -> String {
    let up = stat.mds.iter().filter(|mds| !matches!(mds_word(stat, mds), "silent" | "stopped")).count();
    let leader = stat.leader.and_then(|leader| figures.metadata_server(leader)?.process.as_ref()?.leader_ms);
    let epoch = leader.map(|ms| format!(", epoch uptime {}", format::uptime(ms))).unwrap_or_default();
    format!("MDS nodes: {up} of {}{epoch}", stat.mds.len())
}

/// Chunk servers by state.
pub fn chunk_servers(stat: &ClusterStat) -> String {
    let count = |wanted: &[CsState]| stat.cs.iter().filter(|cs| wanted.contains(&cs.state)).count();
    let active = count(&[CsState::Active]);
    let inactive = count(&[CsState::Inactive]);
    let offline = count(&[CsState::Offline]);
    let others = [("draining", count(&[CsState::Draining])), ("failed", count(&[CsState::Failed]))];
    let others: Vec<_> =
        others.iter().filter(|(_, count)| *count > 0).map(|(word, n)| format!(", {n} {word}")).collect();
    let serving = count(&[CsState::Active, CsState::Draining]);
    let total = stat.cs.len() - count(&[CsState::Dropped]);
    format!(
        "CS nodes: {serving} of {total} ({active} active, {inactive} inactive, {offline} offline{})",
        others.concat()
    )
}

/// Summarizes the I/O of clients.
pub fn io(figures: &Snapshot) -> String {
    if figures.cluster.age_ms.is_none() {
        return "IO: no reports".to_owned();
    }
    let rates = &figures.cluster.window;
    let part = |bytes: f64, ops: f64| format!("{}/s ({} ops/s)", size(bytes), format::count(ops));
    let read = part(rates.read_bytes_per_s, rates.read_iops);
    let write = part(rates.write_bytes_per_s, rates.write_iops);
    format!("IO: read {read}, write {write}")
}

pub fn repair_and_sync(figures: &Snapshot) -> [String; 2] {
    let Rates { repair_read_bytes_per_s: read, repair_write_bytes_per_s: write, flush_iops, .. } = figures.all_disks();
    let users = format::count(figures.cluster.window.flush_iops);
    let disks = format::count(flush_iops);
    [
        format!("Repl IO: read {}/s, write {}/s", size(read), size(write)),
        format!("Sync: {users} flushes/s by users, {disks} flushes/s on disks"),
    ]
}

/// What the present clients have done since they started.
pub fn io_totals(figures: &Snapshot) -> String {
    let clients = || figures.clients.iter().filter_map(|client| client.totals.as_ref());
    let sum = |counter: Counter| clients().map(|totals| totals.counters[counter] as f64).sum::<f64>();
    let part = |bytes, ops| format!("{} ({} ops)", size(sum(bytes)), format::count(sum(ops)).replace(".0", ""));
    let read = part(Counter::ReadBytes, Counter::Reads);
    let write = part(Counter::WriteBytes, Counter::Writes);
    format!("IO total: read {read}, write {write}")
}

fn tiers(stat: &ClusterStat) -> String {
    let tier = |tier: u8| {
        let servers = || stat.cs.iter().filter(move |cs| cs.tier == tier && cs.state != CsState::Dropped);
        let (used, capacity) = servers().fold((0.0, 0.0), |(used, capacity), cs| {
            (used + cs.stats.used as f64, capacity + cs.stats.capacity as f64)
        });
        servers().next().map(|_| format!("{tier}: {} of {} used", format::bytes(used), format::bytes(capacity)))
    };
    format!("Tiers: {}", (0..=3).filter_map(tier).collect::<Vec<_>>().join(", "))
}

/// `ERR` when some things are unusable, `WARN` when some are degraded, and otherwise `OK`.
fn verdict_of(unusable: u64, degraded: u64) -> &'static str {
    match (unusable, degraded) {
        (0, 0) => "OK",
        (0, _) => "WARN",
        _ => "ERR",
    }
}

fn chunks_verdict(stat: &ClusterStat) -> &'static str {
    let c = &stat.chunks;
    verdict_of(c.offline + c.blocked, c.urgent + c.degraded + c.standby)
}

fn chunks(stat: &ClusterStat) -> String {
    let c = &stat.chunks;
    let states = [
        ("offline", c.offline),
        ("blocked", c.blocked),
        ("urgent", c.urgent),
        ("degraded", c.degraded),
        ("standby", c.standby),
        ("replicating", c.replicating),
        ("overcommitted", c.overcommitted),
        ("healthy", c.healthy),
    ];
    let verdict = chunks_verdict(stat);
    let states: Vec<_> =
        states.iter().filter(|(_, count)| *count > 0).map(|(name, n)| format!(", {n} {name}")).collect();
    format!("Chunks: [{verdict}] {} total{}", c.total, states.concat())
}

/// The first drive with a SMART warning, and how many more there are.
pub fn smart_warning(drives: &[cairn_hardware::health::Drive]) -> Option<String> {
    let mut failing = drives.iter().filter(|drive| drive.has_warning());
    let first = failing.next()?;
    let more = Some(failing.count()).filter(|count| *count > 0).map(|count| format!(" and {count} more"));
    Some(format!("SMART warning: {} on {}{}", first.name, first.host, more.unwrap_or_default()))
}

/// The lines of the screen below its title.
pub(crate) fn lines(status: &Status, verbose: bool) -> Vec<String> {
    let Status { stat, figures, allocatable, .. } = status;
    let mut lines: Vec<String> = stat.brake.iter().map(|why| format!("[ERR] Repair is suspended: {why}")).collect();
    lines.extend(smart_warning(&status.drives).map(|line| format!("[WARN] {line} (s)")));
    let used = figures.cluster.used_bytes.unwrap_or(0);
    let capacity = figures.cluster.capacity_bytes.unwrap_or(0);
    let raw = format!("free {} of {}", format_size(capacity.saturating_sub(used)), format_size(capacity));
    let replication = allocatable.map(|Allocatable { redundancy, .. }| {
        format!("   Replication: {} norm, {} limit", redundancy.replicas(), redundancy.minimum())
    });
    lines.push(allocatable.map_or(format!("Space: {raw}"), |it| {
        let free = format_size(it.free);
        let capacity = format_size(it.capacity);
        format!("Space: [{}] allocatable {free} of {capacity}, {raw}", space_verdict(&it))
    }));
    lines.push(metadata_servers(stat, figures) + &replication.unwrap_or_default());
    lines.extend([chunk_servers(stat), io(figures)]);
    lines.extend(status.quota.map(|quota| cairn_admin::license::License::new(stat, Some(quota)).summary()));
    lines.extend((verbose || chunks_verdict(stat) != "OK").then(|| chunks(stat)));
    let counts = allocatable.map(|it| it.stripes).filter(|it| verbose || it.unreadable + it.degraded > 0);
    lines.extend(counts.as_ref().and_then(stripes));
    if verbose {
        let replicas: u64 = stat.cs.iter().filter(|cs| cs.state != CsState::Dropped).map(|cs| cs.stats.chunks).sum();
        let inodes = stat.inodes;
        let total = stat.chunks.total;
        lines.push(format!("FS: {inodes} files and directories, {total} chunks, {replicas} chunk replicas"));
        lines.extend([tiers(stat), io_totals(figures)]);
        lines.extend(repair_and_sync(figures));
    }
    lines
}
