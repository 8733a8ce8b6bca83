//! The records of a mirrored volume. Format: `docs/formats/mirror.md`.

use crate::recovery::TransferProgress;
use crate::tracked::Tracked;
use crate::volumes::identity_key;
use cairn_macros::boxed;
use cairn_mirror::{Log, Side};
use cairn_service::operation::Result;
use cairn_service::{Batch, Record, Store};
use cairn_types::{Timestamp, VolumeId};
use cairn_wire::mds::volume_keys::{mirror_key, unlock_key};
use serde::{Deserialize, Serialize};
use std::time::Duration;
use utoipa::ToSchema;

pub const PAIRS: &str = "bridge/mirror/";
pub const PROGRESS: &str = "bridge/mirror-progress/";
pub const COVERS: &str = "bridge/mirror-cover/";
pub const VERIFICATIONS: &str = "mirror-verification/";
/// The snapshot that a secondary keeps while it, or another disk of its machine, is behind.
pub const BEFORE_RESYNC: &str = "before-resync";

/// What a secondary's volume holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Content {
    /// A part of the first copy.
    Partial,
    /// The volume as it was at one moment.
    Consistent,
    /// Consistent, but with writes that the new primary lacks because an operator forced the failover.
    Diverged,
    /// A mixture of old and new regions. A snapshot has the old state.
    Resyncing,
}

/// One side of a mirror.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pair {
    pub volume: u64,
    /// Random, and the same on both sides.
    pub id: String,
    pub global_id: String,
    pub name: String,
    pub peer: String,
    pub side: Side,
    pub content: Content,
    /// A switchover has been asked for.
    pub is_switching: bool,
    /// The round that an operator has revoked.
    pub released: Option<u64>,
    /// The last generation in which an operator has promoted this side.
    pub forced: Option<u64>,
    /// The tag `vm` of the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// On a secondary: the volumes of its group in the primary's cluster that are not mirrored to this one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unmirrored: Vec<String>,
    /// The switchover cannot wait for the primary's writes to end, because its cluster is stalled.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_urgent: bool,
    /// On a secondary: its snapshot [`BEFORE_RESYNC`] is crash-consistent with those of its group.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_common_point: bool,
    /// On a secondary: it may be inconsistent with the rest of its group, and they have no consistent set of snapshots.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_apart: bool,
    /// After a recovery of the metadata: some of this side's data may not have been found.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_lack_data: bool,
    #[serde(skip)]
    pub revision: u64,
}

impl Record for Pair {}

/// The last holder has stopped while the secondary had every acknowledged write.
#[derive(Serialize, Deserialize)]
pub struct Yielded {
    /// The revision of the [`Pair`] that asked for the switchover.
    pub revision: u64,
}

impl Record for Yielded {}

/// The dirty-region log, which lists the regions in which the two sides may differ.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct StoredLog(pub Log);

impl Record for StoredLog {}

/// The value of `volume-unlock/ID`, which elects the one client that may open the volume.
#[derive(Serialize, Deserialize)]
pub struct Holder {
    /// The bridge gives the volume up when a front end wants it.
    #[serde(default)]
    pub is_bridge: bool,
}

impl Record for Holder {}

/// The value of `volume-mirror/ID`, for the metadata servers, gateways and policies.
#[derive(Serialize, Deserialize)]
pub struct Mirrored {
    pub is_primary: bool,
}

impl Record for Mirrored {}

/// The value of `volume-identity/ID`: the global id from which gateways derive a LUN's identifiers.
#[derive(Serialize, Deserialize)]
pub struct LunIdentity {
    pub global_id: String,
}

impl Record for LunIdentity {}

/// What the client that runs a side reports. It is ephemeral.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    pub is_linked: bool,
    pub is_in_sync: bool,
    pub is_blocked: bool,
    pub pending_bytes: u64,
    pub copied_bytes: u64,
    pub error: Option<String>,
    /// An operation waits unusually long for this cluster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_stuck: bool,
    /// A catch-up or a verification waits for its turn on the link.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_queued: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transfer: Option<TransferProgress>,
}

impl Record for Progress {}

/// A comparison of both sides of a mirror that has ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MirrorVerification {
    /// When it ended, in nanoseconds since 1970.
    pub finished_ns: u64,
    /// Bytes in which the secondary differed. They were copied again.
    pub repaired_bytes: u64,
    /// Bytes that were not compared, because the primary could not read them.
    pub unreadable_bytes: u64,
    /// Why nothing was compared.
    pub error: Option<String>,
}

/// The schedule of a mirror's verifications, and the state of the one that is due. The next holder resumes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verification {
    /// Zero without a schedule.
    pub every_seconds: u64,
    /// When the next verification is due. A manual request sets the epoch, so that clock skew cannot delay it.
    pub due_ns: Option<Timestamp>,
    pub offset: u64,
    pub repaired_bytes: u64,
    pub unreadable_bytes: u64,
    pub last: Option<MirrorVerification>,
    /// When the running one began, and when the last one did. They are the ids of their jobs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_ns: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_started_ns: Option<Timestamp>,
}

impl Record for Verification {}

impl Verification {
    pub fn is_due(&self, now: Timestamp) -> bool {
        self.due_ns.is_some_and(|due_at| due_at <= now)
    }

    /// Sets the interval, which begins now. A verification that is due goes on.
    #[must_use]
    pub fn scheduled(self, every_seconds: u64, now: Timestamp) -> Self {
        let next_due = (every_seconds > 0).then(|| now + Duration::from_secs(every_seconds));
        Self { every_seconds, due_ns: if self.is_due(now) { self.due_ns } else { next_due }, ..self }
    }

