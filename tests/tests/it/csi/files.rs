//! ReadWriteMany file systems: directories that two nodes mount.

use super::controller::{CREATE, DELETE, PUBLISH, SNAPSHOT, run, start};
use super::node::Pod;
use super::*;
use crate::needs_fuse;
use cairn_csi::proto::access_mode::MULTI_NODE_MULTI_WRITER;
use cairn_tests::cluster::Cluster;
use cairn_tests::tree;
use std::fs;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::MetadataExt;

/// The two processes of a node, and a pod. Dropping it ends the mounts that a failed test has left.
struct Worker {
    name: &'static str,
    dir: PathBuf,
    devices: Plugin,
    node: Plugin,
    pod: Pod,
}

impl Worker {
    fn start(cluster: &Cluster, name: &'static str, volume: &str) -> Self {
        let dir = cluster.beside(name);
        fs::create_dir(&dir).expect("make a directory");
        let [devices, node] = Self::processes(cluster, name, &dir);
        Self { name, pod: Pod::new(&dir, volume, shared()), dir, devices, node }
    }

    fn processes(cluster: &Cluster, name: &str, dir: &Path) -> [Plugin; 2] {
        ["devices", "node"].map(|role| Plugin::start_on(name, keys::command(cluster, name), &[role], dir))
    }

    /// The only child of the device service that is a mount.
    fn mount_process(&self) -> u32 {
        let threads = fs::read_dir(format!("/proc/{}/task", self.devices.daemon.child.id())).expect("list threads");
        let lists = threads.flatten().filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok());
        let children: String = lists.collect();
        let is_mount =
            |pid: &&str| fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|it| it.contains("--subdir="));
        children.split_whitespace().find(is_mount).expect("a mount").parse().expect("a process id")
    }

    fn quota(&self) -> (i64, i64) {
        let usage = self.pod.stats(&self.node).usage;
        (usage[0].total, usage[1].total)
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        process::unmount_lazily(&self.pod.target);
        let mounts = fs::read_dir(self.dir.join("mounts")).into_iter().flatten().flatten();
        mounts.for_each(|entry| process::unmount_lazily(&entry.path()));
    }
}

fn shared() -> VolumeCapability {
    let mut capability = file_system("ext4");
    capability.mount.iter_mut().for_each(|mount| mount.mount_flags.push("discard".into()));
    VolumeCapability { access_mode: Some(AccessMode { mode: MULTI_NODE_MULTI_WRITER }), ..capability }
}

fn request(name: &str, parameters: &[(&str, &str)]) -> CreateVolumeRequest {
    let volume_capabilities = vec![shared()];
    let parameters = map(parameters);
    CreateVolumeRequest { volume_capabilities, parameters, ..create_request(name, 8 * MIB) }
}

fn restoring(name: &str, snapshot_id: &str) -> CreateVolumeRequest {
    let volume_content_source = clone_request(name, 0, snapshot_id).volume_content_source;
    CreateVolumeRequest { volume_content_source, ..request(name, &[]) }
}

fn delete_snapshot(controller: &Plugin, snapshot_id: &str) {
    controller.twice::<()>("Controller/DeleteSnapshot", &DeleteSnapshotRequest { snapshot_id: snapshot_id.into() });
}

fn publishing(id: &str, node: &str) -> ControllerPublishVolumeRequest {
    ControllerPublishVolumeRequest { volume_capability: Some(shared()), ..publish_request(id, node, 0) }
}

