//! Changes names and attributes. A change that is certain to succeed is acknowledged at once and committed later. Any
//! other is sent first, and its reply updates the cache.

use super::content::Content;
use super::queries::is_plain_name;
use super::queue::{Change, Record, SessionBinding, StepEnd};
use super::{Shared, leases, queries, queue};
use crate::backend::{Backend, CallDone};
use cairn_env_real::clock::monotonic;
use cairn_types::{CHUNK_SIZE_DEFAULT, Epoch, InodeId, Redundancy, Timestamp, VolumeId};
use cairn_wire::mds::directory_snapshots::SNAPSHOTS_DIRECTORY;
use cairn_wire::mds::small_files::{Node, Question, RESERVED_INODES, Step, StepDone};
use cairn_wire::mds::{
    Attr, InodeKind, LeaseGrant, LeaseMode, MdsError, MdsReply, MdsRequest, Presets, RenameMode, SetAttr, ask,
    small_files,
};
use std::ops::Range;
use std::rc::Rc;

/// The epoch in the grant for a file whose creation is deferred. No real grant has it.
pub(super) const DEFERRED_EPOCH: Epoch = Epoch(0);

/// The inode numbers that this session may give to new files.
#[derive(Default)]
pub(super) struct Reserved {
    numbers: Range<u64>,
    is_requested: bool,
}

pub(super) fn make(shared: &Rc<Shared>, request: MdsRequest, done: CallDone) {
    if let Some(attr) = repeated_time(shared, &request) {
        return done(Ok(MdsReply::Attr(attr)));
    }
    match request {
        MdsRequest::SetAttr { inode, set } => match shared.content(inode) {
            Some(content) => content.set_attributes(set, done),
            None => set_attributes(shared, inode, set, None, done),
        },
        MdsRequest::OpenHandle { inode } | MdsRequest::CloseHandle { inode }
            if !shared.queue.borrow().changes(inode) =>
        {
            shared.inner.call(request, done);
        }
        // The end of a pause must not wait for changes that are stuck.
        MdsRequest::DirectorySnapshot(_) => shared.inner.call(request, done),
        MdsRequest::Rename { .. } if shared.options.async_metadata && rename(shared, &request).is_some() => {
            done(Ok(MdsReply::Done));
        }
        _ if shared.options.async_metadata => defer_or_send(shared, request, done),
        // Only changes to open files can be deferred in this mode, and a new name does not depend on them.
        MdsRequest::CreateWith { .. } => send(shared, request, done),
        _ => send_in_order(shared, request, done),
    }
}

/// With `writeback`, Linux sets the modification time of a file again after its unlink. That must not end the batch.
fn repeated_time(shared: &Shared, request: &MdsRequest) -> Option<Attr> {
    let MdsRequest::SetAttr { inode, set } = request else { return None };
    let is_repeated = |attr: &Attr| *set == SetAttr { mtime_ns: Some(attr.mtime_ns), ..SetAttr::default() };
    shared.queue.borrow().removed(*inode).filter(is_repeated)
}

fn send_in_order(shared: &Rc<Shared>, request: MdsRequest, done: CallDone) {
    let losses = shared.queue.borrow().losses;
    let tie = shared.queue.borrow().tie(&request);
    let written_file = reported_file(&request);
    let send_now = Box::new(move |shared: &Rc<Shared>| {
        // The name may be another client's by now, or its file may lack its content.
        let uses_name = request.takes_name() || matches!(request, MdsRequest::Rename { .. } | MdsRequest::Link { .. });
        if uses_name && shared.options.async_metadata && shared.queue.borrow().losses != losses {
            return done(Err(MdsError::Posix(libc::EIO)));
        }
        let refusal = shared.queue.borrow().refusal(tie);
        if let Some(error) = refusal {
            return done(Err(error));
        }
        let has_errors = shared.queue.borrow().has_errors();
        match request {
            MdsRequest::Rename { parent, ref name, .. } if has_errors => {
                let owner = Rc::clone(shared);
                let lookup = MdsRequest::Lookup { parent, name: name.clone() };
                let check = move |found| match found {
                    Ok(MdsReply::Attr(attr)) if attr.kind == InodeKind::File && has_lost_change(&owner, attr.inode) => {
                        done(Err(MdsError::Posix(libc::EIO)));
                    }
                    _ => send(&owner, request, done),
                };
                shared.inner.call(lookup, Box::new(check));
            }
            MdsRequest::Link { inode, .. } if has_lost_change(shared, inode) => done(Err(MdsError::Posix(libc::EIO))),
            _ => send(shared, request, done),
        }
    });
    queue::after_commit_or_stall(shared, written_file, send_now);
}

