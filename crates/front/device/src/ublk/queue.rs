//! The requests of a ublk device, served on the client's thread.
//!
//! Each tag has one command in the ring, which completes when the tag has a request. Data is copied once, between the
//! request's pages and the client's buffer, by reading or writing the character device (`UBLK_F_USER_COPY`). The
//! results of one turn of the client are committed with one system call.

use super::{DEPTH, SECTOR_SIZE, read_write};
use crate::failed;
use cairn_env::BufMut;
use cairn_env::block::{BlockDevice, BlockError, BlockOp, BlockReply, BlockResult};
use cairn_env_real::event_loop::{self, Watch};
use futures::FutureExt;
use io_uring::{IoUring, opcode, types};
use std::cell::{Cell, RefCell};
use std::fs::File;
use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use tokio::task::JoinHandle;

/// Size of `struct ublksrv_io_cmd`: queue, tag, result, and a buffer address that is not used.
const COMMAND_SIZE: usize = 16;
const FETCH_REQ: u32 = read_write(0x20, COMMAND_SIZE);
const COMMIT_AND_FETCH_REQ: u32 = read_write(0x21, COMMAND_SIZE);
const OP_READ: u8 = 0;
const OP_WRITE: u8 = 1;
const OP_FLUSH: u8 = 2;
const OP_DISCARD: u8 = 3;
const OP_WRITE_ZEROES: u8 = 5;
const FLAG_FUA: u32 = 1 << 13;
/// The data of a tag is at this offset of the character device, plus the tag shifted by `TAG_SHIFT`.
const DATA_AT: u64 = 0x8000_0000;
const TAG_SHIFT: u32 = 25;
const FAILURES_LOGGED_MAX: u32 = 20;

/// Mirrors Linux's `struct ublksrv_io_desc`.
#[derive(Clone, Copy)]
#[repr(C)]
struct Request {
    op_and_flags: u32,
    sector_count: u32,
    sector: u64,
    address: u64,
}

/// The kernel's table of requests, by tag.
struct Requests(*mut Request);

#[expect(unsafe_code, reason = "memory that the kernel writes")]
impl Requests {
    const SIZE: usize = DEPTH as usize * size_of::<Request>();

    fn map(file: &File) -> io::Result<Self> {
        let flags = libc::MAP_SHARED | libc::MAP_POPULATE;
        // SAFETY: a new mapping at an address that the kernel chooses aliases nothing.
        let start =
            unsafe { libc::mmap(std::ptr::null_mut(), Self::SIZE, libc::PROT_READ, flags, file.as_raw_fd(), 0) };
        if start == libc::MAP_FAILED { Err(io::Error::last_os_error()) } else { Ok(Self(start.cast())) }
    }

    fn get(&self, tag: u16) -> Request {
        assert!(tag < DEPTH, "the kernel returns the tags that it was given");
        // SAFETY: the entry is within the mapping, and any bytes are a valid `Request`.
        unsafe { self.0.add(tag.into()).read_volatile() }
    }
}

#[expect(unsafe_code, reason = "munmap(2)")]
impl Drop for Requests {
    fn drop(&mut self) {
        // SAFETY: this is the mapping of `map`, and no reference into it exists.
        unsafe { libc::munmap(self.0.cast(), Self::SIZE) };
    }
}

pub(super) struct Queue {
    ring: RefCell<IoUring>,
    requests: Requests,
    file: File,
    device: Rc<dyn BlockDevice>,
    waker: RefCell<Waker>,
    failures: Cell<u32>,
}

fn data_offset(tag: u16) -> u64 {
    DATA_AT + (u64::from(tag) << TAG_SHIFT)
}

impl Queue {
    /// Fetches requests for all tags. The kernel ties the device to this thread.
    #[expect(unsafe_code, reason = "the crate io-uring lends its descriptor only as a number")]
    pub fn start(index: u32, device: Rc<dyn BlockDevice>) -> io::Result<JoinHandle<io::Error>> {
        let path = format!("/dev/ublkc{index}");
        let file = File::options().read(true).write(true).open(&path).map_err(failed(&format!("open {path}")))?;
        let queue = Rc::new(Self {
            ring: RefCell::new(IoUring::new(DEPTH.into())?),
            requests: Requests::map(&file)?,
            file,
            device,
            waker: RefCell::new(Waker::noop().clone()),
            failures: Cell::new(0),
        });
        (0..DEPTH).for_each(|tag| queue.push(FETCH_REQ, tag, 0));
        // SAFETY: `queue` owns the ring, which lives through this statement.
        let ring = unsafe { BorrowedFd::borrow_raw(queue.ring.borrow().as_raw_fd()) }.try_clone_to_owned()?;
        let ready = Watch::readable(ring)?;
        let mut arrived = Vec::new();
        let serve = poll_fn(move |cx| queue.turn(cx, &ready, &mut arrived).err().map_or(Poll::Pending, Poll::Ready));
        let (serve, failure) = serve.remote_handle();
        event_loop::spawn(Box::pin(serve));
        Ok(tokio::task::spawn_local(failure))
    }

