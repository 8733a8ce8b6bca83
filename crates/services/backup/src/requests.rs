//! What users ask for. Each request is checked, and becomes jobs for the agents.

use crate::catalog::{self, Everything, Several, Wanted};
use crate::format::{BackupId, Series};
use crate::repository::Listed;
use crate::targets::{self, BackupTarget};
use crate::tasks::{self, Task, restore, save};
use cairn_admin::access::Scope;
use cairn_admin::backup_jobs::{self, BackupJob};
use cairn_admin::jobs::Job;
use cairn_admin::placement::{Layout, Placement};
use cairn_admin::settings::{has_tags, split_tag};
use cairn_admin::{Error, Local, Result, keys, volumes};
use cairn_env_real::clock::wall_ns;
use cairn_layers::admin::Target;
use cairn_types::InodeId;
use cairn_wire::mds::VolumeInfo;
use cairn_wire::mds::encryption::KEY_TAG;
use cairn_wire::mds::layers::SnapshotInfo;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use utoipa::ToSchema;

/// Volumes, backups or tags that one request names.
const NAMES_MAX: usize = 1000;

/// Backups to make. All volumes that it names are cut at one instant.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct NewBackup {
    /// Volumes, and snapshots as `VOLUME@NAME`.
    pub volumes: Vec<String>,
    /// Adds the volumes that have all of these tags, each `KEY` or `KEY=VALUE`.
    pub tags: Vec<String>,
    /// Backs up the metadata of the cluster too.
    pub metadata: bool,
    /// Sends all data, and shares nothing with earlier backups.
    pub full: bool,
    /// The key that encrypts them. The default is that of the target, and then that of each volume.
    pub encryption_key: Option<String>,
    /// Most bytes per second; 0 for no limit. The default is that of the target.
    pub bandwidth_limit: Option<u64>,
}

/// Volumes to create from backups.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct NewRestore {
    /// Ids of backups, `VOLUME@SNAPSHOT`, or names of volumes, which mean their newest backups.
    pub backups: Vec<String>,
    /// Adds the newest backups of the volumes that had all of these tags.
    pub tags: Vec<String>,
    /// Takes the newest backup of every volume.
    pub all: bool,
    /// The name of the new volume, if there is only one. The default is the name that it had.
    pub name: Option<String>,
    /// Number of replicas, in place of the replicas or the encoding that the volume had.
    pub replicas: Option<String>,
    /// A failure domain in place of the one that it had.
    pub failure_domain: Option<String>,
    /// A tier in place of the one that it had.
    pub tier: Option<u8>,
    /// Most bytes per second; 0 for no limit.
    pub bandwidth_limit: u64,
}

/// What the backups of one request or one run of a policy have in common.
pub(crate) struct Order<'a> {
    pub target: &'a BackupTarget,
    pub key: Option<&'a str>,
    pub bandwidth_limit: u64,
    pub full: bool,
    pub policy: Option<&'a str>,
    pub late_ns: Option<u64>,
}

impl<'a> Order<'a> {
    pub fn new(target: &'a BackupTarget) -> Self {
        let (key, bandwidth_limit) = (target.encryption_key.as_deref(), target.bandwidth_limit);
        Self { target, key, bandwidth_limit, full: false, policy: None, late_ns: None }
    }

    async fn key_id(&self, local: &Local) -> Result<Option<String>> {
        let Some(key) = self.key else { return Ok(None) };
        Ok(Some(keys::find(local, key).await?.id))
    }

    fn job(&self, local: &Local, (volume, name): (u64, &str), subject: &str, task: &Task) -> BackupJob {
        let job = tasks::job(local, &self.target.name, (&Series::own(local, volume), name), task);
        let subject = format!("{subject} to {}", self.target.name);
        BackupJob { subject, bandwidth_limit: self.bandwidth_limit, late_ns: self.late_ns, ..job }
    }

