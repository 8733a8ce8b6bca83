//! The keys of the services' table by which the metadata servers lock volumes and resolve their global ids. Format:
//! `docs/formats/bridge.md`.

use cairn_types::VolumeId;

/// The prefix of [`lock_key`].
pub const LOCKS: &str = "volume-lock/";
/// The prefix of [`mirror_key`].
pub const MIRRORS: &str = "volume-mirror/";

/// The key that locks a volume.
pub fn lock_key(volume: VolumeId) -> String {
    format!("{LOCKS}{}", volume.0)
}

/// The ephemeral key whose owner passes the lock.
pub fn unlock_key(volume: VolumeId) -> String {
    format!("volume-unlock/{}", volume.0)
}

/// The key that makes a volume a side of a mirror.
pub fn mirror_key(volume: VolumeId) -> String {
    format!("{MIRRORS}{}", volume.0)
}

/// The prefix of the keys that make volumes answer to a global id. The id of the volume follows it.
pub fn alias_prefix(global_id: &str) -> String {
    format!("volume-alias/{global_id}/")
}
