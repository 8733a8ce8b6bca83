//! One TCP connection: records in, replies out, and the calls in between running concurrently.

use crate::link::Peer;
use crate::procedures::IO_SIZE_MAX;
use crate::rpc::{self, LAST_FRAGMENT};
use crate::server::State;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

/// Calls of one connection whose replies have not been sent.
const CALLS_MAX: usize = 64;
/// The largest call without data to write.
pub(crate) const SMALL_RECORD_MAX: usize = 8192;
/// How long a client that no export admits may stay connected.
const STRANGER_TIME_MAX: Duration = Duration::from_secs(30);
const KEEPALIVE: Duration = Duration::from_secs(60);

pub(crate) async fn read_record(
    input: &mut (impl AsyncRead + Unpin),
    size_max: impl Fn() -> usize,
) -> io::Result<Vec<u8>> {
    let mut record = Vec::new();
    loop {
        let mark = input.read_u32().await?;
        let start = record.len();
        let size = (mark & !LAST_FRAGMENT) as usize;
        if start + size > SMALL_RECORD_MAX && start + size > size_max() {
            return Err(io::Error::new(io::ErrorKind::InvalidData, format!("a record of {} bytes", start + size)));
        }
        record.resize(start + size, 0);
        input.read_exact(&mut record[start..]).await?;
        if mark & LAST_FRAGMENT != 0 {
            return Ok(record);
        }
    }
}

/// Serves a client until it disconnects. Calls that have begun run to their end.
pub(crate) async fn serve(state: Rc<State>, mut stream: TcpStream, client: SocketAddr) -> io::Result<()> {
    stream.set_nodelay(true)?;
    socket2::SockRef::from(&stream).set_tcp_keepalive(&socket2::TcpKeepalive::new().with_time(KEEPALIVE))?;
    let (input, mut output) = stream.split();
    let (replies, mut ready) = mpsc::unbounded_channel::<(Vec<u8>, OwnedSemaphorePermit)>();
    let mut input = BufReader::new(input);
    let permits = Arc::new(Semaphore::new(CALLS_MAX));
    let (peer, mut callbacks) = Peer::new(client);
    // Once admitted, a client is told that its export has gone instead of being disconnected.
    let was_admitted = state.admits(client);
    let is_admitted = || was_admitted || state.admits(client);
    let receive = async {
        while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
            let size_max = || if is_admitted() { IO_SIZE_MAX as usize + SMALL_RECORD_MAX } else { 0 };
            let record = read_record(&mut input, size_max).await?;
            let Some(xid) = rpc::xid(&record) else {
                state.v4.callback_answered(&peer, &record);
                continue;
            };
            let state = Rc::clone(&state);
            let replies = replies.clone();
            let peer = peer.clone();
            tokio::task::spawn_local(async move {
                let _ = replies.send((state.answer(&peer, xid, record).await, permit));
            });
        }
        io::Result::Ok(())
    };
    let send = async {
        loop {
            tokio::select! {
                biased;
                Some(call) = callbacks.recv() => output.write_all(&call).await?,
                Some((reply, _permit)) = ready.recv() => output.write_all(&reply).await?,
                else => return io::Result::Ok(()),
            }
        }
    };
    let expel = async {
        tokio::time::sleep(STRANGER_TIME_MAX).await;
        if is_admitted() {
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        biased;
        outcome = send => outcome,
        outcome = receive => outcome,
        () = expel => Ok(()),
    }
}
