//! One round of replication for a group of volumes: it sends what is pending, takes a recovery point, and prunes.

use super::Bridge;
use super::monitor::Monitor;
use super::sender::Sender;
use crate::net::link::Link;
use crate::net::message::{Label, Purpose};
use crate::peers::Peer;
use crate::replication::{
    Outgoing, PointNames, check_confirmed, is_point_of_any_pair, mixed_intervals, outgoing, outgoing_key, retained,
    transfer_key, with_groups,
};
use crate::site::{Site, optional, unavailable};
use crate::tracked::{Role, Tracked};
use cairn_admin::locks::Mark;
use cairn_admin::transfer::changed_size;
use cairn_admin::{Error, Result};
use cairn_peer::net::share::LinkSettings;
use cairn_policy::{Hold, hold_key};
use cairn_service::Batch;
use cairn_types::{Timestamp, VolumeId};
use cairn_wire::mds::layers::ChainOf;
use futures::StreamExt;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

/// Groups that one order of an operator works on at a time.
pub(super) const GROUPS_AT_ONCE_MAX: usize = 16;
/// A new disk with more data gets its first copy apart from its group, whose recovery points would wait for that.
const JOINT_COPY_SIZE_MAX: u64 = 8 << 20;

/// The replication of a group to one peer, over one link.
pub(super) struct Round<'a> {
    bridge: &'a Bridge,
    link: Link,
    points: PointNames,
    /// Of all transfers to the peer. None for a planned failover, which keeps to no limit while its volumes are locked.
    pub link_limit: Option<u64>,
    pub members: Vec<(Outgoing, Sender<'a>)>,
}

/// True when the newest recovery point is an interval old. The metadata leader dates the points, so `now` is its
/// time: by a clock that is off, points would be taken without a pause, and would push out the older ones.
pub(super) fn is_due(out: &Outgoing, now: Timestamp) -> bool {
    let interval = Duration::from_secs(out.schedule.every_seconds);
    !interval.is_zero() && out.newest.as_ref().is_none_or(|newest| now.abs_diff(newest.created_ns) >= interval)
}

fn awaits_first_point(out: &Outgoing) -> bool {
    out.newest.is_none() && out.schedule.every_seconds > 0
}

/// Keeps the policy from deleting the next snapshot to send, or its base, however long the transfer takes.
async fn hold_next(site: &Site, out: &Outgoing, sender: &Sender<'_>) -> Result<()> {
    let Some(policy) = &out.policy else { return Ok(()) };
    let ours = site.snapshots(out.id()).await?;
    let (known, missing) = ours.split_at(ours.iter().rposition(|it| sender.has(it)).map_or(0, |at| at + 1));
    let Some(next) = missing.iter().find(|it| cairn_policy::owns(&policy.name, &it.label.name)) else { return Ok(()) };
    let mut batch = Batch::new().put(out.next_hold_key(), &Hold { snapshot: next.label.id.to_string() });
    if let Some(base) = known.last() {
        batch = batch.put(hold_key(out.id(), &out.peer), &Hold { snapshot: base.label.id.to_string() });
    }
    site.store.commit(batch).await?;
    Ok(())
}

