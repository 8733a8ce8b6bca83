//! Present figures and their history, through the API and the command line.

use cairn_tests::api::Api;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{HANGS, poll};
use serde_json::Value;

/// Writes to the demo volume until the history has a second with writes. Returns the query of that second.
fn second_with_writes(cluster: &Cluster, api: &Api) -> String {
    let mut nbd = cluster.nbd();
    poll("the history shows writes", HANGS, || {
        nbd.write_at(&[1; 8192], 0).expect("write");
        let graph = api.get("/metrics/history?scope=volume&id=demo&points=2000&from=0&to=0").expect(200);
        assert_eq!(graph["series"]["write_iops"][0], Value::Null);
        let reply = api.get("/metrics/current?scope=volume&id=demo");
        let item = &reply.json()["items"][0];
        let time = item["time"].as_u64().filter(|_| item["write_iops"].as_f64() > Some(0.0))?;
        Some(format!("/metrics/history?scope=volume&id=demo&from={time}&to={time}"))
            .filter(|query| bytes_per_write(&api.get(query).expect(200)).is_some())
    })
}

fn bytes_per_write(graph: &Value) -> Option<f64> {
    let value = |name: &str| graph["series"][name][0].as_f64();
    Some((value("write_bytes_per_s")? / value("write_iops")?).round())
}

#[test]
fn history_survives_a_restart_and_its_volume_stays_out_of_sight() {
    let mut cluster = Cluster::start(HANGS);
    cluster.cairn(&["metrics", "retention", "--space", "1M"]).must_fail("too little", 2, "history takes 16");
    cluster.cairn(&["metrics", "retention", "--space", "16M"]).must_succeed("retention");
    let api = Api::of(&cluster);
    let query = second_with_writes(&cluster, &api);
    let before = api.get(&query).expect(200);
    assert_eq!(bytes_per_write(&before), Some(8192.0), "{before}");
    // The command line shows only what is stored.
    poll("the second is stored", HANGS, || {
        let graph = cluster.json(&["metrics", "history", "volume", "demo", "--last", "30m", "--points", "2000"])?;
        let at = graph["times"].as_array()?.iter().position(|time| *time == before["times"][0])?;
        (graph["series"]["write_iops"][at].as_f64() > Some(0.0)).then_some(())
    });
    cluster.cairn(&["snapshot", "create", ".cairn-metrics", "s"]).must_fail("a snapshot", 1, "cannot have snapshots");

    cluster.stop();
    cluster.start_again();
    for api in [Api::of(&cluster), Api::start(&mut cluster, "mgmt2")] {
        assert_eq!(
            poll("it is readable", HANGS, || Some(api.get(&query).expect(200)).filter(|it| it["complete"] == true)),
            before
        );
        let volumes = api.get("/volumes").expect(200);
        assert_eq!(volumes["items"].as_array().map(Vec::len), Some(1), "{volumes}");
        assert_eq!(api.get("/metrics/forecast").expect(200)["full_at"], Value::Null);
    }
    let stored =
        cluster.json(&["metrics", "history", "volume", "demo", "--last", "30m", "--points", "1"]).expect("history");
    assert!(
        stored["series"]["write_iops"].as_array().expect("a list").iter().any(|it| it.as_f64() > Some(0.0)),
        "{stored}"
    );
    cluster.cairn(&["volume", "info", ".cairn-metrics"]).must_succeed("it exists");
    assert!(!cluster.cairn(&["volume", "list"]).must_succeed("list").contains("metrics"));
    assert_eq!(cluster.stat()["volumes"], 1);
}

#[test]
#[ignore = "soak"]
fn another_instance_stores_what_a_killed_writer_had_not() {
    let mut cluster = Cluster::start(HANGS);
    let is_led = |cluster: &Cluster| cluster.cairn(&["volume", "info", ".cairn-metrics"]).code == 0;
    cluster.cairn(&["metrics", "retention", "--space", "16M"]).must_succeed("retention");
    poll("the first instance writes", HANGS, || is_led(&cluster).then_some(()));
    let second = Api::start(&mut cluster, "mgmt2");
    poll("it has figures", HANGS, || (second.get("/metrics/current").status == 200).then_some(()));
    cluster.kill("mgmt");
    second_with_writes(&cluster, &second);
    // The command line has no memory of its own.
    poll("the second instance has stored it", HANGS, || {
        let graph = cluster.json(&["metrics", "history", "volume", "demo", "--points", "600"])?;
        graph["series"]["write_iops"].as_array()?.iter().any(|iops| iops.as_f64() > Some(0.0)).then_some(())
    });
}

#[test]
fn figures_are_streamed_and_bad_queries_are_refused() {
    let cluster = Cluster::shared();
    let api = Api::of(&cluster).with_role("viewer");
    // There are no figures while the last collection in the background was late.
    let current = |query: &str| {
        let route = format!("/metrics/current?{query}");
        poll("figures are collected", HANGS, || Some(api.get(&route)).filter(|reply| reply.status != 503))
    };
    let disks = current("scope=disk").expect(200);
    assert_eq!(disks["items"].as_array().map(Vec::len), Some(4), "{disks}");
    assert_eq!(disks["items"][0]["take_overs"], Value::Null);
    poll("a metadata server reports its take-overs", HANGS, || {
        current("scope=mds").expect(200)["items"][0]["take_overs"].as_u64()
    });
    let id = disks["items"][0]["id"].as_str().expect("an id");
    let mut stream = api.stream(&format!("/metrics/stream?scope=disk&id={id}"));
    let first = stream.next_event().expect("an event").data;
    let second = stream.next_event().expect("an event").data;
    assert_eq!(
        (&first["id"], &second["capacity_bytes"]),
        (&disks["items"][0]["id"], &disks["items"][0]["capacity_bytes"])
    );
    current("scope=disk&id=7").expect(404);
    for (query, status) in [
        ("current?scope=rack", 400),
        ("stream?scope=volume&id=none", 404),
        ("history?scope=disk", 400),
        ("history?scope=disk&id=x", 400),
        ("history?from=2&to=1", 400),
        ("history?points=0", 400),
        ("history?from=0&to=18446744073709551615", 200),
    ] {
        api.get(&format!("/metrics/{query}")).expect(status);
    }
}
