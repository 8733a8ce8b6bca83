//! The two directions of a TCP socket. Unlike tokio's they belong to no runtime, so a link can change its thread.
//!
//! The runtime that reads watches the socket for bytes. A socket is watched for room only while it is full.

use crate::{socket, sys};
use std::io::{self, IoSlice, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::unix::AsyncFd;
use tokio::io::{Interest, ReadBuf};

pub struct TcpRead {
    stream: Arc<TcpStream>,
    /// With the runtime that has read first since [`TcpRead::leave_runtime`].
    watch: Option<AsyncFd<Arc<TcpStream>>>,
}

/// The sending direction. It is shut down with the last of its clones.
#[derive(Clone)]
pub struct TcpWrite(Arc<Sending>);

struct Sending(Arc<TcpStream>);

impl Drop for Sending {
    fn drop(&mut self) {
        // It fails only if the connection has ended already.
        let _ = self.0.shutdown(Shutdown::Write);
    }
}

/// Takes `stream` from its runtime and gives both directions.
pub fn split(stream: tokio::net::TcpStream) -> io::Result<(TcpRead, TcpWrite)> {
    let stream = Arc::new(stream.into_std()?);
    Ok((TcpRead { stream: Arc::clone(&stream), watch: None }, TcpWrite(Arc::new(Sending(stream)))))
}

impl TcpRead {
    pub fn poll_read(&mut self, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let watch = match &mut self.watch {
            Some(watch) => watch,
            none => none.insert(sys::watch_tcp(Arc::clone(&self.stream), Interest::READABLE)?),
        };
        socket::poll_watched(watch, &*self.stream, cx, buffer)
    }

    /// Lets another runtime read next. That one finds what has arrived meanwhile.
    pub fn leave_runtime(&mut self) {
        self.watch = None;
    }
}

impl TcpWrite {
    /// Sends what the socket takes at once.
    pub fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        self.stream().write(bytes)
    }

    /// The same for several slices.
    pub fn try_write_vectored(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.stream().write_vectored(slices)
    }

    /// Waits until the socket takes something again.
    pub async fn writable(&self) -> io::Result<()> {
        // A runtime takes each descriptor once, and it may watch this one for bytes.
        sys::watch_tcp(Arc::new(self.stream().try_clone()?), Interest::WRITABLE)?.writable().await.map(drop)
    }

    /// How far the kernel has come, in both directions.
    pub fn transfer(&self) -> Option<cairn_wire::flow::Transfer> {
        sys::tcp_transfer(std::os::fd::AsFd::as_fd(self.stream()))
    }

    /// Says that nothing more will be sent.
    pub fn shutdown(&self) -> io::Result<()> {
        self.stream().shutdown(Shutdown::Write)
    }

    fn stream(&self) -> &TcpStream {
        &self.0.0
    }
}
