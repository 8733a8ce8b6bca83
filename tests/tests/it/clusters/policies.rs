//! Snapshot policies.

use super::{MIB, Site, Sites};
use cairn_tests::process::{HANGS, poll};
use serde_json::{Value, json};
use std::io::Read;
use std::process::Stdio;

/// The management service runs the policy `files`, which has the directories `/srv/a,b` and `/gone`.
fn a_missing_directory_fails_alone(site: &Site<'_>) {
    let api = site.api();
    let info = || api.get("/policies/files").expect(200);
    let first =
        poll("both directories have had a run", HANGS, || Some(info()).filter(|it| !it["directories"][1].is_null()));
    assert_eq!(first["policy"]["directories"], json!(["/srv/a,b", "/gone"]));
    assert!(first["status"]["volumes"] == 0 && first["status"]["error"].is_null(), "{first}");
    site.done("directory snapshot create /srv/a,b mine");
    let taken = site.json("directory snapshot list /gone");
    site.done(&format!("directory snapshot delete /gone {} --yes", taken[0]["name"].as_str().expect("a name")));
    site.done("directory delete /gone");

    let run = api.post("/policies/files/run", json!({})).expect(200);
    let error = "directory /gone: directory \"/gone\" does not exist";
    assert_eq!((&run["errors"], &info()["status"]["error"]), (&json!([error]), &json!(error)));
    let left = site.done("directory snapshot list /srv/a,b");
    let newest = run["created"][0].as_str().and_then(|it| it.strip_prefix("/srv/a,b@")).expect("a new snapshot");
    assert!(left.contains("mine") && left.contains(newest) && left.matches("auto-files-").count() == 1, "{left}");
    let metrics = crate::metrics::page_with(&api, "cairn_policy_failing");
    assert!(metrics.contains("cairn_policy_failing{policy=\"files\"} 1"));
    assert!(metrics.contains("cairn_policy_directory_failing{policy=\"files\",path=\"/srv/a,b\"} 0"));
    site.done("policy create nested --keep daily=1 --directory /srv");
    assert!(site.done("policy run nested").contains("/srv@auto-nested-"));
    site.refused("policy create two --keep daily=1 --directory /a,/b", "give each by itself");
}

/// The policy `by-template` keeps one snapshot of the volume `other`.
fn a_snapshot_that_is_being_read_does_not_expire(site: &Site<'_>, content: &[u8]) {
    let snapshot = site.snapshots("other").remove(0);
    let mut export = site.command(&format!("volume export other@{snapshot} -"));
    let mut export = export.stdout(Stdio::piped()).spawn().expect("start the export");
    let mut pipe = export.stdout.take().expect("a pipe");
    let mut image = vec![0];
    pipe.read_exact(&mut image).expect("the export begins");
    site.done("policy run by-template");
    assert!(site.snapshots("other").contains(&snapshot));
    pipe.read_to_end(&mut image).expect("read the image");
    assert!(export.wait().expect("wait").success() && image == content);
    site.done("policy run by-template");
    assert_eq!(site.snapshots("other").len(), 1);
}

