//! The identity behind a request.

use super::{Role, Scope};
use cairn_types::Timestamp;

/// An authenticated user, token or session.
#[derive(Clone, Debug)]
pub struct Caller {
    /// The user; none for a token that belongs to no user.
    pub user: Option<String>,
    /// Name of the token, if one was used.
    pub token: Option<String>,
    pub role: Role,
    /// The volumes that the caller may see.
    pub scope: Scope,
    /// When the credential expires.
    pub expires_ns: Option<Timestamp>,
    /// The keys and revisions of the records that grant this access. A change to one of them may revoke it.
    pub records: Vec<(String, u64)>,
    /// True for a user of another member of the multi-cluster.
    pub is_member: bool,
    /// Id of the token, or else of the user.
    pub(super) id: String,
    /// The salt of the user's password, if that was presented. It changes with the password.
    pub(super) salt: Option<String>,
    /// Set for somebody who came through single sign-on.
    pub(super) person: Option<super::sso::Person>,
    /// Who created the token, if one was used and that is known.
    pub(super) token_creator: Option<String>,
}

impl Caller {
    /// A user of another cluster, for whom that cluster vouches. It is at most an operator here.
    pub fn of_member(name: String, role: Role) -> Self {
        Self {
            user: Some(name),
            token: None,
            role: role.min(Role::Operator),
            scope: Scope::ALL,
            expires_ns: None,
            records: Vec::new(),
            is_member: true,
            id: String::new(),
            salt: None,
            person: None,
            token_creator: None,
        }
    }

    /// True for somebody who came through single sign-on, and so is no user of the cluster.
    pub fn is_from_provider(&self) -> bool {
        self.person.is_some()
    }

    /// The creator of the tokens that this caller makes. A token passes on its own, so that a chain hides nobody.
    pub fn creator(&self) -> String {
        self.token_creator.clone().unwrap_or_else(|| self.name())
    }

    /// The user, or `token:NAME` for a token that belongs to no user.
    pub fn name(&self) -> String {
        self.user.clone().unwrap_or_else(|| format!("token:{}", self.token.as_deref().unwrap_or_default()))
    }
}
