//! Notices: what streams are told about a change. A notice names the thing, and the subscriber reads its state.

use super::{CachedVolume, Volumes};
use cairn_admin::{Local, snapshot_protection, trash};
use cairn_service::Change;
use cairn_types::VolumeId;
use cairn_wire::mds::jobs::JobKind;
use futures::{StreamExt, TryStreamExt};
use serde_json::json;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The topics of the event stream.
pub const TOPICS: [&str; 12] = [
    "cluster",
    "servers",
    "clients",
    "volumes",
    "snapshots",
    "templates",
    "jobs",
    "events",
    "config",
    "alerts",
    "users",
    "exports",
];

/// The topic of each prefix of the services' table. Other keys are not announced.
const KEY_TOPICS: [(&str, &str); 8] = [
    ("alerts/", "alerts"),
    ("users/", "users"),
    ("sso/", "users"),
    ("tokens/", "users"),
    ("iscsi/", "exports"),
    ("nvme/", "exports"),
    ("nfs/", "exports"),
    ("attachments/", "exports"),
];

/// Requests to the metadata servers in flight while changes are looked up.
pub(super) const LOOKUPS_MAX: usize = 64;

pub struct Notice {
    /// The log index of its command.
    pub index: u64,
    pub topic: &'static str,
    /// The payload as JSON text.
    pub data: String,
    /// The volume that it is about.
    pub volume: Option<VolumeId>,
    /// That volume after and before the change, as far as it is known.
    pub states: [Option<Arc<CachedVolume>>; 2],
}

/// What one step of the feed has brought.
pub enum Notices {
    /// Changes, by log index.
    Changes(Vec<Notice>),
    /// The summary of the cluster differs. That has no log index.
    Summary,
    /// Changes up to this position were missed.
    Missed(u64),
}

/// Each distinct change with the index of its last occurrence.
pub type Distinct = BTreeMap<Change, u64>;

/// The volume of each flatten or seal job among the changes.
pub async fn job_volumes(local: &Local, changes: &Distinct) -> cairn_admin::Result<BTreeMap<u64, VolumeId>> {
    let ids = changes.keys().filter_map(|change| if let Change::Job(id) = change { Some(*id) } else { None });
    let volume_of = async |id| match local.cluster.job(id).await.map(|job| job.kind) {
        Ok(JobKind::Flatten { volume } | JobKind::Seal { volume, .. }) => Ok(Some((id, volume))),
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(None),
    };
    let found: Vec<_> = futures::stream::iter(ids).map(volume_of).buffer_unordered(LOOKUPS_MAX).try_collect().await?;
    Ok(found.into_iter().flatten().collect())
}

/// The notices for changes that are applied to `volumes`. `before` has the earlier state of the volumes that changed.
pub fn notices(
    changes: &Distinct,
    volumes: &Volumes,
    before: &BTreeMap<VolumeId, Arc<CachedVolume>>,
    jobs: &BTreeMap<u64, VolumeId>,
) -> Vec<Notice> {
    let states = |id: VolumeId| [volumes.get(id).cloned(), before.get(&id).cloned()];
    // A volume that has just entered the trash is announced under the name that it had.
    let name = |id: VolumeId| {
        states(id).into_iter().flatten().min_by_key(|it| trash::contains(&it.info)).map(|it| it.info.name.clone())
    };
    let notice = |(change, index): (&Change, &u64)| {
        let (topic, volume, data) = match change {
            Change::Volume(id) if volumes.internal == Some(*id) => return None,
            Change::Volume(id) => {
                let is_deleted = volumes.get(*id).is_none_or(|it| trash::contains(&it.info));
                ("volumes", Some(*id), json!({"id": id.0, "name": name(*id), "deleted": is_deleted}))
            }
            Change::Snapshots(id) => ("snapshots", Some(*id), json!({"volume_id": id.0, "volume": name(*id)})),
            Change::Job(id) => ("jobs", jobs.get(id).copied(), json!({"id": id})),
            Change::Templates => ("templates", None, json!({})),
            Change::Event(number) => ("events", None, json!({"number": number})),
            Change::Key(key) if snapshot_protection::volume_of(key).is_some() => {
                let id = snapshot_protection::volume_of(key)?;
                ("snapshots", Some(id), json!({"volume_id": id.0, "volume": name(id)}))
            }
            Change::Key(key) => (KEY_TOPICS.iter().find(|(prefix, _)| key.starts_with(prefix))?.1, None, json!({})),
            Change::Servers => ("servers", None, json!({})),
            Change::Clients => ("clients", None, json!({})),
            Change::Config => ("config", None, json!({})),
            Change::Encoded(_) => return None,
        };
        Some(Notice {
            index: *index,
            topic,
            data: data.to_string(),
            volume,
            states: volume.map(states).unwrap_or_default(),
        })
    };
    let mut all: Vec<Notice> = changes.iter().filter_map(notice).collect();
    all.sort_by_key(|notice| notice.index);
    all
}
