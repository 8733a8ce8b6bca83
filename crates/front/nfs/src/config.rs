//! The exports of a cluster, and the operations that the command line and the API share.
//!
//! Operations fail with `MdsError::Invalid`, `NotFound` or `Exists` inside [`Error::Cluster`], or as
//! [`cairn_service::Store`] does.

use crate::export::{ExportRecord, Numbering};
use crate::location;
use cairn_service::{Batch, Error, Handle, Stored};
use cairn_types::Network;
use cairn_wire::mds::{InodeKind, MdsError, ask};
use futures::future::BoxFuture;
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

/// A change of an export. What is absent stays as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = NfsExportChange)]
pub struct ExportChange {
    /// Replaces its networks. Without any, only loopback connections are accepted.
    pub networks: Option<Vec<String>>,
    /// Refuses changes.
    pub read_only: Option<bool>,
    /// Maps user and group 0 to 65534.
    pub root_squash: Option<bool>,
    /// Accepts calls only from ports below 1024.
    pub privileged_ports: Option<bool>,
}

impl From<ExportRecord> for Export {
    fn from(record: ExportRecord) -> Self {
        let ExportRecord { read_only, root_squash, privileged_ports, .. } = record;
        let id = id_text(record.id);
        let networks = record.networks.into_iter().map(String::from).collect();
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
    if !path.starts_with('/') || path.contains(char::is_control) || names.iter().any(|name| matches!(*name, "." | ".."))
    {
        return Err(invalid(format!("{path:?} is not an absolute path without `.`, `..` and control characters")));
    }
    Ok(format!("/{}", names.join("/")))
}

/// Exports a directory.
///
/// # Errors
/// See the module.
pub fn add<'a>(handle: &'a Handle, new: &'a NewExport) -> BoxFuture<'a, Result<Export, Error>> {
    Box::pin(async move {
        let path = normalize(&new.path)?;
        if new.networks.len() > NETWORKS_MAX {
            return Err(invalid(format!("an export has at most {NETWORKS_MAX} networks")));
        }
        let parse = |text: &String| Network::try_from(text.clone()).map_err(invalid);
        let networks = new.networks.iter().map(parse).collect::<Result<Vec<Network>, Error>>()?;
        let root = match handle.ask(ask::Resolve { path: path.clone().into_bytes() }).await {
            Ok(attr) if attr.kind == InodeKind::Directory => attr.inode.0,
            Ok(_) => return Err(invalid(format!("{path} is not a directory"))),
            Err(error) if matches!(error.mds(), Some(MdsError::Posix(_))) => {
                return Err(MdsError::NotFound(format!("the directory {path} of the cluster")).into());
            }
            Err(error) => return Err(error),
        };
        let store = handle.store();
        let all = store.list::<ExportRecord>(PREFIX).await?;
        if !new.replace && all.iter().any(|stored| stored.value.root == root) {
            return Err(MdsError::Exists(format!("an export of {path}")).into());
        }
        let mut record = ExportRecord {
            id: u64::from_le_bytes(cairn_env_real::random_bytes()),
            path,
            root,
            secret: cairn_env_real::random_bytes(),
            networks,
            read_only: new.read_only,
            root_squash: new.root_squash.unwrap_or(true),
            privileged_ports: new.privileged_ports.unwrap_or(true),
            numbering: Numbering::Stable,
        };
        let key = format!("{PREFIX}{}", record.path);
        let occupant = all.iter().find(|stored| stored.key == key);
        let mut batch = Batch::new().expect(&key, occupant.map_or(0, |stored| stored.revision));
        // The export of a directory that had this path before moves aside, unless that directory was deleted.
        if let Some(Stored { value: other, .. }) = occupant.filter(|stored| stored.value.root != root)
            && let Some(path) = location::paths_of(handle, vec![other.clone()]).await?.remove(0)
        {
            batch = batch.put(format!("{PREFIX}{}", id_text(other.id)), &ExportRecord { path, ..other.clone() });
        }
        let mut existing: Vec<_> = all.iter().filter(|stored| stored.value.root == root).collect();
        if !existing.is_empty() {
            let kept = existing.remove(existing.iter().position(|stored| stored.key == key).unwrap_or(0));
            record.id = kept.value.id;
            record.secret = kept.value.secret;
            if kept.key != key {
                batch = batch.expect(&kept.key, kept.revision).delete(&kept.key);
            }
        }
        // Release 0.4 could export a renamed directory twice. The clients of both get the new settings.
        for twin in existing {
            let changed = ExportRecord { id: twin.value.id, secret: twin.value.secret, ..record.clone() };
            batch = batch.expect(&twin.key, twin.revision).put(&twin.key, &changed);
        }
        store.commit(batch.put(key, &record)).await?;
        Ok(record.into())
    })
}

/// Changes the export with this path or id. Clients stay mounted.
///
/// # Errors
/// See the module.
pub fn set<'a>(handle: &'a Handle, name: &'a str, change: ExportChange) -> BoxFuture<'a, Result<Export, Error>> {
    Box::pin(async move {
        let path = normalize(name).ok();
        let old = list(handle).await?.into_iter().find(|it| path.as_ref() == Some(&it.path) || it.id == name);
        let old = old.ok_or_else(|| MdsError::NotFound(format!("the export {name:?}")))?;
        let new = NewExport {
            path: old.path,
            networks: change.networks.unwrap_or(old.networks),
            read_only: change.read_only.unwrap_or(old.read_only),
            root_squash: change.root_squash.or(Some(old.root_squash)),
            privileged_ports: change.privileged_ports.or(Some(old.privileged_ports)),
            replace: true,
        };
        add(handle, &new).await
    })
}

#[derive(Default)]
struct Located {
    /// With their present paths, and in that order.
    live: Vec<Stored<ExportRecord>>,
    orphaned: Vec<Stored<ExportRecord>>,
}

async fn locate(handle: &Handle) -> Result<Located, Error> {
    let all = handle.store().list::<ExportRecord>(PREFIX).await?;
    let records = all.iter().map(|stored| stored.value.clone()).collect();
    let paths = location::paths_of(handle, records).await?;
    let mut located = Located::default();
    for (mut stored, path) in all.into_iter().zip(paths) {
        if let Some(path) = path {
            let place = located.live.partition_point(|other| other.value.path <= path);
            stored.value.path = path;
            located.live.insert(place, stored);
        } else {
            located.orphaned.push(stored);
        }
    }
    Ok(located)
}

/// All exports whose directories exist, by the paths that those have now.
///
/// # Errors
/// See the module.
pub fn list(handle: &Handle) -> BoxFuture<'_, Result<Vec<Export>, Error>> {
    Box::pin(async move { Ok(locate(handle).await?.live.into_iter().map(|stored| stored.value.into()).collect()) })
}

