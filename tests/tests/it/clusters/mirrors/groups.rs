//! The mirrored disks of one machine.

use super::{Daemon, Frozen, MIB, Site, Sites, read};
use crate::compat::release::LAST;
use cairn_tests::process::{self, HANGS, poll};
use serde_json::{Value, json};
use std::process::Command;
use std::time::Duration;

impl Site<'_> {
    /// Mirrors the disks `root` and `data` of the machine `web`, and returns their content.
    fn mirror_machine(&self) -> [Vec<u8>; 2] {
        ["root", "data"].map(|name| {
            let content = self.volume(name, 2 * MIB);
            self.done(&format!("volume set {name} tag.vm=web"));
            self.done(&format!("replication create {name} --to quickstart2 --mode sync"));
            content
        })
    }

    fn of_mirrors(&self, field: &str) -> Vec<Value> {
        self.json("replication list").as_array().expect("a list").iter().map(|it| it[field].clone()).collect()
    }

    fn wait_for_all(&self, field: &str, value: impl Into<Value>) {
        let value = value.into();
        let what = format!("each mirror of {} has {field} {value}", self.name);
        poll(&what, HANGS, || self.of_mirrors(field).iter().all(|it| *it == value).then_some(()));
    }

    /// Waits for a failover, and checks that the disks are never seen apart.
    fn wait_for_machine(&self) {
        poll("the machine fails over", HANGS, || {
            let roles = self.of_mirrors("role");
            assert_eq!(roles[0], roles[1]);
            (roles[0] == "primary").then_some(())
        });
    }
}

/// The processes of a cluster whose names have a prefix. They go on when this is dropped.
struct Paused(Vec<u32>);

impl Paused {
    fn new(site: &Site<'_>, prefix: &str) -> Self {
        let pid = |line: &str| line.split_whitespace().nth(1)?.parse().ok();
        let pids: Vec<u32> =
            read(site.dir.join("pids")).lines().filter(|it| it.starts_with(prefix)).filter_map(pid).collect();
        assert!(!pids.is_empty(), "no process is named {prefix}");
        pids.iter().for_each(|pid| process::signal(*pid, libc::SIGSTOP));
        Self(pids)
    }
}

impl Drop for Paused {
    fn drop(&mut self) {
        self.0.iter().for_each(|pid| process::signal(*pid, libc::SIGCONT));
    }
}

/// Checks for twice the time of a failover that none happens.
fn assert_stays_secondary(site: &Site<'_>) {
    let begun = process::now();
    poll("a failover would be over", HANGS, || {
        assert_eq!(site.of_mirrors("role"), ["secondary"; 2]);
        (begun.elapsed() > Duration::from_secs(15)).then_some(())
    });
}

#[test]
#[ignore = "soak"]
fn a_machine_switches_over_whole_under_its_present_names_and_is_split_only_on_request() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    let [root, data] = a.mirror_machine();
    // The first copy may still be running.
    let outcome = a.run("replication switchover --vm web");
    assert_eq!((outcome.code, outcome.stderr.as_str()), (0, ""));
    assert_eq!(b.of_mirrors("role"), ["primary"; 2]);
    for (name, roles) in [("root", ["secondary", "primary"]), ("data", ["primary"; 2])] {
        b.done(&format!("replication failback {name} --alone"));
        assert_eq!(a.of_mirrors("role"), roles);
    }
    for disk in ["root", "data"] {
        a.done(&format!("replication switchover {disk} --to quickstart2"));
        assert_eq!(b.of_mirrors("role"), ["primary"; 2]);
    }

    b.done("volume rename data retired");
    b.done("volume rename root data");
    b.done("volume set retired tag.vm=old");
    b.done("volume create swap 1M --tag vm=web");
    poll("the names follow", HANGS, || (a.of_mirrors("volume") == ["data", "retired"]).then_some(()));
    poll("the tags follow", HANGS, || (a.of_mirrors("group") == ["web", "old"]).then_some(()));
    b.api().post("/mirrors/data/switchover?to=quickstart", json!({})).expect(409);
    a.refused("replication failback --vm web", "stay behind: swap");
    let outcome = a.run("replication failback --vm web --yes");
    assert!(outcome.code == 0 && outcome.stderr.contains("stay behind: swap (not mirrored"), "{}", outcome.stderr);
    assert_eq!(a.of_mirrors("role"), ["primary", "secondary"]);
    a.assert_content("data", &root);
    b.assert_content("retired", &data);
}

#[test]
#[ignore = "soak"]
fn an_idle_machine_outlasts_its_bridge_and_fails_over_whole_with_its_site() {
    lose_bridge_and_then_site(&Sites::start(2));
}

