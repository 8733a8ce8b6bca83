//! What the disk answers, and what becomes of a server whose disk did not answer in time.

use super::CsCore;
use cairn_env::{DiskDone, DiskErrorKind, DiskOp, DiskRequest, IoId};
use cairn_types::{Duration, Instant};
use cairn_wire::mds::CsFlags;
use cairn_wire::{DiskIndex, Effects, Now};

/// A server whose disk stalled and answers again ends after this time: the cluster has heard by then what happened.
const STALL_TOLD_AFTER: Duration = Duration::from_secs(2);
/// Requests that ask whether a stalled disk answers again have ids from here downwards; those of the store begin at 0.
const PROBE_ID_MAX: u64 = u64::MAX;

/// A disk that did not answer a write or a flush in time, and has reported no error.
#[derive(Debug)]
pub(super) enum Stall {
    /// The flush with this id is under way to see whether it answers again.
    Asking(u64),
    /// It does. This process ends then: only that puts an end to all it had sent to the disk, and the store may be
    /// opened anew only after that.
    Over { ends_at: Instant },
}

impl Stall {
    /// When the process ends for it.
    pub(super) fn ends_at(&self) -> Option<Instant> {
        match self {
            Self::Asking(_) => None,
            Self::Over { ends_at } => Some(*ends_at),
        }
    }
}

impl CsCore {
    /// True once the store has opened.
    pub(crate) fn is_store_open(&self) -> bool {
        self.opened.is_some()
    }

    /// How many disk requests have completed.
    pub(crate) fn disk_answers(&self) -> u64 {
        self.disk_answers
    }

    /// Takes the server out of use because the journal below its store has stopped.
    pub(crate) fn fail(&mut self, now: Now, flags: CsFlags, what: String, out: &mut Effects) {
        self.counters.flags = self.counters.flags.with(flags);
        self.failed_below = true;
        self.note_failed(now, what, out);
    }

    pub(super) fn on_disk(&mut self, now: Now, done: DiskDone, out: &mut Effects) {
        self.disk_answers += 1;
        let error = done.result.as_ref().err().map(|error| error.kind);
        if let Some(kind) = error.filter(|_| !self.failed_below) {
            self.note_fault(kind);
        }
        if let Some(Stall::Asking(probe)) = self.stall
            && done.io == IoId(probe)
        {
            match error {
                None => self.stall = Some(Stall::Over { ends_at: now.mono + STALL_TOLD_AFTER }),
                Some(DiskErrorKind::Timeout) => self.ask_stalled(probe - 1, out),
                Some(_) => self.stall = None,
            }
            return;
        }
        let worked = self.store.failure().is_none();
        self.store.disk_done(done, &mut self.store_out);
        match error {
            // What else was under way may end with errors when a controller is reset: the answer to the question tells.
            Some(DiskErrorKind::Timeout) if worked && self.store.failure().is_some() => {
                self.ask_stalled(PROBE_ID_MAX, out);
            }
            _ => {}
        }
    }

    /// Asks a disk that did not answer in time for a flush: once that is done, it works again.
    fn ask_stalled(&mut self, probe: u64, out: &mut Effects) {
        self.stall = Some(Stall::Asking(probe));
        out.disk.push((DiskIndex(0), DiskRequest { io: IoId(probe), op: DiskOp::Flush }));
    }

    /// Ends the process when its disk stalled and works again: it is started anew, and finds its store as it is.
    pub(super) fn end_after_stall(&mut self, now: Now, out: &mut Effects) {
        if let Some(Stall::Over { ends_at }) = self.stall
            && now.mono >= ends_at
        {
            self.stop(
                format!(
                    "the disk of {} stalled and is responding again: this server is exiting so that it can be \
                     restarted and reopen its store. Nothing is lost; if this recurs, check the disk or the \
                     hypervisor",
                    self.config.repository
                ),
                out,
            );
        }
    }

    /// Remembers what the disk did wrong, as a flag that the next heartbeat tells.
    fn note_fault(&mut self, kind: DiskErrorKind) {
        let flag = match kind {
            DiskErrorKind::Timeout => CsFlags::TIMEOUT,
            DiskErrorKind::Io | DiskErrorKind::Gone => CsFlags::BROKEN,
            // The file system is full, not the disk at fault.
            DiskErrorKind::NoSpace => return,
        };
        self.counters.flags = self.counters.flags.with(flag);
    }
}
