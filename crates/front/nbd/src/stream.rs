//! A connected socket of either kind.
//!
//! The kernel signals free space in a Unix socket whenever the peer has read something. A socket is therefore watched
//! for free space only while it is full: otherwise every reply would wake this thread once more.

use crate::notice::Origin;
use cairn_env_real::event_loop::Watch;
use socket2::{Socket, TcpKeepalive};
use std::cell::RefCell;
use std::io::{self, ErrorKind, IoSlice, IoSliceMut, Read};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::net::{TcpStream, UnixStream};

/// A client that vanished without a word is noticed after about two minutes: one of idleness, then six probes.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_PROBES: u32 = 6;
/// With the default of 208 KiB, a reply of 1 MiB takes five or more wake-ups on each side of a Unix socket.
const SEND_BUFFER_SIZE: usize = 1 << 20;

pub(crate) struct Stream {
    origin: Origin,
    readable: Watch<Socket>,
    /// A second descriptor of the socket, because epoll takes each only once.
    duplicate: Rc<Socket>,
    writable: RefCell<Option<Watch<Rc<Socket>>>>,
}

impl Stream {
    /// A TCP connection set up for requests and replies: nothing waits for company, the dead are noticed.
    pub(crate) fn tcp(stream: TcpStream) -> io::Result<Self> {
        let socket = Socket::from(stream.into_std()?);
        socket.set_tcp_nodelay(true)?;
        let keepalive = TcpKeepalive::new()
            .with_time(KEEPALIVE_IDLE)
            .with_interval(KEEPALIVE_INTERVAL)
            .with_retries(KEEPALIVE_PROBES);
        socket.set_tcp_keepalive(&keepalive)?;
        Self::of_tcp(socket)
    }

    fn of_tcp(socket: Socket) -> io::Result<Self> {
        let peer = socket.peer_addr().ok().and_then(|peer| peer.as_socket());
        Self::new(socket, peer.map(|peer| Origin::Address(peer.ip().to_canonical())))
    }

    pub(crate) fn unix(stream: UnixStream) -> io::Result<Self> {
        // The peer's id is zero if this PID namespace does not show it.
        let pid = stream.peer_cred().ok().and_then(|peer| u32::try_from(peer.pid()?).ok()).filter(|pid| *pid > 0);
        let socket = Socket::from(stream.into_std()?);
        socket.set_send_buffer_size(SEND_BUFFER_SIZE)?;
        Self::new(socket, pid.map(Origin::Process))
    }

    /// Takes over a socket that another server has set up.
    pub(crate) fn adopt(socket: OwnedFd) -> io::Result<Self> {
        let socket = Socket::from(socket);
        if socket.local_addr()?.is_unix() {
            Self::unix(UnixStream::from_std(socket.into())?)
        } else {
            Self::of_tcp(socket)
        }
    }

    fn new(socket: Socket, origin: Option<Origin>) -> io::Result<Self> {
        Ok(Self {
            origin: origin.unwrap_or(Origin::Unknown),
            duplicate: Rc::new(socket.try_clone()?),
            readable: Watch::readable(socket)?,
            writable: RefCell::new(None),
        })
    }

    fn socket(&self) -> &Socket {
        self.readable.get_ref()
    }

    pub(crate) fn origin(&self) -> Origin {
        self.origin
    }

    pub(crate) fn duplicate(&self) -> io::Result<OwnedFd> {
        self.socket().try_clone().map(OwnedFd::from)
    }

    /// Ends the connection for the peer, even while something still holds this end of it.
    pub(crate) fn shut_down(&self) {
        let _ = self.socket().shutdown(Shutdown::Both); // An error says that the peer was faster.
    }

    pub(crate) fn poll_read_ready(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.readable.poll_ready(cx).map_ok(drop)
    }

    pub(crate) fn poll_write_ready(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut writable = self.writable.borrow_mut();
        let watched = match &mut *writable {
            Some(watched) => watched,
            none => none.insert(Watch::writable(Rc::clone(&self.duplicate))?),
        };
        let result = ready!(watched.poll_ready(cx)).map(drop);
        *writable = None;
        Poll::Ready(result)
    }

    pub(crate) fn try_read(&self, bufs: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
        let space = bufs.iter().map(|buf| buf.len()).sum::<usize>();
        let mut short = None;
        let result = self.readable.try_io(|mut socket| match socket.read_vectored(bufs)? {
            // The socket is empty now. `WouldBlock` tells the watch so, which saves the call that would find out.
            count if (1..space).contains(&count) => {
                short = Some(count);
                Err(ErrorKind::WouldBlock.into())
            }
            count => Ok(count),
        });
        short.map_or(result, Ok)
    }

    /// After a success, a task that waits in [`Self::poll_write_ready`] is no longer woken.
    pub(crate) fn try_write(&self, bufs: &[IoSlice<'_>]) -> io::Result<usize> {
        let count = self.socket().send_vectored(bufs)?;
        self.writable.take();
        Ok(count)
    }
}

/// `std::io` over a socket that says `WouldBlock`; what rustls wants to be driven with.
impl io::Read for &Stream {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        self.try_read(&mut [IoSliceMut::new(buf)])
    }
}

impl io::Write for &Stream {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        self.try_write(&[IoSlice::new(buf)])
    }

    fn write_vectored(&mut self, bufs: &[IoSlice<'_>]) -> io::Result<usize> {
        self.try_write(bufs)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
