//! The path from one gateway to one volume: commands wait here until they can be carried out or forwarded.

use crate::forwarder::{Forwarder, LinkFailure};
use crate::gateway::Shared;
use crate::holder::{Holder, HolderEvents, TRANSIT_MAX, read_reservations};
use crate::host_fence::FENCED;
use crate::message::Action;
use crate::pending::{ID_STEP, Pending, Waiter};
use crate::reach::{Prober, Reach};
use crate::reservations::{Attention, Command, Reservations};
use crate::turns::Turns;
use crate::unit::Watchers;
use crate::{Abort, Migratable, Nexus, Notice, Unit, UnitDone, UnitError, Watcher};
use cairn_env::block::{BlockError, BlockOp};
use cairn_env_real::clock::monotonic;
use cairn_types::{ClientId, Duration, Instant, VolumeId};
use cairn_wire::NetEvent;
use cairn_wire::frame::FRAME_PAYLOAD_MAX;
use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::LocalBoxFuture;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use tokio::sync::Notify;

#[derive(Clone)]
pub(crate) enum Route {
    Local(Rc<Holder>),
    Remote(Rc<Forwarder>),
}

pub(crate) struct Path {
    pub gateway: Rc<Shared>,
    pub volume: VolumeId,
    pub identity: [u8; 16],
    pub route: RefCell<Option<Route>>,
    /// The volume is the secondary of a mirror, and has no holder in this cluster.
    pub is_standby: Cell<bool>,
    /// Why there is no route.
    pub obstacle: RefCell<String>,
    /// Wakes the task that finds the route.
    pub wake: Notify,
    /// The attachment from when this gateway last held the volume, with its unflushed writes.
    pub previous: RefCell<Option<cairn_access::Attachment>>,
    pub migratable: Option<Rc<Migratable>>,
    /// For the guests of this host: the session under which fences and guards have allowed forwarding.
    pub guarded_session: Cell<Option<ClientId>>,
    /// How often this host had been fenced when the path was opened.
    pub fence_count: u64,
    is_fenced: Cell<bool>,
    prober: Prober,
    size: Cell<u64>,
    optimized_port: Cell<Option<u16>>,
    /// The number of open units on this path.
    users: Cell<usize>,
    waiting: RefCell<BTreeMap<u64, Pending>>,
    last_id: Cell<u64>,
    /// When it last had a holder to forward to. Commands that only queue for that link do not wait for a route.
    forwarded: Cell<Instant>,
    watchers: Watchers,
}

impl Path {
    pub fn new(
        gateway: Rc<Shared>,
        volume: VolumeId,
        size: u64,
        identity: [u8; 16],
        migratable: Option<Rc<Migratable>>,
        fence_count: u64,
    ) -> Self {
        Self {
            gateway,
            volume,
            identity,
            route: RefCell::default(),
            is_standby: Cell::new(false),
            obstacle: RefCell::default(),
            wake: Notify::new(),
            previous: RefCell::default(),
            migratable,
            guarded_session: Cell::new(None),
            fence_count,
            is_fenced: Cell::new(false),
            prober: Prober::default(),
            size: Cell::new(size),
            optimized_port: Cell::new(None),
            users: Cell::new(0),
            waiting: RefCell::default(),
            last_id: Cell::new(0),
            forwarded: Cell::new(Instant(0)),
            watchers: Watchers::default(),
        }
    }

    pub fn is_wanted(&self) -> bool {
        self.users.get() > 0 && !self.gateway.is_stopping() && !self.is_failed()
    }

    pub fn is_failed(&self) -> bool {
        self.is_fenced.get() || self.migratable.as_ref().is_some_and(|migratable| migratable.is_failed())
    }

    /// Fails all commands from now on, because the guest that sends them may have been started elsewhere.
    pub fn fence(&self) {
        if self.is_fenced.replace(true) {
            return;
        }
        tracing::warn!("{}: {FENCED}", self.volume);
        if let Some(migratable) = &self.migratable {
            migratable.fail(FENCED.to_owned());
        }
        self.stop_forwarding(FENCED);
        self.fail_waiting();
        self.wake.notify_one();
    }

    /// A lease ends with its session, but a link to a holder would outlast a fence.
    pub fn may_forward(&self) -> bool {
        let client = &self.gateway.site.local.client;
        self.guarded_session.get().is_none_or(|session| client.is_served() && client.session() == Some(session))
    }

    pub fn turns(&self) -> Option<&Turns> {
        self.migratable.as_ref()?.turns.as_ref()
    }

    pub fn note_turns_changed(&self) {
        if let Some(turns) = self.turns() {
            turns.note_news();
            self.wake.notify_one();
        }
    }

