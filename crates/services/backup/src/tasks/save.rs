//! Sends a snapshot to a target: all of it, or what differs from the snapshot of an earlier backup.

use super::lineage::{Lineage, increments_after};
use super::{Attempt, Task, prune};
use crate::changes::Changes;
use crate::format::{BackupId, Blocks, Manifest, Reference, SEGMENT_SIZE, Series};
use crate::format::{SHARING_VERSION, SnapshotRecord, VolumeSettings};
use crate::requests::whole_millis;
use crate::storage::REQUESTS_MAX;
use crate::tree::{Tree, Uploader};
use crate::{Error, Result, keys, newest};
use cairn_admin::{Local, backup_jobs, transfer, volumes};
use cairn_env::block::{BlockOp, BlockReply};
use cairn_env_real::clock;
use cairn_types::{BLOCK_SIZE, Timestamp, VolumeId};
use cairn_wire::mds::layers::{ChainOf, SnapshotInfo};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The offset of a checkpoint whose tree is complete.
const COMPLETE: u64 = u64::MAX;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Save {
    pub volume: u64,
    /// The global id of the snapshot.
    pub snapshot: String,
    /// The snapshot was taken for this job.
    pub is_own_snapshot: bool,
    pub group: Vec<u64>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub group_names: Vec<String>,
    /// The id of the key.
    pub key: Option<String>,
    pub full: bool,
    pub policy: Option<String>,
}

/// `root` holds the snapshot below `offset`, and the base from there on.
#[derive(Serialize, Deserialize)]
struct Checkpoint {
    time_ns: Timestamp,
    base_ns: Option<Timestamp>,
    #[serde(default)]
    increments: u32,
    root: Option<Reference>,
    offset: u64,
    sent: u64,
    is_published: bool,
}

/// The name of a snapshot that is taken now for a backup.
pub(crate) fn snapshot_name(target: &str) -> String {
    format!("backup-{target}-{}", cairn_policy::stamp(whole_millis(clock::wall())))
}

/// True when a snapshot has a name of [`snapshot_name`].
pub(crate) fn owns(target: &str, snapshot: &SnapshotInfo) -> bool {
    backup_jobs::target_of_snapshot(&snapshot.label.name) == Some(target)
}

/// Deletes snapshots that were taken for a target. One that the user has protected stays.
pub(crate) async fn delete_snapshots(
    local: &Local,
    volume: Option<VolumeId>,
    target: &str,
    is_unused: impl Fn(&SnapshotInfo) -> bool,
) -> cairn_admin::Result<()> {
    for snapshot in local.cluster.snapshots(volume).await?.iter().filter(|it| owns(target, it) && is_unused(it)) {
        match local.cluster.delete_snapshot(snapshot.layer).await.map_err(cairn_service::Error::from) {
            Err(error) if error.is_unavailable() => return Err(error.into()),
            Err(error) => tracing::info!("snapshot {} stays: {error}", snapshot.label.name),
            Ok(()) => {}
        }
    }
    Ok(())
}

/// The time for a new backup of a series that has these.
pub(crate) async fn next_time(local: &Local, ids: &[BackupId]) -> Result<Timestamp> {
    // Names hold no more than milliseconds.
    let now = whole_millis(local.clock().await?.present_time());
    Ok(now.max(ids.last().map_or(Timestamp::EPOCH, |last| last.time_ns + Duration::from_millis(1))))
}

fn record(snapshot: &SnapshotInfo) -> SnapshotRecord {
    let label = &snapshot.label;
    SnapshotRecord {
        name: label.name.clone(),
        id: label.id.to_string(),
        created_ns: Timestamp::from_nanos(label.created_ns),
    }
}

struct Saving<'a> {
    attempt: &'a Attempt,
    task: &'a Save,
    lineage: Lineage<'a>,
    snapshots: Vec<SnapshotInfo>,
    snapshot: SnapshotInfo,
}

pub(super) async fn run(attempt: &Attempt, task: &Save) -> Result<()> {
    let local = &attempt.local;
    let job = &attempt.job;
    let volume = VolumeId(task.volume);
    let gone = || Error::refused(format!("the snapshot of {} was deleted before its backup was complete", job.volume));
    let snapshots = local.cluster.snapshots(Some(volume)).await;
    let snapshots = snapshots.map_err(|error| if error.is_not_found() { gone() } else { error.into() })?;
    let snapshot = snapshots.iter().find(|it| it.label.id.to_string() == task.snapshot).cloned().ok_or_else(gone)?;
    let lineage = Lineage::new(attempt, Series::own(local, task.volume), &task.key, &task.policy).await?;
    let saving = Saving { attempt, task, lineage, snapshots, snapshot };
    if !attempt.checkpoint::<Checkpoint>().is_some_and(|it| it.is_published) {
        match saving.send(saving.resume().await?, task.full).await {
            Err(Error::Damaged(why)) => {
                saving.lineage.give_up_base(attempt.checkpoint::<Checkpoint>().and_then(|it| it.base_ns), &why).await?;
                saving.send(None, true).await?;
            }
            sent => sent?,
        }
    }
    saving.lineage.remove_leftovers().await;
    saving.tidy().await
}

