//! Volumes, snapshots, templates, jobs and usage.

use super::{MIB, as_listed, create, finish, texts};
use cairn_tests::api::Api;
use cairn_tests::cluster::Cluster;
use serde_json::{Value, json};

/// The answer to a change without its warning, which a listing does not repeat.
fn warned_of_its_tier(mut volume: Value) -> Value {
    let warnings = volume.as_object_mut().expect("an object").remove("warnings").expect("its tier has no disk");
    assert!(warnings[0].as_str().is_some_and(|text| text.starts_with("no chunk server is in tier 1")), "{warnings}");
    volume
}

#[test]
fn a_volume_lives_through_the_api_and_reads_as_on_the_command_line() {
    let cluster = Cluster::shared();
    let api = Api::of(&cluster).with_role("operator");
    let template =
        api.post("/templates", json!({"name": "api/gold", "replicas": "2:1", "iops_limit": 500})).expect(201);
    assert_eq!(Some(template), cluster.json(&["template", "info", "api/gold"]));
    assert_eq!(api.patch("/templates/api%2Fgold", json!({"tier": 1})).expect(200)["iops_limit"], 500);
    let new = json!({"name": "api life", "size": 8 * MIB, "template": "api/gold", "tags": {"a": "1", "b": "2"}});
    let volume = warned_of_its_tier(api.post("/volumes", new.clone()).expect(201));
    assert_eq!((&volume["replicas"], &volume["tier"]), (&json!("2:1"), &json!(1)));
    api.post("/volumes", new).expect_problem(409, "exists");
    api.delete("/templates/api%2Fgold").expect(204);
    api.get("/templates/api%2Fgold").expect_problem(404, "not_found");
    for name in ["api%20life", &volume["id"].to_string(), volume["global_id"].as_str().expect("text")] {
        assert_eq!(api.get(&format!("/volumes/{name}")).expect(200), volume);
    }

    let seen = api.get(&format!("/preconditions?path=/volumes/{}&fields=name,tags", volume["id"])).expect(200);
    assert_eq!(seen["items"][0]["values"], json!({"name": "api life", "tags": {"a": "1", "b": "2"}}));
    let as_seen = api.with_header("cairn-precondition", seen["items"][0]["precondition"].as_str().expect("text"));
    let change = json!({"name": "api-life", "iops_limit": 0, "tags": {"a": null, "api-life": ""}});
    let changed = warned_of_its_tier(as_seen.patch("/volumes/api%20life", change).expect(200));
    as_seen.delete(&format!("/volumes/{}", volume["id"])).expect_problem(412, "changed");
    api.get("/preconditions?path=/users&fields=name").expect_problem(403, "forbidden");
    api.get("/preconditions?path=/events/stream&fields=name").expect_problem(400, "invalid");
    assert_eq!(changed["tags"], json!({"b": "2", "api-life": ""}));
    assert_eq!(cluster.json(&["volume", "list", "--tag", "api-life"]), Some(json!([changed])));
    assert_eq!(api.list("/volumes?tag=api-life"), [as_listed(&changed)]);
    assert_eq!(api.list("/volumes?tag=api-life&health=false"), [changed]);

    let resize = |body| api.post("/volumes/api-life/resize", body);
    assert_eq!(resize(json!({"size": 16 * MIB})).expect(200)["size"], 16 * MIB);
    assert!(resize(json!({"size": MIB})).expect_problem(409, "refused").contains("discard its last 15.0 MiB"));
    resize(json!({"size": 1000, "shrink": true})).expect_problem(400, "invalid");
    assert_eq!(resize(json!({"size": 4 * MIB, "shrink": true})).expect(200)["size"], 4 * MIB);

    let snapshot = api.post("/volumes/api-life/snapshots", json!({"name": "first"})).expect(201);
    assert_eq!(cluster.json(&["snapshot", "list", "api-life"]), Some(json!([snapshot])));
    let clone = api.post("/volumes", json!({"name": "api-clone", "snapshot": "api-life@first"})).expect(201);
    let tree = api.list("/volumes/api-life/snapshots");
    assert_eq!(tree[0]["clones"], json!([{"id": clone["id"], "name": "api-clone"}]));
    api.patch("/volumes/api-life/snapshots/first", json!({"name": "base"})).expect(200);
    assert_eq!(api.list("/volumes?search=api-clone")[0]["parent"], "api-life@base", "the cache follows the origin");
    resize(json!({"size": 8 * MIB})).expect(200);
    assert_eq!(api.post("/volumes/api-life/rollback", json!({"snapshot": "base"})).expect(200)["size"], 4 * MIB);
    assert_eq!(api.get("/volumes/api-life/space").expect(200)["snapshots"][0]["name"], "base");

    let queued = api.post("/volumes/api-clone/flatten", json!({})).expect(202);
    finish(&api, &queued["jobs"][0]);
    let id = queued["jobs"][0]["id"].to_string();
    assert_eq!(Some(api.get(&format!("/jobs/{id}")).expect(200)), cluster.json(&["job", "show", &id]));
    assert_eq!(api.get("/volumes/api-clone").expect(200)["parent"], Value::Null);

    let group = api.post("/snapshots", json!({"volumes": ["api-life", "api-clone"], "name": "api-group"})).expect(201);
    let mut listed = api.list("/snapshots?limit=2");
    listed.retain(|snapshot| snapshot["name"] == "api-group");
    assert_eq!(json!(listed), group["snapshots"]);
    api.delete("/volumes/api-life/snapshots/api-group").expect(204);
    assert!(api.delete("/volumes/api-life?trash=false").expect_problem(409, "refused").contains("1 snapshot(s)"));
    for name in ["api-life", "api-clone"] {
        api.delete(&format!("/volumes/{name}?trash=false&snapshots=true")).expect(204);
        assert_eq!(api.list(&format!("/volumes?search={name}")), [Value::Null; 0]);
    }
    api.delete("/volumes/demo").expect_problem(409, "in_use");
}

