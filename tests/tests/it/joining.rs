//! `cairn node init`, `invite` and `join`. A script stands in for systemd and records what it is asked.

use crate::by_hand::{Node, PASSWORD, active, first_mds, free_addrs, voters};
use cairn_tests::cluster::scratch;
use cairn_tests::nbd::NbdClient;
use cairn_tests::process::{self, HANGS, poll};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

pub fn install(path: &Path, script: &str) {
    // Written by a child, so that no other thread of this process has the script open while it is executed.
    let mut tee = std::process::Command::new("tee");
    process::run_with_input(tee.arg(path), script, HANGS).must_succeed("tee");
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).expect("make it executable");
}

/// A host whose `systemctl` appends its arguments to `NAME.units`.
fn with_systemd(root: &Path, name: &str) -> Node {
    let mut node = Node::new(root, name);
    let bin = root.join(format!("{name}.bin"));
    std::fs::create_dir(&bin).expect("create a directory");
    install(&bin.join("systemctl"), &format!("#!/bin/sh\nprintf '%s\\n' \"$*\" >> {name}.units\n"));
    let wrapper = format!("#!/bin/sh\nPATH='{}' exec '{}' \"$@\"\n", bin.display(), process::binary().display());
    node.program = bin.join("cairn");
    install(&node.program, &wrapper);
    node
}

#[test]
fn three_hosts_take_four_commands() {
    let scratch = scratch();
    let addrs = free_addrs(3);
    let root = scratch.path();
    let mut nodes = ["a", "b", "c"].map(|name| with_systemd(root, name));
    let line = |command: &str, index: usize| {
        std::fs::create_dir_all(root.join(format!("disk{index}"))).expect("create a directory");
        format!("{command} -a {} --disk disk{index} --size 256M --state-dir var{index} --little-space", addrs[index])
    };
    let start = |node: &mut Node, index: usize| {
        node.start(&format!("mds{index}"), &["mds", "run", "-r", &format!("var{index}/hand/mds")]);
        node.start(&format!("cs{index}"), &["cs", "run", "-r", &format!("disk{index}/cs")]);
        node.wait_for("its servers serve", |stat| voters(stat) == index + 1 && active(stat) == index + 1);
    };
    let init = line("node init --no-units --accept-unsafe password --accept-unsafe nbd-tcp", 0);
    nodes[0].with_password(&init.split(' ').collect::<Vec<_>>(), PASSWORD).must_succeed("node init");
    start(&mut nodes[0], 0);
    let tokens = nodes[0].done(&["node", "invite", "--count", "2"]);
    for (index, token) in (1..).zip(tokens.lines()) {
        let join = line(&format!("node join {token}"), index);
        let joined = nodes[index].cairn(&join.split(' ').collect::<Vec<_>>());
        assert!(joined.code == 0 && !joined.text().contains("run it with"), "{}", joined.text());
        start(&mut nodes[index], index);
    }

    let units = std::fs::read_to_string(root.join("b.units")).expect("systemctl was called");
    let enabled: Vec<&str> = units.lines().filter_map(|line| line.strip_prefix("enable --now ")).collect();
    let [mds, cs, agent] = enabled[..] else { panic!("{units}") };
    assert!(mds.starts_with("cairn-mdsd.target cairn-mdsd@") && mds.ends_with("-var1-hand-mds.service"), "{mds}");
    assert!(cs.starts_with("cairn-csd.target cairn-csd@") && cs.ends_with("-disk1-cs.service"), "{cs}");
    assert_eq!(agent, "cairn-agent@hand.service cairn-send-diskinfo@hand.timer");
    assert!(!root.join("a.units").exists(), "--no-units leaves systemd alone");
    let again = line(&format!("node join {}", tokens.lines().next().expect("a token")), 1);
    nodes[1].done(&again.split(' ').collect::<Vec<_>>());
    let stat = nodes[1].json(&["stat"]);
    let state = nodes[1].json(&["node", "list"]);
    assert_eq!((voters(&stat), active(&stat), state["nodes"].as_array().map(Vec::len)), (3, 3, Some(3)));

    let port = crate::nbd::free_port();
    nodes[2].done(&["volume", "create", "disk", "1M", "--replicas", "3:3"]);
    nodes[2].start("nbd", &["nbd", "serve", "disk", "--listen", &port.to_string()]);
    let mut nbd = poll("the NBD server serves", HANGS, || NbdClient::connect(port, "disk").ok());
    nbd.write_durable_at(&[7; 4096], 0).expect("write to three hosts");
    let fourth = Node::new(root, "d");
    fourth.with_password(&["auth-node", "-b", &addrs[1]], PASSWORD).must_succeed("a joined host knows the password");
}

