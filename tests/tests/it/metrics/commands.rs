//! `stat`, `top` and `get-event -f`, without a management service.

use crate::by_hand::{Node, active, first_mds, free_addrs};
use cairn_tests::cluster::{Cluster, scratch};
use cairn_tests::process::{self, HANGS, poll};
use std::io::{BufRead, BufReader};
use std::process::Stdio;

#[test]
fn allocatable_space_is_limited_by_the_smaller_hosts() {
    let scratch = scratch();
    let mut node = Node::new(scratch.path(), "etc");
    let addrs = free_addrs(4);
    first_mds(&mut node, &addrs[0]);
    for (number, size) in [(1, "200M"), (2, "500M"), (3, "1000M")] {
        let dir = format!("cs{number}");
        let host = format!("{number:032x}");
        node.done(&["make-cs", "-r", &dir, "-a", &addrs[number], "--size", size, "--host-id", &host]);
        node.run("cs", &dir);
    }
    node.wait_for("all are active", |stat| active(stat) == 3);
    let stat = node.json(&["stat"]);
    let mut usable: Vec<u64> =
        (0..3).map(|at| stat["cs"][at]["capacity"].as_u64().expect("a size") / 100 * 95).collect();
    usable.sort_unstable();
    assert_eq!((stat["replicas"].as_str(), stat["allocatable_capacity"].as_u64()), (Some("3:2"), Some(usable[0])));

    node.done(&["set-attr", "-p", "/", "replicas=2:1"]);
    let stat = node.json(&["stat"]);
    assert_eq!(
        [&stat["allocatable_capacity"], &stat["allocatable"]].map(|it| it.as_u64()),
        [Some(usable[0] + usable[1]); 2]
    );
    assert!(node.done(&["stat"]).contains("with replicas=2:1 [OK]\n"));
}

#[test]
fn stat_shows_the_io_of_a_mount_and_of_the_disks() {
    let cluster = Cluster::shared();
    if !process::is_mounted(&cluster.mount()) {
        return cairn_testkit::skip("no mount");
    }
    let file = cluster.work_dir().join("file");
    poll("stat has figures", HANGS, || {
        std::fs::write(&file, [1; 65_536]).and_then(|()| std::fs::File::open(&file)?.sync_all()).expect("write");
        let stat = cluster.stat();
        let writes = |it: &serde_json::Value| it["io"]["write_latency_us"].as_f64() > Some(0.0);
        let is_mount = |it: &&serde_json::Value| it["purpose"].as_str().is_some_and(|it| it.starts_with("mount"));
        let has_versions =
            stat["mds"].as_array()?.iter().all(|mds| mds["process"]["version"] == env!("CARGO_PKG_VERSION"));
        let is_seen = stat["clients"].as_array()?.iter().filter(is_mount).any(writes) && writes(&stat);
        (is_seen && stat["cs"].as_array()?.iter().any(writes) && has_versions).then_some(())
    });
    let text = cluster.cairn(&["stat"]).must_succeed("stat");
    for part in ["\nAllocatable: ", "\nCS nodes: 4 of 4 (4 active, ", "\nMDS nodes: 3 of 3"] {
        assert!(text.contains(part), "{part} in {text}");
    }
    cluster.cairn(&["top"]).must_fail("top in a pipe", 2, "needs a terminal");
}

#[test]
fn a_follower_prints_each_event_once_across_a_change_of_leader() {
    let cluster = Cluster::start_with_quorum(HANGS);
    let mut command = cluster.command(process::binary());
    command.args(["get-event", "-f", "-n", "1", "-o", "json"]).stdout(Stdio::piped());
    process::die_with_test(&mut command, libc::SIGKILL);
    let mut follower = command.spawn().expect("start cairn");
    let lines = BufReader::new(follower.stdout.take().expect("a pipe")).lines().map_while(Result::ok);
    let mut events = lines.map(|line| serde_json::from_str::<serde_json::Value>(&line).expect("JSON"));
    let first = events.next().expect("the newest event")["number"].as_u64().expect("a number");
    cluster.kill(&cluster.leader());
    cluster.cairn(&["set-config", "mds.wd.verify_chunks=7"]).must_succeed("set-config during an election");
    let is_last = |(event, number): (serde_json::Value, u64)| {
        assert_eq!(event["number"], number);
        event["text"].as_str().is_some_and(|text| text.contains("verify_chunks=7"))
    };
    assert!(events.by_ref().zip(first + 1..).any(is_last));
    process::signal(follower.id(), libc::SIGINT);
    assert!(follower.wait().expect("wait").success());
}