    /// The record after a verification has ended.
    #[must_use]
    pub fn finished(&self, last: MirrorVerification) -> Self {
        let now = Timestamp::from_nanos(last.finished_ns);
        Self { last: Some(last), last_started_ns: self.started_ns, ..Self::default() }
            .scheduled(self.every_seconds, now)
    }
}

/// Why the witness would not fail the volume over now. It is ephemeral.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cover {
    pub obstacle: Option<String>,
    /// The primary's cluster cannot write to the volume.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_stalled: bool,
}

impl Record for Cover {}

/// The keys of one volume.
#[derive(Clone, Debug)]
pub struct Keys {
    pub pair: String,
    pub log: String,
    pub holder: String,
    pub wanted: String,
    pub mirrored: String,
    pub identity: String,
    pub progress: String,
    pub cover: String,
    pub yielded: String,
    pub verification: String,
}

impl Keys {
    pub fn of(volume: VolumeId) -> Self {
        let id = volume.0;
        Self {
            pair: format!("{PAIRS}{id}"),
            log: format!("mirror-log/{id}"),
            holder: unlock_key(volume),
            wanted: format!("mirror-wanted/{id}"),
            mirrored: mirror_key(volume),
            identity: identity_key(volume),
            progress: format!("{PROGRESS}{id}"),
            cover: format!("{COVERS}{id}"),
            yielded: format!("mirror-yielded/{id}"),
            verification: format!("{VERIFICATIONS}{id}"),
        }
    }

    /// Adds the deletion of the mirror's records to a batch.
    pub fn delete(&self, batch: Batch) -> Batch {
        let keys = [&self.pair, &self.log, &self.holder, &self.mirrored, &self.progress, &self.cover, &self.yielded];
        keys.into_iter().fold(batch.delete(&self.verification), |batch, key| batch.delete(key))
    }
}

impl Pair {
    /// A side of a new mirror.
    pub fn new(tracked: &Tracked, id: String, peer: String, is_home: bool, group: Option<String>) -> Self {
        Self {
            volume: tracked.volume,
            id,
            global_id: tracked.global_id.clone(),
            name: tracked.name.clone(),
            peer,
            side: Side::new(1, is_home),
            content: if is_home { Content::Consistent } else { Content::Partial },
            is_switching: false,
            released: None,
            forced: None,
            group,
            unmirrored: Vec::new(),
            is_urgent: false,
            has_common_point: false,
            is_apart: false,
            may_lack_data: false,
            revision: 0,
        }
    }

    /// All sides in this cluster, by volume id.
    #[boxed]
    pub async fn all(store: &Store) -> Result<Vec<Self>> {
        let stored = store.list::<Self>(PAIRS).await?;
        let mut all: Vec<Self> =
            stored.into_iter().map(|stored| Self { revision: stored.revision, ..stored.value }).collect();
        all.sort_by_key(|pair| pair.volume);
        Ok(all)
    }

    /// True for itself, and for the disks of its machine that are mirrored with the same peer.
    pub fn is_grouped_with(&self, other: &Self) -> bool {
        self.volume == other.volume
            || (self.group.is_some() && (&self.group, &self.peer) == (&other.group, &other.peer))
    }

    /// True for a secondary whose volume may be a mixture of old and new regions, or a part of its first copy.
    pub fn is_half_copied(&self) -> bool {
        !self.side.is_primary()
            && (self.side.is_recovered || matches!(self.content, Content::Partial | Content::Resyncing))
    }

    /// True for a recovered primary that may overwrite its secondary without an operator's confirmation.
    pub fn may_rejoin(&self) -> bool {
        self.side.is_primary() && self.side.is_recovered && !self.may_lack_data
    }

    #[boxed]
    pub async fn read(store: &Store, volume: VolumeId) -> Result<Option<Self>> {
        let stored = store.get::<Self>(&Keys::of(volume).pair).await?;
        Ok(stored.map(|stored| Self { revision: stored.revision, ..stored.value }))
    }

    pub fn volume(&self) -> VolumeId {
        VolumeId(self.volume)
    }

    pub fn keys(&self) -> Keys {
        Keys::of(self.volume())
    }

    /// Adds the record to a batch, on condition that it has not changed since it was read.
    pub fn write(&self, batch: Batch) -> Batch {
        let keys = self.keys();
        let is_primary = self.side.is_primary();
        batch.expect(&keys.pair, self.revision).put(keys.pair, self).put(keys.mirrored, &Mirrored { is_primary })
    }

    /// The log and its revision.
    #[boxed]
    pub async fn log(&self, store: &Store) -> Result<(Log, u64)> {
        let stored = store.get::<StoredLog>(&self.keys().log).await?;
        Ok(stored.map_or_else(Default::default, |stored| (stored.value.0, stored.revision)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_schedule_leaves_a_running_verification_alone_and_the_next_follows_its_end() {
        let waiting = Verification::default().scheduled(60, Timestamp::from_secs(5));
        assert_eq!([64, 65].map(|now| waiting.is_due(Timestamp::from_secs(now))), [false, true]);
        let running = Verification { offset: 7, ..waiting.clone() }.scheduled(100, Timestamp::from_secs(70));
        assert_eq!((running.due_ns, running.offset), (waiting.due_ns, 7));
        let next = running
            .finished(MirrorVerification { finished_ns: Timestamp::from_secs(80).as_nanos(), ..Default::default() });
        assert_eq!((next.due_ns, next.offset), (Some(Timestamp::from_secs(180)), 0));
        assert_eq!(next.scheduled(0, Timestamp::from_secs(90)).due_ns, None);
    }
}
