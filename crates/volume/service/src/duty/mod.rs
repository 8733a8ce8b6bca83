//! The runner of background work. Design: `docs/design/services.md`.
//!
//! A [`Duty`] repeats its work, pauses after a failure, limits the time of each step, and logs and counts what fails.
//! Every duty of a process is in one list, which [`publish`] stores in the cluster.

mod failure;
mod health;
mod report;

pub use failure::{Cause, Failure, Outage};
pub use report::{DutyState, DutyStatus, PREFIX, Report, publish};

use crate::Error;
use cairn_env_real::{clock, runtime};
use cairn_types::Timestamp;
use health::Health;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

/// The time limit of a step, unless its duty sets another.
const STEP_TIME_MAX: Duration = Duration::from_secs(300);

/// The duties of this process. Only [`publish`] reads it, so simulated hosts that share it do not affect each other.
static DUTIES: Mutex<Vec<Weak<Mutex<Health>>>> = Mutex::new(Vec::new());

/// The pauses after consecutive failures. They double from the first to the longest.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    first: Duration,
    longest: Duration,
}

impl Backoff {
    /// Pauses from `first` to `longest`.
    pub const fn new(first: Duration, longest: Duration) -> Self {
        Self { first, longest }
    }

    /// The same pause after each failure.
    pub const fn fixed(pause: Duration) -> Self {
        Self::new(pause, pause)
    }

    /// The pause after so many consecutive failures.
    pub fn pause(&self, failures: u32) -> Duration {
        self.first.saturating_mul(1 << failures.saturating_sub(1).min(31)).min(self.longest)
    }
}

/// One piece of background work. It is listed until it is dropped.
pub struct Duty {
    health: Arc<Mutex<Health>>,
    /// Starts the log line of a failure.
    context: &'static str,
    backoff: Backoff,
    is_interruptible: bool,
}

/// A step in progress. It ends when this is dropped.
pub struct Step {
    health: Arc<Mutex<Health>>,
    id: u64,
}

impl Duty {
    /// `name` is what operators see, as in `trash`. `context` starts the log line of a failure, as in `could not expire
    /// the trash`.
    pub fn new(name: &'static str, context: &'static str, backoff: Backoff) -> Self {
        let health = Arc::new(Mutex::new(Health::new(name, STEP_TIME_MAX)));
        let mut all = lock(&DUTIES);
        all.retain(|duty| duty.strong_count() > 0);
        all.push(Arc::downgrade(&health));
        Self { health, context, backoff, is_interruptible: true }
    }

    /// Sets the time limit of each step.
    #[must_use]
    pub fn with_step_limit(self, limit: Duration) -> Self {
        lock(&self.health).step_time_max = limit;
        self
    }

    /// Lets a step go on after its time limit, because it must not be left half done. The duty is then stalled.
    #[must_use]
    pub fn uninterruptible(self) -> Self {
        Self { is_interruptible: false, ..self }
    }

    /// Repeats [`Duty::attempt`] for as long as it is polled.
    pub async fn run<T, E: Failure, F>(&self, mut work: impl FnMut() -> F) -> !
    where
        F: Future<Output = Result<T, E>>,
    {
        loop {
            self.attempt(work()).await;
        }
    }

    /// Runs one step, and the next one `period` after its end, whatever its outcome.
    pub async fn every<T, E, F>(&self, period: Duration, mut step: impl FnMut() -> F) -> !
    where
        E: Failure + From<Error>,
        F: Future<Output = Result<T, E>>,
    {
        loop {
            if let Err(error) = self.step(step()).await {
                self.note_failure("", &error);
            }
            runtime::sleep(period).await;
        }
    }

    /// Runs work that may wait for ever between its [steps](Duty::step). A failure is noted, and followed by a pause.
    pub async fn attempt<T, E: Failure>(&self, work: impl Future<Output = Result<T, E>>) {
        lock(&self.health).attempt = Some(clock::now());
        let pause = work.await.err().map(|error| self.note_failure("", &error));
        lock(&self.health).attempt = None;
        if let Some(pause) = pause {
            runtime::sleep(pause).await;
        }
    }

    /// Runs one step within the time limit. A success ends the failure of the duty.
    ///
    /// # Errors
    /// That of `work`, or that it took too long. The caller notes it, as [`Duty::attempt`] does.
    pub async fn step<T, E: From<Error>>(&self, work: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        let _step = self.begin_step();
        let limit = lock(&self.health).step_time_max;
        // Boxed, so that the two branches do not each hold a copy of a large future.
        let work = Box::pin(work);
        let outcome = if self.is_interruptible {
            runtime::timeout(limit, work).await.unwrap_or_else(|_| Err(timed_out(limit).into()))
        } else {
            work.await
        };
        outcome.inspect(|_| self.note_success(""))
    }

    /// Begins a step of work that runs elsewhere. The duty is stalled while it lasts longer than the time limit.
    pub fn begin_step(&self) -> Step {
        Step { health: Arc::clone(&self.health), id: lock(&self.health).begin_step(clock::now()) }
    }

    /// Notes the outcome of the work on one subject, such as a volume. Subjects fail and recover separately. The empty
    /// subject is the duty itself.
    pub fn note<T, E: Failure>(&self, subject: &str, outcome: &Result<T, E>) {
        match outcome {
            Ok(_) => self.note_success(subject),
            Err(error) => drop(self.note_failure(subject, error)),
        }
    }

    /// Ends the failure of a subject.
    pub fn note_success(&self, subject: &str) {
        lock(&self.health).succeed(subject);
    }

    /// Counts a failure, logs it unless it repeats the last one, and returns the pause before the next attempt.
    pub fn note_failure(&self, subject: &str, error: &dyn Failure) -> Duration {
        let text = if subject.is_empty() { error.to_string() } else { format!("{subject}: {error}") };
        let (failures, is_news) = lock(&self.health).fail(subject, error.cause(), &text, clock::now());
        match error.cause() {
            _ if !is_news => {}
            Cause::Expected => tracing::info!("{}: {text}", self.context),
            Cause::Outage | Cause::Fault => tracing::warn!("{}: {text}", self.context),
        }
        self.backoff.pause(failures)
    }

    pub fn status(&self) -> DutyStatus {
        lock(&self.health).status(clock::now())
    }
}

impl Drop for Step {
    fn drop(&mut self) {
        lock(&self.health).end_step(self.id);
    }
}

/// The duties of this process, by name. Several with one name are one, in the state of the worst.
fn statuses() -> Vec<DutyStatus> {
    let duties: Vec<_> = lock(&DUTIES).iter().filter_map(Weak::upgrade).collect();
    let mut all: Vec<_> = duties.iter().map(|duty| lock(duty).status(clock::now())).collect();
    all.sort_by_key(|duty| (duty.name.clone(), duty.since_ns.unwrap_or(Timestamp::MAX), duty.state == DutyState::Ok));
    all.dedup_by(|other, worst| {
        if other.name != worst.name {
            return false;
        }
        worst.failures_total += other.failures_total;
        if other.last_error_ns > worst.last_error_ns {
            worst.last_error = other.last_error.take();
            worst.last_error_ns = other.last_error_ns;
        }
        true
    });
    all
}

fn timed_out(limit: Duration) -> Error {
    cairn_export::Error::Failed(format!("a step was abandoned after {} s", limit.as_secs())).into()
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
