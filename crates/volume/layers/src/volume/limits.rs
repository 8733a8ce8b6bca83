//! Limits of a volume: one token bucket for operations and one for bytes, in front of a queue.

use super::Shared;
use cairn_env::block::{BlockDone, BlockOp};
use cairn_types::{Duration, Instant};
use cairn_wire::mds::catalog::Limits;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;

/// The capacity of a bucket, as time at its rate. It compensates for timers that fire late.
const BURST: Duration = Duration::from_millis(50);
/// The longest sleep, so that a changed limit takes effect soon.
const SLEEP_MAX: Duration = Duration::from_millis(100);
const NANOS: i128 = 1_000_000_000;

/// An operation may start while the balance is not negative; a large one leaves a debt.
#[derive(Clone, Copy, Default)]
struct Bucket {
    /// Tokens per second; zero for no limit.
    rate: u64,
    /// In billionths of a token.
    balance: i128,
}

impl Bucket {
    fn refill(&mut self, elapsed: Duration) {
        let rate = i128::from(self.rate);
        let earned = rate.saturating_mul(elapsed.as_nanos() as i128);
        self.balance =
            if rate == 0 { 0 } else { self.balance.saturating_add(earned).min(rate * BURST.as_nanos() as i128) };
    }

    fn wait(&self) -> Duration {
        let debt = self.balance.min(0).unsigned_abs();
        Duration::from_nanos(u64::try_from(debt.div_ceil(self.rate.max(1).into())).unwrap_or(u64::MAX))
    }
}

#[derive(Default)]
pub(super) struct Limiter {
    /// The first bucket counts operations, and the second bytes.
    buckets: RefCell<[Bucket; 2]>,
    refilled: Cell<Option<Instant>>,
    /// Present while a task works on it.
    queue: RefCell<Option<VecDeque<(BlockOp, BlockDone)>>>,
}

impl Limiter {
    pub(super) fn set(&self, limits: Limits) {
        let [operations, bytes] = &mut *self.buckets.borrow_mut();
        operations.rate = limits.iops;
        bytes.rate = limits.bandwidth;
    }

    /// Charges for `op`, or says how long it has to wait.
    fn admit(&self, now: Instant, op: &BlockOp) -> Result<(), Duration> {
        let elapsed = self.refilled.replace(Some(now)).map_or(Duration::ZERO, |before| now.saturating_since(before));
        let mut buckets = self.buckets.borrow_mut();
        buckets.iter_mut().for_each(|bucket| bucket.refill(elapsed));
        let wait = buckets[0].wait().max(buckets[1].wait());
        if !wait.is_zero() {
            return Err(wait);
        }
        let (operations, bytes) = match op {
            BlockOp::Read { len, .. } => (1, *len as usize),
            BlockOp::Write { data, .. } | BlockOp::CompareAndWrite { data, .. } => (1, data.len()),
            BlockOp::Extents { .. } | BlockOp::Flush => (0, 0),
            BlockOp::Discard { .. } | BlockOp::WriteZeroes { .. } | BlockOp::ZeroRest { .. } => (1, 0),
        };
        buckets[0].balance -= operations * NANOS;
        buckets[1].balance -= bytes as i128 * NANOS;
        Ok(())
    }
}

impl Shared {
    /// Passes an operation on when the limits allow, in the order of submission.
    pub(super) fn limit(self: &Rc<Self>, op: BlockOp, done: BlockDone) {
        let limiter = &self.limiter;
        if let Some(queue) = &mut *limiter.queue.borrow_mut() {
            return queue.push_back((op, done));
        }
        let is_unlimited = limiter.buckets.borrow().iter().all(|bucket| bucket.rate == 0);
        if is_unlimited || limiter.admit(self.cluster.backend().now(), &op).is_ok() {
            return self.enter(op, done);
        }
        *limiter.queue.borrow_mut() = Some(VecDeque::from([(op, done)]));
        self.cluster.backend().spawn(Box::pin(Rc::clone(self).drain_limiter()));
    }

    async fn drain_limiter(self: Rc<Self>) {
        let backend = self.cluster.backend();
        let limiter = &self.limiter;
        loop {
            let Some((op, done)) = limiter.queue.borrow_mut().as_mut().and_then(VecDeque::pop_front) else { break };
            while let (Err(wait), false) = (limiter.admit(backend.now(), &op), self.cancel.get()) {
                backend.sleep(wait.min(SLEEP_MAX)).await;
            }
            self.enter(op, done);
        }
        limiter.queue.take();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads of `len` bytes admitted in ten seconds, by a caller whose timers fire up to 3 ms late.
    fn admitted(limits: Limits, len: u32) -> u64 {
        let limiter = Limiter::default();
        limiter.set(limits);
        let mut now = Instant(0);
        let mut count = 0;
        while now < Instant(0) + Duration::from_secs(10) {
            match limiter.admit(now, &BlockOp::Read { offset: 0, len }) {
                Ok(()) => count += 1,
                Err(wait) => now = now + wait + Duration::from_millis(count % 4),
            }
        }
        count
    }

    #[test]
    fn the_lower_of_the_two_limits_holds_within_one_percent() {
        for (iops, bandwidth, len, expected) in [
            (100, 0, 4096, 1000),
            (50_000, 0, 4096, 500_000),
            (0, 10 << 20, 1 << 20, 100),
            (1000, 1 << 20, 4096, 2560),
            (100, u64::MAX, 4096, 1000),
        ] {
            let count = admitted(Limits { iops, bandwidth }, len);
            assert!(count.abs_diff(expected) <= expected / 100, "{count} for {iops} IOPS, {bandwidth} B/s");
        }
    }
}
