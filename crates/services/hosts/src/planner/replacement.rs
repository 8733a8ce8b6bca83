//! The steps that replace or remove the disk of a chunk server.

use super::addition::Job;
use super::{Consent, Planner, REPLACED, Step, Steps, View, until_noticed};
use crate::disks::{self, Content, Disk, Use};
use crate::units::Units;
use crate::{Error, Result, blocking, mounts, refuse, removal};
use cairn_admin::servers::Removal;
use cairn_macros::boxed;
use cairn_wire::mds::{CsInfo, CsState};
use std::path::{Path, PathBuf};

/// A chunk server as the operator has named it: the word, and the id if the word is one.
#[derive(Clone, Copy)]
pub struct ServerName<'a> {
    pub word: &'a str,
    pub id: Option<u32>,
}

impl Planner {
    /// Plans to put `disk` in the place of the server or disk that `old` names. A dry run waits for nothing.
    #[boxed]
    pub async fn plan_replacement(
        &self,
        view: &View<'_>,
        old: ServerName<'_>,
        disk: Disk,
        lose_data: bool,
        dry_run: bool,
    ) -> Result<Steps> {
        let inventory = view.inventory;
        let mut plan = Steps::default();
        let mut usage = self.judge(view.local, &disk, inventory).await?;
        let was_replaced = disk.directory.join(REPLACED).exists();
        let old = match (find(view, old), &usage) {
            // The old name leads nowhere once the replacement is done.
            (Err(_), Use::Keep(Some(server))) if was_replaced && old.id.is_none() => server.clone(),
            (Err(error), Use::Format(_)) if disk.is_raw && mounts::resolve(Path::new(old.word)) == disk.path => {
                vacancy(view, &disk).ok_or(error)?
            }
            (found, _) => found?,
        };
        let is_same = matches!(&usage, Use::Keep(Some(it)) if it.cs == old.cs);
        if is_same && self.options.force && !old.state.serves() {
            usage = Use::Format(Some(format!("the old store of {}", old.cs)));
        } else if is_same {
            let is_sound = old.state != CsState::Failed && old.stats.flags.of_disk() == Default::default();
            if (disks::has_run(&disk.directory) || old.state.serves()) && !(was_replaced && is_sound) {
                return refuse(format!(
                    "{} is the present disk of {}; attach the new disk beside it or in its place, and name that. To \
                     rebuild on the same disk, stop the server and give --force",
                    disk.path.display(),
                    old.cs
                ));
            }
            self.plan_disk(view, &mut plan, Job { disk, usage, model: None, replaces: false, tier: old.tier }).await?;
            return Ok(plan);
        }
        let (old, is_working) = condition(view, old, dry_run).await?;
        if is_same && is_working {
            let cs = old.cs;
            let path = disk.path.display();
            return refuse(format!("{cs} is running again on {path}, so nothing was erased; stop it first"));
        }
        let is_whole = view.lost_with(&old).await?.is_empty()
            && (old.state != CsState::Dropped || inventory.stat.chunks.offline == 0);
        let is_own_store = matches!(&usage, Use::Orphan(it, _) if it.cs == old.cs);
        let replaces = is_own_store || (!is_working && is_whole && matches!(usage, Use::Format(_)));
        if !replaces && !is_working {
            plan_leaving(view, &mut plan, &old, false, lose_data).await?;
        } else if replaces && old.location.host != view.host {
            plan_disable(view, &mut plan, &old).await?;
        }
        self.plan_disk(view, &mut plan, Job { disk, usage, model: Some(old.clone()), replaces, tier: old.tier })
            .await?;
        if is_working && !replaces {
            if self.units.is_none() && !inventory.stat.cs.iter().any(|cs| cs.state.serves() && cs.cs > old.cs) {
                plan.note("the old disk can be drained only once the new server runs; then repeat this command");
            }
            plan.slow = Some(plan.steps.len());
            plan_leaving(view, &mut plan, &old, true, lose_data).await?;
        }
        plan.ask(Consent::Needed);
        Ok(plan)
    }
}

/// Plans to move the data off a disk, or to drop a lost one, and to disable its unit. A dry run waits for nothing.
pub async fn plan_disk_removal(view: &View<'_>, old: ServerName<'_>, lose_data: bool, dry_run: bool) -> Result<Steps> {
    let (server, is_working) = condition(view, find(view, old)?, dry_run).await?;
    let mut plan = Steps::default();
    if server.state == CsState::Dropped {
        plan.note(format!("{} is removed already", server.cs));
    } else if is_working && !server.draining {
        let removal = Removal::examine(&view.local.client, server.cs).await?;
        removal.check_drain()?;
        removal.waits_for().iter().for_each(|line| (view.say)(line));
    }
    plan_leaving(view, &mut plan, &server, is_working, lose_data).await?;
    Ok(plan)
}