/// The file whose writes a request reports, if it does nothing else.
fn reported_file(request: &MdsRequest) -> Option<InodeId> {
    let MdsRequest::SetAttr { inode, set } = request else { return None };
    let rest = SetAttr { grow_to: None, allocated: None, mtime_ns: None, ..set.clone() };
    (set.allocated.is_some() && rest == SetAttr::default()).then_some(*inode)
}

fn has_lost_change(shared: &Shared, inode: InodeId) -> bool {
    shared.options.async_metadata && shared.queue.borrow().has_failed(inode)
}

/// Counts a change of the attributes of an inode until it is answered. Its cached change time is not certain meanwhile.
fn updating(shared: &Rc<Shared>, inode: InodeId, done: CallDone) -> CallDone {
    shared.updating.borrow_mut().push(inode);
    let shared = Rc::clone(shared);
    Box::new(move |answer| {
        let at = shared.updating.borrow().iter().position(|other| *other == inode).expect("it was counted");
        shared.updating.borrow_mut().swap_remove(at);
        done(answer);
    })
}

/// The directory and the name that a request creates or removes.
fn name_of(request: &MdsRequest) -> Option<(InodeId, &Vec<u8>)> {
    use MdsRequest::*;
    match request {
        CreateWith { parent, name, .. } | Symlink { parent, name, .. } => Some((*parent, name)),
        UnlinkIn { parent, name } | Rmdir { parent, name } => Some((*parent, name)),
        _ => None,
    }
}

/// Sends a change and applies its reply to the cache. For changes that cannot be applied, the leader recalls this
/// client's leases.
fn send(shared: &Rc<Shared>, request: MdsRequest, done: CallDone) {
    let lease_of = |shared: &Shared, parent| shared.cache.borrow().leases.get(&parent).map(|held| held.id);
    let name = name_of(&request).map(|(parent, name)| (parent, name.clone(), lease_of(shared, parent)));
    let creates = request.adds_to_directory();
    let has_xattrs = matches!(&request, MdsRequest::CreateWith { presets, .. } if !presets.xattrs.is_empty());
    let owner = Rc::clone(shared);
    let sets_attributes = matches!(request, MdsRequest::SetAttr { .. });
    let recalls_own = u32::from(name.is_none() && !sets_attributes);
    shared.names.borrow_mut().own_changes += recalls_own;
    let update_cache = move |answer: Result<MdsReply, MdsError>| {
        owner.names.borrow_mut().own_changes -= recalls_own;
        match (&answer, name) {
            (Ok(reply), Some((parent, name, lease))) => {
                cache_name_change(&owner, parent, name, creates, has_xattrs, reply);
                // A lease from after the call may have seen later changes than the reply.
                if lease != lease_of(&owner, parent) {
                    leases::give_up(&owner, parent);
                }
            }
            (Ok(MdsReply::Attr(attr)), None) if sets_attributes => cache_attr(&owner, attr),
            _ => {}
        }
        done(answer);
    };
    shared.inner.call(request, Box::new(update_cache));
}

fn cache_attr(shared: &Shared, attr: &Attr) {
    if shared.queue.borrow().changes(attr.inode) {
        shared.cache.borrow_mut().forget_node(attr.inode)
    } else {
        shared.cache.borrow_mut().update(attr)
    }
}

fn new_node(attr: Attr, parent: InodeId) -> Node {
    Node { attr, parent, content: small_files::Content::Leased, has_xattrs: false, is_covered: true }
}

fn cache_name_change(
    shared: &Rc<Shared>,
    parent: InodeId,
    name: Vec<u8>,
    creates: bool,
    has_xattrs: bool,
    reply: &MdsReply,
) {
    let (new, directory) = match reply {
        MdsReply::CreatedIn { attr, parent, .. } => (Some(attr), Some(parent)),
        MdsReply::Attr(attr) if creates => (Some(attr), None),
        MdsReply::Attr(attr) => (None, Some(attr).filter(|attr| attr.inode == parent)),
        _ => (None, None),
    };
    match directory {
        Some(attr) => cache_attr(shared, attr),
        None => shared.cache.borrow_mut().forget_node(parent),
    }
    let mut cache = shared.cache.borrow_mut();
    let Some(held) = cache.leases.get_mut(&parent) else { return };
    let old = held.entry(&name).flatten();
    let class = held.class;
    held.set_entry(name, new.map(|attr| attr.inode));
    if let Some(inode) = old {
        cache.forget_node(inode);
    }
    if let MdsReply::CreatedIn { attr, lease, .. } = reply {
        cache.put_node(parent, Node { has_xattrs, ..new_node(attr.clone(), parent) });
        drop(cache);
        if lease.is_some() {
            shared.created.replace(Some(Content::created(shared, attr.inode, class)));
        }
    }
}

