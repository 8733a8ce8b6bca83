//! Nothing is overwritten unasked, and nothing incomplete looks complete.

use super::{Desk, MIB};
use cairn_service::{Handle, Record};
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{self, HANGS, poll};
use std::io::{Read, Write};
use std::process::{Child, Stdio};

#[derive(serde::Serialize, serde::Deserialize)]
struct AnyRecord {}

impl Record for AnyRecord {}

fn start(desk: &Desk, line: &str) -> Child {
    let mut command = desk.command(&format!("exec {line}"));
    process::die_with_test(&mut command, libc::SIGKILL);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("start a command")
}

/// Ends a command while its pipes are still open, and returns its exit code.
fn end(mut child: Child, signal: libc::c_int) -> Option<i32> {
    process::signal(child.id(), signal);
    poll("the command ends", HANGS, || child.try_wait().expect("wait")).code()
}

#[test]
fn an_existing_file_or_volume_is_kept() {
    let desk = Desk::new(Cluster::shared());
    desk.disk("disk.raw", 4 * MIB);
    desk.done("cairn volume import disk.raw image-kept; echo precious > out");
    desk.refused("cairn volume import out image-kept", 1, "exists");
    desk.refused("cairn volume export image-kept out", 1, "--force");
    desk.refused("cairn volume export image-kept out.vmdk", 2, "--format");
    desk.refused("cairn volume export image-kept@none other", 1, "none");
    desk.refused("cairn volume export image-kept /dev/full", 1, "No space left");
    desk.refused("cairn --version >/dev/full", 1, "No space left");
    desk.refused("trap '' XFSZ; ulimit -f 512; cairn volume export image-kept out --force", 1, "File too large");
    assert_eq!(desk.done("cat out; ls -A"), "precious\ndisk.raw\nout\n");
    desk.done("ln -s out link; cairn volume export image-kept link --force; cmp out disk.raw");
    assert!(desk.names("snapshot list image-kept").is_empty());
    desk.done("cairn volume delete image-kept --no-trash -y");
}

#[test]
fn an_interrupted_or_killed_transfer_leaves_nothing() {
    let desk = Desk::new(Cluster::start(HANGS));
    desk.disk("disk.raw", 8 * MIB);
    desk.done("cairn volume import disk.raw whole; cairn volume export whole whole.qcow2");
    desk.refused("head -c -1 whole.qcow2 | cairn volume import - partial", 1, "truncated");
    assert!(desk.temporary_volumes().is_empty());
    let handle = Handle::spawn(desk.cluster.client_config()).expect("connect");
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    let keys = || -> Vec<String> {
        let records = runtime.block_on(handle.store().list::<AnyRecord>("images/")).expect("list the records");
        records.into_iter().map(|record| record.key).collect()
    };
    for signal in [libc::SIGINT, libc::SIGKILL] {
        let mut import = start(&desk, "cairn volume import - partial --tag vm=web --force");
        import.stdin.as_mut().expect("a pipe").write_all(&desk.read("disk.raw")).expect("write");
        let mut export = start(&desk, "cairn volume export whole -");
        export.stdout.as_mut().expect("a pipe").read_exact(&mut [0]).expect("read");
        let left = || desk.temporary_volumes().len() + desk.names("snapshot list whole").len();
        poll("both have begun", HANGS, || (left() == 2).then_some(()));
        assert!(desk.names("volume list --tag vm=web").is_empty());
        // Each transfer removes what dead ones have left, and nothing of those that run.
        let sweep = || desk.done("cairn volume export whole /dev/null");
        sweep();
        assert_eq!(left(), 2);

        let codes = [import, export].map(|child| end(child, signal));
        desk.refused("cairn volume info partial", 1, "partial");
        if signal == libc::SIGINT {
            assert_eq!((codes, left()), ([Some(1); 2], 0));
            continue;
        }
        let is_expired = || (!keys().iter().any(|key| key.ends_with("/running"))).then_some(());
        poll("their sessions have expired", HANGS, is_expired);
        sweep();
        assert_eq!(left(), 0);
    }
    assert!(keys().is_empty());
    handle.shutdown().expect("close");
}

#[test]
#[ignore = "soak"]
fn a_block_device_is_overwritten_only_when_asked_and_gets_the_zeros_too() {
    crate::needs!("losetup");
    if !process::is_root() || !std::path::Path::new("/dev/loop-control").exists() {
        return process::skip("this needs root and loop devices");
    }
    let desk = Desk::new(Cluster::shared());
    desk.disk("disk.raw", 4 * MIB);
    desk.done(
        "cairn volume import disk.raw to-device; head -c 4M /dev/urandom > large; cp large old; head -c 1M old > small",
    );
    let on = |file: &str, line: &str| format!("d=$(losetup -f --show {file}); trap 'losetup -d $d' EXIT; {line}");
    desk.refused(&on("large", "cairn volume export to-device $d"), 1, "--force");
    desk.refused(&on("small", "cairn volume export to-device $d --force"), 1, "the device has 1048576 bytes");
    desk.done("cmp large old; cmp -n 1M small old");
    desk.done(&on("large", "cairn volume export to-device $d --force; cairn volume import $d from-device"));
    desk.done("cmp large disk.raw; cairn volume export from-device - | cmp - disk.raw");
    // A write through another node leaves the time of the device's own node as it is.
    let write = "mknod node b $(stat -c '%Hr %Lr' $d); \
                 (while [ -e node ]; do dd if=old of=node count=1 conv=nocreat; done) >log 2>&1 &";
    let import = "cairn volume import $d written; code=$?; rm node; wait; exit $code";
    desk.refused(&on("large", &format!("set +e; {write} {import}")), 1, "written while it was read");
    desk.done("cairn volume delete to-device --no-trash -y; cairn volume delete from-device --no-trash -y");
}
