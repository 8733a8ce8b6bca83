//! Metric reports: what a collector reads from the metadata leader.

use crate::alloc::measured;
use crate::{Bound, Seeds, Shape, Target, seed, unsealed};
use cairn_metrics::{Kind, Meter, Report, gauge};
use cairn_types::{Instant, VolumeId};

pub const TARGET: Target = Target {
    name: "metric_report",
    covers: "the metric report of a server or client",
    entry: "cairn_metrics::Report::decode",
    shape: Shape::Bytes,
    bound: Bound { base: 64 << 10, factor: 256, why: "a volume without counts takes 9 bytes and decodes to 856" },
    run,
    seal: unsealed,
    seeds,
};

fn run(bytes: &[u8]) {
    if let Ok(report) = measured(bytes.len(), || Report::decode(bytes)) {
        assert_eq!(Report::decode(&report.encode()), Ok(report), "a report survives the trip");
    }
}

fn seeds() -> Seeds {
    let mut meter = Meter::new(Instant(0));
    meter.begin(Instant(0));
    meter.end(Instant(300_000), Instant(0), Kind::Write, Some(4096));
    let figures = meter.sample(Instant(1_000_000_000));
    let volumes = vec![(VolumeId(7), figures.clone())];
    let client = Report { build: "1".to_owned(), gauges: [(gauge::RUN.to_owned(), 9)].into(), figures, volumes };
    vec![seed("idle", Report::default().encode()), seed("client", client.encode())]
}
