//! Queues the backups of directories and buckets, and plans their restores.

use super::{NewRestore, Order};
use crate::archive::versions::Selection;
use crate::format::{Manifest, Series, SnapshotRecord, SourceKind, VolumeSettings};
use crate::owned;
use crate::tasks::archive::save::{Origin, Save};
use crate::tasks::archive::{buckets, needs_key, restore_bucket, restore_directory};
use crate::tasks::{Task, restore, save};
use cairn_admin::directory_snapshots::{self, names_within};
use cairn_admin::jobs::Job;
use cairn_admin::{Error, Local, Result, attributes, backup_jobs, directories, keys};
use cairn_objects::catalog::check_bucket_name;
use cairn_objects::key_users;
use cairn_types::{InodeId, Timestamp, hex};
use cairn_wire::mds::ask;
use std::path::Path;

/// A bucket is named by this and its own name. No volume has a slash, and the path of a directory begins with one.
pub(crate) const BUCKET_PREFIX: &str = "bucket/";

/// True if both name directories, and `inner` is below `outer`.
pub(crate) fn is_below(inner: &str, outer: &str) -> bool {
    outer.starts_with('/') && Path::new(inner) != Path::new(outer) && Path::new(inner).starts_with(outer)
}

/// A directory or a bucket to back up.
pub(crate) struct Subject {
    pub series: Series,
    /// As its backups have it.
    pub name: String,
    /// Whether all that is new in it is encrypted, and the id of the master key for that.
    is_encrypted: bool,
    key: Option<String>,
    project: Option<String>,
    /// The name of a bucket's owner.
    owner: Option<String>,
}

async fn id_of_key(local: &Local, name: Option<&str>) -> Result<Option<String>> {
    let Some(name) = name else { return Ok(None) };
    match keys::find(local, name).await {
        Err(error) if error.is_not_found() => Ok(None),
        found => Ok(Some(found?.id)),
    }
}

impl Subject {
    async fn directory(local: &Local, path: &str) -> Result<Self> {
        let directory = directories::get(local, path).await?;
        let settings = attributes::get(local, InodeId(directory.inode)).await?;
        let own = settings.iter().find(|(name, value)| name == "encryption" && value != "none");
        let key = id_of_key(local, own.map(|(_, key)| key.as_str())).await?;
        let series = Series { kind: SourceKind::Directory, ..Series::own(local, directory.inode) };
        let mut all = local.cluster.ask(ask::projects::List).await?.into_iter().map(|(project, _)| project);
        let project = all.find(|it| it.directory.iter().any(|top| Path::new(&directory.path).starts_with(top)));
        Ok(Self {
            series,
            name: directory.path,
            is_encrypted: own.is_some(),
            key,
            project: project.map(|it| it.name),
            owner: None,
        })
    }

    async fn bucket(local: &Local, name: &str) -> Result<Self> {
        let view = buckets(local).refresh().await?;
        let bucket = view.bucket(name).await?.ok_or_else(|| Error::NotFound(format!("there is no bucket {name:?}")))?;
        let user = view.user(&bucket.owner).await?;
        let project = user.as_ref().and_then(|user| user.project.clone());
        let owner = user.map(|user| user.name.clone());
        let key = id_of_key(local, key_users::default_key(&bucket)).await?.or(buckets(local).store_key().await?);
        let series = Series { kind: SourceKind::Bucket, ..Series::own(local, bucket.id) };
        let is_encrypted = bucket.documents.contains_key("encryption");
        Ok(Self { series, name: format!("{BUCKET_PREFIX}{name}"), is_encrypted, key, project, owner })
    }

    /// Looks for these directories and buckets. Each comes once.
    pub async fn find(local: &Local, paths: &[String], names: &[String]) -> Vec<Result<Self>> {
        let mut all = Vec::new();
        for path in paths {
            all.push(Self::directory(local, path).await);
        }
        for name in names {
            all.push(Self::bucket(local, name).await);
        }
        let mut seen = std::collections::BTreeSet::new();
        all.retain(|found| found.as_ref().ok().is_none_or(|it| seen.insert(it.series.clone())));
        all
    }

