//! Who depends on a volume, and the guard of every operation that replaces or removes its content.
//!
//! A lease protects a volume only while its holder runs. An initiator, a guest or a pod outlives the holder, and its
//! caches would then be stale. So the guard checks the configuration first, and the lease second. Guide:
//! `docs/guide/volumes.md`.

mod records;

pub use records::of;

use crate::{Error, Local, Result, clients, sectors, snapshot_protection, trash};
use cairn_export::Cluster;
use cairn_macros::boxed;
use cairn_records::claims::Server;
use cairn_types::ClientId;
use cairn_types::text::shell_quote;
use cairn_wire::mds::VolumeInfo;
use cairn_wire::mds::projects::HiddenDependent;

/// The tag that names the HA resource which uses a volume.
pub const HA_RESOURCE_TAG: &str = "cairn.ha-resource";
/// The tag that names the virtual machine of a volume.
pub const VM_TAG: &str = "vm";

/// What replaces or removes the content of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Delete,
    Rollback,
    Shrink,
    /// An incoming stream, or a benchmark.
    Overwrite,
    /// A move to another cluster.
    Move,
    /// A planned failover or a failback, on the side that becomes a replica.
    Failover,
    /// A planned swap of the roles of a mirror, on the side that becomes the secondary.
    Switchover,
}

/// Something that uses a volume, or is set up to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Dependent {
    /// The S3 store keeps objects in the volume.
    S3,
    /// A LUN of an iSCSI target.
    Lun { target: String, lun: u8, is_started: bool, sector_size: String },
    /// A namespace of an NVMe subsystem.
    Namespace { subsystem: String, id: u32, is_started: bool, block_size: u32 },
    /// A block device of a host. `name` is that of the volume, or of one of its snapshots.
    Attachment { host: String, name: String, is_snapshot: bool },
    /// A guest of `nbd serve` or `vhost serve`, or an attachment whose server is down. `name` is what it knows the
    /// volume by. A server that was killed still counts as `is_served`.
    Guest { host: String, server: Server, name: String, is_served: bool },
    /// A Kubernetes node. `handle` is the name or id by which Kubernetes knows the volume.
    Publication { node: String, handle: String },
    /// An HA resource, which the volume names in `tag`.
    HaResource { name: String, tag: &'static str, is_started: bool },
    /// The other side of a mirror.
    Mirror { peer: String },
    /// A peer to which the volume is exported.
    Export { peer: String },
    /// The source volume, if this one is a replica, a copy or a stand-in for a volume of a peer.
    Original,
    /// A front end that reaches a volume of a peer through this stand-in.
    Forwarder(ClientId),
    /// What a client host learns of a target, an HA resource or an export.
    Hidden(HiddenDependent),
}

impl Operation {
    fn participle(self) -> &'static str {
        match self {
            Self::Delete => "deleted",
            Self::Rollback => "rolled back",
            Self::Shrink => "shrunk",
            Self::Overwrite => "overwritten",
            Self::Move => "moved",
            Self::Failover => "failed over",
            Self::Switchover => "switched over",
        }
    }
}

impl Dependent {
    /// True when it needs a volume of this cluster, if only a stand-in, after the data has moved away.
    pub fn needs_stand_in(&self) -> bool {
        self.forbids(Operation::Move, false)
    }

    /// True if this dependent blocks `operation`. `is_held` says that a client has the lease; that client follows a
    /// move without interrupting its I/O.
    pub fn forbids(&self, operation: Operation, is_held: bool) -> bool {
        use Operation::{Delete, Failover, Move, Overwrite, Rollback, Shrink, Switchover};
        match *self {
            Self::S3 => true,
            Self::Mirror { .. } => !matches!(operation, Failover | Switchover),
            // This cluster cannot see the targets and guests of the peer.
            Self::Export { .. } | Self::Hidden(HiddenDependent::Export) => {
                matches!(operation, Delete | Rollback | Shrink | Overwrite)
            }
            Self::Original => matches!(operation, Shrink | Overwrite),
            Self::Forwarder(_) => operation == Delete,
            Self::Attachment { is_snapshot: true, .. } => matches!(operation, Delete | Move),
            _ if operation == Move => !is_held,
            // The switch asks a server that runs for its lease.
            Self::Guest { .. } if matches!(operation, Failover | Switchover) => !is_held,
            // Initiators have paths to both sides of a mirror.
            Self::Lun { .. } | Self::Namespace { .. } if operation == Switchover => false,
            Self::Lun { is_started, .. }
            | Self::Namespace { is_started, .. }
            | Self::HaResource { is_started, .. }
            | Self::Hidden(HiddenDependent::Target { is_started } | HiddenDependent::HaResource { is_started }) => {
                is_started || operation == Delete
            }
            Self::Attachment { .. } | Self::Guest { .. } | Self::Publication { .. } => true,
        }
    }

