//! What operators do to users, keys and buckets. The command line and the API print the same types. No gateway needs
//! to run.

use crate::catalog::{
    BUCKETS, Bucket, Catalog, GatewaySettings, KEYS, Key, KeyOwner, Quota, RateLimits, USERS, User, View,
    check_bucket_name,
};
use crate::model::{Grant, Grantee, Permission, Usage, Versioning};
use crate::{NewKey, Scheme, node, now_ms, random_u64};
use cairn_macros::boxed;
use cairn_service::{Batch, Error};
use cairn_types::name::{NameRule, is_plain};
use cairn_wire::mds::{MdsError, ask};
use serde::Serialize;
use std::sync::Arc;
use utoipa::ToSchema;

/// No key without limits is generated for a user who has this many. Two, so that one can be replaced without a gap.
const FULL_KEYS_MAX: usize = 2;
/// Including imported and limited keys.
const KEYS_MAX: usize = 64;
/// Bytes per second. awscli has up to 4 MiB in each of ten sockets when its timeout of a minute starts.
const BANDWIDTH_MIN: u64 = 1 << 20;

/// An S3 user.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = S3User)]
pub struct UserInfo {
    /// The canonical id, as access control lists have it.
    pub id: String,
    /// The name.
    pub name: String,
    /// The address by which grants can name the user.
    pub email: Option<String>,
    /// The user's keys are refused.
    pub disabled: bool,
    /// When it was created, in Unix seconds.
    pub created: u64,
    /// The user's keys, without their secrets.
    pub keys: Vec<KeyInfo>,
    /// The names of the user's buckets.
    pub buckets: Vec<String>,
    /// The sum of those buckets.
    pub usage: Usage,
    /// The limits of that sum.
    pub quota: Quota,
    /// The limits of the user's requests and bandwidth.
    #[schema(required = false)]
    pub limits: RateLimits,
    /// The project that the user belongs to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
}

/// An access key.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = S3Key)]
pub struct KeyInfo {
    /// The access key.
    pub access_key: String,
    /// When it was created, in Unix seconds.
    pub created: u64,
    /// When it expires, in Unix seconds.
    pub expires: Option<u64>,
    /// The policy that limits it, as JSON.
    pub policy: Option<String>,
}

/// A new key pair. The secret is shown only this once.
#[derive(Clone, Serialize, ToSchema)]
#[schema(as = S3Credentials)]
pub struct Credentials {
    /// The name of the user.
    pub user: String,
    /// The canonical id of the user.
    pub user_id: String,
    /// The access key.
    pub access_key: String,
    /// The secret key.
    pub secret_key: String,
}

/// An S3 bucket.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = S3Bucket)]
pub struct BucketInfo {
    /// A later bucket of this name has another one.
    #[schema(required = false)]
    pub id: String,
    /// The name.
    pub name: String,
    /// The name of its owner.
    pub owner: String,
    /// When it was created, in Unix seconds.
    pub created: u64,
    /// Whether it keeps old versions.
    pub versioning: Versioning,
    /// Its access control list, as `grantee: PERMISSION`.
    pub grants: Vec<String>,
    /// The configuration documents that it has, such as `policy` and `lifecycle`.
    pub configured: Vec<String>,
    /// What it stores.
    pub usage: Usage,
    /// Its limits.
    pub quota: Quota,
}

/// A running S3 gateway.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = S3Gateway)]
pub struct GatewayInfo {
    /// Its host name.
    pub host: String,
    /// Its URL.
    pub endpoint: String,
    /// The shards that fall to it.
    pub shards: Vec<u16>,
}

