//! `cairn csi`: the processes of the Kubernetes driver.

use crate::context::{Context, block_on_config};
use crate::exit::usage;
use anyhow::{Context as _, Result};
use cairn_client::{LocalClient, PATIENCE_MAX};
use cairn_command::facts::{Destroys, Facts};
use cairn_csi::{DRIVER_NAME, Identity, controller, devices, node};
use cairn_service::{Handle, Local};
use cairn_wire::mds::catalog::VolumeChange;
use cairn_wire::mds::{MdsError, SessionKind};
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// Leaves space for the names of the sockets within the 107 bytes of a socket's path.
const STATE_DIR_SIZE_MAX: usize = 80;
const DRIVER_NAME_SIZE_MAX: usize = 63;
const TAG_PREFIX_SIZE_MAX: usize = 32;
/// Keeps the id of a file volume within the 128 bytes of CSI.
const FILES_DIR_SIZE_MAX: usize = 56;

/// The processes of the Kubernetes driver.
#[derive(Subcommand, Debug)]
pub enum CsiCommand {
    /// Serves the CSI Controller service: volumes, snapshots and fencing.
    #[command(add = Facts::DAEMON)]
    Controller {
        /// The Unix socket to serve gRPC on.
        #[arg(long, value_name = "PATH")]
        socket: PathBuf,
        /// The directory of the cluster's file system in which file volumes are created.
        #[arg(long, value_name = "PATH", default_value = "/kubernetes", value_parser = files_dir)]
        files_dir: String,
        /// The name of the driver in Kubernetes. Each Cairn cluster needs its own.
        #[arg(long, value_name = "NAME", default_value = DRIVER_NAME, value_parser = driver_name)]
        driver_name: String,
        /// Puts all nodes in one topology segment, which capacity tracking needs. Give it to `csi node` too.
        #[arg(long)]
        topology: bool,
    },
    /// Serves the CSI Node service: formatting and mounting. Volumes keep working while it restarts.
    #[command(add = Facts::DAEMON)]
    Node {
        /// The Unix socket to serve gRPC on.
        #[arg(long, value_name = "PATH")]
        socket: PathBuf,
        /// The options that `csi devices` has too.
        #[command(flatten)]
        node: NodeArgs,
        /// Puts all nodes in one topology segment, which capacity tracking needs. Give it to `csi controller` too.
        #[arg(long)]
        topology: bool,
    },
    /// Serves the block devices of a node, which stall while it restarts, and mounts its file volumes.
    #[command(add = Facts::DAEMON)]
    Devices {
        /// The options that `csi node` has too.
        #[command(flatten)]
        node: NodeArgs,
        /// Volumes get the tag vm=PREFIX/NAMESPACE/POD. Give each Kubernetes cluster its own prefix.
        #[arg(long, value_name = "PREFIX", default_value = "k8s", value_parser = tag_prefix)]
        tag_prefix: String,
        /// Loads encryption keys from this directory, which has the secret of each under the name of the key.
        #[arg(long, value_name = "DIR")]
        keys_dir: Option<PathBuf>,
        /// Where the host's control groups are mounted. Mounts then leave those of this container, and outlive it.
        #[arg(long, value_name = "DIR")]
        cgroups: Option<PathBuf>,
    },
    /// Removes the devices of a `csi devices` that has ended, if the node shuts down.
    #[command(hide = true, add = Facts::DAEMON)]
    Guard(NodeArgs),
    /// Succeeds if a process of the driver answers.
    #[command(add = Facts::READS)]
    Probe {
        /// The socket of the controller or of the node plug-in.
        #[arg(long, value_name = "PATH", required_unless_present = "state_dir")]
        socket: Option<PathBuf>,
        /// The directory of `csi devices`.
        #[arg(long, value_name = "DIR", conflicts_with = "socket")]
        state_dir: Option<PathBuf>,
        /// Also requires that the controller reaches the cluster, or the node plug-in its device service.
        #[arg(long, conflicts_with = "state_dir")]
        ready: bool,
    },
    /// Takes a volume from its nodes and fences them, when Kubernetes is gone and cannot do that.
    #[command(add = Facts::changes("DELETE /csi/publications/{handle}", Destroys::Nothing))]
    Unpublish {
        /// The volume handle of its PersistentVolume, usually its global id.
        handle: String,
    },
}

/// The options in which the two processes of a node must agree.
#[derive(Args, Debug)]
pub struct NodeArgs {
    /// The name of this node in Kubernetes.
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    node_name: String,
    /// The directory in which `csi devices` has its sockets.
    #[arg(long, value_name = "DIR", default_value = "/run/cairn-csi")]
    state_dir: PathBuf,
    /// The name of the driver in Kubernetes. Each Cairn cluster needs its own.
    #[arg(long, value_name = "NAME", default_value = DRIVER_NAME, value_parser = driver_name)]
    driver_name: String,
}

/// It is also the prefix of a label, so it is a domain name.
fn driver_name(text: &str) -> Result<String> {
    let is_word = |word: &str| !word.is_empty() && word.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit());
    anyhow::ensure!(
        text.len() <= DRIVER_NAME_SIZE_MAX && text.split(['.', '-']).all(is_word),
        "expected a lowercase domain name of at most {DRIVER_NAME_SIZE_MAX} bytes, such as stor2.csi.cairn"
    );
    Ok(text.to_owned())
}

