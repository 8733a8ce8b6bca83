//! Gateways that initiators still reach, but that have lost the cluster.

use super::disks::PathState::{self, NonOptimized, Optimized, Unavailable};
use super::fronts::Server;
use super::{Front, Kind, Row, Sites, in_parallel};
use cairn_tests::cluster::scratch;
use cairn_tests::hosts::{self, Fabric, Loss, Network};
use cairn_tests::process::{self, HANGS, poll};

fn wait_for_state(server: &mut Server, state: PathState) {
    poll(&format!("the path is {state:?}"), HANGS, || (server.disks[0].path_state() == Some(state)).then_some(()));
}

#[test]
fn a_gateway_that_is_cut_off_reports_its_path_as_unavailable_until_it_is_back() {
    if !hosts::available(Fabric::Switch) {
        return;
    }
    let scratch = scratch();
    let network = Network::new(Fabric::Switch, &["cluster", "iscsi", "nvme"]).expect("hosts");
    // New processes and connections are on the host that their thread has entered.
    let enter = |host: usize| network.hosts()[host].enter().expect("enter a host");
    enter(0);
    let sites = Sites::start(scratch.path(), &process::binary(), &network.hosts()[0].addr);
    in_parallel(&[(Front::Iscsi, 1), (Front::Nvme, 2)], |&(front, host)| {
        enter(host);
        let mut row = Row::start(&sites, "cut", front, &[Kind::Plain]);
        wait_for_state(&mut row.server, Optimized);
        enter(0);
        let mut other = row.server.start_another(&sites, &sites.home);
        other.exercise(&mut row.volumes);

        let cut = [(0, host), (host, 0)].map(|(from, to)| Loss { from, to, percent: 100 });
        network.lose(&cut);
        wait_for_state(&mut other, Optimized);
        other.exercise(&mut row.volumes);
        enter(host);
        wait_for_state(&mut row.server, Unavailable);

        network.keep(&cut);
        wait_for_state(&mut row.server, NonOptimized);
        row.exercise();
        other.stop();
        row.finish();
    });
}