/// The server with this id, or on this disk of this host.
fn find(view: &View<'_>, server: ServerName<'_>) -> Result<CsInfo> {
    let ServerName { word, id } = server;
    let all = &view.inventory.stat.cs;
    let found: Vec<&CsInfo> = match id {
        Some(id) => all.iter().filter(|cs| cs.cs.0 == id).collect(),
        None => {
            let local = all.iter().filter(|cs| cs.location.host == view.host);
            let (dropped, members): (Vec<&CsInfo>, Vec<&CsInfo>) = local.partition(|cs| cs.state == CsState::Dropped);
            let found = disks::servers_at(word.as_ref(), &members);
            let last_dropped = || disks::servers_at(word.as_ref(), &dropped).pop().into_iter().collect();
            if found.is_empty() { last_dropped() } else { found }
        }
    };
    match found[..] {
        [server] => Ok(server.clone()),
        [] => refuse(format!(
            "`{word}` is neither the id of a chunk server nor its disk on this host; see `cairn disk list`"
        )),
        _ => {
            let ids = Vec::from_iter(found.iter().map(|cs| cs.cs.0.to_string())).join(", ");
            Err(Error::Invalid(format!("{word} has the servers {ids}; give an id")))
        }
    }
}

/// The server that a new raw disk is for: the one that an interrupted command has chosen, or the only one of this host
/// whose raw disk is gone. That disk's name in `/dev/disk/by-id` went with it, so its kernel name is unknown.
fn vacancy(View { inventory, host, .. }: &View<'_>, disk: &Disk) -> Option<CsInfo> {
    if let Content::Server(identity) = &disk.content
        && identity.cluster == inventory.stat.cluster
        && disk.is_unused()
    {
        return inventory.stat.cs.iter().find(|cs| Some(cs.cs) == identity.cs).cloned();
    }
    let is_vacant =
        |cs: &&CsInfo| cairn_cs::device::last_name(Path::new(&cs.repository)).is_some() && disks::is_absent(cs);
    let mut vacant = inventory.get(&host.to_string())?.chunk_servers.iter().filter(is_vacant);
    vacant.next().filter(|_| vacant.next().is_none()).cloned()
}

/// The server once it is clear whether it works, and whether it does. One that may be restarting is waited for.
async fn condition(view: &View<'_>, server: CsInfo, dry_run: bool) -> Result<(CsInfo, bool)> {
    if server.location.host == view.host && disks::is_absent(&server) {
        return Ok((server, false));
    }
    let server = if dry_run { server } else { until_noticed(&view.local.client, server, view.say).await? };
    let is_working = server.state.serves();
    Ok((server, is_working))
}

/// Plans to drain or drop a server, and to disable its unit.
async fn plan_leaving(
    view: &View<'_>,
    plan: &mut Steps,
    server: &CsInfo,
    is_working: bool,
    lose_data: bool,
) -> Result<()> {
    let cs = server.cs;
    let host = &server.location.host_name;
    if server.state == CsState::Dropped {
        return plan_disable(view, plan, server).await;
    }
    plan.ask(Consent::Needed);
    if is_working {
        let text = format!("move the replicas of {cs} on {host} to other disks, and remove it");
        plan.step(text, Step::Remove(removal::Step::Drain(vec![cs])));
        return plan_disable(view, plan, server).await;
    }
    plan.notes.extend(removal::check_loss(&Removal::examine(&view.local.client, cs).await?.lost, lose_data)?);
    plan_disable(view, plan, server).await?;
    let (text, step) = removal::Step::drop_lost(server, lose_data);
    plan.step(text, Step::Remove(step));
    Ok(())
}

/// Plans to disable the unit of a server, here or through the agent of its host.
async fn plan_disable(view: &View<'_>, plan: &mut Steps, server: &CsInfo) -> Result<()> {
    let inventory = view.inventory;
    let cs = server.cs;
    let directory = PathBuf::from(&server.repository);
    let name = Units::of_directory("csd", &directory);
    let host = &server.location.host_name;
    let id = server.location.host;
    let has_agent = inventory.get(&id.to_string()).is_some_and(|it| it.agents.iter().any(|agent| agent.has_units));
    let is_reused = |it: &CsInfo| it.state != CsState::Dropped && it.cs != cs && it.repository == server.repository;
    if inventory.stat.cs.iter().any(|it| it.location.host == id && is_reused(it)) {
        return Ok(());
    }
    let cluster = inventory.stat.name.clone();
    let is_own = id == view.host;
    let own_units = move || Units::find(&cluster).filter(|_| is_own).map(|it| Ok((it.list()?, it))).transpose();
    match blocking(own_units).await? {
        Some((listed, _)) if listed.iter().all(|unit| unit.name != name) => {}
        Some((_, units)) => plan.step(format!("stop and disable {name}"), Step::Disable(units, directory, Some(cs))),
        None if has_agent => {
            let step = removal::Step::DisableUnit { host_id: id.to_string(), cs, directory };
            plan.step(format!("stop and disable {name} on {host}"), Step::Remove(step));
        }
        None => plan.note(format!("no agent with units runs on {host}; if {cs} still runs there, stop it")),
    }
    Ok(())
}
