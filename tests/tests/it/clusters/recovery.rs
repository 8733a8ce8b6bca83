//! Replication, tests of recovery, failover and failback.

use super::{MIB, Sites};
use cairn_service::Batch;
use cairn_tests::process::{HANGS, poll};
use serde_json::json;

const A: &str = "quickstart";
const B: &str = "quickstart2";
const C: &str = "quickstart3";

#[test]
fn a_virtual_machine_is_replicated_tested_failed_over_by_force_and_failed_back() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    let mut root = a.volume("root", 8 * MIB);
    let data = a.volume("data", MIB);
    a.done("volume set root tag.vm=web");
    a.done("volume set data tag.vm=web");
    a.done(&format!("replication create --tag vm=web --to {B} --every 1h --keep 2"));
    a.done("replication sync root");
    let before = a.replication("root", B)["total_bytes"].as_u64().expect("a count");
    let mut disk = a.attach("root");
    for block in 0..50 {
        disk.write(&mut root, block * 40 * 4096..(block * 40 + 1) * 4096);
    }
    disk.nbd.discard(MIB as u64, MIB as u32).expect("discard");
    root[MIB..2 * MIB].fill(0);
    a.api().post("/replications/sync", json!({"volumes": ["data"]})).expect(200);
    let sent = a.replication("root", B)["total_bytes"].as_u64().expect("a count") - before;
    assert!((40 * 4096..50 * 4096 * 11 / 10).contains(&sent), "{sent} bytes were sent");
    assert_eq!((b.snapshots("root").len(), a.snapshots("root").len()), (2, 1));
    assert_eq!(b.snapshots("root").last(), b.snapshots("data").last());
    assert_eq!(b.json("volume info root")["global_id"], a.json("volume info root")["global_id"]);
    let metrics = crate::metrics::page_with(&b.api(), "cairn_replication_age_seconds");
    assert!(metrics.contains("cairn_replication_age_seconds{volume=\"root\""));
    b.assert_locked("root");
    b.refused("snapshot create root mine", "is locked");

    // Replicas are listed in the order in which their first transfers began.
    let mut clones = b.column("replication test data", "volume");
    clones.sort();
    assert_eq!(clones, ["data-test", "root-test"]);
    b.assert_content("root-test", &root);
    b.attach("root-test").write(&mut root.clone(), 0..MIB);
    a.refused("replication failover root", "is in use");
    a.refused("replication failback root", "has not failed over");

    let mut diverged = root.clone();
    disk.write(&mut diverged, 3 * MIB..5 * MIB);
    a.signal("bridge", libc::SIGTERM);
    b.refused("replication failover root", "--force");
    b.refused("-M volume delete root --snapshots --yes", "quickstart did not answer");
    assert!(b.done("replication failover --vm web --force").matches("are lost").count() == 2);
    b.assert_content("data", &data);
    let mut recovered = b.attach("root");
    recovered.assert_content(&root);
    recovered.write(&mut root, 7 * MIB..7 * MIB + 8192);

    let _bridge = a.start_bridge();
    // Neither side waits for the interval of an hour.
    a.wait_for_state("root", B, "diverged");
    b.wait_for_state("root", A, "diverged");
    a.refused("replication sync root", "writable in cluster quickstart2 too");
    assert_eq!(a.replication("root", B)["state"], "diverged");
    drop(disk);
    a.assert_locked("root");
    a.refused("snapshot create data mine", "is locked");
    a.refused(&format!("replication failover root --to {A}"), "has taken the volume over by force");
    a.refused("replication failback root", "is in use in cluster quickstart2");
    drop(recovered);
    let gateway = format!("holders/{}", a.json("volume info root")["id"]);
    a.put_record(&gateway, json!({}));
    a.refused("replication failback root", "root is in use");
    a.with_handle(async |it| it.store().commit(Batch::new().delete(&gateway)).await).expect("the gateway ends");
    let report = a.json("replication failback root");
    let row = report.as_array().expect("a list").iter().find(|it| it["volume"] == "root").expect("a row of root");
    let kept = row["diverged"].as_str().expect("a snapshot");
    a.assert_content("root", &root);
    a.assert_content(&format!("root@{kept}"), &diverged);
    b.assert_locked("root");

    a.attach("root").write(&mut root, 0..4096);
    b.api().post("/replications/failover", json!({"volumes": ["root"]})).expect(200);
    for site in [&a, &b] {
        site.refused("replication failover root", "has failed over to cluster quickstart2 already");
        assert_eq!(site.column(&format!("replication failover root --to {B}"), "primary"), [B, B]);
    }
    a.assert_locked("data");
    b.assert_content("root", &root);
    b.attach("root").write(&mut root, 8192..16384);
    let before = b.replication("root", A)["total_bytes"].as_u64().expect("a count");
    assert!(before < MIB as u64 / 8, "the failback sent {before} bytes, and not only the difference");
    b.done("volume resize root 12M");
    root.resize(12 * MIB, 0);
    b.attach("root").write(&mut root, 2 * MIB..11 * MIB);
    // A quota that is used up refuses a new replication, but not data that returns.
    b.volume("other", MIB);
    a.done("set-config gen.capacity_quota=1B");
    b.refused(&format!("replication create other --to {A} --every 1h"), "capacity quota");
    b.done("replication failback root");
    a.assert_content("root", &root);
    a.done("set-config gen.capacity_quota=0");

    // The home cluster forces, so the other side is the one that yields.
    a.done("replication failover root");
    a.done("replication failover root --force");
    a.attach("root").write(&mut root, 0..4096);
    a.refused("replication failback root", "took over here by force");
    b.done("replication failback root");
    b.assert_locked("root");
    a.done("replication sync root");
    a.assert_content("root", &root);

    // A stopped replica leaves its group, and is not sent back when it is promoted.
    a.done("volume set data tag.vm=db");
    b.wait_for_state("data", A, "stopped");
    assert_eq!(b.column("replication test root --suffix _again", "volume"), ["root_again"]);
    b.done("replication failover data --force");
    assert!(b.replication("data", A).is_null());

    a.done("replication delete --tag vm=web");
    assert_eq!(b.replication("root", A)["state"], "stopped");
    b.done("volume delete root --snapshots --yes");
}

