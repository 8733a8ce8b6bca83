//! Answers the calls of the file logic about `.snapshots` and what is below it, as the metadata servers answer those
//! about the live tree.

use super::{Place, call, is_in_snapshot, nodes};
use crate::backend::CallDone;
use crate::snapshots::Snapshots;
use cairn_env_real::runtime;
use cairn_types::InodeId;
use cairn_wire::mds::ask::directory_snapshots as requests;
use cairn_wire::mds::directory_snapshots::{SNAPSHOTS_DIRECTORY, SnapshotId};
use cairn_wire::mds::quotas::QuotaRequest;
use cairn_wire::mds::{Attr, DirEntry, InodeKind, MdsError, MdsReply, MdsRequest, RenameMode, UnnamedFile};
use std::rc::Rc;

/// Snapshots in one page of `.snapshots`. The attributes of each take a call.
const PAGE_MAX: usize = 32;

type Answer = Result<MdsReply, MdsError>;

/// Answers a call, or sends it on.
pub(crate) fn send(snapshots: &Rc<Snapshots>, request: MdsRequest, done: CallDone) {
    if let Some(errno) = refusal(&request) {
        return done(Err(MdsError::Posix(errno)));
    }
    if let Some(inode) = subject(&request).filter(|inode| is_in_snapshot(*inode)) {
        let snapshots = Rc::clone(snapshots);
        return runtime::spawn(async move { done(answer(&snapshots, inode, request).await) });
    }
    let Some(root) = parent_of_listing(&request) else { return snapshots.quota_retries.send(request, done) };
    // A real entry of that name wins.
    let owner = Rc::clone(snapshots);
    let is_lookup = request.is_read();
    let then = move |real: Answer| match real {
        Err(MdsError::Posix(libc::ENOENT)) => runtime::spawn(async move {
            let found = listing_attr(&owner, root).await.map(MdsReply::Attr);
            done(if is_lookup { found } else { found.and(Err(MdsError::Posix(libc::EROFS))) });
        }),
        real => done(real),
    };
    snapshots.quota_retries.send(request, Box::new(then));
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
        MdsRequest::CreateWith { parent: inode, .. }
        | MdsRequest::CreateUnnamed(UnnamedFile { parent: inode, .. })
        | MdsRequest::Symlink { parent: inode, .. }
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

async fn answer(snapshots: &Snapshots, inode: InodeId, request: MdsRequest) -> Answer {
    let place = snapshots.numbers.place(inode).ok_or(MdsError::Posix(libc::ESTALE))?;
    match request {
        // An open file does not keep its snapshot.
        MdsRequest::OpenHandle { .. } | MdsRequest::CloseHandle { .. } => Ok(MdsReply::Done),
        MdsRequest::Quota(_) => {
            let root = nodes::root(snapshots, place).await?;
            call(snapshots, MdsRequest::Quota(QuotaRequest::Get { inode: root })).await
        }
        request if place.is_listing() => answer_in_listing(snapshots, place.inode, request).await,
        request => answer_in_snapshot(snapshots, place, request).await,
    }
}

async fn answer_in_listing(snapshots: &Snapshots, root: InodeId, request: MdsRequest) -> Answer {
    match request {
        MdsRequest::GetAttr { .. } => listing_attr(snapshots, root).await.map(MdsReply::Attr),
        MdsRequest::Parent { .. } => call(snapshots, MdsRequest::GetAttr { inode: root }).await,
        MdsRequest::Lookup { name, .. } => find_snapshot(snapshots, root, &name).await.map(MdsReply::Attr),
        MdsRequest::ReadDir { cookie, attributes, .. } => list_snapshots(snapshots, root, cookie, attributes).await,
        MdsRequest::GetXattr { .. } => Err(MdsError::Posix(libc::ENODATA)),
        MdsRequest::ListXattr { .. } => Ok(MdsReply::Bytes(Vec::new())),
        _ => Err(MdsError::Posix(libc::EINVAL)),
    }
}

async fn answer_in_snapshot(snapshots: &Snapshots, place: Place, request: MdsRequest) -> Answer {
    let Place { snapshot, inode } = place;
    let node = match request {
        MdsRequest::GetAttr { .. } => nodes::get(snapshots, place).await?,
        MdsRequest::Lookup { name, .. } => nodes::look_up(snapshots, place, name).await?,
        MdsRequest::Parent { .. } => {
            if nodes::root(snapshots, place).await? == inode {
                return listing_attr(snapshots, inode).await.map(MdsReply::Attr);
            }
            let parent = nodes::get(snapshots, place).await?.parent;
            nodes::get(snapshots, Place { snapshot, inode: parent }).await?
        }
        MdsRequest::ReadDir { cookie, limit, attributes, .. } => {
            return list_entries(snapshots, place, cookie, limit, attributes).await;
        }
        MdsRequest::Readlink { .. } => {
            return nodes::ask(snapshots, requests::Readlink { snapshot, inode }).await.map(MdsReply::Bytes);
        }
        MdsRequest::GetXattr { name, .. } => {
            if !nodes::get(snapshots, place).await?.has_xattrs {
                return Err(MdsError::Posix(libc::ENODATA));
            }
            return nodes::ask(snapshots, requests::GetXattr { snapshot, inode, name }).await.map(MdsReply::Bytes);
        }
        MdsRequest::ListXattr { .. } => {
            if !nodes::get(snapshots, place).await?.has_xattrs {
                return Ok(MdsReply::Bytes(Vec::new()));
            }
            return nodes::ask(snapshots, requests::ListXattr { snapshot, inode }).await.map(MdsReply::Bytes);
        }
        _ => return Err(MdsError::Posix(libc::EINVAL)),
    };
    renumber(snapshots, snapshot, node.attr).map(MdsReply::Attr)
}

fn number(snapshots: &Snapshots, place: Place) -> Result<InodeId, MdsError> {
    snapshots.numbers.number(place).ok_or(MdsError::Posix(libc::EOVERFLOW))
}

fn renumber(snapshots: &Snapshots, snapshot: SnapshotId, attr: Attr) -> Result<Attr, MdsError> {
    Ok(Attr { inode: number(snapshots, Place { snapshot, inode: attr.inode })?, ..attr })
}

/// Whoever may search a root sees the names of its snapshots.
async fn listing_attr(snapshots: &Snapshots, root: InodeId) -> Result<Attr, MdsError> {
    let all = nodes::list(snapshots, root).await?;
    let newest = all.last().ok_or(MdsError::Posix(libc::ENOENT))?;
    // NFS clients keep names until the time changes, so the deletion of an older snapshot must change it too.
    let changed_ns = newest.created_ns + all.len() as u64;
    Ok(Attr {
        inode: number(snapshots, Place::listing(root))?,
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
async fn top_attr(snapshots: &Snapshots, place: Place) -> Result<Option<Attr>, MdsError> {
    match nodes::fetch(snapshots, place).await {
        Ok(node) => renumber(snapshots, place.snapshot, node.attr).map(Some),
        Err(MdsError::Posix(libc::ESTALE)) => Ok(None),
        Err(error) => Err(error),
    }
}

async fn find_snapshot(snapshots: &Snapshots, root: InodeId, name: &[u8]) -> Result<Attr, MdsError> {
    for is_second in [false, true] {
        let all =
            if is_second { nodes::fetch_list(snapshots, root).await? } else { nodes::list(snapshots, root).await? };
        let Some(found) = all.iter().find(|snapshot| snapshot.name.as_bytes() == name) else { continue };
        if let Some(attr) = top_attr(snapshots, Place { snapshot: found.id, inode: root }).await? {
            return Ok(attr);
        }
    }
    Err(MdsError::Posix(libc::ENOENT))
}

/// The cookie of a snapshot is its id.
async fn list_snapshots(snapshots: &Snapshots, root: InodeId, cookie: u64, attributes: bool) -> Answer {
    let all = nodes::fetch_list(snapshots, root).await?;
    let mut entries = Vec::new();
    for snapshot in all.iter().filter(|snapshot| snapshot.id.0 > cookie) {
        if entries.len() == PAGE_MAX {
            return Ok(MdsReply::Entries { entries, end: false });
        }
        let place = Place { snapshot: snapshot.id, inode: root };
        let attr = if attributes { top_attr(snapshots, place).await? } else { None };
        if attr.is_some() || !attributes {
            let name = snapshot.name.clone().into_bytes();
            let inode = number(snapshots, place)?;
            entries.push(DirEntry { name, inode, kind: InodeKind::Directory, cookie: snapshot.id.0, attr });
        }
    }
    Ok(MdsReply::Entries { entries, end: true })
}

async fn list_entries(snapshots: &Snapshots, place: Place, mut cookie: u64, limit: u32, attributes: bool) -> Answer {
    let Place { snapshot, inode } = place;
    loop {
        let (page, next) = nodes::ask(snapshots, requests::ReadDir { snapshot, inode, cookie, limit }).await?;
        // The file logic takes an empty page for the end.
        if let Some(next) = next.filter(|_| page.is_empty()) {
            cookie = next;
            continue;
        }
        let mut entries = Vec::with_capacity(page.len());
        for (entry, node) in page {
            snapshots.nodes.put_entry(place, entry.name.clone(), &node);
            let attr = renumber(snapshots, snapshot, node.attr)?;
            entries.push(DirEntry { inode: attr.inode, attr: attributes.then_some(attr), ..entry });
        }
        return Ok(MdsReply::Entries { entries, end: next.is_none() });
    }
}
