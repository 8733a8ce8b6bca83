//! `cairn volume attach`, `detach` and `attachments`: volumes as block devices of a host.

mod daemon;

use crate::context::Context;
use crate::exit::{Ended, usage};
use crate::quote::shell;
use crate::report::Report;
use crate::table::print_table;
use anyhow::{Context as _, Result, bail, ensure};
use cairn_admin::attachments::{self, Attachment};
use cairn_admin::{Local, volumes};
use cairn_command::facts::{Facts, Mark};
use cairn_device::Driver;
use cairn_device::state::{self, Phase, ROOT, Slot, State};
use cairn_layers::admin::Target;
use cairn_service::Handle;
use clap::{Args, Subcommand, ValueEnum};
use std::fs::File;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::Duration;

const POLL_PERIOD: Duration = Duration::from_millis(50);
/// The processes of a device must start or end within this many periods: 3 minutes.
const POLLS_MAX: u32 = 3600;
/// udev opens a device briefly after each change, so another process may keep it open for this many periods.
const OPENER_POLLS_MAX: u32 = 40;

/// The commands for local block devices.
#[derive(Subcommand, Debug)]
pub enum AttachCommand {
    /// Makes a volume the block device /dev/cairn/NAME. A background process serves it until `detach`.
    #[command(add = Facts::changes("POST /attachments"))]
    Attach(AttachArgs),
    /// Removes the block device of a volume, if it has one. A device that is mounted or open is refused.
    #[command(add = Facts::changes("DELETE /attachments/{host}/{volume}"))]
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

/// The arguments of `attach`.
#[derive(Args, Debug)]
pub struct AttachArgs {
    /// Name or id of the volume, or a snapshot as VOLUME@NAME, which is read-only.
    #[arg(add = Mark::Volume)]
    pub name: String,
    /// Refuses writes. Several hosts can attach a volume read-only.
    #[arg(long)]
    read_only: bool,
    /// Lets other hosts use the volume too, with `attach --shared` or `nbd serve --shared`, as in a live migration.
    #[arg(long, conflicts_with = "host")]
    shared: bool,
    /// The kernel's driver. Default: ublk from Linux 6.16, where it can follow a resize, and otherwise NBD.
    #[arg(long, value_enum, conflicts_with = "host")]
    driver: Option<DriverArg>,
    /// Attaches it on this host, through its agent.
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
    /// Detaches it from this host, through its agent.
    #[arg(long)]
    host: Option<String>,
}

/// Runs one of them.
pub(super) fn run(context: &Context, command: &AttachCommand) -> Result<Report> {
    match command {
        AttachCommand::Attach(args) => {
            let attached = match &args.host {
                Some(host) => context.with_local(async |local| {
                    Ok(attachments::attach(local, host, &args.name, args.read_only).await?)
                })?,
                None => attach(context, args)?,
            };
            Ok(Report::new(attached, |attached| println!("{}", attached.device)))
        }
        AttachCommand::Detach(DetachArgs { name, force, host }) => {
            match host {
                Some(host) => context.with_local(async |local| Ok(attachments::detach(local, host, name).await?))?,
                None => detach(context, name, *force)?,
            }
            Ok(Report::json(serde_json::json!({ "volume": name, "attached": false })))
        }
        AttachCommand::Attachments => list(context),
        AttachCommand::SuperviseDevice { id } => daemon::supervise(context, id).map(Report::from),
        AttachCommand::ServeDevice { id } => daemon::serve(context, id).map(Report::from),
    }
}

fn slot(id: &str) -> Slot {
    Slot::new(Path::new(ROOT), id)
}

#[expect(clippy::disallowed_methods, reason = "a command polls the processes that serve a device")]
fn pause(duration: Duration) {
    std::thread::sleep(duration);
}

fn describe(state: &State) -> Attachment {
    let [device, by_id] = slot(&state.id).links(state).map(|link| link.display().to_string());
    Attachment {
        volume: state.name.clone(),
        volume_id: state.volume,
        host: cairn_client::cluster::host_name(),
        device,
        by_id,
        kernel_device: state.index.map(|index| state.driver.node(index).display().to_string()).unwrap_or_default(),
        driver: state.driver.name().to_owned(),
        read_only: state.read_only,
    }
}

/// The state that a new attachment of `name` begins with, apart from its driver.
async fn resolve(context: &Context, local: &Local, name: &str, read_only: bool) -> Result<State> {
    let (id, name, volume, snapshot) = match local.cluster.resolve(name).await? {
        Target::Volume(info) => (volumes::get(local, info.volume).await?.global_id, info.name, info.volume, None),
        Target::Snapshot(it) => {
            (it.label.id.to_string(), format!("{}@{}", it.volume_name, it.label.name), it.volume, Some(it.layer.0))
        }
    };
    Ok(State {
        cluster: context.name()?.to_owned(),
        id,
        name,
        volume: volume.0,
        snapshot,
        read_only: read_only || snapshot.is_some(),
        shared: false,
        driver: Driver::Nbd,
        may_fall_back: false,
        index: None,
        lease: None,
        baseline: None,
        phase: Phase::Starting,
    })
}

fn attach(context: &Context, args: &AttachArgs) -> Result<Attachment> {
    let host = context.host()?.to_string();
    let mut new = context.with_local(async |local| {
        let mut new = resolve(context, local, &args.name, args.read_only).await?;
        new.shared = args.shared && new.snapshot.is_none();
        if !new.shared && slot(&new.id).read()?.is_none() {
            let store = Handle::attach(&local.client, &local.cluster).store();
            attachments::check_free(&store, &new.id, &host, new.read_only).await?;
        }
        Ok(new)
    })?;
    if !state::is_link_name(&new.name) {
        return Err(usage(format!("a device in {ROOT} cannot be named {}; rename the volume", new.name)));
    }
    new.driver = Driver::choose(args.driver.map(|driver| match driver {
        DriverArg::Ublk => Driver::Ublk,
        DriverArg::Nbd => Driver::Nbd,
    }))?;
    new.may_fall_back = args.driver.is_none();
    let slot = slot(&new.id);
    let _lock = slot.lock()?;
    if slot.is_stopping() {
        // A `detach` was interrupted.
        stop(&slot)?;
        slot.clear()?;
    }
    bring_up(context, &slot, &new)
}

/// Starts the processes of the device unless they run, and waits until they serve it.
fn bring_up(context: &Context, slot: &Slot, new: &State) -> Result<Attachment> {
    let mut has_started = false;
    for _ in 0..POLLS_MAX {
        let running = slot.try_run()?;
        let old = slot.read()?;
        if let Some(old) = old.as_ref().filter(|old| running.is_none() || old.index.is_some()) {
            check_same(old, new)?;
        }
        match (running, old) {
            (None, Some(state)) if state.phase == Phase::Serving => return Ok(describe(&state)),
            (None, _) => pause(POLL_PERIOD),
            (Some(_), old) if has_started => return Err(failure(slot, old)?),
            (Some(running), old) => {
                prepare(slot, old, new)?;
                daemon::start(context, &new.id, running)?;
                has_started = true;
            }
        }
    }
    bail!("the device is not ready yet; run this command again, or see its log in {}", daemon::LOG_DIR)
}

fn check_same(old: &State, new: &State) -> Result<()> {
    let name = &old.name;
    let mode = if old.read_only { "read-only" } else { "for writing" };
    ensure!(old.cluster == new.cluster, "volume {name} is attached from the cluster {}; detach it first", old.cluster);
    ensure!(old.read_only == new.read_only, "volume {name} is attached {mode}; detach it first");
    let sharing = if old.shared { "with" } else { "without" };
    ensure!(old.shared == new.shared, "volume {name} is attached {sharing} --shared; detach it first");
    Ok(())
}

/// Writes the state for the processes that are about to start: that of the device which has lost them, or a new one.
fn prepare(slot: &Slot, old: Option<State>, new: &State) -> Result<()> {
    match old {
        Some(old) if matches!(old.phase, Phase::Serving | Phase::Resuming) && old.node().is_some() => {
            return Ok(slot.write(&State { phase: Phase::Resuming, ..old })?);
        }
        Some(mut old) => slot.remove_device(&mut old)?,
        None => {}
    }
    let [link, _] = slot.links(new);
    if link.is_symlink() {
        slot.remove()?;
        bail!("{} is the device of another volume; detach that, or rename this volume", link.display());
    }
    Ok(slot.write(new)?)
}

/// Why the processes have ended before the device was ready.
fn failure(slot: &Slot, state: Option<State>) -> Result<anyhow::Error> {
    match state {
        Some(State { phase: Phase::Failed { reason, code }, .. }) => {
            slot.remove()?;
            Ok(Ended { reason, code }.into())
        }
        _ => Ok(anyhow::anyhow!("the process of the device has ended; see its log in {}", daemon::LOG_DIR)),
    }
}

/// Ends the processes of a device. Its server flushes and gives the lease back.
fn stop(slot: &Slot) -> Result<()> {
    slot.ask_to_stop()?;
    for _ in 0..POLLS_MAX {
        if slot.try_run()?.is_some() {
            return Ok(());
        }
        pause(POLL_PERIOD);
    }
    bail!("the process of the device does not end; see its log in {}", daemon::LOG_DIR)
}

/// The id of the attachment of `name` on this host. It needs the cluster only for a volume that was renamed.
fn find(context: &Context, name: &str) -> Result<Option<String>> {
    let cluster = context.name()?;
    let mut all = state::list(Path::new(ROOT))?;
    all.retain(|it| it.cluster == cluster);
    let is_named = |it: &&State| it.name == name || it.id == name;
    if let Some(state) = all.iter().find(is_named) {
        return Ok(Some(state.id.clone()));
    }
    if all.is_empty() {
        return Ok(None);
    }
    let wanted = context.with_cluster(async |_, cluster| match cluster.resolve(name).await {
        Ok(Target::Volume(info)) => Ok(Some((info.volume.0, None))),
        Ok(Target::Snapshot(snapshot)) => Ok(Some((snapshot.volume.0, Some(snapshot.layer.0)))),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error.into()),
    })?;
    Ok(all.into_iter().find(|it| Some((it.volume, it.snapshot)) == wanted).map(|it| it.id))
}

