//! A plain loop for the threads that serve reads and writes. Design: `docs/design/runtime.md`, "The event loop".
//!
//! Waking a task through tokio costs more than the rest of a small request. So a thread with this loop has a second
//! epoll instance and a second list of tasks. While requests follow each other closely, it waits in that instance, and
//! returns to tokio only every few milliseconds, or at once when one of tokio's tasks is woken.
//!
//! On any other thread, [`spawn`], [`yield_now`] and [`Watch`] are tokio's.

mod sources;
mod tasks;
#[cfg(test)]
mod tests;
mod watch;

pub use watch::{Readiness, Watch};

use crate::clock;
use cairn_types::{Duration, Instant};
use futures::FutureExt;
use futures::future::{AbortHandle, LocalBoxFuture, abortable};
use sources::Sources;
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::marker::PhantomData;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};
use tasks::Tasks;
use tokio::task::{LocalSet, coop};

/// Requests that are closer than this keep the thread in the loop.
const WAIT_MAX: Duration = Duration::from_millis(2);
/// After this time in the loop, tokio looks at its sockets and timers.
const HOLD_MAX: Duration = Duration::from_millis(4);
/// After one of tokio's tasks has run, the thread waits in tokio for this long, because that task may expect an answer.
const REST: Duration = Duration::from_millis(2);

static IS_ENABLED: AtomicBool = AtomicBool::new(false);
static NEXT_ID: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// True inside [`crate::run_local`].
    static HAS_DRIVER: Cell<bool> = const { Cell::new(false) };
    static EXPECTED_COUNT: Cell<usize> = const { Cell::new(0) };
    static CURRENT: RefCell<Option<Rc<EventLoop>>> = const { RefCell::new(None) };
}

struct EventLoop {
    /// Unique in this process.
    id: u64,
    tasks: Tasks,
    sources: Sources,
    traffic_at: Cell<Instant>,
    busy_until: Cell<Instant>,
    rest_until: Cell<Instant>,
}

/// From now on, each thread of this process gets a loop when it starts a reactor inside [`crate::run_local`]. All
/// descriptors that bring requests to such a thread must be [watched](Watch), or their requests may wait for some
/// milliseconds.
pub fn enable() {
    IS_ENABLED.store(true, Ordering::Relaxed);
}

pub(crate) fn start_if_enabled() -> io::Result<()> {
    if IS_ENABLED.load(Ordering::Relaxed) { start() } else { Ok(()) }
}

/// Gives this thread a loop, for the tasks and descriptors that are added from now on.
fn start() -> io::Result<()> {
    if HAS_DRIVER.get() && current().is_none() {
        let (sources, doorbell) = Sources::new()?;
        CURRENT.set(Some(Rc::new(EventLoop {
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
            tasks: Tasks::new(doorbell),
            sources,
            traffic_at: Cell::default(),
            busy_until: Cell::default(),
            rest_until: Cell::default(),
        })));
    }
    Ok(())
}

fn current() -> Option<Rc<EventLoop>> {
    with_current(Rc::clone)
}

#[inline]
fn with_current<R>(work: impl FnOnce(&Rc<EventLoop>) -> R) -> Option<R> {
    CURRENT.try_with(|current| current.borrow().as_ref().map(work)).ok().flatten()
}

/// Runs a task on this thread. It is not polled before this returns.
pub fn spawn(task: LocalBoxFuture<'static, ()>) {
    match current() {
        Some(event_loop) => event_loop.tasks.spawn(task),
        None => crate::runtime::spawn_boxed(task),
    }
}

/// As [`spawn`], with a handle that ends the task.
pub(crate) fn spawn_abortable(task: impl Future<Output = ()> + 'static) -> AbortHandle {
    let (task, handle) = abortable(task);
    spawn(Box::pin(task.map(drop)));
    handle
}

/// Wakes the task again after the thread has looked for events, without waiting for any.
pub fn wake_after_events(cx: &mut Context<'_>) {
    if with_current(|event_loop| event_loop.tasks.defer(cx.waker())).is_none() {
        wake_after_runtime(cx);
    }
}

