//! Encryption at rest: volumes with their snapshots, clones, sealed layers and streams, and their keys.

use super::{Disk, KIB, MIB, check, done, json, refused};
use cairn_tests::api::Api;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{HANGS, poll};
use cairn_tests::search::{file_contains, stores_contain};
use serde_json::{Value, json};

const SECRET_TEXT: &[u8] = b"a secret text of 32 bytes, here.";
const PUBLIC_TEXT: &[u8] = b"a public text of 32 bytes, here.";

fn write_text(disk: &mut Disk, offset: usize, text: &[u8]) {
    let data = text.repeat(64 * KIB / text.len());
    disk.content[offset..offset + data.len()].copy_from_slice(&data);
    disk.nbd.write_at(&data, offset as u64).expect("write");
}

fn secret(cluster: &Cluster, name: &str) -> String {
    let path = cluster.beside(name);
    std::fs::write(&path, format!("{name:x<40}\n")).expect("write a secret");
    path.display().to_string()
}

#[track_caller]
fn cannot_open(cluster: &Cluster, name: &str, why: &str) {
    refused(cluster, &format!("nbd serve {name} --no-tcp --unix {}", cluster.beside("nbd.sock").display()), 1, why);
}

#[test]
fn an_encrypted_volume_leaves_no_plaintext_and_is_recovered_with_its_exported_key() {
    let mut cluster = Cluster::start(HANGS);
    done(&cluster, &format!("key create main --file {}", secret(&cluster, "first")));
    let id = json(&cluster, "volume create safe 4M --encrypt main --encoding 2+2 --chunk-size 1M")["id"].to_string();
    let mut disk = Disk::open(&mut cluster, "safe", &vec![0; 4 * MIB]);
    disk.write(0, 3 * MIB + 777);
    write_text(&mut disk, 2 * MIB + 100, SECRET_TEXT);
    disk.snapshot(&cluster, "merged");
    disk.zero_in_every_way();
    let early = disk.snapshot(&cluster, "early");
    write_text(&mut disk, MIB, SECRET_TEXT);
    done(&cluster, "snapshot delete safe@merged");
    done(&cluster, "volume seal safe --wait");
    assert!(json(&cluster, "volume info safe")["sealed_bytes"].as_u64() > Some(0));
    disk.write(12_345, 10);
    disk.check();
    let content = disk.close(&mut cluster);

    done(&cluster, "volume clone safe@early clone --replicas 3");
    done(&cluster, "volume flatten clone");
    check(&mut cluster, "clone", &early);
    let stream = cluster.beside("stream");
    done(&cluster, &format!("snapshot send safe@early --file {}", stream.display()));
    assert!(!file_contains(&stream, SECRET_TEXT), "a stream holds ciphertext");
    done(&cluster, &format!("snapshot receive received --file {}", stream.display()));
    check(&mut cluster, "received", &early);

    let mut plain = Disk::create(&mut cluster, "plain", MIB);
    write_text(&mut plain, 0, PUBLIC_TEXT);
    plain.close(&mut cluster);
    let exported = cluster.beside("main.key");
    std::fs::write(&exported, done(&cluster, "key export main")).expect("save the key");
    cluster.kill_everything();
    assert_eq!(stores_contain(cluster.dir(), [PUBLIC_TEXT, SECRET_TEXT]), [true, false]);

    let dir = cluster.dir().display().to_string();
    let state: Value = std::fs::read_to_string(format!("{dir}/quickstart.json")).expect("read").parse().expect("JSON");
    (1..=3).for_each(|number| drop(std::fs::remove_dir_all(format!("{dir}/mds{number}"))));
    let port = &state["mds_ports"][0];
    let servers = ["cs1", "cs2", "cs3", "cs4"];
    let sources = servers.map(|label| format!("{dir}/{label}")).join(" ");
    done(&cluster, &format!("recover-metadata -r {dir}/mds1 -a 127.0.0.1:{port} {sources}"));
    ["mds1"].iter().chain(&servers).for_each(|label| cluster.restart(label));
    poll("all chunk servers are back", HANGS, || {
        cluster.stat()["cs"].as_array()?.iter().all(|cs| cs["state"] == "active").then_some(())
    });
    let name = json(&cluster, &format!("volume info {id}"))["name"].as_str().expect("a name").to_owned();
    cannot_open(&cluster, &name, "cairn key import");
    done(&cluster, &format!("key import {}", exported.display()));
    check(&mut cluster, &name, &content);
    check(&mut cluster, &format!("{name}@early"), &early);
}

