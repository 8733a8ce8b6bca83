//! High availability with real agents and supervisors. The watchdog action is a script that records its calls.

mod initiators;
mod machines;
mod network;
mod nfs;
pub mod site;

use cairn_tests::api::Api;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{self, HANGS};
use serde_json::json;
use site::{NAMES, Site, children, install, wait};

fn position(history: &[String], start: &str) -> usize {
    history.iter().rposition(|line| line.starts_with(start)).unwrap_or_else(|| panic!("{start} in {history:#?}"))
}

#[test]
fn a_script_restarts_on_another_node_when_its_agent_is_killed_or_paused() {
    let mut site = Site::new(None);
    site.join(&[]);
    (0..3).for_each(|index| install(&site.ha_path(index, "hooks/fenced"), "#!/bin/sh\necho \"$1\" >>fenced\n"));
    site.add("web --wait").must_succeed("add");
    assert_eq!(site.lines("web.args")[2], "$(x) ; 'y'", "arguments reach the script as they are");

    let first = site.runs("web", None);
    site.kill_agent(first);
    let second = site.runs("web", Some(first));
    site.wait_for_node(first, "fenced");
    wait("the hook is told", || site.lines("fenced").contains(&NAMES[first].to_owned()).then_some(()));
    assert!(site.done("explain ha-node-down").contains(&format!("node {} is fenced", NAMES[first])));

    let paused = site.agent(second);
    process::signal(paused, libc::SIGSTOP);
    let third = site.runs("web", Some(second));
    process::signal(paused, libc::SIGCONT);
    site.wait_for_node(second, "up");

    site.nodes[third].stop(&format!("agent-{}", NAMES[third]));
    assert_eq!(site.runs("web", Some(third)), second);
    site.assert_never_two_owners();
}

#[test]
fn the_watchdog_acts_before_a_resource_that_cannot_be_stopped_starts_elsewhere() {
    let mut site = Site::new(None);
    let watchdog = site.path("watchdog");
    let record = "#!/bin/sh\necho \"watchdog $1 ${CAIRN_CONFIG_DIR##*/}\" >>history\n[ \"$1\" != netfilter ]\n";
    install(&watchdog, record);
    // A loaded machine gets 9 s between the watchdog and the takeover.
    site.done("ha set-config LOCK_TIMEOUT=20 WATCHDOG_TIMEOUT=11");
    site.join(&["--watchdog-command", watchdog.to_str().expect("UTF-8")]);
    site.add("db --wait").must_succeed("add");

    // A new supervisor first stops what the killed one had started.
    let node = site.runs("db", None);
    let name = NAMES[node];
    let count = site.lines("history").len();
    children(site.agent(node)).into_iter().for_each(|pid| process::signal(pid, libc::SIGKILL));
    let restarted =
        || Some(site.lines("history").split_off(count)).filter(|it| it.iter().any(|it| it.starts_with("start")));
    // On a slow machine the watchdog acts before the stop is done.
    let first = wait("db restarts", restarted).into_iter().find(|it| !it.starts_with("watchdog"));
    assert_eq!(first, Some(format!("stop db {name}")));

    let node = site.runs("db", None);
    let name = NAMES[node];
    site.touch(&format!("db.stuck.{name}"));
    site.kill_agent(node);
    site.runs("db", Some(node));
    let history = site.lines("history");
    let order = [format!("watchdog netfilter {name}"), format!("watchdog reboot {name}"), "start db".to_owned()];
    assert!(order.map(|line| position(&history, &line)).is_sorted(), "{history:#?}");
    site.delete(&format!("db.stuck.{name}"));
    let count = history.len();
    wait("the watchdog is told", || {
        site.lines("history")[count..].contains(&format!("watchdog recover {name}")).then_some(())
    });
    site.assert_never_two_owners();
}

