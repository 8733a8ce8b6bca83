//! Operations on open files: open, read, write, flush, fsync and release.

use crate::Errno;
use crate::backend::Overwrites;
use crate::convert::{FILE_SIZE_MAX, of_inode};
use crate::core::{Core, Done, Handle};
use crate::file::table::{File, Waiter};
use crate::file::turns;
use crate::kernel::interrupts::Caller;
use crate::locks::Unlock;
use crate::ops::flags::{APPEND_ONLY, IMMUTABLE};
use crate::ops::privileges::SetIdBits;
use crate::quotas;
use crate::sharing::FORWARD;
use crate::sharing::message::FileAction;
use crate::snapshots;
use cairn_env::Buf;
use cairn_env::block::{BlockOp, BlockReply};
use cairn_types::InodeId;
use cairn_wire::mds::{LeaseMode, MdsRequest};
use std::rc::Rc;

/// Seconds within which all pieces of one direct write come.
const DIRECT_WRITE_TICKS: u64 = 30;

/// What the kernel is told of a file just opened.
pub struct Opened {
    pub handle: u64,
    /// Flags as for open(2). With `O_DIRECT`, nothing that passes through the handle may be cached.
    pub flags: i32,
}

/// One write as the kernel sends it.
#[derive(Clone)]
pub struct WriteArgs {
    /// Where, as the kernel thinks.
    pub offset: u64,
    pub data: Buf,
    /// Flags of the open file.
    pub flags: i32,
    /// The page cache writes back: the offset is right even for a file opened to append.
    pub from_cache: bool,
    /// Who waits for it.
    pub caller: Caller,
    /// The caller has no right to keep set-user-id and set-group-id bits on files it changes.
    pub kill_privileges: bool,
}

/// A whole page from a guest's cache would undo what the holder has written to it. `fsync` reports the refusal.
fn never_forwarded(done: Done<u32>) -> Done<u32> {
    Box::new(move |result| done(if result == Err(FORWARD) { Err(Errno::EIO) } else { result }))
}

impl Core {
    /// Opens a file and acquires its lease, so that a conflict with another mount shows here and not at some later
    /// read.
    pub fn open(self: &Rc<Self>, inode: InodeId, flags: i32, done: Done<Opened>) {
        if snapshots::is_in_snapshot(inode) {
            return snapshots::content::open(self, inode, flags, done);
        }
        let writer = flags & libc::O_ACCMODE != libc::O_RDONLY;
        if writer && self.locks.forbids_changes() {
            return done(Err(Errno::EROFS));
        }
        let is_held = || self.file_if_known(inode).is_some_and(|file| file.is_held());
        if writer && !self.backend.is_served() && is_held() {
            // Perhaps this process was stopped and the lease is lost. That is heard before any call is answered, and
            // what is written here then has the next lease.
            return self.call(MdsRequest::GetAttr { inode }, move |core, _| core.open_now(inode, flags, done));
        }
        self.open_now(inode, flags, done);
    }

    fn open_now(self: &Rc<Self>, inode: InodeId, flags: i32, done: Done<Opened>) {
        let file = self.file(inode);
        let writer = flags & libc::O_ACCMODE != libc::O_RDONLY;
        if writer && turns::is_draining(self, &file) {
            return file.lease.wait_for_turn(Box::new(move |core| core.open(inode, flags, done)));
        }
        self.add_handle(&file, writer);
        let need = if writer { LeaseMode::Exclusive } else { LeaseMode::Shared };
        let opened = Rc::clone(&file);
        let then = move |core: &Rc<Self>, volume: Result<_, Errno>| match volume {
            Ok(_) => {
                let file = Rc::clone(&opened);
                let checked = move |core: &Rc<Self>, size: Result<(), Errno>| match size {
                    Ok(()) => core.opened_file(&file, flags, done),
                    Err(errno) => {
                        core.drop_handle(&file, writer);
                        done(Err(errno));
                    }
                };
                let file = Rc::clone(&opened);
                core.with_valid_pages(&opened, Box::new(move |core| core.with_kernel_size(file, writer, checked)));
            }
            Err(FORWARD) => core.open_as_guest(opened, flags, done),
            Err(errno) => {
                core.drop_handle(&opened, writer);
                done(Err(of_inode(errno)));
            }
        };
        self.begin_open(&file, Waiter { need, opens: true, then: Box::new(then) });
    }

