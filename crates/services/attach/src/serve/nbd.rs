//! The life of an NBD server: it starts or takes over, serves, and stops or hands over.

mod volumes;

use super::state::{FORMAT, State};
use super::{HANG_UP_WAIT, Settings, socket};
use anyhow::{Context as _, Result};
use cairn_handover::{Descriptors, Predecessor, Requests, Successor};
use cairn_nbd::{Detached, LocalUsers, NbdServer, ServerConfig, Tls};
use cairn_service::{Local, VolumeThreads};
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::time::Duration;
use tokio::net::{TcpListener, UnixListener};
use volumes::Volumes;

/// Requests under way may take so long to end when the server is told to stop.
const STOP_GRACE: Duration = Duration::from_secs(2);
/// The client then flushes as it closes, and knows when to give up on a cluster that may be gone.
const STOP_CLOSE_MAX: Duration = Duration::from_secs(2);
/// Long enough for the lease of a successor that was killed to expire.
const HAND_OVER_MAX: Duration = Duration::from_secs(30);

/// Where a server has begun to listen.
pub enum Listener<'a> {
    Tcp(SocketAddr),
    Unix(&'a std::path::Path),
}

/// An NBD server as the command line describes it.
pub struct Server<'a> {
    pub settings: Settings,
    pub names: &'a [String],
    pub addrs: &'a [SocketAddr],
    pub unix: Option<PathBuf>,
    pub tls: Option<Tls>,
    pub local_users: LocalUsers,
    pub on_listening: &'a dyn Fn(Listener<'_>),
    pub on_ready: fn(),
    /// Installs the handler of the signals that stop the server, and returns the wait for them.
    pub catch_stop: fn() -> Result<LocalBoxFuture<'static, ()>>,
}

enum Ending {
    Stop(Result<()>),
    HandOver(Successor, Vec<Detached>),
}

impl Server<'_> {
    /// Serves until it is stopped, is revoked or has handed over.
    pub fn serve<'a>(&'a self, local: &'a Local, threads: &'a VolumeThreads) -> LocalBoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let tcp = self.addrs.iter().map(SocketAddr::to_string);
            let endpoints = tcp.chain(self.unix.as_deref().map(socket::endpoint)).collect();
            let mut volumes = Volumes::new(&self.settings, local, threads, endpoints).await?;
            let outcome = self.serve_volumes(&mut volumes).await;
            volumes.close(STOP_CLOSE_MAX).await;
            outcome
        })
    }

    async fn serve_volumes(&self, volumes: &mut Volumes<'_>) -> Result<()> {
        let predecessor = Predecessor::inherit()?;
        if predecessor.is_none() {
            volumes.open(self.names).await?;
        }
        let mut stop = (self.catch_stop)()?;
        let mut requests = cairn_handover::listen(FORMAT, &self.settings.client.cluster_name);
        let (mut state, mut descriptors) = match predecessor {
            Some(predecessor) => take_over(predecessor, volumes).await.context("take over")?,
            None => self.listen().await?,
        };
        loop {
            let config = ServerConfig {
                tls: self.tls.clone(),
                local_users: self.local_users,
                notices: volumes.observer(),
                ..ServerConfig::default()
            };
            let server = NbdServer::with_config(volumes.exports()?, config);
            (state, descriptors) = start(&server, &state, &descriptors)?;
            (self.on_ready)();
            let (successor, connections) = match run(&server, volumes, &mut requests, &mut stop).await {
                Ending::HandOver(successor, connections) => (successor, connections),
                Ending::Stop(outcome) => {
                    drop(descriptors);
                    tokio::time::sleep(HANG_UP_WAIT).await;
                    volumes.without_limits(server.shutdown(STOP_GRACE)).await;
                    self.unix.iter().for_each(|path| socket::remove(path));
                    return outcome;
                }
            };
            state.connections = connections.into_iter().map(|connection| connection.store(&mut descriptors)).collect();
            state.exports = volumes.close(HAND_OVER_MAX).await;
            if let Ok(pid) = successor.transfer(&state, &descriptors).await {
                if stop.now_or_never().is_some() {
                    cairn_handover::terminate(pid)?;
                }
                return Ok(());
            }
            volumes.reopen(&state.exports);
        }
    }

    async fn listen(&self) -> Result<(State, Descriptors)> {
        let mut state = State::default();
        let mut descriptors = Descriptors::default();
        for addr in self.addrs {
            let listener = TcpListener::bind(addr).await.with_context(|| format!("listen on {addr}"))?;
            (self.on_listening)(Listener::Tcp(listener.local_addr()?));
            state.tcp_listeners.push(descriptors.add(listener.as_fd())?);
        }
        if let Some(path) = &self.unix {
            let listener = socket::bind_unix(path, self.settings.socket_access)?;
            (self.on_listening)(Listener::Unix(path));
            state.unix_listener = Some(descriptors.add(listener.as_fd())?);
        }
        Ok((state, descriptors))
    }
}

async fn run(
    server: &NbdServer,
    volumes: &Volumes<'_>,
    requests: &mut Requests,
    stop: &mut LocalBoxFuture<'static, ()>,
) -> Ending {
    let mut revoked = std::pin::pin!(volumes.revoked());
    loop {
        let successor = tokio::select! {
            biased;
            () = &mut *stop => return Ending::Stop(Ok(())),
            error = &mut revoked => return Ending::Stop(Err(error)),
            successor = requests.next() => successor,
        };
        match detach(server, volumes, successor.may_disconnect()).await {
            Ok(connections) => return Ending::HandOver(successor, connections),
            Err(error) => successor.refuse(&error),
        }
    }
}

async fn detach(server: &NbdServer, volumes: &Volumes<'_>, may_disconnect: bool) -> Result<Vec<Detached>> {
    volumes.check_open().await?;
    Ok(volumes.without_limits(server.detach(may_disconnect)).await?)
}

async fn take_over(predecessor: Predecessor, volumes: &mut Volumes<'_>) -> Result<(State, Descriptors)> {
    let (state, descriptors): (State, _) = predecessor.receive(FORMAT).await?;
    let resumed = tokio::time::timeout(HAND_OVER_MAX, volumes.resume(&state.exports)).await;
    resumed.context("the volumes were not free in time")??;
    volumes.check_open().await?;
    predecessor.confirm().await?;
    Ok((state, descriptors))
}

/// Serves the sockets of `state`. Returns the listeners alone, for the next hand-over.
fn start(server: &NbdServer, state: &State, descriptors: &Descriptors) -> Result<(State, Descriptors)> {
    let mut next = State::default();
    let mut listeners = Descriptors::default();
    for index in &state.tcp_listeners {
        let listener = TcpListener::from_std(descriptors.get(*index)?.into())?;
        next.tcp_listeners.push(listeners.add(listener.as_fd())?);
        let server = server.clone();
        cairn_env_real::spawn_local(async move { server.serve_tcp(listener).await });
    }
    if let Some(index) = state.unix_listener {
        let listener = UnixListener::from_std(descriptors.get(index)?.into())?;
        next.unix_listener = Some(listeners.add(listener.as_fd())?);
        let server = server.clone();
        cairn_env_real::spawn_local(async move { server.serve_unix(listener).await });
    }
    for connection in &state.connections {
        if let Err(error) = server.adopt(connection, descriptors) {
            eprintln!("export {}: {} is disconnected: {error}", connection.export, connection.peer);
        }
    }
    Ok((next, listeners))
}