#[test]
fn two_nodes_share_a_directory_within_its_quota_while_the_driver_restarts() {
    needs_fuse!();
    if !process::is_root() {
        return process::skip("bind mounts need root");
    }
    // Its nodes would be the only ones that other tests may publish to.
    let cluster = Cluster::start_sized(HANGS, "512M");
    keys::create(&cluster);
    run(&cluster, "directory create /kubernetes --mode 700");
    run(&cluster, "project set k8s --directory /kubernetes");
    let controller = keys::start_controller(&cluster);
    let id = controller.create(&request("pvc-shared", &[("replicas", "2:1"), ("quota-files", "100")])).volume_id;
    assert_eq!(id, "dir:/kubernetes/pvc-shared");
    assert!(run(&cluster, "get-attr -p /kubernetes/pvc-shared").contains("2:1"));
    let [mut one, two] = ["worker1", "worker2"].map(|name| Worker::start(&cluster, name, &id));
    one.node.must_fail("Node/NodeStageVolume", &one.pod.stage_request(), Code::FailedPrecondition, "not published");
    for worker in [&one, &two] {
        controller.twice::<()>(PUBLISH, &publishing(&id, worker.name));
        worker.pod.start(&worker.node);
        assert_eq!(worker.quota(), (8 * MIB, 100));
    }
    assert_eq!(fs::metadata(one.dir.join("mounts")).expect("stat").mode() & 0o077, 0, "only root reaches the mounts");
    let flags = rustix::fs::statvfs(&two.pod.target).expect("statvfs").f_flag;
    assert!(flags.contains(rustix::fs::StatVfsMountFlags::NOEXEC), "the mount options of the class apply");
    let open = |pod: &Pod| File::options().create(true).append(true).open(pod.target.join("log")).expect("open");
    let mut first = open(&one.pod);
    let mut second = open(&two.pod);
    first.write_all(b"1").and_then(|()| second.write_all(b"2")).expect("both nodes write one file");

    [&mut one.devices, &mut one.node].into_iter().for_each(|plugin| plugin.daemon.kill());
    first.write_all(b"3").and_then(|()| first.sync_all()).expect("the mount outlives the driver");
    [one.devices, one.node] = Worker::processes(&cluster, one.name, &one.dir);
    one.pod.start(&one.node);
    first.write_all(b"4").expect("write");
    drop((first, second));
    assert_eq!(fs::read_to_string(two.pod.target.join("log")).expect("read"), "1234");
    let snapshot = controller.snapshot(&id, "snapshot-shared");
    fs::write(two.pod.target.join("log"), "later").expect("overwrite the file");

    let mut large = File::create(two.pod.target.join("large")).expect("create a file");
    let mut grow = || large.write_all(&[1; 1 << 20]).and_then(|()| large.sync_all());
    assert_eq!(poll("the quota is met", HANGS, || grow().err()).kind(), ErrorKind::QuotaExceeded);
    assert!(!controller.expand(&id, 1024 * MIB).node_expansion_required);
    poll("the volume has grown", HANGS, || grow().ok().filter(|()| one.quota() == (1024 * MIB, 100)));
    drop(large);

    let delete = DeleteVolumeRequest { volume_id: id.clone() };
    controller.must_fail(DELETE, &delete, Code::FailedPrecondition, "published to node worker1");
    for worker in [&one, &two] {
        worker.pod.stop(&worker.node);
        controller.unpublish(&id, worker.name);
        assert_eq!(fs::read_dir(worker.dir.join("mounts")).expect("list the mounts").count(), 0);
    }
    controller.delete(&id);
    controller.must_fail(PUBLISH, &publishing(&id, "worker1"), Code::NotFound, "does not exist");

    let restored = controller.create(&restoring("pvc-restored", &snapshot.snapshot_id)).volume_id;
    delete_snapshot(&controller, &snapshot.snapshot_id);
    a_directory_returns_from_the_trash_or_is_purged(&cluster, &controller);
    controller.twice::<()>(PUBLISH, &publishing(&restored, one.name));
    one.pod = Pod::new(&one.dir, &restored, shared());
    one.pod.start(&one.node);
    assert_eq!(fs::read_to_string(one.pod.target.join("log")).expect("read"), "1234");
    assert_eq!((fs::read_dir(&one.pod.target).expect("list the volume").count(), one.quota().0), (1, 8 * MIB));
    one.pod.stop(&one.node);
}

#[test]
#[ignore = "soak"]
fn a_node_that_still_has_a_directory_is_fenced_from_it_and_the_other_goes_on() {
    needs_fuse!();
    if !process::is_root() {
        return process::skip("bind mounts need root");
    }
    let cluster = Cluster::start_sized(HANGS, "512M");
    keys::create(&cluster);
    run(&cluster, "directory create /kubernetes --mode 700");
    run(&cluster, "project set k8s --directory /kubernetes");
    let controller = keys::start_controller(&cluster);
    let id = controller.create(&request("pvc-fenced", &[])).volume_id;
    let [one, two] = ["worker1", "worker2"].map(|name| Worker::start(&cluster, name, &id));
    let write = |worker: &Worker| fs::write(worker.pod.target.join(worker.name), "data");
    for worker in [&one, &two] {
        controller.twice::<()>(PUBLISH, &publishing(&id, worker.name));
        worker.pod.start(&worker.node);
        write(worker).expect("write");
    }
    controller.unpublish(&id, one.name);
    write(&one).expect_err("the node is fenced");
    write(&two).expect("the other node goes on");

    let expire_session = || {
        let pid = two.mount_process();
        let expiries = || run(&cluster, "event list -n 1000").matches("worker2/mounts/").count();
        let before = expiries();
        process::signal(pid, libc::SIGSTOP);
        poll("the session of the mount expires", HANGS, || (expiries() > before).then_some(()));
        pid
    };
    process::signal(expire_session(), libc::SIGCONT);
    poll("a node that still has the volume goes on", HANGS, || write(&two).ok());
    let pid = expire_session();
    controller.unpublish(&id, two.name);
    process::signal(pid, libc::SIGCONT);
    poll("a node that was away at its detachment is fenced", HANGS, || {
        let error = fs::create_dir(two.pod.target.join("late")).expect_err("it changes nothing");
        (error.raw_os_error() == Some(libc::ESHUTDOWN)).then_some(())
    });
}

