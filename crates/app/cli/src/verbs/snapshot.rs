//! `cairn snapshot …`: snapshots of block volumes.

mod list;
pub(super) mod stream;

use super::job;
use crate::confirm;
use crate::context::Context;
use crate::exit::usage;
use anyhow::{Result, bail};
use cairn_admin::access::Scope;
use cairn_admin::snapshots;
use cairn_export::Cluster;
use cairn_layers::admin::Diff;
use cairn_wire::mds::layers::SnapshotInfo;
use clap::Subcommand;
use serde_json::json;
use std::path::PathBuf;

/// Commands for snapshots. A snapshot is given as VOLUME@NAME.
#[derive(Subcommand, Debug)]
pub enum SnapshotVerb {
    /// Takes a crash-consistent snapshot, also of a volume in use. Nothing is copied.
    #[command(
        override_usage = "cairn snapshot create <VOLUME> <NAME>\n       cairn snapshot create --group <VOLUME>... <NAME>"
    )]
    Create {
        /// The volume, then the name of the snapshot.
        #[arg(required = true, value_name = "VOLUME NAME")]
        words: Vec<String>,
        /// Takes several volumes at one instant, whichever clients hold them.
        #[arg(long)]
        group: bool,
    },
    /// Lists the snapshots of one volume or of all.
    List {
        /// Name or id of the volume.
        volume: Option<String>,
        /// Shows which snapshots and volumes descend from which.
        #[arg(long)]
        tree: bool,
    },
    /// Shows one snapshot, with the space it uses.
    Info {
        /// The snapshot.
        #[arg(value_name = "VOLUME@NAME")]
        snapshot: String,
        /// Counts the space however long that takes, instead of for 5 s.
        #[arg(long)]
        wait: bool,
    },
    /// Renames a snapshot.
    Rename {
        /// The snapshot.
        #[arg(value_name = "VOLUME@NAME")]
        snapshot: String,
        /// New name.
        new_name: String,
    },
    /// Deletes snapshots, in any order. Clones are not affected. An agent frees the space.
    Delete {
        /// The snapshots.
        #[arg(required = true, value_name = "VOLUME@NAME")]
        snapshots: Vec<String>,
        /// Does not ask for confirmation on a terminal.
        #[arg(short = 'y', long)]
        yes: bool,
    },
    /// Lists the extents in which two snapshots may differ.
    Diff {
        /// A snapshot or a volume.
        from: String,
        /// Another one. An extent is listed as `zero` where this one reads as zeros.
        to: String,
    },
    /// Writes a snapshot to standard output as a checksummed stream.
    Send {
        /// The snapshot.
        #[arg(value_name = "VOLUME@NAME")]
        snapshot: String,
        /// Sends only what differs from this snapshot, which the receiver must have.
        #[arg(long, value_name = "VOLUME@OLDER")]
        from: Option<String>,
        /// Writes to this file, which must not exist, instead of standard output.
        #[arg(long)]
        file: Option<PathBuf>,
    },
    /// Reads a stream from standard input. A full stream creates the volume; an incremental one advances it.
    Receive {
        /// Name of the volume.
        volume: String,
        /// Discards what was written to the volume since its last snapshot.
        #[arg(long)]
        force: bool,
        /// Reads this file instead of standard input.
        #[arg(long)]
        file: Option<PathBuf>,
    },
}

/// Runs the command.
pub fn run(context: &Context, verb: &SnapshotVerb) -> Result<()> {
    match verb {
        SnapshotVerb::Create { words, group } => create(context, words, *group),
        SnapshotVerb::List { volume, tree } => list::run(context, volume.as_deref(), *tree),
        SnapshotVerb::Info { snapshot, wait } => list::info(context, snapshot, *wait),
        SnapshotVerb::Rename { snapshot, new_name } => context.with_cluster(async |_, cluster| {
            list::print_one(context, &snapshots::rename(cluster, &cluster.snapshot(snapshot).await?, new_name).await?)
        }),
        SnapshotVerb::Delete { snapshots, yes } => delete(context, snapshots, *yes),
        SnapshotVerb::Diff { from, to } => {
            context.with_cluster(async |_, cluster| diff(context, cluster, from, to).await)
        }
        SnapshotVerb::Send { snapshot, from, file } => {
            stream::send(context, snapshot, from.as_deref(), file.as_deref())
        }
        SnapshotVerb::Receive { volume, force, file } => stream::receive(context, volume, *force, file.as_deref()),
    }
}

