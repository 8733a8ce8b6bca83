//! Which mirrors a switchover or a forced failover takes, and which disks of their machines it leaves behind.

use super::records::{Content, Pair};
use crate::replication::failed_over_already;
use crate::site::Site;
use cairn_admin::{Error, Result, Split, volumes};
use cairn_macros::boxed;
use cairn_policy::GROUP_TAG;
use cairn_wire::mds::VolumeInfo;
use cairn_wire::mds::catalog::VolumeDetails;
use std::collections::{BTreeMap, BTreeSet};

/// A switchover or a forced failover.
#[derive(Clone, Debug, Default)]
pub struct Switch {
    /// The volumes. Each brings the other mirrors of its machine along.
    pub volumes: Vec<String>,
    /// Switches only the named volumes, without the other mirrors of their machines.
    pub alone: bool,
    /// This side serves without the other side and the witness.
    pub force: bool,
    pub to: Destination,
}

/// The cluster that has the primaries after a switchover. Those that are there already stay.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Destination {
    /// The one in which they do not belong. If all are there already, that is an error.
    #[default]
    Away,
    /// The one in which they belong. If all are there already, that is an error.
    Home,
    /// This cluster or the peer, by name.
    Cluster(String),
    /// The one that has the secondary of the first volume.
    OtherSide,
}

/// What a [`Switch`] would do.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Each begins with a volume that was named.
    pub(super) groups: Vec<Vec<Pair>>,
    /// Those that were named, and are at the destination with their groups.
    pub(super) staying: Vec<Pair>,
    pub(super) is_forced: bool,
    /// The disks of the same machines that would not move, each with the reason.
    left_behind: BTreeSet<String>,
}

/// The volumes of a primary's machine that are not mirrored with its peer.
pub(crate) fn unmirrored(own: &Pair, pairs: &[Pair], catalog: &(Vec<VolumeInfo>, Vec<VolumeDetails>)) -> Vec<String> {
    let is_mate = |details: &VolumeDetails| own.group.is_some() && details.tags.get(GROUP_TAG) == own.group.as_ref();
    let is_mirrored = |info: &VolumeInfo| pairs.iter().any(|it| it.volume() == info.volume && it.peer == own.peer);
    let found = catalog.0.iter().zip(&catalog.1).filter(|(info, details)| is_mate(details) && !is_mirrored(info));
    found.map(|(info, _)| info.name.clone()).collect()
}

impl Switch {
    /// Finds the groups. It changes no role.
    #[boxed]
    pub async fn plan(&self, site: &Site) -> Result<Plan> {
        // A name must mean here what it means in the primary's cluster.
        let mut secondaries = BTreeMap::new();
        for name in &self.volumes {
            let pair = site.pair_of(name).await?;
            secondaries.extend((!pair.side.is_primary()).then(|| (pair.peer.clone(), pair)));
        }
        futures::future::join_all(secondaries.values().map(|pair| site.inspect_other_side(pair))).await;
        let mut all = Pair::all(&site.store).await?;
        let catalog = volumes::list(&site.cluster).await?;
        for pair in &mut all {
            if let Some((info, details)) = catalog.0.iter().zip(&catalog.1).find(|it| it.0.volume == pair.volume()) {
                pair.name = info.name.clone();
                pair.group = details.tags.get(GROUP_TAG).cloned();
            }
        }
        let mut named: Vec<&Pair> = Vec::new();
        for name in &self.volumes {
            let volume = site.pair_of(name).await?.volume;
            named.push(
                all.iter()
                    .find(|it| it.volume == volume)
                    .ok_or_else(|| Error::NotFound(format!("volume {name} has no mirror")))?,
            );
        }
        let mut plan =
            Plan { groups: Vec::new(), staying: Vec::new(), is_forced: self.force, left_behind: BTreeSet::new() };
        for given in &named {
            if !plan.groups.iter().any(|group| group[0].is_grouped_with(given)) {
                let Some(own) = self.first_to_move(site, given, &named, &all).await? else {
                    plan.staying.push((*given).clone());
                    continue;
                };
                let elsewhere = if self.alone {
                    Vec::new()
                } else if !own.side.is_primary() {
                    own.unmirrored.clone()
                } else if self.force {
                    Vec::new()
                } else {
                    unmirrored(own, &all, &catalog)
                };
                plan.left_behind.extend(elsewhere.iter().map(|name| format!("{name} (not mirrored between the two)")));
                self.add_group(&mut plan, own, &named, &all);
            }
        }
        Ok(plan)
    }

