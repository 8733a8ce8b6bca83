//! The bridge's part in mirrors: it holds idle primaries, serves secondaries, and reports both to the witness.

mod describe;
mod force;
mod hand_over;
mod rejoin;
mod watch;

use super::{BACKOFF, RETRY_PAUSE};
use crate::attach::{Disks, Secondary};
use crate::manager::{PairReport, Registration, WitnessQueue};
use crate::mirror::message::{Action, Hello};
use crate::mirror::records::{Content, Cover, Holder, Keys, LunIdentity, PAIRS, Pair};
use crate::net::link::Link;
use crate::replication::Schedule;
use crate::site::{Site, optional};
use crate::tracked::Role;
use cairn_access::route::{Claim, Primary};
use cairn_admin::locks::{self, Mark};
use cairn_admin::{Error, Result};
use cairn_env_real::clock::wall;
use cairn_env_real::runtime::{Tasks, sleep, timeout};
use cairn_mirror::{Report, Side, Stance, Standing, Verdict};
use cairn_peer::mirror::storage::Stalls;
use cairn_policy::GROUP_TAG;
use cairn_service::{Batch, Change, Duty};
use cairn_types::{ClusterId, GlobalId, VolumeId};
use cairn_wire::mds::Severity;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

const REPORT_EVERY: Duration = Duration::from_millis(500);
const COMPARE_TIME_MAX: Duration = Duration::from_secs(5);

/// This cluster's side of all mirrors. It shares no state with replications and moves.
pub(super) struct Mirrors {
    site: Site,
    disks: Disks,
    witness: WitnessQueue,
    stalls: RefCell<Stalls>,
    descriptions: describe::Descriptions,
    duty: Duty,
}

/// Runs while this bridge is the active one.
pub(super) async fn run(mirrors: &Rc<Mirrors>) -> Result<()> {
    // Another bridge may have granted a lease meanwhile.
    mirrors.disks.secondaries.borrow_mut().clear();
    tokio::select! {
        biased;
        () = mirrors.witness.run(&mirrors.site) => Ok(()),
        failed = run_tasks(mirrors) => failed,
        () = mirrors.follow_stalls() => Ok(()),
        failed = mirrors.keep_describing() => failed,
    }
}

