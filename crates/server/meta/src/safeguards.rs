//! What the metadata enforce for the trash and for protected snapshots. Format: `docs/formats/trash.md`.
//!
//! A volume is in the trash while it has [`trash_name`], so one rename moves it in or out. Of the keys of the services'
//! table, only the existence matters here.

use crate::state::Meta;
use crate::storage::kv::Kv;
use cairn_types::text::shell_quote;
use cairn_types::{LayerId, Level, VolumeId};
use cairn_wire::mds::MdsError;
use cairn_wire::mds::services::ServiceRequest;

/// The level from which a cluster has a trash and protects snapshots.
pub const LEVEL: Level = Level(4);
/// The parameter that makes a deletion use the trash.
pub const TRASH_DEFAULT: &str = "gen.trash_default";
/// The parameter with the seconds that a volume stays in the trash.
pub const TRASH_RETENTION: &str = "gen.trash_retention";
/// The longest time in the trash: 3,650 days.
pub const RETENTION_SECONDS_MAX: u64 = 3650 * 86_400;
/// The start of the names of the volumes in the trash.
pub const TRASH_PREFIX: &str = ".cairn-trash-";
/// The start of the keys that protect snapshots. The id of the volume, a slash and the id of the layer follow.
pub const PROTECTIONS: &str = "snapshot-protection/";

/// The name that a volume has while it is in the trash.
pub fn trash_name(volume: VolumeId) -> String {
    format!("{TRASH_PREFIX}{}", volume.0)
}

/// The key that keeps a volume in the trash once its purge has begun.
pub fn purge_key(volume: VolumeId) -> String {
    format!("volume-purge/{}", volume.0)
}

/// The key that protects a snapshot.
pub fn protection_key(volume: VolumeId, layer: LayerId) -> String {
    format!("{PROTECTIONS}{}/{}", volume.0, layer.0)
}

/// Why a volume in the trash cannot be used.
pub fn in_trash_text(VolumeId(id): VolumeId) -> String {
    format!("volume {id} is in the trash; `cairn volume restore {id}` brings it back")
}

/// Why the snapshot `VOLUME@NAME` cannot be deleted.
pub fn protected_text(snapshot: &str) -> String {
    let command = format!("cairn snapshot unprotect {}", shell_quote(snapshot));
    format!("snapshot {snapshot} is protected from deletion; lift that with `{command}`")
}

fn has_key<K: Kv>(meta: &Meta<K>, key: String) -> bool {
    meta.level() >= LEVEL && !meta.service_entries(ServiceRequest::Get { key }).is_empty()
}

fn is_trashed<K: Kv>(meta: &Meta<K>, volume: VolumeId) -> bool {
    let has_name = |text: &[u8]| text.starts_with(TRASH_PREFIX.as_bytes()) && text == trash_name(volume).as_bytes();
    meta.level() >= LEVEL && meta.block_volume(volume).is_ok_and(|inode| has_name(&inode.text))
}

pub(crate) fn refuse_if_trashed<K: Kv>(meta: &Meta<K>, volume: VolumeId) -> Result<(), MdsError> {
    if is_trashed(meta, volume) { Err(MdsError::Refused(in_trash_text(volume))) } else { Ok(()) }
}

/// A volume enters the trash only while nobody uses it, and does not leave it after its purge has begun.
pub(crate) fn check_rename<K: Kv>(meta: &mut Meta<K>, volume: VolumeId, name: &str) -> Result<(), MdsError> {
    if meta.level() >= LEVEL && name == trash_name(volume) {
        return meta.refuse_if_in_use(volume);
    }
    if is_trashed(meta, volume) && has_key(meta, purge_key(volume)) {
        return Err(MdsError::Refused(format!("volume {} is being purged and cannot be restored", volume.0)));
    }
    Ok(())
}

pub(crate) fn is_protected<K: Kv>(meta: &Meta<K>, volume: VolumeId, layer: LayerId) -> bool {
    has_key(meta, protection_key(volume, layer))
}
