//! I16 with real stores: S3 clients alone fill a cluster, and empty it again.

use super::{S3, pattern};
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{HANGS, poll};

const REFUSALS_IN_A_ROW: usize = 25;

fn percent_used(cluster: &Cluster) -> u64 {
    let stat = cluster.stat();
    stat["used"].as_u64().expect("bytes") * 100 / stat["capacity"].as_u64().expect("bytes").max(1)
}

/// Stores objects of one size until they are refused, and returns their paths.
fn fill(s3: &S3, round: &str, size: usize) -> Vec<String> {
    let mut paths = Vec::new();
    let mut refusals = 0;
    while refusals < REFUSALS_IN_A_ROW && paths.len() < 3000 {
        let path = format!("/full/{round}-{size}-{}", paths.len());
        // A gateway may close the connection before it has read a body that it refuses.
        match s3.attempt("PUT", &path, &pattern(size as u64, size)) {
            Some(_) => {
                paths.push(path);
                refusals = 0;
            }
            None => refusals += 1,
        }
    }
    paths
}

#[test]
#[ignore = "soak"]
fn a_cluster_that_objects_have_filled_is_emptied_by_deleting_them() {
    let mut cluster = Cluster::start_sized(HANGS, "512M");
    let s3 = S3::first(&mut cluster);
    s3.put("/full", "").ok();
    for round in ["first", "second"] {
        let id = s3.send("POST", "/full/parts?uploads", &[], "").ok().all("UploadId").remove(0);
        let upload = format!("/full/parts?uploadId={id}");
        s3.put(&format!("{upload}&partNumber=1"), pattern(1, 6 << 20)).ok();
        let stored = [4 << 20, 256 << 10, 16 << 10, 2 << 10].map(|size| (size, fill(&s3, round, size)));
        poll("the cluster is full", HANGS, || (percent_used(&cluster) > 85).then_some(()));
        let space = cluster.json(&["space"]).expect("space");
        let buckets = space["kinds"].as_array().expect("kinds").iter().find(|it| it["kind"] == "buckets");
        assert!(buckets.expect("buckets")["raw_bytes"].as_u64() > space["used_bytes"].as_u64().map(|it| it / 10 * 8));
        let said = cluster.cairn(&["stat"]).must_succeed("stat");
        assert!(said.contains("Held by buckets"), "{said}");

        // The gateway that takes over finds no space either.
        cluster.stop_by_hand("s3");
        cluster.run_by_hand("s3", &["s3", "serve", "--listen", &s3.host]);
        poll("the gateway is back", HANGS, || s3.attempt("GET", "/full", b""));
        s3.delete(&upload).ok();
        for (size, paths) in stored.iter().rev() {
            for path in paths {
                assert!(s3.get(path).ok().body == pattern(*size as u64, *size), "{path}");
                s3.delete(path).ok();
            }
        }
        poll("the space returns", HANGS, || (percent_used(&cluster) < 30).then_some(()));
        cluster.wait_until_healthy(HANGS);
    }
}
