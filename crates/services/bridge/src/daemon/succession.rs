//! What passes from a source to the replica that takes its place: its settings, its rules and its other replicas.

use super::Bridge;
use crate::net::message::{Description, Label, Reply, Request, VolumeState};
use crate::peers::{self, Peer};
use crate::replication::{Origin, Outgoing, Rule, agreement, outgoing, outgoing_key, rule_key};
use crate::tracked::Tracked;
use cairn_admin::{Error, Result};
use cairn_env_real::clock::wall;
use cairn_peer::recovery::{Sibling, Succession};
use cairn_policy::GROUP_TAG;
use cairn_service::Batch;
use std::collections::BTreeMap;

/// The records that the promotion of a group writes. Its volumes share their rules.
#[derive(Default)]
pub(super) struct Inheritance {
    outgoing: Vec<Outgoing>,
    rules: BTreeMap<String, Rule>,
}

impl Inheritance {
    /// Whoever forces a failover here takes its machines, with their future disks. Returns a warning if a rule of a
    /// plain peer is meant for further volumes.
    pub(super) fn take_machines(&mut self, peers: &[Peer]) -> Option<String> {
        let mut warning = None;
        for rule in self.rules.values_mut().filter(|it| it.reversed_after.is_some()) {
            rule.takes_new_disks = true;
            let plain = peers.iter().find(|it| it.fingerprint == rule.peer && !it.is_member);
            if let Some(peer) = plain.filter(|_| !is_of_one_machine(&rule.tag)) {
                let command = agreement(&rule.tag, &peer.name);
                warning =
                    Some(format!("new machines with the tag {} are not replicated until you run {command}", rule.tag));
            }
        }
        warning
    }

    pub(super) fn write(&self, batch: Batch) -> Batch {
        let batch = self.rules.values().fold(batch, |batch, rule| batch.put(rule.key(), rule));
        self.outgoing.iter().fold(batch, |batch, out| batch.put(out.key(), out))
    }
}

fn is_of_one_machine(tag: &str) -> bool {
    tag.split_once('=').is_some_and(|(key, _)| key == GROUP_TAG)
}

/// One of two clusters in which a volume is writable.
#[derive(Clone, Copy)]
struct Rival {
    /// None if it has had no failover.
    generation: Option<u64>,
    is_forced: bool,
    is_recovered: bool,
}

/// Whether `one` was promoted after `other`, if that is known.
fn is_later(one: Rival, other: Rival, wins_tie: bool) -> Option<bool> {
    if one.is_forced && other.is_forced {
        return one.generation.zip(other.generation).map(|(one, other)| one > other || (one == other && wins_tie));
    }
    // A side that has gone back in time has an old generation, and the record of a forced failover may be as old.
    let earlier = if one.generation < other.generation { one } else { other };
    let is_known = one.generation != other.generation && (!earlier.is_forced || earlier.is_recovered);
    is_known.then_some(one.generation > other.generation)
}

fn siblings(tracked: &Tracked) -> &[Sibling] {
    tracked.succession.as_ref().map_or(&[], |it| it.siblings.as_slice())
}

/// A replication that the source has ended does not start again with the next failover.
pub(super) fn forget_ended(old: &Tracked, new: &Tracked) -> Batch {
    let is_comparable = old.role == new.role && new.home.is_some() && new.succession.is_some();
    let ended = siblings(old).iter().filter(|it| is_comparable && siblings(new).iter().all(|now| now.peer != it.peer));
    ended.fold(Batch::new(), |batch, it| batch.delete(outgoing_key(new.id(), &it.peer)))
}

impl Bridge {
    /// If both sides are primaries, whether the peer was promoted later. Both sides come to the same answer, or both to
    /// none. Generations are times, so they do not tell whether a forced failover came before a planned one.
    pub(super) fn is_outranked(&self, own: &Tracked, peer: &Peer, theirs: &VolumeState) -> Option<bool> {
        if !theirs.is_primary {
            return None;
        }
        let side = |generation, forked_at: &Option<String>, is_recovered| Rival {
            generation,
            is_forced: forked_at.is_some(),
            is_recovered,
        };
        let wins_tie = peer.cluster_id > self.site.id().to_string();
        let own = side(own.generation, &own.forked_at, own.is_recovered);
        is_later(side(theirs.generation, &theirs.forked_at, theirs.is_recovered), own, wins_tie)
    }

