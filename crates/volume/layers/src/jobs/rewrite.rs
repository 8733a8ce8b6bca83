//! Rewriting: adjacent frozen layers are copied into one new layer, sealed or replicated, which takes their place.
//!
//! Sealing, merging sealed layers, changing the scheme and flattening a sealed clone are all this one operation.

use super::Progress;
use super::output::Output;
use super::packer::Packer;
use super::space::{Demand, FreeSpace};
use crate::blocks::{self, BlockSet, Blocks, Footprint, PIECE, Stored, WHITEOUT_BLOCK, WINDOW, WhiteoutPage};
use crate::index::{IndexPage, PAGE_SPAN};
use crate::read::{Cancel, FrozenLayer, Windows};
use crate::{Cluster, Error};
use cairn_env::Buf;
use cairn_stdx::planted;
use cairn_types::{BLOCK_SIZE, BLOCK_SIZE_U64, Reserve, VolumeId};
use cairn_wire::layer_header::{LayerHeader, StripeHeader};
use cairn_wire::mds::ask::layers::stripes;
use cairn_wire::mds::compression::CompressedBytes;
use cairn_wire::mds::layers::{Chain, LayerInfo};
use cairn_wire::mds::stripes::{SealedForm, StripeRequest};
use cairn_wire::mds::{MdsError, MdsRequest};
use futures::{StreamExt, TryStreamExt};
use std::collections::BTreeSet;

/// Adjacent layers, newest first.
pub(super) struct Sources(Vec<FrozenLayer>);

/// The bytes that a layer stores, and those of them that the layers above it do not hide.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Weight {
    pub stored: u64,
    pub live: u64,
    /// What `stored` takes after compression.
    pub packed: u64,
}

impl Weight {
    /// What the live bytes will take in this form. Data that was never compressed counts in full.
    fn live_in(&self, form: Option<SealedForm>) -> u64 {
        let ratio = CompressedBytes { before: self.stored, after: self.packed };
        if form.is_some_and(|form| form.encoding.compression.is_on()) { ratio.shrink(self.live) } else { self.live }
    }
}

impl Sources {
    pub(super) fn new(cluster: &Cluster, infos: &[LayerInfo], chunk_size: u64) -> Self {
        let cancel = Cancel::default();
        Self(infos.iter().map(|info| FrozenLayer::new(cluster, info.clone(), chunk_size, &cancel)).collect())
    }

    fn windows(&self) -> Windows {
        Windows::up_to(self.0[0].info.span)
    }

    async fn footprints(&self, window: &Blocks) -> Result<Vec<Footprint>, Error> {
        futures::stream::iter(&self.0).map(|layer| layer.footprint(window.clone())).buffered(8).try_collect().await
    }

    pub(super) async fn weigh(&self) -> Result<Vec<Weight>, Error> {
        let mut weights = vec![Weight::default(); self.0.len()];
        let mut windows = self.windows();
        while let Some(window) = windows.next(&self.0).await? {
            let mut hidden = BlockSet::new();
            for ((layer, footprint), weight) in self.0.iter().zip(&self.footprints(&window).await?).zip(&mut weights) {
                weight.packed += layer.packed_size(&window, footprint).await?;
                weight.stored += blocks::bytes_in(&footprint.data);
                weight.live += blocks::bytes_in(&blocks::without(footprint.data.clone(), &hidden));
                hidden.extend(footprint.touched());
            }
        }
        Ok(weights)
    }

    /// The bytes in which the first layer differs from its parent.
    pub(super) async fn touched(&self) -> Result<u64, Error> {
        let mut bytes = 0;
        let mut windows = self.windows();
        while let Some(window) = windows.next(&self.0).await? {
            bytes += blocks::bytes_in(&self.0[0].footprint(window).await?.touched());
        }
        Ok(bytes)
    }

