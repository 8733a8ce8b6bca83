//! What users ask for. Each request is checked, and becomes jobs for the agents.

mod archives;
mod restore_plan;
mod restores;

pub(crate) use archives::{BUCKET_PREFIX, Subject, is_below};
pub(crate) use restores::restore_named;
pub use restores::{NewRestore, Restoring, restore};

use crate::catalog::{self, Several, Wanted};
use crate::format::{BackupId, Series};
use crate::repository::Listed;
use crate::targets::{self, BackupTarget};
use crate::tasks::{self, Task, save};
use crate::{cuts, owned};
use cairn_admin::access::Scope;
use cairn_admin::backup_jobs::{self, BackupJob};
use cairn_admin::dependents::VM_TAG;
use cairn_admin::freeze;
use cairn_admin::jobs::Job;
use cairn_admin::settings::{has_tags, split_tag};
use cairn_admin::{Error, Local, Result, keys, plans, projects, volumes};
use cairn_layers::admin::Target;
use cairn_macros::boxed;
use cairn_types::Timestamp;
use cairn_wire::mds::VolumeInfo;
use cairn_wire::mds::encryption::KEY_TAG;
use cairn_wire::mds::layers::SnapshotInfo;
use cairn_wire::mds::projects::PROJECT_TAG;
use serde::Deserialize;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use utoipa::ToSchema;

/// Volumes, backups or tags that one request names.
const NAMES_MAX: usize = 1000;
/// Each job of a group up to this size carries the names of all its volumes.
const NAMED_GROUP_MAX: usize = 16;

/// Backups to make. Up to 64 volumes are cut at one instant. Among more, those with the same tag `vm` are.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct NewBackup {
    /// Volumes, and snapshots as `VOLUME@NAME`.
    pub volumes: Vec<String>,
    /// Adds the volumes that have all of these tags, each `KEY` or `KEY=VALUE`.
    pub tags: Vec<String>,
    /// Directories, each by its path from the root of the cluster. Each gets a snapshot.
    pub directories: Vec<String>,
    /// Buckets.
    pub buckets: Vec<String>,
    /// Backs up the metadata of the cluster too.
    pub metadata: bool,
    /// Sends all data, and shares nothing with earlier backups.
    pub full: bool,
    /// The key that encrypts them. The default is that of the target, and then that of each volume, directory or
    /// bucket.
    pub encryption_key: Option<String>,
    /// Most bytes per second; 0 for no limit. The default is that of the target.
    pub bandwidth_limit: Option<u64>,
    /// Freezes the file systems of each running guest while its snapshot is taken.
    pub freeze: bool,
}

/// What the backups of one request or one run of a policy have in common.
pub(crate) struct Order<'a> {
    pub target: &'a BackupTarget,
    pub key: Option<&'a str>,
    pub bandwidth_limit: u64,
    pub full: bool,
    pub policy: Option<&'a str>,
    pub late_at: Option<Timestamp>,
    pub freeze: bool,
    /// These do not keep anything from being queued.
    pub freeze_failures: RefCell<Vec<String>>,
}

impl<'a> Order<'a> {
    pub fn new(target: &'a BackupTarget) -> Self {
        let key = target.encryption_key.as_deref();
        let bandwidth_limit = target.bandwidth_limit;
        Self {
            target,
            key,
            bandwidth_limit,
            full: false,
            policy: None,
            late_at: None,
            freeze: false,
            freeze_failures: RefCell::default(),
        }
    }

    pub fn check_freezes(&self) -> Result<()> {
        freeze::check("the backups were queued", &self.freeze_failures.borrow())
    }

    pub async fn key_id(&self, local: &Local) -> Result<Option<String>> {
        let Some(key) = self.key else { return Ok(None) };
        Ok(Some(keys::find(local, key).await?.id))
    }

    /// The ids of a project's keys, which replace the key of the target so that they alone open the project's data.
    async fn own_keys(&self, local: &Local, project: &str) -> Result<Vec<String>> {
        if self.key != self.target.encryption_key.as_deref()
            || plans::terms(&local.cluster, project).await?.own_settings
        {
            return Ok(Vec::new());
        }
        Ok(projects::find(&local.cluster, project).await?.0.keys.iter().map(ToString::to_string).collect())
    }

