//! Objects and the settings of buckets through the REST API, the command line and the console.

use super::*;
use crate::console::{has_packages, web};
use crate::needs;
use cairn_tests::api::Api;
use cairn_tests::process;
use serde_json::json;
use std::io::Write;

const BUCKET: &str = "/s3/buckets/files";
const ODD_KEYS: [&str; 11] =
    ["a b ", "a+b", "100%", "%2F", "..", "up/../x", "a//b", "/top", "<img src=x>\"&.html", "Größe/日本語", "q?x=1#y"];

fn encode(text: &str) -> String {
    text.bytes().map(|byte| format!("%{byte:02X}")).collect()
}

/// The target of an object. `key` is followed by `more` parameters.
fn object(key: &str, more: &str) -> String {
    format!("{BUCKET}/object?key={}{more}", encode(key))
}

fn upload(api: &Api, key: &str, more: &str, content: &str) -> cairn_tests::api::Reply {
    api.send("PUT", &format!("/api/v1{}", object(key, more)), Some(content))
}

fn keys(api: &Api, query: &str) -> Vec<String> {
    let entries = api.list(&format!("{BUCKET}/objects?{query}"));
    entries.iter().map(|it| it["key"].as_str().expect("a key").to_owned()).collect()
}

fn share(api: &Api, key: &str, more: &str, seconds: u64) -> cairn_tests::api::Reply {
    api.post(&format!("{BUCKET}/links?key={}{more}", encode(key)), json!({"expires_in_seconds": seconds}))
}

/// Follows a link without credentials.
fn follow(s3: &S3, link: &Value) -> Reply {
    let target = link["url"].as_str().and_then(|url| url.strip_prefix(&format!("http://{}", s3.host)));
    s3.anonymous().get(target.expect("a URL of the gateway"))
}

fn odd_keys_are_stored_listed_read_and_shared(api: &Api, s3: &S3) {
    for key in ODD_KEYS {
        assert_eq!(upload(api, key, "&media_type=text/html", key).expect(201)["key"], key);
        let stored = s3.get(&format!("/files/{}", encode(key))).ok();
        assert_eq!((&*stored.text(), stored.header("content-type")), (key, "text/html"));
        let read = api.get(&object(key, ""));
        assert_eq!((&*read.text, read.header("content-type")), (key, "application/octet-stream"));
        assert!(read.header("content-disposition").starts_with("attachment;"));
        assert!(read.header("content-security-policy").starts_with("sandbox"));
        let shared = follow(s3, &share(api, key, "", 3600).expect(201)).ok();
        assert!(shared.text() == key && shared.header("content-disposition").starts_with("attachment;"), "{key}");
    }
    let mut sorted = ODD_KEYS;
    sorted.sort_unstable();
    assert_eq!(keys(api, "recursive=true&limit=3"), sorted);
    let top = ["%2F", "..", "/", "100%", "<img src=x>\"&.html", "Größe/", "a b ", "a+b", "a/", "q?x=1#y", "up/"];
    assert_eq!(keys(api, "limit=1"), top);
    assert_eq!([keys(api, "prefix=a/"), keys(api, "prefix=a//")], [["a//"], ["a//b"]]);
    let part = api.with_header("range", "bytes=1-2").get(&object("100%", ""));
    assert_eq!((part.status, &*part.text, part.header("content-range")), (206, "00", "bytes 1-2/4"));
    upload(api, "a+b", "&overwrite=false", "new").expect_problem(409, "exists");
    assert!(upload(api, "a+b", "", "new").expect_problem(409, "exists").contains("overwrite=true"));
    upload(api, "a+b", "&overwrite=true", "new").expect(201);
    api.delete(&object("a+b", "&versionId=null")).expect_problem(400, "invalid");
    for key in ODD_KEYS {
        api.delete(&object(key, "")).expect(204);
        api.get(&object(key, "")).expect_problem(404, "not_found");
    }
    for key in ["", &"k".repeat(1025)] {
        assert_eq!(upload(api, key, "", "x").expect_problem(400, "invalid"), "a key has 1 to 1024 bytes");
    }
}

