//! Operations on open files: open, read, write, flush, fsync and release.

use crate::backend::{Commit, Overwrites};
use crate::convert::of_inode;
use crate::core::{Core, Done};
use crate::file::table::{File, Waiter};
use crate::file::turns;
use crate::kernel::interrupts::Caller;
use crate::locks::Unlock;
use crate::operation::{self, callback, until};
use crate::ops::read::{self, Target};
use crate::ops::write;
use crate::sharing::FORWARD;
use crate::snapshots::settling::{flush_file, is_unsettled};
use crate::{Errno, completion, snapshots, spawn_operation};
use cairn_env::Buf;
use cairn_env_real::runtime::Tasks;
use cairn_stdx::planted;
use cairn_types::InodeId;
use cairn_wire::mds::{LeaseMode, MdsRequest};
use std::rc::Rc;

/// The client limits its concurrent calls, and other work needs some of them.
const SYNCS_IN_FLIGHT_MAX: usize = 64;

/// The reply to an open.
pub struct Opened {
    pub handle: u64,
    /// Flags as for open(2). With `O_DIRECT`, nothing that passes through the handle may be cached.
    pub flags: i32,
}

/// One write as the kernel sends it.
#[derive(Clone)]
pub struct WriteArgs {
    /// The offset that the kernel chose. For an append it may be stale.
    pub offset: u64,
    pub data: Buf,
    /// Flags of the open file.
    pub flags: i32,
    /// The page cache writes back: the offset is right even for a file opened to append.
    pub from_cache: bool,
    pub caller: Caller,
    /// The caller has no right to keep set-user-id and set-group-id bits on files it changes.
    pub kill_privileges: bool,
}

impl Core {
    /// Opens a file and acquires its lease, so that a conflict with another mount shows here and not at some later
    /// read.
    pub fn open(self: &Rc<Self>, inode: InodeId, flags: i32, done: Done<Opened>) {
        if snapshots::is_in_snapshot(inode) {
            return snapshots::content::open(self, inode, flags, done);
        }
        let writer = flags & libc::O_ACCMODE != libc::O_RDONLY;
        if writer && self.context.is_read_only() {
            return done(Err(Errno::EROFS));
        }
        let is_held = || self.files.get(inode).is_some_and(|file| file.is_held());
        if writer && !self.backend.is_served() && is_held() {
            let core = Rc::clone(self);
            // This process may have been stopped and have lost the lease. A loss is reported before any call is
            // answered, so after this call the writer gets a valid lease.
            return self.mds.call(MdsRequest::GetAttr { inode }, move |_| core.open_now(inode, flags, done));
        }
        self.open_now(inode, flags, done);
    }

    fn open_now(self: &Rc<Self>, inode: InodeId, flags: i32, done: Done<Opened>) {
        let file = self.files.get_or_insert(inode);
        let writer = flags & libc::O_ACCMODE != libc::O_RDONLY;
        if writer && turns::is_draining(&self.context, &file) {
            let core = Rc::clone(self);
            return file.lease.wait_for_turn(Box::new(move || core.open(inode, flags, done)));
        }
        self.leases.add_handle(&file, writer);
        let need = if writer { LeaseMode::Exclusive } else { LeaseMode::Shared };
        let opened = Rc::clone(&file);
        let core = Rc::clone(self);
        let then = move |volume: Result<_, Errno>| match volume {
            Ok(_) => core.open_under_lease(opened, flags, done),
            Err(FORWARD) => core.open_as_guest(opened, flags, done),
            Err(errno) => {
                core.leases.drop_handle(&opened, writer);
                done(Err(of_inode(errno)));
            }
        };
        self.lock_file_opens.begin_open(&file, Waiter { need, opens: true, then: Box::new(then) });
    }

    /// Finishes an open once the kernel has neither stale pages nor a stale size.
    fn open_under_lease(self: &Rc<Self>, file: Rc<File>, flags: i32, done: Done<Opened>) {
        let writer = flags & libc::O_ACCMODE != libc::O_RDONLY;
        let core = Rc::clone(self);
        let opened = Rc::clone(&file);
        let finish = move |checked: Result<(), Errno>| match checked {
            Ok(()) => core.opened_file(&opened, flags, done),
            Err(errno) => {
                core.leases.drop_handle(&opened, writer);
                done(Err(errno));
            }
        };
        let core = Rc::clone(self);
        self.leases.with_valid_pages(&Rc::clone(&file), Box::new(move || core.with_kernel_size(file, writer, finish)));
    }

