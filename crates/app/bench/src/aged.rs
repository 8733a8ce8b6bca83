//! `bench --suite aged`: what requests cost on large and on aged disks, as counts that do not depend on the machine.
//!
//! The store is the real one, on a sparse device. No server runs, and nothing waits for a device.

mod device;
mod driver;
mod scene;

use super::report::{Goal, Line, print_table};
use super::{BenchArgs, raw_dir};
use anyhow::{Context as _, Result};
use cairn_command::report::Report;
use cairn_cs::settings::PROGRAM_BYTES;
use cairn_types::BLOCK_SIZE;
use driver::{Cost, Counts};
use scene::{Kind, Load, Measured, SMALL_READS, SMALL_WRITES, Scene};
use serde::Serialize;

const MIB: f64 = (1 << 20) as f64;
/// The loads on the largest store use 2 TiB of it.
const HOT_CHUNKS: u64 = 32_768;

/// What each request of one load has cost.
#[derive(Serialize)]
struct Row {
    store: &'static str,
    load: &'static str,
    device_reads: f64,
    device_writes: f64,
    /// For each byte of the request.
    written_bytes: f64,
    flushes: f64,
    cpu_us: f64,
    longest_step_ms: f64,
    checkpoints: u64,
}

impl Row {
    fn new(scene: &Scene, load: Load, cost: Cost) -> Self {
        let each = |total: u64| total as f64 / cost.counts.requests as f64;
        Self {
            store: scene.name,
            load: load.name,
            device_reads: each(cost.counts.reads),
            device_writes: each(cost.counts.writes),
            written_bytes: each(cost.counts.written_bytes) / (load.blocks as usize * BLOCK_SIZE) as f64,
            flushes: each(cost.counts.flushes),
            cpu_us: each(cost.counts.cpu.as_micros() as u64),
            longest_step_ms: cost.longest_step.as_secs_f64() * 1e3,
            checkpoints: cost.checkpoints,
        }
    }
}

/// What one opening has cost.
#[derive(Serialize)]
struct Opening {
    store: &'static str,
    after: &'static str,
    device_reads: u64,
    cpu_seconds: f64,
}

impl Opening {
    fn new(scene: &Scene, after: &'static str, counts: Counts) -> Self {
        Self { store: scene.name, after, device_reads: counts.reads, cpu_seconds: counts.cpu.as_secs_f64() }
    }
}

#[derive(Default, Serialize)]
struct Outcome {
    loads: Vec<Row>,
    openings: Vec<Opening>,
    targets: Vec<Line>,
}

pub fn run(args: &BenchArgs) -> Result<Report> {
    let percent = u64::from(args.scale);
    let scene = |name, size, limit: u64, kind| Scene { name, size, memory_bytes: limit - PROGRAM_BYTES, kind, percent };
    // The largest comes first, because the peak memory is that of the whole process.
    let scenes = [
        scene("15 TB", 15_000_000_000_000 / 100 * percent, 2 << 30, Kind::Cold { chunks: HOT_CHUNKS * percent / 100 }),
        scene("80 GiB", (80 << 30) / 100 * percent, 16 << 30, Kind::Warm),
        scene("500 MiB", 500 << 20, 128 << 20, Kind::Overwritten),
    ];
    if percent < 100 {
        eprintln!("note: the two large stores have {percent}% of the size in their names");
    }
    let dir = raw_dir(args);
    let mut outcome = Outcome::default();
    for scene in &scenes {
        eprintln!("measuring the store of {}", scene.name);
        let file = tempfile::tempfile_in(&dir).with_context(|| format!("create a file in {}", dir.display()))?;
        let measured = scene.measure(file);
        let measured = measured.with_context(|| format!("measure the store of {} in {}", scene.name, dir.display()))?;
        outcome.loads.extend(measured.loads.iter().map(|(load, cost)| Row::new(scene, *load, *cost)));
        outcome.openings.push(Opening::new(scene, "a stop", measured.open));
        outcome.openings.push(Opening::new(scene, "a crash", measured.open_after_crash));
        outcome.targets.extend(targets(scene, &measured));
    }
    Ok(Report::new(outcome, print))
}

fn targets(scene: &Scene, measured: &Measured) -> Vec<Line> {
    let row = |wanted: Load| {
        let (load, cost) = measured.loads.iter().find(|(load, _)| *load == wanted).expect("every load runs");
        Row::new(scene, *load, *cost)
    };
    let line = |name: &str, value, unit, target| {
        Line::new(&format!("{}: {name}", scene.name), value, unit, Goal::AtMost, target, String::new())
    };
    let writes = row(SMALL_WRITES);
    let with_program = |bytes: u64| (bytes + PROGRAM_BYTES) as f64 / MIB;
    match scene.kind {
        Kind::Overwritten => Vec::new(),
        Kind::Warm => vec![
            line("device reads for a 4 KiB read", row(SMALL_READS).device_reads, "", 1.05),
            line("device reads for a 4 KiB write", writes.device_reads, "", 0.05),
        ],
        Kind::Cold { .. } => vec![
            line("longest step under 4 KiB writes", writes.longest_step_ms, "ms", 5.0),
            line("bytes written for each byte", writes.written_bytes, "", 3.0),
            line("CPU time to open", measured.open.cpu.as_secs_f64(), "s", 3.0),
            line(
                "memory to open",
                measured.open_peak_bytes as f64 / MIB,
                "MiB",
                with_program(measured.memory_bytes_min),
            ),
            line("memory under load", measured.load_peak_bytes as f64 / MIB, "MiB", with_program(scene.memory_bytes)),
        ],
    }
}

fn print(outcome: Outcome) {
    println!("store    each request            reads   writes  bytes/byte  flushes   cpu us  longest step ms");
    for row in &outcome.loads {
        println!(
            "{:<9}{:<21}{:>8.2}{:>9.2}{:>12.2}{:>9.4}{:>9.1}{:>17.2}",
            row.store,
            row.load,
            row.device_reads,
            row.device_writes,
            row.written_bytes,
            row.flushes,
            row.cpu_us,
            row.longest_step_ms
        );
    }
    println!("\nstore    opening after           reads    cpu s");
    for opening in &outcome.openings {
        println!("{:<9}{:<21}{:>8}{:>9.2}", opening.store, opening.after, opening.device_reads, opening.cpu_seconds);
    }
    println!();
    print_table(&outcome.targets);
}
