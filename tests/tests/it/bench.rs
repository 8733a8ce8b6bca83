//! `cairn bench --path` and `--threads`.

use cairn_tests::cluster::{Cluster, scratch};

fn run(path: &str) {
    let (cluster, scratch) = (Cluster::shared(), scratch());
    let dir = scratch.path().to_str().expect("UTF-8");
    let shape = ["--rw", "randrw", "--iodepth", "4", "--fsync", "16", "--size", "4M", "--runtime", "1"];
    let words = [&["bench", "--path", path, "--threads", "2", "--raw-dir", dir, "-o", "json"][..], &shape].concat();
    let outcome: serde_json::Value = serde_json::from_str(&cluster.cairn(&words).must_succeed(path)).expect("JSON");
    assert_eq!((outcome["path"].as_str(), outcome["threads"].as_u64()), (Some(path), Some(2)));
    assert!(outcome["cairn"]["operations"].as_u64() >= Some(8), "each thread fills its queue once: {outcome}");
    assert!(outcome["cairn"]["cpu_client_us"].as_f64() > Some(0.0), "{outcome}");
    cluster.cairn(&["bench", "--threads", "2", "--volume", "demo"]).must_fail("one volume", 2, "leave out --volume");
}

#[test]
fn two_threads_are_measured_through_vhost_user() {
    run("vhost");
}

#[test]
#[ignore = "soak"]
fn two_threads_are_measured_through_nbd_and_the_library() {
    run("nbd");
    run("library");
}