/// The state of the S3 store.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = S3Status)]
pub struct Status {
    /// The running gateways.
    pub gateways: Vec<GatewayInfo>,
    /// The number of shards; zero until the first bucket is created.
    pub shards: usize,
    /// The number that splits will raise it to; the same when none is in progress.
    pub shards_wanted: usize,
    /// The shards whose index is held by a gateway.
    pub shards_served: usize,
    /// The erasure coding scheme of the store, such as `3+2`, if it has one.
    pub encoding: Option<String>,
    /// The replicas that were set for the store, such as `3:2`. Without either, the defaults for volumes apply.
    pub replicas: Option<String>,
    /// `zstd` if objects are compressed once they rest, else `none`.
    #[schema(required = false)]
    pub compression: &'static str,
    /// The shards that are still converting their data after a change of one of these.
    pub shards_converting: usize,
    /// The number of users.
    pub users: usize,
    /// The number of buckets.
    pub buckets: usize,
    /// The sum of all buckets.
    pub usage: Usage,
    /// Whether the gateways log each request.
    #[schema(required = false)]
    pub access_log: bool,
    /// The hosts of websites. `*.DOMAIN` serves each bucket as `BUCKET.DOMAIN`, and another name the bucket so named.
    #[schema(required = false)]
    pub website_hosts: Vec<String>,
}

/// A change of limits. An absent field stays as it is, and zero removes the limit.
#[derive(Clone, Copy, Debug, Default)]
pub struct QuotaChange {
    pub bytes: Option<u64>,
    pub objects: Option<u64>,
}

impl QuotaChange {
    fn apply(self, old: Quota) -> Quota {
        Quota { bytes: changed_limit(self.bytes, old.bytes), objects: changed_limit(self.objects, old.objects) }
    }
}

/// A change of a user. An absent field stays as it is, and zero removes a limit.
#[derive(Clone, Copy, Debug, Default)]
pub struct UserChange {
    pub disabled: Option<bool>,
    pub quota: QuotaChange,
    pub requests: Option<u64>,
    pub bandwidth: Option<u64>,
}

impl UserChange {
    fn apply(self, old: User) -> User {
        let requests = changed_limit(self.requests, old.limits.requests);
        let limits = RateLimits { requests, bandwidth: changed_limit(self.bandwidth, old.limits.bandwidth) };
        User { disabled: self.disabled.unwrap_or(old.disabled), quota: self.quota.apply(old.quota), limits, ..old }
    }
}

fn changed_limit(new: Option<u64>, old: Option<u64>) -> Option<u64> {
    new.or(old).filter(|limit| *limit > 0)
}

impl Key {
    /// A new key pair.
    pub fn random() -> Self {
        let text = |bytes: &[u8], alphabet: &[u8]| -> String {
            bytes.iter().map(|byte| char::from(alphabet[usize::from(*byte) % alphabet.len()])).collect()
        };
        Self {
            access_key: text(&cairn_env_real::random_bytes::<20>(), b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567"),
            secret_key: text(&cairn_env_real::random_bytes::<40>(), b"abcdefghijklmnopqrstuvwxyz234567"),
            created_ms: now_ms(),
            policy: None,
            expires_ms: None,
        }
    }
}

impl Permission {
    /// Its name in S3.
    pub fn name(self) -> &'static str {
        match self {
            Self::Read => "READ",
            Self::Write => "WRITE",
            Self::ReadAcp => "READ_ACP",
            Self::WriteAcp => "WRITE_ACP",
            Self::FullControl => "FULL_CONTROL",
        }
    }
}

fn credentials(user: &User, key: &Key) -> Credentials {
    let access_key = key.access_key.clone();
    let secret_key = key.secret_key.clone();
    Credentials { user: user.name.clone(), user_id: user.id.clone(), access_key, secret_key }
}

fn check_user(name: &str, email: Option<&str>) -> Result<(), MdsError> {
    const PUNCTUATION: &str = "+=.@_-";
    if !NameRule::new(64, PUNCTUATION).allows(name) {
        let rule = "a user name has 1 to 64 letters, digits and `+=.@_-`, and starts with a letter or digit";
        return Err(MdsError::Invalid(rule.into()));
    }
    if email.is_some_and(|email| email.len() > 254 || !email.contains('@') || !is_plain(email, PUNCTUATION)) {
        return Err(MdsError::Invalid("the email address is malformed".into()));
    }
    Ok(())
}

fn no_user(name: &str) -> MdsError {
    MdsError::NotFound(format!("S3 user `{name}`"))
}

pub(crate) fn id_of(bucket: &Bucket) -> String {
    format!("{:016x}", bucket.id)
}

