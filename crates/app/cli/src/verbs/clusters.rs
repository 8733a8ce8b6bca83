//! Commands for other clusters: the bridge, peers and exports.

pub mod bridge;
pub(crate) mod mirrors;
pub(crate) mod moves;
pub(crate) mod multi;
pub mod replication;

use crate::context::Context;
use crate::report::Report;
use crate::thing::Thing;
use crate::units::{format_time, rate, seconds};
use anyhow::Result;
use cairn_bridge::exports::{self, NewPeerExport, PeerExport};
use cairn_bridge::peers::{self, NewInvitation, NewPeer, PeerChange, PeerInfo};
use cairn_command::facts::{Destroys, Facts, Mark, Stdout};
pub(crate) use cairn_command::operations::with_site;
use cairn_types::Timestamp;
use clap::Subcommand;

const PEER: Thing = Thing::new("peer", "peer");
const EXPORT: Thing = Thing::new("export", "export").shared();

/// Commands for peers.
#[derive(Subcommand, Debug)]
pub enum PeerCommand {
    /// Prints a token with which one other cluster can become a peer.
    #[command(add = Facts::changes("POST /peer-invitations", Destroys::Nothing))]
    Invite {
        /// Makes the two clusters members of one multi-cluster. Each can then administer the other's volumes.
        #[arg(long)]
        member: bool,
        /// The name that the peer gets here. Default: the name of its cluster.
        #[arg(long)]
        name: Option<String>,
        /// How long the token is valid.
        #[arg(long, value_name = "TIME", default_value = "1h", value_parser = seconds)]
        expires: u64,
    },
    /// Accepts the invitation of another cluster.
    #[command(add = Facts::changes("POST /peers", Destroys::Nothing))]
    Create {
        /// The token, or `-` to read it from standard input.
        #[arg(add = Mark::Secret)]
        token: String,
        /// Agrees to an invitation as a member.
        #[arg(long)]
        member: bool,
        /// The name that the peer gets here. Default: the name of its cluster.
        #[arg(long)]
        name: Option<String>,
    },
    /// Lists the peers with their location, state and round trip.
    #[command(add = Facts::READS.for_viewers())]
    List,
    /// Shows one peer.
    #[command(add = Facts::READS.for_viewers())]
    Show {
        /// Name of the peer.
        name: String,
    },
    /// Limits what replications and the catch-ups of mirrors send to a peer. Running transfers follow at once.
    #[command(add = Facts::changes("PATCH /peers/{name}", Destroys::Nothing))]
    Set {
        /// Name of the peer.
        name: String,
        /// Most bytes per second for all of them together, such as 10M; 0 for no limit.
        #[arg(long, value_name = "SIZE", value_parser = rate)]
        bandwidth_limit: u64,
    },
    /// Revokes a peer, and ends what is exported or replicated to it. Replicas stay on both sides.
    #[command(add = Facts::changes("DELETE /peers/{name}", Destroys::Nothing))]
    Delete {
        /// Name of the peer.
        name: String,
        /// Goes ahead although a moved volume has not arrived. Its reads then wait.
        #[arg(long)]
        force: bool,
        /// Does not ask for confirmation.
        #[arg(short = 'y', long)]
        yes: bool,
    },
}

/// Commands for exports to peers.
#[derive(Subcommand, Debug)]
pub enum ExportCommand {
    /// Exports a volume or snapshot. The peer gets a volume of the same name, whose I/O is forwarded here.
    #[command(add = Facts::changes("POST /peer-exports", Destroys::Nothing).for_operators())]
    Create {
        /// A volume, or a snapshot as VOLUME@NAME.
        #[arg(add = Mark::Volume)]
        name: String,
        /// The peer.
        #[arg(long, value_name = "CLUSTER")]
        to: String,
        /// Does not let the peer write.
        #[arg(long)]
        read_only: bool,
    },
    /// Lists the exports to and from peers.
    #[command(add = Facts::READS.for_viewers())]
    List,
    /// Shows each export that matches.
    #[command(add = Facts::READS.for_viewers())]
    Show {
        /// The volume or snapshot.
        #[arg(add = Mark::Volume)]
        name: String,
    },
    /// Withdraws an export at once, also from clients that use it.
    #[command(add = Facts::changes("DELETE /peer-exports", Destroys::Nothing).for_operators())]
    Delete {
        /// The volume or snapshot.
        #[arg(add = Mark::Volume)]
        name: String,
        /// The peer. Default: all.
        #[arg(long, value_name = "CLUSTER")]
        to: Option<String>,
    },
}

/// Commands for whole clusters.
#[derive(Subcommand, Debug)]
pub enum ClusterCommand {
    /// Runs a command in a member, such as `cairn cluster cmd stor2 volume list`.
    #[command(add = Facts::changes("POST /peers/{name}/commands", Destroys::Named).stdout(Stdout::Forwarded))]
    Cmd {
        /// Name of the member, or of this cluster.
        name: String,
        /// The command and its arguments.
        #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true, value_name = "COMMAND")]
        words: Vec<String>,
    },
    /// `stop` and `start`.
    #[command(flatten)]
    Power(super::ha::cluster::PowerCommand),
}

