//! Linux's iSCSI and NVMe/TCP initiators, each with a single path through a portal that moves.

use super::network::{add_servers, ip, network, start_servers, wait_until_healthy};
use super::site::Site;
use crate::virtual_machine::find_program;
use cairn_tests::hosts::{Loss, Network};
use cairn_tests::process::{self, HANGS, poll};

const PORTALS: [(&str, &str); 2] = [("iscsi", "10.77.0.100"), ("nvme", "10.77.0.101")];
const NQN: &str = "nqn.2014-08.org.example:disk";

#[test]
#[ignore = "soak"]
fn linux_with_alua_keeps_its_file_systems_while_their_portals_move_and_fail_over() {
    let Some(program) = find_program() else { return };
    let Some(network) = network() else { return };
    let mut site = Site::new(Some(&network));
    add_servers(&mut site, network.hosts());
    site.done("ha set-config REBALANCE_PORTALS=0 LOCK_TIMEOUT=20");
    site.join(&["--interface", "eth0"]);
    let iqn = site.done("iscsi create -n disk --insecure-allow-any");
    site.done("iscsi lun create -t disk --size 48M");
    site.done("iscsi start -t disk");
    site.done(&format!("nvme create {NQN} --allow-any-host --no-secret --start"));
    site.done("volume create namespace 48M");
    site.done(&format!("nvme namespace create {NQN} namespace"));
    for (protocol, address) in PORTALS {
        site.done(&format!("ha create {protocol} --portal {protocol} --address {address}/24 --node a --wait"));
    }

    let share = site.path("share");
    std::fs::create_dir(&share).expect("create a directory");
    std::fs::write(share.join("run.sh"), include_str!("initiators.sh")).expect("write the script");
    let mut command = network.hosts()[3].command(&program);
    let script = format!("bash /share/run.sh {} {} {} {NQN}", PORTALS[0].1, iqn.trim(), PORTALS[1].1);
    command.arg("--share").arg(&share).arg("--").arg(script);
    std::thread::scope(|scope| {
        let guest = scope.spawn(move || process::run(&mut command, 4 * HANGS));
        for event in ["move", "kill", "cut"] {
            poll(event, 2 * HANGS, || (share.join(event).exists() || guest.is_finished()).then_some(()));
            if guest.is_finished() {
                break;
            }
            cause(event, &mut site, &network);
            site.touch(&format!("share/{event}.done"));
        }
        eprintln!("{}", guest.join().expect("the guest has ended").must_succeed("the guest"));
    });
}

fn cause(event: &str, site: &mut Site, network: &Network) {
    let move_to = |site: &Site, index: usize| {
        for (protocol, _) in PORTALS {
            if site.runs(protocol, None) != index {
                site.done(&format!("ha move {protocol} {} --wait", super::NAMES[index]));
            }
        }
    };
    let wait_for_failover = |site: &Site, from: usize| {
        for (protocol, _) in PORTALS {
            site.runs(protocol, Some(from));
        }
    };
    match event {
        "move" => move_to(site, 1),
        "kill" => {
            ip(&network.hosts()[1], "link set eth0 down");
            site.kill_node(1);
            wait_for_failover(site, 1);
            ip(&network.hosts()[1], "link set eth0 up");
            start_servers(site, 1);
            site.start_agent(1);
            site.wait_for_node(1, "up");
            wait_until_healthy(site);
            move_to(site, 2);
        }
        // The guest still reaches the node that is cut off.
        _ => {
            network.lose(&[(2, 0), (2, 1), (0, 2), (1, 2)].map(|(from, to)| Loss { from, to, percent: 100 }));
            wait_for_failover(site, 2);
        }
    }
}