    /// The names of all buckets.
    pub async fn all_buckets(local: &Local) -> Result<Vec<String>> {
        let all = buckets(local).refresh().await?.buckets().await?;
        let names = all.iter().map(|bucket| bucket.name.clone());
        Ok(names.filter(|name| !restore_bucket::is_temporary(name)).collect())
    }
}

impl Order<'_> {
    /// The id of the key of its backup.
    pub async fn key_for(&self, local: &Local, subject: &Subject) -> Result<Option<String>> {
        if let Some(project) = &subject.project {
            let own = self.own_keys(local, project).await?;
            if subject.key.as_ref().is_some_and(|key| own.contains(key)) {
                return Ok(subject.key.clone());
            }
        }
        match self.key_id(local).await?.or_else(|| subject.key.clone()) {
            None if subject.is_encrypted => Err(needs_key(&subject.name)),
            key => Ok(key),
        }
    }

    /// Takes the snapshot of a directory, and queues the backup.
    pub async fn submit_archive(&self, local: &Local, subject: &Subject) -> Result<Vec<Job>> {
        let key = self.key_for(local, subject).await?;
        let Subject { series, name, .. } = subject;
        let (origin, taken) = match name.strip_prefix(BUCKET_PREFIX) {
            Some(bucket) => (Origin::Bucket { id: series.volume, name: bucket.to_owned() }, None),
            None => {
                let inode = series.volume;
                let label = save::snapshot_name(&self.target.name);
                directory_snapshots::await_index(local).await?;
                let taken = local.cluster.snapshot_directory(InodeId(inode), name.as_bytes(), &label).await?;
                let snapshot = SnapshotRecord {
                    name: label,
                    id: taken.id.0.to_string(),
                    created_ns: Timestamp::from_nanos(taken.created_ns),
                };
                (Origin::Directory { inode, snapshot }, Some(taken.id.0))
            }
        };
        match (&subject.project, origin.snapshot()) {
            (Some(project), Some(snapshot)) => {
                owned::note_directory(local, project, series, snapshot.created_ns).await?
            }
            (Some(project), None) => owned::note_bucket(local, project, series, subject.owner.clone()).await?,
            (None, _) => {}
        }
        let task = Task::SaveArchive(Save { origin, key, full: self.full, policy: self.policy.map(str::to_owned) });
        let job = self.job(local, series, name.as_str(), name, &task);
        let queued = backup_jobs::submit(&crate::store(local), vec![job]).await;
        if let Some(id) = taken.filter(|_| queued.is_err()) {
            // If it stays, the next backup of the directory deletes it.
            let _ = directory_snapshots::delete(local, id).await;
        }
        queued
    }
}

