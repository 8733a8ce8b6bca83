//! `cairn vhost serve`: volumes as vhost-user-blk disks of virtual machines on this host.

use super::nbd::{UNIX_PATH_MAX, bind_unix, group_id, is_socket, record_served, socket_mode, stop_signal};
use crate::context::{Context, block_on_config};
use crate::exit::usage;
use anyhow::{Context as _, Result};
use cairn_access::{Attachment, OnLoss, Options, Site};
use cairn_client::{LocalClient, PATIENCE_MAX};
use cairn_command::facts::{Facts, Mark};
use cairn_env::block::BlockDevice;
use cairn_handover::Veto;
use cairn_layers::admin::Target;
use cairn_nbd::SocketAccess;
use cairn_service::Local;
use cairn_vhost::MigratableVolume;
use cairn_wire::mds::layers::ChainOf;
use cairn_wire::mds::{MdsError, SessionKind};
use clap::{ArgGroup, Args, Subcommand};
use std::collections::BTreeSet;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::net::UnixListener;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// How long a server waits for the socket of one that still holds its volume.
const SOCKET_WAIT_MAX: Duration = Duration::from_secs(60);
const SOCKET_POLL: Duration = Duration::from_millis(20);
const FENCE_POLL: Duration = Duration::from_millis(200);

/// Commands for vhost-user-blk.
#[derive(Subcommand, Debug)]
pub enum VhostVerb {
    /// Serves volumes until it is stopped, each on a Unix socket of its own.
    #[command(add = Facts::DAEMON)]
    Serve(ServeArgs),
}

/// The arguments of `vhost serve`.
#[derive(Args, Debug)]
#[command(group(ArgGroup::new("socket").required(true)))]
pub struct ServeArgs {
    /// Names or ids of the volumes, or snapshots as VOLUME@NAME, which are read-only.
    #[arg(required = true, add = Mark::Volume)]
    pub volumes: Vec<String>,
    /// Path of the socket, for a single volume.
    #[arg(long, value_name = "PATH", group = "socket")]
    unix: Option<PathBuf>,
    /// Directory of the sockets. That of a volume is VOLUME.sock.
    #[arg(long, value_name = "DIR", group = "socket")]
    unix_dir: Option<PathBuf>,
    /// Permission bits of the sockets, in octal. Default: 660 with --unix-group, otherwise set by the umask.
    #[arg(long, value_name = "MODE", value_parser = socket_mode)]
    unix_mode: Option<u32>,
    /// Group of the sockets, by name or id. Its members can read and write the volumes.
    #[arg(long, value_name = "GROUP", value_parser = group_id)]
    unix_group: Option<u32>,
    /// Serves the volumes read-only.
    #[arg(long)]
    read_only: bool,
    /// Lets guests migrate live. A volume is then held only while its guest is on this host. Use it on both hosts.
    #[arg(long)]
    migratable: bool,
    /// Spreads the volumes over this many threads. Each volume is served by one.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
    threads: u8,
}

/// A volume as it was named, and its socket.
type Export<'a> = (&'a str, PathBuf);

impl ServeArgs {
    fn exports(&self) -> Result<Vec<Export<'_>>> {
        if self.unix.is_some() && self.volumes.len() > 1 {
            return Err(usage("--unix is for one volume; use --unix-dir for several"));
        }
        let mut exports = Vec::new();
        let mut seen = BTreeSet::new();
        for name in &self.volumes {
            if !seen.insert(name) {
                return Err(usage(format!("volume {name} is named twice")));
            }
            let in_dir = self.unix_dir.as_ref().map(|dir| dir.join(format!("{name}.sock")));
            let path = in_dir.or_else(|| self.unix.clone()).unwrap_or_default();
            if path.as_os_str().len() > UNIX_PATH_MAX {
                let path = path.display();
                return Err(usage(format!("{path} is too long; Unix sockets take {UNIX_PATH_MAX} bytes at most")));
            }
            exports.push((name.as_str(), path));
        }
        Ok(exports)
    }
}

