//! The first half of a planned stop. Guests wait from their pause until the next process serves them, so no volume
//! pauses before all have flushed, or have been given up as hung.

use cairn_device::Gate;
use cairn_env::block::{BlockDevice, BlockError, BlockOp};
use std::time::Duration;
use tokio::sync::{oneshot, watch};

const DRAIN_POLL: Duration = Duration::from_millis(5);

/// Shared by the threads of a process. It opens when it has no [`Participant`].
#[derive(Clone, Default)]
pub(crate) struct Barrier(watch::Sender<()>);

/// One attachment, for which the others wait until it is dropped.
pub(crate) struct Participant {
    barrier: Barrier,
    presence: watch::Receiver<()>,
}

impl Barrier {
    pub fn join(&self) -> Participant {
        Participant { barrier: self.clone(), presence: self.0.subscribe() }
    }
}

impl Participant {
    pub async fn wait_for_others(self) {
        drop(self.presence);
        self.barrier.0.closed().await;
    }
}

/// Waits for the requests that are in flight now.
pub(crate) async fn drain(gate: &Gate) {
    let count = gate.submitted_count();
    while !gate.has_answered(count) {
        tokio::time::sleep(DRAIN_POLL).await;
    }
}

/// Waits for the requests in flight and for a flush, while later requests are served. A flush reports lost writes only
/// once, so the caller must act on that error. The user meets any other by itself.
pub(crate) async fn flush(gate: &Gate) -> Result<(), BlockError> {
    drain(gate).await;
    let (sender, flushed) = oneshot::channel();
    gate.submit(BlockOp::Flush, Box::new(move |result| drop(sender.send(result))));
    match flushed.await {
        Ok(Err(BlockError::LostWrites)) => Err(BlockError::LostWrites),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_env::block::{BlockDone, BlockReply};
    use futures::FutureExt;
    use std::cell::RefCell;
    use std::pin::pin;
    use std::rc::Rc;

    /// Its reads hang, and its flushes report a loss.
    #[derive(Default)]
    struct Broken(RefCell<Vec<BlockDone>>);

    impl BlockDevice for Broken {
        fn size(&self) -> u64 {
            4096
        }

        fn read_only(&self) -> bool {
            false
        }

        fn submit(&self, op: BlockOp, done: BlockDone) {
            match op {
                BlockOp::Flush => done(Err(BlockError::LostWrites)),
                _ => self.0.borrow_mut().push(done),
            }
        }
    }

    #[test]
    fn no_volume_pauses_before_each_other_is_ready_or_given_up() {
        let barrier = Barrier::default();
        let [first, second, hung] = [(); 3].map(|()| barrier.join());
        let mut ready = pin!(futures::future::join(first.wait_for_others(), second.wait_for_others()));
        assert!(ready.as_mut().now_or_never().is_none());
        drop(hung);
        assert!(ready.now_or_never().is_some());
    }

    #[tokio::test]
    async fn the_flush_waits_only_for_earlier_requests_and_reports_lost_writes() {
        let volume = Rc::new(Broken::default());
        let gate = Gate::new(Some(volume.clone()), 0, false);
        let read = || gate.submit(BlockOp::Read { offset: 0, len: 512 }, Box::new(drop));
        read();
        let mut flushing = pin!(flush(&gate));
        assert!(flushing.as_mut().now_or_never().is_none());
        read();
        let first = volume.0.borrow_mut().remove(0);
        first(Ok(BlockReply::Done));
        assert_eq!(flushing.await, Err(BlockError::LostWrites));
    }
}
