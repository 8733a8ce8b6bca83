//! Starts the bridge's work when it is due, and deletes the records of what is gone.

use super::{Bridge, rounds};
use crate::exports;
use crate::moves::{self, MoveState};
use crate::peers;
use crate::replication::{ENDED, Ended, Outgoing, RULES, outgoing};
use crate::site::optional;
use crate::tracked::{self, Role, Tracked};
use cairn_admin::{Result, trash, volumes};
use cairn_env_real::clock::{self, monotonic};
use cairn_env_real::runtime::{Tasks, sleep, until};
use cairn_service::schedule::{self, Entry};
use cairn_service::{Batch, Change};
use cairn_types::{Timestamp, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

const TICK: Duration = Duration::from_millis(500);
const RETRY_AFTER: Duration = Duration::from_secs(3);
const PROBE_EVERY: Duration = Duration::from_secs(5);
/// The volumes are listed again after a change, but at most this often.
const RECONCILE_EVERY: Duration = Duration::from_secs(2);
/// How often replicas look whether their newest recovery point still exists, and how often their sources ask them.
const CHECK_POINTS_EVERY: Duration = Duration::from_secs(15);
const CONFIRM_EVERY: Duration = Duration::from_secs(300);
const TRANSFERS_MAX: usize = 32;
const MOVE_KEPT_FOR: Duration = Duration::from_secs(86_400);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    Probe(String),
    Reconcile,
    CheckPoints,
    /// A replicated volume whose metadata was recovered.
    Recover(VolumeId),
    /// A peer that has missed the end of a replication.
    TellEnded(String),
    /// A switch that was interrupted.
    Settle(Vec<VolumeId>),
    Move(VolumeId),
    Replicate(String, Vec<VolumeId>),
}

impl Work {
    /// Names it in the failures of its duty.
    fn subject(&self) -> String {
        let list = |volumes: &[VolumeId]| Vec::from_iter(volumes.iter().map(VolumeId::to_string)).join(", ");
        match self {
            Self::Probe(peer) => format!("the probe of peer {peer}"),
            Self::Reconcile => super::reconcile::RULES_SUBJECT.to_owned(),
            Self::CheckPoints => "the recovery points of the replicas".to_owned(),
            Self::Recover(volume) => format!("the role of {volume} after the recovery of the metadata"),
            Self::TellEnded(peer) => format!("the replications to peer {peer} that have ended"),
            Self::Settle(volumes) => format!("the switch of {}", list(volumes)),
            Self::Move(volume) => format!("the move of {volume}"),
            Self::Replicate(peer, volumes) => format!("the replication of {} to peer {peer}", list(volumes)),
        }
    }
}

/// Work as the scheduler sees it.
#[derive(Clone)]
struct Planned {
    work: Work,
    /// For a replication: when the newest recovery point of its first volume was taken.
    newest_at: Option<Timestamp>,
    /// False for a replication that has nothing to send yet.
    is_wanted: bool,
    is_transfer: bool,
}

impl Entry for Planned {
    fn name(&self) -> String {
        self.work.subject()
    }

    fn is_due(&self, _: Timestamp) -> bool {
        self.is_wanted
    }

    fn waits_since_ns(&self) -> Option<Timestamp> {
        self.newest_at
    }

    fn is_limited(&self) -> bool {
        self.is_transfer
    }
}

/// The records that decide what is due.
#[derive(Default)]
struct Known {
    peers: Vec<peers::Peer>,
    tracked: Vec<Tracked>,
    outgoing: Vec<Outgoing>,
    moves: Vec<moves::Move>,
    /// The peers that have missed the end of a replication.
    untold: BTreeSet<String>,
    /// The clock is read only if there are replications.
    clock: Option<cairn_service::AgreedClock>,
}

struct Scheduler {
    known: Known,
    needs_reconcile: bool,
    /// The replications whose policy has not run since their last round began.
    current: BTreeSet<Work>,
    /// The volumes and peers whose name, tags or settings have changed since their last round began.
    outdated: BTreeSet<(VolumeId, String)>,
    admission: schedule::Scheduler,
    tasks: Tasks<(Work, Result<()>)>,
}

