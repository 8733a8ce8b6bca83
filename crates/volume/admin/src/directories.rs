//! Directories of the shared file system, by path and without a mount.
//!
//! A path starts at the root of the cluster, with or without its first slash. It has no `..`, and symbolic links in it
//! are not followed, so that whoever may write below a directory cannot redirect an operation on it.

use crate::projects::{self, Project};
use crate::quotas::{self, Quota, QuotaChange};
use crate::{Error, Local, Result, directory_snapshots};
use cairn_macros::boxed;
use cairn_records::acl::{Acl, AclKind};
use cairn_types::InodeId;
use cairn_wire::mds::ask;
use cairn_wire::mds::quotas::QUOTA_PATH_MAX;
use cairn_wire::mds::{Attr, DirEntry, InodeKind, MdsError, MdsRequest, NAME_MAX, Presets};
use futures::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};
use std::io::ErrorKind;
use utoipa::ToSchema;

const DEFAULT_MODE: u32 = 0o755;
/// What the metadata servers answer for a missing extended attribute.
const ENODATA: i32 = 61;
/// The most entries that one request lists.
const PAGE_MAX: u32 = 1000;
const REMOVALS_MAX: usize = 64;
/// How often a removal finds new entries in a directory that it has emptied, before it gives up.
const REFILLS_MAX: u32 = 8;

/// A directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct Directory {
    /// Its path from the root of the cluster.
    pub path: String,
    /// Its inode number, which is never used again.
    pub inode: u64,
    /// Permission bits in octal, such as `0755`.
    pub mode: String,
    /// Its owner.
    pub uid: u32,
    /// Its group.
    pub gid: u32,
    /// Its own quota. Those of the directories above it apply too.
    pub quota: Option<Quota>,
}

/// A directory to create.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewDirectory {
    /// Its path from the root of the cluster.
    #[schema(example = "/projects/alpha")]
    pub path: String,
    /// Also creates the directories above it that are missing. They belong to root and have mode 0755.
    #[serde(default)]
    pub parents: bool,
    /// Permission bits in octal; 0755 by default.
    #[schema(example = "0755")]
    pub mode: Option<String>,
    /// Its owner; root by default.
    pub uid: Option<u32>,
    /// Its group; root by default.
    pub gid: Option<u32>,
    /// Most bytes that the files below it may have allocated; 0 for no limit.
    pub quota_bytes: Option<u64>,
    /// Most files and directories below it; 0 for no limit.
    pub quota_files: Option<u64>,
}

/// The outcome of [`remove_tree`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct RemovedTree {
    /// Names that were removed, including that of the directory.
    pub removed: u64,
}

pub(crate) fn names_of(path: &str) -> Result<Vec<&str>> {
    if path.is_empty() {
        return Err(Error::Invalid("the path is empty; the root of the cluster is `/`".to_owned()));
    }
    check_path(path.as_bytes())?;
    Ok(path.split('/').filter(|name| !matches!(*name, "" | ".")).collect())
}

pub(crate) fn check_path(path: &[u8]) -> Result<()> {
    let names = || path.split(|byte| *byte == b'/');
    let problem = if path.len() >= QUOTA_PATH_MAX {
        format!("a path has at most {} bytes", QUOTA_PATH_MAX - 1)
    } else if path.contains(&0) {
        "a path cannot contain a NUL character".to_owned()
    } else if names().any(|name| name == b"..") {
        format!("{:?} contains `..`; give the path from the root of the cluster", String::from_utf8_lossy(path))
    } else if names().any(|name| name.len() > NAME_MAX) {
        format!("a name has at most {NAME_MAX} bytes")
    } else {
        return Ok(());
    };
    Err(Error::Invalid(problem))
}

pub(crate) fn join_path(names: &[impl AsRef<[u8]>]) -> String {
    let names: Vec<_> = names.iter().map(|name| String::from_utf8_lossy(name.as_ref())).collect();
    format!("/{}", names.join("/"))
}

/// A path as [`Directory::path`] has it. The directory need not exist.
pub fn normalized(path: &str) -> Result<String> {
    Ok(join_path(&names_of(path)?))
}

pub(crate) fn has_errno(error: &MdsError, kind: ErrorKind) -> bool {
    matches!(error, MdsError::Posix(errno) if std::io::Error::from_raw_os_error(*errno).kind() == kind)
}