    /// What the peer of `out` is told in each round.
    pub(super) async fn succession(&self, tracked: &Tracked, out: &Outgoing) -> Result<Succession> {
        let store = &self.site.store;
        let (peers, all) = futures::try_join!(peers::all(store), outgoing(store, Some(tracked.id())))?;
        let base_name = peers.iter().find_map(|peer| tracked.name.strip_suffix(peer.name.as_str())?.strip_suffix('.'));
        let sibling = |it: &Outgoing| Sibling {
            peer: it.peer.clone(),
            schedule: it.effective(),
            rule: it.origin.tag(),
            is_pinned: false,
        };
        Ok(Succession {
            generation: tracked.generation.unwrap_or(0),
            base_name: base_name.filter(|_| tracked.home.is_some()).map(str::to_owned),
            rule: out.origin.tag(),
            siblings: all.iter().filter(|it| it.peer != out.peer).map(sibling).collect(),
            unsent: out.unsent.clone(),
            is_joining: out.is_joining,
        })
    }

    /// True when the rule of a peer would go on selecting new volumes after a planned failover to this cluster.
    pub(super) async fn has_agreed_to_rule(&self, peer: &Peer, tag: &str) -> Result<bool> {
        if peer.is_member || self.accepts_machine_of(peer, tag).await? {
            return Ok(true);
        }
        let rule = self.site.store.get::<Rule>(&rule_key(&peer.fingerprint, tag)).await?;
        Ok(rule.is_some_and(|it| it.value.reversed_after.is_none()))
    }

    async fn accepts_machine_of(&self, peer: &Peer, tag: &str) -> Result<bool> {
        Ok(is_of_one_machine(tag) && crate::machines::is_accepted(&self.site, peer).await?)
    }

    /// True when the peer has become the primary after the replica's source did, and is known to have had the volume.
    pub(super) async fn is_successor(&self, replica: &Tracked, peer: &Peer, volume: &Description) -> Result<bool> {
        let is_newer = volume.succession.as_ref().is_some_and(|it| it.generation > replica.generation.unwrap_or(0));
        let is_known = peer.is_member
            || replica.home.as_ref() == Some(&peer.fingerprint)
            || siblings(replica).iter().any(|it| it.peer == peer.fingerprint);
        Ok(is_newer && (is_known || self.sends(replica.id(), peer).await?))
    }

    /// A recovery site that is no member cannot take a replica from a source that says it is still the primary.
    pub(super) async fn check_source_has_yielded(&self, replica: &Tracked, peer: &Peer) -> Result<()> {
        let is_trusted = peer.is_member || replica.home.as_ref() == Some(&peer.fingerprint);
        let Some(source) = replica.source().filter(|it| *it != peer.fingerprint && !is_trusted) else { return Ok(()) };
        let request = Request::Inspect { global_id: replica.global_id.clone() };
        let asked = async { self.site.connect(&self.site.peer(source).await?).await?.call(&request).await };
        match asked.await {
            Ok(Reply::Volume(state)) if state.is_primary => Err(Error::Refused(format!(
                "the source of its replica {} is still writable; run `cairn replication failback --prepare` there",
                replica.name
            ))),
            _ => Ok(()),
        }
    }

