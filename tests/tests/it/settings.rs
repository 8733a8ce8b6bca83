//! A setting is applied, or the command says that it was not; input with two readings is refused or warned of.

use cairn_tests::api::Api;
use cairn_tests::cluster::Cluster;
use cairn_tests::nbd::NbdClient;
use cairn_tests::process::{HANGS, Outcome, poll};
use serde_json::{Value, json};

const SECRET: &str = "printf${IFS}%032d${IFS}7";

fn run(cluster: &Cluster, line: &str) -> Outcome {
    cluster.cairn(&line.split(' ').collect::<Vec<_>>())
}

#[track_caller]
fn json_of(cluster: &Cluster, line: &str) -> Value {
    run(cluster, &format!("-o json {line}")).must_succeed(line).parse().expect("JSON")
}

/// Runs a command that must succeed, and say all of `parts` on standard error.
#[track_caller]
fn says(cluster: &Cluster, line: &str, parts: &[&str]) {
    let outcome = run(cluster, line);
    assert!(outcome.code == 0 && parts.iter().all(|part| outcome.stderr.contains(part)), "{line}: {}", outcome.text());
}

#[track_caller]
fn is_quiet(cluster: &Cluster, line: &str) {
    let outcome = run(cluster, line);
    assert!(outcome.code == 0 && !outcome.stderr.contains("warning"), "{line}: {}", outcome.text());
}

#[test]
fn new_data_takes_the_key_and_the_encoding_of_the_root_or_is_refused() {
    let mut cluster = Cluster::start(4 * HANGS);
    let api = Api::of(&cluster);
    let stream = cluster.beside("stream").display().to_string();
    let key = json_of(&cluster, &format!("key create main --command {SECRET}"))["id"].clone();
    says(&cluster, "snapshot create demo plain", &[]);
    says(
        &cluster,
        "set-attr -p / encryption=main",
        &["1 existing volume(s) stay", "plain streams, replicas and moves are refused"],
    );
    says(&cluster, "set-attr -p / encoding=2+1", &["lowers the redundancy of /", "do not get the encoding"]);
    for line in ["iscsi create -n t", "iscsi lun-add -t t --volume lun -s 1M", "template create three replicas=3"] {
        says(&cluster, line, &[]);
    }
    let by_api = api.post("/volumes", json!({"name": "by-api", "size": 1 << 20})).expect(201);
    for volume in [json_of(&cluster, "volume create new 1M"), json_of(&cluster, "volume info lun"), by_api] {
        assert_eq!((&volume["encryption_key"], &volume["encoding"]), (&key, &json!("2+1")), "{volume}");
    }
    for (name, options) in [("own", "--replicas 3"), ("templated", "--template three")] {
        let volume = json_of(&cluster, &format!("volume create {name} 1M --encrypt none {options}"));
        assert!(volume["encryption_key"].is_null() && volume["encoding"].is_null(), "{volume}");
    }
    says(&cluster, &format!("snapshot send demo@plain --file {stream}"), &[]);
    let receive = format!("snapshot receive copy --file {stream}");
    run(&cluster, &receive).must_fail("a plain stream", 1, "the stream is not encrypted");
    assert_eq!(json_of(&cluster, "volume clone demo@plain clone")["encryption_key"], key);
    for line in ["volume clone demo@plain plain-clone", &receive] {
        says(
            &cluster,
            &format!("{line} --encrypt none"),
            &["is not encrypted, although the root", "does not have the encoding"],
        );
    }
    cluster.run_by_hand("s3", &["s3", "serve", "--listen", &format!("127.0.0.1:{}", cairn_testkit::reserve_port())]);
    says(&cluster, "s3 user create app", &[]);
    says(&cluster, "s3 bucket create payroll --owner app", &[]);
    let upload = format!("s3 object upload payroll stream {stream}");
    poll("the gateway takes an object", HANGS, || (run(&cluster, &upload).code == 0).then_some(()));
    let volumes = json_of(&cluster, "volume list --all");
    let mut of_store = volumes.as_array().expect("a list").iter().filter(|it| it["tags"]["service"] == "s3").peekable();
    assert!(of_store.peek().is_some() && of_store.all(|volume| volume["encryption_key"] == key), "{volumes}");
}