/// Runs one task for each mirror, and one for each group of secondaries.
async fn run_tasks(mirrors: &Rc<Mirrors>) -> Result<()> {
    let mut changes = mirrors.site.handle.subscribe().await?;
    let mut tasks = Tasks::default();
    let mut running = BTreeSet::new();
    let mut watches = Tasks::<Vec<VolumeId>>::default();
    let mut watched = BTreeSet::new();
    loop {
        let listed = Pair::all(&mirrors.site.store).await?;
        mirrors.disks.listed.replace(listed.clone());
        mirrors.descriptions.are_due.notify_one();
        for volume in listed.iter().map(Pair::volume).filter(|volume| running.insert(*volume)) {
            let mirrors = Rc::clone(mirrors);
            tasks.spawn(async move {
                while let Err(error) = mirrors.run_mirror(volume).await {
                    mirrors.duty.note_failure(&format!("the mirror of {volume}"), &error);
                    sleep(REPORT_EVERY).await;
                }
                volume
            });
        }
        for pair in listed.iter().filter(|it| !it.side.is_primary()) {
            let group = mirrors.group_of(pair.volume()).1;
            let mirrors = Rc::clone(mirrors);
            // A group that has changed waits for the watches of its members to end.
            if group.iter().all(|volume| !watched.contains(volume)) {
                watched.extend(group.iter().copied());
                watches.spawn(async move { mirrors.watch_group(group).await });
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

impl Mirrors {
    pub(super) fn new(site: Site) -> Self {
        Self {
            site,
            disks: Disks::default(),
            witness: WitnessQueue::default(),
            stalls: RefCell::default(),
            descriptions: describe::Descriptions::default(),
            duty: Duty::new("mirrors", "a mirror tries again", BACKOFF),
        }
    }

    /// The primaries and the secondaries in the group of a volume.
    fn group_of(&self, volume: VolumeId) -> (Vec<VolumeId>, Vec<VolumeId>) {
        let listed = self.disks.listed.borrow();
        let own = listed.iter().find(|it| it.volume() == volume);
        let group = listed.iter().filter(|it| own.is_some_and(|own| own.is_grouped_with(it)));
        let sides =
            |is_primary| group.clone().filter(|it| it.side.is_primary() == is_primary).map(Pair::volume).collect();
        (sides(true), sides(false))
    }

    fn secondary(&self, volume: VolumeId) -> Rc<Secondary> {
        self.disks.secondary(volume)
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
            let listed = self.disks.listed.borrow().clone();
            if !listed.is_empty()
                && let Ok(stalled) = self.site.stalled(&listed).await
                && self.stalls.borrow_mut().note(&stalled)
            {
                self.descriptions.are_due.notify_one();
            }
            sleep(2 * REPORT_EVERY).await;
        }
    }

    fn is_primary_stalled(&self, pair: &Pair) -> bool {
        if pair.side.is_primary() {
            return self.stalls.borrow().contains(pair);
        }
        let secondary = self.secondary(pair.volume());
        secondary.is_primary_stalled.get() || secondary.watch.borrow().is_primary_stalled()
    }

    /// Asks the witness about a group, if one is enabled, and stores what follows for a failover if that has changed.
    /// Without an answer there are no verdicts.
    async fn report(
        &self,
        group: &[Pair],
        reports: Vec<Report>,
        witness: Option<&str>,
        covers: &mut BTreeMap<u64, Cover>,
    ) -> Vec<Verdict> {
        let reports = group.iter().zip(reports).map(|(pair, report)| PairReport::of(pair, report)).collect();
        let answer = match witness {
            Some(witness) => self.witness.ask(witness, reports).await,
            None => Ok(Vec::new()),
        };
        for (index, pair) in group.iter().enumerate() {
            let obstacle = obstacle(answer.as_ref().map(|all| all.get(index))).or_else(|| {
                let name = self.descriptions.unmirrored_disk(pair)?;
                Some(format!("volume {name} of the same machine is not mirrored, and would stay behind"))
            });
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
            let is_stalled = self.stalls.borrow().is_lasting(&now);
            let reports =
                vec![Report { generation: now.side.generation, token: now.side.vouching(token), stance, is_stalled }];
            for verdict in self.report(std::slice::from_ref(&now), reports, witness.as_deref(), &mut covers).await {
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
            self.duty.note_failure(&format!("the snapshots of {}", pair.name), &error);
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
                self.duty.note_failure(&format!("the generation of {}", pair.name), &error);
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Follows the other side to its generation, if that is later.
    pub(super) async fn adopt(&self, volume: VolumeId, generation: u64) -> Result<()> {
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

    /// Applies the writes of a primary to its secondary here, until the link ends.
    pub(super) async fn serve_link(&self, pair: Pair, hello: Hello, link: &mut Link) -> Result<()> {
        self.secondary(pair.volume()).serve(&self.site, &self.disks, pair, hello, link).await
    }

    pub(super) async fn revoke_round(&self, pair: &Pair, round: u64) -> Result<()> {
        self.secondary(pair.volume()).revoke(&self.site, pair, round).await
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
            site.cluster.create_snapshots(&[volume], &format!("mirror-{}", cairn_policy::stamp(wall()))).await?;
        }
        let mut tracked = site.tracked_by_id(volume).await?;
        let keys = pair.keys();
        tracked.role = Role::Replica { peer: pair.peer.clone() };
        tracked.home = Some(pair.peer.clone());
        tracked.schedule = Schedule::default();
        // An initiator must no longer take it for a path to the primary, whichever side had the identity first.
        let global_id = GlobalId { cluster: ClusterId(cairn_env_real::random_bytes()), id: volume.0 }.to_string();
        let batch = keys.delete(Batch::new().expect(&keys.pair, pair.revision));
        let batch = batch.put(&keys.identity, &LunIdentity { global_id });
        let text = format!("the mirror of volume {} has ended", pair.name);
        site.save_one(batch.event(Severity::Info, "BRG-4001", text), &mut tracked).await
    }
}
