//! The NVMe/TCP target: its commands, its gateways, and a host that uses them.

pub(crate) mod linux;

use cairn_nvme::initiator::{Error, Host, Options, Queue};
use cairn_nvme::proto::command::{nvm, u64_at};
use cairn_nvme::proto::{Command, DISCOVERY_NQN, Status};
use cairn_nvme::{Access, Server, ServerConfig};
use cairn_tests::api::Api;
use cairn_tests::cluster::Cluster;
use cairn_tests::hosts::{self, Fabric, Network};
use cairn_tests::process::{HANGS, poll};
use serde_json::{Value, json};
use std::net::{Ipv4Addr, SocketAddr};

/// Runs a command that is given as one line and must succeed, and returns its JSON.
fn run(cluster: &Cluster, line: &str) -> Value {
    let words: Vec<&str> = line.split(' ').chain(["-o", "json"]).collect();
    serde_json::from_str(&cluster.cairn(&words).must_succeed(line)).unwrap_or_default()
}

/// A cluster without the quickstart's own gateway, which would compete for leases.
fn cluster_without_gateways() -> Cluster {
    let cluster = Cluster::start_sized(4 * HANGS, "512M");
    cluster.processes().keys().filter(|label| label.starts_with("nvme")).for_each(|label| cluster.kill(label));
    cluster
}

/// Creates the running subsystem `disks` with the volume `disk` as namespace 1, and returns its NQN.
fn export(cluster: &Cluster, size: &str) -> String {
    run(cluster, &format!("volume create disk {size}"));
    run(cluster, "nvme create disks --no-secret --start");
    run(cluster, "nvme ns-add disks disk")["nqn"].as_str().expect("an NQN").to_owned()
}

struct Gateway {
    label: &'static str,
    address: SocketAddr,
    threads: &'static str,
}

impl Gateway {
    fn start(cluster: &mut Cluster, label: &'static str) -> Self {
        Self::with_threads(cluster, label, "1")
    }

    fn with_threads(cluster: &mut Cluster, label: &'static str, threads: &'static str) -> Self {
        let gateway = Self { label, address: (Ipv4Addr::LOCALHOST, cairn_testkit::reserve_port()).into(), threads };
        gateway.restart(cluster);
        gateway
    }

    fn restart(&self, cluster: &mut Cluster) {
        let listen = self.address.to_string();
        cluster.run_by_hand(self.label, &["nvme", "serve", "--listen", &listen, "--threads", self.threads]);
        poll("the gateway serves", HANGS, || Host::connect(&Options::new(self.address, DISCOVERY_NQN, 1)).ok());
    }

    /// Waits until a host can connect.
    fn connect(&self, nqn: &str, host: u8) -> (Host, Queue) {
        let mut host = poll("a host connects", HANGS, || Host::connect(&Options::new(self.address, nqn, host)).ok());
        let queue = host.io_queue().expect("an I/O queue");
        (host, queue)
    }
}

fn refusal<T>(outcome: Result<T, Error>) -> Option<Status> {
    if let Err(Error::Status(status)) = outcome { Some(status) } else { None }
}

/// Repeats a command while it fails with a path error, as hosts do.
pub fn retried<T>(mut command: impl FnMut() -> Result<T, Error>) -> Result<T, Error> {
    let is_final = |outcome: &Result<T, Error>| !matches!(outcome, Err(Error::Status(Status::INTERNAL_PATH_ERROR)));
    poll("a path works", HANGS, || Some(command()).filter(is_final))
}

fn wait_until_optimized(host: &mut Host) {
    while host.log(0x0c, 4096).expect("the ANA log")[32] != 1 {
        host.event().expect("a notice");
    }
}

