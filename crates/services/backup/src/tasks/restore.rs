//! Creates a volume from a backup. It has a temporary name, and no tags, until all of it is durable.

use super::{Attempt, restore_into};
use crate::contents::{self, Content, Holes};
use crate::format::{BackupId, Manifest, VolumeSettings};
use crate::objects::Objects;
use crate::storage::REQUESTS_MAX;
use crate::{Error, Result, keys, owned};
use cairn_admin::Error::{Exists, Invalid};
use cairn_admin::arrivals::Place;
use cairn_admin::dependents::VM_TAG;
use cairn_admin::{Local, inheritance, key_rule, qos, sectors, settings, templates, trash, volumes};
use cairn_env::Buf;
use cairn_env::block::BlockOp;
use cairn_types::{InodeId, VolumeId};
use cairn_wire::mds::catalog::{Settings, VolumeChange};
use cairn_wire::mds::compression::{COMPRESSION, Compression};
use cairn_wire::mds::encryption::KeyId;
use cairn_wire::mds::layers::ChainOf;
use cairn_wire::mds::projects::PROJECT_TAG;
use cairn_wire::mds::{MdsError, VolumeInfo, ask};
use futures::{StreamExt, TryFutureExt, TryStreamExt};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Restore {
    pub backup: BackupId,
    pub settings: VolumeSettings,
    /// What is damaged becomes zeros.
    #[serde(default)]
    pub salvage: bool,
    /// It is appended to the tag `vm`, so that the copies form a machine of their own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suffix: Option<String>,
    /// The project that it must join.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// The volume gets its name at once, and then arrives.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_live: bool,
}

/// The volume durably holds the backup below `offset`.
#[derive(Serialize, Deserialize)]
struct Checkpoint {
    volume: u64,
    offset: u64,
    #[serde(default)]
    holes: Holes,
}

impl Checkpoint {
    /// The outcome of a restore whose volume has its name.
    fn outcome(&self, name: &str) -> Result<()> {
        match self.holes.size {
            0 => Ok(()),
            _ => Err(Error::Damaged(format!("volume {name} was salvaged; {}", self.holes))),
        }
    }
}

/// The id of the volume that a restore has made.
pub(crate) fn result(attempt: &Attempt) -> Option<u64> {
    attempt.checkpoint::<Checkpoint>().map(|checkpoint| checkpoint.volume)
}

/// Refuses a name that is taken, or that no volume can have.
pub(crate) async fn check_name(local: &Local, name: &str) -> cairn_admin::Result<()> {
    cairn_wire::mds::catalog::check_name(name)?;
    volumes::check_not_internal(name, "restored")?;
    match local.cluster.volume(name).await {
        Ok(_) => {
            Err(Exists(format!("volume {name} exists; restore with another name or a suffix, or rename it first")))
        }
        Err(error) if error.is_not_found() => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// The settings without the limits, which would slow the restore down.
pub(crate) fn placement(stored: &VolumeSettings) -> cairn_admin::Result<Settings> {
    if stored.tier.is_some_and(|tier| tier > 3) {
        return Err(Invalid("a tier is 0 to 3".to_owned()));
    }
    Ok(Settings {
        redundancy: settings::parse("replicas", stored.replicas.as_deref())?,
        encoding: settings::parse("encoding", stored.encoding.as_deref())?,
        failure_domain: settings::parse("failure domain", stored.failure_domain.as_deref())?,
        tier: stored.tier,
        chunk_size: stored.chunk_size,
        iops_limit: Some(0),
        bandwidth_limit: Some(0),
    })
}

/// Policies pass over names that begin like this.
fn temporary_name(attempt: &Attempt) -> String {
    attempt.unique_name(".incoming-restore")
}

async fn find(local: &Local, name: &str) -> Result<Option<VolumeInfo>> {
    match local.cluster.volume(name).await {
        Err(error) if error.is_not_found() => Ok(None),
        found => Ok(Some(found?)),
    }
}

pub(super) async fn run(attempt: &Attempt, task: &Restore) -> Result<()> {
    let local = &attempt.local;
    let temporary = temporary_name(attempt);
    let resumed = attempt.checkpoint::<Checkpoint>();
    if let Some(checkpoint) = &resumed {
        match find(local, &checkpoint.volume.to_string()).await? {
            Some(info) if info.name == temporary => {}
            Some(_) if checkpoint.offset == u64::MAX => return checkpoint.outcome(&attempt.job.volume),
            _ => return Err(Error::refused(format!("the incomplete volume {temporary} was deleted or renamed"))),
        }
    }
    let repository = attempt.repository().await?;
    let manifest = repository.manifest(&task.backup).await?;
    let objects = keys::objects_of(local, &repository.storage, &manifest, attempt.job.bandwidth_limit).await?;
    if let Some(id) = &task.settings.encryption_key {
        keys::open(local, &repository.storage, &task.backup.series, id).await?;
    }
    let mut checkpoint = match resumed {
        Some(checkpoint) => checkpoint,
        None => {
            let volume = create(local, &temporary, manifest.size, &settings_in_project(local, task).await?).await?.0;
            Checkpoint { volume, offset: 0, holes: Holes::default() }
        }
    };
    attempt.save(attempt.done(), manifest.data_size, &checkpoint).await?;
    if task.is_live {
        arrive(attempt, &manifest, &mut checkpoint).await?;
    } else {
        fill(attempt, &objects, &manifest, task.salvage, &mut checkpoint).await?;
    }
    report_protection(attempt, &task.settings, VolumeId(checkpoint.volume)).await?;
    join_project(attempt, task, VolumeId(checkpoint.volume)).await?;
    reveal(attempt, task, &manifest.name, VolumeId(checkpoint.volume)).await?;
    checkpoint.outcome(&attempt.job.volume)
}

async fn project_of<'a>(local: &Local, task: &'a Restore) -> Result<Option<&'a String>> {
    Ok(task.project.as_ref().or(owned::former_project(local, &task.backup.series, &task.settings.tags).await?))
}

