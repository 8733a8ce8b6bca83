//! What holds for the backups of both directories and buckets: kills and encryption.

use super::directories::{check_tree, describe, noise, populate};
use super::*;
use crate::s3::S3;
use cairn_tests::search::contains;
use std::fs;
use std::io::Read;

const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

/// A cluster with the directory `/data` and the bucket `docs`, and its target.
fn with_samples(small_count: u64, large_size: usize) -> (Cluster, PathBuf, S3) {
    let (mut cluster, dir) = with_directory();
    populate(&cluster, &cluster.mount().join("data"), small_count, large_size);
    let s3 = S3::first(&mut cluster);
    s3.create_sample("docs");
    (cluster, dir, s3)
}

/// Checks `/data-copy` and the bucket `docs-copy`.
fn check_copies(cluster: &Cluster, s3: &S3) {
    check_tree(&cluster.mount().join("data-copy"), &describe(&cluster.mount().join("data")));
    assert_eq!(s3.describe("docs-copy"), s3.describe("docs"));
}

fn names_in_root(cluster: &Cluster) -> Vec<String> {
    let entries = fs::read_dir(cluster.mount()).expect("list the root");
    Vec::from_iter(entries.map(|entry| entry.expect("an entry").file_name().display().to_string()))
}

/// Runs a slow job, and kills its agent at its first checkpoint and past its middle. With `keeps_progress`, it must
/// not fall back. `meanwhile` runs while there is no agent.
fn kill_twice(cluster: &mut Cluster, line: &str, keeps_progress: bool, meanwhile: impl Fn(&Cluster)) {
    let id = queue(cluster, &format!("{line} --bandwidth-limit 2M"));
    let mut reached = 0_u64;
    let size = |job: &Value, field: &str| job[field].as_u64().expect("a size");
    let has_ended = |job: &Value| ["done", "failed", "cancelled"].iter().any(|state| job["state"] == *state);
    for percent in [Some(0), Some(50), None] {
        let job = wait_for_job(cluster, id, line, |job| {
            let bytes = size(job, "done_bytes");
            assert!(!keeps_progress || bytes >= reached, "it has begun again: {job}");
            has_ended(job) || percent.is_some_and(|it| bytes > reached.max(size(job, "total_bytes") * it / 100))
        });
        assert_eq!(job["state"], if percent.is_some() { "running" } else { "done" }, "{job}");
        if percent.is_some() {
            reached = size(&job, "done_bytes");
            cluster.kill("agent");
            meanwhile(cluster);
            cluster.run_by_hand("agent", &["agent"]);
        }
    }
}

#[test]
#[ignore = "soak"]
fn backups_and_restores_of_a_directory_and_a_bucket_resume_after_kills() {
    crate::needs_fuse!();
    crate::needs!("setfacl");
    let (mut cluster, dir, s3) = with_samples(2000, 48 * MIB);
    s3.put("/docs/large", noise(40 * MIB)).ok();
    (0..200).for_each(|number| drop(s3.put(&format!("/docs/small-{number}"), noise(40 * KIB + number)).ok()));
    for (subject, earlier) in [("--directory /data", 0), ("--bucket docs", 1)] {
        let is_unlisted = |cluster: &Cluster| assert_eq!(backups(cluster, "").len(), earlier);
        kill_twice(&mut cluster, &format!("backup create {subject}"), true, is_unlisted);
    }
    done(&cluster, "backup verify --all");
    let sent: u64 = backups(&cluster, "").iter().map(|it| it["sent_bytes"].as_u64().expect("a size")).sum();
    assert!(used(&dir) < sent as usize + 16 * KIB, "the target holds {} bytes for {sent}", used(&dir));

    let buckets = |cluster: &Cluster| done(cluster, "s3 bucket list");
    kill_twice(&mut cluster, "backup restore /data --suffix -copy", true, |cluster| {
        assert!(!names_in_root(cluster).contains(&"data-copy".to_owned()));
    });
    // An object that was interrupted is written again.
    kill_twice(&mut cluster, "backup restore bucket/docs --suffix -copy", false, |cluster| {
        assert!(!buckets(cluster).contains("docs-copy"));
    });
    check_copies(&cluster, &s3);
    assert!(!buckets(&cluster).contains("restoring"));
    assert!(!names_in_root(&cluster).iter().any(|name| name.starts_with(".cairn-restore")));

    for backup in backups(&cluster, "") {
        done(&cluster, &format!("backup delete {}", text(&backup["id"])));
    }
    assert_eq!(Vec::from_iter(files(&dir).into_keys()), [dir.join("cairn-backups.json")]);
}

