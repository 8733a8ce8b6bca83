//! The scheduler of snapshots, backups and replication. Each of them says what is due, and this starts it.

use crate::duty::Failure;
use crate::{Duty, Error};
use cairn_env_real::{clock, runtime};
use cairn_types::Instant;
use futures::stream::{BoxStream, FuturesUnordered};
use futures::{FutureExt, StreamExt};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How often [`follow`] looks at the clock, and how long it holds back an entry whose run has failed.
const TICK: Duration = Duration::from_secs(1);

/// Decides which of the work that is due may start: none runs twice at a time, or during its pause.
pub struct Scheduler<W> {
    running: BTreeSet<W>,
    not_before: BTreeMap<W, Instant>,
}

impl<W> Default for Scheduler<W> {
    fn default() -> Self {
        Self { running: BTreeSet::new(), not_before: BTreeMap::new() }
    }
}

impl<W: Ord + Clone> Scheduler<W> {
    /// Returns true if the work may start. It then counts as running until [`Scheduler::end`].
    pub fn start(&mut self, work: &W, now: Instant) -> bool {
        self.not_before.get(work).is_none_or(|at| *at <= now) && self.running.insert(work.clone())
    }

    /// Notes the end of the work, which may start again after `pause`.
    pub fn end(&mut self, work: W, pause: Duration, now: Instant) {
        self.running.remove(&work);
        self.not_before.retain(|_, at| *at > now);
        self.not_before.insert(work, now + pause);
    }

    /// The work that has started and not ended.
    pub fn running(&self) -> &BTreeSet<W> {
        &self.running
    }
}

/// A stored schedule with the status of its last run.
pub trait Entry: Clone {
    /// Tells it from the others, and names it in the log, as in `policy daily`.
    fn name(&self) -> String;

    /// True when it should run at this time, in nanoseconds since 1970.
    fn is_due(&self, now_ns: u64) -> bool;
}

/// Runs each entry when it is due, `runs_max` at a time, and returns when none is left. The entries are read again
/// after each run and each item of `changes`. The failure of a run is noted under the name of its entry.
///
/// # Errors
/// Those of `read` and `changes`.
pub async fn follow<T, E, Read, Run>(
    duty: &Duty,
    changes: &mut BoxStream<'static, Result<(), Error>>,
    runs_max: usize,
    read: impl Fn() -> Read,
    run: impl Fn(T) -> Run,
) -> Result<(), E>
where
    T: Entry,
    E: Failure + From<Error>,
    Read: Future<Output = Result<Vec<T>, E>>,
    Run: Future<Output = Result<(), E>>,
{
    let (mut scheduler, mut runs) = (Scheduler::default(), FuturesUnordered::new());
    let end = |scheduler: &mut Scheduler<String>, (name, outcome): (String, Result<(), E>)| {
        duty.note(&name, &outcome);
        scheduler.end(name, if outcome.is_ok() { Duration::ZERO } else { TICK }, clock::monotonic());
    };
    let outcome = 'entries: loop {
        // The runs go on meanwhile. One that ends has changed its status, so the read starts over.
        let entries = tokio::select! {
            biased;
            Some(ended) = runs.next() => {
                end(&mut scheduler, ended);
                continue;
            }
            entries = duty.step(read()) => entries,
        };
        let entries = match entries {
            Ok(entries) if !entries.is_empty() => entries,
            other => break other.map(drop),
        };
        loop {
            for entry in entries.iter().filter(|entry| entry.is_due(clock::wall_ns())) {
                let name = entry.name();
                if runs.len() < runs_max && scheduler.start(&name, clock::monotonic()) {
                    runs.push(run(entry.clone()).map(move |outcome| (name, outcome)));
                }
            }
            tokio::select! {
                biased;
                Some(ended) = runs.next() => break end(&mut scheduler, ended),
                Some(changed) = changes.next() => match changed {
                    Ok(()) => break,
                    Err(error) => break 'entries Err(error.into()),
                },
                () = runtime::sleep(TICK) => {}
            }
        }
    };
    // A run that is dropped halfway would leave behind what it has begun.
    while let Some(ended) = runs.next().await {
        end(&mut scheduler, ended);
    }
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Backoff;
    use std::cell::RefCell;

    impl Entry for (&'static str, bool) {
        fn name(&self) -> String {
            self.0.to_owned()
        }

        fn is_due(&self, _: u64) -> bool {
            self.1
        }
    }

    #[test]
    fn work_starts_neither_twice_nor_during_its_pause() {
        let (mut scheduler, at) = (Scheduler::default(), |second: u32| Instant(0) + TICK * second);
        assert!(scheduler.start(&'a', at(0)) && !scheduler.start(&'a', at(9)) && scheduler.start(&'b', at(9)));
        scheduler.end('a', 3 * TICK, at(10));
        assert!(!scheduler.start(&'a', at(12)) && scheduler.start(&'a', at(13)));
    }

    /// The entries that start within five ticks. The run of `hangs` never ends.
    async fn started(runs_max: usize) -> Vec<&'static str> {
        let (duty, started) = (Duty::new("test", "test", Backoff::fixed(TICK)), RefCell::new(Vec::new()));
        let read = || {
            let entries = vec![("hangs", true), ("later", false), ("once", !started.borrow().contains(&"once"))];
            std::future::ready(Ok::<_, Error>(entries))
        };
        let run = |(name, _): (&'static str, bool)| {
            started.borrow_mut().push(name);
            async move { if name == "hangs" { std::future::pending().await } else { Ok(()) } }
        };
        let mut changes = futures::stream::pending().boxed();
        assert!(runtime::timeout(5 * TICK, follow(&duty, &mut changes, runs_max, read, run)).await.is_err());
        started.take()
    }

    #[tokio::test(start_paused = true)]
    async fn a_run_that_hangs_delays_others_only_at_the_limit_of_runs() {
        assert_eq!(started(2).await, ["hangs", "once"]);
        assert_eq!(started(1).await, ["hangs"]);
    }
}