pub(super) fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or("-".to_owned(), |value| value.to_string())
}

/// The report of a command whose only result are notes.
fn noted(notes: impl IntoIterator<Item = String>) -> Report {
    Report::done().remarks("note", notes)
}

pub(super) fn print_notes(notes: impl IntoIterator<Item = String>) {
    notes.into_iter().for_each(|note| eprintln!("note: {note}"));
}

/// Runs a `cluster` command.
pub fn run(context: &Context, command: &ClusterCommand) -> Result<Report> {
    match command {
        ClusterCommand::Power(command) => super::ha::cluster::run(context, command).map(Report::from),
        ClusterCommand::Cmd { name, words } => multi::forward(context, name, words.clone()),
    }
}

/// Runs a `peer` command.
pub fn peer(context: &Context, command: &PeerCommand) -> Result<Report> {
    let header = ["NAME", "KIND", "LOCATION", "STATE", "ROUND TRIP", "ADDRESS", "LIMIT"];
    let row = |peer: &PeerInfo| {
        [
            peer.name.clone(),
            if peer.member { "member" } else { "peer" }.to_owned(),
            or_dash(peer.location.as_ref()),
            peer.state.to_owned(),
            or_dash(peer.round_trip_us.map(|us| format!("{:.2} ms", us as f64 / 1000.0))),
            peer.addresses.join(","),
            or_dash(
                (peer.bandwidth_limit > 0).then(|| format!("{}/s", cairn_types::format_size(peer.bandwidth_limit))),
            ),
        ]
    };
    match command {
        PeerCommand::Invite { member, name, expires } => {
            let new = NewInvitation { name: name.clone(), member: *member, expires_in_seconds: Some(*expires) };
            let invitation = with_site(context, async |site| peers::invite(site, new, None).await)?;
            let flag = if *member { " --member" } else { "" };
            Ok(Report::new(invitation, move |invitation| {
                println!("{}", invitation.token);
                let until = format_time(Timestamp::from_nanos(invitation.expires_ns));
                eprintln!(
                    "In the other cluster, run `cairn peer create{flag} TOKEN`. The token works once, \
                     until {until}."
                );
            }))
        }
        PeerCommand::Create { token, member, name } => {
            let mut new = NewPeer { token: token.clone(), name: name.clone(), member: *member };
            if token == "-" {
                new.token = crate::input::text("-".as_ref())?;
            }
            let peer = with_site(context, async |site| peers::add(site, new).await)?;
            Ok(Report::row(peer, header, row))
        }
        PeerCommand::List => {
            let all = with_site(context, async |site| peers::list(site).await)?;
            let notes =
                Vec::from_iter(all.iter().filter_map(|peer| Some(format!("{}: {}", peer.name, peer.error.as_ref()?))));
            Ok(Report::table(all, header, row).remarks("note", notes))
        }
        PeerCommand::Show { name } => PEER.show(with_site(context, async |site| peers::list(site).await)?, name),
        PeerCommand::Set { name, bandwidth_limit } => {
            let change = PeerChange { bandwidth_limit: *bandwidth_limit };
            Ok(Report::row(with_site(context, async |site| peers::set(site, name, change).await)?, header, row))
        }
        PeerCommand::Delete { name, force, yes } => {
            cairn_command::confirm::on_terminal(*yes, &format!("this ends all exports and replications to {name}"))?;
            with_site(context, async |site| peers::remove(site, name, *force).await).map(noted)
        }
    }
}

/// Runs an `export` command.
pub fn export(context: &Context, command: &ExportCommand) -> Result<Report> {
    let header = ["NAME", "DIRECTION", "PEER", "ACCESS", "GLOBAL ID"];
    let row = |it: &PeerExport| {
        let access = format!(
            "{}{}",
            if it.read_only { "read-only" } else { "read-write" },
            if it.moving { ", moving" } else { "" }
        );
        [it.name.clone(), it.direction.to_owned(), it.peer.clone(), access, it.global_id.clone()]
    };
    match command {
        ExportCommand::Create { name, to, read_only } => {
            let new = NewPeerExport { name: name.clone(), to: to.clone(), read_only: *read_only };
            let export = with_site(context, async |site| exports::create(site, new).await)?;
            Ok(Report::row(export, header, row))
        }
        ExportCommand::List => {
            let all = with_site(context, async |site| exports::list(site).await)?;
            Ok(Report::table(all, header, row))
        }
        ExportCommand::Show { name } => EXPORT.show(with_site(context, async |site| exports::list(site).await)?, name),
        ExportCommand::Delete { name, to } => {
            with_site(context, async |site| exports::delete(site, name, to.as_deref()).await).map(noted)
        }
    }
}
