//! Master keys on a target. They are stored wrapped, so that a new cluster needs only their secrets.

use crate::format::{Manifest, Series};
use crate::objects::Objects;
use crate::storage::Storage;
use crate::{Error, Result};
use cairn_admin::Local;
use cairn_admin::keys::{self, WrappedKey};
use cairn_export::keys::MasterKey;
use cairn_wire::mds::encryption::KeyId;

const SIZE_MAX: u64 = 64 << 10;

fn name(series: &Series, id: &str) -> String {
    format!("keys/{}/{id}.json", series.cluster)
}

/// Stores a key of this cluster as it is wrapped now.
pub(crate) async fn publish(local: &Local, storage: &Storage, series: &Series, id: &str) -> Result<()> {
    let bytes = serde_json::to_vec(&keys::find(local, id).await?).expect("a key is JSON");
    let stored = storage.get(name(series, id), SIZE_MAX).await?;
    if stored.as_ref() == Some(&bytes) { Ok(()) } else { storage.put(name(series, id), bytes).await }
}

/// As [`publish`], if this cluster has stored the key there before.
pub(crate) async fn refresh(local: &Local, storage: &Storage, id: &str) -> Result<()> {
    let series = Series::own(local, Series::METADATA);
    let is_stored = storage.get(name(&series, id), SIZE_MAX).await?.is_some();
    if is_stored { publish(local, storage, &series, id).await } else { Ok(()) }
}

/// A key as the cluster of a series has stored it.
pub(crate) async fn fetch(storage: &Storage, series: &Series, id: &str) -> Result<WrappedKey> {
    let id = KeyId::parse(id).ok_or_else(|| Error::Damaged("a manifest names no valid key".to_owned()))?.to_string();
    let name = name(series, &id);
    let advice = format!("add key {id} with `cairn key import`");
    let bytes = storage.get(name.clone(), SIZE_MAX).await?;
    let bytes = bytes.ok_or_else(|| Error::Damaged(format!("object {name} is missing; {advice}")))?;
    let key = serde_json::from_slice::<WrappedKey>(&bytes).ok().filter(|key| key.id == id);
    key.ok_or_else(|| Error::Damaged(format!("object {name} is damaged; {advice}")))
}

/// Unwraps a key with this host's secret. A key that this cluster lacks is first imported from the target.
pub(crate) async fn open(local: &Local, storage: &Storage, series: &Series, id: &str) -> Result<MasterKey> {
    let key = match keys::find(local, id).await {
        Err(error) if error.is_not_found() => {
            let mut key = fetch(storage, series, id).await?;
            if keys::find(local, &key.name).await.is_ok() {
                key.name = format!("backup-{id}");
            }
            match keys::import(local, &key).await {
                // Another job has done the same.
                Ok(()) | Err(cairn_admin::Error::Exists(_)) => keys::find(local, id).await?,
                Err(error) => return Err(error.into()),
            }
        }
        found => found?,
    };
    key.open(&local.client).await.map_err(|error| Error::NoKey(error.to_string()))
}

/// The objects of a series, under the key with this id if there is one.
pub(crate) async fn objects(
    local: &Local,
    (storage, series): (&Storage, &Series),
    key: Option<&str>,
    bandwidth_limit: u64,
) -> Result<Objects> {
    let key = match key {
        Some(id) => Some(open(local, storage, series, id).await?),
        None => None,
    };
    Ok(Objects::new(storage, series, key, bandwidth_limit))
}

/// The objects of a finished backup.
pub(crate) async fn objects_of(local: &Local, storage: &Storage, backup: &Manifest, limit: u64) -> Result<Objects> {
    objects(local, (storage, &backup.id.series), backup.key.as_deref(), limit).await
}
