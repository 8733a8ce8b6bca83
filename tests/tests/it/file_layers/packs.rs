//! Small files: packs, directory leases and `async-metadata`.

use super::{KIB, Model, Mount, await_no_chunks, call, done};
use crate::mounting::MountPoint;
use crate::needs_fuse;
use cairn_client::{LocalClient, SizeRule};
use cairn_env::block::{BlockDevice, BlockOp, BlockReply};
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{self, HANGS, poll};
use cairn_types::InodeId;
use cairn_wire::mds::layers::{ChainOf, LayerReply, LayerRequest};
use cairn_wire::mds::small_files::{Content, Pointer, SmallFileReply, SmallFileRequest};
use cairn_wire::mds::{LeaseMode, MdsReply, MdsRequest};
use serde_json::Value;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

pub(super) fn pointer(cluster: &Cluster, file: &Model) -> Option<Pointer> {
    let request = SmallFileRequest::Describe { inode: InodeId(file.volume().0) };
    match call(cluster, MdsRequest::SmallFile(request)) {
        Ok(MdsReply::SmallFile(SmallFileReply::Described(description))) => match description.own?.content {
            Content::Packed(pointer) => Some(pointer),
            _ => None,
        },
        other => panic!("{other:?}"),
    }
}

/// Files of different sizes from `size` on, and so with different contents.
pub(super) fn files(dir: &Path, prefix: &str, count: usize, size: usize) -> Vec<Model> {
    (0..count).map(|number| Model::create(dir.join(format!("{prefix}{number}")), size + number)).collect()
}

/// A clone has a record of its own, by which a recovery finds it.
pub(super) fn assert_copy_of_record(cluster: &Cluster, clone: &Model, source: &Model) {
    let [own, theirs] = [clone, source].map(|file| pointer(cluster, file).expect("it is packed"));
    assert_eq!((own.len, own.checksum, own.key), (theirs.len, theirs.checksum, theirs.key));
    assert_ne!((own.pack, own.offset), (theirs.pack, theirs.offset));
}

fn sync(dir: &Path) {
    File::open(dir).and_then(|dir| dir.sync_all()).expect("fsync of a directory");
}

fn used(cluster: &Cluster) -> u64 {
    cluster.stat()["used"].as_u64().expect("a number")
}

#[test]
fn small_files_are_packed_and_leave_their_pack_when_they_change() {
    needs_fuse!();
    let mut cluster = Cluster::shared();
    let other = Mount::new(&mut cluster, "packs", "rw");
    let dir = cluster.work_dir();
    let mut small = Model::create(dir.join("small"), 1000);
    let largest = Model::create(dir.join("largest"), 64 * KIB);
    let large = Model::create(dir.join("large"), 64 * KIB + 1);
    assert_eq!([&small, &largest, &large].map(|file| pointer(&cluster, file).is_some()), [true, true, false]);
    [&small, &largest, &large].iter().for_each(|file| file.check_in(&other.dir));
    assert_eq!(fs::metadata(other.dir.join("small")).expect("stat").blocks(), 8);

    let clone = small.clone_to(&cluster, "clone");
    assert_copy_of_record(&cluster, &clone, &small);
    // A reader that was open before sees the change, and keeps the file after its removal.
    let mut reader = File::open(other.dir.join("small")).expect("open");
    small.write(&small.open(), 998, b"longer");
    // For that reader it may be packed again at once.
    assert!(pointer(&cluster, &small).is_none_or(|pointer| pointer.len == 1004));
    small.check_in(&other.dir);
    fs::remove_file(&small.path).expect("unlink");
    let mut read = Vec::new();
    reader.read_to_end(&mut read).expect("read");
    assert_eq!(read, small.content);
    clone.check_in(&other.dir);

    let rewritten = Model::create(other.dir.join("largest"), 10);
    assert!(pointer(&cluster, &rewritten).is_some());
    rewritten.check_in(&dir);
    let mut changed = Model::create(dir.join("changed"), 5000);
    changed.change(1);
    changed.check_in(&other.dir);

    // A file that was synchronized while it was open is packed once it is idle.
    let mut synced = Model::create(dir.join("synced"), 0);
    let file = synced.open();
    synced.write(&file, 0, b"durable");
    file.sync_all().expect("fsync");
    assert_eq!(pointer(&cluster, &synced), None);
    drop(file);
    poll("it is packed", HANGS, || pointer(&cluster, &synced));
    synced.check_in(&other.dir);
}

#[test]
fn a_program_that_uses_the_client_library_reads_a_packed_file() {
    needs_fuse!();
    let cluster = Cluster::shared();
    let file = Model::create(cluster.work_dir().join("small"), 5000);
    assert!(pointer(&cluster, &file).is_some());
    let read = async {
        let client = LocalClient::connect(cluster.client_config()).await.expect("connect");
        let volume = client.open(file.volume(), LeaseMode::Shared, SizeRule::File).await.expect("open");
        let (done, reply) = tokio::sync::oneshot::channel();
        volume.submit(BlockOp::Read { offset: 0, len: 5000 }, Box::new(|result| drop(done.send(result))));
        let Ok(Ok(BlockReply::Data(pieces))) = reply.await else { panic!("the read failed") };
        client.close().await.expect("close");
        pieces.iter().flat_map(|piece| piece.to_vec()).collect::<Vec<u8>>()
    };
    assert_eq!(cairn_env_real::block_on_local(read).expect("a runtime"), file.content);
    file.check_in(&cluster.work_dir());
}

