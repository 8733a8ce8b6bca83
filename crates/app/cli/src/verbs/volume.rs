//! `cairn volume …`: block volumes.

pub(crate) mod attach;
pub(crate) mod images;
mod libvirt;
pub(crate) mod settings;
pub(crate) mod show;
mod trash;

use super::{job, placement};
use crate::confirm;
use crate::context::Context;
use crate::exit::usage;
use crate::report::Report;
use crate::units::VolumeSize;
use anyhow::{Context as _, Result};
use cairn_admin::dependents::{self, Operation};
use cairn_admin::trash::Plan;
use cairn_admin::{Code, destruction};
use cairn_admin::{Local, inheritance, sectors, volumes};
use cairn_client::LocalClient;
use cairn_command::facts::{Destroys, Facts, Mark, file_is_dash, file_is_stdout};
use cairn_command::lists;
use cairn_export::Cluster;
use cairn_layers::admin::Target;
use cairn_types::{BLOCK_SIZE_U64, InodeId, format_size};
use cairn_wire::mds::VolumeInfo;
use cairn_wire::mds::stripes::SealEffort;
use clap::Subcommand;
use settings::NewVolumeArgs;

/// Commands for block volumes. A volume is given by its name, id or global id.
#[derive(Subcommand, Debug)]
pub enum VolumeVerb {
    /// Creates a thin-provisioned volume: it uses space only as it is written.
    #[command(override_usage = "cairn volume create [OPTIONS] [NAME] <SIZE>")]
    #[command(add = Facts::changes("POST /volumes", Destroys::Nothing).for_operators())]
    Create {
        /// Name of the volume. Without one it is listed under its global id.
        name: String,
        /// Size, such as 10G or 1.5T. Units are binary.
        #[arg(value_parser = VolumeSize::parse)]
        size: Option<VolumeSize>,
        /// Encrypts its data with this key, or with `none` does not. Default: the key of the root directory. It cannot
        /// be changed afterwards.
        #[arg(long, value_name = "KEY")]
        encrypt: Option<String>,
        /// Its settings.
        #[command(flatten)]
        settings: NewVolumeArgs,
    },
    /// Lists the volumes.
    #[command(add = Facts::READS.for_viewers())]
    List {
        /// Lists only the volumes with this tag; may be repeated.
        #[arg(long, value_name = "KEY[=VALUE]", value_parser = lists::tag)]
        tag: Vec<String>,
        /// Lists only the volumes of this project.
        #[arg(long, value_name = "NAME")]
        project: Option<String>,
        /// Also lists the volumes of the S3 store, as JSON output always does.
        #[arg(long)]
        all: bool,
        /// Adds the health to JSON output. While the cluster is degraded, that takes up to 5 s.
        #[arg(long)]
        health: bool,
    },
    /// Shows one volume, with the space that it and its snapshots use.
    #[command(add = Facts::READS.for_viewers())]
    Show {
        /// Name or id of the volume.
        #[arg(add = Mark::Volume)]
        name: String,
        /// Counts the space however long that takes, instead of for 5 s.
        #[arg(long)]
        wait: bool,
        /// Leaves out the space, the snapshots and the dependents, so that no chunk server is asked.
        #[arg(long, conflicts_with = "wait")]
        brief: bool,
    },
    /// Grows or shrinks a volume.
    #[command(add = Facts::changes("POST /volumes/{volume}/resize", Destroys::Named).for_operators())]
    Resize {
        /// Name or id of the volume.
        #[arg(add = Mark::Volume)]
        name: String,
        /// New size (20G), or with a sign the amount to add (+10G) or remove (-10G).
        #[arg(value_parser = VolumeSize::parse, allow_hyphen_values = true)]
        size: VolumeSize,
        /// Allows a smaller size. Data past the new end is lost. Asks for confirmation on a terminal.
        #[arg(long)]
        shrink: bool,
        /// Does not ask for confirmation.
        #[arg(short = 'y', long)]
        yes: bool,
        /// Returns when every attachment has the new size.
        #[arg(long)]
        wait: bool,
    },
    /// Changes the placement, limits or tags of a volume, also while it is in use. Data moves in the background.
    #[command(add = Facts::changes("PATCH /volumes/{volume}", Destroys::Nothing).for_operators())]
    Set {
        /// Name or id of the volume.
        #[arg(add = Mark::Volume)]
        name: String,
        /// `replicas=N[:M]` or `encoding=M+N`, `compression=zstd|none`,
        /// `failure-domain=disk|host|rack|row|room|site`, `tier=0..3`,
        /// `iops-limit=N`, `bandwidth-limit=SIZE`, `template=NAME`, `tag.KEY=VALUE`. A limit of 0 or an empty tag
        /// removes it. For a hybrid volume: `fast-tier=0..3`, `fast-replicas=N`. Further limits: `iops-per-gib=N` and
        /// `bandwidth-per-gib=SIZE`; any of the four limits after `read-` or `write-`; `burst-iops=N`,
        /// `burst-bandwidth=SIZE` and `burst-seconds=N`.
        #[arg(required = true)]
        pairs: Vec<String>,
    },
    /// Deletes a volume and its data, or moves it to the trash.
    #[command(add = Facts::changes("DELETE /volumes/{volume}", Destroys::Named).for_operators())]
    Delete {
        /// Name or id of the volume.
        #[arg(add = Mark::Volume)]
        name: String,
        /// Deletes its snapshots too. Their clones are not affected.
        #[arg(long)]
        snapshots: bool,
        /// Whether it goes to the trash.
        #[command(flatten)]
        trash: trash::TrashArgs,
        /// Does not ask for confirmation.
        #[arg(short = 'y', long)]
        yes: bool,
    },
    /// Lists the volumes in the trash, with the time that each has left.
    #[command(add = Facts::READS.for_viewers())]
    Trash,
    /// Brings a volume back from the trash, with its snapshots, tags and settings.
    #[command(add = Facts::changes("POST /trash/{volume}/restore", Destroys::Nothing).for_operators())]
    Restore {
        /// The name that the volume had, or its id.
        name: String,
        /// A name in place of the one that it had.
        new_name: Option<String>,
    },
    /// Deletes volumes of the trash and their snapshots for good, before their time is up.
    #[command(add = Facts::changes("DELETE /trash/{volume}", Destroys::Named).for_operators())]
    Purge {
        /// The names that the volumes had, or their ids.
        #[arg(required_unless_present = "all", value_name = "NAME")]
        names: Vec<String>,
        /// Empties the trash.
        #[arg(long, conflicts_with = "names")]
        all: bool,
        /// Does not ask for confirmation.
        #[arg(short = 'y', long)]
        yes: bool,
    },
    /// Renames a volume.
    #[command(add = Facts::changes("PATCH /volumes/{volume}", Destroys::Nothing).for_operators())]
    Rename {
        /// Name or id of the volume.
        #[arg(add = Mark::Volume)]
        name: String,
        /// New name.
        new_name: String,
    },
    /// Creates a volume with the content of a snapshot. Nothing is copied.
    #[command(add = Facts::changes("POST /volumes", Destroys::Nothing).for_operators())]
    Clone {
        /// The snapshot.
        #[arg(value_name = "VOLUME@NAME")]
        snapshot: String,
        /// Name of the new volume. Without one it is listed under its global id.
        name: Option<String>,
        /// The key of what is written to a clone of a plain snapshot, or `none`. Default: as for a new volume.
        #[arg(long, value_name = "KEY")]
        encrypt: Option<String>,
        /// Its settings.
        #[command(flatten)]
        settings: NewVolumeArgs,
    },
    /// Returns a volume that is not in use to one of its snapshots. All snapshots are kept.
    #[command(add = Facts::changes("POST /volumes/{volume}/rollback", Destroys::Named).for_operators())]
    Rollback {
        /// The snapshot.
        #[arg(value_name = "VOLUME@NAME")]
        snapshot: String,
        /// Keeps the present content as the snapshot `before-rollback-TIME`. Nothing is lost, so it does not ask.
        #[arg(long)]
        keep: bool,
        /// As --keep, with this name for the snapshot.
        #[arg(long, value_name = "NAME")]
        keep_as: Option<String>,
        /// Does not ask for confirmation.
        #[arg(short = 'y', long)]
        yes: bool,
    },
    /// Makes a clone independent of its origin, and frees what deleted snapshots have left. An agent does the work.
    #[command(add = Facts::changes("POST /volumes/{volume}/flatten", Destroys::Nothing).for_operators())]
    Flatten {
        /// Name or id of the volume.
        #[arg(add = Mark::Volume)]
        name: String,
        /// Returns once the jobs are queued.
        #[arg(long)]
        no_wait: bool,
    },
    /// Erasure-codes or compresses what a volume holds now, and frees overwritten data. An agent does the work.
    #[command(add = Facts::changes("POST /volumes/{volume}/seal", Destroys::Nothing).for_operators())]
    Seal {
        /// Name or id of the volume.
        #[arg(add = Mark::Volume)]
        name: String,
        /// Returns once the job has finished.
        #[arg(long)]
        wait: bool,
    },
    /// Creates a volume from a raw or qcow2 image, or one that is usable at once from an NBD export.
    #[command(add = Facts::changes("POST /volume-imports", Destroys::Nothing))]
    Import(images::ImportArgs),
    /// Writes a volume or a snapshot to a raw or qcow2 image. Zeros become holes.
    #[command(add = Facts::changes("GET /volumes/{volume}/export", Destroys::Named)
        .data_if(|it| file_is_dash(it) || file_is_stdout(it)))]
    Export(images::ExportArgs),
    /// Commands for local block devices.
    #[command(flatten)]
    Device(attach::AttachCommand),
    /// Prints the `<disk>` element with which a libvirt domain uses a volume, over NBD, iSCSI or vhost-user.
    #[command(add = Facts::READS.for_operators())]
    LibvirtXml(libvirt::DiskArgs),
    /// Moves a volume to another cluster, with its snapshots and its global id, also while it is in use.
    #[command(add = Facts::changes("POST /moves", Destroys::Nothing).for_operators())]
    Move(super::clusters::moves::MoveArgs),
    /// Lists the moves out of this cluster.
    #[command(add = Facts::READS.for_viewers())]
    Moves,
}

