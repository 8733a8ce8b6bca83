//! `cairn nvme namespace` and `cairn nvme host`: what a subsystem offers, and to whom.

use super::{report, report_with_logins};
use crate::exit::usage;
use crate::report::Report;
use crate::thing::Thing;
use crate::thing::with_field;
use crate::units::VolumeSize;
use anyhow::{Result, bail};
use cairn_command::facts::{Destroys, Facts, Mark};
use cairn_export::Cluster;
use cairn_nvme::config::{self, NewNamespace};
use cairn_service::Handle;
use cairn_types::format_size;
use clap::Subcommand;
use serde_json::json;

const NAMESPACE: Thing = Thing::new("nvme namespace", "namespace").by(&["volume"]).shared().listed(&[
    ("SUBSYSTEM", "subsystem"),
    ("NSID", "id"),
    ("VOLUME", "volume"),
    ("SIZE", "size"),
    ("READ-ONLY", "read_only"),
]);
const HOST: Thing = Thing::new("nvme host", "host").shared().listed(&[("SUBSYSTEM", "subsystem"), ("HOST", "name")]);

/// What `cairn nvme namespace` does.
#[derive(Subcommand, Debug)]
pub enum NamespaceCommand {
    /// Lists the namespaces.
    #[command(add = Facts::READS)]
    List,
    /// Shows each namespace of a volume.
    #[command(add = Facts::READS)]
    Show {
        /// Name of the volume.
        #[arg(add = Mark::Volume)]
        volume: String,
    },
    /// Adds a volume to a subsystem as a namespace.
    #[command(add = Facts::changes("POST /nvme/subsystems/{name}/namespaces", Destroys::Nothing))]
    Create {
        /// The subsystem.
        name: String,
        /// Name or id of the volume.
        #[arg(add = Mark::Volume)]
        volume: String,
        /// The namespace id, from 1 to 256. Default: the next one.
        #[arg(long)]
        id: Option<u32>,
        /// Size of a logical block: 512 or 4096. Default: as the volume was exported before, or else 512.
        #[arg(long, value_name = "BYTES")]
        block_size: Option<u32>,
        /// Refuses writes.
        #[arg(long)]
        read_only: bool,
    },
    /// Grows the volume of a namespace. Connected hosts are notified.
    #[command(add = Facts::changes("POST /volumes/{volume}/resize", Destroys::Nothing))]
    Grow {
        /// The subsystem.
        name: String,
        /// The namespace id.
        id: u32,
        /// The new size, or +SIZE.
        #[arg(value_parser = VolumeSize::parse)]
        size: VolumeSize,
    },
    /// Removes a namespace. Its volume is kept.
    #[command(add = Facts::changes("DELETE /nvme/subsystems/{name}/namespaces/{id}", Destroys::Nothing))]
    Delete {
        /// The subsystem.
        name: String,
        /// The namespace id.
        id: u32,
    },
}

/// What `cairn nvme host` does.
#[derive(Subcommand, Debug)]
pub enum HostCommand {
    /// Lists the hosts.
    #[command(add = Facts::READS)]
    List,
    /// Shows each subsystem that allows a host.
    #[command(add = Facts::READS)]
    Show {
        /// NQN of the host.
        nqn: String,
    },
    /// Allows hosts to connect to a subsystem, and prints how they do with their secrets.
    #[command(add = Facts::changes("POST /nvme/subsystems/{name}/hosts", Destroys::Nothing))]
    Create {
        /// The subsystem.
        name: String,
        /// Host NQNs. A Linux host has its own in /etc/nvme/hostnqn.
        #[arg(required = true)]
        hosts: Vec<String>,
    },
    /// Removes allowed hosts, and disconnects them.
    #[command(add = Facts::changes("DELETE /nvme/subsystems/{name}/hosts/{nqn}", Destroys::Nothing))]
    Delete {
        /// The subsystem.
        name: String,
        /// Host NQNs.
        #[arg(required = true)]
        hosts: Vec<String>,
    },
}

pub(super) async fn namespace(handle: &Handle, cluster: &Cluster, command: &NamespaceCommand) -> Result<Report> {
    let all = async || {
        let subsystems = config::list(handle).await?;
        let all =
            subsystems.iter().flat_map(|it| it.namespaces.iter().map(|one| with_field(one, "subsystem", &it.name)));
        anyhow::Ok(Vec::from_iter(all))
    };
    let subsystem = match command {
        NamespaceCommand::List => return Ok(NAMESPACE.list(all().await?)),
        NamespaceCommand::Show { volume } => return NAMESPACE.show(all().await?, volume),
        NamespaceCommand::Create { name, volume, id, block_size, read_only } => {
            let new = NewNamespace { volume: volume.clone(), id: *id, block_size: *block_size, read_only: *read_only };
            config::add_namespace(handle, name, &new).await?;
            crate::verbs::volume::warn_of_export(handle, new.volume).await;
            config::get(handle, name).await?
        }
        NamespaceCommand::Grow { name, id, size } => {
            let volume = config::get(handle, name).await?.namespace(*id)?.volume_id;
            let info = cluster.volume(&volume.to_string()).await?;
            let (size, _) = size.resolve(info.size).map_err(|error| usage(error.to_string()))?;
            if size < info.size {
                bail!("namespace {id} has {}, and `grow` does not shrink it", format_size(info.size));
            }
            cairn_admin::locks::check_resizable(cluster, &info).await?;
            cairn_admin::volumes::grow(cluster, info.volume, size).await?;
            config::get(handle, name).await?
        }
        NamespaceCommand::Delete { name, id } => config::remove_namespace(handle, name, *id).await?,
    };
    Ok(report(subsystem))
}

pub(super) async fn host(handle: &Handle, command: &HostCommand) -> Result<Report> {
    let all = async || {
        let subsystems = config::list(handle).await?;
        let all =
            subsystems.iter().flat_map(|it| it.hosts.iter().map(|nqn| json!({"name": nqn, "subsystem": it.name})));
        anyhow::Ok(Vec::from_iter(all))
    };
    let subsystem = match command {
        HostCommand::List => return Ok(HOST.list(all().await?)),
        HostCommand::Show { nqn } => return HOST.show(all().await?, nqn),
        HostCommand::Create { name, hosts } => {
            return report_with_logins(handle, config::add_hosts(handle, name, hosts).await?, hosts).await;
        }
        HostCommand::Delete { name, hosts } => config::remove_hosts(handle, name, hosts).await?,
    };
    Ok(report(subsystem))
}