    /// The topmost stored blocks of one piece, in the order of their addresses.
    async fn read(&self, footprints: &[Footprint], piece: Blocks, marker: &Buf) -> Result<Vec<Run>, Error> {
        let mut missing = BlockSet::from([piece.clone()]);
        let mut found = Vec::new();
        for (layer, footprint) in self.0.iter().zip(footprints) {
            let wanted = &footprint.data.overlapping(&piece).cloned().collect::<BlockSet>() & &missing;
            for (first, data) in read_runs(layer, &wanted).await? {
                for run in blocks::runs(first, &data, Some(marker)).filter(|(kind, ..)| *kind != Stored::Absent) {
                    missing.remove(run.1.clone());
                    found.push(run);
                }
            }
            footprint.whiteouts.overlapping(&piece).for_each(|run| missing.remove(run.clone()));
        }
        found.sort_unstable_by_key(|(_, blocks, _)| blocks.start);
        Ok(found)
    }
}

type Run = (Stored, Blocks, Buf);

/// Reads runs within one piece by a single request, unless a block between them is damaged or being pruned.
async fn read_runs(layer: &FrozenLayer, runs: &BlockSet) -> Result<Vec<(u64, Buf)>, Error> {
    let Some((first, last)) = runs.first().zip(runs.last()) else { return Ok(Vec::new()) };
    let whole = match layer.read(first.start..last.end).await {
        Err(error) if error.is_damaged() && first != last => None,
        Err(Error::Stale) if layer.info.sealed.is_some() && first != last => None,
        whole => Some(whole?),
    };
    let mut parts = Vec::new();
    for run in runs.iter() {
        let data = match &whole {
            Some(whole) => whole.slice((run.start - first.start) as usize * BLOCK_SIZE, blocks::bytes(run) as usize),
            None => layer.read(run.clone()).await?,
        };
        parts.push((run.start, data));
    }
    Ok(parts)
}

/// The new layer. Blocks are added in the order of their addresses.
struct Draft {
    output: Output,
    chunk_blocks: u64,
    /// The chunks of the data volume that were written to.
    chunks: BTreeSet<u64>,
    /// Absent for a replicated layer.
    packer: Option<Packer>,
    /// The blocks of the page of the index that is not written yet, and the packed number of the first.
    page: (BlockSet, u64),
}

impl Draft {
    async fn write(&mut self, first: u64, data: Buf) -> Result<(), Error> {
        self.chunks.insert(first / self.chunk_blocks);
        self.output.write(first, data).await
    }

    async fn add(&mut self, blocks: Blocks, data: Buf) -> Result<(), Error> {
        if self.page.0.first().is_some_and(|first| first.start / PAGE_SPAN != blocks.start / PAGE_SPAN) {
            self.write_page().await?;
        }
        let Some(packer) = &mut self.packer else { return self.write(blocks.start, data).await };
        self.page.0.insert(blocks.clone());
        packer.add(blocks, &data).await
    }

    async fn write_page(&mut self) -> Result<(), Error> {
        let Some(packer) = &mut self.packer else { return Ok(()) };
        let compressed = packer.end_page().await?;
        let (present, first) = std::mem::replace(&mut self.page, (BlockSet::new(), packer.next()));
        match present.first() {
            Some(run) => self.write(run.start / PAGE_SPAN, IndexPage::encode(first, &present, &compressed)).await,
            None => Ok(()),
        }
    }

    /// Makes everything durable, and returns the request that commits the draft with the data volume `data`.
    async fn finish(mut self, data: VolumeId, header: &LayerHeader) -> Result<StripeRequest, Error> {
        self.write_page().await?;
        let packed = match self.packer {
            Some(packer) => Some(packer.finish().await?),
            None => None,
        };
        self.chunks.insert(blocks::HEADER_BLOCK / self.chunk_blocks);
        let chunks = self.chunks.len() as u64;
        let blocks = packed.map_or(0, |(sealed, _)| sealed.blocks);
        let (stripe_header, commit) = match packed {
            Some((sealed, plain_blocks)) if sealed.form.encoding.compression.is_on() => (
                StripeHeader::Compressed { chunks, sealed, plain_blocks },
                StripeRequest::DraftCommitCompressed { data, blocks, plain_blocks },
            ),
            _ => (
                StripeHeader::Layer { chunks, sealed: packed.map(|(sealed, _)| sealed) },
                StripeRequest::DraftCommit { data, blocks },
            ),
        };
        self.output.finish(&stripe_header.encode(Some(header))).await?;
        Ok(commit)
    }
}

