//! One volume of `nbd serve` or `vhost serve`, and its claim.
//!
//! Invariants:
//! - No request reaches the volume before the cluster has a claim that lists its guest, or has refused one.
//! - A volume that was lost is opened again only when all guests that had it are gone, and a new one has come.

use super::guests::{Event, Guests};
use crate::claim::StoredClaim;
use crate::record::fenced;
use crate::volume::is_final;
use crate::{History, OpenOptions, Session, Sharing, Volume};
use cairn_access::Guard;
use cairn_admin::attachments::{self, claims};
use cairn_admin::{Error, Result};
use cairn_env::block::{BlockDevice, BlockDone, BlockError, BlockOp};
use cairn_env_real::runtime::{Tasks, sleep, timeout};
use cairn_nbd::Origin;
use cairn_records::attachments::{fence_key, fence_keys};
use cairn_records::claims::{Claim, Guest};
use cairn_stdx::planted;
use cairn_wire::mds::layers::ChainOf;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Notify;

/// How often the claim is compared with the volume and the guests.
const TICK: Duration = Duration::from_millis(200);
/// How often an export without its volume asks the cluster for news.
const IDLE_PERIOD: Duration = claims::RELEASE_CHECK_PERIOD;
/// A stop does not wait longer for a cluster that may be gone.
const SAVE_WAIT_MAX: Duration = Duration::from_secs(10);

#[derive(Clone)]
enum Phase {
    /// Requests wait until the volume is open.
    Closed,
    Serving(Rc<Volume>),
    /// Requests fail until the guests are gone.
    Lost,
}

pub struct Export {
    pub session: Rc<Session>,
    name: String,
    sharing: Sharing,
    claim: RefCell<Claim>,
    stored: StoredClaim,
    /// A later fence is meant for the present guests. None until the guard has read it for a new guest.
    fence_revision: Rc<Cell<Option<u64>>>,
    guests: RefCell<Guests>,
    phase: RefCell<Phase>,
    /// The queues of the front end limit their number.
    waiting: RefCell<VecDeque<(BlockOp, BlockDone)>>,
    /// A hand-over has failed, and the volume is not open again yet.
    is_reopening: Cell<bool>,
    /// Its name stands for another volume, so it serves only the guests of the previous server.
    is_misnamed: Cell<bool>,
    has_connected: Notify,
    has_retired: Notify,
    has_changed: Notify,
    tasks: RefCell<Tasks>,
}

impl Export {
    /// A claim that has guests is that of an earlier server.
    pub fn new(session: &Rc<Session>, claim: Claim, sharing: Sharing) -> Rc<Self> {
        // No process has this session, so the first comparison writes the claim again.
        let written = (!claim.guests.is_empty()).then(|| Claim { session: None, ..claim.clone() });
        Rc::new(Self {
            session: Rc::clone(session),
            name: claim.names.first().cloned().unwrap_or_default(),
            sharing,
            stored: StoredClaim::new(&session.site.store, claim.key(), written),
            fence_revision: Rc::new(Cell::new(Some(claim.fence_revision))),
            guests: RefCell::new(Guests::new(claim.guests.clone())),
            claim: RefCell::new(claim),
            phase: RefCell::new(Phase::Closed),
            waiting: RefCell::default(),
            is_reopening: Cell::new(false),
            is_misnamed: Cell::new(false),
            has_connected: Notify::new(),
            has_retired: Notify::new(),
            has_changed: Notify::new(),
            tasks: RefCell::default(),
        })
    }

    /// Opens the volume, and keeps it until [`Export::stop`]. `handed_over` comes from a server that has just closed
    /// it. If the guests of an earlier server have lost the volume, it succeeds, and their requests fail.
    pub async fn start(self: &Rc<Self>, handed_over: Option<History>) -> Result<()> {
        let claimed = self.claimed_history();
        let watch = claimed.and_then(|history| history.watch);
        let history = handed_over.map(|history| History { watch, ..history }).or(claimed);
        if self.claim.borrow().is_lost {
            self.lose(&Error::Forbidden("the previous server had lost it".to_owned()));
        } else {
            match self.open(history).await {
                Err(error) if history.is_some() && is_final(&error) => self.lose(&error),
                opened => opened?,
            }
        }
        self.spawn_tasks();
        Ok(())
    }