    /// Without a lease, only a handle at the metadata servers keeps the file, and the kernel may cache none of it.
    fn open_as_guest(self: &Rc<Self>, file: Rc<File>, flags: i32, done: Done<Opened>) {
        self.keep(&Rc::clone(&file), move |core, kept| match kept {
            Ok(()) => {
                let flags = flags | libc::O_DIRECT;
                let opened = Opened { handle: core.enter_handle(&file, flags), flags };
                if flags & libc::O_ACCMODE != libc::O_RDONLY && !core.settings.shared {
                    core.lock_files.note_opened(file.inode, opened.handle);
                }
                core.notify(file.inode, false, Box::new(move |_| done(Ok(opened))));
            }
            Err(errno) => {
                core.drop_handle(&file, flags & libc::O_ACCMODE != libc::O_RDONLY);
                done(Err(of_inode(errno)));
            }
        });
    }

    fn opened_file(self: &Rc<Self>, file: &Rc<File>, flags: i32, done: Done<Opened>) {
        let handle = self.enter_handle(file, flags);
        let answer = Opened { handle, flags };
        self.prefetch_capabilities(file);
        if flags & libc::O_ACCMODE == libc::O_RDWR || flags & libc::O_DSYNC != 0 {
            file.expect_overwrites(Overwrites::AfterOpen);
        }
        // Another mount may have changed the size since the kernel asked; then it must ask again before it reads.
        let outdated = self.told(file.inode).is_some_and(|told| told.size != file.size());
        if outdated {
            self.notify(file.inode, false, Box::new(move |_| done(Ok(answer))));
        } else {
            done(Ok(answer));
        }
    }

    /// The handle of an operation, unless the lease it was used under as a writer was lost since. One that nothing was
    /// done with has nothing to lose: it may have been opened before it was known here that the lease was lost.
    pub fn live_handle(&self, number: u64) -> Result<Rc<Handle>, Errno> {
        let handle = self.unspent_handle(number)?;
        handle.fences.set(handle.file.fences.get());
        handle.used.set(true);
        Ok(handle)
    }

    /// As [`Core::live_handle`] for what comes before an operation: the handle does not count as used by it.
    pub fn unspent_handle(&self, number: u64) -> Result<Rc<Handle>, Errno> {
        let handle = self.handle(number)?;
        let is_lost = handle.writer && handle.used.get() && handle.fences.get() != handle.file.fences.get();
        if is_lost || (handle.writer && handle.has_lost_locks.get()) { Err(Errno::EIO) } else { Ok(handle) }
    }

    /// The handle through which the page cache writes back, unless what it writes may be from before the lease was lost
    /// (F5). The kernel takes any handle open for writing, so an old one says nothing of who wrote.
    fn cache_handle(&self, number: u64) -> Result<Rc<Handle>, Errno> {
        let handle = self.handle(number)?;
        let file = &handle.file;
        if self.lock_files.contains(file.inode) && !(file.is_exclusive() && file.pages.is_valid()) {
            // The page was mapped while another mount had the lease, and could undo the writes of that mount.
            return Err(Errno::EIO);
        }
        if handle.opened_after == handle.file.fences.get() {
            return self.live_handle(number);
        }
        let is_accepted = self.writes_before_it_forgets && handle.file.handles.new_writers() > 0;
        // The next `fsync` tells of a refusal.
        if is_accepted { Ok(handle) } else { Err(Errno::EIO) }
    }

    /// Reads up to `len` bytes; fewer only at the end of the file. A read during which the lease was lost waits for the
    /// next one, as a read that comes later does.
    pub fn read(self: &Rc<Self>, number: u64, offset: u64, len: u32, done: Done<Vec<Buf>>) {
        let cached = self.handle(number).is_ok_and(|handle| !handle.direct);
        self.read_handle(number, offset, len, cached, done);
    }

    /// As [`Core::read`], into the page cache. A memory map fills that even through a handle for direct I/O.
    pub fn read_pages(self: &Rc<Self>, number: u64, offset: u64, len: u32, done: Done<Vec<Buf>>) {
        let handle = self.handle(number).ok();
        let Some(handle) = handle.filter(|handle| self.could_lose_stores(&handle.file, number)) else {
            return self.read_handle(number, offset, len, true, done);
        };
        self.spawn(done, async move |core: Rc<Self>| {
            core.wait_until_mappable(&handle.file).await?;
            crate::completion(|done| core.read_handle(number, offset, len, true, done)).await
        });
    }

