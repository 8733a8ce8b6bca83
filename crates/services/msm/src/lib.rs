//! The multi-system manager: one view of many clusters, and the witness of their mirrors. Design:
//! `docs/design/mirror.md`.
//!
//! It needs no cluster and connects to none: clusters connect to it. One port serves both their links and HTTPS, told
//! apart by the application protocol of the TLS handshake. Start at [`serve`].

mod directory;
mod http;
mod links;
mod manager;
#[cfg(test)]
mod tests;
mod tunnel;

pub use directory::{ADMIN_TOKEN_FILE, JOIN_TOKEN_FILE, OpenError};
pub use manager::Manager;

use cairn_bridge::manager::{ALPN, Connection};
use cairn_env_real::panics::isolate_future;
use cairn_macros::boxed;
use cairn_mgmt::http::server::Tls;
use cairn_service::{Backoff, Duty};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Further connections wait in the kernel's queue.
const CONNECTIONS_MAX: usize = 900;
const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(10);
const HEADER_SIZE_MAX: usize = 32 << 10;
const UPKEEP_EVERY: Duration = Duration::from_secs(1);
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);

#[derive(Clone)]
struct Server {
    manager: Arc<Manager>,
    router: axum::Router,
    for_clusters: Arc<rustls::ServerConfig>,
    for_browsers: Arc<rustls::ServerConfig>,
}

/// Serves until it is dropped. Call it inside a `LocalSet`.
#[boxed]
pub async fn serve(manager: Manager, listener: TcpListener, tls: Tls) {
    let manager = Arc::new(manager);
    let for_clusters = manager.key.server_config();
    let for_browsers = Arc::clone(tls.into_acceptor().config());
    let server = Server { router: http::router(Arc::clone(&manager)), manager, for_clusters, for_browsers };
    let duty = Duty::new("witness", "could not expire the reports of clusters", Backoff::fixed(UPKEEP_EVERY));
    let upkeep = || async {
        server.manager.upkeep();
        Ok::<_, cairn_service::Error>(())
    };
    tokio::select! {
        never = duty.every(UPKEEP_EVERY, upkeep) => match never {},
        () = accept(&server, listener) => {}
    }
}

/// Accepts connections, and never returns.
async fn accept(server: &Server, listener: TcpListener) {
    let duty = Duty::new("listener", "could not accept a connection", Backoff::fixed(ACCEPT_PAUSE));
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((socket, from)) => {
                    duty.note_success("");
                    let server = server.clone();
                    connections.spawn_local(async move {
                        if let Err(error) = server.connection(socket).await {
                            tracing::debug!("the connection of {from} ended: {error}");
                        }
                    });
                }
                Err(error) => tokio::time::sleep(duty.note_failure("", &error)).await,
            },
        }
    }
}

impl Server {
    async fn connection(self, socket: TcpStream) -> Result<(), Box<dyn std::error::Error>> {
        socket.set_nodelay(true)?;
        let peer = cairn_mgmt::http::server::Peer(socket.peer_addr()?.ip().to_canonical());
        let handshake = async {
            let start = tokio_rustls::LazyConfigAcceptor::new(rustls::server::Acceptor::default(), socket).await?;
            let is_link = start.client_hello().alpn().is_some_and(|mut offered| offered.any(|it| it == ALPN));
            let config = Arc::clone(if is_link { &self.for_clusters } else { &self.for_browsers });
            start.into_stream(config).await.map(|stream| (stream, is_link))
        };
        let handshake = isolate_future("a handshake", pin!(timeout(HANDSHAKE_TIME_MAX, handshake))).await;
        let (stream, is_link) = handshake.ok_or("the handshake has panicked")???;
        if is_link {
            let (connection, fingerprint) = Connection::accepted(stream)?;
            return Ok(links::serve(&self.manager, connection, &fingerprint).await?);
        }
        let mut builder = hyper::server::conn::http1::Builder::new();
        builder.timer(TokioTimer::new()).header_read_timeout(HANDSHAKE_TIME_MAX).max_buf_size(HEADER_SIZE_MAX);
        let router = self.router.layer(axum::Extension(peer));
        let connection = builder.serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));
        let served = isolate_future("a connection to the manager", pin!(connection)).await;
        Ok(served.ok_or("it has panicked")??)
    }
}
