//! Commands for other clusters: the bridge, peers and exports.

mod bridge;
pub(crate) mod mirrors;
pub(crate) mod moves;
pub(crate) mod multi;
mod replication;

use super::diagnose::print_table;
use crate::context::Context;
use crate::exit::DONE;
use crate::units::{format_time, seconds};
use anyhow::{Context as _, Result};
use cairn_bridge::exports::{self, NewPeerExport, PeerExport};
use cairn_bridge::peers::{self, NewInvitation, NewPeer, PeerInfo};
pub(crate) use cairn_command::operations::with_site;
use clap::Subcommand;
use std::io::Read;

const TOKEN_SIZE_MAX: u64 = 64 << 10;

/// Commands for other clusters.
#[derive(Subcommand, Debug)]
pub enum ClustersCommand {
    /// Links this cluster to its peers, and runs replication and moves. Further instances stand by.
    Bridge(bridge::BridgeArgs),
    /// Manages the peers of this cluster.
    #[command(subcommand)]
    Peer(PeerCommand),
    /// Replicates volumes to peers, and recovers from disasters.
    #[command(subcommand)]
    Replication(replication::ReplicationCommand),
    /// Lets peers attach volumes and snapshots of this cluster.
    #[command(subcommand)]
    Export(ExportCommand),
    /// Stops or starts the whole cluster, or runs a command in another one.
    #[command(subcommand)]
    Cluster(ClusterCommand),
}

/// Commands for peers.
#[derive(Subcommand, Debug)]
pub enum PeerCommand {
    /// Prints a token with which one other cluster can become a peer.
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
    Add {
        /// The token, or `-` to read it from standard input.
        token: String,
        /// Agrees to an invitation as a member.
        #[arg(long)]
        member: bool,
        /// The name that the peer gets here. Default: the name of its cluster.
        #[arg(long)]
        name: Option<String>,
    },
    /// Lists the peers with their location, state and round trip.
    List,
    /// Revokes a peer, and ends what is exported or replicated to it. Replicas stay on both sides.
    Remove {
        /// Name of the peer.
        name: String,
    },
}

/// Commands for exports to peers.
#[derive(Subcommand, Debug)]
pub enum ExportCommand {
    /// Exports a volume or snapshot. The peer gets a volume of the same name, whose I/O is forwarded here.
    Create {
        /// A volume, or a snapshot as VOLUME@NAME.
        name: String,
        /// The peer.
        #[arg(long, value_name = "CLUSTER")]
        to: String,
        /// Does not let the peer write.
        #[arg(long)]
        read_only: bool,
    },
    /// Lists the exports to and from peers.
    List,
    /// Withdraws an export at once, also from clients that use it.
    Delete {
        /// The volume or snapshot.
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

pub(super) fn print_json(value: &impl serde::Serialize) -> Result<()> {
    println!("{}", serde_json::to_string_pretty(value)?);
    Ok(())
}

pub(super) fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or("-".to_owned(), |value| value.to_string())
}

/// Prints `json` or a table of `items`.
fn show<T, const N: usize>(
    context: &Context,
    (json, items): (&impl serde::Serialize, &[T]),
    header: [&str; N],
    row: impl Fn(&T) -> [String; N],
) -> Result<()> {
    if context.json() {
        return print_json(json);
    }
    print_table(header, items.iter().map(row));
    Ok(())
}

pub(super) fn print_notes(notes: impl IntoIterator<Item = String>) {
    notes.into_iter().for_each(|note| eprintln!("note: {note}"));
}

/// Runs one of them, and returns the exit code.
pub fn run(context: &Context, command: &ClustersCommand) -> Result<i32> {
    match command {
        ClustersCommand::Bridge(args) => bridge::run(context, args)?,
        ClustersCommand::Peer(command) => peer(context, command)?,
        ClustersCommand::Replication(command) => replication::run(context, command)?,
        ClustersCommand::Export(command) => export(context, command)?,
        ClustersCommand::Cluster(ClusterCommand::Power(command)) => super::ha::cluster::run(context, command)?,
        ClustersCommand::Cluster(ClusterCommand::Cmd { name, words }) => {
            return multi::forward(context, name, words.clone());
        }
    }
    Ok(DONE)
}

fn peer(context: &Context, command: &PeerCommand) -> Result<()> {
    let header = ["NAME", "KIND", "LOCATION", "STATE", "ROUND TRIP", "ADDRESS"];
    let row = |peer: &PeerInfo| {
        [
            peer.name.clone(),
            if peer.member { "member" } else { "peer" }.to_owned(),
            or_dash(peer.location.as_ref()),
            peer.state.to_owned(),
            or_dash(peer.round_trip_us.map(|us| format!("{:.2} ms", us as f64 / 1000.0))),
            peer.addresses.join(","),
        ]
    };
    match command {
        PeerCommand::Invite { member, name, expires } => {
            let new = NewInvitation { name: name.clone(), member: *member, expires_in_seconds: Some(*expires) };
            let invitation = with_site(context, async |site| peers::invite(site, new).await)?;
            if context.json() {
                return print_json(&invitation);
            }
            println!("{}", invitation.token);
            let (flag, until) = (if *member { " --member" } else { "" }, format_time(invitation.expires_ns));
            eprintln!("In the other cluster, run `cairn peer add{flag} TOKEN`. The token works once, until {until}.");
        }
        PeerCommand::Add { token, member, name } => {
            let mut new = NewPeer { token: token.clone(), name: name.clone(), member: *member };
            if token == "-" {
                new.token.clear();
                std::io::stdin().take(TOKEN_SIZE_MAX).read_to_string(&mut new.token).context("read the token")?;
            }
            let peer = with_site(context, async |site| peers::add(site, new).await)?;
            show(context, (&peer, std::slice::from_ref(&peer)), header, row)?;
        }
        PeerCommand::List => {
            let all = with_site(context, async |site| peers::list(site).await)?;
            show(context, (&all, &all), header, row)?;
            print_notes(all.iter().filter_map(|peer| Some(format!("{}: {}", peer.name, peer.error.as_ref()?))));
        }
        PeerCommand::Remove { name } => print_notes(with_site(context, async |site| peers::remove(site, name).await)?),
    }
    Ok(())
}

fn export(context: &Context, command: &ExportCommand) -> Result<()> {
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
            show(context, (&export, std::slice::from_ref(&export)), header, row)
        }
        ExportCommand::List => {
            let all = with_site(context, async |site| exports::list(site).await)?;
            show(context, (&all, &all), header, row)
        }
        ExportCommand::Delete { name, to } => {
            with_site(context, async |site| exports::delete(site, name, to.as_deref()).await).map(print_notes)
        }
    }
}
