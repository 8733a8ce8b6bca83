//! Verbs of chunk servers: `make-cs`, `rm-cs`, `replace-cs`, `cs run`.

use crate::address::advertised;
use crate::context::{Context, key_of, topology};
use crate::exit::{self, usage};
use crate::quote;
use crate::verbs::{cluster, preflight, removal, waits};
use anyhow::{Context as _, Result, bail};
use cairn_admin::servers;
pub use cairn_command::chunk_server::{CsOptions, Place, free_space, make_with_options};
use cairn_cs::journal::JournalFileError;
use cairn_cs::{CsIdentity, CsRunConfig, CsRunError, MakeCs, RepositoryError};
use cairn_hosts::server_changes::{self, ServerLocation};
use cairn_hosts::{mounts, network};
use cairn_types::{CsId, HostId};
use cairn_wire::mds::{CsInfo, CsState, MdsRequest};
use clap::{Args, Subcommand};
use serde_json::json;
use std::net::SocketAddr;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Where a chunk server keeps its chunks and how it serves them: `make-cs`, `replace-cs`.
#[derive(Args, Debug, Default)]
pub struct StoreArgs {
    /// Directory on the disk to use; created if missing.
    #[arg(short = 'r', value_name = "DIR")]
    pub(super) repository: PathBuf,
    /// Address to listen on, `IP[:PORT]`. Default: the address from which the metadata servers are reached, and any
    /// free port.
    #[arg(short = 'a', value_name = "ADDR")]
    pub(super) addr: Option<String>,
    /// Space to use. Default: 90 % of the free space.
    #[arg(long, value_parser = crate::size)]
    pub(super) size: Option<u64>,
    /// Raw block device to use instead of a file in the directory; everything on it is lost.
    #[arg(long, value_name = "DEV")]
    pub(super) device: Option<PathBuf>,
    /// Uses the device even if it holds a file system, a partition table, another store or similar data.
    #[arg(long, requires = "device")]
    pub(super) force: bool,
    /// Initializes the whole store now instead of in the background.
    #[arg(long)]
    pub(super) fill: bool,
    /// Host id, to simulate several hosts on one machine in tests.
    #[arg(long)]
    pub(super) host_id: Option<HostId>,
    /// Makes every write durable before it is acknowledged, for clients that never flush.
    #[arg(long)]
    pub(super) durable_always: bool,
    #[command(flatten)]
    pub(super) journal: super::journal::JournalArgs,
}

impl StoreArgs {
    /// Refuses a mount point without its disk, and asks before a store takes most of the root file system.
    fn check_place(&self) -> Result<()> {
        mounts::check_mounted(&self.repository)?;
        if self.device.is_none() && mounts::is_on_root(&self.repository) && !self.repository.join("cs.conf").exists() {
            eprintln!("warning: {}", cairn_hosts::planner::root_warning(&self.repository, self.size));
            if self.size.is_none() && crate::confirm::ask("Continue?")? == Some(false) {
                bail!("nothing was changed");
            }
        }
        Ok(())
    }

    /// Refuses a device that is none: whatever a file holds would be overwritten, with `--force` or without.
    fn check_device(&self) -> Result<()> {
        let Some(device) = &self.device else { return Ok(()) };
        let found = std::fs::metadata(device).with_context(|| format!("look at the device {}", device.display()))?;
        if !found.file_type().is_block_device() {
            let device = device.display();
            return Err(usage(format!(
                "{device} is not a block device; to keep the store in a file, use -r DIR without --device"
            )));
        }
        Ok(())
    }
}

/// Options of `make-cs`.
#[derive(Args, Debug)]
pub struct MakeCsArgs {
    #[command(flatten)]
    store: StoreArgs,
    /// Tier, 0 to 3.
    #[arg(short = 't', default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=3))]
    tier: u8,
    #[command(flatten)]
    place: PlaceArgs,
}

