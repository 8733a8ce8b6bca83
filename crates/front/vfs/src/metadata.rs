//! Sends requests to the metadata servers, and tracks which cached attributes they make stale.

use crate::backend::CallDone;
use crate::context::{Context, Moment};
use crate::core::Done;
use crate::file::table::AttrAge;
use crate::invariants::CHECKED_MAX;
use crate::kernel::writeback::KernelInodes;
use crate::operation::callback;
use crate::snapshots::Snapshots;
use crate::{Errno, snapshots};
use cairn_env_real::runtime;
use cairn_stdx::FixedMap;
use cairn_types::InodeId;
use cairn_wire::mds::{Attr, MdsError, MdsReply, MdsRequest, ask};
use std::cell::{Cell, RefCell};
use std::rc::Rc;

/// The mount's way to the metadata servers.
pub(crate) struct MetadataCalls {
    /// The attributes of directories in which a file was created or removed in this second. The kernel drops its own
    /// copy after such a change, and asks for it with the next name that it uses there.
    parents: RefCell<FixedMap<InodeId, Attr>>,
    /// Rises when a change is sent and when it is answered, unless its reply goes into `parents`.
    changes: Cell<u64>,
    /// Rises when an [`MdsRequest::UnlinkIn`] is sent and when it is answered.
    unlink_events: Cell<u64>,
    /// Completed renames. Each moves the change time of an inode that the request does not name.
    renames: Cell<u64>,

    context: Rc<Context>,
    kernel_inodes: Rc<KernelInodes>,
    snapshots: Rc<Snapshots>,
}

/// Which cached attributes a request makes stale.
#[derive(Clone, Copy)]
struct CacheEffects {
    is_rename: bool,
    is_unlink: bool,
    invalidates_parents: bool,
    /// The inode whose attributes it sets, and whether those include the modification time.
    update: Option<(InodeId, bool)>,
}

impl MetadataCalls {
    pub(crate) fn new(context: &Rc<Context>, kernel_inodes: &Rc<KernelInodes>, snapshots: &Rc<Snapshots>) -> Rc<Self> {
        Rc::new(Self {
            parents: RefCell::default(),
            changes: Cell::default(),
            unlink_events: Cell::default(),
            renames: Cell::default(),
            context: Rc::clone(context),
            kernel_inodes: Rc::clone(kernel_inodes),
            snapshots: Rc::clone(snapshots),
        })
    }

    pub fn check(&self) {
        for (inode, attr) in self.parents.borrow().iter().take(CHECKED_MAX) {
            assert_eq!(attr.inode, *inode, "a directory is cached with the attributes of another inode");
        }
    }

    /// A reply may be passed to [`Self::cache_parent`] only if this has not changed since its request.
    pub fn change_count(&self) -> u64 {
        self.changes.get()
    }

    pub fn cached_parent(&self, directory: InodeId) -> Option<Attr> {
        self.parents.borrow().get(&directory).cloned()
    }

    pub fn cache_parent(&self, directory: InodeId, attr: Attr) {
        self.parents.borrow_mut().insert(directory, attr);
    }

    pub fn forget_parent(&self, directory: InodeId) {
        self.parents.borrow_mut().remove(&directory);
    }

    pub fn expire_parents(&self) {
        self.parents.borrow_mut().clear();
    }

    /// Calls the metadata servers.
    pub fn call(self: &Rc<Self>, request: MdsRequest, then: impl FnOnce(Result<MdsReply, MdsError>) + 'static) {
        self.send(request, self.context.moment(), Box::new(then));
    }

    fn send(self: &Rc<Self>, request: MdsRequest, began: Moment, then: CallDone) {
        if self.context.is_read_only() && request.changes_files() {
            return then(Err(MdsError::Posix(libc::EROFS)));
        }
        // The caller of a removal repeats it, because it has to pin the file again.
        let may_repeat = request.changes_files() && !request.takes_name() && !self.context.settings.is_stateless;
        let again = may_repeat.then(|| request.clone());
        let effects = self.note_request(&request);
        let this = Rc::clone(self);
        let done = move |result: Result<MdsReply, MdsError>| {
            this.note_reply(effects, &result);
            match (result, again) {
                (Err(MdsError::NotSent(_)), Some(request)) => this.repeat_in_next_session(request, began, then),
                (result, _) => then(result),
            }
        };
        snapshots::tree::send(&self.snapshots, request, Box::new(done));
    }