    pub fn has_waiting(&self, is_wanted: fn(&Action) -> bool) -> bool {
        self.waiting.borrow().values().any(|pending| is_wanted(&pending.action))
    }

    /// False if the command must wait for the turns, which are then looked at.
    fn is_in_turn(&self, action: &Action) -> bool {
        let Some(turns) = self.turns() else { return true };
        let must_wait = turns.holds_back(action, self.gateway.site.local.client.session());
        if must_wait && !turns.is_due() {
            self.note_turns_changed();
        }
        !must_wait
    }

    pub fn set_size(&self, size: u64) {
        if self.size.replace(size) != size {
            self.watchers.tell(&Notice::Resized);
        }
    }

    pub fn set_optimized_port(&self, port: Option<u16>) {
        if self.optimized_port.replace(port) != port {
            self.watchers.tell(&Notice::PathsChanged);
        }
    }

    pub fn holder(&self) -> Option<Rc<Holder>> {
        if let Some(Route::Local(holder)) = &*self.route.borrow() { Some(Rc::clone(holder)) } else { None }
    }

    fn forwarder(&self) -> Option<Rc<Forwarder>> {
        if let Some(Route::Remote(forwarder)) = &*self.route.borrow() { Some(Rc::clone(forwarder)) } else { None }
    }

    fn add(self: &Rc<Self>, nexus: &Rc<Nexus>, action: Action, abort: Abort, waiter: Waiter) {
        self.last_id.set(self.last_id.get() + ID_STEP);
        let id = self.last_id.get();
        let nexus = Rc::clone(nexus);
        let arrived = self.gateway.now();
        let pending = Pending { id, nexus, action, abort, arrived, interrupted: None, waiter };
        if self.is_failed() {
            return self.fail(pending);
        }
        // Flushes and reservations need no space in the window, and depend on no unanswered command.
        let may_overtake = !matches!(&pending.action, Action::Block(op) if !matches!(op, BlockOp::Flush));
        let overtaking = self.forwarder().filter(|forwarder| may_overtake && forwarder.is_attached());
        let in_order = || self.open_route().filter(|_| self.waiting.borrow().is_empty());
        match overtaking.map(Route::Remote).or_else(in_order).filter(|_| self.is_in_turn(&pending.action)) {
            Some(route) => {
                self.start(route, pending, arrived);
                self.start_waiting();
            }
            None => drop(self.waiting.borrow_mut().insert(id, pending)),
        }
    }

    fn open_route(&self) -> Option<Route> {
        self.route.borrow().clone().filter(|route| match route {
            Route::Local(holder) => holder.is_serving(),
            Route::Remote(forwarder) => forwarder.has_room() && self.may_forward(),
        })
    }

    /// Starts waiting commands, in order, as far as the route takes them.
    pub fn start_waiting(self: &Rc<Self>) {
        while !self.waiting.borrow().is_empty() {
            let now = monotonic();
            let Some(route) = self.open_route() else { return };
            let mut waiting = self.waiting.borrow_mut();
            let Some(first) = waiting.first_entry().filter(|first| self.is_in_turn(&first.get().action)) else {
                return;
            };
            let pending = first.remove();
            drop(waiting);
            self.start(route, pending, now);
        }
    }

    /// With an open route no earlier attempt can still begin: its link is replaced, or its holder fenced.
    fn start(self: &Rc<Self>, route: Route, mut pending: Pending, allowed: Instant) {
        if let Some(error) = self.reason_to_drop(&pending) {
            return pending.finish(Err(error));
        }
        assert!(pending.interrupted.is_none() || pending.action.is_repeatable(), "rule 3: a command runs twice");
        match route {
            Route::Remote(forwarder) => {
                let is_within = pending.is_within(self.size.get());
                let size_max = if is_within { forwarder.piece_size(&pending.action) } else { usize::MAX };
                let (piece, rest) = pending.split(size_max);
                self.waiting.borrow_mut().extend(rest.map(|rest| (rest.id, rest)));
                forwarder.send(piece, allowed);
            }
            Route::Local(holder) => {
                let path = Rc::clone(self);
                let nexus = Rc::clone(&pending.nexus);
                holder.run(&nexus, pending.action.clone(), move |attempt| match attempt {
                    Some(outcome) => pending.finish(outcome),
                    None => {
                        pending.interrupted = Some(path.gateway.now());
                        path.waiting.borrow_mut().insert(pending.id, pending);
                    }
                });
            }
        }
    }

    fn reason_to_drop(&self, pending: &Pending) -> Option<UnitError> {
        let unavailable = |why: &str| Some(UnitError::Unavailable(why.to_owned()));
        if pending.abort.is_aborted() {
            Some(UnitError::Aborted)
        } else if pending.interrupted.is_some() && !pending.action.is_repeatable() {
            unavailable("a failover interrupted the command, and its outcome is unknown")
        } else if pending.action.changes() && self.gateway.may_be_superseded(pending.arrived) {
            unavailable("this gateway was paused or cut off while the command waited")
        } else {
            None
        }
    }

