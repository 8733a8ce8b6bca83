//! Disk commands through io_uring. Everything used here exists in Linux 5.10, except the optional setup flags.

use super::engine::{Call, Command, Completion};
use super::{DISKS_MAX, IN_FLIGHT_MAX};
use io_uring::{IoUring, Probe, opcode, types};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

const RING_ENTRIES: u32 = (DISKS_MAX * IN_FLIGHT_MAX) as u32;

/// An io_uring with one registered file per disk.
pub(super) struct Uring(IoUring);

fn build(cooperative: bool) -> io::Result<IoUring> {
    let mut builder = IoUring::builder();
    builder.dontfork().setup_clamp();
    if cooperative {
        builder.setup_single_issuer().setup_coop_taskrun().setup_taskrun_flag();
    }
    builder.build(RING_ENTRIES)
}

impl Uring {
    /// Sets up a ring and tries each of its three system calls, because a seccomp filter may forbid any one of them.
    pub fn new() -> io::Result<Self> {
        crate::sys::raise_locked_memory_limit();
        let uring = match build(true) {
            // Linux before 6.0 does not know these flags. It works without them, with more interrupts.
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => build(false),
            other => other,
        }?;
        let mut probe = Probe::new();
        uring.submitter().register_probe(&mut probe)?;
        let needed = [opcode::Read::CODE, opcode::Write::CODE, opcode::Writev::CODE, opcode::Fsync::CODE];
        if !needed.into_iter().all(|code| probe.is_supported(code)) {
            return Err(io::ErrorKind::Unsupported.into());
        }
        // A descriptor of -1 reserves an entry. `register_files_sparse` does the same, but needs Linux 5.19.
        uring.submitter().register_files(&[-1; DISKS_MAX])?;
        uring.submit()?;
        Ok(Self(uring))
    }

    pub fn add_disk(&mut self, index: usize, file: &File) -> io::Result<()> {
        self.0.submitter().register_files_update(index as u32, &[file.as_raw_fd()]).map(drop)
    }

    /// # Safety
    /// See [`super::engine::Engine::push`].
    pub unsafe fn push(&mut self, Command { ticket, disk, offset, call }: Command) {
        let file = types::Fixed(disk as u32);
        let entry = match call {
            Call::Read { into, len } => opcode::Read::new(file, into, len).offset(offset).build(),
            Call::Write { from, len, flags } => {
                opcode::Write::new(file, from, len).offset(offset).rw_flags(flags).build()
            }
            Call::WriteVectored { parts, count, flags } => {
                opcode::Writev::new(file, parts, count).offset(offset).rw_flags(flags).build()
            }
            Call::Flush => opcode::Fsync::new(file).flags(types::FsyncFlags::DATASYNC).build(),
        };
        // SAFETY: the caller keeps the memory valid until the completion, and the file is registered.
        unsafe { self.0.submission().push(&entry.user_data(ticket)) }
            .expect("the ring has an entry for every request in flight");
    }

    pub fn submit(&mut self) -> io::Result<()> {
        while !self.0.submission().is_empty() {
            match self.0.submit() {
                Ok(0) => break,
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                // The kernel is temporarily out of resources; the next turn tries again.
                Err(error) if matches!(error.raw_os_error(), Some(libc::EAGAIN | libc::EBUSY | libc::ENOMEM)) => break,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    pub fn has_work(&mut self) -> bool {
        !self.0.submission().is_empty() || !self.0.completion().is_empty()
    }

    /// Reads shared memory only, unless the kernel asks to be entered to post completions.
    pub fn poll_completions(&mut self) -> bool {
        if self.0.submission().taskrun() {
            let _ = self.0.submit();
        }
        !self.0.completion().is_empty()
    }

    pub fn reap(&mut self, out: &mut Vec<Completion>) {
        out.extend(self.0.completion().map(|entry| (entry.user_data(), entry.result())));
    }
}

impl AsFd for Uring {
    fn as_fd(&self) -> BorrowedFd<'_> {
        // SAFETY: the descriptor is open for as long as the ring that is borrowed here.
        unsafe { BorrowedFd::borrow_raw(self.0.as_raw_fd()) }
    }
}
