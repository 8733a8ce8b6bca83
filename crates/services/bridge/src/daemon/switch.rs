//! Planned failover and failback. The primary is locked for good before the replica is unlocked.

use super::Bridge;
use super::destination::{Step, unchanged};
use super::inbound::not_shared;
use super::promote::names;
use super::rounds::{GROUPS_AT_ONCE_MAX, Round};
use super::split::{tolerate, with_warning};
use crate::net::message::{Order, Promotion, Reply, Request, VolumeState, expect_reply};
use crate::peers::Peer;
use crate::replication::{
    Failback, Failover, Outgoing, Switched, agreement, check_confirmed, outgoing, refuse_to_split, with_groups,
    without_new_disks,
};
use crate::site::unavailable;
use crate::tracked::{self, Role, Tracked};
use cairn_admin::dependents::{self, Operation};
use cairn_admin::transfer::{differs, progress_key};
use cairn_admin::{Error, Result, locks};
use cairn_env_real::clock::{monotonic, wall};
use cairn_env_real::runtime::sleep;
use cairn_peer::recovery::Scope;
use cairn_records::locks::Mark;
use cairn_records::volumes::HOLDERS;
use cairn_service::Batch;
use cairn_stdx::planted;
use cairn_types::VolumeId;
use cairn_wire::mds::Severity;
use cairn_wire::mds::layers::{CUT_MEMBERS_MAX, ChainOf};
use futures::StreamExt;
use std::time::Duration;

/// How long a client that has just closed a volume may take to give its lease back.
const RELEASE_WAIT: Duration = Duration::from_secs(1);
const RELEASE_POLL: Duration = Duration::from_millis(5);

impl Bridge {
    /// A gateway gives up the lease of a volume that a peer has taken over, but its initiators wait with their caches.
    pub(super) async fn has_clients(&self, tracked: &Tracked) -> Result<bool> {
        let gateway = format!("{HOLDERS}{}", tracked.id().0);
        let has_initiators = tracked.successor.is_some() && self.site.store.get::<Mark>(&gateway).await?.is_some();
        Ok(has_initiators || self.site.is_held(tracked.id()).await?)
    }

    /// Locks primaries, waits until no client holds them, and enters them. The caller calls [`Bridge::end_switch`].
    pub(super) async fn begin_switch(&self, group: &mut [Tracked], is_move: bool, wait: Duration) -> Result<()> {
        if group.len() > CUT_MEMBERS_MAX || group.iter().any(|it| it.source().is_some()) {
            return Err(Error::Refused(format!("{} cannot switch as one group now", names(group))));
        }
        for tracked in group.iter().filter(|_| !is_move) {
            dependents::check(&self.site.local, &self.site.info(tracked.id()).await?, Operation::Failover).await?;
        }
        group.iter_mut().for_each(|it| it.role = Role::Switching { is_move });
        self.site.save(Batch::new(), group).await?;
        let deadline = monotonic() + wait;
        for tracked in group.iter() {
            while !planted!("switch_does_not_wait_for_holders") && self.has_clients(tracked).await? {
                if monotonic() > deadline {
                    let who = match self.site.info(tracked.id()).await?.holder {
                        Some((holder, _)) => cairn_admin::clients::describe(&self.site.local.client, holder).await,
                        None => "a client".to_owned(),
                    };
                    return Err(in_use(tracked, &who, is_move));
                }
                sleep(RELEASE_POLL).await;
            }
            locks::enter(&self.site.store, tracked.id()).await?;
        }
        Ok(())
    }

    /// Unlocks a primary whose switch was not committed. The peer was told nothing that would unlock its side.
    pub(super) async fn end_switch(&self, volume: VolumeId) -> Result<()> {
        match tracked::get(&self.site.store, volume).await? {
            Some(it @ Tracked { role: Role::Switching { .. }, .. }) => {
                self.site.save_one(Batch::new(), &mut Tracked { role: Role::Primary, ..it }).await
            }
            _ => Ok(()),
        }
    }

