//! What a gateway must know of mirrored volumes. The bridge writes these records. Format: `docs/formats/mirror.md`.

use cairn_service::{Error, Record, Store};
use cairn_types::{ClusterId, GlobalId, VolumeId};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct Side {
    is_primary: bool,
}

impl Record for Side {}

#[derive(Serialize, Deserialize)]
struct Identity {
    global_id: String,
}

impl Record for Identity {}

#[derive(Serialize, Deserialize)]
struct Progress {
    is_linked: bool,
}

impl Record for Progress {}

/// True while the two sides of a mirror are connected.
pub(crate) async fn is_linked(store: &Store, volume: VolumeId) -> Result<bool, Error> {
    let stored = store.get::<Progress>(&format!("bridge/mirror-progress/{}", volume.0)).await?;
    Ok(stored.is_some_and(|it| it.value.is_linked))
}

/// Whether this cluster has the primary; none for a volume without a mirror.
pub(crate) async fn is_primary(store: &Store, volume: VolumeId) -> Result<Option<bool>, Error> {
    Ok(store.get::<Side>(&format!("volume-mirror/{}", volume.0)).await?.map(|it| it.value.is_primary))
}

/// See [`crate::Unit::identity`]. Both sides of a mirror have that of the original volume.
pub(crate) async fn identity(store: &Store, cluster: ClusterId, volume: VolumeId) -> Result<[u8; 16], Error> {
    let stored = store.get::<Identity>(&format!("volume-identity/{}", volume.0)).await?;
    let origin =
        stored.and_then(|it| GlobalId::parse(&it.value.global_id)).unwrap_or(GlobalId { cluster, id: volume.0 });
    let mut identity = origin.cluster.0;
    identity[8..].copy_from_slice(&origin.id.to_be_bytes());
    Ok(identity)
}
