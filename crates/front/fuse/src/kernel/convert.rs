//! Converts attributes, timestamps and errors between Cairn's types and the kernel's.

use cairn_vfs::convert::{time_to_ns, wall_ns};
use cairn_wire::mds::{Attr, InodeKind};
use fuser::{FileAttr, FileType, FopenFlags, INodeNo, TimeOrNow};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The `st_blksize` of files, and the block size of `statfs`.
pub(crate) const BLOCK_SIZE: u32 = 4096;
/// The unit of `st_blocks`, in bytes.
pub(crate) const S_BLKSIZE: u64 = 512;

/// An error as `fuser` takes it.
pub(crate) fn code(errno: cairn_vfs::Errno) -> fuser::Errno {
    fuser::Errno::from_i32(errno as i32)
}

/// How the kernel is to treat an open file with these flags.
pub(crate) fn open_flags(flags: i32, reports_close: bool) -> FopenFlags {
    // Without this every open would drop the pages, and that at a moment of the kernel's choice (F4).
    let mut answer = FopenFlags::FOPEN_KEEP_CACHE;
    if flags & libc::O_DIRECT != 0 {
        answer |= FopenFlags::FOPEN_DIRECT_IO | FopenFlags::FOPEN_PARALLEL_DIRECT_WRITES;
    }
    if flags & libc::O_ACCMODE == libc::O_RDONLY && !reports_close {
        // Nothing to say at the close of a file that was only read.
        answer |= FopenFlags::FOPEN_NOFLUSH;
    }
    answer
}

/// What [`time_to_ns`] was made from.
fn ns_to_time(ns: u64) -> SystemTime {
    let ns = ns as i64;
    let span = Duration::from_nanos(ns.unsigned_abs());
    if ns < 0 { UNIX_EPOCH - span } else { UNIX_EPOCH + span }
}

/// The time that utimensat(2) sets, in nanoseconds since 1970.
pub(crate) fn time_or_now(time: TimeOrNow) -> u64 {
    match time {
        TimeOrNow::SpecificTime(time) => time_to_ns(time),
        TimeOrNow::Now => wall_ns(),
    }
}

/// The kind as directory entries tell it.
pub(crate) fn file_type(kind: InodeKind) -> FileType {
    match kind {
        InodeKind::File | InodeKind::Volume => FileType::RegularFile,
        InodeKind::Directory => FileType::Directory,
        InodeKind::Symlink => FileType::Symlink,
        InodeKind::Fifo => FileType::NamedPipe,
        InodeKind::Socket => FileType::Socket,
        InodeKind::CharDevice => FileType::CharDevice,
        InodeKind::BlockDevice => FileType::BlockDevice,
    }
}

/// The kind that `mknod` makes.
pub(crate) fn inode_kind(kind: FileType) -> Option<InodeKind> {
    match kind {
        FileType::RegularFile => Some(InodeKind::File),
        FileType::NamedPipe => Some(InodeKind::Fifo),
        FileType::Socket => Some(InodeKind::Socket),
        FileType::CharDevice => Some(InodeKind::CharDevice),
        FileType::BlockDevice => Some(InodeKind::BlockDevice),
        FileType::Directory | FileType::Symlink => None,
    }
}

/// Attributes as the kernel wants them.
pub(crate) fn file_attr(attr: &Attr) -> FileAttr {
    FileAttr {
        ino: INodeNo(attr.inode.0),
        size: attr.size,
        blocks: attr.allocated.div_ceil(S_BLKSIZE),
        atime: ns_to_time(attr.atime_ns),
        mtime: ns_to_time(attr.mtime_ns),
        ctime: ns_to_time(attr.ctime_ns),
        crtime: UNIX_EPOCH,
        kind: file_type(attr.kind),
        perm: (attr.mode & 0o7777) as u16,
        nlink: attr.nlink,
        uid: attr.uid,
        gid: attr.gid,
        rdev: attr.rdev,
        blksize: BLOCK_SIZE,
        flags: 0,
    }
}

/// Attributes of no inode: answered to a lookup they tell the kernel that the name does not exist.
pub(crate) fn absent_attr() -> FileAttr {
    FileAttr {
        ino: INodeNo(0),
        size: 0,
        blocks: 0,
        atime: UNIX_EPOCH,
        mtime: UNIX_EPOCH,
        ctime: UNIX_EPOCH,
        crtime: UNIX_EPOCH,
        kind: FileType::RegularFile,
        perm: 0,
        nlink: 0,
        uid: 0,
        gid: 0,
        rdev: 0,
        blksize: BLOCK_SIZE,
        flags: 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_survive_the_way_there_and_back() {
        let time = UNIX_EPOCH + Duration::new(1_700_000_000, 123_456_789);
        assert_eq!(time_to_ns(time), 1_700_000_000_123_456_789);
        for time in [time, UNIX_EPOCH, UNIX_EPOCH - Duration::new(86_400 * 365 * 20, 5)] {
            assert_eq!(ns_to_time(time_to_ns(time)), time);
        }
        let far = UNIX_EPOCH + Duration::from_secs(1 << 40);
        assert_eq!(time_to_ns(far), i64::MAX as u64);
    }
}
