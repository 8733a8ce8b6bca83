//! The suite `paths`: each way to a volume in the shapes of the core suite, for each topology.

use super::history::History;
use super::load::Shape;
use super::paths::{self, Measurement, Path};
use super::report::{Goal, Line, print_table};
use super::topology::{Hosts, Topology};
use super::{BenchArgs, awake, raw_dir, suite};
use anyhow::{Context, Result};
use cairn_command::context::Context as Cluster;
use cairn_command::exit::usage;
use cairn_command::report::Report;
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use serde::Serialize;
use std::time::Duration;

const SIZE_DEFAULT: u64 = 256 << 20;
const SECONDS_DEFAULT: u64 = 3;
const TOPOLOGIES_DEFAULT: [Topology; 2] = [Topology::Hyperconverged, Topology::Remote];

/// One shape in one topology. What is not known of a named cluster is none.
#[derive(Serialize)]
struct Row {
    #[serde(flatten)]
    line: Line,
    keep_awake: bool,
    load: &'static str,
    topology: Option<Topology>,
    history: History,
    tmpfs: Option<bool>,
    library: Measurement,
    vhost: Measurement,
    nbd: Measurement,
    attached: Measurement,
}

/// Runs the suite, in a quickstart cluster of its own when no cluster is named.
pub fn run(cluster: &Cluster, args: &BenchArgs) -> Result<Report> {
    let size = args.size.unwrap_or(SIZE_DEFAULT);
    let seconds = args.runtime.unwrap_or(SECONDS_DEFAULT);
    let topologies = if args.topology.is_empty() { &TOPOLOGIES_DEFAULT[..] } else { &args.topology[..] };
    let history = args.history.unwrap_or(History::Fresh);
    if size < 1 << 20 {
        return Err(usage("--suite paths needs a --size of 1M or more"));
    }
    if let Some((_, twice)) = topologies.iter().enumerate().find(|(index, it)| topologies[..*index].contains(it)) {
        return Err(usage(format!("--topology names {} twice", twice.word())));
    }
    if !cluster.is_named() {
        let list = topologies.iter().map(|topology| topology.word()).collect::<Vec<_>>().join(",");
        let size = size.to_string();
        let seconds = seconds.to_string();
        let options = ["--size", &size, "--runtime", &seconds, "--topology", &list, "--history", history.word()];
        let words = [&["bench", "--suite", "paths"][..], &options].concat();
        // The other topologies bring their own chunk servers.
        let stores: &[&str] = if topologies.contains(&Topology::Unix) { &[] } else { &["--cs-size", "512M"] };
        return suite::run_in_quickstart(cluster, args, &[&["--no-mount"], stores].concat(), &words);
    }
    let duration = Duration::from_secs(seconds.max(1));
    let mut rows = Vec::new();
    if suite::is_in_own_quickstart() {
        for &topology in topologies {
            eprintln!("{}: {}", topology.word(), topology.description());
            let hosts = Hosts::start(cluster, topology, &raw_dir(args), history.stored_bytes(size))?;
            suite::wait_until_settled();
            // The first topology has the names of a run with only one.
            let suffix = if rows.is_empty() { String::new() } else { format!(", {}", topology.word()) };
            let tmpfs = Some(statfs(&raw_dir(args))?.filesystem_type() == TMPFS_MAGIC);
            let measured = compare(cluster, args, size, duration, hosts.as_ref(), &suffix)?;
            rows.extend(measured.into_iter().map(|row| Row { topology: Some(topology), tmpfs, ..row }));
        }
    } else if args.topology.is_empty() && args.history.is_none() {
        rows = compare(cluster, args, size, duration, None, "")?;
    } else {
        let option = if args.history.is_some() { "--history" } else { "--topology" };
        return Err(usage(format!("{option} needs a temporary cluster; leave out -c, and unset CAIRN_CLUSTER")));
    }
    Ok(Report::new(rows, |rows| print(&rows)))
}

fn compare(
    cluster: &Cluster,
    args: &BenchArgs,
    size: u64,
    duration: Duration,
    hosts: Option<&Hosts>,
    suffix: &str,
) -> Result<Vec<Row>> {
    let keep_awake = awake::hold();
    let history = args.history.unwrap_or(History::Fresh);
    let mut loads = suite::shapes();
    history.order(&mut loads);
    let rows = |names: &[String], span: u64| {
        let row = |(load, shape): (&'static str, Shape)| {
            let shape = Shape { duration, ..shape };
            eprintln!("{load}");
            let measure = |path: Path, label: &str| {
                let measured = paths::measure(cluster, path, names, &shape, span, hosts);
                let measured = measured.with_context(|| format!("{load}: {label}"))?;
                eprintln!("  {label:<8}{}   wake-ups {:.2}/op", measured.figures, measured.wakeups);
                anyhow::Ok(measured)
            };
            let library = measure(Path::Library, "library")?;
            let vhost = measure(Path::Vhost, "vhost")?;
            let nbd = measure(Path::Nbd, "NBD")?;
            let attached = measure(Path::Attached, "attach")?;
            let rates = [&library, &vhost, &nbd].map(|measured| measured.figures.iops);
            let note = format!("op/s: library {:.0}, vhost {:.0}, NBD {:.0}", rates[0], rates[1], rates[2]);
            let share = 100.0 * rates[1] / rates[0];
            let line = Line::new(&format!("{load}: vhost{suffix}"), share, "%", Goal::AtLeast, 85.0, note);
            Ok(Row { line, keep_awake, load, topology: None, history, tmpfs: None, library, vhost, nbd, attached })
        };
        loads.into_iter().map(row).collect()
    };
    paths::with_volumes(cluster, args, size, hosts, |filled, span| {
        history.with(cluster, filled, span, |names| rows(names, span))
    })
}

fn print(rows: &[Row]) {
    println!("keep cores awake: {}", if awake::hold() { "on" } else { "off" });
    print_table(&rows.iter().map(|row| row.line.clone()).collect::<Vec<_>>());
    for group in rows.chunk_by(|a, b| a.topology == b.topology) {
        println!();
        if let Some(topology) = group[0].topology {
            let stores = if group[0].tmpfs == Some(true) { "tmpfs" } else { "disk" };
            println!("{}: {}; stores on {stores}", topology.word(), topology.description());
        }
        println!(
            "{:<26}{:<8}      op/s     MiB/s   mean us       p99     p99.9  cpu us/op    client    thread  \
             wake-ups/op    client",
            "load", "path"
        );
        for row in group {
            for (path, measured) in
                [("library", &row.library), ("vhost", &row.vhost), ("NBD", &row.nbd), ("attach", &row.attached)]
            {
                let Measurement { figures, wakeups, wakeups_client, cpu_thread_us } = measured;
                let thread = cpu_thread_us.map_or_else(|| "-".to_owned(), |us| format!("{us:.1}"));
                println!(
                    "{:<26}{path:<8}{:>10.0}{:>10.1}{:>10.1}{:>10.1}{:>10.1}{:>11.1}{:>10.1}{thread:>10}\
                     {wakeups:>13.2}{wakeups_client:>10.2}",
                    row.load,
                    figures.iops,
                    figures.bytes_per_second / f64::from(1 << 20),
                    figures.mean_us,
                    figures.p99_us,
                    figures.p999_us,
                    figures.cpu_us.unwrap_or(0.0),
                    figures.cpu_client_us.unwrap_or(0.0),
                );
            }
        }
    }
}
