//! The credential with which a token or an invitation was created. That ends with it, and never allows more than it
//! does.

use super::{Caller, Role, sso, tokens, users};
use crate::{Local, Result};
use cairn_service::Store;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Source {
    /// The salt changes with the password.
    Password {
        user: String,
        salt: String,
    },
    Sso(sso::Person),
    Token {
        id: String,
    },
    Host {
        key: String,
    },
}

impl Source {
    /// The credential that a caller has presented, or with which it has opened its session.
    pub fn of(caller: &Caller) -> Self {
        match (caller.user.clone(), caller.salt.clone(), caller.person.clone()) {
            (Some(user), Some(salt), _) => Self::Password { user, salt },
            (_, _, Some(person)) => Self::Sso(person),
            _ => Self::Token { id: caller.id.clone() },
        }
    }

    /// None for a process without a host key.
    pub async fn of_this_host(store: &Store) -> Result<Option<Self>> {
        let read = async |local: Local| Ok(local.client.trust().host_key().map(|key| Self::Host { key: key.into() }));
        store.handle().run(read).await
    }

    pub fn describe(&self) -> String {
        match self {
            Self::Password { user, .. } => format!("password:{user}"),
            Self::Sso(person) => person.name.clone(),
            Self::Token { id } => format!("token:{id}"),
            Self::Host { key } => format!("host:{key:.16}"),
        }
    }

    /// The present role of this credential. None if it has ended.
    pub async fn role(&self, store: &Store) -> Result<Option<Role>> {
        let Self::Token { id } = self else { return Ok(self.grant(store).await?.map(|(role, _)| role)) };
        let Some(token) = tokens::read(store, id).await? else { return Ok(None) };
        Ok(tokens::caller(store, token).await?.map(|caller| caller.role))
    }

    /// The present role of this credential, and the records that give it. None if the credential has ended.
    ///
    /// A token has no role of its own here, because that depends on its source in turn.
    pub async fn grant(&self, store: &Store) -> Result<Option<(Role, Vec<(String, u64)>)>> {
        let caller = match self {
            Self::Password { user, salt } => {
                users::read(store, user).await?.filter(|user| user.value.password.salt == *salt).map(users::caller)
            }
            Self::Sso(person) => sso::read(store).await?.and_then(|provider| sso::caller(&provider, person)),
            Self::Token { .. } => return Ok(Some((Role::Admin, Vec::new()))),
            Self::Host { key } => {
                let key = key.clone();
                let read = async move |local: Local| Result::Ok(local.client.trust().roster().is_expelled(&key));
                let is_expelled: Result<bool> = store.handle().run(read).await;
                return Ok((!is_expelled?).then(|| (Role::Admin, Vec::new())));
            }
        };
        Ok(caller.map(|caller| (caller.role, caller.records)))
    }
}
