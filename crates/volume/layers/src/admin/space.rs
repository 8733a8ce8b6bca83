//! How much space a volume and its snapshots hold alone, and how much they share.
//!
//! The chunk servers are asked which blocks each layer has; the metadata know only chunks.

use crate::blocks::{self, BlockSet, Footprint, WINDOW};
use crate::read::{Cancel, FrozenLayer};
use crate::{Cluster, Error};
use cairn_types::{BLOCK_SIZE_U64, LayerId, VolumeId};
use cairn_wire::mds::VolumeInfo;
use cairn_wire::mds::layers::{ChainOf, LayerInfo, LayerState};
use futures::{StreamExt, TryStreamExt};
use std::collections::BTreeMap;

const LAYERS_IN_FLIGHT_MAX: usize = 16;
/// How often the count starts over because a job changed the layers.
const ATTEMPTS_MAX: usize = 5;

/// Bytes that a volume or snapshot reads from, before redundancy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Nothing else reads these: deleting it frees them.
    pub exclusive: u64,
    /// Other snapshots or volumes read these too.
    pub shared: u64,
}

/// The usage of a volume and of its snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Space {
    /// The present content of the volume.
    pub volume: Usage,
    /// Its snapshots, by layer.
    pub snapshots: BTreeMap<LayerId, Usage>,
}

/// Bytes that the layers of a volume take on the chunk servers, with replicas and parity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Held {
    /// The volume reads them.
    pub current: u64,
    /// It does not: they belong to its snapshots, or wait for a merge.
    pub past: u64,
}

/// The layers that matter to one volume; a parent stands before its children.
struct Tree {
    layers: Vec<FrozenLayer>,
    parents: Vec<Option<usize>>,
    children: Vec<Vec<usize>>,
}

/// True for a layer whose content somebody can read.
fn is_visible(info: &LayerInfo) -> bool {
    info.snapshot.is_some() || matches!(info.state, LayerState::Head | LayerState::Receiving)
}

impl Cluster {
    /// Counts the space of a volume and its snapshots. It takes one request per chunk and layer.
    ///
    /// # Errors
    /// [`Error::Mds`] when there is no such volume.
    pub async fn space(&self, volume: VolumeId) -> Result<Space, Error> {
        for _ in 1..ATTEMPTS_MAX {
            match self.count_space(volume).await {
                Err(Error::Stale) => {}
                outcome => return outcome,
            }
        }
        self.count_space(volume).await
    }

    /// Counts the layers of a volume, and those of its origins for which `claims` is true.
    ///
    /// # Errors
    /// [`Error::Mds`] when there is no such volume, and [`Error::Stale`] when a job changes its layers meanwhile.
    pub async fn held(&self, volume: &VolumeInfo, claims: impl Fn(&LayerInfo) -> bool) -> Result<Held, Error> {
        let tree = self.tree(volume.volume).await?;
        let is_own = |node: &usize| tree.layers[*node].info.volume == volume.volume;
        let head = (0..tree.layers.len()).filter(is_own).find(|node| tree.layers[*node].info.state == LayerState::Head);
        let chain: Vec<usize> = std::iter::successors(head, |node| tree.parents[*node]).collect();
        let mut nodes: Vec<usize> =
            chain.iter().copied().filter(|it| is_own(it) || claims(&tree.layers[*it].info)).collect();
        let read_count = nodes.len();
        nodes.extend((0..tree.layers.len()).filter(|node| is_own(node) && !chain.contains(node)));
        let layers = || nodes.iter().map(|node| &tree.layers[*node]);
        let (span, mut held) = (layers().map(|layer| layer.info.span).max().unwrap_or(0), Held::default());
        for window in blocks::split(0..span.div_ceil(BLOCK_SIZE_U64), WINDOW) {
            let footprints = futures::stream::iter(layers()).map(|layer| layer.footprint(window.clone()));
            let footprints: Vec<Footprint> = footprints.buffered(LAYERS_IN_FLIGHT_MAX).try_collect().await?;
            let mut hidden = BlockSet::new();
            for (position, (layer, footprint)) in layers().zip(footprints).enumerate() {
                let raw = |bytes: u64| match layer.info.sealed.map(|sealed| sealed.form.encoding) {
                    Some(encoding) => bytes * encoding.shards() as u64 / u64::from(encoding.data),
                    None => bytes * u64::from(volume.redundancy.replicas()),
                };
                let shown = blocks::bytes_in(&blocks::without(footprint.data.clone(), &hidden));
                let current = if position < read_count { shown } else { 0 };
                held.current += raw(current);
                held.past += raw(blocks::bytes_in(&footprint.data) - current);
                hidden.extend(footprint.touched());
            }
        }
        Ok(held)
    }