#[test]
#[ignore = "soak"]
fn an_old_primary_stays_locked_until_it_is_forced_or_its_replication_ends() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    let mut content = a.volume("db", MIB);
    a.done(&format!("replication create db --to {B} --every 1h"));
    a.done("replication sync db");
    a.put_record(&format!("reservations/{}", a.json("volume info db")["id"]), json!({}));
    a.refused("replication failover db", "has reservations");
    let wait_for_lock = |site: &super::Site<'_>| {
        poll("it is locked", HANGS, || site.done("get-event").contains("its clients wait").then_some(()));
        site.assert_locked("db");
    };
    let mut disk = a.attach("db");
    let mut written = content.clone();
    disk.write(&mut written, 0..4096);
    b.done("replication failover db --force");
    wait_for_lock(&a);
    poll("its client gives it up", HANGS, || a.json("volume info db")["holder"].is_null().then_some(()));
    a.done("replication failover db --force");
    wait_for_lock(&b);
    disk.write(&mut written, 8192..12288);
    disk.assert_content(&written);
    b.done("replication delete db");
    b.attach("db").write(&mut content, 4096..8192);
    b.assert_content("db", &content);
}

#[test]
#[ignore = "soak"]
fn three_clusters_protect_each_other_in_all_four_models() {
    let sites = Sites::start(3);
    let all = [1, 2, 3].map(|number| sites.site(number));
    let [a, b, c] = &all;
    let protect = |from: &super::Site<'_>, name: &str, peers: &[&str]| {
        let content = from.volume(name, MIB);
        for peer in peers {
            from.done(&format!("replication create {name} --to {peer} --every 15m"));
        }
        from.done(&format!("replication sync {name}"));
        content
    };
    // Active-passive, and then both ways.
    let from_a = protect(a, "of-a", &[B]);
    let from_b = protect(b, "of-b", &[A]);
    a.done("replication failover of-a");
    b.done("replication failover of-b");
    b.assert_content("of-a", &from_a);
    a.assert_content("of-b", &from_b);
    // Many to one, with one name in both sources.
    let first = protect(a, "db", &[C]);
    let second = protect(b, "db", &[C]);
    c.done(&format!("replication failover --force db db.{B}"));
    c.assert_content("db", &first);
    c.assert_content(&format!("db.{B}"), &second);
    // A mesh: each cluster is the primary of one volume and has replicas of the two others.
    for (position, site) in all.iter().enumerate() {
        let next = &all[(position + 1) % 3];
        let last = &all[(position + 2) % 3];
        let name = format!("mesh{position}");
        let content = protect(site, &name, &[&next.name, &last.name]);
        site.run(&format!("replication failover {name}")).must_fail("two replicas", 2, "choose one with --to");
        site.done(&format!("replication failover {name} --to {}", next.name));
        next.assert_content(&name, &content);
        site.assert_locked(&name);
        last.assert_locked(&name);
    }
}

#[test]
#[ignore = "soak"]
fn an_encrypted_volume_is_replicated_without_its_secret_and_moves_with_it() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    let [secret, exported] = ["secret", "main.key"].map(|name| a.root.join(name).display().to_string());
    std::fs::write(&secret, [7; 32]).expect("write the secret");
    a.done(&format!("key create main --file {secret}"));
    let [mut replicated, mut moved] = ["replicated", "moved"].map(|name| {
        a.done(&format!("volume create {name} 2M --encrypt main"));
        let mut content = vec![0; 2 * MIB];
        a.attach(name).write(&mut content, 100..MIB);
        content
    });
    let replicate = format!("replication create replicated --to {B} --every 1h");
    a.refused(&replicate, "cairn key import");
    std::fs::write(&exported, a.done("key export main")).expect("save the key");
    b.done(&format!("key import {exported}"));
    a.done(&replicate);
    a.done("replication sync replicated");
    a.attach("replicated").write(&mut replicated, MIB..MIB + 5000);
    a.done("replication sync replicated");

    a.done(&format!("export create moved --to {B}"));
    b.attach("moved").write(&mut moved, 0..5000);
    a.refused(&format!("volume move moved --to {B}"), "is not loaded");
    b.done(&format!("key load main --file {secret}"));
    a.done(&format!("volume move moved --to {B} --wait"));
    b.assert_content("moved", &moved);
    a.done("replication failover replicated");
    b.assert_content("replicated", &replicated);
    for name in ["replicated", "moved"] {
        assert_eq!(b.json(&format!("volume info {name}"))["encryption_key"], a.json("key list")[0]["id"]);
    }
}
