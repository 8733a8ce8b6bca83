//! The master keys of encryption at rest, by id and by name. Format: `docs/formats/security.md`.

use crate::locks::Mark;
use crate::users::check_name;
use cairn_export::keys::{KEYS, KeyReference, WrappedKey};
use cairn_macros::boxed;
use cairn_service::operation::{Error, Result};
use cairn_service::{Batch, Handle, Local, Record, Store, Stored};
use cairn_wire::mds::encryption::KeyId;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The [`Reference`] to a key is at this prefix and its name.
pub const NAMES: &str = "encryption/names/";
/// How long a gateway relies on the result of [`use_in_bucket`]. A deletion waits as long before it searches.
pub const BUCKET_USE_AGE_MAX: Duration = Duration::from_secs(1);

/// A key, at [`KEYS`] and its id.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
pub struct KeyRecord(pub WrappedKey);

/// Names a key by its id.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
pub struct Reference(pub KeyReference);

impl Record for KeyRecord {}
impl Record for Reference {}

/// The record of the key with this name or id.
#[boxed]
pub async fn find_stored(store: &Store, name: &str) -> Result<Stored<KeyRecord>> {
    let missing = || Error::NotFound(format!("there is no key `{name}`; see `cairn key list`"));
    check_name("key", name)?;
    let id =
        store.get::<Reference>(&format!("{NAMES}{name}")).await?.map_or(name.to_owned(), |stored| stored.value.0.id);
    store.get(&format!("{KEYS}{id}")).await?.ok_or_else(missing)
}

/// The key with this name or id.
#[boxed]
pub async fn find(local: &Local, name: &str) -> Result<WrappedKey> {
    Ok(find_stored(&Handle::attach(&local.client, &local.cluster).store(), name).await?.value.0)
}

/// The id of the key with this name or id.
#[boxed]
pub async fn id_of(local: &Local, name: &str) -> Result<KeyId> {
    Ok(find(local, name).await?.parts()?.0)
}

/// The key of the mark that a deletion holds while it searches for the users of the key with this id.
pub fn mark_key(id: &str) -> String {
    format!("encryption/deleting/{id}")
}

/// The prefix of the marks of the buckets that have used the key with this id.
pub fn buckets_prefix(id: &str) -> String {
    format!("encryption/buckets/{id}/")
}

/// Records that the key with this name or id is about to encrypt objects of a bucket, and returns its id. A deletion
/// of the key that has begun either fails, or makes this fail.
#[boxed]
pub async fn use_in_bucket(local: &Local, name: &str, bucket: u64) -> Result<KeyId> {
    let store = Handle::attach(&local.client, &local.cluster).store();
    let id = find_stored(&store, name).await?.value.0.id;
    let record = format!("{}{bucket}", buckets_prefix(&id));
    if store.get::<Mark>(&record).await?.is_none() {
        store.commit(Batch::new().put(record, &Mark {})).await?;
    }
    if store.get::<Mark>(&mark_key(&id)).await?.is_some() {
        store.commit(Batch::new().delete(mark_key(&id))).await?;
    }
    let key = store.get::<KeyRecord>(&format!("{KEYS}{id}")).await?;
    let key = key.ok_or_else(|| Error::NotFound(format!("key `{name}` was deleted meanwhile")))?;
    Ok(key.value.0.parts()?.0)
}
