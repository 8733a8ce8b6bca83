//! DH-HMAC-CHAP. An input is a series of messages, each behind its size in two bytes; an empty one fetches a message.

use crate::alloc::measured;
use crate::{Bound, Seeds, Shape, Target, seed, unsealed};
use cairn_nvme_proto::auth::{self, Authentication, Group, Host, Names, Random, Secret, Secrets, Step};

pub const TARGET: Target = Target {
    name: "nvme_auth",
    covers: "the messages of DH-HMAC-CHAP in any order, and secrets as text; no proof made without the secret may pass",
    entry: "cairn_nvme_proto::auth::Authentication::execute",
    shape: Shape::Bytes,
    bound: Bound { base: 1 << 20, factor: 8, why: "a message has at most 8 KiB" },
    run,
    seal: unsealed,
    seeds,
};

const RANDOM: Random = Random { challenge: [1; 64], exponent: [2; 32], sequence: 3 };
const KNOWN: u8 = 4;
const UNKNOWN: u8 = 5;

fn names() -> Names {
    Names { host_nqn: "host".into(), subsystem_nqn: "disks".into() }
}

fn secrets(byte: u8) -> Secrets {
    Secrets { host: Secret::new([byte; 32]), controller: Secret::new([6; 32]) }
}

/// True if the host has passed.
fn converse(mut bytes: &[u8], secrets: &Secrets) -> bool {
    let mut controller = Authentication::new(names());
    while let Some((size, rest)) = bytes.split_first_chunk() {
        let (message, rest) = rest.split_at(rest.len().min(u16::from_le_bytes(*size).into()));
        bytes = rest;
        let command = if message.is_empty() { auth::receive_command() } else { auth::send_command(message.len()) };
        match controller.execute(&command, message, secrets, || RANDOM).1 {
            Step::Continue => {}
            step => return step == Step::Passed,
        }
    }
    false
}

fn run(bytes: &[u8]) {
    measured(bytes.len(), || {
        let _ = String::from_utf8_lossy(bytes).parse::<Secret>();
        converse(bytes, &secrets(KNOWN));
        assert!(!converse(bytes, &secrets(UNKNOWN)), "a host passed without the secret");
    });
}

fn transaction(host: &Host) -> Vec<u8> {
    let mut controller = Authentication::new(names());
    let offer = host.negotiate();
    controller.execute(&auth::send_command(offer.len()), &offer, &secrets(KNOWN), || RANDOM);
    let (challenge, _) = controller.execute(&auth::receive_command(), &[], &secrets(KNOWN), || RANDOM);
    let random = Random { challenge: [7; 64], ..RANDOM };
    let (reply, expectation) = host.reply(&names(), &challenge.data[0], &random).expect("it is a challenge");
    let messages = [offer, Vec::new(), reply, Vec::new()].into_iter().chain(expectation.confirmation());
    messages.flat_map(|message| [(message.len() as u16).to_le_bytes().to_vec(), message]).flatten().collect()
}

fn seeds() -> Seeds {
    let Secrets { host, controller } = secrets(KNOWN);
    vec![
        seed("secret", host.reveal().into()),
        seed("one-way", transaction(&Host { group: Group::Null, ..Host::new(host.clone(), None) })),
        seed("mutual", transaction(&Host::new(host, Some(controller)))),
    ]
}
