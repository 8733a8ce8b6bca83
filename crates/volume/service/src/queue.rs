//! A queue of jobs in the services' table: it numbers them, knows who has claimed each, and keeps the last ones.

use crate::operation::Result;
use crate::{Batch, Error, Record, Store, table};
use cairn_export::Cluster;
use cairn_types::ClientId;
use cairn_wire::mds::services::Entry;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const FINISHED_MAX: u64 = 1000;
/// Jobs that one commit queues.
const BATCH_MAX: usize = 128;
const ATTEMPTS_MAX: usize = 64;

/// The record of a job, with the keys of its queue. The key of a job is a prefix and its id.
pub trait Queued: Record {
    /// The prefix of the unfinished jobs.
    const UNFINISHED: &'static str;
    /// The prefix of the ephemeral [`Claim`]s.
    const CLAIMS: &'static str;
    /// The prefix of the last 1,000 finished jobs.
    const FINISHED: &'static str;
    /// The key of the next id.
    const COUNTER: &'static str;
    /// The first id. Each queue has a range of its own.
    const FIRST_ID: u64;

    fn id(&self) -> u64;

    /// Takes the id that [`submit`] gives.
    fn set_id(&mut self, id: u64);

    /// Its key until it has finished.
    fn key(&self) -> String {
        format!("{}{}", Self::UNFINISHED, self.id())
    }
}

/// A process runs this job.
#[derive(Debug, Serialize, Deserialize)]
pub struct Claim {
    pub job: u64,
}

#[derive(Serialize, Deserialize)]
struct Counter {
    next: u64,
}

impl Record for Claim {}
impl Record for Counter {}

/// Gives the jobs their ids, and queues them. `also` may add to the commit of each.
pub async fn submit<T: Queued>(store: &Store, jobs: &mut [T], also: fn(Batch, &T) -> Batch) -> Result<()> {
    for jobs in jobs.chunks_mut(BATCH_MAX) {
        for attempt in 1.. {
            let counter = store.get::<Counter>(T::COUNTER).await?;
            let (mut next, revision) = counter.map_or((T::FIRST_ID, 0), |stored| (stored.value.next, stored.revision));
            let mut batch = Batch::new().expect(T::COUNTER, revision);
            for job in jobs.iter_mut() {
                job.set_id(next);
                next += 1;
                batch = also(batch.put(job.key(), &*job), job);
            }
            match store.commit(batch.put(T::COUNTER, &Counter { next })).await {
                Err(Error::Conflict { .. }) if attempt < ATTEMPTS_MAX => {}
                Err(error) => return Err(error.into()),
                Ok(_) => break,
            }
        }
    }
    Ok(())
}

/// Adds the end of a job, which has its final state, to a batch.
pub fn finish<T: Queued>(batch: Batch, job: &T) -> Batch {
    let key = |id: u64| format!("{}{id}", T::FINISHED);
    batch.delete(job.key()).put(key(job.id()), job).delete(key(job.id() - FINISHED_MAX))
}

/// The unfinished jobs, oldest first.
pub async fn unfinished<T: Queued>(cluster: &Cluster) -> Result<Vec<T>> {
    Ok(table::list::<T>(cluster, T::UNFINISHED).await?.into_iter().map(|(_, job)| job).collect())
}

/// The finished jobs that are kept, oldest first.
pub async fn finished<T: Queued>(cluster: &Cluster) -> Result<Vec<T>> {
    Ok(table::list::<T>(cluster, T::FINISHED).await?.into_iter().map(|(_, job)| job).collect())
}

/// One job, finished or not.
pub async fn get<T: Queued>(cluster: &Cluster, id: u64) -> Result<Option<T>> {
    if id < T::FIRST_ID {
        return Ok(None);
    }
    match table::get(cluster, format!("{}{id}", T::UNFINISHED)).await? {
        None => table::get(cluster, format!("{}{id}", T::FINISHED)).await,
        found => Ok(found),
    }
}

/// The session that has claimed each job, by the id of the job.
pub async fn owners<T: Queued>(cluster: &Cluster) -> Result<BTreeMap<u64, ClientId>> {
    let claim = |entry: Entry| {
        let owner = entry.owner?;
        table::decode::<Claim>(entry).ok().map(|(_, claim)| (claim.job, owner))
    };
    Ok(table::all(cluster, T::CLAIMS).await?.into_iter().filter_map(claim).collect())
}
