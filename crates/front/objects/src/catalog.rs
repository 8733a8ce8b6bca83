//! Users, keys, buckets and the shard map, in the services' table. Format: `docs/formats/s3.md`.
//!
//! Every change of a user or bucket also rewrites one key, `s3/generation`, on the condition that nobody else has. So
//! changes are serializable, and one read of that key tells a gateway whether all that it has cached is current.

use crate::encryption::KnownKeys;
use crate::model::{Grant, Usage, Versioning};
use crate::recency::{CHANGE_WAIT, Recency};
use crate::scheme::{COMPRESSION, Compresses, SCHEME, Scheme, template_compression, template_settings};
use crate::shard_map::ShardMap;
use crate::splits::read_layout;
use crate::{index, lock, random_u64};
use cairn_env_real::clock::monotonic;
use cairn_export::Cluster;
pub(crate) use cairn_records::s3::{BUCKETS, GATEWAYS, GENERATION, LAYOUT, VOLUME_PREFIX};
use cairn_service::{Batch, Error, Handle, Local, Record, Store};
use cairn_types::VolumeId;
use cairn_wire::mds::catalog::{Settings, VolumeChange};
use cairn_wire::mds::compression::Compression;
use cairn_wire::mds::qos::Qos;
use cairn_wire::mds::{MdsError, MdsRequest, ask};
use serde::{Deserialize, Serialize};
use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

/// Most shards of a store. Deleting a bucket writes a record for each in one transaction.
pub const SHARDS_MAX: u16 = 128;
/// Most buckets of one user.
pub const BUCKETS_MAX: usize = 1000;
pub(crate) const USERS: &str = "s3/users/";
pub(crate) const KEYS: &str = "s3/keys/";
const USAGE: &str = "s3/usage/";
/// The key of the [`GatewaySettings`].
pub const SETTINGS: &str = "s3/settings";
const ATTEMPTS_MAX: usize = 64;
/// No stored name is longer.
const NAME_MAX: usize = 256;

/// The shards of the store. It is written once, and the later shards are in a record of their own.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    /// Random; part of the names of the store's volumes.
    pub id: String,
    /// The index volume of each shard.
    pub indexes: Vec<VolumeId>,
    /// The template of the store's volumes.
    pub template: Option<String>,
    /// How many of the indexes came from splits.
    #[serde(skip)]
    pub added: u16,
    /// Shards are split until there are so many.
    #[serde(skip)]
    pub wanted: u16,
}

impl Layout {
    pub(crate) fn map(&self) -> ShardMap {
        let count = self.indexes.len() as u16;
        ShardMap { first: count - self.added, count }
    }

    pub(crate) fn index_name(&self, shard: u16) -> String {
        format!("{VOLUME_PREFIX}{}-{shard}-index", self.id)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gateway {
    /// Random; new at each start.
    pub id: String,
    pub host: String,
    pub endpoint: String,
    /// Where other gateways reach it.
    pub link: SocketAddr,
    /// How it would create the store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub new_store: Option<NewStore>,
}

/// The settings of a store that does not exist yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewStore {
    /// The number of shards.
    pub shards: u16,
    /// The template of its volumes.
    pub template: Option<String>,
    /// It does not get the key of the root directory.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_plain: bool,
}

impl Gateway {
    pub(crate) fn key(&self) -> String {
        format!("{GATEWAYS}{}", self.id)
    }
}

/// Limits of a user or bucket; an absent one is unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = S3Quota)]
pub struct Quota {
    /// Most bytes.
    pub bytes: Option<u64>,
    /// Most objects.
    pub objects: Option<u64>,
}

impl Quota {
    /// Whether it leaves room for `more`.
    pub fn admits(self, used: Usage, more: Usage) -> bool {
        self.bytes.is_none_or(|limit| used.bytes + more.bytes <= limit)
            && self.objects.is_none_or(|limit| more.objects == 0 || used.objects + more.objects <= limit)
    }
}

/// Limits of a user over all gateways; an absent one is unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = S3RateLimits)]
pub struct RateLimits {
    /// Most requests per second.
    pub requests: Option<u64>,
    /// Most bytes per second, for uploads and downloads together.
    pub bandwidth: Option<u64>,
}

impl RateLimits {
    pub fn is_unlimited(&self) -> bool {
        *self == Self::default()
    }
}

/// The settings that all gateways share.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct GatewaySettings {
    pub access_log: bool,
    /// See [`crate::website_hosts`].
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub website_hosts: BTreeSet<String>,
}

