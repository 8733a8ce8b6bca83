//! Malformed requests, oversized ones, and clients that are too slow.

use super::{MIB, create};
use crate::needs;
use cairn_tests::api::Api;
use cairn_tests::cluster::Cluster;
use cairn_tests::hosts::{self, Fabric, Network};
use cairn_tests::process::{self, HANGS, poll};
use serde_json::json;
use std::io::{Read, Write};
use std::net::TcpStream;

fn connect(api: &Api) -> TcpStream {
    let socket = TcpStream::connect(api.url.trim_start_matches("http://")).expect("connect");
    socket.set_read_timeout(Some(HANGS)).expect("set a timeout");
    socket
}

#[test]
fn a_malformed_request_gets_a_problem_that_names_the_cause() {
    let cluster = Cluster::shared();
    let api = Api::of(&cluster);
    for (body, cause) in [
        ("{", "EOF"),
        (r#"{"name":"bad","size":"1G"}"#, "size"),
        (r#"{"name":"bad","size":-4096}"#, "size"),
        (r#"{"name":"bad","size":1000}"#, "multiple of 4096"),
        (r#"{"name":"bad","size":18446744073709547520}"#, "at most"),
        (r#"{"name":"bad"}"#, "either `size`"),
        (r#"{"name":"bad","size":4096,"replica":"3"}"#, "unknown field `replica`"),
        (r#"{"name":"bad","size":4096,"replicas":"0"}"#, "replicas"),
        (r#"{"name":"bad","size":4096,"bandwidth_limit":200}"#, "at least 4096"),
        (r#"{"name":"bad\nname","size":4096}"#, "control characters"),
    ] {
        let detail = api.send("POST", "/api/v1/volumes", Some(body)).expect_problem(400, "invalid");
        assert!(detail.contains(cause), "{body}: {detail}");
    }
    api.get("/volumes/bad").expect_problem(404, "not_found");
    for (path, cause) in [
        ("/volumes?limit=0", "1 to 1000"),
        ("/volumes?cursor=zz", "cursor"),
        ("/volumes?sort=colour", "sort"),
        ("/volumes/%ff", "UTF-8"),
        ("/servers/x", "x"),
        ("/usage", "tag"),
        ("/events/stream?topic=weather", "no topic `weather`"),
    ] {
        assert!(api.get(path).expect_problem(400, "invalid").contains(cause), "{path}");
    }
    api.post("/users", json!({"name": "short", "password": "1234567", "role": "viewer"}))
        .expect_problem(400, "invalid");
    api.post("/users", json!({"name": "a b", "password": "12345678", "role": "viewer"})).expect_problem(400, "invalid");
    api.post("/tokens", json!({"name": "t", "role": "admin", "tag": "a=b"})).expect_problem(400, "invalid");
    api.get("/no-such-thing").expect_problem(404, "not_found");
    api.put("/volumes", json!({})).expect_problem(405, "method_not_allowed");
    api.send("POST", "/api/v1/volumes", None).expect_problem(415, "unsupported_media_type");

    let padded = |size: usize| {
        let body = json!({"name": "padded", "size": MIB}).to_string();
        api.send("POST", "/api/v1/volumes", Some(&(" ".repeat(size - body.len()) + &body)))
    };
    assert!(padded(65_537).expect_problem(413, "too_large").contains("65536"));
    padded(65_536).expect(201);

    let name = "<img src=x onerror=alert(1)>\u{2028}id: 0";
    let mut stream = api.stream("/events/stream?topic=volumes");
    create(&api, name, json!({}));
    stream.until(|event| event.data["name"] == name);
}

#[test]
fn every_route_refuses_a_parameter_and_a_body_that_it_does_not_know() {
    let cluster = Cluster::shared();
    let api = Api::of(&cluster);
    let document = api.get("/openapi.json").expect(200);
    let mut routes = vec![];
    for path in ["/metrics", "/healthz", "/api/v1/openapi.json"] {
        routes.push(("GET".to_owned(), path.to_owned(), json!({})));
    }
    for (path, operations) in document["paths"].as_object().unwrap() {
        for (method, operation) in operations.as_object().unwrap() {
            routes.push((method.to_uppercase(), path.replace(['{', '}'], "-"), operation.clone()));
        }
    }
    assert!(routes.len() > 250, "{}", routes.len());
    let mut takes_any_field = vec![];
    for (method, path, operation) in routes {
        let reply = api.send(&method, &format!("{path}?dry-run=true"), None);
        assert!(reply.expect_problem(400, "invalid").contains("unknown parameter `dry-run`"), "{method} {path}");
        if operation["x-cairn"]["is_upload"] == true {
            continue;
        }
        let detail = api.send(&method, &path, Some(r#"{"dry-run":"true"}"#)).expect_problem(400, "invalid");
        let expected = if operation["requestBody"].is_null() { "takes no body" } else { "dry-run" };
        if !detail.to_lowercase().contains(expected) {
            takes_any_field.push(format!("{method} {path}: {detail}"));
        }
    }
    assert_eq!(takes_any_field, [""; 0]);

    create(&api, "not-a-dry-run", json!({}));
    api.delete("/volumes/not-a-dry-run?trash=false&dry_run=true").expect_problem(400, "invalid");
    api.delete("/volumes/not-a-dry-run?trash=false").expect(204);
}

#[test]
#[ignore = "soak"]
fn clients_that_are_too_slow_are_disconnected() {
    let cluster = Cluster::shared();
    let api = Api::of(&cluster);
    let [mut headers, mut body, mut reader] = [(); 3].map(|()| connect(&api));
    headers.write_all(b"GET /api/v1/cluster HTTP/1.1\r\nHost:").expect("write");
    body.write_all(b"POST /api/v1/session HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n{").expect("write");
    // Far more responses than the buffers of a socket hold.
    let request = b"GET /api/v1/openapi.json HTTP/1.1\r\nHost: x\r\n\r\n";
    reader.write_all(&request.repeat(1000)).expect("write");
    api.get("/cluster").expect(200);

    let mut answer = String::new();
    headers.read_to_string(&mut answer).expect("the server closes the connection");
    body.read_to_string(&mut answer).expect("the server closes the connection");
    assert!(answer.contains("408") && answer.contains("did not arrive within 30 s"), "{answer}");
    poll("the client that does not read is disconnected", HANGS, || reader.write_all(b"\r\n").err());
}

#[test]
#[ignore = "soak"]
fn schemathesis_finds_no_server_error() {
    needs!("schemathesis");
    if !hosts::available(Fabric::Switch) {
        return;
    }
    // No generated address can be reached from here, and no drive or file of the host be changed, even by an operation
    // that the lists below lack.
    let network = Network::new(Fabric::Switch, &["alone"]).expect("make a network");
    network.hosts()[0].enter().expect("enter the host");
    let cluster = Cluster::start_unprivileged(10 * HANGS);
    let api = Api::of(&cluster);
    let token = std::fs::read_to_string(cluster.dir().join("etc/api-token")).expect("read the token");
    let mut command = cluster.command("schemathesis");
    command
        .current_dir(cluster.beside(""))
        .env("NO_PROXY", "*")
        .arg("run")
        .arg(format!("{}/api/v1/openapi.json", api.url));
    command.args(["-H", &format!("Authorization: Bearer {}", token.trim()), "--max-examples", "15", "--no-color"]);
    command.args(["--checks", "not_a_server_error,content_type_conformance,response_schema_conformance"]);
    command.args(["--phases", "examples,coverage,fuzzing", "--suppress-health-check", "all", "--continue-on-failure"]);
    command.args(["--seed", &cairn_testkit::seed(1).to_string()]);
    // Shrinking a volume in use waits for its lease before it is refused.
    command.args(["--request-timeout", "120"]);
    // Streams do not end, a channel would connect to the generated host, and an attachment would change this one.
    command.args(["--exclude-path-regex", "/stream$|/channels|/attachments"]);
    // It would download whole volumes.
    command.args(["--exclude-operation-id", "export_volume"]);
    // These would connect to a generated address, or have a generated program run.
    for operation in ["add_peer", "register_with_manager", "add_ha_resource", "update_sso", "run_member_command"] {
        command.args(["--exclude-operation-id", operation]);
    }
    // These would use a generated path of this machine.
    for operation in ["add_backup_target", "replace_backup_target", "place_service"] {
        command.args(["--exclude-operation-id", operation]);
    }
    // With ids that it has seen in responses, these would end the run's own token or take its servers away.
    for operation in ["delete_token", "revoke_client", "drain_server", "drain_node", "expel_node"] {
        command.args(["--exclude-operation-id", operation]);
    }
    // These would read or erase the drives of this machine, or take the cluster's hosts and servers away.
    for operation in ["list_unused_drives", "plan_disk", "add_disk", "remove_host", "remove_metadata_server"] {
        command.args(["--exclude-operation-id", operation]);
    }
    // These would stop the cluster, add a server to it, or fill this machine's disks.
    for operation in ["stop_cluster", "begin_rolling_upgrade", "plan_rolling_upgrade", "add_metadata_server"] {
        command.args(["--exclude-operation-id", operation]);
    }
    for operation in ["grow_server", "set_server_journal"] {
        command.args(["--exclude-operation-id", operation]);
    }
    // These would have a host try, or move its servers to, a generated address.
    for operation in ["plan_host_address", "set_host_address", "set_ha_node"] {
        command.args(["--exclude-operation-id", operation]);
    }
    let outcome = process::run(&mut command, 9 * HANGS);
    eprintln!("{}", outcome.stdout);
    outcome.must_succeed("schemathesis");
    api.get("/cluster").expect(200);
}