fn no_bucket(name: &str) -> MdsError {
    MdsError::NotFound(format!("bucket `{name}`"))
}

async fn user_named(view: &View, name: &str) -> Result<User, Error> {
    Ok(view.users().await?.iter().find(|user| user.name == name).cloned().ok_or_else(|| no_user(name))?)
}

fn save(batch: Batch, user: &User) -> Option<Batch> {
    let owner = KeyOwner { user: user.id.clone() };
    let batch = user.keys.iter().fold(batch, |batch, key| batch.put(format!("{KEYS}{}", key.access_key), &owner));
    Some(batch.put(format!("{USERS}{}", user.id), user))
}

/// These fail with the [`MdsError`] that fits: `NotFound`, `Exists`, `Invalid` or `Refused`.
impl Catalog {
    /// Creates a user with one key pair.
    #[boxed]
    pub async fn create_user(
        &self,
        name: &str,
        email: Option<&str>,
        quota: QuotaChange,
        key: Key,
    ) -> Result<Credentials, Error> {
        self.create_user_with_id(name, None, email, quota, key).await
    }

    /// As [`Self::create_user`]. With the id that the user had in another cluster, restored grants and policies apply.
    #[boxed]
    pub async fn create_user_with_id(
        &self,
        name: &str,
        id: Option<&str>,
        email: Option<&str>,
        quota: QuotaChange,
        key: Key,
    ) -> Result<Credentials, Error> {
        check_user(name, email)?;
        if id.is_some_and(|id| id.len() != 16 || !id.bytes().all(|it| it.is_ascii_hexdigit())) {
            return Err(MdsError::Invalid("the id of an S3 user has 16 hexadecimal digits".into()).into());
        }
        let user = &User {
            id: id.map_or_else(|| format!("{:016x}", random_u64()), str::to_ascii_lowercase),
            name: name.to_owned(),
            email: email.map(str::to_owned),
            disabled: false,
            created_ms: now_ms(),
            quota: quota.apply(Quota::default()),
            keys: vec![key],
            limits: RateLimits::default(),
            project: None,
        };
        let plan = move |view: Arc<View>| async move {
            let users = view.users().await?;
            if users.iter().any(|other| other.name == name) {
                return Err(Error::from(MdsError::Exists(format!("S3 user `{name}`"))));
            }
            if users.iter().any(|other| other.id == user.id) {
                return Err(MdsError::Exists("an S3 user with this id".into()).into());
            }
            if email.is_some() && users.iter().any(|other| other.email == user.email) {
                return Err(MdsError::Exists("an S3 user with this email address".into()).into());
            }
            if view.user_of_key(&user.keys[0].access_key).await?.is_some() {
                return Err(MdsError::Exists("an S3 user with this access key".into()).into());
            }
            Ok((save(self.audit.clone(), user), credentials(user, &user.keys[0])))
        };
        self.change(plan).await
    }

    /// Stores a user from a backup with all keys and limits, in one step. It replaces the user with that id, or one
    /// with that name who owns no bucket. Returns true if it has replaced one.
    #[boxed]
    pub async fn restore_user(&self, user: &User) -> Result<bool, Error> {
        check_user(&user.name, user.email.as_deref())?;
        let has_key = &|key: &Key| user.keys.iter().any(|own| own.access_key == key.access_key);
        let plan = move |view: Arc<View>| async move {
            let mut batch = self.audit.clone();
            let mut replaces = false;
            for other in view.users().await?.iter() {
                let refusal =
                    |why| Error::from(MdsError::Refused(format!("this cluster's user `{}` {why}", other.name)));
                if other.id != user.id && other.name != user.name {
                    if other.keys.iter().any(has_key) || (user.email.is_some() && other.email == user.email) {
                        return Err(refusal("has the same access key or email address"));
                    }
                    continue;
                }
                if other.id != user.id {
                    if view.buckets().await?.iter().any(|bucket| bucket.owner == other.id) {
                        return Err(refusal("has another id, and owns a bucket"));
                    }
                    batch = batch.delete(format!("{USERS}{}", other.id));
                }
                for key in other.keys.iter().filter(|key| !has_key(key)) {
                    batch = batch.delete(format!("{KEYS}{}", key.access_key));
                }
                replaces |= other != user;
            }
            Ok((save(batch, user), replaces))
        };
        self.change(plan).await
    }

