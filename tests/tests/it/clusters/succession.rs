//! What follows a replicated volume: its history, its settings, its name, its rule and its other replicas.

use super::{MIB, Site, Sites};
use cairn_tests::process::{HANGS, poll};
use serde_json::json;

const A: &str = "quickstart";
const B: &str = "quickstart2";
const C: &str = "quickstart3";

/// Runs a command that must succeed without a note or a warning.
#[track_caller]
fn quietly(site: &Site<'_>, line: &str) {
    let outcome = site.run(line);
    assert!(outcome.code == 0 && outcome.stderr.is_empty(), "{line}: {}", outcome.text());
}

#[track_caller]
fn assert_split(site: &Site<'_>, route: &str, body: serde_json::Value, left: &str) {
    let reply = site.api().post(&format!("/replications/{route}"), body);
    reply.expect_problem(409, "refused");
    assert!(reply.text.contains(&format!("would stay behind: {left}")), "{}", reply.text);
}

fn wait_for_content(replica: &Site<'_>, volume: &str, source: &Site<'_>, content: &[u8]) {
    let point = source.wait_for_state(volume, &replica.name, "ok")["point"].as_str().expect("a point").to_owned();
    assert_eq!(replica.replication(volume, &source.name)["role"], "replica");
    replica.assert_content(&format!("{volume}@{point}"), content);
}

#[test]
#[ignore = "soak"]
fn history_settings_and_names_survive_routine_changes_and_failovers() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    a.volume("db", MIB);
    a.done(&format!("replication create db --to {B} --every 1h --keep 9 --bandwidth-limit 64M"));
    while b.run("snapshot list db").stdout.matches("rp-").count() < 5 {
        quietly(&a, "replication sync db");
    }
    let history = b.snapshots("db");
    let changed = a.api().post("/replications", json!({"volume": "db", "to": B, "every_seconds": 1800})).expect(201);
    assert_eq!(changed[0]["schedule"], json!({"every_seconds": 1800, "keep": 9, "bandwidth_limit": 64 * MIB}));
    quietly(&a, "replication failover db");
    quietly(&b, &format!("replication create db --to {A} --keep 20"));
    quietly(&b, "replication sync db");
    quietly(&b, "replication failback db");
    quietly(&a, "replication sync db");
    assert!(b.snapshots("db").starts_with(&history), "{history:?} has become {:?}", b.snapshots("db"));
    assert!([&a, &b].iter().all(|site| site.done("replication list").trim_end().ends_with(" 20")));

    a.done("replication delete db");
    let count = b.snapshots("db").len();
    assert_eq!(a.json(&format!("replication create db --to {B} --every 1h"))[0]["schedule"]["keep"], count);
    // The retention ends the history on both sides.
    let fewer = format!("replication create db --to {B} --keep 1");
    a.run(&fewer).must_fail("it deletes points", 1, "recovery point(s) of db; confirm with --yes");
    let body = serde_json::json!({"volume": "db", "to": B, "keep": 1});
    a.api().post("/replications", body).expect_problem(409, "unconfirmed");
    a.done(&format!("{fewer} --yes"));
    a.done("replication sync db");
    assert_eq!((a.snapshots("db").len(), b.snapshots("db").len()), (1, 1));

    // No recovery point is due for an hour.
    a.done("volume rename db db-old");
    b.wait_for_state("db-old", A, "ok");
    a.done("volume set db-old tag.owner=ann");
    poll("the tag arrives", HANGS, || (b.json("volume info db-old")["tags"]["owner"] == "ann").then_some(()));

    // A replica that is no longer told of renames gives way too.
    a.done("replication delete db-old");
    a.done("volume rename db-old attic");
    let content = a.volume("db-old", MIB);
    a.done(&format!("replication create db-old --to {B} --every 1h"));
    a.done("replication sync db-old");
    quietly(&b, "replication failover db-old --force");
    b.assert_content("db-old", &content);
    assert!(b.column("replication list", "volume")[1].starts_with("db-old.retired-"));

    // The peer's own volume keeps its name, and the replica's makeshift name does not come back.
    let own = b.json("volume create attic 1M")["id"].clone();
    a.done(&format!("replication create attic --to {B} --every 1h"));
    a.done("replication failover attic");
    b.done(&format!("replication sync attic.{A}"));
    assert_eq!(a.replication("attic", B)["role"], "replica");
    assert_eq!(b.json("volume info attic")["id"], own);
}

