//! Stops the threads that read requests from the kernel, for a hand-over.
//!
//! `fuser` cannot interrupt a read. So each thread stops after it has dispatched one more request.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

const STOP_MAX: Duration = Duration::from_millis(300);

pub(crate) struct Readers {
    count: usize,
    /// It changes only under the lock of `stopped`.
    is_stopping: AtomicBool,
    stopped: Mutex<usize>,
    changed: Condvar,
}

/// Requests stay in the kernel until this is dropped.
pub(crate) struct Stopped(Arc<Readers>);

impl Readers {
    pub fn new(count: usize) -> Self {
        Self { count, is_stopping: AtomicBool::new(false), stopped: Mutex::new(0), changed: Condvar::new() }
    }

    /// A reader calls it when it has passed all of a request on.
    pub fn stop_if_asked(&self) {
        if !self.is_stopping() {
            return;
        }
        let mut stopped = self.lock();
        *stopped += 1;
        self.changed.notify_all();
        *self.changed.wait_while(stopped, |_| self.is_stopping()).unwrap_or_else(PoisonError::into_inner) -= 1;
    }

    /// `None` if a thread has not stopped in time. All then go on.
    pub fn stop(self: &Arc<Self>, mountpoint: PathBuf) -> std::io::Result<Option<Stopped>> {
        self.set_stopping(true);
        let guard = Stopped(Arc::clone(self));
        let readers = Arc::clone(self);
        let wake = move || {
            while readers.is_stopping() && *readers.lock() < readers.count {
                // The kernel never caches this. Only the request matters.
                let _ = nix::sys::statvfs::statvfs(&mountpoint);
            }
        };
        std::thread::Builder::new().name("cairn-fuse-wake".to_owned()).spawn(wake)?;
        let waited = self.changed.wait_timeout_while(self.lock(), STOP_MAX, |stopped| *stopped < self.count);
        let is_late = waited.unwrap_or_else(PoisonError::into_inner).1.timed_out();
        Ok((!is_late).then_some(guard))
    }

    fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }

    fn set_stopping(&self, is_stopping: bool) {
        let _stopped = self.lock();
        self.is_stopping.store(is_stopping, Ordering::Relaxed);
        self.changed.notify_all();
    }

    fn lock(&self) -> MutexGuard<'_, usize> {
        self.stopped.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Stopped {
    fn drop(&mut self) {
        self.0.set_stopping(false);
    }
}
