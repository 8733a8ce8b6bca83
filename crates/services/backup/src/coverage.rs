//! What could be restored of each volume, directory and bucket: its newest snapshot, backup and recovery point.

mod nested;
mod points;

use crate::format::{Series, SourceKind};
use crate::health::{self, Outcome};
use crate::policies::{self, BackupPolicy};
use crate::requests::is_below;
use crate::survey::{self, Knowledge};
use crate::tasks::archive::{buckets, restore_bucket};
use crate::{configuration, file_parts, targets};
use cairn_admin::backup_jobs::{self, Kind};
use cairn_admin::dependents::VM_TAG;
use cairn_admin::{Local, Result, directory_snapshots};
use cairn_macros::boxed;
use cairn_policy::Policy;
use cairn_records::backups::OUTCOMES;
use cairn_types::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use utoipa::ToSchema;

/// No target has this name, so what stands under it counts as made by hand.
const BY_HAND: &str = "";

/// What can have a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum CoverageKind {
    /// The users, keys, policies and other settings of the cluster.
    Configuration,
    /// A block volume.
    Volume,
    /// A directory, with all that is below it.
    Directory,
    /// The files that are directly in a directory, beside the directories that are listed by themselves.
    Files,
    /// A bucket.
    Bucket,
}

impl CoverageKind {
    pub const ALL: [Self; 5] = [Self::Configuration, Self::Volume, Self::Directory, Self::Files, Self::Bucket];

    pub(crate) fn source(self) -> SourceKind {
        match self {
            Self::Configuration | Self::Volume => SourceKind::Volume,
            Self::Directory | Self::Files => SourceKind::Directory,
            Self::Bucket => SourceKind::Bucket,
        }
    }

    pub(crate) fn describe(self, name: &str) -> String {
        match self {
            Self::Files => format!("the files in {name}"),
            kind => format!("{} {name}", kind.name()),
        }
    }

    /// Its name in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Configuration => "configuration",
            Self::Volume => "volume",
            Self::Directory => "directory",
            Self::Files => "files",
            Self::Bucket => "bucket",
        }
    }
}

/// How well something is backed up. With several targets, the best counts, unless one lacks a whole backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum CoverageState {
    /// No policy selects it.
    Uncovered,
    /// It is selected, and has no backup yet.
    Pending,
    /// It has had a backup, but the target has no whole one now.
    Missing,
    /// Its last backup has failed or is damaged, or the target cannot be read.
    Failing,
    /// The target has a whole backup, and the last one has succeeded.
    Covered,
}

impl CoverageState {
    pub const ALL: [Self; 5] = [Self::Uncovered, Self::Pending, Self::Missing, Self::Failing, Self::Covered];

    /// Its name in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Uncovered => "uncovered",
            Self::Pending => "pending",
            Self::Missing => "missing",
            Self::Failing => "failing",
            Self::Covered => "covered",
        }
    }
}

/// One thing in the cluster, and what protects it.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Coverage {
    /// What it is.
    pub kind: CoverageKind,
    /// Its name or path. The configuration has the name of the cluster.
    pub name: String,
    /// How well it is backed up.
    pub state: CoverageState,
    /// The policies that select it. The configuration needs none.
    pub policies: Vec<String>,
    /// The targets that get it on a schedule.
    pub targets: BTreeSet<String>,
    /// The moment of its newest whole backup that is on a target and not known to be damaged, in nanoseconds since
    /// 1970. One that was made by hand counts too.
    pub last_backup_ns: Option<u64>,
    /// What is wrong with its backups on one of these targets, or why none can be made.
    pub error: Option<String>,
    /// The moment of its newest snapshot, in nanoseconds since 1970.
    pub last_snapshot_ns: Option<u64>,
    /// The moment of the newest recovery point that a peer has of all volumes of its machine, in nanoseconds since
    /// 1970. For a mirror that is in sync, it is the present.
    pub recovery_point_ns: Option<u64>,
    /// The peer that has that recovery point.
    pub recovery_peer: Option<String>,
    /// Why no peer has one, although a peer has recovery points of this volume or of others of its machine.
    pub recovery_error: Option<String>,
    /// Whether it is meant to have a whole backup or a shared recovery point, and has none. That raises an alert.
    pub unprotected: bool,
    /// The id of the volume or the bucket, or the inode of the directory.
    #[serde(skip)]
    pub(crate) id: u64,
    /// The value of a volume's tag `vm`.
    #[serde(skip)]
    machine: Option<String>,
}

