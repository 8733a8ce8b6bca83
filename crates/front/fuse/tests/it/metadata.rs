//! Change times, privileges and directory entries, as tools see them.

use crate::TestMount;
use crate::mounts::has;
use crate::world::Cluster;
use crate::writeback::let_caches_expire;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::process::Command;

fn ctime(known: std::io::Result<fs::Metadata>) -> (i64, i64) {
    known.map(|known| (known.ctime(), known.ctime_nsec())).expect("stat")
}

#[test]
fn the_change_time_advances_with_each_change_and_then_stays() {
    let cluster = Cluster::start(42);
    let (Some(mount), Some(other)) = (TestMount::new(&cluster, ""), TestMount::new(&cluster, "")) else { return };
    let path = |name: &str| mount.path().join(name);
    let mut seen = Vec::new();

    fs::write(path("part"), "data").expect("write");
    let before = ctime(fs::metadata(path("part")));
    fs::rename(path("part"), path("renamed")).expect("rename");
    seen.push(("renamed", before, ctime(fs::metadata(path("renamed")))));

    let mut file = File::create(path("written")).expect("create");
    let before = ctime(file.metadata());
    file.write_all(b"data").expect("write");
    let provisional = ctime(file.metadata());
    drop(file);
    let closed = ctime(fs::metadata(path("written")));
    assert!(before < provisional && provisional <= closed);
    seen.push(("written", before, closed));

    if has("setfattr") {
        for (name, change) in [("set", "-n"), ("removed", "-x")] {
            let setfattr = |how| Command::new("setfattr").args([how, "user.a"]).arg(path(name)).status().expect("run");
            fs::write(path(name), "data").expect("write");
            assert!(setfattr("-n").success());
            let before = ctime(fs::metadata(path(name)));
            assert!(setfattr(change).success());
            seen.push((name, before, ctime(fs::metadata(path(name)))));
        }
    }

    fs::write(path("here"), "data").expect("write");
    let before = ctime(fs::metadata(path("here")));
    fs::rename(other.path().join("here"), other.path().join("moved")).expect("rename");
    seen.push(("moved", before, ctime(fs::metadata(other.path().join("moved")))));

    let_caches_expire();
    for (name, before, after) in seen {
        assert!(before < after, "{name}: the change time did not advance");
        // As tar does: a read makes the kernel ask for the attributes again.
        let file = File::open(path(name)).expect("open");
        assert_eq!(ctime(file.metadata()), after, "{name}");
        std::io::read_to_string(&file).expect("read");
        assert_eq!(ctime(file.metadata()), after, "{name}, after a read");
    }
}

#[test]
fn every_change_of_content_removes_privileges() {
    for options in ["suid", "suid,writeback"] {
        let Some(mount) = TestMount::new(&Cluster::start(43), options).filter(|_| has("python3")) else { return };
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/privileges.py");
        let output = Command::new("python3").arg(script).arg(mount.path()).output().expect("python3");
        assert!(output.status.success(), "{options}: {}", String::from_utf8_lossy(&output.stderr));
    }
}

#[test]
fn a_directory_lists_itself_and_its_parent_with_their_inode_numbers() {
    let Some(mount) = TestMount::new(&Cluster::start(44), "") else { return };
    let parent = mount.path().join("a");
    let child = mount.path().join("a/b");
    fs::create_dir_all(&child).expect("mkdir");
    let output = Command::new("ls").arg("-ai").arg(&child).env("LC_ALL", "C").output().expect("ls");
    let listed = String::from_utf8_lossy(&output.stdout).split_whitespace().collect::<Vec<_>>().join(" ");
    let inode = |path| fs::metadata(path).expect("stat").ino();
    assert_eq!(listed, format!("{} . {} ..", inode(&child), inode(&parent)));
}
