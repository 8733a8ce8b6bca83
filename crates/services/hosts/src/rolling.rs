//! The sequence of `upgrade --rolling`: it restarts the outdated units of one host after the other.

use crate::inventory::{Host, Inventory};
use crate::tasks::{self, Reply, Task};
use crate::upgrade::{self, Restarting};
use crate::{Error, Result, Say, poll, refuse};
use cairn_admin::projects::LIMITED_PURPOSE;
use cairn_admin::upgrade::UpgradeMember;
use cairn_env_real::release_level;
use cairn_ha::maintenance;
use cairn_macros::boxed;
use cairn_service::{Local, Store};
use cairn_types::Level;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use utoipa::ToSchema;

const RELEASE: &str = env!("CARGO_PKG_VERSION");
/// The session of an interrupted command ends within this time, and the hosts answer within it.
const ANSWER_SECONDS_MAX: u64 = 20;
/// Health must last for this many looks: a server that has just stopped still counts as active for a moment.
const HEALTHY_LOOKS: u32 = 4;
const STOPPED: &str = "the cluster is stopped; run `cairn cluster start` first";

/// What a rolling upgrade restarts on one host.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = HostRestarts)]
pub struct Restarts {
    /// The name of the host.
    pub host: String,
    /// The units and processes that are restarted or handed over, in order.
    pub units: Vec<String>,
    /// Outdated processes that cannot be handed over. They are left running: a restart ends I/O.
    pub left: Vec<String>,
}

impl From<&Reply> for Restarts {
    fn from(reply: &Reply) -> Self {
        let units = reply.units.clone().unwrap_or_default();
        Self { host: reply.name.clone(), units, left: reply.attachments.clone() }
    }
}

/// One rolling upgrade. It keeps others out until it is unlocked or its session ends.
pub struct Rollout<'a> {
    local: &'a Local,
    store: Store,
    /// The time limit of each restart, and of each wait.
    seconds: u64,
    say: Say<'a>,
}

/// The hosts that have something to restart.
fn work(hosts: &[Reply]) -> Vec<(&Reply, &[String])> {
    hosts.iter().filter_map(|host| Some((host, host.units.as_deref().filter(|it| !it.is_empty())?))).collect()
}

/// For each host, what runs the previous executable and is not restarted.
fn left_running(hosts: &[Reply]) -> Vec<String> {
    let hosts = hosts.iter().filter(|host| !host.attachments.is_empty());
    hosts.map(|host| format!("on {}, {}", host.name, host.attachments.join(", "))).collect()
}

/// Refuses a cluster that runs release 0.6.0 and has not finalized it. A leader of this release would raise its level,
/// beside servers and clients that may not be ready for that.
pub(crate) fn check_finalized(cluster: Level) -> Result<()> {
    if cluster >= Level::OLDEST_PEER {
        return Ok(());
    }
    refuse(format!(
        "the cluster is at {cluster}, and release {RELEASE} needs {}; run `cairn upgrade --finalize` with release \
         0.6.0 first",
        Level::OLDEST_PEER
    ))
}

/// Refuses if servers of this level would cut a process off, such as a mount that the last upgrade left running.
fn check_levels(members: &[UpgradeMember], level: Level) -> Result<()> {
    let is_too_old = |member: &&UpgradeMember| member.level.is_some_and(|own| !Level(own).works_with(level));
    let too_old: Vec<String> = members.iter().filter(is_too_old).map(name).collect();
    if too_old.is_empty() {
        return Ok(());
    }
    refuse(format!(
        "nothing was restarted, because these are too old to work with release {RELEASE}; stop them, or restart them \
         with the new package: {}",
        too_old.join(", ")
    ))
}

/// The plan has promised these hand-overs, so the command fails without them.
fn check_handed_over(refusals: &[String]) -> Result<()> {
    if refusals.is_empty() {
        return Ok(());
    }
    refuse(format!("the upgrade is not complete; remove the cause, and run it again: {}", refusals.join("; ")))
}

