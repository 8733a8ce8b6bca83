//! What an idle cluster costs its metadata servers.

use crate::metrics::reports;
use cairn_metrics::gauge;
use cairn_service::Handle;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{HANGS, poll};
use cairn_types::InodeId;
use cairn_wire::mds::{InodeKind, MdsRequest};
use std::ops::Range;

/// Longer than a round of the agent that seals volumes.
const WINDOW_MS: u64 = 6000;
/// Commits and reads in ten seconds. A slow machine only has fewer.
const COMMITS_MAX: u64 = 15;
const READS_MAX: u64 = 300;

/// Commits and reads of all metadata servers so far, and the uptime of the first.
fn totals(handle: &Handle) -> Option<[u64; 3]> {
    let servers: Vec<_> = reports(handle).into_values().filter(|it| it.gauges.contains_key(gauge::READS)).collect();
    let sum = |name: &str| servers.iter().map(|report| report.gauges[name]).sum();
    (servers.len() == 3).then(|| [sum(gauge::COMMITS), sum(gauge::READS), servers[0].gauges[gauge::UPTIME_MS]])
}

/// Waits for a window in which the cluster keeps to the limits.
fn await_rest(handle: &Handle, size: &str) {
    let mut before = poll("the metadata servers report", HANGS, || totals(handle));
    poll(&format!("the cluster with {size} comes to rest"), HANGS, || {
        let now = totals(handle).filter(|now| now[2] >= before[2] + WINDOW_MS)?;
        let [commits, reads] = [0, 1].map(|at| (now[at] - before[at]) * 10_000 / (now[2] - before[2]));
        eprintln!("{size}: {commits} commits and {reads} reads in ten seconds");
        before = now;
        (commits <= COMMITS_MAX && reads <= READS_MAX).then_some(())
    });
}

/// Adds an erasure-coded volume and ten files for each number.
fn add(cluster: &Cluster, handle: &Handle, numbers: Range<u32>) {
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    for number in numbers {
        cluster.cairn(&["volume", "create", &format!("v{number}"), "1G", "--encoding", "2+1"]).must_succeed("create");
        for name in (0..10).map(|file| format!("{number}.{file}").into_bytes()) {
            let parent = InodeId::ROOT;
            let kind = InodeKind::File;
            let create = MdsRequest::Create { parent, name, kind, mode: 0o644, uid: 0, gid: 0, rdev: 0, lease: false };
            runtime.block_on(handle.call(create)).expect("create a file");
        }
    }
}

#[test]
#[ignore = "soak"]
fn commits_and_reads_of_an_idle_cluster_do_not_grow_with_its_volumes_and_files() {
    let cluster = Cluster::start_with_archive(HANGS);
    let handle = Handle::spawn(cluster.client_config()).expect("connect");
    add(&cluster, &handle, 0..1);
    await_rest(&handle, "1 volume");
    // Two reads for each of them in every round would add 250 to the 170 or so of a small cluster.
    add(&cluster, &handle, 1..64);
    await_rest(&handle, "64 volumes");
    handle.shutdown().expect("close");
}
