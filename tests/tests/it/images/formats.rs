//! What is read and written, and what is refused.

use super::{Desk, MIB};
use crate::needs;
use cairn_tests::cluster::Cluster;
use serde_json::json;
use std::os::unix::fs::MetadataExt;

#[test]
fn every_kind_of_qcow2_image_that_qemu_writes_is_imported() {
    needs!("qemu-img", "qemu-io");
    let desk = Desk::new(Cluster::shared());
    desk.disk("disk.raw", 5 * MIB + 1536);
    let subclusters = "-c 'write -P 5 4100k 3k' -c 'write -z 4k 8k'";
    let zeros = "-c 'write -z 0 64k'";
    let kinds = [
        ("-o compat=0.10", ""),
        ("-o cluster_size=512", ""),
        ("-o cluster_size=2M,preallocation=metadata", ""),
        ("-c", zeros),
        ("-c -o compat=0.10,cluster_size=1k", ""),
        ("-c -o compression_type=zstd,cluster_size=2M", ""),
        ("-o extended_l2=on,cluster_size=32k", subclusters),
        ("-o lazy_refcounts=on,refcount_bits=64", zeros),
    ];
    for (index, (options, writes)) in kinds.into_iter().enumerate() {
        desk.done(&format!("qemu-img convert -f raw -O qcow2 {options} disk.raw in.img"));
        if !writes.is_empty() {
            desk.done(&format!("qemu-img snapshot -c old in.img; qemu-io {writes} in.img"));
        }
        // Every other one arrives through a pipe, and so by way of a second volume.
        let import = if index % 2 == 0 { "cairn volume import in.img" } else { "cat in.img | cairn volume import -" };
        let volume = desk.json(&format!("{import} kind-{index} -o json"));
        assert_eq!(volume["size"], 5 * MIB + 4096, "{options}");
        desk.done(&format!("cairn volume export kind-{index} out.raw --force; qemu-img compare in.img out.raw"));
        desk.done(&format!("cairn volume delete kind-{index} --no-trash -y"));
    }
}

#[test]
fn holes_and_zeros_take_no_space_in_either_direction() {
    needs!("qemu-img");
    let desk = Desk::new(Cluster::shared());
    desk.disk("disk.raw", 64 << 30);
    let settings = "--replicas 2 --chunk-size 1M --tag os=debian --iops-limit 1";
    let imported = desk.run(&format!("cairn volume import disk.raw sparse {settings} --progress -o json"));
    assert!(imported.stderr.contains("importing: 64.0 GiB of 64.0 GiB (100%)"), "{}", imported.stderr);
    let volume: serde_json::Value = imported.must_succeed("import").parse().expect("JSON");
    let found = ["size", "chunks", "tags", "iops_limit"].map(|field| &volume[field]);
    assert_eq!(found, [&json!(64u64 << 30), &json!(3), &json!({"os": "debian"}), &json!(1)]);
    assert!(volume["replicas"].as_str().expect("text").starts_with('2'));

    desk.done("cairn volume export sparse out.raw; qemu-img compare disk.raw out.raw");
    let file = desk.dir.join("out.raw").metadata().expect("the file exists");
    assert!(file.len() == 64 << 30 && file.blocks() * 512 < MIB / 2, "{} blocks", file.blocks());
    let report = desk.json("cairn volume export sparse out.qcow2 -o json");
    desk.done("cairn volume export sparse - --format qcow2 | cat > piped.qcow2");
    assert_eq!(report["image_size"], desk.read("out.qcow2").len());
    assert!(desk.read("out.qcow2") == desk.read("piped.qcow2"));
    desk.done("qemu-img check out.qcow2; qemu-img compare disk.raw out.qcow2");
    assert_eq!(desk.mapped("out.qcow2"), 7 * (64 << 10));
    // QEMU goes on writing to it, and the result comes back.
    desk.done(
        "qemu-io -c 'write -P 1 30G 1M' out.qcow2; qemu-img check out.qcow2; cairn volume import out.qcow2 sparse-2",
    );
    desk.done("cairn volume export sparse-2 again.qcow2; qemu-img compare out.qcow2 again.qcow2");
    desk.done("cairn volume delete sparse --no-trash -y; cairn volume delete sparse-2 --no-trash -y");
}

