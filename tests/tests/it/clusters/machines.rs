//! Machines that follow their volumes to a peer. Here a script stands in for libvirt; `guests` has real ones.

mod guests;

use super::{Daemon, MIB, Site, Sites};
use crate::ha::site::{install, wait};
use cairn_tests::process::{self, HANGS};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

fn source(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it").join(name)
}

fn text(path: impl AsRef<Path>) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

impl Site<'_> {
    /// A directory for the hypervisor of this site, with a path that is short enough for sockets.
    fn node_dir(&self) -> PathBuf {
        let dir = self.root.with_file_name(if self.name == "quickstart" { "a" } else { "b" });
        std::fs::create_dir_all(&dir).expect("create a directory");
        dir
    }

    fn ha_file(&self, name: &str) -> PathBuf {
        self.root.join(format!("etc/clusters/{}/ha/{name}", self.name))
    }

    fn join_ha(&self, options: &str) {
        let dir = self.node_dir();
        let node = dir.file_name().expect("a name").display();
        self.done(&format!("ha join --name {node} --socket-dir {} {options}", dir.display()));
    }

    /// A command that looks for programs in the directory of the node first.
    fn on_node(&self, line: &str) -> std::process::Command {
        let mut command = self.command(line);
        command.env("PATH", format!("{}:{}", self.node_dir().display(), std::env::var("PATH").expect("a path")));
        command
    }

    /// Replaces the agent by an HA node.
    fn start_node(&self, options: &str) -> Daemon {
        self.signal("agent", libc::SIGTERM);
        self.join_ha(options);
        // A stall of a loaded machine must not restart the resources.
        self.done("ha set-config LOCK_TIMEOUT=120 MAX_RESTARTS=0");
        let agent = Daemon::start(self.on_node("agent"), self.node_dir().join("agent.log"));
        wait("the node is up", || (self.json("ha status")["nodes"][0]["state"] == "up").then_some(()));
        agent
    }

    fn start_mock_node(&self, options: &str) -> Daemon {
        install(&self.node_dir().join("virsh"), &text(source("clusters/machines/virsh.sh")));
        let agent = self.start_node(&format!("--libvirt={}{options}", self.node_dir().display()));
        install(&self.ha_file("scripts/service"), &text(source("ha/service.sh")));
        let note = "echo \"$CAIRN_HOME_PEER,$CAIRN_PEERS\" >\"$0.peers\"\necho \"$*\" >>\"$0.calls\"";
        install(&self.ha_file("hooks/failover"), &format!("#!/bin/sh\n{note}\n[ ! -e \"$0.$1.fails\" ]\n"));
        agent
    }

    /// Writes the definition of the domain `web`, whose disk is the volume `root`.
    fn write_domain(&self) -> PathBuf {
        let disk = self.done(&format!("volume libvirt-xml root --unix {}/web.sock", self.node_dir().display()));
        let path = self.node_dir().join("web.xml");
        std::fs::write(&path, text(source("clusters/machines/web.xml")).replace("<disk/>", &disk)).expect("write");
        path
    }

    fn ha_group(&self, name: &str) -> Value {
        let status = self.json("ha status");
        status["groups"].as_array().expect("a list").iter().find(|it| it["name"] == name).cloned().unwrap_or_default()
    }

    fn wait_for_ha(&self, name: &str, state: &str) -> Value {
        wait(&format!("{name} is {state} in {}", self.name), || {
            let group = self.ha_group(name);
            assert!(group["state"] != "failed" || state == "failed", "{group}");
            (group["state"] == state).then_some(group)
        })
    }

    fn wait_for_copy(&self) {
        let is_ready = |site: &Value| site.is_object() && site["obstacle"].is_null();
        wait("the peer is ready", || is_ready(&self.ha_group("web")["recovery_sites"][0]).then_some(()));
    }

    fn wait_for_hook(&self, steps: &[&str]) {
        let calls: Vec<String> = steps.iter().map(|step| format!("{step} web root")).collect();
        let found = || Vec::from_iter(text(self.ha_file("hooks/failover.calls")).lines().map(str::to_owned));
        assert_eq!(wait("the hook is called", || Some(found()).filter(|it| it.len() >= calls.len())), calls);
    }
}

