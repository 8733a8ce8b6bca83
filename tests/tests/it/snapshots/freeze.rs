//! Snapshots and backups of a frozen guest. A hook stands for the guest of the volume `demo`.

use super::{done, json};
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{HANGS, poll};
use std::os::unix::fs::PermissionsExt;

/// Installs a hook that logs its calls, with `on_freeze` as its last line when it freezes.
fn set_hook(cluster: &Cluster, on_freeze: &str) {
    let path = cluster.dir().join("etc/freeze-hook");
    let script = format!("#!/bin/sh\necho \"$*\" >>\"$0.log\"\n[ $1 = freeze ] || exit 0\n{on_freeze}\n");
    std::fs::write(&path, script).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
    std::fs::write(path.with_extension("log"), "").unwrap();
}

fn calls(cluster: &Cluster) -> String {
    std::fs::read_to_string(cluster.dir().join("etc/freeze-hook.log")).unwrap()
}

#[test]
fn a_guest_is_frozen_for_snapshots_and_backups_and_is_thawed_whatever_happens() {
    let cluster = Cluster::start(3 * HANGS);
    cluster.nbd().write_at(&[1; 4096], 0).unwrap();
    done(&cluster, "volume set demo tag.vm=web");
    done(&cluster, &format!("backup target add nas {}", cluster.beside("nas").display()));
    let has_agent = || cluster.stat()["clients"].as_array().unwrap().iter().any(|client| client["purpose"] == "agent");
    poll("the agent runs", HANGS, || has_agent().then_some(()));
    let round = "freeze web demo\nthaw web demo\n";
    let is_frozen = |name: &str| json(&cluster, &format!("snapshot show {name}"))["guest_frozen"] == true;

    set_hook(&cluster, "true");
    std::thread::scope(|scope| {
        scope.spawn(|| done(&cluster, "snapshot create --freeze demo first"));
        done(&cluster, "backup create --freeze demo");
    });
    assert_eq!(calls(&cluster), round.repeat(2), "two freezes do not overlap");
    assert!(is_frozen("demo@first"));

    let hung = ("hung", "sleep 600".to_owned(), "no answer");
    let failed = ("failed", "echo no guest agent; exit 1".to_owned(), "no guest agent");
    let killed = ("killed", format!("kill -9 {}", cluster.processes()["agent"]), "crash-consistent");
    for (name, on_freeze, reason) in [hung, failed, killed] {
        set_hook(&cluster, &on_freeze);
        let outcome = cluster.cairn(&["snapshot", "create", "--freeze", "demo", name]);
        outcome.must_fail(name, 1, reason);
        poll("the guest is thawed", HANGS, || (calls(&cluster) == round).then_some(()));
        assert!(!is_frozen(&format!("demo@{name}")));
    }
}
