//! Users, tokens, sessions, roles and the audit trail.

use super::{MIB, create, operations, texts};
use crate::needs;
use cairn_service::{Batch, Handle, Record};
use cairn_tests::api::{Api, Reply};
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{self, HANGS, poll};
use cairn_wire::mds::ask::services;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

fn log_in(api: &Api, user: &str, password: &str) -> Reply {
    api.anonymous().post("/session", json!({"user": user, "password": password}))
}

fn with_cookie(api: &Api, login: &Reply) -> Api {
    login.expect(200);
    api.anonymous().with_header("cookie", login.header("set-cookie").split(';').next().expect("a cookie"))
}

fn with_handle<T>(cluster: &Cluster, work: impl AsyncFnOnce(&Handle) -> T) -> T {
    let handle = Handle::spawn(cluster.client_config()).expect("connect");
    let value = tokio::runtime::Builder::new_current_thread().build().expect("a runtime").block_on(work(&handle));
    handle.shutdown().expect("close");
    value
}

fn token_of(creator: &Api, new: Value) -> Api {
    let created = creator.post("/tokens", new).expect(201);
    creator.anonymous().with_token(created["token"].as_str().expect("a token"))
}

fn tokens_end_with_the_token_that_made_them(admin: &Api) {
    let new = json!({"name": "parent", "role": "admin", "expires_in_seconds": 3600});
    let created = admin.post("/tokens", new).expect(201);
    let parent = admin.with_token(created["token"].as_str().expect("a token"));
    let child = parent.post("/tokens", json!({"name": "child", "role": "admin"})).expect(201);
    assert_eq!(child["expires_ns"], created["expires_ns"]);
    let child = admin.with_token(child["token"].as_str().expect("a token"));
    child.get("/users").expect(200);
    admin.delete(&format!("/tokens/{}", created["id"].as_str().expect("an id"))).expect(204);
    child.get("/users").expect_problem(401, "unauthenticated");
}

#[test]
fn every_operation_needs_a_login_and_its_role() {
    let cluster = Cluster::start_unprivileged(HANGS);
    let admin = Api::of(&cluster);
    let viewer = admin.with_role("viewer");
    let operator = admin.with_role("operator");
    let forged =
        admin.with_token(&format!("cairn_{}_{}", admin.list("/tokens")[0]["id"].as_str().expect("id"), "0".repeat(64)));
    for (method, route) in operations(&admin).into_iter().filter(|(_, route)| !route.contains("/session")) {
        // Nothing has this id, so a check that is missing changes no real thing.
        let path: Vec<&str> =
            route.split('/').map(|part| if part.starts_with('{') { "4000000000" } else { part }).collect();
        let send = |api: &Api| api.send(&method, &path.join("/"), (method != "GET").then_some("{}"));
        send(&admin.anonymous()).expect_problem(401, "unauthenticated");
        send(&forged).expect_problem(401, "unauthenticated");
        let is_admins = match path[3] {
            "users" | "tokens" | "sso" | "kv" | "support-bundle" | "metadata-backup" | "csi" => true,
            "hosts" => path.len() > 4,
            "metadata-servers" | "upgrade" | "keys" => method != "GET",
            "servers" | "clients" | "config" | "channels" | "backup-policies" => method != "GET",
            "backup-targets" => method != "GET" && (path.len() <= 5 || method == "DELETE"),
            _ => false,
        };
        if is_admins || method != "GET" {
            assert_eq!(send(&viewer).status, 403, "{method} {route}");
        }
        if is_admins {
            assert_eq!(send(&operator).status, 403, "{method} {route}");
        }
    }
    for path in ["/cluster", "/hosts", "/servers", "/clients", "/volumes", "/jobs", "/events", "/config", "/templates"]
    {
        viewer.get(path).expect(200);
    }
}

