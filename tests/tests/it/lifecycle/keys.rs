//! Keys are created, rotated and deleted through the API.

use super::{Json, Site};
use cairn_client::LocalClient;
use cairn_service::Batch;
use cairn_tests::cluster::client_config;
use cairn_wire::mds::MdsRequest;
use cairn_wire::mds::services::{ServiceRequest, Transaction, Write};
use serde_json::json;

/// `0123456789abcdef` twice and a line ending, and `fedcba9876543210` twice, in Base64.
const OLD: &str = "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWYK";
const NEW: &str = "ZmVkY2JhOTg3NjU0MzIxMGZlZGNiYTk4NzY1NDMyMTA=";

impl Site {
    fn secret_file(&self, text: &str) -> String {
        std::fs::write(self.path(text), text.repeat(2)).expect("write a secret");
        self.path(text)
    }

    /// Stores bytes as they are.
    fn put_raw(&self, key: &str, value: Vec<u8>) {
        let writes = vec![Write::Put { key: key.to_owned(), value, ephemeral: false }];
        let request = MdsRequest::Service(ServiceRequest::Commit(Transaction { writes, ..Transaction::default() }));
        let stored = async {
            let config = client_config(&self.scratch.path().join("etc"), "hand");
            let client = LocalClient::connect(config).await.expect("connect");
            client.call(request).await.expect("store it");
            client.close().await.expect("close");
        };
        cairn_env_real::block_on_local(stored).expect("a runtime");
    }
}

#[test]
fn a_key_is_created_and_rotated_with_secrets_that_nothing_keeps() {
    let site = Site::new();
    let api = &site.api;
    let old = site.secret_file("0123456789abcdef");
    let new = site.secret_file("fedcba9876543210");
    api.with_role("operator").post("/keys/k", json!({"secret": OLD})).expect_problem(403, "forbidden");
    for (secret, cause) in [(format!("{OLD}!"), "not Base64"), (OLD[..20].to_owned(), "at least 32")] {
        assert!(api.post("/keys/k", json!({"secret": secret})).expect_problem(400, "invalid").contains(cause));
    }
    let once = api.with_header("Idempotency-Key", "once");
    let created = once.post("/keys/k", json!({"secret": OLD})).expect(201);
    assert_eq!(once.post("/keys/k", json!({"secret": OLD})).expect(201), created);
    assert_eq!(created["key"], site.node.json(&["key", "export", "k"]));
    api.post("/keys/k", json!({"secret": OLD})).expect_problem(409, "exists");
    site.node.done(&["key", "load", "k", "--file", &old]);

    let rotate = |secret: &str, new: &str| api.post("/keys/k/rotate", json!({"secret": secret, "new_secret": new}));
    assert!(rotate(NEW, OLD).expect_problem(409, "refused").contains("wrong secret"));
    assert!(rotate(OLD, OLD).expect_problem(409, "refused").contains("current secret"));
    // What the key has sealed before must open afterwards.
    site.node.done(&["s3", "user", "create", "ann"]);
    site.node.done(&["key", "wrap-secrets", "k"]);
    assert_eq!(rotate(OLD, NEW).expect(200)["key"]["id"], created["key"]["id"]);
    site.node.cairn(&["key", "load", "k", "--file", &old]).must_fail("the old secret", 1, "wrong secret");
    site.node.done(&["key", "load", "k", "--file", &new]);
    assert_ne!(site.node.json(&["key", "unwrap-secrets"])["records"], 0);

    site.node.done(&["backup-metadata", &site.path("metadata")]);
    let read = |name: &str| String::from_utf8_lossy(&std::fs::read(site.path(name)).expect("read")).into_owned();
    let audit = json!(api.list("/events?audit=true")).to_string();
    assert!(audit.contains("POST /api/v1/keys/k/rotate") && read("metadata").contains("idempotency/"), "{audit}");
    for text in [audit, read("mgmt.log"), read("metadata")] {
        for secret in [&OLD[..20], &NEW[..20], "0123456789abcdef0123", "fedcba9876543210fedc"] {
            assert!(!text.contains(secret), "{secret}");
        }
    }
}

