//! A cluster that runs out of space: what programs see, and that it comes back by itself when something is deleted.

use crate::mounting::MountPoint;
use crate::needs_fuse;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{self, HANGS, poll};
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

const FILE_SIZE: usize = 8 << 20;
/// Within this time the metadata servers have heard of room that chunk servers have.
const FIGURES_LAG: Duration = Duration::from_secs(3);

fn content(number: usize) -> Vec<u8> {
    (0..FILE_SIZE).map(|at| ((number * 31 + at / 4096) % 255) as u8 + 1).collect()
}

fn name(number: usize) -> String {
    format!("file{number}")
}

fn write_file(path: &Path, data: &[u8]) -> std::io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(data)?;
    file.sync_all()
}

fn writer(path: &Path) -> Child {
    let target = format!("of={}", path.display());
    let words = ["if=/dev/zero", target.as_str(), "bs=1M", "count=16", "conv=fsync"];
    Command::new("dd").args(words).stderr(Stdio::null()).spawn().expect("start dd")
}

/// True when all chunk servers are there, and no room is about to be given back.
fn is_at_rest(cluster: &Cluster) -> bool {
    let stat = cluster.stat();
    crate::by_hand::active(&stat) == 4 && stat["chunks"]["deleting"] == 0
}

/// Bytes taken on all chunk servers, as they last told.
fn used(cluster: &Cluster) -> u64 {
    cluster.stat()["cs"].as_array().expect("servers").iter().map(|cs| cs["used"].as_u64().expect("bytes")).sum()
}

/// Looks for a while whether a process ends; it must not.
fn still_runs(child: &mut Child) {
    let begun = process::now();
    while begun.elapsed() < Duration::from_secs(4) {
        assert_eq!(child.try_wait().expect("wait"), None, "it waits for room");
        process::pause();
    }
}

#[test]
#[ignore = "soak"]
fn a_full_cluster_refuses_or_waits_and_goes_on_after_a_delete() {
    needs_fuse!();
    let mut cluster = Cluster::start_sized(HANGS, "512M");
    let failing = cluster.beside("failing");
    fs::create_dir(&failing).expect("make a mount point");
    let _taken_away = MountPoint(failing.clone());
    let words = ["mount", failing.to_str().expect("utf-8"), "--foreground", "--fail-on-nospace"];
    cluster.run_by_hand("failing", &words);
    poll("the second mount works", HANGS, || process::is_mounted(&failing).then_some(()));

    // Files until there is no room: the error comes, nothing hangs, and what was written stays.
    // Servers fill unevenly: only when it comes again and again there is no place left for any set of copies.
    let mut count = 0;
    let mut refusals = 0;
    let mut last_room = process::now();
    while refusals < 8 || last_room.elapsed() < FIGURES_LAG || !is_at_rest(&cluster) {
        match write_file(&failing.join(name(count)), &content(count)) {
            Ok(()) => {
                count += 1;
                refusals = 0;
                last_room = process::now();
            }
            Err(refused) => {
                assert_eq!(refused.kind(), ErrorKind::StorageFull, "{refused}");
                fs::remove_file(failing.join(name(count))).expect("remove the file there was no room for");
                refusals += 1;
                process::pause();
            }
        }
        assert!(count < 200, "2 GiB of disks hold less");
    }
    eprintln!("{count} files of 8 MiB, three copies each, fill the cluster");
    assert!(count >= 40, "only {count} files");
    for number in 0..count {
        assert!(fs::read(failing.join(name(number))).expect("read") == content(number), "file {number}");
    }

    // The operator sees it.
    let said = cluster.cairn(&["get-event"]).must_succeed("get-event");
    assert!(said.contains("MDS-3002") && said.contains("MDS-3001"), "{said}");
    let history = cluster.cairn(&["get-event", "--code", "MDS-3005"]).must_succeed("get-event --code");
    let told: Vec<&str> = history.lines().skip(1).collect();
    let is_told = |line: &&str| line.contains(" MDS-3005 the cluster is ") && line.contains(" % full");
    assert!(!told.is_empty() && told.iter().all(is_told), "how the used space grew, and nothing else: {history}");
    let stat = cluster.cairn(&["stat"]).must_succeed("stat");
    assert!(stat.contains("chunk servers are"), "{stat}");

    // The default mount waits. A kill ends that, and the file can be removed through the same mount.
    let waiting = cluster.mount().join("waiting");
    let mut doomed = writer(&waiting);
    still_runs(&mut doomed);
    assert!(fs::read(cluster.mount().join(name(0))).expect("reading goes on") == content(0));
    doomed.kill().expect("kill");
    poll("a killed writer ends", HANGS, || doomed.try_wait().expect("wait"));
    fs::remove_file(&waiting).expect("remove what it wrote to");

    // A write that waits ends well as soon as something is deleted.
    let mut patient = writer(&waiting);
    still_runs(&mut patient);
    let full = used(&cluster);
    for number in 0..count / 2 {
        fs::remove_file(failing.join(name(number))).expect("deleting works in a full cluster");
    }
    let status = poll("the waiting writer ends", HANGS, || patient.try_wait().expect("wait"));
    assert!(status.success(), "{status}");
    assert_eq!(fs::metadata(&waiting).expect("stat").len(), 16 << 20);
    assert!(fs::read(&waiting).expect("read").iter().all(|byte| *byte == 0));
    let is_freed = || is_at_rest(&cluster) && used(&cluster) < full / 4 * 3;
    poll("the room of what was deleted is free", HANGS, || is_freed().then_some(()));
    for number in 0..count / 4 {
        write_file(&failing.join(name(number)), &content(number)).expect("there is room again");
    }
    for number in (0..count / 4).chain(count / 2..count) {
        assert!(fs::read(cluster.mount().join(name(number))).expect("read") == content(number), "file {number}");
    }
    crate::mounting::unmount(&failing);
    cluster.wait_until_healthy(HANGS);
}
