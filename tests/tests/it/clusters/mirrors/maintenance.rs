//! Mirrors while their cluster is stopped or upgraded.

use super::{Site, Sites, read};
use cairn_client::LocalClient;
use cairn_service::{Batch, Handle, Record, Store};
use cairn_tests::cluster::client_config;
use cairn_tests::process::{HANGS, poll};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

const REQUESTS: &str = "hosts/requests/";

#[derive(Serialize, Deserialize)]
struct Json(Value);

impl Record for Json {}

fn with_store<T>(site: &Site<'_>, work: impl AsyncFnOnce(Store) -> T) -> T {
    let connected = async {
        let client = LocalClient::connect(client_config(&site.root.join("etc"), &site.name)).await.expect("connect");
        let outcome = work(Handle::attach(&client, &cairn_export::attach(&client)).store()).await;
        client.close().await.expect("close");
        outcome
    };
    cairn_env_real::block_on_local(connected).expect("a runtime")
}

/// The name of the open request for `cairn-upgrade@` that has this value in a field.
fn request(site: &Site<'_>, field: &str, value: &str) -> Option<String> {
    let requests = with_store(site, async |store| store.list::<Json>(REQUESTS).await.expect("list the requests"));
    requests.into_iter().find(|it| it.value.0[field] == value).map(|it| it.key[REQUESTS.len()..].to_owned())
}

/// Answers in the place of `cairn-upgrade@`, which needs systemd. The first host has these units, and the others none.
fn answer(site: &Site<'_>, request: &str, mut units: &[&str]) {
    let mut batch = Batch::new();
    let stat = site.json("stat");
    let own = client_config(&site.root.join("etc"), &site.name).host.to_string();
    let servers = stat["cs"].as_array().expect("a list").iter().map(|it| it["host_id"].as_str().expect("an id"));
    for (number, host) in std::collections::BTreeSet::from_iter(servers.chain([own.as_str()])).iter().enumerate() {
        let units = std::mem::take(&mut units);
        let release = env!("CARGO_PKG_VERSION");
        let reply = Json(json!({"host_id": host, "name": host, "release": release, "units": units}));
        batch = batch.put(format!("hosts/replies/{request}/{number}"), &reply);
    }
    with_store(site, async |store| store.commit(batch).await.expect("store the replies"));
}

fn mirror(site: &Site<'_>) {
    site.done("volume create vm 1M");
    site.done("replication create vm --to quickstart2 --mode sync");
    site.wait_for_mirror("primary", "in-sync", true);
}

#[test]
#[ignore = "soak"]
fn a_stop_that_fails_leaves_the_witness_enabled() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    mirror(&a);
    // No unit or hook stops the clients of this cluster.
    a.refused("cluster stop --yes --timeout 2", "the witness is enabled again");
    a.wait_for_mirror("primary", "in-sync", true);
}

#[test]
#[ignore = "soak"]
fn a_rolling_upgrade_restarts_no_further_unit_until_its_mirrors_are_in_sync_again() {
    let sites = Sites::start(2);
    let a = sites.site(1);
    let b = sites.site(2);
    mirror(&a);
    let upgrade = a.start("upgrade --rolling");
    let asked = |field, value| poll(value, HANGS, || request(&a, field, value));
    let says = |text| poll(text, HANGS, || read(&upgrade.1).contains(text).then_some(()));
    answer(&a, &asked("task", "list_outdated"), &["first", "second"]);
    let first = asked("unit", "first");
    b.signal("bridge", libc::SIGTERM);
    a.wait_for_state("vm", "quickstart2", "disconnected");
    answer(&a, &first, &["first"]);
    says("waiting: the mirror of vm is");
    assert_eq!(request(&a, "unit", "second"), None);
    let _bridge = b.start_bridge();
    let second = asked("unit", "second");
    assert_eq!(a.mirror()["state"], "in-sync");
    answer(&a, &second, &["second"]);
    says("nothing is left to finalize");
}
