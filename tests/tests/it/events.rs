//! What operators do, and what happens to servers, as the log of events and the screens tell it.

use crate::by_hand::{Node, active, first_mds, free_addrs, voters};
use cairn_tests::cluster::scratch;
use cairn_tests::process::{HANGS, poll};
use serde_json::Value;
use std::net::TcpListener;

/// A metadata server that is stopped tries for half a second to have that told, which takes a leader and a disk that
/// does not stand still just then: it is stopped again until that works.
fn stop_and_have_it_told(node: &mut Node, name: &str, event: &str) {
    let has = |stat: &Value, state: &str| {
        stat["mds"].as_array().is_some_and(|all| all.iter().any(|mds| mds["state"] == state))
    };
    poll(&format!("an event says: {event}"), HANGS, || {
        node.wait_for("all metadata servers answer", |stat| !has(stat, "silent") && !has(stat, "stopped"));
        node.stop(name);
        // Whatever it got into the log is applied before the session of this verb.
        let events = poll("the others answer", HANGS, || Some(node.cairn(&["get-event"])).filter(|got| got.code == 0));
        if events.stdout.contains(event) {
            return Some(());
        }
        node.wait_for("it is missed", |stat| has(stat, "silent") || has(stat, "stopped"));
        node.run("mds", name);
        None
    });
}

#[test]
fn what_is_stopped_missing_or_asked_for_stands_in_the_log_of_events() {
    let scratch = scratch();
    let addrs = free_addrs(6);
    let mut node = Node::new(scratch.path(), "etc");
    first_mds(&mut node, &addrs[0]);
    for number in 2..=3 {
        let dir = format!("mds{number}");
        node.done(&["make-mds", "-a", &addrs[number - 1], "-r", &dir]);
        node.run("mds", &dir);
        node.wait_for("it votes", |stat| voters(stat) == number);
    }
    let made = node.cairn(&["make-cs", "-r", "cs1", "-a", &addrs[3], "--size", "512M"]);
    assert!(made.code == 0 && !made.stderr.contains("cannot reach"), "{}", made.text());
    node.run("cs", "cs1");
    node.wait_for("the chunk server is active", |stat| active(stat) == 1);
    // Without an address it takes the one the metadata servers are reached from, and any free port.
    node.done(&["set-config", "mds.wd.offline_tout=10"]);
    node.done(&["make-cs", "-r", "cs2", "-t", "2", "--size", "512M"]);
    node.run("cs", "cs2");
    node.wait_for("the second one is active", |stat| {
        let is_it =
            |cs: &Value| cs["tier"] == 2 && cs["addr"].as_str().is_some_and(|addr| addr.starts_with("127.0.0.1:"));
        active(stat) == 2 && stat["cs"].as_array().is_some_and(|all| all.iter().any(is_it))
    });
    let mds = node.json(&["list-services", "-M"]);
    let cs = node.json(&["list-services", "-C"]);
    let ids = |listed: &Value, role: &str| -> Vec<u64> {
        listed[role].as_array().into_iter().flatten().filter_map(|server| server["id"].as_u64()).collect()
    };
    assert_eq!((ids(&mds, "mds"), ids(&mds, "cs")), (vec![1, 2, 3], vec![]), "{mds}");
    assert_eq!((ids(&cs, "mds"), ids(&cs, "cs")), (vec![], vec![1025, 1026]), "{cs}");
    let said = |node: &Node, part: &str| {
        poll(part, HANGS, || {
            node.cairn(&["get-event"]).stdout.lines().find(|line| line.contains(part)).map(str::to_owned)
        })
    };
    let line = said(&node, "the cluster is healthy with 2 active chunk servers: CS#1025, CS#1026");
    let words: Vec<&str> = line.split_whitespace().collect();
    assert_eq!(words[2..5], ["MDS", "info", "MDS-1050"], "time, source, severity, code: {line}");
    node.done(&["set-config", "mds.wd.verify_chunks=3"]);
    said(&node, "(command line on ");
    assert_eq!(said(&node, "mds.wd.verify_chunks=3, it was 2").split_whitespace().nth(2), Some("JRN"));
    let listed = node.done(&["stat"]);
    assert!(listed.contains("Chunks: 0 total\n"), "{listed}");

    // Scripts share small values, and see when somebody else was there first.
    assert!(node.done(&["kv", "put", "site/owner", "first", "--revision", "0"]).starts_with("revision "));
    let late = ["kv", "put", "site/owner", "second", "--revision", "0"];
    node.cairn(&late).must_fail("a key that somebody else has made", 1, "the key is at revision");
    assert_eq!(node.done(&["kv", "get", "site/owner"]), "first");
    let listed = node.done(&["kv", "list", "site/"]);
    assert!(listed.lines().nth(1).is_some_and(|line| line.split_whitespace().skip(1).eq(["5", "site/owner"])));
    node.done(&["kv", "delete", "site/owner"]);
    node.cairn(&["kv", "get", "site/owner"]).must_fail("a deleted key", 1, "there is no key");

    // One that dies is waited for, and then given up.
    let _ = node.child("cs2").kill();
    let of_second = |part: &str| {
        poll(part, HANGS, || {
            let events = node.cairn(&["get-event"]).stdout;
            events.lines().any(|line| line.contains(part) && line.contains("CS#1026")).then_some(())
        });
    };
    of_second(" is unreachable and inactive");
    of_second(" has been unreachable for 10 s and is offline");

    // A chunk server that is stopped, and whose disk is not mounted when it is to start.
    node.stop("cs1");
    let stopped = said(&node, " was stopped");
    assert!(stopped.contains(" MON ") && stopped.contains("CS#1025"), "{stopped}");
    let there = scratch.path().join("cs1");
    let away = scratch.path().join("cs1.away");
    std::fs::rename(&there, &away).expect("rename");
    node.cairn(&["cs", "run", "-r", "cs1"]).must_fail("a missing directory", 1, "whether the disk is mounted");
    said(&node, "CS#1025 cannot start");
    let flags = |node: &Node| node.json(&["list-services"])["cs"][0]["flags"].clone();
    assert_eq!(flags(&node), "R");
    std::fs::rename(&away, &there).expect("rename");
    node.run("cs", "cs1");
    poll("the flag goes when it runs", HANGS, || (flags(&node) == "").then_some(()));

    // A metadata server that is stopped, whether it leads or not: nobody is added beside it.
    for number in [2, 3, 1] {
        let name = format!("mds{number}");
        stop_and_have_it_told(&mut node, &name, &format!("MDS#{number} at {} was stopped", addrs[number - 1]));
        let words = ["make-mds", "-a", &addrs[4], "-r", "mds4"];
        node.cairn(&words).must_fail(
            "a fourth beside one that does not run",
            1,
            "no metadata server can be added while",
        );
        // Where something else accepts connections there, the cluster itself refuses it.
        let other = TcpListener::bind(&addrs[number - 1]).expect("bind");
        node.cairn(&words).must_fail("the same by the cluster", 1, "make a quorum harder to reach");
        drop(other);
        let state = |node: &Node| {
            let all = node.json(&["list-services"]);
            all["mds"].as_array()?.iter().find(|mds| mds["id"] == number).map(|mds| mds["state"].clone())
        };
        assert_eq!(state(&node), Some("stopped".into()));
        node.run("mds", &name);
        said(&node, &format!("MDS#{number} at {} is running again", addrs[number - 1]));
    }
}
