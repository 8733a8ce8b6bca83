//! A host that joins as a client of a project, against real servers.

use crate::by_hand::{Node, active, add_cs, first_mds, free_addrs};
use cairn_tests::cluster::scratch;
use cairn_tests::nbd::NbdClient;
use cairn_tests::process::{HANGS, poll};
use std::path::Path;

fn serve(node: &mut Node, dir: &Path, volume: &str) -> NbdClient {
    let socket = dir.join(format!("{volume}.sock"));
    node.start(volume, &["nbd", "serve", volume, "--no-tcp", "--unix", socket.to_str().expect("a plain path")]);
    poll("the NBD server serves", HANGS, || NbdClient::connect_unix(&socket, volume).ok())
}

#[test]
#[ignore = "soak"]
fn a_client_joins_with_one_command_and_reaches_only_its_project() {
    let scratch = scratch();
    let addrs = free_addrs(2);
    let [mut admin, mut client] = ["admin", "client"].map(|name| Node::new(scratch.path(), name));
    first_mds(&mut admin, &addrs[0]);
    add_cs(&mut admin, 1, &addrs[1]);
    admin.wait_for("the chunk server is active", |stat| active(stat) == 1);
    admin.done(&["volume", "create", "foreign", "16M", "--replicas", "1"]);
    admin.done(&["project", "create", "pve", "--quota", "32M", "--own-settings"]);
    let token = admin.done(&["node", "invite", "--role", "client", "--manage", "pve"]);
    let joined = client.cairn(&["node", "join", token.trim()]);
    assert_eq!(joined.text().trim(), "this host has joined cluster hand");
    let cluster_key = |name: &str| std::fs::read(scratch.path().join(name).join("clusters/hand/auth_digest.key"));
    assert_ne!(cluster_key("admin").expect("read a key"), cluster_key("client").expect("read a key"));

    client.done(&["volume", "create", "disk", "16M", "--replicas", "1"]);
    let mut disk = serve(&mut client, scratch.path(), "disk");
    disk.write_durable_at(&[1; 4096], 0).expect("write");
    client.done(&["snapshot", "create", "disk", "first"]);
    disk.write_durable_at(&[2; 4096], 0).expect("write after the snapshot");
    client.done(&["volume", "clone", "disk@first", "copy"]);
    let mut block = [0; 4096];
    serve(&mut client, scratch.path(), "copy").read_at(&mut block, 0).expect("read the clone");
    assert_eq!(block, [1; 4096]);
    client.done(&["snapshot", "delete", "disk@first", "--yes"]);
    client.done(&["job", "list"]);
    let capacity = |node: &Node| node.json(&["stat"])["allocatable_capacity"].as_u64().expect("a capacity");
    assert_eq!(capacity(&client), capacity(&admin));

    let secret = "echo 0123456789abcdefghijklmnopqrstuvwxyz";
    admin.done(&["key", "create", "k", "--command", secret]);
    assert_eq!(client.json(&["key", "list"]), serde_json::json!([]));
    admin.done(&["project", "set", "pve", "--key", "k"]);
    client.done(&["key", "load", "k", "--command", secret]);

    client.cairn(&["volume", "create", "more", "16M", "--replicas", "1"]).must_fail("too large", 1, "quota");
    client.cairn(&["volume", "show", "foreign"]).must_fail("a foreign volume", 1, "does not exist");
    client.cairn(&["user", "list"]).must_fail("the users", 1, "limited");
    admin.cairn(&["node", "tls", "off"]).must_fail("with a client", 1, "client host");

    let hosts = admin.json(&["node", "list"]);
    assert_eq!(hosts["nodes"][1]["grants"]["pve"], "manage");
    let key = hosts["nodes"][1]["key"].as_str().expect("a key");
    admin.cairn(&["volume", "set", "disk", "tag.cairn.project="]).must_fail("an open volume", 1, "in use");
    disk.write_durable_at(&[2; 4096], 0).expect("write after the refusal");
    admin.done(&["node", "ungrant", key, "pve"]);
    poll("its writes fail", HANGS, || disk.write_durable_at(&[3; 4096], 0).err());
    admin.done(&["node", "grant", key, "--manage", "pve"]);
    admin.done(&["project", "set", "pve", "--quota", "48M"]);
    client.done(&["volume", "create", "last", "16M", "--replicas", "1"]);
    let mut last = serve(&mut client, scratch.path(), "last");
    assert_eq!(admin.json(&["node", "expel", key, "--yes"])["password"], "initial");
    poll("its writes fail", HANGS, || last.write_durable_at(&[3; 4096], 0).err());
    poll("it is told why", HANGS, || {
        client.cairn(&["volume", "list"]).stderr.contains("needs `cairn node join`").then_some(())
    });
    let token = admin.done(&["node", "invite", "--role", "client", "--read", "pve"]);
    client.done(&["node", "join", token.trim()]);
    client.done(&["volume", "show", "disk"]);

    admin.done(&["metadata", "backup", "backup"]);
    admin.stop("cs1");
    admin.stop("mds1");
    let recovery =
        admin.cairn(&["metadata", "recover", "-r", "new", "-a", &addrs[0], "--from-backup", "backup", "cs1"]);
    let offered = recovery.stderr.lines().find_map(|line| line.strip_prefix("  cairn ")?.split(" #").next());
    let offered = Vec::from_iter(offered.expect(&recovery.stderr).split_whitespace());
    admin.start("new", &["mds", "run", "-r", "new"]);
    admin.wait_for("the new server leads", |_| true);
    client.cairn(&["volume", "show", "disk"]).must_fail("after a recovery", 1, "does not exist");
    admin.done(&offered);
    client.done(&["volume", "show", "disk"]);
}

#[test]
#[ignore = "soak"]
fn a_client_sees_the_health_of_its_volumes_while_a_server_is_down() {
    let scratch = scratch();
    let addrs = free_addrs(3);
    let [mut admin, mut client] = ["admin", "client"].map(|name| Node::new(scratch.path(), name));
    first_mds(&mut admin, &addrs[0]);
    add_cs(&mut admin, 1, &addrs[1]);
    admin.wait_for("the chunk server is active", |stat| active(stat) == 1);
    admin.done(&["project", "create", "pve", "--own-settings"]);
    let token = admin.done(&["node", "invite", "--role", "client", "--manage", "pve"]);
    client.done(&["node", "join", token.trim()]);
    client.done(&["volume", "create", "disk", "16M", "--replicas", "1"]);
    serve(&mut client, scratch.path(), "disk").write_durable_at(&[1; 4096], 0).expect("write");

    add_cs(&mut admin, 2, &addrs[2]);
    admin.wait_for("the second one is active", |stat| active(stat) == 2);
    admin.stop("cs2");
    admin.wait_for("it is down", |stat| active(stat) == 1);
    assert_eq!(client.json(&["volume", "list", "--health"])[0]["health"], "healthy");
}
