//! The gateway that holds a volume's lease. It checks reservations and carries out the commands of all gateways.

use crate::gateway::Shared;
use crate::guests::GuestLoad;
use crate::message::{Action, ForwardAnswer, ForwardError, ForwardReply, ForwardRequest, Output};
use crate::reservations::{Attention, Command, Refusal, Reservations};
use crate::unit::is_write;
use crate::{Migratable, Nexus, UnitError};
use cairn_access::{Attachment, Baseline};
use cairn_env::Buf;
use cairn_env::block::{BlockDevice, BlockError, BlockOp, BlockResult};
use cairn_env_real::clock::monotonic;
use cairn_peer::mirror::records::Keys;
pub(crate) use cairn_records::volumes::HOLDERS;
use cairn_records::volumes::reservations_key;
use cairn_service::{Batch, Record, Store};
use cairn_stdx::planted;
use cairn_types::{Duration, VolumeId};
use cairn_wire::mds::projects::Right;
use cairn_wire::pass::HostKey;
use cairn_wire::{Frame, LinkId};
use futures::channel::oneshot;
use serde::{Deserialize, Serialize};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

/// A forwarded command that took longer than this to arrive is not carried out: its initiator may have moved on.
pub(crate) const TRANSIT_MAX: Duration = Duration::from_secs(3);
/// Most gateways with one limited key that a holder remembers.
const GATEWAYS_OF_KEY_MAX: usize = 1024;
/// Reservations store the names of initiators. Those of iSCSI and NVMe have less than half of this.
const INITIATOR_SIZE_MAX: usize = 512;

/// The id of a gateway is its own claim, so a limited key keeps it apart from those of other hosts.
type GuestId = (Option<HostKey>, u64);

#[derive(Serialize, Deserialize)]
struct StoredReservations(Reservations);

impl Record for StoredReservations {}

pub(crate) async fn read_reservations(store: &Store, volume: VolumeId) -> Result<Reservations, cairn_service::Error> {
    Ok(store
        .get::<StoredReservations>(&reservations_key(volume))
        .await?
        .map(|stored| stored.value.0)
        .unwrap_or_default())
}

pub(crate) fn holder_key(volume: VolumeId) -> String {
    format!("{HOLDERS}{}", volume.0)
}

/// The outcome of a command, or none when the lease was lost and the outcome is unknown.
pub(crate) type Attempt = Option<Result<Output, UnitError>>;

/// Every command in progress holds the batch in which it began, and every batch holds the next one. So a batch is
/// dropped when all commands that began in it or before it have ended.
#[derive(Default)]
struct InFlight(Cell<Option<(oneshot::Sender<()>, Rc<InFlight>)>>);

/// What the holder tells the path of its own gateway.
pub(crate) trait HolderEvents {
    fn attention(&self, nexus: Nexus, attention: Attention);
    fn lost(&self);
}

pub(crate) struct Holder {
    gateway: Rc<Shared>,
    events: Rc<dyn HolderEvents>,
    id: VolumeId,
    /// The revision of the holder's record.
    term: u64,
    volume: Attachment,
    reservations: RefCell<Reservations>,
    /// Held during a reservation command.
    reserving: futures::lock::Mutex<()>,
    in_flight: RefCell<Rc<InFlight>>,
    /// The latest generation and link of each gateway that has attached in this term.
    forwarders: RefCell<BTreeMap<GuestId, (u64, LinkId)>>,
    guest_load: GuestLoad,
    migratable: Option<Rc<Migratable>>,
    /// Set while a migratable volume may cache writes.
    cache_baseline: Cell<Option<Baseline>>,
    /// The number of writes that began without FUA, and how many of them this holder itself has flushed.
    cached_count: Cell<u64>,
    flushed_count: Cell<u64>,
    /// A flush of this gateway's own was told that writes may be lost; the next flush of an initiator fails for it.
    has_lost_writes: Cell<bool>,
    is_serving: Cell<bool>,
}

impl Holder {
    pub fn new(
        gateway: Rc<Shared>,
        events: Rc<dyn HolderEvents>,
        id: VolumeId,
        term: u64,
        volume: Attachment,
        reservations: Reservations,
        migratable: Option<Rc<Migratable>>,
    ) -> Rc<Self> {
        let has_replayed_writes = volume.has_unflushed_writes();
        Rc::new(Self {
            gateway,
            events,
            id,
            term,
            volume,
            reservations: RefCell::new(reservations),
            reserving: futures::lock::Mutex::new(()),
            in_flight: RefCell::default(),
            forwarders: RefCell::default(),
            guest_load: GuestLoad::default(),
            migratable,
            cache_baseline: Cell::new(None),
            cached_count: Cell::new(u64::from(has_replayed_writes)),
            flushed_count: Cell::new(0),
            has_lost_writes: Cell::new(false),
            is_serving: Cell::new(true),
        })
    }

