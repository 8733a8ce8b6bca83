//! The iSCSI target, with stock initiators and the minimal one of the crate's own tests.

mod conformance;
#[path = "../../../crates/front/iscsi/tests/it/initiator.rs"]
pub mod initiator;
mod linux;

use cairn_tests::api::Api;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{self, HANGS, Outcome, poll};
use initiator::{GOOD, Initiator, Reply, TEST_UNIT_READY, one_block};
use serde_json::{Value, json};
use std::net::{Ipv4Addr, SocketAddr};

const SECRET: &str = "initiator-secret";
const MUTUAL_SECRET: &str = "the-target-secret";
const CONFLICT: Reply = Reply::Status(0x18);

/// A `cairn iscsi serve` of a test's own.
struct Gateway {
    label: String,
    address: SocketAddr,
    threads: &'static str,
}

impl Gateway {
    fn start(cluster: &mut Cluster) -> Self {
        Self::with_threads(cluster, "1")
    }

    fn with_threads(cluster: &mut Cluster, threads: &'static str) -> Self {
        let port = cairn_testkit::reserve_port();
        let gateway = Self { label: format!("gateway-{port}"), address: (Ipv4Addr::LOCALHOST, port).into(), threads };
        gateway.run(cluster);
        gateway
    }

    fn run(&self, cluster: &mut Cluster) {
        let starts = |cluster: &Cluster| self.log(cluster).matches("serving iSCSI on").count();
        let before = starts(cluster);
        let listen = self.address.to_string();
        cluster.run_by_hand(&self.label, &["iscsi", "serve", "--listen", &listen, "--threads", self.threads]);
        poll("the gateway serves", HANGS, || (starts(cluster) > before).then_some(()));
    }

    fn log(&self, cluster: &Cluster) -> String {
        std::fs::read_to_string(cluster.dir().join("log").join(format!("{}.log", self.label))).unwrap_or_default()
    }

    fn url(&self, iqn: &str, lun: u8) -> String {
        format!("iscsi://{}/{iqn}/{lun}", self.address)
    }
}

/// A cluster in which only the test's own gateways can hold a volume.
fn cluster_without_gateway() -> Cluster {
    let cluster = Cluster::start_sized(4 * HANGS, "1G");
    for (_, pid) in cluster.processes().into_iter().filter(|(label, _)| label.starts_with("iscsi")) {
        process::signal(pid, libc::SIGTERM);
        poll("the quickstart's gateway stops", HANGS, || (!process::is_alive(pid)).then_some(()));
    }
    cluster
}

fn try_iscsi(cluster: &Cluster, line: &str, input: &str) -> Outcome {
    process::run_verb(cluster.command(process::binary()).arg("iscsi").args(line.split(' ')), input)
}

fn iscsi(cluster: &Cluster, line: &str) -> String {
    try_iscsi(cluster, line, "").must_succeed(line).trim().to_owned()
}

fn show(cluster: &Cluster, name: &str) -> Value {
    serde_json::from_str(&iscsi(cluster, &format!("list -t {name} -o json"))).expect("JSON")
}

/// Creates and starts a target whose LUN 1 is a new volume, and returns its IQN.
fn export(cluster: &Cluster, name: &str, size: &str) -> String {
    let iqn = iscsi(cluster, &format!("create -n {name} --no-chap"));
    iscsi(cluster, &format!("lun-add -t {iqn} -l 1 -s {size}"));
    iscsi(cluster, &format!("start -t {name}"));
    iqn
}

fn block_on<T>(test: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("start a runtime");
    runtime.block_on(async { tokio::time::timeout(4 * HANGS, test).await }).expect("the test hangs")
}

/// Repeats a command after unit attentions and other requests to retry, as an initiator does.
async fn retried(initiator: &mut Initiator, cdb: &[u8], data: &[u8]) -> Reply {
    loop {
        match initiator.command(1, cdb, data).await {
            Reply::Sense(sense) if matches!(sense >> 16, 0x6 | 0xb) => {}
            reply => return reply,
        }
    }
}

/// The ALUA state of a path, from its device identification page and its list of port groups.
pub fn own_state(names: &[u8], groups: &[u8]) -> u8 {
    let own = &names[names.windows(2).rposition(|it| it == [0x51, 0x95]).expect("a port group") + 6..][..2];
    groups[4..].chunks(12).find(|group| group[2..4] == *own).expect("its group is listed")[0]
}

