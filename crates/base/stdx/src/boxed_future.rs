//! The future that a function with `#[cairn_macros::boxed]` returns.

use std::mem::ManuallyDrop;
use std::pin::Pin;
use std::task::{Context, Poll};

/// A future that is polled and dropped through function pointers, so that only the crate that creates it compiles its
/// code. Unlike `Box<dyn Future>`, it needs no annotation to keep the lifetimes of `F`, or to be `Send` if `F` is.
#[must_use = "a future does nothing unless it is awaited"]
pub struct BoxedFuture<F: Future> {
    /// `None` only after `drop`.
    future: ManuallyDrop<Option<Pin<Box<F>>>>,
    poll: fn(Pin<&mut F>, &mut Context<'_>) -> Poll<F::Output>,
    drop: fn(&mut Option<Pin<Box<F>>>),
}

impl<F: Future> BoxedFuture<F> {
    #[inline]
    pub fn new(future: F) -> Self {
        Self { future: ManuallyDrop::new(Some(Box::pin(future))), poll: F::poll, drop: |future| drop(future.take()) }
    }
}

impl<F: Future> Future for BoxedFuture<F> {
    type Output = F::Output;

    #[inline]
    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.get_mut();
        let future = this.future.as_mut().expect("the future exists until it is dropped");
        (this.poll)(future.as_mut(), context)
    }
}

impl<F: Future> Drop for BoxedFuture<F> {
    #[inline]
    fn drop(&mut self) {
        (self.drop)(&mut self.future);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_macros::boxed;
    use std::sync::mpsc::{Sender, channel};
    use std::task::Waker;

    struct Guard(&'static str, Sender<&'static str>);

    impl Drop for Guard {
        fn drop(&mut self) {
            self.1.send(self.0).unwrap();
        }
    }

    #[boxed]
    async fn hold(first: Guard, _unused: Guard, hangs: &bool) -> usize {
        let _local = Guard("local", first.1.clone());
        if *hangs {
            std::future::pending::<()>().await;
        }
        first.0.len()
    }

    #[test]
    fn a_boxed_function_drops_in_the_order_of_an_async_one_when_it_ends_or_is_cancelled() {
        for (hangs, expected) in [(false, Poll::Ready(5)), (true, Poll::Pending)] {
            let (sender, dropped) = channel();
            let future = hold(Guard("first", sender.clone()), Guard("unused", sender), &hangs);
            let mut future: Pin<Box<dyn Future<Output = usize> + Send>> = Box::pin(future);
            assert!(dropped.try_recv().is_err());
            assert_eq!(future.as_mut().poll(&mut Context::from_waker(Waker::noop())), expected);
            if hangs {
                drop(future);
            }
            assert_eq!(dropped.try_iter().collect::<Vec<_>>(), ["local", "unused", "first"]);
        }
    }
}
