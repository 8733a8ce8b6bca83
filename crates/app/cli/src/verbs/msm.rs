//! `cairn msm`, `cairn witness` and `cairn --msm`: the multi-system manager and its witness.

use super::clusters::{mirrors, multi, or_dash, print_json, with_site};
use super::diagnose::print_table;
use crate::Verb;
use crate::context::Context;
use crate::exit::{DONE, usage};
use crate::units::format_time;
use anyhow::{Context as _, Result};
use cairn_admin::access::Role;
use cairn_bridge::manager::{
    self, Connection, ManagedCluster, ManagerOverview, ManagerReply, ManagerRequest, ManagerStatus, ManagerToken,
    NewRegistration, PORT_DEFAULT, PairSide, Question, WitnessEvent,
};
use cairn_mgmt::http::server::Tls;
use cairn_msm::{ADMIN_TOKEN_FILE, JOIN_TOKEN_FILE, Manager};
use cairn_types::format_size;
use clap::{Args, Subcommand};
use std::io::Read;
use std::path::PathBuf;
use std::time::Duration;

const TOKEN_SIZE_MAX: u64 = 4096;
const QUESTION_TIME_MAX: Duration = Duration::from_secs(30);
/// A command may wait for a job.
const COMMAND_TIME_MAX: Duration = Duration::from_secs(86_400);

/// Commands for the multi-system manager and its witness.
#[derive(Subcommand, Debug)]
pub enum MsmCommand {
    /// Runs a multi-system manager, or registers this cluster with one.
    #[command(subcommand)]
    Msm(ManagerCommand),
    /// Controls the automatic failover of synchronously replicated volumes.
    #[command(subcommand)]
    Witness(WitnessCommand),
}

/// Commands for the manager.
#[derive(Subcommand, Debug)]
pub enum ManagerCommand {
    /// Runs a manager. It needs no cluster on its machine.
    Serve(ServeArgs),
    /// Registers this cluster with a manager, whose users can then manage it.
    Register {
        /// The manager, as HOST or HOST:PORT.
        address: String,
        /// The content of the file join-token in the manager's directory, or `-` to read it from standard input.
        #[arg(long)]
        token: String,
        /// The name of this cluster at the manager. Default: its own.
        #[arg(long)]
        name: Option<String>,
    },
    /// Ends the registration of this cluster, and with it automatic failover.
    Unregister,
    /// Shows the clusters of the manager, and their replications.
    Status,
    /// With --msm: removes a cluster that cannot unregister itself.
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
    Create {
        /// Name of the user.
        name: String,
        /// The role in every cluster: viewer, operator or admin.
        #[arg(long)]
        role: Role,
    },
    /// Lists the users.
    List,
    /// Deletes a user.
    Delete {
        /// Name of the user.
        name: String,
    },
}

