//! Users: a name, a password and a role.

use super::{Caller, PasswordHash, Role, Scope, check_name, new_id, tokens};
use crate::{Error, Result};
use cairn_env_real::clock;
use cairn_macros::boxed;
use cairn_service::{Batch, Record, Store, Stored};
use cairn_types::Timestamp;
use cairn_wire::mds::ask;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Prefix of the keys of users.
pub const PREFIX: &str = "users/";

/// A user.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct User {
    /// The name that the user logs in with.
    pub name: String,
    /// What the user may do.
    pub role: Role,
    /// The project to which the user is limited.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// The creation time in nanoseconds since 1970.
    pub created_ns: u64,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct UserRecord {
    /// Distinguishes this user from a deleted one of the same name.
    pub id: String,
    pub name: String,
    pub role: Role,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    pub password: PasswordHash,
    pub created_ns: Timestamp,
}

impl Record for UserRecord {}

impl From<UserRecord> for User {
    fn from(UserRecord { name, role, project, created_ns: created_at, .. }: UserRecord) -> Self {
        Self { name, role, project, created_ns: created_at.as_nanos() }
    }
}

pub(super) async fn read(store: &Store, name: &str) -> Result<Option<Stored<UserRecord>>> {
    if check_name("user", name).is_err() {
        return Ok(None);
    }
    Ok(store.get(&format!("{PREFIX}{name}")).await?)
}

pub(super) async fn require(store: &Store, name: &str) -> Result<Stored<UserRecord>> {
    read(store, name).await?.ok_or_else(|| Error::NotFound(format!("user `{name}` does not exist")))
}

pub(super) fn caller(Stored { key, value: user, revision, .. }: Stored<UserRecord>) -> Caller {
    Caller {
        user: Some(user.name),
        token: None,
        role: user.role,
        scope: user.project.as_deref().map_or(Scope::ALL, Scope::of_project),
        expires_ns: None,
        records: vec![(key, revision)],
        is_member: false,
        id: user.id,
        salt: Some(user.password.salt),
        person: None,
        token_creator: None,
    }
}

/// Checks a password. An unknown user takes as long as a wrong password.
#[boxed]
pub async fn authenticate(store: &Store, name: &str, password: &str) -> Result<Option<Caller>> {
    let user = read(store, name).await?;
    let hash = user.as_ref().map_or_else(PasswordHash::unmatchable, |user| user.value.password.clone());
    let matches = hash.matches(password).await;
    Ok(user.filter(|_| matches).map(caller))
}

/// True when a user has this name.
#[boxed]
pub async fn exists(store: &Store, name: &str) -> Result<bool> {
    Ok(read(store, name).await?.is_some())
}

/// All users, by name.
#[boxed]
pub async fn list(store: &Store) -> Result<Vec<User>> {
    Ok(store.list::<UserRecord>(PREFIX).await?.into_iter().map(|user| user.value.into()).collect())
}

/// Refuses to lower the role of `name` if that is the only administrator among `all`.
pub fn check_demotion(all: &[User], name: &str, role: Role) -> Result<()> {
    let admins: Vec<&str> = all.iter().filter(|user| user.role == Role::Admin).map(|user| user.name.as_str()).collect();
    if role < Role::Admin && admins == [name] {
        return Err(Error::Refused("you are the only administrator; give another user that role first".to_owned()));
    }
    Ok(())
}

fn check_role(role: Role, project: Option<&String>) -> Result<()> {
    if project.is_some() && role == Role::Admin {
        return Err(Error::Invalid("a user of a project has the role viewer or operator".to_owned()));
    }
    Ok(())
}

#[boxed]
pub async fn create(
    store: &Store,
    batch: Batch,
    name: &str,
    role: Role,
    project: Option<String>,
    password: &str,
) -> Result<User> {
    check_name("user", name)?;
    check_role(role, project.as_ref())?;
    if let Some(name) = project.clone() {
        // This request needs the level at which no management service ignores the limit.
        store.handle().ask(ask::projects::Describe { name }).await?;
    }
    let password = PasswordHash::new(password).await?;
    let user = UserRecord { id: new_id(), name: name.to_owned(), role, project, password, created_ns: clock::wall() };
    let key = format!("{PREFIX}{name}");
    match store.commit(batch.expect(&key, 0).put(&key, &user)).await {
        Err(cairn_service::Error::Conflict { .. }) => Err(Error::Exists(format!("user `{name}` exists already"))),
        outcome => Ok(outcome.map(|_| user.into())?),
    }
}

/// Changes the role or the password of a user. A new password ends the sessions and tokens that the old one has made.
#[boxed]
pub async fn update(
    store: &Store,
    batch: Batch,
    name: &str,
    role: Option<Role>,
    password: Option<&str>,
) -> Result<User> {
    let Stored { key, value: mut user, revision, .. } = require(store, name).await?;
    user.role = role.unwrap_or(user.role);
    check_role(user.role, user.project.as_ref())?;
    if let Some(password) = password {
        user.password = PasswordHash::new(password).await?;
    }
    store.commit(batch.expect(&key, revision).put(&key, &user)).await?;
    let ended = match password {
        Some(_) => tokens::delete_made_with_password(store, name).await,
        None => super::grants::cancel_ended(store).await,
    };
    ended.map_err(|error| Error::Partial(error.into()))?;
    Ok(user.into())
}

/// Deletes a user. The user's tokens and sessions end with that.
#[boxed]
pub async fn delete(store: &Store, batch: Batch, name: &str) -> Result<()> {
    let user = require(store, name).await?;
    store.commit(batch.expect(&user.key, user.revision).delete(&user.key)).await?;
    tokens::delete_of_user(store, &user.value).await.map_err(|error| Error::Partial(error.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_only_administrator_keeps_that_role() {
        let user = |name: &str, role| User { name: name.to_owned(), role, project: None, created_ns: 0 };
        let mut all = vec![user("ann", Role::Admin), user("bob", Role::Operator)];
        assert!(check_demotion(&all, "ann", Role::Operator).is_err());
        assert!(check_demotion(&all, "ann", Role::Admin).is_ok());
        all.push(user("eve", Role::Admin));
        assert!(check_demotion(&all, "ann", Role::Viewer).is_ok());
    }
}
