//! The metrics of alerts, buckets, quotas, trash, lost data, policies, backups, peers, replication, NFS, duties,
//! the network and the clocks, and the catalogue of all metrics.

use crate::App;
use crate::billing_metrics::BillingMetrics;
use crate::project_metrics::ProjectMetrics;
use crate::{health_metrics, qos_metrics};
use cairn_admin::attachments::Attachment;
use cairn_admin::clocks::ClockReport;
use cairn_admin::damage::{self, Damaged};
use cairn_admin::directory_snapshots::Root;
use cairn_admin::network::paths::HostInterface;
use cairn_admin::network::{NetworkReport, ProbeResult};
use cairn_admin::quotas::Quota;
use cairn_admin::recovered::{self, Stopped};
use cairn_alerts::{ActiveAlert, Severity};
use cairn_backup::configuration;
use cairn_backup::coverage::{self, Coverage, CoverageKind, CoverageState};
use cairn_bridge::mirror::Mirror;
use cairn_bridge::replication::{self, Replication};
use cairn_objects::admin::BucketInfo;
use cairn_objects::catalog::Catalog;
use cairn_objects::feeds::Backlog;
use cairn_telemetry::prometheus::{Families, Page};
use std::time::Duration;

/// Buckets with series: the largest.
const BUCKETS_MAX: usize = 10_000;
/// Likewise for directories with a quota.
const QUOTAS_MAX: usize = 10_000;

/// All metrics of `/metrics`, without samples.
pub fn metric_catalogue() -> Families {
    let mut out = Page::default().families();
    alerts(&mut out, None);
    buckets(&mut out, None);
    feeds(&mut out, &[]);
    BillingMetrics::default().add_to(&mut out);
    policies(&mut out, &[]);
    peers(&mut out, &[]);
    replications(&mut out, &[]);
    transfers(&mut out, &[], &[]);
    mirrors(&mut out, &[]);
    quotas(&mut out, None);
    directory_snapshots(&mut out, None);
    nfs(&mut out, None);
    backups(&mut out, Vec::new());
    backup_coverage(&mut out, None);
    configuration_backups(&mut out, &[]);
    trash(&mut out, None);
    qos_metrics::add(&mut out, &mut std::iter::empty(), None);
    ProjectMetrics::default().add_to(&mut out);
    lost(&mut out, None);
    duties(&mut out, &[]);
    network(&mut out, None);
    clocks(&mut out, None);
    log_archive(&mut out, None);
    attachments(&mut out, &[]);
    stopped(&mut out, None);
    health_metrics::add(&mut out, None);
    out
}