impl Saving<'_> {
    /// The snapshot that a backup holds, if the volume still has it.
    fn snapshot_of(&self, manifest: &Manifest) -> Option<SnapshotInfo> {
        let wanted = manifest.snapshot.as_ref().map(|it| (it.id.clone(), it.created_ns));
        self.snapshots
            .iter()
            .find(|it| Some((it.label.id.to_string(), Timestamp::from_nanos(it.label.created_ns))) == wanted)
            .cloned()
    }

    /// The checkpoint of an earlier attempt, unless its base is gone.
    async fn resume(&self) -> Result<Option<(Checkpoint, Option<SnapshotInfo>)>> {
        let Some(checkpoint) = self.attempt.checkpoint::<Checkpoint>() else { return Ok(None) };
        let Some(base_time) = checkpoint.base_ns else { return Ok(Some((checkpoint, None))) };
        let base = self.lineage.base(base_time).await?.and_then(|manifest| self.snapshot_of(&manifest));
        Ok(base.map(|snapshot| (checkpoint, Some(snapshot))))
    }

    async fn begin(&self, is_full: bool) -> Result<(Checkpoint, Option<SnapshotInfo>)> {
        if let Some(earlier) = self.attempt.checkpoint::<Checkpoint>() {
            self.lineage.discard(earlier.time_ns, &Checkpoint { base_ns: Some(Timestamp::EPOCH), ..earlier }).await?;
        }
        let (time, base) = self.lineage.begin(is_full, |manifest| self.snapshot_of(manifest).is_some()).await?;
        let increments = increments_after(base.as_ref());
        let (base_time, root) = base.as_ref().map(|manifest| (manifest.id.time_ns, manifest.root)).unzip();
        let checkpoint =
            Checkpoint { time_ns: time, base_ns: base_time, increments, root, offset: 0, sent: 0, is_published: false };
        Ok((checkpoint, base.and_then(|manifest| self.snapshot_of(&manifest))))
    }

    async fn send(&self, resumed: Option<(Checkpoint, Option<SnapshotInfo>)>, is_full: bool) -> Result<()> {
        let Self { attempt, task, lineage: Lineage { repository, series, .. }, snapshot, .. } = self;
        let local = &attempt.local;
        let cluster = &attempt.local.cluster;
        let volume_key = cluster.encryption(ChainOf::Layer(snapshot.layer)).await?.map(|it| it.key.to_string());
        for id in task.key.iter().chain(&volume_key) {
            keys::open(local, &repository.storage, series, id).await?;
            keys::publish(attempt, &repository.storage, series, id).await?;
        }
        let (mut checkpoint, base) = match resumed {
            Some(resumed) => resumed,
            None => self.begin(is_full).await?,
        };
        cairn_admin::snapshots::finish(cluster, snapshot).await?;
        let from = base.map(|base| ChainOf::Layer(base.layer));
        let to = ChainOf::Layer(snapshot.layer);
        let total = transfer::changed_size(cluster, from, to).await?;
        let done = if checkpoint.offset > 0 { attempt.done() } else { 0 };
        attempt.save(done, total, &checkpoint).await?;
        let limit = attempt.job.bandwidth_limit;
        let objects = keys::objects(local, &repository.storage, series, task.key.as_deref(), limit).await?;
        let uploader = Uploader::new(objects, checkpoint.time_ns, checkpoint.sent);
        let mut tree = Tree::load(&uploader, checkpoint.root).await?;
        let check = self.lineage.check_base(checkpoint.base_ns);
        let copy = async {
            if checkpoint.offset == COMPLETE {
                return Ok(());
            }
            let changes = Changes::between(cluster, from, to, checkpoint.offset, snapshot.size).await?;
            self.copy(changes, &uploader, &mut tree, &mut checkpoint, total).await
        };
        futures::future::try_join(Box::pin(copy), Box::pin(check)).await?;
        let manifest = self.publish(&tree, &checkpoint).await?;
        attempt.save(total, total, &Checkpoint { is_published: true, ..checkpoint }).await?;
        newest::record(attempt, &manifest).await
    }

    async fn copy(
        &self,
        changes: Changes<'_>,
        uploader: &Uploader,
        tree: &mut Tree,
        checkpoint: &mut Checkpoint,
        total: u64,
    ) -> Result<()> {
        let attempt = self.attempt;
        let source = attempt.local.cluster.open(ChainOf::Layer(self.snapshot.layer), true).await?;
        let before = attempt.done();
        let mut save = async |tree: &mut Tree, offset: u64, done: u64| {
            checkpoint.root = Some(tree.store(uploader).await?);
            checkpoint.offset = offset;
            checkpoint.sent = uploader.sent.get();
            attempt.save((before + done).min(total), total, &*checkpoint).await?;
            tree.tidy(uploader).await;
            Ok::<_, Error>(())
        };
        let blocks = async |segment: u64, blocks: Blocks| read(&source, segment, blocks).await;
        changes.send(uploader, &mut *tree, blocks, REQUESTS_MAX, || attempt.is_checkpoint_due(), &mut save).await?;
        save(tree, COMPLETE, total).await
    }

    async fn publish(&self, tree: &Tree, checkpoint: &Checkpoint) -> Result<Manifest> {
        let local = &self.attempt.local;
        let volume = volumes::get(local, self.snapshot.volume).await?;
        let manifest = Manifest {
            version: SHARING_VERSION,
            id: self.lineage.series.backup(checkpoint.time_ns),
            cluster_name: cairn_admin::cluster::stat(&local.client).await?.name,
            name: self.attempt.job.volume.clone(),
            snapshot: Some(record(&self.snapshot)),
            group: self.task.group.clone(),
            group_names: self.task.group_names.clone(),
            increments: checkpoint.increments,
            policy: self.task.policy.clone(),
            size: self.snapshot.size,
            data_size: tree.root.data_size(),
            sent_size: checkpoint.sent,
            base_ns: checkpoint.base_ns,
            key: self.task.key.clone(),
            root: checkpoint.root.expect("a complete tree has a root"),
            settings: VolumeSettings {
                replicas: volume.encoding.is_none().then_some(volume.replicas),
                encoding: volume.encoding,
                failure_domain: Some(volume.failure_domain.to_owned()),
                tier: Some(volume.tier),
                chunk_size: Some(volume.chunk_size),
                iops_limit: volume.iops_limit,
                bandwidth_limit: volume.bandwidth_limit,
                qos: volume.qos.with_compression(volume.compression.and_then(|name| name.parse().ok())),
                template: volume.template,
                encryption_key: volume.encryption_key,
                tags: volume.tags,
            },
            archive: None,
        };
        self.lineage.publish(&manifest).await?;
        Ok(manifest)
    }

    /// Deletes the snapshots that this one replaces as the base, and the backups that its policy no longer keeps.
    async fn tidy(&self) -> Result<()> {
        let Attempt { local, store, job, .. } = self.attempt;
        if self.task.is_own_snapshot && local.clock().await?.allows_replacement() {
            let needed = |job: &backup_jobs::BackupJob| match Task::of(job) {
                Ok(Task::Save(task)) => Some(task.snapshot),
                _ => None,
            };
            let needed = Vec::from_iter(backup_jobs::queued(store).await?.iter().filter_map(|it| needed(&it.value)));
            let is_unused = |it: &SnapshotInfo| {
                it.label.created_ns < self.snapshot.label.created_ns && !needed.contains(&it.label.id.to_string())
            };
            delete_snapshots(local, Some(self.snapshot.volume), &job.target, is_unused).await?;
        }
        self.lineage.apply_policy().await
    }
}