#[test]
fn a_policy_cuts_groups_keeps_its_count_and_copies_to_a_tier_and_a_peer() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    b.done("template create fast tier=0");
    let mut content = a.volume("root", 4 * MIB);
    for line in [
        "template create fast tier=0",
        "volume set root tag.vm=web tag.class=gold",
        "volume create data 1M --tag vm=web --tag class=gold --template fast",
        "volume create other 1M --template fast",
        "snapshot create root mine",
        "directory create -p /srv/a,b",
        "directory create /gone",
        "policy create files --every 300d --keep last=1 --directory //srv/a,b/ --directory /gone",
        "policy create gold --every 300d --keep last=2 --tag class=gold --copy-to quickstart2 --copy-keep last=3",
        "policy create by-template --every 300d --keep last=1 --template fast --copy-to-tier 1 --copy-keep last=2",
    ] {
        a.done(line);
    }
    let api = a.api();
    poll("the management service has run each policy", HANGS, || {
        api.list("/policies").iter().all(|it| !it["status"].is_null()).then_some(())
    });
    let mut of_data = a.snapshots("data");
    of_data.sort();
    assert_eq!(a.snapshots("root")[1..], of_data[1..], "one instant, one name");
    assert!(of_data[0].starts_with("auto-by-template-"), "both of its policies apply: {of_data:?}");
    assert!(of_data[1].starts_with("auto-gold-") && a.snapshots("demo").is_empty());
    assert!(a.snapshots("other")[0].starts_with("auto-by-template-"));

    let doubtful = a.run("policy create typo --keep daily=1 --template fats --copy-to-tier 3").stderr;
    assert!(doubtful.contains("no template `fats`") && doubtful.contains("no chunk server is in tier 3"), "{doubtful}");
    assert!(a.run("policy create idle --keep daily=1").stderr.contains("applies to no volume"));
    // A run waits for another one that is copying.
    std::thread::scope(|scope| [0; 3].map(|_| scope.spawn(|| a.done("policy run by-template"))).len());

    a.refused("policy create rival --keep daily=1 --tag vm --copy-to quickstart2", "policy `gold` copies it to peer");
    // Its name comes before `gold`, whose copies go on.
    a.done("volume set data tag.team=shop");
    a.done("policy create adhoc --every 300d --keep last=1 --tag team=shop");
    let mut disk = a.attach("root");
    for round in 0..3 {
        disk.write(&mut content, round * MIB..round * MIB + 8192);
        a.done("policy run gold");
        let newest = a.snapshots("root").pop();
        poll("the peer has the snapshot", HANGS, || {
            (a.replication("root", "quickstart2")["point"].as_str() == newest.as_deref()).then_some(())
        });
    }
    let ours = a.snapshots("root");
    assert_eq!((ours.len(), ours[0].as_str()), (3, "mine"), "{ours:?}");
    let theirs = poll("the peer keeps three", HANGS, || Some(b.snapshots("root")).filter(|it| it.len() == 3));
    assert_eq!(theirs[1..], ours[1..]);
    b.assert_content(&format!("root@{}", ours[2]), &content);

    let points =
        || Vec::from_iter(api.list("/backup-coverage").into_iter().filter(|it| it["recovery_peer"] == "quickstart2"));
    let is_shared = |all: &Vec<Value>| {
        all.len() == 2 && all.iter().all(|it| it["recovery_point_ns"] == all[0]["recovery_point_ns"])
    };
    poll("both disks have the newest point", HANGS, || {
        Some(points()).filter(|all| is_shared(all) && all[1]["recovery_point_ns"] == all[1]["last_snapshot_ns"])
    });
    a.done("volume create swap 1M --tag vm=web");
    assert!(points().is_empty());
    assert!(a.run("backup coverage").stderr.contains("has no recovery point of swap"));

    let mut small = vec![0; MIB];
    for _ in 0..2 {
        a.attach("other").write(&mut small, 4096..65536);
        assert_eq!(api.post("/policies/by-template/run", json!({})).expect(200)["errors"], json!([]));
    }
    let copies = a.snapshots("other.tier1");
    assert_eq!((copies.len(), &copies[1..]), (2, &a.snapshots("other")[..]));
    assert_eq!(a.json("volume info other.tier1")["tier"], 1);
    a.assert_content(&format!("other.tier1@{}", copies[1]), &small);
    a.assert_locked("other.tier1");
    assert!(
        crate::metrics::page_with(&api, "cairn_policy_volumes").contains("cairn_policy_volumes{policy=\"gold\"} 2")
    );

    a_snapshot_that_is_being_read_does_not_expire(&a, &small);
    a_missing_directory_fails_alone(&a);

    let tenant = api.post("/tokens", json!({"name": "tenant", "role": "operator", "tag": "tenant=a"})).expect(201);
    let tenant = api.with_token(tenant["token"].as_str().expect("a token"));
    let reserved = tenant.post("/volumes", json!({"name": ".incoming-1-tier1", "size": MIB}));
    reserved.expect_problem(400, "invalid");
    assert!(reserved.text.contains("reserved"), "{}", reserved.text);

    a.refused("policy set gold --copy-to nowhere", "no peer `nowhere`");
    a.run("policy set gold --every 5s").must_fail("a short interval", 2, "10 s");
    a.done("policy delete gold");
    assert_eq!(a.snapshots("root"), ours);

    api.post("/policies", json!({"name": "rest", "keep": {"monthly": 2}, "default": true})).expect(201);
    let created = a.done("policy run rest");
    assert!(created.contains("demo@auto-rest-") && created.contains("other@auto-rest-"), "{created}");
    a.refused("policy create second --keep daily=1 --default", "`rest` is the default already");

    b.done("replication failover root --force --alone");
    b.done("policy create gold --every 300d --keep last=1 --tag class=gold");
    poll("the peer's policy has run", HANGS, || (!b.api().list("/policies")[0]["status"].is_null()).then_some(()));
    b.done("policy run gold");
    let after = b.snapshots("root");
    assert!(after.starts_with(&theirs), "a policy keeps what another cluster took: {after:?}");
}

#[test]
#[ignore = "soak"]
fn the_default_yields_its_copies_only_with_consent_and_a_peer_keeps_the_copy_that_is_read() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    let content = a.volume("db", 4 * MIB);
    a.done("volume set db tag.class=gold");
    let copy = |policy: &str| {
        poll("the policy has had its first run", HANGS, || {
            a.api().get(&format!("/policies/{policy}")).expect(200)["status"].is_object().then_some(())
        });
        a.done(&format!("policy run {policy}"));
        let newest = a.snapshots("db").pop().expect("a snapshot");
        poll("the peer has the snapshot", HANGS, || {
            (a.replication("db", "quickstart2")["point"] == *newest).then_some(())
        });
        newest
    };
    a.done("policy create standard --every 300d --keep last=1 --default --copy-to quickstart2");
    a.done("policy create local --every 300d --keep last=1 --tag class=gold");
    copy("standard");
    poll("the other policy has run", HANGS, || a.api().list("/policies")[0]["status"].is_object().then_some(()));
    let first = copy("standard");

    let mut reader = b.attach(&format!("db@{first}"));
    let second = copy("standard");
    copy("standard");
    poll("the peer prunes", HANGS, || (!b.snapshots("db").contains(&second)).then_some(()));
    assert!(b.snapshots("db").contains(&first));
    reader.assert_content(&content);
    drop(reader);
    let last = copy("standard");
    poll("the copy expires after its reader", HANGS, || (b.snapshots("db") == [last.clone()]).then_some(()));

    let gold = "policy create gold --every 300d --keep last=1 --tag class=gold --copy-to quickstart2";
    a.refused(gold, "copies by policy standard in peer quickstart2");
    a.done(&format!("{gold} --yes"));
    assert!(copy("gold").starts_with("auto-gold-") && b.snapshots("db").contains(&last));
    assert!(a.done("policy run standard").contains("db@auto-standard-"));
}
