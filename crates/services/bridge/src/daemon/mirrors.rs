//! The bridge's part in mirrors: it holds idle primaries, serves secondaries, and reports both to the witness.

mod describe;
mod force;
mod hand_over;
mod rejoin;
mod watch;

use super::inbound::not_shared;
use super::{Bridge, RETRY_PAUSE};
use crate::attach::{Disks, Secondary};
use crate::manager::{PairReport, Registration, WitnessQueue};
use crate::mirror::message::{Action, MirrorReply, MirrorRequest};
use crate::mirror::records::{Content, Cover, Holder, Keys, LunIdentity, PAIRS, Pair};
use crate::net::link::Link;
use crate::net::message::{Description, Purpose, Reply, parse_id};
use crate::peers::Peer;
use crate::replication::Schedule;
use crate::site::optional;
use crate::tracked::Role;
use cairn_access::route::{Claim, Primary};
use cairn_admin::locks::{self, Mark};
use cairn_admin::{Error, Result};
use cairn_env_real::runtime::{Tasks, sleep, timeout};
use cairn_mirror::{Report, Side, Stance, Standing, Verdict};
use cairn_peer::mirror::storage::Stalls;
use cairn_policy::GROUP_TAG;
use cairn_service::{Batch, Change};
use cairn_types::{ClusterId, GlobalId, VolumeId};
use cairn_wire::mds::Severity;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

const REPORT_EVERY: Duration = Duration::from_millis(500);
const COMPARE_TIME_MAX: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Mirrors {
    disks: Disks,
    witness: WitnessQueue,
    stalls: RefCell<Stalls>,
    descriptions: describe::Descriptions,
}

/// Runs while this bridge is the active one.
pub(super) async fn run(bridge: &Rc<Bridge>) -> Result<()> {
    // Another bridge may have granted a lease meanwhile.
    bridge.mirrors.disks.secondaries.borrow_mut().clear();
    tokio::select! {
        biased;
        () = bridge.mirrors.witness.run(&bridge.site) => Ok(()),
        failed = run_tasks(bridge) => failed,
        () = bridge.follow_stalls() => Ok(()),
        failed = bridge.keep_describing() => failed,
    }
}

/// Runs one task for each mirror, and one for each group of secondaries.
async fn run_tasks(bridge: &Rc<Bridge>) -> Result<()> {
    let mut changes = bridge.site.handle.subscribe().await?;
    let mut tasks = Tasks::default();
    let mut running = BTreeSet::new();
    let mut watches = Tasks::<Vec<VolumeId>>::default();
    let mut watched = BTreeSet::new();
    loop {
        let listed = Pair::all(&bridge.site.store).await?;
        bridge.mirrors.disks.listed.replace(listed.clone());
        bridge.mirrors.descriptions.are_due.notify_one();
        for volume in listed.iter().map(Pair::volume).filter(|volume| running.insert(*volume)) {
            let bridge = Rc::clone(bridge);
            tasks.spawn(async move {
                while let Err(error) = bridge.run_mirror(volume).await {
                    bridge.mirrors_duty.note_failure(&format!("the mirror of {volume}"), &error);
                    sleep(REPORT_EVERY).await;
                }
                volume
            });
        }
        for pair in listed.iter().filter(|it| !it.side.is_primary()) {
            let group = bridge.mirrors.group_of(pair.volume()).1;
            let bridge = Rc::clone(bridge);
            // A group that has changed waits for the watches of its members to end.
            if group.iter().all(|volume| !watched.contains(volume)) {
                watched.extend(group.iter().copied());
                watches.spawn(async move { bridge.watch_group(group).await });
            }
        }
        tokio::select! {
            biased;
            ended = tasks.ended() => {
                running.remove(&ended.expect("the task of a mirror has panicked"));
            }
            ended = watches.ended() => {
                let group = ended.expect("the watch of a group has panicked");
                watched.retain(|volume| !group.contains(volume));
            }
            changed = changes.key_changed(PAIRS) => changed?,
        }
    }
}

impl Mirrors {
    /// The primaries and the secondaries in the group of a volume.
    fn group_of(&self, volume: VolumeId) -> (Vec<VolumeId>, Vec<VolumeId>) {
        let listed = self.disks.listed.borrow();
        let own = listed.iter().find(|it| it.volume() == volume);
        let group = listed.iter().filter(|it| own.is_some_and(|own| own.is_grouped_with(it)));
        let sides =
            |is_primary| group.clone().filter(|it| it.side.is_primary() == is_primary).map(Pair::volume).collect();
        (sides(true), sides(false))
    }
}

