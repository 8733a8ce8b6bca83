//! This host follows a change of its own address, or of all hosts' addresses.

use super::chunk_server::CsOptions;
use super::plan::Plan;
use super::{HostContext, answers, inventory, list, usage};
use crate::inventory::Inventory;
use crate::network::{self, Moves};
use crate::poll;
use crate::units::{self, Role, Unit, Units};
use anyhow::{Context as _, Result, bail};
use cairn_mds::repository::Repository;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

/// Exists in the cluster's directory from the first change until the units have restarted.
pub(crate) const PENDING: &str = "address.pending";
/// How long the cluster may take to list the servers at their new address.
const ARRIVAL_SECONDS_MAX: u64 = 60;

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
            Some(new) if !network::is_assigned(new.ip()) => {
                bail!("{}; configure the network first, then repeat this command", network::lacking(new.ip()))
            }
            Some(new) if new.ip().is_loopback() && all.iter().any(|addr| !addr.ip().is_loopback()) => {
                bail!("{} is a loopback address, which the other hosts cannot reach", new.ip())
            }
            Some(_) if self.peers.is_some() => refuse_clone(&self.name, self.addr),
            None if !network::is_assigned(self.addr.ip()) => {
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
            remove_unfinished(&self.dir.join("mds.json"))?;
            return Ok(repository.move_servers(&self.moved_peers(moves))?);
        }
        let _lock = cairn_cs::repository::lock(&self.dir).context("stop the server first")?;
        rewrite(&self.dir.join("mds.list"), moves)?;
        remove_unfinished(&self.dir.join(cairn_cs::repository::OPTIONS_FILE))?;
        let options = CsOptions::read(&self.dir)?;
        moves.of(options.listen).map_or(Ok(()), |listen| CsOptions { listen, ..options }.write(&self.dir))
    }
}

fn refuse_clone(name: &str, old: SocketAddr) -> Result<()> {
    if !network::is_assigned(old.ip()) && answers(old) {
        bail!("{name} still answers at {old}, on another machine; if this host is a clone, run `cairn node new-id`");
    }
    Ok(())
}

/// The new text of a file, if it names an old address.
fn rewritten(path: &Path, moves: &Moves) -> Option<String> {
    let old = cairn_types::text::read_file(path).ok()?;
    Some(moves.rewrite(&old)).filter(|new| *new != old)
}

/// Deletes what an interrupted attempt to replace a file has left beside it.
fn remove_unfinished(path: &Path) -> Result<()> {
    let Some((dir, stem)) = path.parent().zip(path.file_stem().and_then(|it| it.to_str())) else { return Ok(()) };
    cairn_env_real::remove_unfinished(dir, &[stem]).with_context(|| format!("clear {}", dir.display()))
}

fn rewrite(path: &Path, moves: &Moves) -> Result<()> {
    remove_unfinished(path)?;
    let Some(text) = rewritten(path, moves) else { return Ok(()) };
    let mode = std::os::unix::fs::MetadataExt::mode(&path.metadata()?) & 0o777;
    cairn_env_real::replace_file(path, text.as_bytes(), mode).with_context(|| format!("write {}", path.display()))
}

