//! What a gateway must remember about the guest of a migratable volume, and its write cache. See rule 2 of the design.

use crate::turns::Turns;
use cairn_access::{Baseline, Guard};
use cairn_client::LocalClient;
use cairn_records::turns::Watch;
use std::cell::{Cell, RefCell};
use std::io;
use tokio::sync::Notify;

/// Stores [`MigratableOptions::unflushed_since`] for the next process. It must outlive this process, but not the host.
pub type SaveBaseline = Box<dyn Fn(Option<Baseline>) -> io::Result<()>>;

#[derive(Default)]
pub struct MigratableOptions {
    /// What an earlier process that served the same guest has saved last.
    pub unflushed_since: Option<Baseline>,
    /// The [`Migratable::watch`] of that process.
    pub watch: Option<Watch>,
    /// Is called before the first write is cached, and with `None` when the cache is flushed and off. If it fails,
    /// writes are not cached.
    pub save: Option<SaveBaseline>,
    /// Is asked under each new lease, and before each link to a holder. With a guard, commands are forwarded only
    /// while the session lasts under which it was asked.
    pub guard: Option<Guard>,
}

/// One guest's use of a volume that caches writes while no other gateway has it open.
pub struct Migratable {
    /// The state of the volume on which acknowledged writes depend that may not be durable.
    unflushed_since: Cell<Option<Baseline>>,
    save: Option<SaveBaseline>,
    pub(crate) guard: Option<Guard>,
    /// None for a shared volume, whose hosts write at the same time and cache nothing.
    pub(crate) turns: Option<Turns>,
    failure: RefCell<Option<String>>,
    has_failed: Notify,
}

impl Migratable {
    pub fn new(MigratableOptions { unflushed_since, watch, save, guard }: MigratableOptions) -> Self {
        let unflushed_since = Cell::new(unflushed_since);
        let turns = Some(Turns::new(watch));
        Self { unflushed_since, save, guard, turns, failure: RefCell::default(), has_failed: Notify::new() }
    }

    /// For a volume that several guests use at once, which needs only the guard. Every write is durable.
    pub fn shared(self) -> Self {
        Self { turns: None, ..self }
    }

    /// What tells the next process whether another host has written. It can change while the volume is open.
    pub fn watch(&self) -> Option<Watch> {
        self.turns.as_ref()?.watch()
    }

    /// Whether the guest has lost the volume. `None` while a gateway that has stalled is finding that out.
    pub fn is_overtaken(&self, client: &LocalClient) -> Option<bool> {
        let is_in_doubt = |turns: &Turns| !turns.is_admitted(client.session()) || !client.is_served();
        let is_known = self.is_failed() || self.watch().is_none() || !self.turns.as_ref().is_some_and(is_in_doubt);
        is_known.then(|| self.is_failed())
    }

    /// `None` when every acknowledged write is durable, as after a clean stop.
    pub fn unflushed_since(&self) -> Option<Baseline> {
        self.unflushed_since.get()
    }

    /// Waits until the volume is lost for good, and returns why. All commands fail from then on.
    pub async fn failed(&self) -> String {
        loop {
            if let Some(why) = self.failure.borrow().clone() {
                return why;
            }
            self.has_failed.notified().await;
        }
    }

    pub(crate) fn is_failed(&self) -> bool {
        self.failure.borrow().is_some()
    }

    pub(crate) fn fail(&self, why: String) {
        self.failure.borrow_mut().get_or_insert(why);
        self.has_failed.notify_waiters();
    }

    pub(crate) fn begin_caching(&self, baseline: Baseline) -> io::Result<()> {
        self.save(Some(baseline))?;
        self.unflushed_since.set(Some(baseline));
        Ok(())
    }

    pub(crate) fn note_flushed(&self) {
        if self.is_failed() || self.unflushed_since.take().is_none() {
            return;
        }
        if let Err(error) = self.save(None) {
            tracing::warn!("a flush could not be recorded, so the next server may refuse the volume: {error}");
        }
    }

    fn save(&self, baseline: Option<Baseline>) -> io::Result<()> {
        self.save.as_ref().map_or(Ok(()), |save| save(baseline))
    }
}