/// A key pair. Signatures are verified with the secret itself, so it cannot be stored as a hash.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Key {
    pub access_key: String,
    pub secret_key: String,
    pub created_ms: u64,
    /// The key may do only what both this policy and its user's rights allow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_ms: Option<u64>,
}

impl Key {
    /// Whether it has a policy or an expiry.
    pub fn is_limited(&self) -> bool {
        self.policy.is_some() || self.expires_ms.is_some()
    }
}

/// A user of the store.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// Random, so that a new user with the name of a deleted one inherits no grants.
    pub id: String,
    pub name: String,
    pub email: Option<String>,
    pub disabled: bool,
    pub created_ms: u64,
    pub quota: Quota,
    pub keys: Vec<Key>,
    #[serde(default, skip_serializing_if = "RateLimits::is_unlimited")]
    pub limits: RateLimits,
    /// The project whose quota and bill include the user's buckets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
}

/// Leads from an access key to its user.
#[derive(Serialize, Deserialize)]
pub(crate) struct KeyOwner {
    pub user: String,
}

/// The key from which those of `AES256` objects derive.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct RootKey {
    pub key: [u8; 32],
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bucket {
    /// Random, so that a new bucket with the name of a deleted one has none of its objects.
    pub id: u64,
    pub name: String,
    /// The id of a user.
    pub owner: String,
    pub created_ms: u64,
    /// Rises when a write cancels a deletion of the bucket.
    pub epoch: u64,
    pub versioning: Versioning,
    pub grants: Vec<Grant>,
    pub quota: Quota,
    /// Configuration documents in the syntax of S3, by the name of their subresource, such as `cors`.
    pub documents: BTreeMap<String, String>,
}

impl Bucket {
    /// The same bucket with all four settings of the public access block on, as every new one has them.
    #[must_use]
    pub fn with_public_access_blocked(mut self) -> Self {
        let block = "<PublicAccessBlockConfiguration><BlockPublicAcls>true</BlockPublicAcls>\
            <BlockPublicPolicy>true</BlockPublicPolicy><IgnorePublicAcls>true</IgnorePublicAcls>\
            <RestrictPublicBuckets>true</RestrictPublicBuckets></PublicAccessBlockConfiguration>";
        self.documents.insert("publicAccessBlock".to_owned(), block.to_owned());
        self
    }
}

/// Asks the owner of a shard to remove the content of a deleted bucket.
#[derive(Serialize, Deserialize)]
pub(crate) struct Purge {
    pub bucket: u64,
}

#[derive(Serialize, Deserialize)]
struct Generation {}

impl Record for Layout {}
impl Record for Gateway {}
impl Record for GatewaySettings {}
impl Record for User {}
impl Record for KeyOwner {}
impl Record for RootKey {}
impl Record for Bucket {}
impl Record for Purge {}
impl Record for Usage {}
impl Record for Generation {}

/// Applies Amazon's rules for bucket names, but allows underscores, as older stores do.
pub fn check_bucket_name(name: &str) -> Result<(), &'static str> {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let is_label = |label: &str| {
        label.starts_with(is_plain)
            && label.ends_with(is_plain)
            && label.chars().all(|c| is_plain(c) || "-_".contains(c))
    };
    let is_reserved = name.parse::<std::net::Ipv4Addr>().is_ok() || name.replace('_', "-").starts_with("xn--");
    if !(3..=63).contains(&name.len()) || !name.split('.').all(is_label) || is_reserved {
        return Err("a bucket name has 3 to 63 lowercase letters, digits and `.-_`, and the form of a host name");
    }
    Ok(())
}