/// Converts an errno to an error that names `path`.
pub(crate) fn path_error(error: MdsError, path: &str) -> Error {
    match error {
        _ if has_errno(&error, ErrorKind::NotFound) => Error::NotFound(format!("directory {path:?} does not exist")),
        _ if has_errno(&error, ErrorKind::AlreadyExists) => Error::Exists(format!("{path:?} exists already")),
        _ if has_errno(&error, ErrorKind::NotADirectory) => Error::Invalid(format!("{path:?} is not a directory")),
        _ if has_errno(&error, ErrorKind::PermissionDenied) => {
            Error::Refused(format!("{path:?} or its directory is immutable or append-only; see lsattr(1)"))
        }
        MdsError::Posix(_) => Error::Refused(format!("{path:?}: {error}")),
        other => other.into(),
    }
}

/// A page of the entries of a directory, and whether it is the last.
pub(crate) async fn entries(local: &Local, inode: InodeId, cookie: u64) -> Result<(Vec<DirEntry>, bool), MdsError> {
    let page = local.client.ask(ask::ReadDir { inode, cookie, limit: PAGE_MAX, attributes: false }).await?;
    Ok((page.items, page.is_last))
}

async fn mkdir(
    local: &Local,
    parent: InodeId,
    name: &[u8],
    mode: Option<u32>,
    uid: u32,
    gid: u32,
) -> Result<Attr, MdsError> {
    let kind = InodeKind::Directory;
    let acl = default_acl(local, parent).await?;
    // As for mkdir(1), the ACL takes the place of the umask.
    let mode = mode.unwrap_or(acl.as_ref().map_or(DEFAULT_MODE, Acl::mode));
    let xattrs = acl.map(|acl| acl.inherited_by(kind)).unwrap_or_default();
    let request = ask::CreateWith {
        parent,
        name: name.into(),
        kind,
        mode,
        uid,
        gid,
        rdev: 0,
        lease: false,
        presets: Box::new(Presets { xattrs, times_ns: None }),
    };
    Ok(local.client.ask(request).await?.attr)
}

