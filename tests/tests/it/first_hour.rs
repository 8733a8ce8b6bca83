//! What a new user meets first: input as people type it, names that stay text, and what `stat` and `quickstart` say.

use crate::by_hand::{Node, PASSWORD, active, first_mds, free_addrs};
use cairn_tests::cluster::{quickstart, scratch};
use cairn_tests::process::{self, HANGS, NOBODY, poll, run};
use serde_json::Value;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

/// A name that would forge a line, clear the terminal and break a command if it were printed as it is.
const ODD: &str = "it's a\nFORGED\x1b[2J";

fn assert_stays_text(what: &str, output: &str) {
    assert!(output.contains(r"\nFORGED"), "{what} shows the name: {output}");
    assert!(!output.contains("\nFORGED") && !output.contains('\x1b'), "{what}: {output:?}");
}

#[test]
fn input_is_read_as_people_type_it() {
    let scratch = scratch();
    let addrs = free_addrs(2);
    let mut node = Node::new(scratch.path(), "etc");
    first_mds(&mut node, &addrs[0]);

    let second = Node::new(scratch.path(), "etc2");
    let list = format!("{}, {}", addrs[1], addrs[0]);
    let wrong = second.with_password(&["auth-node", "-b", &list], "wrong password\n");
    wrong.must_fail("a wrong password", 4, "wrong password for cluster hand");
    assert!(!wrong.stderr.contains("node auth"), "{wrong:?}");
    second.cairn(&["auth-node", "-b", &list, "--password-file", "/dev/zero"]).must_fail(
        "no end",
        2,
        "larger than 1 MiB",
    );
    second.cairn(&["auth-node", "-b", "2510"]).must_fail("a port alone", 2, "is only a port");
    second.with_password(&["auth-node", "-b", &list], &format!("\u{feff}{PASSWORD}")).must_succeed("with a BOM");

    for (typed, seconds) in [("5m", "300"), ("90 s", "90")] {
        node.done(&["set-config", &format!("mds.wd.offline_tout={typed}")]);
        assert_eq!(node.json(&["get-config"])["mds.wd.offline_tout"], seconds);
    }

    let key = "k".repeat(1024);
    let value = "v".repeat(1 << 20);
    node.with_password(&["kv", "put", &key], &value).must_succeed("the largest pair");
    assert!(node.done(&["kv", "get", &key]) == value);
    node.done(&["backup-metadata", "backup.cairn"]);
    node.with_password(&["kv", "put", &key], &(value + "v")).must_fail("one byte more", 2, "at most 1048576 bytes");

    let etc = scratch.path().join("etc");
    let unnamed = |words: &[&str]| {
        let mut command = Command::new(process::binary());
        command.args(words).env("CAIRN_CONFIG_DIR", &etc).env_remove("CAIRN_CLUSTER").current_dir(scratch.path());
        run(&mut command, HANGS)
    };
    assert!(unnamed(&["stat"]).must_succeed("the only cluster").starts_with("Cluster hand "));
    unnamed(&["make-mds", "-I", "-a", &addrs[1], "-r", "new"]).must_fail("a new cluster", 2, "name the new cluster");
    std::fs::create_dir(etc.join("clusters/other")).expect("make a directory");
    std::fs::write(etc.join("clusters/other/bs.list"), &addrs[1]).expect("write a list");
    unnamed(&["stat"]).must_fail("two clusters", 2, "this host knows hand, other");
}

