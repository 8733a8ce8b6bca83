//! Removes set-user-id, set-group-id and file capabilities before the content of a file changes.
//!
//! With `FUSE_HANDLE_KILLPRIV_V2` this is the file system's job. The kernel still removes `security.capability` before
//! a buffered write, a truncation and a change of owner, but not before a direct write.

use crate::Errno;
use crate::convert::mode_without_privileges;
use crate::core::{Core, Done};
use crate::kernel::credentials::{Capability, Credentials};
use crate::operation::{self, callback};
use crate::ops::setattr;
use cairn_wire::mds::{SetAttr, ask};
use std::rc::Rc;

/// The extended attribute that holds the capabilities of an executable.
pub const CAPABILITY: &[u8] = b"security.capability";

/// Whether a change clears the set-user-id and set-group-id bits.
#[derive(Clone, Copy)]
pub enum SetIdBits {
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
        operation::start(self, done, async move |core| {
            clear_set_id(core, number, bits).await?;
            remove_capabilities(core, number).await?;
            callback(|done| change(core, done)).await
        });
    }
}

pub(super) async fn remove_capabilities(core: &Core, number: u64) -> Result<(), Errno> {
    let handle = core.handles.get_unfenced(number)?;
    callback(|done| core.xattrs.remove_capabilities(&handle.file, done)).await
}

pub(super) async fn clear_set_id(core: &Rc<Core>, number: u64, bits: SetIdBits) -> Result<(), Errno> {
    let handle = core.handles.get_unfenced(number)?;
    let inode = handle.file.inode;
    let mode = match handle.file.mode().or_else(|| core.attrs.last_sent(inode).map(|told| told.mode)) {
        Some(mode) => mode,
        None => core.mds.answer(ask::GetAttr { inode }).await?.mode,
    };
    let cleared = mode_without_privileges(mode);
    if cleared == mode || matches!(bits, SetIdBits::AsAllowed(caller) if caller.has(Capability::KeepSetId)) {
        return Ok(());
    }
    // Boxed, so that the state of every write need not have room for it.
    let changed = Box::pin(setattr::update(core, inode, SetAttr { mode: Some(cleared), ..SetAttr::default() })).await;
    // execve(2) would use the cached mode. The change does not wait for the notification: an earlier one may wait for a
    // page that this change has locked.
    core.notifier.invalidate(inode, false, Box::new(|| ()));
    changed.map(drop)
}
