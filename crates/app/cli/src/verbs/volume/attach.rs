//! `cairn volume attach`, `detach` and `attachments`: volumes as block devices of a host.

use crate::context::Context;
use crate::exit::Ended;
use crate::report::Report;
use crate::table::print_table;
use crate::verbs::attach::{config, host};
use crate::verbs::nbd::catch_stop_signal;
use anyhow::Result;
use cairn_admin::attachments::{self, AttachOptions, Attachment, AttachmentKind};
use cairn_attach::commands::{self, NewAttachment};
use cairn_attach::service::release_claims;
use cairn_attach::{Failure, Host, supervisor};
use cairn_command::facts::{Destroys, Facts, Mark};
use cairn_device::Driver;
use cairn_service::{Handle, Local};
use clap::{Args, Subcommand, ValueEnum};

/// The commands for local block devices.
#[derive(Subcommand, Debug)]
pub enum AttachCommand {
    /// Makes a volume the block device /dev/cairn/NAME or the socket /run/cairn-attach/NAME, until `detach`.
    #[command(add = Facts::changes("POST /attachments", Destroys::Nothing))]
    Attach(AttachArgs),
    /// Removes the block device or socket of a volume, if it has one. One that is mounted or open is refused.
    #[command(add = Facts::changes("DELETE /attachments/{host}/{volume}", Destroys::Nothing))]
    Detach(DetachArgs),
    /// Lists the attached volumes of all hosts.
    #[command(add = Facts::READS)]
    Attachments,
    /// Restarts the server of a device whenever it ends.
    #[command(hide = true, add = Facts::DAEMON)]
    SuperviseDevice {
        /// Id of the attachment.
        id: String,
    },
    /// Serves a device.
    #[command(hide = true, add = Facts::DAEMON)]
    ServeDevice {
        /// Id of the attachment.
        id: String,
    },
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum DriverArg {
    Ublk,
    Nbd,
}

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
pub enum KindArg {
    Device,
    Vhost,
    Nbd,
}

/// The arguments of `attach`.
#[derive(Args, Debug)]
pub struct AttachArgs {
    /// Name or id of the volume, or a snapshot as VOLUME@NAME, which is read-only.
    #[arg(add = Mark::Volume)]
    pub name: String,
    /// A kernel device, a vhost-user-blk socket or an NBD socket. Sockets need `cairn attach serve`.
    #[arg(long = "as", value_name = "KIND", value_enum, default_value = "device")]
    pub kind: KindArg,
    /// Makes it the disk of a guest that can migrate live. Use it on both hosts. Writes are cached while one has it.
    #[arg(long)]
    migratable: bool,
    /// Attaches it again after a reboot. It needs `cairn attach serve`.
    #[arg(long)]
    persistent: bool,
    /// Refuses writes. Several hosts can attach a volume read-only.
    #[arg(long)]
    read_only: bool,
    /// Lets several hosts write at the same time, for a cluster file system. Use it on all of them.
    #[arg(long)]
    shared: bool,
    /// The kernel's driver. Default: ublk from Linux 6.16, where it can follow a resize, and otherwise NBD.
    #[arg(long, value_enum, conflicts_with = "host")]
    driver: Option<DriverArg>,
    /// Attaches it on this host, through its attachment service or agent.
    #[arg(long)]
    host: Option<String>,
}

/// The arguments of `detach`.
#[derive(Args, Debug)]
pub struct DetachArgs {
    /// Name or id of the volume, or a snapshot as VOLUME@NAME.
    #[arg(add = Mark::Volume)]
    name: String,
    /// Removes the device even if it is in use. Data that the kernel has not written yet is lost.
    #[arg(long, conflicts_with = "host")]
    force: bool,
    /// Takes it from that host even if it is in use, or the host is dead. Returns when the host cannot write to it.
    #[arg(long, requires = "host")]
    fence: bool,
    /// Detaches it from this host, through its attachment service or agent. For a volume that `nbd serve` or `vhost
    /// serve` had there, it declares that their guests are gone.
    #[arg(long)]
    host: Option<String>,
}

/// Runs one of them.
pub(super) fn run(context: &Context, command: &AttachCommand) -> Result<Report> {
    match command {
        AttachCommand::Attach(args) => {
            Ok(Report::new(attach(context, args)?, |attached| println!("{}", attached.device)))
        }
        AttachCommand::Detach(args) => {
            detach(context, args)?;
            Ok(Report::json(serde_json::json!({ "volume": args.name, "attached": false })))
        }
        AttachCommand::Attachments => list(context),
        AttachCommand::SuperviseDevice { id } => {
            supervisor::supervise(&host(context)?, id, &|| context.command()).map(Report::from)
        }
        AttachCommand::ServeDevice { id } => {
            let config = config(context)?;
            let serve = async { supervisor::serve(config, id, Box::pin(catch_stop_signal()?)).await };
            cairn_env_real::block_on_local(serve)?.map(Report::from)
        }
    }
}

fn attach(context: &Context, args: &AttachArgs) -> Result<Attachment> {
    let kind = match args.kind {
        KindArg::Device => AttachmentKind::Device,
        KindArg::Vhost => AttachmentKind::Vhost,
        KindArg::Nbd => AttachmentKind::Nbd,
    };
    let options = AttachOptions { kind, migratable: args.migratable, shared: args.shared, persistent: args.persistent };
    if let Some(host) = &args.host {
        return context.with_local(async |local| {
            Ok(attachments::attach(local, host, &args.name, args.read_only, options).await?)
        });
    }
    let driver = args.driver.map(|driver| match driver {
        DriverArg::Ublk => Driver::Ublk,
        DriverArg::Nbd => Driver::Nbd,
    });
    let new = NewAttachment { volume: &args.name, read_only: args.read_only, driver, options };
    let plan = context.with_local(async |local| commands::plan(local, &host(context)?, &new).await)?;
    commands::attach(plan, context.command()?).map_err(|error| match error.downcast() {
        Ok(Failure { reason, code }) => Ended { reason, code }.into(),
        Err(other) => other,
    })
}

fn detach(context: &Context, args: &DetachArgs) -> Result<()> {
    let name = &args.name;
    if let Some(host) = &args.host {
        return context.with_local(async |local| {
            if !args.fence {
                attachments::detach(local, host, name).await?;
            } else if !attachments::fence(local, host, name).await? {
                eprintln!("note: no running host named {host} had the volume; the fence holds when it returns");
            }
            Ok(())
        });
    }
    let resolve = || {
        context.with_local(async |local| match attachments::identify(local, name).await {
            Err(error) if error.is_not_found() => Ok(None),
            found => Ok(Some(found?.id)),
        })
    };
    let host = host(context)?;
    let ids = commands::find(&host, name, resolve)?;
    let may_leave_claim = ids.is_empty() || ids.iter().any(|id| !commands::is_served(&host, id));
    ids.iter().try_for_each(|id| commands::detach(&host, id, args.force))?;
    if ids.is_empty() && args.force {
        cairn_attach::release_socket(&host, name, &resolve().ok().flatten().unwrap_or_default())?;
    }
    if may_leave_claim && let Err(error) = context.with_local(async |local| release(local, &host, name).await) {
        eprintln!(
            "warning: the volume may still count as in use here; repeat this when the cluster answers: {error:#}"
        );
    }
    Ok(())
}

/// Deletes the claims that the attachments of this host have left, and names what a local detach does not release.
async fn release(local: &Local, host: &Host, name: &str) -> Result<()> {
    let kept = release_claims(host, &Handle::attach(&local.client, &local.cluster)).await?;
    let mut left = kept.iter().filter(|claim| !claim.endpoints.is_empty() && claim.host_id == host.identity.id);
    if let Some(own) = left.find(|claim| claim.names.contains(name)).map(|claim| &claim.host) {
        eprintln!("note: {name} has a guest of `nbd serve` or `vhost serve` here; if that is gone, add `--host {own}`");
    }
    Ok(())
}

fn list(context: &Context) -> Result<Report> {
    let all = context.with_local(async |local| Ok(attachments::list_with_guests(local).await?))?;
    let row = |Attachment { volume, host, device, kernel_device, read_only, kind, error, .. }| {
        let kernel_device = if kernel_device.is_empty() { format!("({})", kind.name()) } else { kernel_device };
        let access = if read_only { "read-only" } else { "read-write" };
        [volume, host, kernel_device, access.to_owned(), device, error.unwrap_or_default()]
    };
    Ok(Report::new(all, move |all| {
        print_table(["VOLUME", "HOST", "KERNEL DEVICE", "ACCESS", "DEVICE", "ERROR"], all.into_iter().map(row))
    }))
}
