//! The options for the disks of this host, and the execution of the planner's steps.

use super::plan::Plan;
use super::{leaving, poll, say};
use crate::context::{Context, topology};
use crate::verbs::cs::{self, CsOptions, Role, StoreArgs};
use anyhow::{Context as _, Result, bail};
use cairn_hosts::disks::{self, Disk};
use cairn_hosts::inventory::Inventory;
use cairn_hosts::planner::{NewStore, Options, Planner, REPLACED, Step, Steps, View};
use cairn_hosts::units::Units;
use cairn_hosts::{drives, removal};
use cairn_wire::mds::CsInfo;
use clap::Args;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

/// How long a new server may take to be in service.
const START_SECONDS_MAX: u64 = 120;
const STATE_DIR: &str = "/var/lib/cairn";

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
    force: bool,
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

/// Asks the planner something that needs the cluster.
pub fn with_view<T>(
    context: &Context,
    inventory: &Inventory,
    ask: impl AsyncFnOnce(&View<'_>) -> cairn_hosts::Result<T>,
) -> Result<T> {
    let host = context.host()?;
    context.with_local(async |local| Ok(ask(&View { local, inventory, host, say: &say }).await?))
}

/// Carries out a step that takes a server away.
pub fn run_removal(context: &Context, step: Step) -> Result<()> {
    match step {
        Step::Disable(units, dir, Some(cs)) => Ok(disks::disable_unit(&units, cs.0, &dir).map(drop)?),
        Step::Disable(units, dir, None) => Ok(units.disable(&[Units::of_directory("csd", &dir)])?),
        Step::Remove(step) => leaving::run_step(context, &step),
        other => unreachable!("{other:?} takes no server away"),
    }
}

/// This host, with options that were checked.
pub struct Site<'a> {
    pub context: &'a Context,
    pub planner: Planner,
    /// The fingerprint that the disk must still have when it is formatted.
    pub fingerprint: Option<String>,
    size: Option<u64>,
}

impl<'a> Site<'a> {
    pub fn new(context: &'a Context, options: &StoreOptions, ip: Option<IpAddr>) -> Result<Self> {
        let StoreOptions { size, first_port, ref state_dir, force, keep_data, no_units, yes: _ } = *options;
        let (state_dir, has_units) = (state_dir.clone(), !no_units);
        let options = Options { ip, size, first_port, state_dir, force, keep_data, has_units };
        Ok(Self { context, planner: Planner::new(context.name()?, options)?, fingerprint: None, size })
    }

    /// The address of this host's servers.
    pub fn ip(&self) -> Result<IpAddr> {
        self.planner.ip().map_or_else(|| self.context.own_ip(), Ok)
    }

    /// Adds the planner's steps to a plan.
    pub fn append(&'a self, plan: &mut Plan<'a>, steps: Steps) {
        plan.append(steps, move |step| self.run(step));
    }

    /// See [`Planner::plan_disks`].
    pub fn plan_disks(
        &'a self,
        plan: &mut Plan<'a>,
        disks: Vec<Disk>,
        tier: u8,
        (inventory, predecessors): (&Inventory, &[String]),
    ) -> Result<()> {
        let ask = async |view: &View<'_>| self.planner.plan_disks(view, disks, tier, predecessors).await;
        self.append(plan, with_view(self.context, inventory, ask)?);
        Ok(())
    }

    /// See [`Planner::plan_replacement`].
    pub fn plan_replacement(
        &'a self,
        plan: &mut Plan<'a>,
        (old, disk): (&str, Disk),
        lose_data: bool,
        dry_run: bool,
    ) -> Result<()> {
        let (old, inventory) = ((old, cs::server_id(old).ok()), super::disk::inventory_of_member(self.context)?);
        let ask = async |view: &View<'_>| self.planner.plan_replacement(view, (old, disk), lose_data, dry_run).await;
        self.append(plan, with_view(self.context, &inventory, ask)?);
        Ok(())
    }

    fn run(&self, step: Step) -> Result<()> {
        let context = self.context;
        match step {
            Step::Create(new) => self.create(*new),
            Step::Adopt { disk, server, store, port } => {
                cs::adopt(context, &disk.directory, &disk.path, (&server, store), SocketAddr::new(self.ip()?, port))
            }
            Step::Readdress(dir) => {
                let mut options = CsOptions::read(&dir)?;
                options.listen.set_ip(self.ip()?);
                options.write(&dir)
            }
            Step::Replace(cs, dir) => {
                std::fs::write(dir.join(REPLACED), "").with_context(|| format!("write to {}", dir.display()))?;
                leaving::run_step(context, &removal::Step::Drop { cs, lose_data: false })?;
                cs::finish_replacement(context, cs, cairn_cs::read_identity(&dir)?.store)
            }
            Step::Start(dir) => {
                let units = self.planner.units.as_ref().expect("only a host with units has this step");
                self.start(units, "cairn-csd.target", &Units::of_directory("csd", &dir), async |client| {
                    let (id, (_, servers)) = (cairn_cs::read_identity(&dir)?.cs, topology(client).await?);
                    let is_it =
                        |cs: &CsInfo| Some(cs.cs) == id && Path::new(&cs.repository) == dir && cs.state.serves();
                    Ok(servers.into_iter().find(is_it).map(|cs| format!("{} is in service at {}", cs.cs, cs.addr)))
                })
            }
            Step::Disable(..) | Step::Remove(_) => run_removal(context, step),
        }
    }

    fn create(&self, new: NewStore) -> Result<()> {
        let NewStore { disk, directory, port, model, replaces, tier, erases, has_old_directory } = new;
        disk.check_unchanged(&self.planner.state_dir)?;
        if let Some(expected) = &self.fingerprint
            && *expected != drives::fingerprint(&disk)?
        {
            return Err(drives::changed(&disk).into());
        }
        if has_old_directory && !disk.is_raw {
            disks::erase_directory(&disk.directory)?;
        }
        let (addr, device) = (Some(SocketAddr::new(self.ip()?, port).to_string()), disk.is_raw.then_some(disk.path));
        let args =
            StoreArgs { repository: directory, addr, size: self.size, device, force: erases, ..StoreArgs::default() };
        cs::make_store(self.context, &args, model.map_or(Role::new(tier), |old| Role::like(&old, replaces)))?;
        if has_old_directory && disk.is_raw {
            disks::erase_directory(&disk.directory)?;
        }
        Ok(())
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
}
