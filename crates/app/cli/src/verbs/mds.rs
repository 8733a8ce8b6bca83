//! Verbs of metadata servers: `make-mds`, `rm-mds`, `mds run`.

use crate::address::advertised;
use crate::context::{Context, key_of};
use crate::exit::usage;
use crate::password::Password;
use crate::quote;
use crate::verbs::preflight;
use anyhow::{Context as _, Result, bail};
use cairn_client::cluster::MDS_PORT_DEFAULT;
pub use cairn_command::metadata_server::{join, make_first};
use cairn_mds::repository;
use cairn_mds::shell::{RunConfig, run as run_daemon};
use cairn_types::MdsId;
use clap::{Args, Subcommand};
use serde_json::json;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// Options of `make-mds`.
#[derive(Args, Debug)]
pub struct MakeMdsArgs {
    /// Creates a new cluster; this is its first metadata server.
    #[arg(short = 'I')]
    pub(super) init: bool,
    /// Address to listen on, `IP[:PORT]`. The default port is 2510.
    #[arg(short = 'a', value_name = "ADDR")]
    pub(super) addr: String,
    /// Directory for log and state, with at least 10 GB free.
    #[arg(short = 'r', value_name = "DIR")]
    pub(super) repository: PathBuf,
    /// Accepts a directory with less than 10 GB free, for tests and small clusters.
    #[arg(long)]
    pub(super) little_space: bool,
    /// Prompts for the cluster password and stores its key on this host. A new cluster always needs one.
    #[arg(short = 'p')]
    pub(super) password: bool,
    /// Reads the password from the first line of a file instead of prompting.
    #[arg(long)]
    pub(super) password_file: Option<PathBuf>,
    /// Metadata servers of the cluster to join, separated by commas; saved in bs.list.
    #[arg(short = 'b', value_name = "ADDR", value_delimiter = ',')]
    pub(super) bootstrap: Vec<String>,
}

/// Options of `rm-mds`.
#[derive(Args, Debug)]
pub struct RmMdsArgs {
    /// Id of the server, as `mds list` shows it.
    #[arg(value_parser = |text: &str| super::id::<u64>(text, "MDS#", "metadata server"))]
    id: u64,
}

/// Options of `configure-mds`.
#[derive(Args, Debug)]
pub struct ConfigureMdsArgs {
    /// Directory of a stopped metadata server on this host.
    #[arg(short = 'r', value_name = "DIR")]
    repository: PathBuf,
    /// New address of a metadata server, `ID@IP[:PORT]`. The default port is 2510. Repeat for each server that moves.
    #[arg(short = 'n', value_name = "ID@ADDR", required = true)]
    moved: Vec<String>,
}

/// Commands for a server on this host.
#[derive(Subcommand, Debug)]
pub enum MdsVerb {
    /// Runs a metadata server in the foreground.
    Run {
        /// Directory of the server.
        #[arg(short = 'r', value_name = "DIR")]
        repository: PathBuf,
    },
}

/// Runs `make-mds`.
pub fn make(context: &Context, args: &MakeMdsArgs) -> Result<()> {
    let dir = create(context, args)?;
    eprintln!("run it with: cairn mds run -r {}", quote::shell(&dir));
    let id = cairn_hosts::units::mds_identity(&dir).map(|it| it.id);
    super::print_if_json(context, json!({"id": id, "repository": dir.to_string_lossy()}));
    Ok(())
}

/// Creates a metadata server, and returns its directory.
pub(super) fn create(context: &Context, args: &MakeMdsArgs) -> Result<PathBuf> {
    if args.init && !context.is_named() {
        return Err(usage("name the new cluster with -c NAME or CAIRN_CLUSTER"));
    }
    let name = context.name()?;
    let addr = own_address(&args.addr)?;
    if args.init {
        refuse_known_name(context)?;
    }
    let context = &context.with_bootstrap(&args.bootstrap)?;
    let key = match args.init || args.password || args.password_file.is_some() {
        true if args.init => Password::ask(args.password_file.as_deref(), true)?.key(name)?,
        true => Password::ask(args.password_file.as_deref(), false)?.verified_key(context, "make-mds")?,
        false => context.key()?,
    };
    cairn_hosts::mounts::check_mounted(&args.repository)?;
    let mut fresh = FreshDir::prepare(&args.repository)?;
    check_space(&args.repository, super::cs::free_space(&args.repository), args.little_space)?;
    let dir = std::fs::canonicalize(&args.repository).context("resolve the server directory")?;
    let id = if args.init { make_first(context, &key, addr, &dir)? } else { join(context, &key, addr, &dir)? };
    fresh.keep();
    context.keep_bootstrap()?;
    context.add_to_bs_list(&[addr])?;
    if !args.init && key.dir().is_none() {
        super::nodes::register(context, &key)?;
    }
    eprintln!("created metadata server {} of cluster {name} in {}", id.0, dir.display());
    Ok(dir)
}

