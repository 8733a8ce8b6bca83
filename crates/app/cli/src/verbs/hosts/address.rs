//! `cairn node address`: this host follows a change of its own address, or of all hosts' addresses.

use super::plan::{DryRun, Plan};
use super::{answers, inventory, list, poll};
use crate::context::Context;
use crate::exit::{self, usage};
use crate::verbs::cs::CsOptions;
use anyhow::{Context as _, Result, bail};
use cairn_hosts::inventory::Inventory;
use cairn_hosts::network::{self, Moves, Network};
use cairn_hosts::units::{self, Role, Unit, Units};
use cairn_mds::repository::Repository;
use clap::Args;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

/// Exists in the cluster's directory from the first change until the units have restarted.
const PENDING: &str = "address.pending";
/// How long the cluster may take to list the servers at their new address.
const ARRIVAL_SECONDS_MAX: u64 = 60;

/// Options of `node address`.
#[derive(Args, Debug)]
pub struct AddressArgs {
    /// The new IP address of this host. Or OLD=NEW for each address or network that changes, such as
    /// 10.0.0.0/24=10.1.0.0/24; run the same command on every host then.
    #[arg(required = true, value_name = "NEW|OLD=NEW", value_delimiter = ',')]
    words: Vec<String>,
    /// The directory of a stopped server that has no unit; may be repeated.
    #[arg(short = 'r', value_name = "DIR")]
    directories: Vec<PathBuf>,
    #[command(flatten)]
    plan: DryRun,
}

/// A server of this host.
struct Server {
    name: String,
    dir: PathBuf,
    addr: SocketAddr,
    /// For a metadata server, all that it knows.
    peers: Option<Vec<(u64, SocketAddr)>>,
}

impl Server {
    fn read(dir: PathBuf) -> Result<Self> {
        if let Some(identity) = units::mds_identity(&dir) {
            let others = identity.servers().into_iter().map(|it| (it.mds.0, it.addr)).filter(|it| it.0 != identity.id);
            let peers = Some(others.chain([(identity.id, identity.addr)]).collect());
            return Ok(Self { name: format!("MDS#{}", identity.id), dir, addr: identity.addr, peers });
        }
        let name = cairn_cs::read_identity(&dir)?.cs.map_or(dir.display().to_string(), |cs| cs.to_string());
        Ok(Self { name, addr: CsOptions::read(&dir)?.listen, dir, peers: None })
    }

    fn moved_peers(&self, moves: &Moves) -> Vec<(u64, SocketAddr)> {
        self.peers.iter().flatten().filter_map(|(id, addr)| Some((*id, moves.of(*addr)?))).collect()
    }

    fn check(&self, moves: &Moves) -> Result<()> {
        let all: Vec<SocketAddr> = self.peers.iter().flatten().map(|it| moves.of(it.1).unwrap_or(it.1)).collect();
        if let Some(twice) = all.iter().find(|addr| all.iter().filter(|other| other == addr).count() > 1) {
            bail!("two metadata servers would have the address {twice}; nothing was changed");
        }
        match moves.of(self.addr) {
            Some(new) if !network::is_own(new.ip()) => {
                bail!("{}; configure the network first, then repeat this command", network::lacking(new.ip()))
            }
            Some(new) if new.ip().is_loopback() && all.iter().any(|addr| !addr.ip().is_loopback()) => {
                bail!("{} is a loopback address, which the other hosts cannot reach", new.ip())
            }
            Some(_) if self.peers.is_some() => refuse_clone(&self.name, self.addr),
            None if !network::is_own(self.addr.ip()) => {
                bail!(
                    "{} is set to an address that is not among the old ones: {}",
                    self.name,
                    network::lacking(self.addr.ip())
                )
            }
            _ => Ok(()),
        }
    }

    fn apply(&self, moves: &Moves) -> Result<()> {
        if self.peers.is_some() {
            let mut repository = Repository::open(&self.dir).context("stop the server first")?;
            return Ok(repository.move_servers(&self.moved_peers(moves))?);
        }
        let _lock = cairn_cs::repository::lock(&self.dir).context("stop the server first")?;
        rewrite(&self.dir.join("mds.list"), moves)?;
        let options = CsOptions::read(&self.dir)?;
        moves.of(options.listen).map_or(Ok(()), |listen| CsOptions { listen, ..options }.write(&self.dir))
    }
}

