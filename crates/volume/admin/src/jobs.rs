//! Jobs: every long operation, in one list.
//!
//! The metadata servers keep the jobs on layers and the moves of replicas. Backups and [`activities`] have a queue each
//! in the services' table. Moves to other clusters, maintenance runs and the verifications of mirrors are read from the
//! records of their services.

pub mod activities;
mod derived;

pub use derived::moving_volume;

use crate::{Error, Local, Result, backup_jobs, keys};
use cairn_export::Cluster;
use cairn_macros::boxed;
use cairn_records::maintenance::Operation;
use cairn_service::queue::Queued;
use cairn_wire::mds::MdsError;
use cairn_wire::mds::jobs::{JobInfo, JobRequest, JobState, MoveInfo, MoveKind};
use serde::Serialize;
use utoipa::ToSchema;

/// A long operation.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Job {
    /// Its id.
    pub id: u64,
    /// `merge`, `flatten`, `seal`, `repair`, `compact`, `index`, `drain`, `rebalance`, `relocate`, `backup`,
    /// `restore`, `verify`, `prune`, `import`, `export`, `copy`, `move`, `compare`, `stop`, `start`, `upgrade`,
    /// `address`, `restore-files` or `reconcile`.
    pub kind: &'static str,
    /// The volume, snapshot, path or server that it works on.
    pub subject: String,
    /// For a flatten, a seal or a relocation, the id of its volume.
    pub volume_id: Option<u64>,
    /// `queued`, `running`, `cancelling`, `done`, `failed` or `cancelled`.
    pub state: &'static str,
    /// The client id of the agent that runs it.
    pub agent: Option<u64>,
    /// Bytes copied in this attempt.
    pub done_bytes: u64,
    /// Bytes to copy in this attempt.
    pub total_bytes: u64,
    /// Why the last attempt failed.
    pub error: Option<String>,
    /// Its creation time in nanoseconds since 1970.
    pub created_ns: u64,
    /// Seconds until a running drain, rebalance or relocation ends, at its average rate so far.
    pub seconds_left: Option<u64>,
    /// What an import, an export, a copy, a restore of files or a maintenance run is doing, or did last.
    pub step: Option<String>,
}

impl Job {
    /// True for the states that a job never leaves.
    pub fn is_final(&self) -> bool {
        [JobState::Done, JobState::Failed, JobState::Cancelled].iter().any(|state| state.name() == self.state)
    }

    /// True for a maintenance run. It reveals host names, so other members of the multi-cluster do not see it.
    pub fn is_maintenance(&self) -> bool {
        Operation::ALL.iter().any(|operation| operation.name() == self.kind)
    }
}

impl From<&MoveInfo> for Job {
    fn from(job: &MoveInfo) -> Self {
        Self {
            id: job.id,
            kind: job.kind.name(),
            subject: job.subject.clone(),
            volume_id: if let MoveKind::Relocate(volume) = job.kind { Some(volume.0) } else { None },
            state: job.state.name(),
            agent: None,
            done_bytes: job.done,
            total_bytes: job.total,
            error: None,
            created_ns: job.created_ns,
            seconds_left: job.seconds_left,
            step: None,
        }
    }
}

impl From<&JobInfo> for Job {
    fn from(job: &JobInfo) -> Self {
        Self {
            id: job.id,
            kind: job.kind.name(),
            subject: job.subject.clone(),
            volume_id: job.kind.volume().map(|volume| volume.0),
            state: job.state.name(),
            agent: job.owner.map(|owner| owner.0),
            done_bytes: job.done,
            total_bytes: job.total,
            error: job.error.clone(),
            created_ns: job.created_ns,
            seconds_left: None,
            step: None,
        }
    }
}

/// Where a job is stored. Each source has its own range of ids.
enum Source {
    Metadata,
    Backups,
    Activities,
    Derived,
}

impl Source {
    fn of(id: u64) -> Self {
        match id {
            derived::FIRST_ID.. => Self::Derived,
            _ if id >= activities::Activity::FIRST_ID => Self::Activities,
            _ if id >= backup_jobs::BackupJob::FIRST_ID => Self::Backups,
            _ => Self::Metadata,
        }
    }
}

/// All jobs that are kept, or only the unfinished ones, by id.
#[boxed]
pub async fn list(cluster: &Cluster, unfinished: bool) -> Result<Vec<Job>> {
    let (jobs, moves) = futures::try_join!(cluster.jobs(unfinished), cluster.moves(unfinished))?;
    let mut all: Vec<Job> = jobs.iter().map(Job::from).chain(moves.iter().map(Job::from)).collect();
    let (backups, activities, derived) = futures::try_join!(
        backup_jobs::list(cluster, unfinished),
        activities::list(cluster, unfinished),
        derived::list(cluster)
    )?;
    all.extend(backups);
    all.extend(activities.into_iter().chain(derived).filter(|job| !(unfinished && job.is_final())));
    all.sort_by_key(|job| job.id);
    Ok(all)
}

