//! The target directory that all tasks and all checkouts share, so that nothing is compiled twice.
//!
//! Cargo judges a source by its time. That is wrong in both directions when another checkout built last: a fresh clone
//! looks changed throughout, and an older checkout looks unchanged. [`Target::claim`] corrects the times by content.

use crate::steps::PROFILE;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// The path of the checkout that built last.
const CHECKOUT: &str = "checkout";
/// The sources of that checkout. It is missing while a task runs, and after one that was killed.
const SOURCES: &str = "sources";
/// A source that names this variable compiles differently in each checkout.
const LOCATION: &[u8] = b"CARGO_MANIFEST_DIR";

/// `CARGO_TARGET_DIR`, or a directory in the user's cache, which outlives the checkout.
pub fn dir() -> PathBuf {
    let variable = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let cache = || variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")?.join(".cache")));
    let dir = variable("CARGO_TARGET_DIR").or_else(|| Some(cache()?.join("cairn/target")));
    std::path::absolute(dir.unwrap_or_else(|| crate::root().join("target"))).expect("there is a working directory")
}

/// The exclusive use of a target directory by one checkout.
pub struct Target {
    dir: PathBuf,
    root: PathBuf,
    sources: BTreeMap<PathBuf, Source>,
    _lock: File,
}

#[derive(Clone, Copy)]
struct Source {
    hash: u64,
    modified: SystemTime,
}

impl Target {
    /// Waits until no other task uses `dir`. If another checkout used it last, sets the times of `files`, which are
    /// relative to `root`, so that Cargo compiles exactly what differs.
    pub fn claim(dir: &Path, root: &Path, files: &[PathBuf]) -> io::Result<Self> {
        fs::create_dir_all(dir)?;
        // Cargo marks only the directories that it creates itself as caches, which backup tools skip.
        if !dir.join("CACHEDIR.TAG").exists() {
            fs::write(dir.join("CACHEDIR.TAG"), "Signature: 8a477f597d28d172789f06886806bc55\n")?;
        }
        // Inside a checkout, its files would count as sources.
        if !dir.join(".gitignore").exists() {
            fs::write(dir.join(".gitignore"), "*\n")?;
        }
        let lock = File::create(dir.join("ci.lock"))?;
        if lock.try_lock().is_err() {
            println!("waiting for another task that uses {}; set CARGO_TARGET_DIR to run beside it", dir.display());
            lock.lock()?;
        }
        let previous = parse(&fs::read_to_string(dir.join(SOURCES)).unwrap_or_default());
        let checkout = identity(root);
        let is_other =
            fs::read_to_string(dir.join(CHECKOUT)).map_or(dir.join(PROFILE).exists(), |last| last != checkout);
        let _ = fs::remove_file(dir.join(SOURCES));
        // Builds in the checkout's own `target/` have seen only the present content of files that are older than it.
        let own_builds_from = modified(&root.join("target/CACHEDIR.TAG")).ok();
        let mut sources = BTreeMap::new();
        for file in files {
            let path = root.join(file);
            let found = modified(&path)?;
            let hash = hash(&fs::read(&path)?, root);
            let is_restored = previous.get(file).is_some_and(|last| last.hash != hash && found <= last.modified);
            let wanted = match previous.get(file).filter(|source| source.hash == hash) {
                _ if is_restored => now(),
                _ if !is_other => found,
                // It may have changed just before the last task, which need not have compiled it in every profile.
                Some(same) if own_builds_from.is_none_or(|from| found <= from) => same.modified,
                Some(same) => found.max(same.modified),
                None => now(),
            };
            if wanted != found {
                File::open(&path)?.set_modified(wanted)?;
            }
            sources.insert(file.clone(), Source { hash, modified: modified(&path)? });
        }
        fs::write(dir.join(CHECKOUT), checkout)?;
        Ok(Self { dir: dir.to_owned(), root: root.to_owned(), sources, _lock: lock })
    }
}

impl Drop for Target {
    /// Records the sources, except those that were edited meanwhile: nobody knows which content was compiled.
    fn drop(&mut self) {
        let mut text = String::new();
        for (file, source) in &self.sources {
            if modified(&self.root.join(file)).is_ok_and(|time| time == source.modified) {
                let time = source.modified.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
                text += &format!("{} {} {}\n", source.hash, time.as_nanos(), file.display());
            }
        }
        if let Err(error) = fs::write(self.dir.join(SOURCES), text) {
            eprintln!("warning: another checkout will compile the workspace again: {}: {error}", self.dir.display());
        }
    }
}

