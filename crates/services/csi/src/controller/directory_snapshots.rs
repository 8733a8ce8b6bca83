//! The snapshots of file volumes, and the restore of one as a new volume.

use super::Controller;
use super::snapshots::described;
use crate::error::if_found;
use crate::proto::Snapshot;
use crate::{Error, Result, names};
use cairn_admin::directory_snapshots::{self, DirectorySnapshot, RestoreRequest};
use cairn_types::{InodeId, Timestamp};
use cairn_wire::mds::directory_snapshots::SnapshotId;
use tonic::Code;

impl Controller {
    /// None if `path` leads to no directory.
    pub(super) async fn directory_snapshots(&self, path: &str) -> Result<Vec<DirectorySnapshot>> {
        match directory_snapshots::list(&self.local, Some(path)).await {
            Err(cairn_admin::Error::NotFound(_) | cairn_admin::Error::Invalid(_)) => Ok(Vec::new()),
            all => Ok(all?),
        }
    }

    async fn directory_snapshot(&self, path: &str, name: &str) -> Result<Option<DirectorySnapshot>> {
        Ok(self.directory_snapshots(path).await?.into_iter().find(|snapshot| snapshot.name == name))
    }

    /// Takes a snapshot of the file volume `volume` at `path`, unless it has one of that name.
    pub(super) async fn take_directory_snapshot(&self, volume: &str, path: &str, name: &str) -> Result<Snapshot> {
        self.directory(path).await?;
        if self.directory_snapshot(path, name).await?.is_none() {
            match directory_snapshots::create(&self.local, path, name).await {
                Ok(_) => tracing::info!("took snapshot {name} of the directory {path}"),
                // Another controller was faster.
                Err(cairn_admin::Error::Exists(_)) => {}
                Err(error) => return Err(error.into()),
            }
            // A deletion that has begun meanwhile may have removed files before the instant.
            if self.is_directory_retired(path).await? {
                self.remove_directory_snapshot(path, name).await?;
                self.delete_directory_if_retired(path).await?;
                return Err(Error::new(Code::NotFound, format!("volume {volume} was deleted meanwhile")));
            }
        }
        let gone = || Error::new(Code::Aborted, format!("snapshot {name} was deleted meanwhile"));
        let taken = self.directory_snapshot(path, name).await?.ok_or_else(gone)?;
        Ok(described(
            volume,
            name,
            Timestamp::from_nanos(taken.created_ns),
            self.restore_size(&format!("{volume}@{name}")).await?,
        ))
    }

    /// Deletes a snapshot, if it exists.
    pub(super) async fn remove_directory_snapshot(&self, path: &str, name: &str) -> Result<()> {
        if let Some(snapshot) = self.directory_snapshot(path, name).await? {
            if_found(directory_snapshots::delete(&self.local, snapshot.id).await)?;
            tracing::info!("deleted snapshot {name} of the directory {path}");
        }
        Ok(())
    }

    /// The least size in bytes of a volume that is restored from the snapshot of a file volume with this id; 0 if it is
    /// unknown. It is the quota at the time of the snapshot if the driver has taken that, and else the present one.
    pub(super) async fn restore_size(&self, id: &str) -> Result<u64> {
        let Some((path, _)) = names::directory_snapshot(id) else { return Ok(0) };
        if let Some(size) = self.owner_of(id).await?.and_then(|owner| owner.size) {
            return Ok(size);
        }
        let directory = if_found(cairn_admin::directories::get(&self.local, path).await)?;
        Ok(directory.and_then(|directory| directory.quota?.quota_bytes).unwrap_or(0))
    }

    /// The snapshot with this id, for a new volume whose class or parent asks for the encryption key with the id `key`.
    pub(super) async fn restore_source(&self, id: &str, key: Option<&str>) -> Result<DirectorySnapshot> {
        let missing = || Error::new(Code::NotFound, format!("snapshot `{id}` does not exist"));
        let (path, name) = names::directory_snapshot(id).ok_or_else(missing)?;
        let snapshot = self.directory_snapshot(path, name).await?.ok_or_else(missing)?;
        let root = self.local.cluster.snapshot_node(SnapshotId(snapshot.id), InodeId(snapshot.inode)).await?;
        match key {
            Some(key) if root.key.is_none_or(|own| own.to_string() != key) => {
                Err(Error::invalid(format!("a clone is encrypted as its source is, and that does not have key {key}")))
            }
            _ => Ok(snapshot),
        }
    }

    /// Makes the directory `path` from a snapshot. It gets that name when it is complete.
    pub(super) async fn restore_directory(&self, snapshot: &DirectorySnapshot, path: &str) -> Result<()> {
        let request = RestoreRequest { snapshot, file: &[], to: Some(path), overwrite: false };
        self.check_not_restoring(request, path).await?;
        match Box::pin(directory_snapshots::restore(&self.local, request, std::future::pending())).await {
            Ok(done) => tracing::info!("restored {} files and directories to {path}", done.restored),
            // Another controller was faster.
            Err(cairn_admin::Error::Exists(_)) if if_found(self.directory(path).await)?.is_some() => {}
            Err(error) => {
                self.check_not_restoring(request, path).await?;
                return Err(error.into());
            }
        }
        Ok(())
    }

    /// After any other code, Kubernetes may forget a volume that another controller is still making.
    async fn check_not_restoring(&self, request: RestoreRequest<'_>, path: &str) -> Result<()> {
        if directory_snapshots::is_restoring(&self.local, request).await? {
            return Err(Error::new(Code::Aborted, format!("an earlier restore to {path} has not ended yet")));
        }
        Ok(())
    }
}
