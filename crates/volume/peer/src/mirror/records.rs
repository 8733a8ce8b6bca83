//! The records of a mirrored volume, and the listing made of them. Format: `docs/formats/mirror.md`.

use super::message::{Action, MirrorRequest};
use crate::net::message::Request;
use crate::peers;
use crate::site::{Site, optional};
use crate::tracked::Tracked;
use cairn_admin::{Error, Result};
use cairn_mirror::{Log, Side, Standing};
use cairn_service::{Batch, Record, Store};
use cairn_types::VolumeId;
use cairn_wire::mds::Severity;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::ToSchema;

pub const PAIRS: &str = "bridge/mirror/";
pub(super) const PROGRESS: &str = "bridge/mirror-progress/";
const COVERS: &str = "bridge/mirror-cover/";
/// The snapshot that a secondary keeps while it is brought up to date.
pub const BEFORE_RESYNC: &str = "before-resync";
/// Most sides that change their role in one commit. Each takes five writes.
const ADOPTIONS_MAX: usize = cairn_wire::mds::services::TRANSACTION_ITEMS_MAX / 5;

/// What a secondary's volume holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Content {
    /// A part of the first copy.
    Partial,
    /// The volume as it was at one moment.
    Consistent,
    /// The same, with writes that the new primary lacks because an operator forced the failover.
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
    /// Of a secondary: the volumes of its group in the primary's cluster that are not mirrored to this one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unmirrored: Vec<String>,
    /// The switchover cannot wait for the primary's writes to end, because its cluster is stalled.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_urgent: bool,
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

/// The dirty-region log.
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
}

impl Record for Progress {}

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
}

impl Keys {
    pub fn of(VolumeId(id): VolumeId) -> Self {
        Self {
            pair: format!("{PAIRS}{id}"),
            log: format!("mirror-log/{id}"),
            holder: format!("volume-unlock/{id}"),
            wanted: format!("mirror-wanted/{id}"),
            mirrored: format!("volume-mirror/{id}"),
            identity: format!("volume-identity/{id}"),
            progress: format!("{PROGRESS}{id}"),
            cover: format!("{COVERS}{id}"),
            yielded: format!("mirror-yielded/{id}"),
        }
    }

    /// Adds the deletion of the mirror's records to a batch.
    pub fn delete(&self, batch: Batch) -> Batch {
        let keys = [&self.pair, &self.log, &self.holder, &self.mirrored, &self.progress, &self.cover, &self.yielded];
        keys.into_iter().fold(batch, |batch, key| batch.delete(key))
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
            revision: 0,
        }
    }

    /// All sides in this cluster, by volume id.
    pub async fn all(store: &Store) -> Result<Vec<Self>> {
        let stored = store.list::<Self>(PAIRS).await?;
        let mut all: Vec<Self> = stored.into_iter().map(|it| Self { revision: it.revision, ..it.value }).collect();
        all.sort_by_key(|it| it.volume);
        Ok(all)
    }

    /// True for itself, and for the disks of its machine that are mirrored with the same peer.
    pub fn is_grouped_with(&self, other: &Self) -> bool {
        self.volume == other.volume
            || (self.group.is_some() && (&self.group, &self.peer) == (&other.group, &other.peer))
    }

    pub async fn read(store: &Store, volume: VolumeId) -> Result<Option<Self>> {
        let stored = store.get::<Self>(&Keys::of(volume).pair).await?;
        Ok(stored.map(|it| Self { revision: it.revision, ..it.value }))
    }

    pub fn volume(&self) -> VolumeId {
        VolumeId(self.volume)
    }

    pub fn keys(&self) -> Keys {
        Keys::of(self.volume())
    }

    /// Adds the record to a batch, on condition that it has not changed since it was read.
    pub fn write(&self, batch: Batch) -> Batch {
        let (keys, is_primary) = (self.keys(), self.side.is_primary());
        batch.expect(&keys.pair, self.revision).put(keys.pair, self).put(keys.mirrored, &Mirrored { is_primary })
    }

    /// A request to the other side.
    pub fn request(&self, action: Action) -> Request {
        self.request_with(action, &[])
    }

    /// The same for this pair together with others.
    pub fn request_with(&self, action: Action, others: &[Self]) -> Request {
        let with = others.iter().map(|it| it.id.clone()).collect();
        let (global_id, pair, generation) = (self.global_id.clone(), self.id.clone(), self.side.generation);
        Request::Mirror(MirrorRequest { global_id, pair, generation, action, with })
    }

    /// The log and its revision.
    pub async fn log(&self, store: &Store) -> Result<(Log, u64)> {
        let stored = store.get::<StoredLog>(&self.keys().log).await?;
        Ok(stored.map_or_else(Default::default, |it| (it.value.0, it.revision)))
    }
}

