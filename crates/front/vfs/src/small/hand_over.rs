//! Gives up what a successor would not know of: deferred changes, directory leases and open packs.

use super::{Shared, leases, queue};
use crate::backend::Backend;
use crate::hand_over::Obstacle;
use cairn_env_real::clock::monotonic;
use std::rc::{Rc, Weak};

/// Takes one step towards rest, and succeeds if none was needed.
pub(super) fn come_to_rest(shared: &Rc<Shared>) -> Result<(), Obstacle> {
    if shared.queue.borrow().owes_error() {
        return Err(Obstacle::UnreportedLoss);
    }
    // Files that are read without a lease get their own (S4).
    leases::give_up_all(shared);
    if !shared.queue.borrow().is_empty() {
        queue::after_commit(shared, |_| ());
        return Err(Obstacle::Busy("changes are being committed"));
    }
    shared.contents.borrow().values().filter_map(Weak::upgrade).try_for_each(|content| content.check_at_rest())?;
    if shared.writer.take().is_some() {
        return Err(Obstacle::Busy("a pack is being closed"));
    }
    // A successor would give a recalled lease back without saying that names linger (S5).
    if !shared.cache.borrow().leases.is_empty() || shared.names.borrow().may_any_linger(monotonic()) {
        return Err(Obstacle::Busy("a directory lease is in use"));
    }
    shared.inner.come_to_rest()
}
