//! The report that a process sends each second. Format: `docs/formats/metrics.md`.
//!
//! Values travel with their names. A reader skips names that it does not know and takes missing ones as zero, so a
//! release can add values without a new version.

use crate::counters::{BOUNDS_US, Counter, Counters, Kind, Totals, bucket_of};
use crate::meter::{Figures, Span};
use cairn_types::{ClientId, CsId, MdsId, VolumeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

const VERSION: u8 = 1;
/// Most volumes in one report.
pub const VOLUMES_MAX: usize = 1000;

/// Names of the values in [`Report::gauges`].
pub mod gauge {
    /// Milliseconds since the process began to report.
    pub const UPTIME_MS: &str = "uptime_ms";
    /// Resident memory of the process.
    pub const MEMORY_BYTES: &str = "memory_bytes";
    /// How long a chunk server would take to send all its data to a rebuild.
    pub const REBUILD_SECONDS: &str = "rebuild_seconds";
    /// A random number that changes whenever the counters start again from zero.
    pub const RUN: &str = "run";
    /// Links of the process that use rings in shared memory.
    pub const RING_LINKS: &str = "ring_links";
    /// Links of the process that link threads drive.
    pub const OFFLOADED_LINKS: &str = "offloaded_links";
    /// Frames that the process has received through link threads.
    pub const OFFLOADED_FRAMES: &str = "offloaded_frames";
    /// Panics that have ended a request or a connection, but not the process.
    pub const ISOLATED_PANICS: &str = "isolated_panics";
    /// 1 when a chunk server uses direct I/O.
    pub const DIRECT_IO: &str = "direct_io";
    /// Bytes in a chunk server's journal that are not on its main disk yet; absent without a journal.
    pub const JOURNAL_BYTES: &str = "journal_bytes";
    /// The memory that a chunk server keeps to.
    pub const MEMORY_LIMIT_BYTES: &str = "memory_limit_bytes";
    /// Times that a chunk server has found a leaf of its index in memory.
    pub const INDEX_HITS: &str = "index_hits";
    /// Times that it has waited for one to be read.
    pub const INDEX_MISSES: &str = "index_misses";
    /// Seconds within which a chunk server is to scrub all its replicas; absent without a period.
    pub const SCRUB_PERIOD_SECONDS: &str = "scrub_period_seconds";
    /// Seconds that its present pass will have taken if it goes on at full rate; absent while it does not scrub.
    pub const SCRUB_PASS_SECONDS: &str = "scrub_pass_seconds";
    /// Bytes that a chunk server's compaction has moved.
    pub const COMPACTED_BYTES: &str = "compacted_bytes";
    /// Bytes that it may move in a day.
    pub const COMPACTION_BUDGET_BYTES: &str = "compaction_budget_bytes";
    /// How far its present pass has come; absent between passes.
    pub const COMPACTION_PERCENT: &str = "compaction_percent";
    /// The share of a chunk server's free space that is not in long runs.
    pub const FREE_FRAGMENTED_PERCENT: &str = "free_fragmented_percent";
    /// Bytes that a chunk server has discarded.
    pub const DISCARDED_BYTES: &str = "discarded_bytes";
    /// The size of the copy of a chunk server's index on its journal's device; zero without one.
    pub const INDEX_COPY_BYTES: &str = "index_copy_bytes";
    /// Milliseconds since this metadata server was elected; absent on a follower.
    pub const LEADER_MS: &str = "leader_ms";
    /// Commands that this metadata server has committed as the leader.
    pub const COMMITS: &str = "commits";
    pub const LOG_BYTES: &str = "log_bytes";
    /// Reads of the state that this metadata server has answered.
    pub const READS: &str = "reads";
    /// Age of the oldest proposal of a metadata leader that is not applied yet.
    pub const BACKLOG_MS: &str = "backlog_ms";
    /// Calls that this metadata server has refused for overload.
    pub const REFUSED_CALLS: &str = "refused_calls";
    /// Calls of limited hosts that it has refused.
    pub const DENIED_CALLS: &str = "denied_calls";
    /// Sessions that this metadata server has ended early for a successor.
    pub const TAKE_OVERS: &str = "take_overs";
}

/// Who sends a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// A chunk server; its figures are those of its disk.
    Cs(CsId),
    /// A metadata server; its figures are those of its log.
    Mds(MdsId),
    /// A client; its figures are those of its users' operations.
    Client(ClientId),
    /// The S3 gateway that is this client; its figures are those of its HTTP requests.
    S3(ClientId),
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cs(cs) => write!(f, "cs/{}", cs.0),
            Self::Mds(mds) => write!(f, "mds/{}", mds.0),
            Self::Client(client) => write!(f, "client/{}", client.0),
            Self::S3(client) => write!(f, "s3/{}", client.0),
        }
    }
}

