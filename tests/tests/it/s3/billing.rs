//! The monthly usage of volumes and of S3, the limits of users, and the access log.

use super::*;
use cairn_admin::billing::VOLUMES;
use cairn_objects::billing::traffic::{Traffic, TrafficWriter};
use cairn_objects::billing::{self, BUCKETS, Month, Sampler, Source};
use cairn_service::{Handle, Local, operation};
use cairn_tests::api::Api;
use cairn_tests::process::now;
use cairn_types::Timestamp;
use serde_json::json;
use std::io::Write;
use std::time::Duration;

const MIB: u64 = 1 << 20;
const FLOOD_COUNT: u64 = 100;
const HALF_HOUR: Duration = Duration::from_secs(1800);

fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime").block_on(work)
}

fn done(cluster: &Cluster, line: &str) -> String {
    cluster.cairn(&Vec::from_iter(line.split(' '))).must_succeed(line)
}

fn usage(cluster: &Cluster, options: &str) -> Value {
    done(cluster, &format!("usage -o json --month {options}")).parse().expect("JSON")
}

fn columns(usage: &Value, fields: &str) -> Value {
    let cells = |row: &Value| Value::from_iter(fields.split(' ').map(|field| row[field].clone()));
    usage["rows"].as_array().expect("rows").iter().map(cells).collect()
}

fn february() -> Month {
    Month::parse("2020-02", Timestamp::default()).expect("a month")
}

/// Two new samplers work at once. Returns the lines that they have written.
fn sample(handle: &Handle, source: Source, time: Timestamp) -> usize {
    let work = handle.run(async move |local: Local| {
        let mut one = Sampler::new(source, &local);
        let mut other = Sampler::new(source, &local);
        let written = match tokio::join!(one.sample(time), other.sample(time)) {
            (Ok(first), Ok(second)) => first + second,
            (first, second) => first.or(second)?,
        };
        one.expire().await?;
        Ok::<_, operation::Error>(written)
    });
    block_on(work).expect("take a sample")
}

fn check_volumes(cluster: &Cluster, handle: &Handle, api: &Api) {
    let sample_at = |step: u32| sample(handle, VOLUMES, february().start() - HALF_HOUR / 2 + HALF_HOUR * step);
    done(cluster, "volume create vm 4M --tag customer=red");
    sample_at(0);
    sample_at(1);
    assert_eq!(sample_at(2), 0, "what has not changed is not written");
    api.post("/volumes/vm/resize", json!({"size": 8 * MIB})).expect(200);
    api.patch("/volumes/vm", json!({"name": "=1+1"})).expect(200);
    assert_eq!(sample_at(3), 1);
    api.patch("/volumes/=1+1", json!({"tags": {"customer": "blue"}})).expect(200);
    sample_at(4);
    done(cluster, "volume delete =1+1 --trash --yes");
    done(cluster, "volume create =1+1 2M --tag customer=red");
    sample_at(5);
    api.delete("/volumes/=1+1?trash=false").expect(204);
    sample_at(6);
    sample_at(20);

    let of = |customer: &str| {
        let new = json!({"name": customer, "role": "viewer", "tag": format!("customer={customer}")});
        api.with_token(api.post("/tokens", new).expect(201)["token"].as_str().expect("a token"))
    };
    let rows = |api: &Api, query: &str| {
        let usage = api.get(&format!("/usage/monthly?{query}")).expect(200);
        let mut rows = columns(&usage, "name in_trash provisioned_byte_hours");
        rows.as_array_mut().expect("rows").sort_by_key(Value::to_string);
        rows
    };
    let mib = MIB as f64;
    let red = of("red");
    assert_eq!(rows(&red, "month=2020-01"), json!([["vm", false, mib]]));
    assert_eq!(rows(&red, "month=2020-02"), json!([["=1+1", false, mib], ["=1+1", false, 9.0 * mib]]));
    assert_eq!(rows(&red, "month=2020-02&by=tier"), json!([[null, false, 10.0 * mib]]));
    assert_eq!(rows(&of("blue"), "month=2020-02"), json!([["=1+1", false, 4.0 * mib], ["=1+1", true, 4.0 * mib]]));
    red.get("/usage/monthly?by=user").expect_problem(403, "forbidden");
    for query in ["month=2020-13", "month=2400-01", "by=tag", "by=colour", "by=user&tag=customer"] {
        api.get(&format!("/usage/monthly?{query}")).expect_problem(400, "invalid");
    }

    let csv = cluster.cairn(&["usage", "--month", "2020-02", "--tag", "customer", "--csv"]);
    assert!(csv.stdout.contains("\n2020-02,\"red\",0,false,10485760,0,0,2.7500,693.2500\r\n"), "{}", csv.text());
    assert!(csv.stderr.contains("693.25 hours of 2020-02 have no samples"), "{}", csv.stderr);
    assert!(csv.stdout.starts_with("month,"), "{}", csv.text());
    done(cluster, "volume create accents 1M --tag customer=Müller");
    sample_at(21);
    sample_at(22);
    let csv = cluster.cairn(&["usage", "--month", "2020-02", "--tag", "customer", "--csv"]);
    assert!(csv.stdout.starts_with("\u{feff}month,") && csv.stdout.contains("\"Müller\""), "{}", csv.text());
    assert!(red.get("/usage/monthly/csv?month=2020-02").text.contains("\n2020-02,\"'=1+1\","));

    for months in 1..=36 {
        sample(handle, VOLUMES, february().plus(months).start());
    }
    assert!(api.get("/usage/monthly?month=2020-01").expect_problem(404, "not_found").contains("expired"));
    assert!(block_on(handle.store().list::<Traffic>("usage/volumes/2020-01/")).expect("no line is left").is_empty());
    assert_eq!(rows(&red, "month=2020-02&by=tier"), json!([[null, false, 10.0 * mib]]));
}