pub fn run(context: &Context, verb: &VhostVerb) -> Result<()> {
    let VhostVerb::Serve(args) = verb;
    let exports = args.exports()?;
    cairn_handover::offer(cairn_handover::Method::Restart, "vhost", context.name()?);
    let thread_count = usize::from(args.threads).min(exports.len());
    let stop = watch::Sender::new(false);
    let threads_starting = AtomicUsize::new(thread_count);
    // Each thread has a client of its own, and the first that ends stops the others.
    let run_thread = |index: usize| {
        let own: Vec<&Export<'_>> = exports.iter().skip(index).step_by(thread_count).collect();
        let names: Vec<&str> = own.iter().map(|(name, _)| *name).collect();
        let config = context.client_config(SessionKind::Client, &format!("vhost {}", names.join(" ")));
        let outcome = config.and_then(|mut config| {
            // As a service it may start together with the whole cluster.
            config.patience = PATIENCE_MAX;
            block_on_config(config, async |client| serve(client, args, &own, &stop, &threads_starting).await)
        });
        stop.send_replace(true);
        outcome
    };
    std::thread::scope(|scope| {
        let run_thread = &run_thread;
        let others: Vec<_> = (1..thread_count).map(|index| scope.spawn(move || run_thread(index))).collect();
        let first = run_thread(0);
        let others = others.into_iter().map(|other| other.join().unwrap_or_else(|it| std::panic::resume_unwind(it)));
        others.fold(first, Result::and)
    })
}

/// What one thread serves. Dropping it removes the sockets, and leaves requests in flight to the next server.
#[derive(Default)]
struct Served {
    chains: Vec<ChainOf>,
    devices: Vec<Attachment>,
    migratable: Vec<Rc<MigratableVolume>>,
    sockets: Vec<PathBuf>,
    tasks: JoinSet<anyhow::Error>,
}

impl Drop for Served {
    fn drop(&mut self) {
        self.devices.iter().for_each(Attachment::suspend);
        self.migratable.iter().for_each(|volume| volume.suspend());
        for path in self.sockets.iter().filter(|path| is_socket(path)) {
            let _ = std::fs::remove_file(path);
        }
    }
}

