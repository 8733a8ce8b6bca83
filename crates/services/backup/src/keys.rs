//! Master keys on a target. They are stored wrapped, so that a new cluster needs only their secrets.

use crate::format::{Manifest, Series};
use crate::objects::Objects;
use crate::storage::{Depth, Storage};
use crate::tasks::Attempt;
use crate::{Error, Result, health};
use cairn_admin::Local;
use cairn_admin::keys::{self, SecretSource, WrappedKey};
use cairn_export::keys::MasterKey;
use cairn_wire::mds::encryption::KeyId;

const SIZE_MAX: u64 = 64 << 10;

fn name(series: &Series, id: &str) -> String {
    format!("keys/{}/{id}.json", series.cluster)
}

/// Where a cluster whose metadata is older than its last rotation stores its wrapping.
fn earlier_name(series: &Series, id: &str) -> String {
    format!("keys/{}/{id}.earlier.json", series.cluster)
}

fn encode(key: &WrappedKey) -> Vec<u8> {
    serde_json::to_vec(key).expect("a key is JSON")
}

/// Stores a key of this cluster as it is wrapped now. A later wrapping stays, since either secret may be the one that
/// the user has kept.
pub(crate) async fn publish(attempt: &Attempt, storage: &Storage, series: &Series, id: &str) -> Result<()> {
    publish_to(&attempt.local, &attempt.job.target, storage, series, id).await
}

/// The same without a job.
pub(crate) async fn publish_to(
    local: &Local,
    target: &str,
    storage: &Storage,
    series: &Series,
    id: &str,
) -> Result<()> {
    let key = keys::export(local, id).await?;
    let stored = storage.get(name(series, id), SIZE_MAX).await?;
    match stored.and_then(|bytes| serde_json::from_slice::<WrappedKey>(&bytes).ok()) {
        Some(stored) if stored == key => {}
        Some(stored) if stored.rotated_ns > key.rotated_ns => {
            storage.put(earlier_name(series, id), encode(&key)).await?
        }
        _ => storage.put(name(series, id), encode(&key)).await?,
    }
    Ok(health::record_key(&crate::store(local), target, &key, None).await?)
}

/// Stores a key after its rotation, if any cluster has stored it there. The earlier secrets of this cluster then open
/// nothing on the target.
pub(crate) async fn refresh(local: &Local, storage: &Storage, key: &WrappedKey) -> Result<()> {
    let series = Series::own(local, Series::METADATA);
    if names(storage, &key.id).await?.is_empty() {
        return Ok(());
    }
    storage.put(name(&series, &key.id), encode(key)).await?;
    storage.delete(earlier_name(&series, &key.id)).await
}

async fn names(storage: &Storage, id: &str) -> Result<Vec<String>> {
    let all = storage.list("keys/".to_owned(), Depth::All).await?;
    let infix = format!("/{id}.");
    Ok(all.iter().filter(|it| it.contains(&infix) && it.ends_with(".json")).map(|it| format!("keys/{it}")).collect())
}

/// The wrappings of a key by all clusters, the latest first.
pub(crate) async fn wrappings(storage: &Storage, id: &str) -> Result<Vec<WrappedKey>> {
    let mut all = Vec::<WrappedKey>::new();
    for name in names(storage, id).await? {
        match storage.get(name, SIZE_MAX).await {
            Err(Error::Damaged(_)) => {}
            bytes => all.extend(bytes?.and_then(|bytes| serde_json::from_slice::<WrappedKey>(&bytes).ok())),
        }
    }
    all.retain(|key| key.id == id && key.parts().is_ok());
    all.sort_by_key(|key| std::cmp::Reverse(key.rotated_ns));
    Ok(all)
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
        Err(error) if error.is_not_found() => import(local, storage, series, id).await?,
        found => found?,
    };
    key.open(&local.client).await.map_err(|error| Error::NoKey(error.to_string()))
}

/// Imports the wrapping of the series' cluster, and beside it the latest other one, so that either secret loads it.
async fn import(local: &Local, storage: &Storage, series: &Series, id: &str) -> Result<WrappedKey> {
    let mut others = wrappings(storage, id).await?;
    let first = match (keys::find_deleted(local, id).await?, fetch(storage, series, id).await) {
        (Some(deleted), _) => deleted,
        (None, Err(Error::Damaged(_))) if !others.is_empty() => others.remove(0),
        (None, own) => own?,
    };
    let is_taken = keys::find(local, &first.name).await.is_ok();
    let name = if is_taken { format!("backup-{id}") } else { first.name.clone() };
    let second = others.into_iter().find(|other| other.wrapped != first.wrapped);
    for key in [Some(first), second].into_iter().flatten() {
        match keys::import(local, &WrappedKey { name: name.clone(), ..key }).await {
            // Another job has done the same.
            Ok(_) | Err(cairn_admin::Error::Exists(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(keys::find(local, id).await?)
}

/// As [`objects_of`], but a key that was deleted stays so. Returns none if its secret is gone too.
pub(crate) async fn objects_to_examine(local: &Local, storage: &Storage, backup: &Manifest) -> Result<Option<Objects>> {
    let deleted = match &backup.key {
        Some(id) => keys::find_deleted(local, id).await?,
        None => None,
    };
    let Some(deleted) = deleted else { return objects_of(local, storage, backup, 0).await.map(Some) };
    Ok(deleted.open(&local.client).await.ok().map(|key| Objects::new(storage, &backup.id.series, Some(key), 0)))
}

/// What opens an encrypted backup without a cluster.
#[derive(Default)]
pub struct KeyMaterial {
    /// The secret of its key.
    pub secret: Option<SecretSource>,
    /// The output of `key export`, for a target whose wrapping belongs to another secret.
    pub export: Option<WrappedKey>,
}

impl KeyMaterial {
    /// The objects of a finished backup.
    pub(crate) async fn objects(&self, storage: &Storage, backup: &Manifest) -> Result<Objects> {
        let key = match &backup.key {
            Some(id) => Some(self.open(storage, backup, id).await?),
            None => None,
        };
        Ok(Objects::new(storage, &backup.id.series, key, 0))
    }

    async fn open(&self, storage: &Storage, backup: &Manifest, id: &str) -> Result<MasterKey> {
        let invalid = |text: String| Error::from(cairn_admin::Error::Invalid(text));
        if let Some(other) = self.export.as_ref().filter(|it| it.id != id) {
            return Err(invalid(format!("backup {} has key {id}, and the export is of {}", backup.id, other.id)));
        }
        let all = Vec::from_iter(self.export.clone().into_iter().chain(wrappings(storage, id).await?));
        let advice = "give the output of `cairn key export` with --key-export";
        let name = &all.first().ok_or_else(|| Error::refused(format!("the target lacks key {id}; {advice}")))?.name;
        let no_secret = || invalid(format!("backup {} is encrypted; give the secret of key {name}", backup.id));
        let source = self.secret.as_ref().ok_or_else(no_secret)?;
        // A pipe delivers it only once.
        let secret = source.read().await?;
        all.iter().find_map(|key| key.unwrap_with(&secret)).ok_or_else(|| {
            Error::refused(format!(
                "wrong secret for key {name}: {source} does not unwrap it; after a rotation, {advice}"
            ))
        })
    }
}

/// The objects of a series, under the key with this id if there is one.
pub(crate) async fn objects(
    local: &Local,
    storage: &Storage,
    series: &Series,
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
    objects(local, storage, &backup.id.series, backup.key.as_deref(), limit).await
}
