//! Lists the trash, and finds one volume in it.

use super::{PREFIX, TrashRecord, contains, key, store};
use crate::access::Scope;
use crate::snapshot_protection::Protected;
use crate::volumes::Volume;
use crate::{Error, Local, Result, table};
use cairn_env_real::clock;
use cairn_export::Cluster;
use cairn_macros::boxed;
use cairn_records::locks::Mark;
use cairn_service::Stored;
use cairn_types::Timestamp;
use cairn_wire::mds::ask;
use cairn_wire::mds::safeguards::{TRASH_PREFIX, purge_key};
use cairn_wire::mds::{MdsError, VolumeInfo};
use futures::{StreamExt, TryStreamExt};
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Duration;
use utoipa::ToSchema;

const PAGE_SIZE: u32 = 256;
/// Volumes that are described at a time.
const LOOKUPS_MAX: usize = 16;
/// The most volumes that the error for an ambiguous name lists.
const CHOICES_MAX: usize = 10;

/// A volume in the trash, as it was found.
#[derive(Clone, Debug)]
pub struct Entry {
    /// The volume, under its name in the trash.
    pub info: VolumeInfo,
    volume: Volume,
    /// `None` if a recovery of the metadata has lost the record.
    pub(super) record: Option<Stored<TrashRecord>>,
}

impl Entry {
    /// The name that the volume had, or else its name in the trash.
    pub fn name(&self) -> &str {
        self.record.as_ref().map_or(&self.info.name, |stored| &stored.value.name)
    }

    /// When it was deleted.
    pub fn deleted_ns(&self) -> Option<Timestamp> {
        self.record.as_ref().map(|stored| stored.value.deleted_ns)
    }

    pub(super) fn revision(&self) -> u64 {
        self.record.as_ref().map_or(0, |stored| stored.revision)
    }
}

/// What happens to a volume in the trash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum TrashState {
    /// It can be restored, and is purged when its time is up.
    Kept,
    /// It can be restored, and is not purged while it has a protected snapshot.
    Protected,
    /// Its purge has begun, so it cannot be restored.
    Purging,
}

/// A volume in the trash.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct TrashedVolume {
    /// Its id within the cluster, which tells it from others of the same name.
    pub id: u64,
    /// Its id across clusters.
    pub global_id: String,
    /// The name that it had.
    pub name: String,
    /// Its size in bytes.
    pub size: u64,
    /// Bytes in the allocated chunks of the volume and its snapshots, before replication.
    pub allocated: u64,
    /// Bytes that it and its snapshots use at most, as in the list of volumes.
    #[schema(required = false)]
    pub used: u64,
    /// Number of its snapshots.
    pub snapshots: u64,
    /// Its tags.
    pub tags: BTreeMap<String, String>,
    /// When it was deleted, in nanoseconds since 1970; null if a recovery of the metadata has lost that.
    pub deleted_ns: Option<u64>,
    /// When it is purged, in nanoseconds since 1970; null for never.
    pub expires_ns: Option<u64>,
    /// The seconds until then; 0 once the time is up.
    pub seconds_left: Option<u64>,
    /// What happens to it.
    pub state: TrashState,
}

/// The volumes in the trash that lie within `scope`, in the order of their deletion.
#[boxed]
pub async fn list(local: &Local, scope: &Scope) -> Result<Vec<Entry>> {
    let infos = trashed_volumes(&local.cluster).await?;
    if infos.is_empty() {
        return Ok(Vec::new());
    }
    let details = crate::usage::with_details(&local.cluster, &infos).await?;
    let records = store(local).list::<TrashRecord>(PREFIX).await?;
    let mut records: BTreeMap<_, _> = records.into_iter().map(|stored| (stored.key.clone(), stored)).collect();
    let mut entries = Vec::new();
    for (info, (details, used)) in infos.into_iter().zip(details) {
        if scope.allows(|key| details.tags.get(key).map(String::as_str)) {
            let volume = Volume::new(local.client.cluster().unwrap_or_default(), &info, details, used);
            entries.push(Entry { record: records.remove(&key(info.volume)), info, volume });
        }
    }
    entries.sort_by_key(|entry| (entry.deleted_ns(), entry.info.volume));
    Ok(entries)
}

