//! The health of volumes, the disks that hold them, and what exports and protects them.

use super::{MIB, create, finish, texts};
use cairn_tests::api::Api;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{HANGS, poll};
use serde_json::{Value, json};

/// Creates a volume of 1 GiB whose first MiB is written.
fn written(cluster: &Cluster, api: &Api, name: &str, options: &[&str]) {
    let image = cluster.beside(name);
    std::fs::write(&image, vec![7; MIB as usize]).expect("write an image");
    let words = [&["volume", "import", image.to_str().expect("text"), name, "--tag", "story=own"], options].concat();
    cluster.cairn(&words).must_succeed("volume import");
    api.post(&format!("/volumes/{name}/resize"), json!({"size": 1024 * MIB})).expect(200);
}

fn disks_of(api: &Api, volume: &str) -> Vec<u64> {
    let placed = api.get(&format!("/volumes/{volume}/disks")).expect(200);
    placed["disks"].as_array().expect("a list").iter().map(|disk| disk["id"].as_u64().expect("an id")).collect()
}

#[test]
fn a_volume_shows_its_health_and_its_disks_and_a_disk_its_volumes() {
    let mut cluster = Cluster::start(HANGS);
    let api = Api::of(&cluster);
    create(&api, "empty", json!({"story": "own"}));
    // With a replica or a shard on each of the four servers, nothing can be repaired while one is down.
    written(&cluster, &api, "coded", &["--encoding", "3+1"]);
    finish(&api, &api.post("/volumes/coded/seal", json!({})).expect(202)["jobs"][0]);
    written(&cluster, &api, "strict", &["--replicas", "4:4"]);
    written(&cluster, &api, "wide", &["--replicas", "4:2"]);
    api.post("/volumes/wide/snapshots", json!({"name": "s"})).expect(201);
    api.post("/volumes", json!({"name": "clone", "snapshot": "wide@s", "tags": {"story": "own"}})).expect(201);
    let has_health = |cluster: &Cluster, expected: [&str; 5]| {
        poll("the list shows the health", HANGS, || {
            let listed = api.list("/volumes?tag=story");
            let is_same = cluster.json(&["volume", "list", "--tag", "story", "--health"]) == Some(json!(listed));
            (is_same && texts(&listed, "health") == expected).then_some(listed)
        })
    };
    let listed = has_health(&cluster, ["healthy"; 5]);
    assert_eq!(texts(&listed, "name"), ["clone", "coded", "empty", "strict", "wide"]);
    assert_eq!((&listed[2]["used"], &listed[3]["used"]), (&json!(0), &listed[3]["chunk_size"]));
    assert_eq!((&listed[0]["used"], &listed[4]["used"]), (&json!(0), &listed[4]["chunk_size"]), "headers do not count");
    for volume in &listed {
        let name = volume["name"].as_str().expect("a name");
        assert_eq!(api.get(&format!("/volumes/{name}")).expect(200)["used"], volume["used"], "{name}");
    }
    let used = |all: &[Value]| Vec::from_iter(all.iter().map(|it| it["used"].clone()));
    let plain = cluster.json(&["volume", "list", "--tag", "story"]).expect("JSON");
    assert_eq!(used(plain.as_array().expect("a list")), used(&listed));
    assert_eq!(used(&api.list("/volumes?tag=story&health=false")), used(&listed));
    assert_eq!(cluster.json(&["volume", "show", "wide", "--brief"]).expect("JSON")["used"], listed[4]["used"]);
    assert_eq!(listed[1]["used"], MIB, "neither parity nor headers count: {}", listed[1]);

    let disks = disks_of(&api, "wide");
    assert_eq!((disks.len(), disks_of(&api, "coded"), disks_of(&api, "empty")), (4, disks.clone(), Vec::new()));
    let on_disk = api.list(&format!("/servers/{}/volumes?limit=1", disks[0]));
    let mut names = texts(&on_disk, "name");
    names.retain(|name| listed.iter().any(|volume| volume["name"] == *name));
    assert_eq!(names, ["coded", "strict", "wide", "clone"]);
    let share = |name: &str| &on_disk.iter().find(|it| it["name"] == name).expect("it is listed")["share"];
    assert_eq!(share("strict"), &json!({"replicas": 1, "rebuilding": 0, "shards": 0}));
    assert_eq!(share("coded")["shards"], 1);
    api.get("/servers/9/volumes").expect_problem(404, "not_found");

    cluster.kill("cs2");
    let listed = poll("the loss is noticed", HANGS, || {
        let listed = api.list("/volumes?tag=story");
        listed.iter().all(|it| (it["health"] == "healthy") == (it["name"] == "empty")).then_some(listed)
    });
    assert_eq!([0, 3, 4].map(|at| listed[at]["health"].as_str()), ["degraded", "blocked", "degraded"].map(Some));
    let table = cluster.cairn(&["volume", "list"]).must_succeed("volume list");
    assert!(table.lines().any(|line| line.starts_with("strict ") && line.contains(" blocked ")), "{table}");
    let shown = cluster.cairn(&["volume", "show", "strict"]).text();
    assert!(shown.contains("its health is blocked"), "{shown}");
    let token = cluster.cairn(&["token", "create", "own", "--role", "viewer", "--tag", "story=own"]);
    let limited = api.with_token(token.must_succeed("token create").trim());
    let expected = json!({"health": "blocked", "chunks": 1, "unhealthy_chunks": 1, "partial": false, "disks": []});
    assert_eq!(limited.get("/volumes/strict/disks").expect(200), expected);
    limited.get(&format!("/servers/{}/volumes", disks[0])).expect_problem(403, "forbidden");

    cluster.restart("cs2");
    has_health(&cluster, ["healthy"; 5]);
}

