//! One run of a policy: it takes the snapshots that are due, copies them, and deletes those that have expired.

use crate::policy::{self, Policy, PolicyCopy, PolicyInfo, PolicyStatus, applying, rivals};
use crate::{copy, directories};
use cairn_admin::freeze::{self, FrozenGuests};
use cairn_admin::snapshot_protection::Protected;
use cairn_admin::snapshot_readers;
use cairn_admin::{Error, Local, Result, locks, volumes};
use cairn_env_real::clock;
use cairn_macros::boxed;
use cairn_records::mirrors::Mirrored;
pub use cairn_records::volumes::{Hold, hold_key};
use cairn_service::{AgreedClock, Batch, Handle, Record, Store, Stored};
use cairn_types::{Timestamp, VolumeId};
use cairn_wire::mds::catalog::VolumeDetails;
use cairn_wire::mds::layers::SnapshotInfo;
use cairn_wire::mds::volume_keys::MIRRORS;
use cairn_wire::mds::{MdsError, VolumeInfo};
use futures::{StreamExt, future};
use serde::Serialize;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use utoipa::ToSchema;

/// Volumes with the same value of this tag are cut at one instant.
pub const GROUP_TAG: &str = cairn_admin::dependents::VM_TAG;
const GROUPS_AT_ONCE_MAX: usize = 8;

/// True when a snapshot of this name belongs to the policy.
pub fn owns(policy: &str, snapshot: &str) -> bool {
    let time = snapshot.strip_prefix("auto-").and_then(|rest| rest.strip_prefix(policy)?.strip_prefix('-'));
    let shape = |time: &str| time.replace(|c: char| c.is_ascii_digit(), "0");
    time.is_some_and(|time| shape(time) == "00000000T000000.000Z")
}

/// What a run did.
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
pub struct PolicyRun {
    /// The snapshots that it took, as `VOLUME@NAME` or `PATH@NAME`.
    pub created: Vec<String>,
    /// The snapshots that it deleted.
    pub deleted: Vec<String>,
    /// What failed. The other volumes and directories were not affected.
    pub errors: Vec<String>,
}

/// A run in progress.
pub(crate) struct Run<'a> {
    pub local: &'a Local,
    pub store: Store,
    pub policy: &'a Policy,
    pub clock: AgreedClock,
    pub outcome: RefCell<PolicyRun>,
}

/// A part of a policy that runs by itself, and has a status of its own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    Volumes,
    Directory(String),
}

/// Runs a policy. With `force` every volume and directory gets a snapshot, due or not.
#[boxed]
pub async fn run(local: &Local, name: &str, force: bool) -> Result<PolicyRun> {
    run_parts(local, name, None, force).await
}

/// Runs `only` that part of a policy, if it still has it, or else all parts side by side.
pub(crate) async fn run_parts(local: &Local, name: &str, only: Option<&Part>, force: bool) -> Result<PolicyRun> {
    let store = Handle::attach(&local.client, &local.cluster).store();
    let stored = store.get::<Policy>(&policy::key(name)).await?.ok_or_else(|| policy::missing(name))?;
    let is_wanted = |part: Part| only.is_none_or(|only| *only == part);
    let of_volumes = async {
        if is_wanted(Part::Volumes) {
            run_volumes(local, &store, &stored, force).await
        } else {
            Ok(PolicyRun::default())
        }
    };
    let paths = &stored.value.directories;
    let positions = (0..paths.len()).filter(|position| is_wanted(Part::Directory(paths[*position].clone())));
    let runs = future::join_all(positions.map(|position| directories::run(local, &store, &stored, position, force)));
    let (of_volumes, of_directories) = future::join(Box::pin(of_volumes), runs).await;
    let mut outcome = of_volumes?;
    for other in of_directories {
        let PolicyRun { created, deleted, errors } = other?;
        outcome.created.extend(created);
        outcome.deleted.extend(deleted);
        outcome.errors.extend(errors);
    }
    Ok(outcome)
}