#[test]
fn what_a_credential_has_invited_ends_with_it() {
    let cluster = cairn_tests::cluster::Cluster::start(HANGS);
    let admin = cairn_tests::api::Api::of(&cluster);
    let token = |new: serde_json::Value| {
        let created = admin.post("/tokens", new).expect(201);
        (admin.with_token(created["token"].as_str().expect("a token")), created)
    };
    let (lasting, created) = token(serde_json::json!({"name": "lasting", "role": "admin"}));
    let (brief, expiring) = token(serde_json::json!({"name": "brief", "role": "admin", "expires_in_seconds": 1800}));
    admin.post("/projects", serde_json::json!({"name": "p"})).expect(201);
    let client = serde_json::json!({"grants": {"p": "use"}});
    let key_file = serde_json::json!({"grants": {"p": "use"}, "key_name": "nodes"});
    for new in [serde_json::json!({}), client, key_file.clone()] {
        lasting.post("/security/invitations", new).expect(201);
    }
    let bounded = brief.post("/security/invitations", serde_json::json!({})).expect(201);
    assert_eq!(bounded["expires_ns"], expiring["expires_ns"]);
    assert!(brief.post("/security/invitations", key_file).expect_problem(409, "refused").contains("outlast"));
    let granted = || {
        let state = cluster.json(&["node", "list"]).expect("the hosts");
        let is_key_file = |node: &&serde_json::Value| node["name"] == "nodes" && node["expelled_ns"].is_null();
        (state["invitations"].as_u64(), state["nodes"].as_array().expect("a list").iter().filter(is_key_file).count())
    };
    assert_eq!(granted(), (Some(3), 1));
    admin.delete(&format!("/tokens/{}", created["id"].as_str().expect("an id"))).expect(204);
    assert_eq!(granted(), (Some(1), 0));
}

#[test]
fn a_token_admits_one_host_even_without_a_password() {
    let scratch = scratch();
    let addrs = free_addrs(1);
    let [mut first, second, third] = ["a", "b", "c"].map(|name| Node::new(scratch.path(), name));
    first_mds(&mut first, &addrs[0]);
    let invite = |lifetime| first.done(&["node", "invite", "--expires-in", lifetime]).trim().to_owned();
    let join = |node: &Node, token: &str| node.with_password(&["node", "join", "-", "--no-mds", "--no-units"], token);
    let brief = invite("1");
    let token = invite("1h");
    let cancelled = invite("1h");
    first.cairn(&["node", "invite", "--expires-in", "8d"]).must_fail("too long", 2, "7 days");
    join(&second, &token[..token.len() - 5]).must_fail("a truncated token", 2, "not a whole token");
    second.cairn(&["-c", "other", "node", "join", &token]).must_fail("another name", 2, "is for cluster hand");
    second.cairn(&["node", "join", &token, "--disk", "/dev/null"]).must_fail("no disk", 2, "neither a block device");
    join(&second, &token).must_succeed("the token has survived these mistakes");
    join(&third, &token).must_fail("a second host", 4, "was used");
    poll("the brief token expires", HANGS, || (first.json(&["node", "list"])["invitations"] == 1).then_some(()));
    join(&third, &brief).must_fail("an expired token", 4, "has expired");

    let state = second.json(&["node", "list"]);
    let own = state["nodes"].as_array().expect("a list").iter().find(|it| it["local"] == true).expect("it has joined");
    first.done(&["node", "expel", own["key"].as_str().expect("a key"), "--yes"]);
    poll("it is refused", HANGS, || (second.cairn(&["stat"]).code == 4).then_some(()));
    join(&third, &cancelled).must_fail("a token from before the expulsion", 4, "was cancelled");
    for node in [&third, &second] {
        join(node, &invite("1h")).must_succeed("the password is disabled");
        node.done(&["stat"]);
    }
}
