//! The master keys of encryption at rest. Format: `docs/formats/security.md`.

mod buckets;
mod deletion;
mod files;
mod fingerprint;
mod given;
mod imported;
mod users;

pub use buckets::{are_buckets_known, buckets_of};
pub(crate) use deletion::confirm_use;
pub use deletion::{delete, export, find_deleted};
pub use given::{Secret, create_with, rotate_with};
pub use users::add_users;

use crate::access::check_name;
use crate::{Error, Local, Result};
use cairn_cipher::MasterKey;
use cairn_env_real::{clock, random_bytes};
use cairn_export::keys::plain_secret;
use cairn_export::keys::{KEYS, KeyReference, S3_KEY, root_key};
pub use cairn_export::keys::{SecretSource, WrappedKey, new_encryption};
use cairn_macros::boxed;
use cairn_records::keys::{KeyRecord, NAMES, Reference, find_stored};
pub use cairn_records::keys::{find, id_of};
use cairn_records::locks::Mark;
use cairn_records::s3::LAYOUT as S3_LAYOUT;
use cairn_service::secrets::{WRAPPING, Wrapping};
use cairn_service::{Batch, Handle, Store, Stored};
use cairn_types::hex;
use cairn_wire::mds::Severity;
use cairn_wire::mds::encryption::{KEY_TAG, KeyId};
use fingerprint::Fingerprint;
use serde::Serialize;
use utoipa::ToSchema;

/// A master key of encryption at rest.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct EncryptionKey {
    /// Its id, which is the same in every cluster that has the key.
    pub id: String,
    /// Its name.
    pub name: String,
    /// Its creation time in nanoseconds since 1970.
    pub created_ns: u64,
    /// When its secret was last changed.
    pub rotated_ns: Option<u64>,
    /// Number of volumes that are encrypted with it.
    pub volumes: u64,
    /// Whether the S3 store is encrypted with it.
    pub s3: bool,
    /// Whether the stored secrets of services are wrapped with it.
    #[schema(required = false)]
    pub secrets: bool,
    /// The buckets, backup targets and tokens that use it, and the first of its files and directories.
    #[schema(required = false)]
    pub used_by: Vec<String>,
    /// No file with it was found, but there were too many to examine all. A deletion examines all.
    #[schema(required = false)]
    pub may_have_files: bool,
}

pub(crate) fn store(local: &Local) -> Store {
    Handle::attach(&local.client, &local.cluster).store()
}

/// All keys by name, without `used_by`. `count` gives the number of volumes that have a key id.
pub async fn list(store: &Store, count: impl Fn(&str) -> usize) -> Result<Vec<EncryptionKey>> {
    let s3 = store.get::<Reference>(S3_KEY).await?.map(|stored| stored.value.0.id);
    let wrapping = store.get::<Wrapping>(WRAPPING).await?.map(|stored| stored.value.id);
    let describe = |stored: Stored<KeyRecord>| {
        let WrappedKey { id, name, created_ns, rotated_ns, .. } = stored.value.0;
        let s3 = s3.as_ref() == Some(&id);
        let secrets = wrapping.as_ref() == Some(&id);
        let volumes = count(&id) as u64;
        let used_by = Vec::new();
        EncryptionKey { volumes, s3, secrets, id, name, created_ns, rotated_ns, used_by, may_have_files: false }
    };
    let mut keys: Vec<_> = store.list(KEYS).await?.into_iter().map(describe).collect();
    keys.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(keys)
}

/// As [`list`] and [`add_users`], for a caller that has no list of the volumes.
#[boxed]
pub async fn list_counted(local: &Local, files_max: usize) -> Result<Vec<EncryptionKey>> {
    let (_, details) = crate::volumes::list_with_trash(&local.cluster).await?;
    let count =
        |id: &str| details.iter().filter(|volume| volume.tags.get(KEY_TAG).is_some_and(|key| key == id)).count();
    let mut keys = list(&store(local), count).await?;
    if !local.client.trust().is_limited() {
        add_users(local, &mut keys, files_max).await?;
    }
    Ok(keys)
}

