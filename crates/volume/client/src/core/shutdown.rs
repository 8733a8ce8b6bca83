//! Closes all volumes and then the session, within a time limit.

use super::{ClientCore, Completion};
use crate::close_report::Left;
use crate::timers::Timer;
use cairn_env::block::BlockError;
use cairn_types::{Duration, Instant};
use cairn_wire::{Effects, Now};

/// A shutdown is aborted after this long without progress, because an operator or a service manager waits for it.
const SHUTDOWN_STALL_MAX: Duration = Duration::from_secs(5);
/// The time limit of a shutdown, even one that makes progress.
const SHUTDOWN_MAX: Duration = Duration::from_secs(10);

/// A shutdown under way.
pub(super) struct Closing {
    done: Box<dyn FnOnce()>,
    /// When it ends whatever happens.
    until: Instant,
    /// The volumes, unflushed writes and unflushed bytes that remained at the last check.
    remaining_work: (usize, u64, u64),
}

impl ClientCore {
    /// Closes everything: flushes, settles, gives leases back, ends the session. What cannot be reached within ten
    /// seconds is left as it is; the next holder reconciles it.
    pub fn shutdown(&mut self, now: Now, done: Box<dyn FnOnce()>, out: &mut Effects) {
        self.shutdown = Some(Closing { done, until: now.mono + SHUTDOWN_MAX, remaining_work: self.remaining_work() });
        self.timers.after(now.mono, SHUTDOWN_STALL_MAX, Timer::Shutdown);
        for key in self.volumes.keys() {
            self.with_volume(now, out, key, |volume, ctx| {
                volume.handles.close_all();
                volume.handles.request_release();
                if volume.lease.is_open() {
                    volume.close(ctx, Box::new(|| ()));
                } else if !volume.lease.is_releasing() {
                    volume.abort_opening(ctx);
                }
            });
        }
        self.settle(now, out);
    }

    pub(super) fn is_shutting_down(&self) -> bool {
        self.stopped || self.shutdown.is_some()
    }

    /// The number of volumes, of unflushed writes and of unflushed bytes.
    fn remaining_work(&self) -> (usize, u64, u64) {
        let unflushed = self.volumes.iter().map(|(_, volume)| volume.left().0);
        let (count, bytes) = unflushed.fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1));
        (self.volumes.len(), count, bytes)
    }

    /// Aborts the shutdown unless it has made progress since the last check.
    pub(super) fn on_shutdown_timer(&mut self, now: Now, out: &mut Effects) {
        let remaining_work = self.remaining_work();
        let Some(closing) = &mut self.shutdown else { return };
        if remaining_work < std::mem::replace(&mut closing.remaining_work, remaining_work) && now.mono < closing.until {
            let again = SHUTDOWN_STALL_MAX.min(closing.until.saturating_since(now.mono));
            self.timers.after(now.mono, again, Timer::Shutdown);
            return;
        }
        self.abort_shutdown(now, out);
    }

    /// Ends a shutdown now, and records the unfinished work.
    fn abort_shutdown(&mut self, now: Now, out: &mut Effects) {
        self.left = Left::of(self.volumes.iter().map(|(_, volume)| &**volume));
        for key in self.volumes.keys() {
            self.with_volume(now, out, key, |volume, ctx| volume.die(ctx, BlockError::Closed));
        }
        self.finish_shutdown(now, out);
    }

    /// Goes on with a shutdown, if there is one: the session is closed after the last volume.
    pub(super) fn continue_shutdown(&mut self, now: Now, out: &mut Effects) {
        if self.stopped || self.shutdown.is_none() || !self.volumes.is_empty() {
            return;
        }
        let (mut ctx, _) = self.ctx(now, out);
        if !ctx.session.is_closing() {
            ctx.session.close(&mut ctx.io);
        }
        if ctx.session.is_closed() {
            self.finish_shutdown(now, out);
        }
    }

    fn finish_shutdown(&mut self, now: Now, out: &mut Effects) {
        let (mut ctx, _) = self.ctx(now, out);
        ctx.session.hang_up(&mut ctx.io);
        ctx.servers.hang_up(&mut ctx.io);
        self.stop_probes(out);
        self.stopped = true;
        self.left.lost = self.unflushed_writes.volumes().collect();
        self.left.revoked = self.session.revoked();
        out.log.extend(self.left.lines());
        if let Some(closing) = self.shutdown.take() {
            self.done.push(Completion::Closed(closing.done));
        }
    }
}
