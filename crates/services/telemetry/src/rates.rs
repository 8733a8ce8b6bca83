//! Counters as rates per second, in a form that can be summed over disks or clients.

use cairn_metrics::{Counter, Span};

macro_rules! rates {
    ($($field:ident = $counter:ident / $unit:literal: $doc:literal,)*) => {
        /// Averages over a period.
        #[derive(Clone, Copy, Debug, Default, PartialEq)]
        pub struct Rates {
            $(#[doc = $doc] pub $field: f64,)*
            /// The longest read, write or flush.
            pub latency_max_us: u64,
        }

        impl From<&Span> for Rates {
            fn from(span: &Span) -> Self {
                let per_second = if span.elapsed_us == 0 { 0.0 } else { 1e6 / span.elapsed_us as f64 };
                Self {
                    $($field: span.counters[Counter::$counter] as f64 * per_second / $unit,)*
                    latency_max_us: span.latency_max_us,
                }
            }
        }

        impl std::ops::AddAssign for Rates {
            fn add_assign(&mut self, other: Self) {
                $(self.$field += other.$field;)*
                self.latency_max_us = self.latency_max_us.max(other.latency_max_us);
            }
        }
    };
}

rates! {
    read_iops = Reads / 1.0: "Reads per second.",
    write_iops = Writes / 1.0: "Writes per second.",
    flush_iops = Flushes / 1.0: "Flushes per second.",
    read_bytes_per_s = ReadBytes / 1.0: "Bytes read per second.",
    write_bytes_per_s = WriteBytes / 1.0: "Bytes written per second.",
    read_us_per_s = ReadNs / 1e3: "Microseconds of read latency per second.",
    write_us_per_s = WriteNs / 1e3: "Microseconds of write latency per second.",
    flush_us_per_s = FlushNs / 1e3: "Microseconds of flush latency per second.",
    errors_per_s = Errors / 1.0: "Failed operations per second.",
    unaligned_writes_per_s = UnalignedWrites / 1.0: "Writes per second that need a read-modify-write.",
    repair_read_bytes_per_s = RepairReadBytes / 1.0: "Bytes per second read for rebuilds.",
    repair_write_bytes_per_s = RepairWriteBytes / 1.0: "Bytes per second written by rebuilds.",
    queue_depth = QueueNs / 1e9: "Average number of operations in progress.",
    busy = BusyNs / 1e9: "Share of the time with an operation in progress; in a sum it can exceed 1.",
    cpu = CpuNs / 1e9: "CPU time per second; 1 is one core.",
}

fn average(us_per_s: f64, iops: f64) -> Option<f64> {
    (iops > 0.0).then(|| us_per_s / iops)
}

impl Rates {
    /// Reads and writes per second.
    pub fn iops(&self) -> f64 {
        self.read_iops + self.write_iops
    }

    /// Average latency of reads; none without reads.
    pub fn read_latency_us(&self) -> Option<f64> {
        average(self.read_us_per_s, self.read_iops)
    }

    /// Average latency of writes; none without writes.
    pub fn write_latency_us(&self) -> Option<f64> {
        average(self.write_us_per_s, self.write_iops)
    }

    /// Average latency of flushes; none without flushes.
    pub fn flush_latency_us(&self) -> Option<f64> {
        average(self.flush_us_per_s, self.flush_iops)
    }

    /// Average latency of reads, writes and flushes together; none without any.
    pub fn latency_us(&self) -> Option<f64> {
        average(self.read_us_per_s + self.write_us_per_s + self.flush_us_per_s, self.iops() + self.flush_iops)
    }
}

/// I/O figures as the API and `-o json` show them. A latency is null without operations of its kind.
#[derive(Clone, Copy, Debug, PartialEq, serde::Serialize, utoipa::ToSchema)]
#[schema(as = IoFigures)]
pub struct Io {
    pub read_iops: f64,
    pub write_iops: f64,
    pub flush_iops: f64,
    pub read_bytes_per_s: f64,
    pub write_bytes_per_s: f64,
    pub read_latency_us: Option<f64>,
    pub write_latency_us: Option<f64>,
    pub flush_latency_us: Option<f64>,
    pub latency_max_us: u64,
    pub errors_per_s: f64,
    /// Average number of operations in progress.
    pub queue_depth: f64,
    /// Share of the time with an operation in progress. It is a sum over the disks of a host or over all clients.
    pub busy: f64,
}

impl From<&Rates> for Io {
    fn from(rates: &Rates) -> Self {
        let round = |value: f64| (value * 1000.0).round() / 1000.0;
        Self {
            read_iops: round(rates.read_iops),
            write_iops: round(rates.write_iops),
            flush_iops: round(rates.flush_iops),
            read_bytes_per_s: rates.read_bytes_per_s.round(),
            write_bytes_per_s: rates.write_bytes_per_s.round(),
            read_latency_us: rates.read_latency_us().map(round),
            write_latency_us: rates.write_latency_us().map(round),
            flush_latency_us: rates.flush_latency_us().map(round),
            latency_max_us: rates.latency_max_us,
            errors_per_s: round(rates.errors_per_s),
            queue_depth: round(rates.queue_depth),
            busy: round(rates.busy),
        }
    }
}
