//! Records of level 3: a version byte, then postcard. Tables: `docs/formats/layers.md`.

use crate::state::decode_record;
use crate::storage::keys;
use crate::storage::schema::Record;
use crate::tx::Tx;
use cairn_types::{ClientId, Instant, LayerId, VolumeId};
use cairn_wire::mds::catalog::Limits;
use cairn_wire::mds::jobs::JobInfo;
use cairn_wire::mds::layers::{LayerState, Marker, SnapshotLabel};
use cairn_wire::mds::stripes::{Encoding, SealedInfo};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

pub(crate) const VERSION: u8 = 1;

/// One layer of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layer {
    /// The volume that stores its blocks.
    pub data: VolumeId,
    /// The block volume it belongs to, which may have been deleted.
    pub volume: VolumeId,
    /// Shared by all layers that descend from one root. It also identifies that family.
    pub marker: Marker,
    pub parent: Option<LayerId>,
    pub state: LayerState,
    /// The logical size, in bytes.
    pub size: u64,
    /// The largest size that it or an ancestor ever had.
    pub span: u64,
    /// Present for a snapshot.
    pub snapshot: Option<SnapshotLabel>,
    /// The last job that was queued to merge it.
    pub job: Option<u64>,
}

/// What a data volume is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DataRole {
    /// It stores this layer.
    Layer(LayerId),
    /// It becomes the head of this volume when the pending cut is switched.
    NextHead(VolumeId),
    /// It is the data volume of a [`Draft`].
    Draft,
    /// It is a shard of this group of the sealed layer with this data volume.
    Shard(VolumeId, u64),
}

/// What a block volume has beyond its inode. A volume without this record has the default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeExtras {
    /// Its head; absent for a plain volume.
    pub head: Option<LayerId>,
    /// The cut that is pending on it.
    pub cut: Option<u64>,
    pub tags: BTreeMap<String, String>,
    pub limits: Limits,
    /// The template that was last applied to it.
    pub template: Option<String>,
    /// How its frozen layers are sealed: see [`Encoding::of_layers`].
    pub encoding: Option<Encoding>,
}

/// One volume of a cut.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutMember {
    pub volume: VolumeId,
    /// Name of the snapshot; absent when a job freezes the head.
    pub name: Option<String>,
    /// The id that its head has or will get.
    pub layer: LayerId,
    /// The data volume of its next head.
    pub next: VolumeId,
    /// The marker of its chain.
    pub marker: Marker,
    /// Whether a holder has opened its next head.
    pub prepared: bool,
    /// The epoch of the holder that has drained its writes.
    pub ready: Option<cairn_types::Epoch>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CutStage {
    /// Waits for the holders to drain their writes.
    Pending,
    /// The new heads are in place.
    Switched,
    /// Abandoned for this reason.
    Aborted(String),
}

/// A request to freeze the heads of some volumes at one instant. It ends with the session that asked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cut {
    /// The session that asked.
    pub requester: ClientId,
    pub stage: CutStage,
    pub members: Vec<CutMember>,
}

/// The stage of an attempt to take a snapshot of a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AttemptStage {
    /// Waits for the first count of the root.
    Counting,
    /// Waits for the writers to flush.
    Preparing,
    /// Waits for the writers to pause.
    Pausing,
    /// Abandoned for this reason. It stays for a while, so that the next attempt need not count the root again.
    Aborted(String),
}

/// A job of the agents.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    pub info: JobInfo,
    /// Below level 6, jobs of one family of layers run one at a time.
    pub family: Marker,
    /// Attempts that ended with an error.
    pub failures: u32,
    /// It was requested again while it ran, and needs another pass.
    pub again: bool,
}

/// A sealed layer, or a draft of one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sealed {
    pub info: SealedInfo,
    /// Binary logarithm of the size of a shard.
    pub chunk_shift: u8,
    /// Its last repair job, and when that was queued, on the tick clock.
    pub repair: Option<(u64, Instant)>,
}

/// M+N shards, of which any M give the others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StripeGroup {
    /// The volume of each shard; absent when it is lost for good.
    pub shards: Vec<Option<VolumeId>>,
    /// Replacements that are being written, with their positions.
    pub spares: Vec<(u8, VolumeId)>,
    /// The job and the session that write them.
    pub repairer: Option<(u64, ClientId)>,
    /// What it is counted as.
    pub health: GroupHealth,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GroupHealth {
    /// All shards are intact, each in a failure domain of its own.
    Healthy,
    /// At least M shards are reachable.
    Degraded,
    /// Fewer than M shards are reachable.
    Unreadable,
}

/// A layer that a job is writing to replace others. It lasts as long as its session owns the job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Draft {
    pub job: u64,
    pub owner: ClientId,
    /// The block volume whose settings it follows.
    pub volume: VolumeId,
    /// The layers that it replaces, newest first, with their data volumes and epochs.
    pub sources: Vec<(LayerId, VolumeId, cairn_types::Epoch)>,
}

/// The value of a key of the services' table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceValue {
    /// The bytes that the service stored.
    pub value: Vec<u8>,
    /// The log index of the transaction that wrote it.
    pub revision: u64,
    /// The session with which an ephemeral key disappears.
    pub owner: Option<ClientId>,
}

/// Decodes a record that [`Tx::put_row`] wrote.
pub(crate) fn decode_row<T: DeserializeOwned>(bytes: &[u8]) -> T {
    decode_record(strip_version(bytes))
}

#[inline(never)]
fn strip_version(bytes: &[u8]) -> &[u8] {
    let (version, body) = bytes.split_first().expect("a record of the metadata state is damaged");
    assert_eq!(*version, VERSION, "I15: a record of an unknown version");
    body
}

impl Tx {
    #[inline(never)]
    pub(crate) fn row<T: DeserializeOwned>(&self, key: &[u8]) -> Option<T> {
        self.kv().map_value(key, decode_row)
    }

    pub(crate) fn put_row<T: Record>(&mut self, key: &[u8], row: &T) {
        let body = self.encode_record(row);
        self.put_versioned(key, &body);
    }

    #[inline(never)]
    fn put_versioned(&mut self, key: &[u8], body: &[u8]) {
        self.put(key, [&[VERSION], body].concat());
    }

    /// The second numbers above `after` of the keys `table, owner, number`.
    pub(crate) fn index_of(&self, table: u8, owner: u64, after: u64, limit: usize) -> Vec<u64> {
        let from = keys::two(table, owner, after.saturating_add(1));
        let to = keys::after(&keys::one(table, owner));
        self.kv().scan(&from, &to, limit).iter().map(|(key, _)| keys::number(key, 9)).collect()
    }
}
