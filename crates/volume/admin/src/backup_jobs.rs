//! The queue of backup jobs in the services' table. `cairn-backup` fills it and runs the jobs; here they are listed and
//! controlled like all others. Format: `docs/formats/backup.md`.

use crate::jobs::Job;
use crate::{Error, Result, table};
use cairn_export::Cluster;
use cairn_macros::boxed;
pub use cairn_records::backups::target_of_snapshot;
pub use cairn_service::queue::Claim;
use cairn_service::queue::{self, Queued};
use cairn_service::{Batch, Record, Store, Stored};
use cairn_types::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The prefix of the queue and of the claims, which agents watch.
pub const PREFIX: &str = "backup/jobs/";
/// The prefix of the unfinished jobs.
pub const QUEUE: &str = "backup/jobs/queue/";
/// The prefix of the ephemeral keys by which agents claim jobs.
pub const CLAIMS: &str = "backup/jobs/claims/";
/// The prefix of the progress of unfinished jobs. It changes often, so it lies outside of what is watched.
pub const PROGRESS: &str = "backup-log/progress/";
/// The prefix of the jobs that have ended.
pub const FINISHED: &str = "backup-log/finished/";

/// Replaces the object keys in an error that non-admins can read.
const REDACTED: &str = "[keys of objects, which the job shows to admins]";

/// What a backup job does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// Sends a snapshot, or the metadata.
    Backup,
    /// Creates a volume from a backup.
    Restore,
    /// Reads a backup back.
    Verify,
    /// Deletes backups and the objects that only they need.
    Prune,
}

impl Kind {
    /// The `kind` of a [`Job`].
    pub fn name(self) -> &'static str {
        match self {
            Self::Backup => "backup",
            Self::Restore => "restore",
            Self::Verify => "verify",
            Self::Prune => "prune",
        }
    }
}

/// The stored state of a job. A queued job that an agent has claimed is running.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// It waits or runs.
    Queued,
    /// An agent has yet to clean up after it.
    Cancelling,
    /// It has ended with this many bytes copied.
    Done(u64),
    /// It has ended with this error.
    Failed(String),
    /// It has ended on request.
    Cancelled,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupJob {
    /// [`submit`] assigns the id.
    pub id: u64,
    pub kind: Kind,
    /// A human-readable description of what the job works on.
    pub subject: String,
    /// Name of its target.
    pub target: String,
    /// Names the volume whose backups it concerns: the id, for a volume of this cluster.
    pub series: String,
    /// The name of that volume.
    pub volume: String,
    pub state: State,
    pub created_ns: Timestamp,
    /// When a scheduled backup is overdue.
    pub late_ns: Option<Timestamp>,
    /// Most bytes per second to or from the target; 0 for no limit.
    pub bandwidth_limit: u64,
    /// The arguments, which only `cairn-backup` interprets in full.
    pub task: serde_json::Value,
}

/// What an unfinished job has achieved.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The bytes copied so far.
    pub done: u64,
    /// The bytes to copy in all.
    pub total: u64,
    pub error: Option<String>,
    /// The state from which the next attempt resumes.
    pub checkpoint: serde_json::Value,
}

impl Record for BackupJob {}
impl Record for Progress {}

impl Queued for BackupJob {
    const UNFINISHED: &'static str = QUEUE;
    const CLAIMS: &'static str = CLAIMS;
    const FINISHED: &'static str = FINISHED;
    const COUNTER: &'static str = "backup-log/next";
    /// The metadata servers count their own jobs from 1.
    const FIRST_ID: u64 = 1_000_000_001;

    fn id(&self) -> u64 {
        self.id
    }

    fn set_id(&mut self, id: u64) {
        self.id = id;
    }
}

impl BackupJob {
    /// The id of the key of the backup that it makes.
    pub fn encryption_key(&self) -> Option<&str> {
        self.task.as_object()?.values().next()?["key"].as_str()
    }

    /// The global id of the snapshot of a volume that it backs up.
    pub fn snapshot(&self) -> Option<&str> {
        self.task["save"]["snapshot"].as_str()
    }

