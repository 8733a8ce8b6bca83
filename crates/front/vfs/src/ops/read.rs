//! The path of a read.

use crate::convert::of_inode;
use crate::core::Core;
use crate::file::table::File;
use crate::kernel::cut_off;
use crate::operation::{Guard, callback, in_task};
use crate::sharing::message::FileAction;
use crate::sharing::{FORWARD, forward};
use crate::{Errno, snapshots};
use cairn_env::Buf;
use cairn_env::block::{BlockOp, BlockReply};
use cairn_wire::mds::LeaseMode;
use std::rc::Rc;

/// Where the kernel puts what it reads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    /// The page cache, unless the handle bypasses it.
    AsOpened,
    PageCache,
}

pub(super) async fn read(
    core: &Rc<Core>,
    number: u64,
    offset: u64,
    len: u32,
    target: Target,
) -> Result<Vec<Buf>, Errno> {
    let handle = core.handles.get(number)?;
    let file = &handle.file;
    if target == Target::PageCache && core.lock_file_opens.could_lose_stores(file, number) {
        let opens = Rc::clone(&core.lock_file_opens);
        let file = Rc::clone(file);
        in_task(async move { opens.wait_until_mappable(&file).await }).await?;
    }
    let is_cached = target == Target::PageCache || !handle.direct;
    let end = offset.saturating_add(len.into());
    loop {
        core.handles.get_for_io(number)?;
        let fences = file.fences.get();
        let _guest_read = (is_cached && !file.is_held()).then(|| core.guest_pages.count_read(file));
        let filling = is_cached.then(|| count_page_fill(core, file, offset, end));
        let result = read_here(core, file, offset, len).await;
        drop(filling);
        match result {
            // It waits for the next lease, as a read that comes later does.
            Err(Errno::EIO) if file.fences.get() != fences => {}
            Err(FORWARD) => {
                if let Some((_, data)) = forward(core, file, FileAction::Read { offset, len }, Buf::default()).await? {
                    if is_cached {
                        core.guest_pages.cached_from_holder(file);
                    }
                    return Ok(vec![data]);
                }
            }
            Ok(_) if is_cached && core.kernel_inodes.would_pad_with_zeros(file, end) => return Err(Errno::ESTALE),
            result => return result,
        }
    }
}

fn count_page_fill(core: &Core, file: &Rc<File>, offset: u64, end: u64) -> Guard {
    file.pages.begin_cached_read(offset..end);
    let file = Rc::clone(file);
    let context = Rc::clone(&core.context);
    Guard::new(move || file.pages.end_cached_read(context.now_tick()))
}

/// Reads under this mount's own lease.
pub(crate) async fn read_here(core: &Rc<Core>, file: &Rc<File>, offset: u64, len: u32) -> Result<Vec<Buf>, Errno> {
    if snapshots::is_in_snapshot(file.inode) {
        return callback(|done| snapshots::content::read(core, file, offset, len, done)).await;
    }
    cut_off::wait_if_packed(core, file).await;
    core.leases.volume(file, LeaseMode::Shared).await.map_err(of_inode)?;
    let len = u64::from(len).min(file.size().saturating_sub(offset)) as u32;
    if len == 0 {
        return Ok(Vec::new());
    }
    match core.io.run(file, LeaseMode::Shared, BlockOp::Read { offset, len }).await? {
        BlockReply::Data(pieces) => Ok(pieces.into_vec()),
        _ => {
            core.log.line(format_args!("a read completed without data"));
            Err(Errno::EIO)
        }
    }
}
