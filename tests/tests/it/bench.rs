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

#[test]
#[ignore = "soak"]
fn the_scale_suite_repairs_a_host_on_every_disk_and_marks_no_healthy_server_down() {
    let scratch = scratch();
    let mut command = std::process::Command::new(cairn_tests::process::binary());
    command.args(["-o", "json", "bench", "--suite", "scale", "--scale", "1", "--runtime", "10", "--raw-dir"]);
    let output = command.arg(scratch.path()).output().expect("run the suite");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let lines: Vec<serde_json::Value> = serde_json::from_slice(&output.stdout).expect("JSON");
    let counts: Vec<_> = lines.iter().filter(|line| line["unit"] == "").collect();
    assert!(counts.len() >= 10 && counts.iter().all(|line| line["ok"] == true), "{counts:#?}");
}
