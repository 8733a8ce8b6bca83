//! `cairn file`: replication, placement, encoding, encryption and quotas of files and directories. Of block volumes:
//! `volume set`.

use super::directory;
use crate::context::Context;
use crate::exit::usage;
use crate::report::Report;
use anyhow::{Context as _, Result, bail};
use cairn_admin::attributes::{self, AttributeChange};
use cairn_admin::quotas;
use cairn_client::LocalClient;
use cairn_command::facts::{Destroys, Facts};
use cairn_fuse::MountEntry;
use cairn_types::InodeId;
use cairn_wire::mds::directory_snapshots::SNAPSHOTS_DIRECTORY;
use cairn_wire::mds::{MdsError, ask};
use clap::{Args, Subcommand};
use serde_json::json;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

const IN_SNAPSHOT: &str = "snapshots are read-only, and this command cannot reach into them. `cairn directory snapshot \
                           restore` clones their files, and `cairn file set -R` on their directory changes their \
                           redundancy";

/// Commands for files and directories.
#[derive(Subcommand, Debug)]
pub enum FileCommand {
    /// Shows the attributes of a file or directory on a mount.
    #[command(add = Facts::READS)]
    Show(GetAttrArgs),
    /// Sets attributes of a file or directory, such as `replicas=3:2` or `failure-domain=host`.
    #[command(add = Facts::changes("PATCH /files/attributes", Destroys::Nothing))]
    Set(SetAttrArgs),
    /// Copies a file instantly, also while it is in use; the two share their data until they are written.
    #[command(add = Facts::changes("POST /files/clones", Destroys::Nothing))]
    Clone(super::clone::CloneArgs),
}

/// Options of `file show`.
#[derive(Args, Debug)]
pub struct GetAttrArgs {
    /// File or directory on a mount, or with -p a path inside the cluster.
    path: PathBuf,
    /// Interprets the path relative to the cluster's root; no mount is needed.
    #[arg(short = 'p')]
    in_cluster: bool,
}

/// Options of `file set`.
#[derive(Args, Debug)]
pub struct SetAttrArgs {
    /// Also changes all files and directories below the path.
    #[arg(short = 'R')]
    recursive: bool,
    /// Interprets the path relative to the cluster's root; no mount is needed.
    #[arg(short = 'p')]
    in_cluster: bool,
    /// File or directory on a mount, or with -p a path inside the cluster.
    path: PathBuf,
    /// `replicas=N[:M]` or `encoding=M+N`, `failure-domain=disk|host|rack|row|room|site`, `tier=0..3`,
    /// `chunk-size=SIZE`, `compression=zstd|none`; on a directory, `quota-bytes=SIZE|none` and `quota-files=N|none`; on
    /// an empty one, `encryption=KEY|none`.
    #[arg(required = true)]
    pairs: Vec<String>,
}

/// Attributes as they are typed.
///
/// # Errors
/// When one is not `key=value`.
pub fn parse(words: &[String]) -> Result<Vec<(String, String)>> {
    let pair = |word: &String| match word.split_once('=') {
        // The guide also writes the path and the attribute as one word: `file set -p /failure-domain=host`.
        Some((key, value)) => Ok(super::placement::normalize(key.trim_start_matches('/'), value.to_owned())),
        None => Err(usage(format!("`{word}` is not key=value, as in replicas=3:2"))),
    };
    cairn_command::lists::refuse_repeats(words)?;
    words.iter().map(pair).collect()
}

/// The cluster and inode that a path argument refers to.
pub(super) struct Target {
    pub context: Context,
    /// None with `-p`: the metadata servers resolve the path.
    pub inode: Option<InodeId>,
}

/// A path on a mount belongs to that mount's cluster, and its inode number is the cluster's.
pub(super) fn target_of(context: &Context, path: &Path, in_cluster: bool) -> Result<Target> {
    if in_cluster {
        return Ok(Target { context: context.clone(), inode: None });
    }
    let shown = path.display();
    let meta = std::fs::symlink_metadata(path).with_context(|| format!("access {shown}"))?;
    let Some(cluster) = MountEntry::of_device(meta.dev()).and_then(|mount| mount.cluster(path)) else {
        bail!("{shown} is not on a mounted cluster; mount it, or use -p with a path inside the cluster");
    };
    if cairn_vfs::snapshots::is_shown_in_snapshot(meta.ino()) {
        bail!("{shown}: {IN_SNAPSHOT}");
    }
    let context = context.or_cluster(&cluster);
    let named = context.name()?;
    if named != cluster {
        // The same inode number is another file there.
        return Err(usage(format!(
            "{shown} is on a mount of cairn://{cluster}, but cluster {named} is selected; omit -c and unset \
             CAIRN_CLUSTER, or use -p with a path inside the cluster"
        )));
    }
    Ok(Target { context, inode: Some(InodeId(meta.ino())) })
}

