//! Secrets in the form that hosts take: `DHHC-1:00:BASE64:` (Base 2.0, section 8.13.5.8).

use super::proof::Hash;
use base64::prelude::{BASE64_STANDARD, Engine};
use crc_fast::CrcAlgorithm;
use std::fmt;
use std::str::FromStr;

const PREFIX: &str = "DHHC-1:";
const SIZES: [usize; 3] = [32, 48, 64];

/// Its `Debug` hides it.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret {
    /// The hash that binds it to an NQN, if any.
    transform: Option<Hash>,
    bytes: Vec<u8>,
}

/// What the two ends prove to know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Secrets {
    pub host: Secret,
    /// Used when the host asks for a proof too.
    pub controller: Secret,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseSecretError {
    #[error("it does not have the form DHHC-1:00:BASE64:, which `nvme gen-dhchap-key` prints")]
    Form,
    #[error("it does not hold 32, 48 or 64 bytes")]
    Size,
    #[error("its checksum does not match, so it was copied wrongly")]
    Checksum,
}

fn checksum(bytes: &[u8]) -> [u8; 4] {
    (crc_fast::checksum(CrcAlgorithm::Crc32IsoHdlc, bytes) as u32).to_le_bytes()
}

impl Secret {
    /// `random` must be unpredictable.
    pub fn new(random: [u8; 32]) -> Self {
        Self { transform: None, bytes: random.to_vec() }
    }

    pub fn reveal(&self) -> String {
        let encoded = BASE64_STANDARD.encode([&self.bytes[..], &checksum(&self.bytes)].concat());
        format!("{PREFIX}{:02}:{encoded}:", self.transform.map_or(0, |hash| hash as u8))
    }

    /// The key with which the owner of an NQN proves itself.
    pub(super) fn key_of(&self, nqn: &str) -> Vec<u8> {
        match self.transform {
            Some(hash) => hash.hmac(&self.bytes, &[nqn.as_bytes(), b"NVMe-over-Fabrics"].concat()),
            None => self.bytes.clone(),
        }
    }
}

impl FromStr for Secret {
    type Err = ParseSecretError;

    fn from_str(text: &str) -> Result<Self, ParseSecretError> {
        let fields = text.strip_prefix(PREFIX).and_then(|rest| rest.strip_suffix(':')?.split_once(':'));
        let (transform, encoded) = fields.ok_or(ParseSecretError::Form)?;
        let transform = match transform.as_bytes() {
            b"00" => None,
            [b'0', digit] => Some(Hash::from_id(digit.wrapping_sub(b'0')).ok_or(ParseSecretError::Form)?),
            _ => return Err(ParseSecretError::Form),
        };
        let decoded = BASE64_STANDARD.decode(encoded).map_err(|_| ParseSecretError::Form)?;
        let parts = decoded.split_last_chunk().filter(|(bytes, _)| SIZES.contains(&bytes.len()));
        let (bytes, stated) = parts.ok_or(ParseSecretError::Size)?;
        if checksum(bytes) != *stated {
            return Err(ParseSecretError::Checksum);
        }
        Ok(Self { transform, bytes: bytes.to_vec() })
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}
