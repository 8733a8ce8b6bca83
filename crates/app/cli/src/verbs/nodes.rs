//! `cairn node list`, `tls`, `password` and `expel`, and the key of this host.

use super::project::GrantArgs;
use crate::confirm;
use crate::context::Context;
use crate::exit::usage;
use crate::report::Report;
use crate::table::print_table;
use crate::thing::Thing;
use crate::units::format_time;
use anyhow::{Context as _, Result};
use cairn_admin::nodes::{self, Admission, ClusterNode, LinkSecurity};
use cairn_admin::projects::{self, Right};
use cairn_client::cluster::{self, ClusterFiles};
use cairn_client::{ClientConfig, OnNoSpace, PATIENCE_MAX, roster};
use cairn_command::facts::{Destroys, Facts};
use cairn_types::{HostId, Timestamp};
use cairn_wire::auth::ClusterKey;
use cairn_wire::mds::SessionKind;
use clap::{Subcommand, ValueEnum};
use std::net::SocketAddr;
use std::path::PathBuf;

const HOST: Thing = Thing::new("node", "host").by(&["name", "host_id", "key"]).shared();

/// The two positions of a switch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Switch {
    /// Refuses connections without TLS.
    On,
    /// Makes new connections without TLS.
    Off,
}

/// The subcommands of `cairn node` that decide who may connect.
#[derive(Subcommand, Debug)]
pub enum TrustCommand {
    /// Lists the hosts that have joined, and shows whether TLS is on.
    #[command(add = Facts::READS)]
    List,
    /// Shows each host that matches.
    #[command(add = Facts::READS)]
    Show {
        /// Name, host id or key of the host.
        #[arg(value_name = "NAME|HOST_ID")]
        node: String,
    },
    /// Switches TLS between nodes on or off while the cluster serves.
    #[command(add = Facts::changes("PUT /security/tls", Destroys::Nothing))]
    Tls {
        /// The new setting.
        setting: Switch,
    },
    /// Changes the cluster password. Hosts that have joined are not affected.
    #[command(add = Facts::changes("PUT /security/password", Destroys::Nothing))]
    Password {
        /// Reads the new password from the first line of a file instead of prompting.
        #[arg(long)]
        password_file: Option<PathBuf>,
        /// Sets no new password, so that hosts can join only by invitation.
        #[arg(long, conflicts_with = "password_file")]
        disable: bool,
        /// Lets hosts join with the new password, although the password is disabled.
        #[arg(long, conflicts_with = "disable")]
        admit_hosts: bool,
    },
    #[command(flatten)]
    Hardening(super::hardening::HardeningCommand),
    /// Sets rights of a client host. Its other rights stay.
    #[command(add = Facts::changes("PATCH /security/nodes/{node}", Destroys::Nothing))]
    Grant {
        /// Name, host id or key of the host, as `cairn node list` shows them.
        node: String,
        #[command(flatten)]
        rights: GrantArgs,
    },
    /// Takes projects away from a client host. Its I/O to their volumes fails within seconds.
    #[command(add = Facts::changes("PATCH /security/nodes/{node}", Destroys::Nothing))]
    Ungrant {
        /// Name, host id or key of the host, as `cairn node list` shows them.
        node: String,
        /// Names of projects.
        #[arg(value_name = "PROJECT", required = true)]
        projects: Vec<String>,
    },
    /// Cancels an open invitation.
    #[command(add = Facts::changes("DELETE /security/invitations/{key}", Destroys::Nothing))]
    Uninvite {
        /// Key of the invitation, as `cairn node list` shows it.
        key: String,
    },
    /// Locks a host out. Unless it is a client, the cluster password is disabled, because that host knows its key.
    #[command(add = Facts::changes("POST /security/nodes/{node}/expel", Destroys::Nothing))]
    Expel {
        /// Name, host id or key of the host, as `cairn node list` shows them.
        node: String,
        /// Expels it even if it runs servers of the cluster.
        #[arg(short, long)]
        force: bool,
        /// Does not ask for confirmation.
        #[arg(short = 'y', long)]
        yes: bool,
    },
}

