//! What a gateway must remember about the write cache of a migratable volume. See rule 2 of the design.

use cairn_access::{Baseline, Guard};
use std::cell::{Cell, RefCell};
use std::io;
use tokio::sync::Notify;

/// Stores [`MigratableOptions::unflushed_since`] for the next process. It must outlive this process, but not the host.
pub type SaveBaseline = Box<dyn Fn(Option<Baseline>) -> io::Result<()>>;

#[derive(Default)]
pub struct MigratableOptions {
    /// What an earlier process that served the same guest has saved last.
    pub unflushed_since: Option<Baseline>,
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
    pub(crate) may_cache: bool,
    failure: RefCell<Option<String>>,
    has_failed: Notify,
}

impl Migratable {
    pub fn new(MigratableOptions { unflushed_since, save, guard }: MigratableOptions) -> Self {
        let unflushed_since = Cell::new(unflushed_since);
        Self { unflushed_since, save, guard, may_cache: true, failure: RefCell::default(), has_failed: Notify::new() }
    }

    /// Makes every write durable, for a shared volume that needs only the guard.
    pub fn without_cache(self) -> Self {
        Self { may_cache: false, ..self }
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
