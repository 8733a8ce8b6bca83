//! Stops machines before a planned failover. If that does not happen after all, `placement` starts them again.

use super::hook::{self, Step};
use super::offers::Offers;
use super::survey::Survey;
use super::{ACTIVE, Machines};
use crate::net::message::{Reply, Request};
use crate::site::{Site, unavailable};
use cairn_admin::locks::Mark;
use cairn_admin::{Error, Result};
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime::{since, sleep, spawn};
use cairn_ha::model::{Group, Phase};
use cairn_ha::recovery::Groups;
use cairn_service::{Batch, Record, Store};
use cairn_types::{Duration, VolumeId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

pub(super) const HOLDS: &str = "machines/hold/";
const LOOK_PERIOD: Duration = Duration::from_millis(200);
/// What a stop may take beyond the timeouts of its resources.
const STOP_MARGIN: Duration = Duration::from_secs(60);
/// How long the servers of stopped machines may take to close their volumes.
const RELEASE_WAIT: Duration = Duration::from_secs(12);
/// Time for a gateway that has forwarded to such a server to take the lease, so that the failover sees it.
const TAKEOVER_WAIT: Duration = Duration::from_secs(2);

/// Volumes that are about to go to a peer. The record is ephemeral.
#[derive(Serialize, Deserialize)]
pub(super) struct Hold {
    pub volumes: BTreeSet<u64>,
    /// None if the machines run there already.
    peer: Option<String>,
}

impl Record for Hold {}

/// Keeps machines stopped. Drop it once their volumes are switching, or have switched.
#[must_use]
pub(crate) struct Stopped(Option<(Store, String)>);

impl Drop for Stopped {
    fn drop(&mut self) {
        let Some((store, key)) = self.0.take() else { return };
        spawn(async move {
            while store.commit(Batch::new().delete(&key)).await.is_err_and(|error| error.is_unavailable()) {
                sleep(LOOK_PERIOD).await;
            }
        });
    }
}

impl Site {
    /// Has the bridge stop the machines whose volumes are about to go to the peer with this fingerprint.
    pub(crate) async fn stop_machines(&self, volumes: impl Iterator<Item = VolumeId>, peer: &str) -> Result<Stopped> {
        Box::pin(self.hold(Hold { volumes: volumes.map(|it| it.0).collect(), peer: Some(peer.to_owned()) })).await
    }

    /// The same for volumes that a peer has taken over by force.
    pub(crate) async fn give_way(&self, volumes: impl Iterator<Item = VolumeId>) -> Result<Stopped> {
        Box::pin(self.hold(Hold { volumes: volumes.map(|it| it.0).collect(), peer: None })).await
    }

    /// True when a peer has accepted the machine of this volume, and so stops it itself for a failback.
    pub(crate) async fn is_of_accepted_machine(&self, volume: VolumeId) -> Result<bool> {
        let groups = Groups::read(&self.store).await?;
        Ok(groups.all().values().any(|it| it.recovery.was_accepted && it.recovery.volumes.contains(&volume.0)))
    }

    async fn hold(&self, hold: Hold) -> Result<Stopped> {
        if hold.volumes.is_empty() || self.store.get::<Mark>(ACTIVE).await?.is_none() {
            return Ok(Stopped(None));
        }
        let key = format!("{HOLDS}{}", cairn_admin::access::new_id());
        let stopped = Stopped(Some((self.store.clone(), key.clone())));
        self.store.commit(Batch::new().put_ephemeral(key, &hold)).await?;
        self.connect_home().await?.call_and_wait(&Request::Machines(serde_json::json!(hold))).await?;
        Ok(stopped)
    }
}

impl Machines {
    /// The bridge's part of [`Site::stop_machines`].
    pub(crate) async fn stop(&self, hold: serde_json::Value) -> Result<Reply> {
        let hold: Hold = serde_json::from_value(hold).map_err(|error| Error::Invalid(error.to_string()))?;
        let site = &self.site;
        let survey = Survey::read(&self.site).await?;
        let mut leaving = BTreeMap::new();
        // A group that would lose only some of its volumes goes on, and the guard of those refuses the failover.
        for (name, group) in survey.groups.all() {
            let volumes = survey.volumes_of(group);
            let is_giving_way = hold.peer.is_some() || group.recovery.was_accepted;
            if is_giving_way && !volumes.is_empty() && volumes.is_subset(&hold.volumes) {
                leaving.insert(name.clone(), volumes);
            }
        }
        let mut has_stopped = !leaving.is_empty();
        if has_stopped {
            self.check_peer(&survey, &hold, &leaving).await?;
        }
        if let Some(peer) = &hold.peer {
            self.check_readiness(&survey, &hold.volumes, peer).await?;
        }
        if let Some(host) = self.host.as_ref().filter(|it| it.hook(hook::NAME) != Ok(None)) {
            for (machine, volumes) in hook::by_machine(&survey, |id| hold.volumes.contains(&id)) {
                hook::note(site, &volumes, Some(Step::Stop)).await?;
                has_stopped |= hook::call(site, host, &survey, Step::Stop, machine, &volumes).await?;
            }
        }
        self.stop_groups(&leaving).await?;
        if has_stopped {
            self.await_release(&hold.volumes).await?;
        }
        Ok(Reply::Done)
    }

    /// Goes by the election records of the gateways, because the lease of an idle mirror is never free.
    async fn await_release(&self, volumes: &BTreeSet<u64>) -> Result<()> {
        let begun = monotonic();
        let mut held_at = monotonic();
        while since(held_at) < TAKEOVER_WAIT && since(begun) < RELEASE_WAIT {
            sleep(LOOK_PERIOD).await;
            for id in volumes {
                if self.site.store.get::<Mark>(&format!("{}{id}", cairn_records::volumes::HOLDERS)).await?.is_some() {
                    held_at = monotonic();
                }
            }
        }
        Ok(())
    }

    /// Brings the copies up to date, and refuses to stop a group that would then run nowhere.
    async fn check_peer(&self, survey: &Survey, hold: &Hold, leaving: &BTreeMap<String, BTreeSet<u64>>) -> Result<()> {
        let Some(peer) = &hold.peer else { return Ok(()) };
        let peer = self.site.peer(peer).await?;
        let mut offers = Offers::of(&self.site, survey, &peer).await?;
        offers.groups.values_mut().for_each(|offer| offer.checks_keys = true);
        let mut obstacles = offers.send(&self.site, &peer).await;
        obstacles.retain(|name, _| leaving.contains_key(name) && offers.groups[name].starts);
        let Some((name, why)) = obstacles.pop_first() else { return Ok(()) };
        let volume = leaving[&name].first().map_or("", |id| survey.volumes[id].name.as_str());
        Err(Error::Refused(format!(
            "volume {volume} belongs to the started HA resource {name}, which would not start in cluster {}: {why}. \
             To switch only its volumes, stop the resource with `cairn ha stop {name} --wait`",
            peer.name
        )))
    }

    /// A group stops after those that start after it.
    async fn stop_groups(&self, leaving: &BTreeMap<String, BTreeSet<u64>>) -> Result<()> {
        let begun = monotonic();
        loop {
            let groups = Groups::read(&self.site.store).await?;
            let meant = || groups.all().iter().filter(|(name, _)| leaving.contains_key(*name));
            let left: Vec<(&String, &Group)> =
                meant().filter(|(_, it)| !it.is_down() || it.recovery.standby.is_none()).collect();
            if left.is_empty() {
                return Ok(());
            }
            let timeouts: u64 = meant().flat_map(|(_, it)| &it.resources).map(|it| it.timeout_seconds).sum();
            for &(name, group) in left.iter().filter(|(name, _)| !left.iter().any(|(_, it)| it.after.contains(name))) {
                if group.phase == Phase::Blocked || since(begun) > Duration::from_secs(timeouts) + STOP_MARGIN {
                    return Err(unavailable(format!("the HA group {name} has not stopped; see `cairn ha status`")));
                }
                let mut group = group.clone();
                group.recovery.volumes.clone_from(&leaving[name]);
                group.stand_by(false);
                match groups.put(name, group, Some("stops for a planned failover")).await {
                    Err(Error::Service(cairn_service::Error::Conflict { .. })) => {}
                    outcome => outcome?,
                }
            }
            sleep(LOOK_PERIOD).await;
        }
    }
}
