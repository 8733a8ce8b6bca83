//! Sessions of browsers, written as `OWNER.SECRET`. The owner is the id of the user or token that logged in.

use super::{Caller, digest, is_id, new_secret, sso, tokens, users};
use crate::Result;
use cairn_env_real::clock;
use cairn_macros::boxed;
use cairn_service::{Batch, Record, Store};
use cairn_types::Timestamp;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Prefix of the keys of sessions.
pub const PREFIX: &str = "sessions/";
pub const LIFETIME_SECONDS: u64 = 12 * 3600;
/// Most sessions of one user or token. A further login ends the oldest.
pub const SESSIONS_MAX: usize = 128;

#[derive(Serialize, Deserialize)]
pub(super) struct SessionRecord {
    login: Login,
    expires_ns: Timestamp,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Login {
    Password { user: String, salt: String },
    Token { id: String },
    Sso(sso::Person),
}

impl Record for SessionRecord {}

fn key_of(presented: &str) -> Option<String> {
    let (owner, secret) = presented.split_once('.').filter(|(owner, _)| is_id(owner))?;
    Some(format!("{PREFIX}{owner}/{}", digest(secret)))
}

/// Opens a session for a caller who has just proved who it is, and returns its secret value.
#[boxed]
pub async fn open(store: &Store, caller: &mut Caller) -> Result<String> {
    let login = match (caller.user.clone(), caller.salt.clone()) {
        (Some(user), Some(salt)) => Login::Password { user, salt },
        _ => caller.person.clone().map_or_else(|| Login::Token { id: caller.id.clone() }, Login::Sso),
    };
    let expires_at =
        (clock::wall() + Duration::from_secs(LIFETIME_SECONDS)).min(caller.expires_ns.unwrap_or(Timestamp::MAX));
    let prefix = format!("{PREFIX}{}/", caller.id);
    let secret = new_secret();
    let mut existing = store.list::<SessionRecord>(&prefix).await?;
    existing.sort_by_key(|session| std::cmp::Reverse(session.revision));
    let oldest = existing.into_iter().skip(SESSIONS_MAX - 1).take(SESSIONS_MAX);
    let batch = oldest.fold(Batch::new(), |batch, session| batch.delete(session.key));
    store
        .commit(batch.put(format!("{prefix}{}", digest(&secret)), &SessionRecord { login, expires_ns: expires_at }))
        .await?;
    caller.expires_ns = Some(expires_at);
    Ok(format!("{}.{secret}", caller.id))
}

/// Checks a session as a browser presents it.
#[boxed]
pub async fn authenticate(store: &Store, presented: &str) -> Result<Option<Caller>> {
    let Some(key) = key_of(presented) else { return Ok(None) };
    let session = store.get::<SessionRecord>(&key).await?.filter(|session| session.value.expires_ns > clock::wall());
    let Some(session) = session else { return Ok(None) };
    let caller = match &session.value.login {
        Login::Password { user, salt } => {
            users::read(store, user).await?.filter(|user| user.value.password.salt == *salt).map(users::caller)
        }
        Login::Token { id } => match tokens::read(store, id).await? {
            Some(token) => tokens::caller(store, token).await?,
            None => None,
        },
        Login::Sso(person) => sso::read(store).await?.and_then(|provider| sso::caller(&provider, person)),
    };
    Ok(caller.map(|mut caller| {
        caller.expires_ns = Some(session.value.expires_ns);
        caller.records.push((session.key, session.revision));
        caller
    }))
}

#[boxed]
pub async fn close(store: &Store, presented: &str) -> Result<()> {
    if let Some(key) = key_of(presented) {
        store.commit(Batch::new().delete(key)).await?;
    }
    Ok(())
}

/// Deletes the records of expired sessions.
#[boxed]
pub async fn delete_expired(store: &Store) -> Result<()> {
    for session in store.list::<SessionRecord>(PREFIX).await? {
        if session.value.expires_ns <= clock::wall() {
            store.commit(Batch::new().delete(session.key)).await?;
        }
    }
    Ok(())
}
