//! The owner's control of a shared bucket, and imported and limited keys.

use super::*;
use cairn_tests::api::Api;
use serde_json::json;

const PUBLIC: &[(&str, &str)] = &[("x-amz-acl", "public-read")];

fn allow(principal: &Value, actions: &[&str], resource: &str) -> String {
    let resource = format!("arn:aws:s3:::{resource}");
    let statement =
        json!({"Effect": "Allow", "Principal": {"AWS": principal}, "Action": actions, "Resource": resource});
    json!({"Statement": statement}).to_string()
}

fn writer_by_policy(ann: &S3, bob: &S3, id: &Value) {
    ann.put("/drop", "").ok();
    ann.put("/drop?policy", allow(id, &["s3:PutObject"], "drop/${aws:username}/*")).ok();
    bob.put("/drop/ann/k", "").fails(403, "AccessDenied");
    bob.send("PUT", "/drop/bob/k", &[("x-amz-acl", "private")], "figures").ok();
    assert_eq!([ann, bob].map(|it| it.get("/drop/bob/k").text()), ["figures"; 2]);
    ["/drop/bob/k", "/drop/bob/k?acl"].iter().for_each(|it| bob.send("PUT", it, PUBLIC, "").fails(403, "AccessDenied"));
    ann.put("/drop?policy", allow(id, &["s3:PutObject", "s3:PutObjectAcl"], "drop/*")).ok();
    bob.send("PUT", "/drop/open", PUBLIC, "").fails(403, "AccessDenied");
    ann.allow_public("drop");
    bob.send("PUT", "/drop/open", PUBLIC, "").ok();
    ann.anonymous().get("/drop/open").ok();
    let to_everyone = ("x-amz-grant-write-acp", "uri=http://acs.amazonaws.com/groups/global/AllUsers");
    bob.send("PUT", "/drop/ajar", &[to_everyone], "").ok();
    let mut only_copies: Value = allow(id, &["s3:PutObject"], "drop/*").parse().expect("JSON");
    only_copies["Statement"]["Condition"] = json!({"StringLike": {"s3:x-amz-copy-source": "drop/*"}});
    ann.put("/drop?policy", only_copies.to_string()).ok();
    bob.get("/drop/bob/k").ok();
    ann.delete("/drop?policy").ok();
    ["/drop/bob/k", "/drop/bob/k?acl"].iter().for_each(|it| bob.get(it).fails(403, "AccessDenied"));
    bob.send("PUT", "/drop/bob/k?acl", PUBLIC, "").fails(403, "AccessDenied");
    bob.send("PUT", "/drop/ajar?acl", PUBLIC, "").fails(403, "AccessDenied");
    bob.anonymous().send("PUT", "/drop/ajar?acl", PUBLIC, "").fails(403, "AccessDenied");
    ann.send("PUT", "/drop/open?acl", &[("x-amz-acl", "private")], "").ok();
    bob.get("/drop/open").fails(403, "AccessDenied");
}

fn ownership(ann: &S3, bob: &S3, id: &Value) {
    let set = |mode: &str| {
        let rule = format!("<Rule><ObjectOwnership>{mode}</ObjectOwnership></Rule>");
        ann.put("/team?ownershipControls", format!("<OwnershipControls>{rule}</OwnershipControls>"))
    };
    let owner_of = |key: &str| ann.get(&format!("/team/{key}?acl")).ok().all("Owner").remove(0);
    ann.send("PUT", "/team", &[("x-amz-grant-write", &format!("id={id}"))], "").ok();
    assert_eq!(ann.get("/team?acl").ok().all("Permission"), ["WRITE"]);
    ann.allow_public("team");
    bob.send("PUT", "/team/open", PUBLIC, "").ok();
    bob.put("/team/own", "").ok();
    bob.get("/team/own").ok();
    set("BucketOwnerPreferred").ok();
    bob.send("PUT", "/team/given", &[("x-amz-acl", "bucket-owner-full-control")], "").ok();
    assert!(owner_of("given").contains(">ann<") && owner_of("own").contains(">bob<"));
    set("BucketOwnerEnforced").fails(400, "InvalidBucketAclWithObjectOwnership");
    ann.send("PUT", "/team?acl", &[("x-amz-acl", "private")], "").ok();
    assert_eq!(["/team/own", "/team/open"].map(|it| bob.get(it).status), [403, 200]);
    set("BucketOwnerEnforced").ok();
    assert!(owner_of("open").contains(">ann<"));
    bob.get("/team/open").fails(403, "AccessDenied");
    ann.send("PUT", "/team/new", PUBLIC, "").fails(400, "AccessControlListNotSupported");
    ann.send("PUT", "/team/new", &[("x-amz-acl", "private")], "").ok();
}