    /// Disables or enables a user, or changes the user's limits.
    #[boxed]
    pub async fn update_user(&self, name: &str, change: UserChange) -> Result<(), Error> {
        if change.bandwidth.is_some_and(|limit| (1..BANDWIDTH_MIN).contains(&limit)) {
            let rule = format!("a bandwidth limit is at least {BANDWIDTH_MIN} bytes per second; 0 removes it");
            return Err(MdsError::Invalid(rule).into());
        }
        let plan = move |view: Arc<View>| async move {
            let user = change.apply(user_named(&view, name).await?);
            Ok((save(self.audit.clone(), &user), ()))
        };
        self.change(plan).await
    }

    /// Refuses a project that does not exist, and any while a release runs that would drop it from a user's record.
    pub async fn check_project(&self, project: Option<&str>) -> Result<(), Error> {
        let Some(name) = project.filter(|name| !name.is_empty()).map(str::to_owned) else { return Ok(()) };
        self.handle.ask(cairn_wire::mds::ask::projects::Describe { name }).await.map(drop)
    }

    /// Makes a user part of a project. An empty name stands for none.
    #[boxed]
    pub async fn set_project(&self, name: &str, project: &str) -> Result<(), Error> {
        let project = Some(project).filter(|name| !name.is_empty());
        self.check_project(project).await?;
        let plan = move |view: Arc<View>| async move {
            let user = User { project: project.map(str::to_owned), ..user_named(&view, name).await? };
            Ok((save(self.audit.clone(), &user), ()))
        };
        self.change(plan).await
    }

    /// Switches the access log of all gateways, from their next request on.
    #[boxed]
    pub async fn set_access_log(&self, access_log: bool) -> Result<(), Error> {
        let switch = |settings: &mut GatewaySettings| {
            settings.access_log = access_log;
            Ok(())
        };
        self.change_settings(&switch).await
    }

    /// Deletes a user who owns no bucket. With `id`, only that one.
    #[boxed]
    pub async fn delete_user(&self, name: &str, id: Option<&str>) -> Result<(), Error> {
        let plan = move |view: Arc<View>| async move {
            let user = user_named(&view, name).await?;
            if id.is_some_and(|id| id != user.id) {
                return Err(Error::from(no_user(name)));
            }
            if let Some(bucket) = view.buckets().await?.iter().find(|bucket| bucket.owner == user.id) {
                let why = format!("`{name}` owns the bucket `{}`; delete it or change its owner first", bucket.name);
                return Err(Error::in_use(why));
            }
            let batch = self.audit.clone().delete(format!("{USERS}{}", user.id));
            Ok((Some(user.keys.iter().fold(batch, |batch, key| batch.delete(format!("{KEYS}{}", key.access_key)))), ()))
        };
        self.change(plan).await
    }

    /// Gives a user another key pair.
    #[boxed]
    pub async fn create_key(&self, name: &str, new: &NewKey) -> Result<Credentials, Error> {
        let key = &new.build()?;
        let plan = move |view: Arc<View>| async move {
            let mut user = user_named(&view, name).await?;
            let all = user.keys.len();
            let full = user.keys.iter().filter(|key| !key.is_limited()).count();
            if all >= KEYS_MAX || (full >= FULL_KEYS_MAX && !key.is_limited() && new.access_key.is_none()) {
                let why = format!("`{name}` has {all} keys, {full} of them without limits; revoke one first");
                return Err(Error::from(MdsError::Refused(why)));
            }
            if view.user_of_key(&key.access_key).await?.is_some() {
                return Err(MdsError::Exists("an S3 user with this access key".into()).into());
            }
            user.keys.push(key.clone());
            Ok((save(self.audit.clone(), &user), credentials(&user, key)))
        };
        self.change(plan).await
    }