pub fn run(context: &Context, verb: &VolumeVerb) -> Result<Report> {
    // What was typed wrong is reported before the cluster is asked.
    let (change, create) = match verb {
        VolumeVerb::Set { pairs, .. } => (settings::parse(pairs)?, None),
        VolumeVerb::Create { name, size, settings, .. } => (settings.change()?, Some(name_and_size(name, *size)?)),
        VolumeVerb::Clone { settings, .. } => (settings.change()?, None),
        _ => Default::default(),
    };
    match verb {
        VolumeVerb::Resize { name, size, shrink, yes, wait } => {
            return resize(context, name, *size, *shrink, *yes, *wait);
        }
        VolumeVerb::Delete { name, snapshots, trash, yes } => return delete(context, name, *snapshots, trash, *yes),
        VolumeVerb::Trash => return trash::list(context),
        VolumeVerb::Restore { name, new_name } => return trash::restore(context, name, new_name.clone()),
        VolumeVerb::Purge { names, yes, .. } => return trash::purge(context, names, *yes),
        VolumeVerb::Rollback { snapshot, keep, keep_as, yes } => {
            return match keep_as.clone().or_else(|| keep.then(cairn_admin::rollback::default_name)) {
                Some(kept) => rollback_keeping(context, snapshot, &kept),
                None => rollback(context, snapshot, *yes),
            };
        }
        VolumeVerb::Device(command) => {
            return attach::run(context, command).inspect(|_| warn_of_sectors(context, command));
        }
        VolumeVerb::Import(args) => return images::import(context, args),
        VolumeVerb::Export(args) => return images::export(context, args),
        VolumeVerb::LibvirtXml(args) => return libvirt::run(context, args),
        VolumeVerb::Move(args) => return super::clusters::moves::run(context, args),
        VolumeVerb::Moves => return super::clusters::moves::list(context),
        _ => {}
    }
    context.with_local(async |local| {
        let Local { client, cluster } = local;

        let volume = match (verb, create) {
            (VolumeVerb::List { tag, project, all, health }, _) => {
                return show::list(context, local, tag, project.as_deref(), *all, *health).await;
            }
            (VolumeVerb::Show { name, wait, brief }, _) => {
                let volume = cluster.volume(name).await?.volume;
                let report = show::one(local, volume, (!brief).then_some(*wait)).await?;
                // Scripts poll it, and the health may take seconds.
                let warning = if context.json() || *brief { None } else { show::bad_health(local, volume).await? };
                return Ok(report.remarks("warning", warning));
            }
            (VolumeVerb::Flatten { name, no_wait }, _) => {
                return flatten(client, cluster, name, *no_wait).await;
            }
            (VolumeVerb::Seal { name, wait }, _) => {
                let volume = cluster.volume(name).await?.volume;
                let job = cluster.seal(volume, SealEffort::Full).await?;
                if let Some(why) = cluster.seal_plan(volume).await?.obstacle {
                    eprintln!("note: it cannot be sealed at present, so the job will fail unless that changes: {why}");
                }
                return job::report(client, cluster, &[job], *wait).await;
            }
            (VolumeVerb::Rename { name, new_name }, _) => {
                let volume = cluster.volume(name).await?.volume;
                volumes::rename(cluster, volume, new_name.clone()).await?;
                return show::one(local, volume, None).await;
            }
            (VolumeVerb::Set { name, .. }, _) => {
                let info = cluster.volume(name).await?;
                warn(cairn_admin::projects::change_volume(local, &info, change).await?);
                info.volume
            }
            (VolumeVerb::Clone { snapshot, name, encrypt, .. }, _) => {
                let snapshot = cluster.snapshot(snapshot).await?;
                let clone = volumes::clone(local, name.clone(), &snapshot, encrypt.as_deref(), change).await?;
                warn(volumes::clone_warnings(local, &snapshot, clone).await?);
                clone
            }
            (VolumeVerb::Create { encrypt, .. }, Some((name, size))) => {
                inheritance::create(local, name, size, encrypt.as_deref(), change).await?
            }
            _ => unreachable!("handled above"),
        };
        placement::warn_if_unmet(client, InodeId(volume.0)).await;
        show::one(local, volume, None).await
    })
}

