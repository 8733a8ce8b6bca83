//! Gives back the leases of volumes that were closed long ago, or the longest idle when there are too many.

use super::ClientCore;
use crate::config::{IDLE_LEASE_TIME, IDLE_LEASES_MAX};
use crate::timers::Timer;
use cairn_types::{Duration, Instant};
use cairn_wire::{Effects, Now};

const IDLE_EVERY: Duration = Duration::from_secs(1);

impl ClientCore {
    pub(super) fn arm_idle(&mut self, now: Now) {
        if !self.idle_armed && !self.volumes.is_empty() {
            self.idle_armed = true;
            self.timers.after(now.mono, IDLE_EVERY, Timer::Idle);
        }
    }

    pub(super) fn release_idle(&mut self, now: Now, out: &mut Effects) {
        self.idle_armed = false;
        self.look_for_waiting_requests(now.mono);
        let mut idle: Vec<(Instant, u64)> = Vec::new();
        for key in self.volumes.keys() {
            let volume = self.volumes.get_mut(key).expect("just listed");
            if volume.check_idle(now.mono) {
                idle.push((volume.handles.idle_since().unwrap_or(now.mono), key));
            }
        }
        idle.sort_unstable();
        let surplus = idle.len().saturating_sub(IDLE_LEASES_MAX);
        let mut kept = 0;
        for (at, (since, key)) in idle.into_iter().enumerate() {
            let volume = self.volumes.get_mut(key).expect("just seen");
            // Only a new lease tells whether the file still has stale data past EOF.
            if at < surplus || volume.lease.has_data_past_eof() || now.mono.saturating_since(since) >= IDLE_LEASE_TIME {
                volume.handles.request_release();
                self.after_volume_event(now, out, key);
            } else {
                kept += 1;
            }
        }
        assert!(kept <= IDLE_LEASES_MAX, "{kept} idle leases are kept");
        self.arm_idle(now);
    }
}