impl Site {
    /// Moves a side to a later generation, which decides its role. It fences the client that holds the volume, and
    /// fails if the record has changed since it was read. `why` is for the event log.
    pub async fn adopt(&self, old: &Pair, generation: u64, why: &str) -> Result<()> {
        if generation <= old.side.generation {
            return Ok(());
        }
        self.store.commit(self.adoption(Batch::new(), old, generation, why).await?).await?;
        Ok(())
    }

    /// Moves all sides of a group to their next generation at once.
    pub async fn adopt_all(&self, group: &[Pair], why: &str) -> Result<()> {
        for part in group.chunks(ADOPTIONS_MAX) {
            let mut batch = Batch::new();
            for old in part {
                batch = self.adoption(batch, old, old.side.generation + 1, why).await?;
            }
            self.store.commit(batch).await?;
        }
        Ok(())
    }

    async fn adoption(&self, batch: Batch, old: &Pair, generation: u64, why: &str) -> Result<Batch> {
        let ((log, revision), keys) = (old.log(&self.store).await?, old.keys());
        let side = Side::new(generation, old.side.is_home);
        let content = match (old.side.is_primary(), side.is_primary()) {
            (true, false) if log.standing == Standing::Alone && !log.dirty.is_empty() => Content::Diverged,
            (false, false) => old.content,
            _ => Content::Consistent,
        };
        let (code, role) = if side.is_primary() { ("BRG-4002", "primary") } else { ("BRG-4003", "secondary") };
        let new = Pair { side, content, is_switching: false, is_urgent: false, released: None, ..old.clone() };
        let batch = Pair { unmirrored: Vec::new(), ..new }.write(batch);
        let batch =
            batch.expect(&keys.log, revision).put(keys.log, &StoredLog(Log { dirty: log.dirty, ..Log::default() }));
        let text = format!("volume {} is now the {role} of its mirror: {why}", old.name);
        tracing::info!("{text}");
        Ok(batch.delete(keys.holder).delete(keys.progress).event(Severity::Info, code, text))
    }

    /// The mirror of a volume that must have one.
    pub async fn pair(&self, volume: VolumeId) -> Result<Pair> {
        let pair = Pair::read(&self.store, volume).await?;
        pair.ok_or_else(|| Error::Refused(format!("{volume} is not replicated synchronously")))
    }

    /// The mirror of a volume, if it has one.
    pub async fn pair_named(&self, name: &str) -> Result<Option<Pair>> {
        match optional(self.cluster.volume(name).await)? {
            Some(info) => Pair::read(&self.store, info.volume).await,
            None => Ok(None),
        }
    }
}

/// This cluster's side of a synchronously replicated volume.
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
pub struct Mirror {
    /// The name of the volume in this cluster.
    pub volume: String,
    /// Its id in this cluster.
    pub volume_id: u64,
    /// Its id in all clusters.
    pub global_id: String,
    /// Always `sync`.
    pub mode: &'static str,
    /// `primary` or `secondary`: what this cluster has.
    pub role: &'static str,
    /// The other cluster.
    pub peer: String,
    /// `in-sync`, `copying`, `disconnected`, `blocked` while I/O waits for the witness or an operator, `stalled` while
    /// the primary's cluster cannot write, or `switching`.
    pub state: &'static str,
    /// Rises with each change of the primary.
    pub generation: u64,
    /// Bytes that must still be copied, at most. Only the primary knows them.
    pub pending_bytes: u64,
    /// Bytes that were copied to bring the secondary up to date since the volume was last opened.
    pub copied_bytes: u64,
    /// True when the secondary would take over by itself.
    pub automatic_failover: bool,
    /// Why it would not.
    pub failover_obstacle: Option<String>,
    /// Why the sides are not connected.
    pub error: Option<String>,
    /// The tag `vm`. The mirrors that share it and the peer fail over together.
    pub group: Option<String>,
    /// The sides are linked and have a round, whatever the state is.
    #[serde(skip)]
    pub is_in_sync: bool,
}