/// How one target serves one item.
#[derive(Clone, Default)]
struct Standing {
    /// The moment of the newest whole backup there.
    whole_at: Option<Timestamp>,
    /// A backup has succeeded there at some time.
    has_succeeded: bool,
    error: Option<String>,
}

impl Standing {
    fn of(series: &str, target: &str, knowledge: &Knowledge, outcomes: &BTreeMap<String, Outcome>) -> Self {
        let whole = match knowledge {
            Knowledge::Surveyed(survey) => survey.whole.get(series),
            Knowledge::NotYet => return Self::default(),
            Knowledge::Unreadable(why) => return Self { error: Some(why.clone()), ..Self::default() },
        };
        let outcome = |kind| outcomes.get(&health::key(series, target, kind));
        let backup = outcome(Kind::Backup);
        let damage = outcome(Kind::Verify).filter(|verify| verify.damaged_ns > whole.map(|whole| whole.time_ns));
        let failure = backup.into_iter().chain(damage).find_map(|outcome| outcome.failure.as_ref());
        Self {
            whole_at: whole.map(|whole| whole.point_ns),
            has_succeeded: backup.is_some_and(|backup| backup.success_ns.is_some()),
            error: failure.map(|(_, why)| why.clone()),
        }
    }

    fn state(&self) -> CoverageState {
        match self.whole_at {
            None if self.has_succeeded => CoverageState::Missing,
            _ if self.error.is_some() => CoverageState::Failing,
            Some(_) => CoverageState::Covered,
            None => CoverageState::Pending,
        }
    }
}

impl Coverage {
    fn new(kind: CoverageKind, name: &str, id: u64) -> Self {
        Self {
            kind,
            name: name.to_owned(),
            state: CoverageState::Uncovered,
            policies: Vec::new(),
            targets: BTreeSet::new(),
            last_backup_ns: None,
            error: None,
            last_snapshot_ns: None,
            recovery_point_ns: None,
            recovery_peer: None,
            recovery_error: None,
            unprotected: false,
            id,
            machine: None,
        }
    }

    /// True when its backups are good, and nothing else that it is meant to have is lacking.
    pub fn is_in_order(&self) -> bool {
        self.state == CoverageState::Covered && !self.unprotected
    }

    /// Its kind and its name.
    pub fn describe(&self) -> String {
        self.kind.describe(&self.name)
    }

    fn selected_by(mut self, policies: &[BackupPolicy], selects: &dyn Fn(&BackupPolicy) -> bool) -> Self {
        for policy in policies.iter().filter(|policy| selects(policy)) {
            self.policies.push(policy.name.clone());
            self.targets.insert(policy.target.clone());
        }
        self
    }

    fn judge(&mut self, standings: &[(&str, Standing)]) {
        // The best state of each target, and whether it has a whole backup.
        let mut by_target = BTreeMap::<&str, (CoverageState, bool)>::new();
        for (target, standing) in standings {
            self.last_backup_ns = self.last_backup_ns.max(standing.whole_at.map(Timestamp::as_nanos));
            if !self.targets.contains(*target) {
                continue;
            }
            let state = standing.state();
            let why =
                standing.error.as_deref().or((state == CoverageState::Missing).then_some("it has no whole backup"));
            self.error = why.map(|why| format!("target {target}: {why}")).or(self.error.take());
            let best = by_target.entry(target).or_insert((state, false));
            *best = (best.0.max(state), best.1 || standing.whole_at.is_some());
        }
        let lacking =
            by_target.values().filter(|(state, has_whole)| !has_whole && *state > CoverageState::Pending).min();
        self.unprotected = lacking.is_some();
        self.state = lacking.or(by_target.values().max()).map_or(CoverageState::Uncovered, |(state, _)| *state);
    }
}

