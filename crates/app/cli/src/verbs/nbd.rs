//! `cairn nbd serve`: volumes over the Network Block Device protocol.

pub mod local_users;
pub mod threads;

use crate::context::Context;
use crate::exit::usage;
use crate::quote;
use anyhow::Result;
use cairn_admin::hardening::UnsafeSetting;
use cairn_attach::Sharing;
use cairn_attach::serve::Settings;
pub(super) use cairn_attach::serve::bind_unix;
use cairn_attach::serve::nbd::{Listener, Server};
use cairn_client::{ClientConfig, PATIENCE_MAX};
pub use cairn_command::address::UNIX_PATH_MAX;
use cairn_command::facts::{Facts, Mark};
use cairn_nbd::{LocalUsers, SocketAccess, Tls};
use cairn_service::Local;
use cairn_wire::mds::SessionKind;
use clap::Subcommand;
use local_users::AllowGroup;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use threads::Threads;

/// Verbs of NBD.
#[derive(Subcommand, Debug)]
pub enum NbdVerb {
    /// Serves volumes until it is stopped; each is an export of its name.
    #[command(add = Facts::DAEMON)]
    Serve {
        /// Names or ids of the volumes, or snapshots as VOLUME@NAME, which are read-only.
        #[arg(required = true, add = Mark::Volume)]
        volumes: Vec<String>,
        /// TCP address to listen on; several allowed. Beyond this machine only with TLS and certificates of clients.
        #[arg(long, default_value = "127.0.0.1:10809", value_delimiter = ',')]
        listen: Vec<String>,
        /// Listens beyond this machine although whoever reaches the port can read and write the volumes.
        #[arg(long)]
        insecure_listen: bool,
        #[command(flatten)]
        allow_group: AllowGroup,
        /// Do not listen on TCP at all.
        #[arg(long)]
        no_tcp: bool,
        /// Unix socket to listen on too.
        #[arg(long)]
        unix: Option<PathBuf>,
        /// Permission bits of the Unix socket, in octal. Default: 660 with --unix-group, otherwise set by the umask.
        #[arg(long, value_name = "MODE", requires = "unix", value_parser = socket_mode)]
        unix_mode: Option<u32>,
        /// Group of the Unix socket, by name or id. Its members can read and write the volumes.
        #[arg(long, value_name = "GROUP", requires = "unix", value_parser = group_id)]
        unix_group: Option<u32>,
        /// Serve read-only.
        #[arg(long)]
        read_only: bool,
        /// Let the clients of several `--shared` servers write at the same time, for a cluster file system.
        #[arg(long)]
        shared: bool,
        /// Serve the disks of a guest that can migrate live. Use it on both hosts.
        #[arg(long, conflicts_with_all = ["shared", "threads"])]
        migratable: bool,
        /// Certificate for TLS, PEM.
        #[arg(long, requires = "tls_key")]
        tls_cert: Option<PathBuf>,
        /// Private key for TLS, PEM.
        #[arg(long, requires = "tls_cert")]
        tls_key: Option<PathBuf>,
        /// Clients must present a certificate signed by this authority, PEM.
        #[arg(long, requires = "tls_cert")]
        tls_client_ca: Option<PathBuf>,
        /// Refuse clients that do not use TLS.
        #[arg(long, requires = "tls_cert")]
        tls_required: bool,
        /// How many threads serve the volumes.
        #[command(flatten)]
        threads: Threads,
    },
}

pub fn run(context: &Context, verb: &NbdVerb) -> Result<()> {
    let NbdVerb::Serve {
        volumes,
        listen,
        no_tcp,
        unix,
        unix_mode,
        unix_group,
        read_only,
        threads,
        insecure_listen,
        allow_group,
        ..
    } = verb;
    if *no_tcp && unix.is_none() {
        return Err(usage("nothing to listen on: give --unix PATH or drop --no-tcp"));
    }
    if let Some(path) = unix.as_ref().filter(|path| path.as_os_str().len() > UNIX_PATH_MAX) {
        let length = path.as_os_str().len();
        return Err(usage(format!("--unix: a path of {length} bytes; Unix sockets take {UNIX_PATH_MAX} at most")));
    }
    // Before anything is opened.
    let wanted = listen.iter().filter(|_| !*no_tcp);
    let addrs = wanted.map(|text| crate::address::listen(text, 10809)).collect::<Result<Vec<_>>>()?;
    refuse_open_port(verb, &addrs)?;
    let purpose = format!("nbd {}", volumes.join(" "));
    let mut config = context.client_config(SessionKind::Client, &purpose)?;
    // As a service it may start together with the whole cluster.
    config.patience = PATIENCE_MAX;
    let threads = threads.at_most(volumes.len());
    cairn_env_real::event_loop::enable();
    threads.run(&config, async |client, threads| {
        let local = Local { cluster: cairn_export::attach(&client), client };
        if *insecure_listen && !addrs.is_empty() && !requires_certificates(verb) {
            super::hardening::warn(&cairn_hosts::store(&local), UnsafeSetting::NBD_TCP).await;
        }
        let serves_all = *insecure_listen || requires_certificates(verb);
        let tls = tls_of(verb)?;
        if tls.is_some() {
            announce_certificate(&local, &addrs);
        }
        let access = SocketAccess { mode: *unix_mode, group: *unix_group };
        let server = Server {
            settings: settings(context, config.clone(), *read_only, sharing(verb), access)?,
            names: volumes,
            addrs: &addrs,
            unix: unix.clone(),
            tls,
            local_users: if serves_all { LocalUsers::All } else { allow_group.users() },
            on_listening: &|listener| volumes.iter().for_each(|name| eprintln!("serving {}", uri(&listener, name))),
            on_ready: crate::readiness::report_serving,
            catch_stop: || Ok(Box::pin(catch_stop_signal()?)),
        };
        server.serve(&local, threads).await
    })
}