    fn read_handle(self: &Rc<Self>, number: u64, offset: u64, len: u32, cached: bool, done: Done<Vec<Buf>>) {
        let handle = match self.live_handle(number) {
            Ok(handle) => handle,
            Err(errno) => return done(Err(errno)),
        };
        let file = Rc::clone(&handle.file);
        let core = Rc::clone(self);
        let read = Rc::clone(&file);
        let fences = file.fences.get();
        let forwarded = Rc::clone(&file);
        let finish = move |core: &Rc<Self>, (_, data): (u64, Buf), done: Done<Vec<Buf>>| {
            if cached {
                core.cached_from_holder(&forwarded);
            }
            done(Ok(vec![data]));
        };
        let again = move |core: &Rc<Self>, done| core.read_handle(number, offset, len, cached, done);
        let done = if cached && !file.is_held() { self.track_guest_read(&file, done) } else { done };
        let done = self.or_forward(&file, (FileAction::Read { offset, len }, Buf::default()), done, finish, again);
        if cached {
            file.pages.begin_cached_read(offset..offset.saturating_add(len.into()));
        }
        let then = move |result: Result<Vec<Buf>, Errno>| {
            if cached {
                read.pages.end_cached_read(core.now_tick.get());
            }
            match result {
                Err(errno) if errno == Errno::EIO && read.fences.get() != fences => {
                    core.read_handle(number, offset, len, cached, done);
                }
                Ok(_) if cached && core.would_pad_with_zeros(&read, offset + u64::from(len)) => {
                    done(Err(Errno::ESTALE))
                }
                result => done(result),
            }
        };
        self.read_file(&file, offset, len, Box::new(then));
    }

    /// As [`Core::read`], without a handle.
    pub fn read_file(self: &Rc<Self>, file: &Rc<File>, offset: u64, len: u32, done: Done<Vec<Buf>>) {
        if snapshots::is_in_snapshot(file.inode) {
            return snapshots::content::read(self, file, offset, len, done);
        }
        let read = Rc::clone(file);
        self.with_volume(file, LeaseMode::Shared, move |core, volume| {
            if let Err(errno) = volume {
                return done(Err(of_inode(errno)));
            }
            let left = read.size().saturating_sub(offset);
            let len = u64::from(len).min(left) as u32;
            if len == 0 {
                return done(Ok(Vec::new()));
            }
            core.io(&read, LeaseMode::Shared, BlockOp::Read { offset, len }, move |core, result| {
                done(match result {
                    Ok(BlockReply::Data(pieces)) => Ok(pieces),
                    Ok(_) => {
                        core.log.line(format_args!("a read completed without data"));
                        Err(Errno::EIO)
                    }
                    Err(errno) => Err(errno),
                });
            });
        });
    }

    /// Writes; answered when every replica has the data.
    pub fn write(self: &Rc<Self>, number: u64, write: WriteArgs, done: Done<u32>) {
        let handle = match self.handle(number) {
            Ok(handle) => handle,
            Err(errno) => return done(Err(errno)),
        };
        if write.from_cache {
            // The kernel has this size even if the write fails.
            self.kernel_inodes.extended(handle.file.inode, write.offset.saturating_add(write.data.len() as u64));
        }
        let appends = write.flags & libc::O_APPEND != 0 && !write.from_cache;
        let range = (if appends { handle.file.coming_end() } else { write.offset }, write.data.len() as u64);
        let is_direct = handle.direct && !write.from_cache;
        // Linux reports every error of a write-back as EIO, except for ENOSPC.
        let done: Done<u32> = if write.from_cache {
            Box::new(move |result| done(result.map_err(|it| if it == Errno::EDQUOT { Errno::ENOSPC } else { it })))
        } else {
            done
        };
        quotas::admit(self, &handle.file, range, done, move |core, done| {
            core.write_admitted(number, write, is_direct, done);
        });
    }

    fn write_admitted(self: &Rc<Self>, number: u64, write: WriteArgs, is_direct: bool, done: Done<u32>) {
        if !is_direct && !write.kill_privileges {
            return self.begin_write(number, write, done);
        }
        let bits = if write.kill_privileges { SetIdBits::Clear } else { SetIdBits::Keep };
        self.without_privileges(number, (bits, is_direct), done, move |core, done| {
            core.begin_write(number, write, done)
        });
    }

