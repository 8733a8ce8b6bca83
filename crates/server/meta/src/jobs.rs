//! The queue of jobs that agents run. A job belongs to a session, and is free for another agent when that has ended.

use crate::command::Answer;
use crate::moves;
use crate::state::{Meta, short};
use crate::storage::keys;
use crate::storage::kv::Kv;
use crate::storage::versioned::{Job, decode_row};
use cairn_types::ClientId;
use cairn_wire::mds::jobs::{JobInfo, JobKind, JobReply, JobRequest, JobState};
use cairn_wire::mds::layers::Marker;
use cairn_wire::mds::{MdsError, MdsReply, Severity};
use std::collections::BTreeSet;

/// Finished jobs are kept until so many later ones were queued.
pub(crate) const HISTORY_MAX: u64 = 1000;
/// Attempts with an error after which a job has failed.
const FAILURES_MAX: u32 = 5;
/// Jobs in one answer.
const PAGE_MAX: usize = 512;
/// Only the oldest unfinished jobs can be claimed, which bounds the work of one command.
const WINDOW_MAX: usize = 1024;

/// So many jobs that wait for space stay out of that window.
const WAITING_MAX: usize = 32 * WINDOW_MAX;
/// A repair that has found no space comes first again after this time.
const REPAIR_TURN_NS: u64 = 30_000_000_000;

/// The key of the time at which a job last ended an attempt for lack of space.
fn turn_key(id: u64) -> [u8; 17] {
    keys::two(keys::UNFINISHED_JOB, 2, id)
}

fn end_wait<K: Kv>(meta: &mut Meta<K>, id: u64) -> bool {
    let has_waited = meta.kv.get(&turn_key(id)).is_some();
    if has_waited {
        meta.delete(&turn_key(id));
    }
    has_waited
}

/// The oldest unfinished jobs that have not lacked space, and of those that have, the ones whose turn is next.
fn window<K: Kv>(meta: &Meta<K>) -> Vec<u64> {
    let mut waiting = meta.index_of(keys::UNFINISHED_JOB, 2, 0, WAITING_MAX);
    let mut ids = meta.index_of(keys::UNFINISHED_JOB, 0, 0, WINDOW_MAX + waiting.len());
    if waiting.len() > WINDOW_MAX {
        ids.retain(|id| waiting.binary_search(id).is_err());
        waiting.sort_by_cached_key(|id| meta.row::<u64>(&turn_key(*id)));
        ids.truncate(WINDOW_MAX);
        ids.extend(&waiting[..WINDOW_MAX]);
        ids.sort_unstable();
    }
    ids
}

fn reply(jobs: impl IntoIterator<Item = JobInfo>) -> Answer {
    Ok(MdsReply::Job(JobReply::Jobs(jobs.into_iter().collect())))
}

impl<K: Kv> Meta<K> {
    /// A job, as it stands now that its owner may be gone.
    pub(crate) fn job(&self, id: u64) -> Result<Job, MdsError> {
        let job: Option<Job> = (id > 0).then(|| self.row(&keys::one(keys::JOB, id))).flatten();
        let mut job = job.ok_or_else(|| MdsError::NotFound(format!("job {id}")))?;
        if job.info.owner.take_if(|owner| !self.session_alive(*owner)).is_some() && job.info.state == JobState::Running
        {
            job.info.state = JobState::Queued;
        }
        Ok(job)
    }

