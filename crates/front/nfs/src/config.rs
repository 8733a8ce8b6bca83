//! The exports of a cluster, and the operations that the command line and the API share.
//!
//! Operations fail with `MdsError::Invalid`, `NotFound` or `Exists` inside [`Error::Cluster`], or as
//! [`cairn_service::Store`] does.

use crate::export::ExportRecord;
use cairn_service::{Batch, Error, Handle, Stored};
use cairn_types::Network;
use cairn_wire::mds::{InodeKind, MdsError, MdsReply, MdsRequest};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The keys of all exports begin with this.
pub(crate) const PREFIX: &str = "nfs/exports/";
const PATH_SIZE_MAX: usize = 1000;
const NETWORKS_MAX: usize = 256;

/// A directory that NFS clients may mount.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[schema(as = NfsExport)]
pub struct Export {
    /// Identifies the export in the API.
    pub id: String,
    /// The directory, relative to the cluster's root.
    pub path: String,
    /// The networks of its clients. Without any, only loopback connections are accepted.
    pub networks: Vec<String>,
    /// Whether changes are refused.
    pub read_only: bool,
    /// Whether user and group 0 are mapped to 65534.
    pub root_squash: bool,
    /// Whether calls must come from a port below 1024.
    pub privileged_ports: bool,
}

/// The settings of an export.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = NewNfsExport)]
pub struct NewExport {
    /// An existing directory, relative to the cluster's root.
    pub path: String,
    /// Addresses or networks, such as `10.0.0.0/24`. Without any, only loopback connections are accepted.
    #[serde(default)]
    pub networks: Vec<String>,
    /// Refuses changes.
    #[serde(default)]
    pub read_only: bool,
    /// Maps user and group 0 to 65534. The default is true.
    pub root_squash: Option<bool>,
    /// Accepts calls only from ports below 1024. The default is true.
    pub privileged_ports: Option<bool>,
    /// Replaces the settings if the path is already exported. Clients stay mounted.
    #[serde(default)]
    pub replace: bool,
}

impl From<ExportRecord> for Export {
    fn from(record: ExportRecord) -> Self {
        let ExportRecord { read_only, root_squash, privileged_ports, .. } = record;
        let (id, networks) = (id_text(record.id), record.networks.into_iter().map(String::from).collect());
        Self { id, path: record.path, networks, read_only, root_squash, privileged_ports }
    }
}

fn id_text(id: u64) -> String {
    format!("{id:016x}")
}

fn invalid(text: String) -> Error {
    MdsError::Invalid(text).into()
}

/// The path without repeated or trailing slashes.
fn normalize(path: &str) -> Result<String, Error> {
    let names: Vec<&str> = path.split('/').filter(|name| !name.is_empty()).collect();
    if path.len() > PATH_SIZE_MAX {
        return Err(invalid(format!("the path of an export has at most {PATH_SIZE_MAX} bytes")));
    }
    if !path.starts_with('/') || path.contains(char::is_control) || names.iter().any(|it| matches!(*it, "." | "..")) {
        return Err(invalid(format!("{path:?} is not an absolute path without `.`, `..` and control characters")));
    }
    Ok(format!("/{}", names.join("/")))
}

/// Exports a directory.
///
/// # Errors
/// See the module.
pub async fn add(handle: &Handle, new: &NewExport) -> Result<Export, Error> {
    let path = normalize(&new.path)?;
    if new.networks.len() > NETWORKS_MAX {
        return Err(invalid(format!("an export has at most {NETWORKS_MAX} networks")));
    }
    let networks: Result<Vec<Network>, String> = new.networks.iter().cloned().map(Network::try_from).collect();
    let networks = networks.map_err(invalid)?;
    let root = match handle.call(MdsRequest::Resolve { path: path.clone().into_bytes() }).await {
        Ok(MdsReply::Attr(attr)) if attr.kind == InodeKind::Directory => attr.inode.0,
        Ok(_) => return Err(invalid(format!("{path} is not a directory"))),
        Err(error) if matches!(error.mds(), Some(MdsError::Posix(_))) => {
            return Err(MdsError::NotFound(format!("the directory {path} of the cluster")).into());
        }
        Err(error) => return Err(error),
    };
    let (store, key) = (handle.store(), format!("{PREFIX}{path}"));
    let old = store.get::<ExportRecord>(&key).await?;
    if old.is_some() && !new.replace {
        return Err(MdsError::Exists(format!("an export of {path}")).into());
    }
    let batch = Batch::new().expect(&key, old.as_ref().map_or(0, |old| old.revision));
    let kept = old.filter(|old| old.value.root == root).map(|old| (old.value.id, old.value.secret));
    let random = || (u64::from_le_bytes(cairn_env_real::random_bytes()), cairn_env_real::random_bytes());
    let (id, secret) = kept.unwrap_or_else(random);
    let (read_only, privileged_ports) = (new.read_only, new.privileged_ports.unwrap_or(true));
    let root_squash = new.root_squash.unwrap_or(true);
    let record = ExportRecord { id, path, root, secret, networks, read_only, root_squash, privileged_ports };
    store.commit(batch.put(key, &record)).await?;
    Ok(record.into())
}

/// All exports, by path.
///
/// # Errors
/// See the module.
pub async fn list(handle: &Handle) -> Result<Vec<Export>, Error> {
    Ok(handle.store().list::<ExportRecord>(PREFIX).await?.into_iter().map(|stored| stored.value.into()).collect())
}

/// Removes the export with this path or id. Its files are kept, and its file handles become stale.
///
/// # Errors
/// See the module.
pub async fn remove(handle: &Handle, name: &str) -> Result<(), Error> {
    let (store, path) = (handle.store(), normalize(name).ok());
    let is_named = |it: &Stored<ExportRecord>| path.as_ref() == Some(&it.value.path) || id_text(it.value.id) == name;
    let found = store.list::<ExportRecord>(PREFIX).await?.into_iter().find(is_named);
    let Stored { key, revision, .. } = found.ok_or_else(|| MdsError::NotFound(format!("the export {name:?}")))?;
    store.commit(Batch::new().expect(&key, revision).delete(key)).await.map(drop)
}
