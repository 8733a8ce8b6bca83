//! `cairn quickstart`: a command with its status, and the same data at the next start.

use crate::needs_fuse;
use cairn_testkit::size;
use cairn_tests::cluster::{Cluster, quickstart, scratch};
use cairn_tests::process::{HANGS, poll, run};
use cairn_tests::tree;

#[test]
fn a_command_runs_against_the_cluster_and_its_status_is_the_status() {
    let scratch = scratch();
    let dir = scratch.path().join("q");
    let against = |script: &str| run(quickstart(&dir, "512M").args(["--", "sh", "-c", script]), HANGS);
    let first = against(
        "set -e; until cairn stat | grep '): healthy'; do sleep 0.1; done; echo $CAIRN_NBD; \
         if [ -n \"$CAIRN_MOUNT\" ]; then echo kept > $CAIRN_MOUNT/file; fi; cairn volume create disk1 10G; exit 7",
    );
    assert_eq!(first.code, 7, "{}", first.text());
    assert!(first.stdout.contains("healthy") && first.stdout.contains("nbd"), "{}", first.text());
    eprint!("{}", first.stderr);
    let second = against("[ -z \"$CAIRN_MOUNT\" ] || cat $CAIRN_MOUNT/file; cairn volume list; kill -9 $$");
    assert_eq!(second.code, 128 + 9, "{}", second.text());
    let kept = second.stdout.contains("kept") || !std::path::Path::new("/dev/fuse").exists();
    assert!(kept && second.stdout.contains("disk1"), "{}", second.text());
    eprint!("{}", second.stderr);
    let leftovers = std::fs::read_dir(dir.join("mnt")).expect("the mount point is there").count();
    assert_eq!(leftovers, 0, "nothing is mounted after the end");
}

#[test]
fn a_stopped_cluster_serves_the_same_files_and_blocks_again() {
    needs_fuse!();
    let mut cluster = Cluster::start_with_quorum(HANGS);
    let said = poll("quickstart has said its last line", HANGS, || {
        std::fs::read_to_string(cluster.beside("q.log")).ok().filter(|said| said.contains("Ctrl-C stops everything"))
    });
    let parts = ["mds3 ", "cs4 ", "mount ", "Type in another terminal", "cairn stat"];
    parts.iter().for_each(|part| assert!(said.contains(part), "{part} is missing: {said}"));
    let source = cluster.beside("source");
    tree::make(&source, size(100, 1000), 1).expect("make the source tree");
    cluster.tool("cp", &["-a", &source.display().to_string(), &cluster.mount().display().to_string()], HANGS);
    let tree = cluster.mount().join("source");
    let file = cluster.mount().join("source");
    let words = |path: &std::path::Path| path.display().to_string();
    cluster.cairn(&["set-attr", "-R", &words(&tree), "replicas=2:1", "tier=1"]).must_succeed("set-attr -R");
    // An entry keeps its directory open, and the mount in use: only its path is kept.
    let below =
        std::fs::read_dir(&file).expect("read the tree").next().expect("it has entries").expect("an entry").path();
    let shown = cluster.cairn(&["get-attr", &words(&below)]).must_succeed("get-attr");
    assert!(shown.contains("replicas=2:1") && shown.contains("tier=1"), "{shown}");
    let mut model = cairn_tests::stamped::Model::new(11);
    model.run_steps(&mut cluster.nbd(), 4096, 300);
    model.flush(&mut cluster.nbd()).expect("flush");
    cluster.stop();
    cluster.start_again();
    let entries = tree::compare(&source, &cluster.mount().join("source"));
    let blocks = model.check_all(&mut cluster.nbd(), false);
    eprintln!("{entries} entries and {blocks} blocks are the same after a stop and a start");
    cluster.stop();
}

#[test]
fn damaged_servers_are_named_and_the_cluster_starts_without_them() {
    let mut cluster = Cluster::start_with_quorum(HANGS);
    let mut model = cairn_tests::stamped::Model::new(13);
    model.run_steps(&mut cluster.nbd(), 4096, 300);
    model.flush(&mut cluster.nbd()).expect("flush");
    cluster.stop();
    let store = |name: &str| cluster.dir().join(name).display().to_string();
    let healthy = cluster.cairn(&["doctor", "cs", &store("cs1"), "--deep"]).must_succeed("doctor of a healthy store");
    assert!(healthy.contains("healthy"), "{healthy}");
    // Both copies of the superblock of one store, and the identity of a metadata server.
    let file = std::fs::File::options().write(true).open(cluster.dir().join("cs2/store")).expect("open the store");
    std::os::unix::fs::FileExt::write_all_at(&file, &vec![0xee; 2 << 20], 0).expect("damage the store");
    std::fs::write(cluster.dir().join("mds3/mds.json"), "{").expect("damage the identity");
    let damaged = cluster.cairn(&["doctor", "cs", &store("cs2")]);
    assert!(damaged.code == 1 && damaged.stdout.contains("DAMAGE"), "{}", damaged.text());

    cluster.start_again();
    let said = std::fs::read_to_string(cluster.beside("q.log")).expect("quickstart has a log");
    let parts =
        ["cs2 does not start", "cairn doctor cs", "cairn cs delete -f", "mds3 does not start", "cairn mds delete 3"];
    parts.iter().for_each(|part| assert!(said.contains(part), "{part} is missing: {said}"));
    let blocks = model.check_all(&mut cluster.nbd(), false);
    model.run_steps(&mut cluster.nbd(), 4096, 100);
    eprintln!("{blocks} blocks are the same without two servers, and more can be written");
    // The servers that do not start have some seconds to say a word.
    let is_degraded = || cluster.json(&["stat"]).is_some_and(|stat| stat["health"] == "degraded").then_some(());
    poll("the cluster is known to be degraded", HANGS, is_degraded);
    cluster.stop();
}

