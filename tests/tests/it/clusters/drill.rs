//! A site is recovered for a drill while the original runs.

use super::{MIB, Sites};
use cairn_tests::cluster::{self, Cluster};
use cairn_tests::process::{HANGS, poll};
use serde_json::json;

#[test]
#[ignore = "soak"]
fn a_drill_changes_nothing_at_the_peer_of_the_original() {
    let sites = Sites::start(2);
    let original = sites.site(1);
    let peer = sites.site(2);
    let safe = cluster::scratch();
    let secret = safe.path().join("secret").display().to_string();
    let target = safe.path().join("backups").display().to_string();
    std::fs::write(&secret, "a secret of thirty-two bytes or more").expect("write the secret");
    let mut content = original.volume("db", 2 * MIB);
    for line in [
        "volume set db tag.vm=shop",
        "volume rename demo spare",
        "replication create --tag vm=shop --to quickstart2 --every 1h",
        "policy create gold --every 300d --keep last=1 --tag vm=shop --copy-to quickstart2",
        &format!("key create main --file {secret}"),
        &format!("backup target create nas {target} --encrypt main"),
        "backup policy create p --all --every 300d --keep last=1",
    ] {
        original.done(line);
    }
    poll("everything is backed up", HANGS, || (original.run("backup coverage --check").code == 0).then_some(()));
    original.done("backup configuration save");
    original.done("policy run gold");
    poll("the peer has both kinds of points", HANGS, || {
        let newest = original.snapshots("db").pop()?;
        let points = (original.replication("db", "quickstart2")["point"] == *newest).then(|| peer.snapshots("db"))?;
        ["rp-", "auto-gold-"].iter().all(|kind| points.iter().any(|it| it.starts_with(kind))).then_some(())
    });
    let at_peer = || {
        let peers = ["name", "fingerprint"].map(|field| peer.column("peer list", field));
        let addresses = peer.json("peer list")[0]["addresses"].clone();
        (peers, addresses, peer.column("volume list", "name"), peer.snapshots("db"), peer.json("event list --audit"))
    };
    let before = at_peer();
    assert!(before.1.is_array(), "{before:?}");

    let mut drill = Cluster::start_sized(4 * HANGS, "512M");
    let done = |drill: &Cluster, line: &str| drill.cairn(&Vec::from_iter(line.split(' '))).must_succeed(line);
    done(&drill, &format!("backup recover-site {target} --key-file {secret}"));
    drill.run_by_hand("bridge", &["bridge", "--listen", &format!("127.0.0.1:{}", cairn_testkit::reserve_port())]);
    poll("the bridge of the drill is active", HANGS, || (drill.cairn(&["peer", "invite"]).code == 0).then_some(()));
    assert_eq!(drill.json(&["volume", "show", "db"]).expect("the volume")["tags"]["vm"], "shop");
    for noun in ["peer", "replication", "policy"] {
        assert_eq!(drill.json(&[noun, "list"]), Some(json!([])), "{noun}");
    }
    done(&drill, "snapshot create db exercise");
    done(&drill, "volume delete db --no-trash --snapshots --yes");
    assert_eq!(at_peer(), before);

    original.attach("db").write(&mut content, 0..4096);
    original.done("replication sync db");
    peer.assert_content(&format!("db@{}", peer.snapshots("db").pop().expect("a point")), &content);

    original.done("backup create db");
    let take_over = ["backup", "recover-site", &target, "--key-file", &secret, "--take-over"];
    drill.cairn(&take_over).must_fail("a late take-over", 1, "has made backups since this drill");
}
