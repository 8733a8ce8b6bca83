//! The page for Prometheus, checked by the stock tools.

use cairn_tests::api::Api;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{self, HANGS, poll};
use serde_json::{Value, json};
use std::process::{Command, Stdio};

#[test]
fn the_page_passes_promtool_and_a_limited_token_sees_only_its_volumes() {
    let cluster = Cluster::shared();
    let api = Api::of(&cluster);
    let name = r#"metrics "a\b" é"#;
    api.post("/volumes", json!({"name": name, "size": 1 << 20, "tags": {"owner": "metrics"}})).expect(201);
    api.post("/volumes", json!({"name": "metrics-other", "size": 1 << 20})).expect(201);
    let handle = cairn_service::Handle::spawn(cluster.client_config()).expect("connect");
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    let id = cluster.json(&["volume", "info", name]).expect("info")["id"].as_u64().expect("an id");
    runtime.block_on(async {
        let volume = handle.open(cairn_wire::mds::layers::ChainOf::Volume(cairn_types::VolumeId(id)), true).await;
        volume.expect("open").run(cairn_env::block::BlockOp::Read { offset: 0, len: 512 }).await.expect("read");
    });
    let viewer = api.with_role("viewer");
    let series = r#"cairn_volume_io_bytes_total{volume="metrics \"a\\b\" é""#;
    let has_read = |page: &String| page.lines().any(|it| it.starts_with(series) && it.ends_with("op=\"read\"} 512.0"));
    let page = poll("the volume is on the page", HANGS, || {
        let page = Some(viewer.get_root("/metrics").text).filter(has_read)?;
        let has = |scope: &&str| page.contains(&format!("\ncairn_{scope}_latency_seconds_bucket{{"));
        ["cluster", "host", "disk", "client", "mds"].iter().all(has).then_some(page)
    });
    assert!(page.contains("volume=\"metrics-other\"") && page.contains("\ncairn_cluster_reachable 1.0\n"));
    if process::have_tools(&["promtool"]) {
        let checked = process::run_with_input(Command::new("promtool").args(["check", "metrics"]), &page, HANGS);
        assert_eq!((checked.code, checked.text().trim()), (0, ""));
    }

    let token = api.post("/tokens", json!({"name": "metrics", "role": "viewer", "tag": "owner=metrics"})).expect(201);
    let limited = api.with_token(token["token"].as_str().expect("a token"));
    limited.get("/metrics/current").expect(403);
    let page =
        poll("the limited token sees its volume", HANGS, || Some(limited.get_root("/metrics").text).filter(has_read));
    let mut series = page.lines().filter(|line| !line.starts_with('#') && !line.contains("reachable"));
    assert!(series.all(|line| line.contains(&format!("volume_id=\"{id}\"")) || line.contains("omitted")), "{page}");
    assert_eq!(api.anonymous().get_root("/metrics").status, 401);
    handle.shutdown().expect("close");
}

#[test]
#[ignore = "soak"]
fn every_query_of_the_dashboard_has_an_answer_in_a_real_prometheus() {
    if !process::have_tools(&["prometheus", "promtool"]) {
        return;
    }
    let cluster = Cluster::start(HANGS);
    cluster.cairn(&["project", "create", "acme", "--quota", "100G"]).must_succeed("project create");
    cluster.cairn(&["volume", "set", "demo", "tag.cairn.project=acme"]).must_succeed("volume set");
    let api = Api::of(&cluster);
    let listen = format!("127.0.0.1:{}", cairn_testkit::reserve_port());
    let target = api.url.trim_start_matches("http://");
    let job = json!({"job_name": "cairn", "scrape_interval": "1s", "authorization": {"credentials_file": cluster.dir().join("etc/api-token")},
        "static_configs": [{"targets": [target]}]});
    let config = cluster.beside("prometheus.yml");
    std::fs::write(&config, json!({"scrape_configs": [job]}).to_string()).expect("write the configuration");
    let mut command = Command::new("prometheus");
    command.arg("--config.file").arg(config).arg("--storage.tsdb.path").arg(cluster.beside("tsdb"));
    command.args(["--web.listen-address", &listen]).stderr(Stdio::null());
    process::die_with_test(&mut command, libc::SIGKILL);
    let mut prometheus = command.spawn().expect("start prometheus");

    let dashboard: Value =
        serde_json::from_str(include_str!("../../../../packaging/grafana/cairn.json")).expect("JSON");
    let panels = dashboard["panels"].as_array().expect("panels");
    let queries: Vec<&Value> = panels.iter().filter_map(|panel| panel["targets"].as_array()).flatten().collect();
    assert!(queries.len() > 30);
    let mut nbd = cluster.nbd();
    for query in queries {
        let query =
            query["expr"].as_str().expect("a query").replace("$instance", target).replace("$__rate_interval", "1m");
        poll(&query, HANGS, || {
            nbd.write_at(&[1; 4096], 0).expect("write");
            let words = ["query", "instant", &format!("http://{listen}"), &query];
            let answer = process::run(Command::new("promtool").args(words), HANGS);
            answer.stdout.lines().any(|line| line.contains(" => ") && !line.contains("NaN")).then_some(())
        });
    }
    prometheus.kill().and_then(|()| prometheus.wait()).expect("stop prometheus");
}
