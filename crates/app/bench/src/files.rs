//! The suite `files`: rates of operations on small files and on a source tree, reads while a chunk server is dead, and
//! the cost of snapshots of directories.

mod locks;
mod snapshots;
mod tree;

use super::recovery::Lab;
use super::report::{Goal, Line};
use super::{BenchArgs, Part, raw_dir, report_of, suite};
use anyhow::{Context as _, Result, ensure};
use cairn_command::context::Context;
use cairn_command::exit::usage;
use cairn_command::report::Report;
use cairn_fuse::MountOptions;
use cairn_fuse::mount::unmount;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use tree::Tree;

const FILES: usize = 5000;
const TREE_ENTRIES: usize = 8816;
const READ_FILES: usize = 1000;
const CONTENT: [u8; 4096] = [b'x'; 4096];
/// After this time the kernel has to ask for names and attributes again.
const CACHE_TIME: Duration = Duration::from_millis(1100);
const MOUNT_WAIT_MAX: Duration = Duration::from_secs(30);
const THREADS: [usize; 2] = [1, 8];
/// The stores have this size, and more for each percent of the files.
const STORE_SIZE_MIB: usize = 512;
const STORE_SIZE_MIB_PER_PERCENT: usize = 6;
/// The percentage of each rate that is to remain with ten times the files.
const TENFOLD_TARGET: f64 = 80.0;

type Operation = fn(&Path) -> io::Result<()>;
/// What one thread does in its directory during a phase.
type Step<'a> = &'a (dyn Fn(&Path) -> io::Result<()> + Sync);

/// The operations on empty files, in the order in which they run.
const OPERATIONS: [Operation; 4] = [
    |path| File::create_new(path).map(drop),
    |path| fs::metadata(path).map(drop),
    |path| File::options().write(true).open(path)?.write_all(&CONTENT),
    |path| fs::remove_file(path),
];

/// The [`OPERATIONS`], and then the steps on a tree: name, target as a multiple of the peer's rate, the same with
/// `async-metadata`, and the rate of MooseFS that stands in for a peer.
const PHASES: [(&str, f64, f64, f64); 9] = [
    ("create", 1.0, 1.5, 2100.0),
    ("stat", 1.0, 1.0, 4900.0),
    ("first 4K write", 2.0, 2.0, 450.0),
    ("unlink", 1.0, 1.5, 3200.0),
    ("untar", 1.0, 3.0, 300.0),
    ("list", 2.0, 2.0, 12_600.0),
    ("first read", 1.5, 1.5, 960.0),
    ("second read", 2.0, 2.0, 1240.0),
    ("remove", 1.0, 1.5, 3150.0),
];

/// Runs the suite, always in a quickstart cluster of its own: it kills a chunk server.
pub fn run(context: &Context, args: &BenchArgs) -> Result<Report> {
    if !args.has_part(Part::Rates) && (args.tenfold || args.peer_dir.is_some()) {
        return Err(usage("--tenfold and --peer-dir are for --part rates"));
    }
    let peer = args.peer_dir.as_deref().map(fs::canonicalize).transpose().context("find --peer-dir")?;
    if !suite::is_in_own_quickstart() {
        return run_in_quickstart(context, args, peer.as_deref());
    }
    let dir = raw_dir(args);
    let percent = usize::from(args.scale);
    suite::wait_until_settled();
    super::awake::hold();
    if args.part == Some(Part::Locks) {
        return report_of(&locks::lines(&dir)?);
    }
    let all_options: Vec<Option<&str>> = [None].into_iter().chain(args.mount_options.as_deref().map(Some)).collect();
    let mut lines = Vec::new();
    for threads in THREADS.into_iter().filter(|_| args.has_part(Part::Rates)) {
        let theirs = peer.as_deref().map(|peer| rates(peer, percent, threads, || Ok(()))).transpose()?;
        for &options in &all_options {
            let on_mount = |percent| {
                let mut mount = Mount::new(&dir, options)?;
                rates(&mount.path.clone(), percent, threads, || mount.restart())
            };
            let suffix = suffix_of(threads, options);
            let is_async = options.is_some_and(|list| list.split(',').any(|option| option == "async-metadata"));
            let ours = on_mount(percent)?;
            lines.extend(rate_lines(&suffix, is_async, &ours, theirs.as_deref()));
            if args.tenfold {
                let many = on_mount(10 * percent)?;
                lines.extend(kept_lines(&format!("{suffix}, tenfold"), TENFOLD_TARGET, &many, &ours));
            }
        }
    }
    // The rates above are those of a cluster without any snapshot, and the line below leaves a chunk server dead.
    if args.has_part(Part::Snapshots) {
        lines.extend(snapshots::lines(context, &dir, percent, &all_options)?);
    }
    if args.has_part(Part::Rates) {
        lines.push(dead_server_line(&dir, READ_FILES * percent / 100)?);
    }
    report_of(&lines)
}