/// The exports whose directories were deleted. They serve nothing, and [`remove`] still takes them.
///
/// # Errors
/// See the module.
pub fn list_orphaned(handle: &Handle) -> BoxFuture<'_, Result<Vec<Export>, Error>> {
    Box::pin(async move { Ok(locate(handle).await?.orphaned.into_iter().map(|stored| stored.value.into()).collect()) })
}

/// The key of the record of each export whose directory exists, and the present path of that directory.
///
/// # Errors
/// See the module.
pub fn paths_by_key(handle: &Handle) -> BoxFuture<'_, Result<Vec<(String, String)>, Error>> {
    Box::pin(async move {
        Ok(locate(handle).await?.live.into_iter().map(|stored| (stored.key, stored.value.path)).collect())
    })
}

/// Removes the export with this path or id. Its files are kept, and its file handles become stale.
///
/// # Errors
/// See the module.
pub fn remove<'a>(handle: &'a Handle, name: &'a str) -> BoxFuture<'a, Result<(), Error>> {
    Box::pin(async move {
        let path = normalize(name).ok();
        let Located { live: mut named, mut orphaned } = locate(handle).await?;
        named.append(&mut orphaned);
        named.retain(|stored| path.as_ref() == Some(&stored.value.path) || id_text(stored.value.id) == name);
        if named.is_empty() {
            return Err(MdsError::NotFound(format!("the export {name:?}")).into());
        }
        let mut batch = Batch::new();
        for Stored { key, revision, .. } in named {
            batch = batch.expect(&key, revision).delete(key);
        }
        handle.store().commit(batch).await.map(drop)
    })
}