pub(super) async fn run(bridge: &Rc<Bridge>) -> Result<()> {
    let mut changes = bridge.site.handle.subscribe().await?;
    let mut scheduler = Scheduler {
        known: Known::default(),
        needs_reconcile: true,
        current: BTreeSet::new(),
        outdated: BTreeSet::new(),
        admission: schedule::Scheduler::new(TRANSFERS_MAX),
        tasks: Tasks::default(),
    };
    let mut is_stale = true;
    let mut tick = monotonic();
    let mut confirm_at = monotonic() + CONFIRM_EVERY;
    bridge.peers_changed.send_replace(());
    bridge.hide_old_transfers().await?;
    loop {
        tokio::select! {
            biased;
            () = sleep(until(tick)) => {
                tick = monotonic() + TICK;
                if std::mem::take(&mut is_stale) {
                    scheduler.learn(Known::read(bridge).await?);
                }
                if tick >= confirm_at {
                    confirm_at = tick + CONFIRM_EVERY;
                    scheduler.outdated.extend(scheduler.known.outgoing.iter().map(|out| (out.id(), out.peer.clone())));
                }
                scheduler.start_due(bridge);
            }
            ended = scheduler.tasks.ended() => {
                let (work, outcome) = ended.expect("a task of the bridge has panicked");
                is_stale |= !matches!(work, Work::Probe(_) | Work::CheckPoints);
                bridge.replication_duty.note(&work.subject(), &outcome);
                scheduler.ended(work, &outcome);
            }
            changed = changes.next() => {
                let changed = changed?;
                if changed.touches(peers::PEERS) {
                    bridge.peers_changed.send_replace(());
                }
                if changed.touches(cairn_policy::PREFIX) {
                    scheduler.current.clear();
                }
                if changed.touches(moves::PREFIX) {
                    tick = monotonic();
                }
                is_stale |= changed.touches(crate::PREFIX);
                scheduler.needs_reconcile |= changed.touches(RULES)
                    || changed.touches(cairn_policy::RULES_PREFIX)
                    || changed.changes.iter().any(|(_, change)| matches!(change, Change::Volume(_)));
            }
        }
    }
}

impl Known {
    async fn read(bridge: &Bridge) -> Result<Self> {
        let store = &bridge.site.store;
        let (peers, tracked, outgoing, moves) =
            futures::try_join!(peers::all(store), tracked::all(store), outgoing(store, None), moves::list(store))?;
        let mut clock = None;
        if !outgoing.is_empty() {
            clock = Some(cairn_service::AgreedClock::read(&bridge.site.cluster).await?);
        }
        let untold = store.list::<Ended>(ENDED).await?.into_iter().map(|it| it.value.peer).collect();
        Ok(Self { peers, tracked, outgoing, moves, untold, clock })
    }

    /// The replications of each volume that is the primary here, without their progress.
    fn settings(&self) -> BTreeMap<VolumeId, Vec<Outgoing>> {
        let mut all = BTreeMap::<VolumeId, Vec<Outgoing>>::new();
        for out in &self.outgoing {
            let bare = Outgoing { newest: None, last_bytes: 0, total_bytes: 0, error: None, ..out.clone() };
            all.entry(out.id()).or_default().push(bare);
        }
        for replica in self.tracked.iter().filter(|it| it.source().is_some()) {
            all.remove(&replica.id());
        }
        all
    }
}

impl Scheduler {
    /// A bridge that has just started tells its peers everything once.
    fn learn(&mut self, known: Known) {
        let old = self.known.settings();
        let new = known.settings();
        self.needs_reconcile |= old != new;
        self.outdated.retain(|(volume, _)| new.contains_key(volume));
        for (volume, replications) in new.iter().filter(|(volume, it)| old.get(*volume) != Some(*it)) {
            self.outdated.extend(replications.iter().map(|out| (*volume, out.peer.clone())));
        }
        self.known = known;
    }

