//! Printing volumes: `volume show`, `volume list`, and the summary after a change.

use crate::context::Context;
use crate::quote::escape;
use crate::report::Report;
use crate::table::print_table;
use anyhow::Result;
use cairn_admin::dependents::{self, Dependent, Operation};
use cairn_admin::health::{self, VolumeHealth};
use cairn_admin::qos::{self, FAST_REPLICAS, FAST_TIER, Qos};
use cairn_admin::settings::{has_tags, split_tag};
use cairn_admin::space::{Compressed, compressed};
use cairn_admin::usage::with_details;
use cairn_admin::volumes::{Volume, is_of_s3};
use cairn_admin::{Local, locks};
use cairn_export::Cluster;
use cairn_layers::admin::{Space, Usage};
use cairn_types::{ClientId, ClusterId, Duration, GlobalId, VolumeId, format_size};
use cairn_wire::mds::VolumeInfo;
use cairn_wire::mds::catalog::VolumeDetails;
use cairn_wire::mds::layers::SnapshotInfo;
use serde_json::{Value, json};

/// How long the space of a volume is counted, unless the user waits for it.
const SPACE_PATIENCE: Duration = Duration::from_secs(5);
/// How long a list examines chunk maps, which it does only while some chunks of the cluster lack replicas.
const HEALTH_PATIENCE: Duration = Duration::from_secs(5);

/// Counts the space of a volume. It is left out, with a note, when the chunk servers do not answer in time.
pub(crate) async fn space(cluster: &Cluster, volume: VolumeId, wait: bool) -> Option<Space> {
    let counted = if wait {
        Some(cluster.space(volume).await)
    } else {
        cluster.within(SPACE_PATIENCE, cluster.space(volume)).await
    };
    match counted {
        Some(Ok(space)) => return Some(space),
        Some(Err(error)) => eprintln!("note: the space could not be counted: {error}"),
        None => eprintln!("note: the space was not counted within {} s; --wait waits for it", SPACE_PATIENCE.as_secs()),
    }
    None
}

pub(crate) fn usage_json(usage: Option<&Usage>) -> Value {
    usage.map_or(Value::Null, |usage| json!({"exclusive": usage.exclusive, "shared": usage.shared}))
}

pub(crate) fn usage_text(usage: &Usage) -> String {
    format!("{} exclusive, {} shared", format_size(usage.exclusive), format_size(usage.shared))
}

fn dependent_json(dependent: &Dependent, is_held: bool) -> Value {
    json!({
        "description": dependent.describe(),
        "is_device": matches!(dependent, Dependent::Attachment { .. } | Dependent::Guest { is_served: true, .. }),
        "prevents_rollback": dependent.forbids(Operation::Rollback, is_held),
    })
}

/// One volume. `count_space` adds its space, snapshots and dependents, and says whether to wait for the count.
pub(super) async fn one(local: &Local, volume: VolumeId, count_space: Option<bool>) -> Result<Report> {
    let cluster = &local.cluster;
    let cluster_id = local.client.cluster().unwrap_or_default();
    let info = cluster.volume(&volume.0.to_string()).await?;
    let (details, used) = with_details(cluster, std::slice::from_ref(&info)).await?.remove(0);
    let (snapshots, space, dependents) = match count_space {
        Some(wait) => (
            cluster.snapshots(Some(volume)).await?,
            space(cluster, volume, wait).await,
            dependents::of(cluster, &info).await?,
        ),
        None => Default::default(),
    };
    let usage_of = |it: &SnapshotInfo| space.as_ref().and_then(|space| space.snapshots.get(&it.layer)).copied();
    let snapshots = Vec::from_iter(snapshots.iter().map(|it| (it.label.name.clone(), usage_of(it))));
    let usage = space.map(|space| space.volume);
    let compressed = if details.sealed_size > 0 { compressed(cluster, Some(volume)).await? } else { None };
    let shown = Volume::new(cluster_id, &info, details.clone(), used);
    if count_space.is_none() {
        super::warn(qos::idle_bursts(&shown));
    }
    let mut json = serde_json::to_value(shown)?;
    if count_space.is_some() {
        if let Some(compressed) = compressed {
            json["compressed"] = serde_json::to_value(compressed)?;
        }
        json["space"] = usage_json(usage.as_ref());
        json["snapshots"] =
            snapshots.iter().map(|(name, it)| json!({"name": name, "space": usage_json(it.as_ref())})).collect();
        json["dependents"] = dependents.iter().map(|it| dependent_json(it, info.holder.is_some())).collect();
    }
    let mut arriving = Vec::new();
    // A limited host does not get the list.
    if !local.client.trust().is_limited() {
        let all = cluster.arrivals().await?;
        arriving.extend(all.iter().filter(|it| it.readers.contains(&volume)).map(cairn_admin::arrivals::Arrival::from));
    }
    if count_space.is_some() && !arriving.is_empty() {
        json["arrivals"] = serde_json::to_value(&arriving)?;
    }
    let is_locked = locks::is_locked(cluster, volume).await?;
    let forwarder = if is_locked { locks::forwarders(cluster).await?.get(&volume).copied() } else { None };
    Ok(Report::new(json, move |_| {
        print_settings(cluster_id, &info, details, used, usage, compressed);
        arriving.iter().for_each(|it| row("arriving", &crate::verbs::arrival::describe(it)));
        print_use(&info, is_locked, forwarder, &dependents);
        print_snapshots(snapshots);
    }))
}