#[test]
#[ignore = "soak"]
fn a_witness_of_the_real_release_0_6_0_keeps_a_machine_together() {
    let mut command = Command::new(LAST.binary());
    let sites = Sites::start(2);
    let a = sites.site(1);
    a.signal("msm", libc::SIGTERM);
    command.args(["msm", "serve", "--listen", &a.manager(), "--dir"]).arg(a.root.join("msm"));
    let _manager = Daemon::start(command, a.root.join("log/old-msm.log"));
    lose_bridge_and_then_site(&sites);
}

fn lose_bridge_and_then_site(sites: &Sites) {
    let a = sites.site(1);
    let b = sites.site(2);
    let [root, data] = a.mirror_machine();
    b.wait_for_all("automatic_failover", true);
    let _bridge = Paused::new(&a, "bridge");
    assert_stays_secondary(&b);
    b.refused("replication failover root --force", "still reports to the witness");
    let _frozen = Frozen::new(&a, &[]);
    b.wait_for_machine();
    b.assert_content("root", &root);
    b.assert_content("data", &data);
}

#[test]
#[ignore = "soak"]
fn a_machine_leaves_a_cluster_without_chunk_servers_by_itself_or_by_the_command_that_explain_names() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    let [mut root, data] = a.mirror_machine();
    let mut disk = a.attach("root");
    disk.write(&mut root, 0..MIB);
    b.wait_for_all("automatic_failover", true);
    let begun = process::now();
    let servers = Paused::new(&a, "cs");
    b.wait_for_machine();
    let mut there = b.attach("root");
    there.write(&mut root, MIB..2 * MIB);
    println!("the other cluster writes after {:?}", begun.elapsed());
    there.assert_content(&root);
    drop(servers);
    assert!(disk.nbd.read_at(&mut [0; 4096], 0).is_err());
    drop(disk);

    b.done("witness disable");
    a.wait_for_all("state", "in-sync");
    b.wait_for_all("state", "in-sync");
    there.write(&mut root, 0..MIB);
    let servers = Paused::new(&b, "cs");
    a.wait_for_all("state", "stalled");
    let command = "replication failback --vm web";
    poll("explain names a command", HANGS, || a.run("explain").text().contains(command).then_some(()));
    a.done(command);
    a.assert_content("root", &root);
    a.assert_content("data", &data);
    drop((servers, there));

    a.wait_for_all("state", "in-sync");
    let _servers = Paused::new(&a, "cs");
    a.wait_for_all("state", "stalled");
    b.done("replication failover --vm web --force");
    b.done("replication failover data --force");
    b.assert_content("root", &root);
    a.wait_for_all("role", "secondary");
}

#[test]
#[ignore = "soak"]
fn a_machine_that_is_forced_while_one_disk_catches_up_returns_to_one_instant_and_keeps_the_rest() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    let old = a.mirror_machine();
    b.wait_for_all("automatic_failover", true);
    let bridge = Paused::new(&b, "bridge");
    a.wait_for_all("state", "disconnected");
    for (name, mut content, size) in [("data", old[1].clone(), 2 * MIB), ("root", old[0].clone(), 4096)] {
        a.attach(name).write(&mut content, 0..size);
    }
    a.done("peer set quickstart2 --bandwidth-limit 64K");
    drop(bridge);
    poll("only root has caught up", HANGS, || (b.of_mirrors("state") == ["copying", "in-sync"]).then_some(()));
    b.refused("snapshot create data half", "partly copied");
    let _frozen = Frozen::new(&a, &[]);
    let forced = || Some(b.run("replication failover --vm web --force")).filter(|it| !it.stderr.contains("is alive"));
    let outcome = poll("the primaries are lost", HANGS, forced);
    assert!(outcome.code == 0 && outcome.stderr.contains("instant that they have in common"), "{}", outcome.stderr);
    for (name, content) in ["root", "data"].into_iter().zip(&old) {
        b.assert_content(name, content);
        assert!(b.run(&format!("snapshot list {name}")).stdout.contains("diverged-"));
    }
}

#[test]
#[ignore = "soak"]
fn a_cluster_that_is_stopped_on_purpose_keeps_its_machine() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    a.mirror_machine();
    b.wait_for_all("automatic_failover", true);
    // No unit or hook stops the processes of this cluster.
    a.done("cluster stop --yes --force --timeout 10");
    let frozen = Frozen::new(&a, &[]);
    assert_stays_secondary(&b);
    drop(frozen);
    a.done("cluster start");
    a.wait_for_all("automatic_failover", true);
    assert_eq!(a.of_mirrors("generation"), [1, 1]);
}
