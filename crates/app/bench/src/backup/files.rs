//! The part `files` of the suite: backups and restores of a tree of small files, beside restic. Both encrypt, and
//! write to the same disk.

use super::{ROUNDS, back_up, median, wait};
use crate::files::Mount;
use crate::report::{Goal, Line};
use crate::suite;
use anyhow::{Context as _, Result, ensure};
use cairn_backup::requests::{self, NewBackup, NewRestore};
use cairn_backup::targets::{self, BackupTarget};
use cairn_command::context::Context;
use cairn_stdx::Rng;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

const DIRECTORIES_PER_PERCENT: usize = 10;
/// A round changes one file of each name, so this many.
const FILES_PER_DIRECTORY: usize = 100;
const FILE_SIZES: (u64, u64) = (512, 4096);
const THREADS: usize = 16;
/// The fastest way for restic to restore, too.
const MOUNT_OPTIONS: &str = "async-metadata";
/// The name of the target and of its key.
const TARGET: &str = "files";
/// What each store needs for one percent of the files: the tree, its copy, and that of restic, which is not packed.
const STORE_SIZE_PER_PERCENT: u64 = 18 << 20;
const TENFOLD_STORE_SIZE_PER_PERCENT: u64 = 50 << 20;
const MEMORY_TARGET_MB: f64 = 300.0;
/// The steps, and how many times as fast as restic each is to be.
const STEPS: [(&str, f64); 3] = [("full backup", 1.0), ("backup of 100 changes", 5.0), ("full restore", 1.0)];

const _: () = assert!(ROUNDS < DIRECTORIES_PER_PERCENT, "each round changes other files");

/// The bytes that each chunk server needs.
pub(super) fn store_size(percent: u8, tenfold: bool) -> u64 {
    u64::from(percent) * (STORE_SIZE_PER_PERCENT + if tenfold { TENFOLD_STORE_SIZE_PER_PERCENT } else { 0 })
}

/// Generated files. The content of each follows from its number, so a copy is checked without the original.
struct Tree {
    directory_count: usize,
    /// The rounds of changes so far.
    rounds: usize,
}

impl Tree {
    fn file_count(&self) -> usize {
        self.directory_count * FILES_PER_DIRECTORY
    }

    fn directory(root: &Path, index: usize) -> PathBuf {
        root.join(format!("d{index:05}"))
    }

    /// Neighbours are in different directories, because Linux lets one thread at a time create in each.
    fn path(&self, root: &Path, number: usize) -> PathBuf {
        Self::directory(root, number % self.directory_count).join(format!("f{:03}", number / self.directory_count))
    }

    /// The file with this name that a round changes. Those of a round are spread over the tree.
    fn changed(&self, round: usize, name: usize) -> usize {
        let count = self.directory_count;
        name * count + (name * count / FILES_PER_DIRECTORY + round) % count
    }

    fn content(&self, number: usize) -> Vec<u8> {
        let is_changed = (1..=self.rounds).any(|round| self.changed(round, number / self.directory_count) == number);
        let mut rng = Rng::new(2 * number as u64 + u64::from(is_changed));
        let mut bytes = vec![0; rng.range(FILE_SIZES.0, FILE_SIZES.1) as usize];
        rng.fill(&mut bytes);
        bytes
    }

    fn create(&self, root: &Path) -> Result<()> {
        (0..self.directory_count).try_for_each(|index| fs::create_dir_all(Self::directory(root, index)))?;
        on_threads(self.file_count(), |number| fs::write(self.path(root, number), self.content(number)))
    }

    fn change(&mut self, root: &Path) -> Result<()> {
        self.rounds += 1;
        on_threads(FILES_PER_DIRECTORY, |name| {
            let number = self.changed(self.rounds, name);
            let mut file = File::create(self.path(root, number))?;
            file.write_all(&self.content(number)).and_then(|()| file.sync_all())
        })
    }

    fn verify(&self, root: &Path) -> Result<()> {
        let check = |path: &Path, is_right: bool| {
            if is_right {
                Ok(())
            } else {
                Err(io::Error::other(format!("{} differs from the original", path.display())))
            }
        };
        let has_entries = |path: &Path, count: usize| check(path, fs::read_dir(path)?.count() == count);
        has_entries(root, self.directory_count)?;
        on_threads(self.directory_count, |index| has_entries(&Self::directory(root, index), FILES_PER_DIRECTORY))?;
        on_threads(self.file_count(), |number| {
            let path = self.path(root, number);
            check(&path, fs::read(&path)? == self.content(number))
        })
    }
}

fn on_threads(count: usize, work: impl Fn(usize) -> io::Result<()> + Sync) -> Result<()> {
    suite::rate(count, THREADS, Duration::MAX, work).map(drop)
}

/// Returns the seconds that a program took.
fn time(command: &mut Command) -> Result<f64> {
    let begun = Instant::now();
    let output = command.output().with_context(|| format!("start {}", command.get_program().display()))?;
    let program = command.get_program().display();
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{program} ended with {}: {}", output.status, said.trim());
    Ok(begun.elapsed().as_secs_f64())
}

struct Bench<'a> {
    context: &'a Context,
    dir: &'a Path,
    mount: Mount,
}

