//! ReadWriteMany file systems: directories that two nodes mount.

use super::controller::{CREATE, DELETE, PUBLISH, SNAPSHOT, run, start};
use super::node::Pod;
use super::*;
use crate::needs_fuse;
use cairn_csi::proto::access_mode::MULTI_NODE_MULTI_WRITER;
use cairn_tests::cluster::Cluster;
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
        ["devices", "node"].map(|role| Plugin::start_on(name, cluster.command(process::binary()), &[role], dir))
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
    let (volume_capabilities, parameters) = (vec![shared()], map(parameters));
    CreateVolumeRequest { volume_capabilities, parameters, ..create_request(name, 8 * MIB) }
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
    let controller = start(&cluster, "controller");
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
    let (mut first, mut second) = (open(&one.pod), open(&two.pod));
    first.write_all(b"1").and_then(|()| second.write_all(b"2")).expect("both nodes write one file");

    [&mut one.devices, &mut one.node].into_iter().for_each(|plugin| plugin.daemon.kill());
    first.write_all(b"3").and_then(|()| first.sync_all()).expect("the mount outlives the driver");
    [one.devices, one.node] = Worker::processes(&cluster, one.name, &one.dir);
    one.pod.start(&one.node);
    first.write_all(b"4").expect("write");
    drop((first, second));
    assert_eq!(fs::read_to_string(two.pod.target.join("log")).expect("read"), "1234");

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
    controller.must_fail(SNAPSHOT, &snapshot_request(&id, "snapshot-dir"), Code::InvalidArgument, "no snapshots");
    let as_block = publish_request(&id, "worker1", MULTI_NODE_MULTI_WRITER);
    controller.must_fail(PUBLISH, &as_block, Code::InvalidArgument, "not a block device");
    let foreign = DeleteVolumeRequest { volume_id: "dir:/kubernetes".into() };
    controller.must_fail(DELETE, &foreign, Code::FailedPrecondition, "not created by this driver");
    controller.delete(&id);
}