    /// Sets a replica up to be sent to its former source, which has `point`, and to the other replicas of that.
    pub(super) async fn inherit(
        &self,
        into: &mut Inheritance,
        replica: &Tracked,
        point: Label,
        error: Option<String>,
    ) -> Result<()> {
        let peers = peers::all(&self.site.store).await?;
        let source = peers.iter().find(|it| replica.is_replica_of(&it.fingerprint));
        if let Some(source) = source {
            let peer = source.fingerprint.clone();
            let rule = replica.succession.as_ref().and_then(|it| it.rule.clone());
            let former = Sibling { peer, schedule: replica.schedule, rule, is_pinned: false };
            let out = self.replication_to(&former, replica, &mut into.rules).await?;
            into.outgoing.push(Outgoing { newest: Some(point), error, ..out });
        }
        // Only a member may decide where else a volume that belongs here is sent.
        let may_add = replica.home.is_some() || source.is_some_and(|it| it.is_member);
        for peer in peers.iter().filter(|it| !replica.is_replica_of(&it.fingerprint)) {
            let Some(sibling) = siblings(replica).iter().find(|it| it.peer == peer.fingerprint) else { continue };
            let out = if may_add {
                Some(self.replication_to(sibling, replica, &mut into.rules).await?)
            } else {
                self.site.store.get::<Outgoing>(&outgoing_key(replica.id(), &sibling.peer)).await?.map(|it| it.value)
            };
            // It lies dormant until the promotion, whose transaction has no room for every peer of a large group.
            if let Some(out) = out.map(|out| Outgoing { newest: None, since_ns: wall(), error: None, ..out }) {
                self.site.store.commit(Batch::new().put(out.key(), &out)).await?;
            }
        }
        Ok(())
    }

    /// The settings that were in force last win over those that this side remembers from its time as the primary.
    async fn replication_to(
        &self,
        to: &Sibling,
        replica: &Tracked,
        rules: &mut BTreeMap<String, Rule>,
    ) -> Result<Outgoing> {
        let old = self.site.store.get::<Outgoing>(&outgoing_key(replica.id(), &to.peer)).await?;
        let mut out = old.map_or_else(|| Outgoing::new(replica, &to.peer, to.schedule, Origin::Volume), |it| it.value);
        out.name = replica.name.clone();
        out.group = replica.group.clone();
        out.is_diverged = false;
        let is_unchanged = to.schedule.every_seconds == 0 || out.effective() == to.schedule;
        if is_unchanged && out.origin == Origin::Policy {
            return Ok(out);
        }
        let tag = to.rule.clone().or(out.origin.tag().filter(|_| is_unchanged));
        out.schedule = if is_unchanged { out.schedule } else { to.schedule };
        out.origin = Origin::Volume;
        let Some(tag) = tag else { return Ok(out) };
        let wanted =
            Rule { tag, peer: to.peer.clone(), schedule: out.schedule, reversed_after: None, takes_new_disks: false };
        let rule = match rules.get(&wanted.key()) {
            Some(rule) => rule.clone(),
            None => self.reverse(wanted).await?,
        };
        if rule.schedule == out.schedule {
            out.origin = Origin::Tag(rule.tag.clone());
            rules.insert(rule.key(), rule);
        }
        Ok(out)
    }

    /// The rule that this side will have. One that governs other volumes here keeps its settings.
    async fn reverse(&self, wanted: Rule) -> Result<Rule> {
        if let Some(own) = self.site.store.get::<Rule>(&wanted.key()).await?.map(|it| it.value) {
            let schedule = if self.is_in_use(&own).await? { own.schedule } else { wanted.schedule };
            return Ok(Rule { schedule, ..own });
        }
        let newest = self.site.cluster.volumes().await?.iter().map(|it| it.volume.0).max();
        let takes_new_disks = self.accepts_machine_of(&self.site.peer(&wanted.peer).await?, &wanted.tag).await?;
        Ok(Rule { reversed_after: newest.or(Some(u64::MAX)), takes_new_disks, ..wanted })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(one: Rival, other: Rival) -> Option<bool> {
        assert_eq!(is_later(other, one, false), is_later(one, other, true).map(|it| !it), "the sides disagree");
        is_later(one, other, true)
    }

    #[test]
    fn a_site_that_has_gone_back_in_time_outranks_no_later_failover() {
        let planned = |generation| Rival { generation: Some(generation), is_forced: false, is_recovered: false };
        let forced = |generation| Rival { is_forced: true, ..planned(generation) };
        let original = Rival { generation: None, ..planned(0) };
        assert_eq!([check(planned(9), original), check(forced(9), original)], [Some(true); 2]);
        assert_eq!(check(planned(9), Rival { is_recovered: true, ..forced(5) }), Some(true));
        assert_eq!([check(forced(9), forced(5)), check(forced(5), forced(5))], [Some(true); 2]);
        // The clock of the side that was forced may be slow.
        assert_eq!([check(planned(9), forced(5)), check(original, original)], [None; 2]);
    }
}