    async fn end_switches<T>(&self, group: &[Tracked], outcome: Result<T>) -> Result<T> {
        for tracked in group.iter().filter(|_| outcome.is_err()) {
            self.end_switch(tracked.id()).await?;
        }
        outcome
    }

    /// Tells the peer to take what was given up here, and notes that it has.
    pub(super) async fn confirm(&self, peer: &Peer, group: &mut [Tracked]) -> Result<()> {
        let volumes: Vec<Promotion> = group.iter().filter_map(|it| it.handover.clone()).collect();
        assert!(group.iter().all(|it| it.source().is_some()), "the peer is told to unlock what is unlocked here");
        let told = async { self.site.connect(peer).await?.call(&Request::Promote { volumes }).await };
        told.await.map_err(|error| {
            unavailable(format!("{error}. This side is locked, and its bridge goes on trying to unlock the other"))
        })?;
        group.iter_mut().for_each(|it| it.handover = None);
        self.site.save(Batch::new(), group).await
    }

    async fn hand_over(&self, peer: &Peer, group: &[Tracked]) -> Result<Vec<Switched>> {
        let _claim = self.claims.seize(group.iter().map(Tracked::id)).await;
        let mut group = self.reload(group).await?;
        if !group.iter().all(|it| it.is_replica_of(&peer.fingerprint) && it.handover.is_some()) {
            let outcome = Box::pin(self.give_up(peer, &mut group)).await;
            self.end_switches(&group, outcome).await?;
        }
        self.confirm(peer, &mut group).await?;
        let report = |it: Tracked| Switched {
            volume: it.name,
            primary: Some(peer.name.clone()),
            point: it.newest.map(|label| label.name),
            ..Switched::default()
        };
        Ok(group.into_iter().map(report).collect())
    }

    async fn give_up(&self, peer: &Peer, group: &mut [Tracked]) -> Result<()> {
        if let Some(replica) = group.iter().find(|it| it.source().is_some()) {
            return Err(Error::Refused(format!("volume {} is not the primary", replica.name)));
        }
        group.iter().try_for_each(check_confirmed)?;
        let mut round = Round::open(self, peer, group.to_vec()).await?;
        if round.members.len() != group.len() {
            return Err(Error::Refused(format!("{} is not replicated to cluster {}", names(group), peer.name)));
        }
        if let Some(tag) = round.members.iter().filter(|it| it.1.remote.refuses_rule).find_map(|it| it.0.origin.tag()) {
            return Err(Error::Refused(format!(
                "cluster {} has not agreed to the rule for the tag {tag}, so new volumes there would not be \
                 replicated; run {} there first",
                peer.name,
                agreement(&tag, &self.site.name().await?)
            )));
        }
        for tracked in group.iter() {
            self.site.refuse_reservations(tracked.id(), &tracked.name).await?;
        }
        // The round may have unlocked them.
        group.iter_mut().zip(&round.members).for_each(|(it, (_, sender))| it.clone_from(&sender.tracked));
        let _stopped = self.site.stop_machines(group.iter().map(Tracked::id), &peer.fingerprint).await?;
        self.begin_switch(group, false, RELEASE_WAIT).await?;
        round.link_limit = None;
        let name = round.cut().await?;
        round.send().await?;
        for (tracked, (out, _)) in group.iter_mut().zip(round.members) {
            let schedule = out.effective();
            let last = out
                .newest
                .filter(|it| it.name == name)
                .ok_or_else(|| unavailable("the last recovery point was deleted"))?;
            let global_id = tracked.global_id.clone();
            let snapshot = last.id.clone();
            tracked.handover = Some(Promotion { global_id, snapshot, export_back: false, baseline: None, rest: None });
            tracked.role = Role::Replica { peer: peer.fingerprint.clone() };
            tracked.newest = Some(last);
            tracked.schedule = schedule;
            tracked.group = out.group;
        }
        self.site.save(Batch::new(), group).await
    }