/// Commands for the witness.
#[derive(Subcommand, Debug)]
pub enum WitnessCommand {
    /// Lets the manager decide failovers. Run it in both clusters.
    Enable,
    /// Turns automatic failover off. Replication goes on.
    Disable,
    /// Shows the witness, and which volumes would fail over.
    Status,
    /// Shows the connections and decisions of the witness.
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

/// Runs one of them in this host's cluster.
pub fn run(context: &Context, command: &MsmCommand) -> Result<()> {
    use {ManagerCommand as M, WitnessCommand as W};
    match command {
        MsmCommand::Msm(M::Serve(args)) => serve(args),
        MsmCommand::Msm(M::Register { address, token, name }) => {
            let mut new = NewRegistration { address: address.clone(), token: token.clone(), name: name.clone() };
            if token == "-" {
                new.token.clear();
                std::io::stdin().take(TOKEN_SIZE_MAX).read_to_string(&mut new.token).context("read the token")?;
            }
            print_change(context, with_site(context, async |site| manager::register(site, new).await)?)
        }
        MsmCommand::Msm(M::Unregister) => {
            let note = with_site(context, async |site| manager::unregister(site).await)?;
            note.iter().for_each(|note| eprintln!("note: {note}"));
            Ok(())
        }
        MsmCommand::Msm(M::Status) | MsmCommand::Witness(W::Status) => {
            let status = with_site(context, async |site| manager::status(site).await)?;
            print_status(context, &status, matches!(command, MsmCommand::Witness(_)))
        }
        MsmCommand::Msm(M::Forget { .. } | M::User(_)) => {
            Err(usage("name the manager first: cairn --msm ADDR msm ..."))
        }
        MsmCommand::Witness(W::Log) => {
            print_log(context, &with_site(context, async |site| manager::witness_log(site).await)?)
        }
        MsmCommand::Witness(which) => {
            let is_enabled = matches!(which, W::Enable);
            print_change(context, with_site(context, async |site| manager::set_witness(site, is_enabled).await)?)
        }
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
    tokio::task::LocalSet::new().block_on(&runtime()?, async {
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
    })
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

/// Runs a command at a manager, or through it in the cluster that `-c` names. Returns the exit code.
pub fn route(context: &Context, address: &str, verb: &Verb) -> Result<i32> {
    use {ManagerCommand as M, ManagerUserCommand as U};
    let question = match verb {
        Verb::Msm(MsmCommand::Msm(M::Status)) => Question::Overview,
        Verb::Msm(MsmCommand::Witness(WitnessCommand::Log)) => Question::WitnessLog,
        Verb::Msm(MsmCommand::Msm(M::Forget { name })) => Question::Forget { cluster: name.clone() },
        Verb::Msm(MsmCommand::Msm(M::User(U::List))) => Question::Users,
        Verb::Msm(MsmCommand::Msm(M::User(U::Delete { name }))) => Question::DeleteUser { name: name.clone() },
        Verb::Msm(MsmCommand::Msm(M::User(U::Create { name, role }))) => {
            Question::CreateUser { name: name.clone(), role: *role }
        }
        _ if !context.is_named() => return Err(usage("name the cluster with -c NAME; `msm status` lists them")),
        _ => Question::Command { cluster: context.name()?.to_owned(), words: forwarded_words() },
    };
    let token =
        std::env::var("CAIRN_MSM_TOKEN").map_err(|_| usage("set CAIRN_MSM_TOKEN to your token of the manager"))?;
    let (address, token) = (manager::address(address)?, ManagerToken::parse(&token).context("read CAIRN_MSM_TOKEN")?);
    let limit = if matches!(question, Question::Command { .. }) { COMMAND_TIME_MAX } else { QUESTION_TIME_MAX };
    let request = ManagerRequest::Ask { secret: Some(token.secret.clone()), question };
    match runtime()?.block_on(async { Connection::as_user(&address, &token).await?.call(&request, limit).await })? {
        ManagerReply::Output(output) => {
            multi::print(&output);
            return Ok(output.code);
        }
        ManagerReply::Overview(overview) if context.json() => print_json(&overview)?,
        ManagerReply::Overview(overview) => print_overview(&overview),
        ManagerReply::WitnessLog(log) => print_log(context, &log)?,
        ManagerReply::Users(users) if context.json() => {
            print_json(
                &users.iter().map(|(name, role)| serde_json::json!({"name": name, "role": role})).collect::<Vec<_>>(),
            )?;
        }
        ManagerReply::Users(users) => {
            print_table(["NAME", "ROLE"], users.into_iter().map(|(name, role)| [name, role.to_string()]))
        }
        ManagerReply::Token(token) if context.json() => print_json(&serde_json::json!({"token": token}))?,
        ManagerReply::Token(token) => println!("{}", crate::quote::escape(&token)),
        ManagerReply::Done => {}
        ManagerReply::Registered { .. } | ManagerReply::Verdicts(_) => return Err(manager::unexpected().into()),
    }
    Ok(DONE)
}

fn print_log(context: &Context, log: &[WitnessEvent]) -> Result<()> {
    if context.json() {
        return print_json(&log);
    }
    print_table(["TIME", "EVENT"], log.iter().map(|it| [format_time(it.time_ns), it.text.clone()]));
    Ok(())
}

/// The text leaves the mirrors out, because they have yet to follow the change.
fn print_change(context: &Context, mut status: ManagerStatus) -> Result<()> {
    status.mirrors.retain(|_| context.json());
    print_status(context, &status, true)
}

fn print_status(context: &Context, status: &ManagerStatus, is_about_witness: bool) -> Result<()> {
    if context.json() {
        return print_json(status);
    }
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
        mirrors::print(context, &status.mirrors)?;
    }
    if let Some(overview) = status.overview.as_ref().filter(|_| !is_about_witness) {
        println!();
        print_overview(overview);
    }
    Ok(())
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
