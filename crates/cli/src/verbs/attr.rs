//! `get-attr` and `set-attr`: replication and placement of files and directories. Of block volumes: `volume set`.

use crate::context::{Context, unexpected};
use crate::exit::usage;
use anyhow::{Context as _, Result, bail};
use cairn_client::LocalClient;
use cairn_types::InodeId;
use cairn_wire::mds::{InodeKind, MdsError, MdsReply, MdsRequest};
use clap::Args;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Options of `get-attr`.
#[derive(Args, Debug)]
pub struct GetAttrArgs {
    /// Directory or file on a mount; or with -p a path inside the cluster.
    path: PathBuf,
    /// The path is inside the cluster, from its root; nothing needs to be mounted.
    #[arg(short = 'p')]
    in_cluster: bool,
}

/// Options of `set-attr`.
#[derive(Args, Debug)]
pub struct SetAttrArgs {
    /// Everything below the path too.
    #[arg(short = 'R')]
    recursive: bool,
    /// The path is inside the cluster, from its root; nothing needs to be mounted.
    #[arg(short = 'p')]
    in_cluster: bool,
    /// Directory or file.
    path: PathBuf,
    /// `replicas=N[:M]`, `failure-domain=disk|host|rack|row|room|site`, `tier=0..3`, `chunk-size=SIZE`.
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
    words.iter().map(pair).collect()
}

/// What is mounted where a file of a cluster lies, as `cairn://NAME`.
fn source_of(meta: &std::fs::Metadata) -> Option<String> {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let device = format!("{}:{}", libc::major(meta.dev()), libc::minor(meta.dev()));
    let line = mounts.lines().find(|line| line.split(' ').nth(2) == Some(&device))?;
    Some(line.split_once(" - fuse.cairn ")?.1.split(' ').next()?.to_owned())
}

/// Finds the inode of a path; on a mount the inode number is the one of the cluster `name`.
async fn inode_of(client: &LocalClient, name: &str, path: &Path, in_cluster: bool) -> Result<InodeId> {
    if !in_cluster {
        let meta = std::fs::symlink_metadata(path).with_context(|| format!("look at {}", path.display()))?;
        let path = path.display();
        return match source_of(&meta) {
            Some(source) if source == format!("cairn://{name}") => Ok(InodeId(meta.ino())),
            // The same number is another file there.
            Some(source) => Err(usage(format!(
                "{path} is on a mount of {source}, and cluster {name} is asked: say with -c which one is meant, or use -p \
                 with a path inside the cluster"
            ))),
            None => bail!("{path} is not on a mounted cluster; mount it, or use -p with a path inside the cluster"),
        };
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
    let pairs = context.block_on(async |client| {
        let inode = inode_of(&client, context.name()?, &args.path, args.in_cluster).await?;
        match client.call(MdsRequest::AttributesGet { inode }).await? {
            MdsReply::Pairs(pairs) => Ok(pairs),
            other => Err(unexpected(&other)),
        }
    })?;
    if context.json() {
        let map: std::collections::BTreeMap<_, _> = pairs.into_iter().collect();
        println!("{}", serde_json::to_string_pretty(&map)?);
        return Ok(());
    }
    println!("Cluster {}, {}:", context.name()?, args.path.display());
    pairs.iter().for_each(|(key, value)| println!("  {key}={value}"));
    Ok(())
}

/// Runs `set-attr`.
pub fn set(context: &Context, args: &SetAttrArgs) -> Result<()> {
    let pairs = parse(&args.pairs)?;
    let changed = context.block_on(async |client| {
        let mut queue = vec![inode_of(&client, context.name()?, &args.path, args.in_cluster).await?];
        let mut changed = 0u64;
        while let Some(inode) = queue.pop() {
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

async fn children(client: &LocalClient, inode: InodeId) -> Result<Vec<InodeId>> {
    let (mut found, mut cookie) = (Vec::new(), 0);
    loop {
        match client.call(MdsRequest::ReadDir { inode, cookie, limit: 1000, attributes: false }).await {
            Ok(MdsReply::Entries { entries, end }) => {
                cookie = entries.last().map_or(cookie, |entry| entry.cookie);
                let kinds = [InodeKind::File, InodeKind::Directory];
                found.extend(entries.iter().filter(|entry| kinds.contains(&entry.kind)).map(|entry| entry.inode));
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