#[test]
fn a_raw_disk_of_any_size_and_content_passes_through_pipes() {
    needs!("qemu-img");
    let desk = Desk::new(Cluster::shared());
    desk.disk("disk.raw", 17 * MIB + 1);
    desk.done("qemu-img create -f qcow2 -b disk.raw -F raw head.qcow2; dd if=head.qcow2 of=disk.raw bs=512 count=1 conv=notrunc");
    desk.refused("cairn volume import disk.raw piped", 2, "choose its format");
    desk.refused("cairn volume import - piped < disk.raw", 1, "backing file");
    desk.refused("head -c 3M disk.raw | cairn volume import - piped --format raw --input-size 4M", 1, "truncated");
    desk.refused("head -c 3M disk.raw | cairn volume import - piped --format raw", 1, "--input-size");
    desk.refused("cat disk.raw | cairn volume import - piped --format raw --input-size 17825793", 1, "within a sector");
    let imported = desk.run("cat disk.raw | cairn volume import - piped --format raw --force");
    assert!(imported.code == 0 && imported.stderr.contains("padded with zeros"), "{}", imported.text());
    desk.done("cairn volume export piped - | cat > out; cairn volume delete piped --no-trash -y");
    assert!(desk.read("out") == [desk.read("disk.raw"), vec![0; 4095]].concat());
}

#[test]
fn an_image_that_cannot_be_read_by_itself_is_refused_by_name() {
    needs!("qemu-img", "xz");
    let desk = Desk::new(Cluster::shared());
    desk.disk("disk.raw", 4 * MIB);
    desk.done("qemu-img convert -O qcow2 disk.raw good; qemu-img convert -c -O qcow2 disk.raw small");
    let secret = "--object secret,id=s,data=x -o encrypt.format=aes,encrypt.key-secret=s";
    for (make, why) in [
        ("qemu-img create -f qcow2 -b good -F qcow2 bad", "backing file"),
        ("qemu-img create -f qcow2 -o data_file=data bad 1M", "external data file"),
        (&format!("qemu-img create -f qcow2 {secret} bad 1M"), "encrypted"),
        ("cp good bad; printf '\\2' | dd of=bad bs=1 seek=79 conv=notrunc", "marked as corrupt"),
        ("cp good bad; printf '\\200' | dd of=bad bs=1 seek=72 conv=notrunc", "unknown incompatible features"),
        ("head -c -1 good > bad", "truncated"),
        ("head -c -600 small > bad", "truncated"),
        ("qemu-img create -f qcow bad 1M", "version 1"),
        ("qemu-img create -f vmdk bad 1M", "VMDK image; convert it"),
        ("qemu-img create -f vhdx bad 1M", "VHDX image; convert it"),
        ("qemu-img create -f vpc bad 1M", "VHD image; convert it"),
        ("qemu-img create -f vdi bad 1M", "VDI image; convert it"),
        ("gzip < good > bad", "gzip -d"),
        ("xz -0 < good > bad", "xz -d"),
        ("tar -cf bad good", "tar -xf"),
        (": > bad", "empty"),
    ] {
        desk.done(&format!("rm -f bad; {make}"));
        desk.refused("cairn volume import bad refused", 1, why);
    }
    desk.refused("echo '<html>' > page.qcow2; cairn volume import page.qcow2 refused", 1, "not a qcow2 image");
    desk.refused("cairn volume import . refused", 1, "directory");
    desk.refused("cairn volume info refused", 1, "refused");
}

#[test]
fn an_encrypted_volume_in_use_and_its_snapshot_are_exported_as_plain_images() {
    needs!("qemu-img");
    let mut desk = Desk::new(Cluster::shared());
    desk.disk("disk.raw", 4 * MIB);
    desk.done("cairn key create of-images --command 'printf %040d 7'; qemu-img convert -O qcow2 disk.raw in.qcow2");
    let volume = desk.json("cat in.qcow2 | cairn volume import - image-in-use --encrypt of-images -o json");
    assert!(volume["encryption_key"].is_string(), "{volume}");
    desk.done("cairn snapshot create image-in-use before");
    let port = cairn_testkit::reserve_port();
    desk.cluster
        .run_by_hand("image-in-use", &["nbd", "serve", "image-in-use", "--listen", &format!("127.0.0.1:{port}")]);
    let connect = || cairn_tests::nbd::NbdClient::connect(port, "image-in-use").ok();
    let mut nbd = cairn_tests::process::poll("the NBD server serves", super::HANGS, connect);
    nbd.write_at(&[0; 1 << 20], 2 * MIB).expect("write zeros");
    nbd.write_at(&[3; 5000], 3 * MIB).expect("write");

    desk.done(&format!(
        "cairn volume export image-in-use now.qcow2; qemu-img compare now.qcow2 nbd://127.0.0.1:{port}/image-in-use"
    ));
    assert_eq!(desk.mapped("now.qcow2"), 8 * (64 << 10), "zeros that were written are holes");
    desk.done("cairn volume export image-in-use@before before.img; cmp before.img disk.raw");
    assert_eq!(desk.names("snapshot list image-in-use"), ["before"]);
    nbd.write_durable_at(&[4; 512], 0).expect("the holder goes on");
    drop(nbd);
    desk.cluster.stop_by_hand("image-in-use");
    desk.done("cairn volume delete image-in-use --snapshots --no-trash -y");
}
