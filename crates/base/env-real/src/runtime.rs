//! Timers and tasks for code that the simulator runs too: tokio's in a real process, and [simulated] ones otherwise.
//!
//! Such code may use the channels and locks of `tokio::sync`. Each `select!` must be `biased`, or a seed has no single
//! trace.

use crate::{clock, simulated};
use cairn_types::{Duration, Instant};
use futures::FutureExt;
use futures::future::{AbortHandle, Either, LocalBoxFuture, abortable};
use std::collections::BTreeMap;
use std::pin::pin;
use tokio::sync::mpsc;

/// Ends `duration` after this call.
pub fn sleep(duration: Duration) -> impl Future<Output = ()> + Send {
    match simulated::host() {
        Some(host) => Either::Left(host.timer(duration).map(drop)),
        None => Either::Right(tokio::time::sleep(duration)),
    }
}

/// The pause of a loop that polls. One of half a second or more ends at the nearest whole half second of the host's
/// clock, so that the idle processes of a host wake up together. It may be shorter than `period`.
pub fn poll_pause(period: Duration) -> impl Future<Output = ()> + Send {
    const GRID: Duration = Duration::from_millis(500);
    if period < GRID || simulated::host().is_some() {
        return sleep(period);
    }
    let grid_ns = GRID.as_nanos() as u64;
    let end = clock::monotonic() + period;
    sleep(until(Instant(end.0.saturating_add(grid_ns / 2) / grid_ns * grid_ns)))
}

/// The time since an instant of [`clock::monotonic`].
pub fn since(begun: Instant) -> Duration {
    clock::monotonic().saturating_since(begun)
}

/// The time left until an instant of [`clock::monotonic`].
pub fn until(deadline: Instant) -> Duration {
    deadline.saturating_since(clock::monotonic())
}

/// The error of [`timeout`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Elapsed;

/// The outcome of `work`, which is polled at least once.
///
/// # Errors
/// When it takes longer than `limit`.
pub async fn timeout<F: Future>(limit: Duration, work: F) -> Result<F::Output, Elapsed> {
    let Some(timer) = simulated::host().map(|host| host.timer(limit)) else {
        return tokio::time::timeout(limit, work).await.map_err(|_| Elapsed);
    };
    match futures::future::select(pin!(work), timer).await {
        Either::Left((output, _)) => Ok(output),
        Either::Right(_) => Err(Elapsed),
    }
}

/// Runs a task on this thread.
pub fn spawn(task: impl Future<Output = ()> + 'static) {
    spawn_boxed(Box::pin(task));
}

/// The same for a task that is boxed already.
pub fn spawn_boxed(task: LocalBoxFuture<'static, ()>) {
    match simulated::host() {
        Some(host) => host.spawn(task),
        None => drop(tokio::task::spawn_local(task)),
    }
}

/// Tasks that end when this is dropped.
pub struct Tasks<T = ()> {
    running: BTreeMap<u64, AbortHandle>,
    last_id: u64,
    sender: mpsc::UnboundedSender<(u64, Option<T>)>,
    ended: mpsc::UnboundedReceiver<(u64, Option<T>)>,
}

/// Reports the end of a task, however it ends.
struct Report<T>(u64, Option<T>, mpsc::UnboundedSender<(u64, Option<T>)>);

impl<T> Drop for Report<T> {
    fn drop(&mut self) {
        let _ = self.2.send((self.0, self.1.take()));
    }
}

impl<T> Default for Tasks<T> {
    fn default() -> Self {
        let (sender, ended) = mpsc::unbounded_channel();
        Self { running: BTreeMap::new(), last_id: 0, sender, ended }
    }
}

impl<T: 'static> Tasks<T> {
    /// Runs a task on this thread.
    pub fn spawn(&mut self, task: impl Future<Output = T> + 'static) {
        self.last_id += 1;
        let (task, handle) = abortable(task);
        let report = Report(self.last_id, None, self.sender.clone());
        self.running.insert(self.last_id, handle);
        spawn(async move {
            let mut report = report;
            report.1 = task.await.ok();
        });
    }

    /// The tasks that [`Tasks::ended`] has yet to return.
    pub fn count(&self) -> usize {
        self.running.len()
    }

    /// Waits until a task has ended, and returns its output, or none if it has panicked in a program that outlives
    /// that. It is safe to cancel.
    pub async fn ended(&mut self) -> Option<T> {
        let (id, output) = self.ended.recv().await.expect("this has a sender");
        self.running.remove(&id);
        output
    }
}

impl<T> Drop for Tasks<T> {
    fn drop(&mut self) {
        self.running.values().for_each(AbortHandle::abort);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::rc::Rc;

    #[test]
    fn tasks_report_their_end_and_end_with_their_set() {
        let run = async {
            let mut tasks = Tasks::default();
            let alive = Rc::new(());
            let held = Rc::clone(&alive);
            tasks.spawn(std::future::pending().map(move |()| Rc::strong_count(&held)));
            tasks.spawn(async { 7 });
            tasks.spawn(async { panic!("on purpose") });
            assert_eq!([tasks.ended().await, tasks.ended().await], [Some(7), None]);
            assert_eq!((timeout(Duration::ZERO, tasks.ended()).await, tasks.count()), (Err(Elapsed), 1));
            drop(tasks);
            tokio::task::yield_now().await;
            assert_eq!(Rc::strong_count(&alive), 1);
        };
        crate::block_on_local(run).unwrap();
    }
}
