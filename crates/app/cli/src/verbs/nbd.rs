//! `cairn nbd serve`: volumes over the Network Block Device protocol.

mod serving;
pub(super) mod shared;
mod state;
pub mod threads;
mod volumes;

use crate::context::Context;
use crate::exit::usage;
use anyhow::{Context as _, Result, bail};
use cairn_admin::hardening::{Hardening, UnsafeSetting};
use cairn_client::PATIENCE_MAX;
pub use cairn_command::address::UNIX_PATH_MAX;
use cairn_command::facts::{Facts, Mark};
use cairn_nbd::{SocketAccess, Tls};
use cairn_service::{Local, Store};
use cairn_wire::mds::SessionKind;
use cairn_wire::mds::layers::ChainOf;
use clap::Subcommand;
use std::net::SocketAddr;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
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
        /// Serve the volumes together with other `--shared` servers, as live migration needs. Every write is durable.
        #[arg(long)]
        shared: bool,
        /// As --shared, for one guest that migrates: writes are cached while no other server has the volume open.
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
    let NbdVerb::Serve { volumes, listen, no_tcp, unix, threads, insecure_listen, .. } = verb;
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
    threads.run(&config, async |client, threads| {
        let local = Local { cluster: cairn_export::attach(&client), client };
        if !addrs.is_empty() && !requires_certificates(verb) {
            let store = cairn_hosts::store(&local);
            if !insecure_listen {
                Hardening::read(&store).await?.check(UnsafeSetting::NBD_TCP)?;
            }
            super::hardening::warn(&store, UnsafeSetting::NBD_TCP).await;
        }
        serving::Setup { context, config: &config, local, threads, verb, addrs: &addrs }.serve().await
    })
}

/// A failure does not keep the volumes from being served.
pub(super) async fn record_served(store: &Store, chains: &[ChainOf]) {
    if let Err(error) = cairn_admin::clients::record_served(store, chains).await {
        eprintln!("warning: the exports of its volumes may not list this server: {error}");
    }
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

/// Binds a unix socket; a leftover of a server that died is replaced, a living one is not, and nothing else is either.
pub(super) fn bind_unix(path: &Path, access: SocketAccess) -> Result<tokio::net::UnixListener> {
    if path.symlink_metadata().is_ok() {
        if !is_socket(path) {
            bail!("--unix {}: what is there is no socket, so it is left alone; give another path", path.display());
        }
        if std::os::unix::net::UnixStream::connect(path).is_ok() {
            bail!("{} is in use by another server", path.display());
        }
        std::fs::remove_file(path).with_context(|| format!("remove the leftover socket {}", path.display()))?;
    }
    access.listen(path).with_context(|| format!("listen on {}", path.display()))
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

/// True for a socket; a link to one is none.
pub(super) fn is_socket(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|there| there.file_type().is_socket())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_leftover_socket_makes_room_for_a_new_one() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let _guard = runtime.enter();
        let scratch = tempfile::tempdir().unwrap();
        let bind_unix = |path: &Path| bind_unix(path, SocketAccess::default());
        let file = scratch.path().join("thesis");
        let socket = scratch.path().join("sock");
        std::fs::write(&file, "mine").unwrap();
        let refused = bind_unix(&file).unwrap_err().to_string();
        assert!(refused.contains("thesis: what is there is no socket"), "{refused}");
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "mine");
        let living = bind_unix(&socket).unwrap();
        assert!(bind_unix(&socket).unwrap_err().to_string().contains("in use by another server"));
        drop(living);
        bind_unix(&socket).unwrap();
    }
}
