//! Which claims are accepted, and what becomes of one that is deleted before its snapshots.

use super::controller::{CREATE, DELETE, SNAPSHOT, export, first_block, run, start, volumes};
use super::*;
use cairn_csi::proto::access_mode::{MULTI_NODE_READER_ONLY, SINGLE_NODE_WRITER};
use cairn_tests::cluster::Cluster;

fn needing(request: CreateVolumeRequest, fs_type: &str, modes: &[i32]) -> CreateVolumeRequest {
    let capability = |&mode: &i32| VolumeCapability { access_mode: Some(AccessMode { mode }), ..file_system(fs_type) };
    CreateVolumeRequest { volume_capabilities: modes.iter().map(capability).collect(), ..request }
}

#[test]
fn a_claim_that_no_pod_could_mount_is_rounded_up_or_refused() {
    let cluster = Cluster::shared();
    let controller = start(&cluster, "controller");
    let writer = &[SINGLE_NODE_WRITER][..];
    let readers = &[MULTI_NODE_READER_ONLY][..];
    let small = |name: &str, fs_type: &str| needing(create_request(name, 1), fs_type, writer);
    assert_eq!(controller.create(&small("pvc-fit-xfs", "xfs")).capacity_bytes, 300 * MIB);
    let raw = CreateVolumeRequest { volume_capabilities: vec![block(SINGLE_NODE_WRITER)], ..small("pvc-fit-raw", "") };
    assert_eq!(controller.create(&raw).capacity_bytes, 4096);
    let origin = controller.create(&small("pvc-fit-ext4", ""));
    assert_eq!(origin.capacity_bytes, 8 * MIB);

    let origin = origin.volume_id;
    let name = "pvc-unfit";
    let clean = controller.snapshot(&origin, "snapshot-clean").snapshot_id;
    controller.publish(&origin, "worker1", SINGLE_NODE_WRITER);
    let dirty = controller.snapshot(&origin, "snapshot-dirty").snapshot_id;
    let with = |key: &str, value: &str| CreateVolumeRequest { parameters: map(&[(key, value)]), ..small(name, "") };
    let capacity_range = Some(CapacityRange { required_bytes: MIB, limit_bytes: 100 * MIB });
    let clone = |source: &str, fs_type: &str, modes: &[i32]| needing(clone_request(name, MIB, source), fs_type, modes);
    for (request, code, cause) in [
        (CreateVolumeRequest { capacity_range, ..small(name, "xfs") }, Code::OutOfRange, "needs 314572800 bytes"),
        (needing(small(name, ""), "", readers), Code::InvalidArgument, "never gets a file system"),
        (clone(&clean, "", &[writer, readers].concat()), Code::InvalidArgument, "choose one"),
        (clone(&clean, "xfs", writer), Code::InvalidArgument, "holds ext4"),
        (clone(&dirty, "ext4", readers), Code::InvalidArgument, "journal"),
        (clone(&origin, "ext4", readers), Code::InvalidArgument, "journal"),
        (with("replicas", "15:14"), Code::ResourceExhausted, "writes will wait"),
        (with("encryption", "no-such-key"), Code::InvalidArgument, "no key `no-such-key`"),
    ] {
        controller.must_fail(CREATE, &request, code, cause);
    }
    assert_eq!(volumes(&cluster, name), [""; 0]);
    controller.unpublish(&origin, "worker1");
    controller.create(&needing(clone_request("pvc-fit-readers", MIB, &clean), "ext4", readers));
}