pub(crate) fn purges_of(shard: u16) -> String {
    format!("s3/purges/{shard}/")
}

pub(crate) fn usage_key(bucket: u64, shard: u16) -> String {
    format!("{USAGE}{bucket:016x}/{shard}")
}

pub(crate) fn volume_tags() -> Vec<(String, Option<String>)> {
    vec![("service".to_owned(), Some("s3".to_owned()))]
}

pub(crate) async fn create_volume(
    cluster: &Cluster,
    name: String,
    size: u64,
    template: Option<String>,
    settings: Settings,
) -> Result<VolumeId, cairn_export::Error> {
    // Only closed segments are compressed, whatever the template says.
    let uncompressed = template_compression(cluster, template.as_deref()).await?.map(|_| Compression::None);
    let tags = [volume_tags(), Qos::default().with_compression(uncompressed).to_tags()].concat();
    let change = VolumeChange { template, settings, tags };
    let source = cairn_export::keys::s3_source(cluster, size).await?;
    Ok(cluster.ask(ask::catalog::Create { name: Some(name), source, change }).await?.volume)
}

/// The users and buckets as of one generation or later. Records are read when they are first asked for.
pub struct View {
    store: Store,
    generation: u64,
    cache: Mutex<BTreeMap<String, Arc<dyn Any + Send + Sync>>>,
    settings: OnceLock<GatewaySettings>,
}

impl View {
    fn new(store: Store, generation: u64) -> Arc<Self> {
        Arc::new(Self { store, generation, cache: Mutex::default(), settings: OnceLock::new() })
    }

    fn cached<T: Send + Sync + 'static>(&self, key: &str) -> Option<Arc<T>> {
        lock(&self.cache).get(key).cloned()?.downcast().ok()
    }

    fn remember<T: Send + Sync + 'static>(&self, key: String, value: T) -> Arc<T> {
        let value = Arc::new(value);
        lock(&self.cache).insert(key, value.clone());
        value
    }

    pub(crate) async fn get<T>(&self, prefix: &str, name: &str) -> Result<Option<Arc<T>>, Error>
    where
        T: Record + Send + Sync + 'static,
    {
        let key = format!("{prefix}{name}");
        match self.cached(&key) {
            None if name.len() <= NAME_MAX => {
                Ok(self.store.get::<T>(&key).await?.map(|it| self.remember(key, it.value)))
            }
            known => Ok(known),
        }
    }

    async fn all<T: Record + Send + Sync + 'static>(&self, prefix: &str) -> Result<Arc<Vec<T>>, Error> {
        if let Some(all) = self.cached(prefix) {
            return Ok(all);
        }
        let all: Vec<T> = self.store.list(prefix).await?.into_iter().map(|it| it.value).collect();
        Ok(self.remember(prefix.to_owned(), all))
    }

    /// What `read` gives, which is asked once for each generation. `key` must be no key of a record.
    pub(crate) async fn derived<T: Send + Sync + 'static>(
        &self,
        key: String,
        read: impl Future<Output = Result<T, Error>>,
    ) -> Result<Arc<T>, Error> {
        match self.cached(&key) {
            Some(known) => Ok(known),
            None => Ok(self.remember(key, read.await?)),
        }
    }

    pub async fn settings(&self) -> Result<&GatewaySettings, Error> {
        if let Some(settings) = self.settings.get() {
            return Ok(settings);
        }
        let stored = self.store.get::<GatewaySettings>(SETTINGS).await?;
        Ok(self.settings.get_or_init(|| stored.map(|stored| stored.value).unwrap_or_default()))
    }

    /// The bucket with this name.
    pub async fn bucket(&self, name: &str) -> Result<Option<Arc<Bucket>>, Error> {
        self.get(BUCKETS, name).await
    }

    /// All buckets, by name.
    pub async fn buckets(&self) -> Result<Arc<Vec<Bucket>>, Error> {
        self.all(BUCKETS).await
    }

    /// The user with this id.
    pub async fn user(&self, id: &str) -> Result<Option<Arc<User>>, Error> {
        self.get(USERS, id).await
    }

    pub async fn users(&self) -> Result<Arc<Vec<User>>, Error> {
        self.all(USERS).await
    }

    /// The user who has this access key.
    pub async fn user_of_key(&self, access_key: &str) -> Result<Option<Arc<User>>, Error> {
        match self.get::<KeyOwner>(KEYS, access_key).await? {
            Some(owner) => self.user(&owner.user).await,
            None => Ok(None),
        }
    }

    /// True for a key that a recovery of the metadata has stopped.
    pub async fn is_key_stopped(&self, access_key: &str) -> Result<bool, Error> {
        self.is_stopped(KEYS, access_key).await
    }

    /// The same for the anonymous access to a bucket.
    pub async fn is_anonymous_access_stopped(&self, bucket: &Bucket) -> Result<bool, Error> {
        self.is_stopped(BUCKETS, &bucket.name).await
    }

    pub(crate) async fn is_stopped(&self, prefix: &str, name: &str) -> Result<bool, Error> {
        let key = format!("{}{prefix}{name}", cairn_service::secrets::STOPPED);
        if let Some(is_stopped) = self.cached::<bool>(&key) {
            return Ok(*is_stopped);
        }
        let is_stopped = self.store.get::<cairn_records::locks::Mark>(&key).await?.is_some();
        Ok(*self.remember(key, is_stopped))
    }
}

