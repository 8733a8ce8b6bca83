//! The release levels of the cluster and of its processes, and the end of an upgrade.

use crate::{Error, Local, Result, cluster, hardening};
use cairn_client::LocalClient;
use cairn_macros::boxed;
use cairn_types::{Level, NodeId};
use cairn_wire::mds::ask;
use cairn_wire::mds::{MdsRequest, MemberLevel, SESSION_TERM};
use serde::Serialize;
use std::time::Duration;
use utoipa::ToSchema;

const POLL_PERIOD: Duration = Duration::from_millis(500);

/// A server or a client.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct UpgradeMember {
    /// `MDS`, `CS` or `CLIENT`.
    #[serde(rename = "type")]
    pub kind: &'static str,
    /// Its id.
    pub id: u64,
    /// Its release level; null while the leader does not hear it.
    pub level: Option<u32>,
    /// Where it runs.
    #[serde(rename = "where")]
    pub place: String,
}

impl From<MemberLevel> for UpgradeMember {
    fn from(member: MemberLevel) -> Self {
        let (kind, id) = match member.node {
            NodeId::Mds(mds) => ("MDS", mds.0),
            NodeId::Cs(cs) => ("CS", u64::from(cs.0)),
            NodeId::Client(client) => ("CLIENT", client.0),
        };
        Self { kind, id, level: member.level.map(|level| level.0), place: member.what }
    }
}

/// How far an upgrade has come.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct UpgradeStatus {
    /// The release level whose features the cluster uses.
    pub level: u32,
    /// The release level of the leading metadata server.
    pub leader_level: u32,
    /// The level to which the cluster can be finalized now; null if there is none.
    pub ready_level: Option<u32>,
    /// The leading metadata server.
    pub leader: Option<UpgradeMember>,
    /// All other servers, and the clients.
    pub members: Vec<UpgradeMember>,
}

#[boxed]
pub async fn status(client: &LocalClient) -> Result<UpgradeStatus> {
    let ask::ClusterLevels { cluster: level, leader: leader_level, members } = client.ask(ask::Levels).await?;
    let stat = cluster::stat(client).await?;
    let leader = stat.mds.iter().find(|info| Some(info.mds) == stat.leader).map(|info| {
        let what = format!("{}, the leader", info.addr);
        MemberLevel { node: NodeId::Mds(info.mds), what, level: Some(leader_level) }.into()
    });
    let common = members.iter().try_fold(leader_level, |lowest, member| Some(lowest.min(member.level?)));
    Ok(UpgradeStatus {
        level: level.0,
        leader_level: leader_level.0,
        ready_level: common.filter(|common| *common > level).map(|common| common.0),
        leader,
        members: members.into_iter().map(Into::into).collect(),
    })
}

impl UpgradeStatus {
    /// True if only unreachable clients keep the cluster from the next level.
    fn waits_for_sessions(&self) -> bool {
        let behind = || self.members.iter().filter(|member| member.level.is_none_or(|level| level <= self.level));
        let is_unreachable_client = |member: &UpgradeMember| member.kind == "CLIENT" && member.level.is_none();
        self.leader_level > self.level && behind().next().is_some() && behind().all(is_unreachable_client)
    }
}

/// Waits until the sessions of killed clients have expired. One of them may be an earlier attempt to finalize.
async fn wait_for_dead_sessions(client: &LocalClient, mut latest: UpgradeStatus) -> Result<UpgradeStatus> {
    for _ in 0..2 * SESSION_TERM.as_millis() / POLL_PERIOD.as_millis() {
        if !latest.waits_for_sessions() {
            break;
        }
        tokio::time::sleep(POLL_PERIOD).await;
        latest = status(client).await?;
    }
    Ok(latest)
}

/// Raises the cluster from `status`, one level at a time, to the highest level that every process has. Returns that.
#[boxed]
pub async fn finalize(client: &LocalClient, status: &UpgradeStatus) -> Result<Level> {
    let status = wait_for_dead_sessions(client, status.clone()).await?;
    let cluster = Level(status.level);
    if status.leader_level <= status.level {
        let text = format!("nothing to finalize: the cluster is at {cluster}, and so is the metadata leader");
        return Err(Error::Refused(text));
    }
    if status.ready_level.is_some() {
        // A stored cluster of release 0.5.0 or earlier was raised at its start, and still has plain secrets. This
        // comes first, so that a repeated command finishes it.
        hardening::wrap_after_upgrade(&Local { client: client.clone(), cluster: cairn_export::attach(client) }).await?;
    }
    // The next level is always requested: the leader's refusal names the processes that are behind.
    let level = status.ready_level.map_or(cluster, Level).min(cairn_env_real::release_level()).max(cluster.next());
    for step in cluster.next().0..=level.0 {
        let Err(error) = client.call(MdsRequest::LevelRaise { level: Level(step) }).await else { continue };
        let error = Error::from(error);
        return Err(if step > cluster.next().0 { Error::Partial(Box::new(error)) } else { error });
    }
    Ok(level)
}
