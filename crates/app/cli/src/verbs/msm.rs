//! `cairn msm`, `cairn witness` and `cairn --msm`: the multi-system manager and its witness.

use super::clusters::{mirrors, multi, or_dash, with_site};
use super::diagnose::print_table;
use crate::Verb;
use crate::context::Context;
use crate::exit::usage;
use crate::report::Report;
use crate::thing::Thing;
use crate::units::format_time;
use anyhow::{Context as _, Result};
use cairn_admin::access::Role;
use cairn_bridge::manager::{
    self, Connection, ManagedCluster, ManagerOverview, ManagerReply, ManagerRequest, ManagerStatus, ManagerToken,
    NewRegistration, PORT_DEFAULT, PairSide, Question, WitnessEvent,
};
use cairn_command::facts::{Destroys, Facts, Mark};
use cairn_listen::Tls;
use cairn_msm::{ADMIN_TOKEN_FILE, JOIN_TOKEN_FILE, Manager};
use cairn_types::{Timestamp, format_size};
use clap::{Args, Subcommand};
use std::path::PathBuf;
use std::time::Duration;

const USER: Thing = Thing::new("msm user", "user");

const QUESTION_TIME_MAX: Duration = Duration::from_secs(30);
/// A command may wait for a job.
const COMMAND_TIME_MAX: Duration = Duration::from_secs(86_400);

/// Commands for the manager.
#[derive(Subcommand, Debug)]
pub enum ManagerCommand {
    /// Runs a manager. It needs no cluster on its machine.
    #[command(add = Facts::DAEMON)]
    Serve(ServeArgs),
    /// Registers this cluster with a manager, whose users can then manage it.
    #[command(add = Facts::changes("PUT /msm", Destroys::Nothing))]
    Register {
        /// The manager, as HOST or HOST:PORT.
        address: String,
        /// The content of the file join-token in the manager's directory, or `-` to read it from standard input.
        #[arg(long, add = Mark::Secret)]
        token: String,
        /// The name of this cluster at the manager. Default: its own.
        #[arg(long)]
        name: Option<String>,
    },
    /// Ends the registration of this cluster, and with it automatic failover.
    #[command(add = Facts::changes("DELETE /msm", Destroys::Nothing))]
    Unregister,
    /// Shows the clusters of the manager, and their replications.
    #[command(add = Facts::READS)]
    Status,
    /// With --msm: removes a cluster that cannot unregister itself.
    #[command(
        add = Facts::changes_without_route("it changes the files of a manager, and no cluster", Destroys::Nothing)
    )]
    Forget {
        /// Name of the cluster.
        name: String,
    },
    /// With --msm: manages the users of the manager.
    #[command(subcommand)]
    User(ManagerUserCommand),
}

/// Commands for the users of a manager.
#[derive(Subcommand, Debug)]
pub enum ManagerUserCommand {
    /// Creates a user, and prints the token with which the user logs in.
    #[command(
        add = Facts::changes_without_route("it changes the files of a manager, and no cluster", Destroys::Nothing)
    )]
    Create {
        /// Name of the user.
        name: String,
        /// The role in every cluster: viewer, operator or admin.
        #[arg(long)]
        role: Role,
    },
    /// Lists the users.
    #[command(add = Facts::READS)]
    List,
    /// Shows one user.
    #[command(add = Facts::READS)]
    Show {
        /// Name of the user.
        name: String,
    },
    /// Deletes a user.
    #[command(
        add = Facts::changes_without_route("it changes the files of a manager, and no cluster", Destroys::Nothing)
    )]
    Delete {
        /// Name of the user.
        name: String,
    },
}

/// Commands for the witness.
#[derive(Subcommand, Debug)]
pub enum WitnessCommand {
    /// Lets the manager decide failovers. Run it in both clusters.
    #[command(add = Facts::changes("PUT /witness", Destroys::Nothing))]
    Enable,
    /// Turns automatic failover off. Replication goes on.
    #[command(add = Facts::changes("PUT /witness", Destroys::Nothing))]
    Disable,
    /// Shows the witness, and which volumes would fail over.
    #[command(add = Facts::READS.for_viewers())]
    Status,
    /// Shows the connections and decisions of the witness.
    #[command(add = Facts::READS)]
    Log,
}

/// Options of `msm serve`.
#[derive(Args, Debug)]
pub struct ServeArgs {
    /// Directory for its keys, registrations and users. It is created if it does not exist.
    #[arg(long)]
    dir: PathBuf,
    /// Address to listen on, `IP[:PORT]`.
    #[arg(long, value_name = "ADDR", default_value = "0.0.0.0:18018")]
    listen: String,
    /// Name of the group of clusters, for a new directory. Default: `default`.
    #[arg(long, value_name = "NAME")]
    group: Option<String>,
    /// Certificate chain for browsers, in PEM format. Default: a self-signed one in the directory.
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// Private key of the certificate, in PEM format.
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
}