async fn run_volumes(local: &Local, store: &Store, stored: &Stored<Policy>, force: bool) -> Result<PolicyRun> {
    let name = &stored.value.name;
    let run_at = clock::wall();
    let policies = policy::list(store).await?;
    let members = members(local, store, &policies, name).await?;
    let mut displaced = BTreeMap::new();
    for (info, details) in &members {
        let rivals = rivals(&applying(&policies, details), name).filter(|(first, _)| first.name != *name);
        // The default yields its place without a failure: `check_change` has asked for that.
        displaced.extend(rivals.map(|(first, own)| (info.volume, own.names(details).then(|| place_taken(first)))));
    }
    let groups = groups(members);
    let clock = local.clock().await?;
    let run = Run { local, store: store.clone(), policy: &stored.value, clock, outcome: RefCell::default() };
    let apply = async |group: &Vec<VolumeInfo>| {
        run.note(&group[0], run.cut(group, force).await);
        for volume in group {
            let work = Box::pin(async {
                match displaced.get(&volume.volume) {
                    Some(Some(why)) => run.note(volume, Err(Error::Refused(why.clone()))),
                    Some(None) => {}
                    None => run.note(volume, copy::to_tier(&run, volume).await),
                }
                run.note(volume, run.prune(volume).await);
            });
            run.note(volume, copy::exclusively(&run, volume.volume, work).await);
        }
    };
    futures::stream::iter(&groups).for_each_concurrent(GROUPS_AT_ONCE_MAX, apply).await;
    let outcome = run.outcome.take();
    let volumes = groups.iter().map(Vec::len).sum::<usize>() as u64;
    let status = PolicyStatus { run_ns: run_at.as_nanos(), volumes, error: outcome.errors.first().cloned() };
    put_status(store, stored, policy::status_key(name), &status).await?;
    Ok(outcome)
}