#[test]
fn a_session_is_valid_on_every_instance_and_ends_with_its_user() {
    let mut cluster = Cluster::shared();
    let admin = Api::of(&cluster);
    let second = Api::start(&mut cluster, "mgmt-sessions");
    let mut command = cluster.command(process::binary());
    process::run_verb(command.args(["user", "create", "ann", "--role", "admin"]), "first password\n")
        .must_succeed("create");
    let login = log_in(&admin, "ann", "first password");
    assert!(login.header("set-cookie").ends_with("; HttpOnly; SameSite=Strict"), "{login:?}");
    let ann = with_cookie(&second, &login);
    assert_eq!(ann.get("/session").expect(200)["user"], "ann");

    let new = json!({"name": "of-ann", "role": "admin"});
    for (header, value) in [("sec-fetch-site", "same-site"), ("origin", "http://127.0.0.1:1"), ("origin", "null")] {
        ann.with_header(header, value).post("/tokens", new.clone()).expect_problem(403, "forbidden");
    }
    let token = ann.with_header("origin", &second.url).post("/tokens", new).expect(201);
    let token = second.with_token(token["token"].as_str().expect("a token"));
    let typo = json!({"name": "typo", "role": "operator", "tag": "cairn.project=acmee"});
    admin.post("/tokens", typo).expect(404);
    admin.post("/users", json!({"name": "anns-friend", "password": "any password", "role": "admin"})).expect(201);
    let for_friend = token_of(&ann, json!({"name": "gift", "role": "admin", "user": "anns-friend"}));
    let descendant = token_of(&for_friend, json!({"name": "gift-of-gift", "role": "admin"}));
    admin.patch("/users/ann", json!({"role": "viewer"})).expect(200);
    assert_eq!(descendant.get("/session").expect(200)["role"], "viewer", "a token allows no more than its source");
    assert_eq!(token.get("/session").expect(200)["role"], "viewer", "a token allows no more than its user");

    let change = |old| ann.put("/session/password", json!({"old_password": old, "new_password": "second password"}));
    change("a guess").expect_problem(403, "forbidden");
    change("first password").expect(204);
    for ended in [&ann, &token, &for_friend, &descendant] {
        ended.get("/session").expect_problem(401, "unauthenticated");
    }
    assert!(!texts(&admin.list("/tokens"), "name").contains(&"gift-of-gift"));
    let token = token_of(&admin.at(&second), json!({"name": "of-ann", "role": "viewer", "user": "ann"}));
    tokens_end_with_the_token_that_made_them(&admin);
    let ann = with_cookie(&second, &log_in(&admin, "ann", "second password"));
    ann.at(&admin).delete("/session").expect(204);
    ann.get("/session").expect_problem(401, "unauthenticated");

    let ann = with_cookie(&second, &log_in(&admin, "ann", "second password"));
    let mut streams = [&ann, &token].map(|api| api.stream("/events/stream?topic=volumes"));
    admin.delete("/users/ann").expect(204);
    create(&admin, "after-ann", json!({}));
    admin.post("/users", json!({"name": "ann", "password": "second password", "role": "admin"})).expect(201);
    for (api, stream) in [&ann, &token].into_iter().zip(&mut streams) {
        api.get("/session").expect_problem(401, "unauthenticated");
        assert!(std::iter::from_fn(|| stream.next_event()).all(|event| event.data["name"] != "after-ann"));
    }
    assert!(!texts(&admin.list("/tokens"), "name").contains(&"of-ann"));

    let created = admin.post("/tokens", json!({"name": "link", "role": "viewer"})).expect(201);
    let linked = with_cookie(&second, &admin.anonymous().post("/session", json!({"token": created["token"]})));
    let mut stream = linked.stream("/events/stream?topic=config");
    cluster.cairn(&["token", "delete", "link"]).must_succeed("token delete");
    linked.get("/session").expect_problem(401, "unauthenticated");
    assert_eq!(stream.next_event(), None);

    // The limit belongs to one instance, so the other tests do not notice it.
    for guess in ["1", "2", "3", "4", "5"] {
        assert_eq!(log_in(&second, "nobody", guess).expect_problem(401, "unauthenticated"), "wrong user or password");
    }
    let refused =
        poll("logins are refused", HANGS, || Some(log_in(&second, "nobody", "6")).filter(|it| it.status != 401));
    refused.expect_problem(429, "rate_limited");
    assert!(refused.header("retry-after").parse::<u32>().is_ok());
    assert!(cluster.stop_by_hand("mgmt-sessions").success());
}

#[test]
fn changes_are_audited_by_user_and_no_secret_is_stored_or_logged() {
    let cluster = Cluster::shared();
    let admin = Api::of(&cluster);
    let password = "a-password-to-hide";
    let new = json!({"name": "bob", "password": password, "role": "admin"});
    admin.with_header("idempotency-key", "bob").post("/users", new).expect(201);
    let login = log_in(&admin, "bob", password);
    let bob = with_cookie(&admin, &login);
    let token = || bob.with_header("idempotency-key", "k").post("/tokens", json!({"name": "ci", "role": "operator"}));
    let created = token().expect(201);
    assert_eq!(token().expect(201), created);
    let token = created["token"].as_str().expect("a token");
    create(&admin.with_token(token), "audited", json!({}));
    bob.post("/volumes", json!({"name": "audited", "size": MIB})).expect(409);
    bob.patch("/volumes/audited", json!({"name": "audited-2", "tier": 9})).expect(400);
    bob.delete("/volumes/audited-2").expect(204);

    let events = admin.list("/events?audit=true");
    let of_bob: Vec<Value> = events.iter().filter(|event| event["user"] == "bob").cloned().collect();
    assert_eq!(
        texts(&of_bob, "text"),
        [
            "bob from 127.0.0.1: DELETE /api/v1/volumes/audited-2",
            r#"bob from 127.0.0.1: PATCH /api/v1/volumes/audited {"name":"audited-2","tier":9} failed with status 400 and may have taken effect"#,
            r#"bob from 127.0.0.1: POST /api/v1/volumes {"name":"audited","size":1048576} was refused with status 409: volume `audited` exists already"#,
            r#"bob from 127.0.0.1 with token ci: POST /api/v1/volumes {"name":"audited","size":1048576,"tags":{}}"#,
            r#"bob from 127.0.0.1: POST /api/v1/tokens {"name":"ci","role":"operator"}"#,
        ]
    );
    let mut kept =
        json!(events).to_string() + &std::fs::read_to_string(cluster.dir().join("log/mgmt.log")).expect("the log");
    for prefix in ["users/", "tokens/", "sessions/", "idempotency/"] {
        let request = services::List { prefix: prefix.to_owned(), after: String::new(), limit: 4096 };
        let entries = with_handle(&cluster, async |handle| handle.ask(request).await).expect("list").items;
        assert!(!entries.is_empty(), "{prefix}");
        kept.extend(entries.into_iter().map(|entry| entry.key + &String::from_utf8_lossy(&entry.value)));
    }
    let cookie = login.header("set-cookie").split(['.', ';']).nth(1).expect("a secret");
    for secret in [password, &token[token.len() - 64..], cookie] {
        let hex: String = secret.bytes().map(|byte| format!("{byte:02x}")).collect();
        assert!(!kept.contains(secret) && !kept.contains(&hex), "{secret} is kept");
    }
}