#[test]
fn a_gateway_follows_the_configuration_without_a_restart() {
    let mut cluster = cluster_without_gateways();
    let gateway = Gateway::start(&mut cluster, "gateway");
    let nqn = export(&cluster, "16M");
    let (mut host, mut queue) = gateway.connect(&nqn, 1);
    let mut wait_for = |condition: &dyn Fn(&mut Host) -> bool| {
        while !condition(&mut host) {
            let page = (host.event().expect("a notice") >> 16) as u8;
            host.log(page, 4096).expect("its log page");
        }
    };
    wait_for(&|host| host.namespaces().expect("a list") == [1]);
    retried(|| queue.write(1, 512, &[1; 1 << 20])).expect("write");

    assert_eq!(run(&cluster, "nvme ns-grow disks 1 +16M")["namespaces"][0]["size"], 32 << 20);
    wait_for(&|host| u64_at(&host.identify(0, 1).expect("identify"), 0) == (32 << 20) / 512);
    retried(|| queue.write(1, 31 << 20, &[2; 4096])).expect("write to the new part");

    // A namespace follows its volume through a rename.
    run(&cluster, "volume rename disk renamed");
    run(&cluster, "nvme ns-remove disks 1");
    wait_for(&|host| host.namespaces().expect("a list").is_empty());
    assert_eq!(refusal(queue.read(1, 0, 512)), Some(Status::INVALID_NAMESPACE));
    run(&cluster, "nvme ns-add disks renamed --read-only");
    wait_for(&|host| host.namespaces().expect("a list") == [2]);
    assert_eq!(retried(|| queue.read(2, 0, 1024)).expect("read"), [[0; 512], [1; 512]].concat());
    assert_eq!(refusal(queue.write(2, 0, &[3; 512])), Some(Status::WRITE_PROTECTED));

    run(&cluster, "nvme host-add disks nqn.2014-08.org.example:host2");
    queue.receive().expect_err("a host that is not allowed is disconnected");
    assert_eq!(refusal(Host::connect(&Options::new(gateway.address, &nqn, 1))), Some(Status::CONNECT_INVALID_HOST));
    let (_host, mut queue) = gateway.connect(&nqn, 2);
    run(&cluster, "nvme stop disks");
    queue.receive().expect_err("the hosts of a stopped subsystem are disconnected");
    // The command line refuses to delete an exported volume, but a program that uses the client library can.
    let volume = cairn_types::VolumeId(run(&cluster, "volume info renamed")["id"].as_u64().expect("an id"));
    let delete = async || {
        let client = cairn_client::LocalClient::connect(cluster.client_config()).await.ok()?;
        let deleted = client.call(cairn_wire::mds::MdsRequest::VolumeDelete { volume }).await;
        let _ = client.close().await;
        deleted.ok()
    };
    poll("the volume is closed and can be deleted", HANGS, || cairn_env_real::block_on_local(delete()).ok()?);
    assert_eq!(run(&cluster, "nvme start disks")["namespaces"][0]["volume"], Value::Null);
    assert!(gateway.connect(&nqn, 2).0.namespaces().expect("a list").is_empty());
    assert!(cluster.stop_by_hand("gateway").success());
}

#[test]
fn data_and_reservations_survive_the_death_of_the_optimized_gateway() {
    let mut cluster = cluster_without_gateways();
    let nqn = export(&cluster, "16M");
    let first = Gateway::start(&mut cluster, "first");
    let (mut direct, mut direct_queue) = first.connect(&nqn, 1);
    wait_until_optimized(&mut direct);
    let second = Gateway::with_threads(&mut cluster, "second", "2");
    let (mut forwarded, mut queue) = second.connect(&nqn, 1);
    assert_ne!(direct.controller_id, forwarded.controller_id);
    assert_eq!(direct.identify(3, 1).expect("identify"), forwarded.identify(3, 1).expect("identify"));
    assert_eq!(forwarded.log(0x0c, 4096).expect("the ANA log")[32], 2, "non-optimized");

    let key = |current: u64, new: u64| [current.to_le_bytes(), new.to_le_bytes()].concat();
    retried(|| direct_queue.call(Command::new(nvm::RESERVATION_REGISTER, 1), &key(0, 7), 0)).expect("register");
    retried(|| queue.call(Command::new(nvm::RESERVATION_ACQUIRE, 1).with(10, 0x100), &key(7, 0), 0)).expect("acquire");
    retried(|| direct_queue.write(1, 0, &[1; 4096])).expect("write");
    retried(|| queue.write(1, 4096, &[2; 4096])).expect("write");

    cluster.kill(first.label);
    assert_eq!(retried(|| queue.read(1, 0, 8192)).expect("read"), [[1; 4096], [2; 4096]].concat());
    wait_until_optimized(&mut forwarded);
    let (_stranger, mut stranger_queue) = second.connect(&nqn, 2);
    assert_eq!(refusal(retried(|| stranger_queue.write(1, 0, &[3; 512]))), Some(Status::RESERVATION_CONFLICT));
    retried(|| queue.write(1, 0, &[4; 512])).expect("the holder writes");
}