    fn plan(&self) -> Vec<Planned> {
        let Known { peers, tracked, outgoing, moves, untold, clock } = &self.known;
        let mut due: Vec<Work> = peers.iter().map(|peer| Work::Probe(peer.fingerprint.clone())).collect();
        due.extend((self.needs_reconcile && !(peers.is_empty() && tracked.is_empty())).then_some(Work::Reconcile));
        due.extend(tracked.iter().any(|it| matches!(it.role, Role::Replica { .. })).then_some(Work::CheckPoints));
        due.extend(tracked.iter().filter(|it| it.is_recovered && !it.is_stopped()).map(|it| Work::Recover(it.id())));
        due.extend(untold.iter().cloned().map(Work::TellEnded));
        let mut unsettled: BTreeMap<_, Vec<VolumeId>> = BTreeMap::new();
        for it in tracked {
            match (&it.role, &it.handover) {
                (Role::Switching { .. }, _) => due.push(Work::Settle(vec![it.id()])),
                (Role::Replica { peer }, Some(_)) => {
                    unsettled.entry((peer, it.group.as_ref().ok_or(it.volume))).or_default().push(it.id());
                }
                _ => {}
            }
        }
        due.extend(unsettled.into_values().map(Work::Settle));
        due.extend(
            moves.iter().filter(|it| it.state == MoveState::Copying).map(|it| Work::Move(VolumeId(it.volume_id))),
        );
        let has_switched = |volume: VolumeId| tracked.iter().any(|it| it.id() == volume && it.source().is_some());
        let mut plan = Vec::from_iter(due.into_iter().map(|work| {
            let is_transfer = matches!(work, Work::Move(volume) if !has_switched(volume));
            Planned { work, newest_at: None, is_wanted: true, is_transfer }
        }));
        let newest: BTreeMap<VolumeId, Timestamp> =
            outgoing.iter().filter_map(|out| Some((out.id(), out.newest.as_ref()?.created_ns))).collect();
        let dormant: BTreeSet<u64> =
            tracked.iter().filter(|it| it.role != Role::Primary || it.is_recovered).map(|it| it.volume).collect();
        let mut groups: BTreeMap<_, Vec<&Outgoing>> = BTreeMap::new();
        for out in outgoing.iter().filter(|out| !dormant.contains(&out.volume)) {
            // A new disk gets its first copy apart from its group.
            let group = out.group.as_ref().filter(|_| !out.is_joining || out.newest.is_some());
            groups.entry((&out.peer, group.ok_or(out.volume))).or_default().push(out);
        }
        let Some(clock) = clock else { return plan };
        let now = Timestamp::from_nanos(clock.status().believed_ns);
        for ((peer, _), group) in groups {
            let work = Work::Replicate(peer.clone(), group.iter().map(|out| out.id()).collect());
            let has_news = |out: &Outgoing| {
                (out.policy.is_some() && !self.current.contains(&work))
                    || self.outdated.contains(&(out.id(), out.peer.clone()))
            };
            let is_wanted = group.iter().any(|out| {
                rounds::is_due(out, now)
                    || (out.is_joining && out.newest.is_some())
                    || out.error.is_some()
                    || has_news(out)
            });
            plan.push(Planned { work, newest_at: newest.get(&group[0].id()).copied(), is_wanted, is_transfer: true });
        }
        plan
    }

    fn start_due(&mut self, bridge: &Rc<Bridge>) {
        let plan = self.plan();
        for planned in self.admission.start_due(&plan, clock::now()) {
            let work = planned.work.clone();
            match &work {
                Work::Reconcile => self.needs_reconcile = false,
                Work::Replicate(peer, volumes) => {
                    self.outdated.retain(|(volume, to)| to != peer || !volumes.contains(volume));
                    self.current.insert(work.clone());
                }
                _ => {}
            }
            // A transfer takes as long as its data needs.
            let step = (!planned.is_limited()).then(|| bridge.replication_duty.begin_step());
            let bridge = Rc::clone(bridge);
            self.tasks.spawn(async move {
                let _step = step;
                (work.clone(), bridge.carry_out(work).await)
            });
        }
    }

    fn ended(&mut self, work: Work, outcome: &Result<()>) {
        let pause = match (&work, outcome) {
            (Work::Probe(_) | Work::Recover(_), _) => PROBE_EVERY,
            (Work::CheckPoints, _) => CHECK_POINTS_EVERY,
            (_, Err(_)) => RETRY_AFTER,
            (Work::Reconcile, _) => RECONCILE_EVERY,
            _ => TICK,
        };
        if outcome.is_err() {
            self.needs_reconcile |= work == Work::Reconcile;
            if let Work::Replicate(peer, volumes) = &work {
                self.outdated.extend(volumes.iter().map(|volume| (*volume, peer.clone())));
            }
        }
        self.admission.end(work.subject(), pause, monotonic());
    }
}