/// A clone stands for a writer that did not get the answers to its commits.
fn check_that_traffic_is_added_once(cluster: &Cluster, handle: &Handle) {
    let [mut one, mut other] = [1, 10].map(|count| {
        let traffic = |user: u32| Traffic { item: billing::item(None, &user.to_string(), "u"), counts: [count; 6] };
        let mut writer = TrafficWriter::new(handle.store());
        writer.stage(february().plus(1), (0..70).map(traffic).collect());
        writer
    });
    let mut early_repeat = one.clone();
    let mut late_repeat = other.clone();
    block_on(async { tokio::try_join!(one.flush(), early_repeat.flush(), other.flush()) }).expect("flush");
    block_on(late_repeat.flush()).expect("flush");
    assert_eq!(columns(&usage(cluster, "2020-03 --by user"), "sent_bytes"), json!(vec![[11]; 70]));
}

/// Only upper bounds, which hold on a machine of any speed.
fn check_limits(cluster: &Cluster, gateways: [&S3; 2]) {
    let key = cluster.json(&["s3", "user", "create", "bob"]).expect("create a user");
    let bob = gateways.map(|gateway| gateway.with_key(&key));
    bob[0].put("/limited", "").ok();
    cluster.cairn(&["s3", "user", "set", "bob", "--bandwidth-limit", "512K"]).must_fail(
        "too low",
        2,
        "at least 1048576",
    );
    done(cluster, "s3 user set bob --bandwidth-limit 1M");
    let body = pattern(1, MIB as usize / 2);
    let begun = now();
    bob[0].put("/limited/a", &body).ok();
    assert!(bob[1].get("/limited/a").ok().body == body);
    assert!(now() - begun >= Duration::from_millis(740), "1 MiB takes a second, less the burst");

    done(cluster, "s3 user set bob --bandwidth-limit 0 --request-limit 10");
    let begun = now();
    for turn in 0..21 {
        bob[turn % 2].get("/limited").ok();
    }
    assert!(now() - begun >= Duration::from_millis(990), "they take two seconds, less the burst");

    done(cluster, "s3 user set bob --request-limit 1");
    overfill_queue(&bob[0]);
    done(cluster, "s3 user set bob --request-limit 0");
    bob[1].get("/limited").ok();
}