/// Two sites with mock nodes, of which the first runs the domain `web` and then the script `app`.
fn mock_machine(sites: &Sites, replication: &str, options: &str) -> [Daemon; 2] {
    let a = sites.site(1);
    let b = sites.site(2);
    let agents = [a.start_mock_node(""), b.start_mock_node(options)];
    a.volume("root", MIB);
    a.done("volume set root tag.vm=web");
    a.done(&format!("replication create root --to quickstart2 {replication}"));
    a.write_domain();
    process::run(&mut a.on_node("ha add web --domain web --wait"), HANGS).must_succeed("add the domain");
    a.done(&format!("ha add app --group web --script service -- {}", sites.scratch.path().display()));
    assert_eq!(take_history(sites, 2), ["start web a", "start app a"]);
    agents
}

/// Waits for so many starts and stops, and forgets them.
fn take_history(sites: &Sites, count: usize) -> Vec<String> {
    let path = sites.scratch.path().join("history");
    let read = || Vec::from_iter(text(&path).lines().filter(|it| !it.starts_with("try")).map(str::to_owned));
    let history = wait("the resources act", || Some(read()).filter(|it| it.len() >= count));
    std::fs::remove_file(path).expect("delete the history");
    history
}

const THERE: [&str; 4] = ["stop app a", "stop web a", "start web b", "start app b"];
const BACK: [&str; 4] = ["stop app b", "stop web b", "start web a", "start app a"];

#[test]
fn an_accepted_machine_is_copied_tested_and_follows_a_planned_failover_in_order() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    let _agents = mock_machine(&sites, "--every 1h", "");
    a.wait_for_state("root", "quickstart2", "ok");
    a.refused("replication failover root", "cairn ha accept quickstart");
    assert_ne!(a.run("cluster cmd quickstart2 ha accept quickstart").code, 0);
    b.api().with_role("operator").put("/ha/peers/quickstart", json!({})).expect(403);
    assert!(b.ha_group("web").is_null());
    b.done("ha accept quickstart");
    assert_eq!(b.api().get("/ha/peers").expect(200), json!({"accepted": ["quickstart"]}));
    a.wait_for_copy();
    b.refused("ha start web", "stands by");

    // The host must consent too.
    b.done("replication test root --start");
    assert!(b.wait_for_ha("web-test", "failed")["error"].to_string().contains("--define-domains"));
    b.join_ha(&format!("--libvirt={} --define-domains", b.node_dir().display()));
    b.done("ha start web-test --wait");
    let xml = text(b.node_dir().join("web-test.xml"));
    let clone = b.json("volume info root-test")["id"].clone();
    assert!(xml.contains(&format!("name='{clone}'")) && !xml.contains("<interface"), "{xml}");
    b.done("ha remove web-test --wait");
    assert_eq!(take_history(&sites, 2), ["start web-test b", "stop web-test b"]);

    a.done("replication failover root");
    assert_eq!(take_history(&sites, 4), THERE);
    assert!(text(b.node_dir().join("web.xml")).contains("<interface"));
    a.wait_for_hook(&["stop", "standby"]);
    b.wait_for_hook(&["start"]);
    let peers = [&a, &b].map(|site| text(site.ha_file("hooks/failover.peers")));
    assert_eq!(peers, [",quickstart2\n", "quickstart,quickstart\n"]);
    a.done("replication failback root");
    assert_eq!(take_history(&sites, 4), BACK);
    a.wait_for_copy();
    b.done("ha accept quickstart --revoke");
    assert!(b.ha_group("web").is_null());
}

