//! Volumes that are used while they arrive from an NBD export or a backup.

use super::{Disk, KIB, MIB, check, done, json, refused, snapshot_names};
use crate::needs;
use cairn_stdx::Rng;
use cairn_tests::cluster::Cluster;
use cairn_tests::nbd::NbdClient;
use cairn_tests::process::{self, HANGS, poll};
use serde_json::Value;
use std::ffi::OsStr;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

const SIZE: usize = 24 * MIB;
/// The rest of an image is holes.
const DATA: [std::ops::Range<usize>; 2] = [0..6 * MIB, 20 * MIB..22 * MIB];

fn write_image(path: &Path, seed: u64) -> Vec<u8> {
    let file = std::fs::File::create(path).expect("create an image");
    file.set_len(SIZE as u64).expect("set its size");
    let mut content = vec![0; SIZE];
    for range in DATA {
        Rng::new(seed + range.start as u64).fill(&mut content[range.clone()]);
        file.write_all_at(&content[range.clone()], range.start as u64).expect("write the image");
    }
    content
}

/// A `qemu-nbd`, which is killed when this is dropped.
struct Source(Child);

impl Source {
    fn start(image: impl AsRef<OsStr>, port: u16, options: &[&str]) -> Self {
        let mut command = Command::new("qemu-nbd");
        command.args(["--persistent", "--shared=8", "--format=raw", "--bind=127.0.0.1", &format!("--port={port}")]);
        process::die_with_test(command.args(options).arg(image), libc::SIGKILL);
        let source = Self(command.spawn().expect("start qemu-nbd"));
        poll("qemu-nbd serves", HANGS, || NbdClient::connect(port, "").ok());
        source
    }
}

impl Drop for Source {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).expect("end qemu-nbd");
    }
}

fn wait_for_arrival(cluster: &Cluster, what: &str, holds: impl Fn(&Value) -> bool) {
    poll(what, HANGS, || holds(&json(cluster, "arrival list")[0]).then_some(()));
}

fn wait_for_health(cluster: &Cluster, volume: &str, health: &str) {
    poll(&format!("{volume} is {health}"), HANGS, || {
        let list = json(cluster, "volume list --health");
        list.as_array()?.iter().any(|it| it["name"] == volume && it["health"] == health).then_some(())
    });
}

#[test]
fn an_import_is_written_and_read_while_it_arrives_through_kills_of_all_that_take_part() {
    needs!("qemu-nbd", "qemu-img");
    let mut cluster = Cluster::start_sized(6 * HANGS, "512M");
    let [image, other] = ["disk.img", "other.img"].map(|name| cluster.beside(name));
    let original = write_image(&image, 1);
    write_image(&other, 2);
    let port = cairn_testkit::reserve_port();
    let import = format!("volume import nbd://127.0.0.1:{port} vm --copy-limit 16K");
    let writable = Source::start(&image, port, &[]);
    refused(&cluster, &import, 1, "read-only");
    drop(writable);

    let source = Source::start(&image, port, &["--read-only"]);
    done(&cluster, &import);
    wait_for_health(&cluster, "vm", "arriving");
    let mut disk = Disk::open(&mut cluster, "vm", &original);
    disk.write(5 * MIB + 300, 70 * KIB);
    disk.zero_in_every_way();
    disk.check();

    let early = disk.snapshot(&cluster, "early");
    done(&cluster, "volume clone vm@early clone");
    check(&mut cluster, "clone", &early);
    cluster.tool(
        "bash",
        &["-o", "pipefail", "-c", "cairn snapshot send vm@early | cairn snapshot receive received"],
        HANGS,
    );
    check(&mut cluster, "received@early", &early);
    done(&cluster, &format!("backup target add nas {}", cluster.beside("target").display()));
    done(&cluster, "backup create vm@early");
    done(&cluster, "backup restore vm --name restored");
    check(&mut cluster, "restored", &early);

    cluster.kill("agent");
    disk.write(21 * MIB, 8 * KIB);
    cluster.run_by_hand("agent", &["agent"]);
    disk.check();
    disk.nbd.flush().expect("flush");
    cluster.kill("vm");
    let mut disk = Disk::open(&mut cluster, "vm", &disk.content);
    disk.check();

    wait_for_arrival(&cluster, "some data has arrived", |arrival| arrival["done_bytes"].as_u64() > Some(0));
    drop(source);
    wait_for_health(&cluster, "vm", "stranded");
    disk.write(12 * MIB, 8 * KIB);
    let source = Source::start(&other, port, &["--read-only"]);
    wait_for_arrival(&cluster, "the other disk is refused", |arrival| {
        arrival["error"].to_string().contains("has changed")
    });
    done(&cluster, "arrival give-up vm --yes");
    disk.nbd.read_at(&mut [0; 4096], 20 * MIB as u64).expect_err("it has not arrived");
    drop(source);

    let source = Source::start(&image, port, &["--read-only"]);
    done(&cluster, "arrival resume vm --copy-limit 0");
    done(&cluster, "arrival wait vm");
    drop(source);
    disk.check();
    disk.close(&mut cluster);
    check(&mut cluster, "clone", &early);
    wait_for_health(&cluster, "vm", "healthy");
    let exported = cluster.beside("exported.img");
    done(&cluster, &format!("volume export vm {}", exported.display()));
    let stored = std::os::unix::fs::MetadataExt::blocks(&exported.metadata().expect("an image")) as usize * 512;
    assert!(stored < 8 * MIB, "the holes take space: {stored} bytes");
}