pub(crate) fn warn(warnings: impl IntoIterator<Item = String>) {
    warnings.into_iter().for_each(|warning| eprintln!("warning: {warning}"));
}

/// The bytes of a sector as the guest of a volume or of a snapshot knows it.
pub(crate) async fn logical_sector_size(cluster: &Cluster, target: &Target) -> Result<u32> {
    let volume = match target {
        Target::Volume(info) => info.volume,
        Target::Snapshot(snapshot) => snapshot.volume,
    };
    Ok(sectors::logical_size(sectors::of(cluster, volume).await?.unwrap_or(sectors::DEFAULT)))
}

/// Prints the warnings about a new LUN or namespace. It exists already, so this never fails.
pub(crate) async fn warn_of_export(handle: &cairn_service::Handle, volume: String) {
    let read = async move |local: Local| dependents::export_warnings(&local.cluster, &volume).await;
    warn(handle.run(read).await.unwrap_or_default());
}

/// A local device has sectors of 512 bytes. It exists already, so this never fails.
fn warn_of_sectors(context: &Context, command: &attach::AttachCommand) {
    let attach::AttachCommand::Attach(args) = command else { return };
    if args.kind == attach::KindArg::Vhost {
        return;
    }
    let size = context
        .with_cluster(async |_, cluster| logical_sector_size(cluster, &cluster.resolve(&args.name).await?).await);
    if let Ok(size @ 4096) = size {
        let name = &args.name;
        eprintln!(
            "warning: {name} has sectors of {size} bytes and the device does not; `losetup -P -b {size}` finds its partitions"
        );
    }
}

