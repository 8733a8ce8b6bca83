//! The role of a volume that other clusters know too. The record and the lock of the volume change in one commit.

use crate::locks;
use crate::recovery::{Baseline, Label, Promotion, Schedule, Succession};
use cairn_macros::boxed;
use cairn_service::operation::Result;
use cairn_service::{Batch, Record, Store};
use cairn_stdx::planted;
use cairn_types::{Timestamp, VolumeId};
use cairn_wire::mds::catalog::Limits;
use cairn_wire::mds::qos::Qos;
use serde::{Deserialize, Serialize};

pub const PREFIX: &str = "bridge/volume/";
/// The message that explains why a recovered volume is locked.
pub const RECOVERED: &str = "the metadata was recovered from a backup, so the volume is locked until the bridge has \
                             asked the peers for its role; if they cannot tell, run \
                             `cairn replication failover --force` where the data is newest";

/// The message that explains why a primary with a [`Successor`] is locked.
pub const SUPERSEDED: &str = "another cluster has taken the volume over by force, so it is locked here; run \
                              `cairn replication failback`";

/// A peer that has taken a volume over while it was the primary here too.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Successor {
    pub peer: String,
    pub generation: u64,
}

/// `peer` is the fingerprint of the cluster that has the primary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// Clients write to it here.
    Primary,
    /// The primary, locked while its last changes are sent. With `is_move`, clients pause and then follow it.
    Switching {
        is_move: bool,
    },
    Replica {
        peer: String,
    },
    /// It has no data, or with `is_arriving` not all of it yet. Front ends forward to the peer.
    Remote {
        peer: String,
        read_only: bool,
        is_arriving: bool,
    },
    /// A side of a mirror, whose own record has the role.
    Mirrored,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tracked {
    pub volume: u64,
    pub global_id: String,
    /// As last seen, for listings that read only records.
    pub name: String,
    pub group: Option<String>,
    pub role: Role,
    /// The peer in which the volume belongs when nothing has failed over; none if it belongs here.
    pub home: Option<String>,
    /// The limits of its source. They apply when it is promoted, so that they do not slow its transfers.
    pub limits: Option<Limits>,
    /// Its further limits, which apply with those.
    #[serde(default, skip_serializing_if = "Qos::is_empty")]
    pub qos: Qos,
    /// On a replica: the schedule of its source, which applies in reverse after a failover.
    pub schedule: Schedule,
    /// On a replica: its newest recovery point. Without one, the lag counts from `since_ns`.
    pub newest: Option<Label>,
    pub since_ns: Timestamp,
    /// This cluster has released the primary role, and the peer has not yet confirmed that it has taken over.
    pub handover: Option<Promotion>,
    /// The snapshot at which it was promoted by force.
    pub forked_at: Option<String>,
    /// The snapshot at which its peer last handed it over.
    pub taken_at: Option<String>,
    /// After a move to this cluster: the state of the volume when it left the peer, and when it arrived.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub arrived: Option<(Baseline, Baseline)>,
    /// Rises with each failover, so that a third cluster can tell the new source from the old one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub generation: Option<u64>,
    /// On a replica: the failover information that its source sent last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub succession: Option<Box<Succession>>,
    /// The record comes from a backup of the metadata, so the volume may have had other roles since. It is locked.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_recovered: bool,
    /// On a primary, which is then locked. Its clients flush and close it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub successor: Option<Successor>,
    /// The revision that was read; zero for a volume without a record.
    #[serde(skip)]
    pub revision: u64,
}

impl Record for Tracked {}

pub fn key(volume: VolumeId) -> String {
    format!("{PREFIX}{}", volume.0)
}

#[boxed]
pub async fn get(store: &Store, volume: VolumeId) -> Result<Option<Tracked>> {
    Ok(store.get::<Tracked>(&key(volume)).await?.map(|stored| Tracked { revision: stored.revision, ..stored.value }))
}

/// True for a primary that knows of its successor.
pub async fn is_superseded(store: &Store, volume: VolumeId) -> Result<bool> {
    Ok(get(store, volume).await?.is_some_and(|tracked| tracked.successor.is_some()))
}

#[boxed]
pub async fn all(store: &Store) -> Result<Vec<Tracked>> {
    let stored = store.list::<Tracked>(PREFIX).await?;
    Ok(stored.into_iter().map(|stored| Tracked { revision: stored.revision, ..stored.value }).collect())
}

/// The key by which a client says that it waits for a volume that moves.
pub fn paused_key(volume: VolumeId, client: &str) -> String {
    format!("bridge/paused/{}/{client}", volume.0)
}

impl Tracked {
    pub fn new(volume: VolumeId, global_id: String, name: String) -> Self {
        Self {
            volume: volume.0,
            global_id,
            name,
            group: None,
            role: Role::Primary,
            home: None,
            limits: None,
            qos: Qos::default(),
            schedule: Schedule::default(),
            newest: None,
            since_ns: cairn_env_real::clock::wall(),
            handover: None,
            forked_at: None,
            taken_at: None,
            arrived: None,
            generation: None,
            succession: None,
            is_recovered: false,
            successor: None,
            revision: 0,
        }
    }

    pub fn id(&self) -> VolumeId {
        VolumeId(self.volume)
    }

    /// The peer that has the primary; none if this cluster does.
    pub fn source(&self) -> Option<&str> {
        match &self.role {
            Role::Replica { peer } | Role::Remote { peer, .. } => Some(peer),
            Role::Primary | Role::Switching { .. } | Role::Mirrored => None,
        }
    }

    pub fn is_replica_of(&self, fingerprint: &str) -> bool {
        matches!(&self.role, Role::Replica { peer } if peer == fingerprint)
    }

    /// True for a replica whose source has ended the replication.
    pub fn is_stopped(&self) -> bool {
        matches!(self.role, Role::Replica { .. }) && self.schedule.every_seconds == 0
    }

    /// True for a primary recovered from a metadata backup, until its peers confirm that none of them has taken over.
    pub fn is_unconfirmed_primary(&self) -> bool {
        self.is_recovered && self.source().is_none()
    }

    pub fn is_arriving_from(&self, fingerprint: &str) -> bool {
        matches!(&self.role, Role::Remote { peer, is_arriving: true, .. } if peer == fingerprint)
    }

    pub fn alias_key(&self) -> String {
        format!("{}{}", locks::alias_prefix(&self.global_id), self.volume)
    }

    /// Adds the record and the lock that its role needs to a batch.
    pub fn write(&self, batch: Batch) -> Batch {
        let batch = batch.expect(key(self.id()), self.revision).put(key(self.id()), self);
        assert!(self.handover.is_none() || self.source().is_some(), "a volume is handed over while it is the primary");
        let is_open = match self.role {
            Role::Replica { .. } => planted!("replica_is_not_locked"),
            _ => self.role == Role::Primary && !self.is_recovered && self.successor.is_none(),
        };
        locks::set(batch, self.id(), !is_open)
    }
}
