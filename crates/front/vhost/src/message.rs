//! Messages on the control socket ("Message Specification" in QEMU's `docs/interop/vhost-user.rst`).
//!
//! The `vhost` crate reads them with blocking calls, which the client's thread cannot afford.

use crate::error::{Error, Result, require};
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};
use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsRawFd, FromRawFd, RawFd};
use tokio::io::Interest;
use tokio::net::UnixStream;

const HEADER_SIZE: usize = 12;
const BODY_SIZE_MAX: usize = 4096;
/// `SCM_MAX_FD` of Linux. With room for all, no descriptor is received without getting an owner.
const FILES_MAX: usize = 253;
const VERSION_MASK: u32 = 3;
const VERSION: u32 = 1;
const FLAG_REPLY: u32 = 4;
const FLAG_NEED_REPLY: u32 = 8;

/// A request of the front end. Numbers are in the byte order of the host.
pub(crate) struct Message {
    pub request: u32,
    pub needs_reply: bool,
    pub body: Vec<u8>,
    pub files: Vec<File>,
}

impl Message {
    /// The next message, or none when the front end has disconnected. It is not safe to cancel.
    pub async fn receive(stream: &UnixStream) -> Result<Option<Self>> {
        let mut header = [0; HEADER_SIZE];
        let mut files = Vec::new();
        if !fill(stream, &mut header, &mut files).await? {
            return Ok(None);
        }
        let [request, flags, size] = std::array::from_fn(|index| u32::from_ne_bytes(header.as_chunks().0[index]));
        require(flags & VERSION_MASK == VERSION, "the peer does not speak version 1 of vhost-user")?;
        require(size as usize <= BODY_SIZE_MAX, "a message is too long")?;
        let mut body = vec![0; size as usize];
        require(fill(stream, &mut body, &mut files).await?, "a message is truncated")?;
        Ok(Some(Self { request, needs_reply: flags & FLAG_NEED_REPLY != 0, body, files }))
    }

    fn field<const N: usize>(&self, offset: usize) -> Result<[u8; N]> {
        let bytes = self.body.get(offset..).and_then(<[u8]>::first_chunk);
        bytes.copied().ok_or(Error::Protocol("a message is too short"))
    }

    pub fn u16(&self, offset: usize) -> Result<u16> {
        self.field(offset).map(u16::from_ne_bytes)
    }

    pub fn u32(&self, offset: usize) -> Result<u32> {
        self.field(offset).map(u32::from_ne_bytes)
    }

    pub fn u64(&self, offset: usize) -> Result<u64> {
        self.field(offset).map(u64::from_ne_bytes)
    }

    /// Takes the first of the descriptors that are left.
    pub fn file(&mut self) -> Result<File> {
        require(!self.files.is_empty(), "a message lacks its file descriptor")?;
        Ok(self.files.remove(0))
    }
}

/// The body of a reply, and its descriptor.
pub(crate) struct Reply(pub Vec<u8>, pub Option<File>);

impl Reply {
    pub fn number(value: u64) -> Self {
        Self(value.to_ne_bytes().to_vec(), None)
    }

    pub async fn send(self, stream: &UnixStream, request: u32) -> Result<()> {
        let bytes = [header(request, FLAG_REPLY, self.0.len() as u32), self.0].concat();
        let descriptors: Vec<RawFd> = self.1.iter().map(AsRawFd::as_raw_fd).collect();
        let mut sent = 0;
        while sent < bytes.len() {
            let rights = [ControlMessage::ScmRights(&descriptors)];
            let control = &rights[..usize::from(sent == 0 && !descriptors.is_empty())];
            let rest = [IoSlice::new(&bytes[sent..])];
            let send = || Ok(sendmsg::<()>(stream.as_raw_fd(), &rest, control, MsgFlags::MSG_NOSIGNAL, None)?);
            sent += stream.async_io(Interest::WRITABLE, send).await?;
        }
        Ok(())
    }
}

pub(crate) fn header(request: u32, flags: u32, size: u32) -> Vec<u8> {
    [request, VERSION | flags, size].map(u32::to_ne_bytes).concat()
}

/// Fills `bytes`. Returns false if the stream ends first.
async fn fill(stream: &UnixStream, bytes: &mut [u8], files: &mut Vec<File>) -> Result<bool> {
    let mut filled = 0;
    while filled < bytes.len() {
        match stream.async_io(Interest::READABLE, || receive_some(stream, &mut bytes[filled..], files)).await? {
            0 => return Ok(false),
            count => filled += count,
        }
        require(files.len() <= FILES_MAX, "a message has too many file descriptors")?;
    }
    Ok(true)
}

#[expect(unsafe_code, reason = "descriptors arrive as numbers")]
fn receive_some(stream: &UnixStream, bytes: &mut [u8], files: &mut Vec<File>) -> io::Result<usize> {
    let mut control = nix::cmsg_space!([RawFd; FILES_MAX]);
    let mut parts = [IoSliceMut::new(bytes)];
    let received = recvmsg::<()>(stream.as_raw_fd(), &mut parts, Some(&mut control), MsgFlags::MSG_CMSG_CLOEXEC)?;
    for message in received.cmsgs()? {
        if let ControlMessageOwned::ScmRights(descriptors) = message {
            // SAFETY: the kernel has just installed these descriptors, and nothing else owns them.
            files.extend(descriptors.into_iter().map(|descriptor| unsafe { File::from_raw_fd(descriptor) }));
        }
    }
    Ok(received.bytes)
}
