//! Answers lookups and attributes from the cache, and fills it with what it has to ask.

use super::{Shared, leases, queue};
use crate::backend::{Backend, CallDone};
use cairn_env_real::clock::monotonic;
use cairn_metrics::Counter;
use cairn_types::InodeId;
use cairn_wire::mds::small_files::{Content, Description, Node, Question};
use cairn_wire::mds::{Attr, DirEntry, InodeKind, MdsError, MdsReply, MdsRequest};
use std::rc::Rc;

/// Entries that are fetched ahead at a time.
const PREFETCH_PAGE: u32 = 512;
/// The most files that are remembered as unsized. The next answer about one says it again.
const UNSIZED_MAX: usize = 1 << 16;

/// If a usable lease covers `inode`, returns the inode of that lease and the cached description.
pub(super) fn node(shared: &Rc<Shared>, inode: InodeId) -> Option<(InodeId, Node)> {
    let (lease_inode, node) =
        shared.cache.borrow().node(inode, monotonic()).map(|(lease_inode, node)| (lease_inode, node.clone()))?;
    leases::renew_if_due(shared, lease_inode);
    Some((lease_inode, node))
}

/// What a name leads to, if a usable lease knows.
pub(super) fn entry(shared: &Rc<Shared>, parent: InodeId, name: &[u8]) -> Option<Option<InodeId>> {
    let entry = shared.cache.borrow().usable(parent, monotonic())?.entry(name)?;
    leases::renew_if_due(shared, parent);
    Some(entry)
}

/// A root of snapshots is described as having extended attributes, so that no client defers its removal. So those of
/// a directory are listed once under each of its leases, which any change of them would recall.
pub(super) fn may_have_xattrs(shared: &Rc<Shared>, lease_inode: InodeId, node: &Node) -> bool {
    if !node.has_xattrs || lease_inode != node.attr.inode || node.attr.kind != InodeKind::Directory {
        return node.has_xattrs;
    }
    let mut cache = shared.cache.borrow_mut();
    let Some(held) = cache.leases.get_mut(&lease_inode) else { return true };
    if let Some(known) = held.has_xattrs {
        return known;
    }
    held.has_xattrs = Some(true);
    let lease = held.id;
    let owner = Rc::clone(shared);
    drop(cache);
    let learn = move |answer: Result<MdsReply, MdsError>| {
        if let Some(held) = owner.cache.borrow_mut().leases.get_mut(&lease_inode).filter(|held| held.id == lease) {
            held.has_xattrs = Some(!matches!(answer, Ok(MdsReply::Bytes(names)) if names.is_empty()));
        }
    };
    shared.inner.call(MdsRequest::ListXattr { inode: lease_inode }, Box::new(learn));
    true
}

fn cached(shared: &Rc<Shared>, request: &MdsRequest) -> Option<Result<MdsReply, MdsError>> {
    let attr = |inode| node(shared, inode).map(|(_, node)| Ok(MdsReply::Attr(node.attr)));
    let without_xattrs =
        |inode| node(shared, inode).filter(|(lease_inode, node)| !may_have_xattrs(shared, *lease_inode, node));
    match *request {
        MdsRequest::Lookup { parent, ref name } => {
            entry(shared, parent, name)?.map_or(Some(Err(MdsError::Posix(libc::ENOENT))), attr)
        }
        MdsRequest::GetAttr { inode } => {
            let deleted = || shared.queue.borrow().removed(inode).or_else(|| shared.content(inode)?.attr_if_deleted());
            attr(inode).or_else(|| Some(Ok(MdsReply::Attr(deleted()?))))
        }
        MdsRequest::Parent { inode } => attr(node(shared, inode)?.1.parent),
        MdsRequest::GetXattr { inode, .. } => without_xattrs(inode).map(|_| Err(MdsError::Posix(libc::ENODATA))),
        MdsRequest::ListXattr { inode } => without_xattrs(inode).map(|_| Ok(MdsReply::Bytes(Vec::new()))),
        _ => None,
    }
}