fn refuse_clone(name: &str, old: SocketAddr) -> Result<()> {
    if !network::is_own(old.ip()) && answers(old) {
        bail!("{name} still answers at {old}, on another machine; if this host is a clone, run `cairn node new-id`");
    }
    Ok(())
}

/// The new text of a file, if it names an old address.
fn rewritten(path: &Path, moves: &Moves) -> Option<String> {
    let old = cairn_types::text::decode(&std::fs::read(path).ok()?).ok()?;
    Some(moves.rewrite(&old)).filter(|new| *new != old)
}

fn rewrite(path: &Path, moves: &Moves) -> Result<()> {
    let Some(text) = rewritten(path, moves) else { return Ok(()) };
    let mode = std::os::unix::fs::MetadataExt::mode(&path.metadata()?) & 0o777;
    cairn_env_real::replace_file(path, text.as_bytes(), mode).with_context(|| format!("write {}", path.display()))
}

/// The move that one new address stands for.
fn own_move(context: &Context, word: &str, servers: &[Server], is_pending: bool) -> Result<Moves> {
    let new = word.parse::<Network>()?.single().filter(|ip| !ip.is_unspecified());
    let new = new.ok_or_else(|| usage(format!("`{word}` is not the address of one host")))?;
    if !network::is_own(new) {
        bail!("{}; configure the network first, then repeat this command", network::lacking(new));
    }
    let mut old: BTreeSet<IpAddr> = servers.iter().map(|it| it.addr.ip()).filter(|ip| !ip.is_unspecified()).collect();
    if (old.remove(&new) && !is_pending) || old.iter().any(|ip| !network::is_own(*ip)) {
        old.retain(|ip| !network::is_own(*ip));
    }
    if old.len() > 1 {
        return Err(usage(format!("the servers of this host have the addresses {}; give OLD=NEW", list(&old))));
    }
    let own = context.host()?;
    for cs in inventory(context).iter().flat_map(|it| &it.stat.cs) {
        if cs.location.host == own && cs.state.serves() {
            refuse_clone(&cs.cs.to_string(), cs.addr)?;
        }
    }
    Ok(Moves::single(old, new))
}

pub fn run(context: &Context, args: &AddressArgs) -> Result<()> {
    context.key()?;
    #[expect(clippy::needless_late_init, reason = "it must outlive the plan, whose steps borrow it")]
    let change: Change;
    let (units, files, mut plan) = (Units::find(context.name()?), context.files()?, Plan::default());
    let listed = units.as_ref().map(Units::list).transpose()?.unwrap_or_default();
    let mut servers = args.directories.iter().cloned().map(Server::read).collect::<Result<Vec<_>>>()?;
    for unit in listed.iter().filter(|unit| unit.is_server()) {
        match Server::read(unit.directory()) {
            Ok(server) => servers.push(server),
            Err(error) => plan.note(format!("{} is left as it is: {error}", unit.name)),
        }
    }
    if units.is_none() && servers.is_empty() {
        plan.note("this host has no systemd units of Cairn; name the directory of each server with -r");
    }
    let pending = files.dir().join(PENDING);
    let moves = match &args.words[..] {
        [word] if !word.contains('=') => own_move(context, word, &servers, pending.exists())?,
        words => Moves::parse(words)?,
    };
    servers.iter().try_for_each(|server| server.check(&moves))?;
    let lists = [files.bs_list_path(), files.dir().join("mds.list")];
    let mut texts: Vec<PathBuf> = lists.into_iter().chain(listed.iter().filter_map(Unit::settings_file)).collect();
    texts.retain(|path| rewritten(path, &moves).is_some());
    let is_affected = |it: &Server| moves.of(it.addr).is_some() || !it.moved_peers(&moves).is_empty();
    if texts.is_empty() && !servers.iter().any(is_affected) && !pending.exists() {
        plan.note("no server and no file of this host has an old address");
        return plan.run(context, args.plan.dry_run, true);
    }
    change = Change { units, listed, servers, texts, moves, pending };
    change.plan(&mut plan);
    let mds = context.mds()?;
    let is_renumbering =
        args.words[0].contains('=') && mds.iter().any(|it| !network::is_own(change.moves.of(*it).unwrap_or(*it).ip()));
    if change.servers.iter().any(|it| it.peers.as_ref().is_some_and(|all| all.len() == 1))
        && !args.words[0].contains('=')
    {
        plan.note("this host has the only metadata server, so each other host needs `cairn node address OLD=NEW`");
    }
    if change.units.is_some() {
        plan.step("wait until the cluster has the new address", || change.wait(context, is_renumbering));
    }
    plan.run(context, args.plan.dry_run, true)
}

