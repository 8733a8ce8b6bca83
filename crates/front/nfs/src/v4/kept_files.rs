//! Keeps the files that clients have open when another host removes them.
//!
//! Each counts as open in the file logic, which pins it before it gives a lease back or removes the name itself. A pin
//! costs a commit, so a file without a lease gets one only if it is still open at the next tick.

use super::state::Files;
use cairn_types::InodeId;
use cairn_vfs::core::Core;
use cairn_vfs::file::table::File;
use cairn_vfs::snapshots::is_in_snapshot;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

pub(crate) struct KeptFiles {
    core: Rc<Core>,
    files: RefCell<BTreeMap<InodeId, Rc<File>>>,
    /// Those that were opened since the last tick.
    new: RefCell<BTreeSet<InodeId>>,
}

impl KeptFiles {
    pub(super) fn new(core: &Rc<Core>) -> Self {
        Self { core: Rc::clone(core), files: RefCell::default(), new: RefCell::default() }
    }

    pub fn contains(&self, inode: InodeId) -> bool {
        self.files.borrow().contains_key(&inode)
    }

    pub(super) fn keep(&self, inode: InodeId) {
        if self.contains(inode) || is_in_snapshot(inode) {
            return;
        }
        let file = self.core.file(inode);
        self.core.add_handle(&file, false);
        self.files.borrow_mut().insert(inode, file);
        self.new.borrow_mut().insert(inode);
    }

    pub(super) fn release_if_closed(&self, inode: InodeId, opens: &Files) {
        if opens.is_open(inode) {
            return;
        }
        self.new.borrow_mut().remove(&inode);
        let file = self.files.borrow_mut().remove(&inode);
        if let Some(file) = file {
            self.core.drop_handle(&file, false);
        }
    }

    /// Call it once a second. Opens also end without `CLOSE`, with their client or its export.
    pub(super) fn tick(&self, opens: &Files) {
        let closed: Vec<InodeId> = self.files.borrow().keys().copied().filter(|inode| !opens.is_open(*inode)).collect();
        for inode in closed {
            self.release_if_closed(inode, opens);
        }
        for inode in self.new.take() {
            self.core.pin_unless_leased(&self.core.file(inode));
        }
    }

    pub fn release_all(&self) {
        self.tick(&Files::default());
    }
}
