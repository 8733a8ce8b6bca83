//! The backups that belong to a project. Design: `docs/design/projects.md#ownership`.
//!
//! A project has a record for each series that was backed up while it was the project's. So its backups are found
//! without reading those of others, also after their volume is gone, and a later project of that name finds none.

use crate::catalog::{self, Backup};
use crate::format::{Manifest, Series, SourceKind};
use crate::requests::is_below;
use crate::tasks::archive::buckets;
use crate::{checks, targets};
use cairn_admin::backup_jobs::{self, Kind};
use cairn_admin::{Local, Result, plans, projects};
use cairn_macros::boxed;
use cairn_service::{Batch, Record};
use cairn_types::Timestamp;
use cairn_wire::mds::projects::{PROJECT_TAG, Project};
use cairn_wire::mds::services::TRANSACTION_ITEMS_MAX;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use utoipa::ToSchema;

/// The moments between which a volume, a directory or a bucket is known to have been the project's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Span {
    from_ns: Timestamp,
    until_ns: Timestamp,
    /// The name of the S3 user who owned the bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    owner: Option<String>,
}

impl Record for Span {}

impl Span {
    /// A volume or a bucket brings its past into a project.
    pub(crate) fn until_now() -> Self {
        Self { from_ns: Timestamp::EPOCH, until_ns: cairn_env_real::clock::wall(), owner: None }
    }

    /// For a backup of the configuration, which would otherwise change with each backup of a project.
    pub(crate) fn open_ended(self) -> Self {
        Self { until_ns: Timestamp::MAX, ..self }
    }
}

pub(crate) fn prefix(project: &str) -> String {
    format!("{}backups/", projects::owned_prefix(project))
}

fn key(project: &str, series: &Series) -> String {
    format!("{}{}", prefix(project), series.directory().trim_end_matches('/'))
}

/// Records that these volumes or buckets are in these projects now.
pub(crate) async fn note(local: &Local, all: &[(&str, Series)]) -> Result<()> {
    for some in all.chunks(TRANSACTION_ITEMS_MAX) {
        let put =
            |batch: Batch, (project, series): &(&str, Series)| batch.put(key(project, series), &Span::until_now());
        crate::store(local).commit(some.iter().fold(Batch::new(), put)).await?;
    }
    Ok(())
}

pub(crate) async fn note_bucket(local: &Local, project: &str, series: &Series, owner: Option<String>) -> Result<()> {
    let span = Span { owner, ..Span::until_now() };
    Ok(crate::store(local).commit(Batch::new().put(key(project, series), &span)).await.map(drop)?)
}

/// Records that a snapshot of this moment shows a project's files. Another project may have had that directory.
pub(crate) async fn note_directory(local: &Local, project: &str, series: &Series, moment: Timestamp) -> Result<()> {
    let store = crate::store(local);
    let key = key(project, series);
    let from_ns = store.get::<Span>(&key).await?.map_or(moment, |old| old.value.from_ns.min(moment));
    Ok(store.commit(Batch::new().put(key, &Span { from_ns, until_ns: moment, owner: None })).await.map(drop)?)
}

/// The project to which the volume of this backup returns.
pub(crate) async fn former_project<'a>(
    local: &Local,
    series: &Series,
    tags: &'a BTreeMap<String, String>,
) -> Result<Option<&'a String>> {
    let Some(name) = tags.get(PROJECT_TAG) else { return Ok(None) };
    match projects::find(&local.cluster, name).await {
        Err(error) if error.is_not_found() => return Ok(None),
        found => found?,
    };
    let is_noted = crate::store(local).get::<Span>(&key(name, series)).await?.is_some();
    let predates_records = series.is_own(local) && plans::terms(&local.cluster, name).await?.id.is_empty();
    Ok((is_noted || predates_records).then_some(name))
}

/// A backup of a project.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct OwnedBackup {
    /// The target that has it.
    pub target: String,
    #[serde(flatten)]
    pub backup: Backup,
}