async fn default_acl(local: &Local, directory: InodeId) -> Result<Option<Acl>, MdsError> {
    match local.client.ask(ask::GetXattr { inode: directory, name: AclKind::Default.name().to_vec() }).await {
        Ok(bytes) => match Acl::decode(&bytes) {
            Some(acl) => Ok(Some(acl)),
            None => Err(MdsError::Refused("the default ACL of its parent is damaged; set it again".to_owned())),
        },
        Err(MdsError::Posix(ENODATA)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// The directory at the end of `names`. With `creates`, those that are missing are made.
pub async fn walk(local: &Local, names: &[impl AsRef<[u8]>], creates: bool) -> Result<Attr> {
    let mut current = local.client.ask(ask::GetAttr { inode: InodeId::ROOT }).await?;
    for (depth, name) in names.iter().enumerate() {
        let name: &[u8] = name.as_ref();
        let path = join_path(&names[..=depth]);
        let lookup = ask::Lookup { parent: current.inode, name: name.to_vec() };
        let mut found = local.client.ask(lookup.clone()).await;
        if creates && found.as_ref().is_err_and(|error| has_errno(error, ErrorKind::NotFound)) {
            found = match mkdir(local, current.inode, name, None, 0, 0).await {
                Err(error) if has_errno(&error, ErrorKind::AlreadyExists) => local.client.ask(lookup).await,
                made => made,
            };
        }
        current = found.map_err(|error| path_error(error, &path))?;
        match current.kind {
            InodeKind::Directory => {}
            InodeKind::Symlink => return Err(Error::Invalid(format!("{path:?} is a symbolic link, not a directory"))),
            _ => return Err(Error::Invalid(format!("{path:?} is not a directory"))),
        }
    }
    Ok(current)
}

fn describe(path: String, attr: &Attr, quota: Option<Quota>) -> Directory {
    Directory { path, inode: attr.inode.0, mode: format!("{:04o}", attr.mode), uid: attr.uid, gid: attr.gid, quota }
}

fn parse_mode(text: &str) -> Result<u32> {
    let mode = u32::from_str_radix(text.trim(), 8).ok().filter(|mode| *mode <= 0o7777);
    mode.ok_or_else(|| Error::Invalid(format!("{text:?} is not a mode; write octal digits, as in 0755")))
}

/// One directory, with its quota and usage.
#[boxed]
pub async fn get(local: &Local, path: &str) -> Result<Directory> {
    let names = names_of(path)?;
    let attr = walk(local, &names, false).await?;
    let path = join_path(&names);
    let quota = quotas::own(local, attr.inode, &path).await?;
    Ok(describe(path, &attr, quota))
}

/// Creates a directory. Fails with [`Error::Exists`] if the name is taken, and then changes nothing.
#[boxed]
pub async fn create(local: &Local, new: &NewDirectory) -> Result<Directory> {
    let names = names_of(&new.path)?;
    let mode = new.mode.as_deref().map(parse_mode).transpose()?;
    let path = join_path(&names);
    let Some((name, above)) = names.split_last() else { return Err(Error::Exists("\"/\" exists already".into())) };
    let change = QuotaChange { quota_bytes: new.quota_bytes, quota_files: new.quota_files };
    let has_quota = new.quota_bytes.max(new.quota_files) > Some(0);
    if has_quota {
        quotas::check(change)?;
    }
    let parent = walk(local, above, new.parents).await?.inode;
    let made = mkdir(local, parent, name.as_bytes(), mode, new.uid.unwrap_or(0), new.gid.unwrap_or(0)).await;
    let attr = made.map_err(|error| path_error(error, &path))?;
    if !has_quota {
        return Ok(describe(path, &attr, None));
    }
    match quotas::set(local, attr.inode, &path, change).await {
        Ok(quota) => Ok(describe(path, &attr, quota)),
        Err(error) => match local.client.call(MdsRequest::Rmdir { parent, name: (*name).into() }).await {
            Ok(_) => Err(error),
            Err(_) => Err(Error::Partial(Box::new(error))),
        },
    }
}

/// Changes the limits of a directory. A limit may be lower than the usage.
#[boxed]
pub async fn set_quota(local: &Local, path: &str, change: QuotaChange) -> Result<Directory> {
    let names = names_of(path)?;
    let attr = walk(local, &names, false).await?;
    let path = join_path(&names);
    let quota = quotas::set(local, attr.inode, &path, change).await?;
    Ok(describe(path, &attr, quota))
}

/// Removes an empty directory.
#[boxed]
pub async fn remove(local: &Local, path: &str) -> Result<RemovedTree> {
    let PendingDirectory { parent, name, path, .. } = prepare_removal(local, path, false).await?;
    match local.client.call(MdsRequest::Rmdir { parent, name }).await {
        Ok(_) => Ok(RemovedTree { removed: 1 }),
        Err(error) if has_errno(&error, ErrorKind::DirectoryNotEmpty) => {
            Err(Error::Refused(format!("{path:?} is not empty")))
        }
        Err(error) => Err(path_error(error, &path)),
    }
}

/// A directory that is being removed.
struct PendingDirectory {
    parent: InodeId,
    name: Vec<u8>,
    inode: InodeId,
    path: String,
    refills: u32,
}

/// Fails where [`remove_tree`] would before it removes anything.
#[boxed]
pub async fn check_removable(local: &Local, path: &str) -> Result<()> {
    let top = pending_at(local, path).await?;
    check_no_project_within(local, &top.path).await?;
    directory_snapshots::check_none_within(local, &top.path).await
}

/// The metadata servers refuse only the last step, by which time the files would be gone.
async fn check_no_project_within(local: &Local, path: &str) -> Result<()> {
    for Project { name, directory, .. } in projects::list(local).await? {
        if let Some(directory) = directory.filter(|directory| std::path::Path::new(directory).starts_with(path)) {
            let advice = format!("delete what is in it, and give it up with `cairn project set {name} --directory ''`");
            return Err(Error::Refused(format!(
                "{directory:?} is the directory of project {name}, and stays; {advice}"
            )));
        }
    }
    Ok(())
}

/// Prepares the removal of a directory, and deletes the snapshots that its next backups would build on.
async fn prepare_removal(local: &Local, path: &str, is_recursive: bool) -> Result<PendingDirectory> {
    let top = pending_at(local, path).await?;
    check_no_project_within(local, &top.path).await?;
    let bases = directory_snapshots::bases_within(local, &top.path).await?;
    if !bases.is_empty() && !is_recursive && !entries(local, top.inode, 0).await?.0.is_empty() {
        return Err(Error::Refused(format!("{:?} is not empty", top.path)));
    }
    for id in bases {
        directory_snapshots::delete(local, id)
            .await
            .or_else(|error| if error.is_not_found() { Ok(()) } else { Err(error) })?;
    }
    Ok(top)
}

async fn pending_at(local: &Local, path: &str) -> Result<PendingDirectory> {
    let names = names_of(path)?;
    let Some(name) = names.last() else { return Err(Error::Refused("the root directory cannot be deleted".into())) };
    let inode = walk(local, &names, false).await?.inode;
    let path = join_path(&names);
    let parent = local.client.ask(ask::Parent { inode }).await.map_err(|error| path_error(error, &path))?.inode;
    Ok(PendingDirectory { parent, name: (*name).into(), inode, path, refills: 0 })
}

/// Removes a directory with everything below it. If that is interrupted, it can be repeated.
///
/// It is refused before anything is removed if a directory in it has snapshots, other than those of finished backups.
#[boxed]
pub async fn remove_tree(local: &Local, path: &str) -> Result<RemovedTree> {
    remove_from(local, prepare_removal(local, path, true).await?).await
}

/// Removes everything below a directory that has snapshots, and so has to stay. It can be repeated.
#[boxed]
pub async fn clear(local: &Local, path: &str) -> Result<()> {
    let mut stack = vec![pending_at(local, path).await?];
    let mut removed = 0;
    while let Some(pending) = stack.pop() {
        if stack.is_empty()
            && entries(local, pending.inode, 0).await.map_err(|error| path_error(error, path))?.0.is_empty()
        {
            break;
        }
        remove_page(local, pending, &mut stack, &mut removed).await?;
    }
    Ok(())
}

/// As [`remove_tree`], for the directory `inode`, which is `name` in `parent` unless it is gone.
#[boxed]
pub async fn remove_by_inode(local: &Local, parent: InodeId, name: &str, inode: InodeId) -> Result<RemovedTree> {
    remove_from(local, PendingDirectory { parent, name: name.into(), inode, path: name.to_owned(), refills: 0 }).await
}

async fn remove_from(local: &Local, top: PendingDirectory) -> Result<RemovedTree> {
    let mut stack = vec![top];
    let mut removed = 0;
    while let Some(pending) = stack.pop() {
        if let Err(error) = remove_page(local, pending, &mut stack, &mut removed).await {
            return Err(if removed > 0 { Error::Partial(Box::new(error)) } else { error });
        }
    }
    Ok(RemovedTree { removed })
}

/// Removes one page of entries, or else the directory. What is left to do goes onto `stack`.
async fn remove_page(
    local: &Local,
    mut pending: PendingDirectory,
    stack: &mut Vec<PendingDirectory>,
    removed: &mut u64,
) -> Result<()> {
    let parent = pending.inode;
    let path = pending.path.clone();
    let page = match entries(local, parent, 0).await {
        Err(error) if has_errno(&error, ErrorKind::NotFound) => return Ok(()),
        listed => listed?.0,
    };
    if page.is_empty() {
        match local.client.call(MdsRequest::Rmdir { parent: pending.parent, name: pending.name.clone() }).await {
            Ok(_) => *removed += 1,
            Err(error) if has_errno(&error, ErrorKind::NotFound) => {}
            Err(error) if !has_errno(&error, ErrorKind::DirectoryNotEmpty) => return Err(path_error(error, &path)),
            Err(_) if pending.refills == REFILLS_MAX => {
                return Err(Error::Refused(format!("files are still being created in {path:?}; stop their writer")));
            }
            Err(_) => {
                pending.refills += 1;
                stack.push(pending);
            }
        }
        return Ok(());
    }
    stack.push(pending);
    let below = |name: &[u8]| format!("{path}/{}", String::from_utf8_lossy(name));
    let (directories, files): (Vec<_>, Vec<_>) = page.into_iter().partition(|entry| entry.kind == InodeKind::Directory);
    let unlink = async |DirEntry { name, .. }| match local
        .client
        .call(MdsRequest::UnlinkIn { parent, name: name.clone() })
        .await
    {
        Ok(_) => Ok(1),
        Err(error) if has_errno(&error, ErrorKind::NotFound) => Ok(0),
        Err(error) => Err(path_error(error, &below(&name))),
    };
    let mut unlinks = stream::iter(files).map(unlink).buffer_unordered(REMOVALS_MAX);
    while let Some(count) = unlinks.try_next().await? {
        *removed += count;
    }
    let pending =
        |DirEntry { name, inode, .. }| PendingDirectory { parent, path: below(&name), name, inode, refills: 0 };
    stack.extend(directories.into_iter().map(pending));
    Ok(())
}