#[test]
fn groups_start_in_order_move_together_and_are_removed() {
    let mut site = Site::new(None);
    site.done("ha set-config LOCK_TIMEOUT=300");
    site.add("early").must_fail("before any join", 1, "no host has joined");
    site.join(&[]);
    site.add("db --stopped").must_succeed("add");
    site.add("disk --group web --after db").must_succeed("add");
    site.add("app --group web").must_succeed("add");
    site.wait_for_group("web", "waiting");
    site.done("ha start db");
    let from = site.runs("web", None);
    let history = site.lines("history");
    let first = |start: &str| history.iter().position(|line| line.starts_with(start)).expect("it was started");
    assert!(["start db", "try disk", "start disk", "try app"].map(first).is_sorted(), "{history:#?}");

    let to = NAMES[(from + 1) % 3];
    assert!(site.done(&format!("ha move app {to} --wait")).contains("running"));
    assert!(site.path(&format!("disk.on.{to}")).exists() && site.path(&format!("app.on.{to}")).exists());
    site.done("ha stop web --wait");
    site.done("ha create db --script service --if-not-exists");
    let history = site.lines("history");
    assert!(position(&history, "stop app") < position(&history, "stop disk"), "{history:#?}");

    for (line, code, cause) in [
        ("ha add x --script absent", 1, "scripts/absent is missing"),
        ("ha add x --script ../service", 1, "not a valid script name"),
        ("ha add db --script service", 1, "the name db is in use"),
        ("ha add x --script service --memory 900T", 1, "x cannot be placed: a has less than 900"),
        ("ha add x --script service --group db --after web", 2, "would wait for each other"),
        ("ha add x --address 192.0.2.9/24", 1, "a joined without --interface"),
        ("ha add x --address 192.0.2.9", 2, "with a prefix"),
        ("ha add x --domain vm", 1, "a joined without --libvirt"),
        ("ha add x --unit app.service", 1, "no node allows app.service"),
        ("ha add x --unit app*", 2, "not the full name of a systemd service"),
        ("ha remove db", 1, "web starts after db"),
        ("ha move db nowhere", 1, "there is no node"),
        ("ha start nothing", 1, "there is no resource or group"),
        ("ha join --name b", 1, "has joined as"),
        ("ha set-config WATCHDOG_TIMEOUT=300", 2, "must act before"),
    ] {
        site.run(line).must_fail(line, code, cause);
    }

    site.done("ha start web --wait");
    site.done("ha remove disk --wait");
    assert_eq!(site.wait_for_group("web", "running")["resources"][0]["name"], "app");
    let node = &site.nodes[site.runs("web", None)];
    node.cairn(&["ha", "leave"]).must_fail("leave", 1, "cairn node drain");
    ["web", "db"].iter().for_each(|name| drop(site.done(&format!("ha remove {name} --wait"))));
    node.done(&["ha", "leave"]);
    let status = node.json(&["ha", "status"]);
    assert_eq!((&status["groups"], status["nodes"].as_array().map(Vec::len)), (&json!([]), Some(2)));
    let joined = node.cairn(&["ha", "join", "--name", "again", "--interface", "lo", "--interface", "nosuch0"]);
    assert!(joined.stderr.contains("no interface nosuch0") && !joined.stderr.contains("no interface lo"), "{joined:?}");
    let names: Vec<_> = std::fs::read_dir(site.path("")).expect("list").flatten().map(|it| it.file_name()).collect();
    assert!(!names.iter().any(|name| name.to_string_lossy().contains(".on.")), "{names:?}");
    site.assert_never_two_owners();
}

