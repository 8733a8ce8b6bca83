//! Printing volumes: `volume info`, `volume list`, and the summary after a change.

use crate::context::Context;
use crate::quote::escape;
use crate::table::print_table;
use anyhow::Result;
use cairn_admin::dependents::{self, Dependent, Operation};
use cairn_admin::health::{self, VolumeHealth};
use cairn_admin::settings::{has_tags, split_tag};
use cairn_admin::volumes::{Volume, is_of_s3};
use cairn_admin::{Local, locks};
use cairn_export::Cluster;
use cairn_layers::admin::{Space, Usage};
use cairn_types::{ClientId, ClusterId, Duration, GlobalId, VolumeId, format_size};
use cairn_wire::mds::catalog::VolumeDetails;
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
        Some(Err(cairn_export::Error::NeedsUpgrade)) => {}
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
        "is_device": matches!(dependent, Dependent::Attachment { .. }),
        "prevents_rollback": dependent.forbids(Operation::Rollback, is_held),
    })
}

/// Prints one volume. `count_space` adds its space and snapshots, and says whether to wait for the count.
pub(super) async fn one(
    context: &Context,
    (cluster, cluster_id): (&Cluster, ClusterId),
    volume: VolumeId,
    count_space: Option<bool>,
) -> Result<()> {
    let info = cluster.volume(&volume.0.to_string()).await?;
    let mut details = cluster.details(&[volume]).await?.remove(0);
    let (snapshots, space) = match count_space {
        Some(wait) => (cluster.snapshots(Some(volume)).await?, space(cluster, volume, wait).await),
        None => (Vec::new(), None),
    };
    let usage_of = |layer| space.as_ref().and_then(|space| space.snapshots.get(layer));
    if context.json() {
        let mut json = serde_json::to_value(Volume::new(cluster_id, &info, details))?;
        if count_space.is_some() {
            json["space"] = usage_json(space.as_ref().map(|space| &space.volume));
            let entries =
                snapshots.iter().map(|one| json!({"name": one.label.name, "space": usage_json(usage_of(&one.layer))}));
            json["snapshots"] = entries.collect();
            let all = dependents::of(cluster, &info).await?;
            json["dependents"] = all.iter().map(|it| dependent_json(it, info.holder.is_some())).collect();
        }
        println!("{}", serde_json::to_string_pretty(&json)?);
        return Ok(());
    }
    let row = |key: &str, value: &dyn std::fmt::Display| println!("{key:<16}{}", escape(&value.to_string()));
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
    row("chunks", &format!("{} of {} each", info.chunks, format_size(info.chunk_size)));
    let key = details.tags.remove(cairn_wire::mds::encryption::KEY_TAG);
    let tags: Vec<String> = details
        .tags
        .iter()
        .map(|(key, value)| if value.is_empty() { key.clone() } else { format!("{key}={value}") })
        .collect();
    for (key, value) in [
        ("encryption", key.map(|id| format!("AES-256-XTS, key {id}"))),
        ("sealed", (details.sealed_size > 0).then(|| format_size(details.sealed_size).to_string())),
        ("parent", details.parent_name.clone()),
        ("template", details.template.clone()),
        ("IOPS limit", (details.limits.iops > 0).then(|| details.limits.iops.to_string())),
        (
            "bandwidth limit",
            (details.limits.bandwidth > 0).then(|| format!("{}/s", format_size(details.limits.bandwidth))),
        ),
        ("tags", (!tags.is_empty()).then(|| tags.join(" "))),
        ("space", space.as_ref().map(|space| usage_text(&space.volume))),
    ] {
        value.into_iter().for_each(|value| row(key, &value));
    }
    let mut user = info.holder.map(|(client, epoch)| format!("{client} ({epoch})"));
    if cairn_admin::trash::contains(&info) {
        row("deleted", &"it is in the trash; see `cairn volume trash`");
    }
    if locks::is_locked(cluster, volume).await? {
        row("locked", &"it is a replica, a copy, a side of a mirror, or a stand-in for a volume of a peer");
        user = user.or(locks::forwarders(cluster).await?.get(&volume).map(|it| format!("{it}, through the peer")));
    }
    row("in use by", &user.unwrap_or("nobody".to_owned()));
    if count_space.is_some() {
        let all = dependents::of(cluster, &info).await?;
        all.iter()
            .filter(|it| **it != Dependent::Original)
            .for_each(|it| row("dependent", &format!("it {}", it.describe())));
    }
    let rows = snapshots.iter().map(|snapshot| {
        let size = |pick: fn(&Usage) -> u64| {
            usage_of(&snapshot.layer).map_or("?".to_owned(), |usage| format_size(pick(usage)).to_string())
        };
        [snapshot.label.name.clone(), size(|usage| usage.exclusive), size(|usage| usage.shared)]
    });
    if !snapshots.is_empty() {
        println!();
        print_table(["SNAPSHOT", "EXCLUSIVE", "SHARED"], rows);
    }
    Ok(())
}

