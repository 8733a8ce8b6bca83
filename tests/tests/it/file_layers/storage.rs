//! Erasure coding and encryption on directories.

use super::{KIB, MIB, Model, Mount, await_no_chunks, done, refused};
use crate::mounting::MountPoint;
use crate::needs_fuse;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{self, HANGS, poll};
use cairn_tests::search::stores_contain;
use serde_json::Value;
use std::fs::{self, File};
use std::io;

pub(super) const SECRET_TEXT: &[u8] = b"a secret text of 32 bytes, here.";
pub(super) const PUBLIC_TEXT: &[u8] = b"a public text of 32 bytes, here.";

fn is_sealed(cluster: &Cluster, file: &Model) -> bool {
    file.layers(cluster).iter().any(|layer| layer.sealed.is_some())
}

pub(super) fn errno<T>(result: io::Result<T>) -> Option<i32> {
    result.err()?.raw_os_error()
}

#[test]
fn large_files_of_an_encoded_directory_are_sealed_and_return_to_replicas() {
    needs_fuse!();
    let mut cluster = Cluster::start(HANGS);
    let other = Mount::new(&mut cluster, "other", "rw");
    let dir = cluster.work_dir();
    let mut old = Model::create(dir.join("old"), 5 * MIB + 77);
    let small = Model::create(dir.join("small"), 9 * KIB);
    refused(&cluster, "set-attr -R . encoding=3+2", "needs 5 failure domains");
    refused(&cluster, "set-attr -R . encoding=2+1 replicas=2", "not both");
    refused(&cluster, "set-attr -R . encoding=many", "is not M+N");
    assert!(!done(&cluster, "get-attr old").contains("encoding"));

    let open = old.open();
    done(&cluster, "set-attr -R . encoding=2+1");
    fs::create_dir(dir.join("below")).expect("mkdir");
    let new = Model::create(dir.join("below/new"), 17 * MIB);
    for path in [".", "old", "small", "below/new"] {
        assert!(done(&cluster, &format!("get-attr {path}")).contains("encoding=2+1"), "{path}");
    }
    poll("both are sealed", HANGS, || (is_sealed(&cluster, &old) && is_sealed(&cluster, &new)).then_some(()));
    assert!(!small.is_closed_to_plain_clients(&cluster), "a small file stays plain");
    old.write(&open, 1234, b"through a descriptor from before");
    drop(open);
    let mut clone = old.clone_to(&cluster, "clone");
    old.change(1);
    clone.change(2);

    cluster.kill("cs1");
    [&old, &clone, &small].iter().for_each(|file| file.check_in(&other.dir));
    new.check_in(&other.dir.join("below"));
    cluster.restart("cs1");
    cluster.wait_until_healthy(HANGS);
    fs::remove_file(&new.path).expect("unlink");
    fs::write(dir.join("text"), vec![b'a'; 2 * MIB]).expect("write");
    done(&cluster, "set-attr -R . replicas=3 compression=zstd");
    let shown = done(&cluster, "get-attr old");
    assert!(!shown.contains("encoding") && shown.contains("compression=zstd"), "{shown}");
    poll("the text takes an eighth", HANGS, || {
        let compressed = cluster.json(&["space"])?["compressed"].clone();
        (compressed["before_bytes"].as_u64()? >= compressed["after_bytes"].as_u64()? + 7 * MIB as u64 / 4).then_some(())
    });
    assert!(fs::read(other.dir.join("text")).expect("read") == vec![b'a'; 2 * MIB]);
    fs::remove_file(dir.join("text")).expect("unlink");
    done(&cluster, "set-attr -R . compression=none");
    poll("no stripes are left", HANGS, || {
        (cluster.stat()["stripes"]["groups"].as_u64().unwrap_or(0) == 0).then_some(())
    });
    [&old, &clone, &small].iter().for_each(|file| file.check_in(&dir));
    [&old, &clone, &small].iter().for_each(|file| fs::remove_file(&file.path).expect("unlink"));
    await_no_chunks(&cluster);
}

pub(crate) fn create_key(cluster: &Cluster, name: &str) {
    let path = cluster.beside("secret");
    fs::write(&path, format!("{name:x<40}\n")).expect("write a secret");
    done(cluster, &format!("key create {name} --file {}", path.display()));
}