fn versions_are_listed_read_and_deleted(api: &Api, s3: &S3) {
    assert_eq!(api.put(&format!("{BUCKET}/versioning"), json!({"enabled": true})).expect(200)["versioning"], "enabled");
    let [first, second] = ["one", ""].map(|content| upload(api, "doc", "", content).expect(201)["version"].clone());
    api.delete(&object("doc", "")).expect(204);
    assert_eq!(keys(api, "prefix=doc"), [""; 0]);
    let all = api.list(&format!("{BUCKET}/objects?versions=true&limit=1"));
    let seen: Vec<Value> = all.iter().map(|it| json!([it["kind"], it["latest"], it["size"]])).collect();
    assert_eq!(json!(seen), json!([["delete_marker", true, null], ["object", false, 0], ["object", false, 3]]));
    let at = |version: &Value| format!("&version={}", version.as_str().expect("a version"));
    assert_eq!(follow(s3, &share(api, "doc", &at(&first), 60).expect(201)).ok().text(), "one");
    let restore = |version| api.post(&format!("{BUCKET}/object-restores?key=doc{}", at(version)), json!({}));
    restore(&all[0]["version"]).expect_problem(404, "not_found");
    let third = restore(&first).expect(200)["version"].clone();
    assert_eq!(api.get(&object("doc", "")).text, "one");
    assert_eq!(restore(&third).expect(200)["version"], third, "the latest version is not copied");
    for version in [&third, &all[0]["version"], &second] {
        api.delete(&object("doc", &at(version))).expect(204);
    }
    assert_eq!(api.get(&object("doc", "")).text, "one");
}

fn settings_are_checked_and_applied_as_by_the_gateway(api: &Api, s3: &S3) {
    let lifecycle = format!("{BUCKET}/lifecycle");
    let policy = format!("{BUCKET}/policy");
    let filter = "<And><Prefix> a&amp;b </Prefix><Tag><Key>k</Key><Value>v</Value></Tag>\
        <ObjectSizeLessThan>9</ObjectSizeLessThan></And>";
    let action = "<Expiration><Date>2099-01-01T00:00:00Z</Date></Expiration>";
    let rule = format!("<Rule><ID>r</ID><Status>Enabled</Status><Filter>{filter}</Filter>{action}</Rule>");
    s3.put("/files?lifecycle", format!("<LifecycleConfiguration>{rule}</LifecycleConfiguration>")).ok();
    let before = s3.get("/files?lifecycle").ok().text();
    let rules = api.get(&format!("{BUCKET}/settings")).expect(200);
    assert_eq!(rules["lifecycle"][0]["prefix"], " a&b ");
    api.put(&lifecycle, json!({"rules": rules["lifecycle"]})).expect(200);
    let refusal = api.put(&lifecycle, json!({"rules": [{"expire_days": 0}]})).expect_problem(400, "invalid");
    assert!(refusal.contains("must be positive"), "{refusal}");
    assert_eq!(s3.get("/files?lifecycle").ok().text(), before);
    api.put(&lifecycle, json!({"rules": []})).expect(200);
    s3.get("/files?lifecycle").fails(404, "NoSuchLifecycleConfiguration");

    let set = |effect: &str, bucket: &str| {
        let resource = format!("arn:aws:s3:::{bucket}/*");
        let statement = json!({"Effect": effect, "Principal": "*", "Action": "s3:GetObject", "Resource": resource});
        api.put(&policy, json!({"policy": json!({"Statement": [statement]}).to_string()}))
    };
    set("Allow", "other").expect_problem(400, "invalid");
    assert!(set("Allow", "files").text.contains("blocks public policies"));
    let block = |is_on: bool| api.put(&format!("{BUCKET}/public-access"), json!({"blocked": is_on})).expect(200);
    block(false);
    let public = set("Allow", "files").expect(200);
    assert_eq!(["policy_is_public", "anyone_can_read", "anyone_can_write"].map(|it| &public[it]), [true, true, false]);
    s3.anonymous().get("/files/doc").ok();
    assert_eq!(block(true)["anyone_can_read"], false);
    s3.anonymous().get("/files/doc").fails(403, "AccessDenied");
    block(false);
    set("Deny", "files").expect(200);
    assert!(api.get(&object("doc", "")).expect_problem(409, "refused").contains("policy"));
    api.delete(&policy).expect(204);
    let events = api.list("/events?code=API-1001&order=asc");
    let notes = events.iter().filter_map(|it| it["text"].as_str()?.split_once(" made the bucket ")).map(|it| it.1);
    assert_eq!(Vec::from_iter(notes), ["public: anyone can read", "private"].repeat(2));
    s3.anonymous().get("/files/doc").fails(403, "AccessDenied");

    api.patch(BUCKET, json!({"max_bytes": 1 << 20})).expect(200);
    assert!(upload(api, "big", "&dry_run_size=2000000", "").expect_problem(409, "no_space").contains("quota"));
    api.patch(BUCKET, json!({"max_bytes": 0})).expect(200);
    upload(api, "big", "&dry_run_size=6000000000", "").expect(204);
}

