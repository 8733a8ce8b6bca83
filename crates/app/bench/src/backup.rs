//! The suite `backup`. Its part `volumes` has a full backup beside rclone to the same targets, incremental ones, and
//! the agent's memory.

mod files;

use super::report::{Goal, Line};
use super::{BenchArgs, Part, report_of, suite};
use crate::suite::{rclone_variables, variable};
use anyhow::{Context as _, Result, bail, ensure};
use cairn_admin::{Local, jobs, volumes};
use cairn_backup::catalog;
use cairn_backup::requests::{self, Deletion, NewBackup};
use cairn_backup::targets::{self, BackupTarget};
use cairn_command::context::Context;
use cairn_command::exit::usage;
use cairn_command::report::Report;
use cairn_env::BufMut;
use cairn_env::block::BlockOp;
use cairn_stdx::Rng;
use cairn_types::format_size;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use tokio::time::Instant;

const MIB: u64 = 1 << 20;
const SIZE_DEFAULT: u64 = 512 * MIB;
const ROUNDS: usize = 3;
/// Writes of 1 MiB between two backups.
const WRITES: u64 = 16;
/// The large volume has so many times the data of the small one, and is this much larger again.
const DATA_RATIO: u64 = 8;
const THIN_RATIO: u64 = 64;
const BUCKET: &str = "backups";

struct Bench<'a> {
    local: &'a Local,
    dir: PathBuf,
    size: u64,
}

/// Runs the suite, always in a quickstart cluster of its own.
pub fn run(context: &Context, args: &BenchArgs) -> Result<Report> {
    let size = args.size.unwrap_or(SIZE_DEFAULT) / MIB * MIB;
    let has_volumes = args.has_part(Part::Volumes);
    let has_files = args.has_part(Part::Files);
    if size < DATA_RATIO * WRITES * MIB {
        return Err(usage("--size takes 128M or more in this suite"));
    }
    if args.tenfold && !has_files {
        return Err(usage("--tenfold is for --part files"));
    }
    if !suite::is_in_own_quickstart() {
        if has_volumes && Command::new("rclone").arg("version").output().is_err() {
            bail!("this suite compares with rclone; put `rclone` on the PATH");
        }
        // Deleted objects free their space only after a while.
        let for_volumes = if has_volumes { (2 * ROUNDS as u64 + 2) * size } else { 0 };
        let for_files = if has_files { files::store_size(args.scale, args.tenfold) } else { 0 };
        let [space, size, scale] =
            [for_volumes + for_files + (1 << 30), size, u64::from(args.scale)].map(|it| it.to_string());
        let mut words = vec!["bench", "--suite", "backup", "--size", &size, "--scale", &scale];
        words.extend(args.part_words());
        let options = ["--no-mount", "--cs-size", &space, "--clusters", if has_volumes { "2" } else { "1" }];
        return suite::run_in_quickstart(context, args, &options, &words);
    }
    let dir = PathBuf::from(variable("CAIRN_QUICKSTART_DIR")?);
    super::awake::hold();
    suite::wait_until_settled();
    // The peak of the agent's memory cannot fall, and that of the volumes is the peak of all jobs.
    let mut lines = if has_files { files::lines(context, &dir, args.scale, args.tenfold)? } else { Vec::new() };
    if has_volumes {
        // A cluster takes no backups into its own bucket, so the volumes are in the second one.
        let peer = variable("CAIRN_PEER")?;
        let source = Context::of(&peer, &cairn_client::cluster::config_dir());
        lines.extend(source.with_local(async |local| Bench { local, dir: dir.join(&peer), size }.lines().await)?);
    }
    report_of(&lines)
}

async fn wait(local: &Local, queued: Vec<jobs::Job>) -> Result<()> {
    for mut job in queued {
        while !job.is_final() {
            tokio::time::sleep(Duration::from_millis(10)).await;
            job = jobs::get(&local.cluster, job.id).await?;
            ensure!(job.error.is_none(), "job {}: {}", job.id, job.error.unwrap_or_default());
        }
    }
    Ok(())
}