#[test]
fn a_key_is_deleted_only_when_nothing_uses_it() {
    let site = Site::new();
    let api = &site.api;
    let secret = site.secret_file("0123456789abcdef");
    let done = |line: &str| site.node.done(&Vec::from_iter(line.split(' ')));
    let id = site.node.json(&["key", "create", "k", "--file", &secret])["id"].as_str().expect("an id").to_owned();
    let in_use = |user: &str| {
        let detail = api.delete("/keys/k").expect_problem(409, "in_use");
        assert!(detail.contains(user), "{detail}");
    };
    site.node.cairn(&["key", "delete", "k"]).must_fail("no terminal", 2, "--yes");
    api.with_role("operator").delete("/keys/k").expect_problem(403, "forbidden");
    let volume = api.post("/volumes", json!({"name": "v", "size": 4096, "encryption_key": "k"})).expect(201);
    in_use("volume v");
    api.delete("/volumes/v?trash=true").expect(204);
    in_use("in the trash");
    api.delete(&format!("/trash/{}", volume["id"])).expect(204);
    done("directory create -p /a/b");
    done("set-attr -p /a/b encryption=k");
    in_use(r#""/a/b""#);
    assert_eq!(api.list("/keys")[0]["used_by"], json!([r#"files such as "/a/b""#]));
    done("set-attr -p /a/b encryption=none");
    done("key wrap-secrets k");
    in_use("wraps the secrets");
    done("key unwrap-secrets");
    let account = "iscsi/accounts/left";
    let left = json!({"version": 1, "key": id, "wrapped": "00"}).to_string().into_bytes();
    site.put_raw(account, left);
    in_use("still wraps a secret");
    site.with_store(async |store| store.commit(Batch::new().delete(account)).await.expect("delete it"));
    done(&format!("backup target add t {} --encrypt k", site.path("target")));
    in_use("backup target t");
    api.delete("/backup-targets/t").expect(204);
    let token = api.post("/tokens", json!({"name": "one", "role": "viewer", "tag": "a=b", "keys": ["k"]})).expect(201);
    in_use("token one");
    api.delete(&format!("/tokens/{}", token["id"].as_str().expect("an id"))).expect(204);

    let exported = done("key export k");
    done("key delete k --yes");
    assert!(api.list("/keys").is_empty());
    api.delete("/keys/k").expect_problem(404, "not_found");
    api.post("/volumes", json!({"name": "v", "size": 4096, "encryption_key": "k"})).expect_problem(404, "not_found");
    assert_eq!(done(&format!("key export {id}")), exported);
    api.post("/keys", exported.parse().expect("JSON")).expect(204);

    // A deletion that has searched already must not be able to commit.
    let mark = format!("encryption/deleting/{id}");
    site.with_store(async |store| store.commit(Batch::new().put(&mark, &Json(json!({})))).await.expect("mark it"));
    done("volume create w 1M --encrypt k");
    assert!(site.with_store(async |store| store.get::<Json>(&mark).await.expect("read the mark")).is_none());

    // A user that a deletion has missed tells how to get the key back.
    let record = Json(exported.parse().expect("JSON"));
    let missed = Batch::new().delete(format!("encryption/keys/{id}")).put(format!("encryption/deleted/{id}"), &record);
    site.with_store(async |store| store.commit(missed).await.expect("delete it"));
    let export = site.node.cairn(&["volume", "export", "w", &site.path("w.raw")]);
    export.must_fail("a deleted key", 1, &format!("`cairn key export {id}`"));
}

#[test]
fn a_volume_that_is_created_while_its_key_is_deleted_keeps_the_key() {
    let site = Site::new();
    let api = &site.api;
    for round in 0..20 {
        let name = format!("k{round}");
        let path = format!("/keys/k{round}");
        api.post(&path, json!({"secret": OLD})).expect(201);
        let (deleted, created) = std::thread::scope(|scope| {
            let deleted = scope.spawn(|| api.delete(&path).status);
            // Other requests shift the creation across the steps of the deletion.
            (0..round % 10).for_each(|_| drop(api.get("/keys")));
            let created = api.post("/volumes", json!({"name": name, "size": 4096, "encryption_key": name})).status;
            (deleted.join().expect("it has ended"), created)
        });
        let has_key = api.list("/keys").iter().any(|key| key["name"] == name);
        let outcome = (deleted, created, has_key);
        assert!(matches!(outcome, (204 | 409, 201, true) | (204, 404, false)), "{outcome:?}");
    }
}
