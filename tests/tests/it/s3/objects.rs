//! Objects, listings, versions, uploads and bad input, written through one gateway and read through another.

use super::*;
use std::io::Write;

#[test]
fn objects_are_the_same_through_any_gateway() {
    let mut cluster = Cluster::start(4 * HANGS);
    let a = S3::first(&mut cluster);
    let b = a.start(&mut cluster, "s3b", &["--shards", "2", "--domain", "s3.test", "--lifecycle-day", "1"]);
    bodies_and_ranges(&a, &b);
    listings(&a, &b);
    versions(&a, &b);
    multipart(&a, &b);
    conditional_writes(&a, &b);
    bad_input(&a);
    bucket_deletion(&a, &b);
    object_lock(&a);
    inputs::are_read_back(&a, &b);
    website::is_served(&cluster, &a, &b);
    // The other gateway takes over all shards, and its days are short.
    assert!(cluster.stop_by_hand("s3").success());
    poll("one gateway is left", HANGS, || {
        (cluster.json(&["s3", "status"])?["gateways"].as_array()?.len() == 1).then_some(())
    });
    lifecycle(&b);
}

fn bodies_and_ranges(a: &S3, b: &S3) {
    a.put("/bodies", "").ok();
    for size in [0, 1, 4096, 4097, 1 << 20, (2 << 20) + 5] {
        let target = format!("/bodies/{size}");
        let body = pattern(size as u64, size);
        a.send("PUT", &target, &[("content-type", "a/b"), ("x-amz-meta-note", "n")], &body).ok();
        b.send("PUT", "/bodies/copy", &[("x-amz-copy-source", &target)], "").ok();
        for got in [b.get(&target).ok(), a.get("/bodies/copy").ok()] {
            assert!(got.body == body, "size {size}");
            assert_eq!((got.header("content-type"), got.header("x-amz-meta-note")), ("a/b", "n"));
        }
    }
    let target = "/bodies/2097157";
    let body = pattern(2_097_157, 2_097_157);
    for (range, wanted) in [("bytes=1048570-1114200", 1_048_570..1_114_201), ("bytes=-7", 2_097_150..2_097_157)] {
        let got = b.send("GET", target, &[("range", range)], "");
        assert!(got.status == 206 && got.body == body[wanted], "{range}");
    }
    b.send("GET", target, &[("range", "bytes=2097157-")], "").fails(416, "InvalidRange");
    assert_eq!(b.send("GET", "/bodies/0", &[("range", "bytes=0-99")], "").all("ActualObjectSize"), ["0"]);
    assert_eq!(b.send("GET", "/bodies/0", &[("range", "bytes=-8")], "").status, 200);
    let etag = a.put("/bodies/abc", "abc").ok().header("etag").to_owned();
    assert_eq!(etag, "\"900150983cd24fb0d6963f7d28e17f72\"");
    assert_eq!(b.send("GET", "/bodies/abc", &[("if-none-match", &etag)], "").status, 304);
    let hosted = b.signer.as_ref().expect("a key").sign("GET", "bodies.s3.test:80", "/abc", &[], now_ms());
    assert_eq!(b.send_signed("GET", "/abc", hosted, b"").expect("an answer").ok().text(), "abc");
    for key in ["a/../b", "%01%00%7F", "%C3%A9%20%2B", "a//b/"] {
        a.put(&format!("/bodies/{key}"), key).ok();
        assert_eq!(b.get(&format!("/bodies/{key}")).ok().text(), key);
    }
    a.put("/bodies/Icon%0D", "").ok();
    assert_eq!(b.get("/bodies?prefix=Icon").ok().all("Key"), ["Icon&#13;"]);
    b.get("/bodies/b").fails(404, "NoSuchKey");
}

fn listings(a: &S3, b: &S3) {
    a.put("/list", "").ok();
    let mut keys: Vec<String> = (0..40_usize).map(|n| format!("{}/{n}", ["a", "c", "d"][n % 3])).collect();
    keys.extend(["a", "b", "e"].map(str::to_owned));
    keys.iter().for_each(|key| drop(a.put(&format!("/list/{key}"), "").ok()));
    keys.sort();
    let pages = |query: &str| {
        let mut all = Vec::new();
        let mut token = String::new();
        loop {
            let page = b.get(&format!("/list?list-type=2&continuation-token={token}&{query}")).ok();
            all.extend(page.all("Key").into_iter().chain(page.all("CommonPrefixes")));
            let Some(next) = page.all("NextContinuationToken").pop() else { return all };
            token = next;
        }
    };
    assert_eq!((pages("max-keys=7"), pages("max-keys=1000")), (keys.clone(), keys));
    let rolled_up = ["a", "<Prefix>a/</Prefix>", "b", "<Prefix>c/</Prefix>", "<Prefix>d/</Prefix>", "e"];
    assert_eq!(pages("max-keys=1&delimiter=%2F"), rolled_up);
    assert_eq!(b.get("/list?prefix=c%2F3&marker=c%2F31").ok().all("Key"), ["c/34", "c/37"]);
    a.send("POST", "/list?delete", &[], "<Delete><Object><Key>a</Key></Object><Object><Key>b</Key></Object></Delete>")
        .ok();
    assert_eq!(b.get("/list?delimiter=%2F").ok().all("Key"), ["e"]);
}

