//! Jobs: the merges, flattens, seals and repairs that agents run.

use crate::Result;
use cairn_export::Cluster;
use cairn_wire::mds::jobs::{JobInfo, JobRequest};
use serde::Serialize;
use utoipa::ToSchema;

/// A long operation.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Job {
    /// Its id.
    pub id: u64,
    /// `merge`, `flatten`, `seal` or `repair`.
    pub kind: &'static str,
    /// The volume or snapshot that it works on.
    pub subject: String,
    /// For a flatten or a seal, the id of its volume.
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
        }
    }
}

/// The jobs with these ids, in their order.
pub async fn get_all(cluster: &Cluster, ids: &[u64]) -> Result<Vec<JobInfo>> {
    Ok(futures::future::try_join_all(ids.iter().map(|id| cluster.job(*id))).await?)
}

/// Cancels a job and returns it. No data is lost.
pub async fn cancel(cluster: &Cluster, id: u64) -> Result<JobInfo> {
    Ok(cluster.job_call(JobRequest::Cancel { id }).await?.pop().ok_or(cairn_export::Error::Stale)?)
}

/// Queues the work of a failed or cancelled job again. Returns the new jobs; none if the work is no longer needed.
pub async fn retry(cluster: &Cluster, id: u64) -> Result<Vec<JobInfo>> {
    Ok(cluster.job_call(JobRequest::Retry { id }).await?)
}
