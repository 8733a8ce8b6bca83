//! Clusters that a release left on disk open with all their content, take writes, and can be upgraded.
//!
//! `tests/fixtures/make.py` made the archives. Each has an `expected.json` that says what it contains.

use super::release::{Release, V0_1_0, V0_2_0, V0_3_0, V0_4_0, V0_5_0, V0_6_0};
use super::{assert_none, workspace};
use crate::by_hand::{Node, active, free_addrs, voters};
use crate::{needs, needs_fuse};
use cairn_tests::cluster::scratch;
use cairn_tests::nbd::NbdClient;
use cairn_tests::process::{self, HANGS, poll};
use cairn_types::Level;
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha256};
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;

const BLOCK: usize = 4096;
const CHUNK_SERVERS: [&str; 3] = ["cs1", "cs2", "cs3"];
/// A cluster that was stored at a lower level raises itself to this one before it serves.
const SERVING_LEVEL_MIN: u64 = 7;
/// From this level on, the chunk of 1 MiB with the header of each layer is not used space.
const USED_SPACE_LEVEL: u64 = 5;

/// One block of what the writers of `make.py` wrote.
fn block(label: &str, index: usize) -> Vec<u8> {
    format!("{label} {index}\n").bytes().cycle().take(BLOCK).collect()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// An unpacked fixture, moved to addresses that are reserved for this test.
struct Fixture {
    node: Node,
    expected: Value,
    /// The directories of the metadata servers.
    mds: Vec<&'static str>,
    /// Three metadata servers, three chunk servers and the NBD server.
    addrs: Vec<String>,
    scratch: tempfile::TempDir,
}

impl Drop for Fixture {
    fn drop(&mut self) {
        process::unmount_lazily(&self.mount());
    }
}

impl Fixture {
    fn unpack(archive: &Path) -> Self {
        let scratch = scratch();
        let addrs = free_addrs(7);
        let root = scratch.path();
        let mut tar = Command::new("tar");
        process::run(tar.arg("-xJf").arg(archive).current_dir(root), HANGS).must_succeed("tar");
        let read = |name: &str| -> Value { fs::read_to_string(root.join(name)).expect(name).parse().expect(name) };
        let write = |name: &str, text: String| fs::write(root.join(name), text).expect(name);
        let list = addrs[..3].join("\n") + "\n";
        for (cs, addr) in CHUNK_SERVERS.into_iter().zip(&addrs[3..]) {
            let mut options = read(&format!("{cs}/options.json"));
            options["listen"] = json!(addr);
            write(&format!("{cs}/options.json"), options.to_string());
            write(&format!("{cs}/mds.list"), list.clone());
        }
        write("etc/clusters/fixture/bs.list", list.clone());
        write("etc/clusters/fixture/mds.list", list);
        fs::create_dir(root.join("mnt")).expect("create the mount point");
        let mut node = Node::new(root, "etc");
        node.cluster = "fixture";
        let mds = vec!["mds1", "mds2", "mds3"];
        let moved: Vec<String> = (0..3).map(|index| format!("{}@{}", index + 1, addrs[index])).collect();
        for dir in &mds {
            node.done(&["configure-mds", "-r", dir, "-n", &moved[0], "-n", &moved[1], "-n", &moved[2]]);
        }
        let mut fixture = Self { node, expected: read("expected.json"), mds, addrs, scratch };
        if fixture.stored_level() < USED_SPACE_LEVEL {
            fixture.expect_used_space_without_headers();
        }
        // No maker has set it, and release 0.6.0 has changed its default.
        fixture.replace_expected("/commands/get-config/gen.trash_default", json!("1"));
        fixture
    }

    fn stored_level(&self) -> u64 {
        self.expected["level"].as_u64().expect("a level")
    }

    /// Does nothing if the fixture's release did not have that field.
    fn replace_expected(&mut self, pointer: &str, value: Value) {
        if let Some(expected) = self.expected.pointer_mut(pointer) {
            *expected = value;
        }
    }

    fn expect_used_space_without_headers(&mut self) {
        for (volume, layer_count) in [("clone", 1), ("layered", 4)] {
            if let Some(used) = self.expected.pointer_mut(&format!("/commands/volume info {volume}/used")) {
                *used = json!(used.as_u64().expect("bytes") - (layer_count << 20));
            }
        }
    }

    fn check_level_before_finalizing(&self) {
        let level = self.stored_level().max(SERVING_LEVEL_MIN);
        assert_eq!(self.node.json(&["upgrade"])["level"], level, "the level after the start");
    }

    fn mount(&self) -> PathBuf {
        self.scratch.path().join("mnt")
    }

    fn nbd(&self, volume: &str) -> NbdClient {
        let port = self.addrs[6].parse::<SocketAddr>().expect("an address").port();
        poll("the NBD server serves", HANGS, || NbdClient::connect(port, volume).ok())
    }

    fn start(&mut self) {
        self.mds.iter().for_each(|dir| self.node.run("mds", dir));
        CHUNK_SERVERS.into_iter().for_each(|dir| self.node.run("cs", dir));
        let has_moved = |cs: &Value| self.addrs.iter().any(|addr| cs["addr"] == **addr);
        self.node.wait_for("every server is up", |stat| {
            let moved = stat["cs"].as_array().is_some_and(|all| all.iter().all(has_moved));
            voters(stat) == self.mds.len() && active(stat) == 3 && moved
        });
        self.node.start("mount", &["mount", "--foreground", "mnt"]);
        self.node.start("nbd", &["nbd", "serve", "disk", "live", "--listen", &self.addrs[6]]);
        poll("the mount serves", HANGS, || process::is_mounted(&self.mount()).then_some(()));
    }

    fn stop(&mut self) {
        for name in [&["nbd", "mount"][..], &CHUNK_SERVERS, &self.mds].concat() {
            self.node.stop(name);
        }
    }

    fn read_volume(&self, volume: &str) -> Vec<u8> {
        let mut nbd = self.nbd(volume);
        let mut content = vec![0; nbd.size as usize];
        for (index, piece) in content.chunks_mut(1 << 20).enumerate() {
            nbd.read_at(piece, (index as u64) << 20).expect("read the volume");
        }
        content
    }

    /// Compares everything that was written before the writers started.
    fn check_static_content(&self) {
        let mut files = Map::new();
        describe_tree(&self.mount(), &self.mount(), &mut files);
        let expected = self.expected["files"].as_object().expect("files");
        assert_eq!(files.keys().collect::<Vec<_>>(), expected.keys().collect::<Vec<_>>());
        files.iter().for_each(|(path, found)| assert_eq!(*found, expected[path], "{path}"));
        assert_eq!(hex(&Sha256::digest(self.read_volume("disk"))), self.expected["disk_sha256"], "the volume");
        for (line, expected) in self.expected["commands"].as_object().expect("commands") {
            let found = self.node.json(&line.split(' ').collect::<Vec<_>>());
            assert!(contains(&found, expected), "{line} answers {found}, and answered {expected}");
        }
    }

    /// Every acknowledged write is there. The one that was under way may be, and nothing else is.
    fn check_acknowledged_writes(&self) {
        let count = |name: &str| self.expected["acknowledged"][name].as_u64().expect("a count") as usize;
        let file = fs::read(self.mount().join("live/file")).expect("read the file");
        assert!(file.len() <= (count("file") + 1) * BLOCK, "the file has {} bytes", file.len());
        // The second half of the volume is for this test's own writes.
        let volume = self.read_volume("live");
        for (name, content) in [("file", &file[..]), ("volume", &volume[..volume.len() / 2])] {
            assert!(content.len() >= count(name) * BLOCK, "the {name} has {} bytes", content.len());
            let is_right = |index: usize, found: &[u8]| {
                index <= count(name) && found == block(name, index) || index >= count(name) && found == [0; BLOCK]
            };
            let wrong = content.chunks(BLOCK).enumerate().filter(|(index, found)| !is_right(*index, found));
            assert_none(&format!("wrong blocks in the {name}"), wrong.map(|(index, _)| index.to_string()));
        }
        for index in 0..count("kv") {
            assert_eq!(self.node.json(&["kv", "get", &format!("live/{index}")])["value"], index.to_string());
        }
    }

    /// Writes to a new file, to an old file, to an old volume and to the key-value store.
    fn write(&self, round: usize) {
        let data = block("new", round);
        fs::write(self.mount().join(format!("live/new-{round}")), &data).expect("write a new file");
        let old = fs::File::options().write(true).open(self.mount().join("live/file")).expect("open the old file");
        old.write_all_at(&block("file", round), (round * BLOCK) as u64).expect("overwrite the old file");
        old.sync_all().expect("sync the old file");
        let mut nbd = self.nbd("live");
        nbd.write_durable_at(&block("volume", round), (round * BLOCK) as u64).expect("overwrite an old chunk");
        nbd.write_durable_at(&data, nbd.size / 2 + (round * BLOCK) as u64).expect("write a new chunk");
        self.node.done(&["kv", "put", &format!("new/{round}"), "value"]);
    }

    fn check_written(&self, round: usize) {
        let data = block("new", round);
        assert!(fs::read(self.mount().join(format!("live/new-{round}"))).expect("read the new file") == data);
        let mut nbd = self.nbd("live");
        let mut found = vec![0; BLOCK];
        nbd.read_at(&mut found, nbd.size / 2 + (round * BLOCK) as u64).expect("read the volume");
        assert!(found == data, "the volume lost the write of round {round}");
        assert_eq!(self.node.json(&["kv", "get", &format!("new/{round}")])["value"], "value");
    }

    /// Compares the running cluster, writes, finalizes the upgrade, writes, restarts, and compares again.
    fn check_and_upgrade(&mut self) {
        self.check_level_before_finalizing();
        self.check_static_content();
        self.check_acknowledged_writes();
        self.write(0);
        // Finalizing is refused until the sessions of killed clients have expired.
        let finalize = || Some(self.node.cairn(&["upgrade", "--finalize", "-o", "json"])).filter(|it| it.code == 0);
        let answer: Value = poll("the upgrade is finalized", HANGS, finalize).stdout.parse().expect("JSON");
        assert_eq!(answer["level"], Level::CURRENT.0);
        self.write(1);
        self.stop();
        self.start();
        assert_eq!(self.node.json(&["upgrade"])["level"], Level::CURRENT.0);
        self.check_static_content();
        self.check_acknowledged_writes();
        (0..2).for_each(|round| self.check_written(round));
    }
}

/// True when `found` has everything that `expected` has. Objects may have gained members.
fn contains(found: &Value, expected: &Value) -> bool {
    match (found, expected) {
        (Value::Object(_), Value::Object(members)) => members.iter().all(|(name, it)| contains(&found[name], it)),
        (Value::Array(found), Value::Array(items)) => {
            found.len() == items.len() && found.iter().zip(items).all(|(found, item)| contains(found, item))
        }
        _ => found == expected,
    }
}

fn describe_tree(mount: &Path, dir: &Path, files: &mut Map<String, Value>) {
    for entry in fs::read_dir(dir).expect("list a directory") {
        let entry = entry.expect("a directory entry");
        let name = entry.path().strip_prefix(mount).expect("below the mount").display().to_string();
        if name != "live" {
            files.insert(name, describe(&entry.path()));
            if entry.file_type().expect("a type").is_dir() {
                describe_tree(mount, &entry.path(), files);
            }
        }
    }
}

/// The counterpart of `describe` in `tests/fixtures/tools/content.py`.
fn describe(path: &Path) -> Value {
    let found = fs::symlink_metadata(path).expect("stat");
    let mut entry = json!({
        "mode": found.mode(), "uid": found.uid(), "gid": found.gid(), "links": found.nlink(), "inode": found.ino(),
        "mtime_ns": found.mtime() * 1_000_000_000 + found.mtime_nsec(), "size": found.size(),
    });
    if found.is_symlink() {
        entry["target"] = json!(fs::read_link(path).expect("readlink"));
        return entry;
    }
    if found.is_file() {
        entry["sha256"] = json!(hex(&Sha256::digest(fs::read(path).expect("read a file"))));
    }
    let mut names = [0u8; 1024];
    let mut value = [0u8; 1024];
    let size = rustix::fs::listxattr(path, &mut names[..]).expect("listxattr");
    entry["xattrs"] = json!({});
    for name in str::from_utf8(&names[..size]).expect("UTF-8").split_terminator('\0') {
        let size = rustix::fs::getxattr(path, name, &mut value[..]).expect("getxattr");
        entry["xattrs"][name] = json!(hex(&value[..size]));
    }
    entry
}

fn opens(name: &str, level: u32) {
    needs!("tar", "xz");
    needs_fuse!();
    let mut fixture = Fixture::unpack(&V0_1_0.file(name));
    assert_eq!(fixture.expected["level"], level);
    fixture.start();
    fixture.check_and_upgrade();
}

#[test]
fn a_cluster_that_0_1_0_stopped_cleanly_opens_and_is_upgraded() {
    opens("clean.tar.xz", 2);
}

#[test]
fn a_cluster_of_0_1_0_that_was_killed_under_writes_opens_and_is_upgraded() {
    opens("killed.tar.xz", 2);
}

#[test]
fn a_cluster_that_0_1_0_left_at_level_1_opens_and_is_upgraded() {
    opens("level-1.tar.xz", 1);
}

fn is_restored(release: Release, name: &str) {
    needs!("tar", "xz");
    needs_fuse!();
    let mut fixture = Fixture::unpack(&release.file(name));
    let words = ["recover-metadata", "-r", "restored", "-a", &fixture.addrs[0], "--from-backup", "metadata.backup"];
    fixture.node.done(&[&words[..], &["cs1", "cs2", "cs3.scan"]].concat());
    fixture.mds = vec!["restored"];
    // The maker's NBD clients have claimed these. A recovery ends a volume's continuity, which voids its claims.
    for volume in ["disk", "layered"] {
        fixture.replace_expected(&format!("/commands/volume info {volume}/dependents"), json!([]));
    }
    fixture.start();
    fixture.node.done(&["set-config", "mds.recovery.hold=0", "--yes"]);
    fixture.check_and_upgrade();
}

#[test]
fn a_metadata_backup_and_a_scan_file_of_0_1_0_restore_the_cluster() {
    is_restored(V0_1_0, "clean.tar.xz");
}

#[test]
fn a_metadata_backup_and_a_scan_file_of_0_2_0_restore_the_cluster() {
    is_restored(V0_2_0, "layers.tar.xz");
}

#[test]
#[ignore = "soak"]
fn a_metadata_backup_and_a_scan_file_of_0_3_0_restore_the_cluster() {
    is_restored(V0_3_0, "layers.tar.xz");
}

#[test]
#[ignore = "soak"]
fn a_metadata_backup_and_a_scan_file_of_0_4_0_restore_the_cluster() {
    is_restored(V0_4_0, "layers.tar.xz");
}

#[test]
#[ignore = "soak"]
fn a_metadata_backup_and_a_scan_file_of_0_5_0_restore_the_cluster() {
    is_restored(V0_5_0, "layers.tar.xz");
}

#[test]
#[ignore = "soak"]
fn a_metadata_backup_and_a_scan_file_of_0_6_0_restore_the_cluster() {
    is_restored(V0_6_0, "layers.tar.xz");
}

#[test]
fn snapshots_clones_jobs_and_streams_of_0_2_0_open() {
    needs!("tar", "xz");
    needs_fuse!();
    let mut fixture = Fixture::unpack(&V0_2_0.file("layers.tar.xz"));
    fixture.start();
    fixture.check_level_before_finalizing();
    fixture.check_static_content();
    for stream in ["full.stream", "incremental.stream"] {
        fixture.node.done(&["snapshot", "receive", "received", "--file", stream]);
    }
    let mut digests = fixture.expected["layers"].as_object().expect("digests").clone();
    digests.insert("received".into(), digests["layered@zeroed"].clone());
    digests.insert("received@base".into(), digests["layered@base"].clone());
    fixture.node.stop("nbd");
    let names: Vec<&str> = digests.keys().map(String::as_str).collect();
    fixture.node.start("nbd", &[&["nbd", "serve", "--listen", &fixture.addrs[6]], &names[..]].concat());
    let compare = |fixture: &Fixture| {
        digests
            .iter()
            .for_each(|(name, digest)| assert_eq!(hex(&Sha256::digest(fixture.read_volume(name))), *digest, "{name}"));
    };
    compare(&fixture);
    assert_eq!(fixture.node.json(&["job", "list", "--unfinished"])[0]["state"], "queued");
    fixture.node.start("agent", &["agent"]);
    fixture.node.done(&["job", "wait"]);
    compare(&fixture);
}

#[test]
fn cloned_sealed_and_encrypted_files_of_0_2_0_open() {
    needs!("tar", "xz");
    needs_fuse!();
    let mut fixture = Fixture::unpack(&V0_2_0.file("file-layers.tar.xz"));
    fixture.start();
    fixture.check_level_before_finalizing();
    fixture.check_static_content();
    fixture.node.start("agent", &["agent"]);
    fixture.node.done(&["job", "wait"]);
    fixture.node.stop("agent");
    fixture.stop();
    fixture.start();
    fixture.check_static_content();
}

/// The comparison shares its code with the maker of the fixture, so it is a Python program too.
fn check_in_namespaces(archive: &Path) {
    needs!("tar", "xz", "python3", "unshare", "ip");
    needs_fuse!();
    let can_unshare =
        process::run(Command::new("unshare").args(["--net", "--mount", "--pid", "--fork", "true"]), HANGS);
    if can_unshare.code != 0 {
        return process::skip("the clusters keep their addresses, which needs a network namespace");
    }
    let scratch = scratch();
    let mut check = Command::new(workspace().join("tests/fixtures/check.py"));
    check.env("CAIRN_FIXTURE_HANGS_SECONDS", HANGS.as_secs().to_string());
    check.arg(process::binary()).arg(archive).arg(scratch.path()).arg(Level::CURRENT.0.to_string());
    process::die_with_test(&mut check, libc::SIGKILL);
    // Each wait of the program has a limit of its own, and says for what it waited.
    eprintln!("{}", process::run(&mut check, 3 * HANGS).must_succeed("check.py"));
}

#[test]
fn two_peered_clusters_of_0_2_0_open_with_every_kind_of_record_and_are_upgraded() {
    check_in_namespaces(&V0_2_0.file("peers.tar.xz"));
}

#[test]
fn a_killed_cluster_of_0_3_0_opens_with_every_new_kind_of_record_resumes_its_work_and_is_upgraded() {
    check_in_namespaces(&V0_3_0.file("survivor.tar.xz"));
}

#[test]
fn a_damaged_cluster_of_0_4_0_opens_with_every_new_kind_of_record_resumes_its_work_and_is_upgraded() {
    check_in_namespaces(&V0_4_0.file("damaged.tar.xz"));
}

#[test]
fn a_cluster_of_0_5_0_with_tenants_opens_with_every_new_kind_of_record_resumes_its_work_and_is_upgraded() {
    check_in_namespaces(&V0_5_0.file("tenants.tar.xz"));
}

#[test]
fn two_killed_clusters_of_0_6_0_open_with_every_new_kind_of_record_resume_their_transfers_and_are_upgraded() {
    check_in_namespaces(&V0_6_0.file("customers.tar.xz"));
}

#[test]
fn the_comparison_of_the_peered_clusters_notices_a_lost_or_changed_record() {
    needs!("python3");
    let examples = "import doctest, tools.comparison; print(doctest.testmod(tools.comparison))";
    let mut python = Command::new("python3");
    python.args(["-B", "-c", examples]).current_dir(workspace().join("tests/fixtures"));
    assert_eq!(process::run(&mut python, HANGS).must_succeed("doctest").trim(), "TestResults(failed=0, attempted=5)");
}
