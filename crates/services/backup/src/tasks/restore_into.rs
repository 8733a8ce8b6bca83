//! Makes a backup a snapshot of an existing volume. It arrives over a temporary snapshot of the present.

use super::Attempt;
use crate::format::{BackupId, Manifest};
use crate::{Error, Result, keys};
use cairn_admin::access::Scope;
use cairn_admin::arrivals::{self, Origin, Place, State};
use cairn_admin::{Local, snapshots};
use cairn_types::{LayerId, VolumeId};
use cairn_wire::mds::layers::{ChainOf, SnapshotInfo};
use serde::{Deserialize, Serialize};
use std::time::Duration;

const POLL_EVERY: Duration = Duration::from_millis(250);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Restore {
    pub backup: BackupId,
    pub volume: u64,
    pub snapshot: String,
    /// The job ends as soon as the snapshot can be read.
    pub is_live: bool,
}

async fn find(local: &Local, volume: u64, name: &str) -> cairn_admin::Result<Option<SnapshotInfo>> {
    match local.cluster.snapshot_of(VolumeId(volume), name).await {
        Err(error) if error.is_not_found() => Ok(None),
        found => Ok(Some(found?)),
    }
}

impl Restore {
    /// `name` is `VOLUME@SNAPSHOT`.
    pub async fn new(local: &Local, backup: &Manifest, name: &str, is_live: bool) -> cairn_admin::Result<Self> {
        let (volume_name, snapshot) = name.split_once('@').expect("the request has added it");
        let volume = local.cluster.volume(volume_name).await?.volume;
        cairn_admin::volumes::check_not_internal(volume_name, "restored into")?;
        cairn_wire::mds::layers::check_snapshot_name(snapshot)?;
        if find(local, volume.0, snapshot).await?.is_some() {
            return Err(cairn_admin::Error::Exists(format!(
                "snapshot {name} exists; name another, as {volume_name}@NEW"
            )));
        }
        if backup.settings.encryption_key.is_some()
            && local.cluster.encryption(ChainOf::Volume(volume)).await?.is_none()
        {
            let text = "the backup is of an encrypted volume, and this one is not encrypted";
            return Err(cairn_admin::Error::Refused(text.to_owned()));
        }
        Ok(Self { backup: backup.id.clone(), volume: volume.0, snapshot: snapshot.to_owned(), is_live })
    }
}

fn base_name(attempt: &Attempt) -> String {
    attempt.unique_name("before-restore")
}

async fn delete(local: &Local, volume: u64, name: &str) -> Result<()> {
    let Some(snapshot) = find(local, volume, name).await? else { return Ok(()) };
    Ok(local.cluster.delete_snapshot(snapshot.layer).await?)
}

/// The checkpoint is the layer of the base, and is stored before the snapshot is made.
async fn own_snapshot(attempt: &Attempt, task: &Restore) -> Result<Option<SnapshotInfo>> {
    let Some(base) = attempt.checkpoint::<u64>() else { return Ok(None) };
    let Some(snapshot) = find(&attempt.local, task.volume, &task.snapshot).await? else { return Ok(None) };
    let chain = attempt.local.cluster.chain(ChainOf::Layer(snapshot.layer)).await?;
    Ok((chain.layers[0].parent == Some(LayerId(base))).then_some(snapshot))
}

async fn begin(attempt: &Attempt, task: &Restore) -> Result<LayerId> {
    let local = &attempt.local;
    let volume = VolumeId(task.volume);
    let repository = attempt.repository().await?;
    let manifest = repository.manifest(&task.backup).await?;
    keys::objects_of(local, &repository.storage, &manifest, 0).await?;
    let base = match find(local, task.volume, &base_name(attempt)).await? {
        Some(base) => snapshots::finish(&local.cluster, &base).await.map(|()| base)?,
        None if attempt.checkpoint::<u64>().is_some() => {
            return Err(Error::refused("its snapshot was deleted or renamed"));
        }
        None => snapshots::create(&local.cluster, &Scope::default(), &[task.volume.to_string()], &base_name(attempt))
            .await?
            .remove(0),
    };
    attempt.save(0, manifest.data_size, &base.layer.0).await?;
    let place = Place::Beside(base.layer, task.snapshot.clone());
    Ok(local.cluster.begin_arrival(volume, place, manifest.size, plan(attempt, &task.backup)).await?)
}

pub(super) fn plan(attempt: &Attempt, backup: &BackupId) -> arrivals::Plan {
    Origin::Backup { target: attempt.job.target.clone(), backup: backup.path() }.plan(attempt.job.bandwidth_limit)
}

/// Ends the job while a layer goes on arriving.
pub(super) async fn hand_over(attempt: &Attempt, layer: LayerId) -> Result<()> {
    let cluster = &attempt.local.cluster;
    arrivals::wait_until_served(cluster, layer).await.map_err(|error| Error::Waiting(error.to_string()))?;
    attempt.remark("it is usable, and `cairn arrival list` shows the rest of the copy".to_owned());
    Ok(())
}

pub(super) async fn run(attempt: &Attempt, task: &Restore) -> Result<()> {
    let local = &attempt.local;
    let layer = match own_snapshot(attempt, task).await? {
        Some(snapshot) => snapshot.layer,
        None => begin(attempt, task).await?,
    };
    delete(local, task.volume, &base_name(attempt)).await?;
    if task.is_live {
        return hand_over(attempt, layer).await;
    }
    let checkpoint = attempt.checkpoint::<u64>();
    let total = attempt.progress.borrow().total;
    while let Some(arrival) = arrivals::get(&local.cluster, layer).await?.as_ref().map(arrivals::Arrival::from) {
        match arrival.state {
            State::GivenUp => return Err(Error::refused("its arrival was given up")),
            State::Waiting => return Err(Error::Waiting(arrival.error.unwrap_or_default())),
            State::Copying if attempt.is_checkpoint_due() => {
                attempt.save(arrival.done_bytes, total, &checkpoint).await?
            }
            State::Copying => tokio::time::sleep(POLL_EVERY).await,
        }
    }
    arrivals::check_whole(&crate::store(local), layer).await?;
    local.cluster.chain(ChainOf::Layer(layer)).await?;
    attempt.save(total, total, &checkpoint).await
}

pub(super) async fn abandon(attempt: &Attempt, task: &Restore) -> Result<()> {
    if let Some(snapshot) = own_snapshot(attempt, task).await? {
        attempt.local.cluster.delete_snapshot(snapshot.layer).await?;
    }
    delete(&attempt.local, task.volume, &base_name(attempt)).await
}
