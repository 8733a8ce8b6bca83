//! Answers the calls of the file logic about `.snapshots` and what is below it, as the metadata servers answer those
//! about the live tree.

use super::{Place, call, is_in_snapshot, nodes, number_of, place_of, unexpected};
use crate::backend::CallDone;
use crate::core::Core;
use crate::quotas;
use cairn_env_real::runtime;
use cairn_types::InodeId;
use cairn_wire::mds::directory_snapshots::{
    DirectorySnapshotReply as Reply, DirectorySnapshotRequest as Request, SNAPSHOTS_DIRECTORY, SnapshotId,
};
use cairn_wire::mds::quotas::QuotaRequest;
use cairn_wire::mds::{Attr, DirEntry, InodeKind, MdsError, MdsReply, MdsRequest, RenameMode, UnnamedFile};
use std::rc::Rc;

/// Snapshots in one page of `.snapshots`. The attributes of each take a call.
const PAGE_MAX: usize = 32;

type Answer = Result<MdsReply, MdsError>;

/// Answers a call, or sends it on.
pub(crate) fn send(core: &Rc<Core>, request: MdsRequest, done: CallDone) {
    if let Some(errno) = refusal(&request) {
        return done(Err(MdsError::Posix(errno)));
    }
    if let Some(inode) = subject(&request).filter(|inode| is_in_snapshot(*inode)) {
        let core = Rc::clone(core);
        return runtime::spawn(async move { done(answer(&core, inode, request).await) });
    }
    let Some(root) = parent_of_listing(&request) else { return quotas::send(core, request, done) };
    // A real entry of that name wins.
    let owner = Rc::clone(core);
    let is_lookup = request.is_read();
    let then = move |real: Answer| match real {
        Err(MdsError::Posix(libc::ENOENT)) => runtime::spawn(async move {
            let found = listing_attr(&owner, root).await.map(MdsReply::Attr);
            done(if is_lookup { found } else { found.and(Err(MdsError::Posix(libc::EROFS))) });
        }),
        real => done(real),
    };
    quotas::send(core, request, Box::new(then));
}

/// The errno of a call that would change a snapshot.
fn refusal(request: &MdsRequest) -> Option<i32> {
    let is_refused = match *request {
        // mv(1) then copies.
        MdsRequest::Rename { parent, new_parent, mode: RenameMode::Replace | RenameMode::NoReplace, .. }
            if is_in_snapshot(parent) && !is_in_snapshot(new_parent) =>
        {
            return Some(libc::EXDEV);
        }
        MdsRequest::Rename { parent, new_parent: other, .. } | MdsRequest::Link { parent, inode: other, .. } => {
            is_in_snapshot(parent) || is_in_snapshot(other)
        }
        MdsRequest::Create { parent: inode, .. }
        | MdsRequest::CreateWith { parent: inode, .. }
        | MdsRequest::CreateUnnamed(UnnamedFile { parent: inode, .. })
        | MdsRequest::Symlink { parent: inode, .. }
        | MdsRequest::Unlink { parent: inode, .. }
        | MdsRequest::UnlinkIn { parent: inode, .. }
        | MdsRequest::Rmdir { parent: inode, .. }
        | MdsRequest::SetAttr { inode, .. }
        | MdsRequest::SetXattr { inode, .. }
        | MdsRequest::RemoveXattr { inode, .. } => is_in_snapshot(inode),
        _ => false,
    };
    is_refused.then_some(libc::EROFS)
}

/// The inode that any other call is about.
fn subject(request: &MdsRequest) -> Option<InodeId> {
    match *request {
        MdsRequest::Lookup { parent: inode, .. }
        | MdsRequest::GetAttr { inode }
        | MdsRequest::Parent { inode }
        | MdsRequest::ReadDir { inode, .. }
        | MdsRequest::Readlink { inode }
        | MdsRequest::GetXattr { inode, .. }
        | MdsRequest::ListXattr { inode }
        | MdsRequest::OpenHandle { inode }
        | MdsRequest::CloseHandle { inode }
        | MdsRequest::Quota(QuotaRequest::Get { inode }) => Some(inode),
        _ => None,
    }
}

