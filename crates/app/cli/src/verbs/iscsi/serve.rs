//! `cairn iscsi serve`.

use crate::context::Context;
use crate::verbs::nbd::stop_signal;
use crate::verbs::nbd::threads::{self, Threads};
use anyhow::{Context as _, Result};
use cairn_client::PATIENCE_MAX;
use cairn_listen::LocalUsers;
use cairn_service::Local;
use cairn_wire::mds::{MdsError, SessionKind};
use tokio::net::TcpListener;

pub(super) fn run(context: &Context, listen: &[String], threads: Threads, local_users: LocalUsers) -> Result<()> {
    let addresses = listen.iter().map(|text| crate::address::listen(text, cairn_iscsi::PORT_DEFAULT));
    let addresses = addresses.collect::<Result<Vec<_>>>()?;
    let mut config = context.client_config(SessionKind::Client, "iscsi")?;
    // As a service it may start together with the whole cluster.
    config.patience = PATIENCE_MAX;
    let link_ip = context.own_ip()?;
    threads.run(&config, async |client, threads| {
        // The first poll installs the handlers, so whoever sees the gateway listen can stop it cleanly.
        let mut signal = std::pin::pin!(stop_signal());
        if let std::task::Poll::Ready(stopped) = futures::poll!(&mut signal) {
            return stopped;
        }
        let mut listeners = Vec::new();
        let mut bound = Vec::new();
        for address in addresses {
            let listener = TcpListener::bind(address).await;
            let listener = listener.with_context(|| format!("listen on {address}"))?;
            bound.push(listener.local_addr()?);
            listeners.push(listener);
        }
        let local = Local { client: client.clone(), cluster: cairn_export::attach(&client) };
        let store = cairn_service::Handle::attach(&local.client, &local.cluster).store();
        tokio::task::spawn_local(cairn_service::duty::publish(store.clone(), "iscsi"));
        let start = cairn_alerts::PortStart::prepare(store, "iscsi", config.host).await?;
        let on_ready = || {
            bound.iter().for_each(|address| eprintln!("serving iSCSI on {address}"));
            crate::readiness::report_serving();
            if let Some(&address) = bound.first() {
                cairn_env_real::spawn_local(start.announce(address));
            }
        };
        let mut revoked = None;
        let stop = async {
            tokio::select! {
                _ = signal => {}
                error = threads::revoked(&client, threads) => revoked = Some(error),
            }
        };
        let listeners = cairn_iscsi::Listeners { sockets: listeners, local_users };
        let outcome = cairn_iscsi::serve(&local, &config, threads, listeners, link_ip, on_ready, stop).await;
        match client.revoked() {
            Some(session) => Err(MdsError::SessionRevoked(session).into()),
            None => revoked.map_or(outcome.map_err(Into::into), Err),
        }
    })
}
