//! Alerts, their delivery and `cairn explain`.

mod delivery;
mod prometheus;
mod services;
pub(crate) mod sinks;

use cairn_tests::api::Api;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{HANGS, poll};
use serde_json::{Value, json};
use sinks::{Sink, body, header};

fn done(cluster: &Cluster, line: &str) -> String {
    cluster.cairn(&line.split(' ').collect::<Vec<_>>()).must_succeed(line)
}

/// Gives these rules a short hold time, and keeps all others quiet however slow the machine is.
fn watch_only(api: &Api, rules: &[&str]) {
    for rule in api.get("/alerts/catalogue").expect(200)["items"].as_array().expect("a list") {
        let name = rule["name"].as_str().expect("a name");
        let seconds = if rules.contains(&name) { 1 } else { 86_400 };
        api.patch(&format!("/alerts/catalogue/{name}"), json!({"hold_seconds": seconds})).expect(200);
    }
}

fn wait_for_log(cluster: &Cluster, label: &str, text: &str) {
    let log = cluster.dir().join(format!("log/{label}.log"));
    poll(&format!("{label} logs `{text}`"), HANGS, || std::fs::read_to_string(&log).ok()?.contains(text).then_some(()));
}

/// The id of the chunk server in a directory of the quickstart.
fn server_id(cluster: &Cluster, label: &str) -> u64 {
    let is_it = |cs: &&Value| cs["repository"].as_str().is_some_and(|directory| directory.ends_with(label));
    cluster.stat()["cs"].as_array().and_then(|all| all.iter().find(is_it)?["id"].as_u64()).expect("the server exists")
}

fn wait_for_alert(api: &Api, id: &str) -> Value {
    let find = |list: Value| list["items"].as_array()?.iter().find(|alert| alert["id"] == id).cloned();
    poll(&format!("{id} is raised"), HANGS, || {
        Some(api.get("/alerts")).filter(|it| it.status == 200).and_then(|it| find(it.json()))
    })
}

fn wait_for_end(api: &Api, id: &str) {
    poll(&format!("{id} ends"), HANGS, || api.list("/alerts").iter().all(|alert| alert["id"] != id).then_some(()));
}

/// Checks that an alert and then its OK have arrived, once each. A stalled machine may cause further pairs.
fn assert_alert_then_ok(sink: &Sink, about: &str, summary: &str) {
    let messages = sink.wait_for(2, about);
    for (index, message) in messages.iter().enumerate() {
        assert_eq!(
            message.contains(&format!("Resolved: {summary}")) || is_ok_webhook(message, about),
            index % 2 == 1,
            "{messages:#?}"
        );
    }
}

fn is_ok_webhook(message: &str, id: &str) -> bool {
    let is_ok = |alert: &Value| alert["id"] == id && alert["severity"] == "ok";
    message.starts_with("POST") && body(message)["alerts"].as_array().is_some_and(|alerts| alerts.iter().any(is_ok))
}