#[test]
#[ignore = "soak"]
fn neither_a_second_failover_nor_the_interval_of_one_disk_takes_points_from_the_replica() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    a.done("volume create root 1M --tag vm=web");
    a.done(&format!("replication create root --to {B} --every 1h --keep 20"));
    let mut history = Vec::new();
    for _ in 0..2 {
        a.done("replication failover root");
        // It returns after the new primary has pruned.
        b.done("replication sync root");
        assert!(b.snapshots("root").starts_with(&history), "{history:?} has become {:?}", b.snapshots("root"));
        b.done("replication failback root");
        history = b.snapshots("root");
    }

    a.done("volume create log 1M --tag vm=web");
    let created = a.run(&format!("replication create log --to {B} --every 10m --keep 20"));
    assert!(created.code == 0 && created.stderr.contains("have different intervals"), "{}", created.text());
    a.done(&format!("replication create root --to {B} --keep {} --yes", history.len() + 1));
    // These stand for the points that are due for the other disk.
    for _ in 0..3 {
        a.done("replication sync log");
    }
    history.extend(b.snapshots("log").pop());
    assert_eq!(b.snapshots("root"), history);
}

#[test]
#[ignore = "soak"]
fn a_split_machine_raises_an_alert_and_the_command_that_explain_names_joins_it() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    a.done("witness disable");
    for (disk, mode) in [("root", "async"), ("data", "async"), ("log", "sync")] {
        a.done(&format!("volume create {disk} 1M --tag vm=web"));
        a.done(&format!("replication create {disk} --to {B} --mode {mode}"));
    }
    let commands = |site: &Site<'_>| -> Vec<String> {
        let text = site.run("explain machine-split").stdout;
        let prefix = format!("  cairn -c {} ", site.name);
        text.lines().filter_map(|line| line.strip_prefix(&prefix)).map(str::to_owned).collect()
    };
    for (site, part, command) in [
        (&a, "failover data --alone", "failback --alone data"),
        (&b, "failover data --alone", "failback --alone data"),
        (&b, "switchover log --alone", "failback --alone log"),
    ] {
        a.done(&format!("replication {part}"));
        let command = [format!("replication {command}")];
        poll("both sides name the command", HANGS, || {
            (commands(&a) == command && commands(&b) == command).then_some(())
        });
        site.done(&command[0]);
        assert_eq!(a.column("replication list", "role"), ["primary"; 3]);
        poll("the alert ends", HANGS, || (commands(&a).is_empty() && commands(&b).is_empty()).then_some(()));
    }
}

#[test]
#[ignore = "soak"]
fn a_rule_reverses_with_its_machine_and_no_disk_is_left_behind_silently() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    b.done("volume create own 1M --tag dr=yes");
    a.done("volume create root 1M --tag vm=web --tag dr=yes");
    a.done("volume create swap 1M --tag vm=web");
    a.done(&format!("replication create --tag dr=yes --to {B} --every 1h --keep 7"));
    a.done("replication sync root");
    for (site, force) in [(&a, false), (&b, false), (&b, true)] {
        assert_split(site, "failover", json!({"volumes": ["root"], "force": force}), "swap");
    }
    a.refused("replication failover root", "stay behind: swap");
    let forced = b.run("replication failover root --force --yes");
    assert!(forced.code == 0 && forced.stderr.contains("stays behind: swap"), "{}", forced.text());
    let rule = b.json("replication rules")[0].clone();
    assert!(rule["peer"] == A && rule["reversed"] == true && rule["schedule"]["keep"] == 7, "{rule}");

    let content = b.volume("added", MIB);
    b.done("volume set added tag.vm=web");
    for site in [&a, &b] {
        assert_split(site, "failback", json!({"volumes": ["root"]}), "added");
    }
    assert_eq!(a.replication("root", B)["role"], "primary", "a refusal changes nothing");
    b.done("volume set added tag.dr=yes");
    assert_eq!(a.column("replication failback --vm web", "volume"), ["root", "added"]);
    a.assert_content("added", &content);
    assert_eq!(a.replication("added", B)["tag"], "dr=yes");
    poll("the reversed rule ends", HANGS, || b.column("replication rules", "tag").is_empty().then_some(()));
    assert!(!a.column("volume list", "name").contains(&"own".to_owned()));

    // A volume that passes to another rule keeps its retention.
    a.done(&format!("replication create --tag vm=web --to {B} --every 1h --keep 1 --yes"));
    a.done("volume set root tag.dr=no");
    let synced = a.json("replication sync root");
    assert!(synced[0]["tag"] == "vm=web" && synced[0]["schedule"]["keep"] == 7, "{synced}");
}