    /// What follows `volume NAME` in a sentence.
    pub fn describe(&self) -> String {
        let state = |is_started: &bool| if *is_started { "started" } else { "stopped" };
        match self {
            Self::S3 => "holds S3 objects".to_owned(),
            Self::Lun { target, lun, is_started, .. } => {
                format!("is an iSCSI LUN (LUN {lun} of the {} target {target})", state(is_started))
            }
            Self::Namespace { subsystem, id, is_started, .. } => {
                format!("is an NVMe namespace (namespace {id} of the {} subsystem {subsystem})", state(is_started))
            }
            Self::Attachment { host, is_snapshot: false, .. } => format!("is in use as a device of the host {host}"),
            Self::Attachment { host, name, .. } => format!("has its snapshot {name} in use on the host {host}"),
            Self::Guest { host, server, name, .. } => match server {
                Server::Attachment => format!("is attached on the host {host}, where its server is down"),
                Server::Nbd => format!("is in use by a guest (nbd {name} on {host})"),
                Server::Vhost => format!("is in use by a guest (vhost {name} on {host})"),
            },
            Self::Publication { node, .. } => format!("is published to the Kubernetes node {node}"),
            Self::HaResource { name, is_started, .. } => {
                format!("belongs to the {} HA resource {name}", state(is_started))
            }
            Self::Mirror { peer } => format!("is mirrored with cluster {peer}"),
            Self::Export { peer } => format!("is exported to cluster {peer}"),
            Self::Original => "is locked as a replica, a copy or a stand-in".to_owned(),
            Self::Forwarder(_) => "stands in for one of a peer".to_owned(),
            Self::Hidden(HiddenDependent::Target { is_started }) => {
                format!("belongs to a {} iSCSI target or NVMe subsystem", state(is_started))
            }
            Self::Hidden(HiddenDependent::HaResource { is_started }) => {
                format!("belongs to a {} HA resource", state(is_started))
            }
            Self::Hidden(HiddenDependent::Export) => "is exported to another cluster".to_owned(),
        }
    }

    /// Tells the user how to remove this obstacle to `operation` on the volume with this name.
    pub fn way_out(&self, volume: &str, operation: Operation) -> String {
        let volume = shell_quote(volume);
        let needs_removal = matches!(operation, Operation::Delete | Operation::Move);
        match self {
            Self::S3 => "only the S3 gateways change it; delete objects or buckets instead".to_owned(),
            Self::Lun { target, lun, .. } if needs_removal => {
                format!("remove the LUN with `cairn iscsi lun delete -t {target} -l {lun}`")
            }
            Self::Lun { target, .. } => format!("stop the target with `cairn iscsi stop -t {target}`"),
            Self::Namespace { subsystem, id, .. } if needs_removal => {
                format!("remove the namespace with `cairn nvme namespace delete {} {id}`", shell_quote(subsystem))
            }
            Self::Namespace { subsystem, .. } => {
                format!("stop the subsystem with `cairn nvme stop {}`", shell_quote(subsystem))
            }
            Self::Attachment { name, .. } => format!("run `cairn volume detach {}` there", shell_quote(name)),
            Self::Guest { host, server: Server::Attachment, .. } => {
                format!("detach it there, or run `cairn volume detach {volume} --host {} --fence`", shell_quote(host))
            }
            Self::Guest { host, .. } => format!(
                "stop the guest and its server, and run `cairn volume detach {volume} --host {}` if the server was \
                 down first",
                shell_quote(host)
            ),
            Self::Publication { handle, .. } => format!(
                "stop the pods that use it, or run `cairn csi unpublish {}` if Kubernetes is gone",
                shell_quote(handle)
            ),
            Self::HaResource { name, tag, .. } if needs_removal => format!(
                "remove the resource with `cairn ha delete {name}`, or the link with `cairn volume set {volume} \
                 tag.{tag}=`"
            ),
            Self::HaResource { name, .. } => format!("stop the resource with `cairn ha stop {name} --wait`"),
            Self::Mirror { .. } => format!("end the mirror with `cairn replication delete {volume}`"),
            Self::Export { .. } => format!("withdraw the export with `cairn export delete {volume}`"),
            Self::Original => "change its original, or clone one of its snapshots".to_owned(),
            Self::Forwarder(client) => format!("stop that, or end it by force with `cairn client delete {}`", client.0),
            Self::Hidden(_) => "ask an administrator".to_owned(),
        }
    }
}

