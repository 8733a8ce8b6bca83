//! How much space a volume and its snapshots hold alone, and how much they share.
//!
//! The chunk servers are asked which blocks each layer has; the metadata know only chunks.

mod tree;

use crate::blocks::{self, BlockSet};
use crate::cluster::yield_now;
use crate::read::Windows;
use crate::{Cluster, Error};
use cairn_macros::boxed;
use cairn_types::{BLOCK_SIZE_U64, LayerId, VolumeId};
use cairn_wire::mds::VolumeInfo;
use cairn_wire::mds::compression::CompressedBytes;
use cairn_wire::mds::layers::{LayerInfo, LayerState};
use std::collections::BTreeMap;
use tree::{Tree, is_visible};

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
    /// Both, as they were written: without replicas, parity and compression.
    pub data: u64,
}

impl Cluster {
    /// Counts the space of a volume and its snapshots. It takes one request per chunk and layer.
    ///
    /// # Errors
    /// [`Error::Mds`] when there is no such volume.
    #[boxed]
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
        let tree = Tree::load(self, volume.volume).await?;
        let is_own = |node: &usize| tree.layer(*node).info.volume == volume.volume;
        let chain = (0..tree.chain_length).rev();
        let mut nodes = Vec::from_iter(chain.filter(|node| is_own(node) || claims(&tree.layer(*node).info)));
        let read_count = nodes.len();
        nodes.extend((tree.chain_length..tree.node_count()).filter(is_own));
        let layers = || nodes.iter().map(|node| tree.layer(*node));
        let span = layers().map(|layer| layer.info.span).max().unwrap_or(0);
        let mut held = Held::default();
        let mut windows = Windows::within(0..span.div_ceil(BLOCK_SIZE_U64));
        while let Some(window) = windows.next(layers()).await? {
            let footprints = tree.footprints(&nodes, &window).await?;
            let mut hidden = BlockSet::new();
            for (position, (layer, footprint)) in layers().zip(footprints).enumerate() {
                let before = blocks::bytes_in(&footprint.data);
                let compressed = CompressedBytes { before, after: layer.packed_size(&window, &footprint).await? };
                let raw = |bytes: u64| match layer.info.sealed.map(|sealed| sealed.form.encoding) {
                    Some(encoding) => compressed.shrink(bytes) * encoding.shards() as u64 / u64::from(encoding.data),
                    None => bytes * u64::from(volume.redundancy.replicas()),
                };
                let shown = blocks::bytes_in(&blocks::without(footprint.data.clone(), &hidden));
                let current = if position < read_count { shown } else { 0 };
                held.data += before;
                held.current += raw(current);
                held.past += raw(before - current);
                hidden.extend(footprint.touched());
                yield_now().await;
            }
        }
        Ok(held)
    }

    async fn count_space(&self, volume: VolumeId) -> Result<Space, Error> {
        let mut tree = Tree::load(self, volume).await?;
        let is_own = |node: &usize| tree.layer(*node).info.volume == volume;
        let nodes = Vec::from_iter((0..tree.node_count()).filter(|node| *node < tree.chain_length || is_own(node)));
        let is_counted = |node: &usize| {
            let info = &tree.layer(*node).info;
            is_own(node) && is_visible(info) && info.state != LayerState::Receiving
        };
        let mut usages =
            BTreeMap::from_iter(nodes.iter().copied().filter(is_counted).map(|node| (node, Usage::default())));
        let size = usages.keys().map(|node| tree.layer(*node).info.size).max().unwrap_or(0);
        // A set is kept only until its last child has used it: a long chain of them would fill the memory.
        let last_children = BTreeMap::from_iter(nodes.iter().map(|node| (tree.parent(*node), *node)));
        let mut windows = Windows::up_to(size);
        while let Some(window) = windows.next(nodes.iter().map(|node| tree.layer(*node))).await? {
            tree.enter(window, &nodes).await?;
            let mut referenced: BTreeMap<Option<usize>, BlockSet> = BTreeMap::new();
            for node in nodes.iter().copied() {
                let parent = tree.parent(node);
                let is_last = last_children[&parent] == node;
                let below = if is_last { referenced.remove(&parent) } else { referenced.get(&parent).cloned() };
                let shown = tree.footprint(node).await?.over(below.unwrap_or_default());
                if let Some(usage) = usages.get_mut(&node) {
                    let exclusive = tree.exclusive(node).await?;
                    usage.exclusive += exclusive;
                    usage.shared += blocks::bytes_in(&shown) - exclusive;
                }
                referenced.insert(Some(node), shown);
            }
        }
        let mut space = Space::default();
        for (node, usage) in usages {
            let info = &tree.layer(node).info;
            match info.state {
                LayerState::Head => space.volume = usage,
                _ => drop(space.snapshots.insert(info.layer, usage)),
            }
        }
        Ok(space)
    }
}