    /// Takes a snapshot of `volumes` at one instant, and queues its backup and those of `snapshots`.
    pub async fn submit(
        &self,
        local: &Local,
        volumes: &[VolumeInfo],
        snapshots: Vec<SnapshotInfo>,
    ) -> Result<Vec<Job>> {
        let (cluster, key) = (&local.cluster, self.key_id(local).await?);
        let group = Vec::from_iter(volumes.iter().map(|info| info.volume.0));
        let mut all = snapshots;
        if !group.is_empty() {
            let (ids, name) =
                (Vec::from_iter(group.iter().map(u64::to_string)), save::snapshot_name(&self.target.name));
            all.extend(cairn_admin::snapshots::create(cluster, &Scope::default(), &ids, &name).await?);
        }
        let details = cluster.details(&Vec::from_iter(all.iter().map(|it| it.volume))).await?;
        let job = |(snapshot, details): (&SnapshotInfo, cairn_wire::mds::catalog::VolumeDetails)| {
            let mates = all.iter().filter(|it| it.label.name == snapshot.label.name).map(|it| it.volume.0);
            let task = save::Save {
                volume: snapshot.volume.0,
                snapshot: snapshot.label.id.to_string(),
                is_own_snapshot: group.contains(&snapshot.volume.0) && save::owns(&self.target.name, snapshot),
                group: mates.collect(),
                key: key.clone().or_else(|| details.tags.get(KEY_TAG).cloned()),
                full: self.full,
                policy: self.policy.map(str::to_owned),
            };
            let name = &snapshot.volume_name;
            let subject = if task.is_own_snapshot { name.clone() } else { format!("{name}@{}", snapshot.label.name) };
            self.job(local, (task.volume, name), &subject, &Task::Save(task))
        };
        backup_jobs::submit(&crate::store(local), all.iter().zip(details).map(job).collect()).await
    }

    /// Queues a backup of the metadata.
    pub async fn submit_metadata(&self, local: &Local) -> Result<Vec<Job>> {
        let (task, name) = (Task::Metadata { key: self.key_id(local).await? }, crate::metadata::NAME);
        // The metadata servers keep their copy of the state only while it is being read.
        let job = BackupJob { bandwidth_limit: 0, ..self.job(local, (Series::METADATA, name), name, &task) };
        backup_jobs::submit(&crate::store(local), vec![job]).await
    }
}

fn check_counts(lists: [&[String]; 2]) -> Result<()> {
    if lists.iter().any(|list| list.len() > NAMES_MAX) {
        return Err(Error::Invalid(format!("a request names at most {NAMES_MAX} volumes, backups or tags")));
    }
    Ok(())
}

/// Takes the snapshots, and queues a job for each volume.
pub async fn create(local: &Local, target: &str, new: &NewBackup) -> Result<Vec<Job>> {
    let (cluster, target) = (&local.cluster, targets::get(&crate::store(local), Some(target)).await?);
    check_counts([&new.volumes, &new.tags])?;
    if new.volumes.is_empty() && new.tags.is_empty() && !new.metadata {
        return Err(Error::Invalid("name a volume, a snapshot or a tag".to_owned()));
    }
    let mut order = Order { full: new.full, ..Order::new(&target) };
    order.key = new.encryption_key.as_deref().or(order.key).filter(|key| *key != cairn_admin::inheritance::NO_KEY);
    order.bandwidth_limit = new.bandwidth_limit.unwrap_or(order.bandwidth_limit);
    targets::check_bandwidth(order.bandwidth_limit)?;
    let (mut infos, mut snapshots) = (BTreeMap::new(), BTreeMap::new());
    for word in &new.volumes {
        match cluster.resolve(word).await? {
            Target::Volume(info) => drop(infos.insert(info.volume, info)),
            Target::Snapshot(snapshot) => drop(snapshots.insert(snapshot.layer, snapshot)),
        }
    }
    if !new.tags.is_empty() {
        let (wanted, (all, details)) =
            (Vec::from_iter(new.tags.iter().map(|it| split_tag(it))), volumes::list(cluster).await?);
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
    let mut jobs = order.submit(local, &Vec::from_iter(infos.into_values()), snapshots.into_values().collect()).await?;
    if new.metadata {
        jobs.extend(order.submit_metadata(local).await?);
    }
    Ok(jobs)
}

async fn select(local: &Local, target: &str, names: Wanted<'_>, several: Several) -> Result<Vec<Listed>> {
    check_counts([names.0, names.1])?;
    catalog::select(&targets::open(&crate::store(local), target).await?, names, several).await
}

/// What a restore has begun.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Restoring {
    /// A job for each volume.
    pub jobs: Vec<Job>,
    /// With `all`: the volumes that need a decision, and got no job. Restore them by the id of a backup.
    pub skipped: Vec<String>,
    /// With `all`: what else to know, such as volumes that exist already.
    pub warnings: Vec<String>,
}

