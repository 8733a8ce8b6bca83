//! Keeps a guest that was away from a migratable volume that another host has written to meanwhile. Design:
//! `docs/design/guests.md`, "Turns".
//!
//! A host takes the turn before it writes. One that sees the turn pass within its session has let its guest migrate.
//! One that finds it out under a later session has stalled or died, and its guest may run a second time.
//! So may the guest of one that finds a visit: another host has read the disk, and will write by what it has read.

use crate::holder::holder_key;
use crate::message::Action;
use crate::path::Path;
use crate::roles::{HolderRecord, failed, give_up};
use cairn_access::{Attachment, Baseline};
use cairn_env_real::clock::monotonic;
use cairn_records::locks::Mark;
use cairn_records::turns::{Turn, Visit, Watch, random_id, turn_key, writing_key};
use cairn_service::{Batch, Error};
use cairn_stdx::planted;
use cairn_types::{ClientId, Instant};
use cairn_wire::mds::{MdsError, SESSION_TERM};
use std::cell::Cell;

const OVERTAKEN: &str = "another host may have used the volume while this one was away";

/// One user's part in the turns of a volume.
pub(crate) struct Turns {
    user: u64,
    /// None until the user has first reached the volume.
    watch: Cell<Option<Watch>>,
    /// The session under which the guest was found to be current.
    admitted: Cell<Option<ClientId>>,
    has_turn: Cell<bool>,
    /// The turn during which this user has last recorded a visit.
    visited: Cell<Option<u64>>,
    /// The revision of the ephemeral key, when this user has written it.
    mark: Cell<u64>,
    latest: Cell<Option<State>>,
    is_due: Cell<bool>,
}

/// The turns of a volume, as the metadata have them.
#[derive(Clone, Copy)]
pub(crate) struct State {
    turn: Turn,
    revision: u64,
    /// The revision of the ephemeral key, or zero.
    mark: u64,
    pub baseline: Baseline,
}

/// The lease of a path, and the continuity that the volume had before.
#[derive(Clone, Copy)]
pub(crate) struct Lease<'a> {
    pub volume: &'a Attachment,
    pub follows: Option<Baseline>,
}

fn continues(old: Option<Baseline>, new: Option<Baseline>) -> bool {
    old.zip(new).is_some_and(|(old, new)| old.is_continued_by(new, false) == Some(true))
}

impl State {
    async fn read(path: &Path) -> Result<Self, Error> {
        let gateway = &path.gateway;
        // In this order, a missing mark shows that the turn which was read has ended.
        let stored = gateway.store.get::<Turn>(&turn_key(path.volume)).await?;
        let mark = gateway.store.get::<Mark>(&writing_key(path.volume)).await?.map_or(0, |mark| mark.revision);
        let baseline = gateway.site.baseline(path.volume).await.map_err(|error| failed(error.to_string()))?;
        let (turn, revision) = stored.map(|stored| (stored.value, stored.revision)).unwrap_or_default();
        Ok(Self { turn, revision, mark, baseline })
    }

    /// False if a client that takes no turns has opened the volume since, or its data is in another cluster.
    fn is_complete(&self) -> bool {
        continues(self.turn.baseline, Some(self.baseline))
    }

    /// True if no other host can write without changing this state.
    fn is_settled_for(&self, user: u64) -> bool {
        self.is_complete() && (self.mark == 0 || self.turn.writer == Some(user))
    }

    /// True if nobody else has written, or has begun to read, since `watch`.
    fn continues(&self, watch: &Watch, now: Instant) -> bool {
        let is_unseen = |visit: Visit| visit.user != watch.user && Some(visit.id) != watch.visit;
        if watch.turn.is_some() && self.turn.visit.is_some_and(is_unseen) && !planted!("visit_is_overlooked") {
            return false;
        }
        if self.is_complete() && self.turn.writer == Some(watch.user) {
            return true;
        }
        let is_same_writer = continues(watch.baseline, Some(self.baseline));
        let is_unchanged = match watch.turn {
            None => is_same_writer,
            Some(_) if planted!("turn_of_a_forwarder_is_overlooked") => is_same_writer,
            Some(turn) => turn == self.turn.id && (is_same_writer || self.is_complete()),
        };
        is_unchanged && watch.baseline.is_some() && watch.expires_ns.is_none_or(|expires| now < expires)
    }
}

impl Turns {
    pub fn new(watch: Option<Watch>) -> Self {
        Self {
            user: watch.map_or_else(random_id, |watch| watch.user),
            watch: Cell::new(watch),
            admitted: Cell::new(None),
            has_turn: Cell::new(false),
            visited: Cell::new(None),
            mark: Cell::new(0),
            latest: Cell::new(None),
            is_due: Cell::new(true),
        }
    }

    pub fn watch(&self) -> Option<Watch> {
        self.watch.get()
    }

    pub fn is_admitted(&self, session: Option<ClientId>) -> bool {
        session.is_some() && self.admitted.get() == session
    }

    /// True if a command must wait for [`Turns::follow`].
    pub fn holds_back(&self, action: &Action, session: Option<ClientId>) -> bool {
        !self.is_admitted(session)
            || (action.changes() && !self.has_turn.get())
            || (action.reads() && self.must_record_visit())
    }

