//! Replication and events, through an outage of the destination, a split and the loss of a gateway.

use super::*;
use crate::alerts::sinks::{self, Sink};
use std::collections::{BTreeMap, BTreeSet};

const REPLICATION: &str = "<ReplicationConfiguration><Role></Role><Rule><ID>all</ID><Status>Enabled</Status>\
    <Filter><Prefix></Prefix></Filter><DeleteMarkerReplication><Status>Enabled</Status></DeleteMarkerReplication>\
    <Destination><Bucket>arn:aws:s3:::far</Bucket></Destination></Rule></ReplicationConfiguration>";
const NOTIFICATION: &str = "<NotificationConfiguration><QueueConfiguration><Id>keys</Id>\
    <Queue>arn:aws:sqs:us-east-1:1:hook</Queue><Event>s3:ObjectCreated:*</Event><Event>s3:ObjectRemoved:*</Event>\
    <Filter><S3Key><FilterRule><Name>prefix</Name><Value>k</Value></FilterRule></S3Key></Filter>\
    </QueueConfiguration></NotificationConfiguration>";
const KEYS: usize = 12;
const ODD_KEY: &str = "odd%20%2B%25%C3%A9//key";

fn store_existing_objects(s3: &S3) {
    s3.put("/data/empty", "").ok();
    let headers = [("content-type", "text/plain"), ("x-amz-meta-a", "b  c"), ("x-amz-tagging", "t=u%20v")];
    s3.send("PUT", &format!("/data/{ODD_KEY}"), &headers, "odd").ok();
    s3.send("PUT", "/data/sealed", &[("x-amz-server-side-encryption", "AES256")], pattern(1, (1 << 20) + 9)).ok();
    let upload = s3.send("POST", "/data/parts?uploads", &[], "").ok().all("UploadId").remove(0);
    let mut parts = String::new();
    for (number, size) in [(1, 5 << 20), (3, 100)] {
        let reply = s3.put(&format!("/data/parts?partNumber={number}&uploadId={upload}"), pattern(number, size)).ok();
        parts += &format!("<Part><PartNumber>{number}</PartNumber><ETag>{}</ETag></Part>", reply.header("etag"));
    }
    let document = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>");
    s3.send("POST", &format!("/data/parts?uploadId={upload}"), &[], document).ok();
}

/// Writes or deletes each key. `history` gets the size of each write, and none for a deletion.
fn change_keys(s3: &S3, round: usize, history: &mut BTreeMap<String, Vec<Option<u64>>>) {
    for n in 0..KEYS {
        let key = format!("k{n}");
        let size = (round == 1 || !(n + round).is_multiple_of(4)).then_some(3000 * round + n);
        match size {
            Some(size) => s3.put(&format!("/data/{key}"), pattern(size as u64, size)).ok(),
            None => s3.delete(&format!("/data/{key}")).ok(),
        };
        history.entry(key).or_default().push(size.map(|size| size as u64));
    }
}

/// The events of each key in the order of their first arrival, in which their sequencers must rise.
fn received(hook: &Sink) -> BTreeMap<String, Vec<Option<u64>>> {
    let mut history = BTreeMap::<String, Vec<Option<u64>>>::new();
    let mut seen = BTreeMap::<String, BTreeSet<String>>::new();
    // The first request was answered with an error.
    for request in hook.containing("Records").iter().skip(1) {
        let object = &sinks::body(request)["Records"][0]["s3"]["object"];
        let [key, sequencer] = ["key", "sequencer"].map(|name| object[name].as_str().expect(name).to_owned());
        let earlier = seen.entry(key.clone()).or_default();
        if earlier.insert(sequencer.clone()) {
            assert_eq!(earlier.last(), Some(&sequencer), "an event of {key} was overtaken");
            history.entry(key).or_default().push(object["size"].as_u64());
        }
    }
    history
}