#[test]
fn a_key_is_rotated_under_an_open_volume_and_a_wrong_secret_is_refused() {
    let mut cluster = Cluster::shared();
    let old = secret(&cluster, "old");
    let new = secret(&cluster, "new");
    refused(&cluster, "key create rotated --file /dev/null", 1, "at least 32");
    refused(&cluster, &format!("key create ../rotated --file {old}"), 2, "the name of a key");
    let random = ["key", "create", "rotated", "--command", "head -c 32 /dev/urandom"];
    cluster.cairn(&random).must_fail("a secret that changes", 1, "the same secret twice");
    let id = json(&cluster, &format!("key create rotated --file {old}"))["id"].clone();
    refused(&cluster, &format!("key create rotated --file {new}"), 1, "already has a key named rotated");
    refused(&cluster, "volume create rotating 1M --encrypt other", 1, "no key `other`");

    let api = Api::of(&cluster);
    let volume =
        api.post("/volumes", json!({"name": "rotating", "size": MIB, "encryption_key": "rotated"})).expect(201);
    assert_eq!((&volume["encryption_key"], &volume["tags"]), (&id, &json!({})));
    poll("the API counts the volume", HANGS, || {
        api.list("/keys").iter().any(|key| key["id"] == id && key["volumes"] == 1).then_some(())
    });
    refused(&cluster, "volume set rotating tag.cairn.encryption-key=", 2, "read-only");
    let mut disk = Disk::open(&mut cluster, "rotating", &vec![0; MIB]);
    disk.write(0, MIB / 2);
    refused(&cluster, &format!("key rotate rotated --file {old}"), 1, "the current secret");
    cluster.cairn(&["key", "rotate", "rotated", "--command", &format!("cat {new}")]).must_succeed("key rotate");
    disk.write(MIB / 4, MIB / 2);
    let content = disk.close(&mut cluster);
    refused(&cluster, &format!("key load rotated --file {old}"), 1, "wrong secret");
    check(&mut cluster, "rotating", &content);

    let is_listed_as = |cluster: &Cluster, word: &str| {
        done(cluster, "key list").lines().any(|line| line.starts_with("rotated ") && line.contains(word))
    };
    assert!(is_listed_as(&cluster, " yes "));
    std::fs::copy(&old, &new).expect("overwrite the secret");
    assert!(is_listed_as(&cluster, " failed "));
    cannot_open(&cluster, "rotating", "wrong secret for key rotated");
    std::fs::remove_file(cluster.dir().join("etc/clusters/quickstart/keys/rotated.json")).expect("unload the key");
    cannot_open(&cluster, "rotating", "is not loaded");
    // Snapshots and merges need no key, and the volume stays encrypted when its last snapshot is gone.
    done(&cluster, "snapshot create rotating a");
    done(&cluster, "snapshot delete rotating@a");
    done(&cluster, "volume flatten rotating");
    done(&cluster, &format!("key load rotated --file {}", secret(&cluster, "new")));
    check(&mut cluster, "rotating", &content);

    done(&cluster, "snapshot create rotating b");
    done(&cluster, "volume create unencrypted 1M");
    done(&cluster, "snapshot create unencrypted a");
    let mixed = "cairn snapshot send unencrypted@a --from rotating@b | cairn snapshot receive rotating";
    let outcome = cairn_tests::process::run(cluster.command("sh").args(["-c", mixed]), HANGS);
    assert_ne!(outcome.code, 0, "{}", outcome.text());
    check(&mut cluster, "rotating", &content);
}
