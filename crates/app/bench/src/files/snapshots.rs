//! The part `snapshots` of the suite: what snapshots of directories cost, each figure beside another of the same run.

use super::{CONTENT, Mount, THREADS, kept_lines, rates_in_turns, suffix_of};
use crate::report::{Goal, Line};
use anyhow::{Context as _, Result};
use cairn_admin::directories::{self, NewDirectory};
use cairn_admin::{Local, directory_snapshots};
use cairn_command::context::Context;
use cairn_service::StatePages;
use cairn_types::InodeId;
use cairn_wire::mds::{InodeKind, MdsRequest};
use futures::{StreamExt, TryStreamExt, stream};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const SMALL: &str = "/snapshots-small";
const LARGE: &str = "/snapshots-large";
/// The files of [`SMALL`], and those of [`LARGE`] for each percent of the scale. Each directory has so many.
const FILES_PER_DIRECTORY: usize = 1000;
const CREATES_MAX: usize = 256;
/// Snapshots behind each of the figures of time, metadata and pause.
const ROUNDS: usize = 15;
/// "The same time", with an allowance for noise.
const TIME_TARGET: f64 = 1.25;
/// "No metadata": it rounds to no byte for each file.
const METADATA_TARGET_BYTES: f64 = 0.5;
const PAUSE_TARGET_MS: f64 = 200.0;
/// The writer's file is too large for a pack, so its first write after each snapshot waits for a cut.
const WRITTEN_BLOCKS: usize = 2048;
const WRITE_TIME: Duration = Duration::from_millis(200);
const KEPT_SNAPSHOTS: usize = 24;
/// The rates are measured with this fraction of the files of the part `rates`.
const RATES_DIVISOR: usize = 5;
/// A phase takes a fraction of a second, so one ratio says little.
const RATE_PAIRS: usize = 5;
/// In this time the mount commits what the turn before has deferred.
const SETTLE_TIME: Duration = Duration::from_millis(120);
const RATES_TARGET: f64 = 80.0;

/// Takes snapshots, each with a new name.
struct Taker<'a> {
    context: &'a Context,
    count: Cell<usize>,
}

impl Taker<'_> {
    /// Returns the time of the snapshot in milliseconds.
    async fn take(&self, local: &Local, path: &str) -> Result<f64> {
        let name = format!("s{:04}", self.count.replace(self.count.get() + 1));
        let begun = Instant::now();
        directory_snapshots::create(local, path, &name).await.with_context(|| format!("take a snapshot of {path}"))?;
        Ok(milliseconds(begun.elapsed()))
    }

    /// Takes `count` snapshots in a session of their own, and waits for `pause` after each.
    fn take_several(&self, path: &str, count: usize, pause: Duration) -> Result<()> {
        self.context.with_local(async |local| {
            for _ in 0..count {
                self.take(local, path).await?;
                tokio::time::sleep(pause).await;
            }
            Ok(())
        })
    }
}

fn milliseconds(time: Duration) -> f64 {
    time.as_secs_f64() * 1000.0
}

/// Measures with `percent` of the files, and the rates on a mount with each of `all_options`.
pub(super) fn lines(context: &Context, dir: &Path, percent: usize, all_options: &[Option<&str>]) -> Result<Vec<Line>> {
    let taker = Taker { context, count: Cell::new(0) };
    let mut lines = context.with_local(async |local| {
        populate(local, SMALL, 1).await?;
        populate(local, LARGE, percent).await?;
        let files = percent * FILES_PER_DIRECTORY;
        Ok(vec![metadata_line(&taker, local, files).await?, time_line(&taker, local, files).await?])
    })?;
    lines.push(pause_line(&taker, dir)?);
    for threads in THREADS {
        for (number, options) in all_options.iter().copied().enumerate() {
            let mut mount = Mount::new(dir, options)?;
            let name = format!("snapshots-rates-{threads}-{number}");
            let (with, without) = paired_rates(&taker, &mut mount, &name, percent.div_ceil(RATES_DIVISOR), threads)?;
            let suffix = format!("{}, {KEPT_SNAPSHOTS} snapshots", suffix_of(threads, options));
            lines.extend(kept_lines(&suffix, RATES_TARGET, &with, &without));
        }
    }
    Ok(lines)
}

