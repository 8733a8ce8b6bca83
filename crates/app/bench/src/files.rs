//! The suite `files`: rates of operations on small files, and reads while a chunk server is dead.

use super::recovery::Lab;
use super::report::{Goal, Line};
use super::{BenchArgs, print_lines, raw_dir, suite};
use anyhow::{Context as _, Result, ensure};
use cairn_command::context::Context;
use cairn_fuse::mount::unmount;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const FILES: usize = 5000;
const READ_FILES: usize = 1000;
const CONTENT: [u8; 4096] = [b'x'; 4096];
/// After this time the kernel has to ask for names and attributes again.
const CACHE_TIME: Duration = Duration::from_millis(1100);
const MOUNT_WAIT_MAX: Duration = Duration::from_secs(30);

type Operation = fn(&Path) -> io::Result<()>;

/// In the order in which they run: name, operation, and target as a multiple of the peer's rate and as a rate.
const PHASES: [(&str, Operation, f64, f64); 4] = [
    ("create", |path| File::create_new(path).map(drop), 1.0, 2100.0),
    ("stat", |path| fs::metadata(path).map(drop), 1.0, 4900.0),
    ("first 4K write", |path| File::options().write(true).open(path)?.write_all(&CONTENT), 2.0, 900.0),
    ("unlink", |path| fs::remove_file(path), 1.0, 3200.0),
];

/// Runs the suite, always in a quickstart cluster of its own: it kills a chunk server.
pub fn run(context: &Context, args: &BenchArgs) -> Result<()> {
    let peer = args.peer_dir.as_deref().map(fs::canonicalize).transpose().context("find --peer-dir")?;
    if !suite::is_in_own_quickstart() {
        let scale = args.scale.to_string();
        let mut words = vec!["bench", "--suite", "files", "--scale", &scale];
        if let Some(peer) = &peer {
            words.extend(["--peer-dir", peer.to_str().context("--peer-dir is not UTF-8")?]);
        }
        return suite::run_in_quickstart(context, args, &["--no-mount", "--cs-size", "512M"], &words);
    }
    let dir = raw_dir(args);
    let scaled = |count: usize| count * usize::from(args.scale) / 100;
    suite::wait_until_settled();
    super::awake::hold();
    let mut lines = Vec::new();
    for threads in [1, 8] {
        let ours = rates(&Mount::new(&dir)?.path, scaled(FILES), threads)?;
        let theirs = peer.as_deref().map(|peer| rates(peer, scaled(FILES), threads)).transpose()?;
        for (at, (name, _, multiple, target)) in PHASES.into_iter().enumerate() {
            let (name, rate) = (format!("{name}, {threads} at a time"), ours[at]);
            lines.push(match theirs.as_ref().map(|theirs| theirs[at]) {
                Some(peer) => {
                    let note = format!("{rate:.0}/s against {peer:.0}/s in --peer-dir");
                    Line::new(&name, rate / peer, "x", Goal::AtLeast, multiple, note)
                }
                None => Line::new(&name, rate, "/s", Goal::AtLeast, target, String::new()),
            });
        }
    }
    lines.push(dead_server_line(&dir, scaled(READ_FILES))?);
    print_lines(context, &lines)
}

/// The rate of each phase. Every thread has a directory of its own below `root`.
fn rates(root: &Path, count: usize, threads: usize) -> Result<Vec<f64>> {
    let dir_of = |thread| root.join(format!("cairn-bench-{}-{thread}", std::process::id()));
    let dirs: Vec<PathBuf> = (0..threads).map(dir_of).collect();
    dirs.iter().try_for_each(fs::create_dir).with_context(|| format!("create a directory in {}", root.display()))?;
    let measure = |(name, operation, ..): (&str, Operation, f64, f64)| {
        std::thread::sleep(CACHE_TIME);
        rate(&dirs, count / threads, operation).with_context(|| format!("{name} in {}", root.display()))
    };
    let rates = PHASES.into_iter().map(measure).collect::<Result<Vec<f64>>>();
    let removed = dirs.iter().try_for_each(fs::remove_dir_all);
    rates.and_then(|rates| Ok(removed.map(|()| rates)?))
}

/// Operations per second on `count` files in each directory.
fn rate(dirs: &[PathBuf], count: usize, operation: Operation) -> io::Result<f64> {
    let work = |dir: &PathBuf| (0..count).try_for_each(|number| operation(&dir.join(format!("f{number:06}"))));
    let begun = Instant::now();
    std::thread::scope(|scope| {
        let threads: Vec<_> = dirs.iter().map(|dir| scope.spawn(move || work(dir))).collect();
        threads.into_iter().try_for_each(|thread| thread.join().expect("a thread does not panic"))
    })?;
    Ok((count * dirs.len()) as f64 / begun.elapsed().as_secs_f64())
}

fn dead_server_line(dir: &Path, count: usize) -> Result<Line> {
    let on_fresh_mount = |operation: Operation| -> Result<f64> {
        let mount = Mount::new(dir)?;
        Ok(rate(std::slice::from_ref(&mount.path), count, operation)?)
    };
    let read: Operation = |path| match fs::read(path)? == CONTENT {
        true => Ok(()),
        false => Err(io::Error::other(format!("{} has the wrong content", path.display()))),
    };
    on_fresh_mount(|path| fs::write(path, CONTENT))?;
    let alive = on_fresh_mount(read)?;
    Lab::new(dir.to_owned())?.kill(1)?;
    let dead = on_fresh_mount(read)?;
    let note = format!("{dead:.0} files/s against {alive:.0}/s with all servers, each on a fresh mount");
    Ok(Line::new("4K read time with a dead chunk server", alive / dead, "x", Goal::AtMost, 2.0, note))
}

/// A mount of the quickstart cluster. Dropping it waits until its leases are released.
struct Mount {
    path: PathBuf,
    process: Child,
}

impl Mount {
    fn new(dir: &Path) -> Result<Self> {
        let path = dir.join("files");
        fs::create_dir_all(&path)?;
        let (bare, begun) = (fs::metadata(&path)?.dev(), Instant::now());
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["mount", "--foreground"]).arg(&path);
        let log = dir.join("files.log");
        let process = command.stdout(Stdio::null()).stderr(File::create(&log)?).spawn()?;
        let mut mount = Self { path, process };
        while fs::metadata(&mount.path)?.dev() == bare {
            let is_starting = mount.process.try_wait()?.is_none() && begun.elapsed() < MOUNT_WAIT_MAX;
            ensure!(is_starting, "cannot mount the cluster: {}", fs::read_to_string(&log)?.trim());
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(mount)
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        if unmount(&self.path, true).is_err() {
            let _ = self.process.kill();
        }
        let _ = self.process.wait();
    }
}
