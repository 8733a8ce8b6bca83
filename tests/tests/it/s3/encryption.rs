//! An S3 store that is encrypted at rest.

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
    let (large, small) = ("the body of a large object. ".repeat(40_000), "the body of a small object");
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
