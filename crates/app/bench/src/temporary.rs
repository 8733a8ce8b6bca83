//! The volumes and directories that a run makes in a user's cluster.

use super::interrupt::SignalDelay;
use super::suite;
use anyhow::{Context, Result};
use cairn_client::LocalClient;
use cairn_command::context::Context as Cluster;
use cairn_wire::mds::{MdsRequest, VolumeOptions};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// What has been created and not yet deleted.
#[derive(Default)]
pub struct Temporaries {
    volumes: RefCell<BTreeSet<String>>,
    directories: RefCell<Vec<PathBuf>>,
}

impl Temporaries {
    /// Runs `work`, and deletes what it leaves, also when it fails or is interrupted.
    pub fn scope<T>(cluster: &Cluster, work: impl FnOnce(&Self) -> Result<T>) -> Result<T> {
        let delay = SignalDelay::begin();
        let temporaries = Self::default();
        let outcome = work(&temporaries);
        let deleted = temporaries.delete_all(cluster);
        delay.end(&deleted);
        outcome.and_then(|outcome| deleted.map(|()| outcome))
    }

    pub async fn create_volume(
        &self,
        client: &LocalClient,
        name: &str,
        size: u64,
        options: VolumeOptions,
    ) -> Result<()> {
        let request = MdsRequest::VolumeCreate { name: name.to_owned(), size, options };
        client.call(request).await.with_context(|| format!("create volume {name}"))?;
        self.volumes.borrow_mut().insert(name.to_owned());
        Ok(())
    }

    /// Fails if the directory exists, since all that is in it will be deleted.
    pub fn create_dir(&self, path: &Path) -> Result<()> {
        std::fs::create_dir(path).with_context(|| format!("create {}", path.display()))?;
        self.directories.borrow_mut().push(path.to_owned());
        Ok(())
    }

    pub async fn delete_volumes(&self, client: &LocalClient) -> Result<()> {
        let names = self.volumes.borrow().clone();
        for name in names {
            suite::delete_volume(client, &name).await.with_context(|| format!("delete volume {name}"))?;
            self.volumes.borrow_mut().remove(&name);
        }
        Ok(())
    }

    fn delete_all(self, cluster: &Cluster) -> Result<()> {
        cluster.block_on(async |client| self.delete_volumes(&client).await)?;
        // Removing the files takes a minute, and this cluster is about to be deleted.
        if suite::is_in_own_quickstart() {
            return Ok(());
        }
        for path in self.directories.take() {
            std::fs::remove_dir_all(&path).with_context(|| format!("remove {}", path.display()))?;
        }
        Ok(())
    }
}
