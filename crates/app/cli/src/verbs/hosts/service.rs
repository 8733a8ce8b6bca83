//! `cairn service`: which services run on which hosts.

use crate::context::Context;
use crate::report::Report;
use crate::thing::Thing;
use crate::verbs::diagnose::print_table;
use anyhow::{Context as _, Result, anyhow, bail};
use cairn_admin::Local;
use cairn_admin::access::Role;
use cairn_admin::access::tokens::{self, NewToken};
use cairn_admin::hardening::UnsafeSetting;
use cairn_alerts::CaFile;
use cairn_command::facts::{Destroys, Facts};
use cairn_command::operations::with_store;
use cairn_hosts::inventory::Inventory;
use cairn_hosts::poll;
use cairn_hosts::procedures::list;
use cairn_hosts::services::{self, Kind, Options, Placed, State};
use cairn_types::text::escape;
use clap::{Args, Subcommand};

const SERVICE: Thing = Thing::new("service", "placed service").by(&["service"]).shared();

/// How long the agents may take, and how long one that has just been enabled may take to appear.
const START_SECONDS_MAX: u64 = 120;
const AGENT_SECONDS_MAX: u64 = 15;
const LINK_SECONDS: u64 = 86_400;

/// The subcommands of `cairn service`.
#[derive(Subcommand, Debug)]
pub enum ServiceCommand {
    /// Runs a service on hosts, or changes its options there, and waits until it accepts connections.
    #[command(add = Facts::changes("PUT /services/{service}/hosts/{host}", Destroys::Nothing))]
    Create(AddArgs),
    /// Lists the placed services and their states.
    #[command(add = Facts::READS)]
    List,
    /// Shows a service on each of its hosts.
    #[command(add = Facts::READS)]
    Show {
        /// console, s3, iscsi, nvme, nfs or bridge.
        service: String,
    },
    /// Changes the given options of a service. An empty value, or the port 0, returns one to its default.
    #[command(add = Facts::changes("PUT /services/{service}/hosts/{host}", Destroys::Nothing))]
    Set(AddArgs),
    /// Stops a service and disables its unit.
    #[command(add = Facts::changes("DELETE /services/{service}/hosts/{host}", Destroys::Nothing))]
    Delete {
        /// console, s3, iscsi, nvme, nfs or bridge.
        service: Kind,
        /// The hosts, separated by commas. Default: all that have it.
        #[arg(long, value_name = "HOST", value_delimiter = ',', num_args = 1..)]
        hosts: Vec<String>,
    },
    /// Prints the certificates of all consoles and gateways as one CA file.
    #[command(add = Facts::READS)]
    Certificates,
    /// Prints a link that logs in to the console as an administrator, for a day.
    #[command(add = Facts::changes("POST /tokens", Destroys::Nothing))]
    Login,
}

/// Options of `service create`.
#[derive(Args, Debug)]
pub struct AddArgs {
    /// console, s3, iscsi, nvme, nfs or bridge.
    service: Kind,
    /// Names, addresses or ids of hosts, separated by commas, or `all`.
    #[arg(long, required = true, value_name = "HOST", value_delimiter = ',', num_args = 1..)]
    hosts: Vec<String>,
    /// Address to listen on, or a network in which each host has one. Default: each host's address in the cluster.
    #[arg(long, value_name = "IP|NETWORK")]
    listen: Option<String>,
    /// Port to listen on. Default: the usual one of the service.
    #[arg(long)]
    port: Option<u16>,
    /// Whether S3 has HTTPS with a generated certificate. Default: yes, except on loopback. The console always has it.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    tls: Option<bool>,
    /// Certificate chain on each host, instead of a generated one.
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<String>,
    /// Private key of the certificate.
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<String>,
    /// Also serves each S3 bucket as the host `BUCKET.DOMAIN`. May be repeated.
    #[arg(long)]
    domain: Option<Vec<String>>,
    /// Lets the members of this group on each host use iSCSI, NVMe/TCP or NFS exports that have no secret.
    #[arg(long, value_name = "GROUP")]
    allow_group: Option<String>,
}

impl AddArgs {
    fn apply(&self, old: Options) -> Options {
        let text = |new: &Option<String>, old: Option<String>| new.clone().or(old).filter(|it| !it.is_empty());
        let domains = self.domain.clone().unwrap_or(old.domains);
        Options {
            listen: text(&self.listen, old.listen),
            port: self.port.or(old.port).filter(|port| *port > 0),
            tls: self.tls.unwrap_or(old.tls),
            tls_cert: text(&self.tls_cert, old.tls_cert),
            tls_key: text(&self.tls_key, old.tls_key),
            domains: domains.into_iter().filter(|domain| !domain.is_empty()).collect(),
            allow_group: text(&self.allow_group, old.allow_group),
        }
    }
}

