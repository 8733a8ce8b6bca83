//! Rules about redundancy, repair and space.

use super::Condition;
use crate::Severity::{Critical, SuperCritical, Warning};
use crate::finding::count;
use crate::{Finding, Severity, Shortfall, View};
use cairn_admin::damage::Damaged;
use cairn_wire::mds::CsInfo;
use cairn_wire::mds::parameters::{MAX_OFFLINE_CS, MAX_OFFLINE_CS_HOSTS};

/// Servers that one finding names.
const NAMED_MAX: usize = 4;
/// The same thresholds as the events MDS-3002 and MDS-3003.
const FILL_WARNING_PERCENT: u64 = 80;
const FILL_CRITICAL_PERCENT: u64 = 95;

/// A sentence that names the chunk servers that are down, or nothing.
fn down_sentence(view: &View) -> String {
    let name = |cs: &CsInfo| format!("{} on {}", cs.cs, cs.location.host_name);
    let names: Vec<String> = view.down_servers().take(NAMED_MAX).map(name).collect();
    match view.down_servers().count() - names.len() {
        _ if names.is_empty() => String::new(),
        0 => format!(" Down: {}.", names.join(", ")),
        more => format!(" Down: {} and {more} more.", names.join(", ")),
    }
}

fn bring_back(view: &View, finding: Finding) -> Finding {
    let explain = |it: Finding, cs: &CsInfo| {
        it.run(format!("cairn explain {}", cs.cs.0), format!("See how to bring {} back", cs.cs))
    };
    view.down_servers().take(NAMED_MAX).fold(finding, explain)
}

/// Adds what frees space or adds some.
pub(super) fn add_space(view: &View, mut finding: Finding) -> Finding {
    if super::servers::mds_full(view).iter().any(|it| it.finding.severity == Critical) {
        let purpose = "First make space for the metadata, which merges and new chunks need; deleting data does not";
        finding = finding.run("cairn explain metadata-disk-full", purpose);
    }
    finding
        .run("cairn space", "See which volumes, snapshots, files and buckets hold the space")
        .run("cairn volume trash", "Look for volumes to purge; they keep their space while they are in the trash")
        .run("cairn snapshot list", "Look for snapshots to delete")
        .run("cairn directory snapshot list", "Look for snapshots that keep deleted files")
        .run("cairn volume list", "Look for volumes to delete")
        .run("cairn disk create DEVICE_OR_MOUNT_POINT", "On a host with a new disk, add it")
}

fn is_filling_up(view: &View) -> bool {
    view.servers().any(|cs| fill(cs.stats.used, cs.stats.capacity).is_some())
}

pub(super) fn repair_space(view: &View) -> Vec<Condition> {
    let Some(warning) = &view.repair_warning else { return Vec::new() };
    let effect = "After that failure, chunks would stay degraded. Repair leaves the last free space to writes.";
    let finding = add_space(view, Finding::new(Warning, format!("{warning}."), effect));
    Condition::of_cluster("The cluster lacks the space to repair a failure", finding)
}

pub(super) fn lost(view: &View) -> Vec<Condition> {
    let damaged = cairn_admin::damage::summarize(&view.losses);
    let Some(first) = damaged.first() else { return Vec::new() };
    let more = if damaged.len() > 1 { format!(" and {} more", damaged.len() - 1) } else { String::new() };
    Condition::of_cluster(format!("Data is lost in {}{more}", first.name), lost_finding(&damaged))
}

/// What these have lost, and what to do.
pub(crate) fn lost_finding(damaged: &[Damaged]) -> Finding {
    let word = |it: &Damaged| match (it.bytes(), it.lacks_header) {
        (0, true) => format!("the header of {}", it.name),
        (0, false) => format!("erasure-coded data of {}", it.name),
        (bytes, _) => format!("{} of {}", cairn_types::format_size(bytes), it.name),
    };
    let mut words: Vec<String> = damaged.iter().take(5).map(word).collect();
    words.extend((damaged.len() > 5).then(|| format!("data of {} more", damaged.len() - 5)));
    Finding::new(
        Critical,
        format!("No reachable replica can read {}.", words.join(", ")),
        "Reads of these ranges fail. Restore them from a backup, or overwrite or discard them. If a server that is down \
         has them, they are readable again when it returns.",
    )
    .run("cairn damage list", "List the ranges, and what else can be done")
}

pub(super) fn offline(view: &View) -> Vec<Condition> {
    if view.stat.chunks.offline == 0 {
        return Vec::new();
    }
    let chunks = count(view.stat.chunks.offline, "chunk");
    let finding = match view.down_servers().next() {
        Some(cs) => {
            let cause = format!("No current replica of {chunks} is reachable.{}", down_sentence(view));
            let effect = "Reads and writes of these chunks wait until a server with a current replica returns.";
            bring_back(view, Finding::new(SuperCritical, cause, effect))
                .run(format!("cairn cs delete {} -f --dry-run", cs.cs.0), "List the affected files and volumes")
        }
        None => Finding::new(
            SuperCritical,
            format!("No server is down, so the last replicas of {chunks} were lost or declared lost."),
            "Reads of these chunks fail. Delete the affected files and volumes, or discard the lost ranges, and restore \
             them from a backup.",
        )
        .run("cairn event list --code MDS-4014", "Show what was declared lost")
        .run("cairn event list --code MDS-5050", "Show when chunks went offline"),
    };
    Condition::of_cluster(format!("Reads and writes are waiting on {chunks}"), finding)
}

