//! The catalogue of alert rules. Each rule is a pure function of a [`View`].

mod arrivals;
mod backlog;
mod backups;
pub(crate) mod data;
mod drives;
mod duties;
mod feeds;
mod gateways;
mod ha;
mod masked;
mod mirrors;
pub(crate) mod network;
mod performance;
mod planned;
mod protection;
mod risks;
mod servers;
mod services;
mod settings;
mod upkeep;

use crate::Severity::{Critical, SuperCritical, Unknown, Warning};
use crate::{Alert, Finding, Severity, Subject, View};
use cairn_ha::model::Stage;
use cairn_wire::mds::CsInfo;
use serde::Serialize;
use utoipa::ToSchema;

pub use gateways::Unserved;
pub(crate) use ha::agent_unit;
pub(crate) use masked::is_masked;
pub(crate) use planned::{is_planned, stopped};
pub use protection::Protection;
pub(crate) use settings::UNSAFE_SETTING;
pub(crate) use upkeep::{failed_job, is_same_work};

/// The rule that no [`View`] can show, because there is none without the metadata servers.
pub(crate) const OUTAGE: &str = "metadata-unavailable";

const MINUTE: u64 = 60;

pub struct Rule {
    /// Its name, which never changes.
    pub name: &'static str,
    /// The severities that its alerts can have.
    pub severities: &'static [Severity],
    /// How long a condition must last before it becomes an alert, unless an operator has set another time.
    pub hold_seconds: u64,
    pub description: &'static str,
    check: Check,
}

enum Check {
    State(fn(&View) -> Vec<Condition>),
    Figures(fn(&View, &crate::Figures) -> Vec<Condition>),
    Outage,
}

/// A rule as the catalogue lists it.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct RuleInfo {
    /// Its name.
    pub name: String,
    /// The severities that its alerts can have.
    pub severities: Vec<Severity>,
    /// How long a condition must last before it becomes an alert.
    pub hold_seconds: u64,
    /// The hold time unless an operator sets another.
    pub default_hold_seconds: u64,
    /// When it applies.
    pub description: String,
}

/// Something that a rule finds wrong.
#[derive(Clone, Debug)]
pub struct Condition {
    /// Name of the rule.
    pub rule: &'static str,
    /// What it is about.
    pub subject: Subject,
    /// Host name of a chunk server.
    pub host: Option<String>,
    /// What is wrong, in one line.
    pub summary: String,
    /// Severity, cause, effect and remedies.
    pub finding: Finding,
}

impl Condition {
    fn new(subject: Subject, summary: impl Into<String>, finding: Finding) -> Self {
        Self { rule: "", subject, host: None, summary: summary.into(), finding }
    }

    fn of_cluster(summary: impl Into<String>, finding: Finding) -> Vec<Self> {
        vec![Self::new(Subject::Cluster, summary, finding)]
    }

    fn of_server(cs: &CsInfo, predicate: &str, finding: Finding) -> Self {
        let summary = format!("{} on {} {predicate}", cs.cs, cs.location.host_name);
        Self { host: Some(cs.location.host_name.clone()), ..Self::new(Subject::ChunkServer(cs.cs), summary, finding) }
    }

    /// The id of its alert.
    pub fn id(&self) -> String {
        self.subject.alert_id(self.rule)
    }

    pub(crate) fn into_alert(self, since: u64, changed: u64) -> Alert {
        Alert {
            id: self.id(),
            rule: self.rule.to_owned(),
            severity: self.finding.severity,
            subject: self.subject.to_string(),
            host: self.host,
            summary: self.summary,
            since,
            changed,
            explanation: self.finding,
        }
    }
}

impl Rule {
    /// The rule with this name.
    pub fn named(name: &str) -> Option<&'static Self> {
        RULES.iter().find(|rule| rule.name == name)
    }

    /// Its entry in the catalogue, with the hold time that an operator has set, if any.
    pub fn info(&self, hold_seconds: Option<u64>) -> RuleInfo {
        RuleInfo {
            name: self.name.to_owned(),
            severities: self.severities.to_vec(),
            hold_seconds: hold_seconds.unwrap_or(self.hold_seconds),
            default_hold_seconds: self.hold_seconds,
            description: self.description.to_owned(),
        }
    }

    pub(crate) fn needs_figures(&self) -> bool {
        matches!(self.check, Check::Figures(_))
    }
}

