//! `cairn quickstart`: a whole cluster on this machine in seconds, made of the daemons an operator starts by hand.
//!
//! Three metadata servers, four chunk servers (each its own failure domain), a mount, an NBD export of the volume
//! `demo`, the management service, iSCSI and NVMe/TCP targets, an NFS server and an S3 gateway.
//!
//! With a command after `--` it runs the command against the cluster, stops the cluster and exits with the
//! command's status.

#[macro_use]
extern crate cairn_command;

mod api;
mod children;
mod layout;
mod members;
mod msm;
mod nfs;
mod ownership;
mod s3;
mod startup;
mod targets;

use anyhow::Result;
use api::Api;
use cairn_admin::cluster::health_word;
use cairn_command::address::UNIX_PATH_MAX;
use cairn_command::context::Context;
use cairn_command::quote;
use cairn_supervisor::{Lifetime, Log, Process, StopFlag, pause};
use children::Children;
use clap::Args;
use layout::Layout;
use startup::Startup;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

/// Metadata servers of a quickstart cluster, by default and at most.
const MDS_COUNT: usize = 3;
/// Chunk servers of a quickstart cluster, by default and at least.
const CS_COUNT: usize = 4;
/// Enough for the widest encoding, and for its repair.
const CS_COUNT_MAX: usize = 40;
/// The volume that is exported.
const DEMO_VOLUME: &str = "demo";

/// Options of `quickstart`.
#[derive(Args, Debug)]
pub struct QuickstartArgs {
    /// Directory for all data. Starting again with the same directory serves the same data.
    #[arg(long, default_value = "cairn-quickstart")]
    dir: PathBuf,
    /// Space preallocated for each chunk server, at least 512M. Default: 3G, or a sixteenth of the free
    /// space if that is less.
    #[arg(long, visible_alias = "size", value_name = "SIZE", value_parser = cairn_command::units::size)]
    cs_size: Option<u64>,
    /// Number of chunk servers of a new cluster, 4 to 40. An encoding M+N needs M+N, and one more for repair. Each one
    /// above four takes another port.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(CS_COUNT as i64..=CS_COUNT_MAX as i64))]
    cs_count: Option<u8>,
    /// Number of metadata servers of a new cluster, 1 or 3. Default: 3. With one, the cluster starts sooner and takes
    /// less CPU time, but its metadata have no second copy.
    #[arg(long, value_name = "N", value_parser = mds_count)]
    mds_count: Option<usize>,
    /// Uses the first thirteen free ports from this one up. Default: random ports from 15000 up.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    first_port: Option<u16>,
    /// Does not mount the file system.
    #[arg(long)]
    no_mount: bool,
    /// Does not start the NFS server or the iSCSI and NVMe/TCP targets, and creates no volumes for them.
    #[arg(long)]
    no_targets: bool,
    /// Does not start the S3 gateway.
    #[arg(long)]
    no_s3: bool,
    /// Switches the archive of the metadata log off, so that the chunk servers hold only your data.
    #[arg(long)]
    no_log_archive: bool,
    /// Starts so many clusters, as members of one multi-cluster. The others are `quickstart2` and so on, in
    /// directories of those names below --dir, and each takes 16 more ports.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=4))]
    clusters: u8,
    /// Runs this command against the cluster, then stops the cluster.
    #[arg(last = true)]
    command: Vec<std::ffi::OsString>,
}

fn mds_count(text: &str) -> Result<usize, &'static str> {
    text.parse().ok().filter(|count| [1, MDS_COUNT].contains(count)).ok_or("it must be 1 or 3")
}