#[test]
fn resources_that_fail_or_hang_raise_alerts_and_disturb_no_other() {
    let mut site = Site::new(None);
    site.done("ha set-config MAX_RESTARTS=1 MAX_RELOCATIONS=1 LOCK_TIMEOUT=300");
    site.join(&[]);
    site.add("good --node a --wait").must_succeed("add");
    ["bad.broken", "slow.hangs"].iter().for_each(|name| site.touch(name));
    install(&site.ha_path(0, "scripts/local"), "#!/bin/sh\n");
    site.done("ha add lost --script local --only b");
    site.add("slow --timeout 3 --only a").must_succeed("add");
    site.add("bad --wait").must_fail("a start that fails", 1, "start of bad: exit status: 1: no such database");
    site.wait_for_group("lost", "failed");
    wait("slow is given up", || site.status("groups", "slow").filter(|it| it["state"] == "failed"));
    let alerts = site.done("explain ha-resource-down");
    for cause in ["no such database", "start of slow: timed out after 3 s", "scripts/local is missing"] {
        assert!(alerts.contains(cause), "{cause} in {alerts}");
    }
    let count = |start: &str| site.lines("history").iter().filter(|line| line.starts_with(start)).count();
    assert_eq!([count("try bad"), count("try good"), count("stop good")], [4, 1, 0]);
    site.delete("bad.broken");
    site.done("ha start bad --wait");

    site.touch("good.stuck.a");
    site.run("ha move good --wait").must_fail("a stop that fails", 1, "cannot be stopped on a");
    site.delete("good.stuck.a");
    site.runs("good", Some(0));
    site.assert_never_two_owners();
}

#[test]
#[ignore = "soak"]
fn a_managed_save_is_restored_if_it_is_current_and_never_discarded() {
    let mut site = Site::new(None);
    site.done("ha set-config LOCK_TIMEOUT=300 MAX_RESTARTS=0");
    install(&site.path("bin/virsh"), include_str!("ha/virsh.sh"));
    site.join(&["--libvirt=test:///NODE"]);
    site.done("ha add vm --domain vm --only a --wait");
    let save = || std::fs::write(site.path("vm.a"), "saved").expect("write");
    save();
    wait("the domain is restored", || (site.lines("history").len() == 2).then_some(()));
    save();
    site.done("ha stop vm --wait");
    assert_eq!(site.lines("history"), ["start vm a", "resume vm a", "resume vm a", "stop vm a"]);
    save();
    site.run("ha start vm --wait").must_fail("a save of unknown age", 1, "has a managed save");
    assert_eq!(site.lines("vm.a"), ["saved"]);
}

#[test]
fn a_drain_migrates_domains_and_the_cluster_stops_and_starts_in_order() {
    let mut site = Site::new(None);
    site.done("ha set-config LOCK_TIMEOUT=300");
    install(&site.path("bin/virsh"), include_str!("ha/virsh.sh"));
    site.join(&["--libvirt=test:///NODE", "--migration-uri", "qemu+ssh://host/NODE"]);
    let hook = "#!/bin/sh\necho \"$1 ${CAIRN_CONFIG_DIR##*/}\" >>history\n";
    (0..3).for_each(|index| install(&site.ha_path(index, "hooks/services"), hook));
    site.run("ha add x --domain absent").must_fail("an unknown domain", 1, "failed to get domain");
    for (state, line, cause) in [
        ("saved", "ha add vm --domain vm", "vm is saved on this host"),
        ("paused", "ha add vm --domain vm", "vm is paused on this host"),
        ("running", "ha add vm --domain vm --only b,c", "a is not among its allowed nodes"),
        ("running", "ha add vm --domain vm --group web", "without --after and --group"),
    ] {
        std::fs::write(site.path("vm.a"), state).expect("write");
        site.run(line).must_fail(line, 1, cause);
    }
    site.done("ha add vm --domain vm --wait");
    assert_eq!((site.runs("vm", None), site.lines("history")), (0, Vec::new()), "a running domain is adopted");
    site.add("web --node a --wait").must_succeed("add");

    let refused = site.run("node drain a");
    refused.must_fail("the only metadata server", 1, "nothing was changed");
    assert!(refused.stdout.contains("no majority") && refused.stdout.contains("vm migrates to"), "{refused:?}");
    site.touch("vm.unmovable");
    site.run("node drain a --force --for 2h").must_fail("a migration that fails", 1, "unsafe migration");
    assert_eq!(site.lines("vm.a"), ["running"]);
    site.delete("vm.unmovable");
    site.done("node drain a --force --for 2h");
    let places = ["vm", "web"].map(|name| site.runs(name, Some(0)));
    let history = site.lines("history");
    assert!(history.contains(&format!("resume vm {}", NAMES[places[0]])), "{history:#?}");
    assert!(!history.iter().any(|line| line.starts_with("start vm")), "{history:#?}");
    assert!(site.done("get-config").contains("offline_tout=7200\n"));
    assert!(site.run("node drain b --dry-run").stdout.contains("a is in maintenance"));
    site.done("node resume a");
    assert!(site.done("get-config").contains("offline_tout=300\n"));

    site.run("cluster stop").must_fail("without confirmation", 2, "--yes");
    let stopped = site.run("cluster stop --yes");
    assert!(stopped.code == 0 && stopped.stderr.contains("  waiting for "), "{}", stopped.text());
    let count = |start: &str| site.lines("history").iter().filter(|line| line.starts_with(start)).count();
    wait("the servers are stopped", || (count("stop-servers") == 3).then_some(()));
    (0..3).rev().for_each(|index| site.kill_node(index));
    site.nodes[0].run("mds", "mds1");
    (0..3).for_each(|index| site.start_agent(index));
    assert!(site.run("ha start web").stderr.contains("starts only after `cairn cluster start`"));
    site.done("cluster start");
    assert_eq!(["vm", "web"].map(|name| site.runs(name, None)), places);
    let history = site.lines("history");
    for last in ["web", "vm"] {
        let stop = format!("stop {last}");
        let start = format!("start {last}");
        let order = [&stop[..], "stop-clients", "stop-servers", "start-servers", "start-clients", &start];
        assert!(order.map(|line| position(&history, line)).is_sorted(), "{history:#?}");
    }
    assert_eq!(history.iter().filter(|line| line.starts_with("stop-servers")).count(), 3, "not again at power-on");
    assert!(site.done("get-config").contains("offline_tout=300\n"));
    site.assert_never_two_owners();
}

