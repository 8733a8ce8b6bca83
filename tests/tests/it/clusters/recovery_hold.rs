//! The hold after a recovery stops every retention and expiry.

use super::{MIB, Site, Sites};
use cairn_tests::process::{HANGS, poll};
use std::path::Path;

/// All that deletes or unlocks by itself, each with the file below `crates` that asks the guard, and its question.
const GUARDED: [(&str, &str, &str); 17] = [
    ("snapshots of volumes", "services/policy/src/runner.rs", ".deletable("),
    ("copies on a tier", "services/policy/src/copy.rs", "run.delete("),
    ("snapshots of directories", "services/policy/src/directories.rs", ".deletable("),
    ("recovery points and copies in a peer", "services/bridge/src/daemon/rounds.rs", ".deletable("),
    ("recovery points that were sent", "services/bridge/src/daemon/rounds.rs", ".allows_replacement("),
    ("recovery points that a peer prunes", "services/bridge/src/daemon/inbound.rs", ".deletable("),
    ("backups, also of the metadata", "services/backup/src/tasks/prune.rs", ".allows_expiry("),
    ("backups of the configuration", "services/backup/src/configuration/mod.rs", ".allows_expiry("),
    ("the bases of backups of volumes", "services/backup/src/tasks/save.rs", ".allows_replacement("),
    ("the bases of backups of directories", "services/backup/src/tasks/archive/save.rs", ".allows_replacement("),
    ("the files of the metadata's timer", "services/backup/src/metadata_file.rs", ".allows_replacement("),
    ("the agent's backups of the metadata", "services/backup/src/metadata_duty.rs", ".allows_replacement("),
    ("the trash", "volume/admin/src/trash/expiry.rs", ".allows_expiry("),
    ("S3 lifecycle rules", "front/s3/src/lifecycle.rs", "clock::expiry_ms("),
    ("S3 object lock", "front/objects/src/clock.rs", "AgreedClock::expiry_time"),
    ("monthly usage", "volume/records/src/billing/sampler.rs", ".expiry_time("),
    ("sessions and idempotency keys", "services/mgmt/src/app.rs", ".allows_expiry("),
];

/// The calls by which code applies a retention or an expiry.
const EXPIRING_CALLS: [&str; 3] = ["keep.expired(", "::delete_expired(", "rules.is_due("];

fn assert_listed(path: &Path) {
    if path.is_dir() {
        for entry in std::fs::read_dir(path).expect("list the sources") {
            assert_listed(&entry.expect("list the sources").path());
        }
    } else if path.extension().is_some_and(|extension| extension == "rs") && !path.ends_with("tests.rs") {
        let source = std::fs::read_to_string(path).expect("read a source");
        let product = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        let expires = EXPIRING_CALLS.iter().any(|call| product.contains(call));
        let is_listed = GUARDED.iter().any(|(_, file, _)| path.ends_with(file));
        assert!(is_listed || !expires, "{} expires something: ask AgreedClock, and list it here", path.display());
    }
}

#[test]
fn every_retention_and_expiry_is_listed_and_asks_the_guard() {
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).join("../crates");
    for (what, file, question) in GUARDED {
        let source = std::fs::read_to_string(crates.join(file)).expect(file);
        assert!(source.contains(question), "{what}: {file} does not call {question})");
    }
    assert_listed(&crates);
}

/// Listings of what has a retention of one, each with the field that names an item.
const LISTINGS: [(&str, &str); 8] = [
    ("snapshot list kept", "name"),
    ("snapshot list kept.tier0", "name"),
    ("directory snapshot list /kept", "name"),
    ("snapshot list saved", "name"),
    ("directory snapshot list /saved", "name"),
    ("backup list", "id"),
    ("snapshot list sent", "name"),
    ("snapshot list received", "name"),
];

fn list_all(here: &Site<'_>, peer: &Site<'_>) -> Vec<(&'static str, Vec<String>)> {
    let own = LISTINGS.iter().map(|(line, field)| (*line, here.column(line, field)));
    own.chain([("the peer's recovery points", peer.snapshots("sent"))]).collect()
}

fn run_all(here: &Site<'_>, peer: &Site<'_>) {
    for line in ["policy run volumes", "policy run files", "backup policy run saved", "replication sync sent"] {
        here.done(line);
    }
    peer.done("replication sync received");
    here.done("job wait");
}

#[test]
#[ignore = "soak"]
fn no_policy_deletes_anything_until_the_hold_is_released() {
    let sites = Sites::start(2);
    let here = sites.site(1);
    let peer = sites.site(2);
    peer.volume("received", MIB);
    peer.done("replication create received --to quickstart --every 1d --keep 1");
    here.done(&format!("backup target create vault {}", here.root.join("vault").display()));
    for line in [
        "volume create kept 1M --tag class=kept",
        "volume create saved 1M --tag class=saved",
        "volume create sent 1M",
        "directory create /kept",
        "directory create /saved",
        "set-config mds.recovery.hold=1",
        "policy create volumes --every 300d --keep last=1 --tag class=kept --copy-to-tier 0 --copy-keep last=1",
        "policy create files --every 300d --keep last=1 --directory /kept",
        "backup policy create saved --every 300d --keep last=1 --tag class=saved --directory /saved",
        "replication create sent --to quickstart2 --every 1d --keep 1",
    ] {
        here.done(line);
    }
    run_all(&here, &peer);
    let first = list_all(&here, &peer);
    run_all(&here, &peer);
    run_all(&here, &peer);
    for ((what, old), (_, new)) in first.iter().zip(list_all(&here, &peer)) {
        assert!(!old.is_empty() && new.len() > old.len(), "{what}: {old:?}, then {new:?}");
        assert!(old.iter().all(|name| new.contains(name)), "{what}: {old:?}, then {new:?}");
    }
    for what in [
        "snapshots of policy volumes",
        "snapshots of policy files",
        "backups of policy saved",
        "points of sent",
        "points of received",
    ] {
        here.refused("set-config mds.recovery.hold=0", what);
    }
    here.api().patch("/config", serde_json::json!({"values": {"mds.recovery.hold": 0}})).expect(409);
    here.done("set-config mds.recovery.hold=0 --yes");
    run_all(&here, &peer);
    for (index, (what, old)) in first.iter().enumerate() {
        poll(what, HANGS, || list_all(&here, &peer)[index].1.iter().all(|name| !old.contains(name)).then_some(()));
    }
}