    /// Revokes a key pair. Requests that arrive afterwards are refused by every gateway.
    #[boxed]
    pub async fn revoke_key(&self, access_key: &str) -> Result<(), Error> {
        let plan = move |view: Arc<View>| async move {
            let owner = view.user_of_key(access_key).await?;
            let mut user =
                User::clone(&*owner.ok_or_else(|| MdsError::NotFound(format!("access key `{access_key}`")))?);
            user.keys.retain(|key| key.access_key != access_key);
            let batch = self.audit.clone();
            Ok((save(batch.delete(format!("{KEYS}{access_key}")), &user), ()))
        };
        self.change(plan).await
    }

    /// All users, by name.
    #[boxed]
    pub async fn list_users(&self) -> Result<Vec<UserInfo>, Error> {
        let view = self.refresh().await?;
        let users = view.users().await?;
        let buckets = view.buckets().await?;
        let usage = self.usage().await?;
        let describe = |user: &User| {
            let owned = buckets.iter().filter(|bucket| bucket.owner == user.id);
            let key = |key: &Key| KeyInfo {
                access_key: key.access_key.clone(),
                created: key.created_ms / 1000,
                expires: key.expires_ms.map(|ms| ms / 1000),
                policy: key.policy.clone(),
            };
            UserInfo {
                id: user.id.clone(),
                name: user.name.clone(),
                email: user.email.clone(),
                disabled: user.disabled,
                created: user.created_ms / 1000,
                keys: user.keys.iter().map(key).collect(),
                buckets: owned.clone().map(|bucket| bucket.name.clone()).collect(),
                usage: owned.filter_map(|bucket| usage.get(&bucket.id).copied()).sum(),
                quota: user.quota,
                limits: user.limits,
                project: user.project.clone(),
            }
        };
        let mut all: Vec<UserInfo> = users.iter().map(describe).collect();
        all.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(all)
    }

    #[boxed]
    pub async fn user_info(&self, name: &str) -> Result<UserInfo, Error> {
        Ok(self.list_users().await?.into_iter().find(|user| user.name == name).ok_or_else(|| no_user(name))?)
    }

    /// All buckets, or those of one user, by name.
    #[boxed]
    pub async fn list_buckets(&self, owner: Option<&str>) -> Result<Vec<BucketInfo>, Error> {
        let view = self.refresh().await?;
        let users = view.users().await?;
        let buckets = view.buckets().await?;
        let usage = self.usage().await?;
        if let Some(owner) = owner {
            user_named(&view, owner).await?;
        }
        let name_of =
            |id: &str| users.iter().find(|user| user.id == id).map_or(id.to_owned(), |user| user.name.clone());
        let describe = |bucket: &Bucket| {
            let grant = |grant: &Grant| {
                let grantee = match &grant.grantee {
                    Grantee::BucketOwner => name_of(&bucket.owner),
                    Grantee::User(id) => name_of(id),
                    Grantee::Everyone => "(everyone)".to_owned(),
                    Grantee::Authenticated => "(all users)".to_owned(),
                    Grantee::LogDelivery => "(log delivery)".to_owned(),
                };
                format!("{grantee}: {}", grant.permission.name())
            };
            BucketInfo {
                id: id_of(bucket),
                name: bucket.name.clone(),
                owner: name_of(&bucket.owner),
                created: bucket.created_ms / 1000,
                versioning: bucket.versioning,
                grants: bucket.grants.iter().map(grant).collect(),
                // A name with a dot is a detail of another document.
                configured: bucket.documents.keys().filter(|name| !name.contains('.')).cloned().collect(),
                usage: usage.get(&bucket.id).copied().unwrap_or_default(),
                quota: bucket.quota,
            }
        };
        Ok(buckets.iter().map(describe).filter(|it| owner.is_none_or(|owner| owner == it.owner)).collect())
    }

    /// Creates a private bucket for a user. If it is the first, the first request for it creates the store.
    #[boxed]
    pub async fn create_bucket_for(
        &self,
        owner: &str,
        name: &str,
        is_versioned: bool,
        quota: QuotaChange,
    ) -> Result<BucketInfo, Error> {
        check_bucket_name(name).map_err(|rule| MdsError::Invalid(rule.into()))?;
        let bucket = Bucket {
            name: name.to_owned(),
            owner: user_named(&*self.refresh().await?, owner).await?.id,
            versioning: if is_versioned { Versioning::Enabled } else { Versioning::Off },
            grants: vec![Grant { grantee: Grantee::BucketOwner, permission: Permission::FullControl }],
            quota: quota.apply(Quota::default()),
            ..Bucket::default()
        };
        match self.create_bucket(bucket.with_public_access_blocked()).await? {
            Some(_) => Err(MdsError::Exists(format!("bucket `{name}`")).into()),
            None => self.bucket_info(name).await,
        }
    }