    /// A disk of the group of `given` that is not at the destination yet, preferably that one.
    async fn first_to_move<'a>(
        &self,
        site: &Site,
        given: &'a Pair,
        named: &[&Pair],
        all: &'a [Pair],
    ) -> Result<Option<&'a Pair>> {
        let group = || all.iter().filter(|it| it.is_grouped_with(given) && (!self.alone || named.contains(it)));
        // The oldest disk tells where the machine belongs.
        let is_home = group().min_by_key(|it| it.volume).unwrap_or(given).side.is_home;
        let is_for_here = match &self.to {
            Destination::Cluster(name) if *name == site.name().await? => true,
            Destination::Cluster(name) if self.force => {
                return Err(Error::Invalid(format!(
                    "a failover is forced in the cluster that takes over; run it in {name}"
                )));
            }
            Destination::Cluster(name) if site.peer_named(name).await?.fingerprint == given.peer => false,
            Destination::Cluster(name) => {
                return Err(Error::Refused(format!("volume {} is not mirrored with cluster {name}", given.name)));
            }
            Destination::Away => !is_home,
            Destination::Home => is_home,
            Destination::OtherSide => !given.side.is_primary(),
        };
        let found = [given].into_iter().chain(group()).find(|it| self.force || it.side.is_primary() != is_for_here);
        let subject = format!("volume {}", given.name);
        match (found, &self.to) {
            (None, Destination::Away) if is_for_here => Err(failed_over_already(&subject, &site.name().await?)),
            (None, Destination::Away) => Err(failed_over_already(&subject, &site.peer(&given.peer).await?.name)),
            (None, Destination::Home) => Err(Error::Refused(format!("{subject} has not failed over"))),
            _ => Ok(found),
        }
    }

    fn add_group(&self, plan: &mut Plan, own: &Pair, named: &[&Pair], all: &[Pair]) {
        let mut group = vec![own.clone()];
        for it in all.iter().filter(|it| it.is_grouped_with(own) && it.volume != own.volume) {
            let is_there = !self.force && it.side.is_primary() != own.side.is_primary();
            let why = match named.contains(&it) {
                _ if is_there => continue,
                false if self.alone => continue,
                false if self.force && it.content == Content::Partial && !it.side.is_recovered => {
                    "its first copy is not complete"
                }
                _ => {
                    group.push(it.clone());
                    continue;
                }
            };
            plan.left_behind.insert(format!("{} ({why})", it.name));
        }
        plan.groups.push(group);
    }
}

/// What a forced failover means for the secondaries of one group, unless it takes them as they are.
fn caution(group: &[Pair]) -> Option<String> {
    let group = Vec::from_iter(group.iter().filter(|it| !it.side.is_primary()));
    let names = Vec::from_iter(group.iter().map(|it| it.name.as_str())).join(", ");
    let kept = "a snapshot diverged-TIME keeps what that replaces";
    Some(match &group[..] {
        all if all.iter().any(|it| it.side.is_recovered) => {
            format!("{names}: the metadata here was recovered from a backup, so the data may be half copied")
        }
        [only] if only.content == Content::Resyncing => {
            format!("{names}: it was catching up, and returns to its last consistent state; {kept}")
        }
        [] | [_] => return None,
        all if all.iter().all(|it| it.has_common_point && !it.is_apart) => format!(
            "{names}: unless the witness knows that all were in sync, they return to the last instant that they have \
             in common; {kept}"
        ),
        all if all.iter().any(|it| it.has_common_point || it.is_apart || it.content == Content::Resyncing) => {
            format!("{names}: they may be of different instants, because they have no snapshot in common")
        }
        _ => return None,
    })
}

impl Plan {
    /// Says which disks a forced failover takes back to an earlier state, or cannot give one instant.
    pub fn cautions(&self) -> Vec<String> {
        self.groups.iter().filter(|_| self.is_forced).filter_map(|group| caution(group)).collect()
    }

    /// The disks of the machines that would stay behind, if any would.
    pub fn split(&self) -> Option<Split> {
        let volumes = Vec::from_iter(self.left_behind.iter().cloned());
        (!volumes.is_empty()).then(|| Split { volumes, ..Split::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tracked::Tracked;

    fn secondary() -> Pair {
        let tracked = Tracked::new(cairn_types::VolumeId(1), String::new(), "disk".to_owned());
        Pair { content: Content::Consistent, ..Pair::new(&tracked, String::new(), String::new(), false, None) }
    }

    fn check(disks: &[(Content, bool)]) -> String {
        let disk = |&(content, has_common_point): &(Content, bool)| Pair { content, has_common_point, ..secondary() };
        caution(&Vec::from_iter(disks.iter().map(disk))).unwrap_or_default()
    }

    #[test]
    fn a_forced_failover_says_when_disks_go_back_or_share_no_instant() {
        use Content::{Consistent, Resyncing};
        assert_eq!([check(&[(Consistent, false); 2]), check(&[(Consistent, true)])], ["", ""]);
        assert!(check(&[(Resyncing, true)]).contains("its last consistent state"));
        assert!(check(&[(Consistent, true), (Resyncing, true)]).contains("the last instant that they have in common"));
        assert!(check(&[(Consistent, false), (Resyncing, false)]).contains("different instants"));
        assert!(
            caution(&[secondary(), Pair { is_apart: true, ..secondary() }]).unwrap().contains("different instants")
        );
    }
}
