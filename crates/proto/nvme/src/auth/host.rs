//! The host's side of a transaction, for tests and benchmarks.

use super::message::{self, CHALLENGE, CONTROLLER_SUCCESS, HOST_SUCCESS, Header, REPLY};
use super::proof::{Agreement, Challenge, Group, Hash, Names, Prover};
use super::{Random, Secret};

const TRANSACTION: u16 = 0x1234;

/// What a host knows and offers.
#[derive(Clone, Debug)]
pub struct Host {
    pub secret: Secret,
    /// With it, the controller must prove itself too.
    pub controller_secret: Option<Secret>,
    pub hash: Hash,
    pub group: Group,
}

/// The proof that a host expects of the controller; empty if it has asked for none.
pub struct Expectation(Vec<u8>);

impl Host {
    pub fn new(secret: Secret, controller_secret: Option<Secret>) -> Self {
        Self { secret, controller_secret, hash: Hash::Sha256, group: Group::Ffdhe2048 }
    }

    /// The first message.
    pub fn negotiate(&self) -> Vec<u8> {
        message::negotiate(TRANSACTION, self.hash, self.group)
    }

    /// The reply to the controller's first message, if that is a challenge.
    pub fn reply(&self, names: &Names, message: &[u8], random: &Random) -> Option<(Vec<u8>, Expectation)> {
        let (header, values) = Header::parse(message).filter(|(header, _)| header.kind == CHALLENGE)?;
        let (value, rest) = values.split_at_checked(self.hash.size())?;
        let shared_value = self.group.shared_value(&random.exponent, rest.get(..header.public_size.into())?)?;
        let agreement = Agreement { names, transaction: TRANSACTION, hash: self.hash, shared_value };
        let proof = agreement.prove(Prover::Host, &self.secret, Challenge { value, sequence: header.sequence });
        let own = random.challenge(self.hash);
        let expected = self.controller_secret.as_ref().map(|secret| agreement.prove(Prover::Controller, secret, own));
        let reply =
            Header { kind: REPLY, choice: expected.is_some().into(), group: 0, sequence: own.sequence, ..header };
        let public = self.group.public_value(&random.exponent);
        Some((reply.followed_by(&[&proof, own.value, &public]), Expectation(expected.unwrap_or_default())))
    }
}

impl Expectation {
    pub fn is_met_by(&self, message: &[u8]) -> bool {
        Header::parse(message)
            .is_some_and(|(header, proof)| header.kind == CONTROLLER_SUCCESS && proof.starts_with(&self.0))
    }

    /// The last message, if the controller waits for one.
    pub fn confirmation(&self) -> Option<Vec<u8>> {
        let header = Header { kind: HOST_SUCCESS, transaction: TRANSACTION, ..Header::default() };
        (!self.0.is_empty()).then(|| header.followed_by(&[]))
    }
}