    /// As [`Export::start`], for a server that may have been started with the name of the volume just now.
    pub(super) async fn start_named(self: &Rc<Self>, handed_over: Option<History>) -> Result<()> {
        let claim = self.claim.borrow().clone();
        if handed_over.is_none() && !claim.guests.is_empty() {
            self.guests.borrow_mut().await_return();
            for name in &claim.names {
                if super::names_another(&self.session.site, name, &claim).await {
                    self.is_misnamed.set(true);
                }
            }
        }
        self.start(handed_over).await
    }

    /// Goes on after a hand-over that has failed. Requests wait meanwhile.
    pub fn restart(self: &Rc<Self>, history: History) {
        let this = Rc::clone(self);
        self.is_reopening.set(true);
        self.tasks.borrow_mut().spawn(async move {
            while let Err(error) = this.start(Some(history)).await {
                tracing::warn!("{}: the volume cannot be opened yet: {error}", this.name);
                sleep(IDLE_PERIOD).await;
            }
            this.is_reopening.set(false);
        });
    }

    /// Waits for a [`restart`](Self::restart), and returns true if the export then has its volume.
    pub async fn is_open(&self) -> bool {
        while self.is_reopening.get() {
            sleep(crate::POLL_PERIOD).await;
        }
        self.volume().is_some()
    }

    /// Leaves all requests to the next server, and closes the volume. After `close_max` the client goes on with the
    /// close. The history has no baseline if a guest cannot rely on the volume any more.
    pub async fn stop(&self, close_max: Duration) -> History {
        drop(self.tasks.take());
        let volume = self.volume();
        let mut history = History::default();
        if let Some(volume) = &volume {
            volume.suspend();
            let closed = timeout(close_max, volume.close()).await;
            history = volume.history();
            if let Ok(Err(error)) = closed {
                tracing::error!("{}: close the volume: {error}", self.name);
                let had_baseline = history.baseline.take().is_some();
                self.claim.borrow_mut().is_lost |= had_baseline && volume.may_have_unflushed_writes();
            }
        }
        if !matches!(timeout(SAVE_WAIT_MAX, self.save_claim(None)).await, Ok(Ok(()))) {
            tracing::debug!("{}: its claim may be out of date", self.name);
        }
        if volume.is_some() {
            self.phase.replace(Phase::Closed);
        }
        history
    }

    pub fn volume(&self) -> Option<Rc<Volume>> {
        if let Phase::Serving(volume) = &*self.phase.borrow() { Some(Rc::clone(volume)) } else { None }
    }

    pub fn chain_of(&self) -> ChainOf {
        self.claim.borrow().chain_of()
    }

    /// True if a guest gets errors, and the next server might not know.
    pub fn is_fenced(&self) -> bool {
        self.claim.borrow().is_lost || self.volume().is_some_and(|volume| volume.is_guest_fenced())
    }

    /// The front end reports a connection before its first request.
    pub fn note(&self, event: Event) {
        match event {
            Event::Connected(origin) => {
                let guest = match origin {
                    Origin::Process(pid) => claims::process(pid),
                    Origin::Address(address) => Guest::Address(address),
                    Origin::Unknown => Guest::Unknown,
                };
                self.start_over_if_alone();
                self.guests.borrow_mut().connect(origin, guest);
                if self.volume().is_some() {
                    self.guests.borrow_mut().serve_connected();
                }
                self.has_connected.notify_one();
            }
            Event::Disconnected(origin, departure) => self.guests.borrow_mut().disconnect(origin, departure),
        }
        self.has_changed.notify_one();
    }

    /// A guest may start right after its predecessor has ended, and must not get the errors that were meant for that.
    fn start_over_if_alone(&self) {
        self.guests.borrow_mut().forget(claims::has_ended);
        if !self.guests.borrow().is_empty() {
            return;
        }
        if self.is_misnamed.get() {
            if !self.is_lost() {
                tracing::error!(
                    "{}: its guest is gone; restart this server to serve the volume of that name",
                    self.name
                );
                self.enter(Phase::Lost);
                self.has_retired.notify_one();
            }
        } else if self.is_lost() {
            tracing::info!("{}: its earlier guests are gone, and the next one gets the volume", self.name);
            self.enter(Phase::Closed);
        } else if self.sharing == Sharing::FollowsGuest {
            self.fence_revision.set(None);
        }
    }

    fn is_lost(&self) -> bool {
        matches!(*self.phase.borrow(), Phase::Lost)
    }