async fn serve(
    client: LocalClient,
    args: &ServeArgs,
    exports: &[&Export<'_>],
    stop: &watch::Sender<bool>,
    threads_starting: &AtomicUsize,
) -> Result<()> {
    let mut served = Served::default();
    let mut stopped = stop.subscribe();
    let work = async {
        let site = Site::new(&Local { cluster: cairn_export::attach(&client), client: client.clone() });
        for (name, path) in exports {
            start(&site, args, name, path, &mut served).await?;
        }
        if threads_starting.fetch_sub(1, Ordering::AcqRel) == 1 {
            crate::readiness::report_serving();
        }
        record_served(&site.store, &served.chains).await;
        Err::<(), _>(served.tasks.join_next().await.context("no volume is served")??)
    };
    tokio::select! {
        biased;
        signal = stop_signal() => signal,
        _ = stopped.wait_for(|stop| *stop) => Ok(()),
        failure = work => failure,
    }
}

/// True if a server has this socket, even a frozen one. A probe of another socket type never reaches its accept queue.
fn is_bound(path: &Path) -> bool {
    let probe = UnixDatagram::unbound().and_then(|probe| probe.connect(path));
    probe.is_err_and(|error| error.raw_os_error() == Some(libc::EPROTOTYPE))
}

async fn wait_for_socket(path: &Path, wait_max: Duration) -> Result<()> {
    if is_bound(path) && !wait_max.is_zero() {
        tracing::info!("{} is in use by another server; waiting for it to stop", path.display());
    }
    let freed = async {
        while is_bound(path) {
            tokio::time::sleep(SOCKET_POLL).await;
        }
    };
    let freed = tokio::time::timeout(wait_max, freed).await.ok();
    freed.with_context(|| format!("{} is in use by another server; stop that one first", path.display()))
}

fn listen(args: &ServeArgs, name: &str, path: &Path, served: &mut Served) -> Result<UnixListener> {
    let listener = bind_unix(path, SocketAccess { mode: args.unix_mode, group: args.unix_group })?;
    served.sockets.push(path.to_owned());
    eprintln!("serving {name} on {}", path.display());
    Ok(listener)
}

/// A restarted server would let a fenced guest write again, so an upgrade must leave this one running.
fn veto_restart(name: &str) -> Veto {
    Veto::new(format!("the guest of {name} is fenced; stop it before you restart this server"))
}

async fn veto_restart_while_fenced(name: String, volume: Rc<MigratableVolume>) -> anyhow::Error {
    loop {
        let _veto = volume.is_fenced().then(|| veto_restart(&name));
        let was_fenced = volume.is_fenced();
        while volume.is_fenced() == was_fenced {
            tokio::time::sleep(FENCE_POLL).await;
        }
    }
}

async fn start(site: &Site, args: &ServeArgs, name: &str, path: &Path, served: &mut Served) -> Result<()> {
    let opening = || format!("open volume {name}");
    let target = site.cluster.resolve(name).await.with_context(opening)?;
    // One client's lease would not keep two guests apart.
    if served.chains.contains(&target.chain_of()) {
        return Err(usage(format!("volume {name} is named twice")));
    }
    served.chains.push(target.chain_of());
    let sector_size = super::volume::logical_sector_size(&site.cluster, &target).await.with_context(opening)?;
    let serial = cairn_vhost::Disk::serial_of(target.chain_of());
    let disk = |device: Rc<dyn BlockDevice>| cairn_vhost::Disk { name: name.to_owned(), serial, sector_size, device };
    let client = site.local.client.clone();
    if args.migratable {
        let volume = Rc::new(MigratableVolume::new(site, &target, name, args.read_only).await.with_context(opening)?);
        let listener = listen(args, name, path, served)?;
        let disk = disk(volume.clone());
        served.tasks.spawn_local(veto_restart_while_fenced(name.to_owned(), Rc::clone(&volume)));
        served.migratable.push(Rc::clone(&volume));
        served.tasks.spawn_local(async move {
            tokio::select! {
                session = cairn_access::revoked(&client) => MdsError::SessionRevoked(session).into(),
                never = cairn_vhost::serve_migratable(listener, disk, volume) => match never {},
            }
        });
        return Ok(());
    }
    // Taking the volume from a frozen server whose socket cannot be taken too would leave its guest without a disk.
    let is_held = matches!(&target, Target::Volume(info) if info.holder.is_some());
    wait_for_socket(path, if is_held { SOCKET_WAIT_MAX } else { Duration::ZERO }).await?;
    let options =
        Options { name: name.to_string(), read_only: args.read_only, on_loss: OnLoss::Resume, ..Options::default() };
    let device = cairn_access::open_target(site, &target, options).await.with_context(opening)?;
    let listener = listen(args, name, path, served)?;
    served.devices.push(device.clone());
    let disk = disk(Rc::new(device.clone()));
    let name = name.to_string();
    served.tasks.spawn_local(async move {
        let keep = async {
            let error = anyhow::Error::from(device.failed().await);
            if client.revoked().is_none() {
                // The other volumes are not affected.
                tracing::error!("{name}: all requests fail until this server is restarted: {error:#}");
                let _veto = veto_restart(&name);
                std::future::pending::<()>().await;
            }
            error
        };
        tokio::select! {
            error = keep => error,
            never = cairn_vhost::serve(listener, disk) => match never {},
        }
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_socket_of_a_frozen_server_is_waited_for_and_that_of_a_dead_one_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("disk.sock");
        let test = async {
            wait_for_socket(&path, Duration::ZERO).await.unwrap();
            let frozen = std::os::unix::net::UnixListener::bind(&path).unwrap();
            let refusal = wait_for_socket(&path, Duration::ZERO).await.unwrap_err();
            assert!(refusal.to_string().contains("in use by another server"), "{refusal}");
            let mut waiting = std::pin::pin!(wait_for_socket(&path, SOCKET_WAIT_MAX));
            assert!(futures::poll!(&mut waiting).is_pending());
            frozen.set_nonblocking(true).unwrap();
            assert!(frozen.accept().is_err(), "a probe looks like a front end");
            drop(frozen);
            waiting.await.unwrap();
        };
        cairn_env_real::block_on_local(test).unwrap();
    }
}
