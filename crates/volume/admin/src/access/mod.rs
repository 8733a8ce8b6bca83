//! Users, tokens and sessions of the management service. Format: `docs/formats/management.md`.
//!
//! No secret is stored: passwords are kept as Argon2id hashes, tokens and sessions as SHA-256 hashes of 256 random
//! bits. Every check reads the records from the cluster, so a removal takes effect at once on every instance.
//!
//! Functions that change something take a [`Batch`](cairn_service::Batch), which is committed with the change.

mod caller;
pub mod grants;
mod password;
mod scope;
pub mod sessions;
mod source;
pub mod sso;
pub mod tokens;
pub mod users;

pub use cairn_records::new_id;
pub(crate) use cairn_records::users::check_name;
pub use cairn_records::users::{NAME_SIZE_MAX, Role};
pub use cairn_types::hex::{decode as unhex, encode as hex};
pub use caller::Caller;
pub use password::PasswordHash;
pub use scope::Scope;

use sha2::{Digest, Sha256};

fn is_id(text: &str) -> bool {
    text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn new_secret() -> String {
    hex(&cairn_env_real::random_bytes::<32>())
}

fn digest(secret: &str) -> String {
    hex(&Sha256::digest(secret.as_bytes()))
}
