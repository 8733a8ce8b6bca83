//! `upgrade`: who runs which release, and the end of an upgrade.

mod rolling;

use crate::context::{Context, unexpected};
use anyhow::{Result, bail};
use cairn_env_real::release_level;
use cairn_types::{Level, NodeId};
use cairn_wire::mds::{ClusterStat, MdsReply, MdsRequest, MemberLevel};
use clap::Args;
use serde_json::json;

/// Options of `upgrade`.
#[derive(Args, Debug)]
pub struct UpgradeArgs {
    /// Enables the features of the new release. The previous release cannot be started afterwards.
    #[arg(long)]
    finalize: bool,
    /// Restarts the units of one host after the other, once the new package is installed on all.
    #[arg(long, conflicts_with = "finalize")]
    rolling: bool,
    /// Shows what --rolling would restart.
    #[arg(long, requires = "rolling")]
    dry_run: bool,
    /// Time limit of each restart, and of each wait for health, at most a day.
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = crate::units::seconds, requires = "rolling")]
    timeout: u64,
    /// Restarts this host's units for --rolling. The unit cairn-upgrade@ runs it.
    #[arg(long, hide = true, conflicts_with_all = ["finalize", "rolling"])]
    helper: bool,
}

/// Runs `upgrade`.
pub fn run(context: &Context, args: &UpgradeArgs) -> Result<()> {
    if args.helper {
        return rolling::help(context);
    } else if args.rolling {
        return rolling::run(context, args.dry_run, args.timeout.min(86_400));
    }
    let (cluster, leader, members) = match context.call(MdsRequest::Levels)? {
        MdsReply::Levels { cluster, leader, members } => (cluster, leader, members),
        other => return Err(unexpected(&other)),
    };
    if args.finalize {
        return finalize(context, cluster, leader, &members);
    }
    let leading = leader_member(&context.block_on(async |client| crate::context::stat(&client).await)?, leader);
    if context.json() {
        let members: Vec<_> = members.iter().map(member_json).collect();
        let all = json!({"level": cluster.0, "leader_level": leader.0, "leader": leading.as_ref().map(member_json), "members": members});
        println!("{}", serde_json::to_string_pretty(&all)?);
        return Ok(());
    }
    println!("Cluster: {cluster}; metadata leader: {leader}");
    println!("\n{:<7} {:>6}  {:<6} WHERE", "TYPE", "ID", "LEVEL");
    for member in leading.iter().chain(&members) {
        let (kind, id) = name(member.node);
        let level = member.level.map_or_else(|| "?".to_owned(), |level| level.0.to_string());
        println!("{kind:<7} {id:>6}  {level:<6} {}", crate::quote::escape(&member.what));
    }
    println!();
    if leader <= cluster {
        println!("Nothing to finalize.");
    } else if let Some(level) = common_level(leader, &members).filter(|level| *level > cluster) {
        println!("All nodes are at {level}: `cairn upgrade --finalize` completes the upgrade.");
    } else {
        println!("Upgrade to {} in progress: every node can still go back to the previous release.", cluster.next());
    }
    Ok(())
}

/// The leader, which is not among the members that it lists.
fn leader_member(stat: &ClusterStat, level: Level) -> Option<MemberLevel> {
    let info = stat.mds.iter().find(|info| Some(info.mds) == stat.leader)?;
    Some(MemberLevel { node: NodeId::Mds(info.mds), what: format!("{}, the leader", info.addr), level: Some(level) })
}

/// The highest level that every process has, or none while the leader does not hear one of them.
fn common_level(leader: Level, members: &[MemberLevel]) -> Option<Level> {
    members.iter().try_fold(leader, |lowest, member| Some(lowest.min(member.level?)))
}

/// Raises the cluster, one level at a time, to the highest level that every process has.
fn finalize(context: &Context, cluster: Level, leader: Level, members: &[MemberLevel]) -> Result<()> {
    if leader <= cluster {
        bail!("nothing to finalize: the cluster is at {cluster}, and so is the metadata leader");
    }
    // The next level is always requested: the leader's refusal names the processes that are behind.
    let level = common_level(leader, members).unwrap_or(cluster).min(release_level()).max(cluster.next());
    for step in cluster.next().0..=level.0 {
        match context.call(MdsRequest::LevelRaise { level: Level(step) })? {
            MdsReply::Done => {}
            other => return Err(unexpected(&other)),
        }
    }
    if context.json() {
        println!("{}", json!({"level": level.0}));
    } else {
        println!("The cluster is now at {level}.");
    }
    if level < leader {
        eprintln!("The leading metadata server is at {leader}: finalize again when every process runs that release.");
    }
    Ok(())
}

fn name(node: NodeId) -> (&'static str, u64) {
    match node {
        NodeId::Mds(mds) => ("MDS", mds.0),
        NodeId::Cs(cs) => ("CS", u64::from(cs.0)),
        NodeId::Client(client) => ("CLIENT", client.0),
    }
}

fn member_json(member: &MemberLevel) -> serde_json::Value {
    let (kind, id) = name(member.node);
    json!({"type": kind, "id": id, "level": member.level.map(|level| level.0), "where": member.what})
}
