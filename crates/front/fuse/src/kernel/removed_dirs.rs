//! Caches the attributes of directories that were removed through this mount while the kernel still references them.
//!
//! A process can stat its working directory, or an open directory, after the metadata servers have deleted it. Unlinked
//! files need no such cache, because the metadata servers keep them while they are open (see
//! [`cairn_vfs::file::table`]).

use cairn_stdx::FixedMap;
use fuser::{FileAttr, INodeNo};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The last attributes of each, until the kernel forgets it.
#[derive(Default)]
pub(crate) struct Removed(Mutex<FixedMap<u64, FileAttr>>);

impl Removed {
    fn map(&self) -> MutexGuard<'_, FixedMap<u64, FileAttr>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A directory was removed.
    pub fn enter(&self, attr: FileAttr) {
        self.map().insert(attr.ino.0, attr);
    }

    pub fn attr(&self, inode: INodeNo) -> Option<FileAttr> {
        self.map().get(&inode.0).copied()
    }

    /// The kernel has no use of it any more.
    pub fn forget(&self, inode: INodeNo) {
        self.map().remove(&inode.0);
    }
}
