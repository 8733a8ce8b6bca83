//! Disaster recovery as operators ask for it: tests, failover and failback.

use super::{Failback, Failover, LastTest, Switched, test_key};
use crate::net::message::{Order, Reply, Request, expect_reply};
use crate::site::{Site, optional};
use crate::tracked::{self, Role, Tracked};
use cairn_admin::{Error, Result, Split, volumes};
use cairn_env_real::clock::wall_ns;
use cairn_macros::boxed;
use cairn_service::Batch;
use cairn_types::VolumeId;
use cairn_wire::mds::layers::SnapshotInfo;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use utoipa::ToSchema;

/// A test of disaster recovery.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RecoveryTest {
    /// The replicas, or the secondaries of mirrors. Each brings the other volumes of its virtual machine along.
    pub volumes: Vec<String>,
    /// Leaves the other volumes of the virtual machine out.
    pub alone: bool,
    /// The recovery point. The default is the newest that the whole group has.
    pub point: Option<String>,
    /// What is appended to the name of each clone. The default is `-test`.
    pub suffix: Option<String>,
    /// Also starts the domains of the machine on the clones, without network, as an HA group with the same suffix.
    pub start: bool,
}

/// A writable clone of a recovery point.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct TestClone {
    /// The name of the clone.
    pub volume: String,
    /// The recovery point, as `VOLUME@NAME`.
    pub point: String,
    /// When that was taken, in nanoseconds since 1970.
    pub point_ns: u64,
}

/// The named volumes in groups. A group shares its tag `vm`, its role and its peers, and is stopped or not.
pub(crate) async fn with_groups(site: &Site, names: &[String], alone: bool) -> Result<Vec<Vec<Tracked>>> {
    if names.is_empty() {
        return Err(Error::Invalid("name at least one volume".to_owned()));
    }
    let outgoing = super::outgoing(&site.store, None).await?;
    let tracked = tracked::all(&site.store).await?;
    let mut sides: BTreeMap<u64, (Option<&String>, bool, Vec<&str>)> = BTreeMap::new();
    for out in &outgoing {
        sides.entry(out.volume).or_insert((out.group.as_ref(), true, Vec::new())).2.push(&out.peer);
    }
    for it in &tracked {
        match &it.role {
            Role::Replica { peer } => {
                // A stopped replica would hold the others back at its last recovery point.
                let kind = if it.is_stopped() { "stopped" } else { "running" };
                sides.insert(it.volume, (it.group.as_ref(), false, vec![peer.as_str(), kind]));
            }
            Role::Remote { .. } => drop(sides.remove(&it.volume)),
            _ => {}
        }
    }
    let mut groups: BTreeMap<Vec<u64>, Vec<Tracked>> = BTreeMap::new();
    for name in names {
        let id = site.cluster.volume(name).await?.volume.0;
        let Some(side) = sides.get(&id) else {
            let is_mirrored = crate::mirror::exists(site, name).await?;
            let why = if is_mirrored { "is mirrored; use `cairn replication switchover`" } else { "is not replicated" };
            return Err(Error::Refused(format!("volume {name} {why}")));
        };
        let same = sides.iter().filter(|(_, other)| *other == side).map(|(id, _)| *id);
        groups.entry(if alone || side.0.is_none() { vec![id] } else { same.collect() }).or_default();
    }
    for (ids, group) in &mut groups {
        for id in ids {
            group.extend(optional(site.tracked_by_id(VolumeId(*id)).await)?);
        }
    }
    Ok(groups.into_values().filter(|group| !group.is_empty()).collect())
}

/// For each replica of a group, the snapshot `wanted`, or else the newest one that all of them have.
pub(crate) async fn common_point(site: &Site, group: &[Tracked], wanted: Option<&str>) -> Result<Vec<SnapshotInfo>> {
    let mut lists: Vec<Vec<SnapshotInfo>> = Vec::new();
    for replica in group {
        if !matches!(replica.role, Role::Replica { .. }) {
            let name = &replica.name;
            return Err(Error::Refused(format!(
                "volume {name} is the primary; run this in the cluster of its replica"
            )));
        }
        let mut list = site.snapshots(replica.id()).await?;
        // What only this side had before a failback is no recovery point.
        list.retain(|it| wanted.is_some() || !it.label.name.starts_with("diverged-"));
        lists.push(list);
    }
    let of_all = |name: &str| -> Option<Vec<SnapshotInfo>> {
        lists.iter().map(|list| list.iter().find(|it| it.label.name == name).cloned()).collect()
    };
    let found = match wanted {
        Some(name) => of_all(name),
        None => lists[0].iter().rev().find_map(|it| of_all(&it.label.name)),
    };
    found.ok_or_else(|| {
        let names = group.iter().map(|it| it.name.as_str()).collect::<Vec<_>>().join(", ");
        let point = wanted.map_or("recovery point".to_owned(), |name| format!("recovery point `{name}`"));
        let oldest = group.iter().zip(&lists).min_by_key(|(_, list)| list.last().map(|it| it.label.created_ns));
        let behind = match oldest {
            Some((replica, _)) if wanted.is_none() => format!(", and {} is furthest behind", replica.name),
            _ => String::new(),
        };
        Error::NotFound(match group.len() {
            1 => format!("volume {names} has no {point}"),
            _ => format!("volumes {names} have no {point} in common{behind}; --alone takes them one by one"),
        })
    })
}