#[test]
fn the_api_manages_resources_of_a_quickstart_which_touches_no_watchdog_or_interface() {
    let cluster = Cluster::start(HANGS);
    for options in [&["--watchdog"][..], &["--interface", "none0"]] {
        cluster.cairn(&[&["ha", "join"][..], options].concat()).must_fail("join", 2, "leaves this machine alone");
    }
    cluster.cairn(&["ha", "join", "--name", "one"]).must_succeed("join");
    install(&cluster.dir().join("etc/clusters/quickstart/ha/scripts/idle"), "#!/bin/sh\n");
    let admin = Api::of(&cluster);
    let viewer = admin.with_role("viewer");
    let operator = admin.with_role("operator");
    let wait_for = |list: &str, state: &str| {
        wait(state, || (viewer.get("/ha").expect(200)[list][0]["state"] == state).then_some(()));
    };
    wait_for("nodes", "up");
    let new = json!({"name": "idle", "kind": {"type": "script", "script": "idle"}});
    operator.post("/ha/resources", new.clone()).expect(403);
    admin.post("/ha/resources", json!({"name": "x", "kind": {"type": "script", "script": "/bin/sh"}})).expect(400);
    admin.post("/ha/resources", new).expect(201);
    wait_for("groups", "running");
    let page = crate::metrics::page_with(&viewer, "cairn_cluster_ha_groups");
    assert!(page.contains("cairn_cluster_ha_groups{state=\"running\"} 1"), "{page}");
    operator.post("/ha/resources/idle/move", json!({})).expect(409);
    operator.post("/ha/resources/idle/stop", json!({})).expect(200);
    wait_for("groups", "stopped");
    assert_eq!(viewer.get("/ha/nodes/one/drain").expect(200)["safe"], false);
    operator.patch("/ha/config", json!({"MAX_RESTARTS": "5"})).expect(403);
    assert_eq!(admin.patch("/ha/config", json!({"MAX_RESTARTS": "5"})).expect(200)["config"]["MAX_RESTARTS"], "5");
    operator.delete("/ha/resources/idle").expect(403);
    admin.delete("/ha/resources/idle").expect(204);
    wait("it is removed", || (viewer.get("/ha").expect(200)["groups"] == json!([])).then_some(()));
}