/// The series for Prometheus. A source that fails or does not answer in time has none.
pub(crate) async fn render(app: &App, deadline: Duration) -> String {
    async fn within<T, E>(deadline: Duration, read: impl Future<Output = Result<T, E>>) -> Option<T> {
        tokio::time::timeout(deadline, read).await.ok()?.ok()
    }
    let catalog = Catalog::new(app.handle.clone());
    let mut out = Families::default();
    let found = tokio::join!(
        within(deadline, app.alerts.operations.list()),
        within(deadline, catalog.list_buckets(None)),
        within(deadline, cairn_policy::list(&app.store)),
        within(deadline, cairn_bridge::peers::last_seen(&app.store)),
        within(deadline, replication::list(&app.store)),
        within(deadline, app.run(async |local| cairn_admin::quotas::list(&local).await)),
        within(deadline, cairn_backup::health::outcomes(&app.store)),
        within(deadline, app.run(async |local| damage::current_losses(&local.client).await)),
        within(deadline, app.run(async |local| cairn_admin::duties::list(&local.cluster).await)),
        within(deadline, cairn_bridge::mirror::list(&app.store)),
        within(deadline, app.run(async |local| cairn_admin::directory_snapshots::roots(&local).await)),
        within(deadline, cairn_nfs::clients::count(&app.handle)),
        within(deadline, app.run(async |local| cairn_admin::network::report(&local.client).await)),
        within(deadline, app.run(async |local| cairn_admin::clocks::report(&local).await)),
        within(deadline, app.run(async |local| coverage::recorded(&local).await)),
        within(deadline, configuration::statuses(&app.store)),
        within(deadline, cairn_admin::attachments::list(&app.store)),
        within(deadline, BillingMetrics::read(&catalog)),
        within(deadline, app.run(async |local| cairn_admin::risks::status(&local.client).await)),
        within(deadline, app.run(async |local| ProjectMetrics::read(local).await)),
        within(deadline, recovered::stopped(&app.store)),
        within(deadline, cairn_objects::feeds::backlogs(&app.store)),
        within(deadline, app.cache.verdict()),
        within(deadline, app.run(async |local| cairn_admin::log_archive::status(&local.client).await)),
    );
    alerts(&mut out, found.0.as_ref().map(|list| &list.alerts[..]));
    buckets(&mut out, found.1);
    feeds(&mut out, &found.21.unwrap_or_default());
    found.17.unwrap_or_default().add_to(&mut out);
    policies(&mut out, &found.2.unwrap_or_default());
    peers(&mut out, &found.3.unwrap_or_default());
    let replicated = found.4.unwrap_or_default();
    let mirrored = found.9.unwrap_or_default();
    replications(&mut out, &replicated);
    transfers(&mut out, &replicated, &mirrored);
    mirrors(&mut out, &mirrored);
    quotas(&mut out, found.5);
    directory_snapshots(&mut out, found.10);
    nfs(&mut out, found.11);
    backups(&mut out, found.6.unwrap_or_default());
    backup_coverage(&mut out, found.14.as_deref());
    configuration_backups(&mut out, &found.15.unwrap_or_default());
    lost(&mut out, found.7.map(|losses| damage::summarize(&losses)));
    duties(&mut out, &found.8.unwrap_or_default());
    network(&mut out, found.12);
    clocks(&mut out, found.13);
    log_archive(&mut out, found.23);
    attachments(&mut out, &found.16.unwrap_or_default());
    stopped(&mut out, found.20.as_deref());
    health_metrics::add(&mut out, found.22.as_ref());
    let volumes = app.cache.volumes();
    let trashed = volumes.iter().map(|it| &it.info).filter(|it| cairn_admin::trash::contains(it));
    trash(&mut out, Some(trashed.map(|it| it.chunks.saturating_mul(it.chunk_size)).collect()));
    qos_metrics::add(&mut out, &mut volumes.iter(), found.18.map(|risks| risks.slow_chunks));
    found.19.unwrap_or_default().add_to(&mut out);
    out.into_text()
}

fn flag(is_set: bool) -> f64 {
    f64::from(u8::from(is_set))
}

fn alerts(out: &mut Families, active: Option<&[ActiveAlert]>) {
    let word = |severity: Severity| severity.label().to_lowercase().replace('-', "_");
    let family = out.gauge("alerts", &["severity"], "Active alerts, silenced or not.");
    for severity in [Severity::Warning, Severity::Unknown, Severity::Critical, Severity::SuperCritical] {
        let count = active.map(|all| all.iter().filter(|it| it.alert.severity == severity).count());
        count.into_iter().for_each(|count| family.set(vec![word(severity)], count as f64));
    }
    let labels = ["alert", "rule", "severity", "subject", "host", "silenced"];
    let family = out.gauge("alert_active", &labels, "1 for each active alert.");
    for ActiveAlert { alert, silenced } in active.unwrap_or_default() {
        let id = alert.id.clone();
        let rule = alert.rule.clone();
        let subject = alert.subject.clone();
        let host = alert.host.clone();
        family.set(vec![id, rule, word(alert.severity), subject, host.unwrap_or_default(), silenced.to_string()], 1.0);
    }
}

