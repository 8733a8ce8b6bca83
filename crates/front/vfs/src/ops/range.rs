//! Operations on byte ranges: `fallocate`, seeking data and holes, and `copy_file_range`.

use crate::convert::FILE_SIZE_MAX;
use crate::core::{Core, Done};
use crate::file::concat::join;
use crate::file::table::File;
use crate::kernel::interrupts::Caller;
use crate::sharing::FORWARD;
use crate::sharing::message::FileAction;
use crate::{Errno, quotas, snapshots};
use cairn_env::Buf;
use cairn_env::block::{BlockOp, BlockReply, Extent};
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

struct Copy {
    from: Rc<File>,
    from_offset: u64,
    to: Rc<File>,
    to_offset: u64,
    /// Value of [`File::fences`] of the target when it began.
    fences: u64,
    caller: Caller,
    len: u64,
    copied: u64,
}

impl Core {
    /// `fallocate(2)`. Volumes are thin, so mode 0 only grows the file: it does not reserve space.
    pub fn fallocate(self: &Rc<Self>, number: u64, offset: u64, len: u64, mode: i32, done: Done<()>) {
        match self.handles.get_for_io(number) {
            Ok(handle) if handle.file.protection.flags() != 0 => done(Err(Errno::EPERM)),
            Ok(handle) => {
                let action = FileAction::Allocate { offset, len, mode };
                let core = Rc::clone(self);
                let again = move |done| core.fallocate(number, offset, len, mode, done);
                let done = self.attr_changes.or_forward(
                    &handle.file,
                    action,
                    Buf::default(),
                    done,
                    |_, done| done(Ok(())),
                    again,
                );
                let core = Rc::clone(self);
                let then = move |done| core.fallocate_now(number, offset, len, mode, done);
                // It reserves nothing, but a range that could not be filled is refused.
                let allocates = mode & !libc::FALLOC_FL_KEEP_SIZE == 0;
                let range = quotas::ByteRange { offset, len: if allocates { len } else { 0 } };
                let file = Rc::clone(&handle.file);
                let done = handle.unless_locks_are_lost(done);
                let core = Rc::clone(self);
                quotas::admit(self, &handle.file, range, done, move |done| {
                    core.eof.begin_change(&file, None, done, then)
                });
            }
            Err(errno) => done(Err(errno)),
        }
    }

    fn fallocate_now(self: &Rc<Self>, number: u64, offset: u64, len: u64, mode: i32, done: Done<()>) {
        let file = match self.handles.get_for_io(number) {
            Ok(handle) => Rc::clone(&handle.file),
            Err(errno) => return done(Err(errno)),
        };
        let end = match offset.checked_add(len) {
            Some(end) if end <= FILE_SIZE_MAX && len > 0 => end,
            Some(_) if len == 0 => return done(Err(Errno::EINVAL)),
            _ => return done(Err(Errno::EFBIG)),
        };
        let keep_size = mode & libc::FALLOC_FL_KEEP_SIZE != 0;
        let kind = mode & !libc::FALLOC_FL_KEEP_SIZE;
        let punch = match kind {
            0 | libc::FALLOC_FL_ZERO_RANGE => false,
            libc::FALLOC_FL_PUNCH_HOLE if keep_size => true,
            _ => return done(Err(Errno::EOPNOTSUPP)),
        };
        let changed = Rc::clone(&file);
        let core = Rc::clone(self);
        self.leases.with_volume(&file, LeaseMode::Exclusive, move |volume| {
            if let Err(errno) = volume {
                return done(Err(errno));
            }
            let grow_to = if keep_size { 0 } else { end };
            let inside = end.min(changed.size()).saturating_sub(offset);
            if kind == 0 || inside == 0 {
                core.dirty.note_grown(&changed, grow_to);
                return done(Ok(()));
            }
            // A discard would report success and leave a lost chunk unreadable. If the range reaches EOF, `ZeroRest`
            // lets the client drop such a chunk.
            let op = if changed.coming_end() <= end {
                BlockOp::ZeroRest { offset, len }
            } else {
                BlockOp::WriteZeroes { offset, len, fua: false }
            };
            core.io.run(&Rc::clone(&changed), LeaseMode::Exclusive, op, {
                let core = Rc::clone(&core);
                move |result| {
                    if result.is_ok() {
                        core.dirty.note_estimate(&changed);
                        changed.range_punched(if punch { inside } else { 0 }, core.backend.wall());
                        core.dirty.note_grown(&changed, grow_to);
                    }
                    done(result.map(|_| ()));
                }
            });
        });
    }

