//! A panic stops a daemon, unless it is in a request or a connection that may fail alone.

use crate::ha::site::children;
use crate::{needs, needs_fuse};
use cairn_tests::api::Api;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{self, HANGS, is_alive, poll};
use serde_json::Value;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Stdio;

/// As long as the header of an iSCSI request.
const ZEROS: &[u8] = &[0; 48];

/// Asks a daemon to panic when it next comes to `place`.
fn plant(cluster: &Cluster, pid: u32, place: &str) {
    std::fs::write(cluster.beside(&format!("{pid} {place}")), "").expect("write the request");
}

#[track_caller]
fn assert_panic_stops(cluster: &Cluster, label: &str, pid: u32, place: &str) {
    assert!(is_alive(pid), "{label} has ended too early: {}", log_of(cluster, label));
    let message = format!("planted panic in {place}");
    let count_before = log_of(cluster, label).matches(&message).count();
    plant(cluster, pid, place);
    poll(&format!("{label} stops"), HANGS, || (!is_alive(pid)).then_some(()));
    let log = log_of(cluster, label);
    assert_eq!(log.matches(&message).count(), count_before + 1, "{label}: {log}");
}

/// Waits until `parent` has started the command with this word.
fn child_of(parent: u32, word: &str) -> u32 {
    let has_word =
        |pid: &u32| std::fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|it| it.contains(word));
    poll(word, HANGS, || children(parent).into_iter().find(has_word))
}

fn log_of(cluster: &Cluster, label: &str) -> String {
    std::fs::read_to_string(cluster.dir().join(format!("log/{label}.log"))).expect("read the log")
}

fn port_of(cluster: &Cluster, pointer: &str) -> u16 {
    let state = std::fs::read(cluster.dir().join("quickstart.json")).expect("read the state");
    let state: Value = serde_json::from_slice(&state).expect("the state is JSON");
    let port = state.pointer(pointer).and_then(Value::as_u64).unwrap_or_else(|| panic!("{pointer} in {state}"));
    u16::try_from(port).expect("a port")
}

/// All that a server sends before it closes the connection.
fn exchange(port: u16, request: &[u8]) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("connect");
    let mut response = Vec::new();
    // The server may reset the connection at any point.
    let _ = stream.write_all(request);
    let _ = stream.read_to_end(&mut response);
    String::from_utf8_lossy(&response).into_owned()
}

fn requests_and_connections_fail_alone(cluster: &Cluster) {
    let token = std::fs::read_to_string(cluster.dir().join("etc/api-token")).expect("read the token");
    let headers = format!("Host: localhost\r\nAuthorization: Bearer {}\r\nConnection: close", token.trim());
    let http_request = format!("GET /api/v1/volumes HTTP/1.1\r\n{headers}\r\n\r\n");
    let http_request = http_request.as_bytes();
    let places = [
        ("mgmt", "an API request", "/api_port", http_request),
        ("mgmt", "an HTTP connection", "/api_port", http_request),
        ("s3", "an S3 request", "/s3_port", http_request),
        ("s3", "an HTTP connection", "/s3_port", http_request),
        ("nbd", "an NBD connection", "/nbd_port", ZEROS),
        ("iscsi", "an iSCSI login", "/iscsi_port", ZEROS),
        ("nvme", "an NVMe connection", "/nvme_port", ZEROS),
    ];
    for (label, place, port, request) in places {
        let port = port_of(cluster, port);
        plant(cluster, cluster.processes()[label], place);
        let response = exchange(port, request);
        if place.ends_with("request") {
            assert!(response.starts_with("HTTP/1.1 500 "), "{place}: {response}");
        }
        let line = format!("error: {place} was ended by a panic");
        poll(&line, HANGS, || log_of(cluster, label).contains(&line).then_some(()));
        if request == http_request {
            let response = exchange(port, request);
            assert!(response.starts_with("HTTP/1.1 ") && !response.starts_with("HTTP/1.1 5"), "{place}: {response}");
        }
    }
    cluster.nbd().flush().expect("the NBD server goes on");
    let api = Api::of(cluster);
    poll("the metrics count each panic", HANGS, || {
        let page = api.get_root("/metrics").text;
        let series = page.lines().filter(|line| line.starts_with("cairn_client_isolated_panics_total{"));
        let count: f64 = series.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum();
        (count == places.len() as f64).then_some(())
    });
}

fn start_other_daemons(cluster: &mut Cluster) {
    cluster.cairn(&["volume", "create", "guest", "1G"]).must_succeed("volume create");
    let path = |name: &str| cluster.beside(name).display().to_string();
    let [vhost, csi, msm] = ["vhost.sock", "csi.sock", "msm"].map(path);
    let [msm_address, bridge_address] = [(); 2].map(|()| format!("127.0.0.1:{}", cairn_testkit::reserve_port()));
    cluster.run_by_hand("vhost", &["vhost", "serve", "guest", "--unix", &vhost]);
    cluster.run_by_hand("csi", &["csi", "controller", "--socket", &csi]);
    cluster.run_by_hand("msm", &["msm", "serve", "--dir", &msm, "--listen", &msm_address]);
    cluster.run_by_hand("bridge", &["bridge", "--listen", &bridge_address]);
    let flush_address = format!("127.0.0.1:{}", cairn_testkit::reserve_port());
    cluster.run_by_hand("hwflush-check", &["hwflush-check", "-l", &flush_address]);
    cluster.cairn(&["ha", "join", "--name", "one"]).must_succeed("ha join");
}

/// The two processes of a device wait for a state file that is a pipe, in a `/dev` of their own. They need no driver.
fn device_processes_stop(cluster: &Cluster) {
    needs!("unshare");
    let script = "mount -t tmpfs none /dev && mkdir -p /dev/cairn/.state/1 && mkfifo /dev/cairn/.state/1/state.json \
        && exec cairn volume supervise-device 1";
    let log = std::fs::File::create(cluster.dir().join("log/device.log")).expect("create the log");
    let mut command = cluster.command("unshare");
    command.args(["--map-root-user", "--mount", "sh", "-c", script]).stdin(Stdio::null()).stderr(log);
    process::die_with_test(&mut command, libc::SIGKILL);
    let mut supervisor = command.spawn().expect("start unshare");
    let server = child_of(supervisor.id(), "serve-device");
    assert_panic_stops(cluster, "device", server, "a thread");
    assert_panic_stops(cluster, "device", supervisor.id(), "a thread");
    supervisor.wait().expect("wait for the supervisor");
}

#[test]
fn a_panic_in_a_task_stops_each_kind_of_daemon_and_one_in_a_request_does_not() {
    needs_fuse!();
    let mut cluster = Cluster::start_with_planted_panics(HANGS);
    start_other_daemons(&mut cluster);
    requests_and_connections_fail_alone(&cluster);
    device_processes_stop(&cluster);
    assert_panic_stops(&cluster, "hwflush-check", cluster.processes()["hwflush-check"], "a thread");
    let ha_supervisor = child_of(cluster.processes()["agent"], "supervisor");
    assert_panic_stops(&cluster, "agent", ha_supervisor, "a thread");
    let clients = ["vhost", "csi", "msm", "bridge", "mount", "nbd", "iscsi", "nvme", "nfs", "s3", "mgmt", "agent"];
    for label in clients.into_iter().chain(["cs1", "mds1"]) {
        assert_panic_stops(&cluster, label, cluster.processes()[label], "a task");
    }
}
