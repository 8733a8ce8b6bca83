//! An S3 store that is encrypted at rest, and objects that are encrypted one by one.

use super::S3;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::HANGS;
use cairn_tests::search::stores_contain;

#[test]
fn an_encrypted_store_leaves_neither_bodies_nor_object_names_in_plaintext() {
    let mut cluster = Cluster::start(HANGS);
    let create = |name| cluster.cairn(&["key", "create", name, "--command", "printf %040d 7"]).must_succeed("create");
    let _ = ["objects", "other"].map(create);
    let s3 = S3::first_with(&mut cluster, &["--encrypt", "objects"]);
    let large = "the body of a large object. ".repeat(40_000);
    let small = "the body of a small object";
    s3.put("/safe", "").ok();
    s3.put("/safe/name-of-the-large-object", &large).ok();
    s3.put("/safe/small", small).ok();
    assert!(cluster.stop_by_hand("s3").success());

    let serve = ["s3", "serve", "--listen", "127.0.0.1:0", "--encrypt", "other"];
    cluster.cairn(&serve).must_fail("another key", 1, "encrypted with another key");
    let s3 = s3.start(&mut cluster, "again", &[]);
    assert!(s3.get("/safe/name-of-the-large-object").ok().text() == large);
    assert_eq!(s3.get("/safe/small").ok().text(), small);
    let volumes = cluster.json(&["volume", "list", "--tag", "service=s3"]).expect("list the volumes");
    let volumes = volumes.as_array().expect("a list");
    assert!(volumes.len() > 2 && volumes.iter().all(|it| it["encryption_key"].is_string()), "{volumes:?}");

    // The header of a layer is not encrypted, which shows that the search reads what was written.
    let texts: [&[u8]; 4] = [b"CAIRNXT", b"of a large object", b"of a small object", b"name-of-the-large"];
    assert_eq!(stores_contain(cluster.dir(), texts), [true, false, false, false]);
}

type Headers<'a> = &'a [(&'a str, &'a str)];

const ALGORITHM: &str = "x-amz-server-side-encryption";
const KEY_ID: &str = "x-amz-server-side-encryption-aws-kms-key-id";

fn customer<'a>(key: &'a str, md5: &'a str) -> [(&'a str, &'a str); 3] {
    [
        ("x-amz-server-side-encryption-customer-algorithm", "AES256"),
        ("x-amz-server-side-encryption-customer-key", key),
        ("x-amz-server-side-encryption-customer-key-md5", md5),
    ]
}

/// Stores `body` whole, as a copy and in parts, and its start as an object that is kept in the index.
fn write_all_ways(s3: &S3, bucket: &str, mode: Headers<'_>, key: Headers<'_>, body: &[u8]) {
    let whole = format!("/{bucket}/whole");
    s3.send("PUT", &whole, mode, body).ok();
    s3.send("PUT", &format!("/{bucket}/small"), mode, &body[..4096]).ok();
    let names: Vec<String> = key.iter().map(|(name, _)| name.replace("x-amz-", "x-amz-copy-source-")).collect();
    let mut source: Vec<(&str, &str)> = names.iter().zip(key).map(|(name, (_, value))| (&**name, *value)).collect();
    source.push(("x-amz-copy-source", &whole));
    s3.send("PUT", &format!("/{bucket}/copy"), &[mode, &source].concat(), "").ok();
    let copy = format!("{bucket}/copy");
    let onto_itself = [("x-amz-copy-source", &copy[..]), ("x-amz-metadata-directive", "REPLACE")];
    s3.send("PUT", &format!("/{copy}"), &[mode, &source[..source.len() - 1], &onto_itself].concat(), "").ok();
    let id = s3.send("POST", &format!("/{bucket}/parts?uploads"), mode, "").ok().all("UploadId").remove(0);
    let part = |number: u8| format!("/{bucket}/parts?uploadId={id}&partNumber={number}");
    source.push(("x-amz-copy-source-range", "bytes=0-5242880"));
    let first = s3.send("PUT", &part(1), &[key, &source].concat(), "").ok().all("ETag").remove(0);
    let second = s3.send("PUT", &part(2), key, &body[5_242_881..]).ok().header("etag").to_owned();
    let listed = [(1, first), (2, second)]
        .map(|(n, tag)| format!("<Part><PartNumber>{n}</PartNumber><ETag>{tag}</ETag></Part>"));
    let document = format!("<CompleteMultipartUpload>{}</CompleteMultipartUpload>", listed.concat());
    s3.send("POST", &format!("/{bucket}/parts?uploadId={id}"), &[], document).ok();
}

