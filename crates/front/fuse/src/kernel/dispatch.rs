//! Dispatches each FUSE request as a job on the client's thread. The job's completion sends the reply.
//!
//! This module holds no file system logic. Requests from all session threads run concurrently, and none waits for
//! another.

use crate::kernel::connection::Connection;
use crate::kernel::convert::{
    BLOCK_SIZE, absent_attr, code, file_attr, file_type, inode_kind, open_flags, time_or_now,
};
use crate::kernel::lock_bursts::LockBursts;
use crate::kernel::removed_dirs::removal_reply;
use crate::kernel::replies::{
    GENERATION, add_with_attributes, attr_reply, empty_reply, entry_reply, id, send_entry, xattr_reply,
};
use crate::lock_holders::LockHolders;
use crate::mount_table::{CLUSTER_ATTRIBUTE, COMMIT_ATTRIBUTE, SUBDIR_ATTRIBUTE};
use crate::options::MountOptions;
use cairn_env::Buf;
use cairn_types::InodeId;
use cairn_vfs::Errno;
use cairn_vfs::acl::AclKind;
use cairn_vfs::backend::{Commit, Runner};
use cairn_vfs::convert::TTL_EXCLUSIVE;
use cairn_vfs::core::{Core, Done, Stat, with_core};
use cairn_vfs::file::concat::join;
use cairn_vfs::hand_over::WaitingLock;
use cairn_vfs::kernel::credentials::Credentials;
use cairn_vfs::kernel::dirty_pages;
use cairn_vfs::kernel::interrupts::{Caller, process_of};
use cairn_vfs::locks::{Lock, ReadLocks, Span, Unlock};
use cairn_vfs::log::Log;
use cairn_vfs::ops::allocate::Allocation;
use cairn_vfs::ops::attr::ChangedBy;
use cairn_vfs::ops::dir::Line;
use cairn_vfs::ops::file::{Opened, WriteArgs};
use cairn_vfs::ops::name::{EntryName, NewNode};
use cairn_vfs::ops::privileges::SetIdBits;
use cairn_vfs::ops::range::CopyEnd;
use cairn_vfs::ops::{space, unnamed};
use cairn_vfs::snapshots::{is_in_snapshot, shown_number};
use cairn_wire::mds::{InodeKind, NAME_MAX, RenameMode, SetAttr};
use fuser::{
    CopyFileRangeFlags, FallocateFlags, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, InitFlags,
    IoctlFlags, KernelConfig, LockOwner, LockType, Mode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCopyFileRange,
    ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLock,
    ReplyLseek, ReplyOpen, ReplyStatfs, ReplyWrite, ReplyXattr, Request, SecurityContext, TimeOrNow, Whence,
    WriteFlags, XattrFlags,
};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Largest write in one request; larger ones arrive as several.
const WRITE_SIZE_MAX: u32 = 1 << 20;
/// Requests the kernel may have under way in the background: read-ahead, write-back, asynchronous direct I/O.
const BACKGROUND_MAX: u16 = 256;
/// Stands for the user or group of a request that names none, and has no rights.
const NO_ID: u32 = u32::MAX;

/// The file system as `fuser` drives it.
pub(crate) struct Kernel {
    id: u64,
    runner: Arc<dyn Runner>,
    log: Log,
    cluster: String,
    subdir: String,
    writeback: bool,
    shared: bool,
    /// The kernel keeps its page cache in line with direct I/O that goes past it (since Linux 6.6).
    coherent: bool,
    local_locks: bool,
    read_locks: ReadLocks,
    lock_bursts: LockBursts,
    lock_holders: LockHolders,
    connection: Arc<Connection>,
}

impl Kernel {
    /// The kernel's side of mount `id`.
    pub fn new(id: u64, runner: Arc<dyn Runner>, log: Log, options: &MountOptions, mountpoint: &Path) -> Self {
        let cluster = options.cluster.clone();
        let writeback = options.writeback;
        Self {
            id,
            runner,
            log,
            cluster,
            subdir: options.subdir.clone(),
            writeback,
            shared: options.shared,
            coherent: false,
            local_locks: options.local_locks,
            read_locks: ReadLocks::default(),
            lock_bursts: LockBursts::default(),
            lock_holders: LockHolders::new(mountpoint),
            connection: Arc::new(Connection::new(options.threads.max(1))),
        }
    }

