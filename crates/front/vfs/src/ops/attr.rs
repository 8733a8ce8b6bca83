//! Operations on attributes and extended attributes, and truncation.

use crate::Errno;
use crate::acl::AclKind;
use crate::convert::{FILE_SIZE_MAX, TTL_CREATED_IN, mode_without_privileges, of_inode};
use crate::core::{Core, Done, Stat};
use crate::file::change_time::{self, Update};
use crate::file::table::{File, Waiter};
use crate::kernel::credentials::{Capability, Credentials};
use crate::ops::flags::FLAGS_ATTRIBUTE;
use crate::ops::privileges::CAPABILITY;
use crate::ops::times;
use crate::sharing::message::FileAction;
use crate::snapshots::{self, gate};
use cairn_env::Buf;
use cairn_env::block::BlockOp;
use cairn_stdx::planted;
use cairn_types::InodeId;
use cairn_wire::mds::{Attr, InodeKind, LeaseMode, MdsRequest, SetAttr, XATTR_VALUE_MAX};
use std::rc::Rc;

/// On whose behalf attributes change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ChangedBy {
    /// The open file they are changed through.
    pub handle: Option<u64>,
    /// Decides whether set-user-id bits survive a truncation.
    pub credentials: Credentials,
}

/// Attributes that are kept have one of these before their name, as on other file systems.
fn is_kept(name: &[u8]) -> bool {
    [&b"user."[..], b"trusted.", b"security."].iter().any(|space| name.len() > space.len() && name.starts_with(space))
}

impl Core {
    /// Attributes of an inode.
    pub fn getattr(self: &Rc<Self>, inode: InodeId, done: Done<Stat>) {
        // What is kept of a parent lacks the changes of other clients.
        let created_in = self.parents.borrow().get(&inode).filter(|_| !self.settings.is_stateless).cloned();
        if let Some(attr) = created_in {
            return done(Ok(Stat { ttl: TTL_CREATED_IN, ..self.stat(attr) }));
        }
        let file = self.file_if_known(inode);
        let now = self.attr_age();
        // Writers go on during an outage of the metadata servers. Everyone else must see changes within a second.
        let has_writer = file.as_ref().is_some_and(|file| file.handles.writers() > 0);
        let briefly = self.settings.checks_permissions || !has_writer;
        if let Some(attr) = file.as_ref().and_then(|file| file.known_attr(now, briefly)) {
            let mut stat = self.stat(attr);
            if briefly {
                stat.ttl = stat.ttl.min(TTL_CREATED_IN);
            }
            return done(Ok(stat));
        }
        let was_owned = file.as_ref().is_some_and(|file| file.attributes.is_owned());
        let asked_at = file.as_ref().map(|file| file.attr_changes());
        let done = self.with_holders_size(file.clone(), done);
        self.call_attr(MdsRequest::GetAttr { inode }, move |core, result| {
            if was_owned && file.as_ref().is_some_and(|file| !file.attributes.is_owned()) {
                // The lease has gone meanwhile, and this answer may be older than its last report.
                return core.getattr(inode, done);
            }
            let result = result.and_then(|attr| snapshots::unless_removed(core, attr));
            done(result.map_err(of_inode).map(|attr| {
                if let Some(file) = file.filter(|file| Some(file.attr_changes()) == asked_at) {
                    core.observe(&file, &attr);
                    file.learn(&attr, now);
                }
                core.stat(attr)
            }));
        });
    }

    /// Drops the cached attributes of a file after a change that did not name its inode.
    pub fn forget_attributes(&self, inode: InodeId) {
        self.file_if_known(inode).iter().for_each(|file| file.attr_changing());
    }

    /// Changes attributes on behalf of a caller.
    pub fn setattr(self: &Rc<Self>, inode: InodeId, set: SetAttr, by: ChangedBy, done: Done<Stat>) {
        if snapshots::is_in_snapshot(inode) && set != SetAttr::default() {
            return done(Err(Errno::EROFS));
        }
        if set.size.is_some_and(|size| size > FILE_SIZE_MAX) {
            return done(Err(Errno::EFBIG));
        }
        times::set_after_writes(self, inode, set, by, done);
    }