impl Bridge {
    async fn carry_out(&self, work: Work) -> Result<()> {
        match work {
            Work::Probe(fingerprint) => self.site.watch_peer(&self.site.peer(&fingerprint).await?).await,
            Work::Reconcile => self.sweep().await.and(self.reconcile().await),
            Work::CheckPoints => self.check_points().await,
            Work::Recover(volume) => Box::pin(self.recover_role(volume)).await,
            Work::TellEnded(peer) => Box::pin(self.tell_ended(&peer)).await,
            Work::Settle(volumes) => self.settle(&volumes).await,
            Work::Move(volume) => self.advance_move(volume).await,
            Work::Replicate(peer, volumes) => self.replicate(&peer, &volumes, false).await,
        }
    }

    async fn settle(&self, volumes: &[VolumeId]) -> Result<()> {
        // Whoever has a claim is still at work on the switch.
        let Some(claims) = volumes.iter().map(|it| self.claims.try_take(*it)).collect::<Option<Vec<_>>>() else {
            return Ok(());
        };
        let mut group = Vec::new();
        for volume in volumes {
            self.end_switch(*volume).await?;
            let tracked = tracked::get(&self.site.store, *volume).await?;
            group.extend(tracked.filter(|it| it.handover.is_some() && matches!(it.role, Role::Replica { .. })));
        }
        let Some(peer) = group.first().and_then(Tracked::source) else { return Ok(()) };
        let peer = self.site.peer(peer).await?;
        claims[0].yielding(self.confirm(&peer, &mut group)).await
    }

    /// Deletes the records of deleted volumes and of old moves, and names a volume whose creation was interrupted.
    async fn sweep(&self) -> Result<()> {
        let site = &self.site;
        let now = clock::wall();
        let tracked = tracked::all(&site.store).await?;
        let exports = exports::all(&site.store).await?;
        let outgoing = outgoing(&site.store, None).await?;
        if !(tracked.is_empty() && exports.is_empty() && outgoing.is_empty()) {
            // Listed after the records, which are written after their volumes. A rename can hide one from a listing.
            let listed: BTreeMap<u64, String> =
                site.cluster.volumes().await?.into_iter().map(|it| (it.volume.0, it.name)).collect();
            let is_gone = async |id: u64| -> Result<bool> {
                Ok(!listed.contains_key(&id) && optional(site.info(VolumeId(id)).await)?.is_none())
            };
            // The trash ends exports and replications as a deletion does.
            let is_trashed = |id: u64| listed.get(&id).is_some_and(|name| trash::holds(VolumeId(id), name));
            for it in &tracked {
                if is_gone(it.volume).await? {
                    self.forget(it).await?;
                } else if is_trashed(it.volume) {
                    // Its deletion was interrupted.
                    trash::set_role_aside(&site.store, it.id()).await?;
                } else if listed.get(&it.volume).is_some_and(|name| name.starts_with(".incoming-")) {
                    let _ = volumes::rename(&site.cluster, it.id(), it.name.clone()).await;
                } else {
                    Box::pin(self.forget_former_successor(it)).await?;
                }
            }
            for export in &exports {
                if is_trashed(export.volume) || is_gone(export.volume).await? {
                    site.store.commit(Batch::new().delete(export.key())).await?;
                }
            }
            for out in &outgoing {
                if is_trashed(out.volume) || is_gone(out.volume).await? {
                    let key = super::inbound::deleted_key(&out.peer, &out.global_id);
                    site.store.commit(Batch::new().put(key, &cairn_admin::locks::Mark {})).await?;
                    site.stop_replicating(out, true).await?;
                }
            }
        }
        for old in site.store.list::<moves::Move>(moves::PREFIX).await? {
            let age = now.saturating_since(Timestamp::from_nanos(old.value.started_ns));
            if old.value.state != MoveState::Copying && age > MOVE_KEPT_FOR {
                site.store.commit(Batch::new().expect(&old.key, old.revision).delete(&old.key)).await?;
            }
        }
        Ok(())
    }
}
