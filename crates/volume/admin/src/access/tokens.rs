//! Bearer tokens, written as `cairn_ID_SECRET`.

use super::grants;
use super::source::Source;
use super::users::UserRecord;
use super::{Caller, Role, Scope, check_name, digest, is_id, new_id, new_secret, sso, users};
use crate::{Error, Local, Result, keys, templates};
use cairn_env_real::clock;
use cairn_macros::boxed;
use cairn_service::{Batch, Record, Store, Stored};
use cairn_types::Timestamp;
use cairn_wire::mds::ask;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use utoipa::ToSchema;

/// Prefix of the keys of tokens.
pub const PREFIX: &str = "tokens/";
const GRANTS_MAX: usize = 256;
/// Most tokens in a chain of which each has created the next. Every request reads all of them.
const CHAIN_MAX: usize = 8;
/// The provider is asked only at a login, so nothing else ends the token of a person who has left.
const SSO_LIFETIME_DAYS_MAX: u64 = 30;

/// A token, without its secret.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Token {
    /// Its id.
    pub id: String,
    /// What it is for.
    pub name: String,
    /// The user that it belongs to. It ends with that user, and never allows more than the user's role.
    pub user: Option<String>,
    /// What it allows.
    pub role: Role,
    /// `KEY=VALUE` if it is limited to the volumes with that tag.
    pub tag: Option<String>,
    /// With a tag, the encryption keys that it may use.
    #[schema(required = false)]
    pub keys: Vec<String>,
    /// With a tag, the templates that it may use.
    #[schema(required = false)]
    pub templates: Vec<String>,
    /// Who created it through the API, directly or with another token. Releases before 0.5.0 did not record that.
    #[schema(required = false)]
    pub created_by: Option<String>,
    /// The credential that created it: `password:USER`, `sso:NAME`, `token:ID` or `host:KEY`. It ends with that one,
    /// and never allows more. Releases up to 0.5.0 did not record that.
    #[schema(required = false)]
    pub source: Option<String>,
    /// Its creation time in nanoseconds since 1970.
    pub created_ns: u64,
    /// When it expires, in nanoseconds since 1970.
    pub expires_ns: Option<u64>,
}

/// A token that was just created.
#[derive(Clone, Serialize, ToSchema)]
pub struct CreatedToken {
    /// Its properties.
    #[serde(flatten)]
    pub properties: Token,
    /// The value for `Authorization: Bearer`. It is not stored and cannot be shown again.
    pub token: String,
}

/// A token to create.
#[derive(Clone, Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewToken {
    /// What it is for: ASCII letters, digits and `._-@`.
    #[schema(example = "backup")]
    pub name: String,
    /// What it allows.
    pub role: Role,
    /// The user that it belongs to. Default: the user who creates it.
    pub user: Option<String>,
    /// `KEY=VALUE` limits it to the volumes with that tag. Not for the role admin.
    pub tag: Option<String>,
    /// With a tag, the names of the encryption keys that it may use. Default: none.
    #[serde(default)]
    pub keys: Vec<String>,
    /// With a tag, the templates that it may use. Default: none.
    #[serde(default)]
    pub templates: Vec<String>,
    /// Seconds until it expires. Default: when the token that creates it does, after 30 days under single sign-on,
    /// and otherwise never. It cannot be later than that.
    #[schema(minimum = 1)]
    pub expires_in_seconds: Option<u64>,
}

/// What a token that is limited to a tag may use. A list that is given replaces the old one.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TokenUpdate {
    /// The names of encryption keys.
    pub keys: Option<Vec<String>>,
    /// The names of templates.
    pub templates: Option<Vec<String>>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct TokenRecord {
    name: String,
    owner: Option<Owner>,
    role: Role,
    tag: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    keys: Option<Vec<String>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    templates: Option<Vec<String>>,
    sha256: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    created_by: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    source: Option<Source>,
    created_ns: Timestamp,
    expires_ns: Option<Timestamp>,
}

