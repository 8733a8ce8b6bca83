//! Small files in encrypted directories.

use super::packs::{await_content, files, pointer, recover};
use super::storage::{PUBLIC_TEXT, SECRET_TEXT, create_key, errno};
use super::{KIB, Model, Mount, await_no_chunks, done};
use crate::needs_fuse;
use cairn_client::{LocalClient, SizeRule};
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{HANGS, poll};
use cairn_tests::search::stores_contain;
use cairn_wire::mds::LeaseMode;
use std::fs::{self, File};
use std::path::PathBuf;

fn encrypted_directory(cluster: &Cluster) -> PathBuf {
    create_key(cluster, "small");
    fs::create_dir(cluster.work_dir().join("safe")).expect("mkdir");
    done(cluster, "set-attr safe encryption=small");
    cluster.work_dir().join("safe")
}

fn repeated(path: PathBuf, text: &[u8], count: usize) -> Model {
    fs::write(&path, text.repeat(count)).expect("write");
    Model { path, content: text.repeat(count) }
}

#[test]
fn encrypted_files_are_packed_promoted_and_compacted_without_plaintext() {
    needs_fuse!();
    let mut cluster = Cluster::start(HANGS);
    let dir = encrypted_directory(&cluster);
    let other = Mount::new(&mut cluster, "other", "async-metadata");
    let there = other.dir.join("safe");
    let public = repeated(cluster.work_dir().join("public"), PUBLIC_TEXT, 30);
    let [mut grown, mut changed, kept] = ["grown", "changed", "kept"].map(|it| repeated(dir.join(it), SECRET_TEXT, 30));
    let theirs = repeated(there.join("theirs"), SECRET_TEXT, 2 * KIB);
    theirs.check_in(&dir);
    for file in [&grown, &changed, &kept, &theirs] {
        assert!(pointer(&cluster, file).is_some_and(|pointer| pointer.key.is_some()), "{}", file.path.display());
        file.check_in(&there);
    }

    // A clone keeps the key outside the directory, also an empty one, and so does a file whose attributes are set.
    let mut clone = kept.clone_to(&cluster, "clone");
    let mut empty = Model::create(dir.join("empty"), 0).clone_to(&cluster, "empty");
    done(&cluster, "set-attr safe/grown encryption=small");
    super::packs::assert_copy_of_record(&cluster, &clone, &kept);
    changed.change(1);
    for file in [&mut grown, &mut clone, &mut empty] {
        file.write(&file.open(), 100, &SECRET_TEXT.repeat(4 * KIB));
        assert_eq!(pointer(&cluster, file), None);
        assert!(done(&cluster, &format!("get-attr {}", file.path.display())).contains("encryption=small"));
    }
    [&grown, &changed].iter().for_each(|file| file.check_in(&there));
    [&clone, &empty].iter().for_each(|file| file.check_in(&other.dir));

    let before = pointer(&cluster, &kept).expect("it is packed");
    files(&dir, "garbage", 3, 60 * KIB).iter().for_each(|file| fs::remove_file(&file.path).expect("unlink"));
    poll("it has moved", HANGS, || pointer(&cluster, &kept).filter(|now| now.pack != before.pack));
    kept.check_in(&Mount::new(&mut cluster, "fresh", "ro").dir.join("safe"));
    let open = async {
        let client = LocalClient::connect(cluster.client_config()).await.expect("connect");
        let refusal = client.open(kept.volume(), LeaseMode::Exclusive, SizeRule::File).await.err().expect("a refusal");
        client.close().await.expect("close");
        refusal.to_string()
    };
    assert!(cairn_env_real::block_on_local(open).expect("a runtime").contains("is encrypted"));
    fs::remove_file(cluster.beside("secret")).expect("remove the secret");
    let locked = Mount::new(&mut cluster, "locked", "rw");
    assert_eq!(errno(File::open(locked.dir.join("safe/kept"))), Some(libc::ENOKEY));
    public.check_in(&locked.dir);
    assert_eq!(stores_contain(cluster.dir(), [PUBLIC_TEXT, SECRET_TEXT]), [true, false]);

    fs::remove_dir_all(&dir).expect("remove the directory");
    [&public, &clone, &empty].iter().for_each(|file| fs::remove_file(&file.path).expect("unlink"));
    await_no_chunks(&cluster);
}

#[test]
fn encrypted_packed_files_are_recovered_with_their_key() {
    needs_fuse!();
    let mut cluster = Cluster::start(HANGS);
    let dir = encrypted_directory(&cluster);
    let [kept, _, mut grown] = <[Model; 3]>::try_from(files(&dir, "file", 3, 1000)).ok().expect("three files");
    let backup = cluster.beside("backup").display().to_string();
    done(&cluster, &format!("backup-metadata {backup}"));
    let rewritten = Model::create(dir.join("file1"), 77);
    let new = Model::create(dir.join("new"), 3000);
    let file = grown.open();
    let nameless = format!("recovered/volume-{}", new.volume().0);
    grown.write(&file, 1002, &[7; 127 * KIB + 22]);
    file.sync_all().expect("fsync");
    drop(file);
    let top = cluster.work_dir().file_name().expect("a name").to_owned();
    cluster.kill_everything();

    let (_point, root) = recover(&mut cluster, "recovered", &format!("--from-backup {backup}"));
    let dir = root.join(top).join("safe");
    await_content(&root.join(&nameless), &new.content);
    await_content(&dir.join("file1"), &rewritten.content);
    [&kept, &grown].iter().for_each(|file| file.check_in(&dir));
    let attributes = cluster.cairn(&["get-attr", root.join(&nameless).to_str().expect("UTF-8")]);
    assert!(attributes.must_succeed("get-attr").contains("encryption=small"));
}