    pub(super) fn setattr_now(self: &Rc<Self>, inode: InodeId, set: SetAttr, by: ChangedBy, done: Done<Stat>) {
        let done = match by.handle.filter(|_| set.size.is_some()) {
            Some(handle) => match self.live_handle(handle) {
                Ok(_) => done,
                Err(errno) => return done(Err(errno)),
            },
            None if self.settings.is_stateless => done,
            None => self.again_under_next_lease(inode, &set, by, done),
        };
        let fences = self.fences(inode);
        let new_owner = set.uid.is_some() || set.gid.is_some();
        let may_keep =
            || self.has_no_set_id(inode) && by.credentials.uid == 0 || by.credentials.has(Capability::KeepSetId);
        let clears = set.mode.is_none() && (new_owner || (set.size.is_some() && !may_keep()));
        if !clears {
            return self.set_under(fences, inode, set, done);
        }
        let losses = self.write_losses.get();
        // The kernel leaves it to us to take privileges from a file whose owner or content changes.
        self.call_attr(MdsRequest::GetAttr { inode }, move |core, result| match result {
            Ok(_) if core.may_be_superseded(losses) => done(Err(Errno::EBUSY)),
            Ok(attr) => {
                let mut set = set;
                let cleared = mode_without_privileges(attr.mode);
                if attr.kind != InodeKind::Directory && cleared != attr.mode {
                    set.mode = Some(cleared);
                }
                core.set_under(fences, inode, set, done);
            }
            Err(errno) => done(Err(errno)),
        });
    }

    /// True when the cached mode has no privileges to clear. It spares root's truncations a look at `/proc`.
    fn has_no_set_id(&self, inode: InodeId) -> bool {
        let mode = self.file_if_known(inode).and_then(|file| file.mode());
        mode.is_some_and(|mode| mode == mode_without_privileges(mode))
    }

    /// How often this mount has lost the lease of a file in use.
    fn fences(&self, inode: InodeId) -> u64 {
        self.file_if_known(inode).map_or(0, |file| file.fences.get())
    }

    /// What is changed by name begins anew when the lease, and with it what was on its way, was lost meanwhile.
    fn again_under_next_lease(
        self: &Rc<Self>,
        inode: InodeId,
        set: &SetAttr,
        by: ChangedBy,
        done: Done<Stat>,
    ) -> Done<Stat> {
        let core = Rc::clone(self);
        let set = set.clone();
        let fences = self.fences(inode);
        Box::new(move |result| match result {
            Err(errno) if errno == Errno::EIO && core.fences(inode) != fences => core.setattr(inode, set, by, done),
            result => done(result),
        })
    }

    /// Changes attributes as told, in step with reports of the same file (F2).
    pub fn set_attributes(self: &Rc<Self>, inode: InodeId, set: SetAttr, done: Done<Stat>) {
        self.set_under(self.fences(inode), inode, set, done);
    }

    /// As [`Core::set_attributes`]; the size only as long as no lease is lost beyond so many `fences`.
    fn set_under(self: &Rc<Self>, fences: u64, inode: InodeId, set: SetAttr, done: Done<Stat>) {
        if set == SetAttr::default() {
            return self.getattr(inode, done);
        }
        if set.size == Some(0) && self.lock_files.contains(inode) {
            let core = Rc::clone(self);
            let then = move |is_empty| match is_empty {
                Ok(true) => core.set_attributes(inode, SetAttr { size: None, ..set }, done),
                Ok(false) => core.truncate(fences, inode, 0, set, done),
                Err(errno) => done(Err(errno)),
            };
            return self.is_empty_elsewhere(self.file(inode), Box::new(then));
        }
        if let Some(size) = set.size {
            return self.truncate(fences, inode, size, set, done);
        }
        let Some(file) = self.file_if_known(inode) else {
            return self.call_attr(MdsRequest::SetAttr { inode, set }, move |core, result| {
                done(result.map(|attr| core.stat(attr)));
            });
        };
        let changed = Rc::clone(&file);
        let losses = self.write_losses.get();
        self.enter_attr(
            &file,
            Box::new(move |core| {
                if core.may_be_superseded(losses) {
                    done(Err(Errno::EBUSY));
                    return core.leave_attr(&changed);
                }
                // What is dirty goes along, so that no later report overwrites a time set by hand.
                let dirty = core.take_dirty(&changed);
                let set = SetAttr {
                    grow_to: dirty.grow_to,
                    allocated: dirty.allocated,
                    mtime_ns: set.mtime_ns.or(dirty.mtime_ns),
                    ..set
                };
                core.change(changed, set, dirty, done, |_, _, _| ());
            }),
        );
    }