#[test]
fn another_mount_sees_deferred_changes_at_once_and_reads_without_leases() {
    needs_fuse!();
    let mut cluster = Cluster::shared();
    let fast = Mount::new(&mut cluster, "fast", "async-metadata");
    let other = Mount::new(&mut cluster, "plain", "shared");
    fs::create_dir_all(fast.dir.join("a/b")).expect("mkdir");
    let written = files(&fast.dir.join("a/b"), "file", 40, 900);
    fs::set_permissions(&written[0].path, fs::Permissions::from_mode(0o604)).expect("chmod");
    fs::remove_file(&written[1].path).expect("unlink");
    let there = other.dir.join("a/b");
    assert_eq!(fs::read_dir(&there).expect("list").count(), 39);
    assert_eq!(fs::metadata(there.join("file0")).expect("stat").mode() & 0o777, 0o604);
    written[2..].iter().for_each(|file| file.check_in(&there));
    // Each lease has a new epoch. A reader takes one only if it has the file open when its directory lease ends.
    let leased = written[2..].iter().filter(|file| file.layers(&cluster)[0].epoch.0 > 1).count();
    assert!(leased < 10, "{leased} of 38 files were leased for reading");

    // A miss and a listing that were cached are recalled, in both directions.
    assert!(!there.join("late").exists());
    Model::create(fast.dir.join("a/b/late"), 7).check_in(&there);
    File::create_new(there.join("theirs")).expect("create");
    assert_eq!(
        File::create_new(fast.dir.join("a/b/theirs")).err().and_then(|it| it.raw_os_error()),
        Some(libc::EEXIST)
    );
    assert_eq!(fs::remove_dir(fast.dir.join("a/b")).err().and_then(|it| it.raw_os_error()), Some(libc::ENOTEMPTY));
    fs::remove_dir_all(fast.dir.join("a")).expect("remove the tree");
    assert_eq!(fs::read_dir(&other.dir).expect("list").count(), 0);
}

#[test]
fn an_asynchronous_mount_that_is_killed_leaves_an_earlier_tree() {
    needs_fuse!();
    let mut cluster = Cluster::shared();
    let fast = Mount::new(&mut cluster, "killed", "async-metadata");
    let mut written = files(&fast.dir, "early", 20, 100);
    sync(&fast.dir);
    let mut file = File::create(fast.dir.join("synced")).expect("create");
    file.write_all(b"durable").and_then(|()| file.sync_data()).expect("fdatasync");
    written.extend(files(&fast.dir, "late", 300, 200));
    cluster.kill(&fast.label);
    let dir = cluster.work_dir();
    assert_eq!(fs::read(dir.join("synced")).expect("read"), b"durable");
    let size = |file: &Model| fs::metadata(dir.join(file.path.file_name().expect("a name"))).ok().map(|it| it.len());
    let whole = written.iter().take_while(|file| size(file).is_some_and(|size| size > 0)).count();
    assert!(whole >= 20, "only {whole} files are whole");
    written[..whole].iter().for_each(|file| file.check_in(&dir));
    // The next one may have been created and not closed.
    assert!(written.iter().skip(whole + 1).all(|file| size(file).is_none()));
}

#[test]
#[ignore = "soak"]
fn packs_take_little_space_and_give_back_that_of_deleted_files() {
    needs_fuse!();
    let mut cluster = Cluster::start(HANGS);
    let fast = Mount::new(&mut cluster, "fast", "async-metadata");
    let count = 2000;
    let empty = used(&cluster);
    let names = (0..count).map(|number| (fast.dir.join(format!("file{number}")), format!("{number:1000}")));
    let written: Vec<Model> = names.map(|(path, text)| Model { path, content: text.into_bytes() }).collect();
    written.iter().for_each(|file| fs::write(&file.path, &file.content).expect("write"));
    sync(&fast.dir);
    let full = poll("the space is reported", HANGS, || Some(used(&cluster) - empty).filter(|it| *it >= 3000 * count));
    assert!(full <= 6000 * count, "a file of 1,000 bytes takes {} bytes", full / count);

    let (kept, deleted): (Vec<_>, Vec<_>) = written.iter().enumerate().partition(|(number, _)| number % 10 == 0);
    let open = File::open(cluster.work_dir().join("file0")).expect("open");
    deleted.iter().for_each(|(_, file)| fs::remove_file(&file.path).expect("unlink"));
    poll("four fifths of the space return", HANGS, || (used(&cluster) - empty <= full / 5).then_some(()));
    open.read_exact_at(&mut [0; 1000], 0).expect("read after the compaction");
    kept.iter().for_each(|(_, file)| file.check_in(&cluster.work_dir()));

    // A change of redundancy moves the file to another pack.
    let file = kept[1].1;
    let before = pointer(&cluster, kept[1].1).expect("it is packed");
    done(&cluster, "set-attr file10 replicas=2");
    let moved = poll("it has moved", HANGS, || pointer(&cluster, file).filter(|now| now.pack != before.pack));
    let Ok(MdsReply::Chunks(chunks)) = call(&cluster, MdsRequest::ChunkMap { volume: moved.pack, index: 0, limit: 1 })
    else {
        panic!("the pack has no map");
    };
    assert_eq!(chunks[0].replicas.len(), 2);
    file.check_in(&cluster.work_dir());
    drop(open);
    kept.iter().for_each(|(_, file)| fs::remove_file(&file.path).expect("unlink"));
    await_no_chunks(&cluster);
}