/// The backup may be older than the key of the project that the volume will join.
async fn settings_in_project(local: &Local, task: &Restore) -> Result<VolumeSettings> {
    let mut settings = task.settings.clone();
    if let Some(project) = project_of(local, task).await? {
        let former = settings.encryption_key.as_deref().and_then(KeyId::parse);
        let replacement = key_rule::replacement(&local.cluster, project, former).await?;
        settings.encryption_key = replacement.map(|key| key.to_string()).or(settings.encryption_key);
    }
    Ok(settings)
}

/// Gives the warnings that a new volume would get, and names what the original had and the copy lacks.
async fn report_protection(attempt: &Attempt, stored: &VolumeSettings, volume: VolumeId) -> Result<()> {
    let local = &attempt.local;
    if let Some(why) = cairn_admin::placement::unmet(&local.client, InodeId(volume.0)).await {
        attempt.remark(format!("it has less redundancy than it should: {why}"));
    }
    if let Some(template) = &stored.template
        && local.cluster.details(&[volume]).await?.remove(0).template.is_none()
    {
        attempt.remark(format!("the cluster lacks its template {template}, so no policy selects it by that"));
    }
    Ok(())
}

async fn create(local: &Local, name: &str, size: u64, stored: &VolumeSettings) -> Result<VolumeId> {
    // Nothing is written to it before the first checkpoint.
    if let Some(left) = find(local, name).await? {
        return Ok(left.volume);
    }
    let root = local.client.ask(ask::AttributesGet { inode: InodeId::ROOT }).await?;
    let root_has = |attribute: &str| root.iter().any(|(key, _)| key == attribute);
    let mut inherits_compression = root_has(COMPRESSION);
    let mut wanted = stored.qos.placement();
    let mut change = VolumeChange { settings: placement(stored)?, ..VolumeChange::default() };
    if let Some(template) = &stored.template {
        match templates::get(&local.cluster, template).await {
            Err(error) if error.is_not_found() => {}
            found => {
                let found = found?;
                // As with the other settings, the backup decides and the limits come last.
                wanted = wanted.or(found.qos.lifted());
                if !found.qos.placement().is_empty() && wanted.get(qos::FAST_TIER).is_none() {
                    wanted.set(qos::FAST_TIER, 0);
                }
                inherits_compression |= found.qos.compression().is_some();
                change.template = Some(found.name);
            }
        }
    }
    // Asking for both would be refused, and the data matters more than its size.
    let is_encrypted = stored.encryption_key.is_some() || root_has("encryption");
    let is_compressed = wanted.take_compression().is_some_and(Compression::is_on) && !is_encrypted;
    // `none` is needed only against a setting that the volume would inherit.
    let compression = (is_compressed || inherits_compression).then_some(Compression::when(is_compressed));
    change.tags = wanted.with_compression(compression).to_tags();
    Ok(inheritance::create_for_copy(local, Some(name.to_owned()), size, stored.encryption_key.as_deref(), change)
        .await?)
}

async fn arrive(attempt: &Attempt, manifest: &Manifest, checkpoint: &mut Checkpoint) -> Result<()> {
    let cluster = &attempt.local.cluster;
    let volume = VolumeId(checkpoint.volume);
    let chain = cluster.chain(ChainOf::Volume(volume)).await?;
    let head = &chain.layers[0];
    // An earlier attempt may have begun the arrival. If that has ended, the head may have taken its place.
    let layer = match head.parent {
        Some(layer) => layer,
        None if cluster.volume(&volume.0.to_string()).await?.chunks > 0 => head.layer,
        None => {
            cluster.begin_arrival(volume, Place::Root, manifest.size, restore_into::plan(attempt, &manifest.id)).await?
        }
    };
    restore_into::hand_over(attempt, layer).await?;
    checkpoint.offset = u64::MAX;
    attempt.save(0, 0, &*checkpoint).await
}