/// Commits `batch` together with a new key.
async fn insert(store: &Store, batch: Batch, key: &WrappedKey, how: &str) -> Result<()> {
    let by_id = format!("{KEYS}{}", key.id);
    let by_name = format!("{NAMES}{}", key.name);
    let batch = batch.expect(&by_id, 0).expect(&by_name, 0).delete(deletion::deleted_key(&key.id));
    let batch =
        batch.put(&by_id, &KeyRecord(key.clone())).put(by_name, &Reference(KeyReference { id: key.id.clone() }));
    match store.commit(batch.event(Severity::Info, "SEC-2001", format!("key {} was {how}", key.name))).await {
        Err(cairn_service::Error::Conflict { key: taken, .. }) => Err(Error::Exists(if taken == by_id {
            format!("this cluster already has the key with id {}", key.id)
        } else {
            format!("this cluster already has a key named {}", key.name)
        })),
        outcome => Ok(outcome.map(drop)?),
    }
}

fn generate(name: &str, secret: &[u8]) -> (WrappedKey, MasterKey) {
    let id = KeyId(random_bytes());
    let master = MasterKey::new(random_bytes());
    let name = name.to_owned();
    let wrapped = hex::encode(&master.wrapped(&plain_secret(secret), &id.0, random_bytes()));
    (WrappedKey { id: id.to_string(), name, wrapped, created_ns: clock::wall_ns(), rotated_ns: None }, master)
}

async fn insert_generated(local: &Local, key: &WrappedKey, master: &MasterKey) -> Result<()> {
    buckets::begin(local, &key.id).await?;
    insert(&store(local), fingerprint::put(Batch::new(), &key.id, master), key, "created").await
}

fn rewrap(old: WrappedKey, master: &MasterKey, secret: &[u8]) -> Result<WrappedKey> {
    let wrapped = hex::encode(&master.wrapped(&plain_secret(secret), &old.parts()?.0.0, random_bytes()));
    // The time tells which of two wrappings is the later one.
    let rotated_ns = clock::wall_ns().max(old.rotated_ns.unwrap_or(0).saturating_add(1));
    Ok(WrappedKey { wrapped, rotated_ns: Some(rotated_ns), ..old })
}

/// Stores the new wrapping of a key whose record still has this revision.
async fn replace(store: &Store, key: &WrappedKey, master: &MasterKey, revision: u64) -> Result<()> {
    fingerprint::check(store, key, master).await?;
    let record = format!("{KEYS}{}", key.id);
    let event = format!("the secret of key {} was changed", key.name);
    let batch = Batch::new().expect(&record, revision).put(record, &KeyRecord(key.clone()));
    let batch = fingerprint::put(batch, &key.id, master).delete(imported::record_key(&key.id));
    Ok(store.commit(batch.event(Severity::Info, "SEC-2002", event)).await.map(drop)?)
}

/// Generates a key, wraps it with the secret of `source`, and loads it on this host.
#[boxed]
pub async fn create(local: &Local, name: &str, source: &SecretSource) -> Result<WrappedKey> {
    check_name("key", name)?;
    let (key, master) = generate(name, &source.read().await?);
    check_repeatable(&key, source).await?;
    insert_generated(local, &key, &master).await?;
    save(local, &key, source).await.map_err(|error| Error::Partial(Box::new(error)))?;
    Ok(key)
}

/// Reads the source again, because one that delivers a different secret each time would make the key unusable.
async fn check_repeatable(key: &WrappedKey, source: &SecretSource) -> Result<()> {
    let refused = |_| Error::Refused(format!("{source} did not deliver the same secret twice; nothing was changed"));
    key.open_with(source).await.map(drop).map_err(refused)
}

/// Checks that `source` unwraps a key, and makes it this host's source for that key. Returns true if the secret is that
/// of an imported wrapping, which has then replaced the cluster's.
#[boxed]
pub async fn load(local: &Local, name: &str, source: &SecretSource) -> Result<bool> {
    load_with(local, name, source, false).await
}