/// Adds a line about a volume that is not healthy.
pub(super) async fn warn_of_health(local: &Local, volume: VolumeId) -> Result<()> {
    let info = local.cluster.volume(&volume.0.to_string()).await?;
    let details = local.cluster.details(&[volume]).await?.remove(0);
    let mut shown = [Volume::new(local.client.cluster().unwrap_or_default(), &info, details)];
    health::fill(local, &mut shown, HEALTH_PATIENCE).await?;
    if let Some(health) = shown[0].health.filter(|it| *it != VolumeHealth::Healthy) {
        eprintln!("warning: its health is {}; see `cairn explain volume:{}`", health.name(), volume.0);
    }
    Ok(())
}

/// Prints the volumes that have all of `tags`. Those of the S3 store are left out unless they are asked for.
pub(super) async fn list(context: &Context, local: &Local, tags: &[String], all: bool, health: bool) -> Result<()> {
    let (cluster, cluster_id) = (&local.cluster, local.client.cluster().unwrap_or_default());
    let (volumes, details) = cairn_admin::volumes::list(cluster).await?;
    let wanted: Vec<_> = tags.iter().map(|word| split_tag(word)).collect();
    let matches = |details: &VolumeDetails| has_tags(&wanted, |key| details.tags.get(key).map(String::as_str));
    let listed = volumes.iter().zip(details).filter(|(_, details)| matches(details));
    let listed = listed.filter(|(info, _)| all || context.json() || !tags.is_empty() || !is_of_s3(&info.name));
    let mut listed: Vec<_> = listed.map(|(info, details)| Volume::new(cluster_id, info, details)).collect();
    // Scripts poll this list, also while the metadata servers are busy with a repair.
    if health || !context.json() {
        health::fill(local, &mut listed, HEALTH_PATIENCE).await?;
        cairn_admin::usage::leave_out_headers(cluster, &mut listed, SPACE_PATIENCE).await;
    }
    if context.json() {
        println!("{}", serde_json::to_string_pretty(&listed)?);
        return Ok(());
    }
    let forwarders = locks::forwarders(cluster).await?;
    let rows = listed.iter().map(|volume| {
        let replicas = volume.encoding.as_ref().unwrap_or(&volume.replicas).clone();
        let [size, used] = [volume.size, volume.used].map(|bytes| format_size(bytes).to_string());
        let holder = volume.holder.map(|it| ClientId(it.client)).or(forwarders.get(&VolumeId(volume.id)).copied());
        let holder = holder.map_or("-".to_owned(), |client| client.to_string());
        let health = volume.health.map_or("-", VolumeHealth::name).to_owned();
        [volume.name.clone(), size, replicas, volume.chunks.to_string(), volume.tier.to_string(), used, health, holder]
    });
    print_table(["NAME", "SIZE", "REPLICAS", "CHUNKS", "TIER", "USED", "HEALTH", "IN USE BY"], rows);
    Ok(())
}
