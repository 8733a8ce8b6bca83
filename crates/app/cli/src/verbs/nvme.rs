//! `cairn nvme …`: NVMe/TCP subsystems, and the gateway that serves them.

mod gateway;
mod members;

use crate::report::Report;
use cairn_admin::hardening::UnsafeSetting;
use cairn_command::facts::{Destroys, Facts};
pub use members::{HostCommand, NamespaceCommand};

use super::initiator;
use super::nbd::local_users::AllowGroup;
use super::nbd::stop_signal;
use super::nbd::threads::{self, Threads};
use crate::context::Context;
use crate::table::print_table;
use anyhow::{Context as _, Result};
use cairn_client::{ClientConfig, LocalClient, PATIENCE_MAX};
use cairn_export::Cluster;
use cairn_nvme::config::{self, NewSecret, NewSubsystem, Subsystem, SubsystemChange};
use cairn_nvme::{Follower, PORT_DEFAULT, Server, ServerConfig};
use cairn_service::{Handle, Local, VolumeThreads};
use cairn_target::GatewayOptions;
use cairn_types::format_size;
use cairn_wire::mds::{MdsError, SessionKind};
use clap::Subcommand;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;
use tokio::net::TcpListener;

/// How long operations in progress may take when the gateway is told to stop.
const STOP_GRACE: Duration = Duration::from_secs(2);

/// What `cairn nvme` does. A subsystem is given by its name or its NQN.
#[derive(Subcommand, Debug)]
pub enum Action {
    /// Creates a subsystem, which is stopped until `start`, and prints how hosts connect with their secrets.
    #[command(add = Facts::changes("POST /nvme/subsystems", Destroys::Nothing))]
    Create {
        /// A name that begins with `nqn.` is also the NQN; otherwise the NQN is generated.
        name: String,
        /// NQN of a host that may connect; several allowed. Without any, only loopback connections are accepted.
        #[arg(long = "host", value_name = "NQN", value_delimiter = ',')]
        hosts: Vec<String>,
        /// Admits any host NQN from any address. All hosts then share one secret.
        #[arg(long, conflicts_with = "hosts")]
        allow_any_host: bool,
        /// Hosts need no secret, so whoever claims an allowed NQN can read and write the volumes.
        #[arg(long)]
        no_secret: bool,
        /// Starts the subsystem at once.
        #[arg(long)]
        start: bool,
    },
    /// Lists the subsystems, or shows one.
    #[command(add = Facts::READS)]
    List {
        /// The subsystem to show.
        name: Option<String>,
    },
    /// Shows a subsystem with its namespaces.
    #[command(add = Facts::READS)]
    Show {
        /// The subsystem.
        name: String,
    },
    /// Changes who may use a subsystem. Hosts that lose access are disconnected.
    #[command(group(clap::ArgGroup::new("change").required(true).multiple(true)))]
    #[command(add = Facts::changes("PATCH /nvme/subsystems/{name}", Destroys::Nothing))]
    Set {
        /// The subsystem.
        name: String,
        /// Whether any host NQN is admitted, from any address.
        #[arg(long, group = "change", value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
        allow_any_host: Option<bool>,
        /// Replaces the allowed hosts; an empty value removes all.
        #[arg(long, group = "change", value_name = "NQN", value_delimiter = ',')]
        hosts: Option<Vec<String>>,
        /// Deletes the secrets, so that hosts need none.
        #[arg(long, group = "change")]
        no_secret: bool,
    },
    /// Gives hosts new secrets, which apply to new connections. The first secrets of a subsystem disconnect its hosts.
    #[command(add = Facts::changes("PUT /nvme/subsystems/{name}/secret", Destroys::Nothing))]
    SetSecret {
        /// The subsystem.
        name: String,
        /// The allowed host that gets them. Default: all.
        #[arg(long, value_name = "NQN")]
        host: Option<String>,
        /// File with the host's secret, as `nvme gen-dhchap-key` prints it. Default: a generated one.
        #[arg(long, value_name = "FILE")]
        secret_file: Option<PathBuf>,
        /// File with the secret that the gateways prove to the host. Default: a generated one.
        #[arg(long, value_name = "FILE")]
        controller_secret_file: Option<PathBuf>,
    },
    /// Prints the commands that connect a Linux host, with its secrets.
    #[command(add = Facts::READS)]
    Initiator {
        /// The subsystem.
        name: String,
        /// The allowed host. Default: each.
        #[arg(long, value_name = "NQN")]
        host: Option<String>,
    },
    /// Makes all gateways serve a subsystem.
    #[command(add = Facts::changes("PATCH /nvme/subsystems/{name}", Destroys::Nothing))]
    Start {
        /// The subsystem.
        name: String,
    },
    /// Disconnects the hosts of a subsystem and closes its volumes.
    #[command(add = Facts::changes("PATCH /nvme/subsystems/{name}", Destroys::Nothing))]
    Stop {
        /// The subsystem.
        name: String,
    },
    /// Deletes a stopped subsystem. Its volumes are kept.
    #[command(add = Facts::changes("DELETE /nvme/subsystems/{name}", Destroys::Nothing))]
    Delete {
        /// The subsystem.
        name: String,
        /// Deletes it even if it is running.
        #[arg(long)]
        force: bool,
    },
    /// Manages the namespaces of subsystems.
    #[command(subcommand)]
    Namespace(NamespaceCommand),
    /// Manages the hosts that may connect to subsystems.
    #[command(subcommand)]
    Host(HostCommand),
    /// Lists the gateways, and removes retired ones.
    #[command(subcommand)]
    Gateway(gateway::GatewayCommand),
    /// Serves all running subsystems, and discovery, until it is stopped. Run it on several hosts for multipath.
    #[command(add = Facts::DAEMON)]
    Serve {
        /// TCP address to listen on; several allowed.
        #[arg(long, default_value = "127.0.0.1:4420", value_delimiter = ',')]
        listen: Vec<String>,
        /// How many threads serve the volumes.
        #[command(flatten)]
        threads: Threads,
        #[command(flatten)]
        allow_group: AllowGroup,
    },
}

