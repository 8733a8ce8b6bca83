//! Changes the attributes of an inode and truncates files, in order with the writes and reports of the same file (F2).

pub(crate) mod times;

use crate::convert::{FILE_SIZE_MAX, mode_without_privileges};
use crate::core::{Core, Stat};
use crate::file::change_time::Update;
use crate::file::eof::count_truncation;
use crate::file::table::{File, Waiter};
use crate::kernel::credentials::Capability;
use crate::operation::callback;
use crate::ops::attr::ChangedBy;
use crate::sharing::message::FileAction;
use crate::sharing::{FORWARD, forward};
use crate::{Errno, snapshots};
use cairn_env::Buf;
use cairn_env::block::BlockOp;
use cairn_stdx::planted;
use cairn_types::{BLOCK_SIZE_U64, InodeId};
use cairn_wire::mds::{InodeKind, LeaseMode, SetAttr, ask};
use std::rc::Rc;

/// Changes attributes on behalf of a caller.
pub(super) async fn setattr(core: &Rc<Core>, inode: InodeId, set: SetAttr, by: ChangedBy) -> Result<Stat, Errno> {
    if snapshots::is_in_snapshot(inode) && set != SetAttr::default() {
        return Err(Errno::EROFS);
    }
    if set.size.is_some_and(|size| size > FILE_SIZE_MAX) {
        return Err(Errno::EFBIG);
    }
    let truncating_handle = by.handle.filter(|_| set.size.is_some());
    let may_start_over = truncating_handle.is_none() && !core.context.settings.is_stateless;
    let began = core.context.moment();
    loop {
        if core.context.may_be_superseded(began) {
            return Err(Errno::EBUSY);
        }
        let set = times::after_earlier_writes(core, inode, set.clone(), by).await?;
        if let Some(handle) = truncating_handle {
            core.handles.get_for_io(handle)?;
        }
        let fences = fences_of(core, inode);
        let changed = async { apply(core, inode, with_set_id_cleared(core, inode, set, by).await?, fences).await };
        match changed.await {
            Err(Errno::EIO) if may_start_over && fences_of(core, inode) != fences => {}
            outcome => return outcome,
        }
    }
}

/// How often this mount has lost the lease of a file in use.
pub(super) fn fences_of(core: &Core, inode: InodeId) -> u64 {
    core.files.get(inode).map_or(0, |file| file.fences.get())
}

/// The kernel leaves it to us to take privileges from a file whose owner or content changes.
async fn with_set_id_cleared(core: &Core, inode: InodeId, set: SetAttr, by: ChangedBy) -> Result<SetAttr, Errno> {
    // The cached mode spares root's truncations a look at `/proc`.
    let has_no_set_id =
        || core.files.get(inode).and_then(|file| file.mode()).is_some_and(|mode| mode == mode_without_privileges(mode));
    let may_keep = || has_no_set_id() && by.credentials.uid == 0 || by.credentials.has(Capability::KeepSetId);
    let has_new_owner = set.uid.is_some() || set.gid.is_some();
    let clears = set.mode.is_none() && (has_new_owner || (set.size.is_some() && !may_keep()));
    if !clears {
        return Ok(set);
    }
    let began = core.context.moment();
    let attr = core.mds.answer(ask::GetAttr { inode }).await?;
    if core.context.may_be_superseded(began) {
        return Err(Errno::EBUSY);
    }
    let cleared = mode_without_privileges(attr.mode);
    Ok(SetAttr { mode: (attr.kind != InodeKind::Directory && cleared != attr.mode).then_some(cleared), ..set })
}

/// Sets exactly these attributes. A truncation fails once [`File::fences`] differs from `fences`.
pub(super) async fn apply(core: &Rc<Core>, inode: InodeId, set: SetAttr, fences: u64) -> Result<Stat, Errno> {
    // After a failover, another server may have carried out this truncation, and later writes too.
    let began = core.context.moment();
    while let Some(size) = set.size {
        if size == 0 && core.lock_files.contains(inode) {
            let file = core.files.get_or_insert(inode);
            if callback(|done| core.lock_file_opens.is_empty_elsewhere(file, done)).await? {
                break;
            }
        }
        let file = core.files.get_or_insert(inode);
        file.append_order.note_truncation();
        match truncate(core, &file, size, set.clone(), fences).await {
            Err(FORWARD) => {}
            outcome => return outcome,
        }
        if forward(core, &file, FileAction::Truncate { size }, Buf::default()).await?.is_some() {
            break;
        }
        if core.context.may_be_superseded(began) {
            return Err(Errno::EBUSY);
        }
    }
    update(core, inode, SetAttr { size: None, ..set }).await
}