/// The configuration and all volumes, directories and buckets. Replicas and the volumes of services are left out.
/// It reads the targets.
#[boxed]
pub async fn list(local: &Local) -> Result<Vec<Coverage>> {
    let targets = targets::list(&crate::store(local)).await?;
    let surveys =
        targets.iter().map(async |target| Ok((target.name.clone(), survey::present(local, &target.name).await?)));
    let knowledge: Result<Vec<_>> = futures::future::try_join_all(surveys).await;
    let mut all = Box::pin(judge_all(local, &knowledge?)).await?;
    Box::pin(add_snapshots(local, &mut all)).await?;
    Ok(all)
}

/// As [`list`], from what the agents have last found on the targets, and without the snapshots.
#[boxed]
pub async fn recorded(local: &Local) -> Result<Vec<Coverage>> {
    let mut knowledge = Vec::new();
    for target in targets::list(&crate::store(local)).await? {
        knowledge.push((target.name.clone(), survey::recorded(local, &target.name).await?));
    }
    Box::pin(judge_all(local, &knowledge)).await
}

/// Describes each item of [`recorded`] that is unprotected. It costs little in a cluster without backups and peers.
#[boxed]
pub async fn unprotected(local: &Local) -> Result<Vec<String>> {
    let store = crate::store(local);
    if policies::list(&store).await?.is_empty() && cairn_bridge::peers::last_seen(&store).await?.is_empty() {
        return Ok(Vec::new());
    }
    let describe = |item: Coverage| {
        let reasons = Vec::from_iter(item.error.iter().chain(&item.recovery_error).map(String::as_str));
        format!("{} ({})", item.describe(), reasons.join("; "))
    };
    Ok(recorded(local).await?.into_iter().filter(|item| item.unprotected).map(describe).collect())
}

async fn judge_all(local: &Local, knowledge: &[(String, Knowledge)]) -> Result<Vec<Coverage>> {
    let store = crate::store(local);
    let outcomes =
        BTreeMap::from_iter(store.list(OUTCOMES).await?.into_iter().map(|stored| (stored.key, stored.value)));
    let mut all = Box::pin(inventory(local)).await?;
    let mut outer = nested::Outer::new(local, &all);
    for item in &mut all {
        let standing = |kind: SourceKind, id: u64, (target, knowledge): &(String, Knowledge)| {
            Standing::of(&Series { kind, ..Series::own(local, id) }.label(local), target, knowledge, &outcomes)
        };
        let mut standings = Vec::new();
        for known in knowledge {
            let target = known.0.as_str();
            standings.push((target, standing(item.kind.source(), item.id, known)));
            for above in outer.above(item) {
                let standing = outer.narrow(standing(SourceKind::Directory, above.inode, known), &above, item).await?;
                standings.push((if above.targets.contains(target) { target } else { BY_HAND }, standing));
            }
        }
        item.judge(&standings);
    }
    points::add(&mut all, &points::disks(local).await?);
    all.insert(0, judge_configuration(local, knowledge).await?);
    Ok(all)
}

async fn judge_configuration(local: &Local, knowledge: &[(String, Knowledge)]) -> Result<Coverage> {
    let cluster_name = cairn_admin::cluster::stat(&local.client).await?.name;
    let mut item = Coverage::new(CoverageKind::Configuration, &cluster_name, 0);
    let statuses = BTreeMap::from_iter(configuration::statuses(&crate::store(local)).await?);
    let mut standings = Vec::new();
    for (target, knowledge) in knowledge {
        let Some(status) = statuses.get(target) else { continue };
        let error = status.failure.as_ref().map(|failure| failure.error.clone());
        let standing = match knowledge {
            Knowledge::Unreadable(why) => Standing { error: Some(why.clone()), ..Standing::default() },
            Knowledge::Surveyed(survey) if survey.lacks_configuration => {
                Standing { whole_at: None, has_succeeded: true, error }
            }
            _ => Standing { whole_at: status.confirmed_ns, has_succeeded: false, error },
        };
        item.targets.insert(target.clone());
        standings.push((target.as_str(), standing));
    }
    item.judge(&standings);
    Ok(item)
}