fn suffix_of(threads: usize, options: Option<&str>) -> String {
    format!(", {threads} at a time{}", options.map(|it| format!(", {it}")).unwrap_or_default())
}

fn run_in_quickstart(context: &Context, args: &BenchArgs, peer: Option<&Path>) -> Result<Report> {
    let scale = args.scale.to_string();
    let mut words = vec!["bench", "--suite", "files", "--scale", &scale];
    if let Some(peer) = peer {
        words.extend(["--peer-dir", peer.to_str().context("--peer-dir is not UTF-8")?]);
    }
    if let Some(list) = &args.mount_options {
        MountOptions::new("bench", "/").apply(list).map_err(|error| usage(format!("--mount-options: {error}")))?;
        words.extend(["--mount-options", list]);
    }
    words.extend(args.part_words());
    let percent = usize::from(args.scale) * if args.tenfold { 10 } else { 1 };
    let size = format!("{}M", STORE_SIZE_MIB + STORE_SIZE_MIB_PER_PERCENT * percent);
    suite::run_in_quickstart(context, args, &["--no-mount", "--cs-size", &size], &words)
}

fn rate_lines(suffix: &str, is_async: bool, ours: &[f64], theirs: Option<&[f64]>) -> Vec<Line> {
    let line = |(at, (name, plain, asynchronous, reference)): (usize, (&str, f64, f64, f64))| {
        let name = format!("{name}{suffix}");
        let rate = ours[at];
        let multiple = if is_async { asynchronous } else { plain };
        match theirs.map(|theirs| theirs[at]) {
            Some(peer) => {
                let note = format!("{rate:.0}/s against {peer:.0}/s in --peer-dir");
                Line::new(&name, rate / peer, "x", Goal::AtLeast, multiple, note)
            }
            None => Line::new(&name, rate, "/s", Goal::AtLeast, multiple * reference, String::new()),
        }
    };
    PHASES.into_iter().enumerate().map(line).collect()
}

/// The percentage of each rate of `base` that remains in `rates`.
fn kept_lines(suffix: &str, target: f64, rates: &[f64], base: &[f64]) -> Vec<Line> {
    let line = |(at, (name, ..)): (usize, (&str, f64, f64, f64))| {
        let name = format!("{name}{suffix}");
        let note = format!("{:.0}/s against {:.0}/s", rates[at], base[at]);
        Line::new(&name, 100.0 * rates[at] / base[at], "%", Goal::AtLeast, target, note)
    };
    PHASES.into_iter().enumerate().map(line).collect()
}

/// The rate of each of the [`PHASES`] with `percent` of the files. Every thread has a directory of its own below
/// `root`. `forget` empties the caches of the file system's client.
fn rates(root: &Path, percent: usize, threads: usize, forget: impl FnMut() -> Result<()>) -> Result<Vec<f64>> {
    Ok(rates_in_turns(&[root.to_owned()], percent, threads, forget, |_| Ok(()))?.remove(0))
}