#[derive(Default)]
pub struct Found {
    /// By target and series, oldest first.
    pub backups: Vec<OwnedBackup>,
    /// Other backups that may have its files: of a directory above its own, or from release 0.5.0.
    /// Only a search of everything finds them.
    pub containing: Vec<OwnedBackup>,
    /// The targets that could not be read, each with the reason.
    pub unreachable: Vec<String>,
}

impl Found {
    /// What the backups have sent. The oldest of a series stands for the deleted ones that it builds on.
    pub fn bytes(&self) -> u64 {
        let series = |it: &OwnedBackup| (it.target.clone(), it.backup.kind, it.backup.volume_id);
        let of_series = |all: &[OwnedBackup]| {
            let Backup { incremental, data_bytes, sent_bytes, .. } = all[0].backup;
            let later: u64 = all[1..].iter().map(|it| it.backup.sent_bytes).sum();
            later.saturating_add(if incremental { data_bytes } else { sent_bytes })
        };
        self.backups.chunk_by(|one, other| series(one) == series(other)).map(of_series).sum()
    }
}

/// Decides which backups are those of one project.
pub struct Owner {
    project: Project,
    predates_records: bool,
    /// Each S3 user of the cluster, with true for those of the project.
    s3_users: BTreeMap<String, bool>,
    series: BTreeMap<Series, Span>,
    /// Its present volumes and buckets.
    present: Vec<Series>,
}

impl Owner {
    #[boxed]
    pub async fn read(local: &Local, name: &str) -> Result<Self> {
        let (project, _, volumes) = projects::find(&local.cluster, name).await?;
        let predates_records = plans::terms(&local.cluster, name).await?.id.is_empty();
        let view = buckets(local).refresh().await?;
        let users = view.users().await?;
        let s3_users = users.iter().map(|it| (it.name.clone(), it.project.as_deref() == Some(name))).collect();
        let users = Vec::from_iter(users.iter().filter(|user| user.project.as_deref() == Some(name)));
        let mut present = Vec::from_iter(volumes.iter().map(|volume| Series::own(local, volume.0)));
        for bucket in view.buckets().await?.iter().filter(|it| users.iter().any(|user| user.id == it.owner)) {
            present.push(Series { kind: SourceKind::Bucket, ..Series::own(local, bucket.id) });
        }
        let prefix = prefix(name);
        let mut series = BTreeMap::new();
        for stored in crate::store(local).list::<Span>(&prefix).await? {
            let named = stored.key[prefix.len()..].split_once('/').and_then(|(id, name)| Series::of_name(id, name));
            series.extend(named.map(|named| (named, stored.value)));
        }
        series.extend(present.iter().map(|it| (it.clone(), Span::until_now())));
        Ok(Self { project, predates_records, s3_users, series, present })
    }

    /// Records its present volumes and buckets, so that their backups are found after their deletion.
    pub async fn note_present(&self, local: &Local) -> Result<()> {
        note(local, &Vec::from_iter(self.present.iter().map(|it| (self.project.name.as_str(), it.clone())))).await
    }

    /// The unfinished jobs that delete backups of its series, or else all others on what it has now.
    pub async fn jobs(&self, local: &Local, are_deletions: bool) -> Result<Vec<u64>> {
        let is_wanted = |it: &&Series| are_deletions || it.kind == SourceKind::Directory || self.present.contains(it);
        let labels = BTreeSet::from_iter(self.series.keys().filter(is_wanted).map(|series| series.label(local)));
        let mut jobs = backup_jobs::queued(&crate::store(local)).await?;
        jobs.retain(|job| (job.value.kind == Kind::Prune) == are_deletions && labels.contains(&job.value.series));
        Ok(jobs.iter().map(|job| job.value.id).collect())
    }

    fn covers(&self, series: &Series, moment: Timestamp) -> bool {
        self.series.get(series).is_some_and(|span| (span.from_ns..=span.until_ns).contains(&moment))
    }

