//! Upload and download through the REST API.

use super::{Desk, MIB};
use crate::needs;
use cairn_tests::api::{Api, Reply};
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{HANGS, poll};
use serde_json::{Value, json};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};

/// An instance and a token, for bodies that are not text.
struct Client {
    api: Api,
    token: String,
}

impl Client {
    fn new(admin: &Api, token: Value) -> Self {
        let token = admin.post("/tokens", token).expect(201)["token"].as_str().expect("a token").to_owned();
        Self { api: admin.with_token(&token), token }
    }

    fn send(&self, method: &str, path: &str, body: impl ureq::AsSendBody) -> ureq::http::Response<ureq::Body> {
        let config = ureq::Agent::config_builder().http_status_as_error(false).proxy(None).timeout_global(Some(HANGS));
        let request = ureq::http::Request::builder().method(method).uri(format!("{}/api/v1{path}", self.api.url));
        let request = request.header("authorization", format!("Bearer {}", self.token)).body(body);
        config.build().new_agent().run(request.expect("a request")).expect(path)
    }

    fn upload(&self, query: &str, body: impl ureq::AsSendBody) -> Reply {
        self.post(&format!("/volume-imports?{query}"), body)
    }

    fn post(&self, path: &str, body: impl ureq::AsSendBody) -> Reply {
        let (parts, mut body) = self.send("POST", path, body).into_parts();
        Reply { status: parts.status.as_u16(), headers: parts.headers, text: body.read_to_string().expect("the body") }
    }

    fn download(&self, path: &str) -> Vec<u8> {
        let mut response = self.send("GET", path, ());
        assert_eq!(response.status(), 200, "{path}");
        assert!(response.body().content_length().is_some(), "a client must notice a download that is cut off");
        response.body_mut().read_to_vec().expect("the body")
    }

    /// Sends the first 2 MiB of 4.
    fn begin_upload(&self, name: &str) -> TcpStream {
        let mut socket = TcpStream::connect(self.api.url.trim_start_matches("http://")).expect("connect");
        let headers = format!("Host: x\r\nAuthorization: Bearer {}\r\nContent-Length: {}", self.token, 4 * MIB);
        write!(socket, "POST /api/v1/volume-imports?name={name} HTTP/1.1\r\n{headers}\r\n\r\n").expect("write");
        socket.write_all(&vec![1; 2 << 20]).expect("write");
        socket
    }
}

fn wait_for_audit(admin: &Api, start: &str, end: &str) {
    let is_it = |event: &Value| event["text"].as_str().is_some_and(|it| it.contains(start) && it.ends_with(end));
    poll(start, HANGS, || admin.list("/events?audit=true").iter().any(is_it).then_some(()));
}