impl<'a> Round<'a> {
    /// The caller has claimed the volumes. Those that are not sent to the peer are left out.
    pub(super) async fn open(bridge: &'a Bridge, peer: &Peer, group: Vec<Tracked>) -> Result<Self> {
        let site = &bridge.site;
        let link = site.connect(peer).await?;
        let points = site.point_names(peer).await?;
        let link_limit = Some(LinkSettings::read(&site.store, &peer.fingerprint).await?.bandwidth_limit);
        let mut round = Self { bridge, link, points, link_limit, members: Vec::new() };
        for tracked in group {
            let key = outgoing_key(tracked.id(), &peer.fingerprint);
            let Some(mut out) = site.store.get::<Outgoing>(&key).await?.map(|stored| stored.value) else { continue };
            let mut volume = site.describe(&tracked).await?;
            let purpose = Purpose::Replica(out.effective());
            volume.succession = Some(Box::new(bridge.succession(&tracked, &out).await?));
            let mut sender = Sender::prepare_as(site, &mut round.link, tracked, volume, purpose).await?;
            Box::pin(bridge.compare_roles(&mut sender.tracked, peer, &sender.remote)).await?;
            let is_outranked = bridge.is_outranked(&sender.tracked, peer, &sender.remote);
            let found = (sender.remote.is_primary, is_outranked);
            if found != (out.is_diverged, out.is_outranked) {
                bridge.update(&key, |out| (out.is_diverged, out.is_outranked) = found).await?;
            }
            // Its replica may have been deleted, and must not be shown with its former recovery point.
            let theirs = &sender.remote.snapshots;
            if !sender.remote.is_primary
                && out.newest.as_ref().is_some_and(|it| theirs.iter().all(|label| label.id != it.id))
            {
                out.newest = theirs.iter().rfind(|label| is_point_of_any_pair(&label.name)).cloned();
                bridge.update(&key, |stored| stored.newest.clone_from(&out.newest)).await?;
            }
            round.members.push((out, sender));
        }
        let Some((out, sender)) = round.members.iter().find(|(_, sender)| sender.remote.is_primary) else {
            let senders = || round.members.iter().map(|(_, sender)| sender);
            let mut strays = BTreeSet::from_iter(senders().flat_map(|it| it.remote.mates.clone()));
            strays.retain(|global_id| senders().all(|it| it.tracked.global_id != *global_id));
            Box::pin(bridge.stop_strays(peer, &mut round.link, strays)).await?;
            return Ok(round);
        };
        let place = match bridge.is_outranked(&sender.tracked, peer, &sender.remote) {
            Some(true) => "here, because that side has taken over later",
            Some(false) => "there, because this side has taken over later",
            None => "where it came from",
        };
        Err(Error::Refused(format!(
            "volume {} is writable in cluster {} too; run `cairn replication failback` {place}",
            out.name, peer.name
        )))
    }

    /// Leaves out the disks that were added to a group with recovery points, and have a long first copy ahead.
    async fn set_new_disks_apart(&mut self) -> Result<()> {
        let site = &self.bridge.site;
        let mut apart = Vec::new();
        if self.members.iter().all(|(out, _)| out.newest.is_none()) {
            return Ok(());
        }
        for (out, _) in self.members.iter().filter(|(out, _)| awaits_first_point(out)) {
            // A disk with a point of its own was cut together with the others.
            if !out.is_joining {
                if site.snapshots(out.id()).await?.iter().any(|it| self.points.is_point(&it.label.name))
                    || changed_size(&site.cluster, None, ChainOf::Volume(out.id())).await? <= JOINT_COPY_SIZE_MAX
                {
                    continue;
                }
                self.bridge.update(&out.key(), |out| out.is_joining = true).await?;
            }
            apart.push(out.volume);
        }
        self.members.retain(|(out, _)| !apart.contains(&out.volume));
        Ok(())
    }

    /// Takes one recovery point of all members, and returns its name.
    pub(super) async fn cut(&self) -> Result<String> {
        let ids: Vec<VolumeId> = self.members.iter().map(|(out, _)| out.id()).collect();
        let name = self.points.now("rp");
        self.bridge.site.cluster.create_snapshots(&ids, &name).await?;
        Ok(name)
    }