async fn fill(
    attempt: &Attempt,
    objects: &Objects,
    manifest: &Manifest,
    salvage: bool,
    checkpoint: &mut Checkpoint,
) -> Result<()> {
    let root = objects.root(manifest.root).await?;
    let total = manifest.data_size;
    let volume = attempt.local.cluster.open(ChainOf::Volume(VolumeId(checkpoint.volume)), false).await?;
    let write = async |content: Content| {
        let advise = |error| Error::Damaged(format!("{error}; --salvage restores the rest"));
        let mut content = content.checked(salvage).map_err(advise)?;
        let size = content.runs.iter().map(|(_, data)| data.len() as u64).sum::<u64>();
        let op = |(offset, data): (u64, Vec<u8>)| BlockOp::Write { offset, data: Buf::copy_from(&data), fua: false };
        futures::future::try_join_all(content.runs.drain(..).map(|run| volume.run(op(run)))).await?;
        Ok::<_, Error>((content, size))
    };
    let reads = contents::reads(objects, &root, checkpoint.offset);
    let mut written = Box::pin(reads.map(|read| read.and_then(&write)).buffered(REQUESTS_MAX));
    let mut done = attempt.done();
    while let Some((content, size)) = written.try_next().await? {
        content.damage.iter().for_each(|why| tracing::warn!("backup {}: {why}", manifest.id));
        checkpoint.holes.add(&content, manifest.size);
        checkpoint.offset = content.end;
        done += size;
        if attempt.is_checkpoint_due() {
            volume.run(BlockOp::Flush).await?;
            attempt.save(done, total, &*checkpoint).await?;
        }
    }
    drop(written);
    volume.run(BlockOp::Flush).await?;
    volume.close().await?;
    checkpoint.offset = u64::MAX;
    attempt.save(total, total, &*checkpoint).await
}

/// A full quota fails only a restore that has named the project.
async fn join_project(attempt: &Attempt, task: &Restore, volume: VolumeId) -> Result<()> {
    let local = &attempt.local;
    let Some(name) = project_of(local, task).await? else { return Ok(()) };
    let change = VolumeChange { tags: vec![(PROJECT_TAG.to_owned(), Some(name.clone()))], ..VolumeChange::default() };
    match volumes::set(&local.cluster, volume, change).await {
        Err(cairn_admin::Error::Service(error)) if matches!(error.mds(), Some(MdsError::NoSpace(_))) => {
            if task.project.is_some() {
                return Err(Error::refused(error.to_string()));
            }
            attempt.remark(format!("it is in no project until `cairn project assign {name}`, because {error}"));
            Ok(())
        }
        outcome => Ok(outcome?),
    }
}

/// Gives the complete volume its tags, its limits and its name.
async fn reveal(
    attempt: &Attempt,
    Restore { backup, settings, suffix, .. }: &Restore,
    original: &str,
    volume: VolumeId,
) -> Result<()> {
    let local = &attempt.local;
    let job = &attempt.job;
    let series = &backup.series;
    let has_original =
        series.is_own(local) && find(local, &series.volume.to_string()).await?.is_some_and(|it| !trash::contains(&it));
    let has_original = has_original || find(local, original).await?.is_some();
    // The first kind ties a volume to its origin, and the second would make a copy part of the original's machine.
    let is_kept = |key: &str| {
        (key == sectors::TAG || !key.starts_with("cairn."))
            && !(has_original && (key == VM_TAG || key.starts_with("csi.")))
    };
    let tags = settings.tags.iter().filter(|(key, _)| is_kept(key));
    let mut tags = BTreeMap::from_iter(tags.map(|(key, value)| (key.clone(), Some(value.clone()))));
    if let Some((machine, suffix)) = settings.tags.get(VM_TAG).zip(suffix.as_ref()) {
        tags.insert(VM_TAG.to_owned(), Some(format!("{machine}{suffix}")));
    }
    let lost = settings.tags.keys().filter(|key| !key.starts_with("cairn.") && !tags.contains_key(*key));
    let lost = Vec::from_iter(lost.map(String::as_str)).join(", ");
    if !lost.is_empty() {
        attempt.remark(format!("it lacks the tags {lost} while its original exists, so no policy selects it by them"));
    }
    let limits = settings.qos.limits().to_tags();
    let tags = tags.into_iter().chain(limits).collect();
    let iops_limit = Some(settings.iops_limit);
    let bandwidth_limit = Some(settings.bandwidth_limit);
    let settings = Settings { iops_limit, bandwidth_limit, ..Settings::default() };
    volumes::set(&local.cluster, volume, VolumeChange { template: None, settings, tags }).await?;
    if find(local, &job.volume).await?.is_none() {
        return Ok(volumes::rename(&local.cluster, volume, job.volume.clone()).await?);
    }
    let other = format!("restored-{}", job.id);
    volumes::rename(&local.cluster, volume, other.clone()).await?;
    Err(Error::refused(format!("the name {} was taken meanwhile; the complete volume is named {other}", job.volume)))
}

pub(super) async fn abandon(attempt: &Attempt) -> Result<()> {
    let Some(info) = find(&attempt.local, &temporary_name(attempt)).await? else { return Ok(()) };
    let snapshots = attempt.local.cluster.snapshots(Some(info.volume)).await?;
    Ok(volumes::remove(&attempt.local, &info, &snapshots).await?)
}