/// Runs `quickstart`; gives the exit code.
pub fn run(args: &QuickstartArgs) -> Result<i32> {
    let begun = now();
    cairn_command::optimization::note_if_unoptimized();
    let stop = StopFlag::install()?;
    let _alone = layout::keep_others_out(&args.dir)?;
    let fresh = !Layout::exists(&args.dir);
    let layout = if fresh {
        let mds_count = args.mds_count.unwrap_or(MDS_COUNT);
        let cs_count = args.cs_count.map_or(CS_COUNT, usize::from);
        Layout::create(&args.dir, mds_count, cs_count, args.cs_size, args.first_port)?
    } else {
        Layout::open(&args.dir)?
    };
    note_ignored_options(args, &layout);
    layout.check_ports(&unused_ports(args, &layout))?;
    let others = members::layouts(args, &layout)?;
    let mut members = members::Members::new(&others)?;
    let mut children = Children::new(&layout)?;
    let outcome = start_and_serve(args, &layout, &mut children, &mut members, &stop, fresh, begun);
    let stopped = children.stop_all().and(members.stop_all());
    let code = outcome?;
    match stopped {
        // The status of a command is what its caller acts on.
        Err(error) if !args.command.is_empty() => eprintln!("cairn: {error:#}"),
        stopped => stopped?,
    }
    Ok(code)
}

fn note_ignored_options(args: &QuickstartArgs, layout: &Layout) {
    if args.cs_count.is_some_and(|count| usize::from(count) != layout.cs_count()) {
        eprintln!("note: this cluster was created with {} chunk servers; --cs-count is ignored", layout.cs_count());
    }
    if args.mds_count.is_some_and(|count| count != layout.mds_count()) {
        eprintln!("note: --mds-count is ignored; this cluster was created with --mds-count {}", layout.mds_count());
    }
    // The size of a chunk server is rounded down to MiB.
    if args.cs_size.is_some_and(|size| size >> 20 != layout.state.cs_size >> 20) {
        let size = cairn_types::format_size(layout.state.cs_size);
        eprintln!("note: this cluster was created with chunk servers of {size}; --cs-size is ignored");
    }
}

/// The ports of the services that the options turn off.
fn unused_ports(args: &QuickstartArgs, layout: &Layout) -> Vec<u16> {
    let state = &layout.state;
    let mut ports = Vec::new();
    if args.no_s3 {
        ports.push(state.s3_port);
    }
    if args.no_targets {
        ports.extend([state.iscsi_port, state.nvme_port, state.nfs_port]);
    }
    ports.into_iter().flatten().collect()
}

#[expect(clippy::disallowed_methods, reason = "the start-up time is shown to the user")]
fn now() -> Instant {
    Instant::now()
}

fn start_and_serve(
    args: &QuickstartArgs,
    layout: &Layout,
    children: &mut Children<'_>,
    members: &mut members::Members<'_>,
    stop: &StopFlag,
    fresh: bool,
    begun: Instant,
) -> Result<i32> {
    let context = &Context::of(&layout.state.cluster, &layout.config_dir());
    let mount = !args.no_mount && can_open_fuse();
    layout.write_environment(&nbd_uri(layout), mount, None, &[])?;
    let stat = Startup { layout, context, children, stop, fresh, has_demo: true }.run()?;
    ownership::give_root_to_caller(context)?;
    if args.no_log_archive {
        let pairs = vec![(cairn_wire::mds::parameters::LOG_ARCHIVE.to_owned(), "0".to_owned())];
        context.with_cluster(async |client, _| {
            Ok(client.call(cairn_wire::mds::MdsRequest::ConfigSet { pairs }).await?)
        })?;
    }
    let api = api::start(layout, context, children)?;
    let has_targets = !args.no_targets;
    // Before the front ends, which follow moves only in a cluster that has a bridge.
    let peer = members.start(layout, context, children, stop)?;
    let mut targets = if has_targets { targets::start(layout, context, children)? } else { Vec::new() };
    if has_targets {
        targets.push(nfs::start(layout, context, children, fresh)?);
    }
    targets.extend(peer);
    let mounted = start_front_ends(layout, context, children, mount)?;
    layout.write_environment(&nbd_uri(layout), mounted, Some(&api.url), &targets)?;
    if !args.no_s3 {
        targets.extend(s3::start(layout, context, children)?);
    }
    children.write_pids()?;
    let health = if children.ended().is_empty() { health_word(&stat) } else { "degraded" };
    if args.command.is_empty() {
        print_welcome(layout, children, mounted, &api, health, begun.elapsed());
        members.print_welcome(layout);
        children.wait_for_stop(stop);
        eprintln!("stopping");
        return Ok(0);
    }
    eprintln!("cluster {} is up after {:.1} s: {health}", layout.state.cluster, begun.elapsed().as_secs_f64());
    run_command(args, layout, children, mounted, &api, &targets, stop)
}

