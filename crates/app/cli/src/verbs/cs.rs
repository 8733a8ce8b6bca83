//! `cairn cs`: chunk servers.

use crate::context::{Context, key_of, topology};
use crate::exit::usage;
use crate::quote;
use crate::report::Report;
use crate::thing::Thing;
use crate::verbs::{cluster, removal};
use anyhow::{Context as _, Result, bail};
use cairn_admin::servers;
pub use cairn_command::chunk_server::{CsOptions, Place, free_space, make_with_options};
use cairn_command::facts::{Destroys, Facts, Mark};
use cairn_cs::journal::JournalFileError;
use cairn_cs::{CsRunConfig, CsRunError, RepositoryError};
use cairn_hosts::procedures::stores::{self, Role, StoreSpec, begin_drain, server};
use cairn_hosts::procedures::waits;
use cairn_hosts::server_changes::{self, ServerLocation};
use cairn_hosts::{mounts, network};
use cairn_types::{CsId, HostId};
use cairn_wire::mds::CsInfo;
use clap::{Args, Subcommand};
use serde_json::json;
use std::net::SocketAddr;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub(crate) const CHUNK_SERVER: Thing = Thing::new("cs", "chunk server").by(&["id"]).listed(&[
    ("ID", "id"),
    ("HOST", "host"),
    ("ADDRESS", "addr"),
    ("STATE", "state"),
    ("TIER", "tier"),
    ("USED", "used"),
    ("SIZE", "capacity"),
]);

/// Where a chunk server keeps its chunks and how it serves them: `cs create`, `cs replace`.
#[derive(Args, Debug, Default)]
pub struct StoreArgs {
    /// Directory on the disk to use; created if missing.
    #[arg(short = 'r', value_name = "DIR")]
    repository: PathBuf,
    /// Address to listen on, `IP[:PORT]`. Default: the address from which the metadata servers are reached, and any
    /// free port.
    #[arg(short = 'a', value_name = "ADDR")]
    addr: Option<String>,
    /// Space to use. Default: 90 % of the free space.
    #[arg(long, value_parser = crate::size)]
    size: Option<u64>,
    /// Raw block device to use instead of a file in the directory; everything on it is lost.
    #[arg(long, value_name = "DEV")]
    device: Option<PathBuf>,
    /// Uses the device even if it holds a file system, a partition table, another store or similar data.
    #[arg(long, requires = "device")]
    force: bool,
    /// Initializes the whole store now instead of in the background.
    #[arg(long)]
    fill: bool,
    /// Host id, to simulate several hosts on one machine in tests.
    #[arg(long)]
    host_id: Option<HostId>,
    /// Makes every write durable before it is acknowledged, for clients that never flush.
    #[arg(long)]
    durable_always: bool,
    #[command(flatten)]
    journal: super::journal::JournalArgs,
}

impl StoreArgs {
    fn spec(&self) -> StoreSpec {
        let Self { size, force, fill, host_id, durable_always, .. } = *self;
        let repository = self.repository.clone();
        let addr = self.addr.clone();
        let device = self.device.clone();
        let journal = self.journal.wanted();
        StoreSpec { repository, addr, size, device, force, fill, host_id, durable_always, journal }
    }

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

/// Options of `cs create`.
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

/// Options of `cs replace`.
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

/// Options of `cs delete`.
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
    #[arg(long, conflicts_with_all = ["wait", "cancel"], add = Mark::DryRun)]
    dry_run: bool,
}

/// Commands for chunk servers.
#[derive(Subcommand, Debug)]
pub enum CsVerb {
    /// Lists the chunk servers.
    #[command(add = Facts::READS.for_viewers())]
    List,
    /// Shows one chunk server.
    #[command(add = Facts::READS.for_viewers())]
    Show {
        /// Id of the server.
        id: String,
    },
    /// Creates a chunk server in a directory.
    #[command(add = Facts::changes("POST /hosts/{host}/disks", Destroys::Named))]
    Create(MakeCsArgs),
    /// Drains a chunk server and removes it.
    #[command(add = Facts::changes("POST /servers/{id}/drain", Destroys::Named))]
    Delete(RmCsArgs),
    /// Replaces the disk of a chunk server. The server keeps its id and its location.
    #[command(add = Facts::changes("POST /hosts/{host}/disks", Destroys::Named))]
    Replace(ReplaceCsArgs),
    /// Adds, moves, resizes or removes the journal of a chunk server on this host, also while it runs.
    #[command(add = Facts::changes("PUT /servers/{id}/journal", Destroys::Nothing))]
    SetJournal(super::journal::ConfigureCsArgs),
    /// Keeps what is left of a stopped chunk server whose journal or log is damaged or gone, or that was rejected.
    #[command(add = Facts::changes_without_route("it changes the store of a stopped chunk server", Destroys::Named))]
    Salvage(super::damage::SalvageArgs),
    /// Runs a chunk server in the foreground.
    #[command(add = Facts::DAEMON)]
    Run {
        /// Directory of the server.
        #[arg(short = 'r', value_name = "DIR")]
        repository: PathBuf,
    },
    /// Sets the rack, row, room and site of a chunk server. It takes effect at the next start.
    ///
    /// Levels that are not given keep their name; an empty name clears the level.
    #[command(add = Facts::changes("PATCH /servers/{id}/location", Destroys::Nothing))]
    SetLocation {
        /// Directory of the server.
        #[arg(short = 'r', value_name = "DIR")]
        repository: PathBuf,
        /// The names.
        #[command(flatten)]
        place: PlaceArgs,
    },
    /// Sets the memory, the scrub period and the compaction budget of a chunk server, and shows them. It takes effect
    /// within seconds.
    #[command(add = Facts::changes("PATCH /servers/{id}/settings", Destroys::Nothing))]
    Set(super::cs_settings::SetArgs),
    /// Enlarges the store file of a chunk server after its file system has grown. The server keeps running.
    ///
    /// A store on a block device needs no command: it grows with the device.
    #[command(add = Facts::changes("POST /servers/{id}/grow", Destroys::Nothing))]
    Grow(super::cs_settings::GrowArgs),
    /// Writes the replicas of stopped chunk servers on this host to a file, for `metadata recover` on another host.
    #[command(add = Facts::READS)]
    Scan(super::recover::ScanArgs),
}

