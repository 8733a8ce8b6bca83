//! The protection of whole virtual machines: the replications and mirrors of their volumes, seen together.

use super::{LastTest, Replication, Schedule, test_key};
use crate::mirror::{self, Mirror};
use crate::net::message::{Label, Reply, Request, VolumeState, expect_reply};
use crate::site::{Site, unavailable};
use crate::tracked;
use cairn_admin::{Error, Result, locks, volumes};
use cairn_env_real::runtime::timeout;
use cairn_macros::boxed;
use cairn_policy::GROUP_TAG;
use cairn_types::VolumeId;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use utoipa::ToSchema;

/// A group is looked at most urgently when its peer is lost, so that is not waited for long.
const PEER_TIME_MAX: Duration = Duration::from_secs(6);
/// From the best to the worst. Any other state is worse than these.
const STATES: [&str; 8] = ["in-sync", "ok", "copying", "initial", "switching", "failing", "disconnected", "late"];

/// The volumes with one value of the tag `vm`, or a protected volume without that tag.
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
pub struct ProtectedGroup {
    /// `vm=NAME`, or the id of the single volume.
    pub id: String,
    /// The name of the virtual machine or of the single volume.
    pub name: String,
    /// The worst state among its disks. Stopped replicas count only if there are no others.
    pub state: &'static str,
    /// The seconds of writes that a disaster would lose now. It is missing if that is unknown for any disk.
    pub lag_seconds: Option<u64>,
    /// The longest interval between recovery points, or 0 for mirrors.
    pub target_seconds: u64,
    /// An entry for each volume and peer.
    pub disks: Vec<GroupDisk>,
    /// Volumes of the virtual machine that are neither replicated nor mirrored.
    pub unprotected: Vec<String>,
}

/// The replication or the mirror of one volume of a group.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct GroupDisk {
    /// The name of the volume in this cluster.
    pub volume: String,
    /// Its id in this cluster.
    pub volume_id: u64,
    /// Its id in all clusters.
    pub global_id: String,
    /// `async` or `sync`.
    pub mode: &'static str,
    /// `primary`, `replica` or `secondary`: what this cluster has.
    pub role: &'static str,
    /// The other cluster.
    pub peer: String,
    /// The state of the replication or of the mirror.
    pub state: &'static str,
    /// The age of its newest recovery point, or 0 for a mirror that is in sync.
    pub lag_seconds: Option<u64>,
    /// The settings of a replication.
    pub schedule: Option<Schedule>,
    /// True when the volume belongs in this cluster, so that a failback brings it here.
    pub is_home: bool,
    /// Why the last attempt failed.
    pub error: Option<String>,
}

/// A recovery point that all replicated disks of a group have.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct GroupPoint {
    /// The name of its snapshots.
    pub name: String,
    /// When it was taken, in nanoseconds since 1970.
    pub point_ns: u64,
    /// True when this cluster has it.
    pub is_local: bool,
    /// The peers whose replicas have it. Only the primary side knows them.
    pub peers: Vec<String>,
}

/// A group with its history.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct GroupDetails {
    /// Its disks and their state.
    pub group: ProtectedGroup,
    /// Its recovery points, the newest first.
    pub points: Vec<GroupPoint>,
    /// The last test, here or in the cluster of a replica.
    pub last_test: Option<LastTest>,
    /// Why the points and tests of a peer are missing.
    pub notes: Vec<String>,
}

impl From<Replication> for GroupDisk {
    fn from(replication: Replication) -> Self {
        let Replication { volume, volume_id, global_id, role, peer, state, error, .. } = replication;
        let mode = "async";
        let lag_seconds = replication.age_seconds;
        let schedule = Some(replication.schedule);
        Self { volume, volume_id, global_id, mode, role, peer, state, lag_seconds, schedule, is_home: true, error }
    }
}