/// The directory in which a call expects `.snapshots`.
fn parent_of_listing(request: &MdsRequest) -> Option<InodeId> {
    match request {
        MdsRequest::Lookup { parent, name }
        | MdsRequest::Rmdir { parent, name }
        | MdsRequest::Rename { parent, name, .. } => (name.as_slice() == SNAPSHOTS_DIRECTORY).then_some(*parent),
        _ => None,
    }
}

async fn answer(core: &Core, inode: InodeId, request: MdsRequest) -> Answer {
    let place = place_of(core, inode).ok_or(MdsError::Posix(libc::ESTALE))?;
    match request {
        // An open file does not keep its snapshot.
        MdsRequest::OpenHandle { .. } | MdsRequest::CloseHandle { .. } => Ok(MdsReply::Done),
        MdsRequest::Quota(_) => {
            let root = nodes::root(core, place).await?;
            call(core, MdsRequest::Quota(QuotaRequest::Get { inode: root })).await
        }
        request if place.is_listing() => answer_in_listing(core, place.inode, request).await,
        request => answer_in_snapshot(core, place, request).await,
    }
}

async fn answer_in_listing(core: &Core, root: InodeId, request: MdsRequest) -> Answer {
    match request {
        MdsRequest::GetAttr { .. } => listing_attr(core, root).await.map(MdsReply::Attr),
        MdsRequest::Parent { .. } => call(core, MdsRequest::GetAttr { inode: root }).await,
        MdsRequest::Lookup { name, .. } => find_snapshot(core, root, &name).await.map(MdsReply::Attr),
        MdsRequest::ReadDir { cookie, attributes, .. } => list_snapshots(core, root, cookie, attributes).await,
        MdsRequest::GetXattr { .. } => Err(MdsError::Posix(libc::ENODATA)),
        MdsRequest::ListXattr { .. } => Ok(MdsReply::Bytes(Vec::new())),
        _ => Err(MdsError::Posix(libc::EINVAL)),
    }
}

async fn answer_in_snapshot(core: &Core, place: Place, request: MdsRequest) -> Answer {
    let Place { snapshot, inode } = place;
    let node = match request {
        MdsRequest::GetAttr { .. } => nodes::get(core, place).await?,
        MdsRequest::Lookup { name, .. } => {
            nodes::ask_node(core, snapshot, Request::Lookup { snapshot, parent: inode, name }).await?
        }
        MdsRequest::Parent { .. } => {
            if nodes::root(core, place).await? == inode {
                return listing_attr(core, inode).await.map(MdsReply::Attr);
            }
            let parent = nodes::get(core, place).await?.parent;
            nodes::get(core, Place { snapshot, inode: parent }).await?
        }
        MdsRequest::ReadDir { cookie, limit, attributes, .. } => {
            return list_entries(core, place, (cookie, limit), attributes).await;
        }
        MdsRequest::Readlink { .. } => return nodes::ask(core, Request::Readlink { snapshot, inode }).await,
        MdsRequest::GetXattr { name, .. } => {
            if !nodes::get(core, place).await?.has_xattrs {
                return Err(MdsError::Posix(libc::ENODATA));
            }
            return nodes::ask(core, Request::GetXattr { snapshot, inode, name }).await;
        }
        MdsRequest::ListXattr { .. } => {
            if !nodes::get(core, place).await?.has_xattrs {
                return Ok(MdsReply::Bytes(Vec::new()));
            }
            return nodes::ask(core, Request::ListXattr { snapshot, inode }).await;
        }
        _ => return Err(MdsError::Posix(libc::EINVAL)),
    };
    renumber(core, snapshot, node.attr).map(MdsReply::Attr)
}

fn number(core: &Core, place: Place) -> Result<InodeId, MdsError> {
    number_of(core, place).ok_or(MdsError::Posix(libc::EOVERFLOW))
}

