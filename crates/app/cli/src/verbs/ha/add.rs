//! `cairn ha create`.

use super::{conclude, has_started, host};
use crate::context::Context;
use crate::exit::usage;
use crate::report::Report;
use crate::units;
use anyhow::{Result, anyhow};
use cairn_admin::dependents::HA_RESOURCE_TAG;
use cairn_command::facts::Mark;
use cairn_export::Cluster;
use cairn_ha::host::Host;
use cairn_ha::model::{Address, Kind, Protocol, check_name};
use cairn_ha::operations::{self, NewResource};
use cairn_service::Handle;
use cairn_types::VolumeId;
use cairn_wire::mds::catalog::VolumeChange;
use clap::{ArgGroup, Args, ValueEnum};

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Portal {
    Iscsi,
    Nvme,
    S3,
    Nfs,
}

/// Options of `ha create`.
#[derive(Args, Debug)]
#[command(group = ArgGroup::new("kind").required(true))]
pub struct AddArgs {
    /// Name of the resource.
    name: String,
    /// A script with the actions start, stop and monitor, installed under this name on each node.
    #[arg(long, value_name = "NAME", group = "kind")]
    script: Option<String>,
    /// A floating address with its prefix length, such as 10.0.0.9/24.
    #[arg(long, value_name = "ADDRESS", group = "kind")]
    address: Option<Address>,
    /// A libvirt domain that is defined on each node. If it runs already, run this command on its host.
    #[arg(long, value_name = "NAME", group = "kind")]
    domain: Option<String>,
    /// A systemd service, such as nginx.service. Each node has it disabled, and has allowed it with `ha join --unit`.
    #[arg(long, value_name = "NAME", group = "kind")]
    unit: Option<String>,
    /// Runs a gateway on the address.
    #[arg(long, value_enum, conflicts_with_all = ["script", "domain", "unit"])]
    portal: Option<Portal>,
    /// Port of the gateway. Default: 3260, 4420, 9000 or 2049.
    #[arg(long, requires = "portal")]
    port: Option<u16>,
    /// Interface for the address. Default: the first one with which each node joined.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["script", "domain", "unit"])]
    interface: Option<String>,
    /// Appends it to this group, whose resources run on one node and start in order.
    #[arg(long)]
    group: Option<String>,
    /// Starts its group only while this one runs; may be repeated.
    #[arg(long, value_name = "GROUP")]
    after: Vec<String>,
    /// Allows its group only on these nodes, separated by commas.
    #[arg(long, value_name = "NODES", value_delimiter = ',')]
    only: Vec<String>,
    /// Starts it on this node first.
    #[arg(long)]
    node: Option<String>,
    /// Memory that it needs, such as 8G. Default: that of the domain.
    #[arg(long, value_name = "SIZE", value_parser = units::size)]
    memory: Option<u64>,
    /// Time limit of each start, stop and monitor. Default: 120 s for a domain, otherwise 30 s.
    #[arg(long, value_name = "DURATION", value_parser = units::seconds)]
    timeout: Option<u64>,
    /// A volume that it uses, and that is then guarded; may be repeated. The disks of a domain on this host are found.
    #[arg(long = "volume", value_name = "VOLUME", add = Mark::Volume)]
    volumes: Vec<String>,
    /// Leaves it stopped.
    #[arg(long)]
    stopped: bool,
    /// Waits until it runs, and fails if it cannot.
    #[arg(long, conflicts_with = "stopped")]
    wait: bool,
    /// Arguments for the script or the gateway.
    #[arg(last = true)]
    args: Vec<String>,
}

impl AddArgs {
    fn resource_kind(&self) -> Result<Kind> {
        let args = self.args.clone();
        let interface = self.interface.clone();
        let protocol = self.portal.map(|portal| match portal {
            Portal::Iscsi => Protocol::Iscsi,
            Portal::Nvme => Protocol::Nvme,
            Portal::S3 => Protocol::S3,
            Portal::Nfs => Protocol::Nfs,
        });
        Ok(match (self.script.clone(), self.address, protocol) {
            (Some(script), ..) => Kind::Script { script, args },
            (_, Some(address), Some(protocol)) => Kind::Portal { protocol, address, interface, port: self.port, args },
            _ if !args.is_empty() => return Err(usage("only scripts and portals take arguments")),
            (_, Some(address), None) => Kind::Address { address, interface },
            _ => match self.unit.clone() {
                Some(unit) => Kind::Unit { unit },
                None => Kind::Domain { domain: self.domain.clone().unwrap_or_default() },
            },
        })
    }
}