    /// Sends the recovery points and the policy's snapshots that the peer lacks.
    pub(super) async fn send(&mut self) -> Result<()> {
        let blamed = Vec::from_iter(self.members.iter().filter(|it| it.0.error.is_some()).map(|it| it.0.key()));
        // A new disk comes last, so that its first recovery point is one that the others have.
        let (old, new): (Vec<_>, Vec<_>) = self.members.iter_mut().partition(|(out, _)| out.newest.is_some());
        for (out, sender) in old.into_iter().chain(new) {
            hold_next(&self.bridge.site, out, sender).await?;
            let is_policys = |name: &str| out.policy.as_ref().is_some_and(|it| cairn_policy::owns(&it.name, name));
            let flow = Rc::clone(&sender.flow);
            let sending = sender.send_newer(&mut self.link, |name| self.points.is_point(name) || is_policys(name));
            let (outcome, counted) = match self.link_limit {
                Some(link_limit) => {
                    let mut monitor = Monitor::new(self.bridge, out, &blamed, &flow, link_limit);
                    let outcome = tokio::select! {
                        biased;
                        never = Box::pin(monitor.run()) => never,
                        outcome = sending => outcome,
                    };
                    (outcome, monitor.finish().await?)
                }
                None => (sending.await, 0),
            };
            let sent = flow.sent.take();
            let newest = outcome.as_ref().ok().cloned();
            if let Some(Some(newest)) = newest.as_ref().filter(|_| out.policy.is_some()) {
                let hold = Hold { snapshot: newest.id.clone() };
                let batch = Batch::new().put(hold_key(out.id(), &out.peer), &hold).delete(out.next_hold_key());
                self.bridge.site.store.commit(batch).await?;
            }
            if sent > 0 || newest.as_ref().is_some_and(|newest| *newest != out.newest) {
                let note = |it: &mut Outgoing| {
                    it.total_bytes += sent - counted;
                    if let Some(newest) = &newest {
                        it.newest = newest.clone();
                        it.last_bytes = sent;
                    }
                };
                self.bridge.update(&out.key(), note).await?;
            }
            out.newest = outcome?;
        }
        Ok(())
    }

    /// Only after the whole group has arrived, so that its replicas always have a recovery point in common.
    async fn prune(&mut self) -> Result<()> {
        let site = &self.bridge.site;
        let clock = cairn_service::AgreedClock::read(&site.cluster).await?;
        let spacing = mixed_intervals(self.members.iter().map(|(out, _)| out.schedule)).map_or(0, |it| it.1);
        for (out, sender) in &mut self.members {
            let of = |test: &dyn Fn(&str) -> bool| -> Vec<Label> {
                sender.remote.snapshots.iter().filter(|it| test(&it.name)).cloned().collect()
            };
            let mut expired = of(&is_point_of_any_pair);
            let theirs: Vec<Timestamp> = expired.iter().map(|it| it.created_ns).collect();
            let kept = retained(&[&theirs], out.schedule.keep, spacing);
            // The point that has arrived last is the base of the next, even if a clock was set back.
            expired.pop();
            expired.retain(|it| !kept.contains(&it.created_ns));
            if let Some(policy) = &out.policy {
                let copies = of(&|name| cairn_policy::owns(&policy.name, name));
                expired.extend(policy.keep.expired(policy.time_zone.as_deref(), copies, |it| it.created_ns));
            }
            expired.sort_by_key(|label| label.created_ns);
            let expired = clock.deletable("the retention of recovery points", expired);
            sender.prune(&mut self.link, expired.into_iter().map(|it| it.name).collect()).await?;
            let mut ours = site.snapshots(out.id()).await?;
            // What this side had when it became the primary stays until the retention ends it, whoever took it.
            let inherited = sender.promoted_at(&ours).map_or(0, |at| at + 1);
            let inherited: Vec<_> = ours[..inherited].iter().map(|it| it.layer).collect();
            ours.retain(|it| self.points.is_point(&it.label.name));
            let own_times: Vec<Timestamp> =
                ours.iter().map(|point| Timestamp::from_nanos(point.label.created_ns)).collect();
            let kept = retained(&[&theirs, &own_times], out.schedule.keep, spacing);
            let mut replaced = Vec::new();
            for old in &ours[..ours.iter().rposition(|it| sender.has(it)).unwrap_or(0)] {
                let is_new = old.label.id.cluster == site.id() && !inherited.contains(&old.layer);
                let has_expired =
                    !kept.contains(&Timestamp::from_nanos(old.label.created_ns)) && clock.expiry_time().is_ok();
                if (is_new && sender.has(old) && clock.allows_replacement()) || has_expired {
                    replaced.push(old);
                }
            }
            cairn_admin::snapshot_readers::delete_unread(&site.local, replaced).await?;
        }
        Ok(())
    }
}

impl Bridge {
    /// Changes a replication, unless it was deleted meanwhile.
    pub(super) async fn update(&self, key: &str, change: impl Fn(&mut Outgoing)) -> Result<()> {
        let change = |mut out: Option<Outgoing>| {
            out.iter_mut().for_each(&change);
            Ok::<_, Error>(out)
        };
        self.site.store.update(key, change).await.map(drop)
    }