    pub fn is_serving(&self) -> bool {
        self.is_serving.get() && !self.volume.is_lost()
    }

    /// True when another gateway would serve the volume if this one did not.
    pub fn has_successor(&self) -> bool {
        if self.migratable.is_some() {
            return self.has_linked_forwarder();
        }
        self.gateway.has_other_paths() || !self.forwarders.borrow().is_empty()
    }

    fn has_linked_forwarder(&self) -> bool {
        self.forwarders.borrow().values().any(|(_, link)| self.gateway.is_open(*link))
    }

    /// Turns the cache of a migratable volume on or off. Returns true if [`Holder::flush_if_shared`] has work.
    pub fn update_cache(&self) -> bool {
        if self.migratable.as_ref().is_none_or(|migratable| migratable.turns.is_none()) {
            return false;
        }
        // The gateways of a peer do not forward to this one, and epochs change with each snapshot.
        let is_alone = self.volume.is_open_here() && !self.has_linked_forwarder();
        let baseline = self.volume.baseline();
        self.cache_baseline.set(baseline.filter(|_| is_alone));
        self.is_dirty() && self.writes_through()
    }

    fn is_dirty(&self) -> bool {
        self.flushed_count.get() < self.cached_count.get()
    }

    /// A successor must know of cached writes before the first is acknowledged.
    fn announce_caching(&self) {
        let Some(migratable) = &self.migratable else { return };
        if let Some(baseline) = self.cache_baseline.get()
            && migratable.unflushed_since() != Some(baseline)
            && let Err(error) = migratable.begin_caching(baseline)
        {
            tracing::warn!("{}: writes are not cached, because that cannot be recorded: {error}", self.id);
            self.cache_baseline.set(None);
        }
    }

    fn give_up(&self) {
        self.is_serving.set(false);
        self.events.lost();
    }

    /// Waits until the commands that have begun by now have ended.
    async fn drain(&self) {
        let (sender, drained) = oneshot::channel();
        let next = Rc::<InFlight>::default();
        self.in_flight.replace(Rc::clone(&next)).0.set(Some((sender, next)));
        let _ = drained.await;
    }

    /// A successor cannot know what this holder left unflushed, so where there may be one nothing is left unflushed.
    fn writes_through(&self) -> bool {
        if self.migratable.is_some() {
            return self.cache_baseline.get().is_none();
        }
        self.gateway.is_multipath() || !self.forwarders.borrow().is_empty()
    }

    pub fn baseline(&self) -> Option<Baseline> {
        self.volume.baseline()
    }

    /// Reads from the volume, whatever the reservations say.
    pub fn probe(&self, op: BlockOp, done: cairn_env::block::BlockDone) {
        self.volume.submit(op, done);
    }

    /// Makes the volume accept I/O up to a new size.
    pub async fn follow_size(&self, size: u64) {
        if self.volume.size() != size {
            let _ = self.volume.refresh().await;
        }
    }

    /// Flushes what was written while this gateway was the only one.
    pub async fn flush_if_shared(&self) -> Result<(), BlockError> {
        if !self.is_dirty() || !self.writes_through() {
            return Ok(());
        }
        let covered = self.cached_count.get();
        self.drain().await;
        match (self.volume.run(BlockOp::Flush).await, &self.migratable) {
            (Err(BlockError::LostWrites), None) => self.has_lost_writes.set(true),
            // The next flush may come from the other host, so the error might never reach the guest.
            (Err(BlockError::LostWrites), Some(migratable)) => {
                migratable.fail(BlockError::LostWrites.to_string());
                self.give_up();
                return Err(BlockError::LostWrites);
            }
            (flushed, _) => drop(flushed?),
        }
        self.flushed_count.set(self.flushed_count.get().max(covered));
        if let Some(migratable) = self.migratable.as_ref().filter(|_| self.is_serving() && !self.is_dirty()) {
            migratable.note_flushed();
        }
        Ok(())
    }

    pub fn run(self: &Rc<Self>, nexus: &Nexus, action: Action, done: impl FnOnce(Attempt) + 'static) {
        match action {
            Action::Block(op) if !self.reservations.borrow().allows(nexus, is_write(&op)) => {
                done(Some(Err(Refusal::Conflict.into())));
            }
            Action::Block(BlockOp::Flush) if self.has_lost_writes.take() => {
                done(Some(Err(BlockError::LostWrites.into())))
            }
            Action::Block(op) => self.submit(op, done),
            Action::ReadReservations => {
                let state = self.reservations.borrow().clone();
                done(Some(Ok(Output::Reservations(state))));
            }
            Action::Reserve(command) => {
                let holder = Rc::clone(self);
                let nexus = nexus.clone();
                cairn_env_real::runtime::spawn(async move { done(holder.reserve(&nexus, command).await) });
            }
        }
    }

