//! `fallocate`. Files are thin, so space that it promises is taken by writing zeros.

use crate::convert::FILE_SIZE_MAX;
use crate::core::{Core, Done};
use crate::file::table::File;
use crate::kernel::interrupts::Caller;
use crate::ops::survival;
use crate::sharing::message::FileAction;
use crate::sharing::{FORWARD, forward};
use crate::{Errno, operation, quotas};
use cairn_env::Buf;
use cairn_env::block::BlockOp;
use cairn_wire::mds::{LeaseMode, ask};
use std::rc::Rc;

/// Bytes of zeros in one write.
const FILL_STEP: u64 = 4 << 20;
/// Most bytes that another mount is asked to fill at once. A file that grows by more is first compared with the free
/// space, so that a request which must fail does not fill the cluster.
const PORTION: u64 = 64 << 20;

/// The arguments of `fallocate(2)`.
#[derive(Clone, Copy)]
pub struct Allocation {
    pub offset: u64,
    pub len: u64,
    pub mode: i32,
}

impl Core {
    pub fn fallocate(self: &Rc<Self>, number: u64, mut request: Allocation, caller: Caller, done: Done<()>) {
        operation::start(self, done, async move |core| {
            loop {
                let handle = core.handles.get_for_io(number)?;
                match allocate_here(core, number, request, caller).await {
                    Err(FORWARD) if handle.has_lost_locks.get() => return Err(Errno::EIO),
                    Err(FORWARD) => {}
                    outcome => return outcome,
                }
                let Allocation { offset, len, mode } = request;
                let portion = if mode & libc::FALLOC_FL_PUNCH_HOLE == 0 { len.min(PORTION) } else { len };
                let action = FileAction::Allocate { offset, len: portion, mode };
                if forward(core, &handle.file, action, Buf::default()).await?.is_some() {
                    request = Allocation { offset: offset + portion, len: len - portion, mode };
                    if request.len == 0 {
                        return Ok(());
                    }
                }
            }
        });
    }
}

async fn allocate_here(core: &Rc<Core>, number: u64, request: Allocation, caller: Caller) -> Result<(), Errno> {
    let Allocation { offset, len, mode } = request;
    let handle = core.handles.get_for_io(number)?;
    let file = &handle.file;
    if file.protection.flags() != 0 {
        return Err(Errno::EPERM);
    }
    if len == 0 {
        return Err(Errno::EINVAL);
    }
    let end = offset.checked_add(len).filter(|end| *end <= FILE_SIZE_MAX).ok_or(Errno::EFBIG)?;
    let keeps_size = mode & libc::FALLOC_FL_KEEP_SIZE != 0;
    let kind = mode & !libc::FALLOC_FL_KEEP_SIZE;
    let punches = match kind {
        0 | libc::FALLOC_FL_ZERO_RANGE => false,
        libc::FALLOC_FL_PUNCH_HOLE if keeps_size => true,
        _ => return Err(Errno::EOPNOTSUPP),
    };
    if !punches {
        check_room(core, file, request).await?;
    }
    let new_end = if keeps_size { 0 } else { end };
    core.io.prepare_change(file, new_end, None).await?;
    core.handles.get_for_io(number)?;
    // Nothing is stored past the end of a file, so no space can be promised there.
    if keeps_size && !punches && end > file.size() {
        return Err(Errno::EOPNOTSUPP);
    }
    let inside = end.min(file.size()).saturating_sub(offset);
    if kind != 0 && inside > 0 {
        // A discard would report success and leave a lost chunk unreadable. If the range reaches EOF, `ZeroRest` lets
        // the client drop such a chunk.
        let op = if file.coming_end() <= end {
            BlockOp::ZeroRest { offset, len }
        } else {
            BlockOp::WriteZeroes { offset, len, fua: false }
        };
        core.io.run(file, LeaseMode::Exclusive, op).await?;
        core.dirty.note_estimate(file);
        file.range_punched(inside, core.backend.wall());
    }
    core.dirty.note_grown(file, new_end);
    let hides_end = end >= file.size() && !file.attributes.is_size_stored();
    survival::secure(core, &handle, None, hides_end).await?;
    if punches { Ok(()) } else { fill_holes(core, number, offset..end, caller).await }
}

/// Refuses a range that a quota or the cluster cannot hold.
async fn check_room(core: &Rc<Core>, file: &Rc<File>, Allocation { offset, len, .. }: Allocation) -> Result<(), Errno> {
    quotas::admit(core, file, quotas::ByteRange { offset, len }).await?;
    let growth = (offset + len).saturating_sub(offset.max(file.size()));
    if growth > PORTION && growth > operation::callback(|done| core.mds.ask_errno(ask::StatFs, done)).await?.free {
        return Err(Errno::ENOSPC);
    }
    Ok(())
}

async fn fill_holes(
    core: &Rc<Core>,
    number: u64,
    mut range: std::ops::Range<u64>,
    caller: Caller,
) -> Result<(), Errno> {
    let file = &core.handles.get_for_io(number)?.file;
    let zeros = Buf::zeroed(FILL_STEP.min(range.end - range.start) as usize);
    while range.start < range.end.min(file.size()) {
        if core.waits.is_abandoned_by(caller) {
            return Err(Errno::EINTR);
        }
        let offset = range.start;
        let extents = core.io.extents(file, LeaseMode::Exclusive, offset, FILL_STEP.min(range.end - offset)).await?;
        let has_data = extents.first().ok_or(Errno::EIO)?.data;
        let len: u64 = extents.iter().take_while(|extent| extent.data == has_data).map(|extent| extent.len).sum();
        if has_data {
            range.start += len;
            continue;
        }
        let _reservation = quotas::admit(core, file, quotas::ByteRange { offset, len }).await?;
        core.io.prepare_change(file, offset + len, None).await?;
        core.handles.get_for_io(number)?;
        // The file may have been truncated meanwhile, or a write may have reached the hole.
        let data = zeros.slice(0, len.min(file.size().saturating_sub(offset)) as usize);
        if data.is_empty() {
            break;
        }
        let op = BlockOp::CompareAndWrite { offset, compare: data.clone(), data, fua: false };
        match core.io.run(file, LeaseMode::Exclusive, op).await {
            Err(Errno::EAGAIN) => {}
            filled => range.start += filled.map(|_| len)?,
        }
    }
    Ok(())
}