pub(super) fn blocked(view: &View) -> Vec<Condition> {
    if view.stat.chunks.blocked == 0 {
        return Vec::new();
    }
    let chunks = count(view.stat.chunks.blocked, "chunk");
    let cause = format!("The number of current replicas is below the minimum for {chunks}.{}", down_sentence(view));
    let effect = match (&view.stat.brake, &view.stat.stuck) {
        (Some(why), _) | (_, Some(why)) => format!("Writes to these chunks wait, and repair cannot proceed: {why}."),
        _ => "Writes to these chunks wait, and reads continue. They are repaired before all others.".to_owned(),
    };
    let finding = bring_back(view, Finding::new(SuperCritical, cause, effect)).run("cairn stat", "Follow the repair");
    Condition::of_cluster(format!("Writes are waiting on {chunks}"), finding)
}

pub(super) fn degraded(view: &View) -> Vec<Condition> {
    let lacking = view.stat.chunks.degraded + view.stat.chunks.urgent;
    if lacking == 0 {
        return Vec::new();
    }
    let chunks = count(lacking, "chunk");
    let cause = format!("The number of replicas is below the configured one for {chunks}.{}", down_sentence(view));
    let repair = if view.stat.chunks.replicating > 0 { "Repair is in progress." } else { "Repair is not running." };
    let effect = format!("I/O continues, but these chunks survive fewer failures. {repair}");
    let finding = bring_back(view, Finding::new(Warning, cause, effect)).run("cairn stat", "Follow the repair");
    Condition::of_cluster(format!("Redundancy is reduced for {chunks}"), finding)
}

pub(super) fn damaged(view: &View) -> Vec<Condition> {
    if view.stat.damaged == 0 {
        return Vec::new();
    }
    let replicas = count(view.stat.damaged, "replica");
    let finding = Finding::new(
        Warning,
        format!("Blocks of {replicas} are unreadable or failed their checksum, and no replacement is complete."),
        "Reads use other replicas. A block that is corrupt in every replica fails with EIO until it is overwritten.",
    )
    .run("cairn event list --code MDS-5001", "List the corrupt blocks and their servers")
    .run("cairn event list --code MDS-5011", "List the blocks that have no good replica");
    Condition::of_cluster(format!("Corrupt blocks in {replicas}"), finding)
}

pub(super) fn suspended(view: &View) -> Vec<Condition> {
    let Some(why) = &view.stat.brake else { return Vec::new() };
    let finding = Finding::new(
        Critical,
        format!("Too many servers are offline: {why}. An outage of this size is usually a network failure."),
        "No replica is rebuilt. I/O continues on chunks that have enough replicas.",
    );
    let finding = bring_back(view, finding)
        .run(format!("cairn config set {MAX_OFFLINE_CS}=NUMBER"), "If disks are permanently lost, raise their limit")
        .run(format!("cairn config set {MAX_OFFLINE_CS_HOSTS}=NUMBER"), "If whole hosts are, raise theirs");
    Condition::of_cluster("Automatic repair is suspended", finding)
}

pub(super) fn stuck(view: &View) -> Vec<Condition> {
    let Some(why) = view.stat.stuck.as_ref().filter(|_| view.stat.brake.is_none()) else { return Vec::new() };
    let finding = Finding::new(
        Warning,
        format!("Chunks that lack replicas cannot get new ones: {why}.{}", down_sentence(view)),
        "These chunks stay degraded until a server returns or is added.",
    );
    let finding = bring_back(view, finding)
        .run("cairn disk create DEVICE_OR_MOUNT_POINT", "On a host in another failure domain, add a disk");
    Condition::of_cluster("Repair cannot proceed", if is_filling_up(view) { add_space(view, finding) } else { finding })
}

pub(super) fn allocation(view: &View) -> Vec<Condition> {
    let Some(event) = view.timeline.allocation_failure() else { return Vec::new() };
    let finding = Finding::new(
        Critical,
        format!("A chunk could not be placed: {}.", event.text),
        "Writes that need space wait on mounts, devices and vhost-user disks, and fail elsewhere. Reads and deletes \
         continue.",
    )
    .run("cairn stat", "Compare the free space and the active hosts with the replica count");
    let lacks_domains = view.down_servers().next().is_some() || !view.shortfalls.is_empty();
    let finding = match bring_back(view, finding) {
        finding if view.quota.is_some_and(|quota| view.stat.used >= quota) => {
            finding.run("cairn explain quota-reached", "The capacity quota is used up")
        }
        finding if lacks_domains && !is_filling_up(view) => finding
            .run("cairn disk create DEVICE_OR_MOUNT_POINT", "Or, on a host in another failure domain, add a disk"),
        finding => add_space(view, finding),
    };
    Condition::of_cluster("Writes that need space are waiting or failing", finding)
}