fn network(out: &mut Families, report: Option<NetworkReport>) {
    let family = out.gauge("network_paths", &["result"], "Probed pairs of hosts, by their latest result.");
    for result in ProbeResult::ALL {
        if let Some(report) = &report {
            let count = report.paths.iter().filter(|path| path.result == result).count();
            family.set(vec![result.name().to_owned()], count as f64);
        }
    }
    let family = out.gauge("network_faults", &[], "Hosts and pairs of hosts whose probes keep failing.");
    if let Some(report) = &report {
        family.set(Vec::new(), report.faults.len() as f64);
    }
    let second = report.as_ref().and_then(|report| report.second.clone()).unwrap_or_default();
    let labels = |on: &HostInterface| vec![on.host.clone(), on.network.to_owned(), on.address.clone()];
    let help = "Bytes a second that a host sends and receives on one of two networks.";
    let family = out.gauge("network_bytes_per_second", &["host", "network", "address"], help);
    for interface in &second.interfaces {
        family.set(labels(interface), interface.bytes_per_second as f64);
    }
    let help = "1 while a host reaches others only over its other network.";
    let family = out.gauge("network_path_lost", &["host", "network", "address"], help);
    for interface in &second.interfaces {
        family.set(labels(interface), f64::from(second.lost.iter().any(|path| path.address == interface.address)));
    }
    let family = out.gauge("waiting_clients", &[], "Clients with a request that has waited for 30 seconds.");
    if let Some(report) = &report {
        family.set(Vec::new(), report.waiting.len() as f64);
    }
}

fn attachments(out: &mut Families, all: &[Attachment]) {
    let mut counts = std::collections::BTreeMap::<_, u32>::new();
    for attachment in all {
        *counts.entry(vec![attachment.host.clone(), attachment.kind.name().to_owned()]).or_default() += 1;
    }
    let family = out.gauge("attachments", &["host", "kind"], "Volumes and snapshots that are attached to the host.");
    counts.into_iter().for_each(|(labels, count)| family.set(labels, count.into()));
}

fn clocks(out: &mut Families, report: Option<ClockReport>) {
    let family = out.gauge("wrong_clocks", &[], "Hosts whose clock is more than 3 minutes off.");
    if let Some(report) = &report {
        family.set(Vec::new(), report.wrong.len() as f64);
    }
    let family = out.gauge("expiry_held", &[], "1 while nothing expires, because of the clocks or a recovery.");
    if let Some(report) = &report {
        family.set(Vec::new(), flag(report.hold.is_some()));
    }
}

fn log_archive(out: &mut Families, archive: Option<cairn_admin::log_archive::LogArchive>) {
    let help = "For how long a change of the metadata has waited for the log archive.";
    let family = out.gauge("log_archive_lag_seconds", &[], help);
    if let Some(archive) = archive.filter(|archive| archive.replicas > 0) {
        family.set(Vec::new(), archive.lag_seconds);
    }
}

fn buckets(out: &mut Families, all: Option<Vec<BucketInfo>>) {
    let family = out.gauge("s3_buckets", &[], "S3 buckets. The 10,000 largest have series of their own.");
    all.iter().for_each(|all| family.set(Vec::new(), all.len() as f64));
    let mut all = all.unwrap_or_default();
    all.sort_by_key(|bucket| std::cmp::Reverse(bucket.usage.bytes));
    all.truncate(BUCKETS_MAX);
    let mut add = |name: &str, help: &str, value: fn(&BucketInfo) -> Option<u64>| {
        let family = out.gauge(&format!("s3_bucket_{name}"), &["bucket", "owner"], help);
        for (bucket, value) in all.iter().filter_map(|bucket| Some((bucket, value(bucket)?))) {
            family.set(vec![bucket.name.clone(), bucket.owner.clone()], value as f64);
        }
    };
    add("objects", "Versions of objects in the bucket.", |it| Some(it.usage.objects));
    add("used_bytes", "Size of those versions and of unfinished uploads.", |it| Some(it.usage.bytes));
    add("quota_objects", "Most objects, if the bucket has that quota.", |it| it.quota.objects);
    add("quota_bytes", "Most bytes, if the bucket has that quota.", |it| it.quota.bytes);
}

fn feeds(out: &mut Families, all: &[Backlog]) {
    let now_ms = cairn_objects::clock::present_ms();
    let mut add = |name: &str, help: &str, value: &dyn Fn(&Backlog) -> u64| {
        let family = out.gauge(&format!("s3_feed_{name}"), &["bucket", "endpoint"], help);
        for feed in all.iter().take(BUCKETS_MAX) {
            family.set(vec![feed.bucket.clone(), feed.endpoint.clone()], value(feed) as f64);
        }
    };
    add("lag_seconds", "Age of the oldest change that the endpoint has not got.", &|it| it.lag_seconds(now_ms));
    add("pending_changes", "Changes that wait to be sent.", &|it| it.pending);
    add("refused_objects", "Objects that could not be replicated, and are tried again.", &|it| it.refused);
}