/// Runs one of them.
pub fn run(context: &Context, command: &Action) -> Result<Report> {
    let Action::Serve { listen, threads, allow_group } = command else {
        return context
            .with_cluster(async |client, cluster| configure(&Handle::attach(client, cluster), cluster, command).await);
    };
    let addresses = listen.iter().map(|text| crate::address::listen(text, PORT_DEFAULT)).collect::<Result<Vec<_>>>()?;
    // As a service it may start together with the whole cluster.
    let config = ClientConfig { patience: PATIENCE_MAX, ..context.client_config(SessionKind::Client, "nvme")? };
    let own_ip = context.own_ip()?;
    threads
        .run(&config, async |client, threads| {
            serve(client, &config, threads, &addresses, own_ip, allow_group.users()).await
        })
        .map(Report::from)
}

async fn configure(handle: &Handle, cluster: &Cluster, command: &Action) -> Result<Report> {
    let running = |running| SubsystemChange { running: Some(running), ..SubsystemChange::default() };
    let subsystem = match command {
        Action::Create { name, hosts, allow_any_host, no_secret, start } => {
            let new = NewSubsystem {
                name: name.clone(),
                hosts: hosts.clone(),
                allow_any_host: *allow_any_host,
                no_secret: *no_secret,
                running: *start,
            };
            config::create(handle, &new).await?
        }
        Action::SetSecret { name, host, secret_file, controller_secret_file } => {
            let read = |file: &Option<PathBuf>| file.as_deref().map(crate::input::secret).transpose();
            let new = NewSecret {
                host: host.clone(),
                secret: read(secret_file)?,
                controller_secret: read(controller_secret_file)?,
            };
            let subsystem = config::set_secret(handle, name, &new).await?;
            return report_with_logins(handle, subsystem, host.as_slice()).await;
        }
        Action::Initiator { name, host } => {
            return instructions(handle, name, host.as_slice()).await.map(initiator::report);
        }
        Action::List { name: Some(name) } | Action::Show { name } => config::get(handle, name).await?,
        Action::List { name: None } => return Ok(Report::new(config::list(handle).await?, |all| print_list(&all))),
        Action::Set { name, allow_any_host, hosts, no_secret } => {
            let hosts = hosts.as_ref().map(|hosts| hosts.iter().filter(|host| !host.is_empty()).cloned().collect());
            config::update(
                handle,
                name,
                &SubsystemChange { running: None, allow_any_host: *allow_any_host, hosts, no_secret: *no_secret },
            )
            .await?
        }
        Action::Start { name } => config::update(handle, name, &running(true)).await?,
        Action::Stop { name } => config::update(handle, name, &running(false)).await?,
        Action::Delete { name, force } => return Ok(config::delete(handle, name, *force).await?.into()),
        Action::Namespace(command) => return members::namespace(handle, cluster, command).await,
        Action::Host(command) => return members::host(handle, command).await,
        Action::Gateway(command) => return gateway::run(handle, command).await,
        Action::Serve { .. } => unreachable!("`run` serves"),
    };
    if subsystem.running && !subsystem.has_secret && !matches!(command, Action::List { .. } | Action::Show { .. }) {
        super::hardening::warn(&handle.store(), UnsafeSetting::NVME).await;
    }
    match command {
        Action::Create { .. } | Action::Set { .. } => report_with_logins(handle, subsystem, &[]).await,
        _ => Ok(report(subsystem)),
    }
}

