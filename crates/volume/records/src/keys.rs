//! The master keys of encryption at rest, by id and by name. Format: `docs/formats/security.md`.

use crate::users::check_name;
use cairn_export::keys::{KEYS, KeyReference, WrappedKey};
use cairn_service::operation::{Error, Result};
use cairn_service::{Handle, Local, Record, Store, Stored};
use cairn_wire::mds::encryption::KeyId;
use serde::{Deserialize, Serialize};

/// The [`Reference`] to a key is at this prefix and its name.
pub const NAMES: &str = "encryption/names/";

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
pub async fn find_stored(store: &Store, name: &str) -> Result<Stored<KeyRecord>> {
    let missing = || Error::NotFound(format!("there is no key `{name}`; see `cairn key list`"));
    check_name("key", name)?;
    let id = store.get::<Reference>(&format!("{NAMES}{name}")).await?.map_or(name.to_owned(), |it| it.value.0.id);
    store.get(&format!("{KEYS}{id}")).await?.ok_or_else(missing)
}

/// The key with this name or id.
pub async fn find(local: &Local, name: &str) -> Result<WrappedKey> {
    Ok(find_stored(&Handle::attach(&local.client, &local.cluster).store(), name).await?.value.0)
}

/// The id of the key with this name or id.
pub async fn id_of(local: &Local, name: &str) -> Result<KeyId> {
    Ok(find(local, name).await?.parts()?.0)
}
