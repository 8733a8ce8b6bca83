//! The token buckets of one class of operations: reads, writes, or both.

use cairn_types::Duration;
use cairn_wire::mds::catalog::Limits;

/// The capacity of a bucket without a burst, as time at its rate. It compensates for timers that fire late.
const SLACK: Duration = Duration::from_millis(50);
const NANOS: i128 = 1_000_000_000;

/// An operation may start while the balance is not negative; a large one leaves a debt.
#[derive(Default)]
struct Bucket {
    /// Tokens per second; zero for no limit.
    rate: u64,
    /// In billionths of a token.
    balance: i128,
    /// What it can save up for a burst, in the same unit.
    credit_max: i128,
}

fn tokens(rate: u64, time: Duration) -> i128 {
    i128::from(rate).saturating_mul(time.as_nanos() as i128)
}

impl Bucket {
    /// A new burst starts with its full credit. No other change adds any, since each look at the metadata sets it.
    fn set(&mut self, rate: u64, credit_max: i128) {
        if rate == 0 || (self.credit_max == 0 && credit_max > 0) {
            self.balance = credit_max;
        }
        self.rate = rate;
        self.credit_max = credit_max;
    }

    fn refill(&mut self, elapsed: Duration) {
        if self.rate > 0 {
            let capacity = tokens(self.rate, SLACK).saturating_add(self.credit_max);
            self.balance = self.balance.saturating_add(tokens(self.rate, elapsed)).min(capacity);
        }
    }

    fn charge(&mut self, count: u64) {
        if self.rate > 0 {
            self.balance -= i128::from(count) * NANOS;
        }
    }

    fn wait(&self) -> Duration {
        if self.balance >= 0 {
            return Duration::ZERO;
        }
        Duration::from_nanos(u64::try_from(self.balance.unsigned_abs().div_ceil(self.rate.into())).unwrap_or(u64::MAX))
    }
}

/// One limit. The credit of `sustained` bounds the length of a burst, and `peak` its rate.
#[derive(Default)]
struct Meter {
    sustained: Bucket,
    peak: Bucket,
}

impl Meter {
    fn set(&mut self, rate: u64, burst: u64, length: Duration) {
        let peak = if rate > 0 && burst > rate { burst } else { 0 };
        self.sustained.set(rate, tokens(peak.saturating_sub(rate), length));
        self.peak.set(peak, 0);
    }

    fn charge(&mut self, count: u64) {
        self.sustained.charge(count);
        self.peak.charge(count);
    }

    fn wait(&self) -> Duration {
        self.sustained.wait().max(self.peak.wait())
    }
}

#[derive(Default)]
pub(super) struct Budget {
    operations: Meter,
    bytes: Meter,
}

impl Budget {
    pub fn set(&mut self, limits: Limits, burst: Limits, length: Duration) {
        self.operations.set(limits.iops, burst.iops, length);
        self.bytes.set(limits.bandwidth, burst.bandwidth, length);
    }

    pub fn refill(&mut self, elapsed: Duration) {
        for meter in [&mut self.operations, &mut self.bytes] {
            meter.sustained.refill(elapsed);
            meter.peak.refill(elapsed);
        }
    }

    /// Charges one operation that moves `size` bytes.
    pub fn charge(&mut self, size: u64) {
        self.operations.charge(1);
        self.bytes.charge(size);
    }

    /// The time until the next operation may start.
    pub fn wait(&self) -> Duration {
        self.operations.wait().max(self.bytes.wait())
    }
}