fn public_access(ann: &S3) {
    let block = |setting: &str| {
        let root = "PublicAccessBlockConfiguration";
        ann.put("/site?publicAccessBlock", format!("<{root}><{setting}>true</{setting}></{root}>")).ok();
        ["/site/by-acl", "/site/by-policy"].map(|target| ann.anonymous().get(target).status)
    };
    let policy = allow(&json!("*"), &["s3:GetObject"], "site/by-policy");
    ann.send("PUT", "/site", PUBLIC, "").fails(403, "AccessDenied");
    ann.put("/site", "").ok();
    assert_eq!(ann.get("/site?publicAccessBlock").ok().text().matches(">true<").count(), 4);
    ann.put("/site?policy", &policy).fails(403, "AccessDenied");
    ann.allow_public("site");
    ann.send("PUT", "/site/by-acl", PUBLIC, "").ok();
    ann.put("/site/by-policy", "").ok();
    assert_eq!(ann.get("/site?policyStatus").ok().all("IsPublic"), ["false"]);
    ann.put("/site?policy", &policy).ok();
    assert_eq!(ann.get("/site?policyStatus").ok().all("IsPublic"), ["true"]);
    assert_eq!([block("IgnorePublicAcls"), block("RestrictPublicBuckets")], [[403, 200], [200, 403]]);
    assert_eq!(block("BlockPublicPolicy"), [200, 200]);
    ann.put("/site?policy", &policy).fails(403, "AccessDenied");
    assert_eq!(block("BlockPublicAcls"), [200, 200]);
    for target in ["/site?acl", "/site/new", "/site/by-policy?acl"] {
        ann.send("PUT", target, PUBLIC, "").fails(403, "AccessDenied");
    }
}

#[test]
fn the_owner_of_a_bucket_controls_what_is_in_it() {
    let mut cluster = Cluster::start(4 * HANGS);
    let ann = S3::first(&mut cluster);
    let bob = cluster.json(&["s3", "user", "create", "bob"]).expect("create a user");
    writer_by_policy(&ann, &ann.with_key(&bob), &bob["user_id"]);
    ownership(&ann, &ann.with_key(&bob), &bob["user_id"]);
    public_access(&ann);
}