    /// Without a lease, only a handle at the metadata servers keeps the file, and the kernel may cache none of it.
    fn open_as_guest(self: &Rc<Self>, file: Rc<File>, flags: i32, done: Done<Opened>) {
        let core = Rc::clone(self);
        self.leases.pin(&Rc::clone(&file), move |pinned| match pinned {
            Ok(()) => {
                let flags = flags | libc::O_DIRECT;
                let opened = Opened { handle: core.handles.insert(&file, flags), flags };
                if flags & libc::O_ACCMODE != libc::O_RDONLY && !core.context.settings.shared {
                    core.lock_files.note_opened(file.inode, opened.handle);
                }
                core.notifier.invalidate(file.inode, false, Box::new(move || done(Ok(opened))));
            }
            Err(errno) => {
                core.leases.drop_handle(&file, flags & libc::O_ACCMODE != libc::O_RDONLY);
                done(Err(of_inode(errno)));
            }
        });
    }

    fn opened_file(self: &Rc<Self>, file: &Rc<File>, flags: i32, done: Done<Opened>) {
        let handle = self.handles.insert(file, flags);
        let answer = Opened { handle, flags };
        self.xattrs.prefetch_capabilities(file);
        if flags & libc::O_ACCMODE == libc::O_RDWR || flags & libc::O_DSYNC != 0 {
            file.expect_overwrites(Overwrites::AfterOpen);
        }
        // Another mount may have changed the size since the kernel asked; then it must ask again before it reads.
        let outdated = self.attrs.last_sent(file.inode).is_some_and(|sent| sent.size != file.size());
        if outdated {
            self.notifier.invalidate(file.inode, false, Box::new(move || done(Ok(answer))));
        } else {
            done(Ok(answer));
        }
    }

    /// Reads up to `len` bytes; fewer only at the end of the file. A read during which the lease was lost waits for the
    /// next one, as a read that comes later does.
    pub fn read(self: &Rc<Self>, number: u64, offset: u64, len: u32, done: Done<Vec<Buf>>) {
        operation::start(self, done, async move |core| read::read(core, number, offset, len, Target::AsOpened).await);
    }

    /// As [`Core::read`], into the page cache. A memory map fills that even through a handle for direct I/O.
    pub fn read_pages(self: &Rc<Self>, number: u64, offset: u64, len: u32, done: Done<Vec<Buf>>) {
        operation::start(self, done, async move |core| read::read(core, number, offset, len, Target::PageCache).await);
    }

    /// As [`Core::read`], without a handle.
    pub fn read_file(self: &Rc<Self>, file: &Rc<File>, offset: u64, len: u32, done: Done<Vec<Buf>>) {
        let file = Rc::clone(file);
        operation::start(self, done, async move |core| read::read_here(core, &file, offset, len).await);
    }

    /// Writes; answered when every replica has the data.
    pub fn write(self: &Rc<Self>, number: u64, write: WriteArgs, done: Done<u32>) {
        operation::start(self, done, async move |core| match write::write(core, number, &write).await {
            // Linux reports every error of a write-back as EIO, except for ENOSPC.
            Err(Errno::EDQUOT) if write.from_cache => Err(Errno::ENOSPC),
            outcome => outcome,
        });
    }

    /// Makes the content, size and times durable when a descriptor is closed. With `async-metadata` it only makes them
    /// visible to other mounts. Child processes close every descriptor that they inherit, so it neither marks the
    /// handle as used nor takes an error away from `fsync`.
    pub fn flush(self: &Rc<Self>, number: u64, done: Done<()>) {
        operation::start(self, done, async move |core| {
            let handle = core.handles.get_unfenced(number)?;
            let file = &handle.file;
            if let Some(thread) = handle.buffered_by.take() {
                core.bulk_writers.add_point(thread);
            }
            // What a guest forwards is durable already.
            let has_unflushed = handle.writer && file.is_exclusive() && file.writes.needs_flush();
            if has_unflushed && !core.backend.defers_closes() && !planted!("close_does_not_flush") {
                core.io.flush(file).await.inspect_err(|_| _ = file.writes.tell_losses())?;
            }
            until(|then| core.blocks.count_at_close(file, then)).await;
            core.leases.store_attributes(file).await?;
            if handle.writer && handle.losses.get() != file.writes.losses() {
                file.writes.tell_losses();
                return Err(Errno::EIO);
            }
            Ok(())
        });
    }

