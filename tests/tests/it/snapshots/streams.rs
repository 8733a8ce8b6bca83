//! `snapshot send` and `snapshot receive`.

use super::{Disk, MIB, check, done, json, refused, snapshot_names};
use cairn_tests::cluster::Cluster;
use cairn_tests::process::HANGS;

#[test]
fn full_and_incremental_streams_reproduce_snapshots_and_bad_ones_leave_nothing() {
    let mut cluster = Cluster::shared();
    let mut disk = Disk::create(&mut cluster, "source", 4 * MIB);
    disk.write(0, 3 * MIB + 5000);
    let first = disk.snapshot(&cluster, "first");
    disk.zero_in_every_way();
    disk.write(2 * MIB, 8192);
    let second = disk.snapshot(&cluster, "second");
    let [full, step, bad] = ["full", "step", "bad"].map(|name| cluster.beside(name).display().to_string());
    done(&cluster, &format!("snapshot send source@first --file {full}"));
    done(&cluster, &format!("snapshot send source@second --from source@first --file {step}"));
    let [full_bytes, step_bytes] = [&full, &step].map(|path| std::fs::read(path).expect("read a stream"));
    assert!(step_bytes.len() < 64 << 10, "only the changes are sent: {} bytes", step_bytes.len());

    let refuses_damage = |cluster: &Cluster, good: &[u8]| {
        let mut flipped = good.to_vec();
        flipped[good.len() - 100] ^= 1;
        let cases = [
            (&good[..good.len() / 2], "truncated"),
            (&good[..good.len() - 32], "truncated"),
            (&flipped[..], "damaged"),
            (&[][..], "empty"),
            (&b"QFI\xfb and the rest of a qcow2 image"[..], "not written by"),
        ];
        for (bytes, why) in cases {
            std::fs::write(&bad, bytes).expect("write a stream");
            refused(cluster, &format!("snapshot receive replica --file {bad}"), 1, why);
        }
    };
    refuses_damage(&cluster, &full_bytes);
    refused(&cluster, &format!("snapshot receive replica --file {step}"), 1, "receive that first");
    refused(&cluster, "volume info replica", 1, "replica");

    cluster.tool("sh", &["-c", "cairn snapshot send source@first | cairn snapshot receive replica"], HANGS);
    refused(&cluster, &format!("snapshot receive replica --file {full}"), 1, "exists");
    refuses_damage(&cluster, &step_bytes);
    assert_eq!(snapshot_names(&cluster, "replica"), ["first"]);
    let mut replica = Disk::open(&mut cluster, "replica", &first);
    replica.check();
    replica.write(0, 4096);
    replica.close(&mut cluster);
    refused(&cluster, &format!("snapshot receive replica --file {step}"), 1, "--force");
    done(&cluster, &format!("snapshot receive replica --file {step} --force"));
    check(&mut cluster, "replica", &second);
    check(&mut cluster, "replica@first", &first);
    let id = |name: &str| json(&cluster, &format!("snapshot info {name}"))["global_id"].clone();
    assert_eq!(id("replica@second"), id("source@second"));
}