impl NewRestore {
    /// Refuses the options that do not apply to these backups.
    pub(super) fn check_parts(&self, chosen: &[Manifest]) -> Result<()> {
        let has = |kind: SourceKind| chosen.iter().any(|it| it.id.series.kind == kind);
        let is_one = |kind: SourceKind| !self.all && chosen.len() == 1 && has(kind);
        let has_path = self.path.is_some() || self.path_hex.is_some();
        let has_objects = self.selects_objects();
        let overrides = self.overriding(VolumeSettings::default());
        restore::placement(&overrides)?;
        let is_new_volume = self.name.is_some() || self.suffix.is_some() || self.project.is_some();
        let problem = match () {
            () if overrides != VolumeSettings::default() && is_one(SourceKind::Bucket) => {
                "a bucket has the replicas, failure domain and tier of the S3 store; see `cairn s3 set`"
            }
            () if (has_path || self.to.is_some()) && !is_one(SourceKind::Directory) => {
                "a path goes with the backup of one directory"
            }
            () if has_objects && !is_one(SourceKind::Bucket) => "a key or a prefix goes with the backup of one bucket",
            () if self.path.is_some() && self.path_hex.is_some() => "give the path as text or in hexadecimal",
            () if self.key.is_some() && self.prefix.is_some() => "give a key or a prefix",
            () if self.version_id.is_some() && self.key.is_none() => "a version id goes with a key",
            () if self.name.is_some() && has(SourceKind::Directory) => "a directory gets another path with --to",
            () if self.to.is_some() && self.suffix.is_some() => "a suffix does not go with another path",
            () if self.overwrite && !has_path && !has_objects => "only single files and objects are overwritten",
            () if self.live && !has(SourceKind::Volume) => "only volumes are restored live",
            () if self.salvage && (self.live || self.into.is_some()) => "a salvage makes a new volume, and is not live",
            () if self.into.is_some() && !is_one(SourceKind::Volume) => {
                "only the backup of one volume goes into another"
            }
            () if self.into.is_some() && (is_new_volume || overrides != VolumeSettings::default()) => {
                "a snapshot has the name, the project and the placement of its volume"
            }
            _ => return Ok(()),
        };
        Err(Error::Invalid(problem.to_owned()))
    }

    fn selects_objects(&self) -> bool {
        self.key.is_some() || self.prefix.is_some()
    }

    /// The path within the backup of a directory, and the one that it gets.
    fn paths(&self, manifest: &Manifest) -> Result<(Vec<u8>, Vec<u8>)> {
        let given = match &self.path_hex {
            Some(text) => {
                hex::decode(text).ok_or_else(|| Error::Invalid("`path_hex` is not hexadecimal".to_owned()))?
            }
            None => self.path.clone().unwrap_or_default().into_bytes(),
        };
        let within = names_within(&given)?.join(&b'/');
        let to = match &self.to {
            Some(to) => to.as_bytes().to_vec(),
            None => [manifest.name.as_bytes(), &within[..]].join(&b'/'),
        };
        let to = names_within(&to)?.join(&b'/');
        let suffix = self.suffix.as_deref().unwrap_or_default();
        Ok((within, [&b"/"[..], &to[..], suffix.as_bytes()].concat()))
    }

    fn bucket_name(&self, manifest: &Manifest) -> String {
        self.name_of(manifest.name.strip_prefix(BUCKET_PREFIX).unwrap_or(&manifest.name))
    }

    /// The name of what the restore of a backup makes.
    pub(super) fn destination(&self, manifest: &Manifest) -> Result<String> {
        Ok(match manifest.id.series.kind {
            SourceKind::Volume => match &self.into {
                None => self.name_of(&manifest.name),
                Some(name) if name.contains('@') => name.clone(),
                Some(volume) => format!("{volume}@restored-{}", cairn_policy::stamp(manifest.id.time_ns)),
            },
            SourceKind::Directory => String::from_utf8_lossy(&self.paths(manifest)?.1).into_owned(),
            SourceKind::Bucket => format!("{BUCKET_PREFIX}{}", self.bucket_name(manifest)),
        })
    }