fn await_equal_buckets(s3: &S3) {
    let listing = |bucket: &str| {
        let reply = s3.get(&format!("/{bucket}?list-type=2&encoding-type=url"));
        (reply.status == 200).then(|| (reply.all("Key"), reply.all("ETag")))
    };
    poll("the listings are equal", 2 * HANGS, || (listing("data")? == listing("copy")?).then_some(()));
    for key in
        listing("data").expect("a listing").0.iter().map(|key| if key.starts_with("odd") { ODD_KEY } else { key })
    {
        assert!(s3.get(&format!("/data/{key}")).ok().body == s3.get(&format!("/copy/{key}")).ok().body, "{key}");
    }
}

fn status(s3: &S3, target: &str) -> String {
    s3.send("HEAD", target, &[], "").ok().header("x-amz-replication-status").to_owned()
}

fn replication(cluster: &Cluster) -> Option<Value> {
    cluster.json(&["s3", "feed", "list"])?.as_array()?.iter().find(|feed| feed["endpoint"] == "far").cloned()
}

fn create_bucket_endpoint(cluster: &Cluster, s3: &S3, name: &str, place: &str, user: &str) {
    let signer = s3.signer.as_ref().expect("a key");
    let secret = cluster.beside("secret");
    std::fs::write(&secret, &signer.secret_key).expect("write the secret");
    let keys = format!("--access-key {} --secret-file {}", signer.access_key, secret.display());
    let line = format!("s3 endpoint create {name} bucket --url http://{place} --users {user} {keys}");
    cluster.cairn(&line.split(' ').collect::<Vec<_>>()).must_succeed(&line);
}

fn create_endpoints(cluster: &Cluster, s3: &S3, far: &str, hook: &Sink) {
    let signer = s3.signer.as_ref().expect("a key");
    let run = |line: String| cluster.cairn(&line.split(' ').collect::<Vec<_>>()).must_succeed(&line);
    run("s3 user create bob".to_owned());
    create_bucket_endpoint(cluster, s3, "far", &format!("{far}/copy"), "bob");
    run(format!("s3 endpoint create hook webhook --url {} --users ann", hook.url()));
    s3.put("/data?replication", REPLICATION).fails(400, "InvalidArgument");
    run("s3 endpoint set far --users ann,bob".to_owned());
    let shown = run("s3 endpoint list -o json".to_owned());
    assert!(!shown.contains(&signer.secret_key) && !shown.contains("SECRET"), "{shown}");
}

fn await_refusal(cluster: &Cluster, endpoint: &str, cause: &str) {
    poll(&format!("{endpoint} refuses an object: {cause}"), HANGS, || {
        let feeds = cluster.json(&["s3", "feed", "list"])?;
        let feed = feeds.as_array()?.iter().find(|feed| feed["endpoint"] == endpoint)?;
        feed.to_string().contains(cause).then_some(())
    });
}

fn check_that_objects_of_the_destination_are_kept(cluster: &Cluster, s3: &S3) {
    s3.put("/copy/theirs", "written there").ok();
    s3.put("/copy/seeded", "the same").ok();
    s3.put("/data/theirs", "written here").ok();
    s3.put("/data/seeded", "the same").ok();
    poll("the conflict shows", HANGS, || (status(s3, "/data/theirs") == "FAILED").then_some(()));
    assert_eq!(s3.get("/copy/theirs").ok().body, b"written there");
    poll("an equal object becomes a replica", HANGS, || (status(s3, "/copy/seeded") == "REPLICA").then_some(()));

    s3.put("/copy?versioning", "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>").ok();
    poll("a later second begins", HANGS, || {
        s3.put("/data/theirs", "written here").ok();
        let modified = |target| s3.get(target).ok().header("last-modified").to_owned();
        (modified("/data/theirs") != modified("/copy/theirs")).then_some(())
    });
    poll("it is covered", HANGS, || (s3.get("/copy/theirs").body == b"written here").then_some(()));
    assert_eq!(s3.get("/copy/theirs?versionId=null").ok().body, b"written there");

    s3.put("/loop", "").ok();
    s3.put("/loop/key", "the only copy").ok();
    create_bucket_endpoint(cluster, s3, "itself", &format!("{}/loop", s3.host), "ann");
    cluster.cairn(&["s3", "feed", "set", "loop", "itself"]).must_succeed("s3 feed set");
    await_refusal(cluster, "itself", "its own replica");
    assert_eq!(status(s3, "/loop/key"), "FAILED");
}