fn row(key: &str, value: &dyn std::fmt::Display) {
    println!("{key:<16}{}", escape(&value.to_string()));
}

fn print_settings(
    cluster_id: ClusterId,
    info: &VolumeInfo,
    mut details: VolumeDetails,
    used: u64,
    usage: Option<Usage>,
    compressed: Option<Compressed>,
) {
    let volume = info.volume;
    row("name", &info.name);
    row("id", &volume.0);
    row("global id", &locks::global_id(GlobalId { cluster: cluster_id, id: volume.0 }, &details.tags));
    row("size", &format!("{} ({} bytes)", format_size(info.size), info.size));
    match details.encoding {
        Some(encoding) => {
            row("encoding", &format!("{encoding}, and replicas={} until data is sealed", info.redundancy))
        }
        None => row("replicas", &info.redundancy),
    }
    row("failure domain", &info.failure_domain);
    row("tier", &info.tier);
    let qos = Qos::take(&mut details.tags);
    if let (Some(tier), Some(count)) = (qos.get(FAST_TIER), qos.get(FAST_REPLICAS)) {
        row("fast tier", &format!("{tier}, for {count} of the {} replicas", info.redundancy.replicas()));
    }
    let limits = Some(qos.limits()).filter(|limits| !limits.is_empty());
    row("chunks", &format!("{} of {} each", info.chunks, format_size(info.chunk_size)));
    row("used", &format!("at most {}", format_size(used)));
    let key = details.tags.remove(cairn_wire::mds::encryption::KEY_TAG);
    let tags: Vec<String> = details
        .tags
        .iter()
        .map(|(key, value)| if value.is_empty() { key.clone() } else { format!("{key}={value}") })
        .collect();
    for (key, value) in [
        ("encryption", key.map(|id| format!("AES-256-XTS, key {id}"))),
        ("compression", qos.compression().map(|it| it.to_string())),
        ("compressed", compressed.map(|it| it.to_string())),
        ("sealed", (details.sealed_size > 0).then(|| format_size(details.sealed_size).to_string())),
        ("parent", details.parent_name.clone()),
        ("template", details.template.clone()),
        ("IOPS limit", (details.limits.iops > 0).then(|| details.limits.iops.to_string())),
        (
            "bandwidth limit",
            (details.limits.bandwidth > 0).then(|| format!("{}/s", format_size(details.limits.bandwidth))),
        ),
        ("further limits", limits.as_ref().map(|limits| qos::words(limits).join(" "))),
        ("in effect", limits.and_then(|limits| qos::describe(&limits.effective(details.limits, info.size)))),
        ("tags", (!tags.is_empty()).then(|| tags.join(" "))),
        ("space", usage.as_ref().map(usage_text)),
    ] {
        value.into_iter().for_each(|value| row(key, &value));
    }
}

