//! The trash and protected snapshots beside replication and moves.

use super::{MIB, Sites};
use cairn_tests::process::{HANGS, poll};
use serde_json::json;

#[test]
#[ignore = "soak"]
fn the_trash_ends_a_replication_and_a_replica_keeps_its_protected_snapshot() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    for site in [&a, &b] {
        site.done("set-config gen.trash_default=1");
    }
    let content = a.volume("db", MIB);
    a.done("volume set db tag.class=gold");
    a.done("policy create gold --every 300d --keep last=1 --tag class=gold --copy-to quickstart2 --copy-keep last=1");
    let run = || {
        a.done("policy run gold");
        poll("the peer has the newest snapshot", HANGS, || {
            let newest = a.snapshots("db").pop()?;
            b.run("snapshot list db -o json").stdout.contains(&newest).then_some(newest)
        })
    };
    let first = run();
    b.done(&format!("snapshot protect db@{first}"));
    run();
    let third = run();
    poll("the peer has deleted the second", HANGS, || (b.snapshots("db") == [&*first, &*third]).then_some(()));
    b.done(&format!("snapshot unprotect db@{first}"));
    b.refused("volume delete db --trash", "the trash does not take those");

    a.done("volume delete db -y");
    poll("the replication has ended", HANGS, || (a.json("replication list") == json!([])).then_some(()));
    a.done("volume restore db");
    b.assert_content(&format!("db@{}", run()), &content);

    a.done("policy delete gold");
    a.volume("moved", MIB);
    a.done("snapshot create moved s");
    a.done("snapshot protect moved@s");
    a.refused("volume move moved --to quickstart2", "`cairn snapshot unprotect moved@s`");
    poll("the replication has ended", HANGS, || (a.json("replication list") == json!([])).then_some(()));
    b.done("volume delete db --snapshots -y");
    assert_eq!(b.json("volume trash"), json!([]), "a replica is deleted at once");
}