/// Runs an `msm` command in this host's cluster.
pub fn run(context: &Context, command: &ManagerCommand) -> Result<Report> {
    match command {
        ManagerCommand::Serve(args) => serve(args).map(Report::from),
        ManagerCommand::Register { address, token, name } => {
            let mut new = NewRegistration { address: address.clone(), token: token.clone(), name: name.clone() };
            if token == "-" {
                new.token = crate::input::text("-".as_ref())?;
            }
            with_site(context, async |site| manager::register(site, new).await).map(changed)
        }
        ManagerCommand::Unregister => {
            Ok(Report::done().remarks("note", with_site(context, async |site| manager::unregister(site).await)?))
        }
        ManagerCommand::Status => {
            Ok(Report::new(with_site(context, async |site| manager::status(site).await)?, |it| {
                print_status(&it, false)
            }))
        }
        ManagerCommand::Forget { .. } | ManagerCommand::User(_) => {
            Err(usage("name the manager first: cairn --msm ADDR msm ..."))
        }
    }
}

/// Runs a `witness` command in this host's cluster.
pub fn witness(context: &Context, command: &WitnessCommand) -> Result<Report> {
    let switch =
        |is_enabled| with_site(context, async |site| manager::set_witness(site, is_enabled).await).map(changed);
    match command {
        WitnessCommand::Enable => switch(true),
        WitnessCommand::Disable => switch(false),
        WitnessCommand::Status => {
            Ok(Report::new(with_site(context, async |site| manager::status(site).await)?, |it| print_status(&it, true)))
        }
        WitnessCommand::Log => with_site(context, async |site| manager::witness_log(site).await).map(log_table),
    }
}

fn runtime() -> Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build().context("start the runtime")
}

fn serve(args: &ServeArgs) -> Result<()> {
    let addr = crate::context::address(&args.listen, PORT_DEFAULT)?;
    let manager = Manager::open(&args.dir, args.group.as_deref())?;
    let tls = match args.tls_cert.as_deref().zip(args.tls_key.as_deref()) {
        Some((certificate, key)) => Tls::load(certificate, key)?,
        None => {
            let names = [cairn_client::cluster::host_name(), "localhost".to_owned(), addr.ip().to_string()];
            manager.certificate(names.into_iter().filter(|name| name.is_ascii() && name != "0.0.0.0").collect())?
        }
    };
    let served = cairn_env_real::block_on_local(async {
        let mut stop = std::pin::pin!(super::nbd::stop_signal());
        if let std::task::Poll::Ready(stopped) = futures::poll!(&mut stop) {
            return stopped;
        }
        let listener = tokio::net::TcpListener::bind(addr).await.with_context(|| format!("listen on {addr}"))?;
        let [join, admin] = [JOIN_TOKEN_FILE, ADMIN_TOKEN_FILE].map(|name| crate::quote::shell(args.dir.join(name)));
        eprintln!("the multi-system manager listens on https://{}", listener.local_addr()?);
        eprintln!("clusters register with the token in {join}; log in with the one in {admin}");
        tokio::select! {
            stopped = stop => stopped,
            () = cairn_msm::serve(manager, listener, tls) => Ok(()),
        }
    });
    served.context("start the runtime")?
}

/// The arguments without those that choose the manager and the cluster.
fn forwarded_words() -> Vec<String> {
    let mut words = multi::own_words();
    match words.iter().position(|word| word == "--msm" || word.starts_with("--msm=")) {
        Some(at) if words[at] == "--msm" => drop(words.drain(at..at + 2)),
        Some(at) => drop(words.remove(at)),
        None => {}
    }
    words
}