fn quotas(out: &mut Families, all: Option<Vec<Quota>>) {
    let family = out.gauge("directory_quotas", &[], "Directories with a quota. The 10,000 largest have series.");
    all.iter().for_each(|all| family.set(Vec::new(), all.len() as f64));
    let mut all = all.unwrap_or_default();
    all.sort_by(|one, other| (other.used_bytes, &one.path).cmp(&(one.used_bytes, &other.path)));
    // Names that are not UTF-8 can look alike, and a repeated series would spoil the page.
    let mut seen = std::collections::BTreeSet::new();
    all.retain(|quota| seen.len() < QUOTAS_MAX && seen.insert(quota.path.clone()));
    let mut add = |name: &str, help: &str, value: fn(&Quota) -> Option<u64>| {
        let family = out.gauge(&format!("directory_{name}"), &["path"], help);
        for (quota, value) in all.iter().filter_map(|quota| Some((quota, value(quota)?))) {
            family.set(vec![quota.path.clone()], value as f64);
        }
    };
    add("used_bytes", "Bytes that the files below the directory have allocated.", |it| Some(it.used_bytes));
    add("used_files", "Files and directories below it.", |it| Some(it.used_files));
    add("quota_bytes", "Most bytes, if the directory has that limit.", |it| it.quota_bytes);
    add("quota_files", "Most files, if the directory has that limit.", |it| it.quota_files);
}

fn directory_snapshots(out: &mut Families, roots: Option<Vec<Root>>) {
    let family = out.gauge("directory_snapshots", &[], "Snapshots of directories.");
    roots.iter().for_each(|all| family.set(Vec::new(), all.iter().fold(0.0, |sum, it| sum + f64::from(it.snapshots))));
}

fn nfs(out: &mut Families, counts: Option<(usize, usize)>) {
    let family = out.gauge("nfs_clients", &[], "NFSv4 clients of all servers.");
    counts.iter().for_each(|(clients, _)| family.set(Vec::new(), *clients as f64));
    let family = out.gauge("nfs_locks", &[], "Byte ranges that they have locked.");
    counts.iter().for_each(|(_, locks)| family.set(Vec::new(), *locks as f64));
}

/// `allocated` has the bytes of each volume in the trash.
fn trash(out: &mut Families, allocated: Option<Vec<u64>>) {
    let family = out.gauge("trash_volumes", &[], "Volumes in the trash.");
    allocated.iter().for_each(|all| family.set(Vec::new(), all.len() as f64));
    let family = out.gauge("trash_allocated_bytes", &[], "Bytes in their allocated chunks, before replication.");
    allocated.iter().for_each(|all| family.set(Vec::new(), all.iter().fold(0.0, |sum, size| sum + *size as f64)));
}

fn lost(out: &mut Families, all: Option<Vec<Damaged>>) {
    let family = out.gauge("damaged_volumes", &[], "Volumes, snapshots, files and packs that have lost data.");
    all.iter().for_each(|all| family.set(Vec::new(), all.len() as f64));
    let family = out.gauge("lost_bytes", &[], "Bytes in their ranges that cannot be read.");
    all.iter().for_each(|all| family.set(Vec::new(), all.iter().map(Damaged::bytes).sum::<u64>() as f64));
}

fn stopped(out: &mut Families, all: Option<&[Stopped]>) {
    let help = "Permissions that a recovery of the metadata has stopped, and that are not resumed or discarded yet.";
    let family = out.gauge("stopped_permissions", &["kind"], help);
    for (kind, count) in all.into_iter().flat_map(recovered::count_by_kind) {
        family.set(vec![kind.to_owned()], count as f64);
    }
}

fn duties(out: &mut Families, all: &[cairn_admin::duties::Duty]) {
    // A host may run a service twice, and a repeated series would spoil the page.
    let mut sums = std::collections::BTreeMap::<_, (bool, u64)>::new();
    for duty in all {
        let sum = sums.entry(vec![duty.host.clone(), duty.service.clone(), duty.name.clone()]).or_default();
        *sum = (sum.0 || duty.is_failing(), sum.1 + duty.failures_total);
    }
    let labels = ["host", "service", "duty"];
    let family = out.gauge("duty_failing", &labels, "1 if the duty is failing or stalled.");
    sums.iter().for_each(|(labels, (is_failing, _))| family.set(labels.clone(), flag(*is_failing)));
    let family = out.counter("duty_failures", &labels, "Failed steps of the duty.");
    sums.iter().for_each(|(labels, (_, failures))| family.set(labels.clone(), *failures as f64));
}