/// Stores the status of a run with the settings `stored`.
pub(crate) async fn put_status(
    store: &Store,
    stored: &Stored<Policy>,
    key: String,
    status: &impl Record,
) -> Result<()> {
    match store.commit(Batch::new().expect(&stored.key, stored.revision).put(key, status)).await {
        // The policy was changed, and runs again for that.
        Ok(_) | Err(cairn_service::Error::Conflict { .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// The volumes to which the policy `name` applies.
async fn members(
    local: &Local,
    store: &Store,
    policies: &[PolicyInfo],
    name: &str,
) -> Result<Vec<(VolumeInfo, VolumeDetails)>> {
    let (infos, details) = volumes::list(&local.cluster).await?;
    let locked = locked(store).await?;
    let is_member = |(info, details): &(VolumeInfo, VolumeDetails)| {
        let is_selected = applying(policies, details).iter().any(|policy| policy.name == name);
        is_selected && !locked.contains(&info.volume) && !is_internal(info)
    };
    Ok(infos.into_iter().zip(details).filter(is_member).collect())
}

/// Divides volumes into the groups that are cut at one instant.
fn groups(members: Vec<(VolumeInfo, VolumeDetails)>) -> Vec<Vec<VolumeInfo>> {
    let mut groups: BTreeMap<_, Vec<VolumeInfo>> = BTreeMap::new();
    for (info, details) in members {
        groups.entry(details.tags.get(GROUP_TAG).cloned().ok_or(info.volume)).or_default().push(info);
    }
    groups.into_values().collect()
}

fn place_taken(owner: &Policy) -> String {
    let place = owner.copy.as_ref().map(PolicyCopy::place).unwrap_or_default();
    format!("policy `{}` copies it to {place} already, and a place takes the copies of one policy only", owner.name)
}

async fn locked(store: &Store) -> Result<BTreeSet<VolumeId>> {
    let mut locked = locks::locked(store).await?;
    // The primary of a mirror is locked too, but it is in use and takes snapshots.
    for side in store.list::<Mirrored>(MIRRORS).await?.iter().filter(|it| it.value.is_primary) {
        locked.retain(|volume| side.key[MIRRORS.len()..] != volume.0.to_string());
    }
    Ok(locked)
}

fn is_internal(info: &VolumeInfo) -> bool {
    // Copies and replicas have the first name until they are locked. The services own the second.
    [".incoming-", ".cairn-"].iter().any(|prefix| info.name.starts_with(prefix))
}

/// True for a volume that no policy applies to, such as a replica.
#[boxed]
pub async fn is_exempt(store: &Store, info: &VolumeInfo) -> Result<bool> {
    Ok(is_internal(info) || locked(store).await?.contains(&info.volume))
}

/// The volumes that a policy selects if it is the only one, in the groups that are cut at one instant.
#[boxed]
pub async fn select(local: &Local, policy: &Policy) -> Result<Vec<Vec<VolumeInfo>>> {
    let store = Handle::attach(&local.client, &local.cluster).store();
    members(local, &store, &[PolicyInfo::new(policy.clone(), None)], &policy.name).await.map(groups)
}

/// Counts the existing snapshots that a policy would delete if it had these settings: those of its volumes and
/// directories, and the copies on a tier. Copies in a peer are not counted. It precedes every change by a user, and
/// refuses settings that cannot work in this cluster.
#[boxed]
pub async fn count_expired(local: &Local, policy: &Policy) -> Result<u64> {
    Ok(cost(local, policy).await?.expired)
}

/// What the settings of a policy cost.
pub(crate) struct Cost {
    pub expired: u64,
    /// Describes the copies of the default policy that end, because this policy takes their place.
    pub ended_copies: Option<String>,
}

pub(crate) async fn cost(local: &Local, policy: &Policy) -> Result<Cost> {
    policy.check()?;
    let store = Handle::attach(&local.client, &local.cluster).store();
    let mut policies = policy::list(&store).await?;
    let mut count = directories::count_expired(local, &policy.clone().normalized()?, &policies).await?;
    let stored = policies.clone();
    policies.retain(|it| it.policy.name != policy.name);
    policies.push(PolicyInfo::new(policy.clone(), None));
    let members = members(local, &store, &policies, &policy.name).await?;
    let mut taken_over = Vec::new();
    for (volume, details) in &members {
        let Some((first, second)) = rivals(&applying(&policies, details), &policy.name) else { continue };
        let before = rivals(&applying(&stored, details), &policy.name);
        // A conflict that exists already must not keep the other settings from being changed.
        if before.is_some_and(|(one, other)| one.name == first.name && other.name == second.name) {
            continue;
        }
        if second.names(details) {
            let other = if first.name == policy.name { second } else { first };
            return Err(Error::Refused(format!("volume {}: {}", volume.name, place_taken(other))));
        }
        taken_over.extend((first.name == policy.name).then_some((second, &volume.name)));
    }
    let ended_copies = taken_over.first().map(|(default, volume)| {
        let place = policy.copy.as_ref().map(PolicyCopy::place).unwrap_or_default();
        let count = taken_over.len();
        format!("the future copies by policy {} in {place} of {count} volume(s), such as {volume}", default.name)
    });
    let run = Run { local, store, policy, clock: local.clock().await?, outcome: RefCell::default() };
    for (volume, _) in members {
        count += run.expired(volume.volume).await?.len() + copy::count_expired(&run, volume.volume).await?;
    }
    Ok(Cost { expired: count as u64, ended_copies })
}

impl Run<'_> {
    fn note(&self, volume: &VolumeInfo, outcome: Result<()>) {
        if let Err(error) = outcome {
            self.outcome.borrow_mut().errors.push(format!("volume {}: {error}", volume.name));
        }
    }

    pub fn time_zone(&self) -> Option<&str> {
        self.policy.time_zone.as_deref()
    }

    /// The policy's snapshots of a volume, oldest first.
    pub async fn snapshots(&self, volume: VolumeId) -> Result<Vec<SnapshotInfo>> {
        let mut all = self.local.cluster.snapshots(Some(volume)).await?;
        all.retain(|snapshot| owns(&self.policy.name, &snapshot.label.name));
        Ok(all)
    }

    async fn cut(&self, group: &[VolumeInfo], force: bool) -> Result<()> {
        let policy = self.policy;
        let now = self.clock.present_time();
        let mut is_due = force;
        for volume in group {
            let snapshots = self.snapshots(volume.volume).await?;
            is_due |= !snapshots.last().is_some_and(|last| policy.is_current(&last.label.name, now));
        }
        if is_due {
            let ids: Vec<VolumeId> = group.iter().map(|volume| volume.volume).collect();
            let name = policy.snapshot_name(now);
            let guests = FrozenGuests::freeze(self.local, if policy.freeze { &ids } else { &[] }).await?;
            let created = match self.local.cluster.create_snapshots(&ids, &name).await {
                // Another run has taken it in the same millisecond.
                Err(cairn_export::Error::Mds(MdsError::Exists(_))) => Ok(Vec::new()),
                // Another run has taken a newer one, and has pruned this one already.
                Err(error) if error.is_not_found() && self.has_cut_since(group, now).await? => Ok(Vec::new()),
                created => created.map_err(Into::into),
            };
            let taken = guests.thaw(self.local, created).await?;
            self.outcome.borrow_mut().created.extend(taken.snapshots.iter().map(full_name));
            freeze::check("the snapshot was taken", &taken.failures)?;
        }
        Ok(())
    }

    async fn has_cut_since(&self, group: &[VolumeInfo], time: Timestamp) -> Result<bool> {
        for volume in group {
            if self
                .snapshots(volume.volume)
                .await?
                .last()
                .is_none_or(|last| Timestamp::from_nanos(last.label.created_ns) < time)
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn prune(&self, volume: &VolumeInfo) -> Result<()> {
        self.delete(self.expired(volume.volume).await?).await
    }

    async fn expired(&self, volume: VolumeId) -> Result<Vec<SnapshotInfo>> {
        let mut expired = self.policy.keep.expired(self.time_zone(), self.snapshots(volume).await?, |snapshot| {
            Timestamp::from_nanos(snapshot.label.created_ns)
        });
        // What another cluster took was kept by that cluster's retention, and may be the only long-term copy.
        expired.retain(|it| Some(it.label.id.cluster) == self.local.client.cluster());
        if !expired.is_empty() && self.policy.copy.is_some() {
            let holds = self.store.list::<Hold>(&hold_key(volume, "")).await?;
            expired.retain(|it| holds.iter().all(|hold| hold.value.snapshot != it.label.id.to_string()));
        }
        self.unprotected(volume, expired).await
    }

    /// Those of these snapshots of a volume that may be deleted.
    pub async fn unprotected(&self, volume: VolumeId, mut snapshots: Vec<SnapshotInfo>) -> Result<Vec<SnapshotInfo>> {
        if !snapshots.is_empty() {
            let protected = Protected::read(&self.local.cluster, Some(volume)).await?;
            snapshots.retain(|it| !protected.contains(it));
        }
        Ok(snapshots)
    }

    /// Deletes snapshots of one volume. Those that are being read stay until a later run.
    pub async fn delete(&self, snapshots: Vec<SnapshotInfo>) -> Result<()> {
        let expired = self.clock.deletable("the retention of snapshots", Vec::from_iter(&snapshots));
        let deleted = snapshot_readers::delete_unread(self.local, expired).await?;
        self.outcome.borrow_mut().deleted.extend(deleted.into_iter().map(full_name));
        Ok(())
    }
}

fn full_name(snapshot: &SnapshotInfo) -> String {
    format!("{}@{}", snapshot.volume_name, snapshot.label.name)
}

/// The time at the end of a name: the inverse of [`crate::stamp`].
pub fn time_of(name: &str) -> Option<Timestamp> {
    let time = name.rsplit('-').next()?;
    Timestamp::parse(time).filter(|_| time.ends_with('Z') && time.find('T') == Some(8) && time.len() > 15)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stamp;

    #[test]
    fn a_policy_owns_only_the_names_that_it_gives() {
        let time = Timestamp::from_millis(1_767_225_600_123);
        let name = format!("auto-gold-{}", stamp(time));
        assert_eq!((name.as_str(), time_of(&name)), ("auto-gold-20260101T000000.123Z", Some(time)));
        assert!(owns("gold", &name));
        for other in ["auto-gold-keep", "auto-gold-2-20260101T000000.123Z", "auto-gold-20260101T000000.123Z-keep"] {
            assert!(!owns("gold", other), "{other}");
        }
    }
}