/// The key of a living cluster must not be replaced by that of a new one.
fn refuse_known_name(context: &Context) -> Result<()> {
    let (name, path) = (context.name()?, context.files()?.key_path());
    if path.exists() {
        let dir = path.parent().unwrap_or(&path).display();
        bail!(
            "this host belongs to a cluster called {name}: choose another name for the new one. If all metadata \
             servers of the old one are lost, its data is still on its chunk servers, and `cairn recover-metadata` \
             recovers it. Only if the old cluster is no longer needed, remove {dir}"
        );
    }
    Ok(())
}

/// The address `-a` gives a metadata server: one that others reach, and on which this machine can listen. That it may
/// change brings a warning.
pub(super) fn own_address(text: &str) -> Result<SocketAddr> {
    let addr = advertised(text, MDS_PORT_DEFAULT)?;
    if addr.ip().is_unspecified() {
        return Err(usage(format!("-a {addr}: give the address other nodes reach this server at, not a wildcard")));
    }
    if addr.port() == 0 {
        return Err(usage(format!(
            "-a {addr}: give the port others reach this server at; {MDS_PORT_DEFAULT} is the usual one"
        )));
    }
    check_address(addr)?;
    preflight::warn_about_lent_address(addr.ip());
    Ok(addr)
}

/// Refuses an address on which the server could not listen.
pub(super) fn check_address(addr: SocketAddr) -> Result<()> {
    use std::io::ErrorKind;
    match std::net::TcpListener::bind(addr).map_err(|error| error.kind()) {
        Err(ErrorKind::AddrInUse) => {
            bail!("-a {addr}: another process listens there; stop it or choose another address")
        }
        Err(ErrorKind::AddrNotAvailable) => bail!("-a {addr}: {}", cairn_hosts::network::lacking(addr.ip())),
        Err(ErrorKind::PermissionDenied) => bail!("-a {addr}: ports below 1024 require root; choose another port"),
        // Anything else shows, with its words, when the server runs.
        _ => Ok(()),
    }
}

/// A repository directory that is being made. Unless it is kept, it is taken away again, with what was put in.
pub(super) struct FreshDir<'a> {
    dir: &'a Path,
    was_there: bool,
    kept: bool,
    /// Keeps others out until it is made.
    _lock: std::fs::File,
}

impl<'a> FreshDir<'a> {
    pub(super) fn prepare(dir: &'a Path) -> Result<Self> {
        let was_there = dir.exists();
        let lock = repository::prepare(dir)?;
        Ok(Self { dir, was_there, kept: false, _lock: lock })
    }

    pub(super) fn keep(&mut self) {
        self.kept = true;
    }
}

impl Drop for FreshDir<'_> {
    fn drop(&mut self) {
        if self.kept {
            return;
        }
        // Only what `repository::create` makes: the directory was empty before.
        for name in ["log", "image.redb", "mds.json", "lock"] {
            let _ = std::fs::remove_file(self.dir.join(name));
        }
        if !self.was_there {
            let _ = std::fs::remove_dir(self.dir);
        }
    }
}

/// A metadata server without room refuses what adds to the metadata, and later falls behind.
fn check_space(dir: &Path, free: Option<u64>, little_will_do: bool) -> Result<()> {
    let Some(free) = free.filter(|free| *free < repository::FREE_ADVISED) else { return Ok(()) };
    let (dir, free) = (dir.display(), cairn_types::format_size(free));
    if !little_will_do {
        bail!(
            "{dir} has {free} free, and a metadata server needs at least 10 GB: choose a larger disk, or use \
             --little-space for a small cluster"
        );
    }
    eprintln!("warning: {dir} has {free} free; 10 GB is recommended for a metadata server");
    Ok(())
}

