//! `prepare-drive` on a loop device, the flush check, and SMART health from a stand-in for smartctl.

use crate::by_hand::{Node, first_mds, free_addrs};
use cairn_tests::api::Api;
use cairn_tests::cluster::{Cluster, scratch};
use cairn_tests::process::{self, HANGS, Outcome, poll};
use serde_json::json;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

fn tool(name: &str, words: &[&str]) -> Outcome {
    process::run(Command::new(process::find_tool(name).expect("looked for before")).args(words), HANGS)
}

/// A loop device over a file of the test, and a mount point for it.
struct Loop {
    device: String,
    mount: PathBuf,
}

impl Drop for Loop {
    fn drop(&mut self) {
        process::unmount_lazily(&self.mount);
        tool("losetup", &["--detach", &self.device]);
    }
}

#[test]
fn prepare_drive_formats_a_whole_unused_drive_and_refuses_all_else() {
    crate::needs!("losetup", "sfdisk", "partx", "mkfs.ext4", "blkid", "mount", "umount");
    let scratch = scratch();
    let mut node = Node::new(scratch.path(), "etc");
    let image = scratch.path().join("drive");
    first_mds(&mut node, &free_addrs(1)[0]);
    std::fs::File::create(&image).and_then(|file| file.set_len(128 << 20)).expect("make an image");
    let image = image.to_str().expect("UTF-8");
    node.cairn(&["prepare-drive", "-y", image]).must_fail("a file", 1, "is not a block device");
    let attached = tool("losetup", &["--find", "--show", "--partscan", image]);
    if attached.code != 0 {
        return process::skip(&format!("no loop device: {}", attached.stderr));
    }
    let drive = Loop { device: attached.stdout.trim().to_owned(), mount: scratch.path().join("mnt") };
    let device = drive.device.as_str();
    let mount = drive.mount.to_str().expect("UTF-8");
    // udev, and children of other tests, may have the device open for a moment.
    let when_free = |words: &[&str]| {
        poll("the drive is free", HANGS, || Some(node.cairn(words)).filter(|it| !it.stderr.contains("is in use")))
    };
    when_free(&["prepare-drive", device]).must_fail("no terminal", 2, "confirm with --yes");
    let fstab = when_free(&["prepare-drive", device, "--noboot", "-y"]).must_succeed("prepare-drive");
    let partition = format!("{device}p1");
    let uuid =
        || tool("blkid", &["-p", "-o", "value", "-s", "UUID", &partition]).must_succeed("blkid").trim().to_owned();
    assert_eq!(fstab, format!("UUID={0} /srv/hand-cs-{0:.8} ext4 defaults,nofail,lazytime,noatime 0 0\n", uuid()));

    node.cairn(&["prepare-drive", "-y", &partition]).must_fail("a partition", 1, "name the whole drive");
    std::fs::create_dir(mount).expect("make a mount point");
    tool("mount", &[&partition, mount]).must_succeed("mount");
    node.cairn(&["prepare-drive", "-y", device]).must_fail("a mounted drive", 1, &format!("is mounted on {mount}"));
    poll("it is unmounted", HANGS, || (tool("umount", &[mount]).code == 0).then_some(()));
    let reader = std::fs::File::open(&partition).expect("open the partition");
    node.cairn(&["prepare-drive", "-y", device]).must_fail("an open partition", 1, "is in use");
    drop(reader);
    assert!(fstab.contains(&uuid()), "a refusal changes nothing");

    let again = when_free(&["prepare-drive", device, "--ssd", "-y"]);
    assert!(again.stderr.contains("p1: ext4") && again.stdout.contains("/srv/hand-ssd-"), "{again:?}");
    assert!(!fstab.contains(&uuid()));

    when_free(&["make-cs", "-r", "cs1", "--device", &partition, "--force"]).must_succeed("make-cs");
    when_free(&["prepare-drive", device, "-y"]).must_fail("the store of a stopped server", 1, "--force erases it");
    when_free(&["prepare-drive", device, "-y", "--force"]).must_succeed("prepare-drive --force");
}

/// Starts the server of the flush check, and returns its address.
pub fn flush_server(node: &mut Node, root: &Path) -> String {
    let addr = free_addrs(1).remove(0);
    node.start("flush", &["hwflush-check", "-l", &addr]);
    let log = || std::fs::read_to_string(root.join("flush.log")).unwrap_or_default();
    poll("the server listens", HANGS, || log().contains("listening").then_some(addr.clone()))
}

