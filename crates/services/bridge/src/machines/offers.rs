//! Sends the definition of each high-availability group to the peer clusters that replicate its volumes (an *offer*).
//! Records why the group could not start there after a failover (an *obstacle*). See docs/design/machines.md.

use super::survey::{Place, Survey};
use crate::net::message::{Reply, Request, expect_reply};
use crate::peers::{self, Peer};
use crate::site::{Site, unavailable};
use cairn_admin::Result;
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime::{since, timeout};
use cairn_ha::model::Resource;
use cairn_types::{Duration, Instant};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// How soon unchanged offers are sent again, with an obstacle and without one.
const RETRY_AFTER: Duration = Duration::from_secs(4);
const REFRESH_AFTER: Duration = Duration::from_secs(30);
const SEND_TIME_MAX: Duration = Duration::from_secs(60);
const OBSTACLE_SIZE_MAX: usize = 300;

/// By group, why it would not start in a peer.
pub(super) type Obstacles = BTreeMap<String, String>;

/// All that a cluster offers to one peer.
#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Offers {
    pub groups: BTreeMap<String, Offer>,
    /// Groups that exist, but have a volume elsewhere. Their copies stay as they are.
    pub kept: BTreeSet<String>,
}

/// A group. Volumes are named by their global ids.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Offer {
    /// A unit is listed as a script, and named in `units`.
    resources: Vec<Resource>,
    /// The names of the resources that are units, with their units.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    units: BTreeMap<String, String>,
    /// The groups that must run before this one starts.
    pub after: Vec<String>,
    /// Whether the peer starts the group after a failover.
    pub starts: bool,
    pub volumes: BTreeSet<String>,
    pub domains: BTreeMap<String, OfferedDomain>,
    /// Whether the peer reports an encryption key that it has not loaded as an obstacle. Set for a planned failover,
    /// and once a peer has accepted the group. An earlier check would reject a group whose key is loaded only after a
    /// disaster, and only an accepted group is stopped here when a peer forces a failover.
    #[serde(default)]
    pub checks_keys: bool,
}

impl Offer {
    pub(super) fn resources(&self) -> Vec<Resource> {
        let restore = |resource: &Resource| match self.units.get(&resource.name) {
            Some(unit) => Resource { kind: cairn_ha::model::Kind::Unit { unit: unit.clone() }, ..resource.clone() },
            None => resource.clone(),
        };
        self.resources.iter().map(restore).collect()
    }
}

/// Replaces each unit by the script `unit`, and returns the units by the names of their resources.
fn take_units(resources: &mut [Resource]) -> BTreeMap<String, String> {
    let mut units = BTreeMap::new();
    for resource in resources {
        if let cairn_ha::model::Kind::Unit { unit } = resource.kind.clone() {
            resource.kind = cairn_ha::model::Kind::Script { script: "unit".to_owned(), args: vec![unit.clone()] };
            units.insert(resource.name.clone(), unit);
        }
    }
    units
}

#[derive(PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OfferedDomain {
    pub xml: String,
    /// By the target of each disk.
    pub volumes: BTreeMap<String, String>,
    /// It is a copy, and was edited in the cluster that offers it.
    #[serde(default)]
    pub is_edited: bool,
}

impl Offers {
    pub(super) async fn of(site: &Site, survey: &Survey, peer: &Peer) -> Result<Self> {
        let mut offers = Self::default();
        let global_id = |id: &u64| Some(survey.volumes.get(id)?.global_id.clone());
        for (name, group) in survey.groups.all() {
            let volumes = survey.volumes_of(group);
            if survey.place(&volumes) > Some(Place::Leaving) {
                offers.kept.insert(name.clone());
            } else if volumes.iter().any(|id| survey.volumes[id].peers.contains(&peer.fingerprint)) {
                let mut domains = BTreeMap::new();
                for (domain, it) in survey.definitions(site, group).await? {
                    let volumes = it.volumes.into_iter().filter_map(|(disk, id)| Some((disk, global_id(&id)?)));
                    domains.insert(
                        domain,
                        OfferedDomain { xml: it.xml, volumes: volumes.collect(), is_edited: it.is_edited },
                    );
                }
                let mut resources: Vec<Resource> = group.wanted().cloned().collect();
                let offer = Offer {
                    units: take_units(&mut resources),
                    resources,
                    after: group.after.clone(),
                    starts: group.recovery.standby.map_or(group.enabled, |it| it.starts),
                    volumes: volumes.iter().filter_map(global_id).collect(),
                    domains,
                    checks_keys: group.recovery.was_accepted,
                };
                offers.groups.insert(name.clone(), offer);
            }
        }
        Ok(offers)
    }

    /// A failure is an obstacle for every group.
    pub(super) async fn send(&self, site: &Site, peer: &Peer) -> Obstacles {
        let sent = async {
            let mut link = site.connect(peer).await?;
            // An empty request goes first, so that no definition is sent to a peer that does not accept offers.
            link.call(&Request::Machines(serde_json::Value::Null)).await?;
            let reply = link.call_and_wait(&Request::Machines(serde_json::json!(self))).await?;
            expect_reply!(reply, Reply::Obstacles(it) => it)
        };
        let sent: Result<Obstacles> =
            timeout(SEND_TIME_MAX, sent).await.unwrap_or_else(|_| Err(unavailable("it does not answer")));
        let obstacle = |name: &String| {
            let why = sent.as_ref().map_or_else(|error| Some(error.to_string()), |all| all.get(name).cloned())?;
            Some((name.clone(), why.chars().filter(|it| !it.is_control()).take(OBSTACLE_SIZE_MAX).collect()))
        };
        self.groups.keys().filter_map(obstacle).collect()
    }
}

/// By the name of each peer, what it was last sent, its answer, and when.
#[derive(Default)]
pub(super) struct Sender(BTreeMap<String, (Offers, Obstacles, Instant)>);

impl Sender {
    pub(super) async fn step(&mut self, site: &Site, survey: &Survey) -> Result<()> {
        let peers = peers::all(&site.store).await?;
        let mut due = Vec::new();
        super::consent::sweep(site).await?;
        self.0.retain(|name, _| peers.iter().any(|it| it.name == *name));
        for peer in peers.iter().filter(|_| survey.groups.was_used()) {
            let offers = Offers::of(site, survey, peer).await?;
            let is_current = self.0.get(&peer.name).is_some_and(|(last, obstacles, at)| {
                *last == offers && since(*at) < if obstacles.is_empty() { REFRESH_AFTER } else { RETRY_AFTER }
            });
            if !is_current {
                due.push(async move {
                    let obstacles = offers.send(site, peer).await;
                    (peer.name.clone(), (offers, obstacles, monotonic()))
                });
            }
        }
        self.0.extend(futures::future::join_all(due).await);
        let mut outcome = Ok(());
        for (name, mut group) in survey.groups.all().clone().into_iter().filter(|it| it.1.recovery.standby.is_none()) {
            let offered = self.0.iter().filter(|(_, (offers, ..))| offers.groups.contains_key(&name));
            group.recovery.volumes = survey.volumes_of(&group);
            group.recovery.peers =
                offered.map(|(peer, (_, obstacles, _))| (peer.clone(), obstacles.get(&name).cloned())).collect();
            group.recovery.was_accepted |= group.recovery.peers.values().any(Option::is_none);
            outcome = outcome.and(survey.groups.put(&name, group, None).await);
        }
        outcome
    }
}