#[test]
fn each_channel_hears_once_of_a_dead_chunk_server_and_of_its_return() {
    let mut cluster = Cluster::start(HANGS);
    wait_for_log(&cluster, "mgmt", "this instance evaluates and delivers alerts");
    let api = Api::start(&mut cluster, "mgmt2");
    watch_only(&api, &["chunk-server-down", "recovery-hold"]);
    done(&cluster, "set-config mds.wd.offline_tout=1d");
    let mail = Sink::smtp();
    let slack = Sink::http(&[]);
    let hook = Sink::http(&[]);
    let flaky = Sink::http(&[503]);
    let never_answers = std::net::TcpListener::bind("127.0.0.1:0").expect("listen");
    let addresses = "--from cairn@example.com --to ops@example.com";
    done(
        &cluster,
        &format!("alert channel add a-dead webhook --url http://{}", never_answers.local_addr().expect("bound")),
    );
    done(
        &cluster,
        &format!("alert channel add mail mail --server 127.0.0.1 --port {} --security none {addresses}", mail.port),
    );
    for (name, kind, sink) in [("slack", "slack", &slack), ("hook", "webhook", &hook), ("flaky", "webhook", &flaky)] {
        api.post("/channels", json!({"name": name, "kind": kind, "url": sink.url()})).expect(201);
    }
    let first = server_id(&cluster, "cs1");
    let second = server_id(&cluster, "cs2");
    let id = format!("chunk-server-down:{first}");
    let sinks = [&mail, &slack, &hook];

    cluster.kill("cs1");
    let alert = wait_for_alert(&api, &id);
    let cause = alert["explanation"]["cause"].as_str().expect("a cause");
    for sink in sinks {
        assert!(sink.wait_for(1, &id)[0].contains(&format!("cairn -c quickstart disk replace {first} ")));
    }
    assert!(header(&mail.containing(&id)[0], "subject").is_some_and(|it| it.starts_with("[WARNING] quickstart: CS#")));
    let attempts = flaky.wait_for(2, &id);
    assert_eq!(header(&attempts[0], "idempotency-key").expect("a key"), body(&attempts[1])["id"]);
    let since = cause.split(". ").next().expect("a sentence");
    assert!(done(&cluster, &format!("explain {first}")).contains(since));
    assert!(api.get(&format!("/explain?thing={id}")).text.contains(since));

    // The leader dies after it has recorded its messages. The other instance sends only the OK.
    poll("the deliveries are recorded", HANGS, || {
        let is_settled =
            |it: &Value| it["name"] == "a-dead" || (it["sending"] == false && it["last_delivery"].is_u64());
        cluster.json(&["alert", "channel", "list"])?.as_array()?.iter().all(is_settled).then_some(())
    });
    cluster.kill("mgmt");
    wait_for_log(&cluster, "mgmt2", "this instance evaluates and delivers alerts");
    cluster.restart("cs1");
    sinks.iter().for_each(|sink| assert_alert_then_ok(sink, &id, &format!("CS#{first}")));

    // A message has all that a channel has yet to hear, so a later one shows that the silenced alert was held back.
    let silenced = format!("chunk-server-down:{second}");
    let silence = api.post("/silences", json!({"subject": second.to_string(), "duration_seconds": 86_400})).expect(201);
    let before = sinks.map(|sink| sink.containing(&silenced).len());
    cluster.kill("cs2");
    assert_eq!(wait_for_alert(&api, &silenced)["silenced"], true);
    done(&cluster, "set-config mds.recovery.hold=1");
    sinks.iter().for_each(|sink| drop(sink.wait_for(1, "recovery-hold")));
    assert_eq!(sinks.map(|sink| sink.containing(&silenced).len()), before);
    done(&cluster, &format!("alert unsilence {}", silence["id"].as_str().expect("an id")));
    hook.wait_for(before[2] + 1, &silenced);

    assert!(cluster.stop_by_hand("mgmt2").success());
    let list =
        poll("no instance leads", HANGS, || cluster.json(&["alert", "list"]).filter(|it| it["monitored"] == false));
    assert!(list["alerts"].as_array().expect("a list").iter().any(|alert| alert["id"] == silenced), "{list}");
}

#[test]
fn buckets_targets_and_subsystems_without_a_gateway_raise_alerts() {
    const RULES: [&str; 3] = ["iscsi-gateway-missing", "nvme-gateway-missing", "s3-gateway-missing"];
    let mut cluster = Cluster::start(HANGS);
    let api = Api::of(&cluster);
    watch_only(&api, &RULES);
    let expect = |rules: &[&str]| {
        poll(&format!("the alerts are {rules:?}"), HANGS, || {
            let list = api.get("/alerts").expect(200);
            let mut ids: Vec<&str> = list["items"].as_array()?.iter().filter_map(|it| it["id"].as_str()).collect();
            ids.sort_unstable();
            (ids == rules).then_some(())
        });
    };
    let serve = |cluster: &mut Cluster, protocol: &str| {
        cluster.run_by_hand(
            protocol,
            &[protocol, "serve", "--listen", &format!("127.0.0.1:{}", cairn_testkit::reserve_port())],
        );
    };
    for line in ["iscsi create -n db", "nvme create db"] {
        done(&cluster, line);
    }
    assert!(!done(&cluster, "explain").contains("gateway"), "nothing is started, and there is no bucket");
    let s3 = crate::s3::S3::first(&mut cluster);
    s3.put("/anns", "").ok();
    for line in ["iscsi start -t db", "nvme start db"] {
        done(&cluster, line);
    }
    expect(&RULES[..2]);
    assert_eq!(wait_for_alert(&api, RULES[0])["summary"], "No gateway serves 1 iSCSI target");
    serve(&mut cluster, "iscsi");
    serve(&mut cluster, "nvme");
    assert!(cluster.stop_by_hand("s3").success());
    expect(&RULES[2..]);
    serve(&mut cluster, "s3");
    done(&cluster, "iscsi set -t db -a 127.0.0.2");
    assert!(cluster.stop_by_hand("nvme").success());
    expect(&RULES[..2]);
}