/// If changes of `inode` may be deferred, returns the inode whose lease allows that, and the description of `inode`.
fn deferrable(shared: &Rc<Shared>, inode: InodeId) -> Option<(InodeId, Node)> {
    let (lease_inode, node) = queries::node(shared, inode)?;
    let is_exclusive = shared.cache.borrow().leases[&lease_inode].is_exclusive;
    // Flags and ACLs are extended attributes.
    let is_plain = is_exclusive && !queries::may_have_xattrs(shared, lease_inode, &node);
    (is_plain && node.attr.nlink > 0 && shared.queue.borrow().has_capacity()).then_some((lease_inode, node))
}

/// True when the change may be answered before it commits. By default that holds only for a file that was just created
/// and is still open: its close commits all of them at once.
pub(super) fn may_defer(shared: &Rc<Shared>, inode: InodeId) -> bool {
    let is_new = || !shared.options.is_stateless && shared.content(inode).is_some_and(|content| content.is_new.get());
    (shared.options.async_metadata || is_new()) && deferrable(shared, inode).is_some()
}

/// Changes attributes, and with `record` makes that the content of the file.
pub(super) fn set_attributes(
    shared: &Rc<Shared>,
    inode: InodeId,
    set: SetAttr,
    record: Option<Record>,
    done: CallDone,
) {
    let size = record.as_ref().map(|record| match record {
        Record::New(_, record) => record.size(),
        Record::Placed(placed) => placed.written.pointer.len.into(),
    });
    let is_simple = |(_, node): &(InodeId, Node)| {
        set.size.is_none() && !set.remains_zeroed && set.grow_to <= size.or(Some(node.attr.size))
    };
    let ctime_override = shared.ctime_overrides.borrow().get(&inode).copied();
    let changed_at = ctime_override.unwrap_or_else(|| shared.inner.wall());
    let deferred = may_defer(shared, inode).then(|| deferrable(shared, inode)).flatten().filter(is_simple);
    let Some((lease_inode, Node { attr: old, .. })) = deferred.filter(|_| set != SetAttr::default()) else {
        let done = updating(shared, inode, done);
        if record.is_none() && ctime_override.is_none() {
            return send_in_order(shared, MdsRequest::SetAttr { inode, set }, done);
        }
        let end = Box::new(move |shared: &Rc<Shared>, outcome| match outcome {
            Ok(StepDone::Changed(attr)) => {
                cache_attr(shared, &attr);
                done(Ok(MdsReply::Attr(attr)));
            }
            Ok(_) => done(Err(MdsError::Unknown)),
            Err(error) => done(Err(error)),
        });
        let tie = shared.queue.borrow().tie(&MdsRequest::SetAttr { inode, set: set.clone() });
        let step = Step::SetAttr { inode, set, record: None };
        return match record {
            Some(_) => queue::push(shared, Change { changed_at, step, record, lease: None, end }),
            None => queue::after_commit(shared, move |shared| send_step(shared, changed_at, step, tie, end)),
        };
    };
    let attr = Attr {
        mode: set.mode.map_or(old.mode, |mode| mode & 0o7777),
        uid: set.uid.unwrap_or(old.uid),
        gid: set.gid.unwrap_or(old.gid),
        size: size.unwrap_or(old.size),
        allocated: set.allocated.unwrap_or(old.allocated),
        atime_ns: set.atime_ns.unwrap_or(old.atime_ns),
        mtime_ns: set.mtime_ns.unwrap_or(old.mtime_ns),
        ctime_ns: next_ctime(&old, changed_at),
        ..old
    };
    shared.cache.borrow_mut().node_mut(inode).expect("just found").attr = attr.clone();
    let end = if record.is_some() { lose_on_error(inode) } else { Box::new(|_: &Rc<Shared>, _| ()) };
    queue::push(
        shared,
        Change { changed_at, step: Step::SetAttr { inode, set, record: None }, record, lease: Some(lease_inode), end },
    );
    done(Ok(MdsReply::Attr(attr)));
}

