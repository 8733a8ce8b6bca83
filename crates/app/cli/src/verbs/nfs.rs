//! `cairn nfs …`: NFS exports, and the server that serves them.

use super::nbd::local_users::AllowGroup;
use super::nbd::stop_signal;
use super::nfs_clients::{self, ClientCommand};
use crate::context::{Context, block_on_config};
use crate::mounted_paths::DirectoryArg;
use crate::report::Report;
use crate::thing::Thing;
use anyhow::{Context as _, Result};
use cairn_client::cluster::host_name;
use cairn_client::{ClientConfig, LocalClient, PATIENCE_MAX};
use cairn_command::facts::{Destroys, Facts};
use cairn_nfs::config::{self, Export, ExportChange, NewExport};
use cairn_nfs::{PORT_DEFAULT, PORT_MAPPER_PORT, Server};
use cairn_service::Handle;
use cairn_vfs::client::ClientBackend;
use cairn_wire::mds::{MdsError, SessionKind};
use clap::{Args, Subcommand};
use std::net::SocketAddr;
use std::rc::Rc;
use tokio::net::TcpListener;

const EXPORT: Thing = Thing::new("nfs export", "export").by(&["path"]);

/// What `cairn nfs` does.
#[derive(Subcommand, Debug)]
pub enum NfsCommand {
    /// Manages the directories that clients may mount.
    #[command(subcommand)]
    Export(ExportCommand),
    /// Shows the NFSv4 clients and their locks, and evicts them.
    #[command(subcommand)]
    Client(ClientCommand),
    /// Serves all exports until it is stopped. NFS 3, 4.1 and 4.2 and MOUNT use the same port.
    #[command(add = Facts::DAEMON)]
    Serve {
        /// TCP address to listen on; several allowed.
        #[arg(long, default_value = "127.0.0.1:2049", value_delimiter = ',')]
        listen: Vec<String>,
        /// The name under which the locks of its clients are kept. A server takes over the clients of a stopped one of
        /// the same name. Default: made of this host and the address.
        #[arg(long, overrides_with = "name")]
        name: Option<String>,
        #[command(flatten)]
        allow_group: AllowGroup,
    },
}

/// What `cairn nfs export` does.
#[derive(Subcommand, Debug)]
pub enum ExportCommand {
    /// Exports a directory.
    #[command(add = Facts::changes("POST /nfs/exports", Destroys::Nothing))]
    Create {
        /// The directory and its options.
        #[command(flatten)]
        export: ExportArgs,
        /// Replaces the settings if the directory is already exported. Clients stay mounted.
        #[arg(long)]
        replace: bool,
    },
    /// Changes the given options of an export. `--read-only=false` and the like switch one off.
    #[command(add = Facts::changes("PATCH /nfs/exports/{id}", Destroys::Nothing))]
    Set(ExportArgs),
    /// Lists the exports.
    #[command(add = Facts::READS)]
    List,
    /// Shows one export.
    #[command(add = Facts::READS)]
    Show {
        /// The exported directory.
        #[arg(add = DirectoryArg::Always)]
        path: String,
    },

    /// Removes an export. Its files are kept, and its clients lose access at once.
    #[command(add = Facts::changes("DELETE /nfs/exports/{id}", Destroys::Nothing))]
    Delete {
        /// The exported directory.
        #[arg(add = DirectoryArg::Always)]
        path: String,
    },
}

/// A directory, and the options of its export.
#[derive(Args, Debug)]
pub struct ExportArgs {
    /// The directory, relative to the cluster's root or on a mount.
    #[arg(add = DirectoryArg::Always)]
    path: String,
    /// Address or network of clients, such as 10.0.0.0/24; several allowed. Without any, or with '', only loopback
    /// connections are accepted.
    #[arg(long = "network", value_name = "NETWORK", value_delimiter = ',')]
    networks: Option<Vec<String>>,
    /// Refuses changes.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    read_only: Option<bool>,
    /// Lets root on a client act as root. By default it is mapped to user and group 65534.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    no_root_squash: Option<bool>,
    /// Accepts calls from ports above 1023 too. Any user of a client can then act as any other.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    any_port: Option<bool>,
}

impl ExportArgs {
    fn change(&self) -> ExportChange {
        ExportChange {
            networks: self.networks.as_ref().map(|all| all.iter().filter(|it| !it.is_empty()).cloned().collect()),
            read_only: self.read_only,
            root_squash: self.no_root_squash.map(|is_trusted| !is_trusted),
            privileged_ports: self.any_port.map(|is_any| !is_any),
        }
    }
}

/// Runs one of them.
pub fn run(context: &Context, command: &NfsCommand) -> Result<Report> {
    let (listen, name, allow_group) = match command {
        NfsCommand::Serve { listen, name, allow_group } => (listen, name, allow_group),
        NfsCommand::Client(command) => return nfs_clients::run(context, command),
        NfsCommand::Export(command) => {
            return context
                .with_cluster(async |client, cluster| configure(&Handle::attach(client, cluster), command).await);
        }
    };
    let addresses = listen.iter().map(|text| crate::address::listen(text, PORT_DEFAULT)).collect::<Result<Vec<_>>>()?;
    // As a service it may start together with the whole cluster.
    let config = ClientConfig { patience: PATIENCE_MAX, ..context.client_config(SessionKind::Client, "nfs")? };
    let own_ip = context.own_ip()?;
    let host_id = context.host()?.to_string();
    let name_at = |address| name.clone().unwrap_or_else(|| default_name(&host_name(), &host_id, address));
    cairn_target::ForwardPorts::of_process()?;
    block_on_config(config, async |client| {
        let backend = ClientBackend::new(client.clone()).sharing(own_ip);
        serve(client, backend, &addresses, allow_group.users(), name_at).await.map(Report::from)
    })
}