#[test]
fn qemu_writes_and_verifies_volumes_of_each_sector_size() {
    if !process::have_tools(&["qemu-img", "qemu-io"]) {
        return;
    }
    let mut cluster = cluster_without_gateway();
    // Without a target name the driver refuses the URL before it connects anywhere.
    if process::run(cluster.command("qemu-img").args(["info", "iscsi://"]), HANGS).stderr.contains("Unknown protocol") {
        return process::skip("QEMU has no iSCSI driver; install qemu-block-extra");
    }
    let iqn = export(&cluster, "qemu", "12M");
    iscsi(&cluster, "lun-add -t qemu -s 12M --sector-size 4096");
    iscsi(&cluster, "lun-add -t qemu -s 12M --sector-size 512e");
    let gateway = Gateway::start(&mut cluster);
    let path = cluster.beside("iscsi-image");
    let mut content = vec![0; 12 << 20];
    cairn_stdx::Rng::new(1).fill(&mut content[..(5 << 20) + 512]);
    std::fs::write(&path, &content).expect("write the image");
    let image = path.to_str().expect("UTF-8");
    for lun in 1..=3 {
        let url = gateway.url(&iqn, lun);
        cluster.tool("qemu-img", &["convert", "-n", "-W", "-f", "raw", "-O", "raw", image, &url], HANGS);
        cluster.tool("qemu-img", &["compare", "-f", "raw", "-F", "raw", image, &url], HANGS);
        let options = format!("driver=iscsi,transport=tcp,portal={},target={iqn},lun={lun}", gateway.address);
        let options = options + ",header-digest=crc32c,discard=unmap";
        let steps =
            ["write -P 7 513 4M", "flush", "discard 1M 1M", "read -P 0 1M 1M", "read -P 7 2M 2M", "write -z 0 8M"];
        let steps = steps.into_iter().chain(["read -P 0 0 12M"]).flat_map(|step| ["-c", step]);
        cluster.tool("qemu-io", &["--image-opts", &options].into_iter().chain(steps).collect::<Vec<_>>(), HANGS);
    }
    iscsi(&cluster, "delete -t qemu --force");
    assert!(cluster.stop_by_hand(&gateway.label).success());
}

#[test]
fn chap_and_allow_lists_take_effect_at_once_and_secrets_stay_hidden() {
    if !process::have_tools(&["iscsi-inq", "iscsi-ls"]) {
        return;
    }
    let mut cluster = Cluster::shared();
    let iqn = export(&cluster, "guarded", "1M");
    let create = "account-create -u guard --mutual-user array";
    try_iscsi(&cluster, create, "short\nanother-long-secret\n").must_fail("a short secret", 2, "12 to 255 bytes");
    try_iscsi(&cluster, create, &format!("{SECRET}\n{SECRET}\n")).must_fail("one secret", 2, "must differ");
    let mut printed = try_iscsi(&cluster, create, &format!("{SECRET}\n{MUTUAL_SECRET}\n")).must_succeed(create);
    printed += &iscsi(&cluster, "set -t guarded -u guard --allow iqn.2026-01.test:a");
    let gateway = Gateway::start(&mut cluster);
    let run = |program: &str, name: &str, url: String| {
        process::run(cluster.command(program).args(["-i", &format!("iqn.2026-01.test:{name}"), &url]), HANGS)
    };
    let admits = |name: &str, secret: &str, query: &str| {
        run("iscsi-inq", name, format!("iscsi://guard%{secret}@{}/{iqn}/1{query}", gateway.address)).code == 0
    };
    let sees =
        |name| run("iscsi-ls", name, format!("iscsi://{}", gateway.address)).must_succeed("discovery").contains(&iqn);
    assert!(admits("a", SECRET, "") && !admits("a", "a-wrong-secret", "") && !admits("b", SECRET, ""));
    assert!(run("iscsi-inq", "a", gateway.url(&iqn, 1)).text().contains("Authentication failure"));
    assert!(admits("a", SECRET, &format!("?target_user=array&target_password={MUTUAL_SECRET}")));
    assert!(!admits("a", SECRET, "?target_user=array&target_password=a-wrong-secret"));
    assert!(sees("a") && !sees("b"));

    let eventually = |what: &str, holds: &dyn Fn() -> bool| poll(what, HANGS, || holds().then_some(()));
    iscsi(&cluster, "set -t guarded --disallow iqn.2026-01.test:a");
    eventually("an empty allow-list admits nobody", &|| !admits("a", SECRET, ""));
    iscsi(&cluster, "set -t guarded --allow 127.0.0.0/8");
    try_iscsi(&cluster, "account-set -u guard", "the-second-secret\n").must_succeed("account-set");
    eventually("the new secret works", &|| admits("b", "the-second-secret", ""));
    assert!(!admits("b", SECRET, ""));
    printed += &(iscsi(&cluster, "account-list -u guard -o json") + &iscsi(&cluster, "list -o json"));
    try_iscsi(&cluster, "account-delete -u guard", "").must_fail("an account in use", 1, "used by guarded");
    iscsi(&cluster, "account-delete -u guard --force");
    eventually("the account is gone", &|| !admits("b", "the-second-secret", ""));
    assert_ne!(run("iscsi-inq", "b", gateway.url(&iqn, 1)).code, 0, "CHAP is still required");
    printed += &gateway.log(&cluster);
    assert!(printed.contains("the CHAP secret is wrong") && !printed.contains("-secret"), "{printed}");
    iscsi(&cluster, "delete -t guarded --force");
    assert!(cluster.stop_by_hand(&gateway.label).success());
}