/// Fails a volume over by plan and back, and then by force and back.
fn check_mesh(sites: &Sites) {
    let [a, b, c] = &[1, 2, 3].map(|number| sites.site(number));
    let mut content = a.volume("db", MIB);
    for peer in [B, C] {
        a.done(&format!("replication create db --to {peer} --every 1h --keep 20"));
    }
    a.done("replication sync db");
    let history = c.snapshots("db");
    a.attach("db").write(&mut content, 0..8192);
    quietly(a, &format!("replication failover db --to {B}"));
    wait_for_content(c, "db", b, &content);
    b.attach("db").write(&mut content, 4096..65536);
    quietly(b, "replication failback db");
    quietly(a, "replication sync db");
    wait_for_content(c, "db", a, &content);

    a.signal("bridge", libc::SIGTERM);
    b.done("replication failover db --force");
    b.attach("db").write(&mut content, MIB / 2..MIB);
    b.refused("replication sync db", "unreachable");
    wait_for_content(c, "db", b, &content);
    let _bridge = a.start_bridge();
    // The old primary cannot take the third replica back.
    a.wait_for_state("db", C, "failing");
    assert_eq!(c.column("replication list", "peer"), [B]);
    a.done("replication failback db");
    quietly(a, "replication sync db");
    wait_for_content(c, "db", a, &content);
    assert!(c.snapshots("db").starts_with(&history));
}

#[test]
#[ignore = "soak"]
fn the_third_replica_of_a_mesh_follows_each_new_primary() {
    check_mesh(&Sites::start(3));
}

#[test]
#[ignore = "soak"]
fn a_mesh_needs_no_members_and_a_plain_peer_cannot_select_volumes() {
    let sites = Sites::start(3);
    for (host, guest) in [(1, 2), (1, 3), (2, 3)].map(|(host, guest)| (sites.site(host), sites.site(guest))) {
        host.done(&format!("peer remove {}", guest.name));
        guest.done(&format!("peer add {}", host.done("peer invite").trim()));
    }
    let a = sites.site(1);
    let b = sites.site(2);
    a.done("volume create root 1M --tag vm=web");
    a.done(&format!("replication create --tag vm --to {B} --every 1h"));
    a.done("replication sync root");
    a.refused("replication failover root", &format!("`cairn replication create --tag vm --to {A}`"));

    // A forced failover takes the machine, but sends nothing that this side had, and no other machine.
    b.done("volume create private 1M --tag vm=web");
    assert!(b.run("replication failover root --force").stderr.contains("new machines with the tag vm"));
    assert_split(&a, "failback", json!({"volumes": ["root"]}), "1 other volume");
    b.done("volume create other 1M --tag vm=db");
    b.done("volume create added 1M --tag vm=web");
    a.done("replication failback root --prepare");
    b.done("replication sync root");
    assert_eq!(b.column("replication list", "volume"), ["added", "root"]);
    let is_named = || b.run("explain protection-missing").stdout.contains("volume other (it is not replicated");
    poll("an alert names the new machine", HANGS, || is_named().then_some(()));
    a.refused("replication failback root", "only a member may start");
    b.done(&format!("replication create --tag vm --to {A}"));
    assert_eq!(b.column("replication failback root", "volume"), ["root", "private", "added"]);
    a.done("replication failover root");
    check_mesh(&sites);
}