/// The conditions that hold in `view`, the most severe first.
pub fn evaluate(view: &View) -> Vec<Condition> {
    let mut all = Vec::new();
    for rule in RULES {
        let found = match (&rule.check, &view.figures) {
            (Check::State(check), _) => check(view),
            (Check::Figures(check), Some(figures)) => check(view, figures),
            (Check::Figures(_), None) | (Check::Outage, _) => Vec::new(),
        };
        let complete = |it: Condition| {
            let finding = planned::excuse(view.ha.stage, rule.name, it.finding).for_cluster(&view.stat.name);
            Condition { rule: rule.name, finding, ..it }
        };
        all.extend(found.into_iter().map(complete));
    }
    all.retain(|condition| !network::is_symptom(view, condition));
    all.sort_by_key(|condition| std::cmp::Reverse(condition.finding.severity));
    all
}

/// The alert for metadata servers that have not answered `observer`, a host name, since a time.
pub fn outage_alert(cluster: &str, observer: &str, reason: &str, since: u64) -> Alert {
    outage_alert_in(None, cluster, observer, reason, since)
}

/// The same for an observer that knows in which stage of `cluster stop` the cluster last was.
pub(crate) fn outage_alert_in(stage: Option<Stage>, cluster: &str, observer: &str, reason: &str, since: u64) -> Alert {
    let finding = Finding::new(
        SuperCritical,
        format!("A majority of the metadata servers is down, or {observer} cannot reach them ({reason})."),
        "Without a quorum, I/O to allocated chunks of open volumes continues. Opening, creating, resizing, repair and \
         all other alerts wait. Everything resumes when a quorum returns.",
    )
    .run("cairn stat", "Show which metadata servers respond. Try it on another host too, to rule out the network")
    .run("systemctl status --all 'cairn-mdsd@*'", "On each metadata server host, see whether the server runs")
    .run("journalctl -u 'cairn-mdsd@*' -n 50", "On those hosts, read why it stopped")
    .run("systemctl start cairn-mdsd.target", "On those hosts, start it")
    .run("cairn metadata recover --help", "Only if a majority of their directories is permanently lost");
    let summary = format!("The metadata servers do not answer {observer}");
    let condition =
        Condition::new(Subject::Cluster, summary, planned::excuse(stage, OUTAGE, finding).for_cluster(cluster));
    Condition { rule: OUTAGE, ..condition }.into_alert(since, since)
}

const fn rule(
    name: &'static str,
    severities: &'static [Severity],
    hold_seconds: u64,
    check: Check,
    description: &'static str,
) -> Rule {
    Rule { name, severities, hold_seconds, description, check }
}

