//! The two ways to execute disk commands: io_uring, and a thread pool where io_uring cannot be used.

use super::pool::Pool;
use super::uring::Uring;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

/// A system call on a disk. The pointers lead into a slot of the ring.
#[derive(Clone, Copy)]
pub(super) enum Call {
    Read { into: *mut u8, len: u32 },
    Write { from: *const u8, len: u32, flags: i32 },
    WriteVectored { parts: *const libc::iovec, count: u32, flags: i32 },
    Flush,
}

/// A call, its target, and the ticket that its completion carries.
#[derive(Clone, Copy)]
pub(super) struct Command {
    pub ticket: u64,
    pub disk: usize,
    pub offset: u64,
    pub call: Call,
}

impl Command {
    /// Makes the system call on this thread, and returns its result in the form of io_uring. Linux transfers less than
    /// 2 GiB per call, so the count fits.
    ///
    /// # Safety
    /// The memory that the command points to must be valid, and otherwise unused if the command writes to it.
    pub unsafe fn execute(&self, file: &File) -> i32 {
        let fd = file.as_raw_fd();
        let offset = self.offset as libc::off_t;
        // SAFETY: the caller vouches for the memory.
        let result = unsafe {
            match self.call {
                Call::Read { into, len } => libc::pread(fd, into.cast(), len as usize, offset),
                Call::Write { from, len, flags } => {
                    let part = libc::iovec { iov_base: from.cast_mut().cast(), iov_len: len as usize };
                    libc::pwritev2(fd, &raw const part, 1, offset, flags)
                }
                Call::WriteVectored { parts, count, flags } => libc::pwritev2(fd, parts, count as i32, offset, flags),
                Call::Flush => libc::fdatasync(fd) as isize,
            }
        };
        if result < 0 { -io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO) } else { result as i32 }
    }
}

/// A ticket and its result: the number of bytes transferred, or a negative errno.
pub(super) type Completion = (u64, i32);

/// Executes commands in any order. Its descriptor is readable while completions wait.
pub(super) enum Engine {
    Uring(Box<Uring>),
    Pool(Pool),
}

impl Engine {
    /// Uses io_uring if it works, and otherwise the thread pool, with a warning in `log`.
    pub fn best(log: &mut Vec<String>) -> io::Result<Self> {
        match Uring::new() {
            Ok(uring) => Ok(Self::Uring(Box::new(uring))),
            Err(error) => {
                log.push(format!(
                    "warning: io_uring is not available: {error}; disk I/O runs on a thread pool, which is slower ({})",
                    remedy(&error)
                ));
                Pool::new().map(Self::Pool)
            }
        }
    }

    /// Registers the disk with the next index.
    pub fn add_disk(&mut self, index: usize, file: &File) -> io::Result<()> {
        match self {
            Self::Uring(uring) => uring.add_disk(index, file),
            Self::Pool(pool) => pool.add_disk(file),
        }
    }

    /// Queues a command. It may start at once, and starts with the next [`Engine::submit`] at the latest.
    ///
    /// # Safety
    /// The memory that the command points to must stay valid, and otherwise unused if the command writes to it, until
    /// [`Engine::reap`] has returned its completion.
    pub unsafe fn push(&mut self, command: Command) {
        match self {
            // SAFETY: the caller gives the same guarantee.
            Self::Uring(uring) => unsafe { uring.push(command) },
            // SAFETY: the caller gives the same guarantee.
            Self::Pool(pool) => unsafe { pool.push(command) },
        }
    }

    /// Starts the queued commands.
    pub fn submit(&mut self) -> io::Result<()> {
        match self {
            Self::Uring(uring) => uring.submit(),
            Self::Pool(_) => Ok(()),
        }
    }

    /// True when commands wait for [`Engine::submit`] or completions wait for [`Engine::reap`].
    pub fn has_work(&mut self) -> bool {
        match self {
            Self::Uring(uring) => uring.has_work(),
            Self::Pool(pool) => pool.has_completions(),
        }
    }

    /// True when completions wait.
    pub fn poll_completions(&mut self) -> bool {
        match self {
            Self::Uring(uring) => uring.poll_completions(),
            Self::Pool(pool) => pool.has_completions(),
        }
    }

    /// Moves all waiting completions to `out`.
    pub fn reap(&mut self, out: &mut Vec<Completion>) {
        match self {
            Self::Uring(uring) => uring.reap(out),
            Self::Pool(pool) => pool.reap(out),
        }
    }

    /// Submits, then blocks until a completion waits, a signal arrives, or `timeout_ms` has passed.
    pub fn wait(&mut self, timeout_ms: i32) {
        // A timeout in io_uring_enter(2) would need Linux 5.11.
        let _ = self.submit();
        if !self.poll_completions() {
            crate::sys::wait_readable(self.as_fd(), timeout_ms);
        }
    }
}

impl AsFd for Engine {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Self::Uring(uring) => uring.as_fd(),
            Self::Pool(pool) => pool.as_fd(),
        }
    }
}

/// What an operator can do to get io_uring.
fn remedy(error: &io::Error) -> &'static str {
    match error.raw_os_error() {
        Some(libc::ENOMEM) => "before Linux 5.12 it needs locked memory: raise `ulimit -l`",
        Some(libc::EPERM | libc::EACCES | libc::ENOSYS) => {
            "check the kernel.io_uring_disabled sysctl and the container's seccomp profile"
        }
        _ => "use Linux 5.10 or later",
    }
}
