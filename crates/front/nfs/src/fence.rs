//! Stops the changes in progress when the server's session with the cluster ends.
//!
//! A successor may have served the same calls since, and their locks may have passed on. So no change that began before
//! goes on in a new session. Its client is told to repeat it.

#[cfg(test)]
mod tests;

use cairn_types::InodeId;
use cairn_vfs::core::Core;
use cairn_vfs::{Errno, completion};
use std::cell::Cell;
use std::rc::Rc;

pub(crate) struct Fence {
    files: Rc<Core>,
    count: Cell<u64>,
}

/// A file that is open for one call.
pub(crate) struct OpenFile<'a> {
    fence: &'a Fence,
    pub handle: u64,
}

impl Fence {
    pub fn new(files: &Rc<Core>) -> Rc<Self> {
        let fence = Rc::new(Self { files: Rc::clone(files), count: Cell::new(0) });
        let told = Rc::downgrade(&fence);
        files.backend.bind_changes_to_session();
        files.backend.on_session_end(Box::new(move || told.upgrade().iter().for_each(|fence| fence.raise())));
        fence
    }

    /// How often it was raised.
    pub fn count(&self) -> u64 {
        self.count.get()
    }

    pub fn raise(&self) {
        self.count.set(self.count.get() + 1);
        // A call that fails while this changes is answered with "try again".
        self.files.count_write_loss();
        for handle in self.files.handles.all().values() {
            handle.has_lost_locks.set(true);
        }
    }

    /// Opens a file for a call that began at this `count`.
    pub async fn open(&self, inode: InodeId, flags: i32, count: u64) -> Result<OpenFile<'_>, Errno> {
        let opened = completion(|done| self.files.open_unless_protected(inode, flags | libc::O_DIRECT, done)).await?;
        let file = OpenFile { fence: self, handle: opened.handle };
        if self.count() == count { Ok(file) } else { Err(Errno::EBUSY) }
    }
}

impl Drop for OpenFile<'_> {
    fn drop(&mut self) {
        self.fence.files.release(self.handle);
    }
}