    fn job(&self, local: &Local, series: &Series, name: &str, subject: &str, task: &Task) -> BackupJob {
        let job = tasks::job(local, &self.target.name, series, name, task);
        let subject = format!("{subject} to {}", self.target.name);
        BackupJob { subject, bandwidth_limit: self.bandwidth_limit, late_ns: self.late_at, ..job }
    }

    /// Takes a snapshot of `volumes`, in as few cuts as possible, and queues its backup and those of `snapshots`.
    pub async fn submit(
        &self,
        local: &Local,
        volumes: &[VolumeInfo],
        snapshots: Vec<SnapshotInfo>,
    ) -> Result<Vec<Job>> {
        let key = self.key_id(local).await?;
        let ids = Vec::from_iter(volumes.iter().map(|info| info.volume));
        let machines = local.cluster.details(&ids).await?.into_iter().map(|mut it| it.tags.remove(VM_TAG));
        let cuts = cuts::divide(ids.iter().map(|id| id.0.to_string()).zip(machines));
        let mut jobs = Vec::new();
        let steps = async {
            for cut in &cuts {
                jobs.extend(self.cut(local, key.as_ref(), cut).await?);
            }
            if !snapshots.is_empty() {
                jobs.extend(self.queue(local, key.as_ref(), &snapshots, false).await?);
            }
            Ok::<_, Error>(())
        };
        match steps.await {
            Err(error) if !jobs.is_empty() => {
                let text =
                    format!("only {} of {} backups were queued: {error}", jobs.len(), ids.len() + snapshots.len());
                Err(Error::Partial(Box::new(Error::Refused(text))))
            }
            outcome => outcome.map(|()| jobs),
        }
    }

    async fn cut(&self, local: &Local, key: Option<&String>, volumes: &[String]) -> Result<Vec<Job>> {
        let target = &self.target.name;
        let name = save::snapshot_name(&self.target.name);
        let taken = freeze::snapshot(local, &Scope::default(), volumes, &name, self.freeze).await?;
        self.freeze_failures.borrow_mut().extend(taken.failures);
        let taken = taken.snapshots;
        let queued = self.queue(local, key, &taken, true).await;
        for snapshot in taken.iter().filter(|_| queued.is_err()) {
            // What stays is deleted by the next backup of its volume.
            let _ = save::delete_snapshots(local, Some(snapshot.volume), target, |it| it.layer == snapshot.layer).await;
        }
        queued
    }

    /// `is_own` says that the snapshots were taken for these jobs.
    async fn queue(&self, local: &Local, key: Option<&String>, all: &[SnapshotInfo], is_own: bool) -> Result<Vec<Job>> {
        let details = local.cluster.details(&Vec::from_iter(all.iter().map(|it| it.volume))).await?;
        let members = all.iter().zip(&details).filter_map(|(snapshot, details)| {
            Some((details.tags.get(PROJECT_TAG)?.as_str(), Series::own(local, snapshot.volume.0)))
        });
        let members = Vec::from_iter(members);
        owned::note(local, &members).await?;
        let mut own_keys = BTreeMap::new();
        for name in BTreeSet::from_iter(members.iter().map(|(name, _)| *name)) {
            own_keys.insert(name, self.own_keys(local, name).await?);
        }
        let job = |(snapshot, details): (&SnapshotInfo, &cairn_wire::mds::catalog::VolumeDetails)| {
            let volume_key = details.tags.get(KEY_TAG);
            let is_own_key =
                |id: &&String| details.tags.get(PROJECT_TAG).is_some_and(|it| own_keys[&**it].contains(id));
            let mates = Vec::from_iter(all.iter().filter(|it| it.label.name == snapshot.label.name));
            let named = mates.iter().filter(|_| (2..=NAMED_GROUP_MAX).contains(&mates.len()));
            let task = save::Save {
                volume: snapshot.volume.0,
                snapshot: snapshot.label.id.to_string(),
                is_own_snapshot: is_own,
                group: mates.iter().map(|it| it.volume.0).collect(),
                group_names: named.map(|it| it.volume_name.clone()).collect(),
                key: volume_key.filter(is_own_key).or(key).or(volume_key).cloned(),
                full: self.full,
                policy: self.policy.map(str::to_owned),
            };
            let name = &snapshot.volume_name;
            let subject = if is_own { name.clone() } else { format!("{name}@{}", snapshot.label.name) };
            self.job(local, &Series::own(local, task.volume), name, &subject, &Task::Save(task))
        };
        backup_jobs::submit(&crate::store(local), all.iter().zip(&details).map(job).collect()).await
    }

