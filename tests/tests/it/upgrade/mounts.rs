//! A rolling upgrade of the previous release under two mounts, which are upgraded one after the other.
//!
//! Each mount has a writer. No call of a writer may fail, and each mount must show all that either writer was promised.

use super::{Load, Release, create, finalize, restart, roll, serve, wait_for_levels};
use crate::by_hand::Node;
use crate::needs_fuse;
use cairn_tests::cluster::scratch;
use cairn_tests::process::{self, HANGS, pause, poll};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;

const MOUNTS: [&str; 2] = ["first", "second"];
/// Both writers work in this directory, so they recall each other's leases of it. It has a quota that they never reach.
const SHARED: &str = "shared";
/// A directory that has as many files as its quota allows.
const FULL: &str = "full";
const LOG_RECORD_SIZE: u64 = 4096;
/// Rounds of a writer between two steps of the upgrade, at least. They include each kind of change.
const ROUNDS_MIN: u64 = 8;

/// What one writer was promised.
#[derive(Default)]
struct Promised {
    rounds: u64,
    /// The small files that exist, with the round whose content they have.
    files: BTreeMap<String, u64>,
}

/// The content that a writer writes in a round. It is small enough for a pack.
fn content(writer: &str, round: u64) -> Vec<u8> {
    format!("{writer} {round}\n").bytes().cycle().take(1 + (round * 2_741 % 20_000) as usize).collect()
}

fn log_record(writer: &str, round: u64) -> Vec<u8> {
    format!("log of {writer} {round}\n").bytes().cycle().take(LOG_RECORD_SIZE as usize).collect()
}

impl Promised {
    /// Creates a small file, changes or deletes an earlier one, and appends to a file that has chunks of its own.
    fn write_round(&mut self, writer: &str, dir: &Path, log: &mut File) {
        let round = self.rounds;
        let name = |round: u64| format!("{writer}-{round}");
        fs::write(dir.join(name(round)), content(writer, round)).expect("write a small file");
        self.files.insert(name(round), round);
        match round % 4 {
            1 => {
                fs::write(dir.join(name(round - 1)), content(writer, round)).expect("replace a small file");
                self.files.insert(name(round - 1), round);
            }
            3 => {
                fs::remove_file(dir.join(name(round - 1))).expect("delete a small file");
                self.files.remove(&name(round - 1));
            }
            _ => {}
        }
        log.write_all(&log_record(writer, round)).and_then(|()| log.sync_data()).expect("append to the log");
        self.rounds += 1;
    }

    fn check(&self, writer: &str, dir: &Path) {
        let entries = fs::read_dir(dir).unwrap_or_else(|error| panic!("list {}: {error}", dir.display()));
        let names = entries.map(|entry| entry.expect("an entry").file_name());
        let mut names: Vec<String> = names.map(|name| name.to_string_lossy().into_owned()).collect();
        names.retain(|name| name.starts_with(&format!("{writer}-")));
        names.sort();
        assert!(names.iter().eq(self.files.keys()), "{} has {names:?} of {writer}", dir.display());
        for (name, round) in &self.files {
            let path = dir.join(name);
            assert!(fs::read(&path).expect("read a small file") == content(writer, *round), "{}", path.display());
        }
        let path = dir.join(format!("{writer}.log"));
        let records: Vec<u8> = (0..self.rounds).flat_map(|round| log_record(writer, round)).collect();
        assert!(fs::read(&path).expect("read the log") == records, "{}", path.display());
    }
}

/// The thread that writes through one mount.
struct Writer {
    stop: Arc<AtomicBool>,
    rounds: Arc<AtomicU64>,
    thread: JoinHandle<Promised>,
}