fn name(member: &UpgradeMember) -> String {
    format!("{} {} ({})", member.kind, member.id, member.place)
}

/// Says where an error has happened. An outage keeps its kind, and so its exit code.
fn within(place: String) -> impl FnOnce(Error) -> Error {
    move |error| match error {
        Error::Service(_) => error,
        other => Error::Refused(format!("{place}: {other}")),
    }
}

impl<'a> Rollout<'a> {
    /// Refuses while another one runs, or if the last upgrade was not finalized. `seconds` is the time limit of each
    /// restart, and of each wait.
    #[boxed]
    pub async fn lock(local: &'a Local, seconds: u64, say: Say<'a>) -> Result<Self> {
        check_finalized(Level(cairn_admin::upgrade::status(&local.client).await?.level))?;
        let store = crate::store(local);
        match poll(ANSWER_SECONDS_MAX, async || upgrade::lock(&store).await.map(|won| won.then_some(()))).await? {
            Some(()) => Ok(Self { local, store, seconds, say }),
            None => refuse("another `cairn upgrade --rolling` is running"),
        }
    }

    /// Lets the next one begin, although this session goes on.
    pub async fn unlock(self) -> Result<()> {
        upgrade::unlock(&self.store).await
    }

    /// Asks the hosts what they have to restart, and says it. It changes nothing.
    #[boxed]
    pub async fn plan(&self) -> Result<Vec<Reply>> {
        let hosts = self.survey().await?;
        let work = work(&hosts);
        (self.say)(if work.is_empty() { "no unit is left to restart" } else { "plan:" });
        for (number, (host, units)) in (1u32..).zip(&work) {
            (self.say)(&format!("  {number}. on {}, restart {}", host.name, units.join(" ")));
        }
        for host in hosts.iter().filter(|host| !host.attachments.is_empty()) {
            (self.say)(&format!(
                "note: on {}, restart these when their users allow, since that ends their I/O: {}",
                host.name,
                host.attachments.join(", ")
            ));
        }
        Ok(hosts)
    }

    /// Refuses at once what [`Rollout::run`] would refuse before its first restart.
    #[boxed]
    pub async fn check(&self, hosts: &[Reply]) -> Result<()> {
        if work(hosts).is_empty() {
            return Ok(());
        }
        if crate::shutdown::is_stopped(self.local).await? {
            return refuse(STOPPED);
        }
        let trouble = upgrade::trouble(&cairn_admin::cluster::stat(&self.local.client).await?);
        trouble
            .map_or(Ok(()), |why| refuse(format!("nothing was restarted, because the cluster is not healthy: {why}")))
    }

    /// Carries the plan out.
    #[boxed]
    pub async fn run(&self, hosts: &[Reply]) -> Result<()> {
        let work = work(hosts);
        let restarted = self.restart_all(hosts, &work).await;
        let refusals = restarted.inspect_err(|_| {
            (self.say)("the upgrade has stopped; when the cause is fixed, the same command continues from there");
        })?;
        let left = if work.is_empty() { left_running(hosts) } else { left_running(&self.ask_again(hosts).await?) };
        self.conclude(&left).await?;
        check_handed_over(&refusals)
    }

    /// A process may outlive the restart of its unit. A host that does not answer keeps its earlier list.
    async fn ask_again(&self, hosts: &[Reply]) -> Result<Vec<Reply>> {
        let find = |host: &Reply, all: &[Reply]| {
            all.iter().find(|it| it.host_id == host.host_id && it.error.is_none()).cloned()
        };
        let is_enough = |all: &[Reply]| hosts.iter().all(|host| find(host, all).is_some());
        let patience = Duration::from_secs(ANSWER_SECONDS_MAX);
        let replies = tasks::ask(&self.store, None, Task::ListOutdated, patience, is_enough).await?;
        let with_refusals = |mut reply: Reply| {
            reply.attachments.extend(reply.units.take().unwrap_or_default());
            reply
        };
        Ok(hosts.iter().map(|host| find(host, &replies).map_or_else(|| host.clone(), with_refusals)).collect())
    }