/// Sends a step in a batch of its own, for which the next one need not wait.
fn send_step(shared: &Rc<Shared>, changed_at: Timestamp, step: Step, tie: SessionBinding, end: StepEnd) {
    let refusal = shared.queue.borrow().refusal(tie);
    if let Some(error) = refusal {
        return end(shared, Err(error));
    }
    let owner = Rc::clone(shared);
    shared.send(ask::small_files::Batch(vec![(changed_at.as_nanos(), step)]), move |answer| {
        let outcome = answer.and_then(|mut outcomes| match outcomes.pop() {
            Some(StepDone::Refused(error)) => Err(error),
            done => done.ok_or(MdsError::Unknown),
        });
        end(&owner, outcome);
    });
}

/// The change time that the metadata servers will give an inode for a deferred change.
fn next_ctime(old: &Attr, changed_at: Timestamp) -> u64 {
    changed_at.as_nanos().max(old.ctime_ns.saturating_add(1))
}

/// Gives a new file its lease. A file whose creation or content has failed is lost to those who have it open.
fn lose_on_error(inode: InodeId) -> StepEnd {
    Box::new(move |shared, outcome| match (outcome, shared.content(inode)) {
        (Ok(StepDone::Created(Some(grant))), Some(content)) => content.attach(shared.inner.adopt(grant)),
        (Ok(StepDone::Created(Some(grant))), None) => shared.inner.adopt(grant).release(Box::new(|| ())),
        (Ok(StepDone::Created(None)) | Err(_), Some(content)) => content.lose(),
        _ => {}
    })
}

/// Looks the name up first if it is not known: that costs less than a commit.
fn defer_or_send(shared: &Rc<Shared>, request: MdsRequest, done: CallDone) {
    let is_deferrable = |(_, name): &(InodeId, &Vec<u8>)| {
        // Only the metadata servers know whether snapshots have taken this name.
        let is_certain = is_plain_name(name) && name.as_slice() != SNAPSHOTS_DIRECTORY;
        is_certain && !matches!(request, MdsRequest::Symlink { .. })
    };
    let Some((parent, name)) = name_of(&request).filter(is_deferrable) else {
        return send_in_order(shared, request, done);
    };
    if shared.queue.borrow().is_full() {
        return queue::after_commit(shared, move |shared| defer_or_send(shared, request, done));
    }
    let is_known = |entry: Option<InodeId>| entry.is_none_or(|inode| queries::node(shared, inode).is_some());
    if queries::entry(shared, parent, name).is_some_and(is_known) && queries::node(shared, parent).is_some() {
        return defer(shared, request, done);
    }
    let owner = Rc::clone(shared);
    let question = Question::Name(name.clone());
    leases::ask(shared, parent, question, move |_, _| defer(&owner, request, done));
}

fn defer(shared: &Rc<Shared>, request: MdsRequest, done: CallDone) {
    match request {
        // A step of a batch has no presets.
        MdsRequest::CreateWith { ref presets, .. } if **presets != Presets::default() => {
            send_in_order(shared, request, done)
        }
        MdsRequest::CreateWith { kind: InodeKind::File, lease: true, .. }
        | MdsRequest::CreateWith { kind: InodeKind::Directory, .. } => {
            create_with_reserved_inode(shared, request, done);
        }
        MdsRequest::UnlinkIn { .. } | MdsRequest::Rmdir { .. } => match remove(shared, &request) {
            Some(attr) => done(Ok(MdsReply::Attr(attr))),
            None => send_in_order(shared, request, done),
        },
        _ => send_in_order(shared, request, done),
    }
}

