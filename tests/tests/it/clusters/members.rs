//! The multi-cluster mode of the API and of the targets.

use super::{MIB, Site, Sites};
use cairn_nvme::initiator::{Host, Options};
use cairn_tests::process::{HANGS, poll};
use serde_json::{Value, json};

/// A maintenance run of `b` is a job there, and none for its member `a`.
fn check_that_maintenance_is_hidden(a: &Site<'_>, b: &Site<'_>) {
    const ID: u64 = 1_800_000_000_000_000;
    let run = json!({
        "id": "1", "operation": "upgrade", "state": "succeeded", "host": "h", "started_ns": ID * 1000,
        "ended_ns": ID * 1000, "log": ["restarting h"], "error": null,
    });
    b.put_record("hosts/maintenance/runs/upgrade", run);
    assert_eq!(b.json(&format!("job show {ID}"))["step"], "restarting h");
    assert!(b.column("job list", "kind").contains(&"upgrade".to_owned()));
    assert!(!a.column("cluster cmd quickstart2 job list", "kind").contains(&"upgrade".to_owned()));
    a.refused(&format!("cluster cmd quickstart2 job show {ID}"), &format!("job {ID}"));
    let api = a.api();
    assert!(api.list("/jobs?cluster=quickstart2").iter().all(|job| job["id"] != ID));
    api.get(&format!("/jobs/{ID}?cluster=quickstart2")).expect_problem(404, "not_found");
    poll("the work of the management service is listed", HANGS, || {
        let duties = a.column("agent list", "name");
        let is_listed = |name: &&str| duties.iter().any(|duty| duty == name);
        ["alert-delivery", "outage-watch", "metrics"].iter().all(is_listed).then_some(())
    });
}

/// The member `a` neither sees the keys of objects in a job of `b`, nor repeats the restore of a bucket.
fn check_that_objects_are_out_of_reach(a: &Site<'_>, b: &Site<'_>) {
    const ID: u64 = 1_000_000_900;
    let job = json!({
        "id": ID, "kind": "restore", "subject": "bucket/b", "target": "t", "series": "bucket-0000000000000007",
        "volume": "bucket/b", "state": {"failed": "the backup has no object \"payroll\""}, "created_ns": 5,
        "bandwidth_limit": 0, "task": {"restore_bucket": {}},
    });
    b.put_record(&format!("backup-log/finished/{ID}"), job);
    assert!(b.done(&format!("job show {ID}")).contains("payroll"));
    assert!(!a.done(&format!("cluster cmd quickstart2 job show {ID}")).contains("payroll"));
    a.refused(&format!("cluster cmd quickstart2 job retry {ID}"), "retry it in its own cluster");
}

#[test]
fn the_api_finds_volumes_in_any_member_and_runs_routes_there() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    let admin = a.api();
    let there = "cluster=quickstart2";
    let operator = admin.with_role("operator");
    let viewer = admin.with_role("viewer");
    let new = json!({"name": "vm", "size": MIB});
    let keyed = operator.with_header("idempotency-key", "once");
    let id = keyed.post(&format!("/volumes?{there}"), new.clone()).expect(201)["global_id"].clone();
    assert_eq!(keyed.post(&format!("/volumes?{there}"), new.clone()).expect(201)["global_id"], id);
    assert_eq!(b.json("volume info vm")["global_id"], id);
    assert_eq!(a.json("-M volume show vm")["global_id"], id);
    assert_eq!(a.json("cluster cmd quickstart2 cs show 1025")["id"], 1025);
    assert_eq!(a.json("peer show quickstart2")["member"], true);
    assert_eq!(viewer.list(&format!("/volumes?{there}"))[0]["global_id"], id);
    assert_eq!(viewer.get(&format!("/cluster?{there}")).expect(200)["name"], "quickstart2");
    assert!(b.done("get-event --code API-1001").contains("of member quickstart: POST /api/v1/volumes"));
    check_that_maintenance_is_hidden(&a, &b);
    check_that_objects_are_out_of_reach(&a, &b);

    viewer.get("/volumes/vm").expect_problem(404, "not_found");
    let found = viewer.get("/volumes/vm?multi_cluster=true");
    assert_eq!((&found.expect(200)["global_id"], found.header("cairn-cluster")), (&id, "quickstart2"));
    assert_eq!(viewer.get("/volumes/demo?multi_cluster=true").header("cairn-cluster"), "quickstart");
    operator.post("/volumes/vm/snapshots?multi_cluster=true", json!({"name": "one"})).expect(201);
    operator.post("/snapshots?multi_cluster=true", json!({"volumes": ["vm"], "name": "two"})).expect(201);
    operator.post("/volumes?multi_cluster=true", json!({"name": "clone", "snapshot": "vm@one"})).expect(201);
    assert_eq!(b.column("volume list", "name"), ["clone", "vm"]);
    operator.delete("/volumes/vm/snapshots/two?multi_cluster=true").expect(204);
    assert_eq!(b.snapshots("vm"), ["one"]);
    let refusal = operator.delete("/volumes/vm?multi_cluster=true&trash=false");
    refusal.expect_problem(409, "refused");
    assert_eq!(refusal.expect(409)["needs"], "snapshots");
    let apart = json!({"volumes": ["vm", "demo"], "name": "x"});
    assert!(operator.post("/snapshots?multi_cluster=true", apart).expect_problem(400, "invalid").contains("different"));

    let other = operator.post("/volumes", new).expect(201)["global_id"].clone();
    // A member that is slow to answer is not waited for.
    let refusal = poll("the name is refused", HANGS, || {
        Some(viewer.get("/volumes/vm?multi_cluster=true")).filter(|reply| reply.status != 200)
    });
    let detail = refusal.expect_problem(409, "refused");
    let [id, other] = [&id, &other].map(|it| it.as_str().expect("an id"));
    assert!(detail.contains(id) && detail.contains(other), "{detail}");
    assert_eq!(viewer.get(&format!("/volumes/{id}?multi_cluster=true")).header("cairn-cluster"), "quickstart2");

    viewer.delete(&format!("/volumes/clone?{there}")).expect_problem(403, "forbidden");
    admin.get(&format!("/tokens?{there}")).expect_problem(400, "invalid");
    admin.get("/volumes?multi_cluster=true").expect_problem(400, "invalid");
    admin.get("/volumes?cluster=nowhere").expect_problem(404, "not_found");
    let limited = admin.post("/tokens", json!({"name": "t", "role": "operator", "tag": "a=b"})).expect(201);
    let limited = admin.with_token(limited["token"].as_str().expect("a token"));
    limited.get(&format!("/volumes?{there}")).expect_problem(403, "forbidden");
    limited.get("/volumes/clone?multi_cluster=true").expect_problem(403, "forbidden");

    a.done("peer remove quickstart2");
    b.done(&format!("peer add {}", a.done("peer invite").trim()));
    assert!(admin.get(&format!("/volumes?{there}")).expect_problem(403, "forbidden").contains("not a member"));
}