    /// A peer may ask for a volume that belongs there. Only a member may ask for one that belongs here.
    pub(super) async fn hand_over_to(&self, peer: &Peer, global_ids: &[String], scope: Scope) -> Result<Vec<Switched>> {
        let mut group: Vec<Tracked> = Vec::new();
        for global_id in global_ids {
            let tracked = self.site.find(global_id).await?.ok_or_else(not_shared)?;
            if !self.sends(tracked.id(), peer).await? || group.iter().any(|it| it.volume == tracked.volume) {
                return Err(not_shared());
            }
            if !peer.is_member && tracked.home.as_ref() != Some(&peer.fingerprint) {
                let how = "run this command there, or force a failover here";
                return Err(Error::Forbidden(format!("only a member may start a planned failover from afar; {how}")));
            }
            group.push(tracked);
        }
        if group.is_empty() {
            return Err(not_shared());
        }
        let left = if scope == Scope::Named { Vec::new() } else { self.complete_group(peer, &mut group).await? };
        let warning = tolerate(refuse_to_split(&left), scope)?;
        Ok(with_warning(self.hand_over(peer, &group).await?, warning))
    }

    /// Refuses a replica that was asked for by a name which its source has just given up.
    async fn check_names(&self, group: &[Tracked], asked: &[String]) -> Result<()> {
        let peer = self.site.peer(group[0].source().unwrap_or_default()).await?;
        // The handover reports a peer that does not answer.
        let states = self.ask_state(&peer, group).await.unwrap_or_default();
        for (replica, state) in group.iter().zip(states) {
            let (old, Some(new)) = (&replica.name, state.name) else { continue };
            let base_name = replica.succession.as_ref().and_then(|it| it.base_name.as_ref());
            let is_makeshift = (base_name == Some(old) && new.starts_with(&format!("{old}.")))
                || *old == format!("{new}.{}", peer.name);
            if asked.contains(old) && *old != new && !is_makeshift {
                let how = format!("try again in a few seconds, or give its id {}", replica.volume);
                return Err(Error::Refused(format!("volume {old} is named {new} in cluster {} now; {how}", peer.name)));
            }
        }
        Ok(())
    }

    /// Asks the primary side of replicas for a planned failover.
    async fn fetch(&self, group: &[Tracked], scope: Scope) -> Result<Vec<Switched>> {
        let peer = self.site.peer(group[0].source().unwrap_or_default()).await?;
        if group.iter().all(|it| it.handover.is_some()) {
            return self.hand_over(&peer, group).await;
        }
        let mut link = self.site.connect(&peer).await.map_err(|error| {
            unavailable(format!("{error}. If that cluster is lost, `failover --force` takes the newest recovery point"))
        })?;
        let request = Request::HandOver { global_ids: group.iter().map(|it| it.global_id.clone()).collect(), scope };
        let theirs = expect_reply!(link.call_and_wait(&request).await?, Reply::Switched(it) => it)?;
        let primary = Some(self.site.name().await?);
        // The last round may have renamed volumes, and the peer may have added some at the end.
        let mut ours = self.reload(group).await?.into_iter();
        let report = |theirs: Switched| Switched {
            volume: ours.next().map_or(theirs.volume, |it| it.name),
            primary: primary.clone(),
            point: theirs.point,
            warning: theirs.warning,
            ..Switched::default()
        };
        Ok(theirs.into_iter().map(report).collect())
    }

    /// Runs `work` on each group. It fails only if all groups do.
    async fn for_groups(
        &self,
        groups: Vec<Vec<Tracked>>,
        work: impl AsyncFn(&[Tracked]) -> Result<Vec<Switched>>,
    ) -> Result<Vec<Switched>> {
        let outcomes = futures::stream::iter(&groups).map(|group| work(group)).buffered(GROUPS_AT_ONCE_MAX);
        let mut outcomes: Vec<_> = outcomes.collect().await;
        if outcomes.iter().all(Result::is_err) {
            outcomes.truncate(1);
            return outcomes.pop().unwrap_or(Ok(Vec::new()));
        }
        let report = |(group, outcome): (&Vec<Tracked>, Result<Vec<Switched>>)| {
            outcome.unwrap_or_else(|error| {
                let failed = Switched { error: Some(error.to_string()), ..Switched::default() };
                group.iter().map(|it| Switched { volume: it.name.clone(), ..failed.clone() }).collect()
            })
        };
        Ok(groups.iter().zip(outcomes).flat_map(report).collect())
    }

