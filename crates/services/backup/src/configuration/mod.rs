//! Backups of the cluster's configuration. Format: `docs/formats/backup.md`. [`crate::site`] restores them.
//!
//! They hold secrets, so only a target with a key gets them. Each is one object below the id of its cluster, and a
//! cluster writes and deletes only its own. So a new cluster cannot displace those of a lost one.

pub(crate) mod document;
mod duty;
pub(crate) mod file;
pub(crate) mod projects;
pub(crate) mod records;
pub(crate) mod root;
mod status;

pub(crate) use duty::run;
pub use file::Header;
pub use status::{Failure, Status, statuses};
pub(crate) use status::{deadlines, forget, record_failure};

use crate::format::Series;
use crate::requests::whole_millis;
use crate::storage::Storage;
use crate::targets::{self, BackupTarget};
use crate::{Error, Result, keys};
use cairn_admin::Local;
use cairn_export::keys::MasterKey;
use cairn_macros::boxed;
use cairn_policy::Retention;
use cairn_types::Timestamp;
use document::Configuration;
use file::ConfigurationId;
use serde::Serialize;
use std::time::Duration;
use utoipa::ToSchema;

pub(crate) const GONE: &str = "the backup of the configuration is gone";
const KEEP: Retention = Retention { last: 10, hourly: 24, daily: 30, weekly: 0, monthly: 12 };

/// A backup of the configuration.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct ConfigurationBackup {
    /// Names the backup within its target.
    pub id: String,
    /// The id of the cluster that made it.
    pub cluster_id: String,
    /// This cluster made it.
    pub own: bool,
    /// When it was made, in nanoseconds since 1970.
    pub created_ns: u64,
}

impl ConfigurationBackup {
    pub(crate) fn of(local: &Local, id: &ConfigurationId) -> Self {
        Self {
            id: id.to_string(),
            cluster_id: id.cluster.clone(),
            own: id.cluster == own_cluster(local),
            created_ns: id.time_ns.as_nanos(),
        }
    }
}

pub(crate) fn own_cluster(local: &Local) -> String {
    Series::own(local, Series::METADATA).cluster
}

pub(crate) fn needs_key(target: &str) -> cairn_admin::Error {
    cairn_admin::Error::Refused(format!("the configuration holds secrets, so target {target} needs a key for it"))
}

/// The backups of all clusters on a target, oldest first.
#[boxed]
pub async fn list(local: &Local, target: &str) -> cairn_admin::Result<Vec<ConfigurationBackup>> {
    let storage = targets::open(&crate::store(local), target).await?.storage;
    Ok(file::ids(&storage).await?.iter().map(|id| ConfigurationBackup::of(local, id)).collect())
}

/// True if a target no longer has the backup that was last confirmed there.
pub(crate) async fn is_gone(store: &cairn_service::Store, storage: &Storage, target: &str) -> Result<bool> {
    let Some(confirmed) = status::read(store, target).await?.backup else { return Ok(false) };
    Ok(file::ids(storage).await?.iter().all(|id| id.to_string() != confirmed))
}

/// Backs up the configuration from this host, unless the target has it as it is now. Returns the backup that holds it.
#[boxed]
pub async fn save(local: &Local, target: &str) -> cairn_admin::Result<ConfigurationBackup> {
    let target = targets::get(&crate::store(local), Some(target)).await?;
    let configuration = Box::pin(Configuration::collect(local, &target.name)).await?;
    let id = Box::pin(ensure_stored(local, &target, &configuration)).await?;
    Ok(ConfigurationBackup::of(local, &id))
}

async fn ensure_stored(local: &Local, target: &BackupTarget, configuration: &Configuration) -> Result<ConfigurationId> {
    let key_name = target.encryption_key.as_ref().ok_or_else(|| needs_key(&target.name))?;
    let clock = local.clock().await?;
    if clock.status().is_recovery_hold {
        let why = "the recovery hold is on, and recovered metadata may have older settings than the target";
        return Err(Error::Waiting(why.to_owned()));
    }
    let store = crate::store(local);
    let key = cairn_admin::keys::find(local, key_name).await?;
    let master = key.open(&local.client).await?;
    let storage = targets::open(&store, &target.name).await?.storage;
    targets::check_is_outside(local, &storage).await?;
    keys::publish_to(local, &target.name, &storage, &Series::own(local, Series::METADATA), &key.id).await?;
    let cluster = own_cluster(local);
    let mut own = file::ids(&storage).await?;
    own.retain(|id| id.cluster == cluster);
    let id = match own.last() {
        Some(newest) if holds(&storage, newest, &master, configuration).await? => newest.clone(),
        newest => {
            // The order of the names must be that of the backups, also after a clock that was ahead.
            let earliest = newest.map_or(Timestamp::EPOCH, |id| id.time_ns + Duration::from_millis(1));
            let now = clock.present_time();
            let time = earliest.max(whole_millis(now));
            let id = ConfigurationId { time_ns: time, cluster };
            let header = Header::new(cairn_admin::cluster::stat(&local.client).await?.name, key.id);
            storage.put(id.path(), file::seal(&id, &header, &master, configuration)?).await?;
            own.push(id.clone());
            id
        }
    };
    status::record_success(&store, &target.name, &id, clock.present_time()).await?;
    expire(local, &storage, own).await?;
    Ok(id)
}

/// `own` are the backups of this cluster, oldest first.
async fn expire(local: &Local, storage: &Storage, own: Vec<ConfigurationId>) -> Result<()> {
    let series = Series::own(local, Series::METADATA);
    let mut expired =
        Vec::from_iter(KEEP.expired(None, own, |id| id.time_ns).iter().map(|id| series.backup(id.time_ns)));
    let clock = local.clock().await?;
    if expired.is_empty() || !clock.allows_expiry("the retention of the configuration") {
        return Ok(());
    }
    crate::recovered::spare(&crate::store(local), &mut expired, clock.present_time()).await?;
    for old in expired {
        storage.delete(ConfigurationId { time_ns: old.time_ns, cluster: old.series.cluster }.path()).await?;
    }
    Ok(())
}

/// A backup that is damaged, or has another key, does not count.
async fn holds(storage: &Storage, id: &ConfigurationId, key: &MasterKey, wanted: &Configuration) -> Result<bool> {
    match file::Sealed::read(storage, id).await.and_then(|sealed| sealed.open(key)) {
        Err(Error::Damaged(why)) => {
            tracing::warn!("the configuration is backed up again: {why}");
            Ok(false)
        }
        stored => Ok(stored? == *wanted),
    }
}
