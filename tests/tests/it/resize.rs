//! `volume create`, `resize` and `set`: relative sizes, the question before a shrink, and placement warnings.

use crate::by_hand::{Node, first_mds, free_addrs};
use cairn_tests::cluster::scratch;
use cairn_tests::process;
use std::fs::File;
use std::io::Write;
use std::os::fd::FromRawFd;
use std::path::Path;
use std::process::{Command, Output};
use std::ptr::{null, null_mut};

const GIB: u64 = 1 << 30;

/// Runs a command whose standard input is a terminal on which `answer` was typed.
#[expect(unsafe_code, reason = "openpty(3)")]
fn on_terminal(etc: &Path, words: &[&str], answer: &str) -> Output {
    let mut keyboard = 0;
    let mut terminal = 0;
    // SAFETY: the call fills in two new descriptors, and each gets one owner.
    let (mut keyboard, terminal) = unsafe {
        assert_eq!(libc::openpty(&mut keyboard, &mut terminal, null_mut(), null(), null()), 0, "open a terminal");
        (File::from_raw_fd(keyboard), File::from_raw_fd(terminal))
    };
    keyboard.write_all(answer.as_bytes()).expect("type the answer");
    let mut command = Command::new(process::binary());
    command.args(words).env("CAIRN_CONFIG_DIR", etc).env("CAIRN_CLUSTER", "hand").stdin(terminal);
    command.output().expect("run cairn")
}

#[test]
fn a_sign_is_relative_a_shrink_is_confirmed_and_an_unmet_placement_is_reported() {
    let scratch = scratch();
    let mut node = Node::new(scratch.path(), "etc");
    first_mds(&mut node, &free_addrs(1)[0]);
    let size = || node.json(&["volume", "info", "v"])["size"].as_u64().expect("a size");

    let created = node.cairn(&["volume", "create", "v", "100 Gi"]);
    assert!(created.code == 0 && created.stderr.contains("needs 3 hosts, but the cluster has 0"), "{created:?}");
    for words in [&["volume", "set", "v"][..], &["set-attr", "-p", "/"]] {
        let set = node.cairn(&[words, &["failure-domain=Rack", "chunk-size=4 Mi"]].concat());
        assert!(set.code == 0 && set.stderr.contains("needs 3 racks"), "{set:?}");
    }

    node.done(&["volume", "resize", "v", "+10G"]);
    node.done(&["volume", "resize", "v", "--shrink", "+10G"]);
    assert_eq!(size(), 120 * GIB);
    node.cairn(&["volume", "resize", "v", "-10G"]).must_fail("no --shrink", 1, "from 120 GiB to 110 GiB");
    node.cairn(&["volume", "resize", "v", "-1T", "--shrink"]).must_fail("below zero", 2, "cannot take");

    let etc = scratch.path().join("etc");
    let shrink = ["volume", "resize", "v", "-10G", "--shrink"];
    let declined = on_terminal(&etc, &shrink, "\n");
    let asked = String::from_utf8_lossy(&declined.stderr);
    assert!(asked.contains("from 120 GiB to 110 GiB") && asked.contains("[y/N]"), "{asked}");
    assert_eq!((declined.status.code(), size()), (Some(1), 120 * GIB));
    assert!(on_terminal(&etc, &shrink, "y\n").status.success());
    assert!(on_terminal(&etc, &[&shrink[..], &["-y"]].concat(), "n\n").status.success());
    assert!(node.cairn(&shrink).stderr.contains("from 100 GiB to 90.0 GiB"), "a script is not asked");
    assert_eq!(size(), 90 * GIB);

    let rounded = node.cairn(&["volume", "create", "w", "1.1G"]);
    assert!(rounded.code == 0 && rounded.stderr.contains("rounded up to 1181118464 bytes"), "{rounded:?}");
}
