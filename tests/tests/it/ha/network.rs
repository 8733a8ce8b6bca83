//! Floating addresses and portals on hosts in network namespaces. The fourth host is a client.

use super::site::{NAMES, Site, install, wait};
use crate::by_hand::{active, voters};
use crate::s3::S3;
use cairn_tests::hosts::{self, Fabric, Host, Loss, Network};
use cairn_tests::process::{self, HANGS, poll};
use std::io::{BufRead, BufReader, Write};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

const PORTAL: &str = "10.77.0.100";

pub fn network() -> Option<Network> {
    let is_possible = hosts::available(Fabric::Switch) && process::have_tools(&["unshare", "hostname"]);
    is_possible.then(|| Network::new(Fabric::Switch, &["a", "b", "c", "client"]).expect("such hosts were made before"))
}

pub fn ip(host: &Host, line: &str) -> String {
    let path = process::find_tool("ip").expect("looked for before");
    process::run(host.command(path).args(line.split(' ')), HANGS).must_succeed(line)
}

fn has(host: &Host, address: &str) -> bool {
    ip(host, "address show").contains(&format!(" {address}/"))
}

/// Runs `work` with the sockets of a host.
fn on<T: Send>(host: &Host, work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| scope.spawn(|| host.enter().map(|()| work()).expect("enter")).join().expect("no panic"))
}

#[test]
fn floating_addresses_are_announced_and_one_in_use_is_refused() {
    let Some(network) = network() else { return };
    let mut site = Site::new(Some(&network));
    let hosts = network.hosts();
    let client = &hosts[3];
    ip(client, "address add fd00::4/64 dev eth0 nodad");
    // The client keeps what it has learned, unless it is told otherwise.
    for table in ["arp_cache", "ndisc_cache"] {
        ip(client, &format!("ntable change name {table} dev eth0 base_reachable 3600000"));
    }
    site.done("ha set-config MAX_RESTARTS=0 MAX_RELOCATIONS=0 LOCK_TIMEOUT=20");
    site.join(&["--interface", "eth0"]);
    let hook = "#!/bin/sh\necho \"$1 $2 $CAIRN_HA_NODE\" >>routes\n";
    (0..3).for_each(|index| install(&site.ha_path(index, "hooks/address"), hook));

    for (name, address, prefix) in [("four", "10.77.0.50", 24), ("six", "fd00::50", 64)] {
        site.done(&format!("ha add {name} --address {address}/{prefix} --node a --wait"));
        let parsed: IpAddr = address.parse().expect("an address");
        let listener = on(&hosts[0], || TcpListener::bind((parsed, 7))).expect("listen on the floating address");
        on(client, || TcpStream::connect((parsed, 7))).expect("connect to it");
        drop(listener);
        site.done(&format!("ha move {name} b --wait"));
        assert!(!has(&hosts[0], address) && has(&hosts[1], address));
        let link = ip(&hosts[1], "-brief link show eth0");
        let mac = link.split_whitespace().nth(2).expect("a hardware address");
        wait("the client learns the new host", || {
            ip(client, &format!("neighbor show {address}")).contains(mac).then_some(())
        });
        let expected = ["up", "down", "up"]
            .iter()
            .zip(["a", "a", "b"])
            .map(|(event, node)| format!("{event} {address}/{prefix} {node}"));
        assert!(site.lines("routes").ends_with(&expected.collect::<Vec<_>>()), "{:?}", site.lines("routes"));
    }
    for (line, cause) in [
        ("ha add x --address 10.77.0.50/24", "10.77.0.50 is already in use by the resource four"),
        ("ha add theirs --address 10.77.0.4/24 --wait", "10.77.0.4 is already in use by"),
        ("ha add theirs6 --address fd00::4/64 --wait", "fd00::4 is already in use by"),
        ("ha add own --address 10.77.0.3/24 --only c --wait", "already in use on eth0 of this host"),
    ] {
        site.run(line).must_fail(line, 1, cause);
    }
    assert!(has(&hosts[2], "10.77.0.3"), "a host keeps its own address");

    // Nothing is left on the host to remove the addresses but the kernel.
    site.kill_node(1);
    for (name, address) in [("four", "10.77.0.50"), ("six", "fd00::50")] {
        assert!(has(&hosts[site.runs(name, Some(1))], address) && !has(&hosts[1], address));
    }
}