#[test]
fn a_tenant_uploads_and_downloads_its_own_images_and_is_audited() {
    needs!("qemu-img");
    let desk = Desk::new(Cluster::shared());
    desk.disk("disk.raw", 4 * MIB);
    desk.done("qemu-img convert -c -O qcow2 disk.raw in.qcow2");
    let admin = Api::of(&desk.cluster);
    let raw = desk.read("disk.raw");
    let qcow2 = desk.read("in.qcow2");
    let tenant = |name: &str| json!({"name": name, "role": "operator", "tag": format!("images={name}")});
    let [own, other] = ["images-a", "images-b"].map(|name| Client::new(&admin, tenant(name)));
    let viewer = Client::new(&admin, json!({"name": "images-viewer", "role": "viewer"}));

    own.upload("name=uploaded&dry_run=true", &qcow2[..512]).expect(204);
    admin.get("/volumes/uploaded").expect(404);
    let volume = own.upload("name=uploaded&tag=os%3Ddebian&tag=gold&iops_limit=50", &qcow2[..]).expect(201);
    assert_eq!(volume["tags"], json!({"images": "images-a", "os": "debian", "gold": ""}));
    assert_eq!([&volume["size"], &volume["iops_limit"]], [4 * MIB, 50]);
    own.upload("name=chunked&force=true", ureq::SendBody::from_reader(&mut &raw[..])).expect(201);
    own.api.post("/volumes/chunked/snapshots", json!({"name": "s"})).expect(201);
    assert!(own.download("/volumes/uploaded/export") == raw);
    std::fs::write(desk.dir.join("out"), own.download("/volumes/chunked/export?format=qcow2&snapshot=s"))
        .expect("write");
    desk.done("qemu-img check -f qcow2 out; qemu-img compare -f qcow2 out disk.raw");

    for (query, body, status, why) in [
        ("name=uploaded", &raw[..], 409, "exists"),
        ("name=bad", &qcow2[..qcow2.len() - 600], 400, "truncated"),
        ("name=bad&format=qcow2", &raw[..], 400, "not a qcow2 image"),
        ("name=bad&dry_run=true", &b"KDMV"[..], 400, "VMDK"),
        ("name=bad&dry_run=true&tier=9", &raw[..512], 403, "come from a template"),
        ("name=bad&encrypt=k", &raw[..], 400, "unknown parameter `encrypt`"),
        ("name=bad&encryption_key=k", &raw[..], 404, "given no key"),
        ("name=bad&tag=images%3Dimages-b", &raw[..], 403, "tag"),
        ("name=.bad", &raw[..], 400, "reserved"),
    ] {
        let reply = own.upload(query, body);
        assert!(reply.status == status && reply.text.contains(why), "{query}: {reply:?}");
    }
    admin.post("/volumes", json!({"name": "bad", "size": 4096, "tier": 9})).expect_problem(400, "invalid");
    own.api.post("/volume-imports?name=bad", json!({})).expect_problem(415, "unsupported_media_type");
    admin.get("/volumes/bad").expect(404);
    viewer.upload("name=bad", &raw[..]).expect_problem(403, "forbidden");
    viewer.api.get("/volumes/uploaded/export").expect_problem(403, "forbidden");
    other.api.get("/volumes/uploaded/export").expect_problem(404, "not_found");
    own.api.with_header("sec-fetch-site", "same-site").get("/volumes/uploaded/export").expect_problem(403, "forbidden");

    wait_for_audit(&admin, "token:images-a from 127.0.0.1: POST", "/volume-imports?name=chunked&force=true");
    let is_dry_run = |event: &Value| event["text"].as_str().is_some_and(|text| text.contains("name=uploaded&dry_run"));
    assert!(!admin.list("/events?audit=true").iter().any(is_dry_run), "a dry run is not a change");
    wait_for_audit(&admin, "token:images-a from 127.0.0.1: GET", "/volumes/uploaded/export");
    wait_for_audit(&admin, "token:images-viewer from 127.0.0.1: GET", "you have the role viewer");
    own.api.delete("/volumes/uploaded?trash=false").expect(204);
    own.api.delete("/volumes/chunked?trash=false&snapshots=true").expect(204);
}

#[test]
fn a_transfer_ends_with_its_connection_or_its_token_and_leaves_nothing() {
    let desk = Desk::new(Cluster::start(HANGS));
    let admin = Api::of(&desk.cluster);
    let client = Client::new(&admin, json!({"name": "brief", "role": "operator"}));
    admin.post("/volumes", json!({"name": "large", "size": 1u64 << 36})).expect(201);
    let wait_for = |count: usize| {
        let left = || desk.temporary_volumes().len() + desk.names("snapshot list large").len();
        poll("the temporary volumes and snapshots", HANGS, || (left() == count).then_some(()));
    };
    let upload = client.begin_upload("cut");
    let download = client.send("GET", "/volumes/large/export", ());
    wait_for(2);
    upload.shutdown(Shutdown::Both).expect("shut down");
    drop(download);
    wait_for(0);
    wait_for_audit(&admin, "GET /api/v1/volumes/large/export was cut off", "interrupted");

    let mut upload = client.begin_upload("cut");
    let download = client.send("GET", "/volumes/large/export", ());
    wait_for(2);
    desk.done("cairn token delete brief");
    std::io::copy(&mut download.into_body().into_reader(), &mut std::io::sink()).expect_err("it is cut off");
    let mut status = [0; 12];
    upload.read_exact(&mut status).expect("read the response");
    assert_eq!(&status, b"HTTP/1.1 503");
    wait_for(0);
    admin.get("/volumes/cut").expect(404);
}

#[test]
fn a_snapshot_stream_is_received_whole_or_not_at_all() {
    let cluster = Cluster::shared();
    let client = Client::new(&Api::of(&cluster), json!({"name": "streams", "role": "operator"}));
    let content = vec![7; 1 << 20];
    let file = cluster.beside("streamed.snap");
    client.upload("name=streamed", &content).expect(201);
    client.api.post("/volumes/streamed/snapshots", json!({"name": "s"})).expect(201);
    cluster.cairn(&["snapshot", "send", "streamed@s", "--file", file.to_str().expect("UTF-8")]).must_succeed("send");
    let stream = std::fs::read(file).expect("read the stream");
    let path = "/snapshot-imports?volume=streamed-copy";
    client.post(path, &stream[..stream.len() / 2]).expect_problem(400, "invalid");
    client.api.get("/volumes/streamed-copy").expect_problem(404, "not_found");
    assert_eq!(client.post(path, &stream).expect(201)["name"], "s");
    assert!(client.download("/volumes/streamed-copy/export") == content);
    assert_eq!(client.post(path, &stream).status, 409);
}