    /// Redacts the object keys in an error of this job, since only admins may see them. Errors always put them in
    /// quotes.
    pub fn public_error(&self, error: &str) -> String {
        let is_of_bucket = self.series.split('-').any(|word| word == "bucket");
        let Some((before, rest)) = error.split_once('"').filter(|_| is_of_bucket) else { return error.to_owned() };
        format!("{before}{REDACTED}{}", rest.rsplit_once('"').map_or("", |(_, after)| after))
    }

    /// The same without the names of files either, for alerts and the states of backups, which viewers read.
    pub fn error_without_names(&self, error: &str) -> String {
        let mut text = self.public_error(error);
        if self.series.split('-').any(|word| word == "dir") {
            crate::events::names::hide_quoted(&mut text);
        }
        text
    }

    /// True for the restore of a directory or a bucket, which nobody may ask for through a bridge.
    pub fn restores_files_or_objects(&self) -> bool {
        ["restore_directory", "restore_bucket"].iter().any(|name| self.task.get(*name).is_some())
    }

    /// Converts it to an entry of the job list, with its [public error](Self::public_error).
    pub fn describe(&self, progress: Option<Progress>, agent: Option<u64>) -> Job {
        let Progress { done, total, error, .. } = progress.unwrap_or_default();
        let (state, done_bytes, total_bytes, error) = match &self.state {
            State::Queued => (if agent.is_some() { "running" } else { "queued" }, done, total, error),
            State::Cancelling => ("cancelling", done, total, error),
            State::Done(bytes) => ("done", *bytes, *bytes, None),
            State::Failed(error) => ("failed", 0, 0, Some(error.clone())),
            State::Cancelled => ("cancelled", 0, 0, None),
        };
        Job {
            id: self.id,
            kind: self.kind.name(),
            subject: self.subject.clone(),
            // A token that is limited to a tag has no access to backups.
            volume_id: None,
            state,
            agent,
            done_bytes,
            total_bytes,
            error: error.map(|error| self.public_error(&error)),
            created_ns: self.created_ns.as_nanos(),
            seconds_left: None,
            step: None,
        }
    }
}

/// Gives the jobs their ids, and queues them.
#[boxed]
pub async fn submit(store: &Store, mut jobs: Vec<BackupJob>) -> Result<Vec<Job>> {
    queue::submit(store, &mut jobs, |batch, _| batch).await?;
    Ok(jobs.iter().map(|job| job.describe(None, None)).collect())
}

/// The unfinished jobs, oldest first.
#[boxed]
pub async fn queued(store: &Store) -> Result<Vec<Stored<BackupJob>>> {
    Ok(store.list(QUEUE).await?)
}

/// The jobs that have ended and are still kept, oldest first.
#[boxed]
pub async fn finished(store: &Store) -> Result<Vec<Stored<BackupJob>>> {
    Ok(store.list(BackupJob::FINISHED).await?)
}

/// Adds the end of a job, which has its final state, to a batch.
pub fn finish(batch: Batch, job: &BackupJob) -> Batch {
    queue::finish(batch, job).delete(format!("{PROGRESS}{}", job.id))
}

pub(crate) async fn list(cluster: &Cluster, unfinished: bool) -> Result<Vec<Job>> {
    let queued = queue::unfinished::<BackupJob>(cluster).await?;
    let mut all = BTreeMap::new();
    if !queued.is_empty() {
        let (agents, progress) =
            futures::try_join!(queue::owners::<BackupJob>(cluster), table::list::<Progress>(cluster, PROGRESS))?;
        let mut progress = BTreeMap::from_iter(progress);
        for job in queued {
            let progress = progress.remove(&format!("{PROGRESS}{}", job.id));
            all.insert(job.id, job.describe(progress, agents.get(&job.id).map(|agent| agent.0)));
        }
    }
    if !unfinished {
        let finished = queue::finished::<BackupJob>(cluster).await?;
        all.extend(finished.iter().map(|job| (job.id, job.describe(None, None))));
    }
    Ok(all.into_values().collect())
}