/// The [`rates`] in each of `roots`, which take turns in each phase. `prepare` gets the index of the next one.
fn rates_in_turns(
    roots: &[PathBuf],
    percent: usize,
    threads: usize,
    mut forget: impl FnMut() -> Result<()>,
    prepare: impl Fn(usize) -> Result<()>,
) -> Result<Vec<Vec<f64>>> {
    let mut dirs = Vec::new();
    for root in roots {
        for thread in 0..threads {
            let dir = root.join(format!("cairn-bench-{}-{thread}", std::process::id()));
            fs::create_dir(&dir).with_context(|| format!("create a directory in {}", root.display()))?;
            dirs.push(dir);
        }
    }
    let [file_count, entry_count] = [FILES, TREE_ENTRIES].map(|count| count * percent / 100 / threads);
    let tree = Tree::generate(entry_count);
    let mut rates = vec![Vec::<f64>::new(); roots.len()];
    // The steps of one turn follow each other at once, so that a later one finds the caches of an earlier one.
    let mut measure = |count: usize, steps: &[Step<'_>]| -> Result<()> {
        for (index, own) in dirs.chunks(threads).enumerate() {
            for step in steps {
                prepare(index)?;
                let what = format!("{} in {}", PHASES[rates[index].len()].0, roots[index].display());
                rates[index].push(rate(own, count, *step).context(what)?);
            }
        }
        Ok(())
    };
    let mut run = || {
        for operation in OPERATIONS {
            std::thread::sleep(CACHE_TIME);
            measure(file_count, &[&|dir: &Path| on_each_file(dir, file_count, operation)])?;
        }
        measure(entry_count, &[&|dir: &Path| tree.untar(dir)])?;
        forget()?;
        nix::unistd::sync();
        std::thread::sleep(CACHE_TIME);
        suite::drop_caches("3");
        let read = |dir: &Path| tree.read(dir);
        let steps: [Step<'_>; 4] = [&|dir: &Path| tree.list(dir), &read, &read, &|dir: &Path| fs::remove_dir_all(dir)];
        measure(entry_count, &steps)
    };
    run().inspect_err(|_| dirs.iter().for_each(|dir| drop(fs::remove_dir_all(dir))))?;
    Ok(rates)
}

fn on_each_file(dir: &Path, count: usize, operation: Operation) -> io::Result<()> {
    (0..count).try_for_each(|number| operation(&dir.join(format!("f{number:06}"))))
}

/// Entries per second, when `work` handles `count` of them in each directory, all directories at once.
fn rate(dirs: &[PathBuf], count: usize, work: Step<'_>) -> io::Result<f64> {
    let begun = Instant::now();
    std::thread::scope(|scope| {
        let threads: Vec<_> = dirs.iter().map(|dir| scope.spawn(move || work(dir))).collect();
        threads.into_iter().try_for_each(|thread| thread.join().expect("a thread does not panic"))
    })?;
    Ok((count * dirs.len()) as f64 / begun.elapsed().as_secs_f64())
}

fn dead_server_line(dir: &Path, count: usize) -> Result<Line> {
    let on_fresh_mount = |operation: Operation| -> Result<f64> {
        let mount = Mount::new(dir, None)?;
        Ok(rate(std::slice::from_ref(&mount.path), count, &|dir| on_each_file(dir, count, operation))?)
    };
    let read: Operation = |path| {
        if fs::read(path)? == CONTENT {
            Ok(())
        } else {
            Err(io::Error::other(format!("{} has the wrong content", path.display())))
        }
    };
    on_fresh_mount(|path| fs::write(path, CONTENT))?;
    let alive = on_fresh_mount(read)?;
    Lab::new(dir.to_owned())?.kill(1)?;
    let dead = on_fresh_mount(read)?;
    let note = format!("{dead:.0} files/s against {alive:.0}/s with all servers, each on a fresh mount");
    Ok(Line::new("4K read time with a dead chunk server", alive / dead, "x", Goal::AtMost, 2.0, note))
}

/// A mount of the quickstart cluster. Dropping it waits until its leases are released.
pub(super) struct Mount {
    pub path: PathBuf,
    options: Option<String>,
    process: Option<Child>,
}

impl Mount {
    pub fn new(dir: &Path, options: Option<&str>) -> Result<Self> {
        let mut mount = Self { path: dir.join("files"), options: options.map(str::to_owned), process: None };
        fs::create_dir_all(&mount.path)?;
        mount.restart()?;
        Ok(mount)
    }

    /// Mounts with a new process, which has no leases and no caches.
    pub fn restart(&mut self) -> Result<()> {
        self.stop();
        let bare = fs::metadata(&self.path)?.dev();
        let begun = Instant::now();
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["mount", "--foreground"]).arg(&self.path);
        command.args(self.options.iter().flat_map(|list| ["-o", list]));
        let log = self.path.with_extension("log");
        let process = self.process.insert(command.stdout(Stdio::null()).stderr(File::create(&log)?).spawn()?);
        while fs::metadata(&self.path)?.dev() == bare {
            let is_starting = process.try_wait()?.is_none() && begun.elapsed() < MOUNT_WAIT_MAX;
            ensure!(is_starting, "cannot mount the cluster: {}", fs::read_to_string(&log)?.trim());
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    }

    fn stop(&mut self) {
        let Some(mut process) = self.process.take() else { return };
        if unmount(&self.path, true).is_err() {
            let _ = process.kill();
        }
        let _ = process.wait();
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        self.stop();
    }
}
