//! The life of an NBD server: it starts or takes over, serves, and stops or hands over.

use super::state::{FORMAT, State};
use super::volumes::{Access, Volumes};
use super::{NbdVerb, bind_unix, catch_stop_signal, is_socket, shared, threads, tls_of};
use crate::context::Context;
use crate::quote;
use anyhow::{Context as _, Result};
use cairn_client::ClientConfig;
use cairn_handover::{Descriptors, Predecessor, Requests, Successor};
use cairn_nbd::{Detached, NbdServer, ServerConfig, SocketAccess};
use cairn_service::{Local, VolumeThreads};
use futures::FutureExt;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::pin::Pin;
use std::time::Duration;
use tokio::net::{TcpListener, UnixListener};

/// Requests under way may take so long to end when the server is told to stop.
const STOP_GRACE: Duration = Duration::from_secs(2);
/// Long enough for the lease of a successor that was killed to expire.
const REOPEN_MAX: Duration = Duration::from_secs(30);

pub(super) struct Setup<'a> {
    pub context: &'a Context,
    pub config: &'a ClientConfig,
    pub local: Local,
    pub threads: &'a VolumeThreads,
    pub verb: &'a NbdVerb,
    pub addrs: &'a [SocketAddr],
}

enum Ending {
    Stop(Result<()>),
    HandOver(Successor, Vec<Detached>),
}

impl<'a> Setup<'a> {
    pub async fn serve(&self) -> Result<()> {
        let NbdVerb::Serve { volumes: names, .. } = self.verb;
        let config = ServerConfig { tls: tls_of(self.verb)?, ..ServerConfig::default() };
        let mut volumes = self.prepare().await?;
        let predecessor = Predecessor::inherit()?;
        if predecessor.is_none() {
            for name in names {
                volumes.add(name).await?;
            }
            volumes.record().await;
        }
        let mut stop = std::pin::pin!(catch_stop_signal()?);
        let mut is_resumed = predecessor.is_some();
        let mut requests = cairn_handover::listen(FORMAT, &self.config.cluster_name);
        let (mut state, mut descriptors) = match predecessor {
            Some(predecessor) => take_over(predecessor, &mut volumes).await.context("take over")?,
            None => self.listen().await?,
        };
        if config.tls.is_some() {
            self.announce_certificate();
        }
        loop {
            let server = NbdServer::with_config(volumes.exports(), config.clone());
            (state, descriptors) = start(&server, &state, &descriptors)?;
            crate::readiness::report_serving();
            if is_resumed {
                volumes.record().await;
            }
            let (successor, connections) = match self.run(&server, &mut volumes, &mut requests, stop.as_mut()).await {
                Ending::HandOver(successor, connections) => (successor, connections),
                Ending::Stop(outcome) => {
                    drop(descriptors);
                    self.stop(&server, &volumes).await;
                    return outcome;
                }
            };
            state.connections = connections.into_iter().map(|connection| connection.store(&mut descriptors)).collect();
            state.exports = volumes.close().await;
            if let Ok(pid) = successor.transfer(&state, &descriptors).await {
                if stop.now_or_never().is_some() {
                    cairn_handover::terminate(pid)?;
                }
                return Ok(());
            }
            volumes = self.prepare().await?;
            resume(&mut volumes, &mut state).await;
            is_resumed = true;
        }
    }

    fn is_shared(&self) -> bool {
        let NbdVerb::Serve { shared, migratable, .. } = self.verb;
        *shared || *migratable
    }

