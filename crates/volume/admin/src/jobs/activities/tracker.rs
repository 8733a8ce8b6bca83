//! Keeps the record of an activity current while its operation runs.

use super::{Activity, Kind, State};
use crate::{Local, Result, keys};
use cairn_env_real::{clock, runtime};
use cairn_service::queue::{self, Claim, Queued};
use cairn_service::{Backoff, Batch, Duty, Store};
use std::cell::RefCell;
use std::fmt::Display;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{oneshot, watch};

/// How often the progress is stored. An operation that ends within the first period is never recorded.
const PERIOD: Duration = Duration::from_secs(2);
/// How long the caller waits until the outcome is stored.
const END_TIME_MAX: Duration = Duration::from_secs(5);
const END_ATTEMPTS_MAX: usize = 30;
const ERROR_LENGTH_MAX: usize = 500;

/// Shows one operation in the list of jobs. Use it on the client's thread.
pub struct Tracker {
    local: Local,
    activity: Rc<RefCell<Activity>>,
    is_cancelled: watch::Sender<bool>,
}

impl Tracker {
    /// `subject` is a human-readable description of what the operation works on.
    pub fn new(local: &Local, kind: Kind, subject: String) -> Self {
        let state = State::Running;
        let created_at = clock::wall();
        let activity = Activity { id: 0, kind, subject, state, created_ns: created_at, step: None, done: 0, total: 0 };
        Self {
            local: local.clone(),
            activity: Rc::new(RefCell::new(activity)),
            is_cancelled: watch::Sender::new(false),
        }
    }

    /// Notes the bytes that a step has done, and those that it has in all, if they are known.
    pub fn set_progress(&self, step: &str, done: u64, total: Option<u64>) {
        let mut activity = self.activity.borrow_mut();
        activity.done = done;
        activity.total = total.unwrap_or(0);
        if activity.step.as_deref() != Some(step) {
            activity.step = Some(step.to_owned());
        }
    }

    /// Records a failure of the operation as a cancellation, because its own user has stopped it.
    pub fn note_cancelled(&self) {
        self.is_cancelled.send_replace(true);
    }

    /// Completes when `stop` does, or when the job is cancelled.
    pub async fn stopped(&self, stop: impl Future<Output = ()>) {
        let mut is_cancelled = self.is_cancelled.subscribe();
        tokio::select! {
            biased;
            () = stop => {}
            _ = is_cancelled.wait_for(|is_cancelled| *is_cancelled) => {}
        }
    }

    /// Runs the operation, and stores its progress and its outcome.
    ///
    /// # Errors
    /// Passes on the error of `work`.
    pub async fn run<T, E: Display>(&self, work: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        let (end_sender, ended) = oneshot::channel();
        let (stored_sender, stored) = oneshot::channel::<()>();
        let activity = Rc::clone(&self.activity);
        let is_cancelled = self.is_cancelled.clone();
        let writer = Writer { local: self.local.clone(), activity, is_cancelled };
        // A task of its own, because a commit that is dropped halfway could leave a job that never ends.
        runtime::spawn(async move {
            writer.run(ended).await;
            drop(stored_sender);
        });
        let outcome = work.await;
        let _ = end_sender.send(match &outcome {
            Ok(_) => State::Done,
            Err(_) if *self.is_cancelled.borrow() => State::Cancelled,
            Err(error) => State::Failed(error.to_string().chars().take(ERROR_LENGTH_MAX).collect()),
        });
        let _ = runtime::timeout(END_TIME_MAX, stored).await;
        outcome
    }
}

struct Writer {
    local: Local,
    activity: Rc<RefCell<Activity>>,
    is_cancelled: watch::Sender<bool>,
}

impl Writer {
    async fn run(self, mut ended: oneshot::Receiver<State>) {
        // The list of jobs is closed to a limited host.
        if runtime::timeout(PERIOD, &mut ended).await.is_ok() || self.local.client.trust().is_limited() {
            return;
        }
        let store = keys::store(&self.local);
        let backoff = Backoff::fixed(PERIOD);
        let duty = Duty::new("job-progress", "could not store the progress of a job", backoff).uninterruptible();
        let state = loop {
            duty.note("", &duty.step(self.store_progress(&store)).await);
            if let Ok(state) = runtime::timeout(PERIOD, &mut ended).await {
                break state.unwrap_or_else(|_| State::Failed("interrupted".to_owned()));
            }
        };
        let mut activity = Activity { state, ..self.activity.borrow().clone() };
        if activity.id == 0 {
            return;
        }
        if activity.state == State::Done {
            activity.total = activity.total.max(activity.done);
            activity.done = activity.total;
        }
        for _ in 0..END_ATTEMPTS_MAX {
            let batch = queue::finish(Batch::new().delete(activity.claim_key()), &activity);
            let Err(error) = store.commit(batch).await else { return };
            runtime::sleep(duty.note_failure("", &error)).await;
        }
    }

    async fn store_progress(&self, store: &Store) -> Result<()> {
        let mut activity = self.activity.borrow().clone();
        if activity.id == 0 {
            finish_abandoned(&self.local, store).await?;
            // A commit that was reported as failed may have taken effect.
            let running = store.list::<Activity>(Activity::UNFINISHED).await?;
            let is_own =
                |other: &&Activity| (other.created_ns, &other.subject) == (activity.created_ns, &activity.subject);
            match running.iter().map(|stored| &stored.value).find(is_own) {
                Some(own) => activity.id = own.id,
                None => queue::submit(store, std::slice::from_mut(&mut activity), claim).await?,
            }
            self.activity.borrow_mut().id = activity.id;
            return Ok(());
        }
        let key = activity.key();
        let claim_key = activity.claim_key();
        let (stored, held) = futures::try_join!(store.get::<Activity>(&key), store.get::<Claim>(&claim_key))?;
        if stored.as_ref().is_some_and(|stored| stored.value.state == State::Cancelling) {
            self.is_cancelled.send_replace(true);
            activity.state = State::Cancelling;
        }
        if held.is_some() && stored.as_ref().is_some_and(|stored| stored.value == activity) {
            return Ok(());
        }
        // The claim may have ended with an earlier session, and another process may then have finished the record.
        let batch = Batch::new().expect(&key, stored.map_or(0, |stored| stored.revision)).put(&key, &activity);
        store.commit(claim(batch.delete(format!("{}{}", Activity::FINISHED, activity.id)), &activity)).await?;
        Ok(())
    }
}

fn claim(batch: Batch, activity: &Activity) -> Batch {
    batch.put_ephemeral(activity.claim_key(), &Claim { job: activity.id })
}

/// Moves the activities whose process has gone to the finished ones, of which only the last are kept.
async fn finish_abandoned(local: &Local, store: &Store) -> Result<()> {
    let running = store.list::<Activity>(Activity::UNFINISHED).await?;
    let owners = queue::owners::<Activity>(&local.cluster).await?;
    for stored in running.into_iter().filter(|stored| !owners.contains_key(&stored.value.id)) {
        let batch = Batch::new().expect(stored.key, stored.revision).expect(stored.value.claim_key(), 0);
        match store.commit(queue::finish(batch, &stored.value.abandoned())).await {
            Ok(_) | Err(cairn_service::Error::Conflict { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
