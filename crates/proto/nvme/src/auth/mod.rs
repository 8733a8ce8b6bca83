//! DH-HMAC-CHAP: NVM Express Base 2.0, section 8.13.5. This is the controller's side, for one queue.
//!
//! The host sends its offer, fetches a challenge, sends its proof, and fetches the verdict. If it has sent a challenge
//! of its own, the verdict has the controller's proof, and the host confirms that.
//!
//! Invariant: the controller uses its own secret only after the host has proven its secret.

mod host;
mod message;
mod proof;
mod secret;
#[cfg(test)]
mod tests;

pub use host::{Expectation, Host};
pub use message::{MESSAGE_SIZE_MAX, carries_message, receive_command, send_command};
pub use proof::{Group, Hash, Names};
pub use secret::{ParseSecretError, Secret, Secrets};

use crate::command::u16_at;
use crate::{Command, Reply, Status};
use message::*;
use proof::{Agreement, Challenge, Prover};

/// In the result of a Connect command: the host must authenticate before anything else.
pub const REQUIRED: u64 = 1 << 17;

/// Unpredictable values for one transaction.
#[derive(Clone)]
pub struct Random {
    pub challenge: [u8; 64],
    pub exponent: [u8; 32],
    pub sequence: u32,
}

impl Random {
    fn challenge(&self, hash: Hash) -> Challenge<'_> {
        Challenge { value: &self.challenge[..hash.size()], sequence: self.sequence.max(1) }
    }
}

/// Why a transaction has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    #[error("its secret is wrong")]
    WrongSecret,
    #[error("it does not offer DH-HMAC-CHAP")]
    Protocol,
    #[error("it asks for TLS, which is not supported")]
    SecureChannel,
    #[error("it offers none of SHA-256, SHA-384 and SHA-512")]
    Hash,
    #[error("it offers neither the group ffdhe2048 nor the null group")]
    Group,
    #[error("a message is malformed")]
    Payload,
    #[error("a message is out of order")]
    Order,
    #[error("it has given up, probably because its secret for the controller is wrong")]
    GaveUp,
}

impl Failure {
    fn explanation(self) -> u8 {
        match self {
            Self::WrongSecret | Self::GaveUp => 1,
            Self::Protocol => 2,
            Self::SecureChannel => 3,
            Self::Hash => 4,
            Self::Group => 5,
            Self::Payload => 6,
            Self::Order => 7,
        }
    }
}

/// What follows the reply to a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Continue,
    /// The queue may be used. The host may begin another transaction later.
    Passed,
    /// The connection must be closed.
    Failed(Failure),
}

struct Exchange {
    hash: Hash,
    group: Group,
    random: Random,
}

enum State {
    AwaitOffer,
    HasChallenge(Exchange),
    AwaitProof(Exchange),
    /// With the controller's proof, which is empty if the host has asked for none.
    HasSuccess(Hash, Vec<u8>),
    AwaitConfirmation,
    HasFailed(Failure),
}

pub struct Authentication {
    names: Names,
    transaction: u16,
    state: State,
}

impl Authentication {
    pub fn new(names: Names) -> Self {
        Self { names, transaction: 0, state: State::AwaitOffer }
    }

    /// Carries out a command for which [`carries_message`] holds.
    pub fn execute(
        &mut self,
        command: &Command,
        data: &[u8],
        secrets: &Secrets,
        random: impl FnOnce() -> Random,
    ) -> (Reply, Step) {
        let size = command.data_size();
        if command.dword(10) >> 8 != PROTOCOL >> 8 || size > MESSAGE_SIZE_MAX {
            return (Status::INVALID_FIELD.into(), Step::Continue);
        }
        if command.sends_data() {
            return (Reply::result(0), self.take(data, secrets, random));
        }
        match self.give() {
            (message, step) if message.len() <= size => (Reply::padded(&message, size), step),
            _ => {
                self.state = State::HasFailed(Failure::Payload);
                (Status::SGL_LENGTH_INVALID.into(), Step::Failed(Failure::Payload))
            }
        }
    }

