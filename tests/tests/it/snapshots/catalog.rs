//! Tags, global ids, templates and limits.

use super::{Disk, MIB, done, json, refused};
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{self, HANGS, poll};
use serde_json::json;

#[test]
fn a_volume_without_a_name_has_tags_and_a_template_and_answers_to_its_global_id() {
    let cluster = Cluster::shared();
    done(&cluster, "template create bronze replicas=2 iops-limit=500 bandwidth-limit=20M");
    refused(&cluster, "template create bronze tier=1", 1, "exists");
    let created = json(&cluster, "volume create 8M --template bronze --iops-limit 700 --tag tenant=blue");
    let id = created["global_id"].as_str().expect("a global id");
    assert_eq!(created["name"], id);
    assert_eq!([&created["iops_limit"], &created["bandwidth_limit"]], [700, 20 * MIB]);
    assert!(created["replicas"].as_str().is_some_and(|replicas| replicas.starts_with('2')), "{created}");

    done(&cluster, &format!("volume rename {id} christened"));
    done(&cluster, &format!("snapshot create {id} s"));
    assert_eq!(json(&cluster, &format!("snapshot info {id}@s"))["volume"], "christened");
    done(&cluster, "template set bronze iops-limit=900");
    let changed = json(&cluster, &format!("volume set {id} template=bronze tag.tenant=green tag.backup=daily"));
    assert_eq!(
        (&changed["iops_limit"], &changed["tags"]),
        (&json!(900), &json!({"backup": "daily", "tenant": "green"}))
    );
    assert_eq!(json(&cluster, "volume list --tag tenant=green")[0]["name"], "christened");
    assert_eq!(json(&cluster, "volume list --tag tenant=blue"), json!([]));

    // The exact name of a volume wins.
    assert_eq!(json(&cluster, &format!("volume create {id} 1M"))["size"], MIB);
    assert_eq!(json(&cluster, &format!("volume info {id}"))["size"], MIB);
    done(&cluster, "template delete bronze");
    refused(&cluster, "volume create 1M --template bronze", 1, "bronze");
}

/// A slow machine only makes the reads take longer, so this cannot fail for that reason.
#[test]
fn limits_slow_a_volume_that_is_in_use() {
    let mut cluster = Cluster::shared();
    let mut disk = Disk::create(&mut cluster, "limited", MIB);
    let mut seconds = |count: usize, size: usize| {
        let begun = process::now();
        (0..count).for_each(|_| disk.nbd.read_at(&mut vec![0; size], 0).expect("read"));
        begun.elapsed().as_secs_f64()
    };
    for (setting, size) in [("iops-limit=50", 4096), ("iops-limit=0 bandwidth-limit=3200K", 64 << 10)] {
        done(&cluster, &format!("volume set limited {setting}"));
        poll("the holder has learnt the limit", HANGS, || (seconds(10, size) > 0.1).then_some(()));
        let taken = seconds(100, size);
        assert!(taken > 0.95 * 2.0, "{setting}: 100 reads took {taken} s");
    }
}

#[test]
fn a_weaker_scheme_and_a_seal_that_cannot_succeed_are_pointed_out() {
    let cluster = Cluster::start(HANGS);
    let notes = |line: &str| cluster.cairn(&line.split(' ').collect::<Vec<_>>()).stderr;
    done(&cluster, "volume create coded 1M --replicas 3");
    assert_eq!(notes("volume set coded encoding=2+2"), "");
    assert!(notes("volume set coded encoding=3+1").contains("survives 1 failure(s), not 2"));
    done(&cluster, "set-config mds.recovery.hold=1");
    assert!(notes("volume seal coded").contains("cannot be sealed at present"));
}