/// Why the witness would not fail a volume over now.
fn obstacle(answer: Result<Option<&Verdict>, &Error>) -> Option<String> {
    let text = match answer {
        Ok(None) => "no witness is enabled in this cluster",
        Ok(Some(verdict)) if !verdict.is_confirmed => "the witness has not heard from both sides since it started",
        Ok(Some(verdict)) if !verdict.is_armed => "the secondary is not in sync, or has not enabled this witness",
        Ok(Some(_)) => return None,
        Err(error) => return Some(error.to_string()),
    };
    Some(text.to_owned())
}

impl Bridge {
    fn secondary(&self, volume: VolumeId) -> Rc<Secondary> {
        self.mirrors.disks.secondary(volume)
    }

    /// Returns when the generation or the mirror has ended.
    async fn run_mirror(&self, volume: VolumeId) -> Result<()> {
        let site = &self.site;
        let mut changes = self.site.handle.subscribe().await?;
        let Some(pair) = Pair::read(&site.store, volume).await? else { return Ok(()) };
        let keys = pair.keys();
        let ended = async {
            loop {
                let Some(info) = optional(site.info(volume).await)? else {
                    site.store.commit(keys.delete(Batch::new()).delete(&keys.identity)).await?;
                    return Ok::<_, Error>(());
                };
                let Some(now) = Pair::read(&site.store, volume).await? else { return Ok(()) };
                if (&now.id, now.side.generation) != (&pair.id, pair.side.generation) {
                    return Ok(());
                }
                let group = site.cluster.details(&[volume]).await?.remove(0).tags.remove(GROUP_TAG);
                if (&now.name, &now.group) != (&info.name, &group) && !info.name.starts_with(".incoming-") {
                    // Nothing has kept it at one instant with the disks of another machine.
                    let is_apart = now.is_apart || (now.group != group && !now.side.is_primary());
                    match site.store.commit(Pair { name: info.name, group, is_apart, ..now }.write(Batch::new())).await
                    {
                        Ok(_) | Err(cairn_service::Error::Conflict { .. }) => continue,
                        Err(error) => return Err(error.into()),
                    }
                }
                loop {
                    let changed = changes.next().await?;
                    if changed.touches(&keys.pair) || changed.changes.iter().any(|it| it.1 == Change::Volume(volume)) {
                        break;
                    }
                }
            }
        };
        let is_primary = pair.side.is_primary();
        tokio::select! {
            biased;
            ended = ended => ended,
            failed = self.report_primary(&pair), if is_primary => failed,
            () = self.hold_while_idle(&pair), if is_primary => Ok(()),
            () = self.compare_generations(&pair), if !is_primary => Ok(()),
        }
    }

    async fn follow_stalls(&self) {
        loop {
            let listed = self.mirrors.disks.listed.borrow().clone();
            if !listed.is_empty()
                && let Ok(stalled) = self.site.stalled(&listed).await
                && self.mirrors.stalls.borrow_mut().note(&stalled)
            {
                self.mirrors.descriptions.are_due.notify_one();
            }
            sleep(2 * REPORT_EVERY).await;
        }
    }

    fn is_primary_stalled(&self, pair: &Pair) -> bool {
        if pair.side.is_primary() {
            return self.mirrors.stalls.borrow().contains(pair);
        }
        let secondary = self.secondary(pair.volume());
        secondary.is_primary_stalled.get() || secondary.watch.borrow().is_primary_stalled()
    }

    /// Asks the witness about a group, if one is enabled, and stores what follows for a failover if that has changed.
    /// Without an answer there are no verdicts.
    async fn report(
        &self,
        (group, reports): (&[Pair], Vec<Report>),
        witness: Option<&str>,
        covers: &mut BTreeMap<u64, Cover>,
    ) -> Vec<Verdict> {
        let reports = group.iter().zip(reports).map(|(pair, report)| PairReport::of(pair, report)).collect();
        let answer = match witness {
            Some(witness) => self.mirrors.witness.ask(witness, reports).await,
            None => Ok(Vec::new()),
        };
        for (index, pair) in group.iter().enumerate() {
            let obstacle = obstacle(answer.as_ref().map(|all| all.get(index)));
            let keys = pair.keys();
            let cover = Cover { obstacle, is_stalled: self.is_primary_stalled(pair) };
            let batch = Batch::new().expect(keys.pair, pair.revision).put_ephemeral(keys.cover, &cover);
            if covers.get(&pair.volume) != Some(&cover) && self.site.store.commit(batch).await.is_ok() {
                covers.insert(pair.volume, cover);
            }
        }
        answer.unwrap_or_default()
    }

