//! Files that are replaced as a whole: after a crash there is the old one or the new one.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;

/// Writes a file, or replaces it, durably. It waits for the disk.
///
/// # Errors
/// That of the operating system; the old file is as it was then.
pub fn replace_file(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    // Others of this process and of others may write the same file.
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let nth = NEXT.fetch_add(1, Ordering::Relaxed);
    let fresh = path.with_extension(format!("new.{}.{nth}", std::process::id()));
    let write = || {
        let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(mode).open(&fresh)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        put_in_place(&fresh, path)
    };
    write().inspect_err(|_| drop(std::fs::remove_file(&fresh)))
}

/// Deletes what processes have left in `dir` that were killed in [`replace_file`]. `stems` are the names of the files
/// without their extensions.
///
/// # Errors
/// That of the operating system. A directory that is missing has nothing to delete.
pub fn remove_unfinished(dir: &Path, stems: &[&str]) -> io::Result<()> {
    let is_abandoned = |name: &str| {
        let Some((stem, numbers)) = name.split_once(".new.") else { return false };
        let pid = numbers.split('.').next().unwrap_or_default();
        stems.contains(&stem)
            && numbers.split('.').all(|number| number.parse::<u64>().is_ok())
            && !Path::new("/proc").join(pid).exists()
    };
    let remove = || -> io::Result<()> {
        for entry in std::fs::read_dir(dir)? {
            let entry = entry?;
            if entry.file_name().to_str().is_some_and(is_abandoned) {
                std::fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    };
    remove().or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// True when a process that was not killed is seen to hold the lock of a file. A killed one keeps its locks until its
/// last write has ended and its memory is freed.
pub fn is_locked_by_live_process(path: &Path) -> bool {
    let identity = |path: &Path| path.metadata().ok().map(|it| (it.dev(), it.ino()));
    let Some(file) = identity(path) else { return false };
    let is_live_holder = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, "FLOCK", _, _, pid, place, ..] = fields[..] else { return false };
        let process = Path::new("/proc").join(pid);
        // The table may name another device than stat(2) does, so the process's open files decide.
        let has_it = |mut open: std::fs::ReadDir| open.any(|it| it.is_ok_and(|it| identity(&it.path()) == Some(file)));
        place.ends_with(&format!(":{}", file.1))
            && std::fs::read_to_string(process.join("status")).is_ok_and(|status| !was_killed(&status))
            && std::fs::read_dir(process.join("fd")).is_ok_and(has_it)
    };
    std::fs::read_to_string("/proc/locks").unwrap_or_default().lines().any(is_live_holder)
}

/// True when SIGKILL is pending, according to proc_pid_status(5).
fn was_killed(status: &str) -> bool {
    let masks = status.lines().filter_map(|line| line.strip_prefix("ShdPnd:").or(line.strip_prefix("SigPnd:")));
    masks.filter_map(|mask| u64::from_str_radix(mask.trim(), 16).ok()).any(|it| it & (1 << (libc::SIGKILL - 1)) != 0)
}

/// Gives a file that is durable another name in its directory, durably.
///
/// # Errors
/// That of the operating system.
pub fn put_in_place(fresh: &Path, path: &Path) -> io::Result<()> {
    std::fs::rename(fresh, path)?;
    sync_parent(path)
}

/// Makes the directory entry of a file survive a power cut.
///
/// # Errors
/// That of the operating system.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(parent)?.sync_all()
}

/// Files that a reactor's thread writes down now and then, without waiting for the disk: a thread does it, each after
/// the one before. Dropping this waits for the last.
#[derive(Default)]
pub struct InBackground(Option<JoinHandle<()>>);

impl InBackground {
    /// Does `work` when what was given before is done.
    ///
    /// # Errors
    /// When no thread can be started; the work is not done then.
    pub fn run(&mut self, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
        let before = InBackground(self.0.take());
        let work = move || {
            drop(before);
            work();
        };
        self.0 = Some(std::thread::Builder::new().name("writes-down".to_owned()).spawn(work)?);
        Ok(())
    }
}

impl Drop for InBackground {
    fn drop(&mut self) {
        if let Some(thread) = self.0.take() {
            // One that panicked has said so.
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_unfinished_files_of_dead_processes_are_removed() {
        let dir = tempfile::tempdir().expect("a directory");
        let own = format!("bs.new.{}.0", std::process::id());
        let names = ["bs.new.99999999.0", "bs.new.99999999", own.as_str(), "bs.new.saved", "mine.new.99999999.0"];
        names.iter().for_each(|name| std::fs::write(dir.path().join(name), "").expect("written"));
        remove_unfinished(dir.path(), &["bs"]).expect("removed");
        assert_eq!(names.map(|name| dir.path().join(name).exists()), [false, false, true, true, true]);
        remove_unfinished(&dir.path().join("missing"), &["bs"]).expect("nothing to remove");
    }

    #[test]
    fn the_lock_of_a_running_process_is_told_from_that_of_a_killed_one() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        assert!(!is_locked_by_live_process(file.path()));
        file.as_file().lock().expect("locked");
        // The table is read in pieces, and a line can be missed while other locks come and go.
        assert!((0..10).any(|_| is_locked_by_live_process(file.path())));
        assert!(was_killed("State:\tD (disk sleep)\nSigPnd:\t0000000000000000\nShdPnd:\t0000000000000100\n"));
        assert!(!was_killed("State:\tS (sleeping)\nSigPnd:\t0000000000000000\nShdPnd:\t0000000000004000\n"));
    }

    #[test]
    fn what_is_written_in_the_background_is_there_in_order_at_the_end() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("list");
        let mut background = InBackground::default();
        for number in 0..20 {
            let path = path.clone();
            let write = move || replace_file(&path, format!("{number}").as_bytes(), 0o600).expect("written");
            background.run(write).expect("a thread");
        }
        drop(background);
        assert_eq!(std::fs::read_to_string(path).expect("it is there"), "19");
    }
}
