//! The layers around one volume. Those of its siblings are read only until one is found that shares the blocks in
//! question, so the cost does not grow with the number of clones.

use crate::blocks::{self, BlockSet, Blocks, Footprint};
use crate::cluster::yield_now;
use crate::read::{Cancel, FrozenLayer};
use crate::{Cluster, Error};
use cairn_types::{LayerId, VolumeId};
use cairn_wire::mds::ask;
use cairn_wire::mds::layers::{ChainOf, LayerInfo, LayerState};
use futures::{StreamExt, TryStreamExt};
use std::collections::BTreeMap;

const LAYERS_IN_FLIGHT_MAX: usize = 16;

struct Node {
    layer: FrozenLayer,
    parent: Option<usize>,
    children: Vec<usize>,
    /// The child after which the listing goes on; none when it is complete.
    listed_up_to: Option<LayerId>,
}

/// A parent stands before its children.
pub(super) struct Tree {
    cluster: Cluster,
    chunk_size: u64,
    nodes: Vec<Node>,
    /// The first nodes are the chain of the volume, from its root to its head.
    pub chain_length: usize,
    window: Blocks,
    /// What has been read of that window, by node.
    footprints: BTreeMap<usize, Footprint>,
}

/// True for a layer whose content somebody can read.
pub(super) fn is_visible(info: &LayerInfo) -> bool {
    info.snapshot.is_some() || matches!(info.state, LayerState::Head | LayerState::Receiving)
}

impl Tree {
    /// Loads the chain of a volume, and the layers that it has left by a rollback.
    pub(super) async fn load(cluster: &Cluster, volume: VolumeId) -> Result<Self, Error> {
        let chain = cluster.chain(ChainOf::Volume(volume)).await?;
        let mut tree = Self {
            cluster: cluster.clone(),
            chunk_size: chain.chunk_size,
            nodes: Vec::new(),
            chain_length: chain.layers.len(),
            window: 0..0,
            footprints: BTreeMap::new(),
        };
        for (node, info) in chain.layers.into_iter().rev().enumerate() {
            tree.add(info, node.checked_sub(1));
        }
        let mut next = 0;
        while let Some(node) = tree.nodes.get(next) {
            if node.layer.info.volume == volume && node.listed_up_to.is_some() {
                tree.list_children(next).await?;
            } else {
                next += 1;
            }
        }
        Ok(tree)
    }

    pub(super) fn node_count(&self) -> usize {
        self.nodes.len()
    }

    pub(super) fn layer(&self, node: usize) -> &FrozenLayer {
        &self.nodes[node].layer
    }

    pub(super) fn parent(&self, node: usize) -> Option<usize> {
        self.nodes[node].parent
    }

    fn add(&mut self, info: LayerInfo, parent: Option<usize>) {
        let node = self.nodes.len();
        if let Some(parent) = parent {
            self.nodes[parent].children.push(node);
        }
        let listed_up_to = (info.state != LayerState::Head).then_some(LayerId(0));
        let layer = FrozenLayer::new(&self.cluster, info, self.chunk_size, &Cancel::default()).stored_only();
        self.nodes.push(Node { layer, parent, children: Vec::new(), listed_up_to });
    }

    /// Adds the next page of the children of a node.
    async fn list_children(&mut self, node: usize) -> Result<(), Error> {
        let Some(after) = self.nodes[node].listed_up_to else { return Ok(()) };
        let page = self.cluster.ask(ask::layers::Children { layer: self.layer(node).info.layer, after }).await?;
        self.nodes[node].listed_up_to = page.last().map(|last| last.layer);
        for child in page {
            match (0..self.chain_length).find(|known| self.layer(*known).info.layer == child.layer) {
                None => self.add(child, Some(node)),
                Some(known) if self.parent(known) == Some(node) => {}
                Some(_) => return Err(Error::Stale),
            }
        }
        Ok(())
    }

    async fn child(&mut self, node: usize, position: usize) -> Result<Option<usize>, Error> {
        while self.nodes[node].children.len() <= position && self.nodes[node].listed_up_to.is_some() {
            self.list_children(node).await?;
        }
        Ok(self.nodes[node].children.get(position).copied())
    }

    pub(super) async fn footprints(&self, nodes: &[usize], window: &Blocks) -> Result<Vec<Footprint>, Error> {
        let footprints = futures::stream::iter(nodes).map(|node| self.layer(*node).footprint(window.clone()));
        footprints.buffered(LAYERS_IN_FLIGHT_MAX).try_collect().await
    }

    /// Moves to a window, and reads ahead what `nodes` have there.
    pub(super) async fn enter(&mut self, window: Blocks, nodes: &[usize]) -> Result<(), Error> {
        let footprints = self.footprints(nodes, &window).await?;
        self.footprints = nodes.iter().copied().zip(footprints).collect();
        self.window = window;
        Ok(())
    }

    /// Each step of a count begins here, so this is where it yields.
    pub(super) async fn footprint(&mut self, node: usize) -> Result<&Footprint, Error> {
        yield_now().await;
        if !self.footprints.contains_key(&node) {
            let footprint = Box::pin(self.layer(node).footprint(self.window.clone())).await?;
            self.footprints.insert(node, footprint);
        }
        Ok(&self.footprints[&node])
    }

    /// Bytes that only `reader` sees: in its own layer, and in the unnamed layers right below it.
    pub(super) async fn exclusive(&mut self, reader: usize) -> Result<u64, Error> {
        let mut covered = BlockSet::new();
        let mut bytes = 0;
        let mut next = Some(reader);
        while let Some(node) = next {
            let footprint = self.footprint(node).await?;
            let own = blocks::without(footprint.data.clone(), &covered);
            covered.extend(footprint.touched());
            bytes += blocks::bytes_in(&self.unseen(node, own, reader).await?);
            next = self.parent(node).filter(|parent| !is_visible(&self.layer(*parent).info));
        }
        Ok(bytes)
    }

    /// Those of `unseen`, which show through `top`, that no descendant of it sees except `reader`.
    async fn unseen(&mut self, top: usize, mut unseen: BlockSet, reader: usize) -> Result<BlockSet, Error> {
        // A node, the position of its next child, and the blocks that show through it.
        let mut stack = vec![(top, 0, unseen.clone())];
        while let Some((node, position, shown)) = stack.pop() {
            let shown = &shown & &unseen;
            if shown.is_empty() {
                continue;
            }
            let Some(child) = self.child(node, position).await? else { continue };
            let seen = blocks::without(shown.clone(), &self.footprint(child).await?.touched());
            stack.push((node, position + 1, shown));
            if child != reader && is_visible(&self.layer(child).info) {
                unseen = blocks::without(unseen, &seen);
            } else {
                stack.push((child, 0, seen));
            }
        }
        Ok(unseen)
    }
}