/// Replaces `infos`, which are adjacent frozen layers of `chain`, by one layer in the form that the job's volume wants.
pub(super) async fn run(
    cluster: &Cluster,
    job: u64,
    chain: &Chain,
    form: Option<SealedForm>,
    infos: &[LayerInfo],
    progress: &Progress,
) -> Result<(), Error> {
    let marker = chain.marker.ok_or(Error::Stale)?;
    let parent = infos[infos.len() - 1].parent;
    let sources = Sources::new(cluster, infos, chain.chunk_size);
    let weights = sources.weigh().await?;
    progress.begin(weights.iter().map(|weight| weight.live).sum());
    check_space(cluster, infos, &weights, form).await?;
    let named = infos.iter().map(|info| (info.layer, info.data, info.epoch)).collect();
    let (data, form) = cluster.ask(stripes::DraftBegin { job, sources: named }).await?;
    let mut draft = Draft {
        output: Output::open_data(cluster, data, Reserve::Move).await?,
        chunk_blocks: chain.chunk_size / BLOCK_SIZE_U64,
        chunks: BTreeSet::new(),
        packer: form.map(|form| Packer::new(cluster, data, form, chain.chunk_size)),
        page: Default::default(),
    };
    let mut windows = sources.windows();
    while let Some(window) = windows.next(&sources.0).await? {
        copy(&sources, window, &blocks::marker_block(&marker), parent.is_some(), &mut draft, progress).await?;
    }
    let commit = draft.finish(data, &LayerHeader { parent, ..LayerHeader::of(&infos[0], marker) }).await?;
    cluster.call(MdsRequest::Stripe(commit)).await.map(drop)
}

/// Refuses to rewrite these layers if the draft cannot fit. The layers of another volume are not freed by it.
pub(super) async fn check_space(
    cluster: &Cluster,
    infos: &[LayerInfo],
    weights: &[Weight],
    form: Option<SealedForm>,
) -> Result<(), Error> {
    let mut freed = 0;
    for (info, weight) in infos.iter().zip(weights).filter(|(info, _)| info.volume == infos[0].volume) {
        freed += Demand::of(cluster, info.data, info.sealed.map(|sealed| sealed.form), weight.packed).await?.raw_size;
    }
    let demand =
        Demand::of(cluster, infos[0].data, form, weights.iter().map(|weight| weight.live_in(form)).sum()).await?;
    FreeSpace::read(cluster).await?.require(demand, freed)
}

/// Copies one window. A layer without a parent needs neither markers nor whiteouts.
async fn copy(
    sources: &Sources,
    window: Blocks,
    marker: &Buf,
    has_parent: bool,
    draft: &mut Draft,
    progress: &Progress,
) -> Result<(), Error> {
    let footprints = sources.footprints(&window).await?;
    let whiteouts = footprints.iter().flat_map(|footprint| footprint.whiteouts.iter().cloned());
    let whiteouts: BlockSet = whiteouts.filter(|_| has_parent && !planted!("rewrite_drops_whiteouts")).collect();
    if let Some(page) = whiteouts.into_iter().fold(WhiteoutPage::default(), |page, run| page.with(run)).stored() {
        draft.write(WHITEOUT_BLOCK + window.start / WINDOW, page.clone()).await?;
    }
    let live = footprints.iter().rev().fold(BlockSet::new(), |below, footprint| footprint.over(below));
    let pieces: BTreeSet<u64> = live.iter().flat_map(|run| run.start / PIECE..run.end.div_ceil(PIECE)).collect();
    // One piece at a time: the requests of users would queue behind a burst of them. The writes overlap the next read.
    for piece in pieces {
        for (kind, blocks, data) in sources.read(&footprints, piece * PIECE..(piece + 1) * PIECE, marker).await? {
            progress.add(blocks::bytes(&blocks));
            if has_parent || kind == Stored::Data {
                draft.add(blocks, data).await?;
            }
        }
    }
    Ok(())
}

/// True for an error after which a job looks at its layers again.
pub(super) fn is_conflict(error: &Error) -> bool {
    matches!(error, Error::Stale | Error::Mds(MdsError::Refused(_))) || error.is_not_found()
}