#[test]
fn the_flush_check_notices_a_drive_that_has_lost_flushed_data() {
    let scratch = scratch();
    let mut node = Node::new(scratch.path(), "etc");
    let addr = flush_server(&mut node, scratch.path());
    let check = || node.cairn(&["hwflush-check", "-s", &addr, "-d", "test", "-t", "2", "--time", "0"]);
    let first = check();
    assert!(first.stdout == "id0:0 -> 0\nid1:0 -> 0\n" && first.stderr.contains("nothing is proven"), "{first:?}");
    let file = scratch.path().join("test/hwflush-1");
    let before = std::fs::read(&file).expect("read the file");
    assert_eq!(check().must_succeed("an honest drive"), "id0:1 -> 1\nid1:1 -> 1\n");
    std::fs::write(&file, before).expect("forget the last write");
    let lied = check();
    lied.must_fail("a drive that lied", 1, "1 of 2 files have lost flushed data");
    assert_eq!(lied.stdout, "id0:2 -> 2\nid1:1 -> 2\n");
    node.cairn(&["hwflush-check", "-s", &addr, "-d", "test", "-t", "201"]).must_fail("too many threads", 2, "200");
}

/// Runs `send-diskinfo` with a smartctl that knows a hard disk with so many pending sectors, and a worn SSD.
pub fn send_diskinfo(cluster: &Cluster, pending: u32) {
    let dir = cluster.beside("smart");
    let scan = json!({"devices": [{"name": "/dev/sda", "type": "scsi"}, {"name": "/dev/nvme0", "type": "nvme"}]});
    let sda = json!({
        "model_name": "HDD 4000", "serial_number": "Z1", "user_capacity": {"bytes": 4u64 << 40},
        "temperature": {"current": 31}, "smart_status": {"passed": true},
        "ata_smart_attributes": {"table": [{"id": 197, "name": "Current_Pending_Sector", "raw": {"value": pending, "string": pending.to_string()}}]},
    });
    let nvme = json!({"smart_status": {"passed": true}, "nvme_smart_health_information_log": {"percentage_used": 93}});
    let script = format!(
        "#!/bin/sh\ncase \"$*\" in *--scan) echo '{scan}';; *sda) echo '{sda}'; exit 64;; *) echo '{nvme}';; esac\n"
    );
    std::fs::create_dir_all(&dir).expect("make a directory");
    // Written by a child, so that no other test's child inherits a descriptor that keeps it from being executed.
    process::run_with_input(Command::new("tee").arg(dir.join("smartctl")), &script, HANGS).must_succeed("tee");
    std::fs::set_permissions(dir.join("smartctl"), std::fs::Permissions::from_mode(0o755)).expect("chmod");
    let mut command = cluster.command(process::binary());
    command.arg("send-diskinfo").env("PATH", format!("{}:/usr/bin:/bin", dir.display()));
    process::run_verb(&mut command, "").must_succeed("send-diskinfo");
}

#[test]
fn a_smart_warning_reaches_the_list_the_api_and_the_alerts() {
    let cluster = Cluster::start(HANGS);
    let api = Api::of(&cluster);
    let alerts = || api.get("/alerts").expect(200).to_string();
    send_diskinfo(&cluster, 8);
    let table = cluster.cairn(&["drives"]).must_succeed("drives");
    let row: Vec<&str> = table.lines().nth(1).expect("a row").split_whitespace().collect();
    assert!(row.starts_with(&["sda", "Warn", "31C"]) && table.contains("pending sectors: 8"), "{table}");
    let listed = api.get("/drives").expect(200);
    assert_eq!((&listed["items"][0]["wear_percent"], &listed["items"][1]["health"]), (&json!(93), &json!("warning")));
    assert!(cluster.cairn(&["stat"]).must_succeed("stat").contains("SMART warning: sda on "));
    poll("the alert is raised", HANGS, || alerts().contains("drive-failing").then_some(()));
    assert!(cluster.cairn(&["explain"]).stdout.contains("HDD 4000, serial Z1"));
    send_diskinfo(&cluster, 0);
    assert!(!cluster.cairn(&["explain"]).stdout.contains("HDD 4000"));

    let is_worn = |alert: &serde_json::Value| alert["rule"] == "drive-worn";
    let worn = poll("the SSD is reported as worn", HANGS, || api.list("/alerts").into_iter().find(is_worn));
    cluster.cairn(&["alert", "forget", worn["id"].as_str().expect("an id")]).must_succeed("forget");
    assert_eq!(api.list("/drives").len(), 1);
}
