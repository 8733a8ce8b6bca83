//! Tracks the sizes and times that the metadata servers do not know yet, and builds their updates (F2 in
//! [`crate::file::table`]).

use crate::Errno;
use crate::context::Context;
use crate::convert::FILE_SIZE_MAX;
use crate::core::{Core, Done};
use crate::file::change_time::Update;
use crate::file::table::{AttrAge, File, FileTable};
use crate::invariants::CHECKED_MAX;
use crate::kernel::writeback::KernelInodes;
use crate::metadata::MetadataCalls;
use crate::operation::callback;
use cairn_types::{InodeId, Timestamp};
use cairn_wire::mds::{Attr, LeaseMode, MdsError, SetAttr, ask};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

/// The files whose stored attributes lag behind this mount.
pub struct DirtyFiles {
    /// Files with a size or times that the metadata servers do not know yet.
    unreported: RefCell<BTreeSet<InodeId>>,
    /// Files whose allocated blocks have to be counted.
    estimated: RefCell<BTreeSet<InodeId>>,

    context: Rc<Context>,
    files: Rc<FileTable>,
    kernel_inodes: Rc<KernelInodes>,
    mds: Rc<MetadataCalls>,
}

impl DirtyFiles {
    pub(crate) fn new(
        context: &Rc<Context>,
        files: &Rc<FileTable>,
        kernel_inodes: &Rc<KernelInodes>,
        mds: &Rc<MetadataCalls>,
    ) -> Rc<Self> {
        Rc::new(Self {
            unreported: RefCell::default(),
            estimated: RefCell::default(),
            context: Rc::clone(context),
            files: Rc::clone(files),
            kernel_inodes: Rc::clone(kernel_inodes),
            mds: Rc::clone(mds),
        })
    }

    pub(crate) fn check(&self) {
        for file in self.files.all().values().take(CHECKED_MAX).filter(|file| file.attributes.is_estimated()) {
            assert!(
                self.estimated.borrow().contains(&file.inode),
                "the blocks of {} would never be counted",
                file.inode
            );
        }
    }

    pub fn count(&self) -> usize {
        self.unreported.borrow().len()
    }

    pub(crate) fn inodes(&self) -> Vec<InodeId> {
        self.unreported.borrow().iter().copied().collect()
    }

    pub(crate) fn insert(&self, inode: InodeId) {
        self.unreported.borrow_mut().insert(inode);
    }

    pub(crate) fn remove(&self, inode: InodeId) {
        self.unreported.borrow_mut().remove(&inode);
    }

    /// Returns the files whose blocks still have to be counted, and forgets the others.
    pub(crate) fn estimated_files(&self) -> Vec<Rc<File>> {
        let mut files = Vec::new();
        for inode in self.estimated.take() {
            if let Some(file) = self.files.get(inode).filter(|file| file.attributes.is_estimated()) {
                self.estimated.borrow_mut().insert(inode);
                files.push(file);
            }
        }
        files
    }

    /// Sends an update of attributes, with the change time that the file has been shown with. Call it with the
    /// attributes locked.
    pub(crate) async fn send_update(&self, file: &File, update: Update, mut set: SetAttr) -> Result<Attr, MdsError> {
        let inode = file.inode;
        if !self.context.settings.is_stateless {
            return callback(|done| self.mds.ask(ask::SetAttr { inode, set }, done)).await;
        }
        if file.change_time.is_unreported() {
            let changed_at = (update == Update::Change).then(|| self.context.backend.wall());
            self.context.backend.date_updates(inode, Some(file.change_time.send(changed_at)));
        } else if update == Update::Report && set.grow_to.is_none() {
            // Only the blocks were counted again.
            set.mtime_ns = None;
        }
        let result = callback(|done| self.mds.ask(ask::SetAttr { inode, set }, done)).await;
        self.context.backend.date_updates(inode, None);
        let attr = result?;
        file.change_time.confirm(Timestamp::from_nanos(attr.ctime_ns));
        if file.change_time.is_unreported() && file.attributes.is_owned() {
            file.attributes.mark_mtime_dirty();
            self.insert(inode);
        }
        Ok(attr)
    }

    /// Returns the changed attributes and marks them clean. Call it with the attributes locked.
    pub(crate) fn take_update(&self, file: &File) -> SetAttr {
        self.remove(file.inode);
        file.attributes.take_dirty(file.inode)
    }

    pub(crate) fn finish_report(
        &self,
        file: &File,
        fences: u64,
        age: AttrAge,
        set: &SetAttr,
        result: Result<Attr, MdsError>,
    ) -> Result<(), Errno> {
        match result {
            Ok(attr) => {
                file.learn(&attr, age);
                Ok(())
            }
            // The file is gone: there is nothing left to report to.
            Err(MdsError::Posix(libc::ENOENT | libc::ESTALE) | MdsError::NotFound(_)) => Ok(()),
            Err(error) => {
                self.restore_update(file, fences, set);
                Err(self.context.errno_of(&error))
            }
        }
    }

    /// Undoes [`Self::take_update`] after a failed call. It does nothing if the lease was lost since [`File::fences`]
    /// was `fences`, because others may have changed the file.
    pub(crate) fn restore_update(&self, file: &File, fences: u64, set: &SetAttr) {
        if file.fences.get() != fences {
            return;
        }
        file.attributes.restore_dirty(set);
        self.insert(file.inode);
    }

    /// Records the size after the metadata servers have committed a truncation.
    pub(crate) fn note_truncated(&self, file: &File, size: u64, attr: &Attr) {
        if size > 0 && size < file.size() && attr.allocated > 0 && file.attributes.is_sparse() {
            self.note_estimate(file);
        }
        file.attributes.note_truncated(size, attr);
        file.writes.reset_appends(size);
        if self.context.settings.counts_blocks && file.attributes.allocated() != attr.allocated {
            // The metadata servers still have the old count. The next report carries the new one.
            file.attributes.mark_mtime_dirty();
            self.insert(file.inode);
        }
        if let Some(volume) = file.held(LeaseMode::Shared) {
            // The metadata servers have dropped all chunks past EOF, including preallocated ones. The volume drops them
            // from its map only when it shrinks, so it is grown first.
            volume.set_size(FILE_SIZE_MAX);
            volume.set_size(size);
        }
    }

    pub(crate) fn note_written(&self, file: &File, offset: u64, len: u64) {
        // Before the first write under a lease, the stored count of blocks may not have been read.
        if (offset < file.size() || !file.attributes.is_owned()) && file.attributes.is_sparse() {
            self.note_estimate(file);
        }
        file.attributes.note_written(offset, len);
        self.note_grown(file, offset + len);
    }

    /// Records a change of content after which the file has at least this size.
    pub(crate) fn note_grown(&self, file: &File, size: u64) {
        file.attributes.grow_to(size);
        self.kernel_inodes.extended(file.inode, size);
        file.touch(self.context.backend.wall());
        self.insert(file.inode);
    }

    /// Notes that the number of allocated blocks is no longer exact.
    pub(crate) fn note_estimate(&self, file: &File) {
        if self.context.settings.counts_blocks && file.attributes.mark_estimated() {
            self.estimated.borrow_mut().insert(file.inode);
        }
    }
}

impl Core {
    /// Sends a changed size and times to the metadata servers. Fails if the lease is lost before they are stored.
    pub fn report(&self, file: &Rc<File>, done: Done<()>) {
        self.leases.report(file, done);
    }
}