pub fn make(context: &Context, args: &MakeCsArgs) -> Result<Report> {
    create(context, args)?;
    eprintln!("run it with: cairn cs run -r {}", quote::shell(&args.store.repository));
    Ok(Report::json(json!({"repository": args.store.repository.to_string_lossy(), "tier": args.tier})))
}

/// Creates a chunk server.
fn create(context: &Context, args: &MakeCsArgs) -> Result<()> {
    args.store.check_device()?;
    args.store.check_place()?;
    let mut role = Role::new(args.tier);
    args.place.apply(&mut role.place);
    stores::make_store(context, &args.store.spec(), role)?;
    let dir = args.store.repository.display();
    eprintln!("created a chunk server of cluster {} in {dir}", context.name()?);
    Ok(())
}

/// Runs `cs replace`: a new, empty store for a server, under its id.
pub fn replace(context: &Context, args: &ReplaceCsArgs) -> Result<Report> {
    replace_store(context, args)?;
    Ok(Report::json(json!({"id": args.id, "repository": args.store.repository.to_string_lossy()})))
}

fn replace_store(context: &Context, args: &ReplaceCsArgs) -> Result<()> {
    args.store.check_device()?;
    args.store.check_place()?;
    let cs = CsId(args.id);
    let dir = &args.store.repository;
    if stores::replace(context, cs, &args.store.spec())? {
        eprintln!("{cs} has a new store in {}; missing replicas will be rebuilt on it", dir.display());
        eprintln!("run it with: cairn cs run -r {}", quote::shell(dir));
    }
    Ok(())
}

/// Runs `cs delete`; the exit code is 1 when it would be refused, with `--dry-run` too.
pub fn remove(context: &Context, args: &RmCsArgs) -> Result<Report> {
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
    // Only the JSON needs the cluster once more.
    Ok(if context.json() { Report::json(cluster::cs_json(&server(context, cs)?)) } else { Report::done() })
}

pub fn run(context: &Context, verb: &CsVerb) -> Result<Report> {
    let all = || super::stat::fetch(context).map(|(status, details)| super::stat::chunk_servers(&status, &details));
    match verb {
        CsVerb::List => Ok(CHUNK_SERVER.list(all()?)),
        CsVerb::Show { id } => CHUNK_SERVER.show(all()?, id),
        CsVerb::Create(args) => make(context, args),
        CsVerb::Delete(args) => remove(context, args),
        CsVerb::Replace(args) => replace(context, args),
        CsVerb::SetJournal(args) => super::journal::configure(args).map(Report::from),
        CsVerb::Salvage(args) => super::damage::salvage(context, args),
        CsVerb::Run { repository } => {
            let served = serve(repository);
            let cause = served.as_ref().err().and_then(|error| error.downcast_ref::<CsRunError>());
            let has_no_disk = matches!(cause, Some(CsRunError::Repository(RepositoryError::NoDevice { .. })));
            if has_no_disk || (served.is_err() && !repository.join("cs.conf").exists()) {
                tell_missing(repository, None);
            }
            if let Some(CsRunError::Journal(
                JournalFileError::Lost { .. } | JournalFileError::Outdated { .. } | JournalFileError::Foreign { .. },
            )) = cause
            {
                tell_missing(repository, Some(cairn_cs::journal::LINK));
            }
            served.map(Report::from)
        }
        CsVerb::Set(args) => super::cs_settings::set(context, args),
        CsVerb::Grow(args) => super::cs_settings::grow(context, args),
        CsVerb::Scan(args) => super::recover::scan(context, args).map(Report::from),
        CsVerb::SetLocation { repository, place } => set_location(repository, place),
    }
}

fn set_location(repository: &Path, place: &PlaceArgs) -> Result<Report> {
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
    Ok(Report::json(json!(location)))
}

/// Tells the clusters this machine knows that the directory of a chunk server is not there: one of them may miss it. It
/// can do without: the server is silent, too. With `file`, only that file of the directory is missing.
fn tell_missing(repository: &Path, file: Option<&str>) {
    let root = cairn_client::cluster::config_dir();
    let dir = path_of_missing(repository);
    let path = file.map_or_else(|| dir.clone(), |file| dir.join(file));
    for name in cairn_client::cluster::known_clusters(&root) {
        let context = Context::of(&name, &root);
        let told = context.host().and_then(|host| {
            if file.is_some() {
                wait_until_down(&context, host, &dir)?;
            }
            context.block_on(async |client| Ok(servers::report_missing(&client, host, &path).await?))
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
    let key = key_of(&files)?;
    let context = Context::of(&name, &cairn_client::cluster::config_dir());
    let mut config = CsRunConfig::new(repository, name, key, context.mds().unwrap_or_default());
    config.is_solid_state = is_solid_state(&config.dir.join("store"));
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

/// False if the drives are unknown. A replay after a long interval would take too long on a slow one.
fn is_solid_state(store: &Path) -> bool {
    let devices = cairn_hardware::devices::below(store);
    !devices.is_empty() && devices.iter().all(|device| !device.is_rotational)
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
    let id = cairn_cs::read_identity(&config.dir)?.cs;
    let (_, servers) = context.block_on(async |it| topology(&it).await)?;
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