#[test]
#[ignore = "soak"]
fn a_restore_whose_controller_is_killed_gives_all_files_when_it_is_repeated() {
    needs_fuse!();
    let cluster = Cluster::start_sized(4 * HANGS, "512M");
    let mut first = start(&cluster, "controller");
    let all = cluster.mount().join("kubernetes");
    fs::create_dir(cluster.beside("second")).expect("make a directory");
    let second = Plugin::start(cluster.command(process::binary()), "controller", &cluster.beside("second"));
    let id = first.create(&request("pvc-source", &[])).volume_id;
    first.expand(&id, 128 * MIB);
    tree::make(&all.join("pvc-source"), 5000, 1).expect("make a tree");
    let request = restoring("pvc-copy", &first.snapshot(&id, "snapshot").snapshot_id);
    let encoded = request.encode_to_vec();
    let pid = first.daemon.child.id();
    let names = || fs::read_dir(&all).expect("list").map(|it| it.expect("an entry").file_name().display().to_string());
    let staging = std::thread::scope(|scope| {
        let call = scope.spawn(|| first.exchange(CREATE, &encoded));
        let staging =
            poll("the restore has begun", HANGS, || names().find(|it| all.join(it).join("unfinished").exists()));
        process::signal(pid, libc::SIGSTOP);
        // A root cannot be removed, so the removal of the partial result will stop half-way.
        let pinned =
            cluster.cairn(&["directory", "snapshot", "create", &format!("/kubernetes/{staging}/unfinished"), "pin"]);
        let meanwhile = second.exchange(CREATE, &encoded).map_err(|status| status.code());
        process::signal(pid, libc::SIGKILL);
        assert!(call.join().is_err(), "the first call gets no answer");
        pinned.must_succeed("take a snapshot");
        assert_eq!(meanwhile, Err(Code::Aborted));
        staging
    });
    first.daemon.kill();
    poll("the partial result has lost the name by which its maker would publish it", HANGS, || {
        assert!(second.exchange(CREATE, &encoded).is_err() && !all.join("pvc-copy").exists());
        (!all.join(&staging).join("unfinished").exists()).then_some(())
    });
    run(&cluster, &format!("directory snapshot delete /kubernetes/{staging}/discarded pin"));
    assert_eq!(second.create(&request).capacity_bytes, 128 * MIB);
    assert!(tree::compare(&all.join("pvc-source"), &all.join("pvc-copy")) > 5000);
    assert_eq!(names().count(), 2, "no temporary directory is left");
}

#[test]
fn what_a_directory_cannot_do_is_refused_and_foreign_ones_are_never_deleted() {
    let cluster = Cluster::shared();
    let controller = start(&cluster, "controller");
    let id = controller.create(&request("pvc-dir", &[])).volume_id;
    let volume_content_source = clone_request("", 0, "demo").volume_content_source;
    for (request, code, cause) in [
        (request("pvc-dir", &[("tier", "1")]), Code::AlreadyExists, "another size or parameters"),
        (request("pvc-dir-bad", &[("iops-limit", "5")]), Code::InvalidArgument, "iops-limit"),
        (request("pvc-dir-bad", &[("quota-files", "many")]), Code::InvalidArgument, "quota-files"),
        (request("pvc-dir-bad", &[("chunk-size", "3M")]), Code::InvalidArgument, "chunk"),
        (CreateVolumeRequest { volume_content_source, ..request("pvc-dir-bad", &[]) }, Code::InvalidArgument, "source"),
        (clone_request("pvc-dir-bad", MIB, &id), Code::InvalidArgument, "cannot be cloned"),
    ] {
        controller.must_fail(CREATE, &request, code, cause);
    }
    controller.must_fail(PUBLISH, &publishing("dir:/kubernetes/pvc-dir-bad", "worker1"), Code::NotFound, "not exist");
    let as_block = publish_request(&id, "worker1", MULTI_NODE_MULTI_WRITER);
    controller.must_fail(PUBLISH, &as_block, Code::InvalidArgument, "not a block device");
    let foreign = DeleteVolumeRequest { volume_id: "dir:/kubernetes".into() };
    controller.must_fail(DELETE, &foreign, Code::FailedPrecondition, "not created by this driver");
    snapshots_outlive_their_directory(&cluster, &controller, &id);
}

