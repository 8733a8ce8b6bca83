//! A recovery of the metadata puts no old permission and no old deletion in force.

use super::*;
use cairn_tests::api::Api;
use serde_json::json;

#[track_caller]
fn done(cluster: &Cluster, line: &str) -> String {
    cluster.cairn(&Vec::from_iter(line.split(' '))).must_succeed(line)
}

/// Loses all metadata servers, and recovers from a backup alone.
fn recover(cluster: &mut Cluster, backup: &str) {
    cluster.kill_everything();
    let dir = cluster.dir().display().to_string();
    let state: Value = std::fs::read_to_string(format!("{dir}/quickstart.json")).expect("read").parse().expect("JSON");
    (1..=3).for_each(|number| drop(std::fs::remove_dir_all(format!("{dir}/mds{number}"))));
    let servers = ["cs1", "cs2", "cs3", "cs4"];
    let sources = servers.map(|label| format!("{dir}/{label}")).join(" ");
    let port = &state["mds_ports"][0];
    done(cluster, &format!("metadata recover -r {dir}/mds1 -a 127.0.0.1:{port} --from-backup {backup} {sources}"));
    ["mds1"].iter().chain(&servers).for_each(|label| cluster.restart(label));
    cluster.stat();
}

#[test]
#[ignore = "soak"]
fn recovered_permissions_wait_for_an_operator_and_the_recovered_trash_stays() {
    let mut cluster = Cluster::start(HANGS);
    let ann = S3::first(&mut cluster);
    ann.put("/web", b"").ok();
    ann.allow_public("web");
    ann.send("PUT", "/web?acl", &[("x-amz-acl", "public-read")], b"").ok();
    ann.put("/web/index", b"text").ok();
    ann.anonymous().get("/web").ok();
    let backup = cluster.beside("metadata").display().to_string();
    for line in [
        "token create old --role admin",
        "token create kept --role viewer",
        "iscsi create -n lun",
        "iscsi start -t lun",
        "nvme create ns --start",
        "nfs export create /",
        "directory create /gone",
        "nfs export create /gone",
        "volume create orders 1M",
        "volume delete orders --keep-for 1h",
        &format!("metadata backup {backup}"),
    ] {
        done(&cluster, line);
    }
    let late = "late".repeat(100_000);
    ann.put("/web/late", late.as_bytes()).ok();
    ann.put("/new", b"").ok();
    ann.put("/new/late", late.as_bytes()).ok();
    recover(&mut cluster, &backup);
    let ann = ann.start(&mut cluster, "s3", &[]);
    cluster.run_by_hand("agent", &["agent"]);
    let api = Api::start(&mut cluster, "mgmt2");

    let list = |line: &str| cluster.json(&Vec::from_iter(line.split(' '))).expect(line);
    let trashed = list("volume trash")[0].clone();
    assert!(trashed["name"] == "orders" && trashed["expires_ns"].is_null(), "{trashed}");
    ann.get("/web/index").fails(403, "InvalidAccessKeyId");
    ann.anonymous().get("/web").fails(403, "AccessDenied");
    assert!(list("token list")[0].is_null() && list("nfs export list")[0].is_null());
    assert_eq!(list("nvme list")[0]["running"], false);
    assert!(done(&cluster, "iscsi list").contains("stopped"));

    let stopped = list("metadata stopped");
    let is_old = |it: &&Value| it["details"].as_str().is_some_and(|it| it.contains("name=old"));
    let old = stopped.as_array().and_then(|all| all.iter().find(is_old)).expect("the old token");
    let token = list("token create rescue --role admin");
    let api = api.with_token(token["token"].as_str().expect("a token"));
    assert_eq!(api.list("/stopped-permissions").len(), stopped.as_array().expect("a list").len());
    let metrics = crate::metrics::page_with(&api, "cairn_stopped_permissions");
    assert!(metrics.contains("cairn_stopped_permissions{kind=\"iscsi\"} 1"), "{metrics}");
    api.with_role("operator").post("/stopped-permissions/resume", json!({"all": true})).expect(403);
    api.post("/stopped-permissions/resume", json!({})).expect(400);
    api.post("/stopped-permissions/discard", json!({"ids": ["token", "s3-key"]})).expect(409);
    done(&cluster, &format!("metadata discard {}", old["id"].as_str().expect("an id")));
    api.post("/stopped-permissions/discard", json!({"ids": [old["id"]]})).expect(404);
    api.post("/stopped-permissions/resume", json!({"ids": ["s3-key"]})).expect(204);
    assert_eq!(ann.get("/web/index").ok().text(), "text");
    assert!(ann.get("/web/late").ok().text() == late);
    let found = poll("the new bucket is back", HANGS, || {
        let buckets = list("s3 bucket list");
        let names = buckets.as_array()?.iter().filter_map(|bucket| bucket["name"].as_str());
        names.map(str::to_owned).find(|name| name.starts_with("recovered-"))
    });
    ann.get(&format!("/{found}")).fails(403, "AccessDenied");
    done(&cluster, &format!("s3 bucket set-owner {found} ann"));
    assert!(ann.get(&format!("/{found}/late")).ok().text() == late);
    assert!(!done(&cluster, "volume list").contains("recovered"));
    ann.anonymous().get("/web").fails(403, "AccessDenied");
    let handle = cairn_service::Handle::spawn(cluster.client_config()).expect("connect");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    done(&cluster, "nfs export create /gone");
    poll("the agent has forgotten the stopped export", HANGS, || {
        let left = runtime.block_on(handle.store().list::<cairn_admin::locks::Mark>("stopped/nfs/"));
        (left.expect("list the records").len() == 1).then_some(())
    });
    done(&cluster, "nfs export delete /gone");
    done(&cluster, "metadata resume --all");
    assert!(!done(&cluster, "nfs export list").contains("/gone"));
    ann.anonymous().get("/web").ok();
    let tokens = done(&cluster, "token list");
    assert!(tokens.contains("kept") && !tokens.contains("old"), "{tokens}");
    assert!(list("metadata stopped")[0].is_null() && list("nfs export list")[0]["path"] == "/");
    assert!(list("nvme list")[0]["running"] == true && !done(&cluster, "iscsi list").contains("stopped"));
}

