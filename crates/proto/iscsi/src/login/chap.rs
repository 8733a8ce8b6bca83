//! CHAP with SHA-256 or MD5, in one direction or both (RFC 1994; RFC 7143, section 12.1.3).

use super::LoginError;
use crate::text::{self, Pairs};
use md5::{Digest, Md5};
use sha2::Sha256;

const CHALLENGE_SIZE_MAX: usize = 1024;

/// A CHAP secret. It has no `Display`, and its `Debug` hides it.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(pub Vec<u8>);

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// A name and its secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credentials {
    /// The value of `CHAP_N`.
    pub user: String,
    pub secret: Secret,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Account {
    /// What the initiator proves to know.
    pub initiator: Credentials,
    /// What the target proves to know when the initiator asks for mutual CHAP.
    pub target: Option<Credentials>,
}

/// What a target requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Chap {
    Optional,
    Required,
    RequiredWithSha256,
}

/// By its value of `CHAP_A`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Algorithm {
    Md5 = 5,
    Sha256 = 7,
}

impl Algorithm {
    /// The stronger of those in the value of `CHAP_A`.
    pub(super) fn choose(offered: &str, required: Chap) -> Result<Self, LoginError> {
        let is_offered = |algorithm: &Self| text::offers(offered, &(*algorithm as u8).to_string());
        match [Self::Sha256, Self::Md5].into_iter().find(is_offered) {
            Some(Self::Md5) if required == Chap::RequiredWithSha256 => {
                Err(LoginError::Authentication("the target requires CHAP with SHA-256"))
            }
            chosen => chosen.ok_or(LoginError::Authentication("the initiator offers neither SHA-256 nor MD5")),
        }
    }

    /// The answer to a challenge.
    pub fn response(self, id: u8, secret: &[u8], challenge: &[u8]) -> Vec<u8> {
        let message = [&[id], secret, challenge].concat();
        match self {
            Self::Md5 => Md5::digest(message).to_vec(),
            Self::Sha256 => Sha256::digest(message).to_vec(),
        }
    }
}

pub(super) struct Challenge {
    pub id: u8,
    pub bytes: [u8; 16],
    pub algorithm: Algorithm,
}

impl Challenge {
    pub fn put(&self, reply: &mut Vec<u8>) {
        text::put(reply, "CHAP_A", self.algorithm as u8);
        text::put(reply, "CHAP_I", self.id);
        text::put(reply, "CHAP_C", format_args!("0x{}", text::hex(&self.bytes)));
    }

    /// Checks the initiator's response and only then answers its challenge, if it sent one.
    pub fn check(&self, account: &Account, pairs: &Pairs<'_>, reply: &mut Vec<u8>) -> Result<(), LoginError> {
        let failed = LoginError::Authentication;
        let response = pairs.get("CHAP_R").and_then(text::binary).ok_or(failed("CHAP_R is missing or malformed"))?;
        let expected = self.algorithm.response(self.id, &account.initiator.secret.0, &self.bytes);
        // Every byte is compared, so that the time does not tell where the first difference is.
        let difference = response.iter().zip(&expected).fold(0, |sum, (a, b)| sum | (a ^ b));
        if response.len() != expected.len() || std::hint::black_box(difference) != 0 {
            return Err(failed("the CHAP secret is wrong"));
        }
        if pairs.get("CHAP_I").is_none() && pairs.get("CHAP_C").is_none() {
            return Ok(());
        }
        let id = pairs.get("CHAP_I").and_then(text::number).and_then(|id| u8::try_from(id).ok());
        let challenge = pairs.get("CHAP_C").and_then(text::binary).filter(|it| it.len() <= CHALLENGE_SIZE_MAX);
        let (id, challenge) = id.zip(challenge).ok_or(failed("the initiator's challenge is malformed"))?;
        if challenge == self.bytes {
            return Err(failed("the initiator reflected the target's challenge"));
        }
        let own = account.target.as_ref().ok_or(failed("the account has no secret for mutual CHAP"))?;
        text::put(reply, "CHAP_N", &own.user);
        text::put(
            reply,
            "CHAP_R",
            format_args!("0x{}", text::hex(&self.algorithm.response(id, &own.secret.0, &challenge))),
        );
        Ok(())
    }
}