#[derive(Serialize, Deserialize)]
struct Owner {
    name: String,
    id: String,
}

impl Record for TokenRecord {}

impl TokenRecord {
    fn is_from_provider(&self) -> bool {
        self.created_by.as_ref().is_some_and(|name| name.starts_with(sso::NAME_PREFIX))
    }

    fn parent(&self) -> Option<&str> {
        if let Some(Source::Token { id }) = &self.source { Some(id) } else { None }
    }
}

fn describe(key: &str, record: TokenRecord) -> Token {
    let TokenRecord { name, owner, role, tag, keys, templates, created_ns: created_at, expires_ns: expires_at, .. } =
        record;
    let id = key.trim_start_matches(PREFIX).to_owned();
    let user = owner.map(|owner| owner.name);
    let keys = keys.unwrap_or_default();
    let templates = templates.unwrap_or_default();
    Token {
        id,
        name,
        user,
        role,
        tag,
        keys,
        templates,
        created_by: record.created_by,
        source: record.source.as_ref().map(Source::describe),
        created_ns: created_at.as_nanos(),
        expires_ns: expires_at.map(Timestamp::as_nanos),
    }
}

pub(super) async fn read(store: &Store, id: &str) -> Result<Option<Stored<TokenRecord>>> {
    if !is_id(id) {
        return Ok(None);
    }
    Ok(store.get(&format!("{PREFIX}{id}")).await?)
}

pub(crate) async fn name_of(store: &Store, id: &str) -> Result<Option<String>> {
    Ok(read(store, id).await?.map(|stored| stored.value.name))
}

/// Checks a token as a client presents it.
#[boxed]
pub async fn authenticate(store: &Store, presented: &str) -> Result<Option<Caller>> {
    let Some((id, secret)) = presented.strip_prefix("cairn_").and_then(|rest| rest.split_once('_')) else {
        return Ok(None);
    };
    // The time that this comparison takes reveals only a part of a hash, which is of no use.
    match read(store, id).await? {
        Some(token) if token.value.sha256 == digest(secret) => caller(store, token).await,
        _ => Ok(None),
    }
}

/// The caller that a token stands for, unless it has expired, or its user or its source has ended.
pub(super) async fn caller(store: &Store, stored: Stored<TokenRecord>) -> Result<Option<Caller>> {
    let Some(chain) = chain(store, stored).await? else { return Ok(None) };
    let token = &chain[0].value;
    let mut caller = Caller {
        user: token.owner.as_ref().map(|owner| owner.name.clone()),
        token: Some(token.name.clone()),
        role: token.role,
        scope: Scope::parse(token.tag.as_deref())?.with(token.keys.clone(), token.templates.clone()),
        expires_ns: token.expires_ns,
        id: chain[0].key.trim_start_matches(PREFIX).to_owned(),
        records: Vec::new(),
        is_member: false,
        salt: None,
        person: None,
        token_creator: token.created_by.clone(),
    };
    for Stored { key, value: token, revision, .. } in chain {
        if token.expires_ns.is_some_and(|end| end <= clock::wall()) {
            return Ok(None);
        }
        caller.role = caller.role.min(token.role);
        caller.records.push((key, revision));
        if let Some(owner) = &token.owner {
            let user = users::read(store, &owner.name).await?.filter(|user| user.value.id == owner.id);
            let Some(user) = user else { return Ok(None) };
            caller.role = caller.role.min(user.value.role);
            caller.records.push((user.key, user.revision));
        }
        if let Some(source) = &token.source {
            let Some((role, records)) = source.grant(store).await? else { return Ok(None) };
            caller.role = caller.role.min(role);
            caller.records.extend(records);
        }
    }
    Ok(Some(caller))
}