pub(super) async fn by_volume<T: Record>(store: &Store, prefix: &str) -> Result<BTreeMap<u64, T>> {
    let all = store.list::<T>(prefix).await?;
    Ok(all.into_iter().filter_map(|it| Some((it.key[prefix.len()..].parse().ok()?, it.value))).collect())
}

/// All mirrors by volume name. It reads only records.
pub async fn list(store: &Store) -> Result<Vec<Mirror>> {
    let pairs = store.list::<Pair>(PAIRS).await?;
    if pairs.is_empty() {
        return Ok(Vec::new());
    }
    let (peers, mut progress) = (peers::all(store).await?, by_volume::<Progress>(store, PROGRESS).await?);
    let mut covers = by_volume::<Cover>(store, COVERS).await?;
    let show = |pair: Pair| {
        let progress = progress.remove(&pair.volume).unwrap_or_default();
        let is_in_sync = progress.is_linked && (progress.is_in_sync || pair.side.round.is_some());
        let cover = covers.remove(&pair.volume);
        let state = match () {
            () if pair.is_switching => "switching",
            () if cover.as_ref().is_some_and(|it| it.is_stalled) => "stalled",
            () if is_in_sync => "in-sync",
            () if progress.is_linked => "copying",
            () if progress.is_blocked => "blocked",
            () => "disconnected",
        };
        let failover_obstacle = match cover {
            None => Some("the bridge of this cluster has not reported on it".to_owned()),
            Some(Cover { obstacle: None, .. }) if !is_in_sync => Some("the secondary is not in sync".to_owned()),
            Some(cover) => cover.obstacle,
        };
        Mirror {
            volume: pair.name,
            volume_id: pair.volume,
            global_id: pair.global_id,
            mode: "sync",
            role: if pair.side.is_primary() { "primary" } else { "secondary" },
            peer: peers::name_of(&peers, &pair.peer),
            state,
            generation: pair.side.generation,
            pending_bytes: progress.pending_bytes,
            copied_bytes: progress.copied_bytes,
            automatic_failover: failover_obstacle.is_none(),
            failover_obstacle,
            error: progress.error,
            group: pair.group,
            is_in_sync,
        }
    };
    let mut all: Vec<Mirror> = pairs.into_iter().map(|it| it.value).map(show).collect();
    all.sort_by(|a, b| a.volume.cmp(&b.volume));
    let behind: Vec<Mirror> = all.iter().filter(|it| it.group.is_some() && !it.is_in_sync).cloned().collect();
    for it in all.iter_mut().filter(|it| it.is_in_sync) {
        let is_mate = |other: &&Mirror| (&other.group, &other.peer, other.role) == (&it.group, &it.peer, it.role);
        if let Some(other) = behind.iter().find(is_mate) {
            let obstacle = format!("volume {} of the same machine is not in sync", other.volume);
            (it.automatic_failover, it.failover_obstacle) = (false, Some(obstacle));
        }
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;

    fn check<T: Record>(key: &str) {
        let page = std::fs::read_to_string("../../../docs/formats/mirror.md").unwrap();
        let sample = page.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')).expect(key);
        let record: T = serde_json::from_str(sample).expect(key);
        assert_eq!(serde_json::to_value(record).unwrap(), sample.parse::<Value>().unwrap(), "{key}");
    }

    #[test]
    fn the_documented_records_are_read_and_written_unchanged() {
        check::<Pair>("bridge/mirror/ID");
        check::<Pair>("bridge/mirror/ID2");
        check::<Yielded>("mirror-yielded/ID");
        check::<StoredLog>("mirror-log/ID");
        check::<Holder>("volume-unlock/ID");
        check::<Mirrored>("volume-mirror/ID");
        check::<LunIdentity>("volume-identity/ID");
        check::<Progress>("bridge/mirror-progress/ID");
        check::<Cover>("bridge/mirror-cover/ID");
        check::<crate::manager::Registration>("bridge/manager");
    }
}