    /// A report also tells the witness that this cluster is alive, since its metadata servers have just answered.
    async fn report_primary(&self, pair: &Pair) -> Result<()> {
        let site = &self.site;
        let mut token = None;
        let mut covers = BTreeMap::new();
        self.secondary(pair.volume()).is_primary_stalled.set(false);
        loop {
            // The log before the record: a later generation resets the log.
            let (log, _) = pair.log(&site.store).await?;
            let now = site.pair(pair.volume()).await?;
            if now.side.generation != pair.side.generation {
                return Ok(());
            }
            // A round outlasts `witness disable` until the sides have met again.
            let registration = Registration::read(&site.store).await?;
            let is_needed =
                |it: &Registration| it.is_witness_enabled || (log.standing != Standing::Alone && log.witness.is_some());
            let witness = registration.filter(is_needed).map(|it| it.fingerprint);
            let stance = Stance::Primary { revoked: log.revoked() };
            let is_stalled = self.mirrors.stalls.borrow().is_lasting(&now);
            let reports =
                vec![Report { generation: now.side.generation, token: now.side.vouching(token), stance, is_stalled }];
            for verdict in self.report((std::slice::from_ref(&now), reports), witness.as_deref(), &mut covers).await {
                token = Some(verdict.token);
                site.adopt(&now, verdict.generation, "the other side has taken over").await?;
            }
            sleep(2 * REPORT_EVERY).await;
        }
    }

    async fn hold_while_idle(&self, pair: &Pair) {
        // A secondary may have had the common point of its machine when it took over.
        if pair.side.generation > 1
            && !pair.side.is_recovered
            && let Err(error) = self.site.delete_resync_snapshot(pair.volume()).await
        {
            self.mirrors_duty.note_failure(&format!("the snapshots of {}", pair.name), &error);
        }
        let mut said = String::new();
        loop {
            match self.hold(pair.volume(), pair.side.generation).await {
                Ok(()) => said.clear(),
                Err(error) => {
                    if std::mem::replace(&mut said, error.to_string()) != said {
                        tracing::warn!("volume {}: the bridge cannot hold its primary: {said}", pair.name);
                    }
                    sleep(RETRY_PAUSE).await;
                }
            }
        }
    }

    /// Holds a primary from when no front end has it until one wants it, or hands it over.
    async fn hold(&self, volume: VolumeId, generation: u64) -> Result<()> {
        let site = &self.site;
        let keys = Keys::of(volume);
        let mut changes = self.site.handle.subscribe().await?;
        let mut primary: Option<Primary> = None;
        loop {
            let pair = site.pair(volume).await?;
            if pair.side.generation != generation {
                // This task is about to be dropped, which must not happen while it opens the volume.
                return std::future::pending().await;
            } else if pair.side.is_recovered {
                return self.rejoin(&pair).await;
            } else if pair.is_switching {
                return self.hand_mirror_over(&pair, primary).await;
            }
            let is_wanted = site.store.get::<Mark>(&keys.wanted).await?.is_some();
            if let Some(primary) = primary.take_if(|_| is_wanted) {
                primary.stop().await;
            }
            let owner = site.store.get::<Holder>(&keys.holder).await?.and_then(|it| it.owner);
            if primary.is_none() && !is_wanted && (owner.is_none() || owner == site.local.client.session()) {
                primary = Some(Primary::open(site, volume, &Claim::HOLD).await?.route);
            }
            let changed = async {
                loop {
                    let changed = changes.next().await?;
                    if [&keys.pair, &keys.wanted, &keys.holder].iter().any(|key| changed.touches(key)) {
                        return Ok::<_, Error>(());
                    }
                }
            };
            tokio::select! {
                biased;
                changed = changed => changed?,
                Some(()) = futures::future::OptionFuture::from(primary.as_ref().map(Primary::closed)) => return Ok(()),
            }
        }
    }

