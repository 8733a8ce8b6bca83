//! Gateways and peers of the last release beside those of this release, at each stage of a rolling upgrade.

use super::{Event, Front, Kind, Row, Sites};
use crate::by_hand::Node;
use crate::compat::release::LAST;
use cairn_tests::cluster::scratch;
use cairn_tests::process;
use std::path::PathBuf;

/// Restarts the processes of a cluster with another executable, one at a time.
fn upgrade(node: &mut Node, bridge_address: &str, program: PathBuf) {
    node.program = program;
    for name in node.running.iter().map(|(name, _)| name.clone()).collect::<Vec<_>>() {
        node.stop(&name);
        match name.split('-').next().expect("a role") {
            "bridge" => node.start(&name, &["bridge", "--listen", bridge_address]),
            "agent" => node.start(&name, &["agent"]),
            role => node.run(role, &name),
        }
        node.wait_for("all chunk servers are active", |stat| {
            stat["cs"].as_array().is_some_and(|all| all.iter().all(|cs| cs["state"] == "active"))
        });
    }
}

/// A gateway with the release of `next` first forwards to the present one, and then takes its place.
fn replace_gateway(row: &mut Row<'_>, next: &Sites) {
    row.exercise();
    let mut other = row.server.start_another(next, &next.home);
    other.exercise(&mut row.volumes);
    row.exercise();
    other.exercise(&mut row.volumes);
    std::mem::replace(&mut row.server, other).stop();
    row.exercise();
    row.volumes[2].wait_for_replication(&next.home, "in-sync");
    row.exercise();
}

/// A row of each front end with several gateways, of the release of `sites`.
fn start_rows(sites: &Sites) -> [Row<'_>; 3] {
    let kinds = [Kind::Plain, Kind::Exported, Kind::Mirrored];
    [Front::SharedNbd, Front::Iscsi, Front::Nvme].map(|front| Row::start(sites, "mixed", front, &kinds))
}

/// Hands each row to a gateway of the `old` release and back.
fn exchange(stage: &str, rows: &mut [Row<'_>], old: &Sites, new: &Sites) {
    new.wait_for_bridges();
    for row in rows {
        eprintln!("{stage}: {:?}", row.server.front);
        replace_gateway(row, old);
        replace_gateway(row, new);
        row.undergo(&[Event::Resize; 3]);
    }
}

fn finalize(node: &Node) {
    process::until_accepted("finalize", || node.cairn(&["upgrade", "--finalize"]));
}

#[test]
#[ignore = "soak"]
fn gateways_and_peers_of_the_real_release_0_6_0_work_with_new_ones_throughout_an_upgrade() {
    let scratch = scratch();
    let program = LAST.binary();
    let mut servers = Sites::start_joined(scratch.path(), &program);
    let mut old = Sites::at(scratch.path());
    let new = Sites::at(scratch.path());
    old.home.program = program;
    let mut rows = start_rows(&new);

    exchange("both clusters are old", &mut rows, &old, &new);
    upgrade(&mut servers.peer, &servers.addresses[1], process::binary());
    exchange("the peer is upgraded", &mut rows, &old, &new);
    finalize(&servers.peer);
    exchange("the peer is finalized", &mut rows, &old, &new);
    upgrade(&mut servers.home, &servers.addresses[0], process::binary());
    exchange("the home cluster is upgraded", &mut rows, &old, &new);
    finalize(&servers.home);
    for mut row in rows {
        row.exercise();
        row.finish();
    }
}
