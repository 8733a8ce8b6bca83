//! Moves a volume: it copies snapshots while clients write, then pauses them and switches. A small last difference is
//! sent in that pause, and a large one arrives afterwards.

use super::Bridge;
use super::claims::Claim;
use super::lending;
use super::sender::Sender;
use crate::exports::{self, Export};
use crate::moves::{self, Move, MoveState};
use crate::net::link::Link;
use crate::net::message::{Promotion, Purpose, Request, Rest};
use crate::peers::{Peer, peer_key};
use crate::site::{optional, unavailable};
use crate::tracked::{Role, Tracked};
use cairn_admin::dependents::{self, Dependent};
use cairn_admin::locks::Mark;
use cairn_admin::transfer::changed_size;
use cairn_admin::{Error, Result, trash};
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime::{since, timeout};
use cairn_records::volumes::reservations_key;
use cairn_service::Batch;
use cairn_types::VolumeId;
use cairn_wire::mds::Severity;
use cairn_wire::mds::layers::{ChainOf, SnapshotInfo};
use std::time::Duration;

/// The copying ends when a pass is this short or this small, or after so many passes.
const PASS_TIME_SHORT: Duration = Duration::from_millis(300);
const PASS_SIZE_SMALL: u64 = 4 << 20;
const PASSES_MAX: usize = 8;
/// A last difference of this size is sent in the pause, however slow the passes seemed.
const LAST_SIZE_SMALL: u64 = 1 << 20;
/// How long clients may take to pause, and to stay paused before the switch is given up.
const PAUSE_WAIT: Duration = Duration::from_secs(3);
const SWITCH_TIME_MAX: Duration = Duration::from_secs(20);

impl Bridge {
    async fn note_move(&self, volume: VolumeId, change: impl Fn(&mut Move)) -> Result<()> {
        let change = |mut it: Option<Move>| {
            it.iter_mut().for_each(&change);
            Ok::<_, Error>(it)
        };
        self.site.store.update(&moves::key(volume), change).await.map(drop)
    }

    /// Takes a move as far as it can, from wherever an earlier attempt stopped.
    pub(super) async fn advance_move(&self, volume: VolumeId) -> Result<()> {
        let claim = self.claims.wait([volume]).await;
        let Some(record) = moves::get(&self.site.store, volume).await?.filter(|it| it.state == MoveState::Copying)
        else {
            return Ok(());
        };
        let attempt = async {
            let found = optional(self.site.tracked_by_id(volume).await)?;
            let Some(mut tracked) = found.filter(|it| !trash::holds(volume, &it.name)) else {
                return self.end_without_volume(&record).await;
            };
            let peer = self.site.peer(&record.fingerprint).await?;
            if tracked.source().is_none() {
                let (mut link, mut sender, rate) = tokio::select! {
                    biased;
                    copied = self.copy(&claim, &peer, &record, tracked) => copied?,
                    () = self.revoked(&peer.fingerprint) => return Err(unavailable("the peer was removed")),
                };
                let switched =
                    timeout(SWITCH_TIME_MAX, self.switch(&peer, &record, &mut link, &mut sender, rate)).await;
                if !matches!(switched, Ok(Ok(()))) {
                    self.end_switch(volume).await?;
                }
                switched.map_err(|_| unavailable("the switch took too long, and was given up"))??;
                tracked = sender.tracked;
                // The scheduler restarts the wait for the rest, and then does not count it as a transfer.
                if tracked.handover.as_ref().is_some_and(|handover| handover.rest.is_some()) {
                    return self.confirm(&peer, std::slice::from_mut(&mut tracked)).await;
                }
            }
            self.finish_move(&claim, &peer, tracked).await
        };
        let outcome = attempt.await;
        if let Some(error) =
            outcome.as_ref().err().map(ToString::to_string).filter(|it| Some(it) != record.error.as_ref())
        {
            self.note_move(volume, |it| it.error = Some(error.clone())).await?;
        }
        outcome
    }