/// Volumes are listed by name, so those in the trash follow each other.
async fn trashed_volumes(cluster: &Cluster) -> Result<Vec<VolumeInfo>> {
    let mut all = Vec::new();
    let mut after = TRASH_PREFIX.to_owned();
    while after.starts_with(TRASH_PREFIX) {
        let ask::Page { items: page, is_last } = cluster.ask(ask::VolumeList { after, limit: PAGE_SIZE }).await?;
        after = page.last().filter(|_| !is_last).map(|last| last.name.clone()).unwrap_or_default();
        all.extend(page.into_iter().filter(contains));
    }
    Ok(all)
}

/// Names the trash in a refusal for lack of space, since its volumes count in quotas.
pub(crate) async fn name_in_refusal(cluster: &Cluster, error: cairn_export::Error) -> cairn_export::Error {
    let cairn_export::Error::Mds(MdsError::NoSpace(text)) = &error else { return error };
    if trashed_volumes(cluster).await.unwrap_or_default().is_empty() {
        return error;
    }
    // Others' volumes may be there too, so it does not advise to empty the trash.
    let advice = "`cairn volume trash` lists their sizes, and `cairn volume purge NAME` deletes one";
    MdsError::NoSpace(format!("{text}; volumes in the trash count too: {advice}")).into()
}

/// The volume in the trash with this former name, id or global id. A name that several have is refused.
#[boxed]
pub async fn find(local: &Local, scope: &Scope, name: &str) -> Result<Entry> {
    let mut entries = list(local, scope).await?;
    if entries.iter().any(|entry| entry.name() == name) {
        entries.retain(|entry| entry.name() == name);
    } else {
        entries.retain(|entry| {
            entry.volume.id.to_string() == name || entry.volume.global_id == name || entry.info.name == name
        });
    }
    if entries.len() > 1 {
        let choice = |entry: &Entry| {
            let time = entry.deleted_ns().unwrap_or_default().to_rfc3339();
            format!("{} (deleted {}Z)", entry.volume.id, &time[..19])
        };
        let choices: Vec<String> = entries.iter().rev().take(CHOICES_MAX).map(choice).collect();
        let count = entries.len();
        let choices = choices.join(", ");
        return Err(Error::Refused(format!(
            "the trash has {count} volumes named {name}; give one by its id: {choices}"
        )));
    }
    entries.pop().ok_or_else(|| Error::NotFound(format!("the trash has no volume `{name}`; see `cairn volume trash`")))
}

/// Adds the snapshots and the state to each entry.
#[boxed]
pub async fn describe(local: &Local, entries: Vec<Entry>) -> Result<Vec<TrashedVolume>> {
    futures::stream::iter(entries).map(|entry| describe_one(local, entry)).buffered(LOOKUPS_MAX).try_collect().await
}

fn seconds_rounded_up(time: Duration) -> u64 {
    time.as_secs() + u64::from(time.subsec_nanos() > 0)
}

async fn describe_one(local: &Local, entry: Entry) -> Result<TrashedVolume> {
    let cluster = &local.cluster;
    let id = entry.info.volume;
    let snapshots = match cluster.snapshots(Some(id)).await {
        Err(error) if error.is_not_found() => Vec::new(),
        snapshots => snapshots?,
    };
    let protected = Protected::read(cluster, Some(id)).await?;
    let state = match table::get::<Mark>(cluster, purge_key(id)).await? {
        Some(_) => TrashState::Purging,
        None if snapshots.iter().any(|snapshot| protected.contains(snapshot)) => TrashState::Protected,
        None => TrashState::Kept,
    };
    let expires_at = entry.record.as_ref().map(|stored| stored.value.expires_ns).filter(|end| *end != Timestamp::MAX);
    Ok(TrashedVolume {
        id: id.0,
        name: entry.name().to_owned(),
        size: entry.info.size,
        allocated: entry.info.chunks.saturating_mul(entry.info.chunk_size),
        used: entry.volume.used,
        snapshots: snapshots.len() as u64,
        deleted_ns: entry.deleted_ns().map(Timestamp::as_nanos),
        expires_ns: expires_at.map(Timestamp::as_nanos),
        seconds_left: expires_at.map(|end| seconds_rounded_up(end.saturating_since(clock::wall()))),
        state,
        global_id: entry.volume.global_id,
        tags: entry.volume.tags,
    })
}
