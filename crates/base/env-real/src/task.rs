//! Tasks on the calling thread. tokio compiles its scheduler and task harness again for each type of future, so these
//! functions erase the type.

use std::pin::Pin;
use tokio::runtime::Runtime;
use tokio::task::{JoinHandle, LocalSet};

/// Runs `task` on `runtime`, with a `LocalSet` of its own.
pub fn run_local(runtime: &Runtime, task: Pin<&mut dyn Future<Output = ()>>) {
    LocalSet::new().block_on(runtime, task);
}

/// As `tokio::task::spawn_local`, for a task without a result.
pub fn spawn_local(task: impl Future<Output = ()> + 'static) -> JoinHandle<()> {
    spawn_boxed(Box::pin(task))
}

#[inline(never)]
fn spawn_boxed(task: Pin<Box<dyn Future<Output = ()>>>) -> JoinHandle<()> {
    tokio::task::spawn_local(task)
}