/// False, with a note, when this user cannot mount a FUSE file system.
fn can_open_fuse() -> bool {
    let Err(error) = std::fs::File::options().read(true).write(true).open("/dev/fuse") else { return true };
    let advice = match error.kind() {
        std::io::ErrorKind::NotFound => "run `modprobe fuse`, or pass the device to the container",
        _ => "run as root, or get access to the device",
    };
    eprintln!("note: continuing without the mount: cannot open /dev/fuse: {error}; for a mount, {advice}");
    false
}

fn is_demo_locked(context: &Context) -> bool {
    let is_locked = context.with_cluster(async |_, cluster| {
        Ok(cairn_admin::locks::is_locked(cluster, cluster.volume(DEMO_VOLUME).await?.volume).await?)
    });
    is_locked.unwrap_or(false)
}

/// Starts agent, NBD server and mount; true when the namespace is mounted.
fn start_front_ends(layout: &Layout, context: &Context, children: &mut Children<'_>, mount: bool) -> Result<bool> {
    let listen = format!("127.0.0.1:{}", layout.state.nbd_port);
    let socket = layout.nbd_socket().display().to_string();
    let mut words = vec!["nbd", "serve", DEMO_VOLUME, "--listen", &listen];
    if socket.len() <= UNIX_PATH_MAX {
        words.extend(["--unix", &socket]);
    } else {
        eprintln!("note: {socket} is too long for a Unix socket, so {DEMO_VOLUME} is served on TCP only");
    }
    children.start_front_end("agent", "runs jobs", &["agent"])?;
    children.start_front_end("nbd", &nbd_uri(layout), &words)?;
    match children.wait_for_port("nbd", &listen) {
        // After a failover the volume is a replica here, and only a running cluster can take it back.
        Err(error) if is_demo_locked(context) => {
            eprintln!("note: continuing without the NBD server: {error:#}");
        }
        started => started?,
    }
    if !mount {
        return Ok(false);
    }
    let dir = layout.mount_dir();
    children::take_away_dead_mount(&dir)?;
    let place = dir.display().to_string();
    children.start_front_end("mount", &place, &["mount", "--foreground", &place])?;
    match children.wait_for_mount(&dir) {
        // Mounting also needs privileges or `fusermount3`, and containers often have neither.
        Err(error) if !children.list().any(|child| child.label == "mount") && !may_mount() => {
            eprintln!("note: continuing without the mount: {error:#}; for a mount, install fuse3 or run as root");
            Ok(false)
        }
        mounted => mounted.map(|()| true),
    }
}

/// True when this process has `CAP_SYS_ADMIN`, with which mount(2) needs no helper.
fn may_mount() -> bool {
    const CAP_SYS_ADMIN: u32 = 21;
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("CapEff:")?.trim(), 16).ok());
    mask.is_some_and(|mask| mask & (1 << CAP_SYS_ADMIN) != 0)
}

fn nbd_uri(layout: &Layout) -> String {
    format!("nbd://127.0.0.1:{}/{DEMO_VOLUME}", layout.state.nbd_port)
}