/// Directories take turns in pairs, and each kind goes first in every other pair.
fn has_snapshots(index: usize) -> bool {
    matches!(index % 4, 1 | 2)
}

/// The rates with snapshots and without, in directories whose names begin with `name`.
fn paired_rates(
    taker: &Taker<'_>,
    mount: &mut Mount,
    name: &str,
    percent: usize,
    threads: usize,
) -> Result<(Vec<f64>, Vec<f64>)> {
    let take = |index: usize, count: usize| {
        if has_snapshots(index) {
            taker.take_several(&format!("/{name}-{index}"), count, Duration::ZERO)
        } else {
            Ok(())
        }
    };
    let roots = Vec::from_iter((0..2 * RATE_PAIRS).map(|index| mount.path.join(format!("{name}-{index}"))));
    for (index, root) in roots.iter().enumerate() {
        fs::create_dir(root)?;
        take(index, KEPT_SNAPSHOTS)?;
    }
    // Files that are newer than the newest snapshot would cost nothing.
    let prepare = |index: usize| {
        std::thread::sleep(SETTLE_TIME);
        take(index, 1)
    };
    let rates = rates_in_turns(&roots, percent, threads, || mount.restart(), prepare)?;
    Ok((0..rates[0].len()).map(|phase| median_pair(&rates, phase)).unzip())
}

/// The rates with snapshots and without of the pair that has the median ratio in a phase.
fn median_pair(rates: &[Vec<f64>], phase: usize) -> (f64, f64) {
    let with = (0..rates.len()).filter(|index| has_snapshots(*index));
    median_by_ratio(with.map(|index| (rates[index][phase], rates[index ^ 1][phase])).collect())
}

fn median_by_ratio(mut pairs: Vec<(f64, f64)>) -> (f64, f64) {
    pairs.sort_by(|one, other| (one.0 / one.1).total_cmp(&(other.0 / other.1)));
    pairs[pairs.len() / 2]
}

/// Makes `count` directories of empty files below `path`. A mount would take minutes for that.
async fn populate(local: &Local, path: &str, count: usize) -> Result<()> {
    for number in 0..count {
        let new = NewDirectory { path: format!("{path}/d{number:03}"), parents: true, ..NewDirectory::default() };
        let parent = InodeId(directories::create(local, &new).await?.inode);
        let create = |number: usize| {
            let name = format!("f{number:06}").into_bytes();
            let kind = InodeKind::File;
            local.cluster.call(MdsRequest::CreateWith {
                parent,
                name,
                kind,
                mode: 0o644,
                uid: 0,
                gid: 0,
                rdev: 0,
                lease: false,
                presets: Box::default(),
            })
        };
        let mut creates = stream::iter(0..FILES_PER_DIRECTORY).map(create).buffer_unordered(CREATES_MAX);
        while creates.try_next().await.context("create a file")?.is_some() {}
    }
    Ok(())
}

/// The size in bytes of each row of the metadata, by key.
#[derive(Default)]
struct Rows(BTreeMap<Vec<u8>, usize>);

impl Rows {
    /// Reads the metadata again, and returns the bytes of the rows that are new.
    async fn added(&mut self, local: &Local) -> Result<usize> {
        let before = std::mem::take(&mut self.0);
        let mut pages = StatePages::new(&local.client);
        loop {
            let (_, _, pairs) = pages.read().await.context("read the metadata")?;
            if pairs.is_empty() {
                return Ok(self.0.iter().filter(|(key, _)| !before.contains_key(*key)).map(|(_, size)| size).sum());
            }
            for (key, value) in pairs {
                let size = key.len() + value.len();
                self.0.insert(key, size);
            }
        }
    }
}