    /// Its device is to be attached to the session before that runs.
    pub fn connection(&self) -> Arc<Connection> {
        Arc::clone(&self.connection)
    }

    /// Passes a request on. It must be the last step of its dispatch, because a hand-over stops the thread here.
    fn run(&self, f: impl FnOnce(&Rc<Core>) + Send + 'static) {
        self.post(f);
        self.connection.readers.stop_if_asked();
    }

    /// Runs `f` on the client's thread. When the mount has gone there, the reply inside `f` is dropped, which answers
    /// EIO.
    fn post(&self, f: impl FnOnce(&Rc<Core>) + Send + 'static) {
        let id = self.id;
        self.runner.run(Box::new(move || with_core(id, f)));
    }

    /// Flags of an open file as the mount is to understand them. Where direct I/O past the page cache would leave old
    /// pages there, the kernel does it in its own way. Not for appends: it would send their pieces in any order.
    fn effective_flags(&self, flags: i32) -> i32 {
        if self.coherent
            && !self.writeback
            && flags & (libc::O_ACCMODE | libc::O_APPEND) == libc::O_WRONLY | libc::O_APPEND
        {
            // Through the page cache an append is split at page boundaries, and another mount's could land in between.
            return flags | libc::O_DIRECT;
        }
        let ours = self.coherent || flags & libc::O_APPEND != 0;
        if ours { flags } else { flags & !libc::O_DIRECT }
    }

    fn set_acl(&self, request: &Request, inode: INodeNo, kind: AclKind, value: Option<Vec<u8>>, reply: ReplyEmpty) {
        let caller = caller_of(request);
        let credentials = credentials_of(request);
        let group = request.gid().unwrap_or(NO_ID);
        self.run(move |core| {
            let done = core.answer_about_inode(caller, empty_reply(reply));
            core.set_acl(id(core, inode), kind, value, credentials, group, done);
        });
    }

    /// Answers a request that makes a file and opens it. `create` gets the flags as the mount understands them.
    fn create_with(
        &self,
        request: &Request,
        parent: INodeNo,
        name: Vec<u8>,
        flags: i32,
        reply: ReplyCreate,
        create: impl FnOnce(&Rc<Core>, i32, Done<(Stat, Opened)>) + Send + 'static,
    ) {
        let caller = caller_of(request);
        let opener = self.opener(request, flags);
        let flags = self.effective_flags(flags);
        let reports_close = self.connection.has_record_locks.load(Ordering::Relaxed);
        self.run(move |core| {
            let owner = Rc::clone(core);
            let reply = move |result: Result<(Stat, Opened), Errno>| match result {
                Ok((stat, opened)) => {
                    owner.opened_by(opened.handle, opener);
                    dirty_pages::note_open(&owner, &opened);
                    // One time to live covers name and attributes here; the shorter is right for both.
                    let ttl = owner.name_ttl(id(&owner, parent), &name, Some((stat.attr.inode, InodeKind::File)));
                    let entry = owner.entry(stat, false);
                    owner.entry_sent(&entry);
                    let attr = file_attr(&entry.stat.attr);
                    reply.created(
                        &ttl,
                        &attr,
                        Generation(entry.generation),
                        FileHandle(opened.handle),
                        open_flags(opened.flags, reports_close),
                    );
                }
                Err(errno) => reply.error(code(errno)),
            };
            let late = |core: &Rc<Core>, (_, opened): (Stat, Opened)| core.release(opened.handle);
            create(core, flags, core.until_killed(caller, Box::new(reply), late));
        });
    }

    fn change_lock(
        &self,
        request: &Request,
        inode: INodeNo,
        wanted: Lock,
        kind: LockType,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let caller = caller_of(request);
        self.connection.has_record_locks.fetch_or(!wanted.span.flock, Ordering::Relaxed);
        if let Err(error) = self.lock_holders.note_lock(wanted.handle, inode.0) {
            self.log.line(format_args!("if this mount dies, the next one will not know who has lost a lock: {error}"));
        }
        let attempt = if kind == LockType::Unlock { ReadLocks::try_unlock } else { ReadLocks::try_lock };
        if attempt(&self.read_locks, InodeId(inode.0), wanted) {
            reply.ok();
            return self.lock_bursts.note_answer(&self.connection.device);
        }
        if waits && kind != LockType::Unlock {
            let waiting = WaitingLock {
                request: request.request_id().0,
                inode: InodeId(inode.0),
                lock: wanted,
                thread: request.pid(),
            };
            return self.run(move |core| core.wait_for_lock(waiting, empty_reply(reply)));
        }
        self.run(move |core| match core.answer_to(caller, empty_reply(reply)) {
            done if kind == LockType::Unlock => core.unlock(id(core, inode), Unlock::Range(wanted), done),
            done => core.lock(id(core, inode), wanted, None, done),
        });
    }

