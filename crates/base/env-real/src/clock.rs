//! The two clocks of this machine.

use crate::{simulated, sys};
use cairn_types::{Instant, Timestamp};
use cairn_wire::Now;

/// Both clocks, read now. Every reactor of one host shares the monotonic origin (`CLOCK_BOOTTIME`).
pub fn now() -> Now {
    Now { mono: monotonic(), wall_ns: wall_ns() }
}

/// The monotonic clock alone.
pub fn monotonic() -> Instant {
    simulated::host().map_or_else(sys::monotonic, |host| host.now().mono)
}

/// The wall clock alone.
pub fn wall() -> Timestamp {
    Timestamp::from_nanos(wall_ns())
}

/// Nanoseconds since 1970; zero on a machine whose clock stands before that.
pub fn wall_ns() -> u64 {
    if let Some(host) = simulated::host() {
        return host.now().wall_ns;
    }
    #[expect(clippy::disallowed_methods, reason = "this module is where the shell reads the clock")]
    let now = std::time::SystemTime::now();
    now.duration_since(std::time::UNIX_EPOCH).map_or(0, |since| u64::try_from(since.as_nanos()).unwrap_or(u64::MAX))
}
