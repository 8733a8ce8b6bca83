//! `cairn nbd serve`: volumes over the Network Block Device protocol.

pub(super) mod shared;
pub mod threads;

use crate::context::Context;
use crate::exit::usage;
use crate::quote;
use anyhow::{Context as _, Result, bail};
use cairn_access::{Options, Site};
use cairn_client::{ClientConfig, LocalClient, PATIENCE_MAX};
pub use cairn_command::address::UNIX_PATH_MAX;
use cairn_command::facts::{Facts, Mark};
use cairn_layers::admin::Target;
use cairn_nbd::{ExportOptions, Exports, NbdServer, RemoteVolume, ServerConfig, SocketAccess, Tls};
use cairn_service::{Local, Remote, Store, VolumeThreads};
use cairn_wire::mds::SessionKind;
use cairn_wire::mds::layers::ChainOf;
use clap::Subcommand;
use std::net::SocketAddr;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;
use threads::Threads;
use tokio::task::JoinSet;

/// Requests under way may take so long to end when the server is told to stop.
const STOP_GRACE: Duration = Duration::from_secs(2);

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
    let NbdVerb::Serve { volumes, listen, no_tcp, unix, threads, .. } = verb;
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
    threads.run(&config, async |client, threads| serve(context, &config, &client, threads, verb, &addrs).await)
}

/// A failure does not keep the volumes from being served.
pub(super) async fn record_served(store: &Store, chains: &[ChainOf]) {
    if let Err(error) = cairn_admin::clients::record_served(store, chains).await {
        eprintln!("warning: the exports of its volumes may not list this server: {error}");
    }
}

/// NBD itself knows no users: beyond this machine only certificates tell who may have a volume.
fn refuse_open_port(verb: &NbdVerb, addrs: &[SocketAddr]) -> Result<()> {
    let NbdVerb::Serve { tls_client_ca, tls_required, insecure_listen, .. } = verb;
    let is_guarded = tls_client_ca.is_some() && *tls_required;
    match addrs.iter().find(|addr| !addr.ip().to_canonical().is_loopback()) {
        Some(addr) if !is_guarded && !*insecure_listen => Err(usage(format!(
            "--listen {addr}: whoever reaches that port could read and write the volumes. Give --tls-cert, --tls-key, \
             --tls-client-ca and --tls-required, so that only clients with a certificate are served; or, on a network \
             you trust, --insecure-listen"
        ))),
        _ => Ok(()),
    }
}

async fn serve(
    context: &Context,
    config: &ClientConfig,
    client: &LocalClient,
    threads: &VolumeThreads,
    verb: &NbdVerb,
    addrs: &[SocketAddr],
) -> Result<()> {
    let NbdVerb::Serve { volumes, unix, unix_mode, unix_group, read_only, shared, .. } = verb;
    let local = Local { client: client.clone(), cluster: cairn_export::attach(client) };
    let mut gateway = None;
    if *shared {
        gateway = Some(shared::start(&local, config, context.own_ip()?).await?.with_threads(threads, config).await?);
    }
    let mut opened = Opened::new(&local, threads).await?;
    for name in volumes {
        opened.add(name, *read_only, gateway.as_ref()).await?;
    }
    opened.record().await;
    let Opened { site, exports, mut keepers, .. } = opened;
    let config = ServerConfig { tls: tls_of(verb)?, ..ServerConfig::default() };
    if config.tls.is_some() {
        // For the alert about its certificate.
        let address = addrs.first().copied().unwrap_or(([0, 0, 0, 0], 0).into());
        let store = site.store.clone();
        tokio::task::spawn_local(cairn_service::duty::publish(store.clone(), "nbd"));
        cairn_env_real::spawn_local(cairn_alerts::announce(store, "nbd", address));
    }
    let server = NbdServer::with_config(exports, config);
    // The first poll installs the handlers: whoever sees the server listen can stop it cleanly.
    let mut stop = std::pin::pin!(stop_signal());
    if let std::task::Poll::Ready(stopped) = futures::poll!(&mut stop) {
        return stopped;
    }
    for addr in addrs {
        let listener = tokio::net::TcpListener::bind(addr).await.with_context(|| format!("listen on {addr}"))?;
        let addr = listener.local_addr()?;
        volumes.iter().for_each(|name| eprintln!("serving nbd://{addr}/{}", quote::uri(name)));
        let server = server.clone();
        cairn_env_real::spawn_local(async move { server.serve_tcp(listener).await });
    }
    if let Some(path) = unix {
        let listener = bind_unix(path, SocketAccess { mode: *unix_mode, group: *unix_group })?;
        let socket = quote::uri(path);
        volumes.iter().for_each(|name| eprintln!("serving nbd+unix:///{}?socket={socket}", quote::uri(name)));
        let server = server.clone();
        cairn_env_real::spawn_local(async move { server.serve_unix(listener).await });
    }
    crate::readiness::report_serving();
    let revoked = tokio::select! {
        biased;
        stopped = stop => {
            stopped?;
            // The client flushes and gives the leases back as it closes, and knows when to give up: nobody else waits
            // here for a cluster that may be gone.
            keepers.abort_all();
            None
        }
        // The others withdraw their exports, too, while the server ends.
        Some(Ok(error)) = keepers.join_next() => Some(error.into()),
        error = threads::revoked(client, threads), if *shared || !threads.handles().is_empty() => Some(error),
    };
    server.shutdown(STOP_GRACE).await;
    if let Some(gateway) = gateway {
        gateway.stop().await;
    }
    if let Some(path) = unix.as_ref().filter(|path| is_socket(path)) {
        let _ = std::fs::remove_file(path);
    }
    revoked.map_or(Ok(()), Err)
}