/// The records of the store. Every method fails as those of [`Store`] do.
pub struct Catalog {
    pub(crate) handle: Handle,
    store: Store,
    /// What every change by an operator is added to.
    pub(crate) audit: Batch,
    pub(crate) known_keys: KnownKeys,
    current: Mutex<Arc<View>>,
    /// The numbers of the last read of the generation that was started, and of the last that succeeded.
    started: AtomicU64,
    finished: tokio::sync::Mutex<u64>,
    recency: Mutex<Recency>,
    /// Keeps the changes of this process from conflicting with each other.
    changing: tokio::sync::Mutex<()>,
    pub(crate) admissions: crate::quota::Admissions,
}

impl Catalog {
    /// The catalog of the cluster behind `handle`.
    pub fn new(handle: Handle) -> Self {
        Self {
            store: handle.store(),
            current: Mutex::new(View::new(handle.store(), u64::MAX)),
            handle,
            audit: Batch::new(),
            known_keys: KnownKeys::default(),
            started: AtomicU64::new(0),
            finished: Default::default(),
            recency: Mutex::default(),
            changing: Default::default(),
            admissions: Default::default(),
        }
    }

    /// The client through which it reaches the cluster.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Records the events of `audit` together with each change by an operator.
    pub fn audited(self, audit: Batch) -> Self {
        Self { audit, ..self }
    }

    /// A view that reflects every change made before this call. Concurrent calls share one read.
    pub async fn refresh(&self) -> Result<Arc<View>, Error> {
        self.refresh_unless(|| false).await
    }

    /// A view that reflects every change that had returned before this call. Frequent calls need few reads.
    pub async fn recent(&self) -> Result<Arc<View>, Error> {
        let arrived = monotonic();
        let is_covered = || lock(&self.recency).covers(arrived);
        if is_covered() {
            return Ok(self.view());
        }
        self.refresh_unless(is_covered).await
    }

    async fn refresh_unless(&self, is_covered: impl Fn() -> bool) -> Result<Arc<View>, Error> {
        let earlier = self.started.load(Ordering::SeqCst);
        let mut finished = self.finished.lock().await;
        if *finished <= earlier && !is_covered() {
            let number = self.started.fetch_add(1, Ordering::SeqCst) + 1;
            let begun = monotonic();
            let generation = self.store.get::<Generation>(GENERATION).await?.map_or(0, |it| it.revision);
            if self.view().generation != generation {
                *lock(&self.current) = View::new(self.store.clone(), generation);
            }
            lock(&self.recency).note_read(begun);
            *finished = number;
        }
        Ok(self.view())
    }

    /// The view of the last [`Catalog::refresh`].
    pub fn view(&self) -> Arc<View> {
        Arc::clone(&lock(&self.current))
    }

