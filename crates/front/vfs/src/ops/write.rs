//! The path of a write, from the check of its handle to its reply.

use crate::backend::Overwrites;
use crate::convert::FILE_SIZE_MAX;
use crate::core::{Core, Handle};
use crate::file::append_order;
use crate::file::table::File;
use crate::operation::until;
use crate::ops::file::WriteArgs;
use crate::ops::flags::{APPEND_ONLY, IMMUTABLE};
use crate::ops::privileges::{self, SetIdBits};
use crate::ops::survival;
use crate::sharing::message::FileAction;
use crate::sharing::{FORWARD, forward};
use crate::{Errno, quotas};
use cairn_env::block::BlockOp;
use std::rc::Rc;

/// Seconds within which all pieces of one direct write come.
const DIRECT_WRITE_TICKS: u64 = 30;

impl WriteArgs {
    fn appends(&self) -> bool {
        self.flags & libc::O_APPEND != 0 && !self.from_cache
    }
}

pub(super) async fn write(core: &Rc<Core>, number: u64, write: &WriteArgs) -> Result<u32, Errno> {
    let handle = core.handles.get(number)?;
    let file = &handle.file;
    let len = write.data.len() as u64;
    if write.from_cache {
        // The kernel has this size even if the write fails.
        core.kernel_inodes.extended(file.inode, write.offset.saturating_add(len));
    }
    // With `writeback`, each piece is written at the offset that the kernel chose.
    let may_be_reordered = write.appends() && write.flags & libc::O_DIRECT != 0 && !core.context.settings.writeback;
    let _turn = if may_be_reordered { Some(append_order::take_turn(file, write.offset, len).await) } else { None };
    let offset = if write.appends() { file.coming_end() } else { write.offset };
    let _reservation = quotas::admit(core, file, quotas::ByteRange { offset, len }).await?;
    if write.kill_privileges {
        privileges::clear_set_id(core, number, SetIdBits::Clear).await?;
    }
    if handle.direct && !write.from_cache {
        privileges::remove_capabilities(core, number).await?;
    }
    loop {
        check_writable(core, number, write)?;
        match write_here(core, number, file, write).await {
            // A whole page from a guest's cache would undo what the holder has written to it. `fsync` reports this.
            Err(FORWARD) if write.from_cache || handle.has_lost_locks.get() => return Err(Errno::EIO),
            Err(FORWARD) => {}
            outcome => return outcome,
        }
        let action = if write.appends() { FileAction::Append } else { FileAction::Write { offset: write.offset } };
        if let Some((count, _)) = forward(core, file, action, write.data.clone()).await? {
            if !handle.direct {
                core.guest_pages.cached_from_holder(file);
            }
            return Ok(count as u32);
        }
    }
}

fn check_writable(core: &Core, number: u64, write: &WriteArgs) -> Result<(), Errno> {
    let handle = writing_handle(core, number, write)?;
    if core.context.is_read_only() {
        return Err(Errno::EROFS);
    }
    let forbidden = if write.appends() { IMMUTABLE } else { IMMUTABLE | APPEND_ONLY };
    if !write.from_cache && handle.file.protection.flags() & forbidden != 0 { Err(Errno::EPERM) } else { Ok(()) }
}

fn writing_handle(core: &Core, number: u64, write: &WriteArgs) -> Result<Rc<Handle>, Errno> {
    if write.from_cache {
        return writeback_handle(core, number);
    }
    let handle = core.handles.get_for_io(number)?;
    // With `writeback` the kernel chooses the offset of an append, from a size that is only right under the lease of
    // the open.
    let is_misplaced =
        core.context.settings.writeback && write.appends() && handle.opened_after != handle.file.fences.get();
    if is_misplaced { Err(Errno::EIO) } else { Ok(handle) }
}

/// The handle for a writeback, unless the pages may predate the loss of a lease (F5). The kernel picks any writable
/// handle, so the handle does not identify the writer.
fn writeback_handle(core: &Core, number: u64) -> Result<Rc<Handle>, Errno> {
    let handle = core.handles.get(number)?;
    let file = &handle.file;
    if core.lock_files.contains(file.inode) && !(file.is_exclusive() && file.pages.is_valid()) {
        // The page was mapped while another mount had the lease, and could undo the writes of that mount.
        return Err(Errno::EIO);
    }
    if handle.opened_after == file.fences.get() {
        return core.handles.get_for_io(number);
    }
    let is_accepted = core.context.settings.writes_before_it_forgets && file.handles.new_writers() > 0;
    // The kernel reports a refusal at the next `fsync`.
    if is_accepted { Ok(handle) } else { Err(Errno::EIO) }
}

/// Writes under this mount's own lease.
async fn write_here(core: &Rc<Core>, number: u64, file: &Rc<File>, write: &WriteArgs) -> Result<u32, Errno> {
    let len = write.data.len() as u64;
    let end = if write.appends() { u64::MAX } else { write.offset.saturating_add(len) };
    core.io.prepare_change(file, end, Some(write.caller)).await?;
    let handle = writing_handle(core, number, write)?;
    assert!(file.is_exclusive(), "F3: a write to {} would wait for the lease", file.inode);
    file.writes.check_writable(file.inode);
    let may_be_stale = write.from_cache && handle.writer && file.handles.new_writers() == 0;
    assert!(!may_be_stale, "F5: {} takes pages of a lost lease", file.inode);

    // Only the holder of the exclusive lease knows where EOF is.
    let chooses_offset = write.appends() && !core.context.settings.writeback;
    let offset = if chooses_offset { file.append_offset(len) } else { write.offset };
    if offset.checked_add(len).is_none_or(|end| end > FILE_SIZE_MAX) {
        return Err(Errno::EFBIG);
    }
    if len == 0 {
        return Ok(0);
    }
    if offset != write.offset {
        // The kernel appended at a stale EOF, so it has cached the data at the wrong offset.
        core.notifier.invalidate(file.inode, true, Box::new(|| ()));
    }

    let stored = store(core, &handle, offset, write).await;

    // Linux invalidates the pages of a direct write before it sends the write, but not afterwards, so a page that is
    // read in between keeps the old data. A large write arrives in pieces, so recent reads count too.
    let is_direct = handle.direct && (!write.from_cache || write.flags & libc::O_DIRECT != 0);
    if is_direct && file.pages.has_cached_read_since(core.context.now_tick().saturating_sub(DIRECT_WRITE_TICKS)) {
        until(|then| core.notifier.invalidate_range(file.inode, Some((offset, len)), then)).await;
    }
    stored.map(|()| len as u32)
}

async fn store(core: &Core, handle: &Handle, offset: u64, write: &WriteArgs) -> Result<(), Errno> {
    let file = &handle.file;
    let hides_end = survival::hides_end(file, offset, &write.data);
    let is_durable = write.flags & libc::O_DSYNC != 0;
    if is_durable {
        file.expect_overwrites(Overwrites::AfterSync);
    }
    let data = write.data.clone();
    let data = if write.from_cache { file.sharing.merge_guest_writes(offset, data) } else { data };
    core.io.write(file, BlockOp::Write { offset, data, fua: is_durable }, write.caller).await?;
    if is_durable {
        return core.leases.sync_attributes(file, write.flags & libc::O_SYNC != libc::O_SYNC).await;
    }
    survival::secure(core, handle, (!write.appends()).then_some(write.caller), hides_end).await
}
