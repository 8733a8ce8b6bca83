//! A chunk server with an optional journal: routes the disk requests of its [`CsCore`] through the journal.

use crate::CsCore;
use crate::core::INDEX_DISK;
use cairn_env::DiskErrorKind;
use cairn_journal::{Config, Device, Journal, JournalError, Output};
use cairn_types::{Duration, Instant};
use cairn_wire::mds::CsFlags;
use cairn_wire::{DiskIndex, Effects, Event, Now, Process};
use std::ops::Range;

/// Data that stays in the journal for this long is copied to the main disk even if it is little.
const WRITE_BACK_AFTER: Duration = Duration::from_secs(1);
/// After a timeout the process ends this much later, when the cluster has heard of it. A restart reopens the devices.
const EXIT_AFTER_TIMEOUT: Duration = Duration::from_secs(3);

/// The process of a chunk server. Disk 0 is the main disk, disk 1 the journal, and disk 2 the copy of the index.
pub struct CsServer {
    core: CsCore,
    journal: Option<Journal>,
    journal_out: Output,
    write_back_at: Option<Instant>,
    exit_at: Option<Instant>,
    has_failed: bool,
    /// Where the journal stood when the store asked for its current discard.
    discard_after: Option<u64>,
}

impl std::ops::Deref for CsServer {
    type Target = CsCore;

    fn deref(&self) -> &CsCore {
        &self.core
    }
}

impl CsServer {
    /// A server whose store lies behind this journal, or directly on disk 0.
    pub fn new(mut core: CsCore, journal: Option<Config>) -> Self {
        core.set_has_journal(journal.is_some());
        let mut journal_out = Output::default();
        let journal = journal.map(|config| Journal::open(config, &mut journal_out));
        Self { core, journal, journal_out, write_back_at: None, exit_at: None, has_failed: false, discard_after: None }
    }

    pub fn journal(&self) -> Option<&Journal> {
        self.journal.as_ref()
    }

    /// Starts copying the whole journal to the main disk, at the next turn.
    pub fn write_back(&mut self) {
        if let Some(journal) = &mut self.journal {
            journal.write_back(&mut self.journal_out);
        }
    }

    /// Extends the store to `size`, which the main disk must have durably.
    pub fn grow(&mut self, now: Now, size: u64, out: &mut Effects) {
        if let Some(journal) = &mut self.journal {
            journal.grow_main(size);
        }
        self.with_core(now, out, |core, out| core.grow(now, size, out));
    }

    /// Bytes of the main disk to discard, until [`Self::end_discard`]. The main disk first gets all that the journal
    /// held: without the journal, it may still refer to them.
    pub fn due_discard(&self) -> Option<Range<u64>> {
        let range = self.core.wanted_discard()?;
        let Some(journal) = &self.journal else { return Some(range) };
        let is_behind = journal.failure().is_some() || journal.holds_data_before(self.discard_after?);
        (!is_behind || cairn_stdx::planted!("cs_discards_before_write_back")).then_some(range)
    }

    /// The device has ended the discard. After a failure it gets no more.
    pub fn end_discard(&mut self, now: Instant, has_succeeded: bool) {
        self.discard_after = None;
        self.core.end_discard(now, has_succeeded);
    }

    /// Calls the core, and carries on with the disk requests that it makes.
    pub fn with_core(&mut self, now: Now, out: &mut Effects, call: impl FnOnce(&mut CsCore, &mut Effects)) {
        let routed = out.disk.len();
        call(&mut self.core, out);
        self.route_through_journal(now, routed, out);
    }

    /// Passes the disk requests from index `routed` on to the journal, and its completions back to the core.
    fn route_through_journal(&mut self, now: Now, mut routed: usize, out: &mut Effects) {
        let Some(journal) = &mut self.journal else { return };
        if self.core.wanted_discard().is_some() {
            self.discard_after.get_or_insert(journal.written_position());
        }
        loop {
            for (_, request) in out.disk.extract_if(routed.., |(disk, _)| *disk != INDEX_DISK) {
                journal.submit(request, &mut self.journal_out);
            }
            let index = |device| DiskIndex(u8::from(device == Device::Log));
            out.disk.extend(self.journal_out.disk.drain(..).map(|(device, request)| (index(device), request)));
            routed = out.disk.len();
            if let Some(error) = journal.failure().filter(|_| !self.has_failed) {
                self.has_failed = true;
                if !self.core.is_store_open() {
                    out.fatal = Some(error.to_string());
                    return;
                }
                let (flags, is_timeout) = classify(error);
                self.exit_at = is_timeout.then(|| now.mono + EXIT_AFTER_TIMEOUT);
                self.core.fail(now, flags, format!("{error} (flag {flags})"), out);
            } else if self.journal_out.done.is_empty() || out.fatal.is_some() {
                return;
            }
            if journal.has_dropped() {
                self.core.note_dropped_below();
            }
            for done in self.journal_out.done.drain(..) {
                self.core.step(now, Event::Disk(DiskIndex(0), done), out);
            }
        }
    }

    fn run_timers(&mut self, now: Instant, out: &mut Effects) {
        let Some(journal) = &mut self.journal else { return };
        if self.write_back_at.take_if(|at| *at <= now).is_some() {
            journal.write_back(&mut self.journal_out);
        }
        if journal.used_bytes() > 0 && !self.has_failed {
            out.wake_at(*self.write_back_at.get_or_insert(now + WRITE_BACK_AFTER));
        }
        match (self.exit_at, journal.failure()) {
            (Some(at), Some(error)) if at <= now => {
                out.fatal = Some(format!("{error}; this server is exiting so that it can be restarted"));
            }
            (Some(at), _) => out.wake_at(at),
            (None, _) => {}
        }
    }
}

/// The flags for a stopped journal, and whether a device only stalled.
fn classify(error: &JournalError) -> (CsFlags, bool) {
    match error {
        JournalError::Main(error) if error.kind == DiskErrorKind::Timeout => (CsFlags::TIMEOUT, true),
        JournalError::Main(_) => (CsFlags::BROKEN, false),
        JournalError::Log(error) => (CsFlags::JOURNAL, error.kind == DiskErrorKind::Timeout),
        _ => (CsFlags::JOURNAL, false),
    }
}

impl Process for CsServer {
    fn step(&mut self, now: Now, event: Event, out: &mut Effects) {
        match (event, &mut self.journal) {
            (event, None) => self.core.step(now, event, out),
            (Event::Disk(disk, done), Some(journal)) if disk != INDEX_DISK => {
                journal.disk_done(done, &mut self.journal_out);
                self.with_core(now, out, |_, _| {});
            }
            (Event::Turn, Some(_)) => {
                // The journal answers some requests at once, and the core batches what follows in another turn.
                loop {
                    self.run_timers(now.mono, out);
                    let answered = self.core.disk_answers();
                    self.with_core(now, out, |core, out| core.step(now, Event::Turn, out));
                    if self.core.disk_answers() == answered {
                        break;
                    }
                }
            }
            (event, Some(_)) => self.with_core(now, out, |core, out| core.step(now, event, out)),
        }
    }

    fn check_invariants(&self) {
        self.core.check_invariants();
    }

    fn observe_links(&mut self, now: Now, transfer: &dyn Fn(cairn_wire::LinkId) -> Option<cairn_wire::flow::Transfer>) {
        self.core.observe_links(now, transfer);
    }
}
