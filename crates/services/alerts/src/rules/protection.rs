//! Rules about snapshot policies, peers and replication. Each raises one alert, however many volumes are affected.

use super::Condition;
use crate::Severity::Warning;
use crate::finding::count;
use crate::{Finding, View};
use cairn_bridge::replication::{Replication, SplitMachine, split_machines};
use cairn_service::{Changes, Store};
use cairn_types::Timestamp;
use cairn_types::text::shell_quote;
use std::collections::BTreeSet;

const NAMED_MAX: usize = 3;

/// What the rules see of policies, peers and replication.
#[derive(Clone, Debug, Default)]
pub struct Protection {
    /// The replications to and from this cluster.
    pub replications: Vec<Replication>,
    /// The synchronously replicated volumes.
    pub mirrors: Vec<cairn_bridge::mirror::Mirror>,
    /// The machines whose disks are writable in different clusters.
    pub split_machines: Vec<SplitMachine>,
    /// The name of each peer that the bridge cannot reach, and why.
    pub unreachable_peers: Vec<(String, String)>,
    /// The name of each policy whose last run failed, and why.
    pub failing_policies: Vec<(String, String)>,
    /// The deadlines and the failures of backups.
    pub backups: cairn_backup::health::Health,
    /// Describes each thing that lacks a whole backup or a shared recovery point.
    pub unprotected: Vec<String>,
    /// The replications and webhooks of buckets.
    pub feeds: Vec<cairn_objects::feeds::Backlog>,
}

impl Protection {
    pub(crate) fn is_touched(changes: &Changes) -> bool {
        [cairn_bridge::PREFIX, cairn_policy::PREFIX, cairn_backup::PREFIX].iter().any(|prefix| changes.touches(prefix))
    }

    pub(crate) async fn read(store: &Store) -> Result<Self, cairn_service::Error> {
        let replications = cairn_bridge::replication::list(store);
        let peers = cairn_bridge::peers::last_seen(store);
        let mirrors = cairn_bridge::mirror::list(store);
        let convert = |error| match error {
            cairn_admin::Error::Service(error) => error,
            other => cairn_export::Error::Failed(other.to_string()).into(),
        };
        let (replications, mirrors, peers, policies) =
            tokio::try_join!(replications, mirrors, peers, cairn_policy::list(store)).map_err(convert)?;
        Ok(Self {
            split_machines: split_machines(store, &replications, &mirrors).await.map_err(convert)?,
            backups: cairn_backup::health::read(store).await.map_err(convert)?,
            unprotected: Vec::new(),
            feeds: Vec::new(),
            replications,
            mirrors,
            unreachable_peers: peers.into_iter().filter_map(|peer| Some((peer.name, peer.error?))).collect(),
            failing_policies: policies.into_iter().filter_map(|it| Some((it.policy.name, it.status?.error?))).collect(),
        })
    }
}

pub(super) fn some_of(all: Vec<String>) -> String {
    let more = all.len().saturating_sub(NAMED_MAX);
    let named = all[..all.len() - more].join("; ");
    if more == 0 { named } else { format!("{named}; and {more} more") }
}

pub(super) fn raise(
    subjects: Vec<String>,
    noun: &str,
    predicate: &str,
    finding: impl FnOnce(String) -> Finding,
) -> Vec<Condition> {
    if subjects.is_empty() {
        return Vec::new();
    }
    let summary = format!("{predicate} {}", count(subjects.len() as u64, noun));
    Condition::of_cluster(summary, finding(some_of(subjects)))
}