    /// The processes below this release's level, and whether the cluster is.
    async fn behind(&self) -> Result<(Vec<UpgradeMember>, bool)> {
        let status = cairn_admin::upgrade::status(&self.local.client).await?;
        let is_behind = |member: &UpgradeMember| member.level.is_some_and(|level| level < release_level().0);
        let behind = status.members.into_iter().chain(status.leader).filter(is_behind).collect();
        Ok((behind, status.level < release_level().0))
    }

    /// What each host has to restart, with the leader's host last. It refuses unless all have the package.
    async fn survey(&self) -> Result<Vec<Reply>> {
        let inventory = Inventory::read(self.local).await?;
        let has_client = |host: &Host| {
            inventory.stat.clients.iter().any(|it| it.host_name == host.name && is_restarted(&it.purpose))
        };
        let has_servers = |host: &Host| !host.chunk_servers.is_empty() || !host.metadata_servers.is_empty();
        let expected: Vec<&Host> =
            inventory.members().filter(|it| !it.id.is_empty() && (has_servers(it) || has_client(it))).collect();
        let has_answered = |host: &Host, replies: &[Reply]| replies.iter().any(|it| it.host_id == host.id);
        let patience = Duration::from_secs(ANSWER_SECONDS_MAX);
        let is_enough = |replies: &[Reply]| expected.iter().all(|host| has_answered(host, replies));
        let mut replies = tasks::ask(&self.store, None, Task::ListOutdated, patience, is_enough).await?;
        let (behind, _) = self.behind().await?;
        check_levels(&behind, release_level())?;
        for host in expected.iter().filter(|host| !has_answered(host, &replies)) {
            let is_behind = |kind: &str, id: u64| behind.iter().any(|member| (member.kind, member.id) == (kind, id));
            let advice = format!(
                "install the package of release {RELEASE} there, and start its agent or cairn-upgrade@{}",
                inventory.stat.name
            );
            if replies.is_empty()
                || (host.has_had_units && has_servers(host))
                || host.chunk_servers.iter().any(|it| is_behind("CS", it.cs.0.into()))
                || host.metadata_servers.iter().any(|it| is_behind("MDS", it.mds.0))
            {
                return refuse(format!("nothing was restarted, because {} does not answer; {advice}", host.name));
            }
            (self.say)(&format!("note: {} does not answer and is left out; {advice}", host.name));
        }
        for Reply { name, release, error, .. } in &replies {
            if let Some(why) = error {
                return refuse(format!("nothing was restarted; on {name}: {why}"));
            } else if release != RELEASE {
                return refuse(format!(
                    "nothing was restarted, because {name} has release {release} installed, and this host {RELEASE}"
                ));
            }
        }
        let leads = |host: &Host| host.metadata_servers.iter().any(|it| Some(it.mds) == inventory.stat.leader);
        replies.sort_by_key(|reply| (inventory.get(&reply.host_id).is_some_and(leads), reply.name.clone()));
        Ok(replies)
    }