    /// Tells the other side of a switchover, or learns of one.
    async fn compare_generations(&self, pair: &Pair) {
        loop {
            if !self.secondary(pair.volume()).is_linked.get()
                && let Ok(Ok(generation)) =
                    timeout(COMPARE_TIME_MAX, self.site.ask_other_side(pair, Action::Compare)).await
                && let Err(error) = self.adopt(pair.volume(), generation).await
            {
                self.mirrors_duty.note_failure(&format!("the generation of {}", pair.name), &error);
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Follows the other side to its generation, if that is later.
    async fn adopt(&self, volume: VolumeId, generation: u64) -> Result<()> {
        let secondary = self.secondary(volume);
        if generation > self.site.pair(volume).await?.side.generation {
            let _seat = secondary.seat().await;
            let pair = self.site.pair(volume).await?;
            let is_primary = Side::new(generation, pair.side.is_home).is_primary();
            let why = if is_primary { "a switchover" } else { "the other side has taken over" };
            self.site.adopt(&pair, generation, why).await?;
        }
        Ok(())
    }

    /// A request of the other side.
    pub(super) async fn answer_mirror(&self, peer: &Peer, request: MirrorRequest, link: &mut Link) -> Result<Reply> {
        let site = &self.site;
        let reply = |generation| Reply::Mirror(MirrorReply::Generation(generation));
        if let Action::Create { volume, identity } = request.action {
            return self.create_secondary(peer, request.pair, &volume, identity).await.map(|()| reply(1));
        }
        let volume = site.find(&request.global_id).await?.ok_or_else(not_shared)?.id();
        let is_theirs = |it: &Pair| it.id == request.pair && it.peer == peer.fingerprint;
        Pair::read(&site.store, volume).await?.filter(is_theirs).ok_or_else(not_shared)?;
        if request.generation > u64::from(u32::MAX) {
            return Err(Error::Invalid("a generation is out of range".to_owned()));
        }
        self.adopt(volume, request.generation).await?;
        let pair = site.pair(volume).await?;
        let generation = pair.side.generation;
        match request.action {
            Action::Link(_) if generation > request.generation => link.writer.send(&reply(generation)).await?,
            Action::Link(hello) => self.secondary(volume).serve((site, &self.mirrors.disks), pair, hello, link).await?,
            _ if generation > request.generation => {}
            Action::Switch => {
                let mut group = Pair::all(&site.store).await?;
                group.retain(|it| it.peer == pair.peer && (it.id == pair.id || request.with.contains(&it.id)));
                site.begin_switchover(&group).await?;
            }
            Action::Describe { volume, unmirrored, is_stalled, verify_every_seconds } => {
                if let Some(every_seconds) = verify_every_seconds.filter(|_| !pair.side.is_primary()) {
                    site.schedule_verification(&pair, every_seconds).await?;
                }
                self.follow_primary(peer, &pair, &volume, (unmirrored, is_stalled)).await?;
            }
            Action::Inspect => {
                self.describe_now(&pair.peer).await;
                return site.inspected(&pair).await.map(Reply::Mirror);
            }
            Action::Revoke(_) if request.rejoins => {
                return self.let_rejoin(volume, generation).await.map(Reply::Mirror);
            }
            Action::Revoke(round) => self.secondary(volume).revoke(site, &pair, round).await?,
            Action::End => self.end_secondary(volume).await?,
            Action::Create { .. } | Action::Compare => {}
        }
        Ok(reply(generation))
    }

    async fn create_secondary(&self, peer: &Peer, id: String, volume: &Description, identity: String) -> Result<()> {
        let site = &self.site;
        parse_id(&identity)?;
        if id.len() != 16 || !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(Error::Invalid("the id of a mirror is malformed".to_owned()));
        }
        if let Some(encryption) = volume.encryption {
            // As after a move, this bridge opens the volume with its key.
            self.check_key(encryption.key, Purpose::Move).await?;
        }
        self.prepare(peer, volume, Purpose::Replica(Schedule::default())).await?;
        let tracked = site.find(&volume.global_id).await?.filter(|it| it.is_replica_of(&peer.fingerprint));
        let mut tracked = tracked.ok_or_else(not_shared)?;
        let pair = Pair::new(&tracked, id, peer.fingerprint.clone(), false, volume.tags.get(GROUP_TAG).cloned());
        tracked.role = Role::Mirrored;
        let batch = pair.write(Batch::new()).put(pair.keys().identity, &LunIdentity { global_id: identity });
        let text = format!("volume {} is mirrored from cluster {}", pair.name, peer.name);
        site.save_one(batch.event(Severity::Info, "BRG-4001", text), &mut tracked).await
    }

    /// Makes a secondary a stopped replica, whose recovery point is its last consistent state.
    pub(super) async fn end_secondary(&self, volume: VolumeId) -> Result<()> {
        let site = &self.site;
        let secondary = self.secondary(volume);
        let _seat = secondary.seat().await;
        let pair = site.pair(volume).await?;
        if pair.side.is_primary() {
            return Err(Error::Refused(format!("volume {} is the primary", pair.name)));
        }
        if !pair.is_half_copied() || (pair.side.is_recovered && pair.content != Content::Partial) {
            locks::enter(&site.store, volume).await?;
            site.cluster
                .create_snapshots(&[volume], &format!("mirror-{}", cairn_policy::stamp(cairn_env_real::clock::wall())))
                .await?;
        }
        let mut tracked = site.tracked_by_id(volume).await?;
        let keys = pair.keys();
        (tracked.role, tracked.home) = (Role::Replica { peer: pair.peer.clone() }, Some(pair.peer.clone()));
        tracked.schedule = Schedule::default();
        // An initiator must no longer take it for a path to the primary, whichever side had the identity first.
        let global_id = GlobalId { cluster: ClusterId(cairn_env_real::random_bytes()), id: volume.0 }.to_string();
        let batch = keys.delete(Batch::new().expect(&keys.pair, pair.revision));
        let batch = batch.put(&keys.identity, &LunIdentity { global_id });
        let text = format!("the mirror of volume {} has ended", pair.name);
        site.save_one(batch.event(Severity::Info, "BRG-4001", text), &mut tracked).await
    }
}
