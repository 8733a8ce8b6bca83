//! Removes set-user-id, set-group-id and file capabilities before the content of a file changes.
//!
//! With `FUSE_HANDLE_KILLPRIV_V2` this is the file system's job. The kernel still removes `security.capability` before
//! a buffered write, a truncation and a change of owner, but not before a direct write.

use crate::core::{Core, Done};
use crate::kernel::credentials::Credentials;
use std::rc::Rc;

/// The extended attribute that holds the capabilities of an executable.
pub const CAPABILITY: &[u8] = b"security.capability";

/// Whether a change clears the set-user-id and set-group-id bits.
#[derive(Clone, Copy)]
pub enum SetIdBits {
    Keep,
    Clear,
    /// Clear them unless this caller has `CAP_FSETID`.
    AsAllowed(Credentials),
}

impl Core {
    /// Runs `change` after the file capabilities of the open file `number` are removed, and `bits` is applied. The
    /// lease may be lost in the meantime, so `change` must check its handle again.
    pub fn without_privileges<T: 'static>(
        self: &Rc<Self>,
        number: u64,
        bits: SetIdBits,
        done: Done<T>,
        change: impl FnOnce(&Rc<Self>, Done<T>) + 'static,
    ) {
        let core = Rc::clone(self);
        self.attr_changes.without_privileges(number, bits, true, done, move |done| change(&core, done));
    }
}