/// Refuses an operation that would break a dependent of the volume. The error names each one, and how to remove it.
#[boxed]
pub async fn check(local: &Local, info: &VolumeInfo, operation: Operation) -> Result<()> {
    trash::check_outside(&info.name)?;
    check_obstacles(local, info, operation).await?;
    if operation == Operation::Move {
        // A move deletes the snapshots here, and their protection does not follow them.
        snapshot_protection::check_none(&local.cluster, info, operation.participle()).await?;
    }
    Ok(())
}

/// The part of [`check`] that also applies to a volume in the trash.
pub(crate) async fn check_obstacles(local: &Local, info: &VolumeInfo, operation: Operation) -> Result<()> {
    let mut obstacles = of(&local.cluster, info).await?;
    obstacles.retain(|dependent| dependent.forbids(operation, info.holder.is_some()));
    let mut sentences = Vec::new();
    let mut holder = info.holder.map(|(client, _)| client);
    for obstacle in &obstacles {
        let mut what = obstacle.describe();
        let way_out = obstacle.way_out(&info.name, operation);
        if let Dependent::Forwarder(client) = obstacle {
            what += &format!(", and is in use by {}", clients::describe(&local.client, *client).await);
            holder = Some(*client);
        }
        sentences.push(if sentences.is_empty() {
            format!("volume {} {what}, so it cannot be {}; {way_out}", info.name, operation.participle())
        } else {
            format!("It also {what}; {way_out}")
        });
    }
    // API clients distinguish `in_use`, which may end by itself, from `refused`, which needs a configuration change.
    let is_permanent = |dependent: &Dependent| match dependent {
        Dependent::Lun { .. } | Dependent::Namespace { .. } => operation == Operation::Delete,
        Dependent::S3 | Dependent::Original => true,
        Dependent::Mirror { .. } => operation != Operation::Delete,
        _ => false,
    };
    let is_local = !matches!(operation, Operation::Move | Operation::Failover | Operation::Switchover);
    match (sentences.join(". "), holder) {
        _ if obstacles.is_empty() => Ok(()),
        (text, _) if !is_local || obstacles.iter().any(is_permanent) => Err(Error::Refused(text)),
        (text, Some(holder)) => Err(Error::InUse { holder, text }),
        (text, None) => Err(Error::Used(text)),
    }
}

/// Warnings for a user who has just exported a volume as a LUN or a namespace.
#[boxed]
pub async fn export_warnings(cluster: &Cluster, volume: &str) -> Result<Vec<String>> {
    let info = cluster.volume(volume).await?;
    let all = of(cluster, &info).await?;
    let name = &info.name;
    let mut warnings = Vec::new();
    let lun = all.iter().find(|dependent| matches!(dependent, Dependent::Lun { .. }));
    if let Some((lun, namespace)) =
        lun.zip(all.iter().find(|dependent| matches!(dependent, Dependent::Namespace { .. })))
    {
        let effect = "a host takes them for two disks, and the access rules of one do not protect the other";
        warnings.push(format!("volume {name} {} and {}; {effect}", lun.describe(), namespace.describe()));
    }
    if let Some(peer) = all.iter().find(|dependent| matches!(dependent, Dependent::Export { .. }))
        && let Some(size) = sectors::of(cluster, info.volume).await?.filter(|size| *size != sectors::DEFAULT)
    {
        warnings.push(format!("volume {name} {}; give the sector size {size} there too", peer.describe()));
    }
    Ok(warnings)
}
