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
use cairn_listen::Tls;
use cairn_listen::http::{OtherProtocol, SecureStream, Server, socket_of};
use cairn_macros::boxed;
use cairn_service::{Backoff, Duty};
use futures::FutureExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

const UPKEEP_EVERY: Duration = Duration::from_secs(1);

/// The connection of a cluster, and what keeps its place among the server's connections.
type Arrival = (SecureStream, oneshot::Sender<()>);

/// Serves until it is dropped. Call it inside a `LocalSet`.
#[boxed]
pub async fn serve(manager: Manager, listener: TcpListener, tls: Tls) {
    let manager = Arc::new(manager);
    let (arrive, arrivals) = mpsc::unbounded_channel();
    // A link cannot move between threads, as the task of a connection may.
    let pass_on = move |stream| {
        let (place, ended) = oneshot::channel();
        let _ = arrive.send((stream, place));
        ended.map(drop).boxed()
    };
    let other = OtherProtocol { name: ALPN, config: manager.key.server_config(), serve: Box::new(pass_on) };
    let server = Server { listener, tls: Some(tls), other: Some(other) };
    let router = http::router(Arc::clone(&manager));
    let duty = Duty::new("witness", "could not expire the reports of clusters", Backoff::fixed(UPKEEP_EVERY));
    let upkeep = || async {
        manager.upkeep();
        Ok::<_, cairn_service::Error>(())
    };
    tokio::select! {
        never = duty.every(UPKEEP_EVERY, upkeep) => never,
        () = cairn_mgmt::http::server::serve(server, router, Arc::default(), std::future::pending().boxed()) => {}
        () = serve_links(&manager, arrivals) => {}
    }
}

async fn serve_links(manager: &Arc<Manager>, mut arrivals: mpsc::UnboundedReceiver<Arrival>) {
    let mut running = JoinSet::new();
    while let Some((stream, place)) = arrivals.recv().await {
        while running.try_join_next().is_some() {}
        let manager = Arc::clone(manager);
        running.spawn_local(async move {
            if let Err(error) = serve_link(&manager, stream).await {
                tracing::debug!("the link of a cluster ended: {error}");
            }
            drop(place);
        });
    }
}

async fn serve_link(manager: &Arc<Manager>, stream: SecureStream) -> Result<(), Box<dyn std::error::Error>> {
    Connection::tune(socket_of(&stream))?;
    let (connection, fingerprint) = Connection::accepted(stream)?;
    Ok(links::serve(manager, connection, &fingerprint).await?)
}