#[test]
fn a_replica_and_a_webhook_get_every_change_through_an_outage_a_split_and_a_kill() {
    let mut cluster = Cluster::start_sized(6 * HANGS, "512M");
    let first = S3::first(&mut cluster);
    let second = first.with_host(format!("127.0.0.1:{}", cairn_testkit::reserve_port()));
    let hook = Sink::http(&[500]);
    first.put("/data", "").ok();
    first.put("/copy", "").ok();
    store_existing_objects(&first);
    create_endpoints(&cluster, &first, &second.host, &hook);
    first.put("/data?replication", REPLICATION).ok();
    first.put("/data?notification", NOTIFICATION).ok();
    assert_eq!(first.get("/data?replication").ok().all("Bucket"), ["arn:aws:s3:::far"]);
    assert_eq!(first.get("/data?notification").ok().all("Queue"), ["arn:aws:sqs:us-east-1:1:hook"]);
    cluster.cairn(&["s3", "endpoint", "delete", "far"]).must_fail("in use", 1, "bucket `data` uses");

    // The destination is the second gateway, which does not run yet.
    let mut history = BTreeMap::new();
    change_keys(&first, 1, &mut history);
    cluster.cairn(&["s3", "split", "--shards", "4"]).must_succeed("s3 split");
    change_keys(&first, 2, &mut history);
    poll("there are four shards", HANGS, || (cluster.json(&["s3", "status"])?["shards"] == 4).then_some(()));
    change_keys(&first, 3, &mut history);
    assert_eq!(status(&first, "/data/k0"), "PENDING");
    poll("the outage shows", HANGS, || {
        replication(&cluster).filter(|feed| feed["state"] == "failing" && feed["lag_seconds"].as_u64() > Some(0))
    });
    cluster.run_by_hand("s3b", &["s3", "serve", "--listen", &second.host]);
    poll("both gateways have shards", HANGS, || {
        let status = cluster.json(&["s3", "status"])?;
        let is_spread = status["gateways"].as_array()?.len() == 2 && status["shards_served"] == 4;
        second.attempt("GET", "/data", b"").filter(|_| is_spread)
    });
    change_keys(&first, 4, &mut history);
    cluster.kill("s3");
    await_equal_buckets(&second);
    poll("every event has arrived", HANGS, || (received(&hook) == history).then_some(()));

    let odd = second.get(&format!("/copy/{ODD_KEY}")).ok();
    assert_eq!([odd.header("content-type"), odd.header("x-amz-meta-a")], ["text/plain", "b  c"]);
    assert_eq!(second.get(&format!("/copy/{ODD_KEY}?tagging")).ok().all("Value"), ["u v"]);
    assert_eq!(second.get("/copy/sealed").ok().header("x-amz-server-side-encryption"), "AES256");
    assert_eq!(status(&second, "/copy/empty"), "REPLICA");
    second
        .put("/data/empty?tagging", "<Tagging><TagSet><Tag><Key>n</Key><Value>1</Value></Tag></TagSet></Tagging>")
        .ok();
    poll("the tags arrive", HANGS, || (second.get("/copy/empty?tagging").all("Value") == ["1"]).then_some(()));

    second.put("/data/../data/escape", "x").ok();
    poll("a key that cannot be sent shows", HANGS, || replication(&cluster).filter(|feed| feed["refused"] == 1));
    assert_eq!(status(&second, "/data/../data/escape"), "FAILED");
    second.put("/data/later", "x").ok();
    poll("it holds up no other", HANGS, || (status(&second, "/data/later") == "COMPLETED").then_some(()));
    second.get("/copy/later").ok();
    check_that_objects_of_the_destination_are_kept(&cluster, &second);
    second.delete("/data?replication").ok();
    cluster.cairn(&["s3", "endpoint", "delete", "far"]).must_succeed("s3 endpoint delete");
}
