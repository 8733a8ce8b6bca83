//! The explanation of a block volume, from its chunk map and the states of the servers.

use super::{Explanation, findings, note};
use crate::Severity::{SuperCritical, Warning};
use crate::finding::count;
use crate::{Alert, Error, Finding, View};
use cairn_admin::placement::Layout;
use cairn_admin::qos::{self, Qos};
use cairn_service::Local;
use cairn_types::text::shell_quote;
use cairn_types::{CsId, format_size};
use cairn_wire::mds::catalog::VolumeDetails;
use cairn_wire::mds::damage::Loss;
use cairn_wire::mds::layers::ChainOf;
use cairn_wire::mds::{ChunkEntry, LIST_MAX, ReplicaRole, VolumeInfo, ask};
use std::collections::BTreeSet;

/// Chunks that one explanation examines: 6 TiB at the default chunk size.
const CHUNKS_MAX: u64 = 100_000;
const SERVERS_NAMED_MAX: usize = 4;

/// The chunks of a volume by how many of their replicas are reachable.
#[derive(Debug, Default, PartialEq, Eq)]
struct Census {
    total: u64,
    offline: u64,
    blocked: u64,
    degraded: u64,
    /// The servers that are down and have a replica.
    down: BTreeSet<CsId>,
}

impl Census {
    fn add(&mut self, entry: &ChunkEntry, replicas: u8, serving: &BTreeSet<CsId>) {
        let current = entry.replicas.iter().filter(|it| it.role == ReplicaRole::Current).map(|it| it.cs);
        let (up, down): (Vec<CsId>, Vec<CsId>) = current.partition(|cs| serving.contains(cs));
        self.total += 1;
        self.down.extend(down);
        match up.len() {
            0 => self.offline += 1,
            up if up < usize::from(entry.minimum) => self.blocked += 1,
            up if up < usize::from(replicas) => self.degraded += 1,
            _ => {}
        }
    }

    fn findings(&self) -> Vec<Finding> {
        let states = [
            (
                self.offline,
                SuperCritical,
                "No current replica is reachable",
                "Their reads and writes wait, or fail if they were declared lost.",
            ),
            (
                self.blocked,
                SuperCritical,
                "Fewer replicas than the minimum are reachable",
                "Their writes wait, and reads continue.",
            ),
            (
                self.degraded,
                Warning,
                "Fewer replicas than configured are reachable",
                "I/O continues, but they survive fewer failures.",
            ),
        ];
        let finding = |(chunks, severity, cause, effect): (u64, _, &str, &str)| {
            let finding =
                Finding::new(severity, format!("{cause} for {chunks} of its {}.", count(self.total, "chunk")), effect);
            let explain =
                |it: Finding, cs: &CsId| it.run(format!("cairn explain {}", cs.0), format!("See why {cs} is down"));
            self.down.iter().take(SERVERS_NAMED_MAX).fold(finding, explain).run("cairn stat", "Follow the repair")
        };
        states.into_iter().filter(|(chunks, ..)| *chunks > 0).map(finding).collect()
    }
}

/// Counts the chunks of the volume and of the layers below it.
async fn census(local: &Local, info: &VolumeInfo, view: &View) -> Result<Census, Error> {
    let layers = local.cluster.chain(ChainOf::Volume(info.volume)).await?.layers;
    let serving = view.servers().filter(|cs| cs.state.serves()).map(|cs| cs.cs).collect();
    let mut census = Census::default();
    for (depth, volume) in layers.iter().map(|layer| layer.data).enumerate() {
        // A layer below may belong to another volume with fewer replicas, so only a replica that is down counts there.
        let replicas =
            |entry: &ChunkEntry| if depth == 0 { info.redundancy.replicas() } else { entry.replicas.len() as u8 };
        let mut index = 0;
        while census.total < CHUNKS_MAX {
            let entries = match local.cluster.ask(ask::ChunkMap { volume, index, limit: LIST_MAX as u32 }).await {
                Ok(entries) => entries,
                // A merge has replaced the layer.
                Err(error) if error.is_not_found() => break,
                Err(error) => return Err(error.into()),
            };
            let Some(last) = entries.last() else { break };
            index = last.index + 1;
            entries.iter().for_each(|entry| census.add(entry, replicas(entry), &serving));
        }
    }
    Ok(census)
}