    async fn count_space(&self, volume: VolumeId) -> Result<Space, Error> {
        let tree = self.tree(volume).await?;
        let info = |node: usize| &tree.layers[node].info;
        let is_counted = |node: &usize| {
            info(*node).volume == volume && is_visible(info(*node)) && info(*node).state != LayerState::Receiving
        };
        let nodes: Vec<usize> = (0..tree.layers.len()).filter(is_counted).collect();
        let mut usages = vec![Usage::default(); nodes.len()];
        let size = nodes.iter().map(|node| info(*node).size).max().unwrap_or(0);
        for window in blocks::split(0..size / BLOCK_SIZE_U64, WINDOW) {
            let footprints = futures::stream::iter(&tree.layers).map(|layer| layer.footprint(window.clone()));
            let footprints: Vec<Footprint> = footprints.buffered(LAYERS_IN_FLIGHT_MAX).try_collect().await?;
            let mut referenced: Vec<BlockSet> = Vec::new();
            for (footprint, parent) in footprints.iter().zip(&tree.parents) {
                referenced.push(footprint.over(parent.map_or_else(BlockSet::new, |parent| referenced[parent].clone())));
            }
            for (node, usage) in nodes.iter().zip(&mut usages) {
                let exclusive = tree.exclusive(*node, &footprints);
                usage.exclusive += exclusive;
                usage.shared += blocks::bytes_in(&referenced[*node]) - exclusive;
            }
        }
        let mut space = Space::default();
        for (node, usage) in nodes.into_iter().zip(usages) {
            match info(node).state {
                LayerState::Head => space.volume = usage,
                _ => drop(space.snapshots.insert(info(node).layer, usage)),
            }
        }
        Ok(space)
    }

    async fn tree(&self, volume: VolumeId) -> Result<Tree, Error> {
        let (chain, cancel) = (self.chain(ChainOf::Volume(volume)).await?, Cancel::default());
        // Below the first snapshot of another volume everything is shared, whatever else branches off there.
        let has_bearing = |info: &LayerInfo| info.volume == volume || !is_visible(info);
        let top = chain.layers.iter().take_while(|info| has_bearing(info)).count();
        let mut infos: Vec<(LayerInfo, Option<usize>)> = Vec::new();
        for info in chain.layers[top - 1..].iter().rev() {
            infos.push((info.clone(), infos.len().checked_sub(1)));
        }
        let mut next = infos.len() - 1;
        while let Some((info, _)) = infos.get(next) {
            if has_bearing(info) && info.state != LayerState::Head {
                infos.extend(self.children(info.layer).await?.into_iter().map(|child| (child, Some(next))));
            }
            next += 1;
        }
        let mut tree = Tree { layers: Vec::new(), parents: Vec::new(), children: vec![Vec::new(); infos.len()] };
        for (node, (info, parent)) in infos.into_iter().enumerate() {
            parent.into_iter().for_each(|parent| tree.children[parent].push(node));
            tree.parents.push(parent);
            tree.layers.push(FrozenLayer::new(self, info, chain.chunk_size, &cancel));
        }
        Ok(tree)
    }
}

impl Tree {
    /// Bytes that only `reader` sees: in its own layer, and in the unnamed layers right below it.
    fn exclusive(&self, reader: usize, footprints: &[Footprint]) -> u64 {
        let is_unnamed = |node: &usize| !is_visible(&self.layers[*node].info);
        let (mut covered, mut bytes) = (BlockSet::new(), 0);
        for node in std::iter::successors(Some(reader), |node| self.parents[*node].filter(is_unnamed)) {
            let own = blocks::without(footprints[node].data.clone(), &covered);
            bytes += blocks::bytes_in(&self.unseen(node, own, reader, footprints));
            covered.extend(footprints[node].touched());
        }
        bytes
    }

    /// Those of `blocks`, which show through `node`, that no descendant of it sees except `reader`.
    fn unseen(&self, node: usize, mut blocks: BlockSet, reader: usize, footprints: &[Footprint]) -> BlockSet {
        for child in self.children[node].iter().copied() {
            let mut seen = blocks::without(blocks.clone(), &footprints[child].touched());
            if !seen.is_empty() && (child == reader || !is_visible(&self.layers[child].info)) {
                seen = blocks::without(seen.clone(), &self.unseen(child, seen, reader, footprints));
            }
            blocks = blocks::without(blocks, &seen);
        }
        blocks
    }
}
