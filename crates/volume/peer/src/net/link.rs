//! A connection between two clusters: frames of a JSON header and a payload, over TLS.

use super::heartbeat::SILENCE_MAX;
use super::message::{Reply, Request};
use super::socket::{self, Socket, Stream};
use super::tls::{Key, OLDEST_RELEASE, sha256};
use crate::site::unavailable;
use cairn_env::{Buf, BufMut};
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime::{since, timeout};
use cairn_macros::boxed;
use cairn_service::operation::{Error, Result};
use futures::FutureExt;
use rustls::pki_types::ServerName;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader, BufWriter, ReadHalf, WriteHalf};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio_rustls::TlsAcceptor;

/// Largest payload: a compare-and-write or the largest request of a front end.
pub const PAYLOAD_MAX: usize = 64 << 20;
/// Largest header and payload from a known peer, and from anybody else.
pub const LIMITS: (usize, usize) = (16 << 20, PAYLOAD_MAX);
pub const STRANGER_LIMITS: (usize, usize) = (16 << 10, 0);
pub const CONNECT_TIME_MAX: Duration = Duration::from_secs(5);
/// How long a command keeps trying a bridge that accepts connections and is too busy for the handshake. A client
/// of the API, which waits for a minute, still gets the error.
const BUSY_TIME_MAX: Duration = Duration::from_secs(30);
const CALL_TIME_MAX: Duration = Duration::from_secs(120);
const BUFFER_SIZE: usize = 64 << 10;

/// What to do about a bridge that accepts the connection and does not finish the handshake in time.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum IfBusy {
    /// For a loop that tries again by itself.
    Fail,
    /// For a user's command.
    Wait,
}

fn broken(error: io::Error) -> Error {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => unavailable("the other cluster closed the link"),
        _ => unavailable(format!("the link between the clusters failed: {error}")),
    }
}

pub struct Reader {
    stream: BufReader<ReadHalf<Socket>>,
    expects_heartbeats: bool,
    received: Arc<AtomicU64>,
}

impl Reader {
    /// Reads frames from any bytes, for tests.
    pub fn over(socket: Socket) -> Self {
        Self { stream: BufReader::new(tokio::io::split(socket).0), expects_heartbeats: false, received: Arc::default() }
    }

    /// From now on, a read fails when no byte arrives for [`SILENCE_MAX`]. Returns true the first time.
    pub fn expect_heartbeats(&mut self) -> bool {
        !std::mem::replace(&mut self.expects_heartbeats, true)
    }

    /// Counts the bytes that are read while heartbeats are expected, also those of a frame that is not whole yet.
    pub fn received(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.received)
    }

    async fn fill(&mut self, mut buffer: &mut [u8]) -> Result<()> {
        let silent = |_| unavailable(format!("the other side has sent nothing for {} s", SILENCE_MAX.as_secs()));
        while self.expects_heartbeats && !buffer.is_empty() {
            // Bytes that have arrived cost no timer.
            let count = match self.stream.read(buffer).now_or_never() {
                Some(count) => count,
                None => timeout(SILENCE_MAX, self.stream.read(buffer)).await.map_err(silent)?,
            };
            match count.map_err(broken)? {
                0 => return Err(broken(io::ErrorKind::UnexpectedEof.into())),
                count => {
                    self.received.fetch_add(count as u64, Ordering::Relaxed);
                    buffer = &mut buffer[count..];
                }
            }
        }
        self.stream.read_exact(buffer).await.map(drop).map_err(broken)
    }

    /// The next frame. After a cancellation the link is unusable.
    pub async fn read<T: DeserializeOwned>(&mut self, limits: (usize, usize)) -> Result<(T, Buf)> {
        let mut sizes = [[0u8; 4]; 2];
        self.fill(sizes.as_flattened_mut()).await?;
        let [header_size, payload_size] = sizes.map(|size| u32::from_le_bytes(size) as usize);
        if header_size > limits.0 || payload_size > limits.1 {
            return Err(Error::Invalid("a message of the other cluster is too large".to_owned()));
        }
        let mut header = vec![0; header_size];
        let mut payload = BufMut::recycled(payload_size);
        self.fill(&mut header).await?;
        self.fill(&mut payload).await?;
        let header = serde_json::from_slice(&header);
        let malformed = |error| Error::Invalid(format!("a message of the other cluster is malformed: {error}"));
        Ok((header.map_err(malformed)?, payload.freeze()))
    }
}

