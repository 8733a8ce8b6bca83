//! Snapshot policies and backup policies at a local time of day.

use cairn_tests::api::Api;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{HANGS, poll};
use serde_json::{Value, json};

const SECOND_NS: u64 = 1_000_000_000;

fn run(cluster: &Cluster, line: &str) -> Value {
    cluster.json(&line.split(' ').collect::<Vec<_>>()).expect(line)
}

fn cluster_with_target() -> Cluster {
    let cluster = Cluster::start(2 * HANGS);
    run(&cluster, &format!("backup target add nas {}", cluster.beside("nas").display()));
    cluster
}

#[test]
fn policies_keep_a_time_of_day_and_a_zone_until_those_are_removed() {
    let cluster = cluster_with_target();
    let api = Api::of(&cluster);
    let minute_of_day = |info: &Value| info["next_run_ns"].as_u64().expect("a time") / SECOND_NS % 86_400 / 60;
    for (command, route) in [("policy", "/policies"), ("backup policy", "/backup-policies")] {
        run(&cluster, &format!("{command} create night --tag a --keep daily=7 --at 02:30 --time-zone Asia/Kolkata"));
        run(&cluster, &format!("{command} set night --keep daily=8"));
        let info = api.list(route).remove(0);
        assert_eq!(minute_of_day(&info), 21 * 60, "{info}");
        for (field, value, reason) in [
            ("at", json!("2.30"), "HH:MM"),
            ("time_zone", json!("Mars"), "`Mars`"),
            ("every_seconds", json!(18_000), "divide"),
        ] {
            let mut wrong = info["policy"].clone();
            wrong[field] = value;
            assert!(
                api.put(&format!("{route}/night"), wrong).expect_problem(400, "invalid").contains(reason),
                "{field}"
            );
        }
        let plain = run(&cluster, &format!("{command} set night --at= --time-zone="));
        assert_eq!(
            (plain["policy"].get("at"), plain["policy"].get("time_zone"), minute_of_day(&plain)),
            (None, None, 0)
        );
    }
}

#[test]
#[ignore = "soak"]
fn policies_run_when_their_local_time_has_come() {
    let cluster = cluster_with_target();
    run(&cluster, "volume create db 1M --tag a");
    let due = (cairn_env_real::clock::wall_ns() / SECOND_NS + 20).next_multiple_of(60);
    let local = (due / 60 + 5 * 60 + 45) % (24 * 60);
    let at = format!("--at {:02}:{:02} --time-zone Asia/Kathmandu", local / 60, local % 60);
    for command in ["policy", "backup policy"] {
        run(&cluster, &format!("{command} create night --tag a --keep last=5,daily=7 {at}"));
    }
    let api = Api::of(&cluster);
    for route in ["/policies", "/backup-policies"] {
        let has_run = || api.list(route)[0]["status"]["run_ns"].as_u64().filter(|it| *it >= due * SECOND_NS);
        poll("the policy runs at its time", 2 * HANGS, has_run);
    }
    let names = api.list("/volumes/db/snapshots").into_iter().map(|it| it["name"].to_string());
    assert_eq!(names.filter(|name| name.contains("auto-night")).count(), 2, "one at once, and one at its time");
}