fn detach(context: &Context, name: &str, force: bool) -> Result<()> {
    let Some(id) = find(context, name)? else { return Ok(()) };
    let slot = slot(&id);
    let _lock = slot.lock()?;
    let node = slot.read()?.and_then(|state| state.node()).filter(|_| !force);
    // While it is open exclusively, nobody can mount it.
    let claim = node.map(|node| claim(&node, name)).transpose()?;
    if let Some(device) = &claim
        && !slot.is_stopping()
        && slot.try_run()?.is_none()
    {
        let advice = || format!("flush volume {name}; `cairn volume detach --force` gives up what was not written");
        device.sync_all().with_context(advice)?;
    }
    stop(&slot)?;
    drop(claim);
    Ok(slot.remove()?)
}

/// A process that has the device or one of its partitions open, as far as this PID namespace shows it.
fn opener(node: &Path) -> Option<u32> {
    let number = node.metadata().ok()?.rdev();
    let partitions = format!("{}p", node.display());
    let is_device = |descriptor: &Path| {
        // Files elsewhere are not examined, because their file system may hang.
        let target = descriptor.read_link().unwrap_or_default();
        let is_same = || descriptor.metadata().is_ok_and(|it| it.file_type().is_block_device() && it.rdev() == number);
        target.starts_with("/dev") && (target.to_string_lossy().starts_with(&partitions) || is_same())
    };
    let has_it_open = |pid: &u32| {
        let descriptors = std::fs::read_dir(format!("/proc/{pid}/fd"));
        descriptors.into_iter().flatten().flatten().any(|entry| is_device(&entry.path()))
    };
    let processes = std::fs::read_dir("/proc").ok()?.flatten();
    processes.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok()).find(has_it_open)
}