#[test]
fn an_encrypted_directory_admits_no_plaintext_and_needs_its_key() {
    needs_fuse!();
    let mut cluster = Cluster::shared();
    let dir = cluster.work_dir().join("safe");
    let plain = Model::create(cluster.work_dir().join("plain"), 10);
    create_key(&cluster, "Files");
    fs::create_dir(&dir).expect("mkdir");
    refused(&cluster, "set-attr safe encryption=other", "no key `other`");
    refused(&cluster, "set-attr . encryption=Files", "only on an empty directory");
    refused(&cluster, "set-attr plain encryption=Files", "from the directory");
    done(&cluster, "set-attr safe encryption=Files");
    fs::create_dir(dir.join("below")).expect("mkdir");
    refused(&cluster, "set-attr safe/below encryption=none", "keeps the key");
    let mut file = Model::create(dir.join("below/file"), 300 * KIB + 1);
    assert!(done(&cluster, "get-attr safe/below/file").contains("encryption=Files"));
    assert!(file.is_closed_to_plain_clients(&cluster));
    file.change(1);
    assert_eq!(errno(fs::rename(&plain.path, dir.join("plain"))), Some(libc::EXDEV));
    assert_eq!(errno(fs::hard_link(&plain.path, dir.join("plain"))), Some(libc::EXDEV));
    refused(&cluster, "clone plain safe/plain", "not encrypted with its key");

    let cached = Mount::new(&mut cluster, "cached", "writeback");
    file.check_in(&cached.dir.join("safe/below"));
    let mut theirs = Model::create(cached.dir.join("safe/theirs"), 70 * KIB + 5);
    theirs.change(2);
    theirs.check_in(&dir);

    // A mount that cannot get the secret neither opens the file nor has the holder read it.
    fs::remove_file(cluster.beside("secret")).expect("remove the secret");
    let _writer = file.open();
    let locked = Mount::new(&mut cluster, "locked", "shared");
    assert_eq!(errno(File::open(locked.dir.join("safe/below/file"))), Some(libc::ENOKEY));
    assert_eq!(errno(File::create(locked.dir.join("safe/new"))), Some(libc::ENOKEY));
    let log = cluster.dir().join(format!("log/{}.log", locked.label));
    poll("the log says why", HANGS, || fs::read_to_string(&log).ok()?.contains("it is encrypted").then_some(()));
    plain.check_in(&locked.dir);
    fs::remove_file(locked.dir.join("safe/theirs")).expect("unlink needs no key");
}

#[test]
#[ignore = "soak"]
fn encrypted_cloned_and_sealed_files_leave_no_plaintext_and_are_recovered_with_a_backup() {
    needs_fuse!();
    let mut cluster = Cluster::start_with_quorum(HANGS);
    let dir = cluster.work_dir();
    let mut public = Model::create(dir.join("public"), 100 * KIB);
    public.write(&public.open(), 0, &PUBLIC_TEXT.repeat(KIB));
    create_key(&cluster, "main");
    fs::create_dir(dir.join("safe")).expect("mkdir");
    done(&cluster, "set-attr safe encryption=main");
    let mut secret = Model::create(dir.join("safe/secret"), 5 * MIB + 1);
    secret.write(&secret.open(), 4 * MIB + 100, &SECRET_TEXT.repeat(KIB));
    let mut clone = secret.clone_to(&cluster, "safe/clone");
    done(&cluster, "set-attr -R safe encoding=2+2");
    done(&cluster, "job wait");
    assert!(is_sealed(&cluster, &secret) && is_sealed(&cluster, &clone));
    clone.change(1);
    clone.write(&clone.open(), 5, &SECRET_TEXT.repeat(KIB));
    // The writer gives its lease back.
    let reader = Mount::new(&mut cluster, "reader", "ro");
    clone.check_in(&reader.dir.join("safe"));

    // After the backup, a plain file gets layers and two files grow to whole blocks.
    let backup = cluster.beside("backup").display().to_string();
    done(&cluster, &format!("backup-metadata {backup}"));
    public.clone_to(&cluster, "late");
    public.write(&public.open(), 196 * KIB, &[1; 4 * KIB]);
    secret.write(&secret.open(), 6 * MIB, &[2; 4 * KIB]);
    [&public, &secret].iter().for_each(|file| file.open().sync_all().expect("fsync"));
    cluster.kill_everything();
    assert_eq!(stores_contain(cluster.dir(), [PUBLIC_TEXT, SECRET_TEXT]), [true, false]);

    let top = cluster.dir().display().to_string();
    let state: Value = fs::read_to_string(format!("{top}/quickstart.json")).expect("read").parse().expect("JSON");
    (1..=3).for_each(|number| fs::remove_dir_all(format!("{top}/mds{number}")).expect("remove the metadata"));
    let port = &state["mds_ports"][0];
    let servers = ["cs1", "cs2", "cs3", "cs4"];
    let sources = servers.map(|label| format!("{top}/{label}")).join(" ");
    let line = format!("recover-metadata -r {top}/mds1 -a 127.0.0.1:{port} --from-backup {backup} {sources}");
    cluster.cairn(&line.split(' ').collect::<Vec<_>>()).must_succeed(&line);
    ["mds1"].iter().chain(&servers).for_each(|label| cluster.restart(label));
    let point = MountPoint(cluster.beside("recovered"));
    fs::create_dir(&point.0).expect("make a mount point");
    cluster.run_by_hand("recovered", &["mount", "--foreground", point.0.to_str().expect("UTF-8")]);
    poll("it is mounted", HANGS, || process::is_mounted(&point.0).then_some(()));
    let dir = point.0.join(dir.file_name().expect("a name"));
    public.check_in(&dir);
    [&secret, &clone].iter().for_each(|file| file.check_in(&dir.join("safe")));
}