    /// The process that may have to wait for what the page cache writes to a file it opens.
    fn opener(&self, request: &Request, flags: i32) -> u32 {
        let caches_writes = self.writeback && flags & libc::O_ACCMODE != libc::O_RDONLY;
        if caches_writes { process_of(request.pid()) } else { 0 }
    }
}

fn caller_of(request: &Request) -> Caller {
    Caller::Thread(request.pid())
}

fn credentials_of(request: &Request) -> Credentials {
    Credentials { uid: request.uid().unwrap_or(NO_ID), thread: request.pid() }
}

fn new_node(kind: InodeKind, mode: Mode, owner: Owner) -> NewNode {
    NewNode { kind, mode: mode.bits().into(), uid: owner.uid, gid: owner.gid, rdev: 0 }
}

fn record_span(start: u64, end: u64, kind: LockType) -> Span {
    Span { flock: false, exclusive: kind == LockType::Write, start, end }
}

fn bytes(name: &OsStr) -> Vec<u8> {
    name.as_bytes().to_vec()
}

impl Filesystem for Kernel {
    fn init(&mut self, _request: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        // Without `FUSE_READDIRPLUS_AUTO`, under which `find` and `rm` look up all but the first entries one by one.
        let mut wanted = InitFlags::FUSE_ASYNC_DIO
            | InitFlags::FUSE_PARALLEL_DIROPS
            | InitFlags::FUSE_DO_READDIRPLUS
            | InitFlags::FUSE_HANDLE_KILLPRIV_V2
            | InitFlags::FUSE_CACHE_SYMLINKS
            | InitFlags::FUSE_POSIX_ACL
            | InitFlags::FUSE_DONT_MASK
            | if self.writeback { InitFlags::FUSE_WRITEBACK_CACHE } else { InitFlags::empty() };
        // With it, a file handle would open any inode of the cluster, and the parent of any directory.
        wanted.set(InitFlags::FUSE_EXPORT_SUPPORT, self.subdir == "/");
        let read_locks = self.read_locks.clone();
        self.run(move |core| core.share_read_locks(read_locks));
        let locks = InitFlags::FUSE_POSIX_LOCKS | InitFlags::FUSE_FLOCK_LOCKS;
        let wanted = if self.local_locks { wanted } else { wanted | locks };
        self.connection.note_init(config, wanted);
        if let Err(missing) = config.add_capabilities(wanted) {
            self.log.line(format_args!("this kernel lacks {missing:?}; continuing without it"));
            let _ = config.add_capabilities(wanted & !missing);
        }
        if self.local_locks {
            self.run(|core| dirty_pages::note_local_locks(core));
        }
        self.coherent = config.capabilities().contains(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP);
        // A guest's files are opened for direct I/O. Without this flag the kernel refuses to map them shared, which is
        // the only way to keep a second host from writing to a page cache of its own.
        let writes_as_guest = self.shared && !self.writeback;
        if !writes_as_guest {
            let _ = config.add_capabilities(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP);
        }
        let _ = config.add_capabilities(InitFlags::FUSE_HAS_SYNCFS);
        // It changes the layout of requests, and no mount that is taken over from an earlier release has agreed on it.
        config.remove_capabilities(InitFlags::FUSE_SETXATTR_EXT);
        let _ = config.set_max_write(WRITE_SIZE_MAX);
        let _ = config.set_max_background(BACKGROUND_MAX);
        // The kernel offers what the mount's backing device is set to; the mount raises that afterwards.
        let _ = config.set_max_readahead(u32::MAX).or_else(|most| config.set_max_readahead(most));
        Ok(())
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let name = bytes(name);
        let caller = caller_of(request);
        let direct_reply = self.connection.device.reply_to(request);
        self.run(move |core| {
            let owner = Rc::clone(core);
            let asked = name.clone();
            let reply = move |result: Result<Option<Stat>, Errno>| match result {
                Ok(Some(stat)) if is_in_snapshot(stat.attr.inode) => {
                    direct_reply.send_entry(&owner, id(&owner, parent), &asked, stat, reply);
                }
                Ok(Some(stat)) => send_entry(&owner, reply, parent, &asked, stat, true),
                Ok(None) => reply.entry(&owner.name_ttl(id(&owner, parent), &asked, None), &absent_attr(), GENERATION),
                Err(errno) => reply.error(code(errno)),
            };
            core.lookup(id(core, parent), name, caller, core.answer_to(caller, Box::new(reply)));
        });
    }