impl Source {
    /// The source with this name; none for a kind that this release does not know.
    pub fn parse(name: &str) -> Option<Self> {
        match name.split_once('/')? {
            ("cs", id) => Some(Self::Cs(CsId(id.parse().ok()?))),
            ("mds", id) => Some(Self::Mds(MdsId(id.parse().ok()?))),
            ("client", id) => Some(Self::Client(ClientId(id.parse().ok()?))),
            ("s3", id) => Some(Self::S3(ClientId(id.parse().ok()?))),
            _ => None,
        }
    }
}

/// What one process says each second.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The version of its program.
    pub build: String,
    /// Present values, by the names in [`gauge`].
    pub gauges: BTreeMap<String, u64>,
    pub figures: Figures,
    /// A client's volumes that are in use, the busiest first.
    pub volumes: Vec<(VolumeId, Figures)>,
}

/// Why the body of a report cannot be read.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// It was written by a later release.
    #[error("the metric report has the unknown version {0}")]
    Version(u8),
    /// It is not a report.
    #[error("the metric report is malformed")]
    Malformed,
}

/// A report as it is sent. It is public for the schema lock.
#[derive(Serialize, Deserialize)]
pub struct Body<'a> {
    build: &'a str,
    gauges: Vec<(&'a str, u64)>,
    counter_names: Vec<&'a str>,
    histogram_names: Vec<&'a str>,
    bounds_us: Vec<u64>,
    process: Row,
    volumes: Vec<(u64, Row)>,
}

#[derive(Serialize, Deserialize)]
struct Row {
    total: Vec<u64>,
    histograms: Vec<Vec<u64>>,
    /// Elapsed time, longest latency and counters.
    second: (u64, u64, Vec<u64>),
    window: (u64, u64, Vec<u64>),
}

/// Trailing zeros are left out.
fn trimmed(values: &[u64]) -> Vec<u64> {
    values[..values.iter().rposition(|value| *value != 0).map_or(0, |last| last + 1)].to_vec()
}

impl Row {
    fn of(figures: &Figures) -> Self {
        let span = |span: &Span| (span.elapsed_us, span.latency_max_us, trimmed(span.counters.values()));
        Self {
            total: trimmed(figures.total.counters.values()),
            histograms: figures.total.buckets.iter().map(|buckets| trimmed(buckets)).collect(),
            second: span(&figures.second),
            window: span(&figures.window),
        }
    }
}

/// What the positions in the rows of one report mean here.
struct Columns {
    counters: Vec<Option<Counter>>,
    histograms: Vec<Option<Kind>>,
    buckets: Vec<usize>,
}

impl Columns {
    fn of(body: &Body<'_>) -> Self {
        fn find<T: Copy>(names: &[&str], known: &[(T, &str)]) -> Vec<Option<T>> {
            names.iter().map(|name| known.iter().find(|(_, it)| it == name).map(|(found, _)| *found)).collect()
        }
        Self {
            counters: find(&body.counter_names, Counter::ALL),
            histograms: find(&body.histogram_names, &Kind::TIMED),
            buckets: body.bounds_us.iter().chain([&u64::MAX]).map(|bound| bucket_of(*bound)).collect(),
        }
    }

    fn counters(&self, values: &[u64]) -> Counters {
        let mut counters = Counters::default();
        for (counter, value) in self.counters.iter().zip(values) {
            counter.iter().for_each(|counter| counters.set(*counter, *value));
        }
        counters
    }

