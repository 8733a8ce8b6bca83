//! Gateways and peers of release 0.2.0 beside those of this release, at each stage of a rolling upgrade.

use super::{Event, Front, Kind, Row, Sites};
use crate::by_hand::Node;
use crate::compat::release::V0_2_0;
use cairn_tests::cluster::scratch;
use cairn_tests::process;

/// Restarts the processes of a cluster with this release, one at a time.
fn upgrade(node: &mut Node, bridge_address: &str) {
    node.program = process::binary();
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

#[test]
#[ignore = "soak"]
fn gateways_and_peers_of_the_real_release_0_2_0_work_with_new_ones_throughout_an_upgrade() {
    let (scratch, program) = (scratch(), V0_2_0.binary());
    let mut servers = Sites::start_joined(scratch.path(), &program);
    let (mut old, new) = (Sites::at(scratch.path()), Sites::at(scratch.path()));
    let kinds = [Kind::Plain, Kind::Exported, Kind::Mirrored];
    let mut rows = [Front::SharedNbd, Front::Iscsi, Front::Nvme].map(|front| Row::start(&new, "mixed", front, &kinds));
    old.home.program = program;
    let mut exchange = |stage: &str| {
        new.wait_for_bridges();
        for row in &mut rows {
            eprintln!("{stage}: {:?}", row.server.front);
            replace_gateway(row, &old);
            replace_gateway(row, &new);
            row.undergo(&[Event::Resize; 3]);
        }
    };
    let finalize = |node: &Node| process::until_accepted("finalize", || node.cairn(&["upgrade", "--finalize"]));

    exchange("both clusters are old");
    upgrade(&mut servers.peer, &servers.addresses[1]);
    exchange("the peer is upgraded");
    finalize(&servers.peer);
    exchange("the peer is finalized");
    upgrade(&mut servers.home, &servers.addresses[0]);
    exchange("both are upgraded");
    finalize(&servers.home);
    for mut row in rows {
        row.exercise();
        row.finish();
    }
}
