//! Who may connect, and what discovery tells them.

use crate::fixture::{NQN, Target, assert_closes, status};
use cairn_nvme::Access;
use cairn_nvme::initiator::{Host, Options, Queue};
use cairn_nvme::proto::command::{u16_at, u64_at};
use cairn_nvme::proto::{DISCOVERY_NQN, Status};

const OTHER_NQN: &str = "nqn.2014-08.org.example:other";

fn allow(target: &Target, hosts: &[u8]) {
    let access = Access::Hosts(hosts.iter().map(|host| target.options(*host).host_nqn).collect());
    target.inside(move |it| it.server.set_subsystem(NQN, "serial", &access));
}

#[test]
fn a_host_that_leaves_the_allow_list_is_disconnected_and_others_go_on() {
    let target = Target::start();
    allow(&target, &[1, 2]);
    assert_eq!(status(Host::connect(&target.options(3))), Status::CONNECT_INVALID_HOST);
    let (_first_host, mut first) = target.connect(1);
    let (mut second_host, mut second) = target.connect(2);
    allow(&target, &[1]);
    assert_closes(&mut second);
    assert_closes(&mut second_host.admin);
    first.write(1, 0, &[1; 512]).unwrap();
}

#[test]
fn a_stopped_subsystem_asks_hosts_to_retry_and_an_unknown_one_does_not() {
    let target = Target::start();
    let (_host, mut queue) = target.connect(1);
    target.inside(|it| it.server.set_online(NQN, false));
    assert_closes(&mut queue);
    assert_eq!(status(Host::connect(&target.options(1))), Status::CONNECT_CONTROLLER_BUSY);
    target.inside(|it| it.server.remove_subsystem(NQN));
    assert_eq!(status(Host::connect(&target.options(1))), Status::CONNECT_INVALID_PARAMETERS);
}

#[test]
fn an_io_queue_must_belong_to_the_host_and_subsystem_of_its_controller() {
    let target = Target::start();
    target.inside(|it| {
        it.server.set_subsystem(OTHER_NQN, "other", &Access::Anyone);
        it.server.set_online(OTHER_NQN, true);
    });
    let (host, _queue) = target.connect(1);
    let own = target.options(1);
    let join = |options: &Options, queue_id| status(Queue::connect(options, host.controller_id, queue_id));
    let strangers = [
        Options { host_id: own.host_id, ..target.options(2) },
        Options { host_id: [2; 16], ..own.clone() },
        Options { subsystem_nqn: OTHER_NQN.to_owned(), ..own.clone() },
    ];
    strangers.iter().for_each(|it| assert_eq!(join(it, 2), Status::CONNECT_INVALID_PARAMETERS.retryable(), "{it:?}"));
    assert_eq!(join(&own, 1), Status::COMMAND_SEQUENCE_ERROR);
    assert_eq!(join(&own, 9), Status::CONNECT_INVALID_PARAMETERS);
    assert_eq!(join(&own, 2), Status::SUCCESS);
}

/// Port id, address, TCP port and NQN of each entry.
fn discover(host: &mut Host) -> Vec<String> {
    let count = u64_at(&host.log(0x70, 1024).unwrap(), 8) as usize;
    let text = |field: &[u8]| String::from_utf8_lossy(field).trim_end_matches([' ', '\0']).to_owned();
    let entry =
        |it: &[u8]| format!("{} {}:{} {}", u16_at(it, 4), text(&it[512..768]), text(&it[32..64]), text(&it[256..512]));
    host.log(0x70, 1024 * (1 + count)).unwrap()[1024..].chunks(1024).map(entry).collect()
}

#[test]
fn discovery_lists_only_the_paths_that_a_host_may_use() {
    let target = Target::start();
    // Only listed: nothing connects to it.
    let portals = vec![(1, target.address), (2, "192.0.2.1:4420".parse().unwrap())];
    target.inside(|it| it.server.set_portals(portals));
    let mut host = Host::connect(&Options::new(target.address, DISCOVERY_NQN, 1)).unwrap();
    let own = format!("1 {} {NQN}", target.address);
    assert_eq!(discover(&mut host), std::slice::from_ref(&own));
    allow(&target, &[1]);
    assert_eq!(host.event().unwrap(), 0x70_f002);
    assert_eq!(discover(&mut host), [own, format!("2 192.0.2.1:4420 {NQN}")]);
    allow(&target, &[2]);
    assert_eq!(discover(&mut host), [""; 0]);
    assert_eq!(status(host.io_queue()), Status::COMMAND_SEQUENCE_ERROR);
}
