//! Sends the snapshot of a directory or the versions of a bucket to a target: all, or what an earlier backup lacks.

use super::bucket_source::BucketSource;
use super::buckets;
use super::directory_source::DirectorySource;
use crate::archive::builder::{Builder, Stage, State};
use crate::archive::left_out::{self, Tolerance};
use crate::archive::sending;
use crate::format::{Manifest, SHARING_VERSION, Series, SnapshotRecord, SourceKind, VolumeSettings};
use crate::tasks::lineage::{Lineage, increments_after};
use crate::tasks::{Attempt, Task, prune};
use crate::tree::Uploader;
use crate::{Error, Result, keys, newest};
use cairn_admin::{Local, backup_jobs, directory_snapshots};
use cairn_env_real::clock;
use cairn_objects::catalog::Bucket;
use cairn_types::{InodeId, Timestamp};
use cairn_wire::mds::directory_snapshots::DirectorySnapshot;
use cairn_wire::mds::jobs::AGENT_PURPOSE;
use cairn_wire::mds::{MdsError, MdsRequest};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// For so long, other agents can take a backup whose agent lacks the key of an item.
const KEY_WAIT_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Save {
    pub origin: Origin,
    /// The id of the key.
    pub key: Option<String>,
    pub full: bool,
    pub policy: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Origin {
    /// The snapshot was taken for the job.
    Directory {
        inode: u64,
        snapshot: SnapshotRecord,
    },
    Bucket {
        id: u64,
        name: String,
    },
}

impl Origin {
    fn series(&self, local: &Local) -> Series {
        match *self {
            Self::Directory { inode, .. } => Series { kind: SourceKind::Directory, ..Series::own(local, inode) },
            Self::Bucket { id, .. } => Series { kind: SourceKind::Bucket, ..Series::own(local, id) },
        }
    }

    pub(crate) fn snapshot(&self) -> Option<&SnapshotRecord> {
        if let Self::Directory { snapshot, .. } = self { Some(snapshot) } else { None }
    }

    /// The snapshots of its directory.
    async fn snapshots(&self, local: &Local) -> Result<Vec<DirectorySnapshot>> {
        let Self::Directory { inode, .. } = *self else { return Ok(Vec::new()) };
        Ok(local.cluster.directory_snapshots(InodeId(inode)).await?)
    }

    /// True if it was deleted.
    pub async fn is_gone(&self, local: &Local) -> bool {
        match self {
            Self::Directory { inode, .. } => {
                let found = local.client.call(MdsRequest::GetAttr { inode: InodeId(*inode) }).await;
                matches!(found, Err(MdsError::Posix(libc::ENOENT)))
            }
            Self::Bucket { id, name } => {
                matches!(find_bucket(local, *id, name).await, Err(Error::Other(error)) if error.is_not_found())
            }
        }
    }
}

async fn find_bucket(local: &Local, id: u64, name: &str) -> Result<Bucket> {
    let found = buckets(local).refresh().await?.bucket(name).await?.filter(|bucket| bucket.id == id);
    let gone = || cairn_admin::Error::NotFound(format!("bucket {name} was deleted"));
    Ok(Bucket::clone(&*found.ok_or_else(gone)?))
}

/// A recovery of the metadata can give the id of a snapshot to another.
fn is_same(snapshot: &DirectorySnapshot, record: &SnapshotRecord) -> bool {
    snapshot.id.0.to_string() == record.id && Timestamp::from_nanos(snapshot.created_ns) == record.created_ns
}

struct Saving<'a> {
    attempt: &'a Attempt,
    task: &'a Save,
    lineage: Lineage<'a>,
    snapshots: Vec<DirectorySnapshot>,
}

pub(crate) async fn run(attempt: &Attempt, task: &Save) -> Result<()> {
    let lineage = Lineage::new(attempt, task.origin.series(&attempt.local), &task.key, &task.policy).await?;
    let saving = Saving { attempt, task, lineage, snapshots: task.origin.snapshots(&attempt.local).await? };
    if !attempt.checkpoint::<State>().is_some_and(|it| it.is_published) {
        match saving.send(task.full, true).await {
            Err(Error::Damaged(why)) => {
                saving.lineage.give_up_base(attempt.checkpoint::<State>().and_then(|it| it.base_ns), &why).await?;
                saving.send(true, false).await?;
            }
            sent => sent?,
        }
    }
    saving.lineage.remove_leftovers().await;
    saving.delete_earlier_snapshots().await?;
    saving.lineage.apply_policy().await?;
    Box::pin(saving.report_gaps()).await
}

