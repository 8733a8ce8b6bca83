//! What jobs do. Each can be stopped at any point, and run again by any agent.

pub(crate) mod archive;
mod lineage;
pub(crate) mod prune;
pub(crate) mod restore;
pub(crate) mod restore_into;
pub(crate) mod save;
pub(crate) mod verify;

use crate::access::Access;
use crate::archive::Journal;
use crate::archive::versions::Selection;
use crate::format::{BackupId, Series};
use crate::repository::Repository;
use crate::{Error, Result, metadata, receipts, space, targets};
use cairn_admin::Local;
use cairn_admin::backup_jobs::{self, BackupJob, Kind, PROGRESS, Progress, State};
use cairn_service::{Batch, Store};
use cairn_types::Timestamp;
use futures::future::LocalBoxFuture;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::Instant;

/// The work of at most this long is repeated after a crash.
const CHECKPOINT_EVERY: Duration = Duration::from_secs(2);
const REMARKS_MAX: usize = 16;

/// The arguments of a job.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Task {
    Save(save::Save),
    Metadata {
        key: Option<String>,
    },
    Restore(restore::Restore),
    Verify {
        backup: BackupId,
    },
    Prune {
        backups: Vec<BackupId>,
        /// A backup that was given up, and whose objects could not be removed then.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        unfinished: Option<BackupId>,
    },
    SaveArchive(archive::save::Save),
    RestoreDirectory(archive::restore_directory::Restore),
    RestoreBucket(archive::restore_bucket::Restore),
    RestoreInto(restore_into::Restore),
}

impl Task {
    pub fn of(job: &BackupJob) -> Result<Self> {
        Self::deserialize(&job.task).map_err(|error| Error::refused(format!("this release cannot run it: {error}")))
    }

    /// The backup that it reads.
    pub fn into_read(self) -> Option<BackupId> {
        match self {
            Self::Restore(restore::Restore { backup, .. }) | Self::Verify { backup } => Some(backup),
            Self::RestoreDirectory(task) => Some(task.backup),
            Self::RestoreInto(task) => Some(task.backup),
            Self::RestoreBucket(task) => Some(task.backup),
            _ => None,
        }
    }

    /// True if it makes a new volume, directory or bucket from all of a backup.
    pub fn restores_whole_backup(&self) -> bool {
        match self {
            Self::Restore(_) => true,
            Self::RestoreDirectory(task) => task.within.is_empty(),
            Self::RestoreBucket(task) => {
                task.selection == Selection::default()
                    && matches!(task.place, archive::restore_bucket::Place::New { .. })
            }
            _ => false,
        }
    }

    /// The policy for which it makes a backup.
    pub fn into_policy(self) -> Option<String> {
        match self {
            Self::Save(task) => task.policy,
            Self::SaveArchive(task) => task.policy,
            _ => None,
        }
    }
}

/// A job without a subject or a limit.
pub(crate) fn job(local: &Local, target: &str, series: &Series, volume: &str, task: &Task) -> BackupJob {
    BackupJob {
        id: 0,
        kind: match task {
            Task::Save(_) | Task::SaveArchive(_) | Task::Metadata { .. } => Kind::Backup,
            Task::Restore(_) | Task::RestoreDirectory(_) | Task::RestoreBucket(_) | Task::RestoreInto(_) => {
                Kind::Restore
            }
            Task::Verify { .. } => Kind::Verify,
            Task::Prune { .. } => Kind::Prune,
        },
        subject: String::new(),
        target: target.to_owned(),
        series: series.label(local),
        volume: volume.to_owned(),
        state: State::Queued,
        created_ns: cairn_env_real::clock::wall(),
        late_ns: None,
        bandwidth_limit: 0,
        task: serde_json::to_value(task).expect("a task is JSON"),
    }
}

/// The backups that unfinished jobs read, each with such a job.
pub(crate) async fn backups_in_use(store: &Store, target: &str) -> cairn_admin::Result<BTreeMap<BackupId, u64>> {
    let read = |job: BackupJob| Some((Task::of(&job).ok().filter(|_| job.target == target)?.into_read()?, job.id));
    Ok(backup_jobs::queued(store).await?.into_iter().filter_map(|it| read(it.value)).collect())
}

