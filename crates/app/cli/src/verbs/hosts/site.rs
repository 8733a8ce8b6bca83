//! This host as the place of new chunk servers: the steps that put a disk into service.

use super::plan::{Consent, Plan};
use super::{leaving, poll};
use crate::context::{Context, topology};
use crate::exit::usage;
use crate::verbs::cs::{self, CsOptions, Role, StoreArgs};
use anyhow::{Context as _, Result, bail};
use cairn_admin::servers::Removal;
use cairn_hosts::disks::{self, Content, Disk, Use};
use cairn_hosts::inventory::Inventory;
use cairn_hosts::units::{self, Units};
use cairn_hosts::{drives, mounts, network};
use cairn_wire::mds::{CsInfo, CsState};
use clap::Args;
use std::cell::Cell;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

/// How long a new server may take to be in service.
const START_SECONDS_MAX: u64 = 120;
/// Linux picks free ports from here on, so a lower one was chosen by somebody.
const PICKED_PORT_MIN: u16 = 32_768;
const STATE_DIR: &str = "/var/lib/cairn";
/// A file in the directory of a server whose store has taken the place of another.
pub const REPLACED: &str = "replaced";

/// Options for the disks of a host.
#[derive(Args, Debug)]
pub struct StoreOptions {
    /// Space to use on each disk. Default: as for `make-cs`.
    #[arg(long, value_parser = crate::size)]
    size: Option<u64>,
    /// Port of the first chunk server; the others follow it. Default: after the host's fixed ports, or any free ones.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    first_port: Option<u16>,
    /// Directory for the metadata server, and for the files of chunk servers on block devices.
    #[arg(long, value_name = "DIR", default_value = STATE_DIR)]
    state_dir: PathBuf,
    /// Erases a disk that holds a file system, a partition table or another store.
    #[arg(long)]
    pub force: bool,
    /// Keeps the store on a block device whose directory was lost, instead of rebuilding it. Only for a server that had
    /// no journal.
    #[arg(long, conflicts_with = "force")]
    keep_data: bool,
    /// Does not enable or start systemd units.
    #[arg(long)]
    no_units: bool,
    /// Does not ask for confirmation.
    #[arg(short, long)]
    pub yes: bool,
}

impl StoreOptions {
    /// Those of a request through the API. A host with a configuration directory of its own keeps its state there too.
    pub fn requested(size: Option<u64>, force: bool, has_units: bool) -> Self {
        let config_dir = cairn_client::cluster::config_dir();
        let state_dir = if config_dir == Path::new("/etc/cairn") { STATE_DIR.into() } else { config_dir.join("state") };
        Self { size, first_port: None, state_dir, force, keep_data: false, no_units: !has_units, yes: true }
    }
}

/// A disk, what is to be done with it, and for which server.
pub struct Job {
    pub disk: Disk,
    pub usage: Use,
    /// The server whose tier and location the new one gets.
    pub model: Option<CsInfo>,
    /// The new store takes the id of `model`, which is dropped for that.
    pub replaces: bool,
    /// The tier without a model.
    pub tier: u8,
}

/// This host, with options that were checked.
pub struct Site<'a> {
    pub context: &'a Context,
    pub options: &'a StoreOptions,
    pub units: Option<Units>,
    /// The directory of this cluster below `--state-dir`.
    pub state_dir: PathBuf,
    /// The fingerprint that the disk must still have when it is formatted.
    pub fingerprint: Option<String>,
    ip: Option<IpAddr>,
    listed: Vec<units::Unit>,
    /// The number of ports that were handed out.
    port_count: Cell<u16>,
}

impl<'a> Site<'a> {
    pub fn new(context: &'a Context, options: &'a StoreOptions, ip: Option<IpAddr>) -> Result<Self> {
        if let Some(ip) = ip.filter(|ip| !network::is_own(*ip)) {
            bail!("-a: {}", network::lacking(ip));
        }
        let state_dir = mounts::resolve(&options.state_dir).join(context.name()?);
        mounts::check_mounted(&state_dir)?;
        Ok(Self {
            context,
            options,
            units: None,
            state_dir,
            fingerprint: None,
            ip,
            listed: Vec::new(),
            port_count: Cell::new(0),
        })
    }

    /// Examines the disks, and then finds the units. A directory on the root file system needs an answer.
    pub fn examine(&mut self, paths: &[PathBuf]) -> Result<Vec<Disk>> {
        let units = (!self.options.no_units).then(|| Units::required(self.context.name().unwrap_or_default()));
        self.listed = units.iter().flatten().map(Units::list).next().transpose()?.unwrap_or_default();
        let (known, mut disks) = (self.known_directories(), Vec::<Disk>::new());
        for path in paths {
            let disk = Disk::examine(path, &self.state_dir, &known)?;
            if disks.iter().any(|other| other.path == disk.path) {
                return Err(usage(format!("the disk {} is named twice", disk.path.display())));
            }
            disks.push(disk);
        }
        if self.options.first_port.is_some_and(|first| usize::from(u16::MAX - first) + 1 < paths.len()) {
            return Err(usage("--first-port leaves no port for the last disk"));
        }
        self.units = units.transpose()?;
        Ok(disks)
    }