/// Options of `replace-cs`.
#[derive(Args, Debug)]
pub struct ReplaceCsArgs {
    /// Id of the server, as `cs list` shows it.
    #[arg(value_parser = server_id)]
    id: u32,
    #[command(flatten)]
    store: StoreArgs,
}

/// Where a server stands: copies are kept apart on these levels where `failure-domain` says so.
#[derive(Args, Debug, Default)]
pub struct PlaceArgs {
    /// Rack of the server. The name must be unique within its row.
    #[arg(long, value_name = "NAME", value_parser = place_name)]
    rack: Option<String>,
    /// Row of the server. The name must be unique within its room.
    #[arg(long, value_name = "NAME", value_parser = place_name)]
    row: Option<String>,
    /// Room of the server. The name must be unique within its site.
    #[arg(long, value_name = "NAME", value_parser = place_name)]
    room: Option<String>,
    /// Site.
    #[arg(long, value_name = "NAME", value_parser = place_name)]
    site: Option<String>,
}

/// How long a server that cannot start waits for the cluster to notice that it is down.
const NOTICED_WITHIN: Duration = Duration::from_secs(20);
const CONNECT_PATIENCE: Duration = Duration::from_secs(2);

pub(super) fn server_id(text: &str) -> Result<u32, String> {
    super::id(text, "CS#", "chunk server")
}

fn place_name(text: &str) -> Result<String, String> {
    server_changes::check_place_name(text).map_err(|error| error.to_string())?;
    Ok(text.to_owned())
}

impl PlaceArgs {
    fn is_empty(&self) -> bool {
        [&self.rack, &self.row, &self.room, &self.site].iter().all(|name| name.is_none())
    }

    /// Replaces the names that were given.
    fn apply(&self, place: &mut Place) {
        let pairs = [
            (&self.rack, &mut place.rack),
            (&self.row, &mut place.row),
            (&self.room, &mut place.room),
            (&self.site, &mut place.site),
        ];
        for (given, kept) in pairs {
            if let Some(name) = given {
                kept.clone_from(name);
            }
        }
    }
}

/// Options of `rm-cs`.
#[derive(Args, Debug)]
pub struct RmCsArgs {
    /// Id of the server, as `cs list` shows it.
    #[arg(value_parser = server_id)]
    id: u32,
    /// Waits until the server is drained; with -f, until no chunk lacks replicas.
    #[arg(long, conflicts_with = "cancel")]
    wait: bool,
    /// Cancels a removal that is in progress.
    #[arg(long, conflicts_with = "force")]
    cancel: bool,
    /// Drops a permanently lost server at once, without draining it.
    #[arg(short = 'f')]
    force: bool,
    /// With -f: drops the server even if some chunks have no other intact, reachable replica. Their data is declared
    /// lost.
    #[arg(long, requires = "force")]
    lose_data: bool,
    /// Changes nothing; shows what would be moved or lost, and whether the removal would be refused.
    #[arg(long, conflicts_with_all = ["wait", "cancel"])]
    dry_run: bool,
}

/// Commands for a server on this host.
#[derive(Subcommand, Debug)]
pub enum CsVerb {
    /// Runs a chunk server in the foreground.
    Run {
        /// Directory of the server.
        #[arg(short = 'r', value_name = "DIR")]
        repository: PathBuf,
    },
    /// Sets the rack, row, room and site of a chunk server. It takes effect at the next start.
    ///
    /// Levels that are not given keep their name; an empty name clears the level.
    SetLocation {
        /// Directory of the server.
        #[arg(short = 'r', value_name = "DIR")]
        repository: PathBuf,
        /// The names.
        #[command(flatten)]
        place: PlaceArgs,
    },
    /// Sets the memory and the scrub period of a chunk server, and shows them. It takes effect within seconds.
    Set(super::cs_settings::SetArgs),
    /// Enlarges the store file of a chunk server after its file system has grown. The server keeps running.
    ///
    /// A store on a block device needs no command: it grows with the device.
    Grow(super::cs_settings::GrowArgs),
    /// Writes the replicas of stopped chunk servers on this host to a file, for `recover-metadata` on another host.
    Scan(super::recover::ScanArgs),
}