#[test]
fn a_connected_initiator_sees_its_target_change() {
    let mut cluster = Cluster::shared();
    let iqn = export(&cluster, "changing", "1M");
    let gateway = Gateway::with_threads(&mut cluster, "2");
    try_iscsi(&cluster, "create -n under_score", "").must_fail("an underscore", 2, "is not a target name");
    try_iscsi(&cluster, "create -n changing", "").must_fail("the same name", 1, "exists already");
    try_iscsi(&cluster, "lun-add -t changing -l 1 -s 1M", "").must_fail("the same LUN", 1, "exists already");
    try_iscsi(&cluster, "lun-add -t changing --volume changing-lun1", "").must_fail("the same volume", 1, "is LUN 1");
    try_iscsi(&cluster, "lun-grow -t changing -l 1 -s 4K", "").must_fail("a smaller size", 1, "can only grow");
    try_iscsi(&cluster, "delete -t changing", "").must_fail("a started target", 1, "stop it first");
    block_on(async {
        let mut initiator = Initiator::ready(gateway.address, "iqn.host", &iqn).await;
        assert_eq!(retried(&mut initiator, &one_block(0x2a, 0), &[5; 512]).await, GOOD);
        cluster.cairn(&["volume", "rename", "changing-lun1", "changed"]).must_succeed("rename");
        iscsi(&cluster, "lun-grow -t changing -l 1 -s +1M");
        while initiator.command(1, TEST_UNIT_READY, &[]).await != Reply::Sense(0x6_2a09) {
            process::pause();
        }
        assert_eq!(retried(&mut initiator, &[0x25], &[]).await, Reply::Good(vec![0, 0, 15, 255, 0, 0, 2, 0]));

        iscsi(&cluster, "lun-add -t changing -l 7 -s 1M --read-only");
        while initiator.command(7, &one_block(0x2a, 0), &[5; 512]).await != Reply::Sense(0x7_2700) {
            process::pause();
        }
        iscsi(&cluster, "lun-delete -t changing -l 7");
        while initiator.command(7, TEST_UNIT_READY, &[]).await != Reply::Sense(0x5_2500) {
            process::pause();
        }

        let is_listed = |it: &Value| it["sessions"][0]["initiator"] == "iqn.host";
        let shown = poll("the session is listed", HANGS, || Some(show(&cluster, "changing")).filter(is_listed));
        assert_eq!((&shown["status"], &shown["luns"][0]["volume"]), (&json!("running"), &json!("changed")));
        try_iscsi(&cluster, "stop -t changing", "").must_fail("a target in use", 1, "iqn.host from 127.0.0.1:");
        iscsi(&cluster, "stop -t changing -f");
        assert!(initiator.receive().await.is_none());
        assert_eq!(Initiator::log_in(gateway.address, "iqn.host", &iqn).await.err(), Some(0x0203));
    });
    iscsi(&cluster, "delete -t changing");
    cluster.cairn(&["volume", "info", "changed"]).must_succeed("the volume is kept");
    assert!(cluster.stop_by_hand(&gateway.label).success());
}