#[test]
fn nvme_and_iscsi_portals_spread_over_the_nodes_and_restart_when_their_gateway_dies() {
    let Some(network) = network() else { return };
    let mut site = Site::new(Some(&network));
    site.done("ha set-config LOCK_TIMEOUT=300");
    site.join(&["--interface", "eth0"]);
    let portals = [("iscsi", "10.77.0.61", 3260), ("nvme", "10.77.0.62", 4420), ("iscsi", "10.77.0.63", 3260)];
    let nodes = portals.map(|(protocol, address, port)| {
        site.done(&format!("ha add {address} --portal {protocol} --address {address}/24 --wait"));
        on(&network.hosts()[3], || TcpStream::connect((address, port))).expect("connect to the portal");
        site.runs(address, None)
    });
    let supervisor = super::site::children(site.agent(nodes[0]))[0];
    let is_gateway =
        |pid: &u32| std::fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|it| it.contains("serve"));
    let gateway = || super::site::children(supervisor).into_iter().find(is_gateway);
    let old = gateway().expect("the gateway runs");
    process::signal(old, libc::SIGKILL);
    wait("the gateway is started again", || gateway().filter(|new| *new != old));
    assert!(site.wait_for_group("10.77.0.61", "running")["error"].as_str().expect("text").contains("gateway ended"));
    // A node that was slow to renew its lease gets its portal later.
    wait("the portals spread", || {
        let mut owners = portals.map(|(_, address, _)| site.runs(address, None));
        owners.sort_unstable();
        (owners == [0, 1, 2]).then_some(())
    });

    site.done("ha set-config REBALANCE_PORTALS=0");
    let port_on = |node: usize| {
        wait("the gateway is listed", || {
            let gateways = site.nodes[0].json(&["nvme", "gateway", "list"]);
            let is_there = |gateway: &&serde_json::Value| gateway["host"] == NAMES[node] && gateway["up"] == true;
            gateways.as_array()?.iter().find(is_there).map(|gateway| gateway["port"].clone())
        })
    };
    let from = site.runs("10.77.0.62", None);
    let before = port_on(from);
    let to = (from + 1) % NAMES.len();
    site.done(&format!("ha move 10.77.0.62 {} --wait", NAMES[to]));
    assert_eq!(port_on(to), before, "a portal keeps its port id");
}

#[test]
#[ignore = "soak"]
fn an_s3_portal_serves_its_objects_from_another_node_when_its_host_dies() {
    let Some(network) = network() else { return };
    let mut site = Site::new(Some(&network));
    let hosts = network.hosts();
    add_servers(&mut site, hosts);
    site.join(&["--interface", "eth0"]);
    let client = S3::at(&format!("{PORTAL}:9000"), &site.nodes[0].json(&["s3", "user", "create", "ann"]));
    let send = |method, target, body| on(&hosts[3], || wait("an answer", || client.attempt(method, target, body)));
    site.done(&format!(
        "ha add portal --portal s3 --address {PORTAL}/24 --node b --wait -- --shards 2 --insecure-no-tls"
    ));
    send("PUT", "/bucket", b"");
    send("PUT", "/bucket/before", b"written on b");

    ip(&hosts[1], "link set eth0 down");
    site.kill_node(1);
    assert!(has(&hosts[site.runs("portal", Some(1))], PORTAL));
    assert_eq!(send("GET", "/bucket/before", b""), b"written on b");
    send("PUT", "/bucket/after", b"written elsewhere");
    assert_eq!(send("GET", "/bucket/after", b""), b"written elsewhere");
}