    /// The directories of the chunk servers that have units.
    pub fn known_directories(&self) -> Vec<PathBuf> {
        self.listed.iter().filter(|unit| unit.role == units::Role::ChunkServer).map(|it| it.directory()).collect()
    }

    /// The address of this host's servers.
    pub fn ip(&self) -> Result<IpAddr> {
        let configured = || self.units.as_ref().and_then(cairn_hosts::agent::configured_address);
        self.ip.or_else(configured).map_or_else(|| self.context.own_ip(), Ok)
    }

    pub fn judge(&self, disk: &Disk, inventory: &Inventory) -> Result<Use> {
        self.context.block_on(async |client| Ok(disk.judge(&client, &inventory.stat, self.options.force).await?))
    }

    /// Plans new disks. One that is where a missing disk was, or on a reinstalled host, takes over its server.
    pub fn plan_disks(
        &'a self,
        plan: &mut Plan<'a>,
        disks: Vec<Disk>,
        tier: u8,
        (inventory, predecessors): (&Inventory, &[String]),
    ) -> Result<()> {
        let own = self.context.host()?.to_string();
        let hosts = inventory.hosts.iter().filter(|host| host.id == own || predecessors.contains(&host.id));
        let mut others: Vec<&CsInfo> = hosts.flat_map(|host| &host.chunk_servers).collect();
        let usages = disks.iter().map(|disk| self.judge(disk, inventory)).collect::<Result<Vec<_>>>()?;
        let is_named = |cs: &CsInfo| {
            usages.iter().any(|usage| matches!(usage, Use::Keep(Some(it)) | Use::Orphan(it, _) if it.cs == cs.cs))
        };
        others.retain(|cs| !is_named(cs));
        for (disk, usage) in disks.into_iter().zip(usages) {
            // An interrupted replacement has made a store for it.
            let was_meant = |cs: &CsInfo| matches!(&disk.content, Content::Server(it) if it.cs == Some(cs.cs));
            let is_vacant = |cs: &CsInfo| disks::is_absent(cs) || (was_meant(cs) && !cs.state.serves());
            let vacancy = |fits: &dyn Fn(&CsInfo) -> bool| others.iter().position(|cs| fits(cs) && is_vacant(cs));
            let found = vacancy(&|cs| disk.has_place_of(cs) || was_meant(cs))
                .or_else(|| vacancy(&|cs| cs.location.host.to_string() != own))
                .filter(|_| matches!(usage, Use::Format(_)));
            let model = match found {
                Some(index) if self.lost_with(others[index])?.is_empty() => Some(others.remove(index).clone()),
                _ => None,
            };
            self.plan_disk(plan, Job { disk, usage, replaces: model.is_some(), model, tier })?;
        }
        for cs in others.iter().filter(|cs| !cs.state.serves()) {
            plan.note(format!(
                "{} in {} stays down; name its disk in `cairn disk add`, or run `cairn disk remove {}`",
                cs.cs, cs.repository, cs.cs.0
            ));
        }
        Ok(())
    }

    /// What has no reachable replica but on this server.
    pub fn lost_with(&self, server: &CsInfo) -> Result<Vec<String>> {
        if server.state == CsState::Dropped {
            return Ok(Vec::new());
        }
        let removal = self.context.block_on(async |client| Ok(Removal::examine(&client, server.cs).await?))?;
        Ok(removal.lost.iter().map(ToString::to_string).collect())
    }

    /// Plans the steps from the present state of a disk to a server that is in service.
    pub fn plan_disk(&'a self, plan: &mut Plan<'a>, job: Job) -> Result<()> {
        let (path, dir) = (job.disk.path.display().to_string(), job.disk.directory.clone());
        match job.usage.clone() {
            Use::Format(erased) => self.plan_store(plan, job, erased),
            Use::Keep(server) => self.plan_kept(plan, &job.disk, server),
            Use::Orphan(server, store) if self.options.keep_data => {
                let (listen, made) = (self.port(Some(&server)), dir.clone());
                plan.step(
                    format!("keep the store of {} on {path}, and give it a new directory", server.cs),
                    move || {
                        cs::adopt(
                            self.context,
                            &made,
                            &job.disk.path,
                            (&server, store),
                            SocketAddr::new(self.ip()?, listen),
                        )
                    },
                );
                self.plan_start(plan, dir);
                Ok(())
            }
            Use::Orphan(server, _) => {
                if let Some(lost) = self.lost_with(&server)?.first() {
                    bail!(
                        "{path} holds the store of {}, whose directory is lost, and data that is nowhere else in reach \
                         ({lost}); if that server had no journal, --keep-data keeps the store",
                        server.cs
                    );
                }
                plan.note(format!(
                    "{path} is rebuilt from the other replicas; without a journal, --keep-data spares that"
                ));
                let erased = Some(format!("the old store of {}", server.cs));
                self.plan_store(plan, Job { model: Some(server), replaces: true, ..job }, erased)
            }
        }
    }