/// One agent's turn at a job.
pub(crate) struct Attempt {
    pub local: Local,
    pub store: Store,
    pub access: Rc<Access>,
    pub job: BackupJob,
    /// The key and the revision of its claim.
    pub claim: (String, u64),
    pub progress: RefCell<Progress>,
    /// What a job has not done. Its subject gains these.
    pub remarks: RefCell<Vec<String>>,
    /// The items that its result lacks, because a backup could not read them.
    pub left_out: Cell<u64>,
    saved: Cell<Instant>,
    repository: RefCell<Option<Repository>>,
}

impl Attempt {
    pub fn new(local: &Local, store: &Store, access: Rc<Access>, job: BackupJob, claim: (String, u64)) -> Self {
        let progress = RefCell::default();
        let saved = Cell::new(Instant::now());
        let (remarks, repository) = Default::default();
        Self {
            local: local.clone(),
            store: store.clone(),
            access,
            job,
            claim,
            progress,
            remarks,
            left_out: Cell::new(0),
            saved,
            repository,
        }
    }

    /// Adds a remark, unless it has been made.
    pub fn remark(&self, text: String) {
        let mut remarks = self.remarks.borrow_mut();
        if !remarks.contains(&text) {
            remarks.push(text);
        }
    }

    /// A batch that commits only while this attempt has the claim.
    pub fn batch(&self) -> Batch {
        Batch::new().expect(&self.claim.0, self.claim.1)
    }

    pub fn progress_key(&self) -> String {
        format!("{PROGRESS}{}", self.job.id)
    }

    pub async fn load(&self) -> Result<()> {
        let stored = self.store.get::<Progress>(&self.progress_key()).await?;
        self.progress.replace(stored.map(|it| it.value).unwrap_or_default());
        Ok(())
    }

    pub fn checkpoint<T: DeserializeOwned>(&self) -> Option<T> {
        T::deserialize(&self.progress.borrow().checkpoint).ok()
    }

    /// Bytes that were done at the last checkpoint.
    pub fn done(&self) -> u64 {
        self.progress.borrow().done
    }

    pub fn is_checkpoint_due(&self) -> bool {
        self.saved.get().elapsed() >= CHECKPOINT_EVERY
    }

    pub async fn save(&self, done: u64, total: u64, checkpoint: &impl Serialize) -> Result<()> {
        let checkpoint = serde_json::to_value(checkpoint).expect("a checkpoint is JSON");
        let progress = Progress { done, total, error: None, checkpoint };
        self.store.commit(self.batch().put(self.progress_key(), &progress)).await?;
        self.progress.replace(progress);
        self.saved.set(Instant::now());
        Ok(())
    }

    pub async fn repository(&self) -> Result<Repository> {
        if let Some(repository) = self.repository.borrow().clone() {
            return Ok(repository);
        }
        let repository = targets::open(&self.store, &self.job.target).await?;
        self.repository.replace(Some(repository.clone()));
        Ok(repository)
    }

    /// True for the backup of a volume, directory or bucket that was deleted meanwhile. Nobody can make up for it.
    pub async fn is_volume_gone(&self) -> bool {
        let task = match Task::of(&self.job) {
            Ok(Task::Save(task)) => task,
            Ok(Task::SaveArchive(task)) => return task.origin.is_gone(&self.local).await,
            _ => return false,
        };
        let found = self.local.cluster.volume(&task.volume.to_string()).await;
        found.is_err_and(|error| error.is_not_found())
    }

    /// The time of the backup that it makes, once that has begun.
    pub fn backup_time(&self) -> Option<Timestamp> {
        self.progress.borrow().checkpoint["time_ns"]
            .as_u64()
            .map(Timestamp::from_nanos)
            .filter(|_| self.job.kind == Kind::Backup)
    }