#[test]
fn objects_are_encrypted_as_the_client_or_the_bucket_asks() {
    let mut cluster = Cluster::start(4 * HANGS);
    cluster.cairn(&["key", "create", "main", "--command", "printf %040d 7"]).must_succeed("create a key");
    let s3 = S3::first(&mut cluster);
    let own = customer("YWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWE=", "Xsqb0+sHwAbNQ65I395/0w==");
    let modes: [(&str, Headers<'_>, Headers<'_>, &str); 3] = [
        ("default", &[], &[], "AES256"),
        ("kms", &[(ALGORITHM, "aws:kms"), (KEY_ID, "arn:aws:kms:main")], &[], "aws:kms"),
        ("customer", &own, &own, ""),
    ];
    modes.iter().for_each(|(bucket, ..)| drop(s3.put(&format!("/{bucket}"), "").ok()));
    let default = "<ServerSideEncryptionConfiguration><Rule><ApplyServerSideEncryptionByDefault><SSEAlgorithm>\
        AES256</SSEAlgorithm></ApplyServerSideEncryptionByDefault></Rule></ServerSideEncryptionConfiguration>";
    s3.put("/default?encryption", default).ok();
    let body = "a confidential sentence. ".repeat(210_000).into_bytes();
    modes.iter().for_each(|(bucket, mode, key, _)| write_all_ways(&s3, bucket, mode, key, &body));
    s3.put("/kms/plain", "an ordinary sentence").ok();
    assert_eq!(stores_contain(cluster.dir(), [&b"an ordinary sentence"[..], b"confidential"]), [true, false]);

    let s3 = s3.start(&mut cluster, "other", &[]);
    for (bucket, _, key, shown) in modes {
        for (name, size) in [("small", 4096), ("whole", body.len()), ("copy", body.len()), ("parts", body.len())] {
            let target = format!("/{bucket}/{name}");
            let first = size - size / 50;
            let read = s3.send("GET", &target, key, "").ok();
            assert!(read.body == body[..size] && read.header(ALGORITHM) == shown, "{target}");
            let range = format!("bytes={first}-{}", size - 2);
            let read = s3.send("GET", &target, &[key, &[("range", &range)]].concat(), "").ok();
            assert!(read.body == body[first..size - 1], "{target}");
        }
    }
    s3.get("/customer/small").fails(400, "InvalidRequest");
    s3.send("PUT", "/kms/k", &[("x-amz-copy-source", "customer/small")], "").fails(400, "InvalidRequest");
    let wrong = customer("YmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmJiYmI=", "i0+eoW3kvPW7/A/x6iN5NA==");
    s3.send("GET", "/customer/small", &wrong, "").fails(400, "InvalidArgument");
    s3.send("PUT", "/kms/k", &[(ALGORITHM, "aws:kms"), (KEY_ID, "no such")], "").fails(400, "KMS.NotFoundException");
    s3.send("PUT", "/kms/k", &[("x-amz-copy-source", "default/small")], "").ok();
    let plain = s3.get("/kms/k").ok();
    assert!(plain.body == body[..4096] && plain.header(ALGORITHM).is_empty(), "a copy does not inherit encryption");
    let bucket_key = ("x-amz-server-side-encryption-bucket-key-enabled", "true");
    let context = ("x-amz-server-side-encryption-context", "e30=");
    let written = s3.send("PUT", "/kms/k", &[(ALGORITHM, "aws:kms"), (KEY_ID, "main"), bucket_key, context], "").ok();
    assert_eq!([written.header(context.0), s3.get("/kms/k").header(bucket_key.0)], [context.1, bucket_key.1]);
    assert_eq!(cluster.json(&["key", "list"]).expect("the keys")[0]["used_by"][0], "bucket kms");
    cluster.cairn(&["key", "delete", "main", "-y"]).must_fail("a key of objects", 1, "in bucket kms needs it");
}

#[test]
fn a_customers_uploads_get_its_key_in_old_and_given_buckets_and_nobody_elses_do() {
    let mut cluster = Cluster::start(HANGS);
    let ann = S3::first(&mut cluster);
    let done = |line: &str| cluster.cairn(&Vec::from_iter(line.split(' '))).must_succeed(line);
    cluster.cairn(&["key", "create", "acme", "--command", "printf %040d 7"]).must_succeed("create a key");
    done("project create acme");
    let acme = ann.with_key(&cluster.json(&["s3", "user", "create", "acme", "--project", "acme"]).expect("a user"));
    acme.put("/earlier", "").ok();
    let upload = acme.send("POST", "/earlier/parts?uploads", &[], "").ok().all("UploadId").remove(0);
    let _ = ["/given", "/own"].map(|bucket| ann.put(bucket, "").ok());
    done("project set acme --key acme");
    done("s3 bucket set-owner given acme");
    let body = "a confidential sentence. ".repeat(4000);
    for target in ["/earlier/contract", "/given/contract"] {
        assert_eq!(acme.put(target, &body).ok().header(ALGORITHM), "aws:kms");
        assert!(acme.get(target).ok().text() == body);
    }
    acme.put(&format!("/earlier/parts?uploadId={upload}&partNumber=1"), &body).fails(403, "AccessDenied");
    ann.send("PUT", "/own/object", &[(ALGORITHM, "aws:kms"), (KEY_ID, "acme")], "").fails(403, "AccessDenied");
    ann.put("/own/plain", "an ordinary sentence").ok();
    assert_eq!(stores_contain(cluster.dir(), [&b"an ordinary sentence"[..], b"confidential"]), [true, false]);
}