    fn claimed_history(&self) -> Option<History> {
        let Claim { baseline, unflushed_since, watch, snapshot, .. } = *self.claim.borrow();
        // Its guests have shared the volume with other writers so far.
        let was_shared =
            self.sharing == Sharing::Exclusive && snapshot.is_none() && baseline.is_none() && watch.is_none();
        let has_guests = !self.guests.borrow().known().is_empty() && !planted!("restart_forgets_the_baseline");
        (has_guests && !was_shared).then_some(History { baseline, unflushed_since, watch })
    }

    async fn open(&self, history: Option<History>) -> Result<()> {
        if history.is_none() || self.claim.borrow().fence_key.is_none() {
            self.note_fence().await?;
        }
        let options = OpenOptions {
            name: self.name.clone(),
            of: self.chain_of(),
            read_only: self.read_only(),
            sharing: self.sharing,
            waits_for_space: false,
            history,
            guard: Some(self.guard()),
            save_unflushed: None,
        };
        let volume = Volume::open(&self.session, options).await?;
        self.guests.borrow_mut().serve_connected();
        self.enter(Phase::Serving(Rc::new(volume)));
        Ok(())
    }

    /// An earlier fence of this host was meant for earlier guests.
    async fn note_fence(&self) -> Result<()> {
        let ChainOf::Volume(volume) = self.chain_of() else { return Ok(()) };
        let local = &self.session.site.local;
        let id = attachments::identify(local, &volume.0.to_string()).await?.id;
        let Claim { host, host_id, .. } = self.claim.borrow().clone();
        let revision = claims::fence_revision(&local.cluster, &fence_keys(&host, &host_id, &id)).await?;
        let mut claim = self.claim.borrow_mut();
        claim.fence_key = Some(fence_key(&host, &id));
        claim.fence_revision = revision;
        self.fence_revision.set(Some(revision));
        Ok(())
    }

    fn guard(&self) -> Guard {
        let site = self.session.site.clone();
        let forwarded = matches!(self.sharing, Sharing::Shared | Sharing::Migratable).then(|| self.chain_of());
        let recorded_session = Rc::new(Cell::new(None));
        let keys = self.claim.borrow().fence_keys();
        let known = Rc::clone(&self.fence_revision);
        Rc::new(move |_| {
            let site = site.clone();
            let recorded_session = Rc::clone(&recorded_session);
            let keys = keys.clone();
            let known = Rc::clone(&known);
            Box::pin(async move {
                // A server that forwards has no lease. So a fence finds this record, or is found below.
                let session = site.local.client.session();
                if let Some(chain) = forwarded.filter(|_| recorded_session.get() != session)
                    && super::record_served(&site.store, &[chain]).await
                {
                    recorded_session.set(session);
                }
                let revision = claims::fence_revision(&site.cluster, &keys).await?;
                known.set(known.get().or(Some(revision)));
                if Some(revision) > known.get() { Err(fenced()) } else { Ok(()) }
            })
        })
    }

    fn lose(&self, error: &Error) {
        let name = &self.name;
        if self.session.site.local.client.revoked().is_some() {
            tracing::error!("{name}: {error}");
        } else if self.guests.borrow().known().is_empty() {
            tracing::warn!("{name}: {error}; the volume is opened again for the next client");
        } else {
            let host = self.claim.borrow().host.clone();
            tracing::error!(
                "{name}: {error}; all requests fail until its guests have ended. If they have, run `cairn volume \
                 detach {name} --host {host}`"
            );
        }
        self.enter(Phase::Lost);
    }

    fn enter(&self, phase: Phase) {
        self.claim.borrow_mut().is_lost = matches!(phase, Phase::Lost);
        self.phase.replace(phase);
        self.has_changed.notify_one();
        self.pass_waiting();
    }

    fn spawn_tasks(self: &Rc<Self>) {
        let mut tasks = self.tasks.borrow_mut();
        tasks.spawn(Rc::clone(self).keep_volume());
        tasks.spawn(Rc::clone(self).keep_claim());
    }

    async fn keep_volume(self: Rc<Self>) {
        loop {
            let phase = self.phase.borrow().clone();
            match phase {
                Phase::Serving(volume) => {
                    tokio::select! {
                        biased;
                        () = self.has_retired.notified() => {}
                        error = volume.failed() => self.lose(&error),
                    }
                    self.claim.borrow_mut().size = volume.gate.size();
                    volume.gate.fail();
                    let _ = volume.close().await;
                }
                Phase::Lost => {
                    self.start_over_if_alone();
                    if self.is_lost() {
                        let _ = timeout(TICK, self.has_connected.notified()).await;
                    }
                }
                Phase::Closed => {
                    // Without a guest, an open would only take the volume from a successor whose server restarts.
                    while !self.guests.borrow().has_connections() {
                        self.follow_size().await;
                        let _ = timeout(IDLE_PERIOD, self.has_connected.notified()).await;
                    }
                    if let Err(error) = self.open(None).await {
                        self.lose(&error);
                    }
                }
            }
        }
    }