    #[expect(unsafe_code, reason = "an entry for io_uring")]
    fn push(&self, code: u32, tag: u16, result: i32) {
        let mut command = [0; COMMAND_SIZE];
        command[2..4].copy_from_slice(&tag.to_ne_bytes());
        command[4..8].copy_from_slice(&result.to_ne_bytes());
        let entry = opcode::UringCmd16::new(types::Fd(self.file.as_raw_fd()), code).cmd(command).build();
        // SAFETY: the command refers to no memory, and the file is open as long as the ring.
        unsafe { self.ring.borrow_mut().submission().push(&entry.user_data(tag.into())) }
            .expect("the ring has an entry for each tag");
        self.waker.borrow().wake_by_ref();
    }

    /// Commits the results, and starts the requests that have arrived.
    fn turn(
        self: &Rc<Self>,
        cx: &mut Context<'_>,
        ready: &Watch<OwnedFd>,
        arrived: &mut Vec<(u16, i32)>,
    ) -> io::Result<()> {
        self.waker.borrow_mut().clone_from(cx.waker());
        while let Poll::Ready(readiness) = ready.poll_ready(cx) {
            readiness?.clear();
        }
        {
            let mut ring = self.ring.borrow_mut();
            if !ring.submission().is_empty()
                && let Err(error) = ring.submit()
                && !matches!(error.kind(), ErrorKind::Interrupted | ErrorKind::WouldBlock | ErrorKind::OutOfMemory)
            {
                return Err(error);
            }
            if !ring.submission().is_empty() {
                cx.waker().wake_by_ref();
            }
            arrived.extend(ring.completion().map(|entry| (entry.user_data() as u16, entry.result())));
        }
        for (tag, result) in arrived.drain(..) {
            if result < 0 {
                return Err(failed("fetch a ublk request")(io::Error::from_raw_os_error(-result)));
            }
            self.begin(tag)?;
        }
        Ok(())
    }

    fn begin(self: &Rc<Self>, tag: u16) -> io::Result<()> {
        let request = self.requests.get(tag);
        let offset = request.sector.wrapping_mul(SECTOR_SIZE);
        let len = u64::from(request.sector_count) * SECTOR_SIZE;
        let fua = request.op_and_flags & FLAG_FUA != 0;
        let (op, transferred) = match request.op_and_flags as u8 {
            OP_READ => (BlockOp::Read { offset, len: len as u32 }, len),
            OP_WRITE => {
                let mut data = BufMut::recycled(len as usize);
                self.file.read_exact_at(&mut data, data_offset(tag)).map_err(failed("copy from a ublk request"))?;
                (BlockOp::Write { offset, data: data.freeze(), fua }, len)
            }
            OP_FLUSH => (BlockOp::Flush, 0),
            OP_DISCARD => (BlockOp::Discard { offset, len }, 0),
            OP_WRITE_ZEROES => (BlockOp::WriteZeroes { offset, len, fua }, 0),
            _ => {
                self.push(COMMIT_AND_FETCH_REQ, tag, -libc::EOPNOTSUPP);
                return Ok(());
            }
        };
        let queue = Rc::clone(self);
        let done = move |result: BlockResult| {
            let code =
                queue.copy_read_data(tag, result).map_or_else(|error| queue.errno(&error), |()| transferred as i32);
            queue.push(COMMIT_AND_FETCH_REQ, tag, code);
        };
        self.device.submit(op, Box::new(done));
        Ok(())
    }

    fn copy_read_data(&self, tag: u16, result: BlockResult) -> Result<(), BlockError> {
        let BlockReply::Data(pieces) = result? else { return Ok(()) };
        let mut offset = data_offset(tag);
        for piece in pieces {
            let copied = self.file.write_all_at(&piece, offset);
            copied.map_err(|error| BlockError::Other(format!("copy to a ublk request: {error}")))?;
            offset += piece.len() as u64;
        }
        Ok(())
    }

    /// Logs a failure, and returns its negative error number.
    fn errno(&self, error: &BlockError) -> i32 {
        let count = self.failures.get().saturating_add(1);
        self.failures.set(count);
        if count <= FAILURES_LOGGED_MAX {
            let more = if count == FAILURES_LOGGED_MAX { "; further failures are not logged" } else { "" };
            tracing::warn!("a request failed: {error}{more}");
        }
        if *error == BlockError::NoSpace { -libc::ENOSPC } else { -libc::EIO }
    }
}