pub(crate) async fn get(cluster: &Cluster, id: u64) -> Result<Option<Job>> {
    let Some(job) = queue::get::<BackupJob>(cluster, id).await? else { return Ok(None) };
    if !matches!(job.state, State::Queued | State::Cancelling) {
        return Ok(Some(job.describe(None, None)));
    }
    let (agents, progress) =
        futures::try_join!(queue::owners::<BackupJob>(cluster), table::get(cluster, format!("{PROGRESS}{id}")))?;
    Ok(Some(job.describe(progress, agents.get(&id).map(|agent| agent.0))))
}

/// Puts the keys of objects back into the errors of these jobs, for an admin of this cluster.
#[boxed]
pub async fn reveal_keys(cluster: &Cluster, jobs: &mut [Job]) -> Result<()> {
    for job in jobs.iter_mut().filter(|job| job.error.as_ref().is_some_and(|error| error.contains(REDACTED))) {
        let whole = match queue::get::<BackupJob>(cluster, job.id).await?.map(|stored| stored.state) {
            Some(State::Failed(error)) => Some(error),
            _ => {
                let progress: Option<Progress> = table::get(cluster, format!("{PROGRESS}{}", job.id)).await?;
                progress.and_then(|progress| progress.error)
            }
        };
        job.error = whole.or(job.error.take());
    }
    Ok(())
}

pub(crate) async fn cancel(store: &Store, id: u64) -> Result<()> {
    let change = |job: Option<BackupJob>| match job {
        Some(job) => Ok(Some(BackupJob { state: State::Cancelling, ..job })),
        None => Err(Error::Refused(format!("job {id} has already ended"))),
    };
    store.update(&format!("{QUEUE}{id}"), change).await.map(drop)
}

pub(crate) async fn retry(store: &Store, id: u64) -> Result<Vec<Job>> {
    let ended = store.get::<BackupJob>(&format!("{}{id}", BackupJob::FINISHED)).await?.map(|stored| stored.value);
    let Some(job) = ended.filter(|job| matches!(job.state, State::Failed(_) | State::Cancelled)) else {
        return Err(Error::Refused(format!("job {id} has neither failed nor been cancelled")));
    };
    if job.kind == Kind::Backup {
        let why = format!("job {id} is a backup of an earlier moment; make a new one with `cairn backup create`");
        return Err(Error::Refused(why));
    }
    // The right to retry jobs does not include the right to delete backups.
    if job.kind == Kind::Prune {
        return Err(Error::Refused(format!("job {id} deletes backups; repeat `cairn backup delete` instead")));
    }
    submit(store, vec![BackupJob { state: State::Queued, created_ns: cairn_env_real::clock::wall(), ..job }]).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_name_with_a_time_is_that_of_a_backup() {
        assert_eq!(target_of_snapshot("backup-off-site-20260101T000000.123Z"), Some("off-site"));
        assert_eq!(target_of_snapshot("backup-before-upgrade"), None);
    }

    #[test]
    fn the_error_of_a_job_for_a_bucket_names_no_key() {
        let error = format!("lost: {:?}; {:?}: it is missing", "a\"secret", "b");
        let shown = |series: &str| {
            let stored = serde_json::json!({"id": 1, "kind": "verify", "subject": "s", "target": "t", "series": series,
                "volume": "v", "state": {"failed": error}, "created_ns": 5, "bandwidth_limit": 0, "task": {}});
            serde_json::from_value::<BackupJob>(stored).unwrap().describe(None, None).error.unwrap()
        };
        for series in ["bucket-000000000000001a", "75fbe25b-bucket-000000000000001a"] {
            assert_eq!(shown(series), format!("lost: {REDACTED}: it is missing"));
        }
        assert_eq!(shown("dir-7"), error);
    }

    #[test]
    fn a_stored_job_is_read() {
        let stored = r#"{"id":1000000001,"kind":"verify","subject":"s","target":"t","series":"7","volume":"vm1",
            "state":{"done":4096},"created_ns":5,"late_ns":null,"bandwidth_limit":0,"task":{}}"#;
        let job = serde_json::from_str::<BackupJob>(stored).unwrap().describe(None, None);
        assert_eq!((job.id, job.kind, job.state, job.done_bytes), (1_000_000_001, "verify", "done", 4096));
    }
}
