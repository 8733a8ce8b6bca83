//! `preflight` and `make-report`, with the answers of agents.

use crate::by_hand::{Node, PASSWORD, active, add_cs, first_mds, free_addrs};
use cairn_tests::cluster::scratch;
use cairn_tests::process::{self, HANGS};
use serde_json::Value;
use std::process::Command;

fn text_of(report: &Value, check: &str) -> String {
    let findings = report["findings"].as_array().expect("a list").iter().filter(|it| it["check"] == check);
    findings.map(|it| format!("{}: {}\n", it["level"].as_str().expect("a level"), it["text"])).collect()
}

#[test]
fn preflight_and_the_report_collect_from_the_agents_without_keys_or_user_data() {
    crate::needs!("tar");
    let scratch = scratch();
    let addrs = free_addrs(3);
    let mut first = Node::new(scratch.path(), "etc1");
    let mut second = Node::new(scratch.path(), "etc2");
    first_mds(&mut first, &addrs[0]);
    second.with_password(&["auth-node", "-b", &addrs[0]], PASSWORD).must_succeed("auth-node");
    second.start("agent", &["agent"]);
    (1..=2).for_each(|number| add_cs(&mut first, number, &addrs[number]));
    first.wait_for("all have joined", |stat| active(stat) == 2 && stat["clients"].to_string().contains("agent"));
    let preflight = |node: &Node| {
        let outcome = node.cairn(&["preflight", "-o", "json", "--timeout", "500"]);
        (outcome.code, serde_json::from_str::<Value>(&outcome.stdout).unwrap_or_else(|_| panic!("{outcome:?}")))
    };
    let (code, report) = preflight(&first);
    assert_eq!(
        (code, &report["agents"], report["hosts"].as_array().map(Vec::len)),
        (1, &1.into(), Some(2)),
        "{report}"
    );
    assert!(text_of(&report, "failure-domains").starts_with("error: \"replicas=3:2"), "{report}");
    assert!(text_of(&report, "drive-health").contains("does not report"), "{report}");
    assert_eq!(report["hosts"][1]["storage"].as_array().map(Vec::len), Some(3), "{report}");
    first.done(&["set-attr", "-p", "/", "replicas=2"]);
    assert!(text_of(&preflight(&first).1, "failure-domains").contains("cannot be rebuilt"));
    first.cairn(&["preflight", "nowhere"]).must_fail("a missing path", 1, "examine nowhere");
    first.cairn(&["preflight", "--strict", "/dev/shm"]).must_fail("memory is no disk", 1, "");

    first.done(&["kv", "put", "note", "the user's secret"]);
    let unpack = |archive: &str, option: &str| {
        let mut tar = Command::new("tar");
        process::run(tar.args([option, archive]).current_dir(scratch.path()), HANGS).must_succeed("tar")
    };
    let archive = first.done(&["make-report", "--timeout", "500"]);
    assert!(archive.starts_with("cairn-report-20") && archive.ends_with("-1.tgz\n"), "{archive}");
    let names = unpack(archive.trim(), "-tzf");
    let content = unpack(archive.trim(), "-xzOf");
    for name in ["/stat.json", "/get-event.json", "/explain.json", "/preflight.json", "/host2-", "/proc-meminfo"] {
        assert!(names.contains(name), "{name} is missing from {names}");
    }
    let read = |path: &str| std::fs::read_to_string(scratch.path().join(path)).expect("read a secret");
    let store = read("cs1/cs.conf").lines().find_map(|line| Some(line.strip_prefix("store = ")?.to_owned()));
    for secret in
        [read("etc1/clusters/hand/auth_digest.key").trim(), &store.expect("an id"), PASSWORD.trim(), "user's secret"]
    {
        assert!(!content.contains(secret), "the report has {secret}");
    }
    first.cairn(&["make-report", "-f", archive.trim()]).must_fail("an existing file", 1, "exists");

    first.stop("mds1");
    let alone = first.cairn(&["make-report", "-f", "alone.tgz"]);
    assert!(alone.code == 0 && alone.stderr.contains("could not be asked"), "{alone:?}");
    assert!(unpack("alone.tgz", "-tzf").contains("/proc-meminfo"));
}