pub struct Writer(BufWriter<WriteHalf<Socket>>);

impl Writer {
    /// Queues a frame and returns its size.
    pub async fn write(&mut self, header: &impl Serialize, payload: &[Buf]) -> Result<u64> {
        let header = serde_json::to_vec(header).expect("a message is JSON");
        let payload_size: usize = payload.iter().map(|part| part.len()).sum();
        let sizes = [(header.len() as u32).to_le_bytes(), (payload_size as u32).to_le_bytes()].concat();
        self.0.write_all(&sizes).await.map_err(broken)?;
        self.0.write_all(&header).await.map_err(broken)?;
        for part in payload {
            self.0.write_all(part).await.map_err(broken)?;
        }
        Ok((sizes.len() + header.len() + payload_size) as u64)
    }

    pub async fn flush(&mut self) -> Result<()> {
        self.0.flush().await.map_err(broken)
    }

    /// Sends the frames of a queue until that is closed. The third item of each is dropped when it is written.
    pub async fn send_all<T>(&mut self, mut queued: UnboundedReceiver<(impl Serialize, Vec<Buf>, T)>) -> Result<()> {
        while let Some((header, payload, _held)) = queued.recv().await {
            self.write(&header, &payload).await?;
            if queued.is_empty() {
                self.flush().await?;
            }
        }
        Ok(())
    }

    /// Sends a frame without a payload.
    pub async fn send(&mut self, header: &impl Serialize) -> Result<()> {
        self.write(header, &[]).await?;
        self.flush().await
    }
}

pub struct Link {
    pub reader: Reader,
    pub writer: Writer,
    /// Begins the message of each error that the other side reports.
    origin: String,
}

fn explain(error: &io::Error, mismatch: &str) -> String {
    match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        Some(rustls::Error::AlertReceived(rustls::AlertDescription::NoApplicationProtocol)) => {
            format!(
                "it runs a release before {OLDEST_RELEASE}, or one that is too new for this one; upgrade the older \
                 side (guide: upgrades.md)"
            )
        }
        Some(rustls::Error::InvalidCertificate(_)) => mismatch.to_owned(),
        _ => error.to_string(),
    }
}

impl Link {
    fn new(stream: Socket) -> Self {
        let (reader, writer) = tokio::io::split(stream);
        let reader = Reader {
            stream: BufReader::with_capacity(BUFFER_SIZE, reader),
            expects_heartbeats: false,
            received: Arc::default(),
        };
        Self { reader, writer: Writer(BufWriter::with_capacity(BUFFER_SIZE, writer)), origin: String::new() }
    }

    /// Connects to whichever address first proves the key with this fingerprint. `name` is for messages.
    #[boxed]
    pub async fn connect(
        key: &Key,
        name: &str,
        fingerprint: &str,
        addresses: &[String],
        if_busy: IfBusy,
    ) -> Result<Self> {
        let mismatch = "the bridge there belongs to another cluster";
        let link = Self::dial(key, fingerprint, addresses, if_busy, mismatch).await;
        let link = link.map_err(|why| unavailable(format!("the bridge of cluster {name} is unreachable ({why})")))?;
        let origin = if fingerprint == key.fingerprint() { String::new() } else { format!("cluster {name}: ") };
        Ok(Self { origin, ..link })
    }

    /// As [`Self::connect`], but the error is only the reason. That is `mismatch` if the other side has another key.
    #[boxed]
    pub(crate) async fn dial(
        key: &Key,
        fingerprint: &str,
        addresses: &[String],
        if_busy: IfBusy,
        mismatch: &str,
    ) -> Result<Self, String> {
        let connector = key.connector(fingerprint);
        let begun = monotonic();
        let attempt = async |address: &String| loop {
            let mut is_accepted = false;
            let connected = async {
                let socket = socket::connect(address).await?;
                is_accepted = true;
                connector.connect(ServerName::try_from("cairn").expect("a valid name"), socket).await
            };
            match timeout(CONNECT_TIME_MAX, connected).await {
                Ok(connected) => return connected.map_err(|error| format!("{address}: {}", explain(&error, mismatch))),
                Err(_) if is_accepted && if_busy == IfBusy::Wait && since(begun) < BUSY_TIME_MAX => {}
                Err(_) => return Err(format!("{address}: no answer within {} s", since(begun).as_secs())),
            }
        };
        if addresses.is_empty() {
            return Err("it has no address".to_owned());
        }
        let first = futures::future::select_ok(addresses.iter().map(|address| Box::pin(attempt(address)))).await;
        let (stream, _) = first?;
        Ok(Self::new(Box::new(stream)))
    }