#[test]
#[ignore = "soak"]
fn an_nfs_portal_answers_on_its_floating_address() {
    use std::io::{Read, Write};
    let Some(network) = network() else { return };
    let mut site = Site::new(Some(&network));
    site.done("ha set-config LOCK_TIMEOUT=300");
    site.join(&["--interface", "eth0"]);
    site.done("ha add files --portal nfs --address 10.77.0.64/24 --wait");
    let mut stream = on(&network.hosts()[3], || TcpStream::connect(("10.77.0.64", 2049))).expect("connect");
    let null_call = [0x8000_0028_u32, 9, 0, 2, 100_003, 3, 0, 0, 0, 0, 0].map(u32::to_be_bytes).concat();
    stream.write_all(&null_call).expect("send");
    let mut reply = [0; 28];
    stream.read_exact(&mut reply).expect("a reply");
    assert_eq!(reply[..], [0x8000_0018_u32, 9, 1, 0, 0, 0, 0].map(u32::to_be_bytes).concat());

    let get_port = [9_u32, 0, 2, 100_000, 2, 3, 0, 0, 0, 0, 100_005, 3, 6, 0].map(u32::to_be_bytes).concat();
    let mut mapper = on(&network.hosts()[3], || TcpStream::connect(("10.77.0.64", 111))).expect("connect");
    mapper.write_all(&[&0x8000_0038_u32.to_be_bytes()[..], &get_port].concat()).expect("send");
    let mut record = [0; 32];
    mapper.read_exact(&mut record).expect("a reply");
    assert_eq!(record[28..], 2049_u32.to_be_bytes());
    let socket = on(&network.hosts()[3], || std::net::UdpSocket::bind("0.0.0.0:0")).expect("bind");
    socket.set_read_timeout(Some(cairn_tests::process::HANGS)).expect("set a timeout");
    socket.send_to(&get_port, ("10.77.0.64", 111)).and_then(|_| socket.recv(&mut reply)).expect("a datagram");
    assert_eq!(reply[..], record[4..]);
}

pub fn start_servers(site: &mut Site, index: usize) {
    site.nodes[index].run("mds", &format!("mds{}", index + 1));
    site.nodes[index].run("cs", &format!("cs{}", index + 1));
}

/// Adds metadata servers and chunk servers, so that each host has one of each.
pub fn add_servers(site: &mut Site, hosts: &[Host]) {
    for (index, host) in hosts.iter().enumerate().take(3) {
        let node = &mut site.nodes[index];
        let [mds, cs] = ["mds", "cs"].map(|role| format!("{role}{}", index + 1));
        if index > 0 {
            node.done(&["make-mds", "-a", &format!("{}:2510", host.addr), "-r", &mds, "-b", "10.77.0.1:2510"]);
            node.run("mds", &mds);
        }
        node.done(&["make-cs", "-r", &cs, "-a", &format!("{}:3001", host.addr), "--size", "512M"]);
        node.run("cs", &cs);
        node.wait_for("the servers have joined", |stat| voters(stat) == index + 1 && active(stat) == index + 1);
    }
}

pub fn wait_until_healthy(site: &Site) {
    wait("the cluster is healthy", || {
        site.nodes[0].stat().filter(|it| it["health"] == "healthy" && it["chunks"]["total"] == it["chunks"]["healthy"])
    });
}

/// Writes numbered blocks through one iSCSI session until `is_done`, and then reads them all back.
fn write_and_verify(client: &Host, url: &str, written: &AtomicU64, is_done: &AtomicBool) {
    let mut command = client.command("qemu-io");
    command.args(["-f", "raw", "-t", "none", url]).stdin(Stdio::piped()).stdout(Stdio::piped());
    process::die_with_test(&mut command, libc::SIGKILL);
    let mut child = command.spawn().expect("start qemu-io");
    let mut input = child.stdin.take().expect("piped");
    let mut output = BufReader::new(child.stdout.take().expect("piped"));
    let mut transfer = |verb: &str, block: u64, expected: &str| {
        writeln!(input, "{verb} -P {} {} 4k", block % 255 + 1, block * 4096).expect("qemu-io takes commands");
        let mut line = String::new();
        output.read_line(&mut line).expect("qemu-io answers");
        assert!(line.contains(expected), "block {block}: {line}");
        output.read_line(&mut line).expect("qemu-io prints the speed");
    };
    while !is_done.load(SeqCst) {
        transfer("write", written.load(SeqCst), "wrote 4096/4096");
        written.fetch_add(1, SeqCst);
        process::pause();
    }
    (0..written.load(SeqCst)).for_each(|block| transfer("read", block, "read 4096/4096"));
    drop(input);
    assert!(child.wait().expect("wait").success());
}

