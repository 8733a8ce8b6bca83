//! Printing snapshots: one, a table, or the tree.

use crate::context::Context;
use crate::quote::escape;
use crate::report::Report;
use crate::table::print_table;
use crate::units::format_time;
use crate::verbs::volume::show;
use anyhow::Result;
use cairn_admin::freeze::SnapshotMarks;
use cairn_admin::snapshots::Snapshot;
use cairn_admin::trash;
use cairn_export::Cluster;
use cairn_types::{LayerId, Timestamp, VolumeId, format_size};
use cairn_wire::mds::layers::{ChainOf, SnapshotInfo};
use std::collections::BTreeMap;

fn full_name(snapshot: &SnapshotInfo) -> String {
    escape(&format!("{}@{}", snapshot.volume_name, snapshot.label.name)).into_owned()
}

pub(super) fn one(snapshot: Snapshot) -> Report {
    Report::new(snapshot, |snapshot| print_one(&snapshot))
}

pub(super) fn print_one(snapshot: &Snapshot) {
    println!("snapshot        {}", escape(&format!("{}@{}", snapshot.volume, snapshot.name)));
    println!("global id       {}", snapshot.global_id);
    println!("size            {} ({} bytes)", format_size(snapshot.size), snapshot.size);
    println!("created         {}", format_time(Timestamp::from_nanos(snapshot.created_ns)));
    println!("state           {}", snapshot.state);
    if snapshot.protected {
        println!("protected       yes");
    }
    if snapshot.guest_frozen {
        println!("guest frozen    yes");
    }
}

fn print_many(snapshots: &[SnapshotInfo], marks: &SnapshotMarks) {
    let names: BTreeMap<LayerId, String> =
        snapshots.iter().map(|snapshot| (snapshot.layer, full_name(snapshot))).collect();
    let row = |snapshot: &SnapshotInfo| {
        let parent =
            snapshot.parent.map_or("-", |parent| names.get(&parent).map_or("(another volume)", String::as_str));
        let size = format_size(snapshot.size).to_string();
        let created = format_time(Timestamp::from_nanos(snapshot.label.created_ns));
        let state = if marks.describe(snapshot).protected { "protected" } else { Snapshot::from(snapshot).state };
        [names[&snapshot.layer].clone(), size, created, state.to_owned(), parent.to_owned()]
    };
    print_table(["SNAPSHOT", "SIZE", "CREATED", "STATE", "PARENT"], snapshots.iter().map(row));
}

pub(super) fn info(context: &Context, name: &str, wait: bool) -> Result<Report> {
    let (marks, snapshot, ancestors, usage) = context.with_cluster(async |_, cluster| {
        let snapshot = cluster.snapshot(name).await?;
        let mut ancestors: Vec<String> = Vec::new();
        let mut volume = (snapshot.volume, snapshot.volume_name.clone());
        for layer in cluster.chain(ChainOf::Layer(snapshot.layer)).await?.layers.into_iter().skip(1) {
            let Some(label) = layer.snapshot else { continue };
            if layer.volume != volume.0 {
                volume = (layer.volume, cluster.volume(&layer.volume.0.to_string()).await?.name);
            }
            ancestors.push(format!("{}@{}", volume.1, label.name));
        }
        let space = show::space(cluster, snapshot.volume, wait).await;
        let usage = space.and_then(|space| space.snapshots.get(&snapshot.layer).copied());
        Ok((SnapshotMarks::read(cluster, Some(snapshot.volume)).await?, snapshot, ancestors, usage))
    })?;
    let mut json = serde_json::to_value(marks.describe(&snapshot))?;
    json["ancestors"] = ancestors.clone().into();
    json["space"] = show::usage_json(usage.as_ref());
    Ok(Report::new(json, move |_| {
        print_one(&marks.describe(&snapshot));
        println!(
            "ancestors       {}",
            if ancestors.is_empty() { "none".into() } else { escape(&ancestors.join(", ")).into_owned() }
        );
        usage.iter().for_each(|usage| println!("space           {}", show::usage_text(usage)));
    }))
}

