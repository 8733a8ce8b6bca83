//! The path of a write, from the check of its handle to its submission.

use crate::Errno;
use crate::backend::Overwrites;
use crate::context::Context;
use crate::convert::FILE_SIZE_MAX;
use crate::core::{Done, Handle};
use crate::file::eof::EofGuard;
use crate::file::handles::HandleTable;
use crate::file::leases::Leases;
use crate::file::out_of_space::SpaceWaiters;
use crate::file::table::File;
use crate::kernel::notifier::Notifier;
use crate::ops::file::WriteArgs;
use crate::ops::flags::{APPEND_ONLY, IMMUTABLE};
use crate::ops::privileges::SetIdBits;
use crate::ops::setattr::AttrChanges;
use crate::sharing::message::FileAction;
use crate::sharing::{FORWARD, GuestPages, LockFiles};
use cairn_env::Buf;
use cairn_env::block::BlockOp;
use cairn_wire::mds::LeaseMode;
use std::rc::Rc;

/// Seconds within which all pieces of one direct write come.
const DIRECT_WRITE_TICKS: u64 = 30;

/// Carries out the writes that the quotas have admitted.
pub(crate) struct Writer {
    context: Rc<Context>,
    handles: Rc<HandleTable>,
    notifier: Rc<Notifier>,
    leases: Rc<Leases>,
    guest_pages: Rc<GuestPages>,
    space_waiters: Rc<SpaceWaiters>,
    eof: Rc<EofGuard>,
    attr_changes: Rc<AttrChanges>,
    lock_files: Rc<LockFiles>,
}

impl Writer {
    #[expect(clippy::too_many_arguments, reason = "it names each part that it uses")]
    pub(crate) fn new(
        context: &Rc<Context>,
        handles: &Rc<HandleTable>,
        notifier: &Rc<Notifier>,
        leases: &Rc<Leases>,
        guest_pages: &Rc<GuestPages>,
        space_waiters: &Rc<SpaceWaiters>,
        eof: &Rc<EofGuard>,
        attr_changes: &Rc<AttrChanges>,
        lock_files: &Rc<LockFiles>,
    ) -> Rc<Self> {
        Rc::new(Self {
            context: Rc::clone(context),
            handles: Rc::clone(handles),
            notifier: Rc::clone(notifier),
            leases: Rc::clone(leases),
            guest_pages: Rc::clone(guest_pages),
            space_waiters: Rc::clone(space_waiters),
            eof: Rc::clone(eof),
            attr_changes: Rc::clone(attr_changes),
            lock_files: Rc::clone(lock_files),
        })
    }

    /// The handle for a writeback, unless the pages may predate the loss of a lease (F5). The kernel picks any writable
    /// handle, so the handle does not identify the writer.
    fn writeback_handle(&self, number: u64) -> Result<Rc<Handle>, Errno> {
        let handle = self.handles.get(number)?;
        let file = &handle.file;
        if self.lock_files.contains(file.inode) && !(file.is_exclusive() && file.pages.is_valid()) {
            // The page was mapped while another mount had the lease, and could undo the writes of that mount.
            return Err(Errno::EIO);
        }
        if handle.opened_after == handle.file.fences.get() {
            return self.handles.get_for_io(number);
        }
        let is_accepted = self.context.settings.writes_before_it_forgets && handle.file.handles.new_writers() > 0;
        // The kernel reports a refusal at the next `fsync`.
        if is_accepted { Ok(handle) } else { Err(Errno::EIO) }
    }

    pub fn write(self: &Rc<Self>, number: u64, write: WriteArgs, is_direct: bool, done: Done<u32>) {
        if !is_direct && !write.kill_privileges {
            return self.begin_write(number, write, done);
        }
        let bits = if write.kill_privileges { SetIdBits::Clear } else { SetIdBits::Keep };
        let this = Rc::clone(self);
        self.attr_changes
            .without_privileges(number, bits, is_direct, done, move |done| this.begin_write(number, write, done));
    }

