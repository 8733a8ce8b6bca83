//! The byte stream under a link: TCP, or a Unix socket when both processes run on one host.
//!
//! A process that listens on an address listens on a Unix socket in the abstract namespace too, named after that
//! address; who connects tries that name first. Moving a megabyte through a Unix socket takes less than half of the CPU
//! it takes through the loopback (`docs/performance.md`). The name exists only on the host (strictly: in the network
//! namespace) where the address is listened on, so the attempt fails at once everywhere else. The handshake is the
//! same: a name proves nothing. A stranger who took the name could only keep us waiting, so the peer must run as the
//! same user or as root; otherwise TCP is used.
//!
//! The kernel tells a Unix socket's sender whenever the peer has read something. So such a socket is watched for room
//! only while it is full: otherwise each message would wake its sender for nothing.

use crate::event_loop::Watch;
use crate::shared_memory::stream::LocalStream;
use crate::sys;
use crate::tcp::{self, TcpRead, TcpWrite};
use crate::tls::{TlsRead, TlsWrite};
use std::ffi::OsString;
use std::io::{self, IoSlice, Read, Write};
use std::net::{Shutdown, SocketAddr};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::net as std_unix;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::LazyLock;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};

/// Room for the largest request: with the 200 KiB that are usual a megabyte takes five or more rounds of waking.
const UNIX_SEND_BUFFER: usize = 1 << 20;

/// `CAIRN_LINKS=tcp` makes a process connect as if its peers were on other hosts, for benchmarks and tests.
static ONLY_TCP: LazyLock<bool> = LazyLock::new(|| std::env::var_os("CAIRN_LINKS").is_some_and(|it| it == "tcp"));

/// False with `CAIRN_LINKS=unix`, which keeps the links within a host on their sockets.
pub fn allows_rings() -> bool {
    std::env::var_os("CAIRN_LINKS").is_none_or(|it| it != "unix")
}

pub enum Socket {
    Tcp(TcpStream),
    Unix(UnixStream),
}

pub enum ReadHalf {
    Tcp(TcpRead),
    Tls(TlsRead),
    /// On this host; watched for bytes to read.
    Unix(Rc<Watch<std_unix::UnixStream>>),
    /// On this host, after the handshake with a peer that knows rings.
    Local(Rc<LocalStream>),
}

pub enum WriteHalf {
    Tcp(TcpWrite),
    Tls(TlsWrite),
    /// On this host; watched for bytes to read.
    Unix(Rc<Watch<std_unix::UnixStream>>),
    /// On this host, after the handshake with a peer that knows rings.
    Local(Rc<LocalStream>),
}

/// Both halves of a TCP socket on their way to another thread.
pub enum TcpHalves {
    Plain(TcpRead, TcpWrite),
    Tls(TlsRead, TlsWrite),
}

/// Where links are accepted.
pub enum Listener {
    Tcp(TcpListener),
    Unix(UnixListener),
}

/// Name of the Unix socket beside the TCP address `addr`; the leading zero stands for the abstract namespace.
fn name_beside(addr: SocketAddr) -> OsString {
    OsString::from_vec(format!("\0cairn/{addr}").into_bytes())
}

/// Connects to a process that listens on `addr`.
pub async fn connect(addr: SocketAddr) -> io::Result<Socket> {
    if !*ONLY_TCP
        && let Ok(stream) = UnixStream::connect(name_beside(addr)).await
        && stream.peer_cred().is_ok_and(|peer| peer.uid() == 0 || peer.uid() == sys::user_id())
    {
        return Ok(Socket::Unix(stream));
    }
    crate::networks::connect(addr).await.map(Socket::Tcp)
}

/// Waits until a Unix socket takes something again.
pub async fn unix_writable(stream: &Watch<std_unix::UnixStream>) -> io::Result<()> {
    Watch::writable(stream.get_ref().try_clone()?)?.ready().await.map(drop)
}

impl Socket {
    /// Sets the options of a fresh connection and gives both directions, each on its own.
    pub fn prepare(self) -> io::Result<(ReadHalf, WriteHalf)> {
        match self {
            Self::Tcp(stream) => {
                stream.set_nodelay(true)?;
                sys::set_keepalive(stream.as_fd())?;
                let (read, write) = tcp::split(stream)?;
                Ok((ReadHalf::Tcp(read), WriteHalf::Tcp(write)))
            }
            Self::Unix(stream) => {
                // No keepalive: the kernel tells at once when the other process is gone.
                let stream = stream.into_std()?;
                sys::set_send_buffer(stream.as_fd(), UNIX_SEND_BUFFER)?;
                let stream = Rc::new(Watch::readable(stream)?);
                Ok((ReadHalf::Unix(Rc::clone(&stream)), WriteHalf::Unix(stream)))
            }
        }
    }
}

impl Listener {
    /// The Unix socket beside a listening TCP socket.
    ///
    /// # Errors
    /// When somebody has the name already; links then use TCP.
    pub fn beside(listener: &TcpListener) -> io::Result<Self> {
        UnixListener::bind(name_beside(listener.local_addr()?)).map(Self::Unix)
    }