    pub(super) async fn failover(&self, order: &Failover) -> Result<Vec<Switched>> {
        let scope = Scope::of(order.alone, order.whole);
        if order.force {
            return Box::pin(self.forced_failover(order, scope)).await;
        }
        self.catch_up().await;
        let groups = with_groups(&self.site, &order.volumes, order.alone).await?;
        let mut moving = Vec::new();
        let mut gone = Vec::new();
        for group in groups.iter().filter(|_| scope != Scope::Named) {
            match self.step_towards(group, order.to.as_deref()).await {
                Ok(Step::HandOver(_) | Step::Fetch) => moving.extend_from_slice(group),
                Ok(Step::Stay(_)) if group[0].source().is_some() => gone.extend_from_slice(group),
                // The report has the refusal.
                Ok(Step::Stay(_)) | Err(Error::Refused(_) | Error::Used(_) | Error::Invalid(_)) => {}
                Err(error) => return Err(error),
            }
        }
        let warning = tolerate(self.check_following(&moving, &gone).await, scope)?;
        let work = async |group: &[Tracked]| match self.step_towards(group, order.to.as_deref()).await? {
            Step::Stay(primary) => Ok(unchanged(group, &primary)),
            Step::HandOver(peer) => self.hand_over(&peer, group).await,
            Step::Fetch => {
                self.check_names(group, &order.volumes).await?;
                self.fetch(group, scope).await
            }
        };
        Ok(with_warning(self.for_groups(groups, work).await?, warning))
    }

    async fn forced_failover(&self, order: &Failover, scope: Scope) -> Result<Vec<Switched>> {
        if let [name] = &order.volumes[..]
            && let stand_in @ Tracked { role: Role::Remote { .. }, is_recovered: true, .. } =
                self.site.tracked_by_name(name).await?
        {
            return Ok(vec![self.force_stand_in(stand_in).await?]);
        }
        let mut groups = with_groups(&self.site, &order.volumes, order.alone).await?;
        // The check below names the disks that this leaves out.
        for group in groups.iter_mut().filter(|group| group[0].source().is_some()) {
            without_new_disks(&self.site, group, order.point.as_deref()).await?;
        }
        let checked = if scope == Scope::Named { Ok(()) } else { self.check_forced(&groups.concat()).await };
        let warning = tolerate(checked, scope)?;
        let work = async |group: &[Tracked]| {
            let is_repeated =
                order.to.is_some() && group.iter().all(|it| it.forked_at.is_some() && it.source().is_none());
            if is_repeated && let Ok(Step::Stay(primary)) = self.step_towards(group, order.to.as_deref()).await {
                return Ok(unchanged(group, &primary));
            }
            self.force(group, order.point.as_deref()).await
        };
        Ok(with_warning(self.for_groups(groups, work).await?, warning))
    }

