//! The trash: deleted volumes that can still be restored. Design: `docs/design/trash.md`.
//!
//! One rename moves a volume in or out, and the metadata servers deny access to it in between. Its record is written
//! before the first rename and deleted after the second, and has no effect outside the trash.

mod claims;
mod expiry;
mod listing;
mod purge;
mod roles;

pub use cairn_records::volumes::{check_outside_trash as check_outside, is_in_trash as holds};
pub use cairn_wire::mds::safeguards::{RETENTION_SECONDS_MAX, TRASH_DEFAULT, TRASH_RETENTION};
pub use claims::{TrashedClaim, list_claims, purge_claim};
pub(crate) use expiry::end_expiry;
pub use expiry::run_expiry;
pub(crate) use listing::name_in_refusal;
pub use listing::{Entry, TrashState, TrashedVolume, describe, find, list};
pub use purge::purge;
pub use roles::set_role_aside;

use crate::dependents::{self, Operation};
use crate::{Error, Local, Result, config, locks, placement, snapshot_protection, table, volumes};
use cairn_macros::boxed;
use cairn_records::moves::{self, Move, MoveState};
use cairn_records::tracked::{self, Role, Tracked};
use cairn_records::volumes::is_internal;
use cairn_service::{Batch, Handle, Record, Store};
use cairn_types::{Timestamp, VolumeId};
use cairn_wire::mds::layers::SnapshotInfo;
use cairn_wire::mds::safeguards::{purge_key, trash_name};
use cairn_wire::mds::{MdsError, MdsRequest, Severity, VolumeInfo};
use serde::{Deserialize, Serialize};
use std::time::Duration;

pub(crate) const PREFIX: &str = "trash/";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct TrashRecord {
    /// The name that the volume had.
    name: String,
    deleted_ns: Timestamp,
    /// [`Timestamp::MAX`] for never.
    expires_ns: Timestamp,
    /// The role of a replica. While it is here, the bridge does not know the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    replica: Option<Tracked>,
}

impl Record for TrashRecord {}

fn key(volume: VolumeId) -> String {
    format!("{PREFIX}{}", volume.0)
}

fn store(local: &Local) -> Store {
    Handle::attach(&local.client, &local.cluster).store()
}

/// The name that a volume in the trash had.
pub async fn former_name(store: &Store, volume: VolumeId) -> Result<Option<String>> {
    Ok(store.get::<TrashRecord>(&key(volume)).await?.map(|record| record.value.name))
}

/// True for a volume in the trash.
pub fn contains(info: &VolumeInfo) -> bool {
    holds(info.volume, &info.name)
}

/// The trash options of a request to delete a volume.
#[derive(Clone, Copy, Debug, Default)]
pub struct Choice {
    /// Whether to use the trash. Without it and without a retention, the cluster's default decides.
    pub trash: Option<bool>,
    /// The time in the trash, in place of the cluster's.
    pub retention_seconds: Option<u64>,
}

/// What the deletion of a volume will do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Plan {
    /// The volume goes to the trash for this number of seconds.
    Trash(u64),
    /// It is deleted at once.
    Delete,
}

/// Applies the guards of a deletion, and decides whether it uses the trash. It changes nothing.
#[boxed]
pub async fn plan(local: &Local, info: &VolumeInfo, choice: Choice) -> Result<Plan> {
    match (choice.trash, choice.retention_seconds) {
        (Some(false), Some(_)) => {
            return Err(Error::Invalid("a volume that is deleted at once has no time in the trash".to_owned()));
        }
        (_, Some(seconds)) => check_retention(seconds)?,
        _ => {}
    }
    check_deletable(local, info).await?;
    let wanted = choice.trash.or(choice.retention_seconds.map(|_| true));
    let settings = Settings::read(local).await?;
    if !wanted.unwrap_or(settings.is_default) {
        return Ok(Plan::Delete);
    }
    if wanted.is_none() && (is_internal(&info.name) || is_stand_in(local, info.volume).await?) {
        return Ok(Plan::Delete);
    }
    check_trashable(local, info).await?;
    Ok(Plan::Trash(choice.retention_seconds.unwrap_or(settings.retention_seconds)))
}