    /// Returns the refusals of hand-overs, which hold no other process up.
    async fn restart_all(&self, hosts: &[Reply], work: &[(&Reply, &[String])]) -> Result<Vec<String>> {
        if let Some(left) = upgrade::current(&self.store).await? {
            self.wait_for_health(self.seconds).await?;
            // A unit that fails with the new release is no longer outdated, and would fail on the next host too.
            if let Some((host, unit)) = hosts.iter().find(|host| host.name == left.host).zip(left.unit.as_ref()) {
                self.restart(host, unit).await.map_err(within(format!("on {}", host.name)))?;
            }
            self.release(&left).await?;
        }
        let ha = cairn_ha::status::Status::read_if_used(&self.store).await?;
        if ha.stage.is_some() && !work.is_empty() {
            return refuse(STOPPED);
        }
        let mut refusals = Vec::new();
        for (number, (host, units)) in (1u32..).zip(work) {
            let patience = if number == 1 { self.seconds.min(ANSWER_SECONDS_MAX) } else { self.seconds };
            self.wait_for_health(patience).await.map_err(within(format!("{} was not restarted", host.name)))?;
            let node = cairn_ha::hosts::nodes(&self.store).await?.remove(&host.host_id);
            // A node that an operator has drained stays so.
            let drained = node.filter(|node| !ha.nodes.iter().any(|it| it.name == *node && it.draining));
            let mut current = Restarting { host: host.name.clone(), drained, unit: None };
            upgrade::set_current(&self.store, Some(&current)).await?;
            if let Some(node) = &current.drained {
                (self.say)(&format!("[{number}/{}] {}: move its HA resources away", work.len(), host.name));
                if let Err(error) = self.evacuate(node).await {
                    return self.release(&current).await.and(Err(error));
                }
            }
            for unit in *units {
                current.unit = Some(unit.clone());
                upgrade::set_current(&self.store, Some(&current)).await?;
                (self.say)(&format!("[{number}/{}] {}: restart {unit}", work.len(), host.name));
                refusals.extend(self.restart(host, unit).await.map_err(within(format!("on {}", host.name)))?);
            }
            self.release(&current).await?;
        }
        Ok(refusals)
    }

    async fn evacuate(&self, node: &str) -> Result<()> {
        maintenance::drain(self.local, node, 0, true).await?;
        let is_empty =
            async || Ok::<_, Error>(maintenance::evacuation(&self.store, node).await?.is_empty().then_some(()));
        poll(self.seconds, is_empty)
            .await?
            .ok_or_else(|| Error::Refused(format!("the HA resources have not left {node} in time")))
    }

    async fn release(&self, host: &Restarting) -> Result<()> {
        if let Some(node) = &host.drained {
            maintenance::resume(self.local, node)
                .await
                .or_else(|error| if error.is_not_found() { Ok(()) } else { Err(error) })?;
        }
        upgrade::set_current(&self.store, None).await
    }

    /// Returns the reason if the process refuses its hand-over.
    async fn restart(&self, host: &Reply, unit: &str) -> Result<Option<String>> {
        let in_sync: Vec<u64> =
            self.mirrors().await?.iter().filter(|it| it.is_in_sync).map(|it| it.volume_id).collect();
        let task = Task::Restart { unit: unit.to_owned() };
        let patience = Duration::from_secs(self.seconds);
        let replies = tasks::ask(&self.store, Some(&host.host_id), task, patience, |all| !all.is_empty()).await?;
        if let Some(why) =
            &replies.first().ok_or_else(|| Error::Refused(format!("{unit} was not restarted in time")))?.error
        {
            return refuse(why.as_str());
        }
        if let Some(refusal) = replies.iter().find_map(|reply| reply.attachments.first()) {
            let refusal = cairn_types::text::escape(refusal);
            (self.say)(&format!("  note: {refusal}"));
            return Ok(Some(format!("on {}, {refusal}", host.name)));
        }
        self.wait_for_health(self.seconds).await.map_err(within(format!("after the restart of {unit}")))?;
        let mut has_told = false;
        let have_caught_up = async || {
            let behind = self.mirrors().await?.into_iter().find(|it| !it.is_in_sync && in_sync.contains(&it.volume_id));
            if let Some(it) = behind.as_ref().filter(|_| !std::mem::replace(&mut has_told, true)) {
                (self.say)(&format!(
                    "  waiting: the mirror of {} is {}",
                    cairn_types::text::escape(&it.volume),
                    it.state
                ));
            }
            Ok::<_, Error>(behind.is_none().then_some(()))
        };
        let caught_up = poll(self.seconds, have_caught_up).await?;
        caught_up.map(|()| None).ok_or_else(|| {
            Error::Refused(format!("a mirror is not in sync after the restart of {unit}; see `cairn explain`"))
        })
    }

