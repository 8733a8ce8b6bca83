//! Chooses the backups of a restore, and queues its jobs.

use super::archives::is_below;
use super::check_counts;
use crate::catalog::{self, Everything, Filter, Several, moment};
use crate::format::{Manifest, Series, VolumeSettings};
use crate::omissions::{self, Omission};
use crate::targets;
use crate::tasks::archive::{buckets, restore_bucket};
use crate::tasks::{self, Task, restore};
use cairn_admin::backup_jobs::{self, BackupJob, Kind, State};
use cairn_admin::jobs::Job;
use cairn_admin::placement::{Layout, Placement};
use cairn_admin::settings::{has_tags, split_tag};
use cairn_admin::{Error, Local, Result};
use cairn_types::InodeId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use utoipa::ToSchema;

/// Volumes, directories and buckets to create from backups.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct NewRestore {
    /// Ids of backups, or `VOLUME@SNAPSHOT`. A volume, the path of a directory or `bucket/NAME` means its newest.
    pub backups: Vec<String>,
    /// Adds the newest backups of the volumes that had all of these tags.
    pub tags: Vec<String>,
    /// Takes the newest backup of every volume, directory and bucket.
    pub all: bool,
    /// The name of the new volume or of the bucket, if there is only one. The default is the name that it had.
    pub name: Option<String>,
    /// It is appended to the name and to the tag `vm` of each volume, so that a group can stand beside its originals.
    pub suffix: Option<String>,
    /// Considers only the backups of the cluster with this name, or whose id starts like this.
    pub cluster: Option<String>,
    /// Considers only the backups that hold data from before this time, in nanoseconds since 1970.
    pub before_ns: Option<u64>,
    /// Restores what can be read of a damaged backup, and zeros for the rest. The job then fails and lists the holes.
    pub salvage: bool,
    /// Number of replicas, in place of the replicas or the encoding that the volume or the files had.
    pub replicas: Option<String>,
    /// A failure domain in place of the one that it had.
    pub failure_domain: Option<String>,
    /// A tier in place of the one that it had.
    pub tier: Option<u8>,
    /// Most bytes per second; 0 for no limit.
    pub bandwidth_limit: u64,
    /// Restores only this file or directory. It is relative to the directory of the backup.
    pub path: Option<String>,
    /// The same in hexadecimal, for a path that is not UTF-8.
    pub path_hex: Option<String>,
    /// The path in the cluster that the file or directory gets. The default is the one that it had.
    pub to: Option<String>,
    /// Restores only the object with this key. A bucket that exists gets only its current version, as a new one.
    pub key: Option<String>,
    /// Restores only this version of it.
    pub version_id: Option<String>,
    /// As `key`, for all objects whose keys begin like this.
    pub prefix: Option<String>,
    /// The S3 user who owns the new buckets. The default is the one with the name of each former owner.
    pub owner: Option<String>,
    /// The file of `path` replaces another file, and the objects of `key` or `prefix` replace others.
    pub overwrite: bool,
}

/// What a restore has begun.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Restoring {
    /// A job for each volume. With `all`, also those that an earlier request has left unfinished.
    pub jobs: Vec<Job>,
    /// What is not restored, and needs a decision: volumes without a job, and newer backups that were passed over.
    pub skipped: Vec<String>,
    /// What else to know, such as volumes that exist already.
    pub warnings: Vec<String>,
}

impl NewRestore {
    pub(super) fn name_of(&self, original: &str) -> String {
        self.name.clone().unwrap_or_else(|| format!("{original}{}", self.suffix.as_deref().unwrap_or_default()))
    }

    fn check(&self) -> Result<()> {
        check_counts([&self.backups, &self.tags])?;
        targets::check_bandwidth(self.bandwidth_limit)?;
        if self.suffix.as_ref().is_some_and(|suffix| suffix.is_empty() || self.name.is_some()) {
            return Err(Error::Invalid("a suffix is not empty, and does not go with a name".to_owned()));
        }
        Ok(())
    }

    async fn choose(&self, local: &Local, target: &str) -> Result<Everything> {
        let (repository, wanted) =
            (targets::open(&crate::store(local), target).await?, (&self.backups[..], &self.tags[..]));
        let all = match self.all {
            true => repository.read(repository.ids(None).await?).await?,
            false => catalog::candidates(&repository, wanted).await?,
        };
        let (all, later) = Filter { cluster: self.cluster.clone(), before_ns: self.before_ns }.split(all)?;
        let when = if later.is_empty() { "" } else { " from before that time" };
        let mut found = if self.all {
            Everything::of(&all)
        } else {
            let chosen = catalog::pick(&all, wanted, Several::Newest).map_err(|error| match error {
                Error::NotFound(text) if !later.is_empty() => {
                    Error::NotFound(format!("among the backups{when}, {text}"))
                }
                other => other,
            })?;
            let backups = chosen.into_iter().map(|(_, it)| it.map_err(Error::Refused)).collect::<Result<_>>()?;
            Everything { backups, ..Everything::default() }
        };
        if found.backups.is_empty() && found.skipped.is_empty() {
            return Err(Error::NotFound(format!(
                "target {target} has no backup of a volume, directory or bucket{when}"
            )));
        }
        let is_exact = |it: &Manifest| {
            let words = [it.id.to_string(), format!("{}@{}", it.name, moment(it).unwrap_or_default())];
            words.iter().any(|word| self.backups.contains(word))
        };
        let tags = Vec::from_iter(self.tags.iter().map(|tag| split_tag(tag)));
        let is_tagged = |it: &Manifest| has_tags(&tags, |key| it.settings.tags.get(key).map(String::as_str));
        let is_selected = |it: &Manifest| self.all || (!tags.is_empty() && is_tagged(it));
        let mut implied = Vec::from_iter(found.backups.iter().filter(|it| !is_exact(it)));
        let mut omitted = omissions::newer_backups(&all, &implied);
        implied.retain(|it| is_selected(it));
        omitted.extend(omissions::missing_volumes(&all, &implied, &found.backups));
        for Omission { volume, text } in omitted {
            // A repeated restore of everything says no more of what has been settled since.
            let name = volume.filter(|_| self.all).map(|name| self.name_of(&name));
            if name.is_none() || local.cluster.volume(&name.unwrap_or_default()).await.is_err() {
                found.skipped.push(text);
            }
        }
        found.warnings.extend(omissions::too_late(&all, &later, is_selected));
        Ok(found)
    }