#[test]
#[ignore = "soak"]
fn an_iscsi_client_writes_without_an_error_while_one_host_is_killed_and_another_cut_off() {
    crate::needs!("qemu-io");
    let Some(network) = network() else { return };
    let mut site = Site::new(Some(&network));
    let hosts = network.hosts();
    add_servers(&mut site, hosts);
    site.done("ha set-config OUTAGE_GRACE=300");
    site.join(&["--interface", "eth0"]);
    let iqn = site.done("iscsi create -n disk --insecure-allow-any");
    site.done("iscsi lun-add -t disk --size 128M");
    site.done("iscsi start -t disk");
    // The first host also leads the metadata servers, which is the slowest case.
    site.done(&format!("ha add portal --portal iscsi --address {PORTAL}/24 --node a --wait"));

    let url = format!("iscsi://{PORTAL}/{}/1", iqn.trim());
    let written = AtomicU64::new(0);
    let is_done = AtomicBool::new(false);
    let mut times = Vec::new();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| write_and_verify(&hosts[3], &url, &written, &is_done));
        let progresses = || {
            let goal = written.load(SeqCst) + 50;
            poll("the client writes", HANGS, || (written.load(SeqCst) >= goal || writer.is_finished()).then_some(()));
        };
        let mut takeover = |what: &str, from: usize| {
            let begun = process::now();
            let to = wait("the address moves", || (0..3).find(|index| *index != from && has(&hosts[*index], PORTAL)));
            assert!(!has(&hosts[from], PORTAL), "two hosts have the address");
            times.push(begun.elapsed());
            progresses();
            eprintln!(
                "{what}: the address moved after {:.1?}, 50 writes were done after {:.1?}",
                times[times.len() - 1],
                begun.elapsed()
            );
            to
        };
        let faults = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            progresses();
            ip(&hosts[0], "link set eth0 down");
            site.kill_node(0);
            let second = takeover("kill", 0);
            ip(&hosts[0], "link set eth0 up");
            start_servers(&mut site, 0);
            site.start_agent(0);
            site.wait_for_node(0, "up");
            wait_until_healthy(&site);

            // The client still reaches the host that is cut off.
            let others = (0..3).filter(|index| *index != second);
            let both_ways = others.flat_map(|other| [(second, other), (other, second)]);
            network.lose(&both_ways.map(|(from, to)| Loss { from, to, percent: 100 }).collect::<Vec<_>>());
            let third = takeover("cut", second);
            network.heal();
            site.wait_for_node(second, "up");
            wait_until_healthy(&site);

            assert!(site.done(&format!("node drain {}", NAMES[third])).contains("can be stopped safely"));
            site.runs("portal", Some(third));
            progresses();
        }));
        is_done.store(true, SeqCst);
        if let Err(panic) = faults {
            std::panic::resume_unwind(panic);
        }
    });
    assert!(times.iter().all(|time| *time < Duration::from_secs(20)), "{times:?}");
}

#[test]
#[ignore = "soak"]
fn the_clients_of_a_fenced_host_are_revoked() {
    let Some(network) = network() else { return };
    let mut site = Site::new(Some(&network));
    add_servers(&mut site, network.hosts());
    site.join(&[]);
    for (index, volume) in [(1, "kept"), (2, "lost")] {
        site.done(&format!("volume create {volume} 16M"));
        site.nodes[index].start(volume, &["nbd", "serve", volume]);
    }
    let holders = |stat: &serde_json::Value| {
        stat["clients"].as_array().expect("a list").iter().filter(|it| it["leases"] != 0).count()
    };
    site.nodes[0].wait_for("both volumes are open", |stat| holders(stat) == 2);
    site.kill_agent(2);
    let status = wait("the export ends", || site.nodes[2].child("lost").try_wait().expect("wait"));
    assert_eq!((status.code(), site.nodes[1].child("kept").try_wait().expect("wait")), (Some(5), None));
}