/// Takes a reserved number, and for a directory the lease on it, and then defers the creation if that is possible.
fn create_with_reserved_inode(shared: &Rc<Shared>, request: MdsRequest, done: CallDone) {
    let finish = |shared: &Rc<Shared>, request, inode, done: CallDone| match create(shared, &request, inode) {
        Some(reply) => done(Ok(reply)),
        None => send_in_order(shared, request, done),
    };
    let mut reserved = shared.reserved.borrow_mut();
    let Some(inode) = reserved.numbers.next().map(InodeId) else {
        let is_requested = std::mem::replace(&mut reserved.is_requested, true);
        drop(reserved);
        if is_requested {
            return send_in_order(shared, request, done);
        }
        let owner = Rc::clone(shared);
        return shared.send(ask::small_files::ReserveInodes, move |answer| {
            let Ok(first) = answer else {
                owner.reserved.borrow_mut().is_requested = false;
                return send_in_order(&owner, request, done);
            };
            owner.reserved.replace(Reserved { numbers: first.0..first.0 + RESERVED_INODES, is_requested: false });
            create_with_reserved_inode(&owner, request, done);
        });
    };
    drop(reserved);
    match request {
        MdsRequest::CreateWith { kind: InodeKind::Directory, .. } => {
            leases::ask(shared, inode, Question::Nothing, move |shared, _| finish(shared, request, inode, done));
        }
        _ => finish(shared, request, inode, done),
    }
}

/// Applies a change of the entries of a directory to its cached attributes, and returns them.
fn change_directory(
    shared: &Shared,
    parent: InodeId,
    name: &[u8],
    entry: Option<InodeId>,
    added: i32,
    kind: InodeKind,
    changed_at: Timestamp,
) -> Attr {
    let mut cache = shared.cache.borrow_mut();
    cache.leases.get_mut(&parent).expect("the caller has found it").set_entry(name.to_vec(), entry);
    let attr = &mut cache.node_mut(parent).expect("the caller has found it").attr;
    attr.size = attr.size.saturating_add_signed(added.into());
    attr.nlink = attr.nlink.saturating_add_signed(if kind == InodeKind::Directory { added } else { 0 });
    attr.mtime_ns = changed_at.as_nanos();
    attr.ctime_ns = next_ctime(attr, changed_at);
    attr.clone()
}

fn create(shared: &Rc<Shared>, request: &MdsRequest, inode: InodeId) -> Option<MdsReply> {
    let MdsRequest::CreateWith { parent, ref name, kind, mode, uid, gid, .. } = *request else { return None };
    let (_, directory) = deferrable(shared, parent).filter(|(lease_inode, _)| *lease_inode == parent)?;
    let class = shared.cache.borrow().leases[&parent].class?;
    let is_directory = kind == InodeKind::Directory;
    let has_lease = || shared.cache.borrow().usable(inode, monotonic()).is_some_and(|held| held.is_exclusive);
    if queries::entry(shared, parent, name) != Some(None) || (is_directory && !has_lease()) {
        return None;
    }
    let changed_at = shared.inner.wall();
    let inherits = directory.attr.mode & libc::S_ISGID != 0;
    let attr = Attr {
        inode,
        kind,
        mode: mode & 0o7777 | if inherits && is_directory { libc::S_ISGID } else { 0 },
        uid,
        gid: if inherits { directory.attr.gid } else { gid },
        nlink: 1 + u32::from(is_directory),
        size: 0,
        allocated: 0,
        rdev: 0,
        atime_ns: changed_at.as_nanos(),
        mtime_ns: changed_at.as_nanos(),
        ctime_ns: changed_at.as_nanos(),
    };
    let directory = change_directory(shared, parent, name, Some(inode), 1, kind, changed_at);
    let mut cache = shared.cache.borrow_mut();
    cache.put_node(if is_directory { inode } else { parent }, new_node(attr.clone(), parent));
    if let Some(held) = cache.leases.get_mut(&inode) {
        held.class = Some(class);
        held.set_empty();
    }
    drop(cache);
    let step = Step::Create { parent, name: name.clone(), inode, kind, mode, uid, gid };
    queue::push(shared, Change { changed_at, step, record: None, lease: Some(parent), end: lose_on_error(inode) });
    shared.created.replace((!is_directory).then(|| Content::created(shared, inode, Some(class))));
    Some(MdsReply::CreatedIn { attr, lease: (!is_directory).then(|| deferred_grant(inode)), parent: directory })
}

fn deferred_grant(inode: InodeId) -> LeaseGrant {
    LeaseGrant {
        volume: VolumeId::of_inode(inode),
        epoch: DEFERRED_EPOCH,
        mode: LeaseMode::Exclusive,
        size: 0,
        chunk_size: CHUNK_SIZE_DEFAULT,
        redundancy: Redundancy::default(),
        clean: true,
        remains: false,
        servers: Vec::new(),
        boots: Vec::new(),
    }
}