/// Loses all metadata servers, recovers with these options, and mounts the result.
pub(crate) fn recover(cluster: &mut Cluster, name: &str, options: &str) -> (MountPoint, PathBuf) {
    let top = cluster.dir().display().to_string();
    let state: Value = fs::read_to_string(format!("{top}/quickstart.json")).expect("read").parse().expect("JSON");
    (1..=3).for_each(|number| drop(fs::remove_dir_all(format!("{top}/mds{number}"))));
    let port = &state["mds_ports"][0];
    let servers = ["cs1", "cs2", "cs3", "cs4"];
    let sources = servers.map(|label| format!("{top}/{label}")).join(" ");
    let line = format!("recover-metadata -r {top}/mds1 -a 127.0.0.1:{port} {options} {sources}");
    cluster.cairn(&line.split_whitespace().collect::<Vec<_>>()).must_succeed(&line);
    ["mds1"].iter().chain(&servers).for_each(|label| cluster.restart(label));
    let point = MountPoint(cluster.beside(name));
    fs::create_dir(&point.0).expect("make a mount point");
    cluster.run_by_hand(name, &["mount", "--foreground", point.0.to_str().expect("UTF-8")]);
    poll("it is mounted", HANGS, || process::is_mounted(&point.0).then_some(()));
    let root = point.0.clone();
    (point, root)
}

pub(super) fn await_content(path: &Path, content: &[u8]) {
    poll(&format!("{} is recovered", path.display()), HANGS, || (fs::read(path).ok()? == content).then_some(()));
}

#[test]
fn full_packs_are_sealed_and_packed_files_are_recovered_with_and_without_a_backup() {
    needs_fuse!();
    let mut cluster = Cluster::start(HANGS);
    let fast = Mount::new(&mut cluster, "fast", "async-metadata");
    let dir = cluster.work_dir();
    fs::create_dir(dir.join("coded")).expect("mkdir");
    done(&cluster, "set-attr coded encoding=2+1");
    let coded = files(&fast.dir.join("coded"), "file", 540, 63 * KIB);
    sync(&fast.dir);
    let pack = pointer(&cluster, &coded[0]).expect("it is packed").pack;
    poll("the full pack is sealed", HANGS, || {
        match call(&cluster, MdsRequest::Layer(LayerRequest::Chain(ChainOf::Volume(pack)))) {
            Ok(MdsReply::Layer(LayerReply::Chain(chain))) => chain.layers.iter().find_map(|layer| layer.sealed),
            other => panic!("{other:?}"),
        }
    });
    coded.iter().step_by(50).for_each(|file| file.check_in(&dir.join("coded")));

    let [kept, _, mut grown, deleted] = <[Model; 4]>::try_from(files(&dir, "file", 4, 1000)).ok().expect("four files");
    let deleted_id = deleted.volume().0;
    fs::remove_file(&deleted.path).expect("unlink");
    let backup = cluster.beside("backup").display().to_string();
    done(&cluster, &format!("backup-metadata {backup}"));
    let rewritten = Model::create(dir.join("file1"), 77);
    let new = Model::create(dir.join("new"), 3000);
    let file = grown.open();
    grown.write(&file, 1000, &[7; 127 * KIB + 24]);
    file.sync_all().expect("fsync");
    drop(file);
    let nameless =
        [&new, &kept, &rewritten, &coded[0], &coded[539]].map(|file| (file.volume().0, file.content.clone()));
    cluster.kill_everything();

    let (point, root) = recover(&mut cluster, "with", &format!("--from-backup {backup}"));
    let dir = root.join(dir.file_name().expect("a name"));
    await_content(&root.join(format!("recovered/volume-{}", nameless[0].0)), &new.content);
    await_content(&dir.join("file1"), &rewritten.content);
    [&kept, &grown].iter().for_each(|file| file.check_in(&dir));
    coded[7].check_in(&dir.join("coded"));
    assert!(!root.join(format!("recovered/volume-{deleted_id}")).exists());
    ["with", "mds1", "cs1", "cs2", "cs3", "cs4"].iter().for_each(|label| cluster.kill(label));
    drop(point);

    let (_point, root) = recover(&mut cluster, "without", "");
    nameless.iter().for_each(|(id, content)| await_content(&root.join(format!("recovered/volume-{id}")), content));
}