    fn owns(&self, manifest: &Manifest, is_own_cluster: bool) -> bool {
        let series = &manifest.id.series;
        let span = self.series.get(series);
        let is_within = self.covers(series, manifest.point_in_time());
        let is_unrecorded = self.predates_records && is_own_cluster;
        match (series.kind, manifest.settings.tags.get(PROJECT_TAG)) {
            (SourceKind::Volume, Some(name)) => *name == self.project.name && (span.is_some() || is_unrecorded),
            (SourceKind::Volume, None) => is_within,
            (SourceKind::Directory, _) => is_within,
            (SourceKind::Bucket, _) => {
                let owner = manifest.archive.as_ref().and_then(|archive| archive.owner.as_ref());
                let is_member = owner.and_then(|owner| self.s3_users.get(owner).copied());
                span.is_some_and(|span| is_member.unwrap_or(owner.is_some() && span.owner.as_ref() == owner))
            }
        }
    }

    fn may_have_files(&self, manifest: &Manifest) -> bool {
        let Some(own) = &self.project.directory else { return false };
        is_below(own, &manifest.name) || (self.predates_records && Path::new(&manifest.name).starts_with(own))
    }

    /// With `searches_all` it reads every manifest, and so also finds what release 0.5.0 has not recorded.
    #[boxed]
    pub async fn backups(&self, local: &Local, searches_all: bool) -> Result<Found> {
        let mut found = Found::default();
        for target in targets::list(&crate::store(local)).await? {
            if let Err(error) = self.search(local, &target.name, searches_all, &mut found).await {
                found.unreachable.push(format!("backup target {}: {error}", target.name));
            }
        }
        Ok(found)
    }

    /// Adds what one target has.
    #[boxed]
    pub async fn search(&self, local: &Local, target: &str, searches_all: bool, found: &mut Found) -> Result<()> {
        if !searches_all && self.series.is_empty() {
            return Ok(());
        }
        let store = crate::store(local);
        let repository = targets::open(&store, target).await?;
        let checks = checks::of_target(&store, target).await?;
        let wanted = if searches_all { vec![None] } else { self.series.keys().map(Some).collect() };
        for series in wanted {
            let (mut ids, protected) = repository.ids_and_protected(series).await?;
            ids.sort_by(|one, other| one.series.cmp(&other.series));
            for (id, manifest) in repository.read(ids).await? {
                let is_own_cluster = id.series.is_own(local);

                let list = match &manifest {
                    Ok(it) if self.owns(it, is_own_cluster) => &mut found.backups,
                    Err(_) if self.covers(&id.series, id.time_ns) => &mut found.backups,
                    Ok(it) if is_own_cluster && self.may_have_files(it) => &mut found.containing,
                    _ => continue,
                };
                let is_protected = protected.contains(&id);
                let check = checks.get(&id.to_string());
                let backup = catalog::describe(Some(local), (id, manifest), is_protected, check);
                list.push(OwnedBackup { target: target.to_owned(), backup });
            }
        }
        Ok(())
    }
}

/// Names the backups that hold data of a key, and that the secret of another key or none opens.
#[boxed]
pub async fn readable_without(local: &Local, key_id: &str) -> Result<Vec<String>> {
    let mut lines = Vec::new();
    for target in targets::list(&crate::store(local)).await? {
        let read = async {
            let repository = targets::open(&crate::store(local), &target.name).await?;
            Ok::<_, cairn_admin::Error>(repository.read(repository.ids(None).await?).await?)
        };
        let mut counts = BTreeMap::<String, usize>::new();
        match read.await {
            Err(error) => lines.push(format!("target {} may have backups with its data: {error}", target.name)),
            Ok(all) => {
                let is_of_key = |it: &Manifest| it.settings.encryption_key.as_deref() == Some(key_id);
                let all = all.into_iter().filter_map(|(_, manifest)| manifest.ok());
                for manifest in all.filter(|it| is_of_key(it) && it.key.as_deref() != Some(key_id)) {
                    *counts.entry(manifest.name).or_default() += 1;
                }
            }
        }
        let line = |(name, count)| format!("{count} backup(s) of {name} on target {} stay readable", target.name);
        lines.extend(counts.into_iter().map(line));
    }
    Ok(lines)
}
