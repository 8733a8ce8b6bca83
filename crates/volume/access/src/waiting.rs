//! Waits for space in place of a user who cannot be told that the cluster is full.
//!
//! The write fails and is repeated. It holds nothing meanwhile, so discards, snapshots and merges go on.

use cairn_env::block::{BlockDevice, BlockDone, BlockError, BlockOp};
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime;
use cairn_types::{Duration, Instant};
use std::cell::Cell;
use std::rc::Rc;

const RETRY_PAUSE: Duration = Duration::from_secs(1);
const REFUSAL_AGE_MAX: Duration = Duration::from_secs(3);
const LOG_EVERY: Duration = Duration::from_secs(60);

thread_local! {
    static REFUSED_AT: Cell<Option<Instant>> = const { Cell::new(None) };
    static LOGGED_AT: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Starts an operation, and repeats it while the cluster has no space for it. Before each repetition it asks
/// `is_wanted`, and ends as [`BlockError::Closed`] if that is false.
pub fn submit_waiting(
    device: &Rc<dyn BlockDevice>,
    op: BlockOp,
    is_wanted: impl Fn() -> bool + 'static,
    done: BlockDone,
) {
    // A compare-and-write that was made in part would fail the second time.
    if matches!(op, BlockOp::Read { .. } | BlockOp::Extents { .. } | BlockOp::Flush | BlockOp::CompareAndWrite { .. }) {
        return device.submit(op, done);
    }
    let weak = Rc::downgrade(device);
    let again = op.clone();
    let finish = move |result| match result {
        Err(BlockError::NoSpace) => {
            log_wait();
            runtime::spawn(async move {
                runtime::sleep(RETRY_PAUSE).await;
                match weak.upgrade().filter(|_| is_wanted()) {
                    Some(device) => submit_waiting(&device, again, is_wanted, done),
                    None => done(Err(BlockError::Closed)),
                }
            });
        }
        result => done(result),
    };
    device.submit(op, Box::new(finish));
}

/// True while writes of this thread wait for space.
pub fn is_waiting_for_space() -> bool {
    REFUSED_AT.get().is_some_and(|at| runtime::since(at) < REFUSAL_AGE_MAX)
}

fn log_wait() {
    REFUSED_AT.set(Some(monotonic()));
    if LOGGED_AT.get().is_none_or(|at| runtime::since(at) >= LOG_EVERY) {
        LOGGED_AT.set(Some(monotonic()));
        tracing::warn!("writes are waiting for free space in the cluster; `cairn explain` says what helps");
    }
}

/// A device whose operations are those of [`submit_waiting`].
pub fn waiting_for_space(device: Rc<dyn BlockDevice>) -> Rc<dyn BlockDevice> {
    Rc::new(Waiting(device))
}

struct Waiting(Rc<dyn BlockDevice>);

impl BlockDevice for Waiting {
    fn size(&self) -> u64 {
        self.0.size()
    }

    fn read_only(&self) -> bool {
        self.0.read_only()
    }

    fn submit(&self, op: BlockOp, done: BlockDone) {
        submit_waiting(&self.0, op, || true, done);
    }
}