    #[boxed]
    pub async fn bucket_info(&self, name: &str) -> Result<BucketInfo, Error> {
        Ok(self.list_buckets(None).await?.into_iter().find(|it| it.name == name).ok_or_else(|| no_bucket(name))?)
    }

    /// Gives a bucket, with the objects of its owner, to another user, or changes its limits.
    #[boxed]
    pub async fn configure_bucket(&self, name: &str, owner: Option<&str>, quota: QuotaChange) -> Result<(), Error> {
        let plan = move |view: Arc<View>| async move {
            let mut bucket = Bucket::clone(&*view.bucket(name).await?.ok_or_else(|| no_bucket(name))?);
            bucket.quota = quota.apply(bucket.quota);
            if let Some(owner) = owner {
                bucket.owner = user_named(&view, owner).await?.id;
            }
            Ok((Some(self.audit.clone().put(format!("{BUCKETS}{name}"), &bucket)), ()))
        };
        self.change(plan).await
    }

    /// As [`Catalog::delete_bucket`], unless its settings have changed since it was read. Returns true if it has.
    #[boxed]
    pub async fn delete_bucket_as_read(&self, bucket: &Bucket) -> Result<bool, Error> {
        self.remove_bucket(bucket, None).await
    }

    /// Deletes a bucket that Cairn made for itself, with all its objects, also locked ones. With `id`, only that one.
    #[boxed]
    pub async fn delete_bucket(&self, name: &str, id: Option<&str>) -> Result<(), Error> {
        let bucket = self.refresh().await?.bucket(name).await?.ok_or_else(|| no_bucket(name))?;
        if id.is_some_and(|id| id != id_of(&bucket)) || !self.remove_bucket(&bucket, None).await? {
            return Err(no_bucket(name).into());
        }
        Ok(())
    }

    /// The gateways, and the sums of the store.
    #[boxed]
    pub async fn status(&self) -> Result<Status, Error> {
        let view = self.refresh().await?;
        let gateways = self.gateways().await?;
        let usage = self.usage().await?;
        let (indexes, wanted) = self.layout().await?.map(|it| (it.indexes, it.wanted)).unwrap_or_default();
        let mut shards_served = 0;
        for volume in &indexes {
            let info = self.handle.ask(ask::VolumeGet { name: volume.0.to_string() }).await?;
            shards_served += usize::from(info.holder.is_some());
        }
        let users = view.users().await?.len();
        let buckets = view.buckets().await?;
        let GatewaySettings { access_log, website_hosts } = view.settings().await?.clone();
        let owners = node::assign(indexes.len(), &gateways);
        let describe = |gateway: &crate::catalog::Gateway| GatewayInfo {
            host: gateway.host.clone(),
            endpoint: gateway.endpoint.clone(),
            shards: (0..).zip(&owners).filter(|(_, owner)| **owner == Some(gateway)).map(|(n, _)| n).collect(),
        };
        let (form, shards_converting) = self.form(indexes.len()).await?;
        let settings = form.scheme.map(Scheme::settings).unwrap_or_default();
        Ok(Status {
            gateways: gateways.iter().map(describe).collect(),
            shards: indexes.len(),
            shards_wanted: wanted.into(),
            shards_served,
            encoding: settings.encoding.map(|it| it.to_string()),
            replicas: settings.redundancy.map(|it| it.to_string()),
            compression: form.compression.name(),
            shards_converting,
            access_log,
            website_hosts: website_hosts.into_iter().collect(),
            users,
            buckets: buckets.len(),
            usage: buckets.iter().filter_map(|bucket| usage.get(&bucket.id).copied()).sum(),
        })
    }
}
