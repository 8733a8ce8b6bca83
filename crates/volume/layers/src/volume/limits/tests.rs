//! The rates that the limits allow, in simulated time.

use super::*;
use cairn_env::Buf;
use cairn_wire::mds::qos::Qos;

const GIB: u64 = 1 << 30;

fn limits(fixed: Limits, settings: &[(&str, u64)], size: u64) -> EffectiveLimits {
    let qos = Qos(settings.iter().map(|(key, value)| ((*key).to_owned(), *value)).collect());
    qos.check().unwrap();
    qos.effective(fixed, size)
}

fn iops(iops: u64) -> Limits {
    Limits { iops, bandwidth: 0 }
}

fn read(offset: u64) -> BlockOp {
    BlockOp::Read { offset, len: 4096 }
}

fn write(offset: u64) -> BlockOp {
    BlockOp::Write { offset, data: Buf::copy_from(&[1; 4096]), fua: false }
}

/// Submits each operation again as soon as it starts. Its timers fire up to 3 ms late.
struct Guest {
    queue: Queue,
    now: Instant,
}

impl Guest {
    fn new(limits: &EffectiveLimits, ops: &[BlockOp]) -> Self {
        let mut queue = Queue::default();
        queue.set_limits(limits);
        for op in ops {
            queue.push(op.clone(), Box::new(|_| ()));
        }
        Self { queue, now: Instant(0) }
    }

    /// Runs for a while, in which the numbers of reads and of writes must be within 1 % of `expected`.
    #[track_caller]
    fn expect(&mut self, seconds: u64, expected: [u64; 2]) {
        let end = self.now + Duration::from_secs(seconds);
        let mut counts = [0u64; 2];
        while self.now < end {
            match self.queue.next(self.now) {
                Next::Start(op, done) => {
                    counts[usize::from(matches!(op, BlockOp::Write { .. }))] += 1;
                    self.queue.push(op, done);
                }
                Next::Wait(wait) => self.now = self.now + wait + Duration::from_millis((counts[0] + counts[1]) % 4),
                Next::Idle => panic!("an operation was lost"),
            }
        }
        let is_close = counts.iter().zip(expected).all(|(count, expected)| count.abs_diff(expected) <= expected / 100);
        assert!(is_close, "{counts:?}, expected {expected:?}");
    }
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
        let limits = limits(Limits { iops, bandwidth }, &[], GIB);
        Guest::new(&limits, &[BlockOp::Read { offset: 0, len }]).expect(10, [expected, 0]);
    }
}

#[test]
fn reads_and_writes_have_their_own_limits_and_share_the_total() {
    let guest = |total, settings| Guest::new(&limits(iops(total), settings, GIB), &[read(0), write(4096)]);
    guest(0, &[("read_iops_limit", 900), ("write_iops_limit", 50)]).expect(10, [9000, 500]);
    guest(0, &[("read_bandwidth_limit", 1 << 20), ("write_bandwidth_per_gib", 4 << 20)]).expect(10, [2560, 10_240]);
    guest(500, &[("write_iops_limit", 100)]).expect(10, [4000, 1000]);
    guest(500, &[]).expect(10, [2500, 2500]);
}

#[test]
fn a_limit_for_each_gib_follows_the_size_up_to_the_fixed_one() {
    let at = |size| limits(iops(1000), &[("iops_per_gib", 30)], size).total.iops;
    assert_eq!([4096, 5 * GIB / 2, 10 * GIB, 100 * GIB].map(at), [30, 75, 300, 1000]);
    assert_eq!(limits(iops(0), &[("read_iops_per_gib", u64::MAX)], 1 << 62).read.iops, u64::MAX);
}

#[test]
fn a_burst_lasts_for_its_time_and_is_earned_back_below_the_limit() {
    let limits = limits(iops(100), &[("burst_iops", 1100), ("burst_seconds", 20)], GIB);
    let mut guest = Guest::new(&limits, &[read(0)]);
    guest.expect(20, [22_000, 0]);
    guest.queue.set_limits(&limits);
    guest.expect(20, [2000, 0]);
    guest.now = guest.now + Duration::from_secs(100);
    guest.expect(10, [11_000, 0]);
    guest.expect(20, [2000, 0]);
    guest.now = guest.now + Duration::from_secs(100_000);
    guest.expect(40, [24_000, 0]);
}

#[test]
fn a_burst_below_the_limit_changes_nothing_and_a_removed_one_ends_at_once() {
    Guest::new(&limits(iops(500), &[("burst_iops", 100)], GIB), &[read(0)]).expect(10, [5000, 0]);
    let mut guest = Guest::new(&limits(iops(500), &[("burst_iops", 2000)], GIB), &[read(0)]);
    guest.expect(5, [10_000, 0]);
    guest.queue.set_limits(&limits(iops(500), &[], GIB));
    guest.expect(10, [5000, 0]);
}

#[test]
fn a_read_does_not_pass_a_write_that_it_overlaps() {
    let limits = limits(iops(0), &[("write_iops_limit", 1)], GIB);
    let mut queue = Guest::new(&limits, &[write(0), write(8192), read(4096), read(8000)]).queue;
    let mut started_at = |seconds| {
        let mut offsets = Vec::new();
        while let Next::Start(BlockOp::Read { offset, .. } | BlockOp::Write { offset, .. }, _) =
            queue.next(Instant(0) + Duration::from_secs(seconds))
        {
            offsets.push(offset);
        }
        offsets
    };
    assert_eq!(started_at(0), [0, 4096]);
    assert_eq!(started_at(1), [8192, 8000]);
}

#[test]
fn lifting_the_limits_starts_what_waits_and_then_removes_the_queue() {
    let limiter = Limiter::default();
    let limited = limits(iops(1), &[], GIB);
    limiter.queue.replace(Some(Box::new(Guest::new(&limited, &[read(0), read(0)]).queue)));
    assert!(matches!(limiter.next(Instant(0)), Next::Start(..)));
    assert!(matches!(limiter.next(Instant(0)), Next::Wait(_)));
    let unlimited = limits(iops(0), &[("burst_iops", 5)], GIB);
    limiter.set(&unlimited);
    assert!(matches!(limiter.next(Instant(0)), Next::Start(..)));
    limiter.set(&unlimited);
    assert!(limiter.queue.borrow().is_none());
}
