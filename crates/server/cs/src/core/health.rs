//! Whether the disk is usable, its fault flags, and the exit of the process after a stall or a fatal error.

use super::CsConfig;
use super::storage::Storage;
use cairn_env::{DiskDone, DiskErrorKind, DiskOp, DiskRequest, IoId};
use cairn_store::Store;
use cairn_types::{Duration, Instant};
use cairn_wire::mds::CsFlags;
use cairn_wire::{DiskIndex, Effects, Now};

/// The delay between the end of a stall and the exit, in which a heartbeat reports the stall.
const EXIT_DELAY: Duration = Duration::from_secs(2);
/// The ids of probes count down from here. Those of the store's requests count up from 0.
const PROBE_ID_MAX: u64 = u64::MAX;

/// A disk that did not answer a write or a flush in time, and has reported no error.
#[derive(Debug)]
enum Stall {
    /// The flush with this id tests whether the disk answers again.
    Probing(u64),
    /// The disk answers again. The process must exit before the store is reopened, because only that cancels its old
    /// requests.
    Recovered { ends_at: Instant },
}

impl Stall {
    /// When the process exits because of this stall.
    fn ends_at(&self) -> Option<Instant> {
        match self {
            Self::Probing(_) => None,
            Self::Recovered { ends_at } => Some(*ends_at),
        }
    }
}

#[derive(Default)]
pub(super) struct Health {
    /// Why the disk is out of use.
    failure: Option<String>,
    /// Set if it is out of use only because it timed out.
    stall: Option<Stall>,
    /// The shell was told to end the process.
    is_exiting: bool,
    /// The journal has failed and has set the flags. Failed requests then say nothing about the disk.
    failed_below: bool,
    disk_answers: u64,
    flags: CsFlags,
    corruptions: u64,
}

impl Health {
    pub(super) fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    pub(super) fn is_failed(&self) -> bool {
        self.failure.is_some()
    }

    pub(super) fn flags(&self) -> CsFlags {
        self.flags
    }

    pub(super) fn raise_flags(&mut self, flags: CsFlags) {
        self.flags = self.flags.with(flags);
    }

    pub(super) fn corruptions(&self) -> u64 {
        self.corruptions
    }

    pub(super) fn count_corruption(&mut self) {
        self.corruptions += 1;
    }

    pub(super) fn disk_answers(&self) -> u64 {
        self.disk_answers
    }

    pub(super) fn on_journal_failed(&mut self, flags: CsFlags) {
        self.raise_flags(flags);
        self.failed_below = true;
    }

    pub(super) fn set_failed(&mut self, what: String, out: &mut Effects) {
        let then = match self.stall {
            Some(_) => "this server will exit when the disk responds again, so that it can be restarted",
            None => "it serves nothing until it is repaired and restarted",
        };
        out.log.push(format!("the disk of this chunk server failed: {what}; {then}"));
        self.failure = Some(what);
    }

    pub(super) fn wake_at(&self) -> Option<Instant> {
        self.stall.as_ref().and_then(Stall::ends_at).filter(|_| !self.is_exiting)
    }

    pub(super) fn check(&self, store: &Store) {
        assert!(!self.failed_below || self.is_failed(), "the server works on although its journal has failed");
        assert!(self.stall.is_none() || store.failure().is_some(), "the store works on although its disk has stalled");
    }

    pub(super) fn exit(&mut self, reason: String, out: &mut Effects) {
        if !std::mem::replace(&mut self.is_exiting, true) {
            out.fatal = Some(reason);
        }
    }

    pub(super) fn on_disk(&mut self, storage: &mut Storage, now: Now, done: DiskDone, out: &mut Effects) {
        self.disk_answers += 1;
        let error = done.result.as_ref().err().map(|error| error.kind);
        if let Some(kind) = error.filter(|_| !self.failed_below) {
            self.note_fault(kind);
        }
        if let Some(Stall::Probing(probe)) = self.stall
            && done.io == IoId(probe)
        {
            match error {
                None => self.stall = Some(Stall::Recovered { ends_at: now.mono + EXIT_DELAY }),
                Some(DiskErrorKind::Timeout) => self.probe_stalled_disk(probe - 1, out),
                Some(_) => self.stall = None,
            }
            return;
        }
        let worked = storage.store().failure().is_none();
        storage.disk_done(done);
        match error {
            // Other requests may fail while a controller is reset, so only the result of the probe counts.
            Some(DiskErrorKind::Timeout) if worked && storage.store().failure().is_some() => {
                self.probe_stalled_disk(PROBE_ID_MAX, out);
            }
            _ => {}
        }
    }

    /// Sends a flush, whose completion shows that the disk works again.
    fn probe_stalled_disk(&mut self, probe: u64, out: &mut Effects) {
        self.stall = Some(Stall::Probing(probe));
        out.disk.push((DiskIndex(0), DiskRequest { io: IoId(probe), op: DiskOp::Flush }));
    }

    /// Exits once a stalled disk works again, so that the server is restarted and reopens its store.
    pub(super) fn exit_after_stall(&mut self, config: &CsConfig, now: Now, out: &mut Effects) {
        if let Some(Stall::Recovered { ends_at }) = self.stall
            && now.mono >= ends_at
        {
            self.exit(
                format!(
                    "the disk of {} stalled and is responding again: this server is exiting so that it can be \
                     restarted and reopen its store. Nothing is lost; if this recurs, check the disk or the \
                     hypervisor",
                    config.repository
                ),
                out,
            );
        }
    }

    /// Raises the fault flag that the next heartbeat reports.
    fn note_fault(&mut self, kind: DiskErrorKind) {
        let flag = match kind {
            DiskErrorKind::Timeout => CsFlags::TIMEOUT,
            DiskErrorKind::Io | DiskErrorKind::Gone => CsFlags::BROKEN,
            // The file system is full, not the disk at fault.
            DiskErrorKind::NoSpace => return,
        };
        self.raise_flags(flag);
    }
}