    fn forget(&self, _request: &Request, inode: INodeNo, lookups: u64) {
        self.connection.removed.forget(inode);
        if self.writeback {
            // One request may forget many inodes.
            self.post(move |core| core.kernel_inodes.forget(id(core, inode), lookups));
        }
    }

    fn getattr(&self, request: &Request, inode: INodeNo, _handle: Option<FileHandle>, reply: ReplyAttr) {
        if let Some(attr) = self.connection.removed.attr(inode) {
            return reply.attr(&TTL_EXCLUSIVE, &attr);
        }
        let caller = caller_of(request);
        self.run(move |core| {
            core.getattr(id(core, inode), core.with_size_extended(core.answer_to(caller, attr_reply(core, reply))))
        });
    }

    fn setattr(
        &self,
        request: &Request,
        inode: INodeNo,
        changes: fuser::SetAttr,
        handle: Option<FileHandle>,
        _kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let fuser::SetAttr { mode, uid, gid, size, atime, mtime, .. } = changes;
        let set = SetAttr {
            mode: mode.map(|mode| mode.bits().into()),
            uid,
            gid,
            size,
            atime_ns: atime.map(time_or_now),
            mtime_ns: mtime.map(time_or_now),
            ..SetAttr::default()
        };
        // With `writeback`, the kernel sends its own modification time too. It names no access time then.
        let is_chosen = |time| matches!(time, Some(TimeOrNow::SpecificTime(_)));
        let has_chosen_time = size.is_none() && (is_chosen(atime) || (is_chosen(mtime) && !self.writeback));
        let by = ChangedBy { handle: handle.map(|handle| handle.0), credentials: credentials_of(request) };
        let caller = caller_of(request);
        self.run(move |core| {
            let owner = Rc::clone(core);
            let reply = move |result: Result<Stat, Errno>| {
                if let (Ok(stat), Some(_)) = (&result, size) {
                    owner.kernel_inodes.truncated(id(&owner, inode), stat.attr.size);
                }
                attr_reply(&owner, reply)(result);
            };
            let done = core.answer_about_inode(caller, Box::new(reply));
            let done = core.with_times_of_removed_file(id(core, inode), &set, done);
            let set = if core.repeats_cached_mtime(id(core, inode), &set) { SetAttr::default() } else { set };
            let change =
                if has_chosen_time { Core::set_times_unless_protected } else { Core::setattr_unless_protected };
            change(core, id(core, inode), set, by, done);
        });
    }

    fn readlink(&self, request: &Request, inode: INodeNo, reply: ReplyData) {
        let caller = caller_of(request);
        self.run(move |core| {
            let reply = move |result: Result<Vec<u8>, Errno>| match result {
                Ok(target) => reply.data(&target),
                Err(errno) => reply.error(code(errno)),
            };
            core.readlink(id(core, inode), core.answer_about_inode(caller, Box::new(reply)));
        });
    }

    fn mknod(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        umask: Mode,
        rdev: u32,
        owner: Owner,
        _contexts: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let Some(kind) = inode_kind(kind) else { return reply.error(code(Errno::EINVAL)) };
        let name = bytes(name);
        let node = NewNode { rdev, ..new_node(kind, mode, owner) };
        let caller = caller_of(request);
        self.run(move |core| {
            let done = core.answer_to(caller, entry_reply(core, reply, parent, &name));
            core.make_node_inheriting(EntryName { parent: id(core, parent), name }, node, umask.bits().into(), done);
        });
    }

