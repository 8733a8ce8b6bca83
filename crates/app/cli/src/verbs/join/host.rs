//! The plans of `node init` and `node join`: the servers, the agent and the console of this host.

use crate::address::advertised;
use crate::context::{Context, topology};
use crate::exit::usage;
use crate::verbs::hosts::plan::{Consent, Plan};
use crate::verbs::hosts::site::{Site, StoreOptions};
use crate::verbs::hosts::{answers, identity, inventory, leaving, service};
use crate::verbs::mds::{self, MakeMdsArgs};
use anyhow::{Context as _, Result, bail};
use cairn_client::cluster::{MDS_PORT_DEFAULT, host_name};
use cairn_hosts::disk_tasks::{DiskAnswer, HostSteps, NewMetadataServer};
use cairn_hosts::disks::Disk;
use cairn_hosts::inventory::{self, Inventory};
use cairn_hosts::services::{Kind, Options, State};
use cairn_hosts::units::{Units, mds_identity};
use cairn_hosts::{mounts, network, removal, store};
use cairn_wire::mds::MdsInfo;
use clap::Args;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// A joining host gets a metadata server until the cluster has this many.
const MDS_WANTED: usize = 3;

/// Options for the servers of a host.
#[derive(Args, Debug)]
pub struct HostArgs {
    /// A block device, whose content is lost, or the mount point of a disk. Each gets a chunk server. May be repeated.
    #[arg(long, value_name = "DEV|DIR")]
    disk: Vec<PathBuf>,
    /// Tier of the chunk servers, 0 to 3.
    #[arg(short = 't', default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=3))]
    tier: u8,
    /// Accepts less than 10 GB of free space for the metadata server, for tests and small clusters.
    #[arg(long)]
    little_space: bool,
    #[command(flatten)]
    store: StoreOptions,
}

/// A host whose options were checked.
pub(super) struct Host<'a> {
    site: Site<'a>,
    args: &'a HostArgs,
    addr: Option<SocketAddr>,
    mds_dir: PathBuf,
    disks: Vec<Disk>,
}

/// A metadata server that runs only while chunk servers are created.
struct Temporary(Child);

impl Drop for Temporary {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// True for an address that only this machine can have.
fn is_only_here(ip: IpAddr) -> bool {
    !ip.is_loopback() && network::is_own(ip)
}

/// Does for the API the part of `node join --mds` that is about the metadata server.
pub fn add_metadata_server(
    context: &Context,
    found: &Inventory,
    new: &NewMetadataServer,
    has_units: bool,
) -> Result<DiskAnswer> {
    let store = StoreOptions::requested(None, false, has_units);
    let args = HostArgs { disk: Vec::new(), tier: 0, little_space: new.little_space, store };
    let mut host = Host::check(context, &args, None)?;
    host.addr = Some(SocketAddr::new(host.site.ip()?, new.port.unwrap_or(MDS_PORT_DEFAULT)));
    let mut plan = Plan::default();
    host.plan_mds(&mut plan, found, &[], Some(true))?;
    let (steps, notes) = plan.texts();
    Ok(match plan.run_aside() {
        Ok(()) => DiskAnswer::Steps(HostSteps { steps, notes }),
        Err(error) => DiskAnswer::Interrupted(crate::exit::in_words(&error)),
    })
}

impl<'a> Host<'a> {
    /// Checks what can be checked before anything is changed.
    pub(super) fn check(context: &'a Context, args: &'a HostArgs, addr: Option<&String>) -> Result<Self> {
        let addr = addr.map(|text| advertised(text, MDS_PORT_DEFAULT)).transpose()?;
        let mut site = Site::new(context, &args.store, addr.map(|addr| addr.ip()))?;
        let disks = site.planner.examine(&args.disk)?;
        Ok(Self { mds_dir: site.planner.state_dir.join("mds"), site, args, addr, disks })
    }