/// The ids of the unfinished jobs that need an agent.
#[boxed]
pub async fn for_agents(cluster: &Cluster) -> Result<Vec<u64>> {
    let jobs = cluster.jobs(true).await?;
    let backups = backup_jobs::list(cluster, true).await?;
    Ok(jobs.iter().map(|job| job.id).chain(backups.iter().map(|job| job.id)).collect())
}

/// One job of any kind.
#[boxed]
pub async fn get(cluster: &Cluster, id: u64) -> Result<Job> {
    let of_service = match Source::of(id) {
        Source::Metadata => None,
        Source::Backups => backup_jobs::get(cluster, id).await?,
        Source::Activities => activities::get(cluster, id).await?,
        Source::Derived => derived::list(cluster).await?.into_iter().find(|job| job.id == id),
    };
    if let Some(job) = of_service {
        return Ok(job);
    }
    match cluster.job(id).await {
        Err(error) if error.is_not_found() => Ok(Job::from(&find_move(cluster, id).await?.ok_or(error)?)),
        found => Ok(Job::from(&found?)),
    }
}

/// Fails for a maintenance run as for a job that does not exist.
#[boxed]
pub async fn hide_maintenance(cluster: &Cluster, id: u64) -> Result<()> {
    if matches!(Source::of(id), Source::Derived) && get(cluster, id).await?.is_maintenance() {
        return Err(MdsError::NotFound(format!("job {id}")).into());
    }
    Ok(())
}

async fn find_move(cluster: &Cluster, id: u64) -> Result<Option<MoveInfo>> {
    Ok(cluster.moves(false).await?.into_iter().find(|job| job.id == id))
}

/// Cancels or retries a job that agents run. For a drain, rebalance or relocation, the error says how to control it.
async fn control(cluster: &Cluster, id: u64, request: JobRequest) -> Result<Vec<JobInfo>> {
    let error = match cluster.job_call(request).await {
        Err(error) if error.is_not_found() => error,
        outcome => return Ok(outcome?),
    };
    let kind = find_move(cluster, id).await?.ok_or(error)?.kind;
    let how = match kind {
        MoveKind::Drain(cs) => {
            format!("`cairn cs delete {0}` starts it and `cairn cs delete --cancel {0}` stops it", cs.0)
        }
        MoveKind::Rebalance => "the parameter mds.rebalance.gap starts and stops it".to_owned(),
        MoveKind::Relocate(_) => "it follows the tier and failure domain of its volume".to_owned(),
    };
    Err(MdsError::Refused(format!("job {id} ({}) cannot be cancelled or retried: {how}", kind.name())).into())
}

/// The jobs with these ids, in their order.
#[boxed]
pub async fn get_all(cluster: &Cluster, ids: &[u64]) -> Result<Vec<JobInfo>> {
    Ok(futures::future::try_join_all(ids.iter().map(|id| cluster.job(*id))).await?)
}

/// Cancels a job and returns it. No data is lost.
#[boxed]
pub async fn cancel(cluster: &Cluster, id: u64) -> Result<JobInfo> {
    Ok(control(cluster, id, JobRequest::Cancel { id }).await?.pop().ok_or(cairn_export::Error::Stale)?)
}

/// Queues the work of a failed or cancelled job again. Returns the new jobs; none if the work is no longer needed.
#[boxed]
pub async fn retry(cluster: &Cluster, id: u64) -> Result<Vec<JobInfo>> {
    control(cluster, id, JobRequest::Retry { id }).await
}

/// As [`cancel`], for a job of any kind but a move to another cluster, which needs the bridge.
#[boxed]
pub async fn cancel_any(local: &Local, id: u64) -> Result<Job> {
    let source = Source::of(id);
    if matches!(source, Source::Metadata) {
        return Ok(Job::from(&cancel(&local.cluster, id).await?));
    }
    let job = get(&local.cluster, id).await?;
    match source {
        Source::Backups => backup_jobs::cancel(&keys::store(local), id).await?,
        _ if job.is_final() => return Err(Error::Refused(format!("job {id} has already ended"))),
        Source::Activities => activities::cancel(&keys::store(local), id).await?,
        _ => return Err(Error::Refused(format!("job {id} ({}) cannot be cancelled halfway", job.kind))),
    }
    get(&local.cluster, id).await
}

/// As [`retry`], for a job of any kind.
#[boxed]
pub async fn retry_any(local: &Local, id: u64) -> Result<Vec<Job>> {
    let source = Source::of(id);
    if matches!(source, Source::Metadata) {
        return Ok(retry(&local.cluster, id).await?.iter().map(Job::from).collect());
    }
    let how = match (source, get(&local.cluster, id).await?.kind) {
        (Source::Backups, _) => return backup_jobs::retry(&keys::store(local), id).await,
        (_, "copy") => "its policy tries again by itself",
        _ => "repeat the command or the request that started it",
    };
    Err(Error::Refused(format!("job {id} cannot be retried: {how}")))
}
