//! `get-attr` and `set-attr`: replication, placement, encoding, encryption and quotas of files and directories. Of
//! block volumes: `volume set`.

use super::directory;
use crate::context::{Context, unexpected};
use crate::exit::usage;
use anyhow::{Context as _, Result, bail};
use cairn_admin::protection::Protection;
use cairn_admin::quotas;
use cairn_client::LocalClient;
use cairn_fuse::MountEntry;
use cairn_types::InodeId;
use cairn_wire::mds::{DirEntry, InodeKind, MdsError, MdsReply, MdsRequest};
use clap::Args;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Options of `get-attr`.
#[derive(Args, Debug)]
pub struct GetAttrArgs {
    /// File or directory on a mount, or with -p a path inside the cluster.
    path: PathBuf,
    /// Interprets the path relative to the cluster's root; no mount is needed.
    #[arg(short = 'p')]
    in_cluster: bool,
}

/// Options of `set-attr`.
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
    /// `chunk-size=SIZE`; on a directory, `quota-bytes=SIZE|none` and `quota-files=N|none`; on an empty one,
    /// `encryption=KEY|none`.
    #[arg(required = true)]
    pairs: Vec<String>,
}

/// Attributes as they are typed.
///
/// # Errors
/// When one is not `key=value`.
pub fn parse(words: &[String]) -> Result<Vec<(String, String)>> {
    let pair = |word: &String| match word.split_once('=') {
        // The guide also writes the path and the attribute as one word: `set-attr -p /failure-domain=host`.
        Some((key, value)) => {
            Ok(super::placement::normalize((key.trim_start_matches('/').to_owned(), value.to_owned())))
        }
        None => Err(usage(format!("`{word}` is not key=value, as in replicas=3:2"))),
    };
    cairn_command::lists::warn_of_repeats(words);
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
    match client.call(MdsRequest::Resolve { path: path.clone() }).await.with_context(named)? {
        MdsReply::Attr(attr) => Ok(attr.inode),
        other => Err(unexpected(&other)),
    }
}

/// Runs `get-attr`.
pub fn get(context: &Context, args: &GetAttrArgs) -> Result<()> {
    let Target { context, inode } = target_of(context, &args.path, args.in_cluster)?;
    let pairs = context.with_local(async |local| {
        let inode = inode_of(&local.client, inode, &args.path).await?;
        match local.client.call(MdsRequest::AttributesGet { inode }).await? {
            MdsReply::Pairs(pairs) => {
                Ok([with_key_names(&local.client, pairs).await, directory::quota_pairs(local, inode).await?].concat())
            }
            other => Err(unexpected(&other)),
        }
    })?;
    if context.json() {
        let map: std::collections::BTreeMap<_, _> = pairs.into_iter().collect();
        println!("{}", serde_json::to_string_pretty(&map)?);
        return Ok(());
    }
    println!("Cluster {}, {}:", context.name()?, crate::quote::escape(&args.path.to_string_lossy()));
    pairs.iter().for_each(|(key, value)| println!("  {key}={}", crate::quote::escape(value)));
    Ok(())
}

/// Replaces the id of a key by its name, if the cluster has that key.
async fn with_key_names(client: &LocalClient, mut pairs: Vec<(String, String)>) -> Vec<(String, String)> {
    for (_, value) in pairs.iter_mut().filter(|(key, _)| key == "encryption") {
        let local = cairn_admin::Local { client: client.clone(), cluster: cairn_export::attach(client) };
        if let Ok(key) = cairn_admin::keys::find(&local, value).await {
            *value = key.name;
        }
    }
    pairs
}

/// Runs `set-attr`.
pub fn set(context: &Context, args: &SetAttrArgs) -> Result<()> {
    let (Some(limits), others) = directory::split_limits(&args.pairs)? else {
        return set_storage(context, args, &args.pairs);
    };
    if args.recursive {
        return Err(usage("a quota covers everything below its directory; set it without -R"));
    }
    let target = target_of(context, &args.path, args.in_cluster)?;
    let (inode, path) = target.context.with_local(async |local| {
        let inode = inode_of(&local.client, target.inode, &args.path).await?;
        quotas::check(local, limits).await?;
        let path = quotas::path_of(local, inode).await;
        Ok((
            inode,
            path.with_context(|| format!("set a quota on {}", crate::quote::escape(&args.path.to_string_lossy())))?,
        ))
    })?;
    if !others.is_empty() {
        set_storage(context, args, &others)?;
    }
    target.context.with_local(async |local| directory::set_limits(local, inode, &path, limits).await)
}