/// Leaves the disks out of a group that were added to it, while they keep it from having a recovery point in common.
pub(crate) async fn without_new_disks(site: &Site, group: &mut Vec<Tracked>, wanted: Option<&str>) -> Result<()> {
    let is_new = |it: &Tracked| it.newest.is_none() || it.succession.as_ref().is_some_and(|it| it.is_joining);
    if group.iter().any(is_new)
        && !group.iter().all(is_new)
        && optional(common_point(site, group, wanted).await)?.is_none()
    {
        group.retain(|it| !is_new(it));
    }
    Ok(())
}

/// Clones a recovery point of each replica, and the present state of each secondary. Replication goes on, and the
/// clones are ordinary volumes.
#[boxed]
pub async fn test(site: &Site, test: RecoveryTest) -> Result<Vec<TestClone>> {
    let mut replicated = Vec::new();
    let mut mirrored = Vec::new();
    for name in &test.volumes {
        if crate::mirror::exists(site, name).await? { &mut mirrored } else { &mut replicated }.push(name.clone());
    }
    if test.point.is_some() && !mirrored.is_empty() {
        return Err(Error::Invalid("a mirror has no recovery points to choose from".to_owned()));
    }
    let mirrors = site.secondaries(&mirrored, test.alone).await?;
    let mut points = Vec::new();
    if mirrored.is_empty() || !replicated.is_empty() {
        for mut group in with_groups(site, &replicated, test.alone).await? {
            without_new_disks(site, &mut group, test.point.as_deref()).await?;
            points.extend(common_point(site, &group, test.point.as_deref()).await?);
        }
    }
    let suffix = test.suffix.as_deref().unwrap_or("-test");
    let secondaries = mirrors.iter().flatten().map(|it| it.volume);
    let volumes: BTreeSet<u64> = points.iter().map(|it| it.volume.0).chain(secondaries).collect();
    for id in &volumes {
        let name = format!("{}{suffix}", site.info(VolumeId(*id)).await?.name);
        cairn_wire::mds::catalog::check_name(&name)?;
        if optional(site.cluster.volume(&name).await)?.is_some() {
            return Err(Error::Exists(format!("volume {name} exists; delete it, or choose another suffix")));
        }
    }
    let rehearsal =
        if test.start { Some(crate::machines::Rehearsal::plan(site, &volumes, suffix).await?) } else { None };
    let mut clones = Vec::new();
    for group in &mirrors {
        let point = Box::pin(site.take_point(group)).await?;
        let cloned = clone_all(site, &point, suffix).await;
        site.drop_point(&point).await?;
        clones.extend(cloned?);
    }
    clones.extend(clone_all(site, &points, suffix).await?);
    if let Some(rehearsal) = rehearsal {
        Box::pin(rehearsal.start(site, suffix)).await?;
    }
    Ok(clones)
}

async fn clone_all(site: &Site, points: &[SnapshotInfo], suffix: &str) -> Result<Vec<TestClone>> {
    let mut clones = Vec::new();
    for point in points {
        let volume = format!("{}{suffix}", point.volume_name);
        volumes::clone_for_test(&site.cluster, volume.clone(), point).await?;
        let tested = LastTest { tested_ns: wall_ns(), point: point.label.name.clone() };
        site.store.commit(Batch::new().put(test_key(point.volume), &tested)).await?;
        let point_ns = point.label.created_ns;
        let point = format!("{}@{}", point.volume_name, point.label.name);
        clones.push(TestClone { volume, point, point_ns });
    }
    Ok(clones)
}

/// Refuses a switch that would leave these volumes of a group behind.
pub(crate) fn refuse_to_split(left: &[String]) -> Result<()> {
    if left.is_empty() {
        return Ok(());
    }
    Err(Error::WouldSplit(Split { volumes: left.to_vec(), ..Split::default() }))
}

/// Refuses a switch without a destination, which may be the repetition of one that has succeeded.
pub(crate) fn failed_over_already(subject: &str, primary: &str) -> Error {
    Error::Refused(format!(
        "{subject} has failed over to cluster {primary} already; `cairn replication failback` returns it, and --to \
         names any destination"
    ))
}

/// If a switch was refused because it would split a group, the sentence that names what would stay behind.
pub fn left_behind(error: &impl AsRef<dyn std::error::Error>) -> Option<String> {
    let mut causes = std::iter::successors(Some(error.as_ref()), |cause| cause.source());
    causes.find_map(|cause| match cause.downcast_ref::<Error>()? {
        Error::WouldSplit(split) => Some(split.finding()),
        _ => None,
    })
}

async fn order(site: &Site, order: Order) -> Result<Vec<Switched>> {
    let reply = site.connect_home().await?.call_and_wait(&Request::Order(order)).await?;
    expect_reply!(reply, Reply::Switched(it) => it)
}

/// Makes the replicas writable and the primaries replicas. It fails only if no group has switched.
#[boxed]
pub async fn failover(site: &Site, failover: Failover) -> Result<Vec<Switched>> {
    if failover.point.is_some() && !failover.force {
        return Err(Error::Invalid("only a forced failover goes back to a recovery point".to_owned()));
    }
    if let Some(to) = failover.to.as_ref().filter(|_| failover.force)
        && *to != site.name().await?
    {
        return Err(Error::Invalid(format!("a failover is forced in the cluster that takes over; run it in {to}")));
    }
    order(site, Order::Failover(Failover { whole: failover.whole.or(Some(true)), ..failover })).await
}

/// Returns volumes to the cluster that they came from. It fails only if no group has switched.
#[boxed]
pub async fn failback(site: &Site, failback: Failback) -> Result<Vec<Switched>> {
    order(site, Order::Failback(Failback { whole: failback.whole.or(Some(true)), ..failback })).await
}