    async fn follow_size(&self) {
        if let ChainOf::Volume(volume) = self.chain_of()
            && let Ok(info) = self.session.site.info(volume).await
        {
            self.claim.borrow_mut().size = info.size;
        }
    }

    async fn keep_claim(self: Rc<Self>) {
        let mut is_failing = false;
        loop {
            let session = self.session.site.local.client.session();
            match self.save_claim(session.map(|session| session.0)).await {
                Ok(()) => is_failing = false,
                Err(error) => {
                    if !std::mem::replace(&mut is_failing, true) {
                        tracing::warn!("{}: could not record its guests: {error}", self.name);
                    }
                }
            }
            self.pass_waiting();
            let pause = if is_failing || self.volume().is_none() { IDLE_PERIOD } else { TICK };
            let _ = timeout(pause, self.has_changed.notified()).await;
        }
    }

    async fn save_claim(&self, session: Option<u64>) -> Result<()> {
        self.forget_gone_guests().await?;
        if self.is_misnamed.get() {
            self.start_over_if_alone();
        }
        let mut claim = self.claim.borrow().clone();
        if let Some(volume) = self.volume() {
            let history = volume.history();
            claim.baseline = history.baseline;
            claim.unflushed_since = history.unflushed_since;
            claim.watch = history.watch;
            claim.size = volume.gate.size();
        }
        claim.session = session;
        claim.fence_revision = self.fence_revision.get().unwrap_or(claim.fence_revision);
        claim.guests.clone_from(self.guests.borrow().known());
        self.claim.replace(claim.clone());
        self.stored.save(Some(claim).filter(|claim| !claim.guests.is_empty())).await
    }

    async fn forget_gone_guests(&self) -> Result<()> {
        let closed = self.guests.borrow().closed();
        if !closed.is_empty() {
            let is_overtaken = match self.volume() {
                _ if planted!("hang_up_ends_a_stale_guest") => Some(false),
                Some(volume) => volume.is_overtaken().await.or_else(is_deleted)?,
                None => Some(true),
            };
            if let Some(is_overtaken) = is_overtaken {
                self.guests.borrow_mut().settle(&closed, !is_overtaken);
            }
        }
        self.guests.borrow_mut().forget(claims::has_ended);
        let is_lost = self.claim.borrow().is_lost;
        if is_lost && self.stored.is_released().await? {
            self.guests.borrow_mut().release();
        }
        Ok(())
    }

    fn must_wait(&self) -> bool {
        match &*self.phase.borrow() {
            Phase::Closed => true,
            Phase::Serving(_) => {
                !self.stored.lists(self.guests.borrow().known()) && !planted!("guest_is_served_unclaimed")
            }
            Phase::Lost => false,
        }
    }

    fn pass(&self, op: BlockOp, done: BlockDone) {
        match self.volume() {
            Some(volume) => volume.gate.submit(op, done),
            None => done(Err(BlockError::Fenced)),
        }
    }

    fn pass_waiting(&self) {
        while !self.must_wait() {
            let Some((op, done)) = self.waiting.borrow_mut().pop_front() else { return };
            self.pass(op, done);
        }
    }
}

fn is_deleted(error: Error) -> Result<Option<bool>> {
    if error.is_not_found() { Ok(Some(true)) } else { Err(error) }
}

impl BlockDevice for Export {
    fn size(&self) -> u64 {
        self.volume().map_or_else(|| self.claim.borrow().size, |volume| volume.gate.size())
    }

    fn read_only(&self) -> bool {
        let claim = self.claim.borrow();
        claim.read_only || claim.snapshot.is_some()
    }

    fn submit(&self, op: BlockOp, done: BlockDone) {
        if matches!(op, BlockOp::Write { .. } | BlockOp::Flush) || self.read_only() {
            self.guests.borrow_mut().note_use();
        }
        if self.must_wait() || !self.waiting.borrow().is_empty() {
            return self.waiting.borrow_mut().push_back((op, done));
        }
        self.pass(op, done);
    }
}
