//! Chooses the backups of a restore, and queues its jobs.

use super::check_counts;
use super::restore_plan::RestorePlan;
use crate::catalog::{self, Everything, Filter, Several, moment};
use crate::format::{Manifest, SourceKind, VolumeSettings};
use crate::later_names::LaterNames;
use crate::receipts::{self, Standing};
use crate::repository::Listed;
use crate::tasks::restore;
use crate::{omissions, targets};
use cairn_admin::jobs::Job;
use cairn_admin::settings::{has_tags, split_tag};
use cairn_admin::{Error, Local, Result};
use cairn_macros::boxed;
use cairn_types::{Timestamp, format_size};
use cairn_wire::mds::MdsError;
use serde::{Deserialize, Serialize};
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
    /// The project that the volumes join. The default is the one that each was in, if that still exists.
    pub project: Option<String>,
    /// The volumes are usable at once, and arrive in the background. The job of each ends then.
    pub live: bool,
    /// Makes the backup a snapshot of this volume: `VOLUME`, or `VOLUME@SNAPSHOT` to name it.
    pub into: Option<String>,
}

/// What a restore has begun.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Restoring {
    /// A job for each volume. With `all`, also those that an earlier request has left unfinished.
    pub jobs: Vec<Job>,
    /// What is not restored, and needs a decision: volumes without a job, and newer backups that were passed over.
    pub skipped: Vec<String>,
    /// What else to know, such as volumes that are restored already.
    pub warnings: Vec<String>,
}

impl NewRestore {
    pub(super) fn name_of(&self, original: &str) -> String {
        self.name.clone().unwrap_or_else(|| format!("{original}{}", self.suffix.as_deref().unwrap_or_default()))
    }

    pub(crate) fn check(&self) -> Result<()> {
        check_counts([&self.backups, &self.tags])?;
        targets::check_bandwidth(self.bandwidth_limit)?;
        if self.suffix.as_ref().is_some_and(|suffix| suffix.is_empty() || self.name.is_some()) {
            return Err(Error::Invalid("a suffix is not empty, and does not go with a name".to_owned()));
        }
        Ok(())
    }

    async fn choose(&self, local: &Local, target: &str, names: &LaterNames) -> Result<Everything> {
        let repository = targets::open(&crate::store(local), target).await?;
        let wanted = catalog::Wanted { words: &self.backups, tags: &self.tags };
        let all = if self.all {
            repository.read(repository.ids(None).await?).await?
        } else {
            catalog::candidates(&repository, wanted).await?
        };
        let (mut all, later) =
            Filter { cluster: self.cluster.clone(), before_ns: self.before_ns.map(Timestamp::from_nanos) }
                .split(all)?;
        names.apply(&mut all);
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
        if self.all {
            self.prefer_restored(local, &all, &mut found.backups).await?;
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
        found.skipped.extend(omitted);
        if self.path.is_none() && self.path_hex.is_none() && self.key.is_none() && self.prefix.is_none() {
            found.skipped.extend(found.backups.iter().filter_map(|backup| omissions::left_out(&all, backup)));
        }
        found.warnings.extend(omissions::too_late(&all, &later, is_selected));
        Ok(found)
    }

    /// A newer backup than that of its group is no longer passed over once the user has restored it.
    async fn prefer_restored(&self, local: &Local, all: &[Listed], chosen: &mut [Manifest]) -> Result<()> {
        let newest = omissions::newest_by_series(all);
        for backup in chosen {
            if let Some(&newer) = newest.get(&backup.id.series).filter(|newest| newest.id != backup.id)
                && receipts::standing(local, newer, &self.destination(newer)?).await? == Standing::Restored
            {
                backup.clone_from(newer);
            }
        }
        Ok(())
    }

    /// These settings with the replicas, the failure domain and the tier of the request, where it has them.
    pub(crate) fn overriding(&self, mut settings: VolumeSettings) -> VolumeSettings {
        if self.replicas.is_some() {
            settings.replicas = self.replicas.clone();
            settings.encoding = None;
        }
        settings.failure_domain = self.failure_domain.clone().or(settings.failure_domain);
        if self.replicas.is_some() || self.tier.is_some() {
            // The fast replicas were chosen for the former placement.
            settings.qos = settings.qos.limits().with_compression(settings.qos.compression());
        }
        settings.tier = self.tier.or(settings.tier);
        settings
    }

    pub(super) fn task(&self, manifest: &Manifest) -> restore::Restore {
        let backup = manifest.id.clone();
        let settings = self.overriding(manifest.settings.clone());
        restore::Restore {
            backup,
            settings,
            salvage: self.salvage,
            suffix: self.suffix.clone(),
            project: self.project.clone(),
            is_live: self.live,
        }
    }
}

/// Queues a job for each backup. Nothing that exists is changed, except with `overwrite`.
#[boxed]
pub async fn restore(local: &Local, target: &str, new: &NewRestore) -> Result<Restoring> {
    restore_named(local, target, new, &LaterNames::default()).await
}

/// The same with the names that the volumes have got since their backups.
pub(crate) async fn restore_named(
    local: &Local,
    target: &str,
    new: &NewRestore,
    names: &LaterNames,
) -> Result<Restoring> {
    new.check()?;
    let Everything { backups: mut chosen, skipped, mut warnings } = new.choose(local, target, names).await?;
    // Its deletion may have been a part of the disaster.
    for Manifest { name, id, .. } in chosen.iter().filter(|backup| names.lacks(backup)) {
        warnings.push(format!("{name} ({id}) is restored too, although the site no longer used it"));
    }
    new.check_parts(&chosen)?;
    if new.name.is_some() && chosen.len() > 1 {
        return Err(Error::Invalid(format!(
            "a name is for one volume, and this restores {}; give a suffix",
            chosen.len()
        )));
    }
    if let Some(name) = &new.project {
        let project = cairn_admin::projects::get(local, name).await?;
        let volumes = chosen.iter().filter(|backup| backup.id.series.kind == SourceKind::Volume);
        let needed = volumes.map(|backup| backup.size).fold(project.size + project.files_size, u64::saturating_add);
        if let Some(quota) = project.quota.filter(|quota| needed > *quota).map(format_size) {
            let text = format!("project `{name}` would have {}, and its quota is {quota}", format_size(needed));
            return Err(MdsError::NoSpace(text).into());
        }
        for backup in chosen.iter_mut().filter(|backup| backup.id.series.kind == SourceKind::Volume) {
            conform(local, name, &mut backup.settings).await?;
        }
    }
    let plan = RestorePlan::new(local, target, new, Restoring { jobs: Vec::new(), skipped, warnings }).await?;
    Box::pin(plan.submit(chosen)).await
}

/// An older backup must not bring back an earlier plan.
async fn conform(local: &Local, project: &str, stored: &mut VolumeSettings) -> Result<()> {
    let found =
        cairn_admin::plans::conform(&local.cluster, project, stored.template.as_ref(), &mut stored.tags).await?;
    let Some(cairn_admin::templates::Definition { name, settings, qos }) = found else { return Ok(()) };
    stored.replicas = settings.redundancy.map(|it| it.to_string());
    stored.encoding = settings.encoding.map(|it| it.to_string());
    stored.failure_domain = settings.failure_domain.map(|it| it.to_string());
    stored.tier = settings.tier;
    stored.iops_limit = settings.iops_limit.unwrap_or(0);
    stored.bandwidth_limit = settings.bandwidth_limit.unwrap_or(0);
    stored.qos = qos;
    stored.template = Some(name);
    Ok(())
}