/// The path of a checkout, and when it was made: a new clone in the place of an old one is another checkout.
fn identity(root: &Path) -> String {
    format!("{} {:?}\n", root.display(), fs::metadata(root).and_then(|metadata| metadata.created()).ok())
}

fn parse(text: &str) -> BTreeMap<PathBuf, Source> {
    let source = |line: &str| {
        let mut words = line.splitn(3, ' ');
        let hash = words.next()?.parse().ok()?;
        let modified = SystemTime::UNIX_EPOCH + Duration::from_nanos(words.next()?.parse().ok()?);
        Some((PathBuf::from(words.next()?), Source { hash, modified }))
    };
    text.lines().filter_map(source).collect()
}

fn hash(content: &[u8], root: &Path) -> u64 {
    let mut hasher = DefaultHasher::new();
    content.hash(&mut hasher);
    if content.windows(LOCATION.len()).any(|window| window == LOCATION) {
        root.hash(&mut hasher);
    }
    hasher.finish()
}

fn modified(path: &Path) -> io::Result<SystemTime> {
    fs::metadata(path)?.modified()
}

/// The time of a file that has just changed.
#[expect(clippy::disallowed_methods, reason = "Cargo compares the times of files")]
pub fn now() -> SystemTime {
    SystemTime::now()
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILES: [&str; 3] = ["same.rs", "differs.rs", "located.rs"];

    /// A target directory and its checkouts.
    struct Place(tempfile::TempDir);

    impl Place {
        /// A checkout whose files are from `second`.
        fn checkout(&self, name: &str, second: u64) -> PathBuf {
            let root = self.0.path().join(name);
            fs::create_dir(&root).unwrap();
            for (file, content) in FILES.into_iter().zip([b"same", name.as_bytes(), LOCATION]) {
                write(&root.join(file), content, second);
            }
            root
        }

        fn claim(&self, root: &Path) -> Target {
            Target::claim(&self.0.path().join("shared"), root, &FILES.map(PathBuf::from)).unwrap()
        }
    }

    fn write(path: &Path, content: &[u8], second: u64) {
        fs::write(path, content).unwrap();
        File::open(path).unwrap().set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(second)).unwrap();
    }

    fn times(root: &Path) -> [SystemTime; 3] {
        FILES.map(|file| modified(&root.join(file)).unwrap())
    }

    /// A place in which the checkout `first` has built.
    fn built() -> (Place, PathBuf) {
        let place = Place(tempfile::tempdir().unwrap());
        let first = place.checkout("first", 100);
        drop(place.claim(&first));
        (place, first)
    }

    #[test]
    fn another_checkout_compiles_what_differs_whether_it_is_older_or_newer() {
        for second in [50, 1 << 32] {
            let (place, first) = built();
            let other = place.checkout("other", second);
            let built_at = now();
            drop(place.claim(&other));
            let [same, differs, located] = times(&other);
            assert_eq!(same, times(&first)[0]);
            assert!([differs, located].iter().all(|time| (built_at..=now()).contains(time)));
        }
    }

    #[test]
    fn the_checkout_that_built_last_keeps_its_times() {
        let (place, first) = built();
        write(&first.join("differs.rs"), b"edited", 1 << 32);
        let before = times(&first);
        drop(place.claim(&first));
        assert_eq!(times(&first), before);
    }

    #[test]
    fn a_file_that_is_restored_with_an_old_time_is_compiled_again() {
        let (place, first) = built();
        assert_eq!(times(&first), [SystemTime::UNIX_EPOCH + Duration::from_secs(100); 3]);
        let built_at = now();
        write(&first.join("differs.rs"), b"a backup", 50);
        drop(place.claim(&first));
        assert!(times(&first)[1] >= built_at);
    }

    #[test]
    fn a_file_that_the_checkouts_own_builds_may_have_seen_in_another_state_gets_no_older_time() {
        let (place, _) = built();
        let other = place.checkout("other", 1 << 32);
        fs::create_dir(other.join("target")).unwrap();
        write(&other.join("target/CACHEDIR.TAG"), b"", 1 << 31);
        let before = times(&other)[0];
        drop(place.claim(&other));
        assert_eq!(times(&other)[0], before);
    }

    #[test]
    fn a_file_that_was_edited_during_a_task_is_compiled_again() {
        let (place, first) = built();
        let task = place.claim(&first);
        write(&first.join("same.rs"), b"edited", 200);
        drop(task);
        let other = place.checkout("other", 50);
        let built_at = now();
        drop(place.claim(&other));
        assert!(times(&other)[0] >= built_at);
    }
}