    fn must_record_visit(&self) -> bool {
        let turn = self.latest.get().map(|state| state.turn);
        turn.is_some_and(|turn| turn.writer != Some(self.user) && self.visited.get() != Some(turn.id))
    }

    pub fn is_due(&self) -> bool {
        self.is_due.get()
    }

    /// The turns may have changed, or a command waits for them.
    pub fn note_news(&self) {
        self.is_due.set(true);
    }

    /// A holder learns this sooner from its forwarders than from the metadata servers.
    pub fn note_foreign_write(&self) {
        self.has_turn.set(false);
    }

    /// The session of a holder that is silent for this long is contested. A forwarder's is not, so it looks itself.
    pub fn note_lapse(&self) {
        if self.has_turn.get() && self.latest.get().is_some_and(|state| state.is_complete()) {
            self.admitted.set(None);
        }
    }

    /// A holder's baseline changes with a move of its volume.
    pub fn note_baseline(&self, baseline: Option<Baseline>) {
        if self.latest.get().is_some_and(|state| state.turn.baseline != baseline) {
            self.note_news();
        }
    }

    /// Reads the turns, and ends the path for good if its guest is stale. `term` is that of the volume's holder.
    pub async fn check(&self, path: &Path, term: u64) -> Result<State, Error> {
        let state = State::read(path).await?;
        let is_admitted = self.is_admitted(path.guarded_session.get()) || planted!("expired_guest_goes_on");
        if is_admitted || self.watch().is_none_or(|watch| state.continues(&watch, monotonic())) {
            return Ok(state);
        }
        // A new holder raises the continuity before it records that.
        let holder = path.gateway.store.get::<HolderRecord>(&holder_key(path.volume)).await?;
        if holder.is_none_or(|holder| holder.revision != term) {
            return Err(failed("its holder has changed".to_owned()));
        }
        Err(give_up(path, OVERTAKEN))
    }

    fn admit(&self, path: &Path) -> Result<(), Error> {
        if !path.may_forward() {
            return Err(failed("this gateway has lost the metadata servers".to_owned()));
        }
        if self.admitted.replace(path.guarded_session.get()) != path.guarded_session.get() {
            self.has_turn.set(false);
        }
        Ok(())
    }

    /// Begins a term as the holder, which has opened the volume as it was in `checked`.
    pub async fn hold(&self, path: &Path, term: u64, volume: &Attachment, checked: State) -> Result<(), Error> {
        self.admit(path)?;
        let follows = volume.baseline();
        // An earlier holder may have unflushed writes, and must not repeat them after ours.
        if follows.is_some() && !(checked.is_complete() && checked.turn.holder == self.user) {
            volume.begin_as_new_writer().await.map_err(|error| failed(error.to_string()))?;
            let is_current =
                |watch: &Watch| checked.continues(watch, monotonic()) && watch.turn == Some(checked.turn.id);
            if let Some(watch) = self.watch().filter(is_current) {
                self.watch.set(Some(Watch { baseline: volume.baseline(), ..watch }));
            }
        }
        self.follow(path, term, Some(Lease { volume, follows })).await
    }

    /// Admits the guest, takes the turn if a write waits for it, and notes what it has seen.
    pub async fn follow(&self, path: &Path, term: u64, lease: Option<Lease<'_>>) -> Result<(), Error> {
        loop {
            self.is_due.set(false);
            match self.try_follow(path, term, lease).await {
                Err(Error::Conflict { .. }) => {}
                outcome => return outcome.inspect_err(|_| self.note_news()),
            }
        }
    }

    async fn try_follow(&self, path: &Path, term: u64, lease: Option<Lease<'_>>) -> Result<(), Error> {
        let mut state = self.check(path, term).await?;
        self.admit(path)?;
        if let Some(lease) = lease {
            state = self.record_lease(path, state, lease).await?;
        }
        if state.turn.writer != Some(self.user) || state.mark != self.mark.get() {
            self.has_turn.set(false);
        }
        self.remember(state);
        if !self.has_turn.get() && path.has_waiting(Action::changes) {
            self.take(path, state).await?;
        } else if self.must_record_visit() && path.has_waiting(Action::reads) {
            self.record_visit(path, state).await?;
        }
        Ok(())
    }

    async fn record_visit(&self, path: &Path, state: State) -> Result<(), Error> {
        let key = turn_key(path.volume);
        let turn = Turn { visit: Some(Visit { id: random_id(), user: self.user }), ..state.turn };
        match path.gateway.store.commit(Batch::new().expect(&key, state.revision).put(key, &turn)).await {
            Ok(revision) => self.remember(State { turn, revision, ..state }),
            // This host may only read, so it is nobody's successor.
            Err(error) if matches!(error.mds(), Some(MdsError::Refused(_))) => {}
            Err(error) => return Err(error),
        }
        self.visited.set(Some(turn.id));
        Ok(())
    }

