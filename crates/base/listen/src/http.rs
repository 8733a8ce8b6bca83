//! Accepts connections, with or without TLS, and serves HTTP/1.1 on them within limits on their number and pace.

use crate::receive_window::WindowedReader;
use crate::{ReceiveWindow, Tls};
use cairn_env_real::panics::isolate_future;
use futures::FutureExt;
use futures::future::BoxFuture;
use hyper::body::{Body, Incoming};
use hyper::server::conn::http1;
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, Join};
use tokio::net::tcp::OwnedWriteHalf;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

/// Further connections wait in the kernel's queue.
pub const CONNECTIONS_MAX: usize = 4096;
const HEADERS_MAX: usize = 512;
const HEADER_SIZE_MAX: usize = 64 << 10;
/// For the TLS handshake, and for the headers of the next request.
const HEADER_TIME_MAX: Duration = Duration::from_secs(30);
/// A connection is closed when its client takes no data for this long.
const STALL_TIME_MAX: Duration = Duration::from_secs(120);
/// How long the rest of a refused body is read and dropped.
const LINGER_MAX: Duration = Duration::from_secs(5);
/// How long requests in progress may take when the server stops.
const DRAIN_MAX: Duration = Duration::from_secs(5);
/// After a failed accept, whose usual cause is a lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(500);

/// The other end of a connection.
#[derive(Clone)]
pub struct Client {
    /// An IPv4 address is never in its IPv6 form.
    pub ip: IpAddr,
    pub has_tls: bool,
    pub window: ReceiveWindow,
}

/// A connection after its TLS handshake.
pub type SecureStream = TlsStream<Join<WindowedReader, OwnedWriteHalf>>;

pub fn socket_of(stream: &SecureStream) -> &TcpStream {
    stream.get_ref().0.reader().socket.as_ref()
}

/// Another protocol on the port of an HTTPS server. Its clients name it in their TLS handshake.
pub struct OtherProtocol {
    pub name: &'static [u8],
    pub config: Arc<rustls::ServerConfig>,
    /// The connection counts towards the limit until the future ends.
    pub serve: Box<dyn Fn(SecureStream) -> BoxFuture<'static, ()> + Send + Sync>,
}

pub struct Server {
    pub listener: TcpListener,
    pub tls: Option<Tls>,
    pub other: Option<OtherProtocol>,
}

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// Speaks HTTP on a connection, until the receiver's sender is dropped.
type Speak = dyn Fn(Box<dyn Stream>, Client, watch::Receiver<()>) -> BoxFuture<'static, ()> + Send + Sync;

struct Protocols {
    tls: Option<Tls>,
    other: Option<OtherProtocol>,
    http: Box<Speak>,
}

impl Server {
    /// Serves until `stop` is ready, and then lets the requests in progress end.
    pub fn serve<'a, A, F, B>(self, answer: A, stop: BoxFuture<'a, ()>) -> BoxFuture<'a, ()>
    where
        A: Fn(Request<Incoming>, Client) -> F + Clone + Send + Sync + 'static,
        F: Future<Output = Response<B>> + Send + 'static,
        B: Body<Data: Send, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + 'static,
    {
        let http: Box<Speak> =
            Box::new(move |stream, client, stopping| Box::pin(speak(stream, client, answer.clone(), stopping)));
        accept(self.listener, Protocols { tls: self.tls, other: self.other, http }, stop)
    }
}

fn accept(listener: TcpListener, protocols: Protocols, mut stop: BoxFuture<'_, ()>) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        let protocols = Arc::new(protocols);
        let mut connections = JoinSet::new();
        let stopping = watch::Sender::new(());
        loop {
            let accepted = tokio::select! {
                () = &mut stop => break,
                Some(_) = connections.join_next() => continue,
                accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => accepted,
            };
            match accepted {
                Ok((socket, peer)) => {
                    let ip = peer.ip().to_canonical();
                    let mut connection = Box::pin(Arc::clone(&protocols).connect(socket, ip, stopping.subscribe()));
                    connections.spawn(async move {
                        if let Some(Err(error)) = isolate_future("an HTTP connection", connection.as_mut()).await {
                            tracing::debug!("the connection of {peer} failed: {error}");
                        }
                    });
                }
                Err(error) => {
                    tracing::warn!("could not accept a connection: {error}");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
        drop((listener, stopping));
        let _ = timeout(DRAIN_MAX, async { while connections.join_next().await.is_some() {} }).await;
        connections.shutdown().await;
    })
}

impl Protocols {
    async fn connect(self: Arc<Self>, socket: TcpStream, ip: IpAddr, stopping: watch::Receiver<()>) -> io::Result<()> {
        socket.set_nodelay(true)?;
        socket2::SockRef::from(&socket).set_tcp_user_timeout(Some(STALL_TIME_MAX))?;
        let client = Client { ip, has_tls: self.tls.is_some(), window: ReceiveWindow::default() };
        let (reader, writer) = socket.into_split();
        let stream = tokio::io::join(client.window.reader(reader), writer);
        let Some(Tls(https)) = &self.tls else {
            (self.http)(Box::new(stream), client, stopping).await;
            return Ok(());
        };
        let handshake = async {
            let start = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream).await?;
            let is_offered = |name| start.client_hello().alpn().is_some_and(|mut names| names.any(|it| it == name));
            let other = self.other.as_ref().filter(|other| is_offered(other.name));
            let config = Arc::clone(other.map_or(https, |other| &other.config));
            start.into_stream(config).await.map(|stream| (stream, other))
        };
        let (stream, other) = timeout(HEADER_TIME_MAX, handshake).await??;
        match other {
            Some(other) => (other.serve)(stream).await,
            None => (self.http)(Box::new(stream), client, stopping).await,
        }
        Ok(())
    }
}

async fn speak<F, B>(
    mut stream: Box<dyn Stream>,
    client: Client,
    answer: impl Fn(Request<Incoming>, Client) -> F,
    mut stopping: watch::Receiver<()>,
) where
    F: Future<Output = Response<B>>,
    B: Body<Error: Into<Box<dyn std::error::Error + Send + Sync>>> + 'static,
{
    let service = hyper::service::service_fn(move |request| answer(request, client.clone()).map(Ok::<_, !>));
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HEADER_TIME_MAX);
    builder.max_headers(HEADERS_MAX).max_header_size(HEADER_SIZE_MAX);
    {
        let mut connection = std::pin::pin!(builder.serve_connection(TokioIo::new(&mut stream), service));
        let is_stopping = tokio::select! {
            _ = &mut connection => false,
            _ = stopping.changed() => true,
        };
        if is_stopping {
            connection.as_mut().graceful_shutdown();
            let _ = connection.await;
            return;
        }
    }
    // Closing with unread data would reset the connection, and a client that is still sending would miss the error.
    let linger = async {
        stream.shutdown().await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    };
    let _ = timeout(LINGER_MAX, linger).await;
}