#[test]
#[ignore = "soak"]
fn a_split_and_a_lock_that_the_recovered_metadata_lack_still_hold() {
    let mut cluster = Cluster::start(HANGS);
    let ann = S3::first(&mut cluster);
    ann.put("/old", b"").ok();
    let keys = Vec::from_iter((0..20).map(|number| format!("{number:02}")));
    keys.iter().for_each(|key| drop(ann.put(&format!("/old/{key}"), key.repeat(9000)).ok()));
    let backup = cluster.beside("metadata").display().to_string();
    done(&cluster, &format!("metadata backup {backup}"));
    done(&cluster, "s3 split --shards 4");
    let is_split = |cluster: &Cluster| cluster.json(&["s3", "status"]).filter(|status| status["shards_served"] == 4);
    poll("the shards are split", HANGS, || is_split(&cluster));
    ann.send("PUT", "/ledger", &[("x-amz-bucket-object-lock-enabled", "true")], b"").ok();
    let checksum = ("content-md5", "ndTkYSaMgDT1yFZOFVxnpg==");
    ann.send("PUT", "/ledger/year", &[("x-amz-object-lock-legal-hold", "ON"), checksum], b"x").ok();
    recover(&mut cluster, &backup);
    done(&cluster, "metadata resume --all");
    let ann = ann.start(&mut cluster, "s3", &[]);
    poll("the split is completed", HANGS, || is_split(&cluster));
    assert_eq!(ann.get("/old?list-type=2").ok().all("Key"), keys);
    keys.iter().for_each(|key| assert!(ann.get(&format!("/old/{key}")).ok().text() == key.repeat(9000)));
    let found = poll("the new bucket is back", HANGS, || {
        let buckets = cluster.json(&["s3", "bucket", "list"])?;
        buckets.as_array()?.iter().filter_map(|it| it["name"].as_str()).find(|it| *it != "old").map(str::to_owned)
    });
    cluster.cairn(&["s3", "bucket", "delete", &found, "--yes"]).must_fail("a locked version", 1, "lock");
}
