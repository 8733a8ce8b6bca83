//! `cairn snapshot …`: snapshots of block volumes.

mod list;
pub(super) mod stream;

use super::job;
use crate::confirm;
use crate::context::Context;
use crate::exit::usage;
use crate::quote::shell;
use crate::report::{Listing, Report};
use anyhow::{Context as _, Result};
use cairn_admin::access::Scope;
use cairn_admin::freeze::{self, SnapshotMarks};
use cairn_admin::snapshot_protection::{self, Protected};
use cairn_admin::snapshots;
use cairn_command::facts::{Destroys, Facts, Mark, Stdout};
use cairn_env::block::Extent;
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
        override_usage = "cairn snapshot create <VOLUME> <NAME>\n       cairn snapshot create --group <VOLUME>... [--name] <NAME>"
    )]
    #[command(add = Facts::changes("POST /snapshots", Destroys::Nothing).for_operators())]
    Create {
        /// The volume, then the name of the snapshot.
        #[arg(required = true, value_name = "VOLUME NAME", add = Mark::Volume)]
        words: Vec<String>,
        /// Takes several volumes at one instant, whichever clients hold them.
        #[arg(long)]
        group: bool,
        /// The name of the snapshot. All other words are then volumes.
        #[arg(long)]
        name: Option<String>,
        /// Freezes the file systems of each running guest while its snapshot is taken.
        #[arg(long)]
        freeze: bool,
    },
    /// Lists the snapshots of one volume or of all.
    #[command(add = Facts::READS.for_viewers())]
    List {
        /// Name or id of the volume.
        #[arg(add = Mark::Volume)]
        volume: Option<String>,
        /// Shows which snapshots and volumes descend from which.
        #[arg(long)]
        tree: bool,
    },
    /// Shows one snapshot, with the space it uses.
    #[command(add = Facts::READS.for_viewers())]
    Show {
        /// The snapshot.
        #[arg(value_name = "VOLUME@NAME")]
        snapshot: String,
        /// Counts the space however long that takes, instead of for 5 s.
        #[arg(long)]
        wait: bool,
    },
    /// Renames a snapshot.
    #[command(add = Facts::changes("PATCH /volumes/{volume}/snapshots/{name}", Destroys::Nothing).for_operators())]
    Rename {
        /// The snapshot.
        #[arg(value_name = "VOLUME@NAME")]
        snapshot: String,
        /// New name.
        new_name: String,
    },
    /// Deletes snapshots, in any order. Clones are not affected. An agent frees the space.
    #[command(add = Facts::changes("DELETE /volumes/{volume}/snapshots/{name}", Destroys::Named).for_operators())]
    Delete {
        /// The snapshots.
        #[arg(required = true, value_name = "VOLUME@NAME")]
        snapshots: Vec<String>,
        /// Does not ask for confirmation on a terminal.
        #[arg(short = 'y', long)]
        yes: bool,
    },
    /// Protects snapshots from deletion, by a user or a policy. Their volumes cannot be deleted either.
    #[command(
        add = Facts::changes("PUT /volumes/{volume}/snapshots/{name}/protection", Destroys::Nothing).for_operators()
    )]
    Protect {
        /// The snapshots.
        #[arg(required = true, value_name = "VOLUME@NAME")]
        snapshots: Vec<String>,
    },
    /// Lifts the protection of snapshots.
    #[command(
        add = Facts::changes("DELETE /volumes/{volume}/snapshots/{name}/protection", Destroys::Nothing).for_operators()
    )]
    Unprotect {
        /// The snapshots.
        #[arg(required = true, value_name = "VOLUME@NAME")]
        snapshots: Vec<String>,
    },
    /// Lists the extents in which two snapshots may differ.
    #[command(add = Facts::READS.for_operators().stdout(Stdout::Stream))]
    Diff {
        /// A snapshot or a volume.
        #[arg(add = Mark::Volume)]
        from: String,
        /// Another one. An extent is listed as `zero` where this one reads as zeros.
        #[arg(add = Mark::Volume)]
        to: String,
    },
    /// Writes a snapshot to standard output as a checksummed stream.
    #[command(add = Facts::READS.data_if(|it| !it.contains_id("file")))]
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
    #[command(add = Facts::changes("POST /snapshot-imports", Destroys::Named))]
    Receive {
        /// Name of the volume.
        #[arg(add = Mark::Volume)]
        volume: String,
        /// Discards what was written to the volume since its last snapshot.
        #[arg(long)]
        force: bool,
        /// With `none`, a stream that is not encrypted may create a volume although the root directory has a key.
        #[arg(long, value_name = "KEY", value_parser = [cairn_admin::inheritance::NO_KEY])]
        encrypt: Option<String>,
        /// Reads this file instead of standard input.
        #[arg(long)]
        file: Option<PathBuf>,
    },
}