/// A token, the one that has created it, and so on. None if one of them was deleted.
async fn chain(store: &Store, token: Stored<TokenRecord>) -> Result<Option<Vec<Stored<TokenRecord>>>> {
    let mut chain = vec![token];
    while let Some(id) = chain.last().and_then(|last| last.value.parent()) {
        let Some(parent) = read(store, id).await?.filter(|_| chain.len() < CHAIN_MAX) else { return Ok(None) };
        chain.push(parent);
    }
    Ok(Some(chain))
}

/// All tokens, by id.
#[boxed]
pub async fn list(store: &Store) -> Result<Vec<Token>> {
    Ok(store.list::<TokenRecord>(PREFIX).await?.into_iter().map(|stored| describe(&stored.key, stored.value)).collect())
}

/// Checks that the keys and templates to be granted to a token exist. Keys must be given by name, not by id.
#[boxed]
pub async fn check_given(local: &Local, keys: &[String], templates: &[String]) -> Result<()> {
    if keys.len() + templates.len() > GRANTS_MAX {
        return Err(Error::Invalid(format!("a token is given at most {GRANTS_MAX} keys and templates at a time")));
    }
    for name in keys {
        let found = keys::find(local, name).await?.name;
        if found != *name {
            return Err(Error::Invalid(format!("`{name}` is the id of a key; give its name, {found}")));
        }
    }
    for name in templates {
        templates::get(&local.cluster, name).await?;
    }
    Ok(())
}

fn needs_tag() -> Error {
    Error::Invalid("only a token that is limited to a tag is given keys and templates; others may use all".to_owned())
}

/// Changes the keys or the templates of a token, after [`check_given`].
#[boxed]
pub async fn update(store: &Store, batch: Batch, id: &str, change: TokenUpdate) -> Result<Token> {
    let Stored { key, value: old, revision, .. } = require(store, id).await?;
    if old.tag.is_none() {
        return Err(needs_tag());
    }
    let keys = change.keys.or(old.keys);
    let templates = change.templates.or(old.templates);
    let record = TokenRecord { keys, templates, ..old };
    store.commit(batch.expect(&key, revision).put(&key, &record)).await?;
    Ok(describe(&key, record))
}

async fn require(store: &Store, id: &str) -> Result<Stored<TokenRecord>> {
    // The id is not repeated, because it may be a whole token that was pasted by mistake.
    read(store, id).await?.ok_or_else(|| Error::NotFound("no token has this id".to_owned()))
}

/// The name of the token in a link that logs in to the console.
pub const LOGIN_LINK: &str = "console-login";
/// Starts the names of the tokens with which a manager's users act in this cluster.
pub const MANAGER_PREFIX: &str = "msm.";

/// Creates a token that ends with this host, after [`check_given`]. Without `new.user` it belongs to no user.
#[boxed]
pub async fn create(store: &Store, batch: Batch, new: NewToken) -> Result<CreatedToken> {
    create_from(store, batch, new, Source::of_this_host(store).await?, None).await
}

/// Like [`create`], for a token that ends with the credential of `creator`.
#[boxed]
pub async fn create_by(store: &Store, batch: Batch, new: NewToken, creator: &Caller) -> Result<CreatedToken> {
    if creator.token.as_ref().is_some_and(|name| name.starts_with(MANAGER_PREFIX)) {
        let text = "a token would end with this link to the manager; create it in the cluster's own console";
        return Err(Error::Refused(text.to_owned()));
    }
    create_from(store, batch, new, source_of(store, creator).await?, Some(creator.creator())).await
}

/// The credential with which all that `creator` grants will end.
pub(super) async fn source_of(store: &Store, creator: &Caller) -> Result<Option<Source>> {
    let source = Source::of(creator);
    if let Source::Token { id } = &source {
        let parent = require(store, id).await?.value;
        // A login link only stands for the host that has printed it.
        if parent.name == LOGIN_LINK {
            return Ok(parent.source);
        }
    }
    Ok(Some(source))
}

