//! What a backup or a restore cannot do is named, and does not stop the rest.

use super::directories::{describe, noise};
use super::*;
use crate::s3::S3;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;

fn write(cluster: &Cluster, path: &str, content: &[u8]) {
    let path = cluster.mount().join(path);
    fs::create_dir_all(path.parent().expect("a parent")).expect("mkdir");
    fs::write(&path, content).expect("write");
    File::open(path).and_then(|file| file.sync_all()).expect("fsync");
}

fn wait_for_file(cluster: &Cluster, path: &str, content: &[u8]) {
    poll(path, HANGS, || fs::read(cluster.mount().join(path)).ok().filter(|found| found == content));
}

#[test]
#[ignore = "soak"]
fn a_restore_of_everything_succeeds_only_once_each_newest_backup_is_back() {
    crate::needs_fuse!();
    let (cluster, _) = with_directory();
    for (directory, content) in [("/a/early", "first"), ("/a", "second"), ("/a/late", "third")] {
        poll("the mount sees no directory", HANGS, || (!cluster.mount().join("a").exists()).then_some(()));
        write(&cluster, "a/early/file", content.as_bytes());
        write(&cluster, "a/late/file", content.as_bytes());
        back_up(&cluster, &format!("--directory {directory}"));
        done(&cluster, "directory delete -R -y /a");
    }
    done(&cluster, "volume create disk 1M");
    let older = back_up(&cluster, "disk").0;
    back_up(&cluster, "disk");
    done(&cluster, "volume rename disk original");
    done(&cluster, &format!("backup restore {older}"));

    refused(&cluster, "backup restore --all", 1, &format!("was restored from {older}"));
    done(&cluster, "volume rename disk older");
    done(&cluster, "backup restore --all");
    wait_for_file(&cluster, "a/early/file", b"second");
    wait_for_file(&cluster, "a/late/file", b"third");
    assert_eq!(json(&cluster, "backup restore --all"), json!([]));
    fs::remove_file(cluster.mount().join("a/late/file")).expect("remove");
    refused(&cluster, "backup restore --all", 1, "was emptied");
}

#[test]
#[ignore = "soak"]
fn missing_parents_come_back_with_their_acls_keys_and_quotas() {
    crate::needs_fuse!();
    crate::needs!("setfacl", "getfacl");
    let (cluster, _) = with_directory();
    let top = cluster.mount().join("top");
    let top_text = top.display().to_string();
    done(&cluster, &format!("key create main --file {}", secret_file(&cluster)));
    fs::create_dir(&top).expect("mkdir");
    done(&cluster, "file set -p /top encryption=main replicas=2");
    write(&cluster, "top/data/hr/file", b"secret");
    cluster.tool("setfacl", &["-R", "-m", "g::-,o::-,u:1001:rwx,d:u:7:r", &top_text], HANGS);
    done(&cluster, "directory set /top quota-files=1");
    done(&cluster, "directory set /top/data/hr quota-files=9");
    let protection = || {
        let attributes = ["/top", "/top/data/hr"].map(|path| done(&cluster, &format!("file show -p {path}")));
        let limits =
            Vec::from_iter(attributes.concat().lines().filter(|line| !line.contains("used")).map(str::to_owned));
        (limits, cluster.tool("getfacl", &["-Rpn", &top_text], HANGS))
    };
    let before = protection();
    back_up(&cluster, "--directory /top/data");
    done(&cluster, "directory delete -R -y /top");
    poll("the mount sees no directory", HANGS, || (!top.exists()).then_some(()));
    let said = done(&cluster, "backup restore /top/data --path hr/file");
    assert!(!said.contains("former"), "{said}");
    wait_for_file(&cluster, "top/data/hr/file", b"secret");
    assert_eq!(protection(), before);

    done(&cluster, "directory delete -R -y /top");
    done(&cluster, "directory create /top");
    let said = done(&cluster, "backup restore /top/data");
    assert!(said.contains("does not have its former mode, ACL, key"), "{said}");
}

/// Damages all replicas of the blocks that hold the start of these contents.
fn damage(cluster: &Cluster, contents: &[&[u8]]) {
    for (path, size) in files(cluster.dir()).into_iter().filter(|(path, _)| path.ends_with("store")) {
        let store = File::options().read(true).write(true).open(path).expect("open a store");
        let mut block = [0; 4 * KIB];
        for offset in (0..size as u64).step_by(block.len()) {
            store.read_exact_at(&mut block, offset).expect("read");
            if contents.iter().any(|content| cairn_tests::search::contains(&block, &content[..32])) {
                store.write_all_at(&[0x55; 4 * KIB], offset).expect("write");
            }
        }
        store.sync_all().expect("fsync");
    }
}