    fn plan_kept(&'a self, plan: &mut Plan<'a>, disk: &Disk, server: Option<CsInfo>) -> Result<()> {
        let (dir, path) = (disk.directory.clone(), disk.path.display());
        let name = Units::of_directory("csd", &dir);
        let is_enabled = self.units.is_none() || self.listed.iter().any(|it| it.name == name && it.is_enabled);
        match &server {
            Some(cs) if cs.draining => plan
                .note(format!("{0} on {path} is being removed; `cairn rm-cs {1} --cancel` keeps it", cs.cs, cs.cs.0)),
            Some(cs) if cs.state.serves() && is_enabled => plan.note(format!("{path} is in service as {}", cs.cs)),
            Some(cs) if cs.state == CsState::Failed && is_enabled => {
                bail!("{path} is the disk of {}, which has failed; see `cairn explain {}`", cs.cs, cs.cs.0)
            }
            _ => plan.note(format!("{path} keeps its chunk server and its data")),
        }
        if server.as_ref().is_some_and(|cs| cs.state.serves()) && is_enabled {
            return Ok(());
        }
        let mut options = CsOptions::read(&dir)?;
        if !network::is_own(options.listen.ip()) {
            options.listen.set_ip(self.ip()?);
            let dir = dir.clone();
            plan.step(format!("let the server on {path} listen on {}", options.listen.ip()), move || {
                options.write(&dir)
            });
        }
        if let Some(moved) = server.filter(|cs| Path::new(&cs.repository) != dir) {
            self.plan_disable(plan, moved.repository.as_ref(), Some(moved.cs.0));
        }
        self.plan_start(plan, dir);
        Ok(())
    }

    fn plan_store(&'a self, plan: &mut Plan<'a>, job: Job, erased: Option<String>) -> Result<()> {
        let Job { disk, usage, model, replaces, tier } = job;
        let (path, old_dir) = (disk.path.display().to_string(), disk.directory.clone());
        let has_old_dir = old_dir.join("cs.conf").exists();
        let dir = if disk.is_raw && has_old_dir { disks::new_directory(&self.state_dir) } else { old_dir.clone() };
        let replaced = model.clone().filter(|_| replaces);
        if disk.would_fill_root() {
            cs::warn_about_root(&disk.path, self.options.size);
            // The disk of the server that would be replaced may only be unmounted.
            plan.ask(if replaces { Consent::Needed } else { Consent::Wanted });
        }
        self.plan_disable(plan, &old_dir, None);
        if let Some(old) = replaced.as_ref().filter(|old| Path::new(&old.repository) != old_dir) {
            self.plan_disable(plan, old.repository.as_ref(), Some(old.cs.0));
        }
        if model.as_ref().is_some_and(|old| Path::new(&old.repository).join("journal").is_symlink()) {
            plan.note(format!("the new server has no journal; add one with `cairn configure-cs -r {}`", dir.display()));
        }
        if erased.is_some() || replaces {
            plan.ask(Consent::Wanted);
        }
        let is_orphan = matches!(usage, Use::Orphan(..));
        let erases_data = erased.is_some() && (is_orphan || !disk.is_unused());
        if erases_data && !self.options.force {
            plan.ask(Consent::Needed);
        }
        // The cluster checks at the drop that no data is lost, so the server's own store must outlast it.
        let is_own_store =
            |old: &&CsInfo| is_orphan || matches!(&disk.content, Content::Server(found) if found.cs == Some(old.cs));
        if let Some(cs) = replaced.as_ref().filter(is_own_store).map(|old| old.cs) {
            let text = format!("drop {cs}, unless data would be lost with it");
            plan.step(text, move || leaving::drop_server(self.context, cs, false));
        }
        let (port, made) = (self.port(replaced.as_ref()), dir.clone());
        let erasing = erased.as_ref().map(|what| format!(", erasing {what}")).unwrap_or_default();
        plan.erases = erased.clone().or_else(|| disk.is_raw.then(|| "whatever data it has".to_owned()));
        let role = model.as_ref().map_or(Role::new(tier), |old| Role::like(old, replaces));
        plan.step(format!("create a chunk server on {path}{erasing}"), move || {
            disk.check_unchanged(&self.state_dir)?;
            if let Some(expected) = &self.fingerprint
                && *expected != drives::fingerprint(&disk)?
            {
                return Err(drives::changed(&disk).into());
            }
            if has_old_dir && !disk.is_raw {
                disks::erase_directory(&old_dir)?;
            }
            let (addr, device) =
                (Some(SocketAddr::new(self.ip()?, port).to_string()), disk.is_raw.then_some(disk.path));
            let (size, force) = (self.options.size, erased.is_some());
            let args = StoreArgs { repository: made, addr, size, device, force, ..StoreArgs::default() };
            cs::make_store(self.context, &args, role)?;
            if has_old_dir && disk.is_raw {
                disks::erase_directory(&old_dir)?;
            }
            Ok(())
        });
        if let Some(old) = replaced {
            let dir = dir.clone();
            plan.step(
                format!("give {} this disk in place of its old one; its replicas are rebuilt", old.cs),
                move || {
                    std::fs::write(dir.join(REPLACED), "").with_context(|| format!("write to {}", dir.display()))?;
                    leaving::drop_server(self.context, old.cs, false)?;
                    cs::finish_replacement(self.context, old.cs, cairn_cs::read_identity(&dir)?.store)
                },
            );
        }
        self.plan_start(plan, dir);
        Ok(())
    }

