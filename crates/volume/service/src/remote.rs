//! Calls between the threads of clients, for values that cannot leave their thread.

use crate::Error;
use cairn_env_real::runtime;
use futures::future::LocalBoxFuture;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use tokio::sync::{mpsc, oneshot};

type Job<T> = Box<dyn FnOnce(&T) + Send>;

/// Reaches a value on another thread. Jobs run in the order of the calls, and the value is dropped after the last
/// clone. The queue has no limit of its own: callers bound what they have in progress.
pub struct Remote<T>(mpsc::UnboundedSender<Job<T>>);

impl<T> Clone for Remote<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T: 'static> Remote<T> {
    /// Keeps `value` on this thread. Call it inside the thread's `LocalSet`.
    pub fn new(value: T) -> Self {
        let (sender, mut jobs) = mpsc::unbounded_channel::<Job<T>>();
        runtime::spawn(async move {
            while let Some(job) = jobs.recv().await {
                job(&value);
            }
        });
        Self(sender)
    }

    /// Runs `job` without waiting for it. It is dropped if the value's thread has ended.
    pub fn post(&self, job: impl FnOnce(&T) + Send + 'static) {
        let _ = self.0.send(Box::new(job));
    }

    /// Calls `start` in order with the other jobs, and returns the output of its future. That future runs to its end,
    /// even if the caller stops waiting.
    ///
    /// # Errors
    /// [`Error::Stopped`] if the value's thread has ended.
    pub fn run<R: Send + 'static>(
        &self,
        start: impl FnOnce(&T) -> LocalBoxFuture<'static, R> + Send + 'static,
    ) -> LocalBoxFuture<'static, Result<R, Error>> {
        let (sender, output) = oneshot::channel();
        self.post(|value| {
            let work = start(value);
            runtime::spawn(async move { drop(sender.send(work.await)) });
        });
        Box::pin(async move { output.await.map_err(|_| Error::Stopped) })
    }
}

/// Callbacks that stay on this thread while their operations run on another.
pub struct Callbacks<R> {
    last_id: Cell<u64>,
    waiting: RefCell<BTreeMap<u64, Callback<R>>>,
}

type Callback<R> = Box<dyn FnOnce(R)>;

impl<R> Default for Callbacks<R> {
    fn default() -> Self {
        Self { last_id: Cell::new(0), waiting: RefCell::default() }
    }
}

impl<R> Callbacks<R> {
    /// Returns the id for [`Callbacks::call`].
    pub fn add(&self, callback: Callback<R>) -> u64 {
        let id = self.last_id.get() + 1;
        self.last_id.set(id);
        self.waiting.borrow_mut().insert(id, callback);
        id
    }

    /// Passes a result to its callback.
    ///
    /// # Panics
    /// When that was called before.
    pub fn call(&self, id: u64, result: R) {
        let callback = self.waiting.borrow_mut().remove(&id).expect("an operation ends once");
        callback(result);
    }
}