#[test]
#[ignore = "soak"]
fn a_machine_outlasts_refused_failovers_and_gives_way_to_a_forced_one() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    let _agents = mock_machine(&sites, "--every 1h", " --define-domains");
    a.wait_for_state("root", "quickstart2", "ok");
    b.done("ha add web --script service --stopped");
    b.done("ha accept quickstart");
    a.refused("replication failover root", "another group web");
    b.done("ha remove web --wait");
    a.wait_for_copy();

    let veto = a.ha_file("hooks/failover.stop.fails");
    std::fs::write(&veto, "").expect("create a file");
    a.refused("replication failover root", "the hook");
    a.wait_for_hook(&["stop", "start"]);
    std::fs::remove_file(veto).expect("delete it");
    let other = a.attach("root --shared");
    a.refused("replication failover root", "in use");
    drop(other);
    assert_eq!(take_history(&sites, 4), ["stop app a", "stop web a", "start web a", "start app a"]);

    a.signal("bridge", libc::SIGTERM);
    b.done("replication failover root --force");
    assert_eq!(take_history(&sites, 2), THERE[2..]);
    let _bridge = a.start_bridge();
    assert_eq!(take_history(&sites, 2), THERE[..2]);
    a.done("replication failback root");
    assert_eq!(take_history(&sites, 4), BACK);

    a.done("ha stop web --wait");
    a.done("replication failover root");
    b.wait_for_ha("web", "stopped");
    a.done("replication failback root");
    a.wait_for_ha("web", "stopped");
    ["app", "web"].iter().for_each(|name| drop(a.done(&format!("ha remove {name} --wait"))));
    wait("the copy is removed", || b.ha_group("web").is_null().then_some(()));
}

#[test]
#[ignore = "soak"]
fn a_failback_is_refused_while_it_would_drop_changes_to_the_machine() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    b.done("ha accept quickstart");
    let _agents = mock_machine(&sites, "--every 1h", " --define-domains");
    a.wait_for_state("root", "quickstart2", "ok");
    a.wait_for_copy();
    a.done("replication failover root");
    assert_eq!(take_history(&sites, 4), THERE);
    b.done("ha remove app --wait");
    a.refused("replication failback root", "its resources have changed");
    a.done("ha accept quickstart2");
    b.wait_for_copy();

    b.done("ha stop web --wait");
    let path = b.node_dir().join("web.xml");
    std::fs::write(&path, text(&path).replace("</name>", "</name><title>edited</title>")).expect("write");
    b.done("ha start web --wait");
    wait("the edit is noticed", || b.ha_group("web")["recovery_sites"][0]["obstacle"].as_str().map(drop));
    a.refused("replication failback root", "the domain web was edited");
    b.done("ha stop web --wait");
    a.done("replication failback root");
    a.wait_for_ha("web", "stopped");
}

#[test]
#[ignore = "soak"]
fn the_tags_of_a_peer_that_is_not_accepted_take_no_group_away() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    b.done("ha join --name node1");
    b.done("ha add web --domain web --stopped");
    a.volume("root", MIB);
    a.done("volume set root tag.vm=web");
    a.done("replication create root --to quickstart2 --every 1h");
    a.wait_for_state("root", "quickstart2", "ok");
    a.done("replication failover root");
    a.done("replication failback root");
    assert_eq!(b.ha_group("web")["state"], "stopped");
}

#[test]
#[ignore = "soak"]
fn the_machine_of_an_accepted_peer_takes_no_group_of_the_same_name_away() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    b.done("ha accept quickstart");
    b.done("ha join --name node1");
    b.done("ha add web --domain web --stopped");
    a.done("volume create root 1M --tag vm=web");
    a.done("replication create root --to quickstart2 --every 1h");
    wait("the name is noticed", || b.done("get-event").contains("web has the name of a machine").then_some(()));
    a.done("replication failover root");
    a.done("replication failback root");
    assert_eq!(b.ha_group("web")["state"], "stopped");
}