    /// Queues a backup of the metadata.
    pub async fn submit_metadata(&self, local: &Local) -> Result<Vec<Job>> {
        let task = Task::Metadata { key: self.key_id(local).await? };
        let name = crate::metadata::NAME;
        // The metadata servers keep their copy of the state only while it is being read.
        let job = self.job(local, &Series::own(local, Series::METADATA), name, name, &task);
        let job = BackupJob { bandwidth_limit: 0, ..job };
        backup_jobs::submit(&crate::store(local), vec![job]).await
    }
}

pub(crate) fn check_counts(lists: [&[String]; 2]) -> Result<()> {
    if lists.iter().any(|list| list.len() > NAMES_MAX) {
        return Err(Error::Invalid(format!(
            "a request names at most {NAMES_MAX} volumes, backups, tags, directories or buckets"
        )));
    }
    Ok(())
}

/// Takes the snapshots, and queues a job for each volume, directory and bucket.
#[boxed]
pub async fn create(local: &Local, target: &str, new: &NewBackup) -> Result<Vec<Job>> {
    let cluster = &local.cluster;
    let target = targets::get(&crate::store(local), Some(target)).await?;
    check_counts([&new.volumes, &new.tags])?;
    check_counts([&new.directories, &new.buckets])?;
    let has_archives = !new.directories.is_empty() || !new.buckets.is_empty();
    if !has_archives && new.volumes.is_empty() && new.tags.is_empty() && !new.metadata {
        return Err(Error::Invalid("name a volume, a snapshot, a tag, a directory or a bucket".to_owned()));
    }
    let mut order = Order { full: new.full, freeze: new.freeze, ..Order::new(&target) };
    order.key = new.encryption_key.as_deref().or(order.key).filter(|key| *key != cairn_admin::inheritance::NO_KEY);
    order.bandwidth_limit = new.bandwidth_limit.unwrap_or(order.bandwidth_limit);
    targets::check_bandwidth(order.bandwidth_limit)?;
    let mut infos = BTreeMap::new();
    let mut snapshots = BTreeMap::new();
    for word in &new.volumes {
        match cluster.resolve(word).await? {
            Target::Volume(info) => drop(infos.insert(info.volume, info)),
            Target::Snapshot(snapshot) => drop(snapshots.insert(snapshot.layer, snapshot)),
        }
    }
    if !new.tags.is_empty() {
        let wanted = Vec::from_iter(new.tags.iter().map(|it| split_tag(it)));
        let (all, details) = volumes::list(cluster).await?;
        let tagged = all
            .into_iter()
            .zip(details)
            .filter(|(_, it)| has_tags(&wanted, |key| it.tags.get(key).map(String::as_str)));
        let tagged = Vec::from_iter(tagged.map(|(info, _)| (info.volume, info)));
        if tagged.is_empty() {
            return Err(Error::NotFound(format!("no volume has the tag {}", new.tags.join(" and "))));
        }
        infos.extend(tagged);
    }
    let subjects =
        Subject::find(local, &new.directories, &new.buckets).await.into_iter().collect::<Result<Vec<_>>>()?;
    for subject in &subjects {
        order.key_for(local, subject).await?;
    }
    let mut jobs = order.submit(local, &Vec::from_iter(infos.into_values()), snapshots.into_values().collect()).await?;
    for subject in &subjects {
        match order.submit_archive(local, subject).await {
            Err(error) if !jobs.is_empty() => {
                let text = format!("only {} backup(s) were queued: {}: {error}", jobs.len(), subject.name);
                return Err(Error::Partial(Box::new(Error::Refused(text))));
            }
            queued => jobs.extend(queued?),
        }
    }
    if new.metadata {
        jobs.extend(order.submit_metadata(local).await?);
    }
    order.check_freezes()?;
    Ok(jobs)
}