impl Writer {
    #[expect(clippy::disallowed_methods, reason = "a client at work while servers are restarted")]
    fn start(root: &Path, name: &'static str, mut promised: Promised) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let rounds = Arc::new(AtomicU64::new(0));
        let stops = Arc::clone(&stop);
        let counts = Arc::clone(&rounds);
        let dir = root.join(name).join(SHARED);
        let thread = std::thread::spawn(move || {
            process::own_descriptors();
            let log = File::options().create(true).append(true).open(dir.join(format!("{name}.log")));
            let mut log = log.expect("open the log");
            while !stops.load(Ordering::Relaxed) {
                promised.write_round(name, &dir, &mut log);
                counts.fetch_add(1, Ordering::Relaxed);
                (0..4).for_each(|_| pause());
            }
            promised
        });
        Self { stop, rounds, thread }
    }

    fn goes_on(&self) {
        let before = self.rounds.load(Ordering::Relaxed);
        poll("files are written", HANGS, || {
            assert!(!self.thread.is_finished(), "a call of the writer has failed");
            (self.rounds.load(Ordering::Relaxed) >= before + ROUNDS_MIN).then_some(())
        });
    }

    fn end(self) -> Promised {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("no call of the writer has failed")
    }
}

/// The two mounts. While they are written, each has a writer; otherwise it has what that writer was promised.
struct Mounts {
    root: PathBuf,
    writers: Vec<Writer>,
    promised: Vec<Promised>,
}

impl Drop for Mounts {
    fn drop(&mut self) {
        MOUNTS.iter().for_each(|name| process::unmount_lazily(&self.root.join(name)));
    }
}

impl Mounts {
    fn create(node: &mut Node, root: &Path) -> Self {
        node.done(&["set-attr", "-p", "/", "replicas=3:2", "chunk-size=4M"]);
        node.done(&["directory", "create", &format!("/{SHARED}"), "--quota-bytes", "10G", "--quota-files", "1M"]);
        node.done(&["directory", "create", &format!("/{FULL}"), "--quota-files", "1"]);
        let mounts =
            Self { root: root.to_owned(), writers: Vec::new(), promised: MOUNTS.map(|_| <_>::default()).into() };
        for name in MOUNTS {
            fs::create_dir(root.join(name)).expect("create a mount point");
            node.start(name, &["mount", "--foreground", name]);
            mounts.wait_for(name);
        }
        fs::write(root.join(MOUNTS[0]).join(FULL).join("only"), "content").expect("write the only file");
        mounts
    }

    fn wait_for(&self, name: &str) {
        poll("the mount serves", HANGS, || process::is_mounted(&self.root.join(name)).then_some(()));
    }

    fn start_writers(&mut self) {
        let start = |(name, promised)| Writer::start(&self.root, name, promised);
        self.writers = MOUNTS.into_iter().zip(self.promised.drain(..)).map(start).collect();
        self.go_on();
    }

    fn go_on(&self) {
        self.writers.iter().for_each(Writer::goes_on);
    }

    fn stop_writers(&mut self) {
        self.promised = self.writers.drain(..).map(Writer::end).collect();
    }

    /// Reads everything through each mount, and checks the quotas. The writers must have stopped.
    fn check(&self, node: &Node) {
        for mount in MOUNTS.map(|name| self.root.join(name)) {
            assert!(process::is_mounted(&mount), "{} is no longer mounted", mount.display());
            MOUNTS.iter().zip(&self.promised).for_each(|(name, promised)| promised.check(name, &mount.join(SHARED)));
            let refused = fs::write(mount.join(FULL).join("another"), "content").expect_err("the quota is reached");
            assert_eq!(refused.kind(), ErrorKind::QuotaExceeded, "{refused}");
        }
        let sizes = MOUNTS.iter().zip(&self.promised).flat_map(|(name, promised)| {
            let small = promised.files.values().map(|round| content(name, *round).len() as u64);
            small.chain([promised.rounds * LOG_RECORD_SIZE])
        });
        let (files, bytes) =
            sizes.fold((0u64, 0), |(files, bytes), size| (files + 1, bytes + size.next_multiple_of(4096)));
        // Mounts report their writes about once a second.
        poll(&format!("the quota counts {files} files and {bytes} bytes"), HANGS, || {
            let quota = node.json(&["directory", "info", &format!("/{SHARED}")])["quota"].take();
            (quota["used_files"] == files && quota["used_bytes"] == bytes).then_some(())
        });
    }