/// The trash has one directory.
fn a_directory_returns_from_the_trash_or_is_purged(cluster: &Cluster, controller: &Plugin) {
    let parent = cluster.mount().join("kubernetes");
    let trashed = || {
        let names = fs::read_dir(&parent).expect("list the claims").map(|entry| entry.expect("an entry").file_name());
        Vec::from_iter(names.filter_map(|name| name.into_string().ok()).filter(|name| name.starts_with(".trash-")))
    };
    let name = poll("the mount shows it", HANGS, || trashed().pop());
    let former = name.splitn(3, '-').nth(2).expect("the former name");
    fs::rename(parent.join(&name), parent.join(former)).expect("restore it");
    assert_eq!(fs::read_to_string(parent.join(former).join("log")).expect("read"), "later");
    controller.delete(&format!("dir:/kubernetes/{former}"));
    poll("it is in the trash again", HANGS, || trashed().pop());
    run(cluster, "volume purge --all -y");
    poll("it is gone", HANGS, || trashed().is_empty().then_some(()));
}

/// Deletes the volume `id`, which is `/kubernetes/pvc-dir` and has 8 MiB.
fn snapshots_outlive_their_directory(cluster: &Cluster, controller: &Plugin, id: &str) {
    let exists = |path: &str| cluster.json(&["directory", "show", &format!("/kubernetes/{path}")]).is_some();
    let list = |source: &str, snapshot: &str| -> Vec<Snapshot> {
        let source_volume_id = source.into();
        let snapshot_id = snapshot.into();
        let request = ListSnapshotsRequest { source_volume_id, snapshot_id, ..Default::default() };
        let reply: ListSnapshotsResponse = controller.call("Controller/ListSnapshots", &request).expect("list");
        reply.entries.into_iter().filter_map(|entry| entry.snapshot).collect()
    };
    run(cluster, "directory create -p /kubernetes/pvc-dir/a/b");
    let snapshot = controller.snapshot(id, "snapshot-dir");
    assert!(snapshot.ready_to_use && snapshot.size_bytes == 8 * MIB, "{snapshot:?}");
    controller.expand(id, 16 * MIB);
    let source = snapshot.snapshot_id.as_str();
    assert_eq!([list(id, ""), list("", source)], [[snapshot.clone()], [snapshot.clone()]]);
    assert!(list("", "").contains(&snapshot) && list("", "dir:/nothing@snapshot-dir").is_empty());
    run(cluster, "directory snapshot create /kubernetes/pvc-dir auto-gold-20260101T000000.000Z");

    controller.delete(id);
    assert!(exists("pvc-dir/a/b"), "the directory stays for its snapshot");
    controller.must_fail(SNAPSHOT, &snapshot_request(id, "snapshot-dir-late"), Code::NotFound, "does not exist");
    let good = restoring("pvc-dir-restored", source);
    let capacity_range = Some(CapacityRange { required_bytes: MIB, limit_bytes: MIB });
    for (request, code, cause) in [
        (request("pvc-dir", &[]), Code::AlreadyExists, "keeps the snapshots"),
        (restoring("pvc-dir-restored", &format!("{id}@nothing")), Code::NotFound, "does not exist"),
        (clone_request("pvc-dir-restored", MIB, source), Code::InvalidArgument, "ReadWriteMany"),
        (CreateVolumeRequest { capacity_range, ..good.clone() }, Code::OutOfRange, "the limit"),
    ] {
        controller.must_fail(CREATE, &request, code, cause);
    }
    let restored = controller.create(&good);
    assert_eq!((restored.capacity_bytes, &restored.content_source), (8 * MIB, &good.volume_content_source));
    controller.must_fail(SNAPSHOT, &snapshot_request(&restored.volume_id, "snapshot-dir"), Code::AlreadyExists, id);
    delete_snapshot(controller, source);
    assert!(!exists("pvc-dir") && list(id, "").is_empty(), "the snapshot of a policy does not keep it");
    let snapshots = cluster.json(&["directory", "snapshot", "list"]).expect("list the snapshots");
    let mut paths = snapshots.as_array().expect("a list").iter().filter_map(|snapshot| snapshot["path"].as_str());
    let trashed = paths.find(|path| path.starts_with("/kubernetes/.trash-") && path.ends_with("-pvc-dir"));
    let trashed = trashed.expect("it is in the trash with that snapshot");
    run(cluster, &format!("directory show {trashed}/a/b"));
    cluster.cairn(&["volume", "purge", "--all"]).must_fail("unconfirmed", 1, trashed);

    // A driver that is killed after the restore leaves the directory without its quota.
    run(cluster, "directory set /kubernetes/pvc-dir-restored quota-bytes=0");
    assert_eq!(controller.create(&good), restored);
    let shown = cluster.json(&["directory", "show", "/kubernetes/pvc-dir-restored"]).expect("show");
    assert!(shown["quota"]["quota_bytes"] == 8 * MIB && exists("pvc-dir-restored/a/b"), "{shown}");
    controller.delete(&restored.volume_id);
}