    /// Plans to disable the unit of a directory, if it has one. With `cs`, not if another server has the directory.
    fn plan_disable(&'a self, plan: &mut Plan<'a>, dir: &Path, cs: Option<u32>) {
        let (name, dir) = (Units::of_directory("csd", dir), dir.to_owned());
        if let Some(units) = self.units.as_ref().filter(|_| self.listed.iter().any(|unit| unit.name == name)) {
            plan.step(format!("stop and disable {name}"), move || match cs {
                Some(cs) => Ok(disks::disable_unit(units, cs, &dir).map(drop)?),
                None => Ok(units.disable(&[name])?),
            });
        }
    }

    fn plan_start(&'a self, plan: &mut Plan<'a>, dir: PathBuf) {
        let Some(units) = &self.units else {
            return plan.note(format!("run the server with: cairn cs run -r {}", crate::quote::shell(&dir)));
        };
        let name = Units::of_directory("csd", &dir);
        plan.step(format!("enable and start {name}, and wait until it is in service"), move || {
            self.start(units, "cairn-csd.target", &name, async |client| {
                let (id, (_, servers)) = (cairn_cs::read_identity(&dir)?.cs, topology(client).await?);
                let is_it = |cs: &CsInfo| Some(cs.cs) == id && Path::new(&cs.repository) == dir && cs.state.serves();
                Ok(servers.into_iter().find(is_it).map(|cs| format!("{} is in service at {}", cs.cs, cs.addr)))
            })
        });
    }

    /// Enables a server's unit, and waits until `look` can say that it works.
    pub fn start(
        &self,
        units: &Units,
        target: &str,
        name: &str,
        look: impl AsyncFn(&cairn_client::LocalClient) -> Result<Option<String>>,
    ) -> Result<()> {
        if units.get(name)?.is_some_and(|unit| unit.has_failed()) {
            units.run(&["stop"], &[name])?;
        }
        units.enable(&[target, name])?;
        let check = || match units.get(name)? {
            Some(unit) if unit.has_failed() => bail!("{name} does not start: {}", units.failure(name)),
            unit => Ok(unit.is_some()),
        };
        if !check()? {
            eprintln!("  systemd does not tell the state of {name}, so nothing is awaited");
            return Ok(());
        }
        let said = self.context.block_on(async |client| {
            poll(START_SECONDS_MAX, async || match look(&client).await? {
                None => check().map(|_| None),
                said => Ok(said),
            })
            .await
        });
        let said = said.or_else(|error| check().and(Err(error)))?;
        eprintln!("  {}", said.with_context(|| format!("{name} runs, but is not in service; see `cairn explain`"))?);
        Ok(())
    }

    /// The port of a new server. A host whose ports are fixed has a firewall, so new ones are fixed too.
    fn port(&self, replaced: Option<&CsInfo>) -> u16 {
        let next = |first: u16| first.saturating_add(self.port_count.replace(self.port_count.get() + 1));
        let servers = self.listed.iter().filter(|unit| unit.role == units::Role::ChunkServer);
        let highest = servers.filter_map(|unit| Some(unit.server()?.1.port())).max().filter(|port| *port > 0);
        match (self.options.first_port, replaced.map(|old| old.addr.port()), highest) {
            (Some(first), ..) => next(first),
            (None, Some(port), _) if port < PICKED_PORT_MIN => port,
            (None, _, Some(highest)) => next(highest.saturating_add(1)),
            (None, _, None) => 0,
        }
    }
}
