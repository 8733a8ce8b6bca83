//! `clone`: an instant copy of a file, or of a directory tree.

use super::attr::{Target, entries, inode_of, target_of};
use crate::context::{Context, unexpected};
use crate::exit::usage;
use crate::quote::escape;
use anyhow::{Context as _, Result, bail};
use cairn_client::LocalClient;
use cairn_export::{Cluster, Error};
use cairn_types::InodeId;
use cairn_wire::mds::{Attr, InodeKind, MdsError, MdsReply, MdsRequest, SetAttr};
use clap::Args;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// How often the kernel is asked for the clone, and after what pause. It may believe for a second that there is none.
const LOOKS_MAX: usize = 40;
const LOOK_PAUSE: std::time::Duration = std::time::Duration::from_millis(50);

/// Options of `clone`.
#[derive(Args, Debug)]
pub struct CloneArgs {
    /// Clones a directory with everything below it, one file after the other.
    #[arg(short = 'R')]
    recursive: bool,
    /// Interprets both paths relative to the cluster's root; no mount is needed.
    #[arg(short = 'p')]
    in_cluster: bool,
    /// File on a mount, or with -p a path inside the cluster. It may be in use.
    source: PathBuf,
    /// Path of the clone, in the same cluster. It must not exist.
    target: PathBuf,
}

/// Runs `clone`.
pub fn run(context: &Context, args: &CloneArgs) -> Result<()> {
    let (Some(directory), Some(name)) = (args.target.parent(), args.target.file_name()) else {
        return Err(usage(format!("{} does not end in the name of the clone", shown(&args.target))));
    };
    // The dot follows a symbolic link to the directory.
    let directory = directory.join(".");
    let Target { context, inode: source } = target_of(context, &args.source, args.in_cluster)?;
    let Target { inode: parent, .. } = target_of(&context, &directory, args.in_cluster)?;
    let (inode, count) = context.with_cluster(async |client, cluster| {
        let source =
            attr_of(client, MdsRequest::GetAttr { inode: inode_of(client, source, &args.source).await? }).await?;
        let parent = inode_of(client, parent, &directory).await?;
        check(client, args, &source, parent).await?;
        let failed = || format!("clone {} to {}", shown(&args.source), shown(&args.target));
        let clone = cluster.clone_inode(&source, parent, name.as_bytes()).await.with_context(failed)?;
        let below = clone_below(client, cluster, (source, clone.inode), &args.source).await?;
        if !args.in_cluster {
            wait_until_visible(&args.target).await;
        }
        Ok((clone.inode, 1 + below))
    })?;
    if context.json() {
        println!("{:#}", serde_json::json!({ "inode": inode.0, "cloned": count }));
    } else if args.recursive {
        eprintln!("{count} files and directories cloned");
    }
    Ok(())
}

fn shown(path: &Path) -> String {
    escape(&path.to_string_lossy()).to_string()
}

async fn attr_of(client: &LocalClient, request: MdsRequest) -> Result<Attr> {
    match client.call(request).await? {
        MdsReply::Attr(attr) => Ok(attr),
        other => Err(unexpected(&other)),
    }
}

async fn check(client: &LocalClient, args: &CloneArgs, source: &Attr, mut directory: InodeId) -> Result<()> {
    match source.kind {
        InodeKind::File => return Ok(()),
        InodeKind::Directory if args.recursive => {}
        InodeKind::Directory => bail!("{} is a directory; -R clones it with everything in it", shown(&args.source)),
        _ => bail!("{} is not a regular file or a directory", shown(&args.source)),
    }
    while directory != source.inode {
        if directory == InodeId::ROOT {
            return Ok(());
        }
        directory = attr_of(client, MdsRequest::Parent { inode: directory }).await?.inode;
    }
    bail!("{} cannot be cloned into itself", shown(&args.source))
}

/// Fills the clone of a directory. Returns how many names it made.
async fn clone_below(client: &LocalClient, cluster: &Cluster, top: (Attr, InodeId), path: &Path) -> Result<u64> {
    let (mut queue, mut count) = (vec![(top.0, top.1, path.to_owned())], 0);
    // The clones of inodes that have several names.
    let mut linked: BTreeMap<InodeId, InodeId> = BTreeMap::new();
    while let Some((directory, parent, path)) = queue.pop().filter(|(it, ..)| it.kind == InodeKind::Directory) {
        for entry in entries(client, directory.inode, true).await? {
            let (path, Some(source)) = (path.join(OsStr::from_bytes(&entry.name)), entry.attr) else { continue };
            let cloned = match linked.get(&source.inode) {
                Some(&inode) => cluster.call(MdsRequest::Link { inode, parent, name: entry.name }).await.map(|_| inode),
                None => cluster.clone_inode(&source, parent, &entry.name).await.map(|clone| clone.inode),
            };
            let clone = match cloned {
                // It was removed meanwhile.
                Err(Error::Mds(MdsError::NotFound(_) | MdsError::Posix(libc::ENOENT)))
                    if client.call(MdsRequest::GetAttr { inode: source.inode }).await.is_err() =>
                {
                    continue;
                }
                cloned => cloned.with_context(|| format!("clone {}; the target is incomplete", shown(&path)))?,
            };
            count += 1;
            if source.kind == InodeKind::Directory {
                queue.push((source, clone, path));
            } else if source.nlink > 1 {
                linked.insert(source.inode, clone);
            }
        }
        let set = SetAttr { mtime_ns: Some(directory.mtime_ns), ..SetAttr::default() };
        client.call(MdsRequest::SetAttr { inode: parent, set }).await?;
    }
    Ok(count)
}

async fn wait_until_visible(path: &Path) {
    for _ in 0..LOOKS_MAX {
        if std::fs::symlink_metadata(path).is_ok() {
            return;
        }
        tokio::time::sleep(LOOK_PAUSE).await;
    }
}
