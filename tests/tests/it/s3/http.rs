//! HTTP as clients really send it.

use super::*;
use std::io::Write;
use std::net::TcpStream;

const FORM: (&str, &str) = ("content-type", "multipart/form-data; boundary=b");

/// Sends the start of a request.
fn begin(s3: &S3, method: &str, target: &str, headers: &[(&str, &str)], body: &[u8]) -> TcpStream {
    let lines: String =
        s3.sign(method, target, headers, now_ms()).iter().flat_map(|(a, b)| [a.as_str(), ": ", b, "\r\n"]).collect();
    let mut stream = TcpStream::connect(&s3.host).expect("connect");
    let head = format!("{method} {target} HTTP/1.1\r\n{lines}connection: close\r\n\r\n");
    stream.write_all(&[head.as_bytes(), body].concat()).expect("send");
    stream
}

fn bodies_without_a_length(s3: &S3) {
    for size in [0, 5, 1 << 20, (1 << 20) + 5000] {
        let content = pattern(1, size);
        let chunk = |bytes: &[u8]| [format!("{:x}\r\n", bytes.len()).as_bytes(), bytes, b"\r\n"].concat();
        let body = content.chunks(70_000).map(chunk).chain([chunk(b"")]).collect::<Vec<_>>().concat();
        let answer =
            std::io::read_to_string(begin(s3, "PUT", "/web/piped", &[("transfer-encoding", "chunked")], &body));
        assert!(answer.as_ref().is_ok_and(|it| it.contains("200 OK")), "{answer:?}");
        assert!(s3.get("/web/piped").ok().body == content, "{size}");
    }
}

fn forms_beside_stalled_uploads(s3: &S3) {
    let start = "--b\r\nContent-Disposition: form-data; name=\"key\"\r\n\r\n${filename}\r\n\
        --b\r\nContent-Disposition: form-data; name=\"file\"; filename=\"é\"\r\n\r\n";
    let anyone = s3.anonymous();
    let stall = || begin(&anyone, "POST", "/web", &[FORM, ("content-length", "60000000")], start.as_bytes());
    let mut stalled: Vec<_> = std::iter::repeat_with(stall).take(8).collect();
    let content = pattern(2, 1_500_000);
    anyone.send("POST", "/web", &[FORM], [start.as_bytes(), &content, b"\r\n--b--\r\n"].concat()).ok();
    anyone.send("POST", "/web", &[FORM], format!("{start}no end")).fails(400, "MalformedPOSTRequest");
    assert!(s3.get("/web/%C3%A9").ok().body == content);
    poll("anonymous senders have used up their share", HANGS, || {
        stalled.extend(std::iter::repeat_with(stall).take(if stalled.len() < 600 { 64 } else { 0 }));
        (anyone.put("/web/more", "x").status == 503).then_some(())
    });
    s3.put("/web/more", "x").ok();
}

fn ranges_and_dates(s3: &S3) {
    s3.put("/web/k", "abcdef").ok();
    for (header, status, body) in [
        (("range", "bytes=4-99999999999999999999"), 206, "ef"),
        (("range", "bytes=0-0,2-3"), 200, "abcdef"),
        (("if-modified-since", "Fri Jan  1 00:00:00 2100"), 304, ""),
        (("if-modified-since", "Sunday, 06-Nov-94 08:49:37 GMT"), 200, "abcdef"),
        (("if-unmodified-since", "yesterday"), 200, "abcdef"),
    ] {
        let reply = s3.send("GET", "/web/k", &[header], "");
        assert_eq!((reply.status, &*reply.text()), (status, body), "{header:?}");
    }
}

fn checksums_of_uploads(s3: &S3) {
    let target = format!("/web/u?uploadId={}", s3.send("POST", "/web/u?uploads", &[], "").ok().all("UploadId")[0]);
    let crc = ("x-amz-checksum-crc32", "y/Q5Jg==");
    let part = s3.send("PUT", &format!("{target}&partNumber=1"), &[crc], "123456789").ok();
    let complete = |header, sum: &str| {
        let part = format!("<Part><PartNumber>1</PartNumber><ETag>{}</ETag>{sum}</Part>", part.header("etag"));
        s3.send("POST", &target, &[header], format!("<CompleteMultipartUpload>{part}</CompleteMultipartUpload>"))
    };
    complete(("x-amz-checksum-crc32", "AAAAAA=="), "").fails(400, "BadDigest");
    complete(("x-amz-checksum-crc32c", "AAAAAA=="), "").fails(400, "InvalidRequest");
    complete(("content-md5", "AAAAAAAAAAAAAAAAAAAAAA=="), "").fails(400, "BadDigest");
    complete(crc, "<ChecksumSHA1>AAAA</ChecksumSHA1>").fails(400, "InvalidPart");
    complete(crc, "<ChecksumSHA512>AAAA</ChecksumSHA512>").fails(400, "InvalidRequest");
    complete(crc, "").ok();
}

fn conditions_on_markers(s3: &S3) {
    s3.put("/web?versioning", "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>").ok();
    let version = s3.put("/web/gone", "x").ok();
    let marker = s3.delete("/web/gone").ok();
    assert_eq!(marker.header("x-amz-delete-marker"), "true");
    for target in ["/web/gone", &format!("/web/gone?versionId={}", marker.header("x-amz-version-id"))] {
        for condition in [("if-match", version.header("etag")), ("x-amz-if-match-size", "1")] {
            s3.send("DELETE", target, &[condition], "").fails(412, "PreconditionFailed");
        }
    }
    s3.send("DELETE", "/web/gone", &[("if-match", "*")], "").fails(412, "PreconditionFailed");
    assert_eq!(s3.get("/web?versions").all("DeleteMarker").len(), 1);
}

#[test]
fn unusual_requests_are_understood_and_stalled_ones_block_nobody_else() {
    let mut cluster = Cluster::start(4 * HANGS);
    let s3 = S3::first(&mut cluster);
    let region =
        "<CreateBucketConfiguration><LocationConstraint>Zone_1</LocationConstraint></CreateBucketConfiguration>";
    s3.put("/web", region).ok();
    s3.allow_public("web");
    s3.send("PUT", "/web?acl", &[("x-amz-acl", "public-read-write")], "").ok();
    assert!(s3.get("/web?location").ok().text().contains(">Zone_1<"));
    for setting in ["accelerate", "inventory", "logging", "notification", "requestPayment"] {
        s3.get(&format!("/web?{setting}")).ok();
    }
    s3.get("/web?replication").fails(404, "ReplicationConfigurationNotFoundError");
    bodies_without_a_length(&s3);
    forms_beside_stalled_uploads(&s3);
    ranges_and_dates(&s3);
    checksums_of_uploads(&s3);
    conditions_on_markers(&s3);
}
