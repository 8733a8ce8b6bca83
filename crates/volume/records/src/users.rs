//! The roles and names of users and tokens, which also travel between clusters. Format: `docs/formats/management.md`.

use cairn_service::operation::{Error, Result};
use cairn_types::NameRule;
use serde::{Deserialize, Serialize};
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

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the roles are viewer, operator and admin")]
pub struct ParseRoleError;

impl std::str::FromStr for Role {
    type Err = ParseRoleError;

    fn from_str(text: &str) -> Result<Self, ParseRoleError> {
        let mut roles = [Self::Viewer, Self::Operator, Self::Admin].into_iter();
        let found = roles.find(|role| role.to_string().eq_ignore_ascii_case(text.trim()));
        found.ok_or(ParseRoleError)
    }
}

/// Names appear in audit events, so they are single ASCII words that cannot pass for another name.
pub fn check_name(what: &str, name: &str) -> Result<()> {
    NameRule::new(NAME_SIZE_MAX, "._-@").check(what, name).map_err(Error::Invalid)
}