async fn read(source: &cairn_export::Volume, segment: u64, blocks: Blocks) -> Result<Vec<u8>> {
    let reads = blocks.runs().map(|run| {
        let offset = segment * SEGMENT_SIZE + (run.start * BLOCK_SIZE) as u64;
        source.run(BlockOp::Read { offset, len: (run.len() * BLOCK_SIZE) as u32 })
    });
    let replies = futures::future::try_join_all(reads).await?;
    let mut content = Vec::with_capacity(blocks.count() * BLOCK_SIZE);
    for reply in replies {
        let BlockReply::Data(buffers) = reply else { return Err(Error::refused("a read was not answered with data")) };
        buffers.iter().for_each(|buffer| content.extend_from_slice(buffer));
    }
    Ok(content)
}

pub(super) async fn abandon(attempt: &Attempt, task: &Save) -> Result<()> {
    let local = &attempt.local;
    let checkpoint = attempt.checkpoint::<Checkpoint>();
    if let Some(Checkpoint { time_ns: time, offset, .. }) = checkpoint {
        let id = Series::own(local, task.volume).backup(time);
        prune::abandon(attempt, &id).await?;
        // With a manifest it is a backup after all, and its snapshot is the next base.
        if offset == COMPLETE && attempt.repository().await?.has(&id).await.unwrap_or(true) {
            return Ok(());
        }
    }
    let is_ours = |it: &SnapshotInfo| task.is_own_snapshot && it.label.id.to_string() == task.snapshot;
    match delete_snapshots(local, Some(VolumeId(task.volume)), &attempt.job.target, is_ours).await {
        Err(error) if !error.is_not_found() => Err(error.into()),
        _ => Ok(()),
    }
}