pub(super) async fn explain(local: &Local, name: &str, view: &View, alerts: &[Alert]) -> Result<Explanation, Error> {
    let info = local.cluster.volume(name).await?;
    // A name that starts with a dash would be read as an option.
    let word = if info.name.starts_with('-') { info.volume.0.to_string() } else { shell_quote(&info.name) };
    let census = census(local, &info, view).await?;
    let groups = super::stripes::Groups::fetch(local, info.volume).await?;
    let is_own = |loss: &&Loss| loss.owner == info.volume || loss.clones.contains(&info.volume);
    let damaged = cairn_admin::damage::summarize(&view.losses.iter().filter(is_own).cloned().collect::<Vec<_>>());
    let mut found = Vec::from_iter((!damaged.is_empty()).then(|| crate::rules::data::lost_finding(&damaged)));
    found.extend(census.findings());
    found.extend(groups.findings());
    let layout = Layout::fetch(&local.client).await?;
    if let Some(why) = layout.shortfall(layout.placement_of(&local.client, &info).await?) {
        let finding = Finding::new(Warning, format!("{why}."), "It does not get the redundancy that was configured.");
        found.push(finding.run(format!("cairn volume set {word} replicas=NUMBER"), "Lower its replica count"));
    }
    let VolumeDetails { limits, encoding, tags, .. } =
        local.cluster.details(&[info.volume]).await?.pop().unwrap_or_default();
    for (limit, what, key) in [
        (limits.iops, format!("{} IOPS", limits.iops), "iops"),
        (limits.bandwidth, format!("{}/s", format_size(limits.bandwidth)), "bandwidth"),
    ] {
        let finding = note(format!("It is limited to {what}."), "Requests above the limit are delayed.");
        found.extend(
            (limit > 0).then(|| finding.run(format!("cairn volume set {word} {key}-limit=0"), "Remove the limit")),
        );
    }
    let qos = Qos::of_tags(&tags);
    if let Some(rates) = qos::describe(&qos.effective(limits, info.size)).filter(|_| !qos.limits().is_empty()) {
        let finding = note(format!("Its limits are: {rates}."), "Requests above a limit are delayed.");
        found.push(finding.run(format!("cairn volume show {word}"), "See the settings behind them"));
    }
    if let Some((holder, _)) = info.holder {
        let session = view.stat.clients.iter().find(|session| session.client == holder);
        let who = session.map_or_else(String::new, |it| format!(" ({} on {})", it.purpose, it.host_name));
        let effect = "Until that client closes it, only gateways that share it can write to it, and it cannot be \
            deleted or rolled back.";
        let mut finding = note(format!("{holder}{who} has it open for writing."), effect);
        if let Some(kind @ ("iscsi" | "nvme")) = session.and_then(|it| it.purpose.split(' ').next()) {
            finding = finding.run(format!("cairn {kind} list"), "Find its export, and stop that to release it");
        }
        found.push(finding.run(
            format!("cairn client delete {}", holder.0),
            "Only if you cannot stop that client: fence it from all its volumes",
        ));
    }
    let mut found: Vec<Finding> = found.into_iter().map(|it| it.for_cluster(&view.stat.name)).collect();
    let is_own =
        |subject: &str| subject.strip_prefix(&info.name).is_some_and(|rest| rest.is_empty() || rest.starts_with('@'));
    let jobs: Vec<_> = view.jobs.iter().filter(|job| is_own(&job.subject)).collect();
    let lacks_replicas = census.blocked + census.degraded + groups.degraded > 0;
    found.extend(findings(alerts, |alert| match alert.rule.as_str() {
        "allocation-failing" | "io-latency" => true,
        "repair-suspended" | "repair-stuck" => lacks_replicas,
        "fast-replicas-missing" => qos.get(qos::FAST_TIER).is_some(),
        "agent-missing" => jobs.iter().any(|job| !job.state.is_final()),
        "job-failed" => jobs.iter().any(|job| alert.subject == crate::Subject::Job(job.id).to_string()),
        _ => false,
    }));
    let examined = if census.total >= CHUNKS_MAX { " Only its first 100,000 chunks were examined." } else { "" };
    let verdict = if found.iter().all(|it| it.severity < Warning) { " Nothing needs attention." } else { "" };
    let scheme = encoding.map_or(format!("replicas={}", info.redundancy), |encoding| format!("encoding={encoding}"));
    let size = format_size(info.size);
    let summary = format!("Volume {} has {size} with {scheme}.{verdict}{examined}", info.name);
    Ok(Explanation::new(format!("volume {}", info.name), summary, found))
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_types::{ChunkId, ChunkVersion, LayerId};
    use cairn_wire::mds::Replica;

    #[test]
    fn a_chunk_counts_by_its_reachable_current_replicas() {
        let mut census = Census::default();
        let serving = BTreeSet::from([1, 2, 3].map(CsId));
        // Server 3 is being rebuilt in the last chunk.
        for (servers, rebuilding) in [([1, 2, 3], 0), ([1, 2, 7], 0), ([1, 7, 8], 0), ([7, 8, 3], 3)] {
            let role = |cs| if cs == rebuilding { ReplicaRole::Rebuilding } else { ReplicaRole::Current };
            let version = ChunkVersion::default();
            let replicas = servers.map(|cs| Replica { cs: CsId(cs), role: role(cs), since: version }).to_vec();
            let entry = ChunkEntry {
                index: 0,
                chunk: ChunkId(1),
                layer: LayerId(0),
                version,
                minimum: 2,
                replicas,
                disks: Vec::new(),
            };
            census.add(&entry, 3, &serving);
        }
        assert_eq!(census, Census { total: 4, offline: 1, blocked: 1, degraded: 1, down: [7, 8].map(CsId).into() });
        assert_eq!(census.findings()[0].cause, "No current replica is reachable for 1 of its 4 chunks.");
    }
}