    fn begin_write(self: &Rc<Self>, number: u64, write: WriteArgs, done: Done<u32>) {
        let handle = match self.writing_handle(number, &write) {
            Ok(handle) => handle,
            Err(errno) => return done(Err(errno)),
        };
        if self.locks.forbids_changes() {
            return done(Err(Errno::EROFS));
        }
        let appends = write.flags & libc::O_APPEND != 0 && !write.from_cache;
        let forbidden = if appends { IMMUTABLE } else { IMMUTABLE | APPEND_ONLY };
        if !write.from_cache && handle.file.protection.flags() & forbidden != 0 {
            return done(Err(Errno::EPERM));
        }
        let action = if appends { FileAction::Append } else { FileAction::Write { offset: write.offset } };
        let repeated = write.clone();
        let forwarded = Rc::clone(&handle);
        let finish = move |core: &Rc<Self>, (count, _): (u64, Buf), done: Done<u32>| {
            if !forwarded.direct {
                core.cached_from_holder(&forwarded.file);
            }
            done(Ok(count as u32));
        };
        let again = move |core: &Rc<Self>, done| core.begin_write(number, repeated, done);
        let done = self.or_forward(&handle.file, (action, write.data.clone()), done, finish, again);
        let done = if write.from_cache { never_forwarded(done) } else { handle.unless_locks_are_lost(done) };
        self.begin_change(&handle.file, Some(write.caller), done, move |core, done| {
            core.write_now(number, write, done)
        });
    }

    fn writing_handle(&self, number: u64, write: &WriteArgs) -> Result<Rc<Handle>, Errno> {
        if write.from_cache {
            return self.cache_handle(number);
        }
        let handle = self.live_handle(number)?;
        // With `writeback` the kernel chooses the offset of an append, from a size that is only right under the lease
        // of the open.
        let is_misplaced =
            self.writeback && write.flags & libc::O_APPEND != 0 && handle.opened_after != handle.file.fences.get();
        if is_misplaced { Err(Errno::EIO) } else { Ok(handle) }
    }

    fn write_now(self: &Rc<Self>, number: u64, mut write: WriteArgs, done: Done<u32>) {
        let handle = match self.writing_handle(number, &write) {
            Ok(handle) => handle,
            Err(errno) => return done(Err(errno)),
        };
        let file = &handle.file;
        assert!(file.is_exclusive(), "F3: a write to {} would wait for the lease", file.inode);
        file.writes.check_writable(file.inode);
        let may_be_stale = write.from_cache && handle.writer && file.handles.new_writers() == 0;
        assert!(!may_be_stale, "F5: {} takes pages of a lost lease", file.inode);
        if !handle.direct {
            write.flags &= !libc::O_DIRECT;
        } else if !write.from_cache {
            write.flags |= libc::O_DIRECT;
        }
        self.write_file(file, write, done);
    }

    /// Linux forgets the pages under a direct write before it sends it, not after: one that was read meanwhile would
    /// keep what was there before. A write of many MiB comes in pieces, so reads of a while ago count as well.
    fn past_the_cache(self: &Rc<Self>, file: &Rc<File>, (offset, len): (u64, u64), done: Done<u32>) -> Done<u32> {
        let core = Rc::clone(self);
        let file = Rc::clone(file);
        Box::new(move |result| {
            if !file.pages.has_cached_read_since(core.now_tick.get().saturating_sub(DIRECT_WRITE_TICKS)) {
                done(result);
            } else {
                core.forget(file.inode, Some((offset, len)), Box::new(move |_| done(result)));
            }
        })
    }

    fn write_file(self: &Rc<Self>, file: &Rc<File>, write: WriteArgs, done: Done<u32>) {
        let appends = write.flags & libc::O_APPEND != 0 && !write.from_cache && !self.writeback;
        if !appends {
            let offset = write.offset;
            return self.write_at(file, offset, write, done);
        }
        // Where the end is, only the holder of the exclusive lease knows.
        let appended = Rc::clone(file);
        self.with_volume(file, LeaseMode::Exclusive, move |core, volume| match volume {
            Ok(_) => {
                let offset = appended.append_offset(write.data.len() as u64);
                core.write_at(&appended, offset, write, done);
            }
            Err(errno) => done(Err(errno)),
        });
    }

