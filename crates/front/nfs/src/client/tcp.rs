//! RPC over one TCP connection, with concurrent calls in both directions.

use super::{Error, Notification, RECORD_SIZE_MAX, Result, Transport};
use crate::connection::read_record;
use crate::rpc::LAST_FRAGMENT;
use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::io::{AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedWriteHalf;
use tokio::sync::{Mutex, mpsc, oneshot};

/// Unread callbacks beyond this number end the connection.
const CALLBACKS_MAX: usize = 64;

/// The calls that await a reply, by transaction id; none once the connection has ended.
type Pending = Option<BTreeMap<[u8; 4], oneshot::Sender<Vec<u8>>>>;

pub struct Tcp {
    output: Mutex<OwnedWriteHalf>,
    pending: Arc<Mutex<Pending>>,
    callbacks: Mutex<mpsc::Receiver<Vec<u8>>>,
}

impl Tcp {
    pub async fn connect(server: SocketAddr) -> io::Result<Self> {
        let stream = TcpStream::connect(server).await?;
        stream.set_nodelay(true)?;
        let (input, output) = stream.into_split();
        let (called, callbacks) = mpsc::channel(CALLBACKS_MAX);
        let pending = Arc::new(Mutex::new(Some(BTreeMap::new())));
        let tcp = Self { output: output.into(), pending: Arc::clone(&pending), callbacks: callbacks.into() };
        tokio::spawn(async move {
            let mut input = BufReader::new(input);
            while let Ok(record) = read_record(&mut input, || RECORD_SIZE_MAX as usize).await {
                let ([xid, kind, ..], _) = record.as_chunks() else { break };
                if *kind == [0; 4] {
                    let Ok(()) = called.try_send(record) else { break };
                } else if let Some(caller) = pending.lock().await.as_mut().and_then(|calls| calls.remove(xid)) {
                    // The caller may have stopped waiting.
                    let _ = caller.send(record);
                }
            }
            *pending.lock().await = None;
        });
        Ok(tcp)
    }

    /// Waits for the next call on the back channel, and answers it.
    pub async fn notification(&self) -> Result<Notification> {
        let (notification, reply) = Notification::read(self.callbacks.lock().await.recv().await.ok_or(Error::Lost)?)?;
        self.send(&reply).await.map_or(Err(Error::Lost), |()| Ok(notification))
    }

    async fn send(&self, record: &[u8]) -> io::Result<()> {
        let mark = (LAST_FRAGMENT | record.len() as u32).to_be_bytes();
        let mut output = self.output.lock().await;
        let sent = output.write_vectored(&[IoSlice::new(&mark), IoSlice::new(record)]).await?;
        output.write_all(&mark[sent.min(4)..]).await?;
        output.write_all(&record[sent.saturating_sub(4)..]).await
    }
}

impl Transport for Tcp {
    async fn call(&self, record: &[u8]) -> Option<Vec<u8>> {
        let (caller, reply) = oneshot::channel();
        self.pending.lock().await.as_mut()?.insert(*record.first_chunk()?, caller);
        self.send(record).await.ok()?;
        reply.await.ok()
    }
}