#[test]
fn two_gateways_report_their_paths_and_reservations_outlive_both() {
    let mut cluster = cluster_without_gateway();
    let iqn = export(&cluster, "paths", "1M");
    let first = Gateway::with_threads(&mut cluster, "2");
    let second = Gateway::start(&mut cluster);
    // The state of the path: 0 is optimized, 1 is not.
    let state = async |initiator: &mut Initiator| {
        let Reply::Good(names) = retried(initiator, &[0x12, 1, 0x83, 1, 0], &[]).await else { panic!("INQUIRY") };
        let Reply::Good(groups) = retried(initiator, &[0xa3, 0x0a, 0, 0, 0, 0, 0, 0, 1], &[]).await else { panic!() };
        own_state(&names, &groups)
    };
    let write = async |initiator: &mut Initiator, byte: u8| retried(initiator, &one_block(0x2a, 0), &[byte; 512]).await;
    block_on(async {
        let mut owner = Initiator::ready(second.address, "iqn.owner", &iqn).await;
        let mut other = Initiator::ready(first.address, "iqn.other", &iqn).await;
        assert_eq!([write(&mut other, 1).await, write(&mut owner, 2).await], [GOOD, GOOD]);
        assert_eq!((state(&mut other).await, state(&mut owner).await), (0, 1));
        assert_eq!([owner.reserve_out(0, 0, 9).await, owner.reserve_out(1, 9, 0).await], [GOOD, GOOD]);
        assert_eq!(write(&mut other, 3).await, CONFLICT);

        assert!(cluster.stop_by_hand(&first.label).success());
        assert_eq!((write(&mut owner, 4).await, state(&mut owner).await), (GOOD, 0));
        assert!(cluster.stop_by_hand(&second.label).success());
        second.run(&mut cluster);
        let mut other = Initiator::ready(second.address, "iqn.other", &iqn).await;
        assert_eq!(write(&mut other, 5).await, CONFLICT);
        assert_eq!(retried(&mut other, &one_block(0x28, 0), &[]).await, Reply::Good(vec![4; 512]));
        assert_eq!(write(&mut Initiator::ready(second.address, "iqn.owner", &iqn).await, 6).await, GOOD);
    });
}

#[test]
fn the_api_manages_targets_and_never_returns_a_secret() {
    let cluster = Cluster::shared();
    let api = Api::of(&cluster);
    let target = "/iscsi/targets/by-api";
    let account = json!({"user": "by-api", "secret": SECRET, "mutual": {"user": "array", "secret": MUTUAL_SECRET}});
    api.with_role("viewer").post("/iscsi/accounts", account.clone()).expect(403);
    let created = api.post("/iscsi/accounts", account).expect(201);
    assert_eq!(created, json!({"user": "by-api", "mutual_user": "array", "targets": []}));
    api.post("/iscsi/targets", json!({"name": "by-api", "allow": ["no entry"]})).expect(400);
    api.post("/iscsi/targets", json!({"name": "by-api", "users": ["nobody"]})).expect(404);
    api.post("/iscsi/targets", json!({"name": "by-api", "users": ["by-api"]})).expect(201);
    assert_eq!(api.post(&format!("{target}/luns"), json!({"size": 4096, "sector_size": "4096"})).expect(201)["lun"], 1);
    assert_eq!(api.patch(&format!("{target}/luns/1"), json!({"size": 8192})).expect(200)["size"], 8192);
    assert_eq!(
        api.patch(target, json!({"add_allowed": ["192.0.2.0/24"]})).expect(200)["allow"],
        json!(["192.0.2.0/24"])
    );
    assert_ne!(api.post(&format!("{target}/start"), json!({})).expect(200)["status"], "stopped");
    assert_eq!(api.get(target).expect(200)["iqn"], show(&cluster, "by-api")["iqn"]);
    assert_eq!(api.patch("/iscsi/accounts/by-api", json!({"no_mutual": true})).expect(200)["mutual_user"], Value::Null);
    for path in ["/iscsi/accounts", "/iscsi/targets", "/events?audit=true"] {
        let text = api.get(path).expect(200).to_string();
        assert!(!text.contains(SECRET) && !text.contains(MUTUAL_SECRET), "{text}");
    }
    api.delete(target).expect(409);
    api.post(&format!("{target}/stop"), json!({})).expect(200);
    api.delete(&format!("{target}/luns/1")).expect(204);
    assert!(api.list(&format!("{target}/luns")).is_empty());
    api.delete(target).expect(204);
    api.delete("/iscsi/accounts/by-api").expect(204);
    api.get(target).expect(404);
}
