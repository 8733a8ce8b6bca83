//! A firewall and wrong clocks, with real processes. The simulator has the other faults.

use crate::by_hand::{Node, PASSWORD, active, add_cs, first_mds, free_addrs};
use cairn_tests::cluster::scratch;
use cairn_tests::hosts::{self, Fabric, Host, Network};
use cairn_tests::nbd::NbdClient;
use cairn_tests::process::{self, HANGS, poll};
use serde_json::json;
use std::path::{Path, PathBuf};

#[test]
fn a_firewall_is_named_and_writes_go_on_without_the_server_behind_it() {
    if !hosts::available(Fabric::Switch) {
        return;
    }
    let scratch = scratch();
    let network = Network::new(Fabric::Switch, &["a", "b", "c"]).expect("such hosts were made before");
    let hosts = network.hosts();
    let mds = format!("{}:2510", hosts[0].addr);
    let mut nodes = Vec::new();
    for (index, host) in hosts.iter().enumerate() {
        let mut node = Node::new(scratch.path(), &format!("etc{index}"));
        node.host = Some(host.again().expect("duplicate"));
        if index == 0 {
            first_mds(&mut node, &mds);
        } else {
            node.with_password(&["node", "auth", "-b", &mds], PASSWORD).must_succeed("node auth");
        }
        add_cs(&mut node, index + 1, &format!("{}:3001", host.addr));
        // Otherwise its clients would take its chunk server for one on another host.
        let id_file = scratch.path().join(format!("etc{index}/host_id"));
        std::fs::write(id_file, format!("{:032x}", index + 1)).expect("write the host id");
        nodes.push(node);
    }
    let first = &mut nodes[0];
    first.wait_for("three chunk servers are active", |stat| active(stat) == 3);
    first.done(&["volume", "create", "vm", "64M"]);
    let socket = scratch.path().join("vm.sock");
    first.start("nbd", &["nbd", "serve", "vm", "--no-tcp", "--unix", socket.to_str().expect("UTF-8")]);
    let mut guest = poll("the volume is served", HANGS, || NbdClient::connect_unix(&socket, "vm").ok());
    guest.write_durable_at(&[1; 4096], 0).expect("write");

    hosts[2].close_port(3001).expect("the kernel took such rules before");
    guest.write_durable_at(&[2; 4096], 0).expect("write");
    let covered = format!("{}:3001", hosts[2].addr);
    let fault = poll("the fault is put down to one host", HANGS, || {
        let faults = first.json(&["network", "show"])["faults"].as_array()?.clone();
        faults.into_iter().find(|fault| fault["hosts"].as_array().is_some_and(|hosts| hosts.len() == 1))
    });
    assert_eq!(fault["addresses"], json!([covered]));
    assert_eq!(fault["symptom"], "timed_out");
    let explained = first.cairn(&["explain"]).text();
    assert!(explained.contains("firewall") && !explained.contains("stopped answering"), "{explained}");

    hosts[2].close_port(1).expect("the kernel took such rules before");
    first.wait_for("the cluster is healthy again", |stat| stat["health"] == "healthy");
    let mut block = [0; 4096];
    guest.read_at(&mut block, 0).expect("read");
    assert_eq!(block, [2; 4096]);

    an_isolated_holder_gives_way(&mut nodes, &hosts[2], scratch.path());
}

fn share(node: &mut Node, name: &str, root: &Path) -> NbdClient {
    let socket = root.join(format!("{name}.sock"));
    node.start(name, &["nbd", "serve", "shared", "--shared", "--no-tcp", "--unix", socket.to_str().expect("UTF-8")]);
    poll("the volume is served", HANGS, || NbdClient::connect_unix(&socket, "shared").ok())
}

fn an_isolated_holder_gives_way(nodes: &mut [Node], last_host: &Host, root: &Path) {
    nodes[0].done(&["volume", "create", "shared", "64M"]);
    let mut holder = share(&mut nodes[2], "holder", root);
    holder.write_durable_at(&[3; 4096], 0).expect("write");
    let mut forwarder = share(&mut nodes[1], "forwarder", root);
    forwarder.write_durable_at(&[4; 4096], 4096).expect("write");

    last_host.block_remote_port(3001).expect("the kernel took such rules before");
    forwarder.write_durable_at(&[5; 4096], 8192).expect("the other gateway takes over");
    let mut blocks = [0; 3 * 4096];
    holder.read_at(&mut blocks, 0).expect("the former holder forwards");
    assert_eq!(blocks, [[3; 4096], [4; 4096], [5; 4096]].as_flattened());
}

fn faketime_library() -> Option<PathBuf> {
    let directories = std::fs::read_dir("/usr/lib").ok()?.filter_map(Result::ok);
    directories.map(|entry| entry.path().join("faketime/libfaketimeMT.so.1")).find(|path| path.exists())
}

/// Starts an agent, and waits until it has decided not to empty the trash for this reason.
fn await_hold(node: &mut Node, root: &Path, reason: &str) {
    node.start("agent", &["agent"]);
    poll(&format!("the agent says: {reason}"), HANGS, || {
        let log = std::fs::read_to_string(root.join("agent.log")).ok()?;
        log.lines().any(|line| line.contains("the expiry of the trash waits") && line.contains(reason)).then_some(())
    });
    assert!(node.done(&["volume", "trash"]).contains("precious"));
}

#[test]
fn neither_one_wrong_clock_nor_a_step_of_all_empties_the_trash() {
    let Some(library) = faketime_library() else { return process::skip("libfaketime is not installed") };
    let scratch = scratch();
    let addrs = free_addrs(2);
    let mut node = Node::new(scratch.path(), "etc");
    first_mds(&mut node, &addrs[0]);
    add_cs(&mut node, 1, &addrs[1]);
    node.wait_for("the chunk server is active", |stat| active(stat) == 1);
    node.done(&["volume", "create", "precious", "64M", "--replicas", "1"]);
    node.done(&["volume", "delete", "precious", "--keep-for", "30d", "--yes"]);

    let library = library.to_str().expect("UTF-8").to_owned();
    node.env = vec![("LD_PRELOAD", library), ("FAKETIME", "+3y".into())];
    await_hold(&mut node, scratch.path(), "the clock of this host");
    poll("the clock is named", HANGS, || node.cairn(&["explain"]).text().contains("is 3 years ahead").then_some(()));

    for name in ["agent", "cs1", "mds1"] {
        node.stop(name);
    }
    node.run("mds", "mds1");
    node.run("cs", "cs1");
    node.wait_for("the chunk server is back", |stat| active(stat) == 1);
    await_hold(&mut node, scratch.path(), "have stepped");
    let unconfirmed = node.cairn(&["clock", "confirm"]);
    assert!(unconfirmed.code != 0 && unconfirmed.stderr.contains("--yes"), "{}", unconfirmed.text());
    node.done(&["clock", "confirm", "--yes"]);
    poll("the trash is emptied", HANGS, || (!node.done(&["volume", "trash"]).contains("precious")).then_some(()));
}