pub(super) fn late(view: &View) -> Vec<Condition> {
    let now = view.timeline.now_ns;
    let is_late = |it: &&Replication| {
        it.state != "diverged" && it.late_ns.map(Timestamp::from_nanos).is_some_and(|late| now >= late)
    };
    let describe = |it: &Replication| {
        let point = it.point_ns.map_or("none yet".to_owned(), |time| crate::utc(Timestamp::from_nanos(time).as_secs()));
        let why = it.error.as_ref().map(|error| format!(" ({error})")).unwrap_or_default();
        format!("{} with {}: {point}{why}", it.volume, it.peer)
    };
    let late = view.protection.replications.iter().filter(is_late).map(describe).collect();
    raise(late, "volume", "Replication is late for", |list| {
        let effect = "A forced failover would lose everything that was written since. Replication resumes by itself.";
        Finding::new(Warning, format!("The newest recovery point is too old. {list}."), effect)
            .run("cairn replication list", "Show the age and the last error of each")
            .run("cairn peer list", "Check the link to the other cluster")
            .run("systemctl status --all 'cairn-bridge@*'", "In both clusters, see whether the bridge runs")
    })
}

pub(super) fn missing(view: &View) -> Vec<Condition> {
    raise(view.protection.unprotected.clone(), "item", "Protection is missing for", |list| {
        let effect = "After a loss, these could not be restored as their policies and replications promise.";
        Finding::new(Warning, format!("{list}."), effect)
            .run("cairn backup coverage", "Show the newest snapshot, backup and recovery point of each")
            .run("cairn backup list", "Try the target from this host")
            .run("cairn replication list", "Show which volumes of a machine are replicated")
    })
}

pub(super) fn diverged(view: &View) -> Vec<Condition> {
    let diverged = view.protection.replications.iter().filter(|it| it.state == "diverged");
    raise(
        diverged.map(|it| format!("{} with {}", it.volume, it.peer)).collect(),
        "volume",
        "Both clusters can write",
        |list| {
            let effect =
                "Neither side protects the other. The original is locked, and the requests of its clients wait.";
            Finding::new(
                Warning,
                format!("A failover was forced, and the original is still a primary: {list}."),
                effect,
            )
            .run(
                "cairn replication failback VOLUME --prepare",
                "In the cluster that had it before, stop its clients and make it a replica. A snapshot keeps its data",
            )
        },
    )
}

pub(super) fn split(view: &View) -> Vec<Condition> {
    let machines = &view.protection.split_machines;
    let describe = |it: &SplitMachine| {
        let here = it.here.iter().map(|volume| format!("{volume} here"));
        let elsewhere = it.elsewhere.iter().map(|(volume, peer)| format!("{volume} in {peer}"));
        format!("{} has {}", it.name, Vec::from_iter(here.chain(elsewhere)).join(", "))
    };
    let words = |names: &BTreeSet<String>| Vec::from_iter(names.iter().map(shell_quote)).join(" ");
    raise(machines.iter().map(describe).collect(), "machine", "The disks are in different clusters for", |list| {
        let effect = "No cluster can write to all disks of the machine, so its HA group runs in none.";
        let mut finding = Finding::new(Warning, format!("{list}."), effect);
        for it in machines.iter().take(NAMED_MAX) {
            let purpose = format!("Stop their clients, and return these disks to the rest of {}", it.name);
            for disks in [&it.failed_over, &it.switched_over] {
                if !disks.is_empty() {
                    let command = format!("cairn replication failback --alone {}", words(disks));
                    finding = finding.run(command.as_str(), purpose.as_str());
                }
            }
        }
        finding
    })
}

pub(super) fn peers(view: &View) -> Vec<Condition> {
    let all = view.protection.unreachable_peers.iter().map(|(name, why)| format!("{name}: {why}")).collect();
    raise(all, "peer", "The bridge cannot reach", |list| {
        Finding::new(Warning, format!("{list}."), "Replication and moves wait, and attached exports fail.")
            .run("cairn peer list", "Try the link from this host")
            .run("systemctl status --all 'cairn-bridge@*'", "In the other cluster, see whether the bridge runs")
    })
}

pub(super) fn policies(view: &View) -> Vec<Condition> {
    let all = view.protection.failing_policies.iter().map(|(name, why)| format!("{name}: {why}")).collect();
    raise(all, "policy run", "Snapshots are missing after", |list| {
        let effect = "The policy tries again each minute. Other volumes and directories are not affected.";
        Finding::new(Warning, format!("{list}."), effect)
            .run("cairn policy run POLICY", "Run it now, and see every error")
    })
}