impl Saving<'_> {
    /// The snapshot, if it still has the content of its instant.
    fn exact(&self, record: Option<&SnapshotRecord>) -> Option<&DirectorySnapshot> {
        self.snapshots.iter().find(|it| !it.is_inexact && record.is_some_and(|record| is_same(it, record)))
    }

    fn is_comparable(&self, base: &Manifest) -> bool {
        let earlier = self.exact(base.snapshot.as_ref());
        let later = self.exact(self.task.origin.snapshot());
        self.task.origin.snapshot().is_none() || earlier.zip(later).is_some_and(|(one, other)| one.id <= other.id)
    }

    /// The checkpoint of an earlier attempt unless its base is gone, or else a new one.
    async fn start(&self, is_full: bool, may_resume: bool) -> Result<(State, Option<Manifest>)> {
        if let Some(earlier) = self.attempt.checkpoint::<State>() {
            let base = match earlier.base_ns {
                Some(time) => self.lineage.base(time).await?.filter(|base| self.is_comparable(base)),
                None => None,
            };
            if may_resume && base.is_some() == earlier.base_ns.is_some() {
                return Ok((earlier, base));
            }
            self.lineage
                .discard(earlier.time_ns, &State { base_ns: Some(Timestamp::EPOCH), ..earlier.clone() })
                .await?;
        }
        let (time, base) = self.lineage.begin(is_full, |base| self.is_comparable(base)).await?;
        let state = State { increments: increments_after(base.as_ref()), ..State::new(time, base.as_ref()) };
        self.attempt.save(0, 0, &state).await?;
        Ok((state, base))
    }

    async fn send(&self, is_full: bool, may_resume: bool) -> Result<()> {
        let Self { attempt, task, lineage, .. } = self;
        let storage = &lineage.repository.storage;
        let series = &lineage.series;
        let limit = attempt.job.bandwidth_limit;
        let objects = keys::objects(&attempt.local, storage, series, task.key.as_deref(), limit).await?;
        if let Some(id) = &task.key {
            keys::publish(attempt, storage, series, id).await?;
        }
        let (state, base) = self.start(is_full, may_resume).await?;
        let uploader = Uploader::new(objects, state.time_ns, state.sent);
        let check = lineage.check_base(state.base_ns);
        let mut builder = Builder::new(&uploader, self.attempt, state);
        builder.tolerance = self.tolerance(&builder.state).await?;
        let built = futures::future::try_join(Box::pin(self.build(&mut builder, base.as_ref())), Box::pin(check)).await;
        match built {
            Err(Error::NoItemKey(why)) => return self.start_key_wait().await.and(Err(Error::NoItemKey(why))),
            built => built?,
        };
        let state = builder.state;
        let manifest = self.manifest(&state).await?;
        lineage.publish(&manifest).await?;
        attempt.save(state.total, state.total, &State { is_published: true, ..state }).await?;
        newest::record(attempt, &manifest).await
    }

    async fn tolerance(&self, state: &State) -> Result<Tolerance> {
        let has_waited = state.key_missed_ns.is_some_and(|since| clock::wall().abs_diff(since) >= KEY_WAIT_MAX);
        let clients = cairn_admin::cluster::stat(&self.attempt.local.client).await?.clients;
        let is_only_agent = clients.iter().filter(|client| client.purpose == AGENT_PURPOSE).count() <= 1;
        Ok(if has_waited || is_only_agent { Tolerance::DamageAndMissingKeys } else { Tolerance::Damage })
    }

    async fn start_key_wait(&self) -> Result<()> {
        let Some(mut state) = self.attempt.checkpoint::<State>() else { return Ok(()) };
        state.key_missed_ns.get_or_insert_with(clock::wall);
        self.attempt.save(self.attempt.done(), state.total, &state).await
    }

    /// Says what the published backup lacks. The job of a partial one fails, and the backup stays.
    async fn report_gaps(&self) -> Result<()> {
        let Self { attempt, lineage, .. } = self;
        let State { time_ns: time, left_out, vanished, relistings, .. } = attempt.checkpoint().unwrap_or_default();
        let lacking = left_out + vanished;
        if lacking == 0 && relistings == 0 {
            return Ok(());
        }
        let backup = lineage.repository.manifest(&lineage.series.backup(time)).await?;
        let objects = keys::objects_of(&attempt.local, &lineage.repository.storage, &backup, 0).await?;
        // Most of a large file may have been sent before its bad block was met, and a version before it was moved.
        if let Err(error) = prune::sweep_own(&lineage.repository, &objects, &backup).await {
            attempt.remark(format!("unused objects stay until a backup is deleted: {error}"));
        }
        if lacking == 0 {
            return Ok(());
        }
        let mut gaps = Vec::new();
        if vanished > 0 {
            gaps.push(format!("{vanished} version(s) were deleted or moved before they could be read"));
        }
        if left_out > 0 {
            gaps.push(left_out::names(&objects, &backup).await?.to_string());
        }
        attempt.left_out.set(lacking);
        let gaps = gaps.join("; ");
        Err(Error::refused(format!("backup {} is partial, and holds all but {lacking} item(s): {gaps}", backup.id)))
    }

    async fn build(&self, builder: &mut Builder<'_>, base: Option<&Manifest>) -> Result<()> {
        let Attempt { local, access, job, .. } = self.attempt;
        let has_key = self.task.key.is_some();
        match &self.task.origin {
            _ if builder.state.stage == Stage::Complete => Ok(()),
            Origin::Directory { snapshot, .. } => {
                let why = "was deleted, or the metadata was recovered, before its backup was complete";
                let gone = || Error::refused(format!("the snapshot of {} {why}", job.volume));
                let snapshot = self.exact(Some(snapshot)).ok_or_else(gone)?;
                let base = base.and_then(|base| self.exact(base.snapshot.as_ref())).map(|base| base.id);
                let source = DirectorySource::new(access.files().await?, snapshot, base, has_key);
                Box::pin(source.compare(builder)).await?;
                Box::pin(sending::finish(builder, &source)).await
            }
            Origin::Bucket { id, name } => {
                let bucket = find_bucket(local, *id, name).await?;
                let source = BucketSource { objects: access.objects(local).await?, bucket, has_key };
                loop {
                    Box::pin(source.compare(builder)).await?;
                    Box::pin(sending::send_pending(builder, &source)).await?;
                    if !builder.state.list_again() {
                        return Box::pin(sending::complete(builder)).await;
                    }
                    builder.checkpoint().await?;
                }
            }
        }
    }

    async fn manifest(&self, state: &State) -> Result<Manifest> {
        let Attempt { local, job, .. } = self.attempt;
        let series = &self.lineage.series;
        let mut owner = None;
        let mut settings = VolumeSettings::default();
        if let Origin::Bucket { id, name } = &self.task.origin {
            // This also proves that no deletion of the bucket has emptied its listing.
            let bucket = find_bucket(local, *id, name).await?;
            owner = buckets(local).refresh().await?.user(&bucket.owner).await?.map(|user| user.name.clone());
            let store = buckets(local).protection(local).await?;
            settings.replicas = store.encoding.is_none().then(|| store.redundancy.to_string());
            settings.encoding = store.encoding.map(|it| it.to_string());
            settings.failure_domain = Some(store.domain.to_string());
            settings.encryption_key = buckets(local).store_key().await?;
        }
        let archive = state.record(owner);
        Ok(Manifest {
            version: SHARING_VERSION,
            id: series.backup(state.time_ns),
            cluster_name: cairn_admin::cluster::stat(&local.client).await?.name,
            name: job.volume.clone(),
            snapshot: self.task.origin.snapshot().cloned(),
            group: Vec::new(),
            group_names: Vec::new(),
            increments: state.increments,
            policy: self.task.policy.clone(),
            size: state.size,
            data_size: state.size,
            sent_size: state.sent,
            base_ns: state.base_ns,
            key: self.task.key.clone(),
            root: state.root.expect("a complete catalogue has a header"),
            settings,
            archive: Some(archive),
        })
    }

    /// Deletes the snapshots that this one replaces as the base.
    async fn delete_earlier_snapshots(&self) -> Result<()> {
        let Attempt { local, store, job, .. } = self.attempt;
        let Some(own) = self.exact(self.task.origin.snapshot()) else { return Ok(()) };
        let needed = |job: &backup_jobs::BackupJob| match Task::of(job) {
            Ok(Task::SaveArchive(task)) => task.origin.snapshot().cloned(),
            _ => None,
        };
        let needed = Vec::from_iter(backup_jobs::queued(store).await?.iter().filter_map(|it| needed(&it.value)));
        for snapshot in self.snapshots.iter().filter(|it| it.id < own.id) {
            let is_ours = backup_jobs::target_of_snapshot(&snapshot.name) == Some(job.target.as_str());
            let is_replaced = is_ours && !needed.iter().any(|record| is_same(snapshot, record));
            if is_replaced && local.clock().await?.allows_replacement() {
                delete_snapshot(local, snapshot.id.0).await?;
            }
        }
        Ok(())
    }
}

