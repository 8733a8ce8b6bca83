//! The two directions of a TCP stream. Unlike tokio's they belong to no runtime, so a link can change its thread.
//!
//! The runtime that reads watches the socket for bytes. A socket is watched for room only while it is full.

mod stream;

pub(crate) use stream::{Stream, is_path_failure};

use crate::event_loop::Watch;
use std::io::{self, IoSlice};
use std::net::TcpStream;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::ReadBuf;

pub struct TcpRead {
    stream: Arc<Stream>,
    /// With the runtime that has read first since [`TcpRead::leave_runtime`].
    watch: Option<Watch<Arc<TcpStream>>>,
}

/// The sending direction. It is shut down with the last of its clones.
#[derive(Clone)]
pub struct TcpWrite(Arc<Sending>);

struct Sending(Arc<Stream>);

impl Drop for Sending {
    fn drop(&mut self) {
        // It fails only if the connection has ended already.
        let _ = self.0.shutdown();
    }
}

/// Takes `socket` from its runtime and gives both directions.
pub fn split(socket: tokio::net::TcpStream) -> io::Result<(TcpRead, TcpWrite)> {
    let stream = Arc::new(Stream::new(socket.into_std()?));
    Ok((TcpRead { stream: Arc::clone(&stream), watch: None }, TcpWrite(Arc::new(Sending(stream)))))
}

impl TcpRead {
    pub fn poll_read(&mut self, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.stream.poll_read(&mut self.watch, cx, buffer)
    }

    /// Lets another runtime read next. That one finds what has arrived meanwhile.
    pub fn leave_runtime(&mut self) {
        self.watch = None;
    }
}

impl TcpWrite {
    /// Sends what the socket takes at once.
    pub fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        self.stream().try_write(&[IoSlice::new(bytes)])
    }

    /// The same for several slices.
    pub fn try_write_vectored(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.stream().try_write(slices)
    }

    /// Waits until the socket takes something again.
    pub async fn writable(&self) -> io::Result<()> {
        writable(self.stream()).await
    }

    /// How far the kernel has come, in both directions.
    pub fn transfer(&self) -> Option<cairn_wire::flow::Transfer> {
        Some(self.stream().transfer())
    }

    /// Says that nothing more will be sent.
    pub fn shutdown(&self) -> io::Result<()> {
        self.stream().shutdown()
    }

    pub(crate) fn stream(&self) -> &Arc<Stream> {
        &self.0.0
    }
}

/// Waits until the socket of a stream has room, or is replaced.
pub(crate) async fn writable(stream: &Stream) -> io::Result<()> {
    let resumed = stream.resumed.notified();
    if stream.paused_for().is_some() {
        resumed.await;
        return Ok(());
    }
    // A runtime takes each descriptor once, and it may watch this one for bytes.
    let watch = Watch::writable(stream.socket().try_clone()?)?;
    tokio::select! {
        ready = watch.ready() => ready.map(drop),
        () = resumed => Ok(()),
    }
}