/// As [`deferrable`], for an inode that is to lose a name.
fn removable(shared: &Rc<Shared>, inode: InodeId) -> Option<(InodeId, Attr)> {
    let (lease_inode, Node { attr, has_xattrs, .. }) = deferrable(shared, inode)?;
    // A root of snapshots is described as having extended attributes.
    (!has_xattrs && !shared.updating.borrow().contains(&inode)).then_some((lease_inode, attr))
}

/// Call it after the change was queued by which a file loses its name.
fn note_removed(shared: &Shared, attr: &Attr, changed_at: Timestamp) {
    shared.cache.borrow_mut().forget_node(attr.inode);
    if attr.kind != InodeKind::Directory && attr.nlink == 1 {
        let removed = Attr { nlink: 0, ctime_ns: next_ctime(attr, changed_at), ..attr.clone() };
        shared.queue.borrow_mut().note_removed(removed);
    }
}

/// Defers the rename of a file within its directory.
fn rename(shared: &Rc<Shared>, request: &MdsRequest) -> Option<()> {
    let MdsRequest::Rename { parent, ref name, new_parent, ref new_name, mode } = *request else { return None };
    let is_simple = parent == new_parent && name != new_name && mode != RenameMode::Exchange;
    let is_certain = is_plain_name(new_name) && new_name.as_slice() != SNAPSHOTS_DIRECTORY;
    if !is_simple || !is_certain {
        return None;
    }
    deferrable(shared, parent).filter(|(lease_inode, _)| *lease_inode == parent)?;
    let file = |inode| {
        let (lease_inode, attr) = removable(shared, inode)?;
        (lease_inode == parent && attr.kind == InodeKind::File && attr.nlink == 1).then_some(attr)
    };
    let moved = file(queries::entry(shared, parent, name)??).filter(|attr| !has_lost_change(shared, attr.inode))?;
    let old = match queries::entry(shared, parent, new_name)? {
        Some(inode) => Some(file(inode).filter(|_| mode == RenameMode::Replace)?),
        None => None,
    };
    let Attr { inode, size, .. } = moved;
    let changed_at = shared.inner.wall();
    let mut cache = shared.cache.borrow_mut();
    cache.node_mut(inode).expect("just found").attr.ctime_ns = next_ctime(&moved, changed_at);
    cache.leases.get_mut(&parent).expect("just found").set_entry(name.clone(), None);
    drop(cache);
    change_directory(shared, parent, new_name, Some(inode), -i32::from(old.is_some()), InodeKind::File, changed_at);
    let replaced = old.as_ref().map(|attr| (attr.inode, attr.ctime_ns));
    let step = Step::Rename { parent, name: name.clone(), inode, size, new_name: new_name.clone(), replaced };
    queue::push(shared, Change { changed_at, step, record: None, lease: Some(parent), end: Box::new(|_, _| ()) });
    old.iter().for_each(|attr| note_removed(shared, attr, changed_at));
    Some(())
}

/// Defers an unlink or an rmdir, and returns the attributes that answer it.
fn remove(shared: &Rc<Shared>, request: &MdsRequest) -> Option<Attr> {
    let (parent, name) = name_of(request)?;
    deferrable(shared, parent).filter(|(lease_inode, _)| *lease_inode == parent)?;
    let inode = queries::entry(shared, parent, name)??;
    let (lease_inode, attr) = removable(shared, inode)?;
    let is_certain = match request {
        // Only its own lease keeps others from creating in a directory.
        MdsRequest::Rmdir { .. } => attr.kind == InodeKind::Directory && attr.size == 0 && lease_inode == inode,
        _ => attr.kind != InodeKind::Directory && lease_inode == parent,
    };
    if !is_certain {
        return None;
    }
    let changed_at = shared.inner.wall();
    let directory = change_directory(shared, parent, name, None, -1, attr.kind, changed_at);
    let step = if attr.kind == InodeKind::File {
        Step::RemoveUnchanged { parent, name: name.clone(), inode, ctime_ns: attr.ctime_ns }
    } else {
        Step::Remove { parent, name: name.clone(), inode }
    };
    queue::push(shared, Change { changed_at, step, record: None, lease: Some(parent), end: Box::new(|_, _| ()) });
    note_removed(shared, &attr, changed_at);
    Some(if attr.kind == InodeKind::Directory {
        Attr { nlink: 0, ctime_ns: changed_at.as_nanos(), ..attr }
    } else {
        directory
    })
}
