//! `cairn node init`, `invite` and `join`: a host becomes part of a cluster with one command.

use super::hosts::disk::StoreOptions;
use super::hosts::plan::run_procedure;
use super::hosts::service;
use super::project::GrantArgs;
use crate::context::Context;
use crate::exit::{self, usage};
use crate::report::Report;
use crate::units::{format_time, seconds};
use crate::{input, password};
use anyhow::{Context as _, Result, bail};
use cairn_admin::hardening::UnsafeSetting;
use cairn_admin::invitations::{self, Token};
use cairn_admin::projects::Grants;
use cairn_command::facts::{Destroys, Facts, Mark};
use cairn_env_real::trust::Trust;
use cairn_hosts::procedures::joining::{Host, Security, Servers, StartConsole};
use cairn_hosts::procedures::plan::Runner;
use cairn_hosts::procedures::{key_file, membership};
use cairn_hosts::services::{Kind, Options, State};
use cairn_hosts::units::Units;
use cairn_types::Timestamp;
use clap::{Args, Subcommand, ValueEnum};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Clocks that differ by more than this many seconds get a warning.
const CLOCK_SECONDS_MAX: u64 = 60;

/// The subcommands of `cairn node` that add hosts.
#[derive(Subcommand, Debug)]
pub enum JoinCommand {
    /// Creates the cluster that -c names, with this host's servers and the console, and enables their units.
    #[command(add = Facts::changes_without_route("it creates the cluster", Destroys::Named))]
    Init {
        /// Address at which the other hosts reach this one, `IP[:PORT]`. The port is that of the metadata server.
        #[arg(short = 'a', value_name = "ADDR")]
        addr: String,
        /// Reads the new cluster password from the first line of a file instead of prompting.
        #[arg(long)]
        password_file: Option<PathBuf>,
        /// Does not start the console.
        #[arg(long)]
        no_console: bool,
        /// Also hardens a cluster that has data or other hosts already. A new one is always hardened.
        #[arg(long)]
        hardened: bool,
        /// Keeps an unsafe setting, as `node accept-unsafe` does. It can be repeated.
        #[arg(long, value_name = "SETTING", value_parser = UnsafeSetting::ALL.map(|setting| setting.name))]
        accept_unsafe: Vec<String>,
        /// The servers of this host.
        #[command(flatten)]
        host: HostArgs,
    },
    /// Prints a one-time token with which another host joins.
    #[command(add = Facts::changes("POST /security/invitations", Destroys::Nothing))]
    Invite {
        /// Prints this many tokens, one for each host.
        #[arg(long, default_value_t = 1)]
        count: usize,
        /// How long a token is valid, at most 7 days.
        #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = seconds)]
        expires_in: u64,
        /// What the host may do, for the life of its key.
        #[arg(long, default_value = "admin")]
        role: Role,
        #[command(flatten)]
        rights: GrantArgs,
        /// Writes a client's key to this new file instead. Any number of hosts can join with it until it is expelled.
        /// It is listed under the name of the file, without its extension.
        #[arg(long, value_name = "FILE", conflicts_with_all = ["count", "expires_in"])]
        key_file: Option<PathBuf>,
    },
    /// Authenticates this host with a token, creates its servers, and enables their units.
    ///
    /// If a step fails, the same command continues from there. A host that was installed again takes the place of its
    /// earlier self.
    #[command(
        add = Facts::changes_without_route("it gives a key to a host that the cluster cannot ask yet", Destroys::Named)
    )]
    Join {
        /// The output of `cairn node invite`, or `-` to read it from standard input. A host that has joined needs none.
        #[arg(add = Mark::Secret)]
        token: Option<String>,
        /// Joins as a client with a file of `cairn node invite --key-file`. It replaces the key of a client.
        #[arg(long, value_name = "FILE", conflicts_with_all = ["token", "addr", "mds", "replaces", "disk"])]
        key_file: Option<PathBuf>,
        /// Address at which the other hosts reach this one, `IP[:PORT]`. Default: the one that leads to the cluster.
        #[arg(short = 'a', value_name = "ADDR")]
        addr: Option<String>,
        /// Creates a metadata server. Default: only while the cluster has fewer than three.
        #[arg(long)]
        mds: bool,
        /// Creates no metadata server.
        #[arg(long, conflicts_with = "mds")]
        no_mds: bool,
        /// Takes the place of this lost host. One that had the same address is found without this option.
        #[arg(long, value_name = "HOST")]
        replaces: Option<String>,
        /// The servers of this host.
        #[command(flatten)]
        host: HostArgs,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Role {
    /// May do everything, and run servers.
    Admin,
    /// Reaches only the volumes of its projects.
    Client,
}

/// Options for the servers of a host.
#[derive(Args, Debug)]
pub struct HostArgs {
    /// A block device, whose content is lost, or the mount point of a disk. Each gets a chunk server. May be repeated.
    #[arg(long, value_name = "DEV|DIR")]
    disk: Vec<PathBuf>,
    /// Tier of the chunk servers, 0 to 3.
    #[arg(short = 't', default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=3))]
    tier: u8,
    /// Accepts less than 10 GB of free space for the metadata server, for tests and small clusters.
    #[arg(long)]
    little_space: bool,
    #[command(flatten)]
    store: StoreOptions,
}

impl HostArgs {
    fn servers(&self) -> Servers {
        let Self { tier, little_space, .. } = *self;
        Servers { disks: self.disk.clone(), tier, little_space, options: self.store.with_ip(None) }
    }
}

pub fn run(context: &Context, command: &JoinCommand) -> Result<Report> {
    match command {
        JoinCommand::Init { addr, password_file, no_console, hardened, accept_unsafe, host } => {
            if !context.is_named() {
                return Err(usage("name the new cluster with -c NAME or CAIRN_CLUSTER"));
            }
            let context = &context.patient();
            let new_key = || password::key(context, password_file.as_deref(), true);
            let console: StartConsole<'_> = &|units| start_console(context, units);
            let yes = host.store.yes;
            let security = Security { hardens_existing: *hardened, accepted: accept_unsafe.clone() };
            let host = Host::check(context, host.servers(), Some(addr))?.with_security(security);
            run_procedure(context, false, yes, |run| {
                // Without units the metadata server ends with the plan, and could not take the audit event later.
                let audited: Runner<'_> = &|plan| run(plan).inspect(|()| cairn_command::audit::finish(&Ok(exit::DONE)));
                host.create_cluster(&new_key, (!no_console).then_some(console), audited)
            })
        }
        JoinCommand::Invite { count, expires_in, role, rights, key_file } => {
            let grants = rights.grants();
            if (*role == Role::Client) == grants.is_empty() {
                return Err(usage("--role client needs --read, --use or --manage, and these need --role client"));
            }
            if let Some(path) = key_file {
                return write_key_file(context, path, &grants).map(Report::from);
            }
            invite(context, *count, *expires_in, (*role == Role::Client).then_some(grants))
        }
        JoinCommand::Join { key_file: Some(path), .. } => join_with_key_file(context, path).map(Report::from),
        JoinCommand::Join { token, key_file: None, addr, mds, no_mds, replaces, host } => {
            let token = match token.as_deref() {
                Some("-") => Some(Token::parse(&input::secret(Path::new("-"))?)?),
                None if context.key().is_err() => {
                    return Err(usage("give a token of `cairn node invite`; only a host that has joined needs none"));
                }
                text => text.map(Token::parse).transpose()?,
            };
            let context = &token.as_ref().map_or(context.clone(), |token| context.or_cluster(&token.cluster_name));
            if let Some(token) = token.as_ref().filter(|it| context.name().ok() != Some(&it.cluster_name)) {
                return Err(usage(format!("the token is for cluster {}, not {}", token.cluster_name, context.name()?)));
            }
            if token.as_ref().map_or_else(|| is_client(context), |token| token.is_for_client) {
                if *mds || replaces.is_some() || !host.disk.is_empty() {
                    return Err(usage("a client runs no server; leave out --mds, --disk and --replaces"));
                }
                // An invitation may not write to the audit log.
                cairn_command::audit::disarm();
                return token.iter().try_for_each(|token| authenticate(context, token)).map(Report::from);
            }
            if *no_mds && host.disk.is_empty() {
                eprintln!(
                    "warning: this host may read and delete everything; `node invite --role client` limits a host"
                );
            }
            // A mistake in the options must not use the token up.
            let patient = context.patient();
            let yes = host.store.yes;
            let host = Host::check(&patient, host.servers(), addr.as_ref())?;
            token.iter().try_for_each(|token| authenticate(context, token))?;
            let wants_mds = (*mds || *no_mds).then_some(*mds);
            run_procedure(context, false, yes, |run| host.join(wants_mds, replaces.as_deref(), run))
        }
    }
}

/// Returns the link. The cluster works without a console, so its failure is only a warning.
fn start_console(context: &Context, units: &Units) -> Result<Option<String>> {
    if units.get(&cairn_hosts::agent::unit_of(units)?)?.is_none() {
        eprintln!("warning: systemd does not know the agent, so there is no console");
        return Ok(None);
    }
    let start = || {
        let mut placed = context.with_local(async |local| service::read(local).await)?;
        placed.retain(|it| it.service == Kind::Console);
        let own = context.host()?.to_string();
        if !placed.iter().any(|it| it.state == State::Running) {
            let options = placed.into_iter().find(|it| it.host_id == own).map_or(Options::default(), |it| it.options);
            service::check(&service::add(context, Kind::Console, &[own], &|_| Ok(options.clone()))?, |it| {
                it == State::Running
            })?;
        }
        service::login_link(context)
    };
    Ok(start().inspect_err(|error| eprintln!("warning: {error:#}; see `cairn service list`")).ok())
}

/// The servers judge by their clocks whether a token has expired. The event of an invitation has the leader's.
async fn warn_about_clock(local: &cairn_admin::Local) {
    let found = cairn_admin::events::search(&local.client, None, true, 1, |event| event.code == "SEC-1005").await;
    let Some(event) = found.ok().and_then(|(mut events, _)| events.pop()) else { return };
    let seconds = Timestamp::from_nanos(event.wall_ns).abs_diff(cairn_env_real::clock::wall()).as_secs();
    if seconds > CLOCK_SECONDS_MAX {
        eprintln!(
            "warning: the clocks of this host and of the metadata leader differ by {seconds} s, so the tokens expire \
             early or late; `cairn explain` names the wrong one"
        );
    }
}

fn invite(context: &Context, count: usize, seconds: u64, grants: Option<Grants>) -> Result<Report> {
    let options = if grants.is_some() { "" } else { " --disk DEV" };
    let tokens = context.with_local(async |local| {
        let tokens = invitations::invite(local, count, seconds, grants.clone(), None).await?;
        warn_about_clock(local).await;
        Ok(tokens)
    })?;
    Ok(Report::new(tokens, move |tokens| {
        tokens.iter().for_each(|it| println!("{}", it.token));
        let until = format_time(Timestamp::from_nanos(tokens[0].expires_ns));
        eprintln!(
            "a token admits one host until {until}; keep it secret, and run there: cairn node join TOKEN{options}"
        );
    }))
}

fn write_key_file(context: &Context, path: &Path, grants: &Grants) -> Result<()> {
    if grants.is_empty() {
        return Err(usage("--key-file needs --role client"));
    }
    let name = path.file_stem().unwrap_or_default().to_string_lossy();
    // A wrong path must not leave a key that nobody has.
    let created = std::fs::File::options().write(true).create_new(true).mode(0o600).open(path);
    let mut file = created.with_context(|| format!("create {}", path.display()))?;
    let text =
        context.with_local(async |local| Ok(invitations::create_key_file(local, &name, grants.clone(), None).await?));
    let text = text.inspect_err(|_| drop(std::fs::remove_file(path)))?;
    writeln!(file, "{text}").and_then(|()| file.sync_all()).with_context(|| format!("write {}", path.display()))?;
    eprintln!("keep {} secret: it admits any host until you run `cairn node expel {name}`", path.display());
    Ok(())
}

fn join_with_key_file(context: &Context, path: &Path) -> Result<()> {
    // It changes nothing in the cluster.
    cairn_command::audit::disarm();
    let token = Token::parse_key_file(&input::text(path)?)?;
    let context = context.or_cluster(&token.cluster_name);
    if context.name()? != token.cluster_name {
        return Err(usage(format!("the key file is for cluster {}, not {}", token.cluster_name, context.name()?)));
    }
    let addrs: Vec<String> = token.servers.iter().map(|(addr, _)| addr.to_string()).collect();
    if key_file::install(&context.with_bootstrap(&addrs)?, &token)? {
        eprintln!("this host has joined cluster {}", token.cluster_name);
    }
    Ok(())
}

fn is_client(context: &Context) -> bool {
    context.key().is_ok_and(|key| Trust::of(&key).is_ok_and(|trust| trust.is_limited()))
}

/// Gives this host its cluster files, unless it is a member already.
fn authenticate(context: &Context, token: &Token) -> Result<()> {
    let addrs: Vec<String> = token.servers.iter().map(|(addr, _)| addr.to_string()).collect();
    let context = &context.with_bootstrap(&addrs)?;
    if membership::has_joined(context, token)? {
        if is_client(context) != token.is_for_client {
            bail!("this host has joined with another role; run `cairn node expel` for it on an administrator's host");
        }
        if token.is_for_client && membership::is_unspent(context, token)? {
            bail!("this host has joined already, and a new token adds no right; use `cairn node grant` for that");
        }
        return context.keep_bootstrap();
    }
    let joined = membership::redeem(context, token);
    let is_spent = |error: &anyhow::Error| {
        exit::code_of(error) == exit::REFUSED || matches!(error.downcast_ref(), Some(cairn_admin::Error::Forbidden(_)))
    };
    if joined.as_ref().is_err_and(is_spent) {
        return Err(exit::Ended { reason: invitations::spent().to_string(), code: exit::REFUSED }.into());
    }
    joined.inspect(|()| eprintln!("this host has joined cluster {}", token.cluster_name))
}