    /// The task that restores a directory or a bucket. It fails with [`Error::Exists`] if the destination is taken.
    pub(super) async fn archive_task(&self, local: &Local, manifest: &Manifest) -> Result<Task> {
        let backup = manifest.id.clone();
        let overwrite = self.overwrite;
        let salvage = self.salvage;
        if manifest.id.series.kind == SourceKind::Directory {
            let (within, to) = self.paths(manifest)?;
            let overrides = self.overriding(VolumeSettings::default());
            let nesting = restore_directory::Nesting::default();
            let task = restore_directory::Restore { backup, within, to, overwrite, salvage, overrides, nesting };
            task.check(local, task.within.is_empty()).await?;
            return Ok(Task::RestoreDirectory(task));
        }
        let name = self.bucket_name(manifest);
        let view = buckets(local).refresh().await?;
        check_bucket_name(&name).map_err(|rule| Error::Invalid(format!("{name:?}: {rule}")))?;
        let place = match view.bucket(&name).await? {
            Some(bucket) if self.selects_objects() => restore_bucket::Place::Existing { id: bucket.id },
            Some(_) => {
                let advice = "restore with another name or a suffix, or add objects to it with --key or --prefix";
                return Err(Error::Exists(format!("bucket {name} exists; {advice}")));
            }
            None => {
                let former = manifest.archive.as_ref().and_then(|it| it.owner.as_ref());
                let wanted = self.owner.as_ref().or(former).map_or("", String::as_str);
                let owner = view.users().await?.iter().find(|user| user.name == wanted).map(|user| user.id.clone());
                let advice = "create it with `cairn s3 user create`, or name another with --owner";
                let missing = || Error::NotFound(format!("there is no S3 user {wanted:?} to own {name}; {advice}"));
                restore_bucket::Place::New { owner: owner.ok_or_else(missing)? }
            }
        };
        let object = self.key.clone();
        let version = self.version_id.clone();
        let selection = Selection { object, version, prefix: self.prefix.clone().unwrap_or_default() };
        Ok(Task::RestoreBucket(restore_bucket::Restore { backup, name, place, selection, overwrite, salvage }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::tests::backup;

    fn manifest(kind: SourceKind, name: &str) -> Manifest {
        let mut manifest = backup('a', 1, name, 1, &[]).1.unwrap();
        manifest.id.series.kind = kind;
        manifest
    }

    #[test]
    fn a_destination_is_the_former_place_unless_another_is_given_and_never_above_the_root() {
        let data = manifest(SourceKind::Directory, "/data");
        let text = |text: &str| Some(text.to_owned());
        let to = |new: NewRestore| new.destination(&data).ok();
        assert_eq!(to(NewRestore::default()), text("/data"));
        assert_eq!(
            to(NewRestore { path: text("/a//b/"), suffix: text("-2"), ..Default::default() }),
            text("/data/a/b-2")
        );
        assert_eq!(to(NewRestore { path_hex: text("61"), to: text("x/y"), ..Default::default() }), text("/x/y"));
        assert_eq!(to(NewRestore { path: text("../etc"), ..Default::default() }), None);
        assert_eq!(to(NewRestore { to: text("/a/../.."), ..Default::default() }), None);
        assert!(NewRestore::default().destination(&manifest(SourceKind::Directory, "/../x")).is_err());
        let renamed = NewRestore { name: text("new"), ..Default::default() };
        assert_eq!(renamed.destination(&manifest(SourceKind::Bucket, "bucket/old")).ok(), text("bucket/new"));
    }

    #[test]
    fn only_a_directory_is_below_another() {
        assert!(is_below("/a/b", "/a") && is_below("/a", "/"));
        assert!(!is_below("/ab", "/a") && !is_below("/a/", "/a"));
        assert!(!is_below("bucket/b", "bucket"));
    }

    #[test]
    fn an_option_for_another_kind_of_backup_is_refused() {
        let all = [manifest(SourceKind::Directory, "/data"), manifest(SourceKind::Bucket, "bucket/b")];
        let path = NewRestore { path: Some("a".to_owned()), overwrite: true, ..Default::default() };
        let key = NewRestore { key: Some("a".to_owned()), ..Default::default() };
        assert!(path.check_parts(&all[..1]).is_ok() && key.check_parts(&all[1..]).is_ok());
        assert!(path.check_parts(&all[1..]).is_err() && path.check_parts(&all).is_err());
        assert!(key.check_parts(&all[..1]).is_err());
        let tier = NewRestore { tier: Some(1), ..Default::default() };
        assert!(tier.check_parts(&all[..1]).is_ok() && tier.check_parts(&all[1..]).is_err());
        assert!(NewRestore { overwrite: true, ..Default::default() }.check_parts(&all[..1]).is_err());
    }
}