/// Who a new store is for.
pub(super) struct Role {
    replaces: Option<CsId>,
    /// The host it counts as for good; the machine that runs it when there is none.
    host: Option<HostId>,
    tier: u8,
    place: Place,
}

impl Role {
    pub(super) fn new(tier: u8) -> Self {
        Self { replaces: None, host: None, tier, place: Place::default() }
    }

    /// In the tier and the place of another server, and if it `replaces` that one, with its id.
    pub(super) fn like(old: &CsInfo, replaces: bool) -> Self {
        let cairn_wire::mds::Location { rack, row, room, site, .. } = old.location.clone();
        Self {
            replaces: replaces.then_some(old.cs),
            host: None,
            tier: old.tier,
            place: Place { rack, row, room, site },
        }
    }
}

/// Gives the raw store of a server that has lost its directory a new one.
pub(super) fn adopt(
    context: &Context,
    dir: &Path,
    device: &Path,
    (server, store): (&CsInfo, [u8; 16]),
    listen: SocketAddr,
) -> Result<()> {
    let options = CsOptions { listen, durable_always: false, place: Role::like(server, true).place };
    let make = MakeCs {
        dir: dir.to_owned(),
        cluster: context.block_on(async |client| client.cluster().context("the cluster did not send its id"))?,
        cluster_name: context.name()?.to_owned(),
        replaces: Some(server.cs),
        host: context.host()?,
        host_is_given: false,
        tier: server.tier,
        size: None,
        device: None,
        force: false,
        fill: false,
        options: serde_json::to_string_pretty(&options)? + "\n",
    };
    Ok(cairn_cs::repository::adopt(&make, device, store)?)
}

/// Runs `make-cs`.
pub fn make(context: &Context, args: &MakeCsArgs) -> Result<()> {
    create(context, args)?;
    eprintln!("run it with: cairn cs run -r {}", quote::shell(&args.store.repository));
    super::print_if_json(context, json!({"repository": args.store.repository.to_string_lossy(), "tier": args.tier}));
    Ok(())
}

/// Creates a chunk server.
fn create(context: &Context, args: &MakeCsArgs) -> Result<()> {
    args.store.check_device()?;
    args.store.check_place()?;
    let mut role = Role::new(args.tier);
    args.place.apply(&mut role.place);
    make_store(context, &args.store, role)?;
    let dir = args.store.repository.display();
    eprintln!("created a chunk server of cluster {} in {dir}", context.name()?);
    Ok(())
}

pub(super) fn make_store(context: &Context, args: &StoreArgs, role: Role) -> Result<()> {
    let name = context.name()?;
    let cluster = context.block_on(async |client| client.cluster().context("the cluster did not send its id"))?;
    let addr = match &args.addr {
        Some(text) => advertised(text, 0)?,
        None => SocketAddr::new(context.own_ip()?, 0),
    };
    // One that takes the place of another may listen where that one does until it is drained.
    super::mds::check_address(SocketAddr::new(addr.ip(), if role.replaces.is_none() { addr.port() } else { 0 }))?;
    let given = args.host_id.or(role.host);
    let host = given.map_or_else(|| context.host(), Ok)?;
    let free = free_space(&args.repository).unwrap_or(u64::MAX);
    if let Some(size) = args.size.filter(|size| args.device.is_none() && *size > free) {
        let (size, free) = (cairn_types::format_size(size), cairn_types::format_size(free));
        bail!("--size {size}: {} has only {free} free", args.repository.display());
    }
    preflight::warn_about_alignment(args.device.as_deref().unwrap_or(&args.repository));
    preflight::warn_about_reachability(context, cluster, addr, role.replaces);
    if args.size.is_none() && args.device.is_none() && free != u64::MAX {
        let takes = cairn_types::format_size(free / 100 * cairn_cs::FREE_SHARE_PERCENT);
        let (free, dir) = (cairn_types::format_size(free), args.repository.display());
        eprintln!("the store will use {takes} of the {free} free in {dir}; choose another size with --size SIZE");
    }
    let journal = args.journal.create(&args.repository)?;
    let make = MakeCs {
        dir: args.repository.clone(),
        cluster,
        cluster_name: name.to_owned(),
        replaces: role.replaces,
        host,
        host_is_given: given.is_some(),
        tier: role.tier,
        size: args.size,
        device: args.device.clone(),
        force: args.force,
        fill: args.fill,
        options: String::new(),
    };
    make_with_options(&make, &CsOptions { listen: addr, durable_always: args.durable_always, place: role.place })?;
    if let Some(journal) = journal {
        let attach = || anyhow::Ok(journal.attach(&mut cairn_cs::Repository::open(&args.repository, name)?)?);
        attach().context("the server was created without its journal; add it with `cairn configure-cs`")?;
    }
    Ok(())
}