/// The move that one new address stands for.
fn own_move(context: &dyn HostContext, word: &str, servers: &[Server], is_pending: bool) -> Result<Moves> {
    let new = network::parse(word)?.single().filter(|ip| !ip.is_unspecified());
    let new = new.ok_or_else(|| usage(format!("`{word}` is not the address of one host")))?;
    if !network::is_assigned(new) {
        bail!("{}; configure the network first, then repeat this command", network::lacking(new));
    }
    let mut old: BTreeSet<IpAddr> = servers.iter().map(|it| it.addr.ip()).filter(|ip| !ip.is_unspecified()).collect();
    if (old.remove(&new) && !is_pending) || old.iter().any(|ip| !network::is_assigned(*ip)) {
        old.retain(|ip| !network::is_assigned(*ip));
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

/// What changes on this host.
pub struct Change {
    units: Option<Units>,
    listed: Vec<Unit>,
    servers: Vec<Server>,
    /// Lists of metadata servers, and settings of units.
    texts: Vec<PathBuf>,
    moves: Moves,
    pending: PathBuf,
    notes: Vec<String>,
    /// The moves were given as `OLD=NEW`.
    has_pairs: bool,
}

impl Change {
    /// Applies the guards, and changes nothing. `words` are one new address, or `OLD=NEW` for each that changes.
    /// `directories` are those of servers without a unit.
    pub fn examine(context: &dyn HostContext, words: &[String], directories: &[PathBuf]) -> Result<Self> {
        context.key()?;
        let units = Units::find(context.name()?);
        let files = context.files()?;
        let mut notes = Vec::new();
        let listed = units.as_ref().map(Units::list).transpose()?.unwrap_or_default();
        let mut servers = directories.iter().cloned().map(Server::read).collect::<Result<Vec<_>>>()?;
        for unit in listed.iter().filter(|unit| unit.is_server()) {
            match Server::read(unit.directory()) {
                Ok(server) => servers.push(server),
                Err(error) => notes.push(format!("{} is left as it is: {error}", unit.name)),
            }
        }
        if units.is_none() && servers.is_empty() {
            notes.push("this host has no systemd units of Cairn; name the directory of each server with -r".into());
        }
        let pending = files.dir().join(PENDING);
        let (moves, has_pairs) = match words {
            [word] if !word.contains('=') => (own_move(context, word, &servers, pending.exists())?, false),
            words => (Moves::parse(words)?, true),
        };
        servers.iter().try_for_each(|server| server.check(&moves))?;
        let lists = [files.bs_list_path(), files.dir().join("mds.list")];
        let mut texts: Vec<PathBuf> = lists.into_iter().chain(listed.iter().filter_map(Unit::settings_file)).collect();
        texts.retain(|path| rewritten(path, &moves).is_some());
        Ok(Self { units, listed, servers, texts, moves, pending, notes, has_pairs })
    }

    /// The steps, of which a host that has moved already has none.
    pub fn plan<'a>(&'a self, context: &'a dyn HostContext) -> Result<Plan<'a>> {
        let mut plan = Plan::default();
        let moves = &self.moves;
        self.notes.iter().for_each(|note| plan.note(note));
        if !self.is_needed() {
            plan.note("no server and no file of this host has an old address");
            return Ok(plan);
        }
        self.plan_steps(&mut plan);
        let mds = context.mds()?;
        let is_renumbering =
            self.has_pairs && mds.iter().any(|it| !network::is_assigned(moves.of(*it).unwrap_or(*it).ip()));
        if self.servers.iter().any(|it| it.peers.as_ref().is_some_and(|all| all.len() == 1)) && !self.has_pairs {
            plan.note("this host has the only metadata server, so each other host needs `cairn node address OLD=NEW`");
        }
        if self.units.is_some() {
            plan.step("wait until the cluster has the new address", move || self.wait(context, is_renumbering));
        }
        Ok(plan)
    }

    pub(super) fn is_needed(&self) -> bool {
        let is_affected = |it: &Server| self.moves.of(it.addr).is_some() || !it.moved_peers(&self.moves).is_empty();
        !self.texts.is_empty() || self.servers.iter().any(is_affected) || self.pending.exists()
    }

    /// The names of the servers that are stopped for the change.
    pub(super) fn server_names(&self) -> Vec<&str> {
        self.servers.iter().map(|it| it.name.as_str()).collect()
    }

    /// Refuses a server that runs and has no unit through which it could be stopped.
    pub(super) fn check_stoppable(&self) -> Result<()> {
        for server in self.servers.iter().filter(|it| !self.has_unit(it)) {
            let advice = || format!("{} has no unit; stop it first", server.name);
            match server.peers {
                Some(_) => drop(Repository::open(&server.dir).with_context(advice)?),
                None => drop(cairn_cs::repository::lock(&server.dir).with_context(advice)?),
            }
        }
        Ok(())
    }

    /// Starts the servers that have units.
    pub(super) fn start_servers(&self) -> Result<()> {
        self.systemctl(&["start"], &units::names(self.listed.iter().filter(|unit| unit.is_server())))
    }

    fn has_unit(&self, server: &Server) -> bool {
        self.listed.iter().any(|unit| unit.directory() == server.dir)
    }

    fn systemctl(&self, words: &[&str], names: &[String]) -> Result<()> {
        Ok(self.units.iter().try_for_each(|units| units.run(words, names))?)
    }

    fn plan_steps<'a>(&'a self, plan: &mut Plan<'a>) {
        let of = |test: fn(&Unit) -> bool| units::names(self.listed.iter().filter(|unit| test(unit)));
        let servers = of(Unit::is_server);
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
            self.start_servers()?;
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
        self.servers.iter().filter(|it| self.has_unit(it) && !has_arrived(it)).map(|it| it.name.as_str()).collect()
    }

    fn wait(&self, context: &dyn HostContext, is_renumbering: bool) -> Result<()> {
        let patient = context.patient();
        let mut missing = Vec::new();
        let context = if is_renumbering { context } else { &*patient };
        let waited = context.with_local(async |local| {
            let look = async || {
                missing = self.missing(&Inventory::read(local).await?);
                anyhow::Ok(missing.is_empty().then_some(()))
            };
            poll(ARRIVAL_SECONDS_MAX, look).await
        });
        match waited {
            Ok(Some(())) => Ok(()),
            Ok(None) => bail!("the cluster does not have {} in service; see `cairn explain`", missing.join(", ")),
            Err(error) if !context.is_unreachable(&error) => Err(error),
            Err(_) if is_renumbering => {
                say!(
                    context,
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
