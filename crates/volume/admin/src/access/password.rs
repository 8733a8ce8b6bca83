//! Password hashes. Hashing takes tens of milliseconds and 19 MiB, so it runs on blocking threads, a few at a time.

use super::{hex, unhex};
use crate::{Error, Result};
use argon2::{Algorithm, Argon2, Params, Version};
use cairn_macros::boxed;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

/// Allowed length of a password, in characters.
const LENGTH: std::ops::RangeInclusive<usize> = 8..=256;
const HASHES_AT_ONCE_MAX: usize = 2;

static HASHING: Semaphore = Semaphore::const_new(HASHES_AT_ONCE_MAX);

/// An Argon2id hash (version 19, RFC 9106) with its parameters.
#[derive(Clone, Serialize, Deserialize)]
pub struct PasswordHash {
    memory_kib: u32,
    iterations: u32,
    lanes: u32,
    pub(super) salt: String,
    hash: String,
}

impl PasswordHash {
    /// Hashes a new password.
    #[boxed]
    pub async fn new(password: &str) -> Result<Self> {
        if !LENGTH.contains(&password.chars().count()) {
            return Err(Error::Invalid(format!("a password has {} to {} characters", LENGTH.start(), LENGTH.end())));
        }
        let mut new = Self::unmatchable();
        new.hash = hex(&new.derive(password).await.ok_or(cairn_service::Error::Stopped)?);
        Ok(new)
    }

    /// A hash that no password matches, and that takes as long to check as any other.
    pub(super) fn unmatchable() -> Self {
        Self {
            memory_kib: Params::DEFAULT_M_COST,
            iterations: Params::DEFAULT_T_COST,
            lanes: Params::DEFAULT_P_COST,
            salt: hex(&cairn_env_real::random_bytes::<16>()),
            hash: String::new(),
        }
    }

    /// True when this is the hash of `password`. The comparison takes constant time.
    pub(super) async fn matches(&self, password: &str) -> bool {
        let (Some(derived), Some(stored)) = (self.derive(password).await, unhex(&self.hash)) else { return false };
        let difference = derived.iter().zip(&stored).fold(0, |bits, (a, b)| std::hint::black_box(bits | (a ^ b)));
        derived.len() == stored.len() && difference == 0
    }

    async fn derive(&self, password: &str) -> Option<[u8; 32]> {
        let params = Params::new(self.memory_kib, self.iterations, self.lanes, Some(32)).ok()?;
        let salt = unhex(&self.salt)?;
        let password = password.to_owned();
        let permit = HASHING.acquire().await.ok()?;
        let work = move || {
            let _permit = permit;
            let mut hash = [0; 32];
            let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
            argon2.hash_password_into(password.as_bytes(), &salt, &mut hash).ok().map(|()| hash)
        };
        tokio::task::spawn_blocking(work).await.ok()?
    }
}