    /// Commits the batch that `plan` makes from a current view, if any. It is called again after a conflict.
    pub(crate) async fn change<T, E, F>(&self, plan: impl Fn(Arc<View>) -> F) -> Result<T, E>
    where
        E: From<Error>,
        F: Future<Output = Result<(Option<Batch>, T), E>>,
    {
        let outcome = self.commit(plan).await;
        // Also without a commit: "it exists already" may tell of a change that is only a moment old.
        tokio::time::sleep(CHANGE_WAIT).await;
        outcome
    }

    async fn commit<T, E, F>(&self, plan: impl Fn(Arc<View>) -> F) -> Result<T, E>
    where
        E: From<Error>,
        F: Future<Output = Result<(Option<Batch>, T), E>>,
    {
        let _changing = self.changing.lock().await;
        let mut attempts = 0;
        loop {
            let view = self.refresh().await?;
            let generation = view.generation;
            let (batch, value) = plan(view).await?;
            let Some(batch) = batch else { return Ok(value) };
            attempts += 1;
            match self.store.commit(batch.expect(GENERATION, generation).put(GENERATION, &Generation {})).await {
                Err(Error::Conflict { .. }) if attempts < ATTEMPTS_MAX => {}
                outcome => return Ok(outcome.map(|_| value)?),
            }
        }
    }

    /// The shards; none before the first bucket was created.
    pub async fn layout(&self) -> Result<Option<Layout>, Error> {
        read_layout(&self.store).await
    }

    pub(crate) async fn create_layout(&self, settings: NewStore) -> Result<Layout, Error> {
        let NewStore { shards, template, is_plain } = settings;
        if let Some(layout) = self.layout().await? {
            return Ok(layout);
        }
        let store = self.store.clone();
        let id = format!("{:08x}", random_u64() as u32);
        let create = self.handle.run(async move |local: Local| {
            let mut layout = Layout { id, indexes: Vec::new(), template, added: 0, wanted: shards };
            let outcome = async {
                if !is_plain {
                    crate::key_users::inherit_root_key(&local.cluster, &store).await?;
                }
                // The encoding and the compression of a template become the store's. An index has neither.
                if template_compression(&local.cluster, layout.template.as_deref()).await? == Some(Compression::Zstd) {
                    let or_on = |old: Option<Compresses>| Ok::<_, Error>(old.or(Some(Compresses { zstd: true })));
                    store.update(COMPRESSION, or_on).await?;
                }
                let encoding = template_settings(&local.cluster, layout.template.as_deref()).await?.encoding;
                let or_template = |old: Option<Scheme>| Ok::<_, Error>(old.or(encoding.map(Scheme::Encoding)));
                let scheme = if encoding.is_some() { store.update(SCHEME, or_template).await? } else { None };
                let settings = scheme.map(Scheme::replicated).unwrap_or_default();
                for shard in 0..shards {
                    let name = layout.index_name(shard);
                    let template = layout.template.clone();
                    layout
                        .indexes
                        .push(create_volume(&local.cluster, name, index::VOLUME_SIZE, template, settings).await?);
                }
                store.commit(Batch::new().expect(LAYOUT, 0).put(LAYOUT, &layout)).await
            };
            let outcome: Result<u64, Error> = outcome.await;
            if outcome.as_ref().is_err_and(|error| !error.is_unavailable()) {
                for volume in layout.indexes {
                    local.cluster.call(MdsRequest::VolumeDelete { volume }).await?;
                }
            }
            outcome
        });
        let outcome = create.await;
        // Another gateway may have been first.
        self.layout().await?.ok_or_else(|| outcome.err().unwrap_or(Error::Stopped))
    }

    /// The running gateways, by id.
    pub async fn gateways(&self) -> Result<Vec<Gateway>, Error> {
        Ok(self.store.list(GATEWAYS).await?.into_iter().map(|it| it.value).collect())
    }

    /// True when there are buckets and no gateway runs.
    pub async fn is_unserved(&self) -> Result<bool, Error> {
        Ok(self.gateways().await?.is_empty() && !self.store.page::<Bucket>(BUCKETS, "", 1).await?.0.is_empty())
    }