async fn add_snapshots(local: &Local, all: &mut [Coverage]) -> Result<()> {
    let mut of_volumes = BTreeMap::<u64, u64>::new();
    for snapshot in local.cluster.snapshots(None).await?.iter().filter(|it| !cairn_records::volumes::is_staging(it)) {
        let newest = of_volumes.entry(snapshot.volume.0).or_default();
        *newest = snapshot.label.created_ns.max(*newest);
    }
    let mut of_directories = directory_snapshots::list(local, None).await?;
    // Mounts do not show those of backups. The last of each directory is its newest.
    of_directories.retain(|snapshot| backup_jobs::target_of_snapshot(&snapshot.name).is_none());
    let of_directories = BTreeMap::from_iter(of_directories.iter().map(|it| (Path::new(&it.path), it)));
    for item in all {
        item.last_snapshot_ns = match item.kind {
            CoverageKind::Volume => of_volumes.get(&item.id).copied(),
            CoverageKind::Directory => {
                let newest = Path::new(&item.name).ancestors().filter_map(|it| of_directories.get(it));
                nested::newest_with(local, newest.copied(), item.id).await?
            }
            CoverageKind::Configuration | CoverageKind::Files | CoverageKind::Bucket => None,
        };
    }
    Ok(())
}

/// The volumes, directories and buckets with their policies, but without their states.
pub(crate) async fn inventory(local: &Local) -> Result<Vec<Coverage>> {
    let policies = policies::normalized(local).await?;
    let mut all = Vec::new();
    let volumes = cairn_policy::select(local, &Policy { default: true, ..Policy::default() }).await?.concat();
    let details = local.cluster.details(&Vec::from_iter(volumes.iter().map(|info| info.volume))).await?;
    for (info, details) in volumes.iter().zip(&details) {
        let machine = details.tags.get(VM_TAG).cloned();
        let item = Coverage { machine, ..Coverage::new(CoverageKind::Volume, &info.name, info.volume.0) };
        all.push(item.selected_by(&policies, &|policy| policy.selects(details)));
    }
    for part in file_parts::read(local, &policies).await? {
        let selects = |policy: &BackupPolicy| {
            policy.all || policy.directories.iter().any(|path| *path == part.path || is_below(&part.path, path))
        };
        all.push(Coverage::new(part.kind, &part.path, part.inode).selected_by(&policies, &selects));
    }
    let buckets = buckets(local).refresh().await?.buckets().await?;
    for bucket in buckets.iter().filter(|bucket| !restore_bucket::is_temporary(&bucket.name)) {
        let item = Coverage::new(CoverageKind::Bucket, &bucket.name, bucket.id);
        all.push(item.selected_by(&policies, &|policy| policy.selects_bucket(&bucket.name)));
    }
    all.sort_by(|one, other| (one.kind.name(), &one.name).cmp(&(other.kind.name(), &other.name)));
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_backup_on_a_scheduled_target_covers_and_no_target_hides_the_loss_of_another() {
        use CoverageState::{Covered, Failing, Missing, Pending};
        let good = Standing { whole_at: Some(Timestamp::from_nanos(9)), has_succeeded: true, error: None };
        let gone = Standing { whole_at: None, ..good.clone() };
        let failed = Standing { error: Some("down".into()), ..good.clone() };
        let unreadable = Standing { error: Some("down".into()), ..Standing::default() };
        for (standings, wanted) in [
            (vec![("near", Standing::default())], (Pending, None, false)),
            (vec![("near", gone.clone())], (Missing, None, true)),
            (vec![("near", gone.clone()), ("by-hand", good.clone())], (Missing, Some(9), true)),
            (vec![("near", unreadable)], (Failing, None, true)),
            (vec![("near", failed.clone())], (Failing, Some(9), false)),
            (vec![("near", failed), ("far", good.clone())], (Covered, Some(9), false)),
            (vec![("near", Standing::default()), ("far", good.clone())], (Covered, Some(9), false)),
            (vec![("near", gone.clone()), ("near", good.clone())], (Covered, Some(9), false)),
            (vec![("near", gone), ("far", good)], (Missing, Some(9), true)),
        ] {
            let mut item = Coverage::new(CoverageKind::Volume, "db", 1);
            item.targets = ["near", "far"].map(String::from).into();
            item.judge(&standings);
            assert_eq!((item.state, item.last_backup_ns, item.unprotected), wanted);
        }
    }
}