    /// The subject of a job that is done. That of a backup gains its id.
    pub fn final_subject(&self) -> String {
        let series = Series::of_name(&Series::own(&self.local, Series::METADATA).cluster, &self.job.series);
        let subject = match self.backup_time().zip(series) {
            Some((time, series)) => format!("{} ({})", self.job.subject, series.backup(time)),
            None => self.job.subject.clone(),
        };
        self.with_remarks(subject)
    }

    pub fn with_remarks(&self, text: String) -> String {
        let mut remarks = self.remarks.borrow().clone();
        if remarks.len() > REMARKS_MAX {
            let rest = remarks.split_off(REMARKS_MAX);
            tracing::warn!("job {}: {}", self.job.id, rest.join("; "));
            remarks.push(format!("and {} more, which are in the log of the agent", rest.len()));
        }
        remarks.iter().fold(text, |text, remark| format!("{text}; {remark}"))
    }

    /// Does the job from its last checkpoint on.
    pub async fn run(&self) -> Result<()> {
        if self.job.kind == Kind::Backup {
            targets::check_is_outside(&self.local, &self.repository().await?.storage).await?;
        }
        if self.job.kind != Kind::Restore {
            return self.run_task().await;
        }
        let outcome = Box::pin(space::guard(self, Box::pin(self.run_task()))).await;
        let lacks_only_left_out = self.left_out.get() > 0 && !matches!(outcome, Err(Error::Damaged(_)));
        if outcome.is_ok() || lacks_only_left_out {
            Box::pin(receipts::record(self)).await?;
        }
        outcome
    }

    async fn run_task(&self) -> Result<()> {
        match Task::of(&self.job)? {
            Task::Save(task) => Box::pin(save::run(self, &task)).await,
            Task::Metadata { key } => Box::pin(metadata::save(self, key)).await,
            Task::Restore(task) => Box::pin(restore::run(self, &task)).await,
            Task::RestoreInto(task) => Box::pin(restore_into::run(self, &task)).await,
            Task::Verify { backup } => Box::pin(verify::run(self, &backup)).await,
            Task::Prune { backups, unfinished } => Box::pin(prune::run(self, &backups, unfinished.as_ref())).await,
            Task::SaveArchive(task) => Box::pin(archive::save::run(self, &task)).await,
            Task::RestoreDirectory(task) => Box::pin(archive::restore_directory::run(self, &task)).await,
            Task::RestoreBucket(task) => Box::pin(archive::restore_bucket::run(self, &task)).await,
        }
    }

    /// Removes what a job that will not finish has left.
    pub async fn abandon(&self) -> Result<()> {
        match Task::of(&self.job)? {
            Task::Save(task) => Box::pin(save::abandon(self, &task)).await,
            Task::Restore(_) => Box::pin(restore::abandon(self)).await,
            Task::RestoreInto(task) => Box::pin(restore_into::abandon(self, &task)).await,
            Task::Metadata { .. } => match self.checkpoint() {
                Some(id) => Box::pin(prune::abandon(self, &id)).await,
                None => Ok(()),
            },
            Task::Verify { .. } | Task::Prune { .. } => Ok(()),
            Task::SaveArchive(task) => Box::pin(archive::save::abandon(self, &task)).await,
            Task::RestoreDirectory(task) => Box::pin(archive::restore_directory::abandon(self, &task)).await,
            Task::RestoreBucket(task) => Box::pin(archive::restore_bucket::abandon(self, &task)).await,
        }
    }

    /// A name for what a restore has not finished. No other job has it.
    pub fn unique_name(&self, prefix: &str) -> String {
        format!("{prefix}-{}-{}", self.job.id, self.job.created_ns.as_secs())
    }
}

impl Journal for Attempt {
    fn is_due(&self) -> bool {
        self.is_checkpoint_due()
    }

    fn record(&self, progress: (u64, u64), checkpoint: serde_json::Value) -> LocalBoxFuture<'_, Result<()>> {
        let (done, total) = progress;
        Box::pin(async move { self.save(done, total, &checkpoint).await })
    }
}
