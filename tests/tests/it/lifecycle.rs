//! What a host does for the API: stops, starts and rolling upgrades, and changes to servers. Also the life of a key.

mod keys;

use crate::by_hand::{Node, active, first_mds, free_addrs, voters};
use crate::needs;
use cairn_client::LocalClient;
use cairn_service::{Batch, Handle, Record, Store};
use cairn_tests::api::Api;
use cairn_tests::cluster::{client_config, scratch};
use cairn_tests::process::{self, HANGS, poll};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::process::Command;

const MIB: u64 = 1 << 20;
const REQUESTS: &str = "hosts/requests/";

#[derive(Serialize, Deserialize)]
struct Json(Value);

impl Record for Json {}

/// One host with a metadata server, a chunk server and the management service. It has no agent at first.
struct Site {
    node: Node,
    api: Api,
    token: String,
    listen: String,
    scratch: tempfile::TempDir,
}

impl Site {
    fn new() -> Self {
        let scratch = scratch();
        let addrs = free_addrs(2);
        let mut node = Node::new(scratch.path(), "etc");
        first_mds(&mut node, &addrs[0]);
        node.done(&["make-cs", "-r", "cs", "--size", "256M"]);
        node.run("cs", "cs");
        node.wait_for("the chunk server serves", |stat| active(stat) == 1);
        node.done(&["set-attr", "-p", "/", "replicas=1", "failure-domain=disk"]);
        let token = node.done(&["token", "create", "admin", "--role", "admin"]).trim().to_owned();
        let api = Api::at_address(&addrs[1]).with_token(&token);
        let mut site = Self { node, api, token, listen: addrs[1].clone(), scratch };
        site.start_api();
        site
    }

    fn start_api(&mut self) {
        self.node.start("mgmt", &["mgmt", "--listen", &self.listen]);
        poll("the instance listens", HANGS, || std::net::TcpStream::connect(&self.listen).ok());
    }

    fn start_agent(&mut self) {
        self.node.start("agent", &["agent"]);
        poll("the agent runs", HANGS, || self.api.list("/agents").pop());
    }

    fn path(&self, name: &str) -> String {
        self.scratch.path().join(name).display().to_string()
    }

    fn with_store<T>(&self, work: impl AsyncFnOnce(Store) -> T) -> T {
        with_store(self.scratch.path(), work)
    }

    /// Waits until the last run of an operation has this state, and returns it.
    fn run_in(&self, operation: &str, state: &str) -> Value {
        poll(&format!("the {operation} is {state}"), HANGS, || {
            let runs = self.api.get("/maintenance").expect(200)["runs"].as_array()?.clone();
            runs.into_iter().find(|run| run["operation"] == operation && run["state"] == state)
        })
    }

    fn wait_for_event(&self, text: &str) {
        poll(text, HANGS, || self.node.done(&["get-event", "-n", "1000"]).contains(text).then_some(()));
    }

    /// Starts a client that holds a volume, which a stop waits for.
    fn start_client(&mut self) {
        self.node.done(&["volume", "create", "held", "1M"]);
        self.node.start("nbd", &["nbd", "serve", "held", "--listen", &free_addrs(1)[0]]);
        let holds = |it: &Value| it["leases"] != 0 && it["purpose"].as_str().is_some_and(|it| it.contains("nbd"));
        self.node
            .wait_for("it holds the volume", |stat| stat["clients"].as_array().is_some_and(|it| it.iter().any(holds)));
    }
}

fn with_store<T>(root: &std::path::Path, work: impl AsyncFnOnce(Store) -> T) -> T {
    let connected = async {
        let client = LocalClient::connect(client_config(&root.join("etc"), "hand")).await.expect("connect");
        let outcome = work(Handle::attach(&client, &cairn_export::attach(&client)).store()).await;
        client.close().await.expect("close");
        outcome
    };
    cairn_env_real::block_on_local(connected).expect("a runtime")
}

/// Waits for a request with this task, and answers in the place of `cairn-upgrade@`, which needs systemd.
fn answer(root: &std::path::Path, task: &str, mut reply: Value) {
    reply["host_id"] = client_config(&root.join("etc"), "hand").host.to_string().into();
    reply["name"] = "node1".into();
    reply["release"] = env!("CARGO_PKG_VERSION").into();
    poll(task, HANGS, || {
        with_store(root, async |store| {
            for request in store.list::<Json>(REQUESTS).await.expect("list the requests") {
                let key = format!("hosts/replies/{}/test", &request.key[REQUESTS.len()..]);
                let batch = Batch::new().expect(&key, 0).put(&key, &Json(reply.clone()));
                if request.value.0["task"] == task && store.commit(batch).await.is_ok() {
                    return Some(());
                }
            }
            None
        })
    });
}

