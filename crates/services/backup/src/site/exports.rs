//! Restores iSCSI targets, NVMe subsystems and NFS exports. Their volumes and directories have new ids.

use super::apply::{Note, put, replaced};
use super::holdings::Holdings;
use super::typed;
use cairn_admin::locks::Mark;
use cairn_admin::{Error, Local, Result};
use cairn_nfs::config::{self as nfs, NewExport};
use cairn_records::iscsi::{TARGETS, Target};
use cairn_records::nvme::{SUBSYSTEMS, SubsystemRecord};
use cairn_service::{Batch, Handle, Store};
use serde_json::{Value, json};

/// Gateways watch only this key.
pub(super) fn iscsi_change() -> Batch {
    Batch::new().put("iscsi/revision", &Mark {})
}

/// Gives an export the volume that was restored from its former one. A volume that merely has the name or the id may
/// hold the data of someone else.
struct Remapping<'a> {
    holdings: &'a Holdings,
    missing: Vec<String>,
}

impl Remapping<'_> {
    fn keep(&mut self, volume: &mut u64, unit: String) -> bool {
        let Some(restored) = self.holdings.volume(*volume) else {
            self.missing.push(unit);
            return false;
        };
        *volume = restored;
        true
    }

    fn conclude(self, note: Note) -> Result<Note> {
        if self.missing.is_empty() {
            return Ok(note);
        }
        Err(Error::NotFound(format!("it lacks {}, whose data is not back", self.missing.join(", "))))
    }
}

pub(super) async fn iscsi_target(store: &Store, holdings: &Holdings, key: &str, mut target: Target) -> Result<Note> {
    let others = store.list::<Target>(TARGETS).await?;
    if let Some(other) = others.iter().find(|other| other.key != key && other.value.iqn == target.iqn) {
        return Err(Error::Exists(format!("target {} of this cluster has its IQN", other.value.name)));
    }
    let mut remapping = Remapping { holdings, missing: Vec::new() };
    target.luns.retain_mut(|lun| remapping.keep(&mut lun.volume, format!("LUN {}", lun.lun)));
    let note = put(store, iscsi_change(), key, json!(target)).await?;
    let portals = (!target.portals.is_empty()).then(|| "it is offered only at its former addresses".to_owned());
    remapping.conclude(portals.or(note))
}

pub(super) async fn nvme_subsystem(
    store: &Store,
    holdings: &Holdings,
    key: &str,
    mut subsystem: SubsystemRecord,
) -> Result<Note> {
    let others = store.list::<SubsystemRecord>(SUBSYSTEMS).await?;
    if let Some(other) = others.iter().find(|other| other.key != key && other.value.nqn == subsystem.nqn) {
        return Err(Error::Exists(format!("subsystem {} of this cluster has its NQN", other.value.name)));
    }
    let mut remapping = Remapping { holdings, missing: Vec::new() };
    subsystem
        .namespaces
        .retain_mut(|namespace| remapping.keep(&mut namespace.volume, format!("namespace {}", namespace.id)));
    remapping.conclude(put(store, Batch::new(), key, json!(subsystem)).await?)
}

/// The export gets a new secret, so an old file handle cannot name the file that has its inode now.
pub(super) async fn nfs_export(local: &Local, record: &Value) -> Result<Note> {
    let new = NewExport {
        path: typed(&record["path"])?,
        networks: typed(&record["networks"])?,
        read_only: record["read_only"] != false,
        root_squash: record["root_squash"].as_bool(),
        privileged_ports: record["privileged_ports"].as_bool(),
        replace: true,
    };
    let handle = Handle::attach(&local.client, &local.cluster);
    let before = nfs::list(&handle).await?;
    let export = nfs::add(&handle, &new).await?;
    Ok(replaced(before.iter().any(|old| old.path == export.path && *old != export)))
}
