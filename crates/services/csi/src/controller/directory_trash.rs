//! The trash of file volumes. Format: `docs/formats/csi.md`.
//!
//! The directory of a deleted claim is renamed to `.trash-EXPIRY-NAME`, and whoever moves it elsewhere has restored it.
//! Its record under that path is written before the rename. Only a directory with such a record is ever removed.

use super::Controller;
use crate::error::if_found;
use crate::{Result, names};
use cairn_admin::directories;
use cairn_records::csi::directories::{Owned, PREFIX, Trashed, key, trash_name, trash_prefix};
use cairn_service::Batch;
use cairn_types::{Duration, InodeId};
use cairn_wire::mds::{MdsRequest, RenameMode};

/// How often a controller looks for directories whose time is up.
pub(super) const EXPIRY_PERIOD: Duration = Duration::from_secs(600);

impl Controller {
    /// Moves a retired directory to the trash, unless it has snapshots that a user has taken.
    pub(super) async fn trash_directory(&self, path: &str, retention_seconds: u64) -> Result<()> {
        let snapshots = self.directory_snapshots(path).await?;
        if snapshots.iter().any(|snapshot| !names::is_automatic(&snapshot.name)) {
            return Ok(());
        }
        if let Some((above, name)) = path.rsplit_once('/')
            && if_found(directories::get(&self.local, path).await)?.is_some()
        {
            let now = self.local.clock().await?.creation_time();
            let new_name = trash_name(name, now + Duration::from_secs(retention_seconds));
            let trashed = format!("{above}/{new_name}");
            let Some(owned) = self.store.get::<Owned>(&key(path)).await? else { return Ok(()) };
            self.store.commit(Batch::new().put(key(&trashed), &owned.value)).await?;
            let parent = InodeId(directories::get(&self.local, &format!("{above}/")).await?.inode);
            let rename = MdsRequest::Rename {
                parent,
                name: name.into(),
                new_parent: parent,
                new_name: new_name.into(),
                mode: RenameMode::NoReplace,
            };
            self.local.cluster.call(rename).await?;
            tracing::info!("moved the directory {path} to {trashed}");
        }
        Ok(self.store.commit(Batch::new().delete(key(path))).await.map(drop)?)
    }

    /// Removes the directories whose time in the trash is up. One that fails does not stop the others.
    pub(super) async fn expire_directories(&self) -> Result<()> {
        let clock = self.local.clock().await?;
        let mut outcome = Ok(());
        for stored in self.store.list::<Owned>(PREFIX).await? {
            let path = &stored.key[PREFIX.len()..];
            let Some(trashed) = Trashed::parse(path).filter(|_| stored.value.deleted) else { continue };
            if !stored.value.is_recovered && clock.expiry_time().is_ok_and(|now| trashed.expiry <= now) {
                let removed = async {
                    self.reclaim_directory(&trashed.former_path).await?;
                    self.remove_directory(path).await
                };
                outcome = outcome.and(removed.await);
            }
        }
        outcome
    }

    /// Takes a directory back that was moved from the trash to its former path.
    pub(super) async fn reclaim_directory(&self, path: &str) -> Result<()> {
        let exists = async |path: &str| if_found(directories::get(&self.local, path).await).map(|it| it.is_some());
        let Some((parent, _)) = path.rsplit_once('/') else { return Ok(()) };
        if self.store.get::<Owned>(&key(path)).await?.is_some() || !exists(path).await? {
            return Ok(());
        }
        for stored in self.store.list::<Owned>(&trash_prefix(parent)).await? {
            let in_trash = &stored.key[PREFIX.len()..];
            if Trashed::parse(in_trash).is_some_and(|trashed| trashed.former_path == path) && !exists(in_trash).await? {
                let owned = Owned { deleted: false, is_recovered: false, ..stored.value };
                let batch = Batch::new().expect(key(path), 0).put(key(path), &owned).delete(&stored.key);
                return Ok(self.store.commit(batch).await.map(drop)?);
            }
        }
        Ok(())
    }
}