/// Opens a device that nothing else uses. `O_EXCL` alone would miss a virtual machine or a database.
fn claim(node: &Path, name: &str) -> Result<File> {
    for poll in 0..=OPENER_POLLS_MAX {
        let Some(pid) = opener(node) else { break };
        ensure!(poll < OPENER_POLLS_MAX, "process {pid} has the device of volume {} open", shell(name));
        pause(POLL_PERIOD);
    }
    match File::options().read(true).custom_flags(libc::O_EXCL).open(node) {
        Err(error) if error.raw_os_error() == Some(libc::EBUSY) => {
            bail!("the device of volume {} is mounted or otherwise in use; release it first", shell(name))
        }
        other => other.with_context(|| format!("open {}", node.display())),
    }
}

fn list(context: &Context) -> Result<Report> {
    let all = context
        .with_cluster(async |client, cluster| Ok(attachments::list(&Handle::attach(client, cluster).store()).await?))?;

    let row = |Attachment { volume, host, device, kernel_device, read_only, .. }| {
        [volume, host, kernel_device, if read_only { "read-only" } else { "read-write" }.to_owned(), device]
    };
    Ok(Report::new(all, move |all| {
        print_table(["VOLUME", "HOST", "KERNEL DEVICE", "ACCESS", "DEVICE"], all.into_iter().map(row))
    }))
}