    /// It yields while it waits for the peer, but not in a snapshot, which is short. Also returns the best rate of a
    /// pass, in bytes per second.
    async fn copy(
        &self,
        claim: &Claim,
        peer: &Peer,
        record: &Move,
        tracked: Tracked,
    ) -> Result<(Link, Sender<'_>, u64)> {
        let site = &self.site;
        let volume = tracked.id();
        let points = self.site.point_names(peer).await?;
        let mut link = claim.yielding(site.connect(peer)).await?;
        let mut sender = claim.yielding(Sender::prepare(site, &mut link, tracked, Purpose::Move)).await?;
        sender.flow.set_limit(record.bandwidth_limit);
        let may_lend = sender.remote.takes_rest;
        let mut rate = 0;
        let mut last_sent = u64::MAX;
        for pass in 0..=PASSES_MAX {
            let begun = monotonic();
            // The first pass sends what exists already.
            if pass > 0 {
                site.cluster.create_snapshots(&[volume], &points.now("move")).await?;
            }
            claim.yielding(sender.send_all(&mut link)).await?;
            let sent = sender.flow.sent.take();
            let took = since(begun);
            rate = rate.max((sent as f64 / took.max(PASS_TIME_SHORT / 10).as_secs_f64()) as u64);
            self.note_move(volume, |it| (it.sent_bytes, it.error) = (it.sent_bytes + sent, None)).await?;
            let mut ours = site.snapshots(volume).await?;
            ours.retain(|it| points.is_move(&it.label.name));
            // Deleting starts merges on both sides, so only what many attempts have piled up is deleted here.
            for old in &ours[..ours.len().saturating_sub(PASSES_MAX)] {
                site.cluster.delete_snapshot(old.layer).await?;
            }
            if pass > 0 && (sent <= PASS_SIZE_SMALL || took <= PASS_TIME_SHORT) {
                break;
            }
            // Passes that do not halve what is left would take longer than its arrival.
            if may_lend && pass > 0 && (sent > std::mem::replace(&mut last_sent, sent) / 2 || pass == PASSES_MAX) {
                break;
            }
            // The switch would pause the clients for as long. It ignores a limit, so a limited pass says nothing.
            if pass == PASSES_MAX && record.bandwidth_limit == 0 && took > PAUSE_WAIT {
                return Err(unavailable("the volume is written faster than the link carries it"));
            }
        }
        // The tags or limits may have changed during a long copy.
        let tracked = site.tracked_by_id(volume).await?;
        // Users may have taken snapshots during the last pass.
        claim.yielding(sender.send_all(&mut link)).await?;
        let mut sender = claim.yielding(Sender::prepare(site, &mut link, tracked, Purpose::Move)).await?;
        sender.remote.takes_rest = may_lend;
        Ok((link, sender, rate))
    }

    /// What is to arrive after the switch: the last difference, unless the pause has time for it at this `rate`.
    async fn rest(&self, record: &Move, sender: &Sender<'_>, last: &SnapshotInfo, rate: u64) -> Result<Option<Rest>> {
        let ours = self.site.snapshots(last.volume).await?;
        let earlier = Vec::from_iter(ours.iter().filter(|it| it.layer != last.layer));
        let has_all_earlier = earlier.len() == sender.remote.snapshots.len() && earlier.iter().all(|it| sender.has(it));
        let base = earlier.last().filter(|base| Some(base.layer) == last.parent);
        let Some(base) = base.filter(|_| has_all_earlier && sender.remote.takes_rest) else { return Ok(None) };
        let size =
            changed_size(&self.site.cluster, Some(ChainOf::Layer(base.layer)), ChainOf::Layer(last.layer)).await?;
        let size_max = (rate as f64 * PASS_TIME_SHORT.as_secs_f64()) as u64;
        let rest = Rest { base: base.label.id.to_string(), size: last.size, bandwidth_limit: record.bandwidth_limit };
        Ok((size >= cairn_stdx::limit!(size_max.max(LAST_SIZE_SMALL), 0)).then_some(rest))
    }

    async fn switch(
        &self,
        peer: &Peer,
        record: &Move,
        link: &mut Link,
        sender: &mut Sender<'_>,
        rate: u64,
    ) -> Result<()> {
        let site = &self.site;
        let volume = sender.tracked.id();
        let name = site.point_names(peer).await?.now("move");
        site.refuse_reservations(volume, &record.volume).await?;
        let _recall = self.attachments.recall(volume, PAUSE_WAIT).await?;
        self.begin_switch(std::slice::from_mut(&mut sender.tracked), true, PAUSE_WAIT).await?;
        let last = site.cluster.create_snapshots(&[volume], &name).await?.remove(0);
        let snapshot = last.label.id.to_string();
        let rest = self.rest(record, sender, &last, rate).await?;
        let mut batch = Batch::new().expect(reservations_key(volume), 0);
        match rest {
            Some(_) => batch = lending::lend(batch, &last),
            None => sender.send_all(link).await?,
        }
        let export_back = !site.store.list::<Mark>(&crate::tracked::paused_key(volume, "")).await?.is_empty()
            || dependents::of(&site.cluster, &site.info(volume).await?).await?.iter().any(Dependent::needs_stand_in);
        let tracked = &mut sender.tracked;
        let baseline = Some(site.baseline(volume).await?);
        tracked.handover =
            Some(Promotion { global_id: tracked.global_id.clone(), snapshot, export_back, baseline, rest });
        tracked.role = Role::Remote { peer: peer.fingerprint.clone(), read_only: false, is_arriving: false };
        batch = batch.delete(exports::key(&peer.fingerprint, &tracked.global_id));
        if export_back {
            batch = batch.put(kept_key(volume), &Mark {});
        }
        site.save_one(batch.put(switched_key(volume), &Mark {}), tracked).await
    }