fn set_versioning(s3: &S3, bucket: &str, status: &str) -> Reply {
    s3.put(
        &format!("/{bucket}?versioning"),
        format!("<VersioningConfiguration><Status>{status}</Status></VersioningConfiguration>"),
    )
}

fn versions(a: &S3, b: &S3) {
    a.put("/versions", "").ok();
    a.put("/versions/k", "unversioned").ok();
    set_versioning(a, "versions", "Enabled").ok();
    let first = b.put("/versions/k", "first").ok().header("x-amz-version-id").to_owned();
    let marker = a.delete("/versions/k").ok().header("x-amz-version-id").to_owned();
    b.get("/versions/k").fails(404, "NoSuchKey");
    assert_eq!(b.get("/versions").ok().all("Key"), [""; 0]);
    assert_eq!(b.get("/versions/k?versionId=null").ok().text(), "unversioned");
    let page = b.get(&format!("/versions?versions&key-marker=k&version-id-marker={marker}")).ok();
    assert_eq!(
        (page.all("VersionId"), page.all("IsLatest")),
        (vec![first, "null".into()], vec!["false".to_owned(); 2])
    );
    a.delete(&format!("/versions/k?versionId={marker}")).ok();
    assert_eq!(b.get("/versions/k").ok().text(), "first");
    set_versioning(b, "versions", "Suspended").ok();
    a.put("/versions/k", "suspended").ok();
    assert_eq!(b.get("/versions?versions").ok().all("Size"), ["9", "5"]);

    // Versions and delete markers come by key and newest first. One key looks like the document around it.
    set_versioning(a, "versions", "Enabled").ok();
    let mut history = Vec::new();
    for target in ["/versions/mz", "/versions/m%3CVersion%3E"] {
        for method in ["PUT", "DELETE", "PUT", "DELETE"] {
            history.insert(0, a.send(method, target, &[], "").ok().header("x-amz-version-id").to_owned());
        }
    }
    assert_eq!(b.get("/versions?versions&prefix=m").ok().all("VersionId"), history);
    assert_eq!(b.get("/versions?versions&prefix=m&max-keys=3").ok().all("VersionId"), history[..3]);
    assert_eq!(b.get("/versions?versions&prefix=none").ok().all("VersionId"), [""; 0]);
}

fn multipart(a: &S3, b: &S3) {
    let id = a.send("POST", "/bodies/parts?uploads", &[], "").ok().all("UploadId").remove(0);
    let target = format!("/bodies/parts?uploadId={id}");
    let first = pattern(1, 5 << 20);
    let etags = [
        b.put(&format!("{target}&partNumber=1"), &first).ok().header("etag").to_owned(),
        a.put(&format!("{target}&partNumber=2"), "unused").ok().header("etag").to_owned(),
        a.send("PUT", &format!("{target}&partNumber=3"), &[("x-amz-copy-source", "bodies/abc")], "")
            .ok()
            .all("ETag")
            .remove(0),
    ];
    assert_eq!((b.get(&target).ok().all("Size").len(), b.get("/bodies?uploads").ok().all("UploadId")), (3, vec![id]));
    let complete = |numbers: [usize; 2]| {
        let parts = numbers.map(|n| format!("<Part><PartNumber>{n}</PartNumber><ETag>{}</ETag></Part>", etags[n - 1]));
        b.send("POST", &target, &[], format!("<CompleteMultipartUpload>{}</CompleteMultipartUpload>", parts.concat()))
    };
    complete([2, 3]).fails(400, "EntityTooSmall");
    complete([3, 1]).fails(400, "InvalidPartOrder");
    a.get("/bodies/parts").fails(404, "NoSuchKey");
    assert_eq!(complete([1, 3]).ok().all("ETag"), complete([1, 3]).ok().all("ETag"));
    assert!(a.get("/bodies/parts").ok().body == [&first[..], b"abc"].concat());
    assert_eq!(a.get("/bodies/parts?partNumber=2").ok().text(), "abc");
    a.delete(&target).fails(404, "NoSuchUpload");
}

