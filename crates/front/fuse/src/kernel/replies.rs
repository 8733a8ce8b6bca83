//! Turns the results of the file system into replies to the kernel.

use crate::kernel::convert::{absent_attr, code, file_attr, file_type};
use cairn_types::InodeId;
use cairn_vfs::Errno;
use cairn_vfs::core::{Core, Done, Stat};
use cairn_vfs::ops::dir::Line;
use cairn_vfs::snapshots::shown_attr;
use fuser::{Generation, INodeNo, ReplyAttr, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyXattr};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::rc::Rc;

/// Inode numbers are never reused. Only [`cairn_vfs::kernel::writeback`] hands out other generations.
pub(super) const GENERATION: Generation = Generation(0);

/// The kernel calls its root 1, whichever directory that is.
pub(super) fn id(core: &Core, inode: INodeNo) -> InodeId {
    if inode == INodeNo::ROOT { core.root.get() } else { InodeId(inode.0) }
}

pub(super) fn empty_reply(reply: ReplyEmpty) -> Done<()> {
    Box::new(move |result| match result {
        Ok(()) => reply.ok(),
        Err(errno) => reply.error(code(errno)),
    })
}

pub(super) fn send_entry(core: &Core, reply: ReplyEntry, parent: INodeNo, name: &[u8], stat: Stat, may_replace: bool) {
    let entry = core.entry(stat, may_replace);
    core.entry_sent(&entry);
    let names = core.name_ttl(id(core, parent), name, Some((entry.stat.attr.inode, entry.stat.attr.kind)));
    reply.entry_with_ttls(&entry.stat.ttl, &names, &file_attr(&entry.stat.attr), Generation(entry.generation));
}

/// The reply to a request that makes a name.
pub(super) fn entry_reply(core: &Rc<Core>, reply: ReplyEntry, parent: INodeNo, name: &[u8]) -> Done<Stat> {
    let core = Rc::clone(core);
    let name = name.to_vec();
    Box::new(move |result| match result {
        Ok(stat) => send_entry(&core, reply, parent, &name, stat, false),
        Err(errno) => reply.error(code(errno)),
    })
}

/// Adds a directory entry with its attributes. Returns true, and adds nothing, when the reply is full.
pub(super) fn add_with_attributes(core: &Core, parent: InodeId, reply: &mut ReplyDirectoryPlus, line: &Line) -> bool {
    let inode = INodeNo(line.inode.0);
    let name = OsStr::from_bytes(&line.name);
    let ttl = core.name_ttl(parent, &line.name, Some((line.inode, line.kind)));
    let Some(stat) = line.stat.clone() else {
        // `.` and `..`: the kernel ignores their attributes, but `fuser` takes the entry's inode number from there, and
        // the C library skips an entry with inode 0.
        let attr = fuser::FileAttr { ino: inode, kind: file_type(line.kind), ..absent_attr() };
        return reply.add(line.position, name, &ttl, &attr, GENERATION);
    };
    let entry = core.entry(stat, true);
    let ttl = ttl.min(entry.stat.ttl);
    let attr = file_attr(&entry.stat.attr);
    let is_full = reply.add(line.position, name, &ttl, &attr, Generation(entry.generation));
    if !is_full {
        core.entry_sent(&entry);
    }
    is_full
}

pub(super) fn attr_reply(core: &Rc<Core>, reply: ReplyAttr) -> Done<Stat> {
    let core = Rc::clone(core);
    Box::new(move |result| match result {
        Ok(stat) => reply.attr(&stat.ttl, &file_attr(&shown_attr(&core, &stat.attr))),
        Err(errno) => reply.error(code(errno)),
    })
}

/// Extended attributes are asked for twice: for the size with room for nothing, then for the value.
pub(super) fn xattr_reply(reply: ReplyXattr, buffer_size: u32) -> Done<Vec<u8>> {
    Box::new(move |result| match result {
        Ok(value) if buffer_size == 0 => reply.size(value.len() as u32),
        Ok(value) if value.len() > buffer_size as usize => reply.error(code(Errno::ERANGE)),
        Ok(value) => reply.data(&value),
        Err(errno) => reply.error(code(errno)),
    })
}
