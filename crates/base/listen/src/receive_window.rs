//! Keeps the kernel from buffering an upload that a bandwidth limit has made slow.
//!
//! A client starts to wait for the response once its socket has taken the last byte. Linux grows a receive buffer to
//! many megabytes, which a slow upload does not drain before the client gives up.

use socket2::SockRef;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::tcp::OwnedReadHalf;

/// Bytes per second. The small buffer still carries about this much over a round trip of 100 ms.
const SLOW_RATE: f64 = (2 << 20) as f64;
const SMALL_BUFFER_SIZE: usize = 128 << 10;
const JUDGED_AFTER: Duration = Duration::from_millis(250);

/// Lets the requests of a connection shrink its receive buffer, which then stays small.
#[derive(Clone, Default)]
pub struct ReceiveWindow {
    is_slow: Arc<AtomicBool>,
}

impl ReceiveWindow {
    /// Takes the bytes of an upload so far, and how long its limit has held them up.
    pub fn note_progress(&self, received: u64, paused: Duration) {
        if paused >= JUDGED_AFTER && (received as f64) < SLOW_RATE * paused.as_secs_f64() {
            self.is_slow.store(true, Relaxed);
        }
    }

    pub(crate) fn reader(&self, socket: OwnedReadHalf) -> WindowedReader {
        WindowedReader { socket, window: Some(self.clone()) }
    }
}

pub struct WindowedReader {
    pub(crate) socket: OwnedReadHalf,
    /// None once the buffer is small.
    window: Option<ReceiveWindow>,
}

impl AsyncRead for WindowedReader {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.window.take_if(|window| window.is_slow.load(Relaxed)).is_some() {
            SockRef::from(self.socket.as_ref()).set_recv_buffer_size(SMALL_BUFFER_SIZE)?;
        }
        Pin::new(&mut self.socket).poll_read(cx, buf)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    #[tokio::test]
    async fn only_an_upload_that_its_limit_makes_slow_gets_the_small_buffer() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (server, _) = listener.accept().await.unwrap();
        SockRef::from(&server).set_recv_buffer_size(SMALL_BUFFER_SIZE * 3 / 2).unwrap();
        let window = ReceiveWindow::default();
        let (reader, writer) = server.into_split();
        let mut reader = window.reader(reader);
        for (received, paused_ms, is_small) in [(1000, 10, false), (50 << 20, 1000, false), (100 << 10, 1000, true)] {
            window.note_progress(received, Duration::from_millis(paused_ms));
            client.write_u8(7).await.unwrap();
            assert_eq!(reader.read_u8().await.unwrap(), 7);
            // Linux doubles the size that it is given.
            assert_eq!(SockRef::from(writer.as_ref()).recv_buffer_size().unwrap() == 2 * SMALL_BUFFER_SIZE, is_small);
        }
    }
}
