//! `cairn mds`: metadata servers.

use crate::address::advertised;
use crate::context::{Context, key_of};
use crate::exit::usage;
use crate::password;
use crate::quote;
use crate::report::Report;
use crate::thing::Thing;
use anyhow::{Context as _, Result};
use cairn_client::cluster::MDS_PORT_DEFAULT;
use cairn_command::facts::{Destroys, Facts};
pub use cairn_command::metadata_server::{join, make_first};
use cairn_hosts::procedures::listen::own_address;
use cairn_hosts::procedures::metadata_server::{self, NewServer};
use cairn_mds::repository;
use cairn_mds::shell::{RunConfig, run as run_daemon};
use cairn_types::MdsId;
use clap::{Args, Subcommand};
use serde_json::json;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

const METADATA_SERVER: Thing = Thing::new("mds", "metadata server").by(&["id"]).listed(&[
    ("ID", "id"),
    ("ADDRESS", "addr"),
    ("STATE", "state"),
    ("VOTER", "voter"),
]);

/// Options of `mds create`.
#[derive(Args, Debug)]
pub struct MakeMdsArgs {
    /// Creates a new cluster; this is its first metadata server.
    #[arg(short = 'I')]
    init: bool,
    /// Address to listen on, `IP[:PORT]`. The default port is 2510.
    #[arg(short = 'a', value_name = "ADDR")]
    addr: String,
    /// Directory for log and state, with at least 10 GB free.
    #[arg(short = 'r', value_name = "DIR")]
    repository: PathBuf,
    /// Accepts a directory with less than 10 GB free, for tests and small clusters.
    #[arg(long)]
    little_space: bool,
    /// Prompts for the cluster password and stores its key on this host. A new cluster always needs one.
    #[arg(short = 'p')]
    password: bool,
    /// Reads the password from the first line of a file instead of prompting.
    #[arg(long)]
    password_file: Option<PathBuf>,
    /// Metadata servers of the cluster to join, separated by commas; saved in bs.list.
    #[arg(short = 'b', value_name = "ADDR", value_delimiter = ',')]
    bootstrap: Vec<String>,
}

/// Options of `mds delete`.
#[derive(Args, Debug)]
pub struct RmMdsArgs {
    /// Id of the server, as `mds list` shows it.
    #[arg(value_parser = |text: &str| super::id::<u64>(text, "MDS#", "metadata server"))]
    id: u64,
}

/// Options of `mds set`.
#[derive(Args, Debug)]
pub struct ConfigureMdsArgs {
    /// Directory of a stopped metadata server on this host.
    #[arg(short = 'r', value_name = "DIR")]
    repository: PathBuf,
    /// New address of a metadata server, `ID@IP[:PORT]`. The default port is 2510. Repeat for each server that moves.
    #[arg(short = 'n', value_name = "ID@ADDR", required = true)]
    moved: Vec<String>,
}

/// Commands for metadata servers.
#[derive(Subcommand, Debug)]
pub enum MdsVerb {
    /// Lists the metadata servers.
    #[command(add = Facts::READS.for_viewers())]
    List,
    /// Shows one metadata server.
    #[command(add = Facts::READS.for_viewers())]
    Show {
        /// Id of the server.
        id: String,
    },
    /// Creates a cluster with its first metadata server (-I), or adds one to a cluster.
    #[command(add = Facts::changes("POST /metadata-servers", Destroys::Nothing))]
    Create(MakeMdsArgs),
    /// Changes the addresses of stopped metadata servers.
    #[command(
        add = Facts::changes_without_route("it changes the files of a stopped metadata server", Destroys::Nothing)
    )]
    Set(ConfigureMdsArgs),
    /// Removes a metadata server.
    #[command(add = Facts::changes("DELETE /metadata-servers/{id}", Destroys::Nothing))]
    Delete(RmMdsArgs),
    /// Runs a metadata server in the foreground.
    #[command(add = Facts::DAEMON)]
    Run {
        /// Directory of the server.
        #[arg(short = 'r', value_name = "DIR")]
        repository: PathBuf,
    },
}

pub fn run(context: &Context, verb: &MdsVerb) -> Result<Report> {
    let all = || super::stat::fetch(context).map(|(status, _)| super::stat::metadata_servers(&status));
    match verb {
        MdsVerb::List => Ok(METADATA_SERVER.list(all()?)),
        MdsVerb::Show { id } => METADATA_SERVER.show(all()?, id),
        MdsVerb::Create(args) => make(context, args),
        MdsVerb::Set(args) => configure(context, args),
        MdsVerb::Delete(args) => remove(context, args),
        MdsVerb::Run { repository } => serve(repository).map(Report::from),
    }
}

pub fn make(context: &Context, args: &MakeMdsArgs) -> Result<Report> {
    let dir = create(context, args)?;
    eprintln!("run it with: cairn mds run -r {}", quote::shell(&dir));
    let id = cairn_hosts::units::mds_identity(&dir).map(|it| it.id);
    Ok(Report::json(json!({"id": id, "repository": dir.to_string_lossy()})))
}

/// Creates a metadata server, and returns its directory.
fn create(context: &Context, args: &MakeMdsArgs) -> Result<PathBuf> {
    if args.init && !context.is_named() {
        return Err(usage("name the new cluster with -c NAME or CAIRN_CLUSTER"));
    }
    let addr = metadata_server::check_new(context, &args.addr, args.init)?;
    let dir = &args.repository;
    let context = &context.with_bootstrap(&args.bootstrap)?;
    let key = if args.init {
        password::key(context, args.password_file.as_deref(), true)?
    } else if args.password || args.password_file.is_some() {
        password::verified_key(context, args.password_file.as_deref(), "make-mds")?
    } else {
        context.key()?
    };
    let new = NewServer { addr, dir, is_first: args.init, little_space: args.little_space };
    metadata_server::create(context, &key, &new)
}

/// Runs `mds set`: the metadata servers have other addresses when they start again.
pub fn configure(context: &Context, args: &ConfigureMdsArgs) -> Result<Report> {
    let mut repository = repository::Repository::open(&args.repository).context("stop the server first")?;
    let own = repository.identity.id;
    let moved = args.moved.iter().map(|word| {
        let (id, addr) =
            word.split_once('@').and_then(|(id, addr)| Some((id.parse::<u64>().ok()?, addr))).ok_or_else(|| {
                usage(format!("-n {word}: give the id of the server and its new address, as 1@10.0.0.11"))
            })?;
        Ok((id, if id == own { own_address(context, addr)? } else { advertised(addr, MDS_PORT_DEFAULT)? }))
    });
    let moved = moved.collect::<Result<Vec<(u64, SocketAddr)>>>()?;
    metadata_server::move_servers(&mut repository, &moved)?;
    for info in repository.identity.servers() {
        eprintln!("{} is at {}", info.mds, info.addr);
    }
    eprintln!("run the same command on the host of each metadata server before you start any of them");
    let servers = repository.identity.servers().into_iter().map(|info| json!({"id": info.mds.0, "addr": info.addr}));
    Ok(Report::json(json!({"mds": Vec::from_iter(servers)})))
}

pub fn remove(context: &Context, args: &RmMdsArgs) -> Result<Report> {
    metadata_server::remove(context, MdsId(args.id))?;
    eprintln!("metadata server {} has left the cluster; its process exits by itself", args.id);
    Ok(Report::json(json!({"id": args.id, "removed": true})))
}

fn serve(repository: &Path) -> Result<()> {
    // A killed predecessor may still hold the lock. The daemon waits for that.
    let identity = cairn_mds::repository::Repository::read_identity(repository)?;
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