fn conditional_writes(a: &S3, b: &S3) {
    let statuses: Vec<u16> = std::thread::scope(|scope| {
        let racers = [a, b, a, b]
            .map(|s3| scope.spawn(move || s3.send("PUT", "/bodies/once", &[("if-none-match", "*")], "x").status));
        racers.map(|racer| racer.join().expect("no panic")).into()
    });
    assert_eq!([200, 412].map(|status| statuses.iter().filter(|it| **it == status).count()), [1, 3]);
    let etag = a.get("/bodies/once").ok().header("etag").to_owned();
    b.send("PUT", "/bodies/once", &[("if-match", &etag)], "y").ok();
    a.send("PUT", "/bodies/once", &[("if-match", &etag)], "z").fails(412, "PreconditionFailed");
    a.send("DELETE", "/bodies/once", &[("if-none-match", "*")], "").fails(501, "NotImplemented");
    a.send("DELETE", "/bodies/once", &[("if-match", "*")], "").ok();
    b.send("DELETE", "/bodies/once", &[("if-match", "*")], "").fails(404, "NoSuchKey");
    let again = format!("<Delete><Object><Key>once</Key><ETag>{etag}</ETag></Object></Delete>");
    assert_eq!(b.send("POST", "/bodies?delete", &[], again).ok().all("Code"), ["NoSuchKey"]);
}

fn bad_input(s3: &S3) {
    let target = "/bodies/abc";
    let zeros = "0".repeat(64);
    for (header, status, code) in [
        (("content-md5", "AAAAAAAAAAAAAAAAAAAAAA=="), 400, "BadDigest"),
        (("content-md5", "short"), 400, "InvalidDigest"),
        (("x-amz-checksum-crc32", "AAAAAA=="), 400, "BadDigest"),
        (("x-amz-content-sha256", zeros.as_str()), 400, "XAmzContentSHA256Mismatch"),
        (("x-amz-server-side-encryption", "AES128"), 400, "InvalidArgument"),
        (("x-amz-checksum-sha512", "AAAA"), 400, "InvalidRequest"),
        (("x-amz-write-offset-bytes", "3"), 501, "NotImplemented"),
        (("x-amz-object-lock-event-hold", "ON"), 501, "NotImplemented"),
    ] {
        s3.send("PUT", target, &[header], "other").fails(status, code);
    }
    let signed = |headers| s3.send_signed("PUT", target, headers, b"").expect("an answer");
    signed(s3.sign("PUT", target, &[], now_ms() - 3_600_000)).fails(403, "RequestTimeTooSkewed");
    signed(s3.sign("PUT", "/bodies/other", &[], now_ms())).fails(403, "SignatureDoesNotMatch");
    signed([s3.sign("PUT", target, &[], now_ms()), vec![("x-amz-acl".into(), "public-read".into())]].concat())
        .fails(403, "AccessDenied");
    signed(vec![
        ("authorization".into(), "AWS key:c2ln".into()),
        ("date".into(), "Tue, 07 Jul 2015 21:53:04 GMT".into()),
    ])
    .fails(403, "RequestTimeTooSkewed");
    s3.put("/bodies/abc?retention", "<Retention><EventHold>ON</EventHold></Retention>").fails(501, "NotImplemented");
    s3.put("/bodies?tagging", "<Tagging>".repeat(5000)).fails(400, "MalformedXML");
    s3.put(&format!("/bodies/{}", "k".repeat(1025)), "").fails(400, "KeyTooLongError");
    s3.anonymous().get("/bodies/abc?acl&acl&Signature=c2ln").fails(400, "InvalidRequest");
    s3.get("/bodies?website").fails(404, "NoSuchWebsiteConfiguration");
    for query in ["encryption", "renameObject", "uploadId=1"] {
        s3.put(&format!("{target}?{query}"), "other").fails(501, "NotImplemented");
        assert!(s3.delete(&format!("{target}?{query}")).status >= 400);
    }
    let in_cdata = "<Delete><Object><Key>abc<![CDATA[d]]></Key></Object></Delete>";
    assert_eq!(s3.send("POST", "/bodies?delete", &[], in_cdata).ok().all("Key"), ["abcd"]);
    signed([vec![("authorization".into(), "x".into())], s3.sign("PUT", target, &[], now_ms())].concat())
        .fails(400, "InvalidArgument");
    let for_region = |(name, value): (String, String)| (name, value.replace("/us-east-1/", "/US/"));
    signed(s3.sign("PUT", target, &[], now_ms()).into_iter().map(for_region).collect())
        .fails(403, "SignatureDoesNotMatch");

    let raw = |headers: &[(&str, &str)], body: &[u8]| {
        let lines: String =
            s3.sign("PUT", target, headers, now_ms()).iter().flat_map(|(a, b)| [a.as_str(), ": ", b, "\r\n"]).collect();
        let mut stream = std::net::TcpStream::connect(&s3.host).expect("connect");
        let mut answer = String::new();
        stream
            .write_all(
                &[format!("PUT {target} HTTP/1.1\r\n{lines}connection: close\r\n\r\n").as_bytes(), body].concat(),
            )
            .expect("send");
        if headers.len() == 1 {
            stream.shutdown(std::net::Shutdown::Write).expect("end the body early");
        }
        let _ = stream.read_to_string(&mut answer);
        answer
    };
    assert!(!raw(&[("content-length", "3000000")], &pattern(0, 2_500_000)).contains("200 OK"));
    let with_trailer = |sum: &str| {
        let body = format!("9\r\n123456789\r\n0\r\nx-amz-checksum-crc32:{sum}\r\n\r\n");
        let headers = [
            ("content-length", &*body.len().to_string()),
            ("content-encoding", "aws-chunked"),
            ("x-amz-content-sha256", "STREAMING-UNSIGNED-PAYLOAD-TRAILER"),
            ("x-amz-decoded-content-length", "9"),
            ("x-amz-trailer", "x-amz-checksum-crc32"),
        ];
        raw(&headers, body.as_bytes())
    };
    assert!(with_trailer("AAAAAA==").contains("BadDigest"));
    assert_eq!(s3.get(target).ok().text(), "abc");
    assert!(with_trailer("y/Q5Jg==").contains("200 OK"));
    assert_eq!(s3.get(target).ok().text(), "123456789");
}