    fn take(&mut self, message: &[u8], secrets: &Secrets, random: impl FnOnce() -> Random) -> Step {
        let state = std::mem::replace(&mut self.state, State::AwaitOffer);
        let kind = message.first_chunk().copied();
        let next = match (state, kind, Header::parse(message)) {
            (State::HasFailed(failure), ..) => Err(failure),
            (_, Some(HOST_FAILURE), _) => {
                self.state = State::HasFailed(Failure::GaveUp);
                return Step::Failed(Failure::GaveUp);
            }
            (_, _, None) => Err(Failure::Payload),
            (State::AwaitOffer, Some(NEGOTIATE), _) => self.choose(message, random()),
            (.., Some((header, _))) if header.transaction != self.transaction => Err(Failure::Payload),
            (State::AwaitProof(exchange), Some(REPLY), Some((header, values))) => {
                self.verify(&exchange, header, values, secrets)
            }
            (State::AwaitConfirmation, Some(HOST_SUCCESS), _) => return Step::Passed,
            _ => Err(Failure::Order),
        };
        // The host learns of a failure from the next message that it fetches.
        self.state = next.unwrap_or_else(State::HasFailed);
        Step::Continue
    }

    fn choose(&mut self, offer: &[u8], random: Random) -> Result<State, Failure> {
        self.transaction = u16_at(offer, 4);
        if offer[6] != 0 {
            return Err(Failure::SecureChannel);
        }
        let mut descriptors = offer[8..].chunks_exact(DESCRIPTOR_SIZE).take(offer[7].into());
        let descriptor = descriptors.find(|it| it[0] == DH_HMAC_CHAP).ok_or(Failure::Protocol)?;
        let (hashes, groups) = descriptor[4..].split_at(IDS_MAX);
        let hashes = hashes.get(..descriptor[2].into()).ok_or(Failure::Payload)?;
        let groups = groups.get(..descriptor[3].into()).ok_or(Failure::Payload)?;
        let hash = hashes.iter().find_map(|id| Hash::from_id(*id)).ok_or(Failure::Hash)?;
        let group = [Group::Ffdhe2048, Group::Null].into_iter().find(|group| groups.contains(&(*group as u8)));
        Ok(State::HasChallenge(Exchange { hash, group: group.ok_or(Failure::Group)?, random }))
    }

    fn verify(&self, exchange: &Exchange, header: Header, values: &[u8], secrets: &Secrets) -> Result<State, Failure> {
        let Exchange { hash, group, ref random } = *exchange;
        let size = hash.size();
        let public = values.get(2 * size..2 * size + usize::from(header.public_size));
        let public = public.filter(|_| usize::from(header.hash_size) == size).ok_or(Failure::Payload)?;
        let shared_value = group.shared_value(&random.exponent, public).ok_or(Failure::Payload)?;
        let agreement = Agreement { names: &self.names, transaction: self.transaction, hash, shared_value };
        let own = random.challenge(hash);
        if !agreement.is_proof(Prover::Host, &secrets.host, own, &values[..size]) {
            return Err(Failure::WrongSecret);
        }
        let challenge = Challenge { value: &values[size..2 * size], sequence: header.sequence };
        match header.choice {
            0 => Ok(State::HasSuccess(hash, Vec::new())),
            1 if challenge.value != own.value => {
                Ok(State::HasSuccess(hash, agreement.prove(Prover::Controller, &secrets.controller, challenge)))
            }
            _ => Err(Failure::Payload),
        }
    }

    /// The controller's next message.
    fn give(&mut self) -> (Vec<u8>, Step) {
        let transaction = self.transaction;
        let header = |kind, hash: Hash| Header { kind, transaction, hash_size: hash.size() as u8, ..Header::default() };
        let failure = match std::mem::replace(&mut self.state, State::AwaitOffer) {
            State::HasChallenge(exchange) => {
                let Exchange { hash, group, ref random } = exchange;
                let Challenge { value, sequence } = random.challenge(hash);
                let public = group.public_value(&random.exponent);
                let public_size = public.len() as u16;
                let header =
                    Header { choice: hash as u8, group: group as u8, public_size, sequence, ..header(CHALLENGE, hash) };
                let message = header.followed_by(&[value, &public]);
                self.state = State::AwaitProof(exchange);
                return (message, Step::Continue);
            }
            State::HasSuccess(hash, proof) if proof.is_empty() => {
                return (header(CONTROLLER_SUCCESS, hash).followed_by(&[]), Step::Passed);
            }
            State::HasSuccess(hash, proof) => {
                self.state = State::AwaitConfirmation;
                return (
                    Header { choice: 1, ..header(CONTROLLER_SUCCESS, hash) }.followed_by(&[&proof]),
                    Step::Continue,
                );
            }
            State::HasFailed(failure) => failure,
            State::AwaitOffer | State::AwaitProof(_) | State::AwaitConfirmation => Failure::Order,
        };
        self.state = State::HasFailed(failure);
        (message::failure(transaction, failure.explanation()), Step::Failed(failure))
    }
}
