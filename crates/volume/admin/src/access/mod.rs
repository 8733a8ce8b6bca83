//! Users, tokens and sessions of the management service. Format: `docs/formats/management.md`.
//!
//! No secret is stored: passwords are kept as Argon2id hashes, tokens and sessions as SHA-256 hashes of 256 random
//! bits. Every check reads the records from the cluster, so a removal takes effect at once on every instance.
//!
//! Functions that change something take a [`Batch`](cairn_service::Batch), which is committed with the change.

mod caller;
mod password;
mod scope;
pub mod sessions;
pub mod sso;
pub mod tokens;
pub mod users;

pub use cairn_types::hex::{decode as unhex, encode as hex};
pub use caller::Caller;
pub use password::PasswordHash;
pub use scope::Scope;

use crate::{Error, Result};
use cairn_types::NameRule;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use utoipa::ToSchema;

/// Longest name of a user or token, in bytes.
pub const NAME_SIZE_MAX: usize = 64;

/// What a user or token may do. Each role includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// Reads.
    Viewer,
    /// Also changes volumes, snapshots, templates, jobs, silences and exports.
    Operator,
    /// Also changes servers, clients, configuration, users, tokens and alert channels.
    Admin,
}

impl std::fmt::Display for Role {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(match self {
            Self::Viewer => "viewer",
            Self::Operator => "operator",
            Self::Admin => "admin",
        })
    }
}

impl std::str::FromStr for Role {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut roles = [Self::Viewer, Self::Operator, Self::Admin].into_iter();
        let found = roles.find(|role| role.to_string().eq_ignore_ascii_case(text.trim()));
        found.ok_or_else(|| "the roles are viewer, operator and admin".to_owned())
    }
}

/// Names appear in audit events, so they are single ASCII words that cannot pass for another name.
pub(crate) fn check_name(what: &str, name: &str) -> Result<()> {
    NameRule::new(NAME_SIZE_MAX, "._-@").check(what, name).map_err(Error::Invalid)
}

/// A random identifier of 16 hexadecimal digits.
pub fn new_id() -> String {
    hex(&cairn_env_real::random_bytes::<8>())
}

fn is_id(text: &str) -> bool {
    text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn new_secret() -> String {
    hex(&cairn_env_real::random_bytes::<32>())
}

fn digest(secret: &str) -> String {
    hex(&Sha256::digest(secret.as_bytes()))
}

fn now_ns() -> u64 {
    cairn_env_real::clock::wall_ns()
}