/// The volume called `name`.
pub fn find(context: &Context, name: &str) -> Result<VolumeInfo> {
    context.block_on(async |client| crate::context::volume(&client, name).await)
}

/// A single argument of `create` is the size.
fn name_and_size(first: &str, second: Option<VolumeSize>) -> Result<(Option<String>, u64)> {
    let missing =
        |_| usage(format!("the size is missing; write `cairn volume create {} 10G`", crate::quote::shell(first)));
    match second {
        Some(size) => Ok((Some(first.to_owned()), new_size(size, 0)?)),
        None => Ok((None, new_size(VolumeSize::parse(first).map_err(missing)?, 0)?)),
    }
}

async fn flatten(client: &LocalClient, cluster: &Cluster, name: &str, no_wait: bool) -> Result<Report> {
    let ids = cluster.flatten(cluster.volume(name).await?.volume).await?;
    if ids.is_empty() {
        eprintln!("volume {name} has no origin and nothing to merge");
    }
    job::report(client, cluster, &ids, !no_wait).await
}

/// The size in bytes that `size` means for a volume of `current` bytes. Prints a note when it is rounded.
fn new_size(size: VolumeSize, current: u64) -> Result<u64> {
    let (bytes, rounded) = size.resolve(current).map_err(|error| usage(error.to_string()))?;
    if rounded {
        eprintln!("note: the size is rounded up to {bytes} bytes, a multiple of the block size ({BLOCK_SIZE_U64})");
    }
    Ok(bytes)
}

