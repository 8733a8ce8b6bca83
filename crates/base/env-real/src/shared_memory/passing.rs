//! Sending and receiving on a Unix socket, with one descriptor beside the bytes (`SCM_RIGHTS`, unix(7)).
#![allow(unsafe_code, reason = "the standard library has no stable interface for ancillary data")]

use std::io::{self, IoSlice};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;

/// A control message with room for one descriptor.
#[repr(C)]
struct Control {
    header: libc::cmsghdr,
    fd: RawFd,
}

/// Without the padding of [`Control`], in which the kernel would put a second descriptor.
// SAFETY: the macro only computes.
const CONTROL_LEN: usize = unsafe { libc::CMSG_LEN(size_of::<RawFd>() as u32) } as usize;
const _: () = assert!(CONTROL_LEN == std::mem::offset_of!(Control, fd) + size_of::<RawFd>());

/// What one call has received.
pub struct Received {
    /// Zero at the end of the stream.
    pub count: usize,
    /// It came with these bytes.
    pub fd: Option<OwnedFd>,
    /// The call ended at a descriptor, even if that could not be taken. More bytes may wait behind it.
    pub was_cut_short: bool,
}

fn blank() -> (libc::msghdr, Control) {
    // SAFETY: zeros are valid values of these plain structures.
    unsafe { std::mem::zeroed() }
}

/// Sends what the socket takes of `slices`, and `fd` with the first byte.
///
/// # Errors
/// Those of sendmsg(2).
pub fn send(socket: &UnixStream, slices: &[IoSlice<'_>], fd: Option<BorrowedFd<'_>>) -> io::Result<usize> {
    let (mut message, mut control) = blank();
    message.msg_iov = slices.as_ptr().cast_mut().cast();
    message.msg_iovlen = slices.len() as _;
    if let Some(fd) = fd {
        control.header.cmsg_len = CONTROL_LEN as _;
        control.header.cmsg_level = libc::SOL_SOCKET;
        control.header.cmsg_type = libc::SCM_RIGHTS;
        control.fd = fd.as_raw_fd();
        message.msg_control = (&raw mut control).cast();
        message.msg_controllen = CONTROL_LEN as _;
    }
    // SAFETY: an `IoSlice` has the layout of an iovec. The kernel only reads the slices and `control`.
    let sent = unsafe { libc::sendmsg(socket.as_raw_fd(), &raw const message, libc::MSG_NOSIGNAL) };
    usize::try_from(sent).map_err(|_| io::Error::last_os_error())
}

/// Receives into `out`. The kernel closes all descriptors but the first.
///
/// # Errors
/// Those of recvmsg(2).
pub fn receive(socket: &UnixStream, out: &mut [u8]) -> io::Result<Received> {
    let (mut message, mut control) = blank();
    let mut part = libc::iovec { iov_base: out.as_mut_ptr().cast(), iov_len: out.len() };
    message.msg_iov = &raw mut part;
    message.msg_iovlen = 1;
    message.msg_control = (&raw mut control).cast();
    message.msg_controllen = CONTROL_LEN as _;
    // SAFETY: the message describes `out` and `control`, which live through the call.
    let count = unsafe { libc::recvmsg(socket.as_raw_fd(), &raw mut message, libc::MSG_CMSG_CLOEXEC) };
    let count = usize::try_from(count).map_err(|_| io::Error::last_os_error())?;
    let header = &control.header;
    let has_fd = (header.cmsg_len, header.cmsg_level, header.cmsg_type)
        == (CONTROL_LEN as _, libc::SOL_SOCKET, libc::SCM_RIGHTS);
    // SAFETY: the kernel has just opened this descriptor for the caller.
    let fd = has_fd.then(|| unsafe { OwnedFd::from_raw_fd(control.fd) });
    Ok(Received { count, fd, was_cut_short: has_fd || message.msg_flags & libc::MSG_CTRUNC != 0 })
}