/// All that a reader without a key gets out of a target: names, bytes, and whatever decompresses.
fn readable(dir: &Path) -> Vec<u8> {
    let mut all = Vec::new();
    for path in files(dir).into_keys() {
        let bytes = fs::read(&path).expect("read");
        all.extend_from_slice(path.as_os_str().as_encoded_bytes());
        all.extend_from_slice(&bytes);
        for start in (0..bytes.len()).filter(|start| bytes[*start..].starts_with(&ZSTD_MAGIC)) {
            let mut frame = zstd::Decoder::new(&bytes[start..]).expect("a decoder").single_frame();
            // Ciphertext can hold the magic number by chance.
            let _ = frame.read_to_end(&mut all);
        }
    }
    all
}

#[test]
#[ignore = "soak"]
fn an_encrypted_backup_shows_no_name_and_no_content_of_a_directory_or_a_bucket() {
    crate::needs_fuse!();
    crate::needs!("setfacl");
    let (cluster, plain, s3) = with_samples(100, 2 * MIB);
    let root = cluster.mount().join("data");
    let secret = secret_file(&cluster);
    let sealed = cluster.beside("sealed");
    let words @ [name, content, link, key, body, tag] =
        ["secret-name", "secret-content", "secret-link", "secret-key", "secret-body", "secret-tag"];
    fs::write(root.join(name), content).expect("write");
    std::os::unix::fs::symlink(link, root.join("shortcut")).expect("symlink");
    s3.put(&format!("/docs/{key}"), body).ok();
    s3.set_tag(&format!("/docs/{key}"), tag);
    let large = noise(2 * MIB);
    let part = S3::sample_parts().concat();
    let pieces = [&words.map(str::as_bytes)[..], &[&large[..64], &part[..64]][..]].concat();
    let shown = |dir: &Path| {
        let all = readable(dir);
        Vec::from_iter(pieces.iter().map(|piece| contains(&all, piece)))
    };
    done(&cluster, "backup create --directory /data --bucket docs");
    assert_eq!(shown(&plain), [true; 8], "the search finds them in a backup without a key");

    done(&cluster, &format!("key create main --file {secret}"));
    fs::create_dir(root.join("vault")).expect("mkdir");
    done(&cluster, &format!("file set {} encryption=main", root.join("vault").display()));
    fs::write(root.join("vault/file"), noise(100 * KIB)).expect("write");
    fs::write(root.join("beside"), "beside the vault").expect("write");
    refused(&cluster, "backup create --directory /data", 1, "its backup needs a key");
    let listed = done(&cluster, "backup ls /data") + &done(&cluster, "backup ls /data vault");
    assert!(listed.contains("beside") && listed.contains("left_out"), "{listed}");
    done(&cluster, &format!("backup target create sealed {} --encrypt main", sealed.display()));
    done(&cluster, "backup create --directory /data --bucket docs --target sealed");
    assert_eq!(shown(&sealed), [false; 8]);

    for (backup, word) in [("/data", name), ("bucket/docs", key)] {
        let ls = format!("backup ls {backup} --url {}", sealed.display());
        refused(&cluster, &ls, 2, "give the secret of key main");
        assert!(done(&cluster, &format!("{ls} --key-file {secret}")).contains(word));
    }
    done(&cluster, "backup restore /data bucket/docs --suffix -copy --target sealed");
    check_copies(&cluster, &s3);
    let attributes = done(&cluster, &format!("file show {}", cluster.mount().join("data-copy/vault").display()));
    assert!(attributes.contains("encryption=main"), "{attributes}");
}
