//! Operations on byte ranges: seeking data and holes, and `copy_file_range`.

use crate::convert::FILE_SIZE_MAX;
use crate::core::{Core, Done};
use crate::file::concat::join;
use crate::file::table::File;
use crate::kernel::interrupts::Caller;
use crate::operation::{self, until};
use crate::ops::read::read_here;
use crate::ops::survival;
use crate::sharing::message::FileAction;
use crate::sharing::{FORWARD, forward};
use crate::{Errno, quotas, snapshots};
use cairn_env::Buf;
use cairn_env::block::{BlockOp, Extent, Lookahead};
use cairn_wire::mds::LeaseMode;
use std::rc::Rc;

/// Bytes copied at once.
const COPY_STEP: u64 = 1 << 20;
/// Most bytes copied for one request; callers of `copy_file_range` go on by themselves.
const COPY_MAX: u64 = 16 << 20;

/// A range of a file to copy from or to.
pub struct CopyEnd {
    pub handle: u64,
    pub offset: u64,
}

impl Core {
    /// The next data or hole at or after `offset`.
    pub fn seek(self: &Rc<Self>, number: u64, offset: u64, data: bool, caller: Caller, done: Done<u64>) {
        if let Some(handle) = self.handles.get(number).ok().filter(|it| snapshots::is_in_snapshot(it.file.inode)) {
            return snapshots::content::seek(self, &handle.file, offset, data, caller, done);
        }
        operation::start(self, done, async move |core| {
            loop {
                let file = &core.handles.get(number)?.file;
                match seek_here(core, file, offset, data, caller).await {
                    Err(FORWARD) => {}
                    outcome => return outcome,
                }
                if let Some((found, _)) = forward(core, file, FileAction::Seek { offset, data }, Buf::default()).await?
                {
                    return Ok(found);
                }
            }
        });
    }

    /// Copies inside the cluster's client: the data never passes through the kernel. May copy less than asked.
    pub fn copy_range(self: &Rc<Self>, from: CopyEnd, to: CopyEnd, len: u64, caller: Caller, done: Done<u32>) {
        operation::start(self, done, async move |core| match copy(core, from, to, len, caller).await {
            // The kernel then copies by reading and writing, which can be forwarded.
            Err(FORWARD) => Err(Errno::EXDEV),
            outcome => outcome,
        });
    }
}

async fn seek_here(core: &Core, file: &Rc<File>, mut offset: u64, data: bool, caller: Caller) -> Result<u64, Errno> {
    if file.handles.writers() > 0 {
        // Dirty pages must not be taken for holes. An invalidation makes the kernel write them back.
        until(|then| core.notifier.invalidate(file.inode, true, then)).await;
    }
    let lookahead = Lookahead::default();
    loop {
        core.leases.volume(file, LeaseMode::Shared).await?;
        let size = file.size();
        if offset >= size {
            // The end of a file counts as a hole, but only as seen from inside the file.
            return Err(Errno::ENXIO);
        }
        let extents = core.io.extents(file, LeaseMode::Shared, offset, lookahead.limit(size - offset)).await?;
        lookahead.note(&extents);
        if let Some(found) = find(&extents, offset, data) {
            return Ok(found);
        }
        offset = extents.last().map_or(size, |last| last.offset + last.len);
        if offset >= size {
            return if data { Err(Errno::ENXIO) } else { Ok(size) };
        }
        // There may be terabytes of data before a hole, so the search stops when its caller exits.
        if core.waits.is_abandoned_by(caller) {
            return Err(Errno::EINTR);
        }
    }
}

async fn copy(core: &Rc<Core>, from: CopyEnd, to: CopyEnd, len: u64, caller: Caller) -> Result<u32, Errno> {
    let source = &core.handles.get_for_io(from.handle)?.file;
    let handle = core.handles.get_for_io(to.handle)?;
    let target = &handle.file;
    if target.protection.flags() != 0 {
        return Err(Errno::EPERM);
    }
    // Callers often ask for more bytes than the source has.
    let available = source.size().saturating_sub(from.offset);
    let range = quotas::ByteRange { offset: to.offset, len: len.min(COPY_MAX).min(available) };
    let _reservation = quotas::admit(core, target, range).await?;
    core.io.prepare_change(target, to.offset.saturating_add(len.min(COPY_MAX)), Some(caller)).await?;
    core.handles.get_for_io(from.handle)?;
    core.handles.get_for_io(to.handle)?;
    let fits = |offset: u64| offset.checked_add(len).is_some_and(|end| end <= FILE_SIZE_MAX);
    if !fits(from.offset) || !fits(to.offset) {
        return Err(Errno::EFBIG);
    }
    let fences = target.fences.get();
    let len = len.min(COPY_MAX);
    let copy_piece = async |copied: u64| {
        let data = join(read_here(core, source, from.offset + copied, (len - copied).min(COPY_STEP) as u32).await?);
        if target.fences.get() != fences {
            return Err(Errno::EIO);
        }
        let count = data.len() as u64;
        let hides_end = survival::hides_end(target, to.offset + copied, &data);
        let op = BlockOp::Write { offset: to.offset + copied, data, fua: false };
        match (count, copied) {
            (0, _) => return Ok(0),
            // Only the first piece waits for free space.
            (_, 0) => core.io.write(target, op, caller).await?,
            _ => core.io.change(target, op).await?,
        }
        survival::secure(core, &handle, Some(caller), hides_end).await?;
        Ok(count)
    };
    let mut copied = 0;
    // If the caller has exited, others may be using the file by now.
    while copied < len && (copied == 0 || !core.waits.is_abandoned_by(caller)) {
        match copy_piece(copied).await {
            Err(errno) if copied == 0 => return Err(errno),
            // This is a short copy. The caller gets the error when it asks for the rest.
            Ok(0) | Err(_) => break,
            Ok(count) => copied += count,
        }
    }
    Ok(copied as u32)
}

/// First byte at or after `from` that lies in an extent of the wanted kind.
pub(crate) fn find(extents: &[Extent], from: u64, data: bool) -> Option<u64> {
    extents
        .iter()
        .find(|extent| extent.data == data && extent.offset + extent.len > from)
        .map(|extent| extent.offset.max(from))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeking_finds_the_first_run_of_its_kind() {
        let extent = |offset, len, data| Extent { offset, len, data };
        let extents = [extent(0, 4096, true), extent(4096, 8192, false), extent(12288, 4096, true)];
        assert_eq!(find(&extents, 0, true), Some(0));
        assert_eq!(find(&extents, 100, true), Some(100));
        assert_eq!(find(&extents, 100, false), Some(4096));
        assert_eq!(find(&extents, 5000, true), Some(12288));
        assert_eq!(find(&extents, 12288, false), None);
    }
}