fn only_admins_reach_objects_and_their_keys(cluster: &Cluster, admin: &Api) {
    let secret = "payroll";
    admin.send("PUT", &format!("/api/v1{BUCKET}/object?key={secret}"), Some("x")).expect(201);
    admin.get(&format!("{BUCKET}/objects?prefix={secret}")).expect(200);
    admin.post(&format!("{BUCKET}/links?key={secret}"), json!({"expires_in_seconds": 60})).expect(201);
    cluster.cairn(&["s3", "object", "share", "files", secret]).must_succeed("share");
    assert_eq!(admin.get(&format!("{BUCKET}/object?key={secret}")).text, "x");
    let naming = |api: &Api| {
        let texts = api.list("/events").into_iter().map(|it| it["text"].as_str().expect("a text").to_owned());
        texts.filter(|text| text.contains(secret)).collect::<Vec<_>>()
    };
    let events = naming(admin);
    let requests = ["GET /api/v1/s3/buckets/files/object?", "object share", "/links?", "/objects?", "PUT "];
    assert!(events.len() == 5 && events.iter().zip(requests).all(|(it, part)| it.contains(part)), "{events:?}");
    assert!(!admin.get("/explain?thing=API-1001").text.contains(secret));

    let tagged = admin.post("/tokens", json!({"name": "t", "role": "operator", "tag": "team=a"})).expect(201);
    let viewer = admin.with_role("viewer");
    let operator = admin.with_role("operator");
    for api in [&viewer, &operator] {
        assert_eq!(naming(api), [""; 0]);
        assert!(api.list("/events").iter().all(|event| !event["audit"].to_string().contains(secret)));
        assert!(!api.get("/s3/users/ann").text.contains("secret"));
    }
    for api in [&viewer, &operator, &admin.with_token(tagged["token"].as_str().expect("a token"))] {
        let of_bucket = "GET /objects, GET /object?key=doc, PUT /object?key=doc, DELETE /object?key=doc, \
            POST /links?key=doc, GET /settings, PUT /policy, DELETE /policy, PUT /lifecycle, PUT /versioning, \
            GET /object-details?key=doc, PATCH /object-details?key=doc, GET /folder?prefix=a/, \
            DELETE /folder?prefix=a/, GET /archive, PUT /encryption, DELETE /encryption, PUT /object-lock, \
            POST /object-restores?key=doc&version=null, PUT /public-access, PATCH ";
        let of_bucket = of_bucket.split(", ").map(|request| request.replacen(' ', &format!(" {BUCKET}"), 1));
        let others = ["POST /s3/keys", "POST /s3/users", "POST /s3/users/ann/keys", "PATCH /s3/users/ann"];
        for request in of_bucket.chain(others.map(str::to_owned)) {
            let (method, path) = request.split_once(' ').expect("a request");
            api.send(method, &format!("/api/v1{path}"), (method != "GET").then_some("{}"))
                .expect_problem(403, "forbidden");
        }
    }
    admin.with_header("sec-fetch-site", "same-site").get(&object("doc", "")).expect_problem(403, "forbidden");
}

fn large_objects_go_in_parts_and_a_broken_upload_leaves_nothing(cluster: &Cluster, api: &Api, s3: &S3) {
    let content = pattern(3, (64 << 20) + 5);
    let paths = ["large", "large.copy"].map(|it| cluster.beside(it));
    let [file, copy] = paths.each_ref().map(|path| path.to_str().expect("UTF-8"));
    std::fs::write(file, &content).expect("write");
    let stored = cluster.json(&["s3", "object", "upload", "files", "large", file]).expect("upload");
    assert!(stored["etag"].as_str().is_some_and(|etag| etag.ends_with("-2")), "{stored}");
    cluster.cairn(&["s3", "object", "upload", "files", "large", file]).must_fail("upload", 1, "--overwrite");
    cluster.cairn(&["s3", "object", "download", "files", "large", copy]).must_succeed("download");
    assert!(std::fs::read(copy).expect("read") == content);
    cluster.cairn(&["s3", "object", "download", "files", "doc", copy]).must_fail("download", 1, "exists");

    let token = std::fs::read_to_string(cluster.dir().join("etc/api-token")).expect("read the token");
    let mut stream = std::net::TcpStream::connect(&api.url["http://".len()..]).expect("connect");
    let headers = format!("host: a\r\nauthorization: Bearer {}\r\ncontent-length: 99000000", token.trim());
    write!(stream, "PUT /api/v1{} HTTP/1.1\r\n{headers}\r\n\r\nstart", object("cut", "")).expect("send");
    let uploads = || s3.get("/files?uploads").ok().all("UploadId").len();
    poll("the upload has begun", HANGS, || (uploads() == 1).then_some(()));
    drop(stream);
    poll("the upload is aborted", HANGS, || (uploads() == 0).then_some(()));
    s3.get("/files/cut").fails(404, "NoSuchKey");
}