    async fn prepare(&self) -> Result<Volumes<'a>> {
        let NbdVerb::Serve { read_only, migratable, .. } = self.verb;
        let mut access = Access { read_only: *read_only, gateway: None, is_migratable: *migratable };
        if self.is_shared() {
            let gateway = shared::start(&self.local, self.config, self.context.own_ip()?).await?;
            access.gateway = Some(gateway.with_threads(self.threads, self.config).await?);
        }
        Volumes::new(&self.local, self.threads, access).await
    }

    /// An alert warns before the certificate expires.
    fn announce_certificate(&self) {
        let address = self.addrs.first().copied().unwrap_or(([0, 0, 0, 0], 0).into());
        let store = cairn_access::Site::new(&self.local).store;
        tokio::task::spawn_local(cairn_service::duty::publish(store.clone(), "nbd"));
        cairn_env_real::spawn_local(cairn_alerts::announce(store, "nbd", address));
    }

    async fn listen(&self) -> Result<(State, Descriptors)> {
        let NbdVerb::Serve { volumes, unix, unix_mode, unix_group, .. } = self.verb;
        let mut state = State::default();
        let mut descriptors = Descriptors::default();
        for addr in self.addrs {
            let listener = TcpListener::bind(addr).await.with_context(|| format!("listen on {addr}"))?;
            let addr = listener.local_addr()?;
            volumes.iter().for_each(|name| eprintln!("serving nbd://{addr}/{}", quote::uri(name)));
            state.tcp_listeners.push(descriptors.add(listener.as_fd())?);
        }
        if let Some(path) = unix {
            let listener = bind_unix(path, SocketAccess { mode: *unix_mode, group: *unix_group })?;
            let socket = quote::uri(path);
            volumes.iter().for_each(|name| eprintln!("serving nbd+unix:///{}?socket={socket}", quote::uri(name)));
            state.unix_listener = Some(descriptors.add(listener.as_fd())?);
        }
        Ok((state, descriptors))
    }

    async fn run(
        &self,
        server: &NbdServer,
        volumes: &mut Volumes<'_>,
        requests: &mut Requests,
        mut stop: Pin<&mut dyn Future<Output = ()>>,
    ) -> Ending {
        let watches_sessions = self.is_shared() || !self.threads.handles().is_empty();
        loop {
            let successor = tokio::select! {
                biased;
                () = &mut stop => {
                    // The client flushes and gives the leases back as it closes, and knows when to give up: nobody
                    // else waits here for a cluster that may be gone.
                    volumes.stop_reopening();
                    return Ending::Stop(Ok(()));
                }
                // The others withdraw their exports, too, while the server ends.
                error = volumes.revoked() => return Ending::Stop(Err(error.into())),
                error = threads::revoked(&self.local.client, self.threads), if watches_sessions => {
                    return Ending::Stop(Err(error));
                }
                successor = requests.next() => successor,
            };
            match detach(server, volumes, successor.may_disconnect()).await {
                Ok(connections) => return Ending::HandOver(successor, connections),
                Err(error) => successor.refuse(&error),
            }
        }
    }

    async fn stop(&self, server: &NbdServer, volumes: &Volumes<'_>) {
        let NbdVerb::Serve { unix, .. } = self.verb;
        server.shutdown(STOP_GRACE).await;
        volumes.stop_sharing().await;
        if let Some(path) = unix.as_ref().filter(|path| is_socket(path)) {
            let _ = std::fs::remove_file(path);
        }
    }
}

async fn detach(server: &NbdServer, volumes: &Volumes<'_>, may_disconnect: bool) -> Result<Vec<Detached>> {
    volumes.check_open().await?;
    Ok(server.detach(may_disconnect).await?)
}

async fn take_over(predecessor: Predecessor, volumes: &mut Volumes<'_>) -> Result<(State, Descriptors)> {
    let (mut state, descriptors) = predecessor.receive(FORMAT).await?;
    resume(volumes, &mut state).await;
    volumes.check_open().await?;
    predecessor.confirm().await?;
    Ok((state, descriptors))
}

/// Opens the volumes again, and drops the connections whose caches may no longer match theirs.
async fn resume(volumes: &mut Volumes<'_>, state: &mut State) {
    let continued = volumes.resume(&state.exports, REOPEN_MAX).await;
    for lost in state.connections.extract_if(.., |connection| !continued.contains(&connection.export)) {
        eprintln!("export {}: {} is disconnected, because another client may have written", lost.export, lost.peer);
    }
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