    /// One attribute change inside [`Core::enter_attr`].
    fn change(
        self: &Rc<Self>,
        file: Rc<File>,
        set: SetAttr,
        dirty: SetAttr,
        done: Done<Stat>,
        on_success: impl FnOnce(&Rc<Self>, &File, &Attr) + 'static,
    ) {
        file.attr_changing();
        let mtime = set.mtime_ns;
        let fences = file.fences.get();
        let age = self.attr_age();
        change_time::send(self, &Rc::clone(&file), (Update::Change, set), move |core, result| {
            file.attr_changing();
            let answer = match core.attr_of(result) {
                Ok(attr) => {
                    on_success(core, &file, &attr);
                    if let Some(mtime) = mtime {
                        file.mtime_set(mtime);
                    }
                    file.learn(&attr, age);
                    Ok(core.stat(attr))
                }
                Err(errno) => {
                    core.restore_dirty(&file, fences, &dirty);
                    Err(errno)
                }
            };
            done(answer);
            core.leave_attr(&file);
        });
    }

    /// Sets the size under the exclusive lease. What lies past a smaller size is zeroed first: the metadata servers
    /// drop whole chunks only, and a later growth must find zeros.
    fn truncate(self: &Rc<Self>, fences: u64, inode: InodeId, size: u64, set: SetAttr, done: Done<Stat>) {
        let file = self.file(inode);
        let rest = SetAttr { size: None, ..set.clone() };
        let repeated = set.clone();
        let finish = move |core: &Rc<Self>, _, done| core.set_attributes(inode, rest, done);
        // The successor of a stateless front end may have carried it out, and later writes too.
        let losses = self.write_losses.get();
        let is_late = move |core: &Self| core.may_be_superseded(losses);
        let again = move |core: &Rc<Self>, done: Done<Stat>| {
            if is_late(core) { done(Err(Errno::EBUSY)) } else { core.set_under(fences, inode, repeated, done) }
        };
        let done = self.or_forward(&file, (FileAction::Truncate { size }, Buf::default()), done, finish, again);
        // It counts as a writer, so that the lease, and with it the size, stays until the new one is told.
        self.add_handle(&file, true);
        file.writes.begin_truncation();
        let core = Rc::clone(self);
        let used = Rc::clone(&file);
        let done: Done<Stat> = Box::new(move |result| {
            done(result);
            core.truncation_ended(&used);
            core.drop_handle(&used, true);
        });
        let cut = Rc::clone(&file);
        let then = move |core: &Rc<Self>, volume: Result<_, Errno>| {
            if let Err(errno) = if is_late(core) { Err(Errno::EBUSY) } else { volume } {
                return done(Err(errno));
            }
            gate::admit(core, &Rc::clone(&cut), move |core, admitted| {
                if let Err(errno) = admitted {
                    return done(Err(errno));
                }
                let inside = Rc::clone(&cut);
                let done = gate::in_flight(core, &cut, done);
                let zeroed = move |core: &Rc<Self>, file| core.cut_off(fences, file, size, set, done);
                core.enter_attr(&cut, Box::new(move |core| core.zero_remains(inside, zeroed)));
            });
        };
        self.begin_use(&file, Waiter { need: LeaseMode::Exclusive, opens: true, then: Box::new(then) });
    }

    /// Zeroes what lies between a smaller size and the end, then tells the size. Call inside [`Core::enter_attr`].
    fn cut_off(self: &Rc<Self>, fences: u64, file: Rc<File>, size: u64, set: SetAttr, done: Done<Stat>) {
        // Zeroing waits for the writes under way there. Else they would end after the truncation.
        let old = file.coming_end();
        let is_emptied = size == 0 && file.held(LeaseMode::Exclusive).is_some_and(|it| it.is_emptied_by_size());
        if file.fences.get() != fences || size >= old || is_emptied || planted!("truncate_leaves_the_tail") {
            return self.set_size(fences, file, size, set, done);
        }
        let op = BlockOp::Discard { offset: size, len: old - size };
        self.io(&Rc::clone(&file), LeaseMode::Exclusive, op, move |core, result| match result {
            Ok(_) => core.set_size(fences, file, size, set, done),
            Err(errno) => {
                done(Err(errno));
                core.leave_attr(&file);
            }
        });
    }