#[test]
fn a_volume_shows_only_its_own_exports_and_policies() {
    let cluster = Cluster::shared();
    let api = Api::of(&cluster);
    let id = create(&api, "story-told", json!({"story-told": ""}))["id"].clone();
    create(&api, "story-beside", json!({}));
    let of = |volume: &str, what: &str| api.get(&format!("/volumes/{volume}/{what}")).expect(200);
    assert_eq!(of("story-told", "exports"), json!({"iscsi": [], "nvme": [], "clients": [], "consumers": []}));
    api.post("/iscsi/targets", json!({"name": "story", "allow": ["127.0.0.1"]})).expect(201);
    api.post("/nvme/subsystems", json!({"name": "story"})).expect(201);
    for volume in ["story-beside", "story-told"] {
        api.post("/iscsi/targets/story/luns", json!({"volume": volume})).expect(201);
        api.post("/nvme/subsystems/story/namespaces", json!({"volume": volume})).expect(201);
    }
    let exports = of("story-told", "exports");
    assert_eq!(exports["iscsi"][0]["allow"], json!(["127.0.0.1"]));
    assert_eq!(
        (&exports["iscsi"][0]["luns"][0]["lun"], &exports["nvme"][0]["namespaces"][0]["id"]),
        (&json!(2), &json!(2))
    );
    assert!(!exports.to_string().contains("story-beside"), "{exports}");
    api.delete("/iscsi/targets/story").expect(204);
    api.delete("/nvme/subsystems/story").expect(204);

    api.post("/policies", json!({"name": "story", "keep": {"daily": 2}, "tags": ["story-told"]})).expect(201);
    assert_eq!(of("story-told", "protection")["snapshot_policy"]["policy"]["name"], "story");
    assert_ne!(of("story-beside", "protection")["snapshot_policy"]["policy"]["name"], "story");
    api.delete("/policies/story").expect(204);

    api.patch(&format!("/volumes/{id}"), json!({"tier": 1})).expect(200);
    let end = format!(r#"PATCH /api/v1/volumes/{id} {{"tier":1}} (volume "story-told")"#);
    let events: Vec<Value> = api.list("/events?audit=true&limit=1000");
    assert!(texts(&events, "text").iter().any(|text| text.ends_with(&end)), "the audit log names the volume");
}
