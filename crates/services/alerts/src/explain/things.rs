//! Explanations of the cluster, its hosts, servers, jobs and channels.

use super::{Explanation, findings, note};
use crate::alert::typable;
use crate::finding::count;
use crate::rules::network;
use crate::{Alert, ChannelInfo, Finding, Subject, View};
use cairn_admin::cluster::{mds_label, state_word};
use cairn_admin::health::Verdict;
use cairn_types::format_size;
use cairn_wire::mds::jobs::{JobInfo, JobState};
use cairn_wire::mds::{CsInfo, CsState};

/// `None` when the cluster has no such server or job.
pub(super) fn explain(subject: &Subject, view: &View, alerts: &[Alert]) -> Option<Explanation> {
    let stat = &view.stat;
    let name = subject.to_string();
    let mut found = findings(alerts, |alert| *subject == Subject::Cluster || alert.subject == name);
    found.extend(network_findings(subject, view, &found));
    let verdict = if found.is_empty() { " Nothing needs attention." } else { "" };
    let (summary, extra) = match subject {
        Subject::Cluster => {
            let Verdict { state, reason, .. } = Verdict::new(stat, view.quota, &[]);
            let why = reason.filter(|_| found.is_empty()).map_or(verdict.to_owned(), |reason| format!(" {reason}."));
            (format!("Cluster {} is {state}.{why}", stat.name), None)
        }
        Subject::ChunkServer(id) => {
            let cs = stat.cs.iter().find(|cs| cs.cs == *id)?;
            let used = format_size(cs.stats.used);
            let capacity = format_size(cs.stats.capacity);
            let host = &cs.location.host_name;
            let state = state_word(cs.state);
            let replicas = count(cs.stats.chunks, "replica");
            (format!("{id} on {host} is {state}, with {replicas} in {used} of {capacity}.{verdict}"), server_note(cs))
        }
        Subject::MetadataServer(id) => {
            let mds = stat.mds.iter().find(|mds| mds.mds == *id)?;
            let state = mds_label(stat, mds);
            (format!("{id} at {} has the state {state}.{verdict}", mds.addr), None)
        }
        Subject::Job(id) => {
            let job = view.jobs.iter().find(|job| job.id == *id)?;
            let extra = job_note(job, view).filter(|_| found.is_empty());
            found.extend(findings(alerts, |alert| !job.state.is_final() && blocks_jobs(alert)));
            (format!("Job {id} ({} of {}) has the state {}.", job.kind.name(), job.subject, job.state.name()), extra)
        }
        Subject::HaGroup(group) => (format!("The HA resource {group} is {}.", view.ha.group(group)?.state), None),
        Subject::HaNode(node) => {
            (format!("The HA node {node} is {}.", view.ha.nodes.iter().find(|it| it.name == *node)?.state), None)
        }
        Subject::Drive(_) => {
            let drive = view.drives.iter().find(|drive| Subject::drive(drive) == *subject)?;
            (format!("The drive {} on {} has the health {}.{verdict}", drive.name, drive.host, drive.health), None)
        }
        Subject::Service(service) => {
            let is_up = view.services.iter().find(|it| it.name() == *service)?.is_up;
            (format!("The service {service} is {}.{verdict}", if is_up { "running" } else { "not running" }), None)
        }
        Subject::Host(name) => return host(name, view, alerts),
        Subject::Path(_) if found.is_empty() => return None,
        Subject::Path(hosts) => (format!("The path {hosts} has a fault."), None),
        Subject::Project(name) => {
            let used = cairn_types::format_size(view.projects.iter().find(|it| it.name == *name)?.used());
            (format!("The project {name} uses {used}.{verdict}"), None)
        }
        Subject::Channel(_) => return None,
    };
    found.extend(extra.map(|finding| finding.for_cluster(&stat.name)));
    Some(Explanation::new(name, summary, found))
}