fn print_use(info: &VolumeInfo, is_locked: bool, forwarder: Option<ClientId>, dependents: &[Dependent]) {
    if cairn_admin::trash::contains(info) {
        row("deleted", &"it is in the trash; see `cairn volume trash`");
    }
    if is_locked {
        row("locked", &"it is a replica, a copy, a side of a mirror, or a stand-in for a volume of a peer");
    }
    let holder = info.holder.map(|(client, epoch)| format!("{client} ({epoch})"));
    let user = holder.or(forwarder.map(|it| format!("{it}, through the peer")));
    row("in use by", &user.unwrap_or("nobody".to_owned()));
    for dependent in dependents.iter().filter(|it| **it != Dependent::Original) {
        row("dependent", &format!("it {}", dependent.describe()));
    }
}

fn print_snapshots(snapshots: Vec<(String, Option<Usage>)>) {
    let size = |bytes: Option<u64>| bytes.map_or("?".to_owned(), |bytes| format_size(bytes).to_string());
    if !snapshots.is_empty() {
        let rows = snapshots
            .into_iter()
            .map(|(name, usage)| [name, size(usage.map(|it| it.exclusive)), size(usage.map(|it| it.shared))]);
        println!();
        print_table(["SNAPSHOT", "EXCLUSIVE", "SHARED"], rows);
    }
}

/// A warning about a volume that is not healthy.
pub(super) async fn bad_health(local: &Local, volume: VolumeId) -> Result<Option<String>> {
    let mut shown = [cairn_admin::volumes::get(local, volume).await?];
    health::fill(local, &mut shown, HEALTH_PATIENCE).await?;
    let health = shown[0].health.filter(|it| *it != VolumeHealth::Healthy);
    Ok(health.map(|it| format!("its health is {}; see `cairn explain volume:{}`", it.name(), volume.0)))
}

/// The volumes that have all of `tags`. Those of the S3 store are left out unless they are asked for.
pub(super) async fn list(
    context: &Context,
    local: &Local,
    tags: &[String],
    project: Option<&str>,
    all: bool,
    health: bool,
) -> Result<Report> {
    let cluster = &local.cluster;
    let cluster_id = local.client.cluster().unwrap_or_default();
    let volumes = match project {
        None => cairn_admin::volumes::infos(cluster).await?,
        Some(name) => {
            let mut members = cairn_admin::projects::members(cluster, name).await?;
            members.retain(cairn_admin::volumes::is_listed);
            members.sort_by(|one, other| one.name.cmp(&other.name));
            members
        }
    };
    let details = with_details(cluster, &volumes).await?;
    let wanted: Vec<_> = tags.iter().map(|word| split_tag(word)).collect();
    let matches = |details: &VolumeDetails| has_tags(&wanted, |key| details.tags.get(key).map(String::as_str));
    let listed = volumes.iter().zip(details).filter(|(_, (details, _))| matches(details));
    let listed = listed.filter(|(info, _)| all || context.json() || !tags.is_empty() || !is_of_s3(&info.name));
    let mut listed: Vec<_> =
        listed.map(|(info, (details, used))| Volume::new(cluster_id, info, details, used)).collect();
    // Scripts poll this list, also while the metadata servers are busy with a repair.
    if health || !context.json() {
        health::fill(local, &mut listed, HEALTH_PATIENCE).await?;
    }
    let forwarders = if context.json() { Default::default() } else { locks::forwarders(cluster).await? };
    let row = move |volume: &Volume| {
        let replicas = volume.encoding.as_ref().unwrap_or(&volume.replicas).clone();
        let [size, used] = [volume.size, volume.used].map(|bytes| format_size(bytes).to_string());
        let holder = volume.holder.map(|it| ClientId(it.client)).or(forwarders.get(&VolumeId(volume.id)).copied());
        let holder = holder.map_or("-".to_owned(), |client| client.to_string());
        let health = volume.health.map_or("-", VolumeHealth::name).to_owned();
        let tier = volume.qos.get(FAST_TIER).map_or(volume.tier.to_string(), |fast| format!("{}+{fast}", volume.tier));
        [volume.name.clone(), size, replicas, volume.chunks.to_string(), tier, used, health, holder]
    };
    Ok(Report::table(listed, ["NAME", "SIZE", "REPLICAS", "CHUNKS", "TIER", "USED", "HEALTH", "IN USE BY"], row))
}
