//! The alert rules in `packaging/prometheus`.

use cairn_tests::api::Api;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{HANGS, have_tools, poll, run};
use std::collections::BTreeSet;
use std::process::Command;

const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/prometheus");

fn read(file: &str) -> String {
    std::fs::read_to_string(format!("{DIRECTORY}/{file}")).expect("read the file")
}

#[test]
fn promtool_accepts_the_rules_and_each_passes_its_test() {
    if !have_tools(&["promtool"]) {
        return;
    }
    for line in
        ["check rules cairn.rules.yml", "check config --syntax-only prometheus.yml", "test rules cairn.test.yml"]
    {
        run(Command::new("promtool").args(line.split(' ')).current_dir(DIRECTORY), HANGS).must_succeed(line);
    }
    let tests = read("cairn.test.yml");
    for alert in read("cairn.rules.yml").lines().filter_map(|line| line.trim().strip_prefix("- alert: ")) {
        assert!(tests.contains(&format!("- alertname: {alert}\n")), "{alert} has no test");
    }
}

#[test]
fn every_metric_that_a_rule_uses_is_exported() {
    let cluster = Cluster::start(HANGS);
    let rules = read("cairn.rules.yml");
    let words = rules.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let used: BTreeSet<&str> = words.filter(|word| word.starts_with("cairn_")).collect();
    assert!(used.len() > 10, "{used:?}");
    let api = Api::of(&cluster);
    // They have samples only while something is wrong.
    let conditional = ["cairn_alert_active", "cairn_disk_flag"];
    let catalogue = cluster.json(&["metrics", "catalogue"]).expect("the catalogue");
    let is_listed = |name: &&str| catalogue.as_array().expect("a list").iter().any(|it| it["name"] == *name);
    assert!(conditional.iter().all(is_listed), "{catalogue}");
    // The latency of the cluster has samples once a client has done something.
    let mut nbd = cluster.nbd();
    poll("every metric of the rules is in /metrics", HANGS, || {
        nbd.read_at(&mut [0; 512], 0).expect("read");
        let metrics = api.get_root("/metrics").text;
        let exported: BTreeSet<&str> = metrics.lines().filter_map(|line| line.split(['{', ' ']).next()).collect();
        used.difference(&exported).all(|name| conditional.contains(name)).then_some(())
    });
}