    fn submit(self: &Rc<Self>, mut op: BlockOp, done: impl FnOnce(Attempt) + 'static) {
        let is_change = is_write(&op) && !matches!(op, BlockOp::Flush);
        if is_change {
            self.announce_caching();
        }
        let writes_through = self.writes_through();
        // A discard has no FUA flag.
        let needs_flush = writes_through && matches!(op, BlockOp::Discard { .. });
        if let BlockOp::Write { fua, .. } | BlockOp::WriteZeroes { fua, .. } | BlockOp::CompareAndWrite { fua, .. } =
            &mut op
        {
            *fua |= writes_through;
        }
        if is_change && !writes_through {
            self.cached_count.set(self.cached_count.get() + 1);
        }
        let holder = Rc::clone(self);
        let batch = Rc::clone(&self.in_flight.borrow());
        let finish = move |result: BlockResult| {
            let attempt = match result {
                Err(BlockError::Fenced | BlockError::Closed) => None,
                result => Some(result.map(Output::Block).map_err(Into::into)),
            };
            if attempt.is_none() {
                holder.give_up();
            }
            done(attempt);
            drop(batch);
        };
        if !needs_flush {
            return self.volume.submit(op, Box::new(finish));
        }
        let volume = self.volume.clone();
        let flush = move |result: BlockResult| match result {
            Ok(_) => volume.submit(BlockOp::Flush, Box::new(finish)),
            failed => finish(failed),
        };
        self.volume.submit(op, Box::new(flush));
    }

    async fn reserve(&self, nexus: &Nexus, command: Command) -> Attempt {
        let _reserving = self.reserving.lock().await;
        if !self.is_serving() {
            return None;
        }
        let before = self.reservations.borrow().clone();
        let mut state = before.clone();
        let attentions = match state.apply(nexus, command) {
            Ok(attentions) => attentions,
            Err(refusal) => return Some(Err(refusal.into())),
        };
        if state != before {
            let key = reservations_key(self.id);
            let mut batch = Batch::new().expect(holder_key(self.id), self.term);
            if adds_persistent_state(&before, &state) {
                match self.gateway.is_primary(self.id).await {
                    Ok(None) => batch = batch.expect(Keys::of(self.id).mirrored, 0),
                    Ok(Some(_)) => return Some(Err(Refusal::Mirrored.into())),
                    Err(error) => return Some(Err(UnitError::Unavailable(error.to_string()))),
                }
            }
            let is_empty = state.registrations.is_empty() && state.legacy_holder.is_none();
            let batch = if is_empty { batch.delete(key) } else { batch.put(key, &StoredReservations(state.clone())) };
            if self.gateway.store.commit(batch).await.is_err() {
                // It may have been stored. The next holder, perhaps this gateway, reads what is there.
                self.give_up();
                return None;
            }
            let replaced = self.reservations.replace(state.clone());
            assert_eq!(replaced, before, "rule 5: two reservation commands overlap");
            self.drain().await;
        }
        for (nexus, attention) in attentions {
            for (_, link) in self.forwarders.borrow().values() {
                self.reply(*link, 0, ForwardAnswer::Attention(nexus.clone(), attention), Buf::default());
            }
            self.events.attention(nexus, attention);
        }
        Some(Ok(Output::Reservations(state)))
    }

    fn reply(&self, link: LinkId, id: u64, answer: ForwardAnswer, payload: Buf) {
        self.gateway.links.send(link, id, &ForwardReply { now_ns: monotonic(), answer }, payload);
    }

    /// Admits the link of another gateway in place of its earlier one. False when the link is to be closed.
    pub fn attach(self: &Rc<Self>, link: LinkId, term: u64, gateway: u64, generation: u64) -> bool {
        let key = self.gateway.links.limited_key(link);
        if key.is_some_and(|key| !self.make_room_for(key)) {
            return false;
        }
        let earlier = self.forwarders.borrow().get(&(key, gateway)).copied();
        if term != self.term || !self.is_serving() || earlier.is_some_and(|(latest, _)| latest >= generation) {
            return false;
        }
        if let Some((_, link)) = earlier {
            self.gateway.close(link);
        }
        self.forwarders.borrow_mut().insert((key, gateway), (generation, link));
        self.cache_baseline.set(None);
        let holder = Rc::clone(self);
        cairn_env_real::runtime::spawn(async move {
            match holder.flush_if_shared().await {
                Ok(()) => holder.reply(link, 0, ForwardAnswer::Attached, Buf::default()),
                Err(_) => holder.gateway.close(link),
            }
        });
        true
    }