/// Measures with `percent` of the files, and with `tenfold` Cairn again with ten times as many.
pub(super) fn lines(context: &Context, dir: &Path, percent: u8, tenfold: bool) -> Result<Vec<Line>> {
    let mut bench = Bench { context, dir, mount: Mount::new(dir, Some(MOUNT_OPTIONS))? };
    let has_restic = Command::new("restic").arg("version").output().is_ok();
    if has_restic {
        bench.restic(&["init"])?;
    } else {
        eprintln!("note: `restic` is not on the PATH, so the times of the files are compared with nothing");
    }
    bench.add_target()?;
    let directory_count = usize::from(percent) * DIRECTORIES_PER_PERCENT;
    let mut lines = bench.measure("files", directory_count, has_restic)?;
    if tenfold {
        lines.extend(bench.measure("tenfold", 10 * directory_count, false)?);
    }
    Ok(lines)
}

impl Bench<'_> {
    fn add_target(&self) -> Result<()> {
        let secret = self.dir.join("files.secret");
        fs::write(&secret, "the secret of a temporary cluster")?;
        time(Command::new(std::env::current_exe()?).args(["key", "create", TARGET, "--file"]).arg(&secret))?;
        let url = self.dir.join("files-cairn").display().to_string();
        let key = Some(TARGET.to_owned());
        let target = BackupTarget { name: TARGET.to_owned(), url, encryption_key: key, ..BackupTarget::default() };
        self.context.with_local(async |local| Ok(targets::add(local, target).await.map(drop)?))
    }

    /// Runs restic in the root of the mount.
    fn restic(&self, words: &[&str]) -> Result<f64> {
        let mut command = Command::new("restic");
        command.env_clear().envs(std::env::vars_os().filter(|(name, _)| name == "PATH" || name == "TMPDIR"));
        command.arg("--repo").arg(self.dir.join("files-restic")).arg("--cache-dir").arg(self.dir.join("restic-cache"));
        time(command.arg("--quiet").args(words).env("RESTIC_PASSWORD", TARGET).current_dir(&self.mount.path))
    }

    fn back_up(&self, name: &str, is_incremental: bool) -> Result<f64> {
        let new = NewBackup { directories: vec![format!("/{name}")], ..NewBackup::default() };
        let (seconds, backup) = self.context.with_local(async |local| back_up(local, TARGET, &new).await)?;
        ensure!(backup.incremental == is_incremental, "backup {} is of the wrong kind", backup.id);
        Ok(seconds)
    }

    fn restore(&self, name: &str, copy: &str) -> Result<f64> {
        let new = NewRestore { backups: vec![format!("/{name}")], to: Some(format!("/{copy}")), ..Default::default() };
        self.context.with_local(async |local| {
            let begun = Instant::now();
            wait(local, requests::restore(local, TARGET, &new).await?.jobs).await?;
            Ok(begun.elapsed().as_secs_f64())
        })
    }

    /// Takes a new tree through the [`STEPS`]. `name` is that of its directory and of its lines.
    fn measure(&mut self, name: &str, directory_count: usize, has_restic: bool) -> Result<Vec<Line>> {
        let mut tree = Tree { directory_count, rounds: 0 };
        let root = self.mount.path.join(name);
        let copy = format!("{name}-cairn");
        let their_copy = format!("{name}-restic");
        tree.create(&root).context("create the files")?;
        self.mount.restart()?;

        let restic = |words: &[&str]| if has_restic { self.restic(words) } else { Ok(0.0) };
        let full = (self.back_up(name, false)?, restic(&["backup", name])?);
        let mut ours = Vec::new();
        let mut theirs = Vec::new();
        for _ in 0..ROUNDS {
            tree.change(&root).context("change the files")?;
            ours.push(self.back_up(name, true)?);
            theirs.push(restic(&["backup", name])?);
        }
        // Cairn's copy is durable when its job ends. That of restic is not, and its time is taken all the same.
        let restore = (self.restore(name, &copy)?, restic(&["restore", "latest", "--target", &their_copy])?);

        self.mount.restart()?;
        tree.verify(&self.mount.path.join(copy)).context("verify the restored files")?;
        if has_restic {
            tree.verify(&self.mount.path.join(their_copy).join(name)).context("verify the files of restic")?;
        }
        let times = [full, (median(ours), median(theirs)), restore];
        let count = tree.file_count();
        let mut lines = Vec::new();
        let mut note = format!("the peak with {count} files");
        for ((step, target), (ours, theirs)) in STEPS.into_iter().zip(times) {
            if has_restic {
                let name = format!("{name}: {step} / restic");
                let note = format!("{ours:.2} s; restic {theirs:.2} s");
                lines.push(Line::new(&name, theirs / ours, "x", Goal::AtLeast, target, note));
            } else {
                note += &format!("; {step} {ours:.2} s");
            }
        }
        let peak = crate::s3::peak_memory(self.dir, "agent")?;
        lines.push(Line::new(&format!("{name}: agent memory"), peak, "MB", Goal::AtMost, MEMORY_TARGET_MB, note));
        Ok(lines)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_with_stale_missing_or_further_files_fails_the_check() {
        let dir = tempfile::tempdir().unwrap();
        let mut tree = Tree { directory_count: 4, rounds: 0 };
        let root = dir.path();
        tree.create(root).unwrap();
        tree.change(root).unwrap();
        tree.verify(root).unwrap();
        let stale = Tree { directory_count: 4, rounds: 0 };
        assert_eq!((0..tree.file_count()).filter(|it| tree.content(*it) != stale.content(*it)).count(), 100);
        assert!(stale.verify(root).is_err());
        fs::write(root.join("d00001/more"), "").unwrap();
        assert!(tree.verify(root).is_err());
        fs::remove_file(tree.path(root, 1)).unwrap();
        assert!(tree.verify(root).is_err());
    }
}
