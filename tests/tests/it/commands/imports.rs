//! An import takes only a whole disk that nobody writes.

use super::Scene;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{self, HANGS, have_tools};
use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

#[test]
fn an_import_refuses_a_part_of_a_disk_and_one_that_is_in_use_unless_it_is_forced() {
    if !have_tools(&["qemu-img", "qemu-io"]) {
        return;
    }
    let scene = Scene::of(Cluster::shared());
    let mut disk = vec![0; 1 << 20];
    disk[450..462].copy_from_slice(&[0x83, 0, 0, 0, 0, 8, 0, 0, 0, 8, 0, 0]);
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    scene.save("cut", &disk);
    scene.save("odd", [1; 1000]);
    let image = scene.dir.path().join("image");
    let create = ["create", "-q", "-f", "qcow2"];
    process::run(Command::new("qemu-img").args(create).arg(&image).arg("8M"), HANGS).must_succeed("create");
    let mut forged = std::fs::read(&image).unwrap();
    forged.resize(1 << 20, 0);
    scene.save("forged", [forged, vec![1; 4096]].concat());
    let mut guest = Command::new("qemu-io").arg(&image).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    guest.stdin.as_ref().unwrap().write_all(b"write 0 4k\n").unwrap();
    let mut said = BufReader::new(guest.stdout.take().unwrap()).lines();
    assert!(said.any(|line| line.unwrap().contains("wrote")));
    for (file, code, cause, option) in [
        ("cut", "invalid", "partition table needs 2097152", "--force"),
        ("odd", "invalid", "within a sector", "--force"),
        ("forged", "invalid", "choose the format", "--format raw"),
        ("image", "in_use", "QEMU", "--force"),
    ] {
        let line = format!("volume import %/{file} unwhole-{file}");
        let (found, message) = scene.error(&line);
        assert!(found == code && message.contains(cause), "{line}: {found}: {message}");
        scene.done(&format!("{line} {option}"));
    }
    drop(guest.stdin.take());
    assert!(guest.wait().unwrap().success());
    scene.done("volume import %/image unwhole-stopped");
}
