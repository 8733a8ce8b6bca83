//! The record of a transfer, by which its temporary volumes and its snapshot are found after a crash.
//!
//! `images/ID` is written before they are made, and the ephemeral `images/ID/running` exists while the process lives.

use crate::access::new_id;
use crate::locks::Mark;
use crate::{Error, Local, Result, volumes};
use cairn_macros::boxed;
pub use cairn_records::volumes::EXPORT_PREFIX as SNAPSHOT_PREFIX;
use cairn_service::{Batch, Handle, Record, Store};
use cairn_types::VolumeId;
use serde::{Deserialize, Serialize};

const PREFIX: &str = "images/";
const RUNNING: &str = "/running";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct TransferRecord {
    /// The volume that is exported; absent for an import.
    #[serde(default)]
    volume: Option<u64>,
}

impl Record for TransferRecord {}

/// An import or an export that has begun.
pub(super) struct Transfer {
    local: Local,
    store: Store,
    id: String,
    exported: Option<VolumeId>,
}

impl Transfer {
    /// Records a transfer, after removing what earlier ones have left.
    pub(super) async fn begin(local: &Local, exported: Option<VolumeId>) -> Result<Self> {
        // A failure to clean up after other transfers must not fail this one.
        let _ = sweep(local).await;
        let transfer = Self { local: local.clone(), store: store_of(local), id: new_id(), exported };
        let batch = Batch::new().put(transfer.key(), &TransferRecord { volume: exported.map(|volume| volume.0) });
        transfer.store.commit(batch.put_ephemeral(transfer.key() + RUNNING, &Mark {})).await?;
        Ok(transfer)
    }

    fn key(&self) -> String {
        format!("{PREFIX}{}", self.id)
    }

    /// The name of the volume until it is complete. Policies and replication skip names that start with `.incoming-`.
    pub(super) fn volume_name(&self) -> String {
        format!(".incoming-import-{}", self.id)
    }

    /// The name of the volume that holds a qcow2 file which arrived as a stream.
    pub(super) fn spool_name(&self) -> String {
        format!(".incoming-upload-{}", self.id)
    }

    pub(super) fn snapshot_name(&self) -> String {
        format!("{SNAPSHOT_PREFIX}{}", self.id)
    }

    /// Fails if the session has ended meanwhile, because a sweep may then be deleting the volume.
    pub(super) async fn check_running(&self) -> Result<()> {
        let running = self.store.get::<Mark>(&(self.key() + RUNNING)).await?;
        running.map(drop).ok_or_else(|| Error::Refused("the session with the cluster was lost; try again".to_owned()))
    }

    /// Removes what is temporary. If that fails, a later sweep does it.
    pub(super) async fn end(self) {
        if self.remove().await.is_err() {
            let _ = self.store.commit(Batch::new().delete(self.key() + RUNNING)).await;
        }
    }

    async fn remove(&self) -> Result<()> {
        match self.exported {
            Some(volume) => ignore_not_found(self.remove_snapshot(volume).await)?,
            None => {
                ignore_not_found(self.remove_volume(&self.volume_name()).await)?;
                ignore_not_found(self.remove_volume(&self.spool_name()).await)?;
            }
        }
        self.store.commit(Batch::new().delete(self.key()).delete(self.key() + RUNNING)).await?;
        Ok(())
    }

    async fn remove_snapshot(&self, volume: VolumeId) -> Result<()> {
        let cluster = &self.local.cluster;
        let snapshot = cluster.snapshot_of(volume, &self.snapshot_name()).await?;
        crate::snapshots::finish(cluster, &snapshot).await?;
        Ok(cluster.delete_snapshot(snapshot.layer).await?)
    }

    async fn remove_volume(&self, name: &str) -> Result<()> {
        let info = self.local.cluster.volume(name).await?;
        volumes::remove(&self.local, &info, &self.local.cluster.snapshots(Some(info.volume)).await?).await
    }
}

fn store_of(local: &Local) -> Store {
    Handle::attach(&local.client, &local.cluster).store()
}

fn ignore_not_found(outcome: Result<()>) -> Result<()> {
    outcome.or_else(|error| if error.is_not_found() { Ok(()) } else { Err(error) })
}

/// True for the key of a record that makes [`sweep`] remove something.
pub fn is_record(key: &str) -> bool {
    key.starts_with(PREFIX) && !key.ends_with(RUNNING)
}

/// Removes the temporary volumes and snapshots of the transfers whose process has died.
#[boxed]
pub async fn sweep(local: &Local) -> Result<()> {
    let records = crate::table::list::<TransferRecord>(&local.cluster, PREFIX).await?;
    let mut outcome = Ok(());
    for (key, record) in records.iter().filter(|(key, _)| is_record(key)) {
        // A listing is not atomic, so the mark is read again separately.
        if crate::table::get::<Mark>(&local.cluster, format!("{key}{RUNNING}")).await?.is_none() {
            let id = key[PREFIX.len()..].to_owned();
            let exported = record.volume.map(VolumeId);
            outcome =
                outcome.and(Transfer { local: local.clone(), store: store_of(local), id, exported }.remove().await);
        }
    }
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_transfers_are_read() {
        for (stored, volume) in [(r#"{"volume":7}"#, Some(7)), (r#"{"volume":null}"#, None), ("{}", None)] {
            assert_eq!(serde_json::from_str::<TransferRecord>(stored).unwrap(), TransferRecord { volume });
        }
    }
}