    /// Tells a new size, unless a lease was lost beyond so many `fences`.
    fn set_size(self: &Rc<Self>, fences: u64, file: Rc<File>, size: u64, set: SetAttr, done: Done<Stat>) {
        if file.fences.get() != fences {
            // What was waited for may have been another client, which has written it since.
            done(Err(Errno::EIO));
            return self.leave_attr(&file);
        }
        let dirty = self.take_dirty(&file);
        let allocated = dirty.allocated.map(|bytes| bytes.min(size.next_multiple_of(4096)));
        let allocated = allocated.or((size == 0 && self.settings.counts_blocks).then_some(0));
        let mtime_ns = set.mtime_ns.or(Some(self.backend.wall_ns()));
        let set = SetAttr { size: Some(size), allocated, mtime_ns, ..set };
        self.change(file, set, dirty, done, move |core, file, attr| core.truncated(file, size, attr));
    }

    /// Value of an extended attribute.
    pub fn getxattr(self: &Rc<Self>, inode: InodeId, name: Vec<u8>, done: Done<Vec<u8>>) {
        if let Some(kind) = AclKind::named(&name) {
            return self.acl_xattr(inode, kind, done);
        }
        if !is_kept(&name) {
            return done(Err(Errno::EOPNOTSUPP));
        }
        let file = if name == CAPABILITY { self.file_if_known(inode) } else { None };
        if let Some(file) = &file
            && file.is_exclusive()
            && file.capabilities.get() == Some(false)
        {
            return done(Err(Errno::ENODATA));
        }
        let asked_at = file.as_ref().map(|file| file.attr_changes());
        let learn = Box::new(move |result: Result<Vec<u8>, Errno>| {
            if let Some(file) = file.filter(|file| Some(file.attr_changes()) == asked_at) {
                let known = match &result {
                    Ok(_) => Some(true),
                    Err(errno) if *errno == Errno::ENODATA => Some(false),
                    Err(_) => None,
                };
                file.capabilities.set(known);
            }
            done(result);
        });
        self.call_bytes(MdsRequest::GetXattr { inode, name }, learn);
    }

    /// Sets an extended attribute; `flags` as `setxattr(2)`.
    pub fn setxattr(self: &Rc<Self>, inode: InodeId, name: Vec<u8>, value: Vec<u8>, flags: i32, done: Done<()>) {
        if !is_kept(&name) {
            return done(Err(Errno::EOPNOTSUPP));
        }
        if value.len() > XATTR_VALUE_MAX {
            return done(Err(Errno::E2BIG));
        }
        let exists = match flags & (libc::XATTR_CREATE | libc::XATTR_REPLACE) {
            0 => None,
            libc::XATTR_CREATE => Some(false),
            libc::XATTR_REPLACE => Some(true),
            _ => return done(Err(Errno::EINVAL)),
        };
        self.change_xattr(inode, MdsRequest::SetXattr { inode, name, value, exists }, done);
    }

    /// Sets or removes an extended attribute. That moves the change time, and may affect the file's capabilities.
    pub(crate) fn change_xattr(self: &Rc<Self>, inode: InodeId, request: MdsRequest, done: Done<()>) {
        let sets_capabilities = matches!(&request, MdsRequest::SetXattr { name, .. } if name == CAPABILITY);
        self.call(request, move |core, result| {
            if let Some(file) = core.file_if_known(inode) {
                file.attr_changing();
                if sets_capabilities {
                    file.capabilities.set(None);
                }
            }
            done(result.map(|_| ()).map_err(|error| core.refused(&error)));
        });
    }

    /// Names of extended attributes, each ended by NUL. `trusted.*` is listed only with `CAP_SYS_ADMIN` (xattr(7)).
    pub fn listxattr(self: &Rc<Self>, inode: InodeId, caller: Credentials, done: Done<Vec<u8>>) {
        let visible = move |list: Vec<u8>| {
            let names = || list.split_inclusive(|byte| *byte == 0);
            let is_trusted = |name: &[u8]| name.starts_with(b"trusted.");
            let hides_trusted = names().any(is_trusted) && !caller.has(Capability::Admin);
            let is_hidden = |name: &[u8]| (hides_trusted && is_trusted(name)) || name.starts_with(FLAGS_ATTRIBUTE);
            names().filter(|name| !is_hidden(name)).flatten().copied().collect()
        };
        self.call_bytes(MdsRequest::ListXattr { inode }, Box::new(move |result| done(result.map(visible))));
    }

    /// Removes an extended attribute.
    pub fn removexattr(self: &Rc<Self>, inode: InodeId, name: Vec<u8>, done: Done<()>) {
        if !is_kept(&name) {
            return done(Err(Errno::EOPNOTSUPP));
        }
        self.change_xattr(inode, MdsRequest::RemoveXattr { inode, name }, done);
    }
}