    fn make_room_for(&self, key: HostKey) -> bool {
        let mut forwarders = self.forwarders.borrow_mut();
        let mut own = forwarders.range((Some(key), 0)..=(Some(key), u64::MAX));
        if own.clone().count() < GATEWAYS_OF_KEY_MAX {
            return true;
        }
        let gone = own.find(|(_, (_, link))| !self.gateway.is_open(*link)).map(|(id, _)| *id);
        gone.is_some_and(|id| forwarders.remove(&id).is_some())
    }

    /// Closes the links of hosts that have lost their right. An idle one would keep the write cache off.
    pub fn close_revoked_links(&self) {
        for (_, link) in self.forwarders.borrow().values() {
            if self.gateway.is_open(*link) && self.gateway.links.known_right(*link, self.id).is_none() {
                self.gateway.close(*link);
            }
        }
    }

    /// Handles a frame of an attached link. False when the link is to be closed.
    pub fn receive(self: &Rc<Self>, link: LinkId, frame: Frame) -> bool {
        let Some(right) = self.gateway.links.known_right(link, self.id) else { return false };
        let (nexus, sent_at, action, checksum) = match cairn_wire::decode("forwarded command", &frame.prefix) {
            Ok(ForwardRequest::Run { nexus, sent_ns, action, checksum }) => (nexus, sent_ns, action, checksum),
            Ok(ForwardRequest::Ping) => {
                self.reply(link, 0, ForwardAnswer::Pong, Buf::default());
                return true;
            }
            Ok(ForwardRequest::Attach { .. }) | Err(_) => return false,
        };
        if nexus.initiator.len() > INITIATOR_SIZE_MAX {
            return false;
        }
        if !self.is_serving() {
            // The link is closed once the commands in progress are answered, and this one goes to the next holder.
            return true;
        }
        let is_late = monotonic().saturating_since(sent_at) > TRANSIT_MAX;
        let Some(action) = ForwardRequest::action(action, frame.payload, checksum) else { return false };
        if is_late && !planted!("holder_runs_late_commands") {
            return false;
        }
        assert!(self.writes_through(), "rule 2: a holder caches writes while a gateway forwards to it");
        let id = frame.id;
        if right < Right::Use
            && let Some(answer) = answer_for_reader(&action)
            && !planted!("forwarder_lets_readers_write")
        {
            self.reply(link, id, answer, Buf::default());
            return true;
        }
        let key = self.gateway.links.limited_key(link);
        let size = action.size() + frame.prefix.len();
        if key.is_some_and(|key| !self.guest_load.begin(key, size)) {
            return false;
        }
        if let Some(turns) = self.migratable.as_ref().and_then(|it| it.turns.as_ref()).filter(|_| action.changes()) {
            turns.note_foreign_write();
        }
        let holder = Rc::clone(self);
        self.run(&nexus, action, move |attempt| {
            if let Some(key) = key {
                holder.guest_load.end(key, size);
            }
            if let Some((answer, pieces)) = attempt.map(ForwardAnswer::encode) {
                let (answer, payload) = answer.seal(&pieces);
                holder.reply(link, id, answer, payload);
            }
        });
        true
    }

    /// Ends the commands in progress, flushes, gives the lease back and closes the links.
    pub async fn resign(&self) {
        self.is_serving.set(false);
        drop(self.reserving.lock().await);
        self.drain().await;
        if let Err(error) = self.volume.close().await {
            tracing::warn!("{}: {error}", self.id);
        }
        if let Some(migratable) = &self.migratable
            && (!self.volume.has_unflushed_writes() || planted!("migratable_drops_unflushed_writes"))
        {
            migratable.note_flushed();
        }
        self.forwarders.take().into_values().for_each(|(_, link)| self.gateway.close(link));
    }
}

/// What a mirror has from an earlier release can still be preempted and removed.
fn adds_persistent_state(before: &Reservations, after: &Reservations) -> bool {
    after.registrations.len() > before.registrations.len()
}

/// None for a command that a reader may run. Its flush must not take the news of lost writes from the writer.
fn answer_for_reader(action: &Action) -> Option<ForwardAnswer> {
    if action.changes() {
        return Some(ForwardAnswer::Failed(ForwardError::ReadOnly));
    }
    matches!(action, Action::Block(BlockOp::Flush)).then_some(ForwardAnswer::Done)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_reservations_of_version_1_are_read() {
        let nexus = r#"{"initiator":"iqn.2026-01.example:a,i,0x00023d000001","port":1}"#;
        let json = format!(
            r#"{{"generation":3,"registrations":[{{"nexus":{nexus},"key":7}}],
                "reservation":{{"kind":"WriteExclusive","holder":{nexus}}},"legacy_holder":null}}"#
        );
        let state: Reservations = serde_json::from_str(&json).unwrap();
        let holder = serde_json::from_str(nexus).unwrap();
        let other = Nexus { initiator: "b".into(), port: 1 };
        assert_eq!([state.allows(&holder, true), state.allows(&other, true)], [true, false]);
    }
}
