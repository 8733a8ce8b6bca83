//! `cairn vhost serve`: volumes as vhost-user-blk disks of virtual machines on this host.

use super::nbd::{UNIX_PATH_MAX, catch_stop_signal, group_id, settings, socket_mode};
use crate::context::{Context, block_on_config};
use crate::exit::usage;
use anyhow::Result;
use cairn_attach::Sharing;
use cairn_client::PATIENCE_MAX;
use cairn_command::facts::{Facts, Mark};
use cairn_nbd::SocketAccess;
use cairn_service::Local;
use cairn_wire::mds::SessionKind;
use clap::{ArgGroup, Args, Subcommand};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::watch;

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
    let on_ready = || {
        if threads_starting.fetch_sub(1, Ordering::AcqRel) == 1 {
            crate::readiness::report_serving();
        }
    };
    // Each thread has a client of its own, and the first that ends stops the others.
    let run_thread = |index: usize| {
        let own: Vec<Export<'_>> = exports.iter().skip(index).step_by(thread_count).cloned().collect();
        let outcome = serve(context, args, &own, &on_ready, stop.subscribe());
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

fn serve(
    context: &Context,
    args: &ServeArgs,
    exports: &[Export<'_>],
    on_ready: &dyn Fn(),
    mut stopped: watch::Receiver<bool>,
) -> Result<()> {
    let names: Vec<&str> = exports.iter().map(|(name, _)| *name).collect();
    let mut config = context.client_config(SessionKind::Client, &format!("vhost {}", names.join(" ")))?;
    // As a service it may start together with the whole cluster.
    config.patience = PATIENCE_MAX;
    let sharing = if args.migratable { Sharing::FollowsGuest } else { Sharing::Exclusive };
    let access = SocketAccess { mode: args.unix_mode, group: args.unix_group };
    let settings = settings(context, config.clone(), args.read_only, sharing, access)?;
    cairn_env_real::event_loop::enable();
    block_on_config(config, async |client| {
        let signal = catch_stop_signal()?;
        let stop = async {
            tokio::select! {
                biased;
                () = signal => {}
                _ = stopped.wait_for(|stop| *stop) => {}
            }
        };
        let local = Local { cluster: cairn_export::attach(&client), client };
        cairn_attach::serve::vhost::serve(local, &settings, exports, on_ready, Box::pin(stop)).await
    })
}