/// Checks the resource against this host, if it is a node. A domain may run here even if `--only` excludes this node.
async fn inspect_here(host: &Host, new: &mut NewResource) -> Result<()> {
    let Ok(Some(settings)) = host.settings() else { return Ok(()) };
    let is_allowed = new.allowed_nodes.is_empty() || new.allowed_nodes.contains(&settings.node);
    match &new.kind {
        Kind::Script { script, .. } if is_allowed => drop(host.script(script)?),
        Kind::Unit { unit } if settings.units.contains(unit) => {
            Host::check_local_unit(&settings, unit).await?;
        }
        Kind::Domain { domain } if settings.libvirt_uri.is_some() => {
            check_name("domain", domain).map_err(|error| usage(error.to_string()))?;
            let local = match Host::local_domain(&settings, domain).await {
                Ok(local) => local,
                // A node that may not run it needs neither its definition nor a running libvirt.
                Err(_) if !is_allowed && Host::lacks_domain(&settings, domain).await => return Ok(()),
                Err(error) => return Err(error.into()),
            };
            // While its group waits or is stopped, no supervisor would know that it runs.
            if local.is_running && (!new.after.is_empty() || new.group.is_some()) {
                return Err(anyhow!("{domain} runs on this host; shut it down, or add it without --after and --group"));
            }
            if new.memory_bytes == 0 {
                new.memory_bytes = local.memory_bytes;
            }
            if local.is_running && (new.stopped || *new.node.get_or_insert(settings.node.clone()) != settings.node) {
                return Err(anyhow!(
                    "{domain} runs on this host; shut it down, or add it without --node and --stopped"
                ));
            }
        }
        _ => {}
    }
    Ok(())
}

/// The volumes that were named, and those among the disks of a domain that this host knows.
async fn volumes_of(cluster: &Cluster, host: &Host, args: &AddArgs) -> Result<Vec<VolumeId>> {
    let mut volumes = Vec::new();
    for name in &args.volumes {
        volumes.push(cluster.volume(name).await?.volume);
    }
    if let (Ok(Some(settings)), Some(domain)) = (host.settings(), &args.domain) {
        for source in Host::disk_sources(&settings, domain).await.unwrap_or_default() {
            let link = ["/dev/cairn/by-id/", "/dev/cairn/"].iter().find_map(|dir| source.strip_prefix(dir));
            volumes.extend(cluster.volume(link.unwrap_or(&source)).await.ok().map(|info| info.volume));
        }
    }
    Ok(volumes)
}

pub fn run(context: &Context, args: &AddArgs) -> Result<Report> {
    let mut new = NewResource {
        name: args.name.clone(),
        kind: args.resource_kind()?,
        group: args.group.clone(),
        memory_bytes: args.memory.unwrap_or(0),
        timeout_seconds: args.timeout,
        after: args.after.clone(),
        allowed_nodes: args.only.clone(),
        node: args.node.clone(),
        stopped: args.stopped,
    };
    context.with_cluster(async |client, cluster| {
        let store = &Handle::attach(client, cluster).store();
        let host = host(context)?;
        inspect_here(&host, &mut new).await?;
        let volumes = volumes_of(cluster, &host, args).await?;
        let group = operations::create(store, new.clone()).await?;
        for volume in volumes {
            let tags = vec![(HA_RESOURCE_TAG.to_owned(), Some(new.name.clone()))];
            cairn_admin::volumes::set(cluster, volume, VolumeChange { tags, ..VolumeChange::default() }).await?;
        }
        if let (Kind::Domain { domain }, None) = (&new.kind, &new.node) {
            eprintln!(
                "note: only HA nodes with a running agent are searched for {domain}; it must run on no other host"
            );
        }
        conclude(store, &group, args.wait, has_started).await
    })
}
