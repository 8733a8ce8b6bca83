//! Moves, and commands in the multi-cluster mode.

use super::{MIB, Sites};
use crate::needs;
use cairn_tests::process::{self, HANGS, poll};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

/// Ends a writer even if the test fails.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn a_volume_moves_and_returns_under_a_writer_with_its_snapshots_and_its_id() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    let mut content = a.volume("vm", 8 * MIB);
    let first = content.clone();
    for line in
        ["template create gold replicas=2", "volume set vm template=gold tag.owner=ann", "snapshot create vm first"]
    {
        a.done(line);
    }
    let id = a.json("volume info vm")["global_id"].as_str().expect("an id").to_owned();
    let snapshot = a.json("snapshot info vm@first")["global_id"].clone();
    a.refused("volume move vm --to quickstart2", "no template `gold`");
    b.done("template create gold replicas=2");
    b.done("volume create vm 1M");
    let other = b.json("volume info vm")["global_id"].as_str().expect("an id").to_owned();
    a.refused("volume move vm --to quickstart2", &other);
    // A member that is slow to answer is not waited for.
    let refusal = poll("the name is refused", HANGS, || Some(a.run("-M volume info vm")).filter(|it| it.code != 0));
    assert!(refusal.stderr.contains(&id) && refusal.stderr.contains(&other), "{}", refusal.text());
    b.done("volume delete vm --yes");
    assert_eq!(b.json("-M volume info vm")["global_id"], id.as_str());

    // The limit makes it last for a minute.
    a.done("volume move vm --to quickstart2 --bandwidth-limit 64K");
    b.attach("vm").write(&mut content, 6 * MIB..7 * MIB);
    a.done("volume move vm --cancel");
    assert!(b.column("volume list", "name").is_empty());
    assert_eq!(a.snapshots("vm"), ["first"]);

    let mut disk = a.attach("vm");
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = Stop(&is_over);
        scope.spawn(|| {
            for block in (0..).map(|round| round * 37 % 2048).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                disk.write(&mut content, block * 4096..(block + 1) * 4096);
                process::pause();
            }
        });
        a.done("volume move vm --to quickstart2 --wait");
        let there = b.json(&format!("volume info {id}"));
        assert!(there["name"] == "vm" && there["template"] == "gold" && there["tags"]["owner"] == "ann", "{there}");
        assert_eq!((b.snapshots("vm"), a.snapshots("vm")), (vec!["first".to_owned()], Vec::new()));
        assert_eq!(b.json("snapshot info vm@first")["global_id"], snapshot);
        a.done("-M volume move vm --to quickstart --wait");
    });
    disk.assert_content(&content);
    drop(disk);
    a.assert_content("vm@first", &first);
    assert!(b.column("volume list", "name").is_empty());

    let mut disk = b.attach_with("-M ", "vm");
    disk.write(&mut content, 0..MIB);
    poll("attaching has moved it", HANGS, || (a.column("volume moves", "state") == ["done"]).then_some(()));
    disk.assert_content(&content);
    poll("both are listed", HANGS, || {
        (a.column("-M volume list", "cluster") == ["quickstart", "quickstart2"]).then_some(())
    });
    b.signal("bridge", libc::SIGTERM);
    a.done("-M snapshot create demo local-work");
}

#[test]
fn a_move_switches_under_a_writer_that_is_faster_than_its_link_and_the_rest_arrives() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    let mut content = a.volume("vm", 8 * MIB);
    let mut disk = a.attach("vm");
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = Stop(&is_over);
        scope.spawn(|| {
            for part in (0..8).cycle().take_while(|_| !is_over.load(Ordering::Relaxed)) {
                disk.write(&mut content, part * MIB..(part + 1) * MIB);
                process::pause();
            }
        });
        a.done("volume move vm --to quickstart2 --bandwidth-limit 2M --wait");
    });
    disk.assert_content(&content);
    assert!(b.done("event list").contains("has arrived"), "the last difference was sent in the pause");
    assert!(b.column("arrival list", "name").is_empty() && a.snapshots("vm").is_empty());
}

#[test]
#[ignore = "soak"]
fn fio_verifies_through_a_move_whose_bridges_are_killed_and_through_the_move_back() {
    needs!("fio");
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    a.volume("vm", 16 * MIB);
    let disk = a.attach("vm");
    let mut fio = Command::new("fio");
    fio.args([
        "--name=vm",
        "--ioengine=nbd",
        "--rw=randwrite",
        "--bs=4k",
        "--iodepth=4",
        "--size=16M",
        "--rate_iops=50",
    ]);
    fio.args(["--verify=crc32c", "--verify_backlog=256", "--verify_state_save=0", "--time_based", "--runtime=75"]);
    fio.arg(format!("--uri=nbd://127.0.0.1:{}/vm", disk.port));
    let mut bridges = Vec::new();
    std::thread::scope(|scope| {
        let fio = scope.spawn(|| process::run(&mut fio, 4 * HANGS));
        a.done("volume move vm --to quickstart2 --bandwidth-limit 2M");
        poll("data arrives", HANGS, || b.json("volume info vm")["chunks"].as_u64().filter(|count| *count > 1));
        a.signal("bridge", libc::SIGKILL);
        b.signal("bridge", libc::SIGKILL);
        bridges.extend([a.start_bridge(), b.start_bridge()]);
        poll("the move ends", HANGS, || (a.column("volume moves", "state") == ["done"]).then_some(()));
        b.done("volume move vm --to quickstart --wait");
        fio.join().expect("run fio").must_succeed("fio");
    });
    assert!(b.column("volume list", "name").is_empty());
}
