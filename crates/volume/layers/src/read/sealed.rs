//! The blocks of a sealed layer, found through its index and returned as a replicated layer would store them.

use super::cache::Cache;
use super::{FrozenLayer, ShardReader};
use crate::Error;
use crate::blocks::{self, BlockSet, Blocks, Stored};
use crate::index::{IndexPage, Kept, PAGE_SPAN};
use cairn_client::Workers;
use cairn_env::Buf;
use cairn_env::block::BlockError;
use cairn_types::BLOCK_SIZE_U64;
use cairn_wire::mds::layers::LAYERED_SIZE_MAX;
use futures::future::try_join_all;
use std::rc::Rc;

/// Bytes of cached index pages: enough for 1.5 TiB.
const INDEX_BYTES_MAX: usize = 64 << 20;

/// What a sealed layer has beyond its data volume.
pub(super) struct Sealed {
    shards: ShardReader,
    blocks: u64,
    /// A page is absent where the layer has no blocks.
    pages: Cache<Option<Box<IndexPage>>>,
    /// The numbers of the pages that are mapped, under key zero.
    page_numbers: Cache<BlockSet>,
}

impl Sealed {
    pub(super) fn new(shards: ShardReader, blocks: u64) -> Self {
        Self { shards, blocks, pages: Cache::new(INDEX_BYTES_MAX), page_numbers: Cache::new(1) }
    }

    async fn page_numbers(&self, layer: &FrozenLayer) -> Result<Rc<BlockSet>, Error> {
        let all = 0..LAYERED_SIZE_MAX / BLOCK_SIZE_U64 / PAGE_SPAN;
        self.page_numbers.get(0, async || Ok((layer.mapped(all).await?, 1))).await
    }

    /// The first block of the first run of pages that overlaps `blocks`.
    pub(super) async fn first_indexed(&self, layer: &FrozenLayer, blocks: &Blocks) -> Result<Option<u64>, Error> {
        let wanted = blocks.start / PAGE_SPAN..blocks.end.div_ceil(PAGE_SPAN);
        Ok(self.page_numbers(layer).await?.overlapping(&wanted).next().map(|run| run.start * PAGE_SPAN))
    }

    async fn page(&self, layer: &FrozenLayer, number: u64) -> Result<Rc<Option<Box<IndexPage>>>, Error> {
        let load = async || {
            let stored = layer.read_replicated(number..number + 1).await?;
            if blocks::classify(&stored, None) == Stored::Absent {
                return Ok((None, 128));
            }
            let detail = "the index of a sealed layer is not valid".to_owned();
            let invalid = BlockError::Damaged { offset: number * PAGE_SPAN * BLOCK_SIZE_U64, detail };
            let page = IndexPage::decode(&stored, self.blocks).ok_or(invalid)?;
            let size = page.size();
            Ok((Some(Box::new(page)), size))
        };
        self.pages.get(number, load).await
    }

    /// Reads a run within one aligned piece; absent blocks are zeros.
    pub(super) async fn read(&self, layer: &FrozenLayer, blocks: Blocks, workers: Workers) -> Result<Buf, Error> {
        let page = self.page(layer, blocks.start / PAGE_SPAN).await?;
        let Some(page) = page.as_deref() else { return Ok(blocks::zeros(&blocks)) };
        let packed = page.packed(&blocks);
        let geometry = self.shards.geometry;
        let read = async |part: Blocks| {
            if page.is_pruned(part.start, geometry.width()) {
                Ok(blocks::zeros(&part))
            } else {
                self.shards.read(geometry.address(part.start), part.end - part.start).await
            }
        };
        let stored = match packed {
            _ if packed.is_empty() => return Ok(blocks::zeros(&blocks)),
            _ if packed.start / geometry.strip == (packed.end - 1) / geometry.strip => read(packed).await,
            _ => try_join_all(blocks::split(packed, geometry.strip).map(read))
                .await
                .map(|pieces| blocks::concat(&pieces).freeze()),
        };
        let offset = blocks.start * BLOCK_SIZE_U64;
        let damaged = |detail: String| Error::from(BlockError::Damaged { offset, detail });
        let stored = stored.map_err(|error| match error {
            Error::Block(BlockError::Damaged { detail, .. }) => damaged(detail),
            other => other,
        })?;
        let content = page.unpack(blocks, stored, geometry.width(), workers);
        content.ok_or_else(|| damaged("a compressed unit does not expand to its size".to_owned()))
    }

    /// The blocks that the layer has.
    pub(super) async fn present(&self, layer: &FrozenLayer, blocks: Blocks) -> Result<BlockSet, Error> {
        Ok(self
            .stripes(layer, blocks)
            .await?
            .into_iter()
            .map(|kept| kept.blocks)
            .filter(|run| !run.is_empty())
            .collect())
    }

    /// The same by ascending stripes.
    pub(super) async fn stripes(&self, layer: &FrozenLayer, blocks: Blocks) -> Result<Vec<Kept>, Error> {
        let numbers = blocks.start / PAGE_SPAN..blocks.end.div_ceil(PAGE_SPAN);
        let mut numbers = Vec::from_iter(numbers);
        if numbers.len() > 1 {
            let mapped = self.page_numbers(layer).await?;
            numbers.retain(|number| mapped.contains(number));
        }
        let mut present = Vec::new();
        for number in numbers {
            if let Some(page) = self.page(layer, number).await?.as_deref() {
                let span = (number * PAGE_SPAN).max(blocks.start)..((number + 1) * PAGE_SPAN).min(blocks.end);
                page.list_kept(span, self.shards.geometry.width(), &mut present);
            }
        }
        Ok(present)
    }
}
