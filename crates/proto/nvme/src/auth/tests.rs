//! Transactions, message by message.

use super::*;

/// The bytes 0 to 31, to be transformed with SHA-256.
const TRANSFORMED: &str = "DHHC-1:01:AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh+KfiaR:";

fn names() -> Names {
    Names { host_nqn: "nqn.host".into(), subsystem_nqn: "nqn.disks".into() }
}

fn random(byte: u8) -> Random {
    Random { challenge: [byte; 64], exponent: [byte + 1; 32], sequence: 7 }
}

fn secrets() -> Secrets {
    Secrets { host: TRANSFORMED.parse().unwrap(), controller: Secret::new([9; 32]) }
}

fn mutual_host() -> Host {
    Host::new(secrets().host, Some(secrets().controller))
}

struct Controller(Authentication);

impl Controller {
    fn new() -> Self {
        Self(Authentication::new(names()))
    }

    fn send(&mut self, message: &[u8]) -> Step {
        self.0.execute(&send_command(message.len()), message, &secrets(), || random(1)).1
    }

    fn receive(&mut self) -> (Vec<u8>, Step) {
        let (reply, step) = self.0.execute(&receive_command(), &[], &secrets(), || random(1));
        (reply.data[0].to_vec(), step)
    }

    /// Runs a transaction up to the host's reply.
    fn challenge(&mut self, host: &Host) -> (Vec<u8>, Expectation) {
        assert_eq!(self.send(&host.negotiate()), Step::Continue);
        host.reply(&names(), &self.receive().0, &random(3)).unwrap()
    }

    fn verdict_on(&mut self, message: &[u8]) -> (Vec<u8>, Step) {
        assert_eq!(self.send(message), Step::Continue);
        self.receive()
    }
}

#[test]
fn each_hash_and_group_passes_in_one_direction_and_in_both_on_the_same_queue() {
    let mut controller = Controller::new();
    for hash in [Hash::Sha256, Hash::Sha384, Hash::Sha512] {
        for group in [Group::Null, Group::Ffdhe2048] {
            for controller_secret in [None, Some(secrets().controller)] {
                let host = Host { hash, group, controller_secret, ..mutual_host() };
                let (reply, expectation) = controller.challenge(&host);
                let (verdict, mut step) = controller.verdict_on(&reply);
                assert!(expectation.is_met_by(&verdict), "{host:?}");
                if let Some(confirmation) = expectation.confirmation() {
                    assert_eq!(step, Step::Continue);
                    step = controller.send(&confirmation);
                }
                assert_eq!(step, Step::Passed, "{host:?}");
            }
        }
    }
}

/// The value was computed with Python's `pow` and `hmac`.
#[test]
fn a_proof_has_the_value_of_an_independent_computation() {
    let (reply, _) = Controller::new().challenge(&mutual_host());
    let proof: String = reply[16..48].iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(proof, "432640b80b7ba29a50c0de95320146b3d4f7207885b1cc7f74ffc0e066f70c25");
}

#[test]
fn a_wrong_secret_gets_no_proof_and_no_second_attempt() {
    let mut controller = Controller::new();
    let (reply, _) = controller.challenge(&Host { secret: Secret::new([0; 32]), ..mutual_host() });
    let (verdict, step) = controller.verdict_on(&reply);
    assert_eq!(step, Step::Failed(Failure::WrongSecret));
    assert_eq!(verdict[..8], [0, 0xf1, 0, 0, 0x34, 0x12, 1, 1]);
    assert!(verdict[8..].iter().all(|byte| *byte == 0));
    assert_eq!(controller.verdict_on(&mutual_host().negotiate()).1, Step::Failed(Failure::WrongSecret));
}

#[test]
fn a_host_sees_that_a_controller_has_another_secret() {
    let mut controller = Controller::new();
    let (reply, expectation) = controller.challenge(&Host::new(secrets().host, Some(Secret::new([0; 32]))));
    assert!(!expectation.is_met_by(&controller.verdict_on(&reply).0));
    assert_eq!(controller.send(&[0, 0xf0, 0, 0, 0x34, 0x12, 1, 1]), Step::Failed(Failure::GaveUp));
}

#[test]
fn a_changed_reply_fails() {
    type Change = fn(&mut Vec<u8>);
    let changes: [(Change, Failure); 7] = [
        (|reply| reply[4] ^= 1, Failure::Payload),
        (|reply| reply.truncate(100), Failure::Payload),
        // The controller's own challenge.
        (|reply| reply[48..80].fill(1), Failure::Payload),
        (|reply| reply[80..].fill(0), Failure::Payload),
        (|reply| reply[80..].fill(0xff), Failure::Payload),
        (|reply| reply[200] ^= 1, Failure::WrongSecret),
        // A confirmation in place of the proof.
        (|reply| reply[1] = 4, Failure::Order),
    ];
    for (change, failure) in changes {
        let mut controller = Controller::new();
        let (mut reply, _) = controller.challenge(&mutual_host());
        change(&mut reply);
        assert_eq!(controller.verdict_on(&reply).1, Step::Failed(failure));
    }
}

#[test]
fn an_unusable_offer_names_its_cause() {
    for (at, value, failure) in [
        (6, 1, Failure::SecureChannel),
        (8, 2, Failure::Protocol),
        (10, 31, Failure::Payload),
        (12, 4, Failure::Hash),
        (42, 5, Failure::Group),
    ] {
        let mut offer = mutual_host().negotiate();
        offer[at] = value;
        assert_eq!(Controller::new().verdict_on(&offer).1, Step::Failed(failure));
    }
    assert_eq!(Controller::new().receive().1, Step::Failed(Failure::Order));
}

#[test]
fn a_secret_is_read_and_written_as_hosts_do() {
    assert_eq!(secrets().host.reveal(), TRANSFORMED);
    assert_eq!(Secret::new([9; 32]).reveal(), "DHHC-1:00:CQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQlGwA0N:");
    for (text, error) in [
        (TRANSFORMED.trim_end_matches(':').to_owned(), ParseSecretError::Form),
        (TRANSFORMED.replace(":01:", ":04:"), ParseSecretError::Form),
        ("DHHC-1:00:AAAAAAAA:".to_owned(), ParseSecretError::Size),
        (TRANSFORMED.replace("AAEC", "AAED"), ParseSecretError::Checksum),
    ] {
        assert_eq!(text.parse::<Secret>(), Err(error), "{text}");
    }
}
