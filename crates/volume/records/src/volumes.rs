//! What services record about a volume under its id, and the names of volumes and snapshots that they reserve.

use crate::backups;
use crate::s3::VOLUME_PREFIX as S3_PREFIX;
use crate::turns::turn_key;
use cairn_service::Record;
use cairn_types::VolumeId;
use cairn_wire::mds::MdsError;
use cairn_wire::mds::layers::SnapshotInfo;
use cairn_wire::mds::safeguards::{self, TRASH_PREFIX, trash_name};
use serde::{Deserialize, Serialize};

/// The prefix of [`hold_key`].
pub const HOLDS: &str = "snapshot-hold/";
/// The gateway that holds a volume has a record at this prefix and the id of the volume.
pub const HOLDERS: &str = "holders/";
/// The name prefix of the snapshot that holds a completed transfer until it gets the label of its source.
pub const STAGING_PREFIX: &str = ".receiving-";
/// The name prefix of the temporary snapshot that an image export reads.
pub const EXPORT_PREFIX: &str = ".export-";

/// A snapshot that a copy builds on, and that retention therefore keeps.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Hold {
    /// The global id of the snapshot.
    pub snapshot: String,
}

impl Record for Hold {}

/// The key of the hold that `holder` has on a volume.
pub fn hold_key(volume: VolumeId, holder: &str) -> String {
    format!("{HOLDS}{}/{holder}", volume.0)
}

/// The key of a volume's SCSI and NVMe reservations.
pub fn reservations_key(volume: VolumeId) -> String {
    format!("reservations/{}", volume.0)
}

/// The key of its [`crate::mirrors::LunIdentity`].
pub fn identity_key(volume: VolumeId) -> String {
    format!("volume-identity/{}", volume.0)
}

/// The prefix of [`ticket_key`].
pub const MIGRATIONS: &str = "migrations/";

/// The key of the ticket of a guest that migrates with it.
pub fn ticket_key(volume: VolumeId) -> String {
    format!("{MIGRATIONS}{}", volume.0)
}

/// The prefix of the records of its copies on tiers. The tier follows it.
pub fn copies_prefix(volume: VolumeId) -> String {
    format!("policy/copy/{}/", volume.0)
}

/// The prefix of [`frozen_snapshots_key`].
pub const FROZEN_SNAPSHOTS: &str = "frozen-snapshots/";

/// Lists the snapshots that were taken of a frozen guest. It is no prefix of another volume's key.
pub fn frozen_snapshots_key(volume: VolumeId) -> String {
    format!("{FROZEN_SNAPSHOTS}{}/", volume.0)
}

/// The keys that are deleted with a volume.
pub fn keys_of(volume: VolumeId) -> [String; 5] {
    [reservations_key(volume), identity_key(volume), ticket_key(volume), turn_key(volume), frozen_snapshots_key(volume)]
}

/// The prefixes of the further keys that are deleted with it.
pub fn prefixes_of(volume: VolumeId) -> [String; 5] {
    let below = |prefix: &str| format!("{prefix}{}/", volume.0);
    [below(HOLDS), copies_prefix(volume), below(backups::OUTCOMES), below(backups::DAMAGE), below(backups::NEWEST)]
}

/// True when the volume with this id and this present name is in the trash.
pub fn is_in_trash(volume: VolumeId, name: &str) -> bool {
    name.starts_with(TRASH_PREFIX) && name == trash_name(volume)
}

/// The volume that this name belongs to while it is in the trash.
pub fn trashed_volume(name: &str) -> Option<VolumeId> {
    name.strip_prefix(TRASH_PREFIX)?.parse().ok().map(VolumeId).filter(|volume| is_in_trash(*volume, name))
}

/// Refuses a volume in the trash, by its present name.
pub fn check_outside_trash(name: &str) -> Result<(), MdsError> {
    trashed_volume(name).map_or(Ok(()), |volume| Err(MdsError::Refused(safeguards::in_trash_text(volume))))
}

/// True for the name of a volume that holds S3 objects.
pub fn is_of_s3(name: &str) -> bool {
    name.starts_with(S3_PREFIX)
}

/// True for the name of a volume that belongs to the S3 store or to the metrics history.
pub fn is_internal(name: &str) -> bool {
    name.starts_with(S3_PREFIX) || name == cairn_metrics::HISTORY_VOLUME
}

/// Refuses an [internal](is_internal) volume, and one in the trash. `action` says what was asked for, as in `exported`.
pub fn check_not_internal(name: &str, action: &str) -> Result<(), MdsError> {
    check_outside_trash(name)?;
    let (content, advice) = if is_of_s3(name) {
        ("S3 objects", "only the S3 gateways change it")
    } else {
        ("the metrics history", "see `cairn metrics retention`")
    };
    if is_internal(name) {
        return Err(MdsError::Refused(format!("volume {name} holds {content}, so it cannot be {action}; {advice}")));
    }
    Ok(())
}

/// True for a snapshot that exists only during a transfer.
pub fn is_staging(snapshot: &SnapshotInfo) -> bool {
    [STAGING_PREFIX, EXPORT_PREFIX].iter().any(|prefix| snapshot.label.name.starts_with(prefix))
}