/// The faults of the network that concern a server or a host, other than those `found`.
fn network_findings(subject: &Subject, view: &View, found: &[Finding]) -> Vec<Finding> {
    let faults = view.network.faults.iter().filter(|fault| network::concerns(fault, subject));
    let findings = faults.map(|fault| network::fault_finding(fault).for_cluster(&view.stat.name));
    findings.filter(|finding| !found.contains(finding)).collect()
}

fn blocks_jobs(alert: &Alert) -> bool {
    ["agent-missing", "chunks-offline", "writes-blocked", "allocation-failing"].contains(&alert.rule.as_str())
}

fn server_note(cs: &CsInfo) -> Option<Finding> {
    match cs.state {
        CsState::Draining => Some(
            note(
                "An operator is removing it.",
                "Its replicas move to other servers. Keep it running until it is empty.",
            )
            .run(format!("cairn cs delete {} --wait", cs.cs.0), "Wait until it is empty")
            .run(format!("cairn cs delete {} --cancel", cs.cs.0), "Or keep the server"),
        ),
        CsState::Dropped => Some(
            note("An operator removed it.", "Its directory can never rejoin the cluster.")
                .run("cairn disk create DEVICE_OR_MOUNT_POINT", "To use its disk again, run this on its host"),
        ),
        _ => None,
    }
}

fn job_note(job: &JobInfo, view: &View) -> Option<Finding> {
    let id = job.id;
    let successor = view.jobs.iter().rfind(|later| later.id > id && crate::rules::is_same_work(job, later));
    let earlier = job.error.as_ref().map_or_else(String::new, |error| format!(" The last attempt failed: {error}."));
    let wait = |finding: Finding| finding.run(format!("cairn job wait {id}"), "Wait for it");
    Some(match (job.state, successor) {
        (JobState::Done, _) => return None,
        (JobState::Failed | JobState::Cancelled, Some(later)) => {
            note(format!("Job {} has taken over its work.{earlier}", later.id), "No action is needed for this job.")
                .run(format!("cairn explain job:{}", later.id), "See how that job is doing")
        }
        (JobState::Failed, None) => crate::rules::failed_job(job),
        (JobState::Cancelled, None) => note("An operator cancelled it.", "No data is lost, and its work is not done.")
            .run(format!("cairn job retry {id}"), "Run it again"),
        (JobState::Cancelling, _) => {
            wait(note("An operator cancelled it.", "Its agent stops at the next progress report."))
        }
        (JobState::Queued, _) => wait(note(
            format!("No agent has claimed it. Jobs on related volumes run one at a time.{earlier}"),
            "It starts as soon as an agent is free.",
        )),
        (JobState::Running, _) => {
            let done = format_size(job.done);
            let total = format_size(job.total);
            wait(note(format!("An agent has copied {done} of {total}.{earlier}"), "Its volume stays usable."))
                .run(format!("cairn job cancel {id}"), "Or cancel it; no data is lost")
        }
    })
}

/// `None` when no chunk server runs on a host of this name, and no alert is about it.
pub(super) fn host(name: &str, view: &View, alerts: &[Alert]) -> Option<Explanation> {
    let servers: Vec<&CsInfo> = view.servers().filter(|cs| cs.location.host_name == name).collect();
    let up = servers.iter().filter(|cs| cs.state.serves()).count();
    let summary = format!("Host {name} has {}, of which {up} in service.", count(servers.len() as u64, "chunk server"));
    let mut found = findings(alerts, |alert| alert.host.as_deref() == Some(name));
    found.extend(network_findings(&Subject::Host(typable(name)), view, &found));
    (!servers.is_empty() || !found.is_empty()).then(|| Explanation::new(format!("host {name}"), summary, found))
}

pub(super) fn channel(channel: &ChannelInfo, alerts: &[Alert]) -> Explanation {
    let subject = Subject::Channel(channel.name.clone()).to_string();
    let state = if channel.enabled { "enabled" } else { "disabled" };
    let summary = format!("Channel {} is {state} and delivers to {}.", channel.name, channel.destination);
    Explanation::new(&subject, summary, findings(alerts, |alert| alert.subject == subject))
}