    /// An event of a link that this path opened.
    pub fn link_event(self: &Rc<Self>, event: NetEvent) {
        let Some(forwarder) = self.forwarder().filter(|forwarder| forwarder.link == event.link()) else { return };
        let was_attached = forwarder.is_attached();
        let handled = forwarder.handle(event);
        if !was_attached && forwarder.is_attached() {
            self.note_turns_changed();
        }
        match handled {
            Ok(Some((nexus, attention))) => self.attention(nexus, attention),
            Ok(None) => self.start_waiting(),
            Err(failure) => self.stop_forwarding(&failure.to_string()),
        }
    }

    pub fn stop_forwarding(&self, why: &str) {
        let Some(forwarder) = self.forwarder() else { return };
        self.route.take();
        self.obstacle.replace(format!("the link to the gateway that holds it failed: {why}"));
        let mut unanswered = forwarder.close();
        let now = self.gateway.now();
        unanswered.values_mut().for_each(|pending| pending.interrupted = Some(now));
        self.waiting.borrow_mut().append(&mut unanswered);
        self.wake.notify_one();
    }

    /// Drops the link to an unresponsive holder, and fails the commands that were aborted or have timed out.
    pub fn tick(self: &Rc<Self>, now: Instant) {
        self.tick_turns();
        if self.forwarder().is_some_and(|forwarder| !forwarder.is_alive(now)) {
            self.stop_forwarding("it does not answer");
        } else if self.forwarder().is_some_and(|forwarder| forwarder.is_attached() && !forwarder.may_hold()) {
            self.stop_forwarding(&LinkFailure::NoRight.to_string());
        } else if !self.may_forward() && self.forwarder().is_some() {
            self.stop_forwarding("this gateway has lost the metadata servers");
        } else if self.forwarder().is_some_and(|forwarder| forwarder.is_overdue(now)) {
            self.wake.notify_one();
        }
        if self.guarded_session.get().is_some() {
            self.start_waiting();
        }
        if let Some(holder) = self.holder() {
            holder.close_revoked_links();
        }
        if self.holder().is_some_and(|holder| holder.update_cache()) {
            self.wake.notify_one();
        }
        // Other initiators time a command out by themselves, and must get its error before that.
        if self.gateway.protocol == "nbd" && self.forwarder().is_some_and(|forwarder| forwarder.is_attached()) {
            self.forwarded.set(now);
        }
        self.report_progress();
        let client = &self.gateway.site.local.client;
        let before = self.prober.reach.get();
        let is_served = client.is_served() && !client.is_isolated();
        if let Some(read) = self.prober.tick(now, is_served, self.gateway.may_turn_initiators_away()) {
            self.probe(read);
        }
        if self.prober.reach.get() != before {
            self.watchers.tell(&Notice::PathsChanged);
        }
        self.expire(now, if self.is_reachable() { self.gateway.wait_max } else { Duration::ZERO });
    }

    fn tick_turns(&self) {
        let Some(turns) = self.turns() else { return };
        match self.holder() {
            Some(holder) => turns.note_baseline(holder.baseline()),
            None if !self.may_forward() => turns.note_lapse(),
            None => {}
        }
        if turns.is_due() && self.route.borrow().is_some() {
            self.wake.notify_one();
        }
    }

    /// The client knows only of the commands that this gateway carries out itself.
    fn report_progress(&self) {
        let client = &self.gateway.site.local.client;
        let forwarder = self.forwarder();
        let was_answered = forwarder.as_ref().is_some_and(|forwarder| forwarder.take_answered());
        let has_commands = !self.waiting.borrow().is_empty() || forwarder.is_some_and(|forwarder| !forwarder.is_idle());
        if was_answered || self.holder().is_some() || self.is_standby.get() {
            client.note_forwarding_works(self.volume);
        } else if has_commands {
            client.note_forwarding_stalls(self.volume);
        }
    }

    fn is_reachable(&self) -> bool {
        self.prober.reach.get() != Reach::None
    }

    fn probe(self: &Rc<Self>, read: BlockOp) {
        let path = Rc::clone(self);
        let probed = move |has_succeeded| path.prober.probed(path.gateway.now(), has_succeeded);
        match self.holder() {
            Some(holder) => holder.probe(read, Box::new(move |result| probed(result.is_ok()))),
            None => {
                let done = move |result| probed(matches!(result, Ok(_) | Err(UnitError::Reservation(_))));
                self.add(&anonymous(), Action::Block(read), Abort::default(), Waiter::Block(Box::new(done)));
            }
        }
    }

