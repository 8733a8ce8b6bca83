//! `cairn drive`: physical drives.

use crate::context::Context;
use crate::report::Report;
use crate::thing::Thing;
use anyhow::{Context as _, Result, bail};
use cairn_client::cluster::host_name;
use cairn_command::facts::{Destroys, Facts};
use cairn_hardware::flush_check::{self, PORT_DEFAULT, Writer};
use cairn_hardware::prepare::Candidate;
use cairn_hardware::{health, smart};
use cairn_service::Handle;
use clap::{Args, Subcommand};
use serde_json::json;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::Duration;

const DRIVE: Thing = Thing::new("drive", "drive").by(&["name", "serial"]).shared();

const MOUNT_PARENT: &str = "/srv";
const MOUNT_OPTIONS: &str = "defaults,nofail,lazytime,noatime";

/// Commands for physical drives.
#[derive(Subcommand, Debug)]
pub enum DriveCommand {
    /// Erases an unused drive, and creates one partition with ext4 on it.
    #[command(
        add = Facts::changes_without_route("it formats a local drive, which is then mounted by hand", Destroys::Named)
    )]
    Prepare(PrepareArgs),
    /// Tests whether a drive keeps flushed data through a power cut.
    #[command(add = Facts::DAEMON)]
    CheckFlush(FlushArgs),
    /// Reads the health of this host's drives with smartctl, and stores it in the cluster.
    #[command(add = Facts::READS)]
    Report,
    /// Shows the health of the drives of all hosts.
    #[command(add = Facts::READS)]
    List,
    /// Shows each drive that matches.
    #[command(add = Facts::READS)]
    Show {
        /// Name or serial number of the drive.
        #[arg(value_name = "NAME|SERIAL")]
        name: String,
    },
}

/// Options of `drive prepare`.
#[derive(Args, Debug)]
pub struct PrepareArgs {
    /// The whole drive, such as /dev/sdb. Everything on it is lost.
    device: PathBuf,
    /// Prepares an SSD for journals, and discards its blocks.
    #[arg(long)]
    ssd: bool,
    /// Accepted for compatibility. No boot loader is ever installed.
    #[arg(long)]
    noboot: bool,
    /// Erases the drive even if it holds the store of a chunk server.
    #[arg(long)]
    force: bool,
    /// Does not ask for confirmation.
    #[arg(short = 'y', long)]
    yes: bool,
}

/// Options of `drive check-flush`.
#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("role").required(true).args(["listen", "server"]))]
pub struct FlushArgs {
    /// Runs the server, on a machine that keeps its power. Default address: 0.0.0.0:2520.
    #[arg(short = 'l', value_name = "ADDR", num_args = 0..=1, default_missing_value = "0.0.0.0")]
    listen: Option<String>,
    /// Runs the client, with the server at `HOST[:PORT]`.
    #[arg(short = 's', value_name = "HOST", requires = "dir")]
    server: Option<String>,
    /// Directory on the drive to test; created if missing.
    #[arg(short = 'd', value_name = "DIR", conflicts_with = "listen")]
    dir: Option<PathBuf>,
    /// Number of threads, each with its own file and counter.
    #[arg(short = 't', default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=200))]
    threads: u32,
    /// Stops writing after this time. By default the client writes until the power is cut.
    #[arg(long, value_name = "DURATION", value_parser = crate::units::seconds, conflicts_with = "listen")]
    time: Option<u64>,
}

/// Runs one of the commands.
pub fn run(context: &Context, command: &DriveCommand) -> Result<Report> {
    match command {
        DriveCommand::Prepare(args) => prepare(context, args),
        DriveCommand::CheckFlush(FlushArgs { server: Some(server), dir: Some(dir), threads, time, .. }) => {
            check_flushes(context, server, dir, *threads, time.map(Duration::from_secs)).map(Report::from)
        }
        DriveCommand::CheckFlush(FlushArgs { listen, .. }) => {
            let addr = crate::address::listen(listen.as_deref().unwrap_or_default(), PORT_DEFAULT)?;
            let listener = TcpListener::bind(addr).with_context(|| format!("listen on {addr}"))?;
            eprintln!("listening on {}; the counters are kept in memory", listener.local_addr()?);
            Ok(flush_check::serve(&listener)?.into())
        }
        DriveCommand::Report => send(context).map(Report::from),
        DriveCommand::List => list(context),
        DriveCommand::Show { name } => DRIVE.show(read(context)?, name),
    }
}