#[test]
fn a_deleted_claim_leaves_its_snapshots_and_its_volume_goes_with_the_last() {
    let cluster = Cluster::shared();
    let controller = start(&cluster, "controller");
    let request = create_request("pvc-gone", 8 * MIB);
    let id = controller.create(&request).volume_id;
    let (mut server, mut nbd) = export(&cluster, &id);
    nbd.write_durable_at(&[7; 4096], 0).expect("write");
    let snapshots = ["snapshot-gone-1", "snapshot-gone-2"].map(|name| controller.snapshot(&id, name).snapshot_id);
    controller.must_fail(DELETE, &DeleteVolumeRequest { volume_id: id.clone() }, Code::FailedPrecondition, "in use");
    drop(nbd);
    process::signal(server.child.id(), libc::SIGTERM);
    server.wait();

    controller.delete(&id);
    let publish = publish_request(&id, "worker1", SINGLE_NODE_WRITER);
    controller.must_fail("Controller/ControllerPublishVolume", &publish, Code::NotFound, "does not exist");
    controller.must_fail(SNAPSHOT, &snapshot_request(&id, "snapshot-gone-3"), Code::NotFound, "does not exist");
    controller.must_fail(CREATE, &clone_request("pvc-gone-clone", MIB, &id), Code::NotFound, "does not exist");
    assert_ne!(controller.create(&request).volume_id, id, "the name is free");

    let is_kept = || volumes(&cluster, "csi-deleted-").iter().any(|volume| volume["global_id"] == id);
    let delete = |snapshot_id: &str| {
        controller.twice::<()>("Controller/DeleteSnapshot", &DeleteSnapshotRequest { snapshot_id: snapshot_id.into() });
    };
    delete(&snapshots[0]);
    assert!(is_kept());
    let restored = controller.create(&clone_request("pvc-gone-restored", MIB, &snapshots[1])).volume_id;
    delete(&snapshots[1]);
    assert!(!is_kept());
    assert_eq!(first_block(&cluster, &restored), [7; 4096]);
}

#[test]
fn a_claim_is_encrypted_once_a_node_has_its_key() {
    // Its nodes would be the only ones that other tests may publish to.
    let cluster = Cluster::start_sized(HANGS, "512M");
    let keys = cluster.beside("secrets");
    let secret = cluster.beside("secret");
    std::fs::create_dir(&keys).expect("make a directory");
    std::fs::write(&secret, "a".repeat(32)).expect("write a secret");
    run(&cluster, &format!("key create main --file {}", secret.display()));
    // The key is now loaded nowhere, as the node has only a wrong secret.
    std::fs::write(keys.join("main"), "b".repeat(32)).expect("write a secret");
    std::fs::remove_file(secret).expect("remove the secret");
    let cairn = cluster.command(process::binary());
    let option = format!("--keys-dir={}", keys.display());
    let devices = Plugin::start_on("worker1", cairn, &["devices", &option], &cluster.beside(""));
    let controller = start(&cluster, "controller");
    let request = CreateVolumeRequest { parameters: map(&[("encryption", "main")]), ..create_request("pvc-secret", 1) };
    controller.must_fail(CREATE, &request, Code::FailedPrecondition, "no node has loaded key main");
    poll("the wrong secret is logged", HANGS, || devices.daemon.log().contains("wrong secret").then_some(()));

    std::fs::write(keys.join("main"), "a".repeat(32)).expect("write a secret");
    let is_created = || controller.call::<CreateVolumeResponse>(CREATE, &request).ok()?.volume;
    let id = poll("the node has loaded the key", HANGS, is_created).volume_id;
    let clone = CreateVolumeRequest { parameters: request.parameters.clone(), ..clone_request("pvc-secret-2", 1, &id) };
    controller.create(&clone);
    let key = &cluster.json(&["key", "list"]).expect("the keys")[0]["id"];
    assert_eq!(Vec::from_iter(volumes(&cluster, "pvc-secret").iter().map(|it| &it["encryption_key"])), [key, key]);
    assert_eq!(first_block(&cluster, &id), [0; 4096], "the key that the service has loaded opens the volume");
    let plain = controller.create(&create_request("pvc-plain", 1)).volume_id;
    let clone = CreateVolumeRequest { parameters: request.parameters.clone(), ..clone_request("pvc-3", 1, &plain) };
    controller.create(&clone);
    assert_eq!(&volumes(&cluster, "pvc-3")[0]["encryption_key"], key, "the clone of a plain claim");
}