/// Sets attributes other than the size.
pub(crate) async fn update(core: &Core, inode: InodeId, set: SetAttr) -> Result<Stat, Errno> {
    if set == SetAttr::default() {
        return callback(|done| core.attrs.getattr(inode, done)).await;
    }
    let Some(file) = core.files.get(inode) else {
        return Ok(core.attrs.stat(core.mds.answer(ask::SetAttr { inode, set }).await?));
    };
    let began = core.context.moment();
    let _update = core.leases.lock_attributes(&file).await;
    // Unreported changes are sent along, so that no later report overwrites a time that a program has set.
    let fences = file.fences.get();
    let dirty = core.leases.take_update(&file).await?;
    if core.context.may_be_superseded(began) {
        core.dirty.restore_update(&file, fences, &dirty);
        return Err(Errno::EBUSY);
    }
    let mtime_ns = set.mtime_ns.or(dirty.mtime_ns);
    send(core, &file, SetAttr { grow_to: dirty.grow_to, allocated: dirty.allocated, mtime_ns, ..set }, &dirty).await
}

/// Sets the size under the exclusive lease. What lies past a smaller size is zeroed first: the metadata servers drop
/// whole chunks only, and a later growth must find zeros.
async fn truncate(core: &Core, file: &Rc<File>, size: u64, set: SetAttr, fences: u64) -> Result<Stat, Errno> {
    if core.context.is_read_only() {
        return Err(Errno::EROFS);
    }
    let began = core.context.moment();
    // The lease is kept until the new size is stored.
    let _writer = core.leases.count_writer(file);
    let _truncation = count_truncation(file);
    let leased = callback(|then| core.leases.begin_use(file, Waiter { need: LeaseMode::Exclusive, opens: true, then }));
    let leased = leased.await.map(drop);
    if core.context.may_be_superseded(began) {
        return Err(Errno::EBUSY);
    }
    leased?;
    core.io.admit(file).await?;
    let _changing = core.io.count_change(file);
    let _update = core.leases.lock_attributes(file).await;
    core.io.zero_stale_tail(file).await;

    // Another client may have written to the file since the lease was lost.
    let check_lease = || if file.fences.get() == fences { Ok(()) } else { Err(Errno::EIO) };
    check_lease()?;
    if size > file.size()
        && let Some(errno) = file.writes.take_tail_failure()
    {
        return Err(errno);
    }
    let is_emptied = size == 0 && file.held(LeaseMode::Exclusive).is_some_and(|volume| volume.is_emptied_by_size());
    if !is_emptied {
        let lost_writes = file.writes.losses();
        // The range covers the writes in flight, so the discard waits for them. Otherwise they could land after the
        // truncation.
        let end = file.coming_end();
        if size < end && !planted!("truncate_leaves_the_tail") {
            core.io.run(file, LeaseMode::Exclusive, BlockOp::Discard { offset: size, len: end - size }).await?;
            check_lease()?;
        }
        // That includes the discard, or the next opener could take the old data for appends.
        core.leases.flush_before_size(file).await?;
        if size < end && file.writes.losses() != lost_writes {
            return Err(Errno::EIO);
        }
    }

    let dirty = core.dirty.take_update(file);
    let allocated = dirty.allocated.map(|bytes| bytes.min(size.next_multiple_of(BLOCK_SIZE_U64)));
    let allocated = allocated.or((size == 0 && core.context.settings.counts_blocks).then_some(0));
    let mtime_ns = set.mtime_ns.or(Some(core.backend.wall_ns()));
    let stat = send(core, file, SetAttr { allocated, mtime_ns, ..set }, &dirty).await?;
    if file.writes.take_tail_failure().is_some() {
        // The chunks that could not be zeroed may be gone now. The next opener would take what is left for appends.
        core.io.zero_stale_tail(file).await;
    }
    Ok(stat)
}

/// Sends a change that includes the unreported attributes `dirty`. Call it with the attributes locked.
async fn send(core: &Core, file: &Rc<File>, set: SetAttr, dirty: &SetAttr) -> Result<Stat, Errno> {
    let SetAttr { size, mtime_ns, .. } = set;
    let fences = file.fences.get();
    let age = core.mds.attr_age();
    file.attr_changing();
    let result = core.dirty.send_update(file, Update::Change, set).await;
    file.attr_changing();
    let attr = result.map_err(|error| {
        core.dirty.restore_update(file, fences, dirty);
        core.context.errno_of(&error)
    })?;
    if let Some(size) = size {
        core.dirty.note_truncated(file, size, &attr);
    }
    if let Some(mtime_ns) = mtime_ns {
        file.mtime_set(mtime_ns);
    }
    file.learn(&attr, age);
    Ok(core.attrs.stat(attr))
}