pub fn run(context: &Context, command: &TrustCommand) -> Result<Report> {
    let status = || context.with_local(async |local| Ok(nodes::status(local).await?));
    let (state, note) = match command {
        TrustCommand::List => return Ok(Report::new(status()?, |state| show(&state))),
        TrustCommand::Show { node } => return HOST.show(status()?.nodes, node),
        TrustCommand::Tls { setting } => {
            let is_on = *setting == Switch::On;
            let note = if is_on {
                "TLS is on; every process reconnects with it within a few seconds"
            } else {
                "TLS is off for new connections; existing ones keep it"
            };
            (context.with_local(async |local| Ok(nodes::set_tls(local, is_on).await?))?, note)
        }
        TrustCommand::Hardening(command) => return super::hardening::run(context, command),
        TrustCommand::Password { disable: true, .. } => {
            let state = context.with_local(async |local| Ok(nodes::disable_password(local).await?))?;
            (state, "the password admits no more hosts; keep it, because a recovery of the metadata may need it")
        }
        TrustCommand::Password { password_file, admit_hosts, .. } => {
            let password = crate::input::ask_secret("new cluster password", password_file.as_deref(), true)?;
            let admission = if *admit_hosts { Admission::Enabled } else { Admission::Unchanged };
            let state = context
                .with_local(async |local| Ok(nodes::set_password(local, password.as_str().into(), admission).await?))?;
            let note = if state.password == "disabled" {
                "the password was changed, and a recovery of the metadata needs it; hosts still join only by invitation"
            } else {
                "the password was changed; hosts that have joined need not know it"
            };
            (state, note)
        }
        TrustCommand::Grant { node, rights } => {
            return grant(
                context,
                node,
                rights.grants().into_iter().map(|(name, right)| (name, Some(right))).collect(),
            );
        }
        TrustCommand::Ungrant { node, projects } => {
            return grant(context, node, projects.iter().map(|name| (name.clone(), None)).collect());
        }
        TrustCommand::Uninvite { key } => {
            (context.with_local(async |local| Ok(nodes::uninvite(local, key).await?))?, "the invitation is cancelled")
        }
        TrustCommand::Expel { node, force, yes } => {
            let node = context.with_local(async |local| Ok(nodes::find(local, node).await?))?;
            let note = match node.limited_key() {
                Some(_) => "the host is locked out",
                None => {
                    "the host is locked out, its tokens are deleted, and the password is disabled; set a new one with \
                     `cairn node password`"
                }
            };
            let state = expel(context, &node, *force, *yes)?;
            let is_client = |other: &ClusterNode| other.limited_key().is_some() && other.expelled_ns.is_none();
            if node.limited_key().is_none() && state.nodes.iter().any(is_client) {
                eprintln!("warning: the keys of clients stay valid; expel those whose key files this host has had");
            }
            (state, note)
        }
    };
    eprintln!("{note}");
    Ok(Report::json(state))
}

fn grant(context: &Context, node: &str, changes: Vec<(String, Option<Right>)>) -> Result<Report> {
    if changes.is_empty() {
        return Err(usage("give --read, --use or --manage"));
    }
    let node = context.with_local(async |local| Ok(projects::grant(local, node, changes.clone()).await?))?;
    Ok(Report::new(node, |node| print_table(["NAME", "ROLE"], [[node.name.clone(), role_of(&node)]])))
}

fn role_of(node: &ClusterNode) -> String {
    let mut text = node.role.to_owned();
    for (project, right) in &node.grants {
        text += &format!(", {right} {project}");
    }
    text
}

fn expel(context: &Context, node: &ClusterNode, force: bool, yes: bool) -> Result<LinkSecurity> {
    let what = format!("host {} (key {:.16})", node.name, node.key);
    let more = if node.limited_key().is_some() { "" } else { " and its tokens, and disables the cluster password" };
    confirm::require(yes, &format!("expelling {what} ends its I/O{more}"))?;
    context.with_local(async |local| Ok(nodes::expel(local, node, force).await?))
}

fn show(state: &LinkSecurity) {
    let tls = if state.tls { "on" } else { "off" };
    println!("TLS: {tls}; password: {}; open invitations: {}\n", state.password, state.invitations);
    let rows = state.nodes.iter().map(|node| {
        let joined = if node.removed { "removed; joined" } else { "joined" };
        let (word, time) = node.expelled_ns.map_or((joined, node.joined_ns), |time| ("expelled", time));
        let time = format_time(Timestamp::from_nanos(time));
        let this = if node.local { " (this host)" } else { "" };
        [
            node.name.clone(),
            format!("{:.16}", node.key),
            node.host_id.clone(),
            role_of(node),
            format!("{word} {time}{this}"),
        ]
    });
    print_table(["NAME", "KEY", "HOST ID", "ROLE", "STATE"], rows);
    if !state.open_invitations.is_empty() {
        println!();
        let rows = state.open_invitations.iter().map(|open| {
            [format!("{:.16}", open.key), open.role.to_owned(), format_time(Timestamp::from_nanos(open.expires_ns))]
        });
        print_table(["INVITATION", "ROLE", "EXPIRES"], rows);
    }
}

/// Keeps a server's view of the cluster's hosts current. `known` gives metadata servers beyond the cluster files.
pub(super) fn follow(name: &str, key: ClusterKey, known: impl Fn() -> Vec<SocketAddr> + Send + 'static) -> Result<()> {
    let cluster_files = ClusterFiles::new(name)?;
    let host = cluster::host_id().unwrap_or(HostId([0; 16]));
    let config = move || {
        let mut mds = [known(), cluster_files.all_servers().unwrap_or_default()].concat();
        mds.sort();
        mds.dedup();
        ClientConfig {
            cluster_name: cluster_files.name().to_owned(),
            key: key.clone(),
            cluster: None,
            mds,
            host,
            host_name: cluster::host_name(),
            purpose: "register this host".to_owned(),
            kind: SessionKind::Admin,
            on_no_space: OnNoSpace::Fail,
            patience: PATIENCE_MAX,
            keep_servers: None,
        }
    };
    roster::follow_for_server(config).context("start a thread")
}
