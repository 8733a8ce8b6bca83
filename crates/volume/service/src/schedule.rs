//! The scheduler of snapshots, backups and replication. Each of them says what is due, and this starts it.

use crate::duty::Failure;
use crate::{Duty, Error};
use cairn_env_real::{clock, runtime};
use cairn_types::{Instant, Timestamp};
use cairn_wire::process::Now;
use futures::stream::{BoxStream, FuturesUnordered};
use futures::{FutureExt, StreamExt};
use std::collections::BTreeMap;
use std::time::Duration;

/// How often [`follow`] looks at the clock, and how long it holds back an entry whose run has failed.
const TICK: Duration = Duration::from_secs(1);

/// Decides which entries start: those that are due, within a limit, and none twice at a time or during its pause.
pub struct Scheduler {
    runs_max: usize,
    /// By name: whether the run counts against the limit.
    running: BTreeMap<String, bool>,
    not_before: BTreeMap<String, Instant>,
}

impl Scheduler {
    /// At most `runs_max` [limited](Entry::is_limited) entries run at a time.
    pub fn new(runs_max: usize) -> Self {
        Self { runs_max, running: BTreeMap::new(), not_before: BTreeMap::new() }
    }

    /// The entries that start now, the longest waiting first. Each counts as running until [`Scheduler::end`].
    pub fn start_due<'a, T: Entry>(&mut self, entries: &'a [T], now: Now) -> Vec<&'a T> {
        let mut due = Vec::from_iter(entries.iter().filter(|entry| entry.is_due(now.wall())));
        due.sort_by_key(|entry| entry.waits_since_ns());
        let mut room = self.runs_max.saturating_sub(self.running.values().filter(|is_limited| **is_limited).count());
        due.retain(|entry| {
            let name = entry.name();
            let is_limited = entry.is_limited();
            let is_held =
                self.running.contains_key(&name) || self.not_before.get(&name).is_some_and(|at| *at > now.mono);
            if is_held || (is_limited && room == 0) {
                return false;
            }
            room -= usize::from(is_limited);
            self.running.insert(name, is_limited);
            true
        });
        due
    }

    /// Notes the end of the run of an entry, which may start again after `pause`.
    pub fn end(&mut self, name: String, pause: Duration, now: Instant) {
        self.running.remove(&name);
        self.not_before.retain(|_, at| *at > now);
        self.not_before.insert(name, now + pause);
    }
}

/// Work that runs from time to time, such as a stored schedule with the status of its last run.
pub trait Entry: Clone {
    /// Tells it from the others, and names it in the log, as in `policy daily`.
    fn name(&self) -> String;

    /// True when it should run at this time.
    fn is_due(&self, now: Timestamp) -> bool;

    /// The earliest goes first, so that none waits for ever when there is too much to do. None precedes all times.
    fn waits_since_ns(&self) -> Option<Timestamp> {
        None
    }

    /// False for short work, which starts however many others run.
    fn is_limited(&self) -> bool {
        true
    }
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
    let mut scheduler = Scheduler::new(runs_max);
    let mut runs = FuturesUnordered::new();
    let end = |scheduler: &mut Scheduler, (name, outcome): (String, Result<(), E>)| {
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
            for entry in scheduler.start_due(&entries, clock::now()) {
                let name = entry.name();
                runs.push(run(entry.clone()).map(move |outcome| (name, outcome)));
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

        fn is_due(&self, _: Timestamp) -> bool {
            self.1
        }
    }

    /// Always due. One that waits since some time is limited.
    impl Entry for (char, Option<u64>) {
        fn name(&self) -> String {
            self.0.to_string()
        }

        fn is_due(&self, _: Timestamp) -> bool {
            true
        }

        fn waits_since_ns(&self) -> Option<Timestamp> {
            self.1.map(Timestamp::from_nanos)
        }

        fn is_limited(&self) -> bool {
            self.1.is_some()
        }
    }

    fn start(scheduler: &mut Scheduler, entries: &[(char, Option<u64>)], second: u32) -> String {
        let now = Now { mono: Instant(0) + TICK * second, wall_ns: 0 };
        scheduler.start_due(entries, now).iter().map(|entry| entry.0).collect()
    }

    #[test]
    fn work_starts_neither_twice_nor_during_its_pause() {
        let mut scheduler = Scheduler::new(9);
        let entries = [('a', None), ('b', None)];
        assert_eq!(start(&mut scheduler, &entries[..1], 0), "a");
        assert_eq!(start(&mut scheduler, &entries, 9), "b");
        scheduler.end("a".to_owned(), 3 * TICK, Instant(0) + 10 * TICK);
        assert_eq!([12, 13].map(|second| start(&mut scheduler, &entries, second)), ["", "a"]);
    }

    #[test]
    fn the_longest_waiting_work_gets_the_room_and_short_work_needs_none() {
        let mut scheduler = Scheduler::new(1);
        let entries = [('a', Some(9)), ('b', Some(5)), ('c', None)];
        assert_eq!(start(&mut scheduler, &entries, 0), "cb");
        scheduler.end("c".to_owned(), Duration::ZERO, Instant(0));
        assert_eq!(start(&mut scheduler, &entries, 1), "c");
        scheduler.end("b".to_owned(), 9 * TICK, Instant(0));
        assert_eq!(start(&mut scheduler, &entries, 2), "a");
    }

    /// The entries that start within five ticks. The run of `hangs` never ends.
    async fn started(runs_max: usize) -> Vec<&'static str> {
        let duty = Duty::new("test", "test", Backoff::fixed(TICK));
        let started = RefCell::new(Vec::new());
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