#[test]
fn stat_says_what_is_wrong_and_names_stay_text() {
    let scratch = scratch();
    let addrs = free_addrs(3);
    let mut node = Node::new(scratch.path(), "etc");
    first_mds(&mut node, &addrs[0]);
    let empty = node.done(&["stat"]);
    assert!(empty.contains("): degraded\nNo chunk servers"), "{empty}");

    let made = node.cairn(&["make-cs", "-r", ODD, "-a", &addrs[1], "--size", "256M"]);
    assert_stays_text("make-cs", &made.stderr);
    assert!(made.stderr.contains(r"cairn cs run -r $'it\'s a\nFORGED\033[2J'"), "{made:?}");
    let options = scratch.path().join(ODD).join("options.json");
    let text = std::fs::read_to_string(&options).expect("read the options");
    std::fs::write(&options, format!("\u{feff}{text}")).expect("save them with a BOM");
    node.start("cs", &["cs", "run", "-r", ODD]);
    node.wait_for("the chunk server is active", |stat| active(stat) == 1);
    let log = |name: &str| std::fs::read_to_string(scratch.path().join(name)).expect("read a log");
    assert_stays_text("the log", &log("cs.log"));
    assert_stays_text("list-services", &node.done(&["list-services"]));
    node.done(&["kv", "put", ODD, "value"]);
    assert_stays_text("kv list", &node.done(&["kv", "list"]));
    assert_eq!(node.json(&["kv", "list"])[0]["key"], ODD, "JSON has the exact name");
    assert_stays_text("an error", &node.cairn(&["volume", "info", ODD]).stderr);

    // One host cannot hold three replicas.
    node.done(&["volume", "create", "my disk?", "1G"]);
    let port = addrs[2].rsplit_once(':').expect("a port").1;
    node.start("nbd", &["nbd", "serve", "my disk?", "--listen", port]);
    let uri = format!("serving nbd://127.0.0.1:{port}/my%20disk%3F\n");
    poll("the export serves", HANGS, || log("nbd.log").contains(&uri).then_some(()));
    let mut nbd = cairn_tests::nbd::NbdClient::connect(port.parse().expect("a port"), "my disk?").expect("connect");
    nbd.write_at(&[1; 4096], 0).expect_err("there is no place for the chunk");
    let stat = node.done(&["stat"]);
    assert!(stat.contains("Writes that need space are waiting or failing"), "{stat}");
    assert!(stat.contains("Placement of volume my disk?: replicas=3:2 with failure-domain=host needs 3"), "{stat}");

    node.stop("cs");
    node.wait_for("the chunk server is down", |stat| stat["cs"][0]["down_since_ns"].is_u64());
    let server = &node.json(&["stat"])["cs"][0];
    assert_eq!(server["rebuild_at_ns"].as_u64(), server["down_since_ns"].as_u64().map(|ns| ns + 300_000_000_000));
    let stat = node.done(&["stat"]);
    assert!(stat.contains(" is down since 20") && stat.contains("replicas starts in about "), "{stat}");
    std::fs::rename(scratch.path().join(ODD), scratch.path().join("away")).expect("take the directory away");
    node.cairn(&["cs", "run", "-r", ODD]).must_fail("a missing directory", 1, "is missing");
    assert_stays_text("get-event", &node.done(&["get-event"]));
    poll("the event is logged", HANGS, || log("mds1.log").contains("FORGED").then_some(()));
    assert_stays_text("the log of the metadata server", &log("mds1.log"));
}

#[test]
fn quickstart_numbers_its_servers_knows_its_health_and_reports_failures_at_once() {
    let scratch = scratch();
    let dir = scratch.path().join("q");
    let start = || run(quickstart(&dir, "512M").args(["--no-mount", "--", "cairn", "stat", "-o", "json"]), HANGS);
    for round in ["new", "restarted"] {
        let stat: Value = serde_json::from_str(&start().must_succeed(round)).expect("the output is JSON");
        assert_ne!(stat["health"], "unknown", "{round}: {stat}");
        for (at, server) in stat["cs"].as_array().expect("a list").iter().enumerate() {
            let repository = server["repository"].as_str().expect("a path");
            assert!(server["id"] == 1025 + at && repository.ends_with(&format!("/cs{}", at + 1)), "{round}: {server}");
        }
    }
    for name in ["mds1", "mds2", "mds3"] {
        std::fs::write(dir.join(name).join("mds.json"), "{").expect("damage the identity");
    }
    let failed = start();
    failed.must_fail("no metadata server starts", 1, "mds.json is damaged");
    assert!(!failed.stderr.contains("disaster"), "it did not wait for the cluster: {failed:?}");
}

#[test]
fn an_unprivileged_quickstart_continues_without_the_mount() {
    let is_open_to_all = |meta: std::fs::Metadata| meta.permissions().mode() & 0o006 == 0o006;
    if !process::is_root() || Path::new("/dev/fuse").metadata().is_ok_and(is_open_to_all) {
        return process::skip("needs root, and a /dev/fuse that other users cannot open");
    }
    let scratch = scratch();
    std::os::unix::fs::chown(scratch.path(), Some(NOBODY), Some(NOBODY)).expect("hand over the directory");
    // The build directory may be closed to that user.
    let binary = scratch.path().join("cairn");
    std::fs::copy(process::binary(), &binary).expect("copy the executable");
    let mut command = Command::new(&binary);
    command.args(quickstart(&scratch.path().join("q"), "512M").get_args()).uid(NOBODY).gid(NOBODY);
    let script = r#". "$CAIRN_QUICKSTART_DIR/env"; echo "mount=$CAIRN_MOUNT"; cairn volume list"#;
    let outcome = run(command.args(["--", "sh", "-c", script]).current_dir(scratch.path()), HANGS);
    assert!(outcome.stderr.contains("continuing without the mount: cannot open /dev/fuse"), "{outcome:?}");
    let stdout = outcome.must_succeed("quickstart");
    assert!(stdout.starts_with("mount=\n") && stdout.contains("demo"), "{stdout}");

    // With a device that is open to all, as on most systems, the same user can write to the mount.
    let with_fuse = r#"mkdir dev && mount -t tmpfs tmpfs dev && mknod -m 666 dev/fuse c 10 229 &&
        mount --bind dev/fuse /dev/fuse && exec setpriv --reuid="$0" --regid="$0" --clear-groups "$@""#;
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", with_fuse, &NOBODY.to_string()]).arg(binary);
    command.args(quickstart(&scratch.path().join("q"), "512M").get_args()).current_dir(scratch.path());
    command.args(["--", "sh", "-c", r#"cd "${CAIRN_MOUNT:?}" && echo mine >file && cat file"#]);
    assert_eq!(run(&mut command, HANGS).must_succeed("quickstart"), "mine\n");
}
