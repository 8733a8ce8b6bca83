//! The bridge's part in mirrors: it holds idle primaries, serves secondaries, and reports both to the witness.

use super::inbound::not_shared;
use super::{Bridge, RETRY_PAUSE};
use crate::attach::Secondary;
use crate::manager::{PairReport, Registration, WitnessQueue};
use crate::mirror::SWITCH_TIME_MAX;
use crate::mirror::message::{Action, MirrorReply, MirrorRequest};
use crate::mirror::records::{BEFORE_RESYNC, Content, Cover, Holder, Keys, LunIdentity, PAIRS, Pair, StoredLog};
use crate::net::link::Link;
use crate::net::message::{Description, Purpose, Reply, parse_id};
use crate::peers::Peer;
use crate::replication::Schedule;
use crate::site::optional;
use crate::tracked::Role;
use cairn_access::route::{Claim, Primary};
use cairn_admin::locks::{self, Mark};
use cairn_admin::{Error, Result};
use cairn_env_real::clock::{monotonic, wall_ns};
use cairn_env_real::runtime::{Tasks, sleep, timeout};
use cairn_mirror::{DirtyMap, Log, Report, Side, Stance, Standing, Step, Verdict, Watch};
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
    secondaries: RefCell<BTreeMap<VolumeId, Rc<Secondary>>>,
    witness: WitnessQueue,
}

/// Runs one task for each mirror, while this bridge is the active one.
pub(super) async fn run(bridge: &Rc<Bridge>) -> Result<()> {
    let site = &bridge.site;
    // Another bridge may have granted a lease meanwhile.
    bridge.mirrors.secondaries.borrow_mut().clear();
    let (mut changes, mut tasks, mut running) = (site.handle.subscribe().await?, Tasks::default(), BTreeSet::new());
    let mut witness = std::pin::pin!(bridge.mirrors.witness.run(site));
    loop {
        let listed = tokio::select! {
            biased;
            () = &mut witness => return Ok(()),
            listed = site.store.list::<Pair>(PAIRS) => listed?,
        };
        for volume in listed.iter().map(|it| it.value.volume()).filter(|volume| running.insert(*volume)) {
            let bridge = Rc::clone(bridge);
            tasks.spawn(async move {
                while let Err(error) = bridge.run_mirror(volume).await {
                    tracing::debug!("the mirror of {volume}: {error}");
                    sleep(REPORT_EVERY).await;
                }
                volume
            });
        }
        tokio::select! {
                   biased;
                   () = &mut witness => return Ok(()),
                   changed = changes.key_changed(PAIRS) => changed?,
                   ended = tasks.ended() => {
        running.remove(&ended.expect("the task of a mirror has panicked"));
        }
               }
    }
}

