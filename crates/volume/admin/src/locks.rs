//! Locks and aliases of volumes. The metadata servers enforce them. Format: `docs/formats/bridge.md`.
//!
//! A locked volume gives no new lease and takes no snapshot, except for the client that has [entered](enter) it. A
//! client that holds it already keeps it.

use crate::table::{self, entries};
use crate::{Error, Result};
use cairn_export::Cluster;
use cairn_service::{Batch, Record, Store};
use cairn_types::{ClientId, GlobalId, VolumeId};
use cairn_wire::mds::services::ServiceRequest;
use cairn_wire::mds::{MdsError, VolumeInfo};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The tag that shows the global id of a volume that came from another cluster. Nothing is decided by it.
pub const GLOBAL_ID_TAG: &str = "cairn.global-id";
const LOCKS: &str = "volume-lock/";
const FORWARDERS: &str = "volume-forwarder/";

/// The value of a key that says everything by existing.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Mark {}

impl Record for Mark {}

fn lock_key(volume: VolumeId) -> String {
    format!("{LOCKS}{}", volume.0)
}

fn unlock_key(volume: VolumeId) -> String {
    format!("volume-unlock/{}", volume.0)
}

/// Adds the locking or unlocking of a volume to a batch.
pub fn set(batch: Batch, volume: VolumeId, is_locked: bool) -> Batch {
    if is_locked { batch.put(lock_key(volume), &Mark {}) } else { batch.delete(lock_key(volume)) }
}

/// Lets this client open a locked volume, until it [leaves](leave), its session ends or another client enters.
pub async fn enter(store: &Store, volume: VolumeId) -> Result<()> {
    let lock = store.get::<Mark>(&lock_key(volume)).await?;
    let lock = lock.ok_or_else(|| Error::Refused(format!("{volume} is not locked, so it is not overwritten")))?;
    store.commit(Batch::new().expect(lock.key, lock.revision).put_ephemeral(unlock_key(volume), &Mark {})).await?;
    Ok(())
}

/// Adds the end of [`enter`] to a batch.
pub fn leave(batch: Batch, volume: VolumeId) -> Batch {
    batch.delete(unlock_key(volume))
}

/// The locked volumes.
pub async fn locked(store: &Store) -> Result<BTreeSet<VolumeId>> {
    let keys = store.list::<Mark>(LOCKS).await?;
    Ok(keys.iter().filter_map(|lock| lock.key[LOCKS.len()..].parse().ok().map(VolumeId)).collect())
}

/// True for a replica, a copy on another tier, and a stand-in for a volume of a peer.
pub async fn is_locked(cluster: &Cluster, volume: VolumeId) -> Result<bool, cairn_export::Error> {
    Ok(!entries(cluster, ServiceRequest::Get { key: lock_key(volume) }).await?.0.is_empty())
}

/// The primary of a mirror is locked too, but it is the original, and its secondary grows with it.
async fn is_mirror_primary(cluster: &Cluster, volume: VolumeId) -> Result<bool, cairn_export::Error> {
    let (sides, _) = entries(cluster, ServiceRequest::Get { key: format!("volume-mirror/{}", volume.0) }).await?;
    let side = sides.first().and_then(|entry| serde_json::from_slice::<serde_json::Value>(&entry.value).ok());
    Ok(side.is_some_and(|side| side["data"]["is_primary"] == true))
}

/// Refuses to resize a locked volume for a user. It takes the size of its original.
pub async fn check_resizable(cluster: &Cluster, info: &VolumeInfo) -> Result<(), cairn_export::Error> {
    if is_locked(cluster, info.volume).await? && !is_mirror_primary(cluster, info.volume).await? {
        let why = format!("volume {} is a replica, a copy or a stand-in; resize its original", info.name);
        return Err(MdsError::Refused(why).into());
    }
    Ok(())
}

/// The ephemeral key by which a front end says that it uses a stand-in. It holds no lease in this cluster.
pub fn forwarder_key(volume: VolumeId, id: &str) -> String {
    format!("{FORWARDERS}{}/{id}", volume.0)
}

/// The stand-ins that are in use, each with one of its clients.
pub async fn forwarders(cluster: &Cluster) -> Result<BTreeMap<VolumeId, ClientId>> {
    let volume = |key: &str| key[FORWARDERS.len()..].split('/').next()?.parse().ok().map(VolumeId);
    Ok(table::all(cluster, FORWARDERS).await?.iter().filter_map(|entry| volume(&entry.key).zip(entry.owner)).collect())
}

/// The prefix of the keys that make volumes answer to a global id. The id of the volume follows it.
pub fn alias_prefix(global_id: &str) -> String {
    format!("volume-alias/{global_id}/")
}

/// The global id that is shown for a volume: the one that it arrived with, or else its own.
pub fn global_id(own: GlobalId, tags: &BTreeMap<String, String>) -> String {
    tags.get(GLOBAL_ID_TAG).and_then(|text| GlobalId::parse(text)).unwrap_or(own).to_string()
}