impl From<Mirror> for GroupDisk {
    fn from(mirror: Mirror) -> Self {
        let Mirror { volume, volume_id, global_id, mode, role, peer, state, error, .. } = mirror;
        let lag_seconds = (state == "in-sync").then_some(0);
        let schedule = None;
        Self { volume, volume_id, global_id, mode, role, peer, state, lag_seconds, schedule, is_home: true, error }
    }
}

impl ProtectedGroup {
    /// Without the stopped replicas of removed disks.
    fn active_disks(&self) -> Vec<GroupDisk> {
        let is_stopped = self.disks.iter().all(|it| it.state == "stopped");
        self.disks.iter().filter(|it| is_stopped || it.state != "stopped").cloned().collect()
    }

    fn summarize(mut self) -> Self {
        let disks = self.active_disks();
        let rank = |state: &&str| STATES.iter().position(|it| it == state).unwrap_or(STATES.len());
        self.state = disks.iter().map(|it| it.state).max_by_key(rank).unwrap_or_default();
        self.lag_seconds = disks.iter().try_fold(0, |lag: u64, it| Some(lag.max(it.lag_seconds?)));
        self.target_seconds = disks.iter().filter_map(|it| Some(it.schedule?.every_seconds)).max().unwrap_or(0);
        self.unprotected.retain(|name| disks.iter().all(|it| it.volume != *name));
        self.unprotected.sort();
        self.unprotected.dedup();
        self
    }
}

/// All groups that have a replicated or mirrored volume.
#[boxed]
pub async fn groups(site: &Site) -> Result<Vec<ProtectedGroup>> {
    let store = &site.store;
    let mut disks = BTreeMap::<u64, Vec<GroupDisk>>::new();
    let mirrored = mirror::list(store).await?.into_iter().map(GroupDisk::from);
    for disk in super::list(store).await?.into_iter().map(GroupDisk::from).chain(mirrored) {
        disks.entry(disk.volume_id).or_default().push(disk);
    }
    if disks.is_empty() {
        return Ok(Vec::new());
    }
    let tracked: BTreeMap<_, _> = tracked::all(store).await?.into_iter().map(|it| (it.volume, it)).collect();
    let (infos, details) = volumes::list(&site.cluster).await?;
    let locked = locks::locked(store).await?;
    let mut groups = BTreeMap::<String, ProtectedGroup>::new();
    for (info, details) in infos.iter().zip(&details) {
        let machine = details.tags.get(GROUP_TAG);
        let record = tracked.get(&info.volume.0);
        let id = machine.map_or_else(|| info.volume.0.to_string(), |name| format!("{GROUP_TAG}={name}"));
        let name = machine.unwrap_or(&info.name).clone();
        let group = groups.entry(id.clone()).or_insert(ProtectedGroup { id, name, ..ProtectedGroup::default() });
        let is_home = record.is_none_or(|it| it.home.is_none());
        for disk in disks.remove(&info.volume.0).unwrap_or_default() {
            group.disks.push(GroupDisk { volume: info.name.clone(), is_home, ..disk });
        }
        // The summary takes the protected ones out again.
        group.unprotected.extend((!locked.contains(&info.volume)).then(|| info.name.clone()));
        group.unprotected.extend(record.iter().flat_map(|it| &it.succession).flat_map(|it| it.unsent.clone()));
    }
    Ok(groups.into_values().filter(|it| !it.disks.is_empty()).map(ProtectedGroup::summarize).collect())
}