    /// Leaves a third of the small files, so that the packs are mostly garbage.
    fn delete_most_files(&mut self) {
        let dir = self.root.join(MOUNTS[1]).join(SHARED);
        for promised in &mut self.promised {
            for (name, _) in promised.files.extract_if(.., |_, round| *round % 4 != 3) {
                fs::remove_file(dir.join(name)).expect("delete a small file");
            }
        }
    }

    /// Checks the files, replaces one mount, and checks them again.
    fn remount(&mut self, node: &mut Node, name: &str, release: &Release) {
        self.stop_writers();
        self.check(node);
        restart(node, name, &["mount", "--foreground", name], release);
        self.wait_for(name);
        self.check(node);
        self.start_writers();
    }
}

/// Waits until more than `before` packs were compacted, which also shows that the small files are in packs.
fn wait_for_compaction(node: &Node, before: usize) -> usize {
    poll("a pack is compacted", HANGS, || {
        let jobs = node.json(&["job", "list"]);
        let done =
            jobs.as_array().expect("a list").iter().filter(|it| it["kind"] == "compact" && it["state"] == "done");
        Some(done.count()).filter(|count| *count > before)
    })
}

fn roll_under(mounts: &Mounts, node: &mut Node, servers: &[(&str, &Release)], load: &Load) {
    for (name, release) in servers {
        roll(node, name, release, load);
        mounts.go_on();
    }
}

#[test]
#[ignore = "soak"]
fn a_cluster_of_the_real_release_0_6_0_is_upgraded_under_old_and_new_mounts_and_loses_no_file() {
    needs_fuse!();
    let old = &Release::last();
    let new = &Release::current();
    let scratch = scratch();
    let mut node = Node::new(scratch.path(), "etc");
    let (export, load) = create(&mut node, old);
    node.start("agent", &["agent"]);
    let mut mounts = Mounts::create(&mut node, scratch.path());
    mounts.start_writers();

    new.install(&mut node);
    roll_under(&mounts, &mut node, &[("cs1", new), ("mds2", new)], &load);
    mounts.remount(&mut node, MOUNTS[0], new);
    wait_for_compaction(&node, 0);
    // An old and a new mount work side by side while the other servers follow. Two go back for a while.
    roll_under(&mounts, &mut node, &[("mds1", new), ("cs2", new), ("mds2", old), ("cs1", old)], &load);
    roll_under(&mounts, &mut node, &[("mds3", new), ("cs3", new), ("mds2", new), ("cs1", new)], &load);
    restart(&mut node, "agent", &["agent"], new);
    restart(&mut node, "nbd", &serve(&export), new);
    load.goes_on();
    wait_for_levels(&node, old.level, new.level);
    node.cairn(&["upgrade", "--finalize"]).must_fail("a mount is old", 1, "mount");

    mounts.remount(&mut node, MOUNTS[1], new);
    finalize(&node, new, &load);
    mounts.go_on();
    // A new mount has cached nothing.
    mounts.remount(&mut node, MOUNTS[0], new);
    mounts.stop_writers();
    mounts.check(&node);
    // The files that stay must outlast a compaction by the new agent.
    let compacted = wait_for_compaction(&node, 0);
    mounts.delete_most_files();
    wait_for_compaction(&node, compacted);
    mounts.check(&node);
    let rounds: u64 = mounts.promised.iter().map(|promised| promised.rounds).sum();
    eprintln!("{rounds} rounds of file changes and {} block writes were acknowledged, and none was lost", load.end());
}