async fn delete_snapshot(local: &Local, id: u64) -> cairn_admin::Result<()> {
    match directory_snapshots::delete(local, id).await {
        Err(error) if error.is_not_found() => Ok(()),
        deleted => deleted,
    }
}

/// Deletes the snapshots of all directories that were taken for a target.
pub(crate) async fn forget_target(local: &Local, target: &str) -> cairn_admin::Result<()> {
    for snapshot in directory_snapshots::list(local, None).await? {
        if backup_jobs::target_of_snapshot(&snapshot.name) == Some(target) {
            delete_snapshot(local, snapshot.id).await?;
        }
    }
    Ok(())
}

pub(crate) async fn abandon(attempt: &Attempt, task: &Save) -> Result<()> {
    let local = &attempt.local;
    if let Some(State { time_ns: time, stage, .. }) = attempt.checkpoint::<State>() {
        let id = task.origin.series(local).backup(time);
        prune::abandon(attempt, &id).await?;
        // With a manifest it is a backup after all, and its snapshot is the next base.
        if stage == Stage::Complete && attempt.repository().await?.has(&id).await.unwrap_or(true) {
            return Ok(());
        }
    }
    let is_own = |it: &DirectorySnapshot| task.origin.snapshot().is_some_and(|record| is_same(it, record));
    match task.origin.snapshots(local).await?.into_iter().find(is_own) {
        Some(snapshot) => Ok(delete_snapshot(local, snapshot.id.0).await?),
        None => Ok(()),
    }
}