fn policies(out: &mut Families, policies: &[cairn_policy::PolicyInfo]) {
    let runs = || policies.iter().filter_map(|it| Some((vec![it.policy.name.clone()], it.status.as_ref()?)));
    let family = out.gauge("policy_volumes", &["policy"], "Volumes to which the policy applied in its last run.");
    runs().for_each(|(labels, run)| family.set(labels, run.volumes as f64));
    let family = out.gauge("policy_last_run_timestamp_seconds", &["policy"], "When its last run began.");
    runs().for_each(|(labels, run)| family.set(labels, run.run_ns as f64 / 1e9));
    let family = out.gauge("policy_failing", &["policy"], "1 if its last run failed for a volume or a directory.");
    runs().for_each(|(labels, run)| family.set(labels, flag(run.error.is_some())));
    let family = out.gauge("policy_directory_failing", &["policy", "path"], "1 if its last run failed for this path.");
    for it in policies {
        for run in &it.directories {
            family.set(vec![it.policy.name.clone(), run.path.clone()], flag(run.error.is_some()));
        }
    }
}

fn backups(out: &mut Families, mut all: Vec<cairn_backup::health::Outcome>) {
    let labels_of = |it: &cairn_backup::health::Outcome| vec![it.target.clone(), it.volume.clone()];
    let damaged = std::collections::BTreeSet::from_iter(all.iter().filter(|it| it.damaged_ns.is_some()).map(labels_of));
    all.retain(|it| it.kind == cairn_admin::backup_jobs::Kind::Backup);
    // A renamed volume may have left its name to another, and a repeated series would spoil the page.
    all.sort_by_key(|it| it.success_ns);
    let all = std::collections::BTreeMap::from_iter(all.iter().map(|it| (labels_of(it), it)));
    let labels = ["target", "volume"];
    let family = out.gauge("backup_last_success_timestamp_seconds", &labels, "The moment of the last complete backup.");
    for (labels, time) in all.iter().filter_map(|(labels, it)| Some((labels, it.success_ns?))) {
        family.set(labels.clone(), time.as_nanos() as f64 / 1e9);
    }
    let family = out.gauge("backup_failing", &labels, "1 if the last backup failed.");
    all.iter().for_each(|(labels, it)| family.set(labels.clone(), flag(it.failure.is_some())));
    let family =
        out.gauge("backup_left_out_items", &labels, "Files or versions that the newest backup could not read.");
    for (labels, outcome) in &all {
        family.set(labels.clone(), outcome.left_out as f64);
    }
    let family = out.gauge("backup_damaged", &labels, "1 if a backup is damaged, and no later one was verified.");
    all.keys().for_each(|labels| family.set(labels.clone(), flag(damaged.contains(labels))));
}

fn backup_coverage(out: &mut Families, all: Option<&[Coverage]>) {
    let family = out.gauge("backup_coverage", &["kind", "state"], "Things that can have a backup, by their coverage.");
    let kinds = if all.is_some() { &CoverageKind::ALL[..] } else { &[] };
    let all = all.unwrap_or_default();
    for &kind in kinds {
        for state in CoverageState::ALL {
            let count = all.iter().filter(|item| item.kind == kind && item.state == state).count();
            family.set(vec![kind.name().to_owned(), state.name().to_owned()], count as f64);
        }
    }
    let family = out.gauge("unprotected", &["kind"], "Things that lack the whole backup or recovery point they need.");
    for &kind in kinds {
        let count = all.iter().filter(|item| item.kind == kind && item.unprotected).count();
        family.set(vec![kind.name().to_owned()], count as f64);
    }
    let help = "The moment of the newest whole `backup`, or shared `recovery_point`.";
    let family = out.gauge("restorable_timestamp_seconds", &["kind", "name", "copy"], help);
    for item in all {
        for (copy, time) in [("backup", item.last_backup_ns), ("recovery_point", item.recovery_point_ns)] {
            if let Some(time) = time {
                family.set(vec![item.kind.name().to_owned(), item.name.clone(), copy.to_owned()], time as f64 / 1e9);
            }
        }
    }
}