pub(super) async fn inode_of(client: &LocalClient, known: Option<InodeId>, path: &Path) -> Result<InodeId> {
    if let Some(inode) = known {
        return Ok(inode);
    }
    let path = std::os::unix::ffi::OsStrExt::as_bytes(path.as_os_str()).to_vec();
    let named = || format!("look up {} in the cluster", String::from_utf8_lossy(&path));
    let found = client.ask(ask::Resolve { path: path.clone() }).await;
    let names_snapshots = path.split(|byte| *byte == b'/').any(|name| name == SNAPSHOTS_DIRECTORY);
    if names_snapshots && matches!(found, Err(MdsError::Posix(libc::ENOENT))) {
        bail!("{}: it is not in the live tree; {IN_SNAPSHOT}", named());
    }
    Ok(found.with_context(named)?.inode)
}

pub fn run(context: &Context, command: &FileCommand) -> Result<Report> {
    match command {
        FileCommand::Show(args) => get(context, args),
        FileCommand::Set(args) => Ok(Report::json(json!(set_all(context, args)?))),
        FileCommand::Clone(args) => super::clone::run(context, args),
    }
}

fn get(context: &Context, args: &GetAttrArgs) -> Result<Report> {
    let Target { context, inode } = target_of(context, &args.path, args.in_cluster)?;
    let pairs = context.with_local(async |local| {
        Ok(attributes::get(local, inode_of(&local.client, inode, &args.path).await?).await?)
    })?;
    let title = format!("Cluster {}, {}:", context.name()?, crate::quote::escape(&args.path.to_string_lossy()));
    Ok(Report::new(std::collections::BTreeMap::from_iter(pairs.clone()), move |_| {
        println!("{title}");
        pairs.iter().for_each(|(key, value)| println!("  {key}={}", crate::quote::escape(value)));
    }))
}

pub(super) fn set_in_cluster(context: &Context, path: PathBuf, pairs: Vec<String>, recursive: bool) -> Result<Report> {
    Ok(Report::json(json!(set_all(context, &SetAttrArgs { recursive, in_cluster: true, path, pairs })?)))
}

fn set_all(context: &Context, args: &SetAttrArgs) -> Result<AttributeChange> {
    let (Some(limits), others) = directory::split_limits(&args.pairs)? else {
        return set_storage(context, args, &args.pairs);
    };
    if args.recursive {
        return Err(usage("a quota covers everything below its directory; set it without -R"));
    }
    let target = target_of(context, &args.path, args.in_cluster)?;
    let (inode, path) = target.context.with_local(async |local| {
        let inode = inode_of(&local.client, target.inode, &args.path).await?;
        quotas::check(limits)?;
        let path = quotas::path_of(local, inode).await;
        Ok((
            inode,
            path.with_context(|| format!("set a quota on {}", crate::quote::escape(&args.path.to_string_lossy())))?,
        ))
    })?;
    let change = if others.is_empty() {
        AttributeChange { changed: 1, ..AttributeChange::default() }
    } else {
        set_storage(context, args, &others)?
    };
    target.context.with_local(async |local| directory::set_limits(local, inode, &path, limits).await)?;
    Ok(change)
}

/// Sets the attributes that say how data is stored.
fn set_storage(context: &Context, args: &SetAttrArgs, words: &[String]) -> Result<AttributeChange> {
    let mut pairs = parse(words)?;
    for ((key, value), word) in pairs.iter_mut().zip(words) {
        // The name of a key keeps its case.
        if key == "encryption" && value != "none" {
            *value = word.split_once('=').map_or("", |(_, name)| name.trim()).to_owned();
        }
    }
    let Target { context, inode } = target_of(context, &args.path, args.in_cluster)?;
    let mut change = AttributeChange::default();
    let outcome = context.with_local(async |local| {
        let inode = inode_of(&local.client, inode, &args.path).await?;
        let name = args.path.to_string_lossy();
        Ok(attributes::set(local, inode, &name, pairs, args.recursive, &mut change).await?)
    });
    super::volume::warn(change.warnings.clone());
    change.notes.iter().for_each(|note| eprintln!("note: {note}"));
    match change.extent() {
        Some(extent) => outcome.context(extent)?,
        None => outcome?,
    }
    if args.recursive {
        eprintln!("{} files and directories changed", change.changed);
    }
    Ok(change)
}
