//! The records of replication, and the listing made of them.

use super::{Schedule, TransferProgress};
use crate::net::message::Label;
use crate::peers;
use crate::tracked::{self, Role, Tracked};
use cairn_admin::Result;
use cairn_env_real::clock::wall;
use cairn_macros::boxed;
use cairn_policy::Retention;
use cairn_service::{Record, Store};
use cairn_types::{Timestamp, VolumeId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use utoipa::ToSchema;

pub(crate) const OUTGOING: &str = "bridge/out/";
pub(crate) const RULES: &str = "bridge/rule/";
pub(crate) const ENDED: &str = "bridge/ended/";
/// Not below `bridge/`, whose every change makes the scheduler read its records.
pub(crate) const TRANSFERS: &str = "replication-progress/";
/// A recovery point is late when it is older than two intervals and this.
const GRACE_SECONDS: u64 = 10;

/// What has set a replication up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Origin {
    Volume,
    Tag(String),
    Policy,
}

impl Origin {
    pub(crate) fn tag(&self) -> Option<String> {
        if let Self::Tag(tag) = self { Some(tag.clone()) } else { None }
    }
}

/// The policy whose snapshots are sent too.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SentPolicy {
    pub name: String,
    pub period_seconds: u64,
    pub keep: Retention,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
}

/// A volume that is sent to a peer while it is the primary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Outgoing {
    pub volume: u64,
    pub global_id: String,
    pub name: String,
    pub group: Option<String>,
    pub peer: String,
    pub schedule: Schedule,
    pub origin: Origin,
    pub policy: Option<SentPolicy>,
    pub since_ns: Timestamp,
    /// The newest snapshot that the peer has confirmed.
    pub newest: Option<Label>,
    pub last_bytes: u64,
    pub total_bytes: u64,
    pub error: Option<String>,
    /// The peer has a primary of it too.
    pub is_diverged: bool,
    /// Whether the peer was promoted later, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub is_outranked: Option<bool>,
    /// Changes with the volume's tags, so that the peer gets them before the next recovery point is due.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub tags_digest: String,
    /// Volumes of the group that are not sent to the peer.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unsent: Vec<String>,
    /// It gets its first copy apart from its group, and has no recovery point in common with that yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_joining: bool,
}

impl Record for Outgoing {}

pub(crate) fn outgoing_key(volume: VolumeId, peer: &str) -> String {
    format!("{OUTGOING}{}/{peer}", volume.0)
}

pub(crate) fn transfer_key(volume: VolumeId, peer: &str) -> String {
    format!("{TRANSFERS}{peer}/{}", volume.0)
}

pub(crate) fn test_key(volume: VolumeId) -> String {
    format!("bridge/test/{}", volume.0)
}

pub(crate) async fn outgoing(store: &Store, volume: Option<VolumeId>) -> Result<Vec<Outgoing>> {
    let prefix = volume.map_or(OUTGOING.to_owned(), |volume| outgoing_key(volume, ""));
    Ok(store.list(&prefix).await?.into_iter().map(|stored| stored.value).collect())
}

impl Outgoing {
    pub(crate) fn new(tracked: &Tracked, peer: &str, schedule: Schedule, origin: Origin) -> Self {
        Self {
            volume: tracked.volume,
            global_id: tracked.global_id.clone(),
            name: tracked.name.clone(),
            group: tracked.group.clone(),
            peer: peer.to_owned(),
            schedule,
            origin,
            policy: None,
            since_ns: wall(),
            newest: None,
            last_bytes: 0,
            total_bytes: 0,
            error: None,
            is_diverged: false,
            is_outranked: None,
            tags_digest: String::new(),
            unsent: Vec::new(),
            is_joining: false,
        }
    }

    pub(crate) fn id(&self) -> VolumeId {
        VolumeId(self.volume)
    }

    pub(crate) fn key(&self) -> String {
        outgoing_key(self.id(), &self.peer)
    }

