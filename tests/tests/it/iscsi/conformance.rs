//! The conformance suite of libiscsi, `iscsi-test-cu`.

use super::{Gateway, cluster_without_gateway, export, iscsi};
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{self, HANGS};

/// Features that the target does not offer.
const NOT_OFFERED: [&str; 8] = [
    "ExtendedCopy.",
    "ReceiveCopyResults.",
    "Sanitize.",
    "WriteAtomic16.",
    "PreventAllow.",
    "StartStopUnit.Simple",
    "WriteSame10.ZeroBlocks",
    "WriteSame16.ZeroBlocks",
];
/// Cases that need a LUN with the sector size 512e.
const NEED_512E: [&str; 5] = [
    "CompareAndWrite.InvalidDataOutSize",
    "WriteSame10.UnmapUnaligned",
    "WriteSame10.InvalidDataOutSize",
    "WriteSame16.UnmapUnaligned",
    "WriteSame16.InvalidDataOutSize",
];
const NEEDS_READ_ONLY: &str = "ReadOnly.ReadOnlySBC";

/// Runs cases, of which none may fail. Returns how many passed and the names of those that were skipped, which the
/// suite's own summary counts as passed.
fn run(cluster: &Cluster, cases: &str, urls: &[String]) -> (usize, Vec<String>) {
    let outcome = process::run(cluster.command("iscsi-test-cu").args(["-d", "-t", cases]).args(urls), 3 * HANGS);
    let output = outcome.must_succeed("iscsi-test-cu");
    let mut passed = 0;
    let mut skipped = Vec::new();
    for suite in output.split("\nSuite: ").skip(1) {
        let name = suite.lines().next().unwrap_or_default();
        for case in suite.split("\n  Test: ").skip(1) {
            assert!(case.contains("passed"), "{name}.{case}");
            if case.contains("[SKIPPED]") {
                skipped.push(format!("{name}.{}", case.split(' ').next().unwrap_or_default()))
            } else {
                passed += 1
            }
        }
    }
    (passed, skipped)
}

#[test]
#[ignore = "soak"]
fn the_suite_of_libiscsi_fails_nothing_and_skips_only_what_is_not_offered() {
    if !process::have_tools(&["iscsi-test-cu"]) {
        return;
    }
    let mut cluster = cluster_without_gateway();
    let iqn = export(&cluster, "suite", "64M");
    iscsi(&cluster, "lun-add -t suite -l 2 -s 8M --sector-size 512e");
    iscsi(&cluster, "lun-add -t suite -l 3 -s 8M --read-only");
    let holder = Gateway::start(&mut cluster);
    let forwarder = Gateway::start(&mut cluster);
    let (passed, mut skipped) = run(&cluster, "ALL", &[holder.url(&iqn, 1), forwarder.url(&iqn, 1)]);
    eprintln!("{passed} cases passed and {} were skipped", skipped.len());
    let expected = NOT_OFFERED.iter().chain(&NEED_512E).chain([&NEEDS_READ_ONLY]);
    skipped.retain(|name| !expected.clone().any(|prefix| name.starts_with(prefix)));
    assert!(skipped.is_empty() && passed >= 185, "{passed} passed; skipped without a reason: {skipped:?}");
    for (case, lun) in NEED_512E.map(|case| (case, 2)).into_iter().chain([(NEEDS_READ_ONLY, 3)]) {
        assert_eq!(run(&cluster, &format!("ALL.{case}"), &[forwarder.url(&iqn, lun)]), (1, Vec::new()), "{case}");
    }
}