#[test]
fn keys_are_imported_limited_and_expire() {
    let mut cluster = Cluster::start(4 * HANGS);
    let ann = S3::first(&mut cluster);
    let api = Api::of(&cluster);
    cluster
        .cairn(&["s3", "bucket", "create", "logs", "--owner", "ann", "--versioned"])
        .must_succeed("the first bucket");
    for (name, status) in [("other", 201), ("other", 409)] {
        api.post("/s3/buckets", json!({"name": name, "owner": "ann"})).expect(status);
    }
    ann.send("PUT", "/other/open", PUBLIC, "").fails(403, "AccessDenied");
    ann.allow_public("logs");
    assert_eq!(ann.get("/logs?versioning").ok().all("Status"), ["Enabled"]);
    ["/logs/db/k", "/other/web/k"].iter().for_each(|target| drop(ann.put(target, "secret").ok()));
    let key = |words: &[&str]| {
        ann.with_key(&cluster.json(&[&["s3", "key", "create", "ann"], words].concat()).expect("a key"))
    };

    let file = cluster.beside("secret");
    std::fs::write(&file, "an old/secret+\n").expect("write the secret");
    key(&["--access-key", "minio.admin", "--secret-file", file.to_str().expect("UTF-8")]);
    let pair = json!({"name": "bob", "access_key": "minio.admin", "secret_key": "an old/secret+"});
    ann.with_key(&pair).get("/logs/db/k").ok();
    api.post("/s3/users", pair).expect(409);

    let web = key(&["--bucket", "logs", "--prefix", "web/", "--expires-in", "1d"]);
    web.send("HEAD", "/logs", &[], "").ok();
    web.send("PUT", "/logs/web/k", &[("x-amz-acl", "private")], "line").ok();
    assert_eq!([web.get("/").all("Name"), web.get("/logs?prefix=web%2F").all("Key")], [["logs"], ["web/k"]]);
    web.get("/logs/web/missing").fails(404, "NoSuchKey");
    for target in ["/logs", "/logs?versions", "/logs?policy", "/logs/db/k", "/logs/db/missing", "/other/web/k"] {
        web.get(target).fails(403, "AccessDenied");
    }
    ["/logs/db/k", "/third"].iter().for_each(|target| web.put(target, "").fails(403, "AccessDenied"));
    assert_eq!(["/logs/web", "/logs/we", "/logs/db"].map(|it| web.send("HEAD", it, &[], "").status), [404, 403, 403]);
    web.put("/logs/web/k?acl", web.get("/logs/web/k?acl").ok().body).ok();
    web.send("PUT", "/logs/web/k?acl", PUBLIC, "").fails(403, "AccessDenied");
    web.send("PUT", "/logs/db/k?acl", &[("x-amz-acl", "private")], "").fails(403, "AccessDenied");
    web.put("/logs?policy", allow(&json!("*"), &["s3:*"], "logs/*")).fails(403, "AccessDenied");
    web.send("PUT", "/logs/web/k", PUBLIC, "").fails(403, "AccessDenied");
    web.send("PUT", "/logs/web/k", &[("x-amz-copy-source", "logs/db/k")], "").fails(403, "AccessDenied");
    let deleted = web.send("POST", "/logs?delete", &[], "<Delete><Object><Key>db/k</Key></Object></Delete>");
    assert_eq!(deleted.all("Code"), ["AccessDenied"]);

    let reader = ann.with_key(&api.post("/s3/keys", json!({"user": "ann", "read_only": true})).expect(201));
    assert_eq!(reader.get("/logs/db/k").ok().text(), "secret");
    assert_eq!(
        [reader.put("/logs/k", ""), reader.delete("/logs/db/k"), reader.delete("/other")].map(|it| it.status),
        [403; 3]
    );
    for (operator, status) in [("DateGreaterThan", 200), ("DateLessThan", 403)] {
        let condition = json!({operator: {"aws:CurrentTime": "2020-01-01"}});
        let policy =
            json!({"Statement": {"Effect": "Allow", "Action": "s3:*", "Resource": "*", "Condition": condition}});
        let created = api.post("/s3/keys", json!({"user": "ann", "policy": policy.to_string()})).expect(201);
        assert_eq!(ann.with_key(&created).get("/logs").status, status);
    }
    let condition = json!({"StringLike": {"s3:prefix": "web/*"}});
    let policy = json!({"Statement": {"Effect": "Allow", "Action": "s3:*", "Resource": "*", "Condition": condition}});
    let lister = ann.with_key(&api.post("/s3/keys", json!({"user": "ann", "policy": policy.to_string()})).expect(201));
    assert_eq!(["/logs?prefix=web%2F", "/logs/db/k?prefix=web%2F"].map(|it| lister.get(it).status), [200, 403]);
    let brief = key(&["--expires-in", "1s"]);
    poll("the key expires", HANGS, || brief.get("/logs").text().contains("has expired").then_some(()));
    let shown = &api.get("/s3/users/ann").expect(200)["keys"][2];
    assert!(shown["expires"].is_u64() && shown["policy"].is_string(), "{shown}");
}