/// Why the witness would not fail a volume over now.
fn obstacle(answer: &Result<Option<Verdict>>) -> Option<String> {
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
        Rc::clone(self.mirrors.secondaries.borrow_mut().entry(volume).or_default())
    }

    /// Returns when the generation or the mirror has ended.
    async fn run_mirror(&self, volume: VolumeId) -> Result<()> {
        let (site, mut changes) = (&self.site, self.site.handle.subscribe().await?);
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
                if now.name != info.name && !info.name.starts_with(".incoming-") {
                    site.store.commit(Pair { name: info.name, ..now }.write(Batch::new())).await?;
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
            failed = self.watch_primary(&pair), if !is_primary => failed,
            () = self.compare_generations(&pair), if !is_primary => Ok(()),
        }
    }

    /// Asks the witness, if one is enabled, and stores what follows for a failover if that has changed.
    async fn report(
        &self,
        pair: &Pair,
        report: Report,
        witness: Option<&str>,
        last: &mut Option<Cover>,
    ) -> Option<Verdict> {
        let answer = match witness {
            Some(witness) => self.mirrors.witness.ask(witness, PairReport::of(pair, report)).await.map(Some),
            None => Ok(None),
        };
        let (cover, keys) = (Cover { obstacle: obstacle(&answer) }, pair.keys());
        let batch = Batch::new().expect(keys.pair, pair.revision).put_ephemeral(keys.cover, &cover);
        if last.as_ref() != Some(&cover) && self.site.store.commit(batch).await.is_ok() {
            *last = Some(cover);
        }
        answer.ok().flatten()
    }

    /// A report also tells the witness that this cluster is alive, since its metadata servers have just answered.
    async fn report_primary(&self, pair: &Pair) -> Result<()> {
        let (site, mut token, mut cover) = (&self.site, None, None);
        loop {
            // The log before the record: a later generation resets the log.
            let ((log, _), now) = (pair.log(&site.store).await?, site.pair(pair.volume()).await?);
            if now.side.generation != pair.side.generation {
                return Ok(());
            }
            // A round outlasts `witness disable` until the sides have met again.
            let registration = Registration::read(&site.store).await?;
            let is_needed =
                |it: &Registration| it.is_witness_enabled || (log.standing != Standing::Alone && log.witness.is_some());
            let witness = registration.filter(is_needed).map(|it| it.fingerprint);
            let report =
                Report { generation: now.side.generation, token, stance: Stance::Primary { revoked: log.revoked() } };
            if let Some(verdict) = self.report(&now, report, witness.as_deref(), &mut cover).await {
                token = Some(verdict.token);
                site.adopt(&now, verdict.generation, "the other side has taken over").await?;
            }
            sleep(2 * REPORT_EVERY).await;
        }
    }

    async fn hold_while_idle(&self, pair: &Pair) {
        let mut said = String::new();
        loop {
            match self.hold(pair.volume()).await {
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
    async fn hold(&self, volume: VolumeId) -> Result<()> {
        let (site, keys, mut changes) = (&self.site, Keys::of(volume), self.site.handle.subscribe().await?);
        let mut primary: Option<Primary> = None;
        loop {
            let pair = site.pair(volume).await?;
            if pair.is_switching {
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

    /// While the record says so, no front end opens the volume, and the one that has it closes it.
    async fn hand_mirror_over(&self, pair: &Pair, mut held: Option<Primary>) -> Result<()> {
        let (site, volume, deadline) = (&self.site, pair.volume(), monotonic() + SWITCH_TIME_MAX);
        while held.is_none() && monotonic() < deadline {
            held = Primary::open(site, volume, &Claim::HOLD).await.ok().map(|it| it.route);
            sleep(Duration::from_millis(if held.is_none() { 50 } else { 0 })).await;
        }
        let mut is_settled = false;
        if let Some(primary) = held {
            is_settled = primary.settle(deadline.saturating_since(monotonic())).await;
            primary.stop().await;
        }
        let now = site.pair(volume).await?;
        if is_settled {
            return site.adopt(&now, pair.side.generation + 1, "a switchover").await;
        }
        tracing::warn!("volume {}: its switchover is given up, because the sides did not get in sync", pair.name);
        Ok(site.store.commit(Pair { is_switching: false, ..now }.write(Batch::new())).await.map(drop)?)
    }

    /// Asks the witness for the volume when the primary is silent.
    async fn watch_primary(&self, pair: &Pair) -> Result<()> {
        let (site, secondary, mut cover) = (&self.site, self.secondary(pair.volume()), None);
        secondary.watch.replace(Watch::new(monotonic()));
        loop {
            let (now, registration) = (site.pair(pair.volume()).await?, Registration::read(&site.store).await?);
            if now.side.generation != pair.side.generation {
                return Ok(());
            }
            let witness = registration.filter(|it| it.is_witness_enabled).map(|it| it.fingerprint);
            let report = secondary.watch.borrow_mut().report(monotonic(), &now.side, witness.as_deref());
            let verdict = self.report(&now, report, witness.as_deref(), &mut cover).await;
            let step = verdict.map_or(Step::Wait, |verdict| secondary.watch.borrow_mut().judged(&now.side, &verdict));
            match step {
                Step::Wait => sleep(REPORT_EVERY).await,
                Step::Fence => drop(site.store.update(&now.keys().pair, Ok::<Option<Pair>, Error>).await?),
                Step::Promote => {
                    let _seat = secondary.seat().await;
                    let why = "the primary fell silent, and the witness has agreed to a failover";
                    return site.adopt(&now, now.side.generation + 1, why).await;
                }
                Step::Adopt(generation) => return self.adopt(now.volume(), generation).await,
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
                tracing::debug!("volume {}: {error}", pair.name);
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Follows the other side to its generation, if that is later.
    async fn adopt(&self, volume: VolumeId, generation: u64) -> Result<()> {
        let secondary = self.secondary(volume);
        if generation > self.site.pair(volume).await?.side.generation {
            let (_seat, pair) = (secondary.seat().await, self.site.pair(volume).await?);
            let is_primary = Side::new(generation, pair.side.is_home).is_primary();
            let why = if is_primary { "a switchover" } else { "the other side has taken over" };
            self.site.adopt(&pair, generation, why).await?;
        }
        Ok(())
    }

    /// A request of the other side.
    pub(super) async fn answer_mirror(&self, peer: &Peer, request: MirrorRequest, link: &mut Link) -> Result<Reply> {
        let (site, reply) = (&self.site, |generation| Reply::Mirror(MirrorReply::Generation(generation)));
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
            Action::Link(hello) => self.secondary(volume).serve(site, pair, hello, link).await?,
            _ if generation > request.generation => {}
            Action::Switch => site.begin_switchover(&pair).await?,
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
        let pair = Pair {
            volume: tracked.volume,
            id,
            global_id: tracked.global_id.clone(),
            name: tracked.name.clone(),
            peer: peer.fingerprint.clone(),
            side: Side::new(1, false),
            content: Content::Partial,
            is_switching: false,
            released: None,
            forced: None,
            revision: 0,
        };
        tracked.role = Role::Mirrored;
        let batch = pair.write(Batch::new()).put(pair.keys().identity, &LunIdentity { global_id: identity });
        let text = format!("volume {} is mirrored from cluster {}", pair.name, peer.name);
        site.save_one(batch.event(Severity::Info, "BRG-4001", text), &mut tracked).await
    }

    /// Makes a secondary a stopped replica, whose recovery point is its last consistent state.
    pub(super) async fn end_secondary(&self, volume: VolumeId) -> Result<()> {
        let (site, secondary) = (&self.site, self.secondary(volume));
        let (_seat, pair) = (secondary.seat().await, site.pair(volume).await?);
        if pair.side.is_primary() {
            return Err(Error::Refused(format!("volume {} is the primary", pair.name)));
        }
        if matches!(pair.content, Content::Consistent | Content::Diverged) {
            locks::enter(&site.store, volume).await?;
            site.cluster.create_snapshots(&[volume], &format!("mirror-{}", cairn_policy::stamp(wall_ns()))).await?;
        }
        let (mut tracked, keys) = (site.tracked_by_id(volume).await?, pair.keys());
        (tracked.role, tracked.home) = (Role::Replica { peer: pair.peer.clone() }, Some(pair.peer.clone()));
        tracked.schedule = Schedule::default();
        // An initiator must no longer take it for a path to the primary, whichever side had the identity first.
        let global_id = GlobalId { cluster: ClusterId(cairn_env_real::random_bytes()), id: volume.0 }.to_string();
        let batch = keys.delete(Batch::new().expect(&keys.pair, pair.revision));
        let batch = batch.put(&keys.identity, &LunIdentity { global_id });
        let text = format!("the mirror of volume {} has ended", pair.name);
        site.save_one(batch.event(Severity::Info, "BRG-4001", text), &mut tracked).await
    }

    /// Lets this side serve on an operator's word that the other side does not.
    pub(super) async fn force_mirror(&self, volume: VolumeId) -> Result<()> {
        let (site, pair) = (&self.site, self.site.pair(volume).await?);
        let (log, name, keys) = (pair.log(&site.store).await?.0, &pair.name, pair.keys());
        let refused = |why: &str| Err(Error::Refused(format!("volume {name} is not forced: {why}")));
        let answer = timeout(COMPARE_TIME_MAX, site.ask_other_side(&pair, Action::Compare)).await;
        let is_answered = answer.is_ok_and(|it| it.is_ok());
        let event = |text| Batch::new().event(Severity::Warning, "BRG-4004", format!("volume {name} {text}"));
        if pair.side.is_primary() {
            if is_answered || log.standing != Standing::Leaving {
                return refused("it is the primary, and does not wait for an operator");
            }
            let pair = Pair { released: Some(log.round), ..pair.clone() };
            return Ok(site.store.commit(pair.write(event("goes on alone by force"))).await.map(drop)?);
        }
        let secondary = self.secondary(volume);
        if is_answered || secondary.is_linked.get() {
            return refused("its primary is alive; use `cairn replication switchover`");
        }
        if let Some(witness) = Registration::witness(&site.store).await? {
            let stance = Stance::Secondary { round: pair.side.round, is_claiming: false };
            let report = PairReport::of(&pair, Report { generation: pair.side.generation, token: None, stance });
            if self.mirrors.witness.ask(&witness, report).await.is_ok_and(|verdict| verdict.is_primary_alive) {
                return refused("its primary is alive, and still reports to the witness");
            }
        }
        let (_seat, now) = (secondary.seat().await, site.pair(volume).await?);
        match now.content {
            _ if now.side != pair.side => return refused("its state has just changed; see `cairn replication list`"),
            Content::Partial => return refused("its first copy is not complete"),
            Content::Resyncing => {
                // The primary has cleaned the regions that the rollback undoes.
                let log = StoredLog(Log { dirty: DirtyMap::everything(), ..Log::default() });
                site.store.commit(Batch::new().put(&keys.log, &log).delete(&keys.mirrored)).await?;
                locks::enter(&site.store, volume).await?;
                site.cluster.rollback(&site.cluster.snapshot_of(volume, BEFORE_RESYNC).await?).await?;
            }
            Content::Consistent | Content::Diverged => {}
        }
        let generation = now.side.generation + 1;
        site.adopt(&Pair { forced: Some(generation), ..now }, generation, "an operator has forced it").await?;
        site.store.commit(event("took over by force")).await?;
        site.delete_resync_snapshot(volume).await
    }
}
