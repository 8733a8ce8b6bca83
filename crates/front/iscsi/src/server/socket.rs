//! Non-blocking reads and writes between a socket and a session.

use super::access::Ends;
use cairn_iscsi_proto::Session;
use cairn_iscsi_proto::limits::HEADER_SIZE_MAX;
use cairn_listen::LocalUsers;
use futures::FutureExt;
use socket2::{SockRef, TcpKeepalive};
use std::io::{self, ErrorKind, IoSlice, IoSliceMut, Read};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::Interest;
use tokio::net::TcpStream;

/// An initiator that has vanished is noticed before it repeats its writes on another path.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(2);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
const SILENCE_MAX: Duration = Duration::from_secs(8);
/// Size of the receive buffer: one read takes in 32 writes of 4 KiB and more.
const INPUT_SIZE: usize = 160 << 10;
/// Bytes read beyond the current data segment while large ones arrive.
const BULK_READ_AHEAD: usize = 512;
const SLICES_MAX: usize = 64;

const _: () = assert!(INPUT_SIZE >= HEADER_SIZE_MAX, "the session must always be able to go on");

pub(super) fn prepare(stream: &TcpStream, local_users: LocalUsers) -> io::Result<Ends> {
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_IDLE).with_interval(KEEPALIVE_INTERVAL))?;
    socket.set_tcp_user_timeout(Some(SILENCE_MAX))?;
    let canonical = |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
    let is_stranger = local_users.check(stream).is_err();
    Ok(Ends { is_stranger, local: canonical(stream.local_addr()?), peer: canonical(stream.peer_addr()?) })
}

/// Sends until the output is empty. A full socket is the error `WouldBlock`.
pub(super) fn send(stream: &TcpStream, session: &mut Session) -> io::Result<()> {
    while !session.output().is_empty() {
        let mut slices = [IoSlice::new(&[]); SLICES_MAX];
        let count = session.output().slices(&mut slices);
        match stream.try_write_vectored(&slices[..count])? {
            0 => return Err(ErrorKind::WriteZero.into()),
            sent => session.sent(sent),
        }
    }
    Ok(())
}

/// Bytes that were received and that the session has not taken yet.
pub(super) struct Input {
    bytes: Vec<u8>,
    start: usize,
    end: usize,
}

impl Input {
    pub fn new() -> Self {
        Self { bytes: vec![0; INPUT_SIZE], start: 0, end: 0 }
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes[self.start..self.end]
    }

    pub fn take(&mut self, count: usize) {
        self.start += count;
    }

    pub fn is_full(&self) -> bool {
        self.end - self.start == INPUT_SIZE
    }

    /// Reads once: into the data segment that the session waits for, and beyond it into this buffer, which must not be
    /// full. The end of the stream is the error `UnexpectedEof`.
    pub fn read(&mut self, stream: &TcpStream, session: &mut Session) -> io::Result<()> {
        // What an initiator sent before it hung up is stale: it may have repeated those writes elsewhere and moved on.
        if matches!(stream.ready(Interest::READABLE).now_or_never(), Some(Ok(ready)) if ready.is_read_closed()) {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        self.bytes.copy_within(self.start..self.end, 0);
        self.end -= self.start;
        self.start = 0;
        let limit = if session.is_bulk() { INPUT_SIZE.min(self.end + BULK_READ_AHEAD) } else { INPUT_SIZE };
        let payload = if self.end == 0 { session.payload_mut() } else { &mut [] };
        let awaited = payload.len();
        let ahead = limit - self.end;
        let mut buffers = [IoSliceMut::new(payload), IoSliceMut::new(&mut self.bytes[self.end..limit])];
        let mut count = 0;
        let result = stream.try_io(Interest::READABLE, || {
            count = (&*SockRef::from(stream)).read_vectored(&mut buffers)?;
            // A short read has drained the socket. Telling the runtime so saves the call that would find it empty.
            match count {
                0 => Err(ErrorKind::UnexpectedEof.into()),
                _ if count < awaited + ahead => Err(ErrorKind::WouldBlock.into()),
                _ => Ok(()),
            }
        });
        if count == 0 {
            return result;
        }
        session.filled(count.min(awaited));
        self.end += count.saturating_sub(awaited);
        Ok(())
    }
}