    /// As [`Core::flush`], and releases the fcntl(2) locks of the process `owner` on the file.
    pub fn close(self: &Rc<Self>, inode: InodeId, number: u64, owner: u64, done: Done<()>) {
        operation::start(self, done, async move |core| {
            let is_reader =
                !core.context.settings.writeback && core.handles.get(number).is_ok_and(|handle| !handle.writer);
            let flushed = if is_reader { Ok(()) } else { callback(|done| core.flush(number, done)).await };
            flushed.and(callback(|done| core.locks.unlock(inode, Unlock::Process(owner), done)).await)
        });
    }

    /// Makes the content and size durable, and the times unless `data_only`. Lost writes are reported once through each
    /// handle that was open at the time, whichever flush detected them.
    pub fn fsync(self: &Rc<Self>, number: u64, data_only: bool, done: Done<()>) {
        operation::start(self, done, async move |core| {
            let handle = core.handles.get_for_io(number)?;
            if handle.writer {
                handle.file.expect_overwrites(Overwrites::AfterSync);
            }
            let synced = core.sync_file(&handle.file, data_only).await;
            let losses = handle.file.writes.losses();
            if handle.losses.replace(losses) == losses { synced } else { Err(Errno::EIO) }
        });
    }

    /// Makes all writes to an inode durable, whether or not it is open. It takes no lease for a clean file.
    pub fn sync(self: &Rc<Self>, inode: InodeId, done: Done<()>) {
        operation::start(self, done, async move |core| {
            let file = core.files.get_or_insert(inode);
            let synced = core.sync_file(&file, false).await;
            core.leases.drop_if_unused(&file);
            synced
        });
    }

    /// syncfs(2): makes all writes and all deferred changes durable. The errors of a file are kept for its `fsync`.
    pub fn sync_all(self: &Rc<Self>, done: Done<()>) {
        spawn_operation(self, done, async |core: Rc<Self>| {
            let written: Vec<Rc<File>> = core.files.all().values().filter(|file| is_unsettled(file)).cloned().collect();
            let mut flushes = Tasks::default();
            let mut outcome = Ok(());
            let mut written = written.into_iter();
            loop {
                for file in written.by_ref().take(SYNCS_IN_FLIGHT_MAX - flushes.count()) {
                    let core = Rc::clone(&core);
                    flushes.spawn(async move { completion(|done| flush_file(&core, &file, done)).await });
                }
                if flushes.count() == 0 {
                    break;
                }
                outcome = outcome.and(flushes.ended().await.unwrap_or(Err(Errno::EIO)));
            }
            outcome = outcome.and(completion(|done| core.backend.commit(InodeId::ROOT, Commit::Barrier, done)).await);
            if core.context.take_unsynced_loss() { Err(Errno::EIO) } else { outcome }
        });
    }

    async fn sync_file(&self, file: &Rc<File>, data_only: bool) -> Result<(), Errno> {
        let synced = match self.io.flush(file).await {
            Ok(()) => self.leases.sync_attributes(file, data_only).await,
            failed => failed,
        };
        let synced = if file.writes.tell_losses() { Err(Errno::EIO) } else { synced };
        self.snapshots.attempts.take_failure(file.inode).map_or(synced, Err)
    }

    /// The last reference to an open file is gone. The kernel does not wait for this.
    pub fn release(self: &Rc<Self>, number: u64) {
        let handle = self.handles.remove(number);
        if let Some(handle) = handle {
            let file = &handle.file;
            self.locks.unlock(file.inode, Unlock::Handle(number), Box::new(|_| ()));
            self.lock_files.note_released(file.inode, number);
            file.handles.note_released(&handle);
            file.pages.remove_handle(number);
            self.leases.drop_handle(&handle.file, handle.writer);
        }
    }
}