/// The cluster's parameters of the trash.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// A deletion uses the trash unless it says otherwise.
    pub is_default: bool,
    pub retention_seconds: u64,
}

impl Settings {
    #[boxed]
    pub async fn read(local: &Local) -> Result<Self> {
        let values = config::values(&local.client).await?;
        Ok(Self {
            is_default: placement::value::<u64>(&values, TRASH_DEFAULT)? == 1,
            retention_seconds: placement::value(&values, TRASH_RETENTION)?,
        })
    }
}

/// True for a volume whose data is in another cluster.
async fn is_stand_in(local: &Local, volume: VolumeId) -> Result<bool> {
    if !locks::is_locked(&local.cluster, volume).await? {
        return Ok(false);
    }
    let tracked = tracked::get(&store(local), volume).await?;
    Ok(tracked.is_some_and(|tracked| matches!(tracked.role, Role::Remote { .. })))
}

/// Refuses a retention that is out of range.
pub fn check_retention(seconds: u64) -> Result<()> {
    if !(1..=RETENTION_SECONDS_MAX).contains(&seconds) {
        let days = RETENTION_SECONDS_MAX / 86_400;
        return Err(Error::Invalid(format!("a volume stays in the trash for 1 second to {days} days")));
    }
    Ok(())
}

async fn check_deletable(local: &Local, info: &VolumeInfo) -> Result<()> {
    dependents::check(local, info, Operation::Delete).await?;
    snapshot_protection::check_none(&local.cluster, info, "deleted").await
}

/// Refuses a volume that a service would go on working with.
async fn check_trashable(local: &Local, info: &VolumeInfo) -> Result<()> {
    let cluster = &local.cluster;
    let name = &info.name;
    volumes::check_not_internal(name, "moved to the trash")?;
    if is_stand_in(local, info.volume).await? {
        return Err(Error::Refused(format!(
            "volume {name} stands in for one of a peer, and has no data for the trash"
        )));
    }
    if locks::is_locked(cluster, info.volume).await? && !locks::is_copy(cluster, info.volume).await? {
        return Err(Error::Refused(format!("volume {name} is being rolled back or handed to a peer; try again")));
    }
    let last_move = table::get::<Move>(cluster, moves::key(info.volume)).await?;
    if last_move.is_some_and(|record| record.state == MoveState::Copying) {
        return Err(Error::Refused(format!("volume {name} is being moved to another cluster; cancel that first")));
    }
    Ok(())
}

/// Moves a volume with its snapshots to the trash, for the time of a [`Plan::Trash`].
#[boxed]
pub async fn put(local: &Local, volume: VolumeId, retention_seconds: u64) -> Result<()> {
    let choice = Choice { trash: Some(true), retention_seconds: Some(retention_seconds) };
    // Check again, since the user may have taken long to confirm.
    enter(local, volume, retention_seconds, async |info| plan(local, info, choice).await.map(drop)).await
}

/// Moves what a move has left of a volume to the trash, as a locked copy. Returns false if deletions skip the trash.
#[boxed]
pub async fn put_moved(local: &Local, volume: VolumeId) -> Result<bool> {
    let settings = Settings::read(local).await?;
    if settings.is_default {
        enter(local, volume, settings.retention_seconds, async |_| Ok(())).await?;
    }
    Ok(settings.is_default)
}

