//! The audit events of commands, refusals and failed logins, and what a tag-limited token is given.

use super::{MIB, create, texts};
use cairn_admin::audit::{Audit, AuditRequest, Outcome};
use cairn_service::{Batch, Handle};
use cairn_tests::api::Api;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{self, HANGS};
use serde_json::{Value, json};
use std::io::BufRead;

/// The code and the text of each audit event that has `part`, oldest first.
fn audited(api: &Api, part: &str) -> Vec<String> {
    let line = |event: &Value| {
        format!("{} {}", event["code"].as_str().expect("a code"), event["text"].as_str().expect("a text"))
    };
    api.list("/events?audit=true&order=asc").iter().map(line).filter(|line| line.contains(part)).collect()
}

#[test]
fn commands_are_audited_once_with_their_user_their_origin_and_their_outcome() {
    let cluster = Cluster::shared();
    let lines = [
        ("volume create ledger 1M", "API-1001"),
        ("volume create ledger 1M", "API-1003"),
        ("volume info ledger", ""),
        ("snapshot create ledger a", "API-1001"),
        ("volume rollback ledger@a -y", "API-1001"),
        ("template create ledger", "API-1001"),
        ("iscsi create -n ledger", "API-1001"),
        ("iscsi delete -t ledger", "API-1001"),
        ("token create ledger --role viewer", "API-1001"),
        (
            "alert channel add ledger mail --server 127.0.0.1 --from a@example.com --to b@example.com --enabled false",
            "API-1001",
        ),
        ("alert channel set ledger --to c@example.com", "API-1001"),
        ("alert channel list", ""),
        ("alert channel delete ledger", "API-1001"),
        ("s3 user create ledger --max-size 1G", "API-1001"),
        ("s3 user create ledger", "API-1003"),
        ("s3 user delete ledger", "API-1001"),
        ("set-config ledger=1", "API-1003"),
        ("kv put ledger do-not-record", "API-1001"),
        ("volume delete ledger --snapshots -y", "API-1001"),
    ];
    for (line, _) in lines {
        let mut command = cluster.command(process::binary());
        command.env("SUDO_USER", "carol").env("SSH_CONNECTION", "192.0.2.7 50000 192.0.2.1 22");
        process::run(command.args(line.split(' ')), HANGS);
    }
    let events = audited(&Api::of(&cluster), " for carol from 192.0.2.7: ");
    let expected: Vec<_> = lines.into_iter().filter(|(_, code)| !code.is_empty()).collect();
    assert_eq!(events.len(), expected.len(), "{events:#?}");
    for (event, (line, code)) in events.iter().zip(expected) {
        let line = line.replace("do-not-record", "(hidden)");
        assert!(
            event.starts_with(&format!("{code} cli:")) && event.replace('\'', "").contains(&format!(": cairn {line}")),
            "{event}"
        );
    }
    assert!(events[1].contains("was refused or failed: ") && events[1].contains("exists"), "{}", events[1]);
    let refusals = Api::of(&cluster).list("/events?code=API-1003");
    let is_it = |event: &&Value| event["audit"]["words"] == json!(["volume", "create", "ledger", "1M"]);
    let refusal = refusals.iter().find(is_it).expect("the refusal has fields");
    assert!(refusal["audit"]["outcome"].as_str().expect("an outcome").starts_with("was refused or failed: "));
    deletions_by_id_are_found_by_name(&cluster);
}

fn deletions_by_id_are_found_by_name(cluster: &Cluster) {
    let api = Api::of(cluster);
    let run = |line: &str| cluster.cairn(&Vec::from_iter(line.split(' '))).must_succeed(line);
    let token = || api.post("/tokens", json!({"name": "by-id", "role": "viewer"})).expect(201)["id"].clone();
    let key = || api.post("/s3/users/by-id/keys", json!({})).expect(201)["access_key"].clone();
    let text = |id: Value| id.as_str().expect("an id").to_owned();
    run("s3 user create by-id");
    run(&format!("volume delete {} -y", api.post("/volumes", json!({"name": "by-id", "size": MIB})).expect(201)["id"]));
    run(&format!("token delete {}", text(token())));
    run(&format!("s3 key delete {}", text(key())));
    assert_eq!(api.delete(&format!("/tokens/{}", text(token()))).status, 204);
    assert_eq!(api.delete(&format!("/s3/keys/{}", text(key()))).status, 204);
    let found = api.list("/events?object=by-id&action=delete");
    assert_eq!(found.len(), 5, "{found:#?}");
    run("s3 user delete by-id");
}