/// Returns the seconds from the request to the end of the job, and the backup.
async fn back_up(local: &Local, target: &str, new: &NewBackup) -> Result<(f64, catalog::Backup)> {
    let begun = Instant::now();
    wait(local, requests::create(local, target, new).await?).await?;
    let seconds = begun.elapsed().as_secs_f64();
    Ok((seconds, catalog::list(local, target, None).await?.pop().context("the backup is not listed")?))
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Data that does not compress.
fn noise(rng: &mut Rng) -> BufMut {
    let mut data = BufMut::zeroed(MIB as usize);
    rng.fill(&mut data);
    data
}

/// Runs rclone, for which `s3:` is quickstart's gateway. Returns the seconds that it took.
async fn rclone(words: &[&str]) -> Result<f64> {
    let mut command = tokio::process::Command::new("rclone");
    command.arg("--quiet").args(words).envs(rclone_variables(variable("CAIRN_S3")?)?);
    let begun = Instant::now();
    let status = command.status().await.context("start rclone")?;
    ensure!(status.success(), "rclone {} ended with {status}", words.join(" "));
    Ok(begun.elapsed().as_secs_f64())
}

impl Bench<'_> {
    async fn lines(&self) -> Result<Vec<Line>> {
        let image = self.dir.join("image");
        let directory = self.dir.join("backups").display().to_string();
        self.fill("large", self.size, THIN_RATIO, Some(&image)).await?;
        self.fill("small", self.size / DATA_RATIO, 1, None).await?;
        rclone(&["mkdir", &format!("s3:{BUCKET}")]).await?;
        let bucket = BackupTarget {
            name: "bucket".to_owned(),
            url: format!("s3://{BUCKET}"),
            endpoint: Some(variable("CAIRN_S3")?),
            access_key: Some(variable("CAIRN_S3_ACCESS_KEY")?),
            secret_key: Some(variable("CAIRN_S3_SECRET_KEY")?),
            ..BackupTarget::default()
        };
        let in_directory = BackupTarget { name: "directory".to_owned(), url: directory.clone(), ..Default::default() };
        targets::add(self.local, bucket).await?;
        targets::add(self.local, in_directory).await?;
        let mut lines = vec![
            self.full("bucket", &image, &format!("s3:{BUCKET}/image")).await?,
            self.full("directory", &image, &format!("{directory}/image")).await?,
        ];
        lines.extend(self.incremental().await?);
        let peak = super::s3::peak_memory(&self.dir, "agent")?;
        lines.push(Line::new("agent memory", peak, "MB", Goal::AtMost, 300.0, "the peak of all jobs".to_owned()));
        Ok(lines)
    }

    /// Creates a volume that begins with `size` bytes of data, and a file with the same.
    async fn fill(&self, name: &str, size: u64, thin: u64, copy: Option<&Path>) -> Result<()> {
        volumes::create(&self.local.cluster, Some(name.to_owned()), size * thin, Default::default()).await?;
        let mut file = copy.map(std::fs::File::create).transpose()?;
        let mut rng = Rng::new(size);
        self.write(name, (0..size).step_by(MIB as usize), || {
            let data = noise(&mut rng);
            file.iter_mut().try_for_each(|file| file.write_all(&data))?;
            Ok(data)
        })
        .await?;
        Ok(file.iter().try_for_each(std::fs::File::sync_all)?)
    }

    async fn write(
        &self,
        name: &str,
        offsets: impl Iterator<Item = u64>,
        mut data: impl FnMut() -> Result<BufMut>,
    ) -> Result<()> {
        let cluster = &self.local.cluster;
        let volume = volumes::open(self.local, cluster.volume(name).await?.volume, false).await?;
        for offset in offsets {
            volume.run(BlockOp::Write { offset, data: data()?.freeze(), fua: false }).await?;
        }
        volume.run(BlockOp::Flush).await?;
        Ok(volume.close().await?)
    }

    async fn back_up(&self, target: &str, volume: &str) -> Result<(f64, catalog::Backup)> {
        back_up(self.local, target, &NewBackup { volumes: vec![volume.to_owned()], ..NewBackup::default() }).await
    }

    async fn full(&self, target: &str, image: &Path, copy: &str) -> Result<Line> {
        let mut ours = Vec::new();
        let mut theirs = Vec::new();
        for _ in 0..ROUNDS {
            let mut seconds = rclone(&["copyto", &image.display().to_string(), copy]).await?;
            // A backup is durable when it ends. In a directory, rclone's copy is not.
            if Path::new(copy).is_absolute() {
                let begun = Instant::now();
                std::fs::File::open(copy)?.sync_all()?;
                seconds += begun.elapsed().as_secs_f64();
            }
            theirs.push(seconds);
            rclone(&["deletefile", copy]).await?;
            let (seconds, backup) = self.back_up(target, "large").await?;
            ensure!(!backup.incremental && backup.sent_bytes >= self.size, "the backup is not a full one");
            ours.push(seconds);
            wait(self.local, Deletion::plan(self.local, target, &[backup.id], false).await?.submit(self.local).await?)
                .await?;
        }
        let [ours, theirs] = [ours, theirs].map(|seconds| self.size as f64 / MIB as f64 / median(seconds));
        let note = format!("{ours:.0} MiB/s; rclone {theirs:.0} MiB/s; {}", format_size(self.size));
        Ok(Line::new(&format!("full backup to a {target} / rclone"), ours / theirs, "x", Goal::AtLeast, 0.7, note))
    }

    /// The writes are aligned to 4 KiB only.
    async fn incremental(&self) -> Result<[Line; 2]> {
        let mut rng = Rng::new(7);
        let mut sent = 0;
        let mut times = [Vec::new(), Vec::new()];
        for round in 0..=ROUNDS as u64 {
            for (index, (name, size)) in
                [("large", self.size), ("small", self.size / DATA_RATIO)].into_iter().enumerate()
            {
                let shift = |n: u64| if size > WRITES * MIB { (n * 37 + round * 91) % 256 * 4096 } else { 0 };
                let offsets = (0..WRITES).map(|n| n * (size / WRITES) + shift(n));
                self.write(name, offsets, || Ok(noise(&mut rng))).await?;
                let (seconds, backup) = self.back_up("directory", name).await?;
                if round > 0 {
                    times[index].push(seconds);
                    sent = sent.max(backup.sent_bytes);
                }
            }
        }
        let [large, small] = times.map(median);
        let changed = WRITES * MIB;
        let data = DATA_RATIO;
        let size = DATA_RATIO * THIN_RATIO;
        let sent_note = format!("the most of {} backups after {WRITES} writes of 1 MiB", 2 * ROUNDS);
        let time_note = format!("{large:.2} s and {small:.2} s; {data} times the data, {size} times the size");
        Ok([
            Line::new(
                "incremental: bytes sent / changed",
                sent as f64 / changed as f64,
                "x",
                Goal::AtMost,
                1.2,
                sent_note,
            ),
            Line::new("incremental: time, large / small volume", large / small, "x", Goal::AtMost, 2.0, time_note),
        ])
    }
}