/// Queues a job for each volume. No existing volume is changed.
pub async fn restore(local: &Local, target: &str, new: &NewRestore) -> Result<Restoring> {
    targets::check_bandwidth(new.bandwidth_limit)?;
    let Everything { backups: chosen, skipped, mut warnings } = if new.all {
        let repository = targets::open(&crate::store(local), target).await?;
        let all = repository.read(repository.ids(None).await?).await?;
        Some(Everything::of(&all))
            .filter(|it| !it.backups.is_empty() || !it.skipped.is_empty())
            .ok_or_else(|| Error::NotFound(format!("target {target} has no backup of a volume")))?
    } else {
        let chosen = select(local, target, (&new.backups, &new.tags), Several::Newest).await?;
        let backups =
            chosen.into_iter().map(|(_, manifest)| manifest.map_err(Error::Refused)).collect::<Result<_>>()?;
        Everything { backups, ..Everything::default() }
    };
    if new.name.is_some() && chosen.len() > 1 {
        return Err(Error::Invalid(format!("a name is for one volume, and this restores {}", chosen.len())));
    }
    let (store, mut jobs) = (crate::store(local), Vec::new());
    let (layout, root) =
        (Layout::fetch(&local.client).await?, Placement::of_inode(&local.client, InodeId::ROOT).await?);
    let queued = backup_jobs::queued(&store).await?;
    let restoring = queued.iter().filter(|it| it.value.kind == backup_jobs::Kind::Restore);
    let mut names = BTreeSet::from_iter(restoring.map(|it| it.value.volume.clone()));
    for manifest in chosen {
        let id = manifest.id.clone();
        if id.series.volume == Series::METADATA {
            return Err(Error::Invalid(format!("{id} holds metadata; get it with `cairn backup fetch-metadata`")));
        }
        let name = new.name.clone().unwrap_or_else(|| manifest.name.clone());
        let is_free = match names.insert(name.clone()) {
            true => restore::check_name(local, &name).await,
            false => Err(Error::Exists(format!("a volume named {name} is being restored already; give another name"))),
        };
        match is_free {
            Err(Error::Exists(_)) if new.all => {
                warnings.push(format!("{name} ({id}) is left out, because a volume has that name"));
                continue;
            }
            is_free => is_free?,
        }
        let mut settings = manifest.settings;
        if new.replicas.is_some() {
            (settings.replicas, settings.encoding) = (new.replicas.clone(), None);
        }
        settings.failure_domain = new.failure_domain.clone().or(settings.failure_domain);
        settings.tier = new.tier.or(settings.tier);
        layout.require_writable(root, &restore::placement(&settings)?).map_err(|error| {
            Error::Refused(format!("{name}: {error}; restore it with fewer replicas or a smaller failure domain"))
        })?;
        let task = Task::Restore(restore::Restore { backup: id.clone(), settings });
        let job = tasks::job(local, target, (&id.series, &name), &task);
        jobs.push(BackupJob { subject: format!("{name} from {id}"), bandwidth_limit: new.bandwidth_limit, ..job });
    }
    Ok(Restoring { jobs: backup_jobs::submit(&store, jobs).await?, skipped, warnings })
}

/// Queues a job that reads each of these backups back. A volume's name means its newest backup.
pub async fn verify(local: &Local, target: &str, backups: &[String], bandwidth_limit: u64) -> Result<Vec<Job>> {
    targets::check_bandwidth(bandwidth_limit)?;
    let job = |(id, manifest): Listed| {
        let name = manifest.as_ref().map_or_else(|_| id.to_string(), |it| it.name.clone());
        let job = tasks::job(local, target, (&id.series, &name), &Task::Verify { backup: id.clone() });
        BackupJob { subject: catalog::subject(&id, &manifest), bandwidth_limit, ..job }
    };
    let jobs = select(local, target, (backups, &[]), Several::Newest).await?.into_iter().map(job).collect();
    backup_jobs::submit(&crate::store(local), jobs).await
}

/// Backups that are about to be deleted.
pub struct Deletion {
    target: String,
    backups: Vec<Listed>,
}

impl Deletion {
    /// Finds the backups. Those of other clusters are refused unless `foreign` is set.
    pub async fn plan(local: &Local, target: &str, backups: &[String], foreign: bool) -> Result<Self> {
        let backups = select(local, target, (backups, &[]), Several::Refuse).await?;
        if let Some((id, _)) = backups.iter().find(|(id, _)| !foreign && !id.series.is_own(local)) {
            let why = format!("another cluster made backup {id}; delete it there, or add --foreign if that is gone");
            return Err(Error::Refused(why));
        }
        Ok(Self { target: target.to_owned(), backups })
    }

    /// The backups, each as `VOLUME (ID)`.
    pub fn subjects(&self) -> Vec<String> {
        self.backups.iter().map(|(id, manifest)| catalog::subject(id, manifest)).collect()
    }

    /// Queues a job for each volume.
    pub async fn submit(self, local: &Local) -> Result<Vec<Job>> {
        let (store, mut by_series) = (crate::store(local), BTreeMap::<_, (String, Vec<BackupId>)>::new());
        let in_use = tasks::backups_in_use(&store, &self.target).await?;
        for (id, manifest) in self.backups {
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

/// The first moment of the present millisecond, since names hold no more.
pub(crate) fn now_ns() -> u64 {
    wall_ns() / 1_000_000 * 1_000_000
}