    /// The data is freed only after the peer has confirmed that it has the volume.
    async fn finish_move(&self, claim: &Claim, peer: &Peer, mut tracked: Tracked) -> Result<()> {
        let store = &self.site.store;
        let volume = tracked.id();
        if store.get::<Mark>(&switched_key(volume)).await?.is_none() {
            return Err(Error::Refused(format!("volume {} is no longer the primary", tracked.name)));
        }
        if tracked.handover.is_some() {
            self.confirm(peer, std::slice::from_mut(&mut tracked)).await?;
        }
        claim.yielding(self.await_return(peer, &tracked)).await?;
        self.end_loan(volume).await?;
        match store.get::<Mark>(&kept_key(volume)).await? {
            Some(_) => self.clear(volume).await?,
            // The destination may yet lose its record of the switch, in a recovery of its metadata.
            None if trash::put_moved(&self.site.local, volume).await? => {}
            None => self.delete(&tracked).await?,
        }
        self.end_move(volume, MoveState::Done, Batch::new()).await
    }

    async fn end_move(&self, volume: VolumeId, state: MoveState, batch: Batch) -> Result<()> {
        let Some(record) = moves::get(&self.site.store, volume).await? else { return Ok(()) };
        let what = if state == MoveState::Done { "has moved" } else { "no longer moves" };
        let text = format!("volume {} {what} to cluster {}", record.volume, record.to);
        let batch = batch.delete(kept_key(volume)).delete(switched_key(volume)).event(Severity::Info, "BRG-3001", text);
        self.site.store.commit(batch.put(moves::key(volume), &Move { state, error: None, ..record })).await?;
        Ok(())
    }

    /// The volume was deleted: by this move, or by a user during the copy.
    async fn end_without_volume(&self, record: &Move) -> Result<()> {
        let volume = VolumeId(record.volume_id);
        match self.site.store.get::<Mark>(&switched_key(volume)).await? {
            Some(_) => self.end_move(volume, MoveState::Done, Batch::new()).await,
            None => self.abandon(record, false).await,
        }
    }

    pub(super) async fn cancel_move(&self, volume: VolumeId) -> Result<()> {
        let _claim = self.claims.seize([volume]).await;
        let record = moves::get(&self.site.store, volume).await?.filter(|it| it.state == MoveState::Copying);
        match (record, self.site.store.get::<Mark>(&switched_key(volume)).await?) {
            (Some(record), None) => self.abandon(&record, true).await,
            (Some(record), Some(_)) => self.take_back(&record).await,
            (None, _) => Err(switched_already()),
        }
    }

    /// Ends a move whose destination was removed as a peer after the switch. Like a forced failover, it asks nobody.
    async fn take_back(&self, record: &Move) -> Result<()> {
        let site = &self.site;
        let volume = VolumeId(record.volume_id);
        if site.store.get::<Peer>(&peer_key(&record.fingerprint)).await?.is_some() {
            return Err(switched_already());
        }
        let mut tracked = site.tracked_by_id(volume).await?;
        // The destination has confirmed, and the data here may be freed in part.
        if tracked.handover.take().is_none() && self.lent_layer(volume).await?.is_none() {
            self.end_move(volume, MoveState::Done, Batch::new()).await?;
            return Err(switched_already());
        }
        tracked.role = Role::Primary;
        let text = format!("volume {} was taken back by force from cluster {}", record.volume, record.to);
        let batch = Batch::new().delete(switched_key(volume)).event(Severity::Warning, "BRG-2002", text);
        site.save_one(batch, &mut tracked).await?;
        self.abandon(record, true).await
    }

    async fn abandon(&self, record: &Move, exists: bool) -> Result<()> {
        let site = &self.site;
        let volume = VolumeId(record.volume_id);
        let key = exports::key(&record.fingerprint, &record.global_id);
        let is_exported = exists && site.store.get::<Export>(&key).await?.is_some_and(|it| !it.value.is_for_move);
        self.end_switch(volume).await?;
        self.end_loan(volume).await?;
        self.end_move(volume, MoveState::Cancelled, if is_exported { Batch::new() } else { Batch::new().delete(key) })
            .await?;
        let Ok(peer) = site.peer(&record.fingerprint).await else { return Ok(()) };
        if let Some(note) =
            site.notify(&peer, Request::Withdraw { global_id: record.global_id.clone(), is_exported }).await
        {
            self.note_move(volume, |it| it.error = Some(note.clone())).await?;
        }
        if exists { self.delete_move_points(volume, &peer).await } else { Ok(()) }
    }

    pub(super) async fn delete_move_points(&self, volume: VolumeId, peer: &Peer) -> Result<()> {
        let points = self.site.point_names(peer).await?;
        for snapshot in self.site.snapshots(volume).await?.iter().filter(|it| points.is_move(&it.label.name)) {
            self.site.cluster.delete_snapshot(snapshot.layer).await?;
        }
        Ok(())
    }
}

fn switched_already() -> Error {
    Error::Refused("the volume has switched to the other cluster already; move it back".to_owned())
}

/// Exists from the switch to the end of a move.
fn switched_key(volume: VolumeId) -> String {
    format!("bridge/switched/{}", volume.0)
}

/// The same, if a client here goes on using the volume.
fn kept_key(volume: VolumeId) -> String {
    format!("bridge/kept/{}", volume.0)
}