    fn write_at(self: &Rc<Self>, file: &Rc<File>, offset: u64, write: WriteArgs, done: Done<u32>) {
        let len = write.data.len() as u64;
        if offset.checked_add(len).is_none_or(|end| end > FILE_SIZE_MAX) {
            return done(Err(Errno::EFBIG));
        }
        if len == 0 {
            return done(Ok(0));
        }
        if offset != write.offset {
            // The kernel appended at an end it knew wrongly: what it cached there is not what lies there.
            self.notify(file.inode, true, Box::new(|_| ()));
        }
        let is_direct = write.flags & libc::O_DIRECT != 0;
        let done = if is_direct { self.past_the_cache(file, (offset, len), done) } else { done };
        let durable = write.flags & libc::O_DSYNC != 0;
        let data_only = write.flags & libc::O_SYNC != libc::O_SYNC;
        if durable {
            file.expect_overwrites(Overwrites::AfterSync);
        }
        let data = if write.from_cache { file.sharing.merge_guest_writes(offset, write.data) } else { write.data };
        let op = BlockOp::Write { offset, data, fua: durable };
        let written = Rc::clone(file);
        self.io_with_room(file, op, write.caller, move |core, result| match result {
            Ok(_) if durable => {
                core.report_for_sync(&written, data_only, Box::new(move |result| done(result.map(|()| len as u32))))
            }
            Ok(_) => done(Ok(len as u32)),
            Err(errno) => done(Err(errno)),
        });
    }

    /// A descriptor was closed: other mounts see size and time from here on. That is no use of its handle: each child
    /// process closes what it inherited.
    pub fn flush(self: &Rc<Self>, number: u64, done: Done<()>) {
        match self.unspent_handle(number) {
            Ok(handle) => self.count_at_close(&Rc::clone(&handle.file), move |core| core.report(&handle.file, done)),
            Err(errno) => done(Err(errno)),
        }
    }

    /// As [`Core::flush`], and releases the fcntl(2) locks of the process `owner` on the file.
    pub fn close(self: &Rc<Self>, inode: InodeId, number: u64, owner: u64, done: Done<()>) {
        let core = Rc::clone(self);
        let unlock = move |flushed: Result<(), Errno>| {
            core.unlock(inode, Unlock::Process(owner), Box::new(move |unlocked| done(flushed.and(unlocked))));
        };
        let is_reader = !self.writeback && self.handle(number).is_ok_and(|handle| !handle.writer);
        if is_reader { unlock(Ok(())) } else { self.flush(number, Box::new(unlock)) }
    }

    /// Makes content and size durable, and times unless `data_only`. That writes were lost is told once through each
    /// handle that was open then, whichever the flush was for that heard of it.
    pub fn fsync(self: &Rc<Self>, number: u64, data_only: bool, done: Done<()>) {
        let handle = match self.live_handle(number) {
            Ok(handle) => handle,
            Err(errno) => return done(Err(errno)),
        };
        let file = Rc::clone(&handle.file);
        if handle.writer {
            file.expect_overwrites(Overwrites::AfterSync);
        }
        let told = move |result: Result<(), Errno>| {
            let losses = handle.file.writes.losses();
            let is_news = handle.losses.replace(losses) != losses;
            done(if is_news { Err(Errno::EIO) } else { result });
        };
        self.sync_file(&file, data_only, Box::new(told));
    }

    /// Makes all writes to an inode durable, whether or not it is open. It takes no lease for a clean file.
    pub fn sync(self: &Rc<Self>, inode: InodeId, done: Done<()>) {
        let core = Rc::clone(self);
        let file = self.file(inode);
        let synced = Rc::clone(&file);
        let then = move |result| {
            done(result);
            core.drop_if_unused(&synced);
        };
        self.sync_file(&file, false, Box::new(then));
    }

    /// As [`Core::fsync`], without a handle.
    fn sync_file(self: &Rc<Self>, file: &Rc<File>, data_only: bool, done: Done<()>) {
        let owner = Rc::clone(self);
        let inode = file.inode;
        let done: Done<()> =
            Box::new(move |result| done(owner.snapshots.attempts.take_failure(inode).map_or(result, Err)));
        let core = Rc::clone(self);
        let synced = Rc::clone(file);
        let report = move |result: Result<(), Errno>| match result {
            Ok(()) => core.report_for_sync(&synced, data_only, done),
            Err(errno) => done(Err(errno)),
        };
        self.flush_data(file, Box::new(report));
    }

    /// The last reference to an open file is gone. The kernel does not wait for this.
    pub fn release(self: &Rc<Self>, number: u64) {
        let handle = self.handles.borrow_mut().remove(&number);
        if let Some(handle) = handle {
            let file = &handle.file;
            self.unlock(file.inode, Unlock::Handle(number), Box::new(|_| ()));
            self.lock_files.note_released(file.inode, number);
            file.handles.note_released(&handle);
            file.pages.remove_handle(number);
            self.drop_handle(&handle.file, handle.writer);
        }
    }
}
