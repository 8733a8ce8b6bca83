//! Restores iSCSI targets, NVMe subsystems and NFS exports. Their volumes and directories have new ids.

use super::apply::{Applier, Note, put, replaced};
use super::plan::Step;
use super::{journal, typed};
use cairn_admin::locks::Mark;
use cairn_admin::{Error, Local, Result};
use cairn_nfs::config::{self as nfs, NewExport};
use cairn_records::iscsi::{Lun, TARGETS, Target};
use cairn_records::nvme::{NamespaceRecord, SUBSYSTEMS, SubsystemRecord};
use cairn_service::{Batch, Handle};
use serde_json::{Value, json};

const DELETED: &str = "it was deleted after an earlier run, and stays so";

/// Gateways watch only this key.
pub(super) fn iscsi_change() -> Batch {
    Batch::new().put("iscsi/revision", &Mark {})
}

/// Gives an export the volume that was restored from its former one. A volume that merely has the name or the id may
/// hold the data of someone else.
struct Remapping<'a> {
    applier: &'a Applier<'a>,
    step: &'a Step,
    /// The units that an earlier run has left out. All else of the export may have been changed since, and stays.
    earlier: Option<Vec<u32>>,
    missing: Vec<u32>,
}

impl<'a> Remapping<'a> {
    async fn begin(applier: &'a Applier<'a>, step: &'a Step) -> Result<Self> {
        let earlier = journal::missing_units(applier.local, applier.id, step).await?;
        Ok(Self { applier, step, earlier, missing: Vec::new() })
    }

    /// The volume of a LUN or a namespace that is to be added now.
    fn volume_for(&mut self, unit: u32, former_volume: u64) -> Option<u64> {
        if self.earlier.as_ref().is_some_and(|missing| !missing.contains(&unit)) {
            return None;
        }
        let volume = self.applier.holdings.volume(former_volume);
        if volume.is_none() {
            self.missing.push(unit);
        }
        volume
    }

    async fn store(self, batch: Batch, export: Value, noun: &str) -> Result<Note> {
        let batch = journal::with_missing_units(batch, self.applier.id, self.step, self.missing.clone());
        let note = put(&self.applier.store, batch, &self.step.key, export).await?;
        if self.missing.is_empty() {
            return Ok(note.filter(|_| self.earlier.is_none()));
        }
        let units = Vec::from_iter(self.missing.iter().map(u32::to_string)).join(", ");
        Err(Error::NotFound(format!("it lacks {noun} {units}, whose data is not back")))
    }
}

pub(super) async fn iscsi_target(applier: &Applier<'_>, step: &Step, mut target: Target) -> Result<Note> {
    let all = applier.store.list::<Target>(TARGETS).await?;
    if let Some(other) = all.iter().find(|other| other.key != step.key && other.value.iqn == target.iqn) {
        return Err(Error::Exists(format!("target {} of this cluster has its IQN", other.value.name)));
    }
    let mut remapping = Remapping::begin(applier, step).await?;
    let former_luns = std::mem::take(&mut target.luns);
    if remapping.earlier.is_some() {
        let Some(present) = all.into_iter().find(|other| other.key == step.key) else {
            return Ok(Some(DELETED.to_owned()));
        };
        target = present.value;
    }
    for lun in former_luns {
        if let Err(index) = target.luns.binary_search_by_key(&lun.lun, |other| other.lun)
            && let Some(volume) = remapping.volume_for(lun.lun.into(), lun.volume)
            && target.luns.iter().all(|other| other.volume != volume)
        {
            target.luns.insert(index, Lun { volume, ..lun });
        }
    }
    let note = remapping.store(iscsi_change(), json!(target), "LUN").await?;
    Ok((!target.portals.is_empty()).then(|| "it is offered only at its former addresses".to_owned()).or(note))
}

pub(super) async fn nvme_subsystem(applier: &Applier<'_>, step: &Step, mut subsystem: SubsystemRecord) -> Result<Note> {
    let all = applier.store.list::<SubsystemRecord>(SUBSYSTEMS).await?;
    if let Some(other) = all.iter().find(|other| other.key != step.key && other.value.nqn == subsystem.nqn) {
        return Err(Error::Exists(format!("subsystem {} of this cluster has its NQN", other.value.name)));
    }
    let mut remapping = Remapping::begin(applier, step).await?;
    let former_namespaces = std::mem::take(&mut subsystem.namespaces);
    if remapping.earlier.is_some() {
        let Some(present) = all.into_iter().find(|other| other.key == step.key) else {
            return Ok(Some(DELETED.to_owned()));
        };
        subsystem = present.value;
    }
    for namespace in former_namespaces {
        if let Err(index) = subsystem.namespaces.binary_search_by_key(&namespace.id, |other| other.id)
            && let Some(volume) = remapping.volume_for(namespace.id, namespace.volume)
            && subsystem.namespaces.iter().all(|other| other.volume != volume)
        {
            subsystem.namespaces.insert(index, NamespaceRecord { volume, ..namespace });
        }
    }
    remapping.store(Batch::new(), json!(subsystem), "namespace").await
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