pub(super) fn settings(
    context: &Context,
    client: ClientConfig,
    read_only: bool,
    sharing: Sharing,
    socket_access: SocketAccess,
) -> Result<Settings> {
    let host = super::attach::identity(context)?;
    // Only a gateway listens for other hosts.
    let has_gateway = matches!(sharing, Sharing::Shared | Sharing::Migratable);
    let link_ip = if has_gateway { context.own_ip()? } else { Ipv4Addr::LOCALHOST.into() };
    Ok(Settings { host, client, link_ip, read_only, sharing, socket_access })
}

fn sharing(verb: &NbdVerb) -> Sharing {
    match verb {
        NbdVerb::Serve { shared: true, .. } => Sharing::Shared,
        NbdVerb::Serve { migratable: true, .. } => Sharing::Migratable,
        NbdVerb::Serve { .. } => Sharing::Exclusive,
    }
}

fn uri(listener: &Listener<'_>, name: &str) -> String {
    match listener {
        Listener::Tcp(addr) => format!("nbd://{addr}/{}", quote::uri(name)),
        Listener::Unix(path) => format!("nbd+unix:///{}?socket={}", quote::uri(name), quote::uri(path)),
    }
}

/// An alert warns before the certificate expires.
fn announce_certificate(local: &Local, addrs: &[SocketAddr]) {
    let address = addrs.first().copied().unwrap_or(([0, 0, 0, 0], 0).into());
    let store = cairn_hosts::store(local);
    tokio::task::spawn_local(cairn_service::duty::publish(store.clone(), "nbd"));
    cairn_env_real::spawn_local(cairn_alerts::announce(store, "nbd", address));
}

fn requires_certificates(verb: &NbdVerb) -> bool {
    let NbdVerb::Serve { tls_client_ca, tls_required, .. } = verb;
    tls_client_ca.is_some() && *tls_required
}

/// NBD itself knows no users: beyond this machine only certificates tell who may have a volume.
fn refuse_open_port(verb: &NbdVerb, addrs: &[SocketAddr]) -> Result<()> {
    let NbdVerb::Serve { insecure_listen, .. } = verb;
    let is_guarded = requires_certificates(verb);
    match addrs.iter().find(|addr| !addr.ip().to_canonical().is_loopback()) {
        Some(addr) if !is_guarded && !*insecure_listen => Err(usage(format!(
            "--listen {addr}: whoever reaches that port could read and write the volumes. Give --tls-cert, --tls-key, \
             --tls-client-ca and --tls-required, so that only clients with a certificate are served; or, on a network \
             you trust, --insecure-listen"
        ))),
        _ => Ok(()),
    }
}

pub(super) fn socket_mode(text: &str) -> Result<u32, String> {
    let mode = u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o777);
    mode.ok_or_else(|| "expected permission bits in octal, such as 660".to_owned())
}

pub(super) fn group_id(text: &str) -> Result<u32, String> {
    match nix::unistd::Group::from_name(text) {
        Ok(Some(group)) => Ok(group.gid.as_raw()),
        // chown(2) reads the largest id as "do not change".
        _ => text.parse().ok().filter(|id| *id != u32::MAX).ok_or_else(|| "no such group on this host".to_owned()),
    }
}

fn tls_of(verb: &NbdVerb) -> Result<Option<Tls>> {
    let NbdVerb::Serve { tls_cert, tls_key, tls_client_ca, tls_required, .. } = verb;
    match (tls_cert, tls_key) {
        (Some(cert), Some(key)) => Ok(Some(Tls::load(cert, key, tls_client_ca.as_deref(), *tls_required)?)),
        _ => Ok(None),
    }
}

/// Waits for SIGTERM or SIGINT.
pub async fn stop_signal() -> Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    tokio::select! {
        biased;
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    Ok(())
}

/// Installs the handlers of SIGTERM and SIGINT at once, and returns a future that waits for either. A server
/// calls it before it listens, so that whoever sees it listen can stop it cleanly.
pub fn catch_stop_signal() -> Result<impl Future<Output = ()>> {
    use futures::FutureExt;
    let mut stop = Box::pin(stop_signal());
    let early = (&mut stop).now_or_never().transpose()?;
    Ok(async move {
        if early.is_none() {
            let _ = stop.await;
        }
    })
}