/// Runs `replace-cs`: a new, empty store for a server, under its id.
///
/// Each step may be the last one before a crash; the same command goes on from there.
pub fn replace(context: &Context, args: &ReplaceCsArgs) -> Result<()> {
    replace_store(context, args)?;
    super::print_if_json(context, json!({"id": args.id, "repository": args.store.repository.to_string_lossy()}));
    Ok(())
}

fn replace_store(context: &Context, args: &ReplaceCsArgs) -> Result<()> {
    args.store.check_device()?;
    args.store.check_place()?;
    let (cs, dir) = (CsId(args.id), &args.store.repository);
    let old = server(context, cs)?;
    let made = match cairn_cs::read_identity(dir) {
        Ok(found) if found.cs != Some(cs) || found.cluster_name != context.name()? => {
            bail!("{} belongs to another chunk server; name an empty directory on the new disk", dir.display())
        }
        Ok(found) => Some(found),
        Err(_) => None,
    };
    // An earlier run of this command may have come to its end without being able to say so.
    if let Some(made) = &made
        && old.state != CsState::Dropped
        && context.call(MdsRequest::CsReplace { cs, store: made.store }).is_ok()
    {
        eprintln!(
            "nothing was changed: {} is the store of {cs} already. To replace that store, name an empty directory",
            dir.display()
        );
        return Ok(());
    }
    let old = waits::until_noticed(context, old)?;
    // Asked first, so that what is refused leaves no directory behind.
    let works = old.state.serves();
    match old.state {
        CsState::Dropped => {}
        _ if works && old.draining => {}
        _ if works => removal::check_drain(context, cs)?,
        _ => removal::check(context, cs)?,
    }
    let made = match made {
        Some(made) => made,
        None => make_replacement(context, &args.store, &old)?,
    };
    if works {
        // Not before the new store is there: one that cannot be made must not cost the one that works.
        if !old.draining {
            begin_drain(context, cs)?;
        }
        eprintln!("{cs} is reachable: draining it to other servers first");
        waits::until_drained(context, cs, true)?;
    } else if old.state != CsState::Dropped {
        context.call(MdsRequest::CsRemove { cs, force: true, cancel: false })?;
    }
    finish_replacement(context, cs, made.store)?;
    replaced(cs, dir)
}

/// Gives a dropped server its new store.
pub(super) fn finish_replacement(context: &Context, cs: CsId, store: [u8; 16]) -> Result<()> {
    let waiting = |left| eprintln!("{left} replicas of the old store are being removed");
    context.block_on(async |client| Ok(servers::replace_store(&client, cs, store, waiting).await?))
}