#[test]
fn the_sector_size_belongs_to_the_volume() {
    let mut cluster = Cluster::shared();
    let add = |cluster: &Cluster, volume: &str| {
        let target = json_of(cluster, &format!("iscsi lun-add -t sectors -l 1 --volume {volume}"));
        says(cluster, "iscsi lun-delete -t sectors -l 1", &[]);
        target["luns"][0]["sector_size"].clone()
    };
    for line in [
        "iscsi create -n sectors",
        "nvme create sectors",
        "iscsi lun-add -t sectors --volume sec -s 1M --sector-size 4096",
    ] {
        says(&cluster, line, &[]);
    }
    says(&cluster, "nvme ns-add sectors sec --id 1", &["LUN 1 of the stopped target sectors", "two disks"]);
    says(&cluster, "nvme ns-remove sectors 1", &[]);
    says(&cluster, "iscsi lun-delete -t sectors -l 1", &[]);
    let port = cairn_testkit::reserve_port();
    cluster.run_by_hand("nbd-sectors", &["nbd", "serve", "sec", "--listen", &format!("127.0.0.1:{port}")]);
    let mut disk = poll("it is served", HANGS, || NbdClient::connect(port, "sec").ok());
    disk.write_durable_at(&[7; 4096], 0).expect("write");
    drop(disk);
    cluster.stop_by_hand("nbd-sectors");

    says(&cluster, "snapshot create sec a", &[]);
    says(&cluster, "volume clone sec@a sec-clone", &[]);
    assert_eq!([add(&cluster, "sec"), add(&cluster, "sec-clone")], ["4096", "4096"]);
    for line in
        ["iscsi lun-add -t sectors --volume sec-clone --sector-size 512", "nvme ns-add sectors sec --block-size 512"]
    {
        run(&cluster, line).must_fail(line, 1, "its partitions would be unreadable");
    }
    assert_eq!(json_of(&cluster, "nvme ns-add sectors sec")["namespaces"][0]["block_size"], 4096);
    says(&cluster, "iscsi lun-add -t sectors -l 1 --volume sec", &["is an NVMe namespace", "two disks"]);
    says(&cluster, "iscsi lun-delete -t sectors -l 1", &[]);
    assert!(run(&cluster, "volume libvirt-xml sec-clone").must_succeed("XML").contains("logical_block_size='4096'"));
    let send = format!("snapshot send sec@a --file {}", cluster.beside("sectors").display());
    says(&cluster, &send, &["tag.cairn.sector-size=4096"]);
    run(&cluster, "volume set sec-clone tag.cairn.sector-size=1000").must_fail("a bad size", 2, "512, 512e, 4096");
    says(&cluster, "volume set sec-clone tag.cairn.sector-size=512e", &[]);
    assert_eq!(add(&cluster, "sec-clone"), "512e");
    says(&cluster, "iscsi delete -t sectors", &[]);
    says(&cluster, "nvme delete sectors", &[]);
}

#[test]
fn lowering_the_redundancy_warns_and_what_a_change_does_not_reach_is_said() {
    let cluster = Cluster::shared();
    for line in ["template create low-t replicas=3", "volume create low 1M --template low-t --iops-limit 9 --tag a=b"] {
        is_quiet(&cluster, line);
    }
    says(&cluster, "snapshot create low a", &[]);
    says(&cluster, "template set low-t replicas=2", &["new volumes of template low-t", "1 existing volume(s)"]);
    says(
        &cluster,
        "volume clone low@a low-2 --replicas 2",
        &["the clone: with", "IOPS limit, template, tags", "flatten"],
    );
    says(&cluster, "volume set low-2 replicas=3", &["shares with its origin"]);
    says(&cluster, "volume set low replicas=3:1", &["as few as 1 replica(s), not 2"]);
    says(&cluster, "volume set low template=low-t", &["survives 1 failure(s), not 2"]);
    let changed = Api::of(&cluster).patch("/volumes/low", json!({"replicas": "1"})).expect(200);
    assert!(changed["warnings"][0].as_str().expect("a warning").contains("one disk loses data"), "{changed}");
    let unmet = Api::of(&cluster).patch("/volumes/low", json!({"replicas": "9"})).expect(200);
    assert!(unmet["warnings"][0].as_str().expect("a warning").contains("needs 9 "), "{unmet}");
    says(&cluster, "volume set low replicas=1", &["one disk loses data"]);
    is_quiet(&cluster, "volume set low replicas=3");
}

