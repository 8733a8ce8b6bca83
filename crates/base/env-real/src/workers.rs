//! Threads that share the computing of a large transfer with the thread that serves it: TLS records, checksums and the
//! cipher of a volume. Design: `docs/design/runtime.md`, "Workers".
//!
//! A call returns when all its pieces are done, so workers change no order of events and no result.
#![allow(unsafe_code, reason = "a job lends a closure to other threads until it has seen them leave")]

use std::any::Any;
use std::collections::VecDeque;
use std::panic::{self, AssertUnwindSafe};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, LazyLock, Mutex, MutexGuard, Once, PoisonError};

/// The number of workers of a process.
const VARIABLE: &str = "CAIRN_WORKERS";
/// No transfer has more pieces.
const WORKERS_MAX: usize = 16;
/// With fewer cores, a worker would take its core from a guest or a chunk server.
const CORES_MIN: usize = 8;
const DEFAULT_MAX: usize = 4;
/// A piece takes some tens of microseconds, which is about what it costs to sleep and to be woken.
const SPINS_MAX: usize = 1000;

static OF_PROCESS: LazyLock<Workers> = LazyLock::new(|| {
    let setting = std::env::var_os(VARIABLE).unwrap_or_default();
    let by_cores = || default_count(std::thread::available_parallelism().map_or(1, usize::from));
    let count = parse_count(&setting.to_string_lossy()).unwrap_or_else(|error| {
        crate::log::write_line(&error);
        None
    });
    Workers::new(count.unwrap_or_else(by_cores))
});