pub fn run(context: &Context, verb: &SnapshotVerb) -> Result<Report> {
    match verb {
        SnapshotVerb::Create { words, group, name, freeze } => create(context, words, *group, name.as_deref(), *freeze),
        SnapshotVerb::List { volume, tree } => list::run(context, volume.as_deref(), *tree),
        SnapshotVerb::Show { snapshot, wait } => list::info(context, snapshot, *wait),
        SnapshotVerb::Rename { snapshot, new_name } => context.with_cluster(async |_, cluster| {
            let old = cluster.snapshot(snapshot).await?;
            let marks = SnapshotMarks::read(cluster, Some(old.volume)).await?;
            Ok(list::one(marks.describe(&snapshots::rename(cluster, &old, new_name).await?)))
        }),
        SnapshotVerb::Delete { snapshots, yes } => delete(context, snapshots, *yes).map(Report::from),
        SnapshotVerb::Protect { snapshots } => set_protection(context, snapshots, true).map(Report::from),
        SnapshotVerb::Unprotect { snapshots } => set_protection(context, snapshots, false).map(Report::from),
        SnapshotVerb::Diff { from, to } => {
            context.with_cluster(async |_, cluster| diff(context, cluster, from, to).await)
        }
        SnapshotVerb::Send { snapshot, from, file } => {
            stream::send(context, snapshot, from.as_deref(), file.as_deref()).map(Report::from)
        }
        SnapshotVerb::Receive { volume, force, encrypt, file } => {
            stream::receive(context, volume, *force, encrypt.as_deref(), file.as_deref())
        }
    }
}

/// Finds a snapshot, and finishes it if its creation was interrupted.
pub(super) async fn finished(cluster: &Cluster, name: &str) -> Result<SnapshotInfo> {
    let snapshot = cluster.snapshot(name).await?;
    snapshots::finish(cluster, &snapshot).await?;
    Ok(snapshot)
}

/// The volumes and the name that the words of `snapshot create` give.
pub fn split_words<'a>(words: &'a [String], group: bool, named: Option<&'a str>) -> Result<(Vec<&'a str>, &'a str)> {
    let words: Vec<&str> = match (words, named) {
        ([one], None) => one.rsplit_once('@').map_or(vec![one], |(volume, name)| vec![volume, name]),
        _ => words.iter().map(String::as_str).chain(named).collect(),
    };
    match words.split_last() {
        Some((_, [])) | None => Err(usage("give a volume and a name, as in `cairn snapshot create vm1 monday`")),
        Some((_, [_, _, ..])) if !group => Err(usage("add --group to take several volumes at one instant")),
        Some((name, volumes)) => Ok((volumes.to_vec(), name)),
    }
}

/// In a group, a word with commas is a list of volumes, unless a volume has that name.
pub async fn expand_lists(cluster: &Cluster, words: &[&str], group: bool) -> Vec<String> {
    let mut volumes = Vec::new();
    for &word in words {
        if group && word.contains(',') && cluster.volume(word).await.is_err() {
            volumes.extend(word.split(',').map(|name| name.trim().to_owned()));
        } else {
            volumes.push(word.to_owned());
        }
    }
    volumes
}