fn prepare(context: &Context, args: &PrepareArgs) -> Result<Report> {
    let candidate = Candidate::examine(&args.device)?;
    let device = args.device.display();
    // blkid does not know a store, and a stopped server does not hold its device.
    for node in candidate.nodes.iter().filter(|_| !args.force) {
        let found = std::fs::File::open(node).and_then(|file| cairn_cs::find_store(&file));
        let found = found.with_context(|| format!("read {}", node.display()))?;
        if let Some(store) = found {
            bail!("{} holds {store}; if its server was removed from the cluster, --force erases it", node.display());
        }
    }
    eprintln!("{device} has {} and is not in use. It holds:", cairn_types::format_size(candidate.size()));
    candidate.contents.iter().for_each(|line| eprintln!("  {line}"));
    crate::confirm::require(args.yes, &format!("this destroys all data on {device}"))
        .map_err(crate::confirm::as_usage)?;
    let prepared = candidate.prepare(args.ssd, |step| eprintln!("{step}"))?;
    let cluster = context.name().unwrap_or("cairn");
    let kind = if args.ssd { "ssd" } else { "cs" };
    let place = format!("{MOUNT_PARENT}/{cluster}-{kind}-{:.8}", prepared.uuid);
    let fstab = format!("UUID={} {place} ext4 {MOUNT_OPTIONS} 0 0", prepared.uuid);
    eprintln!("Done. Add this line to /etc/fstab, then run `mkdir {place} && mount {place}`:");
    Ok(Report::text(json!({"partition": prepared.partition, "uuid": prepared.uuid, "fstab": fstab}), fstab))
}

fn check_flushes(context: &Context, server: &str, dir: &Path, threads: u32, time: Option<Duration>) -> Result<()> {
    let server = crate::address::address(server, PORT_DEFAULT)?;
    let host = host_name();
    let create = || std::fs::create_dir_all(dir).and_then(|()| std::fs::canonicalize(dir));
    let dir = create().with_context(|| format!("create {}", dir.display()))?;
    cairn_env_real::sync_parent(&dir)?;
    let describe = || format!("test {} with the server at {server}", dir.display());
    let writers = (0..threads).map(|index| Writer::open(server, &host, &dir, index));
    let writers = writers.collect::<Result<Vec<_>, _>>().with_context(describe)?;
    let counters = Vec::from_iter(writers.iter().map(|it| json!({"disk": it.on_disk, "server": it.on_server})));
    let lines = writers.iter().enumerate().map(|(id, it)| format!("id{id}:{} -> {}", it.on_disk, it.on_server));
    // The test goes on until the power is cut.
    Report::text(counters, Vec::from_iter(lines).join("\n")).print(context.json())?;
    match writers.iter().filter(|writer| writer.has_lost_data()).count() {
        0 if writers.iter().all(|it| it.on_server == 0) => {
            eprintln!("the server has no counters yet: nothing is proven")
        }
        0 => eprintln!("no flushed data was lost"),
        count => bail!(
            "{count} of {threads} files have lost flushed data: do not use this drive, if the right one is mounted. \
             Restart the server before another test"
        ),
    }
    eprintln!("writing; cut the power of this machine after 15 seconds, then run the same command again");
    let outcomes: Vec<_> = std::thread::scope(|scope| {
        let running: Vec<_> = writers.into_iter().map(|writer| scope.spawn(move || writer.run(time))).collect();
        running.into_iter().map(|thread| thread.join().expect("a writer does not panic")).collect()
    });
    outcomes.into_iter().collect::<Result<(), _>>().with_context(describe)
}

fn send(context: &Context) -> Result<()> {
    // The cluster comes first: a mistyped name must not wake every drive.
    context.key()?;
    let host = context.host()?;
    let readings = smart::read_all()?;
    let count = readings.len();
    context.with_cluster(async |client, cluster| {
        Ok(health::report(&Handle::attach(client, cluster).store(), host, host_name(), readings).await?)
    })?;
    eprintln!("reported the health of {count} drive(s)");
    Ok(())
}

fn read(context: &Context) -> Result<Vec<health::Drive>> {
    context.with_cluster(async |client, cluster| Ok(health::list(&Handle::attach(client, cluster).store()).await?))
}

fn list(context: &Context) -> Result<Report> {
    let drives = read(context)?;
    let name = context.name()?.to_owned();
    Ok(Report::new(drives, move |drives| {
        if drives.is_empty() {
            eprintln!("no host has reported its drives; each needs smartmontools and cairn-send-diskinfo@{name}.timer")
        } else {
            crate::table::print_screen_table(cairn_top::drives::table(&drives))
        }
    }))
}