/// Sets the attributes that say how data is stored.
fn set_storage(context: &Context, args: &SetAttrArgs, words: &[String]) -> Result<()> {
    let pairs = parse(words)?;
    let Target { context, inode } = target_of(context, &args.path, args.in_cluster)?;
    let changed = context.block_on(async |client| {
        let pairs = with_key_ids(&client, pairs, words).await?;
        let mut queue = vec![inode_of(&client, inode, &args.path).await?];
        let (mut changed, mut lowered) = (0u64, false);
        let may_lower = pairs.iter().any(|(key, _)| ["replicas", "encoding", "failure-domain"].contains(&key.as_str()));
        while let Some(inode) = queue.pop() {
            let before = if may_lower && !lowered { Protection::of_inode(&client, inode).await.ok() } else { None };
            let outcome = client.call(MdsRequest::AttributesSet { inode, pairs: pairs.clone() }).await;
            // The first one is the path that was given; what was below it may be removed meanwhile.
            if changed > 0 && matches!(outcome, Err(MdsError::Posix(libc::ENOENT))) {
                continue;
            }
            outcome.with_context(|| {
                if changed == 0 {
                    "nothing was changed".to_owned()
                } else {
                    format!("{changed} files and directories were changed, then {inode} was refused")
                }
            })?;
            if changed == 0 {
                super::placement::warn_if_unmet(&client, inode).await;
                note_reach(&client, inode, &pairs, args.recursive).await?;
            }
            if let Some(before) = before
                && let Ok(after) = Protection::of_inode(&client, inode).await
            {
                let subject = format!("{}{}", if changed == 0 { "" } else { "data below " }, args.path.display());
                let warnings = after.warnings(before, &subject);
                lowered = !warnings.is_empty();
                super::volume::warn(warnings);
            }
            changed += 1;
            if args.recursive {
                queue.extend(children(&client, inode).await?);
            }
        }
        Ok(changed)
    })?;
    if args.recursive {
        eprintln!("{changed} files and directories changed");
    }
    Ok(())
}

/// Says what a change of a directory does not reach.
async fn note_reach(client: &LocalClient, inode: InodeId, pairs: &[(String, String)], recursive: bool) -> Result<()> {
    if !recursive
        && let Ok(MdsReply::Entries { entries, .. }) =
            client.call(MdsRequest::ReadDir { inode, cookie: 0, limit: 3, attributes: false }).await
        && entries.iter().any(|entry| !matches!(&entry.name[..], b"." | b".."))
    {
        eprintln!("note: what the directory holds already keeps its attributes; -R changes that too");
    }
    if inode != InodeId::ROOT {
        return Ok(());
    }
    let (volumes, _) = cairn_admin::volumes::list(&cairn_export::attach(client)).await?;
    let count = volumes.iter().filter(|it| !cairn_admin::volumes::is_internal(&it.name)).count();
    if count > 0 {
        eprintln!("note: new block volumes get this too, but {count} existing volume(s) stay as they are");
    }
    if let Some((key, _)) =
        pairs.iter().find(|(key, value)| key == "encoding" || (key == "encryption" && value != "none"))
    {
        eprintln!(
            "note: these do not get the {key} of the root directory: clones, replicas, volumes that are received or \
             moved here, volumes of Kubernetes, and the S3 store"
        );
    }
    Ok(())
}

/// Replaces the name of a key by its id. `typed` has the name in its own case.
async fn with_key_ids(
    client: &LocalClient,
    mut pairs: Vec<(String, String)>,
    typed: &[String],
) -> Result<Vec<(String, String)>> {
    for ((_, value), word) in
        pairs.iter_mut().zip(typed).filter(|((key, value), _)| key == "encryption" && value != "none")
    {
        let local = cairn_admin::Local { client: client.clone(), cluster: cairn_export::attach(client) };
        let name = word.split_once('=').map_or("", |(_, name)| name.trim());
        *value = cairn_admin::keys::id_of(&local, name).await?.to_string();
    }
    Ok(pairs)
}

async fn children(client: &LocalClient, inode: InodeId) -> Result<Vec<InodeId>> {
    let kinds = [InodeKind::File, InodeKind::Directory];
    Ok(entries(client, inode, false).await?.iter().filter(|it| kinds.contains(&it.kind)).map(|it| it.inode).collect())
}

pub(super) async fn entries(client: &LocalClient, inode: InodeId, attributes: bool) -> Result<Vec<DirEntry>> {
    let (mut found, mut cookie) = (Vec::new(), 0);
    loop {
        match client.call(MdsRequest::ReadDir { inode, cookie, limit: 1000, attributes }).await {
            Ok(MdsReply::Entries { entries, end }) => {
                cookie = entries.last().map_or(cookie, |entry| entry.cookie);
                found.extend(entries);
                if end {
                    return Ok(found);
                }
            }
            // A file, or a directory that was removed meanwhile.
            Err(MdsError::Posix(libc::ENOTDIR | libc::ENOENT)) => return Ok(found),
            Ok(other) => return Err(unexpected(&other)),
            Err(error) => return Err(error.into()),
        }
    }
}
