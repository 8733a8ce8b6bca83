//! The counters and histograms that every source keeps. All of them wrap around at 2^64.

use std::ops::Index;

macro_rules! counters {
    ($($variant:ident = $name:literal: $doc:literal,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Counter {
            $(#[doc = $doc] $variant,)*
        }

        impl Counter {
            /// Every counter with its name in reports.
            pub const ALL: &[(Self, &str)] = &[$((Self::$variant, $name),)*];
        }
    };
}

counters! {
    Reads = "reads": "Completed reads.",
    ReadBytes = "read_bytes": "Bytes of successful reads.",
    ReadNs = "read_ns": "Sum of the latencies of reads.",
    Writes = "writes": "Completed writes.",
    WriteBytes = "write_bytes": "Bytes of successful writes.",
    WriteNs = "write_ns": "Sum of the latencies of writes.",
    Flushes = "flushes": "Completed flushes.",
    FlushNs = "flush_ns": "Sum of the latencies of flushes.",
    Discards = "discards": "Completed discards and requests to write zeros.",
    DiscardBytes = "discard_bytes": "Bytes that were discarded or zeroed.",
    Errors = "errors": "Operations that failed.",
    BusyNs = "busy_ns": "Time with at least one operation in progress.",
    QueueNs = "queue_ns": "The number of operations in progress, integrated over time.",
    UnalignedWrites = "unaligned_writes": "Writes that cover a block only in part, and so need a read-modify-write.",
    RepairReadBytes = "repair_read_bytes": "Bytes that a chunk server read for rebuilds on other servers.",
    RepairWriteBytes = "repair_write_bytes": "Bytes that a chunk server wrote for its own rebuilds.",
    CpuNs = "cpu_ns": "CPU time of the process.",
    PackedFiles = "packed_files": "Files that a client has stored in packs.",
    DirectoryHits = "directory_hits": "Queries that a client has answered under a directory lease.",
    DirectoryRecalls = "directory_recalls": "Directory leases that were recalled from a client.",
    ReplicaReads = "replica_reads": "Reads that chunk servers have served for a client.",
    LocalReads = "local_reads": "Reads that chunk servers on a client's own host have served for it.",
}

/// A value for each [`Counter`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters([u64; Counter::ALL.len()]);

impl Index<Counter> for Counters {
    type Output = u64;

    fn index(&self, counter: Counter) -> &u64 {
        &self.0[counter as usize]
    }
}

impl Counters {
    pub fn add(&mut self, counter: Counter, amount: u64) {
        self.set(counter, self[counter].wrapping_add(amount));
    }

    pub fn set(&mut self, counter: Counter, value: u64) {
        self.0[counter as usize] = value;
    }

    /// What was counted after `earlier`.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        Self(std::array::from_fn(|at| self.0[at].wrapping_sub(earlier.0[at])))
    }

    /// The values in the order of [`Counter::ALL`].
    pub fn values(&self) -> &[u64] {
        &self.0
    }
}

/// Upper bounds of the latency buckets in microseconds, inclusive. One more bucket takes the rest.
pub const BOUNDS_US: [u64; 16] = [
    50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000,
    10_000_000,
];
/// Number of buckets of a histogram.
pub const BUCKETS: usize = BOUNDS_US.len() + 1;

pub(crate) fn bucket_of(latency_us: u64) -> usize {
    BOUNDS_US.partition_point(|bound| *bound < latency_us)
}

/// The kinds of operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Read,
    Write,
    Flush,
    Discard,
}

impl Kind {
    /// The kinds that have a histogram, with their names, in the order of [`Totals::buckets`].
    pub const TIMED: [(Self, &str); 3] = [(Self::Read, "read"), (Self::Write, "write"), (Self::Flush, "flush")];

    /// Its counters of operations, bytes and time.
    pub fn counters(self) -> (Counter, Option<Counter>, Option<Counter>) {
        match self {
            Self::Read => (Counter::Reads, Some(Counter::ReadBytes), Some(Counter::ReadNs)),
            Self::Write => (Counter::Writes, Some(Counter::WriteBytes), Some(Counter::WriteNs)),
            Self::Flush => (Counter::Flushes, None, Some(Counter::FlushNs)),
            Self::Discard => (Counter::Discards, Some(Counter::DiscardBytes), None),
        }
    }
}

/// All that was counted since a meter was created.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    pub counters: Counters,
    /// Operations by latency, for each of [`Kind::TIMED`]. The buckets are not cumulative.
    pub buckets: [[u64; BUCKETS]; Kind::TIMED.len()],
}

impl Totals {
    /// Adds what was counted between `earlier` and `later`.
    pub fn add_change(&mut self, earlier: &Self, later: &Self) {
        fn add(sums: &mut [u64], earlier: &[u64], later: &[u64]) {
            for ((sum, earlier), later) in sums.iter_mut().zip(earlier).zip(later) {
                *sum = sum.wrapping_add(later.wrapping_sub(*earlier));
            }
        }
        add(&mut self.counters.0, &earlier.counters.0, &later.counters.0);
        add(self.buckets.as_flattened_mut(), earlier.buckets.as_flattened(), later.buckets.as_flattened());
    }
}
