//! `cairn bench --path` and `--threads`.

use cairn_tests::cluster::{Cluster, scratch};
use cairn_tests::process::{self, HANGS};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Command;

fn run(path: &str) {
    let cluster = Cluster::shared();
    let scratch = scratch();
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
fn a_run_that_is_interrupted_leaves_no_volume_and_no_file() {
    let cluster = Cluster::shared();
    let scratch = scratch();
    let signals = [libc::SIGINT, libc::SIGTERM].into_iter().cycle();
    for (path, signal) in ["library", "vhost", "nbd", "attached"].into_iter().zip(signals) {
        let mut command = cluster.command(process::binary());
        command.args(["bench", "--path", path, "--size", "4M", "--runtime", "8", "--raw-dir"]).arg(scratch.path());
        let mut bench = command.spawn().expect("start the benchmark");
        let name = format!("bench-{}", bench.id());
        let has_volume = || cluster.cairn(&["volume", "list"]).must_succeed("the list").contains(&name);
        process::poll("the temporary volume", HANGS, || has_volume().then_some(()));

        process::signal(bench.id(), signal);
        let status = bench.wait().expect("wait for the benchmark");

        assert_eq!(status.signal(), Some(signal), "{path}");
        assert!(!has_volume(), "{path}");
        assert_eq!(std::fs::read_dir(scratch.path()).expect("list").count(), 0, "{path}");
    }
}

#[test]
#[ignore = "soak"]
fn an_interrupted_core_suite_leaves_no_volume() {
    let cluster = Cluster::start(HANGS);
    let scratch = scratch();
    let mut command = cluster.command(process::binary());
    command.args(["bench", "--suite", "core", "--raw-dir"]).arg(scratch.path());
    let mut bench = command.spawn().expect("start the benchmark");
    let has_volume = || cluster.cairn(&["volume", "list"]).must_succeed("the list").contains("bench-");
    process::poll("the temporary volume", HANGS, || has_volume().then_some(()));

    process::signal(bench.id(), libc::SIGINT);
    let status = bench.wait().expect("wait for the benchmark");

    assert_eq!(status.signal(), Some(libc::SIGINT));
    assert!(!has_volume());
}

#[test]
fn a_topology_is_refused_where_it_would_not_be_measured() {
    let cluster = Cluster::shared();
    for (suite, list, why) in [
        ("paths", "remote", "needs a temporary cluster"),
        ("paths", "unix,remote,unix", "names unix twice"),
        ("core", "remote", "is for --suite paths"),
    ] {
        cluster.cairn(&["bench", "--suite", suite, "--topology", list]).must_fail(list, 2, why);
    }
    for (suite, why) in [("paths", "--history needs a temporary cluster"), ("core", "is for --suite paths")] {
        cluster.cairn(&["bench", "--suite", suite, "--history", "clone"]).must_fail(suite, 2, why);
    }
}

fn paths_suite(dir: &Path) -> Command {
    let mut command = Command::new(process::binary());
    command.args(["-o", "json", "bench", "--suite", "paths", "--size", "8M", "--runtime", "1", "--raw-dir"]).arg(dir);
    command.env_remove("CAIRN_CLUSTER");
    command
}

#[test]
#[ignore = "soak"]
fn the_paths_suite_measures_with_and_without_a_local_replica_and_checks_its_links() {
    let scratch = scratch();
    let text = process::run(&mut paths_suite(scratch.path()), HANGS).must_succeed("the suite");
    let rows: Vec<serde_json::Value> = serde_json::from_str(&text).expect("JSON");
    let topologies: Vec<_> = rows.iter().map(|row| row["topology"].as_str().expect("a topology")).collect();
    assert_eq!(topologies, [["hyperconverged"; 7], ["remote"; 7]].concat());
    assert_eq!(rows[0]["name"], "4k random write depth 1: vhost");
    assert_eq!(rows[7]["name"], "4k random write depth 1: vhost, remote");
    for row in &rows {
        for path in ["library", "vhost", "nbd", "attached"] {
            let figure = |name: &str| row[path][name].as_f64().expect("a number");
            assert!(figure("cpu_us") > figure("cpu_client_us") && figure("cpu_client_us") > 0.0, "{row}");
            assert!(figure("wakeups") > figure("wakeups_client") && figure("wakeups_client") > 0.0, "{row}");
        }
    }
    let attached = |name: &str| rows[0]["attached"][name].as_f64().expect("a number");
    assert!(attached("cpu_thread_us") > 0.0 && attached("cpu_thread_us") < attached("cpu_us"), "{}", rows[0]);
    let all_over_tcp = process::run(paths_suite(scratch.path()).env("CAIRN_LINKS", "tcp"), HANGS);
    all_over_tcp.must_fail("no local link", 1, "is not over a Unix socket alone");
    assert_eq!(std::fs::read_dir(scratch.path()).expect("list").count(), 0);
}

#[test]
#[ignore = "soak"]
fn the_paths_suite_reads_a_clone_and_an_aged_volume_before_it_writes_them() {
    for history in ["clone", "aged"] {
        let scratch = scratch();
        let mut suite = paths_suite(scratch.path());
        suite.args(["--topology", "single", "--history", history]);
        let text = process::run(&mut suite, HANGS).must_succeed(history);
        let rows: Vec<serde_json::Value> = serde_json::from_str(&text).expect("JSON");
        let reads: Vec<bool> = rows.iter().map(|row| row["load"].as_str().expect("a load").contains("read")).collect();
        assert_eq!(reads, [true, true, true, false, false, false, false]);
        assert!(rows.iter().all(|row| row["history"] == history), "{text}");
    }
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

#[test]
#[ignore = "soak"]
fn the_backup_suite_compares_files_with_restic_and_verifies_what_it_restores() {
    crate::needs_fuse!();
    crate::needs!("restic");
    let scratch = scratch();
    let mut command = Command::new(process::binary());
    command.args(["-o", "json", "bench", "--suite", "backup", "--part", "files", "--scale", "1", "--tenfold"]);
    let text = process::run(command.arg("--raw-dir").arg(scratch.path()), HANGS).must_succeed("the suite");
    let lines: Vec<serde_json::Value> = serde_json::from_str(&text).expect("JSON");
    let units: Vec<_> = lines.iter().map(|line| line["unit"].as_str().expect("a unit")).collect();
    assert_eq!(units, ["x", "x", "x", "MB", "MB"]);
    assert!(lines.iter().all(|line| line["value"].as_f64() > Some(0.0)) && lines[4]["ok"] == true, "{text}");
}

#[test]
#[ignore = "soak"]
fn the_tools_suite_times_stock_programs_and_verifies_their_results() {
    crate::needs_fuse!();
    crate::needs!("qemu-nbd");
    let scratch = scratch();
    let mut command = Command::new(process::binary());
    command.args(["-o", "json", "bench", "--suite", "tools", "--scale", "2", "--raw-dir"]).arg(scratch.path());
    let text = process::run(&mut command, 4 * HANGS).must_succeed("the suite");
    let lines: Vec<serde_json::Value> = serde_json::from_str(&text).expect("JSON");
    for name in ["qemu-img map, aged", "fstrim's requests, huge", "4 commands", "cp -a from a directory, sparse-files"]
    {
        assert!(lines.iter().any(|line| line["name"] == name && line["value"].as_f64() > Some(0.0)), "{name}: {text}");
    }
}

#[test]
#[ignore = "soak"]
fn the_targets_suite_compares_the_versions_of_nfs_and_verifies_what_it_reads() {
    crate::needs_fuse!();
    let scratch = scratch();
    let mut command = Command::new(process::binary());
    command.args(["-o", "json", "bench", "--suite", "targets", "--part", "nfs", "--size", "8M", "--scale", "2"]);
    let text = process::run(command.arg("--raw-dir").arg(scratch.path()), HANGS).must_succeed("the suite");
    let lines: Vec<serde_json::Value> = serde_json::from_str(&text).expect("JSON");
    assert_eq!(lines[4]["name"], "NFSv4.1 speed over version 3's: remove 4K files");
    assert!(lines.iter().all(|line| line["value"].as_f64() > Some(0.0)), "{text}");
    assert_eq!(std::fs::read_dir(scratch.path()).expect("list").count(), 0);
}