fn await_moves(site: &Site<'_>, count: usize) {
    poll("the moves end", HANGS, || (site.column("volume moves", "state") == vec!["done"; count]).then_some(()));
}

#[test]
#[ignore = "soak"]
fn a_lun_or_namespace_moves_its_volume_here() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    let mut first = a.volume("first", 2 * MIB);
    let second = a.volume("second", 2 * MIB);
    let ports = [0; 2].map(|_| cairn_testkit::reserve_port());
    let nvme = b.start(&format!("nvme serve --listen 127.0.0.1:{}", ports[0]));
    let iscsi = b.start(&format!("iscsi serve --listen 127.0.0.1:{}", ports[1]));
    let nqn = b.json("nvme create s --no-secret --start")["nqn"].as_str().expect("an NQN").to_owned();
    for line in ["iscsi create -n t --no-chap", "iscsi start -t t"] {
        b.done(line);
    }
    b.refused("nvme ns-add s first", "first");
    b.refused("-M nvme ns-add missing first", "missing");
    b.refused("-M iscsi lun-add -t missing --volume second", "missing");
    assert_eq!(a.json("volume moves"), json!([]));

    b.done("-M nvme ns-add s first");
    let options = Options::new(([127, 0, 0, 1], ports[0]).into(), &nqn, 1);
    let mut host = poll("a host connects", HANGS, || Host::connect(&options).ok());
    let mut queue = host.io_queue().expect("an I/O queue");
    first[..4096].fill(7);
    poll("the namespace takes a write", HANGS, || queue.write(1, 0, &first[..4096]).ok());
    b.done("-M iscsi lun-add -t t --volume second");
    await_moves(&a, 2);
    assert!(poll("the namespace is read", HANGS, || queue.read(1, 0, 65536).ok()) == first[..65536]);
    let lun = || -> Value { b.json("iscsi list -t t")["luns"][0].clone() };
    assert_eq!(poll("the LUN is online", HANGS, || Some(lun()).filter(|it| it["online"] == true))["volume"], "second");
    drop((queue, host, nvme, iscsi));
    b.assert_content("first", &first);
    b.assert_content("second", &second);

    let operator = b.api().with_role("operator");
    for (name, path) in [("third", "/iscsi/targets/t/luns"), ("fourth", "/nvme/subsystems/s/namespaces")] {
        a.done(&format!("volume create {name} 1M"));
        operator.post(path, json!({"volume": name})).expect_problem(404, "not_found");
        let added = operator.post(&format!("{path}?multi_cluster=true"), json!({"volume": name})).expect(201);
        assert_eq!(added["volume"], name);
    }
    await_moves(&a, 4);
    assert_eq!(a.column("volume list", "name"), ["demo"]);
}
