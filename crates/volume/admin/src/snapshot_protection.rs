//! Protects snapshots from deletion. The metadata servers enforce it. Format: `docs/formats/trash.md`.

use crate::access::Scope;
use crate::snapshots::Snapshot;
use crate::{Error, Local, Result, table, volumes};
use cairn_export::Cluster;
use cairn_macros::boxed;
use cairn_service::{Batch, Handle, Record};
use cairn_types::{LayerId, VolumeId};
use cairn_wire::mds::layers::SnapshotInfo;
use cairn_wire::mds::safeguards::{PROTECTIONS, protected_text, protection_key, purge_key};
use cairn_wire::mds::{MdsError, Severity, VolumeInfo};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Name prefixes of the snapshots that transfers, replication, moves, mirrors and the Kubernetes driver must be able to
/// delete.
const SERVICE_PREFIXES: [&str; 5] = [".receiving-", "rp-", "move-", "before-resync", "csi-clone-"];

#[derive(Serialize, Deserialize)]
struct Protection {
    /// A limited token has set it, and so may lift it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    by_customer: bool,
}

impl Record for Protection {}

/// The snapshots that were protected when this set was read.
#[derive(Clone, Debug, Default)]
pub struct Protected(BTreeSet<LayerId>);

impl Protected {
    /// Reads the protected snapshots of one volume, or of all.
    #[boxed]
    pub async fn read(cluster: &Cluster, volume: Option<VolumeId>) -> Result<Self> {
        let prefix = volume.map_or(PROTECTIONS.to_owned(), |volume| format!("{PROTECTIONS}{}/", volume.0));
        let layer = |key: &str| key.rsplit('/').next()?.parse().ok().map(LayerId);
        Ok(Self(table::all(cluster, &prefix).await?.iter().filter_map(|entry| layer(&entry.key)).collect()))
    }

    pub fn contains(&self, snapshot: &SnapshotInfo) -> bool {
        self.0.contains(&snapshot.layer)
    }

    /// The snapshot as users see it.
    pub fn describe(&self, snapshot: &SnapshotInfo) -> Snapshot {
        Snapshot { protected: self.contains(snapshot), ..snapshot.into() }
    }

    /// Refuses the deletion of a protected snapshot.
    pub fn check(&self, snapshot: &SnapshotInfo) -> Result<()> {
        if self.contains(snapshot) { Err(Error::Refused(protected_text(&full_name(snapshot)))) } else { Ok(()) }
    }
}

/// The volume of the snapshot that this key of the services' table protects, if it is such a key.
pub fn volume_of(key: &str) -> Option<VolumeId> {
    key.strip_prefix(PROTECTIONS)?.split('/').next()?.parse().ok().map(VolumeId)
}

fn full_name(snapshot: &SnapshotInfo) -> String {
    format!("{}@{}", snapshot.volume_name, snapshot.label.name)
}

/// Refuses a volume that has a protected snapshot. `action` says what was asked for, as in `deleted`.
#[boxed]
pub async fn check_none(cluster: &Cluster, info: &VolumeInfo, action: &str) -> Result<()> {
    let protected = Protected::read(cluster, Some(info.volume)).await?;
    if protected.0.is_empty() {
        return Ok(());
    }
    let mut snapshots = cluster.snapshots(Some(info.volume)).await?;
    snapshots.retain(|snapshot| protected.contains(snapshot));
    let Some((first, others)) = snapshots.split_first() else { return Ok(()) };
    let more = if others.is_empty() { String::new() } else { format!(". So are {} more", others.len()) };
    Err(Error::Refused(format!("volume {} cannot be {action}: {}{more}", info.name, protected_text(&full_name(first)))))
}

/// Refuses a name that a protected snapshot cannot have.
pub(crate) fn check_name(name: &str) -> Result<()> {
    match SERVICE_PREFIXES.iter().find(|start| name.starts_with(**start)) {
        Some(start) => Err(Error::Refused(format!(
            "the name of a protected snapshot cannot start with `{start}`, because services must be able to delete \
             those; clone the snapshot to keep its data"
        ))),
        None => Ok(()),
    }
}

/// The snapshot `name` of a volume within `scope`, also of one in the trash.
#[boxed]
pub async fn find(cluster: &Cluster, scope: &Scope, volume: &str, name: &str) -> Result<SnapshotInfo> {
    let info = volumes::find_with_trash(cluster, scope, volume).await?;
    let found = cluster.snapshots(Some(info.volume)).await?.into_iter().find(|snapshot| snapshot.label.name == name);
    found.ok_or_else(|| MdsError::NotFound(format!("snapshot `{}@{name}`", info.name)).into())
}

/// Protects a snapshot, unless it is protected already. An administrator takes over the protection of a token.
#[boxed]
pub async fn protect(local: &Local, scope: &Scope, snapshot: &SnapshotInfo) -> Result<()> {
    check_name(&snapshot.label.name)?;
    let store = Handle::attach(&local.client, &local.cluster).store();
    let key = protection_key(snapshot.volume, snapshot.layer);
    let name = full_name(snapshot);
    let protection = Protection { by_customer: scope.is_limited() };
    let is_administrator = !scope.is_limited() && !local.client.trust().is_limited();
    let replaced = store.get::<Protection>(&key).await?.filter(|old| old.value.by_customer && is_administrator);
    let batch = Batch::new().expect(purge_key(snapshot.volume), 0).expect(&key, replaced.map_or(0, |old| old.revision));
    let batch = batch.put(&key, &protection);
    match store.commit(batch.event(Severity::Info, "VOL-2001", format!("snapshot {name} was protected"))).await {
        Err(cairn_service::Error::Conflict { key: other, .. }) if other != key => {
            return Err(Error::Refused(format!("the volume of snapshot {name} is being purged")));
        }
        Ok(_) | Err(cairn_service::Error::Conflict { .. }) => {}
        Err(error) => return Err(error.into()),
    }
    match local.cluster.snapshots(Some(snapshot.volume)).await {
        Ok(all) if all.iter().any(|other| other.layer == snapshot.layer) => Ok(()),
        Err(error) if !error.is_not_found() => Err(Error::Partial(Box::new(error.into()))),
        _ => {
            store.commit(Batch::new().delete(key)).await?;
            Err(Error::NotFound(format!("snapshot {name} was deleted in the meantime")))
        }
    }
}

/// Lifts the protection of a snapshot, if it has one.
#[boxed]
pub async fn unprotect(local: &Local, scope: &Scope, snapshot: &SnapshotInfo) -> Result<()> {
    let store = Handle::attach(&local.client, &local.cluster).store();
    let key = protection_key(snapshot.volume, snapshot.layer);
    let Some(stored) = store.get::<Protection>(&key).await? else { return Ok(()) };
    let name = full_name(snapshot);
    let mut batch = Batch::new().delete(&key);
    if scope.is_limited() {
        if !stored.value.by_customer {
            return Err(Error::Forbidden(format!("only an administrator lifts this protection of snapshot {name}")));
        }
        batch = batch.expect(&key, stored.revision);
    }
    let text = format!("the protection of snapshot {name} was lifted");
    store.commit(batch.event(Severity::Info, "VOL-2001", text)).await?;
    Ok(())
}
