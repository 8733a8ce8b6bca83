//! Subsystems whose hosts have secrets.

use crate::fixture::{NQN, Target, assert_closes, status};
use cairn_nvme::initiator::{Error, Host, Options, Queue};
use cairn_nvme::proto::auth::{self, Secret, Secrets};
use cairn_nvme::proto::{Connect, Status};

fn secrets(number: u8) -> Secrets {
    Secrets { host: Secret::new([number; 32]), controller: Secret::new([!number; 32]) }
}

/// Gives each host the secrets of a number.
fn require(target: &Target, hosts: &[(u8, u8)]) {
    let all = hosts.iter().map(|(host, number)| (target.options(*host).host_nqn, secrets(*number))).collect();
    target.inside(move |it| it.server.set_secrets(NQN, Some(all)));
}

fn knowing(target: &Target, host: u8, number: u8) -> Options {
    let Secrets { host: secret, controller } = secrets(number);
    Options { secrets: Some(auth::Host::new(secret, Some(controller))), ..target.options(host) }
}

#[test]
fn a_host_needs_its_own_secret_and_one_that_came_without_is_disconnected() {
    let target = Target::start();
    let (_host, mut unproven) = target.connect(1);
    require(&target, &[(1, 1), (2, 2)]);
    assert_closes(&mut unproven);
    assert!(matches!(Host::connect(&knowing(&target, 1, 2)), Err(Error::Authentication)));
    assert_eq!(status(Host::connect(&knowing(&target, 3, 1))), Status::CONNECT_CONTROLLER_BUSY);
    let mut host = Host::connect(&knowing(&target, 1, 1)).unwrap();
    let mut queue = host.io_queue().unwrap();
    queue.write(1, 0, &[1; 512]).unwrap();

    require(&target, &[(1, 7)]);
    queue.authenticate(&knowing(&target, 1, 7)).unwrap();
    assert_eq!(queue.read(1, 0, 512).unwrap(), [1; 512]);
    assert!(matches!(host.admin.authenticate(&knowing(&target, 1, 1)), Err(Error::Authentication)));
    assert_closes(&mut queue);
}

#[test]
fn a_queue_serves_and_disturbs_nothing_before_it_has_authenticated() {
    let target = Target::start();
    require(&target, &[(1, 1)]);
    let mut host = Host::connect(&knowing(&target, 1, 1)).unwrap();
    let impostor = knowing(&target, 1, 2);
    let (mut unproven, result) = Queue::connect_only(&impostor, host.controller_id, 1).unwrap();
    assert_ne!(result & auth::REQUIRED, 0);
    assert_eq!(status(unproven.write(1, 0, &[1; 512])), Status::AUTHENTICATION_REQUIRED);
    assert_eq!(status(unproven.read(1, 0, 512)), Status::AUTHENTICATION_REQUIRED);
    let mut queue = host.io_queue().unwrap();
    assert!(matches!(unproven.authenticate(&impostor), Err(Error::Authentication)));
    assert_closes(&mut unproven);
    assert_eq!(queue.read(1, 0, 512).unwrap(), [0; 512]);
    assert_eq!(target.log(), [""; 0]);
}

#[test]
fn connections_that_never_authenticate_lock_no_host_out() {
    let target = Target::start();
    require(&target, &[(1, 1)]);
    let mut early = Host::connect(&knowing(&target, 1, 1)).unwrap();
    let connect = |_| Queue::connect_only(&target.options(1), Connect::ANY_CONTROLLER, 0).unwrap();
    let _unproven: Vec<_> = (0..300).map(connect).collect();
    Host::connect(&knowing(&target, 1, 1)).unwrap();
    early.io_queue().unwrap();
}
