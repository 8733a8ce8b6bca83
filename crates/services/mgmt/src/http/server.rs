//! Accepts connections, with TLS and with limits on their number and their pace.

use super::stall::StallLimit;
use crate::App;
use axum::Router;
use cairn_env_real::panics::isolate_future;
use cairn_reload::ServerTls;
pub use cairn_reload::TlsError;
use hyper::service::Service;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// Further connections wait in the kernel's queue.
const CONNECTIONS_MAX: usize = 4096;
const HEADER_SIZE_MAX: usize = 32 << 10;
/// How long a client may take for the TLS handshake and for the headers of a request, and may stay idle between two.
const HEADER_TIME_MAX: Duration = Duration::from_secs(10);
/// How long a client may leave a response or a stream unread once the socket's buffers are full.
const STALL_TIME_MAX: Duration = Duration::from_secs(30);

/// The address of the client, as an extension of each request.
#[derive(Clone, Copy, Debug)]
pub struct Peer(pub IpAddr);

/// The certificate and key of the server.
#[derive(Clone)]
pub struct Tls(tokio_rustls::TlsAcceptor);

impl Tls {
    /// Loads a certificate chain and its key from PEM files, now and whenever they change.
    ///
    /// # Errors
    /// [`TlsError`].
    pub fn load(certificate: &Path, key: &Path) -> Result<Self, TlsError> {
        let files = ServerTls::load(certificate, key, None)?;
        let mut config = rustls::ServerConfig::clone(&files.config());
        config.cert_resolver = files;
        Ok(Self(Arc::new(config).into()))
    }

    /// The acceptor, for another HTTPS server.
    pub fn into_acceptor(self) -> tokio_rustls::TlsAcceptor {
        self.0
    }
}

/// Serves until the instance shuts down, then waits for the requests in progress.
pub(crate) async fn run(app: App, router: Router, listener: TcpListener, tls: Option<Tls>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            () = app.stopping() => break,
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((socket, peer)) => {
                    let peer = Peer(peer.ip().to_canonical());
                    let mut connection = Box::pin(connect(app.clone(), router.clone(), socket, peer, tls.clone()));
                    connections.spawn(async move { isolate_future("an API connection", connection.as_mut()).await });
                }
                Err(error) => {
                    tracing::warn!("could not accept a connection: {error}");
                    tokio::time::sleep(Duration::from_millis(500)).await;
                }
            },
        }
    }
    drop(listener);
    while connections.join_next().await.is_some() {}
}

async fn connect(app: App, router: Router, socket: TcpStream, peer: Peer, tls: Option<Tls>) {
    let _ = socket.set_nodelay(true);
    let socket = StallLimit::new(socket, STALL_TIME_MAX);
    let Some(Tls(acceptor)) = tls else { return serve(&app, router, Box::new(socket), peer).await };
    match tokio::time::timeout(HEADER_TIME_MAX, acceptor.accept(socket)).await {
        Ok(Ok(socket)) => serve(&app, router, Box::new(socket), peer).await,
        Ok(Err(error)) => tracing::debug!("the TLS handshake with {} failed: {error}", peer.0),
        Err(_) => tracing::debug!("the TLS handshake with {} timed out", peer.0),
    }
}

trait Connection: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Connection for T {}

async fn serve(app: &App, router: Router, socket: Box<dyn Connection>, peer: Peer) {
    let router = TowerToHyperService::new(router);
    let service = hyper::service::service_fn(move |mut request: hyper::Request<hyper::body::Incoming>| {
        let client = super::proxy::client_address(peer.0, request.headers(), &app.trusted_proxies);
        request.extensions_mut().insert(Peer(client));
        router.call(request)
    });
    let mut builder = hyper::server::conn::http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HEADER_TIME_MAX).max_buf_size(HEADER_SIZE_MAX);
    let mut connection = std::pin::pin!(builder.serve_connection(TokioIo::new(socket), service));
    let outcome = tokio::select! {
        outcome = connection.as_mut() => outcome,
        () = app.stopping() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = outcome {
        tracing::debug!("the connection of {} ended: {error}", peer.0);
    }
}