/// Makes a request for which the host is asked for its outdated units, of which it has one.
fn with_outdated_unit<T>(site: &Site, request: impl FnOnce() -> T) -> T {
    let root = site.scratch.path();
    std::thread::scope(|scope| {
        scope.spawn(|| answer(root, "list_outdated", json!({"units": ["first"], "attachments": ["mount"]})));
        request()
    })
}

#[test]
fn a_stop_through_the_api_outlasts_it_and_one_that_failed_is_undone() {
    let mut site = Site::new();
    let api = site.api.clone();
    let stop = json!({"confirm": "hand"});
    assert!(api.post("/cluster/stop", stop.clone()).expect_problem(409, "refused").contains("no agent"));
    site.start_agent();
    for path in ["/cluster/stop", "/cluster/start", "/upgrade/rolling"] {
        api.with_role("operator").post(path, json!({})).expect_problem(403, "forbidden");
    }
    for body in [json!({}), json!({"confirm": "other"}), json!({"confirm": "hand", "timeout_seconds": 0})] {
        api.post("/cluster/stop", body).expect_problem(400, "invalid");
    }
    api.post("/cluster/stop", json!({"confirm": "hand", "host": "none"})).expect_problem(404, "not_found");
    assert!(api.post("/cluster/start", json!({})).expect_problem(409, "refused").contains("not stopped"));
    assert_eq!(api.get("/maintenance").expect(200), json!({"is_stopped": false, "runs": []}));

    site.start_client();
    api.post("/cluster/stop", json!({"confirm": "hand", "timeout_seconds": 1})).expect(202);
    let failed = site.run_in("stop", "failed");
    assert!(failed["error"].to_string().contains("still waiting for the client"), "{failed}");
    assert_eq!(api.with_role("viewer").get("/maintenance").expect(200)["is_stopped"], true);
    api.post("/cluster/start", json!({})).expect(202);
    site.run_in("start", "succeeded");
    assert_eq!(api.get("/maintenance").expect(200)["is_stopped"], false);

    let begun = api.post("/cluster/stop", stop.clone()).expect(202);
    for (path, body) in [("/cluster/stop", stop), ("/upgrade/rolling", json!({}))] {
        assert!(api.post(path, body).expect_problem(409, "refused").contains("the stop of the cluster is running"));
    }
    let says = |text: &str| site.run_in("stop", "running")["log"].to_string().contains(text).then_some(());
    poll("it waits for the client", HANGS, || says("waiting for the client"));
    site.node.stop("mgmt");
    site.node.stop("nbd");
    site.wait_for_event("has completed the stop of the cluster");
    site.node.done(&["cluster", "start"]);
    site.start_api();
    let run = site.run_in("stop", "succeeded");
    assert!(run["id"] == begun["id"] && run["log"].to_string().contains("stopping the servers"), "{run}");
    let audit = json!(api.list("/events?audit=true&code=API-1001")).to_string();
    assert!(audit.contains(r#"POST /api/v1/cluster/stop {\"confirm\":\"hand\"}"#), "{audit}");
}

#[test]
fn a_rolling_upgrade_through_the_api_outlasts_it_and_says_why_it_failed() {
    let mut site = Site::new();
    site.start_agent();
    let api = site.api.clone();
    let root = site.scratch.path().to_owned();
    site.node.wait_for("it is healthy", |stat| stat["health"] == "healthy");
    let plan = with_outdated_unit(&site, || api.get("/upgrade/rolling-plan")).expect(200);
    assert_eq!(plan["hosts"], json!([{"host": "node1", "units": ["first"], "left": ["mount"]}]));
    assert_eq!(api.get("/maintenance").expect(200)["runs"], json!([]));

    with_outdated_unit(&site, || api.post("/upgrade/rolling", json!({}))).expect(202);
    answer(&root, "restart", json!({"error": "first does not stay up"}));
    assert_eq!(site.run_in("upgrade", "failed")["error"], "on node1: first does not stay up");

    with_outdated_unit(&site, || api.post("/upgrade/rolling", json!({}))).expect(202);
    site.node.stop("mgmt");
    // It first makes sure of the unit that had failed.
    (0..2).for_each(|_| answer(&root, "restart", json!({"units": ["first"]})));
    site.wait_for_event("has completed the rolling upgrade");
    site.start_api();
    assert!(site.run_in("upgrade", "succeeded")["log"].to_string().contains("node1: restart first"));

    site.node.stop("cs");
    site.node.wait_for("its stop is noticed", |stat| active(stat) == 0);
    let refused = with_outdated_unit(&site, || api.post("/upgrade/rolling", json!({})));
    assert!(refused.expect_problem(409, "refused").contains("not healthy: CS#1025"));
}

#[test]
#[ignore = "soak"]
fn a_run_whose_helper_was_killed_is_interrupted_and_blocks_no_other() {
    let mut site = Site::new();
    site.start_agent();
    site.start_client();
    site.api.post("/cluster/stop", json!({"confirm": "hand"})).expect(202);
    poll("the stop has begun", HANGS, || {
        (site.api.get("/maintenance").expect(200)["is_stopped"] == true).then_some(())
    });
    site.node.end("agent", libc::SIGKILL);
    site.run_in("stop", "interrupted");
    poll("the agent has gone", HANGS, || site.api.list("/agents").is_empty().then_some(()));
    site.start_agent();
    site.api.post("/cluster/start", json!({})).expect(202);
    site.run_in("start", "succeeded");
}

#[test]
fn servers_are_changed_and_added_through_the_agent_of_their_host() {
    let mut site = Site::new();
    let api = site.api.clone();
    let settings = || std::fs::read_to_string(site.scratch.path().join("cs/settings.conf")).unwrap_or_default();
    assert!(api.get("/servers/1025/settings").expect_problem(409, "refused").contains("no agent"));
    assert_eq!(site.node.json(&["cs", "set", "1025", "--scrub-days", "9"])["scrub_days"], 9, "its own needs none");
    assert_eq!(settings(), "scrub_days = 9\n");
    site.node.cairn(&["cs", "set", "1025", "-r", "cs"]).must_fail("both", 2, "cannot be used with");
    site.node.cairn(&["cs", "set", "1025", "--scrub-days", "0"]).must_fail("no days", 2, "1 to 365");
    site.node.cairn(&["cs", "set", "7"]).must_fail("another server", 1, "CS#7");

    site.start_agent();
    let set = api.patch("/servers/1025/settings", json!({"memory_bytes": 200 * MIB})).expect(200);
    assert_eq!((&set["scrub_days"], &set["is_memory_default"]), (&json!(9), &json!(false)));
    assert_eq!(site.node.json(&["cs", "set", "-r", "cs"])["memory_bytes"], 200 * MIB);
    api.patch("/servers/1025/settings", json!({"memory_bytes": 1})).expect_problem(400, "invalid");
    api.with_role("operator").patch("/servers/1025/settings", json!({})).expect_problem(403, "forbidden");
    api.get("/servers/7/settings").expect_problem(404, "not_found");

    let capacity = || api.get("/servers/1025").expect(200)["capacity"].as_u64().expect("a size");
    let before = capacity();
    assert_eq!(api.post("/servers/1025/grow", json!({"size": 320 * MIB})).expect(200)["old_size"], 256 * MIB);
    poll("the server has the space", HANGS, || (capacity() > before).then_some(()));
    assert!(api.post("/servers/1025/grow", json!({"size": MIB})).expect_problem(409, "refused").contains("shrink"));

    let journal = |body: Value| api.put("/servers/1025/journal", body);
    journal(json!({"directory": "ssd", "size": 64 * MIB})).expect_problem(400, "invalid");
    journal(json!({"directory": site.path("ssd"), "size": 1})).expect_problem(400, "invalid");
    let added = journal(json!({"directory": site.path("ssd"), "size": 64 * MIB})).expect(200);
    let file = std::path::PathBuf::from(added["path"].as_str().expect("a path"));
    assert!(file.starts_with(site.path("ssd")) && file.exists());
    api.delete("/servers/1025/journal").expect(204);
    assert!(!file.exists());

    for body in [json!({}), json!({"rack": "a\nb"})] {
        api.patch("/servers/1025/location", body).expect_problem(400, "invalid");
    }
    api.patch("/servers/1025/location", json!({"rack": "A1", "room": "hall"})).expect(200);
    let location = api.patch("/servers/1025/location", json!({"room": ""})).expect(200);
    assert_eq!(location, json!({"rack": "A1", "row": "", "room": "", "site": ""}));
    site.node.stop("cs");
    site.node.run("cs", "cs");
    site.node.wait_for("it is in its rack", |stat| stat["cs"][0]["rack"] == "A1");

    let host = site.node.json(&["stat"])["cs"][0]["host_id"].clone();
    let new = json!({"host": host, "port": crate::nbd::free_port(), "little_space": true});
    let done = api.post("/metadata-servers", new.clone()).expect(200);
    assert!(done["steps"][0].to_string().contains("create a metadata server"), "{done}");
    site.node.start("mds2", &["mds", "run", "-r", "etc/state/hand/mds"]);
    site.node.wait_for("it votes", |stat| voters(stat) == 2);
    assert_eq!(api.post("/metadata-servers", new).expect(200)["steps"], json!([]), "the host has one");
}

#[test]
fn a_host_becomes_an_ha_node_through_the_api_only_with_its_consent() {
    let mut site = Site::new();
    site.start_agent();
    let api = site.api.clone();
    let host = site.node.json(&["stat"])["cs"][0]["host_id"].clone();
    let path = format!("/hosts/{}/ha-node", host.as_str().expect("an id"));
    let nodes = || api.get("/ha").expect(200)["nodes"].clone();
    assert!(api.put(&path, json!({})).expect_problem(409, "refused").contains("run `cairn ha join` there"));
    assert_eq!(nodes(), json!([]));

    site.node.done(&["ha", "join", "--name", "first"]);
    api.with_role("operator").put(&path, json!({})).expect_problem(403, "forbidden");
    api.put(&path, json!({"interfaces": ["lo"]})).expect_problem(400, "invalid");
    let uri = json!({"migration_uri": "qemu+ssh://first/system"});
    assert!(api.put(&path, uri).expect_problem(409, "refused").contains("allows no libvirt"));
    api.put(&path, json!({"spare": true})).expect(200);
    assert_eq!(nodes()[0]["spare"], true);
    api.delete("/ha/nodes/first").expect(204);
    assert_eq!(api.put(&path, json!({})).expect(200)["steps"], json!(["join high availability as first"]));
    assert_eq!((&nodes()[0]["name"], &nodes()[0]["spare"]), (&json!("first"), &json!(false)));
}

#[test]
#[ignore = "soak"]
fn an_administrator_upgrades_stops_and_starts_the_cluster_in_the_console() {
    needs!("node", "chromium");
    if !crate::console::has_packages() {
        return;
    }
    let mut site = Site::new();
    site.start_agent();
    site.start_client();
    std::fs::write(site.path("secret"), [7; 32]).expect("write a secret");
    site.node.done(&["key", "create", "spare", "--file", &site.path("secret")]);
    site.node.wait_for("it is healthy", |stat| stat["health"] == "healthy");
    let mut node = Command::new("node");
    let root = site.scratch.path().to_owned();
    let inherited = std::env::var("PATH").unwrap_or_default();
    node.arg("tests/lifecycle.js")
        .current_dir(crate::console::web())
        .env("PATH", format!("{}:{inherited}", process::binary().parent().expect("a directory").display()))
        .env("CHROMIUM", process::find_tool("chromium").expect("it was found above"))
        .env("CAIRN_CONFIG_DIR", root.join("etc"))
        .env("CAIRN_TEST_LOGIN", format!("{}/maintenance#token={}", site.api.url, site.token));
    process::die_with_test(&mut node, libc::SIGTERM);
    let helper = std::thread::Builder::new().spawn(move || {
        (0..2).for_each(|_| answer(&root, "list_outdated", json!({"units": ["<b>first"], "attachments": ["mount"]})));
        answer(&root, "restart", json!({}));
    });
    process::run(&mut node, HANGS).must_succeed("lifecycle.js");
    helper.expect("start a thread").join().expect("it has answered");
    for (operation, state) in [("upgrade", "succeeded"), ("stop", "failed"), ("start", "succeeded")] {
        site.run_in(operation, state);
    }
    assert!(site.api.list("/keys").is_empty());
}
