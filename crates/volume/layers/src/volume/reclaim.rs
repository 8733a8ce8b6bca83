//! A volume in use keeps an unnamed layer below its head, with blocks that it has since overwritten or discarded. When
//! space is short, its holder asks for a merge.

use super::Shared;
use crate::Error;
use cairn_types::{Duration, Instant};
use cairn_wire::mds::layers::{Chain, LayerRequest};
use std::cell::Cell;

/// Least time between two requests of one holder.
const PAUSE: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Reclaim {
    is_wanted: Cell<bool>,
    asked_at: Cell<Option<Instant>>,
}

impl Shared {
    fn may_reclaim(&self) -> bool {
        self.reclaim.asked_at.get().is_none_or(|at| self.cluster.backend().now().saturating_since(at) >= PAUSE)
    }

    /// Notes a discard, or a write that found no space.
    pub(super) fn want_reclaim(&self) {
        if !self.reclaim.is_wanted.replace(true) && self.may_reclaim() {
            self.wake_upkeep();
        }
    }

    /// Sends the request if it is due.
    pub(super) async fn reclaim(&self, chain: &Chain) -> Result<(), Error> {
        if !self.may_reclaim() || !self.reclaim.is_wanted.take() {
            return Ok(());
        }
        self.reclaim.asked_at.set(Some(self.cluster.backend().now()));
        if chain.layers.get(1).is_some_and(|below| below.snapshot.is_none()) && self.cluster.has_reserve().await? {
            self.cluster.change(LayerRequest::Reclaim { volume: chain.layers[0].volume }).await?;
        }
        Ok(())
    }
}
