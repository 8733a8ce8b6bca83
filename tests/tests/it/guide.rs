//! The command sequences of chapters 2, 3, 5 and 7 of Virtuozzo Storage's administrator's guide, with `cairn` in place
//! of `vstorage`. Addresses and paths are those of this machine, stores are small, and the test starts the servers
//! where the guide uses systemd. `prepare-drive` and `discover` need devices and DNS, so they have their own tests.

use crate::by_hand::{Node, PASSWORD, active, free_addrs, voters};
use cairn_tests::cluster::scratch;
use cairn_tests::process::{self, HANGS, poll};
use std::path::{Path, PathBuf};
use std::process::Command;

/// Runs a line as it is typed after `cairn`, and returns all that it prints.
fn run(node: &Node, line: &str) -> String {
    let outcome = node.with_password(&line.split(' ').collect::<Vec<_>>(), PASSWORD);
    assert_eq!(outcome.code, 0, "cairn {line}: {}", outcome.text());
    outcome.text()
}

fn says(node: &Node, line: &str, part: &str) {
    let text = run(node, line);
    assert!(text.contains(part), "cairn {line} does not say {part:?}:\n{text}");
}

struct Mount(PathBuf);

impl Drop for Mount {
    fn drop(&mut self) {
        process::unmount_lazily(&self.0);
    }
}

#[test]
fn the_command_sequences_of_the_virtuozzo_guide_work() {
    crate::needs_fuse!();
    crate::needs!("script", "fusermount3");
    let scratch = scratch();
    let root = &std::fs::canonicalize(scratch.path()).expect("the directory exists");
    let addrs = free_addrs(3);
    let mut nodes = ["etc1", "etc2", "etc3", "etc4"].map(|etc| {
        let mut node = Node::new(root, etc);
        node.cluster = "stor1";
        node
    });
    let _mount = Mount(root.join("stor1"));
    set_up(root, &mut nodes, &addrs[0]);
    manage_servers(&mut nodes, &addrs);
    set_parameters(root, &nodes[0]);
    license(root, &nodes[0]);
    monitor(root, &nodes[0]);
    tune(root, &mut nodes[0]);
    change_network(root, &mut nodes, &addrs[2]);
}

/// Follows chapter 2 of the guide.
fn set_up(root: &Path, nodes: &mut [Node; 4], mds: &str) {
    run(&nodes[0], &format!("-c stor1 make-mds -I -a {mds} -r stor1-mds -p"));
    nodes[0].run("mds", "stor1-mds");
    nodes[0].wait_for("the metadata server leads", |stat| voters(stat) == 1);
    for (number, node) in (1..).zip(nodes.iter_mut()) {
        if number > 1 {
            let dir = root.join(format!("etc{number}/clusters/stor1"));
            std::fs::create_dir_all(&dir)
                .and_then(|()| std::fs::write(dir.join("bs.list"), mds))
                .expect("write bs.list");
            run(node, "-c stor1 auth-node");
        }
        run(node, &format!("-c stor1 make-cs -r stor1-cs{number} --size 256M"));
        node.run("cs", &format!("stor1-cs{number}"));
        node.wait_for("the chunk server is active", |stat| active(stat) == number);
    }
    std::fs::create_dir(root.join("stor1")).expect("make the mount point");
    run(&nodes[0], "mount -c stor1 stor1");
    std::fs::create_dir_all(root.join("stor1/private/MyCT")).expect("make a directory");
    shell(root, "echo data > stor1/private/MyCT/file && sync stor1/private/MyCT/file");
}

/// Files of the mount are opened by a child, so that no other test's child inherits them.
fn shell(root: &Path, script: &str) -> String {
    process::run(Command::new("sh").args(["-c", script]).current_dir(root), HANGS).must_succeed(script)
}

/// Sections 3.1 and 3.2.
fn manage_servers(nodes: &mut [Node; 4], addrs: &[String]) {
    run(&nodes[1], &format!("-c stor1 make-mds -a {} -r stor1-mds2 -b {}", addrs[1], addrs[0]));
    nodes[1].run("mds", "stor1-mds2");
    nodes[0].wait_for("the second metadata server votes", |stat| voters(stat) == 2);
    nodes[0].cairn(&["-c", "stor1", "rm-mds", "2"]).must_succeed("rm-mds");
    run(&nodes[0], "-c stor1 rm-cs --wait 1028");
    nodes[0].wait_for("both are gone", |stat| voters(stat) == 1 && active(stat) == 3);
}

/// Follows section 3.5 of the guide.
fn set_parameters(root: &Path, node: &Node) {
    run(node, "set-attr -R stor1 replicas=2:1");
    run(node, "set-attr -R stor1/private/MyCT replicas=3");
    says(node, "get-attr stor1", "replicas=2:1");
    run(node, "-c stor1 set-attr -R -p / failure-domain=disk");
    run(node, "set-attr -R stor1/private/MyCT tier=1");
    ["replicas=3:2", "failure-domain=disk", "tier=1"]
        .iter()
        .for_each(|it| says(node, "get-attr stor1/private/MyCT/file", it));
    // This cluster is too small for the scheme.
    let encoding = node.cairn(&["set-attr", "-R", "stor1", "encoding=5+2"]);
    assert!(encoding.code != 0 && encoding.stderr.contains("needs 7 failure domains"), "{encoding:?}");
    run(node, "set-config gen.do_punch_hole=1");
    says(node, "get-config", "gen.do_punch_hole=1");
    assert_eq!(shell(root, "cat stor1/private/MyCT/file"), "data\n");
}