#[test]
fn a_backup_is_used_while_it_is_restored_and_becomes_a_snapshot_for_a_rollback() {
    let mut cluster = Cluster::start_sized(4 * HANGS, "512M");
    let target = cluster.beside("target");
    done(&cluster, &format!("backup target add nas {}", target.display()));
    let mut disk = Disk::create(&mut cluster, "vm", 12 * MIB);
    disk.write(0, 8 * MIB);
    let saved = disk.content.clone();
    done(&cluster, "backup create vm");
    let id = json(&cluster, "backup list vm")[0]["id"].as_str().expect("an id").to_owned();
    disk.write(7 * MIB, 3 * MIB);
    let newer = disk.close(&mut cluster);

    done(&cluster, "backup restore vm --into vm@saved");
    assert!(snapshot_names(&cluster, "vm").contains(&"saved".to_owned()));
    check(&mut cluster, "vm", &newer);
    done(&cluster, "volume rollback vm@saved --yes");
    check(&mut cluster, "vm", &saved);

    done(&cluster, "backup restore vm --name live --live --bandwidth-limit 16K");
    let mut disk = Disk::open(&mut cluster, "live", &saved);
    disk.write(6 * MIB, 8 * KIB);
    disk.check();
    wait_for_health(&cluster, "live", "arriving");
    refused(&cluster, &format!("backup delete {id} --yes"), 1, "live");
    done(&cluster, "arrival resume live --copy-limit 0");
    done(&cluster, "arrival wait live");
    done(&cluster, &format!("backup delete {id} --yes"));
    disk.check();
}

#[test]
#[ignore = "soak"]
fn only_what_is_given_up_becomes_zeros_and_no_wait_calls_that_whole() {
    needs!("qemu-nbd");
    let mut cluster = Cluster::start_sized(4 * HANGS, "512M");
    let image = cluster.beside("disk.img");
    let mut content = write_image(&image, 1);
    let rules = cluster.beside("rules");
    std::fs::write(
        &rules,
        "[inject-error]\nevent = \"read_aio\"\nerrno = \"5\"\niotype = \"read\"\nsector = \"4096\"\n",
    )
    .expect("write");
    let port = cairn_testkit::reserve_port();
    let _source = Source::start(format!("blkdebug:{}:{}", rules.display(), image.display()), port, &["--read-only"]);
    let mut import = cluster.command(process::binary());
    import.args(["volume", "import", &format!("nbd://127.0.0.1:{port}"), "vm", "--wait"]);
    process::die_with_test(import.stderr(Stdio::piped()), libc::SIGKILL);
    let import = import.spawn().expect("start the import");
    wait_for_arrival(&cluster, "the damage is met", |arrival| arrival["error"].to_string().contains("cannot read"));
    let mut disk = Disk::open(&mut cluster, "vm", &content);
    disk.nbd.read_at(&mut [0; 4096], 2 * MIB as u64).expect_err("the source cannot read it");
    done(&cluster, "arrival give-up vm --damaged --yes");
    let ended = import.wait_with_output().expect("wait for the import");
    let said = String::from_utf8_lossy(&ended.stderr);
    assert!(ended.status.code() == Some(1) && said.contains("without the parts that were given up"), "{said}");
    content[2 * MIB..][..4 * KIB].fill(0);
    disk.content = content.clone();
    disk.check();

    done(&cluster, &format!("backup target add nas {}", cluster.beside("target").display()));
    done(&cluster, "backup create vm");
    disk.write(20 * MIB, 4 * MIB);
    done(&cluster, "backup restore vm --into vm@part --live --bandwidth-limit 16K");
    wait_for_arrival(&cluster, "it begins", |arrival| arrival["done_bytes"].as_u64() > Some(0));
    refused(&cluster, "arrival give-up vm@part --rest --yes", 1, "is being copied");
    done(&cluster, "arrival give-up vm@part --yes");
    let offset = json(&cluster, "arrival list")[0]["offset"].as_u64().expect("an offset") as usize;
    done(&cluster, "arrival give-up vm@part --rest --yes");
    wait_for_arrival(&cluster, "it ends", Value::is_null);
    content[offset..].fill(0);
    check(&mut cluster, "vm@part", &content);
    disk.check();
}