    /// The next data or hole at or after `offset`.
    pub fn seek(self: &Rc<Self>, number: u64, offset: u64, data: bool, caller: Caller, done: Done<u64>) {
        let file = match self.handles.get(number) {
            Ok(handle) => Rc::clone(&handle.file),
            Err(errno) => return done(Err(errno)),
        };
        if snapshots::is_in_snapshot(file.inode) {
            return snapshots::content::seek(self, &file, offset, data, caller, done);
        }
        let action = FileAction::Seek { offset, data };
        let core = Rc::clone(self);
        let again = move |done| core.seek(number, offset, data, caller, done);
        let done = self.attr_changes.or_forward(
            &file,
            action,
            Buf::default(),
            done,
            |(found, _), done| done(Ok(found)),
            again,
        );
        if file.handles.writers() == 0 {
            return self.seek_step(&file, offset, data, caller, done);
        }
        // Dirty pages must not be taken for holes. An invalidation makes the kernel write them back.
        let written = Rc::clone(&file);
        let core = Rc::clone(self);
        let seek = move || core.seek_step(&written, offset, data, caller, done);
        self.notifier.invalidate(file.inode, true, Box::new(seek));
    }

    fn seek_step(self: &Rc<Self>, file: &Rc<File>, offset: u64, data: bool, caller: Caller, done: Done<u64>) {
        let sought = Rc::clone(file);
        let core = Rc::clone(self);
        self.leases.with_volume(file, LeaseMode::Shared, move |volume| {
            if let Err(errno) = volume {
                return done(Err(errno));
            }
            let size = sought.size();
            if offset >= size {
                // The end of a file counts as a hole, but only as seen from inside the file.
                return done(Err(Errno::ENXIO));
            }
            let op = BlockOp::Extents { offset, len: size - offset };
            core.io.run(&Rc::clone(&sought), LeaseMode::Shared, op, {
                let core = Rc::clone(&core);
                move |result| match result {
                    Ok(BlockReply::Extents(extents)) => {
                        let end = extents.last().map_or(size, |last| last.offset + last.len);
                        match find(&extents, offset, data) {
                            Some(found) => done(Ok(found)),
                            // There may be terabytes of data before a hole, so the search stops when its caller exits.
                            None if end < size && core.waits.is_abandoned_by(caller) => done(Err(Errno::EINTR)),
                            None if end < size => core.seek_step(&sought, end, data, caller, done),
                            None if data => done(Err(Errno::ENXIO)),
                            None => done(Ok(size)),
                        }
                    }
                    Ok(_) => done(Err(Errno::EIO)),
                    Err(errno) => done(Err(errno)),
                }
            });
        });
    }

    /// Copies inside the cluster's client: the data never passes through the kernel. May copy less than asked.
    pub fn copy_range(self: &Rc<Self>, from: CopyEnd, to: CopyEnd, len: u64, caller: Caller, done: Done<u32>) {
        // On `EXDEV` the kernel copies by reading and writing, which can be forwarded.
        let done: Done<u32> =
            Box::new(|result| done(result.map_err(|errno| if errno == FORWARD { Errno::EXDEV } else { errno })));
        match (self.handles.get_for_io(from.handle), self.handles.get_for_io(to.handle)) {
            (Ok(_), Ok(target)) if target.file.protection.flags() != 0 => done(Err(Errno::EPERM)),
            (Ok(source), Ok(target)) => {
                // Callers often ask for more bytes than the source has.
                let available = source.file.size().saturating_sub(from.offset);
                let range = quotas::ByteRange { offset: to.offset, len: len.min(COPY_MAX).min(available) };
                let core = Rc::clone(self);
                let then = move |done| core.copy_range_now(from, to, len, caller, done);
                let file = Rc::clone(&target.file);
                let core = Rc::clone(self);
                quotas::admit(self, &target.file, range, done, move |done| {
                    core.eof.begin_change(&file, Some(caller), done, then)
                });
            }
            (Err(errno), _) | (_, Err(errno)) => done(Err(errno)),
        }
    }