    /// The next connection, and who it is from, in words.
    pub async fn accept(&self) -> io::Result<(Socket, String)> {
        match self {
            Self::Tcp(listener) => {
                let (stream, peer) = listener.accept().await?;
                Ok((Socket::Tcp(stream), peer.to_string()))
            }
            Self::Unix(listener) => {
                let (stream, _) = listener.accept().await?;
                let peer = stream.peer_cred().ok().and_then(|peer| peer.pid());
                let peer = peer.map_or("this host".to_owned(), |pid| format!("process {pid} of this host"));
                Ok((Socket::Unix(stream), peer))
            }
        }
    }
}

impl TcpHalves {
    /// Takes `read` from the runtime of this thread, and shares `write`. Gives `read` back unless it is TCP.
    pub fn leave_runtime(read: ReadHalf, write: &WriteHalf) -> Result<Self, ReadHalf> {
        match (read, write) {
            (ReadHalf::Tcp(mut read), WriteHalf::Tcp(write)) => {
                read.leave_runtime();
                Ok(Self::Plain(read, write.clone()))
            }
            (ReadHalf::Tls(mut read), WriteHalf::Tls(write)) => {
                read.socket.leave_runtime();
                Ok(Self::Tls(read, write.clone()))
            }
            (read, _) => Err(read),
        }
    }

    /// The halves for the thread at which they have arrived.
    pub fn into_halves(self) -> (ReadHalf, WriteHalf) {
        match self {
            Self::Plain(read, write) => (ReadHalf::Tcp(read), WriteHalf::Tcp(write)),
            Self::Tls(read, write) => (ReadHalf::Tls(read), WriteHalf::Tls(write)),
        }
    }
}

impl AsyncRead for ReadHalf {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(half) => half.poll_read(cx, buffer),
            Self::Tls(half) => half.poll_read(cx, buffer),
            Self::Local(stream) => stream.poll_read(cx, buffer),
            Self::Unix(stream) => poll_watched(stream, stream.get_ref(), cx, buffer),
        }
    }
}

/// Reads from `stream` when its `watch` says that there is something.
pub fn poll_watched(
    watch: &Watch<impl AsFd>,
    mut stream: impl Read,
    cx: &mut Context<'_>,
    buffer: &mut ReadBuf<'_>,
) -> Poll<io::Result<()>> {
    loop {
        let readiness = ready!(watch.poll_ready(cx))?;
        let room = buffer.initialize_unfilled();
        let size = room.len();
        match stream.read(room) {
            Ok(count) => {
                // Less than asked for: the socket is empty, which need not be asked again.
                if 0 < count && count < size {
                    readiness.clear();
                }
                buffer.advance(count);
                return Poll::Ready(Ok(()));
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => readiness.clear(),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Poll::Ready(Err(error)),
        }
    }
}

impl WriteHalf {
    /// Sends what the socket takes at once. With TLS, the end of it waits for [`WriteHalf::try_flush`].
    pub fn try_write_vectored(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match self {
            Self::Tcp(half) => half.try_write_vectored(slices),
            Self::Tls(half) => half.try_write_vectored(slices),
            Self::Unix(stream) => (&mut stream.get_ref()).write_vectored(slices),
            Self::Local(stream) => stream.try_write_vectored(slices),
        }
    }

    /// Notes the pieces of a payload that are about to be queued: TLS encrypts those in place that nobody shares.
    pub fn claim(&self, payload: &mut [cairn_env::Buf]) {
        if let Self::Tls(half) = self {
            payload.iter_mut().for_each(|piece| half.claim(piece));
        }
    }

    /// Sends all that was taken, or fails with [`io::ErrorKind::WouldBlock`].
    pub fn try_flush(&self) -> io::Result<()> {
        if let Self::Tls(half) = self { half.try_flush() } else { Ok(()) }
    }

    /// Waits until the socket takes something again.
    pub async fn writable(&self) -> io::Result<()> {
        match self {
            Self::Tcp(half) => half.writable().await,
            Self::Tls(half) => half.socket.writable().await,
            Self::Unix(stream) => unix_writable(stream).await,
            Self::Local(stream) => stream.writable().await,
        }
    }

    /// Sends all of `bytes`.
    pub async fn write_all(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        loop {
            let sent = match bytes {
                [] => self.try_flush().map(|()| None),
                _ => self.try_write_vectored(&[IoSlice::new(bytes)]).map(Some),
            };
            match sent {
                Ok(None) => return Ok(()),
                Ok(Some(count)) => bytes = &bytes[count..],
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.writable().await?,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Says that nothing more will be sent.
    pub async fn shutdown(&mut self) -> io::Result<()> {
        match self {
            Self::Tcp(half) => half.shutdown(),
            Self::Tls(half) => half.socket.shutdown(),
            Self::Unix(stream) => stream.get_ref().shutdown(Shutdown::Write),
            Self::Local(stream) => stream.shutdown(),
        }
    }
}