/// Lets the thread look for events, and run the tasks that they wake.
pub async fn yield_now() {
    let mut has_yielded = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        wake_after_events(cx);
        Poll::Pending
    })
    .await;
}

fn wake_after_runtime(cx: &mut Context<'_>) {
    let _ = pin!(tokio::task::yield_now()).poll(cx);
}

/// An answer that one of tokio's sockets will bring. While one exists, the thread waits in tokio, and sees it at once.
pub struct Expected(PhantomData<Rc<()>>);

/// Begins to expect an answer, until the result is dropped.
pub fn expect_answer() -> Expected {
    EXPECTED_COUNT.set(EXPECTED_COUNT.get() + 1);
    Expected(PhantomData)
}

impl Drop for Expected {
    fn drop(&mut self) {
        EXPECTED_COUNT.set(EXPECTED_COUNT.get() - 1);
    }
}

/// Notes that a link has carried a read, a write or an answer.
pub(crate) fn note_traffic(now: Instant) {
    with_current(|event_loop| {
        if now < event_loop.traffic_at.replace(now) + WAIT_MAX {
            event_loop.busy_until.set(now + WAIT_MAX);
        }
    });
}

/// Runs `main` and the tasks of `local`, and the loop once one of them has started it.
pub(crate) async fn drive(local: &LocalSet, main: impl Future<Output = ()>) {
    let _driver = Driver::enter(local);
    let mut main = pin!(local.run_until(main));
    poll_fn(|cx| {
        if current().is_none() && main.as_mut().poll(cx).is_ready() {
            return Poll::Ready(());
        }
        current().map_or(Poll::Pending, |event_loop| event_loop.poll(cx, local, main.as_mut()))
    })
    .await;
}

/// Ends the loop and its tasks when it is dropped.
struct Driver<'a>(&'a LocalSet);

impl<'a> Driver<'a> {
    fn enter(local: &'a LocalSet) -> Self {
        HAS_DRIVER.set(true);
        Self(local)
    }
}

impl Drop for Driver<'_> {
    fn drop(&mut self) {
        HAS_DRIVER.set(false);
        if let Some(event_loop) = current() {
            // A destructor may spawn one of tokio's tasks.
            let _entered = self.0.enter();
            event_loop.tasks.end_all();
            CURRENT.take();
        }
    }
}

impl EventLoop {
    fn poll(&self, cx: &mut Context<'_>, local: &LocalSet, main: Pin<&mut dyn Future<Output = ()>>) -> Poll<()> {
        self.tasks.begin_running();
        if self.sources.take_readiness(cx) || self.tasks.has_deferred() {
            self.collect(Duration::ZERO);
        }
        if let Some(waker) = self.tasks.take_runtime_wake() {
            self.rest_until.set(clock::monotonic() + REST);
            if main.poll(&mut Context::from_waker(waker)).is_ready() {
                return Poll::Ready(());
            }
        }
        let is_busy = {
            // The loop's tasks may spawn tokio's.
            let _entered = local.enter();
            // tokio's budget is for one poll of one task, and a run serves hundreds of requests.
            pin!(coop::unconstrained(async { self.run() })).poll(cx) == Poll::Ready(true)
        };
        self.tasks.end_running(cx.waker());
        if is_busy || self.tasks.has_work() || self.tasks.is_runtime_woken() {
            wake_after_runtime(cx);
        }
        Poll::Pending
    }

    /// Runs the tasks, and waits for events while the traffic lasts. True if it still does.
    fn run(&self) -> bool {
        let mut held_until = None;
        loop {
            self.tasks.run_woken();
            let now = clock::monotonic();
            let is_tokios_turn =
                self.tasks.is_runtime_woken() || now < self.rest_until.get() || EXPECTED_COUNT.get() > 0;
            if is_tokios_turn || now >= self.busy_until.get() {
                return false;
            }
            if now >= *held_until.get_or_insert(now + HOLD_MAX) {
                return true;
            }
            self.collect(if self.tasks.has_work() { Duration::ZERO } else { WAIT_MAX });
        }
    }

    fn collect(&self, timeout: Duration) {
        let is_rung = self.sources.wait(timeout);
        if is_rung {
            self.tasks.take_remote_wakes();
        }
        self.tasks.wake_deferred();
    }
}
