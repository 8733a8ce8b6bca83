//! Walks over whole layers. They skip what no layer has, so their cost follows the data and not the size.

use super::FrozenLayer;
use crate::Error;
use crate::blocks::{Blocks, WINDOW};
use crate::cluster::yield_now;
use cairn_types::BLOCK_SIZE_U64;
use futures::future::LocalBoxFuture;
use futures::{StreamExt, TryStreamExt};

const LAYERS_IN_FLIGHT_MAX: usize = 16;

/// The position of a walk. It borrows no layer, because a job may replace one on the way.
pub(crate) struct Windows {
    rest: Blocks,
}

impl Windows {
    pub(crate) fn within(blocks: Blocks) -> Self {
        Self { rest: blocks }
    }

    pub(crate) fn up_to(size: u64) -> Self {
        Self::within(0..size / BLOCK_SIZE_U64)
    }

    /// The next window in which one of `layers` may have data or whiteouts.
    pub(crate) fn next<'a, 'layer: 'a>(
        &'a mut self,
        layers: impl IntoIterator<Item = &'layer FrozenLayer>,
    ) -> LocalBoxFuture<'a, Result<Option<Blocks>, Error>> {
        Box::pin(self.advance(Vec::from_iter(layers)))
    }

    async fn advance(&mut self, layers: Vec<&FrozenLayer>) -> Result<Option<Blocks>, Error> {
        if self.rest.is_empty() {
            return Ok(None);
        }
        // A walk over cached layers would never yield otherwise, and it shares its thread.
        yield_now().await;
        let firsts = futures::stream::iter(layers).map(|layer| layer.first_used(self.rest.clone()));
        let firsts: Vec<Option<u64>> = firsts.buffered(LAYERS_IN_FLIGHT_MAX).try_collect().await?;
        let Some(first) = firsts.into_iter().flatten().min() else { return Ok(None) };
        let start = first / WINDOW * WINDOW;
        let window = start.max(self.rest.start)..(start + WINDOW).min(self.rest.end);
        self.rest.start = window.end;
        Ok(Some(window))
    }
}