    /// Fails the commands that were aborted or have waited for longer than `wait_max`.
    pub fn expire(&self, now: Instant, wait_max: Duration) {
        let is_over = |_: &u64, pending: &mut Pending| {
            let may_still_begin = pending.interrupted.is_some_and(|at| now.saturating_since(at) <= TRANSIT_MAX);
            let is_overdue = now.saturating_since(pending.arrived.max(self.forwarded.get())) > wait_max;
            !may_still_begin && (is_overdue || pending.abort.is_aborted())
        };
        let over: Vec<_> = self.waiting.borrow_mut().extract_if(.., is_over).collect();
        over.into_iter().for_each(|(_, pending)| self.fail(pending));
    }

    fn fail(&self, pending: Pending) {
        if self.is_failed() {
            return pending.finish(Err(BlockError::Fenced.into()));
        }
        let unavailable = UnitError::Unavailable(self.obstacle.borrow().clone());
        let error = if pending.abort.is_aborted() { UnitError::Aborted } else { unavailable };
        pending.finish(Err(error));
    }

    /// Fails all commands that wait.
    pub fn fail_waiting(&self) {
        self.waiting.take().into_values().for_each(|pending| self.fail(pending));
    }
}

fn anonymous() -> Rc<Nexus> {
    Rc::new(Nexus { initiator: String::new(), port: 0 })
}

impl HolderEvents for Path {
    fn attention(&self, nexus: Nexus, attention: Attention) {
        self.watchers.tell(&Notice::Reservation(nexus, attention));
    }

    fn lost(&self) {
        self.wake.notify_one();
    }
}

/// One open of a path.
pub(crate) struct PathUnit {
    path: Rc<Path>,
    read_only: bool,
}

impl PathUnit {
    pub fn new(path: Rc<Path>, read_only: bool) -> Self {
        path.users.set(path.users.get() + 1);
        Self { path, read_only }
    }

    fn ask(&self, nexus: &Rc<Nexus>, action: Action) -> LocalBoxFuture<'static, Result<Reservations, UnitError>> {
        let (sender, outcome) = oneshot::channel();
        self.path.add(nexus, action, Abort::default(), Waiter::Reservations(sender));
        outcome.map(|outcome| outcome.unwrap_or(Err(BlockError::Closed.into()))).boxed_local()
    }
}

impl Drop for PathUnit {
    fn drop(&mut self) {
        self.path.users.set(self.path.users.get() - 1);
        self.path.wake.notify_one();
    }
}

impl Unit for PathUnit {
    fn size(&self) -> u64 {
        self.path.size.get()
    }

    fn read_only(&self) -> bool {
        self.read_only
    }

    fn identity(&self) -> [u8; 16] {
        self.path.identity
    }

    fn optimized_port(&self) -> Option<u16> {
        let is_certain = |port: &u16| self.path.prober.reach.get() == Reach::Full || *port != self.path.gateway.port();
        self.path.optimized_port.get().filter(is_certain)
    }

    fn is_reachable(&self) -> bool {
        self.path.is_reachable()
    }

    fn submit(&self, nexus: &Rc<Nexus>, op: BlockOp, abort: &Abort, done: UnitDone) {
        self.path.prober.note(&op);
        let action = Action::Block(op);
        match action {
            _ if action.changes() && self.read_only => {
                done(Err(BlockError::ReadOnly.into()));
            }
            _ if !self.is_reachable() => done(Err(UnitError::Unavailable("this gateway is cut off".to_owned()))),
            Action::Block(op) if action.size() > FRAME_PAYLOAD_MAX => {
                crate::split::submit(self, nexus, op, abort, done)
            }
            action => self.path.add(nexus, action, abort.clone(), Waiter::Block(done)),
        }
    }

    fn reserve(&self, nexus: &Rc<Nexus>, command: Command) -> LocalBoxFuture<'static, Result<(), UnitError>> {
        self.ask(nexus, Action::Reserve(command)).map(|outcome| outcome.map(drop)).boxed_local()
    }

    fn reservations(&self) -> LocalBoxFuture<'static, Result<Reservations, UnitError>> {
        // Initiators must be able to find and probe a path before a failover makes it serve.
        if self.path.is_standby.get() {
            let store = self.path.gateway.store.clone();
            let volume = self.path.volume;
            return Box::pin(async move {
                read_reservations(&store, volume).await.map_err(|error| UnitError::Unavailable(error.to_string()))
            });
        }
        self.ask(&anonymous(), Action::ReadReservations)
    }

    fn watch(&self, watcher: Watcher) {
        self.path.watchers.add(watcher);
    }
}