/// Finds a snapshot, and finishes it if its creation was interrupted.
pub(super) async fn finished(cluster: &Cluster, name: &str) -> Result<SnapshotInfo> {
    let snapshot = cluster.snapshot(name).await?;
    snapshots::finish(cluster, &snapshot).await?;
    Ok(snapshot)
}

fn create(context: &Context, words: &[String], group: bool) -> Result<()> {
    let words: Vec<&str> = match words {
        [one] => one.rsplit_once('@').map_or(vec![one], |(volume, name)| vec![volume, name]),
        _ => words.iter().map(String::as_str).collect(),
    };
    let (name, names) = match words.split_last() {
        Some((_, [])) | None => {
            return Err(usage("give a volume and a name, as in `cairn snapshot create vm1 monday`"));
        }
        Some((_, [_, _, ..])) if !group => return Err(usage("add --group to take several volumes at one instant")),
        Some(split) => split,
    };
    context.with_cluster(async |_, cluster| {
        let mut volumes: Vec<String> = Vec::new();
        for word in names {
            let list = group && word.contains(',') && cluster.volume(word).await.is_err();
            for name in if list { word.split(',').map(str::trim).collect() } else { vec![*word] } {
                volumes.push(name.to_owned());
            }
        }
        let snapshots = snapshots::create(cluster, &Scope::ALL, &volumes, name).await?;
        if group && context.json() {
            return list::print_many(context, &snapshots);
        }
        snapshots.iter().try_for_each(|snapshot| list::print_one(context, snapshot))
    })
}

fn delete(context: &Context, names: &[String], yes: bool) -> Result<()> {
    let mut snapshots = context.with_cluster(async |_, cluster| {
        Ok(futures::future::try_join_all(names.iter().map(|name| cluster.snapshot(name))).await?)
    })?;
    snapshots.sort_by_key(|snapshot| snapshot.layer);
    snapshots.dedup_by_key(|snapshot| snapshot.layer);
    if !yes && confirm::ask(&format!("Delete {}?", names.join(", ")))? == Some(false) {
        bail!("nothing was deleted");
    }
    context.with_cluster(async |client, cluster| {
        for snapshot in &snapshots {
            cluster.delete_snapshot(snapshot.layer).await?;
        }
        job::warn_without_agent(client, cluster).await
    })
}

async fn diff(context: &Context, cluster: &Cluster, from: &str, to: &str) -> Result<()> {
    let (from, to) = (cluster.resolve(from).await?.chain_of(), cluster.resolve(to).await?.chain_of());
    let mut diff = Diff::new(cluster, Some(from), to).await?;
    // Printed as they come: a diff may have millions of extents.
    let mut lines =
        vec![if context.json() { "[".to_owned() } else { format!("{:>16} {:>14}  TYPE", "OFFSET", "LENGTH") }];
    let mut separator = ' ';
    while let Some(extents) = diff.next().await? {
        lines.extend(extents.iter().map(|extent| {
            let kind = if extent.data { "data" } else { "zero" };
            match context.json() {
                true => format!(
                    "{} {}",
                    std::mem::replace(&mut separator, ','),
                    json!({"offset": extent.offset, "length": extent.len, "type": kind})
                ),
                false => format!("{:>16} {:>14}  {kind}", extent.offset, extent.len),
            }
        }));
        // On another thread, so that the session is renewed while a pager holds the output up.
        let text = std::mem::take(&mut lines).join("\n");
        blocking::unblock(move || println!("{text}")).await;
    }
    lines.extend(context.json().then(|| "]".to_owned()));
    lines.iter().for_each(|line| println!("{line}"));
    Ok(())
}
