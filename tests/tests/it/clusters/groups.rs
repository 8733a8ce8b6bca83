//! Groups in the API and the console, and their recovery points as time passes.

use super::{MIB, Site, Sites};
use crate::console::{has_packages, web};
use crate::needs;
use cairn_tests::process::{self, HANGS, poll};
use serde_json::json;

const B: &str = "quickstart2";

/// Writes rising numbers to two disks, always to `root` first, until `is_over`.
fn count_on_both_disks(site: &Site<'_>, is_over: impl Fn() -> bool) {
    let mut disks = ["root", "data"].map(|name| site.attach(name));
    // An earlier writer's count goes on, or a point between the first two writes would look torn.
    let mut last = [0; 8];
    disks[1].nbd.read_at(&mut last, 0).expect("read");
    for number in (u64::from_le_bytes(last) + 1..).take_while(|_| !is_over()) {
        disks.iter_mut().for_each(|disk| disk.nbd.write_durable_at(&number.to_le_bytes(), 0).expect("write"));
        process::pause();
    }
}

/// The number that a point has. Its two disks must be of one instant.
fn number_at(site: &Site<'_>, point: &str) -> u64 {
    number_in(site, &format!("@{point}"))
}

/// The same for the clones or snapshots with a suffix.
fn number_in(site: &Site<'_>, point: &str) -> u64 {
    let [root, data] = ["root", "data"].map(|name| {
        let mut bytes = [0; 8];
        site.attach(&format!("{name}{point}")).nbd.read_at(&mut bytes, 0).expect("read");
        u64::from_le_bytes(bytes)
    });
    assert!(root == data || root == data + 1, "{point} has {root} and {data}");
    root
}

#[test]
#[ignore = "soak"]
fn timed_points_and_policy_snapshots_keep_arriving_consistent_and_as_differences() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    a.volume("root", 8 * MIB);
    a.done("volume set root tag.vm=web");
    a.done("volume create data 1M --tag vm=web");
    let points = |kind: &str| -> Vec<(String, u64)> {
        let group = b.api().get("/replications/groups/web").expect(200);
        let all = group["points"].as_array().expect("a list").iter();
        let all = all.map(|it| (it["name"].as_str().expect("a name").to_owned(), it["point_ns"].as_u64().expect("ns")));
        all.filter(|(name, _)| name.starts_with(kind)).collect()
    };
    let policy =
        format!("policy create often --every 10s --keep last=2 --tag vm=web --copy-to {B} --copy-keep last=99");
    let replication = format!("replication create --tag vm=web --to {B} --every 10s --keep 99");
    for (kind, start, stop) in
        [("rp-", replication, "replication delete --tag vm=web"), ("auto-", policy, "policy delete often")]
    {
        a.done(&start);
        let sent = || a.wait_for_state("root", B, "ok")["total_bytes"].as_u64().expect("a count");
        let first = sent();
        let found = std::thread::scope(|scope| {
            let count = points(kind).len().max(1) + 2;
            let enough = move || Some(points(kind)).filter(|it| it.len() >= count);
            let watcher = scope.spawn(move || poll("two more points arrive by themselves", HANGS, enough));
            count_on_both_disks(&a, || watcher.is_finished());
            watcher.join().expect("the points")
        });
        assert!(first >= 4 * MIB as u64 && sent() - first < MIB as u64 / 4, "{first} bytes, and then {}", sent());
        assert!(kind != "rp-" || found[0].1 - found[1].1 >= 10_000_000_000, "{found:?}");
        assert!(number_at(&b, &found[0].0) != number_at(&b, &found[1].0));
        poll("the source keeps two at most", HANGS, || (a.snapshots("root").len() <= 2).then_some(()));
        a.done(stop);
    }
}

