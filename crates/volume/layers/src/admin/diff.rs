//! Where two snapshots differ: wherever a layer between them and their common ancestor has data or a whiteout.

use crate::blocks::{self, BlockSet, Blocks};
use crate::cluster::Backoff;
use crate::read::{Cancel, FrozenLayer, FrozenStack, Windows};
use crate::{Cluster, Error};
use cairn_env::block::Extent;
use cairn_macros::boxed;
use cairn_types::{BLOCK_SIZE_U64, Duration};
use cairn_wire::mds::MdsError;
use cairn_wire::mds::layers::{Chain, ChainOf, LayerInfo};
use std::rc::Rc;

/// How often one window starts over because a job changed the chains.
const ATTEMPTS_MAX: usize = 20;

/// The extents in which one snapshot may differ from another, read window by window.
pub struct Diff {
    cluster: Cluster,
    from: Option<ChainOf>,
    to: ChainOf,
    /// The layers that only one of the two chains has.
    apart: Vec<FrozenLayer>,
    target: Rc<FrozenStack>,
    /// The blocks that are still to be looked at.
    rest: Blocks,
}

impl Diff {
    /// Compares `to` with `from`, or with zeros. For a volume in use the result is that of a moment.
    ///
    /// # Errors
    /// [`Error::Mds`] when one of them does not exist.
    #[boxed]
    pub async fn new(cluster: &Cluster, from: Option<ChainOf>, to: ChainOf) -> Result<Self, Error> {
        let target = FrozenStack::empty();
        let mut diff = Self { cluster: cluster.clone(), from, to, apart: Vec::new(), target, rest: 0..0 };
        diff.rest.end = diff.load().await? / BLOCK_SIZE_U64;
        Ok(diff)
    }

    /// Leaves out all but these bytes, which are whole blocks.
    #[must_use]
    pub fn within(self, bytes: std::ops::Range<u64>) -> Self {
        Self { rest: bytes.start / BLOCK_SIZE_U64..self.rest.end.min(bytes.end / BLOCK_SIZE_U64), ..self }
    }

    async fn chain(&self, of: ChainOf) -> Result<Chain, Error> {
        let chain = self.cluster.chain(of).await?;
        match (of, &chain.layers[0]) {
            (ChainOf::Layer(_), top) if top.snapshot.is_none() => Err(MdsError::NotFound("the snapshot".into()).into()),
            (ChainOf::Layer(_), top) if !top.state.is_fixed() => {
                Err(MdsError::Refused("the snapshot is still being created; try again".into()).into())
            }
            _ => Ok(chain),
        }
    }

    /// Reads the chains; returns the larger size.
    async fn load(&mut self) -> Result<u64, Error> {
        let to = self.chain(self.to).await?;
        let cancel = Cancel::default();
        self.target = self.target.updated(&self.cluster, &to.layers, to.chunk_size, &cancel);
        let Some(from) = self.from else { return Ok(to.layers[0].size) };
        let from = self.chain(from).await?;
        let is_in = |chain: &Chain, info: &LayerInfo| {
            chain.layers.iter().any(|other| (other.layer, other.volume) == (info.layer, info.volume))
        };
        self.apart.clear();
        for (chain, other) in [(&to, &from), (&from, &to)] {
            let own = chain.layers.iter().take_while(|info| !is_in(other, info));
            self.apart.extend(own.map(|info| FrozenLayer::new(&self.cluster, info.clone(), chain.chunk_size, &cancel)));
        }
        Ok(to.layers[0].size.max(from.layers[0].size))
    }

    /// The next extents, ascending; none at the end. An extent without `data` reads as zeros in `to`.
    ///
    /// # Errors
    /// [`Error::Mds`] when a snapshot was deleted meanwhile, [`Error::Block`] when a layer is damaged.
    #[boxed]
    pub async fn next(&mut self) -> Result<Option<Vec<Extent>>, Error> {
        let mut backoff = Backoff::up_to(Duration::from_millis(500));
        let mut attempts = 0;
        while !self.rest.is_empty() {
            match self.next_window().await {
                Err(Error::Stale) if attempts < ATTEMPTS_MAX => {
                    attempts += 1;
                    backoff.pause(&self.cluster).await;
                    self.load().await?;
                }
                Ok(extents) if extents.is_empty() => {}
                found => return found.map(Some),
            }
        }
        Ok(None)
    }

    /// Moves past the next window that may differ, unless the chains must be read again.
    async fn next_window(&mut self) -> Result<Vec<Extent>, Error> {
        let layers: Vec<&FrozenLayer> = match self.from {
            Some(_) => self.apart.iter().collect(),
            None => self.target.layers().collect(),
        };
        let Some(window) = Windows::within(self.rest.clone()).next(layers).await? else {
            self.rest.start = self.rest.end;
            return Ok(Vec::new());
        };
        let found = self.window(window.clone()).await;
        if !matches!(found, Err(Error::Stale)) {
            self.rest.start = window.end;
        }
        found
    }

    async fn window(&self, window: Blocks) -> Result<Vec<Extent>, Error> {
        let mut changed = BlockSet::new();
        for layer in &self.apart {
            changed.extend(layer.footprint(window.clone()).await?.touched());
        }
        if self.from.is_some() && changed.is_empty() {
            return Ok(Vec::new());
        }
        let allocated = self.target.allocated(window).await?;
        let data = if self.from.is_some() { &changed & &allocated } else { allocated };
        let extent = |run: &Blocks, data| Extent { offset: run.start * BLOCK_SIZE_U64, len: blocks::bytes(run), data };
        let mut extents: Vec<Extent> = blocks::without(changed, &data).iter().map(|run| extent(run, false)).collect();
        extents.extend(data.iter().map(|run| extent(run, true)));
        extents.sort_unstable_by_key(|extent| extent.offset);
        Ok(extents)
    }
}
