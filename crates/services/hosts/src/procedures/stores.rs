//! Creates the store of a chunk server, gives one a new directory, and replaces one.

use super::chunk_server::{CsOptions, Place, free_space, make_with_options};
use super::listen::{advertised, check_address};
use super::{HostContext, preflight, usage, waits};
use crate::network::can_bind;
use anyhow::{Context as _, Result, bail};
use cairn_admin::cluster::topology;
use cairn_admin::servers::{self, Removal};
use cairn_cs::journal::NewJournal;
use cairn_cs::{CsIdentity, MakeCs};
use cairn_types::{CsId, HostId};
use cairn_wire::mds::{CsInfo, CsState};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// Where a new store is, and how it is served.
#[derive(Clone, Debug, Default)]
pub struct StoreSpec {
    /// The directory of its server.
    pub repository: PathBuf,
    /// `HOST[:PORT]` to listen on. Default: the address that leads to the cluster, and any port.
    pub addr: Option<String>,
    /// Bytes to use. Default: 90 % of the free space.
    pub size: Option<u64>,
    /// The block device that takes the place of a file in the directory.
    pub device: Option<PathBuf>,
    /// Uses the device whatever it holds.
    pub force: bool,
    /// Initializes the whole store at once.
    pub fill: bool,
    /// The host that it counts as on, whichever machine runs it.
    pub host_id: Option<HostId>,
    /// Makes every write durable before it is acknowledged.
    pub durable_always: bool,
    /// The directory and the size of its journal.
    pub journal: Option<(PathBuf, u64)>,
}

impl StoreSpec {
    fn create_journal(&self) -> Result<Option<NewJournal>> {
        let Some((dir, size)) = &self.journal else { return Ok(None) };
        if std::path::absolute(dir)?.starts_with(std::path::absolute(&self.repository)?) {
            return Err(usage("-j: the journal belongs on another device, outside the directory of the server"));
        }
        crate::mounts::check_mounted(dir)?;
        Ok(Some(NewJournal::create(dir, *size)?))
    }
}

/// Who a new store is for.
pub struct Role {
    replaces: Option<CsId>,
    /// The host it counts as for good; the machine that runs it when there is none.
    host: Option<HostId>,
    tier: u8,
    pub place: Place,
}

impl Role {
    /// A new server in a tier.
    pub fn new(tier: u8) -> Self {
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
    context: &dyn HostContext,
    dir: &Path,
    device: &Path,
    server: &CsInfo,
    store: [u8; 16],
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
        options: options.to_text()?,
    };
    Ok(cairn_cs::repository::adopt(&make, device, store)?)
}

/// Creates the directory and the store of a server.
pub fn make_store(context: &dyn HostContext, args: &StoreSpec, role: Role) -> Result<()> {
    let name = context.name()?;
    let cluster = context.block_on(async |client| client.cluster().context("the cluster did not send its id"))?;
    let addr = match &args.addr {
        Some(text) => advertised(text, 0)?,
        None => SocketAddr::new(context.own_ip()?, 0),
    };
    // One that takes the place of another may listen where that one does until it is drained.
    check_address(SocketAddr::new(addr.ip(), if role.replaces.is_none() { addr.port() } else { 0 }))?;
    let given = args.host_id.or(role.host);
    let host = given.map_or_else(|| context.host(), Ok)?;
    let unfinished = cairn_cs::repository::unfinished_bytes(&args.repository);
    let free = free_space(&args.repository).map_or(u64::MAX, |free| free.saturating_add(unfinished));
    if let Some(size) = args.size.filter(|size| args.device.is_none() && *size > free) {
        let size = cairn_types::format_size(size);
        let free = cairn_types::format_size(free);
        bail!("--size {size}: {} has only {free} free", args.repository.display());
    }
    preflight::warn_about_alignment(context, args.device.as_deref().unwrap_or(&args.repository));
    preflight::warn_about_reachability(context, cluster, addr, role.replaces);
    if args.size.is_none() && args.device.is_none() && free != u64::MAX {
        let takes = cairn_types::format_size(free / 100 * cairn_cs::FREE_SHARE_PERCENT);
        let free = cairn_types::format_size(free);
        let dir = args.repository.display();
        say!(context, "the store will use {takes} of the {free} free in {dir}; choose another size with --size SIZE");
    }
    let journal = args.create_journal()?;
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
        attach().context("the server was created without its journal; add it with `cairn cs set-journal`")?;
    }
    Ok(())
}