async fn configure(handle: &Handle, command: &ExportCommand) -> Result<Report> {
    let (args, replace) = match command {
        ExportCommand::Create { export, replace } => (export, *replace),
        ExportCommand::Set(args) => return Ok(report(config::set(handle, &args.path, args.change()).await?)),
        ExportCommand::List => return list(handle).await,
        ExportCommand::Show { path } => return EXPORT.show(config::list(handle).await?, path),
        ExportCommand::Delete { path } => return Ok(config::remove(handle, path).await?.into()),
    };
    let ExportChange { networks, read_only, root_squash, privileged_ports } = args.change();
    let networks = networks.unwrap_or_default();
    let read_only = read_only == Some(true);
    let new = NewExport { path: args.path.clone(), networks, read_only, root_squash, privileged_ports, replace };
    Ok(report(config::add(handle, &new).await?))
}

fn report(export: Export) -> Report {
    Report::new(export, |export| print_table(&[export]))
}

async fn list(handle: &Handle) -> Result<Report> {
    let note = |Export { id, path, .. }| {
        format!("the exported directory {path:?} was deleted; `cairn nfs export delete {id}` removes its export")
    };
    let notes: Vec<String> = config::list_orphaned(handle).await?.into_iter().map(note).collect();
    Ok(Report::new(config::list(handle).await?, |all| print_table(&all)).remarks("note", notes))
}

fn print_table(exports: &[Export]) {
    let row = |it: &Export| {
        let access = if it.read_only { "read-only" } else { "read-write" };
        let root = if it.root_squash { "squashed" } else { "trusted" };
        let ports = if it.privileged_ports { "privileged" } else { "any" };
        let networks = if it.networks.is_empty() { "loopback only".to_owned() } else { it.networks.join(" ") };
        [it.path.clone(), access.to_owned(), root.to_owned(), ports.to_owned(), networks]
    };
    crate::table::print_table(["PATH", "ACCESS", "ROOT", "PORTS", "NETWORKS"], exports.iter().map(row));
}

/// The id tells hosts of one name apart, and the address the servers of one host.
fn default_name(host: &str, host_id: &str, address: SocketAddr) -> String {
    let name = format!("{host:.32}.{}-{}.{host_id:.8}", address.ip(), address.port());
    name.replace(|it: char| !it.is_ascii_alphanumeric() && it != '.', "-")
}

async fn serve(
    client: LocalClient,
    backend: ClientBackend,
    addresses: &[SocketAddr],
    local_users: cairn_listen::LocalUsers,
    name_at: impl Fn(SocketAddr) -> String,
) -> Result<()> {
    // The first poll installs the handlers: whoever sees the server listen can stop it cleanly.
    let mut stop = std::pin::pin!(stop_signal());
    if let std::task::Poll::Ready(stopped) = futures::poll!(&mut stop) {
        return stopped;
    }
    let mut listeners = Vec::new();
    for address in addresses {
        let failed = || format!("listen on {address}");
        listeners.push(TcpListener::bind(address).await.with_context(failed)?);
    }
    let bound = listeners.iter().map(TcpListener::local_addr).collect::<Result<Vec<_>, _>>()?;
    let main = bound.iter().find(|it| it.port() != PORT_MAPPER_PORT).or(bound.first());
    let main = *main.context("no address to listen on")?;
    let handle = Handle::attach(&client, &cairn_export::attach(&client));
    let mut server = Server::start_named(&handle, Rc::new(backend), main.port(), &name_at(main)).await?;
    tokio::task::spawn_local(cairn_nfs::run_reaper(handle.clone()));
    tokio::task::spawn_local(cairn_service::duty::publish(handle.store(), "nfs"));
    cairn_env_real::spawn_local(cairn_alerts::announce(handle.store(), "nfs", main));
    for listener in &listeners {
        eprintln!("serving NFS on {}", listener.local_addr()?);
    }
    crate::readiness::report_serving();
    let stopped = tokio::select! {
        biased;
        stopped = stop => stopped,
        () = server.run(listeners, local_users) => Ok(()),
    };
    server.stop().await;
    client.revoked().map_or(stopped, |session| Err(MdsError::SessionRevoked(session).into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_name_has_the_host_its_id_and_the_address() {
        let name = |host, address: &str| default_name(host, "5d1c0b7e9a3f4c62", address.parse().unwrap());
        assert_eq!(name("node1", "0.0.0.0:2049"), "node1.0.0.0.0-2049.5d1c0b7e");
        assert_eq!(name("a/ü", "[fd00::1]:2050"), "a--.fd00--1-2050.5d1c0b7e");
    }
}