    fn mkdir(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        owner: Owner,
        _contexts: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let name = bytes(name);
        let node = new_node(InodeKind::Directory, mode, owner);
        let caller = caller_of(request);
        self.run(move |core| {
            let done = core.answer_to(caller, entry_reply(core, reply, parent, &name));
            core.make_node_inheriting(EntryName { parent: id(core, parent), name }, node, umask.bits().into(), done);
        });
    }

    fn unlink(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let name = bytes(name);
        let caller = caller_of(request);
        self.run(move |core| core.unlink(id(core, parent), name, core.answer_to(caller, empty_reply(reply))));
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let name = bytes(name);
        let removed = Arc::clone(&self.connection.removed);
        let caller = caller_of(request);
        self.run(move |core| core.rmdir(id(core, parent), name, core.answer_to(caller, removal_reply(removed, reply))));
    }

    fn symlink(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        owner: Owner,
        _contexts: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let name = bytes(name);
        let target = bytes(target.as_os_str());
        let Owner { uid, gid, .. } = owner;
        let caller = caller_of(request);
        self.run(move |core| {
            let done = core.answer_to(caller, entry_reply(core, reply, parent, &name));
            core.symlink(id(core, parent), name, target, uid, gid, done);
        });
    }

    fn rename(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        whiteout_owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let mode = match flags.difference(RenameFlags::RENAME_WHITEOUT) {
            RenameFlags::RENAME_NOREPLACE => RenameMode::NoReplace,
            RenameFlags::RENAME_EXCHANGE => RenameMode::Exchange,
            flags if flags.is_empty() => RenameMode::Replace,
            _ => return reply.error(code(Errno::EINVAL)),
        };
        let name = bytes(name);
        let new_name = bytes(new_name);
        let caller = caller_of(request);
        let removed = Arc::clone(&self.connection.removed);
        self.run(move |core| {
            let old = EntryName { parent: id(core, parent), name };
            let new = EntryName { parent: id(core, new_parent), name: new_name };
            if let Some(Owner { uid, gid, .. }) = whiteout_owner {
                return core.rename_leaving_whiteout(
                    old,
                    new,
                    mode,
                    uid,
                    gid,
                    core.answer_to(caller, empty_reply(reply)),
                );
            }
            core.rename_over(old, new, mode, core.answer_to(caller, removal_reply(removed, reply)));
        });
    }

    fn link(&self, request: &Request, inode: INodeNo, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let name = bytes(name);
        let caller = caller_of(request);
        self.run(move |core| {
            let done = core.answer_to(caller, entry_reply(core, reply, parent, &name));
            core.link(id(core, inode), id(core, parent), name, done);
        });
    }

    fn open(&self, request: &Request, inode: INodeNo, flags: OpenFlags, _kill_suid_gid: bool, reply: ReplyOpen) {
        let caller = caller_of(request);
        let opener = self.opener(request, flags.0);
        let flags = self.effective_flags(flags.0);
        let reports_close = self.connection.has_record_locks.load(Ordering::Relaxed);
        self.run(move |core| {
            let owner = Rc::clone(core);
            let reply = move |result: Result<Opened, Errno>| match result {
                Ok(opened) => {
                    owner.opened_by(opened.handle, opener);
                    dirty_pages::note_open(&owner, &opened);
                    reply.opened(FileHandle(opened.handle), open_flags(opened.flags, reports_close));
                }
                Err(errno) => reply.error(code(errno)),
            };
            let late = |core: &Rc<Core>, opened: Opened| core.release(opened.handle);
            core.open_unless_protected(id(core, inode), flags, core.until_killed(caller, Box::new(reply), late));
        });
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        _kill_suid_gid: bool,
        owner: Owner,
        _contexts: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let name = bytes(name);
        let node = new_node(InodeKind::File, mode, owner);
        self.create_with(request, parent, name.clone(), flags.0, reply, move |core, flags, done| {
            core.create_inheriting(
                EntryName { parent: id(core, parent), name },
                node,
                umask.bits().into(),
                flags,
                done,
            );
        });
    }

    fn tmpfile(
        &self,
        request: &Request,
        parent: INodeNo,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        _kill_suid_gid: bool,
        owner: Owner,
        _contexts: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        self.create_with(request, parent, Vec::new(), flags.0, reply, move |core, flags, done| {
            unnamed::create(
                core,
                id(core, parent),
                new_node(InodeKind::File, mode, owner),
                umask.bits().into(),
                flags,
                done,
            );
        });
    }