/// Makes the new store of a server, in its tier and place.
fn make_replacement(context: &Context, args: &StoreArgs, old: &CsInfo) -> Result<CsIdentity> {
    let (_, servers) = context.block_on(async |client| topology(&client).await)?;
    let host = kept_host(old, &servers, context.host()?);
    make_store(context, args, Role { host, ..Role::like(old, true) })?;
    Ok(cairn_cs::read_identity(&args.repository)?)
}

/// The host a new store keeps from the old one of its server; none when it counts as on the machine that runs it.
///
/// It keeps one only where this machine is seen to play several. A single other host at its addresses may be what the
/// machine itself was before its system disk was replaced.
fn kept_host(old: &CsInfo, servers: &[CsInfo], machine: HostId) -> Option<HostId> {
    let host = old.location.host;
    if host == machine || !cluster::is_local(old.addr) {
        return None;
    }
    let others = servers.iter().filter(|cs| cs.state != CsState::Dropped && cluster::is_local(cs.addr));
    let plays_another = others.map(|cs| cs.location.host).any(|other| other != host && other != machine);
    plays_another.then_some(host)
}

fn replaced(cs: CsId, dir: &Path) -> Result<()> {
    eprintln!("{cs} has a new store in {}; missing replicas will be rebuilt on it", dir.display());
    eprintln!("run it with: cairn cs run -r {}", quote::shell(dir));
    Ok(())
}

fn server(context: &Context, cs: CsId) -> Result<CsInfo> {
    context.block_on(async |client| Ok(servers::find(&client, cs).await?))
}

/// Runs `rm-cs`; the exit code is 1 when it would be refused, with `--dry-run` too.
pub fn remove(context: &Context, args: &RmCsArgs) -> Result<i32> {
    let cs = server(context, CsId(args.id))?.cs;
    if args.dry_run {
        return removal::show(context, cs, args.force, args.lose_data);
    }
    if args.force {
        removal::drop_server(context, cs, args.lose_data)?;
    } else if args.cancel {
        context.block_on(async |client| Ok(servers::cancel_drain(&client, cs).await?))?;
    } else {
        begin_drain(context, cs)?;
    }
    if args.wait && args.force {
        waits::until_copied(context, cs)?;
    } else if args.wait {
        waits::until_drained(context, cs, false)?;
    } else if args.cancel {
        eprintln!("{cs} is no longer being removed; it keeps its remaining replicas");
    } else if !args.force {
        eprintln!(
            "{cs} is being drained: its replicas are moved to other servers first; `cairn stat` shows the progress"
        );
    }
    if context.json() {
        println!("{:#}", cluster::cs_json(&server(context, cs)?));
    }
    Ok(exit::DONE)
}

/// Begins to empty a server. One that is being emptied goes on, whatever has come to speak against it since.
fn begin_drain(context: &Context, cs: CsId) -> Result<()> {
    let waits_for = context.block_on(async |client| Ok(servers::drain(&client, cs).await?))?;
    waits_for.iter().for_each(|line| eprintln!("{line}"));
    Ok(())
}

/// Runs a verb of the daemon.
pub fn run(context: &Context, verb: &CsVerb) -> Result<()> {
    match verb {
        CsVerb::Run { repository } => {
            let served = serve(repository);
            let cause = served.as_ref().err().and_then(|error| error.downcast_ref::<CsRunError>());
            let has_no_disk = matches!(cause, Some(CsRunError::Repository(RepositoryError::NoDevice { .. })));
            if has_no_disk || (served.is_err() && !repository.join("cs.conf").exists()) {
                tell_missing(repository, None);
            }
            if let Some(CsRunError::Journal(JournalFileError::Lost { .. })) = cause {
                tell_missing(repository, Some(cairn_cs::journal::LINK));
            }
            served
        }
        CsVerb::Set(args) => super::cs_settings::set(context, args),
        CsVerb::Grow(args) => super::cs_settings::grow(context, args),
        CsVerb::Scan(args) => super::recover::scan(context, args),
        CsVerb::SetLocation { repository, place } => set_location(context, repository, place),
    }
}