/// The volumes of a server, each open on its thread.
struct Opened<'a> {
    site: Site,
    threads: &'a VolumeThreads,
    /// The site of each thread.
    sites: Vec<Remote<Site>>,
    exports: Exports,
    keepers: JoinSet<cairn_service::operation::Error>,
    /// With the index of their thread.
    chains: Vec<(Option<usize>, ChainOf)>,
}

impl<'a> Opened<'a> {
    async fn new(local: &Local, threads: &'a VolumeThreads) -> Result<Self> {
        let mut sites = Vec::new();
        for handle in threads.handles() {
            let site = async |local: Local| Ok::<_, cairn_service::Error>(Remote::new(Site::new(&local)));
            sites.push(handle.run(site).await?);
        }
        let site = Site::new(local);
        Ok(Self { site, threads, sites, exports: Exports::new(), keepers: JoinSet::new(), chains: Vec::new() })
    }

    async fn add(&mut self, name: &str, read_only: bool, gateway: Option<&cairn_target::Gateway>) -> Result<()> {
        let opening = || format!("open volume {name}");
        let target = self.site.cluster.resolve(name).await.with_context(opening)?;
        let thread = self.threads.index_of(match &target {
            Target::Volume(info) => info.volume,
            Target::Snapshot(snapshot) => snapshot.volume,
        });
        self.chains.push((thread, target.chain_of()));
        if let Ok(size @ 4096) = super::volume::logical_sector_size(&self.site.cluster, &target).await {
            eprintln!(
                "warning: {name} has sectors of {size} bytes, which NBD does not pass on; set that in the client"
            );
        }
        let options = ExportOptions { read_only, ..ExportOptions::default() };
        if let (Some(gateway), Target::Volume(info)) = (gateway, &target) {
            let device = shared::open(gateway, info.volume, read_only).await.with_context(opening)?;
            return Ok(self.exports.insert(name, device, options)?);
        }
        let wanted = move |name: String| Options { name, read_only, ..Options::default() };
        let owned_name = name.to_owned();
        let Some(thread) = thread else {
            let volume = cairn_access::open_target(&self.site, &target, wanted(owned_name)).await;
            let volume = volume.with_context(opening)?;
            self.exports.insert(name, Rc::new(volume.clone()), options.clone())?;
            self.keepers.spawn_local(cairn_nbd::keep(self.exports.clone(), name.to_owned(), options, volume));
            return Ok(());
        };
        let volume = self.sites[thread].run(move |site| {
            let site = site.clone();
            let wanted = wanted(owned_name);
            Box::pin(async move { cairn_access::open_target(&site, &target, wanted).await.map(RemoteVolume::new) })
        });
        let volume = volume.await?.with_context(opening)?;
        self.keepers.spawn_local(volume.export(&self.exports, name.to_owned(), options)?);
        Ok(())
    }

    /// Each session says which volumes it serves.
    async fn record(&self) {
        let stores = self.threads.handles().iter().enumerate().map(|(index, handle)| (Some(index), handle.store()));
        for (thread, store) in stores.chain([(None, self.site.store.clone())]) {
            let own = self.chains.iter().filter(|(other, _)| *other == thread);
            record_served(&store, &own.map(|(_, chain)| *chain).collect::<Vec<_>>()).await;
        }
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