    fn read(
        &self,
        request: &Request,
        _inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let caller = caller_of(request);
        self.run(move |core| {
            let reply = move |result: Result<Vec<Buf>, Errno>| match result {
                Ok(pieces) => reply.data(&join(pieces)),
                Err(errno) => reply.error(code(errno)),
            };
            // Only direct reads name a lock owner.
            let read = if owner.is_some() { Core::read } else { Core::read_pages };
            read(core, handle.0, offset, size, core.answer_to(caller, Box::new(reply)));
        });
    }

    fn write(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        flags: OpenFlags,
        _owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        // The session thread reuses its buffer for the next request: this is the one copy of the write path here.
        let from_cache = write_flags.contains(WriteFlags::FUSE_WRITE_CACHE);
        let caller = if from_cache { Caller::Cache(InodeId(inode.0)) } else { caller_of(request) };
        let write = WriteArgs {
            offset,
            data: Buf::copy_from(data),
            flags: flags.0,
            from_cache,
            caller,
            kill_privileges: write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID),
        };
        self.run(move |core| {
            let reply = move |result: Result<u32, Errno>| match result {
                Ok(written) => reply.written(written),
                Err(errno) => reply.error(code(errno)),
            };
            let done = dirty_pages::guard_write(core, handle.0, &write, core.answer_to(caller, Box::new(reply)));
            core.write(handle.0, write, done);
        });
    }

    fn flush(&self, request: &Request, inode: INodeNo, handle: FileHandle, owner: LockOwner, reply: ReplyEmpty) {
        let caller = caller_of(request);
        self.run(move |core| {
            core.close(id(core, inode), handle.0, owner.0, core.answer_to(caller, empty_reply(reply)))
        });
    }

    fn getlk(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        kind: LockType,
        reply: ReplyLock,
    ) {
        let caller = caller_of(request);
        let wanted = Lock { span: record_span(start, end, kind), owner: owner.0, handle: handle.0, pid: 0 };
        let reply = move |result: Result<Option<Lock>, Errno>| match result {
            Ok(Some(Lock { span, pid, .. })) => {
                reply.locked(span.start, span.end, if span.exclusive { LockType::Write } else { LockType::Read }, pid);
            }
            Ok(None) => reply.locked(start, end, LockType::Unlock, 0),
            Err(errno) => reply.error(code(errno)),
        };
        self.run(move |core| core.test_lock(id(core, inode), wanted, core.answer_to(caller, Box::new(reply))));
    }

    fn setlk(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        kind: LockType,
        pid: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let wanted = Lock { span: record_span(start, end, kind), owner: owner.0, handle: handle.0, pid };
        self.change_lock(request, inode, wanted, kind, waits, reply);
    }

    fn flock(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        kind: LockType,
        pid: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let span = Span { flock: true, ..record_span(0, i64::MAX as u64, kind) };
        self.change_lock(request, inode, Lock { span, owner: owner.0, handle: handle.0, pid }, kind, waits, reply);
    }

    fn release(
        &self,
        _request: &Request,
        _inode: INodeNo,
        handle: FileHandle,
        _flags: OpenFlags,
        _owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        reply.ok();
        self.lock_holders.note_close(handle.0);
        self.run(move |core| core.release(handle.0));
    }

    fn fsync(&self, request: &Request, _inode: INodeNo, handle: FileHandle, datasync: bool, reply: ReplyEmpty) {
        let caller = caller_of(request);
        self.run(move |core| core.fsync(handle.0, datasync, core.answer_to(caller, empty_reply(reply))));
    }

    fn opendir(&self, _request: &Request, _inode: INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        let handle = self.connection.next_directory.fetch_add(1, Ordering::Relaxed);
        reply.opened(FileHandle(handle), FopenFlags::empty());
    }

    fn readdir(&self, request: &Request, inode: INodeNo, handle: FileHandle, position: u64, mut reply: ReplyDirectory) {
        let caller = caller_of(request);
        self.run(move |core| {
            let owner = Rc::clone(core);
            let reply = move |result: Result<Vec<Line>, Errno>| match result {
                Ok(lines) => {
                    owner.pass(handle.0, &lines, |line| {
                        let name = OsStr::from_bytes(&line.name);
                        let number = INodeNo(shown_number(&owner, line).0);
                        reply.add(number, line.position, file_type(line.kind), name)
                    });
                    reply.ok();
                }
                Err(errno) => reply.error(code(errno)),
            };
            core.read_directory(id(core, inode), handle.0, position, false, core.answer_to(caller, Box::new(reply)));
        });
    }

    fn readdirplus(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: FileHandle,
        position: u64,
        mut reply: ReplyDirectoryPlus,
    ) {
        let direct_reply = self.connection.device.reply_to(request);
        let caller = caller_of(request);
        self.run(move |core| {
            let owner = Rc::clone(core);
            let reply = move |result: Result<Vec<Line>, Errno>| match result {
                Ok(lines) if is_in_snapshot(id(&owner, inode)) => {
                    direct_reply.send_listing(&owner, id(&owner, inode), handle.0, &lines, reply);
                }
                Ok(lines) => {
                    owner.pass(handle.0, &lines, |line| {
                        add_with_attributes(&owner, id(&owner, inode), &mut reply, line)
                    });
                    reply.ok();
                }
                Err(errno) => reply.error(code(errno)),
            };
            core.read_directory(id(core, inode), handle.0, position, true, core.answer_to(caller, Box::new(reply)));
        });
    }

    fn releasedir(
        &self,
        _request: &Request,
        _inode: INodeNo,
        handle: FileHandle,
        _flags: OpenFlags,
        reply: ReplyEmpty,
    ) {
        reply.ok();
        self.run(move |core| core.release_directory(handle.0));
    }

    fn fsyncdir(&self, request: &Request, inode: INodeNo, _handle: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        let caller = caller_of(request);
        self.run(move |core| core.sync(id(core, inode), core.answer_to(caller, empty_reply(reply))));
    }

    fn syncfs(&self, request: &Request, _root: INodeNo, reply: ReplyEmpty) {
        let caller = caller_of(request);
        self.run(move |core| core.sync_all(core.answer_to(caller, empty_reply(reply))));
    }

    fn statfs(&self, request: &Request, inode: INodeNo, reply: ReplyStatfs) {
        let caller = caller_of(request);
        let reply = move |result: Result<space::Space, Errno>| match result {
            Ok(space) => {
                let [blocks, free, available] =
                    [space.capacity, space.free, space.available].map(|size| size / u64::from(BLOCK_SIZE));
                reply.statfs(
                    blocks,
                    free,
                    available,
                    space.files,
                    space.free_files,
                    BLOCK_SIZE,
                    NAME_MAX as u32,
                    BLOCK_SIZE,
                );
            }
            Err(errno) => reply.error(code(errno)),
        };
        // The kernel does not announce an unmount, but umount(8) calls this first. Only if it fails does umount(8) look
        // for the exact type, and run the helper that reports the loss.
        let pid = request.pid();
        let is_umount = move || std::fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name == b"umount\n");
        self.run(move |core| {
            let owner = Rc::clone(core);
            let inode = id(core, inode);
            let done = core.answer_to(caller, Box::new(reply));
            let then = move |committed: Result<(), Errno>| match committed {
                Err(errno) if is_umount() => done(Err(errno)),
                _ => space::statfs(&owner, inode, done),
            };
            core.backend.commit(inode, Commit::Barrier, Box::new(then));
        });
    }

    fn setxattr(
        &self,
        request: &Request,
        inode: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: XattrFlags,
        _position: u32,
        _kill_sgid: bool,
        reply: ReplyEmpty,
    ) {
        let name = bytes(name);
        let value = value.to_vec();
        if let Some(kind) = AclKind::named(&name) {
            return self.set_acl(request, inode, kind, Some(value), reply);
        }
        let caller = caller_of(request);
        self.run(move |core| {
            core.setxattr(
                id(core, inode),
                name,
                value,
                flags.bits(),
                core.answer_about_inode(caller, empty_reply(reply)),
            )
        });
    }

    fn getxattr(&self, request: &Request, inode: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        // Commands read the name of the cluster before they ask its metadata servers about an inode.
        let own = [(CLUSTER_ATTRIBUTE, Commit::Barrier), (COMMIT_ATTRIBUTE, Commit::Deferred)];
        if let Some((_, what)) = own.into_iter().find(|(own, _)| own.to_bytes() == name.as_bytes()) {
            let caller = caller_of(request);
            let value = self.cluster.clone().into_bytes();
            return self.run(move |core| {
                let done = core.answer_to(caller, xattr_reply(reply, size));
                let then = move |committed: Result<(), Errno>| match committed {
                    Err(errno) if what == Commit::Deferred => done(Err(errno)),
                    _ => done(Ok(value)),
                };
                core.backend.commit(id(core, inode), what, Box::new(then));
            });
        }
        if name.as_bytes() == SUBDIR_ATTRIBUTE.to_bytes() {
            return xattr_reply(reply, size)(Ok(self.subdir.clone().into_bytes()));
        }
        let name = bytes(name);
        let caller = caller_of(request);
        self.run(move |core| {
            core.getxattr(id(core, inode), name, core.answer_about_inode(caller, xattr_reply(reply, size)))
        });
    }

    fn listxattr(&self, request: &Request, inode: INodeNo, size: u32, reply: ReplyXattr) {
        let caller = caller_of(request);
        let credentials = credentials_of(request);
        self.run(move |core| {
            core.listxattr(id(core, inode), credentials, core.answer_about_inode(caller, xattr_reply(reply, size)))
        });
    }

    fn removexattr(&self, request: &Request, inode: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let name = bytes(name);
        if let Some(kind) = AclKind::named(&name) {
            return self.set_acl(request, inode, kind, None, reply);
        }
        let caller = caller_of(request);
        self.run(move |core| {
            core.removexattr(id(core, inode), name, core.answer_about_inode(caller, empty_reply(reply)))
        });
    }

    fn ioctl(
        &self,
        request: &Request,
        inode: INodeNo,
        _handle: FileHandle,
        _flags: IoctlFlags,
        command: u32,
        input: &[u8],
        size: u32,
        reply: ReplyIoctl,
    ) {
        let caller = caller_of(request);
        let input = input.to_vec();
        let reply = move |result: Result<Vec<u8>, Errno>| match result {
            Ok(output) => reply.ioctl(0, &output),
            Err(errno) => reply.error(code(errno)),
        };
        self.run(move |core| {
            super::ioctl::run(core, id(core, inode), command, &input, size, core.answer_to(caller, Box::new(reply)))
        });
    }

    fn fallocate(
        &self,
        request: &Request,
        _inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        len: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let caller = caller_of(request);
        let bits = SetIdBits::AsAllowed(credentials_of(request));
        self.run(move |core| {
            let request = Allocation { offset, len, mode: mode.bits() };
            let change = move |core: &Rc<Core>, done| core.fallocate(handle.0, request, caller, done);
            core.without_privileges(handle.0, bits, core.answer_to(caller, empty_reply(reply)), change);
        });
    }

    fn lseek(
        &self,
        request: &Request,
        _inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        whence: Whence,
        reply: ReplyLseek,
    ) {
        let data = whence == Whence::Data;
        let caller = caller_of(request);
        self.run(move |core| {
            let reply = move |result: Result<u64, Errno>| match result {
                Ok(found) => reply.offset(found),
                Err(errno) => reply.error(code(errno)),
            };
            core.seek(handle.0, offset, data, caller, core.answer_to(caller, Box::new(reply)));
        });
    }

    fn copy_file_range(
        &self,
        request: &Request,
        _inode_in: INodeNo,
        handle_in: FileHandle,
        offset_in: u64,
        _inode_out: INodeNo,
        handle_out: FileHandle,
        offset_out: u64,
        len: u64,
        _flags: CopyFileRangeFlags,
        reply: ReplyCopyFileRange,
    ) {
        let from = CopyEnd { handle: handle_in.0, offset: offset_in };
        let to = CopyEnd { handle: handle_out.0, offset: offset_out };
        let caller = caller_of(request);
        let bits = SetIdBits::AsAllowed(credentials_of(request));
        self.run(move |core| {
            let reply = move |result: Result<u32, Errno>| match result {
                Ok(copied) => reply.copied(copied.into()),
                Err(errno) => reply.error(code(errno)),
            };
            let change = move |core: &Rc<Core>, done| core.copy_range(from, to, len, caller, done);
            core.without_privileges(handle_out.0, bits, core.answer_to(caller, Box::new(reply)), change);
        });
    }
}