    /// The session ended before a change was sent. The change goes on unless its lock or its caller is gone.
    fn repeat_in_next_session(self: Rc<Self>, request: MdsRequest, began: Moment, then: CallDone) {
        // The task runs when every part of the mount has heard of the end, and so knows the lost locks.
        runtime::spawn(async move {
            if self.context.may_be_superseded(began) {
                return then(Err(MdsError::Posix(libc::EBUSY)));
            }
            self.send(request, began, then);
        });
    }

    fn note_request(&self, request: &MdsRequest) -> CacheEffects {
        // The reply to a create or an unlink has the new attributes of the directory. Any other change may make those
        // stale.
        let is_unlink = matches!(request, MdsRequest::UnlinkIn { .. });
        let opens = matches!(request, MdsRequest::CreateWith { lease: true, .. });
        // Only files have a count of blocks. A `shared` mount asks again anyway, to see other writers sooner.
        let reports_writes = matches!(request, MdsRequest::SetAttr { set, .. } if set.allocated.is_some());
        let keeps_directories = reports_writes && !self.context.settings.shared;
        let changes = !request.is_read() && !is_unlink && !opens && !keeps_directories;
        self.unlink_events.set(self.unlink_events.get() + u64::from(is_unlink));
        if changes {
            self.forget_parents();
        }
        let is_rename = matches!(request, MdsRequest::Rename { .. });
        let update = match request {
            MdsRequest::SetAttr { inode, set } => Some((*inode, set.mtime_ns.is_some())),
            _ => None,
        };
        if let Some((inode, _)) = update {
            self.kernel_inodes.update_started(inode);
        }
        CacheEffects { is_rename, is_unlink, invalidates_parents: changes, update }
    }

    fn note_reply(&self, effects: CacheEffects, result: &Result<MdsReply, MdsError>) {
        self.renames.update(|count| count + u64::from(effects.is_rename));
        self.unlink_events.update(|count| count + u64::from(effects.is_unlink));
        if let Some((inode, sets_mtime)) = effects.update {
            let attr = if let Ok(MdsReply::Attr(attr)) = result { Some(attr) } else { None };
            self.kernel_inodes.update_ended(inode, sets_mtime, attr);
        }
        if effects.invalidates_parents {
            self.forget_parents();
        }
    }

    /// The age to record for attributes that are requested now.
    pub fn attr_age(&self) -> AttrAge {
        AttrAge { tick: self.context.now_tick(), renames: self.renames.get() }
    }

    pub fn forget_parents(&self) {
        self.changes.set(self.changes.get() + 1);
        self.parents.borrow_mut().clear();
    }

    /// As [`Self::call`], for a request that names its reply.
    pub fn ask<R: ask::Request>(self: &Rc<Self>, request: R, then: impl FnOnce(Result<R::Reply, MdsError>) + 'static) {
        self.call(request.into(), move |answer| then(answer.and_then(R::read)));
    }

    /// As [`Self::ask`], with the errno of a failure.
    pub fn ask_errno<R: ask::Request>(
        self: &Rc<Self>,
        request: R,
        then: impl FnOnce(Result<R::Reply, Errno>) + 'static,
    ) {
        let this = Rc::clone(self);
        self.ask(request, move |result| then(result.map_err(|error| this.context.errno_of(&error))));
    }

    /// As [`Self::ask_errno`], in an operation.
    pub async fn answer<R: ask::Request<Reply: 'static>>(self: &Rc<Self>, request: R) -> Result<R::Reply, Errno> {
        callback(|done| self.ask_errno(request, done)).await
    }

    /// Makes a call whose reply carries no data.
    pub fn call_done(self: &Rc<Self>, request: MdsRequest, done: Done<()>) {
        let this = Rc::clone(self);
        self.call(request, move |result| {
            done(result.map(|_| ()).map_err(|error| this.context.errno_of(&error)));
        });
    }

    /// Rises with every call that may outdate a listing.
    pub fn listing_changes(&self) -> u64 {
        self.changes.get() + self.unlink_events.get()
    }
}