pub fn run(context: &Context, command: &ServiceCommand) -> Result<Report> {
    let words = |hosts: &[String]| hosts.iter().filter(|it| !it.trim().is_empty()).cloned().collect::<Vec<_>>();
    match command {
        ServiceCommand::List => Ok(Report::new(context.with_local(async |local| read(local).await)?, print)),
        ServiceCommand::Show { service } => SERVICE.show(context.with_local(async |local| read(local).await)?, service),
        ServiceCommand::Create(args) | ServiceCommand::Set(args) => {
            let placed = add(context, args.service, &words(&args.hosts), &|old| Ok(args.apply(old)))?;
            let settled = check(&placed, |state| matches!(state, State::Running | State::Manual | State::Stopped))
                .context("the cluster keeps the wish, and the agents go on trying");
            Ok(Report::new(placed, print).checked(settled))
        }
        ServiceCommand::Delete { service, hosts } => {
            if words(hosts).is_empty() && !hosts.is_empty() {
                return Err(crate::exit::usage("--hosts names no host"));
            }
            remove(context, *service, &words(hosts))
        }
        ServiceCommand::Certificates => {
            let file = context.with_local(async |local| Ok(CaFile::read(&cairn_hosts::store(local)).await?))?;
            let outcome = if file.problems.is_empty() { Ok(()) } else { Err(anyhow!(file.problems.join("; "))) };
            let notes = file.notes.clone();
            Ok(Report::new(file, |file| print!("{}", file.pem)).notes(notes).checked(outcome))
        }
        ServiceCommand::Login => {
            let link = login_link(context)?;
            Ok(Report::text(serde_json::json!({"console": link}), link))
        }
    }
}

pub(crate) async fn read(local: &Local) -> Result<Vec<Placed>> {
    Ok(services::list(local, &Inventory::read(local).await?).await?)
}

/// Places a service, and returns its states once they are settled.
pub(crate) fn add(
    context: &Context,
    kind: Kind,
    hosts: &[String],
    change: &dyn Fn(Options) -> cairn_admin::Result<Options>,
) -> Result<Vec<Placed>> {
    context.with_local(async |local| {
        let ids = services::add(local, kind, hosts, change).await?;
        let mut placed = Vec::new();
        let left_out = services::left_out(&Inventory::read(local).await?, hosts, &ids);
        if !left_out.is_empty() {
            eprintln!("note: `all` leaves out the hosts that have no agent: {}", escape(&left_out.join(", ")));
        }
        for (seconds, awaited) in [(AGENT_SECONDS_MAX, State::Unknown), (START_SECONDS_MAX, State::Starting)] {
            let look = async || {
                placed = read(local).await?;
                placed.retain(|it| it.service == kind && ids.contains(&it.host_id));
                anyhow::Ok(placed.iter().all(|it| it.state != awaited).then_some(()))
            };
            poll(seconds, look).await?;
        }
        if placed.iter().any(|service| service.options.exposes_http(kind)) {
            crate::verbs::hardening::warn(&cairn_hosts::store(local), UnsafeSetting::S3_HTTP).await;
        }
        Ok(placed)
    })
}

/// Fails with the first service whose state is not good.
pub(crate) fn check(placed: &[Placed], is_good: impl Fn(State) -> bool) -> Result<()> {
    placed.iter().filter(|it| !is_good(it.state)).try_for_each(|Placed { service, host, state, detail, .. }| {
        let detail = detail.as_ref().map(|text| format!(": {text}")).unwrap_or_default();
        bail!("{service} on {host} has the state {}{detail}", state.word())
    })
}

fn remove(context: &Context, kind: Kind, hosts: &[String]) -> Result<Report> {
    let (removed, left) = context.with_local(async |local| {
        let removed = services::remove(local, kind, hosts).await?;
        let mut left = Vec::new();
        let look = async || {
            left = read(local).await?;
            left.retain(|it| it.service == kind && removed.iter().any(|other| other.host_id == it.host_id));
            anyhow::Ok(left.is_empty().then_some(()))
        };
        poll(START_SECONDS_MAX, look).await?;
        Ok((removed, left))
    })?;
    check(&left, |_| false)?;
    if removed.is_empty() {
        eprintln!(
            "{kind} is not placed on {}; nothing was changed",
            if hosts.is_empty() { "any host".into() } else { list(hosts) }
        );
    }
    for Placed { host, state, .. } in &removed {
        match state {
            State::Unknown => eprintln!("{kind} is no longer placed on {host}; its agent stops it when it runs again"),
            State::Manual => eprintln!("{kind} is no longer placed on {host}; the unit that was set up by hand stays"),
            _ => eprintln!("{kind} is no longer placed on {host}"),
        }
    }
    Ok(Report::json(removed))
}

/// A link to a running console, that of this host if it has one, with a new token.
pub(crate) fn login_link(context: &Context) -> Result<String> {
    let placed = context.with_local(async |local| read(local).await)?;
    let own = context.host()?.to_string();
    let running = placed.into_iter().filter(|it| it.service == Kind::Console && it.state == State::Running);
    let url = running.max_by_key(|it| it.host_id == own).and_then(|it| it.endpoint);
    let url =
        url.context("no placed console is running; see `cairn service list`, or `cairn service create console`")?;
    let name = cairn_admin::access::tokens::LOGIN_LINK;
    let new = serde_json::json!({"name": name, "role": Role::Admin, "expires_in_seconds": LINK_SECONDS});
    let new: NewToken = serde_json::from_value(new)?;
    let created = with_store(context, async |store| tokens::create(store, cairn_service::Batch::new(), new).await)?;
    eprintln!("the link logs in as an administrator for a day; keep it secret, and create a user there");
    Ok(format!("{url}/#token={}", created.token))
}

fn print(placed: Vec<Placed>) {
    if placed.is_empty() {
        eprintln!("no service is placed; `cairn service create console --hosts HOST` places one");
    } else {
        let row = |it: &Placed| {
            let [endpoint, detail] = [&it.endpoint, &it.detail].map(|text| text.clone().unwrap_or_default());
            [it.service.to_string(), it.host.clone(), it.state.word().to_owned(), endpoint, detail]
        };
        print_table(["SERVICE", "HOST", "STATE", "ENDPOINT", "DETAIL"], placed.iter().map(row));
    }
}