/// The expiry of a new token, which may not outlast its source.
async fn bounded_expiry(
    store: &Store,
    source: Option<&Source>,
    wanted: Option<Timestamp>,
) -> Result<Option<Timestamp>> {
    match source {
        Some(Source::Sso(_)) => {
            let latest = clock::wall() + Duration::from_secs(SSO_LIFETIME_DAYS_MAX * 24 * 3600);
            if wanted.is_some_and(|wanted| wanted > latest) {
                return Err(Error::Refused(format!(
                    "under single sign-on, a token lasts at most {SSO_LIFETIME_DAYS_MAX} days; for a longer one, run \
                     `cairn token create` on a host"
                )));
            }
            Ok(wanted.or(Some(latest)))
        }
        Some(Source::Token { id }) => {
            let chain = chain(store, require(store, id).await?).await?;
            let too_long = || Error::Refused(format!("at most {CHAIN_MAX} tokens can have created each other"));
            let chain = chain.filter(|chain| chain.len() < CHAIN_MAX).ok_or_else(too_long)?;
            let latest = chain[0].value.expires_ns;
            if let Some(latest) = latest.filter(|latest| wanted.is_some_and(|wanted| wanted > *latest)) {
                let end = latest.to_rfc3339();
                return Err(Error::Refused(format!(
                    "a token cannot outlast the one that creates it, which ends at {end}"
                )));
            }
            Ok(wanted.or(latest))
        }
        _ => Ok(wanted),
    }
}

async fn create_from(
    store: &Store,
    mut batch: Batch,
    new: NewToken,
    source: Option<Source>,
    created_by: Option<String>,
) -> Result<CreatedToken> {
    check_name("token", &new.name)?;
    let scope = Scope::parse(new.tag.as_deref())?;
    let tag = scope.tag();
    if tag.is_some() && new.role == Role::Admin {
        return Err(Error::Invalid("a token that is limited to a tag has the role viewer or operator".to_owned()));
    }
    if tag.is_none() && !(new.keys.is_empty() && new.templates.is_empty()) {
        return Err(needs_tag());
    }
    if let Some(name) = scope.project() {
        // With a misspelled project, the token would create volumes outside every quota.
        let projects = store.handle().ask(ask::projects::List).await?;
        if projects.iter().all(|(project, _)| project.name != name) {
            return Err(Error::NotFound(format!("no project is named `{name}`; see `cairn project list`")));
        }
    }
    let created_at = clock::wall();
    let expiry = |seconds: u64| {
        let lifetime = Duration::from_secs(seconds);
        let is_valid = seconds > 0 && lifetime <= Timestamp::MAX.saturating_since(created_at);
        let end = is_valid.then(|| created_at + lifetime);
        end.ok_or_else(|| Error::Invalid(format!("a token cannot expire in {seconds} seconds")))
    };
    let expires_at = new.expires_in_seconds.map(expiry).transpose()?;
    let expires_at = bounded_expiry(store, source.as_ref(), expires_at).await?;
    let mut owner = None;
    if let Some(name) = new.user {
        let user = users::require(store, &name).await?;
        if user.value.role < new.role {
            return Err(Error::Refused(format!(
                "user `{name}` has the role {}; a token cannot allow more",
                user.value.role
            )));
        }
        if let Some(project) = user.value.project.as_deref().filter(|project| scope.project() != Some(project)) {
            return Err(Error::Refused(format!("user `{name}` is limited to project `{project}`; so must a token be")));
        }
        batch = batch.expect(user.key, user.revision);
        owner = Some(Owner { name, id: user.value.id });
    }
    let id = new_id();
    let secret = new_secret();
    let NewToken { name, role, keys, templates, .. } = new;
    let keys = tag.is_some().then_some(keys);
    let templates = tag.is_some().then_some(templates);
    let record = TokenRecord {
        name,
        owner,
        role,
        tag,
        keys,
        templates,
        sha256: digest(&secret),
        created_by,
        source,
        created_ns: created_at,
        expires_ns: expires_at,
    };
    let key = format!("{PREFIX}{id}");
    store.commit(batch.expect(&key, 0).put(&key, &record)).await?;
    Ok(CreatedToken { properties: describe(&key, record), token: format!("cairn_{id}_{secret}") })
}

