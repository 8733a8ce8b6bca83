//! The part of an arriving layer that is still at its source. It is read through the layer's filler.

use super::Cancel;
use crate::blocks::{self, BlockSet, Blocks, marker_block};
use crate::cluster::Backoff;
use crate::{Cluster, Error};
use cairn_env::Buf;
use cairn_env::block::{BlockError, BlockOp, BlockReply};
use cairn_stdx::planted;
use cairn_types::{BLOCK_SIZE_U64, Duration, LayerId};
use cairn_wire::mds::arrivals::Route;
use cairn_wire::mds::ask;
use cairn_wire::mds::layers::LayerInfo;
use std::cell::Cell;

const RETRY_MAX: Duration = Duration::from_millis(500);

pub(super) struct Missing {
    cluster: Cluster,
    layer: LayerId,
    has_parent: bool,
    /// From the cursor, as of the chain that was read, to the end of the layer.
    blocks: Blocks,
    cancel: Cancel,
    route: Cell<Option<Route>>,
}

impl Missing {
    /// None unless the layer is arriving.
    pub(super) fn of(cluster: &Cluster, info: &LayerInfo, cancel: &Cancel) -> Option<Self> {
        Some(Self {
            blocks: info.state.cursor()? / BLOCK_SIZE_U64..info.span / BLOCK_SIZE_U64,
            cluster: cluster.clone(),
            layer: info.layer,
            has_parent: info.parent.is_some(),
            cancel: cancel.clone(),
            route: Cell::new(None),
        })
    }

    /// The part of `blocks` that is missing.
    pub(super) fn within(&self, blocks: &Blocks) -> Option<Blocks> {
        Some(blocks.start.max(self.blocks.start)..blocks.end.min(self.blocks.end)).filter(|part| !part.is_empty())
    }

    /// Missing blocks in the form in which the layer would store them, if it stored them all.
    pub(super) async fn read(&self, blocks: Blocks) -> Result<Buf, Error> {
        let op = BlockOp::Read { offset: blocks.start * BLOCK_SIZE_U64, len: blocks::bytes(&blocks) as u32 };
        let Some((route, reply)) = self.fetch(op).await? else {
            let detail = "it had not arrived when its source was given up".to_owned();
            return Err(BlockError::Damaged { offset: blocks.start * BLOCK_SIZE_U64, detail }.into());
        };
        let BlockReply::Data(mut pieces) = reply else { unreachable!("an answer fits its command") };
        let data = if pieces.len() == 1 { pieces.remove(0) } else { blocks::concat(&pieces).freeze() };
        let hides_parent = self.has_parent && !planted!("fetched_zeros_show_the_parent");
        Ok(if hides_parent { blocks::mark_zeros(data, &marker_block(&route.marker)) } else { data })
    }

    /// An upper bound of the missing blocks within one window in which the layer differs from its parent.
    pub(super) async fn touched(&self, blocks: Blocks) -> Result<BlockSet, Error> {
        let op = BlockOp::Extents { offset: blocks.start * BLOCK_SIZE_U64, len: blocks::bytes(&blocks) };
        let mut touched = BlockSet::from([blocks]);
        if let Some((_, BlockReply::Extents(extents))) = self.fetch(op).await? {
            let whole_blocks = extents
                .iter()
                .filter(|extent| !extent.data)
                .map(|extent| extent.offset.div_ceil(BLOCK_SIZE_U64)..(extent.offset + extent.len) / BLOCK_SIZE_U64);
            whole_blocks.filter(|run| !run.is_empty()).for_each(|run| touched.remove(run));
        }
        Ok(touched)
    }

    /// Waits until a filler answers. None if the source was given up.
    async fn fetch(&self, op: BlockOp) -> Result<Option<(Route, BlockReply)>, Error> {
        let mut backoff = Backoff::up_to(RETRY_MAX);
        let mut is_fresh = false;
        loop {
            if let Some(route) = self.route.get() {
                let answer = match route.server {
                    Some(server) => self.cluster.backend().fetch(server, self.layer, op.clone()).await,
                    None => Err(BlockError::Closed),
                };
                match answer {
                    Ok(reply) => return Ok(Some((route, reply))),
                    Err(_) if !is_fresh => {}
                    // The blocks may have arrived since.
                    Err(_) if route.cursor != self.blocks.start * BLOCK_SIZE_U64 => return Err(Error::Stale),
                    Err(_) if route.is_lost => return Ok(None),
                    Err(damage @ BlockError::Damaged { .. }) => return Err(damage.into()),
                    Err(_) => backoff.pause(&self.cluster).await,
                }
            }
            if self.cancel.get() {
                return Err(BlockError::Closed.into());
            }
            match self.cluster.ask(ask::layers::arrivals::Route { layer: self.layer }).await {
                Err(error) if error.is_unavailable() => backoff.pause(&self.cluster).await,
                Err(error) if error.is_not_found() => return Err(Error::Stale),
                route => {
                    self.route.set(Some(route?.ok_or(Error::Stale)?));
                    is_fresh = true;
                }
            }
        }
    }
}