fn create(context: &Context, words: &[String], group: bool, named: Option<&str>, freeze: bool) -> Result<Report> {
    let may_be_volume = named.is_none() && words.len() > 1;
    let (names, name) = split_words(words, group, named)?;
    context.with_local(async |local| {
        let cluster = &local.cluster;
        if may_be_volume {
            check_name_is_no_volume(cluster, &names, name, group).await?;
        }
        let volumes = expand_lists(cluster, &names, group).await;
        let snapshots = freeze::snapshot(local, &Scope::ALL, &volumes, name, freeze).await?.describe()?;
        Ok(if group {
            Report::new(snapshots, |snapshots| snapshots.iter().for_each(list::print_one))
        } else {
            list::one(snapshots.into_iter().next().context("no snapshot was taken")?)
        })
    })
}

/// The last word is the name of the snapshot. If it names a volume, the name has probably been forgotten.
async fn check_name_is_no_volume(cluster: &Cluster, volumes: &[&str], name: &str, group: bool) -> Result<()> {
    let Ok(other) = cluster.volume(name).await else { return Ok(()) };
    let volumes = volumes.iter().map(shell).collect::<Vec<_>>().join(" ");
    let last = shell(name);
    let choices =
        format!("write `--group {volumes} {last} --name NAME` to include it, or `--name {last}` if that is the name");
    if group && other.name == name {
        return Err(usage(format!("{name} is a volume, so it is unclear whether it names the snapshot; {choices}")));
    }
    // A script may well number its snapshots, or name one after the clone that it is for.
    if group || other.name == name {
        eprintln!("warning: {name} is taken as the name of the snapshot, but is also a volume; {choices}");
    }
    Ok(())
}

fn delete(context: &Context, names: &[String], yes: bool) -> Result<()> {
    let mut snapshots = context.with_cluster(async |_, cluster| {
        let snapshots = futures::future::try_join_all(names.iter().map(|name| cluster.snapshot(name))).await?;
        let protected = Protected::read(cluster, None).await?;
        snapshots.iter().try_for_each(|snapshot| protected.check(snapshot))?;
        Ok(snapshots)
    })?;
    snapshots.sort_by_key(|snapshot| snapshot.layer);
    snapshots.dedup_by_key(|snapshot| snapshot.layer);
    confirm::on_terminal(yes, &format!("this deletes {}", names.join(", ")))?;
    context.with_cluster(async |client, cluster| {
        for snapshot in &snapshots {
            cluster.delete_snapshot(snapshot.layer).await?;
        }
        job::warn_without_agent(client, cluster).await
    })
}

fn set_protection(context: &Context, names: &[String], is_protected: bool) -> Result<()> {
    let malformed = |name: &str| usage(format!("`{name}` does not name a snapshot; write VOLUME@NAME"));
    let parts = names.iter().map(|name| name.rsplit_once('@').ok_or_else(|| malformed(name)));
    let parts: Vec<(&str, &str)> = parts.collect::<Result<_>>()?;
    context.with_local(async |local| {
        let found =
            parts.iter().map(|(volume, name)| snapshot_protection::find(&local.cluster, &Scope::ALL, volume, name));
        for snapshot in futures::future::try_join_all(found).await? {
            if is_protected {
                snapshot_protection::protect(local, &Scope::ALL, &snapshot).await?
            } else {
                snapshot_protection::unprotect(local, &Scope::ALL, &snapshot).await?
            }
        }
        Ok(())
    })
}

async fn diff(context: &Context, cluster: &Cluster, from: &str, to: &str) -> Result<Report> {
    let from = cluster.resolve(from).await?.chain_of();
    let to = cluster.resolve(to).await?.chain_of();
    let mut diff = Diff::new(cluster, Some(from), to).await?;
    let listing = Listing::<Extent> {
        heading: format!("{:>16} {:>14}  TYPE", "OFFSET", "LENGTH"),
        row: |it| format!("{:>16} {:>14}  {}", it.offset, it.len, kind_of(it)),
        describe: |it| json!({"offset": it.offset, "length": it.len, "type": kind_of(it)}),
    };
    // Printed as they come: a diff may have millions of extents.
    let mut stream = listing.stream_array(context.json());
    while let Some(extents) = diff.next().await? {
        // On another thread, so that the session is renewed while a pager holds the output up.
        let print = move || {
            stream.print(&extents);
            stream
        };
        stream = blocking::unblock(print).await;
    }
    Ok(stream.finish())
}

fn kind_of(extent: &Extent) -> &'static str {
    if extent.data { "data" } else { "zero" }
}
