//! The thread that owns an index. It runs the transactions that are waiting, commits them together, and only then
//! answers, so no answer depends on a change that is not durable.

use super::{Device, Index};
use crate::Error;
use cairn_env_real::panics::isolate;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use tokio::sync::{oneshot, watch};

/// Most transactions in one commit.
const BATCH_MAX: usize = 256;

type Answer = Box<dyn FnOnce(Result<(), Error>)>;
type Job = Box<dyn FnOnce(&mut Index) -> Answer + Send>;

pub struct Worker {
    /// `None` asks the thread to end.
    jobs: mpsc::Sender<Option<Job>>,
    /// Its sender is dropped when the thread has ended.
    failure: watch::Receiver<Option<Error>>,
    is_full: Arc<AtomicBool>,
}

fn serve(index: &mut Index, jobs: &mpsc::Receiver<Option<Job>>) -> Result<(), Error> {
    let mut goes_on = true;
    while goes_on && let Ok(first) = jobs.recv() {
        let mut answers = Vec::new();
        for job in std::iter::once(first).chain(jobs.try_iter()).take(BATCH_MAX) {
            let Some(job) = job else {
                goes_on = false;
                break;
            };
            let answer = job(index);
            if index.undo.is_empty() {
                answer(Ok(()));
            } else {
                answers.push(answer);
            }
        }
        let has_changes = !index.undo.is_empty();
        let outcome = index.commit();
        answers.into_iter().for_each(|answer| answer(outcome.clone()));
        outcome?;
        if has_changes {
            index.keep_up()?;
        }
    }
    Ok(())
}

impl Worker {
    /// Opens the index on a new thread.
    pub async fn start(volume: Arc<dyn Device>) -> Result<Self, Error> {
        let (sender, jobs) = mpsc::channel();
        let (failed, failure) = watch::channel(None);
        let work = move || {
            // redb may panic on a damaged index. The shard would then stop every gateway that takes it over.
            let outcome = isolate("an S3 index", || Index::open(volume).and_then(|mut index| serve(&mut index, &jobs)));
            failed.send_replace(outcome.and_then(Result::err));
        };
        let thread = std::thread::Builder::new().name("s3-index".into()).spawn(work);
        thread.map_err(|error| Error::Unavailable(format!("start a thread: {error}")))?;
        let worker = Self { jobs: sender, failure, is_full: Arc::default() };
        match worker.run(|index| Ok(Arc::clone(&index.space.is_full))).await {
            Ok(is_full) => Ok(Self { is_full, ..worker }),
            Err(_) => Err(worker.ended().await),
        }
    }

    /// Refuses a request that adds to the index while the cluster is known to be full.
    pub async fn require_space(&self) -> Result<(), Error> {
        if self.is_full.load(Ordering::Relaxed) { self.run(Index::require_space).await } else { Ok(()) }
    }

    /// Runs a transaction. It has no effect if `work` fails.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Index) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let (sender, answer) = oneshot::channel();
        let job: Job = Box::new(move |index| {
            let result = index.atomically(work);
            Box::new(move |committed: Result<(), Error>| drop(sender.send(committed.and(result))))
        });
        self.jobs.send(Some(job)).map_err(|_| Error::NotOwner("its index is closed".into()))?;
        answer.await.map_err(|_| Error::Interrupted("the index was closed".into()))?
    }

    /// Waits until the thread has ended, and says why it did.
    pub async fn ended(&self) -> Error {
        let mut failure = self.failure.clone();
        while failure.changed().await.is_ok() {}
        let error = failure.borrow().clone();
        error.unwrap_or_else(|| Error::Interrupted("the thread of the index has ended".into()))
    }

    /// Ends the thread after the transactions that are waiting.
    pub async fn stop(&self) {
        let _ = self.jobs.send(None);
        self.ended().await;
    }
}