pub(super) fn quota(view: &View) -> Vec<Condition> {
    let used = view.stat.used;
    let Some(quota) = view.quota.filter(|quota| used >= quota - quota / 10) else { return Vec::new() };
    let (severity, state) = if used >= quota { (Critical, "used up") } else { (Warning, "nearly used up") };
    let used = cairn_types::format_size(used);
    let quota = cairn_types::format_size(quota);
    let cause = format!("The chunk servers hold {used}, and the capacity quota is {quota}.");
    let finding =
        Finding::new(severity, cause, "At the quota, writes that need a new chunk wait or fail. Repair goes on.")
            .run("cairn volume list", "Look for volumes to delete")
            .run("cairn config set gen.capacity_quota=SIZE", "Or raise the quota; 0 removes it");
    Condition::of_cluster(format!("The capacity quota is {state}"), finding)
}

pub(super) fn project_quota(view: &View) -> Vec<Condition> {
    let condition = |project: &cairn_admin::projects::Project| {
        let quota = project.quota.filter(|quota| project.used() >= quota - quota / 10)?;
        let name = &project.name;
        let doubled_gib = quota.div_ceil(1 << 29);
        let [used, quota] = [project.used(), quota].map(cairn_types::format_size);
        let cause = format!("It has reserved or stores {used}, and its quota is {quota}.");
        let finding =
            Finding::new(Warning, cause, "At the quota, it gets no new volumes, snapshots, files or objects.")
                .run(format!("cairn project show {name}"), "See what it stores")
                .run(format!("cairn project set {name} --quota {doubled_gib}G"), "Raise the quota");
        let summary = format!("Project {name} has nearly used up its quota");
        Some(Condition::new(crate::Subject::Project(name.clone()), summary, finding))
    };
    view.projects.iter().filter_map(condition).collect()
}

pub(super) fn placement(view: &View) -> Vec<Condition> {
    let sentence = |it: &Shortfall| {
        let mut names: Vec<String> = it.root.then(|| "the root directory".to_owned()).into_iter().collect();
        names.extend(it.volumes.iter().map(|name| format!("volume {name}")));
        if let more @ 1.. = it.volume_count.saturating_sub(it.volumes.len() as u64) {
            names.push(count(more, "more volume"));
        }
        format!("For {}, {}.", names.join(", "), it.why)
    };
    if view.shortfalls.is_empty() || view.servers().next().is_none() {
        return Vec::new();
    }
    let cause: Vec<String> = view.shortfalls.iter().take(NAMED_MAX).map(sentence).collect();
    let finding = Finding::new(Warning, cause.join(" "), "The data does not get the redundancy that was configured.")
        .run("cairn disk create DEVICE_OR_MOUNT_POINT", "On a host in another failure domain, add a disk")
        .run("cairn volume set VOLUME replicas=NUMBER", "Or lower the replica count of a volume")
        .run("cairn file set -p / replicas=NUMBER", "Or lower the default for new files and volumes");
    Condition::of_cluster("The cluster has too few failure domains", finding)
}

/// The severity and the percentage of something that is filling up.
fn fill(used: u64, capacity: u64) -> Option<(Severity, u64)> {
    match (u128::from(used) * 100).checked_div(u128::from(capacity))? as u64 {
        percent @ FILL_CRITICAL_PERCENT.. => Some((Critical, percent)),
        percent @ FILL_WARNING_PERCENT.. => Some((Warning, percent)),
        _ => None,
    }
}

pub(super) fn cluster_full(view: &View) -> Vec<Condition> {
    let Some((severity, percent)) = fill(view.stat.used, view.stat.capacity) else { return Vec::new() };
    let finding = Finding::new(
        severity,
        format!("{percent}% of {} raw capacity is used.", cairn_types::format_size(view.stat.capacity)),
        "There may be too little space to rebuild a failed server. When the cluster is full, writes that need space \
         wait or fail.",
    );
    Condition::of_cluster(format!("The cluster is {percent}% full"), add_space(view, finding))
}

pub(super) fn server_full(view: &View) -> Vec<Condition> {
    let condition = |cs: &CsInfo| {
        let (severity, percent) = fill(cs.stats.used, cs.stats.capacity)?;
        let capacity = cairn_types::format_size(cs.stats.capacity);
        let finding = Finding::new(
            severity,
            format!("{percent}% of the {capacity} of {} in tier {} is used.", cs.cs, cs.tier),
            "A full server gets no new chunks, and writes wait while its growing replicas move to other servers. \
             Rebalancing relieves it if its tier has emptier servers in suitable failure domains.",
        )
        .run("cairn event list --code MDS-5042", "See whether failure domains prevent rebalancing");
        Some(Condition::of_server(cs, &format!("is {percent}% full"), add_space(view, finding)))
    };
    view.servers().filter_map(condition).collect()
}