    /// Completes the handshake, and returns the fingerprint of the key that the client has proven.
    pub async fn accept(acceptor: &TlsAcceptor, socket: Socket) -> Result<(Self, String)> {
        Self::accepted(acceptor.accept(socket).await.map_err(broken)?)
    }

    /// The same after the handshake.
    pub fn accepted(stream: tokio_rustls::server::TlsStream<impl Stream + 'static>) -> Result<(Self, String)> {
        let key = stream.get_ref().1.peer_certificates().and_then(|keys| keys.first());
        let fingerprint = sha256(key.ok_or_else(|| Error::Forbidden("the client has no key".to_owned()))?);
        Ok((Self::new(Box::new(stream)), fingerprint))
    }

    /// Waits for a reply, however long it takes.
    #[boxed]
    pub async fn reply(&mut self) -> Result<Reply> {
        match self.reader.read(LIMITS).await?.0 {
            Reply::Failed(failure) => Err(failure.into_error(&self.origin)),
            reply => Ok(reply),
        }
    }

    /// Sends a request that is answered soon.
    pub async fn call(&mut self, request: &Request) -> Result<Reply> {
        let answered = timeout(CALL_TIME_MAX, self.call_and_wait(request)).await;
        answered.map_err(|_| unavailable(format!("{}no answer within {} s", self.origin, CALL_TIME_MAX.as_secs())))?
    }

    /// Sends a request that may move data before it is answered.
    pub async fn call_and_wait(&mut self, request: &Request) -> Result<Reply> {
        self.writer.send(request).await?;
        self.reply().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bridge_key() -> Key {
        Key::of_bridge(&Key::generate()).unwrap()
    }

    /// The fingerprint that the server saw, or the client's error.
    async fn connect(server: &Key, client: &Key, expected: &Key) -> Result<String, String> {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addresses = [listener.local_addr().unwrap().to_string()];
        let pin = expected.fingerprint();
        let accept = async { Link::accept(&server.acceptor(), Box::new(listener.accept().await.unwrap().0)).await };
        let (accepted, connected) = tokio::join!(accept, Link::connect(client, "b", &pin, &addresses, IfBusy::Fail));
        connected.map(|_| accepted.unwrap().1).map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn a_command_waits_for_a_bridge_that_is_too_busy_for_the_first_handshake() {
        let [server, client] = [bridge_key(), bridge_key()];
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addresses = [listener.local_addr().unwrap().to_string()];
        let pin = server.fingerprint();
        let accept = async {
            let _ignored = listener.accept().await.unwrap();
            Link::accept(&server.acceptor(), Box::new(listener.accept().await.unwrap().0)).await
        };
        let linked = tokio::try_join!(accept, Link::connect(&client, "b", &pin, &addresses, IfBusy::Wait));
        assert_eq!(linked.unwrap().0.1, client.fingerprint());
    }

    #[tokio::test]
    async fn both_sides_prove_their_keys() {
        let server = bridge_key();
        let client = bridge_key();
        assert_eq!(connect(&server, &client, &server).await, Ok(client.fingerprint()));
        let error = connect(&server, &client, &bridge_key()).await.unwrap_err();
        assert!(error.contains("belongs to another cluster"), "{error}");
    }

    #[tokio::test]
    async fn a_bridge_works_with_adjacent_releases_in_both_directions_and_refuses_others() {
        let ours = bridge_key();
        for adjacent in [["0.6", "0.2"], ["0.8", "0.7"]] {
            let theirs = Key::offering(&adjacent);
            assert_eq!(connect(&theirs, &ours, &theirs).await, Ok(ours.fingerprint()));
            assert_eq!(connect(&ours, &theirs, &ours).await, Ok(theirs.fingerprint()));
        }
        for distant in ["0.2", "9.9"] {
            let theirs = Key::offering(&[distant]);
            let error = connect(&theirs, &ours, &theirs).await.unwrap_err();
            assert!(error.contains("runs a release before 0.6") && error.contains("upgrade"), "{error}");
            assert!(connect(&ours, &theirs, &ours).await.is_err());
        }
    }
}
