//! `cairn volume libvirt-xml`: the `<disk>` element of a libvirt domain.

use crate::address;
use crate::context::Context;
use crate::exit::usage;
use crate::report::Report;
use crate::verbs::nbd::UNIX_PATH_MAX;
use anyhow::{Context as _, Result, bail};
use cairn_command::facts::Mark;
use cairn_iscsi::config::{self, SectorFormat};
use cairn_layers::admin::Target;
use cairn_service::Handle;
use cairn_wire::mds::VolumeInfo;
use std::net::SocketAddr;

const NBD_PORT: u16 = 10809;

/// The arguments of `libvirt-xml`.
#[derive(clap::Args, Debug)]
pub struct DiskArgs {
    /// Name or id of the volume, or a snapshot as VOLUME@NAME. The NBD export must have the volume's name.
    #[arg(add = Mark::Volume)]
    name: String,
    /// Address of the NBD server.
    #[arg(long, value_name = "HOST[:PORT]", default_value = "127.0.0.1", conflicts_with_all = ["unix", "iscsi"])]
    nbd: String,
    /// Uses the Unix socket of an NBD server.
    #[arg(long, value_name = "PATH", value_parser = socket_path, conflicts_with = "iscsi")]
    unix: Option<String>,
    /// Uses the iSCSI target that has the volume as a LUN.
    #[arg(long)]
    iscsi: bool,
    /// Uses this socket of `cairn vhost serve`. The domain needs shared memory.
    #[arg(long, value_name = "PATH", value_parser = socket_path)]
    #[arg(conflicts_with_all = ["nbd", "unix", "iscsi", "read_only"])]
    vhost_user: Option<String>,
    /// Name of the disk in the domain: vdX for virtio-blk, or sdX for SCSI.
    #[arg(long, value_name = "DEVICE", default_value = "vda", value_parser = device_name)]
    target: String,
    /// Keeps the guest from writing.
    #[arg(long)]
    read_only: bool,
}

/// The lines that say where the data is.
struct Source {
    lines: Vec<String>,
    read_only: bool,
}

pub(super) fn run(context: &Context, args: &DiskArgs) -> Result<Report> {
    let xml = match &args.vhost_user {
        Some(socket) => vhost_user_disk(context, args, socket)?,
        None => network_disk(context, args)?,
    };
    Ok(Report::text(serde_json::json!({ "xml": xml }), xml).compact())
}

/// The server sets the serial number and read-only access, and libvirt refuses them here.
fn vhost_user_disk(context: &Context, args: &DiskArgs, socket: &str) -> Result<String> {
    if !args.target.starts_with("vd") {
        return Err(usage("a vhost-user disk is a virtio disk; use a --target such as vda"));
    }
    context.with_cluster(async |_, cluster| Ok(cluster.resolve(&args.name).await?))?;
    let lines = [
        "<driver name='qemu' type='raw'/>",
        &format!("<source type='unix' path='{}'>", escape(socket)),
        "  <reconnect enabled='yes' timeout='1'/>",
        "</source>",
        &format!("<target dev='{}' bus='virtio'/>", args.target),
    ];
    Ok(format!("<disk type='vhostuser' device='disk' snapshot='no'>\n  {}\n</disk>", lines.join("\n  ")))
}

fn network_disk(context: &Context, args: &DiskArgs) -> Result<String> {
    let nbd_host = match &args.unix {
        Some(path) => format!("<host transport='unix' socket='{}'/>", escape(path)),
        None => tcp_host(address::listen(&args.nbd, NBD_PORT)?)?,
    };
    let (source, serial) = context.with_cluster(async |client, cluster| {
        Ok(match cluster.resolve(&args.name).await? {
            Target::Volume(info) if args.iscsi => {
                (iscsi_source(&Handle::attach(client, cluster), &info).await?, format!("cairn-{}", info.volume.0))
            }
            Target::Volume(info) => {
                let source = nbd_source(&info.name, &nbd_host, false, sector_format(cluster, info.volume).await?);
                (source, format!("cairn-{}", info.volume.0))
            }
            Target::Snapshot(_) if args.iscsi => bail!("a snapshot cannot be an iSCSI LUN; clone it, or use NBD"),
            Target::Snapshot(snapshot) => {
                let export = format!("{}@{}", snapshot.volume_name, snapshot.label.name);
                let source = nbd_source(&export, &nbd_host, true, sector_format(cluster, snapshot.volume).await?);
                (source, format!("cairn-s{}", snapshot.layer.0))
            }
        })
    })?;
    let bus = if args.target.starts_with("vd") { "virtio" } else { "scsi" };
    let mut lines = vec!["<driver name='qemu' type='raw' cache='none' discard='unmap'/>".to_owned()];
    lines.extend(source.lines);
    lines.push(format!("<target dev='{}' bus='{bus}'/>", args.target));
    lines.push(format!("<serial>{serial}</serial>"));
    lines.extend((args.read_only || source.read_only).then(|| "<readonly/>".to_owned()));
    Ok(format!("<disk type='network' device='disk'>\n  {}\n</disk>", lines.join("\n  ")))
}

