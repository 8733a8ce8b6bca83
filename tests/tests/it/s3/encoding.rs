//! A store with an erasure coding scheme.

use super::*;
use cairn_tests::api::Api;
use serde_json::json;

const MIB: usize = 1 << 20;

/// The store's volumes whose name has this part.
fn volumes(api: &Api, part: &str) -> Vec<Value> {
    let names =
        api.list("/volumes?search=.cairn-s3-").into_iter().filter_map(|it| it["name"].as_str().map(str::to_owned));
    let replies = names.filter(|name| name.contains(part)).map(|name| api.get(&format!("/volumes/{name}")));
    replies.filter(|reply| reply.status == 200).map(|reply| reply.json()).collect()
}

fn await_segments(api: &Api, encoding: Option<&str>, sealed: usize) {
    poll(&format!("{sealed} bytes are sealed as {encoding:?}"), HANGS, || {
        let status = api.get("/s3").expect(200);
        let segments = volumes(api, "segment");
        let found: u64 = segments.iter().filter_map(|it| it["sealed_bytes"].as_u64()).sum();
        let has_scheme = segments.iter().all(|it| it["encoding"].as_str() == encoding);
        (status["shards_converting"] == 0 && has_scheme && found == sealed as u64).then_some(())
    });
}

#[test]
fn a_store_in_use_is_erasure_coded_survives_failures_and_returns_space() {
    let mut cluster = Cluster::start_wide(4 * HANGS, 5);
    let s3 = S3::first(&mut cluster);
    let api = Api::of(&cluster);
    let used = |cluster: &Cluster| cluster.stat()["used"].as_u64().expect("bytes") as usize;
    let stripes = |field: &str| api.get("/cluster").expect(200)["stripes"][field].as_u64().expect(field) as usize;
    let put = |s3: &S3, n: u64| drop(s3.put(&format!("/coded/{n}"), pattern(n, 3 * MIB)).ok());
    let check =
        |s3: &S3, n: u64| assert!(s3.get(&format!("/coded/{n}")).ok().body == pattern(n, 3 * MIB), "object {n}");
    let refused = cluster.cairn(&["s3", "set", "--encoding", "5+2"]);
    refused.must_fail("too many shards", 1, "needs 7 failure domains (hosts), but the cluster has 5");
    api.patch("/s3", json!({"replicas": "6"})).expect_problem(409, "refused");
    api.patch("/s3", json!({"encoding": "3"})).expect_problem(400, "invalid");
    api.with_role("operator").patch("/s3", json!({"encoding": "3+2"})).expect_problem(403, "forbidden");
    assert_eq!(api.patch("/s3", json!({"replicas": "2"})).expect(200)["encoding"], Value::Null);
    s3.put("/coded", "").ok();
    (0..6).for_each(|n| put(&s3, n));
    assert!(volumes(&api, "segment").iter().all(|it| it["replicas"].as_str().is_some_and(|it| it.starts_with('2'))));

    assert_eq!(cluster.json(&["s3", "set", "--encoding", "3+2"]).expect("set")["encoding"], "3+2");
    (0..6).for_each(|n| check(&s3, n));
    await_segments(&api, Some("3+2"), 18 * MIB);
    assert!(volumes(&api, "index").iter().all(|it| it["replicas"] == "3:2" && it["encoding"].is_null()));

    // A new segment is replicated until it is closed, here by a change of its owner.
    (6..8).for_each(|n| put(&s3, n));
    assert!(volumes(&api, "segment").iter().any(|it| it["replicas"] == "3:2" && it["encoding"].is_null()));
    assert!(cluster.stop_by_hand("s3").success());
    let s3 = s3.start(&mut cluster, "s3", &[]);
    await_segments(&api, Some("3+2"), 24 * MIB);
    cluster.kill("cs1");
    (0..8).for_each(|n| check(&s3, n));
    cluster.restart("cs1");
    cluster.wait_until_healthy(HANGS);

    let before = used(&cluster);
    (1..8).for_each(|n| drop(s3.delete(&format!("/coded/{n}")).ok()));
    poll("the deleted objects return their shards", HANGS, || {
        // The segment of the last object is kept if that is half of it.
        (stripes("data_bytes") <= 6 * MIB && used(&cluster) + 25 * MIB < before).then_some(())
    });
    s3.put("/coded/text", vec![b'a'; 8 * MIB]).ok();
    assert_eq!(api.patch("/s3", json!({"compression": "zstd"})).expect(200)["compression"], "zstd");
    poll("the text takes an eighth", HANGS, || {
        let compressed = api.get("/space").expect(200)["compressed"].clone();
        (compressed["before_bytes"].as_u64()? >= compressed["after_bytes"].as_u64()? + 7 * MIB as u64).then_some(())
    });
    assert!(s3.get("/coded/text").ok().body == vec![b'a'; 8 * MIB]);
    cluster.json(&["s3", "set", "--compression", "none"]).expect("set");
    api.patch("/s3", json!({"replicas": "3"})).expect(200);
    await_segments(&api, None, 0);
    check(&s3, 0);
    poll("no stripe group is left", HANGS, || (stripes("groups") == 0).then_some(()));
}

#[test]
#[ignore = "soak"]
fn the_encoding_of_a_template_applies_to_the_store_but_not_to_its_index() {
    let mut cluster = Cluster::start(4 * HANGS);
    cluster.cairn(&["template", "create", "cold", "encoding=2+1"]).must_succeed("a template");
    let first = S3::first(&mut cluster);
    let s3 = first.start(&mut cluster, "s3b", &["--shards", "1", "--template", "cold"]);
    let api = Api::of(&cluster);
    s3.put("/cold", "").ok();
    assert_eq!(api.get("/s3").expect(200)["encoding"], "2+1");
    let indexes = volumes(&api, "index");
    assert!(indexes.len() == 1 && indexes[0]["encoding"].is_null(), "{indexes:?}");
}