    pub(super) async fn failback(&self, order: &Failback) -> Result<Vec<Switched>> {
        self.catch_up().await;
        let mut groups = with_groups(&self.site, &order.volumes, order.alone).await?;
        let scope = Scope::of(order.alone || order.prepare, order.whole);
        // A disk that was added at the recovery site returns with the rest of its machine.
        let returning: Vec<_> =
            groups.iter().map(|it| &it[0]).filter(|it| it.home.is_none()).map(Tracked::id).collect();
        let sent = outgoing(&self.site.store, None).await?;
        let is_brought = |it: &Tracked| {
            let is_kin = |out: &Outgoing| out.group.is_some() && out.group == it.group && it.is_replica_of(&out.peer);
            it.home.is_some() && sent.iter().any(|out| returning.contains(&out.id()) && is_kin(out))
        };
        groups.retain(|group| order.alone || !is_brought(&group[0]));
        let mut warning = None;
        if scope != Scope::Named {
            let leaving: Vec<_> = groups.iter().filter(|it| it[0].home.is_some()).flatten().cloned().collect();
            warning = tolerate(self.check_leaving(&leaving).await, scope)?;
        }
        // The home cluster cannot end a divergence between two others, and one that was removed ends nothing.
        let peers = crate::peers::all(&self.site.store).await?;
        let yields_here = |own: &Tracked, home: &String| {
            let is_rival = |out: &Outgoing| out.is_diverged && out.peer != *home && out.is_outranked != Some(false);
            peers.iter().all(|it| it.fingerprint != *home)
                || sent.iter().any(|out| out.volume == own.volume && is_rival(out))
        };
        let work = async |group: &[Tracked]| match (&group[0].home, group[0].source()) {
            (Some(home), None) if yields_here(&group[0], home) => self.demote(group, true, Scope::Partial).await,
            (Some(_), Some(_)) => Err(Error::Refused(format!("{} has not failed over", names(group)))),
            (Some(home), None) => self.send_home(&self.site.peer(home).await?, group, order).await,
            (None, source) => {
                let mut report: Vec<Switched> = match source {
                    Some(_) => {
                        group.iter().map(|it| Switched { volume: it.name.clone(), ..Default::default() }).collect()
                    }
                    None => self.demote(group, order.prepare, scope).await?,
                };
                if !order.prepare {
                    let fetched = self.fetch(&self.reload(group).await?, scope).await?;
                    let mut kept = report.into_iter().map(|it| it.diverged);
                    report = fetched.into_iter().map(|it| Switched { diverged: kept.next().flatten(), ..it }).collect();
                }
                Ok(report)
            }
        };
        Ok(with_warning(self.for_groups(groups, work).await?, warning))
    }

    async fn ask_state(&self, peer: &Peer, group: &[Tracked]) -> Result<Vec<VolumeState>> {
        let mut link = self.site.connect(peer).await?;
        let mut states = Vec::new();
        for global_id in group.iter().map(|it| it.global_id.clone()) {
            states.push(expect_reply!(link.call(&Request::Inspect { global_id }).await?, Reply::Volume(it) => it)?);
        }
        Ok(states)
    }

    /// A failback that was started at the recovery site.
    async fn send_home(&self, home: &Peer, group: &[Tracked], order: &Failback) -> Result<Vec<Switched>> {
        // The home cluster may not know the disks that were added here.
        let known: Vec<Tracked> = group.iter().filter(|it| it.home.is_some()).cloned().collect();
        let states = match self.ask_state(home, &known).await {
            // The handover creates a volume that the peer no longer has, and reports any other failure.
            Err(_) if !home.is_member => Vec::new(),
            states => states?,
        };
        // The home cluster has taken the volumes back by force, so this side is the stale one.
        let has_forced = |state: &VolumeState| state.is_primary && state.forked_at.is_some();
        let is_outranked =
            known.iter().zip(&states).any(|(it, state)| self.is_outranked(it, home, state) == Some(true));
        if is_outranked || (group.iter().all(|it| it.forked_at.is_none()) && states.iter().any(has_forced)) {
            return self.demote(group, true, Scope::Partial).await;
        }
        if home.is_member && states.iter().any(|state| state.is_primary) {
            // This side has checked that the group is whole.
            let volumes = vec![group[0].global_id.clone()];
            let alone = order.alone;
            let prepare = order.prepare;
            let order = Request::Order(Order::Failback(Failback { volumes, alone, prepare, whole: Some(false) }));
            let reply = self.site.connect(home).await?.call_and_wait(&order).await?;
            return expect_reply!(reply, Reply::Switched(it) => it);
        }
        if order.prepare {
            return Err(Error::Refused(format!("run `failback --prepare` in cluster {}", home.name)));
        }
        self.hand_over(home, group).await
    }