#[test]
fn volumes_are_searched_sorted_paged_and_summed_by_tag() {
    let cluster = Cluster::shared();
    let api = Api::of(&cluster);
    for (name, size, customer) in [("Page-c", 1, "x"), ("page-a", 3, "x"), ("page-d", 2, "y"), ("page-b", 2, "y")] {
        let new = json!({"name": name, "size": size * MIB, "tags": {"paged": "", "api-customer": customer}});
        api.post("/volumes", new).expect(201);
    }
    for (query, expected) in [
        ("tag=paged&limit=3", "Page-c page-a page-b page-d"),
        ("tag=paged&limit=1&sort=size", "Page-c page-b page-d page-a"),
        ("tag=paged&limit=2&sort=created&order=desc", "page-b page-d page-a Page-c"),
        ("tag=paged&tag=api-customer%3Dy", "page-b page-d"),
        ("search=PAGE-C", "Page-c"),
    ] {
        assert_eq!(texts(&api.list(&format!("/volumes?{query}")), "name").join(" "), expected, "{query}");
    }
    let page = api.get("/volumes?tag=paged&offset=2&limit=1").expect(200);
    assert_eq!((&page["items"][0]["name"], &page["total"]), (&json!("page-b"), &json!(4)));
    assert_eq!(api.get("/volumes?tag=paged&offset=9").expect(200)["items"], json!([]));

    let sum =
        |value, size| json!({"value": value, "volumes": 2, "provisioned": size, "allocated": 0, "allocated_raw": 0});
    let expected = [sum("x", 4 * MIB), sum("y", 4 * MIB)];
    assert_eq!(api.list("/usage?tag=api-customer&limit=1")[1..], expected, "after the volumes without the tag");
    let printed = cluster.json(&["usage", "--tag", "api-customer"]).expect("usage");
    assert_eq!(printed.as_array().expect("a list")[1..], expected);
}