    async fn record_lease(&self, path: &Path, state: State, lease: Lease<'_>) -> Result<State, Error> {
        let baseline = lease.volume.baseline();
        let mut turn = Turn { holder: self.user, baseline, ..state.turn };
        if turn == state.turn {
            return Ok(state);
        }
        let key = turn_key(path.volume);
        let mut batch = Batch::new().expect(&key, state.revision);
        let mut mark = state.mark;
        if ![lease.follows, baseline].into_iter().any(|own| continues(state.turn.baseline, own)) {
            turn.id = random_id();
            turn.writer = None;
            batch = batch.delete(writing_key(path.volume));
            mark = 0;
        }
        let revision = path.gateway.store.commit(batch.put(key, &turn)).await?;
        Ok(State { turn, revision, mark, ..state })
    }

    async fn take(&self, path: &Path, before: State) -> Result<(), Error> {
        let key = turn_key(path.volume);
        let turn = Turn { id: random_id(), writer: Some(self.user), ..before.turn };
        let batch = Batch::new().expect(&key, before.revision).put(key, &turn);
        let taken = path.gateway.store.commit(batch.put_ephemeral(writing_key(path.volume), &Mark {})).await;
        if !self.is_admitted(path.gateway.site.local.client.session()) && !before.is_settled_for(self.user) {
            // The turn may be recorded by now, and would vouch for the time in which its last writer went on.
            return Err(give_up(path, OVERTAKEN));
        }
        match taken {
            Ok(revision) => {
                self.mark.set(revision);
                self.remember(State { turn, revision, mark: revision, ..before });
            }
            // This host may only read, and the holder refuses its writes.
            Err(error) if matches!(error.mds(), Some(MdsError::Refused(_))) => {}
            Err(error) => return Err(error),
        }
        self.has_turn.set(true);
        Ok(())
    }

    fn remember(&self, state: State) {
        let is_settled = state.is_settled_for(self.user) || planted!("turn_under_way_counts_as_ended");
        let baseline = is_settled.then_some(state.baseline);
        let visit = state.turn.visit.map(|visit| visit.id);
        self.watch.set(Some(Watch { user: self.user, turn: Some(state.turn.id), visit, baseline, expires_ns: None }));
        self.latest.set(Some(state));
    }

    /// Ends this user's turn, when its path is closed.
    pub fn leave(&self, path: &Path) {
        let Some((watch, state)) = self.watch().zip(self.latest.get()) else { return };
        if watch.baseline.is_none() && self.is_admitted(path.guarded_session.get()) && path.may_forward() {
            let expires_ns = Some(monotonic() + SESSION_TERM);
            self.watch.set(Some(Watch { baseline: Some(state.baseline), expires_ns, ..watch }));
        }
        if self.mark.get() != 0 {
            let key = writing_key(path.volume);
            let batch = Batch::new().expect(&key, self.mark.get()).delete(key);
            let store = path.gateway.store.clone();
            // After a failure the mark goes with the session.
            cairn_env_real::runtime::spawn(async move { drop(store.commit(batch).await) });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_types::ClusterId;
    use cairn_wire::mds::layers::Continuity;

    const OWN: u64 = 1;
    const OTHER: u64 = 2;

    fn baseline(writer: u64) -> Baseline {
        Baseline::Recorded(ClusterId::default(), Continuity { writer, content: writer })
    }

    fn state(id: u64, writer: u64, recorded: u64, present: u64) -> State {
        let turn = Turn { id, writer: Some(writer), holder: OTHER, baseline: Some(baseline(recorded)), visit: None };
        State { turn, revision: 1, mark: 0, baseline: baseline(present) }
    }

    #[test]
    fn a_guest_goes_on_after_another_holder_but_not_after_another_writer() {
        let watch = Watch { user: OWN, turn: Some(10), visit: None, baseline: Some(baseline(5)), expires_ns: None };
        let goes_on = |state: State| state.continues(&watch, Instant(0));
        assert!(goes_on(state(10, OTHER, 6, 6)), "another host has only taken the lease");
        assert!(goes_on(state(11, OWN, 6, 6)), "the server died before it stored its own turn");
        assert!(!goes_on(state(11, OTHER, 5, 5)), "another host has taken the turn");
        assert!(!goes_on(state(10, OWN, 5, 6)), "a client that takes no turns has opened the volume");
        let mut visited = state(10, OWN, 6, 6);
        visited.turn.visit = Some(Visit { id: 7, user: OTHER });
        assert!(!goes_on(visited), "a guest boots on another host");
        assert!(visited.continues(&Watch { visit: Some(7), ..watch }, Instant(0)), "a migration had begun before");
    }

    #[test]
    fn beside_a_writer_only_a_prompt_restart_goes_on() {
        let stalled = Watch { user: OWN, turn: Some(10), visit: None, baseline: None, expires_ns: None };
        let stopped = Watch { baseline: Some(baseline(5)), expires_ns: Some(Instant(100)), ..stalled };
        let now = state(10, OTHER, 5, 5);
        assert!(!now.continues(&stalled, Instant(0)));
        assert!(now.continues(&stopped, Instant(99)) && !now.continues(&stopped, Instant(100)));
    }
}
