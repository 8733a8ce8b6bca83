//! Answers `FUSE_LOOKUP` and `FUSE_READDIRPLUS` in snapshots.
//!
//! There the node id of an entry differs from its inode number, and `fuser` takes one from the other. So these
//! replies are written to the device directly. The reply of `fuser` then follows with `EIO`, which the kernel rejects
//! unless the first write has failed. Layouts: `linux/fuse.h`.

use crate::kernel::convert::{BLOCK_SIZE, S_BLKSIZE, absent_attr};
use cairn_types::InodeId;
use cairn_vfs::convert::split_time;
use cairn_vfs::core::{Core, Done, Stat};
use cairn_vfs::ops::dir::Line;
use cairn_vfs::snapshots::{shown_attr, shown_number};
use cairn_wire::mds::InodeKind;
use fuser::{Generation, ReplyDirectoryPlus, ReplyEntry};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Sizes of `fuse_out_header` and `fuse_entry_out`.
const HEADER_SIZE: usize = 16;
const ENTRY_SIZE: usize = 128;
/// Turns the type bits of a mode into a `d_type`.
const S_DT_SHIFT: u32 = 12;

/// The connection to the kernel. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Device(Arc<OnceLock<File>>);

impl Device {
    /// All requests must be read from `session`, and none from a clone of it.
    pub fn attach(&self, session: BorrowedFd<'_>) -> io::Result<()> {
        let file = File::from(session.try_clone_to_owned()?);
        self.0.set(file).map_err(|_| io::ErrorKind::AlreadyExists.into())
    }

    /// True if no request waits to be read.
    pub fn is_idle(&self) -> bool {
        let Some(file) = self.0.get() else { return false };
        poll(&mut [PollFd::new(file.as_fd(), PollFlags::POLLIN)], PollTimeout::ZERO) == Ok(0)
    }

    pub fn file(&self) -> &File {
        self.0.get().expect("it is attached before the first request")
    }

    /// The completion of a request that a predecessor has read.
    pub fn empty_reply(&self, unique: u64) -> Done<()> {
        let device = self.clone();
        Box::new(move |result| device.send(unique, result.err().map_or(0, |errno| -(errno as i32)), &[]))
    }

    /// It fails if the request or the connection has ended.
    fn send(&self, unique: u64, error: i32, body: &[u8]) {
        let size = (HEADER_SIZE + body.len()) as u32;
        let message = [&size.to_ne_bytes()[..], &error.to_ne_bytes(), &unique.to_ne_bytes(), body].concat();
        let _ = self.file().write_all(&message);
    }

    pub fn reply_to(&self, request: &fuser::Request) -> EntryReply {
        EntryReply { device: self.clone(), unique: request.request_id().0, body: Vec::new() }
    }
}

/// A reply that is being built.
pub(crate) struct EntryReply {
    device: Device,
    unique: u64,
    body: Vec<u8>,
}

impl EntryReply {
    pub fn send_entry(mut self, core: &Core, parent: InodeId, name: &[u8], stat: Stat, reply: ReplyEntry) {
        self.add_entry(core, parent, name, stat);
        reply.error(self.send());
    }

    pub fn send_listing(
        mut self,
        core: &Core,
        directory: InodeId,
        handle: u64,
        lines: &[Line],
        mut reply: ReplyDirectoryPlus,
    ) {
        core.pass(handle, lines, |line| {
            // Only `reply` knows how much the kernel has asked for.
            let name = OsStr::from_bytes(&line.name);
            if reply.add(line.position, name, &Duration::ZERO, &absent_attr(), Generation(0)) {
                return true;
            }
            match line.stat.clone() {
                Some(stat) => self.add_entry(core, directory, &line.name, stat),
                None => self.body.extend([0; ENTRY_SIZE]),
            }
            self.add_name(shown_number(core, line), line);
            false
        });
        reply.error(self.send());
    }

    /// Appends a `struct fuse_entry_out` to the reply.
    fn add_entry(&mut self, core: &Core, parent: InodeId, name: &[u8], stat: Stat) {
        let node = stat.attr.inode;
        let name_ttl = core.name_ttl(parent, name, Some((node, stat.attr.kind)));
        let entry = core.entry(stat, true);
        core.entry_sent(&entry);
        let attr = shown_attr(core, &entry.stat.attr);
        let times = [attr.atime_ns, attr.mtime_ns, attr.ctime_ns].map(split_time);
        self.add_u64s(&[node.0, entry.generation, name_ttl.as_secs(), entry.stat.ttl.as_secs()]);
        self.add_u32s(&[name_ttl.subsec_nanos(), entry.stat.ttl.subsec_nanos()]);
        self.add_u64s(&[attr.inode.0, attr.size, attr.allocated.div_ceil(S_BLKSIZE)]);
        self.add_u64s(&times.map(|(seconds, _)| seconds.cast_unsigned()));
        self.add_u32s(&times.map(|(_, nanos)| nanos));
        let mode = type_bits(attr.kind) | (attr.mode & 0o7777);
        self.add_u32s(&[mode, attr.nlink, attr.uid, attr.gid, attr.rdev, BLOCK_SIZE, 0]);
    }

    /// Adds the `fuse_dirent` that follows each entry of a listing.
    fn add_name(&mut self, number: InodeId, line: &Line) {
        self.add_u64s(&[number.0, line.position]);
        self.add_u32s(&[line.name.len() as u32, type_bits(line.kind) >> S_DT_SHIFT]);
        self.body.extend(&line.name);
        self.body.resize(self.body.len().next_multiple_of(8), 0);
    }

    /// Returns the error with which the reply of `fuser` is to end.
    fn send(self) -> fuser::Errno {
        self.device.send(self.unique, 0, &self.body);
        fuser::Errno::EIO
    }

    fn add_u64s(&mut self, numbers: &[u64]) {
        self.body.extend(numbers.iter().flat_map(|number| number.to_ne_bytes()));
    }

    fn add_u32s(&mut self, numbers: &[u32]) {
        self.body.extend(numbers.iter().flat_map(|number| number.to_ne_bytes()));
    }
}

fn type_bits(kind: InodeKind) -> u32 {
    match kind {
        InodeKind::File | InodeKind::Volume => libc::S_IFREG,
        InodeKind::Directory => libc::S_IFDIR,
        InodeKind::Symlink => libc::S_IFLNK,
        InodeKind::Fifo => libc::S_IFIFO,
        InodeKind::Socket => libc::S_IFSOCK,
        InodeKind::CharDevice => libc::S_IFCHR,
        InodeKind::BlockDevice => libc::S_IFBLK,
    }
}