/// Runs a command at a manager, or through it in the cluster that `-c` names.
pub fn route(context: &Context, address: &str, verb: &Verb) -> Result<Report> {
    use {ManagerCommand as M, ManagerUserCommand as U};
    let question = match verb {
        Verb::Msm(M::Status) => Question::Overview,
        Verb::Witness(WitnessCommand::Log) => Question::WitnessLog,
        Verb::Msm(M::Forget { name }) => Question::Forget { cluster: name.clone() },
        Verb::Msm(M::User(U::List | U::Show { .. })) => Question::Users,
        Verb::Msm(M::User(U::Delete { name })) => Question::DeleteUser { name: name.clone() },
        Verb::Msm(M::User(U::Create { name, role })) => Question::CreateUser { name: name.clone(), role: *role },
        _ if !context.is_named() => return Err(usage("name the cluster with -c NAME; `msm status` lists them")),
        _ => Question::Command { cluster: context.name()?.to_owned(), words: forwarded_words() },
    };
    let token =
        std::env::var("CAIRN_MSM_TOKEN").map_err(|_| usage("set CAIRN_MSM_TOKEN to your token of the manager"))?;
    let address = manager::address(address)?;
    let token = ManagerToken::parse(&token).context("read CAIRN_MSM_TOKEN")?;
    let limit = if matches!(question, Question::Command { .. }) { COMMAND_TIME_MAX } else { QUESTION_TIME_MAX };
    let request = ManagerRequest::Ask { secret: Some(token.secret.clone()), question };
    let reply =
        runtime()?.block_on(async { Connection::as_user(&address, &token).await?.call(&request, limit).await })?;
    Ok(match reply {
        ManagerReply::Output(output) => multi::relay(&output),
        ManagerReply::Overview(overview) => Report::new(overview, |it| print_overview(&it)),
        ManagerReply::WitnessLog(log) => log_table(log),
        ManagerReply::Users(users) => {
            let users = Vec::from_iter(users.into_iter().map(|(name, role)| ManagerUser { name, role }));
            match verb {
                Verb::Msm(M::User(U::Show { name })) => USER.show(users, name)?,
                _ => Report::table(users, ["NAME", "ROLE"], |it| [it.name.clone(), it.role.to_string()]),
            }
        }
        ManagerReply::Token(token) => Report::text(serde_json::json!({"token": token}), crate::quote::escape(&token)),
        ManagerReply::Done => Report::done(),
        ManagerReply::Registered { .. } | ManagerReply::Verdicts(_) => return Err(manager::unexpected().into()),
    })
}

#[derive(serde::Serialize)]
struct ManagerUser {
    name: String,
    role: Role,
}

fn log_table(log: Vec<WitnessEvent>) -> Report {
    Report::table(log, ["TIME", "EVENT"], |it| [format_time(Timestamp::from_nanos(it.time_ns)), it.text.clone()])
}

/// The text leaves the mirrors out, because they have yet to follow the change.
fn changed(status: ManagerStatus) -> Report {
    Report::new(status, |status| print_status(&ManagerStatus { mirrors: Vec::new(), ..status }, true))
}

fn print_status(status: &ManagerStatus, is_about_witness: bool) {
    match status.address.as_ref().zip(status.group.as_ref()) {
        Some((address, group)) => {
            let state = status.error.as_deref().unwrap_or("it answers");
            println!("{}", crate::quote::escape(&format!("Manager: {address}, group {group}; {state}")));
        }
        None => println!("Manager: none; see `cairn msm register`"),
    }
    println!("Witness: {}", if status.witness_enabled { "enabled" } else { "disabled" });
    if is_about_witness && !status.mirrors.is_empty() {
        println!();
        mirrors::print(&status.mirrors);
    }
    if let Some(overview) = status.overview.as_ref().filter(|_| !is_about_witness) {
        println!();
        print_overview(overview);
    }
}

fn print_overview(overview: &ManagerOverview) {
    let milliseconds = |us: f64| format!("{:.2} ms", us / 1000.0);
    let cluster = |it: &ManagedCluster| {
        let summary = it.summary.as_ref().filter(|_| it.connected);
        [
            it.name.clone(),
            summary.map_or("unreachable".to_owned(), |it| it.health.clone()),
            or_dash(summary.map(|it| format!("{} of {}", format_size(it.used), format_size(it.capacity)))),
            or_dash(summary.map(|it| it.alert_count)),
            or_dash(summary.and_then(|it| it.read_latency_us).map(milliseconds)),
            or_dash(summary.and_then(|it| it.write_latency_us).map(milliseconds)),
            or_dash(it.witness_round_trip_us.map(|us| milliseconds(us as f64))),
        ]
    };
    print_table(
        ["CLUSTER", "HEALTH", "USED", "ALERTS", "READ", "WRITE", "WITNESS"],
        overview.clusters.iter().map(cluster),
    );
    if !overview.pairs.is_empty() {
        let side =
            |it: &PairSide| [&it.volume, &it.mode, &it.cluster, &it.role, &it.peer, &it.state].map(String::clone);
        println!();
        let sides = overview.pairs.iter().flat_map(|pair| &pair.sides);
        print_table(["VOLUME", "MODE", "CLUSTER", "ROLE", "PEER", "STATE"], sides.map(side));
    }
}