async fn select(local: &Local, target: &str, names: Wanted<'_>, several: Several) -> Result<Vec<Listed>> {
    check_counts([names.words, names.tags])?;
    catalog::select(&targets::open(&crate::store(local), target).await?, names, several).await
}

/// Backups to read back.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct NewVerification {
    /// Ids of backups, or `VOLUME@SNAPSHOT`. A volume, the path of a directory or `bucket/NAME` means its newest.
    pub backups: Vec<String>,
    /// Takes the newest backup of every volume, directory and bucket, and of the metadata, of every cluster.
    pub all: bool,
    /// Most bytes per second; 0 for no limit.
    pub bandwidth_limit: u64,
}

/// Queues a job for each backup.
#[boxed]
pub async fn verify(local: &Local, target: &str, new: &NewVerification) -> Result<Vec<Job>> {
    targets::check_bandwidth(new.bandwidth_limit)?;
    let store = crate::store(local);
    let chosen = if new.all {
        let repository = targets::open(&store, target).await?;
        let newest = BTreeMap::from_iter(repository.ids(None).await?.into_iter().map(|id| (id.series.clone(), id)));
        repository.read(newest.into_values().collect()).await?
    } else {
        select(local, target, Wanted { words: &new.backups, tags: &[] }, Several::Newest).await?
    };
    if chosen.is_empty() {
        return Err(Error::NotFound(format!("target {target} has no backup")));
    }
    let job = |(id, manifest): Listed| {
        let name = manifest.map_or_else(|_| id.to_string(), |it| it.name);
        tasks::verify::job(local, target, &id, &name, new.bandwidth_limit)
    };
    backup_jobs::submit(&store, chosen.into_iter().map(job).collect()).await
}

/// Backups that are about to be deleted.
pub struct Deletion {
    target: String,
    backups: Vec<Listed>,
}

impl Deletion {
    /// Finds the backups. Those of other clusters are refused unless `foreign` is set.
    #[boxed]
    pub async fn plan(local: &Local, target: &str, backups: &[String], foreign: bool) -> Result<Self> {
        let backups = select(local, target, Wanted { words: backups, tags: &[] }, Several::Refuse).await?;
        if let Some((id, _)) = backups.iter().find(|(id, _)| !foreign && !id.series.is_own(local)) {
            let why = format!("another cluster made backup {id}; delete it there, or add --foreign if that is gone");
            return Err(Error::Refused(why));
        }
        let protected = targets::open(&crate::store(local), target).await?.ids_and_protected(None).await?.1;
        if let Some((id, _)) = backups.iter().find(|(id, _)| protected.contains(id)) {
            return Err(Error::Refused(format!("backup {id} is protected; run `cairn backup unprotect {id}` first")));
        }
        Ok(Self { target: target.to_owned(), backups })
    }

    /// The backups, each as `VOLUME (ID)`.
    pub fn subjects(&self) -> Vec<String> {
        self.backups.iter().map(|(id, manifest)| catalog::subject(id, manifest)).collect()
    }

    /// Queues a job for each volume.
    #[boxed]
    pub async fn submit(self, local: &Local) -> Result<Vec<Job>> {
        let store = crate::store(local);
        let mut by_series = BTreeMap::<_, (String, Vec<BackupId>)>::new();
        let in_use = tasks::backups_in_use(&store, &self.target).await?;
        let sources = crate::arrivals::sources(local, &self.target).await?;
        for (id, manifest) in self.backups {
            if let Some((_, name)) = sources.iter().find(|(source, _)| *source == id) {
                return Err(Error::Refused(format!("{name} is arriving from backup {id}; wait for that")));
            }
            if let Some(job) = in_use.get(&id) {
                return Err(Error::Refused(format!("job {job} reads backup {id}; wait for it, or cancel it")));
            }
            let name = manifest.map_or_else(|_| id.to_string(), |it| it.name);
            by_series.entry(id.series.clone()).or_insert((name, Vec::new())).1.push(id);
        }
        let job = |(name, ids): (String, Vec<BackupId>)| tasks::prune::job(local, &self.target, &name, ids);
        backup_jobs::submit(&store, by_series.into_values().map(job).collect()).await
    }
}

/// Rounds down to the precision of the times in names.
pub(crate) fn whole_millis(time: Timestamp) -> Timestamp {
    Timestamp::from_millis(time.as_millis())
}