#[rustfmt::skip]
pub static RULES: &[Rule] = &[
    rule(OUTAGE, &[Warning, SuperCritical], 20, Check::Outage,
        "The metadata servers have no quorum or cannot be reached."),
    rule("data-lost", &[Critical], 0, Check::State(data::lost),
        "Volumes, files or objects have ranges that no reachable replica can read."),
    rule("chunks-offline", &[Warning, SuperCritical], 10, Check::State(data::offline),
        "Some chunks have no reachable current replica, so their reads and writes wait."),
    rule("writes-blocked", &[Warning, SuperCritical], 10, Check::State(data::blocked),
        "Some chunks have fewer replicas than the minimum, so their writes wait."),
    rule("io-latency", &[SuperCritical], MINUTE, Check::Figures(performance::io_latency),
        "Reads or writes take more than 1 second on average across the cluster."),
    rule("io-waiting", &[Critical], 0, Check::State(network::waiting),
        "A read, write or flush of a client has waited for 30 seconds."),
    rule("network-fault", &[Warning, Critical], 5, Check::State(network::faults),
        "The probes between two hosts keep failing. Critical if one host fails with several others."),
    rule("network-path-lost", &[Warning], 15, Check::State(network::lost_paths),
        "A host with two networks reaches others over only one."),
    rule("allocation-failing", &[Critical], 5, Check::State(data::allocation),
        "A new chunk could not be placed within the last 75 seconds."),
    rule("repair-suspended", &[Warning, Critical], 10, Check::State(data::suspended),
        "Automatic repair is suspended because too many servers are offline."),
    rule("ha-resource-down", &[Critical], 10, Check::State(ha::groups),
        "An HA resource has failed too often, fits on no node, or cannot be stopped or monitored."),
    rule("ha-resource-stray", &[Warning, Critical], 10, Check::State(ha::strays),
        "An HA resource runs on a node that is not to run it, or its unit is enabled. Critical if it runs."),
    rule("ha-link-down", &[Warning, Critical], 10, Check::State(ha::links),
        "An interface for floating addresses has no link. Critical if an address cannot leave it."),
    rule("s3-gateway-missing", &[Warning, Critical], 30, Check::State(gateways::s3),
        "The S3 store has buckets, and no gateway is running."),
    rule("iscsi-gateway-missing", &[Warning, Critical], 30, Check::State(gateways::iscsi),
        "A started iSCSI target has no running gateway on its addresses."),
    rule("nvme-gateway-missing", &[Warning, Critical], 30, Check::State(gateways::nvme),
        "An NVMe subsystem is started, and no gateway is running."),
    rule("gateway-down", &[Warning], 30, Check::State(services::down),
        "An NFS server, or one of several iSCSI, NVMe/TCP or S3 gateways, is not running."),
    rule("certificate-expiring", &[Warning, Critical], 5, Check::State(services::certificates),
        "The certificate of a management, S3 or NBD server expires within 28 days. Critical within 7 days."),
    rule("ha-node-down", &[Warning], 30, Check::State(ha::nodes),
        "An HA node that is not drained has no running agent."),
    rule("chunk-server-down", &[Warning, Critical], 30, Check::State(servers::down),
        "A chunk server is unreachable. Critical once it is offline or its disk has failed."),
    rule("metadata-server-down", &[Warning, Critical], 30, Check::State(servers::mds_down),
        "A metadata server is stopped or unreachable. Critical if one more failure would end the quorum."),
    rule("metadata-disk-full", &[Warning, Critical], 10, Check::State(servers::mds_full),
        "A metadata server is low on disk space. Critical if no majority has free space."),
    rule("metadata-writes-lost", &[Warning, Critical], 0, Check::State(risks::lost_writes),
        "A metadata server has lost acknowledged writes within the last 7 days. Critical for a majority."),
    rule("log-archive-behind", &[Warning], 30, Check::State(risks::log_archive),
        "The log archive lacks changes of the metadata that are over 10 seconds old."),
    rule("disk-errors", &[Warning, Critical], 5, Check::State(servers::disk_errors),
        "A chunk server has a disk flag. Critical for any flag but a checksum error."),
    rule("drive-failing", &[Warning], 5, Check::State(drives::failing),
        "A drive reports bad sectors, media errors or its own failure through SMART."),
    rule("drive-worn", &[Warning, Critical], 5, Check::State(drives::worn),
        "An SSD has used 80% of its rated endurance. Critical at 95%."),
    rule("cluster-full", &[Warning, Critical], MINUTE, Check::State(data::cluster_full),
        "The cluster is 80% full. Critical at 95%."),
    rule("chunk-server-full", &[Warning, Critical], MINUTE, Check::State(data::server_full),
        "A chunk server is 80% full. Critical at 95%."),
    rule("repair-space-low", &[Warning], MINUTE, Check::State(data::repair_space),
        "The free space would not suffice to repair the loss of the largest failure domain."),
    rule("quota-reached", &[Warning, Critical], MINUTE, Check::State(data::quota),
        "90% of the capacity quota is used. Critical at 100%."),
    rule("project-quota", &[Warning], MINUTE, Check::State(data::project_quota),
        "A project uses 90% of its quota."),
    rule("space-forecast", &[Warning], 60 * MINUTE, Check::Figures(performance::forecast),
        "At its current growth, the cluster will be full within 14 days."),
    rule("repair-stuck", &[Warning], MINUTE, Check::State(data::stuck),
        "Chunks lack replicas, and there is no place to rebuild them."),
    rule("chunks-degraded", &[Warning], 30 * MINUTE, Check::State(data::degraded),
        "Some chunks have fewer replicas than configured."),
    rule("replicas-damaged", &[Warning], 5 * MINUTE, Check::State(data::damaged),
        "Replicas with corrupt blocks have not been replaced."),
    rule("replicas-colocated", &[Warning], 5 * MINUTE, Check::State(risks::colocated),
        "Some chunks have several replicas in one failure domain, as after a disk has moved to another host."),
    rule("fast-replicas-missing", &[Warning], 5 * MINUTE, Check::State(risks::slow_chunks),
        "Some chunks of hybrid volumes lack a fast replica, and no server can take one."),
    rule("placement-unmet", &[Warning], 5 * MINUTE, Check::State(data::placement),
        "The root directory or a volume needs more failure domains than the cluster has."),
    rule("no-chunk-servers", &[Warning], 5 * MINUTE, Check::State(servers::none),
        "The cluster has no chunk server."),
    rule("chunk-server-flapping", &[Warning], 5, Check::State(servers::flapping),
        "A chunk server keeps disconnecting and returning."),
    rule("chunk-server-slow", &[Warning], 5, Check::State(servers::slow),
        "A chunk server has held up writes or reads, and is on probation."),
    rule("metadata-server-lagging", &[Warning], 2 * MINUTE, Check::State(servers::mds_lagging),
        "A metadata server responds, but is stale or resynchronizing."),
    rule("disk-slow", &[Warning], 5 * MINUTE, Check::Figures(performance::slow_disks),
        "Reads or writes of a chunk server take more than 200 milliseconds on average."),
    rule("rebuild-slow", &[Warning], 30 * MINUTE, Check::Figures(performance::slow_rebuilds),
        "Rebuilding from a chunk server would take more than two days."),
    rule("replication-late", &[Warning], 5, Check::State(protection::late),
        "The newest recovery point of a volume is older than twice its interval and 10 seconds."),
    rule("s3-feed-late", &[Warning], 30, Check::State(feeds::late),
        "The replication or the events of a bucket are 15 minutes behind, or objects were refused."),
    rule("replication-diverged", &[Warning], 5, Check::State(protection::diverged),
        "A volume is writable in two clusters after a forced failover."),
    rule("machine-split", &[Warning], 15, Check::State(protection::split),
        "Some disks of a virtual machine are writable in this cluster, and others in a peer."),
    rule("mirror-degraded", &[Warning], 15, Check::State(mirrors::degraded),
        "The two sides of a synchronously replicated volume are not connected."),
    rule("failover-unavailable", &[Warning], 15, Check::State(mirrors::witness),
        "A synchronously replicated volume has no witness, so it does not fail over by itself."),
    rule("peer-unreachable", &[Warning], MINUTE, Check::State(protection::peers),
        "The bridge cannot reach a peer."),
    rule("policy-failing", &[Warning], 5 * MINUTE, Check::State(protection::policies),
        "The last run of a snapshot policy failed for a volume or a directory."),
    rule("backup-overdue", &[Warning], 5, Check::State(backups::overdue),
        "A scheduled backup is one period late, or another has waited for its target for an hour."),
    rule("backup-failed", &[Warning], 5, Check::State(backups::failed),
        "The last backup of a volume, directory or bucket failed, or its verification, or the deletion of old ones."),
    rule("protection-missing", &[Warning], 15, Check::State(protection::missing),
        "A policy's source has no whole backup, or the volumes of a replicated machine share no recovery point."),
    rule("drain-stalled", &[Warning], 5 * MINUTE, Check::State(upkeep::drain),
        "A chunk server is being removed, but no replica is being copied."),
    rule("agent-missing", &[Warning], MINUTE, Check::State(upkeep::agent),
        "Jobs are waiting, and no agent is running."),
    rule("duty-failing", &[Warning], 5, Check::State(duties::failing),
        "Background work of an agent, a gateway or another service has failed or stalled for 5 minutes."),
    rule("job-waiting", &[Warning], 5 * MINUTE, Check::State(upkeep::waiting),
        "A job cannot go on, as for lack of space."),
    rule("job-backlog", &[Warning], 120 * MINUTE, Check::State(backlog::queue),
        "20 or more jobs have waited for 10 minutes, without a break."),
    rule("chain-long", &[Warning, Critical], 5, Check::State(backlog::chains),
        "A volume or file has 800 of its 1,000 layers. Critical from 950."),
    rule("arrival-waiting", &[Critical], 20, Check::State(arrivals::waiting),
        "A volume does not arrive from its source, or that was given up."),
    rule("job-failed", &[Warning], 5, Check::State(upkeep::jobs),
        "A job of the last 7 days has failed and was not retried."),
    rule("clock-wrong", &[Warning, Critical], 20, Check::State(network::wrong_clocks),
        "The clock of a host is more than 3 minutes off. Critical if no majority of the metadata servers agrees."),
    rule("clock-stepped", &[Warning], 5, Check::State(network::stepped_clocks),
        "All clocks have stepped by more than a day, so nothing expires until the time is confirmed."),
    rule("recovery-hold", &[Warning], 60 * MINUTE, Check::State(upkeep::recovery_hold),
        "The hold that a metadata recovery sets is still in place."),
    rule("upgrade-unfinished", &[Warning], 24 * 60 * MINUTE, Check::State(upkeep::upgrade),
        "The metadata leader runs a newer release, and the upgrade is not finalized."),
    rule(UNSAFE_SETTING, &[Warning], 60 * MINUTE, Check::State(settings::unsafe_settings),
        "A setting is unsafe, or the metadata has not been backed up for a day."),
    rule("channel-failing", &[Warning], 5 * MINUTE, Check::State(upkeep::channels),
        "Messages to a channel, or to one of its recipients, cannot be delivered."),
    rule("health-unknown", &[Unknown], 30, Check::State(servers::health_unknown),
        "The metadata leader has not heard from every chunk server since its election, or many have fallen silent."),
    rule("metrics-missing", &[Unknown], 2 * MINUTE, Check::Figures(performance::missing),
        "A chunk server is in service, but reports no metrics while others do."),
];

#[cfg(test)]
mod tests;
