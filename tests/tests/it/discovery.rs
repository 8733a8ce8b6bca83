//! Discovery, against dnsmasq and over multicast. All of it runs in network namespaces that have no route out.

use crate::by_hand::{Node, PASSWORD, active, first_mds};
use cairn_tests::cluster::scratch;
use cairn_tests::hosts::{self, Fabric, Network};
use cairn_tests::process::{self, HANGS, poll};
use std::path::Path;

/// A node on each of two hosts. The first runs the metadata server, and the second knows nothing.
fn nodes(root: &Path, network: &Network, settings: &str) -> [Node; 2] {
    let mut nodes = [0usize, 1].map(|index| {
        let mut node = Node::new(root, &format!("etc{index}"));
        node.host = Some(network.hosts()[index].again().expect("duplicate"));
        std::fs::create_dir(root.join(format!("etc{index}"))).expect("make a directory");
        std::fs::write(root.join(format!("etc{index}/discovery.conf")), settings).expect("write the settings");
        node
    });
    first_mds(&mut nodes[0], &format!("{}:2510", network.hosts()[0].addr));
    nodes
}

/// Runs dnsmasq on the first host as the authority for `stor.test`.
fn start_dns(root: &Path, node: &mut Node, allows_transfer: bool) {
    let config = root.join("dnsmasq.conf");
    let peer = if allows_transfer { "10.77.0.2" } else { "10.77.0.99" };
    let zone = format!(
        "no-resolv\nno-hosts\nauth-server=s1.stor.test,eth0\nauth-zone=stor.test\nauth-peer={peer}\n\
         host-record=s1.stor.test,10.77.0.1\n\
         srv-host=_pstorage._tcp.hand.stor.test,gone.stor.test,2510,0,1\n\
         srv-host=_pstorage._tcp.hand.stor.test,s1.stor.test,2510,1,1\n\
         srv-host=_pstorage._tcp.unlisted.stor.test,s1.stor.test,2512,0,1\n\
         srv-host=_ldap._tcp.other.stor.test,s1.stor.test,389,0,1\n\
         txt-record=pstorage_clusters.stor.test,\"hand,two\",\"three, not a name\"\n\
         txt-record=pstorage_clusters.stor.test,\"four\"\n"
    );
    std::fs::write(&config, zone).expect("write the zone");
    let cairn = std::mem::replace(&mut node.program, process::find_tool("dnsmasq").expect("looked for before"));
    node.start("dns", &["--no-daemon", &format!("--conf-file={}", config.display())]);
    node.program = cairn;
    let log = || std::fs::read_to_string(root.join("dns.log")).unwrap_or_default();
    poll("dnsmasq serves", HANGS, || log().contains("started").then_some(()));
}

#[test]
fn a_host_finds_its_cluster_through_dns() {
    crate::needs!("dnsmasq");
    if !hosts::available(Fabric::Switch) {
        return;
    }
    let scratch = scratch();
    let network = Network::new(Fabric::Switch, &["a", "b"]).expect("such hosts were made before");
    let [mut first, mut second] = nodes(scratch.path(), &network, "nameservers = 10.77.0.1\ndomains = stor.test\n");
    start_dns(scratch.path(), &mut first, false);
    let found = second.cairn(&["discover"]);
    assert_eq!(found.stdout, "four\nhand\nthree\ntwo\n", "{found:?}");
    assert!(found.stderr.contains(" Discovering using DNS TXT records: OK\n"), "{found:?}");
    assert!(found.stderr.contains(" Discovering using DNS zone transfer: FAIL"), "{found:?}");
    assert!(!found.stderr.contains("zeroconf"), "{found:?}");
    kill_dns(&mut first);
    start_dns(scratch.path(), &mut first, true);
    assert_eq!(second.json(&["discover"])["methods"][1]["clusters"], serde_json::json!(["hand", "unlisted"]));

    let mistyped = second.with_password(&["-c", "hnad", "auth-node"], PASSWORD);
    mistyped.must_fail("a mistyped name", 1, "_pstorage._tcp.hnad.stor.test. has no SRV record");
    second.with_password(&["auth-node"], PASSWORD).must_succeed("auth-node without an address");
    second.done(&["make-cs", "-r", "cs1", "--size", "64M"]);
    second.run("cs", "cs1");
    second.wait_for("the chunk server has joined", |stat| active(stat) == 1);
    assert!(!scratch.path().join("etc1/clusters/hand/bs.list").exists(), "DNS stays the source of the addresses");
    kill_dns(&mut first);
    assert!(second.stat().is_some(), "without DNS, the addresses that the cluster named last are used");
}

fn kill_dns(node: &mut Node) {
    node.child("dns").kill().and_then(|()| node.child("dns").wait()).expect("stop dnsmasq");
    node.running.retain(|(name, _)| name != "dns");
}

#[test]
fn a_host_finds_its_cluster_through_zeroconf_once_that_is_switched_on() {
    if !hosts::available(Fabric::Switch) {
        return;
    }
    let scratch = scratch();
    let network = Network::new(Fabric::Switch, &["a", "b"]).expect("such hosts were made before");
    let [_first, second] = nodes(scratch.path(), &network, "methods = zeroconf\n");
    let found = poll("the cluster is announced", HANGS, || Some(second.cairn(&["discover"])).filter(|it| it.code == 0));
    assert!(found.stdout == "hand\n" && found.stderr.contains("warning: zeroconf is on"), "{found:?}");
    cairn_tests::process::until_accepted("auth-node finds it", || second.with_password(&["auth-node"], PASSWORD));

    // This is how every other test and every quickstart runs.
    std::fs::remove_file(scratch.path().join("etc1/discovery.conf")).expect("remove the settings");
    second.cairn(&["discover"]).must_fail("no settings", 1, "discovery is off");
    second.cairn(&["stat"]).must_fail("no settings", 1, "is not known on this host");
}