    pub(super) fn create_cluster(&self, password_file: Option<&Path>, with_console: bool) -> Result<()> {
        let (context, temporary) = (self.site.context, std::cell::OnceCell::new());
        // `make-cs` asks the cluster.
        let run_for_now = || {
            if self.site.planner.units.is_none() && !self.disks.is_empty() {
                let mut command = Command::new(std::env::current_exe()?);
                command.args(["mds", "run", "-r"]).arg(&self.mds_dir).stdin(Stdio::null()).stderr(Stdio::null());
                let _ = temporary.set(Temporary(command.spawn().context("start the metadata server")?));
            }
            anyhow::Ok(())
        };
        let mut plan = Plan::default();
        match mds_identity(&self.mds_dir).filter(|_| context.key().is_ok() || self.has_run()) {
            Some(found) if Some(found.addr) != self.addr => {
                bail!(
                    "this host has a metadata server of this cluster at {}; `cairn node address` moves it",
                    found.addr
                )
            }
            Some(found) => {
                eprintln!("cluster {} exists; adding what this host lacks", found.cluster_name);
                if !context.files()?.dir().join("nodes.json").exists() {
                    cairn_command::metadata_server::begin_cluster(&context.files()?, found.cluster)?;
                }
                context.add_to_bs_list(&[found.addr])?;
                self.start_mds().and_then(|()| run_for_now())?;
                if !self.disks.is_empty() {
                    self.site.plan_disks(&mut plan, self.disks.clone(), self.args.tier, (&inventory(context)?, &[]))?;
                }
            }
            None => {
                let addr = self.addr()?;
                let text = format!("create cluster {} with a metadata server at {addr}", context.name()?);
                plan.step(text, move || self.make_mds(addr, Some(password_file)).and_then(|()| run_for_now()));
                self.plan_mds_start(&mut plan);
                for disk in self.disks.clone() {
                    self.site.append(&mut plan, self.site.planner.plan_first_disk(disk, self.args.tier)?);
                }
            }
        }
        self.plan_agent(&mut plan)?;
        if let Some(units) = self.site.planner.units.as_ref().filter(|_| with_console) {
            plan.step_with_result("start the console", "console", || self.start_console(units));
        }
        plan.run(context, false, self.args.store.yes)
    }

    /// `wants_mds` is what the options say, if anything.
    pub(super) fn join(&self, wants_mds: Option<bool>, replaces: Option<&str>) -> Result<()> {
        let context = self.site.context;
        let (mut found, mut first) = (inventory(context)?, Plan::default());
        if identity::plan_new_id(context, &mut first, &found)? {
            eprintln!("this host is a clone of another one, so it first gets an identity of its own");
            first.run_aside()?;
            found = inventory(context)?;
        }
        let (own, ip) = (context.host()?.to_string(), self.addr()?.ip());
        if ip.is_loopback() && found.stat.mds.iter().all(|mds| !mds.addr.ip().is_loopback()) {
            return Err(usage(format!("-a {ip} is a loopback address, which the other hosts cannot reach")));
        }
        let (predecessors, mut plan) = (self.predecessors(&found, &own, replaces)?, Plan::default());
        if found.get(&own).is_some_and(|host| host.is_removed) {
            plan.step("take the removal of this host back", || {
                context.with_local(async |local| Ok(removal::readmit(&store(local), &own).await?))
            });
        }
        self.plan_mds(&mut plan, &found, &predecessors, wants_mds)?;
        let ids: Vec<String> = predecessors.iter().map(|host| host.id.clone()).collect();
        self.site.plan_disks(&mut plan, self.disks.clone(), self.args.tier, (&found, &ids))?;
        for old in predecessors.iter().filter(|host| !host.id.is_empty()) {
            plan.ask(Consent::Wanted);
            plan.step(format!("take the place and the services of the earlier installation of {}", old.name), || {
                if let Some(node) = &old.ha_node {
                    leaving::run_step(context, &removal::Step::LeaveHa(node.clone()))?;
                    eprintln!("  the HA node {node} was removed; run `cairn ha join` here to have it back");
                }
                context.with_local(async |local| Ok(removal::record(&store(local), old, Some(&own)).await?))
            });
        }
        self.plan_agent(&mut plan)?;
        plan.run(context, false, self.args.store.yes)
    }