fn set_location(context: &Context, repository: &Path, place: &PlaceArgs) -> Result<()> {
    if place.is_empty() {
        return Err(usage("give at least one of --rack, --row, --room and --site"));
    }
    cairn_cs::read_identity(repository)?;
    // Its error says how to repair a damaged file.
    CsOptions::read(repository)?;
    let PlaceArgs { rack, row, room, site } = place;
    let change = ServerLocation { rack: rack.clone(), row: row.clone(), room: room.clone(), site: site.clone() };
    let location = server_changes::locate(repository, &change)?;
    eprintln!("the location takes effect at the next start of this chunk server; existing replicas are not moved");
    super::print_if_json(context, json!(location));
    Ok(())
}

/// Tells the clusters this machine knows that the directory of a chunk server is not there: one of them may miss it. It
/// can do without: the server is silent, too. With `file`, only that file of the directory is missing.
fn tell_missing(repository: &Path, file: Option<&str>) {
    let (root, dir) = (cairn_client::cluster::config_dir(), path_of_missing(repository));
    let path = file.map_or_else(|| dir.clone(), |file| dir.join(file));
    for name in cairn_client::cluster::known_clusters(&root) {
        let context = Context::of(&name, &root);
        let told = context.host().and_then(|host| {
            if file.is_some() {
                wait_until_down(&context, host, &dir)?;
            }
            context.call(MdsRequest::CsMissing { host, repository: path.display().to_string() }).map(|_| ())
        });
        if let Err(error) = told {
            eprintln!("could not notify cluster {name} that {} is missing: {error:#}", path.display());
        }
    }
}