/// Runs `configure-mds`: the metadata servers have other addresses when they start again.
pub fn configure(context: &Context, args: &ConfigureMdsArgs) -> Result<()> {
    let mut repository = repository::Repository::open(&args.repository).context("stop the server first")?;
    let (name, own) = (repository.identity.cluster_name.clone(), repository.identity.id);
    let moved = args.moved.iter().map(|word| {
        let (id, addr) =
            word.split_once('@').and_then(|(id, addr)| Some((id.parse::<u64>().ok()?, addr))).ok_or_else(|| {
                usage(format!("-n {word}: give the id of the server and its new address, as 1@10.0.0.11"))
            })?;
        Ok((id, if id == own { own_address(addr)? } else { advertised(addr, MDS_PORT_DEFAULT)? }))
    });
    let moved = moved.collect::<Result<Vec<(u64, SocketAddr)>>>()?;
    let before: Vec<SocketAddr> = repository.identity.servers().iter().map(|info| info.addr).collect();
    repository.move_servers(&moved)?;
    let after: Vec<SocketAddr> = repository.identity.servers().iter().map(|info| info.addr).collect();
    // This machine finds them there, too.
    let files = cairn_client::cluster::ClusterFiles::new(&name)?;
    let elsewhere = files.servers().unwrap_or_default().into_iter().filter(|addr| !before.contains(addr));
    files.write_servers(&after.iter().copied().chain(elsewhere).collect::<Vec<_>>())?;
    files.forget_kept_servers()?;
    for info in repository.identity.servers() {
        eprintln!("{} is at {}", info.mds, info.addr);
    }
    eprintln!("run the same command on the host of each metadata server before you start any of them");
    let servers = repository.identity.servers().into_iter().map(|info| json!({"id": info.mds.0, "addr": info.addr}));
    super::print_if_json(context, json!({"mds": Vec::from_iter(servers)}));
    Ok(())
}

/// Runs `rm-mds`.
pub fn remove(context: &Context, args: &RmMdsArgs) -> Result<()> {
    remove_id(context, MdsId(args.id))?;
    eprintln!("metadata server {} has left the cluster; its process exits by itself", args.id);
    super::print_if_json(context, json!({"id": args.id, "removed": true}));
    Ok(())
}

/// Removes a metadata server, and waits until it has left.
pub(super) fn remove_id(context: &Context, id: MdsId) -> Result<()> {
    context.block_on(async |client| Ok(cairn_admin::metadata_servers::remove(&client, id).await?))
}

/// Runs `mds run`.
pub fn run(verb: &MdsVerb) -> Result<()> {
    let MdsVerb::Run { repository } = verb;
    let identity = cairn_mds::repository::Repository::open(repository)?.identity;
    let key = key_of(&cairn_client::cluster::ClusterFiles::new(&identity.cluster_name)?)?;
    let name = identity.cluster_name.clone();
    let id = identity.id;
    let _announcement = super::discover::announce(&identity.cluster_name, identity.addr);
    super::nodes::follow(&name, key.clone(), move || identity.servers().iter().map(|it| it.addr).collect())?;
    let on_ready = Box::new(move |addr| eprintln!("metadata server {id} of cluster {name} listens on {addr}"));
    // What the cluster shows as its place must mean the same everywhere.
    let dir = std::fs::canonicalize(repository).with_context(|| format!("resolve {}", repository.display()))?;
    run_daemon(RunConfig { dir, key, on_ready })?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_little_space_for_a_metadata_server_is_refused_unless_it_will_do() {
        let check = |free, little_will_do| check_space(Path::new("/srv/mds"), free, little_will_do);
        assert!(check(Some(repository::FREE_ADVISED), false).is_ok());
        let refused = check(Some(9 << 30), false).unwrap_err().to_string();
        assert!(refused.contains("/srv/mds has 9.00 GiB free") && refused.contains("--little-space"), "{refused}");
        assert!(check(Some(9 << 30), true).is_ok());
        assert!(check(None, false).is_ok(), "what cannot be found out is no reason");
    }
}