/// Deletes a token. The sessions and tokens that it has made end with that.
#[boxed]
pub async fn delete(store: &Store, batch: Batch, id: &str) -> Result<()> {
    store.commit(batch.delete(require(store, id).await?.key)).await?;
    delete_matching(store, |token| token.parent() == Some(id)).await.map_err(|error| Error::Partial(error.into()))
}

/// Deletes the tokens of one creator, and returns them. It is an error if there is none, as the name may be mistyped.
#[boxed]
pub async fn delete_created_by(store: &Store, creator: &str) -> Result<Vec<Token>> {
    let mut deleted = Vec::new();
    // A token can create others until it is deleted.
    loop {
        let mut found = list(store).await?;
        found.retain(|token| token.created_by.as_deref() == Some(creator));
        if found.is_empty() {
            break;
        }
        for token in found {
            store.commit(Batch::new().delete(format!("{PREFIX}{}", token.id))).await?;
            deleted.push(token);
        }
    }
    grants::cancel_ended(store).await.map_err(|error| Error::Partial(error.into()))?;
    if deleted.is_empty() {
        return Err(Error::NotFound(format!(
            "no token was created by `{creator}`; `cairn token list` names the creators"
        )));
    }
    Ok(deleted)
}

/// The tokens that end when the host with this key is expelled.
#[boxed]
pub async fn made_on(store: &Store, host_key: &str) -> Result<Vec<Token>> {
    let found = with_descendants(store, |token| is_made_on(token, host_key)).await?;
    Ok(found.into_iter().map(|stored| describe(&stored.key, stored.value)).collect())
}

pub(crate) async fn delete_made_on(store: &Store, host_key: &str) -> Result<()> {
    delete_matching(store, |token| is_made_on(token, host_key)).await
}

pub(super) async fn delete_made_under_sso(store: &Store) -> Result<()> {
    delete_matching(store, TokenRecord::is_from_provider).await
}

pub(super) async fn delete_made_with_password(store: &Store, name: &str) -> Result<()> {
    delete_matching(store, |token| is_made_with_password(token, name)).await
}

pub(super) async fn delete_of_user(store: &Store, user: &UserRecord) -> Result<()> {
    let is_owned = |token: &TokenRecord| token.owner.as_ref().is_some_and(|owner| owner.id == user.id);
    delete_matching(store, |token| is_owned(token) || is_made_with_password(token, &user.name)).await
}

fn is_made_on(token: &TokenRecord, host_key: &str) -> bool {
    matches!(&token.source, Some(Source::Host { key }) if key == host_key)
}

fn is_made_with_password(token: &TokenRecord, name: &str) -> bool {
    matches!(&token.source, Some(Source::Password { user, .. }) if user == name)
}

/// Their source has ended, so they are refused already. This takes them off the list, and cancels the invitations.
async fn delete_matching(store: &Store, matches: impl Fn(&TokenRecord) -> bool) -> Result<()> {
    for token in with_descendants(store, matches).await? {
        store.commit(Batch::new().delete(token.key)).await?;
    }
    grants::cancel_ended(store).await
}

/// The tokens that match, and all that were created with them.
async fn with_descendants(store: &Store, matches: impl Fn(&TokenRecord) -> bool) -> Result<Vec<Stored<TokenRecord>>> {
    let mut others = store.list::<TokenRecord>(PREFIX).await?;
    let mut found: Vec<_> = others.extract_if(.., |token| matches(&token.value)).collect();
    let mut next = 0;
    while let Some(parent) = found.get(next) {
        let id = parent.key.trim_start_matches(PREFIX).to_owned();
        found.extend(others.extract_if(.., |token| token.value.parent() == Some(id.as_str())));
        next += 1;
    }
    Ok(found)
}
