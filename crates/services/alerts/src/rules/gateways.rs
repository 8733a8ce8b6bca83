//! Rules about storage that is configured for S3, iSCSI or NVMe/TCP, but that no gateway serves.

use super::Condition;
use super::protection::raise;
use crate::Severity::Critical;
use crate::{Finding, View};
use cairn_ha::model::{Kind, Protocol};
use cairn_objects::catalog::Catalog;
use cairn_records::{iscsi, nvme, ports, s3};
use cairn_service::{Changes, Error, Handle};

/// The keys of the records that [`Unserved::read`] depends on.
const PREFIXES: [&str; 5] = [s3::GATEWAYS, s3::BUCKETS, iscsi::TARGETS, nvme::SUBSYSTEMS, ports::PREFIX];

/// What has no running gateway.
#[derive(Clone, Debug, Default)]
pub struct Unserved {
    /// True when buckets exist and no S3 gateway runs.
    pub s3: bool,
    /// The names of the started iSCSI targets that no gateway offers.
    pub iscsi_targets: Vec<String>,
    /// The names of the running NVMe subsystems, if no gateway runs.
    pub nvme_subsystems: Vec<String>,
}

impl Unserved {
    pub(crate) fn is_touched(changes: &Changes) -> bool {
        PREFIXES.iter().any(|prefix| changes.touches(prefix))
    }

    pub(crate) async fn read(handle: &Handle) -> Result<Self, Error> {
        let catalog = Catalog::new(handle.clone());
        let store = handle.store();
        let (s3, iscsi_targets, nvme_subsystems) = tokio::try_join!(
            catalog.is_unserved(),
            cairn_iscsi::config::unserved(&store),
            cairn_nvme::config::unserved(&store)
        )?;
        Ok(Self { s3, iscsi_targets, nvme_subsystems })
    }
}

/// Adds the command that says why gateways have stopped. That of a portal is a process of the HA agent, and no unit.
fn why_stopped(view: &View, protocol: Protocol, finding: Finding) -> Finding {
    let mut resources = view.ha.groups.iter().flat_map(|group| &group.resources);
    if resources.any(|it| matches!(it.kind, Kind::Portal { protocol: own, .. } if own == protocol)) {
        return finding.run("cairn ha status", "See why the portals do not run");
    }
    // Without `--all`, a pattern leaves out the units that are stopped.
    let status = format!("systemctl status --all 'cairn-{}@*'", protocol.name());
    finding.run(status, "On the gateway hosts, see why they stopped")
}

pub(super) fn s3(view: &View) -> Vec<Condition> {
    if !view.unserved.s3 {
        return Vec::new();
    }
    let cause = "The S3 store has buckets, and no gateway is running.";
    let finding = Finding::new(Critical, cause, "No object can be read or written. Nothing is lost.");
    let finding = why_stopped(view, Protocol::S3, finding).run(
        "cairn s3 serve --listen ADDRESS --tls-cert CERTIFICATE --tls-key KEY",
        "Or start a gateway by hand, on the address that its clients use",
    );
    Condition::of_cluster("No S3 gateway is running", finding)
}

pub(super) fn iscsi(view: &View) -> Vec<Condition> {
    raise(view.unserved.iscsi_targets.clone(), "iSCSI target", "No gateway serves", |list| {
        let cause = format!("These targets are started, and no gateway runs on their addresses: {list}.");
        let finding = Finding::new(Critical, cause, "Initiators cannot connect, and their I/O waits or fails.");
        why_stopped(view, Protocol::Iscsi, finding)
            .run("cairn iscsi list -t TARGET", "Show the addresses of a target")
            .run("cairn iscsi stop -t TARGET", "If a target is no longer needed, stop it")
    })
}

pub(super) fn nvme(view: &View) -> Vec<Condition> {
    raise(view.unserved.nvme_subsystems.clone(), "NVMe subsystem", "No gateway serves", |list| {
        let cause = format!("These subsystems are started, and no gateway is running: {list}.");
        let finding = Finding::new(Critical, cause, "Hosts cannot connect, and their I/O waits or fails.")
            .run("cairn nvme gateway list", "Show where gateways ran");
        why_stopped(view, Protocol::Nvme, finding)
            .run("cairn nvme stop SUBSYSTEM", "If a subsystem is no longer needed, stop it")
    })
}