#[derive(Serialize, Deserialize)]
struct Raw(Value);

impl Record for Raw {}

pub fn store_records(cluster: &Cluster, records: serde_json::Map<String, Value>) {
    let batch = records.into_iter().fold(Batch::new(), |batch, (key, data)| batch.put(key, &Raw(data)));
    with_handle(cluster, async |handle| handle.store().commit(batch).await).expect("commit");
}

/// The hashes and the ciphertext of the fixture come from other implementations of Argon2 and ChaCha20-Poly1305.
#[test]
fn stored_records_are_read_and_an_interrupted_request_is_audited() {
    let cluster = Cluster::shared();
    let api = Api::of(&cluster);
    let records: serde_json::Map<_, _> =
        serde_json::from_str(include_str!("../../../fixtures/0.2.0/management.json")).expect("JSON");
    store_records(&cluster, records);
    assert_eq!(log_in(&api, "sample", "correct horse").expect(200)["role"], "operator");
    let session = |owner, byte: &str| {
        api.anonymous()
            .with_header("cookie", &format!("cairn_session={owner:0>16}.{}", byte.repeat(32)))
            .get("/session")
    };
    assert_eq!(session("a1", "cd").expect(200)["user"], "sample");
    assert_eq!(session("b2", "ef").expect(200)["tag"], "tenant=sample");
    session("b2", "01").expect_problem(401, "unauthenticated");
    let token = api.with_token(&format!("cairn_00000000000000b2_{}", "ab".repeat(32)));
    let replayed = token.with_header("idempotency-key", "sample").post("/volumes", json!({}));
    assert_eq!(replayed.expect(201), json!({"name": "stored-sample"}));
    let event = poll("the orphaned request is audited", HANGS, || {
        api.list("/events?code=API-1002").into_iter().find(|event| event["user"] == "sample")
    });
    assert!(event["text"].as_str().expect("text").ends_with("stored-sample was interrupted and may have taken effect"));
}

#[test]
fn beyond_loopback_tls_is_required_unless_switched_off_by_name() {
    needs!("openssl", "curl");
    let mut cluster = Cluster::shared();
    // The cluster is unknown, so neither command gets as far as the address.
    let beyond = ["-c", "unknown", "mgmt", "--listen", "192.0.2.1:2580"];
    cluster.cairn(&beyond).must_fail("plain HTTP", 2, "--insecure-no-tls");
    cluster.cairn(&[&beyond[..], &["--insecure-no-tls"]].concat()).must_fail("switched off", 1, "node auth");

    let [cert, key] = ["cert.pem", "key.pem"].map(|name| cluster.beside(name).display().to_string());
    let request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=mgmt \
                   -addext subjectAltName=IP:127.0.0.1";
    let request: Vec<&str> = request.split_whitespace().chain(["-keyout", &key, "-out", &cert]).collect();
    cluster.tool("openssl", &request, HANGS);
    cluster.cairn(&["mgmt", "--tls-cert", &key, "--tls-key", &key]).must_fail(
        "no certificate",
        1,
        "read a certificate from",
    );
    let addr = format!("127.0.0.1:{}", cairn_testkit::reserve_port());
    cluster.run_by_hand("mgmt-tls", &["mgmt", "--listen", &addr, "--tls-cert", &cert, "--tls-key", &key]);
    poll("the instance listens", HANGS, || std::net::TcpStream::connect(&addr).ok());
    let token = Api::of(&cluster).post("/tokens", json!({"name": "tls", "role": "viewer"})).expect(201);
    let log_in = |scheme: &str| {
        let mut curl = cluster.command("curl");
        curl.args(["-sSi", "--noproxy", "*", "--cacert", &cert, "-H", "content-type: application/json", "-d"]);
        process::run(
            curl.arg(json!({"token": token["token"]}).to_string()).arg(format!("{scheme}://{addr}/api/v1/session")),
            HANGS,
        )
    };
    assert!(log_in("https").must_succeed("curl").contains("SameSite=Strict; Secure"));
    assert_ne!(log_in("http").code, 0);
    assert!(cluster.stop_by_hand("mgmt-tls").success());
}
