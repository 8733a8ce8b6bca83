//! The reactor's timer, a `timerfd`.
//!
//! tokio's timer wheel wakes the thread once more for each level that a deadline passes through, which doubles the
//! wake-ups of an idle server.
#![allow(unsafe_code, reason = "timerfd has no wrapper in the standard library")]

use crate::clock;
use crate::event_loop::Watch;
use cairn_types::{Duration, Instant};
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

/// Deadlines are rounded up to this, so that close ones share a wake-up.
const GRAIN_NS: u64 = 1_000_000;

pub(crate) struct Timer(Watch<OwnedFd>);

impl Timer {
    pub fn new() -> io::Result<Self> {
        // SAFETY: the call takes no pointer.
        let fd = unsafe { libc::timerfd_create(libc::CLOCK_BOOTTIME, libc::TFD_NONBLOCK | libc::TFD_CLOEXEC) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the descriptor is new, and nothing else owns it.
        Watch::readable(unsafe { OwnedFd::from_raw_fd(fd) }).map(Self)
    }

    /// Waits until `at`, and at least until the next whole millisecond. Each call replaces the previous deadline.
    /// Returns how much later than that the thread ran.
    pub async fn sleep_until(&mut self, at: Instant) -> io::Result<Duration> {
        let now = clock::monotonic();
        let at = Instant(at.0.max(now.0 + 1).div_ceil(GRAIN_NS).saturating_mul(GRAIN_NS));
        // libfaketime moves absolute deadlines, and a process under it would never wake.
        let wait = at.saturating_since(now);
        let it_value = libc::timespec { tv_sec: wait.as_secs() as _, tv_nsec: wait.subsec_nanos() as _ };
        let setting = libc::itimerspec { it_interval: libc::timespec { tv_sec: 0, tv_nsec: 0 }, it_value };
        // SAFETY: `setting` is valid for the kernel to read, and the old setting is not asked for.
        let result =
            unsafe { libc::timerfd_settime(self.0.get_ref().as_raw_fd(), 0, &raw const setting, std::ptr::null_mut()) };
        if result < 0 {
            return Err(io::Error::last_os_error());
        }
        loop {
            // Setting the timer resets its count, so it is never read. The readiness may be that of an old deadline.
            self.0.ready().await?.clear();
            let now = clock::monotonic();
            if now >= at {
                return Ok(now.saturating_since(at));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_types::Duration;

    #[test]
    fn a_sleep_never_ends_early_whatever_became_of_the_previous_one() {
        let sleeps = async {
            let mut timer = Timer::new().unwrap();
            timer.sleep_until(Instant(0)).await.unwrap();
            for abandoned in [Instant(0), Instant(u64::MAX - 1)] {
                tokio::select! {
                    biased;
                    _ = timer.sleep_until(abandoned) => {}
                    () = std::future::ready(()) => {}
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
                let at = clock::monotonic() + Duration::from_millis(20);
                timer.sleep_until(at).await.unwrap();
                assert!(clock::monotonic() >= at);
            }
        };
        crate::block_on_local(sleeps).unwrap();
    }
}
