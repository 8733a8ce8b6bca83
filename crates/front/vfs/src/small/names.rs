//! Decides how long a kernel may cache a name (S5).
//!
//! A kernel cannot be told to forget a name without the lock of its directory, which a waiting call may hold. So it
//! gets names only for a moment, and the leader lets that moment pass before another client changes the directory.

use cairn_types::{Duration, InodeId, Instant};
use cairn_wire::mds::small_files::{NAME_CACHE_TIME, NAME_LINGER_TIME};
use std::collections::BTreeMap;

/// The names of a directory that another client has changed are not cached for this long, so that it need not wait.
const CONTENTION_TIME: Duration = Duration::from_secs(10);
/// The most directories that are remembered as contended.
const CONTENDED_MAX: usize = 4096;

/// What the kernel was told of directories lately.
#[derive(Default)]
pub(super) struct KernelNames {
    given_at: BTreeMap<InodeId, Instant>,
    contended_at: BTreeMap<InodeId, Instant>,
    /// Calls in flight for which the leader recalls this client's own leases.
    pub own_changes: u32,
}

impl KernelNames {
    /// The time to live of a name that a lease on `parent` covers.
    pub fn grant_ttl(&mut self, parent: InodeId, now: Instant) -> Duration {
        if self.contended_at.get(&parent).is_some_and(|at| now.saturating_since(*at) < CONTENTION_TIME) {
            return Duration::ZERO;
        }
        self.given_at.insert(parent, now);
        NAME_CACHE_TIME
    }

    pub fn may_linger(&self, parent: InodeId, now: Instant) -> bool {
        self.given_at.get(&parent).is_some_and(|at| now.saturating_since(*at) < NAME_LINGER_TIME)
    }

    pub fn may_any_linger(&self, now: Instant) -> bool {
        self.given_at.keys().any(|parent| self.may_linger(*parent, now))
    }

    /// A lease was refused, or one that was not exclusive was recalled.
    pub fn note_change(&mut self, parent: InodeId, now: Instant) {
        if self.contended_at.len() >= CONTENDED_MAX {
            self.contended_at.clear();
        }
        if self.own_changes == 0 {
            self.contended_at.insert(parent, now);
        }
    }

    pub fn sweep(&mut self, now: Instant) {
        self.given_at.retain(|_, at| now.saturating_since(*at) < NAME_LINGER_TIME);
    }
}