/// It also takes the first snapshots, which count the files. The note has their cost.
async fn metadata_line(taker: &Taker<'_>, local: &Local, files: usize) -> Result<Line> {
    let mut rows = Rows::default();
    taker.take(local, SMALL).await?;
    rows.added(local).await?;
    let first_ms = taker.take(local, LARGE).await?;
    let first = rows.added(local).await? / files;
    let mut added = Vec::new();
    for path in [SMALL, LARGE] {
        for _ in 0..ROUNDS {
            taker.take(local, path).await?;
        }
        added.push(rows.added(local).await?);
    }
    let small = added[0];
    let large = added[1];
    let note = format!(
        "{ROUNDS} snapshots add {large} B at {files} files, and {small} B at {FILES_PER_DIRECTORY}; the first took \
         {first_ms:.0} ms and {first} B a file"
    );
    let value = large.saturating_sub(small) as f64 / files as f64;
    Ok(Line::new("snapshots: metadata for an unchanged file", value, "B", Goal::AtMost, METADATA_TARGET_BYTES, note))
}

async fn time_line(taker: &Taker<'_>, local: &Local, files: usize) -> Result<Line> {
    let mut rounds = Vec::new();
    for _ in 0..ROUNDS {
        rounds.push((taker.take(local, LARGE).await?, taker.take(local, SMALL).await?));
    }
    let (large, small) = median_by_ratio(rounds);
    let note = format!("{large:.1} ms at {files} files against {small:.1} ms at {FILES_PER_DIRECTORY}");
    Ok(Line::new("snapshots: time of one in a large tree", large / small, "x", Goal::AtMost, TIME_TARGET, note))
}

fn pause_line(taker: &Taker<'_>, dir: &Path) -> Result<Line> {
    let mount = Mount::new(dir, None)?;
    let mut file = File::create_new(mount.path.join(&LARGE[1..]).join("written"))?;
    file.write_all(&CONTENT.repeat(WRITTEN_BLOCKS)).and_then(|()| file.sync_all())?;
    let without = longest_write(&file, || {
        std::thread::sleep(WRITE_TIME * ROUNDS as u32);
        Ok(())
    })?;
    let with = longest_write(&file, || taker.take_several(LARGE, ROUNDS, WRITE_TIME))?;
    let note = format!("during {ROUNDS} snapshots, against {without:.1} ms without any");
    Ok(Line::new("snapshots: longest durable 4K write", with, "ms", Goal::AtMost, PAUSE_TARGET_MS, note))
}

/// The longest time in milliseconds that a write and its flush take while `meanwhile` runs.
fn longest_write(file: &File, meanwhile: impl FnOnce() -> Result<()>) -> Result<f64> {
    let is_done = AtomicBool::new(false);
    let write = || -> io::Result<Duration> {
        let mut longest = Duration::ZERO;
        for block in (0..WRITTEN_BLOCKS).cycle().take_while(|_| !is_done.load(Ordering::Relaxed)) {
            let begun = Instant::now();
            file.write_all_at(&CONTENT, (block * CONTENT.len()) as u64)?;
            file.sync_data()?;
            longest = longest.max(begun.elapsed());
        }
        Ok(longest)
    };
    std::thread::scope(|scope| {
        let writer = scope.spawn(write);
        let outcome = meanwhile();
        is_done.store(true, Ordering::Relaxed);
        let longest = writer.join().expect("a thread does not panic").context("write during the snapshots");
        outcome.and(longest).map(milliseconds)
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn each_rate_with_snapshots_is_held_against_its_neighbor_without() {
        let rates = [100.0, 10.0, 160.0, 200.0, 50.0, 49.0].map(|rate| vec![rate]);
        assert_eq!(super::median_pair(&rates, 0), (160.0, 200.0));
    }
}