    async fn mirrors(&self) -> Result<Vec<cairn_bridge::mirror::Mirror>> {
        cairn_bridge::mirror::list(&self.store).await
    }

    async fn wait_for_health(&self, seconds: u64) -> Result<()> {
        let mut looks = 0;
        let mut last = String::new();
        let look = async || {
            let trouble = match cairn_admin::cluster::stat(&self.local.client).await {
                Err(Error::Service(error)) if error.is_unavailable() => Some(error.to_string()),
                stat => upgrade::trouble(&stat?),
            };
            looks = if trouble.is_some() { 0 } else { looks + 1 };
            if let Some(trouble) = trouble.filter(|it| *it != last) {
                (self.say)(&format!("  waiting: {trouble}"));
                last = trouble;
            }
            Ok::<_, Error>((looks >= HEALTHY_LOOKS).then_some(()))
        };
        let healthy = poll(seconds, look).await?;
        healthy.ok_or_else(|| {
            Error::Refused(format!("the cluster is not healthy after {seconds} s: {last}; see `cairn explain`"))
        })
    }

    async fn conclude(&self, left: &[String]) -> Result<()> {
        if !left.is_empty() {
            (self.say)(&format!("these still run the previous executable: {}", left.join("; ")));
        }
        match self.behind().await? {
            (behind, _) if !behind.is_empty() => {
                (self.say)(&format!(
                    "these still run the previous release; restart them: {}",
                    Vec::from_iter(behind.iter().map(name)).join(", ")
                ));
                if behind.iter().any(|member| member.kind != "CLIENT") {
                    return refuse("the upgrade is not complete: no packaged unit has restarted those servers");
                }
            }
            (_, true) if !left.is_empty() => (self.say)("`cairn upgrade --finalize` completes the upgrade"),
            (_, true) => (self.say)(&format!(
                "all processes run release {RELEASE}; `cairn upgrade --finalize` completes the upgrade"
            )),
            (_, false) => {
                (self.say)(&format!("the cluster is at the level of release {RELEASE}; nothing is left to finalize"))
            }
        }
        Ok(())
    }
}

/// No agent restarts a process with a limited key, and that can give the name of any host.
fn is_restarted(purpose: &str) -> bool {
    purpose != "command line" && !purpose.starts_with(LIMITED_PURPOSE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upgrade_waits_for_no_limited_session() {
        let purposes = ["mount /mnt", "command line", "limited mount /mnt", "limited command line"];
        assert_eq!(purposes.map(is_restarted), [true, false, false, false]);
    }

    #[test]
    fn a_client_that_is_two_levels_behind_holds_the_upgrade_up() {
        let client = |id: u64, level| UpgradeMember { kind: "CLIENT", id, level, place: "mount on a".to_owned() };
        let oldest = Level::OLDEST_PEER.0;
        assert!(check_levels(&[client(1, Some(oldest)), client(2, None)], Level::CURRENT).is_ok());
        let clients = [client(1, Some(oldest)), client(3, Some(oldest - 1))];
        let refusal = check_levels(&clients, Level::CURRENT).unwrap_err().to_string();
        assert!(refusal.ends_with("package: CLIENT 3 (mount on a)"), "{refusal}");
    }

    #[test]
    fn a_cluster_that_has_not_finalized_the_last_release_is_refused() {
        assert!(check_finalized(Level(7)).is_ok() && check_finalized(Level::CURRENT).is_ok());
        let refusal = check_finalized(Level(6)).unwrap_err().to_string();
        assert!(refusal.contains("is at level 6"), "{refusal}");
        assert!(refusal.ends_with("run `cairn upgrade --finalize` with release 0.6.0 first"), "{refusal}");
    }
}