#[test]
#[ignore = "soak"]
fn damaged_items_and_those_without_a_key_are_left_out_and_the_last_whole_backup_stays() {
    crate::needs_fuse!();
    let (mut cluster, _) = with_directory();
    let s3 = S3::first(&mut cluster);
    let other_secret = cluster.beside("other-secret");
    fs::write(&other_secret, SECRET.repeat(2)).expect("write");
    done(&cluster, &format!("key create main --file {}", secret_file(&cluster)));
    done(&cluster, &format!("key create other --file {}", other_secret.display()));
    done(&cluster, "backup target set nas --encrypt main");
    fs::create_dir_all(cluster.mount().join("data/vault")).expect("mkdir");
    done(&cluster, "file set -p /data/vault encryption=other");
    s3.put("/docs", "").ok();
    done(&cluster, "backup policy create p --directory /data --bucket docs --keep last=1 --every 7d");
    poll("the policy has run", HANGS, || (backups(&cluster, "").len() == 2).then_some(()));
    done(&cluster, "job wait");

    let [small, large, object] = [20 * KIB, 17 * MIB, 2 * MIB].map(noise);
    write(&cluster, "data/small", &small);
    write(&cluster, "data/large", &large);
    write(&cluster, "data/vault/locked", b"locked");
    write(&cluster, "data/today", b"work");
    s3.put("/docs/bad", object.clone()).ok();
    s3.put("/docs/today", "work").ok();
    let rule = "<SSEAlgorithm>aws:kms</SSEAlgorithm><KMSMasterKeyID>other</KMSMasterKeyID>";
    let rule = format!("<Rule><ApplyServerSideEncryptionByDefault>{rule}</ApplyServerSideEncryptionByDefault></Rule>");
    let document = format!("<ServerSideEncryptionConfiguration>{rule}</ServerSideEncryptionConfiguration>");
    s3.put("/docs?encryption", document).ok();
    s3.put("/docs/locked", "locked").ok();
    damage(&cluster, &[&small[8 * KIB..], &large[16 * MIB..], &object[MIB..]]);
    fs::remove_file(&other_secret).expect("lose the secret");

    let jobs = json(&cluster, "backup policy run p --no-wait");
    for (index, names) in
        [&["/data/small", "/data/large", "/data/vault/locked"][..], &["bad", "locked"]].iter().enumerate()
    {
        let id = jobs[index]["id"].to_string();
        let has_failed = |job: &Value| job["state"] == "failed";
        let job = poll("the job ends", 3 * HANGS, || cluster.json(&["job", "show", &id]).filter(has_failed));
        assert!(names.iter().all(|name| text(&job["error"]).contains(&format!("{name:?}"))), "{job}");
    }
    let left_out =
        |name: &str| Value::from_iter(backups(&cluster, name).iter().map(|backup| backup["left_out"].clone()));
    done(&cluster, "job wait");
    assert_eq!([left_out("/data"), left_out("bucket/docs")], [json!([0, 3]), json!([0, 2])]);
    poll("the alert is raised", HANGS, || {
        json(&cluster, "alert list").to_string().contains("is partial").then_some(())
    });
    refused(&cluster, "backup restore /data --to /copy", 1, "/data/large");
    assert_eq!(
        Vec::from_iter(describe(&cluster.mount().join("copy")).into_keys()),
        ["", "today", "vault"].map(PathBuf::from)
    );
    refused(&cluster, "backup restore bucket/docs --prefix b --name docs", 1, "was left out");
    for words in ["was left out", "is restored already"] {
        refused(&cluster, "backup restore --all --suffix -2", 1, words);
    }
    done(&cluster, "backup restore /data --path today --to /today");

    fs::write(&other_secret, SECRET.repeat(2)).expect("find the secret");
    for name in ["data/small", "data/large"] {
        fs::remove_file(cluster.mount().join(name)).expect("remove");
    }
    s3.put("/docs/bad", "repaired").ok();
    done(&cluster, "backup policy run p");
    done(&cluster, "job wait");
    assert_eq!([left_out("/data"), left_out("bucket/docs")], [json!([0]), json!([0])]);
    done(&cluster, "backup restore /data --to /whole");
    wait_for_file(&cluster, "whole/vault/locked", b"locked");
}

#[test]
#[ignore = "soak"]
fn restores_share_the_free_space_and_give_up_when_the_cluster_is_full() {
    crate::needs_fuse!();
    let (cluster, _) = with_directory();
    let free = json(&cluster, "stat")["allocatable"].as_u64().expect("a size") as usize;
    write(&cluster, "data/file", &noise(free / 5 / MIB * MIB));
    let file = cluster.mount().join("data/file");
    done(&cluster, &format!("volume import {} disk", file.display()));
    File::options().write(true).open(file).and_then(|file| file.set_len(64 << 30)).expect("append a hole");
    done(&cluster, "backup create disk --directory /data");
    let jobs = ["disk", "/data"]
        .map(|name| queue(&cluster, &format!("backup restore {name} --suffix -1 --bandwidth-limit 1M")));
    for name in ["disk", "/data", "--all"] {
        refused(&cluster, &format!("backup restore {name} --suffix -2"), 1, "beside the other restores");
    }

    write(&cluster, "other", &noise(free / 4));
    done(&cluster, "config set mds.alloc.fill_margin=50");
    for job in jobs {
        let job = wait_for_job(&cluster, job, "it gives up", |job| job["state"] == "failed");
        assert!(text(&job["error"]).contains("free some space"), "{job}");
    }
    assert!(!done(&cluster, "volume list").contains("restore"));
}
