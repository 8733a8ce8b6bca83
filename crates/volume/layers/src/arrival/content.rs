//! A source as the layer needs it: in blocks, encrypted like the volume, and as long as the layer's span.

use super::Source;
use crate::blocks::{self, BlockSet, Blocks, Footprint};
use crate::{Cluster, Error, Xts};
use cairn_env::{Buf, BufMut};
use cairn_types::{BLOCK_SIZE_U64, Duration};
use cairn_wire::mds::layers::LayerInfo;
use futures::future::LocalBoxFuture;
use std::rc::Rc;

/// A source that takes longer for one request is reopened.
const PATIENCE: Duration = Duration::from_secs(60);

pub(super) struct Content {
    pub cluster: Cluster,
    /// None when the rest is dropped.
    pub source: Option<Box<dyn Source>>,
    pub cipher: Option<Rc<Xts>>,
    pub layer: LayerInfo,
    /// A dropped rest reads as the layer's parent, and not as zeros.
    pub keeps_parent: bool,
    /// Damaged blocks become zeros.
    pub salvages: bool,
}

impl Content {
    async fn in_time<T>(&self, request: LocalBoxFuture<'_, Result<T, Error>>) -> Result<T, Error> {
        let late = || Error::Failed(format!("the source has not answered for {} s", PATIENCE.as_secs()));
        self.cluster.within(PATIENCE, request).await.ok_or_else(late)?
    }

    /// The part of `blocks` that the source has, and the part beyond its size.
    fn split_at_end(&self, blocks: Blocks) -> (Blocks, Blocks) {
        let end = (self.layer.size / BLOCK_SIZE_U64).clamp(blocks.start, blocks.end);
        (blocks.start..end, end..blocks.end)
    }

    /// Where the layer has data within one window, and where it has zeros whatever its parent has.
    pub async fn footprint(&self, blocks: Blocks) -> Result<Footprint, Error> {
        let (inside, beyond) = self.split_at_end(blocks);
        let mut data = BlockSet::new();
        let mut zeros = BlockSet::from_iter(Some(beyond).filter(|run| !run.is_empty()));
        if self.source.is_none() && !self.keeps_parent {
            zeros.extend(Some(inside.clone()).filter(|run| !run.is_empty()));
        }
        if let Some(source) = self.source.as_ref().filter(|_| !inside.is_empty()) {
            let bytes = inside.start * BLOCK_SIZE_U64..inside.end * BLOCK_SIZE_U64;
            for extent in self.in_time(source.extents(bytes)).await? {
                let end = extent.offset.saturating_add(extent.len).div_ceil(BLOCK_SIZE_U64);
                let run = (extent.offset / BLOCK_SIZE_U64).max(inside.start)..end.min(inside.end);
                let set = if extent.data { &mut data } else { &mut zeros };
                set.extend(Some(run).filter(|run| !run.is_empty()));
            }
        }
        let whiteouts = if self.layer.parent.is_some() { blocks::without(zeros, &data) } else { BlockSet::new() };
        Ok(Footprint { data, whiteouts })
    }

    /// The whole content of a run within one piece.
    pub async fn read(&self, blocks: Blocks) -> Result<Buf, Error> {
        let (inside, beyond) = self.split_at_end(blocks);
        if inside.is_empty() {
            return Ok(blocks::zeros(&beyond));
        }
        let mut data = self.read_plain(inside.clone()).await?;
        if let Some(cipher) = &self.cipher {
            let mut stored = BufMut::recycled(data.len());
            cipher.encrypt(inside.start, &data, &mut stored);
            data = stored.freeze();
        }
        Ok(if beyond.is_empty() { data } else { blocks::concat(&[data, blocks::zeros(&beyond)]).freeze() })
    }

    async fn read_plain(&self, blocks: Blocks) -> Result<Buf, Error> {
        let source = self.source.as_ref().ok_or_else(|| Error::Failed("the source was given up".to_owned()))?;
        match self.in_time(source.read(blocks.start * BLOCK_SIZE_U64..blocks.end * BLOCK_SIZE_U64)).await {
            Ok(data) if data.len() as u64 == blocks::bytes(&blocks) => Ok(data),
            Ok(_) => Err(Error::Failed("the source answered a read with another length".to_owned())),
            Err(error) if !(error.is_damaged() && self.salvages) => Err(error),
            Err(error) if blocks.end - blocks.start == 1 => {
                self.cluster.backend().log(&format!("{}: a block becomes zeros: {error}", self.layer.volume));
                Ok(blocks::zeros(&blocks))
            }
            Err(_) => {
                let middle = blocks.start.midpoint(blocks.end);
                let front = Box::pin(self.read_plain(blocks.start..middle)).await?;
                Ok(blocks::concat(&[front, Box::pin(self.read_plain(middle..blocks.end)).await?]).freeze())
            }
        }
    }
}