fn renumber(core: &Core, snapshot: SnapshotId, attr: Attr) -> Result<Attr, MdsError> {
    Ok(Attr { inode: number(core, Place { snapshot, inode: attr.inode })?, ..attr })
}

/// Whoever may search a root sees the names of its snapshots.
async fn listing_attr(core: &Core, root: InodeId) -> Result<Attr, MdsError> {
    let all = nodes::list(core, root).await?;
    let newest = all.last().ok_or(MdsError::Posix(libc::ENOENT))?;
    // NFS clients keep names until the time changes, so the deletion of an older snapshot must change it too.
    let changed_ns = newest.created_ns + all.len() as u64;
    Ok(Attr {
        inode: number(core, Place::listing(root))?,
        kind: InodeKind::Directory,
        mode: 0o555,
        uid: 0,
        gid: 0,
        nlink: 2 + all.len() as u32,
        size: all.len() as u64,
        allocated: 0,
        rdev: 0,
        atime_ns: changed_ns,
        mtime_ns: changed_ns,
        ctime_ns: changed_ns,
    })
}

/// The attributes of the root in a snapshot. None if that was deleted, which no cached answer hides.
async fn top_attr(core: &Core, place: Place) -> Result<Option<Attr>, MdsError> {
    match nodes::fetch(core, place).await {
        Ok(node) => renumber(core, place.snapshot, node.attr).map(Some),
        Err(MdsError::Posix(libc::ESTALE)) => Ok(None),
        Err(error) => Err(error),
    }
}

async fn find_snapshot(core: &Core, root: InodeId, name: &[u8]) -> Result<Attr, MdsError> {
    for is_second in [false, true] {
        let all = if is_second { nodes::fetch_list(core, root).await? } else { nodes::list(core, root).await? };
        let Some(found) = all.iter().find(|snapshot| snapshot.name.as_bytes() == name) else { continue };
        if let Some(attr) = top_attr(core, Place { snapshot: found.id, inode: root }).await? {
            return Ok(attr);
        }
    }
    Err(MdsError::Posix(libc::ENOENT))
}

/// The cookie of a snapshot is its id.
async fn list_snapshots(core: &Core, root: InodeId, cookie: u64, attributes: bool) -> Answer {
    let all = nodes::fetch_list(core, root).await?;
    let mut entries = Vec::new();
    for snapshot in all.iter().filter(|snapshot| snapshot.id.0 > cookie) {
        if entries.len() == PAGE_MAX {
            return Ok(MdsReply::Entries { entries, end: false });
        }
        let place = Place { snapshot: snapshot.id, inode: root };
        let attr = if attributes { top_attr(core, place).await? } else { None };
        if attr.is_some() || !attributes {
            let name = snapshot.name.clone().into_bytes();
            let inode = number(core, place)?;
            entries.push(DirEntry { name, inode, kind: InodeKind::Directory, cookie: snapshot.id.0, attr });
        }
    }
    Ok(MdsReply::Entries { entries, end: true })
}

async fn list_entries(core: &Core, place: Place, (mut cookie, limit): (u64, u32), attributes: bool) -> Answer {
    let Place { snapshot, inode } = place;
    loop {
        let (page, next) = match nodes::ask(core, Request::ReadDir { snapshot, inode, cookie, limit }).await? {
            MdsReply::DirectorySnapshot(Reply::Entries { entries, next }) => (entries, next),
            other => return Err(unexpected(&other)),
        };
        // The file logic takes an empty page for the end.
        if let Some(next) = next.filter(|_| page.is_empty()) {
            cookie = next;
            continue;
        }
        let mut entries = Vec::with_capacity(page.len());
        for (entry, node) in page {
            core.snapshots.nodes.put(snapshot, &node);
            let attr = renumber(core, snapshot, node.attr)?;
            entries.push(DirEntry { inode: attr.inode, attr: attributes.then_some(attr), ..entry });
        }
        return Ok(MdsReply::Entries { entries, end: next.is_none() });
    }
}
