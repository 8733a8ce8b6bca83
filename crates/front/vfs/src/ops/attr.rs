//! Operations on attributes and extended attributes, and truncation.

use crate::core::{Core, Done, Stat};
use crate::kernel::credentials::Credentials;
use crate::ops::setattr;
use crate::{Errno, completion, operation, spawn_operation};
use cairn_types::InodeId;
use cairn_wire::mds::SetAttr;
use std::rc::Rc;

/// On whose behalf attributes change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ChangedBy {
    /// The open file they are changed through.
    pub handle: Option<u64>,
    /// Decides whether set-user-id bits survive a truncation.
    pub credentials: Credentials,
}

impl Core {
    /// Attributes of an inode, with the size that a dead writer has given it.
    pub fn getattr(self: &Rc<Self>, inode: InodeId, done: Done<Stat>) {
        let core = Rc::clone(self);
        let then = move |stat: Result<Stat, Errno>| {
            if stat.is_err() || !core.attrs.is_unsized(inode) {
                return done(stat);
            }
            spawn_operation(&core, done, async move |core: Rc<Core>| {
                core.recover_size(inode).await;
                completion(|done| core.attrs.getattr(inode, done)).await
            });
        };
        self.attrs.getattr(inode, Box::new(then));
    }

    /// Opens and closes a file whose last writer has died, which recovers its size (F8). Returns true if it has.
    pub async fn recover_size(self: &Rc<Self>, inode: InodeId) -> bool {
        if !self.attrs.is_unsized(inode) {
            return false;
        }
        let opened = completion(|done| self.open(inode, libc::O_RDONLY, done)).await;
        opened.map(|opened| self.release(opened.handle)).is_ok()
    }

    /// Drops the cached attributes of a file after a change that did not name its inode.
    pub fn forget_attributes(&self, inode: InodeId) {
        if let Some(file) = self.files.get(inode) {
            file.attr_changing();
        }
    }

    /// Changes attributes on behalf of a caller.
    pub fn setattr(self: &Rc<Self>, inode: InodeId, set: SetAttr, by: ChangedBy, done: Done<Stat>) {
        operation::start(self, done, async move |core| setattr::setattr(core, inode, set, by).await);
    }

    /// Sets exactly these attributes, in order with the reports of the same file (F2).
    pub fn set_attributes(self: &Rc<Self>, inode: InodeId, set: SetAttr, done: Done<Stat>) {
        let fences = setattr::fences_of(self, inode);
        operation::start(self, done, async move |core| setattr::apply(core, inode, set, fences).await);
    }

    /// Value of an extended attribute.
    pub fn getxattr(&self, inode: InodeId, name: Vec<u8>, done: Done<Vec<u8>>) {
        self.xattrs.get(inode, name, done);
    }

    /// Sets an extended attribute; `flags` as `setxattr(2)`.
    pub fn setxattr(&self, inode: InodeId, name: Vec<u8>, value: Vec<u8>, flags: i32, done: Done<()>) {
        self.xattrs.set(inode, name, value, flags, done);
    }

    /// Names of extended attributes, each ended by NUL. `trusted.*` is listed only with `CAP_SYS_ADMIN` (xattr(7)).
    pub fn listxattr(&self, inode: InodeId, caller: Credentials, done: Done<Vec<u8>>) {
        self.xattrs.list(inode, caller, done);
    }

    /// Removes an extended attribute.
    pub fn removexattr(&self, inode: InodeId, name: Vec<u8>, done: Done<()>) {
        self.xattrs.remove(inode, name, done);
    }
}