/// A write and a deletion of its bucket never both succeed.
fn bucket_deletion(a: &S3, b: &S3) {
    for round in 0..10 {
        let bucket = format!("/race{round}");
        let key = format!("/race{round}/k");
        a.put(&bucket, "").ok();
        let (written, deleted) = std::thread::scope(|scope| {
            let deleter = scope.spawn(|| b.delete(&bucket).status);
            (a.put(&key, "x").status, deleter.join().expect("no panic"))
        });
        assert!([(200, 409), (404, 204)].contains(&(written, deleted)), "PUT {written}, DELETE {deleted}");
    }
    // A refused deletion has closed the empty shard, and the bucket must go on working there.
    a.delete("/versions").fails(409, "BucketNotEmpty");
    (0..16).for_each(|n| drop(b.put(&format!("/versions/{n}"), "").ok()));
}

fn object_lock(s3: &S3) {
    s3.send("PUT", "/locked", &[("x-amz-bucket-object-lock-enabled", "true")], "").ok();
    set_versioning(s3, "locked", "Suspended").fails(409, "InvalidBucketState");
    for (mode, status) in [("GOVERNANCE", 204), ("COMPLIANCE", 403)] {
        let lock = [("x-amz-object-lock-mode", mode), ("x-amz-object-lock-retain-until-date", "2200-01-01T00:00:00Z")];
        let version =
            format!("/locked/k?versionId={}", s3.send("PUT", "/locked/k", &lock, "x").ok().header("x-amz-version-id"));
        s3.delete(&version).fails(403, "AccessDenied");
        assert_eq!(s3.send("DELETE", &version, &[("x-amz-bypass-governance-retention", "true")], "").status, status);
    }
}

fn lifecycle(s3: &S3) {
    s3.put("/aging", "").ok();
    set_versioning(s3, "aging", "Enabled").ok();
    ["old/k", "old/k", "kept"].iter().for_each(|key| drop(s3.put(&format!("/aging/{key}"), "x").ok()));
    s3.send("POST", "/aging/old/upload?uploads", &[], "").ok();
    let rule = "<Status>Enabled</Status><Filter><Prefix>old/</Prefix></Filter><Expiration><Days>1</Days></Expiration>\
        <NoncurrentVersionExpiration><NoncurrentDays>1</NoncurrentDays></NoncurrentVersionExpiration>\
        <AbortIncompleteMultipartUpload><DaysAfterInitiation>1</DaysAfterInitiation></AbortIncompleteMultipartUpload>";
    s3.put("/aging?lifecycle", format!("<LifecycleConfiguration><Rule>{rule}</Rule></LifecycleConfiguration>")).ok();
    poll("all with the prefix has expired", HANGS, || {
        let left = [s3.get("/aging?versions").ok().all("Key"), s3.get("/aging?uploads").ok().all("Key")].concat();
        (left == ["kept"]).then_some(())
    });
}
