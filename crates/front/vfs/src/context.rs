//! What every part of a mount needs: the client, the log, the settings and the clock.

use crate::Errno;
use crate::backend::Backend;
use crate::convert::mds_errno;
use crate::core::Settings;
use crate::log::Log;
use cairn_wire::mds::MdsError;
use std::cell::Cell;
use std::rc::Rc;

/// When a change began; see [`Context::may_be_superseded`].
#[derive(Clone, Copy)]
pub(crate) struct Moment {
    write_losses: u64,
    kills: u64,
}

/// Shared by all parts of one mount.
pub(crate) struct Context {
    pub backend: Rc<dyn Backend>,
    pub log: Log,
    pub settings: Settings,
    /// A random number that names this mount in the records that other mounts read.
    pub id: u64,
    now_tick: Cell<u64>,
    write_losses: Cell<u64>,
    /// Callers that were killed while their requests went on.
    kills: Cell<u64>,
    has_unsynced_loss: Cell<bool>,
    stays_read_only: Cell<bool>,
    has_lost_lock: Cell<bool>,
    /// A program has lost its lock with the previous mount at this place.
    has_earlier_lost_lock: Cell<bool>,
}

impl Context {
    pub(crate) fn new(id: u64, backend: Rc<dyn Backend>, log: Log, settings: Settings) -> Rc<Self> {
        Rc::new(Self {
            backend,
            log,
            settings,
            id,
            now_tick: Cell::default(),
            write_losses: Cell::default(),
            kills: Cell::default(),
            has_unsynced_loss: Cell::default(),
            stays_read_only: Cell::default(),
            has_lost_lock: Cell::default(),
            has_earlier_lost_lock: Cell::default(),
        })
    }

    pub fn check(&self) {
        assert!(
            !self.stays_read_only.get() || self.settings.read_only_on_lost_lock,
            "the mount became read-only unasked"
        );
    }

    /// Seconds since the mount started.
    pub fn now_tick(&self) -> u64 {
        self.now_tick.get()
    }

    pub fn advance_tick(&self) -> u64 {
        self.now_tick.update(|tick| tick + 1);
        self.now_tick()
    }

    /// Rises whenever writes that were acknowledged but not flushed may have been lost.
    pub fn write_losses(&self) -> u64 {
        self.write_losses.get()
    }

    /// True while a program has a lost lock. With [`Settings::read_only_on_lost_lock`] it stays so.
    pub fn is_read_only(&self) -> bool {
        self.has_lost_lock.get() || self.has_earlier_lost_lock.get() || self.stays_read_only.get()
    }

    /// Makes the mount read-only for good. Returns true the first time.
    pub fn make_read_only(&self) -> bool {
        !self.stays_read_only.replace(true)
    }

    /// True if the mount will accept changes again once the lost locks are released.
    pub fn awaits_lost_lock(&self) -> bool {
        self.is_read_only() && !self.stays_read_only.get()
    }

    pub fn set_has_lost_lock(&self, has_lost_lock: bool) {
        self.has_lost_lock.set(has_lost_lock);
    }

    pub fn set_has_earlier_lost_lock(&self, has_lost_lock: bool) {
        self.has_earlier_lost_lock.set(has_lost_lock);
    }

    /// Records that unflushed writes may have been lost.
    pub fn count_write_loss(&self) {
        self.write_losses.set(self.write_losses.get() + 1);
    }

    /// Makes the next syncfs(2) fail, because a file with unflushed writes has lost them or its lease.
    pub fn note_unsynced_loss(&self) {
        self.has_unsynced_loss.set(true);
    }

    pub fn take_unsynced_loss(&self) -> bool {
        self.has_unsynced_loss.take()
    }

    pub fn count_kill(&self) {
        self.kills.update(|count| count + 1);
    }

    pub fn moment(&self) -> Moment {
        Moment { write_losses: self.write_losses.get(), kills: self.kills.get() }
    }

    /// True if a lease or the session was lost since a change began, and its caller may have stopped waiting. The
    /// client of a stateless front end may have repeated it at another server, and a killed process has given up its
    /// locks. Other hosts may have worked on the file since, so the change must not take effect.
    pub fn may_be_superseded(&self, began: Moment) -> bool {
        let may_be_abandoned = self.settings.is_stateless || self.kills.get() != began.kills;
        may_be_abandoned && self.write_losses.get() != began.write_losses
    }

    /// The errno of a failed call. The error is logged if the errno alone would not explain it.
    pub fn errno_of(&self, error: &MdsError) -> Errno {
        if self.settings.is_stateless && matches!(error, MdsError::NotSent(_)) {
            return Errno::EBUSY;
        }
        let errno = mds_errno(error);
        if errno == Errno::EIO || matches!(error, MdsError::NoSpace(_) | MdsError::Refused(_)) {
            self.log.line(format_args!("the metadata servers refused a request: {error}"));
        }
        errno
    }

    /// A kernel that caches writes trusts its own file sizes, so such a mount is never a guest.
    pub fn can_forward(&self) -> bool {
        !self.settings.writeback && self.backend.can_listen()
    }
}