/// True when the metadata servers would answer without a change that this client has already acknowledged.
fn is_behind(shared: &Shared, request: &MdsRequest) -> bool {
    let queue = shared.queue.borrow();
    match *request {
        // Every name with a deferred change is in the cache.
        MdsRequest::Lookup { parent, ref name } => match shared.cache.borrow().usable(parent, monotonic()) {
            Some(held) => held.entry(name).flatten().is_some_and(|inode| queue.changes(inode)),
            None => queue.changes(parent) || queue.has_changes_under(parent),
        },
        MdsRequest::ReadDir { inode, .. } => queue.changes(inode) || queue.has_changes_under(inode),
        MdsRequest::Parent { .. } | MdsRequest::Quota(_) => !queue.is_empty(),
        MdsRequest::GetAttr { inode } | MdsRequest::GetXattr { inode, .. } | MdsRequest::ListXattr { inode } => {
            queue.changes(inode)
        }
        _ => false,
    }
}

/// Answers a call that changes nothing.
pub(super) fn answer(shared: &Rc<Shared>, request: MdsRequest, done: CallDone) {
    if let MdsRequest::Lookup { name, .. } = &request
        && !is_plain_name(name)
    {
        return queue::after_commit(shared, move |shared| shared.inner.call(request, done));
    }
    match cached(shared, &request) {
        Some(answer) => {
            shared.inner.client().count(Counter::DirectoryHits);
            done(answer);
        }
        None if is_behind(shared, &request) => queue::after_commit(shared, move |shared| send(shared, request, done)),
        None => send(shared, request, done),
    }
}

/// True for a name that a directory can have an entry of.
pub(super) fn is_plain_name(name: &[u8]) -> bool {
    let is_forbidden = |byte: &u8| matches!(byte, b'/' | 0);
    !matches!(name, b"" | b"." | b"..") && name.len() <= cairn_wire::mds::NAME_MAX && !name.iter().any(is_forbidden)
}

fn note_unsized(shared: &Shared, node: &Node) {
    let mut files = shared.unsized_files.borrow_mut();
    if node.content != Content::Unsized {
        files.remove(&node.attr.inode);
        return;
    }
    if files.len() >= UNSIZED_MAX {
        files.clear();
    }
    files.insert(node.attr.inode);
}

/// A directory that was listed may have deferred changes under its own lease.
fn current(shared: &Shared, node: Node) -> Attr {
    note_unsized(shared, &node);
    let is_deferred = shared.queue.borrow().changes(node.attr.inode);
    let mut cache = shared.cache.borrow_mut();
    cache.node_mut(node.attr.inode).filter(|_| is_deferred).map_or(node.attr, |cached| cached.attr.clone())
}

/// Fetches entries ahead in a directory whose names are asked for one by one.
fn note_miss(shared: &Rc<Shared>, parent: InodeId) {
    let mut cache = shared.cache.borrow_mut();
    let size = cache
        .node(parent, monotonic())
        .filter(|(lease_inode, _)| *lease_inode == parent)
        .map(|(_, node)| node.attr.size);
    let cookie = size.and_then(|size| cache.leases.get_mut(&parent)?.note_miss(size));
    drop(cache);
    if let Some(cookie) = cookie {
        leases::ask(shared, parent, Question::Entries { cookie, limit: PREFETCH_PAGE }, |_, _| ());
    }
}

fn send(shared: &Rc<Shared>, request: MdsRequest, done: CallDone) {
    if let MdsRequest::Lookup { parent, .. } = request {
        note_miss(shared, parent);
    }
    let (inode, question, attributes) = match request {
        MdsRequest::Lookup { parent, name } => (parent, Question::Name(name), true),
        MdsRequest::GetAttr { inode } => (inode, Question::Attributes, true),
        MdsRequest::ReadDir { inode, cookie, limit, attributes } => {
            (inode, Question::Entries { cookie, limit }, attributes)
        }
        request => return shared.inner.call(request, done),
    };
    let asked = question.clone();
    let reply = move |shared: &Shared, Description { own, mut entries, end, .. }| {
        let found = match asked {
            Question::Entries { .. } => {
                let entry = |(entry, node)| DirEntry { attr: attributes.then(|| current(shared, node)), ..entry };
                return Ok(MdsReply::Entries { entries: entries.into_iter().map(entry).collect(), end });
            }
            Question::Name(_) => entries.pop().map(|(_, node)| node),
            Question::Attributes | Question::Nothing => own,
        };
        found.map(|node| MdsReply::Attr(current(shared, node))).ok_or(MdsError::Posix(libc::ENOENT))
    };
    leases::ask(shared, inode, question, move |shared, answer| done(answer.and_then(|found| reply(shared, found))));
}