fn configuration_backups(out: &mut Families, statuses: &[(String, configuration::Status)]) {
    let help = "When the target was last found to have the present configuration.";
    let family = out.gauge("backup_configuration_timestamp_seconds", &["target"], help);
    for (target, status) in statuses {
        if let Some(confirmed_at) = status.confirmed_ns {
            family.set(vec![target.clone()], confirmed_at.as_nanos() as f64 / 1e9);
        }
    }
}

fn peers(out: &mut Families, peers: &[cairn_bridge::peers::PeerInfo]) {
    let family = out.gauge("peer_up", &["peer"], "1 if the bridge reached the peer when it last tried.");
    peers.iter().for_each(|peer| family.set(vec![peer.name.clone()], flag(peer.state == "connected")));
}

fn replications(out: &mut Families, replications: &[Replication]) {
    let names = ["volume", "peer", "role"];
    let each = || replications.iter().map(|it| (vec![it.volume.clone(), it.peer.clone(), it.role.to_owned()], it));
    let family = out.gauge("replication_age_seconds", &names, "Age of the newest recovery point.");
    each().filter_map(|(labels, it)| Some((labels, it.age_seconds?))).for_each(|(it, age)| family.set(it, age as f64));
    let family = out.gauge("replication_late", &names, "1 if that is too old, or both sides are writable.");
    each().for_each(|(labels, it)| family.set(labels, flag(matches!(it.state, "late" | "diverged"))));
    let family = out.counter("replication_sent_bytes", &names, "Bytes sent to the peer.");
    each().filter(|(_, it)| it.role == "primary").for_each(|(labels, it)| family.set(labels, it.total_bytes as f64));
}

fn transfers(out: &mut Families, replications: &[Replication], mirrors: &[Mirror]) {
    let replicated = replications.iter().map(|it| (&it.volume, &it.peer, it.role, it.transfer));
    let all = replicated.chain(mirrors.iter().map(|it| (&it.volume, &it.peer, it.role, it.transfer)));
    let sent = Vec::from_iter(all.filter(|it| it.2 == "primary"));
    let each =
        || sent.iter().map(|(volume, peer, _, it)| (vec![(*volume).clone(), (*peer).clone()], it.unwrap_or_default()));
    let names = ["volume", "peer"];
    let family =
        out.gauge("transfer_remaining_bytes", &names, "Bytes that a running transfer has still to send or compare.");
    each().for_each(|(labels, it)| family.set(labels, it.remaining_bytes as f64));
    let family = out.gauge("transfer_rate_bytes", &names, "Bytes per second that it has sent lately.");
    each().for_each(|(labels, it)| family.set(labels, it.bytes_per_second as f64));
}

fn mirrors(out: &mut Families, mirrors: &[Mirror]) {
    let names = ["volume", "peer", "role"];
    let each = || mirrors.iter().map(|it| (vec![it.volume.clone(), it.peer.clone(), it.role.to_owned()], it));
    let family = out.gauge("mirror_in_sync", &names, "1 if the secondary has every acknowledged write.");
    each().for_each(|(labels, it)| family.set(labels, flag(it.is_in_sync)));
    let verified = || {
        each().filter_map(|(labels, it)| Some((labels, it.last_verification.as_ref().filter(|it| it.error.is_none())?)))
    };
    let family = out.gauge("mirror_verified_timestamp_seconds", &names, "When its last verification ended.");
    verified().for_each(|(labels, it)| family.set(labels, it.finished_ns as f64 / 1e9));
    let family = out.gauge("mirror_repaired_bytes", &names, "Bytes that its last verification repaired.");
    verified().for_each(|(labels, it)| family.set(labels, it.repaired_bytes as f64));
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_published_catalogue_is_that_of_the_code() {
        let page = &std::fs::read_to_string("../../../docs/guide/metrics.md").unwrap();
        let table = super::metric_catalogue().catalogue();
        assert!(page.ends_with(&table), "replace the table in docs/guide/metrics.md: `cairn metrics catalogue`");
    }
}
