//! Headers and elements that change little here, but that tools such as Terraform expect to read back.

use super::S3;

const CLASS: (&str, &str) = ("x-amz-storage-class", "REDUCED_REDUNDANCY");
const REDIRECT: &str = "x-amz-website-redirect-location";
const MINIMUM_SIZE: &str = "x-amz-transition-default-minimum-object-size";
/// Of the body `123456789`.
const CRC: (&str, &str) = ("x-amz-checksum-crc32", "y/Q5Jg==");

pub fn are_read_back(writer: &S3, reader: &S3) {
    bucket_settings(writer, reader);
    object_headers(writer, reader);
    uploads(writer, reader);
    blocked_encryption(writer, reader);
    for target in ["/inputs/object?unheard-of", "/inputs/object?versioning", "/inputs?abac", "/?usage"] {
        reader.get(target).fails(501, "NotImplemented");
    }
    assert_eq!(reader.get("/inputs/object?1700000000").ok().text(), "123456789");
}

fn bucket_settings(writer: &S3, reader: &S3) {
    let creation = "<CreateBucketConfiguration><LocationConstraint>north</LocationConstraint>\
        <Tags><Tag><Key>team</Key><Value>web</Value></Tag></Tags></CreateBucketConfiguration>";
    writer.put("/inputs", creation).ok();
    writer.put("/inputs", creation).ok();
    writer.put("/inputs", creation.replace("web", "other")).fails(409, "BucketAlreadyOwnedByYou");
    assert_eq!(reader.get("/inputs?tagging").all("Value"), ["web"]);
    let listed = reader.get("/?bucket-region=north");
    assert_eq!([listed.all("Name"), listed.all("BucketRegion")], [["inputs"], ["north"]]);

    let versioning = "<Status>Suspended</Status><MfaDelete>Disabled</MfaDelete>";
    writer.put("/inputs?versioning", format!("<VersioningConfiguration>{versioning}</VersioningConfiguration>")).ok();
    assert_eq!(reader.get("/inputs?versioning").all("MfaDelete"), ["Disabled"]);

    let rules = "<LifecycleConfiguration><Rule><ID>stale</ID><Status>Enabled</Status><AbortIncompleteMultipartUpload>\
        <DaysAfterInitiation>9000</DaysAfterInitiation></AbortIncompleteMultipartUpload></Rule>\
        </LifecycleConfiguration>";
    writer.send("PUT", "/inputs?lifecycle", &[(MINIMUM_SIZE, "varies_by_storage_class")], rules).ok();
    assert_eq!(reader.get("/inputs?lifecycle").header(MINIMUM_SIZE), "varies_by_storage_class");
    assert_eq!(writer.put("/inputs?lifecycle", rules).header(MINIMUM_SIZE), "all_storage_classes_128K");
    assert_eq!(reader.get("/inputs?lifecycle").header(MINIMUM_SIZE), "all_storage_classes_128K");
}

fn object_headers(writer: &S3, reader: &S3) {
    let headers = [CLASS, CRC, (REDIRECT, "/old"), ("cache-control", "max-age=9")];
    writer.send("PUT", "/inputs/object", &headers, "123456789").ok();
    for target in ["/inputs", "/inputs?list-type=2", "/inputs?versions"] {
        let listed = reader.get(target);
        let shown = ["StorageClass", "ChecksumAlgorithm", "ChecksumType"].map(|name| listed.all(name));
        assert_eq!(shown, [[CLASS.1], ["CRC32"], ["FULL_OBJECT"]], "{target}");
    }
    let unchanged = reader.send("GET", "/inputs/object", &[("if-none-match", "*")], "");
    assert_eq!((unchanged.status, unchanged.header("cache-control")), (304, "max-age=9"));

    let copy = |headers: &[(&str, &str)]| {
        writer.send("PUT", "/inputs/copy", headers, "").ok();
        let copy = reader.get("/inputs/copy");
        [CLASS.0, REDIRECT, "cache-control"].map(|name| copy.header(name).to_owned())
    };
    let source = ("x-amz-copy-source", "/inputs/object");
    assert_eq!(copy(&[source]), ["", "", "max-age=9"]);
    assert_eq!(copy(&[source, CLASS, (REDIRECT, "/new")]), [CLASS.1, "/new", "max-age=9"]);
    let itself = ("x-amz-copy-source", "/inputs/copy");
    assert_eq!(
        copy(&[itself, ("x-amz-metadata-directive", "REPLACE"), ("cache-control", "no-store")]),
        ["", "", "no-store"]
    );
    assert_eq!(reader.get("/inputs/copy").body, b"123456789"[..]);
}