#[test]
#[ignore = "soak"]
fn mirrors_are_tested_at_one_instant_under_a_writer_and_only_if_the_primary_confirms_it() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    for disk in ["root", "data"] {
        a.done(&format!("volume create {disk} 1M --tag vm=web"));
        a.done(&format!("replication create {disk} --to {B} --mode sync"));
    }
    a.refused("replication test root", "is the primary");
    b.run("replication test root --point old").must_fail("a point", 2, "no recovery points");
    std::thread::scope(|scope| {
        let tester = scope.spawn(|| {
            let mut attempts = 0;
            poll("a test has the writes", HANGS, || {
                attempts += 1;
                assert_eq!(b.test_mirrors(&format!("data --suffix _{attempts}")).matches("@test-").count(), 2);
                (number_in(&b, &format!("_{attempts}")) > 1).then_some(())
            });
        });
        count_on_both_disks(&a, || tester.is_finished());
    });
    b.refused("replication test --vm web --suffix _1", "exists");
    let tested = b.json("replication show web")["last_test"].clone();
    assert!(tested.is_object() && a.json("replication show web")["last_test"] == tested, "{tested}");

    // Neither side sees what is written to a clone, and the clone does not follow the mirror.
    let mut content = vec![0; MIB];
    a.attach("root").write(&mut content, 0..MIB);
    b.test_mirrors("root --alone");
    b.assert_content("root-test", &content);
    b.attach("root-test").write(&mut content.clone(), 0..MIB);
    b.run_in_sync("replication switchover --vm web").must_succeed("the switchover");
    b.assert_content("root", &content);
    assert!(b.snapshots("root").iter().all(|name| !name.starts_with("test-")));

    // Only the primary's cluster can confirm that the secondaries were current.
    let _holder = b.attach("root");
    b.signal("bridge", libc::SIGTERM);
    a.run_in_sync("replication test root --alone").must_fail("a test without the primary", 1, "unreachable");
    assert!(!a.column("volume list", "name").contains(&"root-test".to_owned()));
    assert!(a.snapshots("root").iter().all(|name| !name.starts_with("test-")));
}

#[test]
#[ignore = "soak"]
fn a_group_is_shown_tested_and_switched_in_the_api_and_the_console() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    for (volume, machine) in [("root", "web"), ("data", "web"), ("swap", "web"), ("ledger", "bank")] {
        a.done(&format!("volume create {volume} 1M --tag vm={machine}"));
    }
    for subject in ["root --every 1h", "data --every 1h", "ledger --mode sync"] {
        a.done(&format!("replication create {subject} --to {B}"));
    }
    a.done("replication sync root");
    a.wait_for_state("ledger", B, "in-sync");
    let all = a.api().list("/replications/groups");
    let summary = Vec::from_iter(all.iter().map(|it| json!([it["id"], it["target_seconds"], it["unprotected"]])));
    assert_eq!(summary, [json!(["vm=bank", 0, []]), json!(["vm=web", 3600, ["swap"]])]);
    assert!(a.json("replication show web")["last_test"].is_null());
    b.done("replication test root --suffix _first");
    let shown = a.json("replication show data");
    assert_eq!(shown["last_test"]["point"], b.snapshots("root").pop().expect("a point"));
    assert_eq!(
        (&shown["points"][0]["name"], &shown["points"][0]["peers"]),
        (&shown["last_test"]["point"], &json!([B]))
    );
    a.api().get("/replications/groups/demo").expect_problem(404, "not_found");

    needs!("node", "chromium");
    if !has_packages() {
        return;
    }
    let mut node = std::process::Command::new("sh");
    node.args(["-c", ". \"$0\" && exec node tests/recovery.js"]).arg(a.dir.join("env")).current_dir(web());
    let token = std::fs::read_to_string(b.dir.join("etc/api-token")).expect("read the token");
    node.env("CAIRN_TEST_LOGIN", format!("{}/#token={}", b.api().url, token.trim()));
    node.env("CHROMIUM", process::find_tool("chromium").expect("it was found above"));
    process::die_with_test(&mut node, libc::SIGTERM);
    process::run(&mut node, HANGS).must_succeed("recovery.js");
    assert_eq!(a.column("replication list", "role"), ["primary"; 3]);
    assert!(b.column("volume list", "name").contains(&"ledger-test".to_owned()));
}
