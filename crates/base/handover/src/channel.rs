//! Frames and descriptors on a blocking Unix socket.

use crate::message::Message;
use crate::{Descriptors, Error, Result};
use cairn_env_real::shared_memory::passing;
use std::io::{self, IoSlice, Read, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

const MESSAGE_SIZE_MAX: u32 = 64 << 10;
pub(crate) const STATE_SIZE_MAX: u32 = 256 << 20;

pub(crate) struct Channel(pub UnixStream);

impl Channel {
    /// Limits each later read and write.
    pub fn set_timeout(&self, timeout: Duration) -> Result<()> {
        self.0.set_read_timeout(Some(timeout))?;
        Ok(self.0.set_write_timeout(Some(timeout))?)
    }

    pub fn send(&self, message: &Message) -> Result<()> {
        self.send_frame(&serde_json::to_vec(message).map_err(Error::Invalid)?)
    }

    /// Returns a refusal as an error.
    pub fn receive(&self) -> Result<Message> {
        match serde_json::from_slice(&self.receive_frame(MESSAGE_SIZE_MAX)?).map_err(Error::Invalid)? {
            Message::Refused { reason } => Err(Error::Refused(reason)),
            message => Ok(message),
        }
    }

    pub fn expect(&self, expected: &Message) -> Result<()> {
        if self.receive()? == *expected { Ok(()) } else { Err(Error::Unexpected) }
    }

    pub fn send_frame(&self, body: &[u8]) -> Result<()> {
        let size = u32::try_from(body.len()).map_err(io::Error::other)?;
        (&self.0).write_all(&size.to_le_bytes())?;
        Ok((&self.0).write_all(body)?)
    }

    pub fn receive_frame(&self, size_max: u32) -> Result<Vec<u8>> {
        let mut size = [0; 4];
        (&self.0).read_exact(&mut size)?;
        let size = u32::from_le_bytes(size);
        if size > size_max {
            return Err(Error::Refused(format!("a message has {size} bytes, and the limit is {size_max}")));
        }
        let mut body = vec![0; size as usize];
        (&self.0).read_exact(&mut body)?;
        Ok(body)
    }

    pub fn send_descriptors(&self, descriptors: &Descriptors) -> Result<()> {
        for descriptor in &descriptors.0 {
            passing::send(&self.0, &[IoSlice::new(&[0])], Some(descriptor.as_fd()))?;
        }
        Ok(())
    }

    pub fn receive_descriptors(&self, count: usize) -> Result<Descriptors> {
        let mut descriptors = Descriptors::default();
        for _ in 0..count {
            let received = passing::receive(&self.0, &mut [0])?;
            if received.count == 0 {
                return Err(Error::Ended);
            }
            let lost = || io::Error::other("a descriptor did not arrive; raise the limit of open files");
            descriptors.push(received.fd.ok_or_else(lost)?);
        }
        Ok(descriptors)
    }

    /// The process at the other end, as the kernel knows it.
    #[expect(unsafe_code, reason = "the standard library has no stable interface for SO_PEERCRED")]
    pub fn peer(&self) -> Result<libc::ucred> {
        let mut peer = libc::ucred { pid: 0, uid: u32::MAX, gid: u32::MAX };
        let mut size = size_of::<libc::ucred>() as libc::socklen_t;
        let socket = self.0.as_raw_fd();
        // SAFETY: the kernel writes at most `size` bytes to `peer`.
        let result = unsafe {
            libc::getsockopt(socket, libc::SOL_SOCKET, libc::SO_PEERCRED, (&raw mut peer).cast(), &raw mut size)
        };
        if result == 0 { Ok(peer) } else { Err(io::Error::last_os_error().into()) }
    }
}