#[test]
#[ignore = "soak"]
fn the_later_of_two_forced_failovers_keeps_the_machine_and_nothing_is_deleted() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    b.done("ha accept quickstart");
    let _agents = mock_machine(&sites, "--every 1h", " --define-domains");
    a.wait_for_state("root", "quickstart2", "ok");
    a.wait_for_copy();
    let history = b.snapshots("root");
    let sorted = |count| BTreeSet::from_iter(take_history(&sites, count));
    b.done("replication failover root --force");
    assert_eq!(sorted(4), THERE.map(str::to_owned).into());
    let mut only_there = vec![0; MIB];
    b.attach("root --shared").write(&mut only_there, 0..MIB);

    // No recovery point is due, so both sides fork at the same one.
    a.done("replication failback root --prepare");
    b.signal("bridge", libc::SIGTERM);
    a.done("replication failover root --force");
    assert_eq!(take_history(&sites, 2), BACK[2..]);
    let _bridge = b.start_bridge();
    assert_eq!(take_history(&sites, 2), BACK[..2]);
    a.wait_for_state("root", "quickstart2", "diverged");
    a.refused("replication failback root", "took over here by force");
    let kept = b.json("replication failback root")[0]["diverged"].as_str().expect("a snapshot").to_owned();
    a.done("replication sync root");
    b.assert_content(&format!("root@{kept}"), &only_there);
    assert!(b.snapshots("root").starts_with(&history));
    a.wait_for_ha("web", "running");
    b.wait_for_ha("web", "standby");
}

#[test]
#[ignore = "soak"]
fn a_mirrored_machine_follows_a_switchover() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    b.done("ha accept quickstart");
    let _agents = mock_machine(&sites, "--mode sync", " --define-domains");
    a.wait_for_copy();
    b.done("replication switchover --vm web");
    assert_eq!(take_history(&sites, 4), THERE);
}

#[test]
#[ignore = "soak"]
fn a_mirrored_machine_starts_on_clones_for_a_test() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    b.done("ha accept quickstart");
    let _agents = mock_machine(&sites, "--mode sync", " --define-domains");
    a.wait_for_copy();
    b.test_mirrors("--vm web --start");
    b.wait_for_ha("web-test", "running");
    b.done("ha remove web-test --wait");
    assert_eq!(take_history(&sites, 2), ["start web-test b", "stop web-test b"]);
}

#[test]
#[ignore = "soak"]
fn shared_servers_of_two_clusters_see_each_others_writes_while_the_volume_moves() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    let mut content = a.volume("root", MIB);
    a.done("export create root --to quickstart2");
    let mut disks = [a.attach("root --shared"), b.attach("root --shared")];
    for (from, to) in [(&a, &b), (&b, &a)] {
        std::thread::scope(|scope| {
            let mover = scope.spawn(|| from.done(&format!("volume move root --to {} --wait", to.name)));
            for round in (0usize..).take_while(|_| !mover.is_finished()) {
                let start = round * 37 % 256 * 4096;
                let mut found = [0; 4096];
                disks[round % 2].write(&mut content, start..start + 4096);
                disks[1 - round % 2].nbd.read_at(&mut found, start as u64).expect("read");
                assert!(found[..] == content[start..start + 4096], "round {round}");
            }
        });
        disks.iter_mut().for_each(|disk| disk.assert_content(&content));
    }
    let [holder, mut other] = disks;
    drop(holder);
    other.write(&mut content, 0..4096);
    let mut again = a.attach("root --shared");
    drop(other);
    again.assert_content(&content);
}

#[test]
#[ignore = "soak"]
fn the_server_of_a_fenced_guest_ends_with_it_and_returns_with_the_lease() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let [agent, _other] = mock_machine(&sites, "--every 1h", "");
    // The agent may go on with the earlier setting until its next renewal.
    a.done("ha set-config LOCK_TIMEOUT=20");
    a.done("ha remove app --wait");
    process::signal(agent.0.id(), libc::SIGSTOP);
    let history = take_history(&sites, 2);
    wait("the server ends", || (!a.node_dir().join("web.sock").exists()).then_some(()));
    process::signal(agent.0.id(), libc::SIGCONT);
    assert_eq!([history, take_history(&sites, 1)].concat(), ["stop app a", "stop web a", "start web a"]);
}