fn run_command(
    args: &QuickstartArgs,
    layout: &Layout,
    children: &mut Children<'_>,
    mounted: bool,
    api: &Api,
    targets: &[(&str, String)],
    stop: &StopFlag,
) -> Result<i32> {
    let mut command = Command::new(&args.command[0]);
    command.args(&args.command[1..]);
    layout.environment(&mut command)?;
    for name in s3::VARIABLES {
        command.env_remove(name);
    }
    command.env("CAIRN_NBD", nbd_uri(layout)).envs(targets.iter().cloned());
    command.envs(msm::token(layout).map(|token| ("CAIRN_MSM_TOKEN", token)));
    if mounted {
        command.env("CAIRN_MOUNT", layout.mount_dir());
    }
    command.env("CAIRN_API", &api.url).env("CAIRN_API_TOKEN", &api.token);
    let mut running = match Process::start(&mut command, Lifetime::Independent, Log::Inherited) {
        Ok(running) => running,
        Err(error) => {
            eprintln!("cairn: run {}: {error}", args.command[0].to_string_lossy());
            // As a shell has it.
            return Ok(if error.kind() == std::io::ErrorKind::NotFound { 127 } else { 126 });
        }
    };
    let began = now();
    loop {
        if let Some(exit) = running.poll(cairn_env_real::clock::monotonic()) {
            return Ok(exit.code());
        }
        children.report_ended(|line| eprintln!("{line}"));
        if stop.is_to_be_passed_on() {
            // The user's command may take as long as it likes.
            running.stop(cairn_types::Instant(u64::MAX));
        }
        pause((began.elapsed() / 10).clamp(Duration::from_millis(10), Duration::from_millis(100)));
    }
}

fn print_welcome(layout: &Layout, children: &Children<'_>, mounted: bool, api: &Api, health: &str, took: Duration) {
    let cluster = &layout.state.cluster;
    let dir = layout.dir.display();
    tell!("Cluster {cluster} is up after {:.1} s: {health}. Its directory is {dir}.", took.as_secs_f64());
    tell!("");
    tell!("{:<7} {:>7}  WHERE", "WHAT", "PID");
    for child in children.list() {
        tell!("{:<7} {:>7}  {}", child.label, child.process.id(), child.place);
    }
    tell!("");
    api.print_console();
    tell!("");
    tell!("Type in another terminal, starting with the first line:");
    tell!("  . {}", quote::shell(layout.environment_file()));
    let mut lines = vec![("cairn stat".to_owned(), "health, space, servers")];
    if mounted {
        lines.push(("cp -r /etc \"$CAIRN_MOUNT/\"".to_owned(), "files, three replicas each"));
    }
    lines.push(("qemu-img info $CAIRN_NBD".to_owned(), "the demo volume over NBD"));
    if children.list().any(|child| child.label == "s3") {
        lines.push(("cairn s3 status".to_owned(), "object storage at $CAIRN_S3"));
    }
    if children.list().any(|child| child.label == "nfs") {
        lines.push(("sudo mount -o port=$CAIRN_NFS_PORT 127.0.0.1:/ /mnt".to_owned(), "the files over NFS"));
    }
    lines.push(("cairn top".to_owned(), "live figures"));
    lines.push(("cairn volume create disk1 10G".to_owned(), "a volume of your own"));
    lines.push(("cairn snapshot create demo first".to_owned(), "a snapshot, while the volume is in use"));
    lines.push(("cairn volume clone demo@first copy".to_owned(), "a writable clone of it"));
    lines.push(("cairn bench --rw randwrite --iodepth 32".to_owned(), "performance, compared with the raw disk"));
    if let Some(victim) = children.list().find(|child| child.label.starts_with("cs")) {
        lines.push((format!("kill -9 {}", victim.process.id()), "kill a chunk server; reads and writes continue"));
    }
    let width = lines.iter().map(|(command, _)| command.len()).max().unwrap_or_default();
    lines.iter().for_each(|(command, what)| tell!("  {command:width$}  # {what}"));
    tell!("");
    tell!("Ctrl-C stops everything; the same command starts it again with the same data.");
}