fn tag_prefix(text: &str) -> Result<String, String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "_-.".contains(c);
    if text.is_empty() || text.len() > TAG_PREFIX_SIZE_MAX || !text.chars().all(is_allowed) {
        return Err(format!("expected 1 to {TAG_PREFIX_SIZE_MAX} letters, digits and `_-.`"));
    }
    Ok(text.to_owned())
}

fn files_dir(text: &str) -> Result<String, String> {
    let names: Vec<&str> = text.split('/').filter(|name| !name.is_empty()).collect();
    let is_plain = !names.is_empty() && names.iter().all(|name| !matches!(*name, "." | ".."));
    if !text.starts_with('/') || !is_plain || text.len() > FILES_DIR_SIZE_MAX {
        return Err(format!("expected an absolute path below `/` of at most {FILES_DIR_SIZE_MAX} bytes"));
    }
    Ok(format!("/{}", names.join("/")))
}

/// Runs one of them until it is stopped.
pub fn run(context: &Context, command: &CsiCommand) -> Result<()> {
    match command {
        CsiCommand::Controller { socket, files_dir, driver_name, topology } => {
            let identity = Identity { driver_name: driver_name.clone(), has_topology: *topology };
            let files_dir = files_dir.clone();
            serve_controller(context, socket, controller::Settings { identity, parse: parse_settings, files_dir })
        }
        CsiCommand::Node { socket, node, topology } => block_on(async {
            let identity = Identity { driver_name: node.driver_name.clone(), has_topology: *topology };
            let stop = super::nbd::catch_stop_signal()?;
            let listener = cairn_csi::listen(socket)?;
            eprintln!("serving the CSI node plug-in on {}", socket.display());
            Ok(node::serve(&identity, &node.node_name, &node.state_dir, listener, stop).await?)
        }),
        CsiCommand::Devices { node, tag_prefix, keys_dir, cgroups } => {
            serve_devices(context, node, tag_prefix, keys_dir.clone(), cgroups.clone())
        }
        CsiCommand::Guard(node) => block_on(async {
            devices::guard(&node.state_dir, &node.driver_name, super::nbd::catch_stop_signal()?).await;
            Ok(())
        }),
        CsiCommand::Probe { socket: Some(socket), ready, .. } => block_on(async {
            anyhow::ensure!(cairn_csi::probe(socket).await? || !ready, "the plug-in answers, but is not ready");
            Ok(())
        }),
        CsiCommand::Probe { state_dir, .. } => Ok(devices::probe(state_dir.as_ref().expect("clap requires it"))?),
        CsiCommand::Unpublish { handle } => context.with_cluster(async |client, cluster| {
            Ok(cairn_csi::release(client, &Handle::attach(client, cluster).store(), handle).await?)
        }),
    }
}

fn serve_controller(context: &Context, socket: &Path, settings: controller::Settings) -> Result<()> {
    let mut config = context.client_config(SessionKind::Client, "csi controller")?;
    config.patience = PATIENCE_MAX;
    block_on_config(config, async |client| {
        let cluster = cairn_export::attach(&client);
        let signal = super::nbd::catch_stop_signal()?;
        let listener = cairn_csi::listen(socket)?;
        eprintln!("serving the CSI controller on {}", socket.display());
        let stop = or_revoked(signal, &client);
        controller::serve(Handle::attach(&client, &cluster), settings, listener, stop).await?;
        client.revoked().map_or(Ok(()), |session| Err(MdsError::SessionRevoked(session).into()))
    })
}

async fn or_revoked(signal: impl Future<Output = ()>, client: &LocalClient) {
    tokio::select! {
        biased;
        () = signal => {}
        _ = cairn_access::revoked(client) => {}
    }
}

fn parse_settings(words: &[String]) -> Result<VolumeChange, Box<dyn std::error::Error + Send + Sync>> {
    Ok(super::volume::settings::parse(words)?)
}

fn serve_devices(
    context: &Context,
    node: &NodeArgs,
    tag_prefix: &str,
    keys_dir: Option<PathBuf>,
    cgroups: Option<PathBuf>,
) -> Result<()> {
    let state_dir = std::path::absolute(&node.state_dir).context("resolve --state-dir")?;
    if state_dir.as_os_str().len() > STATE_DIR_SIZE_MAX {
        return Err(usage(format!("--state-dir holds Unix sockets, so it has at most {STATE_DIR_SIZE_MAX} bytes")));
    }
    let mut config = context.client_config(SessionKind::Client, &cairn_csi::service_purpose(&state_dir))?;
    config.patience = PATIENCE_MAX;
    let link_ip = context.own_ip()?;
    let mounter = devices::Mounter { cairn: context.command()?, cgroups };
    block_on_config(config.clone(), async |client| {
        let local = Local { cluster: cairn_export::attach(&client), client: client.clone() };
        let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&state_dir);
        created.with_context(|| format!("create {}", state_dir.display()))?;
        let driver_name = node.driver_name.clone();
        let node = node.node_name.clone();
        let tag_prefix = tag_prefix.to_owned();
        let options = devices::Options { config, driver_name, node, state_dir, tag_prefix, link_ip, keys_dir };
        devices::serve(&local, options, mounter, or_revoked(super::nbd::catch_stop_signal()?, &client)).await?;
        client.revoked().map_or(Ok(()), |session| Err(MdsError::SessionRevoked(session).into()))
    })
}

fn block_on(work: impl Future<Output = Result<()>>) -> Result<()> {
    tokio::runtime::Builder::new_current_thread().enable_all().build().context("start the runtime")?.block_on(work)
}