#[test]
fn a_directory_in_use_or_of_something_else_is_refused() {
    let cluster = Cluster::shared();
    let dir = cluster.dir().display().to_string();
    let words = ["quickstart", "--no-mount", "--dir", &dir, "--", "true"];
    cluster.cairn(&words).must_fail("a second quickstart on one directory", 1, "another quickstart runs on");
    let other = cluster.beside("other");
    std::fs::create_dir(&other).and_then(|()| std::fs::write(other.join("file"), "mine")).expect("make a file");
    let words = ["quickstart", "--no-mount", "--dir", &other.display().to_string(), "--", "true"];
    cluster.cairn(&words).must_fail("quickstart on another directory", 1, "is not empty and holds no quickstart");
    assert_eq!(std::fs::read_to_string(other.join("file")).expect("it is still there"), "mine");
}

#[test]
fn a_benchmark_tells_its_figures_beside_those_of_the_machine() {
    let cluster = Cluster::shared();
    let words =
        ["bench", "--rw", "randrw", "--iodepth", "2", "--jobs", "2", "--fsync", "8", "--size", size("16M", "64M")];
    let said = cluster.cairn(&[&words[..], &["--runtime", "1", "-o", "json"]].concat()).must_succeed("bench");
    let outcome: serde_json::Value = serde_json::from_str(&said).expect("the output is JSON");
    for who in ["cairn", "raw", "loopback"] {
        let figures = &outcome[who];
        assert!(figures["iops"].as_f64() > Some(0.0) && figures["p99_us"].as_f64() > Some(0.0), "{who}: {outcome}");
    }
    assert!(outcome["cairn"]["cpu_us"].as_f64() > outcome["cairn"]["cpu_client_us"].as_f64(), "{outcome}");
    assert!(outcome["iops_ratio"].as_f64() > Some(0.0), "{outcome}");
    assert!(outcome["keep_awake"].is_boolean(), "the setting is part of the result: {outcome}");
    let shown = cluster.cairn(&["volume", "list"]).must_succeed("volume list");
    assert!(!shown.contains("bench-"), "nothing is left behind: {shown}");
}

#[test]
fn the_demo_volumes_are_exported_through_iscsi_and_nvme_and_keep_their_data() {
    crate::needs!("qemu-io");
    let scratch = scratch();
    let dir = scratch.path().join("q");
    let against = |script: &str| {
        let mut command = cairn_tests::cluster::whole_quickstart(&dir, "512M");
        run(command.args(["--no-mount", "--", "sh", "-ec", script]), HANGS).must_succeed("quickstart")
    };
    against(r#"qemu-io -f raw -c 'write -P 7 4k 64k' "$CAIRN_ISCSI""#);
    let said = against(
        r#"qemu-io -f raw -c 'read -P 7 4k 64k' "$CAIRN_ISCSI"
           cairn nvme list | grep -F "$CAIRN_NVME_NQN"
           grep -x "serving NVMe/TCP on 127.0.0.1:$CAIRN_NVME_PORT" "$CAIRN_QUICKSTART_DIR/log/nvme.log"
           grep -x "serving NFS on 127.0.0.1:$CAIRN_NFS_PORT" "$CAIRN_QUICKSTART_DIR/log/nfs.log"
           cairn nfs export list | grep '^/ .*loopback only'
           grep CAIRN_ISCSI= "$CAIRN_QUICKSTART_DIR/env"
           cairn volume list"#,
    );
    assert!(said.contains("read 65536/65536") && !said.contains("verification failed"), "{said}");
    assert!(said.contains("demo-iscsi") && said.contains("demo-nvme"), "{said}");
}

#[test]
fn a_single_metadata_server_outlasts_the_state_file_and_its_loss_is_explained() {
    let scratch = scratch();
    let dir = scratch.path().join("q");
    let start = |count: &str, script: &str| {
        let mut command = quickstart(&dir, "512M");
        run(command.args(["--no-mount", "--mds-count", count, "--", "sh", "-ec", script]), HANGS)
    };
    start("2", "true").must_fail("two servers", 2, "1 or 3");
    start("1", "cairn volume create kept 1G").must_succeed("the first start");
    std::fs::remove_file(dir.join("quickstart.json")).expect("lose the state");
    let again = start("3", "cairn volume show kept");
    assert!(again.code == 0 && again.stderr.contains("created with --mds-count 1"), "{again:?}");
    assert!(!dir.join("mds2").exists());
    std::fs::remove_dir_all(dir.join("mds1")).expect("lose the metadata");
    start("1", "true").must_fail("no metadata", 1, "the only copy of the metadata");
}
