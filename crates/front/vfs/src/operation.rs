//! Runs an `async fn` as an operation of the mount.
//!
//! The parts of a mount call back when a lease is granted or a call is answered, and what they say holds only at that
//! moment. A task would run later. So an operation runs inside the call that starts it, and continues inside the
//! callback that it waits for. It needs no runtime, and awaits timers and channels only through [`in_task`].
//!
//! Only that callback owns the operation. If the callback is dropped, the operation ends without a further step.

use crate::core::{Done, Later};
use crate::{BoxedFuture, Errno};
use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};

thread_local! {
    static RUNNING: RefCell<Option<Rc<Operation>>> = const { RefCell::new(None) };
}

struct Operation {
    /// Absent while it runs, and after its end.
    rest: Cell<Option<BoxedFuture<'static, ()>>>,
    awaits_callback: Cell<bool>,
    /// The actions of the guards that were dropped in this step.
    cleanups: RefCell<Vec<Later>>,
}

impl Operation {
    fn running() -> Rc<Self> {
        RUNNING.with_borrow(Clone::clone).expect("only an operation can call this")
    }

    fn step(self: &Rc<Self>) {
        let Some(mut rest) = self.rest.take() else { return };
        let outer = RUNNING.replace(Some(Rc::clone(self)));
        let has_ended = rest.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready();
        RUNNING.set(outer);
        if !has_ended {
            assert!(self.awaits_callback.take(), "an operation awaits something that cannot resume it");
            self.rest.set(Some(rest));
        }
        for cleanup in self.cleanups.take() {
            cleanup();
        }
    }
}

/// Starts `work` on `part`, and completes `done` with its outcome.
pub(crate) fn start<P: 'static, T: 'static>(
    part: &Rc<P>,
    done: Done<T>,
    work: impl AsyncFnOnce(&Rc<P>) -> Result<T, Errno> + 'static,
) {
    let part = Rc::clone(part);
    let rest: BoxedFuture<'static, ()> = Box::pin(async move { done(work(&part).await) });
    let operation =
        Operation { rest: Cell::new(Some(rest)), awaits_callback: Cell::new(false), cleanups: RefCell::default() };
    Rc::new(operation).step();
}

/// Waits for the callback that `begin` hands to a part.
pub(crate) async fn callback<T: 'static>(begin: impl FnOnce(Box<dyn FnOnce(T)>)) -> T {
    let slot = Rc::new(Cell::new(None));
    let filled = Rc::clone(&slot);
    let operation = Operation::running();
    begin(Box::new(move |value| {
        filled.set(Some(value));
        operation.step();
    }));
    std::future::poll_fn(|_| {
        let value = slot.take();
        Operation::running().awaits_callback.set(value.is_none());
        value.map_or(Poll::Pending, Poll::Ready)
    })
    .await
}

/// As [`callback`], for one without a value.
pub(crate) async fn until(begin: impl FnOnce(Later)) {
    callback(|then| begin(Box::new(move || then(())))).await;
}

/// Waits for `work`, which runs in a task of the runtime.
pub(crate) async fn in_task<T: 'static>(work: impl Future<Output = T> + 'static) -> T {
    callback(|then| cairn_env_real::runtime::spawn(async move { then(work.await) })).await
}

/// Ends something that an operation has begun.
///
/// The action runs when the operation has replied, or next waits. So no lease is released, and no other change starts,
/// between the end of an I/O and its reply.
#[must_use]
pub(crate) struct Guard {
    operation: Weak<Operation>,
    action: Option<Later>,
}

impl Guard {
    pub fn new(action: impl FnOnce() + 'static) -> Self {
        Self { operation: Rc::downgrade(&Operation::running()), action: Some(Box::new(action)) }
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        if let Some(operation) = self.operation.upgrade() {
            operation.cleanups.borrow_mut().extend(self.action.take());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct Part {
        steps: RefCell<Vec<&'static str>>,
        waiting: Cell<Option<Later>>,
    }

    fn begin_guarded_wait() -> Rc<Part> {
        let part = Rc::new(Part::default());
        let replied = Rc::clone(&part);
        start(&part, Box::new(move |_| replied.steps.borrow_mut().push("reply")), async |part| {
            let guarded = Rc::clone(part);
            let _guard = Guard::new(move || guarded.steps.borrow_mut().push("cleanup"));
            until(|then| then()).await;
            part.steps.borrow_mut().push("wait");
            until(|then| part.waiting.set(Some(then))).await;
            Ok(())
        });
        assert_eq!(part.steps.take(), ["wait"]);
        part
    }

    #[test]
    fn an_operation_continues_inside_its_callback_and_replies_before_its_guards_end() {
        let part = begin_guarded_wait();
        part.waiting.take().unwrap()();
        assert_eq!(part.steps.take(), ["reply", "cleanup"]);
    }

    #[test]
    fn an_operation_is_freed_with_its_callback_and_takes_no_further_step() {
        let part = begin_guarded_wait();
        drop(part.waiting.take());
        assert!(part.steps.take().is_empty());
        assert_eq!(Rc::strong_count(&part), 1);
    }
}