fn folders_are_copied_whole_and_deleted_as_they_were_seen(cluster: &Cluster, api: &Api) {
    let paths = ["tree", "tree.copy", "tree.tar"].map(|it| cluster.beside(it));
    let [tree, copy, tar] = paths.each_ref().map(|path| path.to_str().expect("UTF-8"));
    let long = format!("in é/{}", "n".repeat(120));
    std::fs::create_dir_all(paths[0].join("in é")).expect("make a directory");
    for name in ["a.txt", long.as_str()] {
        std::fs::write(paths[0].join(name), name).expect("write");
    }
    upload(api, "dir-old/a", "", "x").expect(201);
    assert_eq!(cluster.json(&["s3", "object", "upload", "files", "dir", tree, "-r"]).expect("upload")["objects"], 2);
    cluster.cairn(&["s3", "object", "upload", "files", "dir", tree, "-r"]).must_fail("upload", 1, "--overwrite");
    cluster.cairn(&["s3", "object", "download", "files", "dir/", copy, "-r"]).must_succeed("download");
    assert_eq!(std::fs::read_to_string(paths[1].join(&long)).expect("read"), long);
    std::fs::write(tar, api.get(&format!("{BUCKET}/archive?prefix=dir/")).text).expect("write");
    assert_eq!(cluster.tool("tar", &["-xOf", tar], HANGS), format!("a.txt{long}"));

    let folder = format!("{BUCKET}/folder?prefix=dir/");
    let details = format!("{BUCKET}/object-details?key=dir/a.txt");
    api.patch(&details, json!({"tags": [{"key": "k", "value": "a, b"}]})).expect(204);
    let shown = cluster.json(&["s3", "object", "show", "files", "dir/a.txt"]).expect("show");
    assert_eq!((&shown["content_type"], &shown["tags"][0]["value"]), (&json!("text/plain"), &json!("a, b")));
    assert_eq!(api.get(&details).expect(200), shown);

    let seen = api.get(&folder).expect(200)["fingerprint"].as_str().expect("text").to_owned();
    upload(api, "dir/../out", "", "x").expect(201);
    api.delete(&format!("{folder}&fingerprint={seen}")).expect_problem(412, "changed");
    api.delete(&object("dir/a.txt", "&etag=other")).expect_problem(412, "changed");
    api.get(&format!("{BUCKET}/archive?prefix=dir/")).expect_problem(409, "refused");
    cluster.cairn(&["s3", "object", "delete", "files", "dir/", "-y"]).must_fail("delete", 1, "--recursive");
    assert_eq!(api.delete(&format!("{folder}&confirm=true")).expect(200)["objects"], 3);
    assert_eq!(keys(api, "prefix=dir&recursive=true"), ["dir-old/a"]);
    api.delete(&folder).expect_problem(404, "not_found");
    assert_eq!(api.delete(&object("dir/a.txt", "")).header("cairn-deleted"), "0");
    let purged = cluster.json(&["s3", "object", "delete", "files", "dir", "-r", "--versions", "-y"]).expect("delete");
    assert_eq!(purged["objects"], 6);
}

fn a_bucket_encrypts_and_retains_its_new_objects(api: &Api) {
    api.put(&format!("{BUCKET}/encryption"), json!({"algorithm": "AES256"})).expect(200);
    let lock = json!({"mode": "governance", "days": 2});
    assert_eq!(api.put(&format!("{BUCKET}/object-lock"), lock.clone()).expect(200)["object_lock"], lock);
    upload(api, "held/a", "", "x").expect(201);
    let details = format!("{BUCKET}/object-details?key=held/a");
    api.patch(&details, json!({"legal_hold": true})).expect(204);
    let shown = api.get(&details).expect(200);
    let facts = json!([shown["encryption"]["algorithm"], shown["retention"]["mode"], shown["legal_hold"]]);
    assert_eq!(facts, json!(["AES256", "governance", true]));
    api.get(&format!("{details}&version={}", shown["version"].as_str().expect("the id of its version"))).expect(200);
    // The marker stays with the version that it hides.
    api.delete(&object("held/a", "")).expect(204);
    let refusal =
        api.delete(&format!("{BUCKET}/folder?prefix=held/&versions=true&confirm=true")).expect_problem(409, "refused");
    assert!(refusal.ends_with("so nothing was deleted"), "{refusal}");
}

