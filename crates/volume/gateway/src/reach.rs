//! Whether a gateway that has lost the metadata servers still reaches a volume.
//!
//! If they are down, it does, and so do the other gateways. If it is cut off itself, another one takes over, and
//! initiators must turn to that. A read tells the two apart.

use cairn_env::block::BlockOp;
use cairn_types::{Duration, Instant};
use std::cell::Cell;

/// A path is unreachable when no probe has succeeded for this long.
const PROBE_TIME_MAX: Duration = Duration::from_secs(4);
const PROBE_SIZE: u32 = 512;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Reach {
    #[default]
    Full,
    /// Its session may have ended, and another gateway may be the holder.
    Doubtful,
    None,
}

#[derive(Default)]
pub(crate) struct Prober {
    pub reach: Cell<Reach>,
    /// A recently used offset, so that reading it needs no metadata.
    offset: Cell<u64>,
    succeeded: Cell<Instant>,
    is_probing: Cell<bool>,
}

impl Prober {
    pub fn note(&self, op: &BlockOp) {
        if let (BlockOp::Read { offset, .. } | BlockOp::Write { offset, .. }, Reach::Full) = (op, self.reach.get()) {
            self.offset.set(offset - offset % u64::from(PROBE_SIZE));
        }
    }

    /// Updates the reach, and returns a read to try. Its outcome goes to [`Prober::probed`].
    pub fn tick(&self, now: Instant, is_served: bool, has_other_paths: bool) -> Option<BlockOp> {
        if is_served {
            self.succeeded.set(now);
        }
        let is_silent = has_other_paths && now.saturating_since(self.succeeded.get()) > PROBE_TIME_MAX;
        self.reach.set(match (is_served, is_silent) {
            (true, _) => Reach::Full,
            (_, false) => Reach::Doubtful,
            (_, true) => Reach::None,
        });
        let is_due = !is_served && has_other_paths && !self.is_probing.replace(true);
        is_due.then(|| BlockOp::Read { offset: self.offset.get(), len: PROBE_SIZE })
    }

    pub fn probed(&self, now: Instant, has_succeeded: bool) {
        self.is_probing.set(false);
        if has_succeeded {
            self.succeeded.set(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_without_metadata_is_reachable_for_as_long_as_reads_succeed() {
        let prober = Prober::default();
        let at = |seconds| Instant(0) + Duration::from_secs(seconds);
        let tick = |seconds, is_served| (prober.tick(at(seconds), is_served, true).is_some(), prober.reach.get());
        assert_eq!([tick(10, true), tick(11, false)], [(false, Reach::Full), (true, Reach::Doubtful)]);
        prober.probed(at(14), true);
        assert_eq!([tick(17, false), tick(19, false)], [(true, Reach::Doubtful), (false, Reach::None)]);
        assert_eq!((prober.tick(at(20), false, false).is_some(), prober.reach.get()), (false, Reach::Doubtful));
        assert_eq!(tick(21, true), (false, Reach::Full));
    }
}