    /// The key of the hold on the policy's snapshot that is being sent.
    pub(crate) fn next_hold_key(&self) -> String {
        cairn_policy::hold_key(self.id(), &format!("{}/next", self.peer))
    }

    /// The schedule, with the policy's period where there is no other.
    pub(crate) fn effective(&self) -> Schedule {
        match (&self.policy, self.schedule.every_seconds) {
            (Some(policy), 0) => Schedule { every_seconds: policy.period_seconds, ..self.schedule },
            _ => self.schedule,
        }
    }

    pub(crate) fn set_policy(&mut self, policy: Option<&cairn_policy::Policy>) {
        self.policy = policy.and_then(|policy| {
            let keep = policy.copy.as_ref()?.keep;
            let time_zone = policy.time_zone.clone();
            Some(SentPolicy { name: policy.name.clone(), period_seconds: policy.period_seconds(), keep, time_zone })
        });
    }
}

/// A replication that has ended, until its peer has been told.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Ended {
    pub volume: u64,
    pub global_id: String,
    pub peer: String,
}

impl Record for Ended {}

impl Ended {
    pub(crate) fn key(&self) -> String {
        format!("{ENDED}{}/{}", self.peer, self.global_id)
    }
}

/// Replicates every volume with a tag.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Rule {
    pub tag: String,
    pub peer: String,
    pub schedule: Schedule,
    /// Of a rule that a failover has brought here: the highest id of a volume at that time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reversed_after: Option<u64>,
    /// Of such a rule for a plain peer: an operator here has taken its machines, so it selects their new disks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub takes_new_disks: bool,
}

impl Record for Rule {}

impl Rule {
    pub(crate) fn key(&self) -> String {
        rule_key(&self.peer, &self.tag)
    }
}

pub(crate) fn rule_key(peer: &str, tag: &str) -> String {
    format!("{RULES}{peer}/{tag}")
}

/// One volume's replication to or from one peer.
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
pub struct Replication {
    /// The name of the volume in this cluster.
    pub volume: String,
    /// Its id in this cluster.
    pub volume_id: u64,
    /// Its id in all clusters.
    pub global_id: String,
    /// The value of its tag `vm`.
    pub group: Option<String>,
    /// `primary` or `replica`: what this cluster has.
    pub role: &'static str,
    /// The other cluster.
    pub peer: String,
    /// `initial` before the first recovery point, `ok`, `failing` after a failed attempt, `late`, `diverged` when both
    /// sides are writable, `switching` during a failover, or `stopped`.
    pub state: &'static str,
    /// Its settings.
    pub schedule: Schedule,
    /// The tag of the rule that has set it up.
    pub tag: Option<String>,
    /// The policy whose snapshots are sent.
    pub policy: Option<String>,
    /// The name of the newest recovery point that the replica has.
    pub point: Option<String>,
    /// When that was taken, in nanoseconds since 1970.
    pub point_ns: Option<u64>,
    /// Its age in seconds.
    pub age_seconds: Option<u64>,
    /// From this time on the replication is late, in nanoseconds since 1970.
    pub late_ns: Option<u64>,
    /// Bytes that were sent for the last recovery point. Only the primary side counts them.
    pub last_bytes: u64,
    /// Bytes that were sent in all.
    pub total_bytes: u64,
    /// Why the last attempt failed.
    pub error: Option<String>,
    /// The transfer that is running, once it has lasted a second. Only the primary side knows it.
    pub transfer: Option<TransferProgress>,
    /// In the response to a change: what it does to the recovery points.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub warnings: Vec<String>,
}