    fn unfinished_after(&self, after: u64, limit: usize) -> impl Iterator<Item = Job> + '_ {
        let ids = self.index_of(keys::UNFINISHED_JOB, 0, after, limit);
        ids.into_iter().map(|id| self.job(id).expect("the index names jobs that exist"))
    }

    pub(crate) fn unfinished_jobs(&self) -> impl Iterator<Item = Job> + '_ {
        window(self).into_iter().map(|id| self.job(id).expect("the index names jobs that exist"))
    }

    pub(crate) fn is_unfinished(&self, id: u64) -> bool {
        self.job(id).is_ok_and(|job| !job.info.state.is_final())
    }

    pub(crate) fn owned_job(&self, client: ClientId, id: u64) -> Result<Job, MdsError> {
        let job = Some(self.job(id)?).filter(|job| job.info.owner == Some(client));
        job.ok_or_else(|| MdsError::Refused(format!("job {id} does not belong to this session")))
    }

    pub(crate) fn last_job(&self) -> u64 {
        self.row(&keys::one(keys::JOB, 0)).unwrap_or(0)
    }

    pub(crate) fn put_job(&mut self, job: &Job) {
        let id = job.info.id;
        self.put_row(&keys::one(keys::JOB, id), job);
        if job.info.state.is_final() {
            self.delete(&keys::two(keys::UNFINISHED_JOB, 0, id));
            end_wait(self, id);
            if id + HISTORY_MAX <= self.last_job() {
                self.delete(&keys::one(keys::JOB, id));
            }
        }
    }

    /// Gives out an id, and forgets the job that leaves the history with it.
    pub(crate) fn next_job(&mut self) -> u64 {
        let id = self.last_job() + 1;
        self.put_row(&keys::one(keys::JOB, 0), &id);
        if id > HISTORY_MAX && !self.is_unfinished(id - HISTORY_MAX) {
            self.delete(&keys::one(keys::JOB, id - HISTORY_MAX));
            moves::forget_if_finished(self, id - HISTORY_MAX);
        }
        id
    }

    pub(crate) fn queue_job(&mut self, kind: JobKind, subject: String, family: Marker) -> u64 {
        let (id, created_ns) = (self.next_job(), self.globals.wall_ns);
        let state = JobState::Queued;
        let info = JobInfo { id, kind, subject, state, owner: None, done: 0, total: 0, error: None, created_ns };
        self.put_job(&Job { info, family, failures: 0, again: false });
        self.put_row(&keys::two(keys::UNFINISHED_JOB, 0, id), &id);
        id
    }

    /// Makes sure that an unfinished job looks at its subject once more. False when it is over or being cancelled.
    pub(crate) fn renew_job(&mut self, id: u64, kind: JobKind) -> bool {
        let is_going = |job: &Job| matches!(job.info.state, JobState::Queued | JobState::Running);
        let Some(mut job) = self.job(id).ok().filter(is_going) else { return false };
        job.again = job.info.state == JobState::Running;
        if matches!(kind, JobKind::Merge { may_freeze: true, .. }) {
            job.info.kind = kind;
        }
        self.put_job(&job);
        true
    }

    /// The oldest job without an owner whose family has no running job. Repairs come first, and jobs that wait for
    /// space take turns behind all others.
    fn claimable(&self) -> Option<Job> {
        let (running, free): (Vec<Job>, Vec<Job>) = self.unfinished_jobs().partition(|job| job.info.owner.is_some());
        let busy: BTreeSet<Marker> = running.iter().map(|job| job.family).collect();
        let free = free.into_iter().filter(|job| !busy.contains(&job.family));
        free.min_by_key(|job| {
            let is_repair = matches!(job.info.kind, JobKind::Repair { .. });
            let is_behind = |at: &u64| !is_repair || self.globals.wall_ns.abs_diff(*at) < REPAIR_TURN_NS;
            (self.row(&turn_key(job.info.id)).filter(is_behind), !is_repair)
        })
    }

    pub(crate) fn job_query(&self, request: &JobRequest) -> Answer {
        match *request {
            JobRequest::Get { id } => reply([self.job(id)?.info]),
            JobRequest::List { after, unfinished: true } => {
                reply(self.unfinished_after(after, PAGE_MAX).map(|job| job.info))
            }
            JobRequest::List { after, .. } => {
                let rows = self.kv.scan(&keys::one(keys::JOB, after.saturating_add(1)), &[keys::JOB + 1], PAGE_MAX);
                reply(rows.iter().filter_map(|(_, value)| Some(self.job(decode_row::<Job>(value).info.id).ok()?.info)))
            }
            JobRequest::Peek => reply(self.claimable().map(|job| job.info)),
            JobRequest::Moves { unfinished } => Ok(MdsReply::Job(JobReply::Moves(moves::list(self, unfinished)))),
            _ => Err(MdsError::Invalid(format!("not a query: {request:?}"))),
        }
    }

    pub(crate) fn job_call(&mut self, client: ClientId, request: JobRequest) -> Answer {
        let job = match request {
            JobRequest::Claim => {
                let Some(mut job) = self.claimable() else { return reply(None) };
                (job.info.owner, job.again) = (Some(client), false);
                if job.info.state == JobState::Queued {
                    job.info.state = JobState::Running;
                }
                job
            }
            JobRequest::Progress { id, done, total } => {
                let mut job = self.owned_job(client, id)?;
                (job.info.done, job.info.total) = (done, total);
                job.info.error.take_if(|_| done > 0 && end_wait(self, id));
                job
            }
            JobRequest::Finish { id, error } => {
                let job = self.owned_job(client, id)?;
                self.end_attempt(job, error)
            }
            JobRequest::Wait { id, reason } => {
                let mut job = self.owned_job(client, id)?;
                let is_cancelled = job.info.state == JobState::Cancelling;
                job.info.state = if is_cancelled { JobState::Cancelled } else { JobState::Queued };
                (job.info.owner, job.info.done, job.info.error) = (None, 0, (!is_cancelled).then(|| short(&reason)));
                let turn = self.globals.wall_ns;
                self.put_row(&turn_key(id), &turn);
                job
            }
            JobRequest::Cancel { id } => {
                let mut job = self.job(id)?;
                if job.info.state.is_final() {
                    return Err(MdsError::Refused(format!("job {id} is {} already", job.info.state.name())));
                }
                // While its agent may still write, no other job of the family starts.
                job.info.state = if job.info.owner.is_some() { JobState::Cancelling } else { JobState::Cancelled };
                job
            }
            JobRequest::Retry { id } => return self.retry_job(id),
            JobRequest::Get { .. } | JobRequest::List { .. } | JobRequest::Peek | JobRequest::Moves { .. } => {
                return self.job_query(&request);
            }
        };
        self.put_job(&job);
        reply([job.info])
    }

    fn retry_job(&mut self, id: u64) -> Answer {
        let JobInfo { kind, state, .. } = self.job(id)?.info;
        if !matches!(state, JobState::Failed | JobState::Cancelled) {
            return Err(MdsError::Refused(format!("job {id} is {}, not failed or cancelled", state.name())));
        }
        let ids = match kind {
            JobKind::Merge { layer, .. } => self.queue_merge_of(layer).into_iter().collect(),
            JobKind::Flatten { volume } => self.flatten(volume)?,
            JobKind::Seal { volume, effort } => {
                self.layer_owner(volume)?;
                vec![self.queue_seal(volume, effort, true)]
            }
            JobKind::Repair { data } => self.queue_repair(data).into_iter().collect(),
            JobKind::Compact { pack } => crate::packs::retry_compaction(self, pack).into_iter().collect(),
            JobKind::Index => vec![crate::packs::queue_index(self)],
        };
        reply(ids.into_iter().filter_map(|id| Some(self.job(id).ok()?.info)))
    }

    fn end_attempt(&mut self, mut job: Job, error: Option<String>) -> Job {
        job.failures += u32::from(error.is_some());
        job.info.state = match (&error, job.info.state) {
            (None, JobState::Running) if job.again => JobState::Queued,
            (None, _) => JobState::Done,
            (Some(_), JobState::Cancelling) => JobState::Cancelled,
            (Some(_), _) if job.failures < FAILURES_MAX => JobState::Queued,
            (Some(_), _) => JobState::Failed,
        };
        job.info.owner = None;
        job.info.error = error.filter(|_| job.info.state != JobState::Cancelled).map(|error| short(&error));
        if let (JobState::Failed, Some(error)) = (job.info.state, &job.info.error) {
            let JobInfo { id, kind, subject, .. } = &job.info;
            self.event(
                Severity::Error,
                "MDS-6010",
                format!(
                    "job {id} ({} of {subject}) failed: {error}; `cairn job retry {id}` runs it again",
                    kind.name()
                ),
            );
        }
        job
    }
}