/// Gives a server a new, empty store. Returns false if it has that store already.
///
/// Each step may be the last one before a crash; the same call goes on from there.
pub fn replace(context: &dyn HostContext, cs: CsId, args: &StoreSpec) -> Result<bool> {
    let dir = &args.repository;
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
        && context.block_on(async |client| Ok(servers::has_store(&client, cs, made.store).await?)).unwrap_or(false)
    {
        say!(
            context,
            "nothing was changed: {} is the store of {cs} already. To replace that store, name an empty directory",
            dir.display()
        );
        return Ok(false);
    }
    let old = context.block_on(async |client| Ok(crate::planner::until_noticed(&client, old, context.say()).await?))?;
    // Asked first, so that what is refused leaves no directory behind.
    let works = old.state.serves();
    match old.state {
        CsState::Dropped => {}
        _ if works && old.draining => {}
        _ if works => check_drain(context, cs)?,
        _ => check_drop(context, cs)?,
    }
    let made = match made {
        Some(made) => made,
        None => make_replacement(context, args, &old)?,
    };
    if works {
        // Not before the new store is there: one that cannot be made must not cost the one that works.
        if !old.draining {
            begin_drain(context, cs)?;
        }
        say!(context, "{cs} is reachable: draining it to other servers first");
        waits::until_drained(context, cs, true)?;
    } else if old.state != CsState::Dropped {
        context.block_on(async |client| Ok(servers::drop_unreachable(&client, cs).await?))?;
    }
    finish_replacement(context, cs, made.store)?;
    Ok(true)
}

/// Gives a dropped server its new store.
pub(super) fn finish_replacement(context: &dyn HostContext, cs: CsId, store: [u8; 16]) -> Result<()> {
    let waiting = |left| say!(context, "{left} replicas of the old store are being removed");
    context.block_on(async |client| Ok(servers::replace_store(&client, cs, store, waiting).await?))
}

/// Makes the new store of a server, in its tier and place.
fn make_replacement(context: &dyn HostContext, args: &StoreSpec, old: &CsInfo) -> Result<CsIdentity> {
    let (_, servers) = context.block_on(async |client| Ok(topology(&client).await?))?;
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
    if host == machine || !can_bind(old.addr.ip()) {
        return None;
    }
    let others = servers.iter().filter(|cs| cs.state != CsState::Dropped && can_bind(cs.addr.ip()));
    let plays_another = others.map(|cs| cs.location.host).any(|other| other != host && other != machine);
    plays_another.then_some(host)
}

pub fn server(context: &dyn HostContext, cs: CsId) -> Result<CsInfo> {
    context.block_on(async |client| Ok(servers::find(&client, cs).await?))
}

/// What removing a server would mean.
pub fn examine(context: &dyn HostContext, cs: CsId) -> Result<Removal> {
    context.block_on(async |client| Ok(Removal::examine(&client, cs).await?))
}

/// Refuses to drop a server with data that is nowhere else in reach, with the list of it.
pub fn check_drop(context: &dyn HostContext, cs: CsId) -> Result<()> {
    let removal = examine(context, cs)?;
    removal.lost.iter().for_each(|lost| say!(context, "{lost}"));
    Ok(removal.check_drop()?)
}

/// Refuses to empty a server whose data have nowhere to go: that would never end.
pub fn check_drain(context: &dyn HostContext, cs: CsId) -> Result<()> {
    let removal = examine(context, cs)?;
    removal.check_drain()?;
    removal.waits_for().iter().for_each(|line| say!(context, "{line}"));
    Ok(())
}

/// Begins to empty a server. One that is being emptied goes on, whatever has come to speak against it since.
pub fn begin_drain(context: &dyn HostContext, cs: CsId) -> Result<()> {
    let waits_for = context.block_on(async |client| Ok(servers::drain(&client, cs).await?))?;
    waits_for.iter().for_each(|line| say!(context, "{line}"));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures;

    #[test]
    fn a_new_store_keeps_its_host_only_where_one_machine_plays_several() {
        let [machine, first, second] = [1, 2, 3].map(|byte| HostId([byte; 16]));
        let here = "127.0.0.1";
        let elsewhere = "192.0.2.1";
        let active = CsState::Active;
        let dropped = CsState::Dropped;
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
}