fn links_end_with_their_time_and_their_key(api: &Api, s3: &S3) {
    share(api, "doc", "", 7 * 86_400 + 1).expect_problem(400, "invalid");
    share(api, "absent", "", 60).expect_problem(404, "not_found");
    let short = share(api, "doc", "", 1).expect(201);
    let long = share(api, "doc", "", 7 * 86_400).expect(201);
    poll("the link expires", HANGS, || (follow(s3, &short).status == 403).then_some(()));
    assert!(short["expires"].as_u64().is_some_and(|end| end <= now_ms() / 1000));
    follow(s3, &long).ok();
    api.delete(&format!("/s3/keys/{}", long["access_key"].as_str().expect("a key"))).expect(204);
    follow(s3, &long).fails(403, "InvalidAccessKeyId");
    assert!(share(api, "doc", "", 60).expect_problem(409, "refused").contains("has no key"));
    assert_eq!(api.get(&object("doc", "")).text, "one");
}

#[test]
fn admins_and_nobody_else_use_objects_through_the_api() {
    let mut cluster = Cluster::start(4 * HANGS);
    let api = Api::of(&cluster);
    let ann = cluster.json(&["s3", "user", "create", "ann"]).expect("create a user");
    api.post("/s3/buckets", json!({"name": "files", "owner": "ann"})).expect(201);
    assert!(api.get(&format!("{BUCKET}/objects")).expect_problem(409, "no_gateway").contains("cairn s3 serve"));
    upload(&api, "a", "", "x").expect_problem(409, "no_gateway");
    cluster.cairn(&["s3", "object", "list", "files"]).must_fail("list", 1, "no S3 gateway is running");
    assert_eq!(cluster.json(&["s3", "bucket", "get-config", "files"]).expect("settings")["versioning"], "off");

    let s3 = S3::at("", &ann).start(&mut cluster, "s3", &["--shards", "3"]);
    odd_keys_are_stored_listed_read_and_shared(&api, &s3);
    assert_eq!(api.get("/s3").expect(200)["shards"], 3, "the store is created as the gateway would");
    versions_are_listed_read_and_deleted(&api, &s3);
    settings_are_checked_and_applied_as_by_the_gateway(&api, &s3);
    only_admins_reach_objects_and_their_keys(&cluster, &api);
    large_objects_go_in_parts_and_a_broken_upload_leaves_nothing(&cluster, &api, &s3);
    folders_are_copied_whole_and_deleted_as_they_were_seen(&cluster, &api);
    a_bucket_encrypts_and_retains_its_new_objects(&api);
    links_end_with_their_time_and_their_key(&api, &s3);

    assert!(cluster.stop_by_hand("s3").success());
    api.get(&object("doc", "")).expect_problem(409, "no_gateway");
    s3.start(&mut cluster, "s3-next", &[]);
    assert_eq!(api.get(&object("doc", "")).text, "one");
}

#[test]
#[ignore = "soak"]
fn buckets_and_policies_are_used_from_the_console() {
    needs!("node", "chromium");
    drive_console("tests/buckets.js");
}

#[test]
#[ignore = "soak"]
fn a_form_that_is_saved_unchanged_changes_nothing() {
    needs!("node", "chromium");
    drive_console("tests/forms.js");
}

#[test]
#[ignore = "soak"]
fn the_console_says_what_is_so_with_long_names_at_1024_pixels() {
    needs!("node", "chromium");
    drive_console("tests/usability.js");
}

fn drive_console(script: &str) {
    if !has_packages() {
        return;
    }
    let mut cluster = Cluster::start(2 * HANGS);
    S3::first(&mut cluster);
    let token = std::fs::read_to_string(cluster.dir().join("etc/api-token")).expect("read quickstart's token");
    let mut node = cluster.command("node");
    node.arg(script)
        .current_dir(web())
        .env("CHROMIUM", process::find_tool("chromium").expect("the test needs it"))
        .env("CAIRN_API", Api::of(&cluster).url)
        .env("CAIRN_API_TOKEN", token.trim());
    process::die_with_test(&mut node, libc::SIGTERM);
    process::run(&mut node, HANGS).must_succeed(script);
}