    fn copy_range_now(self: &Rc<Self>, from: CopyEnd, to: CopyEnd, len: u64, caller: Caller, done: Done<u32>) {
        let (source, target) = match (self.handles.get_for_io(from.handle), self.handles.get_for_io(to.handle)) {
            (Ok(source), Ok(target)) => (Rc::clone(&source.file), Rc::clone(&target.file)),
            (Err(errno), _) | (_, Err(errno)) => return done(Err(errno)),
        };
        let fits = |offset: u64| offset.checked_add(len).is_some_and(|end| end <= FILE_SIZE_MAX);
        if !fits(from.offset) || !fits(to.offset) {
            return done(Err(Errno::EFBIG));
        }
        let copy = Copy {
            from: source,
            from_offset: from.offset,
            fences: target.fences.get(),
            to: target,
            to_offset: to.offset,
            caller,
            len: len.min(COPY_MAX),
            copied: 0,
        };
        self.copy_step(copy, done);
    }

    fn copy_step(self: &Rc<Self>, mut copy: Copy, done: Done<u32>) {
        let left = (copy.len - copy.copied).min(COPY_STEP);
        // If the caller has exited, others may be using the file by now.
        if left == 0 || (copy.copied > 0 && self.waits.is_abandoned_by(copy.caller)) {
            return done(Ok(copy.copied as u32));
        }
        let core = Rc::clone(self);
        let from = Rc::clone(&copy.from);
        let offset = copy.from_offset + copy.copied;
        let write = move |result: Result<Vec<Buf>, Errno>| {
            let data = match result {
                Ok(_) if copy.to.fences.get() != copy.fences && copy.copied == 0 => return done(Err(Errno::EIO)),
                Ok(_) if copy.to.fences.get() != copy.fences => return done(Ok(copy.copied as u32)),
                Ok(pieces) => join(pieces),
                // This is a short copy. The caller gets the error when it asks for the rest.
                Err(_) if copy.copied > 0 => return done(Ok(copy.copied as u32)),
                Err(errno) => return done(Err(errno)),
            };
            if data.is_empty() {
                return done(Ok(copy.copied as u32));
            }
            let offset = copy.to_offset + copy.copied;
            let len = data.len() as u64;
            let to = Rc::clone(&copy.to);
            let op = BlockOp::Write { offset, data, fua: false };
            let fails_at_once = copy.copied > 0;
            core.copy_write(&to, op, copy.caller, fails_at_once, {
                let core = Rc::clone(&core);
                move |result| match result {
                    Ok(_) => {
                        copy.copied += len;
                        core.copy_step(copy, done);
                    }
                    Err(_) if copy.copied > 0 => done(Ok(copy.copied as u32)),
                    Err(errno) => done(Err(errno)),
                }
            });
        };
        self.read_file(&from, offset, left as u32, Box::new(write));
    }

    /// Writes one piece of a copy. Only the first piece waits for free space; later ones end in a short copy.
    fn copy_write(
        self: &Rc<Self>,
        to: &Rc<File>,
        op: BlockOp,
        caller: Caller,
        fails_at_once: bool,
        then: impl FnOnce(Result<BlockReply, Errno>) + 'static,
    ) {
        if fails_at_once {
            self.admission.run_io(to, op, then);
        } else {
            self.space_waiters.run_io(to, op, caller, then);
        }
    }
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