    /// The hosts of the cluster that this machine was before it was installed again.
    fn predecessors<'i>(
        &self,
        found: &'i Inventory,
        own: &str,
        named: Option<&str>,
    ) -> Result<Vec<&'i inventory::Host>> {
        let others = || found.members().filter(|host| host.id != own);
        let mut all: Vec<&inventory::Host> = others()
            .filter(|host| !host.id.is_empty() && host.addresses.iter().any(|ip| is_only_here(*ip)))
            .filter(|host| !host.chunk_servers.iter().any(|cs| cs.state.serves() && answers(cs.addr)))
            .filter(|host| host.agents.iter().filter_map(|agent| agent.address).all(network::is_own))
            .collect();
        if let Some(word) = named {
            // This host may have joined under the same name.
            let rest = Inventory {
                stat: found.stat.clone(),
                hosts: found.hosts.iter().filter(|it| it.id != own).cloned().collect(),
            };
            let meant = rest.find(word)?;
            let meant = others().filter(|host| host.id == meant.id && host.name == meant.name);
            for host in meant.filter(|host| all.iter().all(|it| it.id != host.id)).collect::<Vec<_>>() {
                if !found.is_down(host) {
                    bail!(
                        "{word} is running, so this host cannot replace it; switch it off, or use `cairn node remove`"
                    );
                }
                all.push(host);
            }
        }
        let is_namesake = |host: &&inventory::Host| {
            let has_servers = !host.chunk_servers.is_empty() || !host.metadata_servers.is_empty();
            let is_new = found.get(own).is_none_or(|it| it.chunk_servers.is_empty() && it.agents.is_empty());
            let is_remote = host.addresses.iter().all(|ip| !network::is_own(*ip));
            is_new && is_remote && has_servers && host.name == host_name() && found.is_down(host)
        };
        if let Some(host) = others().filter(is_namesake).find(|host| all.iter().all(|it| it.id != host.id)) {
            bail!(
                "the cluster has another host called {0}, which is down. If this host takes its place, add `--replaces \
                 {0}`; otherwise give this host another name",
                host.name
            );
        }
        Ok(all)
    }

    fn plan_mds<'p>(
        &'p self,
        plan: &mut Plan<'p>,
        found: &Inventory,
        predecessors: &[&inventory::Host],
        wanted: Option<bool>,
    ) -> Result<()> {
        let (context, addr, all) = (self.site.context, self.addr()?, &found.stat.mds);
        let is_in = |dir: &Path, mds: &MdsInfo| {
            mds_identity(dir).is_some_and(|it| it.id == mds.mds.0 && it.cluster_id() == Some(found.stat.cluster))
        };
        match all.iter().find(|mds| is_in(&self.mds_dir, mds)) {
            Some(mds) if network::is_own(mds.addr.ip()) => {
                self.plan_mds_start(plan);
                return Ok(());
            }
            Some(mds) if !found.is_running(mds) => bail!(
                "{} of this host is set to another address: {}; run `cairn node address {}` first, or if this is a \
                 clone, start the original",
                mds.mds,
                network::lacking(mds.addr.ip()),
                addr.ip()
            ),
            _ => {}
        }
        if let Some(mds) = all.iter().find(|mds| is_only_here(mds.addr.ip()) && is_in(mds.repository.as_ref(), mds)) {
            plan.note(format!("this host keeps {} in {}", mds.mds, mds.repository));
            return Ok(());
        }
        let is_lost = |mds: &&MdsInfo| {
            let was_here = (is_only_here(mds.addr.ip()) || mds.addr == addr) && !is_in(mds.repository.as_ref(), mds);
            was_here || predecessors.iter().any(|host| host.metadata_servers.contains(mds))
        };
        let lost: Vec<&MdsInfo> = all.iter().filter(is_lost).filter(|mds| !answers(mds.addr)).collect();
        // Its directory may be on a disk that is only unmounted.
        lost.iter().try_for_each(|mds| mounts::check_mounted(Path::new(&mds.repository)))?;
        for &&MdsInfo { mds: id, addr, .. } in &lost {
            plan.step(format!("remove {id} at {addr}, whose directory is gone"), move || mds::remove_id(context, id));
        }
        if !wanted.unwrap_or(!lost.is_empty() || all.len() < MDS_WANTED) {
            return Ok(());
        }
        plan.step(format!("create a metadata server at {addr}"), move || self.make_mds(addr, None));
        self.plan_mds_start(plan);
        let count = all.len() - lost.len() + 1;
        if count.is_multiple_of(2) {
            plan.note(format!("{count} metadata servers tolerate no more failures than {}; add another", count - 1));
        }
        Ok(())
    }

    fn addr(&self) -> Result<SocketAddr> {
        self.addr.map_or_else(|| Ok(SocketAddr::new(self.site.ip()?, MDS_PORT_DEFAULT)), Ok)
    }

    fn has_run(&self) -> bool {
        self.mds_dir.join("image.redb").exists()
    }

    /// With `password`, it creates the cluster.
    fn make_mds(&self, addr: SocketAddr, password: Option<Option<&Path>>) -> Result<()> {
        let dir = &self.mds_dir;
        mds::check_address(addr)?;
        // Nothing is deleted: what looks like an interrupted attempt may be the log of a server that lost its image.
        let is_taken = self.has_run() || ["mds.json", "log"].iter().any(|name| dir.join(name).exists());
        if is_taken && (password.is_none() || (!self.has_run() && self.site.context.key().is_err())) {
            let name = Units::of_directory("mdsd", dir);
            self.site.planner.units.iter().try_for_each(|units| units.disable(&[&name]))?;
            let aside = dir.with_extension(format!("old-{:.8}", cairn_admin::access::new_id()));
            std::fs::rename(dir, &aside).with_context(|| format!("rename {}", dir.display()))?;
            eprintln!("  the files of an earlier metadata server were moved to {}", aside.display());
        }
        let args = MakeMdsArgs {
            init: password.is_some(),
            addr: addr.to_string(),
            repository: dir.clone(),
            little_space: self.args.little_space,
            password: false,
            password_file: password.flatten().map(Path::to_owned),
            bootstrap: Vec::new(),
        };
        mds::create(self.site.context, &args).map(drop)
    }

    fn plan_mds_start<'p>(&'p self, plan: &mut Plan<'p>) {
        let name = Units::of_directory("mdsd", &self.mds_dir);
        match &self.site.planner.units {
            Some(_) => plan.step(format!("enable and start {name}, and wait until it votes"), || self.start_mds()),
            None => plan.note(format!("run the server with: cairn mds run -r {}", crate::quote::shell(&self.mds_dir))),
        }
    }

    fn start_mds(&self) -> Result<()> {
        let Some(units) = &self.site.planner.units else { return Ok(()) };
        let id = mds_identity(&self.mds_dir).context("the metadata server has no identity")?.id;
        self.site.start(units, "cairn-mdsd.target", &Units::of_directory("mdsd", &self.mds_dir), async |client| {
            let voter = topology(client).await?.0.into_iter().find(|mds| mds.mds.0 == id && mds.voter);
            Ok(voter.map(|mds| format!("{} votes at {}", mds.mds, mds.addr)))
        })
    }

    fn plan_agent<'p>(&'p self, plan: &mut Plan<'p>) -> Result<()> {
        if let Some(units) = &self.site.planner.units {
            let names = [cairn_hosts::agent::unit_of(units)?, format!("cairn-send-diskinfo@{}.timer", units.cluster())];
            plan.step(format!("enable and start {}", names.join(" ")), move || Ok(units.enable(&names)?));
        }
        Ok(())
    }

    /// Returns the link. The cluster works without a console, so its failure is only a warning.
    fn start_console(&self, units: &Units) -> Result<Option<String>> {
        let context = self.site.context;
        if units.get(&cairn_hosts::agent::unit_of(units)?)?.is_none() {
            eprintln!("warning: systemd does not know the agent, so there is no console");
            return Ok(None);
        }
        let start = || {
            let mut placed = context.with_local(async |local| service::read(local).await)?;
            placed.retain(|it| it.service == Kind::Console);
            let own = context.host()?.to_string();
            if !placed.iter().any(|it| it.state == State::Running) {
                let options =
                    placed.into_iter().find(|it| it.host_id == own).map_or(Options::default(), |it| it.options);
                service::check(&service::add(context, Kind::Console, &[own], &options)?, |it| it == State::Running)?;
            }
            service::login_link(context)
        };
        Ok(start().inspect_err(|error| eprintln!("warning: {error:#}; see `cairn service list`")).ok())
    }
}