    /// Creates a bucket with a new id. If the name is taken, returns the bucket that has it.
    pub async fn create_bucket(&self, bucket: Bucket) -> Result<Option<Arc<Bucket>>, Error> {
        // So a backup of the metadata that has the bucket also has the key of its objects.
        self.root_key().await?;
        let bucket = self.with_project_key(bucket).await?;
        let bucket = &Bucket { id: random_u64(), epoch: 1, created_ms: crate::now_ms(), ..bucket };
        let plan = move |view: Arc<View>| async move {
            if let Some(existing) = view.bucket(&bucket.name).await? {
                return Ok((None, Some(existing)));
            }
            view.user(&bucket.owner).await?.ok_or_else(|| MdsError::NotFound("the user".into()))?;
            if view.buckets().await?.iter().filter(|it| it.owner == bucket.owner).count() >= BUCKETS_MAX {
                return Err(Error::from(MdsError::Refused(format!("a user has at most {BUCKETS_MAX} buckets"))));
            }
            Ok((Some(self.audit.clone().put(format!("{BUCKETS}{}", bucket.name), bucket)), None))
        };
        self.change(plan).await
    }

    /// Changes a bucket and returns the result, or nothing if the bucket was deleted.
    pub async fn update_bucket<E: From<Error>>(
        &self,
        bucket: &Bucket,
        update: impl Fn(&mut Bucket) -> Result<(), E>,
    ) -> Result<Option<Bucket>, E> {
        let update = &update;
        let plan = move |view: Arc<View>| async move {
            let Some(old) = view.bucket(&bucket.name).await?.filter(|it| it.id == bucket.id) else {
                return Ok::<_, E>((None, None));
            };
            let mut new = Bucket::clone(&old);
            update(&mut new)?;
            Ok(((new != *old).then(|| Batch::new().put(format!("{BUCKETS}{}", new.name), &new)), Some(new)))
        };
        self.change(plan).await
    }

    /// Gives a bucket the name and the settings of `new`, and keeps its objects. Returns false if that name is taken.
    pub async fn rename_bucket(&self, bucket: &Bucket, new: &Bucket) -> Result<bool, Error> {
        let plan = move |view: Arc<View>| async move {
            if let Some(existing) = view.bucket(&new.name).await? {
                return Ok::<_, Error>((None, existing.id == bucket.id));
            }
            let old = view.bucket(&bucket.name).await?.filter(|it| it.id == bucket.id);
            let old = old.ok_or_else(|| MdsError::NotFound(format!("bucket `{}`", bucket.name)))?;
            let new = Bucket { id: old.id, epoch: old.epoch, owner: old.owner.clone(), ..new.clone() };
            let batch = self.audit.clone().delete(format!("{BUCKETS}{}", old.name));
            Ok((Some(batch.put(format!("{BUCKETS}{}", new.name), &new)), true))
        };
        self.change(plan).await
    }

    /// Deletes a bucket if it still has this epoch, and has the shards remove its content. Returns whether it did.
    pub(crate) async fn remove_bucket(&self, bucket: &Bucket, epoch: Option<u64>) -> Result<bool, Error> {
        let plan = move |view: Arc<View>| async move {
            // A split changes the generation, so this is read again after one.
            let shards = self.layout().await?.map_or(0, |layout| layout.map().count);
            let current = view.bucket(&bucket.name).await?;
            let is_same = |it: &Bucket| epoch.map_or(it.documents == bucket.documents, |epoch| epoch == it.epoch);
            if !current.is_some_and(|it| it.id == bucket.id && is_same(&it)) {
                return Ok::<_, Error>((None, false));
            }
            let mut batch = self.audit.clone().delete(format!("{BUCKETS}{}", bucket.name));
            for shard in 0..shards {
                batch = batch.put(format!("{}{:016x}", purges_of(shard), bucket.id), &Purge { bucket: bucket.id });
            }
            Ok((Some(batch), true))
        };
        self.change(plan).await
    }

