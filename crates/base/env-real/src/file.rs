//! Files that are replaced as a whole: after a crash there is the old one or the new one.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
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