#[test]
fn wrong_nvme_commands_name_their_cause_and_change_nothing() {
    let cluster = Cluster::shared();
    let name = "nqn.2014-08.org.example:refusals";
    run(&cluster, "volume create nvme-refusals 4M");
    run(&cluster, &format!("nvme create {name} --host nqn.2014-08.org.example:host1"));
    let before = run(&cluster, &format!("nvme ns-add {name} nvme-refusals"));
    assert_eq!((&before["nqn"], &before["running"]), (&json!(name), &json!(false)));
    for (line, code, cause) in [
        ("create @", 1, "exists already"),
        ("create a/b", 2, "cannot name a subsystem"),
        ("create nqn.2014-08.org.nvmexpress.discovery", 2, "reserved for discovery"),
        ("start nvme-absent", 1, "`nvme-absent` does not exist"),
        ("host-add @ host2", 2, "is not a host NQN"),
        ("host-remove @ nqn.2014-08.org.example:host2", 1, "does not exist"),
        ("set @ --allow-any-host", 2, "either allowed hosts or allow-any-host"),
        ("ns-add @ nvme-refusals", 1, "is namespace 1"),
        ("ns-add @ nvme-absent", 1, "does not exist"),
        ("ns-add @ nvme-refusals --id 257", 2, "between 1 and 256"),
        ("ns-add @ nvme-refusals --block-size 1024", 2, "512 or 4096"),
        ("ns-grow @ 1 1M", 1, "does not shrink"),
        ("ns-remove @ 2", 1, "namespace 2"),
    ] {
        let line = format!("nvme {}", line.replace('@', name));
        cluster.cairn(&line.split(' ').collect::<Vec<_>>()).must_fail(&line, code, cause);
    }
    assert_eq!(run(&cluster, &format!("nvme list {name}")), before);
    run(&cluster, &format!("nvme start {name}"));
    cluster.cairn(&["volume", "delete", "nvme-refusals", "--yes"]).must_fail("delete", 1, "is an NVMe namespace");
    cluster.cairn(&["nvme", "delete", name]).must_fail("delete", 1, "stop it first");
    run(&cluster, &format!("nvme delete {name} --force"));
    assert!(run(&cluster, "nvme list").as_array().expect("a list").iter().all(|it| it["name"] != name));
}

#[test]
fn the_api_and_the_command_line_share_the_nvme_configuration() {
    let cluster = Cluster::shared();
    let api = Api::of(&cluster);
    let path = "/nvme/subsystems/nvme-api";
    let host = "nqn.2014-08.org.example:host1";
    run(&cluster, "volume create nvme-api 4M");
    let new = json!({"name": "nvme-api"});
    api.with_role("viewer").post("/nvme/subsystems", new.clone()).expect(403);
    let created = api.post("/nvme/subsystems", new.clone()).expect(201);
    api.post("/nvme/subsystems", new).expect(409);
    let namespace = api.post(&format!("{path}/namespaces"), json!({"volume": "nvme-api", "block_size": 4096}));
    assert_eq!(api.list(&format!("{path}/namespaces")), [namespace.expect(201)]);
    api.post(&format!("{path}/hosts"), json!({"nqn": host})).expect(201);
    let running = api.patch(path, json!({"running": true})).expect(200);
    assert_eq!((&running["hosts"], &running["namespaces"][0]["size"]), (&json!([host]), &json!(4 << 20)));
    assert_eq!(run(&cluster, &format!("nvme list {}", created["nqn"].as_str().expect("an NQN"))), running);
    assert!(api.list("/nvme/subsystems").contains(&running));

    api.delete(&format!("{path}/hosts/{host}")).expect(204);
    api.delete(&format!("{path}/namespaces/1")).expect(204);
    api.delete(path).expect(409);
    assert_eq!(run(&cluster, "nvme stop nvme-api"), created);
    api.delete(path).expect(204);
    api.get(path).expect(404);
}

#[test]
fn beyond_loopback_a_subsystem_needs_an_allow_list_or_the_named_exception() {
    if !hosts::available(Fabric::Switch) {
        return;
    }
    let network = Network::new(Fabric::Switch, &["gateway", "host"]).expect("two hosts");
    let [gateway, host] = network.hosts() else { unreachable!("there are two") };
    let check = async || {
        let listener = tokio::net::TcpListener::bind((gateway.addr.as_str(), 0)).await.expect("listen");
        let options = Options::new(listener.local_addr().expect("an address"), "nqn.2014-08.org.example:far", 1);
        let server = Server::new(ServerConfig::default());
        let nqn = &options.subsystem_nqn;
        tokio::task::spawn_local(server.clone().serve(listener));
        let listed = Access::Hosts([options.host_nqn.clone()].into());
        for (access, expected) in
            [(Access::Loopback, Some(Status::CONNECT_INVALID_HOST)), (listed, None), (Access::Anyone, None)]
        {
            server.set_subsystem(nqn, "serial", &access);
            server.set_online(nqn, true);
            let host = host.again().expect("the host");
            let options = options.clone();
            let connect = move || host.enter().map_err(Error::Io).and_then(|()| Host::connect(&options).map(drop));
            let outcome = tokio::task::spawn_blocking(connect).await.expect("no panic");
            assert_eq!((outcome.is_ok(), refusal(outcome)), (expected.is_none(), expected), "{access:?}");
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(|| {
            gateway.enter().expect("enter the gateway's network");
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
            tokio::task::LocalSet::new().block_on(&runtime, check());
        });
    });
}