    /// Runs a round and notes its outcome. With `force` it takes a recovery point, due or not.
    pub(super) async fn replicate(&self, fingerprint: &str, volumes: &[VolumeId], force: bool) -> Result<()> {
        let ids = volumes.iter().copied();
        let claim = if force { self.claims.seize(ids).await } else { self.claims.wait(ids).await };
        let work = async {
            let mut group = Vec::new();
            for volume in volumes {
                group.extend(optional(self.site.tracked_by_id(*volume).await)?.filter(|it| it.role == Role::Primary));
            }
            let peer = self.site.peer(fingerprint).await?;
            let mut round = claim.yielding(Box::pin(Round::open(self, &peer, group))).await?;
            if !force {
                Box::pin(round.set_new_disks_apart()).await?;
            }
            // A disk joins its group with the first point that they take together after its first copy.
            let joining = round.members.iter().filter(|(out, _)| out.is_joining && (force || out.newest.is_some()));
            let joining = Vec::from_iter(joining.map(|(out, _)| out.key()));
            // What a third cluster has in common with its new source is older than the failover.
            let is_new_source = round
                .members
                .iter()
                .any(|(out, sender)| awaits_first_point(out) && sender.tracked.generation.is_some());
            claim.yielding(Box::pin(round.send())).await?;
            let clock = cairn_service::AgreedClock::read(&self.site.cluster).await?;
            let now = Timestamp::from_nanos(clock.status().believed_ns);
            let is_any_due = round.members.iter().any(|(out, _)| force || is_due(out, now));
            if is_new_source || !joining.is_empty() || is_any_due {
                // A cut is short, and one that is interrupted would hold up the command that interrupted it.
                round.cut().await?;
                claim.yielding(Box::pin(round.send())).await?;
            }
            for key in &joining {
                self.update(key, |out| out.is_joining = false).await?;
            }
            claim.yielding(Box::pin(round.prune())).await
        };
        let outcome = tokio::select! {
            biased;
            outcome = work => outcome,
            () = self.revoked(fingerprint) => Err(unavailable("the peer was removed")),
        };
        for volume in volumes.iter().filter(|_| outcome.is_err()) {
            if self.site.store.get::<Mark>(&transfer_key(*volume, fingerprint)).await?.is_some() {
                self.hide_transfer(*volume, fingerprint).await?;
            }
        }
        // Making way for an operator's command is no failure of the replication.
        if outcome.is_err() && claim.is_seized() {
            return outcome;
        }
        let error = outcome.as_ref().err().map(ToString::to_string);
        for key in volumes.iter().map(|volume| outgoing_key(*volume, fingerprint)) {
            if self.site.store.get::<Outgoing>(&key).await?.is_some_and(|out| out.value.error != error) {
                self.update(&key, |out| out.error.clone_from(&error)).await?;
            }
        }
        outcome
    }

    pub(super) async fn sync(&self, names: &[String]) -> Result<()> {
        let sync = async |group: Vec<Tracked>| {
            let mut by_peer: BTreeMap<String, Vec<VolumeId>> = BTreeMap::new();
            for tracked in &group {
                if tracked.source().is_some() {
                    return Err(Error::Refused(format!(
                        "volume {} is a replica; run this at its primary",
                        tracked.name
                    )));
                }
                check_confirmed(tracked)?;
                for out in outgoing(&self.site.store, Some(tracked.id())).await? {
                    by_peer.entry(out.peer).or_default().push(tracked.id());
                }
            }
            // A lost peer does not keep the recovery point from the others.
            let mut outcome = Ok(());
            for (peer, volumes) in by_peer {
                outcome = outcome.and(self.replicate(&peer, &volumes, true).await);
            }
            outcome
        };
        self.catch_up().await;
        let groups = futures::stream::iter(with_groups(&self.site, names, false).await?);
        let outcomes: Vec<_> =
            groups.map(|group| Box::pin(sync(group))).buffer_unordered(GROUPS_AT_ONCE_MAX).collect().await;
        outcomes.into_iter().collect()
    }
}