fn uploads(writer: &S3, reader: &S3) {
    let upload = |headers: &[(&str, &str)]| {
        let created = writer.send("POST", "/inputs/parts?uploads", headers, "").ok();
        assert_eq!(created.header("x-amz-abort-rule-id"), "stale");
        let target = format!("/inputs/parts?uploadId={}", created.all("UploadId")[0]);
        let part = writer.send("PUT", &format!("{target}&partNumber=1"), &[CRC], "123456789").ok();
        let part = format!("<Part><PartNumber>1</PartNumber><ETag>{}</ETag></Part>", part.header("etag"));
        (target, format!("<CompleteMultipartUpload>{part}</CompleteMultipartUpload>"))
    };
    let (target, parts) = upload(&[CLASS, ("x-amz-checksum-algorithm", "CRC32")]);
    for listed in [reader.get(&target), reader.get("/inputs?uploads")] {
        assert_eq!([listed.all("StorageClass"), listed.all("ChecksumType")], [[CLASS.1], ["COMPOSITE"]]);
    }
    let other_time = ("x-amz-if-match-initiated-time", "Sun, 06 Nov 1994 08:49:37 GMT");
    writer.send("DELETE", &target, &[other_time], "").fails(412, "PreconditionFailed");
    writer.send("POST", &target, &[("x-amz-checksum-type", "FULL_OBJECT")], &parts).fails(400, "BadDigest");
    writer.send("POST", &target, &[], parts).ok();
    assert_eq!(reader.get("/inputs/parts").header(CLASS.0), CLASS.1);
    let itself = [("x-amz-copy-source", "/inputs/parts"), ("x-amz-metadata-directive", "REPLACE")];
    let kept = writer.send("PUT", "/inputs/parts", &itself, "").ok();
    assert!(kept.all("ChecksumCRC32")[0].ends_with("-1"));
    let whole = writer.send("PUT", "/inputs/parts", &[itself[0], ("x-amz-checksum-algorithm", "CRC32")], "").ok();
    assert_eq!([whole.all("ChecksumType"), whole.all("ChecksumCRC32")], [["FULL_OBJECT"], [CRC.1]]);

    let (target, parts) = upload(&[]);
    writer.send("POST", &target, &[CRC], parts).ok();
    assert_eq!(reader.send("GET", "/inputs/parts", &[("x-amz-checksum-mode", "ENABLED")], "").header(CRC.0), CRC.1);
}

fn blocked_encryption(writer: &S3, reader: &S3) {
    let customer_key = [
        ("x-amz-server-side-encryption-customer-algorithm", "AES256"),
        ("x-amz-server-side-encryption-customer-key", "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA="),
        ("x-amz-server-side-encryption-customer-key-md5", "cLyPS3KoaSFGi/joRB3OUQ=="),
    ];
    for (blocked, status) in [("NONE", 200), ("SSE-C", 403)] {
        let configuration = format!(
            "<ServerSideEncryptionConfiguration><Rule><BlockedEncryptionTypes><EncryptionType>{blocked}\
             </EncryptionType></BlockedEncryptionTypes></Rule></ServerSideEncryptionConfiguration>"
        );
        writer.put("/inputs?encryption", configuration).ok();
        assert_eq!(reader.get("/inputs?encryption").all("EncryptionType"), [blocked]);
        assert_eq!(writer.send("PUT", "/inputs/secret", &customer_key, "").status, status);
    }
    writer.delete("/inputs?encryption").ok();
    writer.send("PUT", "/inputs/secret", &customer_key, "").ok();
}