/// For the given hosts, or without any for all.
async fn instructions(handle: &Handle, name: &str, hosts: &[String]) -> Result<cairn_target::Instructions> {
    let mut all = config::instructions(handle, name, true).await?;
    let is_named = |login: &cairn_target::Login| login.name.as_ref().is_some_and(|name| hosts.contains(name));
    let has_own = all.logins.iter().any(is_named);
    all.logins.retain(|login| hosts.is_empty() || if has_own { is_named(login) } else { login.name.is_none() });
    anyhow::ensure!(!all.logins.is_empty(), "subsystem {name} does not allow that host");
    Ok(all)
}

async fn report_with_logins(handle: &Handle, subsystem: Subsystem, hosts: &[String]) -> Result<Report> {
    let script = initiator::script(&instructions(handle, &subsystem.name, hosts).await?);
    Ok(Report::new(subsystem, move |it| {
        print_subsystem(&it);
        initiator::show(&script);
    }))
}

fn report(subsystem: Subsystem) -> Report {
    Report::new(subsystem, |it| print_subsystem(&it))
}

fn state(subsystem: &Subsystem) -> &'static str {
    if subsystem.running { "running" } else { "stopped" }
}

fn access(subsystem: &Subsystem, hosts: String) -> String {
    match subsystem {
        Subsystem { allow_any_host: true, .. } => "any".to_owned(),
        _ if subsystem.hosts.is_empty() => "loopback only".to_owned(),
        _ => hosts,
    }
}

fn print_list(subsystems: &[Subsystem]) {
    let row = |it: &Subsystem| {
        let hosts = access(it, it.hosts.len().to_string());
        [it.name.clone(), state(it).to_owned(), it.namespaces.len().to_string(), hosts, it.nqn.clone()]
    };
    print_table(["NAME", "STATE", "NAMESPACES", "HOSTS", "NQN"], subsystems.iter().map(row));
}

fn print_subsystem(subsystem: &Subsystem) {
    println!("name   {}\nnqn    {}\nstate  {}", subsystem.name, subsystem.nqn, state(subsystem));
    println!("hosts  {}", access(subsystem, subsystem.hosts.join("\n       ")));
    println!("secret {}", if subsystem.has_secret { "DH-HMAC-CHAP" } else { "none" });
    let rows = subsystem.namespaces.iter().map(|it| {
        let size = it.size.map_or("-".to_owned(), |size| format_size(size).to_string());
        let volume = it.volume.clone().unwrap_or_else(|| format!("(volume {} was deleted)", it.volume_id));
        let mode = if it.read_only { "read-only" } else { "read-write" };
        [it.id.to_string(), size, it.block_size.to_string(), mode.to_owned(), volume]
    });
    if !subsystem.namespaces.is_empty() {
        println!();
        print_table(["NSID", "SIZE", "BLOCK", "ACCESS", "VOLUME"], rows);
    }
}

async fn serve(
    client: LocalClient,
    config: &ClientConfig,
    threads: &VolumeThreads,
    addresses: &[SocketAddr],
    own_ip: IpAddr,
    local_users: cairn_listen::LocalUsers,
) -> Result<()> {
    // The first poll installs the handlers: whoever sees the gateway listen can stop it cleanly.
    let mut stop = std::pin::pin!(stop_signal());
    if let std::task::Poll::Ready(stopped) = futures::poll!(&mut stop) {
        return stopped;
    }
    let mut listeners = Vec::new();
    let mut portals = Vec::new();
    for address in addresses {
        let failed = || format!("listen on {address}");
        let listener = TcpListener::bind(address).await.with_context(failed)?;
        let ip = if address.ip().is_unspecified() { own_ip } else { address.ip() };
        portals.push(SocketAddr::new(ip, listener.local_addr()?.port()));
        listeners.push(listener);
    }
    let local = Local { cluster: cairn_export::attach(&client), client };
    let handle = Handle::attach(&local.client, &local.cluster);
    let start = cairn_alerts::PortStart::prepare(handle.store(), "nvme", config.host).await?;
    let first = portals.first().copied();
    let options = GatewayOptions { protocol: "nvme", portals, link_ip: own_ip };
    let gateway = cairn_target::Gateway::start(&local, config, options).await?.with_threads(threads, config).await?;
    if let Some(address) = first {
        cairn_env_real::spawn_local(start.announce(address));
    }
    tokio::task::spawn_local(cairn_service::duty::publish(handle.store(), "nvme"));
    let server = Server::new(ServerConfig { port: gateway.port(), local_users, ..ServerConfig::default() });
    let follower = Follower::start(server.clone(), gateway.clone(), &handle).await?;
    for listener in listeners {
        eprintln!("serving NVMe/TCP on {}", listener.local_addr()?);
        cairn_env_real::spawn_local(server.clone().serve(listener));
    }
    crate::readiness::report_serving();
    let stopped = tokio::select! {
        biased;
        stopped = stop => stopped,
        () = follower.run() => Ok(()),
        error = threads::revoked(&local.client, threads) => Err(error),
    };
    server.shutdown(STOP_GRACE).await;
    gateway.stop().await;
    local.client.revoked().map_or(stopped, |session| Err(MdsError::SessionRevoked(session).into()))
}