/// A handle to a pool of threads. The default has none, and does all work on the calling thread.
#[derive(Clone, Copy, Default)]
pub struct Workers(Option<&'static Pool>);

impl Workers {
    /// The pool that all reactors of this process share. A simulated process has none.
    pub fn of_process() -> Self {
        if crate::simulated::host().is_some() { Self::default() } else { *OF_PROCESS }
    }

    /// A pool of `count` threads, 16 at most. They start with the first job and last as long as the process.
    pub fn new(count: usize) -> Self {
        Self((count > 0).then(|| &*Box::leak(Box::new(Pool::new(count.min(WORKERS_MAX))))))
    }

    /// The number of threads beside the caller's.
    pub fn count(self) -> usize {
        self.0.map_or(0, |pool| pool.count)
    }

    /// How many pieces the workers have done; those that callers did themselves do not count.
    pub fn pieces_done(self) -> u64 {
        self.0.map_or(0, |pool| pool.pieces_done.load(Ordering::Relaxed))
    }

    /// Calls `work` once for each piece, in any order and on any thread, and returns when all calls have.
    ///
    /// The caller takes pieces too, and never waits for a worker that has not begun one. `work` must not block.
    ///
    /// # Panics
    /// If `work` does.
    pub fn for_each<P>(self, pieces: impl ExactSizeIterator<Item = P> + Send, work: impl Fn(P) + Sync) {
        let Some(pool) = self.0.filter(|_| pieces.len() > 1) else { return pieces.for_each(work) };
        let wanted = pool.count.min(pieces.len() - 1);
        let pieces = Mutex::new(pieces);
        pool.share(wanted, &|| {
            let piece = lock(&pieces).next();
            piece.map(&work).is_some()
        });
    }
}

fn default_count(cores: usize) -> usize {
    if cores < CORES_MIN { 0 } else { (cores / 4).min(DEFAULT_MAX) }
}

fn parse_count(setting: &str) -> Result<Option<usize>, String> {
    match setting.parse() {
        Ok(count @ 0..=WORKERS_MAX) => Ok(Some(count)),
        _ if setting.is_empty() => Ok(None),
        _ => Err(format!("{VARIABLE} is ignored: it is not a number from 0 to {WORKERS_MAX}")),
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Does the next piece of a job; false when none is left.
type Step<'a> = dyn Fn() -> bool + Sync + 'a;

struct Job {
    /// Valid while the job is in the queue or `working` is not zero.
    step: *const Step<'static>,
    /// Workers that have taken the job from the queue and not left it. It changes only under the lock of the queue.
    working: AtomicUsize,
    panic: Mutex<Option<Box<dyn Any + Send>>>,
}

// SAFETY: `step` stands for a shared reference to a closure that is `Sync`; the other fields are `Send` and `Sync`.
unsafe impl Send for Job {}
// SAFETY: as above.
unsafe impl Sync for Job {}

struct Pool {
    count: usize,
    started: Once,
    /// A job is here once for each worker that it wants, so at most `count` times for each calling thread.
    queue: Mutex<VecDeque<Arc<Job>>>,
    queued: Condvar,
    left: Condvar,
    pieces_done: AtomicU64,
}

impl Pool {
    fn new(count: usize) -> Self {
        let (queue, queued, left, pieces_done) = Default::default();
        Self { count, started: Once::new(), queue, queued, left, pieces_done }
    }

    fn start(&'static self) {
        for _ in 0..self.count {
            // Callers do the pieces that no worker takes.
            if let Err(error) = std::thread::Builder::new().name("worker".to_owned()).spawn(|| self.serve()) {
                return crate::log::write_line(&format!("could not start a worker thread: {error}"));
            }
        }
    }

    fn share(&'static self, wanted: usize, step: &Step<'_>) {
        self.started.call_once(|| self.start());
        // SAFETY: only the lifetime changes. `Loan` ends every use of the pointer before this function is left.
        let lent = unsafe { std::mem::transmute::<*const Step<'_>, *const Step<'static>>(step) };
        let job = Arc::new(Job { step: lent, working: AtomicUsize::new(0), panic: Mutex::default() });
        let loan = Loan { pool: self, job: &job };
        lock(&self.queue).extend(std::iter::repeat_n(&job, wanted).cloned());
        (0..wanted).for_each(|_| self.queued.notify_one());
        while step() {}
        drop(loan);
        if let Some(panic) = lock(&job.panic).take() {
            panic::resume_unwind(panic);
        }
    }

    fn serve(&self) {
        let mut queue = lock(&self.queue);
        loop {
            let Some(job) = queue.pop_front() else {
                queue = self.queued.wait(queue).unwrap_or_else(PoisonError::into_inner);
                continue;
            };
            job.working.fetch_add(1, Ordering::Relaxed);
            drop(queue);
            let steps = || {
                // SAFETY: the job's `Loan` does not end while this worker counts as working.
                while unsafe { (*job.step)() } {
                    self.pieces_done.fetch_add(1, Ordering::Relaxed);
                }
            };
            if let Err(panic) = panic::catch_unwind(AssertUnwindSafe(steps)) {
                *lock(&job.panic) = Some(panic);
            }
            queue = lock(&self.queue);
            if job.working.fetch_sub(1, Ordering::Release) == 1 {
                self.left.notify_all();
            }
        }
    }
}

/// Takes a job back from the workers when it is dropped, also during a panic.
struct Loan<'a> {
    pool: &'a Pool,
    job: &'a Arc<Job>,
}

impl Drop for Loan<'_> {
    fn drop(&mut self) {
        lock(&self.pool.queue).retain(|queued| !Arc::ptr_eq(queued, self.job));
        let is_in_use = || self.job.working.load(Ordering::Acquire) > 0;
        for _ in 0..SPINS_MAX {
            if !is_in_use() {
                return;
            }
            std::hint::spin_loop();
        }
        let mut queue = lock(&self.pool.queue);
        while is_in_use() {
            queue = self.pool.left.wait(queue).unwrap_or_else(PoisonError::into_inner);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Barrier;
    use std::thread;

    #[test]
    fn the_caller_and_every_worker_do_pieces_at_the_same_time() {
        let workers = Workers::new(3);
        let all_inside = Barrier::new(4);
        let mut threads = [None; 4];
        for round in 1..=20 {
            workers.for_each(threads.iter_mut(), |slot| {
                all_inside.wait();
                *slot = Some(thread::current().id());
            });
            assert!(threads.contains(&Some(thread::current().id())));
            assert!((0..4).all(|index| threads[index].is_some() && !threads[..index].contains(&threads[index])));
            assert_eq!(workers.pieces_done(), 3 * round);
            threads.fill(None);
        }
    }

    #[test]
    fn each_piece_is_done_once_while_several_threads_share_a_pool() {
        let workers = Workers::new(2);
        let call = || {
            for length in (0..40).cycle().take(2000) {
                let mut counts = vec![0; length];
                workers.for_each(counts.iter_mut(), |count| *count += 1);
                assert_eq!(counts, vec![1; length]);
            }
        };
        thread::scope(|scope| (0..4).for_each(|_| drop(scope.spawn(call))));
    }

    #[test]
    fn a_caller_does_not_wait_for_workers_that_are_busy_elsewhere() {
        let workers = Workers::new(1);
        let entered = Barrier::new(3);
        let released = Barrier::new(3);
        thread::scope(|scope| {
            let block = |_| {
                entered.wait();
                released.wait();
            };
            scope.spawn(move || workers.for_each(0..2, block));
            entered.wait();
            let mut done = [false; 8];
            workers.for_each(done.iter_mut(), |done| *done = true);
            released.wait();
            assert_eq!(done, [true; 8]);
        });
    }

    #[test]
    fn a_panic_on_either_side_reaches_the_caller_after_the_other_piece_has_ended() {
        let workers = Workers::new(1);
        let both_inside = Barrier::new(2);
        let caller = thread::current().id();
        for is_callers in [false, true, false] {
            let ended = AtomicUsize::new(0);
            let work = |_| {
                both_inside.wait();
                assert!((thread::current().id() == caller) != is_callers, "planned");
                (0..100).for_each(|_| thread::yield_now());
                ended.fetch_add(1, Ordering::Relaxed);
            };
            assert!(panic::catch_unwind(AssertUnwindSafe(|| workers.for_each(0..2, work))).is_err());
            assert_eq!(ended.into_inner(), 1);
        }
    }

    #[test]
    fn small_machines_have_no_workers_unless_the_variable_asks_for_them() {
        assert_eq!([1, 2, 7, 8, 12, 16, 256].map(default_count), [0, 0, 0, 2, 3, 4, 4]);
        assert_eq!(["", "0", "16"].map(parse_count), [Ok(None), Ok(Some(0)), Ok(Some(16))]);
        for wrong in ["17", "-1", "many", "2 "] {
            assert_eq!(parse_count(wrong).unwrap_err(), "CAIRN_WORKERS is ignored: it is not a number from 0 to 16");
        }
    }
}