    fn begin_write(self: &Rc<Self>, number: u64, write: WriteArgs, done: Done<u32>) {
        let handle = match self.writing_handle(number, &write) {
            Ok(handle) => handle,
            Err(errno) => return done(Err(errno)),
        };
        if self.context.is_read_only() {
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
        let this = Rc::clone(self);
        let finish = move |(count, _): (u64, Buf), done: Done<u32>| {
            if !forwarded.direct {
                this.guest_pages.cached_from_holder(&forwarded.file);
            }
            done(Ok(count as u32));
        };
        let this = Rc::clone(self);
        let again = move |done| this.begin_write(number, repeated, done);
        let done = self.attr_changes.or_forward(&handle.file, action, write.data.clone(), done, finish, again);
        let done = if write.from_cache { never_forwarded(done) } else { handle.unless_locks_are_lost(done) };
        let this = Rc::clone(self);
        self.eof.begin_change(&handle.file, Some(write.caller), done, move |done| this.write_now(number, write, done));
    }

    fn writing_handle(&self, number: u64, write: &WriteArgs) -> Result<Rc<Handle>, Errno> {
        if write.from_cache {
            return self.writeback_handle(number);
        }
        let handle = self.handles.get_for_io(number)?;
        // With `writeback` the kernel chooses the offset of an append, from a size that is only right under the lease
        // of the open.
        let is_misplaced = self.context.settings.writeback
            && write.flags & libc::O_APPEND != 0
            && handle.opened_after != handle.file.fences.get();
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

    /// Linux invalidates the pages of a direct write before it sends the write, but not afterwards, so a page that is
    /// read in between keeps the old data. A large write arrives in pieces, so recent reads count too.
    fn invalidate_after_direct_write(
        self: &Rc<Self>,
        file: &Rc<File>,
        offset: u64,
        len: u64,
        done: Done<u32>,
    ) -> Done<u32> {
        let this = Rc::clone(self);
        let file = Rc::clone(file);
        Box::new(move |result| {
            if !file.pages.has_cached_read_since(this.context.now_tick().saturating_sub(DIRECT_WRITE_TICKS)) {
                done(result);
            } else {
                this.notifier.invalidate_range(file.inode, Some((offset, len)), Box::new(move || done(result)));
            }
        })
    }

    fn write_file(self: &Rc<Self>, file: &Rc<File>, write: WriteArgs, done: Done<u32>) {
        let appends = write.flags & libc::O_APPEND != 0 && !write.from_cache && !self.context.settings.writeback;
        if !appends {
            let offset = write.offset;
            return self.write_at(file, offset, write, done);
        }
        // Only the holder of the exclusive lease knows where EOF is.
        let appended = Rc::clone(file);
        let this = Rc::clone(self);
        self.leases.with_volume(file, LeaseMode::Exclusive, move |volume| match volume {
            Ok(_) => {
                let offset = appended.append_offset(write.data.len() as u64);
                this.write_at(&appended, offset, write, done);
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
            // The kernel appended at a stale EOF, so it has cached the data at the wrong offset.
            self.notifier.invalidate(file.inode, true, Box::new(|| ()));
        }
        let is_direct = write.flags & libc::O_DIRECT != 0;
        let done = if is_direct { self.invalidate_after_direct_write(file, offset, len, done) } else { done };
        let durable = write.flags & libc::O_DSYNC != 0;
        let data_only = write.flags & libc::O_SYNC != libc::O_SYNC;
        if durable {
            file.expect_overwrites(Overwrites::AfterSync);
        }
        let data = if write.from_cache { file.sharing.merge_guest_writes(offset, write.data) } else { write.data };
        let op = BlockOp::Write { offset, data, fua: durable };
        let written = Rc::clone(file);
        let this = Rc::clone(self);
        self.space_waiters.run_io(file, op, write.caller, move |result| match result {
            Ok(_) if durable => this.leases.report_for_sync(
                &written,
                data_only,
                Box::new(move |result| done(result.map(|()| len as u32))),
            ),
            Ok(_) => done(Ok(len as u32)),
            Err(errno) => done(Err(errno)),
        });
    }
}

/// A whole page from a guest's cache would undo what the holder has written to it. `fsync` reports the refusal.
fn never_forwarded(done: Done<u32>) -> Done<u32> {
    Box::new(move |result| done(if result == Err(FORWARD) { Err(Errno::EIO) } else { result }))
}