#[test]
fn a_tag_limited_token_neither_sees_nor_touches_other_volumes() {
    let cluster = Cluster::shared();
    let admin = Api::of(&cluster);
    let token = cluster.cairn(&["token", "create", "blue", "--role", "operator", "--tag", "api-tenant=blue"]);
    let blue = admin.with_token(token.must_succeed("token create").trim());
    let mut stream = blue.stream("/events/stream");
    let other = create(&admin, "red-secret", json!({"api-tenant": "red"}));
    admin.post("/volumes/red-secret/snapshots", json!({"name": "s"})).expect(201);
    admin.post("/volumes", json!({"name": "red-clone", "snapshot": "red-secret@s"})).expect(201);
    let job = admin.post("/volumes/red-clone/flatten", json!({})).expect(202)["jobs"][0]["id"].to_string();
    let given = json!({"name": "blue-given", "snapshot": "red-secret@s", "tags": {"api-tenant": "blue"}});
    admin.post("/volumes", given).expect(201);

    assert_eq!(create(&blue, "blue-own", json!({}))["tags"], json!({"api-tenant": "blue"}));
    blue.post("/volumes/blue-own/snapshots", json!({"name": "s"})).expect(201);
    admin.post("/volumes", json!({"name": "red-of-blue", "snapshot": "blue-own@s"})).expect(201);
    let clone = blue.post("/volumes", json!({"name": "blue-clone", "snapshot": "blue-own@s"})).expect(201);
    assert_eq!((&clone["tags"], &clone["parent"]), (&json!({"api-tenant": "blue"}), &json!("blue-own@s")));
    assert_eq!(texts(&blue.list("/volumes"), "name"), ["blue-clone", "blue-given", "blue-own"]);
    for tags in [json!({"api-tenant": "red"}), json!({"api-tenant": null})] {
        blue.patch("/volumes/blue-own", json!({"tags": tags})).expect_problem(403, "forbidden");
    }
    blue.post("/volumes", json!({"name": "x", "size": MIB, "tags": {"api-tenant": "red"}}))
        .expect_problem(403, "forbidden");
    blue.post("/volumes", json!({"name": ".cairn-metrics", "size": MIB})).expect_problem(400, "invalid");
    let global_id = format!("{}.7", "ab".repeat(16));
    blue.post("/volumes", json!({"name": global_id, "size": MIB})).expect_problem(400, "invalid");
    blue.post("/volumes/blue-own/resize", json!([4096, true])).expect_problem(400, "invalid");
    blue.post("/volumes", json!({"name": "x", "snapshot": "red-secret@s"})).expect_problem(404, "not_found");
    blue.post("/snapshots", json!({"name": "g", "volumes": ["blue-own", "red-secret"]}))
        .expect_problem(404, "not_found");
    blue.get("/events/stream?volume=red-secret").expect_problem(404, "not_found");
    for path in [
        "/volumes/blue-given",
        "/volumes/blue-given/space",
        "/volumes/blue-given/disks",
        "/volumes/blue-own/snapshots",
        "/usage?tag=api-tenant",
    ] {
        let text = blue.get(path).expect(200).to_string();
        assert!(!text.contains("red-") && !text.contains("\"red\""), "{path}: {text}");
    }

    let hidden = blue.get(&format!("/preconditions?path=/volumes/{}&fields=name", other["id"])).expect(200);
    assert_eq!(hidden["items"], json!([]));

    let document = admin.get("/openapi.json").expect(200);
    let takes_name = |method: &str, route: &str| {
        let schema = &document["paths"][route][method.to_lowercase()]["requestBody"]["content"]["application/json"];
        let named = schema["schema"]["$ref"].as_str().and_then(|name| document.pointer(&name[1..]));
        named.is_some_and(|schema| schema["properties"]["name"].is_object())
    };
    // Every operation, also those that are added later: it is refused, or it shows nothing of the others.
    for (method, route) in super::operations(&admin) {
        let path = route.replace("{volume}", &other["id"].to_string()).replace("{name}", "s").replace("{id}", &job);
        let body = match route.rsplit('/').next() {
            Some("resize") => json!({"size": 2 * MIB}),
            Some("rollback") => json!({"snapshot": "s"}),
            _ if takes_name(&method, &route) => json!({"name": "t"}),
            _ => json!({}),
        };
        if matches!(&route["/api/v1".len()..], "/session" | "/session/sso" | "/events/stream" | "/usage") {
            continue;
        }
        let reply = blue.send(&method, &path, (method != "GET").then(|| body.to_string()).as_deref());
        let expected = match (method.as_str(), &route["/api/v1/".len()..]) {
            ("GET", "volumes" | "snapshots" | "jobs" | "templates" | "trash") => 200,
            ("GET", "usage/monthly" | "usage/monthly/csv") => 200,
            ("POST", "volumes" | "snapshots") | ("GET", "preconditions") => 400,
            ("GET", "templates/{name}") => 404,
            ("POST", "volume-imports") => 400,
            ("GET", "volumes/{volume}/exports" | "volumes/{volume}/protection") => 403,
            (_, route) if ["volumes/", "jobs/", "trash/"].iter().any(|area| route.starts_with(area)) => 404,
            _ => 403,
        };
        assert!(reply.status == expected && !reply.text.contains("red-"), "{method} {route}: {reply:?}");
    }
    assert_eq!(admin.get("/volumes/red-secret").expect(200)["size"], MIB);

    admin.patch("/volumes/blue-given", json!({"tags": {"api-tenant": null}})).expect(200);
    assert_eq!(texts(&blue.list("/volumes"), "name"), ["blue-clone", "blue-own"]);
    create(&blue, "blue-last", json!({}));
    for event in stream.until(|event| event.data["name"] == "blue-last") {
        assert!(event.name == "templates" || event.data.to_string().contains("\"blue-"), "{event:?}");
    }
}

#[test]
fn qos_comes_from_a_template_and_its_limits_follow_the_size() {
    let cluster = Cluster::shared();
    let api = Api::of(&cluster).with_role("operator");
    let sold = json!({"iops_per_gib": 30, "burst_iops": 500});
    assert_eq!(api.post("/templates", json!({"name": "api-qos", "qos": sold})).expect(201)["qos"], sold);
    let new =
        json!({"name": "api-qos", "size": 2048 * MIB, "replicas": "2", "template": "api-qos", "qos": {"fast_tier": 3}});
    let volume = api.post("/volumes", new).expect(201);
    assert_eq!((&volume["qos"]["fast_replicas"], &volume["tags"]), (&json!(1), &json!({})));
    assert_eq!(volume["effective_limits"], json!({"total_iops": 60, "burst_iops": 500}));
    assert!(volume["warnings"].to_string().contains("in tier 3"), "{volume}");
    for wrong in [json!({"tier": 3}), json!({"qos": {"iops": 1}}), json!({"qos": {"fast_replicas": 2}})] {
        api.patch("/volumes/api-qos", wrong).expect(400);
    }
    api.post("/volumes/api-qos/resize", json!({"size": 4096 * MIB})).expect(200);
    let changed = cluster.json(&["volume", "set", "api-qos", "fast-tier=0", "burst-iops=0"]).expect("a volume");
    assert_eq!(changed["qos"], json!({"iops_per_gib": 30}));
    assert_eq!(changed["effective_limits"], json!({"total_iops": 120}));
    api.delete("/volumes/api-qos?trash=false").expect(204);
    api.delete("/templates/api-qos").expect(204);
}