/// The cluster ignores a report about a server that it still counts as active, as it does just after a stop.
fn wait_until_down(context: &Context, host: HostId, dir: &Path) -> Result<()> {
    let is_active = |cs: &CsInfo| cs.location.host == host && Path::new(&cs.repository) == dir && cs.state.serves();
    context.block_on(async |client| {
        let begun = tokio::time::Instant::now();
        while begun.elapsed() < NOTICED_WITHIN && topology(&client).await?.1.iter().any(is_active) {
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
        Ok(())
    })
}

/// The path as [`serve`] would have told it to the cluster: links in the part that is there are followed.
fn path_of_missing(repository: &Path) -> PathBuf {
    let path = std::path::absolute(repository).unwrap_or_else(|_| repository.to_path_buf());
    let there = |part: &Path| Some((std::fs::canonicalize(part).ok()?, path.strip_prefix(part).ok()?.to_path_buf()));
    match path.ancestors().find_map(there) {
        Some((real, rest)) if !rest.as_os_str().is_empty() => real.join(rest),
        Some((real, _)) => real,
        None => path,
    }
}

fn serve(repository: &Path) -> Result<()> {
    let name = cairn_cs::read_identity(repository)?.cluster_name;
    let files = cairn_client::cluster::ClusterFiles::new(&name)?;
    let options = CsOptions::read(repository)?;
    // What the cluster shows as its place must mean the same everywhere.
    let repository = std::fs::canonicalize(repository).with_context(|| format!("resolve {}", repository.display()))?;
    let (key, context) = (key_of(&files)?, Context::of(&name, &cairn_client::cluster::config_dir()));
    let mut config = CsRunConfig::new(repository, name, key, context.mds().unwrap_or_default());
    let Place { rack, row, room, site } = options.place;
    config.place = [rack, row, room, site];
    config.listen = Some(listen_address(&context, &config, options.listen)?);
    config.durable_always = options.durable_always;
    config.host_name = cairn_client::cluster::host_name();
    config.machine = machine();
    let told = config.dir.join("mds.list");
    let known = move || std::fs::read_to_string(&told).unwrap_or_default().lines().flat_map(str::parse).collect();
    super::nodes::follow(&config.cluster_name, config.key.clone(), known)?;
    cairn_cs::run(&config)?;
    Ok(())
}

/// The configured address. If this host has lost that, the server follows a metadata server that an operator has moved
/// here. Without one this may be a clone, whose start would lock the original's store out for good.
fn listen_address(context: &Context, config: &CsRunConfig, listen: SocketAddr) -> Result<SocketAddr> {
    if network::can_bind(listen.ip()) {
        return Ok(listen);
    }
    let lacking = network::lacking(listen.ip());
    let is_here = |mds: &&SocketAddr| {
        network::is_own(mds.ip()) && std::net::TcpStream::connect_timeout(mds, CONNECT_PATIENCE).is_ok()
    };
    let Some(ip) = config.mds.iter().find(is_here).map(SocketAddr::ip) else {
        bail!("{lacking}; run `cairn node address NEW_ADDRESS`, or on a clone `cairn node new-id`");
    };
    let (id, (_, servers)) =
        (cairn_cs::read_identity(&config.dir)?.cs, context.block_on(async |it| topology(&it).await)?);
    if let Some(cs) = servers.iter().find(|cs| Some(cs.cs) == id && cs.state.serves() && !network::is_own(cs.addr.ip()))
    {
        bail!("{lacking}, and {} still runs at {}; if this host is a clone, run `cairn node new-id`", cs.cs, cs.addr);
    }
    eprintln!("{lacking}, so this server listens on {ip}; `cairn node address {ip}` makes that last");
    Ok(SocketAddr::new(ip, listen.port()))
}

/// Identity of this machine. A file that cannot be read is no reason not to serve.
fn machine() -> Option<HostId> {
    let found = cairn_client::cluster::host_id().context("this chunk server keeps its previous host id");
    found.inspect_err(|error| eprintln!("{error:#}")).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::verbs::fixtures;

    #[test]
    fn a_new_store_keeps_its_host_only_where_one_machine_plays_several() {
        let [machine, first, second] = [1, 2, 3].map(|byte| HostId([byte; 16]));
        let (here, elsewhere) = ("127.0.0.1", "192.0.2.1");
        let (active, dropped) = (CsState::Active, CsState::Dropped);
        let cases = [
            (here, first, vec![(here, second, active)], Some(first)),
            // One that was made without `--host-id` beside them changes nothing for the others.
            (here, first, vec![(here, second, active), (here, machine, active)], Some(first)),
            (here, machine, vec![(here, first, active), (here, second, active)], None),
            // Another machine, whatever its name.
            (elsewhere, first, vec![(here, second, active)], None),
            // This machine had another identity when the old disk was last run.
            (here, first, vec![(here, machine, active)], None),
            (here, first, vec![(here, first, active), (elsewhere, second, active)], None),
            (here, first, vec![(here, second, dropped)], None),
        ];
        for (ip, host, others, kept) in cases {
            let old = CsInfo { state: dropped, ..fixtures::cs(1025, ip, host) };
            let mut servers = vec![old.clone()];
            for (ip, host, state) in &others {
                servers.push(CsInfo { state: *state, ..fixtures::cs(1026, ip, *host) });
            }
            assert_eq!(kept_host(&old, &servers, machine), kept, "{ip}, {host}, {others:?}");
        }
    }

    #[test]
    fn a_file_is_no_device() {
        let scratch = tempfile::tempdir().unwrap();
        let file = scratch.path().join("backup.tar.gz");
        std::fs::write(&file, "mine").unwrap();
        let store = StoreArgs {
            repository: scratch.path().join("cs1"),
            addr: None,
            size: None,
            device: Some(file),
            force: true,
            fill: false,
            host_id: None,
            durable_always: false,
            journal: Default::default(),
        };
        let refused = store.check_device().unwrap_err().to_string();
        assert!(refused.ends_with(
            "backup.tar.gz is not a block device; to keep the store in a file, use -r DIR without --device"
        ));
    }
}