/// As [`load`]. With `force`, the imported wrapping may be an earlier one, or one that cannot be compared with the key.
#[boxed]
pub async fn load_with(local: &Local, name: &str, source: &SecretSource, force: bool) -> Result<bool> {
    let store = store(local);
    let Stored { value: KeyRecord(current), revision, .. } = find_stored(&store, name).await?;
    let Some((key, master)) = imported::open(&store, &current, &source.read().await?).await? else {
        return Err(Error::Refused(format!(
            "wrong secret for key {name}: {source} does not unwrap it; if it is the current secret, first give the \
             export that was made with it to `cairn key import`",
            name = current.name
        )));
    };
    let is_replaced = key != current;
    if is_replaced {
        let mut known = fingerprint::read(&store, &key.id).await?;
        if known.is_none() {
            known = current.open(&local.client).await.ok().as_ref().map(Fingerprint::of);
        }
        imported::check_change(&current, known, &key, &master, force)?;
        replace(&store, &key, &master, revision).await?;
    } else if !fingerprint::check(&store, &key, &master).await? && !local.client.trust().is_limited() {
        store.commit(fingerprint::put(Batch::new(), &key.id, &master)).await?;
    }
    save(local, &key, source).await.map(|()| is_replaced)
}

async fn save(local: &Local, key: &WrappedKey, source: &SecretSource) -> Result<()> {
    source.save(&local.client, &key.name)?;
    crate::secrets::note_loaded(local, key).await
}

/// Wraps a key, which must be loaded on this host, with the secret of `source`. No data is rewritten.
#[boxed]
pub async fn rotate(local: &Local, name: &str, source: &SecretSource) -> Result<()> {
    let store = store(local);
    let Stored { value: KeyRecord(old), revision, .. } = find_stored(&store, name).await?;
    let master = old.open(&local.client).await?;
    if old.open_with(source).await.is_ok() {
        return Err(Error::Refused(format!(
            "{source} delivers the current secret of key {}; give a new one",
            old.name
        )));
    }
    let key = rewrap(old, &master, &source.read().await?)?;
    check_repeatable(&key, source).await?;
    replace(&store, &key, &master, revision).await?;
    save(local, &key, source).await.map_err(|error| Error::Partial(Box::new(error)))
}

/// Adds a key that was exported from this cluster or another one. If the cluster has it under another secret, this
/// returns its name here, and the export takes effect when [`load`] is given its secret.
#[boxed]
pub async fn import(local: &Local, key: &WrappedKey) -> Result<Option<String>> {
    check_name("key", &key.name)?;
    key.parts()?;
    let store = store(local);
    match store.get::<KeyRecord>(&format!("{KEYS}{}", key.id)).await? {
        Some(current) => imported::store(&store, &current, key).await.map(|()| Some(current.value.0.name)),
        None => insert(&store, fingerprint::of_import(&store, &key.id).await?, key, "imported").await.map(|()| None),
    }
}

/// Prepares the start of an S3 gateway. With `wanted`, a store that does not exist yet will be encrypted with that key,
/// and an existing one must be. Without it, a new store gets the key of the root directory. The key must be loaded
/// on this host.
#[boxed]
pub async fn prepare_s3(local: &Local, wanted: Option<&str>) -> Result<()> {
    let store = store(local);
    let is_plain = wanted == Some(crate::inheritance::NO_KEY);
    if let Some(name) = wanted.filter(|_| !is_plain) {
        let key = find(local, name).await?;
        key.open(&local.client).await?;
        let reference = Reference(KeyReference { id: key.id.clone() });
        match store.commit(Batch::new().expect(S3_KEY, 0).expect(S3_LAYOUT, 0).put(S3_KEY, &reference)).await {
            Ok(_) | Err(cairn_service::Error::Conflict { .. }) => {}
            Err(error) => return Err(error.into()),
        }
        return match store.get::<Reference>(S3_KEY).await?.map(|stored| stored.value.0.id) {
            Some(id) if id == key.id => confirm_use(local, key.parts()?.0).await,
            Some(id) => Err(Error::Refused(format!("the S3 store is encrypted with another key, {id}"))),
            None => Err(Error::Refused("the S3 store exists and is not encrypted; that cannot be changed".to_owned())),
        };
    }
    let id = match store.get::<Reference>(S3_KEY).await? {
        Some(reference) => Some(reference.value.0.id),
        None if is_plain || store.get::<Mark>(S3_LAYOUT).await?.is_some() => None,
        None => root_key(&local.cluster).await?.map(|id| id.to_string()),
    };
    if let Some(id) = id {
        find(local, &id).await?.open(&local.client).await?;
    }
    Ok(())
}