    fn figures(&self, row: &Row) -> Figures {
        let mut total = Totals { counters: self.counters(&row.total), ..Totals::default() };
        for (kind, counts) in self.histograms.iter().zip(&row.histograms) {
            let Some(kind) = kind else { continue };
            for (bucket, count) in self.buckets.iter().zip(counts) {
                let sum = &mut total.buckets[*kind as usize][*bucket];
                *sum = sum.wrapping_add(*count);
            }
        }
        let span = |(elapsed_us, latency_max_us, values): &(u64, u64, Vec<u64>)| Span {
            elapsed_us: *elapsed_us,
            latency_max_us: *latency_max_us,
            counters: self.counters(values),
        };
        Figures { total, second: span(&row.second), window: span(&row.window) }
    }
}

impl Report {
    /// The body for `ServiceRequest::Report`.
    pub fn encode(&self) -> Vec<u8> {
        let body = Body {
            build: &self.build,
            gauges: self.gauges.iter().map(|(name, value)| (name.as_str(), *value)).collect(),
            counter_names: Counter::ALL.iter().map(|(_, name)| *name).collect(),
            histogram_names: Kind::TIMED.iter().map(|(_, name)| *name).collect(),
            bounds_us: BOUNDS_US.to_vec(),
            process: Row::of(&self.figures),
            volumes: self.volumes.iter().map(|(id, figures)| (id.0, Row::of(figures))).collect(),
        };
        postcard::to_vec(&(VERSION, body)).expect("a report is serializable")
    }

    /// Reads a body. Volumes beyond [`VOLUMES_MAX`] are left out.
    ///
    /// # Errors
    /// [`DecodeError`].
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let body: Body<'_> = match bytes.split_first() {
            Some((&VERSION, rest)) => postcard::from_bytes(rest).map_err(|_| DecodeError::Malformed)?,
            Some((other, _)) => return Err(DecodeError::Version(*other)),
            None => return Err(DecodeError::Malformed),
        };
        let columns = Columns::of(&body);
        let volumes = body.volumes.iter().take(VOLUMES_MAX);
        Ok(Self {
            build: body.build.to_owned(),
            gauges: body.gauges.iter().map(|(name, value)| ((*name).to_owned(), *value)).collect(),
            figures: columns.figures(&body.process),
            volumes: volumes.map(|(id, row)| (VolumeId(*id), columns.figures(row))).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Meter;
    use cairn_types::Instant;

    #[test]
    fn a_report_arrives_as_it_was_sent_and_a_truncated_one_is_refused() {
        let mut meter = Meter::new(Instant(0));
        meter.begin(Instant(5));
        meter.end(Instant(20_000_000_000), Instant(5), Kind::Write, Some(512));
        let figures = meter.sample(Instant(21_000_000_000));
        let volumes = vec![(VolumeId(7), figures.clone())];
        let report = Report { build: "1".into(), gauges: [(gauge::RUN.to_owned(), 3)].into(), figures, volumes };
        let body = report.encode();
        assert_eq!(Report::decode(&body), Ok(report));
        (0..body.len()).for_each(|len| assert_eq!(Report::decode(&body[..len]), Err(DecodeError::Malformed)));
        assert_eq!(Report::decode(&[2]), Err(DecodeError::Version(2)));
    }

    #[test]
    fn unknown_names_are_skipped_and_other_buckets_are_merged() {
        let body = b"\x01\x01b\x00\x02\x03new\x06writes\x02\x04trim\x04read\x02\x0a\x14\
            \x02\x09\x05\x02\x01\x08\x03\x01\x02\x04\x64\x07\x02\x00\x01\x00\x00\x00\x00";
        let Figures { total, second, .. } = Report::decode(body).unwrap().figures;
        assert_eq!((total.counters[Counter::Writes], total.counters[Counter::Reads]), (5, 0));
        assert_eq!((total.buckets[0][0], total.buckets[0][16], total.buckets[1][0]), (3, 4, 0));
        assert_eq!((second.elapsed_us, second.latency_max_us, second.counters[Counter::Writes]), (100, 7, 1));
    }

    #[test]
    fn a_source_is_found_by_its_name() {
        for source in [Source::Cs(CsId(1025)), Source::Mds(MdsId(1)), Source::Client(ClientId(9))] {
            assert_eq!(Source::parse(&source.to_string()), Some(source));
        }
        assert_eq!((Source::parse("cs/x"), Source::parse("witness/1")), (None, None));
    }
}