/// What changes on this host.
struct Change {
    units: Option<Units>,
    listed: Vec<Unit>,
    servers: Vec<Server>,
    /// Lists of metadata servers, and settings of units.
    texts: Vec<PathBuf>,
    moves: Moves,
    pending: PathBuf,
}

impl Change {
    fn systemctl(&self, words: &[&str], names: &[String]) -> Result<()> {
        Ok(self.units.iter().try_for_each(|units| units.run(words, names))?)
    }

    fn plan<'a>(&'a self, plan: &mut Plan<'a>) {
        let of = |test: fn(&Unit) -> bool| units::names(self.listed.iter().filter(|unit| test(unit)));
        let (servers, again) = (of(Unit::is_server), of(Unit::is_server));
        let clients = of(|unit| matches!(unit.role, Role::Service | Role::Agent) && unit.is_started());
        plan.step("stop the servers of this host", move || {
            cairn_env_real::replace_file(&self.pending, b"", 0o644).context("write to the cluster's directory")?;
            self.systemctl(&["stop"], &servers)
        });
        if !self.texts.is_empty() {
            let text = format!("write the new addresses to {}", list(self.texts.iter().map(|path| path.display())));
            plan.step(text, || self.texts.iter().try_for_each(|path| rewrite(path, &self.moves)));
        }
        for server in &self.servers {
            let text = match self.moves.of(server.addr) {
                Some(new) => format!("move {} from {} to {}", server.name, server.addr.ip(), new.ip()),
                None => format!("tell {} the new addresses of the metadata servers", server.name),
            };
            plan.step(text, || server.apply(&self.moves));
        }
        let restart = if clients.is_empty() { String::new() } else { format!(", and restart {}", clients.join(" ")) };
        plan.step(format!("start the servers that have units{restart}"), move || {
            self.systemctl(&["start"], &again)?;
            // Without a quorum, one may take its whole time limit to stop.
            self.systemctl(&["restart", "--no-block"], &clients)?;
            std::fs::remove_file(&self.pending).with_context(|| format!("delete {}", self.pending.display()))
        });
        for name in of(|unit| unit.role == Role::Attachment && unit.is_started()) {
            plan.note(format!("{name} is not restarted, because that ends its I/O; restart it when its users allow"));
        }
    }

    /// The servers of this host that the cluster does not have in service at their new address.
    fn missing(&self, inventory: &Inventory) -> Vec<&str> {
        let mds =
            inventory.stat.mds.iter().filter(|it| inventory.is_running(it)).map(|it| (it.mds.to_string(), it.addr));
        let cs = inventory.stat.cs.iter().filter(|it| it.state.serves()).map(|it| (it.cs.to_string(), it.addr));
        let running: Vec<(String, SocketAddr)> = mds.chain(cs).collect();
        let has_arrived = |server: &Server| {
            let ip = self.moves.of(server.addr).unwrap_or(server.addr).ip();
            running.iter().any(|(name, addr)| *name == server.name && (addr.ip() == ip || ip.is_unspecified()))
        };
        let has_unit = |server: &&Server| self.listed.iter().any(|unit| unit.directory() == server.dir);
        self.servers.iter().filter(has_unit).filter(|it| !has_arrived(it)).map(|it| it.name.as_str()).collect()
    }

    fn wait(&self, context: &Context, is_renumbering: bool) -> Result<()> {
        let (context, mut missing) = (if is_renumbering { context.clone() } else { context.patient() }, Vec::new());
        let waited = context.with_local(async |local| {
            let look = async || {
                missing = self.missing(&Inventory::read(local).await?);
                Ok(missing.is_empty().then_some(()))
            };
            poll(ARRIVAL_SECONDS_MAX, look).await
        });
        match waited {
            Ok(Some(())) => Ok(()),
            Ok(None) => bail!("the cluster does not have {} in service; see `cairn explain`", missing.join(", ")),
            Err(error) if exit::code_of(&error) != exit::UNREACHABLE => Err(error),
            Err(_) if is_renumbering => {
                eprintln!(
                    "  this host is ready, and the cluster has no quorum yet; run the same command on the others"
                );
                Ok(())
            }
            Err(error) => Err(error.context(
                "this host has its new address; if the other hosts have new ones too, run `cairn node address OLD=NEW \
                 OLD=NEW ...` with all of them on each host",
            )),
        }
    }
}