async fn enter(
    local: &Local,
    volume: VolumeId,
    retention_seconds: u64,
    check: impl AsyncFnOnce(&VolumeInfo) -> Result<()>,
) -> Result<()> {
    let cluster = &local.cluster;
    let store = store(local);
    let key = key(volume);
    // Read the record before the volume, so that the commit fails if the volume has entered the trash since.
    let left_over = store.get::<TrashRecord>(&key).await?;
    let info = cluster.volume(&volume.0.to_string()).await?;
    check(&info).await?;
    let now = local.clock().await?.creation_time();
    let record = TrashRecord {
        name: info.name.clone(),
        deleted_ns: now,
        expires_ns: now + Duration::from_secs(retention_seconds),
        // An interrupted restore has not given it back.
        replica: left_over.as_ref().and_then(|stored| stored.value.replica.clone()),
    };
    let left_over = left_over.map_or(0, |stored| stored.revision);
    store.commit(Batch::new().expect(&key, left_over).put(&key, &record).delete(purge_key(volume))).await?;
    // After a refusal the record stays until it expires: another caller may be about to rename the volume.
    let renamed = cluster.call_when_released(MdsRequest::VolumeRename { volume, name: trash_name(volume) }).await;
    volumes::name_holder(&local.client, &info.name, renamed).await?;
    if locks::is_locked(cluster, volume).await? {
        set_role_aside(&store, volume).await.map_err(|error| Error::Partial(error.into()))?;
    }
    let text = format!("volume {} (id {}) was moved to the trash for {retention_seconds} s", info.name, volume.0);
    // The audit event does not depend on this one.
    let _ = store.commit(Batch::new().event(Severity::Info, "VOL-1001", text)).await;
    Ok(())
}

/// Takes a volume out of the trash, under its former name or a new one. Errors suggest `option` for giving a name.
#[boxed]
pub async fn restore(local: &Local, entry: &Entry, new_name: Option<String>, option: &str) -> Result<()> {
    let volume = entry.info.volume;
    let unknown = || Error::Refused(format!("the former name of volume {} is not known; give {option}", volume.0));
    let name = new_name.or(entry.record.as_ref().map(|stored| stored.value.name.clone())).ok_or_else(unknown)?;
    volumes::check_not_reserved(Some(&name))?;
    match local.cluster.call(MdsRequest::VolumeRename { volume, name: name.clone() }).await {
        Err(cairn_export::Error::Mds(MdsError::Exists(_))) => {
            return Err(Error::Exists(format!("another volume is named {name}; rename that one, or give {option}")));
        }
        renamed => renamed?,
    };
    let store = store(local);
    let text = format!("volume {name} (id {}) was restored from the trash", volume.0);
    let event = Batch::new().event(Severity::Info, "VOL-1002", text);
    if locks::is_locked(&local.cluster, volume).await? {
        return roles::give_back(local, &store, volume, event).await.map_err(|error| Error::Partial(error.into()));
    }
    // A record that stays behind is deleted when it expires.
    let _ = store.commit(event.expect(key(volume), entry.revision()).delete(key(volume))).await;
    Ok(())
}

/// True for a snapshot of a volume in the trash.
pub fn hides(snapshot: &SnapshotInfo) -> bool {
    holds(snapshot.volume, &snapshot.volume_name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_records::volumes::trashed_volume as volume_of;

    #[test]
    fn the_documented_record_is_read_and_written_unchanged() {
        let page = std::fs::read_to_string("../../../docs/formats/trash.md").unwrap();
        let samples = Vec::from_iter(page.lines().filter_map(|line| line.strip_prefix("trash/ID ")));
        assert_eq!(samples.len(), 2);
        for sample in samples {
            let record: TrashRecord = serde_json::from_str(sample).unwrap();
            assert_eq!(serde_json::to_string(&record).unwrap(), sample);
        }
    }

    #[test]
    fn only_the_exact_name_puts_a_volume_in_the_trash() {
        assert!(holds(VolumeId(9), ".cairn-trash-9") && !holds(VolumeId(8), ".cairn-trash-9"));
        for name in ["vm1", ".cairn-trash-", ".cairn-trash-09", ".cairn-trash-+9", ".cairn-trash-9x"] {
            assert_eq!(volume_of(name), None, "{name}");
        }
    }
}