async fn sector_format(cluster: &cairn_export::Cluster, volume: cairn_types::VolumeId) -> Result<SectorFormat> {
    let size = cairn_admin::sectors::of(cluster, volume).await?;
    Ok(size.and_then(|size| size.parse().ok()).unwrap_or_default())
}

fn nbd_source(export: &str, host: &str, read_only: bool, format: SectorFormat) -> Source {
    let start = format!("<source protocol='nbd' name='{}'>", escape(export));
    let lines = [start, format!("  {host}"), "</source>".to_owned()].into_iter().chain(block_sizes(format));
    Source { lines: lines.collect(), read_only }
}

/// QEMU takes one portal, so this picks the first whose gateway runs.
async fn iscsi_source(handle: &Handle, volume: &VolumeInfo) -> Result<Source> {
    let targets = config::targets(handle).await?;
    let mut luns = targets.iter().flat_map(|target| target.luns.iter().map(move |lun| (target, lun)));
    let Some((target, lun)) = luns.find(|(_, lun)| lun.volume_id == volume.volume.0) else {
        bail!("volume {} is not an iSCSI LUN; add it to a target with `cairn iscsi lun create`", volume.name)
    };
    let mut portals = target.addresses.iter().filter(|it| it.up).filter_map(|it| it.address.parse::<SocketAddr>().ok());
    let portal = portals.find(|it| !it.ip().is_unspecified()).with_context(|| {
        format!("no running gateway of target {} has an address; run `cairn iscsi serve --listen IP`", target.name)
    })?;
    let iqn = escape(&target.iqn);
    let mut lines =
        vec![format!("<source protocol='iscsi' name='{iqn}/{}'>", lun.lun), format!("  {}", tcp_host(portal)?)];
    if let Some(user) = target.users.iter().flatten().next().map(|user| escape(user)) {
        lines.push(format!("  <auth username='{user}'>"));
        lines.push(format!("    <secret type='iscsi' usage='cairn-{user}'/>"));
        lines.push("  </auth>".to_owned());
    }
    lines.push("</source>".to_owned());
    lines.extend(block_sizes(lun.sector_size));
    Ok(Source { lines, read_only: lun.read_only })
}

fn block_sizes(format: SectorFormat) -> Option<String> {
    let (logical, physical) = match format {
        SectorFormat::Native512 => return None,
        SectorFormat::Emulated512 => (512, 4096),
        SectorFormat::Native4096 => (4096, 4096),
    };
    Some(format!("<blockio logical_block_size='{logical}' physical_block_size='{physical}'/>"))
}

fn tcp_host(address: SocketAddr) -> Result<String> {
    if address.ip().is_unspecified() || address.port() == 0 {
        return Err(usage(format!("a client cannot connect to {address}; give the address of the server")));
    }
    Ok(format!("<host name='{}' port='{}'/>", address.ip(), address.port()))
}

/// Escapes the value of an attribute in single quotes.
fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('\'', "&apos;")
}

fn socket_path(text: &str) -> Result<String, String> {
    let is_valid = text.starts_with('/') && text.len() <= UNIX_PATH_MAX && !text.contains(char::is_control);
    is_valid.then(|| text.to_owned()).ok_or_else(|| format!("expected an absolute path of up to {UNIX_PATH_MAX} bytes"))
}

fn device_name(text: &str) -> Result<String, String> {
    let letters = text.strip_prefix("vd").or_else(|| text.strip_prefix("sd")).unwrap_or_default();
    let is_valid = !letters.is_empty() && letters.bytes().all(|byte| byte.is_ascii_lowercase());
    is_valid.then(|| text.to_owned()).ok_or_else(|| "expected a name such as vda or sdb".to_owned())
}