    /// These settings with the replicas, the failure domain and the tier of the request, where it has them.
    pub(super) fn overriding(&self, mut settings: VolumeSettings) -> VolumeSettings {
        if self.replicas.is_some() {
            (settings.replicas, settings.encoding) = (self.replicas.clone(), None);
        }
        settings.failure_domain = self.failure_domain.clone().or(settings.failure_domain);
        settings.tier = self.tier.or(settings.tier);
        settings
    }

    fn task(&self, manifest: &Manifest) -> restore::Restore {
        let (backup, settings) = (manifest.id.clone(), self.overriding(manifest.settings.clone()));
        restore::Restore { backup, settings, salvage: self.salvage, suffix: self.suffix.clone() }
    }
}

/// Queues a job for each backup. Nothing that exists is changed, except with `overwrite`.
pub async fn restore(local: &Local, target: &str, new: &NewRestore) -> Result<Restoring> {
    new.check()?;
    let Everything { backups: chosen, mut skipped, mut warnings } = new.choose(local, target).await?;
    new.check_parts(&chosen)?;
    if new.name.is_some() && chosen.len() > 1 {
        return Err(Error::Invalid(format!(
            "a name is for one volume, and this restores {}; give a suffix",
            chosen.len()
        )));
    }
    let (store, mut jobs, mut earlier) = (crate::store(local), Vec::new(), Vec::new());
    let (layout, root) =
        (Layout::fetch(&local.client).await?, Placement::of_inode(&local.client, InodeId::ROOT).await?);
    let (queued, mut names) = (backup_jobs::queued(&store).await?, BTreeSet::new());
    for manifest in chosen {
        let (id, name, kind) = (manifest.id.clone(), new.destination(&manifest)?, manifest.id.series.kind);
        if id.series.volume == Series::METADATA {
            return Err(Error::Invalid(format!("{id} holds metadata; get it with `cairn backup fetch-metadata`")));
        }
        let running = queued.iter().map(|it| &it.value).find(|it| it.kind == Kind::Restore && it.volume == name);
        if let Some(job) = running.filter(|_| new.all) {
            if job.state == State::Queued && Task::of(job).ok().and_then(Task::into_read).as_ref() == Some(&id) {
                warnings.push(format!("{name} ({id}) is not restored yet; job {} is unfinished", job.id));
                earlier.push(cairn_admin::jobs::get(&local.cluster, job.id).await?);
            } else {
                skipped.push(format!("{name} ({id}): job {} has taken that name", job.id));
            }
            continue;
        }
        let task = match running.is_none() && names.insert(name.clone()) {
            true if kind.is_volume() => {
                restore::check_name(local, &name).await.map(|()| Task::Restore(new.task(&manifest)))
            }
            true => new.archive_task(local, &manifest).await,
            false => {
                let what = kind.name();
                Err(Error::Exists(format!("a {what} named {name} is being restored already; give another name")))
            }
        };
        let task = match task {
            Err(Error::Exists(_)) if new.all => {
                warnings.push(format!("{name} ({id}) is left out, because a {} has that name", kind.name()));
                continue;
            }
            Err(Error::NotFound(why) | Error::Invalid(why)) if new.all && !kind.is_volume() => {
                skipped.push(format!("{name} ({id}): {why}"));
                continue;
            }
            task => task?,
        };
        if let Task::Restore(task) = &task {
            layout.require_writable(root, &restore::placement(&task.settings)?).map_err(|error| {
                Error::Refused(format!("{name}: {error}; restore it with fewer replicas or a smaller failure domain"))
            })?;
        }
        if let Task::RestoreBucket(_) = &task {
            let present = buckets(local).protection(local).await?;
            warnings.extend(restore_bucket::weaker_store(present, &manifest.settings, &name)?);
        }
        let job = tasks::job(local, target, (&id.series, &name), &task);
        jobs.push(BackupJob { subject: format!("{name} from {id}"), bandwidth_limit: new.bandwidth_limit, ..job });
    }
    // The restore of the inner one would make its parents, and so take the name of the outer one.
    let unfinished = queued.iter().map(|it| &it.value).filter(|job| job.kind == Kind::Restore);
    let places = Vec::from_iter(unfinished.chain(&jobs).map(|job| job.volume.clone()));
    let outer_of = |job: &BackupJob| places.iter().find(|outer| is_below(&job.volume, outer));
    for (job, outer) in jobs.iter().filter_map(|job| Some((job, outer_of(job)?))) {
        let why = format!("{}: it is below {outer}, whose restore must finish first", job.subject);
        if !new.all {
            return Err(Error::Refused(why));
        }
        skipped.push(why);
    }
    jobs.retain(|job| outer_of(job).is_none());
    earlier.extend(backup_jobs::submit(&store, jobs).await?);
    Ok(Restoring { jobs: earlier, skipped, warnings })
}