/// Sends more requests than may wait, until one is refused, and abandons the others.
fn overfill_queue(s3: &S3) {
    let headers = s3.sign("GET", "/limited", &[], now_ms());
    let headers = String::from_iter(headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")));
    let send = |_| {
        let mut stream = std::net::TcpStream::connect(&s3.host).expect("connect");
        stream.write_all(format!("GET /limited HTTP/1.1\r\n{headers}\r\n").as_bytes()).expect("send");
        stream.set_nonblocking(true).expect("set the mode");
        stream
    };
    let streams = Vec::from_iter((0..FLOOD_COUNT).map(send));
    poll("a request is refused", HANGS, || {
        let mut start = [0; 12];
        streams.iter().any(|stream| stream.peek(&mut start).is_ok() && start == *b"HTTP/1.1 503").then_some(())
    });
}

fn check_s3(cluster: &mut Cluster, handle: &Handle) {
    let log = cluster.beside("access.log");
    let ann = S3::first_with(cluster, &["--access-log-file", log.to_str().expect("UTF-8")]);
    let second = ann.start(cluster, "s3-second", &["--access-log-file", "/dev/full"]);
    ann.put("/billed", "").ok();
    done(cluster, "s3 set --access-log on");
    second.put("/billed/a", [7; 1000]).ok();
    let query = ann.signer.as_ref().expect("a key").presign(&ann.host, "/billed/a", &[], 3600, now_ms());
    ann.anonymous().get(&format!("/billed/a?{query}")).ok();
    ann.anonymous().get("/billed/a").fails(403, "AccessDenied");
    second.put("/logged", "").ok();
    let objects = "<Object><Key>tax-amz-1</Key></Object><Object><Key>b</Key><ETag>other</ETag></Object>";
    ann.send("POST", "/logged?delete", &[], format!("<Delete>{objects}</Delete>")).ok();
    second.delete("/logged").ok();
    done(cluster, "s3 set --access-log off");
    poll("the size is published", HANGS, || {
        (cluster.json(&["s3", "bucket", "show", "billed"])?["usage"]["bytes"] == 1000).then_some(())
    });
    sample(handle, BUCKETS, february().start());
    second.delete("/billed/a").ok();
    ann.delete("/billed").ok();
    sample(handle, BUCKETS, february().start() + HALF_HOUR);
    let stored = columns(&usage(cluster, "2020-02 --by bucket"), "name user stored_byte_hours stored_bytes");
    assert_eq!(stored, json!([["billed", "ann", 500.0, 0]]));

    check_limits(cluster, [&ann, &second]);
    assert!(cluster.stop_by_hand("s3-second").success() && cluster.stop_by_hand("s3").success());
    // The test may run across the end of a month.
    let months = ["current", "last"].map(|month| usage(cluster, &format!("{month} --by bucket")));
    let sum = |bucket: &str, field: &str| -> u64 {
        let rows = months.iter().flat_map(|usage| usage["rows"].as_array().expect("rows"));
        rows.filter(|row| row["name"] == bucket).map(|row| row[field].as_u64().expect(field)).sum()
    };
    let fields = ["read_requests", "write_requests", "delete_requests", "received_bytes", "sent_bytes"];
    assert_eq!(fields.map(|field| sum("billed", field)), [1, 1, 2, 1000, 1000]);
    assert!((1..=FLOOD_COUNT - 30).contains(&sum("limited", "throttled_requests")), "30 requests may wait");

    let text = std::fs::read_to_string(log).expect("read the log");
    let mut lines: Vec<Value> = text.lines().map(|line| line.parse().expect("JSON")).collect();
    lines.sort_by_key(|line| (line["bucket"].to_string(), line["status"].as_u64()));
    let deletion = lines.pop().expect("a line");
    assert_eq!(deletion["access_key"], ann.signer.as_ref().expect("a key").access_key);
    let objects = columns(&json!({"rows": deletion["objects"]}), "key outcome");
    assert_eq!(objects, json!([["tax-amz-1", "Deleted"], ["b", "NoSuchKey"]]));
    let logged = columns(&json!({"rows": lines}), "user bucket key query status");
    assert_eq!(logged, json!([["ann", "billed", "a", "", 200], ["", "billed", "a", "", 403]]));
    assert!(!text.contains(query.rsplit('=').next().expect("a signature")));
}

#[test]
fn usage_is_billed_once_to_whoever_had_it_and_limits_hold_over_all_gateways() {
    let mut cluster = Cluster::start(HANGS);
    // The test leads, so that only its own samples count.
    cluster.kill("agent");
    cluster.kill("mgmt");
    let handle = Handle::spawn(cluster.client_config()).expect("connect");
    let _leaderships = [VOLUMES, BUCKETS].map(|source| block_on(handle.lead(source.duty)).expect("lead"));
    block_on(handle.store().commit(cairn_service::Batch::new().delete("usage/heads/volumes"))).expect("start empty");
    let api = Api::start(&mut cluster, "mgmt-billing");
    check_volumes(&cluster, &handle, &api);
    check_that_traffic_is_added_once(&cluster, &handle);
    check_s3(&mut cluster, &handle);
    handle.shutdown().expect("close");
}

#[test]
#[ignore = "soak"]
fn the_services_record_usage_by_themselves_and_a_killed_gateway_leaves_its_counts() {
    let mut cluster = Cluster::start(HANGS);
    let ann = S3::first(&mut cluster);
    ann.put("/kept", "").ok();
    ann.put("/kept/a", [7; 100_000]).ok();
    let total = |by: &str, field: &str| usage(&cluster, &format!("current --by {by}"))["rows"][0][field].as_f64();
    poll("the traffic is recorded", HANGS, || total("user", "received_bytes").filter(|bytes| *bytes > 0.0));
    // The shard publishes it on a timer of its own, and no other gateway will.
    poll("the size is published", HANGS, || {
        (cluster.json(&["s3", "bucket", "show", "kept"])?["usage"]["bytes"] == 100_000).then_some(())
    });
    cluster.kill("s3");
    cluster.kill("agent");
    poll("the bucket accrues", HANGS, || total("user", "stored_byte_hours").filter(|sum| *sum > 0.0));
    poll("the volumes accrue", HANGS, || total("tier", "provisioned_byte_hours").filter(|sum| *sum > 0.0));
    assert_eq!(total("user", "received_bytes"), Some(100_000.0));
}