#[test]
#[ignore = "soak"]
fn a_search_among_a_million_audit_events_takes_less_than_a_second() {
    let cluster = Cluster::start(HANGS);
    let api = Api::of(&cluster);
    cluster.cairn(&["volume", "create", "needle", "1M"]).must_succeed("create");
    cluster.cairn(&["volume", "delete", "needle", "-y"]).must_succeed("delete");
    let handle = Handle::spawn(cluster.client_config()).expect("connect");
    let add = |batch, number: usize| {
        let words = ["volume", "create", &format!("hay-{number}")].map(str::to_owned).to_vec();
        Outcome::Done.add_to(batch, &Audit::new("cli:ann", "on a", AuditRequest::Command { words }))
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    for start in (0..1_000_000).step_by(250) {
        runtime.block_on(handle.store().commit((start..start + 250).fold(Batch::new(), add))).expect("add events");
    }
    let search = || api.get("/events?object=needle&action=delete").expect(200);
    // Until the index has caught up, a page scans only a part of the log.
    process::poll("the index has all events", 10 * HANGS, || search()["next_cursor"].is_null().then_some(()));
    let started = process::now();
    assert_eq!(search()["items"].as_array().map(Vec::len), Some(1));
    let by_request = started.elapsed();
    let listed = cluster.cairn(&["event", "list", "--object", "needle", "--action", "delete"]).must_succeed("search");
    let by_command = started.elapsed() - by_request;
    assert!(listed.contains("cairn volume delete needle"), "{listed}");
    println!("the request took {by_request:?}, and the command {by_command:?}");
    assert!(by_request.max(by_command).as_secs() < 1);
}

#[test]
fn a_stop_of_the_cluster_that_fails_is_audited_as_failed() {
    let cluster = Cluster::start(HANGS);
    cluster.cairn(&["cluster", "stop", "--yes", "--timeout", "1"]).must_fail("a client stays", 1, "--force");
    let events = cluster.cairn(&["get-event", "--code", "API-1002"]).must_succeed("the events");
    assert!(events.contains("cairn cluster stop --yes --timeout 1 failed"), "{events}");
}

#[test]
fn failed_logins_and_refusals_are_audited_without_secrets() {
    let mut cluster = Cluster::shared();
    // Each instance limits the denials that it records.
    let admin = Api::start(&mut cluster, "mgmt-denials");
    admin.post("/users", json!({"name": "dora", "password": "the right one", "role": "viewer"})).expect(201);
    let token = admin.post("/tokens", json!({"name": "peek", "role": "viewer", "user": "dora"})).expect(201);
    let viewer = admin.with_token(token["token"].as_str().expect("a token"));
    for user in ["dora", "typed-into-the-wrong-field"] {
        admin.anonymous().post("/session", json!({"user": user, "password": "typed-wrongly"})).expect(401);
    }
    viewer.delete("/volumes/payroll").expect(403);
    viewer.get("/users").expect(403);
    admin.with_token("cairn_typed-wrongly").get("/volumes/forged").expect(401);
    admin.anonymous().get("/volumes/anonymous").expect(401);
    admin.delete("/volumes/never-there").expect(404);

    let needs = |role| format!("was refused with status 403: this needs the role {role}; you have the role viewer");
    let expected = [
        "API-1004 dora from 127.0.0.1: the login was refused with status 401: wrong user or password".to_owned(),
        format!("API-1004 dora from 127.0.0.1 with token peek: DELETE /api/v1/volumes/payroll {}", needs("operator")),
        format!("API-1004 dora from 127.0.0.1 with token peek: GET /api/v1/users {}", needs("admin")),
    ];
    assert_eq!(audited(&admin, " dora from "), expected);
    assert!(!audited(&admin, "API-1004 (unknown) from 127.0.0.1: the login").is_empty());
    assert!(audited(&admin, "/volumes/forged")[0].starts_with("API-1004 (unknown) from 127.0.0.1: GET"));
    assert!(audited(&admin, "/volumes/never-there")[0].starts_with("API-1003 token:quickstart from"));
    assert_eq!([audited(&admin, "typed-"), audited(&admin, "/anonymous")].concat(), [""; 0]);
    assert!(cluster.stop_by_hand("mgmt-denials").success());
}

#[test]
fn a_tag_limited_token_uses_only_what_it_was_given_and_takes_nothing_reserved() {
    let cluster = Cluster::shared();
    let admin = Api::of(&cluster);
    let done = |line: &str| cluster.cairn(&line.split(' ').collect::<Vec<_>>()).must_succeed(line);
    for name in ["acme", "globex"] {
        done(&format!("key create {name} --command printf${{IFS}}%032d${{IFS}}7"));
        done(&format!("template create {name} iops-limit=500"));
    }
    done("token create globex --role operator --tag given-team=globex");
    create(&admin, "globex-disk", json!({"vm": "globex-web"}));
    let acme =
        admin.with_token(done("token create acme --role operator --tag given=acme --key acme --template acme").trim());
    let new =
        |name: &str, field: &str, value: Value| acme.post("/volumes", json!({"name": name, "size": MIB, field: value}));
    let id = new("acme-1", "encryption_key", json!("acme")).expect(201)["encryption_key"].clone();
    new("acme-2", "encryption_key", id).expect(201);
    assert_eq!(new("acme-3", "template", json!("acme")).expect(201)["iops_limit"], 500);
    assert_eq!([texts(&acme.list("/keys"), "name"), texts(&acme.list("/templates"), "name")], [["acme"], ["acme"]]);

    // What exists and what does not get the same answer.
    let answers = |name: &str| {
        let replies = [
            new("acme-4", "encryption_key", json!(name)),
            new("acme-4", "template", json!(name)),
            acme.patch("/volumes/acme-1", json!({"template": name})),
            acme.get(&format!("/templates/{name}")),
        ];
        replies.map(|reply| reply.expect_problem(404, "not_found").replace(name, "NAME"))
    };
    let foreign = admin.list("/keys").into_iter().find(|key| key["name"] == "globex").expect("the key");
    for name in ["globex", foreign["id"].as_str().expect("an id"), "none"] {
        assert_eq!(answers(name), answers("absent"));
    }

    for name in [".hidden", ".incoming-7-tier1", "globex-disk@monday"] {
        new(name, "iops_limit", json!(100)).expect_problem(400, "invalid");
        acme.patch("/volumes/acme-1", json!({"name": name})).expect_problem(400, "invalid");
    }
    acme.post("/volumes/acme-1/snapshots", json!({"name": "own"})).expect(201);
    for name in ["auto-gold-20260101T000000.000Z", "rp-1", "before-resync"] {
        acme.post("/volumes/acme-1/snapshots", json!({"name": name})).expect_problem(400, "invalid");
        acme.patch("/volumes/acme-1/snapshots/own", json!({"name": format!("acme-1@{name}")}))
            .expect_problem(400, "invalid");
    }
    for (key, value) in [
        ("cairn.ha-resource", "db"),
        ("csi.request", "1"),
        ("service", "s3"),
        ("vm", "globex-web"),
        ("given-team", "globex"),
    ] {
        new("acme-4", "tags", json!({key: value})).expect_problem(403, "forbidden");
        acme.patch("/volumes/acme-1", json!({"tags": {key: value}})).expect_problem(403, "forbidden");
    }
    for name in ["acme-1", "acme-2"] {
        acme.patch(&format!("/volumes/{name}"), json!({"tags": {"vm": "acme-web", "service": "web"}})).expect(200);
    }

    done("token set acme --template globex --key=");
    new("acme-4", "template", json!("globex")).expect(201);
    new("acme-5", "encryption_key", json!("acme")).expect_problem(404, "not_found");
    acme.get("/keys").expect_problem(403, "forbidden");
    admin.post("/tokens", json!({"name": "x", "role": "viewer", "keys": ["acme"]})).expect_problem(400, "invalid");
    admin.post("/tokens", json!({"name": "x", "role": "viewer", "tag": "a=b", "keys": ["absent"]})).expect(404);
}

#[test]
fn the_audit_log_outlasts_other_events_and_reaches_a_syslog_server_that_was_down() {
    let cluster = Cluster::start(HANGS);
    let api = Api::of(&cluster);
    let address = format!("127.0.0.1:{}", cairn_testkit::reserve_port());
    api.patch("/syslog", json!({"destination": address})).expect_problem(400, "invalid");
    cluster.cairn(&["event", "syslog", "--to", &format!("tcp://{address}")]).must_succeed("set the destination");
    api.post("/volumes", json!({"name": "payroll", "size": MIB})).expect(201);
    // Each pair is an event, which leaves gaps of more than a page between the audit events.
    for _ in 0..2 {
        let words = [vec!["config", "set"], vec!["mds.events.kept=100"; 1500]].concat();
        cluster.cairn(&words).must_succeed("fill the event log");
    }
    let newest_first = api.list("/events?audit=true");
    let mut oldest_first = api.list("/events?audit=true&order=asc");
    oldest_first.reverse();
    assert_eq!(newest_first, oldest_first);
    assert!(newest_first[0]["number"].as_u64() > Some(3000), "{newest_first:?}");
    assert!(cluster.cairn(&["event", "list", "--audit"]).must_succeed("list").contains("payroll"));

    process::poll("the failure is shown", HANGS, || api.get("/syslog").expect(200)["error"].as_str().map(drop));
    let server = std::net::TcpListener::bind(&address).expect("listen");
    server.set_nonblocking(true).expect("set the mode");
    // A proxy without a server takes the events, and closes in good order.
    let accept = || std::io::BufReader::new(process::poll("it connects", HANGS, || server.accept().ok()).0);
    assert!(accept().fill_buf().is_ok_and(|bytes| !bytes.is_empty()));
    let lines = accept().lines().take(4).map(|line| line.expect("read") + "\n");
    let received = String::from_iter(lines);
    let parts = ["event syslog", "payroll", "config set"];
    assert_eq!(parts.map(|part| received.matches(part).count()), [1, 1, 2], "{received}");
    assert!(received.lines().all(|line| line.starts_with("<85>1 ")), "{received}");
}