#[test]
fn input_with_two_readings_is_refused_or_warned_of() {
    let cluster = Cluster::shared();
    for line in ["volume create amb-1 1M", "volume create amb-2 1M"] {
        is_quiet(&cluster, line);
    }
    for (line, choices) in [
        ("policy create amb --every 1M --keep last=12", "write 1m or 1months"),
        ("policy create amb --keep daily=30,daily=7", "either daily=30 or daily=7"),
        ("policy create amb --keep daily=2 --tag web,db", "give each separately"),
        ("metrics retention --per-minute 24M", "write 24m or 24months"),
        ("volume set amb-1 bandwidth-limit=1Gb/s", "119M for so many bits, or 1G for so many bytes"),
        ("volume create amb-3 1M --bandwidth-limit 100Mbit", "for so many bits"),
        ("template create amb bandwidth-limit=1Gbps", "for so many bits"),
        ("volume move amb-1 --to other --bandwidth-limit 1Gb/s", "for so many bits"),
        ("volume set amb-1 bandwidth-limit=200mb/s", "for so many bits"),
        ("volume set amb-1 iops-limit=5 iops-limit=7", "as `5` and as `7`"),
        ("volume set amb-1 tag.env=prod,team=db", "one tag or several"),
        ("volume create amb-4 1M --tag env=a --tag env=b", "as `a` and as `b`"),
        ("volume create amb-5 1.500M", "or 1500M"),
        ("token create amb --role viewer --expires-in 3M", "3m or 3months"),
        ("token create amb-days --role viewer --expires-in 90", "90s, 90m, 90h or 90d"),
        ("s3 user create amb --max-size 100", "100B, 100M"),
        ("policy create amb --every 15 --keep last=2 --tag amb --dry-run", "15s, 15m"),
        ("snapshot create --group amb-1 amb-2", "`--group amb-1 amb-2 --name NAME`"),
    ] {
        run(&cluster, line).must_fail(line, 2, choices);
    }
    assert_eq!(json_of(&cluster, "snapshot create --group amb-1 amb-2 --name amb-2").as_array().map(Vec::len), Some(2));
    says(&cluster, "snapshot create amb-2 amb-1", &["is also a volume"]);
}

#[test]
fn a_change_of_retention_counts_the_snapshots_that_it_deletes() {
    let cluster = Cluster::shared();
    let count = || json_of(&cluster, "snapshot list kept").as_array().expect("a list").len();
    is_quiet(&cluster, "volume create kept 1M --tag kept");
    is_quiet(&cluster, "policy create kept --every 365d --keep last=9 --tag kept");
    poll("the policy has run", HANGS, || (count() == 1).then_some(()));
    (0..4).for_each(|_| is_quiet(&cluster, "policy run kept"));
    let mut policy = json_of(&cluster, "policy info kept")["policy"].clone();
    policy["keep"]["last"] = json!(1);
    assert_eq!(Api::of(&cluster).put("/policies/kept?dry_run=true", policy).expect(200)["expired"], 4);
    says(&cluster, "policy set kept --keep last=3 --dry-run", &["delete 2 existing snapshot(s)"]);
    assert_eq!((count(), json_of(&cluster, "policy info kept")["policy"]["keep"]["last"].clone()), (5, json!(9)));
    says(&cluster, "policy set kept --keep last=2 --yes", &["keeping last=2 in place of last=9 destroys 3 existing"]);
    poll("that many are deleted", HANGS, || (count() == 2).then_some(()));
    is_quiet(&cluster, "policy delete kept");
}
