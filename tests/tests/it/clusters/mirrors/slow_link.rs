//! Mirrors and replications on a link with a limit.

use super::{MIB, Site, Sites};
use cairn_tests::process::{HANGS, poll};
use serde_json::Value;

impl Site<'_> {
    /// Waits until the transfer of a volume has sent something and has more to send.
    fn wait_for_transfer(&self, volume: &str) -> Value {
        let is_running =
            |it: &Value| ["sent_bytes", "remaining_bytes"].iter().all(|key| it["transfer"][key].as_u64() > Some(0));
        poll("a transfer is shown", HANGS, || Some(self.replication(volume, "quickstart2")).filter(is_running))
    }
}

#[test]
fn a_first_copy_keeps_to_the_limit_of_its_link_and_takes_no_snapshot_until_it_is_whole() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    let content = a.volume("vm", 16 * MIB);
    assert_eq!(a.json("peer set quickstart2 --bandwidth-limit 64K")["bandwidth_limit"], 65_536);
    a.done("replication create vm --to quickstart2 --mode sync");
    assert_eq!(a.wait_for_transfer("vm")["state"], "copying");
    b.refused("snapshot create vm half", "only partly copied");

    a.done("peer set quickstart2 --bandwidth-limit 0");
    a.wait_for_mirror("primary", "in-sync", true);
    let verified = a.json("replication verify vm");
    assert!(verified["verifying"] == false && verified["last_verification"]["repaired_bytes"] == 0, "{verified}");
    assert_eq!(a.json("replication verify vm --every 7d")["verify_every_seconds"], 7 * 86_400);
    b.refused("replication verify vm", "run this in the cluster of its primary");
    b.wait_for_mirror("secondary", "in-sync", true);
    b.done("snapshot create vm whole");
    b.assert_content("vm@whole", &content);
}

#[test]
#[ignore = "soak"]
fn a_machine_gets_recovery_points_and_fails_over_while_a_new_disk_has_its_first_copy() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    let root = a.volume("root", MIB);
    a.volume("data", 32 * MIB);
    a.done("volume set root tag.vm=web");
    a.done("replication create --tag vm=web --to quickstart2 --every 10s --bandwidth-limit 128K");
    a.done("replication sync root");
    a.done("volume set data tag.vm=web");
    poll("the rule selects it", HANGS, || (a.column("replication list", "volume").len() == 2).then_some(()));
    a.wait_for_transfer("data");
    let point = || a.replication("root", "quickstart2")["point"].clone();
    let before = point();
    poll("the old disk gets a point", HANGS, || (point() != before).then_some(()));
    assert_eq!(a.replication("data", "quickstart2")["point"], Value::Null);
    b.refused("replication failover --vm web --force", "stay behind: data");
    let outcome = b.run("replication failover --vm web --force --yes");
    assert!(outcome.code == 0 && outcome.stderr.contains("stays behind: data"), "{}", outcome.text());
    b.assert_content("root", &root);
}

#[test]
#[ignore = "soak"]
fn a_running_transfer_follows_a_new_limit_and_is_not_repeated_after_the_trash() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    a.volume("db", 32 * MIB);
    a.done("volume set db tag.dr=yes");
    a.done("replication create --tag dr=yes --to quickstart2 --every 1h --bandwidth-limit 64K");
    a.wait_for_transfer("db");
    a.done("replication create --tag dr=yes --to quickstart2 --bandwidth-limit 0");
    a.wait_for_state("db", "quickstart2", "ok");
    a.done("volume delete db --trash -y");
    poll("the replication has ended", HANGS, || a.column("replication list", "volume").is_empty().then_some(()));
    a.done("volume restore db");
    poll("the rule selects it", HANGS, || (a.column("replication list", "volume").len() == 1).then_some(()));
    let sent = a.wait_for_state("db", "quickstart2", "ok")["total_bytes"].as_u64().expect("a number");
    assert!(sent < MIB as u64, "{sent}");
}
