//! Tasks on the calling thread. tokio compiles its scheduler and task harness again for each type of future, so these
//! functions erase the type.

use futures::task::AtomicWaker;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use tokio::runtime::Runtime;
use tokio::task::{JoinHandle, LocalSet};

/// Runs `task` on `runtime`, with a `LocalSet` of its own.
///
/// A `LocalSet` polls its main future whenever any of its tasks is woken, which is several times for each request.
/// `task` mostly waits for signals, so it is polled only when it was woken itself.
pub fn run_local(runtime: &Runtime, mut task: Pin<&mut dyn Future<Output = ()>>) {
    let local = LocalSet::new();
    let main = async {
        crate::panics::spawn_planted_task();
        let main = Arc::new(MainWaker { is_woken: AtomicBool::new(true), thread: AtomicWaker::new() });
        let waker = Waker::from(Arc::clone(&main));
        poll_fn(|cx| {
            main.thread.register(cx.waker());
            if main.is_woken.swap(false, Ordering::AcqRel) {
                task.as_mut().poll(&mut Context::from_waker(&waker))
            } else {
                Poll::Pending
            }
        })
        .await;
    };
    runtime.block_on(crate::event_loop::drive(&local, main));
}

/// As `tokio::task::spawn_local`, for a task without a result.
pub fn spawn_local(task: impl Future<Output = ()> + 'static) -> JoinHandle<()> {
    spawn_boxed(Box::pin(task))
}

#[inline(never)]
fn spawn_boxed(task: Pin<Box<dyn Future<Output = ()>>>) -> JoinHandle<()> {
    tokio::task::spawn_local(task)
}

struct MainWaker {
    is_woken: AtomicBool,
    thread: AtomicWaker,
}

impl Wake for MainWaker {
    fn wake(self: Arc<Self>) {
        self.is_woken.swap(true, Ordering::AcqRel);
        self.thread.wake();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_main_future_is_not_polled_for_the_work_of_other_tasks() {
        let mut other = None;
        let mut polls = 0;
        let busy = || async {
            for _ in 0..100 {
                tokio::task::yield_now().await;
            }
        };
        let main = poll_fn(|cx| {
            polls += 1;
            Pin::new(other.get_or_insert_with(|| spawn_local(busy()))).poll(cx)
        });
        crate::block_on_local(main).unwrap().unwrap();
        assert_eq!(polls, 2);
    }
}