pub(super) fn run(context: &Context, volume: Option<&str>, tree: bool) -> Result<Report> {
    let is_tree = tree && !context.json();
    let (volume, snapshots, marks, heads) = context.with_cluster(async |_, cluster| {
        let volume = match volume {
            Some(name) => Some(cluster.volume(name).await?.volume),
            None => None,
        };
        // The tree of a volume includes its clones and their snapshots.
        let mut snapshots = cluster.snapshots(volume.filter(|_| !is_tree)).await?;
        snapshots.retain(|it| !trash::hides(it) || Some(it.volume) == volume);
        Ok((
            volume,
            snapshots,
            SnapshotMarks::read(cluster, volume).await?,
            if is_tree { heads(cluster).await? } else { Vec::new() },
        ))
    })?;
    let described = Vec::from_iter(snapshots.iter().map(|it| marks.describe(it)));
    Ok(Report::new(described, move |_| {
        if is_tree {
            tree_lines(&snapshots, &heads, volume).iter().for_each(|line| println!("{line}"))
        } else {
            print_many(&snapshots, &marks)
        }
    }))
}

/// The volumes that descend from a snapshot, with that snapshot.
async fn heads(cluster: &Cluster) -> Result<Vec<(LayerId, String)>> {
    let (volumes, details) = cairn_admin::volumes::list(cluster).await?;
    Ok(volumes.into_iter().zip(details).filter_map(|(info, details)| Some((details.parent?, info.name))).collect())
}

/// Snapshots that follow each other stand in one column; a branch is indented below the snapshot it starts from.
fn tree_lines(snapshots: &[SnapshotInfo], heads: &[(LayerId, String)], volume: Option<VolumeId>) -> Vec<String> {
    let by_id: BTreeMap<LayerId, &SnapshotInfo> = snapshots.iter().map(|snapshot| (snapshot.layer, snapshot)).collect();
    // Each child: whether it continues the line of its parent's volume, its layer, and its text.
    let mut children: BTreeMap<LayerId, Vec<(bool, Option<LayerId>, String)>> = BTreeMap::new();
    let mut pending = Vec::new();
    let line = |snapshot: &SnapshotInfo| {
        format!("{}  {}", full_name(snapshot), format_time(Timestamp::from_nanos(snapshot.label.created_ns)))
    };
    for snapshot in snapshots {
        let parent = snapshot.parent.and_then(|parent| by_id.get(&parent));
        let continues = parent.is_some_and(|parent| parent.volume == snapshot.volume);
        if volume.map_or(parent.is_none(), |volume| snapshot.volume == volume && !continues) {
            pending.push((String::new(), String::new(), Some(snapshot.layer), line(snapshot)));
        } else if let Some(parent) = parent {
            children.entry(parent.layer).or_default().push((continues, Some(snapshot.layer), line(snapshot)));
        }
    }
    for (parent, name) in heads {
        let continues = by_id.get(parent).is_some_and(|parent| parent.volume_name == *name);
        children.entry(*parent).or_default().push((continues, None, format!("{}  (volume)", escape(name))));
    }
    pending.reverse();
    let mut lines = Vec::new();
    while let Some((lead, indent, layer, text)) = pending.pop() {
        lines.push(format!("{lead}{text}"));
        let mut below = layer.and_then(|layer| children.remove(&layer)).unwrap_or_default();
        below.sort_by_key(|(continues, ..)| *continues);
        if let Some((_, layer, text)) = below.pop_if(|(continues, ..)| *continues) {
            pending.push((indent.clone(), indent.clone(), layer, text));
        }
        for (position, (_, layer, text)) in below.into_iter().rev().enumerate() {
            let (lead, rest) = if position == 0 { (" └─ ", "    ") } else { (" ├─ ", " │  ") };
            pending.push((format!("{indent}{lead}"), format!("{indent}{rest}"), layer, text));
        }
    }
    lines
}
