//! Users, keys, permissions and quotas.

use super::*;
use cairn_tests::api::Api;
use serde_json::json;

#[test]
fn a_user_reaches_only_what_was_granted() {
    let mut cluster = Cluster::start(4 * HANGS);
    let ann = S3::first(&mut cluster);
    let api = Api::of(&cluster);
    let created = api.post("/s3/users", json!({"name": "bob"})).expect(201);
    let bob = ann.with_key(&created);
    let anyone = ann.anonymous();
    let cairn = |words: &[&str]| cluster.cairn(&[&["s3"][..], words].concat());
    ann.get("/anns/key").fails(404, "NoSuchBucket");
    assert_eq!(s3_volumes(&cluster), [""; 0], "an unused store has no volume");
    ann.put("/anns", "").ok();
    ann.allow_public("anns");
    ann.put("/anns/secret", "secret").ok();
    bob.put("/bobs", "").ok();
    let upload = format!("/anns/u?uploadId={}", ann.send("POST", "/anns/u?uploads", &[], "").ok().all("UploadId")[0]);

    let index = &s3_volumes(&cluster)[0];
    for words in
        [&["volume", "rename", index, "x"][..], &["volume", "delete", index], &["snapshot", "create", index, "s"]]
    {
        cluster.cairn(words).must_fail("a change of the store's volume", 1, "holds S3 objects");
    }

    let reads = [
        "",
        "?list-type=2",
        "?versions",
        "?uploads",
        "?acl",
        "?policy",
        "/secret",
        "/missing",
        "/secret?acl",
        "/secret?tagging",
    ];
    for other in [&bob, &anyone] {
        reads.iter().for_each(|rest| other.get(&format!("/anns{rest}")).fails(403, "AccessDenied"));
        ["/anns", "/anns/secret", &upload].iter().for_each(|target| other.delete(target).fails(403, "AccessDenied"));
        other.get(&upload).fails(403, "AccessDenied");
        other.put("/anns/secret", "").fails(403, "AccessDenied");
        other.send("PUT", "/anns/secret?acl", &[("x-amz-acl", "public-read")], "").fails(403, "AccessDenied");
    }
    bob.send("PUT", "/bobs/copy", &[("x-amz-copy-source", "anns/secret")], "").fails(403, "AccessDenied");
    bob.put("/anns", "").fails(409, "BucketAlreadyExists");
    assert_eq!(bob.get("/").ok().all("Name"), ["bobs"]);

    let grant = format!("id={}", created["user_id"]);
    ann.send("PUT", "/anns/shared", &[("x-amz-grant-read", &grant)], "shared").ok();
    assert_eq!((bob.get("/anns/shared").ok().text().as_str(), anyone.get("/anns/shared").status), ("shared", 403));
    let statement = |effect: &str, key: &str| {
        let resource = format!("arn:aws:s3:::anns/{key}");
        json!({"Effect": effect, "Principal": "*", "Action": "s3:*Object", "Resource": resource})
    };
    ann.put(
        "/anns?policy",
        json!({"Statement": [statement("Allow", "public/*"), statement("Deny", "shared")]}).to_string(),
    )
    .ok();
    let form = "--b\r\nContent-Disposition: form-data; name=\"key\"\r\n\r\npublic/${filename}\r\n\
        --b\r\nContent-Disposition: form-data; name=\"file\"; filename=\"f\"\r\n\r\nFILE\r\n--b--\r\n";
    let posted = "posted".repeat(50_000);
    let form = form.replace("FILE", &posted);
    anyone.send("POST", "/anns", &[("content-type", "multipart/form-data; boundary=b")], form).ok();
    assert_eq!(anyone.get("/anns/public/f").ok().text(), posted);
    ["/anns/shared", "/anns/secret"].iter().for_each(|target| bob.get(target).fails(403, "AccessDenied"));

    // A condition on the settings of an object is checked when its upload is created, and not for each part.
    let mut with_acl = statement("Allow", "drop/*");
    with_acl["Condition"] = json!({"StringEquals": {"s3:x-amz-acl": "bucket-owner-full-control"}});
    ann.put("/anns?policy", json!({"Statement": with_acl}).to_string()).ok();
    let create = |headers: &[(&str, &str)]| bob.send("POST", "/anns/drop/k?uploads", headers, "");
    create(&[]).fails(403, "AccessDenied");
    let id = create(&[("x-amz-acl", "bucket-owner-full-control")]).ok().all("UploadId").remove(0);
    let part = format!("/anns/drop/k?partNumber=1&uploadId={id}");
    bob.put(&part, "part").ok();
    anyone.put(&part, "part").fails(403, "AccessDenied");

    let rule = "<AllowedOrigin>https://*.test</AllowedOrigin><AllowedMethod>GET</AllowedMethod>";
    ann.put("/anns?cors", format!("<CORSConfiguration><CORSRule>{rule}</CORSRule></CORSConfiguration>")).ok();
    let preflight =
        |origin| anyone.send("OPTIONS", "/anns/k", &[("origin", origin), ("access-control-request-method", "GET")], "");
    assert_eq!(preflight("https://a.test").ok().header("access-control-allow-origin"), "https://a.test");
    assert_eq!(preflight("https://a.invalid").status, 403);

    // Each change takes effect with the next request.
    cairn(&["user", "disable", "bob"]).must_succeed("disable");
    bob.get("/bobs").fails(403, "InvalidAccessKeyId");
    api.patch("/s3/users/bob", json!({"disabled": false, "max_bytes": 20})).expect(200);
    let second = ann.with_key(&cluster.json(&["s3", "key", "create", "bob"]).expect("a key"));
    cairn(&["key", "create", "bob"]).must_fail("a third key", 1, "revoke one first");
    cairn(&["key", "revoke", created["access_key"].as_str().expect("text")]).must_succeed("revoke");
    bob.get("/bobs").fails(403, "InvalidAccessKeyId");
    second.put("/bobs/k", [0; 21]).fails(403, "QuotaExceeded");
    second.put("/bobs/k", [0; 15]).ok();
    let usage = || cluster.json(&["s3", "user", "info", "bob"]).map(|user| user["usage"].clone());
    poll("the usage is published", HANGS, || usage().filter(|it| *it == json!({"objects": 1, "bytes": 15})));
    poll("the quota counts it", HANGS, || (second.put("/bobs/k", [0; 15]).status == 403).then_some(()));

    cairn(&["user", "delete", "bob"]).must_fail("a user with a bucket", 1, "owns the bucket `bobs`");
    cairn(&["bucket", "set-owner", "bobs", "ann"]).must_succeed("set-owner");
    assert_eq!((ann.get("/bobs/k").status, second.get("/bobs/k").status), (200, 403));
    cairn(&["user", "delete", "bob"]).must_succeed("delete the user");
    assert_eq!(api.get("/s3/buckets/bobs").expect(200)["owner"], "ann");
    assert_eq!(api.with_role("operator").delete("/s3/buckets/bobs").status, 403);
    cairn(&["bucket", "delete", "bobs"]).must_fail("without confirmation", 2, "--yes");
    cairn(&["bucket", "delete", "bobs", "--yes"]).must_succeed("delete the bucket");
    ann.put("/bobs", "").ok();
    ann.get("/bobs/k").fails(404, "NoSuchKey");

    let is_counted = |line: &str| line.starts_with("cairn_s3_io_bytes_total{") && !line.ends_with(" 0");
    poll("reads and writes are counted", HANGS, || {
        (api.get_root("/metrics").text.lines().filter(|line| is_counted(line)).count() >= 2).then_some(())
    });
}