impl Replication {
    /// Fills in what depends on the time. A state that is set already stays.
    fn at(mut self, now: Timestamp, newest: Option<Label>, since: Timestamp) -> Self {
        let point_at = newest.as_ref().map(|label| label.created_ns);
        self.point = newest.map(|label| label.name);
        self.point_ns = point_at.map(Timestamp::as_nanos);
        self.age_seconds = point_at.map(|time| now.saturating_since(time).as_secs());
        let allowed = Duration::from_secs(self.schedule.every_seconds.saturating_mul(2).saturating_add(GRACE_SECONDS));
        let late_at = (self.schedule.every_seconds > 0).then(|| point_at.unwrap_or(since) + allowed);
        self.late_ns = late_at.map(Timestamp::as_nanos);
        self.state = match late_at {
            _ if !self.state.is_empty() => self.state,
            None => "stopped",
            Some(late_at) if now > late_at => "late",
            _ if self.error.is_some() => "failing",
            _ if self.point.is_none() => "initial",
            _ => "ok",
        };
        self
    }
}

/// All replications to and from this cluster, by volume name. It reads only records.
#[boxed]
pub async fn list(store: &Store) -> Result<Vec<Replication>> {
    let peers = peers::all(store).await?;
    let tracked = tracked::all(store).await?;
    let now = wall();
    let dormant: BTreeSet<u64> = tracked.iter().filter(|it| it.source().is_some()).map(|it| it.volume).collect();
    let transfers = store.list::<TransferProgress>(TRANSFERS).await?;
    let mut all = Vec::new();
    let mut transfers = BTreeMap::from_iter(transfers.into_iter().map(|it| (it.key, it.value)));
    for out in outgoing(store, None).await?.into_iter().filter(|out| !dormant.contains(&out.volume)) {
        let replication = Replication {
            schedule: out.effective(),
            transfer: transfers.remove(&transfer_key(out.id(), &out.peer)),
            volume: out.name,
            volume_id: out.volume,
            global_id: out.global_id,
            group: out.group,
            role: "primary",
            peer: peers::name_of(&peers, &out.peer),
            state: if out.is_diverged { "diverged" } else { "" },
            tag: out.origin.tag(),
            policy: out.policy.map(|policy| policy.name),
            last_bytes: out.last_bytes,
            total_bytes: out.total_bytes,
            error: out.error,
            ..Replication::default()
        };
        let replication = replication.at(now, out.newest, out.since_ns);
        let state = if out.is_joining && replication.state == "ok" { "initial" } else { replication.state };
        all.push(Replication { state, ..replication });
    }
    for replica in tracked {
        let Role::Replica { peer } = &replica.role else { continue };
        let is_removed = peers.iter().all(|it| it.fingerprint != *peer);
        let replication = Replication {
            volume: replica.name,
            volume_id: replica.volume,
            global_id: replica.global_id,
            group: replica.group,
            role: "replica",
            peer: peers::name_of(&peers, peer),
            state: if replica.handover.is_some() { "switching" } else { "" },
            schedule: if is_removed { Schedule::default() } else { replica.schedule },
            ..Replication::default()
        };
        let replication = replication.at(now, replica.newest, replica.since_ns);
        let error = (replica.is_recovered && replication.state != "stopped").then(|| tracked::RECOVERED.to_owned());
        all.push(Replication { error, ..replication });
    }
    all.sort_by(|a, b| (&a.volume, &a.peer).cmp(&(&b.volume, &b.peer)));
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recovery_point_is_late_after_two_intervals_and_a_grace() {
        let state = |every_seconds, point: Option<u64>, now: u64| {
            let label =
                point.map(|at| Label { name: "p".into(), id: String::new(), created_ns: Timestamp::from_secs(at) });
            let schedule = Schedule { every_seconds, ..Schedule::default() };
            Replication { schedule, ..Replication::default() }
                .at(Timestamp::from_secs(now), label, Timestamp::EPOCH)
                .state
        };
        assert_eq!([state(60, None, 130), state(60, None, 131)], ["initial", "late"]);
        assert_eq!([state(60, Some(100), 230), state(60, Some(100), 231)], ["ok", "late"]);
        assert_eq!([state(0, Some(100), 9999), state(u64::MAX, Some(100), 9999)], ["stopped", "ok"]);
    }
}
