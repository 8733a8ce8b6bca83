//! A chunk server is made on a host whose firewall lets nobody in.

use crate::by_hand::{Node, PASSWORD, first_mds};
use cairn_tests::cluster::scratch;
use cairn_tests::hosts::{self, Fabric, Network};

#[test]
fn who_makes_a_chunk_server_that_others_cannot_reach_is_warned() {
    if !hosts::available(Fabric::Switch) {
        return;
    }
    let scratch = scratch();
    let network = Network::new(Fabric::Switch, &["a", "b"]).expect("such hosts were made before");
    let [mut first, second] = [0usize, 1].map(|index| {
        let mut node = Node::new(scratch.path(), &format!("etc{index}"));
        node.host = Some(network.hosts()[index].again().expect("duplicate"));
        node
    });
    let mds = format!("{}:2510", network.hosts()[0].addr);
    first_mds(&mut first, &mds);
    second.with_password(&["auth-node", "-b", &mds], PASSWORD).must_succeed("auth-node");
    network.hosts()[1].close_port(3001).expect("the kernel took such rules before");
    let make = |port: u16| {
        let dir = format!("cs{port}");
        let addr = format!("{}:{port}", network.hosts()[1].addr);
        let made = second.cairn(&["make-cs", "-r", &dir, "-a", &addr, "--size", "64M"]);
        assert_eq!(made.code, 0, "{}", made.text());
        (addr, made.stderr)
    };
    let (addr, said) = make(3001);
    let expected = format!("warning: MDS#1 at {mds} cannot reach this machine at {addr} (no answer within 2 s); open");
    assert!(said.contains(&expected), "{said}");
    let (_, said) = make(3002);
    assert!(!said.contains("cannot reach"), "{said}");
}
