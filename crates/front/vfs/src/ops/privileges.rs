//! Removes set-user-id, set-group-id and file capabilities before the content of a file changes.
//!
//! With `FUSE_HANDLE_KILLPRIV_V2` this is the file system's job. The kernel still removes `security.capability` before
//! a buffered write, a truncation and a change of owner, but not before a direct write.

use crate::Errno;
use crate::convert::mode_without_privileges;
use crate::core::{Core, Done};
use crate::file::table::File;
use crate::kernel::credentials::{Capability, Credentials};
use cairn_types::InodeId;
use cairn_wire::mds::{MdsRequest, SetAttr};
use std::rc::Rc;

/// The extended attribute that holds the capabilities of an executable.
pub const CAPABILITY: &[u8] = b"security.capability";

/// Whether a change clears the set-user-id and set-group-id bits.
#[derive(Clone, Copy)]
pub enum SetIdBits {
    /// Leave them.
    Keep,
    /// Clear them.
    Clear,
    /// Clear them unless this caller has `CAP_FSETID`.
    AsAllowed(Credentials),
}

impl Core {
    /// Runs `change` after the privileges of the open file `number` are removed. The lease may be lost in the meantime,
    /// so `change` must check its handle again. File capabilities are removed if `capabilities` is set.
    pub fn without_privileges<T: 'static>(
        self: &Rc<Self>,
        number: u64,
        (bits, capabilities): (SetIdBits, bool),
        done: Done<T>,
        change: impl FnOnce(&Rc<Self>, Done<T>) + 'static,
    ) {
        let file = match self.unspent_handle(number) {
            Ok(handle) => Rc::clone(&handle.file),
            Err(errno) => return done(Err(errno)),
        };
        let finish = move |core: &Rc<Self>, result| match result {
            Ok(()) => change(core, done),
            Err(errno) => done(Err(errno)),
        };
        self.clear_set_id(&Rc::clone(&file), bits, move |core, result| match result {
            Ok(()) if capabilities => core.remove_capabilities(&file, finish),
            result => finish(core, result),
        });
    }

    fn clear_set_id(
        self: &Rc<Self>,
        file: &Rc<File>,
        bits: SetIdBits,
        then: impl FnOnce(&Rc<Self>, Result<(), Errno>) + 'static,
    ) {
        if matches!(bits, SetIdBits::Keep) {
            return then(self, Ok(()));
        }
        let inode = file.inode;
        if let Some(mode) = file.mode().or_else(|| self.told(inode).map(|told| told.mode)) {
            return self.clear_set_id_of(inode, mode, bits, then);
        }
        self.call_attr(MdsRequest::GetAttr { inode }, move |core, result| match result {
            Ok(attr) => core.clear_set_id_of(inode, attr.mode, bits, then),
            Err(errno) => then(core, Err(errno)),
        });
    }

    fn clear_set_id_of(
        self: &Rc<Self>,
        inode: InodeId,
        mode: u32,
        bits: SetIdBits,
        then: impl FnOnce(&Rc<Self>, Result<(), Errno>) + 'static,
    ) {
        let cleared = mode_without_privileges(mode);
        if cleared == mode || matches!(bits, SetIdBits::AsAllowed(caller) if caller.has(Capability::KeepSetId)) {
            return then(self, Ok(()));
        }
        let core = Rc::clone(self);
        let set = SetAttr { mode: Some(cleared), ..SetAttr::default() };
        let changed = move |result: Result<_, Errno>| {
            // execve(2) would use the cached mode. The change does not wait for the notification: an earlier one may
            // wait for a page that this change has locked.
            core.notify(inode, false, Box::new(|_| ()));
            then(&core, result.map(|_| ()));
        };
        self.set_attributes(inode, set, Box::new(changed));
    }

    /// Asks for the capabilities of a file with a direct writer, so that its next write need not wait for the metadata
    /// servers.
    pub fn prefetch_capabilities(self: &Rc<Self>, file: &File) {
        if file.handles.direct_writers() > 0 {
            self.getxattr(file.inode, CAPABILITY.to_vec(), Box::new(|_| ()));
        }
    }

    /// Concurrent changes share one query and continue in the order in which they arrived.
    fn remove_capabilities(
        self: &Rc<Self>,
        file: &Rc<File>,
        then: impl FnOnce(&Rc<Self>, Result<(), Errno>) + 'static,
    ) {
        let is_first = !file.protection.is_removing_capabilities();
        if is_first && file.capabilities.get() == Some(false) {
            return then(self, Ok(()));
        }
        file.protection.wait_for_removal(Box::new(then));
        if !is_first {
            return;
        }
        let core = Rc::clone(self);
        let inode = file.inode;
        let waiting = Rc::clone(file);
        let removed: Done<()> = Box::new(move |result| {
            let result = result.or_else(|errno| if errno == Errno::ENODATA { Ok(()) } else { Err(errno) });
            waiting.protection.end_removal().into_iter().for_each(|then| then(&core, result));
        });
        let core = Rc::clone(self);
        let found = move |result: Result<Vec<u8>, Errno>| match result {
            Ok(_) => core.removexattr(inode, CAPABILITY.to_vec(), removed),
            Err(errno) => removed(Err(errno)),
        };
        self.getxattr(inode, CAPABILITY.to_vec(), Box::new(found));
    }
}