    /// Makes primaries replicas of the peer that took over by force, and keeps what only they have in a snapshot.
    async fn demote(&self, group: &[Tracked], may_be_in_use: bool, scope: Scope) -> Result<Vec<Switched>> {
        let mut found = Err(Error::Refused(format!("{} has not failed over", names(group))));
        for out in outgoing(&self.site.store, Some(group[0].id())).await? {
            let peer = self.site.peer(&out.peer).await?;
            match self.ask_state(&peer, group).await {
                Ok(states) if states.iter().all(|state| state.is_primary) => found = Ok((peer, states, out)),
                Ok(states) if states.iter().any(|state| state.is_primary) => {
                    return Err(Error::Refused("only a part of the group has failed over; use --alone".to_owned()));
                }
                Err(error) if found.is_err() => found = Err(error),
                _ => {}
            }
        }
        let (peer, states, out) = found?;
        let ranks = Vec::from_iter(group.iter().zip(&states).map(|(it, state)| self.is_outranked(it, &peer, state)));
        let is_later = ranks.iter().all(|it| *it == Some(false));
        let is_only_forced =
            group.iter().any(|it| it.forked_at.is_some()) && states.iter().all(|state| state.forked_at.is_none());
        if is_later || (is_only_forced && !ranks.contains(&Some(true))) {
            let how = format!("run `cairn replication failback` in cluster {}", peer.name);
            let when = if group.iter().any(|it| it.forked_at.is_some()) { "by force" } else { "later" };
            return Err(Error::Refused(format!("{} took over here {when}; {how}", names(group))));
        }
        if scope == Scope::Whole {
            refuse_to_split(&states[0].unsent)?;
        }
        if !may_be_in_use && states.iter().any(|state| state.is_in_use) {
            let how = "stop its clients there first. `failback --prepare` sends the changes while they run";
            if !self.site.is_of_accepted_machine(group[0].id()).await? {
                return Err(Error::Used(format!("{} is in use in cluster {}; {how}", names(group), peer.name)));
            }
        }
        let _stopped = self.site.give_way(group.iter().map(Tracked::id)).await?;
        let _claim = self.claims.seize(group.iter().map(Tracked::id)).await;
        let mut group = self.reload(group).await?;
        let demoted = async {
            self.begin_switch(&mut group, false, RELEASE_WAIT).await?;
            let diverged = self.keep_diverged(&group, &states).await?;
            let mut batch = Batch::new();
            for (it, state) in group.iter_mut().zip(&states) {
                it.role = Role::Replica { peer: peer.fingerprint.clone() };
                // The next failover here is then the later one, whatever the clocks say.
                it.generation = it.generation.max(state.generation);
                it.is_recovered = false;
                it.successor = None;
                it.newest = None;
                it.since_ns = wall();
                it.schedule = out.effective();
                it.group = out.group.clone();
                batch = batch.delete(progress_key(it.id()));
            }
            let text = format!("{} now follows cluster {}, which took over by force", names(&group), peer.name);
            self.site.save(batch.event(Severity::Info, "BRG-2003", text), &mut group).await?;
            Ok::<_, Error>(diverged)
        };
        let demoted = demoted.await;
        let diverged: Option<String> = self.end_switches(&group, demoted).await?;
        let report = |it: Tracked| Switched {
            volume: it.name,
            primary: Some(peer.name.clone()),
            diverged: diverged.clone(),
            ..Switched::default()
        };
        Ok(group.into_iter().map(report).collect())
    }

    async fn keep_diverged(&self, group: &[Tracked], states: &[VolumeState]) -> Result<Option<String>> {
        let cluster = &self.site.cluster;
        let mut has_diverged = false;
        for (tracked, state) in group.iter().zip(states) {
            cluster.settle(tracked.id()).await?;
            let snapshots = self.site.snapshots(tracked.id()).await?;
            has_diverged |= match snapshots.iter().find(|it| Some(it.label.id.to_string()) == state.forked_at) {
                Some(fork) => differs(cluster, ChainOf::Layer(fork.layer), ChainOf::Volume(tracked.id())).await?,
                None => true,
            };
        }
        if !has_diverged {
            return Ok(None);
        }
        self.site.keep_as_diverged(&group.iter().map(Tracked::id).collect::<Vec<_>>()).await.map(Some)
    }
}

fn in_use(volume: &Tracked, who: &str, is_move: bool) -> Error {
    let how = if is_move {
        "that does not follow moves; the move waits until that is stopped or restarted"
    } else {
        "in the cluster of its primary; stop its clients first"
    };
    Error::Used(format!("volume {} is in use by {who} {how}", volume.name))
}
