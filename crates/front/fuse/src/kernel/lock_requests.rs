//! Decodes `FUSE_GETLK` and `FUSE_SETLK`.
//!
//! `fuser` 0.19 does not pass on `lk_flags`, which alone tells flock(2) from an fcntl(2) lock on the whole file. A
//! [`Request`] is the header of the message in `fuser`'s buffer, so the flag is read from behind it. The read goes
//! through `/proc/self/mem`, which cannot fault, and counts only if the other fields there are those of the request.

use cairn_vfs::locks::{Lock, Span};
use fuser::{FileHandle, LockOwner, Request};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::LazyLock;

/// Sizes of `fuse_in_header` and `fuse_lk_in`, and the offset of `lk_flags`, from `linux/fuse.h`.
const HEADER_SIZE: u64 = 40;
const ARGUMENTS_SIZE: usize = 48;
const FLAGS_OFFSET: usize = 40;
const FUSE_LK_FLOCK: u32 = 1;

static MEMORY: LazyLock<Option<File>> = LazyLock::new(|| File::open("/proc/self/mem").ok());

/// False when flock(2) requests could not be recognized. The kernel must then keep them to itself.
pub(crate) fn recognizes_flock() -> bool {
    MEMORY.is_some()
}

fn is_flock(request: &Request, fields: [u64; 4]) -> bool {
    let mut arguments = [0; ARGUMENTS_SIZE];
    let address = std::ptr::from_ref(request).addr() as u64 + HEADER_SIZE;
    MEMORY.as_ref().is_some_and(|memory| memory.read_exact_at(&mut arguments, address).is_ok())
        && arguments.starts_with(fields.map(u64::to_ne_bytes).as_flattened())
        && arguments[FLAGS_OFFSET..].starts_with(&FUSE_LK_FLOCK.to_ne_bytes())
}

/// The lock that a request names. `kind` is `F_RDLCK`, `F_WRLCK` or `F_UNLCK`.
pub(crate) fn lock_of(
    request: &Request,
    handle: FileHandle,
    owner: LockOwner,
    pid: u32,
    start: u64,
    end: u64,
    kind: i32,
) -> Lock {
    let flock = start == 0 && is_flock(request, [handle.0, owner.0, start, end]);
    Lock { span: Span { flock, exclusive: kind == libc::F_WRLCK, start, end }, owner: owner.0, handle: handle.0, pid }
}