fn resize(context: &Context, name: &str, size: VolumeSize, shrink: bool, yes: bool, wait: bool) -> Result<Report> {
    let info = find(context, name)?;
    let size = new_size(size, info.size)?;
    if size < info.size {
        if shrink {
            context.with_local(async |local| Ok(dependents::check(local, &info, Operation::Shrink).await?))?;
        }
        confirm_shrink(&info, size, shrink, yes)?;
    }
    context.with_local(async |local| {
        let Local { client, cluster } = local;
        if size < info.size {
            dependents::check(local, &info, Operation::Shrink).await?;
            cairn_admin::clients::describe_wait(client, &info).await.iter().for_each(|text| eprintln!("{text}"));
            let opened = volumes::open(local, info.volume, false).await;
            let open = opened.with_context(|| format!("open volume {}", info.name))?;
            if let Some(note) = volumes::shrink(cluster, &info, open, size).await? {
                eprintln!("note: {note}");
            }
        } else {
            cairn_admin::locks::check_resizable(cluster, &info).await?;
            volumes::grow(cluster, info.volume, size).await?;
        }
        if wait {
            cairn_admin::attachments::await_size(local, info.volume).await?;
        }
        show::one(local, info.volume, None).await
    })
}

fn confirm_shrink(info: &VolumeInfo, size: u64, shrink: bool, yes: bool) -> Result<()> {
    let old = format_size(info.size);
    let new = format_size(size);
    let plan = volumes::shrink_plan(info, size);
    if !shrink {
        let choices = "add --shrink to do that, or write +SIZE to grow the volume by SIZE";
        return Err(crate::exit::coded(Code::Unconfirmed, format!("this would shrink {plan}; {choices}")));
    }
    confirm::on_terminal(yes, &format!("this shrinks {plan}"))?;
    eprintln!("shrinking volume {} from {old} to {new}", info.name);
    Ok(())
}

fn delete(context: &Context, name: &str, with_snapshots: bool, args: &trash::TrashArgs, yes: bool) -> Result<Report> {
    let (info, plan, snapshots) = context.with_local(async |local| {
        let info = local.cluster.volume(name).await?;
        let plan = cairn_admin::trash::plan(local, &info, args.choice()).await?;
        let with_snapshots = with_snapshots || matches!(plan, Plan::Trash(_));
        let snapshots = volumes::plan_delete(&local.cluster, &info, with_snapshots, "--snapshots").await?;
        Ok((info, plan, snapshots))
    })?;
    if let Plan::Trash(seconds) = plan {
        return trash::put(context, &info, seconds, args, yes);
    }
    let data = std::iter::once(format!("its data ({})", format_size(info.size)));
    let names = snapshots.iter().map(|snapshot| format!("snapshot {}", snapshot.label.name));
    confirm::require(yes, &destruction::loss(format!("deleting volume {}", info.name), data.chain(names)).to_string())?;
    context.with_local(async |local| Ok(volumes::delete(local, &info, &snapshots).await?.into()))
}

fn rollback(context: &Context, name: &str, yes: bool) -> Result<Report> {
    let snapshot = context.with_local(async |local| {
        let snapshot = super::snapshot::finished(&local.cluster, name).await?;
        let info = local.cluster.volume(&snapshot.volume.0.to_string()).await?;
        dependents::check(local, &info, Operation::Rollback).await?;
        Ok(snapshot)
    })?;
    let volume = &snapshot.volume_name;
    let name = &snapshot.label.name;
    let loss = format!("a rollback to {name} loses what was written to volume {volume} since its last snapshot");
    confirm::require(yes, &format!("{loss}, unless you add --keep"))?;
    context.with_local(async |local| {
        volumes::rollback(local, &snapshot).await?;
        show::one(local, snapshot.volume, None).await
    })
}

fn rollback_keeping(context: &Context, name: &str, kept: &str) -> Result<Report> {
    context.with_local(async |local| {
        let snapshot = super::snapshot::finished(&local.cluster, name).await?;
        let prefix = format!("{}@", snapshot.volume_name);
        let kept = kept.strip_prefix(&prefix).unwrap_or(kept);
        cairn_admin::rollback::keeping(local, &cairn_admin::access::Scope::ALL, &snapshot, kept).await?;
        eprintln!("the former content is kept as snapshot {}", crate::quote::escape(&format!("{prefix}{kept}")));
        show::one(local, snapshot.volume, None).await
    })
}
