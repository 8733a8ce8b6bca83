//! The arithmetic of DH-HMAC-CHAP: the key exchange, and the answer to a challenge.

use super::Secret;
use crypto_bigint::modular::{FixedMontyForm, FixedMontyParams};
use crypto_bigint::{Odd, U256, U2048};
use ring::{digest, hmac};

/// RFC 7919, appendix A.1.
const FFDHE2048: Odd<U2048> = Odd::<U2048>::from_be_hex(concat!(
    "FFFFFFFFFFFFFFFFADF85458A2BB4A9AAFDC5620273D3CF1D8B9C583CE2D3695",
    "A9E13641146433FBCC939DCE249B3EF97D2FE363630C75D8F681B202AEC4617A",
    "D3DF1ED5D5FD65612433F51F5F066ED0856365553DED1AF3B557135E7F57C935",
    "984F0C70E0E68B77E2A689DAF3EFE8721DF158A136ADE73530ACCA4F483A797A",
    "BC0AB182B324FB61D108A94BB2C8E3FBB96ADAB760D7F4681D4F42A3DE394DF4",
    "AE56EDE76372BB190B07A7C8EE0A6D709E02FCE1CDF7E2ECC03404CD28342F61",
    "9172FE9CE98583FF8E4F1232EEF28183C3FE3B1B4C6FAD733BB5FCBC2EC22005",
    "C58EF1837D1683B2C6F34A26C1B2EFFA886B423861285C97FFFFFFFFFFFFFFFF",
));
const GENERATOR: U2048 = U2048::from_u8(2);

/// By its identifier in messages and secrets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hash {
    Sha256 = 1,
    Sha384 = 2,
    Sha512 = 3,
}

impl Hash {
    pub(super) fn from_id(id: u8) -> Option<Self> {
        [Self::Sha256, Self::Sha384, Self::Sha512].into_iter().find(|hash| *hash as u8 == id)
    }

    fn algorithm(self) -> hmac::Algorithm {
        match self {
            Self::Sha256 => hmac::HMAC_SHA256,
            Self::Sha384 => hmac::HMAC_SHA384,
            Self::Sha512 => hmac::HMAC_SHA512,
        }
    }

    pub(super) fn size(self) -> usize {
        self.algorithm().digest_algorithm().output_len()
    }

    pub(super) fn hmac(self, key: &[u8], message: &[u8]) -> Vec<u8> {
        hmac::sign(&hmac::Key::new(self.algorithm(), key), message).as_ref().to_vec()
    }
}

/// By its identifier in messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Group {
    /// No key exchange.
    Null = 0,
    Ffdhe2048 = 1,
}

fn power(base: &U2048, exponent: &[u8; 32]) -> Vec<u8> {
    let base = FixedMontyForm::new(base, &FixedMontyParams::new_vartime(FFDHE2048));
    base.pow(&U256::from_be_slice(exponent)).retrieve().to_be_bytes().to_vec()
}

impl Group {
    pub(super) fn public_value(self, exponent: &[u8; 32]) -> Vec<u8> {
        match self {
            Self::Null => Vec::new(),
            Self::Ffdhe2048 => power(&GENERATOR, exponent),
        }
    }

    /// None if the other end's value is not one of this group, or would fix the result.
    pub(super) fn shared_value(self, exponent: &[u8; 32], public: &[u8]) -> Option<Vec<u8>> {
        match self {
            Self::Null => public.is_empty().then(Vec::new),
            Self::Ffdhe2048 => {
                let public = (public.len() == U2048::BYTES).then(|| U2048::from_be_slice(public))?;
                (GENERATOR..FFDHE2048.wrapping_sub(&U2048::ONE)).contains(&public).then(|| power(&public, exponent))
            }
        }
    }
}

/// The two ends.
#[derive(Clone, Debug)]
pub struct Names {
    pub host_nqn: String,
    pub subsystem_nqn: String,
}

#[derive(Clone, Copy)]
pub(super) enum Prover {
    Host,
    Controller,
}

/// A challenge, with its sequence number.
#[derive(Clone, Copy)]
pub(super) struct Challenge<'a> {
    pub value: &'a [u8],
    pub sequence: u32,
}

/// What both proofs of a transaction rest on.
pub(super) struct Agreement<'a> {
    pub names: &'a Names,
    pub transaction: u16,
    pub hash: Hash,
    /// Empty without a key exchange.
    pub shared_value: Vec<u8>,
}

impl Agreement<'_> {
    pub fn prove(&self, prover: Prover, secret: &Secret, challenge: Challenge<'_>) -> Vec<u8> {
        let (key, message) = self.key_and_message(prover, secret, challenge);
        self.hash.hmac(&key, &message)
    }

    pub fn is_proof(&self, prover: Prover, secret: &Secret, challenge: Challenge<'_>, proof: &[u8]) -> bool {
        let (key, message) = self.key_and_message(prover, secret, challenge);
        hmac::verify(&hmac::Key::new(self.hash.algorithm(), &key), &message, proof).is_ok()
    }

    fn key_and_message(&self, prover: Prover, secret: &Secret, challenge: Challenge<'_>) -> (Vec<u8>, Vec<u8>) {
        let Names { host_nqn, subsystem_nqn } = self.names;
        let (label, own, other) = match prover {
            Prover::Host => ("HostHost", host_nqn, subsystem_nqn),
            Prover::Controller => ("Controller", subsystem_nqn, host_nqn),
        };
        let mut message = if self.shared_value.is_empty() {
            challenge.value.to_vec()
        } else {
            let key = digest::digest(self.hash.algorithm().digest_algorithm(), &self.shared_value);
            self.hash.hmac(key.as_ref(), challenge.value)
        };
        message.extend(challenge.sequence.to_le_bytes());
        message.extend(self.transaction.to_le_bytes());
        // The first zero says that no secure channel follows.
        message.extend(format!("\0{label}{own}\0{other}").bytes());
        (secret.key_of(own), message)
    }
}
