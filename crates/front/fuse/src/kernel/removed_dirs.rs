//! Caches the attributes of directories that were removed through this mount while the kernel still references them.
//!
//! A process can stat its working directory, or an open directory, after the metadata servers have deleted it. Unlinked
//! files need no such cache, because the metadata servers keep them while they are open (see
//! [`cairn_vfs::file::table`]).

use super::convert::{BLOCK_SIZE, absent_attr, code, file_attr};
use cairn_stdx::FixedMap;
use cairn_vfs::core::Done;
use cairn_wire::mds::Attr;
use fuser::{FileAttr, FileType, INodeNo, ReplyEmpty};
use serde::{Deserialize, Serialize};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

/// The last attributes of each, until the kernel forgets it.
#[derive(Default)]
pub(crate) struct Removed(Mutex<FixedMap<u64, FileAttr>>);

/// An entry in the state of a hand-over.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RemovedDirectory {
    inode: u64,
    mode: u16,
    uid: u32,
    gid: u32,
    size: u64,
    nlink: u32,
    /// The times of the last access, modification and change.
    times: [SystemTime; 3],
}

/// The reply to a request that may remove a directory.
pub(crate) fn removal_reply<T: Into<Option<Attr>>>(removed: Arc<Removed>, reply: ReplyEmpty) -> Done<T> {
    Box::new(move |result| match result {
        Ok(directory) => {
            if let Some(attr) = directory.into() {
                removed.enter(file_attr(&attr));
            }
            reply.ok();
        }
        Err(errno) => reply.error(code(errno)),
    })
}

impl Removed {
    fn map(&self) -> MutexGuard<'_, FixedMap<u64, FileAttr>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A directory was removed.
    fn enter(&self, attr: FileAttr) {
        self.map().insert(attr.ino.0, attr);
    }

    pub fn attr(&self, inode: INodeNo) -> Option<FileAttr> {
        self.map().get(&inode.0).copied()
    }

    pub fn describe(&self) -> Vec<RemovedDirectory> {
        let describe = |attr: &FileAttr| {
            let FileAttr { ino, perm, uid, gid, size, nlink, atime, mtime, ctime, .. } = *attr;
            RemovedDirectory { inode: ino.0, mode: perm, uid, gid, size, nlink, times: [atime, mtime, ctime] }
        };
        self.map().values().map(describe).collect()
    }

    pub fn restore(&self, all: &[RemovedDirectory]) {
        let blank = FileAttr { kind: FileType::Directory, blksize: BLOCK_SIZE, ..absent_attr() };
        for &RemovedDirectory { inode, mode, uid, gid, size, nlink, times: [atime, mtime, ctime] } in all {
            self.enter(FileAttr {
                ino: INodeNo(inode),
                perm: mode,
                uid,
                gid,
                size,
                nlink,
                atime,
                mtime,
                ctime,
                ..blank
            });
        }
    }

    /// The kernel has no use of it any more.
    pub fn forget(&self, inode: INodeNo) {
        self.map().remove(&inode.0);
    }
}