#[test]
fn a_lost_quorum_is_reported_once_and_explained() {
    let mut cluster = Cluster::start_with_quorum(HANGS);
    let api = Api::of(&cluster);
    let hook = Sink::http(&[]);
    watch_only(&api, &["metadata-unavailable"]);
    api.post("/channels", json!({"name": "hook", "kind": "webhook", "url": hook.url()})).expect(201);
    Api::start(&mut cluster, "mgmt2");
    ["mgmt", "mgmt2"].iter().for_each(|it| wait_for_log(&cluster, it, "alert channels: 1, management instances: 2"));

    cluster.kill("mds1");
    cluster.kill("mds2");
    let mut explain = cluster.command(cairn_tests::process::binary());
    let explained = cairn_tests::process::run(explain.args(["explain", "demo"]), HANGS);
    assert_eq!(explained.code, 3, "{}", explained.text());
    assert!(explained.stdout.contains("systemctl start cairn-mdsd.target"), "{}", explained.text());
    assert_eq!(body(&hook.wait_for(1, "metadata-unavailable")[0])["severity"], "super_critical");
    cluster.restart("mds1");
    assert_alert_then_ok(&hook, "metadata-unavailable", "The metadata servers");
}

#[test]
fn channels_keep_their_secrets_and_follow_no_redirect() {
    let cluster = Cluster::shared();
    let sink = Sink::http(&[307]);
    let api = Api::of(&cluster);
    let channel = json!({"name": "quiet", "kind": "webhook", "enabled": false, "url": sink.url(), "token": "SECRET"});
    api.with_role("operator").post("/channels", channel.clone()).expect(403);
    let mut shown = api.post("/channels", channel.clone()).expect(201).to_string();
    api.post("/channels", channel).expect(409);
    let redirected = cluster.cairn(&["alert", "channel", "test", "quiet"]);
    redirected.must_fail("a test that is redirected", 1, "redirects are not followed");
    assert_eq!(api.post("/channels/quiet/test", json!({})).expect(200)["delivered"], true);
    let requests = sink.containing("");
    assert!(requests.len() == 2 && requests.iter().all(|it| it.starts_with("POST /hook/SECRET ")), "{requests:?}");
    assert_eq!(header(&requests[1], "authorization"), Some("Bearer SECRET"));

    shown += &redirected.text();
    shown += &api.patch("/channels/quiet", json!({"min_severity": "critical"})).expect(200).to_string();
    shown += &api.get("/channels").expect(200).to_string();
    for line in ["alert channel list", "alert channel list -o json", "explain channel:quiet", "get-event -n 10000"] {
        shown += &done(&cluster, line);
    }
    assert!(!shown.contains("SECRET"), "{shown}");
    assert!(api.patch("/channels/quiet", json!({"enable": true})).text.contains("unknown field `enable`"));
    done(&cluster, "alert channel delete quiet");
    assert!(done(&cluster, "get-event --code API-1001 -n 10000").contains("cairn alert channel delete quiet"));
    api.delete("/channels/quiet").expect(404);
}

#[test]
fn explain_knows_each_kind_of_thing_and_the_api_says_the_same() {
    let cluster = Cluster::shared();
    let name = "it's $x";
    let api = Api::of(&cluster);
    cluster.cairn(&["volume", "create", name, "1M"]).must_succeed("create");
    cluster.cairn(&["volume", "set", name, "iops-limit=100"]).must_succeed("set");
    let explained = cluster.json(&["explain", name]).expect("explain the volume");
    assert_eq!(explained, api.get("/explain?thing=it%27s%20%24x").expect(200));
    let remedy = explained["findings"].as_array().and_then(|all| all.last()).expect("a finding")["commands"][0].clone();
    cluster.tool("bash", &["-c", remedy["command"].as_str().expect("a command")], HANGS);
    assert!(!cluster.cairn(&["explain", name]).must_succeed("explain").contains("IOPS"));

    for (thing, part) in [
        ("cluster", "Cluster quickstart is "),
        ("CS#1025", "CS#1025 on "),
        ("1", "MDS#1 at "),
        ("disk-errors", "Rule disk-errors: "),
        ("mds-1001", "The cluster was created."),
        ("demo", "Volume demo has "),
    ] {
        assert!(done(&cluster, &format!("explain {thing}")).contains(part), "{thing}");
    }
    cluster.cairn(&["explain", "job:999999"]).must_fail("an unknown job", 1, "is no server, host, volume, job");
    api.get("/explain?thing=CS%239999").expect(404);
    cluster.cairn(&["volume", "delete", name, "--no-trash", "--yes"]).must_succeed("delete");
}
