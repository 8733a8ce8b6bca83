//! The two directions of a TCP socket after its TLS handshake. They share the connection state, on one thread.

use rustls::Connection;
use std::cell::RefCell;
use std::io::{self, IoSlice, Read, Write};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

/// Largest record, with its header (RFC 8446, section 5.2).
pub(super) const RECORD_MAX: usize = 5 + (16 << 10) + 256;
/// Bytes that are encrypted for one send, or received for one round of decryption. They stay in the CPU's cache.
const BATCH_MAX: usize = 256 << 10;

thread_local! {
    /// All links of a thread receive their ciphertext here, one after the other.
    static RECEIVED: RefCell<Vec<u8>> = RefCell::new(vec![0; BATCH_MAX]);
}

/// The receiving direction.
pub struct TlsRead {
    socket: OwnedReadHalf,
    connection: Rc<RefCell<Connection>>,
    /// Ciphertext for which the last caller had no room.
    unread: Vec<u8>,
}

/// The sending direction.
pub struct TlsWrite {
    pub socket: OwnedWriteHalf,
    connection: Rc<RefCell<Connection>>,
}

pub(super) fn split(mut connection: Connection, read: OwnedReadHalf, write: OwnedWriteHalf) -> (TlsRead, TlsWrite) {
    connection.set_buffer_limit(Some(BATCH_MAX));
    let connection = Rc::new(RefCell::new(connection));
    let read = TlsRead { socket: read, connection: Rc::clone(&connection), unread: Vec::new() };
    (read, TlsWrite { socket: write, connection })
}

/// Decrypts `input` until `output` is full, and returns the rest.
fn decrypt<'a>(connection: &mut Connection, mut input: &'a [u8], output: &mut ReadBuf<'_>) -> io::Result<&'a [u8]> {
    while output.remaining() > 0 {
        match connection.reader().read(output.initialize_unfilled()) {
            Ok(0) => return Err(io::Error::other("the peer ended the TLS session")),
            Ok(count) => output.advance(count),
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
            Err(_) if input.is_empty() => break,
            Err(_) => {
                connection.read_tls(&mut input)?;
                connection.process_new_packets().map_err(io::Error::other)?;
            }
        }
    }
    Ok(input)
}

impl TlsRead {
    /// As [`AsyncRead::poll_read`]. It is pending only when nothing that has arrived can be decrypted.
    pub fn poll_read(&mut self, cx: &mut Context<'_>, output: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let (connection, room) = (&mut *self.connection.borrow_mut(), output.remaining());
        let used = self.unread.len() - decrypt(connection, &self.unread, output)?.len();
        self.unread.drain(..used);
        RECEIVED.with_borrow_mut(|scratch| {
            while output.remaining() == room {
                let mut received = ReadBuf::new(&mut scratch[..BATCH_MAX.min(room + RECORD_MAX)]);
                ready!(Pin::new(&mut self.socket).poll_read(cx, &mut received))?;
                if received.filled().is_empty() {
                    break;
                }
                self.unread.extend_from_slice(decrypt(connection, received.filled(), output)?);
            }
            Poll::Ready(Ok(()))
        })
    }
}

struct Nonblocking<'a>(&'a OwnedWriteHalf);

impl Write for Nonblocking<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.try_write_vectored(slices)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl TlsWrite {
    /// Sends what was encrypted before, then encrypts a batch of `slices`. [`TlsWrite::try_flush`] sends the last one.
    pub fn try_write_vectored(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.try_flush()?;
        self.connection.borrow_mut().writer().write_vectored(slices)
    }

    /// Sends all that is encrypted, or fails with [`io::ErrorKind::WouldBlock`].
    pub fn try_flush(&self) -> io::Result<()> {
        let mut connection = self.connection.borrow_mut();
        while connection.wants_write() {
            if connection.write_tls(&mut Nonblocking(&self.socket))? == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
        }
        Ok(())
    }
}
