//! Memory of every process while data grows: what leaks shows in minutes.

use super::report::{Goal, Line};
use super::temporary::Temporaries;
use super::{cpu, interrupt, load};
use anyhow::{Context, Result};
use cairn_command::context::Context as Cluster;
use cairn_env::BufMut;
use cairn_env::block::BlockOp;
use cairn_stdx::Rng;
use cairn_wire::mds::VolumeOptions;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// What is written in each round, flushed: to a file of its own, and further on in a volume.
const FILE_BYTES: usize = 2 << 20;
const VOLUME_BYTES: u64 = 1 << 20;
const ROUND: Duration = Duration::from_secs(1);
/// Part of the volume that is written; then it is overwritten.
const SPAN: u64 = 1 << 30;
const VOLUME: &str = "bench-growth";
/// What allocators, caches and the index may add in the last third, MiB.
const SLACK_MIB: f64 = 8.0;

/// Writes for some seconds and judges by how much any process was larger in the last third than in the one before.
pub fn line(
    cluster: &Cluster,
    temporaries: &Temporaries,
    mount: Option<&Path>,
    seconds: u64,
    lines: &mut Vec<Line>,
) -> Result<()> {
    let processes = cpu::servers(&["mds", "cs", "mount", "nbd"]);
    let mib = |pid: u32| cpu::rss_bytes(pid) as f64 / 1048576.0;
    let dir = mount.map(|mount| mount.join(format!("bench-growth-{}", std::process::id())));
    dir.iter().try_for_each(|dir| temporaries.create_dir(dir))?;
    let samples: Vec<Vec<f64>> = cluster.block_on(async |client| {
        temporaries.create_volume(&client, VOLUME, SPAN, VolumeOptions::default()).await?;
        let volume = load::open(&client, VOLUME).await?;
        let mut bytes = BufMut::zeroed(FILE_BYTES);
        Rng::new(17).fill(&mut bytes);
        let bytes = bytes.freeze();
        let begun = Instant::now();
        let mut samples = Vec::new();
        for round in 0..seconds {
            interrupt::check()?;
            tokio::time::sleep((ROUND * round as u32).saturating_sub(begun.elapsed())).await;
            if let Some(path) = dir.as_ref().map(|dir| dir.join(round.to_string())) {
                let bytes = bytes.clone();
                let written = tokio::task::spawn_blocking(move || write_file(&path, &bytes)).await?;
                written.context("write a file on the mount")?;
            }
            let from = round * VOLUME_BYTES % SPAN;
            for offset in (from..from + VOLUME_BYTES).step_by(4096) {
                volume.run(BlockOp::Write { offset, data: bytes.slice(0, 4096), fua: false }).await?;
            }
            volume.run(BlockOp::Flush).await?;
            samples.push(processes.iter().map(|process| mib(process.pid)).collect());
        }
        load::release(volume).await;
        Ok(samples)
    })?;
    let third = samples.len() / 3;
    let most = |part: &[Vec<f64>], at: usize| part.iter().map(|sample| sample[at]).fold(0.0, f64::max);
    let growth = |at: usize| most(&samples[2 * third..], at) - most(&samples[third..2 * third], at);
    let worst = (0..processes.len()).max_by(|a, b| growth(*a).total_cmp(&growth(*b)));
    let (value, role) = worst.map_or((0.0, "none"), |at| (growth(at).max(0.0), processes[at].role.as_str()));
    let note = format!("largest of {} processes ({role}) in the last third of {seconds} s", processes.len());
    lines.push(Line::new("growth of memory while data grows", value, "MiB", Goal::AtMost, SLACK_MIB, note));
    Ok(())
}

fn write_file(path: &PathBuf, bytes: &[u8]) -> std::io::Result<()> {
    let mut file = std::fs::File::create_new(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}