/// The group with this id or name, or that of the volume with this name or id.
#[boxed]
pub async fn group(site: &Site, name: &str) -> Result<GroupDetails> {
    let all = groups(site).await?;
    let tag = format!("{GROUP_TAG}={name}");
    let is_named = |disk: &GroupDisk| disk.volume == name || name.parse() == Ok(disk.volume_id);
    let found = [name, tag.as_str()].into_iter().find_map(|id| all.iter().find(|it| it.id == id));
    let Some(group) = found.or_else(|| all.iter().find(|it| it.disks.iter().any(is_named))).cloned() else {
        return Err(Error::NotFound(format!("no replicated or mirrored virtual machine or volume is named `{name}`")));
    };
    let mut disks = group.active_disks();
    let mut details = GroupDetails { group, points: Vec::new(), last_test: None, notes: Vec::new() };
    if let Some(mirror) = disks.iter().find(|it| it.schedule.is_none()) {
        details.add_test_of_mirror(site, mirror).await?;
    }
    disks.retain(|it| it.schedule.is_some());
    let mut lists = Vec::new();
    for disk in &disks {
        let id = VolumeId(disk.volume_id);
        let mut snapshots = site.snapshots(id).await?;
        snapshots.retain(|it| disk.role != "primary" || super::is_point_of_any_pair(&it.label.name));
        lists.push(snapshots.iter().map(|it| Label::from(&it.label)).collect());
        details.add_test(site.store.get::<LastTest>(&test_key(id)).await?.map(|it| it.value));
    }
    details.add_points(&lists, None);
    disks.retain(|it| it.role == "primary" && it.lag_seconds.is_some());
    for peer in disks.iter().map(|it| it.peer.as_str()).collect::<BTreeSet<_>>() {
        let asked = timeout(PEER_TIME_MAX, inspect(site, peer, &disks)).await;
        match asked.unwrap_or_else(|_| Err(unavailable("it did not answer"))) {
            Ok(states) => {
                states.iter().for_each(|state| details.add_test(state.last_test.clone()));
                details.add_points(&states.into_iter().map(|it| it.snapshots).collect::<Vec<_>>(), Some(peer));
            }
            Err(error) => details.notes.push(format!("the points and tests of cluster {peer} are not shown: {error}")),
        }
    }
    details.points.sort_by_key(|it| std::cmp::Reverse(it.point_ns));
    Ok(details)
}

async fn inspect(site: &Site, peer: &str, disks: &[GroupDisk]) -> Result<Vec<VolumeState>> {
    let mut link = site.connect(&site.peer_named(peer).await?).await?;
    let mut states = Vec::new();
    for global_id in disks.iter().filter(|it| it.peer == peer).map(|it| it.global_id.clone()) {
        states.push(expect_reply!(link.call(&Request::Inspect { global_id }).await?, Reply::Volume(it) => it)?);
    }
    Ok(states)
}

impl GroupDetails {
    fn add_test(&mut self, test: Option<LastTest>) {
        self.last_test = self.last_test.take().into_iter().chain(test).max_by_key(|it| it.tested_ns);
    }

    /// A test takes all mirrors of a machine, so one of them tells.
    async fn add_test_of_mirror(&mut self, site: &Site, disk: &GroupDisk) -> Result<()> {
        let pair = site.pair(VolumeId(disk.volume_id)).await?;
        self.add_test(site.store.get::<LastTest>(&test_key(pair.volume())).await?.map(|it| it.value));
        if pair.side.is_primary() {
            let asked = timeout(PEER_TIME_MAX, site.ask_round_and_test(&pair)).await;
            match asked.unwrap_or_else(|_| Err(unavailable("it did not answer"))) {
                Ok((_, test)) => self.add_test(test),
                Err(error) => self.notes.push(format!("the tests of cluster {} are not shown: {error}", disk.peer)),
            }
        }
        Ok(())
    }

    /// `lists` has the snapshots of each disk in one cluster.
    fn add_points(&mut self, lists: &[Vec<Label>], peer: Option<&str>) {
        let is_common = |name: &str| lists.iter().all(|list| list.iter().any(|it| it.name == name));
        let labels = lists.first().into_iter().flatten();
        for label in labels.filter(|it| is_common(&it.name) && !it.name.starts_with("diverged-")) {
            let name = label.name.clone();
            let peers = Vec::from_iter(peer.map(str::to_owned));
            match self.points.iter_mut().find(|it| it.name == name) {
                Some(point) => point.peers.extend(peers),
                None => self.points.push(GroupPoint {
                    name,
                    point_ns: label.created_ns.as_nanos(),
                    is_local: peer.is_none(),
                    peers,
                }),
            }
        }
    }
}