    /// The usage by bucket id, as the shards last published it.
    pub async fn usage(&self) -> Result<BTreeMap<u64, Usage>, Error> {
        let mut all = BTreeMap::<u64, Usage>::new();
        for stored in self.store.list::<Usage>(USAGE).await? {
            let id = stored.key[USAGE.len()..].split('/').next().and_then(|id| u64::from_str_radix(id, 16).ok());
            let sum = all.entry(id.unwrap_or_default()).or_default();
            *sum = [*sum, stored.value].into_iter().sum();
        }
        Ok(all)
    }

    /// How much the quotas of a bucket and of its owner still admit.
    pub async fn headroom(&self, bucket: &Bucket) -> Result<Quota, Error> {
        let view = self.refresh().await?;
        let user_quota = view.user(&bucket.owner).await?.map(|user| user.quota).unwrap_or_default();
        let usage = self.usage().await?;
        let usage_of = |bucket: &Bucket| usage.get(&bucket.id).copied().unwrap_or_default();
        let user_usage = view.buckets().await?.iter().filter(|other| other.owner == bucket.owner).map(usage_of).sum();
        let limits = [(bucket.quota, usage_of(bucket)), (user_quota, user_usage)];
        Ok(Quota {
            bytes: limits.iter().filter_map(|(quota, used)| Some(quota.bytes?.saturating_sub(used.bytes))).min(),
            objects: limits.iter().filter_map(|(quota, used)| Some(quota.objects?.saturating_sub(used.objects))).min(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keeps<T: Serialize + serde::de::DeserializeOwned>(json: &str) {
        assert_eq!(serde_json::to_string(&serde_json::from_str::<T>(json).unwrap()).unwrap(), json);
    }

    #[test]
    fn records_have_their_documented_form() {
        keeps::<Layout>(r#"{"id":"0a1b2c3d","indexes":[7,8],"template":null}"#);
        keeps::<crate::splits::Splits>(r#"{"wanted":4,"indexes":[9]}"#);
        keeps::<Gateway>(r#"{"id":"01","host":"a","endpoint":"http://10.0.0.1:9000","link":"10.0.0.1:41000"}"#);
        keeps::<Gateway>(
            r#"{"id":"01","host":"a","endpoint":"","link":"10.0.0.1:1","new_store":{"shards":8,"template":null}}"#,
        );
        keeps::<User>(concat!(
            r#"{"id":"02","name":"ann","email":null,"disabled":false,"created_ms":1,"#,
            r#""quota":{"bytes":9,"objects":null},"keys":[{"access_key":"A","secret_key":"S","created_ms":1}]}"#
        ));
        keeps::<Bucket>(concat!(
            r#"{"id":3,"name":"b","owner":"02","created_ms":1,"epoch":1,"versioning":"off","grants":["#,
            r#"{"grantee":"bucket_owner","permission":"full_control"},{"grantee":{"user":"04"},"permission":"read"}],"#,
            r#""quota":{"bytes":null,"objects":null},"documents":{"policy":"{}"}}"#
        ));
        keeps::<Compresses>(r#"{"zstd":true}"#);
        keeps::<Scheme>(r#"{"encoding":{"data":3,"parity":2}}"#);
        keeps::<Scheme>(r#"{"replicas":{"replicas":3,"minimum":2}}"#);
        keeps::<crate::scheme::Converted>(r#"{"revision":41,"next":7}"#);
        keeps::<Key>(r#"{"access_key":"A","secret_key":"S","created_ms":1,"policy":"{}","expires_ms":2}"#);
        keeps::<RootKey>(&format!(r#"{{"key":[{}7]}}"#, "7,".repeat(31)));
        keeps::<RateLimits>(r#"{"requests":100,"bandwidth":null}"#);
        keeps::<GatewaySettings>(r#"{"access_log":true}"#);
        keeps::<GatewaySettings>(r#"{"access_log":false,"website_hosts":["*.sites.example.net"]}"#);
        keeps::<KeyOwner>(r#"{"user":"02"}"#);
        keeps::<Purge>(r#"{"bucket":3}"#);
        keeps::<Usage>(r#"{"objects":1,"bytes":2}"#);
    }
}