/// Follows section 3.6 of the guide.
fn license(root: &Path, node: &Node) {
    let hwid = run(node, "-c stor1 stat --license-hwid");
    assert_eq!(hwid.trim().split('.').map(str::len).collect::<Vec<_>>(), [4; 8], "{hwid}");
    says(node, "-c stor1 load-license -p XXXXXX-XXXXXX-XXXXXX-XXXXXX-XXXXXX", "needs no license");
    says(node, "-c stor1 update-license", "needs no license");
    says(node, "-c stor1 view-license", &format!("HWID: {hwid}CAIRN\n  status=\"ACTIVE\""));
    std::fs::write(root.join("storlicense"), "capacity=500\n").expect("write the file");
    run(node, "-c stor1 load-license -f storlicense");
    says(node, "-c stor1 view-license", "capacity=500\n");
    says(node, "-c stor1 stat", "License: Apache-2.0 is ACTIVE");
    run(node, "set-config gen.capacity_quota=1K");
    poll("the quota is used up", HANGS, || run(node, "view-license").contains("EXCEEDED").then_some(()));
    says(node, "explain", "capacity quota");
    says(node, "stat", "degraded\nThe capacity quota is used up");
    run(node, "set-config gen.capacity_quota=0");
}

/// Follows chapter 5 of the guide.
fn monitor(root: &Path, node: &Node) {
    let screen = root.join("screen");
    // The key is pressed when the screen has been drawn.
    let script = "(until grep -qs CSID screen; do sleep 0.1; done; printf q) | \
                  script -qfec 'stty rows 40 cols 120; \"$CAIRN\" -c stor1 top' screen";
    let mut top = Command::new("sh");
    top.args(["-c", script]).current_dir(root).env("CAIRN", process::binary()).env("SHELL", "/bin/sh");
    process::run(top.env("CAIRN_CONFIG_DIR", root.join("etc1")).env("TERM", "xterm"), HANGS).must_succeed("top");
    let screen = String::from_utf8_lossy(&std::fs::read(screen).expect("read the screen")).into_owned();
    assert!(["stor1", "allocatable", "MDSID", "1025"].iter().all(|part| screen.contains(part)), "{screen}");
    says(node, "-c stor1 get-event", "gen.do_punch_hole=1");
}

/// Follows chapter 7 of the guide.
fn tune(root: &Path, node: &mut Node) {
    let server = crate::drives::flush_server(node, root);
    says(node, &format!("hwflush-check -s {server} -d ssd/test -t 5 --time 0"), "id4:0 -> 0");
    run(node, "-c stor1 make-cs -r stor1-cs5 -j ssd/stor1/cs5 -s 16 -T ssd --size 64M");
    says(node, "-c stor1 make-cs -r stor1-cs6 -j ssd/stor1/cs6 -s 16 -S --size 64M", "checksums are always on");
    node.run("cs", "stor1-cs5");
    node.wait_for("the server with a journal is active", |stat| active(stat) == 4);
    says(node, "-c stor1 configure-cs -r stor1-cs1 -a ssd/stor1-cs1-journal -s 16 -T ssd", "a journal of 16.0 MiB");
    says(node, "-c stor1 configure-cs -r stor1-cs1 -s 32", "a journal of 32.0 MiB");
    run(node, "-c stor1 configure-cs -r stor1-cs1 -d");
    run(node, "-c stor1 set-config mds.wd.verify_chunks=3");
    run(node, "-c stor1 set-config mds.alloc.strict_tier=1");
    assert_eq!(shell(root, "cat stor1/private/MyCT/file"), "data\n");
}

/// Sections 3.7 and 3.5.6.
fn change_network(root: &Path, nodes: &mut [Node; 4], addr: &str) {
    says(&nodes[0], "list-services -M", "stor1-mds");
    let unmount = || process::run(Command::new("fusermount3").arg("-u").arg(root.join("stor1")), HANGS);
    poll("the cluster is unmounted", HANGS, || (unmount().code == 0).then_some(()));
    let is_mounted = |stat: &serde_json::Value| stat["clients"].to_string().contains("mount ");
    nodes[0].wait_for("the mount has ended", |stat| !is_mounted(stat));
    nodes[0].stop("stor1-mds");
    run(&nodes[0], &format!("-c stor1 configure-mds -r stor1-mds -n 1@{addr}"));
    nodes[0].run("mds", "stor1-mds");
    nodes[0].wait_for("the metadata server has moved", |stat| stat["mds"][0]["addr"] == addr);
}
